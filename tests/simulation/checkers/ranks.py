"""Which values rank so high that no lack of room excuses their loss. It asks no node.

A value is *worth* the seconds that each of its bytes saves, times its uses. Its *rivals* are the
values that any sensible cache might prefer to it: those that are worth at least 1 / MARGIN as much,
or less still if they were used later. It ranks high if it fits into a third of one disk together
with all its rivals. Then it ranks high at its owner, whichever node that is or becomes.
"""

from __future__ import annotations

from dataclasses import dataclass

BASE_COST = 1e-8  # seconds per byte, in which any value is made and sent
MARGIN = 3  # for rounding, for chance, and for reads of which a replica has yet to hear
MAX_READS = 15  # that a node is expected to count
SAFE_SHARE = 1 / 3  # of a disk; newcomers and the log may claim the rest
TURNOVER_SHARE = 1 / 3  # of a disk; so many new bytes may replace all cheap values on it
ROW_BYTES = 300  # that a value takes beside its own bytes


@dataclass(slots=True)
class _Value:
    """What determines the rank of one value.

    Attributes:
        used_after: How many bytes had been written when the value was last used.
    """

    size_bytes: int
    cost_s: float
    used_after: int
    reads: int = 0

    @property
    def worth(self) -> float:
        return (1 + self.reads) * (self.cost_s / self.size_bytes + BASE_COST)


class Ranks:
    """Of the newest value of each key. ``room_bytes``: the size of one disk."""

    def __init__(self, room_bytes: int) -> None:
        self._room_bytes = room_bytes
        self._values: dict[str, _Value] = {}
        self.written_bytes = 0

    def written(self, key: str, size_bytes: int, cost_s: float) -> None:
        self.written_bytes += size_bytes
        self._values[key] = _Value(size_bytes, cost_s, self.written_bytes)

    def read(self, key: str, is_hit: bool) -> None:
        """Record a read as a use, even if it missed.

        Otherwise a lost value would sink until its loss was excused.
        """
        value = self._values[key]
        value.used_after = self.written_bytes
        if is_hit:
            value.reads = min(value.reads + 1, MAX_READS)

    def is_high(self, key: str) -> bool:
        value = self._values[key]
        rivals = [other for other in self._values.values() if self._is_rival(other, value)]
        rival_bytes = sum(rival.size_bytes + ROW_BYTES for rival in rivals)
        return rival_bytes <= SAFE_SHARE * self._room_bytes

    def _is_rival(self, other: _Value, value: _Value) -> bool:
        later_bytes = max(0, other.used_after - value.used_after)
        turnovers = later_bytes / (TURNOVER_SHARE * self._room_bytes)
        return other.worth * MARGIN * (1 + turnovers) >= value.worth
