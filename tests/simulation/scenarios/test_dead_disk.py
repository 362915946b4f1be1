"""A disk has died for good. Whatever befalls the cluster next, it keeps every persistent value.

The nodes are those of the simulation, with its checkers. The values far exceed their memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from random import Random

import pytest

from tests.harness.options import cluster_options
from tests.simulation.models.node_model import SimNode
from tests.simulation.models.scripts import CALL_S, Scripts, Traced
from tests.simulation.worlds.plan import Plan, large_plan, plan_of
from tests.simulation.worlds.workload import Operators
from tests.simulation.worlds.world import ClusterWorld, small_ring
from tiercluster.cluster.protocol.node_status import decode_status
from tiercluster.node.monitoring.health.findings import awaited
from tiercluster.node.monitoring.health.view import View
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.tiermap import TIERS, AdminState, Member, NodeState, Tier, TierMap
from tiercluster.values.keys import Space

pytestmark = pytest.mark.slow

SIZES = (900,) * 7 + (3000,) * 2 + (4500,)  # the last is stored in parts
VALUES = 100
LATER_VALUES = 20
STEP_S = 12.0  # for anything that must not hang


def calm_plan(nodes: int, late: int, replicas: int) -> Plan:
    return replace(
        large_plan(plan_of(0)),
        nodes=nodes + late,
        late=late,
        replicas=replicas,
        channels=("open",) * (nodes + late),
        places=(),
        voters=min(nodes, 3),
        faults=(),
        spikes=0.0,
        lags=0.0,
        snapshots=0.0,  # a replica that skips a map gives up its copies, which is another fault
        is_roomy=False,
        has_persistence=True,
        memory_bytes=12_000,
        cold_bytes=2**23,
        stop_grace_s=8.0,
    )


class Cluster:
    """A simulated cluster in which the disk of node ``n2`` dies."""

    def __init__(self, world: ClusterWorld) -> None:
        self.world = world
        self.loop = world.loop
        self.n1, self.n2 = world.nodes[:2]
        self.operators = Operators(world.loop, world.plan, world.clients)
        self._scripts = Scripts(world.network)
        self._random = Random(0)
        options = cluster_options("", None, "cbor", 4 * CALL_S, "raise", persist=True)
        self._api = Api(options, Space(b"kept"), Traced(world.loop))
        self.values: dict[str, bytes] = {}

    @property
    def map(self) -> TierMap:
        return self.world.consensus.state.map

    def member(self, node: SimNode) -> Member:
        member = self.map.member(node.name)
        assert member is not None
        return member

    def count(self, counter: str) -> int:
        return sum(dict(n.core.engine.counters())[counter] for n in self.world.nodes if n.core)

    # --- values ---------------------------------------------------------------------------------

    def store(self, count: int) -> None:
        def write() -> Procedure[None]:
            for number in range(len(self.values), len(self.values) + count):
                key = f"v{number}"
                self.values[key] = self._random.randbytes(SIZES[number % len(SIZES)])
                assert (yield from self._api.set(key, self.values[key], None, ()))

        self._run(write())

    def lost(self) -> list[str]:
        missing = []

        def read() -> Procedure[None]:
            for key, value in self.values.items():
                if (yield from self._api.get(key, None)) != value:
                    missing.append(key)

        self._run(read())
        return missing

    def _run(self, procedure: Procedure[None]) -> None:
        self._scripts.start(self.world.clients[0], procedure)
        self._scripts.wait()

    # --- waiting --------------------------------------------------------------------------------

    def wait(self, is_so: Callable[[], object]) -> None:
        until = self.loop.now + STEP_S
        while not is_so():
            assert self.loop.now < until, self.reasons_to_wait()
            self.loop.run(self.loop.now + 0.05)

    def reasons_to_wait(self) -> list[str]:
        """Those of `status --wait`."""
        cores = {n.name: (n.core, n.clock()) for n in self.world.nodes if n.core and n.is_running}
        statuses = {name: decode_status(core.status(now)) for name, (core, now) in cores.items()}
        return [finding.text for finding in awaited(View(self.map, statuses))]

    def settle(self) -> None:
        self.wait(lambda: not self.reasons_to_wait())

    # --- events ---------------------------------------------------------------------------------

    def fail_disk(self, node: SimNode) -> None:
        node.disk.plan = FaultPlan("eio", 0.0, 1.0)
        self.wait(lambda: self.member(node).tier(Tier.COLD).reason.count("io_error"))

    def lose_disk(self) -> None:
        """That of n2. More values are written once the others have taken its copies."""
        self.fail_disk(self.n2)
        self.settle()
        assert self.map.excluded_disks == {"n2"}
        self.store(LATER_VALUES)
        self.settle()

    def drain(self, node: SimNode, tiers: tuple[Tier, ...] = TIERS) -> None:
        self.operators.drain(node.name, tiers)
        self.wait(lambda: all(self.member(node).tier(t).admin is AdminState.OUT for t in tiers))

    def stop(self, node: SimNode) -> None:
        node.stop()
        self.wait(lambda: not node.is_up)

    def start(self, node: SimNode) -> None:
        node.start()
        self.wait(lambda: node.is_stable_process)
        self.settle()

    def crash(self, node: SimNode) -> None:
        node.crash()
        self.wait(lambda: not node.is_stable_member)


@contextmanager
def cluster_of(nodes: int, late: int = 0, replicas: int = 2) -> Iterator[Cluster]:
    world = ClusterWorld(0, plan=calm_plan(nodes, late, replicas))
    with small_ring(0), world._caps():
        world.consensus.losses = 0.0
        world.consensus.start()
        cluster = Cluster(world)
        for node in world.nodes[:nodes]:
            node.start()
        cluster.wait(lambda: len(cluster.map.serving) == nodes)
        cluster.settle()
        cluster.store(VALUES)
        cluster.settle()
        yield cluster


def second_disk_fails(cluster: Cluster) -> None:
    cluster.n1.disk.plan = FaultPlan("eio", 0.0, 1.0)
    cluster.wait(lambda: cluster.member(cluster.n1).tier(Tier.COLD).suspect)


def node_is_killed(cluster: Cluster) -> None:
    cluster.crash(cluster.n1)
    assert cluster.lost() == []
    cluster.start(cluster.n1)


def node_is_paused(cluster: Cluster) -> None:
    cluster.n1.pause()
    cluster.wait(lambda: not cluster.n1.is_stable_member)
    cluster.n1.thaw()
    cluster.settle()


def other_disk_is_replaced(cluster: Cluster) -> None:
    cluster.stop(cluster.n1)
    cluster.n1.disk.wipe()
    cluster.start(cluster.n1)


def all_restart_in_turn(cluster: Cluster) -> None:
    for node in cluster.world.nodes:
        cluster.stop(node)
        cluster.start(node)


def node_joins(cluster: Cluster) -> None:
    cluster.start(cluster.world.nodes[-1])
    assert cluster.member(cluster.world.nodes[-1]).serves


def memory_is_drained(cluster: Cluster) -> None:
    cluster.drain(cluster.n1, (Tier.HOT,))
    cluster.drain(cluster.n2, (Tier.WARM,))


def disk_is_drained(cluster: Cluster) -> None:
    cluster.drain(cluster.n1, (Tier.COLD,))


def node_is_drained(cluster: Cluster) -> None:
    cluster.drain(cluster.n1)


def diskless_node_is_drained(cluster: Cluster) -> None:
    cluster.drain(cluster.n2)


def node_is_removed(cluster: Cluster) -> None:
    last = cluster.world.nodes[-1]
    cluster.stop(last)

    def is_removed() -> bool:
        cluster.operators.remove(last.name)  # repeated, as it may be sent to the stopped node
        return cluster.member(last).state is NodeState.LEFT

    cluster.wait(is_removed)
    cluster.wait(lambda: not cluster.map.old_ring)


def dead_disk_is_replaced(cluster: Cluster) -> None:
    cluster.drain(cluster.n2, (Tier.COLD,))
    cluster.n2.disk.wipe()
    cluster.n2.disk.heal()
    cluster.operators.restore("n2")
    cluster.wait(lambda: not cluster.map.excluded_disks)
    cluster.settle()
    cluster.crash(cluster.n1)


IN_ANY_CLUSTER = (
    second_disk_fails,
    node_is_killed,
    node_is_paused,
    other_disk_is_replaced,
    all_restart_in_turn,
    node_joins,
    memory_is_drained,
    diskless_node_is_drained,
    node_is_removed,
    dead_disk_is_replaced,
)
# With three nodes the guard refuses these, because only one disk would be left.
WITH_FOUR_NODES = disk_is_drained, node_is_drained
EVENTS = [(3, event) for event in IN_ANY_CLUSTER] + [
    (4, event) for event in IN_ANY_CLUSTER + WITH_FOUR_NODES
]


@pytest.mark.parametrize(("nodes", "event"), EVENTS)
def test_no_value_is_lost_after_a_disk_has_died(
    nodes: int, event: Callable[[Cluster], None]
) -> None:
    with cluster_of(nodes, late=int(event is node_joins)) as cluster:
        cluster.lose_disk()
        event(cluster)
        assert cluster.lost() == []


def test_without_replicas_a_drained_disk_passes_its_values_on_and_gets_them_back() -> None:
    with cluster_of(3, replicas=1) as cluster:
        cluster.drain(cluster.n2, (Tier.COLD,))
        assert cluster.lost() == []
        cluster.operators.restore("n2")
        cluster.wait(lambda: not cluster.map.excluded_disks)
        assert cluster.lost() == []


def test_a_node_that_joins_without_a_disk_gets_its_share() -> None:
    with cluster_of(3, late=1) as cluster:
        cluster.world.nodes[-1].disk.is_mounted = False
        node_joins(cluster)
        cluster.crash(cluster.n1)
        assert cluster.lost() == []


def test_nothing_more_is_copied_once_the_stand_ins_are_complete() -> None:
    with cluster_of(3) as cluster:
        cluster.lose_disk()
        copied = cluster.count("backfilled_entries")
        cluster.store(VALUES // 2)
        cluster.loop.run(cluster.loop.now + 5.0)
        assert cluster.count("backfilled_entries") == copied


def test_a_disk_that_returns_is_sent_only_what_it_lacks() -> None:
    with cluster_of(3) as cluster:
        cluster.loop.run(cluster.loop.now + 1.0)  # until the ledgers have everything
        cluster.lose_disk()
        entries = cluster.count("backfilled_entries")
        parts = cluster.count("parts_copied")
        cluster.n2.disk.heal()
        cluster.wait(lambda: not cluster.map.excluded_disks)
        cluster.settle()
        assert cluster.count("backfilled_entries") - entries <= 2 * LATER_VALUES
        assert cluster.count("parts_copied") - parts <= LATER_VALUES
        cluster.crash(cluster.n1)
        assert cluster.lost() == []
