"""Keeps the changes that the ledger on a failed disk has missed, through a clean stop.

They are saved beside Raft's log, with a new header and the ledger's index. The ledger and its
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
from tiercluster.operations.parts import read_part
from tiercluster.tiermap import Loss
from tiercluster.values.keys import is_internal

# Follows the id under which a process with missed changes opens the ledger. Until its first commit,
# the ledger then counts only together with the file. Otherwise:
# 1. A delete of x fails on a sick disk, and the node stops before the ledger is void.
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
        cls, store: EntryStore, header: bytes, process: str, owned: Container[int], now: float
    ) -> MissedChanges:
        """Collect the missed changes of a closed store, which is of no use afterwards."""
        table = store.ledger_index
        unsaved = _count_unsaved(store, owned, now)
        for tombstone in store.clears:
            while tombstone.ledger_cut:
                table.release(tombstone.ledger_cut.pop(), now)
        slots = table.unload()
        expiries = {id: expires for id, (_, expires) in table.expiries.items()}
        deferred = {
            key: None if expires is None else expires - table.index.shift_s
            for changes in table.deferred.values()
            for key, expires in changes.items()
        }
        ledger = _summary(store, header, process)
        parts = [part.pack() for part in store.parts.unsettled()]
        return cls(ledger, table.commit, slots, expiries, [*table.gaps], deferred, parts, unsaved)

    def encode(self) -> bytes:
        return cbor2.dumps(self)

    @classmethod
    def decode(cls, encoded: bytes) -> MissedChanges:
        ledger, next_commit, slots, *changes = cbor2.loads(encoded)
        return cls(FoundLedger(*ledger), next_commit, [*map(SlotRows._make, slots)], *changes)

    def belong_to(self, found: FoundLedger) -> bool:
        return self.ledger.commit <= found.commit < self.next_commit

    def amended(self, found: FoundLedger) -> FoundLedger:
        """Return the summary of the ledger on disk, as it is together with these missed changes."""
        processes = [process.removesuffix(WITH_MISSED_CHANGES) for process in found.processes]
        if not self.belong_to(found):
            return found._replace(processes=processes)
        ours = self.ledger
        processes += ours.processes
        return found._replace(header=ours.header, last_row=ours.last_row, processes=processes)

    def apply(self, store: EntryStore) -> None:
        """Load the index of a ledger that was just adopted, and queue the missed changes."""
        store.parts.record_again(map(read_part, self.unrecorded))
        table = store.ledger_index
        table.resume(self.ledger.commit, self.next_commit, self.slots)
        table.redo(self.gaps, self.expiries, self.deferred)
        if self.unsaved:
            table.missing.lost[Loss.GIVEN_UP] += self.unsaved


def _count_unsaved(store: EntryStore, owned: Container[int], now: float) -> int:
    table = store.ledger_index
    keys = {key for key in table.displaced if not table.find(key, slot_of(key))}
    keys.update(put.key for put in table.pending.values())
    ours = [key for key in keys if slot_of(key) in owned and not is_internal(key)]
    return sum(store.tier_of(key, slot_of(key), now) != GONE for key in ours)


def _summary(store: EntryStore, header: bytes, process: str) -> FoundLedger:
    ranking = store.budget.ranking
    return FoundLedger(
        commit=store.ledger_index.durable,
        last_row=store.ledger_index.last_row,
        size_bytes=store.budget.ledger_bytes,
        header=header,
        processes=(process,),
        parts=store.parts.saved() or (),
        ranking=(ranking.clock, ranking.written),
        lowest=ranking.lowest_row,
    )
