"""The pulse: how often a node pings, and that members do it together."""

from __future__ import annotations

import pytest

from tiercluster.node.peers.membership.heartbeat_schedule import (
    LATE_S,
    QUIET_S,
    HeartbeatSchedule,
    Renewals,
)
from tiercluster.node.peers.membership.timeout_multiplier import (
    MAX_SMALL_CLUSTER_PEERS,
    TimeoutMultiplier,
)
from tiercluster.node.settings import DetectorSettings

RULES = DetectorSettings()
USUAL_S = RULES.heartbeat_s


def pause_s(pulse: HeartbeatSchedule, late_s: float = 0.0) -> float:
    """From the next heartbeat, which may come late, to the one after it."""
    now = pulse.due + late_s
    pulse.beat(now)
    return pulse.due - now


def quiet(rules: DetectorSettings = RULES) -> HeartbeatSchedule:
    pulse = HeartbeatSchedule(rules, 100.0)
    pulse.beat(100.0)
    while pulse.due < 100.0 + QUIET_S + 1.0:
        pause_s(pulse)
    return pulse


def test_a_quiet_node_pings_half_as_often() -> None:
    pulse = HeartbeatSchedule(RULES, 100.0)
    pulse.beat(100.0)
    assert pause_s(pulse) == pytest.approx(USUAL_S)
    assert pause_s(quiet()) == pytest.approx(2 * USUAL_S)


def test_a_data_request_or_a_late_turn_ends_the_quiet_pace() -> None:
    asked = quiet()
    asked.last_busy_at = asked.due
    assert pause_s(asked) == pytest.approx(USUAL_S)
    assert pause_s(quiet(), late_s=2 * LATE_S) == pytest.approx(USUAL_S)


def test_there_is_no_quiet_pace_if_a_lease_would_depend_on_one_ping() -> None:
    assert pause_s(quiet(DetectorSettings(heartbeat_s=0.15))) == pytest.approx(0.15)


@pytest.mark.parametrize("heartbeat_s", [0.1, 0.25, 0.6])
def test_the_pause_between_heartbeats_is_no_stall(heartbeat_s: float) -> None:
    rules = DetectorSettings(heartbeat_s=heartbeat_s, lease_s=1.2, down_after_s=1.5)
    assert pause_s(quiet(rules)) + LATE_S < rules.longest_gap_s < rules.lease_s


def test_a_quiet_node_pings_in_step_with_the_others() -> None:
    pulse = quiet()
    due = pulse.due
    pulse.join(due - 1.2 * USUAL_S)
    assert pulse.due == due
    pulse.join(due - 0.8 * USUAL_S)
    assert pulse.due == due - 0.8 * USUAL_S


def test_a_hurried_node_is_not_hurried_further_by_the_pings_of_others() -> None:
    pulse = HeartbeatSchedule(RULES, 100.0)
    pulse.beat(100.0)
    pulse.join(100.0 + 0.6 * USUAL_S)
    assert pulse.due == 100.0 + USUAL_S


@pytest.mark.parametrize(
    ("others", "leases", "timeout_multiplier", "pings"),
    [
        (2, 1, 1, 24),
        (2, 1.5, 1.5, 24),
        (2, 3, 3, 8),
        (2, 8, 8, 3),
        (2, 1, 8, 24),
        (2, 8, 2, 12),
        (2, 0, 8, 24),
        (MAX_SMALL_CLUSTER_PEERS, 1, 1, 24),
        (MAX_SMALL_CLUSTER_PEERS + 1, 1, 1, 12),
        (MAX_SMALL_CLUSTER_PEERS + 1, 4, 4, 6),
        (MAX_SMALL_CLUSTER_PEERS + 1, 0, 1, 24),
    ],
)
def test_long_leases_and_many_members_make_pings_rarer(
    others: int, leases: float, timeout_multiplier: float, pings: int
) -> None:
    renewals, nodes, count = Renewals(RULES), [f"n{i}" for i in range(others)], 0
    for beat in range(24):
        for node in renewals.members_due_for_ping(
            nodes, timeout_multiplier, (beat + 1) * USUAL_S, others > MAX_SMALL_CLUSTER_PEERS
        ):
            renewals.pinged(node, beat * USUAL_S)
            renewals.record_grant(node, int(leases * RULES.lease_s * 1000) / 1000)
            count += 1
    assert count == pings * others


def test_a_member_that_has_restarted_is_pinged_at_once() -> None:
    renewals = Renewals(RULES)
    for node in "ab":
        renewals.pinged(node, 0.0)
        renewals.record_grant(node, 8 * RULES.lease_s)
    renewals.forget_all_except({"a"})
    assert renewals.members_due_for_ping(["a", "b"], 8.0, 2 * USUAL_S, False) == ["b"]


@pytest.mark.parametrize("heartbeat_s", [0.05, 0.1, 0.2])
def test_rare_pings_do_not_keep_the_timeout_multiplier_that_made_them_rare(
    heartbeat_s: float,
) -> None:
    rules = DetectorSettings(heartbeat_s=heartbeat_s)
    renewals, timeout_multiplier, pinged_at = Renewals(rules), TimeoutMultiplier(rules), 0.0
    for _ in range(8):
        timeout_multiplier.silence_ended(3.0, 0.0)
    for now in (beat * heartbeat_s for beat in range(int(90 / heartbeat_s))):
        if renewals.members_due_for_ping(
            ["a"], timeout_multiplier.factor(now), now + heartbeat_s, False
        ):
            timeout_multiplier.silence_ended(now - pinged_at, now)
            renewals.pinged("a", pinged_at := now)
            renewals.record_grant("a", timeout_multiplier.factor(now) * rules.lease_s)
    assert timeout_multiplier.factor(90.0) == 1.0
