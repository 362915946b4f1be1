"""Copies in different zones and hosts: in a healthy cluster, while members are out, and evenly."""

from __future__ import annotations

from collections import Counter
from itertools import combinations

import pytest

from tiercluster.cluster.protocol.domains import EXTRA_HOLDERS
from tiercluster.cluster.protocol.routing import SLOTS, Router, holders, ring_of
from tiercluster.tiermap import (
    MapState,
    NodeBackfilled,
    NodeJoined,
    Rebalanced,
    TierMap,
    apply,
    decode_map,
    encode_map,
)

from .placed_maps import changed, map_of, without

THREE_ZONES = "a/h1 a/h2 b/h3 b/h4 c/h5 c/h6"
TWO_HOSTS = "/h1 /h1 /h1 /h1 /h2 /h2 /h2 /h2"


def spread(tier_map: TierMap) -> set[tuple[int, int]]:
    """The numbers of domains and of machines that the holders of a slot are in."""
    members = {m.id: m for m in tier_map.members}
    return {
        (len({members[n].domain for n in nodes}), len({members[n].machine for n in nodes}))
        for nodes in set(holders(tier_map))
    }


@pytest.mark.parametrize(
    ("places", "replicas", "domains", "machines"),
    [
        (THREE_ZONES, 2, 2, 2),
        (THREE_ZONES, 3, 3, 3),
        (TWO_HOSTS, 2, 2, 2),
        (TWO_HOSTS, 3, 2, 2),
        ("a/h1 a/h1 a/h2 a/h2", 2, 1, 2),
        ("a/h1 a/h1 a/h1 b/h2 b/h2 b/h3", 3, 2, 3),
        ("a/h1 a/h2 /h3 /h3 /", 3, 3, 3),
        ("a/h1*100 a/h2 b/h3*0.01", 2, 2, 2),
    ],
)
def test_copies_go_to_different_zones_and_else_to_different_hosts(
    places: str, replicas: int, domains: int, machines: int
) -> None:
    tier_map = map_of(places, replicas)
    assert spread(tier_map) == {(domains, machines)}
    assert {len(nodes) for nodes in holders(tier_map)} == {replicas}


def test_a_host_stays_one_domain_while_its_nodes_are_given_a_zone_one_by_one() -> None:
    tier_map = map_of("a/h1 /h1 /h2 /h3")
    assert not [nodes for nodes in holders(tier_map) if set(nodes) == {"n0", "n1"}]


@pytest.mark.parametrize(
    ("places", "replicas", "shares"),
    [
        (THREE_ZONES, 2, [1, 1, 1, 1, 1, 1]),
        ("a/ a/ a/ b/ b/ c/", 2, [1, 1, 1, 1, 1, 1]),
        ("a/ a/ a/ a/ b/ c/", 2, [1, 1, 1, 1, 2, 2]),  # a zone has one copy at most
        ("a/ a/ a/ b/ b/ b/", 3, [1, 1, 1, 1, 1, 1]),
        ("a/*3 a/ b/*2 b/*2 c/*4", 2, [3, 1, 2, 2, 4]),
        ("a/*3 a/ b/", 2, [3, 1, 4]),
    ],
)
def test_loads_are_as_even_as_the_domains_allow(
    places: str, replicas: int, shares: list[int]
) -> None:
    held = Counter(node for nodes in holders(map_of(places, replicas)) for node in nodes)
    for number, share in enumerate(shares):
        assert held[f"n{number}"] <= 1.08 * SLOTS * replicas * share / sum(shares)


@pytest.mark.parametrize(
    "places", ["/h1 /h1 /h1 /h1", "/a /b /c /d", "z/a z/b z/c z/d", "a/ b/ / /"]
)
def test_domains_that_tell_no_nodes_apart_leave_the_ring_as_it_is(places: str) -> None:
    assert map_of(places).ring == map_of("/ / / /").ring


def test_without_replicas_domains_leave_the_ring_as_it_is() -> None:
    assert map_of(THREE_ZONES, 1).ring == map_of("/ / / / / /", 1).ring


def test_other_names_for_the_same_domains_leave_the_ring_as_it_is() -> None:
    assert map_of(THREE_ZONES).ring == map_of("z/9 z/8 y/7 y/6 x/5 x/4").ring


def test_domains_do_not_change_who_owns_a_slot_in_a_healthy_cluster() -> None:
    plain, zoned = Router(map_of("/ / / / / /")), Router(map_of(THREE_ZONES))
    assert all(plain.owner(slot) == zoned.owner(slot) for slot in range(SLOTS))


@pytest.mark.parametrize("out", [("n0",), ("n0", "n1"), ("n0", "n4"), ("n0", "n1", "n6", "n7")])
def test_copies_stay_on_two_hosts_while_some_of_their_nodes_are_out(out: tuple[str, ...]) -> None:
    assert spread(without(map_of(TWO_HOSTS), *out)) == {(2, 2)}
    assert spread(changed(map_of(TWO_HOSTS), *out, backfilling=True)) == {(2, 2)}


def test_a_lost_zone_of_three_costs_no_more_copies_than_it_had() -> None:
    tier_map = without(map_of(THREE_ZONES), "n0", "n1")
    assert spread(tier_map) == {(2, 2)}
    assert {len(nodes) for nodes in holders(tier_map)} == {2}


@pytest.mark.parametrize("lack", ["out_of_sync", "catching_up"])
def test_a_temporary_replica_is_on_another_host_than_the_owner(lack: str) -> None:
    tier_map = changed(map_of(TWO_HOSTS), "n4", **{lack: ("n0",)})
    its = {nodes for nodes in holders(tier_map) if nodes[0] == "n0"}
    assert all({"n5", "n6", "n7"}.intersection(nodes) for nodes in its)


def test_the_last_node_of_a_large_host_is_not_given_a_copy_of_everything() -> None:
    tier_map = map_of("/h1 " * 10 + "/h2 " * 10)
    table = holders(without(tier_map, *(f"n{number}" for number in range(9))))
    assert max(map(len, table)) == 2 + EXTRA_HOLDERS
    assert sum("n9" in nodes for nodes in table) < 0.4 * SLOTS


@pytest.mark.parametrize("places", ["/h1 /h1 /h1 /h2 /h2", "a/h1 a/h1 a/h2 b/h3 c/h4"])
def test_after_any_failures_a_holder_that_lives_is_the_owner(places: str) -> None:
    whole = map_of(places)
    nodes = [m.id for m in whole.members]
    outages = [out for count in range(len(nodes)) for out in combinations(nodes, count)]
    tables = {frozenset(out): holders(without(whole, *out)) for out in outages}
    for first, second in combinations(tables, 2):
        if first < second:
            for before, after in set(zip(tables[first], tables[second], strict=True)):
                assert after[0] in before or second.issuperset(before)


def test_a_large_ring_has_its_copies_in_different_zones() -> None:
    tier_map = map_of(" ".join(f"z{n % 3}/h{n % 12}" for n in range(120)), 3)
    assert spread(tier_map) == {(3, 3)}
    assert sorted(ring_of(tier_map).preference(7)) == [m.id for m in tier_map.members]


def test_a_node_in_another_zone_changes_the_ring_only_once_the_copies_are_made() -> None:
    before = changed(map_of("a/h1 a/h2 b/h3 b/h4"), "n0", incarnation="p#1")
    joined = NodeJoined(
        id="1",
        by="n0",
        node="n0",
        address="a:1",
        incarnation="q#1",
        expected="p#1",
        cluster="c",
        host="h1",
        zone="b",
    )
    state = apply(MapState(before), joined)
    known = state.map.version
    state = apply(
        state, NodeBackfilled(id="2", by="n0", node="n0", incarnation="q#1", known_version=known)
    )
    moving = decode_map(encode_map(state.map))
    after = apply(state, Rebalanced(id="3", by="n0", known_version=moving.version)).map
    assert moving.ring == before.ring != after.ring
    assert after.ring_version > moving.ring_version
    assert spread(after) == {(2, 2)}
    for old, now, new in zip(holders(before), holders(moving), holders(after), strict=True):
        assert set(now) == {*old, *new}
