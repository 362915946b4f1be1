"""Which members a client talks to when some are gone, restarted, or of another cluster."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace

import pytest

from tests.integration.fake_cluster import FakeCluster, FakeNode
from tiercluster import Client, errors
from tiercluster.cluster.protocol.messages import Kind, MapUpdate, Status
from tiercluster.tiermap import Event, Health, NodeState, TierMap, TierRecord, encode_map

from .client_world import connect_to_all, once


def test_a_stale_map_is_replaced_and_the_request_planned_again(
    fake: FakeCluster, caller: Client
) -> None:
    connect_to_all(fake, caller)
    key = fake.key_of("n2")
    fake.down("n1", push=False)
    assert caller.get(key) == "n2"
    stats = caller.stats()
    assert stats.stale_maps >= 1
    assert stats.map_version == fake.map.version


def test_a_write_that_waits_at_a_frozen_node_becomes_a_new_request_at_the_next_owner(
    fake: FakeCluster, caller: Client
) -> None:
    connect_to_all(fake, caller)
    caller.set(fake.key_of("n1"), 1)
    key = fake.key_of("n2")
    fake["n2"].script(Kind.INCR, lambda _: None)
    timer = threading.Timer(0.3, lambda: fake.down("n2"))
    timer.start()
    assert caller.incr(key, initial=5) == 6
    timer.join()
    first = fake["n2"].asked(Kind.INCR)[0]
    last = fake[fake.owner(b"\0" + key.encode())].asked(Kind.INCR)[-1]
    assert last.rid != first.rid
    assert last.retry is False
    assert caller.stats().rerouted == 1


def test_a_write_that_failed_while_the_node_was_away_is_not_delivered_later(
    single: FakeCluster,
) -> None:
    with Client(single.address, timeout=0.5) as client:
        client.set("k", 1)
        single["n1"].stop()
        for _ in range(3):
            with pytest.raises(errors.TierclusterError):
                client.set("k", 2)
        replaced(single, "n1", single.map)
        assert eventually(lambda: client.get("k")) is None
        assert single["n1"].asked(Kind.STORE) == []


def test_no_member_reachable_is_said_at_once() -> None:
    cluster = FakeCluster(2)
    addresses = cluster.address
    cluster.stop()
    with Client(addresses, timeout=10) as client:
        start = time.monotonic()
        with pytest.raises(errors.Unavailable, match="no member reachable"):
            client.get("k")
        assert time.monotonic() - start < 2


def test_a_write_that_was_sent_before_all_went_may_have_been_applied(single: FakeCluster) -> None:
    with Client(single.address, timeout=10) as client:
        client.get("k")
        single["n1"].script(Kind.STORE, lambda request: None)
        gone = threading.Timer(0.2, single.stop)
        gone.start()
        with pytest.raises(errors.Unavailable, match="not known whether this was applied: no mem"):
            client.set("k", 1)
        gone.join()
        with pytest.raises(errors.Unavailable, match=r"^no member reachable"):
            client.set("k", 1)


def test_dead_seeds_do_not_matter_while_one_lives(fake: FakeCluster) -> None:
    seeds = f"127.0.0.1:9,{fake['n2'].address},127.0.0.1:10"
    with Client(seeds) as client:
        connect_to_all(fake, client)


@pytest.mark.parametrize("changed", [{"cluster": "another"}, {"founded": "z"}])
def test_a_cluster_recreated_at_the_same_address_is_accepted(
    single: FakeCluster, changed: dict[str, str]
) -> None:
    with Client(single.address, timeout=1) as client:
        client.set("k", 1)
        members = tuple(replace(m, incarnation="z") for m in single.map.members)
        single.map = replace(single.map, **changed, version=1, ring_version=1, members=members)
        replaced(single, "n1", single.map)
        assert eventually(lambda: client.set("k", 2)) is True
        assert client.explain("k").version == 1


def replaced(fake: FakeCluster, node: str, tier_map: TierMap) -> None:
    """Start another process at the node's address, with another map."""
    fake[node].stop()
    new = FakeNode(fake.context, port=fake[node].port)
    new.id, fake.nodes[node] = node, new
    new.use_map_before_start(tier_map)
    new.start()


def eventually(call: Callable[[], object]) -> object:
    until = time.monotonic() + 5
    while True:
        try:
            return call()
        except errors.TierclusterError:
            assert time.monotonic() < until


def test_a_member_that_was_recreated_alone_captures_nobody(fake: FakeCluster) -> None:
    """The client has spoken to nobody else so far; the other two of its cluster live, but are slow
    to greet it."""
    key, other = fake.key_of("n1"), fake.key_of("n2")
    with Client(fake["n1"].address, timeout=1) as client:
        client.set(key, "ours")
        for node in ("n2", "n3"):
            fake[node].do(lambda node=node: setattr(fake[node], "greets", False))
        replaced(fake, "n1", TierMap("c1", 99, 99, fake.map.members[:1], "z", founded="z"))
        with pytest.raises(errors.TierclusterError):
            client.set(key, "for another")
        for node in ("n2", "n3"):
            fake[node].do(lambda node=node: setattr(fake[node], "greets", True))
        assert eventually(lambda: client.set(other, "ours")) is True
        assert client.explain(other).version == fake.map.version
        assert not fake["n1"].entries


def test_a_whole_cluster_recreated_is_accepted(fake: FakeCluster) -> None:
    with Client(fake.address, timeout=1) as client:
        connect_to_all(fake, client)
        members = tuple(replace(m, incarnation="z") for m in fake.map.members)
        fake.map = TierMap("c1", 3, 3, members, "z", founded="z")
        for node in list(fake.nodes):
            replaced(fake, node, fake.map)
        for node in fake.nodes:
            assert eventually(lambda node=node: client.set(fake.key_of(node), "new")) is True
        assert client.explain("k").version == 3


def test_a_map_of_another_cluster_is_ignored_while_ours_lives(
    fake: FakeCluster, caller: Client
) -> None:
    connect_to_all(fake, caller)
    foreign = replace(fake.map, cluster="foreign", version=99, ring_version=99)
    node = fake["n1"]
    node.script(
        Kind.GET,
        once((Status.STALE_MAP, MapUpdate(0, encode_map(foreign)), b""), then=node.apply_once),
    )
    assert caller.get(fake.key_of("n1")) == "n1"
    assert caller.stats().map_version == fake.map.version


def test_the_newest_map_is_fetched_when_an_answer_is_ahead(
    fake: FakeCluster, caller: Client
) -> None:
    connect_to_all(fake, caller)
    fake.change("n1", push=False, ring=False, reason="nothing that moves keys")
    key = fake.key_of("n2")
    until = time.monotonic() + 2
    while caller.stats().map_version < fake.map.version:
        caller.get(key)
        assert time.monotonic() < until


def test_a_degraded_answer_says_so(fake: FakeCluster, caller: Client) -> None:
    key = fake.key_of("n1")
    fake.down("n1")
    caller.set(key, 1)
    item = caller.gets(key)
    assert item is not None
    assert item.degraded is True
    placement = caller.explain(key)
    assert placement.preference[0] == "n1"
    assert "n1" in placement.skipped


def test_events_are_told_in_order(fake: FakeCluster, caller: Client) -> None:
    told: list[Event] = []
    arrived = threading.Event()

    def callback(event: Event) -> None:
        told.append(event)
        if len(told) == 2:
            arrived.set()
        raise RuntimeError("a callback that raises is not the end")

    fake["n1"].do(lambda: None)
    caller.on_event(callback)
    for version in (11, 12):
        event = Event(version, 0.0, "n3/cold", "UP", "DOWN", "n3", "sick")
        for node in fake.nodes.values():
            node.do(lambda node=node, event=event: node.events.append(event))
        fake.change(
            "n3",
            tiers=tuple(
                TierRecord(t.tier, Health.DOWN) if t.tier == "cold" else t
                for t in fake.map.members[2].tiers
            ),
            reason=str(version),
        )
    assert arrived.wait(5)
    assert [event.version for event in told] == [11, 12]


def test_tiers_of_a_node_that_is_down_have_no_figures(fake: FakeCluster, caller: Client) -> None:
    fake.change("n1", state=NodeState.DOWN)
    tiers = {t.ref: t for t in caller.tiers()}
    assert tiers["n1/hot"].entries is None
    assert tiers["n2/hot"].entries == 0
    assert len(tiers) == 9


def test_a_scan_goes_on_when_a_node_goes_down(fake: FakeCluster, caller: Client) -> None:
    caller.set_many({f"k{i}": i for i in range(60)})
    fake["n2"].script(Kind.SCAN, lambda _: None)
    timer = threading.Timer(0.2, lambda: fake.down("n2"))
    timer.start()
    left = [k for k in list(caller.scan()) if fake.owner(b"\0" + k.encode()) != "n2"]
    timer.join()
    assert 0 < len(left) < 60
