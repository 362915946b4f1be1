"""The ring and the routing, for any members."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tiercluster.cluster.protocol.routing import SLOTS, Ring, Router
from tiercluster.tiermap import (
    TIERS,
    AdminState,
    Health,
    Member,
    NodeState,
    TierMap,
    TierRecord,
    TierRef,
)

ids = st.sampled_from([f"n{i}" for i in range(1, 8)])
weights = st.sampled_from([0.5, 1.0, 1.0, 2.0, 7.0])
nodes = st.dictionaries(ids, weights, min_size=1, max_size=6)


@settings(max_examples=40)
@given(nodes)
def test_no_node_has_much_more_than_its_share(some: dict[str, float]) -> None:
    """As the first choice of a slot."""
    ring, total = Ring(some.items()), sum(some.values())
    owned = Counter(ring.preference(slot)[0] for slot in range(SLOTS))
    for node, weight in some.items():
        assert owned[node] <= 1.05 * SLOTS * weight / total + 1


@pytest.mark.slow
@settings(max_examples=40)
@given(nodes, weights)
def test_a_node_that_joins_moves_few_slots_between_the_others(
    some: dict[str, float], weight: float
) -> None:
    before, after = Ring(some.items()), Ring([*some.items(), ("new", weight)])
    firsts = [(before.preference(s)[0], after.preference(s)[0]) for s in range(SLOTS)]
    assert sum(was != now != "new" for was, now in firsts) < 0.1 * SLOTS


@st.composite
def tier_maps(draw: st.DrawFn) -> TierMap:
    def record() -> st.SearchStrategy[TierRecord]:
        return st.builds(
            TierRecord,
            tier=st.just(TIERS[0]),
            health=st.sampled_from(Health),
            admin=st.sampled_from(AdminState),
        )

    def member(name: str) -> Member:
        records = zip(TIERS, draw(st.tuples(record(), record(), record())), strict=True)
        return Member(
            name,
            "a:1",
            weight=draw(weights),
            state=draw(st.sampled_from([NodeState.UP, *NodeState])),
            tiers=tuple(replace(r, tier=tier) for tier, r in records),
        )

    names = draw(st.sets(ids, max_size=5))
    return TierMap(version=draw(st.integers(0, 99)), members=tuple(map(member, sorted(names))))


def is_usable(tier_map: TierMap, ref: TierRef) -> bool:
    member, record = tier_map.member(ref.node), tier_map.record(ref)
    return bool(member and record and member.state is NodeState.UP and record.is_usable)


def is_readable(tier_map: TierMap, ref: TierRef) -> bool:
    member, record = tier_map.member(ref.node), tier_map.record(ref)
    return bool(member and record and member.state is NodeState.UP and record.is_readable)


@pytest.mark.slow
@settings(max_examples=150)
@given(tier_maps(), st.integers(0, SLOTS - 1))
def test_no_route_names_a_tier_that_may_not_be_used(tier_map: TierMap, slot: int) -> None:
    found = Router(tier_map).route(slot)
    own = [TierRef(found.owner, tier) for tier in TIERS] if found.owner else []
    has_usable_tier = any(is_usable(tier_map, ref) for ref in own)
    for ref in filter(None, found.tiers.values()):
        is_last_resort = ref.node == found.owner and not has_usable_tier
        assert is_usable(tier_map, ref) or (is_last_resort and is_readable(tier_map, ref))
    # Every tier that takes writes is also read, or those writes would be lost.
    placed = filter(None, found.tiers.values())
    assert all(ref.node == found.owner and is_readable(tier_map, ref) for ref in placed)
    assert not {str(ref) for ref in found.tiers.values()} & set(found.skipped)


@pytest.mark.slow
@settings(max_examples=100)
@given(tier_maps(), st.integers(0, SLOTS - 1))
def test_there_is_an_owner_exactly_if_a_member_serves(tier_map: TierMap, slot: int) -> None:
    found = Router(tier_map).route(slot)
    assert (found.owner is not None) == any(m.serves for m in tier_map.members)
    if found.owner:
        before = found.preference[: found.preference.index(found.owner)]
        members = {m.id: m for m in tier_map.members}
        assert not any(members[node].serves for node in before)
        assert set(before) <= set(found.skipped)
