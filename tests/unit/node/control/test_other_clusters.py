"""The map of another cluster is neither newer nor older: the node ends, and says what to do."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.node.common.messages import ShardStopped
from tiercluster.node.control.actions import Finish
from tiercluster.tiermap import MapState, TierMap
from tiercluster.tiermap.raft import Applied, ConsensusEvent, Superseded

from .coordinator_world import CoordinatorUnderTest

OTHER = TierMap("default", 1, cluster_id="z#1")


@pytest.mark.parametrize(
    "event",
    [Applied(MapState(OTHER)), Applied(MapState(replace(OTHER, version=99))), Superseded(("n2",))],
    ids=["lower version", "higher version", "the voters are gone"],
)
def test_a_node_whose_cluster_was_superseded_ends(event: ConsensusEvent[MapState]) -> None:
    world = CoordinatorUnderTest("n2")
    world.tell(event)
    assert world.node.state is world.state
    world.tell(ShardStopped(""))
    world.run(2)
    (finish,) = world.of(Finish)
    assert "empty tiercluster-data and restart this node" in finish.refusal
