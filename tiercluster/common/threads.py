"""Fork-safe threading tools: a process identity, a global lock and an on-demand worker thread."""

from __future__ import annotations

import _thread
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from importlib import _bootstrap

from tiercluster.platforms.portable import system

_locks = [threading.RLock()]
_forks = [0]


def _renew() -> None:
    _locks[0] = threading.RLock()
    _forks[0] += 1


def process() -> tuple[int, int]:
    """Return an identity for this process: its pid, and the number of forks that led to it.

    Process ids are reused, but fork counts are not. A fork that Python does not see still changes
    the pid.
    """
    return os.getpid(), _forks[0]


def fork_lock() -> threading.RLock:
    """Return a process-wide lock that is replaced after a fork. Hold it only briefly.

    The lock is reentrant: a signal handler or a finalizer may need it while its thread holds it.
    """
    return _locks[0]


def _abandon_imports_of_other_threads() -> None:
    """In the child of a fork, forget the imports that a thread was doing for tiercluster.

    We load code on first use, so this can happen:

    1. A thread has its first miss, and locks the modules that it imports.
    2. Another thread forks. The first thread does not exist in the child.
    3. The child has a miss too, and would wait for those locks forever.
    """
    module_locks = vars(_bootstrap)["_module_locks"]
    owners = {name: getattr(lock(), "owner", None) for name, lock in list(module_locks.items())}
    lost_threads = {owner for name, owner in owners.items() if name.startswith("tiercluster.")}
    lost_threads -= {None, threading.get_ident()}

    for name, owner in owners.items():
        if owner in lost_threads:
            module_locks.pop(name, None)
            spec = getattr(sys.modules.get(name), "__spec__", None)
            if getattr(spec, "_initializing", False):
                del sys.modules[name]


system.register_at_fork(after_in_child=_renew)
system.register_at_fork(after_in_child=_abandon_imports_of_other_threads)


def new_thread(name: str, work: Callable[..., None], *arguments: object) -> threading.Thread:
    """Return a daemon thread, not yet started, even while a user's test mocks `Thread`."""
    kind = threading.Thread
    if not isinstance(kind, type):
        kind = type(threading.main_thread()).__mro__[-2]  # the real class is the last before object
    return kind(target=work, name=name, args=arguments, daemon=True)


def start_helpers(work: Callable[[], None], count: int) -> None:
    """Run ``work`` in up to ``count`` new threads. The caller must not depend on any of them."""
    with suppress(RuntimeError):  # The process may be out of threads, or exiting.
        for _ in range(count):
            # Unlike `Thread.start`, this does not wait until the new thread is running.
            _thread.start_new_thread(work, ())


class OnDemand:
    """A background thread that exists only while there is work for it.

    At most one thread works at a time. Nothing here waits for a lock, so signal handlers,
    finalizers and the child of a fork may use this class.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._locks_by_process: dict[tuple[int, int], threading.Lock] = {}  # by process
        self._thread: threading.Thread | None = None  # the one that worked last

    def _worker_lock(self) -> threading.Lock:
        return self._locks_by_process.setdefault(process(), threading.Lock())

    @property
    def is_running(self) -> bool:
        return self._worker_lock().locked()

    @property
    def is_here(self) -> bool:
        """Whether the caller runs in the background thread itself, as a finalizer may."""
        return self._thread is threading.current_thread()

    def start(self, has_work: Callable[[], bool], work: Callable[[], None]) -> None:
        """Ensure that a thread calls ``work`` while ``has_work()``. Call this after adding work.

        Raises:
            RuntimeError: No thread can be started.
        """
        if not self.is_running:
            new_thread(self._name, self._run, has_work, work).start()

    def join(self, seconds: float) -> None:
        if self._thread is not None and not self.is_here:
            self._thread.join(seconds)

    def _run(self, has_work: Callable[[], bool], work: Callable[[], None]) -> None:
        """Call ``work`` until there is none left, unless another thread is already doing it."""
        # `has_work` is checked again after the lock is released. Otherwise:
        # 1. `work` finds nothing left to do, and is about to return.
        # 2. A caller adds work. It sees that the lock is held, and starts no thread.
        # 3. This thread releases the lock and ends. Nobody does that work.
        lock = self._worker_lock()
        while has_work() and lock.acquire(blocking=False):
            try:
                self._thread = threading.current_thread()
                work()
            finally:
                lock.release()
