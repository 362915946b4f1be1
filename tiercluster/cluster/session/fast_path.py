"""The fast path of a call: send each owner its part, then take the answers in turn.

Nothing is polled, planned or repeated here. Anything unusual (no connection, a newer map, an answer
that is not OK or does not come at once) ends the path, and the call continues as an `Attempt`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tiercluster.cluster.errors import ProtocolError
from tiercluster.cluster.routing.router import Router
from tiercluster.cluster.wire import OK, Reply, Request, WireError
from tiercluster.cluster.wire.codec import decode_reply, encode_request
from tiercluster.tiermap import Member

from .attempt import Attempt
from .connection import Link
from .dealer import QUICK_WAIT_MS
from .direct import Direct
from .operation import LookOp, Operation, Part, fits_one_message
from .session import Session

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

    def quick(self, operation: Operation, now: float, deadline: float,
              clock: Callable[[], float]) -> Attempt | None:  # fmt: skip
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
            asked, body = operation.ask(part)
            request = Request(operation.kind, rid, router.version, stamp, self.client, False, asked,
                              body)  # fmt: skip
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
        for question in waiting:
            link, rid = question.link, question.rid
            asking = attempt.resume(question.part, link.node, self._member_of(link), rid,
                                    question.link_epoch, question.stamp, now)  # fmt: skip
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
