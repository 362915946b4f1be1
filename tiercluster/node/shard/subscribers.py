"""Sends the tier map, and then each change of it, to the clients and peers that subscribe.

A peer subscribes with ``replay``, to be sent each change that it has missed since its own version
of the map.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, replace
from itertools import dropwhile
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import Kind, MapUpdate, Request, Status, Subscribe
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.shares import may_take
from tiercluster.node.common.effects import Origin
from tiercluster.node.common.map_view import MapView
from tiercluster.tiermap import MAX_EVENTS, TierMap, diff, encode_delta, encode_event, encode_map

from .requests import Replies

EXPIRY_S = 15.0  # a subscriber renews every few seconds
MAX_SUBSCRIPTIONS = 10_000  # beyond it a client is not told of changes, and polls instead
KEPT_CHANGES = 1024  # map versions; a node's death adds one per report, from half the nodes
REPLAYED_CHANGES = 64  # for one request; they must fit into the connection's send queue


@dataclass(slots=True)
class _Subscription:
    """One connection's subscription.

    Attributes:
        application: Identifies the subscriber's credential, among which the limit is shared.
        is_member: The subscriber has asked for replays, as nodes do. It then gets the complete
            map and the cluster's events, instead of only the part of the map that clients need.
    """

    application: int
    expires_at: float
    is_member: bool


class _EncodedEvent(NamedTuple):
    map_version: int
    encoded: bytes


class Subscribers:
    """Pushes each new map to the subscribed connections, of clients and of other nodes.

    Attributes:
        refused: Counts the subscriptions beyond the limit.
    """

    def __init__(self, view: MapView, replies: Replies, limit: int = MAX_SUBSCRIPTIONS) -> None:
        self._view = view
        self._replies = replies
        self._limit = limit

        self._subscriptions: dict[bytes, _Subscription] = {}  # by connection
        self._count_by_application = Counter[int]()
        self.refused = 0

        # The recent history, for nodes that have missed some of it.
        self._recent_changes: deque[MapUpdate] = deque(maxlen=KEPT_CHANGES)
        self._recent_events: deque[_EncodedEvent] = deque(maxlen=MAX_EVENTS)
        self._has_lost_quorum = False

    def subscribe(self, origin: Origin, request: Request, now: float) -> None:
        """Begin or renew a connection's subscription, and answer with the current map.

        Another node asks for a "replay": it is first sent, one by one, the changes of the map that
        it has missed. If it skipped a version, it might have to discard its entries.
        """
        subscribe = request.fields
        assert isinstance(subscribe, Subscribe)

        missed_changes = self._changes_since(subscribe.version) if subscribe.replay else []
        for change in missed_changes[:REPLAYED_CHANGES]:
            self._push(origin.identity, change, now)

        self._add_or_renew(
            origin.identity, request.sender.application, is_member=subscribe.replay, now=now
        )

        answer = self._answer_for(subscribe, missed_changes)
        answer = replace(answer, has_lost_quorum=self._has_lost_quorum)
        self._replies.send(origin, Status.OK, answer, b"", now)

    def _answer_for(self, subscribe: Subscribe, missed_changes: list[MapUpdate]) -> MapUpdate:
        """Choose the update with which to answer a request for a subscription.

        An update is either a change from a base version of the tier map, or the whole map.
        ``missed_changes`` are the changes that a node has missed; only the first few were sent.
        """
        # A subscriber that has the current map gets an empty change.
        if subscribe.digest and subscribe.digest == self._view.map.digest:
            return MapUpdate(self._view.version, b"")

        # The node has missed more changes than one reply brings. Send the newest change: the node
        # will see that it lacks the versions in between, and subscribe again to get more of them.
        if len(missed_changes) > REPLAYED_CHANGES:
            return missed_changes[-1]

        # Otherwise send the whole map (base version 0). A node also gets the cluster's events.
        if subscribe.replay:
            missed_events = tuple(
                event.encoded
                for event in self._recent_events
                if event.map_version > subscribe.version
            )
            return MapUpdate(0, self._view.encoded_in_full, events=missed_events)
        return self._replies.whole_map()

    def _changes_since(self, version: int) -> list[MapUpdate]:
        """Return the changes of the tier map after ``version``, for a node that has missed them.

        The result is empty if those changes are not available. The node then gets the whole map.
        """
        if not 0 < version < self._view.version:
            return []

        # Begin with the change that was made from the node's version.
        missed_changes = list(
            dropwhile(lambda change: change.base != version, self._recent_changes)
        )

        # After a forced recovery, an older node's map may differ from ours even at the same
        # version, so that none of our changes applies to it. A short replay ends with the whole
        # map anyway. A long replay does not, and the node would ask for it again forever.
        may_have_other_history = version < self._view.map.recovery_version
        if may_have_other_history and len(missed_changes) > REPLAYED_CHANGES:
            return []
        return missed_changes

    def push_change(self, now: float) -> None:
        """Send the newest change of the map to all subscribers, and keep it for later replays."""
        old_map = self._view.previous
        new_map = self._view.map

        new_events = [
            _EncodedEvent(event.version, encode_event(event))
            for event in self._view.state.events
            if event.version > old_map.version
        ]
        self._recent_events.extend(new_events)

        # Nodes get the complete map and the events. Clients get only what they need for routing.
        client_update = _encode_update(old_map, new_map.for_clients)
        member_update = replace(
            _encode_update(old_map, new_map), events=tuple(event.encoded for event in new_events)
        )
        self._recent_changes.append(member_update)

        for identity, subscription in self._subscriptions.items():
            update = member_update if subscription.is_member else client_update
            self._push(identity, update, now)

    def push_quorum(self, is_lost: bool, now: float) -> None:
        """Tell the clients when this node loses or regains its quorum.

        A call that waits for a dead member can then say why no other member has taken over.
        """
        if is_lost == self._has_lost_quorum:
            return
        self._has_lost_quorum = is_lost

        update = replace(self._replies.whole_map(), has_lost_quorum=is_lost)
        for identity, subscription in self._subscriptions.items():
            if not subscription.is_member:
                self._push(identity, update, now)

    def _push(self, identity: bytes, update: MapUpdate, now: float) -> None:
        """Send an update that answers no request, and so has the request id 0."""
        self._replies.send(Origin(identity, 0, Kind.MAP_PUSH), Status.OK, update, b"", now)

    def _add_or_renew(self, identity: bytes, application: int, is_member: bool, now: float) -> None:
        """Renew a connection's subscription, or add one if its application's share allows that."""
        expires_at = now + EXPIRY_S
        subscription = self._subscriptions.get(identity)
        if subscription is not None:
            subscription.expires_at = expires_at
            if is_member:
                subscription.is_member = True
            return

        if not may_take(self._count_by_application, application, self._limit):
            self.refused += 1
            return

        self._subscriptions[identity] = _Subscription(application, expires_at, is_member)
        self._count_by_application[application] += 1

    def keep_only(self, admitted: Admitted) -> None:
        """End the subscriptions of revoked applications."""
        for identity, subscription in list(self._subscriptions.items()):
            if not admitted.knows(subscription.application):
                self.drop(identity)

    def drop(self, identity: bytes) -> None:
        """End a connection's subscription, if it has one."""
        subscription = self._subscriptions.pop(identity, None)
        if subscription is not None:
            self._count_by_application[subscription.application] -= 1

    def expire(self, now: float) -> None:
        """End the subscriptions that were not renewed in time."""
        expired_connections = [
            identity
            for identity, subscription in self._subscriptions.items()
            if subscription.expires_at < now
        ]
        for identity in expired_connections:
            self.drop(identity)


def _encode_update(old: TierMap, new: TierMap) -> MapUpdate:
    """Encode the difference between two maps, or the whole new map if ``old`` has version 0."""
    if old.version == 0:
        return MapUpdate(0, encode_map(new))
    return MapUpdate(old.version, encode_delta(diff(old, new)))
