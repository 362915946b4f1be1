"""Where a key lives, where a failed tier's work goes, and why."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.cluster.protocol.routing import (
    SLOTS,
    Router,
    SlotRoute,
    ring_of,
    slot_of,
)
from tiercluster.tiermap import (
    TIERS,
    AdminState,
    Health,
    Member,
    NodeState,
    Tier,
    TierMap,
    TierRecord,
)

RECORDS = {
    "up": TierRecord(Tier.HOT),
    "down": TierRecord(Tier.HOT, Health.DOWN, reason="EIO"),
    "recovering": TierRecord(Tier.HOT, Health.RECOVERING, reason="a probe succeeded"),
    "draining": TierRecord(Tier.HOT, admin=AdminState.DRAINING, reason="drain requested"),
    "out": TierRecord(Tier.HOT, admin=AdminState.OUT, reason="drained"),
}


def node(name: str, tiers: str = "up up up", state: NodeState = NodeState.UP) -> Member:
    """A member whose hot, warm and cold tiers are as these words say."""
    words = zip(TIERS, tiers.split(), strict=True)
    records = tuple(replace(RECORDS[word], tier=tier) for tier, word in words)
    return Member(
        name, "a:1", state=state, tiers=records, reason="stopped" if state != "UP" else ""
    )


def slot_preferring(*names: str) -> int:
    """A slot whose preference list among n1, n2, n3 is this one."""
    ring = ring_of(TierMap(members=tuple(node(n) for n in sorted(names))))
    return next(s for s in range(SLOTS) if ring.preference(s) == names)


SLOT = slot_preferring("n1", "n2", "n3")


def routed(*members: Member) -> SlotRoute:
    tier_map = TierMap(version=9, members=members)
    return Router(tier_map).route(SLOT)


# The tiers of the owner n1 (n2 and n3 are fully synced): where work for hot, warm and cold goes,
# and in which order a key is looked for.
WITHIN_ONE_NODE = [
    ("up up up", "n1/hot n1/warm n1/cold", "n1/hot n1/warm n1/cold"),
    ("down up up", "n1/warm n1/warm n1/cold", "n1/warm n1/cold"),
    ("up down up", "n1/hot n1/cold n1/cold", "n1/hot n1/cold"),
    ("up up down", "n1/hot n1/warm None", "n1/hot n1/warm"),
    ("down down up", "n1/cold n1/cold n1/cold", "n1/cold"),
    ("down up down", "n1/warm n1/warm None", "n1/warm"),
    ("up down down", "n1/hot None None", "n1/hot"),
    ("up up recovering", "n1/hot n1/warm None", "n1/hot n1/warm"),
    ("up up out", "n1/hot n1/warm None", "n1/hot n1/warm"),
    ("draining up up", "n1/warm n1/warm n1/cold", "n1/hot n1/warm n1/cold"),
    ("up draining up", "n1/hot n1/cold n1/cold", "n1/hot n1/warm n1/cold"),
    ("up up draining", "n1/hot n1/warm None", "n1/hot n1/warm n1/cold"),
    # Nothing usable, but some still draining: they go on until they are drained.
    ("draining draining draining", "n1/hot n1/warm n1/cold", "n1/hot n1/warm n1/cold"),
    ("out draining draining", "n1/warm n1/warm n1/cold", "n1/warm n1/cold"),
    ("draining down out", "n1/hot None None", "n1/hot"),
]


@pytest.mark.parametrize(("tiers", "places", "reads"), WITHIN_ONE_NODE)
def test_the_work_of_a_tier_goes_down_within_its_node(tiers: str, places: str, reads: str) -> None:
    found = routed(node("n1", tiers), node("n2"), node("n3"))
    assert found.owner == "n1"
    assert " ".join(str(found.tiers[tier]) for tier in TIERS) == places
    assert " ".join(f"n1/{r.tier}" for r in node("n1", tiers).tiers if r.is_readable) == reads


def test_the_route_of_a_healthy_owner_skips_nothing() -> None:
    found = routed(node("n1"), node("n2"), node("n3"))
    assert (found.preference, dict(found.skipped)) == (("n1", "n2", "n3"), {})
    assert found.version == 9


def test_a_route_names_each_skipped_node_and_tier_with_the_reason() -> None:
    found = routed(
        node("n1", state=NodeState.DOWN), node("n2", "up draining down"), node("n3", "up up out")
    )
    assert found.owner == "n2"
    assert dict(found.skipped) == {
        "n1": "DOWN: stopped",
        "n2/warm": "DRAINING: drain requested",
        "n2/cold": "DOWN: EIO",
    }
    assert found.tiers[Tier.COLD] is None
    assert found.tiers[Tier.WARM] is None


@pytest.mark.parametrize("first", ["out out out", "down down down", "recovering out down"])
def test_a_node_without_a_readable_tier_owns_nothing(first: str) -> None:
    found = routed(node("n1", first), node("n2"), node("n3"))
    assert found.owner == "n2"
    assert found.skipped["n1"] == "none of its tiers is readable"


def test_where_nobody_serves_there_is_no_owner_and_every_node_says_why() -> None:
    found = routed(node("n1", state=NodeState.DOWN), node("n2", "out out out"))
    assert found.owner is None
    assert dict(found.tiers) == {Tier.HOT: None, Tier.WARM: None, Tier.COLD: None}
    assert sorted(found.skipped) == ["n1", "n2"]


def test_an_empty_map_routes_nowhere() -> None:
    assert routed().owner is None
    assert Router(TierMap()).owner_of(b"k") is None


def test_a_node_that_left_is_not_on_the_list() -> None:
    assert routed(node("n1", state=NodeState.LEFT), node("n2")).preference == ("n2",)


def test_a_node_of_the_old_ring_that_is_not_in_the_map_is_skipped() -> None:
    ring = (("n1", 1.0, 0, 0), ("n2", 1.0, 0, 0), ("n3", 1.0, 0, 0))
    router = Router(TierMap(members=(node("n2"),), old_ring=ring))
    assert router.owner(SLOT) == "n2"
    assert router.route(SLOT).skipped["n1"] == "not in the map"


THREE = TierMap(version=1, members=(node("n1"), node("n2"), node("n3")))
ONE_DOWN = replace(THREE, version=2, members=(node("n1", state=NodeState.DOWN), *THREE.members[1:]))
TIER_DOWN = replace(THREE, version=3, members=(node("n1", "up up down"), *THREE.members[1:]))


@pytest.mark.parametrize("tier_map", [THREE, ONE_DOWN, TIER_DOWN])
def test_the_owner_is_the_first_node_of_the_preference_that_serves(tier_map: TierMap) -> None:
    router, serving = Router(tier_map), {member.id for member in tier_map.serving}

    def owner(slot: int) -> str:
        return next(node for node in ring_of(tier_map).preference(slot) if node in serving)

    for slot in range(0, SLOTS, 101):
        assert router.owner(slot) == router.route(slot).owner == owner(slot)
    for key in (b"a", b"user:1", b"\xff" * 100):
        assert router.owner_of(key) == owner(slot_of(key))


def test_maps_with_the_same_serving_nodes_share_their_table_of_owners() -> None:
    first, later, nodes = Router(THREE), Router(TIER_DOWN), ("n1", "n2", "n3")
    assert later.ring.owners(nodes) is first.ring.owners(nodes)
    assert (Router(ONE_DOWN).owner(SLOT), first.owner(SLOT)) == ("n2", "n1")


@pytest.mark.parametrize("place", range(10))
def test_one_key_of_another_owner_is_found_at_any_position_in_a_batch(place: int) -> None:
    router = Router(TierMap(members=(node("n1"), node("n2"))))
    key_of = {router.owner_of(key): key for key in (b"\0key%d" % i for i in range(50))}
    keys = [key_of["n1"]] * 10
    assert router.sole_owner(keys) == "n1"
    keys[place] = key_of["n2"]
    assert router.sole_owner(keys) is None
    others = [index for index in range(10) if index != place]
    assert router.by_owner(keys, range(10)) == {"n1": others, "n2": [place]}
    assert router.by_owner(keys, others) == {"n1": others}
