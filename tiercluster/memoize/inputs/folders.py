"""Finds the data files below a folder that a call names, by their kind.

A file's *kind* is its suffix, as in ``*.csv``. Each directory is read only once while it is
unchanged, so a call that picks one file of many thousands does not pay for the others.
"""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from tiercluster.common.file_stamps import Stamp, is_settled, stamp_of
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.platforms.paths import os_path

from . import files

MAX_REMEMBERED: Final = 4 * files.MAX_FILES  # entries of all directories together
MAX_TRIED: Final = 32  # names that are quicker to try than to find among the entries

_SUFFIX = re.compile(r"\.\d?[A-Za-z][A-Za-z\d]*$")  # the end of ``part.17`` is none
_OF_TOOLS = ("CACHEDIR.TAG", "pyvenv.cfg", "conda-meta")  # these mark a cache or an environment


def kind_of(path: str) -> str:
    suffix = _SUFFIX.search(path)
    return f"*{suffix[0]}" if suffix else "*"


class _Entries(NamedTuple):
    """The names in one directory. ``size`` counts them, and the directory itself."""

    size: int
    directories: list[str]
    by_kind: dict[str, list[str]]
    lowered: frozenset[str]


class _Directories:
    """Remembers the entries of directories. When it is full, it forgets them all."""

    def __init__(self) -> None:
        self._known: dict[Stamp, _Entries] = {}
        self._size = 0

    def entries(self, directory: str, status: os.stat_result) -> _Entries:
        if known := self._known.get(stamp_of(status)):
            return known
        if not (is_settled(status) and _tells_changes(status)):
            return _read(directory)
        if self._size >= MAX_REMEMBERED:
            self._known = {}
            self._size = 0
        found = self._known[stamp_of(status)] = _read(directory)
        self._size += found.size
        return found


def _tells_changes(status: os.stat_result) -> bool:
    """Return False for FAT and mounted buckets, where a new file may not touch its directory."""
    return bool(status.st_size and status.st_mtime_ns % 10**7)


def _read(directory: str) -> _Entries:
    entries: list[os.DirEntry[str]] = []
    with suppress(OSError), os.scandir(directory) as scan:
        entries += islice(scan, files.MAX_FILES)
    if any(entry.name in _OF_TOOLS for entry in entries):
        entries = []
    found = _Entries(len(entries) + 1, [], {}, frozenset(entry.name.lower() for entry in entries))
    for entry in entries:
        if files.fits(entry.name, "*"):
            with suppress(OSError):  # a link may lead to itself
                if entry.is_dir():
                    found.directories.append(entry.name)
                else:
                    found.by_kind.setdefault(kind_of(entry.name), []).append(entry.name)
    return found


_directories = _Directories()


def candidates(directory: str, names: Collection[str]) -> Collection[str]:
    """Leave out names that are surely not in a directory, which is quicker than trying each."""
    if len(names) <= MAX_TRIED or not (status := files.status_of(directory or os.curdir)):
        return names
    known = _directories.entries(directory or os.curdir, status).lowered
    if not 0 < len(known) < files.MAX_FILES:
        return names
    # File systems differ in which other letters they take to be equal.
    return [name for name in names if "/" in name or not name.isascii() or name.lower() in known]


def _without(names: list[str], depth: int, shapes: Collection[tuple[int, str]]) -> set[str]:
    matches = (fnmatch.filter(names, shape) for at, shape in shapes if at == depth)
    return set(names).difference(*matches)


class Folder:
    """The files below a directory, without hidden ones, caches and virtual environments.

    Args:
        name: The directory's path.
        leaves_out: Tells whether an absolute path is untracked.

    Attributes:
        is_too_large: There are more than `files.MAX_FILES` entries, and not all were found.
    """

    def __init__(self, name: str, leaves_out: Callable[[str], object]) -> None:
        self._start = os_path.join(os_path.abspath(name), "")
        self._leaves_out = leaves_out
        self._below: dict[str, _Entries] = {}
        entered = set[tuple[int, int]]()  # links can form a loop
        waiting = [""]
        size = 0
        while waiting and size <= files.MAX_FILES:
            inner = waiting.pop()
            status = files.status_of(path := os_path.normpath(self._start + inner))
            if status and (status.st_dev, status.st_ino) not in entered and not leaves_out(path):
                entered.add((status.st_dev, status.st_ino))
                entries = self._below[inner] = _directories.entries(path, status)
                waiting += (f"{inner}{name}/" for name in sorted(entries.directories))
                size += entries.size
        self.is_too_large = size > files.MAX_FILES

    def kinds(self) -> set[str]:
        return {kind for entries in self._below.values() for kind in entries.by_kind}

    def names(self, kind: str, but: Collection[tuple[int, str]] = ()) -> list[str]:
        """Return the relative paths of the files of one kind, in order.

        Args:
            kind: The kind.
            but: The files to leave out, as a depth below the folder and a glob for the base name.
        """
        return sorted(
            inner + name
            for inner, entries in self._below.items()
            for name in _without(entries.by_kind.get(kind, []), inner.count("/"), but)
            if not self._leaves_out(self._start + inner + name)
        )

    def changes(self) -> set[str]:
        """Return the absolute names of the files that have come or gone since this was made."""
        now = Folder(self._start, self._leaves_out)
        if self.is_too_large or now._below == self._below:
            return set()
        return self._paths() ^ now._paths()

    def _paths(self) -> set[str]:
        return {self._start + name for kind in self.kinds() for name in self.names(kind)}

    def state(self, kinds: Collection[str]) -> bytes | None:
        """Hash the names of the files of these kinds, or else of all. None if too many."""
        if self.is_too_large or not os_path.isdir(self._start):
            return None if self.is_too_large else files.ABSENT
        wanted = self.kinds().intersection(kinds or self.kinds())
        return digest_of([name for kind in sorted(wanted) for name in self.names(kind)])
