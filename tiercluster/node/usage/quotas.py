"""Enforces namespace quotas in rounds, each of which measures a namespace and evicts its excess.

Each node enforces its own share of a quota, in small steps. A namespace is *charged* for its
entries in four *areas*: the hot tier, compressed blocks, the ledger, and the internal namespaces
that all users share.

In each area, the entries of the lowest rank go first.

    writes add up --> a round: count --above the share--> evict large values, and then entries
                                '--a sample of the ranks--> the rank up to which entries go

The oldest entries go first, but the most valuable persistent ones are protected, in up to four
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
        self._accounts = store.accounts  # the limit and the usage of each namespace with a quota
        self._now = 0.0

        # Each round is a generator of small steps. The first in the dict gets the next step.
        self._rounds_in_progress: dict[Account, Steps] = {}
        self._last_rounds: dict[Account, _LastRound] = {}
        self._next_routine_round_at = 0.0  # for a namespace that seems to be within its quota

        # A background scan finds internal entries that are not counted against any quota yet. It is
        # repeated when the store's epoch changes, as it does when slots move.
        self._internal_scan: Iterator[None] = iter(())
        self._scanned_epoch: int | None = None

    def use_map(self) -> None:
        """Recompute from the tier map how much of each namespace's quota this node may use.

        A quota is for the whole cluster. A node that stores a third of the slots gets a third of
        it. Call this after the store has learned its slots from the same map.
        """
        limits = dict(self._view.map.quotas)
        if not limits and not self._accounts:
            return

        # Forget the namespaces whose quota was removed.
        for account in list(self._accounts.values()):
            if account.name not in limits:
                del self._accounts[account.name]
                del self._last_rounds[account]
                self._rounds_in_progress.pop(account, None)

        # A node without slots may still store files of large values in place of another node, so
        # its share must not be 0.
        slot_count = len(self._store.kept_slots)
        slot_share = slot_count / SLOTS if slot_count else 1
        large_value_factor = self._compute_part_factor(slot_share)

        # Set this node's share of each quota.
        for name, limit_bytes in limits.items():
            if name not in self._accounts:
                self._accounts[name] = Account(name)
                # Have the store scanned again, for this namespace's internal entries.
                self._scanned_epoch = None

            account = self._accounts[name]
            share_bytes = int(limit_bytes * slot_share)
            new_limits = (limit_bytes, share_bytes, large_value_factor)
            has_changed = account.resize(new_limits, self._view.applied_at)
            if has_changed:
                # Abandon any round that uses the old limits, and make a new one due at once.
                self._rounds_in_progress.pop(account, None)
                self._last_rounds[account] = _LastRound(began_at=-inf, store_state=None)
                self._next_routine_round_at = 0.0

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
        return bool(self._rounds_in_progress or self._accounts_over_quota(SLACKS_BEFORE_ROUND))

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
        """Do one small step of measuring and evicting, for the namespace that needs it most."""
        if not (self._accounts and self._store.holds_slots):
            return

        self._now = now

        # Take one step of charging internal entries, starting again when slots have changed.
        store = self._store
        are_all_entries_visible = not store.unchecked and not store.ledger_index.unloaded_slots
        if are_all_entries_visible and self._scanned_epoch != store.epoch:
            self._internal_scan = self._charge_internal_entries()
            self._scanned_epoch = store.epoch
        next(self._internal_scan, None)

        # Pause while the disk has enough deletes to catch up on, unless a namespace is growing
        # faster than it is being evicted.
        if self._store.ledger_index.has_max_queued_deletes:
            is_urgent = self.is_ready(now)
            if not is_urgent:
                return

        # Start a round for each namespace that recent writes may have pushed over its quota.
        for account in self._accounts_over_quota(SLACKS_BEFORE_ROUND):
            if account not in self._rounds_in_progress:
                self._rounds_in_progress[account] = self._run_round(account)

        # Continue a round in progress. If there is none, measure a namespace whose turn it is.
        if self._rounds_in_progress:
            waiting_accounts = list(self._rounds_in_progress)
        else:
            waiting_accounts = self._accounts_due_for_routine_round(now)

        if waiting_accounts:
            self._advance_round(waiting_accounts[0], WORK_PER_TURN_US, now)

    def _accounts_due_for_routine_round(self, now: float) -> list[Account]:
        """Return the namespaces whose size is due to be measured again, longest waiting first."""
        if now < self._next_routine_round_at:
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
        steps = self._rounds_in_progress.pop(account, None)
        if steps is None:
            steps = self._run_round(account)

        remaining_us = max_us
        for work_us in steps:
            remaining_us -= work_us
            if remaining_us <= 0:
                # Continue later. The round is now last in the dict, so the others go first.
                self._rounds_in_progress[account] = steps
                return

    # --- a round ----------------------------------------------------------------------------------

    def _run_round(self, account: Account) -> Steps:
        """Measure a namespace and evict its excess, yielding the microseconds of each step."""
        # Clients keep writing between the steps, so take a snapshot first.
        began_at = self._now
        store_state = self._store_state  # While this stays the same, no new round is needed.
        written_bytes = account.written_bytes  # Later writes may be missed by this measurement.

        # Choose the valuable entries that are to be evicted last.
        entries = NamespaceEntries(self._store, account, clock=lambda: self._now)
        work_us = yield from entries.choose_protection_cutoff()

        # Measure the entries in each of the places (areas) that store them.
        areas = _Areas(
            packed=AreaRanking(entries.packed, MAX_KEPT_ENTRIES),  # in compressed blocks
            persistent=AreaRanking(entries.persistent, MAX_KEPT_ENTRIES),  # in the database
            shared=AreaRanking(entries.shared),  # in internal namespaces
            hot=AreaRanking(entries.hot, MAX_KEPT_ENTRIES),  # in memory
        )
        for area in areas:
            work_us += yield from area.count()
        account.note_count(sum(area.size_bytes for area in areas), written_bytes)

        is_over_quota = self._free_bytes(account) < 0
        if is_over_quota:
            yield from self._evict_excess(account, areas)
            # Without a saved state, the namespace counts as changed and is measured again.
            self._last_rounds[account] = _LastRound(began_at, store_state=None)
        else:
            account.note_over(since=inf)  # Infinity means that it is not over its quota.
            self._last_rounds[account] = _LastRound(began_at, store_state)

        # Pause for so long that routine rounds take only MAX_TIME_FRACTION of the time.
        work_s = work_us / 1e6
        self._next_routine_round_at = self._now + work_s / MAX_TIME_FRACTION

    def _evict_excess(self, account: Account, areas: _Areas) -> Steps:
        """Bring a namespace below its quota, by evicting first large values and then entries."""
        large_value_bytes = self._parts.room.trim_to_quota(account, self._now)
        room_bytes = account.max_entry_bytes(large_value_bytes)  # what the large values leave
        if account.entry_bytes <= room_bytes:
            return

        can_evict_persistent = self._store.ledger_index.is_open  # Their database must be usable.
        if can_evict_persistent:
            other_areas = [areas.packed, areas.persistent, areas.shared]
            unevictable_bytes = 0.0
        else:
            other_areas = [areas.packed, areas.shared]
            unevictable_bytes = areas.persistent.size_bytes

        # Go a little below the limit, so that the next few writes need no eviction.
        target_bytes = room_bytes * (1 - 1 / SLACK_DIVISOR)

        # Divide that room among the areas, and shrink each to fit.
        # 1. The most valuable (protected) entries get their room first, up to a limit.
        max_protected_bytes = PROTECTED_SHARE * target_bytes
        protected_bytes = {
            area: min(area.protected_bytes, max_protected_bytes) for area in other_areas
        }
        unprotected_room = target_bytes - sum(protected_bytes.values())

        # 2. The entries in memory come next, because they are the newest and most frequently read.
        remaining_room = max(unprotected_room - areas.hot.size_bytes - unevictable_bytes, 0)

        # 3. The ordinary entries of the other areas share the rest.
        unprotected_bytes = {area: area.size_bytes - protected_bytes[area] for area in other_areas}
        for area, allowed_bytes in _share_equally(remaining_room, unprotected_bytes).items():
            yield from area.shrink(account, protected_bytes[area] + allowed_bytes)

        yield from areas.hot.shrink(account, unprotected_room)

    def _charge_internal_entries(self) -> Iterator[None]:
        """Scan the store for internal entries that are not counted against any quota yet.

        These are leases of uploads, and the catalog's records of cached functions. They are
        normally counted when they are written. But they may be older than the quota, or may have
        been hidden for a time as possibly outdated.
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
                # The page is filled in the background. The callback then appends the time.
                finished_at: list[float] = []
                self._walk.read(page, finished_at.append, self._now)

                yield  # Read at most one page in each tick.
                while not finished_at:
                    yield

                self._charge_page(page)
                position = page.end

    def _charge_page(self, page: Listing) -> None:
        """Charge the internal entries of one page of a scan, unless they are counted already."""
        hot_records = [entry.record for _, entry in page.hot_entries_with_slots()]
        for record in (*page.fetched.values(), *hot_records):
            if not isinstance(record, Record):
                continue  # It could not be read.

            account = self._accounts.of(record.key)
            if account is not None and record.key not in account.shared:
                self._accounts.charge((record.key,), (record.value,))


def _share_equally(
    room_bytes: float, wanted_bytes: dict[AreaRanking, float]
) -> dict[AreaRanking, float]:
    """Divide room equally among storage areas, but give none more than it wants.

    For example, areas that want 1, 8 and 9 bytes get 1, 4 and 4 out of 9. The shares are equal
    because the ages of entries in different areas cannot be compared.
    """
    shares = {}
    areas_left = len(wanted_bytes)

    # The smallest goes first, so that the room that it does not need passes to the larger ones.
    for area in sorted(wanted_bytes, key=lambda area: wanted_bytes[area]):
        shares[area] = min(wanted_bytes[area], room_bytes / areas_left)
        room_bytes -= shares[area]
        areas_left -= 1
    return shares


class _Areas(NamedTuple):
    """A namespace's entries in each storage area, in the order in which they are counted.

    The hot tier comes last, so that an entry that is demoted meanwhile is not counted twice.
    """

    packed: AreaRanking
    persistent: AreaRanking
    shared: AreaRanking
    hot: AreaRanking
