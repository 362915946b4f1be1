"""This node's part in the consensus: the leader, the quorum, and where its maps come from. Pure.

    its own Raft worker --sick, left behind or overruled--> the feed of another member
             ^---------------it takes part again-----------------+

A node without a vote always uses the feed. After a start, a node has *caught up* once a barrier has
gone through the log: before that its map may be arbitrarily old.
"""

from __future__ import annotations

import math
from dataclasses import replace

from tiercluster.node.messages import ConsensusReport, SplitBrainDetected, SplitBrainLost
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
from .proposals import Proposal

BARRIER_AGAIN_S = 5.0
LEFT_BEHIND_S = 0.5  # an election is faster, and delivers the missing entries
ALONE_S = 5.0  # without a quorum; the voters may have changed while this one was away

MEND_S = 10.0  # for a Raft worker that counts other voters than the map to be replaced


class QuorumStatus:
    """``join``: the address through which a follower joins, empty for a voter. ``seed``: a member's
    address, if one is known before the map."""

    def __init__(self, token: str, join: str, now: float, seed: str = "") -> None:
        self._token = token
        self._started_at = now
        self._join, self._seed = join, seed
        self._leader_status = self._own = LeaderStatus(None, False, False, 0)
        self._quorum_lost_at: float | None = now
        self._barriers = 0
        self._barrier_due = now
        self.sick = ""
        self.counted: RaftCounters | None = None  # a follower has nothing to count
        self.is_caught_up = False
        self._newest_heard, self._newest_from = 0, ""
        self._behind_since: float | None = None
        self.is_left_behind = self._is_alone = False
        self._is_stalled = False  # the Raft worker
        self.lost_split_brain_in = 0  # the version of a recovery that we lack
        self._obeyed_at = -math.inf
        self.split_brain: SplitBrainDetected | None = None
        self._differs_since: float | None = None
        self._other_voters = ""

    def handle(self, event: ControlEvent, state: MapState, now: float) -> list[Action]:
        """The actions that follow from an event of the consensus."""
        match event:
            case LeaderStatus():
                self._leader_reported(event, now)
            case RaftCounters():
                self.counted = event
            case Stalled(is_stalled):
                self._stalled(is_stalled, now)
                return [log("warning", "raft_stalled" if is_stalled else "raft_resumed")]
            case BarrierDone(token, ok):
                if self.barrier_done(token, ok, now):
                    after_s = round(now - self._started_at, 3)
                    return [
                        log("info", "caught_up", map_version=state.map.version, after_s=after_s)
                    ]
            case SplitBrainLost(address, version) if version > state.map.version:
                return self._split_brain_lost(address, version, state, now)
            case SplitBrainDetected(since, version):
                is_news, self.split_brain = (
                    self.split_brain is None or self.split_brain.since != since,
                    event,
                )
                return [log("critical", "split_brain_detected", its_version=version)] * is_news
            case Sick(reason) if reason != self.sick:
                self.sick = reason
                feed = SubscribeToFeed(state, "" if state.map.members else self._seed)
                return [log("error", "out_of_voting", reason=reason), feed]
            case Healed():
                self._healed(now)
                return [log("warning", "voting_again"), LeaveFeed()]
        return []

    def _split_brain_lost(
        self, address: str, version: int, state: MapState, now: float
    ) -> list[Action]:
        """Follow that member, even if our Raft worker has a quorum: its log was given up."""
        if now - self._obeyed_at < ALONE_S:
            return []
        self.lost_split_brain_in, self._obeyed_at, self._barrier_due = version, now, now
        line = log("warning", "voters_were_recovered", map_version=version, at=address)
        return [line, SubscribeToFeed(state, address, anew=True)]

    def compare_voters(self, tier_map: TierMap, now: float) -> None:
        """Note for `report` if the Raft worker counts other voters than the map, and that lasts."""
        counted, voters = self.counted or RaftCounters(), tuple(dict(tier_map.raft_voters))
        fits = (counted.group, counted.voters) == (tier_map.voters_since, voters)
        if fits or not (self.is_voter and voters and counted.voters):
            self._differs_since, self._other_voters = None, ""
        elif self._differs_since is None:
            self._differs_since = now
        elif now - self._differs_since > MEND_S:
            self._other_voters = f"{', '.join(counted.voters)} (since version {counted.group})"

    def _leader_reported(self, leader_status: LeaderStatus, now: float) -> None:
        """A status from the Raft worker has a term, one from the feed has none. The feed may still
        report after the Raft worker takes part again; that is ignored."""
        if leader_status.term:
            self._own = leader_status
        elif not self._uses_feed:
            return
        self._use(leader_status, now)

    def note_commit(self, now: float) -> None:
        """A barrier or a join of this process was committed, which proves a quorum."""
        if self._uses_feed:  # its next report, within seconds, confirms or corrects this
            self._use(replace(self._leader_status, quorum=True), now)
        elif self._quorum_lost_at is not None:
            # A Raft worker reports only changes, so it would never repeat that it has no quorum.
            self._quorum_lost_at = now

    @property
    def _uses_feed(self) -> bool:
        return bool(self._join or self.sick or self.is_left_behind)

    @property
    def is_voter(self) -> bool:
        return not self._join

    @property
    def is_voting(self) -> bool:
        """Whether this node's own Raft worker works, and has a quorum."""
        is_out = bool(self.sick) or self._is_stalled or self.is_left_behind
        return self.is_voter and not is_out and self._own.quorum

    def use_role(self, has_vote: bool) -> None:
        """The voters have changed. A voter starts a new Raft worker, and uses no feed unless that
        Raft worker is out or left behind."""
        self._join = "" if has_vote else self._join or "the voters"
        self.sick, self.is_left_behind, self._behind_since = "", False, None

    def _healed(self, now: float) -> None:
        """The Raft worker takes part again. Use its last status, as it only reports changes."""
        self.sick = ""
        self._use(self._own, now)

    def _stalled(self, is_stalled: bool, now: float) -> None:
        """The Raft worker's last status does not count while its loop is stalled."""
        self._is_stalled = is_stalled
        if not self.sick:
            self._use(LeaderStatus(None, False, False, 0) if is_stalled else self._own, now)

    # --- left behind: the others decide, but the Raft worker does not hear of it ----------------

    def peer_has(self, version: int, node: str) -> None:
        """A member's ping shows this version."""
        if version >= self._newest_heard:
            self._newest_heard, self._newest_from = version, node

    def subscribe_if_behind(self, state: MapState, now: float) -> list[Action]:
        """Follow a member for as long as the Raft worker is left behind."""
        version = state.map.version
        if self.lost_split_brain_in:
            if version < self.lost_split_brain_in:
                return []
            self.lost_split_brain_in, self._obeyed_at = 0, -math.inf
            return [] if self.sick or self.is_left_behind else [LeaveFeed()]
        if not self._update_left_behind(version, now) or self.sick:
            return []
        if not self.is_left_behind:
            return [
                log("warning", "hears_the_leader_again", map_version=version),
                LeaveFeed(),
            ]
        through = state.map.member(self._newest_from)
        first = through.address if through is not None else self._seed
        return [log("warning", "left_behind", map_version=version), SubscribeToFeed(state, first)]

    def _update_left_behind(self, version: int, now: float) -> bool:
        """True if `is_left_behind` changes. It becomes true when a member has a newer map than
        ours (``version``) and our Raft worker has had no quorum for LEFT_BEHIND_S: it hangs, or its
        link to the leader is cut. It also becomes true after ALONE_S without a quorum, as the
        voters may have changed."""
        if self._join or self.sick or (self._own.quorum and not self._is_stalled):
            self._behind_since = None
            return self._set_left_behind(False, now)
        can_ask = version > 0 or bool(self._seed)
        self._is_alone = can_ask and self.quorum_lost_s(now) > ALONE_S
        if self._behind_since is None and (version < self._newest_heard or self._is_alone):
            self._behind_since = now
        since = now if self._behind_since is None else self._behind_since
        return not self.is_left_behind and self._set_left_behind(now - since > LEFT_BEHIND_S, now)

    def _set_left_behind(self, is_left_behind: bool, now: float) -> bool:
        if is_left_behind == self.is_left_behind:
            return False
        self.is_left_behind = is_left_behind
        if not is_left_behind and not self.sick:
            self._use(self._own, now)
        return True

    def _use(self, leader_status: LeaderStatus, now: float) -> None:
        self._leader_status = leader_status
        if leader_status.quorum:
            self._quorum_lost_at = None
        elif self._quorum_lost_at is None:
            self._quorum_lost_at = now

    @property
    def has_quorum(self) -> bool:
        return self._quorum_lost_at is None

    def held_up(self, seconds: float) -> None:
        """This worker did not run for so long, which does not count as time without a quorum."""
        if self._quorum_lost_at is not None:
            self._quorum_lost_at += seconds

    def quorum_lost_s(self, now: float) -> float:
        """How long there has been no quorum; 0 if there is one."""
        return 0.0 if self._quorum_lost_at is None else now - self._quorum_lost_at

    def barrier_done(self, token: str, ok: bool, now: float) -> bool:
        """True if this barrier is the first to succeed: the map has caught up."""
        if token != self._barrier_token or self.is_caught_up:
            return False
        self._barrier_due = now
        self.is_caught_up = ok
        if ok:
            self.note_commit(now)
        return ok

    def barrier_wanted(self, now: float) -> str:
        """The token of the barrier to ask for now, empty if none is due."""
        if self.is_caught_up or now < self._barrier_due:
            return ""
        self._barriers += 1
        self._barrier_due = now + BARRIER_AGAIN_S
        return self._barrier_token

    @property
    def _barrier_token(self) -> str:
        return f"{self._token}/{self._barriers}"

    def counters(self) -> tuple[tuple[str, int], ...]:
        """The consensus counters for the metrics."""
        if (counted := self.counted) is None:
            return ()
        return (
            ("raft_denied", counted.denied),
            ("raft_refused", counted.refused),
            ("raft_digest_mismatches", counted.digest_mismatches),
            ("raft_failed_frames", counted.failed_frames),
        )

    def report(self, map_mismatches: int) -> ConsensusReport:
        """For `status`. ``map_mismatches``: how often another member's map differed."""
        note = self.sick or (f"following through {self._join}" if self._join else "")
        if not note and self.is_left_behind and not self._is_alone:
            note = "no contact with the leader, following another member"
        is_voting = not note
        mismatches = map_mismatches + (self.counted.digest_mismatches if self.counted else 0)
        leader, quorum = self._leader_status.leader, self._leader_status.quorum
        return ConsensusReport(
            leader,
            quorum,
            is_voting,
            note,
            mismatches,
            is_first_hand=quorum and is_voting and self._leader_status.term > 0,
            failed_frames=self.counted.failed_frames if self.counted else 0,
            other_voters=self._other_voters,
        )


def split_brain_proposals(
    node: str, split_brain: SplitBrainDetected | None, tier_map: TierMap
) -> list[Proposal]:
    """ResolveSplitBrain, until the map has leapt past the rival history that this node has met."""
    if split_brain is None or split_brain.since != tier_map.recovered_in:
        return []
    since, known = split_brain.since, min(split_brain.version, MAX_COUNT)
    return [
        Proposal("split_brain", since, ResolveSplitBrain(id="", by=node, since=since, known=known))
    ]


class NextVoters:
    """This node's part in a pending change of the voters: it says whether it can vote.

    A voter can if it has learned of the change from its own Raft worker, with a quorum: its disk
    has just taken that entry. It says so only after the learner, if there is one, so that this
    proof is fresh. A learner can once its links would give it a majority; ``reached`` is the last
    report of those."""

    def __init__(self, node: str) -> None:
        self._node = node
        self.reached = LearnerStatus(0)

    def proposals(self, tier_map: TierMap, is_voting: bool) -> list[Proposal]:
        """VoterReady, if the map does not show whether this node can vote."""
        change, me = tier_map.voter_change, tier_map.member(self._node)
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
        """Why this node cannot get the vote that it is to get; empty otherwise."""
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
