"""Finds persistent metadata entries whose values no longer exist, and lets them expire.

    a manifest            --its value's first part is gone------------> an orphan
    a catalog's record    --its result is absent, or not persistent---> an orphan

Nobody is told when a value is evicted or lost, and these rows are too small to be evicted soon. So
their owner goes round its ledger, a page at a time and for ever. Only sure answers count.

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
from tiercluster.memoize.catalog import records
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import TIMEOUT_S
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.tasks import Steps, Task, ask
from tiercluster.node.store.entries.block_reads import BlockReads, Reading
from tiercluster.node.store.entries.entry_store import EntryStore, Fetched, NeedsFetch
from tiercluster.node.store.parts.collector import BUSY_PAUSE_S, BUSY_S, QUIET_PAUSE_S, Collector
from tiercluster.node.store.tables.key_hashes import ALL_WORDS
from tiercluster.node.store.tables.packed_index import Picked
from tiercluster.operations.parts import Part, manifest_in
from tiercluster.values.keys import CATALOG, namespaced_key, scope_of
from tiercluster.values.limits import CLAIM_S
from tiercluster.values.serialization import PERSISTENT

PAGE_ROWS = 64  # that are read in one round
PAGE_BYTES = 256 * 2**10  # of those rows
PAGE_CHECKS = 4096  # rows of the index that are searched in one round, rounded up to a leaf
MANIFEST_KEPT_S = CLAIM_S  # a running function may use it as its claim

_CATALOG = namespaced_key(CATALOG, b"")


class _Orphan(NamedTuple):
    key: bytes
    version: int
    kept_s: float


@dataclass(eq=False, repr=False)
class Orphans(Job):
    """Finds persistent metadata entries whose values are gone, and makes them expire.

    These are the manifests of large values, and the catalog's records of cached function results.
    Each node searches the slots that it owns.

    Args:
        view: Identifies this process, whose id picks the slot at which the search begins.
    """

    _view: MapView
    _store: EntryStore
    _reads: BlockReads
    _collector: Collector
    _peers: PeerRequests

    def __post_init__(self) -> None:
        self._task = Task()
        self._is_reading = False
        # The slot and word at which the next page begins. If each process began at the first slot,
        # the later ones would never have their turn on a node that is restarted often.
        self._position = xxh32_intdigest(self._view.process_id.encode()) % SLOTS, 0
        self._commit = 0
        self._changed_at = -inf
        self._retired = 0
        self._last_retired = 0  # by the last round

    def counters(self) -> Counters:
        return (("orphans_retired", self._retired),)

    def tick(self, now: float) -> None:
        store = self._store
        if not store.ledger_index.index.count or self._is_reading or not self._task.is_idle:
            return
        if self._commit != store.ledger_index.commit:
            self._commit = store.ledger_index.commit
            self._changed_at = now
        # Retiring a row in another state would void the ledger.
        may_retire = store.ledger_index.is_open and not store.is_sealed
        has_all_rows = bool(store.kept) and not store.ledger_index.unloaded
        if may_retire and has_all_rows and now >= self._task.now + self._pause_s(now):
            self._read(self._next_page(now), now)

    def _pause_s(self, now: float) -> float:
        """Return the seconds to pause before searching on for metadata whose value is gone.

        The more such entries the last page had, the shorter the pause. So the search keeps up with
        any rate of evictions, and costs little without any.
        """
        pause_s = BUSY_PAUSE_S if now < self._changed_at + BUSY_S else QUIET_PAUSE_S
        return pause_s / (1 + self._last_retired)

    # --- reading ----------------------------------------------------------------------------------

    def _next_page(self, now: float) -> list[NeedsFetch]:
        ledger = self._store.ledger_index
        page: list[NeedsFetch] = []
        size_bytes = 0
        checks = 0
        for slot, picked in self._candidates():
            if checks >= PAGE_CHECKS:
                self._position = slot, picked.first_word
                return page
            checks += picked.searched

            for word, address, expires in picked.entries:
                if len(page) >= PAGE_ROWS or size_bytes >= PAGE_BYTES:
                    self._position = slot, word
                    return page
                if expires > now:
                    page.append(NeedsFetch(slot, address))
                    size_bytes += ledger.locate(address)[2]
        self._position = 0, 0
        return page

    def _candidates(self) -> Iterator[tuple[int, Picked]]:
        """Yield the manifests and records of this node's own slots, from where the search stopped.

        Each item has a slot, and the rows from one leaf of its index.
        """
        ledger = self._store.ledger_index
        owned = self._store.owned
        in_catalog = self._store.hashes.words_of(_CATALOG)
        first_slot, first_word = self._position
        for slot in range(first_slot, SLOTS):
            if owned[slot] and slot in ledger.index.leaves:
                words = ALL_WORDS[first_word:] if slot == first_slot else ALL_WORDS
                for picked in ledger.manifests_and(in_catalog, slot, words):
                    yield slot, picked

    def _read(self, page: list[NeedsFetch], now: float) -> None:
        fetched: Fetched = {}

        def arrived(now: float) -> None:
            self._is_reading = False
            rows = [row for row in fetched.values() if isinstance(row, Record)]
            self._task.start(self._round(rows), now)

        self._is_reading = True
        self._reads.start(Reading(page, fetched, arrived, now + TIMEOUT_S), now)

    # --- judging ----------------------------------------------------------------------------------

    def _round(self, rows: list[Record]) -> Steps[None]:
        self._last_retired = 0
        orphans = (yield from self._manifests(rows)) + (yield from self._records(rows))
        if not orphans:
            return
        # By a request, so that it passes the gate, and is replicated like any other write.
        retire = Retire(*zip(*orphans, strict=True))
        (reply,) = yield [ask(self._peers, self._view.node, Kind.RETIRE, retire)]
        if reply is not None and isinstance(reply.fields, Flags):
            self._last_retired = sum(reply.fields.found)
            self._retired += self._last_retired

    def _manifests(self, rows: list[Record]) -> Steps[list[_Orphan]]:
        """Return the manifests among these entries whose large values no longer exist.

        Only a value's first part is looked for: if any other is lost, the first is removed too.
        """
        asked: dict[Part, Record] = {}
        for row in rows:
            if manifest := manifest_in(row.value, row.flags):
                asked[manifest.part(row.key, 0)] = row
        gone = yield from self._collector.gone(list(asked))
        return [_Orphan(part.key, asked[part].version, MANIFEST_KEPT_S) for part in gone]

    def _records(self, rows: list[Record]) -> Steps[list[_Orphan]]:
        # The record is read before its result is asked for, and retired by its version. Otherwise:
        # 1. We find that the result is absent.
        # 2. A caller computes it again, and stores a new record.
        # 3. We retire that record, and the result would soon be missing from the listings.
        asked = [
            (namespaced_key(record.namespace, record.key), row, record.retention_s)
            for row in rows
            if (record := _record_in(row)) and not record.is_version_record
        ]
        results = yield from self._collector.inspect([key for key, _, _ in asked], heads=True)
        gone = {key for key, entry in results.items() if not (entry and entry[0] & PERSISTENT)}
        return [_Orphan(row.key, row.version, kept_s) for key, row, kept_s in asked if key in gone]


def _record_in(row: Record) -> records.Record | None:
    """Decode the catalog record in a row; None if there is none, or it is forged.

    A record is forged if it names another namespace than its key does. Retiring it would tell its
    writer which keys exist in that namespace.
    """
    if not row.key.startswith(_CATALOG):
        return None
    record = records.parse_entry(records.Record, row.value)
    return record if record and record.namespace == scope_of(row.key) else None
