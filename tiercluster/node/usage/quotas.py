"""Enforces namespace quotas, by evicting the entries that exceed this node's share of each.

A *round* is one pass, in small steps, that measures a namespace and evicts its excess. A namespace
is *charged* for its entries in four *areas*: the hot tier, compressed blocks, the ledger, and the
internal namespaces that all users share. In each area, the entries of the lowest *rank* go first.

    writes add up --> a round: count --above the share--> evict large values, and then entries
                                '--a sample of the ranks--> the rank up to which entries go

The oldest entries go first, but the most valuable persistent ones are *protected*, in up to four
fifths of the room. They are chosen by worth per age (A. Blankstein, S. Sen, M. Freedman: Hyperbolic
Caching. USENIX ATC 2017), which needs no state beside the ledger's.

A round reads no disk. A writer that outruns it must take the next steps itself, and is told to
retry if they are not enough. Each holder evicts on its own. A key has only its newest value on a
node (invariant I2), so no eviction uncovers an older one. See docs/design/eviction.md#quotas.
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
from tiercluster.node.store.entries.accounts import (
    ENTRY_BYTES,
    SLACK_DIVISOR,
    SPARED_SHARE,
    Account,
)
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.retention import pinned_for
from tiercluster.node.store.entries.walk import END, Listing, Walk
from tiercluster.node.store.ledger.batches import ROW_BITS, ROW_MASK
from tiercluster.node.store.ledger.ledger_table import address_of
from tiercluster.node.store.ledger.worths import band_in
from tiercluster.node.store.parts.service import PartService
from tiercluster.node.store.tables.key_hashes import SHARED
from tiercluster.node.store.tables.packed_index import SIZES, Leaf, PackedIndex
from tiercluster.operations.ranking import BANDS_AN_OCTAVE, is_valuable
from tiercluster.values.keys import Space, scope_prefix
from tiercluster.values.serialization import PERSISTENT

from .census import BATCH_KEYS, KEY_US, STEP_US, Steps

MAX_SAMPLE = 1024  # ranks of one kind of entries
MAX_KEPT_ENTRIES = 50_000  # of one kind, from the count to the eviction; more are looked up again
# Work is in estimated microseconds, as in the census.
ENTRY_US = 0.5
WORTH_US = 2
LOOKUP_US = 5
MAX_WORK_PER_WRITE_US = 10_000  # that one write may have to do
PERIOD_S = 1.0  # at least, between two routine rounds of one namespace
MAX_TIME_FRACTION = 0.02  # that all routine rounds together may take
KEYS_PER_PAGE = 256  # in a page of the shared namespaces
# How far writes may exceed a quota, in multiples of `Account.slack_bytes`.
SLACKS_BEFORE_ROUND = 1
SLACKS_BEFORE_REFUSAL = 2

_CHARGED_BYTES = tuple(size + ENTRY_BYTES for size in SIZES)
_PROTECTED_RANK = 1 << 63  # added to the rank of an entry that is to be evicted last
_SCORE_PER_DOUBLING = 1024

# An entry's address or rank, its key hash and its size class, as `PackedIndex` lists them.
_IndexEntry = tuple[int, int, int]
# Evicts an entry, given its slot, rank and key hash. Returns whether the entry was still alive.
_EvictIndexed = Callable[[int, int, int], bool]


class _StoreState(NamedTuple):
    """A summary of the store. A change of it may change how much a namespace is charged."""

    entry_count: int
    hot_count: int
    part_changes: int
    map_version: int
    unchecked_slot_count: int
    unloaded_slot_count: int
    is_ledger_open: bool


class _LastRound(NamedTuple):
    """When a namespace's last round began, and the state then; None if it must be repeated."""

    began_at: float
    store_state: _StoreState | None


class Quotas(Job):
    """Enforces namespace quotas, by repeatedly measuring each namespace and evicting excess."""

    def __init__(self, view: MapView, store: EntryStore, walk: Walk, parts: PartService) -> None:
        self._view = view
        self._store = store
        self._walk = walk
        self._parts = parts
        self._accounts = store.accounts
        self._now = 0.0

        self._rounds: dict[Account, Steps] = {}  # in progress; the first one gets the next step
        self._last_rounds: dict[Account, _LastRound] = {}
        self._routine_at = 0.0  # the earliest time for the next routine round

        # The steps of `_charge_shared_entries`, and the store's epoch when they began.
        self._shared_listing: Iterator[None] = iter(())
        self._listed_epoch: int | None = None

    def use_map(self) -> None:
        """Recompute how many bytes of each cluster-wide namespace quota this node may store.

        That is proportional to the slots that the node holds. Call this after the store has learned
        its slots from the current tier map.
        """
        limits = dict(self._view.map.quotas)
        if not limits and not self._accounts:
            return

        for account in list(self._accounts.values()):
            if account.name not in limits:
                del self._accounts[account.name]
                del self._last_rounds[account]
                self._rounds.pop(account, None)

        # A node without slots may still be asked to store a part in place of another node.
        slot_count = len(self._store.kept_slots)
        slot_share = slot_count / SLOTS if slot_count else 1
        part_factor = self._compute_part_factor(slot_share)

        for name, limit_bytes in limits.items():
            self._set_limit(name, limit_bytes, slot_share, part_factor)

    def _compute_part_factor(self, slot_share: float) -> float:
        """Return by what factor this node's share of large values exceeds its share of the slots.

        When a disk fails, the other nodes take over its parts of large values at once, but its
        slots only later.
        """
        members_with_disks = [
            member for member in self._view.map.serving if member.disk_counts_as_copy
        ]
        members_taking_parts = [member for member in members_with_disks if takes_parts(member)]
        if not members_taking_parts:
            return 1

        factor = len(members_with_disks) / len(members_taking_parts)
        return min(factor, 1 / slot_share)  # No node needs more than the whole quota.

    def _set_limit(
        self, namespace: bytes, limit_bytes: int, slot_share: float, part_factor: float
    ) -> None:
        """Create or update the account of a namespace. If its limits change, measure it again."""
        if namespace not in self._accounts:
            self._accounts[namespace] = Account(namespace)
            self._listed_epoch = None

        account = self._accounts[namespace]
        share_bytes = int(limit_bytes * slot_share)
        has_changed = account.resize((limit_bytes, share_bytes, part_factor), self._view.applied_at)
        if has_changed:
            self._rounds.pop(account, None)
            self._last_rounds[account] = _LastRound(began_at=-inf, store_state=None)
            self._routine_at = 0.0

    def usages(self) -> tuple[Usage, ...]:
        """Return the limit, use, evictions and refusals of each namespace that has a quota.

        ``charged_bytes`` is divided by the number of copies, so that the sum over all nodes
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
        """Whether a namespace is being measured, or recent writes may have exceeded its quota."""
        if not (self._accounts and self._store.holds_slots):
            return False
        return bool(self._rounds or self._accounts_over_quota(SLACKS_BEFORE_ROUND))

    def is_ready(self, now: float) -> bool:
        """Return whether eviction is urgent, because writes have run far beyond a quota.

        Writes that arrive by replication cannot be refused.
        """
        if not (self._accounts and self._store.holds_slots):
            return False
        return bool(self._accounts_over_quota(SLACKS_BEFORE_REFUSAL))

    def _counted_bytes(self, account: Account) -> float:
        """Return the bytes of a namespace's entries, as last measured, and of its large values."""
        return max(account.entry_bytes, 0) + self._store.parts.bytes_by_namespace[account.name]

    def _free_bytes(self, account: Account) -> float:
        """Return the room for entries that a namespace had when last measured; negative if none."""
        part_bytes = self._store.parts.bytes_by_namespace[account.name]
        return account.max_entry_bytes(part_bytes) - max(account.entry_bytes, 0)

    def _may_be_over_quota(self, account: Account, slacks: int) -> bool:
        """Return whether writes since a namespace was last measured may have overrun its quota.

        An excess of up to ``slacks`` times ``account.slack_bytes`` is tolerated.
        """
        free_bytes = max(self._free_bytes(account), 0)
        return account.written_bytes > free_bytes + slacks * account.slack_bytes

    def _accounts_over_quota(self, slacks: int) -> list[Account]:
        """Return the accounts whose recent writes may exceed their quota by more than the slack."""
        return [
            account
            for account in self._accounts.values()
            if account.written_bytes and self._may_be_over_quota(account, slacks)
        ]

    def admits(self, keys: Sequence[bytes], now: float) -> bool:
        """Return whether the quotas let a client write these encoded keys now.

        If a namespace is over its quota, this call first does up to MAX_WORK_PER_WRITE_US of
        eviction work.
        """
        # Hot path: this gives each account once, and None for keys without a quota.
        for account in dict.fromkeys(map(self._accounts.of, keys)):
            if account is None or not self._may_be_over_quota(account, SLACKS_BEFORE_ROUND):
                continue

            self._advance_round(account, MAX_WORK_PER_WRITE_US, now)
            if self._may_be_over_quota(account, SLACKS_BEFORE_REFUSAL):
                account.note_refused()
                return False

        return True

    def tick(self, now: float) -> None:
        """Do one step of measuring and evicting, for the namespace that needs it most.

        Namespaces that may be over their quota come first. If there are none, the others are
        measured routinely.
        """
        if not (self._accounts and self._store.holds_slots):
            return

        self._now = now
        self._advance_shared_listing()

        # Evictions wait for the disk, unless writes are outrunning them.
        if self._store.ledger_index.has_enough_deletes and not self.is_ready(now):
            return

        for account in self._accounts_over_quota(SLACKS_BEFORE_ROUND):
            if account not in self._rounds:
                self._rounds[account] = self._run_round(account)

        if self._rounds:
            waiting_accounts = list(self._rounds)
        else:
            waiting_accounts = self._accounts_due_for_routine_round(now)

        if waiting_accounts:
            self._advance_round(waiting_accounts[0], STEP_US, now)

    def _advance_shared_listing(self) -> None:
        """Take one step of charging internal entries, starting again when slots have changed."""
        store = self._store
        are_all_entries_visible = not store.unchecked and not store.ledger_index.unloaded
        if are_all_entries_visible and self._listed_epoch != store.epoch:
            self._shared_listing = self._charge_shared_entries()
            self._listed_epoch = store.epoch

        next(self._shared_listing, None)

    def _accounts_due_for_routine_round(self, now: float) -> list[Account]:
        """Return the namespaces whose size is due to be measured again, longest waiting first."""
        if now < self._routine_at:
            return []

        store_state = self._store_state
        due_accounts = []
        for account, last_round in self._last_rounds.items():
            is_old_enough = now >= last_round.began_at + PERIOD_S
            may_have_changed = bool(account.written_bytes) or last_round.store_state != store_state
            if is_old_enough and may_have_changed:
                due_accounts.append(account)

        return sorted(due_accounts, key=lambda account: self._last_rounds[account].began_at)

    @property
    def _store_state(self) -> _StoreState:
        """A summary of the store, by which to tell whether it has changed since the last round."""
        store = self._store
        return _StoreState(
            entry_count=store.held,
            hot_count=store.count(HOT),
            part_changes=store.parts.change_count,
            map_version=self._view.version,
            unchecked_slot_count=len(store.unchecked),
            unloaded_slot_count=len(store.ledger_index.unloaded),
            is_ledger_open=store.ledger_index.is_open,
        )

    def _advance_round(self, account: Account, max_us: float, now: float) -> None:
        """Spend about ``max_us`` microseconds on measuring a namespace and evicting its excess."""
        self._now = now
        steps = self._rounds.pop(account, None)
        if steps is None:
            steps = self._run_round(account)

        remaining_us = max_us
        for work_us in steps:
            remaining_us -= work_us
            if remaining_us <= 0:
                self._rounds[account] = steps  # Continue later, after the other namespaces.
                return

    # --- a round ----------------------------------------------------------------------------------

    def _run_round(self, account: Account) -> Steps:
        """Measure a namespace and evict its excess, yielding the microseconds of each step.

        The entries are counted and ranked separately in each of the four areas that store them.
        """
        began_at = self._now
        store_state = self._store_state
        written_bytes = account.written_bytes

        entries = _Entries(self._store, account, clock=lambda: self._now)
        work_us = yield from entries.choose_protection_cutoff()

        areas = _Areas(
            packed=_Ranking(entries.packed, MAX_KEPT_ENTRIES),
            persistent=_Ranking(entries.persistent, MAX_KEPT_ENTRIES),
            shared=_Ranking(entries.shared),
            hot=_Ranking(entries.hot, MAX_KEPT_ENTRIES),
        )
        for area in areas:
            work_us += yield from area.count()
        account.note_count(sum(area.size_bytes for area in areas), written_bytes)

        if self._free_bytes(account) < 0:
            yield from self._evict_excess(account, areas)
            self._last_rounds[account] = _LastRound(began_at, store_state=None)  # Measure again.
        else:
            account.note_over(since=inf)
            self._last_rounds[account] = _LastRound(began_at, store_state)

        # Pause for so long that routine rounds take only MAX_TIME_FRACTION of the time.
        work_s = work_us / 1e6
        self._routine_at = self._now + work_s / MAX_TIME_FRACTION

    def _evict_excess(self, account: Account, areas: _Areas) -> Steps:
        """Bring a namespace below its quota, by evicting first large values and then entries."""
        large_value_bytes = self._parts.room.trim_to_quota(account, self._now)
        room_bytes = account.max_entry_bytes(large_value_bytes)
        if account.entry_bytes <= room_bytes:
            return

        if self._store.ledger_index.is_open:
            lower_areas = [areas.packed, areas.persistent, areas.shared]
            fixed_bytes = 0.0
        else:
            # The persistent entries cannot be evicted now, so the others must leave room for them.
            lower_areas = [areas.packed, areas.shared]
            fixed_bytes = areas.persistent.size_bytes

        target_bytes = room_bytes * (1 - 1 / SLACK_DIVISOR)
        yield from _evict(account, areas.hot, lower_areas, target_bytes, fixed_bytes)

    def _charge_shared_entries(self) -> Iterator[None]:
        """Charge the uncounted upload leases and catalog entries to the quotas of their namespaces.

        They are uncounted if they were stored before the quota was set, or while they were hidden
        as possibly outdated.
        """
        for prefix in SHARED:
            position = 0
            while position != END:
                page = Listing(
                    prefix,
                    self._store.kept_slots,
                    position,
                    metadata_only=False,
                    max_entries=KEYS_PER_PAGE,
                )
                finished_at: list[float] = []  # The callback appends the time when it has read.
                self._walk.read(page, finished_at.append, self._now)

                yield  # Read at most one page in each tick.
                while not finished_at:
                    yield

                self._charge_page(page)
                position = page.end

    def _charge_page(self, page: Listing) -> None:
        """Charge the internal entries of one page of a scan, unless they are counted already."""
        hot_records = [entry.record for _, entry in page.hot]
        for record in (*page.fetched.values(), *hot_records):
            if not isinstance(record, Record):
                continue  # It could not be read.

            account = self._accounts.of(record.key)
            if account is not None and record.key not in account.shared:
                self._accounts.charge((record.key,), (record.value,))


def _evict(
    account: Account, hot: _Ranking, lower: list[_Ranking], max_bytes: float, fixed_bytes: float
) -> Steps:
    """Evict a namespace's entries down to ``max_bytes``, divided among the storage areas.

    Args:
        account: The namespace's account.
        hot: Its entries in the hot tier.
        lower: Its entries in each of the other areas.
        max_bytes: How much may remain.
        fixed_bytes: The size of further entries that cannot be evicted.
    """
    # Protected entries, which are the most valuable ones, get their room first.
    protected_bytes = {area: min(area.protected_bytes, SPARED_SHARE * max_bytes) for area in lower}
    unprotected_room = max_bytes - sum(protected_bytes.values())

    # The hot tier comes next, because it has the newest and most frequently read entries.
    remaining_room = max(unprotected_room - hot.size_bytes - fixed_bytes, 0)

    # Ages cannot be compared between the other areas, so each may claim an equal share of the rest.
    # Going from the smallest to the largest passes on the room that an area does not need.
    smallest_first = sorted(lower, key=lambda area: area.size_bytes - protected_bytes[area])
    for done_count, area in enumerate(smallest_first):
        equal_share = remaining_room / (len(lower) - done_count)
        allowed_bytes = min(area.size_bytes - protected_bytes[area], equal_share)
        remaining_room -= allowed_bytes
        yield from area.shrink(account, protected_bytes[area] + allowed_bytes)

    yield from hot.shrink(account, unprotected_room)


class _Chunk(NamedTuple):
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


class _Ranking:
    """Measures a namespace's entries in one area, and evicts those of the lowest rank.

    Ranks, such as the times of last use, are comparable only within one area.

    Args:
        chunks: Starts a pass over the entries.
        max_saved_entries: With at most this many entries, eviction reuses the chunks of the count
            instead of making a second pass. Their ``evict`` must then spare entries that were
            written since.
    """

    def __init__(self, chunks: Callable[[], Iterator[_Chunk]], max_saved_entries: int = 0) -> None:
        self._chunks = chunks
        self._max_saved_entries = max_saved_entries
        self._saved_chunks = list[_Chunk]()
        self._sample: list[tuple[int, float]] = []  # the rank and the size of some entries
        self.size_bytes = 0.0
        self.protected_bytes = 0.0

    def count(self) -> Generator[float, None, float]:
        """Sum the entries' sizes, and sample their ranks to choose a cutoff later.

        This yields the estimated microseconds of work after each batch, and returns their total.
        """
        entry_count = 0
        total_work_us = 0.0
        sample_stride = 1  # One of every so many entries is sampled.

        for chunk in self._chunks():
            # Continue the stride where the previous chunk has left it.
            sampled = slice(-entry_count % sample_stride, None, sample_stride)
            self._sample += zip(chunk.ranks[sampled], chunk.sizes[sampled], strict=True)
            if len(self._sample) > MAX_SAMPLE:
                self._sample = self._sample[::2]
                sample_stride *= 2

            self.size_bytes += sum(chunk.sizes)
            # Hot path: sums the sizes of the entries whose rank is at least _PROTECTED_RANK.
            self.protected_bytes += sum(
                compress(chunk.sizes, map(_PROTECTED_RANK.__le__, chunk.ranks))
            )

            entry_count += len(chunk.ranks)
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
                was_alive = evict(ranks[index], handles[index])
                account.note_evicted(count=1 if was_alive else 0, entry_bytes=sizes[index])

                self.size_bytes -= sizes[index]
                if self.size_bytes <= max_bytes:
                    return

            yield work_us + LOOKUP_US * len(victims)

    def estimate_cutoff(self, max_bytes: float) -> float:
        """Estimate the rank up to which entries must be evicted so that ``max_bytes`` remain.

        The result is -inf if all entries fit.
        """
        if self.size_bytes <= max_bytes:
            return -inf

        sample = sorted(self._sample)
        ranks = [rank for rank, _ in sample]
        cumulative_bytes = list(accumulate(size_bytes for _, size_bytes in sample))
        excess_share = 1 - max_bytes / self.size_bytes
        excess_in_sample = excess_share * cumulative_bytes[-1]

        for rank, bytes_up_to_rank in zip(ranks, cumulative_bytes, strict=True):
            if bytes_up_to_rank > excess_in_sample:
                return rank
        return inf


class _Areas(NamedTuple):
    """A namespace's entries in each storage area, in the order in which they are counted.

    The hot tier comes last, so that an entry that is demoted meanwhile is not counted twice.
    """

    packed: _Ranking
    persistent: _Ranking
    shared: _Ranking
    hot: _Ranking


class _Entries:
    """Lists one namespace's entries, including internal ones, as candidates for eviction.

    Each entry is listed by exactly one of `hot`, `shared`, `packed` and `persistent`.
    """

    def __init__(self, store: EntryStore, account: Account, clock: Callable[[], float]) -> None:
        self._store = store
        self._account = account
        self._clock = clock

        # The namespace's keys have several prefixes. The first is that of the user's own keys.
        own_prefixes = Space(account.name).all_prefixes()
        self._hash_ranges = [store.hashes.hash_range_of(prefix) for prefix in own_prefixes]
        scope = scope_prefix(account.name).encode()
        shared_prefixes = [prefix + scope for prefix in SHARED]
        self._key_prefixes = (*own_prefixes, *shared_prefixes)
        self._user_prefix = self._key_prefixes[0]
        self._user_hashes = self._hash_ranges[0]

        large_value_bytes = store.parts.bytes_by_namespace[account.name]
        max_entry_bytes = account.max_entry_bytes(large_value_bytes)
        self._is_full = account.entry_bytes + account.written_bytes > max_entry_bytes
        self._room_bytes = max(max_entry_bytes, 0) * (1 - 1 / SLACK_DIVISOR)

        self._is_hot_counted = False
        self._expired_bytes = 0.0
        self._last_row = store.ledger_index.last_row
        self._protected_above = inf  # ledger rows with a higher `_retention_score` are evicted last

    def choose_protection_cutoff(self) -> Generator[float, None, float]:
        """Choose the score above which a namespace's persistent entries are evicted last.

        The score (`_retention_score`) favors recent entries that save much computing time. The
        cutoff is set so that the protected entries fill at most SPARED_SHARE of the namespace's
        room.

        Returns:
            The work done, in estimated microseconds.
        """
        has_valuable_entries = bool(self._store.budget.ranking.rows.valuable)
        if not has_valuable_entries:
            self._account.note_valuable(0.0)
            return 0.0

        valuable_entries = _Ranking(self._list_valuable)
        work_us = yield from valuable_entries.count()
        self._account.note_valuable(valuable_entries.size_bytes)

        if valuable_entries.size_bytes > 0:
            max_protected_bytes = SPARED_SHARE * self._room_bytes
            self._protected_above = valuable_entries.estimate_cutoff(max_protected_bytes)
        return work_us

    def _list_valuable(self) -> Iterator[_Chunk]:
        """Yield the scores and sizes of the namespace's valuable ledger rows, a leaf at a time.

        The tokens of tags are left out: they would all qualify, whether their tags are in use or
        not.
        """
        ledger_index = self._store.ledger_index
        for slot in list(ledger_index.index.leaves):
            for leaf in list(ledger_index.index.leaves.get(slot, [])):
                # The index may have dropped this leaf since the last step.
                rows = []
                if leaf in ledger_index.index.leaves.get(slot, ()):
                    rows = ledger_index.index.unexpired(leaf, [self._user_hashes], self._clock())

                scores: list[int] = []
                sizes: list[float] = []
                for row_number, _key_hash, size_class in rows:
                    score = self._retention_score(slot << ROW_BITS | row_number)
                    if score is not None:
                        scores.append(score)
                        sizes.append(_CHARGED_BYTES[size_class])

                work_us = LOOKUP_US + WORTH_US * len(rows)
                yield _Chunk(scores, sizes, handles=(), evict=self._forget, work_us=work_us)

    def _retention_score(self, row_id: int) -> int | None:
        """Score how much a persistent entry deserves to be kept when its namespace is over quota.

        The score is the logarithm of the computing time that the entry saves per byte, divided by
        its age.

        Returns:
            None unless the entry is valuable.
        """
        # A band is that saved time on a logarithmic scale.
        band = band_in(self._store.ledger_index.worths.get(row_id))
        if not is_valuable(band):
            return None

        # Rows are numbered as they are written, so the age is the number of later writes.
        row_number = row_id & ROW_MASK
        age = max(self._last_row - row_number, 1)
        log2_worth = band / BANDS_AN_OCTAVE
        return round(_SCORE_PER_DOUBLING * (log2_worth - log2(age)))

    @property
    def _protects_any(self) -> bool:
        return self._protected_above < inf

    def _is_protected_row(self, row_id: int) -> bool:
        """Return whether a persistent entry is valuable enough to be evicted last."""
        score = self._retention_score(row_id)
        return score is not None and score > self._protected_above

    def _is_protected_in_hot(self, key: bytes, flags: int, value: bytes) -> bool:
        """Return whether this hot entry is to be evicted only after all ordinary entries."""
        if pinned_for(key, flags, value):
            return True

        # Otherwise only a user's persistent value can be protected, if it is valuable enough.
        if not (self._protects_any and flags & PERSISTENT and key.startswith(self._user_prefix)):
            return False

        row = self._store.ledger_index.find(key, slot_of(key))
        if row is None:
            return False
        row_id, _expires = row
        return self._is_protected_row(row_id)

    def hot(self) -> Iterator[_Chunk]:
        """Yield the namespace's entries in the hot tier, to evict the least recently used first."""
        store = self._store
        hot = store.hot
        prefixes = self._key_prefixes
        is_first_pass = not self._is_hot_counted
        self._is_hot_counted = True

        for start in range(0, len(hot.policy.keys), BATCH_KEYS):
            batch = hot.policy.keys[start : start + BATCH_KEYS]
            keys = [key for key in batch if key.startswith(prefixes)]

            # Leave out the expired and hidden entries, whose position is 0.
            positions = store.visible_positions(keys, slots_of(keys), self._clock())
            keys = list(compress(keys, positions))
            positions = [position for position in positions if position]

            store.accounts.cover(len(hot.values))
            if is_first_pass:
                self._note_recent_reads(positions)
            yield self._make_hot_chunk(keys, positions)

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

    def _make_hot_chunk(self, keys: list[bytes], positions: list[int]) -> _Chunk:
        """Rank a batch of hot entries by their last use, with the protected ones last."""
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

        filtering_us = BATCH_KEYS / 10
        us_per_entry = KEY_US + LOOKUP_US if self._protects_any else KEY_US
        work_us = filtering_us + us_per_entry * len(keys)
        return _Chunk(ranks, sizes, handles=keys, evict=self._evict_hot, work_us=work_us)

    def _evict_hot(self, rank: int, key: bytes) -> bool:
        """Evict an entry of the hot tier to enforce a quota, and return whether that happened.

        ``rank`` holds the entry's time of last use when it was chosen. An entry that has since been
        rewritten or moved to a lower tier is kept.
        """
        position = self._store.directory.positions[slot_of(key)].get(key, 0)
        if position <= 0:
            return False  # It is no longer in the hot tier.

        used_at_when_chosen = rank % _PROTECTED_RANK  # without the bonus of a protected entry
        if self._store.accounts.used_at[position] != used_at_when_chosen:
            return False

        return self._forget(rank, key)

    def shared(self) -> Iterator[_Chunk]:
        """Yield the namespace's upload leases and catalog entries that have left the hot tier.

        They are evicted oldest first.
        """
        sizes_by_key = self._account.shared
        all_keys = list(sizes_by_key)

        for start in range(0, len(all_keys), KEYS_PER_PAGE):
            # Some keys may have been removed since the last step.
            batch = [key for key in all_keys[start : start + KEYS_PER_PAGE] if key in sizes_by_key]
            keys = self._select_shared_below_hot(batch)
            yield _Chunk(
                ranks=range(start, start + len(keys)),
                sizes=[sizes_by_key[key] for key in keys],
                handles=keys,
                evict=self._forget,
                work_us=LOOKUP_US * len(batch),
            )

    def _select_shared_below_hot(self, keys: list[bytes]) -> list[bytes]:
        """Return those of these internal keys that are in the warm tier or on disk.

        On the way, remove expired entries, and stop charging for entries that no longer exist.
        """
        store = self._store
        sizes_by_key = self._account.shared

        keys_below_hot = []
        for key, slot in zip(keys, slots_of(keys), strict=True):
            if store.has_expired_entry(key, slot, self._clock()):
                if not self._may_keep_expired(sizes_by_key[key]):
                    store.forget(key, slot)
                    del sizes_by_key[key]
                continue

            tier_index = store.tier_of(key, slot, self._clock())
            if tier_index in (WARM, COLD):
                keys_below_hot.append(key)
            elif tier_index != HOT:
                del sizes_by_key[key]

        return keys_below_hot

    def _forget(self, rank: int, key: bytes) -> bool:
        """Evict an entry by its key, whatever its rank, and return True."""
        slot = slot_of(key)
        self._store.ledger_index.forget_paced(key, slot)
        self._store.forget(key, slot)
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

        return self._list_indexed(lambda: packed.index, evict)

    def persistent(self) -> Iterator[_Chunk]:
        """Yield the namespace's persistent entries that are only on disk, as eviction candidates.

        The oldest are evicted first, apart from those that are protected. They count toward the
        quota only while the disk accepts writes.
        """
        if not self._store.is_disk_writable:
            return iter(())

        ledger_index = self._store.ledger_index

        def evict(slot: int, rank: int, key_hash: int) -> bool:
            if not ledger_index.is_open:
                return False

            # The rank is the row number, plus _PROTECTED_RANK if the entry is protected.
            row_number = rank % _PROTECTED_RANK
            address = address_of(slot << ROW_BITS | row_number)
            # The row is only hidden until the disk has removed it, so no crash brings it back.
            return ledger_index.discard_paced(slot, address, range(key_hash, key_hash + 1))

        return self._list_indexed(lambda: ledger_index.index, evict)

    def _list_indexed(
        self, get_index: Callable[[], PackedIndex], evict: _EvictIndexed
    ) -> Iterator[_Chunk]:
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
                    yield _Chunk(
                        ranks=(), sizes=(), handles=(), evict=self._forget, work_us=LOOKUP_US
                    )

    def _make_leaf_chunk(
        self, index: PackedIndex, slot: int, leaf: Leaf, evict: _EvictIndexed
    ) -> _Chunk:
        """Remove the namespace's expired entries from a leaf of an index, and list the others.

        An entry's address serves as its rank, so the oldest entries are evicted first.
        """
        expired_entries = index.expired(leaf, self._hash_ranges, self._clock())
        for address, key_hash, size_class in expired_entries:
            if not self._may_keep_expired(_CHARGED_BYTES[size_class]):
                evict(slot, address, key_hash)

        entries = index.unexpired(leaf, self._hash_ranges, self._clock())
        us_per_entry = ENTRY_US
        if index is self._store.ledger_index.index:
            entries = self._rank_persistent(slot, entries)
            if self._protects_any:
                us_per_entry += WORTH_US

        # Hot path: `zip` turns the list of entries into one sequence for each field.
        ranks, key_hashes, size_classes = zip(*entries, strict=True) if entries else ((), (), ())
        return _Chunk(
            ranks=ranks,
            sizes=[_CHARGED_BYTES[size_class] for size_class in size_classes],
            handles=key_hashes,
            evict=partial(evict, slot),
            work_us=LOOKUP_US * (1 + len(expired_entries)) + us_per_entry * len(entries),
        )

    def _rank_persistent(self, slot: int, rows: list[_IndexEntry]) -> list[_IndexEntry]:
        """Prepare persistent entries for eviction, by replacing their row numbers with ranks.

        Entries that are also in the hot tier are left out, because they are counted there.
        """
        is_copied_to_hot = self._store.ledger_index.is_copied
        protects_any = self._protects_any
        first_row_id = slot << ROW_BITS

        entries = []
        for row_number, key_hash, size_class in rows:
            row_id = first_row_id | row_number
            if is_copied_to_hot(row_id):
                continue

            rank = row_number
            if protects_any and key_hash in self._user_hashes and self._is_protected_row(row_id):
                rank += _PROTECTED_RANK
            entries.append((rank, key_hash, size_class))

        return entries

    def _may_keep_expired(self, size_bytes: float) -> bool:
        """Count an expired entry's size, and return whether the entry may stay stored for now.

        Expired entries do not count toward the quota, but persistent and replicated ones are kept
        for GRACE_S. Each pass over a namespace leaves only ``slack_bytes`` of them, or a flood of
        writes with short TTLs would fill the disk.
        """
        self._expired_bytes += size_bytes
        return self._expired_bytes <= self._account.slack_bytes
