"""Allocates the memory into which a large value is downloaded."""

from __future__ import annotations

import ctypes
import mmap
import weakref
from collections.abc import Callable
from io import BytesIO

from tiercluster.platforms.memory import prefer_huge_pages
from tiercluster.values.sections import Buffer

from .parts import bytes_of, out_of_memory
from .steps import Procedure


def fill_new_buffer(
    size_bytes: int, fill: Callable[[memoryview], Procedure[None]], *, is_writable: bool
) -> Procedure[Buffer]:
    """Allocate a buffer, let ``fill`` write into it, and return it without copying.

    A large buffer uses no memory before it is written to.

    Returns:
        A writable view, on which arrays can be built, if ``is_writable``. Otherwise bytes.

    Raises:
        SerializationError: There is not enough memory.
    """
    if is_writable:
        view = memoryview(allocate_writable(size_bytes))
        yield from fill(view)
        return view

    try:
        buffer = BytesIO(bytes(size_bytes))  # A BytesIO lets us fill a `bytes` object in place.
    except MemoryError:
        raise out_of_memory(size_bytes) from None
    yield from fill(_safe_getbuffer(buffer))
    return buffer.getvalue()  # CPython does not copy the bytes once no view of them is left.


def allocate_writable(size_bytes: int) -> bytearray | mmap.mmap:
    """Allocate zeroed memory. Above 1 MiB it is mapped, so that pages are only used on demand.

    Raises:
        SerializationError: There is not enough memory.
    """
    try:
        if size_bytes <= bytes_of(piece_count=1):
            return bytearray(size_bytes)
        memory = mmap.mmap(-1, size_bytes, access=mmap.ACCESS_COPY)
    except MemoryError, OSError:
        raise out_of_memory(size_bytes) from None

    prefer_huge_pages(memory)
    return memory


def _safe_getbuffer(buffer: BytesIO) -> memoryview:
    """Return a view like `BytesIO.getbuffer`, whose slices may safely stay in a traceback."""
    # Wrap the view in a ctypes array, whose finalizer keeps the BytesIO reachable until all slices
    # are gone. Otherwise the garbage collector could find the BytesIO and a view of it in an
    # error's reference cycle, and CPython would print a BufferError.
    direct_view = buffer.getbuffer()
    array = (ctypes.c_char * len(direct_view)).from_buffer(direct_view)
    weakref.finalize(array, direct_view.release)
    return memoryview(array).cast("B")
