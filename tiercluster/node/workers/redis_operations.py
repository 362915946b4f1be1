"""Runs the operations of Redis clients: here if this node owns the keys, else at their owner.

    ask --> own shard core --OK--> done
                |  refused, not applied; or applied, and the key moved
                v
            session ----> the owner, with all retries, as for our own clients

Everything passes the gate of a shard core, this one's or another's: deadline, lease, ownership,
replicas. The session is that of our own client, without a thread: the shard's loop polls it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Protocol

import zmq

from tiercluster.cluster.client.session.attempt import Attempt
from tiercluster.cluster.client.session.operations import Operation, Part, fits_one_message
from tiercluster.cluster.client.session.session import Session
from tiercluster.cluster.errors import (
    DeadlineExceeded,
    ProtocolError,
    TierclusterError,
    Unavailable,
)
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.link import Link
from tiercluster.cluster.protocol.messages import (
    OK,
    Fields,
    Get,
    Invalidated,
    Kind,
    NearGrant,
    NearLease,
    Refusal,
    Reply,
    Request,
    Status,
    Watched,
    WatchGet,
)
from tiercluster.node.redis.lane import Run
from tiercluster.node.redis.talk import Here
from tiercluster.node.redis.tracking import Tracker

CALL_S = 3.0  # per operation; longer than a node's failover
# A write is remembered until its deadline. Without replicas none is sent twice, so it can be short.
OWN_S = 1.0
FIRST_RID = 1 << 40  # above those of the session, which has the same client id
_ONE: Part = (0,)
_NO_LEASE = NearGrant(0, 0, 0)
_NOT_APPLIED = frozenset({Status.STALE_MAP, Status.RETRY, Status.SHED, Status.DEADLINE})


class Core(Protocol):
    def request(self, identity: bytes, request: Request, now: float) -> None: ...


class Operations:
    """``now`` is read from ``clock`` anew for each operation. A turn may be long, or the process
    paused in it, and a request may arrive meanwhile: with an older time it would be served under a
    lease that has ended."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        poller: zmq.Poller,
        address: str,
        keys: CurveKeys | None,
        core: Core,
        here: Here,
        tracker: Tracker,
        clock: Callable[[], float],
        has_time: Callable[[], bool],
    ) -> None:
        self._clock = clock
        self.has_time = has_time
        self.resumable: deque[Run] = deque()  # commands that wait only for their turn
        self._poller = poller
        self._core = core
        self._here = here
        self._tracker = tracker
        self._session = Session(
            context, (address,), keys, opened=self._opened, closing=self._closing
        )
        self._client = self._session.client
        self._sockets: set[object] = set()
        self._asked: dict[int, Run] = {}  # by request id, oldest first
        self._last_rid = FIRST_RID
        self._late: list[Run] = []  # answered since the last turn
        self._attempts: dict[int, tuple[Attempt, Run]] = {}  # by id()
        self._has_begun = False  # an attempt has begun since the last pump
        self.now = 0.0

    @property
    def is_idle(self) -> bool:
        """Nothing is under way, and `turn` has nothing to do."""
        return not (self._asked or self._attempts or self._late or self.resumable)

    @property
    def due(self) -> float:
        """When the next turn is needed, if nothing arrives."""
        if self._late or self._has_begun or self.resumable:
            return 0.0
        wake = self._session.wake_at() if self._attempts else math.inf
        for oldest in self._asked.values():
            return min(wake, oldest.began + CALL_S)
        return wake

    # --- begin ----------------------------------------------------------------------------------

    def ask(self, operation: Operation, run: Run) -> bool:
        """See `lane.Asks`."""
        self.now = self._clock()
        here, keys = self._here, operation.keys
        part, router = _ONE, here.router
        if (operation.node or router.sole_owner(keys)) != here.node:
            return self._pass_on(operation, run, None)
        if len(keys) > 1:
            if not fits_one_message(operation):
                return self._pass_on(operation, run, None)
            part = tuple(range(len(keys)))
        fields, body = operation.build_request(part)
        kind = operation.kind
        if run.lane.talk.is_tracking and not operation.is_write:
            fields = self._watched(run, fields)
            kind = Kind.WATCH_GET if type(fields) is WatchGet else kind
        self._last_rid = rid = self._last_rid + 1
        now, self._asked[rid] = self.now, run
        run.part, run.began, run.reply, run.is_late = part, now, None, False
        is_copied = operation.is_write and router.tier_map.may_have_copies
        self._request(kind, rid, fields, body, now + (CALL_S if is_copied else OWN_S))
        reply = run.reply
        if reply is None:
            run.is_late = True
            return False
        return self._take(run, operation, reply)

    def put_off(self, run: Run) -> None:
        """See `lane.Asks`."""
        self.resumable.append(run)

    def _request(self, kind: Kind, rid: int, fields: Fields, body: bytes, deadline: float) -> None:
        version = self._here.router.version
        request = Request(
            kind, rid, version, int(deadline * 1000), self._client, False, fields, body
        )
        self._core.request(b"", request, self.now)

    def answered(self, reply: Reply) -> bool:
        """Handle the core's answer to `ask`, or a message for client tracking."""
        run = self._asked.pop(reply.rid, None)
        if run is None:
            return self._track(reply)
        run.reply = reply
        if run.is_late:
            self._late.append(run)
        return True

    def _take(self, run: Run, operation: Operation, reply: Reply) -> bool:
        """Like `ask`, once the core has answered."""
        if reply.status is OK:
            if type(reply.fields) is Watched:
                asked, _ = operation.build_request(run.part)
                assert isinstance(asked, Get)
                reply = self._tracker.end(run.lane.talk.number, asked, reply, self.now)
            operation.answered_by, operation.router = self._here.node, self._here.router
            try:
                left_out = operation.read_reply(run.part, reply)
            except ProtocolError as error:
                run.error = error
                return True
            return not left_out or self._pass_on(operation, run, None)
        status, repeatable = reply.status, operation.is_repeatable
        if status in _NOT_APPLIED or (status is Status.UNKNOWN_OUTCOME and repeatable):
            return self._pass_on(operation, run, None)
        if status is Status.MOVED:
            return self._pass_on(operation, run, reply.rid)
        text = reply.fields.text if isinstance(reply.fields, Refusal) else status.name
        run.error = _error(operation, status, text)
        return True

    # --- CLIENT TRACKING ------------------------------------------------------------------------

    def _watched(self, run: Run, fields: Fields) -> Fields:
        """Watch the keys of a read, or invalidate them at once if they cannot be watched."""
        tracker, number = self._tracker, run.lane.talk.number
        if self.now >= tracker.renew_at:
            self._renew()
        if isinstance(fields, Get) and tracker.subscription:
            tracker.begin(number, fields.keys)
            return WatchGet(fields.keys, self._client)
        assert run.operation is not None
        tracker.refuse(number, run.operation.keys)
        return fields

    def _renew(self) -> None:
        lease = NearLease(self._tracker.subscription)
        self._request(Kind.NEAR_LEASE, 0, lease, b"", self.now + OWN_S)

    def _track(self, reply: Reply) -> bool:
        fields = reply.fields
        if reply.kind is Kind.NEAR_LEASE:
            self._tracker.granted(fields if isinstance(fields, NearGrant) else _NO_LEASE, self.now)
        elif isinstance(fields, Invalidated):
            self._tracker.changed(fields)
        else:
            return False
        return True

    def look_after_tracking(self) -> None:
        """Renew the lease while any client caches values, and invalidate expired ones."""
        if self.now >= self._tracker.due:
            self._tracker.expire(self.now)
            self._renew()

    # --- at other nodes -------------------------------------------------------------------------

    def _pass_on(self, operation: Operation, run: Run, prior: int | None) -> bool:
        """Forward the operation through the session. ``prior``: the request that this node may have
        applied before the key moved."""
        talk = run.lane.talk
        if talk.is_tracking and not operation.is_write:
            self._tracker.refuse(talk.number, operation.keys)
        deadline = (self.now if prior is None else run.began) + CALL_S  # within the dedup window
        attempt = self._session.begin(operation, self.now, deadline, pumps=False)
        if prior is not None:
            node = self._here.node
            attempt.follow_up(node, self._here.router.tier_map.member(node), prior, run.began)
        if attempt.is_done:
            self._session.end(attempt)
            run.error = attempt.error
            return True
        self._attempts[id(attempt)] = attempt, run
        self._has_begun = True
        return False

    def _opened(self, link: Link) -> None:
        for socket in link.pollables():
            self._sockets.add(socket)
            self._poller.register(socket, zmq.POLLIN)

    def _closing(self, link: Link) -> None:
        for socket in link.pollables():
            self._sockets.discard(socket)
            self._poller.unregister(socket)

    # --- turns ----------------------------------------------------------------------------------

    def owned(self, ready: dict[object, int]) -> int:
        """How many of the sockets that are ready belong to the session."""
        return len(self._sockets.intersection(ready)) if self._sockets else 0

    def turn(self, is_ready: bool) -> list[Run]:
        """Process all answers, and return the commands that can resume. ``is_ready``: one of the
        session's sockets is readable."""
        done: list[Run] = []
        late, self._late = self._late, []
        for run in late:
            assert run.reply is not None
            assert run.operation is not None
            if self._take(run, run.operation, run.reply):
                done.append(run)
        self._expire(done)
        if is_ready or self.now >= self.due:
            self._has_begun = False
            self._session.pump_or_fail(self.now)
        for attempt in self._session.pop_finished():
            _, waiting = self._attempts.pop(id(attempt), (None, None))
            if waiting is not None:
                self._session.end(attempt)
                waiting.error = attempt.error
                done.append(waiting)
        return done

    def _expire(self, done: list[Run]) -> None:
        """Fail the requests that the core has not answered in time: a replica may be down."""
        while self._asked:
            rid, run = next(iter(self._asked.items()))
            if self.now < run.began + CALL_S:
                return
            del self._asked[rid]
            run.error = DeadlineExceeded(f"{self._here.node} has not answered in time")
            done.append(run)

    def use_keys(self, keys: CurveKeys | None) -> None:
        if keys is not None:
            self._session.use_keys(keys)

    def close(self) -> None:
        self._session.close()


def _error(operation: Operation, status: Status, text: str) -> TierclusterError:
    if status is Status.BAD_REQUEST:
        return operation.bad_request(text)
    return Unavailable(text)
