"""File operations that the cold tier and the Raft log share. All raise OSError."""

from __future__ import annotations

import os


def sync_directory(directory: str | os.PathLike[str]) -> None:
    """Make the names in the directory durable."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def write_all(fd: int, data: bytes, at: int) -> None:
    """Write all of ``data`` at offset ``at``, after short writes too."""
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, at)
        view, at = view[written:], at + written


def replace_file(path: os.PathLike[str], data: bytes) -> None:
    """Replace the file's content durably, fully or not at all."""
    beside = f"{os.fspath(path)}.new"
    with open(beside, "wb", buffering=0) as file:
        write_all(file.fileno(), data, 0)
        os.fsync(file.fileno())
    os.replace(beside, path)
    sync_directory(os.path.dirname(beside) or ".")
