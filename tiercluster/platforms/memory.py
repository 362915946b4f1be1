"""Buffers, mapped files, and advice to the kernel about mapped memory."""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
import weakref
from contextlib import suppress
from ctypes import c_int, c_long, c_size_t, c_ssize_t, c_void_p
from functools import cache

if sys.platform == "linux":
    import resource

MADV_POPULATE_READ = 22  # since Linux 5.14
_MAP_FAILED = c_void_p(-1).value
MIN_UNCLEARED_BYTES = 2**16  # fewer are cleared sooner than a C function is called
_CONSTRUCTOR = ctypes.PYFUNCTYPE(ctypes.py_object, c_void_p, c_ssize_t)
_CONSTRUCTORS = {
    bytes: _CONSTRUCTOR(("PyBytes_FromStringAndSize", ctypes.pythonapi)),
    bytearray: _CONSTRUCTOR(("PyByteArray_FromStringAndSize", ctypes.pythonapi)),
}


def uncleared[B: (bytes, bytearray)](kind: type[B], size_bytes: int) -> B:
    """Allocate a buffer without zeroing it, which would cost as much as a copy.

    It holds what the process has freed, so the caller must overwrite all of it before any use.
    """
    if size_bytes < MIN_UNCLEARED_BYTES:
        return kind(size_bytes)
    buffer: B = _CONSTRUCTORS[kind](None, size_bytes)
    return buffer


def copy_without_gil(source: bytearray, into: memoryview) -> None:
    """Copy bytes to a buffer of the same size. Other threads run while its pages are faulted in."""
    assert len(source) == len(into)
    source_address = ctypes.byref(ctypes.c_char.from_buffer(source))
    target_address = ctypes.byref(ctypes.c_char.from_buffer(into))
    ctypes.memmove(target_address, source_address, len(into))


def keep_pages_for_copy(size_bytes: int) -> None:
    """Let the allocator reuse the pages of a buffer of this size and of one copy of it.

    glibc returns free memory to the system once that exceeds twice the largest block ever freed
    (mallopt(3)). Two equal buffers just do, so each next pair would take a fault for every page.
    Freeing a larger block, which is never touched, raises that limit and overrides no setting.
    """
    if sys.platform == "linux":
        libc = _libc()
        libc.free(c_void_p(libc.malloc(c_size_t(size_bytes * 3 // 2))))


def map_file(fd: int, size_bytes: int, is_writable: bool) -> tuple[memoryview, bool, bool]:
    """Map a file into memory, copy-on-write. It is unmapped when no view of it is left.

    Returns:
        A view of the bytes, whether all pages were in memory before the call, and whether all are
        loaded now. Each flag is False if the system cannot tell.

    Raises:
        OSError: The file cannot be mapped.
    """
    if sys.platform == "win32":
        access = mmap.ACCESS_COPY if is_writable else mmap.ACCESS_READ
        return memoryview(mmap.mmap(fd, size_bytes, access=access)), False, False

    # Use the C library's function, because the calls below need the address of the mapping, which
    # `mmap.mmap` does not reveal if it is read-only. No descriptor stays open for the mapping.
    libc = _libc()
    protection = mmap.PROT_READ | (mmap.PROT_WRITE if is_writable else 0)
    address = libc.mmap(None, size_bytes, protection, mmap.MAP_PRIVATE, fd, 0)
    if address == _MAP_FAILED:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))

    memory = (ctypes.c_ubyte * size_bytes).from_address(address)
    weakref.finalize(memory, libc.munmap, address, size_bytes).atexit = False

    if sys.platform == "linux":
        # Ask what loading has cost, because systemd's usual filter kills a caller of mincore(2).
        reads_before = _count_disk_reads()
        is_loaded = _load_pages(address, size_bytes)
        was_in_memory = is_loaded and _count_disk_reads() == reads_before
    else:
        is_loaded = False
        was_in_memory = _is_in_memory(address, size_bytes)

    view = memoryview(memory).cast("B")
    if not is_writable:
        view = view.toreadonly()
    return view, was_in_memory, is_loaded


def is_cached(fd: int, start: int, size_bytes: int) -> bool:
    """Return whether a range of a file is in the page cache, without starting to read it.

    ``start`` is a multiple of the page size. The result is False if the system cannot tell.
    Ask `allows_mincore` first, because systemd's usual filter kills a caller of mincore(2).
    """
    if sys.platform == "win32":
        return False
    libc = _libc()
    address = libc.mmap(None, size_bytes, mmap.PROT_READ, mmap.MAP_SHARED, fd, start)
    if address == _MAP_FAILED:
        return False
    is_in_memory = _is_in_memory(address, size_bytes)
    libc.munmap(address, size_bytes)
    return is_in_memory


def _is_in_memory(address: int, size_bytes: int) -> bool:
    pages = ctypes.create_string_buffer(-(-size_bytes // mmap.PAGESIZE))
    return not _libc().mincore(address, size_bytes, pages) and 0 not in pages.raw


def _load_pages(address: int, size_bytes: int) -> bool:
    """Load the pages of a mapped file on Linux. False if that fails, or the kernel is too old."""
    return not _libc().madvise(c_void_p(address), c_size_t(size_bytes), MADV_POPULATE_READ)


def _count_disk_reads() -> int:
    """Return a number that grows whenever Linux reads from a disk for the calling thread."""
    if sys.platform == "linux":
        usage = resource.getrusage(resource.RUSAGE_THREAD)
        return usage.ru_majflt + usage.ru_inblock
    return 0


def discard_pages(view: memoryview) -> None:
    """Give the whole pages of a writable buffer back to Linux. Their contents are lost."""
    if sys.platform != "linux" or len(view) < mmap.PAGESIZE:
        return
    address = ctypes.addressof(ctypes.c_char.from_buffer(view))
    start = address + -address % mmap.PAGESIZE
    end = (address + len(view)) // mmap.PAGESIZE * mmap.PAGESIZE
    _libc().madvise(c_void_p(start), c_size_t(end - start), mmap.MADV_DONTNEED)


def prefer_huge_pages(memory: mmap.mmap) -> None:
    """Ask for huge pages, as NumPy's allocator does: they take fewer page faults."""
    if sys.platform != "win32" and hasattr(mmap, "MADV_HUGEPAGE"):
        with suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)


@cache
def _libc() -> ctypes.CDLL:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.argtypes = c_void_p, c_size_t, c_int, c_int, c_int, c_long
    libc.mmap.restype = c_void_p
    libc.munmap.argtypes = c_void_p, c_size_t
    libc.mincore.argtypes = c_void_p, c_size_t, c_void_p
    libc.malloc.restype = c_void_p
    return libc
