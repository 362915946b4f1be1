"""Runs the calls of any number of threads on one session, in a background thread."""

from __future__ import annotations

import math
import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from tiercluster.common.clock import monotonic
from tiercluster.common.threads import OnDemand
from tiercluster.errors import (
    DeadlineExceeded,
    ErrorCause,
    TierclusterError,
    Unavailable,
    with_cause,
)
from tiercluster.operations.operations import Operation
from tiercluster.platforms.polling import pollable_pipe

from .attempt import Attempt
from .session import Session

if TYPE_CHECKING:
    from .pool import Pool

IDLE_S = 5.0  # after this long without a call, the shared session and its thread end
LATE_S = 1.0  # how long past its deadline a caller waits for that thread
_PIPE_READ_BYTES = 65536


class SharedSession:
    """A background thread with one set of connections, for calls that find the pool exhausted.

    Connections are bounded this way, and yet no call waits for another: a queue for the pool's
    sessions would make calls to healthy nodes wait behind those to a node that hangs. It belongs to
    one process. Its inbox holds at most one call of each thread or task.
    """

    def __init__(self, pool: Pool) -> None:
        """Create the wake-up pipe, raising Unavailable if no file descriptors are left."""
        try:
            self._wake_reader, self._wake_writer = pollable_pipe()
        except OSError as error:
            raise Unavailable(f"cannot open a connection: {error}") from error
        for pipe_end in (self._wake_reader, self._wake_writer):
            weakref.finalize(self, pipe_end.close).atexit = False

        self._pool = weakref.ref(pool)  # weak, because the pool owns this object
        self._inbox: deque[SharedCall] = deque()
        self._waiting: dict[Attempt, SharedCall] = {}
        self.thread = OnDemand("tiercluster-calls")

    # --- in the threads of callers --------------------------------------------------------------

    def call(self, operation: Operation, timeout: float) -> None:
        """Have the background thread run the operation, wait for it, and raise its error if any."""
        # The lock serves as an event: the background thread releases it when the call is done.
        done = threading.Lock()
        done.acquire()
        call_error: TierclusterError | None = None

        def finish(error: TierclusterError | None) -> None:
            nonlocal call_error
            call_error = error
            done.release()

        call = SharedCall(operation, finish)
        try:
            self.submit(call, timeout)
            # Wait in a loop, because the background thread may extend the deadline.
            while not done.acquire(timeout=max(operation.until - monotonic(), 0.0) + LATE_S):
                if monotonic() >= operation.until:
                    text = "no response in time: the client's background thread did not run"
                    raise with_cause(DeadlineExceeded(text), ErrorCause.NO_RESPONSE)
        except BaseException:
            self.withdraw(call)
            raise

        if call_error is not None:
            raise call_error

    def submit(self, call: SharedCall, timeout: float) -> None:
        """Queue a call for the background thread, and start that thread if it is not running."""
        call.operation.until = min(call.operation.until, monotonic() + timeout)
        pool = self._pool()
        assert pool is not None

        self._inbox.append(call)
        try:
            self.thread.start(lambda: bool(self._inbox), lambda: self._serve(pool))
        except RuntimeError as error:
            raise Unavailable(f"cannot open a connection: {error}") from error
        self._wake()

    def withdraw(self, call: SharedCall) -> None:
        """Cancel a call whose caller has stopped waiting, so that nothing more is sent for it."""
        call.is_withdrawn = True
        with suppress(ValueError):
            self._inbox.remove(call)
            return

        # The thread has already taken the call. Queue it again, so that the thread cancels it.
        self._inbox.append(call)
        self._wake()

    def close(self) -> None:
        """Wait briefly for the thread, which ends with its last call once the pool is closed."""
        self._wake()
        self.thread.join(LATE_S)

    def _wake(self) -> None:
        self._wake_writer.write(b"!")  # if the pipe is full, the thread has been woken often enough

    # --- in its own thread ----------------------------------------------------------------------

    def _serve(self, pool: Pool) -> None:
        """Run the background thread: open a session, carry out calls until idle, and close it."""
        try:
            session = pool.open()
        except Unavailable as error:
            while call := self._pop_call():
                call.finish(error)
            return

        session.keeps_finished = True
        try:
            self._run_until_idle(pool, session)
        finally:
            # Calls are still waiting only if the loop has raised.
            for attempt in list(self._waiting):
                attempt.fail(Unavailable("the client's background thread failed"))
                self._finish_call(session, attempt)
            pool.discard(session)

    def _run_until_idle(self, pool: Pool, session: Session) -> None:
        """Carry out calls until none is left and the pool is closed or has long been idle."""
        last_used_at = 0.0
        while True:
            self._wake_reader.read(_PIPE_READ_BYTES)  # Clear the wake-up signals.
            now = monotonic()
            if self._inbox or self._waiting:
                last_used_at = now

            self._run_iteration(session, now)

            is_idle_too_long = now >= last_used_at + IDLE_S
            if not self._waiting and (pool.is_closed or is_idle_too_long):
                return
            session.wait(math.inf, self._wake_reader.fileno())

    def _run_iteration(self, session: Session, now: float) -> None:
        """Begin the queued calls, send and receive, and report the calls that have finished."""
        while call := self._pop_call():
            self._begin_or_cancel(session, call, now)
        session.pump_or_fail(now)
        for attempt in session.pop_finished():
            self._finish_call(session, attempt)

    def _pop_call(self) -> SharedCall | None:
        try:
            return self._inbox.popleft()
        except IndexError:
            return None

    def _begin_or_cancel(self, session: Session, call: SharedCall, now: float) -> None:
        """Begin a call from the inbox, or end it if it was withdrawn or is already done."""
        if call.attempt is None and not call.is_withdrawn:
            call.attempt = session.begin(call.operation, now, call.operation.until, pumps=False)
            self._waiting[call.attempt] = call
        if call.attempt is not None and (call.is_withdrawn or call.attempt.is_done):
            self._finish_call(session, call.attempt)

    def _finish_call(self, session: Session, attempt: Attempt) -> None:
        """End a call and report the result to its caller, unless that has been done already."""
        call = self._waiting.pop(attempt, None)
        if call is not None:
            session.end(attempt)
            call.finish(attempt.error)


class SharedCall:
    """A call that is submitted to a `SharedSession`.

    Attributes:
        finish: Called in the session's thread, with the operation's error or None.
    """

    __slots__ = ("attempt", "finish", "is_withdrawn", "operation")

    def __init__(
        self, operation: Operation, finish: Callable[[TierclusterError | None], object]
    ) -> None:
        self.operation = operation
        self.finish = finish
        self.attempt: Attempt | None = None
        self.is_withdrawn = False
