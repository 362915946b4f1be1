"""Refuses a value whose shared parts would multiply its size when they are written out.

CBOR is written as a tree, so an object is written again for each reference to it. Usually that is
harmless. But 40 tuples, each of which holds the one before it twice, make a tree of 2**40.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

MAX_GROWTH: Final = 32  # how many times larger a value may become, beyond these two allowances:
FREE_ITEMS: Final = 2**25
FREE_BYTES: Final = 2**28
ITEMS_PER_OBJECT: Final = 64  # Taking an object apart costs as much as packing this many numbers.
MIN_TRACKED_BYTES: Final = 1024  # Shorter strings are not worth remembering.


class _Tally:
    """Compares the amount that is written for the first time with the amount that is repeated."""

    def __init__(self, allowance: int) -> None:
        self._allowance = allowance

    def add(self, amount: int, is_repeated: bool) -> None:
        if not is_repeated:
            self._allowance += MAX_GROWTH * amount
            return

        self._allowance -= amount
        if self._allowance < 0:
            raise ValueError(
                "it refers to the same parts so often that writing each one out would make it more "
                f"than {MAX_GROWTH} times larger, or it contains itself; store each part once, or "
                "pass serializer='pickle' to the client"
            )


class SharedParts:
    """Counts how much of one value is written more than once, and raises ValueError if too much.

    Items and bytes are counted separately, so that a large array cannot pay for millions of tuples.

    Attributes:
        is_repeating: The encoder is inside an object that it has written before. All that it finds
            there is repeated, even the temporary objects into which it takes things apart.
    """

    def __init__(self) -> None:
        self.is_repeating = False
        self._items = _Tally(FREE_ITEMS)
        self._bytes = _Tally(FREE_BYTES)
        # Keeping the objects alive prevents others from getting the same IDs.
        self._seen: dict[int, Any] = {}

    def enter(self, item: Any) -> None:
        """Note that an object is about to be written. Restore `is_repeating` afterwards."""
        if id(item) in self._seen:
            self.is_repeating = True
        else:
            self._seen[id(item)] = item

    def enter_rows(self, rows: Sequence[Any], width: int) -> None:
        """Like `enter`, for many objects of ``width`` items each, which are written together."""
        # Remembering every narrow row would take as much memory as the rows themselves.
        sample = rows[:: ITEMS_PER_OBJECT // width + 1]
        known_count = len(self._seen)
        self._seen.update(zip(map(id, sample), sample, strict=True))

        new_count = len(self._seen) - known_count
        if new_count * MAX_GROWTH <= len(sample):
            self.is_repeating = True

    def count_items(self, count: int) -> None:
        self._items.add(count, self.is_repeating)

    def count_bytes(self, size_bytes: int) -> None:
        self._bytes.add(size_bytes, self.is_repeating)

    def count_string(self, string: str | bytes) -> None:
        self._bytes.add(len(string), self.is_repeating or id(string) in self._seen)
        self._seen[id(string)] = string
