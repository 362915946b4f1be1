"""Whether a thread has waited for something, or was only kept from the processor."""

from __future__ import annotations

import itertools
import resource
import sys

_readings = itertools.count()


def wait_count() -> int:
    """Return a number that rises when this thread blocks. On macOS, it rises at each reading."""
    if sys.platform == "linux":
        return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    return next(_readings)
