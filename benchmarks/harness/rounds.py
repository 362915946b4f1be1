"""How benchmarks compare: the sides take turns, and a ratio is taken within each round.

A slow spell of the machine then affects both sides of a ratio, or shows in its spread.
"""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path
from statistics import median

OURS = "tiercluster"
MIN_ROUNDS = 5

Sample = dict[str, float]  # what one turn has measured, by name
Comparison = dict[str, dict[str, list[float]]]  # by side and name, with a value for each round


@dataclass(frozen=True, slots=True)
class Run:
    """One run of a benchmark.

    Attributes:
        directory: Empty at the start, and deleted at the end.
        is_quick: Whether to use tiny loads, whose figures mean nothing.
        only: Selects the cases whose names contain this text.
        peers: Collects the versions of the programs that tiercluster is compared with.
    """

    directory: Path
    rounds: int = MIN_ROUNDS
    is_quick: bool = False
    only: str = ""
    peers: dict[str, str] = field(default_factory=dict)

    def cases(self, names: Iterable[str]) -> Iterator[str]:
        """Yield the selected names, and report the progress."""
        selected = [name for name in names if self.only in name]
        if not selected:
            sys.exit(f"--only matches none of: {', '.join(names)}")
        for name in selected:
            print(f"measuring {name}", file=sys.stderr)
            yield name

    def alternate(self, sides: Mapping[str, Callable[[int], Sample]]) -> Comparison:
        """Call each side with the number of each round. The first to go changes every round."""
        comparison: Comparison = {side: {} for side in sides}
        order = list(sides)
        for number in range(self.rounds):
            for side in order:
                for name, value in sides[side](number).items():
                    comparison[side].setdefault(name, []).append(round(value, 4))
            order.append(order.pop(0))
        return comparison

    def caption(self) -> str:
        """Return the circumstances of the run, as a sentence."""
        cores = len(os.sched_getaffinity(0))
        versions = {"Python": platform.python_version()} | self.peers
        programs = ", ".join(f"{name} {version}" for name, version in versions.items())
        rounds = f" Rounds: {self.rounds}." if self.peers else ""
        return f"Measured on {date.today()}, on {cores} cores, with {programs}.{rounds}"


def figure(value: float) -> str:
    """Format a measurement with about two significant digits, but all of its whole part."""
    if value >= 10 or value == 0:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 1 else f"{value:.2f}"


def typical(values: Sequence[float]) -> str:
    """Format the median of the rounds."""
    return figure(median(values))


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Format the median of the rounds' ratios, with the lowest and the highest."""
    ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def cells(comparison: Comparison, name: str) -> dict[str, str]:
    """Return the columns for one measurement: each side's median, and our ratio to each peer."""
    sides = {side: values[name] for side, values in comparison.items()}
    medians = {side: typical(values) for side, values in sides.items()}
    ours = sides.pop(OURS)
    return medians | {f"Ratio to {side}": ratio(ours, theirs) for side, theirs in sides.items()}
