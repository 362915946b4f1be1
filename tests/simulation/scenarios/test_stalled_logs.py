"""The disk under a node's Raft log hangs, usually together with its cold tier."""

from __future__ import annotations

import pytest

from tests.simulation.models.node_model import SimNode
from tests.simulation.models.stalled_logs import ConsensusWithStalls
from tiercluster.node.monitoring.health.findings import FindingKind
from tiercluster.node.store.tiers.injected_faults import FaultPlan

from .staged_cluster import Cluster, Make

pytestmark = pytest.mark.slow

LONGEST_WRITE_S = 4.5  # two seconds for the disk, one for the Raft log, and an election


def logs_of(cluster: Cluster) -> ConsensusWithStalls:
    assert isinstance(cluster.consensus, ConsensusWithStalls)
    return cluster.consensus


def hang_disk(cluster: Cluster, node: SimNode) -> None:
    node.disk.plan = FaultPlan("hang")
    logs_of(cluster).hang_log(node.name)


def heal(cluster: Cluster) -> None:
    logs_of(cluster).heal_logs()
    for node in cluster.nodes:
        node.disk.heal()
    cluster.get_well()


def findings_at(node: SimNode) -> list[tuple[FindingKind, str]]:
    assert node.control is not None
    found = node.control.coordinator.view().findings()
    return [(finding.kind, finding.subject) for finding in found]


@pytest.mark.parametrize("is_leader", [True, False], ids=["leader", "follower"])
def test_overwrites_soon_go_on_without_a_disk_that_also_holds_a_raft_log(
    make: Make, is_leader: bool
) -> None:
    cluster = make(has_stalls=True, lags=0.0)
    cluster.fill()
    node = next(n for n in cluster.nodes if (n.name == cluster.consensus.leader) is is_leader)
    key = next(key for key in cluster.values if node.name in cluster.holders_of(key))
    hang_disk(cluster, node)

    began = cluster.loop.now
    cluster.values[key] = b"new"
    while cluster.call(cluster.api.set(key, b"new", None, persist=True)) is not True:
        assert cluster.loop.now < began + LONGEST_WRITE_S
    assert cluster.loop.now < began + LONGEST_WRITE_S

    cluster.wait(2.0)
    assert node.is_serving
    assert (FindingKind.DISK_STUCK, node.name) in findings_at(node)
    heal(cluster)
    assert not cluster.wrong()


def test_voters_that_all_stall_keep_serving_and_decide_again_afterwards(make: Make) -> None:
    cluster = make(has_stalls=True)
    cluster.fill()
    for node in cluster.nodes:
        logs_of(cluster).hang_log(node.name)
    cluster.consensus.depose()
    cluster.wait(8.0)

    assert not cluster.wrong()
    for node in cluster.nodes:
        kinds = [kind for kind, _ in findings_at(node)]
        assert FindingKind.NO_QUORUM in kinds, "they do not assure each other of a quorum"
        assert FindingKind.DISK_STUCK in kinds
        assert FindingKind.CUT_OFF not in kinds

    heal(cluster)
    cluster.crash("1")
    cluster.get_well()
    assert not cluster.wrong()


def test_a_single_server_names_its_stuck_disk(make: Make) -> None:
    cluster = make(nodes=1, replicas=1, has_stalls=True)
    cluster.fill()
    (node,) = cluster.nodes
    hang_disk(cluster, node)
    cluster.consensus.depose()
    cluster.begin_to_overwrite("n1")
    cluster.wait(6.0)

    found = findings_at(node)
    assert (FindingKind.DISK_STUCK, "n1") in found
    assert (FindingKind.DISK_STUCK, "n1/cold") in found
    assert (FindingKind.CUT_OFF, "n1") not in found
    heal(cluster)
    assert FindingKind.DISK_STUCK not in dict(findings_at(node))
