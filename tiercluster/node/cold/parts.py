"""File I/O for parts (the files of large values), in threads so that other I/O never waits.

    one thread           creates, unlinks and lists files, in the order of the commands
    one                  syncs the files that the ledger is to record as durable, and checks sizes
    one for a transfer   moves pieces between a file and a channel, with a buffer of one piece
    the watchdog         tells a caller that its transfer waits for a disk that is working

Each command is answered once. A thread owns its file and its channel; others only interrupt it.
An idle channel has no thread and no buffer, and is not read until a command names it.
"""

from __future__ import annotations

import errno
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum, auto
from functools import lru_cache
from socket import socket

import cbor2

from tiercluster.cluster.large.channels import Channel, NotOpened, Timeouts, connect
from tiercluster.cluster.large.tickets import MAGIC, REUSE_S, IdleChannels, read_ticket
from tiercluster.cluster.net.tls import server_context
from tiercluster.common.clock import monotonic
from tiercluster.common.files import sync_directory
from tiercluster.errors import ProtocolError
from tiercluster.node.common.cold_messages import (
    MAX_TRANSFERS,
    SILENT_S,
    ColdAnswer,
    ColdCheckParts,
    ColdCutChannels,
    ColdFailed,
    ColdListParts,
    ColdMovePart,
    ColdPartCommand,
    ColdPartDone,
    ColdRemoveParts,
    ColdSyncParts,
)
from tiercluster.node.common.failures import Failure, FailureKind, from_oserror
from tiercluster.node.store.tiers.injected_faults import Faults
from tiercluster.operations.part_files import DamagedFile, PartFile, file_bytes
from tiercluster.operations.parts import RELAYED_PIECES, SUFFIX, bytes_of, pieces, read_part
from tiercluster.platforms.files import drop_cached, stop_readahead, sync_file
from tiercluster.platforms.memory import is_cached, uncleared

from .directory import NAME
from .disk import FairSemaphore, Flusher, Operations

MAX_THREADS = 2 * MAX_TRANSFERS  # includes aborted transfers that still hang in disk I/O
MAX_IDLE_CHANNELS = 256
WATCH_S = 0.05  # between two looks of the watchdog, and of an injected delay
IDLE_S = 10.0  # without a byte from the other side
PIECE_S = 60.0  # for the other side to send or take one piece, and for the disk's queue to move
FLUSHED_PIECES = 4  # the pieces written between two flushes

_FILE_NAME = re.compile(rf"[0-9a-f]+-[0-9]+{re.escape(SUFFIX)}")
_SHED = Failure(FailureKind.SHED, "too many transfers")
_HUNG = Failure(FailureKind.TIMEOUT, f"a read or write of a part has taken over {PIECE_S:g} s")

_server_context = lru_cache(1)(server_context)


class PartWorkers:
    """Runs the commands about parts in worker threads.

    Args:
        send: Takes the answers. It is called from any thread.
        signs_of_life: Returns a number that grows while the disk is working.
        operations: Lists the workers' I/O, so that other threads can watch it.
    """

    def __init__(
        self,
        directory: str,
        send: Callable[[ColdAnswer], None],
        signs_of_life: Callable[[], int],
        operations: Operations,
    ) -> None:
        self.operations = operations
        self._signs_of_life = signs_of_life
        self.directory = directory
        self.send = send
        self.faults = Faults(self._delay)
        self.flusher = Flusher(operations)
        self.read_semaphore = FairSemaphore()
        self.idle = _idle_channels()
        self._in_order = ThreadPoolExecutor(1, "parts")
        self._syncing = ThreadPoolExecutor(1, "syncs")
        self._movers = ThreadPoolExecutor(MAX_THREADS, "transfer")
        self._transfers: list[_Transfer] = []  # replaced, never changed: the watchdog reads it
        self._has_begun = threading.Event()
        threading.Thread(target=self._watch, name="watchdog", daemon=True).start()

    def carry_out(self, command: ColdPartCommand, connection: socket | None) -> None:
        if isinstance(command, ColdCutChannels):
            self._cut(command)
            return
        if not isinstance(command, ColdMovePart):
            may_wait = isinstance(command, ColdSyncParts | ColdCheckParts)
            thread = self._syncing if may_wait else self._in_order
            thread.submit(self._change_directory, command)
            return
        transfer = _Transfer(self, command, connection)
        running = self._running()
        with suppress(RuntimeError):  # the system allows no more threads
            if len(running) < MAX_THREADS:
                if command.creates:
                    transfer.creation = self._in_order.submit(self._create, command)
                self._movers.submit(transfer.run)
                self._transfers = [*running, transfer]
                self._has_begun.set()
                return
        transfer.refuse()

    def _running(self) -> list[_Transfer]:
        return [transfer for transfer in self._transfers if not transfer.has_ended.is_set()]

    @property
    def at_network(self) -> int:
        """The number of transfers that are not waiting for the disk."""
        return sum(transfer.step is _Step.AT_NETWORK for transfer in self._running())

    def take_idle(self, name: bytes) -> Channel:
        """Return the idle channel of this name; `NotOpened` if it has been closed."""
        for transfer in self._transfers:
            if transfer.secret == name:  # the caller had its last byte before this thread went on
                transfer.has_ended.wait(IDLE_S)
        if channel := self.idle.take(name, monotonic()):
            return channel
        raise NotOpened("the channel has been closed")

    def _close_idle(self) -> None:
        """Close the idle channels, and those of the running transfers when they end."""
        self.idle.close()
        self.idle = _idle_channels()

    def _cut(self, command: ColdCutChannels) -> None:
        self._close_idle()
        for transfer in self._transfers:
            if transfer.request_id in command.transfers:
                transfer.cut()
        self.send(ColdPartDone(command.request_id))

    def finish(self) -> None:
        """End all transfers, and wait until no file is open."""
        self._close_idle()
        for transfer in self._transfers:
            transfer.interrupt()
        for transfer in self._transfers:
            transfer.has_ended.wait()
        for thread in self._in_order, self._syncing:
            thread.submit(self.flusher.wait).result()
        with suppress(OSError):  # a part that was not written fails its checksums
            self.flusher.check()

    def _change_directory(self, command: ColdPartCommand) -> None:
        try:
            with self.operations.running():
                data = self._carry_out_in_directory(command)
        except OSError as error:
            self.send(ColdFailed(command.request_id, from_oserror(error), 0.0))
        else:
            self.send(ColdPartDone(command.request_id, data))

    def _carry_out_in_directory(self, command: ColdPartCommand) -> bytes:
        """Carry out a command that moves no data, and return the data of its answer."""
        self.faults.before_io(writes=False)
        match command:
            case ColdRemoveParts():
                for name in command.names.split():
                    self._unlink(name)
            case ColdSyncParts():
                self._sync(command.names.split())
            case ColdListParts():
                return self._list()
            case ColdCheckParts():
                return bytes(map(self._is_missing, cbor2.loads(command.parts)))
        return b""

    def _create(self, command: ColdMovePart) -> None:
        self.faults.before_io(writes=True)
        part = read_part(command.part)
        self._unlink(part.name)  # never reuse a file: somebody may have mapped it
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        descriptor = os.open(os.path.join(self.directory, part.name), flags, 0o600)
        try:
            PartFile(part, descriptor).allocate()
        except OSError:
            self._unlink(part.name)  # at once: it may have taken the last free block
            raise
        finally:
            os.close(descriptor)

    def _list(self) -> bytes:
        names = bytearray()  # a list of them would take four times the memory
        with os.scandir(self.directory) as files:
            for file in files:
                if _FILE_NAME.fullmatch(file.name):
                    names += f" {file.name}".encode()
        del names[:1]
        return bytes(names)

    def _is_missing(self, packed: bytes) -> bool:
        """Whether the part's file is gone or truncated; OSError if the whole disk is away."""
        part = read_part(packed)
        try:
            return os.stat(os.path.join(self.directory, part.name)).st_size < file_bytes(part)
        except OSError as error:
            if self.failure_of(error, is_write=False).kind is not FailureKind.CORRUPT:
                raise
            return True

    def _sync(self, names: list[str]) -> None:
        for name in names:
            path = os.path.join(self.directory, name)
            with suppress(FileNotFoundError), open(path, "rb", 0) as file:
                sync_file(file.fileno())
        sync_directory(self.directory)

    def _unlink(self, name: str) -> None:
        with suppress(FileNotFoundError):
            os.unlink(os.path.join(self.directory, name))

    def _watch(self) -> None:
        """Check the running transfers, for ever.

        The watchdog counts its own checks, not the time, so a pause of the process fails nothing.
        """
        while self._has_begun.wait():
            self._has_begun.clear()
            silent_s = 0.0
            while running := self._running():
                signs_of_life = self._signs_of_life()
                moves = [transfer.queue_moves for transfer in running]
                time.sleep(WATCH_S)
                silent_s = 0.0 if self._signs_of_life() > signs_of_life else silent_s + WATCH_S
                for transfer, before in zip(running, moves, strict=True):
                    transfer.watch(transfer.queue_moves > before, silent_s < SILENT_S)

    def _delay(self, seconds: float) -> None:
        """Sleep for an injected delay, but wake early if the fault ends or is replaced."""
        plan = self.faults.plan
        while self.faults.plan is plan and seconds > 0:
            time.sleep(min(seconds, WATCH_S))
            seconds -= WATCH_S

    def failure_of(self, error: OSError, is_write: bool) -> Failure:
        """Classify an I/O error on a part's file.

        If the disk is otherwise readable, a missing file or a bad sector only corrupts that part.
        """
        is_of_file = error.errno == errno.ENOENT or (error.errno == errno.EIO and not is_write)
        is_damage = (is_of_file and self._is_disk_readable()) or isinstance(error, DamagedFile)
        return Failure(FailureKind.CORRUPT, str(error)) if is_damage else from_oserror(error)

    def _is_disk_readable(self) -> bool:
        with suppress(OSError), open(os.path.join(self.directory, NAME), "rb", 0) as identity:
            drop_cached(identity.fileno())
            return bool(identity.read()) and self.faults.plan is None
        return False


def _idle_channels() -> IdleChannels[Channel]:
    return IdleChannels(Channel.close, MAX_IDLE_CHANNELS, REUSE_S + IDLE_S)


class _DiskError(Exception):
    """Tells a failure of the disk from one of the channel, which is an OSError too."""


class _Step(Enum):
    """What a transfer is waiting for."""

    AT_NETWORK = auto()
    IN_LINE = auto()  # for its file to be created, for its turn to read, or for earlier flushes
    AT_DISK = auto()


class _Transfer:
    """A read or write of a large value's part (`ColdMovePart`), run in its own thread."""

    def __init__(
        self, workers: PartWorkers, order: ColdMovePart, connection: socket | None
    ) -> None:
        self._workers = workers
        self._order = order
        self._part = read_part(order.part)
        self._channel = None if connection is None else Channel(connection)
        self._lock = threading.Lock()  # so that a channel is not closed while it is interrupted
        self._is_answered = self._is_interrupted = False
        self.step = _Step.AT_NETWORK
        self._waited_s = 0.0
        self._idle = workers.idle
        self.secret = b""  # of its ticket, once the channel is open
        self.request_id = order.request_id
        self.creation: Future[None] | None = None  # of its file
        self.has_ended = threading.Event()

    # --- for other threads ------------------------------------------------------------------------

    def refuse(self) -> None:
        self._answer(_SHED)
        self._close()

    @property
    def queue_moves(self) -> int:
        """Counts the work that the disk has finished, of the kind that this transfer has."""
        return (
            self._workers.flusher.flushes
            if self._order.is_write
            else self._workers.read_semaphore.ended
        )

    def watch(self, has_queue_moved: bool, is_disk_working: bool) -> None:
        """Count one check of the watchdog: ask the caller to wait, or abort after too long a wait.

        A caller that can turn to another member is kept waiting only by a queue that moves.
        """
        with self._lock:  # so that the transfer's own thread stays away from the channel
            step = self.step
            has_caller = self.secret and not self._order.to
            may_wait = has_queue_moved or (self._order.is_patient and is_disk_working)
            if self._channel and has_caller and may_wait and step is not _Step.AT_NETWORK:
                self._channel.send_notice()
        is_advancing = step is _Step.IN_LINE and has_queue_moved
        self._waited_s = 0.0 if is_advancing else self._waited_s + WATCH_S
        if self._waited_s > PIECE_S:
            if step is not _Step.AT_NETWORK:
                self._answer(_HUNG)
            self.interrupt()

    def interrupt(self) -> None:
        with self._lock:
            self._is_interrupted = True
            if self._channel is not None:
                self._channel.interrupt()

    def cut(self) -> None:
        with self._lock:
            if self._channel is not None:
                self._channel.discard_unsent()
        self.interrupt()

    def _answer(self, outcome: ColdPartDone | Failure) -> None:
        with self._lock:
            was_answered, self._is_answered = self._is_answered, True
        if isinstance(outcome, Failure) and not was_answered:
            self._workers.send(ColdFailed(self._order.request_id, outcome, 0.0))
        elif isinstance(outcome, ColdPartDone) and not was_answered:
            self._workers.send(outcome)

    def _close(self) -> None:
        with self._lock:
            channel, self._channel = self._channel, None
        if channel is not None:
            channel.close()

    # --- its own thread ---------------------------------------------------------------------------

    def run(self) -> None:
        """Carry out the transfer, report its outcome to the node, and then release the channel.

        The report comes first, so that the node knows the outcome when the client's call returns.
        """
        if self._is_answered:  # it was refused for lack of a thread, but stayed in the pool's queue
            return
        was_opened = True
        with ExitStack() as stack:
            stack.callback(self.has_ended.set)
            try:
                try:
                    self._open_channel()
                finally:  # any answer but a failure tells the node that the file exists
                    self._await_file()
                work = self._verify if self._order.is_scrub else self._move
                work(self._open_file(stack))
                self._keep_channel()
            except _DiskError as error:
                self._answer(error.args[0])
            except (OSError, ProtocolError) as error:
                was_opened = not isinstance(error, NotOpened | ProtocolError)
            finally:
                self._answer(
                    ColdPartDone(self._order.request_id, is_complete=False, was_opened=was_opened)
                )
                self._close()

    def _open_channel(self) -> None:
        order = self._order
        if not order.ticket:
            return
        ticket = read_ticket(order.ticket)
        if order.channel:
            self._channel = self._workers.take_idle(order.channel)
        if self._is_interrupted:
            raise ConnectionAbortedError
        if order.to:
            self._channel = connect(order.to, ticket, Timeouts(IDLE_S), self._channel)
        elif self._channel is not None:
            tls = _server_context(order.identity) if order.identity and not order.channel else None
            self._channel.accept(tls, ticket.secret, IDLE_S)
        self.secret = ticket.secret

    def _await_file(self) -> None:
        if self.creation is None:
            return
        try:
            with self._in_step(_Step.IN_LINE):
                self.creation.result()
        except OSError as error:
            raise _DiskError(from_oserror(error)) from error

    def _keep_channel(self) -> None:
        with self._lock:
            channel, self._channel = self._channel, None
        if channel is not None:
            self._idle.add(self.secret, channel, monotonic())

    def _open_file(self, stack: ExitStack) -> PartFile:
        path = os.path.join(self._workers.directory, self._part.name)
        with self._at_disk():
            descriptor = os.open(path, os.O_WRONLY if self._order.is_write else os.O_RDONLY)
            stack.callback(os.close, descriptor)
            stop_readahead(descriptor)  # which would read megabytes out of turn
        return PartFile(self._part, descriptor)

    def _move(self, file: PartFile) -> None:
        order = self._order
        channel = self._channel
        size_bytes = min(order.end - order.start, bytes_of(1 if channel else RELAYED_PIECES))
        buffer = memoryview(order.data or _room_between(order.head, size_bytes, order.tail))
        for start in pieces(order.start, order.end):
            at = 0 if channel else len(order.head) + start - order.start
            piece = buffer[at : at + min(order.end - start, bytes_of(1))]
            if channel and order.is_write:
                channel.receive(piece)
            (self._write if order.is_write else self._read)(file, start, piece)
            if channel and not order.is_write:
                (channel.send if order.to else channel.send_piece)(piece)
        if channel and order.to:
            channel.await_stored()
        self._answer(ColdPartDone(order.request_id, b"" if channel or order.is_write else buffer))
        if channel and order.is_write:
            channel.send(MAGIC)

    def _verify(self, file: PartFile) -> None:
        """Verify the checksums of the requested byte range, reading from the disk itself.

        The data is dropped from the page cache afterwards, or it would displace data that clients
        read.
        """
        order = self._order
        buffer = memoryview(bytearray(bytes_of(1)))
        drop_cached(file.descriptor)
        for start in pieces(order.start, order.end):
            self._read(file, start, buffer[: order.end - start])
        drop_cached(file.descriptor)
        self._answer(ColdPartDone(order.request_id))

    def _read(self, file: PartFile, start: int, piece: memoryview) -> None:
        with self._in_turn(file, start, len(piece)), self._at_disk():
            self._workers.faults.before_io(writes=False)
            file.read(start, piece)
            if self._workers.faults.after_read(piece) is not piece:
                raise DamagedFile(f"{self._part.name} is corrupt (injected)")

    def _write(self, file: PartFile, start: int, piece: memoryview) -> None:
        flusher = self._workers.flusher
        end = start + len(piece)
        with self._at_disk():
            self._workers.faults.before_io(writes=True)
            flusher.check()
            file.write(start, (piece,))
        first = start - start % bytes_of(FLUSHED_PIECES)
        is_last = end == self._part.size_bytes
        if is_last or not end % bytes_of(FLUSHED_PIECES):
            with self._at_disk(_Step.IN_LINE):
                flusher.add(file.descriptor, first, end - first, is_last=is_last)

    @contextmanager
    def _in_turn(self, file: PartFile, start: int, size_bytes: int) -> Iterator[None]:
        """Wait for a turn to read, unless the bytes are in the page cache."""
        read_semaphore = self._workers.read_semaphore
        if read_semaphore.is_full and is_cached(file.descriptor, start, size_bytes):
            yield
            return
        with read_semaphore.taken() as turn:
            with self._in_step(_Step.IN_LINE):
                while not turn.wait(WATCH_S):
                    self._check_interrupted()
            yield

    @contextmanager
    def _at_disk(self, step: _Step = _Step.AT_DISK) -> Iterator[None]:
        self._check_interrupted()
        try:
            with self._in_step(step):
                yield
        except OSError as error:
            raise _DiskError(self._workers.failure_of(error, self._order.is_write)) from error

    def _check_interrupted(self) -> None:
        if self._is_interrupted and (self._channel is not None or self._is_answered):
            raise ConnectionAbortedError

    @contextmanager
    def _in_step(self, step: _Step) -> Iterator[None]:
        self._enter(step)
        try:
            if step is _Step.AT_DISK:
                with self._workers.operations.running(is_bulk=True):
                    yield
            else:
                yield
        finally:
            self._enter(_Step.AT_NETWORK)

    def _enter(self, step: _Step) -> None:
        with self._lock:
            self.step = step
        self._waited_s = 0.0


def _room_between(head: bytes, size_bytes: int, tail: bytes) -> bytearray:
    buffer = uncleared(bytearray, len(head) + size_bytes + len(tail))
    buffer[: len(head)] = head
    buffer[len(head) + size_bytes :] = tail
    return buffer
