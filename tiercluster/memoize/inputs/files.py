"""Reads the states of files and directories, to detect changes in a cached function's inputs.

See docs/design/inputs.md#hashing-files.
"""

from __future__ import annotations

import glob
import os
import re
import stat
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatch
from itertools import filterfalse, islice
from typing import Final, NamedTuple

from blake3 import blake3

from tiercluster.common.clock import unix_time
from tiercluster.common.file_stamps import TICK_NS
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import is_in_adopted_package
from tiercluster.platforms.files import is_null_device
from tiercluster.platforms.hashing_process import DIGEST_BYTES
from tiercluster.platforms.paths import (
    DEVICE_FOLDERS,
    SHARED_TEMP,
    SOFTWARE_FOLDERS,
    os_path,
    slashed,
)
from tiercluster.platforms.portable import system

from .depends_on import UncheckableInput
from .environment import dotenv_digest, is_dotenv
from .file_hashes import hash_files

MAX_FILES: Final = 100_000  # entries in one directory tree
MAX_DOTENV_BYTES: Final = 2**20
MIN_DOWNLOAD_BYTES: Final = (
    2**16
)  # outside ``~/.cache``, a library's smaller files are its settings

# States of a path that are used in place of the hash of its contents.
DIRECTORY: Final = b"directory"
ABSENT: Final = b""
EMPTY: Final = blake3().digest(DIGEST_BYTES)

EXISTENCE_TESTS: Final = frozenset(("exists", "lexists", "isfile", "is_file", "isdir", "is_dir"))

# Directory entries that tools create, and that never hold the user's data.
_TOOL_ENTRY = re.compile(
    r"__pycache__|\.git|\.DS_Store|\.ipynb_checkpoints|tiercluster-(file-hashes-)?\d+"
)
# The hidden entries of version control, editors, file systems and other tools.
_HIDDEN_TOOL_ENTRY = re.compile(
    r"\.(git.*|hg|svn|dvc|venv|idea|vscode|snapshots?|zfs|nfs[\da-f]+|fuse_hidden.*|Trash.*"
    r"|[_#~].*|.*\.sw[a-p]|.*(cache|lock))"
)
# Data disks that are mounted below system directories.
_DATA_MOUNTS = ("/run/media/", "/System/Volumes/")
_INSTALLATION_FOLDERS = tuple(
    f"{prefix}/{folder}/"
    for prefix in ("/usr", "/usr/local", sys.prefix, sys.base_prefix)
    for folder in ("bin", "sbin", "lib", "lib64", "share", "etc", "ssl")
)
_CODE_PATH = re.compile(r"\.(py|pyc|pyd|so)$|\.(egg|dist)-info/|/<[^/]*>$|/\.git/|/__pycache__/")
# What tools compute for themselves, and what differs between machines without changing any result.
_TOOL_CACHE = re.compile(
    r"/\.?(matplotlib|fontconfig|fonts|numba|triton|torch_extensions|pip|uv|ipython|tiercluster[^/]*"
    r"|site-packages|locks)/|\.(lock|log|nbi|nbc)$"
)
_SETTINGS_FILE = re.compile(r".*(\.(json|ya?ml|toml|ini|cfg|conf)|rc|config|settings)")
# Files that look like settings, but hold a login, a tool's own state, or the machine's network.
_STATE_FILE = re.compile(r"cache|token|credential|netrc|session|history|telemetry|/ssl/|resolv")
# The latest commits of SQLite and DuckDB are only in these files.
_WRITE_AHEAD_LOGS = ("-wal", ".wal")
# Formats that have no companion files.
_STANDALONE_SUFFIXES = (
    *(".csv", ".tsv", ".txt", ".json", ".jsonl", ".parquet"),
    *(".png", ".jpg", ".wav"),
)
# The files that make up one data set with the file of this suffix.
_COMPANION_SUFFIXES = {
    ".shp": (".dbf", ".shx", ".prj", ".cpg"),
    ".tif": (".tfw", ".tif.aux.xml"),
    ".onnx": (".onnx.data", ".onnx_data"),
}


# --- states ---------------------------------------------------------------------------------------


def hash_contents(path: str, *, with_directories: bool) -> dict[str, bytes]:
    """Return the hash of a file, or of each file below a directory, by path.

    A file's companions, such as the write-ahead log of a database, are hashed too. A directory gets
    the marker `DIRECTORY` in place of a hash, and an unreadable path gets its error number.

    Args:
        path: The file or directory. If nothing is there, the result is empty.
        with_directories: Whether to descend into a directory, or to ignore it.

    Raises:
        SerializationError: The directory holds more than `MAX_FILES`.
        UncheckableInput: The path is a pipe or a device, or a file cannot be hashed.
    """
    markers: dict[str, bytes] = {}
    files_to_hash: dict[str, os.stat_result] = {}
    visited_inodes = set[tuple[int, int]]()

    pending = [path]
    for companion in companion_files(path):
        companion_status = status_of(companion)
        if companion_status and companion_status.st_size:
            pending.append(companion)

    while pending:
        current = pending.pop()
        try:
            status = system.stat(current)
            if stat.S_ISREG(status.st_mode):
                files_to_hash[current] = status
            elif stat.S_ISDIR(status.st_mode) and with_directories:
                markers[current] = DIRECTORY
                pending += _list_unless_visited(current, status, visited_inodes)
        except FileNotFoundError, NotADirectoryError, ValueError:
            continue  # Nothing is there, or the path is invalid.
        except OSError as error:  # Record the error, to notice if the path becomes readable.
            markers[current] = b"error %d" % (error.errno or 0)
        else:
            # A pipe or device inside a directory is ignored.
            if current == path and _is_stream(status):
                raise UncheckableInput(
                    f"the stream {path} cannot be checked without consuming it; read it first, "
                    "and pass the content as an argument"
                )

        if len(markers) + len(files_to_hash) + len(pending) > MAX_FILES:
            raise SerializationError(
                f"{path} holds more than {MAX_FILES} files, which is too many to check; in "
                "depends_on=, list a single file that changes whenever they do"
            )

    return markers | hash_files(files_to_hash)


def _list_unless_visited(
    directory: str, status: os.stat_result, visited_inodes: set[tuple[int, int]]
) -> list[str]:
    """Return a directory's entries on the first visit only, as symbolic links can form a loop."""
    inode = (status.st_dev, status.st_ino)
    if inode in visited_inodes:
        return []
    visited_inodes.add(inode)

    names = sorted(os.listdir(directory))
    return [os_path.join(directory, name) for name in names if not _TOOL_ENTRY.fullmatch(name)]


def _is_stream(status: os.stat_result) -> bool:
    """Return whether a file is a pipe or a device other than ``/dev/null``."""
    if stat.S_ISCHR(status.st_mode):
        return not is_null_device(status)
    return stat.S_ISFIFO(status.st_mode) or stat.S_ISBLK(status.st_mode)


def companion_files(path: str) -> list[str]:
    """Return the files that a library may read along with this one, whether or not they exist.

    A shapefile, for example, comes with a ``.dbf`` file. A file of an unknown format may be a
    database, which has a write-ahead log.
    """
    stem, suffix = os_path.splitext(path)
    if suffix in _COMPANION_SUFFIXES:
        return [stem + ending for ending in _COMPANION_SUFFIXES[suffix]]
    if suffix in _STANDALONE_SUFFIXES:
        return []
    return [path + ending for ending in _WRITE_AHEAD_LOGS]


def status_of(path: str) -> os.stat_result | None:
    """Return the result of `os.stat`, or None if it fails."""
    try:
        return system.stat(path)
    except OSError, ValueError:
        return None


def read_states(paths: Iterable[str]) -> dict[str, bytes]:
    """Return the hash of the file at each path, or a marker if there is no regular file.

    The marker is `ABSENT` if nothing is there, and `DIRECTORY` for anything else.

    Raises:
        UncheckableInput: A file cannot be hashed.
    """
    states: dict[str, bytes] = {}
    files_to_hash: dict[str, os.stat_result] = {}
    for path in paths:
        states[path] = ABSENT
        status = status_of(path)
        if status is None:
            continue

        if not stat.S_ISREG(status.st_mode):
            states[path] = DIRECTORY
        elif ".env" in path and is_dotenv(path) and status.st_size <= MAX_DOTENV_BYTES:
            states[path] = _hash_without_secrets(path)
        else:
            files_to_hash[path] = status

    return states | hash_files(files_to_hash)


def _hash_without_secrets(dotenv_path: str) -> bytes:
    """Hash a ``.env`` file apart from its secrets, which differ between colleagues."""
    digest = ABSENT
    with suppress(OSError), open(dotenv_path, encoding="latin-1") as file:
        digest = dotenv_digest(file.read())
    return digest


def hash_size_and_time(path: str) -> bytes:
    """Hash a file's size and modification time, for code that reads those."""
    status = status_of(path)
    return digest_of([status.st_size, status.st_mtime_ns]) if status else ABSENT


def hash_stamp(path: str) -> bytes:
    """Hash the parts of a file's status that change with each write, in place of its contents.

    The device is left out, since a network drive has another number on each machine.
    """
    status = status_of(path)
    if status is None:
        return ABSENT
    return digest_of(
        [status.st_ino, status.st_size, status.st_mtime_ns, changed_at_ns(path, status)]
    )


def read_presence(path: str) -> bytes:
    """Return a state that tells only whether a path is a directory, another file, or `ABSENT`."""
    status = status_of(path)
    if status is None:
        return ABSENT
    return DIRECTORY if stat.S_ISDIR(status.st_mode) else b"file"


def is_from_future(status: os.stat_result) -> bool:
    """Return whether a file was last changed at a time that the system clock has not reached."""
    return status.st_ctime_ns > unix_time() * 1e9 + TICK_NS


def changed_at_ns(path: str, status: os.stat_result) -> int:
    """Return the Unix time of a file's last change.

    For a database's log, changes of metadata are ignored: under root, SQLite sets the log's owner
    whenever it opens the log, even to read.
    """
    return status.st_mtime_ns if path.endswith(_WRITE_AHEAD_LOGS) else status.st_ctime_ns


# --- directory listings ---------------------------------------------------------------------------


class Listing(NamedTuple):
    """A directory, and a `glob` pattern that selects entries in or below it."""

    directory: str
    pattern: str

    @classmethod
    def from_glob(cls, pattern: str, start: str) -> Listing:
        """Split a glob that is relative to ``start`` into its fixed directory and the rest.

        For example, ``data/*/raw.csv`` becomes the directory ``data`` and the pattern
        ``*/raw.csv``.
        """
        directory, remainder = os_path.split(pattern)
        while glob.has_magic(directory):
            directory, last_segment = os_path.split(directory)
            remainder = f"{last_segment}/{remainder}"
        return cls(os_path.normpath(os_path.join(start, directory)), remainder)

    def names(self) -> list[str]:
        """Return the matching names in order: at most `MAX_FILES`, and none of a tool's."""
        return sorted(islice(self._iter_names(), MAX_FILES))

    def _iter_names(self) -> Iterator[str]:
        # A search through the hidden directories of a project or a home could take very long.
        skips_hidden = "**" in self.pattern and not is_specific_path(self.directory)
        with suppress(OSError, ValueError):
            matches = glob.iglob(
                self.pattern,
                root_dir=self.directory,
                recursive=True,
                include_hidden=not skips_hidden,
            )
            yield from filterfalse(self._is_of_tool, map(slashed, matches))

    def _is_of_tool(self, name: str) -> bool:
        """Return whether a match belongs to a tool, unless the pattern asks for hidden names."""
        segments = name.split("/")
        if any(map(_TOOL_ENTRY.fullmatch, segments)):
            return True
        if not is_hidden(name) or is_hidden(self.pattern):
            return False
        return any(is_tool_entry(self.directory, segment) for segment in segments)

    def paths(self) -> list[str]:
        """Return the `names`, each joined to the directory."""
        return self.paths_of(self.names())

    def paths_of(self, names: Iterable[str]) -> list[str]:
        """Join each of the names to the directory."""
        return [os_path.normpath(os_path.join(self.directory, name)) for name in names]

    def iter_paths(self) -> Iterator[str]:
        """Yield the matching paths in any order, and read only as far as the caller takes them."""
        if "/" in self.pattern:
            for name in self._iter_names():
                yield os_path.join(self.directory, name)
            return

        # Unlike `glob`, `os.scandir` does not read the whole directory before it yields an entry.
        with suppress(OSError, ValueError), os.scandir(self.directory) as entries:
            for entry in entries:
                if fnmatch(entry.name, self.pattern) and not self._is_of_tool(entry.name):
                    yield slashed(entry.path)

    def has_matches(self) -> bool:
        return any(self.iter_paths())

    def matches_among(self, paths: Iterable[str]) -> list[str]:
        """Return the given paths that match the pattern, or their parent directories that do.

        For the pattern ``run_*``, the path ``run_7/model.pt`` gives ``run_7``. ``**`` is treated
        like ``*``.
        """
        prefix = os_path.join(os_path.abspath(self.directory), "")  # with a final slash
        segment_patterns = self.pattern.rstrip("/").split("/")

        matching_names = set()
        for path in map(os_path.abspath, paths):
            if path.startswith(prefix):
                name = _matching_start_of(path.removeprefix(prefix), segment_patterns)
                if name is not None:
                    matching_names.add(name)
        return self.paths_of(sorted(matching_names))


def _matching_start_of(relative_path: str, segment_patterns: Sequence[str]) -> str | None:
    """Return the first segments of a path if each matches its own glob, and otherwise None."""
    depth = len(segment_patterns)
    segments = relative_path.split("/")[:depth]
    if len(segments) == depth and all(map(matches_glob, segments, segment_patterns)):
        return "/".join(segments)
    return None


def matches_glob(name: str, pattern: str) -> bool:
    """Return whether `glob` would find a name, and it is not an entry such as ``__pycache__``."""
    is_skipped = is_hidden(name) and not is_hidden(pattern)
    return fnmatch(name, pattern) and not is_skipped and not _TOOL_ENTRY.fullmatch(name)


def is_hidden(relative_path: str) -> bool:
    """Return whether any segment of a path begins with a period."""
    return "/." in f"/{relative_path}"


def is_tool_entry(directory: str, name: str) -> bool:
    """Return whether an entry of a directory belongs to a tool, like ``.git`` or a swap file.

    In a project or a home directory, all hidden entries do. In a folder of data, a hidden entry
    such as Zarr's ``.zarray`` is data too.
    """
    if _TOOL_ENTRY.fullmatch(name):
        return True
    if not name.startswith("."):
        return False
    return bool(_HIDDEN_TOOL_ENTRY.fullmatch(name)) or not is_specific_path(directory)


def is_searchable(directory: str) -> bool:
    """Return whether a directory tree is small enough to search, with at most `MAX_FILES` entries.

    This enters the same directories as a recursive `Listing`.
    """
    skips_hidden = not is_specific_path(directory)
    entry_count = 0
    for _, subdirectories, file_names in os.walk(directory, followlinks=True):
        if skips_hidden:
            subdirectories[:] = filterfalse(is_hidden, subdirectories)
        entry_count += len(subdirectories) + len(file_names)
        if entry_count > MAX_FILES:
            return False
    return True


# --- paths ----------------------------------------------------------------------------------------


class RealPaths(dict[str, str]):
    """Maps each path that is looked up to its real path. Each directory is resolved only once."""

    def __missing__(self, path: str) -> str:
        """Resolve the symbolic links in a path that is looked up for the first time."""
        directory, name = os_path.split(path)
        if name in ("", os.curdir, os.pardir) or os_path.islink(path):
            real_path = os_path.realpath(path)
        else:
            # With a final slash, the directory has an empty name, so it is resolved in one step.
            real_directory = self[os_path.join(directory, "")]
            real_path = os_path.join(real_directory, name)

        self[path] = real_path
        return real_path


def path_and_parents(path: str) -> Iterator[str]:
    """Yield a path and the directories above it, without the root."""
    while os_path.basename(path):
        yield path
        path = os_path.dirname(path)


def working_directory() -> str:
    """Return the working directory; empty if it has been deleted."""
    try:
        return slashed(os.getcwd())
    except OSError:
        return ""


def user_cache_directories() -> list[str]:
    """Return the directories, such as ``~/.cache``, in which all programs keep their caches."""
    directories = [os_path.expanduser("~/.cache"), os.environ.get("XDG_CACHE_HOME")]
    return [os_path.abspath(directory) for directory in directories if directory]


def model_directory() -> str:
    """Return the directory, with a final slash, in which Hugging Face's libraries keep models."""
    cache = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    home = os.environ.get("HF_HOME") or f"{cache}/huggingface"
    directory = os.environ.get("HF_HUB_CACHE") or f"{home}/hub"
    return os_path.join(os_path.abspath(os_path.expanduser(directory)), "")


def is_specific_path(path: str) -> bool:
    """Return False for a general directory such as the project, ``~``, ``~/.cache`` or ``/tmp``.

    Nearly all paths begin with one of those or with one of their parents, so mentioning them does
    not mean that a function reads everything inside.
    """
    general_directories = [os_path.abspath(""), os_path.expanduser("~"), SHARED_TEMP]
    general_directories += user_cache_directories()
    if sys.path and sys.path[0]:
        general_directories.append(sys.path[0])  # the directory of the script

    prefix = os_path.join(os_path.abspath(path), "")
    if any(f"{directory}/".startswith(prefix) for directory in general_directories):
        return False
    return not os_path.exists(f"{prefix}pyproject.toml")


def is_kernel_path(path: str) -> bool:
    """Return whether an absolute path is in a virtual file system such as /proc or /dev."""
    return path.startswith(DEVICE_FOLDERS) and not path.startswith("/dev/shm/")


def is_system_path(path: str) -> bool:
    """Return whether an absolute path belongs to the operating system or to installed software."""
    if path.startswith(_DATA_MOUNTS) or is_in_adopted_package(path):
        return False
    return is_kernel_path(path) or path.startswith(SOFTWARE_FOLDERS + _INSTALLATION_FOLDERS)


def contains_system_folder(directory: str) -> bool:
    """Return whether a directory, with its final slash, is or contains one such as /etc."""
    system_folders = (*SOFTWARE_FOLDERS, "/usr/lib/", "/var/")
    return any(folder.startswith(directory) for folder in system_folders)


def is_code(path: str) -> bool:
    """Return whether a path holds code, or the metadata of a package or repository."""
    return bool(_CODE_PATH.search(path))


def is_download(path: str, size_bytes: int) -> bool:
    """Return whether a file among a library's own holds data that it has fetched, like a model."""
    if is_code(path) or is_system_path(path) or _TOOL_CACHE.search(path):
        return False
    is_in_cache = path.startswith(tuple(f"{directory}/" for directory in user_cache_directories()))
    return is_in_cache or size_bytes >= MIN_DOWNLOAD_BYTES


def is_settings_file(path: str) -> bool:
    """Return whether an absolute path may hold a library's settings, like ``~/.aws/config``."""
    for prefix in (os_path.expanduser("~/."), "/etc/"):
        if path.startswith(prefix) and _SETTINGS_FILE.fullmatch(path):
            is_state = _STATE_FILE.search(path.removeprefix(prefix)) or _TOOL_CACHE.search(path)
            return not (is_state or is_code(path))
    return False


def is_library_path(path: str, working_directory: str) -> bool:
    """Return whether an absolute path is where libraries keep their code, settings and downloads.

    Besides code, that is everything in the user's hidden directories, such as ``~/.cache``.
    """
    if is_code(path):
        return True

    hidden_prefix = os_path.expanduser("~/.")
    if not path.startswith(hidden_prefix) or is_in_adopted_package(path):
        return False

    # The user's own project may lie in a hidden directory, too.
    is_project_hidden = working_directory.startswith(hidden_prefix)
    return not (is_project_hidden and path.startswith(f"{working_directory}/"))
