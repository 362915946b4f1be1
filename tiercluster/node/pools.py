"""Gives the pages of CPython's empty pools back to the system, which CPython itself never does.

    arena, 1 MiB:   | pool | pool | pool | ...      freed only when all of its 64 pools are empty
    pool, 16 KiB:   | head | block | block | ...    for objects of one size, up to 512 bytes

One float in a free list pins a whole arena, and in a node nearly each has such an object. So an
empty pool is *retired*: all of its blocks are allocated, which makes it ours, and its pages are
discarded. The allocator keeps a full pool in no list, and uses its head only when one of its blocks
is freed. To *revive* the pool, the head is put back and the blocks are freed.
Objects/obmalloc.c of CPython; docs/decisions/0048-memory-after-a-shift.md.
"""

from __future__ import annotations

import ctypes
import mmap
import resource
import sys
from array import array
from collections.abc import Iterator
from ctypes import c_size_t, c_void_p

from .heap import discard_pages

POOL_BYTES, HEAD_BYTES, BLOCK_BYTES = 2**14, 48, 512
OFFSETS = list(range(HEAD_BYTES, POOL_BYTES - BLOCK_BYTES + 1, BLOCK_BYTES))
STEP_BLOCKS = 16 * len(OFFSETS)  # between two yields
MAX_SHARED = 512  # pools of which others have a part; with another allocator that is all of them

# A later CPython may have other pools: read its obmalloc.c before you raise this.
IS_KNOWN = (
    sys.platform == "linux"
    and sys.implementation.name == "cpython"
    and sys.version_info < (3, 15)
    and ctypes.sizeof(c_void_p) == 8
    and POOL_BYTES % mmap.PAGESIZE == 0
)


class RetiredPools:
    """Does nothing where the allocator is not the one described above."""

    def __init__(self) -> None:
        self._pools, self._heads = array("Q"), bytearray()
        if IS_KNOWN:  # these calls hold the interpreter lock, as the allocator demands
            function, api = ctypes.PYFUNCTYPE, ctypes.pythonapi
            self._allocate = function(c_void_p, c_size_t)(("PyObject_Malloc", api))
            self._free = function(None, c_void_p)(("PyObject_Free", api))

    @property
    def size_bytes(self) -> int:
        return len(self._pools) * POOL_BYTES

    def retire(self, max_bytes: int) -> Iterator[None]:
        """Retire empty pools in short steps, until there are no more, or this much is retired."""
        taken: dict[int, list[int]] = {}  # the offsets of our blocks, by pool
        while IS_KNOWN and self.size_bytes < max_bytes and len(taken) < MAX_SHARED:
            touched_bytes, size_bytes = _touched_bytes(), self.size_bytes
            if not all(self._take_block(taken) for _ in range(STEP_BLOCKS)):
                break
            if 2 * (_touched_bytes() - touched_bytes) > self.size_bytes - size_bytes > 0:
                yield from self.revive(size_bytes)  # those were of a new arena
                break
            yield
        for pool, offsets in taken.items():
            self._free_blocks(pool, offsets)
            yield

    def revive(self, max_bytes: int) -> Iterator[None]:
        """Let CPython have pools again, until no more than this is retired."""
        while self.size_bytes > max_bytes:
            pool = self._pools.pop()
            ctypes.memmove(pool, bytes(self._heads[-HEAD_BYTES:]), HEAD_BYTES)
            del self._heads[-HEAD_BYTES:]
            self._free_blocks(pool, OFFSETS)
            yield

    def _take_block(self, taken: dict[int, list[int]]) -> bool:
        """False if there is no memory."""
        block = self._allocate(BLOCK_BYTES)
        if block is None:
            return False
        offset = block % POOL_BYTES
        pool = block - offset
        offsets = taken.setdefault(pool, [])
        offsets.append(offset)
        if len(offsets) == len(OFFSETS) and sorted(offsets) == OFFSETS:
            del taken[pool]
            self._heads += ctypes.string_at(pool, HEAD_BYTES)
            self._pools.append(pool)
            discard_pages(pool, POOL_BYTES)
        return True

    def _free_blocks(self, pool: int, offsets: list[int]) -> None:
        for offset in offsets:
            self._free(pool + offset)


def _touched_bytes() -> int:
    """Of the pages that the system had to find for this thread so far."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt * mmap.PAGESIZE
