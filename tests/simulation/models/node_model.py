"""One node of the simulated cluster: the real cores, in the place of their threads' shells.

    shard thread:   `shard_seat`
    control thread: `control_seat`
    cold thread:    `cold_model`

Messages between threads wait briefly in a queue. In a stopped process (SIGSTOP) they all wait,
while its clock runs on. A crash loses all but the disk.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any

from tests.simulation.checkers.internals import watch_declines, watch_ledger, watch_reads
from tests.simulation.checkers.invariants import Checkers
from tiercluster.node.common.messages import ShardReport, StoreClosed, may_wait
from tiercluster.node.control.actions import StopRequested
from tiercluster.node.control.identity import Start, plan_start
from tiercluster.node.control.loop import ControlMessage
from tiercluster.node.settings import NodeSettings
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.store.parts.service import ChannelOffer
from tiercluster.node.workers.saved_map import PAUSE_S as SAVE_PAUSE_S
from tiercluster.tiermap import NO_STATE, MapState, NodeState
from tiercluster.tiermap.raft.events import ConsensusEvent

from .cold_model import ColdModel, Disk
from .consensus_model import Consensus
from .control_seat import ControlSeat
from .loop import Loop
from .network import Network
from .shard_seat import ShardSeat

TICK_S = 0.02  # how often each thread checks its timers
HOP_S = 0.0005  # between two threads of a process, on average
HEARD_S = 0.35  # of silence, after which a Raft worker thinks that another is gone
BUSY = 0.01  # probability that a thread is late by up to BUSY_S
BUSY_S = 0.15
MID_TURN = 0.5  # probability that a stopped process goes on in the middle of a turn
WALL = 1_700_000_000.0


class SimNode:
    """``name`` is the node's id; ``boot`` counts its processes."""

    def __init__(
        self,
        loop: Loop,
        network: Network,
        consensus: Consensus,
        checkers: Checkers,
        settings: NodeSettings,
        uses_wire: bool,
        slow_close_s: float = 0.0,
    ) -> None:
        self.name = settings.id
        self.settings = settings
        self.boot = 0
        self.direct_port = 0  # that it offers to clients
        self.channels = ""  # one of `plan.CHANNELS`
        self.has_hash_secret = False
        self.is_up = False
        self.is_running = False
        self.has_crashed = False  # its last process
        self.disk = Disk(evicted=checkers.excuses.evicted)
        self.disk.moves_piece = lambda: checkers.moves_piece(self)
        self.saved = NO_STATE  # beside the Raft files
        self.missed_changes = b""  # likewise
        self.damage = ""  # a file that cannot be read
        self._saved_at = 0.0
        self.refusal = ""  # with which the last process has ended
        self._loop = loop
        self._network = network
        self._consensus = consensus
        self._checkers = checkers
        self._uses_wire = uses_wire
        self._slow_close_s = slow_close_s
        self._offset = loop.uniform(10.0, 1000.0)
        self._rate = 1.0 + loop.uniform(-1e-4, 1e-4)
        self._wall_skew = loop.uniform(-0.05, 0.05)
        self.wall_error_s = 0.0
        self.reboots = 0  # of its machine
        self.before_start: Callable[[SimNode], None] = lambda node: None
        self._random = Random(repr(self._offset))
        self.core: ShardCore | None = None
        self.control: ControlSeat | None = None
        self.cold: ColdModel | None = None
        network.servers[settings.listen] = self

    # --- clocks ---------------------------------------------------------------------------------

    def clock(self) -> float:
        """Return the machine's monotonic time in seconds."""
        return self._offset + self._loop.now * self._rate

    def wall(self) -> float:
        return WALL + self._loop.now + self._wall_skew + self.wall_error_s

    def reboot(self, uptime_s: float) -> None:
        """Give the machine a new boot id and a new monotonic clock, between two processes."""
        self._loop.note(self.name, "is rebooted")
        self.reboots += 1
        self._offset = uptime_s - self._loop.now * self._rate

    # --- life -----------------------------------------------------------------------------------

    def start(self) -> None:
        """Start a new process on the same data directory. Raise ValueError if it refuses."""
        if self._network.servers[self.settings.listen] is not self:  # the port is in use
            return
        self.before_start(self)
        start = self.plan_start()
        self.saved = start.saved
        self.boot += 1
        self._loop.note(self.name, f"starts, process {self.boot}")
        self.is_up = self.is_running = True
        self._is_asked_to_stop = False
        process_id = self.process_id
        settings = start.settings
        now = self.clock()
        self._to_control: deque[ControlMessage] = deque()
        self._control_due = self._is_held_up = False
        self._control_at = 0.0
        self.core = ShardCore(settings, process_id, now)
        self.shard = ShardSeat(
            self.core, self, self._loop, self._network, self._checkers, self._uses_wire
        )
        self.cold = ColdModel(
            self._network,
            self,
            self.disk,
            self.bound(self.shard.cold_says),
            self._slow_close_s,
        )
        self.core.reports.direct_port = self.direct_port
        if self.channels:
            self.core.engine.parts.use_offer(ChannelOffer(1, process_id.encode()))
        watch_reads(self.core, lambda place: self._checkers.read(self, place))
        watch_declines(self.core, self._checkers.excuses.evicted)
        watch_ledger(
            self.core,
            lambda keys: self._checkers.waits_for_ledger(self, keys),
            lambda: self._checkers.excuses.wiped(self),
        )
        self.control = ControlSeat(start, self, self._consensus, self._loop)
        self.shard.loop.start(f"boot {self.reboots}", missed_changes=self.missed_changes)
        self._consensus.restarted(self.name, start.saved)
        self._loop.after(self._loop.uniform(0.0, TICK_S), self._tick, self.boot)
        self._loop.after(self._loop.uniform(0.0, TICK_S), self._control_tick, self.boot)

    def plan_start(self) -> Start:
        files = self._consensus.files_of(self.settings)
        found = replace(files, saved=self.saved, owner=self.name, damage=self.damage)
        return plan_start(self.settings, found)

    @property
    def process_id(self) -> str:
        """Names this process."""
        return f"{self.name}-{self.boot}"

    def bound(self, tell: Callable[[Any], None]) -> Callable[[Any], None]:
        """Wrap ``tell`` so that it drops messages once the current process has ended."""
        boot = self.boot
        return lambda message: tell(message) if self.boot == boot and self.is_up else None

    def move(self, place: str) -> None:
        """Run the node's next process at ``place``, which has the form "ZONE/HOST"."""
        zone, _, host = place.partition("/")
        self._loop.note(self.name, f"moves to {place}")
        self.settings = replace(self.settings, zone=zone, host=host)

    def listen_at(self, address: str) -> None:
        """Run the node's next process at this address, which no running process may have.

        If the address is that of another node that is down, the two nodes swap their addresses.
        """
        servers = self._network.servers
        old = self.settings.listen
        other = servers.get(address)
        del servers[old]
        if isinstance(other, SimNode):
            assert not other.is_up
            other._use_address(old)
        self._use_address(address)

    def _use_address(self, address: str) -> None:
        self._loop.note(self.name, f"gets the address {address}")
        self.settings = replace(self.settings, listen=address)
        self._network.servers[address] = self

    def crash(self) -> None:
        """Kill the process: memory and connections are lost, and the disk gets no marker."""
        if not self.is_up:
            return
        self._loop.note(self.name, "crashes")
        self._checkers.excuses.crashed(self)
        self.has_crashed = True
        self._end()

    def _end(self) -> None:
        assert self.cold is not None
        self.is_up = self.is_running = False
        self._checkers.excuses.look()
        self.cold.die()
        self.core = self.control = self.cold = None
        self._network.died(self)
        self._checkers.process_ended(self)

    def pause(self) -> None:
        """Freeze the process, as SIGSTOP does."""
        if self.is_up and self.is_running:
            self._loop.note(self.name, "is stopped by a signal")
            self.is_running = False
            self._stopped_at = self._loop.now
            self._network.look()

    def hold_up(self) -> bool:
        """Stall the process briefly; False if it is not running anyway."""
        if not (self.is_up and self.is_running):
            return False
        self.is_running = False
        self._stopped_at = self._loop.now
        self._is_held_up = True
        self._loop.after(HEARD_S, self._look_if_late, self._stopped_at)
        return True

    def _look_if_late(self, since: float) -> None:
        if self._is_held_up and self._stopped_at == since:
            self._network.look()

    @property
    def is_in_time(self) -> bool:
        """Whether the others' Raft workers hear this one before they give it up."""
        return self.is_running or (self._is_held_up and self._loop.now - self._stopped_at < HEARD_S)

    def thaw(self) -> None:
        """Resume all threads in no particular order, as SIGCONT does.

        The shard's thread may be in the middle of a turn.
        """
        if not self.is_up or self.is_running:
            return
        self._loop.note(self.name, "goes on")
        self.is_running = True
        self._is_held_up = False
        assert self.cold is not None
        self._control_due = False
        self.cold.resume()
        self.shard.resume(self._loop.now - self._stopped_at, self._random.random() < MID_TURN)
        self._wake_control()
        self._network.look()

    @property
    def is_stopping(self) -> bool:
        return self.is_up and self._is_asked_to_stop

    @property
    def serves_on(self) -> bool:
        """Whether it serves and nobody has asked it to stop."""
        member = self._consensus.state.map.member(self.name)
        is_on = self.is_up and not self._is_asked_to_stop
        return is_on and member is not None and member.serves

    def stop(self) -> None:
        """Begin a clean stop, as SIGTERM does."""
        if self.is_up and self.control is not None:
            self._loop.note(self.name, "is asked to stop")
            self._checkers.excuses.asked_to_stop(self)
            self._is_asked_to_stop = True
            self._loop.after(self.hop(), self._begin_stop, self.boot)

    def _begin_stop(self, boot: int) -> None:
        if self.boot != boot or not self.is_up:
            return
        if not self.is_running:  # the signal is pending, and is handled as soon as it runs again
            self._to_control.append(StopRequested())
            return
        assert self.control is not None
        self.control.loop.handle(StopRequested(), self.clock(), self.wall())
        if self.control.loop.finish is not None:
            self.ended()

    def ended(self) -> None:
        """End a process that has completed its clean stop."""
        self._loop.note(self.name, f"has stopped, marker {self.disk.marker}")
        assert self.control is not None
        self.refusal = self.control.loop.finish.refusal if self.control.loop.finish else ""
        self._save(self.clock())
        self.has_crashed = False
        self._end()

    # --- threads --------------------------------------------------------------------------------

    def hop(self) -> float:
        if self._loop.chance(BUSY):
            return self._loop.uniform(0.0, BUSY_S)
        return HOP_S * 2 * self._loop.random.random()

    def _tick(self, boot: int) -> None:
        if self.boot != boot or not self.is_up:
            return
        self._loop.after(TICK_S, self._tick, boot)
        if self.is_running and self.core is not None and self.clock() >= self.core.next_turn_at:
            self.shard.turn(ticks=True)

    def _control_tick(self, boot: int) -> None:
        if self.boot != boot or not self.is_up:
            return
        self._loop.after(TICK_S, self._control_tick, boot)
        if self.is_running and self.clock() >= self._control_at:
            self._control_turn(boot)

    def _wake_control(self) -> None:
        if not self._control_due:
            self._control_due = True
            self._loop.after(self.hop(), self._control_woken, self.boot)

    def _control_woken(self, boot: int) -> None:
        if self.boot == boot and self.is_running:
            self._control_due = False
            self._control_turn(boot)

    def _control_turn(self, boot: int) -> None:
        if self.control is None:
            return
        loop = self.control.loop
        now = self.clock()
        messages, self._to_control = self._to_control, deque()
        loop.turn(messages, now, self.wall())
        self._control_at = now + loop.pause_s(now)
        coordinator = self.control.coordinator
        if now >= self._saved_at + SAVE_PAUSE_S:
            self._save(now)
        self._is_asked_to_stop |= coordinator.is_stopping and coordinator.state.map.stop.ordered > 0
        if loop.finish is not None:
            self.ended()

    def _save(self, now: float) -> None:
        """Save the map as `node/workers/saved_map.py` does, but at once."""
        assert self.control is not None
        state = self.control.coordinator.state
        if state.map.members and state.map is not self.saved.map:
            self.saved = replace(state, outcomes=())
            self.damage = ""
            self._saved_at = now

    # --- incoming messages ----------------------------------------------------------------------

    def arrived(self, identity: bytes, message: Any) -> None:
        self.shard.arrived(identity, message)

    def shard_says(self, report: ShardReport) -> None:
        if isinstance(report, StoreClosed):
            self.missed_changes = report.missed_changes
            self._checkers.excuses.closed(self, report.lost)
        self._to_control.append(report)
        if not may_wait(report):
            self._wake_control()

    def on_consensus_event(self, event: ConsensusEvent[MapState]) -> None:
        """Queue an event from the Raft worker for the control worker."""
        if self.is_up:
            self._to_control.append(event)
            self._wake_control()

    # --- what the checkers ask --------------------------------------------------------------------

    @property
    def is_stable_member(self) -> bool:
        """Whether the newest map has this process as a member that is UP."""
        member = self._consensus.state.map.member(self.name)
        return member is not None and member.state is NodeState.UP

    @property
    def is_stable_process(self) -> bool:
        """Whether this process runs, and is the one that the newest map has as UP."""
        member = self._consensus.state.map.member(self.name)
        is_known = member is not None and member.process == self.process_id
        return self.is_up and is_known and self.is_stable_member

    @property
    def is_serving(self) -> bool:
        """Whether it answers for all keys that are its own by the newest map."""
        core: Any = self.core
        if core is None or core.view.map is not self._consensus.state.map:
            return False
        is_served, _ = core.serving_state(self.clock())
        return is_served and core._ownership.is_handoff_complete
