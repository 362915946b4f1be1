"""Works out which files have changed during a run of a cached function, and who changed them.

Python reports only its own writes. For native code and other processes, this has to guess.
"""

from __future__ import annotations

import stat
from functools import cached_property
from typing import Final

from tiercluster.common.clock import monotonic, unix_time
from tiercluster.common.file_stamps import stamp_of
from tiercluster.common.patterns import lazy_pattern
from tiercluster.platforms.files import open_for_writing
from tiercluster.platforms.paths import os_path

from . import file_hashes, files
from .active_watches import Caller
from .files import path_and_parents
from .named_files import CallStrings
from .watching import Watch

MIN_CLOCK_STEP_NS: Final = 10**9  # A smaller difference between two clocks may be a slow reading.

# The names of functions and SQL commands that may write files without Python's knowledge.
_NATIVE_WRITER = lazy_pattern(
    r"(im)?write(?!_text|_bytes)\w*|\w*Writer|(sink|save|dump|export|create_|download)\w*|COPY"
    r"|copy\w+|to_(csv|json|excel|pickle|parquet|file|hdf|netcdf|feather|zarr|disk|raster)"
    r"|Pool|Process\w*Executor|Parallel"
)
# A file of these formats may be read while the program still has it open for writing.
_TABLE_SUFFIXES = (".csv", ".tsv", ".jsonl")


def is_edited_since(path: str, time_ns: int) -> bool:
    """Return whether a file's last change lies between a Unix time and now."""
    status = files.status_of(path)
    return status is not None and status.st_ctime_ns > time_ns and not files.is_from_future(status)


def _sql_command_of(text: str) -> str:
    """Return the first letters of a possible query, such as "COPY" for "copy sales to 'a.csv'"."""
    prefix_length = len("COPY ")
    return text.lstrip()[:prefix_length].upper().strip()


class FileChanges:
    """The files that one finished run has read and written.

    Attributes:
        read: The files that Python opened for reading, by path.
        written: The files that Python wrote without reading them first, by path.
        real_paths: The path for each absolute name.
    """

    def __init__(self, watch: Watch, strings: CallStrings) -> None:
        self._watch = watch
        self._strings = strings
        self.real_paths = files.RealPaths()
        # These are copies, since a thread of the run may still be adding to the originals.
        self.read = dict(watch.read)
        self.written = dict(watch.written)

    def path_of(self, name: str) -> str:
        """Make a name absolute, and resolve its symbolic links."""
        return self.real_paths[self._watch.absolute(name)]

    def has_changed(self, path: str) -> bool:
        """Return whether a file has changed while the cached function was running."""
        status = files.status_of(path)

        opened_file = self.read.get(path)
        if opened_file is not None:
            stamp_before = stamp_of(opened_file.status) if opened_file.status else None
            stamp_now = stamp_of(status) if status else None
            return stamp_before != stamp_now

        if path in self.added_or_removed or self._has_changed_since_native_read(path):
            return True

        # Otherwise, go by the time of its last change. Ignore empty files, since merely reading a
        # database can create an empty log beside it.
        if status is None or status.st_size == 0:
            return False

        earliest_ns, latest_ns = self._clock_range()
        return earliest_ns < files.changed_at_ns(path, status) <= latest_ns

    def _clock_range(self) -> tuple[int, int]:
        """Return the earliest and the latest time that the clock has shown during the run."""
        began_ns = self._watch.began_ns
        now_ns = int(unix_time() * 1e9)
        duration_ns = int((monotonic() - self._watch.began_at) * 1e9)

        was_set_back = now_ns < began_ns + duration_ns - MIN_CLOCK_STEP_NS
        if was_set_back:
            return now_ns - duration_ns, began_ns + duration_ns
        return began_ns, now_ns

    def has_unknown_age(self, path: str) -> bool:
        """Return whether we cannot tell if a file has changed during the run. Ask before hashing.

        A time in the future comes from a wrong clock, such as that of a file server. The file is
        then known to be unchanged only if Python has opened it, or it has been hashed before.
        """
        status = files.status_of(path)
        if status is None or path in self.read:
            return False
        return files.is_from_future(status) and not file_hashes.is_known(status)

    @cached_property
    def added_or_removed(self) -> set[str]:
        """The paths that appeared in or vanished from a `Path` argument during the run."""
        names = [
            name for old in self._watch.folders_before_run for name in old.find_added_or_removed()
        ]
        return {self.real_paths[name] for name in names}

    def is_in_new_directory(self, path: str) -> bool:
        """Return whether a path is, or lies in, a directory that the run created."""
        created = self._watch.created_directories
        return bool(created) and not created.isdisjoint(path_and_parents(path))

    def is_output(self, path: str) -> bool:
        """Return whether the cached function wrote a file, or probably did so through native code.

        We cannot see the writes of native code, such as Polars' ``write_parquet``. So a file that
        has changed during the run counts as an output, unless something shows that the function
        reads it.
        """
        if path in self.written or self.is_in_new_directory(path):
            return True

        # Native code may have written it if the code calls something like ``write_parquet``, or if
        # a library was seen to write another file in the same directory.
        directory = os_path.dirname(path)
        if not (self.may_write_natively or directory in self._library_output_directories):
            return False
        if path in self.read:
            return False  # Python has opened it for reading.
        if not self.has_changed(path):
            return False

        # A file that goes to a reader such as `read_csv` is an input that somebody else has edited.
        was_read_before_change = self._has_changed_since_native_read(path)
        return not (was_read_before_change or self._strings.is_only_given_to_readers(path))

    def _has_changed_since_native_read(self, path: str) -> bool:
        """Return whether a file went to a function such as `read_csv`, and changed afterwards."""
        status_then = self._watch.native_reads.get(path)
        status_now = files.status_of(path)
        if status_then is None or status_now is None or not stat.S_ISREG(status_now.st_mode):
            return False
        return stamp_of(status_then) != stamp_of(status_now)

    @cached_property
    def may_write_natively(self) -> bool:
        """Whether the code suggests that the run may write files without Python's knowledge.

        The operating system does not tell who changed a file. If nothing suggests that the run did,
        somebody else must have edited an input, and the result is not stored.
        """
        has_write_mode = "w" in self._strings.code_strings  # as in ``h5py.File(path, "w")``
        has_started_program = bool(self._watch.command_words)
        if has_started_program or has_write_mode:
            return True

        # Look for a name such as ``to_parquet``, or for SQL that writes a file.
        sql_commands = map(_sql_command_of, self._strings.code_strings)
        return any(map(_NATIVE_WRITER().fullmatch, (*self._strings.identifiers, *sql_commands)))

    @cached_property
    def _library_output_directories(self) -> set[str]:
        """The directories in which a library wrote a file, and may have written more natively."""
        return {
            os_path.dirname(path)
            for path, write in self.written.items()
            if write.caller is Caller.LIBRARY
        }

    @cached_property
    def modified_directories(self) -> set[str]:
        """The directories in or below which the run wrote a file or created a directory."""
        new_paths = (*self.written, *self._watch.created_directories)
        return {parent for path in new_paths for parent in path_and_parents(os_path.dirname(path))}

    def is_log(self, path: str) -> bool:
        """Return whether a file is a log, and so is neither an input nor an output.

        A log is a file that the function appends to. But a logger opens its file only once, so
        later calls write to it unseen. Hence any file that the process has open for writing counts.
        """
        if path in self.written:
            return path in self._watch.appended

        # A CSV file or the like is data, even if the program is still adding rows to it.
        if path.endswith(_TABLE_SUFFIXES):
            return False

        status = files.status_of(path)
        if status is None:
            return False
        return (status.st_dev, status.st_ino) in self._inodes_open_for_writing

    @cached_property
    def _inodes_open_for_writing(self) -> set[tuple[int, int]]:
        return open_for_writing()
