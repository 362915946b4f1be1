"""What a node says of itself without asking anybody, as for /readyz and the alerts."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.node.control.coordinator_world import LOST, CoordinatorUnderTest, join
from tiercluster.node.common.messages import ServingChanged
from tiercluster.node.monitoring.health.findings import FindingKind
from tiercluster.tiermap import MapState, apply


def serving(*, is_in_minority: bool = False) -> CoordinatorUnderTest:
    founded = apply(MapState(), replace(join("n2"), replicas=1))  # so that nothing is to be copied
    world = CoordinatorUnderTest("n2", "n3", state=founded)
    world.tell(ServingChanged(True, "lease held", world.state.map.version, is_in_minority))
    return world


def test_a_healthy_node_has_no_findings_without_asking_others() -> None:
    assert serving().node.view().findings() == []


def test_a_node_does_not_count_as_serving_before_it_is_ready() -> None:
    (found,) = replace(serving().node.view(), ready=False).findings()
    assert found.text == "n1 is not serving keys: starting"


def test_a_node_in_a_minority_says_so_with_or_without_a_quorum() -> None:
    world = serving(is_in_minority=True)
    assert [finding.kind for finding in world.node.view().findings()] == [FindingKind.CUT_OFF]
    world.tell(LOST)
    assert [finding.kind for finding in world.node.view().findings()] == [
        FindingKind.NO_QUORUM,
        FindingKind.CUT_OFF,
    ]
