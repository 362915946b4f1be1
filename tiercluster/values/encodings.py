"""Defines the flags byte of an entry, which says how its value is encoded and how much it matters.

Every entry has a flags byte. Its lower half is the `Encoding` of the value. Its upper half says how
much the entry matters: whether it is `PERSISTENT`, and its `COST`. The writer sets the upper half,
which stays with every copy of the entry, but is removed before a value is decoded.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from enum import IntEnum
from typing import Final

from .long_cbor import MAX_WHOLE_BYTES


class Encoding(IntEnum):
    """The encoding in an entry's flags byte. Counters that a node creates have INT, which is 0."""

    INT = 0
    RAW = 1
    CBOR = 2
    JSON = 3
    PICKLE = 4
    CUSTOM = 5
    ENVELOPE = 6  # another encoding, wrapped with metadata
    MANIFEST = 7  # describes the files of a large value; occurs only inside an envelope
    CBOR_SECTIONS = 9
    PICKLE_SECTIONS = 10
    SIGNED = 11  # a pickle that only a cached function loads: see `signed`
    COMPRESSED = 12  # another encoding, compressed; occurs only inside an envelope
    SIGNED_SECTIONS = 13  # an adapter's pickle with arrays: see `contrib/signing.py`


# As plain integers, for the fast path.
INT: Final = int(Encoding.INT)
RAW: Final = int(Encoding.RAW)
ENVELOPE: Final = int(Encoding.ENVELOPE)
MANIFEST: Final = int(Encoding.MANIFEST)
SIGNED: Final = int(Encoding.SIGNED)
COMPRESSED: Final = int(Encoding.COMPRESSED)
IN_SECTIONS: Final = frozenset(
    map(int, (Encoding.CBOR_SECTIONS, Encoding.PICKLE_SECTIONS, Encoding.SIGNED_SECTIONS, SIGNED))
)
RAW_FLAGS: Final = bytes((RAW,))  # for one value

PERSISTENT: Final = 0x80  # in the flags of an entry that must survive a crash
COST: Final = 0x70  # the mask of the cost class, which is an index into COSTS_S
COST_SHIFT: Final = 4
ENCODING: Final = 0x0F
TO_ENCODINGS: Final = bytes(flags & ENCODING for flags in range(256))  # for `bytes.translate`

COSTLY_S: Final = 0.1  # A value that was computed faster than this is treated as having no cost.
# The lower bound of each cost class after the first: 0.1 s, 0.5 s, and so on up to 26 minutes.
_COST_THRESHOLDS_S = tuple(COSTLY_S * 5**step for step in range(COST >> COST_SHIFT))
# The typical cost of each class, which is the geometric mean of its bounds.
COSTS_S: Final = (0.0, *(threshold_s * math.sqrt(5) for threshold_s in _COST_THRESHOLDS_S))


def needs_writable_buffer(flags: int, size_bytes: int) -> bool:
    """Return whether decoding saves memory if it may keep or free the buffer of a large value."""
    return flags in IN_SECTIONS or (flags == Encoding.CBOR and size_bytes > MAX_WHOLE_BYTES)


def cost_flags(cost_s: float) -> int:
    """Encode a value's computing time, on a logarithmic scale, as bits for its flags byte."""
    return bisect_right(_COST_THRESHOLDS_S, cost_s) << COST_SHIFT
