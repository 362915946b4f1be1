"""The warm tier: blocks in memory, compressed. Its oldest blocks are the next that go to disk."""

from __future__ import annotations

from collections.abc import Callable

from tiercluster.node.common.blocks import MAX_ENTRIES, Packer, Record, preamble_bytes, record_at
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.settings import TierSettings

from .injected_faults import MemoryFaults

BLOCK_BYTES = 8192  # of entries in a block, before compression
BLOCK_OVERHEAD = 250  # memory per block, in addition to its data
OPEN_OVERHEAD = 300  # memory per entry of the open block, in addition to its key and value
LARGEST_SHARE = 16  # a value above capacity / LARGEST_SHARE is refused

_NONE = Record(b"", 0, 0, b"")
_TOO_LARGE = Failure(FailureKind.TOO_LARGE)


class Numbers:
    """Hands out the numbers of blocks, for all tiers."""

    __slots__ = ("last",)

    def __init__(self) -> None:
        self.last = 0

    def skip_to(self, last: int) -> None:
        self.last = last

    def next(self) -> int:
        self.last += 1
        return self.last


class Block:
    """A group of entries that are compressed together.

    Attributes:
        data: The packed entries; empty while the block is still open for more.
        count: The number of entries, dead or alive.
        raw_bytes: Their size before compression.
        live: A bit for each entry that can still be found.
        read: A bit for each entry that has been read.
        large: A bit for each entry well above the mean size.
        large_share: The share of the block that those entries take, in 256ths.
        version: The version of the first entry.
    """

    __slots__ = ("count", "data", "large", "large_share", "live", "raw_bytes", "read", "version")

    def __init__(self) -> None:
        self.data = b""
        self.count = self.live = self.read = self.raw_bytes = self.large = self.large_share = 0
        self.version = 0

    def mark(self, bit: int) -> int:
        """Record a read of the entry with this bit. Return the bits that were set before."""
        before, self.read = self.read, self.read | bit
        return before

    def reallocate(self, copy: Callable[[bytes], bytes]) -> None:
        """Replace the packed entries by a copy of them, to defragment memory."""
        self.data = copy(self.data)


class Blocks:
    """A collection of blocks in memory.

    New entries go into an open block, which is packed when it is full. A large entry gets a block
    of its own. An entry's address is ``block number << 6 | ordinal``.

    Attributes:
        by_number: The blocks, the oldest first.
        live: The number of entries that can still be found.
    """

    def __init__(self, packer: Packer, numbers: Numbers, block_bytes: int = BLOCK_BYTES) -> None:
        self._packer = packer
        self._block_bytes = block_bytes
        self._numbers = numbers
        self.by_number: dict[int, Block] = {}
        self._open: list[Record] = []
        self._number = 0  # of the open block
        self._last_read = 0
        self._last_plain = b""  # neighbours are often read together
        self.live = 0
        self.size_bytes = 0

    def add(self, record: Record) -> int:
        """Add an entry; return its address."""
        size = len(record.key) + len(record.value)
        if size >= self._block_bytes:
            records = []
            number = self._numbers.next()
        else:
            records = self._open
            number = self._number = self._number or self._numbers.next()
        if not records:
            self.by_number[number] = Block()
        block = self.by_number[number]
        ordinal = len(records)
        records.append(record)
        block.live |= 1 << ordinal
        block.count += 1
        block.raw_bytes += size
        self.size_bytes += size + OPEN_OVERHEAD
        self.live += 1
        if records is not self._open:
            self._pack(block, records)
        elif block.raw_bytes >= self._block_bytes or block.count == MAX_ENTRIES:
            self.seal()
        return number * MAX_ENTRIES + ordinal

    def seal(self) -> None:
        """Compress the block that is being filled. Deleted entries become empty placeholders."""
        if self._open:
            block = self.by_number[self._number]
            records = [
                record if block.live >> at & 1 else _NONE for at, record in enumerate(self._open)
            ]
            self._open = []
            self._number = 0
            self._pack(block, records)

    def _pack(self, block: Block, records: list[Record]) -> None:
        self.size_bytes -= _size_of(block)
        block.data = self._packer.pack(records)
        block.version = records[0].version
        self.size_bytes += _size_of(block)
        sizes = [len(key) + len(value) for key, _, _, value in records]
        if max(sizes) > (least := 1.5 * sum(sizes) / len(sizes)):
            large = {at: size for at, size in enumerate(sizes) if size > least}
            block.large = sum([1 << at for at in large])
            block.large_share = min(255, 256 * sum(large.values()) // sum(sizes))

    def read(self, address: int, heads: bool = False) -> Record | Failure | None:
        """Return the entry at an address, or a Failure if its block is damaged.

        Args:
            address: Must lie in a block of this collection.
            heads: The caller needs only the metadata, so the value may be left out.
        """
        number, ordinal = divmod(address, MAX_ENTRIES)
        if number == self._number:
            return self._open[ordinal]
        if number == self._last_read:
            return record_at(self._last_plain, ordinal)
        data = self.by_number[number].data
        plain = self._packer.unpack(data, heads)
        if isinstance(plain, Failure):
            return plain
        if not (heads and preamble_bytes(data)):
            self._last_read = number
            self._last_plain = plain
        return record_at(plain, ordinal)

    def release(self, address: int) -> bool:
        """Mark an entry as dead, and return whether it was alive. An all-dead block is removed."""
        number = address // MAX_ENTRIES
        bit = 1 << address % MAX_ENTRIES
        block = self.by_number[number]
        if not block.live & bit:
            return False
        block.live ^= bit
        self.live -= 1
        if not block.live:
            self.remove(number)
        return True

    def remove(self, number: int) -> Block:
        block = self.by_number.pop(number)
        if number == self._number:
            self._open = []
            self._number = 0
        if number == self._last_read:
            self._last_read = 0
            self._last_plain = b""
        self.live -= block.live.bit_count()
        self.size_bytes -= _size_of(block)
        return block

    @property
    def first(self) -> int:
        """The number of the oldest block, or of the next block to be made if there is none."""
        return next(iter(self.by_number), self._numbers.last + 1)


def _size_of(block: Block) -> int:
    if block.data:
        return len(block.data) + BLOCK_OVERHEAD
    return block.raw_bytes + block.count * OPEN_OVERHEAD


class WarmTier:
    """The in-memory tier of compressed blocks, with its size limits and fault injection."""

    def __init__(self, settings: TierSettings, blocks: Blocks) -> None:
        self.capacity = settings.capacity_bytes
        self.largest = settings.capacity_bytes // LARGEST_SHARE
        self.faults = MemoryFaults(settings.deadline_s)
        self.blocks = blocks

    @property
    def size_bytes(self) -> int:
        return self.blocks.size_bytes

    def store(self, record: Record) -> int | Failure:
        """Add an entry; return its address."""
        if len(record.value) > self.largest:
            return _TOO_LARGE
        return self.faults.on_write() or self.blocks.add(record)

    def read(self, address: int, heads: bool = False) -> Record | Failure | None:
        return self.faults.on_read() or self.blocks.read(address, heads)
