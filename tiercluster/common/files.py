"""File operations that the cold tier, the Raft log and clients share. All raise OSError."""

from __future__ import annotations

import os

from tiercluster.platforms.files import sync_file


def sync_directory(directory: str | os.PathLike[str]) -> None:
    """Make the names in the directory durable."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(fd)
    finally:
        os.close(fd)


def write_all(fd: int, data: bytes | bytearray | memoryview, at: int) -> None:
    """Write all of ``data`` at offset ``at``, after short writes too."""
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, at)
        view, at = view[written:], at + written


def replace_file(
    path: str | os.PathLike[str], *chunks: bytes, mode: int = 0o666, fsync: bool = True
) -> None:
    """Replace the file's content with these chunks, fully or not at all; durably if ``fsync``."""
    beside, at = f"{os.fspath(path)}.new", 0
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
    with open(os.open(beside, flags, mode), "wb", buffering=0) as file:
        for chunk in chunks:
            write_all(file.fileno(), chunk, at)
            at += len(chunk)
        if fsync:
            sync_file(file.fileno())
    os.replace(beside, path)
    if fsync:
        sync_directory(os.path.dirname(beside) or ".")
