"""Keeps the entries of the warm and cold tiers, which are packed into compressed blocks.

An entry's address is its block's number times MAX_ENTRIES, plus its position in the block. A
block's masks have one bit for each entry, and say which are alive and which have been read.

    hot --> warm: packed into blocks --> cold: the same blocks --> the oldest are evicted
        \\--> queued for the disk: blocks that warm does not take, until they are written

Writing or deleting a key removes its index entry, so an older value can never be found again, even
though a block still holds it. Each block knows which of its entries are alive. An entry keeps its
address when its block moves to disk. Persistent entries are in the ledger instead, except while
they wait for their rows (`WaitingEntries`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from tiercluster.node.common.blocks import MAX_ENTRIES, Packer, Record
from tiercluster.node.common.failures import Failure
from tiercluster.node.common.tier_index import COLD, GONE, WARM, TierIndex
from tiercluster.node.settings import NodeSettings
from tiercluster.node.store.ledger.worths import worth_of
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES, KeyHashes
from tiercluster.node.store.tables.log_table import LogTable
from tiercluster.node.store.tables.packed_index import Leaf, PackedIndex
from tiercluster.node.store.tiers.warm import BLOCK_BYTES, Blocks, Numbers, WarmTier
from tiercluster.values.encodings import PERSISTENT

from .waiting import WaitingEntries, WaitingEntry

NO_BLOCK = 1 << 62  # higher than any block's number
MIN_WARM_BLOCKS = 16  # the number of uncompressed blocks that even a small tier has room for
MIN_COLD_BLOCKS = 32


class PackedEntries:
    """The entries in compressed blocks, in memory (warm tier) or on disk, and their index.

    Attributes:
        queued_for_disk: The blocks that bypass the warm tier, until the disk has written them.
        leaves_to_release: Leaves that were removed from the index, but whose entries are not yet
            marked as dead in their blocks.
        lowest_dropped_block: The lowest block dropped from memory since the index was last pruned.
    """

    def __init__(
        self,
        settings: NodeSettings,
        log: LogTable,
        hashes: KeyHashes,
        on_waiting_entry_lost: Callable[[WaitingEntry], None],
    ) -> None:
        """Create the empty warm tier, the queue of blocks for the disk, and their shared index."""
        self.packer = Packer()
        self.block_numbers = Numbers()  # gives each new block a unique number

        # A small tier gets smaller blocks, so that it still has room for many of them.
        warm_block_bytes = min(BLOCK_BYTES, settings.warm.capacity_bytes // MIN_WARM_BLOCKS)
        self.warm = WarmTier(
            settings.warm, Blocks(self.packer, self.block_numbers, warm_block_bytes)
        )
        cold_block_bytes = min(BLOCK_BYTES, settings.cold.capacity_bytes // MIN_COLD_BLOCKS)
        self.queued_for_disk = Blocks(self.packer, self.block_numbers, cold_block_bytes)
        self._log = log

        self.waiting = WaitingEntries()
        self._on_waiting_entry_lost = on_waiting_entry_lost

        self.index = PackedIndex(self.block_numbers, hashes)
        # Cleanup that is done in the background: marking the entries of removed index sections
        # (leaves) as dead, and removing the index entries of blocks that were dropped from memory.
        self.leaves_to_release: deque[Leaf] = deque()
        self.lowest_dropped_block = NO_BLOCK

    def restore(self, last_block: int, dead: Iterable[Leaf]) -> None:
        """Continue an earlier process's block numbers, and queue its dead entries for release."""
        self.block_numbers.skip_to(last_block)
        self.lowest_dropped_block = 1  # some blocks were left in memory
        self.leaves_to_release += dead

    def locate(self, address: int) -> tuple[TierIndex, int, int]:
        """Find out where the entry with this address is now.

        An address combines a block's number with the entry's position in that block. Each block has
        a bit mask that says which of its entries are still alive.

        Returns:
            The entry's tier (WARM, COLD or GONE), the block's serial on the disk (0 if it is in
            memory), and the block's unpacked size.
        """
        block_number = address // MAX_ENTRIES
        entry_bit = 1 << (address % MAX_ENTRIES)

        block = self.warm.blocks.by_number.get(block_number)
        if block:
            tier_index = WARM if block.live & entry_bit else GONE
            return tier_index, 0, block.raw_bytes

        block = self.queued_for_disk.by_number.get(block_number)
        if block:
            tier_index = COLD if block.live & entry_bit else GONE
            return tier_index, 0, block.raw_bytes

        # The block is not in memory, so look for it in the log on the disk.
        log = self._log
        position = log.position_of(block_number)  # -1 if it is not there
        if position < 0 or not log.live_masks[position] & entry_bit:
            return GONE, 0, 0
        return COLD, log.first_serial + position, log.unpacked_kib[position] * 1024

    def is_dead(self, address: int) -> bool:
        """Return whether the entry at this address has been removed, or its block evicted."""
        tier_index, _, _ = self.locate(address)
        return tier_index == GONE

    def add(
        self, record: Record, slot: int, expires: float, is_for_disk: bool = False
    ) -> Failure | None:
        """Add an entry to the warm tier, or to a block queued for disk. Its key must be absent."""
        address = self.queued_for_disk.add(record) if is_for_disk else self.warm.store(record)
        if isinstance(address, Failure):
            return address
        self.index.put(record.key, slot, address, expires, len(record.key) + len(record.value))
        if record.flags & PERSISTENT:
            self.waiting.add(WaitingEntry(address, record.key, record.version, worth_of(record)))
        return None

    def forget(self, key: bytes, slot: int) -> None:
        """Remove the key from the index, and mark its entry as dead in its block."""
        # A block cannot be changed, so the old value stays in it, and its index entry must go
        # (invariant I2). Otherwise:
        # 1. The key's newer value in the hot tier expires, or is lost.
        # 2. A read follows the index to the old value.
        address = self.index.remove(key, slot)
        if address:
            self.release(address)

    def forget_slots(self, slots: Iterable[int]) -> None:
        """Forget everything in these slots, at once."""
        for slot in slots:
            self.leaves_to_release += self.index.cut(slot, ALL_KEY_HASHES)

    def release(self, address: int) -> bool:
        """Mark the entry as dead in its block, and return whether it was alive."""
        if self.waiting.count:
            self.waiting.remove(address)

        block_number = address // MAX_ENTRIES
        for blocks in (self.warm.blocks, self.queued_for_disk):
            if block_number in blocks.by_number:
                return blocks.release(address)

        position = self._log.position_of(block_number)
        if position < 0:  # the block is not on the disk either
            return False
        entry_bit = 1 << (address % MAX_ENTRIES)
        return self._log.release(position, entry_bit) > 0

    def mark_as_read(self, address: int) -> bool:
        """Record a read of the entry at this address, and return whether it was read before.

        Each block has a bit mask, with one bit for each of its entries that has been read.
        """
        block_number = address // MAX_ENTRIES
        entry_bit = 1 << (address % MAX_ENTRIES)

        block = self.warm.blocks.by_number.get(block_number)
        if not block:
            block = self.queued_for_disk.by_number.get(block_number)
        if block:  # the block is in memory
            earlier_reads = block.mark_as_read(entry_bit)
        else:
            position = self._log.position_of(block_number)
            if position < 0:  # the block is not on the disk either
                return False
            earlier_reads = self._log.read_masks[position]
            self._log.read_masks[position] = earlier_reads | entry_bit
        return (earlier_reads & entry_bit) != 0

    def drop(self, blocks: Blocks, numbers: Iterable[int]) -> int:
        """Discard the in-memory blocks with these numbers, and return how many live entries go.

        Numbers that are not in the collection ``blocks`` are ignored.
        """
        existing_numbers = [number for number in numbers if number in blocks.by_number]
        self.lowest_dropped_block = min([self.lowest_dropped_block, *existing_numbers])
        for number in existing_numbers:
            self._lose_waiting_entries(number)
        return sum([blocks.remove(number).live.bit_count() for number in existing_numbers])

    def evict_from_log(self, oldest_serial: int) -> int:
        """Forget the log's blocks below this serial, and return how many live entries go."""
        live_count = self._log.evict(oldest_serial)
        self._lose_waiting_entries_of_log()
        return live_count

    def clear_log(self) -> None:
        """Forget all blocks of the log, because it was emptied or is no longer trusted."""
        self._log.clear()
        self._lose_waiting_entries_of_log()

    def _lose_waiting_entries_of_log(self) -> None:
        """Report the waiting entries of the blocks that the log no longer has."""
        log = self._log
        while True:
            block_number = self.waiting.oldest_block_in_log
            if block_number is None:
                return

            position = log.position_of(block_number)
            if position >= 0 and log.first_serial + position >= log.oldest_serial:
                return
            self._lose_waiting_entries(block_number)

    def _lose_waiting_entries(self, block_number: int) -> None:
        for entry in self.waiting.take_block(block_number):
            self._on_waiting_entry_lost(entry)

    def take_lowest_dropped_block(self) -> int:
        """Return ``lowest_dropped_block`` and reset it, because the index is about to be pruned."""
        lowest, self.lowest_dropped_block = self.lowest_dropped_block, NO_BLOCK
        return lowest

    def count(self, tier_index: TierIndex) -> int:
        """Return the number of live entries in the blocks of a tier, WARM or COLD."""
        if tier_index == WARM:
            return self.warm.blocks.live
        return self.queued_for_disk.live + self._log.count
