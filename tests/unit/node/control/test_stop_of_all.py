"""A stop of the whole cluster and the start after it: one coordinator, and the real map."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from tiercluster.node.common.messages import (
    ColdReady,
    Dismiss,
    PingReceived,
    ShardStats,
    ShardStopped,
    StopServing,
    StoreClosed,
    TierStats,
)
from tiercluster.node.common.proposals import RESEND_INTERVAL_S
from tiercluster.node.control.actions import Finish, StopRequested
from tiercluster.node.control.stopping import MAX_ELECTION_S, OTHER_STOPS_WAIT_S
from tiercluster.node.failover.tier_failover import MAX_UNEXPLAINED_REPORTS
from tiercluster.tiermap import (
    AdminState,
    AwaitDisks,
    Command,
    Drain,
    HandedOver,
    MapState,
    Member,
    NodeBackfilled,
    NodeSaved,
    NodeState,
    NodeStopped,
    NodeStopping,
    OutcomeCode,
    Rebalanced,
    RemoveNode,
    ReplicaOutOfSync,
    ReportUnreachable,
    ResumeCluster,
    StopCluster,
    Tier,
    TierFailed,
    TierRecovered,
    TierRef,
    UseLedgers,
    apply,
)

from . import coordinator_world
from .coordinator_world import LEADS, LOST, SETTINGS, CoordinatorUnderTest, join

NODES = ("n1", "n2", "n3")
DISK = ColdReady(True, "n1-t#1", 1, None)
_ids = count()


def command(kind: type[Command], node: str = "", **fields: Any) -> Command:
    """One about the first incarnation of ``node``, if that is given."""
    about = {"node": node, "incarnation": f"{node}-t#1"} if node else {}
    return kind(**{"id": f"c{next(_ids)}", "by": node or "op"} | about | fields)


def after(state: MapState, *commands: Command) -> MapState:
    for next_command in commands:
        state = apply(state, next_command)
    return state


def member(state: MapState, node: str) -> Member:
    found = state.map.member(node)
    assert found is not None
    return found


def running() -> MapState:
    state = after(MapState(), *map(join, NODES))
    state = after(state, command(NodeBackfilled, "n3", known_version=state.map.version))
    return after(state, command(Rebalanced, known_version=state.map.version))


def stopped(state: MapState) -> MapState:
    saved = [command(NodeSaved, node, entries=5, lost=0) for node in NODES]
    return after(state, command(StopCluster), *saved)


def back(node: str, has_disk: bool = True) -> Command:
    return replace(
        join(node, 2, f"{node}-t#1"), saved_incarnation=f"{node}-t#1" if has_disk else ""
    )


def resumed(state: MapState, *late: str) -> MapState:
    return after(state, command(ResumeCluster, since=state.map.stop.since, late=late))


# --- the map ------------------------------------------------------------------------------------


def test_the_cluster_stops_when_all_that_are_up_were_asked_to() -> None:
    state = after(running(), command(NodeStopped, "n1"), command(NodeStopping, "n2"))
    assert not state.map.is_stopped
    state = after(state, command(NodeStopping, "n3"))
    assert state.map.awaited == ("n2", "n3")


@pytest.mark.parametrize("is_voted_out", [False, True])
def test_a_member_is_awaited_if_its_going_stops_the_cluster(is_voted_out: bool) -> None:
    reports = [command(ReportUnreachable, "n1", by=by) for by in NODES[1:]]
    state = after(running(), *[command(NodeStopping, node) for node in NODES[1:]])
    state = after(state, *(reports if is_voted_out else [command(NodeStopped, "n1")]))
    assert (member(state, "n1").state, state.map.awaited) == (NodeState.DOWN, NODES)
    state = after(state, *[command(NodeSaved, node, entries=5, lost=0) for node in NODES[1:]])
    state = resumed(after(state, *map(back, NODES)))
    assert (len(state.map.serving), state.events[-1].reason) == (3, "with all disks")


def test_members_go_down_together_and_their_events_say_what_they_saved() -> None:
    state = after(running(), command(StopCluster), command(NodeSaved, "n1", entries=5, lost=2))
    assert len(state.map.up) == 3
    state = after(state, *[command(NodeSaved, node, entries=9, lost=0) for node in NODES[1:]])
    assert not state.map.up
    assert [dict(event.evidence)["lost"] for event in state.events[-3:]] == [2, 0, 0]


@pytest.mark.parametrize("lost", [False, True])
def test_a_member_that_saves_is_voted_out_only_after_a_long_silence(lost: bool) -> None:
    reports = [command(ReportUnreachable, "n1", by=by, lost=lost) for by in NODES[1:]]
    state = after(running(), command(StopCluster), *reports)
    assert (member(state, "n1").state is NodeState.DOWN) is lost
    assert member(state, "n1").saved_incarnation == "n1-t#1"


def test_members_with_their_disks_go_on_as_they_were() -> None:
    out_of_sync = command(ReplicaOutOfSync, "n2", by="n3", by_incarnation="n3-t#1")
    state = after(running(), out_of_sync, Drain(id="d", by="op", node="n1", tiers=(Tier.COLD,)))
    state = resumed(after(stopped(state), *map(back, NODES)))
    assert len(state.map.serving) == 3
    assert member(state, "n2").out_of_sync == ("n3",)
    assert member(state, "n1").tier(Tier.COLD).admin is AdminState.DRAINING
    assert state.events[-1].reason == "with all disks"


def test_a_member_without_its_disk_backfills_and_is_not_waited_for() -> None:
    state = resumed(after(stopped(running()), back("n1"), back("n2"), back("n3", has_disk=False)))
    assert [m.is_backfilling for m in state.map.members] == [False, False, True]
    assert state.events[-1].reason == "without the disks of n3"


def test_the_disk_of_a_late_member_does_not_count_afterwards() -> None:
    state = after(stopped(running()), back("n1"), back("n2"))
    assert resumed(state).outcomes[-1].code is OutcomeCode.STALE
    late = member(after(resumed(state, "n3"), back("n3")), "n3")
    assert (late.is_backfilling, late.saved_incarnation, late.tier(Tier.COLD).generation) == (
        True,
        "",
        2,
    )


def test_a_member_that_is_removed_is_not_waited_for() -> None:
    assert (
        after(stopped(running()), RemoveNode(id="r", by="op", node="n3")).map.awaited == NODES[:2]
    )


def test_keys_stay_where_they_were_if_a_member_comes_back_with_another_weight() -> None:
    before = running()
    heavier = replace(back("n3"), weight=2.0)
    state = resumed(after(stopped(before), back("n1"), heavier, back("n2")))
    assert state.map.ring == before.map.ring != state.map.new_ring


def test_no_key_moves_while_the_cluster_is_stopped() -> None:
    state = after(running(), command(StopCluster))
    state = after(state, command(HandedOver, "n1", known_version=state.map.version, stops=True))
    assert (state.outcomes[-1].code, state.outcomes[-1].reason) == (
        OutcomeCode.STALE,
        "the cluster is stopping",
    )


# --- stopping -----------------------------------------------------------------------------------


def saving() -> CoordinatorUnderTest:
    """n1 has closed its disk, and the others have not."""
    world = CoordinatorUnderTest("n2", "n3")
    world.commit(command(StopCluster))
    assert world.of(StopServing)
    world.tell(StoreClosed(7, 1))
    return world


def test_a_stop_right_after_the_first_persistent_write_still_records_the_ledger() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commit(command(StopCluster))

    # No periodic report of the shard has mentioned the ledger yet.
    world.tell(StoreClosed(7, 0, has_ledger=True))
    world.run(0.1)

    assert world.state.map.has_ledgers
    assert world.state.map.stop.report_of(member(world.state, "n1"))


def test_a_node_keeps_its_vote_until_the_others_have_saved() -> None:
    world = saving()
    assert world.logged("entries_not_saved")[0]["entries"] == 1
    world.run(2 * MAX_ELECTION_S)
    assert not world.of(Dismiss)
    for node in ("n2", "n3"):
        world.commit(command(NodeSaved, node, entries=1, lost=0))
    world.run(1.1)
    assert world.of(Dismiss)
    world.tell(ShardStopped())
    assert world.of(Finish) == [Finish(True)]


def test_a_node_that_would_be_restarted_stays_until_its_signal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(coordinator_world, "SETTINGS", replace(SETTINGS, stay_after_stop=True))
    world = CoordinatorUnderTest()
    world.commit(command(StopCluster))
    world.tell(StoreClosed(7, 0))
    world.run(2 * MAX_ELECTION_S)
    assert (world.state.map.why_stopped, world.of(Dismiss)) == ("the cluster is stopped", [])
    world.tell(StopRequested())
    assert world.of(Dismiss)


def test_a_node_does_not_wait_for_ever_for_members_that_died_in_the_stop() -> None:
    world = saving()
    world.silent, world.commits = {"n2", "n3"}, False
    world.run(MAX_ELECTION_S + 1.0)
    assert world.of(Dismiss)


def test_a_node_whose_keys_have_no_replicas_waits_for_the_signals_of_the_others() -> None:
    world = CoordinatorUnderTest("n2")
    world.tell(StopRequested())
    world.run(SETTINGS.stop_together_s - 0.2)
    assert not world.of(StopServing)
    world.commit(command(NodeStopping, "n2"))
    assert world.of(StopServing)
    assert world.state.map.awaited == ("n1", "n2")


@pytest.mark.parametrize(("host", "waits"), [("h1", True), ("h2", False)])
def test_a_member_waits_until_another_of_its_machine_could_repeat_a_lost_announcement(
    host: str, waits: bool
) -> None:
    state = after(MapState(), replace(join("n2"), host=host, replicas=2), join("n3"))
    world = CoordinatorUnderTest(state=state, settings=replace(SETTINGS, host="h1", replicas=2))
    world.others = ["n2", "n3"]
    world.fully_synced = {"n2", "n3"}
    for node in NODES:
        world.commit(command(NodeBackfilled, node, known_version=world.state.map.version))
    world.commit(command(Rebalanced, known_version=world.state.map.version))
    world.tell(StopRequested())
    world.run(RESEND_INTERVAL_S + 0.2)
    assert bool(world.of(HandedOver)) is not waits
    world.run(OTHER_STOPS_WAIT_S)
    assert world.of(HandedOver)


def test_a_disk_saves_nothing_if_others_take_over_keys_that_were_not_handed_over() -> None:
    world = CoordinatorUnderTest("n2")
    world.tell(StopRequested())
    world.run(SETTINGS.stop_together_s + 0.1)
    world.tell(StoreClosed(7, 1))
    assert world.logged("entries_not_saved")[0]["entries"] == 8


# --- starting -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_start_waits_for_a_late_member_and_then_goes_on_without_it() -> None:
    world = CoordinatorUnderTest(state=after(stopped(running()), back("n2")), cold=DISK)
    world.others = ["n2"]
    world.run(SETTINGS.start_wait_s - 1.0)
    assert world.state.map.why_stopped == "the cluster is starting, waiting for n3"
    assert not world.of(StopServing), "it has obeyed an order from before its time"
    world.run(1.5)
    assert [m.id for m in world.state.map.serving if not world.state.map.is_stopped] == ["n1", "n2"]


@pytest.mark.slow
def test_the_wait_for_late_members_begins_only_when_they_have_stopped() -> None:
    state = after(running(), command(StopCluster), command(NodeStopped, "n2"), back("n2"))
    world = CoordinatorUnderTest(state=state)
    world.others = ["n2", "n3"]
    world.run(SETTINGS.start_wait_s + 1.0)
    world.commit(command(NodeSaved, "n3", entries=5, lost=0))
    world.run(1.0)
    assert world.state.map.awaited == ("n3",)


@pytest.mark.parametrize("says_goodbye", [False, True])
def test_a_start_waits_for_a_member_that_was_back_and_left_without_a_quorum(
    says_goodbye: bool,
) -> None:
    world = CoordinatorUnderTest(state=after(stopped(running()), back("n2")), cold=DISK)
    world.others = ["n2", "n3"]
    world.run(1.0)
    world.silent, world.commits, now = {"n2"}, False, world.state.map
    if says_goodbye:
        incarnation = member(world.state, "n2").incarnation
        world.tell(PingReceived("n2", incarnation, world.now, now.version, now.digest, True))
    else:
        world.run(2.0)
    world.commit(back("n3"))
    world.run(0.5)
    assert not world.of(ResumeCluster)


def test_one_node_that_was_started_by_mistake_does_not_end_the_stop() -> None:
    world = CoordinatorUnderTest(state=stopped(running()), cold=DISK)
    world.run(SETTINGS.start_wait_s + 1.0)
    assert world.state.map.awaited == ("n2", "n3")


@pytest.mark.parametrize("is_running", [True, False])
def test_the_last_member_is_awaited_if_it_stopped_without_a_quorum(is_running: bool) -> None:
    world = CoordinatorUnderTest(
        state=after(running(), command(NodeStopped, "n1"), command(NodeStopped, "n2"))
    )
    world.others = ["n3"] * is_running
    world.run(3.0)
    assert bool(world.of(AwaitDisks)) is not is_running
    assert ("n3" in world.state.map.awaited) is not is_running
    assert member(world.state, "n1").state is NodeState.UP


def test_the_last_member_keeps_its_keys_if_it_has_the_map_before_its_disk_is_open() -> None:
    state = after(running(), command(NodeStopped, "n2"), command(NodeStopped, "n3"))
    world = CoordinatorUnderTest(state=after(state, back("n2", has_disk=False)), cold=None)
    world.others = ["n2"]
    world.tell(DISK)
    world.run(3.0)
    assert [m.id for m in world.state.map.serving] == ["n1"]
    assert member(world.state, "n1").saved_incarnation == DISK.incarnation


@pytest.mark.slow
def test_new_members_do_not_make_the_few_many() -> None:
    world = CoordinatorUnderTest(state=after(stopped(running()), join("n4")), cold=DISK)
    world.others = ["n4"]
    world.run(SETTINGS.start_wait_s + 1.0)
    assert world.state.map.awaited == ("n2", "n3")


def test_the_last_member_is_awaited_if_a_stop_and_a_crash_took_its_quorum() -> None:
    world = CoordinatorUnderTest(state=after(running(), command(NodeStopped, "n1")))
    world.commit(back("n2", has_disk=False))
    world.others = ["n2"]
    world.run(3.0)
    assert "n3" in world.state.map.awaited


@pytest.mark.parametrize(
    ("stopped_before", "has_quorum", "is_awaited"),
    [(True, False, True), (True, True, False), (False, False, False)],
)
def test_the_few_that_run_on_await_a_member_that_stopped_without_a_quorum(
    stopped_before: bool, has_quorum: bool, is_awaited: bool
) -> None:
    world = CoordinatorUnderTest("n2", "n3", "n4")
    world.commit(command(Rebalanced, known_version=world.state.map.version))
    assert len(world.state.map.serving) == 4
    for node in ("n3", "n4") * stopped_before:
        world.commit(command(NodeStopped, node))
    world.silent, world.commits = {"n2"}, has_quorum
    world.tell(LEADS if has_quorum else LOST)
    now = world.state.map
    goodbye = PingReceived("n2", "n2-t#1", world.now, now.version, now.digest, True)
    world.tell(goodbye)
    world.run(1.0)
    world.commits = True
    world.tell(LEADS)
    world.run(2.0)
    assert (member(world.state, "n2").state is NodeState.DOWN) is not is_awaited
    assert ("n2" in world.state.map.awaited) is is_awaited


def test_a_member_that_stopped_without_a_quorum_keeps_its_disk_although_a_few_ran_on() -> None:
    state = after(running(), command(NodeStopped, "n2"))
    world = CoordinatorUnderTest(state=state, cold=DISK, leads=LOST)
    world.others = ["n3"]
    world.run(0.5)
    world.tell(LEADS)
    world.run(3.0)
    me = member(world.state, "n1")
    assert (me.process, me.serves, me.saved_incarnation) == ("t", True, "n1-t#1")


def test_a_sleep_does_not_end_the_wait_for_a_late_member() -> None:
    world = CoordinatorUnderTest(state=after(stopped(running()), back("n2")), cold=DISK)
    world.others = ["n2"]
    world.run(1.0)
    world.now += 8 * 3600.0
    world.run(1.0)
    assert world.state.map.awaited == ("n3",)


# --- after a crash --------------------------------------------------------------------------------


def restarted_with_ledger() -> CoordinatorUnderTest:
    state = after(running(), command(UseLedgers))
    cold = ColdReady(False, "", 0, None, state.map, ("n1-t",))
    return CoordinatorUnderTest(state=state, cold=cold)


@pytest.mark.parametrize("others", [[], ["n2"], ["n2", "n3"]], ids=["all", "two of three", "one"])
def test_a_crashed_node_offers_its_ledger_unless_a_majority_ran_on(others: list[str]) -> None:
    world = restarted_with_ledger()
    world.others = others
    world.fully_synced = set(others)
    world.run(3.0)
    me = member(world.state, "n1")
    assert me.incarnation == "t#1"
    assert world.state.map.is_stopped == me.has_crashed == (len(others) < 2)


@pytest.mark.parametrize("has_copies", [False, True])
def test_a_grantor_that_returns_awaits_a_silent_member_only_for_its_last_copies(
    has_copies: bool,
) -> None:
    reports = [command(ReportUnreachable, "n1", by=by) for by in NODES[1:]]
    world = CoordinatorUnderTest(state=after(running(), command(UseLedgers), *reports))
    world.others = ["n3"]
    world.fully_synced = {"n3"} if has_copies else set()
    world.run(3.0)
    assert ("n2" in world.state.map.awaited) is not has_copies


@pytest.mark.parametrize(("silent", "is_reported"), [({"n2"}, True), ({"n2", "n3"}, False)])
def test_half_of_the_grantors_do_not_void_the_ledgers_of_the_others(
    silent: set[str], is_reported: bool
) -> None:
    world = CoordinatorUnderTest("n2", "n3", "n4")
    world.commit(command(UseLedgers))
    world.silent = silent
    world.run(3.0)
    assert bool(world.of(ReportUnreachable)) is is_reported


def test_a_member_that_ran_on_is_the_better_copy_of_what_it_replicates() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commit(command(Rebalanced, known_version=world.state.map.version))
    world.commit(command(UseLedgers))
    world.commit(command(AwaitDisks, known_version=world.state.map.version))
    for node in NODES[1:]:
        world.commit(replace(back(node), has_crashed=True))
    world.run(3.0)
    assert not world.state.map.is_stopped
    assert [m.id for m in world.state.map.members if m.intact_version] == ["n1"]


def test_a_ledger_outlasts_a_failure_of_its_disk_before_the_crash() -> None:
    world = restarted_with_ledger()
    world.commit(command(TierFailed, ref=TierRef("n1", Tier.COLD), generation=1, reason="full"))
    world.answer_probes(10)
    assert [recovery.keep for recovery in world.of(TierRecovered)] == [True]
    assert member(world.state, "n1").saved_incarnation == "n1-t#1"


@pytest.mark.parametrize("others", [[], ["n3"]], ids=["silent", "running"])
def test_grantors_that_did_not_serve_at_a_crash_await_the_ledgers(others: list[str]) -> None:
    state = after(running(), command(UseLedgers))
    members = tuple(replace(m, backfilling=m.id != "n3") for m in state.map.members)
    world = CoordinatorUnderTest(state=replace(state, map=replace(state.map, members=members)))
    world.others = others
    world.run(3.0)
    assert world.state.map.is_stopped == (not others)


def test_a_ledger_outlasts_a_failure_of_its_disk_before_the_join() -> None:
    world = restarted_with_ledger()
    world.trip()
    world.run(3.0)
    for _ in range(MAX_UNEXPLAINED_REPORTS):
        world.tell(ShardStats((TierStats(0, 0, 1, 0, 0),) * 3, (), ("closed", "closed", "open")))
    world.answer_probes(10)
    assert [recovery.keep for recovery in world.of(TierRecovered)] == [True]
