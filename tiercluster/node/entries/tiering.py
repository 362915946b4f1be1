"""Moves of entries between tiers: down when a tier is full, up when they are read often.

    hot --packed--> warm --whole blocks--> cold --the oldest blocks--> gone
     ^---------- read again and again -------'

If no lower tier takes an entry, it is dropped, and reads ask a replica for it.

The index of the packed entries is charged to the memory tiers: first to warm, then to hot.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.node.changes import Replication
from tiercluster.node.failover.recovery import MEMORY_WRITE, Recovery
from tiercluster.node.failover.recovery_table import Strategy
from tiercluster.node.failures import Failure
from tiercluster.node.tiers.blocks import Record
from tiercluster.node.tiers.entry import COLD, HOT, WARM, Entry
from tiercluster.node.tiers.warm import OPEN_OVERHEAD

from .backpressure import Backpressure
from .block_writer import MOST_LEAVING_BYTES, BlockWriter
from .retention import Retention
from .sight import Found
from .store import EntryStore

LEAVING_SHARE = 8  # above capacity - capacity / LEAVING_SHARE warm begins to move blocks to disk
FULL_SHARE = 16  # above capacity - capacity / FULL_SHARE writers wait for the disk
FULL_LEAVING_BYTES = MOST_LEAVING_BYTES // 2  # writers also wait above this much bypassing warm
FREE_INDEX_BYTES = 2**19  # roughly the size of an empty index
WARM_INDEX_SHARE, HOT_INDEX_SHARE = 0.75, 0.5  # the most that a tier gives up for the index
HOT_SPARE_SHARE = 0.25  # the most that hot is charged for unused rows


class Tiering:
    """The counters count entries. ``dropped``: no lower tier accepted them. ``outrun``: the disk
    was too slow for them. ``not_admitted``: rejected by `admission`."""

    def __init__(
        self, store: EntryStore, writer: BlockWriter, recovery: Recovery, replicas: Replication
    ) -> None:
        self._store = store
        self._packed = store.packed
        self._tier_health = store.tier_health
        self._writer = writer
        self._recovery = recovery
        self._replicas = replicas
        self.backpressure = Backpressure()
        self.retention = Retention(store)
        self._is_leaving_full = False  # set only by demotions: one large value blocks nobody
        self._index_in_hot = self._index_in_warm = self._index_beyond = 0  # bytes
        self.demoted = self.promoted = self.dropped = self.outrun = self.not_admitted = 0

    def counters(self) -> tuple[tuple[str, int], ...]:
        return (
            ("demoted", self.demoted), ("promoted", self.promoted),
            ("dropped", self.dropped), ("dropped_disk_too_slow", self.outrun),
            ("not_admitted", self.not_admitted), ("index_bytes", self._index_bytes),
            ("index_excess_bytes", self._index_beyond),
        )  # fmt: skip

    @property
    def _index_bytes(self) -> int:
        return self._packed.index_size.size_bytes + self.retention.size_bytes

    @property
    def room_bytes(self) -> tuple[int, int]:
        """The bytes left for entries in hot and in warm, after charging the index."""
        hot, warm = self._store.hot, self._packed.warm
        return hot.capacity - self._index_in_hot, warm.capacity - self._index_in_warm

    # --- down -----------------------------------------------------------------------------------

    def make_room(self, now: float) -> bool:
        """Bring every memory tier below its limit. Returns `is_full`."""
        hot, warm = self._store.hot, self._packed.warm
        policy, room = hot.policy, hot.capacity - self._index_in_hot
        admission = self.retention.admission
        while policy.size_bytes > room and (row := policy.victim()):
            victim = hot.entry(row)
            slot = slot_of(victim.key)
            if admission and policy.is_new(row) and not admission.admits(victim.key):
                self._leave_out(victim, slot, now)
            else:
                self.demote(victim, slot, now)
        capacity = warm.capacity  # which a failed demotion may just have lowered
        excess = warm.blocks.size_bytes + self._index_in_warm - capacity + capacity // LEAVING_SHARE
        if excess <= 0 and not self._packed.leaving.size_bytes:
            return False
        self._writer.write(excess, now)
        if COLD in self._tier_health.writable:
            self.backpressure.lend(self._overflow - self.backpressure.lent_bytes)
        self._drop_overflow(self.backpressure.lent_bytes, now)
        return self.is_full

    def evict(self, place: int, now: float) -> None:
        """Enforce a lowered limit. The disk enforces its own with the next write."""
        if place != COLD:
            self._charge_index()
            self.make_room(now)
        if place == WARM:
            self._drop_overflow(0, now)

    def _charge_index(self) -> None:
        hot = self._store.hot
        left = max(0, self._index_bytes - FREE_INDEX_BYTES)
        self._index_in_warm = min(left, int(self._packed.warm.capacity * WARM_INDEX_SHARE))
        left -= self._index_in_warm
        self._index_in_hot = min(left, int(hot.capacity * HOT_INDEX_SHARE))
        self._index_beyond = left - self._index_in_hot
        self._index_in_hot += min(hot.spare_bytes, int(hot.capacity * HOT_SPARE_SHARE))

    def demote(self, entry: Entry, slot: int, now: float) -> bool:
        """Move an entry out of hot; False if no tier takes it."""
        store = self._store
        if not store.is_visible(entry, slot, now) and store.clean(entry, slot, now):
            return True
        store.directory.remove(entry.key, slot)
        value = store.hot.read(entry)
        if isinstance(value, Failure):
            self._tier_health.failed(HOT, value, now)
        elif self.pack(entry.record, slot, now):
            self.demoted += 1
            return True
        self.dropped += 1
        self._packed.lose(entry.key, slot, now)
        return False

    def _leave_out(self, entry: Entry, slot: int, now: float) -> None:
        """Drop an entry that was not admitted. Only the owner sees reads, so only it decides."""
        if not self._store.directory.owned[slot] or not self._store.is_visible(entry, slot, now):
            self.demote(entry, slot, now)
            return
        self._store.directory.remove(entry.key, slot)
        self.not_admitted += 1
        if self._replicas.is_on:
            self._replicas.drop(slot, entry.key)

    def pack(self, record: Record, slot: int, now: float) -> bool:
        """Store an entry for an absent key below hot; False if no tier accepts it."""
        for place in self._tier_health.writable:
            if place == WARM and self.put_warm(record, slot, now):
                return True
            if place == COLD and self._put_leaving(record, slot):
                return True
        return False

    def put_warm(self, record: Record, slot: int, now: float) -> bool:
        """Store an entry for an absent key in warm; False if warm rejects it."""
        packed = self._packed
        failure = packed.add(record, slot, packed.warm)
        if failure is None:
            return True
        again = partial(packed.add, record, slot, packed.warm)
        return self.try_again(WARM, again, failure, now) is None

    def _put_leaving(self, record: Record, slot: int) -> bool:
        """Send an entry to disk, bypassing warm; False if it is too large or the queue is full."""
        leaving, lent = self._packed.leaving, self.backpressure.lent_bytes
        if len(record.value) > self._packed.disk.largest:
            return False
        has_room = leaving.size_bytes <= MOST_LEAVING_BYTES + lent
        if has_room:
            self._packed.add(record, slot, leaving)
        self._is_leaving_full = leaving.size_bytes > FULL_LEAVING_BYTES
        if has_room and self._is_leaving_full:
            self.backpressure.lend(len(record.key) + len(record.value) + OPEN_OVERHEAD)
        return has_room

    def try_again(
        self, place: int, store: Callable[[], Failure | None], failure: Failure, now: float
    ) -> Failure | None:
        """Handle a failed store in hot or warm, retrying as long as recovery makes room. Return the
        last failure, None if the value was stored. Terminates because shrinks are rate-limited."""
        while self._recovery.failed(place, failure, now, MEMORY_WRITE) is Strategy.REALLOCATE:
            again = store()
            if again is None:
                self._recovery.succeeded(place, True, now)
                return None
            failure = again
        return failure

    @property
    def _overflow(self) -> int:
        """By how many bytes warm is above its limit; negative below it."""
        warm = self._packed.warm
        return warm.blocks.size_bytes + self._index_in_warm - warm.capacity

    def _drop_overflow(self, allowed_bytes: int, now: float) -> None:
        warm = self._packed.warm
        while warm.size_bytes and self._overflow > allowed_bytes:
            number, count = warm.blocks.drop_oldest()
            if COLD in self._tier_health.writable:
                self.outrun += count
            else:
                self.dropped += count
            self._packed.lost.add([number], now)

    # --- writers that are faster than the disk ----------------------------------------------------

    @property
    def is_full(self) -> bool:
        """Whether memory is full of blocks that the disk has not taken yet."""
        is_above = self._overflow > -(self._packed.warm.capacity // FULL_SHARE)
        return (is_above or self._is_leaving_full) and COLD in self._tier_health.writable

    def tick(self, now: float) -> None:
        self.retention.tick()
        self._charge_index()
        self._is_leaving_full &= self._packed.leaving.size_bytes > FULL_LEAVING_BYTES
        is_full = self.make_room(now)
        if not self.backpressure.is_idle:
            self.backpressure.release(is_full, now)
            self._drop_overflow(self.backpressure.lent_bytes, now)

    # --- up -------------------------------------------------------------------------------------

    def promote(self, key: bytes, slot: int, found: Found, now: float) -> bool:
        """Move an entry up to hot; False if hot does not take it."""
        store = self._store
        if HOT not in self._tier_health.writable or len(found.value) > store.hot.largest:
            return False
        store.directory.remove(key, slot)  # an entry that hot has lost
        failure = store.put_hot(found.record(key), slot, proven=True)
        if failure is not None:
            self._recovery.failed(HOT, failure, now, MEMORY_WRITE)
            return False
        self._packed.forget(key, slot)
        self.promoted += 1
        self.make_room(now)
        return True
