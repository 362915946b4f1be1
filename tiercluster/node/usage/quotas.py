"""Enforces namespace quotas by evicting entries that exceed this node's fraction of each quota.

A round is one pass that measures a namespace and evicts its excess. An entry's rank is its place in
the eviction order. Its worth is the computing time that it saves per byte. The ledger keeps a
node's persistent entries on disk.

    writes add up --> a round: count --above the share--> evict large values, and then entries
                                '--a sample of the ranks--> the rank up to which entries go

The oldest entries go first, but the most valuable persistent ones are spared, in up to four fifths
of the room. They are chosen by worth per age (A. Blankstein, S. Sen, M. Freedman: Hyperbolic
Caching. USENIX ATC 2017), which needs no state beside the ledger's.

A round reads no disk and runs in steps. A writer that outruns it must take the next steps itself,
and is told to retry if they are not enough. Each holder evicts on its own. A
key has only its newest value on a node (invariant I2), so no eviction uncovers an older one.
See docs/design/eviction.md#quotas.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from itertools import accumulate, compress
from math import inf, log2
from typing import Any, NamedTuple

from tiercluster.cluster.large.placement import takes_parts
from tiercluster.cluster.protocol.routing import SLOTS, slot_of, slots_of
from tiercluster.cluster.protocol.usage import Usage
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.tier_index import COLD, HOT, WARM
from tiercluster.node.store.entries.accounts import ENTRY_BYTES, SLACK_SHARE, SPARED_SHARE, Account
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.retention import pinned_for
from tiercluster.node.store.entries.walk import END, Listing, Walk
from tiercluster.node.store.ledger.batches import ROW_BITS, ROW_MASK
from tiercluster.node.store.ledger.ledger_table import address_of
from tiercluster.node.store.ledger.worths import band_in
from tiercluster.node.store.parts.service import PartService
from tiercluster.node.store.tables.key_hashes import SHARED
from tiercluster.node.store.tables.packed_index import SIZES, PackedIndex
from tiercluster.operations.ranking import BANDS_AN_OCTAVE, is_valuable
from tiercluster.values.keys import Space, scope_prefix
from tiercluster.values.serialization import PERSISTENT

from .census import KEY_US, PIECE, STEP_US, Steps

MAX_SAMPLE = 1024  # ranks of one kind of entries
MAX_KEPT_ENTRIES = 50_000  # of one kind, from the count to the eviction; more are looked up again
# Work is in estimated microseconds, as in the census.
ENTRY_US = 0.5
WORTH_US = 2
LOOKUP_US = 5
WRITER_US = 10_000  # that one write may have to do
PERIOD_S = 1.0  # at least, between two routine rounds of one namespace
TIME_SHARE = 0.02  # that all routine rounds together may take
LISTED_KEYS = 256  # in a page of the shared namespaces

_CHARGED = tuple(size + ENTRY_BYTES for size in SIZES)
_PINNED = 1 << 63  # added to the rank of an entry that is to be evicted last
_MERITS_AN_OCTAVE = 1024


class Quotas(Job):
    """Enforces namespace quotas, by repeatedly measuring each namespace and evicting excess."""

    def __init__(self, view: MapView, store: EntryStore, walk: Walk, parts: PartService) -> None:
        self._view = view
        self._store = store
        self._walk = walk
        self._parts = parts
        self._accounts = store.accounts
        self._rounds: dict[Account, Steps] = {}  # the next one first
        self._last: dict[Account, tuple[float, object]] = {}  # when a round began, and the state
        self._now = self._routine_at = 0.0
        self._listing = iter(list[None]())
        self._listed_epoch = -1

    def use_map(self) -> None:
        """Recompute how many bytes of each cluster-wide namespace quota this node may store.

        That is proportional to the slots that the node holds. Call this after the store has learned
        its slots from the current tier map.
        """
        accounts = self._accounts
        tier_map = self._view.map
        if not (accounts or tier_map.quotas):
            return
        limits = dict(tier_map.quotas)
        for account in [known for known in accounts.values() if known.name not in limits]:
            del accounts[account.name], self._last[account]
            self._rounds.pop(account, None)
        # A member without slots may still be asked to stand in for a part.
        share = len(self._store.kept) / SLOTS or 1
        # Members take over the parts of a disk that is out at once, and its slots only when it has
        # left the placement.
        placed = [member for member in tier_map.serving if member.is_placed]
        takers = sum(map(takes_parts, placed))
        factor = min(len(placed) / takers if takers else 1, 1 / share)
        for name, limit_bytes in limits.items():
            if name not in accounts:
                accounts[name] = Account(name)
                self._listed_epoch = -1
            account = accounts[name]
            sizes = (limit_bytes, int(limit_bytes * share), factor)
            if account.resize(sizes, self._view.applied_at):
                self._rounds.pop(account, None)
                self._last[account] = (-inf, None)
                self._routine_at = 0.0

    def usages(self) -> tuple[Usage, ...]:
        """Return the limit, use, evictions and refusals of each namespace that has a quota.

        ``charged_bytes`` is divided by the number of copies, so that the sum over all members
        counts each entry once.
        """
        return tuple(
            Usage(
                account.name,
                limit_bytes=account.limit_bytes,
                charged_bytes=round(self._counted_bytes(account) / self._view.map.copies),
                evicted=account.evicted,
                refused=account.refused,
            )
            for account in self._accounts.values()
        )

    # --- when rounds run --------------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        return bool(self._accounts and self._store.holds_slots and (self._rounds or self._ahead(1)))

    def is_ready(self, now: float) -> bool:
        """Return whether eviction is urgent, because writes have run far beyond a quota.

        Writes that arrive by replication cannot be refused.
        """
        return bool(self._accounts and self._store.holds_slots and self._ahead(2))

    def _counted_bytes(self, account: Account) -> float:
        return max(account.entry_bytes, 0) + self._store.parts.bytes_by_namespace[account.name]

    def _free_bytes(self, account: Account) -> float:
        part_bytes = self._store.parts.bytes_by_namespace[account.name]
        return account.max_entry_bytes(part_bytes) - max(account.entry_bytes, 0)

    def _is_ahead(self, account: Account, slacks: int) -> bool:
        """Return whether writes since a namespace was last measured may have overrun its quota.

        An excess of up to ``slacks`` times ``account.slack_bytes`` is tolerated.
        """
        free_bytes = max(self._free_bytes(account), 0)
        return account.written_bytes > free_bytes + slacks * account.slack_bytes

    def _ahead(self, slacks: int) -> list[Account]:
        written = (account for account in self._accounts.values() if account.written_bytes)
        return [account for account in written if self._is_ahead(account, slacks)]

    def admits(self, keys: Sequence[bytes], now: float) -> bool:
        """Return whether the quotas let a client write these encoded keys now.

        If a namespace is over its quota, this call first does up to WRITER_US of eviction work.
        """
        for account in dict.fromkeys(map(self._accounts.of, keys)):
            if account and self._is_ahead(account, 1):
                self._step(account, WRITER_US, now)
                if self._is_ahead(account, 2):
                    account.note_refused()
                    return False
        return True

    def tick(self, now: float) -> None:
        if not (self._accounts and self._store.holds_slots):
            return
        store = self._store
        is_settled = not (store.unchecked or store.ledger_index.unloaded)
        if is_settled and self._listed_epoch != store.epoch:
            self._listing = self._list_shared()
            self._listed_epoch = store.epoch
        self._now = now
        next(self._listing, None)
        for account in self._ahead(1):
            self._rounds.setdefault(account, self._round(account))
        if due := [*self._rounds] or self._routine(now):
            self._step(due[0], STEP_US, now)

    def _routine(self, now: float) -> list[Account]:
        """Return the namespaces whose size is due to be measured again, longest waiting first."""
        rested = [
            (account, state)
            for account, (began, state) in self._last.items()
            if now >= max(began + PERIOD_S, self._routine_at)
        ]
        if not rested:
            return []
        current = self._state
        due = [account for account, state in rested if account.written_bytes or state != current]
        return sorted(due, key=lambda account: self._last[account][0])

    @property
    def _state(self) -> object:
        store = self._store
        hidden = len(store.unchecked), len(store.ledger_index.unloaded), store.ledger_index.is_open
        return store.held, store.count(HOT), store.parts.changes, self._view.version, hidden

    def _step(self, account: Account, max_us: float, now: float) -> None:
        self._now = now
        steps = self._rounds.pop(account, None) or self._round(account)
        for work_us in steps:
            if (max_us := max_us - work_us) <= 0:
                self._rounds[account] = steps
                return

    # --- a round ----------------------------------------------------------------------------------

    def _round(self, account: Account) -> Steps:
        began = self._now
        state = self._state
        written_bytes = account.written_bytes
        entries = _Entries(self._store, account, lambda: self._now)
        work_us = yield from entries.choose_spared()
        # Hot comes last, so that an entry that is demoted meanwhile is not counted twice.
        indexed = (entries.packed, entries.persistent)
        kinds = [_Ranking(chunks, MAX_KEPT_ENTRIES) for chunks in indexed]
        kinds += _Ranking(entries.shared), _Ranking(entries.hot, MAX_KEPT_ENTRIES)
        for kind in kinds:
            work_us += yield from kind.count()
        account.note_count(sum([kind.size_bytes for kind in kinds]), written_bytes)
        if self._free_bytes(account) < 0:
            state = None  # so that another round follows
            room_bytes = account.max_entry_bytes(self._parts.room.trim(account, self._now))
            if account.entry_bytes > room_bytes:
                # A ledger that takes no changes frees nothing, so the log must leave it its room.
                fixed_bytes = 0 if self._store.ledger_index.is_open else kinds.pop(1).size_bytes
                yield from _evict(account, kinds, room_bytes * (1 - 1 / SLACK_SHARE), fixed_bytes)
        else:
            account.note_over(inf)
        self._last[account] = began, state
        self._routine_at = self._now + work_us / 1e6 / TIME_SHARE

    def _list_shared(self) -> Iterator[None]:
        """Charge uncounted internal entries (those in SHARED) to their namespaces' quotas.

        These entries are leases on uploads and records about cached functions. They are uncounted
        if they were stored before the quota was set, or were invisible while the node checked that
        it had missed no write to them.
        """
        for prefix in SHARED:
            position = 0
            while position != END:
                slots = self._store.kept
                ended = list[float]()
                page = Listing(prefix, slots, position, heads=False, most=LISTED_KEYS)
                self._walk.read(page, ended.append, self._now)
                yield
                while not ended:
                    yield
                for record in (*page.fetched.values(), *(entry.record for _, entry in page.hot)):
                    if isinstance(record, Record):
                        account = self._accounts.of(record.key)
                        if account and record.key not in account.shared:
                            self._accounts.charge((record.key,), (record.value,))
                position = page.end


def _evict(account: Account, kinds: list[_Ranking], max_bytes: float, fixed_bytes: float) -> Steps:
    """Evict a namespace's entries down to ``max_bytes``, divided among the places that hold them.

    Each of ``kinds`` covers one such place, with the hot tier last. Protected persistent entries,
    which are expensive to recompute or often read, get their room first. The hot tier comes next,
    because it has the newest and most read entries. The ages of the other kinds cannot be compared,
    so each may claim an equal share of the rest, less the ``fixed_bytes`` that cannot be evicted.
    """
    *lower, hot = kinds
    spared = {kind: min(kind.pinned_bytes, SPARED_SHARE * max_bytes) for kind in lower}
    max_bytes -= sum(spared.values())
    left_bytes = max(max_bytes - hot.size_bytes - fixed_bytes, 0)
    for at, kind in enumerate(sorted(lower, key=lambda kind: kind.size_bytes - spared[kind])):
        allowed_bytes = min(kind.size_bytes - spared[kind], left_bytes / (len(lower) - at))
        left_bytes -= allowed_bytes
        yield from kind.shrink(account, spared[kind] + allowed_bytes)
    yield from hot.shrink(account, max_bytes)


class _Chunk(NamedTuple):
    """A snapshot of a small batch of a namespace's entries, as candidates for eviction.

    Attributes:
        ranks: Each entry's place in the eviction order. The lowest is evicted first.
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


class _Ranking:
    """Measures a namespace's entries in one storage area, and evicts those of lowest priority.

    An entry's priority, such as the time of its last use, is called its rank. Ranks are comparable
    only within one area.

    Args:
        chunks: Starts a pass over the entries.
        max_kept: With at most this many entries, eviction reuses the chunks of the count instead of
            making a second pass. Their ``evict`` must then spare entries that were written since.
    """

    def __init__(self, chunks: Callable[[], Iterator[_Chunk]], max_kept: int = 0) -> None:
        self._chunks = chunks
        self._max_kept = max_kept
        self._kept = list[_Chunk]()
        self._sample: list[tuple[int, float]] = []
        self.size_bytes = 0.0
        self.pinned_bytes = 0.0

    def count(self) -> Generator[float, None, float]:
        """Sum the entries' sizes, and sample their eviction priorities to choose a cutoff later.

        This yields the estimated microseconds of work after each batch, and returns their total.
        """
        stride = 1
        seen = 0
        total_us = 0.0
        for chunk in self._chunks():
            ranks, sizes, _, _, work_us = chunk
            some = slice(-seen % stride, None, stride)
            seen = seen + len(ranks)
            self._kept.append(chunk)
            if seen > self._max_kept:
                self._kept.clear()
            self.size_bytes += sum(sizes)
            self.pinned_bytes += sum(compress(sizes, map(_PINNED.__le__, ranks)))
            self._sample += zip(ranks[some], sizes[some], strict=True)
            if len(self._sample) > MAX_SAMPLE:
                self._sample = self._sample[::2]
                stride = 2 * stride
            total_us += work_us
            yield work_us
        return total_us

    def shrink(self, account: Account, max_bytes: float) -> Steps:
        """Evict the entries of lowest priority, in steps, until about ``max_bytes`` remain."""
        if self.size_bytes <= max_bytes:
            return
        highest = self.highest_beyond(max_bytes)
        for ranks, sizes, handles, evict, work_us in self._kept or self._chunks():
            due = [at for at, rank in enumerate(ranks) if rank <= highest]
            for at in due:
                was_there = evict(ranks[at], handles[at])
                account.note_evicted(1 if was_there else 0, sizes[at])
                self.size_bytes -= sizes[at]
                if self.size_bytes <= max_bytes:
                    return
            yield work_us + LOOKUP_US * len(due)

    def highest_beyond(self, max_bytes: float) -> float:
        """Estimate the priority up to which entries must be evicted so that ``max_bytes`` remain.

        Entries with a lower priority are evicted first. The result is -inf if all entries fit.
        """
        if self.size_bytes <= max_bytes:
            return -inf
        share = 1 - max_bytes / self.size_bytes
        ranks, sizes = zip(*sorted(self._sample), strict=True)
        sums = [*accumulate(sizes)]
        return next(compress(ranks, (total > share * sums[-1] for total in sums)), inf)


class _Entries:
    """Lists one namespace's entries, including internal ones, as candidates for eviction.

    Each entry is listed by exactly one of `hot`, `shared`, `packed` and `persistent`.
    """

    def __init__(self, store: EntryStore, account: Account, clock: Callable[[], float]) -> None:
        self._store = store
        self._account = account
        self._clock = clock
        own = Space(account.name).all_prefixes()
        scope = scope_prefix(account.name).encode()
        # The range of index hashes for each prefix; the first is that of the user's own keys.
        self._key_hashes = [*map(store.hashes.hash_range_of, own)]
        self._prefixes = *own, *(prefix + scope for prefix in SHARED)
        free_bytes = account.max_entry_bytes(store.parts.bytes_by_namespace[account.name])
        self._is_full = account.entry_bytes + account.written_bytes > free_bytes
        self._is_hot_counted = False
        self._expired_bytes = 0.0
        self._room_bytes = max(free_bytes, 0) * (1 - 1 / SLACK_SHARE)
        self._last_row = store.ledger_index.last_row
        self._spared_above = inf  # ledger rows with a higher `_merit` are evicted last

    def choose_spared(self) -> Generator[float, None, float]:
        """Choose the score above which a namespace's persistent entries are evicted last.

        The score (`_merit`) favors recent entries that save much computing time. The cutoff is set
        so that the protected entries fill at most SPARED_SHARE of the namespace's room.

        Returns:
            The work done, in estimated microseconds.
        """
        if not self._store.budget.ranking.rows.valuable:
            self._account.note_valuable(0.0)
            return 0.0
        valuable = _Ranking(self._valuable)
        work_us = yield from valuable.count()
        self._account.note_valuable(valuable.size_bytes)
        if valuable.size_bytes:
            self._spared_above = valuable.highest_beyond(SPARED_SHARE * self._room_bytes)
        return work_us

    def _valuable(self) -> Iterator[_Chunk]:
        """Yield the scores and sizes of persistent entries that are expensive or often read.

        The caller uses them to decide which to protect from eviction. The internal entries that
        represent tags are left out: they would all qualify, whether their tags are in use or not.
        """
        ledger = self._store.ledger_index
        for slot in [*ledger.index.leaves]:
            for leaf in ledger.index.leaves.get(slot, [])[:]:
                is_current = leaf in ledger.index.leaves.get(slot, ())
                own = self._key_hashes[:1]
                rows = ledger.index.unexpired(leaf, own, self._clock()) if is_current else []
                merits = list[int]()
                sizes = list[float]()
                for number, _, size in rows:
                    if (merit := self._merit(slot << ROW_BITS | number)) is not None:
                        merits.append(merit)
                        sizes.append(_CHARGED[size])
                yield _Chunk(merits, sizes, (), self._forget, LOOKUP_US + WORTH_US * len(rows))

    def _merit(self, id: int) -> int | None:
        """Score how much a persistent entry deserves to be kept when its namespace is over quota.

        The score is the logarithm of the computing time that the entry saves per byte, divided by
        its age.

        Returns:
            None unless the entry is expensive to recompute or often read.
        """
        band = band_in(self._store.ledger_index.worths.get(id))
        if not is_valuable(band):
            return None
        age = max(self._last_row - (id & ROW_MASK), 1)
        return round(_MERITS_AN_OCTAVE * (band / BANDS_AN_OCTAVE - log2(age)))

    @property
    def _spares_any(self) -> bool:
        return self._spared_above < inf

    def _is_spared(self, id: int) -> bool:
        merit = self._merit(id)
        return merit is not None and merit > self._spared_above

    def _is_pinned(self, key: bytes, flags: int, value: bytes) -> bool:
        """Return whether this hot entry is to be evicted only after all ordinary entries."""
        if pinned_for(key, flags, value):
            return True
        may_be_spared = (
            self._spares_any and flags & PERSISTENT and key.startswith(self._prefixes[0])
        )
        found = self._store.ledger_index.find(key, slot_of(key)) if may_be_spared else None
        return found is not None and self._is_spared(found[0])

    def hot(self) -> Iterator[_Chunk]:
        """Yield the namespace's entries in the hot tier, to be evicted least recently used first.

        If the namespace is at its limit, the first pass also decrements each entry's read counter.
        """
        store = self._store
        hot = self._store.hot
        accounts = self._store.accounts
        prefixes = self._prefixes
        is_first = not self._is_hot_counted
        self._is_hot_counted = True
        for start in range(0, len(hot.policy.keys), PIECE):
            keys = [k for k in hot.policy.keys[start : start + PIECE] if k.startswith(prefixes)]
            positions = store.visible_positions(keys, slots_of(keys), self._clock())
            keys = [*compress(keys, positions)]
            positions = [*filter(None, positions)]
            freq = hot.policy.freq
            used_at = accounts.used_at
            accounts.cover(len(hot.values))
            if is_first:
                for position in filter(freq.__getitem__, positions):
                    used_at[position] = accounts.clock
                    if self._is_full:
                        freq[position] -= 1
            values = [hot.values[position] for position in positions]
            ranks = [used_at[position] for position in positions]
            pins = map(self._is_pinned, keys, map(hot.flags.__getitem__, positions), values)
            for at in compress(range(len(positions)), pins):
                ranks[at] += _PINNED
            sizes = [len(k) + len(v) + ENTRY_BYTES for k, v in zip(keys, values, strict=True)]
            each_us = KEY_US + LOOKUP_US if self._spares_any else KEY_US
            yield _Chunk(ranks, sizes, keys, self._evict_hot, PIECE / 10 + each_us * len(keys))

    def _evict_hot(self, rank: int, key: bytes) -> bool:
        """Evict an entry of the hot tier to enforce a quota, and return whether that happened.

        ``rank`` holds the entry's time of last use when it was chosen. An entry that has since been
        rewritten or moved to a lower tier is kept.
        """
        position = self._store.directory.positions[slot_of(key)].get(key, 0)
        return (
            position > 0
            and self._store.accounts.used_at[position] == rank % _PINNED
            and self._forget(rank, key)
        )

    def shared(self) -> Iterator[_Chunk]:
        """Yield the namespace's bookkeeping entries in warm or on disk, to be evicted oldest first.

        These are leases on uploads and records about cached functions, which are stored under the
        prefixes in SHARED.
        """
        sizes = self._account.shared
        keys = [*self._account.shared]
        for start in range(0, len(keys), LISTED_KEYS):
            some = [key for key in keys[start : start + LISTED_KEYS] if key in sizes]
            lower = []
            for key, slot in zip(some, slots_of(some), strict=True):
                if self._store.has_expired_entry(key, slot, self._clock()):
                    if not self._spares_expired(sizes[key]):
                        self._store.forget(key, slot)
                        del sizes[key]
                elif (tier_index := self._store.tier_of(key, slot, self._clock())) in (WARM, COLD):
                    lower.append(key)
                elif tier_index != HOT:
                    del sizes[key]
            ranks = range(start, start + len(lower))
            yield _Chunk(
                ranks, [sizes[key] for key in lower], lower, self._forget, LOOKUP_US * len(some)
            )

    def _forget(self, rank: int, key: bytes) -> bool:
        self._store.forget(key, slot_of(key))
        return True

    def packed(self) -> Iterator[_Chunk]:
        """Yield the namespace's entries in compressed blocks, to be evicted oldest first.

        The blocks are in the warm tier or on disk. An entry that is read twice returns to the hot
        tier, and so becomes new.
        """
        packed = self._store.packed

        def evict(slot: int, address: int, key_hash: int) -> bool:
            packed.index.pop(slot, key_hash, address)
            return packed.release(address)

        return self._indexed(lambda: packed.index, evict)

    def persistent(self) -> Iterator[_Chunk]:
        """Yield the namespace's persistent entries that are only on disk, as eviction candidates.

        The oldest are evicted first, apart from those that are protected.

        They count toward the quota only while the disk accepts writes.
        """
        ledger = self._store.ledger_index
        counts = self._store.is_disk_writable

        def evict(slot: int, rank: int, key_hash: int) -> bool:
            # The row is only hidden until the disk has removed it, which keeps invariant I8.
            return ledger.is_open and ledger.discard(
                slot, address_of(slot << ROW_BITS | rank % _PINNED), range(key_hash, key_hash + 1)
            )

        return self._indexed(lambda: ledger.index, evict) if counts else iter(())

    def _indexed(
        self, index: Callable[[], PackedIndex], evict: Callable[[int, int, int], bool]
    ) -> Iterator[_Chunk]:
        ledger = self._store.ledger_index
        for slot in [*index().leaves]:
            for leaf in index().leaves.get(slot, [])[:]:
                is_current = leaf in index().leaves.get(slot, ())
                expired = (
                    index().expired(leaf, self._key_hashes, self._clock()) if is_current else []
                )
                for address, key_hash, size in expired:
                    if not self._spares_expired(_CHARGED[size]):
                        evict(slot, address, key_hash)
                entries = (
                    index().unexpired(leaf, self._key_hashes, self._clock()) if is_current else []
                )
                each_us = ENTRY_US
                if index() is ledger.index:
                    first = slot << ROW_BITS
                    entries = [row for row in entries if not ledger.is_copied(first | row[0])]
                    if self._spares_any:
                        entries = [self._pinned_if_spared(slot, *entry) for entry in entries]
                        each_us += WORTH_US
                addresses, key_hashes, sizes = (
                    zip(*entries, strict=True) if entries else ((), (), ())
                )
                yield _Chunk(
                    addresses,
                    [_CHARGED[at] for at in sizes],
                    key_hashes,
                    partial(evict, slot),
                    LOOKUP_US * (1 + len(expired)) + each_us * len(entries),
                )

    def _pinned_if_spared(
        self, slot: int, number: int, key_hash: int, size: int
    ) -> tuple[int, int, int]:
        is_spared = key_hash in self._key_hashes[0] and self._is_spared(slot << ROW_BITS | number)
        return number + _PINNED if is_spared else number, key_hash, size

    def _spares_expired(self, size_bytes: float) -> bool:
        """Count an expired entry's size, and return whether the entry may stay stored for now.

        Expired entries do not count toward the quota, but persistent and replicated ones are kept
        for GRACE_S. Each pass over a namespace leaves only ``slack_bytes`` of them, or a flood of
        writes with short TTLs would fill the disk.
        """
        self._expired_bytes += size_bytes
        return self._expired_bytes <= self._account.slack_bytes
