"""Counts hits and misses by namespace, and samples the keys that are read.

The samples show which keys are read most often. A read is described by its key and the size of its
value, which is MISS for a miss and LEFT_OUT for a key that was not answered.

Reads of the cache's own keys (tags, leases) are not counted, because each is either part of a call
that has been counted already, or not a lookup at all.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import compress

from tiercluster.cluster.protocol.messages import LEFT_OUT, MISS
from tiercluster.cluster.protocol.usage import MAX_NAMESPACES, MAX_REPORTED_KEYS, Usage
from tiercluster.node.common.jobs import Job
from tiercluster.values.keys import is_internal, namespace_of

MAX_GATHERED = 256  # reads; fewer are counted at the next tick
QUIET_S = 600.0  # a namespace that was not read for this long gives way to others
MAX_RETIRED = 4096  # namespaces that have given way, and whose counts go on if they return

WINDOW_S = 30.0  # a key's rate is that of this window and the one before
# In a window; after each so many, the mean gap between two samples grows by 1.
READS_PER_GAP_INCREASE = 512
MAX_GAP = 64  # reads, on average
MAX_SAMPLED = 512  # keys in a window; then the less read half is forgotten

# Park and Miller's pseudo-random generator, which chooses the gaps between samples.
_RANDOM_MULTIPLIER = 48271
_RANDOM_MODULUS = 2**31 - 1
SAMPLED_READS = 512  # the size of the sample in `RecentReads`
MAX_SLOW_READS = 8192  # from disks or replicas, that `RecentReads` remembers
SHARE_INTERVAL_S = 0.1  # between two times that recent reads are passed on
MAX_SHARED_KEYS_PER_S = 1000  # the most keys a second that are passed on

# Hot path: a namespace's counters are a plain list, with these two indexes.
_Counts = list[int]
_HITS = 0
_MISSES = 1


class ReadCounts(Job):
    """Counts hits and misses by namespace.

    The first MAX_NAMESPACES namespaces that are read have counters of their own, and all others
    share one. A read never moves to another counter, so no count ever falls or jumps.
    """

    def __init__(self) -> None:
        self._counts: dict[bytes, _Counts] = {}  # by the prefix of the namespace's keys
        self._other: _Counts = [0, 0]
        self._retired: dict[bytes, _Counts] = {}  # the oldest first
        self._totals: dict[bytes, int] = {}  # at the last search for quiet namespaces
        self._next_quiet_check_at = 0.0
        self._is_crowded = False
        self._keys: list[bytes] = []  # of the reads that are not counted yet
        self._sizes: list[int] = []
        self._hot = HotKeys()
        self.recent = RecentReads()

    def note(self, keys: Sequence[bytes], sizes: Sequence[int]) -> None:
        """Count the answer to a GET, given its keys and the ``sizes`` of its `Values`.

        Reads are buffered, because counting a hundred at once takes little longer than one.
        """
        self._keys += keys
        self._sizes += sizes
        if len(self._keys) >= MAX_GATHERED:
            self._count_buffered_reads()

    def _count_buffered_reads(self) -> None:
        """Count the buffered reads, and take two samples of their keys.

        One sample tells eviction which keys were read recently. The other finds the keys that are
        read most often, for the statistics.
        """
        keys, self._keys = self._keys, []
        sizes, self._sizes = self._sizes, []
        if not keys:
            return

        self._count_by_namespace(keys, sizes)

        if self.recent.free_places > 0:
            # Hot path: this selects the keys that were not misses, without a loop in Python.
            self.recent.sample([*compress(keys, map(MISS.__ne__, sizes))])

        # The second sample takes a key at random gaps, so count down to the next one.
        hot_keys = self._hot
        hot_keys.reads_until_sample -= len(keys)
        if hot_keys.reads_until_sample < 0:
            hot_keys.sample(keys, sizes)

    def _count_by_namespace(self, keys: Sequence[bytes], sizes: Sequence[int]) -> None:
        """Add a batch of reads to the hit and miss counters of their namespaces.

        A key begins with its namespace, whose length is in the first byte.
        """
        # Hot path: usually all keys are in one namespace, and can be counted together. They are if
        # the lowest and the highest key in sort order share their namespace.
        lowest_key = min(keys)
        prefix = lowest_key[: 1 + lowest_key[0]]
        if max(keys).startswith(prefix):
            counts = self._counts.get(prefix) or self._counters_for_new_namespace(prefix)
            misses = sizes.count(MISS)
            counts[_HITS] += len(keys) - misses - sizes.count(LEFT_OUT)
            counts[_MISSES] += misses
            return

        for key, size in zip(keys, sizes, strict=True):
            prefix = key[: 1 + key[0]]
            counts = self._counts.get(prefix) or self._counters_for_new_namespace(prefix)
            if size == MISS:
                counts[_MISSES] += 1
            elif size != LEFT_OUT:
                counts[_HITS] += 1

    def _counters_for_new_namespace(self, prefix: bytes) -> _Counts:
        """Return the [hits, misses] counters to use for a namespace that is not tracked yet.

        The namespace gets counters of its own if there is room, and otherwise the shared ones.
        Reads of internal namespaces go to counters that are thrown away.
        """
        if is_internal(prefix):
            return [0, 0]
        if len(self._counts) >= MAX_NAMESPACES:
            self._is_crowded = True
            return self._other

        counts = self._counts[prefix] = self._retired.pop(prefix, [0, 0])
        return counts

    def tick(self, now: float) -> None:
        """Count the buffered reads. Every QUIET_S, retire idle namespaces if there are too many."""
        self._count_buffered_reads()
        self._hot.tick(now)

        if now >= self._next_quiet_check_at:
            if self._is_crowded:
                # Set aside the counters of the namespaces that were not read since the last check.
                for prefix, total_at_last_check in self._totals.items():
                    if sum(self._counts[prefix]) == total_at_last_check:
                        self._retired[prefix] = self._counts.pop(prefix)
                for prefix in list(self._retired)[:-MAX_RETIRED]:
                    del self._retired[prefix]

            self._totals = {prefix: sum(counts) for prefix, counts in self._counts.items()}
            self._next_quiet_check_at = now + QUIET_S
            self._is_crowded = False

    def usages(self, now: float) -> tuple[Usage, ...]:
        """Return each namespace's hits, misses and the read rate of its most frequently read key.

        The last item, whose name is None, covers all namespaces without counters of their own.
        """
        self._count_buffered_reads()

        # The rates come in descending order, so the first one for a namespace is its highest.
        top_rates: dict[bytes | None, float] = {}
        for key, rate in self._hot.rates(now):
            prefix = key[: 1 + key[0]]  # a key begins with its namespace's length and name
            namespace = namespace_of(key) if prefix in self._counts else None
            top_rates.setdefault(namespace, rate)

        named_counts = [(namespace_of(prefix), counts) for prefix, counts in self._counts.items()]
        return tuple(
            Usage(name, hits=hits, misses=misses, hottest_per_s=top_rates.get(name, 0.0))
            for name, (hits, misses) in (*named_counts, (None, self._other))
        )

    def hot_keys(self, now: float) -> tuple[tuple[bytes, float], ...]:
        """Return the most frequently read keys, each with its estimated reads per second."""
        self._count_buffered_reads()
        return tuple(self._hot.rates(now)[:MAX_REPORTED_KEYS])


class HotKeys:
    """Estimates which keys are read most, from a sample of the recent reads.

    Each sample stands for the reads since the previous sample. The gaps vary, or a client that
    reads a few keys in turn would always be sampled at the same key.

    Attributes:
        reads_until_sample: The number of reads before the next sample.
    """

    def __init__(self) -> None:
        self.reads_until_sample = 0
        self._gap = 1
        self._random_state = 1
        self._reads = 0  # in this window
        self._counts = Counter[bytes]()
        self._previous_counts = Counter[bytes]()
        self._window_starts: tuple[float, ...] = ()  # the window before, if any, and this one

    def sample(self, keys: Sequence[bytes], sizes: Sequence[int]) -> None:
        """Pick some keys from a batch of reads at random gaps, to estimate how often each is read.

        ``reads_until_sample`` is a countdown, from which the caller has subtracted the batch's
        length. While it is negative, it is also the index of the key to pick: -3 is the third key
        from the end.
        """
        while self.reads_until_sample < 0:
            index_from_end = self.reads_until_sample
            key = keys[index_from_end]
            was_answered = sizes[index_from_end] != LEFT_OUT
            if was_answered and not is_internal(key):
                self._counts[key] += self._gap  # a sample stands for all reads since the last one

            # Limit the memory by forgetting the less frequently read half of the keys.
            if len(self._counts) > MAX_SAMPLED:
                most_read_half = self._counts.most_common()[: MAX_SAMPLED // 2]
                self._counts = Counter(dict(most_read_half))

            # Set the countdown to the next sample at random. Gaps grow with the number of reads.
            self._reads += self._gap
            self._random_state = (self._random_state * _RANDOM_MULTIPLIER) % _RANDOM_MODULUS
            mean_gap = min(1 + self._reads // READS_PER_GAP_INCREASE, MAX_GAP)
            self._gap = 1 + self._random_state % (2 * mean_gap - 1)
            self.reads_until_sample += self._gap

    def tick(self, now: float) -> None:
        """Start a new sampling window every WINDOW_S, and keep the previous one."""
        if not self._window_starts or now >= self._window_starts[-1] + WINDOW_S:
            self._window_starts = *self._window_starts[-1:], now
            self._previous_counts, self._counts = self._counts, Counter()
            self.reads_until_sample = 0
            self._gap = 1
            self._reads = 0

    def rates(self, now: float) -> list[tuple[bytes, float]]:
        """Return the sampled keys with their estimated reads per second, the most read first."""
        seconds = max(now - min(self._window_starts, default=now), 1.0)
        return [
            (key, reads / seconds)
            for key, reads in (self._previous_counts + self._counts).most_common()
        ]


class RecentReads:
    """The keys that were read since the last `pop`, for the eviction ranking of a full disk.

    Reads from memory are too quick to count them all, so they are sampled.

    Attributes:
        free_places: How many more keys the sample takes.
    """

    def __init__(self) -> None:
        self.free_places = SAMPLED_READS
        self._sampled: list[bytes] = []
        self._slow: list[bytes] = []
        self._next_pop_at = 0.0

    def sample(self, keys: Sequence[bytes]) -> None:
        self._sampled += keys[: self.free_places]
        self.free_places -= len(keys)

    def note_slow(self, key: bytes) -> None:
        """Record that the key was read from a disk or a replica."""
        if len(self._slow) < MAX_SLOW_READS:
            self._slow.append(key)

    def is_due(self, now: float) -> bool:
        """Return whether it is time to call `pop`."""
        has_reads = bool(self._sampled or self._slow)
        return (has_reads and now >= self._next_pop_at) or len(self._slow) >= SAMPLED_READS

    def pop(self, now: float, is_wanted: bool) -> Counter[bytes]:
        """Return how often each recently read key was read, and begin a new sample.

        The keys come from a sample of all reads, and from the list of slow reads (from a disk or a
        replica). Unless ``is_wanted``, they are thrown away and the result is empty.
        """
        sampled = self._sampled
        slow_keys = self._slow[:SAMPLED_READS]
        del self._slow[:SAMPLED_READS]
        self._sampled = []
        self.free_places = SAMPLED_READS

        counts = Counter[bytes]()
        if is_wanted:
            counts = Counter(sampled) | Counter(slow_keys)  # the higher count of each key
        # The caller sends these keys to other nodes, so limit their number per second.
        self._next_pop_at = now + max(SHARE_INTERVAL_S, len(counts) / MAX_SHARED_KEYS_PER_S)
        return counts
