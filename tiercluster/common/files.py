"""File operations that the cold tier, the Raft log and clients share. All raise OSError."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from tiercluster.platforms.files import SYNCS_FOLDERS, sync_file
from tiercluster.platforms.portable import system


class OpenFile:
    """An open file, by default created if need be. It is closed with its last reference."""

    def __init__(self, path: Path | str, flags: int = os.O_RDWR | os.O_CREAT) -> None:
        self.path = path
        self._open: list[int] = []
        self.descriptor = system.open(path, flags, 0o600)
        self._open.append(self.descriptor)

    def close(self) -> None:
        with suppress(IndexError, OSError):  # closed already, perhaps by another thread
            os.close(self._open.pop())

    def __del__(self) -> None:
        """Close the file. `weakref.finalize` would do nothing once the program is exiting."""
        self.close()

    @property
    def is_in_place(self) -> bool:
        """Whether the path still leads to this file, which was not removed, moved or replaced."""
        try:
            return os.path.samestat(self.stat(), os.stat(self.path))
        except OSError:
            return False

    def stat(self) -> os.stat_result:
        return os.fstat(self.descriptor)

    def read_at(self, start: int, count: int) -> bytes:
        return system.pread(self.descriptor, count, start)


def state_directory() -> Path:
    """Return the user's folder for private files. It avoids ``~/.config``, which people publish."""
    state = os.environ.get("XDG_STATE_HOME", "")
    parent = state if os.path.isabs(state) else os.path.expanduser("~/.local/state")
    return Path(parent, "tiercluster")


def sync_directory(directory: str | os.PathLike[str]) -> None:
    """Sync a directory, so that creations, renames and deletions in it survive a power failure."""
    if not SYNCS_FOLDERS:
        return
    fd = system.open(directory, os.O_RDONLY | system.O_DIRECTORY)
    try:
        sync_file(fd)
    finally:
        os.close(fd)


def write_all(fd: int, data: bytes | bytearray | memoryview, at: int) -> None:
    """Write all of ``data`` at offset ``at``, after short writes too."""
    view = memoryview(data)
    while view:
        written = system.pwrite(fd, view, at)
        view = view[written:]
        at = at + written


def replace_file(
    path: str | os.PathLike[str], *chunks: bytes, mode: int = 0o666, fsync: bool = True
) -> None:
    """Atomically replace a file's content with these chunks; with ``fsync``, also durably."""
    temporary_path = f"{os.fspath(path)}.new"
    descriptor = system.open(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode)
    with open(descriptor, "wb", buffering=0) as file:
        offset = 0
        for chunk in chunks:
            write_all(file.fileno(), chunk, offset)
            offset += len(chunk)
        if fsync:
            sync_file(file.fileno())

    os.replace(temporary_path, path)
    if fsync:
        sync_directory(os.path.dirname(temporary_path) or ".")
