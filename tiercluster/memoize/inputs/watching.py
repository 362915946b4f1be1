"""Watches a running function for the files, directories and environment variables that it uses.

`patches` tells this module when runs `begin` and `end`. Its audit hook and its wrappers call the
``on_...`` functions, in any thread. They must call them directly, since those count frames.

Native code and other processes open files unseen; `named_files` finds those.
"""

from __future__ import annotations

import dis
import os
import re
import stat
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import IntEnum
from functools import lru_cache, partial
from itertools import islice, takewhile
from operator import attrgetter
from traceback import walk_stack
from types import CodeType, FrameType, FunctionType
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import unquote, urlsplit
from weakref import WeakKeyDictionary, ref

from tiercluster.common.recent import Recent
from tiercluster.common.threads import fork_lock
from tiercluster.memoize.bugs import is_bug
from tiercluster.memoize.code.file_names import MAX_NAME_CHARS
from tiercluster.memoize.code.origins import (
    MAX_MODULES,
    STANDARD_LIBRARY,
    THIS_LIBRARY,
    definitions_in,
    file_of,
    globals_in,
    is_in_library,
    is_user_code,
    is_user_frame,
)
from tiercluster.platforms.paths import os_path, slashed
from tiercluster.values.classes import attributes

from . import environment, files
from .files import Listing
from .folders import Folder

MAX_WATCHED: Final = files.MAX_FILES  # things of each kind that are noted for one run

# What these open is no data: modules, source lines for tracebacks, and the client's credentials.
_MACHINERY = ("<frozen importlib", "/importlib/metadata/", "/linecache.py", "/zmq/auth/")
_EVENT_LOOP = "/asyncio/events.py"  # the frames above this one say nothing about a task
_IMPORT_NAME = dis.opmap["IMPORT_NAME"]
_THREAD_POOLS = "concurrent.futures.thread"
_LOOKUPS = ("get", "__contains__")  # mapping methods that read one variable, never for a copy
_GLOBS = ("glob", "rglob", "_iglob", "select_wildcard", "select_recursive_step")
_RESOLVERS = ("realpath", "resolve")  # these give the same path whether or not a file is there

IMPORTS: Final = "<module>"  # stands in `_loaded` for all module-level code of plugins
_loaded: Recent[CodeType | str, frozenset[str]] = Recent(MAX_MODULES)  # see `loaded_by`
LOADED_BY_RUNS: Final = Recent[str, bool](MAX_MODULES)  # source files that hits would not load

Lookup = Literal["present", "link", "examined"]


class Reader(IntEnum):
    """Whose code has used a file or variable, directly or through the standard library."""

    LIBRARY = 1
    USER = 2


class Read(NamedTuple):
    """A file that a cached function has opened for reading.

    Attributes:
        name: The file's path. A relative path starts from the call's first working directory.
        status: The file's status when it was opened; None if the file did not exist.
        is_database: Whether SQLite has opened the file. SQLite also uses a write-ahead log, and
            Python does not see its writes.
    """

    name: str
    status: os.stat_result | None
    reader: Reader
    is_database: bool = False


class Listed(NamedTuple):
    """The names that a directory listing has found, and whose code has asked for it."""

    names: Sequence[str]
    reader: Reader


class Written(NamedTuple):
    """A file that a cached function has written, and whose code has done so."""

    name: str
    writer: Reader


class Variable(NamedTuple):
    """An environment variable's value (None if unset), and whose code has read it."""

    value: str | None
    reader: Reader


class Watch:
    """Collects the files, variables and programs that one run of a cached function uses.

    Files are identified by their real paths. A *name* is a path as the run has spelled it.

    Attributes:
        leaves_out: Tells whether an absolute path, or ``env:NAME``, is to be ignored.
        directory: The working directory at the start of the run.
        began_ns: The Unix time at which the run began.
        read: The files whose earlier contents the run has read.
        written: The files that the run has written without reading their earlier contents.
        appended: The files that were added to ``written`` without being truncated.
        rewritten: The files in ``read`` that were written afterwards.
        absent: The names at which the run has looked for a file or a directory, and found none.
        lookups: The existing names that the user's code has tested for ("present"), the links that
            it has resolved, and the files whose status it has asked for in other ways ("examined").
        folders: The folders that inner cached calls depend on, with the kinds of their files.
        snapshots: The folders that were passed as a `Path`, as they were before the run.
        made: The directories that the run has created.
        listings: The directory listings and globs, with what they have found.
        variables: The value of each environment variable when it was first read.
        settled: For each variable, whether this and all enclosing runs have recorded a read by a
            library or by the user's code. Further reads that add nothing are skipped, for speed.
        replaced: The value of each variable before the run first set it.
        copied: None unless the run has iterated over the environment, as a copy does. Then the
            variables whose values that iteration has not fetched yet.
        commands: The arguments of the programs that the run has started.
        has_workers: Whether worker processes have existed during the run. Set after its end.
        unpickled: The module and name of the classes and functions that pickles have referred to.
        imports: The modules that Python has begun to import, or that `import_module` was asked for.
        plugins: The files of the user's modules that the run has got, but by no import statement.
            Also the callables that a library has asked a loaded module for, as in ``envs:Grid``.
        globals: The valid hashes of each variable that plugins read, by ``module.name``.
        advisories: The libraries and secrets of the cached results that the run has used.
        is_incomplete: There were more than `MAX_WATCHED` things of one kind.
        blinded_by: The event after which some inputs went unseen; empty if there was none.
        outer: The watches that were in its context when the run began.
        bug: An unexpected error in a hook, which `patches.running` raises at its end.
    """

    def __init__(self, leaves_out: Callable[[str], bool]) -> None:
        self.leaves_out = leaves_out
        self.directory = files.working_directory()
        self.began_ns = time.time_ns()
        self.read: dict[str, Read] = {}
        self.written: dict[str, Written] = {}
        self.appended: set[str] = set()
        self.rewritten: set[str] = set()
        self.absent: dict[str, Reader] = {}
        self.lookups: dict[Lookup, set[str]] = {"present": set(), "link": set(), "examined": set()}
        self.folders: set[tuple[str, str]] = set()
        self.snapshots: list[Folder] = []
        self.made: set[str] = set()
        self.listings: dict[Listing, Listed] = {}
        self.variables: dict[str, Variable] = {}
        self.settled: dict[str, int] = {}
        self.replaced: dict[str, str | None] = {}
        self.copied: set[str] | None = None
        self.commands: set[str] = set()
        self.has_workers = False
        self.unpickled: set[tuple[str, str]] = set()
        self.imports: set[str] = set()
        self.plugins: set[str] = set()
        self.globals: dict[str, Sequence[bytes]] = {}
        self.advisories: dict[Any, None] = {}
        self.is_incomplete = False
        self.blinded_by = ""
        self.outer: tuple[Watch, ...] = ()
        self.bug: Exception | None = None
        self._copier = Reader.LIBRARY

    def absolute(self, name: str) -> str:
        return os_path.normpath(os_path.join(self.directory, name))

    def note_read(self, name: str, reader: Reader, *, is_database: bool = False) -> None:
        path = os_path.realpath(name)
        if path in self.written and path not in self.appended:
            return
        if known := self.read.get(path):
            self.read[path] = known._replace(reader=max(reader, known.reader))
        elif self._has_room(len(self.read)):
            self.written.pop(path, None)
            status = files.status_of(path)
            self.read[path] = Read(self._from_start(name), status, reader, is_database)

    def note_write(self, name: str, writer: Reader, *, is_append: bool = False) -> None:
        path = os_path.realpath(name)
        if path in self.read and self.read[path].status:
            self.rewritten.add(path)
        elif path not in self.written and self._has_room(len(self.written)):
            self.read.pop(path, None)  # it was missing
            self.written[path] = Written(self._from_start(name), writer)
            if is_append:
                self.appended.add(path)

    def note_absent(self, name: str, reader: Reader) -> None:
        name = self._from_start(name)
        if name in self.absent or self._has_room(len(self.absent)):
            self.absent[name] = max(reader, self.absent.get(name, reader))

    def note_lookup(self, name: str, lookup: Lookup) -> None:
        if self._has_room(len(self.lookups[lookup])):
            self.lookups[lookup].add(self._from_start(name))

    def note_argument(self, name: str) -> None:
        """Record what is at a `Path` argument that is no file, to tell later what is new there."""
        self.note_directory(name)  # native code may make it
        if os_path.isdir(name):
            self.snapshots.append(Folder(name, self.leaves_out))

    def note_folder(self, name: str, kinds: str) -> None:
        if self._has_room(len(self.folders)):
            self.folders.add((self._from_start(name), kinds))

    def note_directory(self, name: str) -> None:
        if not os_path.exists(name) and self._has_room(len(self.made)):
            self.made.add(os_path.realpath(name))

    def note_listing(self, listing: Listing, reader: Reader) -> None:
        """Record the names in a directory at the moment when the cached function lists it.

        Listing the directory after the run could include files that the function has never seen.
        """
        from_start = listing._replace(directory=self._from_start(listing.directory))
        if from_start not in self.listings and self._has_room(len(self.listings)):
            self.listings[from_start] = Listed(listing.names(), reader)

    def note_iteration(self, names: Iterable[str], reader: Reader) -> None:
        self.copied = set(names)
        self._copier = reader

    def note_item(self, name: str, value: str | None, reader: Reader) -> None:
        """Record a read of ``os.environ[name]``, unless it is part of copying the environment."""
        if self.copied and name in self.copied and reader is self._copier:
            self.copied.discard(name)
        else:
            self.note_variable(name, value, reader)

    def note_variable(self, name: str, value: str | None, reader: Reader) -> None:
        if known := self.variables.get(name):
            self.variables[name] = known._replace(reader=max(reader, known.reader))
        elif self._has_room(len(self.variables)):
            self.variables[name] = Variable(value, reader)

    def _has_room(self, count: int) -> bool:
        if count >= MAX_WATCHED:
            self.is_incomplete = True
        return count < MAX_WATCHED

    def _from_start(self, name: str) -> str:
        """Return a path that is valid from the run's first working directory."""
        has_moved = files.working_directory() != self.directory
        return os_path.abspath(name) if has_moved else os_path.normpath(name)


# --- which runs a thread works for, the innermost first -------------------------------------------

MAX_SPAWNERS: Final = 16  # greenlets between a cached function and one that works for it

RUNNING: Final[set[Watch]] = set()  # in all threads; only `begin` and `end` change it
_in_context: ContextVar[tuple[Watch, ...]] = ContextVar("tiercluster_watches", default=())
_of_threads: WeakKeyDictionary[object, tuple[ref[Watch], ...]] = WeakKeyDictionary()


def begin(watch: Watch) -> None:
    """Record for ``watch`` what this thread or task does from now on."""
    watch.outer = _in_context.get()
    _in_context.set((watch, *_watches()))
    RUNNING.add(watch)


def end(watch: Watch) -> None:
    """Undo as much of `begin` as has happened. A second call does nothing."""
    RUNNING.discard(watch)
    if watch in _in_context.get():  # an abandoned task is closed in another context
        _in_context.set(watch.outer)
    watch.outer = ()


def on_thread(thread: threading.Thread) -> None:
    """Let a thread that is being started work for the runs that start it.

    A pool's thread does not, since it may go on to work for other runs. See `as_job`.
    """
    if watches := _watches():
        starter = sys._getframe(1).f_back
        if not starter or starter.f_globals.get("__name__") != _THREAD_POOLS:
            with _deferring_bugs():
                _of_threads[thread] = tuple(map(ref, watches))


def as_job(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that works for the current runs, in whichever thread it is called."""
    watches = tuple(_watches())
    return partial(_run_job, watches, function) if watches else function


def _watches() -> list[Watch]:
    if not RUNNING:
        return []
    found = _in_context.get() or _of_thread() or _of_greenlet()
    return [watch for watch in found if watch and watch in RUNNING]


def _of_thread() -> Sequence[Watch | None]:
    references = _of_threads.get(threading.current_thread(), ()) if _of_threads else ()
    return [reference() for reference in references]


def _of_greenlet() -> Sequence[Watch]:
    """Return the watches of the greenlet that has spawned this one, which inherits no context."""
    # There may be no such module or no further spawner, or the spawner runs in another thread.
    with suppress(AttributeError, ValueError):
        if module := sys.modules.get("greenlet"):
            greenlet = module.getcurrent()
            for _ in range(MAX_SPAWNERS):
                reference = getattr(greenlet, "spawning_greenlet", None)  # gevent's
                spawner = reference() if reference else None
                greenlet = greenlet.parent if spawner is None else spawner
                if watches := (greenlet.gr_context or {}).get(_in_context):
                    return tuple(watches)
    return ()


def _innermost() -> Watch | None:
    """Return the input recorder of the innermost cached function that is running, if any."""
    if (found := _in_context.get()) and found[0] in RUNNING:
        return found[0]
    return next(iter(_watches()), None) if RUNNING else None


def is_watched() -> bool:
    return _innermost() is not None


def watches_of_file(name: str) -> Iterator[Watch]:
    """Return the active watches that should record this file, innermost first.

    A `Watch` records the files and variables that one running cached function uses.

    If a function ignores the file, so do its callers.
    """
    return _watches_of(os_path.abspath(name)) if is_watched() else iter(())


def watches_of_variable(name: str) -> Iterator[Watch]:
    return _watches_of(f"env:{name}")


def _watches_of(thing: str) -> Iterator[Watch]:
    return takewhile(lambda watch: not watch.leaves_out(thing), _watches())


def record_files(names: Sequence[str]) -> None:
    """Record files as inputs of all the cached functions that are running around this call.

    If a nested cached call is a hit, it opens no files, but its callers still depend on them.
    """
    if not _watches():
        return
    for name in names:
        for watch in watches_of_file(name):
            watch.note_read(name, Reader.USER)


def record_advisories(advisories: Sequence[Any]) -> None:
    """Record a nested cached call's libraries and secrets for the cached functions around it."""
    for watch in _watches():
        watch.advisories.update(dict.fromkeys(advisories))


@contextmanager
def _deferring_bugs() -> Iterator[None]:
    """Catch internal errors of our hooks, to raise them only after the user's function ends."""
    try:
        yield
    except Exception as error:
        if not is_bug(error):
            raise
        for watch in _watches():
            watch.bug = error


def _run_job(
    watches: tuple[Watch, ...], job: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    token = _in_context.set(watches)
    try:
        return job(*args, **kwargs)
    finally:
        _in_context.reset(token)


def _reader_at(frame: FrameType | None, above: int = 0) -> Reader | None:
    """Walk up the stack to find whether the user's code or a library has caused an access.

    Return None if the import system or tiercluster itself has caused the access. Also return None
    if the `Reader` found is not greater than ``above``, where `Reader.USER` is greater than
    `Reader.LIBRARY`.
    """
    reader = None
    while frame is not None and (code := frame.f_code) is not _run_job.__code__:
        match _role_of(code.co_filename):
            case "reader" if reader is None:
                reader = Reader.USER if is_user_frame(frame) else Reader.LIBRARY
                if reader <= above:
                    return None
            case "cache":
                return reader
            case "loop":
                break
            case "machinery":  # but what the user's module reads while it is imported does count
                return reader if reader is Reader.USER else None
        frame = frame.f_back
    return reader or Reader.USER  # as in ``asyncio.to_thread(path.read_text)``


def _reader_of(name: str, frame: FrameType | None) -> Reader | None:
    """Return whether the user's code or a library is opening a file; None to ignore the access.

    Ignored are accesses by imports, by tiercluster, and by a library to an installed file.
    """
    return _reader_at(frame, Reader.LIBRARY if is_in_library(name) else 0)


@lru_cache(MAX_MODULES)
def _role_of(file: str) -> Literal["cache", "loop", "machinery", "standard", "reader"]:
    file = slashed(file)
    if file.startswith(THIS_LIBRARY):
        return "cache"
    if file.endswith(_EVENT_LOOP):
        return "loop"
    if any(part in file for part in _MACHINERY):
        return "machinery"
    return "standard" if _is_standard(file) else "reader"


def _is_standard(file: str) -> bool:
    return file.startswith((STANDARD_LIBRARY, "<frozen")) and "-packages/" not in file


def _is_within(frame: FrameType | None, functions: Sequence[str]) -> bool:
    """Return whether a frame is in a call of one of these functions of the standard library."""
    while frame is not None and _is_standard(slashed(frame.f_code.co_filename)):
        if frame.f_code.co_name in functions:
            return True
        frame = frame.f_back
    return False


# --- audit events: each handler takes the frame that has raised one, and its arguments ------------


def _on_open(frame: FrameType, path: Any, mode: object, flags: int) -> None:
    # A loader also reads the data files of a package, for `pkgutil.get_data`.
    opener = frame.f_back if frame.f_code.co_qualname == "FileLoader.get_data" else frame
    name = os.fsdecode(path)
    if not (reader := _reader_of(name, opener)):
        return
    for watch in watches_of_file(name):
        if flags & (os.O_TRUNC | os.O_EXCL):
            watch.note_write(name, reader)
        elif flags & os.O_WRONLY:
            watch.note_write(name, reader, is_append=True)
        else:
            watch.note_read(name, reader)
            _remember_if_importing(frame, watch, os_path.abspath(name))
            if flags & os.O_RDWR:
                watch.note_write(name, reader, is_append=bool(flags & os.O_APPEND))


def _on_connect(frame: FrameType, database: Any) -> None:
    name = os.fsdecode(database)
    if name.startswith("file:"):
        name = slashed(unquote(urlsplit(name).path))
    if name not in ("", ":memory:") and (reader := _reader_at(frame)):
        for watch in watches_of_file(name):
            watch.note_read(name, reader, is_database=True)


def _on_rename(frame: FrameType, source: Any, target: Any, *descriptors: object) -> None:
    if reader := _reader_at(frame):
        for watch in watches_of_file(name := os.fsdecode(target)):
            watch.note_write(name, reader)
            if os_path.isdir(source):
                watch.note_directory(name)


def _on_copy(frame: FrameType, source: Any, target: Any, flags: object) -> None:
    _on_open(frame, source, None, os.O_RDONLY)
    _on_open(frame, target, None, os.O_WRONLY | os.O_TRUNC)


def _on_mkdir(frame: FrameType, path: Any, *options: object) -> None:
    for watch in _watches():
        watch.note_directory(os.fsdecode(path))


def _on_listdir(frame: FrameType, path: Any) -> None:
    if not _is_within(frame, _GLOBS):  # a glob depends only on the names that match
        _note_listing(frame, Listing(slashed(os.fsdecode(path or ".")), "*"))


def _on_glob(frame: FrameType, pattern: Any, recursive: bool, root: Any, dir_fd: object) -> None:
    _note_listing(frame, Listing.from_glob(os.fsdecode(pattern), os.fsdecode(root or "")))


def _on_path_glob(frame: FrameType, directory: Any, pattern: Any) -> None:
    _note_listing(frame, Listing.from_glob(os.fspath(pattern), os.fspath(directory)))


def _on_path_rglob(frame: FrameType, directory: Any, pattern: Any) -> None:
    _on_path_glob(frame, directory, f"**/{pattern}")


def _note_listing(frame: FrameType, listing: Listing) -> None:
    if reader := _reader_of(f"{listing.directory}/", frame):
        for watch in watches_of_file(listing.directory):
            watch.note_listing(listing, reader)


def _on_popen(frame: FrameType, executable: object, arguments: Any, *options: object) -> None:
    if _reader_at(frame):  # even a library: Sentry, for one, wraps `Popen`
        listed = arguments if isinstance(arguments, list | tuple) else [arguments]
        texts = [slashed(os.fsdecode(argument)) for argument in listed]
        words = [word for text in texts for word in re.findall(r"""[^\s=<>|;'"]+""", text)]
        for watch in _watches():
            if len(watch.commands) < MAX_WATCHED:
                watch.commands.update(texts, words)


def _on_fork(frame: FrameType) -> None:
    """Record a program that is started by gevent's copy of `Popen`, which raises no other event."""
    for caller, _ in walk_stack(frame):
        if caller.f_code.co_qualname == "Popen._execute_child":
            _on_popen(frame, None, caller.f_locals.get("args", ()))


def _on_system(frame: FrameType, command: Any) -> None:
    _on_popen(frame, None, command)


def _on_putenv(frame: FrameType, key: Any, value: object = None) -> None:
    name = os.fsdecode(key)
    for watch in _watches():
        watch.replaced.setdefault(name, os.environ.get(name))


def _on_import(frame: FrameType, module: str, *details: object) -> None:
    for watch in _watches():
        watch.imports.add(module)
    loaded: Any = sys.modules.get(module)  # if it is not, `_on_exec` will see it
    if (known := globals_in(loaded)) and is_user_code(loaded):
        wanted = definitions_in(module, _texts_of_loader(frame))
        for plugin in filter(None, (file_of(known), *wanted)):
            _note_plugin(frame, plugin)


def _texts_of_loader(frame: FrameType) -> list[str]:
    """Return the strings that a library holds while it calls `import_module`.

    A loader such as `gym.make` holds the name of what it wants, as in ``envs.grid:Grid``. An entry
    point holds it in an attribute. Containers are not searched, since a loop may ask for each row.
    """
    *_, (caller, _) = islice(walk_stack(frame), 3)  # `import_module` itself takes two frames
    # Before Python 3.13, reading a frame's variables changes its `locals()`, and keeps them alive.
    own = {} if is_user_frame(caller) else caller.f_locals
    held = (*own.values(), *attributes(own.get("self")).values())
    return [text for text in held if type(text) is str and len(text) <= MAX_NAME_CHARS]


def _on_exec(frame: FrameType, code: CodeType) -> None:
    if code.co_filename.endswith(".py") and not is_in_library(code.co_filename):
        LOADED_BY_RUNS.put(path := os_path.abspath(code.co_filename), is_watched())
        _note_plugin(frame, path)


def _note_plugin(frame: FrameType, name: str) -> None:
    """Add to `Watch.plugins`, unless an import statement or tiercluster itself wants it."""
    for cause, _ in walk_stack(frame):
        if _role_of(cause.f_code.co_filename) not in ("machinery", "standard"):
            break
    if cause.f_code.co_code[cause.f_lasti] != _IMPORT_NAME and _reader_at(cause):
        for watch in watches_of_file(name):
            watch.plugins.add(name)
            _remember(cause, name)


def _on_find_class(frame: FrameType, module: str, name: str) -> None:
    new = [watch for watch in _watches() if (module, name) not in watch.unpickled]
    if new and _reader_at(frame):
        for watch in new:
            watch.unpickled.add((module, name))


HANDLERS: dict[str, Callable[..., None]] = {
    "open": _on_open,
    "sqlite3.connect": _on_connect,
    "os.rename": _on_rename,
    "_winapi.CopyFile2": _on_copy,  # `shutil.copy2` on Windows
    "os.mkdir": _on_mkdir,
    "os.listdir": _on_listdir,
    "os.scandir": _on_listdir,
    "glob.glob/2": _on_glob,
    "pathlib.Path.glob": _on_path_glob,
    "pathlib.Path.rglob": _on_path_rglob,
    "subprocess.Popen": _on_popen,
    "os.fork": _on_fork,
    "os.system": _on_system,
    "os.putenv": _on_putenv,
    "os.unsetenv": _on_putenv,
    "import": _on_import,  # `patches` raises it for `import_module`, even of a loaded module
    "exec": _on_exec,
    "pickle.find_class": _on_find_class,
}


def on_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Record an audit event that is in `HANDLERS`."""
    if _watches():
        # An error here would fail the user's own call. A path may be a descriptor, or invalid.
        with _deferring_bugs(), suppress(TypeError, ValueError, OSError):
            HANDLERS[event](sys._getframe(2), *arguments)


# --- what raises no event -------------------------------------------------------------------------


def on_lookup(path: Any, descriptor: int | None, found: object) -> None:
    """Record a call of `os.stat`, `os.lstat` or `os.access`. ``found`` is its result, or None."""
    if _innermost() and (frame := sys._getframe(1).f_back):
        try:
            _note_lookup(frame, path, descriptor, found)
        except Exception:  # as in `on_event`, but without the cost of a context for each call
            with _deferring_bugs(), suppress(TypeError, ValueError, OSError):
                raise


def _note_lookup(frame: FrameType, path: Any, descriptor: int | None, found: object) -> None:
    is_link = stat.S_ISLNK(getattr(found, "st_mode", 0))
    if not found:
        _on_absent(frame, os.fsdecode(path), descriptor)
    elif _is_called_by_user(frame, _RESOLVERS if is_link else files.EXISTENCE_TESTS):
        for watch in watches_of_file(name := os.fsdecode(path)):
            watch.note_lookup(name, "link" if is_link else "present")
    elif stat.S_ISREG(getattr(found, "st_mode", 0)) and descriptor is None:
        _on_examined(frame, os.fsdecode(path))


def _on_examined(frame: FrameType, name: str) -> None:
    if not (is_in_library(name) or _is_within(frame, _GLOBS + _RESOLVERS)) and _reader_at(frame):
        for watch in watches_of_file(name):
            watch.note_lookup(name, "examined")


def _is_called_by_user(frame: FrameType | None, functions: Collection[str]) -> bool:
    """Return whether a frame is in a user's call of one of these standard library functions."""
    called = ""
    while frame is not None and _role_of(frame.f_code.co_filename) == "standard":
        called = frame.f_code.co_name
        frame = frame.f_back
    return called in functions and _reader_at(frame, Reader.LIBRARY) is not None


def _on_absent(frame: FrameType, name: str, descriptor: int | None) -> None:
    if is_in_library(name) or _is_within(frame, _GLOBS + _RESOLVERS):
        return
    if descriptor is not None and not os_path.isabs(name):
        directory = _opened_as(descriptor)
        name = directory and os_path.join(directory, name)
    if name and (reader := _reader_at(frame)):
        for watch in watches_of_file(name):
            watch.note_absent(name, reader)


def _opened_as(descriptor: int) -> str:
    """Return the path of a directory descriptor; empty unless a running cached call opened it."""
    status = os.fstat(descriptor)
    for watch in _watches():
        for path, read in list(watch.read.items()):
            if read.status and os_path.samestat(read.status, status):
                return path
    return ""


def loaded_by(functions: Iterable[FunctionType], words: Iterable[str]) -> set[str]:
    """Return what earlier cached calls in this process have loaded through this code.

    A plugin or an API client is loaded during one call, but later results depend on it too.

    Args:
        functions: The user's functions.
        words: The names in those functions, which include the names of libraries.

    Returns:
        The `Watch.plugins`, and the names of the environment variables that select a library's
        service. For the word `IMPORTS`, the files and variables that imports have read.
    """
    readers: list[CodeType | str] = [*map(attrgetter("__code__"), functions), *words]
    return set[str]().union(*filter(None, map(_loaded.get, readers)))


def _remember(frame: FrameType | None, name: str) -> None:
    """Store a name for the nearest user function on the stack, and the library that it calls.

    A module that the program has imported is not stored for the library. Otherwise one use of
    `torch.compile` would make all functions that use PyTorch depend on the model's module.
    """
    library = ""
    while frame is not None and not is_user_frame(frame):
        if _role_of(frame.f_code.co_filename) == "reader":
            library = str(frame.f_globals.get("__name__")).partition(".")[0]
        frame = frame.f_back
    if frame is not None:
        _remember_for(frame.f_code, name)
        if library and (LOADED_BY_RUNS.get(name) or name.isidentifier()):
            _remember_for(library, name)


def _remember_if_importing(frame: FrameType, watch: Watch, name: str) -> None:
    modules = (c.f_code.co_filename for c, _ in walk_stack(frame) if c.f_code.co_name == "<module>")
    if watch.plugins and any(map(LOADED_BY_RUNS.get, map(os_path.abspath, modules))):
        _remember_for(IMPORTS, name)


def _remember_for(reader: CodeType | str, name: str) -> None:
    with fork_lock():
        _loaded.put(reader, frozenset((name, *islice(_loaded.get(reader) or (), MAX_WATCHED))))


def on_iteration(names: Iterable[str]) -> None:
    """Record an iteration over the environment, which has these names."""
    if watches := _watches():
        with _deferring_bugs():
            if reader := _reader_at(sys._getframe(1).f_back):
                names = list(names)
                for watch in watches:
                    watch.note_iteration(names, reader)


def on_variable(get: Callable[[Any, str], str], environ: Any, name: str) -> None:
    """Record the reading of an environment variable, whose value is ``get(environ, name)``."""
    if not (watch := _innermost()):
        return
    settled = watch.settled.get(name, 0)
    if settled < Reader.USER and (caller := sys._getframe(1).f_back):
        try:
            if reader := _reader_at(caller, settled):
                value = None
                with suppress(KeyError):
                    value = get(environ, name)
                watch.settled[name] = _note_variable(caller, name, value, reader)
        except Exception:  # entering the context for each read would double its cost
            with _deferring_bugs():
                raise


def _note_variable(caller: FrameType, name: str, value: str | None, reader: Reader) -> int:
    """Record a read of an environment variable for all running cached functions.

    Return the smallest `Reader` value that those have recorded for the variable, or 0 if any
    has recorded none. Later reads matter only if they have a greater value.
    """
    note = Watch.note_variable if caller.f_code.co_name in _LOOKUPS else Watch.note_item
    lowest: int = Reader.USER
    for watch in watches_of_variable(name):
        note(watch, name, value, reader)
        lowest = min(lowest, watch.variables[name].reader if name in watch.variables else 0)
        if reader is Reader.USER:
            _remember_if_importing(caller, watch, name)
    if lowest and reader is Reader.LIBRARY and environment.selects_service(name):
        _remember(caller, name)
    return lowest
