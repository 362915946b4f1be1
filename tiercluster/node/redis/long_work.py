"""Long commands: their keys in slices, and their answers counted while they grow."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

from tiercluster.cluster.protocol.messages import MAX_BODY_BYTES

from .resp import Answer, CommandError, Encoded, encode_each, pieces_of
from .state import ClientState

SLICE_KEYS, SLICE_BYTES = 256, 2**20  # what a command works on before others may have their turn
MAX_ANSWER_BYTES = MAX_BODY_BYTES + 2**20  # the values, and what RESP puts around them
TOO_LARGE = f"ERR the answer would exceed {MAX_BODY_BYTES} bytes: ask for less at a time"


def slices(sizes: Iterable[int]) -> Iterator[slice]:
    """Cut items of these sizes into runs within both limits; a larger item goes alone."""
    before, start = list(accumulate(sizes, initial=0)), 0  # the bytes before each item
    while start < len(before) - 1:
        fits = bisect_right(before, before[start] + SLICE_BYTES) - 1
        end = min(max(fits, start + 1), start + SLICE_KEYS)
        yield slice(start, end)
        start = end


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

    def append_error(self, error: CommandError) -> None:
        """Never raises: there is always room to say that there is none."""
        self._pieces += pieces_of(error, self._client.protocol)
        self._count += 1

    def _add(self, count: int, pieces: Sequence[bytes]) -> None:
        size = sum(map(len, pieces))
        if self._size_bytes + size > MAX_ANSWER_BYTES or self._client.is_closed:
            raise CommandError(TOO_LARGE)
        self._pieces += pieces
        self._count += count
        self._size_bytes += size
        self._client.held_bytes += size

    def whole(self) -> Encoded:
        return Encoded((b"*%d\r\n" % self._count, *self._pieces))
