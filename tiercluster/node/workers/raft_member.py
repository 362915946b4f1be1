"""The Raft worker: one thread for the life of the process that runs this member's consensus.

Proposals and barriers come in through a bounded inbox and wake the loop; results go out as events.
If the disk fails, or the member can no longer trust its state for another reason, it leaves the
consensus (``Sick``), tries again with growing pauses, and reports when it is back (``Healed``). The
node runs on without it.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar

from tiercluster.tiermap import are_strangers
from tiercluster.tiermap.raft.consensus import Application, DigestError, HardenedSyncObj
from tiercluster.tiermap.raft.events import (
    Applied,
    BarrierDone,
    ConsensusEvent,
    Counted,
    Healed,
    LeaderStatus,
    Sick,
)
from tiercluster.tiermap.raft.files import JournalError
from tiercluster.tiermap.raft.member import RaftMember
from tiercluster.tiermap.raft.pysyncobj_setup import monotonic
from tiercluster.tiermap.raft.settings import MAX_FRAME_BYTES, RaftKeys, RaftSettings

from .raft_transport import ZmqWire

log = logging.getLogger(__name__)
S = TypeVar("S")

NOBODY = LeaderStatus(None, False, False, 0)
COUNTED_EACH_S = 1.0  # rate limit, so that a flood of messages does not flood our node


@dataclass(slots=True)
class _Barrier:
    """``key`` is committed to the log. Any attempt that is applied completes the barrier, as all
    were made after the barrier was requested."""

    token: str
    key: bytes
    deadline: float
    next_try: float


class RaftWorker(Generic[S]):
    """``deliver`` is called from the worker's thread and must only enqueue. ``no_vote_yet``: why
    the node should follow others until this member has its vote; empty if it has one. ``prepare``
    runs in that thread before anything else, and again while it raises JournalError."""

    def __init__(
        self,
        settings: RaftSettings,
        application: Application[S],
        deliver: Callable[[ConsensusEvent[Any]], None],
        no_vote_yet: str = "",
        prepare: Callable[[], None] | None = None,
    ) -> None:
        self._settings, self._application, self._deliver = settings, application, deliver
        self._prepare = prepare
        self._lock = threading.Lock()
        self._proposals: deque[tuple[float, bytes]] = deque()
        self._asked: deque[str] = deque()
        self._is_taking = not no_vote_yet
        self._stopping = threading.Event()
        self._new_keys: deque[RaftKeys] = deque(maxlen=1)  # the newest
        self._addresses: tuple[tuple[str, str], ...] = ()
        self._learner = ("", "")
        self._wire: ZmqWire | None = None
        self._cut_until = 0.0
        self._barriers: dict[bytes, _Barrier] = {}
        self._barrier_count = 0
        self._published: S = application.initial
        self._leader_status = NOBODY
        self._counted_before = Counted()  # the sum over the members closed so far
        self._counted: Counted | None = None  # the last one delivered
        self._count_at = 0.0
        self._sick: str | None = no_vote_yet or None
        self.has_vote = not no_vote_yet
        self._ticked_at = monotonic()
        self._thread = threading.Thread(
            target=self._run, name=f"raft-{settings.node_id}", daemon=True
        )

    # --- from any thread --------------------------------------------------------------------------

    def start(self) -> None:
        if self._sick:
            self._deliver(Sick(self._sick))
        self._thread.start()

    def propose(self, frame: bytes) -> bool:
        """Enqueue a command. False if it was refused (inbox full, member sick or stopped, frame too
        large). True does not mean committed: check the applied state, and propose again if need
        be."""
        if len(frame) > MAX_FRAME_BYTES:
            return False
        with self._lock:
            if not self._is_taking or len(self._proposals) >= self._settings.inbox_limit:
                return False
            self._proposals.append((monotonic(), frame))
        self._wake()
        return True

    def barrier(self, token: str) -> None:
        """Commit a no-op, then deliver BarrierDone; not ok after ``barrier_timeout_s``."""
        with self._lock:
            self._asked.append(token)
        self._wake()

    def cut_off(self, until: float) -> None:
        """Drop all messages until this monotonic time, for a game day."""
        self._cut_until = until

    def use_keys(self, keys: RaftKeys) -> None:
        """Use these keys from now on, for this member and its peers."""
        self._new_keys.append(keys)
        self._wake()

    def use_addresses(self, addresses: tuple[tuple[str, str], ...]) -> None:
        """Look for the peers also at these addresses, given by id."""
        self._addresses = addresses
        self._wake()

    def use_learner(self, node: str, address: str) -> None:
        """Answer the hellos of this node (learner.py); of none if it is ""."""
        self._learner = node, address
        self._wake()

    def stop(self, timeout_s: float = 2.0) -> None:
        """Leave the consensus and end the thread; waits for it for at most ``timeout_s``."""
        self._stopping.set()
        self._wake()
        self.join(timeout_s)

    def join(self, timeout_s: float | None = None) -> None:
        if self._thread.ident is not None:
            self._thread.join(timeout_s)

    def is_alive(self) -> bool:
        """Whether its thread runs, and may hold the port and the directory."""
        return self._thread.is_alive()

    @property
    def stalled_s(self) -> float:
        """Seconds since the last turn of the loop, for a watchdog."""
        return float(monotonic() - self._ticked_at)

    def _wake(self) -> None:
        wire = self._wire
        if wire is not None:
            wire.wake()

    # --- the thread -------------------------------------------------------------------------------

    def _run(self) -> None:
        pause_s = self._settings.heal_first_s
        while not self._stopping.is_set():
            started = monotonic()
            try:
                self._take_part()
            except DigestError as error:
                self._fall_sick(str(error))
                self._set_aside()
            except JournalError as error:
                self._fall_sick(str(error))
            except Exception as error:  # log it, stop voting, try again
                log.critical("the Raft worker failed", exc_info=True)
                self._fall_sick(f"internal error: {error!r}")
            if monotonic() - started > self._settings.heal_max_s:
                pause_s = self._settings.heal_first_s
            self._rest(pause_s)
            pause_s = min(2 * pause_s, self._settings.heal_max_s)
        self._take_barriers()
        self._expire_barriers(all_of_them=True)

    def _take_keys(self) -> None:
        while self._new_keys:
            keys = self._new_keys.popleft()
            self._settings = replace(self._settings, keys=keys)
            if self._wire is not None:
                self._wire.use_keys(keys)

    def _take_part(self) -> None:
        if self._prepare is not None:
            self._prepare()
            self._prepare = None
        self._take_keys()
        member: RaftMember[S] = RaftMember(
            self._settings,
            self._application,
            self._open_wire,
            monotonic,
            session=time.time_ns(),
            was_sick=self._sick is not None,
        )
        try:
            member.consensus.addOnTickCallback(lambda: self._publish(member))
            while not self._stopping.is_set():
                self._take_keys()
                self._submit(member)
                if self._wire is not None:
                    self._wire.cut_until = self._cut_until
                    self._wire.use_addresses(self._addresses)
                    member.links.learner, address = self._learner
                    self._wire.use_learner(member.links.learner, address)
                member.tick(self._settings.tick_s if self._barriers else self._settings.keep_warm_s)
                self._ticked_at = monotonic()
        finally:
            self._counted_before = self._count(member)
            self._publish_counted(self._counted_before)
            self._wire = None
            member.close()

    def _set_aside(self) -> None:
        """Move the directory with the diverged state aside, for an operator to examine."""
        directory = self._settings.directory
        try:
            directory.rename(directory.with_name(f"{directory.name}.differs-{time.time_ns()}"))
        except OSError as error:
            log.error("cannot set %s aside: %s", directory, error)

    def _open_wire(self, settings: RaftSettings) -> ZmqWire:
        self._wire = ZmqWire(settings)
        return self._wire

    def _rest(self, pause_s: float) -> None:
        end = monotonic() + pause_s
        while not self._stopping.is_set() and monotonic() < end:
            self._stopping.wait(min(self._settings.barrier_retry_s, pause_s))
            self._ticked_at = monotonic()
            self._take_barriers()
            self._expire_barriers()

    # --- in ---------------------------------------------------------------------------------------

    def _submit(self, member: RaftMember[S]) -> None:
        self._take_barriers()
        if member.can_propose:
            with self._lock:
                taken, self._proposals = self._proposals, deque()
            for _, frame in taken:
                member.propose(frame)
            self._try_barriers(member)
        else:
            self._drop_old_proposals()
        self._expire_barriers()

    def _drop_old_proposals(self) -> None:
        oldest = monotonic() - self._settings.proposal_ttl_s
        with self._lock:
            while self._proposals and self._proposals[0][0] < oldest:
                self._proposals.popleft()

    def _take_barriers(self) -> None:
        with self._lock:
            asked, self._asked = self._asked, deque()
        now = monotonic()
        for token in asked:
            self._barrier_count += 1
            key = f"{self._settings.node_id}/{time.time_ns()}/{self._barrier_count}".encode()
            deadline = now + self._settings.barrier_timeout_s
            self._barriers[key] = _Barrier(token, key, deadline, now)

    def _try_barriers(self, member: RaftMember[S]) -> None:
        now = monotonic()
        for barrier in self._barriers.values():
            if now >= barrier.next_try:
                barrier.next_try = now + self._settings.barrier_retry_s
                member.propose_barrier(barrier.key)

    def _expire_barriers(self, all_of_them: bool = False) -> None:
        now = monotonic()
        for key, barrier in list(self._barriers.items()):
            if all_of_them or now >= barrier.deadline:
                del self._barriers[key]
                self._deliver(BarrierDone(barrier.token, ok=False))

    # --- out --------------------------------------------------------------------------------------

    def _publish(self, member: RaftMember[S]) -> None:
        """Called after entries were applied and before the loop waits."""
        self.has_vote = member.admission.may_vote
        if self._sick is not None and self.has_vote:
            self._recover()
        self._publish_states(member.consensus)
        applied, member.consensus.barriers = member.consensus.barriers, []
        for key in applied:
            if barrier := self._barriers.pop(key, None):
                self._deliver(BarrierDone(barrier.token, ok=True))
        if monotonic() >= self._count_at:
            self._count_at = monotonic() + COUNTED_EACH_S
            self._publish_counted(self._count(member))
        consensus = member.consensus
        self._publish_leader_status(
            LeaderStatus(
                consensus.leader_id,
                consensus.is_leader,
                consensus.has_quorum(monotonic()),
                consensus.raftCurrentTerm,
            )
        )

    def _publish_states(self, consensus: HardenedSyncObj[S]) -> None:
        """Deliver every version, in order: a node's replication state depends on each of them."""
        version = self._application.version
        while consensus.passed:
            state = consensus.passed.popleft()
            if version(state) > version(self._published):
                self._publish_state(state)
        self._publish_state(consensus.state)

    def _publish_state(self, state: S) -> None:
        """Deliver a state, however it was reached (H16). After a restart of the member it may be
        older than the last one delivered, and is skipped."""
        version, founded, last = (
            self._application.version,
            self._application.founded,
            self._published,
        )
        if state is last:
            return
        if are_strangers(founded(state), founded(last)) or version(state) >= version(last):
            self._published = state
            self._deliver(Applied(state))

    def _publish_leader_status(self, leader_status: LeaderStatus) -> None:
        if leader_status != self._leader_status:
            self._leader_status = leader_status
            self._deliver(leader_status)

    def _count(self, member: RaftMember[S]) -> Counted:
        consensus, wire = member.consensus, self._wire
        return self._counted_before + Counted(
            wire.denied if wire is not None else 0,
            member.links.refused,
            consensus.digests.mismatches,
            consensus.failed_frames,
            self._settings.group,
            tuple(sorted((self._settings.node_id, *dict(self._settings.peers)))),
        )

    def _publish_counted(self, counted: Counted) -> None:
        if counted != self._counted:
            self._counted = counted
            self._deliver(counted)

    # --- sick and healed --------------------------------------------------------------------------

    def _fall_sick(self, reason: str) -> None:
        with self._lock:
            self._is_taking = False
            self._proposals.clear()
        if reason != self._sick:
            log.error("out of voting: %s", reason)
            self._sick = reason
        self._deliver(Sick(reason))  # each time: the node forgets it when it learns of the voters
        self._publish_leader_status(LeaderStatus(None, False, False, self._leader_status.term))

    def _recover(self) -> None:
        log.warning("voting again; the problem was: %s", self._sick)
        self._sick = None
        with self._lock:
            self._is_taking = True
        self._deliver(Healed())
