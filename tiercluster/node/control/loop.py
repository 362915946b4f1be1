"""Runs the control thread's event loop: passes events to the coordinator, and does what it says.

Pure; `node/workers/control.py` has the thread, and the simulated worlds run the same turns.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol, assert_never

from tiercluster.cluster.protocol.routing import prepare
from tiercluster.node.common.messages import ShardOrder, UseKeys, UseMap
from tiercluster.tiermap import Member
from tiercluster.tiermap.raft import Stalled

from .actions import (
    Action,
    AskBarrier,
    AskStatuses,
    BecomeReady,
    ControlEvent,
    Finish,
    Log,
    ProposeFrame,
    SubscribeToPeer,
    Suspect,
    TellShard,
    Unsubscribe,
    UseVoters,
    log,
)
from .coordinator import Coordinator
from .map_source import Consensus

STALLED_S = 1.0  # for one turn of the Raft worker's loop, not counting its wait for messages
# The same while a member has a newer map. This node's lease then ends, unless it gets that map.
STALLED_BEHIND_S = 0.15
CHECKS_UNTIL_STALLED = 5  # in a row, until the Raft worker counts as stalled
# The time between two of those checks.
RECHECK_S = 0.02

ControlMessage = ControlEvent | UseKeys


class ControlShell(Protocol):
    """The I/O that the loop needs besides the consensus, from a thread or from the simulation."""

    def tell_shard(self, order: ShardOrder) -> bool:
        """Enqueue an order without blocking; False if the shard's inbox is full."""

    def ask_statuses(self, members: tuple[Member, ...], /) -> None:
        """Query the members' statuses in the background; a `StatusesHeard` event follows."""

    def become_ready(self) -> None: ...

    def log(self, line: Log) -> None: ...


class ControlLoop:
    """Feeds messages to the coordinator, and carries out the actions that it returns.

    Attributes:
        finish: None until the coordinator decides that the process ends.
    """

    def __init__(self, coordinator: Coordinator, consensus: Consensus, shell: ControlShell) -> None:
        self._coordinator = coordinator
        self._consensus = consensus
        self._shell = shell
        self._failed_checks_in_a_row = 0
        self.finish: Finish | None = None

    def pause_s(self, now: float) -> float:
        """Return the seconds until the next turn, if no message arrives."""
        if self._failed_checks_in_a_row > 0:
            return RECHECK_S
        return self._coordinator.pause_s(now)

    def turn(self, messages: Iterable[ControlMessage], now: float, wall: float) -> None:
        """Handle a batch of messages, and then run the coordinator's periodic checks.

        Args:
            messages: The batch from the inbox; may be empty.
            now: When the batch left the inbox, in monotonic seconds.
            wall: The same time, in seconds since the epoch.
        """
        for message in messages:
            self.handle(message, now, wall)
        self._check_raft_worker(now, wall)

        # Reuse `now`. If we read the clock again:
        # 1. Handling the messages is slow, and newer pings pile up in the inbox.
        # 2. The tick sees a late time and only old pings, so all members seem silent.
        # This way, the next turn counts the delay as this node's own stall.
        actions = self._coordinator.tick(now, wall)
        self._carry_out(actions)

    def handle(self, message: ControlMessage, now: float, wall: float) -> None:
        """Pass a message to the coordinator, or to the consensus if it is about connections."""
        match message:
            case UseKeys(keys):
                self._consensus.use_keys(keys)
            case _:
                self._carry_out(self._coordinator.handle(message, now, wall))

    def _check_raft_worker(self, now: float, wall: float) -> None:
        """Tell the coordinator when the Raft thread begins to hang, and when it runs again.

        That thread hangs when its disk does, and cannot report that itself. One failed check proves
        nothing, because the entire process may just have been paused.
        """
        was_stalled = self._failed_checks_in_a_row >= CHECKS_UNTIL_STALLED

        # Be less patient after a failed check, or if another member already has a newer map.
        is_urgent = self._failed_checks_in_a_row > 0 or self._coordinator.is_behind
        limit_s = STALLED_BEHIND_S if is_urgent else STALLED_S
        if self._consensus.stalled_s > limit_s:
            self._failed_checks_in_a_row += 1
        else:
            self._failed_checks_in_a_row = 0

        is_stalled = self._failed_checks_in_a_row >= CHECKS_UNTIL_STALLED
        if is_stalled != was_stalled:
            self.handle(Stalled(is_stalled), now, wall)

    def _carry_out(self, actions: list[Action]) -> None:
        """Perform the coordinator's actions in order, through the consensus and the shell."""
        for action in actions:
            match action:
                case TellShard(order):
                    self._tell_shard(order)
                case ProposeFrame(frame):
                    # A full queue may drop the command. The coordinator then proposes it again.
                    self._consensus.propose(frame)
                case AskBarrier(barrier_id):
                    self._consensus.barrier(barrier_id)
                case AskStatuses(members):
                    self._shell.ask_statuses(members)
                case SubscribeToPeer(state, first, replaces_current):
                    self._consensus.subscribe_to_peer(state, first, replaces_current)
                case Unsubscribe():
                    self._consensus.unsubscribe()
                case Suspect(node):
                    self._consensus.suspect(node)
                case UseVoters(state, is_forced_by_us):
                    self._consensus.use_voters(state, is_forced_by_us)
                case BecomeReady():
                    self._shell.become_ready()
                case Finish():
                    self.finish = action
                case Log():
                    self._shell.log(action)
                case _:
                    assert_never(action)

    def _tell_shard(self, order: ShardOrder) -> None:
        """Send an order to the shard. If its inbox is full, have the essential orders resent."""
        if isinstance(order, UseMap):
            # Compute the map's routing tables in this thread, where no request has to wait for it.
            prepare(order.state.map)

        was_delivered = self._shell.tell_shard(order)
        if not was_delivered:
            self._coordinator.resend_essential_orders()
            line = log(
                "error",
                "shard_inbox_full",
                order=type(order).__name__,
                effect="the thread that serves requests is not keeping up",
                remedy="check whether the machine is short of CPU or memory",
            )
            self._shell.log(line)
