"""Tracks the compressed blocks in the disk's log, and which of their entries are alive.

The table is a set of parallel arrays, with one position for each block. A block gets a number
when it is created, and a serial when it is written. A run is a series of blocks in which both
are consecutive.

    oldest ....... rescue scan ..................... end <-- written
      evicted next   '-- `SecondChance` moves what is to stay

The disk knows a block by its serial, which counts blocks in the order in which they are written
and evicted. That is not the order of their numbers, which blocks get when they are created,
because large entries go to the disk without waiting in the warm tier. A *run* is a series of blocks
in which both are consecutive.

A *segment* is a file of the log, which the disk evicts as a whole.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Any

from tiercluster.node.store.tiers.cold import EVICTION_ZONE_DIVISOR, DiskBudget
from tiercluster.node.store.tiers.warm import Block

MIN_SEGMENT_BYTES = 2**16  # the store evicts a whole segment at once
MAX_SEGMENT_BYTES = 2**26
# While less of the disk is alive, all live entries are moved. That writes each at most five times.
MAX_LIVE_SHARE = 0.8
HEADER_BYTES = 24  # of a block in the store
GROUP_BLOCKS = 1024  # whose versions are remembered in one array


class LogTable:
    """The in-memory table of the log's blocks. The log's total sizes are in the `DiskBudget`.

    Attributes:
        first_serial: The serial of the first block here. Evicted blocks are removed in batches.
        oldest_serial: The first serial that the store has not evicted; at least ``first_serial``.
        rescue_scan_serial: The next block to scan for entries to save from eviction
            (`SecondChance`); between ``oldest_serial`` and `end`.
        ahead_bytes: The size of the blocks from the rescue scan on.
        written_bytes: The size of all blocks that this process has written.
        count: The number of live entries.
        has_discarded_blocks: Whether the store may still have blocks from before `clear`.
        live_masks: For each block, a bit for each entry that is alive.
        read_masks: For each block, a bit for each entry that has been read.
        disk_bytes: Each block's size on the disk.
        unpacked_kib: Each block's unpacked size.
        counts: Each block's number of entries, dead or alive.
    """

    def __init__(self, budget: DiskBudget) -> None:
        """Create an empty table.

        A block gets a number when it is created, and a serial when it is written to the disk.
        """
        self._budget = budget
        self.first_serial = 1  # of the block at position 0
        self.oldest_serial = 1  # of the oldest block that has not been evicted
        self.rescue_scan_serial = 1  # the next block to scan for entries to save from eviction
        self.ahead_bytes = 0  # the size of the blocks from the rescue scan on
        self.written_bytes = 0
        self.count = 0  # the number of live entries
        self.has_discarded_blocks = False  # the disk may still have blocks from before `clear`

        # These arrays have one item for each block. A mask has one bit for each entry of the block.
        self.live_masks = array("Q")  # the mask of live entries
        self.read_masks = array("Q")  # the mask of entries that have been read
        self.disk_bytes = array("I")
        self.unpacked_kib = array("H")
        self.counts = array("B")  # the number of entries
        self.large_masks = array("Q")  # the mask of unusually large entries
        self.large_shares = array("B")  # their share of the block's bytes, in 256ths
        self.versions = array("Q")  # the version of the first entry

        # The versions of the other entries, as far as they were read; by group of blocks.
        self._cached_versions: dict[int, array[int]] = {}
        self._cached_version_bytes = 0

        # Maps block numbers to serials. One run says, for example, that the 50 blocks from number
        # 200 on have the serials from 170 on.
        self.run_numbers = array("Q")
        self.run_serials = array("Q")
        self.run_sizes = array("I")

        # Upper bounds on the size of the log's files, as (serial, size), the largest first. Each
        # bound applies until the block with its serial has been evicted.
        self._segments: list[tuple[int, int]] = []

    @property
    def _columns(self) -> tuple[array[int], ...]:
        """The arrays that have one item for each block."""
        sizes = self.disk_bytes, self.unpacked_kib, self.counts, self.large_masks, self.large_shares
        return self.live_masks, self.read_masks, self.versions, *sizes

    @property
    def _runs(self) -> tuple[array[int], ...]:
        """The arrays that have one item for each run of consecutive blocks."""
        return self.run_numbers, self.run_serials, self.run_sizes

    @property
    def end(self) -> int:
        """The serial that the next block written to the disk log will get."""
        return self.first_serial + len(self.live_masks)

    @property
    def table_bytes(self) -> int:
        """The memory that this table takes."""
        columns = self._columns + self._runs
        return (
            sum([len(column) * column.itemsize for column in columns]) + self._cached_version_bytes
        )

    @property
    def lowest(self) -> int:
        """A lower bound on the numbers of the blocks on the disk; 0 if there are none."""
        if not self.run_numbers:
            return 0
        return self.run_numbers[0] + max(0, self.oldest_serial - self.run_serials[0])

    def position_of(self, number: int) -> int:
        """Return the block's position in this table; negative if it is not on the disk."""
        run = bisect_right(self.run_numbers, number) - 1
        if run < 0:
            return -1

        offset = number - self.run_numbers[run]
        if offset >= self.run_sizes[run]:
            return -1
        return self.run_serials[run] + offset - self.first_serial

    def reserve(self, count: int) -> int:
        """Allocate serials for ``count`` new blocks, and return the first.

        If the write fails, the serials are not used again.
        """
        for column in self._columns:
            column.extend([0] * count)

        # Record how large the segment with these blocks can be. That replaces all smaller bounds.
        segment_bytes = min(_segment_bytes(self._budget.log_limit_bytes), self._margin_bytes)
        larger_segments = [
            (serial, size) for serial, size in self._segments if size > segment_bytes
        ]
        self._set_segments([*larger_segments, (self.end - 1, segment_bytes)])
        return self.end - count

    def _set_segments(self, segments: list[tuple[int, int]]) -> None:
        """Replace the bounds on the segments' sizes, and report the largest to the budget."""
        self._segments = segments
        _, largest_bytes = segments[0] if segments else (None, 0)
        self._budget.note_segment(largest_bytes)

    def occupy(self, serial: int, size_bytes: int) -> None:
        """Count the disk space of a block that may have been written, even if its write timed out.

        The block has no live entries until `add` is called.
        """
        self.disk_bytes[serial - self.first_serial] = HEADER_BYTES + size_bytes
        self.ahead_bytes += HEADER_BYTES + size_bytes
        self.written_bytes += HEADER_BYTES + size_bytes

    def add(self, number: int, serial: int, block: Block) -> None:
        """Record a block that has been written to the disk, with its live entries.

        The block got its ``number`` when it was created, and its ``serial`` when it was written.
        """
        position = serial - self.first_serial
        self.live_masks[position] = block.live
        self.read_masks[position] = block.read
        self.counts[position] = block.count
        self.unpacked_kib[position] = block.raw_bytes // 1024 + 1
        self.versions[position] = block.version
        self.large_masks[position] = block.large
        self.large_shares[position] = block.large_share
        self._update_live_totals(position, block.live, sign=1)
        self._map_number_to_serial(number, serial)

    def _map_number_to_serial(self, number: int, serial: int) -> None:
        """Remember which serial the block with this number has on the disk.

        The mapping is stored as runs. One run says, for example, that the 50 blocks from number
        200 on have the serials from 170 on.
        """
        position = serial - self.first_serial
        next_run = bisect_right(self.run_numbers, number)
        has_predecessor = next_run > 0 and position > 0
        if has_predecessor and self.position_of(number - 1) == position - 1:
            self.run_sizes[next_run - 1] += 1  # the block continues the previous block's run
        else:
            self.run_numbers.insert(next_run, number)
            self.run_serials.insert(next_run, serial)
            self.run_sizes.insert(next_run, 1)

    def knows_versions(self, serial: int) -> bool:
        """Return whether the versions of all entries in this block are known without a read."""
        return (
            self.counts[serial - self.first_serial] == 1 or self._cached_versions_offset(serial) > 0
        )

    def _cached_versions_offset(self, serial: int) -> int:
        """Return where the block's versions begin in its group's array; 0 if they are unknown."""
        group = self._cached_versions.get(serial // GROUP_BLOCKS)
        return group[serial % GROUP_BLOCKS] if group else 0

    def version_of(self, serial: int, ordinal: int) -> int:
        """Return the version of an entry on the disk, or 0 if it is not known."""
        offset = self._cached_versions_offset(serial)
        if offset:
            return self._cached_versions[serial // GROUP_BLOCKS][offset + ordinal]
        if ordinal == 0:  # the version of a block's first entry is always known
            return self.versions[serial - self.first_serial]
        return 0

    def learn_versions(self, serial: int, versions: list[int]) -> None:
        """Remember the versions of a block's entries, which have just been read from the disk.

        To save memory, GROUP_BLOCKS blocks share one array. It begins with an offset for each
        block, which says where in the same array that block's versions are.
        """
        if serial < self.oldest_serial or self._cached_versions_offset(serial):
            return  # the block was evicted, or its versions are known already

        group_number = serial // GROUP_BLOCKS
        group = self._cached_versions.get(group_number)
        if group is None:
            group = array("Q", (0,)) * GROUP_BLOCKS
            self._cached_versions[group_number] = group
            self._cached_version_bytes += GROUP_BLOCKS * group.itemsize

        # Append the versions, and record in the block's offset where they begin.
        index_of_offset = serial % GROUP_BLOCKS
        group[index_of_offset] = len(group)
        group.extend(versions)
        self._cached_version_bytes += len(versions) * group.itemsize

    def forget_versions(self, before: float = math.inf) -> None:
        """Drop the cached entry versions of the blocks with serials below ``before``.

        Versions are cached in groups of GROUP_BLOCKS blocks, and only whole groups are dropped.
        """
        old_groups = [
            number for number in self._cached_versions if (number + 1) * GROUP_BLOCKS <= before
        ]
        for number in old_groups:
            group = self._cached_versions.pop(number)
            self._cached_version_bytes -= len(group) * group.itemsize

    def release(self, position: int, bits: int) -> int:
        """Mark the block's entries in this bit mask as dead, and return how many were alive."""
        live_bits = self.live_masks[position] & bits
        if live_bits:
            self.live_masks[position] ^= live_bits
            self._update_live_totals(position, live_bits, sign=-1)
        return live_bits.bit_count()

    def _update_live_totals(self, position: int, bits: int, sign: int) -> None:
        """Add some entries of a block to the count and size of all live entries.

        ``position`` selects the block, and the mask ``bits`` its entries. A ``sign`` of -1
        subtracts them instead.
        """
        self.count += sign * bits.bit_count()

        # The entries' sizes are not stored. But the block knows which entries are unusually large,
        # and their share of its bytes in 256ths. Assume equal sizes within each of the two kinds.
        large_mask = self.large_masks[position]
        block_bytes = self.disk_bytes[position]
        all_large_bytes = block_bytes * self.large_shares[position] // 256
        all_small_bytes = block_bytes - all_large_bytes
        all_small_count = self.counts[position] - large_mask.bit_count()

        selected_small_count = (bits & ~large_mask).bit_count()
        size_bytes = selected_small_count * (all_small_bytes // all_small_count)
        if large_mask:
            selected_large_count = (bits & large_mask).bit_count()
            size_bytes += selected_large_count * (all_large_bytes // large_mask.bit_count())
        self._budget.add_live(sign * size_bytes)

    def advance_rescue_scan(self, serial: int) -> None:
        """Advance the scan for entries to rescue from eviction to this serial."""
        if serial > self.rescue_scan_serial:
            self.ahead_bytes -= sum(
                self.disk_bytes[
                    self.rescue_scan_serial - self.first_serial : serial - self.first_serial
                ]
            )
            self.rescue_scan_serial = serial

    def rewind(self) -> None:
        """Move the rescue scan back to the oldest block, so that all blocks are examined again."""
        self.ahead_bytes += sum(
            self.disk_bytes[
                self.oldest_serial - self.first_serial : self.rescue_scan_serial - self.first_serial
            ]
        )
        self.rescue_scan_serial = self.oldest_serial

    def evict(self, oldest_serial: int) -> int:
        """Forget the blocks below this serial number, which the disk has evicted.

        Return how many live entries they had.
        """
        self.advance_rescue_scan(oldest_serial)

        # The arrays begin at `first_serial`, and may still have blocks that were evicted earlier.
        start_position = self.oldest_serial - self.first_serial
        end_position = oldest_serial - self.first_serial
        live_count = 0
        for position in range(start_position, end_position):
            if self.live_masks[position]:
                live_count += self.release(position, self.live_masks[position])
        self.oldest_serial = max(self.oldest_serial, oldest_serial)

        # Deleting from the arrays is slow, so wait until many of their blocks have been evicted.
        are_many_evicted = end_position > len(self.live_masks) // EVICTION_ZONE_DIVISOR
        self._drop_evicted(with_columns=are_many_evicted)
        return live_count

    def _drop_evicted(self, with_columns: bool) -> None:
        """Free this table's memory for the blocks that the disk has evicted.

        With ``with_columns``, also remove the blocks from the arrays that have an item for each
        block. That is slow, because it moves all other items.
        """
        # Drop the runs (series of consecutive blocks) that were evicted completely.
        evicted_run_count = 0
        for first_serial, block_count in zip(self.run_serials, self.run_sizes, strict=True):
            if first_serial + block_count > self.oldest_serial:
                break
            evicted_run_count += 1
        for column in self._runs:
            del column[:evicted_run_count]

        # Drop the recorded sizes of the log's files (segments) that are gone.
        self._set_segments(
            [(serial, size) for serial, size in self._segments if serial >= self.oldest_serial]
        )

        if with_columns:
            for column in self._columns:
                del column[: self.oldest_serial - self.first_serial]
            self.first_serial = self.oldest_serial
            self.forget_versions(before=self.oldest_serial)

    def clear(self) -> None:
        """Forget all blocks, because the store was emptied or is no longer trusted."""
        self.has_discarded_blocks |= self.oldest_serial < self.end
        self.oldest_serial = self.rescue_scan_serial = self.end
        self._drop_evicted(with_columns=True)
        self.ahead_bytes = 0
        self.count = 0
        self._budget.reset_log(0, 0, self._budget.longest_write_bytes)

    def note_discarded_blocks(self, *, are_left: bool) -> None:
        """Record whether the store still has blocks from before `clear`."""
        self.has_discarded_blocks = are_left

    def saved_figures(self) -> list[Any]:
        """Return the counters to save for a restart, in the order of the stored format."""
        budget = self._budget
        sizes = budget.log_bytes, budget.live_log_bytes, self.ahead_bytes
        serials = self.first_serial, self.oldest_serial, self.rescue_scan_serial
        return [*sizes, budget.longest_write_bytes, self._segments, self.count, *serials]

    def restore(self, figures: Sequence[Any], columns: Iterable[tuple[str, array[int]]]) -> None:
        """Take over the `saved_figures` of an earlier process, and its columns with their names."""
        for name, column in columns:
            setattr(self, name, column)
        size_bytes, live_bytes, self.ahead_bytes, longest_bytes, segments, self.count = figures[:6]
        self._budget.reset_log(size_bytes, live_bytes, longest_bytes)
        self.first_serial, self.oldest_serial, self.rescue_scan_serial = figures[6:]
        self._set_segments(segments)

    # --- a full log -------------------------------------------------------------------------------

    @property
    def _margin_bytes(self) -> int:
        """An upper bound on the bytes of one write, and of a newly written segment."""
        room = self._budget.log_limit_bytes
        return min(max(_segment_bytes(room), self._budget.longest_write_bytes), room // 8)

    @property
    def bytes_due_for_scan(self) -> int:
        """The bytes of old blocks to scan for entries worth saving, before writes evict them."""
        return self.ahead_bytes + self._lead_bytes - self._budget.log_limit_bytes

    @property
    def safe_bytes(self) -> int:
        """The bytes of the newest blocks, which neither the next write nor a trim will evict."""
        budget = self._budget
        return min(budget.log_target, budget.log_limit_bytes) - self._lead_bytes

    @property
    def _lead_bytes(self) -> int:
        """An upper bound on the bytes that one write to a full log evicts."""
        # That is one write and one segment, because the disk evicts a whole segment at a time. Old
        # segments keep their size when the log's limit is lowered, so they may be much larger than
        # new ones.
        budget = self._budget
        margin = self._margin_bytes
        return max(margin, budget.next_write_bytes) + max(margin, budget.old_segment_bytes)

    def has_room(self, size_bytes: int) -> bool:
        """Return whether ``size_bytes`` more live data fit in MAX_LIVE_SHARE of the log's limit."""
        return (
            self._budget.live_log_bytes + size_bytes < self._budget.log_limit_bytes * MAX_LIVE_SHARE
        )

    @property
    def is_full(self) -> bool:
        """Whether the log is within two writes of its size limit, counting dead entries too."""
        return self._budget.log_bytes + 2 * self._margin_bytes > self._budget.log_limit_bytes

    @property
    def must_evict_live_entries(self) -> bool:
        """Whether the log must evict live entries, because compaction cannot free enough space.

        That is so if too little of the log is dead, or if the log is above its limit.
        """
        # A large write that does not fit beside the live data must evict. Otherwise it would wait
        # forever for a compaction that only moves live entries around and frees nothing.
        budget = self._budget
        margin_bytes = self._margin_bytes
        if budget.next_write_bytes > margin_bytes and not self.has_room(budget.next_write_bytes):
            return True

        room_bytes = budget.log_limit_bytes
        max_live_bytes = min(room_bytes * MAX_LIVE_SHARE, room_bytes - 3 * margin_bytes)
        return budget.live_log_bytes >= max_live_bytes or budget.log_bytes > room_bytes

    @property
    def waits_for_rescue_scan(self) -> bool:
        """Whether writes must wait until the oldest blocks' live entries have been rewritten.

        A write would otherwise evict entries for which the disk has room.
        """
        return (
            self.rescue_scan_serial < self.end
            and self.bytes_due_for_scan > 0
            and not self.must_evict_live_entries
        )


def _segment_bytes(room_bytes: int) -> int:
    """Return the size of the segments that the store writes for a log with so much room."""
    return min(max(room_bytes // EVICTION_ZONE_DIVISOR // 2, MIN_SEGMENT_BYTES), MAX_SEGMENT_BYTES)
