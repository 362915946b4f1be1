"""Which entry a full tier evicts next: S3-FIFO over numbered positions."""

from __future__ import annotations

from array import array
from collections.abc import Iterator

from xxhash import xxh3_64_intdigest

MAX_FREQ = 3  # reads are counted up to this
SMALL_SHARE = 0.1  # the small queue's initial share of a size class's bytes
MIN_SHARE = 0.05
MAX_SHARE = 0.9  # the learned share stays between these two
BULKY_BYTES = 128 * 2**10  # an entry above this is bulky
MORE_POSITIONS = 64  # allocated at a time
GHOST_SHARE = 0.9  # remembered keys, as a share of the number of entries
MIN_GHOSTS = 1 << 10
MAX_GHOSTS = 1 << 20
WAYS = 4  # associativity of the ghost table
_TIME_MASK = 2**32 - 1

_SMALL = 0
_MAIN = 1  # each queue is a circular list, whose sentinel has this position
_BULKY = 2  # added to _SMALL or _MAIN, for the two queues of bulky entries
FOR_WORK = 4  # the queue of pinned entries on which running work depends: claims and leases
FOR_VALUES = 5  # the queue of pinned entries on which values depend: manifests and tags' tokens
_PINNED = FOR_WORK, FOR_VALUES
PINNED_SHARE = 16  # each keeps up to 1 / PINNED_SHARE of a full tier's bytes
_QUEUES = 6


class Ghosts:
    """An approximate set of recently evicted keys, in 16 to 32 bytes each.

    It is a table of 32-bit hashes, each stamped with the eviction count, as in the S3-FIFO paper. A
    newer key may displace an older one.
    """

    __slots__ = ("_now", "_reach", "_table", "count")

    def __init__(self) -> None:
        self._table = array("Q", bytes(8 * MIN_GHOSTS))
        self._now = 0  # evictions so far
        self._reach = 0  # a key is forgotten after this many further evictions
        self.count = 0  # an upper bound on the number of remembered keys

    def pop(self, key: bytes) -> bool:
        """Remove the key; True if it was here."""
        if not self._reach:
            return False
        tag = xxh3_64_intdigest(key) >> 32
        table = self._table
        first = tag * WAYS & len(table) - 1
        for place in range(first, first + WAYS):
            if table[place] >> 32 == tag and self._age(table[place]) < self._reach:
                table[place] = 0
                self.count = max(0, self.count - 1)
                return True
        return False

    def _age(self, ghost: int) -> int:
        return self._now - ghost & _TIME_MASK

    def remember(self, key: bytes, most: float) -> None:
        """Remember a key, keeping about ``most`` keys in total."""
        self._reach = int(min(most, MAX_GHOSTS))
        if 2 * self._reach > len(self._table):
            # Rehashing would take up to a second. This puts each ghost into both sets that it may
            # belong to now. In the wrong one it is never found, and ages until it is replaced.
            self._table *= 2
        elif len(self._table) > max(16 * self._reach, MIN_GHOSTS):
            del self._table[len(self._table) // 2 :]  # the others keep their places
        self._now += 1
        self._put(xxh3_64_intdigest(key) >> 32 << 32 | self._now & _TIME_MASK)
        self.count = min(self.count + 1, self._reach)

    def _put(self, ghost: int) -> None:
        """Store an evicted key's hash and timestamp, replacing the oldest item in its bucket."""
        table = self._table
        now = self._now
        first = (ghost >> 32) * WAYS & len(table) - 1
        oldest = first
        highest = -1
        for place in range(first, first + WAYS):
            age = now - table[place] & _TIME_MASK
            if age > highest:
                oldest = place
                highest = age
        table[oldest] = ghost


class S3Fifo:
    """S3-FIFO (Yang et al., SOSP 2023) that learns the best size of its small queue.

    New entries are on probation in a small queue. Those read there go to the main queue, which
    gives second chances. Two ghost queues remember what each queue has evicted. If a key returns
    soon after the small queue evicted it, the small queue is too small; if the main queue evicted
    it, the small queue is too large (as in ARC, Megiddo and Modha 2003). So this policy resists
    scans, and where only recency counts it comes within 5 % of LRU.

    *Bulky* entries have such a pair of queues of their own. Of the two *size classes*, the one with
    the higher product of age and mean size evicts (size-adjusted LRU, Aggarwal et al. 1999). So
    entries of 1 KB stay 1,000 times as long as those of 1 MB, and either class may fill a tier.

    A *pinned* entry waits in a queue apart, which evicts only while it is above its share.

    An entry is identified by its *position*, a positive number that is reused after its removal. A
    hit only raises ``freq[position]``, which readers may do themselves.
    """

    def __init__(self) -> None:
        self._share = SMALL_SHARE
        self._ghosts = Ghosts(), Ghosts()
        self.keys = [b""] * _QUEUES
        self.freq = bytearray(_QUEUES)
        self._queues = bytearray(_QUEUES)
        self._costs = array("I", (0,)) * _QUEUES
        self._added_bytes = 0  # ever; the clock by which entries age
        self._aged_from = array("Q", (0,)) * _QUEUES
        self._older = list(range(_QUEUES))
        self._newer = list(range(_QUEUES))
        self.pinned: set[int] = set()  # positions
        self._queue_bytes = [0] * _QUEUES
        self._lengths = [0] * _QUEUES
        self._free = array("I")  # the unused positions
        self.count = self.size_bytes = 0

    def add(self, key: bytes, cost: int, proven: bool = False) -> int:
        """Add an entry, and return its position.

        Args:
            key: The encoded key.
            cost: The entry's size in bytes.
            proven: The entry was read often enough in a lower tier to skip probation.
        """
        if not self._free:
            self._grow()
        position = self._free.pop()
        self.keys[position] = key
        self._costs[position] = cost
        self.freq[position] = 0
        self._aged_from[position] = self._added_bytes
        self._push(position, _MAIN if self._was_here(key) or proven else _SMALL)
        self.count += 1
        self.size_bytes += cost
        self._added_bytes += cost
        return position

    def _grow(self) -> None:
        first = len(self.keys)
        zeros = [0] * MORE_POSITIONS
        self.keys += [b""] * MORE_POSITIONS
        columns = self.freq, self._queues, self._costs, self._aged_from, self._older, self._newer
        for column in columns:
            column.extend(zeros)
        self._free.extend(reversed(range(first, first + MORE_POSITIONS)))

    def _was_here(self, key: bytes) -> bool:
        small, main = self._ghosts
        if small.pop(key):
            self._learn(max(1.0, main.count / (small.count + 1)))
            return True
        if main.pop(key):
            self._learn(-max(1.0, small.count / (main.count + 1)))
            return True
        return False

    def _learn(self, entries: float) -> None:
        share = self._share + entries / max(self.count, 1)
        self._share = min(max(share, MIN_SHARE), MAX_SHARE)

    def hit(self, position: int) -> None:
        """Count a read of the entry."""
        if self.freq[position] < MAX_FREQ:
            self.freq[position] += 1

    def is_new(self, position: int) -> bool:
        """Return whether the entry is still in a small queue, where new entries start.

        For an entry that was just chosen for eviction, this means that it was never read.
        """
        return self._queues[position] in (_SMALL, _BULKY + _SMALL)

    def pin(self, position: int, queue: int) -> None:
        """Protect the entry from normal eviction, by moving it to a separate queue.

        The ``queue`` is FOR_WORK if a running computation or upload depends on the entry, or
        FOR_VALUES if other stored values do.
        """
        self._unlink(position)
        self._push(position, queue)
        self.pinned.add(position)

    def unpin(self, position: int) -> None:
        self._unlink(position)
        self._push(position, _MAIN)
        self._aged_from[position] = self._added_bytes

    def pinned_bytes(self, queue: int) -> int:
        return self._queue_bytes[queue]

    def resize(self, position: int, more_bytes: int) -> None:
        """Adjust the cost of an entry with a new value. Within a size class, it keeps its rank."""
        queue = self._queues[position]
        was_bulky = self._costs[position] > BULKY_BYTES
        self._costs[position] += more_bytes
        self._queue_bytes[queue] += more_bytes
        self.size_bytes += more_bytes
        if was_bulky != (self._costs[position] > BULKY_BYTES):
            self._unlink(position)
            self._push(position, _SMALL)
            self._aged_from[position] = self._added_bytes
        self._added_bytes += max(more_bytes, 0)

    def replace(self, key: bytes, position: int) -> None:
        """Swap the entry's key and position for equal objects, to defragment memory."""
        self.keys[position] = key
        self._newer[self._older[position]] = self._older[self._newer[position]] = position

    def remove(self, position: int) -> None:
        self._unlink(position)
        self.keys[position] = b""
        self._older[position] = self._newer[position] = 0
        self._free.append(position)
        self.count -= 1
        self.size_bytes -= self._costs[position]

    def victim(self) -> int:
        """Return the next position to evict, or 0. The caller must `remove` or `pin` it next."""
        freq = self.freq
        # Each turn moves an entry from small to main, or uses up one of its second chances.
        while self.count:
            queue = self._next_queue()
            position = self._newer[queue]
            is_new = self.is_new(position)
            if not freq[position]:
                if queue not in _PINNED:
                    ghosts = self._ghosts[_SMALL if is_new else _MAIN]
                    ghosts.remember(self.keys[position], (self.count - 1) * GHOST_SHARE)
                return position
            freq[position] = 0 if is_new else freq[position] - 1
            self._unlink(position)
            self._push(position, _MAIN)
            # A stream that was read once moves to the main queue all at once. If that made it
            # young again, the other size class would have to evict.
            if queue != _BULKY + _SMALL:
                self._aged_from[position] = self._added_bytes
        return 0

    def _next_queue(self) -> int:
        """Return the queue that must give up an entry. It is empty only if all queues are."""
        sizes = self._queue_bytes
        for queue in _PINNED:
            if sizes[queue] * PINNED_SHARE > self.size_bytes:
                return queue
        has_bulky = sizes[_BULKY + _SMALL] or sizes[_BULKY + _MAIN]
        small = max(_BULKY, _SMALL, key=self._size_adjusted_age) if has_bulky else _SMALL
        main = small + _MAIN
        return small if sizes[small] > self._share * (sizes[small] + sizes[main]) else main

    def _size_adjusted_age(self, small: int) -> float:
        """Return the mean of size times age in a size class, given its small queue.

        Each entry counts with the age of the oldest one in its queue.
        """
        total = count = 0
        for queue in (small, small + _MAIN):
            age = self._added_bytes - self._aged_from[self._newer[queue]]
            total += age * self._queue_bytes[queue]
            count += self._lengths[queue]
        return total / max(count, 1)

    def _push(self, position: int, queue: int) -> None:
        """Append an entry to a queue. _SMALL and _MAIN stand for those of its size class."""
        cost = self._costs[position]
        if cost > BULKY_BYTES and queue not in _PINNED:
            queue += _BULKY
        older = self._older
        newer = self._newer
        last = older[queue]
        older[position] = last
        newer[position] = queue
        older[queue] = newer[last] = position
        self._queues[position] = queue
        self._queue_bytes[queue] += cost
        self._lengths[queue] += 1

    def _unlink(self, position: int) -> None:
        before = self._older[position]
        after = self._newer[position]
        self._newer[before] = after
        self._older[after] = before
        queue = self._queues[position]
        self._queue_bytes[queue] -= self._costs[position]
        self._lengths[queue] -= 1
        self.pinned.discard(position)

    def hottest_first(self) -> Iterator[bytes]:
        """Yield all keys, the last to be evicted first. The policy must not change meanwhile."""
        for queue in (*_PINNED, _MAIN, _SMALL, _BULKY + _MAIN, _BULKY + _SMALL):
            position = queue
            while (position := self._older[position]) != queue:
                yield self.keys[position]
