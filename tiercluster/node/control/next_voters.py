"""This node's part in a change of the voters that waits: it says whether it can vote. Pure.

A voter can if it has learned of the change from its own replica, with a quorum: its disk has just
taken that entry. It says so only after the learner, if there is one, so that this proof is fresh. A
learner can once its links (`tiermap/raft/learner.py`) would give it a majority.
"""

from __future__ import annotations

from tiercluster.tiermap import TierMap, VoterReady
from tiercluster.tiermap.raft import Reached

from .proposals import Desire


class NextVoters:
    """``reached``: the last word of this node's learner."""

    def __init__(self, node: str) -> None:
        self._node = node
        self.reached = Reached(0)

    def desires(self, tier_map: TierMap, is_voting: bool) -> list[Desire]:
        """VoterReady, if the map does not show what is so."""
        change, me = tier_map.voter_change, tier_map.member(self._node)
        if not change.since or me is None or me not in tier_map.next_voters:
            return []
        if change.learner == me.id:
            is_ready = not self.lack(tier_map)
        else:
            learner = tier_map.member(change.learner)
            is_ready = is_voting and (learner is None or tier_map.is_ready_to_vote(learner))
        if is_ready == tier_map.is_ready_to_vote(me):
            return []
        command = VoterReady(
            id="",
            by=me.id,
            node=me.id,
            incarnation=me.incarnation,
            since=change.since,
            is_ready=is_ready,
        )
        return [Desire("vote", command, command)]

    def lack(self, tier_map: TierMap) -> str:
        """Why this node cannot get the vote that it is to get; empty otherwise."""
        change = tier_map.voter_change
        if change.learner != self._node:
            return ""
        reached = self.reached if self.reached.since == change.since else Reached(change.since)
        if 2 * (1 + len(reached.voters)) > len(tier_map.next_voters):
            return ""
        silent = ", ".join(m.id for m in tier_map.voters if m.id not in reached.voters)
        why = reached.problem or f"no Raft link between {change.raft} and {silent}"
        return f"cannot vote yet: {why}"
