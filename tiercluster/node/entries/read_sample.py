"""A sample of the latest reads: it shows what each tier is worth to the clients of this node.

    recording --half--> recording, hits are counted --full--> resting --> recording

It records every read of a subset of keys, chosen by hash. The sample then behaves like the full
workload in a proportionally smaller cache (Waldspurger et al., SHARDS, FAST 2015). The sampling
rate is set so that a fixed-size sample spans several times as many reads as the node has entries.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from xxhash import xxh3_64_intdigest

MOST_READS = 8192  # in a sample, 4 bytes each
READS_AN_ENTRY = 8  # reads that a sample spans, per entry on the node
LEAST_READS_AN_ENTRY = 5  # below this a sample is meaningless
RESTS = 20  # keys skipped per key hashed, not counting the first of each request
ALL = 1 << 32

Counts = tuple[int, ...]  # hits by place, and misses, since the node started


@dataclass(frozen=True, slots=True)
class Sample:
    """``reads``: the hashes of the sampled keys, in order. ``counts``: hits by place, and misses,
    of all reads from index ``half`` on, which took ``seconds``. ``share``: the sampling rate.
    ``earlier``: the previous sample's reads, as entries on a full disk outlive one sample."""

    reads: array[int]
    share: float
    half: int
    counts: Counts
    seconds: float
    earlier: array[int]


class ReadSample:
    """``is_on``: whether `note` is to be called with the keys of each read."""

    __slots__ = (
        "_bound", "_count", "_entries", "_half", "_half_at", "_half_counts", "_next", "_reads",
        "_requests", "_last", "_rest_until", "_started", "is_on",
    )  # fmt: skip

    def __init__(self, count: Callable[[], Counts], entries: Callable[[], int]) -> None:
        self._count, self._entries = count, entries
        self._last: Sample | None = None
        self._rest_until = 0
        self._begin()

    def _begin(self) -> None:
        self.is_on = True
        self._reads = array("I")
        self._bound = min(ALL, ALL * MOST_READS // (READS_AN_ENTRY * max(1, self._entries())))
        self._next = MOST_READS // 2
        self._half, self._half_at = 0, 0.0
        self._half_counts: Counts = ()
        self._requests, self._started = 0, sum(self._count())

    def note(self, keys: Sequence[bytes], now: float) -> None:
        """Record the keys read by one request."""
        bound, reads = self._bound, self._reads
        for key in keys:
            digest = xxh3_64_intdigest(key) >> 32
            if digest < bound:
                reads.append(digest)
        self._requests += 1
        if len(reads) >= self._next:
            self._mark(now)

    def _mark(self, now: float) -> None:
        counts = self._count()
        if not self._half:
            self._half, self._half_at, self._half_counts = len(self._reads), now, counts
            self._next = MOST_READS
            return
        since = tuple(a - b for a, b in zip(counts, self._half_counts, strict=True))
        share, seconds = self._bound / ALL, now - self._half_at
        earlier = self._last.reads if self._last else array("I")
        self._last = Sample(self._reads, share, self._half, since, seconds, earlier)
        # Pause to keep the overhead below 1 %, even for bulk reads, which are cheap per key.
        total = sum(counts)
        looked_at = total - self._started
        others = max(0, looked_at - self._requests)
        self._rest_until = total + looked_at + RESTS * others if self.last else 0
        self.is_on = False

    @property
    def last(self) -> Sample | None:
        """The newest complete sample; None if the node has grown too much since it began."""
        last = self._last
        covered = len(last.reads) / last.share if last is not None else 0.0
        return last if covered >= LEAST_READS_AN_ENTRY * self._entries() else None

    def go_on(self) -> None:
        """Start a new sample if the pause is over."""
        if not self.is_on and sum(self._count()) >= self._rest_until:
            self._begin()
