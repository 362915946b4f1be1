"""A GET that a client merged from several calls: no key may wait for another key's slow tier."""

from __future__ import annotations

from collections.abc import Sequence

from tiercluster.cluster.wire import LEFT_OUT, Get, Status, Values
from tiercluster.node.effects import Answered, Origin
from tiercluster.node.entries.packed_index import tag_of
from tiercluster.node.entries.reads import ReadVerbs
from tiercluster.node.entries.sight import GONE
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.tiers.blocks import MOST_ENTRIES
from tiercluster.node.tiers.entry import WARM


def read_at_once(
    store: EntryStore, read: ReadVerbs, asked: Get, slots: Sequence[int], origin: Origin, now: float
) -> Answered | None:
    """Answer with the keys that can be answered now; the others are left out."""
    near = [_is_near(store, key, slot, now) for key, slot in zip(asked.keys, slots, strict=True)]
    if all(near):
        return read.get(asked, slots, origin, now)
    some = [index for index, is_near in enumerate(near) if is_near]
    keys = tuple([asked.keys[index] for index in some])
    if not some:
        return Status.OK, Values((LEFT_OUT,) * len(near), bytes(len(near))), b""
    answered = read.get(Get(keys), [slots[index] for index in some], origin, now)
    assert answered is not None  # none of these keys needs the disk or a replica
    status, values, body = answered
    assert isinstance(values, Values)
    sizes, flags = [LEFT_OUT] * len(near), bytearray(len(near))
    for index, size, flag in zip(some, values.sizes, values.flags, strict=True):
        sizes[index], flags[index] = size, flag
    return status, Values(tuple(sizes), bytes(flags)), body


def _is_near(store: EntryStore, key: bytes, slot: int, now: float) -> bool:
    """Whether the key's value is in memory, or the key is known to be absent."""
    entry, packed = store.directory.get(key, slot), store.packed
    if entry is not None:
        return store.is_visible(entry, slot, now) or store.is_garbage(entry, slot, now)
    index = packed.indexes.get(key[: 1 + key[0]]) if packed.indexes else None
    if index is None:
        return True
    numbers = [packed.address(word) // MOST_ENTRIES for word in index.find(slot, tag_of(key))]
    return all(packed.place_of(number) in (WARM, GONE) for number in numbers)
