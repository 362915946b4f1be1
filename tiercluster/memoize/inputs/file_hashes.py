"""The hashes of files, which the program's own process never opens.

Closing any descriptor of a file ends all POSIX locks that the process has on that file, whichever
thread or library took them. SQLite and DuckDB rely on such locks:

1. The program has a database open. A key hashes its file, and closes it.
2. Another process closes the database, sees no lock, and deletes the write-ahead log.
3. The program goes on committing to a file that no longer has a name.

So `hashing_process` reads the files, except on Windows, whose locks belong to a handle. See
docs/design/inputs.md#hashing-files.
"""

from __future__ import annotations

import atexit
import errno
import os
import stat
import threading
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Final

from tiercluster.common.file_stamps import Stamp, is_settled, stamp_of
from tiercluster.common.interpreter import interpreter
from tiercluster.common.recent import Recent
from tiercluster.platforms.hashers import Hasher
from tiercluster.platforms.hashing_process import Answer, Question, look_up, opened_table
from tiercluster.platforms.paths import os_path
from tiercluster.platforms.portable import system

from .depends_on import UncheckableInput

MAX_DIGESTS: Final = 200_000  # files whose hash is remembered
MAX_HASHERS: Final = 8  # helper processes of one program; further threads take turns
TABLE: Final = "tiercluster-file-hashes"  # beside the default directory of a local cache

_KERNEL = ("/proc/", "/sys/")

_digests: Recent[Stamp, bytes] = Recent(MAX_DIGESTS)
_turns = [threading.RLock() for _ in range(MAX_HASHERS)]  # reentrant, for signal handlers
_idle: list[Hasher] = []


def hashes(files: Mapping[str, os.stat_result]) -> dict[str, bytes]:
    """Return the hash of each regular file that still exists, by path.

    A file is not read again if its status shows that it was hashed before.

    Raises:
        UncheckableInput: A file cannot be read, or not without side effects.
    """
    found = {
        path: known for path, status in files.items() if (known := _digests.get(stamp_of(status)))
    }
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
        raise UncheckableInput(text) from error
    for path, answer in zip(new, answers, strict=True):
        status = files[path]
        match answer:
            case device, inode, digest if (device, inode) == (status.st_dev, status.st_ino):
                found[path] = digest
                if path in lasting:
                    _digests.put(stamp_of(status), digest)
            case int(number) if number not in (errno.ENOENT, errno.ENOTDIR):
                found[path] = b"error %d" % number
            case _ if os_path.exists(path):
                raise UncheckableInput(
                    f"the file {path} cannot be checked: it was replaced or deleted"
                )
    return found


def _from_table(stamps: Mapping[str, Stamp]) -> dict[str, bytes]:
    """Return the hashes that this user's processes have already computed, by path."""
    if (table := opened_table(_table_path(system.geteuid()))) is None:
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
    from tiercluster.operations.local_directory import default_parent  # noqa: PLC0415 - slow to import

    return str(default_parent() / f"{TABLE}-{user}")


def _shared_name(path: str, status: os.stat_result) -> bytes:
    """Return a path that means the same in another process, unlike ``a.csv`` or ``/dev/stdin``."""
    real = os_path.realpath(path)
    # Reading one of the kernel's restricted files can be an action: /proc/kmsg is consumed.
    if real.startswith(_KERNEL) and not status.st_mode & stat.S_IROTH:
        raise UncheckableInput(f"the kernel's file {path} cannot be checked without consuming it")
    return os.fsencode(real)


def _ask(questions: list[Question]) -> list[Answer]:
    """Have a helper process hash some files. An interrupted helper is not used again.

    Raises:
        OSError: No process can be started, or its pipe is broken.
        EOFError: The process has died.
    """
    with _turns[threading.get_native_id() % MAX_HASHERS]:
        with suppress(IndexError, OSError, EOFError):  # there is none, or it has ended since
            return _ask_of(_idle.pop(), questions)
        return _ask_of(Hasher(interpreter, _table_path(system.geteuid())), questions)


def _ask_of(hasher: Hasher, questions: list[Question]) -> list[Answer]:
    try:
        answers = hasher.ask(questions)
    except BaseException:
        hasher.close()
        raise
    _idle.append(hasher)
    return answers


@atexit.register
def _close_idle() -> None:
    with suppress(IndexError):
        while True:
            _idle.pop().close()


def _begin_anew() -> None:
    """Drop the inherited locks and helper processes after a fork.

    The child of a fork must not read its parent's answers, or wait for its parent's threads.
    """
    _turns[:] = [threading.RLock() for _ in _turns]
    _close_idle()


system.register_at_fork(after_in_child=_begin_anew)
