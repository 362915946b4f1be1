"""Frees a full disk by evicting extra copies, which this node stores only for an absent node.

They are rows (persistent entries) and parts (files of large values).

A copy is *extra* if this node has it in place of a node or a disk that is away, while one of the
slot's usual holders has it too (`SecondCopies.extra_slots`). Such copies only borrow space:

- They are accepted while `DiskBudget.room_for_extra_copies` is at least twice
  `DiskBudget.margin_bytes`.
- They are evicted once it is less than one margin. The other holders then count them as missing.

So each disk keeps as much of its own slots as it would have kept without the fault, and the node
that returns gets that back. See docs/design/eviction.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import cache

from tiercluster.cluster.large.placement import slot_of_part
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.ledger.batches import MANIFEST_BIT
from tiercluster.node.store.ledger.worths import band_of_worth, bytes_of_worth
from tiercluster.node.store.parts.part_table import disk_bytes_of
from tiercluster.node.store.second_copies import SecondCopies
from tiercluster.operations.parts import Part

COPIES_PER_TURN = 2048  # rows, and parts, that one turn passes over; and the rest of the last slot
MAX_ROWS_PER_COMMIT = 4096  # rows that one commit gives up

_LOWEST_BAND = 0


class ExtraCopies:
    """Evicts the extra copies when this disk is nearly full.

    Args:
        on_parts_gone: Called with the ids of the large values whose parts were discarded.
    """

    def __init__(
        self, store: EntryStore, rule: SecondCopies, on_parts_gone: Callable[[list[bytes]], None]
    ) -> None:
        self._store = store
        self._copy_rules = rule
        self._slots_to_search = deque[int]()
        self._on_parts_gone = on_parts_gone

    def use_map(self) -> None:
        """Cancel the planned evictions, because under a new map a row may be the last copy."""
        self._slots_to_search = deque(sorted(self._copy_rules.extra_slots))
        self._store.ledger_index.rows_to_evict_first.clear()

    @property
    def has_pending_evictions(self) -> bool:
        """Whether the next ledger commit will free disk space by evicting extra copies."""
        return (
            bool(self._store.ledger_index.rows_to_evict_first) and self._store.ledger_index.is_open
        )

    def includes(self, part: Part) -> bool:
        """Whether this node would hold the part only in place of an absent node or disk."""
        return slot_of_part(part) in self._copy_rules.extra_slots

    def evict_to_make_room(self, needed_bytes: int = 0) -> None:
        """Evict extra copies until the disk has room for ``needed_bytes`` more.

        Parts are removed at once, and rows by the next commit.
        """
        if not self._slots_to_search or self._store.is_frozen_for_shutdown:
            return
        self._remove_extra_parts(needed_bytes)
        if self._store.ledger_index.is_open:
            self._choose_extra_rows(needed_bytes)

    def _make_bytes_to_free_function(self, needed_bytes: int) -> Callable[[int], int]:
        """Return a function that tells how many bytes of extra copies to evict, given their band.

        The goal is room for ``needed_bytes``, plus a safety margin. Copies in a higher band need to
        free less, because they may stay at the expense of less valuable data.
        """
        budget = self._store.budget
        ledger = self._store.ledger_index

        # The persistent entries (rows) that were already chosen will free their space soon.
        chosen_worths = [ledger.worths.get(row_id) for row_id in ledger.rows_to_evict_first]
        chosen_bytes = sum(bytes_of_worth(worth) for worth in chosen_worths if worth)
        soon_free_bytes = budget.disk_bytes_of_rows(chosen_bytes)
        wanted_bytes = needed_bytes + budget.margin_bytes - soon_free_bytes

        @cache
        def bytes_to_free(band: int) -> int:
            return wanted_bytes - budget.room_for_extra_copies(band)

        return bytes_to_free

    def _remove_extra_parts(self, needed_bytes: int) -> None:
        """Remove extra copies of large values' files, until there is room for ``needed_bytes``.

        The more valuable a file is (the higher its band), the later it is removed.
        """
        table = self._store.parts
        bytes_to_free = self._make_bytes_to_free_function(needed_bytes)
        victims = []
        freed_bytes = 0

        for _ in range(min(len(table.extra_copies), COPIES_PER_TURN)):
            if freed_bytes >= bytes_to_free(_LOWEST_BAND):  # even the cheapest copies may stay
                break

            # Rotate the queue, so that the next call continues with other parts.
            held_part = next(iter(table.extra_copies))
            table.extra_copies.move_to_end(held_part)

            is_replicated = held_part.is_stored and not held_part.is_under_replicated
            band = table.values[held_part.part.id].band
            is_space_needed = freed_bytes < bytes_to_free(band)
            if is_replicated and is_space_needed and self.includes(held_part.part):
                victims.append(held_part)
                freed_bytes += disk_bytes_of(held_part.part)

        for held_part in victims:
            table.remove(held_part)
        self._on_parts_gone([held_part.part.id for held_part in victims])

    def _can_evict_in_next_commit(self, row_id: int) -> bool:
        """Return whether it is possible and useful to add this row to the next evictions."""
        ledger = self._store.ledger_index
        is_manifest = row_id & MANIFEST_BIT  # only a list of files, which frees little space
        is_unwritten = row_id in ledger.pending_rows
        if is_manifest or is_unwritten or row_id in ledger.rows_to_evict_first:
            return False
        return len(ledger.rows_to_evict_first) < MAX_ROWS_PER_COMMIT

    def _choose_extra_rows(self, needed_bytes: int) -> None:
        """Choose extra copies of persistent entries (rows) to evict, to free ``needed_bytes``.

        The disk evicts them with its next commit. The more valuable a row is (the higher its
        band), the later it is chosen.
        """
        ledger = self._store.ledger_index
        bytes_to_free = self._make_bytes_to_free_function(needed_bytes)
        freed_bytes = 0
        skipped_rows = 0

        for _ in range(len(self._slots_to_search)):
            if freed_bytes >= bytes_to_free(_LOWEST_BAND) or skipped_rows >= COPIES_PER_TURN:
                break

            # Rotate the queue, so that the next call continues with other slots.
            slot = self._slots_to_search[0]
            self._slots_to_search.rotate(-1)

            for row_id, worth in ledger.worths.rows_in(slot):  # `worth` has its size and its cost
                is_space_needed = freed_bytes < bytes_to_free(band_of_worth(worth))
                if not (is_space_needed and self._can_evict_in_next_commit(row_id)):
                    skipped_rows += 1
                    continue

                ledger.rows_to_evict_first[row_id] = ledger.next_commit
                # From now on, a miss in this slot must ask the other nodes. A read may find the
                # row gone before the commit is reported.
                self._store.completeness.note_partly_stored((slot,))
                freed_bytes += self._store.budget.disk_bytes_of_rows(bytes_of_worth(worth))
