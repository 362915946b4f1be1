"""Sends a node all entries of slots that it has begun to replicate: in the stream of its writes, a
bucket at a time, at a limited rate and never far ahead of its confirmations.

    asked for --> bucket: memory at once, cold by reads --> all of it queued: `filled` --> next
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.node.entries.block_reads import BlockReads, Results
from tiercluster.node.entries.directory import BUCKET_SHIFT, slots_in
from tiercluster.node.entries.sight import NOTHING, Below, Found, Seen
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.tiers.blocks import Record

from .sender import ReplicationSender

FILL_BYTES_PER_S = 32 * 2**20
MOST_AHEAD_BYTES = 2 * 2**20  # unconfirmed in the stream, so that writes do not wait long
MOST_READING = 64  # entries on disk at one time, in addition to clients' reads
BURST_S = 0.05  # the most time that a late tick makes up for
ENTRY_BYTES = 1600  # the fixed cost of sending an entry, in bytes


@dataclass(slots=True)
class _Fill:
    """The backfill of one node: ``slots`` still to come, ``at_work`` in the bucket being sent."""

    epoch: int  # of the stream
    version: int  # of the newest map under which the node has asked
    slots: set[int] = field(default_factory=set)
    at_work: frozenset[int] = frozenset()
    items: Iterator[bytes | int] | None = None  # keys in hot, then addresses of packed entries
    reading: int = 0
    sent: int = 0


class Backfill:
    """Fills the nodes that ask for it, each at ``bytes_per_s``."""

    def __init__(
        self,
        store: EntryStore,
        reads: BlockReads,
        sender: ReplicationSender,
        bytes_per_s: float = FILL_BYTES_PER_S,
    ) -> None:
        self._store = store
        self._reads = reads
        self._sender = sender
        self._bytes_per_s = bytes_per_s
        self._fills: dict[str, _Fill] = {}
        self._last = 0.0
        self.entries = self.bytes = 0

    def begin(self, node: str, slots: tuple[int, ...], version: int) -> None:
        """Send these slots to a node, skipping those already in progress. ``version``: the map
        version of its request. A newer one restarts the current bucket, as the node may have
        discarded the entries sent so far."""
        epoch = self._sender.epoch(node)
        fill = self._fills.get(node)
        if fill is None or fill.epoch != epoch:
            fill = self._fills[node] = _Fill(epoch, version)
        if version > fill.version:
            fill.version = version
            fill.slots |= fill.at_work
            fill.at_work, fill.items = frozenset(), None
        fill.slots.update(slot for slot in slots if slot not in fill.at_work)

    @property
    def is_idle(self) -> bool:
        return not self._fills

    @property
    def slots_left(self) -> int:
        return sum(len(f.slots) + len(f.at_work) for f in self._fills.values())

    def tick(self, now: float) -> None:
        elapsed, self._last = min(now - self._last, BURST_S), now
        for node, fill in list(self._fills.items()):
            if not fill.epoch or self._sender.epoch(node) != fill.epoch:
                del self._fills[node]  # the node will ask the current owner again
                continue
            allowance = self._bytes_per_s * elapsed
            while allowance > 0 and self._sender.backlog(node) < MOST_AHEAD_BYTES:
                if fill.items is None and not self._next_bucket(fill):
                    del self._fills[node]
                    break
                spent = self._send_one(node, fill, now)
                if not spent:
                    break
                allowance -= spent

    def _next_bucket(self, fill: _Fill) -> bool:
        if not fill.slots:
            return False
        bucket = min(fill.slots) >> BUCKET_SHIFT
        fill.at_work = frozenset(fill.slots.intersection(slots_in(bucket)))
        fill.slots -= fill.at_work
        # Writes made meanwhile reach the node through the stream itself.
        keys = list(self._store.directory.buckets[bucket])
        packed = self._store.packed
        addresses = [
            packed.address(word)
            for index in packed.indexes.values()
            for slot in fill.at_work
            for word in index.words(slot)
        ]
        fill.items = chain(keys, addresses)
        return True

    def _send_one(self, node: str, fill: _Fill, now: float) -> int:
        """Send one entry and return its size in bytes; 0 if nothing can be sent now."""
        assert fill.items is not None
        if fill.reading >= MOST_READING:
            return 0
        for item in fill.items:
            if isinstance(item, int):
                sent = self._send_packed(node, fill, item, now)
            else:
                sent = self._send_key(node, fill, item, now)
            if sent:
                return sent
        if fill.reading:
            return 0
        self._sender.filled(node, tuple(sorted(fill.at_work)))
        fill.items, fill.at_work = None, frozenset()
        return ENTRY_BYTES

    def _send_packed(self, node: str, fill: _Fill, address: int, now: float) -> int:
        """Send a packed entry. Its key comes from the block; it may have been promoted since."""
        record = self._store.packed.look_at(address, now)
        if isinstance(record, Below):
            return self._read(node, fill, record, now)
        if record is None or not record.key:
            return 0
        return self._send_key(node, fill, record.key, now, {address: record})

    def _send_key(
        self, node: str, fill: _Fill, key: bytes, now: float, seen: Seen = NOTHING
    ) -> int:
        slot = slot_of(key)
        if slot not in fill.at_work:
            return 0
        found = self._store.find(key, slot, now, seen)
        if isinstance(found, Below) and not seen:
            return self._read(node, fill, found, now)
        if not isinstance(found, Found):
            return 0
        self.entries += 1
        self.bytes += len(found.value)
        self._sender.fill(node, slot, key, found.version, found.flags, found.expires, found.value)
        return len(found.value) + len(key) + ENTRY_BYTES

    def _read(self, node: str, fill: _Fill, below: Below, now: float) -> int:
        at_work = fill.at_work

        def arrived(results: Results, now: float) -> None:
            fill.reading -= 1
            record = results.get(below.address)
            if isinstance(record, Record) and record.key and fill.at_work is at_work:
                self._send_key(node, fill, record.key, now, results)

        fill.reading += 1
        if not self._reads.ask([below], arrived, now):
            fill.reading -= 1
        return ENTRY_BYTES

    def counters(self) -> tuple[tuple[str, int], ...]:
        return (
            ("filled_entries", self.entries),
            ("filled_bytes", self.bytes),
            ("slots_being_filled", self.slots_left),
        )
