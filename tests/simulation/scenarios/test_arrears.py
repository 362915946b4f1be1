"""A clean stop keeps a disk that is out, whatever has changed: staged in whole clusters."""

from __future__ import annotations

import pytest

from tests.simulation.models.ledger_model import Ledger
from tiercluster.node.store.tiers.injected_faults import FaultPlan

from .staged_absences import RESUMED_S, change, judge, names, reported, stock
from .staged_cluster import Cluster, Make

pytestmark = pytest.mark.slow

ANY = ("",)


def after_changes(make: Make, nodes: int = 1) -> Cluster:
    """Return a cluster whose disks are out, and have missed deletes."""
    cluster = make(nodes)
    stock(cluster)
    cluster.fail_disks("123"[:nodes])
    for key in names("deleted"):
        cluster.delete(key)
    return cluster


def restart(cluster: Cluster, how: str = "stop", *, heals: bool) -> None:
    for node in cluster.nodes:
        getattr(node, how)()
    while any(node.is_up for node in cluster.nodes):
        cluster.wait(0.5)
    for node in cluster.nodes:
        if heals:
            node.disk.heal()
        node.reboot(5.0)
        node.start()
    cluster.wait(RESUMED_S)


def heal(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.disk.heal()
    cluster.get_well()
    cluster.wait(1.0)


@pytest.mark.parametrize("starts_without_disk", [0, 2])
@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_only_what_was_written_during_the_outage_is_lost(
    make: Make, nodes: int, starts_without_disk: int
) -> None:
    cluster = after_changes(make, nodes)
    change(cluster)
    written = [key for key in cluster.values if key.endswith("later")]
    cluster.values |= dict.fromkeys(written + names("rewritten") + names("volatile"))
    for number in range(starts_without_disk):
        restart(cluster, heals=False)
        cluster.delete(f"small{number}")
    restart(cluster, heals=True)
    heal(cluster)
    assert cluster.wrong() == []
    assert reported(cluster)
    restart(cluster, "crash", heals=True)
    assert cluster.wrong() == []


@pytest.mark.parametrize(
    "fault", [FaultPlan("eio"), FaultPlan("slow", 10_000)], ids=["eio", "hung"]
)
def test_a_disk_may_return_after_the_start(
    make: Make, fault: FaultPlan, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.node.maintenance.restart.OPEN_S", 1.0)
    cluster = after_changes(make)
    cluster.nodes[0].disk.plan = fault
    restart(cluster, heals=False)
    cluster.delete("small0")
    cluster.heal_disks("1")
    cluster.wait(fault.delay_s)
    heal(cluster)
    judge(cluster)
    restart(cluster, "crash", heals=True)
    judge(cluster)


def test_a_shorter_ttl_outlasts_the_stop(make: Make) -> None:
    cluster = make(1)
    cluster.store("small", 2, 10)
    cluster.wait(2.0)
    cluster.fail_disks("1")
    assert cluster.call(cluster.api.touch("small0", 2 * RESUMED_S)) is True
    restart(cluster, heals=True)
    assert cluster.wrong() == []
    cluster.wait(RESUMED_S)
    assert cluster.wrong() == ["small0"]


@pytest.mark.parametrize("heals", [False, True])
@pytest.mark.parametrize("has_disk", [False, True])
def test_the_file_of_an_earlier_stop_brings_nothing_back(
    make: Make, has_disk: bool, heals: bool
) -> None:
    cluster = after_changes(make)
    restart(cluster, heals=has_disk)
    cluster.fail_disks("1")
    cluster.delete("small0")
    restart(cluster, "crash", heals=heals)
    heal(cluster)
    judge(cluster, may_miss=ANY)
    assert reported(cluster)


@pytest.mark.parametrize("heals", [False, True])
def test_an_older_copy_of_the_disk_brings_nothing_back(make: Make, heals: bool) -> None:
    cluster = make(1)
    cluster.fill()
    disk = cluster.nodes[0].disk
    older = Ledger(disk.ledger)
    cluster.delete("small0")
    cluster.fail_disks("1")
    cluster.delete("small1")
    disk.ledger = older
    restart(cluster, heals=heals)
    heal(cluster)
    restart(cluster, "crash", heals=True)
    judge(cluster, may_miss=ANY)
