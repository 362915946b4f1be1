"""The warm tier, which keeps entries in memory in compressed blocks until they move to the disk.

New entries are collected in an *open* block, which is compressed when it is full. An entry's
address combines its block's number with its ordinal, the position in that block.
"""

from __future__ import annotations

from collections.abc import Callable

from tiercluster.node.common.blocks import MAX_ENTRIES, Packer, Record, preamble_bytes, record_at
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.settings import TierSettings

from .injected_faults import MemoryFaults

BLOCK_BYTES = 8192  # of entries in a block, before compression
BLOCK_OVERHEAD = 250  # memory per block, in addition to its data
OPEN_OVERHEAD = 300  # memory per entry of the open block, in addition to its key and value
LARGE_ENTRY_FACTOR = 1.5  # an entry above this multiple of its block's mean size counts as large
LARGEST_SHARE = 16  # a value above capacity / LARGEST_SHARE is refused

_DELETED_RECORD = Record(b"", 0, 0, b"")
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
        self.count = 0
        self.raw_bytes = 0
        self.live = 0
        self.read = 0
        self.large = 0
        self.large_share = 0
        self.version = 0

    def mark_as_read(self, bit: int) -> int:
        """Record a read of the entry with this bit. Return the bits that were set before."""
        earlier_reads, self.read = self.read, self.read | bit
        return earlier_reads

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
        """Start without blocks. A block is compressed once its entries reach ``block_bytes``."""
        self._packer = packer
        self._block_bytes = block_bytes
        self._numbers = numbers  # gives out the block numbers
        self.by_number: dict[int, Block] = {}

        # The open block is the one that is still being filled, and is not compressed yet.
        self._open_records: list[Record] = []
        self._open_number = 0  # 0 if no block is open

        # The block that was unpacked last is kept, because neighbours are often read together.
        self._cached_number = 0
        self._cached_content = b""

        self.live = 0  # the number of live entries in all blocks
        self.size_bytes = 0

    def add(self, record: Record) -> int:
        """Add an entry to the block that is being filled (the open one), and return its address.

        A large entry gets a block of its own.
        """
        size_bytes = len(record.key) + len(record.value)
        if size_bytes >= self._block_bytes:
            return self._add_in_own_block(record, size_bytes)

        if not self._open_number:
            self._open_number = self._numbers.next()
        if not self._open_records:
            self.by_number[self._open_number] = Block()

        block = self.by_number[self._open_number]
        ordinal = len(self._open_records)  # the entry's position in the block
        address = self._open_number * MAX_ENTRIES + ordinal

        self._open_records.append(record)
        block.live |= 1 << ordinal  # one bit for each live entry
        block.count += 1
        block.raw_bytes += size_bytes
        self.size_bytes += size_bytes + OPEN_OVERHEAD
        self.live += 1

        is_block_full = block.raw_bytes >= self._block_bytes or block.count == MAX_ENTRIES
        if is_block_full:
            self.seal()
        return address

    def _add_in_own_block(self, record: Record, size_bytes: int) -> int:
        """Compress a large entry into a new block at once, and return its address."""
        number = self._numbers.next()
        block = Block()
        block.live = 1  # the bit of its only entry
        block.count = 1
        block.raw_bytes = size_bytes

        self.by_number[number] = block
        self.size_bytes += size_bytes + OPEN_OVERHEAD
        self.live += 1

        self._pack(block, [record])
        return number * MAX_ENTRIES

    def seal(self) -> None:
        """Compress the block that is being filled. Deleted entries become empty records."""
        if self._open_records:
            block = self.by_number[self._open_number]
            records = [
                record if block.live & (1 << ordinal) else _DELETED_RECORD
                for ordinal, record in enumerate(self._open_records)
            ]
            self._open_records = []
            self._open_number = 0
            self._pack(block, records)

    def _pack(self, block: Block, records: list[Record]) -> None:
        """Compress the records into the block, and note which of them are unusually large."""
        self.size_bytes -= _memory_bytes_of(block)
        block.data = self._packer.pack(records)
        block.version = records[0].version
        self.size_bytes += _memory_bytes_of(block)

        # The sizes of single entries are not kept. So note the large ones in a bit mask, with their
        # share of the block. That is enough to estimate later how many bytes are still alive.
        sizes = [len(key) + len(value) for key, _, _, value in records]
        total_bytes = sum(sizes)
        threshold_bytes = LARGE_ENTRY_FACTOR * total_bytes / len(sizes)
        if max(sizes) > threshold_bytes:
            large_sizes = {
                ordinal: size for ordinal, size in enumerate(sizes) if size > threshold_bytes
            }
            block.large = sum([1 << ordinal for ordinal in large_sizes])
            share_in_256ths = 256 * sum(large_sizes.values()) // total_bytes
            block.large_share = min(share_in_256ths, 255)  # so that it fits in a byte

    def read(self, address: int, metadata_only: bool = False) -> Record | Failure | None:
        """Return the entry at an address, or a Failure if its block is damaged.

        Args:
            address: Must lie in a block of this collection.
            metadata_only: The caller needs only the metadata, so the value may be left out.
        """
        number, ordinal = divmod(address, MAX_ENTRIES)
        if number == self._open_number:
            return self._open_records[ordinal]
        if number == self._cached_number:
            return record_at(self._cached_content, ordinal)

        data = self.by_number[number].data
        content = self._packer.unpack(data, metadata_only)
        if isinstance(content, Failure):
            return content

        # Cache the content, unless only the key and metadata of a large entry were unpacked.
        is_only_preamble = metadata_only and preamble_bytes(data)
        if not is_only_preamble:
            self._cached_number = number
            self._cached_content = content
        return record_at(content, ordinal)

    def release(self, address: int) -> bool:
        """Mark an entry as dead, and return whether it was alive. An all-dead block is removed."""
        number = address // MAX_ENTRIES
        entry_bit = 1 << (address % MAX_ENTRIES)
        block = self.by_number[number]
        if not block.live & entry_bit:
            return False

        block.live ^= entry_bit
        self.live -= 1
        if not block.live:
            self.remove(number)
        return True

    def remove(self, number: int) -> Block:
        """Remove a block with all its entries, and return it."""
        block = self.by_number.pop(number)
        if number == self._open_number:
            self._open_records = []
            self._open_number = 0
        if number == self._cached_number:
            self._cached_number = 0
            self._cached_content = b""

        self.live -= block.live.bit_count()
        self.size_bytes -= _memory_bytes_of(block)
        return block

    @property
    def first(self) -> int:
        """The number of the oldest block, or of the next block to be made if there is none."""
        return next(iter(self.by_number), self._numbers.last + 1)


def _memory_bytes_of(block: Block) -> int:
    """Return the memory that a block takes, whether it is compressed or still open."""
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
        """Add an entry, and return its address or the reason why it was refused."""
        if len(record.value) > self.largest:
            return _TOO_LARGE
        return self.faults.on_write() or self.blocks.add(record)

    def read(self, address: int, metadata_only: bool = False) -> Record | Failure | None:
        """Read an entry like `Blocks.read`, unless an injected fault makes the read fail."""
        return self.faults.on_read() or self.blocks.read(address, metadata_only)
