"""Counts hits and misses by namespace, and samples the keys that are read.

Reads of the cache's own keys (tags, leases) are not counted: each is part of a call
that has been counted already, or is no lookup.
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
DENSE_READS = 512  # in a window; after each so many, the mean gap between two samples grows by 1
MAX_GAP = 64  # reads, on average
MAX_SAMPLED = 512  # keys in a window; then the less read half is forgotten

SAMPLED_READS = 512  # the size of the sample in `RecentReads`
MAX_SLOW_READS = 8192  # from disks or replicas, that `RecentReads` remembers
SHARE_EACH_S = 0.1  # between two times that recent reads are passed on
SHARED_KEYS_A_S = 1000  # the most keys a second that are passed on

_Counts = list[int]  # hits, misses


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
        self._look_at = 0.0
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
            self._count_gathered()

    def _count_gathered(self) -> None:
        keys, self._keys = self._keys, []
        sizes, self._sizes = self._sizes, []
        if not keys:
            return
        self._count_by_namespace(keys, sizes)
        if self.recent.room > 0:
            self.recent.sample([*compress(keys, map(MISS.__ne__, sizes))])
        hot = self._hot
        hot.skip -= len(keys)
        if hot.skip < 0:
            hot.sample(keys, sizes)

    def _count_by_namespace(self, keys: Sequence[bytes], sizes: Sequence[int]) -> None:
        first = min(keys)
        prefix = first[: 1 + first[0]]
        if max(keys).startswith(prefix):  # then so do all between them
            counts = self._counts.get(prefix) or self._admit(prefix)
            misses = sizes.count(MISS)
            counts[0] += len(keys) - misses - sizes.count(LEFT_OUT)
            counts[1] += misses
            return
        for key, size in zip(keys, sizes, strict=True):
            prefix = key[: 1 + key[0]]
            counts = self._counts.get(prefix) or self._admit(prefix)
            if size == MISS:
                counts[1] += 1
            elif size != LEFT_OUT:
                counts[0] += 1

    def _admit(self, prefix: bytes) -> _Counts:
        """Return the [hits, misses] counters to use for a namespace that is not tracked yet.

        It gets its own if there is room, and otherwise the shared ones. Reads of internal
        namespaces go to counters that are thrown away.
        """
        if is_internal(prefix):
            return [0, 0]
        if len(self._counts) >= MAX_NAMESPACES:
            self._is_crowded = True
            return self._other
        counts = self._counts[prefix] = self._retired.pop(prefix, [0, 0])
        return counts

    def tick(self, now: float) -> None:
        self._count_gathered()
        self._hot.tick(now)
        if now >= self._look_at:
            if self._is_crowded:
                self._retire_quiet()
            self._totals = {prefix: sum(counts) for prefix, counts in self._counts.items()}
            self._look_at = now + QUIET_S
            self._is_crowded = False

    def _retire_quiet(self) -> None:
        for prefix, total in self._totals.items():
            if sum(self._counts[prefix]) == total:
                self._retired[prefix] = self._counts.pop(prefix)
        for prefix in list(self._retired)[:-MAX_RETIRED]:
            del self._retired[prefix]

    def usages(self, now: float) -> tuple[Usage, ...]:
        self._count_gathered()
        hottest: dict[bytes | None, float] = {}
        for key, rate in self._hot.rates(now):
            prefix = key[: 1 + key[0]]
            hottest.setdefault(namespace_of(key) if prefix in self._counts else None, rate)
        named = [(namespace_of(prefix), counts) for prefix, counts in self._counts.items()]
        return tuple(
            Usage(name, hits=hits, misses=misses, hottest_per_s=hottest.get(name, 0.0))
            for name, (hits, misses) in (*named, (None, self._other))
        )

    def hot_keys(self, now: float) -> tuple[tuple[bytes, float], ...]:
        self._count_gathered()
        return tuple(self._hot.rates(now)[:MAX_REPORTED_KEYS])


class HotKeys:
    """Estimates which keys are read most, from a sample of the recent reads.

    Each sample stands for the reads since the previous sample. The gaps vary, or a client that
    reads a few keys in turn would always be sampled at the same key.

    Attributes:
        skip: The number of reads before the next sample.
    """

    def __init__(self) -> None:
        self.skip = 0
        self._gap = 1
        self._dice = 1
        self._reads = 0  # in this window
        self._window = Counter[bytes]()
        self._before = Counter[bytes]()
        self._began: tuple[float, ...] = ()  # the window before, if any, and this one

    def sample(self, keys: Sequence[bytes], sizes: Sequence[int]) -> None:
        """Sample keys from a batch of reads, to estimate how often each is read.

        The caller must already have subtracted the batch's length from the countdown ``skip``.
        """
        while self.skip < 0:
            if sizes[self.skip] != LEFT_OUT and not is_internal(keys[self.skip]):
                self._window[keys[self.skip]] += self._gap
            if len(self._window) > MAX_SAMPLED:
                self._window = Counter(dict(self._window.most_common()[: MAX_SAMPLED // 2]))
            self._reads += self._gap
            self._dice = self._dice * 48271 % (2**31 - 1)  # Park and Miller's generator
            mean = min(1 + self._reads // DENSE_READS, MAX_GAP)
            self._gap = 1 + self._dice % (2 * mean - 1)
            self.skip += self._gap

    def tick(self, now: float) -> None:
        if not self._began or now >= self._began[-1] + WINDOW_S:
            self._began = *self._began[-1:], now
            self._before, self._window = self._window, Counter()
            self.skip = 0
            self._gap = 1
            self._reads = 0

    def rates(self, now: float) -> list[tuple[bytes, float]]:
        """Return the sampled keys with their estimated reads per second, the most read first."""
        seconds = max(now - min(self._began, default=now), 1.0)
        return [(key, n / seconds) for key, n in (self._before + self._window).most_common()]


class RecentReads:
    """The keys that were read since the last `pop`, for the eviction ranking of a full disk.

    Reads from memory are too quick to count them all, so they are sampled.

    Attributes:
        room: How many more keys the sample takes.
    """

    def __init__(self) -> None:
        self.room = SAMPLED_READS
        self._sampled: list[bytes] = []
        self._slow: list[bytes] = []
        self._due = 0.0

    def sample(self, keys: Sequence[bytes]) -> None:
        self._sampled += keys[: self.room]
        self.room -= len(keys)

    def note_slow(self, key: bytes) -> None:
        """Record that the key was read from a disk or a replica."""
        if len(self._slow) < MAX_SLOW_READS:
            self._slow.append(key)

    def is_due(self, now: float) -> bool:
        has_any = bool(self._sampled or self._slow)
        return (has_any and now >= self._due) or len(self._slow) >= SAMPLED_READS

    def pop(self, now: float, is_wanted: bool) -> Counter[bytes]:
        """Return each key's number of reads, and reset. Unless ``is_wanted``, return no keys."""
        sampled = self._sampled
        slow = self._slow[:SAMPLED_READS]
        del self._slow[:SAMPLED_READS]
        self._sampled = []
        self.room = SAMPLED_READS
        counts = Counter(sampled) | Counter(slow) if is_wanted else Counter[bytes]()
        self._due = now + max(SHARE_EACH_S, len(counts) / SHARED_KEYS_A_S)
        return counts
