"""Outgoing messages to connections: answers, invalidations, and map changes for subscribers."""

from __future__ import annotations

from collections import deque
from itertools import dropwhile

from tiercluster.cluster.wire import (
    Invalidated,
    Kind,
    MapUpdate,
    Refusal,
    Reply,
    Request,
    Result,
    Role,
    Status,
    Subscribe,
)
from tiercluster.node.effects import Origin
from tiercluster.node.outbound import Outbound
from tiercluster.tiermap import TierMap, diff, encode_delta, encode_map

from .status import StatusReports
from .subscribers import Subscribers

KEPT_CHANGES = 1024  # of the map; a death takes one for each report, by half of all members
REPLAYED_CHANGES = 64  # for one request; they must fit into the connection's send queue


class Replies:
    def __init__(self, outbound: Outbound, reports: StatusReports) -> None:
        self._outbound = outbound
        self._reports = reports
        self._map, self._encoded = TierMap(), b""
        self._changes: deque[MapUpdate] = deque(maxlen=KEPT_CHANGES)
        self.subscribers = Subscribers()

    def send(self, origin: Origin, status: Status, fields: Result, body: bytes,
             now: float) -> None:  # fmt: skip
        self.say(origin.identity, origin.rid, origin.kind, status, fields, body, now)

    def say(self, identity: bytes, rid: int, kind: Kind, status: Status, fields: Result,
            body: bytes, now: float) -> None:  # fmt: skip
        """`send`, where there is no Origin."""
        reply = Reply(kind, rid, self._map.version, int(now * 1000), status, fields, body)
        if not self._outbound.reply(identity, reply):
            self._reports.count("answers_dropped")

    def refuse(self, origin: Origin, status: Status, text: str, now: float) -> None:
        """Send a refusal: STALE_MAP with the newer map, any other status with a text."""
        fields = self._snapshot() if status is Status.STALE_MAP else Refusal(text)
        self.send(origin, status, fields, b"", now)

    def refuse_bytes(self, identity: bytes, text: str, now: float) -> None:
        """Answer a message that is not a valid request."""
        self._reports.count("bad_requests")
        self.refuse(Origin(identity, 0, Kind.HELLO), Status.BAD_REQUEST, text, now)

    def forbid(self, identity: bytes, request: Request, role: Role, now: float) -> None:
        """Refuse a request that the sender's key does not allow."""
        self._reports.count("forbidden")
        text = f"{request.kind.name} needs another key than a {role.name.lower()}'s"
        self.refuse(Origin(identity, request.rid, request.kind), Status.FORBIDDEN, text, now)

    def drop(self, identity: bytes) -> None:
        """Stop pushing map changes to a connection whose key is no longer known."""
        self._reports.count("forbidden")
        self.subscribers.drop(identity)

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
        """Empty if the first of them is not kept."""
        if not 0 < version < self._map.version:
            return []
        return list(dropwhile(lambda change: change.base != version, self._changes))

    def recall(self, identity: bytes, news: Invalidated, now: float) -> None:
        """Tell a client that entries in its near cache are out of date."""
        reply = Reply(Kind.INVALIDATE, 0, self._map.version, int(now * 1000), Status.OK, news)
        self._outbound.reply(identity, reply)

    def use_map(self, new: TierMap) -> None:
        self._map, self._encoded = new, b""

    def push(self, old: TierMap, now: float) -> None:
        """Send the changes since ``old`` to all subscribers."""
        update = MapUpdate(old.version, encode_delta(diff(old, self._map)))
        self._changes.append(update)
        reply = Reply(Kind.MAP_PUSH, 0, self._map.version, int(now * 1000), Status.OK, update)
        for identity in self.subscribers.identities():
            self._outbound.reply(identity, reply)

    def _snapshot(self) -> MapUpdate:
        self._encoded = self._encoded or encode_map(self._map)
        return MapUpdate(0, self._encoded)
