"""One C library heap for all threads, whose free pages go back to the system.

glibc gives each thread its own heap ("arena"). Entries are allocated in one thread and freed in
another, so each heap keeps holes that are never reused, and the process grows for hours. A burst,
such as filling a member that was away, leaves holes below later allocations; glibc returns those
only on request. Measured in docs/decisions/0005-threads.md.
"""

from __future__ import annotations

import ctypes
import os
import time

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8  # malloc.h


def share_one_heap() -> None:
    """Limit glibc to one heap; call this before threads start. Does nothing if the operator has set
    MALLOC_ARENA_MAX, or if the C library has no arenas."""
    if "MALLOC_ARENA_MAX" not in os.environ:
        _set(M_ARENA_MAX, 1)


def keep_free_pages(size_bytes: int) -> None:
    """Retain this much free memory. A process that repeatedly allocates and frees large buffers
    would otherwise take a page fault for each of their pages."""
    _set(M_TRIM_THRESHOLD, size_bytes)
    _set(M_MMAP_THRESHOLD, size_bytes // 2)


def _set(option: int, value: int) -> None:
    try:
        ctypes.CDLL(None).mallopt(option, value)
    except (OSError, AttributeError):  # musl, macOS
        return


def return_free_pages() -> float:
    """Return free memory to the system; the result is how many seconds that took. No thread can
    allocate meanwhile: 0.002 s for a heap of 50 MiB, 0.013 s for one of 1 GiB. 0.0 if the C library
    has no malloc_trim(3)."""
    began = time.monotonic()
    try:
        ctypes.CDLL(None).malloc_trim(0)
    except (OSError, AttributeError):  # musl, macOS
        return 0.0
    return time.monotonic() - began
