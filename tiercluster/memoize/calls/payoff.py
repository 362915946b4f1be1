"""Stops caching from wasting time, if hashing a function's inputs takes longer than running it.

Each call of a cached function first *checks* its inputs, which means hashing them for the key. For
a quick function of a large value, that takes longer than running the function.

    SAVING_TIME --checks have wasted more than the threshold--> LOSING_TIME --allowed--> BYPASSED
         ^-----------------------------a slow run-------------------'-----------------------'

While the cache is bypassed, a call has no key, so a cheap call cannot be told from a costly one.
That is why checks must first waste more than the *threshold*: the most that one hit is known to
save. `bypassing` acts on the decision. See docs/design/calls.md#bypassing-the-cache.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from tiercluster.values.encodings import COSTLY_S
from tiercluster.values.keys import Key

NOTICEABLE_CHECK_S: Final = 0.002  # a quicker check of the inputs is ignored
SLOW_CHECK_S: Final = 0.01  # a quicker check never leads to a bypass
VERY_SLOW_CHECK_S: Final = 0.1  # with such checks, a streak is one call shorter
WARN_AFTER_TOTAL_S: Final = 1.0  # at this total, even moderately slow checks are worth a warning
LONG_WAIT_S: Final = 0.03  # one run that waits this long keeps its function cached for good
STREAK_LENGTH: Final = 3  # calls in a row with slow checks, which are judged together
CHECKS_PER_MISS: Final = 2  # a miss checks the inputs before and after the run
MIN_SAVED_CHECKS: Final = 0.5  # if a hit saves less, four hits do not pay for one miss
BACKOFF_FACTOR: Final = 4  # multiplies the threshold whenever a bypass ends
# After a costly uncached run, the threshold is this multiple of what a hit would have saved.
COSTLY_RUN_FACTOR: Final = 20


class State(Enum):
    """Whether caching a function saves time; see the diagram in the module's docstring."""

    SAVING_TIME = auto()
    LOSING_TIME = auto()  # caching loses time, but the function is still cached
    BYPASSED = auto()  # the function runs uncached


class RunTime(NamedTuple):
    """How long a run took, and whether it mostly waited, as for a server or a subprocess."""

    seconds: float
    has_waited: bool

    @property
    def is_long_wait(self) -> bool:
        return self.has_waited and self.seconds >= LONG_WAIT_S


class CallTimes(NamedTuple):
    """How long one call has taken to check its inputs, and to run the function.

    Attributes:
        check_s: The processor time of the check.
        started_at: The monotonic time at which the check began.
        ended_at: The monotonic time at which the check ended.
        run: How long the function ran; None if that must be read from the catalog.
        key: The result whose record has the run time in that case.
        item_count: The number of items in a batched call, which multiplies the recorded time.
    """

    check_s: float
    started_at: float
    ended_at: float
    run: RunTime | None
    key: Key
    item_count: int


def _is_worth_caching(run_s: float, check_s: float) -> bool:
    """Return whether a hit, which takes ``check_s``, is enough of a gain over a run of ``run_s``.

    A miss costs extra checks, so hits must save a fair part of a check to make up for it.
    """
    saved_by_hit_s = run_s - check_s
    return saved_by_hit_s >= MIN_SAVED_CHECKS * check_s or saved_by_hit_s >= COSTLY_S


class Payoff:
    """Weighs one function's time for checking inputs against its run time, in one process.

    Attributes:
        state: The current decision.
        was_last_check_slow: If so, the next check must be reported even if it is quick.
        has_slow_keys: The latest key took over `NOTICEABLE_CHECK_S`. Its call may still be running.
        is_bypass_forbidden: The function stays cached for good, because a run in some process has
            waited for `LONG_WAIT_S`.
        check_s: The shortest check in the latest streak (consecutive calls with slow checks).
        run_s: The longest run in that streak.
        threshold_s: The time that checks must have wasted before the state becomes LOSING_TIME.
    """

    def __init__(self) -> None:
        """Start with nothing measured, and assume that caching saves time.

        Each call first checks its inputs, which means that it hashes them for the cache key.
        """
        self.state = State.SAVING_TIME
        self.is_bypass_forbidden = False  # if True, caching stays on even if it is slower

        # The latest measurements
        self.check_s = 0.0
        self.run_s = 0.0
        self.was_last_check_slow = False  # slow enough to consider turning caching off
        self.has_slow_keys = False  # slow enough to hold up an event loop

        # Caching is turned off once the time wasted on checks exceeds the threshold.
        self._wasted_s = 0.0
        self.threshold_s = 0.0

        # A function that mostly waits may be calling a paid service, and so stays cached.
        self._waited_s = 0.0  # the total time of the runs that mostly waited
        self._computed_s = 0.0  # the total time of the other runs

        # Decisions are based on several consecutive calls with slow checks.
        self._slow_calls: list[CallTimes] = []
        self._first_slow_check_ended_at = 0.0

        # Checks that are only a little slow count down to a warning instead.
        self._check_s_until_warning = WARN_AFTER_TOTAL_S

    @property
    def may_cost_money(self) -> bool:
        """Whether the function waits, as it would for a paid service."""
        return self.is_bypass_forbidden or self._waited_s > self._computed_s

    def collect_slow_calls(self, times: CallTimes) -> list[CallTimes]:
        """Record how long a call took to hash its inputs, and collect consecutive slow calls.

        Returns:
            The collected calls once there are enough to judge, and until then an empty list.
        """
        if self.state is State.BYPASSED:
            return []

        if times.check_s <= SLOW_CHECK_S:  # A quick check ends the streak.
            self.was_last_check_slow = False
            self._slow_calls = []
        elif not self.was_last_check_slow:
            # Begin a streak, but leave out this first call. It may have hashed a large value, and
            # later calls can reuse that hash.
            self.was_last_check_slow = True
            self._first_slow_check_ended_at = times.ended_at
            self._slow_calls = []
        elif times.started_at >= self._first_slow_check_ended_at:  # late enough to reuse the hash
            self._slow_calls.append(times)

        are_all_very_slow = all(call.check_s > VERY_SLOW_CHECK_S for call in self._slow_calls)
        needed_checks = STREAK_LENGTH - 1 if are_all_very_slow else STREAK_LENGTH
        if len(self._slow_calls) < needed_checks:
            return []

        slow_calls = self._slow_calls
        self._slow_calls = []
        return slow_calls

    def add_moderate_check(self, check_s: float) -> bool:
        """Add up the checks that are noticeable, but too quick to lead to a bypass.

        Return True just once, when their total reaches `WARN_AFTER_TOTAL_S`.
        """
        is_moderate = NOTICEABLE_CHECK_S < check_s <= SLOW_CHECK_S
        if not is_moderate or self._check_s_until_warning <= 0:
            return False
        self._check_s_until_warning -= check_s
        return self._check_s_until_warning <= 0

    def compare_with_run_times(self, check_s: float, runs: Sequence[RunTime]) -> None:
        """Decide from several consecutive calls whether caching is wasting time.

        A hit saves the function's run time, but still has to check (hash) the inputs. If the run
        is hardly slower than that check, the time for these calls' checks counts as wasted.

        Args:
            check_s: The shortest time that any of the calls took to check its inputs.
            runs: The function's run time for each of the calls.
        """
        if self.state is State.BYPASSED:
            return
        self.check_s = check_s
        self.run_s = max(run.seconds for run in runs)

        if _is_worth_caching(run_s=self.run_s, check_s=check_s):
            self._wasted_s = 0.0
        else:
            self._wasted_s += check_s * len(runs)

        # This sets `state` to LOSING_TIME if the wasted time has become too much.
        self.record_runs(runs)

    def record_runs(self, runs: Sequence[RunTime]) -> None:
        """Update the estimate of what a hit saves, from the run times of stored results.

        The results may come from any process. A run that waited long keeps caching on for good.
        """
        self._waited_s += sum(run.seconds for run in runs if run.has_waited)
        self._computed_s += sum(run.seconds for run in runs if not run.has_waited)

        for run in runs:
            if run.is_long_wait:
                self.is_bypass_forbidden = True

            # Keep caching until it has wasted more time than one hit on this result would save.
            saved_by_hit_s = run.seconds - self.check_s
            self.raise_threshold(saved_by_hit_s)

    def raise_threshold(self, threshold_s: float) -> None:
        """Require at least this much wasted time before caching stops, and update the state."""
        self.threshold_s = max(self.threshold_s, threshold_s)
        if self._wasted_s <= self.threshold_s:
            self.state = State.SAVING_TIME
        elif self.state is State.SAVING_TIME:
            self.state = State.LOSING_TIME

    def bypass_if_losing(self) -> None:
        """Stop caching if it loses time, unless the function waits: that may cost money."""
        if self.state is State.LOSING_TIME and not self.may_cost_money:
            self.state = State.BYPASSED
            self.was_last_check_slow = True  # another thread may have had a quick check meanwhile

    def forbid_bypass(self) -> None:
        """Cache from now on, whatever that costs."""
        self.is_bypass_forbidden = True
        if self.state is State.BYPASSED:
            self.state = State.LOSING_TIME

    def record_uncached_run(self, run: RunTime) -> bool:
        """Go back to caching if a run without the cache shows that skipping it was a mistake.

        Caching was turned off because hashing the inputs (`check_s`) took longer than the runs. But
        some arguments make a run slow. Each such mistake raises `threshold_s`, the time that
        caching must waste before it is turned off again, so that the decision settles.

        Returns:
            Whether the run was costly, meaning that a hit would have saved at least `COSTLY_S`.
        """
        hit_would_have_saved_s = run.seconds - self.check_s
        is_costly = hit_would_have_saved_s >= COSTLY_S

        cost_of_caching_s = CHECKS_PER_MISS * self.check_s
        may_have_called_paid_service = run.has_waited
        if is_costly or run.seconds > cost_of_caching_s or may_have_called_paid_service:
            # End the bypass, and back off. If many threads report a slow run, only the first does.
            self._wasted_s = 0.0
            if self.state is State.BYPASSED:
                # With no wasted time left, `raise_threshold` sets the state to SAVING_TIME.
                self.raise_threshold(BACKOFF_FACTOR * max(self.threshold_s, run.seconds))

        # Risk another such run only once caching has wasted many times what this one has cost.
        if is_costly:
            self.raise_threshold(COSTLY_RUN_FACTOR * hit_would_have_saved_s)
        return is_costly
