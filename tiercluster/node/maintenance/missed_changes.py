"""Saves, at a clean stop, the changes that have not reached the ledger of persistent entries.

The ledger is a database on the disk, in which each entry is a row. It misses changes while that
disk is failing.

The changes are saved beside Raft's log, with a new header and the ledger's index. A ledger and its
missed changes together are up to date, and are trusted by the same rules as a ledger after a crash.
With the index, the next process can go on where this one ended, even while the disk is out. So a
healthy stop saves missed changes too: its disk may be missing at the next start.

Missed changes name the commits at which their ledger may be, and each later commit has a higher
number. So they apply neither to an older copy of the ledger, nor once it has caught up.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

import cbor2

from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.tier_index import GONE
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.ledger.batches import FoundLedger, SlotRows
from tiercluster.node.store.ledger.worths import version_column_of
from tiercluster.operations.parts import read_part
from tiercluster.tiermap import Loss
from tiercluster.values.keys import is_internal

# Follows the id under which a process with missed changes opens the ledger. Until its first commit,
# the ledger then counts only together with the file. Otherwise:
# 1. A delete of x fails on a failing disk, and the node stops before the ledger is invalid.
# 2. The next process acknowledges the retry at once, because the missed changes have it, and
#    crashes.
# 3. The file is lost. The ledger seems valid, and has x.
WITH_MISSED_CHANGES = "+"


class MissedChanges(NamedTuple):
    """What a stopped process knew of its ledger. Times are on the ledger's clock.

    Attributes:
        ledger: What the disk would report if it had taken one more header.
        next_commit: Above the number of any commit that the disk may have.
        slots: The index of the loaded slots, with all changes applied.
        expiries: With ``gaps`` and ``deferred``, the uncommitted changes; see `LedgerTable`.
        unrecorded: The packed parts whose records on the disk may differ from ``ledger.parts``.
        unsaved: The number of persistent values that only memory had, and that are lost.
        has_marker: The disk was closed cleanly, so it also has the entries outside the ledger.
    """

    ledger: FoundLedger
    next_commit: int
    slots: Sequence[SlotRows]
    expiries: Mapping[int, float | None]
    gaps: Sequence[int]
    deferred: Mapping[bytes, float | None]
    unrecorded: Sequence[bytes]
    unsaved: int
    has_marker: bool = False

    @classmethod
    def of(
        cls, store: EntryStore, header: bytes, process: str, owned_slots: Container[int], now: float
    ) -> MissedChanges:
        """Collect what the next process needs if the ledger on disk has missed some changes.

        That is the ledger's index as it is in memory, and every change that is not committed yet.
        The index is taken out of the store, which cannot be used afterwards.

        Args:
            store: The store, which must be closed.
            header: The metadata for recovering from a crash.
            process: The id of this process.
            owned_slots: The slots in which to count the values that are lost by the stop.
            now: Monotonic seconds.
        """
        ledger_index = store.ledger_index
        unsaved_count = _count_unsaved(store, owned_slots, now)

        # Finish the prefix deletes in progress, so that the saved index includes their effect.
        for tombstone in store.tombstones:
            while tombstone.detached_rows:
                ledger_index.release(tombstone.detached_rows.pop(), now)

        # Take the index, the new expiry times, and the changes that were waiting to be applied.
        slots = ledger_index.unload()
        expiries = {
            row_id: expires for row_id, (_, expires) in ledger_index.pending_expiries.items()
        }

        # The expiry times of the waiting changes are converted to the ledger's clock.
        clock_shift_s = ledger_index.index.shift_s
        deferred: dict[bytes, float | None] = {}
        for slot_changes in ledger_index.deferred_changes.values():
            for key, expires in slot_changes.items():
                deferred[key] = None if expires is None else expires - clock_shift_s

        return cls(
            ledger=_summarize_ledger(store, header, process),
            next_commit=ledger_index.next_commit,
            slots=slots,
            expiries=expiries,
            gaps=list(ledger_index.slots_to_hide),  # slots that may have missed writes
            deferred=deferred,
            unrecorded=[part.pack() for part in store.parts.parts_with_unsettled_records()],
            unsaved=unsaved_count,
        )

    def encode(self) -> bytes:
        return cbor2.dumps(self)

    @classmethod
    def decode(cls, encoded: bytes) -> MissedChanges:
        """Decode the result of `encode`."""
        plain = cls._make(cbor2.loads(encoded))
        # CBOR has turned the nested records into lists.
        return plain._replace(
            ledger=FoundLedger._make(plain.ledger),
            slots=[_decode_slot(fields) for fields in plain.slots],
        )

    def belong_to(self, ledger: FoundLedger) -> bool:
        """Return whether this ledger is at a commit to which these changes apply."""
        return self.ledger.commit <= ledger.commit < self.next_commit

    def apply_to_summary(self, on_disk: FoundLedger) -> FoundLedger:
        """Return the summary of the ledger on disk, as it is together with these missed changes."""
        processes = [process.removesuffix(WITH_MISSED_CHANGES) for process in on_disk.processes]
        if not self.belong_to(on_disk):
            return on_disk._replace(processes=processes)

        return on_disk._replace(
            header=self.ledger.header,
            last_row=self.ledger.last_row,
            processes=[*processes, *self.ledger.processes],
        )

    def apply(self, store: EntryStore) -> None:
        """Load the index of a ledger that was just adopted, and queue the missed changes."""
        store.parts.queue_for_ledger(read_part(packed) for packed in self.unrecorded)

        ledger_index = store.ledger_index
        ledger_index.resume(self.ledger.commit, self.next_commit, self.slots)
        ledger_index.requeue_missed_changes(self.gaps, self.expiries, self.deferred)
        if self.unsaved:
            ledger_index.missing.lost[Loss.GIVEN_UP] += self.unsaved


def _decode_slot(fields: Sequence[object]) -> SlotRows:
    """Rebuild a slot's index. Index format 7 had only the versions of large rows, by id."""
    rows = SlotRows._make(fields)
    versions: object = rows.versions
    if isinstance(versions, dict):
        return rows._replace(versions=version_column_of(rows.worths, versions, rows.slot))
    return rows


def _count_unsaved(store: EntryStore, owned_slots: Container[int], now: float) -> int:
    """Count the users' persistent values that exist only in memory, and are lost by the stop."""
    ledger_index = store.ledger_index
    # Collect the keys that have no row at all, and those whose new row is not committed yet.
    unwritten_keys = {
        key for key in ledger_index.unpersisted_keys if not ledger_index.find(key, slot_of(key))
    }
    unwritten_keys.update(put.key for put in ledger_index.pending_rows.values())

    count = 0
    for key in unwritten_keys:
        slot = slot_of(key)
        is_owned_user_key = slot in owned_slots and not is_internal(key)
        if is_owned_user_key and store.tier_of(key, slot, now) != GONE:
            count += 1
    return count


def _summarize_ledger(store: EntryStore, header: bytes, process: str) -> FoundLedger:
    """Summarize the ledger in the form that a starting node would read from the disk.

    The summary is built from memory, with a new ``header``. It lets the next process start even if
    the disk is missing.
    """
    ranking = store.budget.ranking
    return FoundLedger(
        commit=store.ledger_index.durable_commit,
        last_row=store.ledger_index.last_row,
        size_bytes=store.budget.ledger_bytes,
        header=header,
        processes=(process,),
        parts=store.parts.saved() or (),  # the files of large values
        ranking=(ranking.clock, ranking.written),  # the state of the eviction order
        lowest=ranking.lowest_row,
    )
