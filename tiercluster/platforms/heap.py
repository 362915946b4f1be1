"""One C library heap for all threads, whose free pages go back to the system.

glibc gives each thread its own heap ("arena"). Entries are allocated in one thread and freed in
another, so each heap keeps holes that are never reused, and the process grows for hours. A burst,
such as backfilling a member that was away, leaves holes below later allocations; glibc returns
those only on request. Measured in docs/design/storage.md#memory.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
from collections.abc import Iterator
from ctypes import c_int, c_size_t, c_ssize_t, c_void_p
from pathlib import Path
from time import perf_counter

# From malloc.h.
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8

HOLE_BYTES = 2**20, 2**18, 2**16, 2**14


def share_one_heap() -> None:
    """Limit glibc to one heap. Call this before threads start.

    This does nothing if the operator has set MALLOC_ARENA_MAX, or if the C library has no arenas.
    """
    if "MALLOC_ARENA_MAX" not in os.environ:
        _set(M_ARENA_MAX, 1)


def keep_free_pages(size_bytes: int) -> None:
    """Make the allocator retain this much free memory.

    A process that repeatedly allocates and frees large buffers would otherwise take a page fault
    for each of their pages.
    """
    _set(M_TRIM_THRESHOLD, size_bytes)
    _set(M_MMAP_THRESHOLD, size_bytes // 2)


def _set(option: int, value: int) -> None:
    try:
        ctypes.CDLL(None).mallopt(option, value)
    except (OSError, AttributeError):  # musl, macOS
        return


def return_free_pages() -> float:
    """Give free heap memory back to the system.

    No thread can allocate meanwhile: 0.002 s for a heap of 50 MiB, 0.013 s for 1 GiB.

    Returns:
        The seconds that it took, or 0.0 if the C library has no malloc_trim(3).
    """
    began = perf_counter()
    try:
        ctypes.CDLL(None).malloc_trim(0)
    except (OSError, AttributeError):  # musl, macOS
        return 0.0
    return perf_counter() - began


def return_holes(max_heap_bytes: int) -> Iterator[None]:
    """Give free heap blocks of 16 KiB and more back to the system, yielding after each.

    Each block is allocated, and its pages are discarded. This does nothing if the thread does not
    allocate from the heap of brk(2), or if that heap spans more than ``max_heap_bytes``.
    """
    try:
        heap_start = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[44])
    except OSError:  # macOS, or no descriptor is left
        return
    function = ctypes.PYFUNCTYPE
    libc = ctypes.pythonapi
    heap = range(heap_start, function(c_void_p, c_ssize_t)(("sbrk", libc))(0))
    # While the holes are taken, new entries go on top of the heap. If that went on for ever, there
    # might always be one that keeps the top from coming down.
    if len(heap) > max_heap_bytes:
        return
    allocate = function(c_void_p, c_size_t)(("malloc", libc))
    free = function(None, c_void_p)(("free", libc))
    taken = []
    for size_bytes in HOLE_BYTES:
        while (hole := allocate(size_bytes)) and hole + size_bytes in heap:
            taken.append(hole)
            _discard_pages(hole, size_bytes)
            yield
        free(hole)
    for hole in taken:
        free(hole)
        yield


def _discard_pages(address: int, size_bytes: int) -> None:
    """Release the whole pages within a block that we have allocated. They then read as zeros."""
    first = address + (-address % mmap.PAGESIZE)  # rounded up to a page boundary
    end = address + size_bytes
    if sys.platform != "win32" and (whole_bytes := end - end % mmap.PAGESIZE - first) > 0:
        ctypes.pythonapi.madvise(c_void_p(first), c_size_t(whole_bytes), c_int(mmap.MADV_DONTNEED))


def resident_bytes() -> int:
    """Return this process's resident memory without mapped files, or 0 if that is unknown."""
    try:
        _, pages, of_files, *_ = map(int, Path("/proc/self/statm").read_bytes().split())
    except (OSError, ValueError):  # macOS, or no descriptor is left
        return 0
    return (pages - of_files) * mmap.PAGESIZE
