"""A copy is given up only if its key was changed: staged in whole clusters."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tests.simulation.checkers import internals
from tests.simulation.checkers.durability import COMMIT_S
from tests.simulation.worlds.absences import BACK_S
from tiercluster.node.peers.replication import peering
from tiercluster.node.peers.replication.guest_slots import GuestSlots
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.tiermap import Tier

from .staged_absences import (
    DRAIN_TRIES,
    EACH,
    MEMORY_BYTES,
    RESUMED_S,
    VOTED_OUT_S,
    change,
    come_back,
    judge,
    leave,
    names,
    operators_of,
    stock,
)
from .staged_cluster import SMALL, Make

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("way", ["crash", "pause", "cut off", "stop"])
def test_a_node_without_replicas_brings_back_what_nobody_changed(make: Make, way: str) -> None:
    cluster = make(replicas=1)
    stock(cluster)
    leave(cluster, "2", way)
    change(cluster)
    come_back(cluster, "2")
    judge(cluster)


@pytest.mark.parametrize("way", ["pause", "crash"])
def test_an_absence_beside_a_dead_disk_loses_nothing(make: Make, way: str) -> None:
    cluster = make(memory_bytes=MEMORY_BYTES)
    stock(cluster)
    cluster.nodes[0].disk.plan = FaultPlan("eio")
    cluster.store("noticed", EACH, SMALL)
    cluster.wait(COMMIT_S)
    leave(cluster, "2", way)
    change(cluster)
    come_back(cluster, "2")
    judge(cluster)


@pytest.mark.parametrize("way", ["crash", "pause"])
@pytest.mark.parametrize("order", ["23", "32", "342"])
def test_all_holders_may_be_away_and_return_in_any_order(make: Make, order: str, way: str) -> None:
    cluster = make(len(order) + 1, voters=1, replicas=len(order))
    stock(cluster)
    leave(cluster, "".join(sorted(order)), way)
    change(cluster)
    come_back(cluster, order)
    judge(cluster)


@pytest.mark.parametrize("disk", ["dead", "drained"])
def test_the_replicas_ledgers_keep_the_values_of_an_owner_without_a_disk(
    make: Make, disk: str
) -> None:
    cluster = make()
    stock(cluster)
    if disk == "dead":
        cluster.fail_disks("1")
    else:
        operators_of(cluster).drain("n1", (Tier.COLD,))
    cluster.store("noticed", EACH, SMALL)
    cluster.wait(VOTED_OUT_S)
    change(cluster)
    cluster.crash("123")
    cluster.wait(RESUMED_S)
    judge(cluster, may_miss=("volatile", "rewritten"))


@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_an_owner_that_is_late_for_a_start_brings_its_values(make: Make, replicas: int) -> None:
    cluster = make(replicas=replicas)
    stock(cluster)
    cluster.nodes[1].crash()
    cluster.crash("13")
    cluster.wait(RESUMED_S)
    change(cluster)
    come_back(cluster, "2")
    judge(cluster)


@pytest.mark.parametrize("work", ["join", "drain"])
def test_slots_may_move_during_an_absence(make: Make, work: str) -> None:
    cluster = make(4, voters=1, replicas=1, late=1 if work == "join" else 0, absence="staged")
    stock(cluster)
    leave(cluster, "2", "crash")
    change(cluster)
    if work == "join":
        cluster.nodes[3].start()
    else:
        operators = operators_of(cluster)
        for _ in range(DRAIN_TRIES):
            operators.drain("n4", force=True)
    cluster.wait(VOTED_OUT_S)
    assert bool(internals.owned_count(cluster.nodes[3])) == (work == "join")
    come_back(cluster, "2")
    judge(cluster)


def test_the_logs_wait_for_a_late_visit(make: Make) -> None:
    cluster = make(4, voters=1, replicas=1, late=1, absence="staged")
    cluster.fill()
    leave(cluster, "2", "crash")
    cluster.nodes[3].start()
    cluster.wait(VOTED_OUT_S)
    with patch.object(GuestSlots, "wanted_guest_slots", ()):
        come_back(cluster, "2")
        cluster.wait(2 * peering.LOG_RETENTION_S)
    cluster.wait(2 * BACK_S)
    judge(cluster)


@pytest.mark.parametrize("way", ["crash", "pause", "stop"])
@pytest.mark.parametrize("order", ["23", "32"])
def test_nothing_old_returns_if_the_heir_has_left_too(make: Make, order: str, way: str) -> None:
    cluster = make(voters=1, replicas=1)
    stock(cluster)
    leave(cluster, "2", "crash")
    change(cluster)
    leave(cluster, "3", way)
    come_back(cluster, order)
    judge(cluster, may_miss=("",))


@pytest.mark.parametrize("is_late", [False, True])
def test_the_logs_outlast_a_clean_restart_of_all_others(make: Make, is_late: bool) -> None:
    cluster = make(2, voters=1, replicas=1)
    stock(cluster)
    leave(cluster, "2", "crash")
    change(cluster)
    leave(cluster, "1", "stop")
    cluster.wait(RESUMED_S)
    cluster.nodes[0].start()
    if is_late:
        cluster.wait(RESUMED_S)
        for key in names("small"):
            cluster.delete(key)
    come_back(cluster, "2")
    judge(cluster)
