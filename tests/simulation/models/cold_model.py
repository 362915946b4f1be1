"""The disk of a node and the process that owns it, without a disk: blocks, faults, and time.

Behaves as `node/cold/process.py`: commands one after the other, a marker only after a clean close,
the oldest blocks go when there is no more room. The blocks outlive the process, and so do the
files of parts (`parts_model`) and the ledger (`ledger_model`), which has a thread of its own.
All of them share the disk's one queue, which is served in order and at the disk's rate.
`timing_model` has disks that limp, and the timing by which a node notices them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import cbor2

from tests.simulation.checkers.internals import keys_in
from tiercluster.node.cold.activity import REPORT_S
from tiercluster.node.cold.process import DIRECTORY_CHECK_INTERVAL_S
from tiercluster.node.common.blocks import Packer
from tiercluster.node.common.cold_messages import (
    ColdActivity,
    ColdAnswer,
    ColdBlocks,
    ColdClose,
    ColdCommand,
    ColdCommit,
    ColdDied,
    ColdDone,
    ColdFailed,
    ColdFault,
    ColdKill,
    ColdLedgerCommand,
    ColdLedgerDone,
    ColdOpen,
    ColdOpened,
    ColdOpening,
    ColdPartCommand,
    ColdProbe,
    ColdRead,
    ColdSpace,
    ColdSpeedTest,
    ColdTrim,
    ColdWrite,
    ColdWritten,
)
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.store.ledger.batches import Commit, Committed
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.operations.part_files import file_bytes
from tiercluster.operations.parts import read_part

from .channel_model import Thread, run_thread
from .ledger_model import Ledger
from .network import Host, Network
from .parts_model import File, PartsModel
from .timing_model import ORDINARY_BYTES_PER_S, Limp, TimingModel

INBOX_LIMIT = 2048
SERVICE_S = (0.00005, 0.0008)  # of one operation on a disk that is well
SYNC_S = (0.001, 0.001, 0.01, 0.04)  # the most that the ledger takes before and after a commit
STALL_STEP_S = 0.05
READS_FASTER = 8  # than writes, on a slow disk
APPLIED_ANYWAY = 0.2  # of the commits that fail

_PACKER = Packer()
_DOUBTFUL = Failure(FailureKind.IO_ERROR, "after the commit")
_MISSING = Failure(FailureKind.CORRUPT, "the ledger is missing")
_KINDS = {"eio": FailureKind.IO_ERROR, "enospc": FailureKind.NO_SPACE}


@dataclass(slots=True)
class Disk:
    """The state that outlives the process. ``plan`` is its injected fault."""

    blocks: dict[int, bytes] = field(default_factory=dict)
    files: dict[str, File] = field(default_factory=dict)
    ledger: Ledger | None = None
    marker: tuple[str, int] | None = None
    index: bytes = b""
    plan: FaultPlan | None = None
    capacity_bytes: int = 0  # as the last write said
    bytes_per_s: float = math.inf  # written
    free_at: float = 0.0  # when its queue will be empty
    worked_s: float = 0.0  # the length of all work that was ever queued
    faulty_at: float = -math.inf  # when a fault last hit one of its operations
    limp: Limp | None = None
    limped_operations: int = 0  # all that it has done while it limped
    limped_bytes: float = 0.0  # likewise
    kept_waiting_s: float = 0.0  # the sum of all reports of delays
    sync_s: float = 0.0  # only the probe of a tier that is out waits for that
    commit_s: float = 0.0  # added to each commit of the ledger
    doubtful_commits: float = 0.0  # the share that take effect, and are reported as failed
    room_bytes: float = math.inf  # that other programs leave
    full_at: float = -math.inf  # when ``plan`` has last failed a write for lack of space
    # While ``room_bytes`` was limited, or just after ``full_at``.
    unlinked_when_full: set[str] = field(default_factory=set)
    is_mounted: bool = True
    evicted: Callable[[list[bytes]], None] = lambda keys: None
    moves_piece: Callable[[], None] = lambda: None

    @property
    def size_bytes(self) -> int:
        """Of the blocks."""
        return sum(map(len, self.blocks.values()))

    @property
    def file_bytes(self) -> int:
        return sum(file_bytes(file.part) for file in self.files.values())

    @property
    def used_bytes(self) -> int:
        return self.size_bytes + self.file_bytes + (self.ledger.used_bytes if self.ledger else 0)

    def enqueue(self, work_s: float, now: float) -> float:
        """Queue some work, and return the seconds until it is done."""
        self.free_at = max(self.free_at, now) + work_s
        self.worked_s += work_s
        return self.free_at - now

    def move(self, size_bytes: float, now: float) -> float:
        """Queue a write of this size, and return the seconds until it is done."""
        return self.enqueue(size_bytes / self.bytes_per_s, now)

    def done_s(self, now: float) -> float:
        """Return the length of all work that the disk has done."""
        return self.worked_s - max(self.free_at - now, 0.0)

    def block(self, number: int, metadata_only: bool = False) -> bytes | None:
        """Return a block of the log, or of the ledger if the number is negative."""
        if number < 0 and self.ledger:
            return self.ledger.block(-number, metadata_only)
        return self.blocks.get(number)

    def heal(self) -> None:
        self.plan = None
        self.limp = None
        self.room_bytes = math.inf
        self.commit_s = 0.0
        self.doubtful_commits = 0.0

    def wipe(self) -> None:
        self.ledger = self.marker = None
        self.empty_log()

    def empty_log(self) -> None:
        """Discard the log, and also the parts unless there is a ledger."""
        self.blocks.clear()
        if self.ledger is None:
            self.files.clear()

    def verify(self, packed_part: bytes) -> bool:
        """Return whether the part's file is complete; it is synced then."""
        file = self.files.get(read_part(packed_part).name)
        if file is not None:
            file.is_synced = file.is_whole
        return file is not None and file.is_whole

    @property
    def is_sick(self) -> bool:
        has_fault = bool(self.plan or self.limp or self.commit_s or self.doubtful_commits)
        return has_fault or not self.is_mounted or self.room_bytes < math.inf


class ColdModel:
    """``tell`` receives the answers. The process is stopped whenever ``host`` is."""

    def __init__(
        self,
        network: Network,
        host: Host,
        disk: Disk,
        tell: Callable[[ColdAnswer], None],
        slow_close_s: float = 0.0,
    ) -> None:
        self._loop = network.loop
        self._slow_close_s = slow_close_s
        self.disk = disk
        self._to_shard = tell
        self._host = host
        self.parts = PartsModel(self, network, host, self._tell)
        self.timing = TimingModel(self, self._loop, host, self._tell)
        self._is_reporting = False
        self.reported_at = 0.0
        self.waiting: deque[ColdCommand] = deque()
        self._ledger_work: Thread[None] | None = None
        self._is_busy = False
        self._is_open = False
        self._is_known = False  # its contents belong to this process
        self._is_dead = False
        self._count = self._kills = 0
        self.longest = 0
        self._measured = math.inf
        self._is_polling = False

    def command(self, command: ColdCommand) -> bool:
        """Accept a command. Return False if the inbox is full or the process is dead."""
        if isinstance(command, ColdKill):
            self._kill()
            return True
        if len(self.waiting) >= INBOX_LIMIT or self._is_dead:
            return False
        if isinstance(command, ColdFault):
            kind = command.kind
            self.disk.plan = FaultPlan(kind, command.ms, command.rate) if kind else None
            return True
        self.waiting.append(command)
        self.longest = max(self.longest, len(self.waiting))
        self.resume()
        if not self._is_reporting:
            self._is_reporting = True
            self.reported_at = self._loop.now
            self._run(self._report())
        return True

    def _run(self, thread: Thread[None]) -> None:
        run_thread(self._loop, thread, lambda: self._host.is_running or self._is_dead)

    def _tell(self, answer: ColdAnswer) -> None:
        if isinstance(answer, ColdFailed | ColdDied) or getattr(answer, "damaged", None):
            self.disk.faulty_at = self._loop.now
        self._to_shard(answer)

    def _report(self) -> Thread[None]:
        """Send signs of life as `ActivityReporter` does."""
        loop = self._loop
        disk = self.disk
        while True:
            began = loop.now
            done_s = disk.done_s(began)
            limped_bytes = disk.limped_bytes
            yield REPORT_S
            is_idle = self.parts.is_idle and not (self._is_busy or self._ledger_work)
            if self._is_dead or (is_idle and not self.timing.is_testing):
                break
            asked_at = loop.now
            while disk.plan and loop.now < asked_at + disk.plan.stall_s and not self._is_dead:
                disk.faulty_at = loop.now
                yield STALL_STEP_S
            yield from self.timing.limp()
            yield disk.move(0, loop.now)
            if self._is_dead:
                break
            moved_bytes = int((disk.done_s(loop.now) - done_s) * ORDINARY_BYTES_PER_S)
            moved_bytes += int(disk.limped_bytes - limped_bytes)
            self.reported_at = loop.now
            self._tell(ColdActivity(loop.now - began, 0, max(moved_bytes, 0), is_awaited=True))
        self._is_reporting = False

    def _kill(self) -> None:
        """Kill the cold process. The next command starts another."""
        self._end_threads()
        self._is_busy = self._is_open = self._is_known = False
        self._kills += 1
        self._loop.after(0.0, self._tell, ColdDied("killed"))

    @property
    def holds_files(self) -> bool:
        return self._is_open

    def die(self) -> None:
        self._is_dead = True
        self._end_threads()

    def _end_threads(self) -> None:
        self.waiting.clear()
        self.parts.die()
        self.timing.die()
        if self._ledger_work is not None:
            self._ledger_work.close()
        self._ledger_work = None

    def resume(self) -> None:
        """Start the next waiting command, if none is in progress."""
        if self._is_busy or not self.waiting or self._is_dead or not self._host.is_running:
            return
        if isinstance(first := self.waiting[0], ColdPartCommand):
            self.waiting.popleft()
            self.parts.carry_out(first, self._closed())
            self.resume()
            return
        if isinstance(first, ColdLedgerCommand):
            self.waiting.popleft()
            self._pass_to_ledger(first)
            self.resume()
            return
        if isinstance(first, ColdSpeedTest):
            self.waiting.popleft()
            self.timing.start_speed_test(first.request_id, self._closed())
            self.resume()
            return
        if isinstance(first, ColdClose) and self.timing.is_testing:
            return
        if isinstance(first, ColdOpen | ColdClose) and not self.parts.is_idle:
            self.parts.interrupt()
            return
        may_reopen = isinstance(first, ColdProbe) and not first.is_routine
        if self._ledger_work and (may_reopen or isinstance(first, ColdOpen | ColdClose)):
            return
        if isinstance(first, ColdOpen) and not first.wipe and self.disk.ledger:
            self._tell(ColdOpening(len(self.disk.index) if self.disk.marker else 0))
        self._is_busy = True
        self._loop.after(0.0, self._run, self._serve(self.waiting.popleft(), may_reopen))

    def _serve(self, command: ColdCommand, may_reopen: bool) -> Thread[None]:
        kills = self._kills
        began = self._loop.now
        yield from self.operation(self._moved_bytes(command))
        if self._slow_close_s and isinstance(command, ColdClose):
            yield self._loop.uniform(0.0, self._slow_close_s)
        if may_reopen:
            began += self.disk.sync_s
            yield self.disk.sync_s
            synced_from = self._loop.now
            yield from self.timing.watched(self.timing.limp(syncs=True))
            began += self._loop.now - synced_from
        self._finish(command, began, kills)

    def operation(
        self, size_bytes: float = 0.0, more_s: float = 0.0, *, scale: int = 1, syncs: bool = False
    ) -> Thread[None]:
        """Wait for the disk to move so many bytes, or ``scale`` times as many if it limps.

        The random service time and ``more_s`` stand for computing, so they are not timed.
        """
        loop = self._loop
        timing = self.timing
        yield from timing.watched(self.stall())
        yield from timing.watched(timing.limp(size_bytes * scale, syncs=syncs))

        service_s = loop.uniform(*SERVICE_S) + more_s
        queued_s = self.disk.move(size_bytes, loop.now)
        wait = _one_wait(service_s + queued_s)
        yield from timing.watched(wait) if queued_s > 0 else wait

    def stall(self) -> Thread[None]:
        """Wait for as long as an injected fault delays the next I/O, or until that fault ends."""
        loop = self._loop
        disk = self.disk
        plan = disk.plan
        if plan is not None and plan.delay_s and plan.hits(self._count):
            until = loop.now + plan.delay_s
            # Callers skip a wait below a nanosecond, so the clock would never get to `until`.
            while disk.plan is plan and until - loop.now > 1e-6 and not self._is_dead:
                disk.faulty_at = loop.now
                yield min(STALL_STEP_S, until - loop.now)

    def _moved_bytes(self, command: ColdCommand) -> float:
        match command:
            case ColdWrite():
                return sum(len(block) for _, block in command.blocks)
            case ColdRead():
                blocks = map(self.disk.block, set(command.numbers))
                return sum(map(len, filter(None, blocks))) / READS_FASTER
            case _:
                return 0

    def _finish(self, command: ColdCommand, began: float, kills: int) -> None:
        if self._is_dead or kills != self._kills:
            return
        answer = self._carry_out(command, self._loop.now - began)
        self._is_busy = False
        if answer is not None:
            self._tell(answer)
        self._measure()
        self.resume()

    def _measure(self) -> None:
        """Tell the shard if the room on the disk has changed.

        A loss of room is noticed only after a command, so that writes also fail before the shard
        knows of it. Its return is noticed on an idle disk too, as by the real gauge.
        """
        if self._is_open and self.disk.is_mounted and self._measured != self.disk.room_bytes:
            self._measured = self.disk.room_bytes
            self._tell(ColdSpace(int(min(self._measured, 2**60))))
        if self._measured < math.inf and not self._is_polling:
            self._is_polling = True
            self._loop.after(DIRECTORY_CHECK_INTERVAL_S, self._poll)

    def _poll(self) -> None:
        if self._host.is_running and not self._is_dead:
            self._measure()
        self._is_polling = self._measured < math.inf and not self._is_dead
        if self._is_polling:
            self._loop.after(DIRECTORY_CHECK_INTERVAL_S, self._poll)

    # --- operations -----------------------------------------------------------------------------

    def _carry_out(self, command: ColdCommand, took_s: float) -> ColdAnswer | None:
        match command:
            case ColdWrite():
                return self._write(command, took_s)
            case ColdTrim(request_id, capacity_bytes):
                return self._write(ColdWrite(request_id, (), capacity_bytes), took_s)
            case ColdRead():
                return self._read(command, took_s)
            case ColdProbe(request_id, is_routine=True):
                return self._done(request_id, self._failure_of_probe(), took_s)
            case ColdProbe(request_id, _, commits):
                return self._probe(request_id, range(*commits), took_s)
            case ColdOpen():
                return self._open(command, took_s)
            case ColdClose():
                return self._close(command, took_s)
            case _:
                return None

    def failure(self, *, writes: bool, reads: bool = False) -> Failure | None:
        """Return the failure of the next I/O, or None if it succeeds."""
        if not self.disk.is_mounted:
            return Failure(FailureKind.GONE, "not mounted")
        plan = self.disk.plan
        if plan is None:
            return None
        is_hit = plan.hits(self._count)
        self._count += 1
        if not is_hit:
            return None
        if plan.kind == "corrupt":
            return Failure(FailureKind.CORRUPT, "injected") if reads else None
        kind = _KINDS.get(plan.kind)
        if writes and kind is FailureKind.NO_SPACE:
            self.disk.full_at = self._loop.now
        return Failure(kind, "injected") if kind and (writes or plan.kind == "eio") else None

    def _failure_of_probe(self) -> Failure | None:
        """Return the failure of a probe, if any.

        A probe that opens the store of an earlier process empties its log first.
        """
        kept_bytes = self.disk.used_bytes - self.disk.size_bytes if self.disk.ledger else 0
        size_bytes = self.disk.used_bytes if self._is_known else kept_bytes
        return self.failure(writes=True, reads=True) or self.no_room(size_bytes + 1)

    def no_room(self, size_bytes: int) -> Failure | None:
        return Failure(FailureKind.NO_SPACE, "full") if size_bytes > self.disk.room_bytes else None

    def _closed(self) -> Failure | None:
        return None if self._is_open else Failure(FailureKind.GONE, "the store is closed")

    def _done(self, request_id: int, failure: Failure | None, took_s: float) -> ColdAnswer:
        failure = failure or self._closed()
        return ColdFailed(request_id, failure, took_s) if failure else ColdDone(request_id, took_s)

    def _probe(self, request_id: int, commits: range, took_s: float) -> ColdAnswer:
        """Open a closed store, discarding any earlier process's log, and any other ledger."""
        failure = self._failure_of_probe()
        if failure is None and not self._is_open:
            if self.disk.ledger and self.disk.ledger.last_commit not in commits:
                self.disk.ledger = None
            if not self._is_known:
                self.disk.empty_log()
            self._is_open = True
            self._is_known = True
            self.disk.marker = None
        if failure is None:
            return ColdDone(request_id, took_s, not self.disk.blocks, self.disk.ledger is not None)
        return self._done(request_id, failure, took_s)

    def _write(self, write: ColdWrite, took_s: float) -> ColdAnswer:
        failure = self.failure(writes=True) or self._closed()
        more_bytes = sum(len(block) for _, block in write.blocks)
        if more_bytes > write.capacity_bytes:
            failure = Failure(FailureKind.TOO_LARGE, "more at once than the store may hold")
        if write.blocks and self.disk.room_bytes < math.inf:
            size_bytes = min(self.disk.size_bytes + more_bytes, write.capacity_bytes)
            failure = failure or self.no_room(
                size_bytes + self.disk.used_bytes - self.disk.size_bytes
            )
        if failure is not None:
            return ColdFailed(write.request_id, failure, took_s)
        blocks = self.disk.blocks
        for number, block in write.blocks:
            blocks.setdefault(number, block)
        self.disk.capacity_bytes = write.capacity_bytes
        while self.disk.size_bytes > write.capacity_bytes:
            self.disk.evicted(keys_in(blocks.pop(min(blocks))))
        return ColdWritten(write.request_id, min(blocks, default=0), self.disk.size_bytes, took_s)

    def _read(self, read: ColdRead, took_s: float) -> ColdAnswer:
        blocks = tuple(self.disk.block(number, read.metadata_only) for number in read.numbers)
        failure = self._closed() or self.failure(writes=False, reads=any(blocks))
        if failure is None:
            return ColdBlocks(
                read.request_id, _PACKER.cut(blocks, read.ordinals, read.metadata_only), took_s
            )
        if failure.kind is FailureKind.CORRUPT:
            return ColdBlocks(read.request_id, (None,) * len(blocks), took_s, failure)
        return ColdFailed(read.request_id, failure, took_s)

    def _open(self, command: ColdOpen, took_s: float) -> ColdAnswer:
        request_id = command.request_id
        failure = self.failure(writes=True)
        self._is_open = self._is_known = failure is None
        if failure is not None:
            return ColdFailed(request_id, failure, took_s)
        disk = self.disk
        if command.wipe:
            disk.wipe()
        marker, disk.marker = disk.marker, None
        if marker is None:
            disk.empty_log()
        found = cbor2.dumps(disk.ledger.open(command.process, disk.verify)) if disk.ledger else b""
        index = disk.index if marker else b""
        return ColdOpened(
            request_id, marker, index, min(disk.blocks, default=0), disk.size_bytes, found
        )

    def _close(self, close: ColdClose, took_s: float) -> ColdAnswer:
        failure = self.failure(writes=True) if self._is_open else None
        if self._is_open and failure is None:
            self.disk.marker = close.marker
            self.disk.index = close.index
            for file in self.disk.files.values():
                file.is_synced = True
        self._is_open = False
        if failure is not None:
            return ColdFailed(close.request_id, failure, took_s)
        return ColdDone(close.request_id, took_s)

    # --- the ledger's thread --------------------------------------------------------------------

    def _pass_to_ledger(self, command: ColdLedgerCommand) -> None:
        hangs = Failure(FailureKind.TIMEOUT, "the ledger's last commit has not ended")
        if failure := self._closed() or (hangs if self._ledger_work else None):
            self._tell(ColdFailed(command.request_id, failure, 0.0))
            return
        self._ledger_work = work = self._at_ledger(command)
        run_thread(self._loop, work, lambda: self._host.is_running)

    def _at_ledger(self, command: ColdLedgerCommand) -> Thread[None]:
        """Carry out a command on the ledger.

        A crash may come before the commit is durable, or between that and its answer.
        """
        loop = self._loop
        disk = self.disk
        is_commit = isinstance(command, ColdCommit)
        began = loop.now
        sync_s = loop.random.choice(SYNC_S)
        yield from self.operation(more_s=loop.uniform(0.0, sync_s))
        result: object = self.failure(writes=is_commit)
        if not isinstance(command, ColdCommit):
            slots = cbor2.loads(command.slots)
            result = result or (disk.ledger.load(slots) if disk.ledger else _MISSING)
        elif result is None or (disk.is_mounted and loop.chance(APPLIED_ANYWAY)):
            size_bytes = len(command.data) + sum(map(len, command.values))
            yield from self.timing.watched(self._write_commit(size_bytes))
            committed = self._commit(Commit.decode(command.data, command.values))
            is_doubtful = disk.doubtful_commits and loop.chance(disk.doubtful_commits)
            result = result or (_DOUBTFUL if is_doubtful else committed)
            yield loop.uniform(0.0, sync_s)
        self._ledger_work = None
        if isinstance(result, Failure):
            loop.note(self._host.name, f"fails a {type(command).__name__}: {result.kind}")
            self._tell(ColdFailed(command.request_id, result, loop.now - began))
        else:
            self._tell(ColdLedgerDone(command.request_id, cbor2.dumps(result)))
        self.resume()

    def _write_commit(self, size_bytes: int) -> Thread[None]:
        loop = self._loop
        disk = self.disk
        stalled_at = loop.now
        while loop.now < stalled_at + disk.commit_s:  # healing ends the stall
            disk.faulty_at = loop.now
            yield STALL_STEP_S
        yield from self.timing.limp(size_bytes, syncs=True)
        yield disk.move(size_bytes, loop.now)

    def _commit(self, commit: Commit) -> Committed | Failure:
        disk = self.disk
        if commit.is_new:
            disk.ledger = Ledger()
        if (ledger := disk.ledger) is None:
            return _MISSING
        before = Ledger(ledger) if disk.room_bytes < math.inf else ledger
        committed = ledger.commit(commit)
        if ledger.used_bytes > before.used_bytes and (full := self.no_room(disk.used_bytes)):
            disk.ledger = before
            return full
        disk.evicted(ledger.keys(id for id, *_ in committed.evicted))
        self._loop.note(self._host.name, ledger.describe(commit, committed))
        return committed


def _one_wait(seconds: float) -> Thread[None]:
    yield seconds
