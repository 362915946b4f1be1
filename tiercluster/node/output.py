"""The answers that wait for one TCP connection."""

from __future__ import annotations

from collections.abc import Sequence

MAX_OUTPUT_BYTES = 2**20  # above it, no more requests of the connection begin


class Output:
    """Pieces of answers, in order. They stay apart, so that a long answer is never copied at
    once."""

    __slots__ = ("_pieces", "is_full", "size_bytes")

    def __init__(self) -> None:
        self._pieces: list[bytes | memoryview] = []
        self.size_bytes = 0
        self.is_full = False

    def add(self, pieces: Sequence[bytes]) -> None:
        self._pieces += pieces
        for piece in pieces:
            self.size_bytes += len(piece)
        self.is_full = self.size_bytes > MAX_OUTPUT_BYTES

    def take(self) -> bytes:
        """The oldest bytes: at most MAX_OUTPUT_BYTES."""
        if self.is_full:
            taken = b"".join(self._take_some())
            self.size_bytes -= len(taken)
            self.is_full = self.size_bytes > MAX_OUTPUT_BYTES
        else:
            taken, self._pieces, self.size_bytes = b"".join(self._pieces), [], 0
        return taken

    def _take_some(self) -> list[bytes | memoryview]:
        pieces, room, count = self._pieces, MAX_OUTPUT_BYTES, 0
        while len(pieces[count]) <= room:
            room -= len(pieces[count])
            count += 1
        cut = memoryview(pieces[count])
        some, pieces[: count + 1] = pieces[:count], [cut[room:]]
        return [*some, cut[:room]]
