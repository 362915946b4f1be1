"""Whether a thread has waited for something, or was only kept from the processor."""

from __future__ import annotations

import itertools
import sys
import threading
from contextlib import suppress
from io import FileIO  # by name, like the clocks: a user's test may mock `open` or `time`
from time import process_time, thread_time
from typing import NamedTuple

if sys.platform != "win32":
    import resource
    from time import clock_gettime

_readings = itertools.count()


def wait_count() -> int:
    """Return a number that rises when this thread blocks. On macOS, it rises at each reading."""
    if sys.platform == "linux":
        return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    return next(_readings)


class Delays(NamedTuple):
    """Readings of what can hold this thread up within its machine.

    Attributes:
        queued_s: How long the thread was ready to run, but had no processor.
        rivals_s: The processor time of each other Python thread, by its id.
        rest_s: The processor time of native libraries' threads, and of threads that have ended.
    """

    queued_s: float
    rivals_s: dict[int, float]
    rest_s: float


def read_delays() -> Delays:
    """Return the scheduler's figures for this thread and the others; zeros except on Linux."""
    if sys.platform != "linux":
        return Delays(0.0, {}, 0.0)
    queued_s = 0.0
    with suppress(OSError), FileIO("/proc/thread-self/schedstat") as file:
        queued_s = int(file.readall().split()[1]) / 1e9
    python_s = {}
    for thread_id in filter(None, (thread.native_id for thread in threading.enumerate())):
        # The kernel's id of a thread's clock. `pthread_getcpuclockid` may crash if it has ended.
        with suppress(OSError):
            python_s[thread_id] = clock_gettime(~thread_id << 3 | 6)
    python_s.pop(threading.get_native_id(), None)
    python_total_s = thread_time() + sum(python_s.values())
    return Delays(queued_s, python_s, process_time() - python_total_s)
