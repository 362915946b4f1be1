"""A node reports the settings that determine how far its answers can be trusted."""

from __future__ import annotations

from dataclasses import replace

import cbor2
import pytest

from tests.unit.node.shard_world import settings
from tiercluster.cli.status import WITHOUT_QUORUM
from tiercluster.cluster.wire import Report
from tiercluster.node.map_view import MapView
from tiercluster.node.messages import ShardStats, TierStats
from tiercluster.node.shard.status import StatusReports
from tiercluster.tiermap import MapState, Member, NodeState, TierMap

STATS = ShardStats((TierStats(0, 0, 0, 0, 0),) * 3, (), ("closed",) * 3)


@pytest.mark.parametrize("on_quorum_loss", ["serve", "read_only", "fence"])
@pytest.mark.parametrize("write_ack", ["all", "owner"])
def test_a_node_tells_what_it_does_without_a_quorum_and_when_it_answers_a_write(
    on_quorum_loss: str, write_ack: str
) -> None:
    config = replace(settings(), on_quorum_loss=on_quorum_loss, write_ack=write_ack)
    report = StatusReports(config, "t", MapView("n1", "t"), 0.0).report(STATS, True, "", 1.0)
    assert isinstance(report, Report)
    said = cbor2.loads(report.data)
    assert (said["on_quorum_loss"], said["write_ack"]) == (on_quorum_loss, write_ack)
    assert on_quorum_loss in WITHOUT_QUORUM, "status can say what it means"


def test_a_node_names_the_first_voters_that_have_never_joined() -> None:
    config = replace(settings(), id="n1", peers=(("n2", "h:2"), ("n3", "h:3")))
    view = MapView(config.id, "t")
    reports = StatusReports(config, "t", view, 0.0)

    def absent() -> list[str]:
        report = reports.report(STATS, True, "", 1.0)
        assert isinstance(report, Report)
        names: list[str] = cbor2.loads(report.data)["absent"]
        return names

    assert absent() == []  # nothing is known yet
    members = (Member("n1", "h:1"), Member("n2", "h:2", state=NodeState.LEFT))
    view.advance(MapState(TierMap(version=3, members=members)), 1.0)
    assert absent() == ["n3"]
    view.advance(MapState(TierMap(version=9, members=members, voters_since=8)), 1.0)
    assert absent() == []  # others vote since then
