"""Decides when to start, restart, stop and remove a machine's shards (node processes), without I/O.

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

from .children import Ended, Ready, Said, StopRequested, describe_exit
from .layout import Layout, Record, local_address

FIRST_BACKOFF_S = 0.5  # before a restart; the pause doubles with each further restart
MAX_BACKOFF_S = 30.0
STEADY_S = 60.0  # a process that has lived so long is restarted as if for the first time
REMIND_S = 30.0  # between two log lines about a change that waits, or about a lack of answers
HUNG_CHECKS = 6  # missed health checks in a row, after which a process is killed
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
        start_at: When to start the process next; infinite while a new shard may not start yet.
        starts: How often the process has been started.
        backoff_s: The back-off before the latest restart.
        missed_checks: Health checks in a row without an answer. Negative while Python is loading,
            and None while the process is not checked.
        http: The address of the running process's HTTP port, once known.
        error: The last error that the process has printed since its start.
        has_joined: Whether the shard has joined the cluster. If so, only an operator can remove
            the shard, and the supervisor does not undo that.
        has_loan: Whether the shard may still use the disk size of the whole machine.
        has_served: Whether the shard has been ready at least once.
        has_left: Whether the tier map shows this left-over shard as removed.
    """

    number: int
    settings: NodeSettings
    is_left_over: bool
    start_at: float
    state: _State = _State.WAITING
    starts: int = 0
    started_at: float = 0.0
    backoff_s: float = 0.0
    missed_checks: int | None = None
    http: str = ""
    error: str = ""
    has_joined: bool = False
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
        had_same_shards = layout.before.kept == len(layout.nodes)
        self._is_layout_unchanged = had_same_shards and layout.before == layout.record

        # Shard 0 and the shards of the previous run start at once. New shards wait for them.
        existing_shards = {0, *layout.before.disks}
        self._processes = {
            settings.id: _Process(
                number=number,
                settings=settings,
                is_left_over=number >= layout.count,
                start_at=now if number in existing_shards else math.inf,
                has_joined=number < layout.record.kept,
            )
            for number, settings in layout.nodes.items()
        }

        self._is_ready = False  # whether `Announce` has been sent
        self._is_stable = False  # whether all keys have moved, and no shard is left over
        self._remind_at = now + REMIND_S
        self._warn_at = now
        self.is_stopping = False
        self.code = Code.DONE
        self.error = ""

    @property
    def is_over(self) -> bool:
        return all(process.state is _State.GONE for process in self._processes.values())

    @property
    def is_changing(self) -> bool:
        """Whether shards are still joining or leaving, so the tier map must be polled often."""
        processes = self._processes.values()
        is_waiting = any(
            process.has_loan or (process.is_left_over and not process.has_left)
            for process in processes
        )
        return not self.is_stopping and (is_waiting or not self._is_stable)

    @property
    def due(self) -> float:
        """The monotonic time at which to start the next shard process; infinite if none is due."""
        waiting = (
            process.start_at
            for process in self._processes.values()
            if process.state is _State.WAITING
        )
        return min(waiting, default=math.inf)

    @property
    def seeds(self) -> tuple[str, ...]:
        """The addresses of the serving shards, from which the tier map can be fetched."""
        serving = [
            process for process in self._processes.values() if process.state is _State.SERVING
        ]
        return tuple(local_address(process.settings) for process in serving)

    def view(self) -> MachineView:
        """Return a snapshot of the shards for the machine's HTTP endpoints."""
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
                self._processes[node].missed_checks = 0
            case Said(node, word, text) if word == WEIGHT:
                self._adopt_weight(self._processes[node], float(text))
            case Said(node, "error", text):
                self._processes[node].error = text
            case Ready(node, text) if self._processes[node].state is _State.STARTING:
                self._processes[node].state = _State.SERVING
                self._processes[node].has_served = True
                self._processes[node].is_voter = text == VOTER
            case Ended(node, code):
                actions += self._handle_exit(self._processes[node], code, now)
            case CheckDue():
                actions += self._check_health()
            case MapSeen(tier_map) if not self.is_stopping:
                actions += self._handle_map(tier_map, now)
            case AskingFailed(why) if not self.is_stopping and now >= self._warn_at:
                self._warn_at = now + REMIND_S
                line = log(
                    "warning",
                    "supervisor_got_no_answer",
                    why=why,
                    effect="this machine cannot add or remove shards until the cluster answers",
                    remedy="if this repeats, run `tiercluster doctor`",
                )
                actions.append(line)
            case Deleted(number):
                disks = {n: disk for n, disk in self._record.disks.items() if n != number}
                actions += self._update_record(replace(self._record, disks=disks))
            case StopRequested():
                actions += self._stop()

        if self.is_stopping:
            return actions

        # Start each waiting process whose start time has come.
        for process in self._processes.values():
            if process.state is _State.WAITING and process.start_at <= now:
                actions.append(self._start(process, now))

        # Announce that the machine is ready, the first time that all wanted shards serve.
        if not self._is_ready and all(
            process.state is _State.SERVING for process in self._wanted_processes()
        ):
            self._is_ready = True
            actions.append(Announce(self._processes[self._layout.settings.id].is_voter))
        return actions

    # --- processes ------------------------------------------------------------------------------

    def _start(self, process: _Process, now: float) -> Spawn:
        """Mark a shard's process as starting, and return the action that spawns it."""
        process.state = _State.STARTING
        process.started_at = now
        process.starts += 1
        process.error = ""
        process.has_loan = True
        process.missed_checks = -LOADING_CHECKS

        settings = process.settings
        uses_raft = not settings.map
        if process.number > 0 and uses_raft:
            settings = replace(settings, join=self._join_addresses(process))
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
        for new in self._wanted_processes():
            if not new.starts:
                share = weight * process.settings.shares / new.settings.shares
                new.settings = replace(new.settings, weight=share)

    def _join_addresses(self, process: _Process) -> str:
        """Return the comma-separated addresses through which a shard joins the cluster.

        The machine's first shard is preferred while it runs and votes. Otherwise the voters on
        other machines come first.
        """
        machine = self._layout.settings
        first = self._processes[machine.id]
        first_shard_address = process.settings.join
        known_addresses = [*self._record.seeds, *machine.join.split(",")]
        remote_addresses = [address for address in known_addresses if address != machine.address]

        if machine.has_vote and first.state in (_State.STARTING, _State.SERVING):
            candidates = [first_shard_address, *remote_addresses]
        else:
            candidates = [*remote_addresses, first_shard_address]

        unique_addresses = dict.fromkeys(address for address in candidates if address)
        return ",".join(unique_addresses)

    def _handle_exit(self, process: _Process, code: int, now: float) -> list[Action]:
        """React to the exit of a shard's process: restart it, clean up after it, or shut down."""
        was_asked_to_stop = process.state is _State.STOPPING
        reason = process.error or f"{process.node} {describe_exit(code)}"
        process.state = _State.GONE
        process.http = ""
        process.has_loan = False
        process.missed_checks = None

        if self.is_stopping:
            if code not in (Exit.DONE, Exit.TERMINATED, Exit.DISMISSED, -SIGTERM):
                self._record_failure(Code.FAILED, reason)
            return []
        if process.has_left:
            return [Delete(process.number)]
        if code == Exit.DONE:  # The whole cluster was stopped.
            return self._stop()
        if code in (Exit.WRONG_SETTINGS, Exit.CANNOT_START) and process.starts == 1:
            self._record_failure(Code.USAGE if code == Exit.WRONG_SETTINGS else Code.FAILED, reason)
            return self._stop()
        if code == Exit.DISMISSED and process.has_joined:
            line = log(
                "error",
                "shard_dismissed",
                shard=process.node,
                why=reason,
                effect="the shard was removed or cannot rejoin the cluster, so it is not restarted",
            )
            actions: list[Action] = [line]

            # Shut down if no shard that has joined the cluster remains.
            kept = (other for other in self._processes.values() if other.has_joined)
            if all(other.state is _State.GONE for other in kept):
                self._record_failure(Code.FAILED, reason)
                actions += self._stop()
            return actions

        # Schedule a restart, with exponential back-off.
        is_retiring = was_asked_to_stop and code == Exit.TERMINATED
        if is_retiring:
            # The shard is needed again only if it turns out not to have handed over its keys.
            process.backoff_s = MAX_BACKOFF_S
        elif now - process.started_at >= STEADY_S:
            process.backoff_s = FIRST_BACKOFF_S
        else:
            doubled_s = max(FIRST_BACKOFF_S, 2 * process.backoff_s)
            process.backoff_s = min(doubled_s, MAX_BACKOFF_S)
        process.state = _State.WAITING
        process.start_at = now + process.backoff_s

        if was_asked_to_stop:
            return []
        line = log(
            "error",
            "shard_died",
            shard=process.node,
            why=reason,
            restart_s=process.backoff_s,
            effect="the shard's process has ended unexpectedly, and is restarted automatically",
        )
        return [line]

    def _record_failure(self, code: Code, error: str) -> None:
        if not self.error:
            self.code = code
            self.error = error

    def _stop(self) -> list[Action]:
        """Begin the shutdown: terminate the running processes, and cancel all pending starts."""
        self.is_stopping = True

        actions: list[Action] = []
        for process in self._processes.values():
            if process.state in _RUNNING:
                actions.append(Signal(process.node, SIGTERM))
                process.state = _State.STOPPING
            else:
                process.state = _State.GONE

        # Remove new shards that never started from the saved record. Otherwise a later run with
        # fewer shards would start them, only to retire them.
        unstarted = {
            process.number for process in self._processes.values() if process.start_at == math.inf
        }
        disks = {n: disk for n, disk in self._record.disks.items() if n not in unstarted}
        return actions + self._update_record(replace(self._record, disks=disks))

    def _check_health(self) -> list[Action]:
        """Send a round of health checks, and kill the processes that have missed too many.

        This counts checks rather than seconds, because the whole machine may have been paused.
        """
        actions: list[Action] = []
        for node, process in self._processes.items():
            if process.missed_checks is None:
                continue
            if process.missed_checks < HUNG_CHECKS:
                process.missed_checks += 1
                if process.missed_checks > 0:  # The count is negative while Python is loading.
                    actions.append(AskIfAlive(node))
            else:
                process.missed_checks = None
                line = log(
                    "error",
                    "shard_hangs",
                    shard=node,
                    effect="the shard's process does not respond, so it is killed and restarted",
                )
                actions += [line, Signal(node, SIGKILL)]
        return actions

    def _wanted_processes(self) -> list[_Process]:
        """Return the shards that should be serving: all that are neither retiring nor gone."""
        return [
            process
            for process in self._processes.values()
            if not (process.is_left_over or process.state is _State.GONE)
        ]

    # --- the map --------------------------------------------------------------------------------

    def _handle_map(self, tier_map: TierMap, now: float) -> list[Action]:
        """Take the next steps in adding and retiring shards, given the current tier map."""
        wanted = [(process, tier_map.member(process.node)) for process in self._wanted_processes()]
        for process, member in wanted:
            if member is not None and member.state is NodeState.UP:
                process.has_joined = True
        actions = self._admit_new_shards(wanted, now)

        # While keys are moving, a shard may exceed its share of the disk (a "loan").
        is_moving = bool(tier_map.old_ring) or tier_map.is_stopped
        joined = [process for process, member in wanted if _is_fully_joined(process, member)]
        if not is_moving and (self._is_layout_unchanged or self._is_stable):
            actions += _end_loans(joined)

        # Retire the shards that are left over from a run with a higher --shards.
        is_balanced = not is_moving and len(joined) == len(wanted)
        keys_have_moved = is_balanced and any(
            member.weight > MIN_WEIGHT for member in tier_map.serving
        )
        left_over = [
            process
            for process in self._processes.values()
            if process.is_left_over and not process.has_left
        ]
        for process in left_over:
            actions += self._retire(process, tier_map.member(process.node), keys_have_moved)

        if is_balanced and not left_over:
            actions += self._finish_change()
        elif not self._is_stable and now >= self._remind_at:
            self._remind_at = now + REMIND_S
            actions += self._log_pending_change(tier_map, left_over)

        voter_addresses = tuple(member.address for member in tier_map.voters)
        return actions + self._update_record(
            replace(self._record, seeds=voter_addresses[:MAX_VOTERS])
        )

    def _admit_new_shards(
        self, wanted: list[tuple[_Process, Member | None]], now: float
    ) -> list[Action]:
        """Schedule the start of newly added shards, once the existing shards have become ready.

        A shard that was removed from the cluster earlier is first restored in the tier map.
        """
        # If this machine is the whole cluster, a new shard that started first would be the only
        # serving member, and the disks of the existing shards would become outdated.
        existing_are_ready = all(
            process.has_served or process.state is _State.GONE
            for process in self._processes.values()
            if process.start_at < math.inf
        )

        actions: list[Action] = []
        for process, member in wanted:
            was_removed = member is not None and member.state is NodeState.LEFT
            is_unscheduled = process.start_at == math.inf
            if was_removed and not process.has_joined:
                actions.append(TakeBack(process.node))
            elif existing_are_ready and is_unscheduled:
                process.start_at = now
        return actions

    def _retire(
        self, process: _Process, member: Member | None, keys_have_moved: bool
    ) -> list[Action]:
        """Return the next actions for a shard that must leave because --shards was lowered.

        The shard is stopped, then removed from the tier map, and then its files are deleted. The
        first two steps wait until its keys have moved to other members.
        """
        if member is None:
            return []

        if member.state is NodeState.LEFT:
            process.has_left = True
            log_removal = log("info", "shard_removed", shard=process.node)
            if process.state in _RUNNING:
                return [log_removal, Signal(process.node, SIGTERM)]
            process.state = _State.GONE
            return [log_removal, Delete(process.number)]

        if member.votes or not keys_have_moved:
            return []

        # A stopped shard may have given up on its handover, so check the tier map.
        is_drained = all(record.admin is AdminState.OUT for record in member.tiers)
        if member.state is NodeState.DOWN and (member.handed_over or is_drained):
            return _remove(member)

        if process.state is _State.SERVING and _is_fully_joined(process, member):
            process.state = _State.STOPPING
            return [Signal(process.node, SIGTERM)]
        return []

    def _finish_change(self) -> list[Action]:
        """Record that all keys have moved, and limit each shard to its own disk size again."""
        self._is_stable = True
        actions = _end_loans(self._wanted_processes())

        count = self._layout.count
        has_count_changed = self._record.kept < count or len(self._processes) > count
        if actions and has_count_changed:
            actions.append(log("info", "shards_stable", shards=count))
        return actions + self._update_record(replace(self._record, kept=count))

    def _log_pending_change(self, tier_map: TierMap, left_over: list[_Process]) -> list[Action]:
        """Log that a change of --shards is still in progress, and what the operator can do."""
        voters = {member.id for member in tier_map.voters}
        remedies = [
            f"`tiercluster voter remove {process.node}`"
            for process in left_over
            if process.node in voters
        ]
        remedy = ", ".join(remedies) or "run `tiercluster status --wait` to see what is pending"
        return [
            log(
                "info",
                "shards_wait",
                left_over=[process.node for process in left_over],
                remedy=remedy,
            )
        ]

    def _update_record(self, record: Record) -> list[Action]:
        """Replace the record of the shards, and write it to disk if it has changed."""
        has_changed = record != self._record
        self._record = record
        return [Save(record)] if has_changed else []


def _remove(member: Member) -> list[Action]:
    """Remove a retired shard, by force if it still has the only copy of some values.

    The other members have no room for those values, and waiting would not change that.
    """
    if not member.has_found_no_room:
        return [Remove(member.id)]
    effect = "expensive or frequently read values are lost if no other member had room for them"
    warning = log("warning", "shard_removed_with_last_copies", shard=member.id, effect=effect)
    return [warning, Remove(member.id, force=True)]


def _end_loans(processes: Iterable[_Process]) -> list[Action]:
    """Limit these shards to their own share of the disk, unless they already are."""
    lent = [process for process in processes if process.has_loan]
    for process in lent:
        process.has_loan = False
    return [EndLoan(process.node) for process in lent]


def _is_fully_joined(process: _Process, member: Member | None) -> bool:
    """Return whether a shard is UP with its intended weight, and has received all its entries."""
    if member is None or process.state is not _State.SERVING:
        return False
    is_up = member.state is NodeState.UP and not member.is_backfilling
    return is_up and member.weight == process.settings.weight
