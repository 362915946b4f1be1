"""Frees disk space for a part (one file of a large value), evicting whole values in this order.

1. values that have ended: those known as such, then those that the collector finds at once
2. the log's dead bytes, and what it has beyond its share (`DiskBudget.log_share`)
3. extra copies, unless lesser values can go (`extra_copies.py`)
4. live values and rows of the ledger, by their ranks. The other members are told of the values, and
   drop them too, unless they have better to give up (`DiskBudget.follows`).

A value that is being written is spared, unless there is no other way and its writer has reserved
more than the one that asks (`node/access/shares.py`).

Before that, a namespace with a quota makes room within its share, from its own values.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from itertools import takewhile
from math import inf
from operator import attrgetter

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
from tiercluster.node.store.entries.entry_store import NOBODYS, EntryStore
from tiercluster.node.store.extra_copies import ExtraCopies
from tiercluster.node.store.second_copies import is_new
from tiercluster.node.store.tiers.cold import NOT_TO_FOLLOW, highest_evicted
from tiercluster.operations.parts import Part
from tiercluster.operations.ranking import HUGE_SHARE, LAST, WORTH_FACTOR, Rank
from tiercluster.tiermap import Loss

from .collector import Collector
from .part_table import LargeValue, room_for
from .replicator import Replicator

COLLECTOR_S = 0.5  # the longest that a writer waits for the collector
LOADING_S = 5.0  # and before that, for the ledger to be read back
POLL_S = 1.0  # a writer that waits for room asks again within this time
MAX_WAITING = 1024  # parts
# Ranking a namespace's values is slow, so a quota evicts at least 1 / BATCH_SHARE of them at once.
BATCH_SHARE = 64


@dataclass(eq=False, repr=False)
class Room:
    """Decides whether a part fits on the disk, and evicts for it.

    Args:
        are_moving: Tells whether parts may still have to be sent to other members.
    """

    _view: MapView
    _store: EntryStore
    _collector: Collector
    _outbox: Outbox
    _are_moving: Callable[[], bool]
    _extras: ExtraCopies

    def __post_init__(self) -> None:
        self._table = self._store.parts
        self._budget = self._store.budget
        # The times of the first and the last request for room; None stands for the log.
        self._waiting = OrderedDict[Part | None, tuple[float, float]]()
        self._wanted_until = self._loading_at = 0.0
        self._seen_bytes = 0  # the size of the tier at the last tick
        self._is_loan_ending = False

    @property
    def is_busy(self) -> bool:
        """Whether something is waiting for disk space to be freed.

        It is also True as soon as the disk has outgrown its limit, so that garbage collection
        begins at once.
        """
        budget = self._budget
        if self._table.values and budget.used_bytes > max(self._seen_bytes, budget.limit):
            return True
        return bool(budget.wanted_bytes) or None in self._waiting

    def make(self, value: LargeValue, part: Part, evicts: int, now: float) -> PartState:
        """Make room for a part, evicting at most what ``evicts`` (an `Evicts`) allows.

        Returns:
            READY if the part fits now, BUSY if its writer should ask again, or else why it is
            refused.
        """
        budget = self._budget
        needed = room_for(part)
        budget.borrow(more_bytes=needed)
        room_bytes = budget.ranked_room(value.size_bytes + needed) - needed
        if value.size_bytes > room_bytes - min(budget.ledger_bytes, budget.least_bytes):
            return PartState.NO_ROOM
        # A ledger that was given up stays on the disk until the map has voided it.
        former = self._store.ledger_index.former
        if former and budget.used_bytes + former.left_bytes + needed > budget.limit:
            return PartState.BUSY
        account = self._store.accounts.get(value.namespace)
        if account and (refusal := self._make_in_share(account, value, part, evicts, now)):
            return refusal
        max_bytes = room_bytes - budget.ledger_bytes
        if not self._remove_ended(max_bytes):
            if not self._has_waited(part, now):
                return PartState.BUSY
            self._extras.give_way(needed)
            if self._extras.is_freeing:
                return PartState.BUSY
        if budget.file_bytes > max_bytes and (
            refusal := self._evict_for(value, needed, max_bytes, evicts, now)
        ):
            return refusal
        if budget.file_bytes > max_bytes or budget.used_bytes + needed > budget.limit:
            # The ledger or the log must shrink first.
            budget.want(needed, value.size_bytes + needed)
            self._wanted_until = now + POLL_S
            return PartState.BUSY
        self._waiting.pop(part, None)
        budget.want(0, 0)
        return PartState.READY

    def tick(self, now: float) -> None:
        """Evict large values if their files now take more disk space than is left for them.

        That happens when the log of ordinary entries grows into its reserved space, persistent
        entries with a higher priority arrive, or the disk's limit falls.
        """
        budget = self._budget
        self._seen_bytes = budget.used_bytes
        if now >= self._wanted_until:
            budget.want(0, 0)
        max_bytes = budget.kept_room() - budget.ledger_bytes
        is_urgent = budget.is_short or self._store.is_sealed
        if self._remove_ended(max_bytes) or not self._table.values:
            self._waiting.pop(None, None)
        elif is_urgent or self._has_waited(None, now):
            self._extras.give_way()
            if self._extras.is_freeing or budget.file_bytes <= max_bytes:
                return
            victims = self._table.victims(budget.file_bytes - max_bytes, now)
            self._evict_ranked(self._below(self._lowest_row, victims), now)

    @property
    def _lowest_row(self) -> Rank:
        """The eviction rank of the next small persistent entry to evict; LAST if none may go.

        A disk that is out of service evicts such entries only if its file system is full.
        """
        may_evict = self._store.ledger_index.is_open or self._budget.excess_bytes > 0
        return self._budget.lowest_row if may_evict else LAST

    @staticmethod
    def _below(rank: Rank, values: list[LargeValue]) -> list[LargeValue]:
        return [*takewhile(lambda value: value.rank < rank, values)]

    def lend(self, max_bytes: int) -> None:
        """Let the disk tier temporarily grow to ``max_bytes``, or end that allowance with 0.

        If parts still need the extra space, the allowance ends only once they have moved to other
        nodes. The supervisor asks too early for them, as soon as the small entries have moved.
        """
        budget = self._budget
        is_needed = budget.ranked_bytes + budget.log_share() > budget.own_bytes
        self._is_loan_ending = not max_bytes and bool(self._table) and is_needed
        if not self._is_loan_ending:
            budget.lend(max_bytes)

    def end_loan_if_due(self, replicator: Replicator) -> None:
        if self._is_loan_ending and not (self._view.map.old_ring or replicator.missing):
            self._is_loan_ending = False
            self._budget.lend(0)

    def _remove_ended(self, max_bytes: int) -> bool:
        """Remove dead large values, even if being read, until the rest fit in ``max_bytes``.

        The result says whether they fit now.
        """
        for value in sorted(self._table.ended, key=lambda value: value.read_at):
            if self._budget.file_bytes > max_bytes:
                self._table.remove_value(value)
        return self._budget.file_bytes <= max_bytes

    def _has_waited(self, part: Part | None, now: float) -> bool:
        """Return whether live values may now be evicted, as garbage collection was tried first.

        The first call starts a collection. The result is True once that finds no more garbage, or
        takes too long. ``part`` is the one that needs space; None if the disk is simply too full.
        """
        since, last = self._waiting.pop(part, (now, now))
        since = since if now < last + POLL_S else now
        self._waiting[part] = since, now
        if len(self._waiting) > MAX_WAITING:
            self._waiting.popitem(last=False)
        # The collector cannot tell that a value has ended while its manifest's slot is unread.
        if self._store.is_loading and now < since + LOADING_S:
            self._loading_at = now
            return False
        # A disk that is too large already waits only once for a round that a silent member holds
        # up. Otherwise it would outgrow its size again after each eviction.
        if part is None:
            since = min(since, now - self._collector.looking_s(now))
        since = min(max(since, self._loading_at), since + LOADING_S)
        return self._collector.has_looked(since, now) or now >= since + COLLECTOR_S

    def _evict_for(
        self, value: LargeValue, needed: int, max_bytes: int, evicts: int, now: float
    ) -> PartState | None:
        """Evict live large values to make room for a new part of ``value``.

        Eviction stops where a small persistent entry ranks lower than the next large value. The
        ledger then frees the rest.

        Args:
            value: The large value that is being written.
            needed: The bytes that the new file takes.
            max_bytes: The size to which the existing files must shrink.
            evicts: Which values may be evicted, as an `Evicts`.
            now: The monotonic time.

        Returns:
            The reason why the file is refused, or None if it is not.
        """
        excess = self._budget.file_bytes - max_bytes
        if not self._budget.admits(needed, value.band, evicts):
            return PartState.NO_ROOM
        victims, row = self._victims(value, needed, max_bytes, now)
        if row == LAST and _size_of(victims) < excess:
            return PartState.NO_ROOM
        victims = self._below(row, victims)
        ranking = self._budget.ranking
        if evicts in (Evicts.CHEAP, Evicts.LESSER) and not _are_lesser(victims, value, evicts):
            return PartState.NO_ROOM
        if evicts == Evicts.IF_WORTH_IT:
            highest = self._highest_evicted(victims, row, excess, now)
            if not self._is_worth_it(value, needed, highest):
                ranking.age(value.priority)  # as if it had been stored, and evicted
                self._table.counts["large_values_not_admitted"] += 1
                return PartState.NOT_WORTH_IT
        ranking.note_newest(value.priority)
        self._evict_ranked(victims, now)
        return None

    def _highest_evicted(
        self, victims: list[LargeValue], row: Rank, excess: int, now: float
    ) -> float:
        """Return the highest eviction priority among the values evicted to free ``excess`` bytes.

        If the large values in ``victims`` free too little, the next small persistent entry, whose
        rank is ``row``, counts too.
        """
        priorities = [victim.priority for victim in victims if not victim.is_being_written(now)]
        if _size_of(victims) < excess:
            priorities.append(row.priority)
        return max(priorities, default=self._budget.ranking.clock)

    def _is_worth_it(self, value: LargeValue, needed: int, highest: float) -> bool:
        """Return whether storing this value justifies evicting others up to priority ``highest``.

        It does not if the value takes over 1 / HUGE_SHARE of the disk, and saves much less
        computing time per byte than they do.
        """
        is_huge = HUGE_SHARE * (value.size_bytes + needed) > self._budget.limit
        is_cheap = highest - self._budget.ranking.clock > WORTH_FACTOR * value.gain
        return not (is_huge and is_cheap)

    def _victims(
        self, value: LargeValue, needed: int, max_bytes: int, now: float
    ) -> tuple[list[LargeValue], Rank]:
        """Choose what to evict for a new part of ``value`` that takes ``needed`` bytes.

        The existing files must shrink to ``max_bytes``.

        Returns:
            The large values to evict, which may not free enough; and the eviction rank of the first
            small persistent entry that may be evicted, or LAST if none may.
        """
        table = self._table
        excess = self._budget.file_bytes - max_bytes
        uploads = [
            upload
            for upload in table.unfinished
            if upload is not value and upload.is_being_written(now)
        ]
        reserved = Counter[int]()
        for upload in uploads:
            reserved[upload.writer] += upload.size_bytes
        wanted = value.size_bytes + needed
        victims = table.victims(excess, now, spares_uploads=True, newcomer=value, more_bytes=needed)
        row = self._lowest_row
        if not may_take(
            reserved, value.writer, max_bytes + needed + self._budget.ledger_bytes, wanted
        ):
            victims = [victim for victim in victims if victim.writer == value.writer]
            row = LAST
        if _size_of(victims) >= excess or row != LAST:
            return victims, row
        larger = holding_more(reserved, value.writer, wanted)
        theirs = [
            upload for writer in larger for upload in reversed(uploads) if upload.writer == writer
        ]
        return _first_of(theirs + victims, excess), LAST

    def _evict_ranked(self, victims: list[LargeValue], now: float) -> None:
        """Evict these values, and tell the other members. Without replicas, all drop them."""
        highest = max([victim.priority for victim in victims], default=0.0)
        self._budget.ranking.age(min(highest, self._budget.ranking.newest))
        for victim in victims:
            if self._store.missing.count_eviction(victim.size_bytes, victim.band, now):
                self._store.note_missing(victim, Loss.EVICTED)
        ids = [victim.id for victim in victims if not self._is_extra(victim)]
        self.tell_lacking([victim.id for victim in victims if self._is_extra(victim)])
        self._evict(victims)
        if self._view.map.copies == 1:
            self._drop_everywhere(ids)
        elif is_new(self._view, self._view.node):
            self._tell(ids, NOT_TO_FOLLOW, is_final=False)
        else:
            self._tell(ids, self._budget.standing, is_final=False)

    def _is_extra(self, value: LargeValue) -> bool:
        return all(self._extras.includes(held.part) for held in value.parts)

    def _evict(self, victims: list[LargeValue]) -> None:
        self._table.counts["large_values_evicted"] += len(victims)
        for victim in victims:
            self._table.remove_value(victim)

    def _drop_everywhere(self, ids: list[bytes]) -> None:
        """Mark these values as garbage on all members.

        A member that misses the message learns it when it next looks for a part of the value.
        """
        for id in ids:
            self._table.end(id)
        self._tell(ids, self._budget.standing, is_final=True)

    def tell_lacking(self, ids: list[bytes]) -> None:
        """Tell the other members that this node lacks these values' files, so they resend them."""
        self._tell(ids, NOT_TO_FOLLOW, is_final=False)

    def _tell(self, ids: list[bytes], standing: tuple[int, bool], is_final: bool) -> None:
        for at in range(0, len(ids), MAX_FOUND_PARTS):
            drop = DropValues(tuple(ids[at : at + MAX_FOUND_PARTS]), is_final, *standing)
            for node in self._view.others_up:
                self._outbox.append(ToPeer(node, Kind.DROP_VALUES, drop, b"", 0))

    # --- quotas -----------------------------------------------------------------------------------

    def exceeds_limit(self, value: LargeValue, value_bytes: int) -> bool:
        """Return whether the value alone exceeds its namespace's quota, and count that refusal."""
        account = self._store.accounts.get(value.namespace)
        if account and value_bytes > account.limit_bytes:
            account.note_refused()
            return True
        return False

    def _make_in_share(
        self, account: Account, value: LargeValue, part: Part, evicts: int, now: float
    ) -> PartState | None:
        """Evict a namespace's large values until a new part fits its quota on this node.

        The result is None on success, BUSY if the writer should ask again, or OVER_QUOTA.
        """
        held = self._table.bytes_by_namespace
        needed = room_for(part)
        max_bytes = account.max_part_bytes(value.size_bytes + needed) - needed
        values = self._live_values(account) if held[account.name] > max_bytes else []
        # Later parts always count, or a writer could fill this node with those of other slots.
        counted = self._counted(values, account.resized_at)
        if (excess := sum(counted.values()) - max_bytes) <= 0:
            return None
        if not self._has_waited(part, now):
            return PartState.BUSY
        if evicts <= Evicts.LESSER:
            return PartState.OVER_QUOTA
        sizes = {v: n for v, n in counted.items() if v is not value and not v.is_being_written(now)}
        if sum(sizes.values()) < excess:
            account.note_refused()
            return PartState.OVER_QUOTA
        self._evict_own(account, sizes, excess, value.priority)
        return None

    def _counted(self, values: list[LargeValue], moving_until: float) -> dict[LargeValue, int]:
        """Return the bytes of each large value that count against its namespace's quota, if any.

        During a rebalance, parts in slots that this node no longer holds do not count if they were
        written by the time ``moving_until``. Their share of the quota has moved with the slots, and
        a rebalance must not cause evictions.
        """
        if not (values and self._are_moving()):
            return {value: value.size_bytes for value in values}
        min_epochs = self._store.min_epochs

        def size_of(value: LargeValue) -> int:
            parts = (held.part for held in value.parts if held.written_at <= moving_until)
            gone = (part for part in parts if min_epochs[slot_of_part(part)] == NOBODYS)
            return value.size_bytes - sum(map(room_for, gone))

        return {value: size for value in values if (size := size_of(value))}

    def trim(self, account: Account, now: float) -> float:
        """Evict a namespace's large values down to its quota. Return the bytes still charged."""
        values = sorted(self._live_values(account), key=lambda value: value.is_being_written(now))
        sizes = self._counted(values, inf)
        fitting = [size for size in sizes.values() if size <= account.max_part_bytes(size)]
        excess = sum(sizes.values()) - account.max_part_bytes(max(fitting, default=0))
        since = min(account.over_since, now)
        if excess > 0 and not (self._collector.has_looked(since, now) or now > since + COLLECTOR_S):
            account.note_over(since)  # ended values go first, so this is left to the next round
            return sum(sizes.values()) - excess
        account.note_over(inf)
        return sum(sizes.values()) - self._evict_own(account, sizes, excess, inf)

    def _live_values(self, account: Account) -> list[LargeValue]:
        """Return a namespace's live large values in eviction order, and remove its dead ones."""
        table = self._table
        for value in [ended for ended in table.ended if ended.namespace == account.name]:
            table.remove_value(value)
        live = [value for value in table.values.values() if value.namespace == account.name]
        return sorted(live, key=attrgetter("priority"))

    def _evict_own(
        self, account: Account, sizes: dict[LargeValue, int], excess: float, newcomer: float
    ) -> int:
        """Evict a namespace's values in order until ``excess`` is free. Return the bytes freed.

        The argument ``newcomer`` is the priority of the value that needs the room.
        """
        victims: list[LargeValue] = []
        freed = 0
        for value, size_bytes in sizes.items():
            if freed < excess or (victims and len(victims) < len(sizes) // BATCH_SHARE):
                victims.append(value)
                freed += size_bytes
        if victims:
            self._table.age_only(sizes, min(newcomer, victims[-1].priority))
            account.note_evicted(len(victims))
            self._evict(victims)
            self._drop_everywhere([victim.id for victim in victims])
        return freed


def _are_lesser(victims: list[LargeValue], value: LargeValue, evicts: int) -> bool:
    return all(victim.band <= highest_evicted(value.band, evicts) for victim in victims)


def _size_of(values: list[LargeValue]) -> int:
    return sum([value.size_bytes for value in values])


def _first_of(values: list[LargeValue], size_bytes: int) -> list[LargeValue]:
    """Return the fewest leading values that add up to this size, or all of them."""
    for count, value in enumerate(values, 1):
        size_bytes -= value.size_bytes
        if size_bytes <= 0:
            return values[:count]
    return values
