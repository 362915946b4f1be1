"""Tells the cluster when this node has copied its entries, or when a replica fails or recovers.

A joining node backfills: it copies its entries from other nodes, and serves once it is fully
synced.

A backfilling node proposes `NodeBackfilled`, and so begins to serve, once it has copies of all keys
that it will own. An owner proposes `ReplicaOutOfSync` for a replica that does not confirm its
writes, which would otherwise keep waiting. It proposes `ReplicaInSync` once the replica has been
responsive for a while. The replica then catches up, and reports the end with `NodeBackfilled`.
A node that has returned with values of slots that have moved proposes a `SetGuestSlots`, and then
its end.
"""

from __future__ import annotations

from collections.abc import Hashable
from math import inf
from typing import NamedTuple

from tiercluster.cluster.protocol.routing import is_newcomer
from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.common.proposals import Proposal
from tiercluster.node.peers.membership.timeout_multiplier import MAX_SMALL_CLUSTER_PEERS
from tiercluster.tiermap import (
    Member,
    NodeBackfilled,
    ReplicaInSync,
    ReplicaOutOfSync,
    SetGuestSlots,
    TierMap,
    evidence,
)

BACKFILL_TIMEOUT_S = 900.0  # without progress; then a member serves, and asks its replicas
SILENCE_GRACE_S = 3.0  # extra time for a silent replica that may have entries that this node lacks
REPORT_DELAY_S = 3.0  # after the quorum is back, until others have reported a node that is cut off
IN_SYNC_AFTER_S = 1.0  # contact needed before a peer gets copies again; doubles per relapse
MAX_IN_SYNC_AFTER_S = 60.0
BACKOFF_RESET_S = 300.0  # contact after which a peer's relapses are forgotten


class _Phase(NamedTuple):
    """A period in which this node has one incarnation, and either is or is not being backfilled."""

    incarnation: str
    is_backfilling: bool


class ReplicaHealth:
    """Proposes tier map changes when this node has synced, or its replicas fail or recover.

    ``node`` is this node's id.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._throttle = ReplicaDamper()
        self._without_quorum_at = -inf  # the last time at which there was no quorum

        # From the last report of the thread that stores and copies this node's entries.
        self._report_map_version = 0
        self._is_fully_synced = False  # whether this node has all entries that it should have
        self._is_out_of_room = False
        self._timeout_multiplier = 1.0
        self._slots_to_pass_on: tuple[int, ...] = ()  # whose new owners need our old values
        self._unreachable: frozenset[str] = frozenset()

        # By peer: when its current silence began, and when it was last unreachable.
        self._silent_since: dict[str, float] = {}
        self._unreachable_at: dict[str, float] = {}

        # The peers that no longer get our writes, and how long each must answer to get them again.
        self._out_of_sync: frozenset[str] = frozenset()
        self._in_sync_after_s: dict[str, float] = {}

        # A new phase begins when this node joins, and when it has finished copying its entries.
        self._phase: _Phase | None = None
        self._phase_version = 0  # of the map in which the phase began
        self._progress_at = 0.0  # when the copying last advanced, or else when the phase began

    def record_shard_report(self, report: ShardTurn) -> None:
        """Record which peers the shard cannot reach, and whether this node is fully synced."""
        self._report_map_version = report.version
        self._slots_to_pass_on = report.guest_slots
        self._is_fully_synced = report.fully_synced
        self._is_out_of_room = report.is_full
        self._timeout_multiplier = report.timeout_multiplier

        # A peer that was already silent keeps the time at which its silence began.
        self._unreachable = report.unreachable
        self._silent_since = {
            node: self._silent_since.get(node, report.at) for node in report.unreachable
        }
        for node in report.unreachable:
            self._unreachable_at[node] = report.at

    def note_progress(self, now: float) -> None:
        """Restart the backfill's timeout. A large disk under load takes hours to fill."""
        self._progress_at = now

    def record_missing_quorum(self, now: float) -> None:
        """Restart the timers of silent peers while there is no quorum.

        All members may have stalled together, so silence counts only from when the quorum is back.
        """
        self._silent_since = dict.fromkeys(self._silent_since, now)
        self._without_quorum_at = now
        self._throttle.record_missing_quorum()

    def proposals(
        self,
        tier_map: TierMap,
        incarnation: str,
        now: float,
        timeout_multiplier: float = 1.0,
        others_are_synced: bool = True,
    ) -> list[Proposal]:
        """Report that this node has copied its entries, or that a replica has failed or recovered.

        Args:
            tier_map: The current map.
            incarnation: The id of this node's current join.
            now: Monotonic seconds.
            timeout_multiplier: The factor by which waits are lengthened on a busy host.
            others_are_synced: Whether all serving members have all their entries.
        """
        me = tier_map.member(self._node)
        if me is None or me.incarnation != incarnation:
            return []

        # After a join, and when the copying begins or ends, wait for a new report on its progress.
        phase = _Phase(incarnation, me.backfilling)
        if phase != self._phase:
            self._phase = phase
            self._phase_version = tier_map.version
            self._progress_at = now  # The backfill's timeout starts here.
        if self._is_report_outdated:
            return []

        # Two reports are sent at once: that this node has its entries and can begin to serve, and
        # that it has old values to pass on. The reports about other members may have to wait.
        urgent = []
        if self._may_end_backfill(tier_map, me, others_are_synced, now):
            urgent.append(self._backfilled_proposal(tier_map, me))
        urgent += self._guest_replica_proposals(tier_map, me)

        # A large cluster may delay the reports that a replica has stopped or resumed answering, and
        # that this node has fetched the writes that it missed.
        self._update_backoffs(tier_map, now)
        proposals = self._replica_proposals(tier_map, me, now)
        if self._has_caught_up(tier_map, me):
            proposals.append(self._backfilled_proposal(tier_map, me))

        multiplier = max(timeout_multiplier, self._timeout_multiplier)
        return urgent + self._throttle.select_due(proposals, tier_map, multiplier, now)

    @property
    def _is_report_outdated(self) -> bool:
        """Whether the shard's last report predates our join, or our backfill's start or end."""
        # Such a report must be ignored. Otherwise:
        # 1. The shard has no slots under an old map, and so reports that it is fully synced.
        # 2. This node joins, and gets slots to backfill.
        # 3. The old report ends the backfill, and this node serves keys of which it has no copy.
        return self._report_map_version < self._phase_version

    def _may_end_backfill(
        self, tier_map: TierMap, me: Member, others_are_synced: bool, now: float
    ) -> bool:
        """Return whether this node, which is copying its entries from others, may begin to serve.

        It may once it has all copies. It also may if it has run out of room or time, but only if
        all other members have theirs. Two incomplete nodes could otherwise displace the only
        complete one.
        """
        # The backfill of a member that is new in the ring is ended by `Rebalanced` instead.
        if not me.backfilling or is_newcomer(tier_map, me):
            return False
        if self.has_all_copies(me, tier_map):
            return True

        # Never give up without replicas: the present owners would drop the only copies of the rest.
        has_replicas = tier_map.copies > 1 or not me.disk_counts_as_copy
        has_timed_out = now > self._progress_at + BACKFILL_TIMEOUT_S
        cannot_finish = self._is_out_of_room or has_timed_out
        return cannot_finish and has_replicas and others_are_synced

    def _has_caught_up(self, tier_map: TierMap, me: Member) -> bool:
        """Return whether this node has fetched the writes that it missed while out of sync."""
        # This node must be serving. Otherwise:
        # 1. It is drained and holds no keys, so it is fully synced, and proposes NodeBackfilled.
        # 2. It is restored, and begins a new backfill.
        # 3. The proposal is committed late, and ends that backfill before anything was copied.
        return bool(me.catching_up) and me.serves and self.has_all_copies(me, tier_map)

    def _guest_replica_proposals(self, tier_map: TierMap, me: Member) -> list[Proposal]:
        """Propose the slots in which this node is a guest replica, if the map lists other slots."""
        is_report_current = self._report_map_version >= tier_map.version
        if not me.may_be_guest or not is_report_current or me.guest_slots == self._slots_to_pass_on:
            return []

        command = SetGuestSlots(
            id="", by=me.id, node=me.id, incarnation=me.incarnation, slots=self._slots_to_pass_on
        )
        return [Proposal("visit", key=(me.incarnation, self._slots_to_pass_on), command=command)]

    def _backfilled_proposal(self, tier_map: TierMap, me: Member) -> Proposal:
        """Build the proposal that says that this node has finished copying its entries."""
        # The map ignores the command if this node has missed writes since `known_version`.
        command = NodeBackfilled(
            id="",
            by=self._node,
            node=self._node,
            incarnation=me.incarnation,
            known_version=tier_map.version,
            evidence=evidence(fully_synced=int(self._is_fully_synced)),
        )
        key = (me.incarnation, me.out_of_sync_version, me.backfilling)
        return Proposal("backfilled", key, command)

    def _replica_proposals(self, tier_map: TierMap, me: Member, now: float) -> list[Proposal]:
        """Propose to stop sending our writes to silent replicas, and to resume once they answer."""
        are_we_cut_off = self._is_probably_isolated(tier_map, me, now)

        proposals = []
        for member in tier_map.up:
            if member.id == self._node:
                continue

            is_already_out_of_sync = self._node in member.out_of_sync
            if is_already_out_of_sync:
                if self._is_reachable_again(member.id, now):
                    proposals.append(_in_sync_proposal(member, owner=me))
                continue

            has_failed = self._is_unreachable(member) and not are_we_cut_off
            if has_failed and not self._is_in_grace_period(member.id, now):
                proposals.append(_out_of_sync_proposal(member, owner=me))
        return proposals

    def has_all_copies(self, me: Member, tier_map: TierMap) -> bool:
        """Return whether this node has all entries that this tier map assigns to it.

        The result is False while a serving owner has stopped replicating to this node, because the
        shard does not count that owner's entries as missing.
        """
        is_missing_writes = any(
            owner.serves and owner.id in me.out_of_sync for owner in tier_map.members
        )
        is_report_current = self._report_map_version >= tier_map.version
        return self._is_fully_synced and is_report_current and not is_missing_writes

    def _is_probably_isolated(self, tier_map: TierMap, me: Member, now: float) -> bool:
        """Return whether this node, rather than its silent replicas, is probably the one cut off.

        To an isolated node, all replicas seem silent. If it reported them, they would discard their
        copies of its keys. Those keys would then be lost when this node is marked DOWN.
        """
        # The others soon report an isolated node as unreachable. So if nobody has, we are not
        # isolated. But their reports may be late after a loss of the quorum, and on etcd.
        had_no_quorum_recently = now < self._without_quorum_at + REPORT_DELAY_S
        may_reports_be_late = had_no_quorum_recently or tier_map.is_on_etcd
        if not me.unreachable_by and not may_reports_be_late:
            return False

        # Judge by the nodes that grant leases. Others may be on our own host, and answer anyway.
        grantor_ids = set(tier_map.lease_grantors) - {self._node}
        grantors = [member for member in tier_map.up if member.id in grantor_ids]
        unreachable = [grantor for grantor in grantors if self._is_unreachable(grantor)]
        return len(unreachable) > len(grantors) / 2

    def _is_unreachable(self, member: Member) -> bool:
        """Whether the shard reports the member's current incarnation unreachable."""
        return member.id in self._unreachable and self._report_map_version >= member.since_version

    def _is_in_grace_period(self, node: str, now: float) -> bool:
        """Return whether to keep a silent replica a little longer, as this node misses entries.

        An out-of-sync replica discards its copies, which may be the only ones.
        """
        return not self._is_fully_synced and now < self._silent_since[node] + SILENCE_GRACE_S

    def _is_reachable_again(self, node: str, now: float) -> bool:
        """Whether an out-of-sync peer has been reachable for long enough to be a replica again."""
        return now - self._unreachable_at.get(node, 0.0) > self._in_sync_after_s[node]

    def _update_backoffs(self, tier_map: TierMap, now: float) -> None:
        """Each time that a replica fails, double its wait until it gets our writes again.

        Each failure and recovery changes the tier map, which costs every node work.
        """
        out_of_sync = frozenset(
            member.id for member in tier_map.members if self._node in member.out_of_sync
        )
        newly_out_of_sync = out_of_sync - self._out_of_sync
        self._out_of_sync = out_of_sync

        for node in newly_out_of_sync:
            previous_wait_s = self._in_sync_after_s.get(node)
            if previous_wait_s is None:
                self._in_sync_after_s[node] = IN_SYNC_AFTER_S
            else:
                self._in_sync_after_s[node] = min(2 * previous_wait_s, MAX_IN_SYNC_AFTER_S)

        # Forget the history of peers that have been reachable for a long time.
        for node in list(self._in_sync_after_s):
            reachable_s = now - self._unreachable_at.get(node, 0.0)
            if reachable_s > BACKOFF_RESET_S and node not in out_of_sync:
                del self._in_sync_after_s[node]


def _out_of_sync_proposal(replica: Member, owner: Member) -> Proposal:
    """Build the proposal that lets ``owner`` acknowledge writes without waiting for ``replica``."""
    command = ReplicaOutOfSync(
        id="",
        by=owner.id,
        node=replica.id,
        incarnation=replica.incarnation,
        by_incarnation=owner.incarnation,
        evidence=evidence(reason="confirms no writes"),
    )
    return Proposal(f"copies:{replica.id}", (replica.incarnation, "out of sync"), command)


def _in_sync_proposal(replica: Member, owner: Member) -> Proposal:
    """Build the proposal that makes ``owner`` send its writes to ``replica`` again."""
    command = ReplicaInSync(
        id="",
        by=owner.id,
        node=replica.id,
        incarnation=replica.incarnation,
        by_incarnation=owner.incarnation,
    )
    return Proposal(f"copies:{replica.id}", (replica.incarnation, "in sync"), command)


# --- Replica damper -------------------------------------------------------------------------------
# In a large cluster, replicas are replaced or reinstated only while the map is stable. Pure.
#
# Each change to an owner-replica pair needs its own map version, and each version costs every
# member work. A replica that falls behind on that work confirms nothing, and replacing it would add
# another version. Waiting breaks this loop. It also lets the vote on a dead member finish, after
# which no owner has to replace it.

QUIET_PERIOD_S = 0.5  # how long the map must be unchanged, times the timeout multiplier
MAX_QUIET_PERIODS = 8  # then a change is proposed even if the map keeps changing


class ReplicaDamper:
    """Delays replacing or reinstating replicas in a large cluster until the tier map is stable.

    Each such change creates a map version, whose cost could make further replicas fall behind.
    """

    def __init__(self) -> None:
        self._version = 0
        self._map_changed_at = 0.0
        self._wanted_since: dict[tuple[str, Hashable], float] = {}

    def record_missing_quorum(self) -> None:
        """Restart the delays of all wanted changes, while there is no quorum.

        Without a quorum the map only looks stable: the reports about dead members are still to be
        committed.
        """
        self._wanted_since.clear()

    def select_due(
        self, proposals: list[Proposal], tier_map: TierMap, timeout_multiplier: float, now: float
    ) -> list[Proposal]:
        """Return those proposals about failed or recovered replicas that need not wait any longer.

        In a large cluster, each new version of the map costs much work. So these proposals wait
        there until the map has been unchanged for a moment.
        """
        if tier_map.version != self._version:
            self._version = tier_map.version
            self._map_changed_at = now

        # Remember since when each change has been wanted, and forget those that no longer are.
        change_ids = [(proposal.subject, proposal.key) for proposal in proposals]
        self._wanted_since = {
            change_id: self._wanted_since.get(change_id, now) for change_id in change_ids
        }

        peer_count = len(tier_map.present) - 1
        is_small_cluster = peer_count <= MAX_SMALL_CLUSTER_PEERS
        if is_small_cluster:
            return proposals

        quiet_s = QUIET_PERIOD_S * timeout_multiplier
        return [proposal for proposal in proposals if now >= self._due_at(proposal, quiet_s)]

    def _due_at(self, proposal: Proposal, quiet_s: float) -> float:
        """Return when a change may be proposed: once the map has been unchanged for ``quiet_s``."""
        wanted_since = self._wanted_since[proposal.subject, proposal.key]
        map_is_stable_at = max(wanted_since, self._map_changed_at) + quiet_s

        # The map may never settle, so the total wait is limited.
        latest_at = wanted_since + MAX_QUIET_PERIODS * quiet_s
        return min(map_is_stable_at, latest_at)
