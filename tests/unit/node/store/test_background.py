"""Background work takes what clients leave, and never less than its share."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from tiercluster.node.store.background import (
    LOAD_S,
    MAX_REST_S,
    MIN_SHARE,
    QUIET_S,
    SMALL_STEP_BYTES,
    SMALL_STEP_ENTRIES,
    BackgroundBudget,
    end_of_pause,
)
from tiercluster.node.store.entries.block_reads import BYTES_PER_TURN, ENTRIES_PER_TURN

TICKS_PER_S = 64
SECONDS = 40


def shares(requests_per_s: int, steps_s: Sequence[float], work_s: float = 0.01) -> list[float]:
    """Return the share of work in work and rest, for throttles with steps of these lengths."""
    budget = BackgroundBudget()
    throttles = {step_s: budget.throttle() for step_s in steps_s}
    worked = dict.fromkeys(steps_s, 0.0)
    for tick in range(-5 * TICKS_PER_S, SECONDS * TICKS_PER_S):
        now = tick / TICKS_PER_S
        if tick % (TICKS_PER_S // requests_per_s) == 0:
            budget.note_request(now, work_s)
        for step_s, throttle in throttles.items():
            while tick >= 0 and throttle.allows(now):
                throttle.spend(step_s, now)
                worked[step_s] += step_s
    return [lane_s / (SECONDS + sum(worked.values())) for lane_s in worked.values()]


def test_while_clients_wait_background_work_gets_its_share_even_in_steps_below_a_tick() -> None:
    assert shares(TICKS_PER_S, [0.001]) == [pytest.approx(MIN_SHARE, rel=0.05)]


def test_lanes_divide_one_share_equally_whatever_their_steps() -> None:
    assert shares(TICKS_PER_S, [0.001, 0.1]) == [pytest.approx(MIN_SHARE / 2, rel=0.1)] * 2


def test_a_trickle_of_requests_leaves_most_of_the_time() -> None:
    assert shares(8, [0.1], work_s=0.0)[0] > 0.8


def test_steps_are_small_from_the_first_request_until_the_node_is_idle_again() -> None:
    budget = BackgroundBudget()
    throttle = budget.throttle()
    budget.note_request(0.0, work_s=1000.0)
    assert throttle.batch_limits(0.0) == (SMALL_STEP_ENTRIES, SMALL_STEP_BYTES)
    assert throttle.spend_for_peer(0.0, 0.0) > 0
    idle_at = LOAD_S + QUIET_S
    assert throttle.batch_limits(idle_at) == (ENTRIES_PER_TURN, BYTES_PER_TURN)
    assert throttle.spend_for_peer(1000.0, idle_at) == 0
    assert throttle.allows(idle_at)


def test_a_trickle_of_requests_limits_the_bytes_of_a_step_but_not_its_entries() -> None:
    budget = BackgroundBudget()
    for request in range(100):
        budget.note_request(request / 20)
    assert budget.throttle().batch_limits(5.0) == (ENTRIES_PER_TURN, SMALL_STEP_BYTES)


def test_no_rest_is_longer_than_the_limit() -> None:
    budget = BackgroundBudget()
    budget.note_request(0.0, work_s=1.0)
    assert budget.throttle().spend(1000.0, 0.0) == end_of_pause(2**31, 0.0) == MAX_REST_S


def share_under(per_s: int, together: int = 1, delay_s: float = 0.0, size_bytes: int = 0) -> float:
    """Return the share that is left by so many bursts of requests a second, with such answers."""
    budget = BackgroundBudget()
    for number in range(5 * per_s):
        now = number / per_s
        for _ in range(together):
            budget.note_request(now)
        budget.note_answer(now - delay_s, size_bytes, now)
    return budget.share(5.0)


def test_cheap_requests_and_waits_for_locks_leave_most_of_the_time() -> None:
    assert share_under(70) > 0.6
    assert share_under(1, delay_s=30.0) > 0.9


def test_many_requests_or_slow_or_large_answers_leave_the_least_share() -> None:
    assert share_under(570) == share_under(40, together=100) == MIN_SHARE
    assert share_under(40, delay_s=0.008) == share_under(100, size_bytes=200_000) == MIN_SHARE


def test_a_client_that_is_slowed_to_half_its_rate_is_not_crowded_out() -> None:
    assert share_under(570 // 2) < 2.5 * MIN_SHARE


def test_a_client_that_is_held_up_for_a_moment_does_not_raise_the_share() -> None:
    budget = BackgroundBudget()
    for number in range(20 * 570):
        budget.note_request(number / 570)
    assert budget.share(21.5) == MIN_SHARE
