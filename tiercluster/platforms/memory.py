"""Advice to the kernel about mapped memory."""

from __future__ import annotations

import mmap
import sys
from contextlib import suppress
from ctypes import CDLL, c_size_t, c_void_p
from functools import cache

MADV_POPULATE_READ = 22  # since Linux 5.14


def load_pages(address: int, size_bytes: int) -> bool:
    """Load the pages of a mapped file. False if that fails, or the system cannot do it."""
    if sys.platform != "linux":
        return False
    return not _libc().madvise(c_void_p(address), c_size_t(size_bytes), MADV_POPULATE_READ)


def prefer_huge_pages(memory: mmap.mmap) -> None:
    """Ask for huge pages, as NumPy's allocator does: they take fewer page faults."""
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)


@cache
def _libc() -> CDLL:
    return CDLL(None)
