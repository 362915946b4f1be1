"""Epochs: the slots that a node has kept without a gap, and those that it must not trust."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.maps import down, map_of
from tiercluster.cluster.protocol.routing import SLOTS, ring_of
from tiercluster.node.common.invariants import InvariantError
from tiercluster.node.peers.replication.dedup_window import OBSERVE_WRITES_S, DeduplicationWindow
from tiercluster.node.peers.replication.replica_state import (
    RETRY_PERIOD_S,
    CopyEvent,
    CopyState,
    ReplicaState,
    next_state,
)
from tiercluster.node.store.entries.completeness import Completeness
from tiercluster.node.store.entries.entry_store import EPOCH_NOT_KEPT
from tiercluster.tiermap import Member, TierMap


def member(node: str, **fields: object) -> Member:
    base = Member(node, "a:1", incarnation=f"{node}-boot#1", since_version=1)
    return replace(base, **fields)  # type: ignore[arg-type]


N1, N2, N3, N4 = (member(f"n{i}") for i in (1, 2, 3, 4))
ALL = (N1, N2, N3, N4)


def joined(who: Member, version: int, incarnation: int = 2, **fields: object) -> Member:
    name = f"{who.process}#{incarnation}"
    return replace(who, incarnation=name, since_version=version, **fields)  # type: ignore[arg-type]


def keeps(state: ReplicaState, slot: int) -> bool:
    return state.min_epochs[slot] != EPOCH_NOT_KEPT


def state_after(*maps: TierMap, node: str = "n3") -> ReplicaState:
    replica_state = ReplicaState(node, f"{node}-boot")
    for tier_map in maps:
        replica_state.use_map(tier_map)
    return replica_state


def slots_where(replica_state: ReplicaState, *kept_by: str) -> list[int]:
    found = [s for s in range(SLOTS) if replica_state.holders_by_slot[s] == kept_by]
    assert found
    return found


def hidden(replica_state: ReplicaState, slots: list[int], born: int) -> set[int]:
    """The slots in which entries of that epoch are invisible."""
    return {s for s in slots if born < replica_state.min_epochs[s]}


# --- one map after the other ----------------------------------------------------------------------


def test_a_slot_kept_for_the_first_time_has_no_min_epoch_and_other_slots_are_invisible() -> None:
    replica_state = state_after(map_of(1, *ALL))
    kept = [s for s in range(SLOTS) if "n3" in replica_state.holders_by_slot[s]]
    assert {replica_state.min_epochs[s] for s in kept} == {0}
    assert {replica_state.min_epochs[s] for s in set(range(SLOTS)) - set(kept)} == {EPOCH_NOT_KEPT}
    assert all(keeps(replica_state, s) == (s in set(kept)) for s in range(SLOTS))


def test_a_slot_that_came_back_has_the_min_epoch_of_its_new_epoch() -> None:
    replica_state = state_after(map_of(1, *ALL), map_of(2, N1, down(N2, 2), N3, N4))
    lent = slots_where(replica_state, "n1", "n3")
    epoch = replica_state.epoch
    replica_state.use_map(map_of(3, N1, joined(N2, 3), N3, N4))
    lost = [s for s in lent if "n3" not in replica_state.holders_by_slot[s]]
    assert {replica_state.min_epochs[s] for s in lost} == {EPOCH_NOT_KEPT}
    replica_state.use_map(map_of(4, N1, down(joined(N2, 4), 4), N3, N4))
    assert hidden(replica_state, lost, epoch) == set(lost)
    assert replica_state.epoch > epoch


def test_slots_kept_while_other_members_change_stay_visible() -> None:
    replica_state = state_after(map_of(1, *ALL))
    epoch, kept = (
        replica_state.epoch,
        [s for s in range(SLOTS) if "n3" in replica_state.holders_by_slot[s]],
    )
    replica_state.use_map(map_of(2, N1, N2, N3, down(N4, 2)))
    assert not hidden(replica_state, kept, epoch)


def test_a_replica_that_becomes_the_owner_is_complete_at_once() -> None:
    replica_state = state_after(map_of(1, *ALL))
    copies = slots_where(replica_state, "n1", "n3")
    epoch = replica_state.epoch
    assert replica_state.incomplete_slot_count
    replica_state.note_backfilled("n1", tuple(copies))
    replica_state.use_map(map_of(2, down(N1, 2), N2, N3, N4))
    assert all(replica_state.owner_of(s) == "n3" for s in copies)
    assert not hidden(replica_state, copies, epoch)


def test_a_new_incarnation_begins_with_nothing() -> None:
    replica_state = state_after(map_of(1, *ALL))
    epoch, kept = (
        replica_state.epoch,
        [s for s in range(SLOTS) if "n3" in replica_state.holders_by_slot[s]],
    )
    assert replica_state.use_map(map_of(2, N1, N2, joined(N3, 2), N4))
    assert hidden(replica_state, kept, epoch) == set(kept)


def test_a_node_keeps_nothing_for_another_process_with_its_id() -> None:
    replica_state = state_after(map_of(1, *ALL))
    assert replica_state.use_map(map_of(2, N1, N2, replace(N3, incarnation="other#1"), N4))
    assert not any(keeps(replica_state, s) for s in range(SLOTS))
    assert replica_state.is_fully_synced


def test_a_backfilling_member_replicates_its_future_slots_and_owns_none() -> None:
    replica_state = state_after(map_of(1, N1, N2, replace(N3, backfilling=True), N4))
    kept = [s for s in range(SLOTS) if keeps(replica_state, s)]
    ring = ring_of(map_of(1, *ALL))
    assert kept == [s for s in range(SLOTS) if "n3" in ring.preference(s)[:2]]
    assert not any(replica_state.owner_of(s) == "n3" for s in range(SLOTS))


# --- owners that change ---------------------------------------------------------------------------


def test_two_replicas_of_a_lost_owner_may_differ() -> None:
    """The last writes of n1 reached n2 and not n3, and n2 answers reads with them at once. n3 gets
    them from n2 (`test_uncommitted_suffix`), but not their names: it must not answer a retry as if
    it knew."""
    replica_state = state_after(map_of(1, *ALL, replicas=3))
    both = [
        s
        for s in range(SLOTS)
        if replica_state.holders_by_slot[s][:1] == ("n1",)
        and replica_state.holders_by_slot[s][1:3] == ("n2", "n3")
    ]
    epoch = replica_state.epoch
    replica_state.use_map(map_of(2, down(N1, 2), N2, N3, N4, replicas=3))
    assert both
    assert all(replica_state.owner_of(s) == "n2" for s in both)
    assert not hidden(replica_state, both, epoch)
    assert all(replica_state.last_event_epochs[s] > epoch for s in both)


def test_an_owner_that_becomes_a_replica_keeps_its_entries() -> None:
    """n3 backfills, serves, and owns what n4 had: n4 was the owner and knows no less."""
    backfilling = replace(N3, backfilling=True)
    replica_state = state_after(map_of(1, N1, N2, backfilling, N4), node="n4")
    owned = [s for s in range(SLOTS) if replica_state.owner_of(s) == "n4"]
    epoch = replica_state.epoch
    replica_state.use_map(map_of(2, *ALL))
    mine = [s for s in owned if replica_state.holders_by_slot[s] == ("n3", "n4")]
    assert mine
    assert not hidden(replica_state, mine, epoch)


# --- maps that were not seen ----------------------------------------------------------------------


def test_skipped_maps_hide_replicated_entries() -> None:
    """Another node may have owned them in between, and replicated to other nodes."""
    replica_state = state_after(map_of(1, *ALL))
    copies = [s for s in range(SLOTS) if "n3" in replica_state.holders_by_slot[s][1:]]
    epoch = replica_state.epoch
    assert replica_state.use_map(map_of(3, *ALL))
    assert hidden(replica_state, copies, epoch) == set(copies)


@pytest.mark.parametrize(("holders_version", "is_hidden"), [(1, False), (2, True)])
def test_skipped_maps_hide_what_a_returning_node_has_only_if_they_moved_slots(
    holders_version: int, is_hidden: bool
) -> None:
    """While it is filled, the node may already have restored the last copies of some values."""
    members = N1, N2, replace(N3, backfilling=True), N4
    replica_state = state_after(replace(map_of(1, *members), holders_version=1))
    copies = [slot for slot in range(SLOTS) if keeps(replica_state, slot)]
    epoch = replica_state.epoch

    replica_state.use_map(replace(map_of(3, *members), holders_version=holders_version))

    assert copies
    assert hidden(replica_state, copies, epoch) == (set(copies) if is_hidden else set())


def test_skipped_maps_do_not_hide_an_owners_entries() -> None:
    """No other node can have served before this one confirmed the map that allows it."""
    replica_state = state_after(map_of(1, *ALL))
    owned = [s for s in range(SLOTS) if replica_state.owner_of(s) == "n3"]
    epoch = replica_state.epoch
    replica_state.use_map(map_of(9, N1, joined(N2, 8, 5), N3, joined(N4, 7, 4)))
    assert not hidden(replica_state, owned, epoch)


def test_a_map_with_the_same_holders_changes_no_min_epoch() -> None:
    replica_state = state_after(map_of(1, *ALL))
    before = replica_state.epoch, list(replica_state.min_epochs)
    assert not replica_state.use_map(map_of(2, *ALL))
    assert (replica_state.epoch, replica_state.min_epochs) == before
    assert replica_state.holders_changed_version == 1
    assert replica_state.use_map(map_of(3, N1, N2, N3, down(N4, 3)))
    assert replica_state.holders_changed_version == 3


# --- the writes of the owners ---------------------------------------------------------------------


def test_a_node_is_fully_synced_once_every_owner_has_backfilled_its_slots() -> None:
    replica_state = state_after(map_of(1, *ALL))
    wanted = replica_state.slots_to_backfill_by_owner()
    assert set(wanted) == {"n1", "n2", "n4"}
    for owner, slots in wanted.items():
        assert not replica_state.is_fully_synced
        others = next(o for o in wanted if o != owner)
        replica_state.note_backfilled(others, tuple(slots))  # not its slots
        assert replica_state.slots_to_backfill_by_owner()[owner] == slots
        replica_state.note_backfilled(owner, tuple(slots))
    assert replica_state.is_fully_synced


# --- newly kept slots -----------------------------------------------------------------------------


def test_a_slot_is_new_for_as_long_as_an_earlier_call_may_be_retried() -> None:
    replica_state = state_after(map_of(1, *ALL))
    replica_state.note_time(100.0)
    slot = slots_where(replica_state, "n1", "n3")[0]
    assert replica_state.has_changed_recently([slot], 100.0 + RETRY_PERIOD_S - 0.1)
    assert not replica_state.has_changed_recently([slot], 100.0 + RETRY_PERIOD_S)


# --- losses ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_complete", [True, False])
@pytest.mark.parametrize("n1", [down(N1, 2), joined(N1, 2)], ids=["down", "restarted"])
def test_a_slot_is_lost_with_its_only_complete_holder(n1: Member, is_complete: bool) -> None:
    replica_state = state_after(map_of(1, *ALL))
    shared = slots_where(replica_state, "n1", "n3")
    replica_state.note_backfilled("n1", tuple(shared if is_complete else shared[7:]))
    replica_state.use_map(map_of(2, n1, N2, N3, N4))
    assert replica_state.slots_lost == (0 if is_complete else 7)


def test_entries_that_another_holder_has_got_back_are_lost_only_if_a_member_goes() -> None:
    completeness = Completeness()
    replica_state = ReplicaState("n3", "n3-boot", completeness)
    replica_state.use_map(map_of(1, *ALL))
    shared = slots_where(replica_state, "n3", "n1")
    completeness.complete(range(SLOTS))
    completeness.expect(shared)
    replica_state.note_lost_on_all_replicas(shared)
    assert (completeness.slots_to_backfill(0), replica_state.slots_lost) == (shared, 0)
    replica_state.use_map(map_of(2, N1, down(N2, 2), N3, N4))
    replica_state.note_lost_on_all_replicas(shared)
    assert replica_state.slots_lost == len(shared)


def test_the_new_owner_counts_the_slots_that_lost_both_holders_at_once() -> None:
    replica_state = state_after(map_of(1, N1, N2, N3))
    both = slots_where(replica_state, "n1", "n2") + slots_where(replica_state, "n2", "n1")
    for owner in ("n1", "n2"):
        replica_state.note_backfilled(owner, tuple(range(SLOTS)))
    replica_state.use_map(map_of(2, down(N1, 2), down(N2, 2), N3))
    assert replica_state.slots_lost == len(both)


@pytest.mark.parametrize("is_backfilled", [False, True])
def test_a_slot_is_counted_as_lost_once_until_it_is_complete_again(is_backfilled: bool) -> None:
    """In a minority the node has given up the other holder, which is then voted out."""
    completeness = Completeness()
    replica_state = ReplicaState("n3", "n3-boot", completeness)
    replica_state.use_map(map_of(1, *ALL))
    shared = slots_where(replica_state, "n3", "n1")
    completeness.complete(range(SLOTS))
    completeness.mark_incomplete(shared)
    replica_state.count_lost(shared)
    if is_backfilled:
        completeness.complete(shared)
        completeness.mark_incomplete(shared)
    replica_state.use_map(map_of(2, down(N1, 2), N2, N3, N4))
    assert replica_state.slots_lost == len(shared) * (1 + is_backfilled) > 0


@pytest.mark.parametrize(
    ("old_owners_stopped_at", "heard_at", "is_sure"),
    [(1.0, 1.0, True), (None, 1.0, False), (1.0, None, False), (2.5, 1.0, False)],
)
def test_an_unseen_write_was_not_applied_if_we_had_the_only_owners_stream(
    old_owners_stopped_at: float | None, heard_at: float | None, is_sure: bool
) -> None:
    dedup_window = DeduplicationWindow("n1")
    dedup_window.use_table((("n2", "n1"),) * SLOTS, 0.5)
    if heard_at:
        dedup_window.note_message_from("n2", heard_at)
    if old_owners_stopped_at:
        dedup_window.note_old_owners_stopped(old_owners_stopped_at)
    dedup_window.use_table((("n1", "n2"),) * SLOTS, 3.0)
    assert dedup_window.would_have_seen([0], began=2.0) is is_sure


def test_a_member_watches_the_writes_before_it_takes_over_unless_there_are_none() -> None:
    dedup_window = DeduplicationWindow("n1")
    assert dedup_window.ready_at(5.0) == 5.0
    dedup_window.written_at = 5.2
    assert dedup_window.ready_at(5.0) == 5.0 + OBSERVE_WRITES_S


def test_a_new_owner_without_entries_relies_on_a_replica_outside_the_lost_host() -> None:
    """n1 and n3 die together, and n1 is voted out first. Its successor, n2, was out of sync."""
    one, three = (replace(m, host="a") for m in (N1, N3))
    two, four = replace(N2, host="b", out_of_sync=("n1",)), replace(N4, host="b")
    before = map_of(1, one, two, three, four)
    state = state_after(before, node="n4")
    slots = [
        s for s in slots_where(state, "n1", "n3", "n4") if ring_of(before).preference(s)[1] == "n2"
    ]
    since = [state.last_event_epochs[slot] for slot in slots]
    state.use_map(
        map_of(2, down(one, 2), replace(two, out_of_sync=(), catching_up=("n1",)), three, four)
    )
    assert slots
    assert all(keeps(state, slot) for slot in slots)
    assert [state.last_event_epochs[slot] for slot in slots] == since


# --- the table of transitions ---------------------------------------------------------------------

NEW, KEPT, EMPTY, DROPPED = CopyState
AFTER = {  # the columns are the states, in the order above; None: illegal
    CopyEvent.GAINED: (KEPT, KEPT, KEPT, KEPT),
    CopyEvent.GAINED_EMPTY: (KEPT, KEPT, KEPT, KEPT),
    CopyEvent.GAINED_UNREPLICATED: (EMPTY, EMPTY, EMPTY, EMPTY),
    CopyEvent.WRITES_MISSED: (None, KEPT, KEPT, None),
    CopyEvent.OWNER_REPLACED: (None, KEPT, KEPT, None),
    CopyEvent.DIVERGED: (NEW, KEPT, KEPT, DROPPED),
    CopyEvent.RESUMED: (KEPT, KEPT, KEPT, KEPT),
    CopyEvent.RELEASED: (NEW, DROPPED, DROPPED, DROPPED),
}


@pytest.mark.parametrize("event", CopyEvent)
def test_each_event_leads_from_each_state_to_one_state_or_is_illegal(event: CopyEvent) -> None:
    for state, after in zip(CopyState, AFTER[event], strict=True):
        if after is None:
            with pytest.raises(InvariantError):
                next_state(state, event)
        else:
            assert next_state(state, event) is after


def test_a_slot_is_kept_while_the_map_names_this_node_and_dropped_afterwards() -> None:
    replica_state = state_after(map_of(1, *ALL))
    assert replica_state.states == [
        KEPT if "n3" in who else NEW for who in replica_state.holders_by_slot
    ]
    replica_state.use_map(TierMap())
    assert set(replica_state.states) == {NEW, DROPPED}


def test_an_epoch_that_falls_is_noticed() -> None:
    replica_state = state_after(map_of(1, *ALL))
    replica_state.epoch -= 1
    with pytest.raises(InvariantError, match="higher epoch"):
        replica_state.mark_slots_divergent(slots_where(replica_state, "n1", "n3"), 0.0)
