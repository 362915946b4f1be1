"""Tracks whether this node has a Raft quorum, and whether it must get its tier maps from a peer.

The node *subscribes* to a peer's maps while its own Raft worker cannot keep up. A *recovery* is an
operator's replacement of lost voters by force.

    its own Raft worker --no log, left behind, lost split brain--> a subscription to a peer
             ^---------------it takes part again------------------------+

A Raft worker that cannot use its log reports `Sick`. It is *left behind* if it is *stalled* (it
hangs with its disk), or *cut off* (it has no quorum, while other members may have one). A node
without a vote always subscribes (`map_source`).

Until a starting node has caught up, its map may be arbitrarily old.
"""

from __future__ import annotations

import math
from dataclasses import replace

from tiercluster.node.common.messages import ConsensusReport, SplitBrainDetected, SplitBrainLost
from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import MapState, Member, ResolveSplitBrain, TierMap, VoterReady
from tiercluster.tiermap.raft import (
    BarrierDone,
    Healed,
    LeaderStatus,
    LearnerStatus,
    RaftCounters,
    Sick,
    Stalled,
)
from tiercluster.tiermap.types import MAX_COUNT

from .actions import Action, ControlEvent, SubscribeToPeer, Unsubscribe, log

BARRIER_TIMEOUT_S = 5.0
# Wait before subscribing; an election is faster, and delivers the missing maps.
ELECTION_GRACE_S = 0.5
# Without a quorum for this long, the voters may have changed without this node.
LONG_QUORUM_LOSS_S = 5.0

# How long the Raft worker's voters may differ from the map's before `status` says so.
VOTER_MISMATCH_GRACE_S = 10.0

_NO_LEADER = LeaderStatus(leader=None, is_leader=False, quorum=False, term=0)


class QuorumStatus:
    """Tracks whether this node has a Raft quorum and a current tier map.

    It also decides when to get the map by subscribing to a peer instead.

    Args:
        process_id: Unique to this process; the prefix of its barriers' ids.
        join: The address through which a non-voter joins; empty for a voter.
        seed: A member's address, for use before there is a map; may be empty.
        is_on_etcd: The map is on etcd, so the worker that may stall has no log on this node.

    Attributes:
        missed_recovery_version: The map version in which the voters were replaced by force without
            this node; None unless this node is still waiting for that map.
        split_brain: The last conflicting history that this node was asked to resolve.
    """

    def __init__(
        self, process_id: str, join: str, now: float, seed: str = "", *, is_on_etcd: bool = False
    ) -> None:
        self._is_on_etcd = is_on_etcd
        self._process_id = process_id
        self._started_at = now
        self._maps_come_from = join or None  # the address that a non-voter joins; None on a voter
        self._seed = seed  # a member's address, for use until there is a map

        # Who leads: as last reported by any source, and as last reported by our own Raft worker.
        self._leader_status = _NO_LEADER
        self._worker_status = _NO_LEADER
        self._quorum_lost_at: float | None = now  # None while there is a quorum

        # A starting node knows that its map is current once it has committed a no-op (a barrier).
        self.is_caught_up = False
        self._barriers_sent = 0
        self._next_barrier_at = now

        # The health of our Raft worker. While it is unwell, we subscribe to a peer's maps.
        self._log_error: str | None = None  # why the worker cannot use its log
        self._raft_counters: RaftCounters | None = None
        self._is_stalled = False
        self._is_cut_off = False
        self._suspects_cut_off_since: float | None = None
        self._is_long_without_quorum = False
        self.needs_subscription = False

        # The highest map version in any ping, and the member that sent it.
        self._newest_peer_version = 0
        self._newest_peer: str | None = None

        # Set if an operator has replaced the voters by force without us, or the cluster has split.
        self.missed_recovery_version: int | None = None
        self._resubscribed_at = -math.inf
        self.split_brain: SplitBrainDetected | None = None

        # For a warning, if our Raft worker and the map disagree about the voters for long.
        self._voters_differ_since: float | None = None
        self._mismatched_voters: str | None = None

    def handle(self, event: ControlEvent, state: MapState, now: float) -> list[Action]:
        """Update from an event what this node knows about its Raft worker and the quorum.

        Returns:
            Log lines, and any order to start or stop getting the tier maps from a peer.
        """
        match event:
            case LeaderStatus():
                self._on_leader_status(event, now)
            case RaftCounters():
                self._raft_counters = event
            case Stalled(is_stalled):
                self._set_stalled(is_stalled, now)
                return [self._stall_log_line()]
            case BarrierDone(barrier_id, ok):  # the result of the test that our map is current
                has_just_caught_up = self.on_barrier_done(barrier_id, ok, now)
                if has_just_caught_up:
                    after_s = round(now - self._started_at, 3)
                    version = state.map.version
                    return [log("info", "caught_up", map_version=version, after_s=after_s)]
            case SplitBrainLost(address, version) if version > state.map.version:
                return self._follow_recovered_cluster(address, version, state, now)
            case SplitBrainDetected():
                return self._record_split_brain(event)
            case Sick(reason):  # The Raft worker cannot use its log.
                return self._on_log_unusable(reason, state)
            case Healed():
                return self._on_log_usable_again(now)
        return []

    def _record_split_brain(self, conflict: SplitBrainDetected) -> list[Action]:
        """Remember that two parts of the cluster have run separately, and log that once."""
        is_known = self.split_brain is not None and self.split_brain.since == conflict.since
        self.split_brain = conflict
        if is_known:
            return []
        line = log(
            "critical",
            "split_brain_detected",
            its_version=conflict.version,
            effect="two parts of the cluster have run separately, so the cache is emptied to "
            "prevent stale reads",
        )
        return [line]

    def _on_log_unusable(self, reason: str, state: MapState) -> list[Action]:
        """Get maps from another member, because the local Raft worker cannot use its log."""
        if reason == self._log_error:
            return []
        self._log_error = reason

        if state.map.members:
            subscribe = SubscribeToPeer(state)
        else:
            # There is no map with members' addresses yet, so begin at the configured address.
            subscribe = SubscribeToPeer(state, first=self._seed)
        line = log(
            "error",
            "out_of_voting",
            reason=reason,
            effect="this node does not vote, so the cluster tolerates one failure less",
            remedy="run `tiercluster doctor` for advice",
        )
        return [line, subscribe]

    def _stall_log_line(self) -> Action:
        """Return the log line for a Raft worker that has stalled or resumed.

        A stall is a warning, except during startup: a busy host may take seconds to open the Raft
        log.
        """
        if not self._is_stalled:
            return log("info", "raft_resumed")
        if not self.is_caught_up:
            return log("info", "waits_for_raft")
        return log(
            "warning",
            "raft_stalled",
            effect="this node cannot vote until its Raft thread responds again",
            remedy="check whether the disk with its --data directory is stuck",
        )

    def _follow_recovered_cluster(
        self, address: str, version: int, state: MapState, now: float
    ) -> list[Action]:
        """Switch to the new voters, after an operator has replaced the old ones without this node.

        Our own Raft log is obsolete then, so we get the tier maps from the node at ``address``.
        ``version`` is the map version in which the voters were replaced.
        """
        has_resubscribed_recently = now - self._resubscribed_at < LONG_QUORUM_LOSS_S
        if has_resubscribed_recently:
            return []

        self.missed_recovery_version = version
        self._resubscribed_at = now
        self._next_barrier_at = now  # A starting node may retry catching up at once.
        line = log(
            "warning",
            "voters_were_recovered",
            map_version=version,
            at=address,
            effect="`tiercluster voter recover` was run without this node, which now follows the "
            "new voters",
        )
        return [line, SubscribeToPeer(state, first=address, replaces_current=True)]

    def compare_voters(self, tier_map: TierMap, now: float) -> None:
        """Check that our Raft worker and the tier map agree on who the voters are.

        They differ briefly during each change of the voters. A lasting difference is recorded, so
        that `tiercluster status` can warn of it.
        """
        worker = self._raft_counters or RaftCounters()
        can_compare = self.is_voter and bool(tier_map.voter_ids) and bool(worker.voters)

        # The worker's "group" is the map version in which its voters were chosen.
        are_equal = worker.voters == tier_map.voter_ids and worker.group == tier_map.voters_since

        if are_equal or not can_compare:
            self._voters_differ_since = None
            self._mismatched_voters = None
        elif self._voters_differ_since is None:
            self._voters_differ_since = now
        elif now - self._voters_differ_since > VOTER_MISMATCH_GRACE_S:
            self._mismatched_voters = f"{', '.join(worker.voters)} (since version {worker.group})"

    def _on_leader_status(self, leader_status: LeaderStatus, now: float) -> None:
        """Record a leader status from the local Raft worker, or from the member that supplies maps.

        Late reports from a subscription that is no longer in use are ignored.
        """
        is_from_local_worker = leader_status.term > 0  # A subscription reports no term.
        if is_from_local_worker:
            self._worker_status = leader_status

        if is_from_local_worker or self._uses_subscription:
            self._use_status(leader_status, now)

    def note_commit(self, now: float) -> None:
        """Record that there is a quorum now, as a barrier or join of this process has committed.

        Otherwise requests could be refused for lack of a quorum until the next status arrives.
        """
        if self._uses_subscription:  # The peer's next report confirms or corrects this.
            self._use_status(replace(self._leader_status, quorum=True), now)
        elif self._quorum_lost_at is not None:
            # A Raft worker reports only changes, so it would never repeat that it has no quorum.
            self._quorum_lost_at = now

    @property
    def _uses_subscription(self) -> bool:
        """Whether maps come from a subscription at another member, not from our Raft worker."""
        return not self.is_voter or self._log_error is not None or self.needs_subscription

    @property
    def is_voter(self) -> bool:
        """Whether this node has the role of a voter, even if it cannot vote now (`is_voting`)."""
        return self._maps_come_from is None

    @property
    def is_voting(self) -> bool:
        """Whether this node's own Raft worker works, and has a quorum."""
        has_problem = self._log_error is not None or self._is_stalled or self.needs_subscription
        return self.is_voter and not has_problem and self._worker_status.quorum

    @property
    def raft_problem(self) -> str | None:
        """Why this node's own Raft worker does not work, for an operator; None if it works."""
        if self._log_error is not None:
            return self._log_error
        if not self._is_stalled:
            return None
        if self._is_on_etcd:
            return "etcd does not answer"
        return "the disk of its Raft log is stuck"

    def use_role(self, has_vote: bool) -> None:
        """Become a voter or a non-voter, and forget the failures of the replaced Raft worker."""
        if has_vote:
            self._maps_come_from = None
        elif self._maps_come_from is None:
            self._maps_come_from = "the voters"

        self._log_error = None
        self._clear_left_behind()

    def _clear_left_behind(self) -> None:
        self.needs_subscription = False
        self._is_cut_off = False
        self._suspects_cut_off_since = None

    def _on_log_usable_again(self, now: float) -> list[Action]:
        """Return to the local Raft worker, now that it has recovered.

        Its last status is reused, because the worker reports only changes.
        """
        self._log_error = None
        self._use_status(self._worker_status, now)
        line = log(
            "warning",
            "voting_again",
            effect="this node has recovered, and takes part in votes again",
        )
        return [line, Unsubscribe()]

    def _set_stalled(self, is_stalled: bool, now: float) -> None:
        """Record that the Raft worker has begun to hang, or has resumed."""
        self._is_stalled = is_stalled
        if self._log_error is not None:
            return  # The leader status comes from another member anyway.

        if is_stalled:
            # The worker's last status may be outdated, so assume that there is no quorum.
            self._use_status(_NO_LEADER, now)
        else:
            self._use_status(self._worker_status, now)

    # --- left behind: the others decide, but the Raft worker does not hear of it ----------------

    def record_peer_version(self, version: int, node: str) -> None:
        """Remember which member's ping showed the newest map, as the first place to subscribe."""
        if version >= self._newest_peer_version:
            self._newest_peer_version = version
            self._newest_peer = node

    def is_behind(self, version: int) -> bool:
        """Return whether a member's ping has shown a map that is newer than ``version``."""
        return version < self._newest_peer_version

    def subscribe_if_behind(self, state: MapState, now: float) -> list[Action]:
        """Get the tier maps from a peer for as long as our own Raft worker cannot supply them.

        That is so while the worker hangs, or is cut off from the leader. The returned actions start
        or end the subscription to that peer.
        """
        map_version = state.map.version

        # If the voters were replaced by force without us, we are subscribed already. Stay so until
        # the map with the new voters has arrived.
        if self.missed_recovery_version is not None:
            if map_version < self.missed_recovery_version:
                return []

            # That map has arrived, so end the subscription, unless it is needed anyway.
            self.missed_recovery_version = None
            self._resubscribed_at = -math.inf
            if self._log_error is not None or self.needs_subscription:
                return []
            return [Unsubscribe()]

        # A node without a usable Raft log is always subscribed, so there is nothing to decide.
        if not self.is_voter or self._log_error is not None:
            self._clear_left_behind()
            return []

        was_cut_off = self._is_cut_off
        self._is_cut_off = self._detect_cut_off(map_version, now)
        actions: list[Action] = []
        if self._is_cut_off != was_cut_off:
            actions.append(self._cut_off_log_line(map_version))

        # If the worker hangs, subscribe without waiting for a sign that the others are ahead. If it
        # was the leader, they may have nothing to decide except this node's own proposals.
        # All voters may then subscribe to each other. That is harmless, as none reports a quorum.
        needed_subscription = self.needs_subscription
        self.needs_subscription = self._is_stalled or self._is_cut_off

        if self.needs_subscription and not needed_subscription:
            actions.append(SubscribeToPeer(state, first=self._best_peer_address(state.map)))
        elif needed_subscription and not self.needs_subscription:
            self._use_status(self._worker_status, now)
            actions.append(Unsubscribe())
        return actions

    def _cut_off_log_line(self, map_version: int) -> Action:
        """Return the log line for a Raft worker that has lost or regained its quorum."""
        if self._is_cut_off:
            return log(
                "warning",
                "left_behind",
                map_version=map_version,
                effect="this node no longer hears from the Raft leader",
                remedy="check that the other voters are running, and their Raft ports are open",
            )
        return log(
            "warning",
            "hears_the_leader_again",
            map_version=map_version,
            effect="this node is no longer cut off from the other voters",
        )

    def _best_peer_address(self, tier_map: TierMap) -> str:
        """Return the address of the member with the newest map, or else the configured address."""
        if self._newest_peer is not None:
            member = tier_map.member(self._newest_peer)
            if member is not None:
                return member.address
        return self._seed

    def _detect_cut_off(self, map_version: int, now: float) -> bool:
        """Return whether our Raft worker has no quorum although the other members may have one.

        We suspect that if a peer has a newer map, or if we have had no quorum for a long time. The
        result is True once the suspicion has lasted for ELECTION_GRACE_S.
        """
        if self._worker_status.quorum:
            self._suspects_cut_off_since = None
            return False

        # After a long time without a quorum, the voters may have changed without this node. That
        # matters only if we know an address at which to ask.
        knows_any_address = map_version > 0 or bool(self._seed)
        self._is_long_without_quorum = (
            knows_any_address and self.quorum_lost_s(now) > LONG_QUORUM_LOSS_S
        )

        if self._suspects_cut_off_since is None:
            has_peer_newer_map = self.is_behind(map_version)
            if has_peer_newer_map or self._is_long_without_quorum:
                self._suspects_cut_off_since = now
            return False

        # Allow time for an election first, which would bring us the missing maps sooner.
        return now - self._suspects_cut_off_since > ELECTION_GRACE_S

    def _use_status(self, leader_status: LeaderStatus, now: float) -> None:
        """Make this status the current one, and note when the quorum was lost."""
        self._leader_status = leader_status
        if leader_status.quorum:
            self._quorum_lost_at = None
        elif self._quorum_lost_at is None:
            self._quorum_lost_at = now

    @property
    def has_quorum(self) -> bool:
        return self._quorum_lost_at is None

    def extend_timeouts(self, seconds: float) -> None:
        """Exclude a time in which the control worker did not run from the time without a quorum."""
        if self._quorum_lost_at is not None:
            self._quorum_lost_at += seconds

    def quorum_lost_s(self, now: float) -> float:
        """How long there has been no quorum; 0 if there is one."""
        return 0.0 if self._quorum_lost_at is None else now - self._quorum_lost_at

    def on_barrier_done(self, barrier_id: str, ok: bool, now: float) -> bool:
        """Record the result of the barrier with which a starting node catches up.

        Return True only for the first success. After a failure, the next attempt is due at once.
        """
        if barrier_id != self._barrier_id or self.is_caught_up:
            return False

        self._next_barrier_at = now
        self.is_caught_up = ok
        if ok:
            self.note_commit(now)
        return ok

    def next_barrier_id(self, now: float) -> str | None:
        """Return the id of a barrier to send now, or None if none is due.

        A starting node repeats barriers until one succeeds.
        """
        if self.is_caught_up or now < self._next_barrier_at:
            return None

        self._barriers_sent += 1
        self._next_barrier_at = now + BARRIER_TIMEOUT_S
        return self._barrier_id

    @property
    def _barrier_id(self) -> str:
        return f"{self._process_id}/{self._barriers_sent}"

    def counters(self) -> tuple[tuple[str, int], ...]:
        """Return the consensus counters for the metrics."""
        counters = self._raft_counters
        if counters is None:
            return ()

        return (
            ("raft_denied", counters.denied),
            ("raft_refused", counters.refused),
            ("raft_digest_mismatches", counters.digest_mismatches),
            ("raft_failed_frames", counters.failed_frames),
        )

    def report(self, map_mismatches: int) -> ConsensusReport:
        """Summarize the state of the consensus for `status`.

        ``map_mismatches`` counts the versions at which another member had a different map.
        """
        reason_not_voting = self._explain_why_not_voting()
        is_voting = reason_not_voting is None
        status = self._leader_status
        counters = self._raft_counters or RaftCounters()

        # This node may see the quorum itself, or only have been told of it by another member.
        is_from_local_worker = status.term > 0  # A status from another member has term 0.
        sees_quorum_itself = status.quorum and is_voting and is_from_local_worker

        return ConsensusReport(
            leader=status.leader,
            quorum=status.quorum,
            voting=is_voting,
            note=reason_not_voting or "",
            digest_mismatches=map_mismatches + counters.digest_mismatches,
            is_first_hand=sees_quorum_itself,
            failed_frames=counters.failed_frames,
            other_voters=self._mismatched_voters or "",
            is_log_stuck=self._is_stalled and not self._is_on_etcd,
        )

    def _explain_why_not_voting(self) -> str | None:
        """Return why this node takes no part in Raft, for an operator; None if it does."""
        if self.raft_problem is not None:
            return self.raft_problem
        if not self.is_voter:
            return f"getting the map from {self._maps_come_from}"
        if self.needs_subscription and not self._is_long_without_quorum:
            return "no contact with the leader, getting the map from another member"
        return None


def split_brain_proposals(
    node: str, split_brain: SplitBrainDetected | None, tier_map: TierMap
) -> list[Proposal]:
    """Propose ending a split brain, in which two parts of the cluster have made their own maps.

    The command raises our map's version above that of the other part, so that all nodes adopt ours.
    """
    if split_brain is None:
        return []

    # `since` is the map's `recovery_version` at the time when the split was found. Resolving the
    # split raises `recovery_version`, so the two differ afterwards.
    is_resolved = split_brain.since != tier_map.recovery_version
    if is_resolved:
        return []

    other_parts_version = min(split_brain.version, MAX_COUNT)
    command = ResolveSplitBrain(
        id="", by=node, since=split_brain.since, known_version=other_parts_version
    )
    return [Proposal("split_brain", key=split_brain.since, command=command)]


class NextVoters:
    """Tells the map whether this node is ready to vote, while a change of the voters is pending.

    The change waits for that, because voters that cannot form a quorum could never undo it. The
    learner, the member that is to gain a vote, is ready once its Raft links reach a majority of
    the next voters. A current voter is ready if its own Raft worker has a quorum: its disk has just
    stored the change. Voters answer after the learner, so that their proof is fresh.

    Attributes:
        learner_status: The last report of the voters that this node reaches as a learner.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self.learner_status = LearnerStatus(0)

    def proposals(self, tier_map: TierMap, is_voting: bool) -> list[Proposal]:
        """Report whether this node is ready for a pending change of the Raft voters.

        The change takes effect only once enough of the future voters are ready. ``is_voting`` says
        that this node is a working voter now, and has a quorum.
        """
        change = tier_map.voter_change
        me = tier_map.member(self._node)
        if not change.is_pending or me is None or me not in tier_map.next_voters:
            return []

        is_ready = self._is_ready(tier_map, me, is_voting)
        if is_ready == tier_map.is_ready_to_vote(me):
            return []  # The map already says so.

        command = VoterReady(
            id="",
            by=me.id,
            node=me.id,
            incarnation=me.incarnation,
            since=change.since,
            is_ready=is_ready,
        )
        return [Proposal("vote", key=command, command=command)]

    def _is_ready(self, tier_map: TierMap, me: Member, is_voting: bool) -> bool:
        """Return whether this node, a future voter, is ready for the change of the voters."""
        new_voter = tier_map.member(tier_map.voter_change.learner)
        if new_voter is None:  # A voter is being removed.
            return is_voting
        if new_voter is me:
            return not self.obstacle(tier_map)

        # The current voters answer after the new one, so that their answers are recent.
        return is_voting and tier_map.is_ready_to_vote(new_voter)

    def obstacle(self, tier_map: TierMap) -> str | None:
        """Return why this node cannot become a Raft voter yet, or None if nothing prevents that.

        A new voter must first be able to connect to a majority of the future voters.
        """
        change = tier_map.voter_change
        is_becoming_voter = change.learner == self._node
        if not is_becoming_voter:
            return None

        # Get the result of our connection tests, unless it is left over from an earlier change.
        status = self.learner_status
        if status.since != change.since:
            status = LearnerStatus(change.since)
        reached_voters = status.voters

        reached_count = len(reached_voters) + 1  # including this node
        if reached_count > len(tier_map.next_voters) / 2:
            return None

        if status.problem:
            return f"cannot vote yet: {status.problem}"
        unreached = ", ".join(
            voter.id for voter in tier_map.voters if voter.id not in reached_voters
        )
        return f"cannot vote yet: no Raft link between {change.raft} and {unreached}"
