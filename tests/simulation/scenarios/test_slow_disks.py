"""What else may happen while a disk limps, or is out of service for that."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import pytest

from tests.simulation.models.timing_model import Limp
from tests.simulation.worlds.limping import AVOIDED_S, BACK_S, WATCHED_S, keep_busy
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.tiermap import Tier, TierRecord, TierState

from .staged_absences import MEMORY_BYTES, operators_of
from .staged_cluster import LARGE, SMALL, Cluster, Make

pytestmark = pytest.mark.slow

SPEED = 0.04  # of the disk of n2; at a much lower speed, its queue would make it count as hung
STEP_S = 0.05
READ_PAUSE_S = 0.5


def disk_of(cluster: Cluster, name: str = "n2") -> TierRecord:
    return cluster.consensus.state.map.member(name).tier(Tier.COLD)


def happens(cluster: Cluster, is_so: Callable[[], bool], within_s: float) -> bool:
    until = cluster.loop.now + within_s
    while not is_so() and cluster.loop.now < until:
        cluster.wait(STEP_S)
    return is_so()


def is_taken_out_at_work(cluster: Cluster, within_s: float) -> bool:
    """Keep reading large values, and return whether the disk of n2 goes out of service."""
    until = cluster.loop.now + within_s
    while disk_of(cluster).is_usable and cluster.loop.now < until:
        for number in range(4):
            cluster.call(cluster.api.get(f"large{number}", None))
            cluster.wait(READ_PAUSE_S)
    return not disk_of(cluster).is_usable


def returns(cluster: Cluster, within_s: float) -> bool:
    return happens(cluster, lambda: disk_of(cluster).is_usable, within_s)


def with_limping_disk(make: Make, **changes: object) -> Cluster:
    cluster = make(memory_bytes=MEMORY_BYTES, spikes=0.0, lags=0.0, snapshots=0.0, **changes)
    cluster.fill()
    cluster.nodes[1].disk.limp = Limp(SPEED)
    return cluster


def with_slow_disk_out(make: Make, **changes: object) -> Cluster:
    cluster = with_limping_disk(make, **changes)
    assert is_taken_out_at_work(cluster, AVOIDED_S)
    assert disk_of(cluster).is_slow
    return cluster


def heal_and_check(cluster: Cluster) -> None:
    """Heal all disks, and check that the one of n2 returns without having been emptied."""
    for node in cluster.nodes:
        node.disk.heal()
    assert returns(cluster, BACK_S)
    cluster.get_well()
    assert cluster.generation_of("n2") == 1
    assert not cluster.wrong()


def test_the_backfill_of_the_stand_ins_does_not_bring_a_slow_disk_back(make: Make) -> None:
    cluster = with_slow_disk_out(make)
    for node in cluster.named("13"):
        node.disk.bytes_per_s = 1000  # so that the backfill takes several seconds

    def is_backfilling() -> bool:
        return cluster.count("slots_to_backfill", "13") > 0

    assert happens(cluster, is_backfilling, 3.0)
    assert not happens(cluster, lambda: not is_backfilling(), 3.0)
    assert not returns(cluster, WATCHED_S)
    for node in cluster.named("13"):
        node.disk.bytes_per_s = inf
    heal_and_check(cluster)


def test_the_backfill_of_a_new_member_does_not_bring_a_slow_disk_back(make: Make) -> None:
    cluster = with_slow_disk_out(make, nodes=4, voters=3, late=1, absence="staged")
    cluster.wait(3.0)
    for node in cluster.named("134"):  # so that the backfill takes several seconds
        keep_busy(cluster.loop, node, queue_s=1.5, until=cluster.loop.now + WATCHED_S)
    newcomer = cluster.nodes[3]
    newcomer.start()

    def is_backfilling() -> bool:
        member = cluster.consensus.state.map.member(newcomer.name)
        return member is not None and member.backfilling

    assert happens(cluster, is_backfilling, 10.0)
    assert not returns(cluster, 4.0)
    assert is_backfilling()
    assert not returns(cluster, WATCHED_S)
    heal_and_check(cluster)


def test_a_slow_disk_returns_without_the_values_that_have_changed(make: Make) -> None:
    cluster = with_slow_disk_out(make)
    cluster.store("small", 20, SMALL)
    cluster.store("large", 1, LARGE)
    cluster.delete("small30")

    heal_and_check(cluster)
    cluster.crash("1")
    assert not cluster.wrong()


@pytest.mark.parametrize("fault", ["disk", "node"])
def test_a_slow_disk_returns_when_the_cluster_needs_it(make: Make, fault: str) -> None:
    cluster = with_slow_disk_out(make)
    if fault == "disk":
        cluster.nodes[0].disk.plan = FaultPlan("eio")
        cluster.store("late", 10, SMALL)  # so that the node notices
    else:
        cluster.nodes[0].crash()

    assert returns(cluster, BACK_S)
    assert cluster.generation_of("n2") == 1
    assert not is_taken_out_at_work(cluster, WATCHED_S)
    assert not cluster.wrong()


def test_a_slow_disk_leaves_again_once_the_other_node_is_back(make: Make) -> None:
    cluster = with_slow_disk_out(make)
    cluster.nodes[0].crash()
    assert returns(cluster, BACK_S)

    cluster.nodes[0].start()
    assert is_taken_out_at_work(cluster, 4 * AVOIDED_S)
    heal_and_check(cluster)


def test_a_slow_disk_stays_while_another_disk_is_out(make: Make) -> None:
    cluster = with_limping_disk(make)
    cluster.nodes[0].disk.plan = FaultPlan("eio")

    assert not is_taken_out_at_work(cluster, WATCHED_S)
    heal_and_check(cluster)


def test_a_slow_disk_stays_if_values_have_no_replicas(make: Make) -> None:
    cluster = with_limping_disk(make, replicas=1)

    assert not is_taken_out_at_work(cluster, WATCHED_S)
    heal_and_check(cluster)


@pytest.mark.parametrize("how", ["stop", "crash"])
def test_a_slow_disk_stays_out_when_its_node_restarts(make: Make, how: str) -> None:
    cluster = with_slow_disk_out(make)
    cluster.wait(3.0)
    node = cluster.nodes[1]
    getattr(node, how)()
    assert happens(cluster, lambda: not node.is_up, 20.0)
    node.start()
    assert happens(cluster, lambda: node.is_stable_process, 20.0)

    assert not returns(cluster, WATCHED_S)
    assert not cluster.wrong()
    node.disk.heal()
    assert returns(cluster, BACK_S)
    cluster.get_well()
    assert not cluster.wrong()


def test_a_slow_disk_stays_out_although_some_speed_tests_end_in_errors(make: Make) -> None:
    cluster = with_slow_disk_out(make)
    disk = cluster.nodes[1].disk
    disk.plan = FaultPlan("eio", rate=0.1)

    assert not returns(cluster, WATCHED_S)
    heal_and_check(cluster)


def test_a_disk_that_has_healed_returns_although_it_is_busy(make: Make) -> None:
    cluster = with_slow_disk_out(make)
    keep_busy(cluster.loop, cluster.nodes[1], queue_s=0.1, until=cluster.loop.now + 2 * BACK_S)
    heal_and_check(cluster)


def test_a_drain_during_a_speed_test_closes_the_disk(make: Make) -> None:
    cluster = with_slow_disk_out(make)
    cold = cluster.nodes[1].cold
    assert happens(cluster, lambda: not cold.timing.is_testing, 5.0)
    assert happens(cluster, lambda: cold.timing.is_testing, 5.0)

    operators = operators_of(cluster)
    operators.drain("n2", (Tier.COLD,))
    assert happens(cluster, lambda: disk_of(cluster).state is TierState.DRAINED, 20.0)
    assert not cold.holds_files
    assert not cold.timing.is_testing
    assert not happens(cluster, lambda: cold.timing.is_testing, 5.0)

    cluster.heal_disks("2")
    operators.restore("n2")
    cluster.get_well()
    assert not cluster.wrong()


def test_a_limping_disk_in_service_is_drained_during_a_speed_test(make: Make) -> None:
    cluster = with_limping_disk(make)
    cold = cluster.nodes[1].cold
    assert not is_taken_out_at_work(cluster, 0.1)
    assert happens(cluster, lambda: cold.timing.is_testing, 5.0)

    operators_of(cluster).drain("n2", (Tier.COLD,))
    assert happens(cluster, lambda: disk_of(cluster).state is TierState.DRAINED, 120.0)
    assert not cold.holds_files
    assert not cluster.wrong()
