"""Large values on nodes in memory, step by step, on a clock that the tests move."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from tiercluster.cluster.large import context, download, transfer, upload
from tiercluster.cluster.large.transfer import PartOp
from tiercluster.cluster.protocol.messages import (
    MovePart,
    PartMoved,
    PartState,
    Status,
    StatusQuery,
)
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.operations import MapOp, build_request, read_reply
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.node.settings import MiB, TierSettings
from tiercluster.node.store.parts import collector
from tiercluster.node.store.parts.part_table import PartTable
from tiercluster.operations.operations import Operation
from tiercluster.operations.parts import Part, read_part
from tiercluster.operations.steps import CpuWork, Pause, Procedure, Step, run
from tiercluster.procedures import api

from .memory_cluster import MemoryCluster, MemoryNode, joined
from .memory_node import calls
from .small_parts import small_parts

PIECE = 10_000
PARTS = 5  # of a `value` of the usual size
SOON_S = 1.6  # a round of the collectors, and the tick after it


def value(seed: int, size: int = 20 * PIECE) -> bytes:
    return Random(seed).randbytes(size)


def is_read(step: Step) -> bool:
    return (
        isinstance(step, PartOp) and isinstance(step.fields, MovePart) and not step.fields.is_write
    )


def is_write(step: Step) -> bool:
    return isinstance(step, PartOp) and isinstance(step.fields, MovePart) and step.fields.is_write


class Nodes:
    """A cluster and its client. ``before`` is called with each operation, and may raise."""

    def __init__(
        self,
        replicas: int = 2,
        nodes: int = 3,
        cold_bytes: int = 64 * MiB,
        **settings: Any,
    ) -> None:
        self.now = 100.0
        joins = [replace(joined(f"n{n + 1}"), replicas=replicas) for n in range(nodes)]
        cold = TierSettings(cold_bytes, 15)
        self.cluster = MemoryCluster(joins, lambda: self.now, cold=cold, **settings)
        self.api = calls()
        self.steps: list[Step] = []
        self.before: Callable[[Operation], object] = lambda operation: None
        self.wait(0.3)

    def wait(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.1)):
            self.now += 0.1
            self.cluster.turn()

    # --- the client -------------------------------------------------------------------------------

    def run(self, procedure: Procedure[Any]) -> Any:
        return run(procedure, self._carry_out)

    def _carry_out(self, step: Step) -> Any:
        self.steps.append(step)
        if isinstance(step, CpuWork):
            return step.function()
        if isinstance(step, Pause):
            self.now += step.seconds
            return None
        assert isinstance(step, Operation)
        self.now += 1e-6  # nodes tell by the time which of two things came first
        self.before(step)
        if self.now >= step.until:
            raise DeadlineExceeded("too late")
        step.router = Router(self.cluster.map)
        step.store_id = self.cluster.map.identity
        if not isinstance(step, MapOp):
            self.send(step)
        return None

    def send(self, operation: Operation) -> None:
        for index, key in enumerate(operation.keys):
            operation.answered_by = operation.node or Router(self.cluster.map).owner_of(key) or ""
            node = self.cluster[operation.answered_by]
            if not node.is_running:
                raise Unavailable(f"{node.id} does not run")
            # An owner without a disk answers only after it has polled its replicas' ledgers.
            reply = node.ask(*build_request(operation, (index,)), wait=lambda: self.wait(0.1))
            assert reply.status is Status.OK, reply
            assert not read_reply(operation, (index,), reply)

    def once_before(
        self, is_meant: Callable[[Operation], bool], do: Callable[[], object], skip: int = 0
    ) -> None:
        def before(operation: Operation) -> None:
            nonlocal skip
            if is_meant(operation) and (skip := skip - 1) == -1:
                do()

        self.before = before

    def set(
        self, key: str, data: Any, ttl: float | None = None, *tags: str, cost: Any = None
    ) -> bool:
        return bool(self.run(self.api.set(key, data, ttl, tags, cost)))

    def get(self, key: str) -> Any:
        return self.run(self.api.get(key, None))

    def has(self, key: str) -> bool:
        """Return whether the key exists. Unlike `get`, this does not count as a use."""
        return bool(self.run(self.api.exists(key)))

    def sent_parts(self) -> list[Part]:
        packed = dict.fromkeys(step.fields.part for step in self.steps if is_write(step))
        return list(map(read_part, packed))

    # --- the nodes --------------------------------------------------------------------------------

    @property
    def running(self) -> list[MemoryNode]:
        return [node for node in self.cluster.nodes.values() if node.is_running]

    def statuses(self) -> list[NodeStatus]:
        return [decode_status(node.ask(StatusQuery()).fields) for node in self.running]

    def held(self, tier: str = "cold") -> int:
        return sum(status.tier(tier).entries for status in self.statuses())

    def count(self, counter: str) -> int:
        return sum(status.count(counter) for status in self.statuses())

    def files(self) -> int:
        return sum(len(node.cold.files) for node in self.running)

    def table(self, node: str = "n1") -> PartTable:
        return self.cluster[node].core.engine.store.parts

    def having(self, part: Part) -> list[str]:
        """Return the nodes that have all of the part."""
        found = {node.id: self.table(node.id).held_parts.get(part) for node in self.running}
        return [node for node, held in found.items() if held and held.is_stored]

    def lose(self, part: Part, *nodes: str) -> None:
        """Remove a part from the tables of these nodes, or of all nodes if none is named."""
        for table in map(self.table, nodes or self.having(part)):
            table.remove(table.held_parts[part])


Make = Callable[..., Nodes]


@pytest.fixture
def make() -> Iterator[Make]:
    made: list[Nodes] = []
    timed = api, context, transfer, upload, download
    clocks = [(module, "monotonic", lambda: made[-1].now) for module in timed]
    shorter = (upload, "LEASE_S", 2.0), (upload, "RENEW_S", 1.0), (collector, "READER_GRACE_S", 2.0)
    ids = upload, "os", SimpleNamespace(urandom=Random(0).randbytes)
    with small_parts(PIECE, *clocks, *shorter, ids):
        yield lambda *args, **more: made.append(Nodes(*args, **more)) or made[-1]


@pytest.fixture
def three(make: Make) -> Nodes:
    return make()


def keep_disks_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every node seem too busy for a transfer, to the clients of this process."""

    def read_busy(self: PartOp, *_: object) -> tuple[()]:
        self.result = PartMoved(PartState.BUSY)
        return ()

    monkeypatch.setattr(PartOp, "read_reply", read_busy)
