"""Counts what a process has open. Workers import this, so it imports nothing of the harness."""

from __future__ import annotations

import os
import threading
import time

ON_DEMAND = ("tiercluster-hits", "tiercluster-locks")


def usage() -> dict[str, int]:
    """Once the threads that run on demand have ended. The least of several looks, because the
    frameworks open files for a moment to monitor their workers."""
    for thread in threading.enumerate():
        if thread.name in ON_DEMAND:
            thread.join(60)
    descriptors, threads = [], []
    for _ in range(20):
        descriptors.append(len(os.listdir("/proc/self/fd")))
        threads.append(len(os.listdir("/proc/self/task")))
        time.sleep(0.1)
    return {"pid": os.getpid(), "descriptors": min(descriptors), "threads": min(threads)}
