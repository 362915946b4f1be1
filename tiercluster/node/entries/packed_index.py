"""The index of the packed entries: 8 bytes per entry, without its key.

A word is ``tag (30 bits) | block (28) | ordinal (6)``. The tag is part of the key's hash. A slot's
words are kept sorted in a few arrays, selected by the tag's top bits. A word is only a hint: the
key stored with the entry must match. So keys with the same tag are never confused, and an outdated
word finds nothing.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from xxhash import xxh3_64_intdigest

TAG_BITS = 30
BLOCK_BITS = 28
ORDINAL_BITS = 6
BLOCK_MASK = (1 << BLOCK_BITS) - 1
ADDRESS_BITS = BLOCK_BITS + ORDINAL_BITS
WORD_BYTES = 10  # includes the arrays' spare capacity and heap fragmentation
SLOT_BYTES = 280  # overhead of each non-empty slot of a namespace
MOST_WORDS = 4096  # per array: longer ones are split, as an insertion moves half the words


def tag_of(key: bytes) -> int:
    return xxh3_64_intdigest(key) >> (64 - TAG_BITS)


@dataclass(slots=True)
class IndexSize:
    """The total size of the indexes of all namespaces."""

    words: int = 0
    slots: int = 0

    @property
    def size_bytes(self) -> int:
        return self.words * WORD_BYTES + self.slots * SLOT_BYTES


class PackedIndex:
    """The words of one namespace, by slot. They are counted in ``total``."""

    __slots__ = ("_slots", "_total")

    def __init__(self, total: IndexSize) -> None:
        self._slots: dict[int, list[array[int]]] = {}
        self._total = total

    @property
    def slots(self) -> Collection[int]:
        """The slots that may have words."""
        return self._slots.keys()

    def add(self, slot: int, tag: int, address: int) -> None:
        """``address``: block and ordinal, without their higher bits."""
        if slot not in self._slots:
            self.restore(slot, b"")
        parts = self._slots[slot]
        part = parts[tag * len(parts) >> TAG_BITS]
        insort(part, tag << ADDRESS_BITS | address)
        self._total.words += 1
        if len(part) > MOST_WORDS:
            self._slots[slot] = _split(parts)

    def find(self, slot: int, tag: int) -> Sequence[int]:
        """The words with this tag, nearly always none or one."""
        parts = self._slots.get(slot)
        if parts is None:
            return ()
        part = parts[tag * len(parts) >> TAG_BITS]
        return _same(part, bisect_left(part, tag << ADDRESS_BITS), tag)

    def remove(self, slot: int, tag: int) -> Sequence[int]:
        """Remove and return the words with this tag."""
        parts = self._slots.get(slot)
        if parts is None:
            return ()
        part = parts[tag * len(parts) >> TAG_BITS]
        at = bisect_left(part, tag << ADDRESS_BITS)
        words = _same(part, at, tag)
        if words:
            del part[at : at + len(words)]
            self._total.words -= len(words)
        return words

    def words(self, slot: int) -> Iterator[int]:
        for part in self._slots.get(slot, ()):
            yield from part

    def size(self, slot: int) -> int:
        return sum(map(len, self._slots.get(slot, ())))

    def joined(self, slot: int) -> bytes:
        """All words of the slot, for `restore`."""
        return b"".join([part.tobytes() for part in self._slots.get(slot, ())])

    def restore(self, slot: int, joined: bytes) -> None:
        """Load the words of an empty slot."""
        parts = [array("Q", joined)]
        self._total.words += len(parts[0])
        self._total.slots += 1
        while len(parts[0]) > MOST_WORDS:
            parts = _split(parts)
        self._slots[slot] = parts

    def clear(self, slot: int) -> list[array[int]]:
        """Remove all words of the slot at once, and return them."""
        parts = self._slots.pop(slot, [])
        self._total.words -= sum(map(len, parts))
        self._total.slots -= bool(parts)
        return parts

    def arrays(self, slot: int) -> int:
        """How many arrays hold the words of the slot."""
        return len(self._slots.get(slot, ()))

    def prune(self, slot: int, at: int, on_disk: range, newest: range) -> int:
        """In one array of the slot, keep only the words of these blocks; ``newest`` must end with
        the latest block. Return how many words were examined."""
        parts, last = self._slots[slot], newest.stop - 1
        part, young = parts[at], len(newest)
        least, most = last - on_disk.stop, last - on_disk.start
        kept = [
            word for word in part
            if least < (age := last - (word >> ORDINAL_BITS) & BLOCK_MASK) <= most or age < young
        ]  # fmt: skip
        if len(kept) < len(part):
            parts[at] = array("Q", kept)
            self._total.words -= len(part) - len(kept)
        if not any(parts):
            self.clear(slot)
        return len(part)


def _same(part: array[int], at: int, tag: int) -> Sequence[int]:
    """The run of words with this tag that starts at ``at``."""
    try:
        if part[at] >> ADDRESS_BITS != tag:
            return ()
        following = at + 1
        while part[following] >> ADDRESS_BITS == tag:
            following += 1
    except IndexError:
        following = len(part)
    return part[at:following]


def _split(parts: list[array[int]]) -> list[array[int]]:
    """Twice as many arrays, with the same words."""
    halves: list[array[int]] = []
    for number, part in enumerate(parts):
        middle = (2 * number + 1 << TAG_BITS) // (2 * len(parts)) << ADDRESS_BITS
        at = bisect_left(part, middle)
        halves += part[:at], part[at:]
    return halves
