"""Whether this process takes part: joining, rejoining after it was voted out, leaving. Pure.

OUTSIDE --caught up: NodeJoined(token#n) applied--> JOINED
JOINED --DOWN in the map, or replaced by another incarnation--> OUTSIDE, n + 1
any --LEFT: an operator removed it--> REMOVED --taken back--> OUTSIDE, n + 1
JOINED --stopping, the shard has stopped: NodeStopped applied--> GONE
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

from tiercluster.node.messages import ColdReady
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    STOPPED,
    Event,
    Member,
    NodeJoined,
    NodeState,
    NodeStopped,
    Tier,
    TierMap,
)

from .proposals import Desire

REJOIN_PAUSE_S = 1.0  # between two joins of one process
FREE_LOSSES = 2  # recent losses of a node that do not delay its return
LATELY_S = 300.0
SUBJECT = "membership"


class JoinStage(StrEnum):
    OUTSIDE = "outside"
    JOINED = "joined"
    REMOVED = "removed"


def hold_down_s(node: str, events: Iterable[Event], wall: float, longest_s: float) -> float:
    """How long a node has to wait before it joins. The wait doubles with each recent loss of the
    node, because each return costs all members work. A clean stop does not count."""
    lost = [e.time for e in events if e.ref == node and wall - e.time < LATELY_S and _is_loss(e)]
    if len(lost) <= FREE_LOSSES:
        return 0.0
    whole_s = min(2.0 ** (len(lost) - FREE_LOSSES - 1), longest_s)
    return min(whole_s, max(0.0, lost[-1] + whole_s - wall))  # clocks may differ


def _is_loss(event: Event) -> bool:
    """Voted out, or restarted before anybody noticed that it was gone."""
    was_up = event.from_state == NodeState.UP
    is_planned = event.reason == STOPPED or event.to_state == NodeState.LEFT
    return was_up and not is_planned


class Membership:
    """``token`` is unique to this process."""

    def __init__(self, settings: NodeSettings, token: str) -> None:
        self._settings = settings
        self._token = token
        self._count = 1
        self._not_before = 0.0
        self._stage = JoinStage.OUTSIDE

    @property
    def incarnation(self) -> str:
        """The current incarnation, or the one to join with next."""
        return f"{self._token}#{self._count}"

    @property
    def stage(self) -> JoinStage:
        return self._stage

    def use_map(self, tier_map: TierMap, now: float) -> JoinStage:
        """The stage of this process according to the map."""
        me = tier_map.member(self._settings.id)
        if me is not None and me.state is NodeState.LEFT:
            self._stage = JoinStage.REMOVED
        elif me is not None and me.incarnation == self.incarnation:
            self._stage = self._as_shown(me, now)
        elif self._stage is not JoinStage.OUTSIDE:
            self._lose(now)
        return self._stage

    def _as_shown(self, me: Member, now: float) -> JoinStage:
        if me.state is NodeState.UP:
            if self._stage is not JoinStage.JOINED:
                self._not_before = now + REJOIN_PAUSE_S
            return JoinStage.JOINED
        self._lose(now)
        return JoinStage.OUTSIDE

    def _lose(self, now: float) -> None:
        self._count += 1
        self._stage = JoinStage.OUTSIDE

    def join_desire(self, tier_map: TierMap, cold: ColdReady | None, now: float) -> Desire | None:
        """NodeJoined, if this process should be in the map and is not. ``cold``: the store's report
        from startup."""
        if self._stage is not JoinStage.OUTSIDE or now < self._not_before:
            return None
        me, settings = tier_map.member(self._settings.id), self._settings
        expected = me.incarnation if me is not None else ""
        command = NodeJoined(
            id="",
            by=settings.id,
            node=settings.id,
            cluster=settings.cluster,
            address=settings.address,
            raft="" if settings.follows and not tier_map.raft_voters else settings.raft_address,
            weight=settings.weight,
            expected=expected,
            incarnation=self.incarnation,
            keep_cold=self._keeps_cold(me, cold),
            max_unavailable=settings.max_unavailable,
            replicas=settings.replicas,
            voters=() if tier_map.raft_voters else settings.voters,
        )
        return Desire(SUBJECT, ("join", self.incarnation, expected), command)

    def _keeps_cold(self, me: Member | None, cold: ColdReady | None) -> bool:
        """Only the first join of a process keeps cold entries, and only if the last incarnation
        closed the store cleanly."""
        if self._count != 1 or me is None or cold is None or not cold.keepable:
            return False
        written = (cold.incarnation.partition("#")[0], cold.generation)
        return written == (me.process, me.tier(Tier.COLD).generation)

    def leave_desire(self) -> Desire | None:
        """NodeStopped, if this process is still a member. Call it once the shard has stopped."""
        if self._stage is not JoinStage.JOINED:
            return None
        node, mine = self._settings.id, self.incarnation
        command = NodeStopped(id="", by=node, node=node, incarnation=mine)
        return Desire(SUBJECT, ("leave", mine), command)
