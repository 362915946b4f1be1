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
from contextlib import suppress
from pathlib import Path
from typing import Final

from tiercluster.common.files import sync_directory
from tiercluster.platforms.files import sync_file

SCRATCH: Final = "unshared.new"
# The files of large values are named by random ids, and are never changed once they are written. So
# they may have other names. That keeps `cp -al` cheap, and saves a system call for each.
_IMMUTABLE = re.compile(r"[0-9a-f]{32}-.*")


def ways_out(folder: Path, skipped: Collection[Path] = ()) -> Iterator[Path]:
    """Yield the symbolic links, special files and hard-linked files at any depth in a folder."""
    waiting = [folder]
    while waiting:
        for entry in _entries(waiting.pop()):
            if not entry.is_dir(follow_symlinks=False):
                if not _is_own_file(entry):
                    yield Path(entry)
            elif Path(entry) not in skipped and os.access(entry, os.X_OK):  # not lost+found
                waiting.append(Path(entry))


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    try:
        return list(os.scandir(folder))
    except (FileNotFoundError, NotADirectoryError):
        return []


def _is_own_file(entry: os.DirEntry[str]) -> bool:
    if not entry.is_file(follow_symlinks=False):
        return False
    with suppress(FileNotFoundError):
        return bool(_IMMUTABLE.fullmatch(entry.name)) or os.stat(entry).st_nlink <= 1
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
    scratch = path.with_name(SCRATCH)
    scratch.unlink(missing_ok=True)
    try:
        with open(os.open(scratch, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as copy:
            with path.open("rb") as shared:
                shutil.copyfileobj(shared, copy)
            copy.flush()
            sync_file(copy.fileno())
        scratch.replace(path)
    finally:
        scratch.unlink(missing_ok=True)
    sync_directory(path.parent)  # or a power cut could bring back the file from before our writes
