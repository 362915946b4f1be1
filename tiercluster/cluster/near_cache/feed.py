"""The thread that receives invalidations for a near cache, over its own connection to every node.

    request a lease from each node every RENEW_S while the cache is read
    apply the nodes' messages in order; a lease runs from the moment its request was sent

It writes to the `Copies` under a lock that it shares with the calls. If the thread gets no CPU
time, the leases expire and the calls ask the nodes instead.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Iterable
from io import RawIOBase

import zmq

from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.link import Link, wait_for
from tiercluster.cluster.net.sockets import Context, new_context
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    Invalidated,
    Kind,
    NearGrant,
    NearLease,
    Peek,
    Peeked,
    Refusal,
    Reply,
    Status,
    WireError,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.members import Members
from tiercluster.common.chance import chance
from tiercluster.common.clock import monotonic
from tiercluster.errors import ProtocolError, TierclusterError, Unavailable
from tiercluster.platforms.polling import pollable_pipe
from tiercluster.tiermap import TierMap

from .copies import Copies

RENEW_S = 0.1
OVERDUE_S = 1.0  # an unanswered lease request is repeated after this time
IDLE_S = 5.0  # after this long without a read, leases are not renewed; the copies stay
REFUSED_S = 30.0  # before retrying a node that refused a lease
AGAIN_S = 1.0  # the pause before a retry after a failure
AUDIT_S = 1.0
AUDIT_KEYS = 16
JOIN_S = 2.0

_log = logging.getLogger("tiercluster")


class _Subscription:
    """The state of our periodic requests to one node for permission to cache its values.

    Attributes:
        has_granted: Whether the node has granted a lease on the current connection.
    """

    __slots__ = ("has_granted", "link_epoch", "next_at", "pending")

    def __init__(self, link_epoch: int) -> None:
        self.link_epoch = link_epoch
        self.pending: dict[int, float] = {}  # when the pending request was sent, by its id
        self.next_at = 0.0
        self.has_granted = False

    def due_at(self) -> float:
        """Return when to send the next lease request.

        Only one request may be pending, because each request without a subscription number would
        start a new subscription.
        """
        return max([self.next_at, *(sent_at + OVERDUE_S for sent_at in self.pending.values())])


class NearFeed:
    """The background thread that renews a near cache's leases and applies invalidations.

    Other threads only call `stop` and increment ``reads``.

    Attributes:
        client: The client id to which the nodes send invalidations.
        may_watch: Whether every serving node has granted a lease, and so can send invalidations.
    """

    def __init__(
        self,
        seeds: Iterable[str],
        keys: CurveKeys | None,
        copies: Copies,
        lock: threading.RLock,
    ) -> None:
        self.client = os.urandom(CLIENT_ID_BYTES)
        self.may_watch = False
        self.audited = self.stale = 0  # copies compared; copies found stale (must be 0)
        self.reads = 0  # written by the calls: reads that missed the cache
        self._seeds = seeds
        self._keys = keys
        self._copies = copies
        self._lock = lock
        self._subscriptions: dict[str, _Subscription] = {}
        self._router: Router | None = None
        self._seen = (-1, -1)
        self._used_at = 0.0
        self._audit_at = 0.0
        self._audits: dict[int, tuple[str, list[tuple[bytes, int]]]] = {}
        self._is_stopped = False
        self._wake = -1  # becomes readable when the thread must end
        self._wakers: list[RawIOBase] = []  # its write end; the caller that removes it closes it
        self._thread = threading.Thread(target=self._run, name="tiercluster-near", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread and wait for it. Nothing is served from the cache after that."""
        self.stop_soon()
        if self._thread.ident and threading.current_thread() is not self._thread:
            self._thread.join(JOIN_S)

    def stop_soon(self) -> None:
        """Tell the thread to end soon."""
        self._is_stopped = True
        with contextlib.suppress(IndexError):  # already done, or the thread has not started
            self._wakers.pop().close()

    # --- the thread -----------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._is_stopped:
            try:
                woken, waker = pollable_pipe()
            except OSError as error:  # out of file descriptors
                _log.info("near cache: %s", error)
                time.sleep(AGAIN_S)
                continue
            self._wake = woken.fileno()
            self._wakers.append(waker)
            try:
                self._serve()
            finally:
                self.stop_soon()
                woken.close()

    def _serve(self) -> None:
        while (context := self._new_context()) is None:
            if self._is_stopped:
                return
        members = Members(context, self._seeds, self._keys, self.client)
        try:
            self._loop(members)
        except Exception:  # noqa: BLE001 - the calls continue without it
            _log.exception("the near cache has stopped")
        finally:
            self._give_up()
            context.destroy(0)

    def _new_context(self) -> Context | None:
        """Create a ZeroMQ context, or pause and return None if that is not possible yet."""
        try:
            return new_context()
        except Unavailable as error:
            _log.info("near cache: %s", error)
        wait_for((), AGAIN_S, self._wake)
        return None

    def _loop(self, members: Members) -> None:
        while not self._is_stopped:
            pause = RENEW_S
            try:
                pause = self.turn(members, monotonic())
            except (TierclusterError, zmq.ZMQError) as error:
                _log.info("near cache: %s: %s", type(error).__name__, error)
                self._give_up()
                pause = AGAIN_S
            wait_for(members, pause, self._wake)

    def _give_up(self) -> None:
        self.may_watch = False
        self._subscriptions.clear()
        with self._lock:
            self._copies.lost_all()

    def turn(self, members: Members, now: float) -> float:
        """Handle received messages, send due requests, and return the seconds to sleep."""
        if not members.links:
            members.open_more()
        for link in members:
            members.maintain(link, now)
            self._receive(members, link, now)
        members.keep_subscription(now, lambda: False)
        self._subscribe_to_map(members)
        return self._renew_all(members, now)

    def _drop_node(self, node: str) -> None:
        self._subscriptions.pop(node, None)
        with self._lock:
            self._copies.lost(node)

    # --- the map --------------------------------------------------------------------------------

    def _subscribe_to_map(self, members: Members) -> None:
        """Adopt the newest tier map, and drop all copies if the keys' owners may have changed."""
        before = self._router
        router = members.feed.router
        if router is before or router is None:
            return
        self._router = router
        if before is None or not _is_same_ring(before.tier_map, router.tier_map):
            with self._lock:
                self._copies.lost_all()
            for node in self._subscriptions.keys() - set(_serving(router)):
                del self._subscriptions[node]

    def _renew_all(self, members: Members, now: float) -> float:
        serving = _serving(self._router) if self._router else []
        if self._is_idle(now):
            return RENEW_S
        for node in serving:
            self._renew_if_due(members, node, now)
        if self.may_watch and now >= self._audit_at:
            self._audit_at = now + AUDIT_S
            self._audit(members, now)
        subscriptions = [self._subscriptions.get(node) for node in serving]
        self.may_watch = bool(subscriptions) and all(
            subscription is not None and subscription.has_granted for subscription in subscriptions
        )
        return min(
            [
                RENEW_S,
                *(
                    subscription.due_at() - now
                    for subscription in subscriptions
                    if subscription is not None
                ),
            ]
        )

    def _is_idle(self, now: float) -> bool:
        seen = (self._copies.hits, self.reads)
        if seen != self._seen:
            self._seen = seen
            self._used_at = now
        return now >= self._used_at + IDLE_S

    # --- leases ---------------------------------------------------------------------------------

    def _renew_if_due(self, members: Members, node: str, now: float) -> None:
        link_epoch = members.reach(node)
        subscription = self._subscriptions.get(node)
        if subscription is not None and subscription.link_epoch != link_epoch:
            self._drop_node(node)
            subscription = None
        if link_epoch is None:
            return
        if subscription is None:
            subscription = self._subscriptions[node] = _Subscription(link_epoch)
        if now >= subscription.due_at():
            self._request_lease(members, node, subscription, now)

    def _request_lease(
        self, members: Members, node: str, subscription: _Subscription, now: float
    ) -> None:
        lease = NearLease(self._copies.subscription(node))
        subscription.next_at = now + RENEW_S
        subscription.pending.clear()
        if rid := members.send(members.by_node[node], Kind.NEAR_LEASE, lease):
            subscription.pending[rid] = now

    # --- audits ---------------------------------------------------------------------------------

    def _audit(self, members: Members, now: float) -> None:
        """Spot-check some copies for staleness, by asking their nodes for the current versions.

        A node's invalidations use the same connection, and arrive before its answer. So a copy that
        survives until then, but is older than the answer, is wrongly stale. Keys that the node
        lacks are not counted, because it may have evicted them: a copy that outlives a delete goes
        unnoticed.
        """
        self._audits.clear()
        with self._lock:
            copies = list(self._copies.copies(now))
        asked: dict[str, list[tuple[bytes, int]]] = {}
        for key, version, node in chance.sample(copies, min(AUDIT_KEYS, len(copies))):
            asked.setdefault(node, []).append((key, version))
        for node, some in asked.items():
            link = members.by_node.get(node)
            if link is None or members.reach(node) is None:
                continue
            if rid := members.send(link, Kind.PEEK, Peek(tuple([key for key, _ in some]))):
                self._audits[rid] = node, some

    def _handle_audit(self, rid: int, peeked: Peeked, now: float) -> None:
        node, asked = self._audits.pop(rid, ("", []))
        with self._lock:
            for (key, version), newest in zip(asked, peeked.versions, strict=False):
                if self._copies.has(key, version, node, now):
                    self.audited += 1
                    if version < newest:
                        self.stale += 1

    def _receive(self, members: Members, link: Link, now: float) -> None:
        while True:
            try:
                reply = link.receive(now)
            except WireError as error:
                raise ProtocolError(f"invalid message from {link.address}: {error}") from None
            if reply is None:
                return
            self._dispatch(members, link, reply, now)

    def _dispatch(self, members: Members, link: Link, reply: Reply, now: float) -> None:
        node = link.node
        fields = reply.fields
        subscription = self._subscriptions.get(node)
        if isinstance(fields, Invalidated):
            with self._lock:
                is_whole = self._copies.invalidated(
                    node, fields.subscription, fields.seq, fields.keys, fields.everything
                )
            if not is_whole and subscription is not None:
                subscription.next_at = now
        elif isinstance(fields, NearGrant):
            self._handle_grant(node, subscription, reply.rid, fields, now)
        elif isinstance(fields, Peeked):
            self._handle_audit(reply.rid, fields, now)
        elif isinstance(fields, Refusal) and reply.kind is not Kind.PEEK:
            self._handle_refusal(node, subscription, reply, now)
        elif members.pop_own(reply.rid, now) or reply.kind is Kind.MAP_PUSH:
            members.apply_map(link, reply)
        if reply.map_version > members.feed.version:
            members.ask_for_map(link)

    def _handle_grant(
        self, node: str, subscription: _Subscription | None, rid: int, grant: NearGrant, now: float
    ) -> None:
        sent_at = subscription.pending.pop(rid, None) if subscription is not None else None
        if subscription is None or sent_at is None:
            return  # from an earlier connection
        subscription.has_granted = True
        # The lease runs from our request, not from this answer. Otherwise:
        # 1. The node grants a lease, and its answer is delayed.
        # 2. A key is written, and the connection fails before the invalidation gets here.
        # 3. We would serve the old copy for that delay, and for a whole lease after it.
        until = sent_at + grant.valid_ms / 1000
        with self._lock:
            is_whole = self._copies.granted(node, grant.subscription, grant.seq, until)
        if not is_whole:
            subscription.next_at = now

    def _handle_refusal(
        self, node: str, subscription: _Subscription | None, reply: Reply, now: float
    ) -> None:
        """Stop caching the keys of a node that has refused a lease, and retry after REFUSED_S."""
        if subscription is None or (reply.rid and reply.rid not in subscription.pending):
            return
        _log.info("near cache: %s: %s: %s", node, Status(reply.status).name, reply.fields)
        subscription.has_granted = False
        subscription.next_at = now + REFUSED_S
        subscription.pending.clear()
        with self._lock:
            self._copies.lost(node)


def _serving(router: Router) -> list[str]:
    """Return the ids of the members that are serving keys."""
    return [m.id for m in router.tier_map.serving]


def _is_same_ring(first: TierMap, second: TierMap) -> bool:
    return first.identity == second.identity and first.ring_version == second.ring_version
