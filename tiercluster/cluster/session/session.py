"""Sessions, which carry out operations, and the pool that lends them to threads.

A blocking call reads from the top of this file downwards:

    Pool.call                 takes an idle session, and gives it back afterwards
      Session.run
        Session.try_fast_path sends each owner its subset and reads the replies; most calls end here
        Session.pump          otherwise: drives an `Attempt`, which retries and reroutes

A session has the links of one thread or event loop (`Members`). `pump` never waits, so a caller may
wait on the sockets in its own way: `SharedSession` does, and so does `event_loop`.
"""

from __future__ import annotations

import math
import os
import threading
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

import zmq

from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.direct import QUICK_WAIT_MS, ConnectDirect, Direct, connect_direct
from tiercluster.cluster.net.link import EVENTS_LOST_S, Link, wait_for
from tiercluster.cluster.net.pulse import LOOK_S
from tiercluster.cluster.net.sockets import Context, close_all, new_context, share
from tiercluster.cluster.net.window import TARGET_S, TINY_BYTES
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.framing import LARGE_BYTES
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    OK,
    Fields,
    Get,
    Kind,
    Refusal,
    Reply,
    Request,
    Slow,
    Status,
    WireError,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.protocol.speeds import MIN_BYTES, Measurement, Speeds
from tiercluster.common.chance import chance
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import OnDemand, fork_lock, process
from tiercluster.errors import (
    DeadlineExceeded,
    NoQuorum,
    ProtocolError,
    TierclusterError,
    Unavailable,
)
from tiercluster.operations.interface import ClientClosed, Counts
from tiercluster.operations.operations import GetOp, Operation, Patience
from tiercluster.platforms.polling import must_poll, pollable_pipe

from .attempt import TRY_AGAIN, Attempt, RetryBudget, Sent, Subcall
from .members import ANYBODY, HURRIED_RENEW_S, PROBE_S, RENEW_S, Members, Outages
from .operations import WIRE_FORMS, KeyIndices, MapOp, build_request, fits_one_message, kind_of

MAX_SESSIONS = 10  # per pool; each session takes five file descriptors per node
CHORES_S = 0.05  # between checks of all connections while the fast path succeeds
STEP_S = 0.005  # between checks of all waiting calls, unless something happened
IDLE_S = 5.0  # after this long without a call, the shared session and its thread end
LATE_S = 1.0  # how long past its deadline a caller waits for that thread
# Time to allow for each owner, so that the fast path can be left before the deadline.
_MIN_TIME_S = 2 * QUICK_WAIT_MS / 1000
# The limit on large writes that one member has not accepted yet. Other requests queue behind them.
WINDOW_BYTES = 16 * 2**20
# The nodes remember a write over a slow link for longer than its deadline: for a failover, and for
# as long as its body takes at this rate.
KEPT_S = 10.0
SLOWEST_BYTES_PER_S = 64_000
_ONE: KeyIndices = (0,)


class Pool:
    """The sessions of one blocking client, one for each concurrent call.

    Each session is used by one thread at a time. Calls beyond MAX_SESSIONS share one more.

    A thread takes the idle session that was used last, and gives it back. Nothing here can
    deadlock: signal handlers and finalizers may call the client while their thread is in this code.
    An exception may end a call anywhere; a session that is not given back is closed with its last
    reference. After a fork the child leaves everything it inherited alone and starts with nothing.

    ``router``: the map that new sessions begin with, because the seeds may be gone by then.
    ``speeds``: the client's record of how fast the members deliver large values.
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
        self._own = _ProcessSessions()
        # After a fork this also holds the parent's state: the child must neither touch it nor let
        # it be collected.
        self._owns = {self._own.process: self._own}

    def call(self, operation: Operation, timeout: float) -> None:
        """Carry out the operation within ``timeout`` seconds; raises its error, if any."""
        session = self._acquire()
        if isinstance(session, SharedSession):
            session.call(operation, timeout)
            return
        try:
            error = session.run(operation, timeout)
        except BaseException:  # interrupted at an unknown point
            self.discard(session)
            raise
        self.release(session)
        if error is not None:
            raise error

    def _acquire(self) -> Session | SharedSession:
        """Return an idle session, a new one, or the shared one, which must not be released.

        Raises:
            ClientClosed: The pool is closed.
        """
        own = self._ours()
        try:
            return own.idle.pop()
        except IndexError:
            pass
        if own.sockets.count < MAX_SESSIONS:
            session = self._make(own)
            if own.sockets.count <= MAX_SESSIONS:  # else other threads have made theirs meanwhile
                return session
            self.discard(session)
        shared = self.shared()
        return self._make(own) if shared.thread.is_here else shared

    def release(self, session: Session) -> None:
        """Return a session to the pool."""
        own = self._ours()
        self.router = session.feed.router or self.router
        own.idle.append(session)
        if self.is_closed:
            self._close_idle(own)

    def _ours(self) -> _ProcessSessions:
        own = self._own
        if own.process[0] != os.getpid():
            own = self._own = self._owns.setdefault(process(), _ProcessSessions())
        return own

    def wait_for_map(self, version: int, until: float) -> Router | None:
        """Wait until a map newer than ``version`` or the time ``until``; return the newest map."""
        session = self.open()
        try:
            session.wait_for_map(version, until)
            return session.feed.router
        finally:
            self.release(session)

    def open(self) -> Session:
        """Take a session for extended use, even beyond MAX_SESSIONS; ClientClosed if closed."""
        own = self._ours()
        try:
            return own.idle.pop()
        except IndexError:
            return self._make(own)

    def shared(self) -> SharedSession:
        """Return this process's shared session, creating it if needed; ClientClosed if closed."""
        if self.is_closed:
            raise ClientClosed("the client is closed")
        known = self._ours().shared
        return known.get("ours") or known.setdefault("ours", SharedSession(self))

    def _make(self, own: _ProcessSessions) -> Session:
        if not self.is_closed:
            session = own.sockets.session(self.seeds, self.keys, self.router, self.speeds)
            if not self.is_closed:
                return session
            self.discard(session)
        raise ClientClosed("the client is closed")

    def discard(self, session: Session) -> None:
        """Close a session whose state is unknown."""
        own = self._ours()
        session.is_closed = True
        session.members.stop_forwarders()
        own.sockets.close(session.context)
        with fork_lock():
            self._retired = self._retired + session.counts
        if self.is_closed:
            own.sockets.end()

    def close(self) -> None:
        """Close all idle sessions; those in use are closed when they are given back."""
        self.is_closed = True
        own = self._own
        if own.process == process():
            self._close_idle(own)
            if (shared := own.shared.pop("ours", None)) is not None:
                shared.close()
            own.sockets.end()

    def sessions(self) -> list[Session]:
        return self._ours().sockets.sessions()

    def counts(self) -> Counts:
        return counts_of(self.sessions(), self.retired)

    @property
    def retired(self) -> Counts:
        """The summed call statistics of all sessions that have been closed."""
        return self._retired

    def _close_idle(self, own: _ProcessSessions) -> None:
        while True:
            try:
                session = own.idle.popleft()
            except IndexError:
                return
            self.discard(session)


class Session:
    """A set of connections to the cluster, and the calls in progress on them.

    It is not thread-safe, but one thread may hand it over to another.
    """

    def __init__(
        self,
        context: Context,
        seeds: Iterable[str],
        keys: CurveKeys | None,
        router: Router | None = None,
        opened: Callable[[Link], None] | None = None,
        closing: Callable[[Link], None] | None = None,
        outages: Outages | None = None,
        connect: ConnectDirect = connect_direct,
        speeds: Speeds | None = None,
    ) -> None:
        """Create a session, which connects on first use.

        Args:
            context: The ZeroMQ context for the sockets.
            seeds: The addresses at which to look for the cluster.
            keys: The client's credentials; None without encryption.
            router: A map to start with.
            opened: Called when a link has new sockets, for a caller that polls them.
            closing: Called before a link's sockets are closed or changed.
            outages: The record of unreachable members that all of a client's sessions share.
            connect: Creates the socket of a direct connection.
            speeds: The client's record of how fast the members deliver large values.
        """
        self.context = context
        self.client = os.urandom(CLIENT_ID_BYTES)
        self.members = Members(
            context,
            seeds,
            keys,
            self.client,
            router,
            opened=opened,
            closing=closing,
            connect=connect,
        )
        self.feed = self.members.feed
        self.counts = Counts()
        self.keeps_finished = opened is not None  # see `pop_finished`
        self.is_closed = False
        self._budget = RetryBudget()
        self._outages = outages if outages is not None else Outages()
        self._speeds = speeds or Speeds()
        self._attempts: dict[int, Attempt] = {}  # by id()
        self._pending: dict[int, tuple[Attempt, Subcall]] = {}  # by request id
        self._fresh: list[Attempt] = []  # to be stepped by the next pump
        self._finished: list[Attempt] = []
        self._chores_at = 0.0  # when all connections must be checked again
        self._step_at = 0.0  # when all waiting calls must be stepped again
        # The bytes of large writes in flight by node, computed on demand in each step.
        self._windows: Counter[str | None] | None = None
        self._small_windows: Counter[str | None] | None = None  # the same for small writes

    # --- blocking calls ---------------------------------------------------------------------------

    def run(self, operation: Operation, timeout: float) -> TierclusterError | None:
        """Carry out the operation within ``timeout`` seconds, and return its error, if any.

        If this raises instead, the session's state is unknown and it must be discarded.
        """
        now = monotonic()
        if now + timeout < operation.until:
            operation.until = now + timeout
        try:
            if must_poll():  # the fast path waits in the kernel
                attempt: Attempt | None = self.begin(operation, now, operation.until)
            else:
                attempt = self.try_fast_path(operation, now, operation.until, monotonic)
            if attempt is None:
                return None
            try:
                while not attempt.is_done:
                    self.wait()
                    self.pump(monotonic())
            finally:
                self.end(attempt)
        except zmq.ZMQError as error:
            raise Unavailable(f"the connection failed: {error}") from error
        return attempt.error

    def wait(self, until: float = math.inf, *others: int) -> None:
        """Wait until a socket or a descriptor in ``others`` is readable, or a timer is due."""
        seconds = min(self.wake_at(), until) - monotonic()
        wait_for(self.members, min(seconds, EVENTS_LOST_S), *others)

    def wait_for_map(self, version: int, until: float) -> bool:
        """Wait for a map newer than ``version``; False if none came before ``until``."""
        while self.feed.version <= version:
            now = monotonic()
            if now >= until:
                return False
            self.pump(now)
            if self.feed.version <= version:
                self.wait(until)
        return True

    # --- the fast path ----------------------------------------------------------------------------

    def try_fast_path(
        self, operation: Operation, now: float, deadline: float, clock: Callable[[], float]
    ) -> Attempt | None:
        """Send each node the request for its keys and read the replies, without retry logic.

        Return None if that completes the call, at a quarter of the usual cost. After anything
        unusual (no connection, a newer map, a reply that is late or not OK), return an `Attempt`:
        the retry state machine, which the caller continues with `pump`.
        """
        if now >= self._chores_at and not self._attempts:
            self.pump(now)
        members = self.members
        router = self.feed.router
        if router is None or router is not members.routed or self._attempts:
            return self.begin(operation, now, deadline)
        subsets = _subsets_by_link(operation, router, members.by_node)
        if not subsets or deadline - now < len(subsets) * _MIN_TIME_S:
            return self.begin(operation, now, deadline)
        waiting: list[_InFlight] = []
        for node, link, subset in subsets:
            members.last_rid = rid = members.last_rid + 1
            epoch = link.epoch
            stamp = link.stamp(deadline)
            way = link.send_request(self._encode(operation, subset, node, rid, stamp))
            if way is None:
                break
            waiting.append(_InFlight(way, link, subset, rid, epoch, stamp))
        unsent = subsets[len(waiting) :]
        detour = None
        while waiting and (detour := self._await_reply(waiting[0], operation, clock)) is None:
            del waiting[0]
        if detour is None and not unsent:
            self._count(operation)
            return None
        left = [subset for _, _, subset in unsent]
        detour = detour or _Detour()
        if detour.left:
            left = [detour.left, *left]
            waiting = waiting[1:]
        attempt = self._new_attempt(operation, now, deadline, left)
        self._leave_fast_path(attempt, router, waiting, detour, clock())
        return attempt

    def _encode(
        self, operation: Operation, subset: KeyIndices, node: str, rid: int, stamp: int
    ) -> list[bytes]:
        kind, build, _ = WIRE_FORMS[type(operation)]
        asked, body = build(operation, subset)
        if self._speeds.suspects:
            asked = self._without_files_if_slow(asked, node)
        # Every request passes here, and keyword arguments would slow it down.
        return encode_request(
            Request(
                kind or kind_of(operation),
                rid,
                self.feed.version,
                stamp,
                self.client,
                False,  # noqa: FBT003
                asked,
                body,
                (node, self.feed.founded),
            )
        )

    def _await_reply(
        self, request: _InFlight, operation: Operation, clock: Callable[[], float]
    ) -> _Detour | None:
        """Wait briefly for one reply, and store its results in the operation.

        Return None on success, and otherwise the reason why the call needs the full retry logic.
        """
        frames = request.way.frames()
        link = request.link
        if frames is None:  # timed out
            return _Detour()
        try:
            reply = link.decode(frames, clock())
        except WireError as error:
            return _Detour(invalid=str(error))
        kind, _, read = WIRE_FORMS[type(operation)]
        kind = kind or kind_of(operation)
        if reply.rid != request.rid or reply.status is not OK or reply.kind is not kind:
            return _Detour(reply)
        self._note_answer(link, operation)
        try:
            left = read(operation, request.subset, reply)
        except ProtocolError:
            self.counts.bad_answers += 1
            self._count(operation)
            raise
        if reply.map_version > self.feed.version:
            self._chores_at = 0.0
            self.members.ask_for_map(link)
        return _Detour(left=left) if left else None

    def _leave_fast_path(
        self,
        attempt: Attempt,
        router: Router,
        waiting: list[_InFlight],
        detour: _Detour,
        now: float,
    ) -> None:
        """Hand a call's unanswered requests to the retry state machine ``attempt``.

        ``detour`` says what went wrong while waiting for the first of them.
        """
        for request in waiting:
            link = request.link
            sent = Sent(link.node, request.rid, request.link_epoch, request.stamp)
            subcall = attempt.resume(request.subset, router.tier_map.member(link.node), sent, now)
            self._expect_reply(link, attempt, subcall, now)
        self._add(attempt)
        if detour.reply is not None:
            # The member has replied; a link that seems silent is never asked for the map.
            waiting[0].link.silent_since = 0.0
            self._dispatch(waiting[0].link, detour.reply, now)
        if detour.invalid:
            self._bad_answer(waiting[0].link, detour.invalid)
        self._first_pump(attempt, now)

    # --- what both paths share --------------------------------------------------------------------

    def _without_files_if_slow(self, asked: Fields, node: str) -> Fields:
        """Ask a slow owner only for the manifests of large values, to read them from a replica."""
        router = self.feed.router
        if not isinstance(asked, Get) or router is None or router.tier_map.copies == 1:
            return asked
        others = (member.id for member in router.members if member.id != node)
        is_slow = self._speeds.is_avoided(node, others, monotonic())
        return replace(asked, inline_bytes=0) if is_slow else asked

    def _expect_reply(self, link: Link, attempt: Attempt, subcall: Subcall, now: float) -> None:
        link.silent_since = link.silent_since or now
        self._pending[subcall.rid] = (attempt, subcall)

    def _note_answer(self, link: Link, operation: Operation) -> None:
        operation.answered_by = link.node
        operation.router = self.feed.router
        operation.path = link.path
        operation.store_id = self.feed.cluster
        if self._outages.current:
            self._outages.end(ANYBODY)
            self._outages.end(link.node)

    def _count(self, operation: Operation) -> None:
        counts = self.counts
        (hits, misses) = operation.hits_and_misses()
        counts.calls += operation.calls
        counts.hits += hits
        counts.misses += misses

    # --- attempts ---------------------------------------------------------------------------------

    def begin(
        self, operation: Operation, now: float, deadline: float, *, pumps: bool = True
    ) -> Attempt:
        """Start a call and, if ``pumps``, send what can be sent now. End it with `end`."""
        attempt = self._new_attempt(operation, now, deadline)
        if self.feed.router is None:
            self.members.limit_seed_wait(now, deadline)
        if isinstance(operation, MapOp):
            self._begin_map_call(attempt, operation, now)
        if not attempt.is_done:
            self._add(attempt)
            if pumps:
                self._first_pump(attempt, now)
        return attempt

    def _begin_map_call(self, attempt: Attempt, operation: MapOp, now: float) -> None:
        key = operation.unless_owner_of
        owner = self.feed.router.owner_of(key) if key and self.feed.router else None
        if (link := self.members.by_node.get(owner or "")) and link.is_up:
            self._complete_map_call(attempt, link)
        else:
            operation.asked_after = self.members.last_rid
            self.members.renew_by(now)

    def _new_attempt(
        self,
        operation: Operation,
        began: float,
        deadline: float,
        subsets: list[KeyIndices] | None = None,
    ) -> Attempt:
        return Attempt(
            operation, began, deadline, chance.random, subsets, self._budget, self.counts.calls
        )

    def _add(self, attempt: Attempt) -> None:
        self._attempts[id(attempt)] = attempt
        self._fresh.append(attempt)

    def _first_pump(self, attempt: Attempt, now: float) -> None:
        try:
            self.pump(now)
        except BaseException:
            self.end(attempt)
            raise

    def pop_finished(self) -> list[Attempt]:
        """Return the calls that have finished since the last pop, if ``keeps_finished`` is set.

        A call may be listed twice, or may have been ended already.
        """
        finished, self._finished = self._finished, []
        return finished

    def end(self, attempt: Attempt) -> None:
        """Forget a call; answers that still come count as late."""
        self._attempts.pop(id(attempt), None)
        for rid in attempt.rids:
            self._pending.pop(rid, None)
        self.counts.retries += attempt.retries
        self.counts.retries_denied = self._budget.denied
        self.counts.rerouted += attempt.rerouted
        self._count(attempt.operation)

    @property
    def is_idle(self) -> bool:
        """Whether every call that was begun has been ended."""
        return not self._attempts

    # --- the pump ---------------------------------------------------------------------------------

    def pump(self, now: float, *, only_directly: bool = False) -> None:
        """Process all received messages and send all due requests, without blocking.

        Args:
            now: The monotonic time.
            only_directly: Nothing has arrived over ZeroMQ, so check its sockets only every
                CHORES_S.
        """
        members = self.members
        if only_directly and now < self._chores_at:
            for link in members:
                self._receive(link, now, only_directly=True)
                members.maintain_direct(link, now)
            self._step(now)
        else:
            if not members.links:
                members.open_more()
            for link in members:
                members.maintain(link, now)
                self._receive(link, now)
                members.maintain_direct(link, now)
            members.keep_subscription(now, self._awaits_map)
            self._step(now)
            self._chores_at = now + CHORES_S
        members.watch_directs(now)

    def pump_or_fail(self, now: float, *, only_directly: bool = False) -> None:
        """Receive and send without blocking. On a socket error, fail all waiting calls."""
        try:
            self.pump(now, only_directly=only_directly)
        except Unavailable as error:  # an address that no socket can connect to
            self._fail_all(error)
        except zmq.ZMQError as error:
            self._fail_all(Unavailable(f"the connection failed: {error}"))

    def wake_at(self) -> float:
        """Return when retries, timeouts or renewals are next due, even if no message arrives."""
        return min(self._step_at, self.members.due)

    def _awaits_map(self) -> bool:
        return any(isinstance(a.operation, MapOp) for a in self._attempts.values())

    # --- the pump: what has arrived ---------------------------------------------------------------

    def _receive(self, link: Link, now: float, *, only_directly: bool = False) -> None:
        while True:
            try:
                reply = link.receive(now, only_directly=only_directly)
            except WireError as error:
                self._bad_answer(link, str(error))
                continue
            if reply is None:
                return
            self._dispatch(link, reply, now)

    def _dispatch(self, link: Link, reply: Reply, now: float) -> None:
        pending = self._pending.get(reply.rid)
        if pending is not None and reply.kind is not kind_of(pending[0].operation):
            self._bad_answer(link, f"a {reply.kind.name} reply does not match the request")
            return
        is_final = reply.status is not Status.WAITING
        if is_final:
            self._pending.pop(reply.rid, None)
        if pending is not None and pending[1].rid == reply.rid and is_final:
            self._handle_answer(link, reply, *pending, now)
        elif pending is not None and pending[1].rid == reply.rid:
            pending[0].note_reply(pending[1], reply, now)
        elif reply.rid == 0:
            self._handle_push(link, reply)
            self.members.note_quorum(link, reply, now)
        elif self.members.pop_own(reply.rid, now, self._waited_since(now)):
            self._apply_map(link, reply)
            self._complete_map_calls(link, reply.rid)
            self.members.note_quorum(link, reply, now)
        else:
            self.counts.late_answers += 1
        if reply.map_version > self.feed.version:
            self.members.ask_for_map(link)
        elif reply.map_version < self.feed.version:
            self.members.note_behind(link, now)

    def _waited_since(self, now: float) -> float:
        """Return when the oldest waiting call began. Since then, replies were read promptly."""
        return next((attempt.began for attempt in self._attempts.values()), now)

    def _handle_answer(
        self, link: Link, reply: Reply, attempt: Attempt, subcall: Subcall, now: float
    ) -> None:
        if reply.status is Status.STALE_MAP:
            self.counts.stale_maps += 1
            self._apply_map(link, reply)
        elif reply.status is Status.DEADLINE:
            link.offset_ms = reply.clock_ms - now * 1000
        elif reply.status in TRY_AGAIN:
            self.members.ask_others_for_map(link, now)
        if subcall.large_bytes:
            self._note_large_write(link, subcall, now)
        elif now > subcall.sent_at + TARGET_S and self._is_of_burst(attempt, subcall):
            link.pulse.progressed(now)
        if link.path.slack_s or link.pulse.loaded_at > attempt.began:
            self._note_slow_answer(link, reply, attempt, subcall, now)
        if isinstance(attempt.operation, GetOp) and reply.status is OK:
            self._time_read(link, reply, attempt.operation, subcall)
        self._note_answer(link, attempt.operation)
        attempt.note_reply(subcall, reply, now)
        self._fresh.append(attempt)

    def _time_read(self, link: Link, reply: Reply, read: GetOp, subcall: Subcall) -> None:
        """Record how long a member took to answer a read, and its speed if the values are large."""
        now = monotonic()
        took_s = now - subcall.sent_at
        if len(reply.body) >= MIN_BYTES * len(subcall.subset):
            measurement = Measurement(len(reply.body), took_s, link.path.is_far)
            self._speeds.note(link.node, measurement, now)
        else:
            read.answer_times[link.node] = took_s

    def _is_of_burst(self, attempt: Attempt, subcall: Subcall) -> bool:
        """Return whether this is one of many small writes, which fill a link as a long one does.

        A node reports the arrival only of long messages, so here the answers show the progress.
        """
        is_small = _small_bytes(attempt.operation, subcall.subset) > 0
        return is_small and self._unanswered_small_bytes()[subcall.node] >= LARGE_BYTES

    def _unanswered_small_bytes(self) -> Counter[str | None]:
        """Return the size of the small writes on their way to each node, counted once a step."""
        if self._small_windows is None:
            self._small_windows = Counter()
            for attempt, sent in self._pending.values():
                self._small_windows[sent.node] += _small_bytes(attempt.operation, sent.subset)
        return self._small_windows

    def _note_large_write(self, link: Link, subcall: Subcall, now: float) -> None:
        # A retry may have been sent without its body.
        if subcall.tries == 1 and not subcall.is_asking:
            link.note_write(subcall.large_bytes, now - subcall.sent_at)
        self.members.has_changed = True  # there is room in the window

    def _note_slow_answer(
        self, link: Link, reply: Reply, attempt: Attempt, subcall: Subcall, now: float
    ) -> None:
        took_s = monotonic() - subcall.sent_at
        round_trip_s = link.round_trip.smoothed_s
        if not subcall.repeats and 0 < took_s < round_trip_s / 2:
            link.measure(took_s)  # a pause of this process has made the member seem far
        if size_bytes := _small_bytes(attempt.operation, subcall.subset):
            link.window.note_answer(size_bytes, now - subcall.sent_at - round_trip_s)
        if reply.status is OK:
            link.pulse.served = attempt.number, now

    def _handle_push(self, link: Link, reply: Reply) -> None:
        if isinstance(reply.fields, Refusal):
            self._bad_answer(link, reply.fields.text)
        elif reply.kind is Kind.MAP_PUSH:
            self._apply_map(link, reply)

    def _apply_map(self, link: Link, reply: Reply) -> None:
        try:
            self.members.apply_map(link, reply)
        except ProtocolError as error:
            self._bad_answer(link, str(error))

    def _complete_map_calls(self, link: Link, rid: int) -> None:
        """Complete the calls that wait for a fresh tier map, as request ``rid`` is answered.

        Only calls that began before that request was sent are completed.
        """
        if self.feed.router is None:
            return
        for attempt in self._attempts.values():
            operation = attempt.operation
            if isinstance(operation, MapOp) and rid > operation.asked_after:
                self._complete_map_call(attempt, link)
        self.members.has_changed = True

    def _complete_map_call(self, attempt: Attempt, link: Link) -> None:
        attempt.operation.answered_by = link.node
        attempt.operation.router = self.feed.router
        attempt.operation.path = link.path
        attempt.succeed()

    def _bad_answer(self, link: Link, text: str) -> None:
        """Fail all calls waiting for this member: its unreadable answer may belong to any."""
        self.counts.bad_answers += 1
        link.refusal = ProtocolError(
            f"this client cannot read a message from {link.address}: {text}"
        )
        for attempt in self._attempts.values():
            if any(subcall.node == link.node for subcall in attempt.subcalls):
                attempt.fail(link.refusal)
        self.members.has_changed = True

    # --- the pump: what is due --------------------------------------------------------------------

    def _step(self, now: float) -> None:
        """Advance the calls with new events, or all calls after a change that may affect any."""
        self.members.route()
        if self.members.has_changed or now >= self._step_at:
            self.members.has_changed = False
            attempts = list(self._attempts.values())
            self._step_at = now + RENEW_S
        else:
            attempts = [a for a in self._fresh if id(a) in self._attempts]
        self._fresh.clear()
        self._windows = self._small_windows = None
        is_slow = bool(attempts) and self.members.is_any_slow(now)
        for attempt in attempts:
            is_over = now >= attempt.deadline
            if is_slow or (is_over and attempt.operation.patience is Patience.COSTLY):
                attempt.allow(self.members.pace(attempt), now)
            if not attempt.is_done:
                self._step_one(attempt, now)
            if attempt.is_done and self.keeps_finished:
                self._finished.append(attempt)
        if attempts and self.members.is_watched:
            self._step_at = min(self._step_at, now + LOOK_S)
        self._step_at = max(self._step_at, now + 0.0005)

    def _step_one(self, attempt: Attempt, now: float) -> None:
        patience = attempt.operation.patience
        is_patient = patience >= Patience.ALWAYS
        may_fail_fast = self._outages.current and not (is_patient or attempt.has_progressed)
        if may_fail_fast and (error := self._outage_error(attempt, now)) is not None:
            _give_up(attempt, error)
            return
        may_wait = is_patient or (patience is Patience.ONCE and now < attempt.deadline)
        if self.members.conflict is not None:
            _give_up(attempt, self.members.conflict)
        elif self.members.all_failed_since(attempt.began) and not (
            may_wait and self.members.may_return
        ):
            _give_up(attempt, self.members.unreachable_error([ANYBODY]))
        elif now >= attempt.deadline and (error := self.members.refusal(attempt)) is not None:
            _give_up(attempt, error)
        else:
            for subcall in attempt.step(now, self.feed.router, self.members.reach):
                if not self._send(attempt, subcall, now):
                    self._step_at = min(self._step_at, now + STEP_S)
            self._step_at = min(self._step_at, attempt.wake_at(now))
        if attempt.error is not None:
            for who in self.members.absent(attempt):
                self._outages.note(who, now)

    def _outage_error(self, attempt: Attempt, now: float) -> TierclusterError | None:
        """Return an error to fail fast with if all members that the call needs are in an outage."""
        absent = self.members.absent(attempt)
        call = attempt.number
        self._step_at = min(self._step_at, now + PROBE_S)
        should_fail = self._outages.should_fail_fast
        if not absent or not all(should_fail(who, call, attempt.began, now) for who in absent):
            return None
        return self.members.unreachable_error(absent)

    def _send(self, attempt: Attempt, subcall: Subcall, now: float) -> bool:
        """Send or resend a subcall's request; return False if the link has no room for it."""
        router = self.feed.router
        members = self.members
        operation = attempt.operation
        assert router is not None
        node = attempt.target(subcall, router)
        assert node is not None
        link = members.by_node[node]
        is_repeated = subcall.rid != 0
        size_bytes = _large_bytes(operation, subcall.subset)
        if size_bytes and not subcall.large_bytes and not self._enter_window(node, size_bytes):
            return False
        is_slow = link.path.slack_s or (subcall.tries and link.pulse.is_loaded(now))
        if is_slow and not is_repeated and not self._enter_small_window(link, operation, subcall):
            return False
        if is_repeated:
            sent = _repetition(attempt, subcall, node, link, size_bytes)
        else:
            members.last_rid += 1
            sent = _new_request(attempt, subcall, node, link, members.last_rid, size_bytes)
            if self._needs_room(operation, subcall, node, link):
                sent = sent._replace(is_asking=True)
        frames = self._frames(attempt, subcall, link, sent, now)
        if link.send_request(frames) is None:
            return False
        attempt.note_sent(subcall, sent, now)
        self._expect_reply(link, attempt, subcall, now)
        if len(frames[-1]) >= link.quick_bytes:
            link.pulse.sent_long(now)
        if is_repeated:
            members.renew_by(now + HURRIED_RENEW_S)
        return True

    def _needs_room(self, operation: Operation, subcall: Subcall, node: str, link: Link) -> bool:
        """Return whether the node must reserve memory before a new request may bring its body."""
        if link.unreserved_bytes == math.inf:
            return False
        if subcall.body_at[0] == node or _reserved_by(subcall, node):
            return False
        if operation.node is not None:  # a piece of a large value
            return operation.total_size() > link.unreserved_bytes

        size_bytes = _large_bytes(operation, subcall.subset)
        under_way_bytes = max(self._large_writes()[node], size_bytes)
        return size_bytes > 0 and under_way_bytes > link.unreserved_bytes

    def _enter_window(self, node: str, size_bytes: int) -> bool:
        """Count a large write against the limit on bytes in flight to a node; False if reached.

        Refused writes whose bodies the node has kept count, too. Their retries must not be delayed
        behind further bodies.
        """
        under_way = self._large_writes()
        has_room = under_way[node] < WINDOW_BYTES
        under_way[node] += size_bytes if has_room else 0
        return has_room

    def _large_writes(self) -> Counter[str | None]:
        """Return the size of the large writes under way to each node, counted once a step."""
        if self._windows is None:
            self._windows = Counter()
            for attempt in self._attempts.values():
                if attempt.is_done:
                    continue
                for subcall in attempt.subcalls:
                    self._windows[subcall.node or subcall.body_at[0]] += subcall.large_bytes
        return self._windows

    def _enter_small_window(self, link: Link, operation: Operation, subcall: Subcall) -> bool:
        """Reserve room for a small write in a slow link's congestion window; False if full."""
        if not (size_bytes := _small_bytes(operation, subcall.subset)):
            return True
        unanswered = self._unanswered_small_bytes()
        has_room = unanswered[link.node] < link.window.size_bytes
        unanswered[link.node] += size_bytes if has_room else 0
        return has_room

    def _frames(
        self, attempt: Attempt, subcall: Subcall, link: Link, sent: Sent, now: float
    ) -> list[bytes]:
        operation = attempt.operation
        asked, body = build_request(operation, subcall.subset)
        if self._speeds.suspects:
            asked = self._without_files_if_slow(asked, sent.node)
        slow = Slow(sent.kept_ms) if sent.kept_ms else None
        kept_by, body_of = subcall.body_at
        if kept_by == sent.node and not subcall.rid:
            slow = Slow(sent.kept_ms, body_of, len(body))
            body = b""
        elif sent.is_asking:
            slow = Slow(asked_bytes=len(body), waited_ms=max(int((now - attempt.began) * 1000), 0))
            body = b""
        elif room_of := _reserved_by(subcall, sent.node):
            slow = Slow(sent.kept_ms, room_of=room_of)
        is_retry = bool(subcall.rid or subcall.prior)
        began_ms = link.stamp(subcall.began) if subcall.prior else 0
        head = kind_of(operation), sent.rid, self.feed.version, sent.stamp, self.client, is_retry
        to = sent.node, self.feed.founded
        return encode_request(Request(*head, asked, body, to, subcall.prior, began_ms, slow))

    # --- the whole session ------------------------------------------------------------------------

    def forget_outages(self) -> None:
        """Let calls wait for members again that are known to be back. Any thread may call this."""
        self._outages.current.clear()

    def close(self) -> None:
        self.is_closed = True
        self.members.close()
        self._fail_all(ClientClosed("the client was closed"))

    def _fail_all(self, error: TierclusterError) -> None:
        for attempt in self._attempts.values():
            attempt.fail(error)
            self._finished.append(attempt)


def _large_bytes(operation: Operation, subset: KeyIndices) -> int:
    """Return the size of a write's values if it is at least LARGE_BYTES, or else 0."""
    if not operation.is_write or operation.total_size() < LARGE_BYTES:
        return 0
    size_bytes = sum(map(operation.size, subset))
    return size_bytes if size_bytes >= LARGE_BYTES else 0


def _small_bytes(operation: Operation, subset: KeyIndices) -> int:
    """Return the size of a write's values if congestion control applies to it, or else 0.

    That is so from TINY_BYTES up to, but not including, LARGE_BYTES.
    """
    size_bytes = sum(map(operation.size, subset)) if operation.is_write else 0
    return size_bytes if TINY_BYTES <= size_bytes < LARGE_BYTES else 0


def _reserved_by(subcall: Subcall, node: str) -> int | None:
    """Return the id of the request for which this node has reserved room, if it has."""
    if subcall.room_at is None:
        return None
    reserved_at, rid = subcall.room_at
    return rid if reserved_at == node else None


def _new_request(
    attempt: Attempt, subcall: Subcall, node: str, link: Link, rid: int, size_bytes: int
) -> Sent:
    is_slow = attempt.operation.is_write and (link.path.slack_s or size_bytes >= link.quick_bytes)
    kept_s = KEPT_S + size_bytes / SLOWEST_BYTES_PER_S if is_slow else 0.0
    deadline = attempt.deadline_for(subcall, kept_s)
    kept_ms = int((subcall.horizon - deadline) * 1000)
    if link.path.slack_s and not attempt.operation.is_write:
        deadline = max(deadline, link.pulse.quiet_at)  # a late read does no harm
    return Sent(node, rid, link.epoch, link.stamp(deadline), kept_ms, size_bytes)


def _repetition(attempt: Attempt, subcall: Subcall, node: str, link: Link, size_bytes: int) -> Sent:
    """Return the id and the deadline with which to resend a request, as a `Sent` record.

    The deadline follows the call's, but never past the time at which the node forgets the request's
    id. A later resend could be applied a second time.
    """
    # That limit stays, even if our estimate of the node's clock has changed:
    # 1. We read a reply two seconds late, and take the node's clock to be that far behind.
    # 2. We send an INCR, whose deadline is therefore two seconds early.
    # 3. The node applies it, and forgets its id at that deadline. The reply is lost.
    # 4. We repeat it. With the true deadline it would be in time, and be counted again.
    later_ms = min(max(link.stamp(attempt.deadline) - subcall.stamp, 0), subcall.kept_ms)
    stamp = subcall.stamp + later_ms
    kept_ms = subcall.kept_ms - later_ms
    return Sent(
        node=node,
        rid=subcall.rid,
        link_epoch=link.epoch,
        stamp=stamp,
        kept_ms=kept_ms,
        large_bytes=size_bytes,
        is_asking=subcall.is_asking,
    )


def _give_up(attempt: Attempt, error: TierclusterError) -> None:
    if attempt.operation.is_write and attempt.rids:
        kind = NoQuorum if isinstance(error, NoQuorum) else Unavailable
        error = kind(f"it is not known whether this was applied: {error}")
    attempt.fail(error)


def _subsets_by_link(
    operation: Operation, router: Router, links: Mapping[str, Link]
) -> Sequence[tuple[str, Link, KeyIndices]]:
    """Return each node that owns some of the keys, with its connection and those keys' indices.

    The result is empty if the call needs the full retry logic from the start: a connection is
    missing or slow, or the keys do not fit in one message.
    """
    keys = operation.keys
    size_bytes = operation.total_size()
    if len(keys) == 1:
        only = operation.node or router.owner_of(keys[0]) or ""
        link = links.get(only)
        if link is None or link.offset_ms is None or type(operation) is MapOp:
            return ()
        if link.path.slack_s or size_bytes >= link.quick_bytes:
            return ()
        return ((only, link, _ONE),)
    if not keys or not fits_one_message(operation):
        return ()
    node = operation.node or router.sole_owner(keys)
    every = range(len(keys))
    subsets = {node: every} if node else router.by_owner(keys, every)
    linked = []
    for owner, subset in subsets.items():
        link = links.get(owner or "")
        if link is None or link.offset_ms is None:
            return ()
        if link.path.slack_s or size_bytes >= link.quick_bytes:
            return ()
        linked.append((owner or "", link, tuple(subset)))
    return linked


@dataclass(slots=True)
class _InFlight:
    """A request that was sent without retry logic, and whose reply will arrive on ``way``."""

    way: Direct | Link
    link: Link
    subset: KeyIndices
    rid: int
    link_epoch: int
    stamp: int


class _Detour(NamedTuple):
    """Why a call's simple first try has failed, so that it needs the full retry logic.

    If no field is set, the reply did not come in time.

    Attributes:
        reply: An unexpected reply.
        invalid: Why a received message could not be decoded.
        left: The indices of keys that must be requested again.
    """

    reply: Reply | None = None
    invalid: str = ""
    left: KeyIndices = ()


def counts_of(sessions: list[Session], retired: Counts) -> Counts:
    """Add up the counters of a connection's open and closed sessions."""
    return replace(
        sum((session.counts for session in sessions), retired),
        connections=sum(len(session.members.links) for session in sessions),
        map_version=max((session.feed.version for session in sessions), default=0),
    )


class SharedSession:
    """A background thread with one set of connections, for calls that find the pool exhausted.

    Connections are bounded this way, and yet no call waits for another: a queue for the pool's
    sessions would make calls to healthy nodes wait behind those to a node that hangs. It belongs to
    one process. Its inbox holds at most one call of each thread or task.
    """

    def __init__(self, pool: Pool) -> None:
        """Create the wake-up pipe, raising Unavailable if no file descriptors are left."""
        try:
            self._woken, self._waker = pollable_pipe()
        except OSError as error:
            raise Unavailable(f"cannot open a connection: {error}") from error
        for end in (self._woken, self._waker):
            weakref.finalize(self, end.close).atexit = False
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
            while not done.acquire(timeout=max(operation.until - monotonic(), 0.0) + LATE_S):
                # Otherwise the session's thread has extended the deadline.
                if monotonic() >= operation.until:
                    raise DeadlineExceeded(
                        "no response in time: the client's background thread did not run"
                    )
        except BaseException:
            self.withdraw(call)
            raise
        if errors[0] is not None:
            raise errors[0]

    def submit(self, call: SharedCall, timeout: float) -> None:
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
        with suppress(ValueError):  # the thread has taken it
            self._inbox.remove(call)
            return
        self._inbox.append(call)
        self._wake()

    def close(self) -> None:
        """Wait briefly for the thread, which ends with its last call once the pool is closed."""
        self._wake()
        self.thread.join(LATE_S)

    def _wake(self) -> None:
        self._waker.write(b"!")  # if the pipe is full, the thread has been woken often enough

    # --- in its own thread ----------------------------------------------------------------------

    def _serve(self, pool: Pool) -> None:
        try:
            session = pool.open()
        except Unavailable as error:
            while call := self._next():
                call.finish(error)
            return
        session.keeps_finished = True
        try:
            self._loop(pool, session)
        finally:
            for attempt in list(self._waiting):  # none, unless this thread has failed
                attempt.fail(Unavailable("the client's background thread failed"))
                self._end(session, attempt)
            pool.discard(session)

    def _loop(self, pool: Pool, session: Session) -> None:
        used_at = 0.0
        while True:
            self._woken.read(65536)
            now = monotonic()
            used_at = now if self._inbox or self._waiting else used_at
            self._turn(session, now)
            if not self._waiting and (pool.is_closed or now >= used_at + IDLE_S):
                return
            session.wait(math.inf, self._woken.fileno())

    def _turn(self, session: Session, now: float) -> None:
        while call := self._next():
            self._admit(session, call, now)
        session.pump_or_fail(now)
        for attempt in session.pop_finished():
            self._end(session, attempt)

    def _next(self) -> SharedCall | None:
        try:
            return self._inbox.popleft()
        except IndexError:
            return None

    def _admit(self, session: Session, call: SharedCall, now: float) -> None:
        if call.attempt is None and not call.is_withdrawn:
            call.attempt = session.begin(call.operation, now, call.operation.until, pumps=False)
            self._waiting[call.attempt] = call
        if call.attempt is not None and (call.is_withdrawn or call.attempt.is_done):
            self._end(session, call.attempt)

    def _end(self, session: Session, attempt: Attempt) -> None:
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
        self._shadows: dict[Context, weakref.ref[Session]] = {}

    def session(
        self, seeds: Iterable[str], keys: CurveKeys | None, router: Router | None, speeds: Speeds
    ) -> Session:
        """Create a session that connects on first use, and is closed when garbage-collected."""
        context = self._contexts.get("ours") or self._first(new_context(has_many=True))
        shadow = share(context)
        session = Session(shadow, seeds, keys, router, outages=self._outages, speeds=speeds)
        weakref.finalize(session, self.close, shadow).atexit = False
        self._shadows[shadow] = weakref.ref(session)
        return session

    def _first(self, made: Context) -> Context:
        """Adopt the new ZeroMQ context ``made``, and return the context that this process uses.

        If another thread has created one first, ``made`` is terminated instead.
        """
        context = self._contexts.setdefault("ours", made)
        if context is not made:
            made.term()
        return context

    def sessions(self) -> list[Session]:
        found = [known() for known in list(self._shadows.values())]
        return [session for session in found if session is not None]

    @property
    def count(self) -> int:
        return len(self._shadows)

    def close(self, shadow: Context) -> None:
        """Close the sockets made through ``shadow``, one session's handle to the ZeroMQ context.

        This does nothing in the child of a fork.
        """
        if os.getpid() == self._pid:
            close_all(shadow)
            self._shadows.pop(shadow, None)

    def end(self, *, everything: bool = False) -> None:
        """Terminate the context unless a session uses it; ``everything`` first closes them all."""
        if os.getpid() != self._pid:
            return
        for shadow, known in list(self._shadows.items()):
            if everything or known() is None:  # its finalizer was interrupted
                self.close(shadow)
        if not self._shadows and (context := self._contexts.pop("ours", None)) is not None:
            context.term()
