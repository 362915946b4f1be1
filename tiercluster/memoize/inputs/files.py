"""Reads the states of files and directories, to detect changes in a cached function's inputs.

See docs/design/inputs.md#hashing-files.
"""

from __future__ import annotations

import glob
import os
import re
import stat
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from fnmatch import fnmatch
from itertools import islice
from typing import Final, NamedTuple

from blake3 import blake3

from tiercluster.errors import SerializationError
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.memoize.code.origins import is_in_adopted_package
from tiercluster.platforms.files import is_null_device
from tiercluster.platforms.hashing_process import DIGEST_BYTES
from tiercluster.platforms.paths import DEVICE_FOLDERS, SOFTWARE_FOLDERS, os_path, slashed
from tiercluster.platforms.portable import system

from .depends_on import UncheckableInput
from .environment import dotenv_digest, is_dotenv
from .file_hashes import hashes

MAX_FILES: Final = 100_000  # entries in one directory tree
MAX_DOTENV_BYTES: Final = 2**20
# States of a path that are used in place of the hash of its contents.
DIRECTORY: Final = b"directory"
ABSENT: Final = b""
EMPTY: Final = blake3().digest(DIGEST_BYTES)
EXISTENCE_TESTS: Final = frozenset(("exists", "lexists", "isfile", "is_file", "isdir", "is_dir"))

_NO_DATA = re.compile(r"__pycache__|\.git|\.DS_Store|\.ipynb_checkpoints|tiercluster-\d+")
# Data disks that are mounted below system directories.
_MOUNTS = ("/run/media/", "/System/Volumes/")
_SOFTWARE = tuple(
    f"{prefix}/{folder}/"
    for prefix in ("/usr", "/usr/local", sys.prefix, sys.base_prefix)
    for folder in ("bin", "sbin", "lib", "lib64", "share", "etc", "ssl")
)
_CODE = re.compile(r"\.(py|pyc|pyd|so)$|\.(egg|dist)-info/|/<[^/]*>$|/\.git/|/__pycache__/")
_LOGS = ("-wal", ".wal")  # only they hold SQLite's and DuckDB's last commits
# Formats that have no companion files.
_SINGLE = (".csv", ".tsv", ".txt", ".json", ".jsonl", ".parquet", ".png", ".jpg", ".wav")
# The files that make up one data set with the file of this suffix.
_COMPANIONS = {
    ".shp": (".dbf", ".shx", ".prj", ".cpg"),
    ".tif": (".tfw", ".tif.aux.xml"),
    ".onnx": (".onnx.data", ".onnx_data"),
}


def hash_contents(path: str, *, with_directories: bool) -> dict[str, bytes]:
    """Return the hash of a file, or of each file below a directory, by path.

    Args:
        path: The file or directory. If nothing is there, the result is empty.
        with_directories: Whether to descend into a directory, or to ignore it.

    Raises:
        SerializationError: The directory holds more than `MAX_FILES`.
        UncheckableInput: The path is a pipe or a device, or a file cannot be hashed.
    """
    found: dict[str, bytes] = {}
    regular: dict[str, os.stat_result] = {}
    waiting = [path]
    entered = set[tuple[int, int]]()
    waiting += [
        side for side in companion_files(path) if (held := status_of(side)) and held.st_size
    ]
    while waiting:
        current = waiting.pop()
        try:
            status = system.stat(current)
            if stat.S_ISREG(status.st_mode):
                regular[current] = status
            elif stat.S_ISDIR(status.st_mode) and with_directories:
                found[current] = DIRECTORY
                if (status.st_dev, status.st_ino) not in entered:  # links can form a loop
                    entered.add((status.st_dev, status.st_ino))
                    names = (name for name in os.listdir(current) if not _NO_DATA.fullmatch(name))
                    waiting += [os_path.join(current, name) for name in sorted(names)]
        except (FileNotFoundError, NotADirectoryError, ValueError):
            continue
        except OSError as error:
            found[current] = b"error %d" % (error.errno or 0)
        else:
            if current == path and _is_stream(status):
                raise UncheckableInput(f"the stream {path} cannot be checked without consuming it")
        if len(found) + len(regular) + len(waiting) > MAX_FILES:
            raise SerializationError(
                f"{path} holds more than {MAX_FILES} files; give depends_on= "
                "a file that changes with them"
            )
    return found | hashes(regular)


def _is_stream(status: os.stat_result) -> bool:
    """Whether this is a pipe or a device, as ``/dev/stdin`` may be. ``/dev/null`` has no input."""
    if stat.S_ISCHR(status.st_mode):
        return not is_null_device(status)
    return stat.S_ISFIFO(status.st_mode) or stat.S_ISBLK(status.st_mode)


def companion_files(path: str) -> list[str]:
    """Return the companions that may be read with a file, such as a database's write-ahead log."""
    stem, suffix = os_path.splitext(path)
    if suffix in _COMPANIONS:
        return [stem + ending for ending in _COMPANIONS[suffix]]
    return [] if suffix in _SINGLE else [path + ending for ending in _LOGS]


def status_of(path: str) -> os.stat_result | None:
    try:
        return system.stat(path)
    except (OSError, ValueError):
        return None


def read_states(paths: Iterable[str]) -> dict[str, bytes]:
    """Return the hash of the file at each path, or `DIRECTORY` or `ABSENT`.

    Raises:
        UncheckableInput: A file cannot be hashed.
    """
    found: dict[str, bytes] = {}
    regular: dict[str, os.stat_result] = {}
    for path in paths:
        found[path] = ABSENT
        if (status := status_of(path)) is None:
            continue
        if not stat.S_ISREG(status.st_mode):
            found[path] = DIRECTORY
        elif ".env" in path and is_dotenv(path) and status.st_size <= MAX_DOTENV_BYTES:
            with suppress(OSError), open(path, encoding="latin-1") as file:
                found[path] = dotenv_digest(file.read())
        else:
            regular[path] = status
    return found | hashes(regular)


def hash_size_and_time(path: str) -> bytes:
    """Hash a file's size and modification time, in place of contents too costly to hash."""
    status = status_of(path)
    return digest_of([status.st_size, status.st_mtime_ns]) if status else ABSENT


def presence(path: str) -> bytes:
    """Return a state that tells only whether a path is a directory, another file, or `ABSENT`."""
    if (status := status_of(path)) is None:
        return ABSENT
    return DIRECTORY if stat.S_ISDIR(status.st_mode) else b"file"


class Listing(NamedTuple):
    """The names in a directory that match a pattern of `glob`."""

    directory: str
    pattern: str

    @classmethod
    def from_glob(cls, pattern: str, start: str) -> Listing:
        """Split a glob that is relative to ``start`` into its fixed directory and the rest."""
        directory, rest = os_path.split(pattern)
        while glob.has_magic(directory):
            directory, last = os_path.split(directory)
            rest = f"{last}/{rest}"
        return cls(os_path.normpath(os_path.join(start, directory)), rest)

    def names(self) -> list[str]:
        """Return the matching names in order: at most `MAX_FILES`, and no hidden ones."""
        return sorted(islice(self._matches(), MAX_FILES))

    def _matches(self) -> Iterator[str]:
        with suppress(OSError, ValueError):
            names = glob.iglob(self.pattern, root_dir=self.directory, recursive=True)
            for name in map(slashed, names):
                if not any(map(_NO_DATA.fullmatch, name.split("/"))):
                    yield name

    def paths(self) -> list[str]:
        return self.joined(self.names())

    def joined(self, names: Iterable[str]) -> list[str]:
        return [os_path.normpath(os_path.join(self.directory, name)) for name in names]

    def scan(self) -> Iterator[str]:
        """Yield the matching paths in any order, and read only as far as the caller takes them."""
        if "/" in self.pattern:
            yield from (os_path.join(self.directory, name) for name in self._matches())
            return
        with suppress(OSError, ValueError), os.scandir(self.directory) as entries:
            yield from (slashed(entry.path) for entry in entries if fits(entry.name, self.pattern))

    def matches_among(self, paths: Iterable[str]) -> list[str]:
        """Return the paths, or the directories above them, that match. ``**`` is read as ``*``."""
        start = os_path.join(os_path.abspath(self.directory), "")
        patterns = self.pattern.rstrip("/").split("/")
        found = set()
        for path in map(os_path.abspath, paths):
            names = path.removeprefix(start).split("/")[: len(patterns)]
            is_deep_enough = path.startswith(start) and len(names) == len(patterns)
            if is_deep_enough and all(map(fits, names, patterns)):
                found.add("/".join(names))
        return self.joined(sorted(found))


def fits(name: str, pattern: str) -> bool:
    """Return whether a glob finds a name, and that name may hold data."""
    is_hidden = name.startswith(".") and not pattern.startswith(".")
    return fnmatch(name, pattern) and not is_hidden and not _NO_DATA.fullmatch(name)


class RealPaths(dict[str, str]):
    """The real path of each path that is looked up. Each directory is resolved only once."""

    def __missing__(self, path: str) -> str:
        directory, name = os_path.split(path)
        if name in ("", os.curdir, os.pardir) or os_path.islink(path):
            self[path] = os_path.realpath(path)
        else:
            self[path] = os_path.join(self[os_path.join(directory, "")], name)
        return self[path]


def upwards(path: str) -> Iterator[str]:
    """Yield a path and the directories above it, without the root."""
    while os_path.basename(path):
        yield path
        path = os_path.dirname(path)


def is_searchable(directory: str) -> bool:
    """Return whether a directory tree has at most `MAX_FILES` entries.

    Like `glob`, this follows links, and skips what is hidden.
    """
    count = 0
    for _, directories, names in os.walk(directory, followlinks=True):
        directories[:] = [name for name in directories if not name.startswith(".")]
        count += len(directories) + len(names)
        if count > MAX_FILES:
            return False
    return True


def changed_at_ns(path: str, status: os.stat_result) -> int:
    """Return the Unix time of a file's last change.

    For a database's log, changes of metadata are ignored: under root, SQLite sets the log's owner
    whenever it opens the log, even to read.
    """
    return status.st_mtime_ns if path.endswith(_LOGS) else status.st_ctime_ns


def working_directory() -> str:
    """Return the working directory; empty if it has been deleted."""
    try:
        return slashed(os.getcwd())
    except OSError:
        return ""


def is_kernel_path(path: str) -> bool:
    return path.startswith(DEVICE_FOLDERS) and not path.startswith("/dev/shm/")


def is_of_system(path: str) -> bool:
    """Whether this absolute path belongs to the machine or its software."""
    if path.startswith(_MOUNTS) or is_in_adopted_package(path):
        return False
    return is_kernel_path(path) or path.startswith(SOFTWARE_FOLDERS + _SOFTWARE)


def holds_software(start: str) -> bool:
    """Return whether a directory, with its final slash, is or holds one such as /etc."""
    return any(folder.startswith(start) for folder in (*SOFTWARE_FOLDERS, "/usr/lib/", "/var/"))


def is_code(path: str) -> bool:
    return bool(_CODE.search(path))


def is_of_libraries(path: str, directory: str) -> bool:
    """Return whether a path is where libraries keep their code, settings and downloads.

    Args:
        path: An absolute path.
        directory: The working directory, which is the user's even if it lies in such a place.
    """
    hidden = os_path.expanduser("~/.")
    is_at_work = directory.startswith(hidden) and path.startswith(f"{directory}/")
    is_users = is_at_work or is_in_adopted_package(path)
    return (path.startswith(hidden) and not is_users) or is_code(path)
