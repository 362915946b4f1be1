"""A simulated cluster without random faults, in which a test stages one history."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from random import Random
from typing import Any
from unittest.mock import patch

from tests.harness.options import cluster_options
from tests.simulation.checkers import internals
from tests.simulation.models.client_model import SimClient
from tests.simulation.models.node_model import SimNode
from tests.simulation.models.scripts import Scripts, Traced
from tests.simulation.worlds.plan import CHANNELS, crashes_plan, plan_of
from tests.simulation.worlds.world import ClusterWorld, small_ring
from tiercluster.cluster.protocol.routing import holders, slot_of
from tiercluster.errors import TierclusterError
from tiercluster.node.peers.replication import backfill
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.tiermap import Tier
from tiercluster.values.keys import Space

USUAL_SEED = 6
SMALL = 300  # bytes
LARGE = 10_000  # bytes, in several parts
WELL_S = 20.0
START_WAIT_S = 10.0
OUTAGE_S = 1.0  # for which a backfill waits for a tier


class Cluster(ClusterWorld):
    """A calm world in which only the test makes calls. ``values``: what each key must have."""

    def __init__(
        self, stack: ExitStack, nodes: int, voters: int, seed: int = USUAL_SEED, **changes: Any
    ) -> None:
        """Start the nodes. The seed decides only the timing, not the shape of the cluster."""
        calm = {"faults": (), "late": 0, "places": (), "replicas": 2, "is_on_etcd": False}
        plan = crashes_plan(plan_of(USUAL_SEED))
        plan = replace(plan, nodes=nodes, voters=voters, **calm | changes)
        super().__init__(seed, plan=replace(plan, channels=CHANNELS[:1] * nodes))
        stack.enter_context(small_ring(seed))
        stack.enter_context(self._caps())
        stack.enter_context(patch.object(backfill, "OUTAGE_S", OUTAGE_S))
        self._join()
        options = cluster_options("", None, "cbor", 1.0, "raise")
        self.api = Api(options, Space(b"mine"), Traced(self.loop))
        self.values: dict[str, bytes | None] = {}
        self._scripts = Scripts(self.network)
        self._random = Random(0)

    def call(self, procedure: Procedure[Any], client: SimClient | None = None) -> Any:
        """Run a client procedure, and return its result or its error."""
        results = []

        def script() -> Procedure[None]:
            try:
                results.append((yield from procedure))
            except TierclusterError as error:
                results.append(error)

        self._scripts.start(client or self.clients[0], script())
        while not results:
            self.wait(0.005)
        return results[0]

    def begin(self, procedure: Procedure[None]) -> None:
        """Start a client procedure, and do not wait for it."""
        self._scripts.start(self.clients[0], procedure)

    def store(self, prefix: str, count: int, size: int, persist: bool = True) -> list[str]:
        keys = [f"{prefix}{number}" for number in range(count)]
        for key in keys:
            self.values[key] = self._random.randbytes(size)
            assert self.call(self.api.set(key, self.values[key], None, persist=persist)) is True
        return keys

    def delete(self, key: str) -> None:
        self.values[key] = None
        assert not isinstance(self.call(self.api.delete(key, None)), TierclusterError)

    def fill(self) -> None:
        self.store("small", 60, SMALL)
        self.store("large", 4, LARGE)
        self.wait(2.0)

    def wrong(self) -> list[str]:
        return [k for k, value in self.values.items() if self.call(self.api.get(k, None)) != value]

    def wait(self, seconds: float) -> None:
        self.loop.run(self.loop.now + seconds)

    def get_well(self) -> None:
        self.wait(0.5)
        self.wait_until_well(WELL_S)

    def crash(self, numbers: str, for_s: float = 1.5) -> None:
        for node in self.named(numbers):
            node.crash()
        self.wait(for_s)
        for node in self.named(numbers):
            node.start()

    def fail_disks(self, numbers: str) -> None:
        for node in self.named(numbers):
            node.disk.plan = FaultPlan("eio")
        self.wait(4 * OUTAGE_S)

    def heal_disks(self, numbers: str) -> None:
        for node in self.named(numbers):
            node.disk.heal()

    def lacking(self) -> list[tuple[str, str]]:
        """Return the holder and the key of each missing copy."""
        nodes = {node.name: node for node in self.nodes}
        encoded = self.api.space.encode_key
        return [
            (name, key)
            for key, value in self.values.items()
            for name in self.holders_of(key)
            if value is not None and internals.visible(nodes[name], encoded(key)) is None
        ]

    def generation_of(self, name: str) -> int:
        return self.consensus.state.map.member(name).tier(Tier.COLD).generation

    def count(self, counter: str, numbers: str) -> int:
        cores: list[Any] = [node.core for node in self.named(numbers)]
        return sum(dict(core.engine.counters())[counter] for core in cores)

    def holders_of(self, key: str) -> tuple[str, ...]:
        return holders(self.consensus.state.map)[slot_of(self.api.space.encode_key(key))]

    def begin_to_overwrite(self, *holding: str) -> str:
        """Choose a key of these holders, and do not wait for the outcome."""

        def script() -> Procedure[None]:
            with suppress(TierclusterError):
                yield from self.api.set(key, b"new", None, persist=True)

        key = next(key for key in self.values if self.holders_of(key) == holding)
        self.begin(script())
        return key

    def named(self, numbers: str) -> list[SimNode]:
        return [self.nodes[int(number) - 1] for number in numbers]


Make = Callable[..., Cluster]


def restart_without_disks(cluster: Cluster, how: str, away: str) -> None:
    """Stop or crash all nodes, and start them while these disks are not mounted."""
    for node in cluster.nodes:
        getattr(node, how)()
    cluster.wait(4.0)
    for node in cluster.named(away):
        node.disk.is_mounted = False
    for node in cluster.nodes:
        node.settings = replace(node.settings, start_wait_s=START_WAIT_S)
        node.start()
