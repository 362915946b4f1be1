"""The cold tier as the shard knows it: which entries of which blocks are still alive.

    oldest ....... hand ............................ end <-- written
      evicted next   '-- `SecondChance` moves what is to stay

The store knows a block by its *serial*, which counts blocks in the order in which they were
written, and evicted. That is not the order of their numbers: large values overtake warm.

This log shares one `limit` with the ledger and the files of parts, which are ranked together
(`ranking.py`). Either side may fill the tier. The log can claim half of the room that valuable rows
and parts leave, and at least a fifth of the tier.
"""

from __future__ import annotations

import math
import sys
from array import array
from bisect import bisect_right

from tiercluster.cluster.protocol.messages import Evicts
from tiercluster.store.ranking import (
    LAST,
    MUCH_LESS,
    NEWCOMERS_SHARE,
    Rank,
    Ranking,
    highest_lesser,
)

from .warm import LARGEST_SHARE, Block

DUE_SHARE = 32  # the oldest 1 / DUE_SHARE of a full disk is due for eviction
MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES = 2**16, 2**26  # the store evicts so much at once
# While less of the disk is alive, all live entries are moved. That writes each at most five times.
CROWDED_SHARE = 0.8
LOG_FACTOR = 1.3  # the room in which a log is not crowded, as a multiple of its live bytes
HEADER_BYTES = 24  # of a block in the store
GROUP_BLOCKS = 1024  # whose versions are remembered in one array
HEADROOM_SHARE, MAX_HEADROOM_BYTES = 16, 64 * 2**20  # of the file system is left free
LEAST_SHARE = 16  # of the tier stays with the log, and with the ledger, however large a value is
NEAR_SHARE = 0.75  # of the limit
SPARE_SHARE = 4  # see `follows`


class ColdTier:
    """A row for each block, from the serial ``first`` on: ``live`` and ``read`` have a bit for each
    entry. Runs of consecutive blocks lead from numbers to serials. ``ahead_bytes`` lie after the
    hand; ``longest`` is the largest write, ``next_bytes`` the one that is due. ``segments``:
    (serial, size), the sizes falling. No segment of the store is larger than the first size, until
    that serial has been evicted.

    ``capacity`` is that of the tier, ``size_bytes`` that of the log. ``file_bytes``: of all parts;
    ``largest_value_bytes``: of those of one value; ``wanted_bytes``: of one that waits for room.
    ``pending_bytes``: of the rows that the ledger has yet to write."""

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity = capacity_bytes  # in force now
        self._own = capacity_bytes
        self._space_bytes = sys.maxsize  # that the file system leaves the tier
        self.headroom_bytes = MAX_HEADROOM_BYTES
        self.ranking = Ranking()
        self._lent = self._max_lent = self._fitted = 0
        self.largest = capacity_bytes // LARGEST_SHARE
        self.size_bytes = self.live_bytes = self.ahead_bytes = self.count = self.longest = 0
        self.next_bytes = self.ledger_bytes = self.pending_bytes = 0
        self.has_leftovers = False  # the store may still have blocks from before `clear`
        self.file_bytes = self.largest_value_bytes = self.wanted_bytes = self._wanting_bytes = 0
        self.first = self.oldest = self.hand = 1
        self.segments: list[tuple[int, int]] = []
        self.live, self.read, self.stored = array("Q"), array("Q"), array("I")
        self.raw_kib, self.counts = array("H"), array("B")
        self.large, self.large_shares = array("Q"), array("B")  # see `Block`
        self.versions = array("Q")  # of each block's first entry
        # By group: where the versions of each block begin, 0 if they are not known; then those.
        self._learnt: dict[int, array[int]] = {}
        self._learnt_bytes = 0
        self.run_numbers, self.run_serials, self.run_sizes = array("Q"), array("Q"), array("I")

    @property
    def _rows(self) -> tuple[array[int], ...]:
        sizes = self.stored, self.raw_kib, self.counts, self.large, self.large_shares
        return self.live, self.read, self.versions, *sizes

    @property
    def _runs(self) -> tuple[array[int], ...]:
        return self.run_numbers, self.run_serials, self.run_sizes

    @property
    def end(self) -> int:
        return self.first + len(self.live)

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

    @property
    def table_bytes(self) -> int:
        columns = self._rows + self._runs
        return sum([len(column) * column.itemsize for column in columns]) + self._learnt_bytes

    @property
    def lowest(self) -> int:
        """No block on the disk has a lower number; 0 if there is none."""
        if not self.run_numbers:
            return 0
        return self.run_numbers[0] + max(0, self.oldest - self.run_serials[0])

    def row_of(self, number: int) -> int:
        """The block's row; negative if it is not on the disk."""
        run = bisect_right(self.run_numbers, number) - 1
        if run < 0 or (offset := number - self.run_numbers[run]) >= self.run_sizes[run]:
            return -1
        return self.run_serials[run] + offset - self.first

    def reserve(self, count: int) -> int:
        """The first of ``count`` new serials. They stay unused if their write fails."""
        for column in self._rows:
            column.extend([0] * count)
        size_bytes = min(self._segment_bytes, self._margin)
        larger = [one for one in self.segments if one[1] > size_bytes]
        self.segments = [*larger, (self.end - 1, size_bytes)]
        return self.end - count

    def occupy(self, serial: int, size_bytes: int) -> None:
        """The store has a block of this size, or may have. It is dead unless `add` follows."""
        self.stored[serial - self.first] = HEADER_BYTES + size_bytes
        self.ahead_bytes += HEADER_BYTES + size_bytes

    def add(self, number: int, serial: int, block: Block) -> None:
        """The block has been written."""
        row = serial - self.first
        self.live[row], self.read[row], self.counts[row] = block.live, block.read, block.count
        self.raw_kib[row], self.versions[row] = block.raw_bytes // 1024 + 1, block.version
        self.large[row], self.large_shares[row] = block.large, block.large_share
        self._count(row, block.live, 1)
        run = bisect_right(self.run_numbers, number)
        if run and row and self.row_of(number - 1) == row - 1:
            self.run_sizes[run - 1] += 1
        else:
            for column, value in zip(self._runs, (number, serial, 1), strict=True):
                column.insert(run, value)

    def knows_versions(self, serial: int) -> bool:
        return self.counts[serial - self.first] == 1 or self._learnt_at(serial) > 0

    def _learnt_at(self, serial: int) -> int:
        group = self._learnt.get(serial // GROUP_BLOCKS)
        return group[serial % GROUP_BLOCKS] if group else 0

    def version_of(self, serial: int, ordinal: int) -> int:
        """The version of an entry on the disk; 0 if it is not known."""
        if start := self._learnt_at(serial):
            return self._learnt[serial // GROUP_BLOCKS][start + ordinal]
        return 0 if ordinal else self.versions[serial - self.first]

    def learn_versions(self, serial: int, versions: list[int]) -> None:
        """Remember those of a block's entries, until its group is evicted or `forget_versions`."""
        if serial < self.oldest or self._learnt_at(serial):
            return
        if (group := self._learnt.get(serial // GROUP_BLOCKS)) is None:
            group = self._learnt[serial // GROUP_BLOCKS] = array("Q", (0,)) * GROUP_BLOCKS
            self._learnt_bytes += GROUP_BLOCKS * group.itemsize
        group[serial % GROUP_BLOCKS] = len(group)
        group.extend(versions)
        self._learnt_bytes += len(versions) * group.itemsize

    def forget_versions(self, before: float = math.inf) -> None:
        """Forget what was learnt of the groups that end before this serial."""
        for number in [one for one in self._learnt if (one + 1) * GROUP_BLOCKS <= before]:
            group = self._learnt.pop(number)
            self._learnt_bytes -= len(group) * group.itemsize

    def release(self, row: int, bits: int) -> int:
        """These entries of a block are dead; return how many were alive."""
        if bits := self.live[row] & bits:
            self.live[row] ^= bits
            self._count(row, bits, -1)
        return bits.bit_count()

    def _count(self, row: int, bits: int, sign: int) -> None:
        """A block's large entries count as equally large, and so do its others."""
        large, in_large = self.large[row], self.stored[row] * self.large_shares[row] // 256
        each = (self.stored[row] - in_large) // (self.counts[row] - large.bit_count())
        self.count += sign * bits.bit_count()
        self.live_bytes += sign * (bits & ~large).bit_count() * each
        if large:
            self.live_bytes += sign * (bits & large).bit_count() * (in_large // large.bit_count())

    def pass_to(self, serial: int) -> None:
        """Advance the hand."""
        if serial > self.hand:
            self.ahead_bytes -= sum(self.stored[self.hand - self.first : serial - self.first])
            self.hand = serial

    def rewind(self) -> None:
        """Put the hand back to the oldest block."""
        self.ahead_bytes += sum(self.stored[self.oldest - self.first : self.hand - self.first])
        self.hand = self.oldest

    def evict(self, oldest: int) -> int:
        """The store has evicted the blocks before this serial; return their live entries."""
        self.pass_to(oldest)
        rows = range(self.oldest - self.first, oldest - self.first)
        count = sum([self.release(row, -1) for row in rows if self.live[row]])
        self.oldest = max(self.oldest, oldest)
        self._trim(rows.stop > len(self.live) // DUE_SHARE)
        return count

    def _trim(self, with_rows: bool) -> None:
        runs, count = zip(self.run_serials, self.run_sizes, strict=True), len(self.run_sizes)
        over = next((at for at, run in enumerate(runs) if sum(run) > self.oldest), count)
        for column in self._runs:
            del column[:over]
        self.segments = [one for one in self.segments if one[0] >= self.oldest]
        if with_rows:  # this moves the whole table
            for column in self._rows:
                del column[: self.oldest - self.first]
            self.first = self.oldest
            self.forget_versions(self.oldest)

    def clear(self) -> None:
        """The store has been emptied, or is no longer trusted."""
        self.has_leftovers |= self.oldest < self.end
        self.oldest = self.hand = self.end
        self._trim(with_rows=True)
        self.size_bytes = self.live_bytes = self.ahead_bytes = self.count = 0

    def lend(self, max_bytes: int) -> None:
        """Let the capacity follow the content up to ``max_bytes``; 0: back to its own size."""
        self._lent, self._max_lent = max_bytes, max(max_bytes, self._max_lent)
        self.fit(is_calm=False)

    def restored(self) -> None:
        """The figures are those of the last process. A loan covers them even if it has ended."""
        self.capacity = max(self.capacity, min(self._max_lent, self.used_bytes))

    def fit(self, is_calm: bool, more_bytes: int = 0) -> None:
        """Take a step after `lend`. ``is_calm``: dead entries are known as such, and those that the
        hand has moved are on the disk again. ``more_bytes`` are about to come."""
        if self.capacity < self._fitted:  # the disk was full
            self._lent = 0
        if self._lent:
            self.capacity = max(self.capacity, min(self._lent, 2 * (self.used_bytes + more_bytes)))
        elif self.capacity > self._own and is_calm and self.due_bytes <= 0:
            # The limit sinks only as far as the store has shrunk, so each step is that of a full
            # disk: the hand moves the live entries of one segment, and a write evicts it. At once,
            # it would evict the oldest blocks with all that is alive in them.
            self.capacity = max(self._own, min(self.capacity, self.used_bytes))
        self._fitted = min(self.capacity, self._lent)

    # --- sharing the tier with files and the ledger ----------------------------------------------

    @property
    def used_bytes(self) -> int:
        return self.size_bytes + self.ranked_bytes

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
        self.wanted_bytes, self._wanting_bytes = size_bytes, value_bytes

    def log_share(self, value_bytes: int = 0) -> int:
        """The room that rows and parts must leave to the log, for its live entries. A single large
        value, as one of ``value_bytes``, may take most of that."""
        limit, needed = self.limit, self._log_needs
        share = limit // NEWCOMERS_SHARE
        if needed > share:
            share = max(share, (limit - self._valuable_bytes) // 2)
        largest = max(value_bytes, self.largest_value_bytes, self._wanting_bytes)
        beside = limit - largest - min(self.ledger_bytes, self.least_bytes)
        return min(needed, share, max(beside, self.least_bytes))

    @property
    def least_bytes(self) -> int:
        return self.limit // LEAST_SHARE

    @property
    def _log_needs(self) -> int:
        needed = LOG_FACTOR * (self.live_bytes + self.next_bytes) + 3 * self.longest
        # The hand keeps two segments ahead. With less room it would move the entries for ever.
        return int(needed) + self._old_segment_bytes + self.limit // DUE_SHARE // 2

    @property
    def target_bytes(self) -> int:
        """The size to which the log may grow, or has to shrink."""
        return max(self.limit - self.ranked_bytes - self.wanted_bytes, self.log_share())

    @property
    def room(self) -> int:
        """The log's limit now. It sinks to its target only as the log shrinks, as in `fit`."""
        if not self.is_shared:
            return self.limit
        return max(self.target_bytes, min(self.size_bytes, self.limit))

    def ranked_room(self, value_bytes: int = 0) -> int:
        """What rows and parts may take together after a write."""
        return self.limit - self.log_share(value_bytes)

    def kept_room(self) -> int:
        """What they may keep while nothing is written. A failed write is no reason to evict by
        itself, but a file system that others have filled is one."""
        limit = min(max(self.capacity, self._own), self._space_bytes)
        return limit - min(self.size_bytes, self.log_share())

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
    def _valuable_bytes(self) -> int:
        return self.ranking.parts.valuable + self.room_of_rows(self.ranking.rows.valuable)

    @property
    def spare_bytes(self) -> int:
        """The room that rows and parts can get without the eviction of a valuable one."""
        return max(self.ranked_room() - self._valuable_bytes, 0)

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
        if evicts > Evicts.LESSER or size_bytes <= (free_bytes := self._free_bytes):
            return True
        # Newcomers are not evicted, and any of the lesser values may be one.
        lesser_bytes = self._bytes_up_to(highest_lesser(band)) - self.limit // NEWCOMERS_SHARE
        return evicts == Evicts.LESSER and size_bytes <= free_bytes + lesser_bytes

    def follows(self, band: int, their_limit: int, is_short: bool) -> bool:
        """Whether to evict a value because another disk has, which has that limit and `is_short`.

        Disks that fill alike follow each other, so a value has all its copies or none. But this one
        keeps the value if it has a fair share of much less valuable ones, or of room that the other
        lacks. And a sick disk must not empty a healthy one."""
        is_smaller = their_limit < self.limit - 2 * self.least_bytes
        if is_smaller and is_short:
            return False
        spare_bytes = max(self._free_bytes, 0) if is_smaller else 0
        return spare_bytes + self._bytes_up_to(band - MUCH_LESS) < self.limit // SPARE_SHARE

    @property
    def standing(self) -> tuple[int, bool]:
        """What another disk needs to know for `follows`."""
        return 0 if self.is_shrunk else self.limit, self.is_short

    # --- a full log -------------------------------------------------------------------------------

    @property
    def _segment_bytes(self) -> int:
        return min(max(self.room // DUE_SHARE // 2, MIN_SEGMENT_BYTES), MAX_SEGMENT_BYTES)

    @property
    def _old_segment_bytes(self) -> int:
        """The most that an existing segment holds."""
        return min(self.segments[0][1], self.size_bytes) if self.segments else 0

    @property
    def _margin(self) -> int:
        """The most that a write adds, and the most that a segment written now holds."""
        return min(max(self._segment_bytes, self.longest), self.room // 8)

    @property
    def due_bytes(self) -> int:
        """How far the hand has to advance, so that no write evicts what it has not passed."""
        # A segment keeps the size that it was given:
        # 1. A disk of 4 GiB is written in segments of 64 MiB, and then divided among 16 shards.
        # 2. The hand keeps ahead by two segments of the new size, 8 MiB.
        # 3. A write needs one byte, and the store evicts 64 MiB, with all that is alive in them.
        margin, oldest = self._margin, self._old_segment_bytes
        return self.ahead_bytes + max(margin, self.next_bytes) + max(margin, oldest) - self.room

    def has_room(self, size_bytes: int) -> bool:
        """Whether so many more live bytes stay within CROWDED_SHARE of the disk."""
        return self.live_bytes + size_bytes < self.room * CROWDED_SHARE

    @property
    def is_full(self) -> bool:
        return self.size_bytes + 2 * self._margin > self.room

    @property
    def is_crowded(self) -> bool:
        """Whether live entries have to go: there are too few dead bytes, or the limit has sunk."""
        # A write above the margin needs room of its own. Otherwise:
        # 1. Half of the disk is alive, and warm's next block is as large as the other half.
        # 2. The write waits for the hand, which moves live entries to the end and so frees nothing.
        # 3. The disk is rewritten for ever. Warm stays full, and a clean stop never ends.
        if self.next_bytes > self._margin and not self.has_room(self.next_bytes):
            return True
        most = min(self.room * CROWDED_SHARE, self.room - 3 * self._margin)
        return self.live_bytes >= most or self.size_bytes > self.room

    @property
    def waits_for_hand(self) -> bool:
        """Whether the next write could evict a live entry that has room on the disk."""
        return self.hand < self.end and self.due_bytes > 0 and not self.is_crowded


class WholeDisk:
    """The size and the limit of the tier: its log and its files together."""

    def __init__(self, disk: ColdTier) -> None:
        self._disk = disk

    @property
    def size_bytes(self) -> int:
        return self._disk.used_bytes

    @property
    def capacity(self) -> int:
        """A small file system is no news until the tier comes near its end."""
        disk = self._disk
        return disk.limit if disk.used_bytes > NEAR_SHARE * disk.limit else disk.capacity

    @capacity.setter
    def capacity(self, capacity_bytes: int) -> None:
        self._disk.capacity = capacity_bytes
