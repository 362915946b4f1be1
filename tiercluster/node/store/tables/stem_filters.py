"""Tells which slots may have keys with a given stem, so that a walk can pass over the others.

Each slot has a Bloom filter (B. Bloom: Space/Time Trade-offs in Hash Coding with Allowable Errors.
CACM 1970), in which a stem sets two bits. A filter never lacks the stem of a key in its slot, but
it keeps the stems of removed keys until it is rebuilt.
"""

from __future__ import annotations

from collections.abc import Iterable

from xxhash import xxh3_64_intdigest

from tiercluster.operations.key_slots import SLOTS
from tiercluster.operations.stems import stem_of

FILTER_BITS = 1024  # with 100 stems in a slot, a walk searches 3 % of the slots needlessly


class StemFilters:
    """A Bloom filter of stems for each slot."""

    def __init__(self) -> None:
        self._filters = [0] * SLOTS
        self._last_stem = b"\0:"  # any stem will do at first
        self._last_bits = _bits_of(self._last_stem)

    def add(self, key: bytes, slot: int) -> None:
        """Note that the slot has this key."""
        # Hot path: the keys of a batch mostly share a stem, which is then worked out only once.
        if not key.startswith(self._last_stem):
            stem = stem_of(key)
            if stem is None:
                return
            self._last_stem = stem
            self._last_bits = _bits_of(stem)
        self._filters[slot] |= self._last_bits

    def rebuild(self, slot: int, keys: Iterable[bytes]) -> None:
        """Forget the stems that none of the slot's present ``keys`` has."""
        self._filters[slot] = 0
        for key in keys:
            self.add(key, slot)

    def select_slots(self, stem: bytes, slots: Iterable[int]) -> set[int]:
        """Return those of the slots that may have a key with this stem."""
        bits = _bits_of(stem)
        return {slot for slot in slots if self._filters[slot] & bits == bits}


def _bits_of(stem: bytes) -> int:
    digest = xxh3_64_intdigest(stem)
    high, low = divmod(digest % FILTER_BITS**2, FILTER_BITS)
    return 1 << high | 1 << low
