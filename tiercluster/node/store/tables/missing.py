"""Tracks valuable persistent entries (rows) and files (parts) that may have been lost for good.

The key of a row that cannot be read is unknown, so such a row is remembered by its key hash. It
stops counting as missing when its key changes, or a copy arrives. `store/losses.py` decides whether
the remaining ones are lost for good.

That needs a *known* slot (`Completeness`): one that was backfilled, or adopted or restored from the
disk. If any other slot has nobody to fetch it from, it is *unaccounted*, and judged as a whole.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf

from tiercluster.node.store.ledger.batches import ROW_BITS
from tiercluster.node.store.ledger.worths import RowWorths, band_of_worth, bytes_of_worth
from tiercluster.node.store.tiers.cold import DiskBudget
from tiercluster.operations.parts import Part
from tiercluster.operations.ranking import is_valuable
from tiercluster.tiermap import Loss

from .key_hashes import ALL_KEY_HASHES, IN_NAMESPACE_BITS, KeyHashes
from .packed_index import PackedIndex

MAX_MISSING = 2**18  # parts, and evicted keys; further ones are not counted if they are lost
MAX_DROPPED_PER_SLOT = 256  # entries that were dropped without a row; further ones are not counted
COPY_ATTRIBUTION_S = 5.0  # how long evictions are attributed to an incoming copy


@dataclass(slots=True)
class _MissingRows:
    """The rows of one slot that this node has lost, and has not got back.

    Attributes:
        by_key_hash: The entries that were discarded one by one: by key hash, the cause and the
            expiry.
        ledgers: The index and the worths of each ledger that was discarded as a whole. A row is
            removed from the worths once it is no longer missing.
        cleared: The hashes of the namespaces that have had a prefix delete since.
    """

    by_key_hash: dict[int, tuple[Loss, float]] = field(default_factory=dict)
    ledgers: list[tuple[PackedIndex, RowWorths]] = field(default_factory=list)
    cleared: set[int] = field(default_factory=set)


class Missing:
    """Tracks the valuable values that this disk has lost, until it is known if other copies exist.

    Attributes:
        slots: By slot, the rows that were damaged, not restored, discarded with their ledger, or
            dropped before they were written.
        evicted: By key, the expiries of the entries that `count_eviction` found forced out.
        parts: The missing parts of large values, each with the cause.
        ordinary_evictions: The number of valuable values that ordinary writes have evicted
            meanwhile. As many forced evictions are not counted as losses.
        lost: The losses that are certain, since the process started.
    """

    def __init__(self, budget: DiskBudget, hashes: KeyHashes) -> None:
        self._budget = budget
        self._hashes = hashes
        self.slots = defaultdict[int, _MissingRows](_MissingRows)
        self.evicted: dict[bytes, float] = {}
        self.parts: dict[Part, Loss] = {}
        self.ordinary_evictions = 0
        self.lost = Counter[Loss]()
        self._copied_bytes = 0  # the bytes of incoming copies not yet matched with evictions
        self._copied_at = -inf
        self._evicted_for_shortage_bytes = 0  # the evictions that were matched with this shortage

    def note_parts(self, parts: Iterable[Part], band: int, cause: Loss) -> None:
        """Record a large value's parts as missing, if its ``band`` is that of a valuable one."""
        if is_valuable(band) and len(self.parts) < MAX_MISSING:
            self.parts |= dict.fromkeys(parts, cause)

    # --- rows that cannot be read -----------------------------------------------------------------

    def note_row(self, slot: int, key_hash: int, worth: int, expires: float, cause: Loss) -> None:
        """Record a row as missing, if it is valuable."""
        if is_valuable(band_of_worth(worth)):
            self.slots[slot].by_key_hash[key_hash] = cause, expires

    def note_dropped(self, slot: int, key_hash: int, worth: int, expires: float) -> None:
        """Record an entry as missing that was dropped while it waited for its row."""
        missing_rows = self.slots.get(slot)
        if missing_rows is None or len(missing_rows.by_key_hash) < MAX_DROPPED_PER_SLOT:
            self.note_row(slot, key_hash, worth, expires, Loss.EVICTED)

    def note_discarded_ledger(self, index: PackedIndex, worths: RowWorths) -> None:
        """Record all entries of a discarded ledger as missing.

        This object takes ownership of ``worths``, and modifies it.
        """
        for slot in index.leaves:
            self.slots[slot].ledgers.append((index, worths))

    def note_changed(self, key: bytes, slot: int) -> None:
        """Stop counting a key's row as lost, because it was written, deleted or fetched again."""
        missing_rows = self.slots.get(slot)
        if not missing_rows:
            return

        missing_rows.by_key_hash.pop(self._hashes.hash_of(key), None)
        for index, worths in missing_rows.ledgers:
            index_entry = index.find(key, slot)
            if index_entry:
                row_number, _ = index_entry
                worths.remove((slot << ROW_BITS) | row_number)

    def note_cleared(self, prefix: bytes, slots: Iterable[int]) -> None:
        """Stop counting a namespace's rows as lost, after a prefix delete in it.

        Only the hashes of their keys are known, so any of them may have matched the prefix.
        """
        if not prefix:
            self.forget_slots(slots)
        for slot in self.slots.keys() & slots:
            self.slots[slot].cleared.add(self._hashes.namespace_hash(prefix))

    def forget_slots(self, slots: Iterable[int]) -> None:
        for slot in self.slots.keys() & slots:
            del self.slots[slot]

    def rows_in(self, slot: int, now: float) -> tuple[Counter[Loss], int]:
        """Count a slot's missing entries by cause, except those that were deleted or have expired.

        The second result is the number of records examined, by which the caller paces its work.
        """
        # Begin with the entries that were lost one by one.
        missing_rows = self.slots[slot]
        candidates = [
            (cause, key_hash, expires)
            for key_hash, (cause, expires) in missing_rows.by_key_hash.items()
        ]
        examined_count = len(candidates)

        # Add the valuable entries of the ledgers that were discarded as a whole.
        for index, worths in missing_rows.ledgers:
            for key_hash, row_number, expires in index.entries(slot, ALL_KEY_HASHES):
                examined_count += 1
                worth = worths.get((slot << ROW_BITS) | row_number)  # 0 if it is no longer missing
                if worth and is_valuable(band_of_worth(worth)):
                    candidates.append((Loss.GIVEN_UP, key_hash, expires))

        causes = Counter[Loss]()
        for cause, key_hash, expires in candidates:
            namespace_hash = key_hash >> IN_NAMESPACE_BITS
            if expires > now and namespace_hash not in missing_rows.cleared:
                causes[cause] += 1
        return causes, examined_count

    def count_lost_rows(self, slot: int, causes: Counter[Loss]) -> None:
        """Count a slot's missing entries as lost for good, by the result of `rows_in`."""
        self.lost += causes
        del self.slots[slot]

    # --- forced evictions -------------------------------------------------------------------------

    def note_copy(self, size_bytes: int, now: float, *, is_offer: bool = False) -> None:
        """Record the size of an incoming copy, so that the next evictions are attributed to it.

        The copy is sent by a repair or a rebalance. With ``is_offer`` the sender may repeat its
        request, so the sizes are not added up.
        """
        if now > self._copied_at + COPY_ATTRIBUTION_S:
            self._copied_bytes = 0

        if is_offer:
            self._copied_bytes = max(self._copied_bytes, size_bytes)
        else:
            self._copied_bytes += size_bytes
        self._copied_at = now

    def end_shortage(self) -> None:
        """Record that the tier has its configured size, so that a later shortage counts anew."""
        self._evicted_for_shortage_bytes = 0

    def count_eviction(self, size_bytes: int, band: int, now: float) -> bool:
        """Count an eviction, and return whether a fault has forced out a valuable value.

        Evictions are normal, and are not reported as losses. But two faults cause additional ones:
        a full file system, and a repair that brings copies from other nodes. Each is blamed for as
        many evicted bytes as it has taken away. ``band`` says how valuable the value was.
        """
        shortage_bytes = self._budget.configured_bytes - self._budget.limit
        if self._evicted_for_shortage_bytes < shortage_bytes:
            self._evicted_for_shortage_bytes += size_bytes
            return is_valuable(band)

        is_due_to_copy = self._copied_bytes > 0 and now <= self._copied_at + COPY_ATTRIBUTION_S
        if is_due_to_copy:
            self._copied_bytes -= size_bytes
            return is_valuable(band)

        # This is an ordinary eviction. Each one of a valuable value cancels out a forced one,
        # because the value that was forced out would have been evicted by now anyway.
        if is_valuable(band):
            self.ordinary_evictions += 1
        return False

    def note_evicted(self, key: bytes, worth: int, expires: float, now: float) -> None:
        """Count an eviction, and track a valuable row as possibly lost if it was forced out."""
        is_forced = self.count_eviction(bytes_of_worth(worth), band_of_worth(worth), now)
        if is_forced and len(self.evicted) < MAX_MISSING:
            self.evicted[key] = expires

    def reset_ordinary_evictions(self) -> None:
        """Stop excusing forced evictions, because none is in doubt any more."""
        self.ordinary_evictions = 0

    def count_loss(self, cause: Loss) -> None:
        """Count a value as permanently lost, by cause.

        A forced eviction is not counted if clients' writes have since evicted another valuable
        value (``ordinary_evictions``), because this one would have gone anyway.
        """
        if cause is Loss.EVICTED and self.ordinary_evictions:
            self.ordinary_evictions -= 1
        else:
            self.lost[cause] += 1
