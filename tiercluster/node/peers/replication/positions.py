"""Converts a position in a listing of keys to and from the two numbers that messages carry.

All nodes list keys in the same order: by slot, and within a slot by key hash. A *position* in that
order is one integer, but is sent as a slot and a key hash.
"""

from __future__ import annotations

from tiercluster.node.store.entries.walk import END_OF_SCAN
from tiercluster.node.store.tables.key_hashes import KEY_HASH_BITS

_NO_NEXT_PAGE = -1  # sent as the slot of the next page, after the last page


def join_position(slot: int, key_hash: int) -> int:
    """Return the position of a key hash in a slot."""
    return slot << KEY_HASH_BITS | key_hash


def split_position(position: int) -> tuple[int, int]:
    """Return the slot and the key hash of a position."""
    return divmod(position, 1 << KEY_HASH_BITS)


def join_page_end(slot: int, key_hash: int) -> int:
    """Return the position at which a received page ends; END_OF_SCAN if it is the last page."""
    if slot < 0:
        return END_OF_SCAN
    return join_position(slot, key_hash)


def split_page_end(end: int) -> tuple[int, int]:
    """Return the slot and the key hash that tell the receiver of a page where it ends."""
    if end == END_OF_SCAN:
        return _NO_NEXT_PAGE, 0
    return split_position(end)
