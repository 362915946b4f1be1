"""The connections that subscribed to the map: each gets it whole, and then every change."""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import replace
from itertools import dropwhile

from tiercluster.cluster.protocol.messages import Kind, MapUpdate, Request, Status, Subscribe
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.shares import may_take
from tiercluster.node.common.effects import Origin
from tiercluster.node.common.map_view import MapView
from tiercluster.tiermap import MAX_EVENTS, TierMap, diff, encode_delta, encode_event, encode_map

from .requests import Replies

EXPIRY_S = 15.0  # a subscriber renews every few seconds
LIMIT = 10_000  # beyond it a client is not told of changes, and polls instead
KEPT_CHANGES = 1024  # map versions; a node's death adds one per report, from half the members
REPLAYED_CHANGES = 64  # for one request; they must fit into the connection's send queue


class Subscribers:
    """Pushes each new map to the subscribed connections, of clients and of other members.

    Attributes:
        refused: Counts the subscriptions beyond the limit.
    """

    def __init__(self, view: MapView, replies: Replies, limit: int = LIMIT) -> None:
        self._view = view
        self._replies = replies
        self._limit = limit
        self._until: dict[bytes, float] = {}  # by connection: when its subscription ends
        self._applications: dict[bytes, int] = {}  # by connection
        self._counts = Counter[int]()  # by application
        self._replay_subscribers: set[bytes] = set()  # the connections that also get the events
        self._changes: deque[MapUpdate] = deque(maxlen=KEPT_CHANGES)
        self._events: deque[tuple[int, bytes]] = deque(maxlen=MAX_EVENTS)  # version, encoded event
        self._has_lost_quorum = False
        self.refused = 0

    def subscribe(self, origin: Origin, request: Request, now: float) -> None:
        """Send the map to this connection, and every change from now on.

        A member first gets the changes that it has missed, because a node that skips a map may have
        to drop its replicas. If they are too many, the answer is the newest change, which shows the
        member that it must ask again.
        """
        args = request.fields
        assert isinstance(args, Subscribe)
        missed = self._changes_since(args.version) if args.replay else []
        for change in missed[:REPLAYED_CHANGES]:
            self._push(origin.identity, change, now)
        self._add(origin.identity, request.sender.application, args.replay, now)
        if args.digest and args.digest == self._view.map.digest:
            answer = MapUpdate(self._view.version, b"")
        elif len(missed) > REPLAYED_CHANGES:
            answer = missed[-1]
        elif args.replay:
            whole = self._view.encoded_in_full
            answer = MapUpdate(0, whole, events=self._events_since(args.version))
        else:
            answer = self._replies.whole_map()
        answer = replace(answer, has_lost_quorum=self._has_lost_quorum)
        self._replies.send(origin, Status.OK, answer, b"", now)

    def _events_since(self, version: int) -> tuple[bytes, ...]:
        return tuple(event for of_version, event in self._events if of_version > version)

    def _changes_since(self, version: int) -> list[MapUpdate]:
        """Return the map changes after ``version``; none if the first is no longer kept."""
        if not 0 < version < self._view.version:
            return []
        missed = list(dropwhile(lambda change: change.base != version, self._changes))
        # After a split brain, a map of the competing history may have one of our versions, but none
        # of our changes fits it. Its node would ask again forever, so it must get the whole map.
        may_be_split_brain = version < self._view.map.recovered_in
        return [] if may_be_split_brain and len(missed) > REPLAYED_CHANGES else missed

    def push_change(self, now: float) -> None:
        """Send the newest change of the map to all subscribers."""
        old = self._view.previous
        tier_map = self._view.map
        update = _update(old, tier_map.for_clients)
        for_members = _update(old, tier_map)
        new = [
            (e.version, encode_event(e)) for e in self._view.state.events if e.version > old.version
        ]
        self._events += new
        with_events = replace(for_members, events=tuple(event for _, event in new))
        self._changes.append(with_events)
        for identity in self._until:
            self._push(
                identity, with_events if identity in self._replay_subscribers else update, now
            )

    def push_quorum(self, is_lost: bool, now: float) -> None:
        """Tell the clients when this node loses or regains its quorum.

        A call that waits for a dead member can then say why no other member has taken over.
        """
        if is_lost == self._has_lost_quorum:
            return
        self._has_lost_quorum = is_lost
        update = replace(self._replies.whole_map(), has_lost_quorum=is_lost)
        for identity in self._until:
            if identity not in self._replay_subscribers:
                self._push(identity, update, now)

    def _push(self, identity: bytes, update: MapUpdate, now: float) -> None:
        self._replies.send(Origin(identity, 0, Kind.MAP_PUSH), Status.OK, update, b"", now)

    def _add(self, identity: bytes, application: int, wants_replay: bool, now: float) -> None:
        if identity not in self._until:
            if not may_take(self._counts, application, self._limit):
                self.refused += 1
                return
            self._applications[identity] = application
            self._counts[application] += 1
        self._until[identity] = now + EXPIRY_S
        if wants_replay:
            self._replay_subscribers.add(identity)

    def keep_only(self, admitted: Admitted) -> None:
        """End the subscriptions of revoked applications."""
        for identity, application in list(self._applications.items()):
            if not admitted.knows(application):
                self.drop(identity)

    def drop(self, identity: bytes) -> None:
        if self._until.pop(identity, None) is not None:
            self._counts[self._applications.pop(identity)] -= 1
        self._replay_subscribers.discard(identity)

    def expire(self, now: float) -> None:
        gone = [identity for identity, until in self._until.items() if until < now]
        for identity in gone:
            self.drop(identity)


def _update(old: TierMap, new: TierMap) -> MapUpdate:
    """Encode the difference between two maps, or the whole new map if ``old`` has version 0."""
    return MapUpdate(old.version, encode_delta(diff(old, new)) if old.version else encode_map(new))
