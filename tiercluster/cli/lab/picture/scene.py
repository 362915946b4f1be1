"""The contents of a picture: reads, the states of tiers, and the moments that matter. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tiercluster.cli.lab.measuring import Timeline

UP = "UP"


@dataclass(frozen=True, slots=True)
class Mark:
    """A labelled moment. Like all times here, ``at`` is in seconds on the timeline's clock."""

    at: float
    text: str


@dataclass(frozen=True, slots=True)
class Band:
    """The time that a tier spent in one state."""

    began: float
    ended: float
    state: str


@dataclass(frozen=True, slots=True)
class Scene:
    """``tiers`` has each tier's states, oldest first, each with the time at which it began."""

    title: str
    summary: str
    reads: Timeline
    ended: float
    tiers: Mapping[str, Sequence[tuple[float, str]]] = field(default_factory=dict)
    marks: Sequence[Mark] = ()

    @property
    def began(self) -> float:
        return self.reads.began

    @property
    def seconds(self) -> float:
        """How long it lasts; never 0, so that it can be drawn."""
        return max(self.ended - self.began, self.reads.slot_s)

    @property
    def changed(self) -> dict[str, list[Band]]:
        """The bands of the tiers that were not UP all the time."""
        bands = {ref: self._bands(changes) for ref, changes in self.tiers.items()}
        return {ref: found for ref, found in bands.items() if any(b.state != UP for b in found)}

    def _bands(self, changes: Sequence[tuple[float, str]]) -> list[Band]:
        ends = [at for at, _ in changes[1:]] + [self.ended]
        cut = [
            Band(max(at, self.began), min(end, self.ended), state)
            for (at, state), end in zip(changes, ends, strict=True)
        ]
        return [band for band in cut if band.ended > band.began]
