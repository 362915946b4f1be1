"""One session for all calls that find no session of their own, pumped by a thread.

Connections are bounded this way, and yet no call waits for another: a queue for the pool's sessions
would make calls to healthy nodes wait behind those to a node that hangs.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from tiercluster.cluster.errors import DeadlineExceeded, TierclusterError, Unavailable

from .attempt import Attempt
from .fast_path import QuickSession
from .on_demand import OnDemand
from .operation import Operation
from .waiting import EVENTS_LOST_S, wait_for

IDLE_S = 5.0  # without a call: the thread ends, and closes its session
LATE_S = 1.0  # after its deadline a caller stops waiting for the thread


class Sessions(Protocol):
    """The pool."""

    is_closed: bool

    def open(self) -> QuickSession: ...
    def discard(self, session: QuickSession) -> None: ...


class SharedCall:
    """``finish`` is called in the session's thread, with the error of the operation or None."""

    __slots__ = ("attempt", "finish", "is_withdrawn", "operation")

    def __init__(
        self, operation: Operation, finish: Callable[[TierclusterError | None], object]
    ) -> None:
        self.operation, self.finish = operation, finish
        self.attempt: Attempt | None = None
        self.is_withdrawn = False


class SharedSession:
    """Belongs to one process. Its inbox holds at most one call of each thread or task."""

    def __init__(self, pool: Sessions) -> None:
        """Unavailable if the process has run out of file descriptors."""
        try:
            self._woken, self._waker = os.pipe()
        except OSError as error:
            raise Unavailable(f"no connection can be made: {error}") from error
        for descriptor in (self._woken, self._waker):
            weakref.finalize(self, os.close, descriptor).atexit = False
            os.set_blocking(descriptor, False)
        self._pool = weakref.ref(pool)  # it owns us
        self._inbox: deque[SharedCall] = deque()
        self._waiting: dict[Attempt, SharedCall] = {}
        self.thread = OnDemand("tiercluster-calls")

    # --- in the threads of callers --------------------------------------------------------------

    def call(self, operation: Operation, timeout: float) -> None:
        """Run the operation within ``timeout`` seconds; raises its error, if any."""
        done = threading.Lock()
        done.acquire()
        errors: list[TierclusterError | None] = []

        def finish(error: TierclusterError | None) -> None:
            errors.append(error)
            done.release()

        call = SharedCall(operation, finish)
        try:
            self.submit(call, timeout)
            if not done.acquire(timeout=max(operation.until - time.monotonic(), 0.0) + LATE_S):
                raise DeadlineExceeded("no answer in time: the client's own thread did not run")
        except BaseException:
            self.withdraw(call)
            raise
        if errors[0] is not None:
            raise errors[0]

    def submit(self, call: SharedCall, timeout: float) -> None:
        call.operation.until = min(call.operation.until, time.monotonic() + timeout)
        pool = self._pool()
        assert pool is not None
        self._inbox.append(call)
        try:
            self.thread.start(lambda: bool(self._inbox), lambda: self._serve(pool))
        except RuntimeError as error:
            raise Unavailable(f"no connection can be made: {error}") from error
        self._wake()

    def withdraw(self, call: SharedCall) -> None:
        """The caller has stopped waiting: nothing more is sent for it."""
        call.is_withdrawn = True
        with suppress(ValueError):  # the thread has taken it
            self._inbox.remove(call)
            return
        self._inbox.append(call)
        self._wake()

    def close(self) -> None:
        """The pool is closed: the thread ends with its last call."""
        self._wake()
        self.thread.join(LATE_S)

    def _wake(self) -> None:
        with suppress(BlockingIOError):  # it has been woken often enough
            os.write(self._waker, b"!")

    # --- in its own thread ----------------------------------------------------------------------

    def _serve(self, pool: Sessions) -> None:
        try:
            session = pool.open()
        except Unavailable as error:
            while call := self._next():
                call.finish(error)
            return
        session.keeps_finished = True
        try:
            self._follow(pool, session)
        finally:
            for attempt in list(self._waiting):  # none, unless this thread has failed
                attempt.fail(Unavailable("the client's own thread has failed"))
                self._end(session, attempt)
            pool.discard(session)

    def _follow(self, pool: Sessions, session: QuickSession) -> None:
        used_at = 0.0
        while True:
            with suppress(BlockingIOError):
                os.read(self._woken, 65536)
            now = time.monotonic()
            used_at = now if self._inbox or self._waiting else used_at
            self._turn(session, now)
            if not self._waiting and (pool.is_closed or now >= used_at + IDLE_S):
                return
            seconds = min(session.wake_at() - time.monotonic(), EVENTS_LOST_S)
            wait_for(session.links(), seconds, self._woken)

    def _turn(self, session: QuickSession, now: float) -> None:
        while call := self._next():
            self._take(session, call, now)
        session.pump_or_fail(now)
        finished, session.finished = session.finished, []
        for attempt in finished:
            self._end(session, attempt)

    def _next(self) -> SharedCall | None:
        try:
            return self._inbox.popleft()
        except IndexError:
            return None

    def _take(self, session: QuickSession, call: SharedCall, now: float) -> None:
        if call.attempt is None and not call.is_withdrawn:
            call.attempt = session.begin(call.operation, now, call.operation.until, pumps=False)
            self._waiting[call.attempt] = call
        if call.attempt is not None and (call.is_withdrawn or call.attempt.is_done):
            self._end(session, call.attempt)

    def _end(self, session: QuickSession, attempt: Attempt) -> None:
        call = self._waiting.pop(attempt, None)
        if call is not None:
            session.end(attempt)
            call.finish(attempt.error)
