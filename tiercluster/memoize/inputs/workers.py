"""Detects worker processes, whose imports and reads a cached function cannot observe.

A worker that a run starts has the code and variables that the key describes. One that was already
running may have older ones, depending on how it was started:

- A forked worker has a copy of the program from the moment of the fork. That copy is known to be
  current only if a run with the same code and variables has forked it.
- Any other worker imports the user's modules itself, so it is current while their files are.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable
from functools import lru_cache
from itertools import count
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from tiercluster.common.clock import IMPORTED_AT_NS
from tiercluster.values.classes import MAX_CLASSES, derives_from

from .files import status_of

# These libraries run the user's code on other machines.
REMOTE_EXECUTORS: Final = frozenset(("distributed", "ray", "pyspark"))

_POOL_CLASSES = ("concurrent.futures._base:Executor", "multiprocessing.pool:Pool")
# `itertools.count` shows its next number only in its repr.
_UNUSED_COUNTER = repr(count(1))


class _Start(NamedTuple):
    """What is known about the start of a worker.

    Attributes:
        earliest_ns: A Unix time before it.
        code_digests: The hashes of the code and variables of the run that started the worker.
    """

    earliest_ns: int = IMPORTED_AT_NS
    code_digests: frozenset[bytes] = frozenset()


_starts = WeakKeyDictionary[Any, _Start]()  # by process


class WorkerDetector:
    """Compares the worker processes before and after one run. Create it right before the run.

    It sees the workers of `multiprocessing`, on which `concurrent.futures`, joblib and PyTorch
    build.
    """

    def __init__(self) -> None:
        self._earlier_workers = live_workers()
        self._counter_at_start = _read_process_counter()

    def have_workers_existed(self) -> bool:
        # A pool that was closed again shows only in the counter that numbers processes.
        return bool(self._earlier_workers) or _read_process_counter() != self._counter_at_start

    def remember_new_workers(self, began_ns: int, code_digests: Iterable[bytes]) -> None:
        """Note for later runs which code and variables the workers that this run started have."""
        start = _Start(began_ns, frozenset(code_digests))
        for worker in live_workers() - self._earlier_workers:
            _starts.setdefault(worker, start)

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
            if _is_forked(worker) and not start.code_digests.issuperset(code_digests):
                return True
        return False


def live_workers() -> set[Any]:
    """Return the running child processes that `multiprocessing` knows."""
    process_module = sys.modules.get("multiprocessing.process")
    return set() if process_module is None else set(process_module.active_children())


def has_initializer(value: Any) -> bool:
    """Return whether a value is a pool that runs a function at the start of each worker."""
    cls: type = type(value)
    return _is_pool_class(cls) and vars(value).get("_initializer") is not None


@lru_cache(MAX_CLASSES)  # Each item of a batch is asked about.
def _is_pool_class(cls: type) -> bool:
    return any(derives_from(cls, name) for name in _POOL_CLASSES)


def _is_forked(worker: Any) -> bool:
    return getattr(worker._popen, "method", "fork") == "fork"


def _read_process_counter() -> str:
    process_module = sys.modules.get("multiprocessing.process")
    if process_module is None:
        return _UNUSED_COUNTER
    return repr(vars(process_module).get("_process_counter"))
