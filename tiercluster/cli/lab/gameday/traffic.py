"""The checked traffic of a game day: clients that write and read, and record every call.

    Writer      is the only writer of its keys: 1, 2, 3, ...; deletes some; reads all
    Contender   writes keys that others write too, each value once; reads them
    Reader      only reads the writers' keys
    LowReader   reads keys that a lower tier holds, from the start of the fault

Each is a thread with its own client, like separate applications.
"""

from __future__ import annotations

import itertools
import random
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from tiercluster.cli.connections import open_client
from tiercluster.cli.invocation import ClientLike, Invocation
from tiercluster.cli.lab.checks import INF, HistoryOp
from tiercluster.cluster.protocol.routing import Router
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.tiermap import TierMap
from tiercluster.values.keys import namespaced_key

PACE_S = 0.01  # per client: a game day observes a cluster, it does not load it
RETRY_S = 0.02  # after a write that failed
TIMEOUT_S = 1.0  # per call: the client's own default
TTL_S = 900.0  # of every value, in case the clean-up fails
WRITES, DELETES = 0.4, 0.05
VALUE_BYTES = 16 * 2**10
BATCH = 32  # most values in one call: half a MiB
BATCHES = 128  # minimum number of batches: a tier drops entries if it gets too much at once
SAMPLE, ENOUGH = 4000, 300  # keys to look at, and to find, to keep a tier busy
FILLER = -1  # the client number of filling writes
CONTENDED = "contended"  # prefix of the keys that have several writers


@dataclass(frozen=True, slots=True)
class FailedCall:
    """A call that raised an error; ``at`` is in monotonic seconds."""

    at: float
    is_read: bool
    kind: str
    text: str


@dataclass(slots=True)
class CallLog:
    """One client's calls and answers. ``versions``: when it first knew each map version."""

    ops: list[HistoryOp] = field(default_factory=list)
    failures: list[FailedCall] = field(default_factory=list)
    versions: list[tuple[float, int]] = field(default_factory=list)

    def knew(self, version: int) -> float | None:
        """When it first knew this map version or a newer one; None if it never did."""
        return next((at for at, known in self.versions if known >= version), None)


class TrafficClient(threading.Thread):
    """One client. ``problem`` is the error that ended it, if any."""

    def __init__(self, invocation: Invocation, namespace: str, seed: int) -> None:
        super().__init__(name=f"{type(self).__name__}-{seed}".lower(), daemon=True)
        self._invocation, self._namespace = invocation, namespace
        self._number = seed
        self._rng = random.Random(seed)
        self._stopping = threading.Event()
        self.call_log = CallLog()
        self.problem = ""

    def stop(self) -> None:
        self._stopping.set()

    def run(self) -> None:
        try:
            with open_client(self._invocation, self._namespace, TIMEOUT_S) as client:
                while not self._stopping.wait(self._rng.uniform(0.5, 1.5) * PACE_S):
                    self.step(client)
                    self._note_version(client)
        except Exception as error:  # noqa: BLE001 - reported, and fails the verdict
            self.problem = f"{type(error).__name__}: {error}"

    def step(self, client: ClientLike) -> None:
        raise NotImplementedError

    def _note_version(self, client: ClientLike) -> None:
        version, versions = client.stats().map_version, self.call_log.versions
        if not versions or version > versions[-1][1]:
            versions.append((monotonic(), version))

    def call(self, key: str, f: str, arg: Any, make: Callable[[], Any]) -> bool:
        """Make the call and record it; False if it is unknown whether the call took effect."""
        began = monotonic()
        try:
            out = make()
        except TierclusterError as error:
            now = monotonic()
            text = f"{type(error).__name__}: {error}"
            self.call_log.failures.append(FailedCall(now, f == "r", type(error).__name__, text))
            self.call_log.ops.append(HistoryOp(self._number, key, f, arg, None, began, INF))
            return False
        is_known = f != "w" or out is True  # a refused write may have removed the old value
        ended = monotonic() if is_known else INF
        self.call_log.ops.append(HistoryOp(self._number, key, f, arg, out, began, ended))
        return is_known


def number_in(value: Any) -> int | None:
    """The number in a value written by a Writer; None for a miss."""
    return None if value is None else int(value[0])


class Writer(TrafficClient):
    """The only writer of its keys. ``numbers`` has the last number of each key; it continues from
    there and updates them. With ``refills`` it writes a key again after a miss, as an application
    fills its cache; do not combine that with ``others``, which have their own writers."""

    def __init__(
        self,
        invocation: Invocation,
        namespace: str,
        seed: int,
        *,
        numbers: dict[str, int],
        others: Sequence[str] = (),
        size: int = 100,
        writes: float = WRITES,
        deletes: float = DELETES,
        refills: bool = False,
    ) -> None:
        super().__init__(invocation, namespace, seed)
        self._numbers = numbers
        self._own = list(numbers)
        self._all = [*self._own, *others]
        self._pad = self._rng.randbytes(size)  # incompressible
        self._writes, self._deletes, self._refills = writes, deletes, refills

    def step(self, client: ClientLike) -> None:
        dice = self._rng.random()
        if dice < self._deletes:
            self._until_done(client, self._rng.choice(self._own), self._delete_next)
        elif dice < self._deletes + self._writes:
            self._until_done(client, self._rng.choice(self._own), self._write_next)
        else:
            self._read(client, self._rng.choice(self._all))

    def _read(self, client: ClientLike, key: str) -> None:
        is_known = self.call(key, "r", None, lambda: number_in(client.get(key)))
        if self._refills and is_known and self.call_log.ops[-1].out is None:
            self._until_done(client, key, self._write_next)

    def _until_done(
        self, client: ClientLike, key: str, act: Callable[[ClientLike, str], bool]
    ) -> None:
        """Retry until it succeeds, to measure for how long the key's writes are refused."""
        while not act(client, key) and not self._stopping.wait(RETRY_S):
            self._note_version(client)

    def _write_next(self, client: ClientLike, key: str) -> bool:
        number = self._next(key)
        return self.call(key, "w", number, lambda: client.set(key, [number, self._pad], TTL_S))

    def _delete_next(self, client: ClientLike, key: str) -> bool:
        number = self._next(key)
        return self.call(key, "d", number, lambda: client.delete(key))

    def _next(self, key: str) -> int:
        self._numbers[key] += 1
        return self._numbers[key]


class Contender(TrafficClient):
    """One of several writers of the same keys."""

    def __init__(
        self, invocation: Invocation, namespace: str, seed: int, keys: Sequence[str]
    ) -> None:
        super().__init__(invocation, namespace, seed)
        self._keys = keys
        self._count = 0

    def step(self, client: ClientLike) -> None:
        key = self._rng.choice(self._keys)
        if self._rng.random() >= WRITES:
            self.call(key, "r", None, lambda: client.get(key))
            return
        self._count += 1
        value = f"{self.name}-{self._count}"
        self.call(key, "w", value, lambda: client.set(key, value, TTL_S))


class Reader(TrafficClient):
    """Reads the writers' keys."""

    def __init__(
        self, invocation: Invocation, namespace: str, seed: int, keys: Sequence[str]
    ) -> None:
        super().__init__(invocation, namespace, seed)
        self._keys = keys

    def step(self, client: ClientLike) -> None:
        self.read(client, self._rng.choice(self._keys))

    def read(self, client: ClientLike, key: str) -> None:
        self.call(key, "r", None, lambda: number_in(client.get(key)))


class LowReader(Reader):
    """Reads its keys in a loop, but only once ``begun`` is set. Frequent reads move a key up into a
    faster tier, which would leave the target tier without work when it fails."""

    def __init__(
        self,
        invocation: Invocation,
        namespace: str,
        seed: int,
        keys: Sequence[str],
        begun: threading.Event,
    ) -> None:
        super().__init__(invocation, namespace, seed, keys)
        self._begun = begun
        self._next_keys = itertools.cycle(keys)

    def step(self, client: ClientLike) -> None:
        if self._begun.is_set():
            self.read(client, next(self._next_keys))


# --- Keys, chosen by their owner, and enough of them to keep a tier busy --------------------------


def keys_on(
    tier_map: TierMap, namespace: str, prefix: str, nodes: Collection[str] = ()
) -> Iterator[str]:
    """Generate keys owned by these nodes, forever; any keys if none of the nodes serves."""
    router, space = Router(tier_map), namespace.encode()
    nodes = [m.id for m in tier_map.members if m.id in nodes and m.serves]
    for number in itertools.count():
        key = f"{prefix}{number}"
        if not nodes or router.owner_of(namespaced_key(space, key.encode())) in nodes:
            yield key


def mixed_keys(
    tier_map: TierMap, namespace: str, prefix: str, nodes: Collection[str], total: int
) -> list[str]:
    """``total`` keys: half of them owned by these nodes, the others by any node."""
    on_them = keys_on(tier_map, namespace, f"{prefix}there-", nodes)
    anywhere = keys_on(tier_map, namespace, f"{prefix}any-")
    return [*itertools.islice(on_them, total // 2), *itertools.islice(anywhere, total - total // 2)]


@dataclass(slots=True)
class Filling:
    """The values written to keep a tier busy: ``numbers`` by key, and the calls that wrote them."""

    numbers: dict[str, int] = field(default_factory=dict)
    ops: list[HistoryOp] = field(default_factory=list)

    def write(self, client: ClientLike, keys: Iterator[str], size_bytes: int) -> None:
        """Write ``size_bytes`` of values that cannot be compressed."""
        left = max(1, size_bytes // VALUE_BYTES)
        at_once = max(1, min(BATCH, left // BATCHES))
        while left > 0:
            batch = list(itertools.islice(keys, min(at_once, left)))
            self._store(client, batch)
            left -= len(batch)

    def _store(self, client: ClientLike, keys: list[str]) -> None:
        pad, began = random.randbytes(VALUE_BYTES), monotonic()
        refused = set(client.set_many({key: [1, pad] for key in keys}, TTL_S))
        ended = monotonic()
        for key in keys:
            self.numbers[key] = 1
            until = INF if key in refused else ended
            self.ops.append(HistoryOp(FILLER, key, "w", 1, None, began, until))

    def found_in(self, client: ClientLike, tier: str) -> list[str]:
        """Some keys that this tier holds now; reading them keeps it busy. Looks at the oldest keys,
        which have moved down furthest."""
        oldest = itertools.islice(list(self.numbers), SAMPLE)
        there = (key for key in oldest if (item := client.gets(key)) and item.tier == tier)
        return list(itertools.islice(there, ENOUGH))

    def record(self, ops: list[HistoryOp]) -> None:
        """Record later writes to these keys."""
        self.ops += [op for op in ops if op.f != "r" and op.key in self.numbers]
