"""The calls that users make in addition to those of `workload`.

Users fill the cache with values of all sizes, and then touch, scan and delete by prefix, also with
merged reads.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from tests.simulation.checkers.invariants import Checkers
from tests.simulation.checkers.promises import Call
from tests.simulation.models.client_model import SimClient
from tests.simulation.models.loop import Loop
from tests.simulation.models.node_model import SimNode
from tiercluster.cluster.session.merged_reads import MergedRead
from tiercluster.operations.operations import DeleteOp, GetOp, PeekOp, TouchOp
from tiercluster.values.keys import Space

from . import procedures
from .plan import GROUPS, NAMESPACES, Plan
from .workload import MAX_BUSY, batch_of, store_of

CALL_TIMEOUT_S = 3.0
LOAD_KEYS = 10  # in one call
LOAD_EVERY_S = 0.04
SURGE_EVERY_S = 3.0
SURGE_KEYS = 60
SURGE_READS = 3
# Slices of a key's holders. Several owners can overrun a replica.
OWNED = slice(1)
COPIED = slice(1, None)
SIZES = ((10, 35), (200, 30), (900, 20), (1800, 7), (5000, 8))  # bytes, with their weights
TTLS = (0.0, 0.3, 60.0, 60.0, 60.0, None, None)
CALLS = (
    ("read", 20),
    ("merged_read", 10),
    ("peek", 5),
    ("write", 12),
    ("touch", 12),
    ("replace", 4),
    ("scan", 2),
    ("delete_prefix", 3),
    ("burst", 16),
)
BURST = ("read_one", "read_one", "write_one", "write_one", "add", "replace", "delete")


class Users:
    """Calls on the plan's fillers, until `stop`."""

    def __init__(
        self,
        loop: Loop,
        plan: Plan,
        clients: list[SimClient],
        nodes: list[SimNode],
        checkers: Checkers,
    ) -> None:
        self._loop = loop
        self._clients = clients
        self._nodes = nodes
        self._checkers = checkers
        self._plan = plan
        self._random = Random(f"users {plan.seed}")
        self._keys = list(plan.fillers)
        self._recent = self._keys[:LOAD_KEYS]  # written or touched lately
        self._sizes = [(size, weight) for size, weight in SIZES if size <= plan.largest_bytes]
        self._surge_ranks = (OWNED,) if plan.is_spacious else (OWNED, COPIED, COPIED)
        self._count = 0
        self._is_on = True
        for number, keys in enumerate(self._portions()):
            loop.after(number * LOAD_EVERY_S, self._store, clients[number % len(clients)], keys)
        if plan.has_surges:
            loop.after(self._random.uniform(0.5, SURGE_EVERY_S), self._surge)
        self._next()

    def stop(self) -> None:
        self._is_on = False

    def read_all(self) -> None:
        for number, keys in enumerate(self._portions()):
            self._loop.after(number * LOAD_EVERY_S, self._get, self._clients[0], keys)
        self._loop.run(self._loop.now + LOAD_EVERY_S * (len(self._portions()) + 1))

    def _portions(self) -> list[list[bytes]]:
        return [self._keys[at : at + LOAD_KEYS] for at in range(0, len(self._keys), LOAD_KEYS)]

    def _next(self) -> None:
        if not self._is_on:
            return
        client = self._random.choice(self._clients)
        if client.busy < 2 * MAX_BUSY and client.is_running:
            getattr(self, f"_{self._pick(CALLS)}")(client)
        self._loop.after(self._random.expovariate(1 / self._plan.user_every_s), self._next)

    def _pick(self, weighted: Any) -> Any:
        return self._random.choices(*zip(*weighted, strict=True))[0]

    def _some(self, most: int) -> list[bytes]:
        keys = self._recent if self._random.random() < 0.5 else self._keys
        return self._random.sample(keys, min(len(keys), self._random.randint(1, most)))

    def _note(self, keys: list[bytes]) -> None:
        self._recent = list(dict.fromkeys(keys + self._recent))[: 3 * LOAD_KEYS]

    def _value(self, key: bytes, size: int = 0) -> bytes:
        self._count += 1
        size = size or self._pick(self._sizes)
        return b"*%d;%s;" % (self._count, key) + self._random.randbytes(size)

    # --- calls ----------------------------------------------------------------------------------

    def _read(self, client: SimClient) -> None:
        self._get(client, self._some(30))

    def _get(self, client: SimClient, keys: list[bytes]) -> None:
        operation = GetOp(keys, meta=self._random.random() < 0.5)
        client.begin(operation, batch_of(client.name, "get", keys), CALL_TIMEOUT_S)

    def _merged_read(self, client: SimClient) -> None:
        keys = self._some(12)
        operation = MergedRead([GetOp([key]) for key in keys])
        client.begin(operation, batch_of(client.name, "get", keys), CALL_TIMEOUT_S)

    def _peek(self, client: SimClient) -> None:
        keys = self._some(6)
        client.begin(PeekOp(keys), batch_of(client.name, "peek", keys), CALL_TIMEOUT_S)

    def _write(self, client: SimClient) -> None:
        self._store(client, self._some(6))

    def _store(self, client: SimClient, keys: list[bytes], size: int = 0) -> None:
        call = batch_of(client.name, "set", keys)
        for part in call.parts:
            part.value = self._value(part.key, size)
        self._note(keys)
        client.begin(store_of(self._plan, call), call, CALL_TIMEOUT_S)

    def _burst(self, client: SimClient) -> None:
        """Begin several calls at once, each on a single key."""
        for name in self._random.choices(BURST, k=self._random.randint(1, 4)):
            getattr(self, f"_{name}")(client)

    def _read_one(self, client: SimClient) -> None:
        self._get(client, self._some(1))

    def _write_one(self, client: SimClient) -> None:
        self._store(client, self._some(1))

    def _add(self, client: SimClient) -> None:
        self._store_conditionally(client, "add")

    def _replace(self, client: SimClient) -> None:
        self._store_conditionally(client, "replace")

    def _store_conditionally(self, client: SimClient, kind: str) -> None:
        (key,) = self._some(1)
        call = Call(client.name, kind, key, self._value(key))
        client.begin(store_of(self._plan, call), call, CALL_TIMEOUT_S)

    def _delete(self, client: SimClient) -> None:
        (key,) = self._some(1)
        client.begin(DeleteOp([key]), Call(client.name, "delete", key), CALL_TIMEOUT_S)

    def _touch(self, client: SimClient) -> None:
        ttl = self._random.choice(TTLS)
        keys = self._some(3 if ttl is not None and ttl < 1 else 10)
        call = batch_of(client.name, "touch", keys)
        for part in call.parts:
            part.ttl = ttl
        self._note(keys)
        client.begin(TouchOp(keys, ttl), call, CALL_TIMEOUT_S)

    def _scan(self, client: SimClient) -> None:
        self._by_prefix(procedures.scan, client, self._random.choice(("g", "g1")))

    def _delete_prefix(self, client: SimClient) -> None:
        """Delete a random prefix. Half of the prefixes have no keys."""
        by_pattern = self._plan.has_persistence and self._random.random() < 0.5
        clear = partial(procedures.clear, by_pattern=by_pattern)
        self._by_prefix(clear, client, f"g{self._random.randrange(2 * GROUPS)}/")

    def _by_prefix(self, procedure: Callable[..., None], client: SimClient, prefix: str) -> None:
        space = Space(self._random.choice(NAMESPACES))
        keys = [key for key in self._keys if key.startswith(space.starting_with(prefix))]
        procedure(client, self._checkers, space, prefix, keys)

    def _surge(self) -> None:
        """Read many keys of one node at once, write the largest values to them, and read again."""
        if not self._is_on:
            return
        holders_of = self._checkers.excuses.holders_of
        name = self._random.choice(self._nodes).name
        ranks = self._random.choice(self._surge_ranks)
        keys = [key for key in self._keys if name in holders_of(key)[ranks]][:SURGE_KEYS]
        client = self._random.choice(self._clients)
        if keys and client.is_running:
            self._get(client, keys)
            for at in range(0, len(keys), LOAD_KEYS // 2):
                self._store(client, keys[at : at + LOAD_KEYS // 2], self._sizes[-1][0])
            for _ in range(SURGE_READS):
                self._loop.after(0.5, self._get, client, self._random.sample(keys, len(keys)))
        self._loop.after(SURGE_EVERY_S, self._surge)
