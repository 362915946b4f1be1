"""The control worker: the thread that carries out the coordinator's decisions."""

from __future__ import annotations

import logging
import os
import random
import select
import threading
import time
from collections.abc import Callable
from typing import Any, assert_never

import structlog

from tiercluster.cluster.protocol.routing import prepare
from tiercluster.node.control.actions import (
    Action,
    AskBarrier,
    BecomeReady,
    ControlEvent,
    Finish,
    FollowFeed,
    LeaveFeed,
    Log,
    ProposeFrame,
    StopRequested,
    TellShard,
    UseVoters,
)
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.control.map_source import Consensus
from tiercluster.node.control.node_view import NodeView
from tiercluster.node.inbox import Inbox
from tiercluster.node.messages import CutOff, ShardOrder, ShardReport, UseKeys, UseMap, may_wait
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap.raft import ConsensusEvent, Stalled

from .supervisor import Life

INBOX_LIMIT = 20_000
LOOK_S = 0.02  # between two checks of a late Raft worker
STALLED_S = 1.0  # without a turn of the Raft worker's loop, which normally waits much less
LATE_LOOKS = 5
HUNG_S = 15.0  # a worker that is stuck for this long will not recover

log = structlog.get_logger("tiercluster.control")


class ControlWorker:
    """``tell_shard`` and the consensus only enqueue; they return False if the message was not
    taken. ``on_ready`` and ``on_end`` are called once, from this thread."""

    def __init__(
        self,
        settings: NodeSettings,
        token: str,
        tell_shard: Callable[[ShardOrder], bool],
        make_consensus: Callable[[Callable[[ConsensusEvent[Any]], object]], Consensus],
        on_ready: Callable[[], None],
        on_end: Callable[[], object],
    ) -> None:
        self.inbox: Inbox[ControlEvent | CutOff | UseKeys] = Inbox(INBOX_LIMIT)
        self.ended_well = False
        self.refusal = ""  # why the cluster rejects this node
        self._tell_shard = tell_shard
        self.consensus = make_consensus(self.inbox.tell)
        self._on_ready = on_ready
        self._on_end = on_end
        self._coordinator = Coordinator(
            settings, token, _new_id, random.SystemRandom().random, time.monotonic()
        )
        self._view = self._coordinator.view()
        self._log = log.bind(node=settings.id)
        self._is_stopping = threading.Event()
        self._is_finished = False
        self._turned_at = self._heard_at = time.monotonic()  # this worker; the shard
        self._late_looks = 0  # consecutive checks that found the Raft worker late
        self._thread = threading.Thread(target=self._run, name="control", daemon=True)

    # --- from any thread ------------------------------------------------------------------------

    def start(self) -> None:
        self._thread.start()

    def hear(self, report: ShardReport | CutOff) -> bool:
        """Take a report of the shard; False if there is no room."""
        self._heard_at = time.monotonic()
        if not isinstance(report, CutOff) and may_wait(report):
            return self.inbox.leave(report)
        return self.inbox.tell(report)

    def stop(self) -> None:
        """Begin a clean stop; `on_end` follows."""
        self._is_stopping.set()
        self.inbox.tell(StopRequested())

    def join(self, timeout_s: float) -> None:
        self._thread.join(timeout_s)

    @property
    def is_stopping(self) -> bool:
        return self._is_stopping.is_set()

    def view(self) -> NodeView:
        """The last published view of this node."""
        return self._view

    def life(self) -> Life:
        """The workers' liveness. The shard reports with every heartbeat, and stops first."""
        heard_at = self._turned_at if self.is_stopping else self._heard_at
        view = self._view
        state = "serving" if view.serving else f"serves no keys: {view.serving_reason}"
        status = f"stopping: {state}" if self.is_stopping else state
        return Life(min(self._turned_at, heard_at), f"{status} (map version {view.map.version})")

    def is_alive(self) -> bool:
        """Whether neither this worker nor the shard hangs."""
        return time.monotonic() - self.life().turned_at < HUNG_S

    # --- the thread -----------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._loop()
        except Exception:
            log.exception("control_ended")
        finally:
            self.inbox.close()
            self._on_end()

    def _loop(self) -> None:
        poll = select.poll()
        poll.register(self.inbox.fileno(), select.POLLIN)
        while not self._is_finished:
            poll.poll(self._pause_s() * 1000)
            self._turn()

    def _turn(self) -> None:
        """Read the clock only once. Pings wait in the inbox during a long turn, so a fresh reading
        would make all members seem silent. This way a long turn counts as our own stall."""
        events, now = self.inbox.drain(), time.monotonic()
        for event in events:
            self._handle(event, now)
        self._watch_raft_worker(now)
        self._carry_out(self._coordinator.tick(now, time.time()))
        self._view = self._coordinator.view()
        self._turned_at = time.monotonic()

    def _pause_s(self) -> float:
        return LOOK_S if self._late_looks else self._coordinator.pause_s(time.monotonic())

    def _watch_raft_worker(self, now: float) -> None:
        """The Raft worker hangs when its disk does, and cannot say so itself. One late check
        proves nothing: the whole process may have been stopped."""
        was_stalled = self._late_looks >= LATE_LOOKS
        is_late = self.consensus.stalled_s > STALLED_S
        self._late_looks = self._late_looks + 1 if is_late else 0
        if (is_stalled := self._late_looks >= LATE_LOOKS) != was_stalled:
            self._handle(Stalled(is_stalled), now)

    def _handle(self, event: ControlEvent | CutOff | UseKeys, now: float) -> None:
        match event:
            case CutOff(until):
                self.consensus.cut_off(until)
            case UseKeys(keys):
                self.consensus.use_keys(keys)
            case _:
                self._carry_out(self._coordinator.handle(event, now, time.time()))

    def _carry_out(self, actions: list[Action]) -> None:
        for action in actions:
            self._carry_out_one(action)

    def _carry_out_one(self, action: Action) -> None:
        match action:
            case TellShard(order):
                if isinstance(order, UseMap):
                    prepare(order.state.map)
                if not self._tell_shard(order):
                    self._coordinator.order_lost()
                    self._log.error("shard_inbox_full", order=type(order).__name__)
            case ProposeFrame(frame):
                # If it is not taken, it counts as lost: the coordinator proposes it again.
                self.consensus.propose(frame)
            case AskBarrier(token):
                self.consensus.barrier(token)
            case FollowFeed(state, first, anew):
                self.consensus.follow_feed(state, first, anew)
            case LeaveFeed():
                self.consensus.leave_feed()
            case UseVoters(state, is_ours):
                self.consensus.use_voters(state, is_ours)
            case BecomeReady():
                self._on_ready()
            case Finish(ok, refusal):
                self.ended_well, self.refusal = ok, refusal
                self._is_finished = True
            case Log(level, event, facts):
                self._log.log(logging.getLevelName(level.upper()), event, **dict(facts))
            case _:
                assert_never(action)


def _new_id() -> str:
    return os.urandom(16).hex()
