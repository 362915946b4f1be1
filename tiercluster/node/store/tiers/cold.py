"""The room of the cold tier, and how the log, the ledger and the files of parts share it.

All three have one `limit`. Rows of the ledger and parts are ranked together (`ranking.py`). Either
they or the log may fill the tier. The log can claim half of the room that valuable rows and parts
leave, and at least a fifth of the tier.
"""

from __future__ import annotations

import sys

from tiercluster.cluster.protocol.messages import Evicts
from tiercluster.store.ranking import (
    LAST,
    MUCH_LESS,
    NEWCOMERS_SHARE,
    Rank,
    Ranking,
    highest_lesser,
    is_valuable,
)

from .warm import LARGEST_SHARE

DUE_SHARE = 32  # the oldest 1 / DUE_SHARE of a full disk is due for eviction
LOG_FACTOR = 1.3  # the room in which a log is not crowded, as a multiple of its live bytes
HEADROOM_SHARE = 16  # of the file system is left free
MAX_HEADROOM_BYTES = 64 * 2**20
LEAST_SHARE = 16  # of the tier stays with the log, and with the ledger, however large a value is
NEAR_SHARE = 0.75  # of the limit
MARGIN_SHARE = 64  # see `margin_bytes`
SPARE_SHARE = 4  # see `follows`
NOT_TO_FOLLOW = 0, True  # in place of `DiskBudget.standing`, for a copy that is wanted back


def highest_evicted(band: int, evicts: int) -> int:
    """Return the highest band that a copy may evict, if ``evicts`` is CHEAP or LESSER."""
    return highest_lesser(min(band, MUCH_LESS) if evicts == Evicts.CHEAP else band)


class DiskBudget:
    """The arbiter of a disk's space. Each of the three stores enters its own sizes here.

    Attributes:
        capacity: The size of the tier now. A loan raises it, and a full disk lowers it.
        largest: The size of the largest entry that the tier takes.
        headroom_bytes: What the tier leaves free in its file system.
        ranking: The order in which rows and parts are evicted.
        log_bytes: The size of the log, with its dead entries.
        live_log_bytes: The size of its live entries.
        next_write_bytes: The size of the write to the log that is due or under way.
        longest_write_bytes: The size of the largest such write so far.
        segment_bytes: The largest size that an existing segment of the log was allowed.
        ledger_bytes: The size of the ledger at its last commit.
        pending_bytes: The size of the rows that the ledger has yet to write.
        file_bytes: The size of all parts, from their reservation on.
        largest_value_bytes: The size of the largest value's parts.
        wanted_bytes: The size of a part that waits for room; see `want`.
    """

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity = capacity_bytes
        self.largest = capacity_bytes // LARGEST_SHARE
        self.headroom_bytes = MAX_HEADROOM_BYTES
        self.ranking = Ranking()
        self.log_bytes = 0
        self.live_log_bytes = 0
        self.next_write_bytes = 0
        self.longest_write_bytes = 0
        self.segment_bytes = 0
        self.ledger_bytes = 0
        self.pending_bytes = 0
        self.file_bytes = 0
        self.largest_value_bytes = 0
        self.wanted_bytes = 0
        self._wanting_bytes = 0  # of the waiting part's whole value
        self._largest_newcomer = 0, 0  # the stamp and the size of a large value
        self._own = capacity_bytes  # as configured
        self._space_bytes = sys.maxsize  # that the file system leaves the tier
        self._lent = 0  # the capacity that the present loan allows
        self._max_lent = 0  # the most that any loan has allowed
        self._borrowed = 0  # the capacity that the last `borrow` reached within the loan

    @property
    def is_shrunk(self) -> bool:
        """Whether the capacity was lowered for a while, because a write found no space."""
        return self.capacity < self._own

    @property
    def is_short(self) -> bool:
        """Whether the tier has less room than it should: it is shrunk, or its file system is."""
        return self.limit < self._own

    @property
    def limit(self) -> int:
        """What log, ledger and parts may take together."""
        return min(self.capacity, self._space_bytes)

    def note_space(self, size_bytes: int) -> None:
        """The tier's files and the free space are so much together. The headroom is for SQLite's
        log, for other programs, and for the Raft journal, which is often on the same disk."""
        self.headroom_bytes = min(size_bytes // HEADROOM_SHARE, MAX_HEADROOM_BYTES)
        self._space_bytes = size_bytes - self.headroom_bytes

    # --- loans ------------------------------------------------------------------------------------

    def lend(self, max_bytes: int) -> None:
        """Let the capacity follow the content up to ``max_bytes``; 0: back to its own size."""
        self._lent = max_bytes
        self._max_lent = max(max_bytes, self._max_lent)
        self.borrow()

    def restored(self) -> None:
        """The figures are those of the last process. A loan covers them even if it has ended."""
        self.capacity = max(self.capacity, min(self._max_lent, self.used_bytes))

    def borrow(self, more_bytes: int = 0) -> None:
        """Raise the capacity within a loan, for the content and ``more_bytes`` that are to come."""
        if self.capacity < self._borrowed:  # the disk was full
            self._lent = 0
        if self._lent:
            self.capacity = max(self.capacity, min(self._lent, 2 * (self.used_bytes + more_bytes)))
        self._borrowed = min(self.capacity, self._lent)

    @property
    def is_in_debt(self) -> bool:
        """Whether a loan has ended, and the capacity is still above the tier's own."""
        return self.capacity > self._own and not self._lent

    def repay(self) -> None:
        """Lower the capacity of a tier that `is_in_debt` by one step.

        The log must be at rest: its dead entries are known as such, those that the hand has moved
        are on the disk again, and the hand is not due.
        """
        # The limit sinks only as far as the store has shrunk, so each step is that of a full
        # disk: the hand moves the live entries of one segment, and a write evicts it. At once,
        # it would evict the oldest blocks with all that is alive in them.
        self.capacity = max(self._own, min(self.capacity, self.used_bytes))

    # --- the shares of the log, the ledger and parts ----------------------------------------------

    @property
    def used_bytes(self) -> int:
        return self.log_bytes + self.ranked_bytes

    @property
    def ranked_bytes(self) -> int:
        return self.file_bytes + self.ledger_bytes

    @property
    def is_shared(self) -> bool:
        """Whether the log has less than the whole tier."""
        return bool(self.file_bytes or self.wanted_bytes or self.ledger_bytes)

    def want(self, size_bytes: int, value_bytes: int) -> None:
        """A part of this size waits for the log or the ledger to shrink; with it, its value has
        that size."""
        self.wanted_bytes = size_bytes
        self._wanting_bytes = value_bytes

    def log_share(self, value_bytes: int = 0) -> int:
        """The room that rows and parts must leave to the log, for its live entries. A single large
        value, as one of ``value_bytes``, may take most of that."""
        limit = self.limit
        needed = self._log_needs
        share = limit // NEWCOMERS_SHARE
        if needed > share:
            share = max(share, (limit - self.valuable_bytes) // 2)
        largest = max(value_bytes, self.largest_value_bytes, self._wanting_bytes)
        beside = limit - largest - min(self.ledger_bytes, self.least_bytes)
        return min(needed, share, max(beside, self.least_bytes))

    @property
    def least_bytes(self) -> int:
        return self.limit // LEAST_SHARE

    @property
    def old_segment_bytes(self) -> int:
        """The most that an existing segment of the log holds."""
        return min(self.segment_bytes, self.log_bytes) if self.segment_bytes else 0

    @property
    def _log_needs(self) -> int:
        live_bytes = self.live_log_bytes + self.next_write_bytes
        needed = LOG_FACTOR * live_bytes + 3 * self.longest_write_bytes
        # The hand keeps two segments ahead. With less room it would move the entries for ever.
        return int(needed) + self.old_segment_bytes + self.limit // DUE_SHARE // 2

    @property
    def log_target(self) -> int:
        """The size to which the log may grow, or has to shrink."""
        return max(self.limit - self.ranked_bytes - self.wanted_bytes, self.log_share())

    @property
    def log_room(self) -> int:
        """The log's limit now. It sinks to its target only as the log shrinks, as in `repay`."""
        if not self.is_shared:
            return self.limit
        return max(self.log_target, min(self.log_bytes, self.limit))

    def ranked_room(self, value_bytes: int = 0) -> int:
        """What rows and parts may take together after a write."""
        return self.limit - self.log_share(value_bytes)

    def kept_room(self) -> int:
        """What they may keep while nothing is written. A failed write is no reason to evict by
        itself, but a file system that others have filled is one."""
        limit = min(max(self.capacity, self._own), self._space_bytes)
        return limit - min(self.log_bytes, self.log_share())

    @property
    def excess_bytes(self) -> int:
        """By how much the tier is too large for its file system."""
        return self.used_bytes - self._space_bytes

    # --- what is worth its room -------------------------------------------------------------------

    @property
    def lowest_row(self) -> Rank:
        """The rank of the row that would make way for a part. Parts leave the ledger its least
        share, as their manifests are there."""
        return self.ranking.lowest_row if self.ledger_bytes > self.least_bytes else LAST

    @property
    def _free_bytes(self) -> int:
        return self.ranked_room() - self.ranked_bytes - self.pending_bytes

    @property
    def valuable_bytes(self) -> int:
        """The room that costly or much-read rows and parts take."""
        return self.ranking.parts.valuable + self.room_of_rows(self.ranking.rows.valuable)

    @property
    def spare_bytes(self) -> int:
        """The room that rows and parts can get without the eviction of a valuable one."""
        return max(self.ranked_room() - self.valuable_bytes, 0)

    def _bytes_up_to(self, highest: int) -> int:
        """The room of the rows and parts up to this band."""
        ranking = self.ranking
        return ranking.parts.up_to(highest) + self.room_of_rows(ranking.rows.up_to(highest))

    def room_of_rows(self, row_bytes: int) -> int:
        """The room of rows with so many bytes, if they compress like the others."""
        if not row_bytes:
            return 0
        return row_bytes * (self.ledger_bytes + self.pending_bytes) // self.ranking.rows.total

    def admits(self, size_bytes: int, band: int, evicts: int) -> bool:
        """Whether to take a copy of a row or a part, given what it may evict (`Evicts`)."""
        if self.crowds_newcomers(size_bytes, band, evicts):
            return False
        if evicts > Evicts.LESSER or size_bytes <= self._free_bytes:
            return True
        highest = highest_evicted(band, evicts)
        return evicts != Evicts.NEVER and size_bytes <= self._room_up_to(highest)

    def crowds_newcomers(self, size_bytes: int, band: int, evicts: int) -> bool:
        """Whether a valuable copy that is safe on another disk would take the newcomers' share.

        Newcomers are not evicted, so even cheap writes would then evict valuable values."""
        if evicts != Evicts.CHEAP or not is_valuable(band):
            return False
        return size_bytes + self.limit // NEWCOMERS_SHARE + self.least_bytes > self.spare_bytes

    def note_newcomer(self, stamp: int, value_bytes: int) -> None:
        """A large value has got another part, and with it this stamp and size."""
        if value_bytes >= self._largest_newcomer_bytes:
            self._largest_newcomer = stamp, value_bytes

    @property
    def _largest_newcomer_bytes(self) -> int:
        stamp, value_bytes = self._largest_newcomer
        return value_bytes if stamp >= self.ranking.oldest_newcomer(self.limit) else 0

    def _room_up_to(self, highest: int) -> int:
        """Return the room that is free, or can be freed by evictions up to this band."""
        row_bytes = self.ranking.rows.up_to(highest)
        part_bytes = self.ranking.parts.up_to(highest)
        # Newcomers are not evicted, and any of the lesser values may be one. As rows they may take
        # more room than their bytes, and so may a single large value.
        new_bytes = self.limit // NEWCOMERS_SHARE
        new_row_bytes = min(row_bytes, new_bytes)
        as_rows = self.room_of_rows(new_row_bytes) + new_bytes - new_row_bytes
        kept_bytes = max(new_bytes, as_rows, min(self._largest_newcomer_bytes, part_bytes))
        return self._free_bytes + max(self._bytes_up_to(highest) - kept_bytes, 0)

    def extra_room(self, band: int) -> int:
        """Return what can be written before extra copies of this band must go (`extra_copies`).
        They displace no precious value, and a valuable one only if that is worth much less."""
        precious = self.ranking.rows.precious + self.ranking.parts.precious
        return self._room_up_to(highest_lesser(min([max(band, MUCH_LESS), *precious])))

    @property
    def margin_bytes(self) -> int:
        """What extra copies leave of their room, since the room of a row is only an estimate."""
        return self.limit // MARGIN_SHARE

    def admits_extra(self, size_bytes: int, band: int) -> bool:
        """Whether an extra copy could stay. The second margin keeps out one that has just gone."""
        return size_bytes + 2 * self.margin_bytes <= self.extra_room(band)

    def follows(self, band: int, their_limit: int, is_short: bool) -> bool:
        """Whether to evict a value because another disk has, which has that limit and `is_short`.

        Disks that fill alike follow each other, so a value has all its copies or none. But this one
        keeps the value if it has a fair share of much less valuable ones, or of room that the other
        lacks; a valuable one until it is nearly full of such. And a sick disk must not empty a
        healthy one."""
        is_smaller = their_limit < self.limit - 2 * self.least_bytes
        is_worth_keeping = is_valuable(band) and self.spare_bytes > self.least_bytes
        if is_smaller and (is_short or is_worth_keeping):
            return False
        spare_bytes = max(self._free_bytes, 0) if is_smaller else 0
        return spare_bytes + self._bytes_up_to(band - MUCH_LESS) < self.limit // SPARE_SHARE

    @property
    def standing(self) -> tuple[int, bool]:
        """What another disk needs to know for `follows`."""
        return 0 if self.is_shrunk else self.limit, self.is_short


class WholeDisk:
    """The size and the limit of the tier: its log and its files together."""

    def __init__(self, budget: DiskBudget) -> None:
        self._budget = budget

    @property
    def size_bytes(self) -> int:
        return self._budget.used_bytes

    @property
    def capacity(self) -> int:
        """A small file system is no news until the tier comes near its end."""
        budget = self._budget
        return budget.limit if budget.used_bytes > NEAR_SHARE * budget.limit else budget.capacity

    @capacity.setter
    def capacity(self, capacity_bytes: int) -> None:
        self._budget.capacity = capacity_bytes
