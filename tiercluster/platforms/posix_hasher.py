"""Starts a `hashing_process`, and talks to it."""

from __future__ import annotations

import _socket
import marshal
import os
import posix
import sys
from collections.abc import Callable
from contextlib import suppress

import blake3

from .hashing_process import Answer, Question, framed, receive
from .sockets import NO_SIGNAL, prevent_sigpipe

assert sys.platform != "win32"

_BOOT = "import sys; sys.path += sys.argv[2:]; import hashing_process as p; p.main(sys.argv[1])"


class Hasher:
    """A connection to a helper process that hashes files, and that exits when this is closed.

    The class uses `posix` and `_socket`, which gevent and eventlet do not patch. The patched
    versions work in only one thread, and would let another greenlet run in the middle of a request.
    """

    def __init__(self, find_python: Callable[[], str], table_path: str) -> None:
        self._link, theirs = _socket.socketpair()
        self._identity = self._identity_now()
        try:
            # Override `socket.setdefaulttimeout`.
            self._link.setblocking(True)  # noqa: FBT003 - positional-only
            theirs.setblocking(True)  # noqa: FBT003 - positional-only
            prevent_sigpipe(self._link)
            self._group = _spawn(find_python(), table_path, theirs.fileno())
        except BaseException:
            self._link.close()
            raise
        finally:
            theirs.close()
        with suppress(ChildProcessError):  # the program ignores SIGCHLD, or was quicker
            posix.waitpid(self._group, 0)

    def ask(self, questions: list[Question]) -> list[Answer]:
        if self._identity_now() != self._identity:
            raise OSError("the program has changed its user, or closed its descriptors")
        self._link.sendall(framed(questions), NO_SIGNAL)
        answers: list[Answer] = marshal.loads(receive(self._link))
        return answers

    def _identity_now(self) -> tuple[int, int, int]:
        return os.geteuid(), os.getegid(), self._inode_now()

    def _inode_now(self) -> int:
        try:
            return os.fstat(self._link.fileno()).st_ino
        except OSError:
            return -1

    def close(self) -> None:
        if self._inode_now() == self._identity[-1]:
            self._link.close()
        else:  # a daemon has closed all its descriptors, and the number may be in use again
            self._link.detach()
        if os.getpid() == 1:  # as in a container: orphans become our children, and then zombies
            with suppress(ChildProcessError):
                posix.waitpid(-self._group, os.WNOHANG)


def _spawn(python: str, table_path: str, descriptor: int) -> int:
    """Start the process that hashes files, with the socket ``descriptor`` as stdin; return its id.

    ``table_path`` names the shared table of known hashes. The process gets a group of its own,
    which ctrl-c does not reach. This neither copies the program's memory, nor runs its fork
    handlers.
    """
    search_path = os.path.dirname(__file__), os.path.dirname(blake3.__path__[0])
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("PYTHON") or name == "PYTHONHOME"
    }
    return posix.posix_spawn(
        python,
        [python, "-S", "-P", "-B", "-c", _BOOT, table_path, *search_path],
        environment,
        file_actions=[
            (os.POSIX_SPAWN_DUP2, descriptor, 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
        setpgroup=0,
    )
