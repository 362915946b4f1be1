"""Refuses to copy a value if the copy would exceed the container's memory limit.

Exceeding that limit raises no MemoryError: the kernel kills the program. So code that cannot encode
a large value in `pieces` asks here before it allocates.
"""

from __future__ import annotations

import io
import pickle
import sys
import weakref
from typing import Any, Final

from tiercluster.common.units import short_size
from tiercluster.platforms.cgroups import read_memory_if_limited

from .classes import WouldBeLost

MIN_CHECKED_BYTES: Final = 4 * 2**20  # reading the limit is too slow for smaller allocations
RESERVE_BYTES: Final = 32 * 2**20  # stays free for unchecked allocations, and for the kernel
MEMO_COPY_FACTOR: Final = 8  # how much larger a pickler's memo becomes when copied to a dict


class ShortOfMemory(WouldBeLost):
    """Encoding the value needs more memory than is left, and another serializer would not help."""


def require_memory(size_bytes: int) -> None:
    """Raise `ShortOfMemory` unless this process can allocate another ``size_bytes``."""
    if size_bytes < MIN_CHECKED_BYTES:
        return

    memory = read_memory_if_limited()
    if memory is not None and memory.free_bytes < size_bytes + RESERVE_BYTES:
        raise ShortOfMemory(
            "encoding or decoding it would exceed this process's memory limit of "
            f"{short_size(memory.limit_bytes)}; raise the limit, or make the value smaller"
        )


class PickleFile(io.BytesIO):
    """A file in memory that raises `ShortOfMemory` before a pickler exceeds the memory limit."""

    _pickler: weakref.ref[pickle.Pickler] | None = None
    _pickler_bytes = 0
    _unchecked_bytes = 0

    def watch(self, pickler: pickle.Pickler) -> None:
        """Also keep enough memory free for this pickler's memo to grow, and to be copied."""
        self._pickler = weakref.ref(pickler)  # a cycle would keep the pickle alive for too long

    def write(self, data: Any, /) -> int:
        """Append data to the file, first checking now and then that enough memory is left."""
        self._unchecked_bytes += memoryview(data).nbytes
        pickler_bytes = sys.getsizeof(self._pickler()) if self._pickler else 0

        # Reading the memory limit is slow, so do it only after substantial growth.
        has_file_grown = self._unchecked_bytes >= MIN_CHECKED_BYTES
        has_memo_grown = pickler_bytes > self._pickler_bytes
        if has_file_grown or has_memo_grown:
            # Also leave room for copying the pickler's memo (its table of objects) to a dict.
            require_memory(self._unchecked_bytes + MEMO_COPY_FACTOR * pickler_bytes)
            self._pickler_bytes = pickler_bytes
            self._unchecked_bytes = 0
        return super().write(data)
