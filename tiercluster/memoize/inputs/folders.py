"""Finds the data files below a folder, and groups them by file type.

A *file type* is a glob for a suffix, such as ``*.csv``. Each directory is read only once while it
is unchanged, so a call that uses one file of many thousands does not pay for the others.
"""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from tiercluster.common.file_stamps import Stamp, is_settled, stamp_of
from tiercluster.memoize.code.digests import digest_of
from tiercluster.platforms.paths import os_path

from . import files

MAX_REMEMBERED: Final = 4 * files.MAX_FILES  # entries of all directories together
MAX_TRIED: Final = 32  # names that are quicker to try than to find among the entries
NO_SUFFIX: Final = "*"  # the file type of names without a suffix

_SUFFIX = re.compile(r"\.\d?[A-Za-z][A-Za-z\d]*$")  # A number, as in ``part.17``, is not a suffix.
# A directory that has one of these entries is a cache or a virtual environment.
_TOOL_MARKERS = ("CACHEDIR.TAG", "pyvenv.cfg", "conda-meta")


def file_type_of(path: str) -> str:
    """Return a glob for the suffix of a path, such as ``*.csv``, or else `NO_SUFFIX`."""
    suffix = _SUFFIX.search(path)
    return f"*{suffix[0]}" if suffix else NO_SUFFIX


class FileShape(NamedTuple):
    """Describes files by their depth below a folder, and by a glob for their base names."""

    depth: int
    pattern: str


class _Entries(NamedTuple):
    """The names in one directory. ``size`` counts them, and the directory itself.

    ``lowercase_names`` has those of tools, too. It is None if not all names could be read.
    """

    size: int
    subdirectories: list[str]
    files_by_type: dict[str, list[str]]
    lowercase_names: frozenset[str] | None


class _DirectoryCache:
    """Remembers the entries of directories. When it is full, it forgets them all."""

    def __init__(self) -> None:
        self._entries: dict[Stamp, _Entries] = {}
        self._size = 0

    def get_entries(self, directory: str, status: os.stat_result) -> _Entries:
        """Return a directory's entries, and read it only if its status has changed."""
        stamp = stamp_of(status)
        cached = self._entries.get(stamp)
        if cached:
            return cached

        # A directory may change and keep its timestamp, as right after another change.
        if not is_settled(status) or not _has_reliable_timestamp(status):
            return _read_entries(directory)

        if self._size >= MAX_REMEMBERED:
            self._entries = {}
            self._size = 0

        entries = _read_entries(directory)
        self._entries[stamp] = entries
        self._size += entries.size
        return entries


def _has_reliable_timestamp(status: os.stat_result) -> bool:
    """Return False for FAT and mounted buckets, where a new file may not touch its directory.

    Their directories have no size, or a timestamp that is rounded to 10 milliseconds or more.
    """
    return bool(status.st_size and status.st_mtime_ns % 10**7)


def _read_entries(directory: str) -> _Entries:
    """List a directory. Caches, virtual environments and unreadable directories appear empty."""
    entries: list[os.DirEntry[str]] = []
    lowercase_names = None  # This stays None unless the directory can be listed in full.
    with suppress(OSError), os.scandir(directory) as scan:
        entries += islice(scan, files.MAX_FILES)
        if len(entries) < files.MAX_FILES:
            lowercase_names = frozenset(entry.name.lower() for entry in entries)

    is_cache_or_virtual_environment = any(entry.name in _TOOL_MARKERS for entry in entries)
    if is_cache_or_virtual_environment:
        entries = []

    subdirectories = []
    files_by_type: dict[str, list[str]] = {}
    for entry in entries:
        if files.is_tool_entry(directory, entry.name):
            continue
        with suppress(OSError):  # A symbolic link may point to itself.
            if entry.is_dir():
                subdirectories.append(entry.name)
            else:
                files_by_type.setdefault(file_type_of(entry.name), []).append(entry.name)

    return _Entries(
        size=len(entries) + 1,  # The directory itself counts, too.
        subdirectories=subdirectories,
        files_by_type=files_by_type,
        lowercase_names=lowercase_names,
    )


_directory_cache = _DirectoryCache()


def lowercase_names_in(directory: str) -> frozenset[str] | None:
    """Return the names in a directory, or None if it is unreadable or has too many of them."""
    directory = directory or os.curdir
    status = files.status_of(directory)
    if status is None:
        return frozenset()
    return _directory_cache.get_entries(directory, status).lowercase_names


def names_that_may_exist(directory: str, names: Collection[str]) -> Collection[str]:
    """Drop the names that are certainly not in a directory, which is quicker than trying each."""
    if len(names) <= MAX_TRIED:  # So few are quicker to try than to look up in a listing.
        return names
    existing = lowercase_names_in(directory)
    if existing is None:
        return names

    # Keep the listed names, and two kinds that the listing cannot rule out: names in
    # subdirectories, and non-ASCII names, which file systems compare in different ways.
    return [name for name in names if "/" in name or not name.isascii() or name.lower() in existing]


def _drop_matching(
    base_names: Iterable[str], directory: str, shapes: Iterable[FileShape]
) -> set[str]:
    """Return the names in a subdirectory such as "a/b/" that match none of the shapes."""
    remaining = set(base_names)
    for shape in shapes:
        depth = directory.count("/")  # 0 for the folder itself, and 2 for "a/b/"
        if shape.depth == depth:
            remaining.difference_update(fnmatch.filter(remaining, shape.pattern))
    return remaining


class Folder:
    """The files below a directory, without those of tools, caches and virtual environments.

    Attributes:
        is_too_large: There are more than `files.MAX_FILES` entries, and not all were found.
    """

    def __init__(self, name: str, is_excluded: Callable[[str], object]) -> None:
        """List a directory and all of its subdirectories.

        Args:
            name: The directory's path.
            is_excluded: Returns a true value for each absolute path that is to be skipped.
        """
        self._root = os_path.join(os_path.abspath(name), "")
        self._is_excluded = is_excluded
        self._directories: dict[str, _Entries] = {}  # by relative path, such as "" or "a/b/"

        entry_count = 0
        for relative_path, entries in self._walk():
            self._directories[relative_path] = entries
            entry_count += entries.size
            if entry_count > files.MAX_FILES:
                break
        self.is_too_large = entry_count > files.MAX_FILES

    def _walk(self) -> Iterator[tuple[str, _Entries]]:
        """Yield the relative path and the entries of the folder, and of each directory below it."""
        visited_inodes = set[tuple[int, int]]()  # Symbolic links can form a loop.
        pending = [""]  # relative paths, beginning with the folder itself
        while pending:
            relative_path = pending.pop()
            path = os_path.normpath(self._root + relative_path)
            status = files.status_of(path)
            if status is None:  # It has been deleted meanwhile.
                continue

            inode = (status.st_dev, status.st_ino)
            if inode in visited_inodes or self._is_excluded(path):
                continue
            visited_inodes.add(inode)

            entries = _directory_cache.get_entries(path, status)
            yield relative_path, entries
            pending += [f"{relative_path}{child}/" for child in sorted(entries.subdirectories)]

    def file_types(self) -> set[str]:
        """Return the types of all files in and below the folder, such as ``*.csv``."""
        directories = self._directories.values()
        return {file_type for entries in directories for file_type in entries.files_by_type}

    def names(self, file_type: str, without: Collection[FileShape] = ()) -> list[str]:
        """Return the sorted relative paths of the files of one type, such as ``*.csv``.

        Args:
            file_type: A glob for the suffix.
            without: The files to skip. For example, the depth 1 and the pattern ``plot_*.png`` skip
                ``out/plot_3.png``, but not ``plot_3.png`` or ``out/logo.png``.
        """
        relative_paths = []
        for directory, entries in self._directories.items():
            base_names = entries.files_by_type.get(file_type, ())
            for base_name in _drop_matching(base_names, directory, shapes=without):
                if not self._is_excluded(self._root + directory + base_name):
                    relative_paths.append(directory + base_name)
        return sorted(relative_paths)

    def find_added_or_removed(self) -> set[str]:
        """List the folder again, and return the absolute paths of the files that came or went."""
        current = Folder(self._root, self._is_excluded)
        if self.is_too_large or current._directories == self._directories:
            return set()
        return self._absolute_paths() ^ current._absolute_paths()

    def _absolute_paths(self) -> set[str]:
        file_types = self.file_types()
        return {self._root + name for file_type in file_types for name in self.names(file_type)}

    def hash_names(self, file_types: Collection[str]) -> bytes | None:
        """Hash the names of the files of these types, or of all files if no type is given.

        Return None if the folder has too many files to list.
        """
        if self.is_too_large:
            return None
        if not os_path.isdir(self._root):
            return files.ABSENT

        wanted_types = self.file_types()
        if file_types:
            wanted_types.intersection_update(file_types)
        names = [name for file_type in sorted(wanted_types) for name in self.names(file_type)]
        return digest_of(names)
