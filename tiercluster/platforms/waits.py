"""Tells whether a thread has blocked on something, or was only waiting for a processor."""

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

_THREAD_CPU_CLOCK = 6  # Linux's CPUCLOCK_PERTHREAD_MASK | CPUCLOCK_SCHED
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
    """Measure how long this thread has waited for a processor, and what other threads have used.

    All figures are zero except on Linux.
    """
    if sys.platform != "linux":
        return Delays(queued_s=0.0, rivals_s={}, rest_s=0.0)

    queued_s = 0.0
    with suppress(OSError), FileIO("/proc/thread-self/schedstat") as file:
        _running_ns, queued_ns, *_ = file.readall().split()
        queued_s = int(queued_ns) / 1e9

    cpu_s_by_thread = {}
    for thread in threading.enumerate():
        thread_id = thread.native_id
        if thread_id:
            # Compute the id of the thread's CPU clock as the kernel does. The usual way,
            # `pthread_getcpuclockid`, may crash if the thread has ended.
            clock_id = (~thread_id << 3) | _THREAD_CPU_CLOCK
            with suppress(OSError):
                cpu_s_by_thread[thread_id] = clock_gettime(clock_id)
    cpu_s_by_thread.pop(threading.get_native_id(), None)

    python_threads_s = thread_time() + sum(cpu_s_by_thread.values())
    return Delays(queued_s, rivals_s=cpu_s_by_thread, rest_s=process_time() - python_threads_s)
