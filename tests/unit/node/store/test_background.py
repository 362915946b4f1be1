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
    end_of_rest,
)
from tiercluster.node.store.entries.block_reads import PORTION, PORTION_BYTES

TICKS_PER_S = 64
SECONDS = 40


def shares(requests_per_s: int, steps_s: Sequence[float]) -> list[float]:
    """Return the share of work in work and rest, for lanes with steps of these lengths."""
    budget = BackgroundBudget()
    lanes = {step_s: budget.lane() for step_s in steps_s}
    worked = dict.fromkeys(steps_s, 0.0)
    for tick in range(-5 * TICKS_PER_S, SECONDS * TICKS_PER_S):
        now = tick / TICKS_PER_S
        if tick % (TICKS_PER_S // requests_per_s) == 0:
            budget.note_request(now)
        for step_s, lane in lanes.items():
            while tick >= 0 and lane.allows(now):
                lane.spend(step_s, now)
                worked[step_s] += step_s
    return [work_s / (SECONDS + sum(worked.values())) for work_s in worked.values()]


def test_while_clients_wait_background_work_gets_its_share_even_in_steps_below_a_tick() -> None:
    assert shares(TICKS_PER_S, [0.001]) == [pytest.approx(MIN_SHARE, rel=0.05)]


def test_lanes_divide_one_share_equally_whatever_their_steps() -> None:
    assert shares(TICKS_PER_S, [0.001, 0.1]) == [pytest.approx(MIN_SHARE / 2, rel=0.1)] * 2


def test_a_trickle_of_requests_leaves_most_of_the_time() -> None:
    assert shares(8, [0.1])[0] > 0.8


def test_steps_are_small_from_the_first_request_until_the_node_is_idle_again() -> None:
    budget = BackgroundBudget()
    lane = budget.lane()
    budget.note_request(0.0, work_s=1000.0)
    assert lane.step(0.0) == (SMALL_STEP_ENTRIES, SMALL_STEP_BYTES)
    assert lane.spend_for_peer(0.0, 0.0) > 0
    idle_at = LOAD_S + QUIET_S
    assert lane.step(idle_at) == (PORTION, PORTION_BYTES)
    assert lane.spend_for_peer(1000.0, idle_at) == 0
    assert lane.allows(idle_at)


def test_no_rest_is_longer_than_the_limit() -> None:
    budget = BackgroundBudget()
    budget.note_request(0.0, work_s=1.0)
    assert budget.lane().spend(1000.0, 0.0) == end_of_rest(2**31, 0.0) == MAX_REST_S
