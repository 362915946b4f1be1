"""The core and near copies: the recipients and order of invalidations, and the copies' lifetime."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.unit.node.core_world import ALONE, WITH_N2, CoreWorld
from tests.unit.node.shard_world import CLIENT, key
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    MISS,
    Delete,
    DeletePrefix,
    Fields,
    Incr,
    Invalidated,
    Kind,
    Mode,
    NearGrant,
    NearLease,
    Reply,
    Request,
    Scan,
    Status,
    Store,
    Touch,
    Watched,
    WatchGet,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.messages import Withhold
from tiercluster.node.shard.events import Requested
from tiercluster.node.shard.near_cache import NEAR_LEASE_S, first_subscription
from tiercluster.tiermap import Member, TierMap

NEAR = b"nearfeed"
FEED = b"feed"  # the connection that hears


class NearWorld(CoreWorld):
    def __init__(self, tier_map: TierMap = WITH_N2, **more: Any) -> None:
        self.sent: list[tuple[bytes, Reply]] = []
        super().__init__(tier_map, **more)
        self.subscription = self.lease().subscription

    def reply(self, identity: bytes, reply: Reply) -> bool:
        self.sent.append((identity, reply))
        return super().reply(identity, reply)

    def lease(self, subscription: int = 0) -> NearGrant:
        request = Request(Kind.NEAR_LEASE, 1, 0, 0, NEAR, False, NearLease(subscription))
        self.step(Requested(FEED, request))
        grant = self.replies[FEED, 1].fields
        assert isinstance(grant, NearGrant)
        return grant

    def watch(self, *names: str, version: int | None = None, is_peek: bool = False) -> Reply:
        fields = WatchGet(tuple(map(key, names)), NEAR, is_peek)
        version = self.map.version if version is None else version
        request = Request(Kind.WATCH_GET, 5, version, 0, CLIENT, False, fields)
        self.step(Requested(b"reader", request))
        return self.replies[b"reader", 5]

    def store(self, name: str, value: bytes, ttl: float | None = None) -> Reply:
        self.last_rid = getattr(self, "last_rid", 100) + 1
        fields = Store(int(Mode.SET), (key(name),), (len(value),), b"\0", (ttl,), ())
        return self.ask(self.last_rid, fields, value)

    def news(self) -> list[Invalidated]:
        return [r.fields for _, r in self.sent if isinstance(r.fields, Invalidated)]


def test_a_watched_read_returns_what_a_near_copy_needs() -> None:
    world = NearWorld()
    world.store("k", b"12", ttl=30.0)
    reply = world.watch("k", "other")
    watched = reply.fields
    assert isinstance(watched, Watched)
    assert (watched.sizes, reply.body) == ((2, MISS), b"12")
    assert watched.ttls == (30.0, None)
    assert watched.versions[0] > 0
    assert (watched.subscription, watched.seq) == (world.subscription, 0)


WRITES: list[tuple[Fields, bytes]] = [
    (Store(int(Mode.SET), (key("k"),), (1,), b"\0", (None,), ()), b"2"),
    (Store(int(Mode.SET), (key("k"), key("k")), (1, 1), b"\0\0", (None,), ()), b"23"),
    (Store(int(Mode.REPLACE), (key("k"),), (1,), b"\0", (None,), ()), b"2"),
    (Delete((key("k"),)), b""),
    (Incr(key("k"), 1, None, None), b""),
    (Touch((key("k"),), 5.0), b""),
    (DeletePrefix(key("k"), 0), b""),
]


@pytest.mark.parametrize(("fields", "body"), WRITES, ids=lambda f: type(f).__name__)
def test_every_write_is_invalidated_before_it_is_answered(fields: Fields, body: bytes) -> None:
    world = NearWorld()
    world.store("k", b"1")
    world.watch("k")
    world.sent.clear()
    assert world.ask(7, fields, body).status is Status.OK
    (first_to, told), (_, answer) = world.sent
    assert (first_to, told.rid, told.kind) == (FEED, 0, Kind.INVALIDATE)
    assert told.fields == Invalidated(world.subscription, 1, (key("k"),), False)
    assert answer.rid == 7
    world.ask(8, fields, body)
    assert len(world.news()) == 1


@pytest.mark.parametrize(
    "fields",
    [
        Delete((key("k"),)),
        DeletePrefix(b"\0", 0),
        Touch((key("k"),), 5.0),
        Scan(b"\0", 0, 1000, to_delete=True),
        Store(int(Mode.ADD), (key("k"),), (1,), b"\0", (None,), ()),
    ],
    ids=lambda f: type(f).__name__,
)
def test_a_write_is_invalidated_also_if_the_entry_was_evicted_since(fields: Fields) -> None:
    world = NearWorld()
    world.store("k", b"1")
    world.watch("k")
    store = world.core.engine.store
    entry = store.directory.get(key("k"), slot_of(key("k")))
    assert entry is not None
    store.directory.remove(entry.key, slot_of(key("k")))
    assert world.news() == []  # the copy is the newest value still
    world.ask(7, fields, b"2" if isinstance(fields, Store) else b"")
    assert [told.keys for told in world.news()] == [(key("k"),)]


def test_a_write_that_changes_nothing_causes_no_invalidation() -> None:
    world = NearWorld()
    world.store("k", b"1")
    world.watch("k")
    cas = Store(int(Mode.CAS), (key("k"),), (1,), b"\0", (None,), (12345,))
    assert world.ask(7, cas, b"2").status is Status.OK
    assert world.news() == []


def test_a_key_that_was_not_found_is_not_invalidated() -> None:
    world = NearWorld()
    world.watch("k")
    world.store("k", b"1")
    assert world.news() == []


def test_a_peek_has_no_values_and_watches_absent_keys_too() -> None:
    world = NearWorld(ALONE, peers=())
    world.store("k", b"12", ttl=30.0)
    reply = world.watch("k", "absent", is_peek=True)
    assert isinstance(reply.fields, Watched)
    assert (reply.fields.sizes, reply.fields.ttls, reply.body) == ((0, MISS), (30.0, None), b"")
    world.store("absent", b"1")
    assert [told.keys for told in world.news()] == [(key("absent"),)]


def test_a_peek_does_not_call_a_key_absent_in_an_incomplete_slot() -> None:
    world = NearWorld(ALONE, peers=())
    world.core.engine.store.completeness.incomplete.add(slot_of(key("k")))
    watched = world.watch("k", is_peek=True).fields
    assert isinstance(watched, Watched)
    assert watched.sizes == (LEFT_OUT,)


def test_a_refused_read_is_not_watched() -> None:
    world = NearWorld()
    world.store("k", b"1")
    assert world.watch("k", version=99).status is Status.RETRY
    world.store("k", b"2")
    assert world.news() == []


def test_a_client_that_never_asked_for_a_lease_gets_no_invalidations() -> None:
    world = NearWorld()
    world.store("k", b"1")
    fields = WatchGet((key("k"),), b"stranger")
    request = Request(Kind.WATCH_GET, 5, 2, 0, CLIENT, False, fields)
    world.step(Requested(b"reader", request))
    watched = world.replies[b"reader", 5].fields
    assert isinstance(watched, Watched)
    assert watched.subscription == 0


def test_copies_live_no_longer_than_the_lease_of_the_node() -> None:
    world = NearWorld()
    assert world.lease(world.subscription).valid_ms == int(NEAR_LEASE_S * 1000)
    world.pass_by(0.15)
    # The grant of n2 was of 0.15 s ago.
    assert 240 <= world.lease(world.subscription).valid_ms <= 250
    world.pass_by(0.3)
    grant = world.lease(world.subscription)
    assert (grant.subscription, grant.valid_ms) == (world.subscription, 0)
    world.granted()
    assert world.lease(world.subscription).valid_ms == int(NEAR_LEASE_S * 1000)


def test_a_node_alone_grants_the_longest_lease_and_no_more() -> None:
    world = NearWorld(ALONE, peers=())
    world.step(Withhold(frozenset(), False))
    assert world.lease().valid_ms == 0
    world.step(Withhold(frozenset(), True))
    world.pass_by(10.0)
    assert world.lease().valid_ms == int(NEAR_LEASE_S * 1000)


def test_a_node_whose_gate_is_closed_grants_no_time() -> None:
    world = NearWorld()
    world.step(Withhold(frozenset(), False))
    assert world.lease(world.subscription).valid_ms == 0


def test_another_ring_drops_everything() -> None:
    world = NearWorld()
    world.store("k", b"1")
    world.watch("k")
    world.use(replace(WITH_N2, version=3, digest="x"))
    assert world.news() == []
    joined = (*WITH_N2.members, Member("n3", "a:3", incarnation="y"))
    world.use(replace(WITH_N2, version=4, ring_version=4, members=joined))
    assert world.news() == [Invalidated(world.subscription, 1, (), True)]
    assert world.lease(world.subscription).seq == 1


def test_an_invalidation_goes_out_before_the_lease_that_covers_it() -> None:
    world = NearWorld()
    world.store("k", b"1")
    world.watch("k")
    watches = world.core.engine.store.invalidation
    watches.drop_all()  # by another client that watches too much
    world.sent.clear()
    assert world.lease(world.subscription).seq == 1
    assert [r.kind for _, r in world.sent] == [Kind.INVALIDATE, Kind.NEAR_LEASE]


def test_two_processes_number_their_subscriptions_apart() -> None:
    assert first_subscription("one") != first_subscription("other")
    assert 0 <= first_subscription("one") < 2**62
