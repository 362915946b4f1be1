"""The system clock that keeps counting during sleep, and the id of the boot that it counts from."""

from __future__ import annotations

import ctypes
import sys
import time
from functools import partial
from pathlib import Path

if sys.platform == "win32":
    read_uptime = partial(time.perf_counter)  # it includes sleep, and is the same in all processes
    read_unix_time = partial(time.time)
else:
    # Where CLOCK_BOOTTIME does not exist (macOS), CLOCK_MONOTONIC includes sleep.
    read_uptime = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    read_unix_time = partial(time.clock_gettime, time.CLOCK_REALTIME)


def boot_id() -> str:
    """Return an id of this boot of the machine, or "" if the system has none.

    Readings of `read_uptime` are comparable only within one boot.
    """
    if sys.platform == "darwin":
        return _system_text(b"kern.bootsessionuuid")
    if sys.platform == "win32":
        return ""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def _system_text(name: bytes) -> str:
    """Return a short value of sysctl(3), or an empty text."""
    read = getattr(ctypes.CDLL(None), "sysctlbyname", None)
    text = ctypes.create_string_buffer(64)
    size = ctypes.c_size_t(len(text))
    if read is None or read(name, text, ctypes.byref(size), None, ctypes.c_size_t(0)):
        return ""
    return text.value.decode()
