"""Collects the files and environment variables that a cached function uses while it runs.

Each run has a `Watch`, which `events` fills in while it is among the `active_watches`.

Native code and other processes open files without Python's knowledge; `named_files` finds those.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable, Sequence
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple, Protocol

from tiercluster.common.clock import monotonic, unix_time
from tiercluster.platforms.paths import os_path

from . import files
from .active_watches import Caller
from .files import Listing
from .folders import Folder

MAX_WATCHED: Final = files.MAX_FILES  # entries in each of the collections of a `Watch`


class FileRead(NamedTuple):
    """A file that a cached function opened for reading.

    Attributes:
        name: The file's path. A relative path starts from the run's first working directory.
        status: The file's status when it was opened; None if the file did not exist.
        is_database: Whether SQLite opened the file. SQLite also uses a write-ahead log, and Python
            does not see its writes.
    """

    name: str
    status: os.stat_result | None
    caller: Caller
    is_database: bool = False


class FileWrite(NamedTuple):
    """A file that a cached function wrote, and whose code wrote it."""

    name: str
    caller: Caller


class ListingResult(NamedTuple):
    """The names that a directory listing returned, and whose code asked for it."""

    names: Sequence[str]
    caller: Caller


class VariableRead(NamedTuple):
    """An environment variable's value (None if unset), and whose code read it."""

    value: str | None
    caller: Caller


class CodeId(NamedTuple):
    """Identifies the code of a function, and the copies that pickling or a compiler makes of it."""

    module: str
    file: str
    line: int

    @staticmethod
    def of(code: CodeType, namespace: dict[str, Any]) -> CodeId:
        """Return the id of a function's code, given its globals."""
        return CodeId(str(namespace.get("__name__")), code.co_filename, code.co_firstlineno)


class CodeInKey(NamedTuple):
    """The user's code that a key covers: single functions, and the whole of large packages."""

    functions: frozenset[CodeId] = frozenset()
    packages: frozenset[str] = frozenset()

    def covers(self, code: CodeId) -> bool:
        return code in self.functions or code.module.partition(".")[0] in self.packages


class Execution(NamedTuple):
    """A function of the user's that a run has executed, although the key lacks it.

    Attributes:
        namespace: The function's globals.
        callers: The names of the function, and of the user's functions that have led to it.
        enclosed_data: The variables of enclosing functions that it reads, unless they hold code.
    """

    code: CodeType
    namespace: dict[str, Any]
    callers: dict[CodeId, str]
    enclosed_data: Sequence[str] = ()

    @property
    def id(self) -> CodeId:
        return CodeId.of(self.code, self.namespace)


class Exclusions(Protocol):
    """The files and variables that the options of a cached function exclude from its inputs.

    Attributes:
        has_excluded_paths: Whether `excludes_path` has returned True.
    """

    has_excluded_paths: bool

    def excludes_path(self, path: str, /) -> bool:
        """Return whether the file or directory at an absolute path is excluded."""

    def excludes_variable(self, name: str, /) -> bool:
        """Return whether an environment variable is excluded."""

    def excludes_name(self, name: str, /) -> bool:
        """Return whether a hidden input, such as "program:sh", is declared."""


class ReadListener(Protocol):
    """Is told about a read at the moment when it happens, so that it can inspect the stack."""

    def on_file_read(self, frame: FrameType, path: str) -> None:
        """Handle the opening of a file for reading."""

    def on_variable_read(self, frame: FrameType, name: str) -> None:
        """Handle the reading of an environment variable by the user's code."""


class Watch:
    """Collects the files, variables and programs that one run of a cached function uses.

    Attributes:
        exclusions: The files and variables that are not to be recorded.
        directory: The working directory at the start of the run.
        began_ns: The Unix time at which the run began.
        began_at: The monotonic time of that moment.
        read: The files whose earlier contents the run read, by path.
        written: The files that the run wrote without reading their earlier contents, by path.
        appended: The paths in ``written`` that were not truncated first.
        reread: The paths in ``written`` that were read afterwards.
        read_by_loaders: The paths in ``read`` that not this run has read, but a loader before it.
        reads_by_code: The names of the files that were read during each function of the user's.
        cached_callers: The user's functions during which a cached function was called.
        rewritten: The paths in ``read`` that were written afterwards.
        missing: The names at which the run looked for a file or a directory, and found none.
        tested: The existing names that the user's code tested for, as with `os.path.exists`.
        resolved_links: The names of the symbolic links that the user's code resolved.
        examined: The names of the files whose status was requested for any other purpose.
        stringified_paths: The paths turned into text or joined, with `Caller.LIBRARY` for those
            that a library has got; see `passed_paths`.
        stringified_paths_by_code: Those that arose during each function of the user's.
        stringified_paths_of_other_threads: Those from a thread which may not work for this run.
        native_reads: The status of each file when a reader such as ``read_csv`` got it, by path.
        has_all_stringified_paths: False if there were too many to record.
        folders: The name of each folder that an inner cached call depends on, with the file types
            in it that matter.
        folders_before_run: The folders that were passed as a `Path`, as they were before the run.
        created_directories: The paths of the directories that the run created.
        listings: The directory listings and globs, with their results.
        variables: The value of each environment variable when it was first read.
        skippable_callers: For each variable, the `Caller` whose reads this watch and all outer ones
            have recorded already. Further reads by that caller are skipped, for speed.
        original_values: The value of each environment variable before the run first set it.
        has_iterated_environment: Whether the run iterated over `os.environ`, as a copy does.
        command_words: The arguments of the programs that the run started, and their words.
        programs: The names of those programs that are not declared, and whose code started each.
        flask_variables: The names of the variables that Flask has supplied to a template.
        has_workers: Whether worker processes existed during the run. Set after its end.
        receiving_workers: The processes to which the run may have sent work.
        filled_queues: The queues into which the user's code has put items, by id.
        has_unwatched_thread: Whether a thread that does not work for the run took such an item.
        running_jobs: An item for each job that a thread pool is now running for the run.
        code_in_key: The user's code that the run is expected to execute.
        executed: The other functions that it has executed; None for those of an inner cached call.
        unpickled: The module and name of each class or function that a pickle referred to.
        imports: The modules that Python began to import, or that `import_module` was asked for.
        globals: The valid hashes of each global that is checked at a hit, by ``module.name``.
        memo_values: The valid states of each entry of a helper that the run may have used.
        libraries: The libraries of the cached results that the run used.
        generators: The global random generators that those results depend on.
        used_network: Whether the run, or one of those results, has talked to a server.
        read_listener: Is told about each read from now on, if set.
        is_incomplete: Whether a collection was full, so that something went unrecorded.
        interruption: The event after which some inputs went unseen, if there was one.
        outer: The watches that were in the context when the run began.
        bug: An unexpected error in a hook, which `patches.running` raises at its end.
    """

    def __init__(self, exclusions: Exclusions) -> None:
        self.exclusions = exclusions
        self.directory = files.working_directory()
        self.began_ns = int(unix_time() * 1e9)
        self.began_at = monotonic()

        self.read: dict[str, FileRead] = {}
        self.written: dict[str, FileWrite] = {}
        self.appended: set[str] = set()
        self.reread: set[str] = set()
        self.read_by_loaders: set[str] = set()
        self.reads_by_code: dict[CodeType, dict[str, Caller]] = {}
        self.cached_callers: set[CodeType] = set()
        self.rewritten: set[str] = set()
        self.missing: dict[str, Caller] = {}
        self.tested: set[str] = set()
        self.resolved_links: set[str] = set()
        self.examined: set[str] = set()
        self.stringified_paths: dict[str, Caller] = {}
        self.stringified_paths_by_code: dict[CodeType, set[str]] = {}
        self.stringified_paths_of_other_threads: set[str] = set()
        self.native_reads: dict[str, os.stat_result] = {}
        self.has_all_stringified_paths = True

        self.folders: set[tuple[str, tuple[str, ...]]] = set()
        self.folders_before_run: list[Folder] = []
        self.created_directories: set[str] = set()
        self.listings: dict[Listing, ListingResult] = {}

        self.variables: dict[str, VariableRead] = {}
        self.skippable_callers: dict[str, Caller | None] = {}
        self.original_values: dict[str, str | None] = {}
        self.has_iterated_environment = False
        # The variables that each thread's latest iteration has not read yet, with its caller.
        self._uncopied_variables: dict[int, set[tuple[str, Caller]]] = {}

        self.command_words: set[str] = set()
        self.programs: dict[str, Caller] = {}
        self.flask_variables: set[str] = set()
        self.has_workers = False
        self.receiving_workers: set[Any] = set()
        self.filled_queues: dict[int, Any] = {}
        self.has_unwatched_thread = False
        self.running_jobs: list[None] = []  # unlike a counter, a list needs no lock
        self.code_in_key = CodeInKey()
        self.executed: dict[CodeId, Execution | None] = {}
        self.unpickled: set[tuple[str, str]] = set()
        self.imports: set[str] = set()
        self.globals: dict[str, Sequence[bytes]] = {}
        self.memo_values: dict[tuple[str, str], Sequence[bytes]] = {}
        self.libraries: set[str] = set()
        self.generators: set[str] = set()
        self.used_network = False

        self.read_listener: ReadListener | None = None
        self.is_incomplete = False
        self.interruption: str | None = None
        self.outer: tuple[Watch, ...] = ()
        self.bug: Exception | None = None

    def absolute(self, name: str) -> str:
        """Make a name absolute, starting from the run's first working directory."""
        return os_path.normpath(os_path.join(self.directory, name))

    def lacks(self, code: CodeId) -> bool:
        """Return whether a function is neither in the key, nor known to have been executed."""
        return code not in self.executed and not self.code_in_key.covers(code)

    def record_read(self, name: str, caller: Caller, *, is_database: bool = False) -> None:
        """Record that a file is opened for reading, with its current size and times."""
        path = os_path.realpath(name)

        if self._has_written_whole_file(path):  # Its contents are then not an input.
            self.reread.add(path)
            return

        earlier_read = self.read.get(path)
        if earlier_read is not None:
            # A read by the user's code takes precedence over one by a library.
            strongest_caller = max(caller, earlier_read.caller)
            self.read[path] = earlier_read._replace(caller=strongest_caller)
        elif self._has_room_for_more(len(self.read)):
            # If the run has appended to the file, it now reads the old contents as well. That
            # turns the file from an output into an input.
            self.written.pop(path, None)
            self.read[path] = FileRead(
                name=self._normalize(name),
                status=files.status_of(path),
                caller=caller,
                is_database=is_database,
            )

    def _has_written_whole_file(self, path: str) -> bool:
        return path in self.written and path not in self.appended

    def record_readers(self, name: str, caller: Caller, codes: Iterable[CodeType]) -> None:
        """Record which functions were running when a file was read, since one may keep its data."""
        name = self.absolute(self._normalize(name))
        for code in codes:
            reads = self.reads_by_code.setdefault(code, {})
            if len(reads) < MAX_WATCHED:
                reads[name] = caller

    def record_earlier_read(self, name: str, caller: Caller) -> None:
        """Record a file that a loader has read before this run, which has used the loaded value."""
        path = os_path.realpath(name)
        if path not in self.read and path not in self.written:
            self.read_by_loaders.add(path)
            self.record_read(name, caller)

    def record_write(self, name: str, caller: Caller, *, is_append: bool = False) -> None:
        """Record that a file is opened for writing, which makes it an output unless it was read."""
        path = os_path.realpath(name)
        if self._has_read_old_contents(path):  # The file stays an input.
            self.rewritten.add(path)
            return
        if path in self.written or not self._has_room_for_more(len(self.written)):
            return

        self.read.pop(path, None)  # Any earlier read has found no file, so it is not an input.
        self.written[path] = FileWrite(self._normalize(name), caller)
        if is_append:
            self.appended.add(path)

    def _has_read_old_contents(self, path: str) -> bool:
        """Return whether the run has opened this path for reading, and found a file there."""
        earlier_read = self.read.get(path)
        return earlier_read is not None and earlier_read.status is not None

    def record_missing(self, name: str, caller: Caller) -> None:
        """Record that the run looked for a file or directory that does not exist."""
        name = self._normalize(name)
        if name in self.missing:
            self.missing[name] = max(caller, self.missing[name])
        elif self._has_room_for_more(len(self.missing)):
            self.missing[name] = caller

    def record_existence_test(self, name: str) -> None:
        self._add_name(self.tested, name)

    def record_resolved_link(self, name: str) -> None:
        self._add_name(self.resolved_links, name)

    def record_examined_file(self, name: str) -> None:
        self._add_name(self.examined, name)

    def record_stringified_path(
        self, text: str, caller: Caller, codes: Iterable[CodeType] = ()
    ) -> None:
        """Record a path that native code could now use, and which functions were running."""
        if len(self.stringified_paths) >= MAX_WATCHED:
            self.has_all_stringified_paths = False
            return

        name = self._normalize(text)
        self.stringified_paths[name] = min(caller, self.stringified_paths.get(name, caller))
        for code in codes:
            self.stringified_paths_by_code.setdefault(code, set()).add(self.absolute(name))

    def record_stringified_path_of_other_thread(self, text: str) -> None:
        if len(self.stringified_paths_of_other_threads) < MAX_WATCHED:
            self.stringified_paths_of_other_threads.add(self._normalize(text))
        else:
            self.has_all_stringified_paths = False

    def record_native_read(self, name: str) -> None:
        """Record the status of a file that a library is about to read, perhaps in native code."""
        status = files.status_of(name)
        if status is not None and self._has_room_for_more(len(self.native_reads)):
            self.native_reads.setdefault(os_path.realpath(name), status)

    def record_path_argument(self, name: str) -> None:
        """Record what is at a `Path` argument that is not a file, to detect new files later."""
        # If nothing is there yet, native code may create the directory without our noticing.
        self.record_new_directory(name)
        if os_path.isdir(name):
            self.folders_before_run.append(Folder(name, self.exclusions.excludes_path))

    def record_folder(self, name: str, file_types: Iterable[str]) -> None:
        """Record that a nested cached call depends on the files of these types in a folder."""
        if self._has_room_for_more(len(self.folders)):
            self.folders.add((self._normalize(name), tuple(file_types)))

    def record_new_directory(self, name: str) -> None:
        """Record a directory that is about to be created, unless it exists already."""
        if not os_path.exists(name) and self._has_room_for_more(len(self.created_directories)):
            self.created_directories.add(os_path.realpath(name))

    def record_listing(self, listing: Listing, caller: Caller) -> None:
        """Record the names in a directory at the moment when the cached function lists it.

        Listing the directory after the run could include files that the function never saw.
        """
        normalized = listing._replace(directory=self._normalize(listing.directory))
        if normalized not in self.listings and self._has_room_for_more(len(self.listings)):
            self.listings[normalized] = ListingResult(listing.names(), caller)

    def record_environment_iteration(self, names: Iterable[str], caller: Caller) -> None:
        """Record an iteration over the environment, which has the variables ``names``."""
        self.has_iterated_environment = True
        self._uncopied_variables[threading.get_ident()] = {(name, caller) for name in names}

    def record_environment_item(self, name: str, value: str | None, caller: Caller) -> None:
        """Record a read of ``os.environ[name]``, unless it is part of copying the environment.

        A copy iterates over the names and then reads each variable once. Recording those reads
        would make the result depend on the whole environment.
        """
        uncopied = self._uncopied_variables.get(threading.get_ident(), set())
        if (name, caller) in uncopied:
            uncopied.discard((name, caller))
        else:
            self.record_variable(name, value, caller)

    def record_variable(self, name: str, value: str | None, caller: Caller) -> None:
        """Record a read of an environment variable. Only the first value is kept."""
        earlier_read = self.variables.get(name)
        if earlier_read is not None:
            self.variables[name] = earlier_read._replace(caller=max(caller, earlier_read.caller))
        elif self._has_room_for_more(len(self.variables)):
            self.variables[name] = VariableRead(value, caller)

    def _add_name(self, names: set[str], name: str) -> None:
        if self._has_room_for_more(len(names)):
            names.add(self._normalize(name))

    def _has_room_for_more(self, size: int) -> bool:
        """Return whether a collection of this size may grow. If not, mark the watch incomplete."""
        if size >= MAX_WATCHED:
            self.is_incomplete = True
            return False
        return True

    def _normalize(self, name: str) -> str:
        """Return a form of a name that is valid from the run's first working directory."""
        if files.working_directory() != self.directory:
            return os_path.abspath(name)
        return os_path.normpath(name)
