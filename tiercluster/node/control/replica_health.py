"""This node's proposals about replicas. Pure and level-triggered.

    this node is filling --it has copies of all keys that it will own--> NodeFilled
    a peer is our replica --it is unreachable, and the wait is over--> CopiesApart
    a peer is apart --it has answered for a while, and the wait is over--> CopiesTogether

The wait (`_is_due`) is for the maps to rest. Each of these changes needs a map of its own, and each
map costs every member work.
"""

from __future__ import annotations

import math
from collections.abc import Hashable

from tiercluster.node.membership.patience import MANY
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

from .proposals import Proposal
from .rebalance import is_newcomer

FILL_PATIENCE_S = 900.0  # then a member serves, and asks its replicas for what it lacks
SPARED_S = 3.0  # a silent replica, while it may have entries that this node lacks
TOGETHER_AFTER_S = 1.0  # contact needed before a peer gets copies again; doubles per relapse
LONGEST_AFTER_S = 60.0
CALM_S = 300.0  # contact after which a peer's relapses are forgotten
LONGEST_RESTS = 8  # then a change is proposed even if the maps keep changing
FRESH_S = 0.1  # how long a report that a replica lags is believed: one heartbeat


class ReplicaHealth:
    """``node`` is this node's id."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._unreachable: frozenset[str] = frozenset()
        self._lagging: frozenset[str] = frozenset()
        self._silent_since: dict[str, float] = {}
        self._seen_at: dict[str, float] = {}  # when a peer was last unreachable
        self._together_after_s: dict[str, float] = {}  # of peers that were apart
        self._apart: frozenset[str] = frozenset()  # from this node, in the last map seen
        self._maps: dict[str, tuple[int, float]] = {}  # by node: its version, and since when
        self._wanted_at: dict[tuple[str, Hashable], float] = {}  # by peer and key of its proposal
        self._is_whole = self._is_full = False
        self._shard_version = 0  # of the map in the shard's last report
        self._reported_at = 0.0
        self._phase: tuple[str, bool] = ("", False)  # incarnation, and whether it is filling
        self._phase_version, self._phase_at = 0, 0.0

    @property
    def is_idle(self) -> bool:
        """Whether no change of replicas is wanted."""
        return not self._wanted_at

    def note_map(self, node: str, version: int, now: float) -> None:
        """That node, this one or a peer, has the map of this version."""
        if node not in self._maps or self._maps[node][0] != version:
            self._maps[node] = version, now

    def shard_turned(self, turn: ShardTurn) -> None:
        self._shard_version, self._reported_at = turn.version, turn.at
        self._unreachable, self._is_whole = turn.unreachable, turn.whole
        self._lagging, self._is_full = turn.lagging, turn.is_full
        self._silent_since = {n: self._silent_since.get(n, turn.at) for n in turn.unreachable}
        self._seen_at.update(dict.fromkeys(turn.unreachable, turn.at))

    def without_quorum(self, now: float) -> None:
        """All may have stalled together. Their silence counts from when the quorum is back."""
        self._silent_since = dict.fromkeys(self._silent_since, now)

    def proposals(
        self,
        tier_map: TierMap,
        incarnation: str,
        now: float,
        timeout_s: float,
        others_have_all: bool = True,
    ) -> list[Proposal]:
        """The commands that the map lacks; ``incarnation`` is this node's, ``timeout_s`` that of
        the failure detector. A node that cannot be filled serves only if ``others_have_all``: two
        such nodes might push the only complete holder out of a slot."""
        self.note_map(self._node, tier_map.version, now)
        wanted_at, self._wanted_at = self._wanted_at, {}
        me = tier_map.member(self._node)
        if me is None or me.incarnation != incarnation or tier_map.copies == 1:
            return []
        self._note_phase((incarnation, me.filling), tier_map.version, now)
        # The shard's last report must be of this phase:
        # 1. This node joins. Its shard has not got that map, keeps no slots, and so lacks nothing.
        # 2. It reports that it is whole, and we propose NodeFilled.
        # 3. The node owns keys of which it has no copy.
        if self._shard_version < self._phase_version:
            return []
        self._note_apart(tier_map, now)
        found = []
        is_filled = me.filling and not is_newcomer(tier_map, me)
        gives_up = self._is_full or now > self._phase_at + FILL_PATIENCE_S
        if is_filled and (self._has_all(me, tier_map) or (gives_up and others_have_all)):
            facts = evidence(whole=int(self._is_whole))
            # The command names the version of which it is true:
            # 1. This node is whole, and says so. The proposal is delayed.
            # 2. An owner puts this node apart, and acknowledges writes without it.
            # 3. The proposal is committed, and this node would own those keys without the writes.
            filled = NodeFilled(
                id="",
                by=self._node,
                node=self._node,
                incarnation=incarnation,
                known=tier_map.version,
                evidence=facts,
            )
            found.append(Proposal("filled", (incarnation, me.apart_version), filled))
        for node, change in self._changes(tier_map, me, now).items():
            since = self._wanted_at[node, change.key] = wanted_at.get((node, change.key), now)
            if self._is_due(node, since, tier_map, timeout_s, now):
                found.append(change)
        return found

    def _is_due(
        self, node: str, since: float, tier_map: TierMap, rest_s: float, now: float
    ) -> bool:
        """Whether a change of this replica, wanted ``since`` then, has waited long enough."""
        # A lagging replica waits until its map and ours have rested. Otherwise:
        # 1. A replica is late with a map. It confirms nothing while its map differs from ours.
        # 2. We replace it. That makes another map, and work for every member.
        # 3. More replicas are late with that one, and so on without end.
        # Among many members every change waits, and for one rest at least. In that time a dead
        # member is voted out, and its owners need not replace it with a map each.
        are_many = len(tier_map.present) - 1 > MANY
        if not are_many and node not in self._lagging:
            return True
        version, changed_at = self._maps.get(node, (0, -math.inf))
        if version > self._shard_version:
            changed_at = now  # it is this node that is late
        changed_at = max(changed_at, self._maps[self._node][1], since if are_many else -math.inf)
        # It must still lag in a report from the end of the wait. Otherwise:
        # 1. The shard reports a replica that is late with a map. Then this node freezes.
        # 2. The replica catches up, and its confirmations wait unread.
        # 3. We wake up, find the wait over, and put it apart. It discards its copies.
        # 4. We are voted out for the freeze, and our keys are lost.
        seen_at = min(now, self._reported_at + FRESH_S) if node in self._lagging else now
        return seen_at >= min(changed_at + rest_s, since + LONGEST_RESTS * rest_s)

    def _changes(self, tier_map: TierMap, me: Member, now: float) -> dict[str, Proposal]:
        """The replicas to replace, and those to take back."""
        found, incarnation, is_cut_off = {}, me.incarnation, self._is_cut_off(tier_map, me)
        for member in tier_map.members:
            if member.state is not NodeState.UP or member.id == self._node:
                continue
            is_apart, is_out = self._node in member.apart, self._is_out(member)
            wanted = is_out and not (is_apart or is_cut_off or self._is_spared(member.id, now))
            if wanted:
                command: CopiesApart | CopiesTogether = CopiesApart(
                    id="",
                    by=self._node,
                    node=member.id,
                    incarnation=member.incarnation,
                    by_incarnation=incarnation,
                    evidence=evidence(reason="confirms no writes"),
                )
            elif is_apart and self._is_back(member.id, now):
                command = CopiesTogether(
                    id="",
                    by=self._node,
                    node=member.id,
                    incarnation=member.incarnation,
                    by_incarnation=incarnation,
                )
            else:
                continue
            found[member.id] = Proposal(
                f"copies:{member.id}", (member.incarnation, wanted), command
            )
        return found

    def _has_all(self, me: Member, tier_map: TierMap) -> bool:
        """Whether this node has all copies that this map assigns to it. Never while it is apart
        from an owner, because copies from that owner are not counted as missing."""
        is_cut_off = any(m.serves and m.id in me.apart for m in tier_map.members)
        is_now = self._shard_version >= tier_map.version
        return self._is_whole and is_now and not is_cut_off

    def _note_phase(self, phase: tuple[str, bool], version: int, now: float) -> None:
        if phase != self._phase:
            self._phase, self._phase_version, self._phase_at = phase, version, now

    def _is_cut_off(self, tier_map: TierMap, me: Member) -> bool:
        """Whether this node, not its peers, is probably the one cut off."""
        # 1. This node is isolated, so all its replicas are silent, and they report it.
        # 2. It reaches the leader again before it reaches them, and puts them apart.
        # 3. They discard their copies, it is voted out, and its keys are lost.
        # With Raft the map shows their reports by step 2. On etcd it can commit before they do.
        others = [m for m in tier_map.members if m.state is NodeState.UP and m.id != self._node]
        is_suspected = tier_map.is_on_etcd or bool(me.unreachable_by)
        return is_suspected and 2 * sum(map(self._is_out, others)) > len(others)

    def _is_out(self, member: Member) -> bool:
        """Whether the shard reports the member's current incarnation unreachable."""
        return member.id in self._unreachable and self._shard_version >= member.since_version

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
