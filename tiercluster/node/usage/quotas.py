"""Enforces namespace quotas, by evicting the entries that exceed this node's share of each.

A *round* is one pass, in small steps, that measures a namespace and evicts its excess. A namespace
is *charged* for its entries in four *areas*: the hot tier, compressed blocks, the ledger, and the
internal namespaces that all users share.

In each area, the entries of the lowest *rank* go first.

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

from collections.abc import Iterator, Sequence
from math import inf
from typing import NamedTuple

from tiercluster.cluster.large.placement import takes_parts
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.cluster.protocol.usage import Usage
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.tier_index import HOT
from tiercluster.node.store.entries.accounts import (
    PROTECTED_SHARE,
    SLACK_DIVISOR,
    Account,
)
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.walk import END_OF_SCAN, Listing, Walk
from tiercluster.node.store.parts.service import PartService
from tiercluster.node.store.tables.key_hashes import SHARED_PREFIXES

from .candidates import KEYS_PER_PAGE, AreaRanking, NamespaceEntries
from .census import WORK_PER_TURN_US, Steps

MAX_KEPT_ENTRIES = 50_000  # of one kind, from the count to the eviction; more are looked up again
MAX_WORK_PER_WRITE_US = 10_000  # that one write may have to do
MIN_ROUND_INTERVAL_S = 1.0  # at least, between two routine rounds of one namespace
MAX_TIME_FRACTION = 0.02  # that all routine rounds together may take
# How far writes may exceed a quota, in multiples of `Account.slack_bytes`.
SLACKS_BEFORE_ROUND = 1
SLACKS_BEFORE_REFUSAL = 2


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

        # A node without slots may still be asked to store files of large values in place of another
        # node, so it must not get a limit of 0.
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
        """Create or update the account of a namespace. If its limits change, measure it again.

        ``limit_bytes`` is the quota for the whole cluster, and ``slot_share`` the fraction of the
        slots that this node stores. ``part_factor`` scales that share for the files of large
        values.
        """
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

        # Pause while the disk's next commit has no room for more deletes, unless a namespace is
        # growing faster than it is being evicted.
        if self._store.ledger_index.has_max_queued_deletes and not self.is_ready(now):
            return

        for account in self._accounts_over_quota(SLACKS_BEFORE_ROUND):
            if account not in self._rounds:
                self._rounds[account] = self._run_round(account)

        if self._rounds:
            waiting_accounts = list(self._rounds)
        else:
            waiting_accounts = self._accounts_due_for_routine_round(now)

        if waiting_accounts:
            self._advance_round(waiting_accounts[0], WORK_PER_TURN_US, now)

    def _advance_shared_listing(self) -> None:
        """Take one step of charging internal entries, starting again when slots have changed."""
        store = self._store
        are_all_entries_visible = not store.unchecked and not store.ledger_index.unloaded_slots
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
            is_old_enough = now >= last_round.began_at + MIN_ROUND_INTERVAL_S
            may_have_changed = bool(account.written_bytes) or last_round.store_state != store_state
            if is_old_enough and may_have_changed:
                due_accounts.append(account)

        return sorted(due_accounts, key=lambda account: self._last_rounds[account].began_at)

    @property
    def _store_state(self) -> _StoreState:
        """A summary of the store, by which to tell whether it has changed since the last round."""
        store = self._store
        return _StoreState(
            entry_count=store.entry_count,
            hot_count=store.count(HOT),
            part_changes=store.parts.change_count,
            map_version=self._view.version,
            unchecked_slot_count=len(store.unchecked),
            unloaded_slot_count=len(store.ledger_index.unloaded_slots),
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

        entries = NamespaceEntries(self._store, account, clock=lambda: self._now)
        work_us = yield from entries.choose_protection_cutoff()

        areas = _Areas(
            packed=AreaRanking(entries.packed, MAX_KEPT_ENTRIES),
            persistent=AreaRanking(entries.persistent, MAX_KEPT_ENTRIES),
            shared=AreaRanking(entries.shared),
            hot=AreaRanking(entries.hot, MAX_KEPT_ENTRIES),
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
        for prefix in SHARED_PREFIXES:
            position = 0
            while position != END_OF_SCAN:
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
    account: Account,
    hot: AreaRanking,
    lower: list[AreaRanking],
    max_bytes: float,
    fixed_bytes: float,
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
    protected_bytes = {
        area: min(area.protected_bytes, PROTECTED_SHARE * max_bytes) for area in lower
    }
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


class _Areas(NamedTuple):
    """A namespace's entries in each storage area, in the order in which they are counted.

    The hot tier comes last, so that an entry that is demoted meanwhile is not counted twice.
    """

    packed: AreaRanking
    persistent: AreaRanking
    shared: AreaRanking
    hot: AreaRanking
