"""The entries below hot: packed into blocks in memory or on disk, indexed by 8-byte words.

    hot --> warm: packed into blocks --> cold: the same blocks --> the oldest are removed
                                          |
                                          +--the tier is out: a replica has the entry, ask it

Writing or deleting a key removes its word, so an older value can never be found again, even though
a block still holds it. A block keeps its number when it moves to disk.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Sequence

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.node.failover.tier_health import TierHealth
from tiercluster.node.failures import Failure, FailureKind
from tiercluster.node.settings import NodeSettings
from tiercluster.node.tiers.blocks import MOST_ENTRIES, Packer, Record
from tiercluster.node.tiers.entry import COLD, REMOTE, WARM
from tiercluster.node.tiers.warm import BLOCK_BYTES, Blocks, Numbers, WarmTier

from .clears import Clears
from .cold_disk import ColdDisk
from .lost_blocks import REMEMBERED_S, LostBlocks
from .packed_index import ADDRESS_BITS, IndexSize, PackedIndex, tag_of
from .read_marks import ReadMarks
from .sight import GONE, NOTHING, UNREADABLE, Below, Found, Seen, Sight, Unreadable

MAX_RETIMED = 10_000  # entries that were touched since they were packed
TIDY_WORDS = 2000  # released at once
CLEARS_EACH_S = 20.0  # between checks for obsolete marks, which read every slot of every mark
LOST_BLOCKS = 1024  # block numbers reserved at a time for lost entries

_ADDRESS_MASK = (1 << ADDRESS_BITS) - 1
_new = tuple.__new__  # half the time of a named tuple's own constructor


class PackedEntries:
    def __init__(self, settings: NodeSettings, tier_health: TierHealth) -> None:
        self._tier_health = tier_health
        self.packer = Packer()
        self.numbers = Numbers()
        block_bytes = min(BLOCK_BYTES, settings.warm.capacity_bytes // 16)
        self.warm = WarmTier(settings.warm, Blocks(self.packer, self.numbers, block_bytes))
        # Blocks on their way to cold with the entries that warm did not accept.
        self.leaving = Blocks(self.packer, self.numbers)
        self.disk = ColdDisk(settings.cold.capacity_bytes)
        self.lost = LostBlocks()
        self.clears = Clears()
        self.marks = ReadMarks()
        self.indexes: dict[bytes, PackedIndex] = {}  # by namespace, in its key-prefix form
        self.index_size = IndexSize()
        self.retimed: dict[bytes, tuple[int, float]] = {}  # key to version and new expiry
        # (last block of an earlier process, seconds to add to its expiry times on our clock)
        self.clocks: list[tuple[int, float]] = []
        self._unreleased: deque[array[int]] = deque()  # removed words, still live in their blocks
        self._lost_address = self._last_lost_address = 0
        self._lose_until = self._clears_due = 0.0

    # --- finding --------------------------------------------------------------------------------

    def find(self, key: bytes, slot: int, now: float, seen: Seen = NOTHING) -> Sight:
        """The key's entry, if one is packed here. A Below must be read first (`block_reads`), and
        the result comes back in ``seen``."""
        index = self.indexes.get(key[: 1 + key[0]])
        if index is None:
            return None
        sight: Sight = None
        for word in index.find(slot, tag_of(key)):
            address = self.address(word)
            place = self.place_of(address // MOST_ENTRIES)
            if place == GONE:
                continue
            record = (seen[address] or True) if address in seen else self._read(address, place, now)
            if record is None:
                sight = _new(Below, (key, slot, address, place))
            elif record is UNREADABLE:
                sight = sight or UNREADABLE
            elif isinstance(record, Record) and record.key == key:
                return self._alive(record, slot, address, place, now)
        return sight

    def _read(self, address: int, place: int, now: float) -> Record | Unreadable | bool | None:
        """The entry; True if it does not exist; None if it needs the disk or a replica."""
        if place == WARM:
            record = self.warm.read(address)
        elif place == COLD and self.leaving.count and address // MOST_ENTRIES in self.leaving:
            record = self.leaving.read(address)
        else:
            return None
        if isinstance(record, Failure):
            self._tier_health.failed(place, record, now)
            return True if record.kind is FailureKind.CORRUPT else UNREADABLE
        self._tier_health.succeeded(place, now)
        return record or True

    def _alive(
        self, record: Record, slot: int, address: int, place: int, now: float
    ) -> Found | None:
        key, version, flags, expires, value = record
        if self.clocks or self.retimed:
            expires = self.expiry(record, address)
        if expires <= now or (self.clears and self.clears.covers(key, slot, address)):
            return None
        return _new(Found, (version, flags, expires, value, place, address))

    def expiry(self, record: Record, address: int) -> float:
        """When the entry expires on this process's clock, after any touch since it was packed."""
        if (retimed := self.retimed.get(record.key)) and retimed[0] == record.version:
            return retimed[1]
        number = address // MOST_ENTRIES
        return record.expires + next((shift for last, shift in self.clocks if number <= last), 0.0)

    def address(self, word: int) -> int:
        """The full address in a word; the missing high bits are inferred from the newest block."""
        highest = self.numbers.last * MOST_ENTRIES + MOST_ENTRIES - 1
        return highest - (highest - word & _ADDRESS_MASK)

    def place_of(self, number: int) -> int:
        """Where the block is: WARM, COLD, REMOTE if only a replica can have its entries, or
        GONE."""
        live = self._tier_health.live
        if number in self.warm.blocks:
            return WARM if live[WARM] == self.warm.generation else REMOTE
        if self.lost and number in self.lost:
            return REMOTE
        if number in self.disk or number in self.leaving:
            return COLD if live[COLD] == self.disk.generation else REMOTE
        return GONE

    def look_at(self, address: int, now: float) -> Record | Below | None:
        """The record at this address, current or not. A returned Below has no key."""
        place = self.place_of(address // MOST_ENTRIES)
        if place in (GONE, REMOTE):
            return None
        record = self._read(address, place, now)
        if record is None:
            return Below(b"", 0, address, place)
        return record if isinstance(record, Record) else None

    def is_named(self, key: bytes, slot: int, address: int) -> bool:
        """Whether the index points to this address for the key."""
        index = self.indexes.get(key[: 1 + key[0]]) if key else None
        words = index.find(slot, tag_of(key)) if index is not None else ()
        return any(self.address(word) == address for word in words)

    def is_alive(self, record: Record, slot: int, address: int, now: float) -> bool:
        """Whether this is the key's entry, and may be read."""
        is_named = self.is_named(record.key, slot, address)
        return is_named and self._alive(record, slot, address, GONE, now) is not None

    # --- changes --------------------------------------------------------------------------------

    def add(self, record: Record, slot: int, blocks: Blocks | WarmTier) -> Failure | None:
        """Pack an entry whose key is not here."""
        address = (blocks.store if isinstance(blocks, WarmTier) else blocks.add)(record)
        if isinstance(address, Failure):
            return address
        self.name(record.key, slot, address)
        return None

    def name(self, key: bytes, slot: int, address: int) -> None:
        """Add this address to the index as the key's entry."""
        namespace = key[: 1 + key[0]]
        index = self.indexes.get(namespace)
        if index is None:
            index = self.indexes[namespace] = PackedIndex(self.index_size)
        index.add(slot, tag_of(key), address & _ADDRESS_MASK)

    def lose(self, key: bytes, slot: int, now: float) -> None:
        """Record that only replicas may still have the key's entry. It gets a unique address in a
        nonexistent block, so that a replica's answer cannot be mistaken for a later value of the
        key that was lost as well."""
        if now >= self._lose_until or self._lost_address == self._last_lost_address:
            self._lose_until = now + REMEMBERED_S / 10
            first = self.numbers.next(LOST_BLOCKS)
            self.lost.add_range(first, self.numbers.last, now)
            self._lost_address = first * MOST_ENTRIES
            self._last_lost_address = self._lost_address + LOST_BLOCKS * MOST_ENTRIES - 1
        self._lost_address += 1
        self.name(key, slot, self._lost_address)

    def forget(self, key: bytes, slot: int) -> bool:
        """Remove the key from the index; False if it was not there."""
        index = self.indexes.get(key[: 1 + key[0]])
        if index is None:
            return False
        words = index.remove(slot, tag_of(key))
        for word in words:
            self._release(self.address(word))
        if self.retimed:
            self.retimed.pop(key, None)
        return bool(words)

    def forget_key(self, key: bytes) -> None:
        self.forget(key, slot_of(key))

    def _release(self, address: int) -> None:
        self.marks.clear(address)
        number = address // MOST_ENTRIES
        if number in self.warm.blocks:
            self.warm.blocks.release(address)
        elif number in self.leaving:
            self.leaving.release(address)

    def retime(self, key: bytes, slot: int, version: int, expires: float) -> None:
        """Override an entry's expiry without reading it. If there are too many overrides, forget
        the entry instead."""
        index = self.indexes.get(key[: 1 + key[0]])
        if index is None or not (words := index.find(slot, tag_of(key))):
            return
        if len(self.retimed) < MAX_RETIMED or key in self.retimed:
            self.retimed[key] = version, expires
            for word in words:
                self.warm.blocks.extend(self.address(word) // MOST_ENTRIES, expires)
        else:
            self.forget(key, slot)

    def forget_slots(self, slots: Sequence[int]) -> None:
        """Forget everything in these slots, at once."""
        forgotten = set(slots)
        for index in self.indexes.values():
            for slot in forgotten.intersection(index.slots):
                self._unreleased.extend(index.clear(slot))

    def is_hidden(self, record: Record, slot: int, address: int) -> bool:
        """Whether this is the key's entry, and was deleted by its prefix."""
        key = record.key
        return self.clears.covers(key, slot, address) and self.is_named(key, slot, address)

    def forget_prefix(self, prefix: bytes, slots: list[int]) -> int:
        """Forget all keys with this prefix in these slots, and return how many there were. If that
        would require reading their blocks, add a mark to `clears` and return 0."""
        whole = [index for name, index in self.indexes.items() if name.startswith(prefix)]
        count = 0
        for index in whole:
            count += sum(map(index.size, slots)) if self._is_whole else self._count(index, slots)
            for slot in slots:
                self._unreleased.extend(index.clear(slot))
        index_of_some = None if whole or not prefix else self.indexes.get(prefix[: 1 + prefix[0]])
        if index_of_some is None or not any(map(index_of_some.size, slots)):
            return count
        self.warm.blocks.seal()
        self.leaving.seal()
        self._lose_until = 0.0
        if not self.clears.add(prefix, slots, (self.numbers.last + 1) * MOST_ENTRIES):
            self.forget_slots(slots)  # too many marks: a cache may miss
        return 0

    @property
    def _is_whole(self) -> bool:
        """Whether everything that is packed here can be read."""
        live = self._tier_health.live
        is_warm = live[WARM] == self.warm.generation or not self.warm.blocks.live
        return is_warm and live[COLD] == self.disk.generation and not self.lost

    def _count(self, index: PackedIndex, slots: list[int]) -> int:
        return sum(
            self.place_of(self.address(word) // MOST_ENTRIES) not in (GONE, REMOTE)
            for slot in slots
            for word in index.words(slot)
        )

    # --- tiers that come and go -----------------------------------------------------------------

    def drop_old_generations(self, now: float) -> None:
        """Drop the blocks of earlier tier generations. Replicas may still have their entries."""
        warm, disk = self.warm, self.disk
        generation = self._tier_health.generation(WARM)
        if generation != warm.generation:
            self.drop_warm(now)
            warm.generation = generation
        generation = self._tier_health.generation(COLD)
        if generation != disk.generation:
            self.disk_was_emptied(now)
            self.lost.add(self.leaving.numbers(), now)
            self.leaving.clear()
            disk.generation = generation

    def drop_warm(self, now: float) -> None:
        self.lost.add(self.warm.blocks.numbers(), now)
        self.warm.blocks.clear()

    def disk_was_emptied(self, now: float) -> None:
        disk = self.disk
        self.lost.add_range(max(disk.first, disk.oldest), disk.newest, now)
        disk.first, disk.size_bytes = disk.newest + 1, 0

    # --- tidying --------------------------------------------------------------------------------

    def tidy(self, now: float) -> None:
        """Release words of slots that were forgotten, and drop marks that are out of date."""
        left = TIDY_WORDS
        while self._unreleased and left > 0:
            words = self._unreleased.popleft()
            for word in words:
                self._release(self.address(word))
            left -= len(words)
        self.lost.expire(now)
        if self.marks.has_grown:
            self.marks.prune(*self.blocks_left())
        if self.clears and now >= self._clears_due:
            self._clears_due = now + CLEARS_EACH_S
            self.clears.forget(self.oldest * MOST_ENTRIES)

    def blocks_left(self) -> tuple[range, range]:
        """Two ranges that cover all blocks that are not GONE: those on disk, and the newest."""
        disk, end = self.disk, self.numbers.last + 1
        first = min(self.lost.first, self.warm.blocks.first, self.leaving.first)
        return range(max(disk.first, disk.oldest), disk.newest + 1), range(first, end)

    @property
    def oldest(self) -> int:
        """The lowest block number that may still be readable."""
        return min(blocks.start for blocks in self.blocks_left())

    # --- figures --------------------------------------------------------------------------------

    @property
    def count(self) -> int:
        return self.index_size.words

    def entries(self, place: int) -> int:
        """How many entries warm or cold has. Some of those on disk may have expired."""
        in_warm = self.warm.blocks.live
        return in_warm if place == WARM else max(0, self.count - in_warm)
