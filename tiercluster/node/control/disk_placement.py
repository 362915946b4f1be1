"""Decides when this node's failed disk stops counting as a copy, and when it counts again.

    placed --it takes no writes, UNPLACE_AFTER_S after it first took none--> DiskUnplaced
    unplaced --it works, and this node has all its copies--> DiskPlaced

While the disk is unplaced, the next members hold its copies (`cluster/protocol/routing.py`). Ceph
likewise marks a disk "out" some time after "down". A drain needs no proposal: the map unplaces a
drained disk by itself. A read-only disk is reported at once, because no breaker does that for it.
See docs/design/failover.md#dead-disks.
"""

from __future__ import annotations

from math import inf

from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import (
    DiskPlaced,
    DiskReadOnly,
    DiskUnplaced,
    Member,
    Tier,
    TierMap,
    evidence,
    has_working_disk,
    refusal_of_unplacing,
)

UNPLACE_AFTER_S = 15.0  # a shorter outage is not worth copying a whole disk
CALM_S = 60.0  # failures that are closer together count as one outage, so that flapping ends it
SUBJECT = "placement"  # of this module's proposals


class DiskPlacement:
    """Proposes that other nodes replace this node's disk in a long outage, until it recovers."""

    def __init__(self) -> None:
        self._outage_began = -inf
        self._last_out = -inf  # when the disk was last seen to take no writes

    def proposals(
        self, tier_map: TierMap, me: Member, turn: ShardTurn, has_all: bool, now: float
    ) -> list[Proposal]:
        """Return the commands that record whether this disk is writable and counts as a copy.

        Args:
            tier_map: The current map.
            me: This node's member in it.
            turn: The shard's last report.
            has_all: Whether this node has all copies that the map assigns to it.
            now: Monotonic seconds.
        """
        if turn.version < tier_map.version or not me.has_tier:
            return []
        return self._of_read_only(me, turn) + self._of_placement(tier_map, me, turn, has_all, now)

    def _of_read_only(self, me: Member, turn: ShardTurn) -> list[Proposal]:
        if turn.is_read_only == me.tier(Tier.COLD).is_read_only:
            return []
        command = DiskReadOnly(
            id="", by=me.id, node=me.id, incarnation=me.incarnation, is_read_only=turn.is_read_only
        )
        return [Proposal("read-only", (me.incarnation, turn.is_read_only), command)]

    def _of_placement(
        self, tier_map: TierMap, me: Member, turn: ShardTurn, has_all: bool, now: float
    ) -> list[Proposal]:
        if not turn.writes_to_disk:
            return self._while_out(tier_map, me, now)
        if me.is_placed or not (has_all and me.serves and has_working_disk(me)):
            return []
        placed = DiskPlaced(id="", by=me.id, node=me.id, known=tier_map.version)
        return [Proposal(SUBJECT, tier_map.version, placed)]

    def _while_out(self, tier_map: TierMap, me: Member, now: float) -> list[Proposal]:
        if now > self._last_out + CALM_S:
            self._outage_began = now
        self._last_out = now
        out_s = now - self._outage_began
        if not me.is_placed or out_s < UNPLACE_AFTER_S or refusal_of_unplacing(tier_map, me.id):
            return []
        facts = evidence(out_s=round(out_s, 1))
        command = DiskUnplaced(
            id="", by=me.id, node=me.id, incarnation=me.incarnation, evidence=facts
        )
        return [Proposal(SUBJECT, me.incarnation, command)]
