"""A node reports the settings that determine how far its answers can be trusted."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.harness.memory_cluster import MemoryCluster, joined
from tests.unit.node.shard_world import settings
from tiercluster.cluster.protocol.messages import StatusQuery
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.node.health.findings import WHEN_ALONE
from tiercluster.node.map_view import MapView
from tiercluster.node.messages import ConsensusReport, ServingChanged, ShardStats, TierStats
from tiercluster.node.shard.status import StatusReports

STATS = ShardStats((TierStats(0, 0, 0, 0, 0),) * 3, (), ("closed",) * 3)
SERVING = ServingChanged(True, "", 0)


@pytest.mark.parametrize("on_quorum_loss", ["serve", "read_only", "fence"])
@pytest.mark.parametrize("write_ack", ["all", "owner"])
def test_the_status_has_the_settings_for_quorum_loss_and_write_ack(
    on_quorum_loss: str, write_ack: str
) -> None:
    config = replace(settings(), on_quorum_loss=on_quorum_loss, write_ack=write_ack)
    report = StatusReports(config, "t", MapView("n1", "t"), 0.0).report(STATS, SERVING, 1.0)
    said = decode_status(report)
    assert (said.on_quorum_loss, said.write_ack) == (on_quorum_loss, write_ack)
    assert on_quorum_loss in WHEN_ALONE, "status can say what it means"


@pytest.mark.parametrize("is_first_hand", [True, False])
def test_a_node_claims_only_a_quorum_that_it_sees_itself(is_first_hand: bool) -> None:
    reports = StatusReports(settings(), "t", MapView("n1", "t"), 0.0)
    reports.leader_status = ConsensusReport("n2", True, True, "", is_first_hand=is_first_hand)
    said = decode_status(reports.report(STATS, SERVING, 1.0))
    assert (said.quorum, said.hears_quorum) == (is_first_hand, True)
    assert decode_status(reports.brief()) == NodeStatus(said.id, leader="n2", quorum=is_first_hand)


def test_a_non_voter_gets_the_few_facts_that_it_needs_and_no_figures() -> None:
    node = MemoryCluster([joined("n1")], lambda: 100.0)["n1"]
    whole = decode_status(node.ask(StatusQuery()).fields)
    brief = decode_status(node.ask(StatusQuery(brief=True)).fields)
    assert brief == NodeStatus(id="n1", leader=whole.leader, quorum=whole.quorum)
