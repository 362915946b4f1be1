"""Chooses the hot tier's next victim with S3-FIFO, which remembers evicted keys as ghosts.

S3-FIFO keeps new entries in a *small* queue, and those that were read in a *main* queue. *Ghosts*
are the hashes of recently evicted keys. Ordinary and *bulky* entries are two size classes, each
with its own pair of queues.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator

from xxhash import xxh3_64_intdigest

MAX_READ_COUNT = 3  # reads are counted up to this
SMALL_SHARE = 0.1  # the small queue's initial share of a size class's bytes
MIN_SHARE = 0.05
MAX_SHARE = 0.9  # the learned share stays between these two
BULKY_BYTES = 128 * 2**10  # an entry above this is bulky
MORE_POSITIONS = 64  # allocated at a time
GHOST_SHARE = 0.9  # remembered keys, as a share of the number of entries
MIN_GHOSTS = 1 << 10
MAX_GHOSTS = 1 << 20
BUCKET_SIZE = 4  # associativity of the ghost table
_TIME_MASK = 2**32 - 1

_SMALL = 0
_MAIN = 1  # each queue is a circular list, whose sentinel has this position
_BULKY = 2  # added to _SMALL or _MAIN, for the two queues of bulky entries
_BULKY_SMALL = _BULKY + _SMALL
_BULKY_MAIN = _BULKY + _MAIN
WORK_PIN_QUEUE = 4  # the queue of pinned entries on which running work depends: claims and leases
# The queue of pinned entries on which values depend: manifests and tags' tokens.
VALUE_PIN_QUEUE = 5
_PINNED = WORK_PIN_QUEUE, VALUE_PIN_QUEUE
PINNED_LIMIT_DIVISOR = 16  # each keeps up to 1 / PINNED_LIMIT_DIVISOR of a full tier's bytes
_QUEUES = 6


class Ghosts:
    """An approximate set of recently evicted keys, in 16 to 32 bytes each.

    It is a table of 32-bit hashes, each stamped with the eviction count, as in the S3-FIFO paper. A
    newer key may displace an older one.
    """

    __slots__ = ("_eviction_count", "_max_age", "_table", "count")

    def __init__(self) -> None:
        self._table = array("Q", bytes(8 * MIN_GHOSTS))
        self._eviction_count = 0  # evictions so far
        self._max_age = 0  # a key is forgotten after this many further evictions
        self.count = 0  # an upper bound on the number of remembered keys

    def pop(self, key: bytes) -> bool:
        """Forget a key, and return whether it was among the recently evicted ones.

        The evicted keys are remembered in a hash table with small buckets. Each item (*ghost*) is
        one integer, with the key's hash in the high 32 bits and its eviction time in the low 32.
        """
        if not self._max_age:  # nothing is remembered
            return False

        key_hash = xxh3_64_intdigest(key) >> 32
        table = self._table
        # The table's length is a power of two, so the mask acts as a modulo.
        bucket_start = (key_hash * BUCKET_SIZE) & (len(table) - 1)
        for index in range(bucket_start, bucket_start + BUCKET_SIZE):
            ghost = table[index]
            if ghost >> 32 == key_hash and self._age(ghost) < self._max_age:
                table[index] = 0
                self.count = max(0, self.count - 1)
                return True
        return False

    def _age(self, ghost: int) -> int:
        """Return how many keys have been evicted since this one."""
        return (self._eviction_count - ghost) & _TIME_MASK

    def remember(self, key: bytes, max_keys: float) -> None:
        """Remember an evicted key in a hash table, keeping about ``max_keys`` keys in total.

        Each item (*ghost*) is one integer, with the key's hash and the time of its eviction. Time
        is counted in evictions, so a limit on a ghost's age also limits the number of ghosts.
        """
        self._max_age = int(min(max_keys, MAX_GHOSTS))

        is_table_too_small = len(self._table) < 2 * self._max_age
        if is_table_too_small:
            # In a table of twice the size, a ghost belongs either at its old index or at the same
            # index of the new half. Rehashing would be slow, so copy the table into that half. The
            # copy in the wrong bucket is never looked up, and is soon overwritten.
            self._table *= 2
        elif len(self._table) > max(16 * self._max_age, MIN_GHOSTS):
            # The table is far too large, so halve it. The remaining ghosts stay in their buckets.
            del self._table[len(self._table) // 2 :]

        self._eviction_count += 1
        key_hash = xxh3_64_intdigest(key) >> 32
        timestamp = self._eviction_count & _TIME_MASK
        self._insert((key_hash << 32) | timestamp)
        self.count = min(self.count + 1, self._max_age)

    def _insert(self, ghost: int) -> None:
        """Put an evicted key into the hash table, in place of the oldest item in its bucket.

        An item (*ghost*) has the key's hash in its high 32 bits, and its eviction time in the low.
        """
        table = self._table
        now = self._eviction_count
        key_hash = ghost >> 32
        # The table's length is a power of two, so the mask acts as a modulo.
        bucket_start = (key_hash * BUCKET_SIZE) & (len(table) - 1)

        oldest_index = bucket_start
        highest_age = -1
        for index in range(bucket_start, bucket_start + BUCKET_SIZE):
            age = (now - table[index]) & _TIME_MASK
            if age > highest_age:
                oldest_index = index
                highest_age = age
        table[oldest_index] = ghost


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

    An entry is identified by its position, a positive number that is reused after its removal. A
    hit only raises ``read_counts[position]``, which readers may do themselves.
    """

    def __init__(self) -> None:
        """Create the empty queues: *small* ones for new entries, and main ones for proven ones.

        Each queue is a circular, doubly linked list of positions in the arrays below. The first
        _QUEUES positions hold no entries: each is the sentinel at which one queue begins and ends.
        """
        self._small_share = SMALL_SHARE  # a small queue's share of its and its main queue's bytes
        self._ghosts = Ghosts(), Ghosts()  # the keys evicted from the small and the main queues
        self._age_clock_bytes = 0  # all bytes ever added; an entry's age is measured in these

        # These are indexed by position. `_older` and `_newer` link the entries of each queue.
        self.keys = [b""] * _QUEUES
        self.read_counts = bytearray(_QUEUES)
        self._queues = bytearray(_QUEUES)  # the queue that each entry is in
        self._costs = array("I", (0,)) * _QUEUES  # its size in bytes
        self._age_origins = array("Q", (0,)) * _QUEUES  # the `_age_clock_bytes` at its age 0
        self._older = list(range(_QUEUES))
        self._newer = list(range(_QUEUES))

        self.pinned: set[int] = set()  # the positions of the entries that are protected
        self._queue_bytes = [0] * _QUEUES
        self._lengths = [0] * _QUEUES
        self._free = array("I")  # the unused positions
        self.count = 0
        self.size_bytes = 0

    def add(self, key: bytes, cost: int, skips_probation: bool = False) -> int:
        """Add an entry, and return its position.

        Args:
            key: The encoded key.
            cost: The entry's size in bytes.
            skips_probation: Start in the main queue, as the entry was often read in a lower tier.
        """
        if not self._free:
            self._grow()
        position = self._free.pop()
        self.keys[position] = key
        self._costs[position] = cost
        self.read_counts[position] = 0
        self._age_origins[position] = self._age_clock_bytes  # age is measured in bytes added

        is_proven = self._was_recently_evicted(key) or skips_probation
        self._push(position, _MAIN if is_proven else _SMALL)
        self.count += 1
        self.size_bytes += cost
        self._age_clock_bytes += cost
        return position

    def _grow(self) -> None:
        """Allocate MORE_POSITIONS further positions, and add them to the free list."""
        first_position = len(self.keys)
        zeros = [0] * MORE_POSITIONS
        self.keys += [b""] * MORE_POSITIONS
        columns = (
            self.read_counts,
            self._queues,
            self._costs,
            self._age_origins,
            self._older,
            self._newer,
        )
        for column in columns:
            column.extend(zeros)
        self._free.extend(reversed(range(first_position, first_position + MORE_POSITIONS)))

    def _was_recently_evicted(self, key: bytes) -> bool:
        """Return whether the key was evicted recently. If so, enlarge the queue that evicted it.

        As in ARC, the step is larger when that queue has fewer ghosts than the other.
        """
        small_ghosts, main_ghosts = self._ghosts
        if small_ghosts.pop(key):
            self._adjust_small_share(max(1.0, main_ghosts.count / (small_ghosts.count + 1)))
            return True
        if main_ghosts.pop(key):
            self._adjust_small_share(-max(1.0, small_ghosts.count / (main_ghosts.count + 1)))
            return True
        return False

    def _adjust_small_share(self, entries: float) -> None:
        """Grow the small queue's share by this many entries, or shrink it if they are negative."""
        share = self._small_share + entries / max(self.count, 1)
        self._small_share = min(max(share, MIN_SHARE), MAX_SHARE)

    def hit(self, position: int) -> None:
        """Count a read of the entry."""
        if self.read_counts[position] < MAX_READ_COUNT:
            self.read_counts[position] += 1

    def is_new(self, position: int) -> bool:
        """Return whether the entry is still in a small queue, where new entries start.

        For an entry that was just chosen for eviction, this means that it was never read.
        """
        return self._queues[position] in (_SMALL, _BULKY + _SMALL)

    def pin(self, position: int, queue: int) -> None:
        """Protect the entry from normal eviction, by moving it to a separate queue.

        The ``queue`` is WORK_PIN_QUEUE if a running computation or upload depends on the entry, or
        VALUE_PIN_QUEUE if other stored values do.
        """
        self._unlink(position)
        self._push(position, queue)
        self.pinned.add(position)

    def unpin(self, position: int) -> None:
        """Return a pinned entry to the main queue, as its newest entry."""
        self._unlink(position)
        self._push(position, _MAIN)
        self._age_origins[position] = self._age_clock_bytes

    def pinned_bytes(self, queue: int) -> int:
        return self._queue_bytes[queue]

    def resize(self, position: int, more_bytes: int) -> None:
        """Record that an entry has grown by ``more_bytes``, or shrunk if that is negative.

        Entries above BULKY_BYTES have queues of their own. So an entry that crosses this threshold
        starts again as a new entry in the other queues. Any other entry keeps its place.
        """
        queue = self._queues[position]
        was_bulky = self._costs[position] > BULKY_BYTES
        self._costs[position] += more_bytes
        self._queue_bytes[queue] += more_bytes
        self.size_bytes += more_bytes

        is_bulky = self._costs[position] > BULKY_BYTES
        if is_bulky != was_bulky:
            self._unlink(position)
            self._push(position, _SMALL)
            self._age_origins[position] = self._age_clock_bytes
        # Age is measured in bytes added to the tier, so growth makes all entries older.
        self._age_clock_bytes += max(more_bytes, 0)

    def replace(self, key: bytes, position: int) -> None:
        """Swap the entry's key and position for equal, newer objects, to defragment memory."""
        self.keys[position] = key
        self._newer[self._older[position]] = position
        self._older[self._newer[position]] = position

    def remove(self, position: int) -> None:
        """Remove an entry from its queue, and free its position."""
        self._unlink(position)
        self.keys[position] = b""
        self._older[position] = self._newer[position] = 0
        self._free.append(position)
        self.count -= 1
        self.size_bytes -= self._costs[position]

    def victim(self) -> int:
        """Return the position of the next entry to evict, or 0 if there are no entries.

        The oldest entry of a queue is evicted, unless it was read. Then it gets a second chance in
        the main queue. The caller must `remove` or `pin` the result next.
        """
        read_counts = self.read_counts
        while self.count:
            queue = self._next_queue()
            position = self._newer[queue]  # the list is circular, so this is the oldest entry
            is_new = self.is_new(position)
            if not read_counts[position]:
                # The entry was not read, so evict it. Remember its key in case it returns soon.
                if queue not in _PINNED:
                    ghosts = self._ghosts[_SMALL if is_new else _MAIN]
                    ghosts.remember(self.keys[position], (self.count - 1) * GHOST_SHARE)
                return position

            # The entry was read, so give it another turn, at the end of the main queue.
            read_counts[position] = 0 if is_new else read_counts[position] - 1
            self._unlink(position)
            self._push(position, _MAIN)
            # Reset the entry's age, unless it comes from the small queue of bulky entries. Many of
            # those may move at once. If that made the bulky entries look young, `_next_queue` would
            # evict ordinary entries in their place.
            if queue != _BULKY_SMALL:
                self._age_origins[position] = self._age_clock_bytes
        return 0

    def _next_queue(self) -> int:
        """Return the number of the queue that must give up an entry.

        New entries are in a *small* queue, and those that were read in a main queue. Very large
        (*bulky*) entries have a pair of queues of their own. The result is an empty queue only if
        all are empty.
        """
        sizes = self._queue_bytes
        # Protected (pinned) entries are evicted only while they exceed their share of the tier.
        for queue in _PINNED:
            if sizes[queue] * PINNED_LIMIT_DIVISOR > self.size_bytes:
                return queue

        # Choose between the ordinary and the bulky pair of queues: the pair whose entries have the
        # higher product of size and age gives one up.
        small_queue = _SMALL
        has_bulky_entries = sizes[_BULKY_SMALL] or sizes[_BULKY_MAIN]
        if has_bulky_entries:
            small_queue = max(_BULKY_SMALL, _SMALL, key=self._size_adjusted_age)
        main_queue = _MAIN if small_queue == _SMALL else _BULKY_MAIN

        # Within that pair, evict from the small queue if it is above its share.
        pair_bytes = sizes[small_queue] + sizes[main_queue]
        is_small_over_share = sizes[small_queue] > self._small_share * pair_bytes
        return small_queue if is_small_over_share else main_queue

    def _size_adjusted_age(self, small_queue: int) -> float:
        """Return the mean of size times age in a size class, given its small queue.

        Each entry counts with the age of the oldest one in its queue.
        """
        weighted_age = 0
        entry_count = 0
        for queue in (small_queue, small_queue + _MAIN):
            oldest_position = self._newer[queue]
            age = self._age_clock_bytes - self._age_origins[oldest_position]
            weighted_age += age * self._queue_bytes[queue]
            entry_count += self._lengths[queue]
        return weighted_age / max(entry_count, 1)

    def _push(self, position: int, queue: int) -> None:
        """Append the entry at this position to a queue, as its newest entry."""
        cost = self._costs[position]
        if cost > BULKY_BYTES and queue not in _PINNED:
            queue += _BULKY  # very large entries have queues of their own

        # A queue is a circular linked list, whose sentinel is at the position `queue`. Link the
        # entry in between the newest entry and that sentinel.
        older = self._older
        newer = self._newer
        newest_position = older[queue]
        older[position] = newest_position
        newer[position] = queue
        older[queue] = position
        newer[newest_position] = position

        self._queues[position] = queue
        self._queue_bytes[queue] += cost
        self._lengths[queue] += 1

    def _unlink(self, position: int) -> None:
        """Take an entry out of its queue, without freeing its position."""
        older_position = self._older[position]
        newer_position = self._newer[position]
        self._newer[older_position] = newer_position
        self._older[newer_position] = older_position

        queue = self._queues[position]
        self._queue_bytes[queue] -= self._costs[position]
        self._lengths[queue] -= 1
        self.pinned.discard(position)

    def hottest_first(self) -> Iterator[bytes]:
        """Yield all keys, the last to be evicted first. The policy must not change meanwhile."""
        for queue in (*_PINNED, _MAIN, _SMALL, _BULKY + _MAIN, _BULKY + _SMALL):
            position = self._older[queue]  # the list is circular, so this is the newest entry
            while position != queue:
                yield self.keys[position]
                position = self._older[position]
