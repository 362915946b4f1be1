"""An intact disk is given up only for a better copy: staged in whole clusters.

See docs/design/persistence.md.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.simulation.checkers import internals
from tiercluster.errors import TierclusterError
from tiercluster.node.common.cold_messages import ColdKill
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.store.tiers.injected_faults import FaultPlan

from .staged_cluster import (
    LARGE,
    OUTAGE_S,
    SMALL,
    START_WAIT_S,
    Cluster,
    Make,
    restart_without_disks,
)

pytestmark = pytest.mark.slow

CORRUPT = Failure(FailureKind.CORRUPT, "a bad sector")


# --- a majority crashes -------------------------------------------------------------------------

MAJORITIES = {
    "2 of 3": ("12", {}),
    "2 of 3 on etcd": ("23", {"is_on_etcd": True}),
    "the only voter and another": ("21", {"voters": 1}),
    "3 of 4": ("421", {"nodes": 4, "voters": 3}),
    "2 of 4 voters": ("12", {"nodes": 4}),
    "2 of 4 on etcd": ("12", {"nodes": 4, "is_on_etcd": True}),
    "3 of 5": ("135", {"nodes": 5}),
    "3 of 5, with three copies": ("135", {"nodes": 5, "replicas": 3}),
    "3 of 5, of which 2 vote": ("512", {"nodes": 5, "voters": 3}),
    "1 of 2": ("2", {"nodes": 2}),
}


@pytest.mark.parametrize("gap_s", [0.0, 2.2], ids=["together", "in turn"])
@pytest.mark.parametrize("who", MAJORITIES)
def test_a_majority_that_crashes_keeps_its_persistent_values(
    make: Make, who: str, gap_s: float
) -> None:
    crashing, shape = MAJORITIES[who]
    cluster = make(**shape)
    cluster.fill()
    for node in cluster.named(crashing):
        node.crash()
    cluster.wait(3.0)
    for node in cluster.named(crashing):
        node.start()
        cluster.wait(gap_s)
    cluster.get_well()
    assert cluster.wrong() == []


def test_what_only_a_member_that_ran_on_has_in_memory_is_kept(make: Make) -> None:
    cluster = make()
    cluster.fill()
    keys = cluster.store("plain", 30, SMALL, persist=False)
    doomed = [key for key in keys if "n3" not in cluster.holders_of(key)]
    cluster.crash("12")
    cluster.get_well()
    assert cluster.wrong() == doomed


def test_a_write_that_only_the_ledger_has_does_not_come_and_go(make: Make) -> None:
    cluster = make()
    cluster.fill()
    cluster.network.cut("n1", "n3")
    key = cluster.begin_to_overwrite("n1", "n3")
    cluster.wait(0.2)
    cluster.crash("12")
    for wire in cluster.network.wires.values():
        wire.up.held.clear()  # or the dead process's write might still reach the replica
    cluster.network.heal_all()
    cluster.get_well()
    assert cluster.call(cluster.api.get(key, None)) == cluster.values[key]


def test_a_write_that_only_the_replica_has_does_not_come_and_go(make: Make) -> None:
    cluster = make()
    cluster.fill()
    owner = cluster.nodes[0]
    owner.disk.commit_s = 1.5
    key = cluster.begin_to_overwrite("n1", "n3")
    cluster.wait(0.2)
    cluster.crash("12")
    while not owner.is_serving:
        cluster.wait(0.01)
    owner.disk.is_mounted = False
    owner.cold.command(ColdKill(0))
    while (first := cluster.call(cluster.api.get(key, None))) != b"new":
        assert isinstance(first, TierclusterError)
    owner.crash()
    owner.disk.heal()
    owner.disk.is_mounted = True
    cluster.crash("123")
    cluster.get_well()
    assert cluster.call(cluster.api.get(key, None)) in (b"new", None)


# --- disks are away -----------------------------------------------------------------------------


@pytest.mark.parametrize("has_changes", [False, True], ids=["untouched", "with changes"])
@pytest.mark.parametrize(("nodes", "away"), [(3, "123"), (3, "12"), (4, "234")])
def test_disks_that_return_intact_have_lost_nothing(
    make: Make, nodes: int, away: str, has_changes: bool
) -> None:
    cluster = make(nodes, memory_bytes=8000)
    cluster.fill()
    cluster.store("more", 150, SMALL)
    cluster.wait(1.0)
    cluster.fail_disks(away)
    if has_changes:
        for number in range(10, 20):
            cluster.delete(f"small{number}")
    cluster.store("small", 10 if has_changes else 0, 20)
    cluster.wrong()
    cluster.wait(OUTAGE_S)
    cluster.heal_disks(away)
    cluster.get_well()
    assert (cluster.wrong(), cluster.lacking()) == ([], [])


def test_a_single_server_has_no_value_at_risk_once_its_disk_is_back(make: Make) -> None:
    cluster = make(1)
    assert cluster.call(cluster.api.set("large", bytes(LARGE), None, cost=3600)) is True
    cluster.wait(2.0)
    cluster.fail_disks("1")
    cluster.heal_disks("1")
    cluster.get_well()
    cluster.wait(1.0)
    assert cluster.count("values_at_risk", "1") == 0


def test_what_backfills_have_passed_over_is_copied_when_its_disk_returns(make: Make) -> None:
    """n1 has lost its disk and is backfilled, while that of n2 is out."""
    cluster = make(memory_bytes=8000)
    cluster.fill()
    cluster.store("larger", 12, LARGE)
    cluster.store("more", 150, SMALL)
    cluster.wait(1.0)
    cluster.nodes[1].disk.plan = FaultPlan("eio")
    cluster.nodes[0].crash()
    cluster.nodes[0].disk.wipe()
    cluster.nodes[0].start()
    cluster.wait(8 * OUTAGE_S)
    cluster.heal_disks("2")
    cluster.get_well()
    assert (cluster.wrong(), cluster.lacking()) == ([], [])


def test_a_dead_disk_does_not_keep_the_parts_of_deleted_values(make: Make) -> None:
    cluster = make()
    keys = cluster.store("large", 8, LARGE)
    cluster.fail_disks("2")
    for key in keys:
        cluster.delete(key)
    cluster.wait(3.0)
    assert [len(node.disk.files) for node in cluster.named("13")] == [0, 0]


@pytest.mark.parametrize(
    ("how", "away"), [("stop", "123"), ("stop", "23"), ("crash", "123"), ("crash", "2")]
)
def test_a_cluster_that_starts_waits_for_disks_that_are_mounted_late(
    make: Make, how: str, away: str
) -> None:
    cluster = make()
    cluster.fill()
    restart_without_disks(cluster, how, away)
    cluster.wait(START_WAIT_S / 2)
    for node in cluster.named(away):
        node.disk.is_mounted = True
    cluster.get_well()
    assert (cluster.wrong(), cluster.lacking()) == ([], [])


def test_a_cluster_that_starts_waits_for_no_disk_whose_replicas_are_back(make: Make) -> None:
    cluster = make()
    cluster.fill()
    restart_without_disks(cluster, "stop", "2")
    cluster.wait(START_WAIT_S / 2)
    assert not cluster.consensus.state.map.is_stopped
    assert cluster.wrong() == []


def test_disks_that_come_after_the_wait_bring_nothing_back(make: Make) -> None:
    cluster = make()
    cluster.fill()
    restart_without_disks(cluster, "stop", "123")
    cluster.wait(2 * START_WAIT_S)
    for key in list(cluster.values):
        cluster.delete(key)
    for node in cluster.nodes:
        node.disk.is_mounted = True
    cluster.get_well()
    cluster.crash("123")
    cluster.get_well()
    assert cluster.wrong() == []


# --- a node that runs on is left behind ---------------------------------------------------------


@pytest.mark.parametrize("absence", ["paused", "cut off", "out of sync"])
def test_a_running_node_keeps_its_disk_and_gets_only_what_it_lacks(
    make: Make, absence: str
) -> None:
    cluster = make()
    cluster.fill()
    name, follower = cluster.consensus.may_be_partitioned()
    (node,) = cluster.named(name[1:])
    files = dict(node.disk.files)
    rows = {put.id for put in node.disk.ledger.rows()}
    if absence == "paused":
        node.pause()
    for other in {"cut off": cluster.plan.names, "out of sync": [follower]}.get(absence, ()):
        cluster.network.cut(name, other)
        cluster.network.cut(other, name)
    cluster.wait(3.0)
    cluster.store("small", 3, SMALL)
    cluster.delete("small3")
    node.thaw()
    cluster.network.heal_all()
    cluster.get_well()
    cluster.wait(1.0)
    assert (cluster.wrong(), cluster.lacking()) == ([], [])
    assert all(node.disk.files.get(part) is file for part, file in files.items())
    assert cluster.count("kept_entries", name[1:]) >= 5
    kept = {put.key for put in node.disk.ledger.rows() if put.id in rows}
    unchanged = [f"small{n}" for n in range(4, 60) if name in cluster.holders_of(f"small{n}")]
    assert kept >= set(map(cluster.api.space.encode_key, unchanged))


# --- parts --------------------------------------------------------------------------------------


def void_and_crash(cluster: Cluster) -> None:
    cluster.fail_disks("1")
    cluster.store("small", 60, SMALL)
    cluster.nodes[0].crash()
    cluster.heal_disks("1")
    cluster.nodes[0].start()


def start_without_disk(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    node.crash()
    node.disk.is_mounted = False
    node.start()
    cluster.wait(4.0)
    node.disk.is_mounted = True


def corrupt_for_a_while(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    node.disk.faulty_at = cluster.loop.now
    node.core.engine.tier_health.trip(COLD, CORRUPT, node.clock())
    cluster.wait(1.0)


@pytest.mark.parametrize("mishap", [void_and_crash, start_without_disk, corrupt_for_a_while])
def test_parts_outlast_a_new_generation_of_their_disk(
    make: Make, mishap: Callable[[Cluster], None]
) -> None:
    cluster = make()
    cluster.fill()
    disk = cluster.nodes[0].disk
    files = dict(disk.files)
    generation = cluster.generation_of("n1")
    mishap(cluster)
    cluster.get_well()
    cluster.wait(1.0)
    assert cluster.generation_of("n1") > generation
    assert files
    assert all(disk.files.get(name) is file for name, file in files.items())
    assert (cluster.wrong(), internals.ledger_work(cluster.nodes[0])) == ([], [])


def test_a_large_value_outlasts_the_absence_of_all_holders_of_a_part(make: Make) -> None:
    cluster = make(5)
    cluster.store("large", 12, LARGE)
    cluster.wait(2.0)
    keys = [key for key in cluster.values if set(cluster.holders_of(key)) != {"n1", "n2"}]
    for node in cluster.named("12"):
        node.crash()
    cluster.wait(8.0)
    assert set(cluster.wrong()) & set(keys)
    for node in cluster.named("12"):
        node.start()
    cluster.get_well()
    assert not set(cluster.wrong()) & set(keys)
