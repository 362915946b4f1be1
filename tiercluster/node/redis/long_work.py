"""Long commands: their keys in slices, and their answers counted while they grow."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, islice

from .resp import MAX_REQUEST_BYTES, Answer, CommandError, Encoded, encode_each, pieces_of
from .state import ClientState, Steps

SLICE_KEYS, SLICE_BYTES = 256, 2**20  # what a command works on before others may have their turn
CHECKED_AT_ONCE = 16 * SLICE_KEYS  # arguments; even, so that pairs stay together
MAX_ANSWER_BYTES = MAX_REQUEST_BYTES
TOO_LARGE = f"ERR the reply would exceed {MAX_ANSWER_BYTES} bytes: request less at a time"
PIECE_BYTES = 4096  # smaller pieces of an answer are joined: each costs memory, and time to send


def slices(sizes: Iterable[int]) -> Iterator[slice]:
    """Cut items of these sizes into runs within both limits; a larger item goes alone."""
    later = iter(sizes)
    start = 0
    some = list(islice(later, SLICE_KEYS))
    while some:
        count = max(bisect_right(list(accumulate(some)), SLICE_BYTES), 1)
        yield slice(start, start + count)
        some = [*some[count:], *islice(later, count)]
        start = start + count


def check_all(check: Callable[[list[bytes]], object], words: list[bytes]) -> Steps[None]:
    """Check them in slices: a single pass over the most that a request may have fills a turn."""
    for at in range(0, len(words), CHECKED_AT_ONCE):
        if at:
            yield None
        check(words[at : at + CHECKED_AT_ONCE])


class LongAnswer:
    """An array that is encoded while it is found. Inside ``with``, its bytes count as held by the
    connection. The methods raise CommandError if it gets too large, or nobody waits for it."""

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
