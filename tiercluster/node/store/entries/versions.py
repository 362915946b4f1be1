"""Reads the versions of entries on disk, so a slot's owner can say which are still current.

The index has no versions. That of a large value is in the table of the disk. A block of several
entries is read once, when a page first needs it, and all its versions are remembered until no
page has been asked for in a while. Of the ledger's rows, only the large ones have known versions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice

from tiercluster.node.common.blocks import MAX_ENTRIES, record_of
from tiercluster.node.common.cold_messages import TIMEOUT_S
from tiercluster.node.common.failures import Failure
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.store.ledger.ledger_table import id_at
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES, KEY_HASH_BITS

from .cold_queue import BATCH_BYTES, SHED, ColdQueue, Excerpts
from .entry_store import EntryStore
from .walk import PAGE

REMEMBERED_S = 60.0  # after the last page


def spans(slots: Iterable[int], first: int, end: int) -> Iterator[tuple[int, range]]:
    """Yield each slot with its range of key hashes between two scan positions (`walk.py`)."""
    for slot in slots:
        base = slot << KEY_HASH_BITS
        if key_hashes := range(max(first - base, 0), min(end - base, ALL_KEY_HASHES.stop)):
            yield slot, key_hashes


class Versions(Job):
    """Reads and caches the versions of entries on disk.

    No version is known while the disk is out of service, or for a block that could not be read.
    """

    def __init__(self, store: EntryStore, queue: ColdQueue) -> None:
        self._store = store
        self._packed = store.packed
        self._queue = queue
        self._forget_at = 0.0

    def tick(self, now: float) -> None:
        if now >= self._forget_at:
            self._store.log.forget_versions()

    def read(
        self,
        slots: list[int],
        first: int,
        until: int,
        then: Callable[[int, float], None],
        now: float,
    ) -> None:
        """Learn the versions of one page of entries, with at most one message to the disk.

        Args:
            slots: The slots to go through, in ascending order.
            first: The scan position at which the page begins.
            until: The latest position at which it may end.
            then: Called with the page's end and the time, perhaps before this method returns.
            now: The monotonic time.
        """
        self._forget_at = now + REMEMBERED_S
        end, counts, size_bytes = self._choose(slots, first, until)
        if not counts:
            then(end, now)
            return
        serials = [serial for serial, count in counts.items() for _ in range(count)]
        ordinals = [ordinal for count in counts.values() for ordinal in range(count)]
        deliver = partial(self._arrived, counts, partial(then, end))
        if not self._queue.read(
            serials, ordinals, deliver, now, now + TIMEOUT_S, size_bytes, heads=True
        ):
            deliver(SHED, now)

    def _choose(self, slots: list[int], first: int, until: int) -> tuple[int, dict[int, int], int]:
        """Choose the disk blocks to read in order to learn the next page of entries' versions.

        The page begins at the scan position ``first``, and ends at ``until`` or earlier.

        Returns:
            The position at which the page ends, the number of entries in each block by its sequence
            number, and the blocks' total bytes.
        """
        packed = self._packed
        log = self._store.log
        ledger = self._store.ledger_index
        counts = dict[int, int]()
        count = heads = size_bytes = 0
        for slot, key_hashes in spans(slots if self._is_readable else (), first, until):
            if count >= PAGE:
                return slot << KEY_HASH_BITS, counts, size_bytes
            last = -1
            for key_hash, address, _ in packed.index.entries(slot, key_hashes):
                if key_hash != last and (max(count, heads) >= PAGE or size_bytes >= BATCH_BYTES):
                    return slot << KEY_HASH_BITS | key_hash, counts, size_bytes
                count = count + 1
                last = key_hash
                _, serial, block_bytes = packed.locate(address)
                if serial and serial not in counts and not log.knows_versions(serial):
                    counts[serial] = log.counts[serial - log.first]
                    heads = heads + counts[serial]
                    size_bytes = size_bytes + block_bytes
            if ledger.versions:
                count += sum([len(leaf.key_hashes) for leaf in ledger.index.leaves.get(slot, ())])
        return until, counts, size_bytes

    def _arrived(
        self,
        counts: dict[int, int],
        then: Callable[[float], None],
        read: Excerpts | Failure,
        now: float,
    ) -> None:
        heads = map(record_of, () if isinstance(read, Failure) else read)
        for serial, count in counts.items():
            versions = [head.version for head in islice(heads, count) if head]
            if len(versions) == count:
                self._store.log.learn_versions(serial, versions)
        then(now)

    @property
    def _is_readable(self) -> bool:
        return not self._store.is_out(COLD)

    def _at(self, address: int) -> int:
        """Return the version of a live entry on disk; 0 for any other, or if it is not known."""
        serial = self._packed.locate(address)[1]
        return serial and self._store.log.version_of(serial, address % MAX_ENTRIES)

    def entries(self, slot: int, key_hashes: range) -> Iterator[tuple[int, int, float, int]]:
        """Yield key hash, address, expiry and version of the entries with known versions.

        They may be expired, hidden as possibly outdated, or hidden by a prefix delete.
        """
        if not self._is_readable:
            return
        for index_entry in self._packed.index.entries(slot, key_hashes):
            if version := self._at(index_entry[1]):
                yield *index_entry, version
        ledger = self._store.ledger_index
        if not (self._is_readable and ledger.versions):
            return
        for index_entry in ledger.rows(slot, key_hashes, with_copied=True):
            if version := ledger.versions.get(id_at(index_entry[1]), 0):
                yield *index_entry, version

    def confirm(self, slot: int, key_hashes: range, expiries: Mapping[int, float]) -> int:
        """Unhide the entries whose versions the owner says are current, and return their number.

        The mapping ``expiries`` gives the expiry for each current version.
        """
        held = ((address, version) for _, address, _, version in self.entries(slot, key_hashes))
        found = {address: expiries[version] for address, version in held if version in expiries}
        self._packed.index.confirm(slot, key_hashes, found)
        if in_ledger := {address: expires for address, expires in found.items() if address < 0}:
            self._store.ledger_index.confirm(slot, key_hashes, in_ledger)
        return len(found)
