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
MAX_HITS = 31  # that count; a value that was read a million times must be able to age
NEWCOMERS_SHARE = 5  # the last 1 / NEWCOMERS_SHARE of the disk that was written
TOKEN_PRIORITY = 2.0**40  # the ledger adds the number of the newest token at the last use
TOKENS_SHARE, TOKEN_ROW_BYTES = 4, 200  # see `kept_tokens`
# An optional value may take 1 / HUGE_SHARE of the disk whatever it is worth, so that a cheap
# function is cached, too. Beyond that it evicts nothing that is worth WORTH_FACTOR times as much.
HUGE_SHARE = WORTH_FACTOR = 8
PRECIOUS_S = 0.5  # a valuable value that took so long is *precious*: no extra copy displaces it
BANDS_AN_OCTAVE = 2
MUCH_LESS = 2 * BANDS_AN_OCTAVE  # bands: about a quarter of the worth


class Rank(NamedTuple):
    """The lowest is evicted first. ``stamp``: see `Ranking.stamp`; 0 unless it is a newcomer."""

    stamp: float
    priority: float


LAST = Rank(inf, inf)


class Amount(NamedTuple):
    """So many values, and the room that they take."""

    values: int = 0
    size_bytes: int = 0


def band_of(cost: float, hits: int) -> int:
    """A value's worth on a logarithmic scale, on which values of different nodes can be compared.
    It is 0 for one without a cost that was never read. ``cost``: seconds per byte."""
    return int(BANDS_AN_OCTAVE * log2((1 + min(hits, MAX_HITS)) * (1 + cost / BASE_COST)))


def is_valuable(band: int) -> bool:
    """Whether a value is worth much more than the least: it is costly, or was read three times."""
    return band >= MUCH_LESS


def highest_lesser(band: int) -> int:
    """The highest band that the second copy of a value may evict: one that is worth much less, or
    any cheap one for a valuable value. So that lacks a copy only if a disk is full of its like."""
    return max(band - MUCH_LESS, MUCH_LESS - 1) if is_valuable(band) else band - MUCH_LESS


def gain_of(cost: float, hits: int, draw: float) -> float:
    """By how much a value's priority is above the clock right after a use. ``draw``: from 0 to 1,
    random, and the same on all nodes."""
    # The write counts as 0.5 to 1.5 uses. With exactly one, values of equal cost would leave in the
    # order in which they came, and a loop over slightly more than the disk holds would never hit.
    return (0.5 + draw + min(hits, MAX_HITS)) * (cost + BASE_COST)


def counted_bytes(value_bytes: int, limit_bytes: int) -> int:
    """Return how much of the newcomers' share a new value has used up. One that would fill it
    counts as smaller, or the next write, such as that of its own manifest, could evict it."""
    return min(value_bytes, limit_bytes // NEWCOMERS_SHARE * 7 // 8)


def kept_tokens(limit_bytes: int) -> int:
    """How many new tokens an unused one outlasts, on a disk of this size."""
    return limit_bytes // TOKENS_SHARE // TOKEN_ROW_BYTES


class Tally:
    """Bytes by band. ``total`` and ``valuable`` are kept up, for each write to the log.
    ``precious`` counts those values by band; see PRECIOUS_S."""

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
        return sum([size for its, size in self._by_band.items() if its <= band])


class Ranking:
    """What the ledger and the table of parts share.

    Attributes:
        clock: In seconds per byte.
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
        """Raise the clock to the priority of a value that has lost its place."""
        self.clock = max(self.clock, priority)

    def stamp(self, size_bytes: int, value_bytes: int, limit_bytes: int) -> int:
        """Count a write, which brings its value to ``value_bytes``. Return where that value begins
        among all bytes written."""
        self.written += size_bytes
        return max(self.written - counted_bytes(value_bytes, limit_bytes), 0) + 1

    def oldest_newcomer(self, limit_bytes: int, more_bytes: int = 0) -> int:
        """The lowest stamp of a newcomer, once so many more bytes are written."""
        return self.written + more_bytes - limit_bytes // NEWCOMERS_SHARE
