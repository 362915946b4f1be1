"""The connection of an AsyncClient: one session per event loop, pumped by the loop's callbacks.

All calls of one turn of the loop are sent by one pump at its end, reads of single keys as one
request for each owner (`MergedRead`). The descriptors of ZeroMQ sockets are edge-triggered, and
any use of a socket may consume an edge. So after each pump the sockets are checked once more for
new messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol, TypeVar, cast

from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.link import Link
from tiercluster.cluster.net.sockets import end_with, new_context
from tiercluster.cluster.protocol.messages import LEFT_OUT, Fields, Get, Kind, Reply, Values
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.protocol.speeds import Speeds
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import fork_lock, process
from tiercluster.errors import DeadlineExceeded, TierclusterError
from tiercluster.operations.interface import ClientClosed, Counts
from tiercluster.operations.operations import GetOp, Operation, Patience
from tiercluster.platforms.polling import watches_descriptors

from .attempt import Attempt
from .operations import ClusterOp, KeyIndices, check, cut
from .session import MAX_SESSIONS, Pool, Session, SharedCall, SharedSession, counts_of

MIN_S = 0.002  # with less time left, a merged read is not retried alone
MAX_MERGED = 100  # reads in one request
DEADLINES_S = 0.01  # reads whose deadlines differ by more are not merged
_TOO_LATE = DeadlineExceeded("the value was not in memory, and no time was left to fetch it")

MAX_FILE_THREADS = 32  # of one client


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
            opened=self._opened,
            closing=self._closing,
            speeds=speeds,
        )
        self._fresh: list[_Call] = []  # not begun yet
        self._waiting: dict[Attempt, list[_Call]] = {}
        self._is_pump_due = False
        self._is_all_due = False  # check the ZeroMQ sockets too, not only direct connections
        self._timer: asyncio.TimerHandle | None = None

    async def call(self, operation: Operation, timeout: float) -> None:
        """Run the operation within ``timeout`` seconds; raises its error, if any."""
        if self.session.is_closed:
            raise ClientClosed("the client is closed")
        call = _Call(operation, timeout, self.loop)
        self._fresh.append(call)
        self._pump_soon()
        try:
            error = await call.done
        except asyncio.CancelledError:
            self._abandon(call)
            raise
        if error is not None:
            raise error

    def _abandon(self, call: _Call) -> None:
        """Abandon a cancelled call, unless it has just ended. Reads merged with it continue."""
        attempt = call.attempt
        if attempt in self._waiting and attempt.operation is call.operation:
            self._end(attempt)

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
        for call in (*waiting, *self._fresh):
            if not self.loop.is_closed():
                call.finish(ClientClosed("the client was closed"))

    def _opened(self, link: Link) -> None:
        if not watches_descriptors(self.loop):  # then only `known_version` uses this session
            return
        for descriptor in link.descriptors():
            self.loop.add_reader(descriptor, self._pump_all_soon)
        if link.direct is not None:
            self.loop.add_reader(link.direct.socket.fileno(), self._pump_soon)
        for descriptor in link.writers():
            self.loop.add_writer(descriptor, self._pump_soon)

    def _closing(self, link: Link) -> None:
        if watches_descriptors(self.loop) and not self.loop.is_closed():
            for descriptor in link.descriptors():
                self.loop.remove_reader(descriptor)
            for descriptor in link.writers():
                self.loop.remove_writer(descriptor)

    # --- the pump -------------------------------------------------------------------------------

    def _pump_all_soon(self) -> None:
        """Schedule a pass of sending and receiving on all sockets, including ZeroMQ's."""
        self._is_all_due = True
        self._pump_soon()

    def _pump_soon(self) -> None:
        if not self._is_pump_due:
            self._is_pump_due = True
            self.loop.call_soon(self._pump)

    def _pump(self) -> None:
        only_directly = not self._is_all_due
        self._is_pump_due = self._is_all_due = False
        session = self.session
        now = monotonic()
        if session.is_closed:
            return
        self._begin_all(now)
        session.pump_or_fail(now, only_directly=only_directly)
        self._resolve()
        used = [link for link in session.members if link.has_sent or not only_directly]
        if any(link.is_readable for link in used):
            self._pump_all_soon()
        self._set_timer()

    def _set_timer(self) -> None:
        """Set a timer for when the waiting calls next need a retry or a timeout check.

        A timer that fires earlier is kept, because resetting it for each call would cost more.
        """
        if not self._waiting:
            return
        at = self.loop.time() + max(self.session.wake_at() - monotonic(), 0.001)
        if self._timer is not None:
            if self._timer.when() <= at:
                return
            self._timer.cancel()
        self._timer = self.loop.call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._pump_all_soon()

    def _begin_all(self, now: float) -> None:
        """Start the calls queued in this iteration of the event loop, merging single-key reads."""
        fresh, self._fresh = self._fresh, []
        router = self.session.feed.router
        calls = [call for call in fresh if not call.done.done()]
        for call in calls:  # start the timeouts now, as other tasks may have taken long to encode
            call.operation.until = min(now + call.timeout, call.operation.until)
        if len(calls) > 1 and router is not None:
            reads = [call for call in calls if may_merge(call.operation)]
            calls = [call for call in calls if not may_merge(call.operation)]
            for group in groups(reads, router):
                self._begin_reads(group, now)
        for call in calls:
            self._begin(call.operation, [call], now)

    def _begin_reads(self, calls: list[_Call], now: float) -> None:
        operation = calls[0].operation
        if len(calls) > 1:
            operation = MergedRead([cast(GetOp, call.operation) for call in calls])
        self._begin(operation, calls, now)

    def _begin(self, operation: Operation, calls: list[_Call], now: float) -> None:
        attempt = self.session.begin(operation, now, operation.until, pumps=False)
        self._waiting[attempt] = calls
        for call in calls:
            call.attempt = attempt
        if attempt.is_done:
            self._finish(attempt)

    def _resolve(self) -> None:
        for attempt in self.session.pop_finished():
            if attempt in self._waiting:
                self._finish(attempt)

    def _finish(self, attempt: Attempt) -> None:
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
            call.operation.waived_s = operation.waived_s
            call.operation.until += operation.waived_s
            if is_answered or now >= call.operation.until - MIN_S:
                call.finish(None if is_answered else error or _TOO_LATE)
            elif not call.done.done():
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
        """Run the operation within ``timeout`` seconds; raises its error, if any."""
        loop = asyncio.get_running_loop()
        ours = _Call(operation, timeout, loop)

        def finish(error: TierclusterError | None) -> None:
            with contextlib.suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(ours.finish, error)

        call = SharedCall(operation, finish)
        try:
            self._shared.submit(call, timeout)
            error = await ours.done
        except BaseException:
            self._shared.withdraw(call)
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
        self._overflow = Pool(seeds, keys, speeds=speeds)  # only its shared session is used
        self._current: LoopSession | None = None  # the one used last
        self._sessions: dict[asyncio.AbstractEventLoop, LoopSession] = {}
        self._inherited: list[LoopSession] = []
        self._file_threads: dict[tuple[int, int], ThreadPoolExecutor] = {}  # by process

    def call(self, operation: Operation, timeout: float) -> Awaitable[None]:
        """Carry out the operation in the running loop. Unavailable once closed."""
        if self.is_closed:
            raise ClientClosed("the client is closed")
        current = self._current
        loop = asyncio.get_running_loop()
        if current is None or current.loop is not loop or current.pid != os.getpid():
            current = self._session_of(loop, MAX_SESSIONS) if watches_descriptors(loop) else None
            self._current = current
        return (current or SharedLoopSession(self._overflow.shared())).call(operation, timeout)

    @property
    def router(self) -> Router | None:
        """The newest routing table that any event loop has.

        New connections start from it, because the addresses that the user gave may be gone.
        """
        known = [session.feed.router for session in self.sessions()]
        routers = filter(None, known)
        return max(routers, key=lambda router: router.version, default=self._overflow.router)

    def own(self) -> LoopSession:
        """Return the running loop's session, even beyond MAX_SESSIONS; ClientClosed if closed."""
        if self.is_closed:
            raise ClientClosed("the client is closed")
        own = self._session_of(asyncio.get_running_loop(), math.inf)
        assert own is not None
        return own

    def file_threads(self) -> ThreadPoolExecutor:
        """Return the thread pool that runs `FileWork`; ClientClosed if the client is closed.

        The loop's default executor would not do: the application may keep its few threads busy
        indefinitely, or wait in them for this very call.
        """
        if self.is_closed:
            raise ClientClosed("the client is closed")
        return self._file_threads.get(process()) or self._file_threads.setdefault(
            process(), ThreadPoolExecutor(MAX_FILE_THREADS, "tiercluster-files")
        )

    def _session_of(self, loop: asyncio.AbstractEventLoop, most: float) -> LoopSession | None:
        self._close_ended()
        with fork_lock():
            if loop not in self._sessions and len(self._sessions) < most:
                self._sessions[loop] = LoopSession(
                    self.seeds, self.keys, self._overflow.router, self._overflow.speeds
                )
            return self._sessions.get(loop)

    def _close_ended(self) -> None:
        self._overflow.router = self.router
        # A loop that is stopped but not closed has not ended: its thread may run it again.
        for other in self._pop(
            lambda session: session.pid != os.getpid() or session.loop.is_closed()
        ):
            self._close(other)

    def _pop(self, is_over: Callable[[LoopSession], bool]) -> list[LoopSession]:
        """Remove and return the sessions for which ``is_over`` is true.

        This is atomic, so two threads never get the same session.
        """
        with fork_lock():
            taken = [session for session in list(self._sessions.values()) if is_over(session)]
            for session in taken:
                del self._sessions[session.loop]
        return taken

    def sessions(self) -> list[Session]:
        own = [of_loop.session for of_loop in list(self._sessions.values())]
        return [*own, *self._overflow.sessions()]

    def counts(self) -> Counts:
        return counts_of(self.sessions(), self.retired)

    @property
    def retired(self) -> Counts:
        """The summed call statistics of all sessions that have been closed."""
        return self._retired + self._overflow.retired

    def close(self) -> None:
        self.is_closed = True
        for session in self._pop(lambda session: True):
            self._close(session)
        self._current = None
        self._overflow.close()
        self._file_threads.pop(process(), None)  # its threads end when their work is done

    def _close(self, session: LoopSession) -> None:
        if session.pid != os.getpid():
            self._inherited.append(session)  # the parent's: must not be used or collected
            return
        with fork_lock():
            self._retired = self._retired + session.session.counts
        if session.loop.is_running() and session.loop is not _running_loop():
            with contextlib.suppress(RuntimeError):  # the loop has ended: see `end_with`
                session.loop.call_soon_threadsafe(session.close)
        else:
            session.close()


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class PendingCall(Protocol):
    """Any waiting call that has an ``operation``, by which reads are grouped for merging."""

    operation: Operation


C = TypeVar("C", bound=PendingCall)


class MergedRead(ClusterOp):
    """Concurrent reads of single keys, merged into one request to their owner.

    The node answers at once, from memory. Keys that it leaves out (on disk, or only at a replica)
    are requested separately, so no read waits for another read's slow tier.

    Attributes:
        answered: Whether each read has been answered.
    """

    kind = Kind.GET

    def __init__(self, reads: Sequence[GetOp]) -> None:
        self.reads = reads
        self.keys = [read.keys[0] for read in reads]
        self.until = min([read.until for read in reads])
        self.patience = reads[0].patience
        self.answered = [False] * len(reads)
        self.calls = 0

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        keys = tuple([self.keys[i] for i in subset])
        claims = tuple([self.reads[i].claim for i in subset])
        claims = claims if any(claims) else ()
        inline_bytes = max([read.inline_bytes for read in self.reads])
        return Get(keys, at_once=True, claims=claims, inline_bytes=inline_bytes), b""

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        fields = reply.fields
        assert isinstance(fields, Values)
        check(len(fields.sizes) == len(fields.flags) == len(subset), "sizes of values")
        datas = cut(reply.body, fields.sizes)
        for i, data, flags, size in zip(subset, datas, fields.flags, fields.sizes, strict=True):
            read = self.reads[i]
            if size != LEFT_OUT:
                read.datas[0] = data
                read.flags[0] = flags
                read.note_answer_of(self)
                self.answered[i] = True
                self.calls += 1
        for i, version in zip(subset, fields.claimed, strict=False):
            self.reads[i].claimed = version
        return ()

    def hits_and_misses(self) -> tuple[int, int]:
        hits = sum([read.datas[0] is not None for read in self.reads])
        return hits, self.calls - hits


def may_merge(operation: Operation) -> bool:
    return type(operation) is GetOp and len(operation.keys) == 1 and not operation.meta


def groups(calls: Iterable[C], router: Router) -> list[list[C]]:
    """Group up to MAX_MERGED reads with the same owner and patience, and similar deadlines."""
    by_owner: defaultdict[tuple[str | None, Patience], list[list[C]]] = defaultdict(list)
    for call in calls:
        operation = call.operation
        mine = by_owner[router.owner_of(operation.keys[0]), operation.patience]
        if mine and _may_join(operation, mine[-1]):
            mine[-1].append(call)
        else:
            mine.append([call])
    return [group for mine in by_owner.values() for group in mine]


def _may_join(operation: Operation, group: Sequence[PendingCall]) -> bool:
    first = group[0].operation
    return len(group) < MAX_MERGED and abs(operation.until - first.until) < DEADLINES_S
