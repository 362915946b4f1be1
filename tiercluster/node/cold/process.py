"""The cold process: the only one that touches the cold tier's disk.

Commands run one at a time, in order. An I/O error becomes an answer and never ends the process.
Faults arrive on their own socket, so that injecting or clearing one takes effect at once, ahead of
the queued commands. Commands about parts are passed on to threads (`parts.py`); the connections for
their transfers arrive on a third socket. The ledger has a thread too, so no read waits for a sync.
Other threads report that the disk is alive (`activity.py`), and time it (`timing.py`).
"""

from __future__ import annotations

import select
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from socket import recv_fds, socket
from typing import assert_never

import cbor2

from tiercluster.common.clock import monotonic
from tiercluster.node.common.blocks import Packer
from tiercluster.node.common.cold_messages import (
    UNASKED,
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
    ColdMovePart,
    ColdNote,
    ColdOpen,
    ColdOpened,
    ColdOpening,
    ColdPartCommand,
    ColdProbe,
    ColdRead,
    ColdSpace,
    ColdSpeedTest,
    ColdSpeedTested,
    ColdStarted,
    ColdStop,
    ColdTrim,
    ColdWrite,
    ColdWritten,
)
from tiercluster.node.common.failures import Failure, FailureKind, from_oserror
from tiercluster.node.store.ledger.batches import Commit
from tiercluster.node.store.tiers.injected_faults import FaultPlan, Faults

from .activity import Activity, ActivityReporter
from .cold_store import ColdStore
from .disk import Operations
from .frames import ColdFrameReader, Message, decode, encode, send
from .parts import PartWorkers
from .space import SpaceGauge
from .timing import BRIEF, SUSTAINED, DelayReporter, Effort, run_speed_test

CHECK_S = 0.5  # between two checks of the directory
NAP_S = 0.05  # how often an injected delay checks whether its fault has ended

_LEDGER_HANGS = Failure(FailureKind.TIMEOUT, "the ledger's last commit has not ended")


class ColdWorker:
    """The main loop of the cold process, which carries out the node's commands on the disk."""

    def __init__(
        self,
        directory: str,
        commands: socket,
        faults: socket,
        data: str = "",
        connections: socket | None = None,
        node: str = "",
    ) -> None:
        self._directory = directory
        self._connections = connections
        self._parts: PartWorkers | None = None  # from the first command about a part on
        self._ledger_thread = ThreadPoolExecutor(1, "ledger")
        self._ledger_work: Future[ColdAnswer] | None = None
        self._speed_test_thread = ThreadPoolExecutor(1, "speed test")
        self._speed_test: Future[ColdAnswer] | None = None
        self._sending = threading.Lock()
        self._socket = commands
        self._commands = ColdFrameReader(commands)
        self._fault_socket = faults
        self._fault_frames = ColdFrameReader(faults)
        self._faults = Faults(self._delay)
        self._operations = Operations()
        self._store = ColdStore(directory, self._faults, data, node, self._operations)
        self._gauge = SpaceGauge(directory, lambda size: self._send_unless_gone(ColdSpace(size)))
        self._packer = Packer()
        self._gone: Failure | None = None
        self._ledger_gone: Failure | None = None
        self._next_check = 0.0
        self._unanswered: set[int] = set()  # request ids
        self._reporter = ActivityReporter(
            directory, self._work, lambda: self._faults.stall_s, self._send_unless_gone
        )
        self._delays = DelayReporter(directory, self._operations, self._send_unless_gone)

    def run(self) -> None:
        """Run until ColdStop, or until the node is gone, which drops the queued commands.

        After an unexpected error the last answer is ColdDied.
        """
        try:
            self._send(ColdStarted())
            while self._turn():
                pass
        except EOFError:
            return
        except Exception as error:
            self._send(ColdDied(f"{type(error).__name__}: {error}"))
            raise

    def _turn(self) -> bool:
        has_command = self._wait(self._socket, CHECK_S)
        self._check_directory()
        if self._ledger_work and self._ledger_work.done():
            self._ledger_work.result()  # raises what has gone wrong in that thread
        frame = self._commands.next() if has_command else None
        # The two sockets have no order between them, and we have waited only for commands:
        # 1. The node sends a fault, and tells the operator that it is in force.
        # 2. It sends a write, which wakes us.
        # 3. The write succeeds, unless the fault is read first.
        self._receive_faults()
        if frame is None:
            return True
        command: ColdCommand = decode(frame)
        if isinstance(command, ColdStop):
            return False
        self._unanswered.add(getattr(command, "request_id", UNASKED))
        self._reporter.wake()
        self._carry_out(command)
        return True

    def _work(self) -> Activity:
        bulk = [operation for operation in self._operations.under_way() if operation.is_bulk]
        at_network = self._parts.at_network if self._parts else 0
        return Activity(len(self._unanswered), at_network, frozenset(bulk))

    def _wait(self, source: socket, timeout_s: float) -> bool:
        """Whether this socket is readable, or becomes so in time; EOFError if the node is gone."""
        poll = select.poll()
        poll.register(source, select.POLLIN)
        events = poll.poll(timeout_s * 1000)
        if any(event & select.POLLHUP for _, event in events):
            raise EOFError
        return bool(events)

    # --- faults ---------------------------------------------------------------------------------

    def _receive_faults(self) -> None:
        while frame := self._fault_frames.next():
            self._use_fault(decode(frame))

    def _use_fault(self, fault: ColdFault) -> None:
        try:
            plan = _plan_of(fault)
        except ValueError as error:
            self._send(ColdNote("warning", "cold_fault_rejected", (("error", str(error)),)))
            return
        self._faults.use(plan)
        if self._parts is not None:
            self._parts.faults.follow(self._faults)
        fields = (
            ("kind", fault.kind or "cleared"),
            ("ms", fault.ms),
            ("rate", fault.rate),
            ("for_ms", fault.for_ms),
        )
        self._send(ColdNote("warning", "cold_fault", fields))

    def _delay(self, seconds: float) -> None:
        """Sleep for an injected delay, but wake early if the fault ends or is replaced."""
        plan = self._faults.plan
        until = monotonic() + seconds
        while self._faults.plan is plan and (left := until - monotonic()) > 0:
            if self._wait(self._fault_socket, min(left, NAP_S)):
                self._receive_faults()

    # --- commands -------------------------------------------------------------------------------

    def _carry_out(self, command: ColdCommand) -> None:
        started = monotonic()
        if isinstance(command, ColdPartCommand):
            self._pass_on(command, started)
            return
        if isinstance(command, ColdLedgerCommand):
            self._pass_to_ledger(command, started)
            return
        if self._parts is not None and isinstance(command, ColdOpen | ColdClose):
            self._parts.finish()
        match command:
            case ColdWrite():
                self._write(command, started)
            case ColdTrim(request_id, capacity_bytes, before):
                self._write(ColdWrite(request_id, (), capacity_bytes), started, before)
            case ColdRead():
                self._read(command, started)
            case ColdProbe(request_id, is_routine=True):
                self._finish(request_id, self._gone or self._store.probe_in_use(), started)
            case ColdProbe(request_id, _, commits):
                self._probe(request_id, range(*commits), started)
            case ColdSpeedTest(request_id, is_sustained):
                self._start_speed_test(request_id, SUSTAINED if is_sustained else BRIEF, started)
            case ColdOpen():
                self._open(command, started)
            case ColdClose():
                self._close(command, started)
            case ColdFault() | ColdStop() | ColdKill():
                raise ValueError(f"{type(command).__name__} is unexpected here")
            case _:
                assert_never(command)

    def _pass_on(self, command: ColdPartCommand, started: float) -> None:
        connection = None
        failure = self._gone or self._store.check_open()
        if isinstance(command, ColdMovePart) and command.descriptor >= 0:
            assert self._connections is not None
            if descriptors := recv_fds(self._connections, 1, 1)[1]:
                connection = socket(fileno=descriptors[0])
            else:
                failure = Failure(FailureKind.SHED, "the cold process has too many open files")
        if failure is None:
            self._part_workers().carry_out(command, connection)
            return
        self._finish(command.request_id, failure, started)
        if connection is not None:
            connection.close()

    def _pass_to_ledger(self, command: ColdLedgerCommand, started: float) -> None:
        """Run a write or read of the SQLite database on its thread, or fail it if that is busy.

        The thread can be busy only after a timeout, because the node otherwise waits for each
        answer before it sends the next such command.
        """
        failure = self._gone or self._store.check_open()
        if failure or (self._ledger_work and not self._ledger_work.done()):
            self._finish(command.request_id, failure or _LEDGER_HANGS, started)
            return
        work: Callable[[Faults], object]
        if isinstance(command, ColdCommit):
            work = partial(
                self._store.commit, commit := Commit.decode(command.data, command.values)
            )
            if commit.is_new:
                self._store.close_ledger()
        else:
            work = partial(self._store.load, cbor2.loads(command.slots))

        def answer(faults: Faults) -> ColdAnswer:
            if isinstance(result := work(faults), Failure):
                return ColdFailed(command.request_id, result, monotonic() - started)
            return ColdLedgerDone(command.request_id, cbor2.dumps(result))

        self._ledger_work = self._ledger_thread.submit(answer, self._part_workers().faults)
        self._ledger_work.add_done_callback(lambda done: self._send_unless_gone(done.result()))

    def _start_speed_test(self, request_id: int, effort: Effort, started: float) -> None:
        """Run a speed test on a thread of its own, so that no other command waits for it."""
        if failure := self._gone or self._store.check_open():
            self._finish(request_id, failure, started)
            return

        def answer(faults: Faults) -> ColdAnswer:
            try:
                writing, reading = run_speed_test(self._directory, faults, effort)
            except OSError as error:
                return ColdFailed(request_id, from_oserror(error), monotonic() - started)
            return ColdSpeedTested(request_id, writing, reading)

        self._speed_test = self._speed_test_thread.submit(answer, self._part_workers().faults)
        self._speed_test.add_done_callback(lambda done: self._send_unless_gone(done.result()))

    def _await(self, work: Future[ColdAnswer] | None) -> None:
        """Wait for another thread's work, while still accepting the end of an injected fault."""
        while work and not wait([work], NAP_S).done:
            self._receive_faults()

    def _send_unless_gone(self, answer: ColdAnswer) -> None:
        with suppress(EOFError):  # the main thread notices it, too
            self._send(answer)

    def _part_workers(self) -> PartWorkers:
        if self._parts is None:
            self._parts = PartWorkers(
                self._directory,
                send=self._send_unless_gone,
                signs_of_life=lambda: self._reporter.reports,
                operations=self._operations,
            )
            self._parts.faults.follow(self._faults)
        return self._parts

    def _write(self, command: ColdWrite, started: float, before: int = 0) -> None:
        failure = self._gone or self._store.write(command.blocks, command.capacity_bytes)
        if before and failure is None:
            failure = self._store.drop_before(before)
        took_s = monotonic() - started
        if failure is not None:
            self._send(ColdFailed(command.request_id, failure, took_s))
            return
        oldest = self._store.oldest
        size_bytes = self._store.size_bytes
        self._send(ColdWritten(command.request_id, oldest, size_bytes, took_s))

    def _read(self, command: ColdRead, started: float) -> None:
        distinct = tuple(dict.fromkeys(command.numbers))
        found = self._gone or self._store.read(distinct, command.heads)
        took_s = monotonic() - started
        if isinstance(found, Failure):
            self._send(ColdFailed(command.request_id, found, took_s))
            return
        blocks, damaged = found
        by_number = dict(zip(distinct, blocks, strict=True))
        wanted = map(by_number.get, command.numbers)
        excerpts = self._packer.cut(wanted, command.ordinals, command.heads)
        self._send(ColdBlocks(command.request_id, excerpts, took_s, damaged))

    def _probe(self, request_id: int, commits: range, started: float) -> None:
        self._await(self._ledger_work)
        store = self._store
        failure = store.probe(commits)
        self._next_check = 0.0
        if failure is not None and failure.kind is FailureKind.NO_SPACE:
            self._gauge.note_full(started)
        if failure is not None:
            self._finish(request_id, failure, started)
        else:
            self._send(ColdDone(request_id, store.probed_s, not store.size_bytes, store.has_ledger))

    def _open(self, command: ColdOpen, started: float) -> None:
        self._await(self._ledger_work)
        if not command.wipe and (self._store.marker_bytes or self._store.has_ledger):
            self._send(ColdOpening(self._store.marker_bytes))
        opened = self._store.open(wipe=command.wipe, process=command.process)
        self._gone = None
        if isinstance(opened, Failure):
            self._finish(command.request_id, opened, started)
            return
        if opened.note:
            self._send(ColdNote("error", "cold_store_damaged", (("note", opened.note),)))
        log = self._store.oldest, self._store.size_bytes
        ledger = cbor2.dumps(opened.ledger) if opened.ledger else b""
        self._send(ColdOpened(command.request_id, opened.marker, opened.index, *log, ledger))

    def _close(self, command: ColdClose, started: float) -> None:
        self._await(self._ledger_work)
        self._await(self._speed_test)  # it has a file open, and the disk may be unmounted next
        store = self._store
        had_bytes = self._store.size_bytes
        failure = store.close(command.marker, command.index)
        if failure is not None or store.size_bytes == had_bytes:
            self._finish(command.request_id, failure, started)
        else:
            took_s = monotonic() - started
            self._send(ColdWritten(command.request_id, store.oldest, store.size_bytes, took_s))

    def _finish(self, request_id: int, failure: Failure | None, started: float) -> None:
        took_s = monotonic() - started
        done = ColdDone(request_id, took_s)
        self._send(ColdFailed(request_id, failure, took_s) if failure else done)

    def _send(self, message: Message) -> None:
        self._unanswered.discard(getattr(message, "request_id", UNASKED))
        try:
            with self._sending:
                send(self._socket, deque(encode(message)))
        except ConnectionError as error:
            raise EOFError from error

    # --- the directory --------------------------------------------------------------------------

    def _check_directory(self) -> None:
        """Notice a directory that was unmounted or moved away: writes to it would be lost."""
        now = monotonic()
        if now < self._next_check:
            return
        self._next_check = now + CHECK_S
        if self._parts is not None:
            self._parts.idle.expire(now)
        was_gone, self._gone = self._gone, self._store.check()
        if self._gone is not None and was_gone is None:
            self._send(ColdNote("error", "cold_store_gone", (("error", self._gone.detail),)))
            self._send(ColdFailed(UNASKED, self._gone, 0.0))
        if self._store.check_open() is None:
            self._gauge.poll()
            self._check_ledger()

    def _check_ledger(self) -> None:
        """Tell the node, once, if a file of the ledger was deleted.

        An idle node writes nothing, so it would not notice that otherwise.
        """
        was_gone = self._ledger_gone
        self._ledger_gone = self._store.check_ledger()
        if self._ledger_gone is not None and was_gone is None:
            self._send(ColdFailed(UNASKED, self._ledger_gone, 0.0))


def _plan_of(fault: ColdFault) -> FaultPlan | None:
    """Return the plan for this fault, or None if it clears the current fault.

    Raises:
        ValueError: The fault is invalid.
    """
    if not fault.kind:
        return None
    return FaultPlan(fault.kind, fault.ms, fault.rate, fault.for_ms)
