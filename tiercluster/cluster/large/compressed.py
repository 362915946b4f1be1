"""Uploads a large value while it is being compressed, and decompresses one while it arrives.

The writer sends each part while it fills it, and ends the last one early (`Upload.send_growing`).
The reader decompresses each frame as soon as all earlier bytes are there.

A compressed value is stored as independent frames, followed by an *index* that says which frames
hold which bytes of the original value. Members send the stored bytes only in whole *pieces* of
1 MiB, whose boundaries are not those of the frames.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.operations import compression
from tiercluster.operations.buffers import allocate_writable
from tiercluster.operations.compression import Index
from tiercluster.operations.compressor import Compressor
from tiercluster.operations.decompressor import Decompressor
from tiercluster.operations.interface import Commit
from tiercluster.operations.operations import Operation
from tiercluster.operations.parts import Manifest, bytes_of, pieces
from tiercluster.operations.steps import CpuWork, Procedure
from tiercluster.platforms.memory import discard_pages
from tiercluster.values.headroom import RESERVE_BYTES, ShortOfMemory, require_memory
from tiercluster.values.pieces import Piece
from tiercluster.values.sections import Buffer

from .context import TransferContext
from .download import Download, Fill
from .transfer import MAX_CHANNELS
from .upload import Upload

STEP_DIVISOR = 3  # one step of a download fetches at most this fraction (1 / n) of what is left


class CompressingUpload:
    """An `Upload` that compresses the value, if the bytes of its first `send` are worth it."""

    def __init__(self, upload: Upload, *, splits_floats: bool = False) -> None:
        self._upload = upload
        self._splits_floats = splits_floats
        self.expect = upload.expect
        self.abandon = upload.abandon

        self._has_decided = False
        self._compressor: Compressor | None = None  # None for a value that is sent as it is
        self._part_bytes = 0
        self._has_ended = False  # all of the value has been compressed

    def send(self, buffers: Sequence[Piece], *, is_whole_value: bool = False) -> Procedure[None]:
        """Compress and upload the next bytes. `Upload.send` describes the arguments."""
        if not self._has_decided and any(map(len, buffers)):
            self._has_decided = True
            estimated_bytes = yield CpuWork(
                partial(
                    compression.estimate_stored_bytes, buffers, splits_floats=self._splits_floats
                )
            )
            if estimated_bytes is not None:
                self._compressor = Compressor(splits_floats=self._splits_floats)
                self._part_bytes = yield from self._upload.plan(estimated_bytes, is_whole_value)

        if self._compressor is None or not any(map(len, buffers)):
            yield from self._upload.send(buffers, is_whole_value=is_whole_value)
        else:
            yield from self._compress_and_send(buffers, is_last=is_whole_value)

    def _compress_and_send(self, buffers: Sequence[Piece], *, is_last: bool) -> Procedure[None]:
        """Compress all of the buffers, and upload the parts that they complete.

        With ``is_last``, the buffers end the value, so its last part is uploaded too.
        """
        compressor = self._compressor
        assert compressor is not None
        helper_count = compression.helper_count(sum(map(len, buffers)))
        compressor.feed(buffers, is_last=is_last)
        self._has_ended = is_last

        try:
            compressor.start_round(helper_count, self._part_bytes)
            has_more = True
            while has_more:
                # If all remaining input is at hand, the part is certain to get bytes soon. It can
                # then be uploaded while it is still being compressed.
                if is_last and buffers:
                    yield from self._upload.send_growing(compressor.follow)
                yield CpuWork(compressor.finish_round)
                if compressor.ready_bytes < self._part_bytes and not is_last:
                    return  # The caller's next bytes will fill the part.

                # Start compressing the next part before this one is uploaded, so that both overlap.
                part = compressor.take(self._part_bytes)
                has_more = compressor.has_input or compressor.ready_bytes > 0
                if has_more:
                    compressor.start_round(helper_count, self._part_bytes)
                is_first_part = self._upload.size_bytes == 0
                is_last_part = is_last and not has_more
                is_whole_value = is_first_part and is_last_part
                yield from self._upload.send(part, is_whole_value=is_whole_value)
                del part  # Free it before the next one is complete.
        except BaseException as error:
            compressor.stop()
            if not isinstance(error, Exception | GeneratorExit):  # such as a cancellation
                yield from self._upload.abandon()
            raise

    def finish(self, flags: int, commit: Commit) -> Procedure[int]:
        """Upload the rest of the value, commit its manifest, and return its version."""
        if self._compressor is None:
            return (yield from self._upload.finish(flags, commit))

        if not self._has_ended:
            yield from self._compress_and_send((), is_last=True)
        return (yield from self._upload.finish(flags, commit, self._compressor.input_bytes))


class _StoredPiece(NamedTuple):
    """One piece of a value's files, and its offset in them."""

    offset: int
    data: bytes


class DecompressingDownload(Download):
    """The download of a compressed value. Its offsets and bytes are those of the original value."""

    def __init__(
        self, context: TransferContext, read: Operation, encoded_key: bytes, manifest: Manifest
    ) -> None:
        super().__init__(context, read, encoded_key, manifest)
        assert manifest.header is not None
        self._frames_bytes = manifest.size_bytes - manifest.header.index_bytes
        self._index: Index | None = None  # fetched by the first read of only a range
        # Frames do not end with pieces, so the next read usually begins within the latest piece.
        self._latest_piece: _StoredPiece | None = None

    def whole(self, is_writable: bool, fill: Fill | None = None) -> Procedure[Buffer]:
        """Return the whole value, or raise SerializationError if it would not fit into memory."""
        try:
            if self.manifest.value_bytes > RESERVE_BYTES:  # The check takes about a millisecond.
                require_memory(self.manifest.value_bytes)
        except ShortOfMemory as error:
            raise SerializationError(f"the stored value cannot be loaded: {error}") from None
        return (yield from super().whole(is_writable, fill))

    def read(
        self, offset: int, into: memoryview, on_filled: Callable[[int], None] | None = None
    ) -> Procedure[None]:
        """Fill ``into`` with the decompressed value's bytes, starting at ``offset``.

        Raises:
            SerializationError: The stored value is damaged.
        """
        # Find the stored bytes of the compressed frames that hold the wanted range.
        is_whole_value = len(into) == self.manifest.value_bytes
        if is_whole_value:
            frames_range = range(self._frames_bytes)
        else:
            index = yield from self._fetch_index()
            frames_range = index.locate(offset, offset + len(into))

        # Only whole pieces can be downloaded, so the buffer has extra bytes around the frames.
        download_range = self._round_to_pieces(frames_range)
        buffer = memoryview(allocate_writable(len(download_range)))
        frames_start = frames_range.start - download_range.start
        frames_end = frames_start + len(frames_range)

        decompressor = Decompressor(buffer[frames_start:frames_end], into, on_filled)
        try:
            decompressor.start(compression.helper_count(len(into)))
            yield from self._fetch_frames(download_range, buffer, frames_start, decompressor)
            yield CpuWork(decompressor.finish)
        finally:
            decompressor.stop()

        if not is_whole_value:
            # Keep the last piece of the downloaded bytes for the next read.
            piece_starts = pieces(0, len(buffer))
            last_start = piece_starts[-1]
            last_piece = bytes(buffer[last_start:])
            self._latest_piece = _StoredPiece(download_range.start + last_start, last_piece)

    def _fetch_index(self) -> Procedure[Index]:
        """Return the index of the frames, which the first call downloads."""
        if self._index is not None:
            return self._index

        index_range = range(self._frames_bytes, self.manifest.size_bytes)
        download_range = self._round_to_pieces(index_range)
        buffer = memoryview(allocate_writable(len(download_range)))
        yield from self.read_stored(download_range.start, buffer)

        index_start = index_range.start - download_range.start
        self._index = Index(buffer[index_start:], self._frames_bytes)

        # The first piece may also hold the last frames, so keep it for a read of those.
        first_piece = bytes(buffer[: bytes_of(1)])
        self._latest_piece = _StoredPiece(download_range.start, first_piece)
        return self._index

    def _round_to_pieces(self, stored: range) -> range:
        """Widen a range of the stored bytes to whole pieces, which are what members send."""
        piece_bytes = bytes_of(1)
        start = stored.start - stored.start % piece_bytes  # rounded down
        end = stored.stop + -stored.stop % piece_bytes  # rounded up
        return range(start, min(end, self.manifest.size_bytes))

    def _fetch_frames(
        self,
        download_range: range,
        buffer: memoryview,
        frames_start: int,
        decompressor: Decompressor,
    ) -> Procedure[None]:
        """Download stored bytes in steps, and free their memory once they are decompressed.

        Args:
            download_range: The range of the stored bytes.
            buffer: Receives that range.
            frames_start: The offset in the buffer at which the decompressor's frames begin.
            decompressor: Is told whenever more of its frames have arrived.
        """
        # The previous read may already have downloaded the first piece.
        filled_bytes = 0
        if self._latest_piece is not None and self._latest_piece.offset == download_range.start:
            filled_bytes = len(self._latest_piece.data)
            buffer[:filled_bytes] = self._latest_piece.data
            decompressor.note_arrived(filled_bytes - frames_start)

        while filled_bytes < len(buffer):
            step_start = download_range.start + filled_bytes
            step_bytes = self._end_of_step(step_start, download_range.stop) - step_start
            step_buffer = buffer[filled_bytes : filled_bytes + step_bytes]

            earlier_frame_bytes = filled_bytes - frames_start  # negative until the frames begin
            on_arrival = partial(_note_arrived, decompressor, earlier_frame_bytes)
            yield from self.read_stored(step_start, step_buffer, on_arrival)
            filled_bytes += len(step_buffer)

            # Before the next step, wait until the earlier steps are decompressed, and free their
            # memory. Otherwise the value would be in memory both compressed and decompressed.
            if earlier_frame_bytes > 0 and filled_bytes < len(buffer):
                consumed_bytes = yield CpuWork(partial(decompressor.catch_up, earlier_frame_bytes))
                discard_pages(buffer[: frames_start + consumed_bytes])

    def _end_of_step(self, start: int, end: int) -> int:
        """Return the offset up to which to download at once, on the way from ``start`` to ``end``.

        Parts that arrive side by side can be decompressed only after the first of them is
        complete. So the steps shrink to one part, which leaves little work after the last byte.
        """
        part_bytes = self.manifest.part_bytes
        remaining_parts = (end - start) // part_bytes
        parts_in_step = min(max(remaining_parts // STEP_DIVISOR, 1), MAX_CHANNELS)
        first_part = start // part_bytes
        return min((first_part + parts_in_step) * part_bytes, end)


def _note_arrived(decompressor: Decompressor, earlier_bytes: int, size_bytes: int) -> None:
    decompressor.note_arrived(earlier_bytes + size_bytes)
