"""Queues a node's proposals and barriers (no-ops that prove it is current) for the Raft log.

A member ends when its disk fails, and another is opened in its place. The driver outlives them:

    well --JournalError, or a bug--> sick --a new member has its vote--> well
           (Sick; proposals are refused)    (Healed)

Pure: times come in, entries and events go out. `node/workers/raft_worker.py` is its thread, and the
worlds of tests/simulation/raft run it too.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from tiercluster.tiermap import are_different_clusters

from .consensus import Application
from .events import Applied, BarrierDone, ConsensusEvent, Healed, LeaderStatus, RaftCounters, Sick
from .member import RaftMember
from .pysyncobj_setup import BARRIER, COMMAND
from .settings import MAX_FRAME_BYTES, RaftSettings

COUNTERS_EACH_S = 1.0  # rate limit, so that a flood of messages does not flood our node


@dataclass(slots=True)
class _Barrier:
    """A request to be told once this node has applied everything that was committed before."""

    barrier_id: str
    deadline: float
    next_try: float


class _QueuedProposal(NamedTuple):
    """An encoded command that waits to be proposed to the leader."""

    queued_at: float
    frame: bytes


class RaftDriver[S]:
    """Holds a node's pending proposals and barriers, across restarts of its Raft member.

    Args:
        settings: The limits and timeouts.
        application: The replicated state machine.
        session: A number that differs from that of every earlier driver of this node.
        no_vote_yet: Why the node must get its maps from other members until it may vote; empty if
            it may vote already.
    """

    def __init__(
        self,
        settings: RaftSettings,
        application: Application[S],
        session: int,
        no_vote_yet: str = "",
    ) -> None:
        self._settings = settings
        self._application = application
        self._session = session  # distinguishes this run of the node from earlier ones

        # If the Raft member fails, for example with a full disk, it is closed and later reopened.
        self.sick = no_vote_yet  # why the member cannot use its log; empty while it can
        self.has_vote = not no_vote_yet
        self._reopen_pause_s = settings.heal_first_s

        # What is waiting to be added to the log.
        self._proposals: deque[_QueuedProposal] = deque()
        self._barriers: dict[bytes, _Barrier] = {}  # by the key that is committed to the log
        self._barrier_count = 0

        # The metrics must not restart from zero when the member is reopened.
        self._counters_of_closed_members = RaftCounters()
        self._report_counters_at = 0.0

        # What the node was last told, so that only changes are reported.
        self._reported_state: S = application.initial
        self._reported_leader_status = LeaderStatus(None, is_leader=False, quorum=False, term=0)
        self._reported_counters: RaftCounters | None = None

    # --- into the log -----------------------------------------------------------------------------

    def propose(self, frame: bytes, now: float) -> bool:
        """Queue an encoded command for the Raft log.

        Returns:
            False if the command is too large, the queue is full, or the member cannot use its log.
        """
        is_full = len(self._proposals) >= self._settings.inbox_limit
        if self.sick or is_full or len(frame) > MAX_FRAME_BYTES:
            return False

        self._proposals.append(_QueuedProposal(queued_at=now, frame=frame))
        return True

    def barrier(self, barrier_id: str, now: float) -> None:
        """Request a `BarrierDone` event for when all earlier commits have been applied here.

        A no-op with a unique key is proposed repeatedly. Any attempt that is applied completes the
        barrier, because all attempts were made after the request.
        """
        # The session makes the key differ from those of earlier processes. Without it:
        #   1. A node passes its first barrier, and dies. The others go on committing.
        #   2. It starts again, and requests its first barrier, with the same key.
        #   3. It replays its log, finds the key, and believes that an old map is the current one.
        self._barrier_count += 1
        key = f"{self._settings.node_id}/{self._session}/{self._barrier_count}".encode()

        deadline = now + self._settings.barrier_timeout_s
        self._barriers[key] = _Barrier(barrier_id, deadline=deadline, next_try=now)

    def due_entries(self, can_propose: bool, now: float) -> list[bytes]:
        """Take the Raft log entries that the member should propose now.

        Without a leader the result is empty, and proposals stay queued until they expire.
        """
        if not can_propose:
            expiry_cutoff = now - self._settings.proposal_ttl_s
            while self._proposals and self._proposals[0].queued_at < expiry_cutoff:
                self._proposals.popleft()
            return []

        # Each entry begins with one byte for its kind. A command is proposed only once.
        entries = [COMMAND + proposal.frame for proposal in self._proposals]
        self._proposals.clear()

        # A barrier is repeated until it has been applied.
        for key, barrier in self._barriers.items():
            if now >= barrier.next_try:
                barrier.next_try = now + self._settings.barrier_retry_s
                entries.append(BARRIER + key)
        return entries

    @property
    def wait_s(self) -> float:
        """How long one iteration of the Raft loop may wait for messages, in seconds."""
        return self._settings.tick_s if self._barriers else self._settings.keep_warm_s

    # --- to the node ------------------------------------------------------------------------------

    def after_tick(self, member: RaftMember[S], now: float) -> list[ConsensusEvent[S]]:
        """Return the events for the node, after the Raft member has applied committed entries."""
        events: list[ConsensusEvent[S]] = []

        # A member that had failed has recovered once it may vote again.
        self.has_vote = member.admission.may_vote
        if self.sick and self.has_vote:
            self.sick = ""
            events.append(Healed())

        # New states come first, because a completed barrier tells the node that it is up to date.
        events += self._collect_new_states(member)
        events += self._complete_barriers(member)

        # Report the metrics periodically, and the leader whenever it changes.
        if now >= self._report_counters_at:
            self._report_counters_at = now + COUNTERS_EACH_S
            totals = self._counters_of_closed_members + member.counters()
            events += self._report_counters_if_changed(totals)

        consensus = member.consensus
        status = LeaderStatus(
            leader=consensus.leader_id,
            is_leader=consensus.is_leader,
            quorum=consensus.has_quorum(now),
            term=consensus.term,
        )
        events += self._report_leader_if_changed(status)
        return events

    def _complete_barriers(self, member: RaftMember[S]) -> list[BarrierDone]:
        """Return an event for each of our barriers whose no-op the member has just applied."""
        consensus = member.consensus
        applied_keys = consensus.applied_barriers
        consensus.applied_barriers = []

        events = []
        for key in applied_keys:
            barrier = self._barriers.pop(key, None)
            if barrier is not None:  # Otherwise it is another node's, a repetition, or has expired.
                version = self._application.version(consensus.state)
                events.append(BarrierDone(barrier.barrier_id, ok=True, version=version))
        return events

    def expire_barriers(self, now: float) -> list[BarrierDone]:
        """Remove the barriers that are past their deadline, and return a failure for each."""
        expired_keys = [key for key, barrier in self._barriers.items() if now >= barrier.deadline]
        return [BarrierDone(self._barriers.pop(key).barrier_id, ok=False) for key in expired_keys]

    def _collect_new_states(self, member: RaftMember[S]) -> list[Applied[S]]:
        """Return an `Applied` event for each version of the state that the node has not seen yet.

        One tick may apply several versions. The node needs each of them, in order.
        """
        version_of = self._application.version
        events = []

        # A reopened member replays its log, so skip the versions that were reported before.
        earlier_states = member.consensus.earlier_states
        while earlier_states:
            state = earlier_states.popleft()
            if version_of(state) > version_of(self._reported_state):
                self._reported_state = state
                events.append(Applied(state))

        # Always check the current state too: installing a snapshot changes it without notice (H16).
        current = member.consensus.state
        if self._should_report(current):
            self._reported_state = current
            events.append(Applied(current))
        return events

    def _should_report(self, state: S) -> bool:
        """Return whether the node has not seen this state, and has no newer one of its cluster."""
        reported = self._reported_state
        if state is reported:
            return False

        application = self._application
        if application.version(state) >= application.version(reported):
            return True

        # It looks older, but the versions of different clusters cannot be compared.
        return are_different_clusters(
            application.cluster_id(state), application.cluster_id(reported)
        )

    def _report_leader_if_changed(self, status: LeaderStatus) -> list[LeaderStatus]:
        """Return the status as an event, unless the node was already told of it."""
        if status == self._reported_leader_status:
            return []
        self._reported_leader_status = status
        return [status]

    def _report_counters_if_changed(self, counters: RaftCounters) -> list[RaftCounters]:
        """Return the counters as an event, unless the node was already told of them."""
        if counters == self._reported_counters:
            return []
        self._reported_counters = counters
        return [counters]

    # --- when a member ends -----------------------------------------------------------------------

    def on_closing(self, member: RaftMember[S]) -> list[RaftCounters]:
        """Add a closing member's counters to the totals, and report the totals if they changed."""
        self._counters_of_closed_members += member.counters()
        return self._report_counters_if_changed(self._counters_of_closed_members)

    def on_failure(self, reason: str) -> list[ConsensusEvent[S]]:
        """Record that the member has failed, drop the proposals, and return the node's events."""
        self.sick = reason
        self._proposals.clear()

        term = self._reported_leader_status.term
        no_leader = LeaderStatus(None, is_leader=False, quorum=False, term=term)
        # `Sick` is sent each time, because the node forgets it when it learns of new voters.
        return [Sick(reason), *self._report_leader_if_changed(no_leader)]

    def next_pause_s(self, lasted_s: float) -> float:
        """Return the backoff before reopening a member that failed after ``lasted_s`` seconds."""
        if lasted_s > self._settings.heal_max_s:
            self._reopen_pause_s = self._settings.heal_first_s
        pause_s = self._reopen_pause_s
        self._reopen_pause_s = min(2 * pause_s, self._settings.heal_max_s)
        return pause_s
