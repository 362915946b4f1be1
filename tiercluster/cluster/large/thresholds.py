"""Which values become files although they would fit one entry.

The sizes are those from which a file is read faster than an entry that has left memory, as measured
by benchmarks/file_threshold.py. See docs/decisions/0035-large-values.md.
"""

from __future__ import annotations

import zlib
from typing import Final

from tiercluster.values.serialization import ENVELOPE, IN_SECTIONS, Large

from .transfer import Access

LOCAL_FILE_BYTES: Final = 128 * 2**10
CLUSTER_FILE_BYTES: Final = 4 * 2**20
SAMPLE_BYTES: Final = 4096


def as_file_if_quicker(
    access: Access, data: bytes | Large, flags: int
) -> tuple[bytes | Large, int]:
    """Takes and returns what `ValueCodec.encode` does. Files are not compressed, so text and
    records stay entries if a disk holds at least twice as many of those."""
    least_bytes = LOCAL_FILE_BYTES if access.local else CLUSTER_FILE_BYTES
    if isinstance(data, Large) or len(data) <= least_bytes or access.uploads.has_stalled:
        return data, flags
    if flags not in IN_SECTIONS and _compresses_well(data):
        return data, flags
    return Large((data,), flags, may_be_entry=True), ENVELOPE


def _compresses_well(data: bytes) -> bool:
    middle = len(data) // 2
    return 2 * len(zlib.compress(data[middle : middle + SAMPLE_BYTES], 1)) < SAMPLE_BYTES
