"""Decides from measured times whether caching a function pays. `stepping_aside` acts on it.

    PAYING --checks take longer than runs, and have wasted the stake--> LOSING --allowed--> ASIDE
       ^-----------------------------------a slow run---------------------'------------------'

Without a key, a cheap call cannot be told from a costly one. So the *stake*, the most that one hit
is known to save, has to be wasted on checks first. See docs/decisions/0098-stepping-aside.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from tiercluster.values.serialization import COSTLY_S

SLOW_S: Final = 0.01  # a quicker check or download is not worth a word
STREAK: Final = 3  # calls in a row with slow checks, which are judged together
CHECKS_OF_MISS: Final = 2  # an uncached run is slow if it takes longer than these
BACKOFF: Final = 4  # multiplies the stake whenever the cache comes back
REGRET: Final = 20  # the stake after a costly uncached run, in times what a hit would have saved


class State(Enum):
    PAYING = auto()
    LOSING = auto()  # but the function is still cached
    ASIDE = auto()


class RunTime(NamedTuple):
    """How long a run took, and whether it mostly waited, as for a server or a subprocess."""

    seconds: float
    has_waited: bool


class Payoff:
    """The balance of one function in one process.

    Attributes:
        check_s: What checking its inputs took in the latest streak.
        run_s: The longest run in that streak.
        stake_s: What checks must have wasted before caching counts as losing.
    """

    def __init__(self) -> None:
        self.state = State.PAYING
        self.check_s = 0.0
        self.run_s = 0.0
        self.stake_s = 0.0
        self._wasted_s = 0.0  # since the last slow run
        self._waited_s = 0.0
        self._computed_s = 0.0

    @property
    def mostly_waits(self) -> bool:
        return self._waited_s > self._computed_s

    def note_streak(self, check_s: float, runs: Sequence[RunTime]) -> None:
        """Judge some calls, each of whose checks took at least ``check_s``."""
        if self.state is State.ASIDE:
            return
        self.check_s = check_s
        self.run_s = max(run.seconds for run in runs)
        if self.run_s < check_s:
            self._wasted_s += check_s * len(runs)
        else:
            self._wasted_s = 0.0
        self.note_runs(runs)

    def note_runs(self, runs: Sequence[RunTime]) -> None:
        """Learn from runs whose results are stored, by whichever process."""
        self._waited_s += sum(run.seconds for run in runs if run.has_waited)
        self._computed_s += sum(run.seconds for run in runs if not run.has_waited)
        for run in runs:
            self.raise_stake(run.seconds - self.check_s)

    def raise_stake(self, stake_s: float) -> None:
        self.stake_s = max(self.stake_s, stake_s)
        if self._wasted_s <= self.stake_s:
            self.state = State.PAYING
        elif self.state is State.PAYING:
            self.state = State.LOSING

    def step_aside(self) -> None:
        """Stop caching if it loses time, unless the function waits: that may cost money."""
        if self.state is State.LOSING and not self.mostly_waits:
            self.state = State.ASIDE

    def note_uncached(self, run: RunTime) -> bool:
        """Go back to caching if this run was slow or has waited. Return whether it was costly."""
        lost_s = run.seconds - self.check_s
        is_costly = lost_s >= COSTLY_S
        if is_costly or run.has_waited or run.seconds > CHECKS_OF_MISS * self.check_s:
            self._wasted_s = 0.0
            if self.state is State.ASIDE:  # only once for the runs of many threads
                self.raise_stake(BACKOFF * max(self.stake_s, run.seconds))
        if is_costly:
            self.raise_stake(REGRET * lost_s)
        return is_costly
