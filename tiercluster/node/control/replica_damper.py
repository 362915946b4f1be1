"""In a large cluster, replicas are replaced or reinstated only while the map is stable. Pure.

Each change to an owner-replica pair needs its own map version, and each version costs every member
work. A replica that falls behind on that work confirms nothing, and replacing it would add another
version. Waiting breaks this loop. It also lets the vote on a dead member finish, after which no
owner has to replace it.
"""

from __future__ import annotations

from collections.abc import Hashable

from tiercluster.tiermap import TierMap

from .patience import MANY
from .proposals import Desire

REST_S = 0.5  # without a new map, times the patience
LONGEST_RESTS = 8  # then a change is proposed even if the map keeps changing


class ReplicaDamper:
    """Times are monotonic seconds."""

    def __init__(self) -> None:
        self._version, self._version_at = 0, 0.0
        self._wanted_at: dict[tuple[str, Hashable], float] = {}

    def due(
        self, desires: list[Desire], tier_map: TierMap, patience: float, now: float
    ) -> list[Desire]:
        """The wanted replica changes that may be proposed now."""
        if tier_map.version != self._version:
            self._version, self._version_at = tier_map.version, now
        wishes = [(desire.subject, desire.key) for desire in desires]
        self._wanted_at = {wish: self._wanted_at.get(wish, now) for wish in wishes}
        if len(tier_map.present) - 1 <= MANY:
            return desires
        return [desire for desire in desires if now >= self._due_at(desire, REST_S * patience)]

    def _due_at(self, desire: Desire, rest_s: float) -> float:
        wanted_at = self._wanted_at[desire.subject, desire.key]
        return min(max(wanted_at, self._version_at) + rest_s, wanted_at + LONGEST_RESTS * rest_s)
