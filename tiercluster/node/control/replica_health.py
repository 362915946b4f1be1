"""This node's proposals about backfills and out-of-sync replicas. Pure and level-triggered.

A backfilling node proposes `NodeBackfilled`, and so begins to serve, once it has copies of all keys
that it will own. An owner proposes `ReplicaOutOfSync` for a replica that does not confirm its
writes, which would otherwise keep waiting. It proposes `ReplicaInSync` once the replica has been
responsive for a while. The replica then catches up, and reports the end with `NodeBackfilled`.
A node that has returned with values of slots that have moved proposes a `Visit`, and then its end.
"""

from __future__ import annotations

from collections.abc import Hashable
from math import inf

from tiercluster.cluster.protocol.routing import is_newcomer
from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.common.proposals import Proposal
from tiercluster.node.peers.membership.timeout_multiplier import MANY
from tiercluster.tiermap import (
    Member,
    NodeBackfilled,
    NodeState,
    ReplicaInSync,
    ReplicaOutOfSync,
    TierMap,
    Visit,
    evidence,
)

BACKFILL_TIMEOUT_S = 900.0  # without progress; then a member serves, and asks its replicas
SPARED_S = 3.0  # extra time for a silent replica that may have entries that this node lacks
REPORTS_DUE_S = 3.0  # after the quorum is back, until others have reported a node that is cut off
IN_SYNC_AFTER_S = 1.0  # contact needed before a peer gets copies again; doubles per relapse
MAX_IN_SYNC_AFTER_S = 60.0
CALM_S = 300.0  # contact after which a peer's relapses are forgotten


class ReplicaHealth:
    """Proposes tier map changes when this node has synced, or its replicas fail or recover.

    ``node`` is this node's id.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._unreachable: frozenset[str] = frozenset()
        self._silent_since: dict[str, float] = {}
        self._unreachable_at: dict[str, float] = {}  # when a peer was last unreachable
        # For each peer that has been out of sync, how long it must answer before it is a replica
        # again.
        self._in_sync_after_s: dict[str, float] = {}
        # The members that are out of sync with this node, in the last map seen.
        self._out_of_sync: frozenset[str] = frozenset()
        self._damper = ReplicaDamper()
        self._is_fully_synced = self._is_full = False
        self._timeout_multiplier = 1.0
        self._visits: tuple[int, ...] = ()
        self._without_quorum_at = -inf
        self._shard_version = 0  # of the map in the shard's last report
        self._phase: tuple[str, bool] = ("", False)  # incarnation, and whether it is backfilling
        self._phase_version = 0
        # When the backfill last made progress, or else when `_phase` last changed.
        self._progress_at = 0.0

    def shard_turned(self, turn: ShardTurn) -> None:
        """Record which peers the shard cannot reach, and whether this node is fully synced."""
        self._shard_version = turn.version
        self._visits = turn.visits
        self._unreachable = turn.unreachable
        self._is_fully_synced = turn.fully_synced
        self._is_full = turn.is_full
        self._timeout_multiplier = turn.timeout_multiplier
        self._silent_since = {n: self._silent_since.get(n, turn.at) for n in turn.unreachable}
        self._unreachable_at.update(dict.fromkeys(turn.unreachable, turn.at))

    def note_progress(self, now: float) -> None:
        """Restart the backfill's timeout. A large disk under load takes hours to fill."""
        self._progress_at = now

    def without_quorum(self, now: float) -> None:
        """Restart the timers of silent peers while there is no quorum.

        All members may have stalled together, so silence counts only from when the quorum is back.
        """
        self._silent_since = dict.fromkeys(self._silent_since, now)
        self._without_quorum_at = now
        self._damper.without_quorum()

    def proposals(
        self,
        tier_map: TierMap,
        incarnation: str,
        now: float,
        timeout_multiplier: float = 1.0,
        others_have_all: bool = True,
    ) -> list[Proposal]:
        """Return the commands that are due about this node's backfill and about its replicas.

        They are `NodeBackfilled` once this node has its copies, `Visit`, and `ReplicaOutOfSync` or
        `ReplicaInSync` for replicas that have stopped or resumed answering.

        Args:
            tier_map: The current map.
            incarnation: This node's incarnation.
            now: Monotonic seconds.
            timeout_multiplier: The factor by which waits are lengthened on a busy host.
            others_have_all: Whether all serving members are fully synced. Only then does a node
                serve although its backfill has run out of room or time. Otherwise two such nodes
                might push the only complete holder out of a slot.
        """
        me = tier_map.member(self._node)
        if me is None or me.incarnation != incarnation:
            return []
        self._note_phase((incarnation, me.backfilling), tier_map.version, now)
        # The shard's last report must be of this phase:
        # 1. This node joins. Its shard has not got that map, keeps no slots, and so lacks nothing.
        # 2. It reports that it is fully synced, and we propose NodeBackfilled.
        # 3. The node owns keys of which it has no copy.
        if self._shard_version < self._phase_version:
            return []
        self._note_out_of_sync(tier_map, now)
        found = []
        changes = self._changes(tier_map, me, now)
        # A newcomer's backfill is ended by `Rebalanced` instead.
        ends_own_backfill = me.backfilling and not is_newcomer(tier_map, me)
        # Never give up without replicas: the present owners would drop the only copies of the rest.
        has_replicas = tier_map.copies > 1 or not me.is_placed
        gives_up = has_replicas and (self._is_full or now > self._progress_at + BACKFILL_TIMEOUT_S)
        if ends_own_backfill and (self.has_all(me, tier_map) or (gives_up and others_have_all)):
            found.append(self._backfilled(tier_map, me))
        # Only a node that serves may say that it has caught up:
        # 1. This node is drained, holds no slots, and so is fully synced. Its proposal is delayed.
        # 2. It is restored, and begins its backfill.
        # 3. The proposal is committed, and it would own its keys without their entries.
        if me.catching_up and me.serves and self.has_all(me, tier_map):
            changes.append(self._backfilled(tier_map, me))
        if me.may_visit and me.visits != self._visits and self._shard_version >= tier_map.version:
            visit = Visit(id="", by=me.id, node=me.id, incarnation=incarnation, slots=self._visits)
            found.append(Proposal("visit", (incarnation, self._visits), visit))
        return found + self._damper.due(
            changes, tier_map, max(timeout_multiplier, self._timeout_multiplier), now
        )

    def _backfilled(self, tier_map: TierMap, me: Member) -> Proposal:
        """Build the command (`NodeBackfilled`) that says that this node has finished syncing."""
        # The command names the version of which it is true:
        # 1. This node is fully synced, and says so. The proposal is delayed.
        # 2. An owner marks this node out of sync, and acknowledges writes without it.
        # 3. The proposal is committed, and this node would own those keys without the writes.
        backfilled = NodeBackfilled(
            id="",
            by=self._node,
            node=self._node,
            incarnation=me.incarnation,
            known=tier_map.version,
            evidence=evidence(fully_synced=int(self._is_fully_synced)),
        )
        return Proposal(
            "backfilled", (me.incarnation, me.out_of_sync_version, me.backfilling), backfilled
        )

    def _changes(self, tier_map: TierMap, me: Member, now: float) -> list[Proposal]:
        """Propose silent replicas as out of sync, and those that answer again as in sync."""
        found = []
        incarnation = me.incarnation
        is_cut_off = self._is_cut_off(tier_map, me, now)
        for member in tier_map.members:
            if member.state is not NodeState.UP or member.id == self._node:
                continue
            is_out_of_sync = self._node in member.out_of_sync
            is_out = self._is_unreachable(member)
            wanted = is_out and not (
                is_out_of_sync or is_cut_off or self._is_spared(member.id, now)
            )
            if wanted:
                command: ReplicaOutOfSync | ReplicaInSync = ReplicaOutOfSync(
                    id="",
                    by=self._node,
                    node=member.id,
                    incarnation=member.incarnation,
                    by_incarnation=incarnation,
                    evidence=evidence(reason="confirms no writes"),
                )
            elif is_out_of_sync and self._is_reachable_again(member.id, now):
                command = ReplicaInSync(
                    id="",
                    by=self._node,
                    node=member.id,
                    incarnation=member.incarnation,
                    by_incarnation=incarnation,
                )
            else:
                continue
            found.append(Proposal(f"copies:{member.id}", (member.incarnation, wanted), command))
        return found

    def has_all(self, me: Member, tier_map: TierMap) -> bool:
        """Return whether this node has all entries that this tier map assigns to it.

        The result is False while a serving owner has stopped replicating to this node, because the
        shard does not count that owner's entries as missing.
        """
        is_cut_off = any(m.serves and m.id in me.out_of_sync for m in tier_map.members)
        is_now = self._shard_version >= tier_map.version
        return self._is_fully_synced and is_now and not is_cut_off

    def _note_phase(self, phase: tuple[str, bool], version: int, now: float) -> None:
        """Record the map version and time at which this node joined, or began or ended a backfill.

        Older reports of the shard are ignored, and the backfill's timeout starts here.
        """
        if phase != self._phase:
            self._phase = phase
            self._phase_version = version
            self._progress_at = now

    def _is_cut_off(self, tier_map: TierMap, me: Member, now: float) -> bool:
        """Whether this node is probably the isolated one, and so must not blame its replicas."""
        # 1. This node is isolated, so all its replicas are silent, and they report it.
        # 2. It reaches the leader again before it reaches them, and marks them out of sync.
        # 3. They discard their copies, it is voted out, and its keys are lost.
        # With Raft the map shows their reports by step 2, unless they had no quorum either. On etcd
        # it can commit before they do.
        # Only the grantors are counted: members on this node's own host would answer anyway.
        grantors = set(tier_map.grantors) - {self._node}
        others = [m for m in tier_map.members if m.state is NodeState.UP and m.id in grantors]
        may_lack_reports = tier_map.is_on_etcd or now < self._without_quorum_at + REPORTS_DUE_S
        is_suspected = may_lack_reports or bool(me.unreachable_by)
        return is_suspected and 2 * sum(map(self._is_unreachable, others)) > len(others)

    def _is_unreachable(self, member: Member) -> bool:
        """Whether the shard reports the member's current incarnation unreachable."""
        return member.id in self._unreachable and self._shard_version >= member.since_version

    def _is_spared(self, node: str, now: float) -> bool:
        """Return whether to keep a silent replica a little longer, since this node lacks entries.

        An out-of-sync replica discards its copies, which may be the only ones.
        """
        return not self._is_fully_synced and now < self._silent_since[node] + SPARED_S

    def _is_reachable_again(self, node: str, now: float) -> bool:
        """Whether an out-of-sync peer has been reachable for long enough to be a replica again."""
        return now - self._unreachable_at.get(node, 0.0) > self._in_sync_after_s[node]

    def _note_out_of_sync(self, tier_map: TierMap, now: float) -> None:
        """Double the time before a peer is reinstated, whenever it goes out of sync again.

        Each change costs every node work, so a flapping peer has to be slowed down. Its history is
        forgotten after CALM_S.
        """
        out_of_sync = frozenset(m.id for m in tier_map.members if self._node in m.out_of_sync)
        for node in out_of_sync - self._out_of_sync:
            was = self._in_sync_after_s.get(node)
            longer = IN_SYNC_AFTER_S if was is None else min(2 * was, MAX_IN_SYNC_AFTER_S)
            self._in_sync_after_s[node] = longer
        calm = [n for n in self._in_sync_after_s if now - self._unreachable_at.get(n, 0.0) > CALM_S]
        for node in set(calm) - out_of_sync:
            del self._in_sync_after_s[node]
        self._out_of_sync = out_of_sync


# --- Replica damper -------------------------------------------------------------------------------
# In a large cluster, replicas are replaced or reinstated only while the map is stable. Pure.
#
# Each change to an owner-replica pair needs its own map version, and each version costs every
# member work. A replica that falls behind on that work confirms nothing, and replacing it would add
# another version. Waiting breaks this loop. It also lets the vote on a dead member finish, after
# which no owner has to replace it.

REST_S = 0.5  # how long the map must be unchanged, times the timeout multiplier
MAX_RESTS = 8  # then a change is proposed even if the map keeps changing


class ReplicaDamper:
    """Delays replacing or reinstating replicas in a large cluster until the tier map is stable.

    Each such change creates a map version, whose cost could make further replicas fall behind.
    """

    def __init__(self) -> None:
        self._version = 0
        self._version_at = 0.0
        self._wanted_at: dict[tuple[str, Hashable], float] = {}

    def without_quorum(self) -> None:
        """Restart the delays of all wanted changes, while there is no quorum.

        Without a quorum the map only looks stable: the reports about dead members are still to be
        committed.
        """
        self._wanted_at.clear()

    def due(
        self, proposals: list[Proposal], tier_map: TierMap, timeout_multiplier: float, now: float
    ) -> list[Proposal]:
        """Return those of the wanted replica changes that may be proposed now."""
        if tier_map.version != self._version:
            self._version = tier_map.version
            self._version_at = now
        wishes = [(proposal.subject, proposal.key) for proposal in proposals]
        self._wanted_at = {wish: self._wanted_at.get(wish, now) for wish in wishes}
        if len(tier_map.present) - 1 <= MANY:
            return proposals
        return [
            proposal
            for proposal in proposals
            if now >= self._due_at(proposal, REST_S * timeout_multiplier)
        ]

    def _due_at(self, proposal: Proposal, rest_s: float) -> float:
        """Return when a change may be proposed: once the map has been unchanged for ``rest_s``.

        The total wait is limited to MAX_RESTS times ``rest_s``.
        """
        wanted_at = self._wanted_at[proposal.subject, proposal.key]
        return min(max(wanted_at, self._version_at) + rest_s, wanted_at + MAX_RESTS * rest_s)
