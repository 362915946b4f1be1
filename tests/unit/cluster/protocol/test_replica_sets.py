"""Each slot's owner, replicas and backfilling members: the table against the rule for one slot."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tiercluster.cluster.protocol.routing import (
    CATCHING_UP,
    SLOTS,
    Ring,
    backfilling_nodes,
    holders,
    ring_of,
)
from tiercluster.tiermap import AdminState, Health, Member, NodeState, TierMap

NODES = tuple(f"n{i}" for i in range(1, 7))
SAMPLE = range(0, SLOTS, 97)


def map_of(*members: Member, replicas: int = 2) -> TierMap:
    return TierMap("c", 1, 1, members, replicas=replicas)


def plain(count: int) -> list[Member]:
    return [Member(node, "a:1", incarnation="i") for node in NODES[:count]]


def members_of(node: str) -> st.SearchStrategy[Member]:
    base = Member(node, "a:1", incarnation="i")
    lame = tuple(replace(t, health=Health.DOWN) for t in base.tiers)
    half = (replace(base.tiers[0], admin=AdminState.OUT), *base.tiers[1:])
    return st.builds(
        replace,
        st.just(base),
        weight=st.sampled_from([1.0, 1.0, 1.0, 0.5, 3.0]),
        state=st.sampled_from([NodeState.UP] * 5 + [NodeState.DOWN, NodeState.LEFT]),
        tiers=st.sampled_from([base.tiers] * 4 + [lame, half]),
        backfilling=st.sampled_from([False, False, False, True]),
        out_of_sync=st.sampled_from([()] * 3 + [tuple(n for n in NODES[:2] if n != node)]),
    )


def serving_holders_of(ring: Ring, tier_map: TierMap, slot: int) -> list[str]:
    """The best serving members that the owner reaches. A member that is out of sync with an earlier
    owner of the slot may lack entries, so it does not count as one of the copies."""
    members, order = {m.id: m for m in tier_map.members}, ring.preference(slot)
    serving = [members[node] for node in order if members[node].serves]
    owner = serving[0].id
    earlier_owners = set(order[: order.index(owner)])
    kept, complete = [], 0
    for member in serving:
        if complete < tier_map.copies and owner not in member.out_of_sync:
            kept.append(member.id)
            complete += earlier_owners.isdisjoint(member.out_of_sync)
    return kept


def holders_of(ring: Ring, tier_map: TierMap, slot: int) -> tuple[str, ...]:
    """The rule for one slot, where no member has come or gone for good."""
    members = {m.id: m for m in tier_map.members}
    order = [members[node] for node in ring.preference(slot) if node in members]
    serving = [m for m in order if m.serves]
    if not serving:
        return ()
    owner, copies = serving[0].id, tier_map.copies
    kept = serving_holders_of(ring, tier_map, slot)
    best = [m for m in order if m.serves or m.is_backfilling]
    best = best[: max(copies, best.index(serving[0]))]  # all ahead of the owner may own it next
    return (*kept, *(m.id for m in best if m.is_backfilling and owner not in m.out_of_sync))


maps = st.builds(
    lambda members, count, replicas: map_of(*members[:count], replicas=replicas),
    st.tuples(*map(members_of, NODES)),
    st.integers(0, len(NODES)),
    st.sampled_from([0, 1, 2, 2, 3]),
)
OUT_OF_SYNC_WITH_A_DEAD_OWNER = map_of(
    Member("n1", "a:1", incarnation="i", state=NodeState.DOWN),
    Member("n2", "a:1", incarnation="i", out_of_sync=("n1",)),
    *plain(4)[2:],
)


@pytest.mark.slow
@settings(max_examples=40)
@given(maps)
@example(OUT_OF_SYNC_WITH_A_DEAD_OWNER)
def test_the_table_of_holders_agrees_with_the_rule_for_each_slot(tier_map: TierMap) -> None:
    ring = ring_of(tier_map)
    table = holders(tier_map)
    assert len(table) == SLOTS
    for slot in SAMPLE:
        assert table[slot] == holders_of(ring, tier_map, slot)


@pytest.mark.slow
@settings(max_examples=40)
@given(maps)
@example(OUT_OF_SYNC_WITH_A_DEAD_OWNER)
def test_the_replicas_of_a_slot(tier_map: TierMap) -> None:
    members = {m.id: m for m in tier_map.members}
    serving, backfilling = {m.id for m in tier_map.members if m.serves}, backfilling_nodes(tier_map)
    ring, table = ring_of(tier_map), holders(tier_map)
    for slot in SAMPLE:
        kept_by = table[slot]
        assert len(set(kept_by)) == len(kept_by)
        assert bool(kept_by) == bool(serving)
        if not kept_by:
            continue
        owner, *copies = kept_by
        best = [n for n in ring.preference(slot) if n in serving]
        assert owner == best[0]
        assert [n for n in kept_by if n in serving] == serving_holders_of(ring, tier_map, slot)
        assert serving.isdisjoint(backfilling)
        assert not any(owner in members[n].out_of_sync for n in copies)


@settings(max_examples=30)
@given(
    st.lists(st.sampled_from([1.0, 1.0, 1.0, 2.5]), max_size=20),
    st.sets(st.integers(0, 20)),
    st.integers(1, 4),
)
def test_the_best_nodes_of_a_slot_are_the_first_given_ones_in_its_preference(
    weights: list[float], among: set[int], count: int
) -> None:
    ring = Ring((f"n{i}", weight) for i, weight in enumerate(weights))
    names = {f"n{i}" for i in among}
    table = ring.best(names, count)
    assert len(table) == SLOTS
    for slot in SAMPLE:
        assert table[slot] == tuple([n for n in ring.preference(slot) if n in names][:count])


def test_a_backfilling_member_is_one_more_replica_of_its_future_slots() -> None:
    one, two, three, four = plain(4)
    after = map_of(one, two, three, four)
    backfilling = map_of(one, two, three, replace(four, backfilling=True))
    without = holders(map_of(one, two, three, replace(four, state=NodeState.DOWN)))
    later, now = holders(after), holders(backfilling)
    for slot in SAMPLE:
        more = ("n4",) if "n4" in later[slot] else ()
        assert now[slot] == (*without[slot], *more)


def test_a_node_that_backfills_while_another_joins_also_holds_its_slots_of_the_old_ring() -> None:
    old = plain(3)
    joining = Member("n4", "a:1", incarnation="i", backfilling=True)
    before = map_of(old[0], old[1], old[2])
    backfilling = replace(old[1], backfilling=True)
    during = replace(map_of(old[0], backfilling, old[2], joining), old_ring=before.new_ring)
    backfilled = replace(during, members=(*old, joining))
    for now, soon in zip(holders(during), holders(backfilled), strict=True):
        assert set(soon) <= set(now)


def test_whichever_of_many_returning_members_serves_first_has_the_slots_that_it_will_own() -> None:
    back = [replace(m, backfilling=at < 4) for at, m in enumerate(plain(6))]
    before = holders(map_of(*back))
    for first in NODES[:4]:
        after = holders(
            map_of(*(replace(m, backfilling=m.backfilling and m.id != first) for m in back))
        )
        assert all(now[0] in was for was, now in zip(before, after, strict=True))


def test_a_new_member_has_the_slots_that_it_will_own_until_those_ahead_of_it_are_backfilled() -> (
    None
):
    members = [replace(m, backfilling=at not in (2, 3)) for at, m in enumerate(plain(6))]
    before = holders(replace(map_of(*members), old_ring=map_of(*plain(4)).ring))
    after = holders(map_of(*members[:4], *plain(6)[4:]))
    assert all(now[0] in was for was, now in zip(before, after, strict=True))


def test_the_old_ring_holds_until_all_members_have_their_entries_of_the_new_one() -> None:
    """n5 is new. Keys move to it, and a few between the others, which also replicate them first."""
    members = [*plain(4), replace(plain(5)[4], backfilling=True)]
    before, after = map_of(*plain(4)), map_of(*plain(5))
    moving = replace(map_of(*members), old_ring=before.ring)
    now, old, new = holders(moving), holders(before), holders(after)
    assert [kept_by[:2] for kept_by in now] == [kept_by[:2] for kept_by in old]
    assert all(set(now[s]) == {*old[s], *new[s]} for s in range(SLOTS))
    assert any("n5" not in new[s] and old[s][0] != new[s][0] for s in range(SLOTS))


def test_when_the_owner_goes_its_replica_owns_the_slot() -> None:
    one, two, three = plain(3)
    before = holders(map_of(one, two, three))
    gone = map_of(replace(one, state=NodeState.DOWN), two, three)
    after = holders(gone)
    moved = [s for s in range(SLOTS) if before[s][0] == "n1"]
    assert moved
    assert all(after[s][0] == before[s][1] for s in moved)


def test_a_node_out_of_sync_with_one_owner_still_replicates_for_the_other_owners() -> None:
    one, two, three, four = plain(4)
    tier_map = map_of(one, replace(two, out_of_sync=("n1",)), three, four)
    table = holders(tier_map)
    assert {kept_by[0] for kept_by in table} == {"n1", "n2", "n3", "n4"}
    assert all(len(kept_by) == 2 for kept_by in table)
    assert ("n1", "n2") not in table
    assert ("n3", "n2") in table


def test_a_temporary_replica_stays_beside_a_replica_that_is_catching_up() -> None:
    one, two, *others = plain(5)
    usual = holders(map_of(one, two, *others))
    out_of_sync = holders(map_of(one, replace(two, out_of_sync=("n1",)), *others))
    table = holders(map_of(one, replace(two, catching_up=("n1",)), *others))
    assert table != usual
    for slot in range(SLOTS):
        assert table[slot] == tuple(dict.fromkeys(usual[slot] + out_of_sync[slot]))


def test_only_the_first_choices_of_a_slot_catch_up_at_once() -> None:
    one, whole, *others = (Member(f"n{n + 1}", "a:1") for n in range(CATCHING_UP + 6))
    table = holders(map_of(one, whole, *(replace(m, catching_up=("n1",)) for m in others)))
    its = [kept_by for kept_by in table if kept_by[0] == "n1"]
    assert all(kept_by[-1] == "n2" for kept_by in its)
    assert max(map(len, its)) == CATCHING_UP + 1


def test_with_two_members_only_the_owner_keeps_a_key() -> None:
    tier_map = map_of(*plain(2))
    assert {len(k) for k in holders(tier_map)} == {1}


def test_without_a_serving_member_no_slot_has_holders() -> None:
    out = [replace(m, state=NodeState.DOWN) for m in plain(3)]
    tier_map = map_of(*out)
    assert set(holders(tier_map)) == {()}


def without_disk(members: list[Member], node: str = "n2") -> list[Member]:
    return [replace(m, disk_excluded_version=1) if m.id == node else m for m in members]


@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_an_unplaced_member_keeps_its_slots_and_the_next_stands_in(replicas: int) -> None:
    before = map_of(*plain(5), replicas=replicas)
    table = holders(map_of(*without_disk(plain(5)), replicas=replicas))
    for slot, usual in enumerate(holders(before)):
        count = replicas + 1 if "n2" in usual else replicas
        assert table[slot] == ring_of(before).preference(slot)[:count]


def test_stand_ins_keep_the_copies_on_different_hosts() -> None:
    members = [replace(m, host=f"h{at % 2}") for at, m in enumerate(plain(6))]
    host_of = {m.id: m.host for m in members}
    for kept_by in holders(map_of(*without_disk(members))):
        assert {host_of[node] for node in kept_by if node != "n2"} == {"h0", "h1"}


def test_an_unplaced_member_is_no_temporary_replica() -> None:
    members = without_disk(plain(4))
    members[2] = replace(members[2], out_of_sync=("n1",))
    owned = [set(kept_by) for kept_by in holders(map_of(*members)) if kept_by[0] == "n1"]
    assert all("n4" in kept_by for kept_by in owned)
