"""A node joins while failed disks have the last copies of values: staged in whole clusters."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tiercluster.node.control.rebalance import Rebalancer
from tiercluster.node.peers.replication import peering
from tiercluster.node.peers.replication.backfill import Backfill
from tiercluster.node.peers.replication.returns import ReturnNotices
from tiercluster.tiermap import Tier, has_working_disk

from .staged_absences import RESUMED_S, change, judge, operators_of, reported, stock
from .staged_cluster import LARGE, SMALL, START_WAIT_S, Cluster, Make, restart_without_disks

pytestmark = pytest.mark.slow

# The number of nodes before the join, the replicas, and the disks that are out.
SHAPES = [(1, 2, "1"), (2, 2, "2"), (3, 1, "2"), (3, 2, "23")]


@pytest.fixture(autouse=True)
def short_lived_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peering, "LOG_RETENTION_S", 2.0)


def joined(make: Make, nodes: int, replicas: int, out: str) -> Cluster:
    cluster = make(nodes + 1, voters=1, replicas=replicas, late=1, absence="staged")
    cluster.store("larger", 8, LARGE)
    stock(cluster)
    cluster.crash("123"[:nodes])  # so that the values are only on disks
    cluster.wait(RESUMED_S)
    cluster.fail_disks(out)
    cluster.delete("small0")
    cluster.nodes[-1].start()
    cluster.wait(RESUMED_S)
    assert len(cluster.consensus.state.map.serving) == nodes + 1
    return cluster


@pytest.mark.parametrize(("nodes", "replicas", "out"), SHAPES)
def test_a_disk_that_returns_after_a_join_has_lost_nothing(
    make: Make, nodes: int, replicas: int, out: str
) -> None:
    cluster = joined(make, nodes, replicas, out)
    change(cluster)
    cluster.heal_disks(out)
    cluster.get_well()
    judge(cluster)
    assert not any(member.keeps_last_copies for member in cluster.consensus.state.map.members)


@pytest.mark.parametrize("how", ["stop", "crash"])
@pytest.mark.parametrize("away", ["", "1"], ids=["mounted", "late"])
def test_rows_whose_slots_have_moved_are_not_forgotten_in_a_restart(
    make: Make, away: str, how: str
) -> None:
    cluster = make(2, voters=1, late=1, absence="staged")
    cluster.store("small", 24, SMALL)
    cluster.wait(1.0)
    cluster.crash("1")
    cluster.wait(RESUMED_S)
    disk = cluster.nodes[0].disk
    disk.is_mounted = False
    cluster.wait(4.0)
    cluster.nodes[1].start()
    cluster.wait(RESUMED_S)
    for number in range(6):
        cluster.delete(f"small{number}")
    restart_without_disks(cluster, how, "")
    disk.is_mounted = not away
    cluster.wait(START_WAIT_S)
    for number in range(6, 12):
        cluster.delete(f"small{number}")
    disk.is_mounted = True
    cluster.get_well()
    judge(cluster, may_miss=("",) if how == "crash" else ())
    assert bool(reported(cluster)) == (how == "crash")


@pytest.mark.parametrize(
    "held_up", [(ReturnNotices, "tick"), (Backfill, "tick")], ids=["news", "copies"]
)
def test_a_disk_that_returns_just_before_the_slots_move_has_lost_nothing(
    make: Make, held_up: tuple[type, str]
) -> None:
    cluster = make(2, voters=1, late=1, absence="staged")
    cluster.store("small", 12, SMALL)
    cluster.wait(2.0)
    cluster.crash("1")
    cluster.wait(RESUMED_S)
    cluster.fail_disks("1")
    with patch.object(Rebalancer, "proposals", lambda *asked: []):
        cluster.nodes[1].start()
        cluster.wait(RESUMED_S)
        cluster.heal_disks("1")
        while not has_working_disk(cluster.consensus.state.map.members[0]):
            cluster.wait(0.001)
    # The report that the new member lacks entries again is still on its way.
    with (
        patch.object(*held_up, lambda *asked: None),
        patch.object(Rebalancer, "_are_fully_synced", lambda *asked: True),
    ):
        cluster.wait(0.5)
    assert len(cluster.consensus.state.map.serving) == 2
    cluster.delete("small0")
    cluster.get_well()
    judge(cluster)


def test_a_disk_that_is_drained_after_a_join_is_reported(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.node.maintenance.drain.OUTAGE_S", 1.0)
    cluster = joined(make, *SHAPES[0])
    assert not reported(cluster)
    operators_of(cluster).drain("n1", (Tier.COLD,), force=True)
    cluster.wait(RESUMED_S)
    assert reported(cluster)


@pytest.mark.parametrize("who", ["1", "2"])
def test_a_further_crash_brings_nothing_old_back_and_hides_no_loss(make: Make, who: str) -> None:
    cluster = joined(make, *SHAPES[0])
    change(cluster)
    cluster.wait(2.0)
    cluster.crash(who)
    cluster.heal_disks("1")
    cluster.get_well()
    judge(cluster, may_miss=("",))
    assert reported(cluster) or all(key.startswith("volatile") for key in cluster.wrong())
