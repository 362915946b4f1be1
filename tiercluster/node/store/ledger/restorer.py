"""Unhides the persistent entries (rows) whose keys have not changed while this node was away.

The ledger is the database of persistent entries, and a slot's *suspension* records its hidden rows
and which of its keys have changed.

After a node has missed writes, for example while it was down, its rows are suspended. Once it has
the log of the changed keys, it restores the other rows, one slot at a time.

The index can tell which rows belong to changed keys, but not which lie under a deleted prefix. So
the keys of such a prefix's namespace are read from the disk first. Requests for the rows wait.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice

from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.jobs import Job
from tiercluster.node.store.entries.block_reads import ENTRIES_PER_TURN, BlockReads, Reading
from tiercluster.node.store.entries.entry_store import EntryStore, Fetched, NeedsFetch, Unknown
from tiercluster.node.store.tiers.entry import UNCHECKED
from tiercluster.operations.selectors import prefix_of

from .suspended import Suspension

ROWS_PER_TURN = 8192  # restored in one turn, and the rest of their slot

_NO_SLOT = -1


class Restorer(Job):
    """Restores the suspended rows that are still current.

    It works through the slots in `LedgerTable.restoring_slots`, first those for which requests
    wait.
    """

    def __init__(self, store: EntryStore, reads: BlockReads) -> None:
        self._store = store
        self._ledger_index = store.ledger_index
        self._completeness = store.completeness
        self._reads = reads
        self._slot = _NO_SLOT
        self._suspension: Suspension | None = None  # of that slot
        self._heads_by_address: Fetched = {}  # the keys and versions that were read so far
        self._is_reading = False

    @property
    def is_busy(self) -> bool:
        if not self._ledger_index.restoring_slots:
            return False
        return self._store.is_disk_readable and not self._store.is_frozen_for_shutdown

    def tick(self, now: float) -> None:
        """Restore the hidden rows of the next slots, until the disk must be read or time is up."""
        if not self.is_busy or self._is_reading:
            return

        restored_rows = 0
        while restored_rows < ROWS_PER_TURN:
            suspension = self._select_slot()  # the slot's hidden rows, and its changed keys
            if suspension is None:
                return

            # To tell whether a prefix delete has removed a row, its key must first be read.
            unread_rows = self._find_unread_rows(suspension)
            if unread_rows:
                fetched = Fetched()
                on_read = partial(self._store_heads, fetched)
                self._is_reading = True
                self._reads.start(
                    Reading(
                        unread_rows,
                        fetched,
                        on_read,
                        now + DEFAULT_READ_TIMEOUT_S,
                        metadata_only=True,
                    ),
                    now,
                )
                return

            restored_rows += suspension.hidden_row_count
            self._restore(suspension)

    def _select_slot(self) -> Suspension | None:
        """Choose the slot to restore, and return the record (`Suspension`) of its hidden rows.

        The current slot is kept until it is done, so that the keys read for it are not wasted. The
        result is None if no slot is ready.
        """
        ledger = self._ledger_index
        is_in_progress = (
            self._slot in ledger.restoring_slots
            and ledger.suspended_slots[self._slot] is self._suspension
        )
        if not is_in_progress:
            loaded_slots = (
                slot for slot in ledger.restoring_slots if slot not in ledger.unloaded_slots
            )
            self._slot = next(loaded_slots, _NO_SLOT)
            self._suspension = ledger.suspended_slots.get(self._slot)
            self._heads_by_address = {}
        return self._suspension

    def _find_unread_rows(self, suspension: Suspension) -> list[NeedsFetch]:
        """Return the next batch of hidden rows whose keys must be read from the disk.

        Suppose that this node has missed a delete of the prefix "user:". The index cannot tell
        which rows match, because it has only hashes of keys. But a hash does show the namespace, so
        only the keys in the namespaces of such deletes have to be read.
        """
        hash_ranges = [
            self._store.hashes.hash_range_of(prefix_of(selector))
            for selector in suspension.changed.prefixes
        ]
        unread_rows = (
            NeedsFetch(self._slot, address)
            for namespace_hashes in dict.fromkeys(hash_ranges)  # without duplicates
            for address in self._hidden_addresses(namespace_hashes)
            if address not in self._heads_by_address
        )
        return list(islice(unread_rows, ENTRIES_PER_TURN))

    def _hidden_addresses(self, key_hashes: range) -> Iterator[int]:
        """Yield the addresses of the current slot's hidden rows, within a range of key hashes."""
        rows = self._ledger_index.rows(self._slot, key_hashes, include_hot_copies=True)
        for _, address, expires in rows:
            if expires == UNCHECKED:  # the special expiry that hides a row
                yield address

    def _store_heads(self, fetched: Fetched, now: float) -> None:
        """Remember the heads that were read. Rows without a definite result will be read again."""
        self._is_reading = False
        for address, head in fetched.items():
            if not isinstance(head, Unknown):
                self._heads_by_address[address] = head

    def _restore(self, suspension: Suspension) -> None:
        """Finish the current slot: unhide its unchanged rows, and delete all other hidden rows."""
        # This node may have missed prefix deletes. Find the rows that they have certainly removed,
        # and the rows for which that cannot be verified.
        changed = suspension.changed
        deleted = []
        unverifiable = []
        for address, head in self._heads_by_address.items():
            if not isinstance(head, Record):  # the row's key could not be read
                unverifiable.append(address)
            elif changed.is_certainly_deleted(head.key, head.version):
                deleted.append(address)
            elif changed.may_be_deleted(head.key, head.version):
                unverifiable.append(address)

        self._ledger_index.unhide_unchanged_rows(
            self._slot, deleted_addresses=deleted, unverifiable_addresses=unverifiable
        )

        # This node can now name all persistent entries of the slot, so none is lost unnoticed.
        slots = (self._slot,)
        self._completeness.mark_rows_known(slots)
        self._completeness.clear_unaccounted(slots)

        # The other nodes may never have received the restored rows, so offer those to them.
        if suspension.hidden:
            self._completeness.note_unshared_entries(slots)
