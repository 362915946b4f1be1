"""The saved index: what one process writes on its disk, so that the next one can use the entries.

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
from itertools import compress, starmap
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
_OF_BLOCKS = "live", "read", "stored", "raw_kib", "counts", "large", "large_shares", "versions"
_COLUMNS = *_OF_BLOCKS, "run_numbers", "run_serials", "run_sizes"  # attributes of the log

Unreplicated = list[Change]  # see `ReplicationSender.unreplicated`
_LeafShape = tuple[int, float, int]  # `Leaf.first`, `Leaf.earliest`, and the number of entries


@dataclass(frozen=True, slots=True)
class Holding:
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
    def complete_in(self) -> int:
        """The tier map version under which the node had all its entries; 0 if it may lack some."""
        return 0 if self.incomplete & self.slots else self.map.version

    def encode(self) -> bytes:
        sets = self.slots, self.owned, self.incomplete
        masks = [bytes([slot in slots for slot in range(SLOTS)]) for slots in sets]
        return cbor2.dumps((encode_map(self.map), self.incarnation, masks, self.entries))

    @classmethod
    def decode(cls, encoded: bytes) -> Holding:
        encoded_map, incarnation, masks, entries = cbor2.loads(encoded)
        slots, owned, incomplete = (frozenset(compress(range(SLOTS), mask)) for mask in masks)
        return cls(decode_map(encoded_map), incarnation, slots, owned, incomplete, entries)


class Header(NamedTuple):
    """The metadata at the start of a saved index, which the next process needs to reuse the disk.

    The ledger (which keeps the persistent entries on disk) also saves a header with each commit,
    for recovery after a crash.

    Attributes:
        holding: An encoded `Holding`. It is slow to encode, and most commits repeat the last.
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

    holding: bytes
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
        cls, store: EntryStore, holding: bytes, stamp: Stamp, unsettled: Mapping[int, ChangedKeys]
    ) -> Header:
        """Build a header from the current state of the store."""
        return cls(
            holding=holding,
            stamp=stamp,
            version=store.version,
            rows=store.ledger_index.row_count,
            ledger_shift_s=store.ledger_index.index.shift_s,
            tombstones=[
                (tombstone.selector, bytes(tombstone.slots), tombstone.version)
                for tombstone in store.clears
            ],
            suspended={
                slot: (rows.baseline, rows.changed.plain)
                for slot, rows in store.ledger_index.suspended.items()
            },
            unsettled={slot: changes.plain for slot, changes in unsettled.items()},
        )

    @property
    def ledger_commits(self) -> range:
        """The commit numbers that the ledger may be at; empty except after a clean stop."""
        return range(*self.commits)

    @property
    def unsettled_changes(self) -> dict[int, ChangedKeys]:
        return {slot: ChangedKeys.of(plain) for slot, plain in self.unsettled.items()}

    @property
    def histories(self) -> list[SlotHistory]:
        return [
            SlotHistory(slot, since, intervals, tuple(starmap(Departure, departures)), *flags)
            for slot, since, intervals, departures, *flags in self.logs
        ]

    def encode(self) -> bytes:
        return _section(self)


def plain_log(log: SlotHistory) -> Sequence[Any]:
    """Convert a slot's log of changed keys to plain tuples, to be saved in `Header.logs`."""
    departures = [*map(astuple, log.departures)]
    return log.slot, log.since, log.intervals, departures, log.lacks, log.is_partial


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


class Unpacked(NamedTuple):
    """A decoded index, ready for `restore`. After a crash it has no ``log``."""

    header: Header
    parts: SavedParts
    log: _SavedLog | None


# --- writing --------------------------------------------------------------------------------------


def saved(store: EntryStore, header: Header, unreplicated: Unreplicated) -> bytes:
    """Serialize the index of the entries on disk at a clean stop, for the next process to load."""
    packed = store.packed
    leaves = packed.index.leaves
    dead = [*packed.unreleased, *(leaf for tombstone in store.clears for leaf in tombstone.cut)]
    columns = [getattr(store.log, name) for name in _COLUMNS]
    table = _LogTable(
        parts=store.parts.saved(),
        shift_s=packed.index.shift_s,
        last_block=packed.numbers.last,
        figures=store.log.saved_figures(),
        lengths=list(map(len, columns)),
        leaves={slot: list(map(_shape_of, group)) for slot, group in leaves.items()},
        dead=list(map(_shape_of, dead)),
    )
    for group in (*leaves.values(), dead):
        columns += [column for leaf in group for column in leaf.columns]
    changes = [
        (source, [op._replace(value=bytes(op.value)) for op in ops], clear)
        for source, ops, clear in unreplicated
    ]
    return b"".join([header.encode(), _section(changes), _section(table), *columns])


def _section(plain: object) -> bytes:
    encoded = cbor2.dumps(plain)
    return _LENGTH.pack(len(encoded)) + encoded


def _shape_of(leaf: Leaf) -> _LeafShape:
    return leaf.first, leaf.earliest, len(leaf.key_hashes)


# --- reading --------------------------------------------------------------------------------------


class _Reader:
    """Reads a saved index from its start. ``rest`` has the bytes that are not read yet."""

    def __init__(self, index: bytes) -> None:
        self.rest = memoryview(index)

    def section(self) -> bytes:
        (size_bytes,) = _LENGTH.unpack(self._take(_LENGTH.size))
        return bytes(self._take(size_bytes))

    def header(self) -> Header:
        holding, stamp, *others = cbor2.loads(self.section())
        return Header(holding, Stamp(*stamp), *others)

    def log(self, store: EntryStore) -> _SavedLog:
        table = _LogTable(*cbor2.loads(self.section()))
        columns = [array(getattr(store.log, name).typecode) for name in _COLUMNS]
        for column, length in zip(columns, table.lengths, strict=True):
            self._fill(column, length)
        leaves = {slot: list(map(self._leaf, shapes)) for slot, shapes in table.leaves.items()}
        return _SavedLog(table, columns, leaves, list(map(self._leaf, table.dead)))

    def _leaf(self, shape: _LeafShape) -> Leaf:
        first, earliest, length = shape
        leaf = Leaf(first, earliest)
        for column in leaf.columns:
            self._fill(column, length)
        return leaf

    def _fill(self, column: array[Any], length: int) -> None:
        column.frombytes(self._take(length * column.itemsize))

    def _take(self, size_bytes: int) -> memoryview:
        taken = self.rest[:size_bytes]
        self.rest = self.rest[size_bytes:]
        return taken


def header_in(index: bytes) -> Header:
    """Read the header, without decoding the large remainder."""
    return _Reader(index).header()


def holding_in(index: bytes) -> Holding:
    """Read from a saved index which slots the node stored, and under which tier map."""
    return Holding.decode(header_in(index).holding)


def unreplicated_in(index: bytes, wall: WallClock, now: float) -> Unreplicated:
    """Read the unreplicated changes, with expiry times on this process's clock."""
    reader = _Reader(index)
    shift_s = wall.shift_s(reader.header().stamp, now)
    if not reader.rest:
        return []
    return [
        Change(
            source,
            tuple(op._replace(expires=op.expires + shift_s) for op in map(Op._make, ops)),
            Clear(clear[0], tuple(clear[1]), clear[2]) if clear else None,
        )
        for source, ops, clear in cbor2.loads(reader.section())
    ]


def unpacked(store: EntryStore, index: bytes, ledger: FoundLedger | None) -> Unpacked:
    """Decode a saved index for `restore`, without changing the store.

    This is the step whose time grows with the number of entries. It is separate so that it can be
    done before the node joins.
    """
    reader = _Reader(index)
    header = reader.header()
    recorded = ledger.parts if ledger else ()
    if not reader.rest:
        return Unpacked(header, SavedParts(recorded if ledger else None, recorded), None)
    reader.section()  # the unreplicated changes
    log = reader.log(store)
    return Unpacked(header, SavedParts(log.table.parts, recorded), log)


def restore(
    store: EntryStore, found: Unpacked, slots: Container[int], shift_s: float, has_ledger: bool
) -> bool:
    """Install a decoded index in the store, keeping only the entries of these slots.

    Return False, with no entry restored, if there are neither entries of those slots nor parts of
    large values nor a ledger, or the store has already made blocks of its own. ``shift_s``
    translates expiry times (`WallClock.shift_s`).
    """
    store.raise_version(found.header.version)
    has_blocks = found.log is not None and any(slot in slots for slot in found.log.leaves)
    if not (has_ledger or has_blocks or found.parts.held) or store.packed.numbers.last:
        return False
    if (log := found.log) is not None:
        store.log.restore(log.table.figures, zip(_COLUMNS, log.columns, strict=True))
        store.packed.restore(log.table.last_block, log.dead)
        store.packed.index.adopt(log.leaves, log.table.shift_s + shift_s)
    store.parts.restore(found.parts)
    store.budget.restored()
    for selector, covered, version in found.header.tombstones:
        store.clears.add(Tombstone(selector, bytearray(covered), version))
    others = [slot for slot in range(SLOTS) if slot not in slots]
    store.forget_packed(others)
    store.clears.forget_slots(others)
    return True
