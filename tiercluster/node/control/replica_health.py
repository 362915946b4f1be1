"""This node's proposals about replicas. Pure and level-triggered.

A node serves once it has copies of all keys that it will own. A peer that does not confirm our
writes is dropped as our replica until it has been responsive for a while.
"""

from __future__ import annotations

from tiercluster.node.messages import ShardTurn
from tiercluster.tiermap import (
    CopiesApart,
    CopiesTogether,
    Member,
    NodeFilled,
    NodeState,
    TierMap,
    evidence,
)

from .proposals import Desire
from .rebalance import is_new
from .replica_damper import ReplicaDamper

FILL_PATIENCE_S = 900.0  # then a member serves, and asks its replicas for what it lacks
SPARED_S = 3.0  # a silent replica, while it may have entries that this node lacks
TOGETHER_AFTER_S = 1.0  # contact needed before a peer gets copies again; doubles per relapse
LONGEST_AFTER_S = 60.0
CALM_S = 300.0  # contact after which a peer's relapses are forgotten


class ReplicaHealth:
    """``node`` is this node's id."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._unreachable: frozenset[str] = frozenset()
        self._silent_since: dict[str, float] = {}
        self._seen_at: dict[str, float] = {}  # when a peer was last unreachable
        self._together_after_s: dict[str, float] = {}  # of peers that were apart
        self._apart: frozenset[str] = frozenset()  # from this node, in the last map seen
        self._damper = ReplicaDamper()
        self._is_whole = self._is_full = False
        self._told_version = 0  # of the map in the shard's last report
        self._phase: tuple[str, bool] = ("", False)  # incarnation, and whether it is filling
        self._phase_version, self._phase_at = 0, 0.0

    def shard_turned(self, turn: ShardTurn) -> None:
        self._told_version = turn.version
        self._unreachable, self._is_whole = turn.unreachable, turn.whole
        self._is_full = turn.is_full
        self._silent_since = {n: self._silent_since.get(n, turn.at) for n in turn.unreachable}
        self._seen_at.update(dict.fromkeys(turn.unreachable, turn.at))

    def without_quorum(self, now: float) -> None:
        """All may have stalled together. Their silence counts from when the quorum is back."""
        self._silent_since = dict.fromkeys(self._silent_since, now)

    def desires(
        self,
        tier_map: TierMap,
        incarnation: str,
        now: float,
        patience: float = 1.0,
        others_have_all: bool = True,
    ) -> list[Desire]:
        """The commands that the map lacks; ``incarnation`` is this node's. A node that cannot be
        filled serves only if ``others_have_all``: two such nodes might push the only complete
        holder out of a slot."""
        me = tier_map.member(self._node)
        if me is None or me.incarnation != incarnation or tier_map.copies == 1:
            return []
        self._note_phase((incarnation, me.filling), tier_map.version, now)
        if self._told_version < self._phase_version:
            return []  # the shard's last report is from before this phase
        self._note_apart(tier_map, now)
        found = []
        is_filled = me.filling and not is_new(tier_map, me)
        gives_up = self._is_full or now > self._phase_at + FILL_PATIENCE_S
        if is_filled and (self._has_all(me, tier_map) or (gives_up and others_have_all)):
            facts = evidence(whole=int(self._is_whole))
            filled = NodeFilled(id="", by=self._node, node=self._node, incarnation=incarnation,
                                known=tier_map.version, evidence=facts)  # fmt: skip
            found.append(Desire("filled", (incarnation, me.apart_version), filled))
        changes = self._changes(tier_map, me, now)
        return found + self._damper.due(changes, tier_map, patience, now)

    def _changes(self, tier_map: TierMap, me: Member, now: float) -> list[Desire]:
        """The replicas to replace, and those to reinstate."""
        found, incarnation, is_cut_off = [], me.incarnation, self._is_cut_off(tier_map, me)
        for member in tier_map.members:
            if member.state is not NodeState.UP or member.id == self._node:
                continue
            is_apart, is_out = self._node in member.apart, self._is_out(member)
            wanted = is_out and not (is_apart or is_cut_off or self._is_spared(member.id, now))
            if wanted:
                command: CopiesApart | CopiesTogether = CopiesApart(
                    id="", by=self._node, node=member.id, incarnation=member.incarnation,
                    by_incarnation=incarnation, evidence=evidence(reason="confirms no writes"),
                )  # fmt: skip
            elif is_apart and self._is_back(member.id, now):
                command = CopiesTogether(
                    id="", by=self._node, node=member.id, incarnation=member.incarnation,
                    by_incarnation=incarnation,
                )  # fmt: skip
            else:
                continue
            found.append(Desire(f"copies:{member.id}", (member.incarnation, wanted), command))
        return found

    def _has_all(self, me: Member, tier_map: TierMap) -> bool:
        """Whether this node has all copies that this map assigns to it. Never while it is apart
        from an owner, because copies from that owner are not counted as missing."""
        is_cut_off = any(m.serves and m.id in me.apart for m in tier_map.members)
        is_now = self._told_version >= tier_map.version
        return self._is_whole and is_now and not is_cut_off

    def _note_phase(self, phase: tuple[str, bool], version: int, now: float) -> None:
        if phase != self._phase:
            self._phase, self._phase_version, self._phase_at = phase, version, now

    def _is_cut_off(self, tier_map: TierMap, me: Member) -> bool:
        """Whether this node, not its peers, is probably the one cut off. If it replaced its
        replicas just before they vote it out, its keys would be lost. With Raft it can commit only
        once it is back, and by then the map shows their reports."""
        others = [m for m in tier_map.members if m.state is NodeState.UP and m.id != self._node]
        is_suspected = tier_map.is_on_etcd or bool(me.unreachable_by)
        return is_suspected and 2 * sum(map(self._is_out, others)) > len(others)

    def _is_out(self, member: Member) -> bool:
        """Whether the shard reports the member's current incarnation unreachable."""
        return member.id in self._unreachable and self._told_version >= member.since_version

    def _is_spared(self, node: str, now: float) -> bool:
        """A replica that is replaced discards its entries, which may be the only ones."""
        return not self._is_whole and now < self._silent_since[node] + SPARED_S

    def _is_back(self, node: str, now: float) -> bool:
        return now - self._seen_at.get(node, 0.0) > self._together_after_s[node]

    def _note_apart(self, tier_map: TierMap, now: float) -> None:
        """A flapping peer waits longer each time, as each change costs every node work."""
        apart = frozenset(m.id for m in tier_map.members if self._node in m.apart)
        for node in apart - self._apart:
            was = self._together_after_s.get(node)
            longer = TOGETHER_AFTER_S if was is None else min(2 * was, LONGEST_AFTER_S)
            self._together_after_s[node] = longer
        calm = [n for n in self._together_after_s if now - self._seen_at.get(n, 0.0) > CALM_S]
        for node in set(calm) - apart:
            del self._together_after_s[node]
        self._apart = apart
