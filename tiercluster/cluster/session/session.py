"""Carries out calls on one set of links to the cluster, which is called a *session*.

A blocking call reads from the top of this file downwards:

    Session.run
      Session.try_fast_path   sends each owner its keys and reads the replies; most calls end here
      Session.pump            otherwise: drives an `Attempt`, which retries and reroutes

A session has the links of one thread or event loop (`Members`). `pump` never waits, so a caller may
wait on the sockets in its own way: `SharedSession` does, and so does `event_loop`.
"""

from __future__ import annotations

import logging
import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, cast

import zmq

from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.direct import QUICK_WAIT_MS, ConnectDirect, Direct, connect_direct
from tiercluster.cluster.net.link import EVENTS_LOST_S, Link, wait_for
from tiercluster.cluster.net.pulse import LOOK_S
from tiercluster.cluster.net.sockets import Context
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
from tiercluster.errors import (
    ErrorCause,
    NoQuorum,
    ProtocolError,
    TierclusterError,
    Unauthorized,
    Unavailable,
    protocol_error,
    with_cause,
)
from tiercluster.operations.interface import ClientClosed, Counts
from tiercluster.operations.operations import GetOp, Operation, Patience
from tiercluster.platforms.polling import must_poll
from tiercluster.tiermap import THIS_RELEASE

from .attempt import TRY_AGAIN, Attempt, RetryBudget, Sent, Subcall
from .members import HURRIED_RENEW_S, RENEW_S, Members
from .operations import WIRE_FORMS, KeyIndices, MapOp, build_request, fits_one_message, kind_of
from .outages import ANYBODY, PROBE_S, Outages

FULL_CHECK_INTERVAL_S = 0.05  # between checks of all connections while the fast path succeeds
STEP_S = 0.005  # between checks of all waiting calls, unless something happened
# Time to allow for each owner, so that the fast path can be left before the deadline.
_MIN_TIME_PER_NODE_S = 2 * QUICK_WAIT_MS / 1000
# The limit on large writes that one member has not accepted yet. Other requests queue behind them.
WINDOW_BYTES = 16 * 2**20
# The nodes remember a write over a slow link beyond its deadline: for KEPT_S, which covers a
# failover, plus the time that its body takes to arrive at SLOWEST_BYTES_PER_S.
KEPT_S = 10.0
SLOWEST_BYTES_PER_S = 64_000
_ONLY_KEY: KeyIndices = (0,)  # the subset of an operation that has a single key
_MIN_STEP_INTERVAL_S = 0.0005  # between two timed checks of all waiting calls
SILENT_WAIT_S = 3.0  # longer than a failover; a call that goes on waiting after this says why

_log = logging.getLogger("tiercluster")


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
        # A caller that polls the sockets itself collects finished calls with `pop_finished`.
        self.keeps_finished = opened is not None
        self.is_closed = False
        self._budget = RetryBudget()
        self._outages = outages if outages is not None else Outages()
        self._speeds = speeds or Speeds()

        self._attempts: dict[int, Attempt] = {}  # the calls in progress, by id()
        self._pending: dict[int, tuple[Attempt, Subcall]] = {}  # by request id
        self._attempts_to_step: list[Attempt] = []  # to be stepped by the next pump
        self._finished: list[Attempt] = []

        self._full_check_at = 0.0  # when all connections must be checked again
        self._step_at = 0.0  # when all waiting calls must be stepped again
        # The bytes of large writes in flight by node, computed on demand in each step.
        self._large_bytes_by_node: Counter[str | None] | None = None
        self._small_bytes_by_node: Counter[str | None] | None = None  # the same for small writes

    # --- blocking calls ---------------------------------------------------------------------------

    def run(self, operation: Operation, timeout: float) -> TierclusterError | None:
        """Carry out the operation within ``timeout`` seconds, and return its error, if any.

        If this raises instead, the session's state is unknown and it must be discarded.
        """
        now = monotonic()
        if now + timeout < operation.until:
            operation.until = now + timeout

        attempt: Attempt | None
        try:
            if operation.in_flight is not None:
                attempt = self._continue_fast_path(operation, now)
            elif must_poll():  # The fast path cannot be used, because it blocks in the kernel.
                attempt = self.begin(operation, now, operation.until)
            else:
                attempt = self.try_fast_path(operation, now, operation.until, monotonic)
            if attempt is None:  # The fast path has completed the call.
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

        Hot path: this takes a quarter of the time of a call that goes through an `Attempt`.

        Returns:
            None if the call is complete, or if the caller will read the replies later
            (`Operation.may_return_early`). Otherwise something unusual has happened, such as a
            missing connection or a late reply, and the caller must `pump` the returned `Attempt`.
        """
        # Now and then, look for lost connections and newer maps, which the fast path would miss.
        if now >= self._full_check_at and not self._attempts:
            self.pump(now)

        members = self.members
        router = self.feed.router
        if router is None or router is not members.routed:  # The links do not match the newest map.
            return self.begin(operation, now, deadline)
        if self._attempts:  # Replies to other calls may arrive on the same connections.
            return self.begin(operation, now, deadline)

        subsets = _subsets_by_link(operation, router, members.by_node)
        if not subsets:  # A link is missing or slow, or the keys do not fit in one message.
            return self.begin(operation, now, deadline)
        if deadline - now < len(subsets) * _MIN_TIME_PER_NODE_S:
            return self.begin(operation, now, deadline)

        # Send all requests first, so that the nodes work in parallel.
        unanswered: list[_FastRequest] = []
        for node, link, subset in subsets:
            members.last_rid = rid = members.last_rid + 1
            link_epoch = link.epoch
            deadline_ms = link.stamp(deadline)
            connection = link.send_request(
                self._encode_first_request(operation, subset, node, rid, deadline_ms)
            )
            if connection is None:  # The link is full, so leave the remaining keys to an `Attempt`.
                break
            unanswered.append(_FastRequest(connection, link, subset, rid, link_epoch, deadline_ms))
        unsent = subsets[len(unanswered) :]

        # Let the caller work while the nodes answer. `_continue_fast_path` reads the replies later.
        if operation.may_return_early and not unsent and all(map(_is_fully_sent, unanswered)):
            operation.in_flight = InFlight(self, os.getpid(), unanswered, now)
            return None
        return self._read_fast_replies(operation, unanswered, unsent, now, deadline, clock)

    def _continue_fast_path(self, operation: Operation, now: float) -> Attempt | None:
        """Read the replies to an operation that has returned early; see `try_fast_path`."""
        in_flight = cast(InFlight, operation.in_flight)
        operation.in_flight = None
        operation.until += now - in_flight.sent_at  # The caller's own work is not a delay.
        return self._read_fast_replies(
            operation, in_flight.requests, (), now, operation.until, monotonic
        )

    def _read_fast_replies(
        self,
        operation: Operation,
        unanswered: list[_FastRequest],
        unsent: Sequence[tuple[str, Link, KeyIndices]],
        now: float,
        deadline: float,
        clock: Callable[[], float],
    ) -> Attempt | None:
        """Read the replies to the fast path's requests. Return an `Attempt` for whatever is left.

        ``unsent`` has the subsets that could not be sent, as `_subsets_by_link` returns them.
        """
        exit_reason = None
        while unanswered:
            exit_reason = self._read_fast_reply(unanswered[0], operation, clock)
            if exit_reason is not None:
                break
            del unanswered[0]
        if exit_reason is None and not unsent:
            self._count_call(operation)
            return None

        # Hand the rest of the call to the retry logic.
        subsets_to_send = [subset for _, _, subset in unsent]
        if exit_reason is None:
            exit_reason = _FastPathExit()
        if exit_reason.omitted_keys:  # The first request was answered, but only in part.
            subsets_to_send.insert(0, exit_reason.omitted_keys)
            del unanswered[0]
        attempt = self._new_attempt(operation, now, deadline, subsets_to_send)
        now = clock()

        router = self.feed.router  # The fast path applies no map, so this has routed the requests.
        assert router is not None
        for request in unanswered:
            link = request.link
            member = router.tier_map.member(link.node)
            sent = Sent(link.node, request.rid, request.link_epoch, request.deadline_ms)
            subcall = attempt.resume(request.subset, member, sent, now)
            self._expect_reply(link, attempt, subcall, now)
        self._register(attempt)

        # Handle whatever has arrived in place of the reply to the first request.
        if exit_reason.unexpected_reply is not None:
            link = unanswered[0].link
            # The member did reply. A link that seems silent would never be asked for the map.
            link.silent_since = None
            self._dispatch(link, exit_reason.unexpected_reply, now)
        if exit_reason.decode_error:
            self._handle_invalid_reply(unanswered[0].link, exit_reason.decode_error)

        self._first_pump(attempt, now)
        return attempt

    def _encode_first_request(
        self, operation: Operation, subset: KeyIndices, node: str, rid: int, deadline_ms: int
    ) -> list[bytes]:
        """Encode the request that the fast path sends to ``node`` for the keys in ``subset``."""
        kind, build, _ = WIRE_FORMS[type(operation)]
        fields, body = build(operation, subset)
        if self._speeds.suspects:
            fields = self._without_files_if_slow(fields, node)

        # Hot path: every request passes here, and keyword arguments would slow it down.
        return encode_request(
            Request(
                kind or kind_of(operation),
                rid,
                self.feed.version,
                deadline_ms,
                self.client,
                False,  # noqa: FBT003 - this is not a retry
                fields,
                body,
                (node, self.feed.cluster_id),  # the recipient
            )
        )

    def _read_fast_reply(
        self, request: _FastRequest, operation: Operation, clock: Callable[[], float]
    ) -> _FastPathExit | None:
        """Wait briefly for one reply, and store its results in the operation.

        Return None on success, and otherwise the reason why the call needs the full retry logic.
        """
        frames = request.connection.frames()
        link = request.link
        if frames is None:  # timed out
            return _FastPathExit()
        try:
            reply = link.decode(frames, clock())
        except WireError as error:
            return _FastPathExit(decode_error=str(error))

        fixed_kind, _, read_reply = WIRE_FORMS[type(operation)]
        expected_kind = fixed_kind or kind_of(operation)
        if reply.rid != request.rid or reply.status is not OK or reply.kind is not expected_kind:
            return _FastPathExit(unexpected_reply=reply)

        self._note_answer(link, operation)
        try:
            omitted_keys = read_reply(operation, request.subset, reply)
        except ProtocolError:
            self.counts.bad_answers += 1
            self._count_call(operation)
            raise

        if reply.map_version > self.feed.version:
            self._full_check_at = 0.0  # Have the next call pick up the newer map.
            self.members.ask_for_map(link)
        if omitted_keys:
            return _FastPathExit(omitted_keys=omitted_keys)
        return None

    # --- what both paths share --------------------------------------------------------------------

    def _without_files_if_slow(self, fields: Fields, node: str) -> Fields:
        """Change a read so that a slow node does not include large values in its reply.

        The node then returns only their manifests, and the contents can be read from a replica.
        """
        router = self.feed.router
        if not isinstance(fields, Get) or router is None or router.tier_map.copies == 1:
            return fields

        other_nodes = (member.id for member in router.members if member.id != node)
        if self._speeds.is_avoided(node, other_nodes, monotonic()):
            return replace(fields, inline_bytes=0)
        return fields

    def _expect_reply(self, link: Link, attempt: Attempt, subcall: Subcall, now: float) -> None:
        """Register a sent request, so that its reply is passed to the right call."""
        link.silent_since = link.silent_since or now
        self._pending[subcall.rid] = (attempt, subcall)

    def _note_answer(self, link: Link, operation: Operation) -> None:
        """Record in the operation which node has answered, and end that node's outage."""
        operation.answered_by = link.node
        operation.router = self.feed.router
        operation.path = link.path
        operation.store_id = self.feed.cluster
        if self._outages.current:
            self._outages.end(ANYBODY)
            self._outages.end(link.node)

    def _count_call(self, operation: Operation) -> None:
        """Add a finished operation to the session's statistics."""
        self.counts.calls += operation.calls

    # --- attempts ---------------------------------------------------------------------------------

    def begin(
        self, operation: Operation, now: float, deadline: float, *, pumps: bool = True
    ) -> Attempt:
        """Start a call, and return its state machine, which the caller must pass to `end` later.

        If ``pumps`` is set, the requests are sent now where possible, instead of by the next pump.
        """
        attempt = self._new_attempt(operation, now, deadline)
        if self.feed.router is None:
            self.members.limit_seed_wait(now, deadline)

        if isinstance(operation, MapOp):
            # If the call names a key whose owner is connected, the map that we have is good enough.
            key = operation.unless_owner_of
            router = self.feed.router
            owner = router.owner_of(key) if key and router else None
            link = self.members.by_node.get(owner or "")

            if link is not None and link.is_up:
                self._complete_map_call(attempt, link)
            else:
                # The reply to the next renewal of the subscription will complete the call.
                operation.asked_after = self.members.last_rid
                self.members.renew_by(now)

        if not attempt.is_done:
            self._register(attempt)
            if pumps:
                self._first_pump(attempt, now)
        return attempt

    def _new_attempt(
        self,
        operation: Operation,
        began: float,
        deadline: float,
        subsets: list[KeyIndices] | None = None,
    ) -> Attempt:
        """Create the retry state machine for a call; ``subsets`` defaults to all of its keys."""
        return Attempt(
            operation,
            began,
            deadline,
            jitter=chance.random,
            subsets=subsets,
            budget=self._budget,
            calls=self.counts.calls,
        )

    def _register(self, attempt: Attempt) -> None:
        self._attempts[id(attempt)] = attempt
        self._attempts_to_step.append(attempt)

    def _first_pump(self, attempt: Attempt, now: float) -> None:
        """Send a new call's requests. If that raises, end the call, as the caller never gets it."""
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
        """Forget a call, and add it to the statistics. Replies that still arrive count as late."""
        self._attempts.pop(id(attempt), None)
        for rid in attempt.rids:
            self._pending.pop(rid, None)
        self.counts.retries += attempt.retries
        self.counts.retries_denied = self._budget.denied
        self.counts.rerouted += attempt.rerouted
        self._count_call(attempt.operation)

    @property
    def is_idle(self) -> bool:
        """Whether every call that was begun has been ended."""
        return not self._attempts

    # --- the pump ---------------------------------------------------------------------------------

    def pump(self, now: float, *, only_directly: bool = False) -> None:
        """Process all received messages and send all due requests, without blocking.

        Args:
            now: The monotonic time.
            only_directly: Nothing has arrived over ZeroMQ, so read only the direct TCP
                connections, unless the periodic check of all sockets is due.
        """
        members = self.members
        if only_directly and now < self._full_check_at:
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
            members.keep_subscription(now, self._is_call_waiting_for_map)
            self._step(now)
            self._full_check_at = now + FULL_CHECK_INTERVAL_S

        members.prepare_direct_connections(now)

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
        return min(self._step_at, self.members.next_timer_at)

    def _is_call_waiting_for_map(self) -> bool:
        return any(isinstance(attempt.operation, MapOp) for attempt in self._attempts.values())

    # --- the pump: what has arrived ---------------------------------------------------------------

    def _receive(self, link: Link, now: float, *, only_directly: bool = False) -> None:
        """Read and handle all messages that have arrived on a link."""
        while True:
            try:
                reply = link.receive(now, only_directly=only_directly)
            except WireError as error:
                self._handle_invalid_reply(link, str(error))
                continue
            if reply is None:
                return
            self._dispatch(link, reply, now)

    def _dispatch(self, link: Link, reply: Reply, now: float) -> None:
        """Pass a received message to whoever waits for it, and compare the sender's map version."""
        # Find out whether a call is waiting for this reply.
        is_for_waiting_call = False
        is_final = reply.status is not Status.WAITING  # After WAITING, another reply will follow.
        pending = self._pending.get(reply.rid)
        if pending is not None:
            attempt, subcall = pending
            if reply.kind is not kind_of(attempt.operation):
                self._handle_invalid_reply(
                    link, f"a {reply.kind.name} reply does not match the request"
                )
                return
            if is_final:
                self._pending.pop(reply.rid, None)
            # The ids differ if the call has abandoned this request, for example after a failover.
            is_for_waiting_call = subcall.rid == reply.rid

        if not is_for_waiting_call:
            self._handle_message_without_call(link, reply, now)
        elif is_final:
            self._handle_answer(link, reply, attempt, subcall, now)
        else:
            attempt.note_reply(subcall, reply, now)

        # Every message carries the version of its sender's map.
        if reply.map_version > self.feed.version:
            self.members.ask_for_map(link)
        elif reply.map_version < self.feed.version:
            self.members.note_older_map(link, now)

    def _handle_message_without_call(self, link: Link, reply: Reply, now: float) -> None:
        """Handle a push, a reply to a greeting or map request, or a reply that comes too late."""
        is_push = reply.rid == 0  # The node has sent this message without being asked.
        if is_push:
            self._handle_push(link, reply)
            self.members.note_quorum(link, reply, now)
            return

        # Replies have been read promptly since the oldest waiting call began.
        polling_since = next((attempt.began for attempt in self._attempts.values()), now)
        was_internal_request = self.members.pop_internal_request(reply.rid, now, polling_since)
        if not was_internal_request:
            self.counts.late_answers += 1
            return

        self._apply_map(link, reply)
        if self.feed.router is not None:
            # Complete the calls that wait for a fresh map, if they began before this request.
            for attempt in self._attempts.values():
                operation = attempt.operation
                if isinstance(operation, MapOp) and reply.rid > operation.asked_after:
                    self._complete_map_call(attempt, link)
            self.members.has_changed = True
        self.members.note_quorum(link, reply, now)

    def _handle_answer(
        self, link: Link, reply: Reply, attempt: Attempt, subcall: Subcall, now: float
    ) -> None:
        """Handle the final reply to one request of a call."""
        # A refusal may show that our map, or our estimate of the node's clock, is out of date.
        if reply.status is Status.STALE_MAP:
            self.counts.stale_maps += 1
            self._apply_map(link, reply)
        elif reply.status is Status.DEADLINE:
            link.offset_ms = reply.clock_ms - now * 1000
        elif reply.status in TRY_AGAIN:
            self.members.ask_others_for_map(link, now)

        # Update what we know about the speed of the link.
        if subcall.large_bytes:
            # A retry may have been sent without its body, so only a first try shows the speed.
            if subcall.tries == 1 and not subcall.is_asking:
                link.note_write(subcall.large_bytes, now - subcall.sent_at)
            self.members.has_changed = True  # There is room in the window again.
        elif now > subcall.sent_at + TARGET_S and self._is_part_of_burst(attempt, subcall):
            link.pulse.note_progress(now)
        is_distant = link.path.slack_s > 0
        has_carried_long_message = link.pulse.loaded_at > attempt.began
        if is_distant or has_carried_long_message:
            self._note_slow_answer(link, reply, attempt, subcall, now)
        if isinstance(attempt.operation, GetOp) and reply.status is OK:
            self._record_read_time(link, reply, attempt.operation, subcall)

        self._note_answer(link, attempt.operation)
        attempt.note_reply(subcall, reply, now)
        self._attempts_to_step.append(attempt)

    def _record_read_time(self, link: Link, reply: Reply, read: GetOp, subcall: Subcall) -> None:
        """Record how long a member took to answer a read, and its speed if the values are large."""
        now = monotonic()
        took_s = now - subcall.sent_at
        has_large_values = len(reply.body) >= MIN_BYTES * len(subcall.subset)
        if has_large_values:
            measurement = Measurement(len(reply.body), took_s, link.path.is_far)
            self._speeds.note(link.node, measurement, now)
        else:
            read.answer_times[link.node] = took_s

    def _is_part_of_burst(self, attempt: Attempt, subcall: Subcall) -> bool:
        """Return whether this is one of many small writes that together fill the link.

        A node reports progress only while it receives a large message. During a burst of small
        writes, their replies are the only sign of progress.
        """
        is_small = _small_write_bytes(attempt.operation, subcall.subset) > 0
        return is_small and self._unanswered_small_bytes()[subcall.node] >= LARGE_BYTES

    def _unanswered_small_bytes(self) -> Counter[str | None]:
        """Return the bytes of small writes in flight, by node. Cached until the next `_step`."""
        if self._small_bytes_by_node is None:
            self._small_bytes_by_node = Counter()
            for attempt, sent in self._pending.values():
                self._small_bytes_by_node[sent.node] += _small_write_bytes(
                    attempt.operation, sent.subset
                )
        return self._small_bytes_by_node

    def _note_slow_answer(
        self, link: Link, reply: Reply, attempt: Attempt, subcall: Subcall, now: float
    ) -> None:
        """Update the round-trip time and congestion window of a slow link after a reply."""
        took_s = monotonic() - subcall.sent_at
        round_trip_s = link.round_trip.smoothed_s
        if subcall.resend_count == 0 and 0 < took_s < round_trip_s / 2:
            # The estimate is far too high: a pause of this process made the member seem distant.
            link.measure(took_s)

        size_bytes = _small_write_bytes(attempt.operation, subcall.subset)
        if size_bytes:
            queueing_delay_s = now - subcall.sent_at - round_trip_s
            link.window.note_answer(size_bytes, queueing_delay_s)

        if reply.status is OK:
            # Later calls may be queued behind this one, and count its answer as their progress.
            link.pulse.served = attempt.number, now

    def _handle_push(self, link: Link, reply: Reply) -> None:
        """Handle a message that answers no request: a complaint about a message, or a new map."""
        if isinstance(reply.fields, Refusal) and reply.status is Status.FORBIDDEN:
            link.offset_ms = None  # The link is not ready, although the node has answered.
            text = f"the node at {link.address} refuses this client: {reply.fields.text}"
            self._refuse_link(link, with_cause(Unauthorized(text), ErrorCause.OTHER_USERS_NODE))
        elif isinstance(reply.fields, Refusal):
            self._handle_invalid_reply(link, reply.fields.text)
        elif reply.kind is Kind.MAP_PUSH:
            self._apply_map(link, reply)

    def _apply_map(self, link: Link, reply: Reply) -> None:
        try:
            self.members.apply_map(link, reply)
        except ProtocolError as error:
            self._handle_invalid_reply(link, str(error))

    def _complete_map_call(self, attempt: Attempt, link: Link) -> None:
        attempt.operation.answered_by = link.node
        attempt.operation.router = self.feed.router
        attempt.operation.path = link.path
        attempt.succeed()

    def _handle_invalid_reply(self, link: Link, text: str) -> None:
        """Fail all calls that wait for this member, since the invalid reply may belong to any."""
        self.counts.bad_answers += 1
        problem = f"this client and {link.address} cannot understand each other: {text}"

        # A node of an earlier release reports a newer kind of request as malformed.
        router = self.feed.router
        member = router.tier_map.member(link.node or "") if router else None
        if member and member.release and member.release < THIS_RELEASE:
            problem += (
                f"; {member.id} runs tiercluster {member.release}, and this client "
                f"{THIS_RELEASE}: upgrade the nodes before their clients"
            )

        self._refuse_link(link, protocol_error(problem))

    def _refuse_link(self, link: Link, error: TierclusterError) -> None:
        """Record why a member cannot be used, and fail the calls that wait for it."""
        link.refusal = error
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
            attempts = [
                attempt for attempt in self._attempts_to_step if id(attempt) in self._attempts
            ]
        self._attempts_to_step.clear()

        # The bytes in flight are counted again when they are next needed.
        self._large_bytes_by_node = None
        self._small_bytes_by_node = None

        has_slow_link = bool(attempts) and self.members.is_any_slow(now)
        for attempt in attempts:
            is_overdue = now >= attempt.deadline
            if has_slow_link or (is_overdue and attempt.starved_wait_s):
                # Extend the call's deadline if its connections are still making progress.
                attempt.allow(self.members.measure_pace(attempt), now)
            if not attempt.is_done:
                self._step_call(attempt, now)
            if attempt.is_done and self.keeps_finished:
                self._finished.append(attempt)

        # Schedule the next check of all calls.
        if attempts and self.members.is_watched:
            self._step_at = min(self._step_at, now + LOOK_S)
        self._step_at = max(self._step_at, now + _MIN_STEP_INTERVAL_S)

    def _step_call(self, attempt: Attempt, now: float) -> None:
        """Send a call's due requests, or fail the call if it cannot succeed any more."""
        patience = attempt.operation.patience
        always_waits = patience >= Patience.ALWAYS

        # Fail fast if earlier calls have found that a node which this call needs is unreachable.
        if self._outages.current and not always_waits and not attempt.has_progressed:
            error = self._outage_error(attempt, now)
            if error is not None:
                _give_up(attempt, error)
                return

        members = self.members
        waits_for_restart = always_waits or (patience is Patience.ONCE and now < attempt.deadline)
        error = None
        if members.conflict is not None:  # The given addresses belong to different clusters.
            error = members.conflict
        elif members.all_failed_since(attempt.began) and not (
            waits_for_restart and members.may_be_restarting
        ):
            error = members.unreachable_error([ANYBODY])
        elif now >= attempt.deadline:
            error = members.explain_timeout(attempt)

        if error is not None:
            _give_up(attempt, error)
        else:
            for subcall in attempt.step(now, self.feed.router, members.connection_epoch):
                if not self._send(attempt, subcall, now):  # The link is full, so try again soon.
                    self._step_at = min(self._step_at, now + STEP_S)
            self._step_at = min(self._step_at, attempt.wake_at(now))
            if waits_for_restart and not attempt.is_done:
                self._warn_of_long_wait(attempt, now)

        # Remember who was unreachable, so that later calls can fail fast.
        if attempt.error is not None:
            for node in members.disconnected_members(attempt):
                self._outages.note(node, now)

    def _warn_of_long_wait(self, attempt: Attempt, now: float) -> None:
        """Say why a call keeps waiting for a lost connection, since that may look like a hang."""
        warn_at = attempt.began + SILENT_WAIT_S
        if now < warn_at:
            self._step_at = min(self._step_at, warn_at)
            return

        # A client without a map has never been connected, and soon gives up with an error.
        remaining_s = attempt.deadline - now
        if self.feed.router is None or remaining_s < 1:
            return
        disconnected = self.members.disconnected_members(attempt)
        if disconnected and self._outages.begin_announced_wait(now, attempt.deadline):
            _log.warning(
                "the connection to the cache is lost: %s. Waiting up to %.0f s for it to return",
                self.members.unreachable_error(disconnected),
                remaining_s,
            )

    def _outage_error(self, attempt: Attempt, now: float) -> TierclusterError | None:
        """Return an error to fail fast with if all members that the call needs are in an outage.

        None means that the call should go on waiting.
        """
        disconnected = self.members.disconnected_members(attempt)
        self._step_at = min(self._step_at, now + PROBE_S)
        if not disconnected:
            return None

        for node in disconnected:
            if not self._outages.should_fail_fast(node, attempt.number, attempt.began, now):
                return None
        return self.members.unreachable_error(disconnected)

    def _send(self, attempt: Attempt, subcall: Subcall, now: float) -> bool:
        """Send or resend the request for one group of keys; return False if the link is full."""
        router = self.feed.router
        members = self.members
        operation = attempt.operation
        assert router is not None
        node = attempt.target(subcall, router)
        assert node is not None
        link = members.by_node[node]
        is_resend = subcall.rid != 0

        # Flow control: large writes are always limited, and small writes only on a slow link.
        large_bytes = _large_write_bytes(operation, subcall.subset)
        is_new_large_write = large_bytes and not subcall.large_bytes
        if is_new_large_write and not self._reserve_large_window(node, large_bytes):
            return False

        is_distant = link.path.slack_s > 0
        is_retry = subcall.tries > 0
        is_slow = is_distant or (is_retry and link.pulse.is_loaded(now))
        if is_slow and not is_resend and not self._reserve_small_window(link, operation, subcall):
            return False

        if is_resend:
            sent = _prepare_resend(attempt, subcall, node, link, large_bytes)
        else:
            members.last_rid += 1
            sent = _prepare_new_request(attempt, subcall, node, link, members.last_rid, large_bytes)
            if self._must_ask_for_room(operation, subcall, node, link):
                sent = sent._replace(is_asking=True)

        frames = self._encode_subcall(attempt, subcall, link, sent, now)
        if link.send_request(frames) is None:
            return False

        attempt.note_sent(subcall, sent, now)
        self._expect_reply(link, attempt, subcall, now)
        if len(frames[-1]) >= link.quick_bytes:
            link.pulse.sent_long(now)
        if is_resend:  # The node may have failed, so look for a newer map soon.
            members.renew_by(now + HURRIED_RENEW_S)
        return True

    def _must_ask_for_room(
        self, operation: Operation, subcall: Subcall, node: str, link: Link
    ) -> bool:
        """Return whether the node must reserve memory before a new request may bring its body.

        ``link.unreserved_bytes`` is how much the node accepts from us without a reservation.
        """
        if link.unreserved_bytes == math.inf:  # The node has set no limit.
            return False

        node_has_body = subcall.body_at.node == node
        if node_has_body or _reservation_id(subcall, node):
            return False
        if operation.node is not None:  # The operation writes a piece of a large value.
            return operation.total_size() > link.unreserved_bytes

        # `_reserve_large_window` has normally added this write to the bytes in flight already.
        size_bytes = _large_write_bytes(operation, subcall.subset)
        in_flight_bytes = max(self._unanswered_large_bytes()[node], size_bytes)
        return size_bytes > 0 and in_flight_bytes > link.unreserved_bytes

    def _reserve_large_window(self, node: str, size_bytes: int) -> bool:
        """Count a large write against the limit on bytes in flight to a node.

        Return False, without counting the write, if the limit is already reached.
        """
        in_flight_bytes = self._unanswered_large_bytes()
        if in_flight_bytes[node] >= WINDOW_BYTES:
            return False

        in_flight_bytes[node] += size_bytes
        return True

    def _unanswered_large_bytes(self) -> Counter[str | None]:
        """Return the bytes of large writes in flight, by node. Cached until the next `_step`.

        Refused writes whose bodies the node has kept are included, so that their retries are not
        delayed behind further bodies.
        """
        if self._large_bytes_by_node is None:
            self._large_bytes_by_node = Counter()
            for attempt in self._attempts.values():
                if attempt.is_done:
                    continue
                for subcall in attempt.subcalls:
                    node = subcall.node or subcall.body_at.node
                    self._large_bytes_by_node[node] += subcall.large_bytes
        return self._large_bytes_by_node

    def _reserve_small_window(self, link: Link, operation: Operation, subcall: Subcall) -> bool:
        """Reserve room for a small write in a slow link's congestion window; False if full."""
        size_bytes = _small_write_bytes(operation, subcall.subset)
        if not size_bytes:  # Congestion control does not apply to this request.
            return True

        in_flight_bytes = self._unanswered_small_bytes()
        if in_flight_bytes[link.node] >= link.window.size_bytes:
            return False

        in_flight_bytes[link.node] += size_bytes
        return True

    def _encode_subcall(
        self, attempt: Attempt, subcall: Subcall, link: Link, sent: Sent, now: float
    ) -> list[bytes]:
        """Encode the request for one group of keys, with the id and deadline given in ``sent``."""
        operation = attempt.operation
        fields, body = build_request(operation, subcall.subset)
        if self._speeds.suspects:
            fields = self._without_files_if_slow(fields, sent.node)

        # Large writes and writes over slow links need an extra header, of the type `Slow`.
        is_resend = subcall.rid != 0
        refused_request = subcall.body_at  # an earlier try, whose large body its node has kept
        slow_header = None
        if refused_request.node == sent.node and not is_resend:
            # Tell the node to reuse the body that it has kept, instead of sending that again.
            slow_header = Slow(
                kept_ms=sent.kept_ms, body_of=refused_request.rid, body_bytes=len(body)
            )
            body = b""
        elif sent.is_asking:
            # Only ask the node to reserve memory. The body follows in a later request.
            waited_ms = max(int((now - attempt.began) * 1000), 0)
            slow_header = Slow(asked_bytes=len(body), waited_ms=waited_ms)
            body = b""
        elif reservation_id := _reservation_id(subcall, sent.node):
            # Send the body, into the memory that the node has reserved for it.
            slow_header = Slow(kept_ms=sent.kept_ms, room_of=reservation_id)
        elif sent.kept_ms:
            # Only ask the node to remember the request's id for this long after its deadline.
            slow_header = Slow(kept_ms=sent.kept_ms)

        # An abandoned request may have been applied, for example by an owner that then went down.
        # Send its id and time along, so that the node does not apply the write a second time.
        abandoned_rid = subcall.prior  # 0 if there is none
        abandoned_sent_ms = link.stamp(subcall.began) if abandoned_rid else 0

        request = Request(
            kind=kind_of(operation),
            rid=sent.rid,
            map_version=self.feed.version,
            deadline_ms=sent.stamp,
            client=self.client,
            retry=is_resend or abandoned_rid != 0,
            fields=fields,
            body=body,
            to=(sent.node, self.feed.cluster_id),
            prior=abandoned_rid,
            began_ms=abandoned_sent_ms,
            slow=slow_header,
        )
        return encode_request(request)

    # --- the whole session ------------------------------------------------------------------------

    def forget_outages(self) -> None:
        """Stop failing fast, because the members are known to be back. Any thread may call this."""
        self._outages.current.clear()

    def close(self) -> None:
        """Close all connections, and fail the calls in progress."""
        self.is_closed = True
        self.members.close()
        self._fail_all(ClientClosed("the client was closed"))

    def _fail_all(self, error: TierclusterError) -> None:
        for attempt in self._attempts.values():
            attempt.fail(error)
            self._finished.append(attempt)


def _large_write_bytes(operation: Operation, subset: KeyIndices) -> int:
    """Return the size of a write's values if it is at least LARGE_BYTES, or else 0."""
    if not operation.is_write or operation.total_size() < LARGE_BYTES:
        return 0
    size_bytes = sum(map(operation.size, subset))
    return size_bytes if size_bytes >= LARGE_BYTES else 0


def _small_write_bytes(operation: Operation, subset: KeyIndices) -> int:
    """Return the size of a write's values if congestion control applies to it, or else 0.

    That is so from TINY_BYTES up to, but not including, LARGE_BYTES.
    """
    size_bytes = sum(map(operation.size, subset)) if operation.is_write else 0
    return size_bytes if TINY_BYTES <= size_bytes < LARGE_BYTES else 0


def _reservation_id(subcall: Subcall, node: str) -> int | None:
    """Return the id of the request for which this node has reserved room, if it has."""
    if subcall.room_at is None:
        return None
    return subcall.room_at.rid if subcall.room_at.node == node else None


def _prepare_new_request(
    attempt: Attempt, subcall: Subcall, node: str, link: Link, rid: int, large_bytes: int
) -> Sent:
    """Choose the deadline of a new request, and for how long the node must remember its id.

    ``rid`` is the request's id, and ``large_bytes`` is the size of its body if that is large, or 0.
    """
    is_write = attempt.operation.is_write
    is_distant = link.path.slack_s > 0

    # A slow write may be retried after its first deadline, and must still be recognized then.
    remember_s = 0.0
    if is_write and (is_distant or large_bytes >= link.quick_bytes):
        remember_s = KEPT_S + large_bytes / SLOWEST_BYTES_PER_S
    deadline = attempt.deadline_for(subcall, remember_s)
    # The node may forget the id at `horizon`. The request gives that time relative to its deadline.
    kept_ms = int((subcall.horizon - deadline) * 1000)

    if is_distant and not is_write:
        # The read may be queued behind a large message, and a late read does no harm.
        deadline = max(deadline, link.pulse.quiet_at)

    deadline_ms = link.stamp(deadline)
    return Sent(node, rid, link.epoch, deadline_ms, kept_ms, large_bytes)


def _prepare_resend(
    attempt: Attempt, subcall: Subcall, node: str, link: Link, size_bytes: int
) -> Sent:
    """Choose the deadline with which to resend a request under its original id.

    If the call's deadline was extended, so is the request's, but never past the time at which the
    node forgets the id. After that time, the node could apply the request a second time.
    """
    # A stamp is a deadline in ms on the node's clock. The node remembers the id for `kept_ms` after
    # the stamp that we sent, so that is the most that we can add. A freshly computed stamp would
    # not be safe: if our estimate of the node's clock has changed, it could be past that time.
    wanted_extension_ms = max(link.stamp(attempt.deadline) - subcall.stamp, 0)
    extension_ms = min(wanted_extension_ms, subcall.kept_ms)

    return Sent(
        node=node,
        rid=subcall.rid,
        link_epoch=link.epoch,
        stamp=subcall.stamp + extension_ms,
        kept_ms=subcall.kept_ms - extension_ms,
        large_bytes=size_bytes,
        is_asking=subcall.is_asking,
    )


def _give_up(attempt: Attempt, error: TierclusterError) -> None:
    """Fail a call. If it has already sent a write, the error says that its outcome is unknown."""
    if attempt.operation.is_write and attempt.rids:
        error_class = NoQuorum if isinstance(error, NoQuorum) else Unavailable
        error = error_class(f"it is not known whether this was applied: {error}")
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

    # Hot path: most calls have a single key, which needs no grouping.
    if len(keys) == 1:
        node = operation.node or router.owner_of(keys[0]) or ""
        link = links.get(node)
        if link is None or link.offset_ms is None or type(operation) is MapOp:
            return ()  # not connected, not greeted yet, or a request for the map
        if link.path.slack_s or size_bytes >= link.quick_bytes:  # a distant node or a long message
            return ()
        return ((node, link, _ONLY_KEY),)

    if not keys or not fits_one_message(operation):
        return ()

    sole_owner = operation.node or router.sole_owner(keys)
    all_indices = range(len(keys))
    by_owner = {sole_owner: all_indices} if sole_owner else router.by_owner(keys, all_indices)

    subsets = []
    for owner, indices in by_owner.items():
        link = links.get(owner or "")
        if link is None or link.offset_ms is None:  # not connected, or not greeted yet
            return ()
        if link.path.slack_s or size_bytes >= link.quick_bytes:  # too slow for the fast path
            return ()
        subsets.append((owner or "", link, tuple(indices)))
    return subsets


@dataclass(slots=True)
class _FastRequest:
    """A request that the fast path has sent, and whose reply will arrive on ``connection``."""

    connection: Direct | Link
    link: Link
    subset: KeyIndices
    rid: int
    link_epoch: int
    deadline_ms: int  # on the node's clock


def _is_fully_sent(request: _FastRequest) -> bool:
    """Return whether a request will reach its node without any further call of the session."""
    connection = request.connection
    return not (isinstance(connection, Direct) and connection.is_writing)


class InFlight(NamedTuple):
    """The requests of an operation that has returned early, whose replies are still to be read.

    Attributes:
        session: It serves no other call until then.
        pid: The process that has sent the requests.
    """

    session: Session
    pid: int
    requests: list[_FastRequest]
    sent_at: float


class _FastPathExit(NamedTuple):
    """Why the fast path could not complete a call, so that it needs the full retry logic.

    If no field is set, a request could not be sent, or its reply did not come in time.

    Attributes:
        unexpected_reply: A refusal, or a message that does not answer the request.
        decode_error: Why a received message could not be decoded.
        omitted_keys: The indices of the keys that the reply left out, to be requested again.
    """

    unexpected_reply: Reply | None = None
    decode_error: str | None = None
    omitted_keys: KeyIndices = ()
