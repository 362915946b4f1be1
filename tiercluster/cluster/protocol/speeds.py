"""Tracks how fast each member delivers large values to a client, so that slow ones are avoided.

The client times what it receives, so a slow disk and a slow link look the same to it.

    fast --a slow read--> suspect --slow for MIN_SLOW_PERIOD_S in all--> avoided, if another is much
    faster
      ^                    |   ^                                 |
      '----a fast read-----'   '----MEASUREMENT_TTL_S without a read-----'

A suspect is read from as usual. That is how a member that has recovered comes back into use.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final, NamedTuple

# A transfer that has an alternative gives a slow disk this long. Shorter delays are common on
# healthy machines.
MIN_SLOW_PERIOD_S: Final = 0.3
# No member counts as slow at this speed. Otherwise a read from a healthy disk would lose against
# one from another member's page cache.
FAST_BYTES_PER_S: Final = 25e6
MIN_SPEEDUP: Final = 3  # how many times faster another member must be
MIN_BYTES: Final = 2**19  # the time of a smaller read shows latency instead of speed
MEASUREMENT_TTL_S: Final = 20.0  # how long a measurement is used to choose between members
SUSPICION_TTL_S: Final = 2 * MEASUREMENT_TTL_S  # how long a slow read counts towards the proof


class Measurement(NamedTuple):
    """The bytes that a member has delivered in some time.

    Attributes:
        is_far: The member is distant, so the client's own link is the likely limit.
    """

    size_bytes: float
    seconds: float
    is_far: bool = False

    @property
    def bytes_per_s(self) -> float:
        return self.size_bytes / self.seconds if self.seconds > 0 else inf

    @property
    def is_fast(self) -> bool:
        return self.bytes_per_s >= FAST_BYTES_PER_S


class _Record(NamedTuple):
    """What is known about one member: its recent speed, when that was measured, and its best."""

    recent: Measurement
    at: float
    best_bytes_per_s: float


class Speeds:
    """The speeds at which one client has read large values from each member.

    Threads share it without a lock: a lost update only costs a measurement.

    Attributes:
        suspects: The members whose latest read was slow. It is empty while all is well.
    """

    def __init__(self) -> None:
        self.suspects: set[str] = set()
        self._records: dict[str, _Record] = {}

    def note(self, node: str, read: Measurement, now: float) -> None:
        """Record a read from a member. Consecutive slow reads add up."""
        if read.size_bytes < MIN_BYTES:
            return

        # The record has the member's best speed so far, and its latest read or run of slow reads.
        best_bytes_per_s = read.bytes_per_s
        recent = read
        earlier = self._records.get(node)
        if earlier is not None:
            best_bytes_per_s = max(best_bytes_per_s, earlier.best_bytes_per_s)
            are_both_slow = not read.is_fast and not earlier.recent.is_fast
            if are_both_slow and now < earlier.at + SUSPICION_TTL_S:
                recent = _combined(earlier.recent, read)
        self._records[node] = _Record(recent, now, best_bytes_per_s)

        if read.is_fast:
            self.suspects.discard(node)
        else:
            self.suspects.add(node)

    def is_avoided(self, node: str, others: Iterable[str], now: float) -> bool:
        """Return whether the member has lately been much slower than one of the others."""
        if node not in self.suspects:
            return False

        record = self._records[node]
        if now >= record.at + SUSPICION_TTL_S:  # The suspicion has expired.
            self.suspects.discard(node)

        was_slow_for_long = record.recent.seconds >= MIN_SLOW_PERIOD_S
        is_recent = now < record.at + MEASUREMENT_TTL_S
        return (
            was_slow_for_long
            and is_recent
            and self.is_much_slower(node, record.recent, others, now)
        )

    def is_much_slower(
        self, node: str, read: Measurement, others: Iterable[str], now: float
    ) -> bool:
        """Return whether one of the others can be expected to be much faster than this read."""
        if read.is_fast or read.size_bytes < MIN_BYTES:
            return False

        needed_bytes_per_s = MIN_SPEEDUP * read.bytes_per_s
        # Members without a recent measurement are all assumed to have this speed.
        unknown_bytes_per_s = self._guess_bytes_per_s(node, read)
        for other in others:
            record = self._records.get(other)
            if record is not None and now < record.at + MEASUREMENT_TTL_S:
                expected_bytes_per_s = record.recent.bytes_per_s
            else:
                expected_bytes_per_s = unknown_bytes_per_s
            if expected_bytes_per_s > needed_bytes_per_s:
                return True
        return False

    def _guess_bytes_per_s(self, node: str, read: Measurement) -> float:
        """Return the speed to expect of a member that has not been measured lately.

        That is the best speed that the client has ever seen, so a client whose own link is slow
        does not keep changing members. A near client that knows only the slow member tries another.
        """
        records = self._records.copy()
        if not read.is_far and records.keys() <= {node}:
            return inf
        return max([record.best_bytes_per_s for record in records.values()], default=0.0)


def _combined(earlier: Measurement, latest: Measurement) -> Measurement:
    """Add two measurements, of which the earlier counts for at most MIN_SLOW_PERIOD_S."""
    earlier_s = min(earlier.seconds, MIN_SLOW_PERIOD_S)
    size_bytes = earlier.bytes_per_s * earlier_s + latest.size_bytes
    return Measurement(size_bytes, earlier_s + latest.seconds, latest.is_far)
