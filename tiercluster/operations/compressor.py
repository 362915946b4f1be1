"""Compresses a value's frames in several threads, as far ahead of their consumer as it allows."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence

from tiercluster.common.threads import start_helpers
from tiercluster.values.pieces import Buffer, Piece

from . import compression
from .compression import LENGTH, Header
from .part_files import regroup_buffers
from .steps import CpuWork, Procedure

MAX_ROUND_FRAMES = 1024  # so that a round ends soon even if its frames shrink to almost nothing


def compress(buffers: Sequence[Piece], flags: int) -> Procedure[list[Buffer]]:
    """Compress a value that fits an entry, and return its header, its frames and its index."""
    size_bytes = sum(map(len, buffers))
    compressor = Compressor()
    compressor.feed(buffers)
    compressor.start_round(helper_count=compression.thread_count(size_bytes) - 1)
    if size_bytes < compression.MIN_THREAD_BYTES:
        compressor.finish_round()
    else:
        yield CpuWork(compressor.finish_round)
    return [Header(flags, size_bytes).pack(), *compressor.take_rest()]


class Compressor:
    """Turns the bytes of one value into stored frames, in rounds.

    Helper threads work from `start_round` until enough output is ready. In `finish_round` the
    caller works too, so a round ends even if no helper ever runs. Call the other methods only
    between rounds.

    Attributes:
        input_bytes: The original size of all frames so far.
        ready_bytes: The size of the output that has not been taken yet.
        has_input: Whether some of the bytes passed to `feed` may still be uncompressed.
    """

    def __init__(self) -> None:
        self.input_bytes = 0
        self.ready_bytes = 0
        self.has_input = False

        # Taking a frame from the input may encode a deferred piece, so it has a lock of its own.
        self._input_lock = threading.Lock()
        self._input: Iterator[list[memoryview]] = iter(())
        self._taken_count = 0
        self._round_end = 0  # the number of the first frame that the round must not take
        self._wanted_bytes: int | None = None

        self._output_changed = threading.Condition()
        self._early_frames: dict[int, bytes] = {}  # by number, until all earlier ones are ready
        self._ready: list[Buffer] = []
        self._ready_count = 0
        self._index = bytearray()
        self._was_last_frame_plain = False
        self._error: BaseException | None = None

    def feed(self, buffers: Sequence[Piece]) -> None:
        """Provide the next bytes. They must be whole frames, unless they end the value."""
        self._input = regroup_buffers(buffers, compression.FRAME_BYTES)
        self.has_input = True

    def start_round(self, helper_count: int, wanted_bytes: int | None = None) -> None:
        """Begin to compress the input, until it ends or ``wanted_bytes`` of output are ready."""
        with self._input_lock:
            self._wanted_bytes = wanted_bytes
            self._round_end = self._taken_count + MAX_ROUND_FRAMES
        start_helpers(self._work, helper_count)

    def finish_round(self) -> None:
        """Help with the round, and wait for its end.

        Raises:
            CannotWrite: The value was changed while it was being encoded.
        """
        self._work()
        with self._input_lock:  # A helper that starts late must take no more frames.
            self._round_end = 0
        with self._output_changed:
            self._output_changed.wait_for(
                lambda: self._error or self._ready_count == self._taken_count
            )
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # Its traceback would keep the value alive through this object.

    def stop(self) -> None:
        """Make the helpers end after their current frames. This does not wait."""
        self._round_end = 0

    def take(self, size_bytes: int) -> list[Buffer]:
        """Remove and return the next ``size_bytes`` of the output, which must be ready."""
        taken, *others = regroup_buffers(self._ready, size_bytes)
        self._ready = [view for group in others for view in group]
        self.ready_bytes -= size_bytes
        return list(taken)

    def take_rest(self) -> list[Buffer]:
        """Return the remaining output and the value's index, after the last round."""
        rest = [*self._ready, self._index]
        self._ready = []
        self.ready_bytes = 0
        return rest

    def _work(self) -> None:
        """Compress frames until the round has enough. A failure is left for `finish_round`."""
        try:
            while self._compress_next_frame():
                pass
        except BaseException as error:  # noqa: BLE001 - `finish_round` raises it in the caller
            self.stop()
            with self._output_changed:
                self._error = error
                self._output_changed.notify_all()

    def _compress_next_frame(self) -> bool:
        """Compress one frame, and return False if the round needs no more."""
        with self._input_lock:
            has_enough = self._wanted_bytes is not None and self.ready_bytes >= self._wanted_bytes
            if has_enough or self._taken_count >= self._round_end:
                return False
            views = next(self._input, None)
            if views is None:
                self.has_input = False
                return False
            number = self._taken_count
            self._taken_count += 1

        # Data that does not shrink comes in long runs, such as one array among several.
        data = views[0] if len(views) == 1 else b"".join(views)
        frame = compression.pack_frame(data, samples_first=self._was_last_frame_plain)
        self._was_last_frame_plain = len(frame) > len(data)

        with self._output_changed:
            self.input_bytes += len(data)
            self.ready_bytes += len(frame)
            self._early_frames[number] = frame
            while self._ready_count in self._early_frames:
                self._append(self._early_frames.pop(self._ready_count))
            self._output_changed.notify_all()
        return True

    def _append(self, frame: bytes) -> None:
        self._ready.append(frame)
        self._index += frame[: LENGTH.size]
        self._ready_count += 1
