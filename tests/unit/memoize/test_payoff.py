"""When caching a function counts as losing, and when it comes back."""

from __future__ import annotations

import pytest

from tiercluster.memoize.calls.payoff import (
    BACKOFF_FACTOR,
    CHECKS_PER_MISS,
    COSTLY_RUN_FACTOR,
    STREAK_LENGTH,
    CallTimes,
    Payoff,
    RunTime,
    State,
)

QUICK = RunTime(1.0, has_waited=False)
SLOW = RunTime(12.0, has_waited=False)
WAITING = RunTime(1.5, has_waited=True)
BRIEF_WAIT = RunTime(0.005, has_waited=True)
CHECK_S = 2.0


def calls_until_bypassed(payoff: Payoff) -> int:
    for count in range(1, 1000):
        payoff.compare_with_run_times(CHECK_S, [QUICK])
        payoff.bypass_if_losing()
        if payoff.state is State.BYPASSED:
            return count
    raise AssertionError("it stays cached")


@pytest.mark.parametrize(
    ("runs", "state"),
    [
        ([QUICK, QUICK, QUICK], State.BYPASSED),
        ([QUICK, QUICK, BRIEF_WAIT], State.BYPASSED),
        ([QUICK, QUICK, WAITING], State.LOSING_TIME),
        ([BRIEF_WAIT] * 3, State.LOSING_TIME),
        ([QUICK, SLOW, QUICK], State.SAVING_TIME),
    ],
)
def test_only_quick_runs_that_mostly_compute_go_uncached(runs: list[RunTime], state: State) -> None:
    payoff = Payoff()
    payoff.compare_with_run_times(CHECK_S, runs)
    payoff.bypass_if_losing()
    assert payoff.state is state


def test_checks_must_waste_what_a_hit_can_save_and_much_more_once_that_was_lost() -> None:
    payoff = Payoff()
    checks_saved_by_hit = (SLOW.seconds - CHECK_S) / CHECK_S

    payoff.compare_with_run_times(CHECK_S, [SLOW])
    assert calls_until_bypassed(payoff) == checks_saved_by_hit + 1

    payoff.record_uncached_run(SLOW)
    assert calls_until_bypassed(payoff) == checks_saved_by_hit * COSTLY_RUN_FACTOR + 1


@pytest.mark.parametrize(
    ("run", "state"),
    [(QUICK, State.BYPASSED), (SLOW, State.SAVING_TIME), (WAITING, State.SAVING_TIME)],
)
def test_a_run_that_is_slow_or_waits_brings_the_cache_back(run: RunTime, state: State) -> None:
    payoff = Payoff()
    calls_until_bypassed(payoff)
    is_costly = payoff.record_uncached_run(run)
    assert (payoff.state, is_costly) == (state, run is SLOW)


def test_a_run_that_is_barely_slower_than_a_check_changes_nothing() -> None:
    payoff = Payoff()
    payoff.compare_with_run_times(0.012, [RunTime(0.009, has_waited=False)])
    payoff.bypass_if_losing()
    states = []
    for share in (0.9, 1.1):
        assert not payoff.record_uncached_run(
            RunTime(share * CHECKS_PER_MISS * 0.012, has_waited=False)
        )
        states.append(payoff.state)
    assert states == [State.BYPASSED, State.SAVING_TIME]


def test_each_return_of_the_cache_lasts_longer() -> None:
    payoff = Payoff()
    for returns in (1, 2, 3):
        calls_until_bypassed(payoff)
        payoff.record_uncached_run(WAITING)
        payoff.record_uncached_run(WAITING)  # in another thread
        assert payoff.threshold_s == WAITING.seconds * BACKOFF_FACTOR**returns


@pytest.mark.parametrize(("began", "judged"), [(0.9, 0), (1.0, STREAK_LENGTH)])
def test_only_the_checks_that_overlap_the_first_are_left_out(began: float, judged: int) -> None:
    payoff = Payoff()
    first = CallTimes(
        check_s=0.03, started_at=0.0, ended_at=1.0, run=QUICK, key="key", item_count=1
    )
    payoff.collect_slow_calls(first)

    later = first._replace(started_at=began, ended_at=2.0)
    assert sum(len(payoff.collect_slow_calls(later)) for _ in range(STREAK_LENGTH)) == judged


@pytest.mark.parametrize(
    ("check_s", "run_s", "state"),
    [
        (0.036, 0.044, State.BYPASSED),
        (0.036, 0.06, State.SAVING_TIME),
        (36.0, 44.0, State.SAVING_TIME),
    ],
)
def test_a_hit_must_save_enough_to_pay_for_the_checks_of_a_miss(
    check_s: float, run_s: float, state: State
) -> None:
    payoff = Payoff()
    payoff.compare_with_run_times(check_s, [RunTime(run_s, has_waited=False)] * STREAK_LENGTH)
    payoff.bypass_if_losing()
    assert payoff.state is state
