"""One ranking for all that a full disk keeps by its worth: rows of the ledger, and large values.

    written --> newcomer --a fifth of the disk was written after it--> by priority --> evicted

The priority is that of GreedyDual-Size-Frequency (L. Cherkasova: Improving WWW Proxies Performance
with Greedy-Dual-Size-Frequency Caching Policy. HP Labs, 1998):

    priority = clock at the last use + (1 + hits) * seconds to compute / bytes

The clock rises to the priority of each victim, so a value that is no longer read falls behind.
Newcomers go only when nothing else is left, the oldest first. Without that, a disk that is full of
costly values would evict each cheap one before its first read.

The clock does not pass the newcomer that needs the room, which by its priority should have gone:
1. A cheap value evicts one of many equally costly ones, and the clock rises to theirs.
2. The next cheap values rank as high as those, and evict another. And so on.

The token of a tag ranks above all values, because nothing tells which of them name it. But a token
that was not used while new ones filled a quarter of the disk ranks below all, until its next use.

See docs/decisions/0075-one-ranking.md.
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
HUGE_SHARE = WORTH_FACTOR = 8
PRECIOUS_S = 0.5  # a valuable value that took so long is *precious*: no extra copy displaces it
BANDS_AN_OCTAVE = 2  # a band is a step on the logarithmic scale of worth; two steps double it
MUCH_LESS = 2 * BANDS_AN_OCTAVE  # bands: about a quarter of the worth


class Rank(NamedTuple):
    """A position in the eviction order. The lowest rank is evicted first.

    Attributes:
        stamp: The write position of a recently written value (`Ranking.stamp`); otherwise 0.
    """

    stamp: float
    priority: float


LAST = Rank(inf, inf)


class Amount(NamedTuple):
    """A number of values, and their total size."""

    values: int = 0
    size_bytes: int = 0


def band_of(cost: float, hits: int) -> int:
    """Return a value's band: its worth on a logarithmic scale that all nodes share.

    The band is 0 for a value without a cost that was never read.

    Args:
        cost: The computing time, in seconds per byte.
        hits: How often the value was read.
    """
    return int(BANDS_AN_OCTAVE * log2((1 + min(hits, MAX_HITS)) * (1 + cost / BASE_COST)))


def is_valuable(band: int) -> bool:
    """Return whether a value in this band of worth is costly, or was read at least three times."""
    return band >= MUCH_LESS


def highest_lesser(band: int) -> int:
    """Return the highest band of worth that may be evicted for a replica of a value in ``band``.

    A replica may evict values that are worth much less. The replica of a valuable value may also
    evict any value that is not valuable. So it finds no room only on a disk that is full of
    similarly valuable values.
    """
    return max(band - MUCH_LESS, MUCH_LESS - 1) if is_valuable(band) else band - MUCH_LESS


def gain_of(cost: float, hits: int, draw: float) -> float:
    """Return how far a value's eviction priority is above the clock right after a use.

    Args:
        cost: The computing time, in seconds per byte.
        hits: How often the value was read.
        draw: A random number from 0 to 1, which is the same on all nodes.
    """
    # The write counts as 0.5 to 1.5 uses. With exactly one, values of equal cost would leave in the
    # order in which they came, and a loop over slightly more than the disk holds would never hit.
    return (0.5 + draw + min(hits, MAX_HITS)) * (cost + BASE_COST)


def counted_bytes(value_bytes: int, limit_bytes: int) -> int:
    """Return the size with which a value counts against the space for recent writes.

    A value that would fill that space counts as smaller. Otherwise the next write, such as that of
    its own manifest, could evict it.
    """
    return min(value_bytes, limit_bytes // NEWCOMERS_SHARE * 7 // 8)


def kept_tokens(limit_bytes: int) -> int:
    """Return after how many new tag tokens an unused token may be evicted from such a disk."""
    return limit_bytes // TOKENS_SHARE // TOKEN_ROW_BYTES


class Tally:
    """The stored bytes in each band of worth (see `band_of`).

    Attributes:
        total: The sum over all bands. It is kept current, because each write to the log needs it.
        valuable: The same sum over the valuable bands.
        precious: The number of precious values (see PRECIOUS_S) in each band.
    """

    def __init__(self) -> None:
        self._by_band = Counter[int]()
        self.precious = Counter[int]()
        self.total = self.valuable = 0

    def add(self, band: int, size_bytes: int) -> None:
        self._by_band[band] += size_bytes
        self.total += size_bytes
        if is_valuable(band):
            self.valuable += size_bytes

    def up_to(self, band: int) -> int:
        """Return the bytes in this band and all lower bands."""
        return sum([size for other_band, size in self._by_band.items() if other_band <= band])


class Ranking:
    """The eviction state that small persistent values (rows) and large values (parts) share.

    Attributes:
        clock: The aging term of GreedyDual, in seconds per byte. It never falls.
        written: The bytes of all rows and parts that this disk was ever given.
        newest: The priority of the last row or part that has asked for room.
        rows: The bytes of the ledger's rows before compression.
        parts: The bytes of the parts.
        lowest_row: The rank of the row that the ledger would evict next, as of its last commit.
    """

    def __init__(self) -> None:
        self.clock = 0.0
        self.written = 0
        self.newest = 0.0
        self.rows = Tally()
        self.parts = Tally()
        self.lowest_row = LAST

    def age(self, priority: float) -> None:
        """Raise the clock to the priority of an evicted value."""
        self.clock = max(self.clock, priority)

    def stamp(self, size_bytes: int, value_bytes: int, limit_bytes: int) -> int:
        """Count a write, and return the position of its value among all bytes ever written.

        Args:
            size_bytes: The size of this write.
            value_bytes: The size of the value so far, including this write.
            limit_bytes: The capacity of the disk.
        """
        self.written += size_bytes
        return max(self.written - counted_bytes(value_bytes, limit_bytes), 0) + 1

    def oldest_newcomer(self, limit_bytes: int, more_bytes: int = 0) -> int:
        """Return the lowest stamp that still counts as recent after ``more_bytes`` are written."""
        return self.written + more_bytes - limit_bytes // NEWCOMERS_SHARE
