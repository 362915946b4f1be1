"""Removes orphans: persistent entries (ledger rows) that describe values which no longer exist.

The ledger is the database of persistent entries. An orphan is either the manifest that lists the
files of a large value, or a catalog record about another entry, its subject.

There are two kinds:

- A manifest is an orphan once the first part of its large value is gone.
- A record in the catalog is an orphan once the entry that it describes is absent, or is no longer
  persistent (`operations/record_subjects.py`).

Nobody is told when a value is evicted or lost, and these rows are too small to be evicted soon. So
their owner keeps scanning its ledger, a page at a time. Only definite answers count.

An orphan is *retired*, not deleted: it leaves the ledger on all holders, and stays for a while as
an ordinary entry of the same version. See docs/design/large-values.md#removal.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from xxhash import xxh32_intdigest

from tiercluster.cluster.protocol.messages import Flags, Kind, Retire
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.tasks import Steps, Task, ask
from tiercluster.node.store.entries.block_reads import BlockReads, Reading
from tiercluster.node.store.entries.entry_store import EntryStore, Fetched, NeedsFetch
from tiercluster.node.store.parts.collector import (
    BUSY_PAUSE_S,
    BUSY_PERIOD_S,
    QUIET_PAUSE_S,
    Collector,
)
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES
from tiercluster.node.store.tables.packed_index import LeafMatches
from tiercluster.operations.parts import Part, manifest_in
from tiercluster.operations.record_subjects import CATALOG_PREFIX, subject_of
from tiercluster.values.encodings import PERSISTENT
from tiercluster.values.limits import CLAIM_S

PAGE_ROWS = 64  # that are read in one round
PAGE_BYTES = 256 * 2**10  # of those rows
PAGE_CHECKS = 4096  # rows of the index that are searched in one round, rounded up to a leaf
MANIFEST_KEPT_S = CLAIM_S  # a running function may use it as its claim


class _Orphan(NamedTuple):
    key: bytes
    version: int
    kept_s: float


@dataclass(kw_only=True, eq=False, repr=False)
class Orphans(Job):
    """Finds the manifests and catalog records whose values are gone, and makes them expire.

    Each node searches the slots that it owns.

    Args:
        view: Identifies this process, whose id picks the slot at which the search begins.
    """

    view: MapView
    store: EntryStore
    block_reads: BlockReads
    collector: Collector
    peers: PeerRequests

    def __post_init__(self) -> None:
        self._task = Task()
        self._is_reading = False

        # The slot and key hash at which the next page begins. If each process began at the first
        # slot, a node that is restarted often would never search the later slots.
        self._next_page_start = xxh32_intdigest(self.view.process_id.encode()) % SLOTS, 0
        self._last_seen_commit = 0
        self._changed_at = -inf
        self._retired_count = 0
        self._retired_in_last_page = 0

    def counters(self) -> Counters:
        return (("orphans_retired", self._retired_count),)

    def tick(self, now: float) -> None:
        """Search the next page of rows for orphans, once the pause since the last page is over."""
        store = self.store
        ledger = store.ledger_index
        if not ledger.index.count or self._is_reading or not self._task.is_idle:
            return

        # The search runs faster for a while after the ledger has changed.
        if self._last_seen_commit != ledger.next_commit:
            self._last_seen_commit = ledger.next_commit
            self._changed_at = now

        # Do not remove orphans while the disk takes no commits. They would be removed only in
        # memory, so the disk would have outdated rows, and the whole ledger could not be trusted.
        if not ledger.is_open or store.is_frozen_for_shutdown:
            return
        if not store.kept_slots or ledger.unloaded_slots:
            return  # wait until this node has its slots, and has loaded all their rows

        last_worked_at = self._task.now
        if now < last_worked_at + self._pause_s(now):
            return

        # Read a page of rows from the disk, and then retire the orphans among them.
        page = self._next_page(now)
        fetched: Fetched = {}

        def on_read(now: float) -> None:
            self._is_reading = False
            rows = [row for row in fetched.values() if isinstance(row, Record)]
            self._task.start(self._retire_orphans(rows), now)

        self._is_reading = True
        self.block_reads.start(Reading(page, fetched, on_read, now + DEFAULT_READ_TIMEOUT_S), now)

    def _pause_s(self, now: float) -> float:
        """Return the seconds to pause before the next page is searched.

        The more orphans the last page had, the shorter the pause. So the search keeps up with
        any rate of evictions, and costs little without any.
        """
        pause_s = BUSY_PAUSE_S if now < self._changed_at + BUSY_PERIOD_S else QUIET_PAUSE_S
        return pause_s / (1 + self._retired_in_last_page)

    # --- reading ----------------------------------------------------------------------------------

    def _next_page(self, now: float) -> list[NeedsFetch]:
        """Choose the next batch of rows that could be orphans, and remember where to continue.

        A page ends when it is full, or when PAGE_CHECKS rows of the index have been searched.
        """
        ledger = self.store.ledger_index
        page: list[NeedsFetch] = []
        page_bytes = 0
        searched_rows = 0

        # Each step searches one small section of a slot's index.
        for slot, candidates in self._candidates():
            if searched_rows >= PAGE_CHECKS:
                self._next_page_start = slot, candidates.first_hash
                return page
            searched_rows += candidates.searched

            for key_hash, address, expires in candidates.entries:
                if len(page) >= PAGE_ROWS or page_bytes >= PAGE_BYTES:
                    self._next_page_start = slot, key_hash
                    return page
                if expires > now:
                    page.append(NeedsFetch(slot, address))
                    _, _, max_row_bytes = ledger.locate(address)
                    page_bytes += max_row_bytes

        self._next_page_start = 0, 0  # all slots were searched, so start over
        return page

    def _candidates(self) -> Iterator[tuple[int, LeafMatches]]:
        """Yield the rows that could be orphans, from where the last search stopped.

        These are the manifests and catalog records in the slots that this node owns. Each item is a
        slot, with the matching rows from one leaf (a small section) of its index.
        """
        ledger = self.store.ledger_index
        is_owned = self.store.owned
        catalog_hashes = self.store.hashes.hash_range_of(CATALOG_PREFIX)
        first_slot, first_hash = self._next_page_start
        for slot in range(first_slot, SLOTS):
            if is_owned[slot] and slot in ledger.index.leaves:
                key_hashes = ALL_KEY_HASHES[first_hash:] if slot == first_slot else ALL_KEY_HASHES
                leaves = ledger.find_manifests_and_namespace(catalog_hashes, slot, key_hashes)
                for candidates in leaves:
                    yield slot, candidates

    # --- judging ----------------------------------------------------------------------------------

    def _retire_orphans(self, rows: list[Record]) -> Steps[None]:
        """Find the rows whose values are gone, and *retire* them: make them expire soon.

        A row may be a manifest, which lists the files of a large value, or a catalog record, which
        describes a cached result.
        """
        self._retired_in_last_page = 0
        orphans = yield from self._find_orphaned_manifests(rows)
        orphans += yield from self._find_orphaned_records(rows)
        if not orphans:
            return

        # Send a request to this very node, so that the change passes the admission checks and is
        # replicated like any other write.
        keys, versions, kept_s = zip(*orphans, strict=True)
        request = Retire(keys, versions, kept_s)
        (reply,) = yield [ask(self.peers, self.view.node, Kind.RETIRE, request)]

        # The reply has a flag for each key, which says whether it was retired.
        if reply is not None and isinstance(reply.fields, Flags):
            self._retired_in_last_page = sum(reply.fields.found)
            self._retired_count += self._retired_in_last_page

    def _find_orphaned_manifests(self, rows: list[Record]) -> Steps[list[_Orphan]]:
        """Return the manifests among these entries whose large values no longer exist.

        A manifest lists the files (parts) of a large value. Looking for the first part is enough,
        because it is removed whenever any other part is lost.
        """
        rows_by_first_part: dict[Part, Record] = {}
        for row in rows:
            manifest = manifest_in(row.value, row.flags)
            if manifest:
                rows_by_first_part[manifest.part(row.key, 0)] = row

        gone_parts = yield from self.collector.find_gone_parts(list(rows_by_first_part))
        return [
            _Orphan(part.key, rows_by_first_part[part].version, MANIFEST_KEPT_S)
            for part in gone_parts
        ]

    def _find_orphaned_records(self, rows: list[Record]) -> Steps[list[_Orphan]]:
        """Return the catalog records among these rows that describe an entry which is gone.

        The entry that a record describes is its subject. A subject that is no longer persistent
        counts as gone.
        """
        # Note each record's version before looking its subject up. If the subject is stored again
        # meanwhile, its new record has another version, and so is not removed by mistake.
        candidates: list[tuple[bytes, _Orphan]] = []
        for row in rows:
            subject = subject_of(row.key, row.value)
            if subject is not None:
                orphan = _Orphan(row.key, row.version, subject.retention_s)
                candidates.append((subject.key, orphan))

        subject_keys = [subject_key for subject_key, _ in candidates]
        entries = yield from self.collector.inspect(subject_keys, without_values=True)
        gone_keys = {
            key for key, entry in entries.items() if entry is None or not entry.flags & PERSISTENT
        }
        return [orphan for subject_key, orphan in candidates if subject_key in gone_keys]
