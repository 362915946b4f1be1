"""A node's proposals about its own tiers, and its answers to an operator."""

from __future__ import annotations

import cbor2
import pytest

from tests.unit.node.control.coordinator_world import LOST, CoordinatorUnderTest, ask, vote_out
from tiercluster.cluster.protocol.messages import (
    Decided,
    Kind,
    Probe,
    Propose,
    Refusal,
    Report,
    Request,
    Status,
)
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import (
    AdminAnswer,
    AdminRequested,
    DrainDone,
    Probed,
    ProbeDenied,
    RunProbe,
    ShardStats,
    TierStats,
)
from tiercluster.node.control.admin_requests import DECISION_TIMEOUT_S, PROBE_RESULT_TIMEOUT_S
from tiercluster.tiermap import (
    AdminState,
    Drain,
    Drained,
    Health,
    Restore,
    Tier,
    TierFailed,
    TierRecovered,
    TierRef,
)


def test_a_tier_that_was_out_while_others_owned_its_keys_keeps_nothing() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.run(2)
    world.trip()
    world.run(0.1)
    vote_out(world, "t#1")
    world.answer_probes(6)
    assert [c.keep for c in world.of(TierRecovered)] == [False]
    assert world.tier().health is Health.UP


def test_a_failover_succeeds_only_when_the_map_shows_the_tier_down() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commits = False
    world.trip()
    world.run(0.5)
    assert not world.logged("recovery_attempted")
    world.commits = True
    world.run(0.5)
    assert world.tier().health is Health.DOWN
    (attempt,) = world.logged("recovery_attempted")
    assert attempt["ok"] is True
    evidence = dict(world.tier().evidence)
    assert evidence["failures"] == 5
    assert evidence["kind"] == "io_error"


def test_a_failover_without_a_quorum_fails_in_time_and_is_committed_later() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commits = False
    world.trip()
    world.run(2.2)
    (attempt,) = world.logged("recovery_attempted")
    assert attempt["ok"] is False
    world.commits = True
    world.run(0.5)
    assert world.tier().health is Health.DOWN


def test_a_refused_failover_counts_as_failed_and_probes_bring_the_tier_back() -> None:
    world = CoordinatorUnderTest("n2")
    world.commit(
        TierFailed(id="first", by="n2", ref=TierRef("n2", Tier.COLD), generation=1, reason="x")
    )
    world.trip()
    world.run(0.1)
    assert world.tier().suspect
    (attempt,) = world.logged("recovery_attempted")
    assert attempt["ok"] is False
    world.answer_probes(5)
    assert not world.tier().suspect
    assert world.tier().health is Health.UP


def test_a_healed_tier_comes_back_with_its_data_if_this_incarnation_saw_it_all() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.trip()
    world.answer_probes(5)
    assert (world.tier().health, world.tier().generation) == (Health.UP, 1)
    assert [c.keep for c in world.of(TierRecovered)] == [True]


@pytest.mark.parametrize("kind", [FailureKind.CORRUPT])
def test_a_damaged_tier_comes_back_empty(kind: FailureKind) -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.trip(kind=kind)
    world.answer_probes(5)
    assert (world.tier().health, world.tier().generation) == (Health.UP, 2)


def test_a_disk_that_came_back_empty_is_not_recovered_with_its_data() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.trip()
    world.tell(Probed(Tier.COLD, None, 0.001, is_emptied=True))
    world.answer_probes(5)
    assert (world.tier().health, world.tier().reason) == (Health.UP, "probes succeeded")


def test_a_sick_tier_stays_down() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.trip()
    world.answer_probes(20, Failure(FailureKind.IO_ERROR, "still"))
    assert world.tier().health is Health.DOWN


def test_a_drain_and_a_probe_do_not_undo_each_other() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commit(Drain(id="d", by="op", node="n1", tiers=(Tier.COLD,)))
    world.tell(DrainDone((Tier.COLD,), 3, 1))
    world.run(0.5)
    assert world.tier().admin is AdminState.OUT
    assert len(world.of(Drained)) == 1
    world.trip()
    world.answer_probes(5)
    assert world.tier().admin is AdminState.OUT
    world.commit(Restore(id="r", by="op", node="n1", tiers=(Tier.COLD,)))
    world.answer_probes(5)
    assert (world.tier().admin, world.tier().health) == (AdminState.IN, Health.UP)


def test_the_end_of_an_earlier_drain_does_not_end_the_next_one() -> None:
    """The second drain has moved nothing yet, and has not waited for other copies."""
    world = CoordinatorUnderTest("n2", "n3")
    world.commit(Drain(id="first", by="op", node="n1", tiers=(Tier.COLD,)))
    world.tell(DrainDone((Tier.COLD,), 3, 1))
    world.run(0.5)
    world.commit(Restore(id="r", by="op", node="n1", tiers=(Tier.COLD,)))
    world.answer_probes(5)
    world.commit(Drain(id="second", by="op", node="n1", tiers=(Tier.COLD,)))
    world.run(3)
    assert world.tier().admin is AdminState.DRAINING


def stats(*breakers: str) -> ShardStats:
    return ShardStats((TierStats(0, 0, 1, 0, 0),) * 3, (), breakers)


def test_an_open_breaker_whose_report_was_lost_is_found_by_its_statistics() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    for _ in range(2):
        world.tell(stats("closed", "closed", "open"))
    assert world.tier().health is Health.UP
    world.tell(stats("closed", "closed", "open"))
    world.run(0.1)
    assert world.tier().health is Health.DOWN


def answers(world: CoordinatorUnderTest) -> dict[int, AdminAnswer]:
    found = world.of(AdminAnswer)
    assert len({a.request_id for a in found}) == len(found), "answered twice"
    return {a.request_id: a for a in found}


def test_an_operators_command_is_answered_with_its_outcome() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    ask(world, Drain(id="a", by="op", node="n1", tiers=(Tier.COLD,)), 1)
    ask(world, Drain(id="b", by="op", node="n2", tiers=(Tier.COLD,)), 2)
    ask(world, Drain(id="c", by="op", node="n9", tiers=(Tier.COLD,)), 3)
    ask(world, Drain(id="a", by="op", node="n1", tiers=(Tier.COLD,)), 4)
    found = answers(world)
    assert isinstance(found[1].fields, Decided)
    assert found[1].fields.code == "done"
    assert found[2].status is Status.REFUSED
    assert found[3].status is Status.UNKNOWN_REF
    assert found[4].status is Status.OK


def test_an_undecodable_command_is_a_bad_request() -> None:
    world = CoordinatorUnderTest()
    request = Request(Kind.PROPOSE, 1, 0, 0, b"c" * 8, False, Propose(b"\xff\x00"))
    world.tell(AdminRequested(1, request))
    assert answers(world)[1].status is Status.BAD_REQUEST


def test_a_missing_quorum_is_reported_soon_and_at_once_if_long_known() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commits = False
    ask(world, Drain(id="a", by="op", node="n1", tiers=(Tier.HOT,)), 1)
    world.run(DECISION_TIMEOUT_S - 0.1)
    assert not answers(world)
    world.run(0.2)
    text = answers(world)[1]
    assert text.status is Status.NO_QUORUM
    assert isinstance(text.fields, Refusal)
    assert text.fields.text.startswith("no quorum: ")
    world.tell(LOST)
    world.run(1.1)
    ask(world, Drain(id="b", by="op", node="n1", tiers=(Tier.HOT,)), 2)
    assert answers(world)[2].status is Status.NO_QUORUM


def test_a_probe_that_was_asked_for_is_answered_by_its_result() -> None:
    world = CoordinatorUnderTest()
    for request_id, tier in ((1, "cold"), (2, "tepid")):
        request = Request(Kind.PROBE, 1, 0, 0, b"c" * 8, False, Probe(tier))
        world.tell(AdminRequested(request_id, request))
    assert RunProbe(Tier.COLD) in world.orders
    world.tell(Probed(Tier.COLD, Failure(FailureKind.GONE, "unmounted"), 0.004))
    found = answers(world)
    assert found[2].status is Status.UNKNOWN_REF
    assert isinstance(found[1].fields, Report)
    report = cbor2.loads(found[1].fields.data)
    assert (report["ok"], report["failure"], report["took_ms"]) == (False, "gone", 4.0)


def ask_probe(world: CoordinatorUnderTest, request_id: int, tier: str = "cold") -> None:
    request = Request(Kind.PROBE, 1, 0, 0, b"c" * 8, False, Probe(tier))
    world.tell(AdminRequested(request_id, request))


def reports(world: CoordinatorUnderTest) -> dict[int, dict[str, object]]:
    found = {request_id: answer.fields for request_id, answer in answers(world).items()}
    return {t: cbor2.loads(f.data) for t, f in found.items() if isinstance(f, Report)}


def test_a_denied_probe_is_ordered_again_for_a_waiting_operator() -> None:
    world = CoordinatorUnderTest()
    ask_probe(world, 1)
    world.tell(ProbeDenied(Tier.COLD, 0.8))
    ask_probe(world, 2)
    world.tell(ProbeDenied(Tier.COLD, 0.8))
    world.orders.clear()
    world.run(0.7)
    assert not answers(world)
    assert not world.of(RunProbe)
    world.run(0.15)
    assert world.of(RunProbe) == [RunProbe(Tier.COLD)]
    world.tell(Probed(Tier.COLD, None, 0.002))
    assert {request_id: said["ok"] for request_id, said in reports(world).items()} == {
        1: True,
        2: True,
    }
    world.run(5)
    assert world.of(RunProbe) == [RunProbe(Tier.COLD)]


def test_a_probe_request_that_cannot_wait_for_the_breaker_is_answered_at_once() -> None:
    world = CoordinatorUnderTest()
    ask_probe(world, 1)
    world.tell(ProbeDenied(Tier.COLD, 8.0))
    (said,) = reports(world).values()
    assert (said["ok"], said["failure"]) == (False, "not_now")
    assert "8.0 s" in str(said["detail"])
    world.orders.clear()
    world.run(10)
    assert not world.of(RunProbe)


def test_the_prober_asks_again_when_the_breaker_lets_a_probe_through() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.trip()
    world.run(1.1)
    assert len(world.of(RunProbe)) == 1
    world.tell(ProbeDenied(Tier.COLD, 0.5))
    world.run(0.4)
    assert len(world.of(RunProbe)) == 1
    world.run(0.2)
    assert len(world.of(RunProbe)) == 2
    world.answer_probes(4)
    assert world.tier().health is Health.UP


def test_each_operator_whose_probe_is_never_answered_gets_a_timeout() -> None:
    world = CoordinatorUnderTest()
    for request_id in (1, 2):
        ask_probe(world, request_id)
    world.run(PROBE_RESULT_TIMEOUT_S + 0.1)
    assert {t: said["failure"] for t, said in reports(world).items()} == {
        1: "timeout",
        2: "timeout",
    }


@pytest.mark.parametrize("name", ["dropped_too_large", "rows_damaged", "parts_lost"])
def test_dropped_entries_are_logged_whenever_their_number_has_doubled(name: str) -> None:
    world, tiers = CoordinatorUnderTest(), (TierStats(0, 0, 1, 0, 0, ""),) * 3
    for count in (0, 1, 1, 2, 3, 9):
        world.tell(ShardStats(tiers, ((name, count),), ("closed",) * 3))
    assert [line["entries"] for line in world.logged(name)] == [1, 2, 9]
