"""Goes through the keys of some slots, a page at a time: for scans, backfills and prefix deletes.

A `Listing` describes one page and collects its entries.

The order is by position: the slot, then the key's hash in the index. That does not depend on the
tier or the node, so a key that exists throughout is on exactly one page, however it moves. Within a
page, the entries are in no particular order. Only those of the prefix's namespace are read, and
only those with its stem if it has one (`operations/stems.py`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import merge, nsmallest
from itertools import chain, compress
from math import inf
from operator import itemgetter

from tiercluster.node.common.blocks import Record, read_bytes
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.tier_index import COLD, GONE, HOT
from tiercluster.node.store.ledger.ledger_table import row_id_at
from tiercluster.node.store.tables.key_hashes import KEY_HASH_BITS
from tiercluster.node.store.tables.packed_index import StemFilter, has_stem, lacks_stems
from tiercluster.node.store.tiers.entry import Entry
from tiercluster.node.store.tiers.hot import Snapshot, bucket_of
from tiercluster.operations.key_slots import SLOTS
from tiercluster.operations.stems import stem_of

from .block_reads import BYTES_PER_TURN, BlockReads, Reading
from .entry_store import TIER_OUT_OF_SERVICE, EntryStore, Fetched, NeedsFetch, Unknown
from .lookup import MAX_ROUNDS, Listed, Replicas

END_OF_SCAN = 1 << 80  # the position after all slots
PAGE_ENTRIES = 1000  # entries; a page also ends at BYTES_PER_TURN to read
PAGE_CHECKS = 20_000  # keys whose prefix or stem is checked; a page completes its last bucket
SKIPPED_PER_CHECK = 16  # ruling out the stems of so many index entries takes as long as one check

# A key hash; then either a key of the hot tier and 0.0, or an entry's address and its expiry.
_Candidate = tuple[int, bytes | int, float]
_Page = tuple[list[bytes], int]  # the keys, and the position at which the page ends

_NO_POSITIONS: Mapping[bytes, int] = {}


@dataclass(slots=True)
class Listing:
    """The request for one page of a scan, and its result.

    Attributes:
        slots: The slots to go through, in ascending order.
        first: The position at which the page begins.
        max_entries: The page ends at this many entries, or at ``max_bytes``, even within a slot.
        target_entries: It also ends after the slot in which it reaches this many entries.
        end: The position at which it has ended.
        hot_snapshot: The page's entries in the hot tier at one moment, even expired or hidden ones.
        hot_slots: The slot of each of these.
        lower_tiers: Its entries in the other tiers at that moment.
        fetched: What was read of ``lower_tiers``.
    """

    prefix: bytes
    slots: Sequence[int]
    first: int
    metadata_only: bool = True
    max_entries: int = PAGE_ENTRIES
    target_entries: float = inf
    # Whether to go on without a tier that is out of service, instead of failing the page.
    may_skip_failed_tiers: bool = True
    until: int = END_OF_SCAN  # the position at which the page ends at the latest
    max_bytes: int = field(default_factory=lambda: BYTES_PER_TURN)
    skips: Container[object] = ()  # the addresses, or keys in hot, of entries to leave out
    skipped_stems: tuple[bytes, ...] = ()  # of keys that may be left out
    asks_all_replicas: bool = False  # even for complete slots, to find evicted keys
    # Also list the on-disk records of persistent entries that are in the hot tier.
    include_hot_copies: bool = False
    end: int = END_OF_SCAN
    attempts_left: int = MAX_ROUNDS
    hot_snapshot: Snapshot = field(default_factory=Snapshot)
    hot_slots: list[int] = field(default_factory=list)
    lower_tiers: list[NeedsFetch] = field(default_factory=list)
    fetched: Fetched = field(default_factory=dict)
    unloaded_slots: list[int] = field(default_factory=list)  # their ledger rows are unknown
    unreadable_slots: set[int] = field(default_factory=set)  # some of their entries cannot be read

    def hot_entries_with_slots(self) -> Iterator[tuple[int, Entry]]:
        """Return the slot and the entry for each of the page's entries in the hot tier."""
        return zip(self.hot_slots, self.hot_snapshot.entries(), strict=True)

    def stem_filter(self) -> StemFilter | None:
        """Return the test that spares reading most unwanted entries, if there is one."""
        stem = stem_of(self.prefix)
        if stem is not None:
            return has_stem(stem)
        return lacks_stems(self.skipped_stems) if self.skipped_stems else None


class Walk:
    """Reads the pages of a scan: this node's entries, or the keys here and on the replicas."""

    def __init__(self, store: EntryStore, reads: BlockReads, replicas: Replicas) -> None:
        self._store = store
        self._reads = reads
        self._replicas = replicas

    def read(self, listing: Listing, then: Callable[[float], None], now: float) -> None:
        """Fill in one page of a scan from this node's tiers, and then call ``then``."""

        def on_read(now: float) -> None:
            # An entry that could not be read may have moved meanwhile, so choose the page again.
            failed_addresses = []
            for _, address in listing.lower_tiers:
                result = listing.fetched[address]
                if not isinstance(result, Record) and result is not TIER_OUT_OF_SERVICE:
                    failed_addresses.append(address)

            listing.attempts_left -= 1
            if failed_addresses and listing.attempts_left:
                for address in failed_addresses:
                    del listing.fetched[address]
                self.read(listing, then, now)
            else:
                self._learn_stems(listing)  # lets later scans skip the entries with other prefixes
                then(now)

        # Choose the page's entries. The hot ones are copied at once, and the others must be read.
        hot_positions = self._choose_entries(listing, now)
        listing.hot_snapshot = self._store.hot.snapshot(hot_positions)
        listing.end = min(listing.end, listing.until)

        unread = [
            location for location in listing.lower_tiers if location.address not in listing.fetched
        ]
        reading = Reading(
            locations=unread,
            fetched=listing.fetched,
            on_done=on_read,
            until=now + DEFAULT_READ_TIMEOUT_S,
            metadata_only=listing.metadata_only,
        )
        self._reads.start(reading, now)

    def _learn_stems(self, listing: Listing) -> None:
        """Let later scans skip the entries that this page has read only to find them unwanted.

        The indexes have only hashes of keys, so a scan must read an entry to check its prefix. To
        avoid that, an index can also remember each key's stem, such as "user:" for "user:7".
        """
        if listing.stem_filter() is None:  # this scan does not select keys by their stems
            return

        store = self._store
        wanted_stem = stem_of(listing.prefix) or b""
        for slot, address in listing.lower_tiers:
            record = listing.fetched[address]
            if not isinstance(record, Record):
                continue
            key = record.key
            is_wanted = key.startswith(wanted_stem) and not key.startswith(listing.skipped_stems)
            if is_wanted:
                continue

            if address < 0:  # the addresses of persistent entries are negative
                store.ledger_index.index.learn_stem(key, slot, row_id_at(address))
            else:
                store.packed.index.learn_stem(key, slot, address)

    def _choose_entries(self, listing: Listing, now: float) -> list[int]:
        """Choose the entries of a page from the indexes, and set the position at which it ends.

        No block is read here. A page never ends between two entries with the same key hash. The
        results go into ``listing``, except for the one that is returned.

        Returns:
            The position in the hot tier's arrays of each hot entry on the page.
        """
        store = self._store
        ledger = store.ledger_index
        prefix = listing.prefix
        namespace_hashes = store.hashes.hash_range_of(prefix)
        # A backfill, which has no prefix, is about to request the values of the listed keys. So
        # those values count toward the size of its page.
        counts_keys_only = listing.metadata_only and bool(prefix)
        enough_entries = min(listing.target_entries, listing.max_entries)
        stem = stem_of(prefix)
        stem_filter = listing.stem_filter()

        # Skip the slots of earlier pages, and note which of the others may have matching hot keys.
        first_slot = listing.first >> KEY_HASH_BITS
        slots = listing.slots[bisect_left(listing.slots, first_slot) :]
        slots_in_hot: Container[int] = range(SLOTS)
        if stem is not None:
            slots_in_hot = store.hot_index.stems.select_slots(stem, slots)

        hot_positions: list[int] = []
        listing.hot_slots = []
        listing.lower_tiers = []
        listing.unloaded_slots = []
        listing.end = END_OF_SCAN
        entry_count = 0
        size_bytes = 0
        checked_key_count = 0

        # Hot path: these loops run for every slot and entry of a scan, so they make few calls.
        slots_to_sort = self._slots_to_sort(listing)
        hot_slots = listing.hot_slots
        for slot in slots:
            positions = store.hot_index.positions[slot] if slot in slots_in_hot else _NO_POSITIONS

            # The quick case: if the whole slot is sure to fit on the page, take its keys unsorted.
            fits_unsorted = (
                slot not in slots_to_sort
                and entry_count + len(positions) < enough_entries
                and checked_key_count < PAGE_CHECKS
                and size_bytes < listing.max_bytes
            )
            if fits_unsorted:
                checked_key_count += len(positions)
                if stem_filter is not None and not _may_have_prefix(positions, prefix):
                    continue
                for key, position in positions.items():
                    if key.startswith(prefix):
                        hot_positions.append(position)
                        hot_slots.append(slot)
                        entry_count += 1
                continue

            # Otherwise the page may end within this slot, so go through its keys in hash order.
            slot_start = slot << KEY_HASH_BITS  # the slot's first scan position
            is_unloaded = slot in ledger.unloaded_slots or slot in ledger.restoring_slots
            is_in_lower_tiers = (
                slot in store.packed.index.leaves or slot in ledger.index.leaves or is_unloaded
            )
            if not (positions or is_in_lower_tiers):
                continue

            # If the previous page has ended within this slot, continue from there.
            unlisted_hashes = namespace_hashes
            if listing.first > slot_start:
                first_hash = max(namespace_hashes.start, listing.first - slot_start)
                unlisted_hashes = range(first_hash, namespace_hashes.stop)
                if not unlisted_hashes:
                    continue

            # End the page before this slot if it is long enough, or the slot is still loading.
            has_enough = entry_count >= enough_entries or checked_key_count >= PAGE_CHECKS
            if has_enough or (is_unloaded and store.is_loading and slot_start > listing.first):
                listing.end = slot_start
                break
            if is_unloaded:
                listing.unloaded_slots.append(slot)

            # Skip the slot if no tier can have a key with the wanted stem.
            if stem is not None and not positions and not self._may_be_in_lower_tiers(slot, stem):
                checked_key_count += self._count_in_lower_tiers(slot) // SKIPPED_PER_CHECK
                continue

            # Select the hot keys. A slot with very many keys gives only one bucket of them at a
            # time, which covers a part of the range of hashes.
            bucket, covered_hashes = bucket_of(
                store.hot_index.positions, slot, unlisted_hashes, store.hashes.hash_of
            )
            checked_key_count += len(bucket)
            hot_keys = []
            if stem_filter is None or _may_have_prefix(bucket, prefix):
                hot_keys = [key for key in bucket if key.startswith(prefix)]
            if listing.skips:
                hot_keys = [key for key in hot_keys if key not in listing.skips]
            if listing.skipped_stems:
                hot_keys = [key for key in hot_keys if not key.startswith(listing.skipped_stems)]

            # Select the lower tiers' entries in the same range of hashes.
            in_lower_tiers = None
            if is_in_lower_tiers:
                in_lower_tiers = self._lower_tier_candidates(
                    listing, slot, covered_hashes, stem_filter
                )
                if stem_filter is not None:
                    checked_key_count += self._count_in_lower_tiers(slot)

            # Add the entries of all tiers in hash order, until the page is full.
            previous_hash = -1
            in_hot = self._first_hot_candidates(listing, hot_keys, unlisted_hashes.start)
            candidates = merge(in_hot, in_lower_tiers or (), key=itemgetter(0))
            for key_hash, key_or_address, expires in candidates:
                scan_position = slot_start + key_hash
                is_full = entry_count >= listing.max_entries or size_bytes >= listing.max_bytes
                if (is_full and key_hash != previous_hash) or scan_position >= listing.until:
                    listing.end = scan_position
                    return hot_positions
                if key_or_address in listing.skips:
                    continue

                entry_count += 1
                previous_hash = key_hash
                if isinstance(key_or_address, bytes):  # a key of the hot tier
                    hot_positions.append(positions[key_or_address])
                    hot_slots.append(slot)
                    if not listing.metadata_only:
                        size_bytes += len(store.hot.values[positions[key_or_address]])
                elif expires > store.expired_before(slot, now):
                    tier_index, _, block_bytes = store.locate(key_or_address)
                    size_bytes += read_bytes(block_bytes, counts_keys_only)
                    if tier_index != GONE:
                        listing.lower_tiers.append(NeedsFetch(slot, key_or_address))

            has_more_buckets = covered_hashes.stop < namespace_hashes.stop
            if has_more_buckets:  # they are left for the next pages
                listing.end = slot_start + covered_hashes.stop
                break
        return hot_positions

    def _may_be_in_lower_tiers(self, slot: int, stem: bytes) -> bool:
        indexes = self._store.packed.index, self._store.ledger_index.index
        return any(index.may_have_stem(slot, stem) for index in indexes)

    def _count_in_lower_tiers(self, slot: int) -> int:
        store = self._store
        return store.packed.index.count_in(slot) + store.ledger_index.index.count_in(slot)

    def _slots_to_sort(self, listing: Listing) -> Container[int]:
        """Return the slots whose keys must be sorted in order to choose a page of a scan.

        A scan goes in the order of the keys' hashes, but sorting is slow. It is not needed for a
        slot whose entries are all in the hot tier, if the page can simply take all of them.
        """
        has_other_limits = listing.skips or listing.skipped_stems or listing.until != END_OF_SCAN
        if has_other_limits or not listing.metadata_only:  # the page may end within any slot
            return range(SLOTS)

        store = self._store
        ledger = store.ledger_index

        # The page may begin in the middle of its first slot.
        first_slot = listing.first >> KEY_HASH_BITS

        # Add the slots that may have entries in compressed blocks, or in the ledger.
        slots = {first_slot, *ledger.unloaded_slots, *ledger.restoring_slots}
        if store.packed.index.count:
            slots.update(store.packed.index.leaves)
        if ledger.count or listing.include_hot_copies or store.is_out_of_service(HOT):
            slots.update(ledger.index.leaves)
        return slots

    def _lower_tier_candidates(
        self, listing: Listing, slot: int, key_hashes: range, stems: StemFilter | None
    ) -> Iterator[_Candidate] | None:
        """Return a slot's entries outside the hot tier, sorted by hash; None if there are none.

        Only the entries in the range ``key_hashes`` that pass the filter ``stems`` are included.
        """
        store = self._store
        sources: list[Iterator[_Candidate]] = []
        if slot in store.packed.index.leaves:
            sources.append(store.packed.index.entries(slot, key_hashes, stems))
        if slot in store.ledger_index.index.leaves:
            # A persistent entry that is also in the hot tier is normally listed from there.
            include_hot_copies = listing.include_hot_copies or store.is_out_of_service(HOT)
            sources.append(store.ledger_index.rows(slot, key_hashes, include_hot_copies, stems))

        candidates = sources[0] if len(sources) == 1 else merge(*sources, key=itemgetter(0))

        # Take the first item to see whether there is any, and then put it back in front.
        first = next(candidates, None)
        return None if first is None else chain((first,), candidates)

    def _first_hot_candidates(
        self, listing: Listing, hot_keys: Iterable[bytes], first_hash: int
    ) -> list[_Candidate]:
        """Return the hot keys that may be on the page, sorted by hash from ``first_hash`` on."""
        hash_of = self._store.hashes.hash_of
        hashed_keys = [(hash_of(key), key) for key in hot_keys]
        candidates: list[_Candidate] = [
            (key_hash, key, 0.0) for key_hash, key in hashed_keys if key_hash >= first_hash
        ]
        return nsmallest(2 * listing.max_entries, candidates)

    def keys(self, listing: Listing, then: Listed, now: float) -> None:
        """List the keys of one page, adding the replicas' keys for slots that are incomplete here.

        Args:
            listing: The page to list.
            then: Called with the keys and the page's end, or with None if they cannot be known now.
            now: The monotonic time.
        """
        # Note now which slots are incomplete, not after the read. Otherwise:
        # 1. The page is chosen, and its entries are read from the disk.
        # 2. Meanwhile a backfill brings new keys, and completes a slot.
        # 3. The page lacks those keys, and the replicas are not asked for them.
        completeness = self._store.completeness
        incomplete_slots = set(completeness.incomplete)
        loss_number_at_start = completeness.loss_number

        finish = partial(self._deliver_keys, listing, incomplete_slots, then)

        def on_read(now: float) -> None:
            """Collect this node's keys, and add the replicas' keys if some may be missing here."""
            own_keys = self._own_keys(listing, now)
            incomplete_slots.update(completeness.lost_since(loss_number_at_start))
            slots_to_ask = self._slots_to_ask_replicas_for(listing, incomplete_slots)
            if own_keys is None:
                finish(None, now)
            elif slots_to_ask:
                self._add_replica_keys(listing, own_keys, slots_to_ask, finish, now)
            else:
                finish((own_keys, listing.end), now)

        self.read(listing, on_read, now)

    def _deliver_keys(
        self,
        listing: Listing,
        incomplete_slots: set[int],
        then: Listed,
        page: _Page | None,
        now: float,
    ) -> None:
        """Pass a page of keys to the callback ``then``, or list it again if it may lack some keys.

        ``incomplete_slots`` has the slots in which this node was missing keys during the listing.
        ``page`` is None if the listing has failed.
        """
        if page is None:
            then(None, now)
            return

        is_for_peers_backfill = not listing.prefix  # clients always give a prefix
        if is_for_peers_backfill:
            # Remember to offer the peer later those slots whose entries are in a failed tier.
            self._store.completeness.note_unshared_entries(
                slot
                for slot in listing.unreadable_slots
                if not self._replicas.has_complete_replica(slot)
            )

        has_become_complete = incomplete_slots and not self._store.completeness.incomplete
        if not has_become_complete:
            then(page, now)
            return

        # This node has just finished copying its missing keys, so the page may lack one:
        # 1. This node lists its own keys, and then receives another key from a replica.
        # 2. That completes the copy, so a replica that is being drained drops the key.
        # 3. The replica lists its keys. Now neither list has the key.
        if listing.attempts_left:
            self.keys(listing, then, now)
        else:
            then(None, now)

    def _slots_to_ask_replicas_for(self, listing: Listing, incomplete_slots: set[int]) -> list[int]:
        """Return the page's slots in which a replica may have keys that were not listed here."""
        slots_too_large_for_disk = self._store.completeness.partly_stored.keys()
        doubtful_slots = incomplete_slots | slots_too_large_for_disk
        is_for_client = bool(listing.prefix)  # only a backfill lists keys without a prefix
        if is_for_client:
            doubtful_slots.update(listing.unreadable_slots)  # slots with entries in a failed tier
        if listing.asks_all_replicas:
            doubtful_slots.update(listing.slots)
        if not doubtful_slots:
            return []

        # The page goes from the position `first` to `end`. A position's high bits are its slot.
        first_slot = listing.first >> KEY_HASH_BITS
        slots_to_ask = []
        for slot in listing.slots:
            is_on_page = slot >= first_slot and (slot << KEY_HASH_BITS) < listing.end
            if is_on_page and slot in doubtful_slots and self._replicas.exist(slot):
                slots_to_ask.append(slot)
        return slots_to_ask

    def _add_replica_keys(
        self, listing: Listing, own_keys: list[bytes], slots: list[int], then: Listed, now: float
    ) -> None:
        """Ask the replicas for their keys in these slots, and pass the merged page to ``then``.

        The callback gets None in place of the page if a replica did not answer.
        """

        def merge_pages(replica_page: _Page | None, now: float) -> None:
            if replica_page is None:
                then(None, now)
                return

            # The merged page is complete only as far as both lists are.
            replica_keys, replica_end = replica_page
            end = min(listing.end, replica_end)
            unique_keys = dict.fromkeys(own_keys + replica_keys)
            keys = [key for key in unique_keys if self._store.hashes.position_of(key) < end]
            then((keys, end), now)

        self._replicas.keys(
            listing.prefix, slots, listing.first, merge_pages, now, max_entries=listing.max_entries
        )

    def _own_keys(self, listing: Listing, now: float) -> list[bytes] | None:
        """Return this node's keys for a page of a scan, or None if they cannot be known now.

        If a tier is out of service and the scan may skip it, its entries are left out, and their
        slots are added to ``listing.unreadable_slots``.
        """
        if not listing.may_skip_failed_tiers:
            if listing.hot_slots and self._store.is_out_of_service(HOT):
                return None
            if TIER_OUT_OF_SERVICE in listing.fetched.values():
                return None

        # After a restart, the index of some slots' persistent entries may not be loaded yet.
        may_skip_disk = listing.may_skip_failed_tiers and self._store.is_out_of_service(COLD)
        if listing.unloaded_slots and not may_skip_disk:
            ledger = self._store.ledger_index
            ledger.request_loading(ledger.unloaded_slots.intersection(listing.unloaded_slots))
            return None
        listing.unreadable_slots.update(listing.unloaded_slots)

        hot_keys = self._existing_hot_keys(listing, now)
        if not listing.lower_tiers:
            return hot_keys

        lower_tier_keys = []
        for slot, address in listing.lower_tiers:
            record = listing.fetched[address]
            if record is TIER_OUT_OF_SERVICE:
                listing.unreadable_slots.add(slot)
            elif record is None or isinstance(record, Unknown):
                return None
            elif record.key.startswith(listing.prefix) and self._is_still_stored(record, slot, now):
                lower_tier_keys.append(record.key)

        # Remove duplicates, because a persistent entry may be both in the hot tier and on disk.
        return list(dict.fromkeys(hot_keys + lower_tier_keys))

    def _existing_hot_keys(self, listing: Listing, now: float) -> list[bytes]:
        """Return the keys that were in the hot tier when the page was chosen, and still exist.

        If the hot tier is out of service, its slots are added to ``listing.unreadable_slots``.
        """
        store = self._store
        listed_keys = listing.hot_snapshot.keys
        # Each key's position in the hot tier, or 0 if it can no longer be read from there.
        positions = store.visible_positions(listed_keys, listing.hot_slots, now)
        keys = list(compress(listed_keys, positions))
        if len(keys) == len(listed_keys):
            return keys

        # Find out what has become of the other entries.
        for (slot, entry), position in zip(
            listing.hot_entries_with_slots(), positions, strict=True
        ):
            if position:
                continue

            is_still_in_hot = store.tier_of(entry.key, slot, now) == HOT
            if is_still_in_hot and store.is_out_of_service(HOT):
                listing.unreadable_slots.add(slot)
            elif not is_still_in_hot and self._is_still_stored(entry.record, slot, now):
                keys.append(entry.key)  # it has moved to a lower tier while the page was being read
        return keys

    def _is_still_stored(self, record: Record, slot: int, now: float) -> bool:
        """Return whether some tier still has the record's key, and no prefix delete hides it."""
        is_cleared = self._store.is_hidden_by_tombstone(record.key, slot, record.version)
        return not is_cleared and self._store.tier_of(record.key, slot, now) != GONE


def _may_have_prefix(keys: Iterable[bytes], prefix: bytes) -> bool:
    """Return False if no key has the prefix, in a third of the time of testing each key."""
    return prefix in b"".join(keys)
