"""A sample of the latest reads: it shows what each tier is worth to the clients of this node.

    recording --half--> recording, hits are counted --full--> resting --> recording

It holds all reads of a few keys, which their hash chooses, so that it behaves as the whole does in
a cache as much smaller (Waldspurger et al., SHARDS, FAST 2015). The share of keys is such that a
sample of a fixed size covers several times as many reads as the node has entries.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from xxhash import xxh3_64_intdigest

MOST_READS = 8192  # in a sample, 4 bytes each
READS_AN_ENTRY = 8  # reads that a sample covers, for each entry of the node
LEAST_READS_AN_ENTRY = 5  # of a sample that tells anything
RESTS = 20  # keys that pass unseen for each that was looked at beside the first of its request
ALL = 1 << 32

Counts = tuple[int, ...]  # hits by place, and misses, since the node started


@dataclass(frozen=True, slots=True)
class Sample:
    """``reads``: the sampled keys as numbers, in order. ``counts``: hits by place, and misses, of
    all reads since the one at ``half``, which took ``seconds``. ``share``: of keys sampled.
    ``earlier``: the reads of the sample before, as a full disk remembers longer than one lasts."""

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
        """These keys are read in one request."""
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
        # So this takes less than 1 % of the time: bulk reads cost little for each of their keys.
        total = sum(counts)
        looked_at = total - self._started
        others = max(0, looked_at - self._requests)
        self._rest_until = total + looked_at + RESTS * others if self.last else 0
        self.is_on = False

    @property
    def last(self) -> Sample | None:
        """The newest whole sample; None while the node holds far more than when that began."""
        last = self._last
        covered = len(last.reads) / last.share if last is not None else 0.0
        return last if covered >= LEAST_READS_AN_ENTRY * self._entries() else None

    def go_on(self) -> None:
        """Begin again if the rest is over."""
        if not self.is_on and sum(self._count()) >= self._rest_until:
            self._begin()
