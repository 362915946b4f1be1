"""Reads the versions of entries on disk, so a slot's owner can say which are still current.

Entries are listed a page at a time, in the order of their *scan position*: a number made of an
entry's slot (high bits) and key hash (low bits).

The versions of the ledger's rows are in memory, and so is that of a block with a single entry
(`LogTable`). A block of several entries is read once, when a page first needs it, and all its
versions are remembered until no page has been asked for in a while.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from heapq import merge
from itertools import islice
from typing import NamedTuple

from tiercluster.node.common.blocks import MAX_ENTRIES, record_of
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.failures import Failure
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.store.ledger.ledger_table import row_id_at
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES, KEY_HASH_BITS

from .cold_queue import BATCH_BYTES, QUEUE_FULL, ColdQueue, Excerpts
from .entry_store import EntryStore
from .walk import PAGE_ENTRIES

REMEMBERED_S = 60.0  # after the last page


class _PagePlan(NamedTuple):
    """The disk blocks that must be read to learn the versions of one page of entries."""

    end: int  # the scan position at which the page ends
    entry_counts: dict[int, int]  # by the serial of each block
    size_bytes: int  # of all these blocks


def spans(slots: Iterable[int], first: int, end: int) -> Iterator[tuple[int, range]]:
    """Yield each slot with its range of key hashes between two scan positions (`walk.py`)."""
    for slot in slots:
        slot_start = slot << KEY_HASH_BITS
        key_hashes = range(max(first - slot_start, 0), min(end - slot_start, ALL_KEY_HASHES.stop))
        if key_hashes:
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
        """Read the versions of the next page of entries on the disk, and remember them.

        Entries are ordered by position: by slot, and then by the hash of the key.

        Args:
            slots: The slots to go through, in ascending order.
            first: The position at which the page begins.
            until: The latest position at which it may end.
            then: Called with the page's end and the time, perhaps before this method returns.
            now: The monotonic time.
        """
        self._forget_at = now + REMEMBERED_S
        end, entry_counts, size_bytes = self._choose_blocks(slots, first, until)
        if not entry_counts:  # all versions on the page are known already
            then(end, now)
            return

        # Ask for the metadata of every entry in the chosen blocks.
        serials: list[int] = []  # for each entry, the serial number of its block
        ordinals: list[int] = []  # and its position in that block
        for serial, entry_count in entry_counts.items():
            serials += [serial] * entry_count
            ordinals += range(entry_count)

        on_done = partial(then, end)
        deliver = partial(self._remember_versions, entry_counts, on_done)
        is_queued = self._queue.read(
            serials,
            ordinals,
            deliver,
            now,
            until=now + DEFAULT_READ_TIMEOUT_S,
            size_bytes=size_bytes,
            metadata_only=True,
        )
        if not is_queued:
            deliver(QUEUE_FULL, now)

    def _choose_blocks(self, slots: list[int], first: int, until: int) -> _PagePlan:
        """Choose the disk blocks to read, in order to learn the versions of a page of entries.

        Entries are ordered by position: by slot, and then by key hash. The page begins at
        ``first`` and ends at ``until``, or earlier if it is full.
        """
        entry_counts: dict[int, int] = {}  # of each chosen block, by its serial in the disk's log
        if not self._is_readable:
            return _PagePlan(until, entry_counts, 0)

        packed = self._packed
        log = self._store.log
        ledger = self._store.ledger_index
        entries_on_page = 0
        # Blocks are read whole, so this includes entries that are not on the page.
        entries_to_read = 0
        bytes_to_read = 0

        for slot, key_hashes in spans(slots, first, until):
            slot_start = slot << KEY_HASH_BITS
            if entries_on_page >= PAGE_ENTRIES:
                return _PagePlan(slot_start, entry_counts, bytes_to_read)

            previous_hash = -1
            in_blocks = packed.index.entries(slot, key_hashes)
            in_ledger = ledger.rows(slot, key_hashes, include_hot_copies=True)
            for key_hash, address, _ in merge(in_blocks, in_ledger):
                is_full = (
                    entries_on_page >= PAGE_ENTRIES
                    or entries_to_read >= PAGE_ENTRIES
                    or bytes_to_read >= BATCH_BYTES
                )
                # Entries with equal hashes have one scan position, so they must share a page.
                if is_full and key_hash != previous_hash:
                    end_position = slot_start | key_hash
                    return _PagePlan(end_position, entry_counts, bytes_to_read)
                entries_on_page += 1
                previous_hash = key_hash

                is_persistent = address < 0
                if is_persistent:
                    continue  # Its version is always in memory.

                # Read the entry's block if it is on the disk, and its versions are not known yet.
                _, serial, block_bytes = packed.locate(address)  # the serial is 0 unless on disk
                is_new_disk_block = serial and serial not in entry_counts
                if is_new_disk_block and not log.knows_versions(serial):
                    block_position = serial - log.first_serial
                    entries_in_block = log.counts[block_position]
                    entry_counts[serial] = entries_in_block
                    entries_to_read += entries_in_block
                    bytes_to_read += block_bytes

        return _PagePlan(until, entry_counts, bytes_to_read)

    def _remember_versions(
        self,
        entry_counts: dict[int, int],
        then: Callable[[float], None],
        answer: Excerpts | Failure,
        now: float,
    ) -> None:
        """Cache the versions in each block that the disk has read completely, and call ``then``.

        The answer's entries come block by block, in the order of ``entry_counts``.
        """
        if isinstance(answer, Failure):
            answer = ()

        records = map(record_of, answer)
        for serial, entry_count in entry_counts.items():
            versions = [record.version for record in islice(records, entry_count) if record]
            if len(versions) == entry_count:
                self._store.log.learn_versions(serial, versions)
        then(now)

    @property
    def _is_readable(self) -> bool:
        return not self._store.is_out_of_service(COLD)

    def _version_at(self, address: int) -> int:
        """Return the version of a live entry on disk; 0 for any other, or if it is not known."""
        _, serial, _ = self._packed.locate(address)
        if not serial:
            return 0
        return self._store.log.version_of(serial, address % MAX_ENTRIES)

    def entries(self, slot: int, key_hashes: range) -> Iterator[tuple[int, int, float, int]]:
        """Yield (key hash, address, expiry, version) for the disk's entries in a range of hashes.

        Entries whose versions have not been read yet (version 0) are skipped. Expired entries are
        included, and so are those that are hidden because they may be outdated.
        """
        if not self._is_readable:
            return

        # First the entries in compressed blocks, and then the persistent entries.
        for key_hash, address, expires in self._packed.index.entries(slot, key_hashes):
            version = self._version_at(address)
            if version:
                yield key_hash, address, expires, version

        ledger = self._store.ledger_index
        for key_hash, address, expires in ledger.rows(slot, key_hashes, include_hot_copies=True):
            version = ledger.worths.version_of(row_id_at(address))
            if version:
                yield key_hash, address, expires, version

    def confirm(self, slot: int, key_hashes: range, expiries: Mapping[int, float]) -> int:
        """Make the entries visible again that the slot's owner says are current, and count them.

        They were hidden because this node may have missed writes. ``expiries`` maps each version
        that the owner has confirmed to its expiry.
        """
        confirmed_expiries = {
            address: expiries[version]
            for _, address, _, version in self.entries(slot, key_hashes)
            if version in expiries
        }
        self._packed.index.confirm(slot, key_hashes, confirmed_expiries)

        # Persistent entries have negative addresses, and an index of their own.
        ledger_expiries = {
            address: expires for address, expires in confirmed_expiries.items() if address < 0
        }
        if ledger_expiries:
            self._store.ledger_index.confirm(slot, key_hashes, ledger_expiries)
        return len(confirmed_expiries)
