"""Makes a directory self-contained, so that no use of its files reaches anything outside it.

A cache's directory may come from an archive or a copy, and then hold anything:

| found | its use would | so it is |
| --- | --- | --- |
| a symbolic link | overwrite or delete what it points to | removed |
| a pipe, a socket or a device | hang, or write to the device | removed |
| a file with other names (hard links) | change those, and share their locks | replaced by a copy |

A directory that was cleared of these stays so, because only its user can enter it. Everything here
raises OSError.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from tiercluster.common.files import sync_directory
from tiercluster.platforms.files import sync_file

SCRATCH: Final = "unshared.new"
# The files of large values are named by random ids, and are never changed once they are written. So
# they may have other names. That keeps `cp -al` cheap, and saves a system call for each.
_IMMUTABLE = re.compile(r"[0-9a-f]{32}-.*")


def ways_out(folder: Path, skipped: Collection[Path] = ()) -> Iterator[Path]:
    """Yield the symbolic links, special files and hard-linked files at any depth in a folder.

    The subfolders in ``skipped`` are not searched.
    """
    unvisited_folders = [folder]
    while unvisited_folders:
        for entry in _list_entries(unvisited_folders.pop()):
            if entry.is_dir(follow_symlinks=False):
                # Some folders cannot be entered, such as lost+found.
                if Path(entry) not in skipped and os.access(entry, os.X_OK):
                    unvisited_folders.append(Path(entry))
            elif not _is_safe_file(entry):
                yield Path(entry)


def _list_entries(folder: Path) -> list[os.DirEntry[str]]:
    try:
        return list(os.scandir(folder))
    except FileNotFoundError, NotADirectoryError:
        return []


def _is_safe_file(entry: os.DirEntry[str]) -> bool:
    """Return whether an entry is a regular file that is never changed, or has no hard links."""
    if not entry.is_file(follow_symlinks=False):
        return False
    if _IMMUTABLE.fullmatch(entry.name):
        return True

    try:
        return os.stat(entry).st_nlink <= 1
    except FileNotFoundError:
        return True


def is_hard_link(path: Path) -> bool:
    """Return whether a path from `ways_out` is a hard link, not a symlink or a special file."""
    return not path.is_symlink() and path.is_file()


def cut_off(path: Path) -> None:
    """Replace a hard link by a private copy, or remove a symbolic link or a special file.

    Only one process at a time may do this.
    """
    if is_hard_link(path) and path.name != SCRATCH:
        _replace_by_copy(path)
    else:
        path.unlink(missing_ok=True)


def _replace_by_copy(path: Path) -> None:
    """Atomically replace a file by a copy of itself, which shares no data with its hard links."""
    temporary_path = path.with_name(SCRATCH)
    temporary_path.unlink(missing_ok=True)
    try:
        descriptor = os.open(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(descriptor, "wb") as copy:
            with path.open("rb") as original:
                shutil.copyfileobj(original, copy)
            copy.flush()
            sync_file(copy.fileno())
        temporary_path.replace(path)
    finally:
        temporary_path.unlink(missing_ok=True)

    # Otherwise a power cut could undo the replacement, and with it all our later writes.
    sync_directory(path.parent)
