"""The effect of replica commands on the map."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.cluster.protocol.routing import holders
from tiercluster.tiermap import (
    TIERS,
    Command,
    Drain,
    DrainStalled,
    HandedOver,
    MapState,
    Member,
    NodeBackfilled,
    NodeJoined,
    NodeState,
    NodeStopped,
    OutcomeCode,
    Rebalanced,
    RemoveNode,
    ReplicaInSync,
    ReplicaOutOfSync,
    ReportUnreachable,
    Restore,
    ResumeCluster,
    TierMap,
    TierRecovered,
    TierRef,
    apply,
)


def joined(node: str, incarnation: str = "i1", expected: str = "") -> NodeJoined:
    return NodeJoined(
        id=f"j-{node}-{incarnation}",
        by=node,
        node=node,
        cluster="c",
        address="a:1",
        incarnation=incarnation,
        expected=expected,
        replicas=2,
    )


def cluster(*commands: Command, count: int = 3) -> MapState:
    """n1 to n``count`` have joined, one after the other, and backfilled."""
    state = MapState()
    for i in range(1, count + 1):
        state = apply(state, joined(f"n{i}"))
        state = apply(
            state,
            NodeBackfilled(
                id=f"f{i}", by=f"n{i}", node=f"n{i}", incarnation="i1", known_version=99
            ),
        )
    for command in commands:
        state = apply(state, command)
    return state


def out_of_sync(node: str = "n2", by: str = "n1", **fields: object) -> ReplicaOutOfSync:
    base = ReplicaOutOfSync(
        id=f"a-{node}-{by}", by=by, node=node, incarnation="i1", by_incarnation="i1"
    )
    return replace(base, **fields)  # type: ignore[arg-type]


def in_sync(node: str = "n2", by: str = "n1", **fields: object) -> ReplicaInSync:
    base = ReplicaInSync(
        id=f"t-{node}-{by}", by=by, node=node, incarnation="i1", by_incarnation="i1"
    )
    return replace(base, **fields)  # type: ignore[arg-type]


def member(state: MapState, node: str) -> Member:
    found = state.map.member(node)
    assert found is not None
    return found


def code(state: MapState) -> OutcomeCode:
    return state.outcomes[-1].code


# --- backfilling ----------------------------------------------------------------------------------


def test_the_second_member_backfills_before_it_serves() -> None:
    state = apply(MapState(), joined("n1"))
    assert all(m.serves for m in state.map.members)
    state = apply(state, joined("n3"))
    assert (member(state, "n3").is_backfilling, member(state, "n3").serves) == (True, False)
    ring = state.map.ring_version
    backfilled = apply(
        state, NodeBackfilled(id="f", by="n3", node="n3", incarnation="i1", known_version=99)
    )
    assert (code(backfilled), member(backfilled, "n3").serves) == (OutcomeCode.DONE, True)
    assert backfilled.map.ring_version == backfilled.map.version > ring


def test_a_restarted_member_backfills_again_even_if_it_was_up() -> None:
    state = cluster(joined("n2", "i2", "i1"))
    assert member(state, "n2").is_backfilling


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (
            NodeBackfilled(id="f", by="n9", node="n9", incarnation="i1", known_version=99),
            OutcomeCode.UNKNOWN,
        ),
        (
            NodeBackfilled(id="f", by="n2", node="n2", incarnation="i0", known_version=99),
            OutcomeCode.STALE,
        ),
        (
            NodeBackfilled(id="f", by="n2", node="n2", incarnation="i1", known_version=99),
            OutcomeCode.NOOP,
        ),
    ],
)
def test_node_backfilled_changes_nothing_for_another_incarnation_or_a_serving_member(
    command: NodeBackfilled, expected: OutcomeCode
) -> None:
    before = cluster()
    after = apply(before, command)
    assert (code(after), after.map) == (expected, before.map)


def test_node_backfilled_is_stale_if_the_member_was_marked_out_of_sync_meanwhile() -> None:
    state = cluster(joined("n2", "i2", "i1"))
    known_version = state.map.version
    state = apply(state, replace(out_of_sync(node="n2", by="n1"), incarnation="i2"))
    late = NodeBackfilled(
        id="late", by="n2", node="n2", incarnation="i2", known_version=known_version
    )
    refused = apply(state, late)
    assert (code(refused), member(refused, "n2").is_backfilling) == (OutcomeCode.STALE, True)
    state = apply(state, replace(in_sync(node="n2", by="n1"), incarnation="i2"))
    assert code(apply(state, replace(late, id="later"))) == OutcomeCode.STALE
    renewed = replace(late, id="renewed", known_version=state.map.version)
    assert member(apply(state, renewed), "n2").serves


def test_when_no_serving_member_is_left_the_backfilling_ones_serve() -> None:
    state = cluster(joined("n2", "i2", "i1"), joined("n3", "i2", "i1"))
    assert [m.is_backfilling for m in state.map.members] == [False, True, True]
    state = apply(state, NodeStopped(id="s", by="n1", node="n1", incarnation="i1"))
    assert [m.serves for m in state.map.members] == [False, True, True]
    assert not any(m.backfilling for m in state.map.members)


def test_the_first_of_a_cluster_that_was_all_down_serves_without_backfilling() -> None:
    stops = [NodeStopped(id=f"s{i}", by="op", node=f"n{i}", incarnation="i1") for i in (1, 2, 3)]
    state = cluster(*stops, joined("n2", "i2", "i1"))
    state = apply(state, ResumeCluster(id="r", by="n2", since=state.map.stop.since, late=("n3",)))
    assert member(state, "n2").serves
    state = apply(state, joined("n1", "i2", "i1"))
    assert member(state, "n1").is_backfilling


def test_with_too_few_members_for_copies_keys_still_move_only_once_they_are_copied() -> None:
    state = cluster(out_of_sync(), joined("n3", "i2", "i1"))
    assert member(state, "n3").is_backfilling
    assert member(state, "n2").out_of_sync == ("n1",)
    stop = NodeStopped(id="s", by="op", node="n3", incarnation="i2")
    state = apply(apply(state, stop), RemoveNode(id="r", by="op", node="n3"))
    assert state.map.copies == 1
    assert state.map.old_ring
    assert member(state, "n2").out_of_sync == ("n1",)


# --- out of sync ----------------------------------------------------------------------------------


def test_a_member_that_confirms_no_writes_is_out_of_sync_until_it_does() -> None:
    state = cluster(out_of_sync())
    since = state.map.version
    assert (member(state, "n2").out_of_sync, member(state, "n2").out_of_sync_version) == (
        ("n1",),
        since,
    )
    state = apply(state, out_of_sync(by="n3"))
    assert member(state, "n2").out_of_sync == ("n1", "n3")
    assert member(state, "n2").out_of_sync_version == since + 1
    state = apply(state, in_sync())
    assert member(state, "n2").out_of_sync == ("n3",)
    assert member(state, "n2").out_of_sync_version == since + 1
    assert state.map.ring_version < since


def caught_up(state: MapState, known_version: int) -> MapState:
    return apply(
        state,
        NodeBackfilled(
            id=f"f{known_version}",
            by="n2",
            node="n2",
            incarnation="i1",
            known_version=known_version,
        ),
    )


def test_a_member_that_is_taken_back_catches_up_until_it_is_backfilled() -> None:
    state = cluster(out_of_sync(), out_of_sync(by="n3"), in_sync(), in_sync(by="n3"))
    assert (member(state, "n2").catching_up, member(state, "n2").serves) == (("n1", "n3"), True)
    assert code(caught_up(state, member(state, "n2").out_of_sync_version - 1)) == OutcomeCode.STALE
    after = caught_up(state, state.map.version)
    assert member(after, "n2").catching_up == ()
    assert after.map.ring_version == state.map.ring_version


@pytest.mark.parametrize("command", [out_of_sync(id="again"), joined("n2", "i2", "i1")])
def test_catching_up_also_ends_with_a_relapse_or_a_restart(command: Command) -> None:
    assert member(cluster(out_of_sync(), in_sync(), command), "n2").catching_up == ()


@pytest.mark.parametrize("before", [(out_of_sync(),), (out_of_sync(), in_sync())])
@pytest.mark.parametrize(
    "end",
    [
        joined("n1", "i2", "i1"),
        NodeStopped(id="s", by="n1", node="n1", incarnation="i1"),
        RemoveNode(id="r", by="op", node="n1", force=True),
    ],
)
def test_a_member_still_catches_up_when_the_owner_that_it_was_out_of_sync_with_has_gone(
    before: tuple[Command, ...], end: Command
) -> None:
    state = cluster(*before, end, count=4)
    assert (member(state, "n2").out_of_sync, member(state, "n2").catching_up) == ((), ("n1",))
    assert member(caught_up(state, state.map.version), "n2").catching_up == ()


@pytest.mark.parametrize(
    "command",
    [
        out_of_sync(node="n9"),
        out_of_sync(by="n9"),
        out_of_sync(by=""),
        out_of_sync(node="n1"),
        out_of_sync(incarnation="i0"),
        out_of_sync(by_incarnation="i0"),
        in_sync(node="n9"),
        in_sync(by="n9"),
        in_sync(node="n1"),
        in_sync(incarnation="i0"),
        in_sync(by_incarnation="i0"),
    ],
)
def test_replica_out_of_sync_is_stale_unless_both_members_match_the_map(command: Command) -> None:
    before = cluster()
    after = apply(before, command)
    assert (code(after), after.map) == (OutcomeCode.STALE, before.map)


def test_a_repeated_replication_command_changes_nothing() -> None:
    state = cluster(out_of_sync())
    again = apply(state, out_of_sync(id="again"))
    assert (code(again), again.map) == (OutcomeCode.NOOP, state.map)
    other = apply(state, in_sync(by="n3"))
    assert (code(other), other.map) == (OutcomeCode.NOOP, state.map)


@pytest.mark.parametrize("who", ["n1", "n2"])
def test_a_restart_of_owner_or_replica_ends_their_being_out_of_sync(who: str) -> None:
    state = cluster(out_of_sync(), joined(who, "i2", "i1"))
    assert member(state, "n2").out_of_sync == ()


def test_an_owner_that_has_left_keeps_nobody_out_of_sync() -> None:
    state = cluster(
        out_of_sync(by="n4"), RemoveNode(id="r", by="op", node="n4", force=True), count=4
    )
    assert member(state, "n4").state is NodeState.LEFT
    assert member(state, "n2").out_of_sync == ()


# --- going on purpose -----------------------------------------------------------------------------


def drain(node: str = "n2", force: bool = False) -> Drain:
    return Drain(id=f"d-{node}-{force}", by="op", node=node, tiers=TIERS, force=force)


def handed_over(state: MapState, node: str = "n2", **fields: object) -> MapState:
    command = HandedOver(
        id=f"h-{node}-{len(state.outcomes)}",
        by=node,
        node=node,
        incarnation="i1",
        known_version=state.map.version,
    )
    return apply(state, replace(command, **fields))  # type: ignore[arg-type]


def restored(state: MapState, node: str = "n2") -> MapState:
    return apply(state, Restore(id=f"r-{len(state.outcomes)}", by="op", node=node, tiers=TIERS))


def test_a_drained_node_owns_its_keys_until_others_have_them() -> None:
    state = cluster(drain())
    assert member(state, "n2").serves
    state = handed_over(state)
    assert (code(state), member(state, "n2").serves) == (OutcomeCode.DONE, False)
    assert state.map.ring_version == state.map.version


def stalled(state: MapState, known_version: int) -> MapState:
    incarnation = member(state, "n2").incarnation
    command = DrainStalled(
        id="stalled", by="n2", node="n2", incarnation=incarnation, known_version=known_version
    )
    return apply(state, command)


def test_a_forced_drain_hands_over_until_it_has_stalled() -> None:
    for state in cluster(drain(force=True)), cluster(drain(), drain(force=True)):
        assert member(state, "n2").serves
        assert member(stalled(state, state.map.version - 1), "n2").serves
        assert not member(stalled(state, state.map.version), "n2").serves


def test_a_drain_that_is_not_forced_never_gives_up() -> None:
    state = cluster(drain())
    assert code(stalled(state, state.map.version)) is OutcomeCode.STALE


def test_a_forced_drain_does_not_wait_if_nobody_can_take_over() -> None:
    assert not cluster(replace(drain(force=True), along=("n1", "n3"))).map.serving


def of_two() -> MapState:
    return apply(cluster(count=2), Rebalanced(id="placed", by="n1", known_version=99))


def test_without_replicas_the_next_owner_replicates_for_a_node_that_is_drained() -> None:
    assert set(holders(of_two().map)) == {("n1",), ("n2",)}
    draining = apply(of_two(), drain())
    assert set(holders(draining.map)) == {("n1",), ("n2", "n1")}
    assert set(holders(handed_over(draining).map)) == {("n1",)}


def test_without_replicas_a_hand_over_does_not_count_for_a_later_drain() -> None:
    first = apply(of_two(), drain())
    late = HandedOver(id="h", by="n2", node="n2", incarnation="i1", known_version=first.map.version)
    second = apply(restored(first), replace(drain(), id="again"))
    assert code(apply(second, late)) is OutcomeCode.STALE


def test_without_replicas_every_backfilling_member_that_may_own_a_slot_next_holds_it() -> None:
    a, b, c = (
        Member("a", "a:1", backfilling=True),
        Member("b", "a:1", backfilling=True),
        Member("c", "a:1"),
    )
    before = holders(TierMap(members=(a, b, c), replicas=1))
    after = holders(TierMap(members=(a, replace(b, backfilling=False), c), replicas=1))
    assert all(new[0] in old for old, new in zip(before, after, strict=True))


def test_the_only_node_is_drained_only_by_force() -> None:
    refused = cluster(replace(drain(), node="n1"), count=1)
    assert code(refused) is OutcomeCode.REFUSED
    assert "all entries of n1 would be lost" in refused.outcomes[-1].reason


def test_a_drain_that_is_called_off_hands_nothing_over() -> None:
    state = handed_over(restored(cluster(drain())))
    assert (code(state), member(state, "n2").serves) == (OutcomeCode.STALE, True)
    assert not member(handed_over(state, stops=True), "n2").serves


def test_a_member_that_has_handed_over_backfills_before_it_serves_again() -> None:
    state = restored(handed_over(cluster(drain())))
    assert not member(state, "n2").can_hold_entries, "its tiers may be closed by now"
    for tier in TIERS:
        recovered = TierRecovered(id=f"up-{tier}", by="n2", ref=TierRef("n2", tier), generation=2)
        state = apply(state, recovered)
        assert member(state, "n2").is_backfilling
    stopped = handed_over(cluster(), stops=True)
    assert member(apply(stopped, joined("n2", "i2", "i1")), "n2").is_backfilling


def test_nothing_is_handed_over_to_a_member_that_may_lack_it() -> None:
    state = cluster(drain())
    assert code(handed_over(cluster(drain(), out_of_sync("n1", "n2")))) is OutcomeCode.STALE
    changed = apply(state, NodeStopped(id="s", by="n3", node="n3", incarnation="i1"))
    late = handed_over(changed, known_version=state.map.version)
    assert (code(late), member(late, "n2").serves) == (OutcomeCode.STALE, True)
    alone = apply(changed, NodeStopped(id="s1", by="n1", node="n1", incarnation="i1"))
    assert code(handed_over(alone)) is OutcomeCode.STALE


def test_a_merely_late_member_is_not_voted_out_while_another_backfills() -> None:
    """The suspected member may hold the only copy of the entries that this one lacks."""
    reports = [
        ReportUnreachable(id=f"u{by}", by=by, node="n1", incarnation="i1") for by in ("n2", "n3")
    ]
    backfilling = cluster(joined("n3", "i2", "i1"), *reports)
    assert member(backfilling, "n1").state is NodeState.UP
    backfilled = NodeBackfilled(
        id="f", by="n3", node="n3", incarnation="i2", known_version=backfilling.map.version
    )
    assert member(apply(backfilling, backfilled), "n1").state is NodeState.DOWN


# --- several members at once ----------------------------------------------------------------------

SIX = 6  # members, of which the guard lets two go


def test_members_are_drained_and_hand_over_in_one_version_each() -> None:
    before = cluster(count=SIX)
    state = apply(before, replace(drain(), along=("n3",)))
    state = handed_over(state, along=(("n3", "i1"),))
    assert [m.id for m in state.map.members if not m.serves] == ["n2", "n3"]
    assert state.map.version == before.map.version + 2


@pytest.mark.parametrize(
    ("command", "outcome"),
    [
        (replace(drain(), along=("n3", "n4")), OutcomeCode.REFUSED),
        (replace(drain(), along=("n9",)), OutcomeCode.UNKNOWN),
        (RemoveNode(id="r", by="op", node="n9", force=True, along=("n2",)), OutcomeCode.UNKNOWN),
    ],
)
def test_a_command_for_several_members_changes_all_or_none(
    command: Command, outcome: OutcomeCode
) -> None:
    before = cluster(count=SIX)
    state = apply(before, command)
    assert (code(state), state.map) == (outcome, before.map)


@pytest.mark.parametrize("along", [("n4", "i1"), ("n3", "earlier")])
def test_no_member_is_handed_over_that_is_in_service_or_has_restarted(
    along: tuple[str, str],
) -> None:
    state = handed_over(cluster(replace(drain(), along=("n3",)), count=SIX), along=(along,))
    assert (code(state), len(state.map.serving)) == (OutcomeCode.STALE, SIX)
