"""Which of the system's clocks counts the machine's sleep, and since when it runs."""

from __future__ import annotations

import time
from pathlib import Path

# Where CLOCK_BOOTTIME does not exist (macOS), CLOCK_MONOTONIC includes sleep.
CLOCK_WITH_SLEEP: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def boot_id() -> str:
    """A name for this boot of the machine, and so for the origin of that clock. Empty where the
    system has none (macOS)."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
