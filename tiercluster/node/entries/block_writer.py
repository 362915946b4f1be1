"""Moves blocks from memory to the disk: one message at a time, the oldest blocks first.

A block stays readable in memory until it is on disk, and remains there if the write fails. Only
values that no memory tier accepts wait for the disk; their writers are notified of a failure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from tiercluster.node.cold_messages import ColdWritten
from tiercluster.node.failover.tier_health import TierHealth
from tiercluster.node.failures import Failure, FailureKind
from tiercluster.node.tiers.blocks import MOST_ENTRIES, Record
from tiercluster.node.tiers.entry import COLD

from .cold_queue import Answered, ColdQueue
from .packed import PackedEntries

MESSAGE_BYTES = 2**20  # one block may be larger
MOST_LEAVING_BYTES = 8 * 2**20  # entries that bypass warm on their way to disk
PAUSE_S = 0.02  # after a failure

Written = Callable[[int, float], None]


@dataclass(slots=True)
class _Direct:
    """A value that waits for the disk. ``written`` gets its address, or 0."""

    address: int
    written: Written
    deadline: float


class BlockWriter:
    """``written`` counts the entries written to disk, ``bytes_written`` their size."""

    def __init__(self, packed: PackedEntries, queue: ColdQueue, tier_health: TierHealth) -> None:
        self._packed = packed
        self._queue = queue
        self._tier_health = tier_health
        self._under_way: tuple[int, ...] = ()
        self._bytes_under_way = 0
        self._pause_until = 0.0
        self._direct: list[_Direct] = []
        self.written = self.bytes_written = 0

    def counters(self) -> tuple[tuple[str, int], ...]:
        return ("written_to_disk", self.written), ("cold_bytes_written", self.bytes_written)

    @property
    def is_idle(self) -> bool:
        return not (self._under_way or self._packed.leaving.size_bytes)

    def put(self, record: Record, written: Written, deadline: float, now: float) -> bool:
        """Write a value that is in no other tier; False, without calling ``written``, if too many
        are waiting. ``deadline`` is in monotonic seconds; 0: none."""
        leaving = self._packed.leaving
        if leaving.size_bytes > MOST_LEAVING_BYTES:
            return False
        self._direct.append(_Direct(leaving.add(record), written, deadline))
        self.write(0, now)
        return True

    def write(self, excess_bytes: int, now: float) -> None:
        """Start writing the blocks that bypass warm, plus ``excess_bytes`` of warm's oldest blocks.
        Does nothing while another message is in flight."""
        if self._under_way or now < self._pause_until or COLD not in self._tier_health.writable:
            return
        self._packed.leaving.seal()
        blocks: list[tuple[int, bytes]] = []
        size, most = 0, min(MESSAGE_BYTES, self._packed.disk.capacity // 8)
        for number, data in self._candidates(excess_bytes, now):
            blocks.append((number, data))
            size += len(data)
            if size >= most:
                break
        if blocks:
            blocks.sort()
            self._bytes_under_way = size
            self._under_way = tuple([number for number, _ in blocks])
            self._queue.write(tuple(blocks), self._packed.disk.capacity, self._finish, now)

    def _candidates(self, excess_bytes: int, now: float) -> Iterator[tuple[int, bytes]]:
        for number, block in self._packed.leaving.sealed():
            yield number, block.data
        warm = self._packed.warm.blocks
        expired = []
        for number, block in warm.sealed():
            if excess_bytes <= 0:
                break
            excess_bytes -= len(block.data)
            if block.expires <= now:
                expired.append(number)
            else:
                yield number, block.data
        for number in expired:
            warm.remove(number)

    def _finish(self, answer: Answered, now: float) -> None:
        numbers, self._under_way = self._under_way, ()
        if isinstance(answer, ColdWritten):
            self.bytes_written += self._bytes_under_way
            self._settle(numbers, answer, now)
            return
        self._pause_until = now + PAUSE_S
        if isinstance(answer, Failure) and answer.kind is FailureKind.TOO_LARGE:
            self._drop(numbers, now)
        is_full = isinstance(answer, Failure) and answer.kind is FailureKind.NO_SPACE
        self._give_up(now, lambda direct: not is_full or 0 < direct.deadline <= now)

    def _settle(self, numbers: tuple[int, ...], answer: ColdWritten, now: float) -> None:
        """Record that these blocks are on disk."""
        packed = self._packed
        disk = packed.disk
        if answer.oldest > disk.oldest and answer.size_bytes < disk.capacity // 2:
            # There was room, so the missing blocks were not evicted: the disk was replaced.
            packed.lost.add_range(max(disk.first, disk.oldest), answer.oldest - 1, now)
        disk.newest = max(disk.newest, numbers[-1])
        disk.oldest, disk.size_bytes = answer.oldest, answer.size_bytes
        done = set(numbers)
        waited, self._direct = self._direct, []
        for direct in waited:
            if direct.address // MOST_ENTRIES in done:
                direct.written(direct.address, now)
            else:
                self._direct.append(direct)
        count = sum(
            [packed.warm.blocks.remove(one) + packed.leaving.remove(one) for one in numbers]
        )
        self.written += count
        disk.note_written(count, self._bytes_under_way)

    def _drop(self, numbers: tuple[int, ...], now: float) -> None:
        """Drop blocks that exceed the disk's whole capacity."""
        for number in numbers:
            self._packed.warm.blocks.remove(number)
            self._packed.leaving.remove(number)
        self._packed.lost.add(numbers, now)

    def _give_up(self, now: float, is_over: Callable[[_Direct], bool]) -> None:
        """Fail the waiting values for which ``is_over`` holds."""
        waited, self._direct = self._direct, []
        for direct in waited:
            if is_over(direct):
                self._packed.leaving.release(direct.address)
                direct.written(0, now)
            else:
                self._direct.append(direct)

    def tick(self, now: float) -> None:
        """Write the blocks that bypass warm; fail waiting values if overdue or if cold is out."""
        is_out = COLD not in self._tier_health.writable
        self._give_up(now, lambda direct: is_out or 0 < direct.deadline <= now)
        if is_out and not self._under_way and self._packed.leaving.size_bytes:
            self._packed.lost.add(self._packed.leaving.numbers(), now)
            self._packed.leaving.clear()
        self.write(0, now)
