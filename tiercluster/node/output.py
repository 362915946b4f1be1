"""The answers that wait for one TCP connection."""

from __future__ import annotations

from collections import deque

MAX_OUTPUT_BYTES = 2**20  # above it, no more requests of the connection begin


class Output:
    """Pieces of answers, in order. They stay apart, so that a long answer is never copied at
    once."""

    __slots__ = ("_pieces", "size_bytes")

    def __init__(self) -> None:
        self._pieces: deque[bytes | memoryview] = deque()
        self.size_bytes = 0

    @property
    def is_full(self) -> bool:
        return self.size_bytes > MAX_OUTPUT_BYTES

    def add(self, piece: bytes) -> None:
        self._pieces.append(piece)
        self.size_bytes += len(piece)

    def take(self) -> bytes:
        """The oldest bytes: at most MAX_OUTPUT_BYTES."""
        pieces = self._pieces
        if self.size_bytes <= MAX_OUTPUT_BYTES:
            taken = b"".join(pieces)
            pieces.clear()
        else:
            taken = b"".join(self._take_some())
        self.size_bytes -= len(taken)
        return taken

    def _take_some(self) -> list[bytes | memoryview]:
        pieces, room, some = self._pieces, MAX_OUTPUT_BYTES, list[bytes | memoryview]()
        while len(pieces[0]) <= room:
            room -= len(pieces[0])
            some.append(pieces.popleft())
        first = memoryview(pieces[0])
        pieces[0] = first[room:]
        return [*some, first[:room]]
