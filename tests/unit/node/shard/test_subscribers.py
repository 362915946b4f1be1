"""The subscribers to map changes: what they are sent, and when they expire."""

from __future__ import annotations

import pytest

from tiercluster.cluster.protocol.messages import Kind, Request, Subscribe
from tiercluster.cluster.session.map_feed import MapFeed
from tiercluster.node.common.effects import Origin, Outbox
from tiercluster.node.common.map_view import MapView
from tiercluster.node.shard.requests import Replies
from tiercluster.node.shard.subscribers import (
    EXPIRY_S,
    KEPT_CHANGES,
    MAX_SUBSCRIPTIONS,
    REPLAYED_CHANGES,
    Subscribers,
)
from tiercluster.node.store.background import BackgroundBudget
from tiercluster.tiermap import (
    MAX_EVENTS,
    Event,
    LimitNamespace,
    MapState,
    TierMap,
    apply,
    decode_event,
    decode_map,
)

NEWEST = KEPT_CHANGES + 10


class SubscribersUnderTest:
    def __init__(self, limit: int = MAX_SUBSCRIPTIONS) -> None:
        self.view, self.outbox = MapView("n1", "boot"), Outbox()
        replies = Replies(self.view, self.outbox, BackgroundBudget())
        self.subscribers = Subscribers(self.view, replies, limit)

    def subscribe(self, identity: bytes, now: float, args: Subscribe | None = None) -> None:
        request = Request(Kind.SUBSCRIBE, 1, 0, 0, bytes(8), False, args or Subscribe(0))
        self.subscribers.subscribe(Origin(identity, 1, Kind.SUBSCRIBE), request, now)

    def change_map(self, recovery_version: int = 0) -> list[bytes]:
        """The connections that are told of the change."""
        self.outbox.clear()
        tier_map = TierMap("c", self.view.version + 1, recovery_version=recovery_version)
        event = Event(tier_map.version, 0.0, "n2", "DOWN", "UP", "", "n2")
        self.view.advance(MapState(tier_map, (*self.view.state.events, event)[-MAX_EVENTS:]), 0.0)
        self.subscribers.push_change(0.0)
        return [sent.identity for sent in self.outbox]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "recovery_version", "bases"),
    [
        (Subscribe(NEWEST - 3, replay=True), NEWEST, [NEWEST - 3, NEWEST - 2, NEWEST - 1, 0]),
        (Subscribe(10, replay=True), 10, [*range(10, 10 + REPLAYED_CHANGES), NEWEST - 1]),
        (Subscribe(10, replay=True), NEWEST, [0]),
        (Subscribe(9, replay=True), 0, [0]),
        (Subscribe(0, replay=True), 0, [0]),
        (Subscribe(NEWEST, replay=True), 0, [0]),
        (Subscribe(NEWEST - 3), 0, [0]),
    ],
)
def test_missed_changes_come_in_order_before_the_whole_map(
    args: Subscribe, recovery_version: int, bases: list[int]
) -> None:
    world = SubscribersUnderTest()
    for _ in range(NEWEST):
        world.change_map(recovery_version)
    world.subscribe(b"subscriber", 0.0, args)
    assert bases == [sent.reply.fields.base for sent in world.outbox]


def test_a_client_that_subscribed_before_the_first_map_can_read_it() -> None:
    world, feed = SubscribersUnderTest(), MapFeed()
    world.subscribe(b"client", 0.0)
    world.change_map()
    (sent,) = world.outbox
    feed.apply(sent.reply.fields, 1)
    assert decode_map(sent.reply.fields.data) == world.view.map


def test_a_subscription_that_is_not_renewed_expires() -> None:
    world = SubscribersUnderTest()
    world.subscribe(b"a", 1.0)
    world.subscribe(b"b", 1.0)
    world.subscribe(b"b", 10.0)
    world.subscribers.expire(1.5 + EXPIRY_S)
    assert world.change_map() == [b"b"]


def test_a_dropped_subscriber_gets_no_more_changes() -> None:
    world = SubscribersUnderTest()
    world.subscribe(b"a", 1.0)
    world.subscribers.drop(b"a")
    world.subscribers.drop(b"unknown")
    assert world.change_map() == []


def test_at_the_limit_new_subscribers_are_refused_and_old_ones_can_renew() -> None:
    world = SubscribersUnderTest(limit=1)
    world.subscribe(b"a", 1.0)
    world.subscribe(b"b", 1.0)
    world.subscribe(b"a", 2.0)
    world.subscribers.expire(1.5 + EXPIRY_S)
    assert (world.change_map(), world.subscribers.refused) == ([b"a"], 1)


def test_a_subscriber_gets_every_map_with_its_events_and_a_client_without() -> None:
    def events_sent() -> list[list[int]]:
        return [
            [decode_event(e).version for e in sent.reply.fields.events] for sent in world.outbox
        ]

    world = SubscribersUnderTest()
    for _ in range(3):
        world.change_map()
    world.subscribe(b"subscriber", 0.0, Subscribe(1, replay=True))
    world.subscribe(b"client", 0.0, Subscribe(1))
    assert events_sent() == [[2], [3], [2, 3], []]
    world.change_map()
    assert events_sent() == [[4], []]


@pytest.mark.parametrize("is_member", [False, True])
def test_only_members_learn_which_namespaces_have_quotas(is_member: bool) -> None:
    world = SubscribersUnderTest()
    for id in "12":  # a whole map is pushed, and then a delta
        world.subscribe(b"c", 0.0, Subscribe(0, replay=is_member))
        command = LimitNamespace(id=id, by="", namespace=b"secret", limit_bytes=int(id))
        world.view.advance(apply(world.view.state, command), 0.0)
        world.subscribers.push_change(0.0)
    assert [b"secret" in sent.reply.fields.data for sent in world.outbox[1:]] == [is_member] * 3
    assert "secret" not in repr((world.view.encoded, world.view.state.events))
