"""This node's part in the consensus: the leader, the quorum, and where its maps come from. Pure.

    its own Raft worker --sick, left behind, lost a split brain--> the feed of another member
             ^---------------it takes part again------------------------+

A Raft worker is *sick* if it cannot use its log. It is *left behind* if it is *stalled* (it hangs
with its disk), or *cut off* (it has no quorum, while other members may have one). The *feed* is a
subscription to another member's map (`map_source`).

A node without a vote always uses the feed. After a start, a node has *caught up* once a barrier has
gone through the log: before that its map may be arbitrarily old.
"""

from __future__ import annotations

import math
from dataclasses import replace

from tiercluster.node.common.messages import ConsensusReport, SplitBrainDetected, SplitBrainLost
from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import MapState, ResolveSplitBrain, TierMap, VoterReady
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

from .actions import Action, ControlEvent, LeaveFeed, SubscribeToFeed, log

BARRIER_AGAIN_S = 5.0
# Wait before using a feed; an election is faster, and delivers the missing maps.
LEFT_BEHIND_S = 0.5
ALONE_S = 5.0  # without a quorum for this long, the voters may have changed without this node

MEND_S = 10.0  # how long the Raft worker's voters may differ from the map's before `status` says so


class QuorumStatus:
    """Tracks whether this node has a Raft quorum and a current tier map.

    It also decides when to get the map by subscribing to another member (a *feed*) instead.

    Args:
        process_id: Unique to this process; the prefix of its barriers' ids.
        join: The address through which a non-voter joins; empty for a voter.
        seed: A member's address, for use before there is a map; may be empty.
        is_on_etcd: The map is on etcd, so the worker that may stall has no log on this node.

    Attributes:
        sick: Why the Raft worker cannot take part; empty if it can.
        split_brain: The last conflicting history that this node was asked to resolve.
    """

    def __init__(
        self, process_id: str, join: str, now: float, seed: str = "", *, is_on_etcd: bool = False
    ) -> None:
        self._is_on_etcd = is_on_etcd
        self._process_id = process_id
        self._started_at = now
        self._join = join
        self._seed = seed
        # The status in effect, which may be a feed's, and the Raft worker's last one.
        self._leader_status = self._worker_status = LeaderStatus(
            leader=None, is_leader=False, quorum=False, term=0
        )
        # Since when there has been no quorum; None while there is one.
        self._quorum_lost_at: float | None = now
        self._barriers = 0
        self._barrier_due = now
        self.sick = ""
        self.counted: RaftCounters | None = None  # None until a Raft worker has reported
        self.is_caught_up = False
        # The highest map version in any ping, and the member that sent it.
        self._newest_heard = 0
        self._newest_from = ""
        self._behind_since: float | None = None
        self.is_left_behind = False
        self._is_cut_off = False
        self._is_alone = False
        self._is_stalled = False  # whether the Raft worker's loop hangs
        self.lost_split_brain_in = 0  # the version of a forced reconfiguration not yet applied
        self._resubscribed_at = -math.inf
        self.split_brain: SplitBrainDetected | None = None
        self._differs_since: float | None = None
        # The Raft worker's voters, as text, once they have differed from the map's for MEND_S.
        self._other_voters = ""

    def handle(self, event: ControlEvent, state: MapState, now: float) -> list[Action]:
        """Update the state of the quorum from an event of the consensus.

        Returns:
            The log lines, and any switch between the Raft worker and a feed.
        """
        match event:
            case LeaderStatus():
                self._leader_reported(event, now)
            case RaftCounters():
                self.counted = event
            case Stalled(is_stalled):
                self._stalled(is_stalled, now)
                return [self._stall_log_line()]
            case BarrierDone(barrier_id, ok):
                if self.barrier_done(barrier_id, ok, now):
                    after_s = round(now - self._started_at, 3)
                    return [
                        log("info", "caught_up", map_version=state.map.version, after_s=after_s)
                    ]
            case SplitBrainLost(address, version) if version > state.map.version:
                return self._split_brain_lost(address, version, state, now)
            case SplitBrainDetected(since, version):
                is_news = self.split_brain is None or self.split_brain.since != since
                self.split_brain = event
                if is_news:
                    return [log("critical", "split_brain_detected", its_version=version)]
            case Sick(reason) if reason != self.sick:
                self.sick = reason
                feed = SubscribeToFeed(state, "" if state.map.members else self._seed)
                return [log("error", "out_of_voting", reason=reason), feed]
            case Healed():
                self._healed(now)
                return [log("warning", "voting_again"), LeaveFeed()]
        return []

    def _stall_log_line(self) -> Action:
        """Return the log line for a Raft worker that has stalled or resumed.

        A stall is a warning, except during startup: a busy host may take seconds to open the Raft
        log.
        """
        if not self._is_stalled:
            return log("info", "raft_resumed")
        if not self.is_caught_up:
            return log("info", "waits_for_raft")
        return log("warning", "raft_stalled")

    def _split_brain_lost(
        self, address: str, version: int, state: MapState, now: float
    ) -> list[Action]:
        """Get tier maps from ``address``, after the Raft voters were replaced without this node.

        This node's own Raft log has been abandoned, so its quorum no longer counts. The
        subscription is restarted at most once in ALONE_S.
        """
        if now - self._resubscribed_at < ALONE_S:
            return []
        self.lost_split_brain_in = version
        self._resubscribed_at = now
        self._barrier_due = now
        line = log("warning", "voters_were_recovered", map_version=version, at=address)
        return [line, SubscribeToFeed(state, address, anew=True)]

    def compare_voters(self, tier_map: TierMap, now: float) -> None:
        """Have `status` warn if the Raft worker's voters differ from the map's for over MEND_S."""
        counted = self.counted or RaftCounters()
        voters = tuple(dict(tier_map.raft_voters))
        fits = (counted.group, counted.voters) == (tier_map.voters_since, voters)
        if fits or not (self.is_voter and voters and counted.voters):
            self._differs_since = None
            self._other_voters = ""
        elif self._differs_since is None:
            self._differs_since = now
        elif now - self._differs_since > MEND_S:
            self._other_voters = f"{', '.join(counted.voters)} (since version {counted.group})"

    def _leader_reported(self, leader_status: LeaderStatus, now: float) -> None:
        """Record a leader status from the Raft worker, or from the member that supplies maps.

        Only the Raft worker's status has a term. Late reports from a subscription that is no longer
        in use are ignored.
        """
        if leader_status.term:
            self._worker_status = leader_status
        elif not self._uses_feed:
            return
        self._use_status(leader_status, now)

    def note_commit(self, now: float) -> None:
        """Record that there is a quorum now, because a no-op or join of this process committed.

        Otherwise requests could be refused for lack of a quorum until the next status arrives.
        """
        if self._uses_feed:  # the feed's next report, within seconds, confirms or corrects this
            self._use_status(replace(self._leader_status, quorum=True), now)
        elif self._quorum_lost_at is not None:
            # A Raft worker reports only changes, so it would never repeat that it has no quorum.
            self._quorum_lost_at = now

    @property
    def _uses_feed(self) -> bool:
        """Whether maps come from a subscription at another member, not from our Raft worker."""
        return bool(self._join or self.sick or self.is_left_behind)

    @property
    def is_voter(self) -> bool:
        """Whether this node has the role of a voter, even if it cannot vote now (`is_voting`)."""
        return not self._join  # only a non-voter has a member to join through

    @property
    def is_voting(self) -> bool:
        """Whether this node's own Raft worker works, and has a quorum."""
        is_out = bool(self.sick) or self._is_stalled or self.is_left_behind
        return self.is_voter and not is_out and self._worker_status.quorum

    @property
    def fault(self) -> str:
        """Why this node's own Raft worker does not work, for an operator; empty if it does."""
        if self.sick or not self._is_stalled:
            return self.sick
        return "etcd does not answer" if self._is_on_etcd else "the disk of its Raft log is stuck"

    def use_role(self, has_vote: bool) -> None:
        """Become a voter or a non-voter, and forget the failures of the replaced Raft worker."""
        self._join = "" if has_vote else self._join or "the voters"
        self.sick = ""
        self.is_left_behind = False
        self._is_cut_off = False
        self._behind_since = None

    def _healed(self, now: float) -> None:
        """Use the local Raft worker's leader status again, now that the worker has recovered.

        Its last status is reused, because the worker reports only changes.
        """
        self.sick = ""
        self._use_status(self._worker_status, now)

    def _stalled(self, is_stalled: bool, now: float) -> None:
        """Assume no quorum while the Raft worker hangs, since its last status may be outdated."""
        self._is_stalled = is_stalled
        if not self.sick:
            self._use_status(
                LeaderStatus(leader=None, is_leader=False, quorum=False, term=0)
                if is_stalled
                else self._worker_status,
                now,
            )

    # --- left behind: the others decide, but the Raft worker does not hear of it ----------------

    def peer_has(self, version: int, node: str) -> None:
        """Remember which member's ping showed the newest map, as the first place to subscribe."""
        if version >= self._newest_heard:
            self._newest_heard = version
            self._newest_from = node

    def is_behind(self, version: int) -> bool:
        """Return whether a member's ping has shown a map that is newer than ``version``."""
        return version < self._newest_heard

    def subscribe_if_behind(self, state: MapState, now: float) -> list[Action]:
        """Get maps from another member while this node's Raft worker is stalled or cut off.

        After a lost split brain, the subscription stays until it has delivered the forced
        reconfiguration.
        """
        version = state.map.version
        if self.lost_split_brain_in:
            if version < self.lost_split_brain_in:
                return []
            self.lost_split_brain_in = 0
            self._resubscribed_at = -math.inf
            return [] if self.sick or self.is_left_behind else [LeaveFeed()]
        if self._join or self.sick:  # it uses a feed anyway
            self.is_left_behind = False
            self._is_cut_off = False
            self._behind_since = None
            return []

        actions: list[Action] = []
        was_cut_off = self._is_cut_off
        self._is_cut_off = self._judge_cut_off(version, now)
        if self._is_cut_off != was_cut_off:
            event = "left_behind" if self._is_cut_off else "hears_the_leader_again"
            actions.append(log("warning", event, map_version=version))

        # A stalled worker does not wait for a sign that the others are ahead. If it was the leader,
        # they may have nothing to decide but this node's own proposals.
        # If all voters stall at once, they all subscribe to each other, which does no harm. None
        # of them reports a quorum first-hand, and each returns to its worker when that resumes.
        was_left_behind = self.is_left_behind
        self.is_left_behind = self._is_stalled or self._is_cut_off
        if self.is_left_behind and not was_left_behind:
            through = state.map.member(self._newest_from)
            first = through.address if through is not None else self._seed
            actions.append(SubscribeToFeed(state, first))
        elif was_left_behind and not self.is_left_behind:
            self._use_status(self._worker_status, now)
            actions.append(LeaveFeed())
        return actions

    def _judge_cut_off(self, version: int, now: float) -> bool:
        """Return whether the Raft worker has no quorum, although other members may have one.

        That holds from LEFT_BEHIND_S after either sign: a member has a map newer than ``version``,
        or the quorum has been missing for ALONE_S, so that the voters may have changed.
        """
        if self._worker_status.quorum:
            self._behind_since = None
            return False
        can_ask = version > 0 or bool(self._seed)
        self._is_alone = can_ask and self.quorum_lost_s(now) > ALONE_S
        if self._behind_since is None and (self.is_behind(version) or self._is_alone):
            self._behind_since = now
        return self._behind_since is not None and now - self._behind_since > LEFT_BEHIND_S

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

    def held_up(self, seconds: float) -> None:
        """Exclude a time in which the control worker did not run from the time without a quorum."""
        if self._quorum_lost_at is not None:
            self._quorum_lost_at += seconds

    def quorum_lost_s(self, now: float) -> float:
        """How long there has been no quorum; 0 if there is one."""
        return 0.0 if self._quorum_lost_at is None else now - self._quorum_lost_at

    def barrier_done(self, barrier_id: str, ok: bool, now: float) -> bool:
        """Record the result of the no-op commit that proves a starting node's tier map current.

        Return True only for the first success. After a failure, the next attempt is due at once.
        """
        if barrier_id != self._barrier_id or self.is_caught_up:
            return False
        self._barrier_due = now
        self.is_caught_up = ok
        if ok:
            self.note_commit(now)
        return ok

    def barrier_wanted(self, now: float) -> str:
        """Return the id of the barrier to send through the Raft log now; "" if none is due.

        A starting node repeats barriers until one succeeds, because only that proves that its map
        is current.
        """
        if self.is_caught_up or now < self._barrier_due:
            return ""
        self._barriers += 1
        self._barrier_due = now + BARRIER_AGAIN_S
        return self._barrier_id

    @property
    def _barrier_id(self) -> str:
        return f"{self._process_id}/{self._barriers}"

    def counters(self) -> tuple[tuple[str, int], ...]:
        """Return the consensus counters for the metrics."""
        if (counted := self.counted) is None:
            return ()
        return (
            ("raft_denied", counted.denied),
            ("raft_refused", counted.refused),
            ("raft_digest_mismatches", counted.digest_mismatches),
            ("raft_failed_frames", counted.failed_frames),
        )

    def report(self, map_mismatches: int) -> ConsensusReport:
        """Summarize the state of the consensus for `status`.

        ``map_mismatches`` counts the versions at which another member had a different map.
        """
        note = self.fault or (f"getting the map from {self._join}" if self._join else "")
        if not note and self.is_left_behind and not self._is_alone:
            note = "no contact with the leader, getting the map from another member"
        is_voting = not note
        mismatches = map_mismatches + (self.counted.digest_mismatches if self.counted else 0)
        leader = self._leader_status.leader
        quorum = self._leader_status.quorum
        return ConsensusReport(
            leader,
            quorum,
            is_voting,
            note,
            mismatches,
            is_first_hand=quorum and is_voting and self._leader_status.term > 0,
            failed_frames=self.counted.failed_frames if self.counted else 0,
            other_voters=self._other_voters,
            is_log_stuck=self._is_stalled and not self._is_on_etcd,
        )


def split_brain_proposals(
    node: str, split_brain: SplitBrainDetected | None, tier_map: TierMap
) -> list[Proposal]:
    """Return the command that resolves a detected split brain, unless that has been done.

    `ResolveSplitBrain` raises the tier map's version above all versions of the conflicting history.
    """
    if split_brain is None or split_brain.since != tier_map.recovered_in:
        return []
    since = split_brain.since
    known = min(split_brain.version, MAX_COUNT)
    return [
        Proposal("split_brain", since, ResolveSplitBrain(id="", by=node, since=since, known=known))
    ]


class NextVoters:
    """Tells the map whether this node is ready to vote, while a change of the voters is pending.

    The change waits for that, because voters that cannot form a quorum could never undo it. The
    *learner*, the member that is to gain a vote, is ready once its Raft links reach a majority of
    the next voters. A current voter is ready if its own Raft worker has a quorum: its disk has just
    stored the change. Voters answer after the learner, so that their proof is fresh.

    Attributes:
        reached: The last report of the voters that this node reaches as a learner.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self.reached = LearnerStatus(0)

    def proposals(self, tier_map: TierMap, is_voting: bool) -> list[Proposal]:
        """Propose `VoterReady` if this node's readiness differs from what the map shows."""
        change = tier_map.voter_change
        me = tier_map.member(self._node)
        if not change.since or me is None or me not in tier_map.next_voters:
            return []
        if change.learner == me.id:
            is_ready = not self.obstacle(tier_map)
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
        return [Proposal("vote", command, command)]

    def obstacle(self, tier_map: TierMap) -> str:
        """Return why this node cannot become a Raft voter yet; "" if it can or is not to be one."""
        change = tier_map.voter_change
        if change.learner != self._node:
            return ""
        reached = (
            self.reached if self.reached.since == change.since else LearnerStatus(change.since)
        )
        if 2 * (1 + len(reached.voters)) > len(tier_map.next_voters):
            return ""
        silent = ", ".join(m.id for m in tier_map.voters if m.id not in reached.voters)
        why = reached.problem or f"no Raft link between {change.raft} and {silent}"
        return f"cannot vote yet: {why}"
