"""Runs the cold process, which does the node's disk I/O: sends it commands, and detects its exit.

Only the shard's thread uses this module, and is never blocked by it: commands that the process
cannot accept yet are buffered here, and refused beyond a limit.
"""

from __future__ import annotations

import contextlib
import os
import select
import subprocess
from collections import deque
from pathlib import Path
from socket import SO_RCVBUF, SO_SNDBUF, SOL_SOCKET, send_fds, socket, socketpair
from typing import NamedTuple

import structlog
import zmq

from tiercluster.common.clock import awake_time, monotonic
from tiercluster.common.interpreter import python_command, python_environment
from tiercluster.node.cold.frames import ColdFrameReader, decode, encode, send
from tiercluster.node.common.blocks import Buffer
from tiercluster.node.common.cold_messages import (
    MAX_TRANSFERS,
    NO_REQUEST_ID,
    ColdActivity,
    ColdAnswer,
    ColdCommand,
    ColdDelayed,
    ColdDied,
    ColdFailed,
    ColdFault,
    ColdKill,
    ColdLedgerCommand,
    ColdMovePart,
    ColdNote,
    ColdOpen,
    ColdOpened,
    ColdOpening,
    ColdPartCommand,
    ColdProbe,
    ColdSpace,
    ColdStarted,
    ColdStop,
)
from tiercluster.platforms.heap import return_free_pages
from tiercluster.platforms.signals import STOP_AND_RELOAD, blocked

WAITING_LIMIT = 2048  # commands that are not answered yet
WAITING_BYTES_LIMIT = 32 * 2**20  # their total size; may be exceeded by one command
PART_COMMANDS_LIMIT = 2 * MAX_TRANSFERS
SOCKET_BYTES = 2**20  # the system may give less
EXIT_TIMEOUT_S = 1.0  # wait for the exit code after the process's sockets close

NO_DESCRIPTOR = -1  # while no process is running
_READ = int(zmq.POLLIN)
_READ_WRITE = int(zmq.POLLIN | zmq.POLLOUT)  # combining enums is slow

log = structlog.get_logger("tiercluster.cold")


class _StoreArguments(NamedTuple):
    """The command-line arguments that tell the cold process which store to open."""

    directory: Path
    data: Path
    node: str


class ColdProcess:
    """Starts and talks to the child process that does all of the cold tier's disk I/O.

    `launch` or the first `ColdOpen` starts the process.

    Args:
        directory: The cold tier's directory.
        poller: The poller with which to keep ``descriptor`` registered.
        data: The node's data directory, if that is not the parent of ``directory``.
        node: The node's id.

    Attributes:
        descriptor: Call `drain` when this is ready. It changes with each process, and is -1 while
            none is running.
    """

    def __init__(
        self,
        directory: Path,
        poller: zmq.Poller | None = None,
        data: Path | None = None,
        node: str = "",
    ) -> None:
        if data is None:
            data = directory.parent
        self._store = _StoreArguments(directory.absolute(), data.absolute(), node)
        self._child: _Child | None = None
        self._unreaped: list[subprocess.Popen[bytes]] = []  # killed, but stuck in disk I/O

        self.descriptor = NO_DESCRIPTOR
        self._poller = poller
        self._polled_descriptor = NO_DESCRIPTOR
        self._polled_events = 0

    @property
    def wants_write(self) -> bool:
        """Whether a command is only partly sent."""
        return bool(self._child and self._child.unsent)

    @property
    def pid(self) -> int | None:
        """The id of the running process, if any."""
        return self._child.process.pid if self._child else None

    def launch(self) -> None:
        """Start the process if it is not running. It touches no disk before its first command."""
        if self._child is None:
            self._child = self._start()

    def tell(self, command: ColdCommand) -> bool:
        """Send a command, and return False if the process is dead or overloaded.

        `ColdOpen` and `ColdProbe` restart a dead process.
        """
        if isinstance(command, ColdOpen | ColdProbe):
            self.launch()
        if self._child is None:
            return False

        is_accepted = self._child.tell(command)
        self._update_poller()
        return is_accepted

    def drain(self) -> list[ColdAnswer]:
        """Return the answers received since the last call, and `ColdDied` if the process ended."""
        answers: list[ColdAnswer] = []
        child = self._child
        if child is None:
            return answers

        try:
            child.send()  # First continue with any command that is only partly sent.
            while frame := child.frames.next():
                match decode(frame):
                    case ColdNote(level, event, fields):  # a line for the node's log
                        getattr(log, level)(event, **dict(fields))
                    case ColdDied(reason):
                        child.cause_of_death = reason  # reported together with the exit code
                    case (
                        ColdStarted() | ColdOpening() | ColdSpace() | ColdActivity() | ColdDelayed()
                    ) as notification:  # not the answer to a command
                        answers.append(notification)
                    case ColdOpened() as opened:
                        # This message has the whole saved index, which the node is about to unpack.
                        # Free the raw copy first, to make room for that.
                        del frame
                        return_free_pages()
                        child.mark_answered(opened)
                        answers.append(opened)
                    case answer:
                        child.mark_answered(answer)
                        answers.append(answer)
        except EOFError:  # The process has closed its socket.
            if child.has_ended():
                answers.append(self._reap(child))

        self._update_poller()
        return answers

    def close(self, timeout_s: float) -> None:
        """Ask the process to finish its commands and exit, and kill it after ``timeout_s``."""
        child = self._child
        if child is None:
            return

        child.tell(ColdStop())
        deadline = awake_time() + timeout_s
        while self._child is not None:  # `drain` clears this when the process has exited.
            remaining_s = deadline - awake_time()
            if remaining_s <= 0:
                break
            child.wait_until_ready(remaining_s)
            self.drain()

        if self._child is not None:
            child.process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.process.wait(EXIT_TIMEOUT_S)
            self._reap(child)

    # --- the process ----------------------------------------------------------------------------

    def _start(self) -> _Child | None:
        """Start the cold process, or return None on failure. Blocks for a few milliseconds."""
        # Forget the earlier processes that were stuck on the disk, and have exited since.
        self._unreaped = [process for process in self._unreaped if process.poll() is None]
        try:
            return _Child(self._store)
        except OSError as error:
            log.error(
                "cold_process_not_started",
                error=str(error),
                effect="this node cannot use its disk",
                remedy="check this machine's limits on memory, processes and open files",
            )
            return None

    def _reap(self, child: _Child) -> ColdDied:
        """Clean up after a cold process that has ended, and return an event that says why."""
        self._child = None
        self._update_poller()  # Unregister the descriptor while it is still open.
        child.close()

        exit_code = child.process.poll()
        if exit_code is None:  # The process is stuck in disk I/O.
            child.process.kill()
            self._unreaped.append(child.process)  # to collect its exit status later

        reason = _describe_exit(exit_code)
        if child.cause_of_death:
            reason += f": {child.cause_of_death}"
        if exit_code != 0:
            log.error(
                "cold_process_died",
                reason=reason,
                effect="the process that accesses the disk has died; it is restarted unless "
                "this node is stopping",
                remedy="check `dmesg` for disk errors or an out-of-memory kill",
            )
        return ColdDied(reason)

    def _update_poller(self) -> None:
        """Keep the socket of the current cold process registered with the poller.

        It is watched for reading, and also for writing while a command is only partly sent.
        """
        descriptor = self._child.fileno() if self._child else NO_DESCRIPTOR
        self.descriptor = descriptor
        events = _READ_WRITE if self.wants_write else _READ
        is_unchanged = descriptor == self._polled_descriptor and events == self._polled_events
        if self._poller is None or is_unchanged:
            return

        has_process_changed = descriptor != self._polled_descriptor
        if has_process_changed and self._polled_descriptor != NO_DESCRIPTOR:
            self._poller.unregister(self._polled_descriptor)
        if self._child is not None:
            self._poller.register(descriptor, events)
        self._polled_descriptor = descriptor
        self._polled_events = events


class _Child:
    """One running cold process, and the sockets that connect this process to it.

    Raises:
        OSError: The process cannot be started.
    """

    def __init__(self, store: _StoreArguments) -> None:
        """Start the cold process, with three sockets between it and this process."""
        self._socket, child_commands = socketpair()  # for commands and their answers
        self._fault_socket, child_faults = socketpair()  # for injected faults
        self._handoff_socket, child_handoffs = socketpair()  # for passing on TCP connections

        # If we waited to send a command while the process waits to send an answer, both would hang.
        for end in (self._socket, self._fault_socket, self._handoff_socket):
            end.setblocking(False)  # noqa: FBT003 - positional only

        with child_commands, child_faults, child_handoffs:
            for end in (self._socket, child_commands):
                end.setsockopt(SOL_SOCKET, SO_SNDBUF, SOCKET_BYTES)
                end.setsockopt(SOL_SOCKET, SO_RCVBUF, SOCKET_BYTES)
            try:
                self.process = _spawn(store, child_commands, child_faults, child_handoffs)
            except OSError:
                self.close()
                raise

        self.cause_of_death: str | None = None
        self._closed_at: float | None = None  # when its sockets were found closed

        self.frames = ColdFrameReader(self._socket)
        self.unsent: deque[Buffer] = deque()

        # The unanswered commands. Most are answered in order, so only their sizes are kept. Those
        # about large values or the ledger are answered in any order, so their ids are kept.
        self._pending_sizes: deque[int] = deque()
        self._pending_bytes = 0
        self._pending_part_requests: set[int] = set()

    def wait_until_ready(self, timeout_s: float) -> None:
        """Block until an answer can be read, or more of a buffered command can be sent."""
        events = select.POLLIN
        if self.unsent:
            events |= select.POLLOUT
        poll = select.poll()
        poll.register(self.fileno(), events)
        poll.poll(timeout_s * 1000)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()
        self._fault_socket.close()
        self._handoff_socket.close()

    def has_ended(self) -> bool:
        """Return whether a process that has closed its sockets has exited, or has taken too long.

        The socket stays readable meanwhile, so this is called again soon.
        """
        now = monotonic()
        if self._closed_at is None:
            self._closed_at = now

        has_exited = self.process.poll() is not None
        return has_exited or now >= self._closed_at + EXIT_TIMEOUT_S

    def tell(self, command: ColdCommand) -> bool:
        """Send or buffer a command, and return False if too many are unanswered."""
        # Three kinds of commands must not be held back by the limit on ordinary ones.
        if isinstance(command, ColdFault):
            return self._tell_fault(command)
        if isinstance(command, ColdKill):
            self.cause_of_death = "it did not close its store in time"
            self.process.kill()
            return True
        if isinstance(command, ColdPartCommand | ColdLedgerCommand):
            return self._tell_part_or_ledger_command(command)

        has_too_many_commands = len(self._pending_sizes) >= WAITING_LIMIT
        is_full = has_too_many_commands or self._pending_bytes >= WAITING_BYTES_LIMIT
        if is_full and not isinstance(command, ColdStop):
            return False

        buffers = encode(command)
        size = sum(map(len, buffers))
        self._pending_sizes.append(size)
        self._pending_bytes += size
        self.unsent += buffers
        self.send()
        return True

    def _tell_part_or_ledger_command(self, command: ColdPartCommand | ColdLedgerCommand) -> bool:
        """Send the cold process a command about a part of a large value, or about the ledger.

        Return False if it cannot be sent. These commands have their own limit, so that they never
        crowd out the reads and writes of ordinary entries.
        """
        limit = PART_COMMANDS_LIMIT
        if isinstance(command, ColdLedgerCommand):
            limit += 1  # One extra place is kept free for the ledger.
        if len(self._pending_part_requests) >= limit:
            return False

        if isinstance(command, ColdMovePart) and command.descriptor >= 0:
            # Pass on the connection over which the cold process will transfer the part.
            try:
                # A descriptor can only be sent along with some data, hence the dot.
                send_fds(self._handoff_socket, [b"."], [command.descriptor])
            except OSError:
                return False

        self._pending_part_requests.add(command.request_id)
        self.unsent += encode(command)
        self.send()
        return True

    def _tell_fault(self, fault: ColdFault) -> bool:
        """Send a fault to inject, bypassing queued commands. Return False if sending fails."""
        try:
            send(self._fault_socket, deque(encode(fault)))
        except OSError:
            return False
        return True

    def send(self) -> None:
        """Send as much as the socket accepts. A dead process is detected when reading."""
        if self.unsent:
            with contextlib.suppress(OSError):
                send(self._socket, self.unsent)

    def mark_answered(self, answer: ColdAnswer) -> None:
        """Remove an answered command from the count of commands that the cold process has pending.

        Commands are answered in the order in which they were sent, except those about parts and
        the ledger, which are matched by their request ids.
        """
        request_id = getattr(answer, "request_id", NO_REQUEST_ID)
        if request_id in self._pending_part_requests:
            self._pending_part_requests.remove(request_id)
            return

        is_unsolicited_failure = isinstance(answer, ColdFailed) and request_id == NO_REQUEST_ID
        if not is_unsolicited_failure:
            self._pending_bytes -= self._pending_sizes.popleft()


def _spawn(store: _StoreArguments, *sockets: socket) -> subprocess.Popen[bytes]:
    """Start the cold process, and pass it the sockets and the store's arguments.

    It gets this process's module search path, and skips Python's `site` module (``-S``).
    """
    descriptors = [end.fileno() for end in sockets]
    arguments = [str(descriptor) for descriptor in descriptors]
    arguments += [str(store.directory), str(store.data), store.node]

    # The child is meant to ignore these signals. Block them here, so that it starts with them
    # blocked, and is not killed before it has set that up.
    with blocked(*STOP_AND_RELOAD):
        return subprocess.Popen(
            python_command("-S", "-m", "tiercluster.node.cold", *arguments),
            env=python_environment(os.environ),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            pass_fds=descriptors,
        )


def _describe_exit(code: int | None) -> str:
    """Describe how a process ended, given its exit code, which is None if it still runs."""
    if code is None:
        return "closed its sockets"
    if code < 0:
        return f"killed by signal {-code}"
    return f"exit code {code}"
