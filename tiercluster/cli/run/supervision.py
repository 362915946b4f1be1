"""Decides when a machine's supervisor starts, stops and removes its shards. It does no I/O.

    WAITING --its time has come--> STARTING --ready--> SERVING --asked to stop--> STOPPING --> GONE
       ^------it died, or hung: again after a back-off----+--------+ it was removed -----------^

When --shards changes, each step follows from the current tier map, so an interrupted change resumes
in the next run. A higher number adds new shards, and a lower number leaves some shards over:

    new         starts when the others are ready and, if it was once removed, it is restored
    left over   starts with the least weight --the keys have moved--> stops --it has handed over-->
                is removed --LEFT--> its directories are deleted

Until all keys are where they belong, each node may use the disk size of the whole machine.
This is called a loan. If the shards have not changed, each loan ends separately, so that a shard
which stays down does not hold up the others.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto
from signal import SIGKILL, SIGTERM

from tiercluster.cli.exit_codes import Code
from tiercluster.node.control.actions import Log, log
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.machine_http import MachineView
from tiercluster.node.workers.member import ALIVE, VOTER, WEIGHT, Exit
from tiercluster.tiermap import MAX_VOTERS, MIN_WEIGHT, AdminState, Member, NodeState, TierMap

from .children import Ended, Ready, Said, StopRequested, how_it_ended
from .layout import Layout, Record, local_address

FIRST_PAUSE_S = 0.5  # before a restart; the pause doubles with each further restart
MAX_PAUSE_S = 30.0
STEADY_S = 60.0  # a process that has lived so long is restarted as if for the first time
REMIND_S = 30.0  # between two log lines about a change that waits, or about a lack of answers
HUNG_CHECKS = 6  # unanswered health checks in a row, after which a process is killed
LOADING_CHECKS = 18  # health checks that a new process may skip, until its first sign of life

# --- events, beside those of `children` -----------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MapSeen:
    """The supervisor has fetched the current tier map."""

    tier_map: TierMap


@dataclass(frozen=True, slots=True)
class AskingFailed:
    """The supervisor could not fetch the tier map, or could not get a change of it committed."""

    why: str


@dataclass(frozen=True, slots=True)
class CheckDue:
    """It is time for the next health check."""


@dataclass(frozen=True, slots=True)
class Deleted:
    """The supervisor has finished deleting the directories of the shard with this number."""

    number: int


# --- actions --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Spawn:
    """Start a shard's process with these settings.

    While keys move between shards, its cold tier may grow to ``lent_bytes``, the size configured
    for the whole machine. `EndLoan` ends that allowance.
    """

    settings: NodeSettings
    lent_bytes: int


@dataclass(frozen=True, slots=True)
class Signal:
    """Send a Unix signal to a shard's process."""

    node: str
    number: int


@dataclass(frozen=True, slots=True)
class AskIfAlive:
    """Send a health check to a shard's process."""

    node: str


@dataclass(frozen=True, slots=True)
class EndLoan:
    """Limit a shard's cold tier to its own size again, once keys have moved between the shards.

    During the move, the tier was allowed to grow to the size configured for the whole machine.
    """

    node: str


@dataclass(frozen=True, slots=True)
class Remove:
    """Propose to remove a retired shard from the tier map."""

    node: str
    force: bool = False


@dataclass(frozen=True, slots=True)
class TakeBack:
    """Propose to restore a shard that was removed earlier, so that it can rejoin."""

    node: str


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete the directories of the removed shard with this number."""

    number: int


@dataclass(frozen=True, slots=True)
class Save:
    """Write the record of the shards to disk, for the next run."""

    record: Record


@dataclass(frozen=True, slots=True)
class Announce:
    """Report that all shards are serving, and whether the first shard is a voter."""

    is_voter: bool


Action = Spawn | Signal | AskIfAlive | EndLoan | Remove | TakeBack | Delete | Save | Announce | Log


class _State(Enum):
    WAITING = auto()
    STARTING = auto()
    SERVING = auto()
    STOPPING = auto()
    GONE = auto()


_RUNNING = _State.STARTING, _State.SERVING, _State.STOPPING


@dataclass(slots=True)
class _Process:
    """The process of one shard, through all its restarts.

    Attributes:
        is_left_over: Whether the shard is to be retired, because --shards was lowered.
        due: When to start the process next; infinite until `_admit` lets a new shard start.
        starts: How often the process has been started.
        pause_s: The back-off before the latest restart.
        unanswered: Health checks in a row without an answer. Negative while Python is loading, and
            None while the process is not checked.
        http: The address of the running process's HTTP port, once known.
        error: The last error that the process has printed since its start.
        is_kept: Whether the shard has joined the cluster, so that a removal must be an operator's
            wish, and is not undone.
        has_loan: Whether the shard may still use the disk size of the whole machine.
        has_served: Whether the shard has been ready at least once.
        has_left: Whether the tier map shows this left-over shard as removed.
    """

    number: int
    settings: NodeSettings
    is_left_over: bool
    due: float
    state: _State = _State.WAITING
    starts: int = 0
    started_at: float = 0.0
    pause_s: float = 0.0
    unanswered: int | None = None
    http: str = ""
    error: str = ""
    is_kept: bool = False
    has_loan: bool = False
    has_served: bool = False
    has_left: bool = False
    is_voter: bool = False

    @property
    def node(self) -> str:
        return self.settings.id


class Supervision:
    """The state machine that supervises a machine's shards: events go in, and actions come out.

    All times are in monotonic seconds.

    Attributes:
        is_stopping: Whether the shutdown has begun. No process is started after that.
        code: The exit code of `start`.
        error: The message of the first fatal error; empty if there was none.
    """

    def __init__(self, layout: Layout, now: float) -> None:
        self._layout = layout
        self._record = layout.record
        old = {0, *layout.before.disks}
        self._processes = {
            settings.id: _Process(n, settings, n >= layout.count, now if n in old else math.inf)
            for n, settings in layout.nodes.items()
        }
        for process in self._processes.values():
            process.is_kept = process.number < layout.record.kept
        self._is_ready = False  # whether `Announce` has been sent
        self._is_stable = False  # whether all keys have moved, and no shard is left over
        self.is_stopping = False
        self._remind_at = now + REMIND_S
        self._warn_at = now
        before = layout.before
        self._is_as_before = before == layout.record and before.kept == len(layout.nodes)
        self.code = Code.DONE
        self.error = ""

    @property
    def is_over(self) -> bool:
        return all(process.state is _State.GONE for process in self._processes.values())

    @property
    def is_changing(self) -> bool:
        """Whether shards are still joining or leaving, so the tier map must be polled often."""
        processes = self._processes.values()
        is_waiting = any(p.has_loan or (p.is_left_over and not p.has_left) for p in processes)
        return not self.is_stopping and (is_waiting or not self._is_stable)

    @property
    def due(self) -> float:
        """The monotonic time at which to start the next shard process; infinite if none is due."""
        waiting = (p.due for p in self._processes.values() if p.state is _State.WAITING)
        return min(waiting, default=math.inf)

    @property
    def seeds(self) -> tuple[str, ...]:
        """The addresses of the serving shards, from which the tier map can be fetched."""
        serving = [p for p in self._processes.values() if p.state is _State.SERVING]
        return tuple(local_address(process.settings) for process in serving)

    def view(self) -> MachineView:
        processes = [process for process in self._processes.values() if not process.has_left]
        restarts = {process.node: max(0, process.starts - 1) for process in processes}
        ports = {process.node: process.http for process in processes}
        return MachineView(ports, restarts, self._is_ready)

    def handle(self, event: object, now: float) -> list[Action]:
        """Apply an event, or None if only time has passed, and return the actions to carry out."""
        actions: list[Action] = []
        match event:
            case Said(node, "http", address):
                self._processes[node].http = address
            case Said(node, word) if word == ALIVE:
                self._processes[node].unanswered = 0
            case Said(node, word, text) if word == WEIGHT:
                self._adopt_weight(self._processes[node], float(text))
            case Said(node, "error", text):
                self._processes[node].error = text
            case Ready(node, text) if self._processes[node].state is _State.STARTING:
                self._processes[node].state = _State.SERVING
                self._processes[node].has_served = True
                self._processes[node].is_voter = text == VOTER
            case Ended(node, code):
                actions += self._ended(self._processes[node], code, now)
            case CheckDue():
                actions += self._check()
            case MapSeen(tier_map) if not self.is_stopping:
                actions += self._map_seen(tier_map, now)
            case AskingFailed(why) if not self.is_stopping and now >= self._warn_at:
                self._warn_at = now + REMIND_S
                actions.append(log("warning", "supervisor_got_no_answer", why=why))
            case Deleted(number):
                disks = {n: disk for n, disk in self._record.disks.items() if n != number}
                actions += self._save(replace(self._record, disks=disks))
            case StopRequested():
                actions += self._stop()
        return actions if self.is_stopping else actions + self._start_due(now) + self._announce()

    # --- processes ------------------------------------------------------------------------------

    def _start_due(self, now: float) -> list[Action]:
        processes = self._processes.values()
        return [
            self._start(p, now) for p in processes if p.state is _State.WAITING and p.due <= now
        ]

    def _start(self, process: _Process, now: float) -> Spawn:
        process.state = _State.STARTING
        process.started_at = now
        process.starts = process.starts + 1
        process.error = ""
        process.has_loan = True
        process.unanswered = -LOADING_CHECKS
        settings = process.settings
        if process.number and not settings.map:
            settings = replace(settings, join=self._join_of(process))
        return Spawn(settings, self._layout.settings.cold.capacity_bytes)

    def _adopt_weight(self, process: _Process, weight: float) -> None:
        """Accept the weight that a shard reports, and scale the unstarted shards to match.

        The weight determines a shard's share of the keys. A restarted shard may keep the weight
        from an earlier run instead of the configured weight, and new shards must stay in proportion
        to it.
        """
        if weight == process.settings.weight:
            return
        process.settings = replace(process.settings, weight=weight)
        for new in self._wanted():
            if not new.starts:
                share = weight * process.settings.shares / new.settings.shares
                new.settings = replace(new.settings, weight=share)

    def _join_of(self, process: _Process) -> str:
        """Return the comma-separated addresses through which a shard joins the cluster.

        The machine's first shard is preferred while it runs and votes. Otherwise the voters on
        other machines come first.
        """
        machine = self._layout.settings
        first = self._processes[machine.id]
        own = process.settings.join
        others = [
            a for a in (*self._record.seeds, *machine.join.split(",")) if a != machine.address
        ]
        is_best = machine.has_vote and first.state in (_State.STARTING, _State.SERVING)
        in_order = [own, *others] if is_best else [*others, own]
        return ",".join(filter(None, dict.fromkeys(in_order)))

    def _ended(self, process: _Process, code: int, now: float) -> list[Action]:
        was = process.state
        process.state = _State.GONE
        process.http = ""
        process.has_loan = False
        why = process.error or f"{process.node} {how_it_ended(code)}"
        process.unanswered = None
        if self.is_stopping:
            if code not in (Exit.DONE, Exit.TERMINATED, Exit.DISMISSED, -SIGTERM):
                self._fail(Code.FAILED, why)
            return []
        if process.has_left:
            return [Delete(process.number)]
        if code == Exit.DONE:  # its cluster was stopped
            return self._stop()
        if code in (Exit.WRONG_SETTINGS, Exit.CANNOT_START) and process.starts == 1:
            self._fail(Code.USAGE if code == Exit.WRONG_SETTINGS else Code.FAILED, why)
            return self._stop()
        if code == Exit.DISMISSED and process.is_kept:
            return self._dismissed(process, why)
        is_steady = now - process.started_at >= STEADY_S
        pause_s = FIRST_PAUSE_S if is_steady else max(FIRST_PAUSE_S, 2 * process.pause_s)
        process.pause_s = min(pause_s, MAX_PAUSE_S)
        if was is _State.STOPPING and code == Exit.TERMINATED:
            process.pause_s = MAX_PAUSE_S  # it is needed again only if it has not handed over
        process.state = _State.WAITING
        process.due = now + process.pause_s
        if was is _State.STOPPING:
            return []
        return [log("error", "shard_died", shard=process.node, why=why, restart_s=process.pause_s)]

    def _dismissed(self, process: _Process, why: str) -> list[Action]:
        actions: list[Action] = [log("error", "shard_dismissed", shard=process.node, why=why)]
        kept = (p for p in self._processes.values() if p.is_kept)
        if all(other.state is _State.GONE for other in kept):
            self._fail(Code.FAILED, why)
            actions += self._stop()
        return actions

    def _fail(self, code: Code, error: str) -> None:
        if not self.error:
            self.code = code
            self.error = error

    def _stop(self) -> list[Action]:
        self.is_stopping = True
        actions: list[Action] = []
        for process in self._processes.values():
            if process.state in _RUNNING:
                actions.append(Signal(process.node, SIGTERM))
            process.state = _State.STOPPING if process.state in _RUNNING else _State.GONE
        return actions + self._forget_unstarted()

    def _forget_unstarted(self) -> list[Action]:
        """Remove new shards that never started from the saved record.

        Otherwise a later run with fewer shards would start them, only to retire them.
        """
        unstarted = {p.number for p in self._processes.values() if p.due == math.inf}
        disks = {n: disk for n, disk in self._record.disks.items() if n not in unstarted}
        return self._save(replace(self._record, disks=disks))

    def _check(self) -> list[Action]:
        """Send a round of health checks, and kill the processes that have missed too many.

        This counts checks rather than seconds, because the whole machine may have been paused.
        """
        actions: list[Action] = []
        for node, process in self._processes.items():
            if process.unanswered is None:
                continue
            if process.unanswered < HUNG_CHECKS:
                process.unanswered += 1
                actions += [AskIfAlive(node)] if process.unanswered > 0 else []
            else:
                process.unanswered = None
                actions += [log("error", "shard_hangs", shard=node), Signal(node, SIGKILL)]
        return actions

    def _wanted(self) -> list[_Process]:
        return [
            p for p in self._processes.values() if not (p.is_left_over or p.state is _State.GONE)
        ]

    def _announce(self) -> list[Action]:
        if self._is_ready or any(p.state is not _State.SERVING for p in self._wanted()):
            return []
        self._is_ready = True
        return [Announce(self._processes[self._layout.settings.id].is_voter)]

    # --- the map --------------------------------------------------------------------------------

    def _map_seen(self, tier_map: TierMap, now: float) -> list[Action]:
        wanted = [(process, tier_map.member(process.node)) for process in self._wanted()]
        for process, member in wanted:
            if member is not None and member.state is NodeState.UP:
                process.is_kept = True
        actions = self._admit(wanted, now)
        is_moving = bool(tier_map.old_ring) or tier_map.is_stopped
        is_placed = not is_moving and all(_is_placed(*pair) for pair in wanted)
        if not is_moving and (self._is_as_before or self._is_stable):
            actions += _end_loans(p for p, member in wanted if _is_placed(p, member))
        left_over = [p for p in self._processes.values() if p.is_left_over and not p.has_left]
        may_go = is_placed and any(member.weight > MIN_WEIGHT for member in tier_map.serving)
        for process in left_over:
            actions += self._retire(process, tier_map.member(process.node), may_go)
        if is_placed and not left_over:
            actions += self._stabilize()
        elif not self._is_stable and now >= self._remind_at:
            self._remind_at = now + REMIND_S
            actions += self._reminders(tier_map, left_over)
        seeds = tuple(member.address for member in tier_map.voters)[:MAX_VOTERS]
        return actions + self._save(replace(self._record, seeds=seeds))

    def _admit(self, wanted: list[tuple[_Process, Member | None]], now: float) -> list[Action]:
        """Schedule the start of newly added shards, once the existing shards have become ready.

        A shard that was removed from the cluster earlier is first restored in the tier map.
        """
        # A new node waits for the others. Where this machine is the whole cluster, it would
        # otherwise be the only member that serves, and the disks of the others would be outdated.
        old = [p for p in self._processes.values() if p.due < math.inf]
        are_ready = all(process.has_served or process.state is _State.GONE for process in old)
        actions: list[Action] = []
        for process, member in wanted:
            if not process.is_kept and member and member.state is NodeState.LEFT:
                actions.append(TakeBack(process.node))
            elif are_ready and process.due == math.inf:
                process.due = now
        return actions

    def _retire(self, process: _Process, member: Member | None, may_go: bool) -> list[Action]:
        """Return the next actions for a shard that must leave because --shards was lowered.

        The shard is stopped, then removed from the tier map, and then its files are deleted. The
        first two steps wait for ``may_go``, which means that its keys have moved to other members.
        """
        if member is None or (member.votes and member.state is not NodeState.LEFT):
            return []
        if member.state is NodeState.LEFT:
            process.has_left = True
            removed = log("info", "shard_removed", shard=process.node)
            if process.state in _RUNNING:
                return [removed, Signal(process.node, SIGTERM)]
            process.state = _State.GONE
            return [removed, Delete(process.number)]
        # Only the map tells whether others have its keys. A stop that has given up does not.
        is_drained = all(record.admin is AdminState.OUT for record in member.tiers)
        if member.state is NodeState.DOWN and (member.handed_over or is_drained):
            return _remove(member) if may_go else []
        if may_go and process.state is _State.SERVING and _is_placed(process, member):
            process.state = _State.STOPPING
            return [Signal(process.node, SIGTERM)]
        return []

    def _stabilize(self) -> list[Action]:
        self._is_stable = True
        actions = _end_loans(self._wanted())
        count = self._layout.count
        if actions and (self._record.kept < count or len(self._processes) > count):
            actions.append(log("info", "shards_stable", shards=count))
        return actions + self._save(replace(self._record, kept=self._layout.count))

    def _reminders(self, tier_map: TierMap, left_over: list[_Process]) -> list[Action]:
        voters = {member.id for member in tier_map.voters}
        remedies = [f"`tiercluster voter remove {p.node}`" for p in left_over if p.node in voters]
        remedy = ", ".join(remedies) or "run `tiercluster status --wait` to see what is pending"
        return [log("info", "shards_wait", left_over=[p.node for p in left_over], remedy=remedy)]

    def _save(self, record: Record) -> list[Action]:
        was, self._record = self._record, record
        return [Save(record)] if record != was else []


def _remove(member: Member) -> list[Action]:
    """Remove a retired shard, by force if it still has the only copy of some values.

    The other members have no room for those values, and waiting would not change that.
    """
    if not member.has_found_no_room:
        return [Remove(member.id)]
    effect = "costly values that no other member had room for are lost"
    warning = log("warning", "shard_removed_with_last_copies", shard=member.id, effect=effect)
    return [warning, Remove(member.id, force=True)]


def _end_loans(processes: Iterable[_Process]) -> list[Action]:
    lent = [process for process in processes if process.has_loan]
    for process in lent:
        process.has_loan = False
    return [EndLoan(process.node) for process in lent]


def _is_placed(process: _Process, member: Member | None) -> bool:
    """Return whether a shard is UP with its intended weight, and has received all its entries."""
    if member is None or process.state is not _State.SERVING:
        return False
    is_up = member.state is NodeState.UP and not member.is_backfilling
    return is_up and member.weight == process.settings.weight
