"""What the supervisor of a machine does about its shards: events in, actions out. Pure.

    WAITING --its time has come--> STARTING --ready--> SERVING --asked to stop--> STOPPING --> GONE
       ^------it died, or hung: again after a back-off----+--------+ it was removed -----------^

A change of the number is level-triggered, so it goes on wherever the last run was interrupted:

    new         starts when the others are ready and, if it was once removed, it is restored
    left over   starts with the least weight --the keys have moved--> stops --it has handed over-->
                is removed --LEFT--> its directories are deleted

Until all keys are where they belong, each shard may use the disk size of the whole machine.
Without a change that ends for each by itself, so that one which stays down holds up no other.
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
from tiercluster.node.workers.member import ALIVE, VOTER, Exit
from tiercluster.tiermap import MAX_VOTERS, MIN_WEIGHT, AdminState, Member, NodeState, TierMap

from .children import Ended, Ready, Said, StopRequested, how_it_ended
from .layout import Layout, Record, local_address

FIRST_PAUSE_S, MAX_PAUSE_S = 0.5, 30.0  # before a restart; it doubles with each
STEADY_S = 60.0  # a process that has lived so long is restarted as if for the first time
REMIND_S = 30.0  # between two log lines about a change that waits, or about a lack of answers
HUNG_CHECKS = 6  # unanswered health checks in a row, after which a shard is killed
LOADING_CHECKS = 18  # that a new process is spared, unless it says earlier that it is alive

# --- events, beside those of `children` -----------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MapSeen:
    tier_map: TierMap


@dataclass(frozen=True, slots=True)
class AskingFailed:
    """The map could not be read, or a command was not decided."""

    why: str


@dataclass(frozen=True, slots=True)
class CheckDue:
    """It is time for the next health check."""


@dataclass(frozen=True, slots=True)
class Deleted:
    """The directories of a shard are gone."""

    number: int


# --- actions --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Spawn:
    settings: NodeSettings
    lent_bytes: int


@dataclass(frozen=True, slots=True)
class Signal:
    node: str
    number: int


@dataclass(frozen=True, slots=True)
class AskIfAlive:
    node: str


@dataclass(frozen=True, slots=True)
class EndLoan:
    node: str


@dataclass(frozen=True, slots=True)
class Remove:
    node: str


@dataclass(frozen=True, slots=True)
class TakeBack:
    node: str


@dataclass(frozen=True, slots=True)
class Delete:
    number: int


@dataclass(frozen=True, slots=True)
class Save:
    record: Record


@dataclass(frozen=True, slots=True)
class Announce:
    """All shards serve. ``is_voter``: whether the first is one."""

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
class _Shard:
    number: int
    settings: NodeSettings
    is_left_over: bool
    due: float  # of its next start; infinite while it waits for `_admit`
    state: _State = _State.WAITING
    starts: int = 0
    started_at: float = 0.0
    pause_s: float = 0.0
    unanswered: int | None = None  # checks; negative while its process is being loaded
    http: str = ""
    error: str = ""
    is_kept: bool = False  # it has joined, so its removal is an operator's wish
    has_loan: bool = False
    has_served: bool = False
    has_left: bool = False
    is_voter: bool = False

    @property
    def node(self) -> str:
        return self.settings.id


class Supervision:
    """``now`` is in monotonic seconds. ``code`` and ``error`` say how the command ends."""

    def __init__(self, layout: Layout, now: float) -> None:
        self._layout, self._record = layout, layout.record
        old = {0, *layout.before.disks}
        self._shards = {
            settings.id: _Shard(n, settings, n >= layout.count, now if n in old else math.inf)
            for n, settings in layout.shards.items()
        }
        for shard in self._shards.values():
            shard.is_kept = shard.number < layout.record.kept
        self._is_ready = self._is_stable = self.is_stopping = False
        self._remind_at, self._warn_at = now + REMIND_S, now
        before = layout.before
        self._is_as_before = before == layout.record and before.kept == len(layout.shards)
        self.code, self.error = Code.DONE, ""

    @property
    def is_over(self) -> bool:
        return all(shard.state is _State.GONE for shard in self._shards.values())

    @property
    def is_changing(self) -> bool:
        """Whether it needs to see the map often."""
        shards = self._shards.values()
        is_waiting = any(s.has_loan or (s.is_left_over and not s.has_left) for s in shards)
        return not self.is_stopping and (is_waiting or not self._is_stable)

    @property
    def due(self) -> float:
        """When the next shard is to start."""
        waiting = (s.due for s in self._shards.values() if s.state is _State.WAITING)
        return min(waiting, default=math.inf)

    @property
    def seeds(self) -> tuple[str, ...]:
        """The shards to ask for the map."""
        serving = [s for s in self._shards.values() if s.state is _State.SERVING]
        return tuple(local_address(shard.settings) for shard in serving)

    def view(self) -> MachineView:
        shards = [shard for shard in self._shards.values() if not shard.has_left]
        restarts = {shard.node: max(0, shard.starts - 1) for shard in shards}
        return MachineView({shard.node: shard.http for shard in shards}, restarts, self._is_ready)

    def handle(self, event: object, now: float) -> list[Action]:
        """``event`` may be None, when only time has passed."""
        actions: list[Action] = []
        match event:
            case Said(node, "http", address):
                self._shards[node].http = address
            case Said(node, word) if word == ALIVE:
                self._shards[node].unanswered = 0
            case Said(node, "error", text):
                self._shards[node].error = text
            case Ready(node, text) if self._shards[node].state is _State.STARTING:
                self._shards[node].state, self._shards[node].has_served = _State.SERVING, True
                self._shards[node].is_voter = text == VOTER
            case Ended(node, code):
                actions += self._ended(self._shards[node], code, now)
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
        shards = self._shards.values()
        return [self._start(s, now) for s in shards if s.state is _State.WAITING and s.due <= now]

    def _start(self, shard: _Shard, now: float) -> Spawn:
        shard.state, shard.started_at, shard.starts = _State.STARTING, now, shard.starts + 1
        shard.error, shard.has_loan, shard.unanswered = "", True, -LOADING_CHECKS
        settings = shard.settings
        if shard.number and not settings.map:
            settings = replace(settings, join=self._join_of(shard))
        return Spawn(settings, self._layout.settings.cold.capacity_bytes)

    def _join_of(self, shard: _Shard) -> str:
        """The first shard, as long as it runs and votes; else voters on other machines."""
        machine = self._layout.settings
        first, own = self._shards[machine.id], shard.settings.join
        others = [
            a for a in (*self._record.seeds, *machine.join.split(",")) if a != machine.address
        ]
        is_best = machine.has_vote and first.state in (_State.STARTING, _State.SERVING)
        return ",".join(filter(None, dict.fromkeys([own * is_best, *others, own])))

    def _ended(self, shard: _Shard, code: int, now: float) -> list[Action]:
        was, shard.state, shard.http, shard.has_loan = shard.state, _State.GONE, "", False
        why, shard.unanswered = shard.error or f"{shard.node} {how_it_ended(code)}", None
        if self.is_stopping:
            if code not in (Exit.DONE, Exit.TERMINATED, Exit.DISMISSED, -SIGTERM):
                self._fail(Code.FAILED, why)
            return []
        if shard.has_left:
            return [Delete(shard.number)]
        if code == Exit.DONE:  # its cluster was stopped
            return self._stop()
        if code in (Exit.WRONG_SETTINGS, Exit.CANNOT_START) and shard.starts == 1:
            self._fail(Code.USAGE if code == Exit.WRONG_SETTINGS else Code.FAILED, why)
            return self._stop()
        if code == Exit.DISMISSED and shard.is_kept:
            return self._dismissed(shard, why)
        is_steady = now - shard.started_at >= STEADY_S
        pause_s = FIRST_PAUSE_S if is_steady else max(FIRST_PAUSE_S, 2 * shard.pause_s)
        shard.pause_s = min(pause_s, MAX_PAUSE_S)
        if was is _State.STOPPING and code == Exit.TERMINATED:
            shard.pause_s = MAX_PAUSE_S  # it is needed again only if it has not handed over
        shard.state, shard.due = _State.WAITING, now + shard.pause_s
        if was is _State.STOPPING:
            return []
        return [log("error", "shard_died", shard=shard.node, why=why, restart_s=shard.pause_s)]

    def _dismissed(self, shard: _Shard, why: str) -> list[Action]:
        actions: list[Action] = [log("error", "shard_dismissed", shard=shard.node, why=why)]
        kept = (s for s in self._shards.values() if s.is_kept)
        if all(other.state is _State.GONE for other in kept):
            self._fail(Code.FAILED, why)
            actions += self._stop()
        return actions

    def _fail(self, code: Code, error: str) -> None:
        if not self.error:
            self.code, self.error = code, error

    def _stop(self) -> list[Action]:
        self.is_stopping = True
        actions: list[Action] = []
        for shard in self._shards.values():
            if shard.state in _RUNNING:
                actions.append(Signal(shard.node, SIGTERM))
            shard.state = _State.STOPPING if shard.state in _RUNNING else _State.GONE
        return actions

    def _check(self) -> list[Action]:
        """Checks are counted, and not seconds: the whole machine may have been paused."""
        actions: list[Action] = []
        for node, shard in self._shards.items():
            if shard.unanswered is None:
                continue
            if shard.unanswered < HUNG_CHECKS:
                shard.unanswered += 1
                actions += [AskIfAlive(node)] if shard.unanswered > 0 else []
            else:
                shard.unanswered = None
                actions += [log("error", "shard_hangs", shard=node), Signal(node, SIGKILL)]
        return actions

    def _wanted(self) -> list[_Shard]:
        return [s for s in self._shards.values() if not (s.is_left_over or s.state is _State.GONE)]

    def _announce(self) -> list[Action]:
        if self._is_ready or any(s.state is not _State.SERVING for s in self._wanted()):
            return []
        self._is_ready = True
        return [Announce(self._shards[self._layout.settings.id].is_voter)]

    # --- the map --------------------------------------------------------------------------------

    def _map_seen(self, tier_map: TierMap, now: float) -> list[Action]:
        wanted = [(shard, tier_map.member(shard.node)) for shard in self._wanted()]
        for shard, member in wanted:
            shard.is_kept |= member is not None and member.state is NodeState.UP
        actions = self._admit(wanted, now)
        is_moving = bool(tier_map.old_ring) or tier_map.is_stopped
        is_placed = not is_moving and all(_is_placed(*pair) for pair in wanted)
        if not is_moving and (self._is_as_before or self._is_stable):
            actions += _end_loans(shard for shard, member in wanted if _is_placed(shard, member))
        left_over = [s for s in self._shards.values() if s.is_left_over and not s.has_left]
        may_go = is_placed and any(member.weight > MIN_WEIGHT for member in tier_map.serving)
        for shard in left_over:
            actions += self._retire(shard, tier_map.member(shard.node), may_go)
        if is_placed and not left_over:
            actions += self._stabilize()
        elif not self._is_stable and now >= self._remind_at:
            self._remind_at = now + REMIND_S
            actions += self._reminders(tier_map, left_over)
        seeds = tuple(member.address for member in tier_map.voters)[:MAX_VOTERS]
        return actions + self._save(replace(self._record, seeds=seeds))

    def _admit(self, wanted: list[tuple[_Shard, Member | None]], now: float) -> list[Action]:
        """Let the new shards start. One that an earlier change has removed is restored first."""
        # A new shard waits for the others. Where this machine is the whole cluster, it would
        # otherwise be the only member that serves, and the disks of the others would be outdated.
        old = [s for s in self._shards.values() if s.due < math.inf]
        are_ready = all(shard.has_served or shard.state is _State.GONE for shard in old)
        actions: list[Action] = []
        for shard, member in wanted:
            if not shard.is_kept and member and member.state is NodeState.LEFT:
                actions.append(TakeBack(shard.node))
            elif are_ready and shard.due == math.inf:
                shard.due = now
        return actions

    def _retire(self, shard: _Shard, member: Member | None, may_go: bool) -> list[Action]:
        if member is None or (member.votes and member.state is not NodeState.LEFT):
            return []
        if member.state is NodeState.LEFT:
            shard.has_left = True
            removed = log("info", "shard_removed", shard=shard.node)
            if shard.state in _RUNNING:
                return [removed, Signal(shard.node, SIGTERM)]
            shard.state = _State.GONE
            return [removed, Delete(shard.number)]
        # Only the map tells whether others have its keys. A stop that has given up does not.
        is_drained = all(record.admin is AdminState.OUT for record in member.tiers)
        if member.state is NodeState.DOWN and (member.handed_over or is_drained):
            return [Remove(shard.node)] if may_go else []
        if may_go and shard.state is _State.SERVING and _is_placed(shard, member):
            shard.state = _State.STOPPING
            return [Signal(shard.node, SIGTERM)]
        return []

    def _stabilize(self) -> list[Action]:
        self._is_stable, actions = True, _end_loans(self._wanted())
        if self._record.kept < self._layout.count or len(self._shards) > self._layout.count:
            actions += [log("info", "shards_stable", shards=self._layout.count)] * bool(actions)
        return actions + self._save(replace(self._record, kept=self._layout.count))

    def _reminders(self, tier_map: TierMap, left_over: list[_Shard]) -> list[Action]:
        voters = {member.id for member in tier_map.voters}
        remedies = [f"`tiercluster voter remove {s.node}`" for s in left_over if s.node in voters]
        remedy = ", ".join(remedies) or "run `tiercluster status --wait` to see what is pending"
        return [log("info", "shards_wait", left_over=[s.node for s in left_over], remedy=remedy)]

    def _save(self, record: Record) -> list[Action]:
        was, self._record = self._record, record
        return [Save(record)] if record != was else []


def _end_loans(shards: Iterable[_Shard]) -> list[Action]:
    lent = [shard for shard in shards if shard.has_loan]
    for shard in lent:
        shard.has_loan = False
    return [EndLoan(shard.node) for shard in lent]


def _is_placed(shard: _Shard, member: Member | None) -> bool:
    """Whether the map shows this process, with its weight and all its entries."""
    if member is None or shard.state is not _State.SERVING:
        return False
    is_up = member.state is NodeState.UP and not member.is_backfilling
    return is_up and member.weight == shard.settings.weight
