"""Encodes and decodes the index of the entries on disk, so that a restarted node can reuse them.

Ordinary entries are packed into blocks, which form the log, and are indexed by arrays called
leaves. Persistent entries are rows in the ledger, a database. Large values are files, called
parts. A tombstone records a prefix delete.

    with each commit of the ledger:  header
    at a clean stop:                 header | unreplicated changes | the log's table | columns

Each section but the last is CBOR after its length, so it can be read without the others. The
columns are the raw bytes of arrays. They are thus copied only once, which limits the shard's pause
and the memory that a stop needs.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Container, Mapping, Sequence
from dataclasses import astuple, dataclass
from itertools import compress
from typing import Any, NamedTuple

import cbor2

from tiercluster.cluster.protocol.messages import Departure, SlotHistory
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.wall_clock import Stamp, WallClock
from tiercluster.node.peers.replication.stream import Clear, Op
from tiercluster.node.peers.replication.uncommitted_suffix import Change
from tiercluster.node.store.entries.clears import Tombstone
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.ledger.batches import FoundLedger, PartPages
from tiercluster.node.store.ledger.suspended import ChangedKeys, PlainChanges
from tiercluster.node.store.parts.part_table import SavedParts
from tiercluster.node.store.tables.packed_index import Leaf
from tiercluster.tiermap import TierMap, decode_map, encode_map

_LENGTH = struct.Struct("<Q")  # of a section
_BLOCK_COLUMNS = (
    "live_masks",
    "read_masks",
    "disk_bytes",
    "unpacked_kib",
    "counts",
    "large_masks",
    "large_shares",
    "versions",
)
_COLUMNS = *_BLOCK_COLUMNS, "run_numbers", "run_serials", "run_sizes"  # attributes of the log

Unreplicated = list[Change]  # see `ReplicationSender.unreplicated`


class _LeafShape(NamedTuple):
    """The metadata of a `Leaf`, which is saved apart from its arrays."""

    first: int
    earliest: float
    entry_count: int


@dataclass(frozen=True, slots=True)
class SlotSnapshot:
    """A snapshot of the slots that a node stored, from which it resumes after a restart.

    Attributes:
        map: The tier map at the time of the snapshot.
        incarnation: The node's incarnation at that time.
        slots: The slots that the node owned or replicated.
        owned: The slots that it owned.
        incomplete: The slots of which it may lack entries.
        entries: The number of entries on the disk.
    """

    map: TierMap
    incarnation: str
    slots: frozenset[int]
    owned: frozenset[int]
    incomplete: frozenset[int]
    entries: int = 0

    @property
    def complete_version(self) -> int:
        """The tier map version under which the node had all its entries; 0 if it may lack some."""
        return 0 if self.incomplete & self.slots else self.map.version

    def encode(self) -> bytes:
        """Encode the snapshot. Each set of slots becomes a mask, with one byte for each slot."""
        masks = [_to_mask(self.slots), _to_mask(self.owned), _to_mask(self.incomplete)]
        return cbor2.dumps((encode_map(self.map), self.incarnation, masks, self.entries))

    @classmethod
    def decode(cls, encoded: bytes) -> SlotSnapshot:
        """Decode the result of `encode`."""
        encoded_map, incarnation, masks, entries = cbor2.loads(encoded)
        slots_mask, owned_mask, incomplete_mask = masks
        return cls(
            map=decode_map(encoded_map),
            incarnation=incarnation,
            slots=_from_mask(slots_mask),
            owned=_from_mask(owned_mask),
            incomplete=_from_mask(incomplete_mask),
            entries=entries,
        )


def _to_mask(slots: frozenset[int]) -> bytes:
    return bytes([slot in slots for slot in range(SLOTS)])


def _from_mask(mask: bytes) -> frozenset[int]:
    return frozenset(compress(range(SLOTS), mask))


class Header(NamedTuple):
    """The metadata at the start of a saved index, which the next process needs to reuse the disk.

    The ledger also saves a header with each commit, for recovery after a crash.

    Attributes:
        snapshot: An encoded `SlotSnapshot`. It is slow to encode, and most commits repeat the last.
        stamp: When it was made, by which the next process translates expiry times.
        version: The highest version that an entry has had.
        rows: The number of entries in the ledger.
        ledger_shift_s: The offset from the ledger's clock to that of the writing process.
        tombstones: The selector, slots and version of each prefix delete that is not swept yet.
        suspended: For each slot whose persistent values are hidden as possibly stale: until when
            they were current (`Baseline`), and the keys known to have changed since.
        unsettled: By slot, the keys whose last change other nodes may lack (see `peering`).
        commits: After a clean stop, the bounds of the range in which the last commit lies.
        logs: After a clean stop, the logs of changes of the owned slots; see `plain_log`.
    """

    snapshot: bytes
    stamp: Stamp
    version: int
    rows: int
    ledger_shift_s: float
    tombstones: Sequence[tuple[bytes, bytes, int]]
    suspended: Mapping[int, tuple[Sequence[Any], PlainChanges]]
    unsettled: Mapping[int, PlainChanges]
    commits: Sequence[int] = (0, 0)
    logs: Sequence[Sequence[Any]] = ()

    @classmethod
    def of(
        cls, store: EntryStore, snapshot: bytes, stamp: Stamp, unsettled: Mapping[int, ChangedKeys]
    ) -> Header:
        """Build a header from the current state of the store, using only types that CBOR has.

        The header has what the next process needs to tell which entries on disk it may serve. That
        includes the rows that are suspended (hidden) because they may have missed writes.

        Args:
            store: The store.
            snapshot: The encoded record of the slots that this node stores, and of its tier map.
            stamp: The current time, for converting expiry times to the next process's clock.
            unsettled: By slot, the keys whose last change may not have reached every copy.
        """
        ledger_index = store.ledger_index
        tombstones = [
            (tombstone.selector, bytes(tombstone.slots), tombstone.version)
            for tombstone in store.tombstones
        ]
        suspended = {
            slot: (rows.baseline, rows.changed.plain)
            for slot, rows in ledger_index.suspended_slots.items()
        }

        return cls(
            snapshot=snapshot,
            stamp=stamp,
            version=store.version,
            rows=ledger_index.row_count,
            ledger_shift_s=ledger_index.index.shift_s,
            tombstones=tombstones,
            suspended=suspended,
            unsettled={slot: changed_keys.plain for slot, changed_keys in unsettled.items()},
        )

    @property
    def ledger_commits(self) -> range:
        """The commit numbers that the ledger may be at; empty except after a clean stop."""
        return range(*self.commits)

    @property
    def changes_in_flight(self) -> dict[int, ChangedKeys]:
        """The decoded form of ``unsettled``."""
        return {slot: ChangedKeys.of(plain) for slot, plain in self.unsettled.items()}

    @property
    def histories(self) -> list[SlotHistory]:
        """The decoded form of ``logs``: the log of changed keys of each owned slot."""
        histories = []
        for slot, since, intervals, departures, was_owner_incomplete, is_partial in self.logs:
            history = SlotHistory(
                slot=slot,
                since=since,
                intervals=intervals,
                departures=tuple(Departure(*fields) for fields in departures),
                was_owner_incomplete=was_owner_incomplete,
                is_partial=is_partial,
            )
            histories.append(history)
        return histories

    def encode(self) -> bytes:
        return _encode_section(self)


def plain_log(log: SlotHistory) -> Sequence[Any]:
    """Convert a slot's log of changed keys to plain tuples, to be saved in `Header.logs`."""
    departures = [astuple(departure) for departure in log.departures]
    return log.slot, log.since, log.intervals, departures, log.was_owner_incomplete, log.is_partial


class _LogTable(NamedTuple):
    """The metadata of the saved index of the on-disk block log.

    The index's large arrays follow it as raw bytes, in the order of the last three fields. A *leaf*
    is a section of one slot's key index.

    Attributes:
        parts: The records of the parts of large values; see `PartTable.saved`.
        shift_s: The offset from the expiry times in the leaves to the writing process's clock.
        last_block: The highest number that a block has had.
        figures: See the log's `saved_figures`.
        lengths: The number of items in each of `_COLUMNS`.
        leaves: The leaves of the packed index, by slot.
        dead: The leaves whose entries are gone, but still count as live in their blocks.
    """

    parts: PartPages | None
    shift_s: float
    last_block: int
    figures: Any
    lengths: Sequence[int]
    leaves: dict[int, list[_LeafShape]]
    dead: Sequence[_LeafShape]


class _SavedLog(NamedTuple):
    """The decoded index of the on-disk block log: its metadata, arrays and key index sections."""

    table: _LogTable
    columns: list[array[Any]]
    leaves: dict[int, list[Leaf]]
    dead: list[Leaf]


class DecodedIndex(NamedTuple):
    """A decoded index, ready for `restore`. After a crash it has no ``log``."""

    header: Header
    parts: SavedParts
    log: _SavedLog | None


# --- writing --------------------------------------------------------------------------------------


def encode_index(store: EntryStore, header: Header, unreplicated: Unreplicated) -> bytes:
    """Serialize the index of the entries on disk at a clean stop, for the next process to load.

    The index consists of large arrays. Some describe the blocks on disk, and the others form
    "leaves", which each locate a range of keys. The arrays are saved as raw bytes, after a table
    that gives their lengths.
    """
    live_leaves = store.packed.index.leaves
    # Dead leaves list entries that were deleted, but whose space is not released yet.
    dead_leaves = list(store.packed.leaves_to_release)
    for tombstone in store.tombstones:
        dead_leaves.extend(tombstone.detached_leaves)

    arrays = [getattr(store.log, name) for name in _COLUMNS]  # those that describe the blocks
    table = _LogTable(
        parts=store.parts.saved(),
        shift_s=store.packed.index.shift_s,
        last_block=store.packed.block_numbers.last,
        figures=store.log.saved_figures(),
        lengths=[len(column) for column in arrays],
        leaves={slot: _shapes_of(leaves) for slot, leaves in live_leaves.items()},
        dead=_shapes_of(dead_leaves),
    )

    for leaves in (*live_leaves.values(), dead_leaves):
        for leaf in leaves:
            arrays.extend(leaf.columns)

    return b"".join(
        [header.encode(), _encode_changes(unreplicated), _encode_section(table), *arrays]
    )


def _encode_changes(changes: Unreplicated) -> bytes:
    """Encode the section with the changes that other nodes may be missing."""
    plain_changes = []
    for change in changes:
        ops = [op._replace(value=bytes(op.value)) for op in change.ops]
        plain_changes.append((change.source, ops, change.clear))
    return _encode_section(plain_changes)


def _encode_section(plain: object) -> bytes:
    """Encode an object as CBOR, preceded by its length."""
    encoded = cbor2.dumps(plain)
    return _LENGTH.pack(len(encoded)) + encoded


def _shapes_of(leaves: Sequence[Leaf]) -> list[_LeafShape]:
    return [_LeafShape(leaf.first, leaf.earliest, len(leaf.key_hashes)) for leaf in leaves]


# --- reading --------------------------------------------------------------------------------------


class _Reader:
    """Reads a saved index from its start. ``rest`` has the bytes that are not read yet."""

    def __init__(self, index: bytes) -> None:
        self.rest = memoryview(index)

    def read_section(self) -> bytes:
        """Read the next section, which is still encoded as CBOR."""
        (size_bytes,) = _LENGTH.unpack(self._take(_LENGTH.size))
        return bytes(self._take(size_bytes))

    def read_header(self) -> Header:
        """Read and decode the header, which is the first section."""
        snapshot, stamp, *other_fields = cbor2.loads(self.read_section())
        return Header(snapshot, Stamp(*stamp), *other_fields)

    def read_log(self, store: EntryStore) -> _SavedLog:
        """Read the index of the block log: first its table, and then the arrays that it lists."""
        table = _LogTable(*cbor2.loads(self.read_section()))

        columns = [array(getattr(store.log, name).typecode) for name in _COLUMNS]
        for column, length in zip(columns, table.lengths, strict=True):
            self._fill(column, length)

        live_leaves = {slot: self._read_leaves(shapes) for slot, shapes in table.leaves.items()}
        dead_leaves = self._read_leaves(table.dead)
        return _SavedLog(table, columns, live_leaves, dead_leaves)

    def _read_leaves(self, shapes: Sequence[_LeafShape]) -> list[Leaf]:
        """Read the arrays of the leaves that ``shapes`` describes."""
        leaves = []
        for first, earliest, entry_count in shapes:
            leaf = Leaf(first, earliest)
            for column in leaf.columns:
                self._fill(column, entry_count)
            leaves.append(leaf)
        return leaves

    def _fill(self, column: array[Any], length: int) -> None:
        column.frombytes(self._take(length * column.itemsize))

    def _take(self, size_bytes: int) -> memoryview:
        taken = self.rest[:size_bytes]
        self.rest = self.rest[size_bytes:]
        return taken


def read_header(index: bytes) -> Header:
    """Read the header, without decoding the large remainder."""
    return _Reader(index).read_header()


def read_snapshot(index: bytes) -> SlotSnapshot:
    """Read from a saved index which slots the node stored, and under which tier map."""
    return SlotSnapshot.decode(read_header(index).snapshot)


def read_unreplicated(index: bytes, wall: WallClock, now: float) -> Unreplicated:
    """Read the changes that other nodes may be missing, with expiry times on our own clock."""
    reader = _Reader(index)
    clock_shift_s = wall.shift_s(reader.read_header().stamp, now)
    if not reader.rest:
        return []  # After a crash there is only a header.

    changes = []
    for source, saved_ops, saved_clear in cbor2.loads(reader.read_section()):
        ops = tuple(_decode_op(fields, clock_shift_s) for fields in saved_ops)
        changes.append(Change(source, ops, _decode_clear(saved_clear)))
    return changes


def _decode_op(fields: Sequence[Any], clock_shift_s: float) -> Op:
    """Decode the saved change of one key, and move its expiry time to this process's clock."""
    op = Op._make(fields)
    return op._replace(expires=op.expires + clock_shift_s)


def _decode_clear(fields: Sequence[Any] | None) -> Clear | None:
    """Decode a saved prefix delete, if there is one."""
    if not fields:
        return None

    selector, slots, version = fields
    return Clear(selector, tuple(slots), version)


def decode_index(store: EntryStore, index: bytes, ledger: FoundLedger | None) -> DecodedIndex:
    """Decode a saved index for `restore`, without changing the store.

    This takes long for many entries, so it is done before the node joins. The result includes the
    list of parts, the files that hold large values. ``ledger`` describes the database of persistent
    entries, which also records the parts.
    """
    reader = _Reader(index)
    header = reader.read_header()
    parts_in_ledger = ledger.parts if ledger is not None else ()

    has_only_header = not reader.rest
    if has_only_header:
        # After a crash there is only the header, so the ledger has the only list of parts.
        parts_on_disk = parts_in_ledger if ledger is not None else None
        log = None
    else:
        # A clean stop has saved the full list of parts, which may differ from the ledger's.
        reader.read_section()  # Skip the unreplicated changes.
        log = reader.read_log(store)
        parts_on_disk = log.table.parts

    return DecodedIndex(header, SavedParts(parts_on_disk, ledger_pages=parts_in_ledger), log)


def restore(
    store: EntryStore, index: DecodedIndex, slots: Container[int], shift_s: float, has_ledger: bool
) -> bool:
    """Load a decoded index into the store, so that the entries on disk can be read again.

    Only the entries of ``slots`` are kept. ``shift_s`` translates the saved expiry times to this
    process's clock. ``has_ledger`` says whether the disk also has usable persistent entries.

    Returns:
        False if there is nothing to restore, or the store has already made blocks of its own.
    """
    store.raise_version(index.header.version)  # New writes must get higher versions.

    log = index.log
    has_saved_blocks = log is not None and any(slot in slots for slot in log.leaves)
    has_anything_saved = has_ledger or has_saved_blocks or bool(index.parts.held_parts)
    has_new_blocks = store.packed.block_numbers.last > 0
    if not has_anything_saved or has_new_blocks:
        return False

    # Restore the ordinary entries, which are packed into a log of blocks.
    if log is not None:
        store.log.restore(log.table.figures, zip(_COLUMNS, log.columns, strict=True))
        store.packed.restore(log.table.last_block, log.dead)
        store.packed.index.adopt(log.leaves, log.table.shift_s + shift_s)

    # Restore the files of large values, and the prefix deletes that are still being applied.
    store.parts.restore(index.parts)
    store.budget.cover_adopted_content()
    for selector, slot_mask, version in index.header.tombstones:
        store.tombstones.add(Tombstone(selector, bytearray(slot_mask), version))

    # The whole index was loaded, so now drop what belongs to the unwanted slots.
    other_slots = [slot for slot in range(SLOTS) if slot not in slots]
    store.forget_packed(other_slots)
    store.tombstones.forget_slots(other_slots)
    return True
