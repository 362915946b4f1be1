"""Which maps a session takes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.cluster.protocol.messages import MapUpdate
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.map_feed import MapFeed
from tiercluster.errors import ProtocolError
from tiercluster.tiermap import TierMap, diff, encode_delta, encode_map

from .attempt_world import map_of


def update(tier_map: TierMap) -> MapUpdate:
    return MapUpdate(0, encode_map(tier_map))


def test_the_feed_takes_newer_maps_of_the_same_cluster_only() -> None:
    feed = MapFeed()
    old, new = map_of(version=10), map_of("n1", version=11)
    assert feed.apply(update(old), 10)
    assert feed.apply(MapUpdate(10, encode_delta(diff(old, new))), 11)
    assert feed.router is not None
    assert feed.router.tier_map == new
    assert feed.apply(update(old), 10)
    assert feed.version == 11
    assert not feed.apply(update(replace(new, cluster="other", version=99)), 99)
    assert feed.version == 11
    assert not feed.apply(update(TierMap("c", 12)), 12)  # without members


def test_a_delta_that_does_not_fit_asks_for_a_snapshot() -> None:
    feed = MapFeed()
    delta = MapUpdate(10, encode_delta(diff(map_of(version=10), map_of("n1", version=12))))
    assert not feed.apply(delta, 12)
    assert feed.apply(update(map_of(version=11)), 11)
    assert not feed.apply(delta, 12)
    of_a_split_brain = diff(replace(map_of(version=11), digest="other"), map_of(version=12))
    assert not feed.apply(MapUpdate(11, encode_delta(of_a_split_brain)), 12)
    assert feed.version == 11


@pytest.mark.parametrize("base", [0, 10])
def test_an_undecodable_map_is_a_protocol_error(base: int) -> None:
    feed = MapFeed(Router(map_of(version=10)))
    with pytest.raises(ProtocolError):
        feed.apply(MapUpdate(base, b"\xff"), 11)
