"""The index of the packed entries: a row of 25 bytes for each, without its key.

    word:     hashes of the namespace and of the key; see `key_hashes.py`
    location: the key's check (24 bits) | address (40)
    expiry:   monotonic seconds. It is stored nowhere else, so a touch needs no disk.
              UNCHECKED hides a row, as if it had expired, until its owner gives it a time again.
    size:     of key and value, to within 3.2 %, as a position in SIZES. For usage and quotas.

A slot's rows are sorted by word, so those of a namespace are neighbours. The key in the block is
compared on every read: a row can be wrong about what is there, never about a value.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Any

from tiercluster.node.tiers.blocks import MAX_ENTRIES
from tiercluster.node.tiers.entry import UNCHECKED
from tiercluster.node.tiers.warm import Numbers

from .key_hashes import ALL_WORDS, KeyHashes

ADDRESS_BITS = 40
ROW_BYTES = 27  # includes the arrays' spare capacity
PART_BYTES = 400
MAX_ROWS = 2048  # in a part: an insertion moves half of them
SIZES_AN_OCTAVE = 11  # so that the largest entry has the last
SIZES = tuple(2 ** (at / SIZES_AN_OCTAVE) for at in range(256))

_ADDRESS_MASK = (1 << ADDRESS_BITS) - 1
_first = attrgetter("first")


def size_of(size_bytes: int) -> int:
    """The nearest position in SIZES."""
    return round(SIZES_AN_OCTAVE * math.log2(size_bytes))


@dataclass(slots=True, eq=False)
class Part:
    """Rows from the word ``first`` on, as columns. None expires before ``earliest``."""

    first: int = 0
    earliest: float = math.inf
    words: array[int] = field(default_factory=lambda: array("Q"))
    locations: array[int] = field(default_factory=lambda: array("Q"))
    expiries: array[float] = field(default_factory=lambda: array("d"))
    sizes: array[int] = field(default_factory=lambda: array("B"))

    @property
    def columns(self) -> tuple[array[Any], ...]:
        return self.words, self.locations, self.expiries, self.sizes

    def cut(self, start: int, stop: int) -> Part:
        """Remove these rows, and return them."""
        rows = slice(start, stop)
        columns = self.words[rows], self.locations[rows], self.expiries[rows], self.sizes[rows]
        del self.words[rows], self.locations[rows], self.expiries[rows], self.sizes[rows]
        return Part(columns[0][0], self.earliest, *columns)

    def shrink(self) -> None:
        """Give back the room of the rows that have left."""
        for column in fields(self):
            if isinstance(items := getattr(self, column.name), array):
                setattr(self, column.name, items[:])


class PackedIndex:
    """``parts``: by slot, in order; each slot's first one begins at word 0. ``shift_s`` converts
    the stored expiries, which may be from an earlier process, to this one's clock."""

    def __init__(self, numbers: Numbers, hashes: KeyHashes) -> None:
        self._numbers, self._hashes = numbers, hashes
        self.parts: dict[int, list[Part]] = {}
        self.count = 0
        self.shift_s = 0.0

    @property
    def size_bytes(self) -> int:
        return self.count * ROW_BYTES + len(self.parts) * PART_BYTES

    def address(self, location: int) -> int:
        """The full address; its missing high bits are inferred from the newest block."""
        highest = self._numbers.last * MAX_ENTRIES + MAX_ENTRIES - 1
        return highest - (highest - location & _ADDRESS_MASK)

    def _search(self, parts: list[Part], key: bytes) -> tuple[Part, int, int, int, bool]:
        """Where the key's row is or belongs, its word and check, and whether it is there."""
        word, check = self._hashes.word_and_check(key)
        part = parts[bisect_right(parts, word, key=_first) - 1] if len(parts) > 1 else parts[0]
        words = part.words
        at = bisect_left(words, word)
        while at < len(words) and words[at] == word:
            if part.locations[at] >> ADDRESS_BITS == check:
                return part, at, word, check, True
            at += 1
        return part, at, word, check, False

    def find(self, key: bytes, slot: int) -> tuple[int, float] | None:
        """The address and the expiry of the key's entry."""
        if parts := self.parts.get(slot):
            part, at, _, _, is_there = self._search(parts, key)
            if is_there:
                return self.address(part.locations[at]), part.expiries[at] + self.shift_s
        return None

    def put(self, key: bytes, slot: int, address: int, expires: float, size_bytes: int = 1) -> None:
        """Add the key's row, or change its address and its expiry."""
        parts = self.parts.get(slot) or self.parts.setdefault(slot, [Part()])
        part, at, word, check, is_there = self._search(parts, key)
        location, expires = check << ADDRESS_BITS | address & _ADDRESS_MASK, expires - self.shift_s
        part.earliest = min(part.earliest, expires)
        if is_there:
            part.locations[at], part.expiries[at] = location, expires
            return
        part.words.insert(at, word)
        part.locations.insert(at, location)
        part.expiries.insert(at, expires)
        part.sizes.insert(at, size_of(size_bytes))
        self.count += 1
        size = len(part.words)
        if size > MAX_ROWS and (middle := bisect_left(part.words, part.words[size // 2])):
            parts.insert(bisect_right(parts, word, key=_first), part.cut(middle, size))

    def remove(self, key: bytes, slot: int) -> int:
        """Remove the key's row and return its address; 0 if there is none."""
        if parts := self.parts.get(slot):
            part, at, _, _, is_there = self._search(parts, key)
            if is_there:
                del part.words[at], part.expiries[at], part.sizes[at]
                self.count -= 1
                return self.address(part.locations.pop(at))
        return 0

    def pop(self, slot: int, word: int, address: int) -> float:
        """Remove the row with this address and return its expiry; UNCHECKED if there is none."""
        for part, start, stop in self._spans(slot, range(word, word + 1)):
            for at in range(start, stop):
                if self.address(part.locations[at]) == address:
                    self.count -= 1
                    return part.cut(at, at + 1).expiries[0] + self.shift_s
        return UNCHECKED

    def hide(self, slot: int, address: int, words: range = ALL_WORDS) -> bool:
        """Make the row with this address unchecked; False if it was, or there is none."""
        for part, start, stop in self._spans(slot, words):
            for at, location in enumerate(part.locations[start:stop], start):
                if not (location - address) & _ADDRESS_MASK and part.expiries[at] != UNCHECKED:
                    part.earliest = part.expiries[at] = UNCHECKED
                    return True
        return False

    def load(self, slot: int, columns: Sequence[bytes]) -> None:
        """Add a slot that has no rows yet, from the bytes of its sorted columns, if any."""
        if not columns:
            return
        first, later = Part(earliest=UNCHECKED), list[Part]()
        for column, data in zip(first.columns, columns, strict=True):
            column.frombytes(data)
        words = first.words
        self.count += len(words)
        while len(words) > MAX_ROWS and (start := bisect_left(words, words[-MAX_ROWS // 2])):
            later.append(first.cut(start, len(words)))
        self.parts[slot] = [first, *reversed(later)]

    def _spans(self, slot: int, words: range) -> Iterator[tuple[Part, int, int]]:
        parts = self.parts.get(slot, [])
        first = max(0, bisect_right(parts, words.start, key=_first) - 1)
        for part in parts[first : bisect_left(parts, words.stop, key=_first)]:
            start, stop = bisect_left(part.words, words.start), bisect_left(part.words, words.stop)
            if start < stop:
                yield part, start, stop

    def rows(self, slot: int, words: range) -> Iterator[tuple[int, int, float]]:
        """Word, address and expiry of the rows in this range. The index must not change."""
        for part, start, stop in self._spans(slot, words):
            for at in range(start, stop):
                address = self.address(part.locations[at])
                yield part.words[at], address, part.expiries[at] + self.shift_s

    def unexpired(
        self, part: Part, ranges: Sequence[range], now: float
    ) -> list[tuple[int, int, int]]:
        """Address, word and size of the part's rows in these ranges that have not expired."""
        return self._expiring(part, ranges, now - self.shift_s, math.inf)

    def expired(
        self, part: Part, ranges: Sequence[range], now: float
    ) -> list[tuple[int, int, int]]:
        """Like `unexpired`, for the other rows that are not unchecked."""
        now -= self.shift_s
        return self._expiring(part, ranges, UNCHECKED, now) if part.earliest <= now else []

    def _expiring(
        self, part: Part, ranges: Sequence[range], after: float, until: float
    ) -> list[tuple[int, int, int]]:
        words = part.words
        return [
            (self.address(part.locations[at]), words[at], part.sizes[at])
            for one in ranges
            if (start := bisect_left(words, one.start)) < len(words) and words[start] < one.stop
            for at in range(start, bisect_left(words, one.stop))
            if after < part.expiries[at] <= until
        ]

    def doubt(self, slot: int) -> None:
        """Make all rows of the slot unchecked."""
        for part in self.parts.get(slot, ()):
            part.earliest, part.expiries = UNCHECKED, array("d", (UNCHECKED,)) * len(part.words)

    def confirm(self, slot: int, words: range, expiries: Mapping[int, float]) -> None:
        """Give rows in this range their expiries, by address."""
        for part, start, stop in self._spans(slot, words):
            for at in range(start, stop):
                if (expires := expiries.get(self.address(part.locations[at]))) is not None:
                    part.expiries[at] = expires - self.shift_s
                    part.earliest = min(part.earliest, part.expiries[at])

    def cut(self, slot: int, words: range) -> list[Part]:
        """Remove the rows in this range at once, and return them."""
        if words == ALL_WORDS:
            gone = self.parts.pop(slot, [])
        else:
            gone = [part.cut(start, stop) for part, start, stop in self._spans(slot, words)]
        self.count -= sum([len(part.words) for part in gone])
        return gone

    def prune(
        self,
        slot: int,
        part: Part,
        before: float,
        sure: range,
        is_dead: Callable[[int], bool],
        spares_unchecked: bool = False,
    ) -> list[int]:
        """Remove the rows that expired ``before`` or are dead, and return their addresses. Those in
        the blocks ``sure`` are known not to be dead."""
        before -= self.shift_s
        first, size = sure.start * MAX_ENTRIES, len(sure) * MAX_ENTRIES
        rows = enumerate(zip(part.locations, part.expiries, strict=True))
        gone = [
            at
            for at, (location, expires) in rows
            if (expires <= before and not (spares_unchecked and expires == UNCHECKED))
            or (location - first & _ADDRESS_MASK >= size and is_dead(self.address(location)))
        ]
        addresses = [self.address(part.locations[at]) for at in gone]
        for at in reversed(gone):
            del part.words[at], part.locations[at], part.expiries[at], part.sizes[at]
        self.count -= len(gone)
        part.earliest = min(part.expiries, default=math.inf)
        if part.first and not part.words:
            self.parts[slot].remove(part)
        return addresses
