"""The wrappers that see a cached function send work to another thread or process.

A thread pool's job is wrapped, so that what the job reads is recorded. For other receivers, that is
not possible. The run then only notes who has got the work, since that thread or process may have
been started earlier, with code that the key does not describe.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any, Final

from tiercluster.values.classes import derives_from

from .active_watches import (
    RUNNING,
    Caller,
    active_watches,
    bind_to_active_watches,
    is_watched,
    watches_of_name,
)
from .callers import find_caller, outermost_standard_function
from .workers import live_interpreters, live_workers, note_importing_worker

# The entries of ``untracked`` that declare such receivers.
OLDER_PROCESSES: Final = "workers:processes"
OLDER_THREADS: Final = "workers:threads"

_INTERPRETER_POOL = "concurrent.futures.interpreter:InterpreterPoolExecutor"


def wrap_thread_executor(submit: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `ThreadPoolExecutor.submit`."""

    def watched(pool: Any, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if derives_from(type(pool), _INTERPRETER_POOL):
            # Its jobs are copied to other interpreters, which we see no more than other processes.
            for watch in active_watches():
                watch.has_workers = True
                note_importing_worker(watch.began_ns)
            _record_receivers(live_interpreters())
            return submit(pool, fn, *args, **kwargs)
        return submit(pool, bind_to_active_watches(fn), *args, **kwargs)

    return watched


def wrap_process_executor(submit: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the ``submit`` of a `ProcessPoolExecutor`, including the one that joblib uses."""

    def watched(pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        _record_receivers(dict(pool._processes or {}).values())
        return submit(pool, *args, **kwargs)

    return watched


def wrap_pool_method(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method of `multiprocessing.pool.Pool` that takes a job, such as ``imap``."""

    def watched(pool: Any, /, func: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if derives_from(type(pool), "multiprocessing.pool:ThreadPool"):
            return method(pool, bind_to_active_watches(func), *args, **kwargs)
        _record_receivers(list(pool._pool))
        return method(pool, func, *args, **kwargs)

    return watched


def wrap_send_to_process(send: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the method that writes to a queue or a pipe of `multiprocessing`."""

    def watched(channel: Any, /, *args: Any, **kwargs: Any) -> Any:
        if is_watched() and _is_called_by_user(sys._getframe(1)):
            _record_receivers(live_workers())  # Any of them may read from the channel.
        return send(channel, *args, **kwargs)

    return watched


def wrap_queue_put(put: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `queue.Queue.put`, to note the queues that the user's code fills during a run."""

    def watched(queue: Any, /, *args: Any, **kwargs: Any) -> Any:
        if is_watched() and _is_called_by_user(sys._getframe(1)):
            for watch in watches_of_name(OLDER_THREADS):
                watch.filled_queues[id(queue)] = queue
        return put(queue, *args, **kwargs)

    return watched


def wrap_queue_take(take: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap the method that removes an item from a `queue.Queue`, to see which thread gets it.

    A wrapper of ``get`` would miss the threads that were already waiting when the run began.
    """

    def watched(queue: Any) -> Any:
        for watch in list(RUNNING):
            if id(queue) in watch.filled_queues and watch not in active_watches():
                watch.has_unwatched_thread = True
        return take(queue)

    return watched


def _is_called_by_user(frame: FrameType) -> bool:
    """Return False for the uses of a queue by libraries, and by `logging` or a pool."""
    is_direct_call = outermost_standard_function(frame) in (None, "put_nowait", "put")
    return is_direct_call and find_caller(frame) is Caller.USER


def _record_receivers(workers: Iterable[Any]) -> None:
    for watch in watches_of_name(OLDER_PROCESSES):
        watch.receiving_workers.update(workers)
