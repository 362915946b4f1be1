"""Planned work and one fault, at any moment of that work, lose no persistent value."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import NamedTuple

import pytest

from tests.harness.seeds import seeds
from tests.simulation.models import parts_model
from tests.simulation.worlds.workload import Operators
from tiercluster.node.maintenance.restart import Startup
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.tiermap import TIERS, AdminState, Member, Tier

from .staged_cluster import LARGE, SMALL, Cluster, Make

pytestmark = pytest.mark.slow

SLOW_PIECE_S = 0.1  # so that copying takes long enough for a fault to fall into it
# From the command until the fault. The seeds take turns among these periods.
PERIODS_S = ((0.3, 1.0), (0.0, 0.3), (1.0, 3.0))
SETTLED_S = 6.0
PAUSE_S = 3.0


def filled(make: Make, nodes: int = 3, **changes: object) -> tuple[Cluster, Operators]:
    cluster = make(nodes, stop_grace_s=8.0, **changes)
    cluster.store("small", 60, SMALL)
    cluster.store("large", 8, LARGE)
    cluster.wait(2.5)
    return cluster, Operators(cluster.loop, cluster.plan, cluster.clients)


def first_member(cluster: Cluster) -> Member:
    member = cluster.consensus.state.map.member("n1")
    assert member is not None
    return member


def is_drained(cluster: Cluster) -> bool:
    return all(record.admin is AdminState.OUT for record in first_member(cluster).tiers)


# --- planned work on n1 ---------------------------------------------------------------------------


def drain_node(cluster: Cluster, operators: Operators) -> None:
    operators.drain("n1")


def drain_disk(cluster: Cluster, operators: Operators) -> None:
    operators.drain("n1", (Tier.COLD,))


def drain_memory(cluster: Cluster, operators: Operators) -> None:
    operators.drain("n1", (Tier.HOT, Tier.WARM))


def drain_and_stop(cluster: Cluster, operators: Operators) -> None:
    operators.drain("n1")
    cluster.wait(0.1)
    cluster.nodes[0].stop()


def stop_node(cluster: Cluster, operators: Operators) -> None:
    cluster.nodes[0].stop()


def restart_node(cluster: Cluster, operators: Operators) -> None:
    cluster.nodes[0].stop()
    while cluster.nodes[0].is_up:
        cluster.wait(0.1)
    cluster.nodes[0].start()


def drain_while_it_returns(tiers: tuple[Tier, ...]) -> Callable[[Cluster, Operators], None]:
    def work(cluster: Cluster, operators: Operators) -> None:
        restart_node(cluster, operators)
        while not first_member(cluster).is_backfilling:
            cluster.wait(0.005)
        operators.drain("n1", tiers)

    return work


def restore(tiers: tuple[Tier, ...]) -> Callable[[Cluster, Operators], None]:
    def work(cluster: Cluster, operators: Operators) -> None:
        operators.drain("n1", tiers)
        cluster.wait(SETTLED_S)
        assert first_member(cluster).disk.admin is AdminState.OUT
        operators.restore("n1")

    return work


def drain_and_remove(cluster: Cluster, operators: Operators) -> None:
    operators.drain("n1")
    cluster.wait(SETTLED_S)
    assert is_drained(cluster)
    cluster.nodes[0].stop()
    cluster.wait(3.0)
    operators.remove("n1")


def begin_to_remove(cluster: Cluster, operators: Operators) -> None:
    """Do what `node remove` does to a stopped node until the others have all copies."""
    cluster.nodes[0].stop()
    while cluster.nodes[0].is_up:
        cluster.wait(0.1)
    operators.drain("n1", (Tier.HOT, Tier.WARM))


def add_node(cluster: Cluster, operators: Operators) -> None:
    cluster.nodes[-1].start()


def stop_cluster(cluster: Cluster, operators: Operators) -> None:
    operators.stop_cluster()


class Work(NamedTuple):
    begin: Callable[[Cluster, Operators], None]
    nodes: int = 3
    late: int = 0  # how many of the nodes have not joined yet


WORK = {
    "node drain": Work(drain_node),
    "node drain of five": Work(drain_node, nodes=5),
    "tier drain of the disk": Work(drain_disk),
    "tier drain of memory": Work(drain_memory),
    "node drain and stop": Work(drain_and_stop),
    "node drain while it returns": Work(drain_while_it_returns(TIERS)),
    "tier drain while it returns": Work(drain_while_it_returns((Tier.COLD,))),
    "node restore": Work(restore(TIERS)),
    "tier restore": Work(restore((Tier.COLD,))),
    "node remove after a drain": Work(drain_and_remove, nodes=5),
    "node remove after a stop": Work(begin_to_remove, nodes=4),
    "stop of a node": Work(stop_node),
    "stop of a node of five": Work(stop_node, nodes=5),
    "restart": Work(restart_node),
    "join": Work(add_node, nodes=4, late=1),
    "stop of the cluster": Work(stop_cluster),
}


# --- faults ---------------------------------------------------------------------------------------


def kill_for_good(number: str) -> Callable[[Cluster], str]:
    def fault(cluster: Cluster) -> str:
        (node,) = cluster.named(number)
        node.crash()
        return node.name

    return fault


def fail_disk(cluster: Cluster) -> str:
    cluster.nodes[1].disk.plan = FaultPlan("eio")
    return ""


def pause(cluster: Cluster) -> str:
    cluster.nodes[1].pause()
    cluster.loop.after(PAUSE_S, cluster.nodes[1].thaw)
    return ""


# Each returns the name of the node that never comes back, if any.
FAULTS = {
    "another node dies": kill_for_good("2"),
    "the node itself dies": kill_for_good("1"),
    "another disk dies": fail_disk,
    "another node pauses": pause,
}


@pytest.mark.parametrize("seed", seeds(1, 2))
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("work", WORK)
def test_planned_work_and_one_fault_lose_nothing(
    make: Make, monkeypatch: pytest.MonkeyPatch, work: str, fault: str, seed: int
) -> None:
    begin, nodes, late = WORK[work]
    cluster, operators = filled(make, nodes, seed=seed, late=late, ordeals=("staged",) * late)
    monkeypatch.setattr(parts_model, "PIECE_S", SLOW_PIECE_S)

    begin(cluster, operators)
    period_s = PERIODS_S[seed % len(PERIODS_S)]
    cluster.wait(Random(f"{work} {fault} {seed}").uniform(*period_s))
    dead_node = FAULTS[fault](cluster)
    cluster.wait(SETTLED_S)

    # The operator ends the maintenance, but repairs nothing.
    is_removed = begin is drain_and_remove
    for node in cluster.nodes[is_removed:]:
        if not node.is_up and node.name != dead_node:
            node.start()
    if not is_removed:
        operators.restore("n1")
    cluster.wait(SETTLED_S)
    while cluster.consensus.state.map.is_stopped:
        assert cluster.loop.now < 120
        cluster.wait(SETTLED_S)

    assert not cluster.wrong()


@pytest.mark.parametrize("tiers", [TIERS, (Tier.COLD,)], ids=["node", "disk"])
def test_a_drain_keeps_its_disk_while_only_one_other_has_the_values(
    make: Make, monkeypatch: pytest.MonkeyPatch, tiers: tuple[Tier, ...]
) -> None:
    cluster, operators = filled(make)
    monkeypatch.setattr(parts_model, "PIECE_S", SLOW_PIECE_S)
    operators.drain("n1", tiers)
    cluster.wait(0.1)
    cluster.nodes[1].crash()

    cluster.wait(SETTLED_S)
    assert first_member(cluster).disk.admin is AdminState.DRAINING
    assert first_member(cluster).serves

    cluster.nodes[1].start()
    cluster.wait(2 * SETTLED_S)
    assert first_member(cluster).disk.admin is AdminState.OUT
    assert not cluster.wrong()


def lost_or_stale_after_a_stop_and_a_death(make: Make) -> list[str]:
    """Stop n1, change some keys, and let n2 die for good. That ends the quorum until n1 is back."""
    cluster, _ = filled(make)
    cluster.nodes[0].stop()
    cluster.wait(3.0)
    for key in cluster.store("small", 20, SMALL)[:10]:
        cluster.delete(key)

    cluster.nodes[1].crash()
    cluster.wait(3.0)
    cluster.nodes[0].start()
    cluster.wait(2 * SETTLED_S)
    assert any(event.to_state == "STOPPED" for event in cluster.consensus.state.events)
    return cluster.wrong()


def test_a_stopped_node_brings_back_just_the_values_that_have_not_changed(make: Make) -> None:
    assert not lost_or_stale_after_a_stop_and_a_death(make)


def test_it_cannot_if_the_survivor_forgets_its_change_logs(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Startup, "_continue_change_logs", lambda self, frozen: None)
    assert lost_or_stale_after_a_stop_and_a_death(make)
