"""The process that hashes files for a program; `file_hashes` starts it, and says why.

Its standard input is a socket to the program. Each message is a length and a marshalled list: a
`Question` for each file in a request, and an `Answer` for each in the reply. This module imports
nothing from tiercluster, so that it starts in milliseconds.

The processes of one user share a table of the hashes that they have computed, so that a file is
read once on a machine for each stamp (`common/file_stamps.py`), as with Git's index. The table is a
sparse file with a fixed number of places. A stamp selects one, and replaces whatever is there.
Programs read the table themselves, and start this process only for what it lacks.
"""

from __future__ import annotations

import marshal
import os
import select
import stat
import sys
import time
from _socket import SHUT_RDWR, socket

from blake3 import blake3

if sys.platform == "win32":  # where the program itself calls `answer`
    from . import windows as system
else:
    import fcntl
    import os as system
    from _signal import SIGURG  # type: ignore[import-not-found]  # `signal` is slow to import

# A path, its stamp if that is settled or else (), and whether the hash is wanted.
Question = tuple[bytes, tuple[int, ...], bool]
Answer = tuple[int, int, bytes] | int  # device, inode and hash; or an errno

IDLE_S = 10.0  # the process ends after this long without a request
LENGTH_BYTES = 8
READ_BYTES = 2**18
DIGEST_BYTES = 16
PLACES = 2**20  # slots in the table, which thus takes at most 32 MiB
PLACE_BYTES = 2 * DIGEST_BYTES  # a file's hash, and a hash of that with the stamp
UNSAVED_S = 3600.0  # by then the kernel has saved a written page, usually after half a minute
WAIT_S = 0.01  # between two tries to lock a place


def framed(items: list[Question] | list[Answer]) -> bytes:
    data = marshal.dumps(items)
    return len(data).to_bytes(LENGTH_BYTES) + data


def receive(link: socket) -> bytes:
    """Return the next message, still marshalled. Raise EOFError if the peer has closed."""
    return _exactly(link, int.from_bytes(_exactly(link, LENGTH_BYTES)))


def _exactly(link: socket, size_bytes: int) -> bytes:
    data = bytearray()
    while len(data) < size_bytes:
        if not (more := link.recv(min(size_bytes - len(data), READ_BYTES))):
            raise EOFError("it has ended")
        data += more
    return bytes(data)


def main(table_path: str, *, becomes_orphan: bool) -> None:
    """Answer the program's requests for hashes over the socket on stdin, until it falls idle."""
    _detach(becomes_orphan=becomes_orphan)
    table = opened_table(table_path)
    link = socket(fileno=0)
    try:
        while _is_readable(link, IDLE_S):
            questions = marshal.loads(receive(link))
            link.sendall(framed([answer(question, table, link) for question in questions]))
    finally:
        link.shutdown(SHUT_RDWR)  # a fork of the program may have a copy of our end


def _detach(*, becomes_orphan: bool) -> None:
    """Close the program's pipes, locks and directory, and optionally stop being its child."""
    os.closerange(3, max(map(int, os.listdir("/dev/fd"))) + 1)
    os.chdir("/")
    if sys.platform != "win32" and becomes_orphan and os.fork():
        os._exit(0)


def opened_table(path: str) -> int | None:
    """Open the shared table of hashes. Return None if that fails, or if it is not private."""
    try:
        if not os.path.exists(path):
            os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
        table = system.open(
            path, os.O_RDWR | os.O_CREAT | system.O_NOFOLLOW | system.O_NONBLOCK, 0o600
        )
    except OSError:
        return None

    status = system.fstat(table)
    is_plain_file = stat.S_ISREG(status.st_mode) and status.st_nlink == 1  # without hard links
    if is_plain_file and _make_private(table, status):
        return table
    os.close(table)
    return None


def _make_private(table: int, status: os.stat_result) -> bool:
    """Remove the group's access to the open file ``table``, and return whether it is now private.

    A file that belongs to another user, or that all users can access, is left as it is. This
    repeats `permissions.revoke_group_access`, which this module cannot import.
    """
    if sys.platform == "win32":
        return True
    if status.st_uid != system.geteuid() or status.st_mode & stat.S_IRWXO:
        return False

    if status.st_mode & stat.S_IRWXG:
        try:
            system.fchmod(table, 0o600)
        except OSError:
            return False

    # Check again, because some file systems ignore the change.
    return not system.fstat(table).st_mode & stat.S_IRWXG


def look_up(table: int, stamp: tuple[int, ...]) -> bytes:
    """Return a file's content hash from the shared table on disk; empty if it is not there.

    The table is keyed by stamp. A stamp consists of a file's device, inode, size and timestamps. No
    lock is needed, because a half-written entry fails its checksum.
    """
    try:
        entry = system.pread(table, PLACE_BYTES, _offset_in_table(stamp))
    except OSError:
        return b""
    digest = entry[:DIGEST_BYTES]
    return digest if entry == _entry(stamp, digest) else b""


def _offset_in_table(stamp: tuple[int, ...]) -> int:
    return int.from_bytes(blake3(repr(stamp).encode()).digest()) % PLACES * PLACE_BYTES


def _entry(stamp: tuple[int, ...], digest: bytes) -> bytes:
    return digest + blake3(repr(stamp).encode() + digest).digest(DIGEST_BYTES)


def answer(question: Question, table: int | None, link: socket | None) -> Answer:
    """Return a file's device, inode and content hash, or an errno if it cannot be read.

    Args:
        question: The file, with its stamp as the program saw it. The table is used only if the
            stamp still matches. If no hash is wanted, the file is not read, and the hash is empty.
        table: The descriptor of the shared table of known hashes, if there is one.
        link: The socket to the requesting program, if there is one.

    Raises:
        EOFError: ``link`` became readable, so the program has ended or was interrupted.
    """
    path, stamp, is_hash_wanted = question
    flags = os.O_RDONLY | system.O_NONBLOCK | system.O_NOCTTY
    try:
        with open(system.open(path, flags), "rb", buffering=0) as file:
            status = system.fstat(file.fileno())
            if stamp:
                _make_mapped_writes_visible(file.fileno(), status)
            if not is_hash_wanted:
                digest = b""
            elif table is not None and stamp == _stamp(file.fileno()):
                digest = _hash_with_table(file.fileno(), stamp, table, link)
            else:
                digest = _compute_hash(file.fileno(), link)
    except OSError as error:
        if sys.platform == "win32" and isinstance(error, PermissionError):
            raise
        return error.errno or 0
    return status.st_dev, status.st_ino, digest


def _make_mapped_writes_visible(file: int, status: os.stat_result) -> None:
    """Make sure that the next write through a memory map of this file changes the file's stamp.

    The kernel sets the times only at the first write to a page that is not waiting to be saved:

    1. A program maps the file, and fills it. That sets the times.
    2. We hash the file, and remember the hash under its stamp.
    3. The program changes the same pages. The stamp stays, so the old hash would be used.

    Saving the pages before step 2 prevents that. It is slow, so it is done only where needed.
    """
    may_have_unsaved_pages = time.time() - status.st_ctime < UNSAVED_S
    if sys.platform != "win32" and may_have_unsaved_pages and _may_have_writer(file):
        try:  # noqa: SIM105 - `contextlib` is slow to import
            os.fsync(file)
        except OSError:  # a read-only file system has nothing to save
            pass


def _may_have_writer(file: int) -> bool:
    """Return False if no process has the file open or mapped for writing, as far as Linux tells."""
    if sys.platform == "linux":
        try:  # A read lease is refused if there is a writer, or if the file is another user's.
            fcntl.fcntl(file, fcntl.F_SETSIG, SIGURG)  # unlike the default, this one is ignored
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        except OSError:
            pass
        else:
            return False
    return True


def _stamp(file: int) -> tuple[int, ...]:
    status = system.fstat(file)
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _hash_with_table(file: int, stamp: tuple[int, ...], table: int, link: socket | None) -> bytes:
    """Return a file's hash from the shared table on disk, computing and storing it if missing.

    The table's slot is locked meanwhile, so that workers that start together read the file once.
    """
    offset = _offset_in_table(stamp)
    try:
        while not _lock(table, offset):
            _wait(link, WAIT_S)
    except OSError:  # its file system has no locks, or has failed
        return _compute_hash(file, link)

    try:
        digest = look_up(table, stamp)
        if digest:
            return digest

        digest = _compute_hash(file, link)
        if _stamp(file) == stamp:  # The file has not changed while it was being read.
            _write(table, _entry(stamp, digest), offset)
        return digest
    finally:
        if sys.platform != "win32":
            fcntl.lockf(table, fcntl.LOCK_UN, PLACE_BYTES, offset)


def _lock(table: int, at: int) -> bool:
    if sys.platform == "win32":  # then two workers may both read a new file
        return True
    try:
        fcntl.lockf(table, fcntl.LOCK_EX | fcntl.LOCK_NB, PLACE_BYTES, at)
    except BlockingIOError, PermissionError:
        return False
    return True


def _write(table: int, data: bytes, at: int) -> None:
    try:  # noqa: SIM105 - `contextlib` is slow to import
        system.pwrite(table, data, at)
    except OSError:  # the disk is full, and the next process will read the file again
        pass


def _compute_hash(file: int, link: socket | None) -> bytes:
    hashed = blake3()
    is_regular = stat.S_ISREG(system.fstat(file).st_mode)
    while is_regular and (data := os.read(file, READ_BYTES)):
        hashed.update(data)
        _wait(link, 0.0)
    return hashed.digest(DIGEST_BYTES)


def _wait(link: socket | None, timeout_s: float) -> None:
    if link is not None and _is_readable(link, timeout_s):
        raise EOFError("the program has ended, or was interrupted")


def _is_readable(link: socket, timeout_s: float) -> bool:
    return bool(select.select([link], [], [], timeout_s)[0])
