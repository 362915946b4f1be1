"""Indexes the persistent entries (rows of an on-disk database), and queues changes for a commit.

A slot is suspended while its hidden rows wait to be compared with a log of the keys that have
changed.

    new --> pending, in memory --a commit--> on disk --changed, expired or evicted--> gone

A persistent entry lives in the ledger, which is part of the cold tier. The hot tier may have a *hot
copy*, which is dropped instead of being demoted. While the ledger takes no rows, persistent entries
move through the tiers like others, and are unpersisted until their rows are added.

Invariant I8: no answer shows a change while a valid ledger still has the value before it. So a row
leaves the index only after the disk has removed it, or by a change that makes its key dirty until
the next commit. Answers about dirty keys are held back (`writer.py`).

A new process loads the index a few slots at a time. Changes to the slots that are still *unloaded*
are *deferred*.

A slot in ``wanted_slots`` or ``deferred_changes`` is always in ``unloaded_slots``, and one in
``restoring_slots`` is always in ``suspended_slots``. See
docs/internals/protocol.md#the-state-of-a-slot.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from math import ceil

from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.common.blocks import MAX_ENTRIES, Record
from tiercluster.node.common.tier_index import COLD, TierIndex
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES, KeyHashes
from tiercluster.node.store.tables.missing import Missing
from tiercluster.node.store.tables.packed_index import (
    Leaf,
    LeafMatches,
    PackedIndex,
    StemFilter,
    size_class_of,
)
from tiercluster.node.store.tiers.cold import DiskBudget
from tiercluster.node.store.tiers.entry import UNCHECKED
from tiercluster.node.store.tiers.warm import Numbers
from tiercluster.operations.ranking import LAST, TOKEN_PRIORITY, Rank
from tiercluster.operations.selectors import prefix_of, selects
from tiercluster.tiermap import Loss
from tiercluster.values.envelopes import is_manifest
from tiercluster.values.keys import is_bookkeeping, is_token

from .batches import MANIFEST_BIT, ROW_BITS, ROW_MASK, FoundLedger, Put, SlotRows
from .pace import RemovalPace
from .suspended import Baseline, ChangedKeys, Suspension
from .worths import ROW_BYTES, RowWorths, gain_of_worth, hits_of_worth, with_hits, worth_of

MAX_PENDING_BYTES = 16 * 2**20  # further entries stay unpersisted
MAX_LAG_BYTES = MAX_PENDING_BYTES // 2  # above this, writers of new keys and backfills wait
MAX_UNPERSISTED = 2**20  # keys; further entries are not persistent until they leave hot
MAX_DEFERRED = 2**18  # keys; then the slots that are not read back yet are given up
MAX_TOO_LARGE = 8192  # keys between two ticks; the other holders do not hear of further ones
# Rows whose reads wait for the next commit; further ones keep their priorities.
MAX_READ_ROWS = 8192
PENDING_OVERHEAD_BYTES = 400  # of memory for a pending entry, beside its key and value
ROW_OVERHEAD_BYTES = 120  # of the disk for a row, beside its key and value
ROW_LOG_BYTES = 6 * 4096  # of SQLite's log for a new row: its pages, and those of a row that goes
MIN_ROWS = 16  # see `max_rows`
KEY_BYTES = 110  # of memory for a copy or an unpersisted key

# The last bits of a row's number say how large it is at most: 512 B, 2 KiB, and so on to 8 MiB.
_SIZE_BITS = 3
_SMALLEST_BITS = 9
_SIZE_MASK = (1 << _SIZE_BITS) - 1


def _row_id(slot: int, location: int) -> int:
    """Return the id of a row, given its slot and its location field in the index."""
    return slot << ROW_BITS | _row_number(location)


def _row_number(id_or_location: int) -> int:
    """Return a row's number, which is in the low bits of both its id and its location field."""
    return id_or_location & ROW_MASK


def _max_row_bytes(row_id: int) -> int:
    """Return the most bytes that a row can have, according to the size class in its id."""
    return 1 << (_SMALLEST_BITS + 2 * (row_id & _SIZE_MASK))


def address_of_row(id: int) -> int:
    """Convert a row id to the address by which reads locate entries.

    The address is negative, which tells it from that of an entry in a compressed block.
    """
    return -id * MAX_ENTRIES


def row_id_at(address: int) -> int:
    """Convert an address back to a row id. This is the inverse of `address_of_row`."""
    return -address // MAX_ENTRIES


@dataclass(slots=True)
class ClearedRows:
    """Rows of a cleared namespace that have left the index, but are still on the disk.

    Attributes:
        released_count: How many of the leaf's first rows are already queued for deletion.
    """

    slot: int
    leaf: Leaf
    released_count: int = 0

    @property
    def is_released(self) -> bool:
        return self.released_count == len(self.leaf.locations)


@dataclass(slots=True)
class LedgerKeys:
    """Tells which keys the ledger may contain.

    These are the keys in ``index``, and any key in the slots that are still ``unloaded_slots``.
    """

    index: PackedIndex
    unloaded_slots: set[int] = field(default_factory=set)
    leftover_bytes: int = 0  # the disk space that a discarded ledger's files may still take

    def may_have(self, key: bytes, slot: int) -> bool:
        return slot in self.unloaded_slots or self.index.find(key, slot) is not None

    def may_have_any(self, key_hashes: range, slots: Iterable[int]) -> bool:
        """Return whether any of these slots may have a row in this range of key hashes."""
        return any(
            slot in self.unloaded_slots or any(self.index.entries(slot, key_hashes))
            for slot in slots
        )


class LedgerTable:
    """The in-memory index of the ledger, and the changes that are not on disk yet.

    Times are in monotonic seconds, except in `Put` and ``pending_expiries``, which use the ledger's
    clock.

    Attributes:
        is_used: Whether this node has had a ledger or a persistent entry. If not, skip all calls.
        is_open: Whether new entries are taken; the writer decides.
        is_evicting: Whether a commit is under way that may remove live rows.
        has_kept_rows: Whether rows were suspended, and none have been discarded since.
        next_commit: The number of the next commit. The next five attributes store, for each item,
            the number of the commit that makes it durable.
        dirty_keys: The keys whose older values the disk may have.
        cleared_selectors: The selectors of the deletes under which the disk may still have values.
        pending_expiries: By id, the new expiry of a row, or None to delete it.
        slots_to_hide: The slots whose rows are to be hidden on the disk.
        rows_to_evict_first: The ids of the extra copies that are to be evicted.
        durable_commit: The number of the last commit that the disk is known to have.
        awaited_commit: The last commit for which another node is delaying its answers.
        suspended_slots: By slot, the suspended rows.
        restoring_slots: Those slots whose rows only wait for `restorer.py`, the most urgent first.
        last_hiding_commit: The last commit that invalidates rows which were discarded without
            knowing their keys.
        last_unsuspend_commit: The first commit that records the latest end of a suspension.
        pending_rows: By id, the rows that the disk may lack.
        pending_hit_counts: By id, the new worth and eviction priority of the rows that were read.
        deferred_changes: The changes to slots whose index is not loaded yet: by slot and key, a new
            expiry, or None for a write or delete.
        wanted_slots: The unloaded slots for which requests wait.
        too_large: The keys, with their slots, that were too large to persist, until the other
            holders are told.
        discarded_rows: The rows that a discarded ledger may still have on disk, until the map has
            invalidated that ledger.
        removal_pace: How many rows the next commit may remove in the background.
        missing: The valuable rows and parts that may have been lost.
        discard_count: Counts how often the ledger was discarded.
        unloaded_slots: The slots whose index has not been read back from the disk yet.
        unpersisted_keys: The persistent keys that still need a row, each with its number of hits.
        last_row: The highest row number given out.
        last_sent_row: The highest row number that the disk may have; at most ``last_row``.
    """

    def __init__(self, budget: DiskBudget, hashes: KeyHashes) -> None:
        """Start without a ledger, the database on disk that has a row for each persistent entry."""
        self._budget = budget
        self._hashes = hashes

        self.is_used = False  # the cluster has had persistent entries
        self.is_open = False  # new rows are accepted
        self.is_evicting = False  # a commit that may evict live rows is under way
        self.has_kept_rows = False  # possibly outdated rows were set aside, and none was discarded
        self.discard_count = 0  # how often the whole ledger has been discarded

        # The highest row number given out, and the highest sent to the disk; 0 before the first.
        self.last_row = 0
        self.last_sent_row = 0

        # The numbers of some commits. They start at 1, so 0 comes before every commit.
        self.next_commit = 1
        self.durable_commit = 0  # the last that the disk is known to have
        self.awaited_commit = 0  # the last for which a peer is waiting
        self.last_hiding_commit = 0  # the last that makes rows invalid without naming their keys
        self.last_unsuspend_commit = 0  # the last that records the end of a check for outdated rows

        # Changed keys and prefix deletes, each with the commit that will make it durable.
        self.dirty_keys: dict[bytes, int] = {}
        self.cleared_selectors: dict[bytes, int] = {}

        # The keys of persistent entries that have no row.
        self.unpersisted_keys: dict[bytes, int] = {}  # waiting for a row; each with its hit count
        self.too_large: dict[bytes, int] = {}  # each with its slot

        # What a discarded ledger may still have on the disk.
        self.discarded_rows: LedgerKeys | None = None

        self.missing = Missing(budget, hashes)  # valuable values that may have been lost
        self.removal_pace = RemovalPace()  # limits the deletes in one commit
        self.counts = Counter[str]()
        self._reset()

    def _reset(self) -> None:
        """Start with an empty index and no queued changes."""
        self._rows = LedgerKeys(PackedIndex(_make_full_range_counter(), self._hashes))
        self.index = self._rows.index
        self.worths = RowWorths(self._budget.ranking)  # each row's size, computing time and hits

        # The keys of the rows that are also in the hot tier, by slot and row id.
        self._hot_copies = defaultdict[int, dict[int, bytes]](dict)
        self._hot_copy_count = 0

        # Changes that wait for the next commit.
        self.pending_rows: dict[int, Put] = {}  # new rows, by id
        self.pending_expiries: dict[int, tuple[int, float | None]] = {}  # id -> (commit, expiry)
        self.slots_to_hide: dict[int, int] = {}  # slot to hide -> commit
        self.rows_to_evict_first: dict[int, int] = {}  # row id -> commit
        # By row id, the row's new worth (which includes its hits) and its eviction priority.
        self.pending_hit_counts: dict[int, tuple[int, float]] = {}

        # The progress of loading the index after a restart.
        self.unloaded_slots = self._rows.unloaded_slots
        self.wanted_slots: set[int] = set()  # unloaded slots for which requests are waiting
        self.deferred_changes = defaultdict[int, dict[bytes, float | None]](dict)  # by slot and key
        self._deferred_count = 0
        self._adopted_row_count = 0

        # The slots whose rows are hidden because this node may have missed writes, and those of
        # them whose unchanged rows are about to be made visible again.
        self.suspended_slots: dict[int, Suspension] = {}
        self.restoring_slots = OrderedDict[int, None]()

        # An empty ledger takes no space, and has nothing to evict.
        self._budget.note_ledger(0)
        self._budget.add_pending(-self.pending_bytes)
        self._budget.ranking.note_lowest_row(LAST)

    def number_commits_from(self, first: int) -> None:
        self.next_commit = first

    def begin_use(self) -> None:
        """Start to track changes, because some node of the cluster has a persistent entry."""
        self.is_used = True

    def set_open(self, *, is_open: bool) -> None:
        self.is_open = is_open

    def adopt(self, found_ledger: FoundLedger, row_count: int, shift_s: float) -> None:
        """Take over the ledger of an earlier process. Its index is loaded later, slot by slot.

        Args:
            found_ledger: What the disk process has found on the disk.
            row_count: The approximate number of rows.
            shift_s: Added to the ledger's times, it gives this process's monotonic times.
        """
        self.is_used = True
        self._adopted_row_count = row_count
        self.index.adopt(leaves={}, shift_s=shift_s)
        self.unloaded_slots.update(range(SLOTS))

        # Continue the earlier process's numbering of rows and commits. Any commit numbers that this
        # process has noted so far are from another sequence, so reset them.
        self.last_row = found_ledger.last_row
        self.last_sent_row = found_ledger.last_row
        self.next_commit = found_ledger.commit + 1
        self.durable_commit = found_ledger.commit
        self.last_hiding_commit = 0
        self.awaited_commit = 0
        self.last_unsuspend_commit = 0

        # Count the ledger's size against the disk's capacity, and restore the state of eviction.
        self._budget.note_ledger(found_ledger.size_bytes)
        self._budget.cover_adopted_content()
        self._budget.ranking.resume(*found_ledger.ranking)
        self._budget.ranking.note_lowest_row(Rank(*found_ledger.lowest))

    def resume(self, durable: int, next_commit: int, slots: Iterable[SlotRows]) -> None:
        """Continue an adopted ledger where an earlier process has left it, with its index."""
        self.durable_commit = durable
        self.next_commit = next_commit
        for rows in slots:
            self.add_loaded_slot(rows)

    def requeue_missed_changes(
        self,
        gaps: Iterable[int],
        expiries: Mapping[int, float | None],
        deferred: Mapping[bytes, float | None],
    ) -> None:
        """Queue the changes that an earlier process could not commit, and saved in a file.

        Args:
            gaps: The slots in which that process may have missed writes. Their rows are hidden.
            expiries: Maps the id of each changed row to its new expiry, or to None if deleted.
            deferred: Maps keys to new expiries or None in the same way. Their row ids were unknown,
                because the index of their slots had not been loaded.
        """
        self.slots_to_hide = dict.fromkeys(gaps, self.next_commit)
        self.pending_expiries = {
            row_id: (self.next_commit, expires) for row_id, expires in expiries.items()
        }

        for key, expires in deferred.items():
            if expires is None:
                self.forget(key, slot_of(key))
            else:
                expires_on_our_clock = expires + self.index.shift_s
                self.set_expiry(key, slot_of(key), expires_on_our_clock)

        # The saved file has already made these changes durable, so no answer has to wait for them.
        self.dirty_keys = {}

    def abandon(self) -> None:
        """Discard the ledger's entries, because its disk was emptied or is no longer trusted."""
        if not self.is_used:
            return

        # Entries that are also in the hot tier survive, and are queued for the next ledger.
        for copies in self._hot_copies.values():
            for row_id, key in copies.items():
                self.persist_later(key)
                self.worths.remove(row_id)

        # The other entries are lost, unless another node turns out to have them.
        self.has_kept_rows = False
        self.missing.note_discarded_ledger(self.index, self.worths)

        # The disk may still have the old rows, which a restart would serve. So keep their index
        # until the cluster has recorded that this ledger is invalid.
        self._rows.leftover_bytes = self._budget.ledger_bytes
        if self.discarded_rows is None:
            self.discarded_rows = self._rows

        self.is_open = False
        self.discard_count += 1
        self.last_hiding_commit = self.next_commit
        self._reset()

    def renumber_rows(self) -> None:
        """Give out row numbers from the start again. Call this only after `abandon`."""
        self.last_row = self.last_sent_row = 0

    def note_invalidated(self) -> None:
        """Stop waiting for the disk to remove old values, because the ledger is now invalid."""
        self.discarded_rows = None
        self.dirty_keys = {}
        self.cleared_selectors = {}
        self.awaited_commit = 0

    @property
    def pending_bytes(self) -> int:
        return self._budget.pending_bytes

    @property
    def max_rows(self) -> int:
        """The most rows that one commit may add, rerank or remove.

        However small a row is, it takes whole pages of SQLite's write-ahead log. A commit for which
        the file system has no room would be repeated, and fail forever.
        """
        if not self._budget.is_short_of_space:
            return ROW_MASK
        return max(self._budget.headroom_bytes // 2 // ROW_LOG_BYTES, MIN_ROWS)

    @property
    def row_count(self) -> int:
        """The number of rows, which is an estimate while the index is being loaded.

        It includes the rows of a `ClearedRows` until they are released.
        """
        return self.worths.count + ceil(self._adopted_row_count * len(self.unloaded_slots) / SLOTS)

    @property
    def count(self) -> int:
        """The number of persistent entries that are not also cached in the hot tier."""
        return self.row_count - self._hot_copy_count if self.is_used else 0

    @property
    def size_bytes(self) -> int:
        """The memory that this table uses, not counting the pending rows."""
        keys = self._hot_copy_count + len(self.unpersisted_keys)
        return self.index.size_bytes + self.worths.count * ROW_BYTES + keys * KEY_BYTES

    # --- reading ----------------------------------------------------------------------------------

    def find(self, key: bytes, slot: int) -> tuple[int, float] | None:
        """Return the id and the expiry of the key's row, or None if it has no row."""
        index_entry = self.index.find(key, slot)
        return (slot << ROW_BITS | index_entry[0], index_entry[1]) if index_entry else None

    def may_have(self, key: bytes, slot: int) -> bool:
        """Return whether a write of the key may replace a row, even an expired one."""
        return self._rows.may_have(key, slot)

    def rows(
        self,
        slot: int,
        key_hashes: range,
        include_hot_copies: bool,
        stems: StemFilter | None = None,
    ) -> Iterator[tuple[int, int, float]]:
        """Yield the key hash, address and expiry of the slot's rows in a range of key hashes.

        Rows that have a copy in the hot tier are skipped unless ``include_hot_copies`` is set.
        """
        for key_hash, number, expires in self.index.entries(slot, key_hashes, stems):
            row_id = slot << ROW_BITS | number
            if include_hot_copies or not self.has_hot_copy(row_id):
                yield key_hash, address_of_row(row_id), expires

    def find_manifests_and_namespace(
        self, namespace: range, slot: int, key_hashes: range
    ) -> Iterator[LeafMatches]:
        """Search a range of a slot's key hashes for manifests, and for the rows of a namespace.

        Each result covers one leaf of the index, and has the key hash, address and expiry of each
        row.
        """
        for picked in self.index.pick(slot, key_hashes, MANIFEST_BIT, namespace):
            rows = (
                (key_hash, address_of_row(slot << ROW_BITS | number), expires)
                for key_hash, number, expires in picked.entries
            )
            yield LeafMatches(picked.first_hash, picked.searched, rows)

    def has_hot_copy(self, id: int) -> bool:
        """Return whether the row has a copy in the hot tier."""
        return id in self._hot_copies.get(id >> ROW_BITS, ())

    def key_of_hot_copy(self, id: int) -> bytes | None:
        """Return the key of a row that has a copy in hot; None for any other row."""
        copies = self._hot_copies.get(id >> ROW_BITS)
        return copies.get(id) if copies else None

    def locate(self, address: int) -> tuple[TierIndex, int, int]:
        """Return a row's tier, its block number for a read (0 if pending), and its maximum size.

        Unlike `PackedEntries.locate`, this never returns GONE: only a read can tell that.
        """
        row_id = row_id_at(address)
        block_number = 0 if row_id in self.pending_rows else -row_id
        return COLD, block_number, _max_row_bytes(row_id)

    def pending_record(self, address: int) -> Record:
        """Return the entry at this address, which must be waiting in memory for its commit."""
        put = self.pending_rows[row_id_at(address)]
        return Record(put.key, put.version, put.flags, put.value)

    def worth(self, key: bytes, slot: int) -> int:
        """Return the worth of the key's row, even if that is hidden; 0 if it has none."""
        row = self.find(key, slot)
        return self.worths.get(row[0]) if row else 0

    def note_hits(self, key: bytes, slot: int, hits: int, is_read: bool = False) -> None:
        """Update the hit count of a persistent entry, and so its priority for staying on the disk.

        Args:
            key: The encoded key.
            slot: Its slot.
            hits: How often the entry is known to have been read, on any node.
            is_read: There was a read that this node has not counted yet.
        """
        # A row's "worth" is one integer that packs its size, computing time and hit count.
        row = self.find(key, slot)
        row_id = row[0] if row else 0  # no row has the id 0
        old_worth = self.worths.get(row_id)
        if not old_worth:
            # The entry has no row. If it is waiting for one, keep its hit count until then.
            known_hits = self.unpersisted_keys.get(key)
            if known_hits is not None:
                if is_read:
                    known_hits += 1
                worth = with_hits(0, max(hits, known_hits))  # limits it to what a row can store
                self.unpersisted_keys[key] = hits_of_worth(worth)
            return

        known_hits = hits_of_worth(old_worth)
        if is_read:
            known_hits += 1
        new_worth = with_hits(old_worth, max(hits, known_hits))
        if not is_read and new_worth == old_worth:
            return

        # Update the row in memory, and in the queue of new rows if it is still there.
        self.worths.change(row_id, new_worth)
        priority = self._compute_priority(key, self._hashes.hash_of(key), new_worth)
        put = self.pending_rows.get(row_id)
        if put:
            self.pending_rows[row_id] = put._replace(worth=new_worth, priority=priority)

        # Have the next commit update the row on the disk, unless too many updates are queued.
        may_be_on_disk = (row_id & ROW_MASK) <= self.last_sent_row
        pending = self.pending_hit_counts
        if may_be_on_disk and (row_id in pending or len(pending) < MAX_READ_ROWS):
            pending[row_id] = new_worth, priority

    def _compute_priority(self, key: bytes, key_hash: int, worth: int) -> float:
        """Return the eviction priority for a row that is written or read now."""
        if is_token(key):
            return TOKEN_PRIORITY
        return self._budget.ranking.clock + gain_of_worth(worth, key_hash)

    # --- new entries ------------------------------------------------------------------------------

    def persist(
        self, record: Record, slot: int, expires: float, is_in_hot: bool, may_have_row: bool = True
    ) -> bool:
        """Queue a persistent entry for writing to the ledger, unless it is already there.

        ``is_in_hot`` says that the hot tier has a copy of the entry. A caller that has just deleted
        the key's row passes ``may_have_row=False``, which saves a search.

        Returns:
            True on success. Otherwise the caller must keep the entry in another tier.
        """
        self.is_used = True
        if len(record.value) > self._budget.largest:
            self.counts["not_persisted"] += 1
            if len(self.too_large) < MAX_TOO_LARGE:
                self.too_large[record.key] = slot
            return False

        # The entry needs a new row if its key has none, or only a hidden one that may be outdated.
        row = self.find(record.key, slot) if may_have_row else None
        row_id, row_expiry = row or (None, UNCHECKED)
        needs_new_row = row_expiry == UNCHECKED
        if needs_new_row:
            accepts_rows = self.is_open and slot not in self.unloaded_slots
            has_room = self.pending_bytes < MAX_PENDING_BYTES
            if row_id is not None:
                self.forget(record.key, slot)
            row_id = self._add_row(record, slot, expires) if accepts_rows and has_room else None

        # Only the hot tier can serve an entry while the ledger is closed.
        can_be_served = is_in_hot or self.is_open
        if row_id is None or not can_be_served:
            self.persist_later(record.key)
            return False

        if is_in_hot:
            if row_id not in self._hot_copies[slot]:
                self._hot_copy_count += 1
            self._hot_copies[slot][row_id] = record.key
        return True

    def _add_row(self, record: Record, slot: int, expires: float) -> int:
        """Add a new row to the index, queue it for the next commit, and return its id."""
        key, version, flags, value = record
        size_bytes = len(key) + len(value)

        # A row's number has three bit fields: serial number | marks a manifest | size class.
        # Hot path: this runs for every persistent write, so the fields are computed inline.
        # The size classes are 0 for under 512 B, 1 for under 2 KiB, 2 for under 8 KiB, and so on.
        # Each is four times as large as the one before, which is two more bits.
        extra_bits = max(size_bytes.bit_length() - _SMALLEST_BITS, 0)
        size_class = min((extra_bits + 1) // 2, _SIZE_MASK)
        manifest_bit = MANIFEST_BIT if is_manifest(value, flags) else 0
        # Add 1 to the serial number: with all lower bits set, the 1 carries into that field.
        next_serial = (self.last_row | MANIFEST_BIT | _SIZE_MASK) + 1
        number = next_serial | manifest_bit | size_class
        self.last_row = number
        row_id = (slot << ROW_BITS) | number

        worth = worth_of(record)
        self.index.put(key, slot, number, expires, size_bytes)
        self.worths.add(row_id, worth, version)
        if self.missing.slots:  # the key's old row may have been recorded as lost
            self.missing.note_changed(key, slot)

        # Rank the row for eviction. Its stamp gives its place in the order of writes, which
        # protects it while it is recent.
        budget = self._budget
        key_hash, check = self._hashes.hash_and_check(key)
        stamp = budget.ranking.stamp(size_bytes + ROW_OVERHEAD_BYTES, size_bytes, budget.limit)
        priority = self._compute_priority(key, key_hash, worth)
        is_tag_token = priority >= TOKEN_PRIORITY  # tokens outrank all values
        if not is_tag_token:
            budget.ranking.note_newest(priority)

        ledger_expiry = expires - self.index.shift_s
        # Hot path: this runs for every persistent write, and keywords would be slower.
        self.pending_rows[row_id] = Put(
            row_id,
            key_hash,
            check,
            size_class_of(size_bytes),
            ledger_expiry,
            worth,
            stamp,
            priority,
            key,
            version,
            flags,
            value,
        )
        budget.add_pending(size_bytes + PENDING_OVERHEAD_BYTES)
        return row_id

    def take_too_large(self) -> dict[bytes, int]:
        """Return and forget the keys that were too large to persist, each with its slot."""
        keys, self.too_large = self.too_large, {}
        return keys

    def persist_later(self, key: bytes) -> None:
        """Remember that a persistent entry has no row yet, so that it is written later."""
        if len(self.unpersisted_keys) < MAX_UNPERSISTED:
            self.unpersisted_keys.setdefault(key, 0)
        elif key not in self.unpersisted_keys:
            self.counts["not_persisted"] += 1

    def note_hot_copy_removed(self, key: bytes, slot: int) -> None:
        """Record that a persistent entry has left the hot tier, and is now only in the ledger."""
        row = self.find(key, slot)
        if row is not None:
            row_id, _ = row
            self._drop_hot_copy(row_id)

    def forget_hot_copies(self, slots: Iterable[int]) -> None:
        """Forget which rows of these slots have copies in hot, as the copies are now unreadable."""
        for slot in self._hot_copies.keys() & slots:
            self._hot_copy_count -= len(self._hot_copies.pop(slot))

    def _drop_hot_copy(self, row_id: int) -> bytes:
        """Forget that a row has a copy in hot. Return its key, or empty bytes if it had no copy."""
        key = self._hot_copies[row_id >> ROW_BITS].pop(row_id, b"")
        if key:
            self._hot_copy_count -= 1
        return key

    # --- changes ----------------------------------------------------------------------------------

    def commit_needed_for(self, keys: Sequence[bytes]) -> int:
        """Return the commit that makes the changes of these keys or selectors durable, or 0."""
        if not (self.dirty_keys or self.cleared_selectors):
            return 0

        commits = [self.dirty_keys.get(key, 0) for key in keys]
        for selector, commit in self.cleared_selectors.items():
            if selector in keys or any(selects(selector, key) for key in keys):
                commits.append(commit)
        return max(commits, default=0)

    @property
    def last_needed_commit(self) -> int:
        """The commit that takes the last changed or hidden row off the disk; 0 if none is left."""
        last = max(
            (*self.dirty_keys.values(), *self.cleared_selectors.values(), self.last_hiding_commit)
        )
        return last if last > self.durable_commit else 0

    def forget(self, key: bytes, slot: int, *, was_deferred: bool = False) -> None:
        """Delete the key's row, because the key was overwritten or deleted.

        ``was_deferred`` says that the change happened earlier. If the key's value has been lost
        since then, it is still missing.
        """
        if self.missing.slots and not was_deferred:
            self.missing.note_changed(key, slot)
        if self.unloaded_slots or self.discarded_rows:
            self._note_unindexed_change(key, slot, None)

        number = self.index.remove(key, slot)
        if number:
            may_be_on_disk = self._queue_deletion(slot << ROW_BITS | number)
            if may_be_on_disk:
                self._make_dirty(key)

    def _make_dirty(self, key: bytes) -> None:
        """Make answers about the key wait for the next commit."""
        # Locks, leases and catalog entries are exempt, as their old values do no harm. Otherwise,
        # counting a hit while the disk is failing would be enough to invalidate the ledger.
        if not is_bookkeeping(key):
            self.dirty_keys[key] = self.next_commit

    def _queue_deletion(self, row_id: int) -> bool:
        """Queue the deletion of a row that has left the index. Return whether it may be on disk."""
        self._drop_hot_copy(row_id)
        self._drop_pending(row_id)
        self.worths.remove(row_id)

        may_be_on_disk = row_id & ROW_MASK <= self.last_sent_row
        if may_be_on_disk:
            self.pending_expiries[row_id] = self.next_commit, None
        return may_be_on_disk

    def _drop_pending(self, row_id: int) -> None:
        """Take a row out of the queue for the next commit, if it is there, and free its memory."""
        put = self.pending_rows.pop(row_id, None)
        if put:
            self._budget.add_pending(-(len(put.key) + len(put.value) + PENDING_OVERHEAD_BYTES))

    def set_expiry(self, key: bytes, slot: int, expires: float) -> None:
        """Give the key's row a new expiry, unless the row is hidden as possibly outdated.

        If the disk may still have the old expiry, the key is marked as dirty. Answers about a
        dirty key wait for the next commit, so that a crash cannot undo what a client has seen.
        """
        if self.unloaded_slots or self.discarded_rows:  # the disk has rows that the index lacks
            self._note_unindexed_change(key, slot, expires)

        row = self.find(key, slot)
        if row is None:
            return
        row_id, old_expiry = row

        is_visible = old_expiry != UNCHECKED
        if is_visible:
            self.index.put(key, slot, row_id & ROW_MASK, expires)
            may_be_on_disk = self._queue_expiry(row_id, expires)
            if may_be_on_disk:
                self._make_dirty(key)
        elif slot in self.suspended_slots:
            # The row is hidden, but would later be restored with its old expiry. Mark its key as
            # changed, so that the row is deleted instead.
            self.suspended_slots[slot].changed.add_key(self._hashes.fingerprint_of(key))
            self._make_dirty(key)
        elif row_id in self.pending_expiries or slot in self.slots_to_hide:
            # The row is hidden in memory, but not yet on the disk.
            self._make_dirty(key)

    def _queue_expiry(self, row_id: int, expires: float) -> bool:
        """Queue a row's new expiry for a commit. Return whether the disk may have the row."""
        ledger_expiry = expires - self.index.shift_s
        put = self.pending_rows.get(row_id)
        if put:
            self.pending_rows[row_id] = put._replace(expires=ledger_expiry)

        may_be_on_disk = row_id & ROW_MASK <= self.last_sent_row
        if may_be_on_disk:
            self.pending_expiries[row_id] = self.next_commit, ledger_expiry
        return may_be_on_disk

    def _note_unindexed_change(self, key: bytes, slot: int, expires: float | None) -> None:
        """Record a change to a key that may be on the disk without being in the in-memory index.

        That is possible while its slot's index is not loaded, or after the ledger was discarded.
        ``expires`` is a new expiry, or None for a write or delete.
        """
        if slot in self.unloaded_slots:
            changes = self.deferred_changes[slot]
            if key not in changes:
                self._deferred_count += 1
                changes[key] = expires
            elif changes[key] is not None:  # a new expiry must not undo an earlier write or delete
                changes[key] = expires
            self._make_dirty(key)
        elif self.discarded_rows and self.discarded_rows.may_have(key, slot):
            self._make_dirty(key)

    @property
    def has_many_deferred_changes(self) -> bool:
        """Whether so many changes wait for the index to load that writers must pause."""
        return self._deferred_count > MAX_DEFERRED // 2

    @property
    def has_too_many_deferred_changes(self) -> bool:
        """Whether so many changes await the index's loading that their slots must be discarded."""
        return self._deferred_count > MAX_DEFERRED

    def clear(self, selector: bytes, slots: Sequence[int], is_whole: bool) -> list[ClearedRows]:
        """Record a prefix delete, which the next commit makes durable.

        Args:
            selector: Describes the keys that are deleted.
            slots: The slots in which they are deleted.
            is_whole: A whole namespace is deleted. Only then do its rows leave the index at once.

        Returns:
            The rows that have left the index. The caller must pass them to `release`.
        """
        prefix = prefix_of(selector)
        self.missing.note_cleared(prefix, slots)

        # If the disk may have matching rows, answers about them must wait for the commit.
        key_hashes = self._hashes.hash_range_of(prefix)
        current_and_discarded_rows = [
            rows for rows in (self._rows, self.discarded_rows) if rows is not None
        ]
        if any(rows.may_have_any(key_hashes, slots) for rows in current_and_discarded_rows):
            self.cleared_selectors[selector] = self.next_commit

        if not is_whole:
            return []

        # A namespace is one range of the sorted index, so cutting it out is quick. The slow work
        # for each single row is left to `release`, which the caller spreads over time.
        return [
            ClearedRows(slot, leaf)
            for slot in self.index.leaves.keys() & slots
            for leaf in self.index.cut(slot, key_hashes)
        ]

    @property
    def has_max_queued_deletes(self) -> bool:
        """Whether background work must wait until the next commit is sent, to keep that one short.

        It does not wait for a disk that takes no commits.
        """
        return self.removal_pace.is_used_up and self.is_open and bool(self.pending_expiries)

    def release(self, rows: ClearedRows, now: float, *, is_paced: bool = False) -> int:
        """Queue the deletes on the disk for rows that a prefix delete has cut out of the index.

        With ``is_paced``, stop when the next commit has enough deletes. The caller continues later
        with the same ``rows``, which remember the position.

        Returns:
            The number of these entries that were unexpired, and had no copy in the hot tier.
        """
        live_count = 0
        while not rows.is_released:
            if is_paced and self.has_max_queued_deletes:
                break

            position = rows.released_count
            row_id = _row_id(rows.slot, rows.leaf.locations[position])
            expires = rows.leaf.expiries[position] + self.index.shift_s  # on this process's clock
            rows.released_count += 1

            if expires > now and not self.has_hot_copy(row_id):
                live_count += 1
            may_be_on_disk = self._queue_deletion(row_id)
            if may_be_on_disk:
                self.removal_pace.note_queued(_max_row_bytes(row_id))
        return live_count

    def forget_paced(self, key: bytes, slot: int) -> None:
        """Like `forget`, for background work, which must wait while `has_max_queued_deletes`."""
        row = self.find(key, slot)
        if row is not None:
            self.removal_pace.note_queued(_max_row_bytes(row[0]))
        self.forget(key, slot)

    def discard(self, slot: int, address: int, key_hashes: range = ALL_KEY_HASHES) -> bool:
        """Make the row at an address invisible at once, and have the disk delete it.

        ``key_hashes`` is the range of the index in which to search for the row.

        Returns:
            Whether an entry is lost: False if there is no such row, or the hot tier has a copy.
        """
        row_id = row_id_at(address)
        was_found = self.index.hide(slot, _row_number(row_id), key_hashes)
        if not was_found:
            return False

        self._queue_expiry(row_id, UNCHECKED)  # this expiry hides the row on the disk, too
        self.last_hiding_commit = self.next_commit
        self.worths.forget_version(row_id)  # so that no backfill can declare the row current

        key_in_hot = self._drop_hot_copy(row_id)
        if key_in_hot:
            self.persist_later(key_in_hot)  # the copy in hot will get a new row
            return False
        return True

    def discard_paced(self, slot: int, address: int, key_hashes: range) -> bool:
        """Like `discard`, for background work, which must wait while `has_max_queued_deletes`."""
        self.removal_pace.note_queued(_max_row_bytes(row_id_at(address)))
        return self.discard(slot, address, key_hashes)

    def discard_damaged(self, slot: int, address: int, key_hashes: range) -> bool:
        """Discard an unreadable row, and count it as damaged unless it was deleted meanwhile.

        ``key_hashes`` is the range of the index in which to search for the row. The result says
        whether an entry was lost, which is not the case if the hot tier has a copy.
        """
        row_id = row_id_at(address)
        row = self.index.entry_at(slot, _row_number(row_id), key_hashes)
        if row is None:
            return False

        self.counts["rows_damaged"] += 1
        leaf, position = row
        if not self.has_hot_copy(row_id):
            self._note_missing(slot, leaf, position, leaf.expiries[position], Loss.DAMAGED)
        return self.discard(slot, address, key_hashes)

    def _note_missing(
        self, slot: int, leaf: Leaf, position: int, expires: float, cause: Loss
    ) -> None:
        """Record a discarded row as a possible loss, to be checked against other nodes.

        The row is at ``position`` in a ``leaf`` of the index. ``expires`` is on the ledger's clock.
        """
        row_id = _row_id(slot, leaf.locations[position])
        worth = self.worths.get(row_id)
        monotonic_expiry = expires + self.index.shift_s
        self.missing.note_row(slot, leaf.key_hashes[position], worth, monotonic_expiry, cause)

    def hide_as_unchecked(self, slots: Iterable[int]) -> set[int]:
        """Hide all rows of these slots, because this node may have missed writes to them.

        A row becomes visible again only if the slot's owner confirms that it is current.

        Returns:
            Those of the slots that may have rows.
        """
        slots_with_rows = (
            self.index.leaves.keys() | self.unloaded_slots | self.suspended_slots.keys()
        )
        hidden_slots = slots_with_rows & set(slots)
        if not hidden_slots:
            return hidden_slots

        self.forget_hot_copies(hidden_slots)

        # Cancel the slots' uncommitted new rows and new expiries. They could end up in the commit
        # that hides the slots. The disk would then treat them as newer than the hiding, and their
        # rows as current.
        for row_id, put in list(self.pending_rows.items()):
            slot = row_id >> ROW_BITS
            if slot in hidden_slots:
                self.forget(put.key, slot)
                self._queue_deletion(row_id)  # in case a prefix delete has cut it from the index

        for row_id, (_, expires) in list(self.pending_expiries.items()):
            is_deletion = expires is None
            if row_id >> ROW_BITS in hidden_slots and not is_deletion:
                del self.pending_expiries[row_id]

        for slot in hidden_slots:
            # Drop any plan to restore the rows without asking the owner about each.
            self.suspended_slots.pop(slot, None)
            self.restoring_slots.pop(slot, None)

            # Hide the rows in memory now, and on the disk with the next commit.
            self.index.hide_until_checked(slot)
            self.slots_to_hide[slot] = self.next_commit
            self.last_hiding_commit = self.next_commit
            self._deferred_count -= len(self.deferred_changes.pop(slot, ()))
        return hidden_slots

    def note_awaited(self, commit: int) -> None:
        """Record that another node delays its answers until this commit is on the disk."""
        self.awaited_commit = max(self.awaited_commit, commit)

    def delay_all_answers(self) -> None:
        """Delay the answers about all keys until the next commit is on the disk."""
        self.cleared_selectors[b""] = self.next_commit

    def confirm(self, slot: int, key_hashes: range, expiries: dict[int, float]) -> None:
        """Unhide the rows that the slot's owner says are current. Expiries are by address."""
        expiries_by_id = {row_id_at(address): expires for address, expires in expiries.items()}
        expiries_by_number = {
            _row_number(row_id): expires for row_id, expires in expiries_by_id.items()
        }
        self.index.confirm(slot, key_hashes, expiries_by_number)

        for row_id, expires in expiries_by_id.items():
            self._queue_expiry(row_id, expires)

    # --- suspended rows ---------------------------------------------------------------------------

    def suspend(self, slot: int, baseline: Baseline, changed: ChangedKeys) -> None:
        """Hide a slot's rows because this node may miss writes, but keep them to restore later.

        ``baseline`` is the point up to which the rows are current. When the node catches up, it
        asks which keys have changed since then, and makes the rows of all other keys visible again.
        The keys in ``changed`` are already known to have changed.
        """
        if not self._needs_suspension(slot, changed):
            return

        suspension = self.suspended_slots.setdefault(slot, Suspension(baseline))
        suspension.note(changed)
        self.has_kept_rows = True
        self.restoring_slots.pop(slot, None)

        self.forget_hot_copies((slot,))
        self._hide_suspended(slot)

    def _needs_suspension(self, slot: int, changed: ChangedKeys) -> bool:
        """Return whether `suspend` has anything to do for this slot."""
        if slot in self.index.leaves:
            return True

        # The disk may have rows that the index lacks: they are not loaded yet, or a prefix delete
        # has removed them only from the index so far.
        if slot in self.unloaded_slots or changed.prefixes:
            return True

        # While the ledger is in use, even an empty slot is suspended. Restoring the slot later
        # proves that none of its entries was lost.
        return self.is_used and self.is_open

    def _hide_suspended(self, slot: int) -> None:
        """Hide the rows of a suspended slot, and save their expiries for when they are restored."""
        self.suspended_slots[slot].save_expiries(self.index.leaves.get(slot, ()))
        self.index.hide_until_checked(slot)

    def decide_on_suspended_rows(
        self, slot: int, missed: ChangedKeys | None, *, are_needed: bool
    ) -> None:
        """Decide on a slot's suspended rows, by the owner's log of changes.

        Args:
            slot: A slot in ``suspended_slots``.
            missed: The changes since the rows were suspended; None if the log may not have all.
            are_needed: The owner lacks entries. Otherwise a backfill keeps or brings all rows.
        """
        if self.suspended_slots[slot].decide_restoration(missed, are_needed=are_needed):
            self.restoring_slots[slot] = None

    def restore_next(self, slot: int) -> None:
        """Put a slot at the head of ``restoring_slots``, because a request waits for its rows."""
        self.restoring_slots.move_to_end(slot, last=False)

    def unhide_unchanged_rows(
        self,
        slot: int,
        deleted_addresses: Iterable[int],
        unverifiable_addresses: Iterable[int] = (),
    ) -> None:
        """Finish checking a slot's rows, which were hidden while this node was away.

        The rows whose keys have not changed become visible again, and all others are deleted.

        Args:
            slot: The slot.
            deleted_addresses: The rows that a prefix delete has removed.
            unverifiable_addresses: The rows that a prefix delete may have removed. They count as
                lost unless another node has them.
        """
        suspension = self.suspended_slots[slot]
        leaves = self.index.leaves.get(slot, ())
        deleted_numbers = {_row_number(row_id_at(address)) for address in deleted_addresses}
        unverifiable_numbers = {
            _row_number(row_id_at(address)) for address in unverifiable_addresses
        }

        for leaf, position, expires in suspension.unchanged_rows(leaves, deleted_numbers):
            # Hot path: this runs for every row, so its number is extracted inline.
            row_number = leaf.locations[position] & ROW_MASK
            if row_number in unverifiable_numbers:
                self._note_missing(slot, leaf, position, expires, Loss.UNVERIFIED)
            else:
                leaf.expiries[position] = expires  # a real expiry makes the row visible again

        del self.restoring_slots[slot]
        self._delete_hidden_rows(slot)

    def delete_suspended_rows(self, slots: Iterable[int]) -> None:
        """Give up the rows of these slots that were hidden (suspended) while this node was away.

        The rows were kept in the hope that they would prove unchanged. Slots whose rows are about
        to be restored are left alone.
        """
        suspended_slots = self.suspended_slots.keys() & slots
        abandoned_slots = suspended_slots - self.restoring_slots.keys()

        # Rows whose index is not in memory cannot be deleted one by one, so they are only hidden.
        self.hide_as_unchecked(abandoned_slots & self.unloaded_slots)

        loaded_slots = abandoned_slots - self.unloaded_slots
        for slot in loaded_slots:
            suspension = self.suspended_slots[slot]
            if suspension.is_unverifiable:
                # The slot's owner cannot say which keys have changed, so the rows cannot be
                # trusted. But it is missing entries itself, so they may have been the last copies.
                leaves = self.index.leaves.get(slot, ())
                for leaf, position, expires in suspension.unchanged_rows(leaves):
                    self._note_missing(slot, leaf, position, expires, Loss.UNVERIFIED)
                    self.has_kept_rows = False
            self._delete_hidden_rows(slot)

    def _delete_hidden_rows(self, slot: int) -> None:
        """End the check of a slot's hidden rows, by deleting those that have not proved current.

        The deletes and the end of the check reach the disk in the same commit.
        """
        del self.suspended_slots[slot]
        self.last_unsuspend_commit = self.next_commit
        hidden_rows = self.index.unchecked(slot)
        if not hidden_rows:
            return
        self.last_hiding_commit = self.next_commit

        row_count = sum(len(leaf.locations) for leaf in self.index.leaves[slot])
        are_most_rows_hidden = 2 * len(hidden_rows) > row_count
        if not (self.has_max_queued_deletes and are_most_rows_hidden):
            self._delete_rows(slot, hidden_rows)
            return

        # After a large prefix delete, deleting each row would make one huge commit. Instead, mark
        # the whole slot as hidden on the disk, which then removes the rows at its own pace.
        self.slots_to_hide[slot] = self.next_commit
        for _, number, expires in self.index.entries(slot, ALL_KEY_HASHES):
            if expires != UNCHECKED:  # a row that is visible in memory stays so on the disk
                self._queue_expiry(_row_id(slot, number), expires)

        # A row with a queued change, such as a new expiry, must still be deleted by itself.
        # Otherwise that change would make the row visible again on the disk.
        rows_with_queued_changes = []
        for key_hash, number in hidden_rows:
            row_id = _row_id(slot, number)
            if row_id in self.pending_rows or row_id in self.pending_expiries:
                rows_with_queued_changes.append((key_hash, number))
        self._delete_rows(slot, rows_with_queued_changes)

    def _delete_rows(self, slot: int, rows: Iterable[tuple[int, int]]) -> None:
        """Delete rows, each given by its key's hash and its number, from the index and the disk."""
        for key_hash, number in rows:
            row_id = _row_id(slot, number)
            self.index.pop(slot, key_hash, number)
            may_be_on_disk = self._queue_deletion(row_id)
            if may_be_on_disk:
                self.removal_pace.note_queued(_max_row_bytes(row_id))

    # --- the disk's answers -----------------------------------------------------------------------

    def request_loading(self, slots: Iterable[int]) -> None:
        """Have the index of these unloaded slots loaded first, because requests wait for it."""
        self.wanted_slots.update(slots)

    def add_loaded_slot(self, rows: SlotRows) -> None:
        """Add a slot's index, which has just been loaded from the disk after a restart.

        Then catch up on everything that has happened to the slot while it was not loaded.
        """
        slot = rows.slot
        self.unloaded_slots.remove(slot)
        self.wanted_slots.discard(slot)

        self.index.load(slot, rows.columns)
        self.worths.load(slot, rows.worths, rows.versions)
        for row_id in rows.replaced:  # their keys have newer rows
            self._queue_deletion(row_id)

        # Hide the rows if this node may have missed writes to them.
        if slot in self.slots_to_hide:
            self.index.hide_until_checked(slot)
        if slot in self.suspended_slots:
            self._hide_suspended(slot)

        # Apply the deletes (None) and the new expiries that were waiting for the index.
        for key, expires in self.deferred_changes.pop(slot, {}).items():
            self._deferred_count -= 1
            if expires is None:
                self.forget(key, slot, was_deferred=True)
            else:
                self.set_expiry(key, slot, expires)

    def unload(self) -> list[SlotRows]:
        """Drop the uncommitted rows, and export the index for the next process to load."""
        for put in list(self.pending_rows.values()):
            self.forget(put.key, slot=put.id >> ROW_BITS)

        return [
            SlotRows(
                slot=slot,
                columns=self._serialize_index(slot),
                versions=self.worths.version_column(slot),
                replaced=(),
                worths=self.worths.column(slot),
            )
            for slot in range(SLOTS)
            if slot not in self.unloaded_slots
        ]

    def _serialize_index(self, slot: int) -> list[bytes]:
        """Return a slot's index as bytes, with one byte string for each of its parallel arrays.

        In memory, the index is divided into sections (leaves), which are joined here.
        """
        leaves = [
            replace(leaf, expiries=leaf.expiries[:]) for leaf in self.index.leaves.get(slot, ())
        ]

        # The rows of a suspended slot have the expiry UNCHECKED in memory. Put their real expiries
        # into the copied leaves. The ledger's header tells the next process to hide the rows again.
        if slot in self.suspended_slots:
            for leaf, position, expires in self.suspended_slots[slot].unchanged_rows(leaves):
                leaf.expiries[position] = expires

        columns_by_leaf = [leaf.columns for leaf in leaves]
        return [b"".join(column) for column in zip(*columns_by_leaf, strict=True)]

    def next_puts(self, max_bytes: int, max_rows: int) -> list[Put]:
        """Choose the new rows that the next commit writes, and mark them as sent.

        The oldest rows are taken until ``max_bytes`` or ``max_rows`` is reached. Rows of a commit
        that has failed are always sent again, whatever the limits, because the disk may have them.
        """
        puts: list[Put] = []
        size_bytes = 0
        for put in self.pending_rows.values():
            is_full = size_bytes >= max_bytes or len(puts) >= max_rows
            if is_full:
                # Rows are sent in the order of their numbers.
                was_sent_before = _row_number(put.id) <= self.last_sent_row
                if not was_sent_before:
                    break
            puts.append(put)
            size_bytes += len(put.key) + len(put.value) + PENDING_OVERHEAD_BYTES

        are_all_sent = len(puts) == len(self.pending_rows)
        if are_all_sent:
            self.last_sent_row = self.last_row
        elif puts:
            self.last_sent_row = max(self.last_sent_row, _row_number(puts[-1].id))
        return puts

    def note_commit_sent(self, read_count: int, *, may_evict: bool) -> None:
        """Record that a commit was sent, with the first ``read_count`` items of ``read``."""
        self.next_commit += 1
        self.pending_hit_counts = dict(islice(self.pending_hit_counts.items(), read_count, None))
        self.is_evicting = may_evict
        self.removal_pace.note_sent()

    def note_commit_answered(self) -> None:
        """Record that no commit is under way any more, whether it has succeeded or not."""
        self.is_evicting = False

    def note_committed(self, durable_commit: int) -> None:
        """Forget the pending changes that the commit sent last has made durable."""
        self.durable_commit = durable_commit

        # Rows are sent in the order of their numbers, which are the low bits of their ids.
        written_ids = [
            row_id for row_id in self.pending_rows if row_id & ROW_MASK <= self.last_sent_row
        ]
        for row_id in written_ids:
            self._drop_pending(row_id)

        # Keep only the changes that wait for a later commit.
        self.dirty_keys = {
            key: commit for key, commit in self.dirty_keys.items() if commit > durable_commit
        }
        self.cleared_selectors = {
            prefix: commit
            for prefix, commit in self.cleared_selectors.items()
            if commit > durable_commit
        }
        self.pending_expiries = {
            row_id: (commit, expires)
            for row_id, (commit, expires) in self.pending_expiries.items()
            if commit > durable_commit
        }
        self.slots_to_hide = {
            slot: commit for slot, commit in self.slots_to_hide.items() if commit > durable_commit
        }
        self.rows_to_evict_first = {
            row_id: commit
            for row_id, commit in self.rows_to_evict_first.items()
            if commit > durable_commit
        }

    def note_removed_by_disk(self, id: int, key_hash: int) -> tuple[float, bytes]:
        """Remove from the index a row that the disk has evicted or swept.

        Returns:
            The row's expiry, or UNCHECKED if the index had no such row; and the key of its copy in
            hot, or empty bytes.
        """
        self.worths.remove(id)
        expires = self.index.pop(id >> ROW_BITS, key_hash, id & ROW_MASK)
        key_in_hot = self._drop_hot_copy(id)
        if expires == UNCHECKED:
            return UNCHECKED, b""  # If a clear has cut the row out, its key may have a newer value.
        return expires, key_in_hot


def _make_full_range_counter() -> Numbers:
    """Return a block counter set to its maximum, so that a `PackedIndex` can store row numbers.

    The index infers the high bits of an address from its counter. With this one, it returns each
    number as it was stored.
    """
    numbers = Numbers()
    numbers.skip_to(ROW_MASK // MAX_ENTRIES)
    return numbers
