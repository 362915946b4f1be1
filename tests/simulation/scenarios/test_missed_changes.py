"""A clean stop keeps a disk that is out, whatever has changed: staged in whole clusters."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.checkers.ledger_checkers import judge_settled
from tests.simulation.models.ledger_model import Ledger
from tiercluster.node.failover.tier_failover import TierFailover
from tiercluster.node.settings import NodeSettings
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.tiermap import LOST, Loss

from .staged_absences import RESUMED_S, change, judge, names, reported, stock
from .staged_cluster import LARGE, SMALL, START_WAIT_S, Cluster, Make, restart_without_disks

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
    cluster.checkers.excuses.wiped(cluster.nodes[0])
    restart(cluster, heals=heals)
    heal(cluster)
    restart(cluster, "crash", heals=True)
    judge(cluster, may_miss=ANY)


def with_two_values(make: Make, size: int = SMALL) -> Cluster:
    cluster = make(1)
    cluster.store("value", 2, size)
    cluster.wait(1.0)
    return cluster


def test_the_ledger_forgets_the_parts_that_were_deleted_before_the_stop(make: Make) -> None:
    cluster = with_two_values(make, LARGE)
    cluster.fail_disks("1")
    cluster.delete("value0")
    cluster.wait(4.0)
    restart(cluster, heals=False)
    heal(cluster)
    judge_settled(cluster.nodes)
    assert cluster.wrong() == []


def test_a_stop_reports_the_losses_that_were_waiting_for_their_turn(make: Make) -> None:
    cluster = with_two_values(make)
    (node,) = cluster.nodes
    for _ in range(2):
        cluster.wait(0.5)
        node.core.engine.store.missing.lost[Loss.DAMAGED] += 1
    node.stop()
    cluster.wait(2.0)
    assert not node.is_up
    assert sum(event.to_state == LOST for event in cluster.consensus.state.events) == 2


def test_a_ledger_is_not_trusted_without_the_missed_changes_that_it_has_relied_on(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = with_two_values(make)
    (node,) = cluster.nodes
    cluster.fail_disks("1")
    with monkeypatch.context() as patched:  # the stop comes before the ledger is declared void
        patched.setattr(TierFailover, "ledger_proposals", lambda *asked: [])
        node.disk.commit_s = 60.0
        cluster.call(cluster.api.delete("value0", None))
        node.stop()
        cluster.wait(1.0)
    node.disk.plan = None
    node.start()
    cluster.wait(2.0)
    cluster.delete("value0")
    node.missed_changes = b""
    cluster.checkers.excuses.wiped(node)
    restart(cluster, "crash", heals=True)
    assert "value0" not in cluster.wrong()


def test_a_hung_disk_that_has_taken_the_marker_after_all_keeps_its_ledger(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.node.maintenance.restart.OPEN_S", 1.0)
    cluster = with_two_values(make)
    (node,) = cluster.nodes
    cluster.fail_disks("1")
    node.stop()
    cluster.wait(1.0)
    node.disk.marker = ("n1-1#1", 1)
    node.disk.blocks[1] = b"of the log"
    node.disk.plan = FaultPlan("slow", 6000)
    node.start()
    cluster.wait(5.0)
    heal(cluster)
    assert cluster.wrong() == []


@pytest.mark.parametrize(
    "fault",
    [FaultPlan("eio"), FaultPlan("enospc"), FaultPlan("slow", 10_000)],
    ids=["eio", "full", "hung"],
)
def test_a_server_with_missed_changes_does_not_wait_long_for_its_disk(
    make: Make, fault: FaultPlan
) -> None:
    cluster = with_two_values(make)
    (node,) = cluster.nodes
    node.settings = replace(node.settings, start_wait_s=60.0)
    node.disk.is_mounted = False  # only the stop notices that, so the map shows a working disk
    node.stop()
    cluster.wait(1.0)
    assert node.missed_changes
    node.disk.is_mounted = True
    node.disk.plan = fault
    node.start()
    cluster.wait(RESUMED_S)
    cluster.delete("value0")
    heal(cluster)
    assert cluster.wrong() == []


def test_the_file_of_an_earlier_stop_does_not_shorten_the_wait(make: Make) -> None:
    cluster = with_two_values(make)
    cluster.fail_disks("1")
    restart(cluster, heals=True)
    restart_without_disks(cluster, "crash", "1")
    cluster.wait(RESUMED_S)
    (node,) = cluster.nodes
    assert node.missed_changes
    node.disk.is_mounted = True
    cluster.get_well()
    assert cluster.wrong() == []


# --- the disk fails between two runs ------------------------------------------------------------


def started_without_disk(make: Make, nodes: int) -> Cluster:
    """Return a cluster that has stopped in good health, and now serves without its last disk."""
    cluster = make(nodes, voters=1)
    cluster.store("small", 12, SMALL)
    cluster.store("large", 2, LARGE)
    cluster.store("cheap", 6, SMALL, persist=False)
    cluster.wait(2.0)
    restart_without_disks(cluster, "stop", str(nodes))
    cluster.wait(START_WAIT_S)
    for number in range(6):
        cluster.delete(f"small{number}")
        cluster.delete(f"cheap{number}")
    return cluster


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("end", ["", "stop", "crash"])
def test_a_disk_may_be_mounted_long_after_a_healthy_stop(make: Make, nodes: int, end: str) -> None:
    cluster = started_without_disk(make, nodes)
    if nodes > 1 and end == "stop":  # the other member keeps what is written meanwhile
        cluster.store("small", 9, SMALL)
        cluster.wait(1.0)
    if end:
        restart_without_disks(cluster, end, "")
    cluster.nodes[-1].disk.is_mounted = True
    heal(cluster)
    if end == "crash":
        judge(cluster, may_miss=ANY)
    else:
        assert cluster.wrong() == []
    assert (Loss.UNACCOUNTED in reported(cluster)) == (end == "crash")


@pytest.mark.parametrize("end", ["stop", "crash"])
def test_an_unread_marker_brings_nothing_back_to_a_running_cluster(make: Make, end: str) -> None:
    cluster = started_without_disk(make, 2)
    node = cluster.nodes[-1]
    getattr(node, end)()
    while node.is_up:
        cluster.wait(0.5)
    node.disk.is_mounted = True
    node.start()
    heal(cluster)
    judge(cluster, may_miss=ANY)


def test_a_start_still_waits_for_a_disk_that_has_more_than_its_ledger(make: Make) -> None:
    cluster = with_two_values(make)
    cluster.store("cheap", 2, SMALL, persist=False)
    restart_without_disks(cluster, "stop", "1")
    cluster.wait(START_WAIT_S / 3)
    cluster.nodes[0].disk.is_mounted = True
    cluster.get_well()
    assert cluster.wrong() == []


def test_a_stop_just_after_a_hang_counts_only_what_the_disk_lacks_as_lost(make: Make) -> None:
    cluster = with_two_values(make)
    (node,) = cluster.nodes
    node.settings = replace(node.settings, stop_grace_s=NodeSettings().stop_grace_s)
    restart(cluster, "crash", heals=True)
    assert cluster.wrong() == []
    shutdown = node.core.engine.shutdown
    node.disk.plan = FaultPlan("slow", 10_000)
    cluster.store("cheap", 1, SMALL, persist=False)
    cluster.store("late", 1, SMALL)
    node.stop()
    cluster.wait(8.0)
    assert node.missed_changes
    assert (shutdown.closed.entries, shutdown.closed.lost) == (2, 2)
