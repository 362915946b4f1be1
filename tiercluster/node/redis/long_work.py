"""Splits Redis commands with many keys into short steps, and tracks their replies' memory."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, islice

from .resp import MAX_REQUEST_BYTES, Answer, CommandError, Encoded, encode_each, pieces_of
from .state import ClientState, Steps

# How much a command works on before other commands may run.
SLICE_KEYS = 256
SLICE_BYTES = 2**20
CHECKED_AT_ONCE = 16 * SLICE_KEYS  # arguments; even, so that pairs stay together
MAX_ANSWER_BYTES = MAX_REQUEST_BYTES
TOO_LARGE = f"ERR the reply would exceed {MAX_ANSWER_BYTES} bytes: request less at a time"
PIECE_BYTES = 4096  # smaller pieces of an answer are joined: each costs memory, and time to send


def slices(sizes: Iterable[int]) -> Iterator[slice]:
    """Yield slices of at most SLICE_KEYS items and SLICE_BYTES; a larger item goes alone."""
    later = iter(sizes)
    start = 0
    some = list(islice(later, SLICE_KEYS))
    while some:
        count = max(bisect_right(list(accumulate(some)), SLICE_BYTES), 1)
        yield slice(start, start + count)
        some = [*some[count:], *islice(later, count)]
        start = start + count


def check_all(check: Callable[[list[bytes]], object], words: list[bytes]) -> Steps[None]:
    """Validate arguments in chunks, yielding in between so that a huge request blocks nobody."""
    for at in range(0, len(words), CHECKED_AT_ONCE):
        if at:
            yield None
        check(words[at : at + CHECKED_AT_ONCE])


class LongAnswer:
    """Builds a long array reply incrementally, encoding the items as they are added.

    Inside ``with``, the bytes count toward the connection's memory. Adding items raises
    CommandError if the reply gets too large, or if the connection has closed.
    """

    def __init__(self, client: ClientState) -> None:
        self._client = client
        self._pieces: list[bytes] = []
        self._count = self._size_bytes = 0

    def __enter__(self) -> LongAnswer:
        return self

    def __exit__(self, *_: object) -> None:
        self._client.held_bytes -= self._size_bytes

    def extend(self, items: Sequence[Answer]) -> None:
        self._add(len(items), (encode_each(items, self._client.protocol),))

    def append(self, item: Answer) -> None:
        self._add(1, pieces_of(item, self._client.protocol))

    def _add(self, count: int, pieces: Sequence[bytes]) -> None:
        size = sum(map(len, pieces))
        if self._size_bytes + size > MAX_ANSWER_BYTES or self._client.is_closed:
            raise CommandError(TOO_LARGE)
        if size < PIECE_BYTES and self._pieces and len(self._pieces[-1]) < PIECE_BYTES:
            self._pieces[-1] += b"".join(pieces)
        else:
            self._pieces += pieces
        self._count += count
        self._size_bytes += size
        self._client.held_bytes += size

    def whole(self) -> Encoded:
        return Encoded((b"*%d\r\n" % self._count, *self._pieces))
