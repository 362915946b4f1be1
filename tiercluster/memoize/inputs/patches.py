"""The audit hook and the wrappers through which `watching` learns what a run does.

Python's audit hooks report files, listings and programs. They do not report a test for a file, the
reading of a variable or work that goes to another thread, so the functions in `PATCHES` are
wrapped while any run is in progress. The hook stays, because Python cannot remove one.

docs/footprint.md lists all this for users, and a test compares that list with the interpreter.

When Python ends, it sets our globals to None while other objects' ``__del__`` still run. So the
hook and the wrappers of `os` use no global before they have ruled that out.
"""

from __future__ import annotations

import genericpath
import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial
from operator import itemgetter
from typing import Any, Final
from weakref import ref

from tiercluster.common.patching import Patch
from tiercluster.common.threads import fork_lock
from tiercluster.platforms.paths import NATIVE_TESTS
from tiercluster.platforms.portable import system
from tiercluster.store.steps import Compute, Procedure

from . import watching
from .watching import (
    Reader,
    Watch,
    _deferring_bugs,
    _in_context,
    _innermost,
    _of_threads,
    _reader_at,
    _run_job,
    _running,
    _watches,
)


def running(watch: Watch, step: Compute) -> Procedure[Any]:
    """Have the user's function called while ``watch`` records, and return its result."""
    outer = _in_context.get()
    try:
        try:
            _begin(watch)
            result = yield step
        finally:
            _end(watch, outer)
    except BaseException:
        _end(watch, outer)  # a KeyboardInterrupt may have cut the first attempt short
        raise
    if watch.bug is not None:
        raise watch.bug
    return result


def _begin(watch: Watch) -> None:
    _in_context.set((watch, *_watches()))
    with fork_lock():
        _add_audit_hook()
        if _running:
            _note_undone_patches()
        _running.add(watch)
        for patch in PATCHES:
            patch.apply()


def _end(watch: Watch, outer: tuple[Watch, ...]) -> None:
    with fork_lock():
        if watch in _running:
            _note_undone_patches()
            _running.discard(watch)
        if not _running:
            _remove_patches()
    if watch in _in_context.get():  # an abandoned task is closed in another context
        _in_context.set(outer)


def _remove_patches() -> None:
    for patch in PATCHES:
        patch.remove()


def _note_undone_patches() -> None:
    for patch in filter(Patch.is_undone, PATCHES):
        for watch in list(_running):
            watch.blinded_by = f"another patch of {patch} ended"


def _end_inherited_runs() -> None:
    """Stop watching in the child of a fork, where the runs of the parent may never end."""
    while _running:
        _running.pop().blinded_by = "the process forked"
    _remove_patches()


@cache
def _add_audit_hook() -> None:
    runs = _running
    handlers = watching.HANDLERS
    is_finalizing = sys.is_finalizing

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if runs and event in handlers and not is_finalizing() and _watches():
            # An error here would fail the user's own call. A path may be a descriptor, or invalid.
            with _deferring_bugs(), suppress(TypeError, ValueError, OSError):
                handlers[event](sys._getframe(1), *arguments)

    sys.addaudithook(audit)


# --- the wrappers ---------------------------------------------------------------------------------


class _WatchedLookup:
    """A wrapper of `os.stat`, `os.lstat` or `os.access` that records tests for files.

    `os.path` and `pathlib` build on those functions, so the wrapper sees when a cached function
    depends on whether a file exists.

    Like the built-in function, it does not become a method in a class. It is pickled as that
    function and equals it, and so is found in `os.supports_fd` and the like.
    """

    def __init__(self, look_up: Callable[..., Any]) -> None:
        self._look_up = look_up
        self._is_finalizing = sys.is_finalizing

    def __call__(self, path: Any, *args: Any, **options: Any) -> Any:
        try:
            found = self._look_up(path, *args, **options)
        except (FileNotFoundError, NotADirectoryError):
            self._note(path, options, found=None)
            raise
        self._note(path, options, found or None)  # `os.access` returns False
        return found

    def _note(self, path: Any, options: dict[str, Any], found: object) -> None:
        if not self._is_finalizing() and _innermost() and (frame := sys._getframe(1).f_back):
            try:
                watching.on_lookup(frame, path, options.get("dir_fd"), found)
            except Exception:  # as for audits, but without the cost of a context for each call
                with _deferring_bugs(), suppress(TypeError, ValueError, OSError):
                    raise

    def __eq__(self, other: object) -> bool:
        return other is self or bool(self._look_up == other)

    def __hash__(self) -> int:
        return hash(self._look_up)

    def __reduce__(self) -> tuple[Any, ...]:
        return itemgetter(0), ([self._look_up],)


def _through_stat(test: Callable[..., bool]) -> Callable[..., bool]:
    """Replace a native test for a file by Python's portable one, which calls `os.stat`."""
    return partial(getattr(genericpath, NATIVE_TESTS[test]) if test in NATIVE_TESTS else test)


def _watching_variable(get: Callable[[Any, str], str]) -> Callable[[Any, str], str]:
    is_finalizing = sys.is_finalizing

    def __getitem__(environ: Any, name: str) -> str:
        if not is_finalizing() and type(name) is str and (watch := _innermost()):
            settled = watch.settled.get(name, 0)
            if settled < Reader.USER and (caller := sys._getframe().f_back):
                try:
                    if reader := _reader_at(caller, settled):
                        value = None
                        with suppress(KeyError):
                            value = get(environ, name)
                        watch.settled[name] = watching.on_variable(caller, name, value, reader)
                except Exception:  # entering the context for each read would double its cost
                    with _deferring_bugs():
                        raise
        return get(environ, name)

    return __getitem__


def _watching_copy(iterate: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
    is_finalizing = sys.is_finalizing

    def __iter__(environ: Any) -> Iterator[Any]:
        if not is_finalizing() and _watches():
            with _deferring_bugs():
                if reader := _reader_at(sys._getframe().f_back):
                    for watch in _watches():
                        watch.note_iteration(iterate(environ), reader)
        return iterate(environ)

    return __iter__


def _watching_thread(start: Callable[[Any], None]) -> Callable[[Any], None]:
    """Wrap `Thread.start` so that a new thread inherits the active watches.

    A `Watch` records the files and variables that one running cached function uses.

    A pool's thread does not, since it may go on to work for other runs. Each of its jobs carries
    its own watches.
    """

    def watched(thread: threading.Thread) -> None:
        if watches := tuple(_watches()):
            starter = sys._getframe().f_back
            if not starter or starter.f_globals.get("__name__") != ThreadPoolExecutor.__module__:
                with _deferring_bugs():
                    _of_threads[thread] = tuple(map(ref, watches))
        start(thread)

    return watched


def _watching_job(submit: Callable[..., Any]) -> Callable[..., Any]:
    def watched(pool: Any, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if watches := tuple(_watches()):
            fn = partial(_run_job, watches, fn)
        return submit(pool, fn, *args, **kwargs)

    return watched


PATCHES: Final = (
    Patch(os, "stat", _WatchedLookup),
    Patch(os, "lstat", _WatchedLookup),
    Patch(os, "access", _WatchedLookup),
    Patch(os._Environ, "__getitem__", _watching_variable),
    Patch(os._Environ, "__iter__", _watching_copy),
    Patch(threading.Thread, "start", _watching_thread),
    Patch(ThreadPoolExecutor, "submit", _watching_job),
    *(Patch(os.path, name, _through_stat) for name in NATIVE_TESTS.values()),
)

system.register_at_fork(after_in_child=_end_inherited_runs)
