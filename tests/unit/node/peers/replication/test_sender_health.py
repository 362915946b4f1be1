"""Streams of writes, and the facts for the map: silent peers, synced peers, pending writes."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.unit.node.maps import down, map_of
from tests.unit.node.peers.replication.sender_world import new_sender
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.control.replica_health import ReplicaHealth
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.tiermap import Member, NodeBackfilled, ReplicaOutOfSync, TierMap

with_3_replicas = partial(map_of, replicas=3)


def member(node: str, incarnation: int = 1) -> Member:
    return Member(node, f"{node}:1", incarnation=f"{node}#{incarnation}")


ALL = tuple(map(member, ("n1", "n2", "n3")))


def replica_state(node: str, *maps: TierMap) -> ReplicaState:
    made = ReplicaState(node, node)
    for tier_map in maps:
        made.use_map(tier_map)
    return made


@pytest.mark.parametrize("version", [5, 6])
def test_a_node_is_fully_synced_only_by_a_report_under_the_map_in_which_it_backfills(
    version: int,
) -> None:
    """Before, it misses nothing, for it keeps nothing."""
    health = ReplicaHealth("n2")
    tier_map = with_3_replicas(6, ALL[0], replace(ALL[1], backfilling=True), ALL[2])
    health.record_shard_report(ShardTurn(1.0, frozenset(), version, fully_synced=True))
    wanted = [proposal.command for proposal in health.proposals(tier_map, "n2#1", 1.0)]
    assert [type(command) for command in wanted] == [NodeBackfilled] * (version == 6)


def test_a_peers_silence_counts_only_under_a_map_of_this_incarnation() -> None:
    health = ReplicaHealth("n2")
    silent = frozenset({"n1"})
    health.record_shard_report(ShardTurn(1.0, frozenset(), 5, True, silent))
    assert not health.proposals(with_3_replicas(6, *ALL), "n2#1", 1.0)
    health.record_shard_report(ShardTurn(1.1, frozenset(), 6, True, silent))
    wanted = [
        proposal.command for proposal in health.proposals(with_3_replicas(6, *ALL), "n2#1", 1.1)
    ]
    assert [type(command) for command in wanted] == [ReplicaOutOfSync]


def streams_of(tier_map: TierMap) -> ReplicationSender:
    streams = new_sender("n2", Outbox())
    streams.use_map(tier_map, "n2#1", replica_state("n2", tier_map).holders_by_slot, 1.0)
    return streams


def test_a_peer_is_silent_only_since_this_node_has_pinged_it() -> None:
    tier_map = with_3_replicas(5, *ALL)
    streams = new_sender("n2", Outbox())
    streams.use_map(tier_map, "", [()] * SLOTS, 1.0)
    streams.use_map(tier_map, "n2#1", replica_state("n2", tier_map).holders_by_slot, 9.0)
    assert not streams.unreachable(9.1, 0.5)
    assert streams.unreachable(9.6, 0.5) == {"n1", "n3"}


def test_a_new_incarnation_does_not_inherit_the_silence_of_the_last() -> None:
    streams = streams_of(with_3_replicas(5, *ALL))
    streams.contact.pong_received("n1", 8.9)
    again = replace(member("n3", 2), since_version=6)
    tier_map = with_3_replicas(6, *ALL[:2], again)
    streams.use_map(tier_map, "n2#1", replica_state("n2", tier_map).holders_by_slot, 9.0)
    assert not streams.unreachable(9.1, 0.5)
    health = ReplicaHealth("n2")
    health.proposals(with_3_replicas(5, *ALL), "n2#1", 8.0)
    health.record_shard_report(ShardTurn(9.0, frozenset(), 5, True, frozenset({"n3"})))
    assert not health.proposals(tier_map, "n2#1", 9.0)


def test_a_node_that_is_out_of_sync_with_a_serving_owner_is_not_backfilled() -> None:
    health = ReplicaHealth("n2")
    backfilling = replace(ALL[1], backfilling=True, out_of_sync=("n1",))
    health.record_shard_report(ShardTurn(1.0, frozenset(), 6, True))
    assert not health.proposals(with_3_replicas(6, ALL[0], backfilling, ALL[2]), "n2#1", 1.0)
    assert health.proposals(with_3_replicas(6, down(ALL[0], 6), backfilling, ALL[2]), "n2#1", 1.0)
    in_sync = replace(backfilling, out_of_sync=())
    assert not health.proposals(with_3_replicas(7, ALL[0], in_sync, ALL[2]), "n2#1", 1.0)
    health.record_shard_report(ShardTurn(1.1, frozenset(), 7, True))
    assert health.proposals(with_3_replicas(7, ALL[0], in_sync, ALL[2]), "n2#1", 1.1)
