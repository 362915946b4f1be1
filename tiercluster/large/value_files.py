"""A large value as an immutable file, which readers map into memory instead of copying it.

    the value's bytes | its manifest | its key | XXH3-128 of all that

The value comes first, so that its arrays are aligned. The checksum is verified each time the file
is mapped. A file therefore needs no fsync: one that a power cut has torn is found to be damaged.

A mapped page that the kernel cannot supply ends the process with SIGBUS. So a file has all its
blocks before it is mapped, is never truncated, and leaves only by being unlinked, which keeps its
mappings valid. Everything here raises OSError.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import sys
import weakref
from collections.abc import Iterable
from ctypes import c_int, c_long, c_size_t, c_void_p
from functools import cache
from typing import NoReturn

from xxhash import xxh3_128, xxh3_128_digest

from tiercluster.common.files import write_all
from tiercluster.values.sections import Buffer

from .chunks import Manifest

CHECKSUM_BYTES = 16
READ_BYTES = 2**20
MADV_POPULATE_READ = 22  # since Linux 5.14
_MAP_FAILED = c_void_p(-1).value


class DamagedFile(OSError):
    """The file is not the expected one, or its contents are corrupt or unreadable."""


class ValueFile:
    """The layout of the file for one value. ``identity`` differs for any two values."""

    def __init__(self, encoded_key: bytes, manifest: Manifest) -> None:
        self.identity = manifest.pack() + encoded_key
        self._value_bytes = manifest.size_bytes
        self.size_bytes = manifest.size_bytes + len(self.identity) + CHECKSUM_BYTES

    def map(self, descriptor: int, is_writable: bool) -> memoryview:
        """The value in this open file, or `DamagedFile`. Writes to the result are private to it. It
        stays valid when the file is closed or unlinked, and holds no descriptor."""
        if os.fstat(descriptor).st_size != self.size_bytes:
            raise DamagedFile("a file has the wrong size")
        whole = _map(descriptor, self.size_bytes, is_writable)
        content, checksum = whole[:-CHECKSUM_BYTES], whole[-CHECKSUM_BYTES:]
        if content[self._value_bytes :] != self.identity or xxh3_128_digest(content) != checksum:
            raise DamagedFile("a file is corrupt")
        return content[: self._value_bytes]


class ValueFileWriter:
    """Fills a new, empty file. Where the system can, all its space is allocated at once, so that a
    full disk is noticed before any byte has been fetched."""

    def __init__(self, layout: ValueFile, descriptor: int) -> None:
        self._layout, self._descriptor = layout, descriptor
        self._checksum, self._offset = xxh3_128(), 0
        if sys.platform == "linux":
            try:
                os.posix_fallocate(descriptor, 0, layout.size_bytes)
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                    raise

    def append(self, buffers: Iterable[Buffer]) -> None:
        for buffer in buffers:
            self._checksum.update(buffer)
            write_all(self._descriptor, buffer, self._offset)
            self._offset += len(buffer)

    def finish(self) -> None:
        self.append((self._layout.identity,))
        write_all(self._descriptor, self._checksum.digest(), self._offset)
        os.fchmod(self._descriptor, 0o400)  # a write in place would change its readers' arrays


# --- mapping --------------------------------------------------------------------------------------


def _map(descriptor: int, size_bytes: int, is_writable: bool) -> memoryview:
    """Map a file copy-on-write, until the last view of it has gone.

    Before Python 3.13 `mmap.mmap` keeps a descriptor, so a program that held a thousand results
    could open no more files. Hence the C library's function."""
    libc, protection = _libc(), mmap.PROT_READ | mmap.PROT_WRITE * is_writable
    address = libc.mmap(None, size_bytes, protection, mmap.MAP_PRIVATE, descriptor, 0)
    if address == _MAP_FAILED:
        _raise_errno()
    memory = (ctypes.c_ubyte * size_bytes).from_address(address)
    weakref.finalize(memory, libc.munmap, address, size_bytes).atexit = False
    if sys.platform != "linux" or libc.madvise(address, size_bytes, MADV_POPULATE_READ):
        _read_through(descriptor, size_bytes)
    view = memoryview(memory).cast("B")
    return view if is_writable else view.toreadonly()


def _read_through(descriptor: int, size_bytes: int) -> None:
    """Load the file's pages, as MADV_POPULATE_READ does, so that a bad sector is an error here and
    not a SIGBUS in the checksum."""
    try:
        for offset in range(0, size_bytes, READ_BYTES):
            if len(os.pread(descriptor, READ_BYTES, offset)) < min(READ_BYTES, size_bytes - offset):
                raise OSError("it was truncated")
    except OSError as error:
        raise DamagedFile(f"a file cannot be read: {error}") from error


def _raise_errno() -> NoReturn:
    number = ctypes.get_errno()
    raise OSError(number, os.strerror(number))


@cache
def _libc() -> ctypes.CDLL:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.argtypes = c_void_p, c_size_t, c_int, c_int, c_int, c_long
    libc.mmap.restype = c_void_p
    libc.munmap.argtypes = c_void_p, c_size_t
    libc.madvise.argtypes = c_void_p, c_size_t, c_int
    return libc
