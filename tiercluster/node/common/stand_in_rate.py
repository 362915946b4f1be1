"""Bounds the rate at which a node sends copies to the stand-ins of a disk (decision 0076).

Replacing a disk's copies takes long, and nobody has chosen the moment. So it must leave most of the
node's time to the clients. Copies for a member that joins or gets its disk back are not held up.
"""

from __future__ import annotations

from math import inf

from .map_view import MapView

STAND_IN_BYTES_PER_S = 16 * 2**20
STAND_IN_PART_BYTES_PER_S = 64 * 2**20  # the bytes of parts do not pass through the shard
STAND_IN_ENTRIES_PER_S = 2000
STAND_IN_PORTION = 16  # entries in one step; a request waits for the step that is under way


class StandInRate:
    """After each copy to a stand-in, the next waits for as long as the first may take at these
    rates. Times are monotonic seconds."""

    def __init__(self, view: MapView, bytes_per_s: int = STAND_IN_BYTES_PER_S) -> None:
        self._bytes_per_s = bytes_per_s
        self._view = view
        self._due = -inf

    def allows(self, node: str, now: float) -> bool:
        """Whether a copy may be sent to this member now."""
        return now >= self._due or not self._may_stand_in(node)

    def portion(self, node: str, usual: int) -> int:
        """How many entries one step may copy to this member."""
        return min(usual, STAND_IN_PORTION) if self._may_stand_in(node) else usual

    def spend(self, node: str, size_bytes: int, now: float) -> None:
        """Count an entry or a part whose sending to this member began at ``now``."""
        if self._may_stand_in(node):
            takes_s = size_bytes / self._bytes_per_s + 1 / STAND_IN_ENTRIES_PER_S
            self._due = max(self._due, now) + takes_s

    def _may_stand_in(self, node: str) -> bool:
        member = self._view.members.get(node) if self._view.map.unplaced else None
        return member is not None and member.is_placed and not member.backfilling
