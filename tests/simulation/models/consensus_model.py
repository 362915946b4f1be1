"""Consensus as a total order of commands: Raft's guarantees and nothing more.

    proposed --reaches a leader with a majority--> committed --reaches each member--> applied there
        +-- lost, committed long after, or committed twice

A leader that loses its majority cannot commit; another is elected after a while. A member that was
away catches up late and in steps. The log outlives every process. It is the fast stand-in for the
Raft worker of `tiermap.raft`, whose own simulation is in `tests/simulation/raft`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from tiercluster.node.control.identity import DataFound
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    Barrier,
    Command,
    MapState,
    apply,
    decode_command,
    encode_command,
)
from tiercluster.tiermap.raft.events import Applied, BarrierDone, ConsensusEvent, LeaderStatus

from .loop import Loop
from .network import Network

USUAL_LAGS = 0.03
TICK_S = 0.08
ELECTION_S = (0.4, 0.9)
FALLBACK_S = 0.8  # without a leader's majority for so long: no quorum
BARRIER_S = 2.0
BARRIER_AGAIN_S = 0.3
COMMIT_S = (0.001, 0.008)
ETCD = "etcd"  # the name of its host
LATEST_S = 3.0  # that a proposal is committed after its leader lost its majority


class Voter(Protocol):
    """A member with its Raft worker thread."""

    name: str
    boot: int
    settings: NodeSettings

    @property
    def is_up(self) -> bool: ...

    @property
    def is_in_time(self) -> bool: ...  # it runs, or was held up for less than others wait

    def on_consensus_event(self, event: ConsensusEvent[MapState]) -> None: ...


@dataclass(slots=True)
class Seat:
    """The state that one member has applied."""

    voter: Voter
    applied: int = 0
    told: LeaderStatus | None = None
    heard_at: float = 0.0  # when a leader with a majority was last heard
    barriers: list[tuple[str, int]] = field(default_factory=list)  # committed: id and index
    waiting: dict[str, None] = field(default_factory=dict)  # ids not yet answered
    lags_until: float = 0.0


class Consensus:
    """``committed`` is called with each new state, at the moment of its commit."""

    fallback_s = FALLBACK_S

    def __init__(
        self, loop: Loop, network: Network, committed: Callable[[Command, MapState], None]
    ) -> None:
        self._loop = loop
        self._network = network
        self._committed = committed
        self.seats: dict[str, Seat] = {}
        self.log: list[Command] = []
        self.states: list[MapState] = [MapState()]  # states[k]: after k commands
        self.leader: str | None = None
        self.term = 0
        self._under_way: Counter[str] = Counter()  # command ids
        self._election_at = 0.0
        self.losses = 0.02  # of proposals on their way
        self.late = 0.3  # of those whose leader lost its majority: committed later all the same
        self.doubles = 0.05
        self.lags = USUAL_LAGS  # that a member is late with a command
        self.snapshots = 0.05  # that a lagging member learns only the newest state

    def seat(self, voter: Voter) -> None:
        self.seats[voter.name] = Seat(voter)

    def start(self) -> None:
        self._loop.after(self._loop.uniform(0.05, 0.3), self._tick)

    @property
    def state(self) -> MapState:
        """The newest committed."""
        return self.states[-1]

    # --- leadership -----------------------------------------------------------------------------

    def _is_running(self, name: str) -> bool:
        voter = self.seats[name].voter
        return voter.is_up and voter.is_in_time

    def _hears(self, source: str, target: str) -> bool:
        if source == target:
            return True
        return self._is_running(target) and not self._network.is_cut(source, target)

    def has_majority(self, name: str) -> bool:
        if not self._is_running(name):
            return False
        near = sum(self._hears(name, other) and self._hears(other, name) for other in self.seats)
        return 2 * near > len(self.seats)

    def _able(self) -> list[str]:
        """Return the members that may be elected."""
        return [name for name in self.seats if self.has_majority(name)]

    def depose(self) -> None:
        """Make the leader step down for no visible reason."""
        self.leader = None
        self._election_at = self._loop.now + self._loop.uniform(*ELECTION_S)

    def hold_up(self, name: str, for_s: float) -> None:
        """Stall this member's Raft worker for a while."""
        self.seats[name].lags_until = self._loop.now + for_s

    def _tick(self) -> None:
        loop = self._loop
        if self.leader is not None and not self.has_majority(self.leader):
            loop.note(self.leader, "has no majority any more")
            self.depose()
        if self.leader is None and loop.now >= self._election_at:
            able = self._able()
            if able:
                self.leader = loop.random.choice(able)
                self.term = self.term + 1
                loop.note(self.leader, f"leads, term {self.term}")
            self._election_at = loop.now + loop.uniform(*ELECTION_S)
        for seat in self.seats.values():
            self._stand(seat)
            self._sync(seat)
        loop.after(TICK_S, self._tick)

    def _hears_leader(self, seat: Seat) -> bool:
        return self.leader is not None and self._hears(self.leader, seat.voter.name)

    def _term_of(self, seat: Seat) -> int:
        return self.term

    def _stand(self, seat: Seat) -> None:
        voter = seat.voter
        leader = self.leader
        term = self._term_of(seat)
        if not self._is_running(voter.name):
            return
        if self._hears_leader(seat):
            seat.heard_at = self._loop.now
            status = LeaderStatus(leader, leader == voter.name, quorum=True, term=term)
        elif self._loop.now - seat.heard_at < self.fallback_s:
            return
        else:
            status = LeaderStatus(None, is_leader=False, quorum=False, term=term)
        if status != seat.told:
            seat.told = status
            voter.on_consensus_event(status)

    # --- proposals ------------------------------------------------------------------------------

    def propose(self, node: str, frame: bytes) -> None:
        """Propose a command. The outcome shows only in the applied state."""
        command = decode_command(frame)
        assert encode_command(command) == frame
        self._send(node, command, None)

    def barrier(self, node: str, barrier_id: str) -> None:
        """Start a barrier, which ends in `BarrierDone`."""
        seat = self.seats[node]
        boot = seat.voter.boot
        seat.waiting[barrier_id] = None
        self._try_barrier(seat, boot, barrier_id)
        self._loop.after(BARRIER_S, self._barrier_late, seat, boot, barrier_id)

    def _try_barrier(self, seat: Seat, boot: int, barrier_id: str) -> None:
        if seat.voter.boot != boot or barrier_id not in seat.waiting:
            return
        if self._is_running(seat.voter.name):
            name = seat.voter.name
            self._send(name, Barrier(id=f"barrier:{barrier_id}", by=name), barrier_id)
        self._loop.after(BARRIER_AGAIN_S, self._try_barrier, seat, boot, barrier_id)

    def _send(self, node: str, command: Command, barrier_id: str | None) -> None:
        leader = self.leader
        if leader is None or not self._hears(node, leader) or self._loop.chance(self.losses):
            self._loop.note(node, f"proposes in vain: {type(command).__name__}")
            return
        delay_s = 0.001 if leader == node else self._network.delay(node, leader)
        self._later(delay_s, self._arrive, node, command, barrier_id, self.term)

    def _later(
        self,
        delay_s: float,
        action: Callable[..., None],
        node: str,
        command: Command,
        *args: object,
    ) -> None:
        self._under_way[command.id] += 1
        self._loop.after(delay_s, action, node, command, *args)

    def _came(self, command: Command) -> None:
        self._under_way[command.id] -= 1

    def is_under_way(self, command_id: str) -> bool:
        """Return whether an already proposed copy of the command may still be committed."""
        return self._under_way[command_id] > 0

    def _arrive(self, node: str, command: Command, barrier_id: str | None, term: int) -> None:
        loop = self._loop
        self._came(command)
        if self.leader is None or self.term != term or not self.has_majority(self.leader):
            if loop.chance(self.late):
                self._later(loop.uniform(0.05, LATEST_S), self._commit_late, node, command)
            return
        self._later(loop.uniform(*COMMIT_S), self._commit, node, command, barrier_id)
        if loop.chance(self.doubles):
            self._later(loop.uniform(0.0, 1.0), self._commit_late, node, command)

    def _commit_late(self, node: str, command: Command) -> None:
        self._came(command)
        if self.leader is None or not self.has_majority(self.leader):
            self._later(0.5, self._commit_late, node, command)
        else:
            self._append(node, command, None)

    def _commit(self, node: str, command: Command, barrier_id: str | None) -> None:
        self._came(command)
        self._append(node, command, barrier_id)

    def _append(self, node: str, command: Command, barrier_id: str | None) -> None:
        if self.leader is None or not self.has_majority(self.leader):
            return
        before = self.state
        after = apply(before, command)
        self.log.append(command)
        self.states.append(after)
        self._committed(command, after)
        if barrier_id is not None:
            self.seats[node].barriers.append((barrier_id, len(self.log)))
        for seat in self.seats.values():
            if self._hears(self.leader, seat.voter.name):
                delay_s = self._network.delay(self.leader, seat.voter.name)
                if self._loop.chance(self.lags):
                    self.hold_up(seat.voter.name, self._loop.uniform(0.05, 0.8))
                self._loop.after(delay_s, self._sync, seat)

    # --- applying -------------------------------------------------------------------------------

    def _sync(self, seat: Seat) -> None:
        """Let a member catch up with the log, if it hears the leader."""
        is_late = self._loop.now < seat.lags_until
        if self._is_running(seat.voter.name) and not is_late and self._hears_leader(seat):
            self._catch_up(seat, len(self.log))

    def _catch_up(self, seat: Seat, last: int) -> None:
        """Deliver the first ``last`` commands to a member, possibly in several steps."""
        loop = self._loop
        if seat.applied < last:
            target = last
            if last - seat.applied > 1 and loop.chance(0.3):
                target = loop.random.randint(seat.applied + 1, last)
                loop.after(loop.uniform(0.001, 0.2), self._sync, seat)
            news = self.states[seat.applied + 1 : target + 1]
            before = self.states[seat.applied]
            seat.applied = target
            delivered = news[-1:] if loop.chance(self.snapshots) else news
            for state in delivered:
                if state is not before:
                    seat.voter.on_consensus_event(Applied(state))
                before = state
        while seat.barriers and seat.barriers[0][1] <= seat.applied:
            barrier_id, index = seat.barriers.pop(0)
            if barrier_id in seat.waiting:
                del seat.waiting[barrier_id]
                version = self.states[index].map.version
                seat.voter.on_consensus_event(BarrierDone(barrier_id, ok=True, version=version))

    def _barrier_late(self, seat: Seat, boot: int, barrier_id: str) -> None:
        if seat.voter.boot == boot and barrier_id in seat.waiting:
            del seat.waiting[barrier_id]
            seat.voter.on_consensus_event(BarrierDone(barrier_id, ok=False))

    def _on_disk(self, seat: Seat, saved: MapState) -> int:
        """Choose how many commands a new process recovers from its snapshot and journal."""
        return self._loop.random.randint(0, seat.applied)

    def restarted(self, name: str, saved: MapState) -> None:
        """Reset a member for a new process, which starts with the map ``saved``."""
        seat = self.seats[name]
        seat.applied = self._on_disk(seat, saved)
        seat.told = None
        seat.heard_at = self._loop.now
        seat.lags_until = 0.0
        seat.barriers = []
        seat.waiting = {}
        if seat.applied:
            seat.voter.on_consensus_event(Applied(self.states[seat.applied]))

    # --- voters, who never change here ------------------------------------------------------------

    def files_of(self, settings: NodeSettings) -> DataFound:
        """Return what the Raft files tell a new process of this node."""
        return DataFound(peers=settings.peers)

    def may_be_partitioned(self) -> list[str]:
        """Return the members that may be cut off from each other without harm.

        The leader is left out: a member that does not hear the leader follows another member,
        through a worker that is not simulated.
        """
        return [name for name in self.seats if name != self.leader]

    def why_not_fully_synced(self) -> str:
        """Return the reason why not all voters vote yet; empty if they do."""
        return ""

    def use_voters(self, name: str, state: MapState, process_id: str) -> None:
        """Record that the process ``process_id`` of this node has learned the voters."""

    def set_subscribed(self, name: str, is_subscribed: bool) -> None:
        """Set whether this node gets its maps from another member instead of its Raft worker."""

    # --- logs, which never hang here (see `stalled_logs`) -----------------------------------------

    def stalled_s(self, name: str) -> float:
        """Return for how long this member's Raft worker has waited for its disk."""
        return 0.0

    def heal_logs(self) -> None:
        """Let the disks of all Raft logs answer."""


class Etcd(Consensus):
    """The map on etcd: a separate host, and any node that reaches it can commit commands."""

    fallback_s = 3.0  # the longest until a node that does not reach it says so
    _down_until = 0.0

    @property
    def is_up(self) -> bool:
        return self._loop.now >= self._down_until

    def pause(self, for_s: float) -> None:
        self._down_until = self._loop.now + for_s

    def _able(self) -> list[str]:
        return [ETCD] if self.is_up else []

    def _is_running(self, name: str) -> bool:
        return self.is_up if name == ETCD else super()._is_running(name)

    def has_majority(self, name: str) -> bool:
        return name == ETCD and self.is_up

    def _hears(self, source: str, target: str) -> bool:
        """Return whether the link works both ways, as requests and answers need."""
        return super()._hears(source, target) and not self._network.is_cut(target, source)
