"""Decides which tier stores an entry, and moves entries down when a tier is full, or up when read.

The tiers are hot (plain memory), warm (compressed memory) and cold (disk). GONE stands for no tier.

    new --> hot --packed--> warm --whole blocks--> cold --the oldest blocks--> evicted
             ^---------- read again and again -------'

A persistent entry skips warm and the log, as long as the ledger takes it.
If no lower tier takes an entry, it is dropped, and its slot is incomplete.
A client's write must be within the `largest` of some tier. An entry that the cluster has already
accepted may exceed that of the disk, if the disk has room for it.
The index of the packed entries is charged to the memory tiers: first to warm, then to hot.

Writers may outrun a disk, this node's or a replica's:

    blocks wait for the disk --> answers wait, until it catches up or half the call's time is up
    they fill half of the disk's queue --> writes are refused, and their clients try again
    they overflow it --> blocks are dropped

The size of that queue is `MemoryBudget.disk_queue_bytes`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import Pressure
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.failures import Failure
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.tier_index import (
    COLD,
    GONE,
    HOT,
    REMOTE,
    WARM,
    TierIndex,
)
from tiercluster.node.failover.recovery import MEMORY_WRITE, Recovery
from tiercluster.node.failover.recovery_table import Strategy
from tiercluster.node.failover.tier_health import NOT_LIVE
from tiercluster.node.store.changes import Batch, Replication
from tiercluster.node.store.ledger.ledger_table import MAX_LAG_BYTES
from tiercluster.node.store.ledger.worths import worth_of
from tiercluster.node.store.tiers.entry import Entry
from tiercluster.node.store.tiers.eviction import PINNED_LIMIT_DIVISOR, WORK_PIN_QUEUE
from tiercluster.values.encodings import PERSISTENT

from .block_writer import BlockWriter
from .clears import MAX_TOMBSTONES
from .cold_queue import ColdQueue
from .entry_store import EntryStore, Found
from .retention import Retention, pin_queue_for

# Above capacity - capacity / WARM_BUFFER_DIVISOR warm begins to move blocks to disk.
WARM_BUFFER_DIVISOR = 8
WARM_FULL_DIVISOR = 16  # above capacity - capacity / WARM_FULL_DIVISOR writers wait for the disk
MAX_QUEUED_FOR_DISK_BYTES = 12 * 2**20  # they also wait above this much bypassing warm
# A node is BEHIND, or FULL, when its backlog exceeds 1 / n of the memory for the disk's queue.
BEHIND_DIVISOR = 8
FULL_DIVISOR = 2
MAX_DEMOTED = 250  # between two ticks; then writers wait for the next
DEMOTION_US = 50  # the estimated work of one demotion
DEMOTED_BYTES = 8192  # this many bytes of a value count as one more demotion
FREE_INDEX_BYTES = 2**19  # roughly the size of an empty index
INDEX_SHARE = 0.75  # the most that each memory tier gives up for the index
HOT_SPARE_SHARE = 0.25  # the most that hot is charged for unused positions
# A claimed value above 1 / MAX_CLAIMED_DIVISOR of the hot tier is not pinned.
MAX_CLAIMED_DIVISOR = 4 * PINNED_LIMIT_DIVISOR

# How far the warm tier may overflow while the disk is out of service. This covers the blocks that
# may have been on their way to the disk.
LENT_WHILE_OUT_BYTES = 32 * 2**20
MAX_WAIT_S = 1.0  # for a writer without a deadline


class _HeldWriter(NamedTuple):
    """A write whose answer is delayed; see `Tiering.hold_writer`."""

    answer_by: float
    is_blocked: Callable[[], bool]
    send_answer: Callable[[], None]


@dataclass(kw_only=True, eq=False, repr=False)
class Tiering(Job):
    """Places entries in tiers, enforces the tiers' sizes, and slows writers that outrun the disk.

    Attributes:
        held_writers: The answers that wait for room; see `hold_writer`.
        demoted: Counts the entries moved out of hot.
        promoted: Counts the entries moved up to hot.
        was_full: The last result of `make_room`.
    """

    store: EntryStore
    block_writer: BlockWriter
    cold_queue: ColdQueue
    recovery: Recovery
    sender: Replication

    def __post_init__(self) -> None:
        self._packed = self.store.packed
        self._tier_health = self.store.tier_health
        self._queue_bytes = self.store.memory.disk_queue_bytes
        self.held_writers: list[_HeldWriter] = []  # writes whose answers wait for the disks
        self.retention = Retention(self.store)

        # The indexes of the lower tiers take memory, which is deducted from the capacity of the hot
        # and warm tiers. These are the bytes deducted from each, and those that fit in neither.
        self._index_in_hot = 0
        self._index_in_warm = 0
        self._index_excess_bytes = 0

        self.demoted = 0  # the number of entries moved down from the hot tier
        self.promoted = 0  # the number of entries moved up to the hot tier
        self.was_full = False  # the last result of `make_room`
        self.is_disk_silent = False  # if so, a writer gains nothing by waiting for the disk
        self._demotions_left = MAX_DEMOTED  # how many more entries may move down before a tick

    def counters(self) -> Counters:
        """Return the metrics of moves, evictions and the index, as pairs of a name and a value."""
        return (
            ("demoted", self.demoted),
            ("promoted", self.promoted),
            *self.store.removed_counts.items(),
            ("index_bytes", self._index_bytes),
            ("index_excess_bytes", self._index_excess_bytes),
        )

    @property
    def _index_bytes(self) -> int:
        """The memory taken by the indexes of all entries outside the hot tier."""
        store = self.store
        log_bytes = self._packed.index.size_bytes + store.log.table_bytes
        log_bytes += self._packed.waiting.size_bytes
        ranked_bytes = store.ledger_index.size_bytes + store.parts.size_bytes
        return log_bytes + ranked_bytes + self.retention.size_bytes

    @property
    def room_bytes(self) -> tuple[int, int]:
        """The capacities of the hot and warm tiers, each less its share of the index's memory."""
        hot = self.store.hot
        warm = self._packed.warm
        return hot.capacity - self._index_in_hot, warm.capacity - self._index_in_warm

    def _charge_index_to_tiers(self) -> None:
        """Charge the index's memory to the warm tier first, and the remainder to the hot tier."""
        hot = self.store.hot
        uncharged_bytes = max(0, self._index_bytes - FREE_INDEX_BYTES)
        self._index_in_warm = min(uncharged_bytes, int(self._packed.warm.capacity * INDEX_SHARE))
        uncharged_bytes -= self._index_in_warm

        max_in_hot_bytes = int(hot.capacity * INDEX_SHARE)
        spare_bytes = min(hot.spare_bytes, int(hot.capacity * HOT_SPARE_SHARE))
        self._index_in_hot = min(uncharged_bytes + spare_bytes, max_in_hot_bytes)
        self._index_excess_bytes = max(uncharged_bytes - max_in_hot_bytes, 0)

    def spend(self, work_us: int) -> None:
        """Deduct a request's microseconds of work from this tick's budget for demoting entries.

        That budget limits how many entries are moved out of the hot tier before the next tick.
        """
        self._demotions_left = max(self._demotions_left - work_us // DEMOTION_US, 0)

    def tick(self, now: float) -> None:
        self.is_disk_silent = self.cold_queue.is_silent(now)
        self._demotions_left = MAX_DEMOTED
        self.rebalance(now)

    @property
    def is_busy(self) -> bool:
        return bool(self.held_writers) or self.is_overfull

    def is_ready(self, now: float) -> bool:
        return self.is_overfull

    def rebalance(self, now: float) -> None:
        """Enforce the memory tiers' size limits, and answer the delayed writes that may go on."""
        self.retention.tick()
        self._charge_index_to_tiers()
        self.make_room(now)

        held_writers, self.held_writers = self.held_writers, []
        for writer in held_writers:
            if now < writer.answer_by and writer.is_blocked():
                self.held_writers.append(writer)
            else:
                writer.send_answer()

    # --- new entries ------------------------------------------------------------------------------

    def put_in_hot(self, batch: Batch) -> bool:
        """Store all of these entries in the hot tier, or change nothing and return False.

        After False, the caller must store each entry with `place`.
        """
        store = self.store
        if store.parts.unfinished_uploads:
            store.parts.note_entries(batch.keys, batch.flags, batch.values)

        is_hot_healthy = HOT in self._tier_health.writable and not store.hot.faults.is_on
        return is_hot_healthy and store.put_hot(batch) is None

    def place(self, record: Record, slot: int, expires: float, now: float) -> TierIndex:
        """Store an entry in the fastest tier that takes it.

        Returns:
            That tier, or GONE if none took the entry. The key's old value is gone either way.
        """
        if self.put_in_hot(Batch.of(record, slot, expires)):
            return HOT

        self.store.forget(record.key, slot)
        tier_index = self._put_in_first_tier(record, slot, expires, now, (HOT, WARM, COLD))
        if self.store.accounts and tier_index in (WARM, COLD):
            self.store.accounts.charge((record.key,), (record.value,))
        return tier_index

    def place_client_write(
        self, record: Record, slot: int, expires: float, now: float
    ) -> TierIndex:
        """Store a client's write in the fastest tier that takes it.

        Returns:
            The tier, GONE if none took the entry, or REMOTE if the disk is out of service and the
            replicas alone will keep it.
        """
        store = self.store
        value_bytes = len(record.value)
        needs_disk = value_bytes > max(store.hot.largest, self._packed.warm.largest)
        is_too_large_for_all_tiers = needs_disk and value_bytes > store.budget.largest
        if is_too_large_for_all_tiers:
            store.forget(record.key, slot)  # the key's old value must not be served any more
            return GONE

        tier_index = self.place(record, slot, expires, now)
        if tier_index != GONE or store.is_disk_writable:
            return tier_index

        # No tier here took the entry. The write still succeeds if a replica can store it.
        if not self.sender.can_keep(slot, needs_disk):
            return GONE
        store.note_dropped(slot, now)
        return REMOTE

    def place_copy(self, record: Record, slot: int, expires: float, now: float) -> None:
        """Store a copy of another node's entry, and record a loss if no tier takes it."""
        if self.place(record, slot, expires, now) == GONE:
            self._record_dropped(record, slot, now)

    def _record_dropped(self, record: Record, slot: int, now: float) -> None:
        """Record that no tier took an entry. It is backfilled later, unless it is too large."""
        if COLD in self._tier_health.writable and not self._fits_disk(record):
            self.store.note_dropped_oversized(slot)
        else:
            self.store.note_dropped(slot, now)

    def _fits_disk(self, record: Record) -> bool:
        """Return whether the disk takes the entry. An oversized one must not displace others."""
        log = self.store.log
        budget = self.store.budget
        value_bytes = len(record.value)
        return value_bytes <= budget.largest or log.has_room(
            self._packed.queued_for_disk.size_bytes + value_bytes
        )

    # --- down -------------------------------------------------------------------------------------

    def make_room(self, now: float) -> bool:
        """Demote entries, and start disk writes, to bring the memory tiers within their limits.

        The result says whether memory is still full (`is_full`), so that writers should wait.
        """
        store = self.store
        queued_for_disk = self._packed.queued_for_disk
        hot = store.hot
        admission = self.retention.admission
        policy = hot.policy

        # Hot path: this runs after every write, so both steps are written out in one function.
        # First, move entries out of the hot tier until it is within its limit.
        hot_limit_bytes = hot.capacity - self._index_in_hot
        while policy.size_bytes > hot_limit_bytes and self._demotions_left:
            position = policy.victim()
            if not position:
                break

            # Only so many entries may move between two ticks, and a large value counts as several.
            victim = hot.entry(position)
            demotion_cost = 1 + len(victim.value) // DEMOTED_BYTES
            self._demotions_left = max(self._demotions_left - demotion_cost, 0)

            # There are three cases. An entry that others depend on, such as a manifest, is pinned
            # and stays. A new entry that the full disk does not admit is evicted, if possible. Any
            # other entry moves down a tier.
            slot = slot_of(victim.key)
            pin_queue = pin_queue_for(victim.key, victim.flags, victim.value)
            may_be_pinned = pin_queue and position not in policy.pinned
            if may_be_pinned and store.is_visible(victim.key, slot, now):
                policy.pin(position, pin_queue)
            elif admission and policy.is_new(position) and not admission.admits(victim.key):
                self._evict_or_demote(victim, slot, now)
            else:
                self.demote(victim, slot, now)

        # Second, move blocks from memory to the disk, and drop those that cannot wait any longer.
        warm_excess_bytes = self._warm_excess_bytes(WARM_BUFFER_DIVISOR)
        if warm_excess_bytes <= 0 and not queued_for_disk.size_bytes:
            self.was_full = self.is_overfull
            return self.was_full

        if COLD in self._tier_health.writable:
            self.block_writer.write(warm_excess_bytes, now)
            self._drop_overflow(self._queue_bytes, "dropped_disk_too_slow")
        else:
            # The disk takes no writes, so drop the warm tier's overflow and the disk's queue.
            # A disk that still has entries may return. Until then, allow some overflow, or else
            # copies from other nodes could push out entries that only this node has.
            allowed_bytes = LENT_WHILE_OUT_BYTES if store.count(COLD) else 0
            self._drop_overflow(allowed_bytes, "dropped")
            dropped_count = self._packed.drop(queued_for_disk, queued_for_disk.by_number)
            store.record_loss(None, "dropped", dropped_count)

        self.was_full = self.is_full
        return self.was_full

    def evict(self, tier_index: TierIndex, now: float) -> None:
        """Shrink a memory tier whose size limit was lowered. The disk shrinks at its next write."""
        if tier_index != COLD:
            self._charge_index_to_tiers()
            self.make_room(now)
        if tier_index == WARM:
            self._drop_overflow(0, "dropped")

    def _warm_excess_bytes(self, reserve_divisor: int = 0) -> int:
        """Return the bytes by which the warm tier exceeds its limit; negative if it is below.

        A nonzero ``reserve_divisor`` first lowers the limit by 1 / n of the tier's capacity.
        """
        warm = self._packed.warm
        reserve_bytes = warm.capacity // reserve_divisor if reserve_divisor else 0
        return warm.blocks.size_bytes + self._index_in_warm - warm.capacity + reserve_bytes

    def _drop_overflow(self, allowed_bytes: int, reason: str) -> None:
        """Drop the warm tier's oldest blocks until it is at most ``allowed_bytes`` over its limit.

        Their live entries are counted as lost, under ``reason``.
        """
        blocks = self._packed.warm.blocks
        dropped_count = 0
        while blocks.size_bytes and self._warm_excess_bytes() > allowed_bytes:
            dropped_count += self._packed.drop(blocks, (blocks.first,))
        self.store.record_loss(None, reason, dropped_count)

    def demote(self, entry: Entry, slot: int, now: float) -> bool:
        """Move an entry from the hot tier to a lower tier. Return False if the entry is lost."""
        store = self.store
        if not store.is_visible(entry.key, slot, now):
            was_invalid = store.remove_if_invalid(entry.key, slot, now)
            if was_invalid:
                return True  # nothing of value is lost

        store.hot_index.remove(entry.key, slot)
        value = store.hot.read(entry)
        if isinstance(value, Failure):
            self._tier_health.failed(HOT, value, now)
            store.record_loss((slot,), "unreadable")
            return False
        if self._tier_health.live[HOT] == NOT_LIVE:  # the hot tier is out of service
            store.record_loss((slot,), "unreadable")
            return False

        is_moved = self.move(entry.record, slot, entry.expires, now)
        if is_moved:
            self.demoted += 1
        return is_moved

    def _evict_or_demote(self, entry: Entry, slot: int, now: float) -> None:
        """Get rid of a hot-tier entry that is not worth any space on the full disk.

        Normally the key's owner evicts the entry, and tells the replicas to do so too. If the entry
        must be kept, it is moved to a lower tier (demoted) after all.
        """
        store = self.store
        must_keep = (
            entry.flags & PERSISTENT
            # A replica does not see the reads, so it cannot judge the entry.
            or not store.owned[slot]
            # If this disk is short of space, the replicas may still have room for the entry.
            or (self.sender.has_replicas and store.budget.is_short_of_space)
        )
        if must_keep or not store.is_visible(entry.key, slot, now):
            self.demote(entry, slot, now)
            return

        store.hot_index.remove(entry.key, slot)
        store.removed_counts["not_admitted"] += 1
        if self.sender.has_replicas:
            self.sender.drop(slot, entry.key)

    def move(
        self,
        record: Record,
        slot: int,
        expires: float,
        now: float,
        to: Sequence[TierIndex] | None = None,
    ) -> bool:
        """Store an entry that has left its tier in a lower one. Return False if none takes it."""
        target_tiers = to or (WARM, COLD)
        is_moved = self._put_in_first_tier(record, slot, expires, now, target_tiers) != GONE
        if not is_moved:
            self._record_dropped(record, slot, now)
            if record.flags & PERSISTENT:
                self.store.note_lost_without_row(record.key, slot, worth_of(record), expires)
        return is_moved

    def _put_in_first_tier(
        self,
        record: Record,
        slot: int,
        expires: float,
        now: float,
        tier_indexes: Sequence[TierIndex],
    ) -> TierIndex:
        """Store an entry in the first of these tiers that takes it. No tier may have its key yet.

        Returns:
            That tier, or GONE.
        """
        should_try_ledger = record.flags & PERSISTENT
        for tier_index in tier_indexes:
            # Below the hot tier, a persistent entry belongs in the ledger, a database on the disk.
            if should_try_ledger and tier_index != HOT:
                if self.store.ledger_index.persist(record, slot, expires, is_in_hot=False):
                    return COLD
                should_try_ledger = False

            is_writable = tier_index in self._tier_health.writable
            if is_writable and self._put_in_tier(tier_index, record, slot, expires, now):
                return tier_index
        return GONE

    def _put_in_tier(
        self, tier_index: TierIndex, record: Record, slot: int, expires: float, now: float
    ) -> bool:
        """Store an entry in the given tier, and return whether the tier took it."""
        if tier_index == COLD:
            is_queue_full = self._packed.queued_for_disk.size_bytes >= self._queue_bytes
            if is_queue_full or not self._fits_disk(record):
                return False
            failure = self._packed.add(record, slot, expires, is_for_disk=True)
            return failure is None

        # If a memory tier fails for lack of memory, recovery shrinks it (REALLOCATE), and the write
        # is tried again. The loop ends because a tier may shrink only so often.
        failure = self._try_memory_tier(tier_index, record, slot, expires)
        while failure is not None:
            strategy = self.recovery.failed(tier_index, failure, now, MEMORY_WRITE)
            if strategy is not Strategy.REALLOCATE:
                return False
            failure = self._try_memory_tier(tier_index, record, slot, expires)
            if failure is None:
                self.recovery.succeeded(tier_index, is_write=True, now=now)
        return True

    def _try_memory_tier(
        self, tier_index: TierIndex, record: Record, slot: int, expires: float
    ) -> Failure | None:
        """Try once to store an entry in the hot or warm tier. Return the failure, if any."""
        if tier_index == HOT:
            return self.store.put_hot(Batch.of(record, slot, expires))
        return self._packed.add(record, slot, expires)

    # --- writers that are faster than the disk ----------------------------------------------------

    def hold_writer(
        self, is_blocked: Callable[[], bool], then: Callable[[], None], deadline: float, now: float
    ) -> None:
        """Delay the answer to a write, to slow down a client that is faster than the disk.

        The callback ``then`` is called once ``is_blocked`` returns False, but at the latest halfway
        to the deadline, or after MAX_WAIT_S if the deadline is 0.
        """
        answer_by = (now + deadline) / 2 if deadline else now + MAX_WAIT_S
        self.held_writers.append(_HeldWriter(answer_by, is_blocked, then))

    @property
    def is_full(self) -> bool:
        """Whether memory is full of entries that the next tier has not taken yet."""
        disk_bound_bytes = self._packed.queued_for_disk.size_bytes
        is_waiting_for_disk = (
            disk_bound_bytes > MAX_QUEUED_FOR_DISK_BYTES
            or self._warm_excess_bytes(WARM_FULL_DIVISOR) > 0
        )
        return (is_waiting_for_disk and COLD in self._tier_health.writable) or self.is_overfull

    @property
    def is_overfull(self) -> bool:
        """Whether the hot tier is above its limit, and this tick's demotions are used up.

        Demotions are limited per tick, because one large value may displace thousands of entries.
        """
        return not self._demotions_left and self.store.hot.size_bytes > self.room_bytes[HOT]

    @property
    def pressure(self) -> int:
        """The `Pressure` flags with which this node asks writers and peers to slow down.

        When writes come faster than the disk takes them, entries queue up in memory. The node is
        then first BUSY, then BEHIND (answers are delayed), and finally FULL (writes are refused).
        """
        flags = 0
        if self.store.tombstones.weight >= 2 * MAX_TOMBSTONES:
            flags |= Pressure.TOMBSTONES  # too many prefix deletes are unfinished

        # The backlog is the data that waits in memory to move down a tier. Begin with the amount by
        # which the hot tier exceeds its limit.
        backlog_bytes = 0
        if self.is_overfull:
            backlog_bytes = self.store.hot.size_bytes - self.room_bytes[HOT]
        ledger = self.store.ledger_index
        is_ledger_lagging = ledger.pending_bytes > MAX_LAG_BYTES and ledger.is_open
        if backlog_bytes > 0 or is_ledger_lagging:
            flags |= Pressure.BUSY

        # Add the compressed blocks that wait for the disk, in the warm tier or in the disk's queue.
        if COLD in self._tier_health.writable:
            warm_excess_bytes = self._warm_excess_bytes(WARM_BUFFER_DIVISOR)
            queued_bytes = self._packed.queued_for_disk.size_bytes
            if warm_excess_bytes > 0 or queued_bytes:
                # The node is busy once either of these two buffers is over a quarter full.
                warm_buffer_bytes = self._packed.warm.capacity // WARM_BUFFER_DIVISOR
                is_warm_buffer_filling = 4 * warm_excess_bytes > warm_buffer_bytes
                if is_warm_buffer_filling or 4 * queued_bytes > MAX_QUEUED_FOR_DISK_BYTES:
                    flags |= Pressure.BUSY
                backlog_bytes += max(0, self._warm_excess_bytes()) + queued_bytes
        elif not self._takes_backfills_without_disk:
            flags |= Pressure.NO_ROOM  # the disk takes no writes, and memory cannot replace it

        if backlog_bytes > self._queue_bytes // BEHIND_DIVISOR and not self.is_disk_silent:
            flags |= Pressure.BEHIND
        if backlog_bytes > self._queue_bytes // FULL_DIVISOR:
            flags |= Pressure.FULL
        return flags

    @property
    def _takes_backfills_without_disk(self) -> bool:
        """Whether to fetch missing entries from peers while the disk takes no writes."""
        store = self.store
        health = self._tier_health
        # If the disk has failed, wait until it returns or other nodes take over its entries.
        # Fetching those entries into memory would be wasted:
        # 1. The fetched entries replace those on the disk.
        # 2. Memory is small, so most of them are evicted.
        # 3. They have to be fetched again when the disk returns.
        has_entries_on_failed_disk = health.live[COLD] == NOT_LIVE and store.count(COLD)
        if health.are_copies_kept and has_entries_on_failed_disk:
            return False

        # Once the disk is excluded, other nodes store its entries, and nobody depends on this node.
        # So if memory has already been too small for some entries, do not fetch them again.
        has_dropped_entries = bool(store.completeness.postponed)
        if health.is_disk_excluded and has_dropped_entries:
            return False

        return self._has_memory_room()

    def _has_memory_room(self, size_bytes: int = 0) -> bool:
        """Return whether a memory tier is under half full, and so can take a copied entry.

        The other half is reserved for clients' writes, and for copies that are already in transit.
        """
        writable = self._tier_health.writable
        warm = self._packed.warm
        if HOT in writable and 2 * self.store.hot.size_bytes < self.room_bytes[HOT]:
            return True

        is_warm_under_half_full = self._warm_excess_bytes(reserve_divisor=2) < 0
        return WARM in writable and is_warm_under_half_full and size_bytes <= warm.largest

    # --- up ---------------------------------------------------------------------------------------

    def promote(self, key: bytes, slot: int, found: Found, now: float) -> None:
        """Move an entry up to the hot tier, if it fits and there is room for what it displaces."""
        if not self.is_full:
            self._move_up(key, slot, found, now)

    def pin_claimed(self, key: bytes, slot: int, found: Found, now: float) -> None:
        """Protect an entry from eviction in the hot tier while a client recomputes its value."""
        store = self.store
        if len(found.value) * MAX_CLAIMED_DIVISOR > store.hot.capacity:
            return  # too large to pin

        if found.tier_index != HOT:
            self._move_up(key, slot, found, now)
        position = store.hot_index.positions[slot].get(key)
        if position:
            store.hot.policy.pin(position, WORK_PIN_QUEUE)

    def _move_up(self, key: bytes, slot: int, found: Found, now: float) -> None:
        """Move an entry to the hot tier, unless it does not fit or the key is already there."""
        store = self.store
        hot = self.store.hot
        writable = self._tier_health.writable
        if HOT not in writable or len(found.value) > hot.largest:
            return

        # The entry will push others out of the hot tier, and those need somewhere to go.
        has_room_for_displaced = COLD in writable or self._has_memory_room(hot.largest)
        if not has_room_for_displaced:
            return

        if key in store.hot_index.positions[slot]:
            was_invalid = store.remove_if_invalid(key, slot, now)
            if not was_invalid:
                return

        batch = Batch.of(found.record(key), slot, found.expires)
        failure = store.put_hot(batch, is_promotion=True)
        if failure:
            self.recovery.failed(HOT, failure, now, MEMORY_WRITE)
            return

        self.promoted += 1
        self.make_room(now)
