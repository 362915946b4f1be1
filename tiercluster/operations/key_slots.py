"""From a key to its slot. Keys that share a slot are on one node, and can be written together."""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Sequence
from functools import cache
from itertools import product, repeat

SLOTS = 1024
SLOT_MASK = SLOTS - 1
_DROPPED_BITS = 4  # the lowest bits of the CRC, which do not count towards the slot
_BRACE = ord("{")  # searching bytes for an int is five times as fast as for a bytes object
_ENDING_CHARS = 3  # the fewest with which `_endings` reaches all slots


def slot_of(key: bytes) -> int:
    """Return the slot of an encoded key, from 0 to SLOTS - 1, the same in every process.

    It is the CRC16 of the key, or of the text in its first braces, as in Redis Cluster: keys with
    the same ``{tag}`` share a slot.
    """
    return crc_hqx(_tag_of(key) if _BRACE in key else key, 0) >> _DROPPED_BITS & SLOT_MASK


def slots_of(keys: Sequence[bytes]) -> list[int]:
    """Return the slot of each key, faster than by calling `slot_of` for each."""
    if len(keys) == 1:
        return [slot_of(keys[0])]
    if _BRACE in b"".join(keys):
        return list(map(slot_of, keys))
    return [crc >> _DROPPED_BITS & SLOT_MASK for crc in map(crc_hqx, keys, repeat(0))]


def slots_with(prefix: bytes) -> range:
    """Return the slots that keys with this prefix can be in: just one if it has a ``{tag}``."""
    if _BRACE not in prefix or _tag_of(prefix) == prefix:
        return range(SLOTS)
    return range(slot := slot_of(prefix), slot + 1)


def tag_in_slot(start: str, slot: int) -> str:
    """Return a hash tag that begins with ``start``, and puts its keys in this slot.

    A CRC is linear, so an ending changes the slot of every text by the same bits.
    """
    with_zeros = crc_hqx(start.encode() + bytes(_ENDING_CHARS), 0) >> _DROPPED_BITS & SLOT_MASK
    return start + _endings()[with_zeros ^ slot]


@cache
def _endings() -> dict[int, str]:
    """Return, for each slot, a text of _ENDING_CHARS characters that hashes to that slot."""
    endings = map("".join, product("0123456789abcdef", repeat=_ENDING_CHARS))
    return {crc_hqx(ending.encode(), 0) >> _DROPPED_BITS & SLOT_MASK: ending for ending in endings}


def _tag_of(key: bytes) -> bytes:
    """Return the bytes to hash: the text in the key's first pair of braces, or the whole key.

    Braces in the namespace do not count, or all keys of that namespace would share a slot.
    """
    start = key.find(b"{", 1 + key[0])
    end = key.find(b"}", start + 1)
    return key[start + 1 : end] if 0 <= start < end - 1 else key
