"""The audit hook and the wrappers through which `watching` learns what a run does.

Python's audit hooks report files, listings and programs. They do not report a test for a file, the
reading of a variable or work that goes to another thread, so the functions in `PATCHES` are
wrapped while any run is in progress. The hook stays, because Python cannot remove one.

docs/reference/footprint.md lists all this for users, and a test checks that list.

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
from functools import cache, partial
from importlib import _bootstrap, util
from operator import itemgetter
from typing import Any, Final

from tiercluster.common.patching import Patch
from tiercluster.common.threads import fork_lock
from tiercluster.operations.steps import Compute, Procedure
from tiercluster.platforms.paths import NATIVE_TESTS
from tiercluster.platforms.portable import system

from . import watching
from .watching import RUNNING, Watch


def running(watch: Watch, step: Compute) -> Procedure[Any]:
    """Have the user's function called while ``watch`` records, and return its result."""
    try:
        try:
            _begin(watch)
            result = yield step
        finally:
            _end(watch)
    except BaseException:
        _end(watch)  # a KeyboardInterrupt may have cut the first attempt short
        raise
    if watch.bug is not None:
        raise watch.bug
    return result


def _begin(watch: Watch) -> None:
    with fork_lock():
        _add_audit_hook()
        if RUNNING:
            _note_undone_patches()
        watching.begin(watch)
        for patch in PATCHES:
            patch.apply()


def _end(watch: Watch) -> None:
    with fork_lock():
        if watch in RUNNING:
            _note_undone_patches()
        watching.end(watch)
        if not RUNNING:
            _remove_patches()


def _remove_patches() -> None:
    for patch in PATCHES:
        patch.remove()


def _note_undone_patches() -> None:
    for patch in filter(Patch.is_undone, PATCHES):
        for watch in list(RUNNING):
            watch.blinded_by = f"another patch of {patch} ended"


def _end_inherited_runs() -> None:
    """Stop watching in the child of a fork, where the runs of the parent may never end."""
    for watch in list(RUNNING):
        watch.blinded_by = "the process forked"
        watching.end(watch)
    _remove_patches()


@cache
def _add_audit_hook() -> None:
    runs = RUNNING
    handlers = watching.HANDLERS
    is_finalizing = sys.is_finalizing

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if runs and event in handlers and not is_finalizing():
            watching.on_event(event, arguments)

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
        if self._is_finalizing():
            return self._look_up(path, *args, **options)
        try:
            found = self._look_up(path, *args, **options)
        except (FileNotFoundError, NotADirectoryError):
            watching.on_lookup(path, options.get("dir_fd"), found=None)
            raise
        watching.on_lookup(path, options.get("dir_fd"), found or None)  # `os.access` returns False
        return found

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
        if not is_finalizing() and type(name) is str:
            watching.on_variable(get, environ, name)
        return get(environ, name)

    return __getitem__


def _watching_copy(iterate: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
    is_finalizing = sys.is_finalizing

    def __iter__(environ: Any) -> Iterator[Any]:
        if not is_finalizing():
            watching.on_iteration(iterate(environ))
        return iterate(environ)

    return __iter__


def _watching_thread(start: Callable[[Any], None]) -> Callable[[Any], None]:
    def watched(thread: threading.Thread) -> None:
        watching.on_thread(thread)
        start(thread)

    return watched


def _watching_job(submit: Callable[..., Any]) -> Callable[..., Any]:
    def watched(pool: Any, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return submit(pool, watching.as_job(fn), *args, **kwargs)

    return watched


def _watching_import(check: Callable[..., None]) -> Callable[..., None]:
    """Wrap the check of `import_module`'s arguments, since a loaded module raises no audit event.

    A wrapper of `import_module` itself would miss all who have imported that name.
    """

    def watched(name: str, package: str | None, level: int) -> None:
        check(name, package, level)
        watching.on_event("import", (util.resolve_name("." * level + name, package),))

    return watched


PATCHES: Final = (
    Patch(os, "stat", _WatchedLookup),
    Patch(os, "lstat", _WatchedLookup),
    Patch(os, "access", _WatchedLookup),
    Patch(os._Environ, "__getitem__", _watching_variable),
    Patch(os._Environ, "__iter__", _watching_copy),
    Patch(threading.Thread, "start", _watching_thread),
    Patch(ThreadPoolExecutor, "submit", _watching_job),
    Patch(_bootstrap, "_sanity_check", _watching_import),
    *(Patch(os.path, name, _through_stat) for name in NATIVE_TESTS.values()),
)

system.register_at_fork(after_in_child=_end_inherited_runs)
