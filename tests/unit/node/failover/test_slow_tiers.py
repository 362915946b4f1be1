"""Gray failure: when a working tier is called slow, and how its node reacts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.control.coordinator_world import SETTINGS, World, join
from tiercluster.cluster.protocol.messages import Paced
from tiercluster.node.common.latency import IDLE, LatencyMeter, Pace
from tiercluster.node.common.messages import PeerLatency, Probed, RunProbe, ShardStats, TierStats
from tiercluster.node.failover.slow_tiers import FRESH_S, Slow, SlowTiers
from tiercluster.node.peers.membership.heartbeats import latency_messages, latency_report
from tiercluster.node.settings import SlownessSettings
from tiercluster.tiermap import (
    SLOW,
    TIERS,
    Drain,
    Health,
    MapState,
    NodeStopped,
    OutcomeCode,
    Tier,
    TierFailed,
    TierMap,
    TierRecovered,
    TierRef,
    apply,
    outcome_of,
    refusal_of_slow,
)

RULES = SlownessSettings()
FAST, SICK = Pace(0.002, 100), Pace(0.1, 100)


def cluster(*nodes: str) -> MapState:
    state = MapState()
    for node in nodes:
        state = apply(state, join(node))
    return backfilled(state)


def backfilled(state: MapState) -> MapState:
    members = tuple(replace(member, backfilling=False) for member in state.map.members)
    return replace(state, map=replace(state.map, members=members))


# --- the meter ----------------------------------------------------------------------------------


def test_a_pace_is_the_95th_percentile_within_a_quarter() -> None:
    meter = LatencyMeter(10.0)
    for number in range(100):
        meter.record(0.05 if number >= 95 else 0.001, 1.0)
    assert meter.pace(1.0) == Pace(pytest.approx(0.001, rel=0.25), 100)
    for _ in range(5):
        meter.record(0.05, 1.0)
    assert meter.pace(1.0) == Pace(pytest.approx(0.05, rel=0.25), 105)


def test_a_pace_forgets_operations_older_than_its_window() -> None:
    meter = LatencyMeter(10.0)
    meter.record(0.05, 0.0)
    assert meter.pace(5.0).operations == 1
    assert meter.pace(10.1) == Pace()
    meter.record(0.001, 100.0)
    assert meter.pace(100.0).operations == 1


@pytest.mark.parametrize("took_s", [0.0, 1e-6, 1.0, 59.0, 3600.0])
def test_the_meter_records_any_duration(took_s: float) -> None:
    meter = LatencyMeter(10.0)
    meter.record(took_s, 0.0)
    assert min(took_s, 67.0) <= meter.pace(0.0).p95_s <= min(took_s, 67.2) * 1.25 + 2e-6


# --- the judgement ------------------------------------------------------------------------------


class Judge:
    """n1 and its peers, told about once a second."""

    def __init__(self, *peers: str, rules: SlownessSettings = RULES) -> None:
        self.map: TierMap = cluster("n1", *peers).map
        self.core = SlowTiers(replace(SETTINGS, slowness=rules))
        self.now = 0.0

    def second(self, mine: Pace, *peers: Pace, at: int = 0) -> list[Slow]:
        """One second in which reads (``at`` 0) or writes (1) went at these paces."""
        self.now += 1.0
        self.core.measured((IDLE, IDLE, self._pair(mine, at)), "n1-t#1", self.now)
        for number, pace in enumerate(peers, 2):
            node = f"n{number}"
            said = PeerLatency(node, f"{node}-t#1", Tier.COLD, self._pair(pace, at))
            self.core.peer_measured(said, self.now)
        return self.core.judge(self.map, self.now)

    def _pair(self, pace: Pace, at: int) -> tuple[Pace, Pace]:
        return (pace, Pace()) if at == 0 else (Pace(), pace)

    def seconds(self, count: int, mine: Pace, *peers: Pace, at: int = 0) -> list[Slow]:
        return [self.second(mine, *peers, at=at) for _ in range(count)][-1]


@pytest.mark.parametrize("at", [0, 1])
def test_a_tier_far_above_its_peers_for_a_while_is_slow(at: int) -> None:
    judge = Judge("n2", "n3")
    assert not judge.seconds(8, SICK, FAST, FAST, at=at)
    (slow,) = judge.second(SICK, FAST, FAST, at=at)
    assert (slow.tier, slow.work) == (Tier.COLD, ("reads", "writes")[at])
    assert slow.may_act
    assert slow.text == f"p95 of {slow.work} 100.0 ms, compared with 2.0 ms on its peers"
    assert dict(slow.evidence)["bar_ms"] == 30.0


@pytest.mark.parametrize(
    ("why", "mine", "peers"),
    [
        ("all are equally slow", SICK, (SICK, SICK)),
        ("half of its peers are as slow", SICK, (SICK, FAST)),
        ("it is below the floor, however fast the others are", Pace(0.029, 100), (FAST, FAST)),
        ("it has done too little", Pace(0.1, 9), (FAST, FAST)),
        ("its peers have done too little", SICK, (Pace(0.002, 9), Pace(0.002, 9))),
        ("its peers are idle", SICK, (Pace(), Pace())),
        ("nobody else is there", SICK, ()),
    ],
)
def test_a_tier_is_not_slow_without_a_fair_comparison(
    why: str, mine: Pace, peers: tuple[Pace, ...]
) -> None:
    judge = Judge("n2", "n3")
    assert not judge.seconds(60, mine, *peers), why


def test_one_fast_second_restarts_the_time_until_a_tier_is_slow() -> None:
    judge = Judge("n2", "n3")
    judge.seconds(8, SICK, FAST, FAST)
    judge.second(FAST, FAST, FAST)
    assert not judge.seconds(8, SICK, FAST, FAST)
    assert judge.second(SICK, FAST, FAST)


def test_one_peer_is_not_enough_to_take_a_slow_tier_out() -> None:
    judge = Judge("n2")
    (slow,) = judge.seconds(9, SICK, FAST)
    assert not slow.may_act


def test_old_latencies_and_those_of_an_earlier_incarnation_are_ignored() -> None:
    judge = Judge("n2", "n3")
    judge.seconds(9, SICK, FAST, FAST)
    judge.now += FRESH_S + 0.1
    assert not judge.core.judge(judge.map, judge.now)
    judge.seconds(9, SICK, FAST, FAST)
    for node in ("n2", "n3"):
        judge.core.peer_measured(PeerLatency(node, "before", Tier.COLD, (FAST, FAST)), judge.now)
    assert not judge.core.judge(judge.map, judge.now)


def test_a_peer_whose_tier_is_out_of_service_is_not_compared_with() -> None:
    judge = Judge("n2", "n3", "n4")
    judge.seconds(9, SICK, FAST, SICK, SICK)
    for node in ("n3", "n4"):
        member = judge.map.member(node)
        assert member is not None
        out = replace(
            member, tiers=(*member.tiers[:2], replace(member.tiers[2], health=Health.DOWN))
        )
        members = tuple(out if m.id == node else m for m in judge.map.members)
        judge.map = replace(judge.map, members=members)
    (slow,) = judge.seconds(9, SICK, FAST, SICK, SICK)
    assert slow.peers == 1


def test_a_member_that_left_is_forgotten() -> None:
    judge = Judge("n2", "n3")
    judge.second(SICK, FAST, FAST)
    judge.map = cluster("n1", "n2").map
    judge.second(SICK, FAST)
    assert "n3" not in repr(judge.core._measurements.keys())  # noqa: SLF001 - only memory shows it


def test_latencies_survive_the_trip_to_a_peer() -> None:
    read, write = Pace(0.0125, 40), Pace(0.5, 3)
    stats = ShardStats(
        (TierStats(0, 0, 1, 0, 0),) * 3, (), ("closed",) * 3, (IDLE, IDLE, (read, write))
    )
    (said,) = latency_messages("n2", "i", stats, 20)
    assert latency_report(said) == PeerLatency("n2", "i", Tier.COLD, (read, write))
    assert latency_messages("n2", "i", stats, 41) == []
    with pytest.raises(ValueError, match="tepid"):
        latency_report(Paced("n2", "i", "tepid", 0, 0, 0, 0))


# --- in the state machine -----------------------------------------------------------------------


def slow_command(state: MapState, node: str, number: int = 1) -> TierFailed:
    member = state.map.member(node)
    assert member is not None
    generation = member.tier(Tier.COLD).generation
    return TierFailed(
        id=f"slow-{node}-{number}",
        by=node,
        ref=TierRef(node, Tier.COLD),
        generation=generation,
        reason=f"{SLOW}p95 of reads",
    )


def code(state: MapState, command: TierFailed) -> OutcomeCode:
    outcome = outcome_of(state, command.id)
    assert outcome is not None
    return outcome.code


def test_only_one_slow_tier_of_a_class_is_taken_out() -> None:
    nodes = [f"n{i}" for i in range(1, 10)]
    state = cluster(*nodes)
    first, second = slow_command(state, "n1"), slow_command(state, "n2")
    state = apply(apply(state, first), second)
    assert (code(state, first), code(state, second)) == (OutcomeCode.DONE, OutcomeCode.REFUSED)
    n2 = state.map.member("n2")
    assert n2 is not None
    assert n2.tier(Tier.COLD).state == "UP"
    assert not n2.tier(Tier.COLD).suspect  # it works, and goes on
    assert state.map.version == 10


def test_a_slow_tier_stays_while_another_is_out_for_any_reason() -> None:
    drained = Drain(id="d", by="op", node="n2", tiers=(Tier.COLD,))
    stopped = NodeStopped(id="s", by="n2", node="n2", incarnation="n2-t#1")
    for reason in (drained, stopped):
        state = apply(cluster("n1", "n2", "n3", "n4"), reason)
        command = slow_command(state, "n1")
        assert code(apply(state, command), command) is OutcomeCode.REFUSED


@pytest.mark.parametrize("lack", ["still backfilling", "failing"])
def test_a_slow_tier_stays_while_another_is_up_but_cannot_stand_in(lack: str) -> None:
    tier_map = cluster("n1", "n2", "n3", "n4").map
    *others, last = tier_map.members
    cold = replace(last.tier(Tier.COLD), suspect=lack == "failing")
    last = replace(last, backfilling=lack != "failing", tiers=(*last.tiers[:2], cold))
    refusal = refusal_of_slow(replace(tier_map, members=(*others, last)), TierRef("n1", Tier.COLD))
    assert refusal.startswith(f"n4/cold is {lack}")


def test_a_slow_tier_stays_where_fewer_than_two_would_be_left() -> None:
    for nodes in (("n1",), ("n1", "n2")):
        state = cluster(*nodes)
        command = slow_command(state, "n1")
        assert code(apply(state, command), command) is OutcomeCode.REFUSED
    state = cluster("n1", "n2", "n3")
    command = slow_command(state, "n1")
    assert code(apply(state, command), command) is OutcomeCode.DONE


# --- in the coordinator -------------------------------------------------------------------------


def send_latencies(world: World, mine: Pace, *peers: Pace, seconds: int = 10) -> None:
    """Seconds at these paces; the probes that are asked for are answered in 1 ms."""
    for _ in range(seconds):
        counted = (TierStats(0, 0, 1, 0, 0),) * 3
        paces = (IDLE, IDLE, (mine, Pace()))
        world.tell(ShardStats(counted, (), ("closed",) * 3, paces))
        for node, pace in zip(world.others, peers, strict=False):
            said = PeerLatency(node, f"{node}-t#1", Tier.COLD, (pace, Pace()))
            world.tell(said)
        world.run(1.0)


def test_a_slow_tier_is_taken_out_with_the_figures_and_keeps_its_data() -> None:
    world = World("n2", "n3")
    send_latencies(world, SICK, FAST, FAST)
    record = world.tier()
    assert record.health is Health.DOWN
    assert record.reason == "slow: p95 of reads 100.0 ms, compared with 2.0 ms on its peers"
    assert dict(record.evidence)["peers"] == 2
    assert len([c for c in world.of(TierFailed) if c.is_slow]) == 1
    (line,) = world.logged("tier_slow")
    assert line["goes"] is True
    world.answer_probes(8)
    assert (world.tier().health, world.tier().generation) == (Health.UP, 1)
    assert world.of(TierRecovered)[-1].keep


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_a_slow_probe_does_not_bring_a_slow_tier_back(restarts: bool) -> None:
    world = World("n2", "n3")
    send_latencies(world, SICK, FAST, FAST)
    if restarts:
        world = World(state=world.state, process_id="later")
        world.others = ["n2", "n3"]
    for took_s, health in ((0.031, Health.DOWN), (0.029, Health.UP)):
        for _ in range(400):
            orders, world.orders = world.orders, []
            for order in orders:
                if isinstance(order, RunProbe):
                    world.tell(Probed(order.tier, None, took_s))
            world.run(0.05)
        assert world.tier().health is health


def test_a_slow_tier_that_must_stay_is_logged_once_and_not_proposed() -> None:
    world = World("n2")
    send_latencies(world, SICK, FAST, seconds=20)
    assert world.tier().health is Health.UP
    assert not world.of(TierFailed)
    (line,) = world.logged("tier_slow")
    assert line["stays_because"] == "one peer alone cannot tell which of the two is slow"
    assert world.node.counters["slow_tiers_kept"] == 1


def test_a_slow_tier_is_logged_again_when_it_may_be_taken_out() -> None:
    world = World("n2", "n3")
    world.commit(Drain(id="d", by="op", node="n3", tiers=(Tier.COLD,)))
    world.others = ["n2", "n4"]
    world.commit(join("n4"))
    send_latencies(world, SICK, FAST, FAST)
    assert not world.of(TierFailed)
    assert "n3/cold is already out" in str(world.logged("tier_slow")[-1]["stays_because"])


def test_a_tripped_tier_is_not_also_proposed_as_slow() -> None:
    world = World("n2", "n3")
    world.commits = False
    world.trip()
    send_latencies(world, SICK, FAST, FAST)
    assert {c.reason for c in world.of(TierFailed)} == {"io_error"}


def test_ejection_can_be_turned_off() -> None:
    assert SETTINGS.slowness.eject
    judge = Judge("n2", "n3", rules=replace(RULES, eject=False))
    assert judge.seconds(10, SICK, FAST, FAST)


def test_hot_and_warm_are_memory_and_are_not_measured() -> None:
    assert ShardStats((), (), ()).paces == (IDLE,) * len(TIERS)


def test_a_slow_tier_is_held_to_the_bar_of_its_evidence_also_after_a_restart() -> None:
    """Its peers are slower than the floor, and the new process has not heard from them."""
    ref, facts = TierRef("n1", Tier.COLD), (("bar_ms", 400.0),)
    out = TierFailed(id="slow", by="n1", ref=ref, generation=1, reason=SLOW, evidence=facts)
    tiers = SlowTiers(SETTINGS)
    tiers.tick(apply(cluster("n1", "n2", "n3"), out).map, 1.0)
    tiers.tick(apply(cluster("n1", "n2", "n3"), replace(out, evidence=())).map, 2.0)
    assert [bool(tiers.too_slow(Tier.COLD, took_s)) for took_s in (0.39, 0.41)] == [False, True]


@pytest.mark.slow
def test_a_slow_tier_returns_once_its_peers_are_as_slow() -> None:
    world = World("n2", "n3")
    send_latencies(world, SICK, FAST, FAST)
    assert world.tier().health is Health.DOWN
    for _ in range(20):
        world.orders.clear()
        send_latencies(world, SICK, SICK, SICK, seconds=1)
        for probe in world.of(RunProbe):
            world.tell(Probed(probe.tier, None, SICK.p95_s))
    assert world.tier().health is Health.UP
