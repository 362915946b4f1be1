"""Counts what a process has open. Workers import this, so it imports nothing of the harness."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

ON_DEMAND = ("tiercluster-hits", "tiercluster-locks")
GRPC_POOL = "event_engine"  # threads of Ray's own connections; gRPC adds some on a busy machine


def usage() -> dict[str, int]:
    """Once the threads that run on demand have ended. The least of several looks, because the
    frameworks open files for a moment to monitor their workers."""
    for thread in threading.enumerate():
        if thread.name in ON_DEMAND:
            thread.join(60)
    descriptors, threads = [], []
    for _ in range(20):
        descriptors.append(len(os.listdir("/proc/self/fd")))
        threads.append(sum(name != GRPC_POOL for name in _thread_names()))
        time.sleep(0.1)
    return {"pid": os.getpid(), "descriptors": min(descriptors), "threads": min(threads)}


def _thread_names() -> Iterator[str]:
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # it has just ended
            yield (task / "comm").read_text().strip()
