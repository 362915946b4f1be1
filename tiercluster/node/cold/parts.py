"""Reads and writes the files of large values in threads, so that other I/O never waits.

A part is one such file, and is moved in pieces. Its bytes travel either in the node's command
and its answer, or over a channel: a TCP connection to a client or another node.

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
from tiercluster.common.interpreter import interpreter
from tiercluster.errors import ProtocolError
from tiercluster.node.common.cold_messages import (
    MAX_DISK_SILENCE_S,
    MAX_TRANSFERS,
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
from tiercluster.operations.parts import RELAYED_PIECES, SUFFIX, Part, bytes_of, pieces, read_part
from tiercluster.platforms.files import drop_cached, stop_readahead, sync_file
from tiercluster.platforms.memory import is_cached, uncleared
from tiercluster.platforms.system_calls import allows_mincore

from .directory import IDENTITY_FILE
from .disk import FairSemaphore, Flusher, Operations

MAX_THREADS = 2 * MAX_TRANSFERS  # includes aborted transfers that still hang in disk I/O
MAX_IDLE_CHANNELS = 256
WATCHDOG_INTERVAL_S = 0.05  # between two checks of the watchdog, and of an injected delay
IDLE_S = 10.0  # without a byte from the other side
# For the other side to send or take one piece, and for the disk's queue to move.
PIECE_TIMEOUT_S = 60.0
FLUSHED_PIECES = 4  # the pieces written between two flushes

_FILE_NAME = re.compile(rf"[0-9a-f]+-[0-9]+{re.escape(SUFFIX)}")
_SHED = Failure(FailureKind.SHED, "too many transfers")
_TIMED_OUT = Failure(
    FailureKind.TIMEOUT, f"a read or write of a part has taken over {PIECE_TIMEOUT_S:g} s"
)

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
        """Create the threads for the files in ``directory``. They answer by calling ``send``."""
        self.directory = directory
        self.send = send
        self.operations = operations  # the disk I/O that is under way
        self._signs_of_life = signs_of_life  # returns a count that grows while the disk works

        # Shared by all transfers.
        self.faults = Faults(self._delay)  # simulated disk errors, for testing
        self.flusher = Flusher(operations)
        self.read_semaphore = FairSemaphore()  # limits the number of concurrent reads
        self.idle_channels = _new_channel_pool()  # open connections, kept for reuse

        self._directory_thread = ThreadPoolExecutor(1, "parts")  # creates, deletes and lists files
        self._sync_thread = ThreadPoolExecutor(1, "syncs")
        self._transfer_threads = ThreadPoolExecutor(MAX_THREADS, "transfer")

        # A watchdog thread looks for stuck transfers. It reads this list without a lock, so the
        # list is replaced instead of modified.
        self._transfers: list[_Transfer] = []
        self._transfer_started = threading.Event()
        threading.Thread(target=self._run_watchdog, name="watchdog", daemon=True).start()

    def carry_out(self, command: ColdPartCommand, connection: socket | None) -> None:
        """Hand a command to the right thread. ``connection`` is a transfer's new channel."""
        if isinstance(command, ColdCutChannels):
            self._close_idle_channels()
            for transfer in self._transfers:
                if transfer.request_id in command.transfers:
                    transfer.cut()
            self.send(ColdPartDone(command.request_id))
        elif isinstance(command, ColdMovePart):
            self._start_transfer(command, connection)
        elif isinstance(command, ColdSyncParts | ColdCheckParts):  # these may take long
            self._sync_thread.submit(self._run_directory_command, command)
        else:
            self._directory_thread.submit(self._run_directory_command, command)

    def _start_transfer(self, command: ColdMovePart, connection: socket | None) -> None:
        """Start a thread that reads or writes one file, or refuse if no thread is available."""
        transfer = _Transfer(self, command, connection)
        running = self._running_transfers()
        if len(running) >= MAX_THREADS:
            transfer.refuse()
            return

        try:
            if command.creates:  # The file is new. The transfer waits until it has been created.
                transfer.creation = self._directory_thread.submit(self._create, command)
            self._transfer_threads.submit(transfer.run)
        except RuntimeError:  # the system allows no more threads
            transfer.refuse()
            return

        self._transfers = [*running, transfer]
        self._transfer_started.set()  # wakes the watchdog

    def _running_transfers(self) -> list[_Transfer]:
        return [transfer for transfer in self._transfers if not transfer.has_ended.is_set()]

    @property
    def commands_at_network(self) -> int:
        """The number of transfers that are not waiting for the disk."""
        return sum(transfer.step is _Step.AT_NETWORK for transfer in self._running_transfers())

    def take_idle(self, name: bytes) -> Channel:
        """Return the idle channel of this name; `NotOpened` if it has been closed."""
        # Wait for the channel's previous transfer to end. Otherwise:
        # 1. A client gets its last byte, and at once asks for another transfer.
        # 2. The previous transfer's thread has not yet returned the channel to the pool.
        for transfer in self._transfers:
            if transfer.secret == name:
                transfer.has_ended.wait(IDLE_S)

        channel = self.idle_channels.take(name, monotonic())
        if channel is None:
            raise NotOpened("the channel has been closed")
        return channel

    def _close_idle_channels(self) -> None:
        """Close the idle channels, and those of the running transfers when they end."""
        self.idle_channels.close()
        self.idle_channels = _new_channel_pool()

    def finish(self) -> None:
        """End all transfers, and wait until no file is open."""
        self._close_idle_channels()
        for transfer in self._transfers:
            transfer.interrupt()
        for transfer in self._transfers:
            transfer.has_ended.wait()

        # Each of these threads runs its tasks in order. So queue a last task, which waits for the
        # pending flushes, and wait for that task.
        for thread in self._directory_thread, self._sync_thread:
            thread.submit(self.flusher.wait).result()

        # Discard any error of those flushes. A file that was not written will fail its checksums.
        with suppress(OSError):
            self.flusher.check()

    def _run_directory_command(self, command: ColdPartCommand) -> None:
        """Carry out a command that moves no data, and send its result or failure to the node."""
        try:
            with self.operations.running():
                data = self._carry_out_in_directory(command)
        except OSError as error:
            self.send(ColdFailed(command.request_id, from_oserror(error), 0.0))
        else:
            self.send(ColdPartDone(command.request_id, data))

    def _carry_out_in_directory(self, command: ColdPartCommand) -> bytes:
        """Delete, sync, list or check the files of large values; return the data for the answer."""
        self.faults.before_io(writes=False)  # raises or waits if a test simulates a disk fault
        match command:
            case ColdRemoveParts():
                for name in command.names.split():
                    self._unlink(name)
            case ColdSyncParts():
                self._sync(command.names.split())
            case ColdListParts():
                return self._list_part_files()
            case ColdCheckParts():  # The answer has a byte for each file: 1 if it is missing.
                packed_parts = cbor2.loads(command.parts)
                return bytes(self._is_missing(packed) for packed in packed_parts)
        return b""

    def _create(self, command: ColdMovePart) -> None:
        """Create one file (a "part") of a large value, and allocate all its disk space up front."""
        self.faults.before_io(writes=True)  # raises or waits if a test simulates a disk fault
        part = read_part(command.part)
        self._unlink(part.name)  # Never overwrite a file, which a reader may have memory-mapped.
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        descriptor = os.open(os.path.join(self.directory, part.name), flags, 0o600)
        try:
            PartFile(part, descriptor).allocate()
        except OSError:
            self._unlink(part.name)  # The partial file may have taken the disk's last free space.
            raise
        finally:
            os.close(descriptor)

    def _list_part_files(self) -> bytes:
        """Return the names of all part files in the directory, separated by spaces."""
        names = bytearray()  # a list of them would take four times the memory
        with os.scandir(self.directory) as files:
            for file in files:
                if _FILE_NAME.fullmatch(file.name):
                    names += f" {file.name}".encode()
        del names[:1]  # the leading space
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
        """Make these files and their directory entries durable. Missing files are skipped."""
        for name in names:
            path = os.path.join(self.directory, name)
            with suppress(FileNotFoundError), open(path, "rb", 0) as file:
                sync_file(file.fileno())
        sync_directory(self.directory)

    def _unlink(self, name: str) -> None:
        with suppress(FileNotFoundError):
            os.unlink(os.path.join(self.directory, name))

    def _run_watchdog(self) -> None:
        """Watch for stalled transfers forever, and sleep while no transfer is running."""
        while self._transfer_started.wait():
            self._transfer_started.clear()
            self._watch_running_transfers()

    def _watch_running_transfers(self) -> None:
        """Tell each transfer regularly whether the disk makes progress, until all have ended.

        Each transfer then decides whether to keep waiting. Time is counted in checks, not by the
        clock, so that a pause of the whole process does not look like a stall.
        """
        disk_silent_s = 0.0
        while transfers := self._running_transfers():
            signs_of_life_before = self._signs_of_life()
            finished_before = {transfer: transfer.finished_queue_items for transfer in transfers}
            time.sleep(WATCHDOG_INTERVAL_S)

            if self._signs_of_life() > signs_of_life_before:
                disk_silent_s = 0.0
            else:
                disk_silent_s += WATCHDOG_INTERVAL_S

            for transfer in transfers:
                transfer.watch(
                    has_queue_moved=transfer.finished_queue_items > finished_before[transfer],
                    is_disk_working=disk_silent_s < MAX_DISK_SILENCE_S,
                )

    def _delay(self, seconds: float) -> None:
        """Sleep for an injected delay, but wake early if the fault ends or is replaced."""
        plan = self.faults.plan
        while self.faults.plan is plan and seconds > 0:
            time.sleep(min(seconds, WATCHDOG_INTERVAL_S))
            seconds -= WATCHDOG_INTERVAL_S

    def failure_of(self, error: OSError, is_write: bool) -> Failure:
        """Classify an I/O error on a part's file.

        If the disk is otherwise readable, a missing file or a bad sector only corrupts that part.
        """
        is_missing = error.errno == errno.ENOENT
        is_unreadable = error.errno == errno.EIO and not is_write
        affects_only_this_file = (is_missing or is_unreadable) and self._is_disk_readable()

        if affects_only_this_file or isinstance(error, DamagedFile):
            return Failure(FailureKind.CORRUPT, str(error))
        return from_oserror(error)

    def _is_disk_readable(self) -> bool:
        """Return whether a small file can be read from the disk itself, with no fault injected."""
        with (
            suppress(OSError),
            open(os.path.join(self.directory, IDENTITY_FILE), "rb", 0) as identity,
        ):
            drop_cached(identity.fileno())
            return bool(identity.read()) and self.faults.plan is None
        return False


def _new_channel_pool() -> IdleChannels[Channel]:
    return IdleChannels(Channel.close, MAX_IDLE_CHANNELS, REUSE_S + IDLE_S)


class _DiskError(Exception):
    """A failure of the disk, wrapped to tell it from the channel's, which is an OSError too."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure)
        self.failure = failure


class _Step(Enum):
    """What a transfer is waiting for."""

    AT_NETWORK = auto()
    IN_QUEUE = auto()  # for its file to be created, for its turn to read, or for earlier flushes
    AT_DISK = auto()


class _Transfer:
    """A read or write of a large value's part (`ColdMovePart`), run in its own thread."""

    def __init__(
        self, workers: PartWorkers, command: ColdMovePart, connection: socket | None
    ) -> None:
        """Prepare to read or write one file (a "part") of a large value, as ``command`` says."""
        self._workers = workers
        self._command = command
        self._part = read_part(command.part)
        self.request_id = command.request_id
        self.creation: Future[None] | None = None  # set if another thread must create the file

        # The bytes travel over a channel, which is a TCP connection to a client or another node.
        # Without one, they travel inside the command or its answer.
        self._channel = None if connection is None else Channel(connection)
        self._channel_pool = workers.idle_channels  # where the channel goes afterwards
        self.secret: bytes | None = None  # the channel's password, once the handshake is done

        # Shared with the threads that watch and interrupt transfers.
        self._lock = threading.Lock()  # so that a channel is not closed while it is interrupted
        self._is_answered = False
        self._is_interrupted = False
        self.step = _Step.AT_NETWORK  # what the transfer is waiting for
        self._waited_s = 0.0  # in the current step
        self.has_ended = threading.Event()

    # --- for other threads ------------------------------------------------------------------------

    def refuse(self) -> None:
        self._answer(_SHED)
        self._close()

    @property
    def finished_queue_items(self) -> int:
        """How many flushes (for a write) or reads (for a read) the disk has finished in total."""
        if self._command.is_write:
            return self._workers.flusher.flushes
        return self._workers.read_semaphore.ended

    def watch(self, has_queue_moved: bool, is_disk_working: bool) -> None:
        """Check on the transfer. The watchdog thread calls this every WATCHDOG_INTERVAL_S seconds.

        If a busy disk delays the transfer, the client is told to keep waiting. If the transfer has
        made no progress for too long, it is aborted.

        Args:
            has_queue_moved: Whether the disk queue has advanced since the last call.
            is_disk_working: Whether the disk has recently shown a sign of life.
        """
        # If the disk's queue stands still, the client should try another node instead. But a
        # "patient" client has asked to wait for as long as the disk works at all.
        is_worth_waiting = has_queue_moved or (self._command.is_patient and is_disk_working)

        with self._lock:  # keeps the transfer's own thread away from the connection
            step = self.step
            is_waiting_for_disk = step is not _Step.AT_NETWORK
            if is_waiting_for_disk and is_worth_waiting:
                # Send a keep-alive notice, if a client or a node has connected for this transfer.
                has_finished_handshake = self.secret is not None
                is_incoming = not self._command.to  # `to` is the address of a node that we called
                if self._channel and has_finished_handshake and is_incoming:
                    self._channel.send_notice()

        if step is _Step.IN_QUEUE and has_queue_moved:  # Moving up in the queue is progress.
            self._waited_s = 0.0
            return

        self._waited_s += WATCHDOG_INTERVAL_S
        if self._waited_s > PIECE_TIMEOUT_S:
            if is_waiting_for_disk:  # Report a slow disk to the node, but not a slow network.
                self._answer(_TIMED_OUT)
            self.interrupt()

    def interrupt(self) -> None:
        """Make the transfer's thread stop soon, by shutting its channel down."""
        with self._lock:
            self._is_interrupted = True
            if self._channel is not None:
                self._channel.interrupt()

    def cut(self) -> None:
        """Interrupt the transfer, and also drop the bytes that the kernel has not sent yet."""
        with self._lock:
            if self._channel is not None:
                self._channel.discard_unsent()
        self.interrupt()

    def _answer(self, outcome: ColdPartDone | Failure) -> None:
        """Report the outcome to the node, unless some outcome has already been reported."""
        with self._lock:
            if self._is_answered:
                return
            self._is_answered = True

        if isinstance(outcome, Failure):
            self._workers.send(ColdFailed(self._command.request_id, outcome, 0.0))
        else:
            self._workers.send(outcome)

    def _close(self) -> None:
        channel = self._detach_channel()
        if channel is not None:
            channel.close()

    def _detach_channel(self) -> Channel | None:
        """Return the channel, if any, and hide it from the threads that could interrupt it."""
        with self._lock:
            channel = self._channel
            self._channel = None
        return channel

    # --- its own thread ---------------------------------------------------------------------------

    def run(self) -> None:
        """Carry out the transfer, report its outcome to the node, and close a broken connection.

        The report comes first, so that the node knows the outcome when the client's call returns.
        """
        # If the system could not start a thread, the transfer was refused. But it stayed in the
        # thread pool's queue, so another thread may still call this.
        if self._is_answered:
            return

        was_connected = True
        with ExitStack() as cleanup:
            cleanup.callback(self.has_ended.set)
            try:
                self._carry_out(cleanup)  # On success, this sends the report itself.
            except _DiskError as error:
                self._answer(error.failure)
            except NotOpened, ProtocolError:  # The handshake has failed.
                was_connected = False
            except OSError:
                pass  # The connection has broken off.
            finally:
                # `_answer` ignores all but the first report.
                self._answer(
                    ColdPartDone(self.request_id, is_complete=False, was_opened=was_connected)
                )
                self._close()

    def _carry_out(self, cleanup: ExitStack) -> None:
        """Move bytes between the file and a network connection (a channel), or only verify them.

        The connection is kept for reuse afterwards. The file is closed through ``cleanup``.
        """
        try:
            self._open_channel()
        finally:
            # Another thread may be creating the file. Wait for it even if the connection has
            # failed, since the node assumes that the file exists unless it hears of a disk error.
            self._await_file()

        path = os.path.join(self._workers.directory, self._part.name)
        flags = os.O_RDWR if self._command.is_write else os.O_RDONLY
        with self._disk_io():
            descriptor = os.open(path, flags)
            cleanup.callback(os.close, descriptor)
            stop_readahead(descriptor)  # readahead would bypass our limit on concurrent reads
        file = PartFile(self._part, descriptor)

        if self._command.is_scrub:  # a background check for corruption
            self._verify(file)
        else:
            self._move(file)

        # Put the channel into the pool, for the caller's next transfer.
        channel = self._detach_channel()
        if channel is not None:
            self._channel_pool.add(self.secret, channel, monotonic())

    def _open_channel(self) -> None:
        """Set up the TCP connection (the channel) that will carry the file's bytes.

        The command's ticket has a secret, with which the two ends authenticate. A command without a
        ticket needs no connection, because the bytes travel inside the command or its answer.
        """
        command = self._command
        if not command.ticket:
            return
        ticket = read_ticket(command.ticket)

        if command.channel:  # The command names an idle connection to reuse.
            self._channel = self._workers.take_idle(command.channel)
        if self._is_interrupted:
            raise ConnectionAbortedError

        peer_address = command.to
        if peer_address:  # This node copies the file to another node.
            self._channel = connect(peer_address, ticket, Timeouts(IDLE_S), self._channel)
        elif self._channel is not None:  # A client or another node has connected to this node.
            certificate = command.identity  # empty if TLS is off
            is_reused = bool(command.channel)  # then TLS is on already
            tls = _server_context(certificate) if certificate and not is_reused else None
            self._channel.accept(tls, ticket.secret, IDLE_S)
        self.secret = ticket.secret

    def _await_file(self) -> None:
        """Wait until another thread has created the part's file, if this transfer creates it."""
        if self.creation is None:
            return
        try:
            with self._waiting_in(_Step.IN_QUEUE):
                self.creation.result()
        except OSError as error:
            raise _DiskError(from_oserror(error)) from error

    def _move(self, file: PartFile) -> None:
        """Move the requested range between the file and the other side, and answer the command."""
        channel = self._channel
        if channel is None:
            self._move_without_channel(file)
        elif self._command.is_write:
            self._receive_into_file(channel, file)
        else:
            self._send_from_file(channel, file)

    def _move_without_channel(self, file: PartFile) -> None:
        """Write the bytes that came in the command to the file, or read the file into the answer.

        A read's buffer has the layout ``command.head | the file's bytes | command.tail``. The node
        supplies that head and tail, so that it can forward the answer without copying it.
        """
        command = self._command
        buffer = self._get_buffer(max_pieces=RELAYED_PIECES)
        for start in pieces(command.start, command.end):  # Files are handled in fixed-size pieces.
            bytes_done = start - command.start
            buffer_offset = len(command.head) + bytes_done
            piece_bytes = min(command.end - start, bytes_of(piece_count=1))
            piece = buffer[buffer_offset : buffer_offset + piece_bytes]
            if command.is_write:
                with self._disk_io():
                    file.write_portion(start, piece)
                self._complete_piece(file, start, piece)
            else:
                self._read(file, start, piece)

        answer_data = b"" if command.is_write else buffer
        self._answer(ColdPartDone(command.request_id, answer_data))

    def _receive_into_file(self, channel: Channel, file: PartFile) -> None:
        """Write the bytes that arrive on a connection to the file, and confirm them to the sender.

        A sender that does not know the size in advance announces an upper bound, and may stop
        early. The file is then shortened, and the answer to the node describes the shorter file.
        """
        command = self._command
        buffer = self._get_buffer(max_pieces=1)
        shorter_file_description = b""
        for file_offset in pieces(command.start, command.end):
            piece = buffer[: min(command.end - file_offset, bytes_of(piece_count=1))]
            received_bytes = self._receive_piece(channel, file, file_offset, piece)
            if received_bytes < len(piece):  # The sender has stopped early.
                shorter_part = self._end_early(file, file_offset, piece[:received_bytes])
                shorter_file_description = shorter_part.pack()
                break
            self._complete_piece(file, file_offset, piece)

        # The node must know about the file before the sender hears that it is stored.
        self._answer(ColdPartDone(command.request_id, shorter_file_description))
        channel.send(MAGIC)  # the confirmation

    def _receive_piece(
        self, channel: Channel, file: PartFile, start: int, piece: memoryview
    ) -> int:
        """Receive the piece at offset ``start``, write its bytes, and return their number.

        Each portion is written while the next is on its way. Otherwise the sender would wait, after
        its last byte, until a whole piece has been written.
        """
        received_bytes = 0
        while received_bytes < len(piece):
            portion = piece[received_bytes : received_bytes + file.portion_bytes]
            size_bytes = channel.receive_written(portion)
            with self._disk_io():
                file.write_portion(start + received_bytes, portion[:size_bytes])

            received_bytes += size_bytes
            if size_bytes < len(portion):
                break
        return received_bytes

    def _send_from_file(self, channel: Channel, file: PartFile) -> None:
        """Send the file's bytes on a channel, to a reading client or to another node."""
        command = self._command
        is_copy_to_node = bool(command.to)
        buffer = self._get_buffer(max_pieces=1)
        for start in pieces(command.start, command.end):
            piece = buffer[: min(command.end - start, bytes_of(piece_count=1))]
            self._read(file, start, piece)
            if is_copy_to_node:
                channel.send_written(piece)  # in the format of a write to that node
            else:
                channel.send_piece(piece)  # in the format of the answer to a read

        if is_copy_to_node:
            channel.await_stored()
        self._answer(ColdPartDone(command.request_id, b""))

    def _get_buffer(self, max_pieces: int) -> memoryview:
        """Return the data that came in the command, or else a new buffer for the bytes to move."""
        command = self._command
        if command.data:
            return memoryview(command.data)

        # The buffer has the command's head, then uninitialized bytes, and then its tail.
        size_bytes = min(command.end - command.start, bytes_of(max_pieces))
        buffer = uncleared(bytearray, len(command.head) + size_bytes + len(command.tail))
        buffer[: len(command.head)] = command.head
        buffer[len(command.head) + size_bytes :] = command.tail
        return memoryview(buffer)

    def _verify(self, file: PartFile) -> None:
        """Verify the checksums of the requested byte range, reading from the disk itself.

        The data is dropped from the page cache afterwards, or it would displace data that clients
        read.
        """
        command = self._command
        buffer = memoryview(bytearray(bytes_of(piece_count=1)))
        drop_cached(file.descriptor)
        for start in pieces(command.start, command.end):
            self._read(file, start, buffer[: command.end - start])
        drop_cached(file.descriptor)
        self._answer(ColdPartDone(command.request_id))

    def _read(self, file: PartFile, start: int, piece: memoryview) -> None:
        """Read and verify the piece at offset ``start``, once the disk can take another read."""
        with self._read_permit(file, start, len(piece)), self._disk_io():
            self._workers.faults.before_io(writes=False)
            file.read(start, piece)
            if self._workers.faults.after_read(piece) is not piece:
                raise DamagedFile(f"{self._part.name} is corrupt (injected)")

    def _complete_piece(self, file: PartFile, start: int, piece: memoryview) -> None:
        """Make a written piece readable, and queue a flush after every FLUSHED_PIECES."""
        flusher = self._workers.flusher
        with self._disk_io():
            self._workers.faults.before_io(writes=True)
            flusher.check()
            file.complete_piece(start, piece)

        end = start + len(piece)
        is_last = end == self._part.size_bytes
        if is_last or end % bytes_of(FLUSHED_PIECES) == 0:
            self._queue_flush(file, start, end, is_last=is_last)

    def _end_early(self, file: PartFile, start: int, last_piece: memoryview) -> Part:
        """Complete the file with the bytes from ``start`` on, and return the shorter part."""
        # Only the write that creates a file is sure to have no other writer beside it.
        end = start + len(last_piece)
        if not self._command.creates or end == 0:
            raise ConnectionAbortedError("the other side has ended the part too early")

        with self._disk_io():
            self._workers.faults.before_io(writes=True)
            self._workers.flusher.check()
            part = file.end_early(start, last_piece)
        self._queue_flush(file, start, end, is_last=True)
        return part

    def _queue_flush(self, file: PartFile, start: int, end: int, *, is_last: bool) -> None:
        """Have the batch of pieces flushed that ends with the piece from ``start`` to ``end``."""
        batch_start = start - start % bytes_of(FLUSHED_PIECES)
        with self._disk_io(_Step.IN_QUEUE):
            flusher = self._workers.flusher
            flusher.add(file.descriptor, batch_start, end - batch_start, is_last=is_last)

    @contextmanager
    def _read_permit(self, file: PartFile, start: int, size_bytes: int) -> Iterator[None]:
        """Hold one of the few permits for reading from the disk while the block runs.

        Bytes that are in the page cache do not have to wait for a permit.
        """
        read_semaphore = self._workers.read_semaphore
        may_look = read_semaphore.is_full and allows_mincore(interpreter())
        if may_look and is_cached(file.descriptor, start, size_bytes):
            yield
            return
        with read_semaphore.wait_in_line() as admitted:
            with self._waiting_in(_Step.IN_QUEUE):
                while not admitted.wait(WATCHDOG_INTERVAL_S):
                    self._check_interrupted()
            yield

    @contextmanager
    def _disk_io(self, step: _Step = _Step.AT_DISK) -> Iterator[None]:
        """Run a block of file I/O as this step of the transfer. OSError becomes `_DiskError`."""
        self._check_interrupted()
        try:
            with self._waiting_in(step):
                yield
        except OSError as error:
            raise _DiskError(self._workers.failure_of(error, self._command.is_write)) from error

    def _check_interrupted(self) -> None:
        """Raise if the transfer was interrupted. A relayed one goes on while its answer is owed."""
        if self._is_interrupted and (self._channel is not None or self._is_answered):
            raise ConnectionAbortedError

    @contextmanager
    def _waiting_in(self, step: _Step) -> Iterator[None]:
        """Show other threads what the transfer is waiting for while the block runs."""
        self._set_step(step)
        try:
            if step is _Step.AT_DISK:
                with self._workers.operations.running(is_bulk=True):
                    yield
            else:
                yield
        finally:
            self._set_step(_Step.AT_NETWORK)

    def _set_step(self, step: _Step) -> None:
        with self._lock:
            self.step = step
        self._waited_s = 0.0
