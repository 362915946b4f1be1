"""The cluster in memory as the stage of a game day: a fault takes its target out at once."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from tests.harness.cluster import wait_until
from tests.harness.memory_cluster import Answer, MemoryNode, failed, joined
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.cli.invocation import Invocation
from tiercluster.cli.lab.gameday.plan import FaultTarget, PlanRequest
from tiercluster.client.admin import Admin
from tiercluster.cluster.protocol.messages import Ack, Kind, Refusal, Request, Status
from tiercluster.node.settings import MiB, TierSettings
from tiercluster.tiermap import Command, TierRecovered, TierRef

DURATION_S = 0.2
NAMESPACE = "gameday-test"


def wish(scenario: str, *targets: str, duration_s: float = DURATION_S) -> PlanRequest:
    targets = tuple(map(FaultTarget.parse, targets))
    return PlanRequest((scenario,), targets, duration_s, max(1, len(targets)), 2**30, NAMESPACE)


class Rehearsal(ServedCluster):
    """``fails_over``, ``recovers``: whether the target goes out and comes back. ``on_get`` may
    change the result of a read. While a tier is out, writes are refused if ``least_refusals`` is
    set. However busy the machine is, no call times out, and a tier's fault lasts until the nodes
    have had ``least_calls`` and refused ``least_refusals``. ``faults``: those that were asked for.
    """

    def __init__(self) -> None:
        super().__init__(3, hot=TierSettings(MiB, 5), warm=TierSettings(MiB, 10))
        self.fails_over = self.recovers = True
        self.least_calls = self.least_refusals = 0
        self._refusals = 0
        self.on_get: Callable[[str, Any], Any] = lambda key, value: value
        self.faults: list[tuple[Any, ...]] = []
        self._recovery: Command | None = None  # of the tier that is out
        for node in self.nodes.values():
            for kind in (Kind.FAULT, Kind.NODE_FAULT):
                node.script(kind, lambda _: (Status.OK, Ack(), b""))
            for kind in (Kind.STORE, Kind.DELETE):
                node.script(kind, partial(self._write, node))

    def session(self) -> Invocation:
        return Invocation(
            self.address,
            make_admin=lambda _: _Admin(self),
            make_client=lambda _, namespace, _timeout_s: self._client(namespace),
        )

    def keys(self) -> list[str]:
        with self._client(NAMESPACE) as client:
            return list(client.scan())

    def _client(self, namespace: str) -> Client:
        client = Client(self.address, namespace=namespace, timeout=60)
        get = client.get
        client.get = lambda key, default=None: self.on_get(key, get(key, default))
        return client

    def _write(self, node: MemoryNode, request: Request) -> Answer:
        if self.least_refusals and self._recovery is not None:
            self._refusals += 1
            return Status.SHED, Refusal("n2 is out"), b""
        return node.answer(request)

    def inject(self, node: str, tier: str, kind: str) -> None:
        """What the cluster does about a fault, or its end, once the node has answered."""
        with self.lock:
            if not kind:
                self._recover_tier()
            elif self.fails_over and tier:
                self._fail_tier(TierRef.parse(f"{node}/{tier}"))
            elif self.fails_over:
                self._fail_node(node)

    def wait_for_calls(self) -> None:
        def calls() -> int:
            return sum(len(node.asked(Kind.GET, Kind.STORE)) for node in self.nodes.values())

        wait_until(lambda: calls() >= self.least_calls, "the clients have called enough")
        wait_until(lambda: self._refusals >= self.least_refusals, "enough writes were refused")

    def _fail_tier(self, ref: TierRef) -> None:
        generation, version = self.member(ref.node).tier(ref.tier).generation, self.map.version
        self.commit(replace(failed(str(ref), generation), id=f"fail@{version}"))
        if self.recovers:
            self._recovery = TierRecovered(
                id=f"up@{version}", by=ref.node, ref=ref, generation=generation, keep=False
            )

    def _recover_tier(self) -> None:
        if self._recovery is not None:
            self.commit(self._recovery)
        self._recovery = None

    def _fail_node(self, node: str) -> None:
        """It is voted out, and joins again at once."""
        old, version = self.member(node), self.map.version
        self.down(node)
        if self.recovers:
            again = {"expected": old.incarnation, "incarnation": f"{old.process}#{version}"}
            self.commit(replace(joined(node), id=f"back@{version}", address=old.address, **again))


class _Admin(Admin):
    def __init__(self, world: Rehearsal) -> None:
        super().__init__(world.address, timeout=60)
        self._world = world

    def fault(
        self, node: str, tier: str, kind: str, ms: float, rate: float, for_ms: float = 0.0
    ) -> None:
        super().fault(node, tier, kind, ms, rate, for_ms)
        self._world.faults.append((node, tier, kind, ms, rate, for_ms))
        if not kind:
            self._world.wait_for_calls()
        self._world.inject(node, tier, kind)

    def node_fault(self, node: str, kind: str, for_ms: float = 0.0) -> None:
        super().node_fault(node, kind, for_ms)
        self._world.faults.append((node, kind, for_ms))
        self._world.inject(node, "", kind)
