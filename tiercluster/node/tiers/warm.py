"""The warm tier: blocks in memory, compressed. Its oldest blocks are the next that go to disk."""

from __future__ import annotations

from collections.abc import Iterator

from tiercluster.node.failures import Failure, FailureKind
from tiercluster.node.settings import TierSettings

from .blocks import MOST_ENTRIES, Packer, Record, record_at, records_of
from .injected_memory_faults import MemoryFaults

BLOCK_BYTES = 8192  # of entries in a block, before compression
BLOCK_OVERHEAD = 250  # memory per block, in addition to its data
OPEN_OVERHEAD = 300  # memory per entry of the open block, in addition to its key and value
LARGEST_SHARE = 16  # a value above capacity / LARGEST_SHARE is refused

_TOO_LARGE = Failure(FailureKind.TOO_LARGE)


class Numbers:
    """Hands out the numbers of blocks, for all tiers."""

    __slots__ = ("last",)

    def __init__(self) -> None:
        self.last = 0

    def next(self, count: int = 1) -> int:
        """The first of ``count`` new numbers."""
        self.last += count
        return self.last - count + 1


class Block:
    """``count`` entries, of which ``live`` are still indexed; all expire by ``expires``."""

    __slots__ = ("count", "data", "expires", "live")

    def __init__(self, data: bytes, expires: float, count: int, live: int) -> None:
        self.data, self.expires, self.count, self.live = data, expires, count, live


class Blocks:
    """Blocks in memory, by number, oldest first. New entries come into an open block, which is
    packed when it is full. An address is ``number << 6 | ordinal``. ``count``: all entries
    in them; ``live``: those that can still be found."""

    __slots__ = (
        "_block_bytes", "_dead", "_last_plain", "_last_read", "_number", "_numbers", "_open",
        "_open_bytes", "_packer", "_sealed", "count", "live", "size_bytes",
    )  # fmt: skip

    def __init__(self, packer: Packer, numbers: Numbers, block_bytes: int = BLOCK_BYTES) -> None:
        self._packer = packer
        self._block_bytes = block_bytes
        self._numbers = numbers
        self._sealed: dict[int, Block] = {}
        self._open: list[Record] = []
        self._open_bytes = 0
        self._number = 0  # of the open block
        self._dead: set[int] = set()  # ordinals in the open block
        self._last_read, self._last_plain = 0, b""  # neighbours are often read together
        self.count = self.live = 0
        self.size_bytes = 0

    def add(self, record: Record) -> int:
        """Add an entry; return its address."""
        if not self._open:
            self._number = self._numbers.next()
        address = self._number * MOST_ENTRIES + len(self._open)
        self._open.append(record)
        size = len(record.key) + len(record.value) + OPEN_OVERHEAD
        self._open_bytes += size
        self.size_bytes += size
        self.count += 1
        self.live += 1
        is_full = self._open_bytes - len(self._open) * OPEN_OVERHEAD >= self._block_bytes
        if is_full or len(self._open) == MOST_ENTRIES:
            self.seal()
        return address

    def seal(self) -> None:
        """Pack the open block. Released entries become empty placeholders."""
        if not self._open:
            return
        records, dead = self._open, self._dead
        for ordinal in dead:
            records[ordinal] = Record(b"", 0, 0, 0.0, b"")
        self.size_bytes -= self._open_bytes
        self._open, self._open_bytes, self._dead = [], 0, set()
        if len(dead) < len(records):
            data = self._packer.pack(records)
            expires = max(record.expires for record in records)
            live = len(records) - len(dead)
            self._sealed[self._number] = Block(data, expires, len(records), live)
            self.size_bytes += len(data) + BLOCK_OVERHEAD
        else:
            self.count -= len(records)

    def extend(self, number: int, expires: float) -> None:
        """An entry of this block now lives until ``expires``, if the block is here."""
        if number == self._number:
            self.seal()
        if (block := self._sealed.get(number)) is not None:
            block.expires = max(block.expires, expires)

    def __contains__(self, number: int) -> bool:
        return number in self._sealed or (number == self._number and bool(self._open))

    def read(self, address: int) -> Record | Failure | None:
        """The entry at this address. A Failure if its block is damaged."""
        number, ordinal = divmod(address, MOST_ENTRIES)
        if number == self._number and self._open:
            return self._open[ordinal] if ordinal < len(self._open) else None
        if number == self._last_read:
            return record_at(self._last_plain, ordinal)
        block = self._sealed.get(number)
        if block is None:
            return None
        plain = self._packer.unpack(block.data)
        if isinstance(plain, Failure):
            return plain
        self._last_read, self._last_plain = number, plain
        return record_at(plain, ordinal)

    def records(self, number: int) -> list[Record]:
        """All entries of a block, including outdated ones; empty if it cannot be read."""
        if number == self._number and self._open:
            return list(self._open)
        block = self._sealed.get(number)
        plain = self._packer.unpack(block.data) if block is not None else b""
        return [] if isinstance(plain, Failure) else list(records_of(plain))

    def release(self, address: int) -> None:
        """Count the entry at this address as dead; remove a packed block with no live entries."""
        number, ordinal = divmod(address, MOST_ENTRIES)
        if number == self._number and self._open:
            if ordinal not in self._dead:
                self._dead.add(ordinal)
                self.live -= 1
            return
        block = self._sealed.get(number)
        if block is not None:
            block.live -= 1
            self.live -= 1
            if not block.live:
                self.remove(number)

    def remove(self, number: int) -> int:
        """Remove a packed block; return how many entries it still had."""
        block = self._sealed.pop(number, None)
        if block is None:
            return 0
        if number == self._last_read:
            self._last_read, self._last_plain = 0, b""
        self.count -= block.count
        self.live -= block.live
        self.size_bytes -= len(block.data) + BLOCK_OVERHEAD
        return block.live

    def drop_oldest(self) -> tuple[int, int]:
        """Remove the oldest block; return its number and how many entries it still had."""
        if not self._sealed:
            self.seal()  # produces no block if all its entries were released
        number = next(iter(self._sealed), self._number)
        return number, self.remove(number)

    def sealed(self) -> Iterator[tuple[int, Block]]:
        """The packed blocks, oldest first. They must not change during the iteration."""
        return iter(self._sealed.items())

    @property
    def first(self) -> int:
        """The number of the oldest block; without one, that of the next."""
        return next(iter(self._sealed), self._number if self._open else self._numbers.last + 1)

    def numbers(self) -> list[int]:
        """The numbers of all blocks, including the open one."""
        return [*self._sealed, *([self._number] if self._open else ())]

    def clear(self) -> None:
        """Remove everything."""
        self._open, self._open_bytes, self._dead = [], 0, set()
        self._sealed.clear()
        self._last_read, self._last_plain = 0, b""
        self.count = self.live = self.size_bytes = 0


class WarmTier:
    """The tier's limits, and its read and write path, where faults can be injected. ``generation``
    is that of its contents."""

    def __init__(self, settings: TierSettings, blocks: Blocks) -> None:
        self.capacity = settings.capacity_bytes
        self.largest = settings.capacity_bytes // LARGEST_SHARE
        self.faults = MemoryFaults(settings.deadline_s)
        self.blocks = blocks
        self.generation = 0

    @property
    def size_bytes(self) -> int:
        return self.blocks.size_bytes

    def store(self, record: Record) -> int | Failure:
        """Add an entry; return its address."""
        if len(record.value) > self.largest:
            return _TOO_LARGE
        return self.faults.on_write() or self.blocks.add(record)

    def read(self, address: int) -> Record | Failure | None:
        return self.faults.on_read() or self.blocks.read(address)
