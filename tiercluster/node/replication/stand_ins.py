"""The slots that a node replicates only until a member is back from a planned restart.

Copying them would move that member's whole share onto the others' disks, for a minute, and might
evict what they hold. So they stay incomplete while it is expected, unless other planned work waits
for complete copies. A slot that comes to this node later has lost a copy elsewhere, and is filled.
"""

from __future__ import annotations

from tiercluster.cluster.routing.replica_sets import holders
from tiercluster.cluster.routing.ring import ring_of
from tiercluster.tiermap import STOPPED, AdminState, Member, NodeState, Tier, TierMap

RESTART_S = 90.0  # for so long a member is expected after a clean stop
FILLED_S = 900.0  # and for so long if it is back, and fills


class StandIns:
    def __init__(self, node: str) -> None:
        self._node = node
        self._stopped_at: dict[str, float] = {}
        self._held: set[int] = set()  # ever since the last of those stops

    def use_map(self, tier_map: TierMap, now: float) -> None:
        before = self._stopped_at
        self._stopped_at = {
            m.id: before.get(m.id, now)
            for m in tier_map.members
            if _has_stopped(m) or (m.fills and m.id in before)
        }
        if self._stopped_at:
            held = {slot for slot, nodes in enumerate(holders(tier_map)) if self._node in nodes}
            self._held = held if self._stopped_at.keys() - before.keys() else held & self._held

    def slots(self, tier_map: TierMap, leaving: set[str], now: float) -> set[int]:
        """``leaving``: the members that wait to hand over their keys."""
        expected = {
            m.id
            for m in tier_map.members
            if m.id in self._stopped_at and _is_expected(m, now - self._stopped_at[m.id])
        }
        if not expected or tier_map.old_ring:
            return set()
        serving = {m.id for m in tier_map.serving}
        is_awaited = not serving.isdisjoint(leaving) or any(map(_is_draining, tier_map.serving))
        if is_awaited or self._node not in serving:
            return set()
        usual = ring_of(tier_map).leaders(serving | expected, tier_map.copies)
        return {slot for slot in self._held if self._node not in usual[slot]}


def _is_expected(member: Member, away_s: float) -> bool:
    """A member that cannot be filled serves only once its stand-ins are complete
    (`control/replica_health`), so they must not wait for it in turn."""
    if not member.fills:
        return away_s < RESTART_S
    return not member.apart and member.tier(Tier.COLD).is_usable and away_s < FILLED_S


def _has_stopped(member: Member) -> bool:
    if not member.has_usable:
        return False  # it was drained
    if member.state is NodeState.UP:
        return member.handed_over
    return member.state is NodeState.DOWN and member.reason == STOPPED


def _is_draining(member: Member) -> bool:
    return any(record.admin is AdminState.DRAINING for record in member.tiers)
