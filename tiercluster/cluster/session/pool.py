"""Lends the sessions of a blocking client to its threads, one for each concurrent call.

`Pool.call` takes an idle `Session`, runs the call on it, and gives it back. Calls that find the
pool exhausted go to its `SharedSession`, which runs any number of them in a background thread.
"""

from __future__ import annotations

import math
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import cast

from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.sockets import Context, close_all, new_context, share
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.protocol.speeds import Speeds
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import OnDemand, fork_lock, process
from tiercluster.errors import (
    DeadlineExceeded,
    ErrorCause,
    TierclusterError,
    Unavailable,
    with_cause,
)
from tiercluster.operations.interface import ClientClosed, Counts
from tiercluster.operations.operations import Operation
from tiercluster.platforms.polling import pollable_pipe

from .attempt import Attempt
from .outages import Outages
from .session import InFlight, Session

MAX_SESSIONS = 10  # per pool; each session takes five file descriptors per node
IDLE_S = 5.0  # after this long without a call, the shared session and its thread end
LATE_S = 1.0  # how long past its deadline a caller waits for that thread
_PIPE_READ_BYTES = 65536


class Pool:
    """The sessions of one blocking client, one for each concurrent call.

    Each session is used by one thread at a time. Calls beyond MAX_SESSIONS share one more.

    A thread takes the idle session that was used last, and gives it back. Nothing here can
    deadlock: signal handlers and finalizers may call the client while their thread is in this code.
    An exception may end a call anywhere; a session that is not given back is closed with its last
    reference. After a fork the child leaves everything it inherited alone and starts with nothing.

    Attributes:
        router: The map that new sessions begin with, because the seeds may be gone by then.
        speeds: The client's record of how fast the members deliver large values.
    """

    def __init__(
        self,
        seeds: Iterable[str],
        keys: CurveKeys | None,
        router: Router | None = None,
        speeds: Speeds | None = None,
    ) -> None:
        self.router = router
        self.speeds = speeds or Speeds()
        self.seeds = seeds
        self.keys = keys
        self.is_closed = False
        self._retired = Counts()

        self._state = _ProcessSessions()
        # After a fork this also holds the parent's state: the child must neither touch it nor let
        # it be collected.
        self._state_by_process = {self._state.process: self._state}

    def call(self, operation: Operation, timeout: float) -> None:
        """Carry out the operation within ``timeout`` seconds, and raise its error if it fails."""
        # An operation that has returned before its replies came (`in_flight`) keeps its session.
        session = self._acquire() if operation.in_flight is None else self._reclaim(operation)
        if isinstance(session, SharedSession):
            session.call(operation, timeout)
            return

        try:
            error = session.run(operation, timeout)
        except BaseException:  # The session was interrupted, so its state is unknown.
            self.discard(session)
            raise

        if operation.in_flight is None:
            self.release(session)
        if error is not None:
            raise error

    def _reclaim(self, operation: Operation) -> Session | SharedSession:
        """Return the session on which an operation has returned early.

        The child of a fork must leave that reply to its parent, and sends the request again.
        """
        in_flight = cast(InFlight, operation.in_flight)
        if in_flight.pid == os.getpid():
            return in_flight.session
        operation.in_flight = None
        return self._acquire()

    def _acquire(self) -> Session | SharedSession:
        """Return an idle session, or a new one, or the shared one if the pool is full.

        The caller must not release the shared session.

        Raises:
            ClientClosed: The pool is closed.
        """
        state = self._current_process_state()
        try:
            return state.idle.pop()
        except IndexError:
            pass

        if state.sockets.count < MAX_SESSIONS:
            session = self._create_session(state)
            # Check again, because other threads may have created sessions in the meantime.
            if state.sockets.count <= MAX_SESSIONS:
                return session
            self.discard(session)

        shared = self.shared()
        if shared.thread.is_here:  # The shared session's thread cannot wait for itself.
            return self._create_session(state)
        return shared

    def release(self, session: Session) -> None:
        """Return a session to the pool."""
        state = self._current_process_state()
        self.router = session.feed.router or self.router
        state.idle.append(session)
        if self.is_closed:
            self._close_idle(state)

    def _current_process_state(self) -> _ProcessSessions:
        """Return the sessions of this process. The child of a fork starts without any."""
        state = self._state
        # Hot path: compare only the process id, which is the first item of `process()`.
        if state.process[0] != os.getpid():
            state = self._state_by_process.setdefault(process(), _ProcessSessions())
            self._state = state
        return state

    def wait_for_map(self, version: int, until: float) -> Router | None:
        """Wait until a map newer than ``version`` or the time ``until``; return the newest map."""
        session = self.open()
        try:
            session.wait_for_map(version, until)
            return session.feed.router
        finally:
            self.release(session)

    def open(self) -> Session:
        """Take a session for extended use, even beyond MAX_SESSIONS.

        Raises:
            ClientClosed: The pool is closed.
        """
        state = self._current_process_state()
        try:
            return state.idle.pop()
        except IndexError:
            return self._create_session(state)

    def shared(self) -> SharedSession:
        """Return this process's shared session, creating it if needed.

        Raises:
            ClientClosed: The pool is closed.
        """
        if self.is_closed:
            raise ClientClosed("the client is closed")

        state = self._current_process_state()
        shared = state.shared.get("ours")
        if shared is None:
            # `setdefault` is atomic, so threads that race here all get the same session.
            shared = state.shared.setdefault("ours", SharedSession(self))
        return shared

    def _create_session(self, state: _ProcessSessions) -> Session:
        """Create a session, or raise ClientClosed if the pool is closed."""
        if self.is_closed:
            raise ClientClosed("the client is closed")

        session = state.sockets.create_session(self.seeds, self.keys, self.router, self.speeds)
        if self.is_closed:  # The pool was closed in the meantime.
            self.discard(session)
            raise ClientClosed("the client is closed")
        return session

    def discard(self, session: Session) -> None:
        """Close a session, whatever state it is in, and keep its statistics."""
        state = self._current_process_state()
        session.is_closed = True
        session.members.stop_forwarders()
        state.sockets.close(session.context)

        with fork_lock():
            self._retired = self._retired + session.counts
        if self.is_closed:
            state.sockets.end()

    def close(self) -> None:
        """Close all idle sessions. Sessions in use are closed when they are released."""
        self.is_closed = True
        state = self._state
        if state.process != process():
            return  # The sessions were inherited through a fork, and belong to the parent.

        self._close_idle(state)
        shared = state.shared.pop("ours", None)
        if shared is not None:
            shared.close()
        state.sockets.end()

    def sessions(self) -> list[Session]:
        return self._current_process_state().sockets.sessions()

    def counts(self) -> Counts:
        return counts_of(self.sessions(), self.retired)

    @property
    def retired(self) -> Counts:
        """The summed call statistics of all sessions that have been closed."""
        return self._retired

    def _close_idle(self, state: _ProcessSessions) -> None:
        """Close the sessions that no thread is using."""
        while True:
            try:
                session = state.idle.popleft()
            except IndexError:
                return
            self.discard(session)


def counts_of(sessions: list[Session], retired: Counts) -> Counts:
    """Add up the counters of a connection's open and closed sessions."""
    return replace(
        sum((session.counts for session in sessions), retired),
        connections=sum(len(session.members.links) for session in sessions),
        map_version=max((session.feed.version for session in sessions), default=0),
    )


class _ProcessSessions:
    """The sessions and the context of one process."""

    def __init__(self) -> None:
        self.process = process()
        self.idle: deque[Session] = deque()
        self.shared: dict[str, SharedSession] = {}  # at most one; a dict, as `setdefault` is atomic
        self.sockets = _ProcessSockets()
        # Runs when this object is collected, whether or not the client was closed.
        weakref.finalize(self, self.sockets.end, everything=True).atexit = False


class _ProcessSockets:
    """The ZeroMQ context of one process, and the sockets of each session in it.

    It refers to the sessions only weakly, because it outlives them.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._contexts: dict[str, Context] = {}  # at most one; a dict, as `setdefault` is atomic
        self._outages = Outages()
        self._sessions_by_handle: dict[Context, weakref.ref[Session]] = {}

    def create_session(
        self, seeds: Iterable[str], keys: CurveKeys | None, router: Router | None, speeds: Speeds
    ) -> Session:
        """Create a session that connects on first use, and is closed when garbage-collected."""
        context = self._contexts.get("ours")
        if context is None:
            candidate = new_context(has_many=True)
            context = self._contexts.setdefault("ours", candidate)
            if context is not candidate:  # Another thread has created a context first.
                candidate.term()

        # Each session has its own handle to the context, through which its sockets can be closed.
        handle = share(context)
        session = Session(handle, seeds, keys, router, outages=self._outages, speeds=speeds)
        weakref.finalize(session, self.close, handle).atexit = False
        self._sessions_by_handle[handle] = weakref.ref(session)
        return session

    def sessions(self) -> list[Session]:
        """Return the sessions that have been neither closed nor garbage-collected."""
        sessions = [session_ref() for session_ref in list(self._sessions_by_handle.values())]
        return [session for session in sessions if session is not None]

    @property
    def count(self) -> int:
        return len(self._sessions_by_handle)

    def close(self, handle: Context) -> None:
        """Close the sockets made through ``handle``, one session's handle to the ZeroMQ context.

        This does nothing in the child of a fork.
        """
        if os.getpid() == self._pid:
            close_all(handle)
            self._sessions_by_handle.pop(handle, None)

    def end(self, *, everything: bool = False) -> None:
        """Terminate the ZeroMQ context, unless a session still uses it.

        With ``everything``, all sessions are closed first. In a forked child this does nothing.
        """
        if os.getpid() != self._pid:
            return

        for handle, session_ref in list(self._sessions_by_handle.items()):
            # A collected session's finalizer normally closes it, but may have been interrupted.
            was_garbage_collected = session_ref() is None
            if everything or was_garbage_collected:
                self.close(handle)

        if not self._sessions_by_handle:
            context = self._contexts.pop("ours", None)
            if context is not None:
                context.term()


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
            # Begin the call, or end it if it was withdrawn or is already done.
            if call.attempt is None and not call.is_withdrawn:
                call.attempt = session.begin(call.operation, now, call.operation.until, pumps=False)
                self._waiting[call.attempt] = call
            if call.attempt is not None and (call.is_withdrawn or call.attempt.is_done):
                self._finish_call(session, call.attempt)

        session.pump_or_fail(now)
        for attempt in session.pop_finished():
            self._finish_call(session, attempt)

    def _pop_call(self) -> SharedCall | None:
        try:
            return self._inbox.popleft()
        except IndexError:
            return None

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
