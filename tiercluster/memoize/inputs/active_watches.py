"""Knows which watches are active in a thread or task, and passes inputs on to them.

Cached functions can call each other, so several watches may be *active* at once, innermost first.
An input of the inner function is then an input of the outer functions, too, even if the inner call
is a hit.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from enum import IntEnum
from functools import partial
from traceback import walk_stack
from types import FrameType
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, ref

from tiercluster.platforms.paths import os_path

if TYPE_CHECKING:
    from .watching import Watch

MAX_SPAWNERS: Final = 16  # greenlets between a cached function and one that works for it


class Caller(IntEnum):
    """Whose code used a file or variable, either directly or through the standard library.

    If both did, the greater value is recorded.
    """

    LIBRARY = 1
    USER = 2


RUNNING: Final[set[Watch]] = set()  # in all threads; only `activate` and `deactivate` change it

_context_watches: ContextVar[tuple[Watch, ...]] = ContextVar("tiercluster_watches", default=())
_thread_watches: WeakKeyDictionary[object, tuple[ref[Watch], ...]] = WeakKeyDictionary()


def activate(watch: Watch) -> None:
    """Make ``watch`` record what this thread or task does from now on."""
    watch.outer = _context_watches.get()
    _context_watches.set((watch, *active_watches()))
    RUNNING.add(watch)


def deactivate(watch: Watch) -> None:
    """Undo as much of `activate` as has happened. A second call does nothing."""
    RUNNING.discard(watch)
    if watch in _context_watches.get():  # An abandoned task is closed in another context.
        _context_watches.set(watch.outer)
    watch.outer = ()


def active_watches() -> list[Watch]:
    """Return the watches of the runs that this thread or task works for, innermost first."""
    if not RUNNING:
        return []
    watches = _context_watches.get() or _watches_of_thread() or _watches_of_spawning_greenlet()
    return [watch for watch in watches if watch and watch in RUNNING]


def innermost_watch() -> Watch | None:
    """Return the watch of the innermost cached function that is running, if any."""
    # This is called for every `os.stat` and `os.getenv`, so the usual case avoids building a list.
    watches: Sequence[Watch] = _context_watches.get()
    if watches and watches[0] in RUNNING:
        return watches[0]
    if not RUNNING:
        return None

    # A thread or greenlet may work for a cached function without having inherited its context.
    watches = active_watches()
    return watches[0] if watches else None


def is_watched() -> bool:
    """Return whether this thread or task works for a cached function that records its inputs."""
    return innermost_watch() is not None


def watches_of_file(name: str) -> Iterator[Watch]:
    """Yield the active watches that should record a file, innermost first.

    If a cached function excludes the file, it is not an input of that function's callers either.
    """
    watches = active_watches()
    if not watches:
        return

    path = os_path.abspath(name)
    for watch in watches:
        if watch.exclusions.excludes_path(path):
            return
        yield watch


def watches_of_variable(name: str) -> Iterator[Watch]:
    """Yield the active watches that should record an environment variable, innermost first."""
    for watch in active_watches():
        if watch.exclusions.excludes_variable(name):
            return
        yield watch


def watches_of_name(name: str) -> Iterator[Watch]:
    """Yield the active watches, innermost first, up to one that declares a hidden input."""
    for watch in active_watches():
        if watch.exclusions.excludes_name(name):
            return
        yield watch


def record_files(names: Sequence[str]) -> None:
    """Record files as inputs of all the cached functions that are running around this call.

    If a nested cached call is a hit, it opens no files, but its callers still depend on them.
    """
    if not active_watches():
        return
    for name in names:
        for watch in watches_of_file(name):
            watch.record_read(name, Caller.USER)


def record_program(name: str, caller: Caller) -> None:
    """Record a started program for the running cached functions, up to one that declares it."""
    for watch in watches_of_name(f"program:{name}"):
        watch.programs[name] = max(caller, watch.programs.get(name, caller))


def record_cached_call(frame: FrameType) -> None:
    """Record the functions around a cached call, since one of them may be a loader."""
    watch = innermost_watch()
    if watch is not None:
        watch.cached_callers.update(outer.f_code for outer, _ in walk_stack(frame))


def record_network_use() -> None:
    """Record that the running cached functions depend on the answer of a server."""
    for watch in active_watches():
        watch.used_network = True


# --- work that is handed to other threads and greenlets -------------------------------------------


def assign_thread(thread: threading.Thread, watches: Iterable[Watch]) -> None:
    """Make the watches active in a new thread, which does not inherit the context."""
    _thread_watches[thread] = tuple(ref(watch) for watch in watches)


def bind_to_active_watches(job: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a job so that the current watches record it, in whichever thread it is called."""
    watches = tuple(active_watches())
    if not watches:
        return job
    return partial(run_job, watches, job)


def run_job(
    watches: tuple[Watch, ...], job: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Call a job while the given watches are active."""
    token = _context_watches.set(watches)
    for watch in watches:
        watch.running_jobs.append(None)
    try:
        return job(*args, **kwargs)
    finally:
        for watch in watches:
            watch.running_jobs.pop()
        _context_watches.reset(token)


def has_busy_threads(watch: Watch) -> bool:
    """Return whether a job or a thread that a run has started is still running."""
    if watch.running_jobs:
        return True
    return any(ref(watch) in _thread_watches.get(each, ()) for each in threading.enumerate())


def _watches_of_thread() -> Sequence[Watch | None]:
    """Return the watches that `assign_thread` gave this thread; None for each that is gone."""
    if not _thread_watches:
        return ()
    references = _thread_watches.get(threading.current_thread(), ())
    return [reference() for reference in references]


def _watches_of_spawning_greenlet() -> Sequence[Watch]:
    """Return the recorders of the cached functions that have spawned the current greenlet.

    Those recorders (watches) are kept in a context variable, which a new greenlet does not inherit.
    So this searches the greenlet's ancestors, nearest first.
    """
    greenlet_module = sys.modules.get("greenlet")
    if not greenlet_module:
        return ()

    # Reading ``gr_context`` raises AttributeError once there are no more ancestors, and ValueError
    # for a greenlet that is running in another thread. Either ends the search.
    with suppress(AttributeError, ValueError):
        ancestor = greenlet_module.getcurrent()
        for _ in range(MAX_SPAWNERS):
            ancestor = _spawner_of(ancestor)
            context = ancestor.gr_context or {}
            watches = context.get(_context_watches)
            if watches:
                return tuple(watches)
    return ()


def _spawner_of(greenlet: Any) -> Any:
    """Return the greenlet that spawned another one if gevent knows it, and otherwise the parent."""
    reference = getattr(greenlet, "spawning_greenlet", None)
    spawner = reference() if reference else None
    return greenlet.parent if spawner is None else spawner
