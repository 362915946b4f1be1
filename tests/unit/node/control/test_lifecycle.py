"""When a node joins, and which removal stops it."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.control.actions import Finish, Log
from tiercluster.node.control.lifecycle import Lifecycle
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import ON_ETCD, MapState, Member, NodeState, TierMap

SETTINGS = NodeSettings(id="n4", join="a:1")


class Process:
    """Started while a member that lags tells it the map."""

    def __init__(self) -> None:
        self._lifecycle = Lifecycle(SETTINGS, "t", Counter(), 0.0)

    def is_stopped_by(
        self, version: int, state: NodeState, *others: Member, is_caught_up: bool
    ) -> bool:
        tier_map = TierMap("c", version, version, (*others, Member("n4", "d:4", state=state)))
        self._lifecycle.use_map(tier_map, 1.0)
        self._lifecycle.proposals(MapState(tier_map), is_caught_up, 1.0, 1.0)
        return self._lifecycle.stopping.is_stopping

    def finish(self) -> Finish:
        self._lifecycle.stopping.advance_handover(TierMap(), False, 0.0, 2.0)
        self._lifecycle.stopping.on_shard_stopped(None, 2.0)
        finish = self._lifecycle.finish(2.0)[-1]
        assert isinstance(finish, Finish)
        return finish


def test_a_removal_in_an_old_map_does_not_stop_the_node() -> None:
    process = Process()
    assert not process.is_stopped_by(7, NodeState.LEFT, is_caught_up=False)
    assert not process.is_stopped_by(8, NodeState.DOWN, is_caught_up=True)


def test_a_removal_in_the_newest_map_stops_the_node() -> None:
    process = Process()
    assert not process.is_stopped_by(7, NodeState.LEFT, is_caught_up=False)
    assert process.is_stopped_by(7, NodeState.LEFT, is_caught_up=True)


def test_on_etcd_the_last_node_stays_so_that_it_can_be_restored() -> None:
    other = Member("n1", "a:1", ON_ETCD)
    assert Process().is_stopped_by(7, NodeState.LEFT, other, is_caught_up=True)
    gone = replace(other, state=NodeState.LEFT)
    assert not Process().is_stopped_by(7, NodeState.LEFT, gone, is_caught_up=True)


def test_a_node_does_not_join_while_its_shard_is_busy_with_the_index_of_its_disk() -> None:
    lifecycle = Lifecycle(SETTINGS, "t", Counter(), 0.0)
    lifecycle.record_shard_report(ShardTurn(1.0, frozenset()), 1.0)
    assert not lifecycle.proposals(MapState(), True, 9.0, 0)[0]
    lifecycle.record_shard_report(ShardTurn(9.0, frozenset()), 9.0)
    assert lifecycle.proposals(MapState(), True, 9.0, 0)[0]


def test_only_a_join_that_may_found_the_cluster_offers_a_secret() -> None:
    def offered(cluster_id: str) -> bytes:
        lifecycle = Lifecycle(SETTINGS, "t", Counter(), 0.0, b"secret")
        [join], _ = lifecycle.proposals(MapState(TierMap(cluster_id=cluster_id)), True, 9.0, 0)
        return join.command.hash_secret

    assert (offered(""), offered("other#1")) == (b"secret", b"")


def test_a_node_with_a_longer_deadline_for_its_disk_waits_longer_for_it_to_open() -> None:
    def joins_without_its_disk(deadline_s: float, now: float) -> bool:
        settings = replace(SETTINGS, cold=replace(SETTINGS.cold, deadline_s=deadline_s))
        return bool(Lifecycle(settings, "t", Counter(), 0.0).proposals(MapState(), True, now, 0)[0])

    assert not joins_without_its_disk(0.01, now=2.9)
    assert joins_without_its_disk(0.25, now=3.1)
    assert not joins_without_its_disk(5.0, now=59.0)
    assert joins_without_its_disk(5.0, now=61.0)


def test_a_node_does_not_join_while_its_disk_has_time_to_read_its_marker() -> None:
    lifecycle = Lifecycle(SETTINGS, "t", Counter(), 0.0)
    lifecycle.joining.wait_for_disk_until = 100.0
    assert not lifecycle.proposals(MapState(), True, 99.0, 0)[0]
    assert lifecycle.proposals(MapState(), True, 101.0, 0)[0]


def test_a_node_that_is_restored_while_it_stops_still_says_that_it_was_removed() -> None:
    """The supervisor of shards takes an exit without a reason for a stop of the whole cluster."""
    process = Process()
    assert process.is_stopped_by(7, NodeState.LEFT, is_caught_up=True)
    assert process.is_stopped_by(8, NodeState.DOWN, is_caught_up=True)
    assert "n4 was permanently removed" in process.finish().refusal


def test_a_join_without_the_disk_is_logged_once() -> None:
    lifecycle = Lifecycle(SETTINGS, "t", Counter(), 0.0)
    turns = [lifecycle.proposals(MapState(), True, now, 0)[1] for now in (1.0, 4.0, 5.0)]
    logged = [[action.event for action in turn if isinstance(action, Log)] for turn in turns]
    assert logged == [[], ["joins_without_disk"], []]
