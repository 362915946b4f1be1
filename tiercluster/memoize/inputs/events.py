"""Records what Python reports about a running cached function: files, programs and variables.

Each running cached function has a *watch*, which collects those inputs.

The audit hook and the wrappers in `patches` call the ``on_...`` functions, in any thread. They must
call them directly, because these functions find the caller by counting frames.
"""

from __future__ import annotations

import os
import re
import stat
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from tiercluster.memoize.bugs import is_bug
from tiercluster.memoize.code.origins import is_in_library, is_user_frame
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.platforms.paths import os_path, slashed

from . import environment, files, kept_files, watching
from .active_watches import (
    RUNNING,
    Caller,
    active_watches,
    assign_thread,
    innermost_watch,
    record_network_use,
    record_program,
    watches_of_file,
    watches_of_variable,
)
from .callers import (
    find_caller,
    find_caller_for_file,
    has_user_called,
    is_inside_standard_function,
    outermost_standard_function,
    outermost_standard_package,
)
from .earlier_runs import CONNECTIONS, LIBRARY_VARIABLES
from .files import Listing
from .library_variables import may_affect_result
from .reader_calls import READER
from .watching import VariableRead

_THREAD_POOL_MODULE = "concurrent.futures.thread"
_SINGLE_VARIABLE_METHODS = ("get", "__contains__")  # of `os.environ`; copying it calls neither
_GLOB_FUNCTIONS = ("glob", "rglob", "_iglob", "select_wildcard", "select_recursive_step")
_RESOLVE_FUNCTIONS = ("realpath", "resolve")
# Their results do not depend on the individual paths that they try.
_PROBING_FUNCTIONS = _GLOB_FUNCTIONS + _RESOLVE_FUNCTIONS
# These turn a path into a string only for their own use. If they access the file, another hook
# records that.
_SELF_CONTAINED_FUNCTIONS = frozenset(
    (
        *files.EXISTENCE_TESTS,
        *("stat", "open", "read_text", "read_bytes", "write_text", "write_bytes", "mkdir"),
        *("makedirs", "glob", "rglob", "iterdir", "resolve", "absolute", "relative_to"),
        *("__eq__", "__hash__", "__lt__", "debug", "info", "warning"),
    )
)
# The user's code starts programs through these. Other modules, like `platform`, start their own.
_PROGRAM_STARTERS = (None, "subprocess", "os", "asyncio", "pty", "threading")

# A hook may be given a file descriptor or an invalid path, which must not fail the user's call.
_BAD_PATH_ERRORS = (TypeError, ValueError, OSError)


HANDLERS: Final[dict[str, list[Callable[..., None]]]] = {}  # by the name of the audit event


def handles[Handler: Callable[..., None]](*events: str) -> Callable[[Handler], Handler]:
    """Register the decorated function for audit events that are raised during a watched run.

    The function is called with the frame that raised the event, followed by the event's arguments.
    """

    def register(handler: Handler) -> Handler:
        for event in events:
            HANDLERS.setdefault(event, []).append(handler)
        return handler

    return register


def on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Pass an audit event to its handlers, if this thread or task works for a cached function."""
    if active_watches():
        with _deferring_bugs(), suppress(*_BAD_PATH_ERRORS):
            for handler in HANDLERS[event]:
                handler(sys._getframe(2), *arguments)


@contextmanager
def _deferring_bugs() -> Iterator[None]:
    """Catch internal errors of our hooks, to raise them only after the user's function ends."""
    try:
        yield
    except Exception as error:
        if not is_bug(error):
            raise
        _defer_bug(error)


def _defer_bug(error: Exception) -> None:
    """Keep an internal error of a hook, to raise it only after the user's function has ended."""
    for watch in active_watches():
        watch.bug = error


# --- files ----------------------------------------------------------------------------------------


@handles("open")
def _on_open(frame: FrameType, path: Any, mode: object, flags: int) -> None:
    """Record an opened file as read, written or both, depending on the flags of `os.open`."""
    name = os.fsdecode(path)
    caller = find_caller_for_file(name, _skip_data_loader(frame))
    if caller is None:
        return

    discards_contents = flags & (os.O_TRUNC | os.O_EXCL)  # mode "w" or "x"
    is_write_only = flags & os.O_WRONLY  # mode "a", unless it discards the contents
    is_read_write = flags & os.O_RDWR  # mode "r+" or "a+"

    for watch in watches_of_file(name):  # one for each cached function that is running
        if discards_contents:
            watch.record_write(name, caller)
        elif is_write_only:
            watch.record_write(name, caller, is_append=True)
        else:
            watch.record_read(name, caller)
            kept_files.remember(frame, name, caller, watch)

            # Note which of the user's functions are running, in case one keeps the data.
            watch.record_readers(name, caller, _user_code_on_stack(frame))

            if watch.read_listener is not None:  # It tracks what plugins read as they load.
                watch.read_listener.on_file_read(frame, os_path.abspath(name))
            if is_read_write:
                watch.record_write(name, caller, is_append=bool(flags & os.O_APPEND))


def _skip_data_loader(frame: FrameType) -> FrameType | None:
    """Return the frame above the import system's file loader, or any other frame unchanged.

    Files that the import system opens are ignored. But `pkgutil.get_data` borrows its loader to
    read real data files, so the loader must not count as the import system.
    """
    is_in_loader = frame.f_code.co_qualname == "FileLoader.get_data"
    return frame.f_back if is_in_loader else frame


@handles("sqlite3.connect")
def _on_sqlite_connect(frame: FrameType, database: Any) -> None:
    """Record the file of an SQLite database as read."""
    name = os.fsdecode(database)
    if name.startswith("file:"):
        name = slashed(unquote(urlsplit(name).path))
    if name in ("", ":memory:"):  # a temporary database
        return

    caller = find_caller(frame)
    if caller is None:
        return

    for watch in watches_of_file(name):  # one for each cached function that is running
        watch.record_read(name, caller, is_database=True)
        kept_files.remember(frame, name, caller, watch)
        watch.record_readers(name, caller, _user_code_on_stack(frame))


def _user_code_on_stack(frame: FrameType) -> list[CodeType]:
    return [outer.f_code for outer, _ in walk_stack(frame) if is_user_frame(outer)]


@handles("os.rename")
def _on_rename(frame: FrameType, source: Any, target: Any, *descriptors: object) -> None:
    """Record the target of a rename as written, since that is how files are saved atomically."""
    caller = find_caller(frame)
    if caller is None:
        return

    name = os.fsdecode(target)
    for watch in watches_of_file(name):
        watch.record_write(name, caller)
        if os_path.isdir(source):  # The event is raised before the rename happens.
            watch.record_new_directory(name)


@handles("_winapi.CopyFile2")
def _on_windows_copy(frame: FrameType, source: Any, target: Any, flags: object) -> None:
    """Record the files of `shutil.copy2`, which opens neither of them in Python on Windows."""
    _on_open(frame, source, mode=None, flags=os.O_RDONLY)
    _on_open(frame, target, mode=None, flags=os.O_WRONLY | os.O_TRUNC)


@handles("os.mkdir")
def _on_mkdir(frame: FrameType, path: Any, *options: object) -> None:
    for watch in active_watches():
        watch.record_new_directory(os.fsdecode(path))


# --- directory listings ---------------------------------------------------------------------------


@handles("os.listdir", "os.scandir")
def _on_listdir(frame: FrameType, path: Any) -> None:
    # A glob lists whole directories, but depends only on the names that match its pattern.
    if not is_inside_standard_function(frame, _GLOB_FUNCTIONS):
        directory = slashed(os.fsdecode(path or "."))
        _record_listing(frame, Listing(directory, "*"))


@handles("glob.glob/2")
def _on_glob(frame: FrameType, pattern: Any, recursive: bool, root: Any, dir_fd: object) -> None:
    _record_listing(frame, Listing.from_glob(os.fsdecode(pattern), os.fsdecode(root or "")))


@handles("pathlib.Path.glob")
def _on_path_glob(frame: FrameType, directory: Any, pattern: Any) -> None:
    _record_listing(frame, Listing.from_glob(os.fspath(pattern), os.fspath(directory)))


@handles("pathlib.Path.rglob")
def _on_path_rglob(frame: FrameType, directory: Any, pattern: Any) -> None:
    _on_path_glob(frame, directory, f"**/{pattern}")


def _record_listing(frame: FrameType, listing: Listing) -> None:
    caller = find_caller_for_file(f"{listing.directory}/", frame)
    if caller is not None:
        for watch in watches_of_file(listing.directory):
            watch.record_listing(listing, caller)


# --- tests for files, which raise no audit event --------------------------------------------------


def on_stat(path: Any, dir_fd: int | None, result: object) -> None:
    """Record a call of `os.stat`, `os.lstat` or `os.access`. ``result`` is None if it failed."""
    if not innermost_watch():  # No cached function is running.
        return

    wrapper_frame = sys._getframe(1)  # our wrapper of the `os` function
    calling_frame = wrapper_frame.f_back
    if calling_frame is None:
        return

    try:
        if result:
            file_mode = getattr(result, "st_mode", 0)  # `os.access` returns only True.
            _record_existing_path(calling_frame, path, dir_fd, file_mode)
        else:
            _record_missing_path(calling_frame, os.fsdecode(path), dir_fd)
    except _BAD_PATH_ERRORS:
        pass  # A file descriptor or an invalid path is not an input.
    except Exception as error:
        if not is_bug(error):
            raise
        _defer_bug(error)


def _record_existing_path(frame: FrameType, path: Any, dir_fd: int | None, mode: int) -> None:
    """Record a successful `os.stat` as an input, according to why the function has called it."""
    if stat.S_ISLNK(mode):
        # The result may depend on where the link points, as in ``Path("latest").resolve()``.
        if has_user_called(frame, _RESOLVE_FUNCTIONS):
            name = os.fsdecode(path)
            for watch in watches_of_file(name):
                watch.record_resolved_link(name)

    elif has_user_called(frame, files.EXISTENCE_TESTS):  # as in ``os.path.exists(name)``
        name = os.fsdecode(path)
        for watch in watches_of_file(name):
            watch.record_existence_test(name)

    elif stat.S_ISREG(mode) and dir_fd is None:
        # Libraries request a file's status before they read it natively.
        name = os.fsdecode(path)
        if not _is_irrelevant_lookup(frame, name) and find_caller(frame) is not None:
            for watch in watches_of_file(name):
                watch.record_examined_file(name)


def _record_missing_path(frame: FrameType, name: str, dir_fd: int | None) -> None:
    """Record a path that was not found, since the result may change once it exists."""
    if _is_irrelevant_lookup(frame, name):
        return
    path = _join_to_open_directory(name, dir_fd)
    if not path:
        return
    caller = find_caller(frame)
    if caller is None:
        return

    for watch in watches_of_file(path):
        watch.record_missing(path, caller)
        kept_files.remember(frame, path, caller, watch)


def _is_irrelevant_lookup(frame: FrameType, name: str) -> bool:
    """Return whether a path is in an installed package, or `glob` or `resolve` merely tries it."""
    return is_in_library(name) or is_inside_standard_function(frame, _PROBING_FUNCTIONS)


def _join_to_open_directory(name: str, dir_fd: int | None) -> str | None:
    """Make a relative name start from the directory ``dir_fd``. Return None if that is unknown."""
    if dir_fd is None or os_path.isabs(name):
        return name
    directory = _path_of_descriptor(dir_fd)
    return None if directory is None else os_path.join(directory, name)


def _path_of_descriptor(descriptor: int) -> str | None:
    """Return the path of a file descriptor, or None unless a running cached function opened it."""
    status = os.fstat(descriptor)
    for watch in active_watches():
        for path, read in list(watch.read.items()):
            if read.status and os_path.samestat(read.status, status):
                return path
    return None


# --- paths that native code may get --------------------------------------------------------------


def on_stringified_path(text: object) -> None:
    """Record a path that has become a plain string, since native code could now open it.

    This is called for ``str(path)``, and for the results of `os.path.join` and ``expanduser``.
    """
    calling_frame = sys._getframe(1).f_back  # Frame 1 is our wrapper.
    if type(text) is not str or not RUNNING:
        return

    try:
        _record_stringified_path(calling_frame, text)
    except _BAD_PATH_ERRORS:
        pass
    except Exception as error:
        if not is_bug(error):
            raise
        _defer_bug(error)


def _is_inside_reader(frame: FrameType) -> bool:
    """Return whether the library function that the user's code has called is like ``read_csv``."""
    called_function = ""
    for outer_frame, _ in walk_stack(frame):
        if is_user_frame(outer_frame):
            break
        if outer_frame.f_code.co_name != "wrapper":  # as from a decorator
            called_function = outer_frame.f_code.co_name
    return bool(READER().fullmatch(called_function))


def _record_stringified_path(frame: FrameType | None, text: str) -> None:
    """Record that a path has been turned into a string, as by ``str(path)``.

    Native code, such as Polars, could now open that file without Python reporting it. So the file
    becomes a possible input of the running cached functions.
    """
    watches = active_watches()  # one for each cached function that is running in this thread
    stdlib_function_name = outermost_standard_function(frame)

    # A function such as ``Path.read_text`` does not pass the string on, and its read is recorded.
    is_for_internal_use = stdlib_function_name in _SELF_CONTAINED_FUNCTIONS
    if watches and is_for_internal_use:
        return

    caller = find_caller_for_file(text, frame)
    if caller is None or frame is None:
        return

    # ``os.path.join(DATA, "a.csv")`` converts ``DATA`` on the way. Only its result is recorded.
    is_argument_of_join = stdlib_function_name == "join" and caller is Caller.USER
    if is_argument_of_join:
        return

    if not watches:  # This thread may still work for the cached functions in other threads.
        for watch in list(RUNNING):
            watch.record_stringified_path_of_other_thread(text)
        return

    running_code = _user_code_on_stack(frame)
    for watch in watches:
        watch.record_stringified_path(text, caller, running_code)

    # Inside a function such as `read_parquet`, the file is about to be read.
    if caller is Caller.LIBRARY and _is_inside_reader(frame):
        for watch in watches:
            watch.record_native_read(text)


# --- programs, servers and threads ----------------------------------------------------------------


@handles("subprocess.Popen", "os.posix_spawn")
def _on_popen(frame: FrameType, executable: object, arguments: Any, *options: object) -> None:
    _record_command(frame, arguments)


@handles("os.system")
def _on_system(frame: FrameType, command: Any) -> None:
    _record_command(frame, command)


@handles("os.fork")
def _on_fork(frame: FrameType) -> None:
    """Record a program that `os.spawnv` or gevent's `Popen` starts. They raise no other event."""
    for outer_frame, _ in walk_stack(frame):
        if outer_frame.f_code.co_qualname in ("Popen._execute_child", "_spawnvef"):
            _record_command(frame, outer_frame.f_locals.get("args", ()))


def _record_command(frame: FrameType, command: Any) -> None:
    """Record a program that is being started, and its arguments, since they may name files."""
    # Do not ignore libraries here. Sentry, for example, wraps `Popen`, so that the user's own
    # commands seem to come from a library.
    caller = find_caller(frame)
    if caller is None:
        return

    raw_arguments = command if isinstance(command, list | tuple) else [command]
    arguments = [slashed(os.fsdecode(argument)) for argument in raw_arguments]

    # Split the command at whitespace, quotes and shell operators, to find the file names in it.
    # For example, ``["sort a.txt >b.txt", "--key=2"]`` gives sort, a.txt, b.txt, --key and 2.
    words = re.findall(r"""[^\s=<>|;'"]+""", " ".join(arguments))
    for watch in active_watches():
        if len(watch.command_words) < watching.MAX_WATCHED:
            watch.command_words.update(arguments, words)

    if words:
        # With ``subprocess.run(["sort"])``, the caller has chosen the program. But if the caller
        # uses `platform`, and that starts ``uname``, the program counts as a library's.
        is_chosen_by_caller = outermost_standard_package(frame) in _PROGRAM_STARTERS
        started_by = caller if is_chosen_by_caller else Caller.LIBRARY
        record_program(_program_name(words), started_by)


def _program_name(words: list[str]) -> str:
    """Return the name by which users know a command: "sort" for ``/bin/sh -c 'sort a.txt'``."""
    is_shell_command = words[:2] == ["/bin/sh", "-c"] and len(words) > 2
    name = os_path.basename(words[2] if is_shell_command else words[0])
    # The interpreter's name differs between machines, as in "python3.14" or "python.exe".
    return "python" if name.startswith("python") else name


@handles("socket.connect", "http.client.send")
def _on_network_use(frame: FrameType, *details: object) -> None:
    if find_caller(frame) is not None:
        record_network_use()
        CONNECTIONS.remember(frame, used=True, for_library=False)


def on_thread_start(thread: threading.Thread) -> None:
    """Make a new thread work for the cached functions that start it.

    The threads of a pool are skipped, because they may go on to work for other functions. Each of
    their jobs is wrapped by `bind_to_active_watches` instead.
    """
    watches = active_watches()
    if not watches:
        return

    starter = sys._getframe(1).f_back  # Frame 1 is our wrapper of `Thread.start`.
    if starter is not None and starter.f_globals.get("__name__") == _THREAD_POOL_MODULE:
        return
    with _deferring_bugs():
        assign_thread(thread, watches)


# --- imports and pickles --------------------------------------------------------------------------


@handles("import")  # `patches` also raises it for `import_module`, even if the module is loaded.
def _on_import(frame: FrameType, module: str, *details: object) -> None:
    for watch in active_watches():
        watch.imports.add(module)


@handles("pickle.find_class")
def _on_unpickle_class(frame: FrameType, module: str, name: str) -> None:
    unaware_watches = [watch for watch in active_watches() if (module, name) not in watch.unpickled]
    if unaware_watches and find_caller(frame) is not None:
        for watch in unaware_watches:
            watch.unpickled.add((module, name))


# --- environment variables ------------------------------------------------------------------------


@handles("os.putenv", "os.unsetenv")
def _on_set_variable(frame: FrameType, key: Any, value: object = None) -> None:
    name = os.fsdecode(key)
    for watch in active_watches():
        watch.original_values.setdefault(name, os.environ.get(name))


def on_environment_iteration(names: Iterable[str]) -> None:
    """Record an iteration over `os.environ`, which has the variables ``names``."""
    watches = active_watches()
    if not watches:
        return

    with _deferring_bugs():
        calling_frame = sys._getframe(1).f_back  # Frame 1 is our wrapper of ``__iter__``.
        caller = find_caller(calling_frame)
        if caller is None:
            return

        names = list(names)
        for watch in watches:
            watch.record_environment_iteration(names, caller)


def on_variable_read(get_item: Callable[[Any, str], str], environ: Any, name: str) -> None:
    """Record a read of ``environ[name]``. ``get_item`` is the unpatched ``__getitem__``."""
    watch = innermost_watch()
    if watch is None:  # No cached function is running.
        return

    # Programs may read a variable in a hot loop, so skip the reads that would add nothing new.
    # Once a read by the user's code is recorded, no other read matters.
    recorded_caller = watch.skippable_callers.get(name)
    if recorded_caller is Caller.USER:
        return

    calling_frame = sys._getframe(1).f_back  # Frame 1 is our wrapper of ``__getitem__``.
    if calling_frame is None:
        return

    try:
        # Once a read by a library is recorded, only a read by the user's code still matters.
        has_library_read_it = recorded_caller is Caller.LIBRARY
        caller = find_caller(calling_frame, ignore_libraries=has_library_read_it)
        if caller is None:
            return

        value = _value_if_set(get_item, environ, name)
        skippable_caller = _record_variable(calling_frame, name, value, caller)
        watch.skippable_callers[name] = skippable_caller  # for the next read of this variable
    except Exception as error:
        if not is_bug(error):
            raise
        _defer_bug(error)


def _value_if_set(get_item: Callable[[Any, str], str], environ: Any, name: str) -> str | None:
    try:
        return get_item(environ, name)
    except KeyError:
        return None


def _record_variable(
    frame: FrameType, name: str, value: str | None, caller: Caller
) -> Caller | None:
    """Record a read of an environment variable. Return whose further reads can be skipped."""
    recorded_reads: list[VariableRead | None] = []
    for watch in watches_of_variable(name):
        # Unlike ``os.environ.get(name)``, ``os.environ[name]`` may be a step of
        # ``dict(os.environ)``, which makes nothing an input.
        may_be_copying = frame.f_code.co_name not in _SINGLE_VARIABLE_METHODS
        if may_be_copying:
            watch.record_environment_item(name, value, caller)  # ignores the steps of a copy
        else:
            watch.record_variable(name, value, caller)
        recorded_reads.append(watch.variables.get(name))

        if caller is Caller.USER and watch.read_listener is not None:
            watch.read_listener.on_variable_read(frame, name)

    if any(read is None for read in recorded_reads):
        return None  # Some cached function has not recorded it, and may need the next read.

    # A library may keep the value as a setting, for example in an API client. Later calls then
    # depend on the variable without reading it.
    if caller is Caller.LIBRARY:
        is_client_setting = environment.selects_service(name) or is_secret(name, value)
        if is_client_setting or may_affect_result(name):
            LIBRARY_VARIABLES.remember(frame, name, for_library=True)

    # Where only a library's read is on record, a later read by the user's code still matters.
    has_library_read = any(read and read.caller is Caller.LIBRARY for read in recorded_reads)
    return Caller.LIBRARY if has_library_read else Caller.USER
