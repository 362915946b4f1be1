"""The log on the disk as the shard knows it: which entries of which blocks are still alive.

    oldest ....... hand ............................ end <-- written
      evicted next   '-- `SecondChance` moves what is to stay

The store knows a block by its *serial*, which counts blocks in the order in which they were
written, and evicted. That is not the order of their numbers: large values overtake warm.

The *hand* is the clock hand of the CLOCK algorithm, which runs ahead of eviction.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Any

from tiercluster.node.store.tiers.cold import DUE_SHARE, DiskBudget
from tiercluster.node.store.tiers.warm import Block

MIN_SEGMENT_BYTES = 2**16  # the store evicts a whole segment at once
MAX_SEGMENT_BYTES = 2**26
# While less of the disk is alive, all live entries are moved. That writes each at most five times.
CROWDED_SHARE = 0.8
HEADER_BYTES = 24  # of a block in the store
GROUP_BLOCKS = 1024  # whose versions are remembered in one array


class LogTable:
    """The in-memory table of the disk log's blocks, which tracks the live entries in each.

    A block is identified by its serial, which counts blocks in the order of writing. The log's
    total sizes are in the `DiskBudget`.

    Attributes:
        first: The serial of the first block here. Evicted blocks are removed in batches.
        oldest: The first serial that the store has not evicted; at least ``first``.
        clock_hand: The next block to scan for entries to save from eviction (`SecondChance`);
            between ``oldest`` and `end`.
        ahead_bytes: The size of the blocks from the hand on.
        count: The number of live entries.
        has_leftovers: Whether the store may still have blocks from before `clear`.
        live: For each block, a bit for each entry that is alive.
        read: For each block, a bit for each entry that has been read.
        stored: Each block's size on the disk.
        raw_kib: Each block's unpacked size.
        counts: Each block's number of entries, dead or alive.
    """

    def __init__(self, budget: DiskBudget) -> None:
        self._budget = budget
        self.first = 1
        self.oldest = 1
        self.clock_hand = 1
        self.ahead_bytes = 0
        self.count = 0
        self.has_leftovers = False
        self.live = array("Q")
        self.read = array("Q")
        self.stored = array("I")
        self.raw_kib = array("H")
        self.counts = array("B")
        self.large = array("Q")  # see `Block`
        self.large_shares = array("B")
        self.versions = array("Q")  # of each block's first entry
        # By group: where the versions of each block begin, 0 if unknown; then the versions.
        self._learnt: dict[int, array[int]] = {}
        self._learnt_bytes = 0
        # Runs of consecutive blocks lead from numbers to serials.
        self.run_numbers = array("Q")
        self.run_serials = array("Q")
        self.run_sizes = array("I")
        # Pairs of a serial and a size, the sizes falling. No segment of the store is larger than
        # the first size, until that serial has been evicted.
        self._segments: list[tuple[int, int]] = []

    @property
    def _columns(self) -> tuple[array[int], ...]:
        sizes = self.stored, self.raw_kib, self.counts, self.large, self.large_shares
        return self.live, self.read, self.versions, *sizes

    @property
    def _runs(self) -> tuple[array[int], ...]:
        return self.run_numbers, self.run_serials, self.run_sizes

    @property
    def end(self) -> int:
        """The sequence number that the next block written to the disk log will get."""
        return self.first + len(self.live)

    @property
    def table_bytes(self) -> int:
        columns = self._columns + self._runs
        return sum([len(column) * column.itemsize for column in columns]) + self._learnt_bytes

    @property
    def lowest(self) -> int:
        """A lower bound on the numbers of the blocks on the disk; 0 if there are none."""
        if not self.run_numbers:
            return 0
        return self.run_numbers[0] + max(0, self.oldest - self.run_serials[0])

    def position_of(self, number: int) -> int:
        """Return the block's position in this table; negative if it is not on the disk."""
        run = bisect_right(self.run_numbers, number) - 1
        if run < 0 or (offset := number - self.run_numbers[run]) >= self.run_sizes[run]:
            return -1
        return self.run_serials[run] + offset - self.first

    def reserve(self, count: int) -> int:
        """Allocate sequence numbers for ``count`` new blocks, and return the first.

        If the write fails, the numbers are not used again.
        """
        for column in self._columns:
            column.extend([0] * count)
        size_bytes = min(_segment_bytes(self._budget.log_room), self._margin)
        larger = [segment for segment in self._segments if segment[1] > size_bytes]
        self._set_segments([*larger, (self.end - 1, size_bytes)])
        return self.end - count

    def _set_segments(self, segments: list[tuple[int, int]]) -> None:
        self._segments = segments
        self._budget.note_segment(segments[0][1] if segments else 0)

    def occupy(self, serial: int, size_bytes: int) -> None:
        """Count the disk space of a block that may have been written, even if its write timed out.

        The block has no live entries until `add` is called.
        """
        self.stored[serial - self.first] = HEADER_BYTES + size_bytes
        self.ahead_bytes += HEADER_BYTES + size_bytes

    def add(self, number: int, serial: int, block: Block) -> None:
        """Record a block that has been written to the disk, with its live entries."""
        position = serial - self.first
        self.live[position] = block.live
        self.read[position] = block.read
        self.counts[position] = block.count
        self.raw_kib[position] = block.raw_bytes // 1024 + 1
        self.versions[position] = block.version
        self.large[position] = block.large
        self.large_shares[position] = block.large_share
        self._count(position, block.live, 1)
        run = bisect_right(self.run_numbers, number)
        if run and position and self.position_of(number - 1) == position - 1:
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
        """Return the version of an entry on the disk, or 0 if it is not known."""
        if start := self._learnt_at(serial):
            return self._learnt[serial // GROUP_BLOCKS][start + ordinal]
        return 0 if ordinal else self.versions[serial - self.first]

    def learn_versions(self, serial: int, versions: list[int]) -> None:
        """Cache the versions of a block's entries, until eviction or `forget_versions`."""
        if serial < self.oldest or self._learnt_at(serial):
            return
        if (group := self._learnt.get(serial // GROUP_BLOCKS)) is None:
            group = self._learnt[serial // GROUP_BLOCKS] = array("Q", (0,)) * GROUP_BLOCKS
            self._learnt_bytes += GROUP_BLOCKS * group.itemsize
        group[serial % GROUP_BLOCKS] = len(group)
        group.extend(versions)
        self._learnt_bytes += len(versions) * group.itemsize

    def forget_versions(self, before: float = math.inf) -> None:
        """Drop the cached entry versions of the blocks with sequence numbers below ``before``.

        Versions are cached in groups of GROUP_BLOCKS blocks, and only whole groups are dropped.
        """
        for number in [known for known in self._learnt if (known + 1) * GROUP_BLOCKS <= before]:
            group = self._learnt.pop(number)
            self._learnt_bytes -= len(group) * group.itemsize

    def release(self, position: int, bits: int) -> int:
        """Mark the block's entries in this bit mask as dead, and return how many were alive."""
        if bits := self.live[position] & bits:
            self.live[position] ^= bits
            self._count(position, bits, -1)
        return bits.bit_count()

    def _count(self, position: int, bits: int, sign: int) -> None:
        """Add the entries in a bit mask to the live totals, or subtract them if ``sign`` is -1.

        Sizes are estimates: a block's large entries count as equal in size, and so do the rest.
        """
        large = self.large[position]
        in_large = self.stored[position] * self.large_shares[position] // 256
        each = (self.stored[position] - in_large) // (self.counts[position] - large.bit_count())
        self.count += sign * bits.bit_count()
        size_bytes = (bits & ~large).bit_count() * each
        if large:
            size_bytes += (bits & large).bit_count() * (in_large // large.bit_count())
        self._budget.add_live(sign * size_bytes)

    def pass_to(self, serial: int) -> None:
        """Advance the clock hand, which looks for entries to save from eviction, to this serial."""
        if serial > self.clock_hand:
            self.ahead_bytes -= sum(self.stored[self.clock_hand - self.first : serial - self.first])
            self.clock_hand = serial

    def rewind(self) -> None:
        """Move the clock hand back to the oldest block, so that all blocks are examined again."""
        self.ahead_bytes += sum(
            self.stored[self.oldest - self.first : self.clock_hand - self.first]
        )
        self.clock_hand = self.oldest

    def evict(self, oldest: int) -> int:
        """Forget the evicted blocks before this serial. Return their number of live entries."""
        self.pass_to(oldest)
        positions = range(self.oldest - self.first, oldest - self.first)
        count = sum([self.release(position, -1) for position in positions if self.live[position]])
        self.oldest = max(self.oldest, oldest)
        self._trim(positions.stop > len(self.live) // DUE_SHARE)
        return count

    def _trim(self, with_columns: bool) -> None:
        runs = zip(self.run_serials, self.run_sizes, strict=True)
        count = len(self.run_sizes)
        over = next((at for at, run in enumerate(runs) if sum(run) > self.oldest), count)
        for column in self._runs:
            del column[:over]
        self._set_segments([segment for segment in self._segments if segment[0] >= self.oldest])
        if with_columns:  # this moves the whole table
            for column in self._columns:
                del column[: self.oldest - self.first]
            self.first = self.oldest
            self.forget_versions(self.oldest)

    def clear(self) -> None:
        """Forget all blocks, because the store was emptied or is no longer trusted."""
        self.has_leftovers |= self.oldest < self.end
        self.oldest = self.clock_hand = self.end
        self._trim(with_columns=True)
        self.ahead_bytes = 0
        self.count = 0
        self._budget.reset_log(0, 0, self._budget.longest_write_bytes)

    def note_leftovers(self, *, are_left: bool) -> None:
        """Record whether the store still has blocks from before `clear`."""
        self.has_leftovers = are_left

    def saved_figures(self) -> list[Any]:
        """Return the counters to save for a restart, in the order of the stored format."""
        budget = self._budget
        sizes = budget.log_bytes, budget.live_log_bytes, self.ahead_bytes
        serials = self.first, self.oldest, self.clock_hand
        return [*sizes, budget.longest_write_bytes, self._segments, self.count, *serials]

    def restore(self, figures: Sequence[Any], columns: Iterable[tuple[str, array[int]]]) -> None:
        """Take over the `saved_figures` of an earlier process, and its columns with their names."""
        for name, column in columns:
            setattr(self, name, column)
        size_bytes, live_bytes, self.ahead_bytes, longest_bytes, segments, self.count = figures[:6]
        self._budget.reset_log(size_bytes, live_bytes, longest_bytes)
        self.first, self.oldest, self.clock_hand = figures[6:]
        self._set_segments(segments)

    # --- a full log -------------------------------------------------------------------------------

    @property
    def _margin(self) -> int:
        """An upper bound on the bytes of one write, and of a newly written segment."""
        room = self._budget.log_room
        return min(max(_segment_bytes(room), self._budget.longest_write_bytes), room // 8)

    @property
    def due_bytes(self) -> int:
        """The bytes of old blocks to scan for entries worth saving, before writes evict them."""
        # A segment keeps the size that it was given:
        # 1. A disk of 4 GiB is written in segments of 64 MiB, and then divided among 16 shards.
        # 2. The hand keeps ahead by two segments of the new size, 8 MiB.
        # 3. A write needs one byte, and the store evicts 64 MiB, with all that is alive in them.
        budget = self._budget
        margin = self._margin
        lead_bytes = max(margin, budget.next_write_bytes) + max(margin, budget.old_segment_bytes)
        return self.ahead_bytes + lead_bytes - budget.log_room

    def has_room(self, size_bytes: int) -> bool:
        """Return whether ``size_bytes`` more live data fit in CROWDED_SHARE of the log's limit."""
        return self._budget.live_log_bytes + size_bytes < self._budget.log_room * CROWDED_SHARE

    @property
    def is_full(self) -> bool:
        return self._budget.log_bytes + 2 * self._margin > self._budget.log_room

    @property
    def is_crowded(self) -> bool:
        """Whether the log must evict live entries, because compaction cannot free enough space.

        That is so if too little of the log is dead, or if the log is above its limit.
        """
        # A write above the margin needs room of its own. Otherwise:
        # 1. Half of the disk is alive, and warm's next block is as large as the other half.
        # 2. The write waits for the hand, which moves live entries to the end and so frees nothing.
        # 3. The disk is rewritten for ever. Warm stays full, and a clean stop never ends.
        budget = self._budget
        margin = self._margin
        if budget.next_write_bytes > margin and not self.has_room(budget.next_write_bytes):
            return True
        room = budget.log_room
        most = min(room * CROWDED_SHARE, room - 3 * margin)
        return budget.live_log_bytes >= most or budget.log_bytes > room

    @property
    def waits_for_clock_hand(self) -> bool:
        """Whether writes must wait until the oldest blocks' live entries have been rewritten.

        A write would otherwise evict entries for which the disk has room.
        """
        return self.clock_hand < self.end and self.due_bytes > 0 and not self.is_crowded


def _segment_bytes(room_bytes: int) -> int:
    """Return the size of the segments that the store writes for a log with so much room."""
    return min(max(room_bytes // DUE_SHARE // 2, MIN_SEGMENT_BYTES), MAX_SEGMENT_BYTES)
