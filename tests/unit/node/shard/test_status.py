"""A node reports the settings that determine how far its answers can be trusted."""

from __future__ import annotations

import pytest

from tests.harness.memory_cluster import MemoryCluster, joined
from tests.unit.node.shard_world import settings
from tiercluster.cluster.protocol.messages import StatusQuery
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import ConsensusReport, ServingChanged, ShardStats, TierStats
from tiercluster.node.shard.status import StatusReports

STATS = ShardStats((TierStats(0, 0, 0, 0, 0),) * 3, (), ("closed",) * 3)
SERVING = ServingChanged(True, "", 0)


@pytest.mark.parametrize("is_first_hand", [True, False])
def test_a_node_claims_only_a_quorum_that_it_sees_itself(is_first_hand: bool) -> None:
    reports = StatusReports(settings(), "t", MapView("n1", "t"), 0.0)
    reports.leader_status = ConsensusReport("n2", True, True, "", is_first_hand=is_first_hand)
    said = decode_status(reports.report(STATS, SERVING, {}, 1.0))
    assert (said.quorum, said.hears_quorum) == (is_first_hand, True)
    assert decode_status(reports.brief()) == NodeStatus(said.id, leader="n2", quorum=is_first_hand)


def test_a_non_voter_gets_the_few_facts_that_it_needs_and_no_figures() -> None:
    node = MemoryCluster([joined("n1")], lambda: 100.0)["n1"]
    whole = decode_status(node.ask(StatusQuery()).fields)
    brief = decode_status(node.ask(StatusQuery(brief=True)).fields)
    assert brief == NodeStatus(id="n1", leader=whole.leader, quorum=whole.quorum)
