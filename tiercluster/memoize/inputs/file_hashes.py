"""Hashes files in helper processes, so that the program's own process never opens them.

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
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from tiercluster.common.clock import unix_time
from tiercluster.common.file_stamps import Stamp, is_settled, stamp_of
from tiercluster.common.interpreter import interpreter
from tiercluster.common.recent import Recent
from tiercluster.platforms.hashers import Hasher
from tiercluster.platforms.hashing_process import UNSAVED_S, Answer, Question, look_up, opened_table
from tiercluster.platforms.machines import may_hide_writes
from tiercluster.platforms.paths import os_path
from tiercluster.platforms.portable import system

from .depends_on import UncheckableInput

MAX_DIGESTS: Final = 200_000  # files whose hash is remembered
MAX_DEVICES: Final = 256  # file systems whose type is remembered
MAX_HASHERS: Final = 8  # helper processes of one program; further threads take turns
TABLE: Final = "tiercluster-file-hashes"  # beside the default directory of a local cache

_KERNEL_FOLDERS = ("/proc/", "/sys/")
_NOT_FOUND_ERRORS = (errno.ENOENT, errno.ENOTDIR)

_digests: Recent[Stamp, bytes] = Recent(MAX_DIGESTS)
_devices_that_hide_writes: Recent[int, bool] = Recent(MAX_DEVICES)
_hasher_locks = [threading.RLock() for _ in range(MAX_HASHERS)]  # reentrant, for signal handlers
_idle_hashers: list[Hasher] = []


def hash_files(files: Mapping[str, os.stat_result]) -> dict[str, bytes]:
    """Return the hash of each regular file that still exists, given the statuses by path.

    A file is not read again if its *stamp* (inode, size and times) shows that it was hashed before.

    Raises:
        UncheckableInput: A file cannot be read, or not without side effects.
    """
    # 1. Use the hashes that this process remembers.
    digests = {}
    unknown_files = {}
    for path, status in files.items():
        digest = _digests.get(stamp_of(status))
        if digest:
            digests[path] = digest
        else:
            unknown_files[path] = status
    if not unknown_files:
        return digests

    # 2. Use the hashes that the user's other processes have shared. They are looked up by stamp, so
    #    skip any file that could have changed without getting a new stamp.
    reliable_stamps = {
        path: stamp_of(status)
        for path, status in unknown_files.items()
        if has_reliable_stamp(path, status)
    }
    digests |= _look_up_in_shared_table(reliable_stamps)

    # 3. Read the remaining files.
    files_to_read = {path: status for path, status in unknown_files.items() if path not in digests}
    if files_to_read:
        digests |= _hash_in_helper(files_to_read, reliable_stamps)
    return digests


def is_known(status: os.stat_result) -> bool:
    """Return whether one of the user's processes has hashed a file since its last change."""
    stamp = stamp_of(status)
    return bool(_digests.get(stamp) or _look_up_in_shared_table({"": stamp}))


def has_reliable_stamp(path: str, status: os.stat_result) -> bool:
    """Return whether a file cannot change and keep its stamp, apart from writes to a memory map.

    That rules out a file that was modified within the last clock tick, one in /proc (whose size is
    0), and all files of some file systems.
    """
    if not (status.st_size and is_settled(status)):
        return False

    hides_writes = _devices_that_hide_writes.get(status.st_dev)
    if hides_writes is None:
        hides_writes = may_hide_writes(Path(path), status)
        _devices_that_hide_writes.put(status.st_dev, hides_writes)
    return not hides_writes


def make_mapped_writes_visible(files: Mapping[str, os.stat_result]) -> None:
    """Make sure that a later write through a memory map changes each of these files' times.

    The kernel updates the times only at the first write to a clean page. Further writes to that
    page go unnoticed until it is flushed to disk. So have a helper process flush each file that is
    recent enough to have dirty pages. This is not needed for files that go through `hash_files`.

    Raises:
        UncheckableInput: The helper process has failed.
    """
    wants_hash = False  # The helper then only flushes each file, without reading it.
    questions = [
        (_path_for_helper(path, status), stamp_of(status), wants_hash)
        for path, status in files.items()
        if unix_time() - status.st_ctime < UNSAVED_S
    ]
    if not questions:
        return

    try:
        _ask_any_hasher(questions)
    except (OSError, EOFError) as error:
        raise _helper_failure(files, error) from error


def _look_up_in_shared_table(stamps: Mapping[str, Stamp]) -> dict[str, bytes]:
    """Return the hashes that this user's other processes have already computed, by path."""
    table = opened_table(_table_path(system.geteuid()))
    if table is None:
        return {}

    digests = {}
    try:
        for path, stamp in stamps.items():
            digest = look_up(table, stamp)
            if digest:
                digests[path] = digest
                _digests.put(stamp, digest)
    finally:
        os.close(table)
    return digests


@cache
def _table_path(user: int) -> str:
    from tiercluster.operations.local_directory import default_parent  # noqa: PLC0415 - slow to import

    return str(default_parent() / f"{TABLE}-{user}")


def _hash_in_helper(
    files: Mapping[str, os.stat_result], reliable_stamps: Mapping[str, Stamp]
) -> dict[str, bytes]:
    """Have a helper process hash the files, and return the hashes by path.

    A file that has been deleted meanwhile is left out of the result.

    Args:
        files: The result of `os.stat` for each file, by path.
        reliable_stamps: The stamps (inode, size and times) under which to cache the hashes, by
            path. The hash of a file that is not listed here is not cached.
    """
    # If a file is sent with a stamp, the helper shares its hash with the user's other processes.
    no_stamp = ()
    wants_hash = True
    try:
        questions = [
            (_path_for_helper(path, status), reliable_stamps.get(path, no_stamp), wants_hash)
            for path, status in files.items()
        ]
        answers = _ask_any_hasher(questions)
    except (OSError, EOFError) as error:
        raise _helper_failure(files, error) from error

    digests = {}
    for (path, status), answer in zip(files.items(), answers, strict=True):
        match answer:
            case int(error_number) if error_number in _NOT_FOUND_ERRORS:
                _raise_if_replaced(path)
            case int(error_number):
                # The file exists, but cannot be read. The error takes the place of its hash.
                digests[path] = b"error %d" % error_number
            case (device, inode, _) if (device, inode) != (status.st_dev, status.st_ino):
                _raise_if_replaced(path)  # The helper has found a different file at this path.
            case (_, _, digest):
                digests[path] = digest
                if path in reliable_stamps:
                    _digests.put(reliable_stamps[path], digest)
    return digests


def _raise_if_replaced(path: str) -> None:
    """Handle a file that the helper did not find. Another file at the same path is an error."""
    if os_path.exists(path):
        raise UncheckableInput(f"the file {path} cannot be checked: it was replaced or deleted")


def _helper_failure(paths: Iterable[str], error: Exception) -> UncheckableInput:
    first_path = next(iter(paths))
    return UncheckableInput(
        f"the file {first_path} cannot be checked: the helper process that hashes files could "
        f"not be started, or failed ({error})"
    )


def _path_for_helper(path: str, status: os.stat_result) -> bytes:
    """Return a path that means the same in another process, unlike ``a.csv`` or ``/dev/stdin``."""
    real_path = os_path.realpath(path)

    # Reading one of the kernel's restricted files can have side effects: /proc/kmsg is consumed.
    is_world_readable = status.st_mode & stat.S_IROTH
    if real_path.startswith(_KERNEL_FOLDERS) and not is_world_readable:
        raise UncheckableInput(
            f"the special file {path} cannot be checked without consuming it; read it first, and "
            "pass the content as an argument"
        )
    return os.fsencode(real_path)


def _ask_any_hasher(questions: list[Question]) -> list[Answer]:
    """Send a request to an idle helper process, or else to a new one.

    Raises:
        OSError: No process can be started, or its pipe is broken.
        EOFError: The process has died.
    """
    # Threads share a fixed number of locks, which limits the number of helpers.
    with _hasher_locks[threading.get_native_id() % MAX_HASHERS]:
        # There may be no idle helper, or it may have exited since its last request.
        with suppress(IndexError, OSError, EOFError):
            return _ask_hasher(_idle_hashers.pop(), questions)

        new_hasher = Hasher(interpreter, _table_path(system.geteuid()))
        return _ask_hasher(new_hasher, questions)


def _ask_hasher(hasher: Hasher, questions: list[Question]) -> list[Answer]:
    """Send a request to a helper process, and keep the helper for reuse if all goes well."""
    try:
        answers = hasher.ask(questions)
    except BaseException:
        hasher.close()  # Its late answers would be mistaken for those to the next request.
        raise
    _idle_hashers.append(hasher)
    return answers


@atexit.register
def _close_idle_hashers() -> None:
    with suppress(IndexError):  # Another thread may take the last one at any time.
        while True:
            _idle_hashers.pop().close()


def _reset_after_fork() -> None:
    """Drop the inherited locks and helper processes in the child of a fork.

    The child must not read its parent's answers, or wait for its parent's threads.
    """
    _hasher_locks[:] = [threading.RLock() for _ in _hasher_locks]
    _close_idle_hashers()


system.register_at_fork(after_in_child=_reset_after_fork)
