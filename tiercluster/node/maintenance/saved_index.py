"""Saves the index of the packed entries at a clean stop, and restores it at the next start."""

from __future__ import annotations

from collections.abc import Callable
from io import BytesIO
from typing import Any

import cbor2

from tiercluster.node.entries.clears import Mark
from tiercluster.node.entries.packed_index import Part
from tiercluster.node.entries.store import EntryStore

_ROWS = "live", "read", "stored", "raw_kib", "counts", "large", "large_shares"
_COLUMNS = *_ROWS, "run_numbers", "run_serials", "run_sizes"
_FIGURES = "size_bytes", "live_bytes", "ahead_bytes", "count", "first", "oldest", "hand", "longest"


def saved(store: EntryStore, wall_offset_s: float, locks: bytes) -> bytes:
    """The serialized index. ``wall_offset_s``: the wall clock minus the monotonic clock, which
    expiry times use. ``locks``: kept with it, for `locks_in`."""
    packed, disk, index = store.packed, store.packed.disk, store.packed.index
    dead = [*packed.unreleased, *(part for mark in store.clears for part in mark.cut)]
    return cbor2.dumps(
        {
            "locks": locks,
            "version": store.directory.version,
            "wall": wall_offset_s + index.shift_s,
            "last": packed.numbers.last,
            "owned": store.directory.owned,
            "figures": [getattr(disk, name) for name in _FIGURES],
            "columns": [getattr(disk, name).tobytes() for name in _COLUMNS],
            "marks": [(mark.prefix, bytes(mark.slots), mark.version) for mark in store.clears],
            "parts": {slot: list(map(_plain, parts)) for slot, parts in index.parts.items()},
            "dead": list(map(_plain, dead)),
        }
    )


def locks_in(data: bytes) -> bytes:
    """The locks of a saved index. They come first, so that the rest need not be decoded."""
    stream = BytesIO(data)
    stream.seek(1)  # past the head of a map of fewer than 24 items
    decoder = cbor2.CBORDecoder(stream)
    locks: Any = decoder.decode() if data and decoder.decode() == "locks" else b""
    return bytes(locks)


def restore(
    store: EntryStore, data: bytes, is_mine: Callable[[int], bool], wall_offset_s: float
) -> bool:
    """Restore the previous process's entries in the slots that it owned and that this one owns.
    False, with nothing restored, if there are none."""
    found: dict[str, Any] = cbor2.loads(data)
    packed, disk, index = store.packed, store.packed.disk, store.packed.index
    store.directory.version = max(store.directory.version, found["version"])
    others = [slot for slot in found["parts"] if not (found["owned"][slot] and is_mine(slot))]
    if len(others) == len(found["parts"]) or packed.numbers.last:
        return False
    packed.numbers.last, packed.dropped_from = found["last"], 1  # some blocks were left in memory
    for name, figure in zip(_FIGURES, found["figures"], strict=True):
        setattr(disk, name, figure)
    for name, column in zip(_COLUMNS, found["columns"], strict=True):
        getattr(disk, name).frombytes(column)
    for prefix, slots, version in found["marks"]:
        store.clears.add(Mark(prefix, bytearray(slots), version))
    index.shift_s = found["wall"] - wall_offset_s  # each process has its own monotonic clock
    index.parts = {slot: list(map(_part, parts)) for slot, parts in found["parts"].items()}
    index.count = sum(len(part.words) for parts in index.parts.values() for part in parts)
    packed.unreleased += map(_part, found["dead"])
    packed.forget_slots(others)
    return True


def _plain(part: Part) -> tuple[object, ...]:
    columns = part.words, part.locations, part.expiries
    return part.first, part.earliest, *(column.tobytes() for column in columns)


def _part(plain: list[Any]) -> Part:
    part = Part(*plain[:2])
    words, locations, expiries = plain[2:]
    part.words.frombytes(words)
    part.locations.frombytes(locations)
    part.expiries.frombytes(expiries)
    return part
