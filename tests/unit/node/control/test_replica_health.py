"""A node's proposals about replicas."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.control.replica_health import (
    BACKFILL_TIMEOUT_S,
    BACKOFF_RESET_S,
    IN_SYNC_AFTER_S,
    MAX_IN_SYNC_AFTER_S,
    REPORT_DELAY_S,
    SILENCE_GRACE_S,
    ReplicaHealth,
)
from tiercluster.tiermap import (
    Command,
    Member,
    NodeBackfilled,
    NodeState,
    ReplicaInSync,
    ReplicaOutOfSync,
    TierMap,
)

N1, N2, N3 = (Member(f"n{i}", "a:1", incarnation=f"i{i}") for i in (1, 2, 3))
BACKFILLING = replace(N1, backfilling=True)
OUT_OF_SYNC = replace(N2, out_of_sync=("n1",))


def map_of(*members: Member, replicas: int = 2) -> TierMap:
    return TierMap("c", 1, 1, members, replicas=replicas)


def turn(at: float, *unreachable: str, fully_synced: bool | None = None) -> ShardTurn:
    fully_synced = bool(unreachable) if fully_synced is None else fully_synced
    return ShardTurn(at, frozenset(), 1, fully_synced, frozenset(unreachable))


def wanted(
    health: ReplicaHealth, tier_map: TierMap, now: float, incarnation: str = "i1"
) -> list[Command]:
    return [proposal.command for proposal in health.proposals(tier_map, incarnation, now)]


def test_a_backfilling_node_serves_once_it_is_fully_synced() -> None:
    health, tier_map = ReplicaHealth("n1"), map_of(BACKFILLING, N2, N3)
    health.record_shard_report(turn(1.0))
    assert wanted(health, tier_map, 1.0) == []
    health.record_shard_report(turn(2.0, fully_synced=True))
    [backfilled] = wanted(health, tier_map, 2.0)
    assert isinstance(backfilled, NodeBackfilled)
    assert (backfilled.node, backfilled.incarnation, backfilled.evidence) == (
        "n1",
        "i1",
        (("fully_synced", 1),),
    )
    assert wanted(health, map_of(N1, N2, N3), 3.0) == []


def test_a_node_has_caught_up_only_once_it_is_fully_synced_however_long_that_takes() -> None:
    health, tier_map = ReplicaHealth("n1"), map_of(replace(N1, catching_up=("n2",)), N2, N3)
    health.record_shard_report(turn(1.0))
    assert wanted(health, tier_map, 1.0) == wanted(health, tier_map, 2 * BACKFILL_TIMEOUT_S) == []
    health.record_shard_report(turn(2 * BACKFILL_TIMEOUT_S, fully_synced=True))
    [backfilled] = wanted(health, tier_map, 2 * BACKFILL_TIMEOUT_S)
    assert isinstance(backfilled, NodeBackfilled)


def test_a_node_that_holds_no_slots_does_not_say_that_it_has_caught_up() -> None:
    health, drained = ReplicaHealth("n1"), replace(N1, catching_up=("n2",), handed_over=True)
    health.record_shard_report(turn(1.0, fully_synced=True))
    assert wanted(health, map_of(drained, N2, N3), 1.0) == []


def test_a_node_that_cannot_be_backfilled_serves_after_a_timeout() -> None:
    health, tier_map = ReplicaHealth("n1"), map_of(BACKFILLING, N2, N3)
    health.record_shard_report(turn(10.0))
    assert wanted(health, tier_map, 10.0) == []
    assert wanted(health, tier_map, 10.0 + BACKFILL_TIMEOUT_S) == []
    [backfilled] = wanted(health, tier_map, 10.1 + BACKFILL_TIMEOUT_S)
    assert isinstance(backfilled, NodeBackfilled)
    assert backfilled.evidence == (("fully_synced", 0),)


def test_without_replicas_a_node_backfills_for_as_long_as_it_takes() -> None:
    health, tier_map = ReplicaHealth("n1"), map_of(BACKFILLING, N2, N3, replicas=1)
    health.record_shard_report(turn(10.0))
    assert wanted(health, tier_map, 10.0) == wanted(health, tier_map, 2 * BACKFILL_TIMEOUT_S) == []


def test_the_backfill_timeout_restarts_with_each_incarnation() -> None:
    health = ReplicaHealth("n1")
    wanted(health, map_of(BACKFILLING, N2, N3), 10.0)
    restarted = map_of(replace(BACKFILLING, incarnation="i1b"), N2, N3)
    assert wanted(health, restarted, 11.0 + BACKFILL_TIMEOUT_S, "i1b") == []


def test_a_node_that_lacks_entries_waits_before_it_gives_up_a_replica() -> None:
    health, tier_map = ReplicaHealth("n1"), map_of(N1, N2, N3)
    for now, count in (1.0, 0), (0.9 + SILENCE_GRACE_S, 0), (1.0 + SILENCE_GRACE_S, 1):
        health.record_shard_report(turn(now, "n2", fully_synced=False))
        assert len(wanted(health, tier_map, now)) == count


def test_the_wait_of_an_incomplete_owner_begins_when_the_quorum_is_back() -> None:
    health, tier_map = ReplicaHealth("n1"), map_of(N1, N2, N3)
    health.record_shard_report(turn(1.0, "n2", fully_synced=False))
    health.record_missing_quorum(9.0)
    assert wanted(health, tier_map, 8.9 + SILENCE_GRACE_S) == []
    assert len(wanted(health, tier_map, 9.0 + SILENCE_GRACE_S)) == 1


def test_a_silent_replica_is_marked_out_of_sync_and_taken_back_after_a_while_without_silence() -> (
    None
):
    health = ReplicaHealth("n1")
    health.record_shard_report(turn(5.0, "n2"))
    [out_of_sync] = wanted(health, map_of(N1, N2, N3), 5.0)
    assert isinstance(out_of_sync, ReplicaOutOfSync)
    assert (
        out_of_sync.node,
        out_of_sync.incarnation,
        out_of_sync.by,
        out_of_sync.by_incarnation,
    ) == (
        "n2",
        "i2",
        "n1",
        "i1",
    )
    assert wanted(health, map_of(N1, OUT_OF_SYNC, N3), 5.1) == []
    health.record_shard_report(turn(6.0))
    assert wanted(health, map_of(N1, OUT_OF_SYNC, N3), 5.0 + IN_SYNC_AFTER_S) == []
    [in_sync] = wanted(health, map_of(N1, OUT_OF_SYNC, N3), 5.1 + IN_SYNC_AFTER_S)
    assert isinstance(in_sync, ReplicaInSync)
    health.record_shard_report(turn(6.2, "n2"))
    assert wanted(health, map_of(N1, OUT_OF_SYNC, N3), 6.2) == []
    assert wanted(health, map_of(N1, N2, N3), 6.3) != []


def quiet_until_in_sync(health: ReplicaHealth, at: float) -> float:
    """Seconds from the last silence, at ``at``, until n2 is proposed as together again."""
    health.record_shard_report(turn(at, "n2"))
    wanted(health, map_of(N1, N2, N3), at)
    health.record_shard_report(turn(at + 0.01))
    waits = [0.25 * i for i in range(1, 400)]
    found = next(w for w in waits if wanted(health, map_of(N1, OUT_OF_SYNC, N3), at + w))
    wanted(health, map_of(N1, N2, N3), at + found)
    return found


def test_a_flapping_peer_is_taken_back_later_each_time_until_it_has_been_calm() -> None:
    health, at, waits = ReplicaHealth("n1"), 5.0, []
    for _ in range(8):
        waits.append(quiet_until_in_sync(health, at) - 0.25)
        at += 100.0
    assert waits == [IN_SYNC_AFTER_S * 2**i for i in range(6)] + [MAX_IN_SYNC_AFTER_S] * 2
    wanted(health, map_of(N1, N2, N3), at + BACKOFF_RESET_S)
    assert quiet_until_in_sync(health, at + BACKOFF_RESET_S) - 0.25 == IN_SYNC_AFTER_S


def test_members_that_are_down_or_out_of_sync_with_other_owners_get_no_proposal() -> None:
    health = ReplicaHealth("n1")
    health.record_shard_report(turn(5.0, "n2"))
    assert wanted(health, map_of(N1, replace(N2, state=NodeState.DOWN), N3), 5.0) == []
    assert wanted(health, map_of(N1, N2, replace(N3, out_of_sync=("n2",))), 9.0) != []
    other = replace(N3, out_of_sync=("n2",))
    assert [c.node for c in wanted(health, map_of(N1, N2, other), 9.0)] == ["n2"]  # type: ignore[union-attr]


def test_nothing_is_proposed_for_another_incarnation() -> None:
    health = ReplicaHealth("n1")
    health.record_shard_report(turn(5.0, "n2", fully_synced=True))
    assert wanted(health, map_of(BACKFILLING, N2, N3), 5.0, "i1b") == []
    assert wanted(health, map_of(N2, N3), 5.0) == []


@pytest.mark.parametrize("me", [replace(N1, raft="etcd"), replace(N1, unreachable_by=("n2",))])
def test_a_node_that_is_cut_off_keeps_its_replicas(me: Member) -> None:
    """It may reach etcd or the leader without its peers, and they may still vote it out."""
    health, tier_map = ReplicaHealth("n1"), map_of(me, N2, N3)
    health.record_shard_report(turn(1.0, "n2", "n3"))
    assert wanted(health, tier_map, 1.0) == []
    health.record_shard_report(turn(2.0, "n2"))
    assert [command.node for command in wanted(health, tier_map, 2.0)] == ["n2"]


def test_a_node_that_is_cut_off_keeps_its_replicas_until_they_had_a_quorum_to_report_it() -> None:
    health, tier_map = ReplicaHealth("n1"), map_of(N1, N2, N3)
    health.record_shard_report(turn(1.0, "n2", "n3"))
    health.record_missing_quorum(9.0)
    assert wanted(health, tier_map, 8.9 + REPORT_DELAY_S) == []
    assert len(wanted(health, tier_map, 9.0 + REPORT_DELAY_S)) == 2


def test_a_node_that_nobody_reports_replaces_all_replicas_that_confirm_nothing() -> None:
    health = ReplicaHealth("n1")
    health.record_shard_report(turn(1.0, "n2", "n3"))
    assert len(wanted(health, map_of(N1, N2, N3), 1.0)) == 2


def test_a_node_without_room_serves_only_if_those_that_serve_lack_nothing() -> None:
    health, tier_map = ReplicaHealth("n1"), map_of(BACKFILLING, N2, N3)
    health.record_shard_report(replace(turn(10.0), is_full=True))
    for now in (10.0, 11.0 + BACKFILL_TIMEOUT_S):
        assert health.proposals(tier_map, "i1", now, others_are_synced=False) == []
        assert len(wanted(health, tier_map, now)) == 1


def test_without_replicas_a_node_without_room_leaves_its_keys_with_the_others() -> None:
    health, tier_map = ReplicaHealth("n1"), map_of(BACKFILLING, N2, N3, replicas=1)
    health.record_shard_report(replace(turn(10.0), is_full=True))
    assert wanted(health, tier_map, 10.0) == []


def test_the_timeout_of_a_backfill_counts_from_its_last_progress() -> None:
    health = ReplicaHealth("n1")
    tier_map = map_of(BACKFILLING, N2, N3)
    health.record_shard_report(turn(10.0))
    assert wanted(health, tier_map, 10.0) == []
    health.note_progress(500.0)
    assert wanted(health, tier_map, 500.0 + BACKFILL_TIMEOUT_S) == []
    assert wanted(health, tier_map, 500.1 + BACKFILL_TIMEOUT_S)
