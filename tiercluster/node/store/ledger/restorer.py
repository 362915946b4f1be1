"""Unhides the persistent entries whose keys have not changed while this node was missing writes.

The index can tell which rows belong to changed keys, but not which lie under a deleted prefix. So
the keys of such a prefix's namespace are read from the disk first. Requests for the rows wait.
"""

from __future__ import annotations

from functools import partial
from itertools import islice

from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import TIMEOUT_S
from tiercluster.node.common.jobs import Job
from tiercluster.node.store.entries.block_reads import PORTION, BlockReads, Reading
from tiercluster.node.store.entries.entry_store import EntryStore, Fetched, NeedsFetch, Unknown
from tiercluster.node.store.tiers.entry import UNCHECKED
from tiercluster.operations.selectors import prefix_of

from .suspended import Suspension

TURN_ROWS = 8192  # restored in one turn, and the rest of their slot


class Restorer(Job):
    """Unhides the persistent entries that are still current after this node has missed writes.

    It works through the slots in `LedgerTable.restoring`, first those for which requests wait.
    """

    def __init__(self, store: EntryStore, reads: BlockReads) -> None:
        self._store = store
        self._ledger_index = store.ledger_index
        self._completeness = store.completeness
        self._reads = reads
        self._slot = -1
        self._suspension: Suspension | None = None  # of that slot
        self._records: Fetched = {}  # the heads of its rows that were read so far
        self._is_reading = False

    @property
    def is_busy(self) -> bool:
        if not self._ledger_index.restoring:
            return False
        return self._store.is_disk_readable and not self._store.is_sealed

    def tick(self, now: float) -> None:
        """Restore the hidden entries of the next slots, pausing when a disk read is needed."""
        if not self.is_busy or self._is_reading:
            return
        rows = 0
        while rows < TURN_ROWS and (suspension := self._next()):
            if unread := self._unread(suspension):
                fetched = Fetched()
                arrived = partial(self._arrived, fetched)
                self._is_reading = True
                self._reads.start(
                    Reading(unread, fetched, arrived, now + TIMEOUT_S, heads=True), now
                )
                return
            rows += sum(len(locations) for locations, _ in suspension.hidden)
            self._restore(suspension)

    def _next(self) -> Suspension | None:
        """Return the hidden entries of the next slot to restore; None if none is loaded."""
        ledger = self._ledger_index
        if (
            self._slot not in ledger.restoring
            or ledger.suspended[self._slot] is not self._suspension
        ):
            loaded = (slot for slot in ledger.restoring if slot not in ledger.unloaded)
            self._slot = next(loaded, -1)
            self._suspension = ledger.suspended.get(self._slot)
            self._records = {}
        return self._suspension

    def _unread(self, suspension: Suspension) -> list[NeedsFetch]:
        unread = (
            NeedsFetch(self._slot, address)
            for key_hashes in dict.fromkeys(
                map(self._store.hashes.hash_range_of, map(prefix_of, suspension.changed.prefixes))
            )
            for _, address, expires in self._ledger_index.rows(
                self._slot, key_hashes, with_copied=True
            )
            if expires == UNCHECKED and address not in self._records
        )
        return list(islice(unread, PORTION))

    def _arrived(self, fetched: Fetched, now: float) -> None:
        self._is_reading = False
        self._records |= {at: head for at, head in fetched.items() if not isinstance(head, Unknown)}

    def _restore(self, suspension: Suspension) -> None:
        changed = suspension.changed
        ended = []
        doubtful = []
        for address, head in self._records.items():
            if isinstance(head, Record) and changed.surely_clears(head.key, head.version):
                ended.append(address)
            elif not isinstance(head, Record) or changed.clears(head.key, head.version):
                doubtful.append(address)
        self._ledger_index.show(self._slot, ended, doubtful)
        self._completeness.note_known((self._slot,))
        self._completeness.account_for((self._slot,))
        if suspension.hidden:
            self._completeness.pass_over((self._slot,))
