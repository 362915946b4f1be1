"""Which values become files although they would fit one entry.

`Store.file_threshold` is the size from which a file is read faster than an entry, as measured
by benchmarks/file_threshold.py. See docs/decisions/0035-large-values.md.
"""

from __future__ import annotations

import zlib
from typing import Final

from tiercluster.values.serialization import ENVELOPE, IN_SECTIONS, Large

SAMPLE_BYTES: Final = 4096


def as_file_if_quicker(
    least_bytes: float, data: bytes | Large, flags: int
) -> tuple[bytes | Large, int]:
    """Mark an encoded value to be stored as a file if it is larger than ``least_bytes``.

    Files are not compressed, so text and records that compress to less than half stay entries.

    Returns:
        The data and flags, in the form of `ValueCodec.encode`.
    """
    if isinstance(data, Large) or len(data) <= least_bytes:
        return data, flags
    if flags not in IN_SECTIONS and _compresses_well(data):
        return data, flags
    return Large((data,), flags, may_be_entry=True), ENVELOPE


def _compresses_well(data: bytes) -> bool:
    middle = len(data) // 2
    return 2 * len(zlib.compress(data[middle : middle + SAMPLE_BYTES], 1)) < SAMPLE_BYTES
