"""The hashes of files, which the program's own process never opens.

Closing any descriptor of a file ends all POSIX locks that the process has on that file, whichever
thread or library took them. SQLite and DuckDB rely on such locks:

1. The program has a database open. A key hashes its file, and closes it.
2. Another process closes the database, sees no lock, and deletes the write-ahead log.
3. The program goes on committing to a file that no longer has a name.

So `hashing_process` reads the files. See docs/decisions/0064-files-as-inputs.md.
"""

from __future__ import annotations

import _socket
import atexit
import errno
import marshal
import os
import posix
import stat
import threading
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Final

import blake3

from tiercluster.common.file_stamps import Stamp, is_settled, stamp_of
from tiercluster.common.interpreter import interpreter
from tiercluster.common.recent import Recent
from tiercluster.platforms.sockets import NO_SIGNAL, prevent_sigpipe

from .depends_on import NoValidator
from .hashing_process import Answer, Question, framed, look_up, opened_table, receive

MAX_DIGESTS: Final = 200_000  # files whose hash is remembered
MAX_HASHERS: Final = 8  # processes of one program; further threads take turns
TABLE: Final = "tiercluster-file-hashes"  # beside the default directory of a local cache

_BOOT = "import sys; sys.path += sys.argv[2:]; import hashing_process as p; p.main(sys.argv[1])"
_KERNEL = ("/proc/", "/sys/")

_digests: Recent[Stamp, bytes] = Recent(MAX_DIGESTS)
_turns = [threading.RLock() for _ in range(MAX_HASHERS)]  # reentrant, for signal handlers
_idle: list[_Hasher] = []


def hashes(files: Mapping[str, os.stat_result]) -> dict[str, bytes]:
    """The hash of each regular file that still exists, by path. It costs nothing if the status is
    that of a file that was hashed before. `NoValidator` if a file cannot be read without harm."""
    found = {path: known for path, one in files.items() if (known := _digests.get(stamp_of(one)))}
    if not (new := [path for path in files if path not in found]):
        return found
    # The files of /proc never change their stamps, and have no size.
    lasting = {
        path: stamp_of(files[path])
        for path in new
        if files[path].st_size and is_settled(files[path])
    }
    found |= _from_table(lasting)
    if not (new := [path for path in new if path not in found]):
        return found
    try:
        answers = _ask([(_shared_name(path, files[path]), lasting.get(path, ())) for path in new])
    except (OSError, EOFError) as error:
        text = f"the file {new[0]} cannot be checked: no Python process could hash it ({error})"
        raise NoValidator(text) from error
    for path, answer in zip(new, answers, strict=True):
        status = files[path]
        match answer:
            case device, inode, digest if (device, inode) == (status.st_dev, status.st_ino):
                found[path] = digest
                if path in lasting:
                    _digests.put(stamp_of(status), digest)
            case int(number) if number not in (errno.ENOENT, errno.ENOTDIR):
                found[path] = b"error %d" % number
            case _ if os.path.exists(path):
                raise NoValidator(f"the file {path} cannot be checked: it was replaced or deleted")
    return found


def _from_table(stamps: Mapping[str, Stamp]) -> dict[str, bytes]:
    """Return the hashes that this user's processes have already computed, by path."""
    if (table := opened_table(_table_path(os.geteuid()))) is None:
        return {}
    try:
        found = {path: known for path in stamps if (known := look_up(table, stamps[path]))}
    finally:
        os.close(table)
    for path, digest in found.items():
        _digests.put(stamps[path], digest)
    return found


@cache
def _table_path(user: int) -> str:
    from tiercluster.store.local_directory import default_parent  # noqa: PLC0415 - slow to import

    return str(default_parent() / f"{TABLE}-{user}")


def _shared_name(path: str, status: os.stat_result) -> bytes:
    """A path that means the same in another process, unlike ``data.csv`` or ``/dev/stdin``."""
    real = os.path.realpath(path)
    # Reading one of the kernel's restricted files can be an action: /proc/kmsg is consumed.
    if real.startswith(_KERNEL) and not status.st_mode & stat.S_IROTH:
        raise NoValidator(f"the kernel's file {path} cannot be checked without consuming it")
    return os.fsencode(real)


def _ask(questions: list[Question]) -> list[Answer]:
    """OSError or EOFError if no process starts, or it dies. One that is interrupted is dropped."""
    with _turns[threading.get_native_id() % MAX_HASHERS]:
        with suppress(IndexError, OSError, EOFError):  # there is none, or it has ended since
            return _ask_of(_idle.pop(), questions)
        return _ask_of(_Hasher(), questions)


def _ask_of(hasher: _Hasher, questions: list[Question]) -> list[Answer]:
    try:
        answers = hasher.ask(questions)
    except BaseException:
        hasher.close()
        raise
    _idle.append(hasher)
    return answers


class _Hasher:
    """The link to one `hashing_process`, which ends when this is closed.

    It uses `posix` and `_socket`, which gevent and eventlet do not replace. Their versions work in
    only one thread, and would let another greenlet run while this one has a turn."""

    def __init__(self) -> None:
        self._link, theirs = _socket.socketpair()
        self._identity = self._identity_now()
        try:
            self._link.setblocking(True)  # whatever `socket.setdefaulttimeout` says
            theirs.setblocking(True)
            prevent_sigpipe(self._link)
            self._group = _spawn(theirs.fileno())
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


def _spawn(descriptor: int) -> int:
    """Start the process in a group of its own, which ctrl-c does not reach, and return its id. This
    neither copies the program's memory, nor runs its handlers for a fork."""
    python = interpreter()
    search_path = os.path.dirname(__file__), os.path.dirname(blake3.__path__[0])
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("PYTHON") or name == "PYTHONHOME"
    }
    return posix.posix_spawn(
        python,
        [python, "-S", "-P", "-B", "-c", _BOOT, _table_path(os.geteuid()), *search_path],
        environment,
        file_actions=[
            (os.POSIX_SPAWN_DUP2, descriptor, 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
        setpgroup=0,
    )


@atexit.register
def _close_idle() -> None:
    with suppress(IndexError):
        while True:
            _idle.pop().close()


def _begin_anew() -> None:
    """The child of a fork must not read its parent's answers, or wait for its parent's threads."""
    _turns[:] = [threading.RLock() for _ in _turns]
    _close_idle()


os.register_at_fork(after_in_child=_begin_anew)
