"""Connects an AsyncClient to the cluster, with one session (set of connections) per event loop.

A *pump* is one pass of receiving and sending, which runs as a callback of the loop. All calls that
are made in one iteration of the loop are sent by one pump at its end. Reads of single keys are
merged into one request for each owner (`MergedRead`).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import cast

from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.link import Link
from tiercluster.cluster.net.sockets import end_with, new_context
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.protocol.speeds import Speeds
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import fork_lock, process
from tiercluster.errors import DeadlineExceeded, TierclusterError
from tiercluster.operations.interface import ClientClosed, Counts
from tiercluster.operations.operations import GetOp, Operation
from tiercluster.platforms.polling import watches_descriptors

from .attempt import Attempt
from .merged_reads import MergedRead, group_reads, may_merge
from .pool import MAX_SESSIONS, Pool, SharedCall, SharedSession, counts_of
from .session import Session

MIN_RETRY_TIME_S = 0.002  # with less time left, a merged read is not retried alone
_TOO_LATE = DeadlineExceeded(
    "timed out: the node did not have the value in its memory, and no time was left to look for "
    "it on the node's disk or on a replica"
)

MAX_FILE_THREADS = 32  # of one client
_MIN_TIMER_DELAY_S = 0.001


class _Call:
    """An operation that an asyncio task is waiting for.

    Attributes:
        done: Resolves to the operation's error, or to None on success.
        attempt: Carries out the operation, possibly merged with other reads.
    """

    __slots__ = ("attempt", "done", "operation", "timeout")

    def __init__(
        self, operation: Operation, timeout: float, loop: asyncio.AbstractEventLoop
    ) -> None:
        self.operation = operation
        self.timeout = timeout
        self.done: asyncio.Future[TierclusterError | None] = loop.create_future()
        self.attempt: Attempt | None = None

    def finish(self, error: TierclusterError | None) -> None:
        if not self.done.done():
            self.done.set_result(error)


class LoopSession:
    """The connections to the cluster and the pending calls of one asyncio event loop."""

    def __init__(
        self,
        seeds: Iterable[str],
        keys: CurveKeys | None,
        router: Router | None,
        speeds: Speeds | None = None,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.pid = os.getpid()
        self._context = new_context()
        end_with(self, self._context)
        self.session = Session(
            self._context,
            seeds,
            keys,
            router,
            opened=self._watch_sockets,
            closing=self._unwatch_sockets,
            speeds=speeds,
        )

        self._queued_calls: list[_Call] = []  # not begun yet
        self._waiting: dict[Attempt, list[_Call]] = {}
        self._is_pump_scheduled = False
        self._has_just_pumped = False  # for a readable socket, in this iteration of the loop
        self._must_check_zmq = False  # check the ZeroMQ sockets too, not only direct connections
        self._timer: asyncio.TimerHandle | None = None

    async def call(self, operation: Operation, timeout: float) -> None:
        """Run the operation within ``timeout`` seconds, and raise its error if it fails."""
        if self.session.is_closed:
            raise ClientClosed("the client is closed")

        call = _Call(operation, timeout, self.loop)
        self._queued_calls.append(call)
        self._pump_soon()

        try:
            error = await call.done
        except asyncio.CancelledError:
            # Abandon the call, unless it has just ended. Reads merged with it continue.
            attempt = call.attempt
            if attempt in self._waiting and attempt.operation is call.operation:
                self._end(attempt)
            raise
        if error is not None:
            raise error

    def known_version(self) -> int:
        """Return the version of the newest known tier map, and renew the subscription if due.

        A caller that waits for a newer map must poll this. While no call is pending, nothing else
        renews the subscription, and the member drops it after a while.
        """
        if monotonic() >= self.session.wake_at() or not watches_descriptors(self.loop):
            self._pump_all_soon()
        return self.session.feed.version

    def close(self) -> None:
        """Close the sockets; waiting calls raise Unavailable."""
        if self._timer is not None:
            self._timer.cancel()
        self.session.close()
        self._context.destroy(0)  # including sockets whose creation was interrupted

        waiting = [call for calls in self._waiting.values() for call in calls]
        for call in (*waiting, *self._queued_calls):
            if not self.loop.is_closed():
                call.finish(ClientClosed("the client was closed"))

    def _watch_sockets(self, link: Link) -> None:
        """Have the event loop schedule a pump whenever one of the link's sockets is ready."""
        if not watches_descriptors(self.loop):  # then only `known_version` uses this session
            return
        for descriptor in link.descriptors():
            self.loop.add_reader(descriptor, self._pump_all_soon)
        if link.direct is not None:
            self.loop.add_reader(link.direct.socket.fileno(), self._on_readable)
        for descriptor in link.writers():
            self.loop.add_writer(descriptor, self._pump_soon)

    def _unwatch_sockets(self, link: Link) -> None:
        """Remove the link's sockets from the event loop, before they are closed or replaced."""
        if watches_descriptors(self.loop) and not self.loop.is_closed():
            for descriptor in link.descriptors():
                self.loop.remove_reader(descriptor)
            for descriptor in link.writers():
                self.loop.remove_writer(descriptor)

    # --- the pump -------------------------------------------------------------------------------

    def _pump_all_soon(self) -> None:
        """Schedule a pass of sending and receiving on all sockets, including ZeroMQ's."""
        self._must_check_zmq = True
        self._pump_soon()

    def _on_readable(self) -> None:
        """Pump at once for a direct connection, but only once in an iteration of the loop.

        If the pump were only scheduled, the socket would still be readable in the next iteration,
        and cause a second pump. The loop reports the socket again for as long as it has data.
        """
        if not self._is_pump_scheduled and not self._has_just_pumped:
            self._has_just_pumped = True
            self.loop.call_soon(self._allow_next_pump)
            self._pump()

    def _allow_next_pump(self) -> None:
        self._has_just_pumped = False

    def _pump_soon(self) -> None:
        if not self._is_pump_scheduled:
            self._is_pump_scheduled = True
            self.loop.call_soon(self._pump)

    def _pump(self) -> None:
        """Start the queued calls, send and receive, and wake the tasks whose calls are done."""
        only_directly = not self._must_check_zmq
        self._is_pump_scheduled = False
        self._must_check_zmq = False
        session = self.session
        now = monotonic()
        if session.is_closed:
            return

        self._begin_queued_calls(now)
        session.pump_or_fail(now, only_directly=only_directly)
        for attempt in self.session.pop_finished():
            if attempt in self._waiting:
                self._finish(attempt)

        # A ZeroMQ socket signals the event loop only once when messages arrive, and any send or
        # receive may swallow that signal. So check the sockets that we have just used ourselves.
        used_links = [link for link in session.members if link.has_sent or not only_directly]
        if any(link.is_readable for link in used_links):
            self._pump_all_soon()

        # Set a timer for when the waiting calls next need a retry or a timeout check. A timer that
        # fires earlier is kept, because resetting it for each call would cost more.
        if not self._waiting:
            return

        # The event loop has its own clock, so convert the session's time to it.
        fire_at = self.loop.time() + max(self.session.wake_at() - monotonic(), _MIN_TIMER_DELAY_S)
        if self._timer is not None:
            if self._timer.when() <= fire_at:
                return
            self._timer.cancel()
        self._timer = self.loop.call_at(fire_at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._pump_all_soon()

    def _begin_queued_calls(self, now: float) -> None:
        """Start the calls queued in this iteration of the event loop, merging single-key reads."""
        queued, self._queued_calls = self._queued_calls, []
        calls = [call for call in queued if not call.done.done()]  # Skip cancelled calls.

        # Start the timeouts only now, because other tasks may have taken long to encode values.
        for call in calls:
            call.operation.until = min(now + call.timeout, call.operation.until)

        router = self.session.feed.router
        if len(calls) > 1 and router is not None:
            mergeable_reads = [call for call in calls if may_merge(call.operation)]
            calls = [call for call in calls if not may_merge(call.operation)]
            for group in group_reads(mergeable_reads, router):
                operation = group[0].operation
                if len(group) > 1:
                    operation = MergedRead([cast(GetOp, call.operation) for call in group])
                self._begin(operation, group, now)

        for call in calls:
            self._begin(call.operation, [call], now)

    def _begin(self, operation: Operation, calls: list[_Call], now: float) -> None:
        """Start an operation, and remember which calls are waiting for its result."""
        attempt = self.session.begin(operation, now, operation.until, pumps=False)
        self._waiting[attempt] = calls
        for call in calls:
            call.attempt = attempt
        if attempt.is_done:
            self._finish(attempt)

    def _finish(self, attempt: Attempt) -> None:
        """End a finished attempt, and pass its result to the calls that wait for it."""
        calls = self._end(attempt)
        operation = attempt.operation
        if isinstance(operation, MergedRead):
            self._finish_reads(calls, operation, attempt.error)
        else:
            calls[0].finish(attempt.error)

    def _finish_reads(
        self, calls: list[_Call], operation: MergedRead, error: TierclusterError | None
    ) -> None:
        """Complete the calls of a merged read; retry unanswered ones singly, if time allows."""
        now = monotonic()
        for call, is_answered in zip(calls, operation.answered, strict=True):
            # Each read gets the extra time that the merged read was given for a slow link.
            call.operation.extra_time_s = operation.extra_time_s
            call.operation.until += operation.extra_time_s

            deadline = call.operation.until
            is_caller_waiting = not call.done.done()  # `call.done` is the caller's future
            if is_answered:
                call.finish(None)
            elif now >= deadline - MIN_RETRY_TIME_S:  # There is no time to ask again.
                call.finish(error or _TOO_LATE)
            elif is_caller_waiting:
                self._begin(call.operation, [call], now)
                self._pump_soon()

    def _end(self, attempt: Attempt) -> list[_Call]:
        self.session.end(attempt)
        return self._waiting.pop(attempt)


class SharedLoopSession:
    """Passes calls to a shared background thread, for an event loop without its own connections."""

    def __init__(self, shared: SharedSession) -> None:
        self._shared = shared

    async def call(self, operation: Operation, timeout: float) -> None:
        """Have the background thread run the operation, await it, and raise its error if any."""
        loop = asyncio.get_running_loop()
        loop_call = _Call(operation, timeout, loop)

        def finish(error: TierclusterError | None) -> None:
            # This runs in the background thread. RuntimeError means that the loop has ended.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(loop_call.finish, error)

        shared_call = SharedCall(operation, finish)
        try:
            self._shared.submit(shared_call, timeout)
            error = await loop_call.done
        except BaseException:
            self._shared.withdraw(shared_call)
            raise

        if error is not None:
            raise error


class Loops:
    """An async client's sessions, one for each event loop.

    Loops beyond MAX_SESSIONS share one more session. Sessions of closed loops are closed, and those
    inherited through a fork are left alone. Threads that run their own loops may share this object.
    """

    def __init__(
        self, seeds: Iterable[str], keys: CurveKeys | None, speeds: Speeds | None = None
    ) -> None:
        self.seeds = seeds
        self.keys = keys
        self.is_closed = False
        self._retired = Counts()

        # Serves the loops that have no session of their own. Only its shared session is used.
        self._overflow = Pool(seeds, keys, speeds=speeds)
        self._current: LoopSession | None = None  # the session that was used last
        self._sessions: dict[asyncio.AbstractEventLoop, LoopSession] = {}
        self._inherited: list[LoopSession] = []  # the parent's sessions, after a fork
        self._file_threads: dict[tuple[int, int], ThreadPoolExecutor] = {}  # by process

    def call(self, operation: Operation, timeout: float) -> Awaitable[None]:
        """Carry out the operation on the running event loop's session.

        Raises:
            ClientClosed: The client is closed.
        """
        if self.is_closed:
            raise ClientClosed("the client is closed")

        session = self._current
        loop = asyncio.get_running_loop()
        # The session of the previous call will do, unless the loop or the process has changed.
        if session is None or session.loop is not loop or session.pid != os.getpid():
            session = self._session_of(loop, MAX_SESSIONS) if watches_descriptors(loop) else None
            self._current = session

        if session is None:  # There are too many loops, or this loop cannot watch sockets.
            return SharedLoopSession(self._overflow.shared()).call(operation, timeout)
        return session.call(operation, timeout)

    @property
    def router(self) -> Router | None:
        """The newest routing table that any event loop has.

        New connections start from it, because the addresses that the user gave may be gone.
        """
        candidates = [session.feed.router for session in self.sessions()]
        routers = [router for router in candidates if router is not None]
        return max(routers, key=lambda router: router.version, default=self._overflow.router)

    def own(self) -> LoopSession:
        """Return the running loop's session, even beyond MAX_SESSIONS; ClientClosed if closed."""
        if self.is_closed:
            raise ClientClosed("the client is closed")
        session = self._session_of(asyncio.get_running_loop(), max_sessions=math.inf)
        assert session is not None
        return session

    def file_threads(self) -> ThreadPoolExecutor:
        """Return the thread pool that runs `FileWork`; ClientClosed if the client is closed.

        The loop's default executor would not do: the application may keep its few threads busy
        indefinitely, or wait in them for this very call.
        """
        if self.is_closed:
            raise ClientClosed("the client is closed")

        executor = self._file_threads.get(process())
        if executor is None:
            new_executor = ThreadPoolExecutor(MAX_FILE_THREADS, "tiercluster-files")
            # `setdefault` is atomic, so threads that race here all get the same executor.
            executor = self._file_threads.setdefault(process(), new_executor)
        return executor

    def _session_of(
        self, loop: asyncio.AbstractEventLoop, max_sessions: float
    ) -> LoopSession | None:
        """Return the loop's session, creating it if needed; None if that would exceed the limit."""
        self._close_ended_sessions()
        with fork_lock():
            if loop not in self._sessions and len(self._sessions) < max_sessions:
                self._sessions[loop] = LoopSession(
                    self.seeds, self.keys, self._overflow.router, self._overflow.speeds
                )
            return self._sessions.get(loop)

    def _close_ended_sessions(self) -> None:
        """Close the sessions of closed event loops, and set aside those inherited by a fork."""

        def has_ended(session: LoopSession) -> bool:
            # A loop that is stopped but not closed has not ended: its thread may run it again.
            return session.pid != os.getpid() or session.loop.is_closed()

        self._overflow.router = self.router  # Keep the newest map for future sessions.
        for session in self._pop_sessions(has_ended):
            self._close(session)

    def _pop_sessions(self, should_remove: Callable[[LoopSession], bool]) -> list[LoopSession]:
        """Remove and return the sessions for which ``should_remove`` is true.

        This is atomic, so two threads never get the same session.
        """
        with fork_lock():
            removed = [
                session for session in list(self._sessions.values()) if should_remove(session)
            ]
            for session in removed:
                del self._sessions[session.loop]
        return removed

    def sessions(self) -> list[Session]:
        """Return all open sessions, including the one that several event loops share."""
        sessions = [loop_session.session for loop_session in list(self._sessions.values())]
        return sessions + self._overflow.sessions()

    def counts(self) -> Counts:
        return counts_of(self.sessions(), self.retired)

    @property
    def retired(self) -> Counts:
        """The summed call statistics of all sessions that have been closed."""
        return self._retired + self._overflow.retired

    def close(self) -> None:
        """Close the sessions of all event loops."""
        self.is_closed = True
        for session in self._pop_sessions(lambda session: True):
            self._close(session)
        self._current = None
        self._overflow.close()
        self._file_threads.pop(process(), None)  # its threads end when their work is done

    def _close(self, session: LoopSession) -> None:
        """Close a session, in its own event loop if another thread is running that loop."""
        if session.pid != os.getpid():
            # The session belongs to the parent process, and must be neither used nor collected.
            self._inherited.append(session)
            return

        with fork_lock():
            self._retired = self._retired + session.session.counts

        runs_in_other_thread = session.loop.is_running() and session.loop is not _running_loop()
        if runs_in_other_thread:
            # If the loop has just ended, the finalizer from `end_with` closes the sockets.
            with contextlib.suppress(RuntimeError):
                session.loop.call_soon_threadsafe(session.close)
        else:
            session.close()


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
