"""The thread that runs a node's control plane (`node/control/loop.py`), and its message queue."""

from __future__ import annotations

import logging
import os
import random
import select
import threading
import time
from collections.abc import Callable
from secrets import token_bytes
from typing import Any

import structlog

from tiercluster.common.clock import monotonic
from tiercluster.node.common.messages import ControlHung, ShardOrder, ShardReport, may_wait
from tiercluster.node.control.actions import Finish, Log, StopRequested
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.control.hang_watch import HangWatch
from tiercluster.node.control.loop import ControlLoop, ControlMessage
from tiercluster.node.control.map_source import Consensus
from tiercluster.node.control.room_check import RoomStage
from tiercluster.node.monitoring.node_view import NodeView
from tiercluster.node.monitoring.page.life import Life
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import NO_STATE, MapState, Member
from tiercluster.tiermap.raft import ConsensusEvent

from .inbox import Inbox

INBOX_LIMIT = 20_000

log = structlog.get_logger("tiercluster.control")


class ControlWorker:
    """The thread that runs the control plane: membership, failure detection and proposals.

    Args:
        settings: The node's settings.
        process_id: A string unique to this process.
        tell_shard: Enqueues an order for the shard, and returns False if there was no room.
        make_consensus: Creates the consensus, given the function that enqueues its events.
        ask_statuses: Starts to ask members for their statuses, without blocking.
        on_ready: Called once when the node is ready, in a thread of its own. It may block.
        on_end: Called once, from this thread, when it ends.
        saved: The map that the node starts with.
        save: Called with the newest map after each turn. It must not block.
    """

    def __init__(
        self,
        settings: NodeSettings,
        process_id: str,
        tell_shard: Callable[[ShardOrder], bool],
        make_consensus: Callable[[Callable[[ConsensusEvent[Any]], object]], Consensus],
        ask_statuses: Callable[[tuple[Member, ...]], None],
        on_ready: Callable[[], None],
        on_end: Callable[[], object],
        saved: MapState = NO_STATE,
        save: Callable[[MapState], None] = lambda _: None,
    ) -> None:
        """Create the thread that decides about membership and failures, without starting it."""
        self.inbox: Inbox[ControlMessage] = Inbox(INBOX_LIMIT)
        self.consensus = make_consensus(self.inbox.tell)  # the source of tier maps, such as Raft

        # Callbacks into the rest of the node.
        self.tell_shard = tell_shard
        self.ask_statuses = ask_statuses
        self._on_ready = on_ready
        self._on_end = on_end
        self._save = save  # stores the tier map, which the next start gets back as `saved`

        # The coordinator makes the decisions, and the loop carries them out.
        self._coordinator = Coordinator(
            settings=settings,
            process_id=process_id,
            new_id=_new_id,
            jitter=random.SystemRandom().random,
            now=monotonic(),
            saved=saved,
            hash_secret=token_bytes(16),
            room=RoomStage.DUE,  # The check for enough disk space is still to be done.
        )
        self._loop = ControlLoop(self._coordinator, self.consensus, self)
        self._view = self._coordinator.view()  # a snapshot for other threads to read

        # The shard's thread watches this one, and stops serving if this one hangs.
        self._last_iteration_at = self._shard_reported_at = monotonic()
        self._hang_watch = HangWatch(self._last_iteration_at)
        self._is_hung = False

        self._log = log.bind(node=settings.id)
        self._is_stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="control", daemon=True)

    # --- from any thread ------------------------------------------------------------------------

    def start(self) -> None:
        self._thread.start()

    def report(self, report: ShardReport) -> bool:
        """Queue a report from the shard; return False if the queue is full."""
        now = self._shard_reported_at = monotonic()
        is_hung = self._hang_watch.is_hung(self._last_iteration_at, now)
        if is_hung != self._is_hung:
            self._report_hang(is_hung)

        if may_wait(report):
            return self.inbox.tell_quietly(report)
        return self.inbox.tell(report)

    def _report_hang(self, is_hung: bool) -> None:
        """Tell the thread that serves requests that the control thread hangs, or runs again."""
        if not self.tell_shard(ControlHung(is_hung)):
            return  # The shard's inbox is full. The next check for a hang tries again.

        self._is_hung = is_hung
        if is_hung:
            self._log.critical(
                "control_thread_hangs",
                effect="this node has stopped serving, so that other nodes can take over its keys",
                remedy="if it does not resume, restart the node, and report this as a bug",
            )
        else:
            self._log.info("control_thread_resumed")

    def stop(self) -> None:
        """Begin a clean stop. The thread calls ``on_end`` when it has finished."""
        self._is_stopping.set()
        self.inbox.tell(StopRequested())

    def join(self, timeout_s: float) -> None:
        self._thread.join(timeout_s)

    @property
    def is_stopping(self) -> bool:
        return self._is_stopping.is_set()

    @property
    def weight(self) -> float:
        """The node's relative share of the keys, as it has joined. Valid once the node is ready."""
        return self._coordinator.weight

    def view(self) -> NodeView:
        """Return the snapshot of this node's state from the thread's last turn."""
        return self._view

    def life(self) -> Life:
        """Return the node's status line and when its threads last ran, for health checks."""
        return Life.of(
            self._view, self._last_iteration_at, self._shard_reported_at, self.is_stopping
        )

    def is_alive(self) -> bool:
        """Return whether both this thread and the shard have run recently."""
        return self.life().is_alive(monotonic())

    @property
    def finish(self) -> Finish:
        """Whether the node stopped cleanly, failed or was rejected. Valid once it has ended."""
        return self._loop.finish or Finish(ok=False)

    # --- the thread -----------------------------------------------------------------------------

    def _run(self) -> None:
        """Run the control loop, and report its end to the main thread even if it fails."""
        try:
            # Wait for messages or the next timer and handle them, until the node has finished.
            poll = select.poll()
            poll.register(self.inbox.fileno(), select.POLLIN)
            while self._loop.finish is None:
                timeout_s = self._loop.pause_s(monotonic())
                poll.poll(timeout_s * 1000)
                messages = self.inbox.drain()
                self._loop.turn(messages, monotonic(), time.time())

                # Publish the new state for the other threads.
                self._view = self._coordinator.view()
                self._last_iteration_at = monotonic()
                self._save(self._coordinator.state)
        except Exception:
            log.exception(
                "control_ended",
                effect="this node exits because of an internal error",
                remedy="start the node again, and report this as a bug",
            )
        finally:
            self.inbox.close()
            self._on_end()

    def become_ready(self) -> None:
        threading.Thread(target=self._on_ready, name="ready", daemon=True).start()

    def log(self, line: Log) -> None:
        """Write a log line for the control loop, which does no I/O itself."""
        level = logging.getLevelName(line.level.upper())
        self._log.log(level, line.event, **dict(line.facts))


def _new_id() -> str:
    return os.urandom(16).hex()
