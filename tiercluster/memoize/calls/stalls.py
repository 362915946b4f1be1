"""Detects that a running call may be blocked by the very callers that are waiting for it.

A caller may hold a lock that the function needs, or occupy the thread pool or the event loop on
which the function runs. Python does not tell who holds what, but it shows where a thread stands.
"""

from __future__ import annotations

import dis
import sys
import threading
from types import FrameType
from typing import Any, Final

from tiercluster.common.clock import monotonic
from tiercluster.memoize.inputs.active_watches import has_busy_threads
from tiercluster.memoize.inputs.watching import Watch

MAX_BLOCKED_S: Final = 2.0
_CALL_INSTRUCTIONS = 6  # from loading ``acquire`` to calling it, with up to two arguments


class StallDetector:
    """Observes the thread that creates it, which is about to run a function.

    Attributes:
        watch: The record of the run, which knows the threads that work for it.
    """

    def __init__(self) -> None:
        asyncio = sys.modules.get("asyncio")
        self._loop: Any = asyncio._get_running_loop() if asyncio else None
        self._thread_id = threading.get_ident()
        self._place: tuple[int, int] | None = None
        self._blocked_since = 0.0
        self.watch: Watch | None = None

    def has_stalled(self) -> bool:
        """Return whether the run has for a while been waiting for a thread that is not its own."""
        place = self._find_blocked_place()
        if place is None or place != self._place:
            self._place = place
            self._blocked_since = monotonic()
        return monotonic() - self._blocked_since > MAX_BLOCKED_S

    def _find_blocked_place(self) -> tuple[int, int] | None:
        """Identify the frame and instruction at which the run is blocked, if it is."""
        if self._loop is not None and not self._loop.is_running():
            return id(self._loop), 0

        frame = sys._current_frames().get(self._thread_id)
        if frame is None or not _waits_for_thread(frame):
            return None
        if self.watch is not None and has_busy_threads(self.watch):
            return None
        return id(frame), frame.f_lasti


def _waits_for_thread(frame: FrameType) -> bool:
    """Return whether a thread's innermost frame waits for a lock, a queue, a future or the like."""
    if frame.f_globals.get("__name__") == "threading":
        return True

    # A lock is written in C, so the frame stands at a ``with`` statement or a call of ``acquire``.
    executed = [op for op in dis.get_instructions(frame.f_code) if op.offset <= frame.f_lasti]
    opnames = [op.opname for op in executed]
    is_entering_with = opnames[-2:] == ["LOAD_SPECIAL", "CALL"]
    return is_entering_with or any(op.argval == "acquire" for op in executed[-_CALL_INSTRUCTIONS:])
