"""The thread that runs this node's member of the Raft group, which replicates the tier map.

Proposals and barriers come in from the control thread and wake the loop; results go out as events.
If the disk fails, or the member can no longer trust its state for another reason, the member is
closed, and a new one is opened after a pause. The node keeps running meanwhile. `RaftDriver` makes
the decisions.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from tiercluster.common.clock import monotonic
from tiercluster.tiermap.raft.consensus import Application, DigestError
from tiercluster.tiermap.raft.driver import RaftDriver
from tiercluster.tiermap.raft.events import ConsensusEvent, Sick
from tiercluster.tiermap.raft.files import JournalError
from tiercluster.tiermap.raft.member import RaftMember
from tiercluster.tiermap.raft.settings import RaftKeys, RaftSettings

from .raft_transport import ZmqWire

log = logging.getLogger(__name__)


class RaftWorker[S]:
    """The thread that runs this node's Raft member, and reopens the member after a failure.

    Args:
        settings: The member's id, addresses, directory and timeouts.
        application: The replicated state machine.
        deliver: Called with each event from the worker's thread. It must only enqueue.
        no_vote_yet: Why the node should get its maps from another member until this one may vote;
            empty if it may.
        prepare: Runs in the thread before anything else, and again while it raises `JournalError`.
    """

    def __init__(
        self,
        settings: RaftSettings,
        application: Application[S],
        deliver: Callable[[ConsensusEvent[Any]], None],
        no_vote_yet: str = "",
        prepare: Callable[[], None] | None = None,
    ) -> None:
        """Create the thread, without starting it. It passes its events to ``deliver``."""
        self.settings = settings
        self._application = application  # the state machine that Raft replicates
        self._deliver = deliver
        self._prepare = prepare  # runs in the thread, before the log is opened
        # The driver makes the decisions. `no_vote_yet` is the reason if this node may not vote yet.
        self._driver = RaftDriver(settings, application, time.time_ns(), no_vote_yet)

        # Other threads leave their requests here, for the worker's thread to pick up.
        self._lock = threading.Lock()  # guards the driver's queue of proposals
        self._barrier_ids: deque[str] = deque()  # requests to be told once this node has caught up
        self._stopping = threading.Event()
        self._new_keys: deque[RaftKeys] = deque(maxlen=1)  # only the newest keys matter
        self._addresses: tuple[tuple[str, str], ...] = ()  # (id, address) pairs of peers
        self._learner = ("", "")  # the id and address of a future voter, replaced together

        self._wire: ZmqWire | None = None  # the sockets, while they are open
        self._ticked_at = monotonic()  # lets a watchdog notice that the thread hangs
        self._thread = threading.Thread(
            target=self._run, name=f"raft-{settings.node_id}", daemon=True
        )

    # --- from any thread --------------------------------------------------------------------------

    def start(self) -> None:
        """Start the thread, after reporting it if the member cannot vote yet."""
        if self._driver.sick:
            self._deliver(Sick(self._driver.sick))
        self._thread.start()

    def propose(self, frame: bytes) -> bool:
        """Enqueue an encoded command.

        Returns:
            False if the inbox is full, the member has failed or stopped, or the frame is too large.
            True does not mean committed: check the applied state, and propose again if need be.
        """
        with self._lock:
            is_accepted = self._driver.propose(frame, monotonic())
        self._wake()
        return is_accepted

    def barrier(self, barrier_id: str) -> None:
        """Request a `BarrierDone` event for when this node has applied all earlier Raft commits.

        The event reports failure after ``barrier_timeout_s``.
        """
        self._barrier_ids.append(barrier_id)
        self._wake()

    def use_keys(self, keys: RaftKeys) -> None:
        """Use these keys from now on, for this member and its peers."""
        self._new_keys.append(keys)
        self._wake()

    def use_addresses(self, addresses: tuple[tuple[str, str], ...]) -> None:
        """Look for the peers also at these addresses, given by id."""
        self._addresses = addresses
        self._wake()

    def use_learner(self, node: str, address: str) -> None:
        """Answer the connection tests of a node that is about to become a voter; "" for none."""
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
    def has_vote(self) -> bool:
        return self._driver.has_vote

    @property
    def stalled_s(self) -> float:
        """For how long the loop has been busy with its current turn, for a watchdog."""
        busy_since = self._ticked_at
        wire = self._wire
        if wire is not None:  # Waiting for messages does not count as being busy.
            busy_since = max(busy_since, wire.idle_until)
        return max(monotonic() - busy_since, 0.0)

    def _wake(self) -> None:
        wire = self._wire
        if wire is not None:
            wire.wake()

    # --- the thread -------------------------------------------------------------------------------

    def _run(self) -> None:
        """Run a Raft member until stopped. After a failure, pause and open a new member."""
        while not self._stopping.is_set():
            started_at = monotonic()
            try:
                self.prepare()
                self._run_member()
            except DigestError as error:  # This member's state differs from the cluster's.
                self._on_failure(str(error))
                self._set_directory_aside()
            except JournalError as error:
                self._on_failure(str(error))
            except Exception as error:  # a bug: log it, stop voting, and try again
                log.critical(
                    "internal error in the Raft worker; please report this as a bug", exc_info=True
                )
                self._on_failure(f"internal error: {error!r}")

            uptime_s = monotonic() - started_at
            self._pause(self._driver.next_pause_s(uptime_s))

        # A barrier is a request to be told once this node has caught up. Fail all remaining ones,
        # so that nobody waits for them forever.
        self._submit_barriers()
        self._deliver_all(self._driver.expire_barriers(math.inf))

    def prepare(self) -> None:
        """Run the one-time setup function given to the constructor, unless it has succeeded."""
        if self._prepare is not None:
            self._prepare()
            self._prepare = None

    def _run_member(self) -> None:
        """Open a Raft member, and run it until the worker is stopped or the member raises."""
        self._apply_new_keys()
        member: RaftMember[S] = RaftMember(
            self.settings,
            self._application,
            self._open_wire,
            monotonic,
            session=time.time_ns(),  # lets the peers notice that this member has restarted
            was_sick=bool(self._driver.sick),  # whether it has been unable to vote until now
        )

        try:
            # The callback runs after entries are applied, and before the tick waits for messages.
            member.consensus.addOnTickCallback(lambda: self._publish_events(member))
            while not self._stopping.is_set():
                self._apply_new_keys()
                self._submit_proposals(member)

                # Give the transport the latest addresses of the peers and of a future voter.
                if self._wire is not None:
                    self._wire.use_addresses(self._addresses)
                    learner_id, learner_address = self._learner
                    member.links.learner = learner_id
                    self._wire.use_learner(learner_id, learner_address)

                member.tick(self._driver.wait_s)
                self._ticked_at = monotonic()
        finally:
            self._deliver_all(self._driver.on_closing(member))
            self._wire = None
            member.close()

    def _open_wire(self, settings: RaftSettings) -> ZmqWire:
        self._wire = ZmqWire(settings)
        return self._wire

    def _apply_new_keys(self) -> None:
        """Switch to the keys that another thread has passed to `use_keys`, if any."""
        while self._new_keys:
            keys = self._new_keys.popleft()
            self.settings = replace(self.settings, keys=keys)
            if self._wire is not None:
                self._wire.use_keys(keys)

    def _submit_proposals(self, member: RaftMember[S]) -> None:
        """Propose the queued commands and barriers, and fail the barriers that have timed out."""
        self._submit_barriers()
        with self._lock:
            entries = self._driver.due_entries(member.can_propose, monotonic())
        for entry in entries:
            member.propose(entry)
        self._deliver_all(self._driver.expire_barriers(monotonic()))

    def _submit_barriers(self) -> None:
        """Hand the barriers that other threads have requested to the driver."""
        while self._barrier_ids:
            self._driver.barrier(self._barrier_ids.popleft(), monotonic())

    def _publish_events(self, member: RaftMember[S]) -> None:
        """Deliver the events of the last Raft tick, and log if the member can vote again."""
        previous_problem = self._driver.sick
        events = self._driver.after_tick(member, monotonic())
        has_recovered = previous_problem and not self._driver.sick
        if has_recovered:
            log.warning("this node is voting again; the problem was: %s", previous_problem)
        self._deliver_all(events)

    def _on_failure(self, reason: str) -> None:
        """Report that the member has stopped voting. A repeated reason is not logged again."""
        is_new_reason = reason != self._driver.sick
        with self._lock:
            events = self._driver.on_failure(reason)
        if is_new_reason:
            log.error("this node has stopped voting, and will try to resume: %s", reason)
        self._deliver_all(events)

    def _set_directory_aside(self) -> None:
        """Rename the Raft directory after this member's state has diverged from the cluster's.

        It is kept as ``NAME.differs-TIME``, for an operator to examine.
        """
        directory = self.settings.directory
        try:
            directory.rename(directory.with_name(f"{directory.name}.differs-{time.time_ns()}"))
        except OSError as error:
            log.error(
                "%s disagrees with the other voters, and could not be renamed (%s): stop this "
                "node, move that directory elsewhere, and start the node again",
                directory,
                error,
            )

    def _pause(self, pause_s: float) -> None:
        """Sleep for ``pause_s`` or until stopped, and meanwhile fail the barriers that time out."""
        resume_at = monotonic() + pause_s
        self._ticked_at = resume_at  # A pause does not count as a stall.
        while not self._stopping.is_set() and monotonic() < resume_at:
            self._stopping.wait(min(self.settings.barrier_retry_s, pause_s))
            self._submit_barriers()
            self._deliver_all(self._driver.expire_barriers(monotonic()))

    def _deliver_all(self, events: Iterable[ConsensusEvent[S]]) -> None:
        for event in events:
            self._deliver(event)
