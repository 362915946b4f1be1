"""Starts a `hashing_process`, and talks to it.

The helper normally becomes an orphan, because the program may wait for all its children. But in a
container without an init process, an orphan ends as a zombie. There the helper stays our child,
and we end it after each request, since a worker may be killed at any time. That costs about 15 ms
for each request, so a process that makes many keeps its helper until it exits.
"""

from __future__ import annotations

import _socket
import marshal
import os
import posix
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import blake3

from .hashing_process import Answer, Question, framed, receive
from .init_process import are_orphans_collected
from .sockets import NO_SIGNAL, prevent_sigpipe

assert sys.platform != "win32"

MAX_SINGLE_USE_HELPERS: Final = 16  # for each process

_BOOT = (
    "import sys; sys.path += sys.argv[2:]; import hashing_process; "
    "hashing_process.main(sys.argv[1], becomes_orphan={})"
)
_children_started = Counter[int]()  # by process ID, so that a fork begins at zero


class Hasher:
    """A connection to a helper process that hashes files, and that exits when this is closed.

    The class uses `posix` and `_socket`, which gevent and eventlet do not patch. The patched
    versions work in only one thread, and would let another greenlet run in the middle of a request.
    """

    def __init__(self, find_python: Callable[[], str], table_path: str) -> None:
        """Start the helper process, and connect to it.

        Args:
            find_python: Returns the path of the interpreter that runs the helper.
            table_path: The file in which the helpers share the hashes that they have computed.
        """
        # The helper detaches from this process if an init process will collect it when it exits.
        is_orphan = are_orphans_collected()
        self._parent_pid = None if is_orphan else os.getpid()

        # Otherwise it stays our child. We then end it after one request, so that it cannot be left
        # behind as a zombie, unless we have started so many helpers that restarts cost too much.
        _children_started[os.getpid()] += 1
        has_started_many = _children_started[os.getpid()] > MAX_SINGLE_USE_HELPERS
        self._is_single_use = not is_orphan and not has_started_many

        self._link, helper_socket = _socket.socketpair()
        self._identity = self._identity_now()
        try:
            # Override `socket.setdefaulttimeout`.
            self._link.setblocking(True)  # noqa: FBT003 - positional-only
            helper_socket.setblocking(True)  # noqa: FBT003 - positional-only
            prevent_sigpipe(self._link)
            self._group = _spawn(
                find_python(), table_path, helper_socket.fileno(), is_orphan=is_orphan
            )
        except BaseException:
            self._link.close()
            raise
        finally:
            helper_socket.close()

        if is_orphan:
            self._collect_child()  # Our child forks the real helper, and exits at once.
        elif not self._is_single_use and "multiprocessing.util" in sys.modules:
            # The workers of multiprocessing do not run the handlers of `atexit`.
            sys.modules["multiprocessing.util"].Finalize(None, self.close, exitpriority=0)

    def ask(self, questions: list[Question]) -> list[Answer]:
        """Hash each file. Raise OSError or EOFError if a new `Hasher` is needed."""
        if self._identity_now() != self._identity:
            raise OSError(
                "the connection to the process that hashes files is closed, or this program now "
                "runs as a different user"
            )
        self._link.sendall(framed(questions), NO_SIGNAL)
        answers: list[Answer] = marshal.loads(receive(self._link))
        if self._is_single_use:
            self.close()
        return answers

    def _identity_now(self) -> tuple[int, int, int]:
        return os.geteuid(), os.getegid(), self._inode_now()

    def _inode_now(self) -> int:
        try:
            return os.fstat(self._link.fileno()).st_ino
        except OSError:
            return -1

    def close(self) -> None:
        """Close the socket to the helper. If the helper is our child, wait for it to exit."""
        is_parent = self._parent_pid == os.getpid()
        self._parent_pid = None

        _user, _group, original_inode = self._identity
        is_still_our_socket = self._inode_now() == original_inode
        if is_still_our_socket:
            if is_parent:
                # Closing would not end the connection if a fork of the program has a copy of it.
                with suppress(OSError):
                    self._link.shutdown(_socket.SHUT_RDWR)
            self._link.close()
        else:
            # The program has closed our descriptor, as daemons do. Its number may belong to another
            # file by now, so we must not close it.
            self._link.detach()

        if is_parent:
            self._collect_child()

    def _collect_child(self) -> None:
        with suppress(ChildProcessError):  # the program ignores SIGCHLD, or was quicker
            posix.waitpid(self._group, 0)


def _spawn(python: str, table_path: str, descriptor: int, *, is_orphan: bool) -> int:
    """Start the process that hashes files, with the socket ``descriptor`` as stdin; return its id.

    The process gets a group of its own, which Ctrl-C does not reach. Unlike a fork, `posix_spawn`
    neither copies the program's memory nor runs its fork handlers.

    Args:
        python: The path of the interpreter.
        table_path: The file in which the helpers share the hashes that they have computed.
        descriptor: The helper's end of the socket pair.
        is_orphan: The process forks and exits, so that the helper is not our child.
    """
    # The helper skips site-packages (-S), and imports only `hashing_process` and `blake3`.
    search_path = os.path.dirname(__file__), os.path.dirname(blake3.__path__[0])
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("PYTHON") or name == "PYTHONHOME"
    }
    return posix.posix_spawn(
        python,
        [python, "-S", "-P", "-B", "-c", _BOOT.format(is_orphan), table_path, *search_path],
        environment,
        file_actions=[
            (os.POSIX_SPAWN_DUP2, descriptor, 0),  # stdin is the socket
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),  # stdout is discarded
            (os.POSIX_SPAWN_DUP2, 1, 2),  # and so is stderr
        ],
        setpgroup=0,
    )
