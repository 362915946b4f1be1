"""The order in which a full disk evicts values: those that save the least computing time go first.

Small persistent values (the rows of the ledger) and large values share one ranking.

    written --> newcomer --a fifth of the disk was written after it--> by priority --> evicted

The priority is that of GreedyDual-Size-Frequency (L. Cherkasova: Improving WWW Proxies Performance
with Greedy-Dual-Size-Frequency Caching Policy. HP Labs, 1998):

    priority = clock at the last use + (1 + hits) * seconds to compute / bytes

The clock rises to the priority of each victim, so a value that is no longer read falls behind.
Newcomers (recently written values) go only when nothing else is left, the oldest first. Otherwise
a disk that is full of costly values would evict each cheap one before its first read.

The clock never rises above the priority of the newcomer that needs the room. Otherwise:
1. A cheap value evicts one of many equally costly ones, and the clock rises to theirs.
2. The next cheap values rank as high as those, and evict another. And so on.

The token of a tag ranks above all values, because we cannot tell which depend on it. But a token
that was not used while new ones filled a quarter of the disk ranks below all, until its next use.

See docs/design/eviction.md.
"""

from __future__ import annotations

from collections import Counter
from math import inf, log2
from typing import NamedTuple

BASE_COST = 1e-8  # seconds per byte, added to each cost: any value must be made and sent again
MAX_HITS = 31  # further hits do not count, so that even a very popular value can age
NEWCOMERS_SHARE = 5  # the last 1 / NEWCOMERS_SHARE of the disk that was written
TOKEN_PRIORITY = 2.0**40  # the ledger adds the number of the newest token at the last use
TOKENS_SHARE = 4  # an unused token lasts until new tokens have filled 1 / TOKENS_SHARE of the disk
TOKEN_ROW_BYTES = 200  # the assumed size of a token on disk
# An optional value may take 1 / HUGE_SHARE of the disk whatever it is worth, so that a cheap
# function is cached, too. Beyond that it evicts nothing that is worth WORTH_FACTOR times as much.
HUGE_SHARE = 8
WORTH_FACTOR = 8
VERY_COSTLY_S = 0.5  # a valuable value that took so long is *precious*: no extra copy displaces it
BANDS_AN_OCTAVE = 2  # a band is a step on the logarithmic scale of worth; two steps double it
MUCH_LESS = 2 * BANDS_AN_OCTAVE  # bands: about a quarter of the worth


class Rank(NamedTuple):
    """A position in the eviction order. The lowest rank is evicted first.

    Attributes:
        stamp: For a recently written value, its position among all bytes ever written, so that it
            is evicted after older values; otherwise 0.
    """

    stamp: float
    priority: float


LAST = Rank(inf, inf)


class Amount(NamedTuple):
    """A number of values, and their total size."""

    values: int = 0
    size_bytes: int = 0


def band_of(cost: float, hits: int) -> int:
    """Return how much computing time per byte a value saves, as a step on a logarithmic scale.

    All nodes share this scale. The step (band) is 0 for an unread value without a computing time.

    Args:
        cost: The computing time, in seconds per byte.
        hits: How often the value was read.
    """
    uses = 1 + min(hits, MAX_HITS)
    relative_cost = 1 + cost / BASE_COST
    return int(BANDS_AN_OCTAVE * log2(uses * relative_cost))


def is_valuable(band: int) -> bool:
    """Return whether a value was slow to compute for its size, or was read at least three times.

    ``band`` combines both facts on a logarithmic scale; see `band_of`.
    """
    return band >= MUCH_LESS


def highest_lesser(band: int) -> int:
    """Return the highest band whose values may be evicted for a replica of a value in ``band``.

    A band measures the computing time that a value saves per byte, on a logarithmic scale. A
    replica may evict values that save about a quarter as much, or less. If it is slow to compute or
    often read, it may also evict any value that is neither.
    """
    much_lower_band = band - MUCH_LESS
    if not is_valuable(band):
        return much_lower_band

    highest_cheap_band = MUCH_LESS - 1
    return max(much_lower_band, highest_cheap_band)


def gain_of(cost: float, hits: int, draw: float) -> float:
    """Return how much a value's cost and popularity add to its priority for staying on disk.

    This is the term ``uses * cost / size`` of the Greedy-Dual-Size-Frequency algorithm.

    Args:
        cost: The computing time, in seconds per byte.
        hits: How often the value was read.
        draw: A random number from 0 to 1, which is the same on all nodes.
    """
    # The write counts as 0.5 to 1.5 uses. With exactly one, values of equal cost would leave in the
    # order in which they came, and a loop over slightly more than the disk holds would never hit.
    uses = 0.5 + draw + min(hits, MAX_HITS)
    return uses * (cost + BASE_COST)


def counted_bytes(value_bytes: int, limit_bytes: int) -> int:
    """Return a value's size, capped to fit the share of the disk that protects recent writes.

    The most recently written fifth of the disk is evicted last. Without the cap, a value of that
    size would lose this protection at the very next write.
    """
    protected_bytes = limit_bytes // NEWCOMERS_SHARE
    return min(value_bytes, protected_bytes * 7 // 8)


def kept_tokens(limit_bytes: int) -> int:
    """Return how many tags fit in their share of a disk of ``limit_bytes``.

    Each tag has a small entry (token), whose eviction invalidates the tag. A token that goes unused
    while this many newer ones are created is evicted before any other entry.
    """
    return limit_bytes // TOKENS_SHARE // TOKEN_ROW_BYTES


class Tally:
    """Counts stored bytes by band: a logarithmic measure of the computing time saved per byte.

    Attributes:
        total: The sum over all bands. It is kept current, because disk writes need it often.
        valuable: The same sum for the values that are slow to compute or often read.
        very_costly: How many of those values in each band took at least VERY_COSTLY_S to compute.
    """

    def __init__(self) -> None:
        self._by_band = Counter[int]()
        self.very_costly = Counter[int]()
        self.total = 0
        self.valuable = 0

    def add(self, band: int, size_bytes: int) -> None:
        self._by_band[band] += size_bytes
        self.total += size_bytes
        if is_valuable(band):
            self.valuable += size_bytes

    def up_to(self, band: int) -> int:
        """Return the bytes of all values whose level of importance (`band_of`) is at most this."""
        return sum([size for other_band, size in self._by_band.items() if other_band <= band])


class Ranking:
    """The eviction state that small persistent values (rows) and large values (parts) share.

    Attributes:
        clock: The aging term of GreedyDual, in seconds per byte. It never falls.
        written: The bytes of all rows and parts that this disk was ever given.
        newest: The priority of the last row or part that has asked for room.
        rows: The bytes of the small persistent values before compression.
        parts: The bytes of the parts of large values.
        lowest_row: The rank of the small value that would be evicted next, as of the last commit.
    """

    def __init__(self) -> None:
        self.clock = 0.0
        self.written = 0
        self.newest = 0.0
        self.rows = Tally()
        self.parts = Tally()
        self.lowest_row = LAST

    def age(self, priority: float) -> None:
        """Raise the base of new eviction priorities to that of a value that was just evicted.

        Values that are no longer read thereby fall behind, as in the GreedyDual algorithm.
        """
        self.clock = max(self.clock, priority)

    def resume(self, clock: float, written: int) -> None:
        """Continue from the `clock` and the `written` bytes that a disk has saved."""
        self.age(clock)
        self.written = max(self.written, written)

    def use_rows(self, rows: Tally) -> None:
        self.rows = rows

    def use_parts(self, parts: Tally) -> None:
        self.parts = parts

    def note_newest(self, priority: float) -> None:
        self.newest = priority

    def note_lowest_row(self, rank: Rank) -> None:
        self.lowest_row = rank

    def stamp(self, size_bytes: int, value_bytes: int, limit_bytes: int) -> int:
        """Count a write, and return where its value begins among all bytes ever written.

        That position tells later whether the value is recent enough to be protected from eviction.

        Args:
            size_bytes: The size of this write.
            value_bytes: The size of the value so far, including this write.
            limit_bytes: The capacity of the disk.
        """
        self.written += size_bytes
        value_start = max(self.written - counted_bytes(value_bytes, limit_bytes), 0)
        return value_start + 1  # Positions begin at 1, because 0 marks a value as not recent.

    def oldest_newcomer(self, limit_bytes: int, more_bytes: int = 0) -> int:
        """Return the write position from which values count as recent, and are evicted last.

        Positions count all bytes ever written. The result assumes that ``more_bytes`` are written
        first, on a disk of ``limit_bytes``.
        """
        return self.written + more_bytes - limit_bytes // NEWCOMERS_SHARE
