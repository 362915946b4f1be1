"""The connections of one thread (or event loop) to the cluster, and the calls on them.

The shell around `attempt` and `map_feed`: it opens links, greets members, follows the tier map
through one of them, sends the requests of attempts and hands them the answers. `pump` does all of
that without waiting; its caller waits on the sockets in its own way (`blocking`: poll;
`event_loop`: the event loop).
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import NamedTuple

import zmq

from tiercluster.cluster.errors import ProtocolError, TierclusterError, Unavailable
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.direct import AGAIN_S, Direct, connect
from tiercluster.cluster.net.link import QUICK_WAIT_MS, Link
from tiercluster.cluster.net.sockets import Context
from tiercluster.cluster.protocol.codec import decode_reply, encode_request
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    OK,
    Kind,
    Refusal,
    Reply,
    Request,
    Status,
    WireError,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.tiermap import Member

from .attempt import Asking, Attempt, Retries
from .members import ANYBODY, HURRIED_RENEW_S, LOOK_S, RENEW_S, Members, Outages
from .operations import LookOp, Operation, Part, fits_one_message

CHORES_S = 0.05  # between checks of all connections while the fast path succeeds
STEP_S = 0.005  # between checks of all waiting calls, unless something happened


class Session:
    """Not thread-safe, but one thread may hand it over to another."""

    def __init__(
        self,
        context: Context,
        seeds: tuple[str, ...],
        keys: CurveKeys | None,
        router: Router | None = None,
        opened: Callable[[Link], None] | None = None,
        closing: Callable[[Link], None] | None = None,
        outages: Outages | None = None,
    ) -> None:
        """``opened`` and ``closing`` are called with each link, for a caller that waits on its
        sockets; ``router``: a map to start with; ``outages``: shared by all sessions of a
        client."""
        self.context = context
        self.client = os.urandom(CLIENT_ID_BYTES)
        self._members = Members(context, seeds, keys, self.client, router, opened, closing)
        self._directs = DirectLinks(self.client, opened, closing)
        self.feed = self._members.feed
        self.counts = Counts()
        self._retries = Retries()
        self._outages = outages if outages is not None else Outages()
        self.keeps_finished = opened is not None
        self._attempts: dict[int, Attempt] = {}  # by id()
        self._asked: dict[int, tuple[Attempt, Asking]] = {}
        self._chores_at = 0.0
        self._step_at = 0.0
        self._fresh: list[Attempt] = []
        self._finished: list[Attempt] = []
        self.is_closed = False

    # --- calls ----------------------------------------------------------------------------------

    def _attempt(
        self, operation: Operation, began: float, deadline: float, parts: list[Part] | None = None
    ) -> Attempt:
        return Attempt(
            operation, began, deadline, random.random, parts, self._retries, self.counts.calls
        )

    def begin(
        self, operation: Operation, now: float, deadline: float, *, pumps: bool = True
    ) -> Attempt:
        """Start a call and, if ``pumps``, send what can be sent now. End it with `end`."""
        attempt = self._attempt(operation, now, deadline)
        if isinstance(operation, LookOp):
            operation.asked_after = self._members.last_rid
            self._members.renew_at = now
        if not attempt.is_done:
            self._add(attempt)
            if pumps:
                self._first_pump(attempt, now)
        return attempt

    def _first_pump(self, attempt: Attempt, now: float) -> None:
        try:
            self.pump(now)
        except BaseException:
            self.end(attempt)
            raise

    def _add(self, attempt: Attempt) -> None:
        self._attempts[id(attempt)] = attempt
        self._fresh.append(attempt)

    def end(self, attempt: Attempt) -> None:
        """Forget a call; answers that still come count as late."""
        self._attempts.pop(id(attempt), None)
        for rid in attempt.rids:
            self._asked.pop(rid, None)
        self.counts.retries += attempt.retries
        self.counts.retries_denied = self._retries.denied
        self.counts.rerouted += attempt.rerouted
        self._count(attempt.operation)

    def pop_finished(self) -> list[Attempt]:
        """The calls that are done and were not returned before, if `keeps_finished`. One may be
        listed twice, or may have been ended already."""
        finished, self._finished = self._finished, []
        return finished

    def _count(self, operation: Operation) -> None:
        counts, (hits, misses) = self.counts, operation.hits_and_misses()
        counts.calls += operation.calls
        counts.hits += hits
        counts.misses += misses

    # --- the pump -------------------------------------------------------------------------------

    def pump(self, now: float, *, only_directly: bool = False) -> None:
        """Process all that has arrived and send all that is due. Never waits. ``only_directly``:
        nothing has arrived over ZeroMQ, so it is checked only every CHORES_S."""
        members = self._members
        if only_directly and now < self._chores_at and not any(k.needs_care for k in members):
            for link in members:
                self._read(link, now, only_directly=True)
            self._step(now)
            return
        if not members.links:
            members.open_more()
        for link in members:
            members.look_after(link, now)
            self._read(link, now)
            self._directs.look_after(link, now)
        members.follow(now, self._is_looking)
        self._step(now)
        self._chores_at = now + CHORES_S

    def pump_or_fail(self, now: float, *, only_directly: bool = False) -> None:
        """`pump` for a session of many callers: an error fails their calls, and is not raised."""
        try:
            self.pump(now, only_directly=only_directly)
        except Unavailable as error:  # an address that no socket can connect to
            self.fail_all(error)
        except zmq.ZMQError as error:
            self.fail_all(Unavailable(f"the connection failed: {error}"))

    def _is_looking(self) -> bool:
        return any(isinstance(a.operation, LookOp) for a in self._attempts.values())

    def wake_at(self) -> float:
        """When to pump again if nothing arrives."""
        return min(self._step_at, self._members.renew_at)

    def _read(self, link: Link, now: float, *, only_directly: bool = False) -> None:
        while True:
            try:
                reply = link.receive(now, only_directly=only_directly)
            except WireError as error:
                self._bad_answer(link, str(error))
                continue
            if reply is None:
                return
            self._dispatch(link, reply, now)

    def _bad_answer(self, link: Link, text: str) -> None:
        """Fail all calls that wait for this member: an unreadable answer may belong to any of
        them."""
        self.counts.bad_answers += 1
        link.refusal = ProtocolError(
            f"this client cannot read a message from {link.address}: {text}"
        )
        for attempt in self._attempts.values():
            if any(ask.node == link.node for ask in attempt.asks):
                attempt.fail(link.refusal)
        self._members.happened = True

    def _dispatch(self, link: Link, reply: Reply, now: float) -> None:
        asked = self._asked.get(reply.rid)
        if asked is not None and reply.kind is not asked[0].operation.kind:
            self._bad_answer(link, f"a {reply.kind.name} reply does not match the request")
            return
        self._asked.pop(reply.rid, None)
        if asked is not None and asked[1].rid == reply.rid:
            self._answered(link, reply, *asked, now)
        elif reply.rid == 0:
            self._pushed(link, reply)
        elif self._members.was_ours(reply.rid):
            self._take_map(link, reply)
            self._looked(link, reply.rid)
        else:
            self.counts.late_answers += 1
        if reply.map_version > self.feed.version:
            self._members.want_map(link)

    def _answered(
        self, link: Link, reply: Reply, attempt: Attempt, ask: Asking, now: float
    ) -> None:
        if reply.status is Status.STALE_MAP:
            self.counts.stale_maps += 1
            self._take_map(link, reply)
        elif reply.status is Status.DEADLINE:
            link.offset_ms = reply.clock_ms - now * 1000
        elif reply.status in (Status.RETRY, Status.READ_ONLY):
            self._members.look_elsewhere(link, now)
        if self._outages:
            self._heard(link)
        operation = attempt.operation
        operation.answered_by, operation.router = link.node, self.feed.router
        attempt.answered(ask, reply, now)
        self._fresh.append(attempt)

    def _pushed(self, link: Link, reply: Reply) -> None:
        if isinstance(reply.fields, Refusal):
            self._bad_answer(link, reply.fields.text)
        elif reply.kind is Kind.MAP_PUSH:
            self._take_map(link, reply)

    def _take_map(self, link: Link, reply: Reply) -> None:
        try:
            self._members.take_map(link, reply)
        except ProtocolError as error:
            self._bad_answer(link, str(error))

    def _looked(self, link: Link, rid: int) -> None:
        """A member answered a request of the session itself. That completes each `LookOp` that
        began before the request was sent."""
        if self.feed.router is None:
            return
        for attempt in self._attempts.values():
            operation = attempt.operation
            if isinstance(operation, LookOp) and rid > operation.asked_after:
                operation.router = self.feed.router
                operation.answered_by = link.node
                attempt.asks.clear()
        self._members.happened = True

    def links(self) -> Iterator[Link]:
        """All connections, for callers that wait on their sockets."""
        return iter(self._members)

    # --- attempts -------------------------------------------------------------------------------

    def _step(self, now: float) -> None:
        """Advance the calls with new events, or all calls after a change that may affect any."""
        self._members.route()
        if self._members.happened or now >= self._step_at:
            self._members.happened = False
            self._fresh.clear()
            attempts = list(self._attempts.values())
            self._step_at = now + RENEW_S
        else:
            attempts = [a for a in self._fresh if id(a) in self._attempts]
            self._fresh.clear()
        for attempt in attempts:
            if not attempt.is_done:
                self._step_one(attempt, now)
            if attempt.is_done and self.keeps_finished:
                self._finished.append(attempt)
        self._step_at = max(self._step_at, now + 0.0005)

    def _step_one(self, attempt: Attempt, now: float) -> None:
        refusal = self._known_refusal(attempt, now) if self._outages else None
        if refusal is not None:
            self._refuse(attempt, refusal)
            return
        self._try(attempt, now)
        if attempt.error is not None:
            for who in self._members.absent(attempt):
                self._outages.note(who, now)

    def _try(self, attempt: Attempt, now: float) -> None:
        refusal = self._members.nobody(attempt.began)
        if refusal is None and now >= attempt.deadline:
            refusal = self._members.refusal(attempt)
        if refusal is not None:
            self._refuse(attempt, refusal)
            return
        for asking in attempt.step(now, self.feed.router, self._members.reach):
            if not self._send(attempt, asking, now):
                self._step_at = min(self._step_at, now + STEP_S)
        self._step_at = min(self._step_at, attempt.wake_at())

    def _refuse(self, attempt: Attempt, refusal: TierclusterError) -> None:
        if attempt.operation.is_write and attempt.rids:
            refusal = Unavailable(f"it is not known whether this was applied: {refusal}")
        attempt.fail(refusal)

    def _known_refusal(self, attempt: Attempt, now: float) -> TierclusterError | None:
        """The error to fail with at once, if earlier calls have waited in vain for all members that
        this one needs."""
        absent, call = self._members.absent(attempt), id(attempt)
        self._step_at = min(self._step_at, now + LOOK_S)
        is_over = self._outages.is_over_for
        if not absent or not all(is_over(who, call, attempt.began, now) for who in absent):
            return None
        return self._members.no_way_to(absent)

    def _heard(self, link: Link) -> None:
        self._outages.over(ANYBODY)
        self._outages.over(link.node)

    def _send(self, attempt: Attempt, ask: Asking, now: float) -> bool:
        router = self.feed.router
        assert router is not None
        operation = attempt.operation
        node = attempt.target(ask, router)
        assert node is not None
        link = self._members.by_node[node]
        rid, is_retry = ask.rid, ask.rid != 0
        if not is_retry:
            self._members.last_rid = rid = self._members.last_rid + 1
        if not is_retry:
            # The node forgets a write at its deadline. So a retry keeps the first deadline, even if
            # our estimate of the node's clock has changed.
            ask.stamp = link.stamp(attempt.deadline)
        asked, body = operation.build_request(ask.part)
        request = Request(
            operation.kind,
            rid,
            router.version,
            ask.stamp,
            self.client,
            is_retry or bool(ask.prior),
            asked,
            body,
            ask.prior,
            link.stamp(ask.began) if ask.prior else 0,
        )
        if link.ask(encode_request(request)) is None:
            return False
        attempt.sent(ask, node, rid, link.epoch, now)
        link.silent_since = link.silent_since or now
        self._asked[rid] = (attempt, ask)
        if is_retry:
            self._members.renew_at = min(self._members.renew_at, now + HURRIED_RENEW_S)
        return True

    def use_keys(self, keys: CurveKeys) -> None:
        """Reconnect with these keys; pending requests are resent."""
        self._members.use_keys(keys)

    def close(self) -> None:
        self.is_closed = True
        self._members.close()
        self.fail_all(Unavailable("the client was closed"))

    def fail_all(self, error: TierclusterError) -> None:
        """Fail every waiting call."""
        for attempt in self._attempts.values():
            attempt.fail(error)
            self._finished.append(attempt)


# --- Fast path ------------------------------------------------------------------------------------
# The fast path of a call: send each owner its part, then take the answers in turn.
#
# Nothing is polled, planned or repeated here. Anything unusual (no connection, a newer map, an
# answer that is not OK or does not come at once) ends the path, and the call continues as an
# `Attempt`.

# Time to allow for each owner, so that the path can be left before the deadline.
_LEAST_TIME_S = 2 * QUICK_WAIT_MS / 1000
_ONE: Part = (0,)
Ways = Sequence[tuple[Link, Part]]


@dataclass(slots=True)
class Question:
    """A part that was sent. ``way``: the connection that delivers the answer; ``link_epoch``: that
    connection's epoch; ``stamp``: the deadline on the member's clock."""

    way: Direct | Link
    link: Link
    part: Part
    rid: int
    link_epoch: int
    stamp: int


class Received(NamedTuple):
    """An unusual outcome. ``bad``: why the reply is invalid; ``left``: keys to request again."""

    reply: Reply | None = None
    bad: str = ""
    left: Part = ()


NOTHING = Received()


class QuickSession(Session):
    """The session of a thread, which may wait for one socket at a time."""

    def quick(
        self, operation: Operation, now: float, deadline: float, clock: Callable[[], float]
    ) -> Attempt | None:
        """Try the fast path: send each owner its part, then take the answers in turn.
        None: done; otherwise the attempt, to be continued with `pump`."""
        if now >= self._chores_at and not self._attempts:
            self.pump(now)
        members, router = self._members, self.feed.router
        if router is None or router is not members.routed or self._attempts:
            return self.begin(operation, now, deadline)
        ways = _ways_of(operation, router, members.by_node)
        if not ways or deadline - now < len(ways) * _LEAST_TIME_S:
            return self.begin(operation, now, deadline)
        questions: list[Question] = []
        for link, part in ways:
            members.last_rid = rid = members.last_rid + 1
            epoch, stamp = link.epoch, link.stamp(deadline)
            asked, body = operation.build_request(part)
            request = Request(
                operation.kind, rid, router.version, stamp, self.client, False, asked, body
            )
            way = link.ask(encode_request(request))
            if way is None:
                break
            questions.append(Question(way, link, part, rid, epoch, stamp))
        unsent, answer = ways[len(questions) :], None
        while questions and (answer := self._answer_to(questions[0], operation, clock)) is None:
            del questions[0]
        if answer is None and not unsent:
            self._count(operation)
            return None
        parts, answer = [part for _, part in unsent], answer or NOTHING
        if answer.left:
            parts, questions = [answer.left, *parts], questions[1:]
        attempt = self._attempt(operation, now, deadline, parts)
        return self._leave_fast_path(attempt, questions, answer, clock())

    def _answer_to(
        self, question: Question, operation: Operation, clock: Callable[[], float]
    ) -> Received | None:
        """None if the answer was OK and has been consumed; otherwise the unusual outcome."""
        frames, link = question.way.frames(), question.link
        if frames is None:  # timed out
            return NOTHING
        try:
            reply = decode_reply(frames)
        except WireError as error:
            return Received(bad=str(error))
        link.heard(reply.clock_ms, clock())
        if self._outages:
            self._heard(link)
        if reply.rid != question.rid or reply.status is not OK or reply.kind is not operation.kind:
            return Received(reply)
        operation.answered_by, operation.router = link.node, self.feed.router
        try:
            left = operation.read_reply(question.part, reply)
        except ProtocolError:
            self.counts.bad_answers += 1
            self._count(operation)
            raise
        if reply.map_version > self.feed.version:
            self._chores_at = 0.0
            self._members.want_map(link)
        return Received(left=left) if left else None

    def _leave_fast_path(
        self, attempt: Attempt, waiting: list[Question], answer: Received, now: float
    ) -> Attempt:
        """Continue with an attempt for the unanswered parts. ``answer``: the outcome of the first
        of ``waiting``."""
        for question in waiting:
            link, rid = question.link, question.rid
            asking = attempt.resume(
                question.part,
                link.node,
                self._member_of(link),
                rid,
                question.link_epoch,
                question.stamp,
                now,
            )
            link.silent_since = link.silent_since or now
            self._asked[rid] = (attempt, asking)
        self._add(attempt)
        if answer.reply is not None:
            waiting[0].link.silent_since = 0.0  # it has spoken; else it is never asked for the map
            self._dispatch(waiting[0].link, answer.reply, now)
        if answer.bad:
            self._bad_answer(waiting[0].link, answer.bad)
        self._first_pump(attempt, now)
        return attempt

    def _member_of(self, link: Link) -> Member | None:
        router = self.feed.router
        return router.tier_map.member(link.node) if router else None


def _ways_of(operation: Operation, router: Router, links: Mapping[str, Link]) -> Ways:
    """The part of each owner with the connection to it. Empty if the fast path cannot be tried: a
    connection is missing, or the keys do not fit in one message."""
    keys = operation.keys
    if len(keys) == 1:
        link = links.get(operation.node or router.owner_of(keys[0]) or "")
        if link is None or link.offset_ms is None or type(operation) is LookOp:
            return ()
        return ((link, _ONE),)
    if not keys or not fits_one_message(operation):
        return ()
    node, every = operation.node or router.sole_owner(keys), range(len(keys))
    parts = {node: every} if node else router.by_owner(keys, every)
    ways = []
    for owner, part in parts.items():
        link = links.get(owner or "")
        if link is None or link.offset_ms is None:
            return ()
        ways.append((link, tuple(part)))
    return ways


# --- Direct links ---------------------------------------------------------------------------------
# Opens the direct connections of a session where members offer them, and closes broken ones.


class DirectLinks:
    """``opened`` and ``closing`` are called with the link, as for its own sockets."""

    def __init__(
        self,
        client: bytes,
        opened: Callable[[Link], None] | None,
        closing: Callable[[Link], None] | None,
    ) -> None:
        self._client = client
        self._opened, self._closing = opened, closing
        self._connect = connect

    def look_after(self, link: Link, now: float) -> None:
        direct = link.direct
        if direct is None:
            if link.offer[1] and now >= link.direct_at:
                self._open(link, now)
        elif direct.is_broken or not link.is_up:
            self._close(link, direct)
        elif not direct.is_ready:
            direct.greet(now)

    def _open(self, link: Link, now: float) -> None:
        process, port = link.offer
        link.direct_at = now + AGAIN_S
        try:
            link.direct = Direct(self._connect(link.endpoint, port), process, self._client, now)
        except OSError:  # out of file descriptors
            return
        link.direct.greet(now)
        if self._opened is not None:
            self._opened(link)

    def _close(self, link: Link, direct: Direct) -> None:
        """Pending requests are resent, as after any lost connection."""
        if self._closing is not None:
            self._closing(link)
        link.direct = None
        link.epoch += 1
        direct.socket.close()
        if self._opened is not None:
            self._opened(link)


# --- Counts ---------------------------------------------------------------------------------------
# The counters of a session.


@dataclass(slots=True)
class Counts:
    """Only the thread that uses the session writes them."""

    calls: int = 0
    hits: int = 0
    misses: int = 0
    retries: int = 0
    retries_denied: int = 0
    rerouted: int = 0
    stale_maps: int = 0
    late_answers: int = 0
    bad_answers: int = 0

    def __add__(self, other: Counts) -> Counts:
        return Counts(*(getattr(self, f.name) + getattr(other, f.name) for f in fields(self)))
