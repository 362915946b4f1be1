"""Tunes the C library's allocator, so that a long-running process returns free memory to the OS.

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
_START_BRK_INDEX = 44  # among the fields of /proc/self/stat that follow the process's name


def share_one_heap() -> None:
    """Limit glibc to one heap. Call this before threads start.

    This does nothing if the operator has set MALLOC_ARENA_MAX, or if the C library has no arenas.
    """
    if "MALLOC_ARENA_MAX" not in os.environ:
        _set_malloc_option(M_ARENA_MAX, 1)


def keep_free_pages(size_bytes: int) -> None:
    """Make the allocator retain this much free memory.

    A process that repeatedly allocates and frees large buffers would otherwise take a page fault
    for each of their pages.
    """
    _set_malloc_option(M_TRIM_THRESHOLD, size_bytes)
    _set_malloc_option(M_MMAP_THRESHOLD, size_bytes // 2)


def _set_malloc_option(option: int, value: int) -> None:
    try:
        ctypes.CDLL(None).mallopt(option, value)
    except OSError, AttributeError:  # musl, macOS
        return


def return_free_pages() -> float:
    """Give free heap memory back to the system.

    No thread can allocate meanwhile: 0.002 s for a heap of 50 MiB, 0.013 s for 1 GiB.

    Returns:
        The seconds that it took, or 0.0 if the C library has no malloc_trim(3).
    """
    started_at = perf_counter()
    try:
        ctypes.CDLL(None).malloc_trim(0)
    except OSError, AttributeError:  # musl, macOS
        return 0.0
    return perf_counter() - started_at


def return_holes(max_heap_bytes: int) -> Iterator[None]:
    """Give free heap blocks (holes) of 16 KiB and more back to the system, yielding after each.

    Each hole is found by allocating it, and its pages are then discarded. This does nothing if the
    thread does not allocate from the heap of brk(2), or if that heap exceeds ``max_heap_bytes``.
    """
    heap = _heap_addresses()
    # While we occupy the holes, other allocations go on top of the heap, where they keep it from
    # shrinking. So this must not run all the time.
    if heap is None or len(heap) > max_heap_bytes:
        return

    malloc = ctypes.PYFUNCTYPE(c_void_p, c_size_t)(("malloc", ctypes.pythonapi))
    free = ctypes.PYFUNCTYPE(None, c_void_p)(("free", ctypes.pythonapi))

    # Keep each hole allocated until the end, or `malloc` would return the same one again.
    occupied_holes = []
    for size_bytes in HOLE_BYTES:
        address = malloc(size_bytes)
        while address and address + size_bytes in heap:
            occupied_holes.append(address)
            _discard_pages(address, size_bytes)
            yield
            address = malloc(size_bytes)
        free(address)  # This block is outside the original heap, so no hole of this size is left.

    for address in occupied_holes:
        free(address)
        yield


def _heap_addresses() -> range | None:
    """Return the range of addresses in the heap of brk(2), or None if it is unknown."""
    try:
        status = Path("/proc/self/stat").read_bytes()
    except OSError:  # macOS, or no descriptor is left
        return None

    _, _, fields_after_name = status.rpartition(b")")
    heap_start = int(fields_after_name.split()[_START_BRK_INDEX])
    sbrk = ctypes.PYFUNCTYPE(c_void_p, c_ssize_t)(("sbrk", ctypes.pythonapi))
    return range(heap_start, sbrk(0))


def _discard_pages(address: int, size_bytes: int) -> None:
    """Release the whole pages within a block that we have allocated. They then read as zeros."""
    # Round both ends of the block inwards to page boundaries.
    start = address + (-address % mmap.PAGESIZE)
    end = (address + size_bytes) // mmap.PAGESIZE * mmap.PAGESIZE
    if sys.platform != "win32" and end > start:
        ctypes.pythonapi.madvise(c_void_p(start), c_size_t(end - start), c_int(mmap.MADV_DONTNEED))


def resident_bytes() -> int:
    """Return this process's resident memory without mapped files, or 0 if that is unknown."""
    try:
        _, pages, file_pages, *_ = map(int, Path("/proc/self/statm").read_bytes().split())
    except OSError, ValueError:  # macOS, or no descriptor is left
        return 0
    return (pages - file_pages) * mmap.PAGESIZE
