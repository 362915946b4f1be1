"""Tracks the valuable copies that this disk has lost, until it is known whether others exist.

The key of a row that cannot be read is unknown, so such a row is remembered by its place in the
index. Any change of its key ends the doubt, and so does a copy that arrives. `store/losses.py`
judges what remains.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf

from tiercluster.store.parts import Part
from tiercluster.store.ranking import is_valuable
from tiercluster.tiermap import Loss

from .batches import ROW_BITS
from .custody import Custody
from .key_hashes import ALL_WORDS, TAG_BITS, KeyHashes
from .packed_index import PackedIndex
from .worths import RowWorths, band_in, bytes_in

MAX_MISSING = 2**18  # parts, and evicted keys; further ones are not counted if they are lost
BLAME_S = 5.0  # for which a copy is taken for the cause of evictions


@dataclass(slots=True)
class _MissingRows:
    """The rows that one slot has lost.

    Attributes:
        single: By its word, why each row was given up, and when it expires.
        ledgers: The tables of ledgers that were given up. A row without a worth is accounted for.
        cleared: The hashes of the namespaces that have had a prefix delete since.
    """

    single: dict[int, tuple[Loss, float]] = field(default_factory=dict)
    ledgers: list[tuple[PackedIndex, RowWorths]] = field(default_factory=list)
    cleared: set[int] = field(default_factory=set)


class Missing:
    """The copies that this disk has lost and that may have been the last, and the certain losses.

    Attributes:
        slots: The rows that were damaged, not restored, or given up with their ledger.
        evicted: By key, the expiries of the rows that have made room for copies.
        parts: Why each part is gone.
        custody: Accounts for the slots of which not even the missing rows are known.
        excused: The valuable values that writes have evicted since any copy is missing.
        lost: The losses that are certain, since the process started.
    """

    def __init__(self, hashes: KeyHashes) -> None:
        self._hashes = hashes
        self.slots = defaultdict[int, _MissingRows](_MissingRows)
        self.evicted: dict[bytes, float] = {}
        self.parts: dict[Part, Loss] = {}
        self.custody = Custody()
        self.excused = 0
        self.lost = Counter[Loss]()
        self._copied_bytes = 0  # that no eviction has been blamed on yet
        self._copied_at = -inf

    def note_parts(self, parts: Iterable[Part], band: int, cause: Loss) -> None:
        """Record these parts of one value as missing, if its worth band is valuable."""
        if is_valuable(band) and len(self.parts) < MAX_MISSING:
            self.parts |= dict.fromkeys(parts, cause)

    # --- rows that cannot be read -----------------------------------------------------------------

    def note_row(self, slot: int, word: int, worth: int, expires: float, cause: Loss) -> None:
        if is_valuable(band_in(worth)):
            self.slots[slot].single[word] = cause, expires

    def note_given_up(self, index: PackedIndex, worths: RowWorths) -> None:
        """Record all rows of an abandoned ledger as missing. This takes ownership of ``worths``."""
        for slot in index.leaves:
            self.slots[slot].ledgers.append((index, worths))

    def note_changed(self, key: bytes, slot: int) -> None:
        """Stop counting the key's row as missing: the key was written, deleted or fetched again."""
        if rows := self.slots.get(slot):
            rows.single.pop(self._hashes.word_of(key), None)
            for index, worths in rows.ledgers:
                if found := index.find(key, slot):
                    worths.remove(slot << ROW_BITS | found[0])

    def note_cleared(self, prefix: bytes, slots: Iterable[int]) -> None:
        """Stop counting missing rows in a deleted prefix's namespace, as any may have matched."""
        if not prefix:
            self.forget_slots(slots)
        for slot in self.slots.keys() & slots:
            self.slots[slot].cleared.add(self._hashes.namespace_hash(prefix))

    def forget_slots(self, slots: Iterable[int]) -> None:
        for slot in self.slots.keys() & slots:
            del self.slots[slot]

    def rows_in(self, slot: int, now: float) -> tuple[Counter[Loss], int]:
        """Count the slot's missing rows that would be alive. Also return how many were searched."""
        rows = self.slots[slot]
        found = [(cause, word, expires) for word, (cause, expires) in rows.single.items()]
        searched = len(found)
        for index, worths in rows.ledgers:
            for word, number, expires in index.rows(slot, ALL_WORDS):
                searched += 1
                worth = worths.get(slot << ROW_BITS | number)
                if worth and is_valuable(band_in(worth)):
                    found.append((Loss.GIVEN_UP, word, expires))
        causes = [
            cause
            for cause, word, expires in found
            if expires > now and word >> TAG_BITS not in rows.cleared
        ]
        return Counter(causes), searched

    # --- evictions for copies ---------------------------------------------------------------------

    def note_copy(self, size_bytes: int, now: float, *, is_offer: bool = False) -> None:
        """Record the space that an incoming copy needs, so that evictions can be blamed on it.

        The copy belongs to a repair or a move. Offers are repeated, so their sizes do not add up.
        """
        if now > self._copied_at + BLAME_S:
            self._copied_bytes = 0
        if is_offer:
            self._copied_bytes = max(self._copied_bytes, size_bytes)
        else:
            self._copied_bytes += size_bytes
        self._copied_at = now

    def blame_copies(self, size_bytes: int, band: int, now: float) -> bool:
        """Count an eviction, and return whether a valuable value has made room for a copy."""
        if self._copied_bytes > 0 and now <= self._copied_at + BLAME_S:
            self._copied_bytes -= size_bytes
            return is_valuable(band)
        if is_valuable(band):
            self.excused += 1
        return False

    def note_evicted(self, key: bytes, worth: int, expires: float, now: float) -> None:
        """Count an evicted row, and track it if it was valuable and made room for a copy."""
        is_for_copy = self.blame_copies(bytes_in(worth), band_in(worth), now)
        if is_for_copy and len(self.evicted) < MAX_MISSING:
            self.evicted[key] = expires

    def lose(self, cause: Loss) -> None:
        """Count a lost value, unless clients' writes would have evicted it by now."""
        if cause is Loss.EVICTED and self.excused:
            self.excused -= 1
        else:
            self.lost[cause] += 1
