"""The functions of `os` that Windows lacks, or defines otherwise, with their POSIX meaning.

Other packages reach this module as `portable.system`. Everything here raises OSError.
"""

from __future__ import annotations

import ctypes
import errno
import msvcrt
import os
import sys
import threading
from binascii import crc32
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from ctypes import c_int64
from ctypes.wintypes import DWORD, HANDLE, LPCWSTR, LPVOID
from functools import cache
from io import FileIO
from typing import Any

assert sys.platform == "win32"

O_NONBLOCK = 0  # no folder can hold a pipe
O_NOCTTY = 0
O_NOFOLLOW = 1 << 28
O_DIRECTORY = 1 << 29

# From winnt.h and winbase.h.
_ACCESS = {os.O_RDONLY: 0x8000_0000, os.O_WRONLY: 0x4000_0000, os.O_RDWR: 0xC000_0000}
_READ_ATTRIBUTES = 0x80
_WRITE_ATTRIBUTES = 0x100
_SHARE_READ_WRITE = 3
_SHARE_ALL = 7
_DISPOSITIONS = {os.O_CREAT | os.O_EXCL: 1, os.O_CREAT | os.O_TRUNC: 2, 0: 3, os.O_CREAT: 4}
_BACKUP_SEMANTICS = 0x0200_0000  # without which no folder can be opened
_OPEN_REPARSE_POINT = 0x0020_0000
_FILE_BASIC_INFO = 0
_LOCK_VIOLATION = 33
LOCK_SH = 0
LOCK_NB = 1
LOCK_EX = 2
LOCK_UN = -1

_TICK_NS = 100  # the unit of a file's times, which count from 1601
_TICKS_TO_1970 = 116_444_736_000_000_000
_LOCKED_BYTE = 2**62  # far beyond any data, because nobody else can read a locked byte
_INPUT_PARAMETER = 1  # a flag of ctypes


def declare_function(
    library: ctypes.CDLL, name: str, result_type: Any, parameters: Mapping[str, Any]
) -> Callable[..., Any]:
    """Return a function of a C library that can be called with keyword arguments.

    After a call, `ctypes.get_last_error` returns the function's error code.

    Args:
        library: The library that exports the function.
        name: The function's name.
        result_type: The ctypes type of its result.
        parameters: A name and the ctypes type of each parameter, in the order of the C declaration.
    """
    prototype = ctypes.WINFUNCTYPE(result_type, *parameters.values(), use_last_error=True)
    parameter_flags = tuple((_INPUT_PARAMETER, parameter) for parameter in parameters)
    return prototype((name, library), parameter_flags)


_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel.ReOpenFile.restype = HANDLE
_create_file = declare_function(
    _kernel,
    "CreateFileW",
    result_type=HANDLE,
    parameters={
        "path": LPCWSTR,
        "access": DWORD,
        "sharing": DWORD,
        "security": LPVOID,
        "disposition": DWORD,
        "options": DWORD,
        "template": HANDLE,
    },
)
_position_locks: dict[int, threading.RLock] = {}  # by descriptor, whose numbers are reused


class _Overlapped(ctypes.Structure):
    _fields_ = (("internal", HANDLE * 2), ("offset", c_int64), ("event", HANDLE))


def register_at_fork(**handlers: object) -> None:
    """Do nothing, since Windows has no forks."""


@cache
def geteuid() -> int:
    """Return a number that stands for the user's name."""
    return crc32(os.fsencode(os.getlogin().lower()))


# --- opening --------------------------------------------------------------------------------------


def open(path: str | bytes | os.PathLike[str], flags: int, mode: int = 0o777) -> int:
    """Open a file in binary mode, and let others rename or delete it meanwhile.

    A folder that is opened with `O_DIRECTORY` stays in place. A new file gets the permissions of
    its folder, whatever the mode.
    """
    return _open(os.fsdecode(path), _ACCESS[flags & (os.O_WRONLY | os.O_RDWR)], flags)


def _open(path: str, access: int, flags: int) -> int:
    """Open a file with Windows' ``access`` rights and POSIX's ``flags``; return its descriptor."""
    sharing = _SHARE_READ_WRITE if flags & O_DIRECTORY else _SHARE_ALL
    disposition = _DISPOSITIONS[flags & (os.O_CREAT | os.O_EXCL | os.O_TRUNC)]
    options = _BACKUP_SEMANTICS
    if flags & O_NOFOLLOW:
        options |= _OPEN_REPARSE_POINT

    if "\0" in path:
        raise ValueError("embedded null character")
    handle = _create_file(
        path=path,
        access=access,
        sharing=sharing,
        security=None,
        disposition=disposition,
        options=options,
        template=None,
    )
    return _descriptor_of(handle, path)


def _descriptor_of(handle: int, path: str | None = None) -> int:
    if handle == HANDLE(-1).value:
        raise _last_error(path)
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)


def _handle_of(fd: int) -> HANDLE:
    return HANDLE(msvcrt.get_osfhandle(fd))


def _last_error(path: str | None = None) -> OSError:
    code = ctypes.get_last_error()
    return OSError(0, ctypes.FormatError(code), path, code)


# --- status ---------------------------------------------------------------------------------------


def stat(path: str) -> os.stat_result:
    """Return the status of a path, as `fstat` does."""
    try:
        fd = _open(path, _READ_ATTRIBUTES, 0)
    except OSError as error:
        if error.errno == errno.EINVAL:  # a name with "?" or ":", which no file can have
            raise FileNotFoundError(errno.ENOENT, error.strerror, path) from None
        raise
    try:
        return fstat(fd)
    finally:
        os.close(fd)


def fstat(fd: int) -> os.stat_result:
    """Return a status whose ``st_ctime`` is the time of the last change, and not of creation.

    FAT keeps no such time, so there it is the time of modification.
    """
    status = os.fstat(fd)

    info = (c_int64 * 5)()  # a FILE_BASIC_INFO structure
    _kernel.GetFileInformationByHandleEx(
        _handle_of(fd), _FILE_BASIC_INFO, info, ctypes.sizeof(info)
    )
    _created, _accessed, _written, changed, _attributes = info
    changed_ns = (changed - _TICKS_TO_1970) * _TICK_NS if changed else status.st_mtime_ns

    # A `stat_result` is immutable, so rebuild it from the arguments that pickle would use.
    pickle_recipe: Any = status.__reduce__()
    _class, (positional_fields, named_fields) = pickle_recipe
    corrections = {"st_ctime": changed_ns / 1e9, "st_ctime_ns": changed_ns}
    return os.stat_result(positional_fields, named_fields | corrections)


def utime(fd: int, *, ns: tuple[int, int]) -> None:
    """Set the times of access and of modification, even if the file is open only for reading."""
    times = [ctypes.byref(c_int64(time_ns // _TICK_NS + _TICKS_TO_1970)) for time_ns in ns]
    writable = _descriptor_of(_kernel.ReOpenFile(_handle_of(fd), _WRITE_ATTRIBUTES, _SHARE_ALL, 0))
    try:
        if not _kernel.SetFileTime(_handle_of(writable), None, *times):
            raise _last_error()
    finally:
        os.close(writable)


def fchmod(fd: int, mode: int) -> None:
    """Do nothing: the only mode is "read-only", and such a file could not be deleted."""


# --- reading and writing at an offset -------------------------------------------------------------


@contextmanager
def _seek_temporarily(fd: int, offset: int) -> Iterator[None]:
    """Move a file's position during a ``with`` block, and keep other threads from moving it."""
    with _position_locks.setdefault(fd, threading.RLock()):
        old_offset = os.lseek(fd, 0, os.SEEK_CUR)
        try:
            os.lseek(fd, offset, os.SEEK_SET)
            yield
        finally:
            os.lseek(fd, old_offset, os.SEEK_SET)


def pread(fd: int, count: int, offset: int) -> bytes:
    """Read up to ``count`` bytes at an offset, without moving the file's position."""
    with _seek_temporarily(fd, offset):
        return os.read(fd, count)


def preadv(fd: int, buffers: Iterable[memoryview], offset: int) -> int:
    """Fill the buffers, and return the number of bytes read."""
    with _seek_temporarily(fd, offset), FileIO(fd, closefd=False) as file:
        return sum(file.readinto(buffer) or 0 for buffer in buffers)


def pwrite(fd: int, data: bytes | memoryview, offset: int) -> int:
    """Write the data, and return the number of bytes written."""
    with _seek_temporarily(fd, offset):
        return os.write(fd, data)


def pwritev(fd: int, buffers: Iterable[memoryview], offset: int) -> int:
    """Write the buffers, and return the number of bytes written."""
    return pwrite(fd, b"".join(buffers), offset)


# --- locks ----------------------------------------------------------------------------------------


def flock(fd: int, operation: int) -> None:
    """Take or release a lock, like `fcntl.flock`. The locks of `msvcrt` cannot be shared."""
    # Windows locks ranges of bytes. The arguments 0, 1, 0 below mean a range of one byte.
    range_start = ctypes.byref(_Overlapped(offset=_LOCKED_BYTE))
    if operation == LOCK_UN:
        # The result is ignored: releasing a lock that is not held is not an error in POSIX.
        _kernel.UnlockFileEx(_handle_of(fd), 0, 1, 0, range_start)
    elif not _kernel.LockFileEx(_handle_of(fd), operation, 0, 1, 0, range_start):
        error = _last_error()
        if error.winerror == _LOCK_VIOLATION:
            raise BlockingIOError(errno.EAGAIN, error.strerror)
        raise error
