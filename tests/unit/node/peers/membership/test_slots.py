"""Ownership in time: the lease handoff, and what a node keeps through other nodes' changes."""

from dataclasses import replace

from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.peers.membership.slots import TRANSITIONS, SlotEvent, SlotOwnership, SlotState
from tiercluster.tiermap import AdminState, Member, NodeState, TierMap


def member(node: str, state: NodeState = NodeState.UP, incarnation: str = "") -> Member:
    return Member(node, f"10.0.0.{node[1:]}:1", state=state, incarnation=incarnation or f"{node}#0")


def tier_map(version: int, *members: Member) -> TierMap:
    return TierMap("c", version, version, tuple(members))


THREE = tuple(map(member, ("n1", "n2", "n3")))


def after_handoff(
    node: str, version: int = 1, members: tuple[Member, ...] = THREE
) -> SlotOwnership:
    ownership = SlotOwnership(node, node)
    ownership.use_map(tier_map(version, *members), 0.0)
    for other in members:
        ownership.confirm(other.id, other.incarnation, version, 0.0)
    assert ownership.is_handoff_complete
    return ownership


def count(ownership: SlotOwnership, state: SlotState) -> int:
    return ownership.slots.count(state)


def test_a_lone_node_serves_every_slot_at_once():
    assert count(after_handoff("n1", members=(member("n1"),)), SlotState.SERVED) == SLOTS


def test_gained_slots_wait_until_half_of_the_grantors_confirm_the_map():
    ownership = SlotOwnership("n1", "n1")
    ownership.use_map(tier_map(5, *THREE), 0.0)
    assert count(ownership, SlotState.SERVED) == 0
    ownership.confirm("n2", "n2#0", 5, 0.0)
    ownership.confirm("n3", "n3#0", 4, 0.0)
    assert count(ownership, SlotState.SERVED) == 0
    ownership.confirm("n3", "n3#0", 5, 0.0)
    assert count(ownership, SlotState.HANDOFF) == 0
    assert count(ownership, SlotState.SERVED) > SLOTS / 5


def test_a_confirmation_of_another_incarnation_does_not_count():
    ownership = SlotOwnership("n1", "n1")
    ownership.use_map(tier_map(5, *THREE), 0.0)
    ownership.confirm("n2", "n2#0", 5, 0.0)
    ownership.confirm("n3", "older", 9, 0.0)
    assert not ownership.is_handoff_complete


def test_kept_slots_stay_served_while_gained_ones_are_handed_off():
    ownership = after_handoff("n1")
    kept = {s for s in range(SLOTS) if ownership.slots[s] == SlotState.SERVED}
    down = replace(THREE[1], state=NodeState.DOWN)
    ownership.use_map(tier_map(2, THREE[0], down, THREE[2]), 0.0)
    now_served = {s for s in range(SLOTS) if ownership.slots[s] == SlotState.SERVED}
    assert now_served == kept
    assert count(ownership, SlotState.HANDOFF) > 0
    for node in ("n1", "n3"):
        ownership.confirm(node, f"{node}#0", 2, 0.0)
    assert count(ownership, SlotState.HANDOFF) == 0


def test_lost_slots_stop_at_once_and_come_back_with_a_higher_min_epoch():
    down = replace(THREE[1], state=NodeState.DOWN)
    ownership = after_handoff("n1", 2, (THREE[0], down, THREE[2]))
    ownership.confirm("n2", "n2#1", 3, 0.0)
    lent = {s for s in range(SLOTS) if ownership.slots[s]}
    ownership.use_map(tier_map(3, THREE[0], member("n2", incarnation="n2#1"), THREE[2]), 0.0)
    lost = lent - {s for s in range(SLOTS) if ownership.slots[s]}
    assert lost
    ownership.use_map(tier_map(4, THREE[0], down, THREE[2]), 0.0)
    assert all(ownership.gained_in_version[s] == 4 for s in lost)
    assert all(ownership.slots[s] == SlotState.HANDOFF for s in lost)


def test_a_new_incarnation_starts_without_slots():
    ownership = after_handoff("n1")
    again = member("n1", incarnation="n1#1")
    ownership.use_map(tier_map(9, again, *THREE[1:]), 0.0)
    assert count(ownership, SlotState.SERVED) == 0
    assert all(ownership.gained_in_version[s] == 9 for s in range(SLOTS) if ownership.slots[s])


def test_a_node_gets_no_slots_of_another_process_with_its_id():
    ownership = after_handoff("n1")
    ownership.use_map(tier_map(9, member("n1", incarnation="stranger#0"), *THREE[1:]), 0.0)
    assert not any(ownership.slots)


def test_a_node_voted_out_serves_nothing():
    ownership = after_handoff("n1")
    ownership.use_map(tier_map(9, replace(THREE[0], state=NodeState.DOWN), *THREE[1:]), 0.0)
    assert not any(ownership.slots)


def test_no_handoff_completes_until_half_of_the_grantors_are_back():
    down = [replace(m, state=NodeState.DOWN) for m in THREE[1:]]
    ownership = SlotOwnership("n1", "n1")
    ownership.use_map(tier_map(1, THREE[0], *down), 0.0)
    ownership.confirm("n1", "n1#0", 1, 0.0)
    assert count(ownership, SlotState.HANDOFF) == SLOTS
    back = replace(THREE[1], incarnation="again#1", backfilling=True)
    ownership.use_map(replace(tier_map(1, THREE[0], back, down[1]), version=2), 1.0)
    ownership.confirm("n1", "n1#0", 2, 1.0)
    assert count(ownership, SlotState.HANDOFF) == SLOTS
    ownership.confirm("n2", "again#1", 2, 1.0)
    assert count(ownership, SlotState.SERVED) == SLOTS


def test_only_grantors_confirm_and_new_ones_must_confirm_the_map_that_names_them():
    voters = [replace(m, raft="r:1") for m in THREE]
    ownership = SlotOwnership("n1", "n1")
    ownership.use_map(tier_map(5, THREE[0], *voters[1:]), 0.0)
    ownership.confirm("n1", "n1#0", 5, 0.0)
    assert not ownership.is_handoff_complete
    ownership.use_map(replace(tier_map(5, *voters), version=6), 0.0)
    ownership.confirm("n2", "n2#0", 6, 0.0)
    assert not ownership.is_handoff_complete
    ownership.confirm("n1", "n1#0", 6, 0.0)
    assert ownership.is_handoff_complete


OUT = tuple(replace(r, admin=AdminState.OUT) for r in THREE[0].tiers)


def test_a_confirmation_of_a_newer_map_does_not_count_yet():
    """n1 goes out of service in map 2 and is back in map 3. It applies 1 and then 3 at once, so it
    never stops; n2, which took over in map 2, has not applied 3 yet. Both would serve."""
    back, two = after_handoff("n1", 1, THREE[:2]), after_handoff("n2", 1, THREE[:2])
    out = replace(THREE[0], tiers=OUT)
    two.use_map(tier_map(2, out, THREE[1]), 1.0)
    back.use_map(tier_map(3, *THREE[:2]), 1.0)
    two.confirm("n1", THREE[0].incarnation, 3, 1.0)
    assert not served_by_both(back, two)
    two.use_map(tier_map(3, *THREE[:2]), 1.1)
    assert two.is_handoff_complete
    assert count(back, SlotState.SERVED) + count(two, SlotState.SERVED) == SLOTS


def test_a_peer_that_had_another_ring_in_between_must_confirm_the_newest():
    """n2 takes over in map 2, n1 is back in 3 and out again in 4. n1 applied 1, 3 and not yet 4,
    n2 applied 2 and then 4 at once: that n1 had applied 3 says nothing about the slots of 4."""
    back, two = after_handoff("n1", 1, THREE[:2]), after_handoff("n2", 1, THREE[:2])
    out = replace(THREE[0], tiers=OUT)
    two.use_map(tier_map(2, out, THREE[1]), 1.0)
    back.use_map(tier_map(3, *THREE[:2]), 1.0)
    two.use_map(tier_map(4, out, THREE[1]), 1.0)
    two.confirm("n1", THREE[0].incarnation, 3, 1.0)
    assert not served_by_both(back, two)
    back.use_map(tier_map(4, out, THREE[1]), 1.1)
    two.confirm("n1", THREE[0].incarnation, 4, 1.1)
    assert count(two, SlotState.SERVED) == SLOTS


def test_a_confirmation_of_a_newer_map_counts_once_that_is_applied():
    ownership = SlotOwnership("n1", "n1")
    for node in ("n2", "n3"):
        ownership.confirm(node, f"{node}#0", 5, 0.0)
    ownership.use_map(tier_map(5, *THREE), 0.0)
    assert ownership.is_handoff_complete
    ownership.use_map(tier_map(6, replace(THREE[1], state=NodeState.DOWN), *THREE[::2]), 1.0)
    ownership.confirm("n1", "n1#0", 6, 1.0)
    ownership.confirm("n3", "n3#0", 7, 1.0)
    assert not ownership.is_handoff_complete
    ownership.use_map(replace(ownership_map(6), version=7), 1.0)  # no change of the ring
    assert ownership.is_handoff_complete


def ownership_map(ring_version: int) -> TierMap:
    return tier_map(ring_version, replace(THREE[1], state=NodeState.DOWN), *THREE[::2])


def served_by_both(one: SlotOwnership, other: SlotOwnership) -> list[int]:
    both = (SlotState.SERVED, SlotState.SERVED)
    return [s for s in range(SLOTS) if (one.slots[s], other.slots[s]) == both]


def test_a_node_that_serves_nothing_learns_that_it_has_joined():
    """All its tiers are drained, so its join changes no ring; without its incarnation it would
    never ping and be voted out again and again."""
    before, joined = (replace(THREE[0], incarnation=i, tiers=OUT) for i in ("earlier#1", "n1#1"))
    ownership = SlotOwnership("n1", "n1")
    ownership.use_map(tier_map(5, before, *THREE[1:]), 0.0)
    ownership.use_map(replace(tier_map(5, joined, *THREE[1:]), version=6), 0.0)
    assert ownership.incarnation == "n1#1"
    assert not any(ownership.slots)


def test_a_member_that_backfills_learns_from_the_grantors_when_the_owners_are_agreed():
    ownership = SlotOwnership("n1", "n1")
    ownership.use_map(tier_map(3, replace(THREE[0], backfilling=True), *THREE[1:]), 1.0)
    ownership.confirm("n2", "n2#0", 3, 1.1)
    assert ownership.old_owners_stopped_at == float("inf")
    ownership.confirm("n3", "n3#0", 3, 1.2)
    assert ownership.old_owners_stopped_at == 1.2


def test_a_member_that_backfills_counts_the_confirmations_that_came_before_the_map():
    """Its own always does if it is the only grantor. It would otherwise wait for the next map."""
    ownership, members = (
        SlotOwnership("n1", "n1"),
        (replace(THREE[0], backfilling=True), *THREE[1:]),
    )
    ownership.use_map(tier_map(3, *members), 1.0)
    for node in ("n2", "n3"):
        ownership.confirm(node, f"{node}#0", 4, 1.1)
    ownership.use_map(tier_map(4, *members), 1.2)
    assert ownership.old_owners_stopped_at == 1.2


def test_the_table_has_every_event_in_every_state_and_only_these_changes():
    changes = {
        (state.name, event.name, TRANSITIONS[event][state].name)
        for event in SlotEvent
        for state in SlotState
        if TRANSITIONS[event][state] is not state
    }
    assert changes == {
        ("NOT_MINE", "ASSIGNED", "HANDOFF"),
        ("HANDOFF", "CONFIRMED", "SERVED"),
        ("HANDOFF", "UNASSIGNED", "NOT_MINE"),
        ("SERVED", "UNASSIGNED", "NOT_MINE"),
    }
