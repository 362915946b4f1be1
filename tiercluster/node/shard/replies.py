"""Outgoing messages to connections: answers, invalidations, and map changes for subscribers."""

from __future__ import annotations

from collections import deque
from itertools import dropwhile

from tiercluster.cluster.protocol.messages import (
    Invalidated,
    Kind,
    MapUpdate,
    Refusal,
    Reply,
    Request,
    Result,
    Status,
    Subscribe,
)
from tiercluster.node.effects import Effect, Origin, ToClient
from tiercluster.node.map_view import MapView
from tiercluster.tiermap import diff, encode_delta

KEPT_CHANGES = 1024  # map versions; a node's death adds one per report, from half the members
REPLAYED_CHANGES = 64  # for one request; they must fit into the connection's send queue


class Replies:
    def __init__(self, view: MapView, outbox: list[Effect]) -> None:
        self._outbox = outbox
        self._view = view
        self._changes: deque[MapUpdate] = deque(maxlen=KEPT_CHANGES)
        self.subscribers = Subscribers()

    def send(self, origin: Origin, status: Status, fields: Result, body: bytes, now: float) -> None:
        self.say(origin.identity, origin.rid, origin.kind, status, fields, body, now)

    def say(
        self,
        identity: bytes,
        rid: int,
        kind: Kind,
        status: Status,
        fields: Result,
        body: bytes,
        now: float,
    ) -> None:
        """Like `send`, but without an Origin."""
        reply = Reply(kind, rid, self._view.version, int(now * 1000), status, fields, body)
        self._outbox.append(ToClient(identity, reply))

    def refuse(self, origin: Origin, status: Status, text: str, now: float) -> None:
        """Send a refusal: STALE_MAP with the newer map, any other status with a text."""
        fields = self._snapshot() if status is Status.STALE_MAP else Refusal(text)
        self.send(origin, status, fields, b"", now)

    def subscribe(self, origin: Origin, request: Request, now: float) -> None:
        """Send the map to this connection, and every change from now on. A follower first gets the
        changes that it has missed: a node that skips a map must drop its replicas. If they are too
        many, the answer is the newest change, which shows the follower that it must ask again."""
        asked = request.fields
        assert isinstance(asked, Subscribe)
        missed = self._changes_since(asked.version) if asked.replay else []
        for change in missed[:REPLAYED_CHANGES]:
            self.say(origin.identity, 0, Kind.MAP_PUSH, Status.OK, change, b"", now)
        self.subscribers.add(origin.identity, now)
        answer = missed[-1] if len(missed) > REPLAYED_CHANGES else self._snapshot()
        self.send(origin, Status.OK, answer, b"", now)

    def _changes_since(self, version: int) -> list[MapUpdate]:
        """The map changes after ``version``; empty if the first one is no longer kept."""
        if not 0 < version < self._view.version:
            return []
        missed = list(dropwhile(lambda change: change.base != version, self._changes))
        # A map of a rival history has a version of ours, but no change fits it. Its node would ask
        # again for ever, so it must get the whole map.
        may_be_rival = version < self._view.map.recovered_in
        return [] if may_be_rival and len(missed) > REPLAYED_CHANGES else missed

    def recall(self, identity: bytes, news: Invalidated, now: float) -> None:
        """Tell a client that entries in its near cache are out of date."""
        self.say(identity, 0, Kind.INVALIDATE, Status.OK, news, b"", now)

    def push(self, now: float) -> None:
        """Send the newest change of the map to all subscribers."""
        old = self._view.previous
        if old.version:
            update = MapUpdate(old.version, encode_delta(diff(old, self._view.map)))
        else:  # a base of 0 stands for a whole map
            update = self._snapshot()
        self._changes.append(update)
        for identity in self.subscribers.identities():
            self.say(identity, 0, Kind.MAP_PUSH, Status.OK, update, b"", now)

    def _snapshot(self) -> MapUpdate:
        return MapUpdate(0, self._view.encoded)


# --- Subscribers ----------------------------------------------------------------------------------
# The connections that subscribed to map changes.

EXPIRY_S = 15.0  # a subscriber renews every few seconds
LIMIT = 10_000


class Subscribers:
    """Identities of ROUTER connections, each with the time when its subscription ends."""

    def __init__(self, limit: int = LIMIT) -> None:
        self._limit = limit
        self._until: dict[bytes, float] = {}
        self.refused = 0

    def add(self, identity: bytes, now: float) -> bool:
        """Add or renew a subscription; False at the limit, where the client polls instead."""
        if identity not in self._until and len(self._until) >= self._limit:
            self.refused += 1
            return False
        self._until[identity] = now + EXPIRY_S
        return True

    def drop(self, identity: bytes) -> None:
        self._until.pop(identity, None)

    def expire(self, now: float) -> None:
        gone = [identity for identity, until in self._until.items() if until < now]
        for identity in gone:
            del self._until[identity]

    def identities(self) -> tuple[bytes, ...]:
        return tuple(self._until)
