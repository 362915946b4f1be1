"""The memory into which a large value is read."""

from __future__ import annotations

import ctypes
import mmap
import weakref
from collections.abc import Callable
from io import BytesIO

from tiercluster.platforms.memory import prefer_huge_pages
from tiercluster.values.sections import Buffer

from .parts import bytes_of
from .steps import Procedure


def filled(
    size_bytes: int, fill: Callable[[memoryview], Procedure[None]], *, is_writable: bool
) -> Procedure[Buffer]:
    """Return what ``fill`` writes: as bytes, or as a buffer on which arrays can be built.

    A large buffer uses no memory before it is written to. MemoryError if there is none."""
    if is_writable:
        view = memoryview(_writable(size_bytes))
        yield from fill(view)
        return view
    buffer = BytesIO(bytes(size_bytes))  # CPython hands its bytes over, once no view of it is left
    yield from fill(_view_of(buffer))
    return buffer.getvalue()


def _writable(size_bytes: int) -> bytearray | mmap.mmap:
    if size_bytes <= bytes_of(1):
        return bytearray(size_bytes)
    try:
        memory = mmap.mmap(-1, size_bytes, access=mmap.ACCESS_COPY)
    except OSError:
        raise MemoryError from None
    prefer_huge_pages(memory)
    return memory


def _view_of(buffer: BytesIO) -> memoryview:
    """`BytesIO.getbuffer`, for a view whose slices may be left in the traceback of an error."""
    # An error is often part of a reference cycle. If the garbage collector finds a BytesIO there
    # together with a view of it, CPython 3.12.1 crashes, and 3.13 prints a BufferError. So all
    # slices refer to an array, whose finalizer keeps the BytesIO reachable until they are gone.
    whole = buffer.getbuffer()
    array = (ctypes.c_char * len(whole)).from_buffer(whole)
    weakref.finalize(array, whole.release)
    return memoryview(array).cast("B")
