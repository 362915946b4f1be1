"""The main loop of the cold process, which carries out a node's commands on the cold tier's disk.

The cold tier consists of a log of compressed blocks, the ledger (a database of the persistent
entries), and parts (the files of large values).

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
    NO_REQUEST_ID,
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

DIRECTORY_CHECK_INTERVAL_S = 0.5  # between two checks of the directory
FAULT_CHECK_S = 0.05  # how often an injected delay checks whether its fault has ended

_LEDGER_HANGS = Failure(
    FailureKind.TIMEOUT, "the last commit to the database of persistent entries has not finished"
)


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
        """Set up the worker for the store in ``directory``, with three sockets to the node.

        Args:
            directory: The store's directory.
            commands: Carries the node's commands, and their answers.
            faults: Carries simulated disk faults, for testing.
            data: The node's data directory, if that is not the parent of ``directory``.
            connections: Carries clients' TCP connections, for transfers of large values.
            node: The node's id.
        """
        # The sockets to the node.
        self._command_socket = commands
        self._command_frames = ColdFrameReader(commands)
        self._fault_socket = faults
        self._fault_frames = ColdFrameReader(faults)
        self._connections = connections
        self._send_lock = threading.Lock()
        self._unanswered: set[int] = set()  # request ids

        # The disk, and any failure that the periodic check has found.
        self._directory = directory
        self._faults = Faults(self._delay)
        self._operations = Operations()
        self._store = ColdStore(directory, self._faults, data, node, self._operations)
        self._packer = Packer()
        self._directory_failure: Failure | None = None
        self._ledger_failure: Failure | None = None
        self._next_check_at = 0.0

        # Threads for slow work.
        self._parts: PartWorkers | None = None  # created when first needed
        self._ledger_thread = ThreadPoolExecutor(1, "ledger")
        self._ledger_work: Future[ColdAnswer] | None = None
        self._speed_test_thread = ThreadPoolExecutor(1, "speed test")
        self._speed_test: Future[ColdAnswer] | None = None

        # Threads that report on the disk.
        self._space_gauge = SpaceGauge(
            directory, lambda size: self._send_unless_gone(ColdSpace(size))
        )
        self._activity_reporter = ActivityReporter(
            directory, self._current_activity, lambda: self._faults.stall_s, self._send_unless_gone
        )
        self._delay_reporter = DelayReporter(directory, self._operations, self._send_unless_gone)

    def run(self) -> None:
        """Run until ColdStop, or until the node is gone, which drops the queued commands.

        After an unexpected error the last answer is ColdDied.
        """
        try:
            self._send(ColdStarted())
            while self._serve_next_command():
                pass
        except EOFError:
            return
        except Exception as error:
            self._send(ColdDied(f"{type(error).__name__}: {error}"))
            raise

    def _serve_next_command(self) -> bool:
        """Wait briefly for a command and carry it out. Return False if it says to stop."""
        is_readable = self._wait_until_readable(self._command_socket, DIRECTORY_CHECK_INTERVAL_S)
        self._run_periodic_checks()
        if self._ledger_work and self._ledger_work.done():
            self._ledger_work.result()  # raises any unexpected error of the ledger's thread

        frame = self._command_frames.next() if is_readable else None

        # Faults that an operator injects for testing come on a socket of their own. Read them
        # before running the command, so that a fault that was sent first applies to it.
        self._receive_faults()
        if frame is None:
            return True

        command: ColdCommand = decode(frame)
        if isinstance(command, ColdStop):
            return False

        # While a command is unanswered, a thread keeps telling the node that the disk is alive.
        self._unanswered.add(getattr(command, "request_id", NO_REQUEST_ID))
        self._activity_reporter.wake()
        self._carry_out(command)
        return True

    def _current_activity(self) -> Activity:
        """Return a snapshot of the unanswered commands, and of the bulk I/O that is at the disk."""
        bulk = [operation for operation in self._operations.under_way() if operation.is_bulk]
        commands_at_network = self._parts.commands_at_network if self._parts else 0
        return Activity(len(self._unanswered), commands_at_network, frozenset(bulk))

    def _wait_until_readable(self, source: socket, timeout_s: float) -> bool:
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
            self._apply_fault(decode(frame))

    def _apply_fault(self, fault: ColdFault) -> None:
        """Start or clear a disk fault that an operator has injected for testing, and log it."""
        plan = None  # A fault without a kind clears the current one.
        try:
            if fault.kind:
                plan = FaultPlan(fault.kind, fault.ms, fault.rate, fault.for_ms)
        except ValueError as error:
            self._send(ColdNote("warning", "cold_fault_rejected", (("error", str(error)),)))
            return

        self._faults.use(plan)
        if self._parts is not None:  # The background threads have a fault injector of their own.
            self._parts.faults.follow(self._faults)

        # The node writes our log messages for us.
        fields = (
            ("kind", fault.kind or "cleared"),
            ("ms", fault.ms),
            ("rate", fault.rate),
            ("for_ms", fault.for_ms),
            ("because", "a simulated disk fault was injected or cleared, for testing"),
        )
        self._send(ColdNote("warning", "cold_fault", fields))

    def _delay(self, seconds: float) -> None:
        """Sleep for an injected delay, but wake early if the fault ends or is replaced."""
        plan = self._faults.plan
        deadline = monotonic() + seconds
        while self._faults.plan is plan:
            remaining_s = deadline - monotonic()
            if remaining_s <= 0:
                return
            if self._wait_until_readable(self._fault_socket, min(remaining_s, FAULT_CHECK_S)):
                self._receive_faults()

    # --- commands -------------------------------------------------------------------------------

    def _carry_out(self, command: ColdCommand) -> None:
        """Run a command here, or pass it to another thread. Either way the node gets an answer."""
        started_at = monotonic()
        if isinstance(command, ColdPartCommand):
            self._pass_to_part_workers(command, started_at)
            return
        if isinstance(command, ColdLedgerCommand):
            self._pass_to_ledger(command, started_at)
            return

        # No transfer may have a file open while the store is opened or closed.
        if self._parts is not None and isinstance(command, ColdOpen | ColdClose):
            self._parts.finish()

        match command:
            case ColdWrite():
                self._write(command, started_at)
            case ColdTrim(request_id, capacity_bytes, before):  # A write of no blocks only evicts.
                empty_write = ColdWrite(request_id, (), capacity_bytes)
                self._write(empty_write, started_at, drop_before=before)
            case ColdRead():
                self._read(command, started_at)
            case ColdProbe(request_id, is_routine=True):  # a quick test of a disk that is in use
                failure = self._directory_failure or self._store.probe_in_use()
                self._send_outcome(request_id, failure, started_at)
            case ColdProbe(request_id, commits=commits):  # tests whether a failed disk is back
                self._probe(request_id, range(*commits), started_at)
            case ColdSpeedTest(request_id, is_sustained):
                effort = SUSTAINED if is_sustained else BRIEF
                self._start_speed_test(request_id, effort, started_at)
            case ColdOpen():
                self._open(command, started_at)
            case ColdClose():
                self._close(command, started_at)
            case ColdFault() | ColdStop() | ColdKill():
                raise ValueError(f"{type(command).__name__} is unexpected here")
            case _:
                assert_never(command)

    def _check_store(self) -> Failure | None:
        """Return why the store cannot be used, or None if it is open and its directory is there."""
        if self._directory_failure is not None:
            return self._directory_failure
        return self._store.check_open()

    def _pass_to_part_workers(self, command: ColdPartCommand, started_at: float) -> None:
        """Hand a command about the files of large values to the threads that do their I/O.

        If the store is not usable, the node gets a failure instead.
        """
        failure = self._check_store()

        # The node may pass along a client's connection, on a separate socket. Take it even if the
        # command will fail, or the next command would get the wrong connection.
        connection = None
        has_connection = isinstance(command, ColdMovePart) and command.descriptor >= 0
        if has_connection:
            assert self._connections is not None
            _, descriptors, _, _ = recv_fds(self._connections, bufsize=1, maxfds=1)
            if descriptors:
                connection = socket(fileno=descriptors[0])
            else:
                failure = Failure(FailureKind.SHED, "the cold process has too many open files")

        if failure is None:
            self._get_part_workers().carry_out(command, connection)
            return

        self._send_outcome(command.request_id, failure, started_at)
        if connection is not None:
            connection.close()

    def _pass_to_ledger(self, command: ColdLedgerCommand, started_at: float) -> None:
        """Run a database command on the ledger's own thread, and answer the node when it is done.

        The node sends one such command at a time. If the thread is still busy, the previous command
        has timed out and hangs, so this one fails at once.
        """
        failure = self._check_store()
        is_thread_busy = self._ledger_work is not None and not self._ledger_work.done()
        if failure is None and is_thread_busy:
            failure = _LEDGER_HANGS
        if failure is not None:
            self._send_outcome(command.request_id, failure, started_at)
            return

        # Decode the command here, so that the ledger's thread does only the work on the disk.
        operation: Callable[[Faults], object]
        if isinstance(command, ColdCommit):
            commit = Commit.decode(command.data, command.values)
            if commit.is_new:
                # The commit replaces the database. Close the old one in the thread that reads it.
                self._store.close_ledger()
            operation = partial(self._store.commit, commit)
        else:
            operation = partial(self._store.load, cbor2.loads(command.slots))

        def run_operation(faults: Faults) -> ColdAnswer:
            result = operation(faults)
            if isinstance(result, Failure):
                return ColdFailed(command.request_id, result, monotonic() - started_at)
            return ColdLedgerDone(command.request_id, cbor2.dumps(result))

        injected_faults = self._get_part_workers().faults  # simulated disk errors, for testing
        self._ledger_work = self._ledger_thread.submit(run_operation, injected_faults)
        self._ledger_work.add_done_callback(lambda done: self._send_unless_gone(done.result()))

    def _start_speed_test(self, request_id: int, effort: Effort, started_at: float) -> None:
        """Run a speed test on a thread of its own, so that no other command waits for it."""
        failure = self._check_store()
        if failure is not None:
            self._send_outcome(request_id, failure, started_at)
            return

        def run_test(faults: Faults) -> ColdAnswer:
            try:
                writing, reading = run_speed_test(self._directory, faults, effort)
            except OSError as error:
                return ColdFailed(request_id, from_oserror(error), monotonic() - started_at)
            return ColdSpeedTested(request_id, writing, reading)

        injected_faults = self._get_part_workers().faults  # simulated disk errors, for testing
        self._speed_test = self._speed_test_thread.submit(run_test, injected_faults)
        self._speed_test.add_done_callback(lambda done: self._send_unless_gone(done.result()))

    def _wait_for_thread(self, work: Future[ColdAnswer] | None) -> None:
        """Wait for another thread's work, while still accepting the end of an injected fault."""
        while work and not wait([work], FAULT_CHECK_S).done:
            self._receive_faults()

    def _send_unless_gone(self, answer: ColdAnswer) -> None:
        with suppress(EOFError):  # the main thread notices it, too
            self._send(answer)

    def _get_part_workers(self) -> PartWorkers:
        """Return the threads that do the I/O of parts, starting them on first use."""
        if self._parts is None:
            self._parts = PartWorkers(
                self._directory,
                send=self._send_unless_gone,
                signs_of_life=lambda: self._activity_reporter.reports,
                operations=self._operations,
            )
            self._parts.faults.follow(self._faults)
        return self._parts

    def _write(self, command: ColdWrite, started_at: float, drop_before: int = 0) -> None:
        """Append blocks to the log, drop any blocks numbered below ``drop_before``, and answer."""
        store = self._store
        failure = self._directory_failure  # set if the periodic check has found the disk missing
        if failure is None:
            failure = store.write(command.blocks, command.capacity_bytes)
        if failure is None and drop_before > 0:
            failure = store.drop_before(drop_before)

        took_s = monotonic() - started_at
        if failure is None:
            self._send(ColdWritten(command.request_id, store.oldest, store.size_bytes, took_s))
        else:
            self._send(ColdFailed(command.request_id, failure, took_s))

    def _read(self, command: ColdRead, started_at: float) -> None:
        """Read the requested entries from the disk, and send them to the node.

        Entries are stored in blocks of several. The command names each entry by its block's number
        (``numbers``) and by its position in that block (``ordinals``).
        """
        distinct_numbers = tuple(dict.fromkeys(command.numbers))  # Read each block only once.
        result = self._directory_failure or self._store.read(
            distinct_numbers, command.metadata_only
        )
        took_s = monotonic() - started_at
        if isinstance(result, Failure):
            self._send(ColdFailed(command.request_id, result, took_s))
            return

        blocks, first_damage = result
        blocks_by_number = dict(zip(distinct_numbers, blocks, strict=True))
        requested_blocks = [blocks_by_number[number] for number in command.numbers]
        entries = self._packer.cut(requested_blocks, command.ordinals, command.metadata_only)
        self._send(ColdBlocks(command.request_id, entries, took_s, first_damage))

    def _probe(self, request_id: int, commits: range, started_at: float) -> None:
        """Test whether a failed disk works again, reopening the store if necessary, and answer.

        The node expects its ledger to end with one of the commit numbers in ``commits``. Any other
        ledger is deleted when the store is reopened.
        """
        self._wait_for_thread(self._ledger_work)
        store = self._store
        failure = store.probe(commits)
        self._next_check_at = 0.0  # check the directory again at once

        if failure is None:
            is_log_empty = store.size_bytes == 0
            answer = ColdDone(
                request_id,
                took_s=store.probed_s,
                is_empty=is_log_empty,
                has_ledger=store.has_ledger,
            )
            self._send(answer)
            return

        if failure.kind is FailureKind.NO_SPACE:
            self._space_gauge.note_full(started_at)  # Measure the available space again soon.
        self._send_outcome(request_id, failure, started_at)

    def _open(self, command: ColdOpen, started_at: float) -> None:
        """Open the store, and tell the node what has survived on the disk."""
        self._wait_for_thread(self._ledger_work)
        store = self._store
        has_data_to_restore = not command.wipe and (store.marker_bytes > 0 or store.has_ledger)
        if has_data_to_restore:
            self._send(ColdOpening(store.marker_bytes))  # Warn the node that this may take a while.

        opened = store.open(wipe=command.wipe, process=command.process)
        self._directory_failure = None
        if isinstance(opened, Failure):
            self._send_outcome(command.request_id, opened, started_at)
            return

        if opened.note is not None:  # Some files were damaged. Have the node log that.
            fields = (
                ("note", opened.note),
                ("effect", "entries on this disk may have been lost"),
                ("remedy", "check `dmesg`, and replace the disk if it reports errors"),
            )
            self._send(ColdNote("error", "cold_store_damaged", fields))

        encoded_ledger = cbor2.dumps(opened.ledger) if opened.ledger else b""
        self._send(
            ColdOpened(
                command.request_id,
                marker=opened.marker,
                index=opened.index,
                oldest=store.oldest,
                size_bytes=store.size_bytes,
                ledger=encoded_ledger,
            )
        )

    def _close(self, command: ColdClose, started_at: float) -> None:
        """Close the store, and answer the node.

        Closing saves the index of entries. On a full disk, blocks are evicted to make room for it.
        The answer then tells the node which blocks are left.
        """
        self._wait_for_thread(self._ledger_work)
        # A speed test has a file open, and the disk may be unmounted next.
        self._wait_for_thread(self._speed_test)

        store = self._store
        size_before_bytes = store.size_bytes
        failure = store.close(command.marker, command.index)
        if command.is_final:
            store.forbid_opening()

        has_evicted = store.size_bytes != size_before_bytes
        if failure is None and has_evicted:
            took_s = monotonic() - started_at
            self._send(ColdWritten(command.request_id, store.oldest, store.size_bytes, took_s))
        else:
            self._send_outcome(command.request_id, failure, started_at)

    def _send_outcome(self, request_id: int, failure: Failure | None, started_at: float) -> None:
        """Answer a command with its failure, or with a plain success if there is none."""
        took_s = monotonic() - started_at
        if failure is None:
            self._send(ColdDone(request_id, took_s))
        else:
            self._send(ColdFailed(request_id, failure, took_s))

    def _send(self, message: Message) -> None:
        """Send a message to the node, from any thread; EOFError if the node is gone."""
        self._unanswered.discard(getattr(message, "request_id", NO_REQUEST_ID))
        try:
            with self._send_lock:
                send(self._command_socket, deque(encode(message)))
        except ConnectionError as error:
            raise EOFError from error

    # --- the directory --------------------------------------------------------------------------

    def _run_periodic_checks(self) -> None:
        """If it is time, close unused connections, and check the disk and its free space."""
        now = monotonic()
        if now < self._next_check_at:
            return
        self._next_check_at = now + DIRECTORY_CHECK_INTERVAL_S

        if self._parts is not None:
            self._parts.idle_channels.expire(now)

        # Tell the node, once, if the store's directory has been unmounted or moved away.
        was_already_reported = self._directory_failure is not None
        failure = self._store.check()
        self._directory_failure = failure
        if failure is not None and not was_already_reported:
            fields = (
                ("error", failure.detail),
                ("effect", "this node cannot use its disk"),
                ("remedy", "check that the disk is still mounted at the cold directory"),
            )
            self._send(ColdNote("error", "cold_store_gone", fields))
            self._send(ColdFailed(NO_REQUEST_ID, failure, took_s=0.0))

        is_store_open = self._store.check_open() is None  # None means no failure.
        if is_store_open:
            self._space_gauge.poll()

            # Tell the node, once, if a file of the ledger was deleted. An idle node writes nothing,
            # so it would not notice that otherwise.
            previous_failure = self._ledger_failure
            self._ledger_failure = self._store.check_ledger()
            if self._ledger_failure is not None and previous_failure is None:
                self._send(ColdFailed(NO_REQUEST_ID, self._ledger_failure, 0.0))
