"""Detects worker processes, whose imports and reads a cached function cannot observe."""

from __future__ import annotations

import sys
from itertools import count
from typing import Final

# These libraries run the user's code on other machines.
REMOTE_EXECUTORS: Final = frozenset(("distributed", "ray", "pyspark"))

# `itertools.count` shows its next number only in its repr.
_UNUSED_COUNTER = repr(count(1))


class WorkerDetector:
    """Detects whether any worker process has existed since this object was created.

    It sees the workers of `multiprocessing`, on which `concurrent.futures`, joblib and PyTorch
    build.
    """

    def __init__(self) -> None:
        self._had_workers_at_start = _has_live_workers()
        self._counter_at_start = _read_process_counter()

    def have_workers_existed(self) -> bool:
        # A pool that was closed again shows only in the counter that numbers processes.
        return self._had_workers_at_start or _read_process_counter() != self._counter_at_start


def _has_live_workers() -> bool:
    process_module = sys.modules.get("multiprocessing.process")
    return process_module is not None and bool(process_module.active_children())


def _read_process_counter() -> str:
    process_module = sys.modules.get("multiprocessing.process")
    if process_module is None:
        return _UNUSED_COUNTER
    return repr(vars(process_module).get("_process_counter"))
