"""Lists a namespace's entries, and ranks them for eviction when it is over its quota.

Entries of the lowest *rank* go first. They are listed in *chunks*, so that the work can be spread
over time. The most valuable persistent entries are *protected*: a constant is added to their ranks.

`quotas.py` defines the terms, and decides when and how much to evict.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from itertools import accumulate, compress
from math import inf, log2
from typing import Any, NamedTuple

from tiercluster.cluster.protocol.routing import slot_of, slots_of
from tiercluster.node.common.tier_index import COLD, HOT, WARM
from tiercluster.node.store.entries.accounts import (
    ENTRY_BYTES,
    PROTECTED_SHARE,
    SLACK_DIVISOR,
    Account,
)
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.retention import pin_queue_for
from tiercluster.node.store.ledger.batches import ROW_BITS, ROW_MASK
from tiercluster.node.store.ledger.ledger_table import address_of_row
from tiercluster.node.store.ledger.worths import band_of_worth
from tiercluster.node.store.tables.key_hashes import SHARED_PREFIXES
from tiercluster.node.store.tables.packed_index import BYTES_BY_SIZE_CLASS, Leaf, PackedIndex
from tiercluster.operations.ranking import BANDS_AN_OCTAVE, is_valuable
from tiercluster.values.encodings import PERSISTENT
from tiercluster.values.keys import Space, scope_prefix

from .census import BATCH_KEYS, KEY_COST_US, Steps

MAX_SAMPLE = 1024  # ranks of one kind of entries
# Work is in estimated microseconds, as in the census.
ENTRY_COST_US = 0.5
WORTH_COST_US = 2
LOOKUP_COST_US = 5
KEYS_PER_PAGE = 256  # in a page of the shared namespaces

_CHARGED_BYTES = tuple(size + ENTRY_BYTES for size in BYTES_BY_SIZE_CLASS)
_PROTECTED_RANK = 1 << 63  # added to the rank of an entry that is to be evicted last
_SCORE_PER_DOUBLING = 1024

# An entry's address or rank, its key hash and its size class, as `PackedIndex` lists them.
_IndexEntry = tuple[int, int, int]
# Evicts an entry, given its slot, rank and key hash. Returns whether the entry was still alive.
_EvictIndexed = Callable[[int, int, int], bool]


class Chunk(NamedTuple):
    """A snapshot of a small batch of a namespace's entries, as candidates for eviction.

    Attributes:
        ranks: Each entry's position in the eviction order. The lowest is evicted first.
        sizes: The bytes that each entry is charged.
        handles: What ``evict`` needs to find each entry.
        evict: Takes an entry's rank and handle, and returns whether the entry was still alive.
        work_us: The estimated microseconds that finding the entries took.
    """

    ranks: Sequence[int]
    sizes: Sequence[float]
    handles: Sequence[Any]
    evict: Callable[[int, Any], bool]
    work_us: float


class AreaRanking:
    """Measures a namespace's entries in one area, and evicts those of the lowest rank.

    Ranks, such as the times of last use, are comparable only within one area.

    Args:
        chunks: Starts a pass over the entries.
        max_saved_entries: With at most this many entries, eviction reuses the chunks of the count
            instead of making a second pass. Their ``evict`` must then spare entries that were
            written since.
    """

    def __init__(self, chunks: Callable[[], Iterator[Chunk]], max_saved_entries: int = 0) -> None:
        self._chunks = chunks
        self._max_saved_entries = max_saved_entries
        self._saved_chunks = list[Chunk]()
        self._sample: list[tuple[int, float]] = []  # the rank and the size of some entries
        self._sample_stride = 1  # One of every so many entries is in the sample.
        self.size_bytes = 0.0
        self.protected_bytes = 0.0

    def count(self) -> Generator[float, None, float]:
        """Add up the sizes of the entries, and sample them to decide later which ones to evict.

        The entries are listed in small chunks. This yields the estimated microseconds of work after
        each chunk, so that the caller can pause. It returns their total.
        """
        entry_count = 0
        total_work_us = 0.0

        for chunk in self._chunks():
            # Sample the rank and the size of every n-th entry, counting across chunks.
            first_sampled = -entry_count % self._sample_stride
            sampled = slice(first_sampled, None, self._sample_stride)
            self._sample += zip(chunk.ranks[sampled], chunk.sizes[sampled], strict=True)
            entry_count += len(chunk.ranks)

            # If the sample is too large, drop every other item, and halve the sampling rate.
            if len(self._sample) > MAX_SAMPLE:
                self._sample = self._sample[::2]
                self._sample_stride *= 2

            self.size_bytes += sum(chunk.sizes)
            # Hot path: a fast way to sum the sizes of the entries with rank >= _PROTECTED_RANK.
            self.protected_bytes += sum(
                compress(chunk.sizes, map(_PROTECTED_RANK.__le__, chunk.ranks))
            )

            # Keep the chunks for the eviction that may follow, unless they take too much memory.
            if entry_count <= self._max_saved_entries:
                self._saved_chunks.append(chunk)
            else:
                self._saved_chunks.clear()

            total_work_us += chunk.work_us
            yield chunk.work_us

        return total_work_us

    def shrink(self, account: Account, max_bytes: float) -> Steps:
        """Evict the entries of the lowest rank, in steps, until about ``max_bytes`` remain."""
        if self.size_bytes <= max_bytes:
            return

        cutoff_rank = self.estimate_cutoff(max_bytes)
        # If there were too many entries to save when they were counted, list them again.
        chunks = self._saved_chunks or self._chunks()

        for ranks, sizes, handles, evict, work_us in chunks:
            victims = [index for index, rank in enumerate(ranks) if rank <= cutoff_rank]
            for index in victims:
                # The entry may have been deleted or rewritten since it was listed.
                was_alive = evict(ranks[index], handles[index])
                account.note_evicted(count=1 if was_alive else 0, entry_bytes=sizes[index])

                self.size_bytes -= sizes[index]
                if self.size_bytes <= max_bytes:
                    return

            yield work_us + LOOKUP_COST_US * len(victims)

    def estimate_cutoff(self, max_bytes: float) -> float:
        """Estimate the rank up to which entries must be evicted so that ``max_bytes`` remain.

        For example, if a quarter of the bytes must go, the result is the rank below which a quarter
        of the sampled bytes lie. It is -inf if all entries fit.
        """
        if self.size_bytes <= max_bytes:
            return -inf

        sample = sorted(self._sample)
        ranks = [rank for rank, _ in sample]
        cumulative_bytes = list(accumulate(size_bytes for _, size_bytes in sample))
        share_to_evict = 1 - max_bytes / self.size_bytes
        sampled_bytes_to_evict = share_to_evict * cumulative_bytes[-1]

        for rank, bytes_up_to_rank in zip(ranks, cumulative_bytes, strict=True):
            if bytes_up_to_rank > sampled_bytes_to_evict:
                return rank
        return inf


class NamespaceEntries:
    """Lists one namespace's entries, including internal ones, as candidates for eviction.

    Each entry is listed by exactly one of `hot`, `shared`, `packed` and `persistent`.
    """

    def __init__(self, store: EntryStore, account: Account, clock: Callable[[], float]) -> None:
        """Prepare to list the entries that count against the quota of one namespace.

        ``account`` has the namespace's name, its limit and its usage.
        """
        self._store = store
        self._account = account
        self._clock = clock

        # In memory, the namespace's keys are recognized by their prefixes. The indexes of the other
        # tiers have only hashes of keys, and each prefix corresponds to a range of those.
        own_prefixes = Space(account.name).all_prefixes()
        self._hash_ranges = [store.hashes.hash_range_of(prefix) for prefix in own_prefixes]

        # Some internal keys, such as the leases of uploads, begin with a prefix that all namespaces
        # share. The namespace's name follows that prefix.
        scope = scope_prefix(account.name).encode()
        shared_prefixes = [prefix + scope for prefix in SHARED_PREFIXES]
        self._key_prefixes = (*own_prefixes, *shared_prefixes)

        # The first prefix is that of the user's own keys. The others are for internal keys.
        self._user_prefix = self._key_prefixes[0]
        self._user_hashes = self._hash_ranges[0]

        # The entries may use the part of the quota that large values leave, less a small margin.
        large_value_bytes = store.parts.bytes_by_namespace[account.name]
        max_entry_bytes = account.max_entry_bytes(large_value_bytes)
        estimated_entry_bytes = account.entry_bytes + account.written_bytes  # last count + writes
        self._is_full = estimated_entry_bytes > max_entry_bytes
        self._room_bytes = max(max_entry_bytes, 0) * (1 - 1 / SLACK_DIVISOR)

        # The state of the listing.
        self._has_listed_hot_tier = False
        self._expired_bytes = 0.0  # of the expired entries found so far
        self._newest_row_number = store.ledger_index.last_row  # to tell a persistent entry's age
        self._protection_cutoff = inf  # Persistent entries with a higher score are evicted last.

    def choose_protection_cutoff(self) -> Generator[float, None, float]:
        """Decide which of the namespace's persistent entries are protected, and so evicted last.

        Each valuable entry has a score, which is high if it is recent and saves much computing
        time. The entries above a cutoff score are protected. The cutoff is chosen so that they fill
        at most PROTECTED_SHARE of the namespace's room.

        This yields the estimated microseconds of each step, and returns their total.
        """
        node_has_valuable_entries = bool(self._store.budget.ranking.rows.valuable)
        if not node_has_valuable_entries:
            self._account.note_valuable(0.0)
            return 0.0

        valuable_entries = AreaRanking(self._list_valuable)
        work_us = yield from valuable_entries.count()
        self._account.note_valuable(valuable_entries.size_bytes)

        if valuable_entries.size_bytes > 0:
            max_protected_bytes = PROTECTED_SHARE * self._room_bytes
            self._protection_cutoff = valuable_entries.estimate_cutoff(max_protected_bytes)
        return work_us

    def _list_valuable(self) -> Iterator[Chunk]:
        """Yield the scores and sizes of the namespace's valuable persistent entries, in chunks.

        Each chunk covers one leaf, a small section of the index. The index may change between
        chunks.
        """
        ledger_index = self._store.ledger_index
        for slot in list(ledger_index.index.leaves):
            for leaf in list(ledger_index.index.leaves.get(slot, [])):
                yield self._score_leaf(slot, leaf)

    def _score_leaf(self, slot: int, leaf: Leaf) -> Chunk:
        """List the scores and sizes of the user's valuable entries in one section of the index."""
        index = self._store.ledger_index.index
        rows = []
        is_still_in_index = leaf in index.leaves.get(slot, ())
        if is_still_in_index:
            # Leave out internal keys. Otherwise every internal entry that records a tag would seem
            # valuable, even if no value uses that tag any more.
            rows = index.unexpired(leaf, [self._user_hashes], self._clock())

        scores: list[int] = []
        sizes: list[float] = []
        for row_number, _key_hash, size_class in rows:
            row_id = slot << ROW_BITS | row_number
            score = self._retention_score(row_id)  # None unless the entry is valuable
            if score is not None:
                scores.append(score)
                sizes.append(_CHARGED_BYTES[size_class])

        # This chunk is only measured, so it needs no handles by which to evict its entries.
        work_us = LOOKUP_COST_US + WORTH_COST_US * len(rows)
        return Chunk(scores, sizes, handles=(), evict=self._forget, work_us=work_us)

    def _retention_score(self, row_id: int) -> int | None:
        """Score how much a persistent entry deserves to be kept when its namespace is over quota.

        The score is the logarithm of the computing time that the entry saves per byte, divided by
        its age.

        Returns:
            None unless the entry is valuable.
        """
        # A band is that saved time on a logarithmic scale.
        band = band_of_worth(self._store.ledger_index.worths.get(row_id))
        if not is_valuable(band):
            return None

        # Rows are numbered as they are written, so the age is the number of later writes.
        row_number = row_id & ROW_MASK
        age = max(self._newest_row_number - row_number, 1)
        log2_worth = band / BANDS_AN_OCTAVE
        return round(_SCORE_PER_DOUBLING * (log2_worth - log2(age)))

    @property
    def _protects_any(self) -> bool:
        return self._protection_cutoff < inf

    def _is_protected_row(self, row_id: int) -> bool:
        """Return whether a persistent entry is valuable enough to be evicted last."""
        score = self._retention_score(row_id)
        return score is not None and score > self._protection_cutoff

    def _is_protected_in_hot(self, key: bytes, flags: int, value: bytes) -> bool:
        """Return whether an entry in memory is to be evicted only after all ordinary entries."""
        if pin_queue_for(key, flags, value):
            return True  # It is pinned metadata, on which other entries depend.

        # Otherwise only a user's persistent value can be protected, if it is valuable enough.
        if not self._protects_any:
            return False
        if not (flags & PERSISTENT and key.startswith(self._user_prefix)):
            return False

        # Its worth is recorded with its row in the database on disk.
        row = self._store.ledger_index.find(key, slot_of(key))
        if row is None:
            return False
        row_id, _expires = row
        return self._is_protected_row(row_id)

    def hot(self) -> Iterator[Chunk]:
        """Yield the namespace's entries in memory, in chunks, each ranked by its last use."""
        store = self._store
        hot = store.hot
        prefixes = self._key_prefixes

        # The entries may be listed twice: to measure them, and then to evict some.
        is_first_pass = not self._has_listed_hot_tier
        self._has_listed_hot_tier = True

        for start in range(0, len(hot.policy.keys), BATCH_KEYS):
            batch = hot.policy.keys[start : start + BATCH_KEYS]
            keys = [key for key in batch if key.startswith(prefixes)]

            # Find each key's position in the tier's arrays. It is 0 if expired or invalidated.
            positions = store.visible_positions(keys, slots_of(keys), self._clock())
            live_keys = list(compress(keys, positions))
            live_positions = [position for position in positions if position]

            # The tier may have grown, so extend the array that has each entry's time of last use.
            store.accounts.cover(len(hot.values))
            if is_first_pass:
                self._note_recent_reads(live_positions)
            yield self._make_hot_chunk(live_keys, live_positions)

    def _note_recent_reads(self, positions: list[int]) -> None:
        """Update the time of last use of those hot entries whose read counter is above zero.

        If the namespace is at its limit, also decrement the counters, so that the entries can age.
        """
        accounts = self._store.accounts
        read_counts = self._store.hot.policy.read_counts
        used_at = accounts.used_at

        for position in positions:
            if read_counts[position]:
                used_at[position] = accounts.clock
                if self._is_full:
                    read_counts[position] -= 1

    def _make_hot_chunk(self, keys: list[bytes], positions: list[int]) -> Chunk:
        """Rank a batch of entries in memory for eviction: the least recently used go first.

        Protected entries get a bonus on their rank, so that they go after all others.
        """
        values = self._store.hot.values
        flags = self._store.hot.flags
        used_at = self._store.accounts.used_at
        is_protected = self._is_protected_in_hot

        ranks = []
        sizes = []
        for key, position in zip(keys, positions, strict=True):
            value = values[position]
            rank = used_at[position]
            if is_protected(key, flags[position], value):
                rank += _PROTECTED_RANK
            ranks.append(rank)
            sizes.append(len(key) + len(value) + ENTRY_BYTES)

        # Estimate the time that this batch has taken, by which the caller paces itself.
        filtering_us = BATCH_KEYS / 10
        us_per_entry = KEY_COST_US + LOOKUP_COST_US if self._protects_any else KEY_COST_US
        work_us = filtering_us + us_per_entry * len(keys)
        return Chunk(ranks, sizes, handles=keys, evict=self._evict_hot, work_us=work_us)

    def _evict_hot(self, rank: int, key: bytes) -> bool:
        """Evict an entry of the hot tier to enforce a quota, and return whether that happened.

        ``rank`` holds the entry's time of last use when it was chosen. An entry that has since been
        rewritten or moved to a lower tier is kept.
        """
        position = self._store.hot_index.positions[slot_of(key)].get(key, 0)
        if position <= 0:
            return False  # It is no longer in the hot tier.

        used_at_when_chosen = rank % _PROTECTED_RANK  # without the bonus of a protected entry
        if self._store.accounts.used_at[position] != used_at_when_chosen:
            return False

        return self._forget(rank, key)

    def shared(self) -> Iterator[Chunk]:
        """Yield the namespace's internal entries that are no longer in the hot tier, oldest first.

        These are the leases of uploads, and the catalog's records of cached functions. They are
        stored apart from the namespace's own keys, but count against its quota.
        """
        sizes_by_key = self._account.shared
        all_keys = list(sizes_by_key)

        for start in range(0, len(all_keys), KEYS_PER_PAGE):
            # Some keys may have been removed since the last step.
            batch = [key for key in all_keys[start : start + KEYS_PER_PAGE] if key in sizes_by_key]
            keys = self._select_internal_below_hot(batch)
            yield Chunk(
                ranks=range(start, start + len(keys)),  # The keys are listed oldest first.
                sizes=[sizes_by_key[key] for key in keys],
                handles=keys,
                evict=self._forget,
                work_us=LOOKUP_COST_US * len(batch),
            )

    def _select_internal_below_hot(self, keys: list[bytes]) -> list[bytes]:
        """Return those of these internal keys whose entries are in the warm tier or on disk.

        The namespace's account lists each such key with its size. Keys whose entries are gone are
        removed from that list on the way, so that they no longer count against the quota.
        """
        store = self._store
        sizes_by_key = self._account.shared

        keys_below_hot = []
        for key, slot in zip(keys, slots_of(keys), strict=True):
            if store.has_expired_entry(key, slot, self._clock()):
                # Expired entries are normally cleaned up later. Remove them now if there are many.
                if not self._may_keep_expired(sizes_by_key[key]):
                    store.forget(key, slot)
                    del sizes_by_key[key]
                continue

            tier_index = store.tier_of(key, slot, self._clock())
            if tier_index in (WARM, COLD):
                keys_below_hot.append(key)
            elif tier_index != HOT:  # The entry is in no tier any more.
                del sizes_by_key[key]

        return keys_below_hot

    def _forget(self, rank: int, key: bytes) -> bool:
        """Evict an entry by its key, whatever its rank, and return True."""
        slot = slot_of(key)
        self._store.ledger_index.forget_paced(key, slot)
        self._store.forget(key, slot)
        return True

    def packed(self) -> Iterator[Chunk]:
        """Yield the namespace's entries in compressed blocks, to be evicted oldest first.

        The blocks are in the warm tier or on disk. An entry that is read twice returns to the hot
        tier, and so becomes new.
        """
        packed = self._store.packed

        def evict(slot: int, address: int, key_hash: int) -> bool:
            packed.index.pop(slot, key_hash, address)
            return packed.release(address)

        return self._list_indexed(lambda: packed.index, evict)

    def persistent(self) -> Iterator[Chunk]:
        """Yield the namespace's persistent entries that are only on disk, as eviction candidates.

        They count toward the quota only while the disk accepts writes.
        """
        if not self._store.is_disk_writable:
            return iter(())

        ledger_index = self._store.ledger_index  # the index of the database of persistent entries

        def evict(slot: int, rank: int, key_hash: int) -> bool:
            if not ledger_index.is_open:
                return False

            # An entry's rank is its row number, plus _PROTECTED_RANK if it is to be evicted last.
            row_number = rank % _PROTECTED_RANK
            row_id = slot << ROW_BITS | row_number
            hashes_to_search = range(key_hash, key_hash + 1)  # We know the exact hash.

            # This hides the row until the disk has deleted it, so that no crash brings it back.
            return ledger_index.discard_paced(slot, address_of_row(row_id), hashes_to_search)

        return self._list_indexed(lambda: ledger_index.index, evict)

    def _list_indexed(
        self, get_index: Callable[[], PackedIndex], evict: _EvictIndexed
    ) -> Iterator[Chunk]:
        """Yield the namespace's entries in a packed index, one leaf at a time.

        ``get_index`` is called again for each leaf, because the store may replace its index between
        two steps.
        """
        for slot in list(get_index().leaves):
            for leaf in list(get_index().leaves.get(slot, [])):
                index = get_index()
                if leaf in index.leaves.get(slot, ()):
                    yield self._make_leaf_chunk(index, slot, leaf, evict)
                else:
                    # The leaf has been dropped since the last step.
                    yield Chunk(
                        ranks=(), sizes=(), handles=(), evict=self._forget, work_us=LOOKUP_COST_US
                    )

    def _make_leaf_chunk(
        self, index: PackedIndex, slot: int, leaf: Leaf, evict: _EvictIndexed
    ) -> Chunk:
        """List the namespace's entries in one small section (a leaf) of an index, for eviction.

        An entry's address serves as its rank. Addresses rise with time, so the oldest go first.
        """
        # Evict the leaf's expired entries if the namespace has too many.
        expired_entries = index.expired(leaf, self._hash_ranges, self._clock())
        for address, key_hash, size_class in expired_entries:
            if not self._may_keep_expired(_CHARGED_BYTES[size_class]):
                evict(slot, address, key_hash)
        expired_count = len(expired_entries)

        entries = index.unexpired(leaf, self._hash_ranges, self._clock())
        us_per_entry = ENTRY_COST_US  # for the estimate of how long this chunk has taken

        # Valuable persistent entries get higher ranks, so that they are evicted last.
        are_persistent = index is self._store.ledger_index.index
        if are_persistent:
            entries = self._rank_persistent(slot, entries)
            if self._protects_any:
                us_per_entry += WORTH_COST_US

        # Hot path: `zip` turns the list of entries into one sequence for each field.
        ranks, key_hashes, size_classes = zip(*entries, strict=True) if entries else ((), (), ())
        return Chunk(
            ranks=ranks,
            sizes=[_CHARGED_BYTES[size_class] for size_class in size_classes],
            handles=key_hashes,
            evict=partial(evict, slot),
            work_us=LOOKUP_COST_US * (1 + expired_count) + us_per_entry * len(entries),
        )

    def _rank_persistent(self, slot: int, rows: list[_IndexEntry]) -> list[_IndexEntry]:
        """Give each persistent entry a rank. Entries with lower ranks are evicted first.

        The rank is the entry's row number, so the oldest go first. The user's most valuable entries
        are protected by a bonus, and go last.
        """
        is_copied_to_hot = self._store.ledger_index.has_hot_copy
        protects_any = self._protects_any
        first_row_id = slot << ROW_BITS

        entries = []
        for row_number, key_hash, size_class in rows:
            row_id = first_row_id | row_number
            if is_copied_to_hot(row_id):
                continue  # It is listed with the entries in memory instead.

            rank = row_number
            if protects_any and key_hash in self._user_hashes and self._is_protected_row(row_id):
                rank += _PROTECTED_RANK
            entries.append((rank, key_hash, size_class))

        return entries

    def _may_keep_expired(self, size_bytes: float) -> bool:
        """Count an expired entry's size, and return whether the entry may stay stored for now.

        Expired entries do not count toward the quota, but persistent and replicated ones are kept
        for a while. Each pass over a namespace leaves only ``slack_bytes`` of them, or a flood of
        writes with short TTLs would fill the disk.
        """
        self._expired_bytes += size_bytes
        return self._expired_bytes <= self._account.slack_bytes
