"""Stores a node's entries in the hot, warm and cold tiers, and persistent ones as ledger rows.

A hot entry has a *position* in the hot tier's arrays. Any other entry has an address, either in a
compressed block or in the ledger, the database on disk that has a row for each persistent
entry.

A key is in the hot tier (`HotIndex`), or packed into a block (`packed`), or in neither, and a
lookup finds its newest value or none. A persistent entry is also in the ledger, which a lookup
tries last. Losing a live entry makes its slot incomplete (`Completeness`). A miss in such a slot
proves nothing, so the replicas are asked.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import MISS
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.tier_index import COLD, GONE, HOT, TIER_INDEXES, WARM, TierIndex
from tiercluster.node.failover.tier_health import NOT_LIVE, TierHealth
from tiercluster.node.settings import NodeSettings
from tiercluster.node.store.changes import Batch
from tiercluster.node.store.ledger.ledger_table import LedgerTable, address_of_row
from tiercluster.node.store.ledger.suspended import Baseline, ChangedKeys
from tiercluster.node.store.parts.part_table import LargeValue, PartTable
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES, KeyHashes
from tiercluster.node.store.tables.log_table import LogTable
from tiercluster.node.store.tables.stem_filters import StemFilters
from tiercluster.node.store.tiers.cold import DiskBudget
from tiercluster.node.store.tiers.entry import UNCHECKED, Entry
from tiercluster.node.store.tiers.eviction import MAX_READ_COUNT
from tiercluster.node.store.tiers.hot import HotTier
from tiercluster.operations.ranking import LAST
from tiercluster.tiermap import Loss, TierMap
from tiercluster.values.encodings import COST, PERSISTENT

from .accounts import Accounts
from .change_log import ChangeLog
from .clears import Tombstones
from .completeness import Completeness
from .packed import PackedEntries
from .waiting import WaitingEntry

# A replica keeps an expired entry this long: a touch that came in time may still be on its way.
REPLICA_EXPIRY_GRACE_S = 10.0
# Why entries leave, other than by expiry or a client. Only the first two leave a slot complete.
REMOVAL_REASONS = (
    "evicted",
    "not_admitted",
    "dropped",
    "dropped_disk_too_slow",
    "dropped_too_large",
    "unreadable",
    "tier_lost",
)

_new = tuple.__new__  # half the time of a named tuple's own constructor

Keys = list[tuple[bytes, int]]  # with their slots

EPOCH_NOT_KEPT = 1 << 40  # minimum epoch of a slot that is not kept: it hides all entries
# A version is (ring version << VERSION_SHIFT) + counter: a trillion writes per ring, in 63 bits.
VERSION_SHIFT = 40

NO_ROOM_DELAY_S = 30.0  # how long a slot's backfill is delayed after no tier had room for an entry
SHRUNK_DISK_DELAY_S = 30.0  # the same, if a disk has evicted them because its file system was full


class Found(NamedTuple):
    """The result of a successful lookup. The value may be truncated if only metadata was wanted."""

    version: int
    flags: int
    expires: float
    value: bytes
    tier_index: TierIndex
    address: int = 0  # of a packed entry

    def record(self, key: bytes) -> Record:
        return Record(key, self.version, self.flags, self.value)


class NeedsFetch(NamedTuple):
    """A lookup result which says that the entry must first be read from its compressed block."""

    slot: int
    address: int


class Unknown(Enum):
    """Why this node cannot say what a key holds. None of these means that it is absent."""

    READ_FAILED = auto()  # its tier is in service, and the read failed
    TIER_OUT_OF_SERVICE = auto()  # its tier is out of service
    SLOT_INCOMPLETE = auto()  # it is not here, but its slot is incomplete
    TRY_LATER = auto()  # there was no room or time to read it


READ_FAILED = Unknown.READ_FAILED
TIER_OUT_OF_SERVICE = Unknown.TIER_OUT_OF_SERVICE
SLOT_INCOMPLETE = Unknown.SLOT_INCOMPLETE
TRY_LATER = Unknown.TRY_LATER

LookupResult = Found | NeedsFetch | Unknown | None
Fetched = dict[int, Record | Unknown | None]  # what was read, by address; None: it is gone
ReplicaEntries = dict[bytes, Found | Unknown | None]  # what the replicas said, by key


class EntryStore(Job):
    """The entries of all tiers of this node, and the rules for which of them may be read.

    An entry's address is positive in ``packed``, and negative in ``ledger_index``.

    Attributes:
        budget: The room on the disk, which ``log``, ``ledger_index`` and ``parts`` share.
        epoch: A counter that rises whenever this node may have missed writes. New entries carry it.
        min_epochs: For each slot, the epoch below which entries are invisible (`replica_state`).
        kept_slots: The slots whose entries this node keeps.
        owned: 1 for each slot that this node owns, otherwise 0.
        version: New entries get versions above this number.
        unchecked: The slots with possibly outdated entries, which stay hidden until the slot's
            owner validates them. In any other slot such entries are removed.
        removed_counts: Counts the entries that were evicted or lost, by REMOVAL_REASONS.
        unpacked_bytes: Measures the work of reads from blocks in memory.
        is_frozen_for_shutdown: The entries are frozen, to be saved for the next process.
        is_absent_data_replicated: By the map, whatever is on a node or disk that is out has another
            copy.
    """

    def __init__(self, settings: NodeSettings, tier_health: TierHealth) -> None:
        """Create the empty tiers and indexes."""
        self.tier_health = tier_health
        self._hot_breaker = tier_health.tiers[HOT].breaker
        self.memory = settings.memory

        # The tiers, and the indexes that locate their entries.
        self.hot = HotTier(settings.hot)
        self.hashes = KeyHashes()
        self.budget = DiskBudget(settings.cold.capacity_bytes)
        self.log = LogTable(self.budget)  # the compressed blocks on the disk
        self.ledger_index = LedgerTable(self.budget, self.hashes)
        self.missing = self.ledger_index.missing  # valuable values that may have been lost
        self.parts = PartTable(self.budget)  # the files of large values
        self.packed = PackedEntries(settings, self.log, self.hashes, self._note_waiting_entry_lost)
        self.warm = self.packed.warm
        self.hot_index = HotIndex(self.hot, self.ledger_index)

        # Which slots this node stores, and which of their entries may be read.
        self.kept_slots: list[int] = []
        self.owned = bytes((1,)) * SLOTS  # by slot, 1 if this node is its owner
        self.epoch = 0  # rises whenever this node may have missed writes
        self.min_epochs: list[int] = [0] * SLOTS  # by slot; entries of earlier epochs are hidden
        self.version = 0  # the highest version that an entry has had
        self.unchecked: set[int] = set()  # the slots with possibly outdated entries
        # Whether the hash of a namespace is enough to find the entries to delete with it. It is
        # not if an untrusted client could choose a name whose hash equals that of another.
        self.may_delete_by_hash = True
        self.tombstones = Tombstones()  # the prefix deletes that are still being carried out

        # Bookkeeping: changed keys, quotas, lost entries and statistics.
        self.change_log = ChangeLog(self.hashes)
        self.accounts = Accounts(self.forget)
        self.completeness = Completeness()
        self.removed_counts = Counter(dict.fromkeys(REMOVAL_REASONS, 0))
        self.unpacked_bytes = 0
        self.is_frozen_for_shutdown = False
        # Whether all data on absent nodes and disks has another copy.
        self.is_absent_data_replicated = False

        # The state of the tiers when `note_tier_changes` last ran, by which it notices changes.
        self._was_short_of_space = False
        self._live_generations = [NOT_LIVE] * 3  # by tier index
        self._generations = [0] * 3  # by tier index

        # Notice a failed tier at once. Otherwise its slots would seem complete until the next tick.
        tier_health.watch_trips(self.note_tier_changes)

    # --- what may be read -------------------------------------------------------------------------

    def current_positions(
        self, keys: Sequence[bytes], slots: Sequence[int], at: float, generation: int
    ) -> list[int]:
        """Return each key's position in the hot tier's arrays, or 0 if it has no valid entry.

        Each entry is stamped with two counters when it is stored. The epoch rises whenever this
        node may have missed writes, and the generation whenever the tier is reset. An entry is
        valid if neither stamp is outdated, and it has not expired by the time ``at``.
        """
        # Hot path: the attributes are looked up once, outside the loop.
        positions_by_slot = self.hot_index.positions
        min_epochs = self.min_epochs
        stamps = self.hot.stamps
        expires = self.hot.expires

        positions = []
        for key, slot in zip(keys, slots):  # noqa: B905 - the keyword costs as much as a lookup
            position = positions_by_slot[slot].get(key, 0)
            stored_epoch, stored_generation = stamps[position]
            # The epoch check prevents this stale read (invariant I3):
            # 1. This node is out of the cluster, and another owner overwrites the key.
            # 2. This node returns. Its old entry has not expired, and looks valid.
            if (
                stored_epoch >= min_epochs[slot]
                and stored_generation == generation
                and expires[position] > at
            ):
                positions.append(position)
            else:
                positions.append(0)
        return positions

    def visible_positions(
        self, keys: Sequence[bytes], slots: Sequence[int], now: float
    ) -> list[int]:
        """Return each key's position in the hot tier's arrays, or 0 if it is not readable there."""
        positions = self.current_positions(keys, slots, now, self.tier_health.live[HOT])
        if self.tombstones.count and self.tombstones.may_hide(keys):
            for index, position in enumerate(positions):
                if self.is_hidden_by_tombstone(
                    keys[index], slots[index], self.hot.versions[position]
                ):
                    positions[index] = 0
        return positions

    def is_visible(self, key: bytes, slot: int, now: float) -> bool:
        return self.visible_positions((key,), (slot,), now)[0] > 0

    def is_garbage(self, key: bytes, slot: int, now: float) -> bool:
        """Return whether the key's entry in the hot tier can never be read again."""
        generation = self.tier_health.generation(HOT)
        expired_before = self.expired_before(slot, now)
        (position,) = self.current_positions((key,), (slot,), expired_before, generation)
        return not position or self.is_hidden_by_tombstone(key, slot, self.hot.versions[position])

    def is_hidden_by_tombstone(self, key: bytes, slot: int, version: int) -> bool:
        """Return whether a prefix delete hides this version of the key."""
        return bool(
            self.tombstones.count and self.tombstones.tombstone_covering(key, slot, version)
        )

    def expired_before(self, slot: int, now: float) -> float:
        """Return the time by which a slot's entries must have expired in order to be removed.

        That is ``now`` on the slot's owner, and REPLICA_EXPIRY_GRACE_S earlier on a replica.
        """
        return now if self.owned[slot] else now - REPLICA_EXPIRY_GRACE_S

    # --- reading ----------------------------------------------------------------------------------

    def read_hot(
        self, keys: Sequence[bytes], slots: Sequence[int], now: float
    ) -> tuple[list[int], list[int], list[bytes]]:
        """Read keys from the hot tier, and count the hits.

        Returns:
            Three lists with one item for each key: the sizes, the flags and the values. A key that
            the hot tier does not have gets MISS, 0 and b"".
        """
        hot = self.hot
        read_counts = hot.policy.read_counts
        all_flags = hot.flags
        all_values = hot.values
        if hot.faults.is_on:
            positions = [0] * len(keys)  # injected faults are handled by the full lookup
        else:
            positions = self.visible_positions(keys, slots, now)

        # Hot path: position 0 (no entry) has an empty value, so a miss needs no branch here.
        flags = []
        values = []
        for position in positions:
            if read_counts[position] < MAX_READ_COUNT and position:
                read_counts[position] += 1
            values.append(all_values[position])
            flags.append(all_flags[position])

        sizes = [*map(len, values)]
        if 0 in positions:
            sizes = [
                size if position else MISS for position, size in zip(positions, sizes, strict=True)
            ]

        if any(positions):
            self._hot_breaker.record_success(now)
        return sizes, flags, values

    def is_out_of_service(self, tier_index: TierIndex) -> bool:
        """Return whether a tier is out of service, so that its entries cannot be read."""
        return self.tier_health.live[tier_index] == NOT_LIVE

    @property
    def is_disk_readable(self) -> bool:
        return self.tier_health.tiers[COLD].is_readable

    @property
    def holds_slots(self) -> bool:
        """Whether the store keeps any slots, and is not sealed for a stop."""
        return bool(self.kept_slots) and not self.is_frozen_for_shutdown

    @property
    def is_disk_writable(self) -> bool:
        return COLD in self.tier_health.writable

    @property
    def is_all_in_hot(self) -> bool:
        """Whether a miss in the hot tier is final, so no other tier or replica need be asked."""
        is_hot_healthy = self.tier_health.live[HOT] != NOT_LIVE and not self.hot.faults.is_on
        may_miss_entries = self.completeness.incomplete or self.completeness.partly_stored
        ledger_index = self.ledger_index
        has_persistent_entries = ledger_index.is_used and (
            ledger_index.unloaded_slots or ledger_index.count
        )
        return is_hot_healthy and not (
            self.packed.index.count or may_miss_entries or has_persistent_entries
        )

    @property
    def is_loading(self) -> bool:
        """Whether the ledger's index is still being loaded, or its rows are being restored."""
        return (
            bool(self.ledger_index.unloaded_slots or self.ledger_index.restoring_slots)
            and self.tier_health.live[COLD] != NOT_LIVE
        )

    def refuses_changes(self, slots: Iterable[int]) -> bool:
        """Return whether writes to these slots must wait until their disk index is loaded.

        Changes to such slots are buffered. If the buffer overflowed, the node would have to discard
        the slots' persistent entries.
        """
        is_buffer_filling = self.ledger_index.has_many_deferred_changes and self.is_loading
        return is_buffer_filling and not self.ledger_index.unloaded_slots.isdisjoint(slots)

    def hot_entry(self, key: bytes, slot: int, now: float) -> Entry | None:
        """Return the key's entry if `read_hot` would find it, without counting a read."""
        is_readable = not self.hot.faults.is_on and self.is_visible(key, slot, now)
        return self.hot_index.get(key, slot) if is_readable else None

    def find(
        self, key: bytes, slot: int, now: float, fetched: Fetched, may_unpack: bool = True
    ) -> LookupResult:
        """Look up a key in all tiers, and then in the ledger of persistent entries.

        Args:
            key: The encoded key.
            slot: Its slot.
            now: The monotonic time.
            fetched: The compressed entries that have been read so far, by address.
            may_unpack: Whether an entry in a compressed block in memory may be read right away.

        Returns:
            `Found`, None for an absent key, or `Unknown` if this node cannot tell. `NeedsFetch`
            asks the caller to read the entry into ``fetched``, and to try again.
        """

        result = self._find_in_tiers(key, slot, now, fetched, may_unpack)
        ledger = self.ledger_index
        # Hot path: a tuple is a `Found` or a `NeedsFetch`, so some tier has the key.
        if not ledger.is_used or isinstance(result, tuple):
            return result

        # No tier has supplied the key, so try the ledger. After a restart, its index may not be
        # loaded for this slot yet.
        if slot in ledger.unloaded_slots:
            ledger.request_loading((slot,))
            return self._result_while_ledger_is_not_ready()

        row = ledger.find(key, slot)
        if row is None:
            return result

        row_id, expires = row
        # The expiry UNCHECKED hides a row that may have become outdated while this node was away.
        if expires == UNCHECKED and slot in ledger.restoring_slots:
            ledger.restore_next(slot)  # check this slot's rows before those of other slots
            return self._result_while_ledger_is_not_ready()
        if expires <= now:
            return result

        # Hot path: positional arguments are faster.
        return self._find_packed(
            key, slot, address_of_row(row_id), expires, now, fetched, may_unpack
        )

    def _result_while_ledger_is_not_ready(self) -> Unknown:
        return TIER_OUT_OF_SERVICE if self.is_out_of_service(COLD) else TRY_LATER

    def find_all_in_hot(self, keys: Keys, now: float) -> list[Found] | None:
        """Look up a batch of keys quickly, for the common case that all are in the hot tier.

        Returns what `find` would return for each key, or None if any key needs the full lookup.
        """
        hot = self.hot
        first_key, first_slot = keys[0]
        if hot.faults.is_on or first_key not in self.hot_index.positions[first_slot]:
            return None

        positions = self.visible_positions(
            [key for key, _ in keys], [slot for _, slot in keys], now
        )
        if 0 in positions:
            return None
        self._hot_breaker.record_success(now)

        # Hot path: `_new` builds a named tuple without its constructor. Hot entries have address 0.
        return [
            _new(Found, (hot.versions[at], hot.flags[at], hot.expires[at], hot.values[at], HOT, 0))
            for at in positions
        ]

    def has_none_of(self, keys: Keys) -> bool:
        """Return True if all of these keys are certainly absent, judging by the indexes alone.

        False means only that a full lookup with `find` is needed.
        """
        if self.ledger_index.unloaded_slots:
            return False

        # Hot path: this runs twice for each new result of a batch.
        positions = self.hot_index.positions
        doubtful_slots = self.completeness.slots_that_may_miss_entries()
        for key, slot in keys:
            if key in positions[slot] or slot in doubtful_slots:
                return False

        indexes = self.packed.index, self.ledger_index.index
        return not any(index.count and index.has_any(keys) for index in indexes)

    def _find_in_tiers(
        self, key: bytes, slot: int, now: float, fetched: Fetched, may_unpack: bool
    ) -> LookupResult:
        """Look up a key in the hot tier and in the compressed blocks, but not in the ledger."""
        # A key is either in the hot tier, or in a compressed block, but never in both.
        position = self.hot_index.positions[slot].get(key)
        if position is None:
            index_entry = self.packed.index.find(key, slot)
            if index_entry is not None:
                address, expires = index_entry
                if expires > now:
                    # Hot path: positional arguments are faster.
                    return self._find_packed(key, slot, address, expires, now, fetched, may_unpack)
            return self._result_for_missing_key(slot)

        if self.is_visible(key, slot, now):
            return self._find_in_hot(self.hot.entry(position), slot, now)

        # The entry cannot be read. If it is neither expired nor deleted, its tier has failed.
        if self.hot.expires[position] > now and not self.is_garbage(key, slot, now):
            return TIER_OUT_OF_SERVICE
        return self._result_for_missing_key(slot)

    def _result_for_missing_key(self, slot: int) -> Unknown | None:
        """Return the result for a key that is not here: None, unless a replica may have it."""
        return SLOT_INCOMPLETE if self.completeness.may_be_missing_entries(slot) else None

    def _find_in_hot(self, entry: Entry, slot: int, now: float) -> LookupResult:
        """Read an entry of the hot tier. Report a failed read, and discard a corrupt entry."""
        value = self.hot.read(entry)
        if not isinstance(value, Failure):
            self._hot_breaker.record_success(now)
            return _new(Found, (entry.version, entry.flags, entry.expires, value, HOT, 0))

        self.tier_health.failed(HOT, value, now)
        if value.kind is not FailureKind.CORRUPT:
            return READ_FAILED

        self.hot_index.remove(entry.key, slot)
        self.record_loss((slot,), "unreadable")
        return SLOT_INCOMPLETE

    def _find_packed(
        self,
        key: bytes,
        slot: int,
        address: int,
        expires: float,
        now: float,
        fetched: Fetched,
        may_unpack: bool,
    ) -> LookupResult:
        """Read the key's entry from the compressed block (or ledger row) at ``address``.

        ``fetched`` has the entries that have been read so far. If this one is not among them, and
        cannot be unpacked from memory right away, return `NeedsFetch` so that the caller reads it.
        """
        tier_index, disk_serial, block_bytes = self.locate(address)
        if tier_index == GONE:
            return self._result_for_missing_key(slot)
        if self.tier_health.live[tier_index] == NOT_LIVE:
            return TIER_OUT_OF_SERVICE

        if address not in fetched:
            if disk_serial or not may_unpack:  # the serial is 0 for a block in memory
                return _new(NeedsFetch, (slot, address))
            self.unpacked_bytes += block_bytes
            fetched[address] = self.unpack(slot, address, tier_index, now)

        record = fetched[address]
        if isinstance(record, Unknown):
            return record
        # The key is missing if the entry is gone, belongs to another key with the same hash, or was
        # removed by a prefix delete.
        if (
            record is None
            or record.key != key
            or self.is_hidden_by_tombstone(key, slot, record.version)
        ):
            return self._result_for_missing_key(slot)
        return _new(
            Found, (record.version, record.flags, expires, record.value, tier_index, address)
        )

    def locate(self, address: int) -> tuple[TierIndex, int, int]:
        """Return the tier, on-disk block number (0 if in memory) and block size for an address."""
        return (self.ledger_index if address < 0 else self.packed).locate(address)

    def is_at(self, key: bytes, slot: int, address: int) -> bool:
        """Return whether the key's current entry is still stored at this address."""
        is_in_ledger = address < 0
        if is_in_ledger:
            row_id, _ = self.ledger_index.find(key, slot) or (0, None)
            return address_of_row(row_id) == address

        current_address, _ = self.packed.index.find(key, slot) or (0, None)
        return current_address == address

    def mark_as_read(self, address: int) -> bool:
        """Record a read of the entry. Return True if it was read before, or may have been."""
        # Rows count their own reads: `LedgerTable.note_hits`.
        return address < 0 or self.packed.mark_as_read(address)

    def unpack(
        self,
        slot: int,
        address: int,
        tier_index: TierIndex,
        now: float,
        metadata_only: bool = False,
    ) -> Record | Unknown | None:
        """Read an entry that is in memory, but not in the hot tier.

        That is usually an entry in a compressed block. The success or failure of the read counts
        toward the health of its tier. With ``metadata_only``, the value may be left out.

        Returns:
            The entry, READ_FAILED if the read failed, or None if the entry is corrupt and was
            discarded.
        """
        if address < 0:  # a persistent entry that is waiting to be written to the ledger
            return self.ledger_index.pending_record(address)

        source = self.warm if tier_index == WARM else self.packed.queued_for_disk
        record = source.read(address, metadata_only)
        if not isinstance(record, Failure):
            if tier_index == WARM:
                self.tier_health.succeeded(WARM, now)
            return record

        self.tier_health.failed(tier_index, record, now)
        if record.kind is not FailureKind.CORRUPT:
            return READ_FAILED
        self.discard(slot, address)
        return None

    def tier_of(self, key: bytes, slot: int, now: float) -> TierIndex:
        """Return the tier that has the key, or GONE if none has it. Only indexes are consulted.

        A tier counts even if it is out of service. The ledger is part of the COLD tier.
        """
        if key in self.hot_index.positions[slot]:
            tier_index = GONE if self.is_garbage(key, slot, now) else HOT
        else:
            # Look for an unexpired entry in the compressed blocks, in memory or on the disk.
            tier_index = GONE
            index_entry = self.packed.index.find(key, slot)
            if index_entry is not None:
                address, expires = index_entry
                if expires > now:
                    tier_index, _, _ = self.packed.locate(address)

        if tier_index == GONE and self.ledger_index.is_used:
            return COLD if self._is_only_in_ledger(key, slot, now) else GONE
        return tier_index

    def _is_only_in_ledger(self, key: bytes, slot: int, now: float) -> bool:
        """Return whether the key has an unexpired ledger row, and no copy in the hot tier."""
        ledger = self.ledger_index
        if slot in ledger.unloaded_slots:
            # The slot's index is not loaded yet, so the ledger may or may not have the key. If the
            # disk works, a lookup waits for the index and finds out. If the disk has failed, that
            # is impossible, so assume that the key is there.
            return self.is_out_of_service(COLD)

        row = ledger.find(key, slot)
        if row is None:
            return False
        row_id, expires = row
        return expires > now and not ledger.has_hot_copy(row_id)

    def has_expired_entry(self, key: bytes, slot: int, now: float) -> bool:
        """Return whether the key has an expired entry that still takes space in a lower tier."""
        index_entry = self.packed.index.find(key, slot) or self.ledger_index.find(key, slot)
        if index_entry is None:
            return False
        _, expires = index_entry
        return UNCHECKED < expires <= now

    def note_read_elsewhere(self, key: bytes, slot: int, hits: int) -> None:
        """Record that a client has read the key at its owner, so that this replica keeps it longer.

        ``hits`` is the owner's count of all reads. The entry does not move to the hot tier, which
        is for entries that clients read at this node.
        """
        ledger_index = self.ledger_index
        is_persistent = ledger_index.is_used and (
            ledger_index.find(key, slot) or key in ledger_index.unpersisted_keys
        )
        if is_persistent:
            ledger_index.note_hits(key, slot, hits, is_read=True)
            return

        index_entry = self.packed.index.find(key, slot)
        if index_entry is not None:
            address, _ = index_entry
            self.packed.mark_as_read(address)

    def count(self, tier_index: TierIndex) -> int:
        """Return the number of entries in a tier."""
        if tier_index == COLD:
            return self.packed.count(COLD) + self.ledger_index.count
        if tier_index == HOT:
            return self.hot_index.count
        return self.packed.count(WARM)

    @property
    def has_entries_out(self) -> bool:
        """Whether a tier that is out of service has entries."""
        live = self.tier_health.live
        return any(
            self.count(tier_index) for tier_index in TIER_INDEXES if live[tier_index] == NOT_LIVE
        )

    @property
    def entry_count(self) -> int:
        """The number of entries in all tiers."""
        return self.count(HOT) + self.count(WARM) + self.count(COLD)

    # --- changes ----------------------------------------------------------------------------------

    def use_map(self, tier_map: TierMap) -> None:
        """Take the level of redundancy and the secret for key hashes from a new tier map."""
        self.is_absent_data_replicated = tier_map.copies > 1 and not tier_map.may_hide_entries
        if not self.hashes.secret:  # a process never changes its cluster
            self.hashes.use_secret(tier_map.hash_secret)

    def use_rights(self, *, can_invent_names: bool) -> None:
        """Record whether some restricted client may choose the names of namespaces."""
        self.may_delete_by_hash = not can_invent_names

    def set_slots(
        self, ring_version: int, min_epochs: Sequence[int], epoch: int, owned: bytes
    ) -> None:
        """Set which slots this node stores and owns, after the hash ring has changed.

        Args:
            ring_version: The version of the new ring.
            min_epochs: For each slot, the oldest epoch whose entries may still be read.
            epoch: A counter that rises whenever this node may have missed writes. New entries are
                marked with it.
            owned: 1 for each slot that this node owns, otherwise 0.
        """
        if self.is_frozen_for_shutdown:
            return

        self.owned = owned

        # The upload of a large value counts as finished once this node has seen its manifest (the
        # list of its files) stored. Forget that, because a slot's new owner may lack the manifest.
        self.parts.uploads_with_stored_manifest.clear()

        # Make new entries' versions higher than any that were given out under an earlier ring.
        self.raise_version(ring_version << VERSION_SHIFT)
        self.set_min_epochs(min_epochs, epoch)

    def set_min_epochs(self, min_epochs: Sequence[int], epoch: int) -> None:
        """Hide the entries that were stored in an epoch before their slot's minimum.

        This node may have missed writes since then, so such entries may be outdated.

        Args:
            min_epochs: By slot. EPOCH_NOT_KEPT for a slot that this node does not keep.
            epoch: The epoch for entries that are stored from now on.
        """
        if self.is_frozen_for_shutdown:
            return

        newly_hidden_slots = self.slots_hidden_by(min_epochs)
        self.min_epochs = list(min_epochs)
        self.epoch = epoch
        self.kept_slots = [
            slot for slot, min_epoch in enumerate(min_epochs) if min_epoch != EPOCH_NOT_KEPT
        ]
        self.hide_until_checked(newly_hidden_slots)

    def slots_hidden_by(self, min_epochs: Sequence[int]) -> list[int]:
        """Return the slots whose entries `set_min_epochs` would hide as possibly outdated.

        These are the slots whose number in ``min_epochs`` is above their current minimum.
        """
        if self.is_frozen_for_shutdown:
            return []
        current = self.min_epochs
        return [slot for slot, min_epoch in enumerate(min_epochs) if min_epoch > current[slot]]

    def hide_until_checked(self, slots: Sequence[int]) -> None:
        """Hide these slots' entries in the lower tiers, until their owners validate them."""
        for slot in self.packed.index.leaves.keys() & slots:
            self.packed.index.hide_until_checked(slot)
            self.unchecked.add(slot)

        unsuspended_slots = set(slots) - self.ledger_index.suspended_slots.keys()
        self.unchecked |= self.ledger_index.hide_as_unchecked(unsuspended_slots)
        self.tombstones.forget_slots(slots)
        self.missing.forget_slots(slots)  # their keys may have changed unseen

    def suspend(
        self, baselines: Mapping[int, Baseline], unsettled: Mapping[int, ChangedKeys]
    ) -> None:
        """Hide these slots' ledger rows, so that the unchanged ones can be restored later.

        Call this before `hide_until_checked`. By slot, ``baselines`` says up to when the rows are
        current, and ``unsettled`` names keys that must not be restored.
        """
        for slot, baseline in baselines.items():
            changed_keys = ChangedKeys()
            if slot in unsettled:
                changed_keys.update(unsettled[slot])
            for tombstone in self.tombstones:  # the background purge does not see hidden rows
                if tombstone.slots[slot]:
                    changed_keys.add_prefix(tombstone.selector, tombstone.version)
            self.ledger_index.suspend(slot, baseline, changed_keys)

        self.unchecked |= self.ledger_index.suspended_slots.keys() & baselines

    def note_cleared(self, selector: bytes, slots: Sequence[int], version: int) -> None:
        """Record a prefix delete, so that the suspended rows under it are never restored.

        This covers the rows on this node, and those on nodes that are away.
        """
        self.change_log.note_prefix(selector, slots, version)
        for slot in self.ledger_index.suspended_slots.keys() & slots:
            self.ledger_index.suspended_slots[slot].note(ChangedKeys(prefixes={selector: version}))

    def resume_checks(self, slots: Iterable[int]) -> None:
        """Wait again for the owners of these slots, which may have had unchecked entries before."""
        slots_in_lower_tiers = self.packed.index.leaves.keys() | self.ledger_index.unloaded_slots
        self.unchecked |= slots_in_lower_tiers.intersection(slots)

    def end_checks(self, slots: Collection[int]) -> None:
        """Discard the hidden entries of these slots that no owner has confirmed as current."""
        self.unchecked.difference_update(slots)
        self.ledger_index.delete_suspended_rows(slots)

    def freeze(self) -> None:
        """Freeze the entries, so that they can be saved for the next process.

        This process then owns no slot, so a write that was waiting for a tier is not applied.
        """
        self.is_frozen_for_shutdown = True
        self.budget.note_stop(is_stopping=True)
        self.owned = bytes(SLOTS)

    def unfreeze(self) -> None:
        """Accept changes again, because the cluster resumes while this process still runs."""
        self.is_frozen_for_shutdown = False
        self.budget.note_stop(is_stopping=False)

    def raise_version(self, version: int) -> None:
        """Make all later versions higher than this one."""
        self.version = max(self.version, version)

    def next_versions(self, count: int) -> range:
        """Allocate ``count`` entry versions, each higher than any before."""
        self.version += count
        return range(self.version - count + 1, self.version + 1)

    def next_version(self) -> int:
        return self.next_versions(1)[0]

    def put_hot(self, batch: Batch, is_promotion: bool = False) -> Failure | None:
        """Store all of these entries in the hot tier, or none of them.

        Each replaces its key's entry in any tier. A key that was already hot keeps its rank.

        Args:
            batch: The entries.
            is_promotion: The entries only move up from another tier, so this is not a write.

        Returns:
            Why nothing was stored, or None on success.
        """
        hot = self.hot
        packed = self.packed
        hot_index = self.hot_index
        ledger = self.ledger_index

        failure = hot.check_write(batch.values)
        if failure:
            return failure

        stamp = hot.stamp(self.epoch, self.tier_health.generation(HOT))
        for slot, key, version, flags, expires, value in zip(*batch):  # noqa: B905 - it is slow
            positions = hot_index.positions[slot]
            old_position = positions.get(key, 0)
            # Hot path: positional arguments are faster.
            position = hot.put(
                old_position, key, version, flags, expires, value, stamp, is_promotion
            )

            is_new_in_hot = not old_position
            if is_new_in_hot:
                positions[key] = position
                hot_index.stems.add(key, slot)
                if packed.index.count:  # the key may have an older entry in a compressed block
                    packed.forget(key, slot)
            elif old_position in hot.policy.pinned:  # only the old value was protected
                hot.policy.unpin(old_position)

            # A write makes the key's old row outdated, and a persistent entry needs a new one.
            if ledger.is_used and not is_promotion:
                ledger.forget(key, slot)
            is_persistent = flags >= PERSISTENT  # PERSISTENT is the highest bit of the flags
            if is_persistent:
                record = _new(Record, (key, version, flags, value))
                is_in_hot = True
                ledger.persist(record, slot, expires, is_in_hot, is_promotion)
            elif flags & COST and not is_promotion:
                # The value took long to compute. Count it as read, because a full disk may refuse
                # the entries that leave the hot tier unread.
                hot.policy.hit(position)

        # For the quotas, the entries count as recently used, and writes are charged to namespaces.
        if self.accounts:
            keys = zip(batch.keys, batch.slots, strict=True)
            self.accounts.note_used([hot_index.positions[slot][key] for key, slot in keys])
            if not is_promotion:
                self.accounts.charge(batch.keys, batch.values)
        return None

    def set_expiry(self, key: bytes, slot: int, expires: float) -> None:
        """Change the expiry of the key's entry in any tier, even one that is out of service."""
        self.ledger_index.set_expiry(key, slot, expires)

        position = self.hot_index.positions[slot].get(key)
        if position:
            self.hot.expires[position] = expires
            return

        index_entry = self.packed.index.find(key, slot)
        if index_entry is None:
            return

        # The expiry UNCHECKED hides an entry that may have been overwritten while this node was
        # away. Replacing it with a real expiry would make the outdated value visible again.
        address, old_expiry = index_entry
        if old_expiry != UNCHECKED:
            self.packed.index.put(key, slot, address, expires)

    def forget(self, key: bytes, slot: int) -> None:
        """Remove the key from all tiers, in service or not."""
        self.hot_index.remove(key, slot)
        self.packed.forget(key, slot)
        self.ledger_index.forget(key, slot)
        self.parts.note_deleted(key)

    def forget_packed(self, slots: Collection[int]) -> None:
        """Discard these slots' compressed entries, and stop waiting to validate hidden ones."""
        self.packed.forget_slots(slots)
        self.ledger_index.hide_as_unchecked(self.ledger_index.suspended_slots.keys() & slots)
        self.unchecked.difference_update(slots)

    def remove_if_invalid(self, key: bytes, slot: int, now: float) -> bool:
        """Remove the key's hot-tier entry if it is expired, outdated or deleted.

        Return whether it was removed.
        """
        if not self.is_garbage(key, slot, now):
            return False

        (position,) = self.current_positions((key,), (slot,), now, self.tier_health.live[HOT])
        is_expired_or_outdated = not position
        if not is_expired_or_outdated:
            # Then the entry is garbage because a prefix delete has hidden it. Tell that delete's
            # tombstone, which counts the removed keys for its client.
            tombstone = self.tombstones.tombstone_covering(key, slot, self.hot.versions[position])
            if tombstone:
                tombstone.note_removed(key)
                self.forget(key, slot)

        self.hot_index.remove(key, slot)
        return True

    # --- persistent entries that wait for their rows ----------------------------------------------

    def log_waits_for_ledger(self, now: float) -> bool:
        """Return whether the log must evict nothing, until some of its oldest entries have rows.

        The log does not wait for a ledger that takes no rows, as that could stop all writes.
        """
        if not (self.packed.waiting.count and self.ledger_index.is_open):
            return False

        first_safe_offset = self.log.written_bytes - self.log.safe_bytes
        for entry in self.packed.waiting.written_before(first_safe_offset):
            expires = self._expiry_while_waiting(entry)
            if expires is not None and expires > now and not self.packed.is_dead(entry.address):
                return True
        return False

    def _expiry_while_waiting(self, entry: WaitingEntry) -> float | None:
        """Return the entry's expiry, or None if it is deleted, hidden or not queued for a row."""
        slot = slot_of(entry.key)
        if entry.key not in self.ledger_index.unpersisted_keys:
            return None
        if self.is_hidden_by_tombstone(entry.key, slot, entry.version):
            return None

        address, expires = self.packed.index.find(entry.key, slot) or (None, UNCHECKED)
        if address != entry.address or expires == UNCHECKED:
            return None
        return expires

    def _note_waiting_entry_lost(self, entry: WaitingEntry) -> None:
        """Record that a block is gone with a persistent entry, which the other nodes still keep."""
        expires = self._expiry_while_waiting(entry)
        if expires is None:
            return

        slot = slot_of(entry.key)
        self.note_lost_without_row(entry.key, slot, entry.worth, expires)
        self.completeness.mark_incomplete((slot,))

    def note_lost_without_row(self, key: bytes, slot: int, worth: int, expires: float) -> None:
        """Have a dropped persistent entry reported as lost, unless a copy of it comes back."""
        _, row_expiry = self.ledger_index.find(key, slot) or (None, UNCHECKED)
        has_row = row_expiry != UNCHECKED  # a closed ledger cannot serve its rows, but keeps them
        if key in self.ledger_index.unpersisted_keys and not has_row:
            self.missing.note_dropped(slot, self.hashes.hash_of(key), worth, expires)

    # --- losses -----------------------------------------------------------------------------------

    def record_loss(self, slots: Iterable[int] | None, reason: str, count: int = 1) -> None:
        """Record the loss of live entries, which makes their slots incomplete.

        Args:
            slots: The affected slots, or None if any slot of this node may be affected.
            reason: One of REMOVAL_REASONS.
            count: The number of entries. With 0 nothing happens.
        """
        if count:
            affected_slots = self.kept_slots if slots is None else slots
            self.removed_counts[reason] += count
            self.completeness.mark_incomplete(affected_slots)

    def note_missing(self, value: LargeValue, cause: Loss) -> None:
        """Record that this node is about to lose its parts of a large value, and why."""
        self.missing.note_parts([stored.part for stored in value.parts], value.band, cause)

    def note_evicted(self, count: int, now: float, slots: Iterable[int] | None = None) -> None:
        """Record that the disk has evicted ``count`` live entries, in ``slots`` if known.

        Normally the other nodes evict the same entries, so this only updates a counter. But a disk
        that is failing or short of space evicts entries that the other nodes still have. Its slots
        are then marked, so that a miss in them asks those nodes.
        """
        if not count:
            return

        slots = self.kept_slots if slots is None else slots
        if self.budget.is_shrunk or not self.tier_health.tiers[COLD].is_readable:
            # The disk has failed, or a write has found it full. Fetch the entries from the other
            # nodes later. Fetching them now would only evict other entries.
            self.removed_counts["tier_lost"] += count
            self.completeness.postpone(slots, now + SHRUNK_DISK_DELAY_S)
            return

        self.removed_counts["evicted"] += count
        if self.budget.is_short_of_space:
            self.completeness.note_partly_stored(slots)

    def note_space(self, size_bytes: int) -> None:
        """Record the space available to the cold tier: the size of its files plus free space."""
        self.budget.note_space(size_bytes)
        self._track_disk_shortage()

    def _track_disk_shortage(self) -> None:
        """Track a shortage of disk space, and fetch evicted entries again once it is over.

        That may be well after the space has returned, because a shrunk tier grows at its own pace.
        """
        if not self.budget.is_short_of_space:
            self.missing.end_shortage()

        has_shortage_ended = self._was_short_of_space and not self.budget.is_short_of_space
        self._was_short_of_space = self.budget.is_short_of_space
        if has_shortage_ended and self.completeness.partly_stored:
            self.completeness.mark_incomplete(
                self.completeness.partly_stored.keys() & self.kept_slots
            )

    def note_dropped(self, slot: int, now: float) -> None:
        """Record that no tier could store an entry, and delay refetching it from other nodes."""
        self.removed_counts["dropped"] += 1
        self.completeness.postpone((slot,), now + NO_ROOM_DELAY_S)

    def note_dropped_oversized(self, slot: int) -> None:
        """Record that an entry is too large for this node, so that no backfill waits for it."""
        self.removed_counts["dropped_too_large"] += 1
        self.completeness.note_partly_stored((slot,))

    def discard(self, slot: int, address: int) -> None:
        """Discard the entry at this address, because it could not be read, and count the loss."""
        is_in_block = address > 0  # the addresses of the ledger's rows are negative
        if is_in_block:
            was_alive = self.packed.release(address)
            self.record_loss((slot,), "unreadable", count=1 if was_alive else 0)
            return

        # A running commit may have just evicted the row, and not reported that yet. The row is then
        # not damaged, although it could not be read.
        may_have_been_evicted = self.ledger_index.is_evicting and not self.is_out_of_service(COLD)
        if not may_have_been_evicted:
            self.discard_damaged(slot, address, ALL_KEY_HASHES)
            return

        self.removed_counts["evicted"] += self.ledger_index.discard(slot, address)
        if slot in self.completeness.kept_by_larger_disk:
            # Another node may still have the entry, so from now on a miss must ask that node.
            self.completeness.note_partly_stored((slot,))

    def discard_damaged(self, slot: int, address: int, key_hashes: range) -> None:
        """Discard a corrupt persistent entry, so that it is fetched again from another node.

        The entry is searched for in ``key_hashes``, a range of key hashes.
        """
        discarded_count = self.ledger_index.discard_damaged(slot, address, key_hashes)
        self.record_loss((slot,), "unreadable", discarded_count)

    def discard_unloaded_slots(self, slots: Sequence[int]) -> None:
        """Discard the persistent entries of slots whose index cannot be loaded from disk."""
        self.completeness.mark_rows_unknown(slots)
        self.ledger_index.hide_as_unchecked(slots)
        self.record_loss(set(slots).intersection(self.kept_slots), "unreadable", len(slots))

    def tick(self, now: float) -> None:
        self.note_tier_changes()

    def counters(self) -> Counters:
        """Return the store's metrics, as pairs of a name and a value."""
        return (
            ("entries", self.entry_count),
            ("rows_damaged", self.ledger_index.counts["rows_damaged"]),
            ("prefix_marks", self.tombstones.count),
            ("disk_limit_bytes", self.budget.limit),
            ("persistent_bytes", self.budget.ranked_bytes),
            ("valuable_bytes", self.budget.valuable_bytes),
            ("spare_bytes", self.budget.spare_bytes),
        )

    def note_tier_changes(self) -> None:
        """Update which slots lack entries, after a tier has failed, returned or been reset."""
        self._track_disk_shortage()

        for tier_index in TIER_INDEXES:
            # A tier gets a new generation whenever it is reset, which invalidates all its entries.
            generation = self.tier_health.generation(tier_index)
            was_reset = self._generations[tier_index] != generation
            if was_reset:
                self._generations[tier_index] = generation
                self._abandon_entries(tier_index)

            # Update the slots if the tier has gone out of service, or has returned.
            was_in_service = self._live_generations[tier_index] != NOT_LIVE
            is_in_service = not self.is_out_of_service(tier_index)
            self._live_generations[tier_index] = self.tier_health.live[tier_index]
            if is_in_service and not was_in_service:
                self.completeness.end_outage(tier_index, is_kept=True)
                self.tombstones.scan_again()  # prefix deletes can now reach the tier's entries
            elif was_in_service and not is_in_service and self.count(tier_index):
                # The tier's entries cannot be read now, so any slot may be missing some.
                self.completeness.mark_incomplete(self.kept_slots, tier_index)

    def keep_disk(self) -> None:
        """Keep the disk's entries although the tier was reset, which would normally discard them.

        They may be outdated, so the caller must hide them until they are validated.
        """
        self._generations[COLD] = self.tier_health.generation(COLD)

    def abandon_log(self) -> None:
        """Discard the disk log's entries, because the process that held their offsets has died."""
        self.record_loss(None, "tier_lost", self.log.count)
        self.packed.clear_log()

    def abandon_ledger(self) -> None:
        """Discard the persistent entries, because their disk was emptied or is not trusted."""
        if self.budget.ranking.lowest_row != LAST:  # else the unloaded slots have no rows
            self.completeness.mark_rows_unknown(self.ledger_index.unloaded_slots)
        self.ledger_index.abandon()

    def abandon(self, tier_index: TierIndex) -> None:
        """Discard everything in a tier, because the tier was drained or was found empty."""
        if tier_index == COLD:
            if self.parts:
                self.completeness.mark_incomplete(self.kept_slots)
            for value in self.parts.values.values():
                self.note_missing(value, Loss.GIVEN_UP)
            self.parts.clear()

        self._abandon_entries(tier_index)

    def _abandon_entries(self, tier_index: TierIndex) -> None:
        """Permanently discard a tier's entries, and count them as lost.

        The files of large values stay, because they never change and each read verifies them.
        """
        # Mark the slots as missing entries, so that those are copied from other nodes.
        entry_count = self.count(tier_index)
        self.removed_counts["tier_lost"] += entry_count
        was_in_service = self._live_generations[tier_index] != NOT_LIVE
        # If the tier was already out of service, `note_tier_changes` has marked the slots.
        if entry_count and was_in_service:
            self.completeness.mark_incomplete(self.kept_slots)
        self.completeness.end_outage(tier_index, is_kept=False)

        if tier_index == HOT:
            # The entries are already invisible, and will be removed in the background.
            self.ledger_index.forget_hot_copies(range(SLOTS))
        elif tier_index == WARM:
            self.packed.drop(self.warm.blocks, self.warm.blocks.by_number)
        else:
            # The cold tier has blocks that wait in memory, the log on the disk, and the ledger.
            queued_blocks = self.packed.queued_for_disk
            self.packed.drop(queued_blocks, queued_blocks.by_number)
            self.packed.clear_log()
            self.abandon_ledger()


class HotIndex:
    """The index of the hot tier's keys, by slot.

    Attributes:
        positions: For each slot, a dict from its keys to their positions in the hot tier's arrays.
        stems: Has the stem of each key in ``positions``.
    """

    __slots__ = ("_hot", "_ledger_index", "positions", "stems")

    def __init__(self, hot: HotTier, ledger: LedgerTable) -> None:
        self._hot = hot
        self._ledger_index = ledger
        self.positions: list[dict[bytes, int]] = [{} for _ in range(SLOTS)]
        self.stems = StemFilters()

    @property
    def count(self) -> int:
        return self._hot.policy.count

    def get(self, key: bytes, slot: int) -> Entry | None:
        """Return the key's entry in the hot tier, valid or not, or None if there is none."""
        position = self.positions[slot].get(key)
        return self._hot.entry(position) if position else None

    def entries(self, slot: int) -> Iterator[Entry]:
        """Iterate over a slot's hot entries, which must not change meanwhile."""
        return map(self._hot.entry, self.positions[slot].values())

    def hit(self, key: bytes, slot: int) -> None:
        """Count a read of the key's entry, if it is here."""
        position = self.positions[slot].get(key)
        if position:
            self._hot.policy.hit(position)

    def was_read(self, key: bytes, slot: int) -> bool:
        """Whether the key's entry is here, and has been read."""
        position = self.positions[slot].get(key, 0)
        policy = self._hot.policy
        return position > 0 and (policy.read_counts[position] > 0 or not policy.is_new(position))

    def remove(self, key: bytes, slot: int) -> None:
        """Remove the key from the hot tier. A persistent entry stays in the ledger."""
        position = self.positions[slot].pop(key, 0)
        if position:
            if self._hot.flags[position] >= PERSISTENT:
                self._ledger_index.note_hot_copy_removed(key, slot)
            self._hot.drop(position)
