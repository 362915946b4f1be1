"""Frees disk space for a new part (file) of a large value, by evicting other values.

Parts share the disk with the ledger, whose rows are the persistent entries, and with the log of all
other entries.

The space comes from these sources, in this order:

1. Dead values: first those that are known, and then those that the collector finds at once.
2. The log's dead bytes, and what the log has beyond its share (`DiskBudget.log_share`).
3. Extra copies, unless values of lower worth can go (`extra_copies.py`).
4. Live values and ledger rows, by their ranks. The other nodes are told of the evicted values, and
   drop their own parts, unless they have room to spare (`DiskBudget.should_also_evict`).

A value that is being written is spared, unless there is no other way and its writer has reserved
more space than the one that asks (`node/access/shares.py`).

Before all that, a namespace with a quota makes room within its share, from its own values.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import takewhile
from math import inf
from operator import attrgetter
from typing import Final

from tiercluster.cluster.large.placement import slot_of_part
from tiercluster.cluster.protocol.messages import (
    MAX_FOUND_PARTS,
    DropValues,
    Evicts,
    Kind,
    PartState,
)
from tiercluster.node.access.shares import holding_more, may_take
from tiercluster.node.common.effects import Outbox, ToPeer
from tiercluster.node.common.map_view import MapView
from tiercluster.node.store.entries.accounts import Account
from tiercluster.node.store.entries.entry_store import EPOCH_NOT_KEPT, EntryStore
from tiercluster.node.store.extra_copies import ExtraCopies
from tiercluster.node.store.second_copies import is_new
from tiercluster.node.store.tiers.cold import RESEND_VALUE, ReportedLimit, highest_evicted
from tiercluster.operations.parts import Part
from tiercluster.operations.ranking import HUGE_SHARE, LAST, WORTH_FACTOR, Rank
from tiercluster.tiermap import Loss

from .collector import Collector
from .part_table import LargeValue, disk_bytes_of
from .replicator import Replicator

MAX_COLLECTION_WAIT_S = 0.5  # the longest that a writer waits for the collector
MAX_LOADING_WAIT_S = 5.0  # and before that, for the ledger to be read back
WRITER_POLL_INTERVAL_S = 1.0  # a writer that waits for room asks again within this time
MAX_WAITING = 1024  # parts
# Ranking a namespace's values is slow, so a quota evicts at least this fraction (1 / n) at once.
EVICTION_BATCH_DIVISOR = 64

# Takes the place of a part in a request for room, when no part is waiting but the disk is too full.
_OVERFULL_DISK: Final = None


@dataclass(kw_only=True, eq=False, repr=False)
class Room:
    """Decides whether a part fits on the disk, and evicts for it.

    Args:
        may_have_parts_to_send: Tells whether parts may still have to be sent to other nodes.
    """

    view: MapView
    store: EntryStore
    collector: Collector
    outbox: Outbox
    may_have_parts_to_send: Callable[[], bool]
    extras: ExtraCopies

    def __post_init__(self) -> None:
        self._table = self.store.parts
        self._budget = self.store.budget
        # For each part that waits for room, the times of its first and its last request.
        self._requests_for_room = OrderedDict[Part | None, tuple[float, float]]()
        self._reserved_until = 0.0  # until when space stays set aside for a waiting writer
        self._last_loading_wait_at = 0.0  # when a wait for the ledger to load was last needed
        self._used_bytes_at_last_tick = 0  # the size of the tier at the last tick
        self._is_loan_ending = False

    @property
    def is_busy(self) -> bool:
        """Whether something is waiting for disk space to be freed.

        It is also True as soon as the disk has outgrown its limit, so that garbage collection
        begins at once.
        """
        budget = self._budget
        has_grown = budget.used_bytes > self._used_bytes_at_last_tick
        if self._table.values and has_grown and budget.used_bytes > budget.limit:
            return True
        return bool(budget.requested_bytes) or _OVERFULL_DISK in self._requests_for_room

    def make_room(
        self, value: LargeValue, part: Part, eviction_limit: int, now: float
    ) -> PartState:
        """Make room on the disk for a new part of ``value``.

        ``eviction_limit`` is an `Evicts`, which says how valuable the evicted values may be.

        Returns:
            READY if the part fits now, BUSY if its writer should ask again, or else why it is
            refused.
        """
        budget = self._budget
        needed_bytes = disk_bytes_of(part)
        budget.grow_to_fit(more_bytes=needed_bytes)

        # The space that existing files and the ledger may take, once this part is added.
        new_value_bytes = value.size_bytes + needed_bytes
        room_bytes = budget.max_ranked_bytes(new_value_bytes) - needed_bytes
        min_ledger_bytes = min(budget.ledger_bytes, budget.min_reserve_bytes)
        if value.size_bytes > room_bytes - min_ledger_bytes:
            return PartState.NO_ROOM  # the value would not fit even if it were the only one

        # The file of a discarded ledger takes space until the cluster has agreed to its removal.
        old_ledger = self.store.ledger_index.discarded_rows
        if old_ledger:
            total_bytes = budget.used_bytes + old_ledger.leftover_bytes + needed_bytes
            if total_bytes > budget.limit:
                return PartState.BUSY

        # Evict within the namespace's quota first, and then from the disk as a whole.
        account = self.store.accounts.get(value.namespace)
        if account:
            refusal = self._make_room_in_quota(account, value, part, eviction_limit, now)
            if refusal is not None:
                return refusal

        # Garbage goes first, then the copies that are stored only for absent nodes, and only then
        # live values.
        max_file_bytes = room_bytes - budget.ledger_bytes
        fits_without_dead_values = self._remove_dead_values(max_file_bytes)
        if not fits_without_dead_values:
            is_collection_over = self._poll_garbage_collection(part, now)
            if not is_collection_over:
                return PartState.BUSY

            self.extras.evict_to_make_room(needed_bytes)
            if self.extras.has_pending_evictions:  # the next commit will free some space
                return PartState.BUSY

        if budget.part_bytes > max_file_bytes:
            refusal = self._evict_for(value, needed_bytes, max_file_bytes, eviction_limit, now)
            if refusal is not None:
                return refusal

        do_files_fit = budget.part_bytes <= max_file_bytes
        does_everything_fit = budget.used_bytes + needed_bytes <= budget.limit
        if do_files_fit and does_everything_fit:
            self._requests_for_room.pop(part, None)
            self._withdraw_space_request()
            return PartState.READY

        # The other data on the disk (the ledger or the log) must shrink first.
        budget.request_space(needed_bytes, value_bytes=value.size_bytes + needed_bytes)
        self._reserved_until = now + WRITER_POLL_INTERVAL_S
        return PartState.BUSY

    def _withdraw_space_request(self) -> None:
        """Tell the disk's budget to stop setting space aside for a waiting writer."""
        self._budget.request_space(size_bytes=0, value_bytes=0)

    def tick(self, now: float) -> None:
        """Evict large values if their files now take more disk space than is left for them.

        That happens when the other kinds of data on the disk grow, or the disk's limit falls.
        """
        budget = self._budget
        self._used_bytes_at_last_tick = budget.used_bytes
        if now >= self._reserved_until:  # no writer has asked for space lately
            self._withdraw_space_request()

        if budget.is_stopping:
            # The node is saving its memory to the disk, so free the space of all dead values.
            self._remove_dead_values(max_bytes=0)

        max_file_bytes = budget.max_kept_bytes() - budget.ledger_bytes
        fits_without_dead_values = self._remove_dead_values(max_file_bytes)
        if fits_without_dead_values or not self._table.values:
            self._requests_for_room.pop(_OVERFULL_DISK, None)
            return

        # Unless it is urgent, let the collector look for more dead values first.
        is_urgent = budget.is_short_of_space or self.store.is_frozen_for_shutdown
        if not is_urgent:
            is_collection_over = self._poll_garbage_collection(_OVERFULL_DISK, now)
            if not is_collection_over:
                return

        # Evict extra copies, and then live values.
        self.extras.evict_to_make_room()
        excess_bytes = budget.part_bytes - max_file_bytes
        if self.extras.has_pending_evictions or excess_bytes <= 0:
            return

        # Spare the values that are worth more than the ledger's least valuable row. If that leaves
        # the disk too full, the ledger evicts rows instead.
        candidates = self._table.choose_victims(excess_bytes, now)
        victims = self._take_ranked_below(self._lowest_row_rank, candidates)
        self._evict_and_announce(victims, now)

    @property
    def _lowest_row_rank(self) -> Rank:
        """The rank of the next ledger row to evict; LAST if none may go.

        A disk that is out of service evicts rows only if its file system is full.
        """
        may_evict = self.store.ledger_index.is_open or self._budget.excess_bytes > 0
        return self._budget.lowest_row if may_evict else LAST

    @staticmethod
    def _take_ranked_below(rank: Rank, values: list[LargeValue]) -> list[LargeValue]:
        """Return the leading values that are to be evicted before something of this rank."""
        return list(takewhile(lambda value: value.rank < rank, values))

    def allow_growth_to(self, max_bytes: int) -> None:
        """Let the disk tier temporarily grow to ``max_bytes``, or end that allowance with 0.

        The supervisor ends the allowance as soon as the small entries have moved to other nodes. If
        parts still need the extra space then, it lasts until they have moved too.
        """
        budget = self._budget
        needs_extra_space = budget.ranked_bytes + budget.log_share() > budget.configured_bytes
        has_parts = len(self._table) > 0
        self._is_loan_ending = max_bytes == 0 and has_parts and needs_extra_space
        if not self._is_loan_ending:
            budget.allow_growth_to(max_bytes)

    def end_loan_if_due(self, replicator: Replicator) -> None:
        """End the allowance of extra space, once the parts have moved elsewhere."""
        if self._is_loan_ending and not (self.view.map.old_ring or replicator.missing):
            self._is_loan_ending = False
            self._budget.allow_growth_to(0)

    def _remove_dead_values(self, max_bytes: int) -> bool:
        """Remove dead large values, even if being read, until the rest fit in ``max_bytes``.

        The result says whether they fit now.
        """
        for value in sorted(self._table.dead_values, key=lambda value: value.read_at):
            if self._budget.part_bytes > max_bytes:
                self._table.remove_value(value)
        return self._budget.part_bytes <= max_bytes

    def _poll_garbage_collection(self, part: Part | None, now: float) -> bool:
        """Return whether the garbage collector has had enough time, so that live values may go.

        The first call starts a wait, which ends when the collector finds no more garbage, or takes
        too long. ``part`` is the part that needs the space, or _OVERFULL_DISK.
        """
        # A waiting writer repeats its request. After a long gap, a request counts as a new one.
        first_asked_at, last_asked_at = self._requests_for_room.pop(part, (now, now))
        if now >= last_asked_at + WRITER_POLL_INTERVAL_S:
            first_asked_at = now

        self._requests_for_room[part] = first_asked_at, now
        if len(self._requests_for_room) > MAX_WAITING:
            self._requests_for_room.popitem(last=False)  # forget the oldest

        # After a restart, the collector can do nothing until the keys are loaded from the disk.
        if self.store.is_loading and now < first_asked_at + MAX_LOADING_WAIT_S:
            self._last_loading_wait_at = now
            return False

        waiting_since = first_asked_at
        if part is _OVERFULL_DISK:
            # An unresponsive peer can hold up a collection for long. Count from the start of that
            # collection, or else the disk would wait for it again after each eviction.
            collection_began_at = now - self.collector.urgent_round_duration_s(now)
            waiting_since = min(waiting_since, collection_began_at)
        if self._last_loading_wait_at > waiting_since:  # the time of loading does not count
            waiting_since = min(self._last_loading_wait_at, waiting_since + MAX_LOADING_WAIT_S)

        is_garbage_gone = self.collector.collect_until_clean(waiting_since, now)
        has_timed_out = now >= waiting_since + MAX_COLLECTION_WAIT_S
        return is_garbage_gone or has_timed_out

    def _evict_for(
        self, value: LargeValue, needed_bytes: int, max_bytes: int, eviction_limit: int, now: float
    ) -> PartState | None:
        """Evict live large values to make room for a new part of ``value``.

        The part takes ``needed_bytes``, and the existing parts must shrink to ``max_bytes``.
        ``eviction_limit`` is an `Evicts`, which says how valuable the evicted values may be.

        Returns:
            The reason why the part is refused, or None if it is not.
        """
        excess_bytes = self._budget.part_bytes - max_bytes
        if not self._budget.admits(needed_bytes, value.band, eviction_limit):
            return PartState.NO_ROOM

        # Large values compete for the disk with persistent entries, the rows of the ledger. Evict
        # only the values that rank below the lowest row. The ledger frees the rest.
        candidates, row_rank = self._choose_victims(value, needed_bytes, max_bytes, now)
        can_ledger_evict = row_rank != LAST
        can_free_enough = can_ledger_evict or _size_of(candidates) >= excess_bytes
        if not can_free_enough:
            return PartState.NO_ROOM
        victims = self._take_ranked_below(row_rank, candidates)

        may_evict_only_cheaper = eviction_limit in (Evicts.CHEAP, Evicts.LESSER)
        if may_evict_only_cheaper and not _are_cheap_enough(victims, value, eviction_limit):
            return PartState.NO_ROOM

        # A huge value must not evict others that save much more computing time per byte.
        if eviction_limit == Evicts.IF_WORTH_IT:
            priorities = [victim.priority for victim in victims if not victim.is_being_written(now)]
            if _size_of(victims) < excess_bytes:  # the next ledger row would go too
                priorities.append(row_rank.priority)
            highest_priority = max(priorities, default=self._budget.ranking.clock)

            is_huge = HUGE_SHARE * (value.size_bytes + needed_bytes) > self._budget.limit
            is_cheap = highest_priority - self._budget.ranking.clock > WORTH_FACTOR * value.gain
            if is_huge and is_cheap:
                self._budget.ranking.age(value.priority)  # as if it had been stored and evicted
                self._table.counts["large_values_not_admitted"] += 1
                return PartState.NOT_WORTH_IT

        self._budget.ranking.note_newest(value.priority)
        self._evict_and_announce(victims, now)
        return None

    def _choose_victims(
        self, value: LargeValue, needed_bytes: int, max_bytes: int, now: float
    ) -> tuple[list[LargeValue], Rank]:
        """Choose what to evict for a new part of ``value``, so that other files fit ``max_bytes``.

        Returns:
            The large values to evict, which may not free enough. The ledger can free the rest by
            evicting rows, so the second result is the rank of its next row, or LAST if none may go.
        """
        excess_bytes = self._budget.part_bytes - max_bytes
        value_bytes = value.size_bytes + needed_bytes
        uploads = self._table.unfinished_uploads
        other_uploads = [
            upload for upload in uploads if upload is not value and upload.is_being_written(now)
        ]
        reserved_by_writer = _reserved_bytes_by_writer(other_uploads)

        # Normally, evict in the usual order, and spare the running uploads.
        victims = self._table.choose_victims(
            excess_bytes, now, spares_uploads=True, incoming_value=value, more_bytes=needed_bytes
        )
        row_rank = self._lowest_row_rank

        # A writer whose uploads exceed its fair share of the disk may evict only its own values.
        capacity_bytes = max_bytes + needed_bytes + self._budget.ledger_bytes
        is_within_share = may_take(reserved_by_writer, value.writer, capacity_bytes, value_bytes)
        if not is_within_share:
            victims = [victim for victim in victims if victim.writer == value.writer]
            row_rank = LAST  # nor may the ledger evict rows for this writer

        can_ledger_evict = row_rank != LAST
        if _size_of(victims) >= excess_bytes or can_ledger_evict:
            return victims, row_rank

        # As a last resort, abort the newest uploads of writers that have reserved more.
        larger_writers = holding_more(reserved_by_writer, value.writer, value_bytes)
        their_uploads = _newest_uploads_of(larger_writers, other_uploads)
        return _take_enough(their_uploads + victims, excess_bytes), LAST

    def _evict_and_announce(self, victims: list[LargeValue], now: float) -> None:
        """Evict these values, and tell the other nodes, which may drop their parts too."""
        # Raise the base of all future priorities to the priority of the best victim. A value gets a
        # new priority when it is read, so values that are never read fall behind. The base does not
        # rise above the priority of the last value that has asked for room.
        ranking = self._budget.ranking
        highest_priority = max([victim.priority for victim in victims], default=0.0)
        ranking.age(min(highest_priority, ranking.newest))

        # Count the evictions, and note as missing the valuable values that a fault forces out.
        for victim in victims:
            may_be_a_loss = self.store.missing.count_eviction(victim.size_bytes, victim.band, now)
            if may_be_a_loss:
                self.store.note_missing(victim, Loss.EVICTED)

        # The peers may follow an ordinary eviction, and evict the value too. They must not do so
        # for an extra copy, which is here only in place of an absent node: they resend it later.
        ordinary_victims = [victim for victim in victims if not self._is_extra(victim)]
        extra_copy_ids = [victim.id for victim in victims if self._is_extra(victim)]
        self.request_new_copies(extra_copy_ids)
        self._evict(victims)

        value_ids = [victim.id for victim in ordinary_victims]
        if self.view.map.copies == 1:
            # Without replicas, the values' parts on other nodes are useless now.
            self._drop_everywhere(value_ids)
        elif is_new(self.view, self.view.node):
            # The peers must not repeat a joining node's evictions, so ask for the values again.
            self._announce_drop(value_ids, RESEND_VALUE, is_final=False)
        else:
            for victim in ordinary_victims:
                self._table.note_evicted(victim)
            # Each peer compares our disk's limit with its own, to decide whether to evict too.
            self._announce_drop(value_ids, self._budget.reported_limit, is_final=False)

    def _is_extra(self, value: LargeValue) -> bool:
        return all(self.extras.includes(held_part.part) for held_part in value.parts)

    def _evict(self, victims: list[LargeValue]) -> None:
        self._table.counts["large_values_evicted"] += len(victims)
        for victim in victims:
            self._table.remove_value(victim)

    def _drop_everywhere(self, ids: list[bytes]) -> None:
        """Mark these values as dead on all nodes.

        A node that misses the message learns it when it next looks for a part of the value.
        """
        for value_id in ids:
            self._table.mark_dead(value_id)
        self._announce_drop(ids, self._budget.reported_limit, is_final=True)

    def request_new_copies(self, ids: list[bytes]) -> None:
        """Tell the other nodes that this node lacks these values' files, so they resend them."""
        self._announce_drop(ids, RESEND_VALUE, is_final=False)

    def _announce_drop(self, ids: list[bytes], disk_limit: ReportedLimit, is_final: bool) -> None:
        """Tell the peers that this node has dropped its parts of these values.

        Args:
            ids: The values' ids.
            disk_limit: From this, each peer decides whether to drop the values too.
            is_final: All peers must drop them.
        """
        limit_bytes, is_short = disk_limit
        for start in range(0, len(ids), MAX_FOUND_PARTS):
            batch = tuple(ids[start : start + MAX_FOUND_PARTS])
            message = DropValues(batch, is_final, limit_bytes, is_short)
            for node in self.view.others_up:
                self.outbox.append(ToPeer(node, Kind.DROP_VALUES, message, b"", 0))

    # --- quotas -----------------------------------------------------------------------------------

    def refuse_if_over_quota(self, value: LargeValue, value_bytes: int) -> bool:
        """Return whether the value alone exceeds its namespace's quota, and count that refusal."""
        account = self.store.accounts.get(value.namespace)
        if account and value_bytes > account.limit_bytes:
            account.note_refused()
            return True
        return False

    def _make_room_in_quota(
        self, account: Account, value: LargeValue, part: Part, eviction_limit: int, now: float
    ) -> PartState | None:
        """Evict a namespace's large values until a new part fits its quota on this node.

        Returns:
            None if the part fits now, BUSY if its writer should ask again, or OVER_QUOTA.
        """
        # The space that the namespace's existing parts may take, once this part is added.
        needed_bytes = disk_bytes_of(part)
        max_bytes = account.max_part_bytes(value.size_bytes + needed_bytes) - needed_bytes

        charged_bytes = self._charges_if_over(max_bytes, account)
        excess_bytes = sum(charged_bytes.values()) - max_bytes
        if excess_bytes <= 0:
            return None

        # Let the garbage collector free space first, and then evict live values.
        is_collection_over = self._poll_garbage_collection(part, now)
        if not is_collection_over:
            return PartState.BUSY

        # A mere replica of a value is not worth evicting other values of the namespace.
        is_redundant_copy = eviction_limit <= Evicts.LESSER
        if is_redundant_copy:
            return PartState.OVER_QUOTA

        evictable_bytes = {
            other: size_bytes
            for other, size_bytes in charged_bytes.items()
            if other is not value and not other.is_being_written(now)
        }
        if sum(evictable_bytes.values()) < excess_bytes:
            account.note_refused()
            return PartState.OVER_QUOTA

        self._evict_from_namespace(account, evictable_bytes, excess_bytes, value.priority)
        return None

    def _charges_if_over(self, max_bytes: float, account: Account) -> dict[LargeValue, int]:
        """Return a namespace's live values in eviction order, with the bytes charged for each.

        Listing them is slow, so the result is empty if all their files fit in ``max_bytes``.
        """
        if self._table.bytes_by_namespace[account.name] <= max_bytes:
            return {}

        # Parts that were written after the quota last changed are always charged. Otherwise a
        # writer could fill this node with parts that do not belong here.
        live_values = self._purge_and_list_live_values(account)
        return self._bytes_charged_to_quota(live_values, exempt_until=account.resized_at)

    def _bytes_charged_to_quota(
        self, values: list[LargeValue], exempt_until: float
    ) -> dict[LargeValue, int]:
        """Return the bytes of each large value that count against its namespace's quota, if any.

        When slots move to another node, their share of the quota moves at once, but their parts
        follow later. Meanwhile those parts must not cause evictions here. So they are not charged,
        provided that they were written by the time ``exempt_until``.
        """
        if not (values and self.may_have_parts_to_send()):
            return {value: value.size_bytes for value in values}

        min_epochs = self.store.min_epochs
        charged_bytes = {}
        for value in values:
            old_parts = [
                held_part.part for held_part in value.parts if held_part.written_at <= exempt_until
            ]
            leaving_parts = [
                part for part in old_parts if min_epochs[slot_of_part(part)] == EPOCH_NOT_KEPT
            ]
            size_bytes = value.size_bytes - sum(disk_bytes_of(part) for part in leaving_parts)
            if size_bytes:
                charged_bytes[value] = size_bytes
        return charged_bytes

    def trim_to_quota(self, account: Account, now: float) -> float:
        """Evict a namespace's large values down to its quota, and return the bytes that remain.

        If eviction must first wait for the garbage collector, return the size that will remain
        afterwards. Otherwise the caller would evict small entries for the same excess.
        """
        # Values that are being written are evicted last.
        values = sorted(
            self._purge_and_list_live_values(account), key=lambda value: value.is_being_written(now)
        )
        charged_bytes = self._bytes_charged_to_quota(values, exempt_until=inf)
        total_bytes = sum(charged_bytes.values())
        excess_bytes = total_bytes - _quota_for_large_values(account, charged_bytes.values())

        # Dead values must go before live ones, so give the garbage collector some time first.
        if excess_bytes > 0:
            over_quota_since = min(account.over_since, now)
            is_garbage_gone = self.collector.collect_until_clean(over_quota_since, now)
            has_timed_out = now > over_quota_since + MAX_COLLECTION_WAIT_S
            if not (is_garbage_gone or has_timed_out):
                account.note_over(over_quota_since)
                return total_bytes - excess_bytes

        account.note_over(inf)  # no longer over its quota, once the excess is evicted
        freed_bytes = self._evict_from_namespace(
            account, charged_bytes, excess_bytes, new_priority=inf
        )
        return total_bytes - freed_bytes

    def _purge_and_list_live_values(self, account: Account) -> list[LargeValue]:
        """Return a namespace's live large values in eviction order, and remove its dead ones."""
        table = self._table
        for value in [ended for ended in table.dead_values if ended.namespace == account.name]:
            table.remove_value(value)
        live = [value for value in table.values.values() if value.namespace == account.name]
        return sorted(live, key=attrgetter("priority"))

    def _evict_from_namespace(
        self,
        account: Account,
        charged_bytes: dict[LargeValue, int],
        excess_bytes: float,
        new_priority: float,
    ) -> int:
        """Evict a namespace's values until ``excess_bytes`` are free. Return the bytes freed.

        Args:
            account: The namespace's quota account.
            charged_bytes: The values in eviction order, each with the bytes that it is charged.
            excess_bytes: The least to free.
            new_priority: The eviction priority of the value that needs the room.
        """
        if excess_bytes <= 0:
            return 0

        # Sorting the values is slow, so evict more than is needed, to do it less often.
        min_victims = len(charged_bytes) // EVICTION_BATCH_DIVISOR
        victims: list[LargeValue] = []
        freed_bytes = 0
        for value, size_bytes in charged_bytes.items():
            if freed_bytes >= excess_bytes and len(victims) >= min_victims:
                break
            victims.append(value)
            freed_bytes += size_bytes

        if victims:
            # Lower the priorities of the other values, or they would outrank new ones forever.
            evicted_priority = min(new_priority, victims[-1].priority)
            self._table.lower_priorities(charged_bytes, evicted_priority)

            account.note_evicted(len(victims))
            self._evict(victims)
            self._drop_everywhere([victim.id for victim in victims])
        return freed_bytes


def _are_cheap_enough(victims: list[LargeValue], value: LargeValue, eviction_limit: int) -> bool:
    """Return whether all victims are worth little enough for ``value`` to evict them."""
    return all(victim.band <= highest_evicted(value.band, eviction_limit) for victim in victims)


def _newest_uploads_of(writers: Iterable[int], uploads: list[LargeValue]) -> list[LargeValue]:
    """Return the uploads of each of these writers in turn, the newest first."""
    return [upload for writer in writers for upload in reversed(uploads) if upload.writer == writer]


def _size_of(values: list[LargeValue]) -> int:
    return sum([value.size_bytes for value in values])


def _quota_for_large_values(account: Account, sizes: Iterable[int]) -> float:
    """Return how many bytes a namespace's large values, which have these sizes, may take.

    They share the quota with small entries, but get more of it if a single value would not fit
    otherwise. So the limit depends on the largest value that can fit at all.
    """
    fitting_sizes = [size for size in sizes if size <= account.max_part_bytes(size)]
    return account.max_part_bytes(max(fitting_sizes, default=0))


def _reserved_bytes_by_writer(uploads: list[LargeValue]) -> Counter[int]:
    reserved_bytes = Counter[int]()
    for upload in uploads:
        reserved_bytes[upload.writer] += upload.size_bytes
    return reserved_bytes


def _take_enough(values: list[LargeValue], size_bytes: int) -> list[LargeValue]:
    """Return the fewest leading values that add up to this size, or all of them."""
    for count, value in enumerate(values, 1):
        size_bytes -= value.size_bytes
        if size_bytes <= 0:
            return values[:count]
    return values
