"""Reads the entries that are not in memory: from disk, or from a replica if their tier is out.

A large request reads one portion at a time, so that other requests get their turn. It continues
while the disk answers and half its time remains; the remaining entries count as shed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from tiercluster.cluster.wire import Get, Kind, Reply, Status, Values
from tiercluster.cluster.wire.codec import values_of
from tiercluster.node.changes import Replication
from tiercluster.node.failures import Failure, FailureKind
from tiercluster.node.peers.requests import PeerRequests
from tiercluster.node.tiers.blocks import MOST_ENTRIES, Record, record_of
from tiercluster.node.tiers.entry import COLD, NEVER

from .cold_queue import BATCH, PATIENCE_S, SHED, ColdQueue, Parts
from .sight import UNREADABLE, Below, Unreadable

MAX_WAITING = 100_000  # entries with a pending read
MAX_HELD_BYTES = 64 * 2**20  # buffered for unfinished requests; no further portions above it
PORTION = 256  # entries

Results = dict[int, Record | Unreadable | None]
Then = Callable[[Results, float], None]


class _Asked:
    """One request's pending entries. ``waiting``: how many are being read. ``unsent``: the
    addresses of later portions, none of which starts after ``until``."""

    __slots__ = ("held_bytes", "results", "then", "unsent", "until", "waiting")

    def __init__(self, then: Then, until: float) -> None:
        self.then, self.until = then, until
        self.waiting = self.held_bytes = 0
        self.unsent: list[int] = []
        self.results: Results = {}


_Joined = list[tuple[_Asked, int]]


class BlockReads:
    """``shed`` counts entries that were not read for lack of room or time."""

    def __init__(self, queue: ColdQueue, peers: PeerRequests, replicas: Replication) -> None:
        self._queue = queue
        self._peers = peers
        self._replicas = replicas
        # Address being read -> other requests that are waiting for an entry of the same batch.
        self._on_disk: dict[int, _Joined] = {}
        self._waiting = self._held_bytes = 0
        self.shed = 0

    def ask(self, wanted: Sequence[Below], then: Then, now: float, deadline: float = 0.0) -> bool:
        """Read these entries; ``then`` gets the results by address. False, without calling
        ``then``, if too many are pending. ``deadline``: the request's, in monotonic seconds; 0:
        none."""
        if self._waiting + len(wanted) > MAX_WAITING:
            self.shed += len(wanted)
            return False
        asked = _Asked(then, (now + deadline) / 2 if deadline else now + PATIENCE_S)
        self._waiting += len(wanted)
        remote: defaultdict[str, list[Below]] = defaultdict(list)
        for below in wanted:
            if below.place == COLD:
                asked.unsent.append(below.address)
            else:
                remote[self._replicas.replica_of(below.slot)].append(below)
        asked.waiting = len(wanted) - len(asked.unsent) + 1
        self._ask_portion(asked, now)
        for node, keys in remote.items():
            self._ask_replica(node, keys, asked, now)
        self._done(asked, 1, now)
        return True

    def _arrived(self, asked: _Asked, results: Results, now: float) -> None:
        size = sum([len(one.value) for one in results.values() if isinstance(one, Record)])
        asked.results.update(results)
        asked.held_bytes += size
        self._held_bytes += size
        self._waiting -= len(results)
        self._done(asked, len(results), now)

    def _done(self, asked: _Asked, count: int, now: float) -> None:
        asked.waiting -= count
        if asked.waiting:
            return
        if asked.unsent and now < asked.until and self._held_bytes < MAX_HELD_BYTES:
            asked.waiting = 1
            self._ask_portion(asked, now)
            self._done(asked, 1, now)
            return
        self.shed += len(asked.unsent)
        self._waiting -= len(asked.unsent)
        self._held_bytes -= asked.held_bytes
        asked.then(dict.fromkeys(asked.unsent, UNREADABLE) | asked.results, now)

    # --- the disk -------------------------------------------------------------------------------

    def _ask_portion(self, asked: _Asked, now: float) -> None:
        portion, asked.unsent = asked.unsent[:PORTION], asked.unsent[PORTION:]
        asked.waiting += len(portion)
        on_disk = self._on_disk
        for start in range(0, len(portion), BATCH):
            batch: list[int] = []
            joined: _Joined = []
            for address in portion[start : start + BATCH]:
                if address in on_disk:
                    on_disk[address].append((asked, address))
                else:
                    on_disk[address] = joined
                    batch.append(address)
            if batch:
                self._ask_disk(batch, asked, now)

    def _ask_disk(self, batch: list[int], asked: _Asked, now: float) -> None:
        numbers = [address // MOST_ENTRIES for address in batch]
        ordinals = [address % MOST_ENTRIES for address in batch]
        take = partial(self._take, batch, asked)
        if not self._queue.read(numbers, ordinals, take, now, asked.until):
            self.shed += len(batch)
            take(SHED, now)

    def _take(self, batch: list[int], asked: _Asked, read: Parts | Failure, now: float) -> None:
        joined = self._on_disk[batch[0]]
        for address in batch:
            del self._on_disk[address]
        results: Results
        if not isinstance(read, Failure):
            results = dict(zip(batch, map(record_of, read), strict=True))
        elif read.kind is FailureKind.CORRUPT:
            results = dict.fromkeys(batch)
        else:
            results = dict.fromkeys(batch, UNREADABLE)
            asked.until = now  # a failing disk delays a request once, not once per portion
            for other, _ in joined:
                other.until = now
        self._arrived(asked, results, now)
        for other, address in joined:
            self._arrived(other, {address: results[address]}, now)

    # --- replicas -------------------------------------------------------------------------------

    def _ask_replica(self, node: str, wanted: list[Below], asked: _Asked, now: float) -> None:
        def finish(reply: Reply | None, now: float) -> None:
            for below, record in zip(known, _records(reply, known, now), strict=True):
                self._arrived(asked, {below.address: record}, now)

        # A replica that lacks our last write would return a stale value. Check before asking: by
        # the time the reply arrives, the replica may have caught up although its reply is stale.
        known: list[Below] = []
        for below in wanted:
            if self._replicas.is_behind(below.key):
                self._arrived(asked, {below.address: UNREADABLE}, now)
            else:
                known.append(below)
        if not known:
            return
        keys = Get(tuple([below.key for below in known]), True)
        if not node or not self._peers.ask(node, Kind.REPLICA_GET, keys, b"", finish, now):
            finish(None, now)


def _records(reply: Reply | None, wanted: list[Below], now: float) -> list[Record | None]:
    """The replica's record for each entry; None if it has none or did not answer."""
    values = reply.fields if reply is not None and reply.status is Status.OK else None
    if reply is None or not isinstance(values, Values) or len(values.sizes) != len(wanted):
        return [None] * len(wanted)
    sizes = [max(size, 0) for size in values.sizes]
    return [
        Record(below.key, version, flags, NEVER if ttl is None else now + ttl, value)
        if size >= 0
        else None
        for below, size, flags, version, ttl, value in zip(
            wanted, values.sizes, values.flags, values.versions, values.ttls,
            values_of(reply.body, tuple(sizes)), strict=True,
        )
    ]  # fmt: skip
