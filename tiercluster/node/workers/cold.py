"""Starts the child process that does the node's disk I/O, sends it commands, and sees it die.

Used only by the shard's thread, which it never blocks: commands that the process cannot accept yet
are buffered here, and refused beyond a limit.
"""

from __future__ import annotations

import contextlib
import os
import select
import subprocess
from collections import deque
from pathlib import Path
from socket import SO_RCVBUF, SO_SNDBUF, SOL_SOCKET, send_fds, socket, socketpair

import structlog
import zmq

from tiercluster.common.clock import awake_time, monotonic
from tiercluster.common.interpreter import python_command, python_environment
from tiercluster.node.cold.frames import ColdFrameReader, decode, encode, send
from tiercluster.node.common.blocks import Buffer
from tiercluster.node.common.cold_messages import (
    MAX_TRANSFERS,
    UNASKED,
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

_READ = int(zmq.POLLIN)
_READ_WRITE = int(zmq.POLLIN | zmq.POLLOUT)  # combining enums is slow

log = structlog.get_logger("tiercluster.cold")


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
        self._store_args = directory.absolute(), (data or directory.parent).absolute(), node
        self._poller = poller
        self._child: _Child | None = None
        self.descriptor = -1
        self._watched = (-1, 0)
        self._unreaped: list[subprocess.Popen[bytes]] = []

    @property
    def wants_write(self) -> bool:
        """Whether a command is only partly sent."""
        return bool(self._child and self._child.unsent)

    @property
    def pid(self) -> int | None:
        """The id of the running process, if any."""
        return self._child.process.pid if self._child else None

    def launch(self) -> None:
        """Start the process, unless it runs. It touches no disk before its first command."""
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
        is_taken = self._child.tell(command)
        self._watch()
        return is_taken

    def drain(self) -> list[ColdAnswer]:
        """Return the answers received since the last call, and `ColdDied` if the process ended."""
        answers: list[ColdAnswer] = []
        child = self._child
        if child is None:
            return answers
        try:
            child.send()
            while frame := child.frames.next():
                match decode(frame):
                    case ColdNote(level, event, fields):
                        getattr(log, level)(event, **dict(fields))
                    case ColdDied(reason):
                        child.cause_of_death = reason  # reported together with the exit code
                    case (
                        ColdStarted() | ColdOpening() | ColdSpace() | ColdActivity() | ColdDelayed()
                    ) as news:
                        answers.append(news)
                    case ColdOpened() as opened:
                        del frame  # the node is about to unpack the index, and needs the memory
                        return_free_pages()
                        child.count_answer(opened)
                        answers.append(opened)
                    case answer:
                        child.count_answer(answer)
                        answers.append(answer)
        except EOFError:
            if child.has_ended():
                answers.append(self._reap(child))
        self._watch()
        return answers

    def close(self, timeout_s: float) -> None:
        """Let the process finish its commands; kill it after ``timeout_s``."""
        child = self._child
        if child is None:
            return
        child.tell(ColdStop())
        until = awake_time() + timeout_s
        while self._child is not None and (left_s := until - awake_time()) > 0:
            poll = select.poll()
            poll.register(child.fileno(), select.POLLIN | (select.POLLOUT if child.unsent else 0))
            poll.poll(left_s * 1000)
            self.drain()
        if self._child is not None:
            child.process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.process.wait(EXIT_TIMEOUT_S)
            self._reap(child)

    # --- the process ----------------------------------------------------------------------------

    def _start(self) -> _Child | None:
        """Start the process. Blocks for a few milliseconds, until its exec."""
        self._unreaped = [process for process in self._unreaped if process.poll() is None]
        try:
            return _Child(self._store_args)
        except OSError as error:
            log.error("cold_process_not_started", error=str(error))
            return None

    def _reap(self, child: _Child) -> ColdDied:
        self._child = None
        self._watch()  # while the descriptor is still open
        child.close()
        code = child.process.poll()
        if code is None:  # stuck in disk I/O
            child.process.kill()
            self._unreaped.append(child.process)
        died = ColdDied(": ".join(filter(None, (_exit_text(code), child.cause_of_death))))
        if code != 0:
            log.error("cold_process_died", reason=died.reason)
        return died

    def _watch(self) -> None:
        """Keep the socket of the current disk process registered with the poller.

        It is watched for reading, and also for writing while a command is only partly sent.
        """
        self.descriptor = self._child.fileno() if self._child else -1
        wanted = self.descriptor, _READ_WRITE if self.wants_write else _READ
        if self._poller is None or wanted == self._watched:
            return
        if self._watched[0] not in (-1, wanted[0]):
            self._poller.unregister(self._watched[0])
        if wanted[0] != -1:
            self._poller.register(*wanted)
        self._watched = wanted


class _Child:
    """One running process and the sockets to it. OSError if it cannot be started."""

    def __init__(self, store_args: tuple[Path, Path, str]) -> None:
        self._socket, commands = socketpair()
        self._faults, faults = socketpair()
        self._connections, connections = socketpair()
        # If we waited to send a command while the process waits to send an answer, both would hang.
        for end in (self._socket, self._faults, self._connections):
            end.setblocking(False)  # noqa: FBT003 - positional only
        with commands, faults, connections:
            for end in (self._socket, commands):
                end.setsockopt(SOL_SOCKET, SO_SNDBUF, SOCKET_BYTES)
                end.setsockopt(SOL_SOCKET, SO_RCVBUF, SOCKET_BYTES)
            try:
                self.process = _spawn(store_args, commands, faults, connections)
            except OSError:
                self.close()
                raise
        self.frames = ColdFrameReader(self._socket)
        self.cause_of_death = ""
        self._closed_at = 0.0  # when its sockets were found closed
        self.unsent: deque[Buffer] = deque()
        self._waiting: deque[int] = deque()  # sizes of the commands that are not answered yet
        self._waiting_bytes = 0
        self._about_parts: set[int] = set()  # request ids of unanswered part and ledger commands

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()
        self._faults.close()
        self._connections.close()

    def has_ended(self) -> bool:
        """Return whether a process that has closed its sockets has exited, or has taken too long.

        The socket stays readable meanwhile, so this is called again soon.
        """
        now = monotonic()
        self._closed_at = self._closed_at or now
        is_known = self.process.poll() is not None
        return is_known or now >= self._closed_at + EXIT_TIMEOUT_S

    def tell(self, command: ColdCommand) -> bool:
        """Send or buffer a command, and return False if too many are unanswered."""
        if isinstance(command, ColdFault):
            return self._tell_fault(command)
        if isinstance(command, ColdKill):
            self.cause_of_death = "it did not close its store in time"
            self.process.kill()
            return True
        if isinstance(command, ColdPartCommand | ColdLedgerCommand):
            return self._tell_about_part(command)
        if self._is_full() and not isinstance(command, ColdStop):
            return False
        pieces = encode(command)
        self._waiting.append(size := sum(map(len, pieces)))
        self._waiting_bytes += size
        self.unsent += pieces
        self.send()
        return True

    def _tell_about_part(self, command: ColdPartCommand | ColdLedgerCommand) -> bool:
        """Send the disk process a command about a large value's part or persistent entries.

        Return False if it cannot be sent. These commands have their own limit, so that they never
        crowd out the reads and writes of ordinary entries.
        """
        reserved = 1 if isinstance(command, ColdLedgerCommand) else 0
        if len(self._about_parts) >= PART_COMMANDS_LIMIT + reserved:
            return False
        if isinstance(command, ColdMovePart) and command.descriptor >= 0:
            try:
                send_fds(self._connections, [b"."], [command.descriptor])
            except OSError:
                return False
        self._about_parts.add(command.request_id)
        self.unsent += encode(command)
        self.send()
        return True

    def _is_full(self) -> bool:
        return len(self._waiting) >= WAITING_LIMIT or self._waiting_bytes >= WAITING_BYTES_LIMIT

    def _tell_fault(self, fault: ColdFault) -> bool:
        try:
            send(self._faults, deque(encode(fault)))
        except OSError:
            return False
        return True

    def send(self) -> None:
        """Send as much as the socket accepts. A dead process is detected when reading."""
        if self.unsent:
            with contextlib.suppress(OSError):
                send(self._socket, self.unsent)

    def count_answer(self, answer: ColdAnswer) -> None:
        """Remove an answered command from the count of commands that the disk process has pending.

        Commands are answered in the order in which they were sent, except those about parts and
        persistent entries, which are matched by their request ids.
        """
        if (request_id := getattr(answer, "request_id", UNASKED)) in self._about_parts:
            self._about_parts.remove(request_id)
        elif not (isinstance(answer, ColdFailed) and answer.request_id == UNASKED):
            self._waiting_bytes -= self._waiting.popleft()


def _spawn(store_args: tuple[Path, Path, str], *sockets: socket) -> subprocess.Popen[bytes]:
    """Start the cold tier's disk process, and pass it the sockets and the store's arguments.

    It gets this process's module search path, and skips Python's `site` module (``-S``).
    """
    ends = [end.fileno() for end in sockets]
    arguments = (*ends, *store_args)
    with blocked(*STOP_AND_RELOAD):  # the process ignores them only once Python has loaded it
        return subprocess.Popen(
            python_command("-S", "-m", "tiercluster.node.cold", *map(str, arguments)),
            env=python_environment(os.environ),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            pass_fds=ends,
        )


def _exit_text(code: int | None) -> str:
    if code is None:
        return "closed its sockets"
    return f"killed by signal {-code}" if code < 0 else f"exit code {code}"
