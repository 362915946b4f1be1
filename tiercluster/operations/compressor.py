"""Compresses a value's frames in several threads, as far ahead of their consumer as it allows."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence

from tiercluster.common.threads import start_helpers
from tiercluster.values.encodings import COMPRESSED
from tiercluster.values.envelopes import Large
from tiercluster.values.pieces import Buffer, Piece

from . import compression
from .compression import LENGTH, Header
from .part_files import regroup_buffers
from .steps import CpuWork, Procedure

MIN_FOLLOWED_BYTES = 2**15  # Each send has a fixed cost at both ends, so small frames are joined.


def compress_if_worthwhile(value: Large, *, splits_floats: bool = False) -> Procedure[Large]:
    """Return a value that fits an entry in its compressed form, or else the value itself."""
    if value.flags == COMPRESSED:
        return value
    if compression.estimate_stored_bytes(value.buffers, splits_floats=splits_floats) is None:
        return value

    buffers = yield from compress(value.buffers, value.flags, splits_floats=splits_floats)
    compressed = value._replace(buffers=buffers, flags=COMPRESSED)
    has_shrunk = compressed.size_bytes < compression.MAX_STORED_SHARE * value.size_bytes
    return compressed if has_shrunk else value  # The samples may not have been typical.


def compress(
    buffers: Sequence[Piece], flags: int, *, splits_floats: bool = False
) -> Procedure[list[Buffer]]:
    """Compress a value that fits an entry, and return its header, its frames and its index."""
    size_bytes = sum(map(len, buffers))
    compressor = Compressor(splits_floats=splits_floats)
    compressor.feed(buffers, is_last=True)
    compressor.start_round(compression.helper_count(size_bytes))
    if size_bytes < compression.MIN_THREAD_BYTES:
        compressor.finish_round()
    else:
        yield CpuWork(compressor.finish_round)
    return [Header(flags, size_bytes).pack(), *compressor.take(compressor.ready_bytes)]


class Compressor:
    """Turns the bytes of one value into its stored frames and its index, in rounds.

    Helper threads work from `start_round` until enough output is ready. Whoever waits for output,
    in `follow` or `finish_round`, works too, so a round ends even if no helper ever runs. Call
    `feed` and `take` only between rounds.

    Args:
        splits_floats: Allow frames of floats, which older clients cannot read (see `compression`).

    Attributes:
        input_bytes: The original size of all frames so far.
        ready_bytes: The size of the output that has not been taken yet.
        has_input: Whether some of the bytes passed to `feed` may still be uncompressed.
    """

    def __init__(self, *, splits_floats: bool = False) -> None:
        self._splits_floats = splits_floats
        self.input_bytes = 0
        self.ready_bytes = 0
        self.has_input = False

        # Taking a frame from the input may encode a deferred piece, so it has a lock of its own.
        self._input_lock = threading.Lock()
        self._input: Iterator[list[memoryview]] = iter(())
        self._is_last_input = False
        self._taken_count = 0
        self._is_in_round = False
        self._wanted_bytes: int | None = None

        self._output_changed = threading.Condition()
        self._early_frames: dict[int, bytes] = {}  # by number, until all earlier ones are ready
        self._ready: list[Buffer] = []
        self._ready_count = 0
        self._index: bytearray | None = bytearray()  # None once it is part of the output
        self._samples_first = False
        self._error: BaseException | None = None

    def feed(self, buffers: Sequence[Piece], *, is_last: bool) -> None:
        """Provide the next bytes. They must be whole frames, unless they end the value."""
        self._input = regroup_buffers(buffers, compression.FRAME_BYTES)
        self._is_last_input = is_last
        self.has_input = True

    def start_round(self, helper_count: int, wanted_bytes: int | None = None) -> None:
        """Begin to compress the input, until it ends or ``wanted_bytes`` of output are ready."""
        with self._input_lock:
            self._wanted_bytes = wanted_bytes
            self._is_in_round = True
        start_helpers(self._work, helper_count)

    def follow(self) -> Iterator[memoryview]:
        """Yield the bytes that the round wants, as they become ready, without taking them.

        Several threads may follow one round. There are fewer bytes only if the input has ended.

        Raises:
            CannotWrite: The value was changed while it was being encoded.
            InterruptedError: `stop` was called, or another thread of the round was interrupted.
        """
        assert self._wanted_bytes is not None
        missing_bytes = self._wanted_bytes
        position = 0
        batch = bytearray()
        while missing_bytes and self._await_output(position):
            view = memoryview(self._ready[position])[:missing_bytes]
            missing_bytes -= len(view)
            position += 1

            batch += view
            if len(batch) >= MIN_FOLLOWED_BYTES:
                yield memoryview(batch)
                batch = bytearray()
        if batch:
            yield memoryview(batch)

    def _await_output(self, position: int) -> bool:
        """Wait until the output has a buffer at this position. Return False if it never will."""
        while position >= len(self._ready) and self._compress_next_frame():
            pass
        with self._output_changed:
            self._output_changed.wait_for(lambda: position < len(self._ready) or self._is_idle)
            self._raise_any_error()
            return position < len(self._ready)

    def finish_round(self) -> None:
        """Help with the round, and wait for its end. This raises the errors of `follow`."""
        self._work()
        with self._input_lock:  # A helper that starts late must take no more frames.
            self._is_in_round = False
        with self._output_changed:
            self._output_changed.wait_for(lambda: self._is_idle)
            self._raise_any_error()

    def stop(self) -> None:
        """Make all threads give up after their current frames. This does not wait."""
        self._fail(InterruptedError("the upload has ended"))

    def take(self, size_bytes: int) -> list[Buffer]:
        """Remove and return the next ``size_bytes`` of the output, or as many as are ready."""
        taken, *others = regroup_buffers(self._ready, size_bytes)
        self._ready = [view for group in others for view in group]
        self.ready_bytes -= sum(map(len, taken))
        return list(taken)

    @property
    def _is_idle(self) -> bool:
        return self._error is not None or self._ready_count == self._taken_count

    def _raise_any_error(self) -> None:
        if self._error is not None:
            raise self._error

    def _fail(self, error: BaseException) -> None:
        with self._output_changed:
            self._error = error
            self._output_changed.notify_all()

    def _work(self) -> None:
        while self._compress_next_frame():
            pass

    def _compress_next_frame(self) -> bool:
        """Compress one frame, and return False if the round needs no more, or has failed."""
        try:
            with self._input_lock:
                views = self._take_input()
                if views is None:
                    return False
                number = self._taken_count
                self._taken_count += 1

            # Noise and floats come in long runs, such as one array among several.
            data = views[0] if len(views) == 1 else b"".join(views)
            frame = compression.pack_frame(
                data, samples_first=self._samples_first, splits_floats=self._splits_floats
            )
            self._samples_first = not compression.needed_usual_compression(frame, len(data))
            self._add_frame(number, frame, len(data))
        except Exception as error:  # noqa: BLE001 - whoever waits for output raises it
            self._fail(error)
            return False
        except BaseException:  # An interrupt, such as Ctrl-C, is meant only for this thread.
            self.stop()
            raise
        return True

    def _take_input(self) -> list[memoryview] | None:
        """Return the bytes of the next frame, if the round needs one. Hold the input's lock."""
        has_enough = self._wanted_bytes is not None and self.ready_bytes >= self._wanted_bytes
        if has_enough or not self._is_in_round or self._error is not None:
            return None

        views = next(self._input, None)
        if views is None:
            with self._output_changed:
                self.has_input = False
                self._add_index_if_due()
        return views

    def _add_frame(self, number: int, frame: bytes, original_bytes: int) -> None:
        """Record a finished frame, and add those frames to the output whose turn has come."""
        with self._output_changed:
            assert self._index is not None
            self.input_bytes += original_bytes
            self.ready_bytes += len(frame)
            self._early_frames[number] = frame

            while self._ready_count in self._early_frames:
                next_frame = self._early_frames.pop(self._ready_count)
                self._ready.append(next_frame)
                self._index += next_frame[: LENGTH.size]
                self._ready_count += 1
            self._add_index_if_due()
            self._output_changed.notify_all()

    def _add_index_if_due(self) -> None:
        has_all_frames = not self.has_input and self._ready_count == self._taken_count
        if self._is_last_input and has_all_frames and self._index is not None:
            self._ready.append(self._index)
            self.ready_bytes += len(self._index)
            self._index = None
