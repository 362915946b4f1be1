"""Decides from measured times whether caching a function pays. `stepping_aside` acts on it.

    PAYING --hits save too little, and checks have wasted the stake---> LOSING --allowed--> ASIDE
       ^-----------------------------------a slow run---------------------'------------------'

Without a key, a cheap call cannot be told from a costly one. So the *stake*, the most that one hit
is known to save, has to be wasted on checks first. See docs/design/calls.md#stepping-aside.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from tiercluster.values.keys import Key
from tiercluster.values.serialization import COSTLY_S

NOTICEABLE_CHECK_S: Final = 0.002  # a quicker check of the inputs is ignored
SLOW_S: Final = 0.01  # a quicker check does not end caching
VERY_SLOW_S: Final = 0.1  # with such checks, a streak is one call shorter
PATIENCE_S: Final = 1.0  # the sum of noticed checks at which even quick ones are worth a warning
REAL_WAIT_S: Final = 0.03  # one run that waits so long keeps its function cached for good
STREAK: Final = 3  # calls in a row with slow checks, which are judged together
CHECKS_OF_MISS: Final = 2  # an uncached run is slow if it takes longer than this many checks
MIN_SAVED_CHECKS: Final = 0.5  # if a hit saves less, four hits do not pay for one miss
BACKOFF: Final = 4  # multiplies the stake whenever the cache comes back
# After a costly uncached run, the stake is this multiple of the time that a hit would have saved.
REGRET: Final = 20


class State(Enum):
    """Whether caching a function saves time; see the diagram in the module's docstring."""

    PAYING = auto()
    LOSING = auto()  # caching loses time, but the function is still cached
    ASIDE = auto()  # the function runs uncached


class RunTime(NamedTuple):
    """How long a run took, and whether it mostly waited, as for a server or a subprocess."""

    seconds: float
    has_waited: bool

    @property
    def is_real_wait(self) -> bool:
        return self.has_waited and self.seconds >= REAL_WAIT_S


class Check(NamedTuple):
    """The time that one call has spent on deriving its key and checking its inputs.

    Attributes:
        seconds: The processor time of the check.
        began: The monotonic time at which the check began.
        ended: The monotonic time at which the check ended.
        run: How long the function ran; None if that must be read from the catalog.
        key: The result whose record has the run time in that case.
        items: The number of items in a batched call, by which the recorded time is multiplied.
    """

    seconds: float
    began: float
    ended: float
    run: RunTime | None
    key: Key
    items: int


class Payoff:
    """Weighs one function's time for checking inputs against its run time, in one process.

    Attributes:
        state: The current verdict.
        is_alert: The latest check was slow, so the next must be reported even if it is quick.
        has_slow_keys: The latest key took over `NOTICEABLE_CHECK_S`. Its call may still be running.
        is_pinned: The function stays cached for good, because a run in some process has waited for
            `REAL_WAIT_S`.
        check_s: The shortest check in the latest streak (consecutive calls with slow checks).
        run_s: The longest run in that streak.
        stake_s: The time that checks must have wasted before the state becomes LOSING.
    """

    def __init__(self) -> None:
        self.state = State.PAYING
        self.is_alert = False
        self.has_slow_keys = False
        self.is_pinned = False
        self.check_s = 0.0
        self.run_s = 0.0
        self.stake_s = 0.0
        self._wasted_s = 0.0  # the time of the checks since the last slow run
        self._waited_s = 0.0  # the total time of the runs that mostly waited
        self._computed_s = 0.0  # the total time of the other runs
        self._patience_s = PATIENCE_S
        self._streak: list[Check] = []
        self._alert_since = 0.0

    @property
    def may_cost_money(self) -> bool:
        """Whether the function waits, as it would for a paid service."""
        return self.is_pinned or self._waited_s > self._computed_s

    def extend_streak(self, check: Check) -> list[Check]:
        """Add a check, and return the consecutive slow checks once there are enough to judge."""
        if self.state is State.ASIDE:
            return []
        if check.seconds <= SLOW_S or not self.is_alert:
            # A first slow check may have fingerprinted a value once and for all. So may those of
            # other threads that began before it ended.
            self.is_alert = check.seconds > SLOW_S
            self._alert_since = check.ended
            self._streak = []
        elif check.began >= self._alert_since:
            self._streak.append(check)
        streak = self._streak
        are_very_slow = all(earlier.seconds > VERY_SLOW_S for earlier in streak)
        if len(streak) < (STREAK - 1 if are_very_slow else STREAK):
            return []
        self._streak = []
        return streak

    def ends_patience(self, check_s: float) -> bool:
        """Add up moderately slow input checks; return True once, when they total `PATIENCE_S`.

        ``check_s`` is the time that one call took to check its inputs. It is counted only if it is
        between `NOTICEABLE_CHECK_S` and `SLOW_S`.
        """
        if not NOTICEABLE_CHECK_S < check_s <= SLOW_S or self._patience_s <= 0:
            return False
        self._patience_s -= check_s
        return self._patience_s <= 0

    def note_streak(self, check_s: float, runs: Sequence[RunTime]) -> None:
        """Update the verdict from the runs of calls whose checks each took at least ``check_s``."""
        if self.state is State.ASIDE:
            return
        self.check_s = check_s
        self.run_s = max(run.seconds for run in runs)
        if self.run_s - check_s < min(MIN_SAVED_CHECKS * check_s, COSTLY_S):
            self._wasted_s += check_s * len(runs)
        else:
            self._wasted_s = 0.0
        self.note_runs(runs)

    def note_runs(self, runs: Sequence[RunTime]) -> None:
        """Update the estimate of what a hit saves, from the run times of stored results.

        The results may come from any process. A run that waited long keeps caching on for good.
        """
        self._waited_s += sum(run.seconds for run in runs if run.has_waited)
        self._computed_s += sum(run.seconds for run in runs if not run.has_waited)
        for run in runs:
            self.is_pinned |= run.is_real_wait
            self.raise_stake(run.seconds - self.check_s)

    def raise_stake(self, stake_s: float) -> None:
        """Require at least this much wasted time before caching stops, and update the state."""
        self.stake_s = max(self.stake_s, stake_s)
        if self._wasted_s <= self.stake_s:
            self.state = State.PAYING
        elif self.state is State.PAYING:
            self.state = State.LOSING

    def step_aside(self) -> None:
        """Stop caching if it loses time, unless the function waits: that may cost money."""
        if self.state is State.LOSING and not self.may_cost_money:
            self.state = State.ASIDE
            self.is_alert = True  # another thread may have had a quick check meanwhile

    def pin(self) -> None:
        """Cache from now on, whatever that costs."""
        self.is_pinned = True
        if self.state is State.ASIDE:
            self.state = State.LOSING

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
