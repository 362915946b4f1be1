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
from functools import partial
from typing import Any

from tiercluster.cli.invocation import ClientLike
from tiercluster.cli.lab.checks import INF, HistoryOp
from tiercluster.cli.lab.load import Call, LoadClient
from tiercluster.cluster.protocol.routing import Router
from tiercluster.common.clock import monotonic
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


@dataclass
class TrafficClient(LoadClient):
    """A client that records its calls for the checkers. Each value is a pair of a label and
    padding, and the history has only the label. ``number`` also seeds the client's choices."""

    number: int
    keys: Sequence[str]

    def __post_init__(self) -> None:
        self.pace_s, self.call_log = PACE_S, CallLog()
        self._rng = random.Random(self.number)

    def _read(self, key: str) -> bool:
        """True if the cluster answered with a miss."""
        call = self.read([key])
        self._record(call, key, "r", None, call.result[key][0] if call.result else None)
        return not call.error and not call.result

    def _write(self, key: str, label: int | str, padding: bytes = b"") -> bool:
        call = self.write({key: [label, padding]}, TTL_S)
        return self._record(call, key, "w", label, None if call.error else not call.result)

    def _delete(self, key: str, label: int) -> bool:
        call = self.delete(key)
        return self._record(call, key, "d", label, call.result)

    def _record(self, call: Call, key: str, f: str, arg: Any, out: Any) -> bool:
        """Add a call to the history; False if it is unknown whether the call took effect."""
        if call.error:
            kind = type(call.error).__name__
            self.call_log.failures.append(FailedCall(call.ended, f == "r", kind, self.last_error))
        # A refused write may have removed the old value.
        is_known = not call.error and (f != "w" or out is True)
        ended = call.ended if is_known else INF
        self.call_log.ops.append(HistoryOp(self.number, key, f, arg, out, call.began, ended))
        version, versions = self.client.stats().map_version, self.call_log.versions
        if not versions or version > versions[-1][1]:
            versions.append((monotonic(), version))
        return is_known


@dataclass
class Writer(TrafficClient):
    """The only writer of the keys in ``numbers``, where it keeps the last number of each. It reads
    those and ``keys``. With ``fills_misses`` it writes a key again after a miss, as an application
    fills its cache; do not combine that with ``keys`` that have other writers."""

    numbers: dict[str, int]
    size: int = 100
    writes: float = WRITES
    deletes: float = DELETES
    fills_misses: bool = False

    def steps(self) -> Iterator[None]:
        rng, own, readable = self._rng, list(self.numbers), [*self.numbers, *self.keys]
        write = partial(self._write, padding=rng.randbytes(self.size))  # incompressible
        while True:
            dice = rng.random()
            if dice < self.deletes + self.writes:
                self._until_done(rng.choice(own), self._delete if dice < self.deletes else write)
            elif self._read(key := rng.choice(readable)) and self.fills_misses:
                self._until_done(key, write)
            yield

    def _until_done(self, key: str, change: Callable[[str, int], bool]) -> None:
        """Retry until it succeeds, to measure for how long the key's writes are refused."""
        while True:
            self.numbers[key] += 1
            if change(key, self.numbers[key]) or self.stopping.wait(RETRY_S):
                return


class Contender(TrafficClient):
    """One of several writers of the same keys."""

    def steps(self) -> Iterator[None]:
        for count in itertools.count(1):
            key = self._rng.choice(self.keys)
            if self._rng.random() < WRITES:
                self._write(key, f"contender-{self.number}-{count}")
            else:
                self._read(key)
            yield


class Reader(TrafficClient):
    """Reads the writers' keys."""

    def steps(self) -> Iterator[None]:
        while True:
            self._read(self._rng.choice(self.keys))
            yield


@dataclass
class LowReader(TrafficClient):
    """Reads its keys in a loop, but only once ``begun`` is set. Frequent reads move a key up into a
    faster tier, which would leave the target tier without work when it fails."""

    begun: threading.Event

    def steps(self) -> Iterator[None]:
        while not self.begun.is_set():
            yield
        for key in itertools.cycle(self.keys):
            self._read(key)
            yield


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
