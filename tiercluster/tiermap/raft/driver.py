"""Queues a node's proposals for its Raft member, and turns the member's progress into events.

A member ends when its disk fails, and another is opened in its place. The driver outlives them:

    well --JournalError, or a bug--> sick --a new member has its vote--> well
           (Sick; proposals are refused)    (Healed)

Pure: times come in, entries and events go out. `node/workers/raft_worker.py` is its thread, and the
worlds of tests/simulation/raft run it too.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Generic, TypeVar

from tiercluster.tiermap import are_different_clusters

from .consensus import Application
from .events import Applied, BarrierDone, ConsensusEvent, Healed, LeaderStatus, RaftCounters, Sick
from .member import RaftMember
from .pysyncobj_setup import BARRIER, COMMAND
from .settings import MAX_FRAME_BYTES, RaftSettings

S = TypeVar("S")

COUNTERS_EACH_S = 1.0  # rate limit, so that a flood of messages does not flood our node


@dataclass(slots=True)
class _Barrier:
    barrier_id: str
    deadline: float
    next_try: float


class RaftDriver(Generic[S]):
    """Holds a node's pending proposals and barriers, across restarts of its Raft member.

    A barrier is a request to be told once this node has applied everything committed before it.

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
        self._session = session
        self.sick = no_vote_yet  # the reason; empty while it is well
        self.has_vote = not no_vote_yet
        self._heal_pause_s = settings.heal_first_s
        self._proposals: deque[tuple[float, bytes]] = deque()
        self._barriers: dict[bytes, _Barrier] = {}  # by the key that is committed to the log
        self._barrier_count = 0
        self._closed_counters = RaftCounters()  # the sum over the members closed so far
        self._counters_due = 0.0
        # What the node was last told.
        self._state: S = application.initial
        self._leader_status = LeaderStatus(None, is_leader=False, quorum=False, term=0)
        self._counters: RaftCounters | None = None

    # --- into the log -----------------------------------------------------------------------------

    def propose(self, frame: bytes, now: float) -> bool:
        """Queue an encoded command for the Raft log.

        Returns:
            False if the command is too large, the queue is full, or the member cannot use its log.
        """
        is_full = len(self._proposals) >= self._settings.inbox_limit
        if self.sick or is_full or len(frame) > MAX_FRAME_BYTES:
            return False
        self._proposals.append((now, frame))
        return True

    def barrier(self, barrier_id: str, now: float) -> None:
        """Request a `BarrierDone` event for when all earlier commits have been applied here.

        A no-op is proposed repeatedly. Any attempt that is applied completes the barrier, because
        all attempts were made after the request.
        """
        self._barrier_count += 1
        # The session keeps the key apart from those of earlier processes. Without it:
        #   1. A node passes its first barrier, and dies. The others go on deciding.
        #   2. It starts again, and requests its first barrier, with the same key.
        #   3. It replays its log, finds the key, and takes a map from before its death for current.
        key = f"{self._settings.node_id}/{self._session}/{self._barrier_count}".encode()
        self._barriers[key] = _Barrier(barrier_id, now + self._settings.barrier_timeout_s, now)

    def due_entries(self, can_propose: bool, now: float) -> list[bytes]:
        """Take the Raft log entries that the member should propose now.

        Without a leader the result is empty, and proposals stay queued until they expire.
        """
        if not can_propose:
            oldest = now - self._settings.proposal_ttl_s
            while self._proposals and self._proposals[0][0] < oldest:
                self._proposals.popleft()
            return []
        entries = [COMMAND + frame for _, frame in self._proposals]
        self._proposals.clear()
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
        """Return the events for the node, after the Raft member has applied its committed entries.

        Events with new states come before any `BarrierDone`, which tells the node that its state is
        up to date.
        """
        consensus = member.consensus
        events: list[ConsensusEvent[S]] = []
        self.has_vote = member.admission.may_vote
        if self.sick and self.has_vote:
            self.sick = ""
            events.append(Healed())
        events += self._new_states(member)
        keys, consensus.barriers = consensus.barriers, []
        for key in keys:
            if barrier := self._barriers.pop(key, None):
                version = self._application.version(consensus.state)
                events.append(BarrierDone(barrier.barrier_id, ok=True, version=version))
        if now >= self._counters_due:
            self._counters_due = now + COUNTERS_EACH_S
            events += self._new_counters(self._closed_counters + member.counters())
        status = LeaderStatus(
            consensus.leader_id, consensus.is_leader, consensus.has_quorum(now), consensus.term
        )
        return [*events, *self._new_leader_status(status)]

    def expire_barriers(self, now: float) -> list[BarrierDone]:
        late = [key for key, barrier in self._barriers.items() if now >= barrier.deadline]
        return [BarrierDone(self._barriers.pop(key).barrier_id, ok=False) for key in late]

    def _new_states(self, member: RaftMember[S]) -> list[Applied[S]]:
        """Return an `Applied` event for each version of the state that the node has not seen yet.

        The events are in order and include intermediate versions, which the replication of cache
        entries needs.
        """
        version = self._application.version
        founded = self._application.founded
        consensus = member.consensus
        events = []
        while consensus.passed:
            state = consensus.passed.popleft()
            if version(state) > version(self._state):
                self._state = state
                events.append(Applied(state))
        # The state is read after every tick, as a snapshot changes it without any call (H16). A
        # member that was opened anew replays its log: its states are skipped until it catches up.
        state = consensus.state
        last = self._state
        if state is not last and (
            version(state) >= version(last) or are_different_clusters(founded(state), founded(last))
        ):
            self._state = state
            events.append(Applied(state))
        return events

    def _new_leader_status(self, status: LeaderStatus) -> list[LeaderStatus]:
        last, self._leader_status = self._leader_status, status
        return [] if status == last else [status]

    def _new_counters(self, counters: RaftCounters) -> list[RaftCounters]:
        last, self._counters = self._counters, counters
        return [] if counters == last else [counters]

    # --- when a member ends -----------------------------------------------------------------------

    def on_closing(self, member: RaftMember[S]) -> list[RaftCounters]:
        self._closed_counters += member.counters()
        return self._new_counters(self._closed_counters)

    def on_failure(self, reason: str) -> list[ConsensusEvent[S]]:
        """Record that the member has failed, drop the proposals, and return the node's events.

        `Sick` is sent each time, because the node forgets it when it learns of new voters.
        """
        self.sick = reason
        self._proposals.clear()
        no_leader = LeaderStatus(None, is_leader=False, quorum=False, term=self._leader_status.term)
        return [Sick(reason), *self._new_leader_status(no_leader)]

    def next_pause_s(self, lasted_s: float) -> float:
        """Return the backoff before reopening a member that failed after ``lasted_s`` seconds."""
        if lasted_s > self._settings.heal_max_s:
            self._heal_pause_s = self._settings.heal_first_s
        pause_s = self._heal_pause_s
        self._heal_pause_s = min(2 * pause_s, self._settings.heal_max_s)
        return pause_s
