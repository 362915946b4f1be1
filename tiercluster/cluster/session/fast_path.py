"""The fast path of a call: send each owner its part, then take the answers in turn.

Nothing is polled, planned or repeated here. Anything unusual (no connection, a newer map, an answer
that is not OK or does not come at once) ends the path, and the call continues as an `Attempt`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from tiercluster.cluster.errors import ProtocolError
from tiercluster.cluster.routing.router import Router
from tiercluster.cluster.wire import Kind, Reply, Request, Status, WireError
from tiercluster.cluster.wire.codec import decode_reply, encode_request
from tiercluster.tiermap import Member

from .attempt import Attempt
from .connection import Link
from .dealer import QUICK_WAIT_MS
from .direct import Direct
from .operation import Operation, Part, fits_one_message
from .session import Session

# Time to allow for each owner, so that the path can be left before the deadline.
_LEAST_TIME_S = 2 * QUICK_WAIT_MS / 1000
_ONE: Part = (0,)


class Question(NamedTuple):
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

    def quick(self, operation: Operation, now: float, deadline: float,
              clock: Callable[[], float]) -> Attempt | None:  # fmt: skip
        """Try the fast path: send each owner its part, then take the answers in turn.
        None: done; otherwise the attempt, to be continued with `pump`."""
        if now >= self._chores_at and not self._attempts:
            self.pump(now)
        members, router = self._members, self.feed.router
        ways: list[tuple[Link, Part]] = []
        if router is not None and router is members.routed and not self._attempts:
            ways = _ways_of(operation, router, members.by_node, deadline - now)
        if not ways:
            return self.begin(operation, now, deadline)
        assert router is not None
        questions: list[Question] = []
        for link, part in ways:
            members.last_rid += 1
            question = _ask(link, operation, part, members.last_rid, router.version, self.client,
                            deadline)  # fmt: skip
            if question is None:
                break
            questions.append(question)
        unsent = [part for _, part in ways[len(questions) :]]
        for at, question in enumerate(questions):
            answer = self._answer_to(question, operation, clock)
            if answer is not None:
                waiting = questions[at:]
                if answer.left:
                    unsent, waiting = [answer.left, *unsent], waiting[1:]
                attempt = self._attempt(operation, now, deadline, unsent)
                return self._leave_fast_path(attempt, waiting, answer, clock())
        if unsent:
            attempt = self._attempt(operation, now, deadline, unsent)
            return self._leave_fast_path(attempt, [], NOTHING, clock())
        self._count(operation)
        return None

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
        is_good = reply.status is Status.OK and reply.kind is operation.kind
        if reply.rid != question.rid or not is_good:
            return Received(reply)
        operation.answered_by, operation.router = link.node, self.feed.router
        try:
            left = operation.take(question.part, reply)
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
        for _, link, part, rid, link_epoch, stamp in waiting:
            member = self._member_of(link)
            asking = attempt.resume(part, link.node, member, rid, link_epoch, stamp, now)
            link.silent_since = link.silent_since or now
            self._asked[rid] = (attempt, asking)
        self._add(attempt)
        if answer.reply is not None:
            self._dispatch(waiting[0].link, answer.reply, now)
        if answer.bad:
            self._bad_answer(waiting[0].link, answer.bad)
        self._first_pump(attempt, now)
        return attempt

    def _member_of(self, link: Link) -> Member | None:
        router = self.feed.router
        return router.tier_map.member(link.node) if router else None


def _ways_of(
    operation: Operation, router: Router, links: Mapping[str, Link], time_left_s: float
) -> list[tuple[Link, Part]]:
    """The part of each owner with the connection to it. Empty if the fast path cannot be tried: a
    connection is missing, the keys do not fit in one message, or there is no time to wait for each
    owner in turn."""
    keys = operation.keys
    count = len(keys)
    fits = count == 1 or (count > 1 and fits_one_message(operation))
    if not fits or operation.kind is Kind.SUBSCRIBE:
        return []
    node = operation.node or router.sole_owner(keys)
    parts: dict[str | None, Part]
    if node:
        parts = {node: _ONE if count == 1 else tuple(range(count))}
    else:
        parts = {node: tuple(part) for node, part in router.by_owner(keys, range(count)).items()}
    ways: list[tuple[Link, Part]] = []
    for node, part in parts.items():
        link = links.get(node) if node else None
        if link is None or link.offset_ms is None:
            return []
        ways.append((link, part))
    return ways if time_left_s >= len(ways) * _LEAST_TIME_S else []


def _ask(link: Link, operation: Operation, part: Part, rid: int, map_version: int, client: bytes,
         deadline: float) -> Question | None:  # fmt: skip
    """Send one part; None if it could not be sent."""
    link_epoch, stamp = link.epoch, link.stamp(deadline)
    asked, body = operation.ask(part)
    request = Request(operation.kind, rid, map_version, stamp, client, False, asked, body)
    way = link.ask(encode_request(request))
    return Question(way, link, part, rid, link_epoch, stamp) if way is not None else None
