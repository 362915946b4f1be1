"""Catching a subscriber up on the maps that it has missed."""

from __future__ import annotations

import pytest

from tiercluster.cluster.client.session.members import MapFeed
from tiercluster.cluster.protocol.messages import Kind, Request, Subscribe
from tiercluster.node.effects import Origin
from tiercluster.node.map_view import MapView
from tiercluster.node.shard.replies import KEPT_CHANGES, REPLAYED_CHANGES, Replies
from tiercluster.tiermap import MapState, TierMap, decode_map

NEWEST = KEPT_CHANGES + 10


@pytest.mark.parametrize(
    ("asked", "recovered_in", "bases"),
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
    asked: Subscribe, recovered_in: int, bases: list[int]
) -> None:
    view, outbox = MapView("n1", "boot"), []
    replies = Replies(view, outbox)
    for version in range(NEWEST):
        view.advance(MapState(TierMap("c", version + 1, recovered_in=recovered_in)), 0.0)
        replies.push(0.0)
    request = Request(Kind.SUBSCRIBE, 1, 0, 0, bytes(8), False, asked)
    replies.subscribe(Origin(b"follower", 1, Kind.SUBSCRIBE), request, 0.0)
    assert bases == [sent.reply.fields.base for sent in outbox]


def test_a_client_that_subscribed_before_the_first_map_can_read_it() -> None:
    view, outbox, feed = MapView("n1", "boot"), [], MapFeed()
    replies = Replies(view, outbox)
    replies.subscribers.add(b"client", 0.0)
    view.advance(MapState(TierMap("c", 1)), 0.0)
    replies.push(0.0)
    (sent,) = outbox
    feed.apply(sent.reply.fields, 1)
    assert decode_map(sent.reply.fields.data) == view.map
