"""Divides the disk among the block log, persistent entries (rows) and large values' files (parts).

The ledger has a row for each persistent entry, the log has all other entries, and a part is a file.

All three count against one `limit`. Rows and parts are *ranked* together for eviction
(`operations/ranking.py`). Either they or the log may fill the tier. The log can claim half of the
space that valuable rows and parts leave, and at least a fifth of the tier.

- A recently written value is evicted last.
- A *loan* lets the tier exceed its configured capacity for a while.
- The rescue scan runs ahead of the log's eviction, and rewrites the entries that are to stay.
"""

from __future__ import annotations

import sys
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import Evicts
from tiercluster.operations.ranking import (
    LAST,
    MUCH_LESS,
    NEWCOMERS_SHARE,
    Rank,
    Ranking,
    highest_lesser,
    is_valuable,
)

from .warm import LARGEST_SHARE

# The oldest 1 / EVICTION_ZONE_DIVISOR of a full disk is due for eviction.
EVICTION_ZONE_DIVISOR = 32
LOG_FACTOR = 1.3  # the room in which a log evicts no live entry, as a multiple of their bytes
HEADROOM_DIVISOR = 16  # 1 / HEADROOM_DIVISOR of the file system is left free
MAX_HEADROOM_BYTES = 64 * 2**20
# The log and the ledger each keep 1 / MIN_RESERVE_DIVISOR of the tier, however large a value is.
MIN_RESERVE_DIVISOR = 16
NEAR_SHARE = 0.75  # the tier is nearly full above this share of its limit
MARGIN_DIVISOR = 64  # see `margin_bytes`
SPARE_DIVISOR = 4  # see `should_also_evict`


class ReportedLimit(NamedTuple):
    """What a node says about its disk when it announces evictions; see `should_also_evict`.

    Attributes:
        limit_bytes: The disk's size limit; 0 while the tier is shrunk after a failed write.
        is_short: That limit is below the configured size.
    """

    limit_bytes: int
    is_short: bool


# Reported in place of the real limit, so that the other nodes keep the value and resend it.
RESEND_VALUE = ReportedLimit(0, is_short=True)


def highest_evicted(band: int, evicts: int) -> int:
    """Return the highest band of values that may be evicted for an incoming copy.

    Args:
        band: The band of the incoming copy.
        evicts: `Evicts.CHEAP` or `Evicts.LESSER`.
    """
    if evicts == Evicts.CHEAP:
        band = min(band, MUCH_LESS)
    return highest_lesser(band)


class DiskBudget:
    """Divides the cold tier's space among the log, the ledger and the parts.

    Each of these reports its own sizes here. All sizes are in bytes.

    Attributes:
        capacity: The tier's current size limit. `allow_growth_to` can raise it, and a full disk
            lowers it.
        largest: The size of the largest entry that the tier takes.
        headroom_bytes: The space that the tier leaves free in its file system.
        ranking: The order in which rows and parts are evicted.
        log_bytes: The size of the log, with its dead entries.
        live_log_bytes: The size of the log's live entries.
        next_write_bytes: The size of the write to the log that is due or under way.
        longest_write_bytes: The size of the largest such write so far.
        segment_bytes: The largest size that an existing segment of the log was allowed.
        ledger_bytes: The size of the ledger at its last commit.
        pending_bytes: The size of the rows that the ledger has yet to write.
        part_bytes: The size of all parts, from their reservation on.
        largest_value_bytes: The size of the largest value's parts.
        requested_bytes: The size of a part that waits for room; see `request_space`.
        is_stopping: The node is saving its memory to the log, in order to stop.
    """

    def __init__(self, capacity_bytes: int) -> None:
        """Start with an empty disk."""
        self.capacity = capacity_bytes
        self.largest = capacity_bytes // LARGEST_SHARE  # the size limit for one entry
        self.headroom_bytes = MAX_HEADROOM_BYTES  # to be left free in the file system
        self.ranking = Ranking()  # the order in which rows and parts are evicted
        self.is_stopping = False

        # The sizes of the block log, and of its writes and files.
        self.log_bytes = 0
        self.live_log_bytes = 0
        self.next_write_bytes = 0
        self.longest_write_bytes = 0
        self.segment_bytes = 0

        # The sizes of the ledger and of the large values.
        self.ledger_bytes = 0
        self.pending_bytes = 0  # the rows that the ledger has yet to write
        self.part_bytes = 0
        self.largest_value_bytes = 0
        self.requested_bytes = 0  # the size of a part that is waiting for room
        # The size of the whole value that the waiting part belongs to.
        self._waiting_value_bytes = 0
        # The largest recently written value: its position in the order of writes, and its size.
        self._largest_recent_value = 0, 0

        # The limits. For a while, the tier may be allowed to exceed its configured size (a loan).
        self.configured_bytes = capacity_bytes
        self._space_bytes = sys.maxsize  # what the file system has room for
        self._loan_limit = 0  # the capacity that the present loan allows
        self._highest_loan_limit = 0  # the most that any loan has allowed
        self._borrowed_capacity = 0  # how far the capacity has grown under the present loan

    @property
    def is_shrunk(self) -> bool:
        """Whether the capacity was lowered for a while, because a write found no space."""
        return self.capacity < self.configured_bytes

    @property
    def is_short_of_space(self) -> bool:
        """Whether a failed write or a small file system limits the tier to less than configured."""
        return self.limit < self.configured_bytes

    @property
    def limit(self) -> int:
        """The bytes that the log, the ledger and the parts may use together."""
        return min(self.capacity, self._space_bytes)

    def note_space(self, size_bytes: int) -> None:
        """Limit the tier to the space that its file system offers, minus some headroom.

        The headroom is for SQLite's write-ahead log, for other programs, and for the Raft journal,
        which is often on the same disk.

        Args:
            size_bytes: The size of the tier's files plus the file system's free space.
        """
        self.headroom_bytes = min(size_bytes // HEADROOM_DIVISOR, MAX_HEADROOM_BYTES)
        self._space_bytes = size_bytes - self.headroom_bytes

    def note_stop(self, *, is_stopping: bool) -> None:
        self.is_stopping = is_stopping

    # --- the sizes that the stores report ---------------------------------------------------------

    def reset_log(self, size_bytes: int, live_bytes: int, longest_write_bytes: int) -> None:
        """Replace all figures of the log, because it was emptied or adopted."""
        self.log_bytes = size_bytes
        self.live_log_bytes = live_bytes
        self.longest_write_bytes = longest_write_bytes

    def note_log(self, size_bytes: int) -> None:
        self.log_bytes = size_bytes

    def add_live(self, size_bytes: int) -> None:
        """Count more live entries in the log, or fewer if the size is negative."""
        self.live_log_bytes += size_bytes

    def note_write(self, size_bytes: int) -> None:
        """Record the size of the next write to the log; 0 once that has ended."""
        self.longest_write_bytes = max(self.longest_write_bytes, size_bytes)
        self.next_write_bytes = size_bytes

    def note_segment(self, size_bytes: int) -> None:
        self.segment_bytes = size_bytes

    def note_ledger(self, size_bytes: int) -> None:
        self.ledger_bytes = size_bytes

    def add_pending(self, size_bytes: int) -> None:
        """Count more rows that the ledger has yet to write, or fewer if the size is negative."""
        self.pending_bytes += size_bytes

    def note_parts(self, size_bytes: int, largest_value_bytes: int) -> None:
        self.part_bytes = size_bytes
        self.largest_value_bytes = largest_value_bytes

    # --- loans ------------------------------------------------------------------------------------

    def allow_growth_to(self, max_bytes: int) -> None:
        """Allow the capacity to grow with the content, beyond the configured size.

        Args:
            max_bytes: The highest capacity allowed. 0 ends this loan.
        """
        self._loan_limit = max_bytes
        self._highest_loan_limit = max(max_bytes, self._highest_loan_limit)
        self.grow_to_fit()

    def cover_adopted_content(self) -> None:
        """Raise the capacity to cover the content that was adopted from the previous process.

        The upper bound is the largest size that `allow_growth_to` has ever allowed, even if that
        allowance has ended.
        """
        self.capacity = max(self.capacity, min(self._highest_loan_limit, self.used_bytes))

    def grow_to_fit(self, more_bytes: int = 0) -> None:
        """Raise the capacity to fit the content plus ``more_bytes``, as far as is allowed."""
        was_disk_full = self.capacity < self._borrowed_capacity  # a full disk lowers the capacity
        if was_disk_full:
            self._loan_limit = 0

        if self._loan_limit:
            wanted_capacity = 2 * (self.used_bytes + more_bytes)
            self.capacity = max(self.capacity, min(self._loan_limit, wanted_capacity))
        self._borrowed_capacity = min(self.capacity, self._loan_limit)

    @property
    def is_over_allowed_size(self) -> bool:
        """Whether the capacity is still raised, though it is no longer allowed to grow."""
        return self.capacity > self.configured_bytes and not self._loan_limit

    def shrink_toward_configured_size(self) -> None:
        """Lower a temporarily raised capacity by one step toward the configured size.

        Call this only while the log is idle: all dead entries are released, the entries saved from
        eviction are on the disk again, and no more are due to be saved.
        """
        # The capacity is lowered only as far as the content has shrunk. Each step then works as on
        # a full disk: the rescue scan moves the live entries of one segment, and a write evicts it.
        # Lowering it in one step would evict the oldest blocks with all their live entries.
        self.capacity = max(self.configured_bytes, min(self.capacity, self.used_bytes))

    # --- the shares of the log, the ledger and parts ----------------------------------------------

    @property
    def used_bytes(self) -> int:
        return self.log_bytes + self.ranked_bytes

    @property
    def ranked_bytes(self) -> int:
        return self.part_bytes + self.ledger_bytes

    @property
    def has_parts_or_rows(self) -> bool:
        """Whether parts or rows use, or wait for, some of the disk's space."""
        return bool(self.part_bytes or self.requested_bytes or self.ledger_bytes)

    def request_space(self, size_bytes: int, value_bytes: int) -> None:
        """Record that a large value's part is waiting for disk space to be freed.

        Args:
            size_bytes: The size of the part; 0 if none is waiting.
            value_bytes: The size of its large value on this disk, including this part.
        """
        self.requested_bytes = size_bytes
        self._waiting_value_bytes = value_bytes

    def log_share(self, value_bytes: int = 0) -> int:
        """Return the disk space that is reserved for the log of non-persistent entries.

        ``value_bytes`` is the size of a large value that is being written. A single large value may
        take most of the log's share.
        """
        if self.is_stopping:
            # The log gets only the free space. Otherwise the entries from memory would evict rows
            # and parts, which even a crash keeps.
            return 0

        limit = self.limit
        needed_bytes = self._log_needed_bytes

        # The log may always have a fifth of the disk. If it needs more, it may have half of the
        # space that valuable data leaves free.
        share_bytes = limit // NEWCOMERS_SHARE
        if needed_bytes > share_bytes:
            share_bytes = max(share_bytes, (limit - self.valuable_bytes) // 2)

        # The largest value must still fit, beside a minimal ledger.
        largest_value_bytes = max(value_bytes, self.largest_value_bytes, self._waiting_value_bytes)
        min_ledger_bytes = min(self.ledger_bytes, self.min_reserve_bytes)
        remaining_bytes = limit - largest_value_bytes - min_ledger_bytes
        max_bytes = max(remaining_bytes, self.min_reserve_bytes)  # the log always keeps a minimum

        return min(needed_bytes, share_bytes, max_bytes)

    @property
    def min_reserve_bytes(self) -> int:
        return self.limit // MIN_RESERVE_DIVISOR

    @property
    def old_segment_bytes(self) -> int:
        """An upper bound on the size of any existing segment file of the log."""
        return min(self.segment_bytes, self.log_bytes) if self.segment_bytes else 0

    @property
    def _log_needed_bytes(self) -> int:
        """The disk space that the log needs in order to keep all its live entries."""
        live_bytes = self.live_log_bytes + self.next_write_bytes
        needed_bytes = LOG_FACTOR * live_bytes + 3 * self.longest_write_bytes
        # The rescue scan stays two segments ahead. With less room it would move entries forever.
        return int(needed_bytes) + self.old_segment_bytes + self.limit // EVICTION_ZONE_DIVISOR // 2

    @property
    def log_target(self) -> int:
        """The size to which the log may grow, or has to shrink."""
        return max(self.limit - self.ranked_bytes - self.requested_bytes, self.log_share())

    @property
    def log_limit_bytes(self) -> int:
        """The log's current size limit, which falls to `log_target` only as the log shrinks.

        Lowering the limit in one step would evict the oldest blocks with all their live entries.
        """
        if not self.has_parts_or_rows:
            return self.limit
        return max(self.log_target, min(self.log_bytes, self.limit))

    def max_ranked_bytes(self, value_bytes: int = 0) -> int:
        """Return the disk space that rows and parts may use together.

        A large value of ``value_bytes`` that is being written may take space from the log's share.
        """
        return self.limit - self.log_share(value_bytes)

    def max_kept_bytes(self) -> int:
        """Return the disk space that rows and parts may keep between writes.

        A failed write alone is no reason to evict, but a file system that other programs have
        filled is.
        """
        limit = min(max(self.capacity, self.configured_bytes), self._space_bytes)
        return limit - min(self.log_bytes, self.log_share())

    @property
    def excess_bytes(self) -> int:
        """By how much the tier is too large for its file system."""
        return self.used_bytes - self._space_bytes

    # --- what is worth its room -------------------------------------------------------------------

    @property
    def lowest_row(self) -> Rank:
        """The rank of the next row that may be evicted to make room for a part.

        It is LAST if the ledger is down to its minimum size, which it needs for manifests.
        """
        return self.ranking.lowest_row if self.ledger_bytes > self.min_reserve_bytes else LAST

    @property
    def _free_bytes(self) -> int:
        return self.max_ranked_bytes() - self.ranked_bytes - self.pending_bytes

    @property
    def valuable_bytes(self) -> int:
        """The disk space that valuable rows and parts take."""
        return self.ranking.parts.valuable + self.disk_bytes_of_rows(self.ranking.rows.valuable)

    @property
    def spare_bytes(self) -> int:
        """The disk space that is available without evicting any valuable value."""
        return max(self.max_ranked_bytes() - self.valuable_bytes, 0)

    def _bytes_up_to(self, highest: int) -> int:
        """Return the disk space used by the values in bands up to ``highest``."""
        ranking = self.ranking
        return ranking.parts.up_to(highest) + self.disk_bytes_of_rows(ranking.rows.up_to(highest))

    def disk_bytes_of_rows(self, row_bytes: int) -> int:
        """Estimate the disk space for rows of this raw size, at the ledger's compression ratio."""
        if not row_bytes:
            return 0
        return row_bytes * (self.ledger_bytes + self.pending_bytes) // self.ranking.rows.total

    def admits(self, size_bytes: int, band: int, evicts: int) -> bool:
        """Return whether the disk accepts a copy of a row or of a part from another node.

        Args:
            size_bytes: The disk space that the copy needs.
            band: The value's worth band.
            evicts: Which stored values may be evicted to make room for it, as an `Evicts`.
        """
        if self.would_use_write_reserve(size_bytes, band, evicts):
            return False
        may_evict_any_band = evicts > Evicts.LESSER
        if may_evict_any_band or size_bytes <= self._free_bytes:
            return True

        highest_band = highest_evicted(band, evicts)
        return evicts != Evicts.NEVER and size_bytes <= self._room_up_to(highest_band)

    def would_use_write_reserve(self, size_bytes: int, band: int, evicts: int) -> bool:
        """Return whether an incoming copy would use up the space that is reserved for new writes.

        This applies only to a valuable value that is safe on another disk (``evicts`` is CHEAP).
        Recent values are protected from eviction, so without that reserve even cheap ones would
        push out valuable values.
        """
        if evicts != Evicts.CHEAP or not is_valuable(band):
            return False
        write_reserve_bytes = self.limit // NEWCOMERS_SHARE + self.min_reserve_bytes
        return size_bytes + write_reserve_bytes > self.spare_bytes

    def note_recent_value(self, stamp: int, value_bytes: int) -> None:
        """Track the largest recently written value, after a value has gained a part.

        Args:
            stamp: The value's position in the order of writes; see `Ranking.stamp`.
            value_bytes: Its size on this disk now.
        """
        if value_bytes >= self._largest_recent_value_bytes:
            self._largest_recent_value = stamp, value_bytes

    @property
    def _largest_recent_value_bytes(self) -> int:
        stamp, value_bytes = self._largest_recent_value
        return value_bytes if stamp >= self.ranking.oldest_newcomer(self.limit) else 0

    def _room_up_to(self, highest_band: int) -> int:
        """Return the bytes that are free, or could be freed by evicting cheap values.

        The values in the bands up to ``highest_band`` count as cheap.
        """
        cheap_bytes = self._bytes_up_to(highest_band)
        evictable_bytes = max(cheap_bytes - self._protected_bytes_up_to(highest_band), 0)
        return self._free_bytes + evictable_bytes

    def _protected_bytes_up_to(self, highest_band: int) -> int:
        """Return the most disk space in the bands up to ``highest_band`` that may be unevictable.

        The data that was written last, a fifth of the disk's limit, is protected from eviction. Its
        bands are not tracked, so this assumes the worst case: that it is all in these bands.
        """
        protected_bytes = self.limit // NEWCOMERS_SHARE

        # That fifth is measured in raw bytes. Rows may take more than that on the disk, so assume
        # that as much of it as possible is rows, and add their overhead.
        raw_row_bytes = min(self.ranking.rows.up_to(highest_band), protected_bytes)
        row_overhead_bytes = max(self.disk_bytes_of_rows(raw_row_bytes) - raw_row_bytes, 0)
        protected_bytes += row_overhead_bytes

        # A recent large value is protected as a whole, even if it alone exceeds the fifth.
        part_bytes_in_bands = self.ranking.parts.up_to(highest_band)
        protected_value_bytes = min(self._largest_recent_value_bytes, part_bytes_in_bands)

        return max(protected_bytes, protected_value_bytes)

    def room_for_extra_copies(self, band: int) -> int:
        """Return the bytes that can be written before the extra copies of this band must go.

        An extra copy never takes the place of a very costly value. It takes that of a valuable one
        only if that is worth much less.
        """
        very_costly_bands = self.ranking.rows.very_costly + self.ranking.parts.very_costly
        lowest_protected_band = min([max(band, MUCH_LESS), *very_costly_bands])
        return self._room_up_to(highest_lesser(lowest_protected_band))

    @property
    def margin_bytes(self) -> int:
        """The space that extra copies leave free, because sizes are only estimates."""
        return self.limit // MARGIN_DIVISOR

    def admits_extra_copy(self, size_bytes: int, band: int) -> bool:
        """Return whether there is lasting room for a copy that stands in for another disk.

        The margin counts twice, so that a copy which was just evicted is not admitted again.
        """
        return size_bytes + 2 * self.margin_bytes <= self.room_for_extra_copies(band)

    def is_clearly_larger(self, limit_bytes: int, *, than: int) -> bool:
        """Compare the size limits of two disks, ignoring a difference that is small for ours."""
        return limit_bytes > than + 2 * self.min_reserve_bytes

    def should_also_evict(self, band: int, their_limit: int, is_short: bool) -> bool:
        """Return whether to evict a value because another node's disk has evicted its copy.

        Similar disks evict together, so that a value has all its copies or none. This disk keeps
        the value in these cases:

        - Values of much lower priority take at least 1 / SPARE_DIVISOR of it. Its free space counts
          toward that if it is the larger disk, or the value is valuable.
        - It is the larger disk, the value is valuable, and there is still room for such
          values.
        - It is the larger disk, and the other has less space than configured. A faulty disk must
          not empty a healthy one.

        Args:
            band: The value's worth band.
            their_limit: The other disk's size limit.
            is_short: Whether that limit is below the other disk's configured size.
        """
        is_larger_disk = self.is_clearly_larger(self.limit, than=their_limit)
        is_worth_keeping = is_valuable(band) and self.spare_bytes > self.min_reserve_bytes
        if is_larger_disk and (is_short or is_worth_keeping):
            return False

        reclaimable_bytes = self._bytes_up_to(band - MUCH_LESS)  # the values worth much less
        if is_larger_disk or is_valuable(band):
            reclaimable_bytes += max(self._free_bytes, 0)
        has_room_to_spare = reclaimable_bytes >= self.limit // SPARE_DIVISOR
        return not has_room_to_spare

    @property
    def reported_limit(self) -> ReportedLimit:
        """This disk's limit, as it is reported with each notice of an eviction."""
        limit_bytes = 0 if self.is_shrunk else self.limit
        return ReportedLimit(limit_bytes, self.is_short_of_space)


class WholeDisk:
    """A view of the disk tier's total size and capacity, across all of its stores."""

    def __init__(self, budget: DiskBudget) -> None:
        self._budget = budget

    @property
    def size_bytes(self) -> int:
        return self._budget.used_bytes

    @property
    def capacity(self) -> int:
        """The capacity to report. A small file system lowers it only once the tier is near full."""
        budget = self._budget
        return budget.limit if budget.used_bytes > NEAR_SHARE * budget.limit else budget.capacity

    @capacity.setter
    def capacity(self, capacity_bytes: int) -> None:
        self._budget.capacity = capacity_bytes
