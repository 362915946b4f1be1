"""A follower that was removed for good stops; one that was taken back since does not."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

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
        return self._lifecycle.is_stopping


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
