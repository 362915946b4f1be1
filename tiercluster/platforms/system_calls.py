"""Finds out whether a filter of system calls, such as systemd's, would kill this process."""

from __future__ import annotations

import subprocess
import sys
from functools import cache

TIMEOUT_S = 5.0

# The first call is prctl(PR_SET_DUMPABLE, 0), so that a killed child leaves no core dump.
_CALL_MINCORE = "import ctypes; c = ctypes.CDLL(None); c.prctl(4, 0, 0, 0, 0); c.mincore(0, 0, 0)"


@cache
def allows_mincore(python: str) -> bool:
    """Return whether this process survives mincore(2), which ``@system-service`` forbids.

    A process can neither read its filter nor catch the signal, so a child makes the call first.
    ``python`` is the path of its interpreter.
    """
    if sys.platform != "linux":
        return True
    try:
        command = [python, "-I", "-S", "-c", _CALL_MINCORE]
        subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT_S)
    except OSError, subprocess.SubprocessError:
        return False
    return True
