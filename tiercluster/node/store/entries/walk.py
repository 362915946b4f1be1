"""Goes through the keys of some slots, a page at a time: for scans, backfills and prefix deletes.

The order is by *position*: the slot, then the key's hash in the index. That does not depend on the
tier or the node, so a key that exists throughout is on exactly one page, however it moves. Only the
entries of the prefix's namespace are read.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from heapq import merge, nsmallest
from math import inf
from operator import itemgetter

from tiercluster.node.common.blocks import Record, read_bytes
from tiercluster.node.common.cold_messages import TIMEOUT_S
from tiercluster.node.common.tier_index import COLD, GONE, HOT
from tiercluster.node.store.tables.key_hashes import KEY_HASH_BITS
from tiercluster.node.store.tiers.entry import Entry
from tiercluster.node.store.tiers.hot import bucket_of

from .block_reads import PORTION_BYTES, BlockReads, Reading
from .entry_store import OUT, EntryStore, Fetched, NeedsFetch, Unknown
from .lookup import MAX_ROUNDS, Listed, Replicas

END = 1 << 80  # the position after all slots
PAGE = 1000  # entries; a page also ends at PORTION_BYTES to read
PAGE_CHECKS = 20_000  # keys of hot whose prefix is checked; a page completes its last bucket

_Listed = tuple[int, bytes | int, float]  # word; a key of hot, or an address and its expiry


@dataclass(slots=True)
class Listing:
    """The request for one page of a scan, and its result.

    Attributes:
        slots: The slots to go through, in ascending order.
        first: The position at which the page begins.
        most: The page ends at this many entries, or at ``most_bytes``, even within a slot.
        enough: It also ends after the slot in which it reaches this many entries.
        end: The position at which it has ended.
        hot: The page's entries in the hot tier at one moment, including expired and hidden ones.
        below: Its entries in the other tiers at that moment.
        fetched: What was read of ``below``.
    """

    prefix: bytes
    slots: Sequence[int]
    first: int
    heads: bool = True
    most: int = PAGE
    enough: float = inf
    # Whether to go on without a tier that is out of service, instead of failing the page.
    gives_up: bool = True
    until: int = END  # the position at which the page ends at the latest
    most_bytes: int = field(default_factory=lambda: PORTION_BYTES)
    skips: Container[object] = ()  # the addresses of entries to leave out
    # Also list the on-disk records of persistent entries that are in the hot tier.
    with_copied: bool = False
    end: int = END
    rounds: int = MAX_ROUNDS
    hot: list[tuple[int, Entry]] = field(default_factory=list)  # with their slots
    below: list[NeedsFetch] = field(default_factory=list)
    fetched: Fetched = field(default_factory=dict)
    unloaded: list[int] = field(default_factory=list)  # slots whose rows in the ledger are unknown
    hidden: set[int] = field(default_factory=set)  # slots with entries that cannot be read


class Walk:
    """Reads the pages of a scan: this node's entries, or the keys here and on the replicas."""

    def __init__(self, store: EntryStore, reads: BlockReads, replicas: Replicas) -> None:
        self._store = store
        self._reads = reads
        self._replicas = replicas

    def read(self, listing: Listing, then: Callable[[float], None], now: float) -> None:
        """Fill in the page from this node's tiers."""

        def arrived(now: float) -> None:
            # An entry that is gone from its address may be at another one now.
            results = [(below.address, listing.fetched[below.address]) for below in listing.below]
            again = [
                at for at, result in results if not isinstance(result, Record) and result is not OUT
            ]
            listing.rounds -= 1
            if again and listing.rounds:
                for address in again:
                    del listing.fetched[address]
                self.read(listing, then, now)
            else:
                then(now)

        self._choose(listing, now)
        listing.end = min(listing.end, listing.until)
        unread = [below for below in listing.below if below.address not in listing.fetched]
        until = now + TIMEOUT_S
        self._reads.start(Reading(unread, listing.fetched, arrived, until, listing.heads), now)

    def _choose(self, listing: Listing, now: float) -> None:
        store = self._store
        prefix = listing.prefix
        key_hashes = store.hashes.hash_range_of(prefix)
        hash_of = store.hashes.hash_of
        listing.hot = []
        listing.below = []
        listing.unloaded = []
        listing.end = END
        ledger = store.ledger_index
        with_copied = listing.with_copied or store.is_out(HOT)
        # A backfill's page is limited by its values, which the owner is about to ask for.
        counts_keys_only = listing.heads and bool(prefix)
        count = size_bytes = checked = 0
        for slot in listing.slots:
            base = slot << KEY_HASH_BITS
            positions = store.directory.positions[slot]
            is_unloaded = slot in ledger.unloaded or slot in ledger.restoring
            is_below = (
                slot in store.packed.index.leaves or slot in ledger.index.leaves or is_unloaded
            )
            if listing.first >= base + key_hashes.stop or not (positions or is_below):
                continue
            is_enough = count >= min(listing.enough, listing.most) or checked >= PAGE_CHECKS
            if is_enough or (is_unloaded and store.is_loading and base > listing.first):
                listing.end = base
                return
            if is_unloaded:
                listing.unloaded.append(slot)
            start = max(key_hashes.start, listing.first - base)
            last = -1
            unlisted = range(start, key_hashes.stop)
            keys, span = bucket_of(store.directory.positions, slot, unlisted, hash_of)
            checked += len(keys)
            hot: list[_Listed] = [
                (hash_of(key), key, 0.0) for key in keys if key.startswith(prefix)
            ]
            hot = nsmallest(2 * listing.most, [listed for listed in hot if listed[0] >= start])
            packed: Iterable[_Listed] = store.packed.index.entries(slot, span)
            persistent: Iterable[_Listed] = ledger.rows(slot, span, with_copied)
            for key_hash, which, expires in merge(hot, packed, persistent, key=itemgetter(0)):
                is_full = key_hash != last and (
                    count >= listing.most or size_bytes >= listing.most_bytes
                )
                if is_full or base + key_hash >= listing.until:
                    listing.end = base + key_hash
                    return
                if which in listing.skips:
                    continue
                count = count + 1
                last = key_hash
                if isinstance(which, bytes):
                    listing.hot.append((slot, entry := store.hot.entry(positions[which])))
                    size_bytes += 0 if listing.heads else len(entry.value)
                elif expires > store.expired_before(slot, now):
                    tier_index, _, block_bytes = store.locate(which)
                    size_bytes += read_bytes(block_bytes, counts_keys_only)
                    if tier_index != GONE:
                        listing.below.append(NeedsFetch(slot, which))
            if span.stop < key_hashes.stop:
                listing.end = base + span.stop
                return

    def keys(self, listing: Listing, then: Listed, now: float) -> None:
        """List the keys of one page.

        Args:
            listing: The page to list.
            then: Called with the keys and the page's end, or with None if they cannot be known now.
            now: The monotonic time.
        """

        def arrived(now: float) -> None:
            mine = self._own_keys(listing, now)
            incomplete.update(completeness.lost_since(loss_number))
            lacking = incomplete | completeness.partly_stored.keys()
            lacking.update(listing.hidden if listing.prefix else ())
            candidates = listing.slots if lacking else ()
            doubtful = [
                slot
                for slot in candidates
                if listing.first >> KEY_HASH_BITS <= slot and slot << KEY_HASH_BITS < listing.end
                if slot in lacking and self._replicas.exist(slot)
            ]
            if mine is None or not doubtful:
                finish(None if mine is None else (mine, listing.end), now)
                return

            def joined(theirs: tuple[list[bytes], int] | None, now: float) -> None:
                if theirs is not None:
                    end = min(listing.end, theirs[1])
                    keys = dict.fromkeys(mine + theirs[0])
                    theirs = [key for key in keys if self._store.hashes.position_of(key) < end], end
                finish(theirs, now)

            self._replicas.keys(
                listing.prefix, doubtful, listing.first, joined, now, most=listing.most
            )

        def finish(page: tuple[list[bytes], int] | None, now: float) -> None:
            if page is not None and not listing.prefix:  # a backfill
                hidden = (slot for slot in listing.hidden if not self._replicas.have_all(slot))
                completeness.pass_over(hidden)
            # 1. The page is chosen while its slot lacks x. Then a backfill brings x.
            # 2. This node says that it lacks nothing, so the replica's drain leaves x behind.
            # 3. The replica is asked. Unless the page is chosen again, x is on neither list.
            if page is None or not incomplete or completeness.incomplete:
                then(page, now)
            elif listing.rounds:
                self.keys(listing, then, now)
            else:
                then(None, now)

        # A slot counts as incomplete if it was so at any moment from now on:
        # 1. The page is chosen while its slot lacks x. Some of it must be read from disk.
        # 2. Meanwhile a backfill brings x, and completes the slot.
        # 3. By the state of the slot then, no replica would be asked, and x would be on no page.
        completeness = self._store.completeness
        incomplete = set(completeness.incomplete)
        loss_number = completeness.loss_number
        self.read(listing, arrived, now)

    def _own_keys(self, listing: Listing, now: float) -> list[bytes] | None:
        """Return this node's keys for a page of a scan, or None if they cannot be known now.

        The entries in a tier that is out of service are left out.
        """
        store = self._store
        keys = []
        is_hot_out = listing.hot and store.is_out(HOT)
        if not listing.gives_up and (is_hot_out or OUT in listing.fetched.values()):
            return None
        if listing.unloaded and (not store.is_out(COLD) or not listing.gives_up):
            store.ledger_index.want(store.ledger_index.unloaded.intersection(listing.unloaded))
            return None
        listing.hidden.update(listing.unloaded)
        slots = [slot for slot, _ in listing.hot]
        hot_keys = [entry.key for _, entry in listing.hot]
        positions = store.visible_positions(hot_keys, slots, now)
        for (slot, entry), position in zip(listing.hot, positions, strict=True):
            # Only its place now counts. While the page was read, the entry may have got a new
            # expiry and been demoted, also by a drain that has closed hot since.
            tier_index = HOT if position else store.tier_of(entry.key, slot, now)
            if position or (tier_index != HOT and self._exists(entry.record, slot, now)):
                keys.append(entry.key)
            elif tier_index == HOT and is_hot_out:
                listing.hidden.add(slot)
        for slot, address in listing.below:
            record = listing.fetched[address]
            if record is OUT:
                listing.hidden.add(slot)
            elif record is None or isinstance(record, Unknown):
                return None
            elif record.key.startswith(listing.prefix) and self._exists(record, slot, now):
                keys.append(record.key)
        return [*dict.fromkeys(keys)]  # a persistent entry may be in two places

    def _exists(self, record: Record, slot: int, now: float) -> bool:
        is_cleared = self._store.is_cleared(record.key, slot, record.version)
        return not is_cleared and self._store.tier_of(record.key, slot, now) != GONE
