"""The sessions of one client: one for each concurrent call, each used by one thread at a time.
Calls beyond MAX_SESSIONS share one more (`shared`).

A thread takes the idle session that was used last, and gives it back. Nothing here can deadlock:
signal handlers and finalizers may call the client while their thread is in this code. An exception
may end a call anywhere; a session that is not given back is closed with its last reference. After a
fork the child leaves everything it inherited alone and starts with nothing.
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

import zmq

from tiercluster.cluster.errors import DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.link import EVENTS_LOST_S, is_shared, wait_for
from tiercluster.cluster.net.sockets import Context, close_all, new_context, share
from tiercluster.cluster.net.threads import OnDemand, fork_lock, process
from tiercluster.cluster.protocol.routing import Router

from .attempt import Attempt
from .members import Outages
from .operations import Operation
from .session import Counts, QuickSession

MAX_SESSIONS = 10  # each takes five file descriptors for each node


class ProcessSockets:
    """The ZeroMQ context of one process, and the sockets of each session in it. It refers to
    sessions only weakly, because it outlives them."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._contexts: dict[str, Context] = {}  # one or none
        self._outages = Outages()
        self._parts: dict[Context, weakref.ref[QuickSession]] = {}

    def session(
        self, seeds: tuple[str, ...], keys: CurveKeys | None, router: Router | None
    ) -> QuickSession:
        """A new session, closed when it is collected. It opens nothing before it is used."""
        context = self._contexts.get("ours") or self._first(new_context(has_many=True))
        part = share(context)
        session = QuickSession(part, seeds, keys, router, outages=self._outages)
        weakref.finalize(session, self.close, part).atexit = False
        self._parts[part] = weakref.ref(session)
        return session

    def _first(self, made: Context) -> Context:
        """Keep the first context if several threads have made one."""
        context = self._contexts.setdefault("ours", made)
        if context is not made:
            made.term()
        return context

    def sessions(self) -> list[QuickSession]:
        found = [known() for known in list(self._parts.values())]
        return [session for session in found if session is not None]

    @property
    def count(self) -> int:
        return len(self._parts)

    def close(self, part: Context) -> None:
        """Close the sockets of one session. Does nothing in the child of a fork."""
        if os.getpid() == self._pid:
            close_all(part)
            self._parts.pop(part, None)

    def end(self, *, everything: bool = False) -> None:
        """End the context unless a session uses it. ``everything``: close the sockets of all
        sessions first."""
        if os.getpid() != self._pid:
            return
        for part, known in list(self._parts.items()):
            if everything or known() is None:  # its finalizer was interrupted
                self.close(part)
        if not self._parts and (context := self._contexts.pop("ours", None)) is not None:
            context.term()


class _Own:
    """The sessions and the context of one process."""

    def __init__(self) -> None:
        self.process = process()
        self.idle: deque[QuickSession] = deque()
        self.shared: dict[str, SharedSession] = {}  # one or none
        self.opened = ProcessSockets()
        # Runs when this object is collected, whether or not the client was closed.
        weakref.finalize(self, self.opened.end, everything=True).atexit = False


class Pool:
    """Safe to use from several threads, after a fork, and in signal handlers and finalizers.
    ``router``: the map that new sessions begin with, because the seeds may be gone by then."""

    def __init__(
        self, seeds: tuple[str, ...], keys: CurveKeys | None, router: Router | None = None
    ) -> None:
        self.router = router
        self.seeds = seeds
        self.keys = keys
        self.is_closed = False
        self._retired = Counts()
        self._own = _Own()
        # After a fork this also holds the parent's state: the child must neither touch it nor let
        # it be collected.
        self._owns = {self._own.process: self._own}

    def _ours(self) -> _Own:
        own = self._own
        if own.process[0] != os.getpid():
            own = self._own = self._owns.setdefault(process(), _Own())
        return own

    def take(self) -> QuickSession | SharedSession:
        """A session for one call: an idle one, a new one, or the shared one, which is not given
        back. Unavailable once closed."""
        own = self._ours()
        try:
            return own.idle.pop()
        except IndexError:
            pass
        if own.opened.count < MAX_SESSIONS:
            session = self._make(own)
            if own.opened.count <= MAX_SESSIONS:  # else other threads have made theirs meanwhile
                return session
            self.discard(session)
        shared = self.shared()
        return self._make(own) if shared.thread.is_here else shared

    def open(self) -> QuickSession:
        """A session for longer than a call, whatever the limit. Unavailable once closed."""
        own = self._ours()
        try:
            return own.idle.pop()
        except IndexError:
            return self._make(own)

    def shared(self) -> SharedSession:
        """Unavailable once closed."""
        if self.is_closed:
            raise Unavailable("the client is closed")
        known = self._ours().shared
        return known.get("ours") or known.setdefault("ours", SharedSession(self))

    def _make(self, own: _Own) -> QuickSession:
        if not self.is_closed:
            session = own.opened.session(self.seeds, self.keys, self.router)
            if not self.is_closed:
                return session
            self.discard(session)
        raise Unavailable("the client is closed")

    def give(self, session: QuickSession) -> None:
        """Return a session to the pool."""
        own = self._ours()
        self.router = session.feed.router or self.router
        own.idle.append(session)
        if self.is_closed:
            self._close_idle(own)

    def discard(self, session: QuickSession) -> None:
        """Close a session whose state is unknown."""
        own = self._ours()
        session.is_closed = True
        own.opened.close(session.context)
        with fork_lock():
            self._retired = self._retired + session.counts
        if self.is_closed:
            own.opened.end()

    def close(self) -> None:
        """Close all idle sessions; those in use are closed when they are given back."""
        self.is_closed = True
        own = self._own
        if own.process == process():
            self._close_idle(own)
            if (shared := own.shared.pop("ours", None)) is not None:
                shared.close()
            own.opened.end()

    def sessions(self) -> list[QuickSession]:
        return self._ours().opened.sessions()

    @property
    def retired(self) -> Counts:
        """The counts of all closed sessions."""
        return self._retired

    def _close_idle(self, own: _Own) -> None:
        while True:
            try:
                session = own.idle.popleft()
            except IndexError:
                return
            self.discard(session)


# --- Blocking -------------------------------------------------------------------------------------
# Runs one operation on a session and blocks until it is done; shared by `Client` and `Admin`.


def call(pool: Pool, operation: Operation, timeout: float) -> None:
    """Run the operation within ``timeout`` seconds; raises its error, if any."""
    session = pool.take()
    if isinstance(session, SharedSession):
        session.call(operation, timeout)
        return
    try:
        error = outcome(session, operation, timeout)
    except BaseException:  # interrupted at an unknown point
        pool.discard(session)
        raise
    pool.give(session)
    if error is not None:
        raise error


def call_on(session: QuickSession, operation: Operation, timeout: float) -> None:
    """Like `call`, on a session that the caller holds."""
    error = outcome(session, operation, timeout)
    if error is not None:
        raise error


def outcome(session: QuickSession, operation: Operation, timeout: float) -> TierclusterError | None:
    """Run the operation and return its error; None: it succeeded. If this raises, the state of the
    session is unknown."""
    now = time.monotonic()
    if now + timeout < operation.until:
        operation.until = now + timeout
    try:
        if is_shared():
            attempt: Attempt | None = session.begin(operation, now, operation.until)
        else:
            attempt = session.quick(operation, now, operation.until, time.monotonic)
        if attempt is None:
            return None
        try:
            while not attempt.is_done:
                wait(session)
                session.pump(time.monotonic())
        finally:
            session.end(attempt)
    except zmq.ZMQError as error:
        raise Unavailable(f"the connection failed: {error}") from error
    return attempt.error


def wait(session: QuickSession, until: float | None = None) -> None:
    """Wait until something arrives on the sockets of the session, or it needs a pump."""
    now = time.monotonic()
    wake = min(session.wake_at(), now + EVENTS_LOST_S, until or now + EVENTS_LOST_S)
    wait_for(session.links(), wake - now)


def watch(session: QuickSession, version: int, until: float) -> bool:
    """Wait for a map newer than ``version``; False if none came before ``until`` (monotonic)."""
    while session.feed.version <= version:
        now = time.monotonic()
        if now >= until:
            return False
        session.pump(now)
        if session.feed.version <= version:
            wait(session, until)
    return True


# --- Shared ---------------------------------------------------------------------------------------
# One session for all calls that find no session of their own, pumped by a thread.
#
# Connections are bounded this way, and yet no call waits for another: a queue for the pool's
# sessions would make calls to healthy nodes wait behind those to a node that hangs.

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
        for attempt in session.pop_finished():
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
