"""Files that survive a power cut: write a new file, fsync it, rename it, fsync the directory.

A small file is sealed: ``magic, crc32, body``. Errors of the operating system become JournalError,
which takes this member out of voting and has no other effect.
"""

from __future__ import annotations

import os
import struct
import zlib
from pathlib import Path
from typing import Any

from tiercluster.files import sync_directory, write_all
from tiercluster.tiermap.encoding import cbor

from .reserve import with_reserve

_SEAL = struct.Struct("<4sI")


class JournalError(Exception):
    """The member's own files cannot be trusted or written: it must not vote or acknowledge."""


class DamagedError(JournalError):
    """The files on disk are damaged or contradictory; only an operator can decide what to do."""


def wrote(path: Path, error: OSError) -> JournalError:
    return JournalError(f"cannot write {path}: {error.strerror or error}")


def replace_durably(path: Path, data: bytes, fsync: bool = True) -> None:
    """Replace the file with ``data``, fully or not at all; JournalError if it cannot be written."""
    try:
        with_reserve(path.parent, lambda: _replace(path, data, fsync))
    except OSError as error:
        raise wrote(path, error) from error


def _replace(path: Path, data: bytes, fsync: bool) -> None:
    beside = path.with_name(path.name + ".new")
    fd = os.open(beside, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        write_all(fd, data, 0)
        if fsync:
            os.fsync(fd)
    finally:
        os.close(fd)
    os.rename(beside, path)
    if fsync:
        sync_directory(path.parent)


def seal(magic: bytes, body: bytes) -> bytes:
    return _SEAL.pack(magic, zlib.crc32(body)) + body


def unseal(path: Path, magic: bytes, data: bytes) -> bytes:
    """The body of a sealed file; DamagedError for another kind of file or a wrong checksum."""
    if len(data) < _SEAL.size or _SEAL.unpack_from(data)[0] != magic:
        raise DamagedError(f"{path} is not a file of this kind; {REJOIN}")
    body = data[_SEAL.size :]
    if zlib.crc32(body) != _SEAL.unpack_from(data)[1]:
        raise DamagedError(f"{path} is damaged (checksum); {REJOIN}")
    return body


def unseal_plain(path: Path, magic: bytes, data: bytes, most: int) -> Any:
    """The plain values in a sealed file; DamagedError if it cannot be read."""
    try:
        return cbor.loads(unseal(path, magic, data), most)
    except ValueError as error:
        raise DamagedError(f"{path}: {error}; {REJOIN}") from error


def read_file(path: Path, most: int) -> bytes | None:
    """The file's bytes, None if it does not exist; JournalError if it has more than ``most``."""
    try:
        size = path.stat().st_size
        if size > most:
            raise JournalError(f"{path} has {size} bytes; the limit is {most}; {REJOIN}")
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise JournalError(f"cannot read {path}: {error.strerror or error}") from error


REJOIN = (
    "this member refuses to vote. Stop it, move its raft directory away and start it again: it "
    "rejoins without a vote until it has caught up"
)
