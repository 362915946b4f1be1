"""Detects *workers*: other processes and interpreters, whose imports and reads we cannot observe.

Whether a worker has the code and variables that a key describes depends on how it was started:

- A forked worker has a copy of the program from the moment of the fork. That copy is known to be
  current only if a run with the same code and variables has forked it.
- Any other worker imports the user's modules itself, so their files are inputs (`worker_inputs`).
- A fork server hands the modules and the environment from its own start on to each new worker.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from tiercluster.common.clock import IMPORTED_AT_NS
from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.platforms.portable import system
from tiercluster.platforms.processes import environment_of
from tiercluster.values.classes import MAX_CLASSES, derives_from

from .files import status_of

# These libraries run the user's code on other machines.
REMOTE_EXECUTORS: Final = frozenset(("distributed", "ray", "pyspark"))
MAX_INTERPRETERS: Final = 1024  # whose start is remembered

_POOL_CLASSES = ("concurrent.futures._base:Executor", "multiprocessing.pool:Pool")


class _Start(NamedTuple):
    """What is known about the start of a worker.

    Attributes:
        earliest_ns: A Unix time before it.
        code_digests: The hashes of the code and variables of the run that started the worker.
        environment: The environment variables at the end of that run.
    """

    earliest_ns: int = IMPORTED_AT_NS
    code_digests: frozenset[bytes] = frozenset()
    environment: Mapping[str, str] | None = None


class ForkServer(NamedTuple):
    """The process from which `multiprocessing` forks its workers by default on Linux.

    Attributes:
        earliest_ns: A Unix time before its start.
        source_files: The files of the user's modules that it may have imported.
    """

    pid: int
    earliest_ns: int
    source_files: frozenset[str]


class _History:
    """What this process has done to start workers.

    Attributes:
        forks: How often it has forked.
        latest_importing_run_ns: The start of the latest run that started a worker without a fork.
        fork_server: The latest fork server that a run has noticed.
    """

    forks = 0
    latest_importing_run_ns = 0
    fork_server: ForkServer | None = None


class _Interpreter:
    """Stands for another interpreter in this process."""


_history = _History()
_starts = WeakKeyDictionary[Any, _Start]()  # by worker


class WorkerDetector:
    """Compares the workers before and after one run. Create it right before the run.

    It sees subinterpreters, and the workers of `multiprocessing`, on which `concurrent.futures`,
    joblib and PyTorch build.
    """

    def __init__(self) -> None:
        self._earlier_workers = live_workers()
        self._earlier_fork_server = _fork_server_pid()
        self._processes_at_start = _count_processes()
        self._forks_at_start = _history.forks

    def have_workers_existed(self) -> bool:
        # A pool that was closed again shows only in the counter that numbers processes.
        return bool(self._earlier_workers) or _count_processes() != self._processes_at_start

    def remember_new_workers(self, began_ns: int, code_digests: Iterable[bytes]) -> None:
        """Note which code and variables the workers that this run started have."""
        digests = frozenset(code_digests)
        for worker in live_workers() - self._earlier_workers:
            _starts.setdefault(worker, _Start(began_ns, digests, dict(os.environ)))

        new_processes = _count_processes() - self._processes_at_start
        if new_processes > _history.forks - self._forks_at_start:
            note_importing_worker(began_ns)

        pid = _fork_server_pid()
        if pid is None:
            _history.fork_server = None
        elif _history.fork_server is None or _history.fork_server.pid != pid:
            earliest_ns = IMPORTED_AT_NS if pid == self._earlier_fork_server else began_ns
            imports_script = "__file__" in globals_in(sys.modules.get("__main__"))
            source_files = frozenset(user_modules_by_file() if imports_script else ())
            _history.fork_server = ForkServer(pid, earliest_ns, source_files)

    def may_be_outdated(
        self, workers: Iterable[Any], code_digests: Collection[bytes], paths: Iterable[str]
    ) -> bool:
        """Return whether any of some workers may have other code or variables than the run.

        Args:
            workers: The processes to which the run has sent work.
            code_digests: The hashes of the run's code and variables.
            paths: The files that a worker reads once, and then keeps in memory.
        """
        statuses = filter(None, map(status_of, paths))
        last_edit_ns = max((status.st_ctime_ns for status in statuses), default=0)

        for worker in self._earlier_workers.intersection(workers):
            start = _starts.get(worker, _Start())
            if last_edit_ns > start.earliest_ns:
                return True
            if is_forked(worker) and not start.code_digests.issuperset(code_digests):
                return True
        return False


def note_importing_worker(run_began_ns: int) -> None:
    """Note that a run has started a worker which imports the user's modules itself."""
    _history.latest_importing_run_ns = max(_history.latest_importing_run_ns, run_began_ns)


def has_started_importing_worker(run_began_ns: int) -> bool:
    """Return whether a run, or a later one such as a nested call, has started such a worker."""
    return _history.latest_importing_run_ns >= run_began_ns


def current_fork_server() -> ForkServer | None:
    return _history.fork_server


def read_older_environment(worker: Any, run_began_ns: int) -> Mapping[str, str] | None:
    """Return the environment of a worker that is older than a run; None if that is unknown."""
    start = _starts.get(worker, _Start())
    if start.earliest_ns >= run_began_ns or isinstance(worker, _Interpreter):
        return None
    return start.environment if is_forked(worker) else environment_of(worker.pid)


def user_modules_by_file() -> dict[str, Mapping[str, Any]]:
    """Return the globals of each loaded module of the user's that has a file."""
    modules: dict[str, Mapping[str, Any]] = {}
    for module in sys.modules.copy().values():
        file = globals_in(module).get("__file__")
        if isinstance(file, str) and is_user_code(module):
            modules[file] = globals_in(module)
    return modules


def live_workers() -> set[Any]:
    """Return the running child processes that `multiprocessing` knows, and other interpreters."""
    process_module = sys.modules.get("multiprocessing.process")
    processes = () if process_module is None else process_module.active_children()
    return {*processes, *live_interpreters()}


def live_interpreters() -> list[Any]:
    interpreters = sys.modules.get("_interpreters")
    if interpreters is None:
        return []
    own_id, _ = interpreters.get_current()
    return [_interpreter(number) for number, _ in interpreters.list_all() if number > own_id]


@lru_cache(MAX_INTERPRETERS)
def _interpreter(number: int) -> _Interpreter:
    return _Interpreter()


def has_initializer(value: Any) -> bool:
    """Return whether a value is a pool that runs a function at the start of each worker."""
    cls: type = type(value)
    return _is_pool_class(cls) and vars(value).get("_initializer") is not None


@lru_cache(MAX_CLASSES)  # Each item of a batch is asked about.
def _is_pool_class(cls: type) -> bool:
    return any(derives_from(cls, name) for name in _POOL_CLASSES)


def is_forked(worker: Any) -> bool:
    """Return whether a worker is a copy of this process, which a fork server's worker is not."""
    if isinstance(worker, _Interpreter):
        return False
    return getattr(worker._popen, "method", "fork") == "fork"


def _fork_server_pid() -> int | None:
    server = getattr(sys.modules.get("multiprocessing.forkserver"), "_forkserver", None)
    return None if server is None else server._forkserver_pid


def _count_processes() -> int:
    """Return how many processes `multiprocessing` has created here."""
    process_module = sys.modules.get("multiprocessing.process")
    if process_module is None:
        return 0
    # `itertools.count` shows its next number only in its repr.
    counter = repr(vars(process_module).get("_process_counter", 1))
    return int(counter.strip("count()")) - 1


def _count_fork() -> None:
    _history.forks += 1


system.register_at_fork(after_in_parent=_count_fork)
