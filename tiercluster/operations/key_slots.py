"""Maps keys to slots: the 1,024 groups of keys that the cluster distributes among its nodes.

Keys that share a slot are on one node, and can be written together.
"""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Sequence
from functools import cache
from itertools import product, repeat

SLOTS = 1024
SLOT_MASK = SLOTS - 1
_DROPPED_BITS = 4  # the lowest bits of the CRC, which do not count towards the slot
_BRACE = ord("{")  # searching bytes for an int is five times as fast as for a bytes object
_SUFFIX_CHARS = 3  # the fewest with which `_suffix_by_slot` covers all slots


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

    # Hot path: if no key has a hash tag, `map` computes all CRCs without running Python code.
    hashed_parts = map(_tag_of, keys) if _BRACE in b"".join(keys) else keys
    crcs = map(crc_hqx, hashed_parts, repeat(0))
    return [crc >> _DROPPED_BITS & SLOT_MASK for crc in crcs]


def slots_with(prefix: bytes) -> range:
    """Return the slots that keys with this prefix can be in: just one if it has a ``{tag}``."""
    has_hash_tag = _BRACE in prefix and _tag_of(prefix) != prefix
    if not has_hash_tag:
        return range(SLOTS)

    slot = slot_of(prefix)
    return range(slot, slot + 1)


def tag_in_slot(start: str, slot: int) -> str:
    """Return a hash tag that begins with ``start``, and puts its keys in the given slot."""
    # A CRC is linear: slot(start + suffix) == slot(start + zeros) ^ slot(suffix). So we can look up
    # the suffix that we need, instead of searching for it.
    slot_with_zeros = _hash_to_slot(start.encode() + bytes(_SUFFIX_CHARS))
    return start + _suffix_by_slot()[slot_with_zeros ^ slot]


@cache
def _suffix_by_slot() -> dict[int, str]:
    """Return, for each slot, a text of _SUFFIX_CHARS characters that hashes to that slot."""
    suffixes = ["".join(chars) for chars in product("0123456789abcdef", repeat=_SUFFIX_CHARS)]
    return {_hash_to_slot(suffix.encode()): suffix for suffix in suffixes}


def _hash_to_slot(data: bytes) -> int:
    """Hash bytes to a slot. `slot_of` and `slots_of` repeat this formula, to save a call."""
    return crc_hqx(data, 0) >> _DROPPED_BITS & SLOT_MASK


def _tag_of(key: bytes) -> bytes:
    """Return the bytes to hash: the text in the key's first pair of braces, or the whole key.

    Braces in the namespace are ignored, or all keys of that namespace would share a slot.
    """
    # An encoded key begins with the length of its namespace, and then the namespace.
    opening = key.find(b"{", 1 + key[0])
    closing = key.find(b"}", opening + 1)
    if opening < 0 or closing <= opening + 1:  # no braces, or nothing between them
        return key
    return key[opening + 1 : closing]
