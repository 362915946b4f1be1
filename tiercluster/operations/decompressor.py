"""Decompresses a value's frames in several threads, while they arrive, straight into its buffer."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from tiercluster.common.threads import start_helpers
from tiercluster.platforms.memory import uncleared
from tiercluster.values.encodings import IN_SECTIONS
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.pieces import Buffer
from tiercluster.values.sections import Sliceable

from . import compression
from .buffers import fill_new_buffer
from .compression import HEADER_BYTES, LENGTH, Damaged, Index, read_header
from .steps import CpuWork, Procedure

_NOTHING = memoryview(b"")


class Decompressed(NamedTuple):
    """The original bytes of a value, and their encoding."""

    data: Buffer
    flags: int


def decompress(stored: Buffer) -> Procedure[Decompressed]:
    """Decompress the value of an entry. A value with arrays gets a buffer that they can keep.

    Raises:
        Damaged: The value is malformed, or declares more bytes than an entry may have.
    """
    header = read_header(stored)
    if header.size_bytes > MAX_VALUE_BYTES or not header.fits(len(stored) - HEADER_BYTES):
        raise Damaged

    fill = partial(_fill, memoryview(stored)[HEADER_BYTES : -header.index_bytes])
    if header.flags in IN_SECTIONS:
        buffer = memoryview(uncleared(bytearray, header.size_bytes))
        yield from fill(buffer)
        return Decompressed(buffer, header.flags)

    data = yield from fill_new_buffer(header.size_bytes, fill, is_writable=False)
    return Decompressed(data, header.flags)


def _fill(frames: memoryview, into: memoryview) -> Procedure[None]:
    """Decompress frames that are all in memory."""
    decompressor = Decompressor(frames, into)
    decompressor.note_arrived(len(frames))
    if len(into) < compression.MIN_THREAD_BYTES:
        decompressor.finish()
    else:
        decompressor.start(compression.helper_count(len(into)))
        yield CpuWork(decompressor.finish)


class _Frame(NamedTuple):
    """A frame that one thread has taken: where it begins, its stored bytes, and its destination."""

    offset: int
    stored: memoryview
    into: memoryview


class Decompressor:
    """Fills a buffer from consecutive frames, of which more and more have arrived.

    Any thread may call the methods. The caller of `finish` works too, so the buffer is filled even
    if no helper ever runs. Nothing is ever written outside ``into``.

    Args:
        frames: The memory into which the frames arrive, from its start on.
        into: The destination, which the frames must fill exactly.
        on_filled: Is told how many bytes at the start of ``into`` are complete. It must be quick.
    """

    def __init__(
        self, frames: memoryview, into: memoryview, on_filled: Callable[[int], None] | None = None
    ) -> None:
        self._on_filled = on_filled
        self._changed = threading.Condition()
        self._frames = frames
        self._into = into
        self._arrived_bytes = 0
        self._next_offset = 0  # in ``frames``
        self._next_into_offset = 0
        # For each frame that a thread is working on, its offset in ``frames`` and in ``into``.
        self._busy_offsets: dict[int, int] = {}
        self._is_stopped = False
        self._is_damaged = False

    def start(self, helper_count: int) -> None:
        """Start threads that decompress the frames as they arrive, until `finish` or `stop`."""
        start_helpers(self._help, helper_count)

    def note_arrived(self, size_bytes: int) -> None:
        """Record that the first ``size_bytes`` of the frames are there."""
        with self._changed:
            self._arrived_bytes = max(self._arrived_bytes, min(size_bytes, len(self._frames)))
            self._changed.notify_all()

    def catch_up(self, offset: int) -> int:
        """Help with the frames that have arrived and begin before ``offset``.

        Returns:
            How many bytes at the start of the frames are no longer needed.

        Raises:
            Damaged: A frame is malformed.
        """
        while self._next_offset < offset and self._decompress_next_frame():
            pass
        with self._changed:
            if self._is_damaged:
                raise Damaged
            return min(self._busy_offsets, default=self._next_offset)

    def finish(self) -> None:
        """Decompress what is left, after all frames have arrived, and wait for the helpers.

        Raises:
            Damaged: The frames are malformed, or do not fill the buffer exactly.
        """
        try:
            self.catch_up(len(self._frames))
            with self._changed:
                self._changed.wait_for(lambda: not self._busy_offsets)
                has_used_all = self._next_offset == len(self._frames)
                has_filled_all = self._next_into_offset == len(self._into)
                if self._is_damaged or not (has_used_all and has_filled_all):
                    raise Damaged
        finally:
            self.stop()

    def stop(self) -> None:
        """Make the helpers end after their current frames, and let go of both buffers."""
        with self._changed:
            self._is_stopped = True
            self._frames = self._into = _NOTHING
            self._changed.notify_all()

    def _help(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._is_over or self._next_frame_end() is not None)
                if self._is_over:
                    return
            self._decompress_next_frame()

    @property
    def _is_over(self) -> bool:
        return self._is_stopped or self._is_damaged or self._next_into_offset == len(self._into)

    def _next_frame_end(self) -> int | None:
        """Return the offset at which the next frame ends, or None unless all of it has arrived."""
        start = self._next_offset + LENGTH.size
        if start > self._arrived_bytes:
            return None
        end: int = start + LENGTH.unpack_from(self._frames, self._next_offset)[0]
        return end if end <= self._arrived_bytes else None

    def _decompress_next_frame(self) -> bool:
        """Decompress one frame, and return False if none is available."""
        frame = self._take_frame()
        if frame is None:
            return False

        offset = frame.offset
        is_unpacked = False
        try:
            compression.unpack_frame(frame.stored, frame.into)
            is_unpacked = True
        except Damaged:
            pass
        finally:
            del frame  # Any view of a `BytesIO` that is left would make its owner copy the value.
            with self._changed:
                self._is_damaged |= not is_unpacked
                del self._busy_offsets[offset]
                if self._on_filled is not None and not self._is_damaged:
                    self._on_filled(
                        min(self._busy_offsets.values(), default=self._next_into_offset)
                    )
                self._changed.notify_all()
        return True

    def _take_frame(self) -> _Frame | None:
        with self._changed:
            end = None if self._is_over else self._next_frame_end()
            if end is None:
                return None

            offset = self._next_offset
            into = self._into[self._next_into_offset :][: compression.FRAME_BYTES]
            self._next_offset = end
            self._busy_offsets[offset] = self._next_into_offset
            self._next_into_offset += len(into)
            return _Frame(offset, self._frames[offset + LENGTH.size : end], into)


class DecompressedSlices:
    """Reads any slice of a compressed value's original bytes, given slices of its stored bytes.

    The constructor and slicing raise `Damaged` for a malformed value. Threads may share the object.
    """

    def __init__(self, stored: Sliceable) -> None:
        self._stored = stored
        self.header = read_header(stored[:HEADER_BYTES])
        if not self.header.fits(len(stored) - HEADER_BYTES):
            raise Damaged

        index_start = len(stored) - self.header.index_bytes
        self._index = Index(stored[index_start:], frames_bytes=index_start - HEADER_BYTES)

    def __len__(self) -> int:
        return self.header.size_bytes

    def __getitem__(self, span: slice, /) -> bytes:
        start, end, _step = span.indices(len(self))
        if start >= end:
            return b""

        first_frame_start = start - start % compression.FRAME_BYTES
        last_frame_end = min(end + -end % compression.FRAME_BYTES, len(self))
        location = self._index.locate(first_frame_start, last_frame_end)
        frames = self._stored[HEADER_BYTES + location.start : HEADER_BYTES + location.stop]

        buffer = memoryview(bytearray(last_frame_end - first_frame_start))
        decompressor = Decompressor(memoryview(frames), buffer)
        decompressor.note_arrived(len(frames))
        decompressor.finish()
        return bytes(buffer[start - first_frame_start : end - first_frame_start])
