"""The detector reports silent members, and grants no lease to one that it may have reported."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given, settings
from hypothesis import strategies as st

from tiercluster.node.common.messages import PingReceived, ShardTurn
from tiercluster.node.control.failure_detector import LEASE_MARGIN_S, FailureDetector
from tiercluster.node.settings import DetectorSettings
from tiercluster.tiermap import (
    Command,
    MapState,
    Member,
    NodeState,
    NodeStopped,
    OutcomeCode,
    ReportReachable,
    ReportUnreachable,
    TierMap,
    apply,
    decode_command,
    encode_command,
    outcome_of,
)
from tiercluster.tiermap.types import MAX_ID_BYTES, MAX_MEMBERS, MAX_NODE_ID_CHARS

RULES = DetectorSettings()
NOBODY: frozenset[str] = frozenset()


def a_map(*members: Member) -> TierMap:
    return TierMap(members=(Member("n1", "a:1", incarnation="n1#1"), *members))


N2 = Member("n2", "b:1", incarnation="n2#1")
N3 = Member("n3", "c:1", incarnation="n3#1")
REPORTED = replace(N2, unreachable_by=("n1",))
BACK = ReportReachable(id="", by="n1", node="n2", incarnation="n2#1")
LEAVING = NodeStopped(id="", by="n2", node="n2", incarnation="n2#1")


def ping(node: str, incarnation: str, at: float, leaving: bool) -> PingReceived:
    return PingReceived(node, incarnation, at, 0, "", leaving)


class Run:
    def __init__(self, tier_map: TierMap) -> None:
        self.map = tier_map
        self.detector = FailureDetector(RULES, "n1")
        self.now = 100.0
        self.tick()

    def tick(self, undecided: frozenset[str] = NOBODY) -> tuple[Command, ...]:
        """A tick, then a turn of the shard, which obeys."""
        self.stalled_s = self.detector.tick(self.now, self.map, undecided)
        self.detector.record_shard_report(ShardTurn(self.now, self.detector.withheld))
        return tuple(proposal.command for proposal in self.detector.proposals)

    def run(self, seconds: float, *heard: str) -> tuple[Command, ...]:
        """Ticks of 50 ms, hearing ``heard`` at each; returns the findings of the last."""
        for _ in range(round(seconds / 0.05)):
            self.now += 0.05
            for node in heard:
                self.detector.ping_received(ping(node, f"{node}#1", self.now, False))
            findings = self.tick()
        return findings


def test_only_a_silent_member_is_reported_after_the_timeout() -> None:
    run = Run(a_map(N2, N3))
    assert run.run(0.45, "n3") == ()
    (found,) = run.run(0.15, "n3")
    assert isinstance(found, ReportUnreachable)
    assert (found.node, found.incarnation) == ("n2", "n2#1")
    assert float(dict(found.evidence)["silent_s"]) > RULES.down_after_s


def test_members_that_fall_silent_one_soon_after_the_other_are_reported_in_one_command() -> None:
    run = Run(a_map(N2, N3))
    run.run(0.2, "n3")
    assert run.run(0.45) == ()
    (found,) = run.run(0.15)
    assert isinstance(found, ReportUnreachable)
    assert found.about == (("n2", "n2#1"), ("n3", "n3#1"))


def test_a_report_does_not_wait_for_a_member_that_fell_silent_much_later() -> None:
    run = Run(a_map(N2, N3))
    run.run(0.3, "n3")
    (found,) = run.run(0.3)
    assert isinstance(found, ReportUnreachable)
    assert found.about == (("n2", "n2#1"),)


def test_reports_are_withdrawn_in_one_command() -> None:
    run = Run(a_map(REPORTED, replace(N3, unreachable_by=("n1",))))
    assert run.run(0.1, "n2", "n3") == (replace(BACK, also=(("n3", "n3#1"),)),)


def test_a_node_that_is_no_grantor_reports_nobody() -> None:
    assert Run(a_map(replace(N2, raft="b:2"), N3)).run(3.0) == ()


def test_grants_stop_before_the_report() -> None:
    run = Run(a_map(N2))
    run.run(RULES.down_after_s - 2 * LEASE_MARGIN_S)
    run.now += 1.5 * LEASE_MARGIN_S
    run.detector.ping_received(ping("n9", "n9#1", run.now, False))
    assert run.tick() == ()
    assert run.detector.withheld == {"n2"}


def test_a_report_is_made_until_the_map_shows_it_and_never_again() -> None:
    run = Run(a_map(N2, N3))
    assert run.run(0.6, "n3")
    run.map = a_map(REPORTED, N3)
    assert run.run(0.6, "n3") == ()
    assert run.detector.withheld == {"n2"}


def test_a_report_is_withdrawn_after_a_ping_and_grants_wait_for_the_withdrawal() -> None:
    run = Run(a_map(REPORTED, N3))
    assert run.run(0.1, "n2", "n3") == (BACK,)
    assert run.detector.withheld == {"n2"}
    run.map = a_map(N2, N3)
    assert run.run(0.1, "n2", "n3") == ()
    assert run.detector.withheld == set()


def test_a_stall_of_our_own_withdraws_no_report() -> None:
    run = Run(a_map(N2, N3))
    assert run.run(0.6, "n3")
    run.map = a_map(REPORTED, N3)
    run.now += 2 * RULES.stall_s
    assert run.tick() == ()
    assert run.run(0.1, "n2", "n3") == (BACK,)


def test_a_member_gets_no_grant_while_a_report_of_it_is_in_flight() -> None:
    run = Run(a_map(N2))
    run.detector.ping_received(ping("n2", "n2#1", run.now, False))
    assert run.tick(frozenset({"n2"})) == ()
    assert run.detector.withheld == {"n2"}


def test_a_node_that_says_goodbye_has_stopped() -> None:
    run = Run(a_map(N2))
    run.detector.ping_received(ping("n2", "n2#1", run.now, True))
    assert run.tick() == (LEAVING,)
    run.detector.ping_received(ping("n2", "n2#1", run.now, False))
    assert run.tick() == (LEAVING,), "an old ping took its goodbye back"


def test_a_new_incarnation_begins_with_a_fresh_timer_and_no_goodbye() -> None:
    run = Run(a_map(N2))
    run.detector.ping_received(ping("n2", "n2#1", run.now, True))
    run.map = a_map(replace(N2, incarnation="n2#2"))
    assert run.run(0.4) == ()
    assert run.run(0.2) != ()


def test_pings_of_an_earlier_incarnation_do_not_count() -> None:
    run = Run(a_map(replace(N2, incarnation="n2#2")))
    assert run.run(0.6, "n2") != ()


def test_a_node_that_stalled_itself_restarts_its_timers() -> None:
    run = Run(a_map(N2, N3))
    run.run(0.3, "n2", "n3")
    run.now += 30
    assert run.tick() == ()
    assert run.stalled_s >= 30
    assert run.run(0.4) == ()
    assert [found.also for found in run.run(0.2)] == [(("n3", "n3#1"),)]


def test_a_node_counts_silence_only_from_its_own_join() -> None:
    others = (N2, N3)
    run = Run(TierMap(members=others))
    run.run(5)
    run.map = a_map(*others)
    assert run.run(0.4) == ()
    assert [found.also for found in run.run(0.2)] == [(("n3", "n3#1"),)]


def test_the_reports_of_a_grantor_that_hears_nobody_in_the_largest_cluster_can_be_sent() -> None:
    ids = [f"{number:0{MAX_NODE_ID_CHARS}}" for number in range(MAX_MEMBERS - 1)]
    run = Run(a_map(*(Member(node, "b:1", incarnation="t" * MAX_ID_BYTES) for node in ids)))
    sent = [decode_command(encode_command(replace(command, id="c"))) for command in run.run(0.6)]
    reports = [command for command in sent if isinstance(command, ReportUnreachable)]
    assert [node for report in reports for node, _ in report.about] == ids


def test_a_member_that_is_not_up_is_ignored() -> None:
    run = Run(a_map(replace(N2, state=NodeState.DOWN), replace(N3, state=NodeState.LEFT)))
    assert run.run(1) == ()
    assert run.detector.withheld == set()


class Reporter:
    """One reporting member over the real state machine, with slow and repeated proposals."""

    def __init__(self) -> None:
        self.detector = FailureDetector(RULES, "n1")
        self.state = MapState(a_map(N2))
        self.sent: list[tuple[float, Command]] = []
        self.pending: Command | None = None
        self.count = 0
        self.withheld: frozenset[str] = frozenset()

    def tick(self, now: float, delay: float) -> None:
        for due, command in list(self.sent):
            if due <= now:
                self.sent.remove((due, command))
                self.state = apply(self.state, command)
        if self.pending and outcome_of(self.state, self.pending.id):
            self.pending = None
        is_report = isinstance(self.pending, ReportUnreachable)
        undecided = frozenset({"n2"}) if is_report else NOBODY
        self.detector.tick(now, self.state.map, undecided)
        self.withheld = self.detector.withheld
        self.detector.record_shard_report(ShardTurn(now, self.withheld))
        for proposal in self.detector.proposals:
            if self.pending is None:
                self.count += 1
                self.pending = replace(proposal.command, id=f"c{self.count}")
                self.sent += [(now + delay, self.pending), (now + 2 * delay, self.pending)]


@settings(max_examples=150)
@given(
    st.lists(
        st.tuples(
            st.booleans(),  # n2 pings in this step
            st.sampled_from([0.02, 0.05, 0.1, 0.25, 0.9]),  # length of the step: our clock's ticks
            st.floats(0.0, 1.5),  # until a proposal is applied
            st.floats(0.0, 0.1),  # network delay of the ping
        ),
        max_size=60,
    ),
    st.floats(-5000.0, 5000.0),
)
def test_when_a_member_becomes_down_its_lease_has_run_out(
    steps: list[tuple[bool, float, float, float]], offset: float
) -> None:
    """n2 has a different clock (``offset``), and only its own pings and their answers count for its
    lease. n1 decides alone here, as the smallest possible majority."""
    n1, now, lease_until = Reporter(), 1000.0, float("-inf")
    n1.tick(now, 0.0)
    for pings, step, delay, lag in steps:
        sent_at = now + offset
        now += step
        if pings:
            n1.detector.ping_received(ping("n2", "n2#1", now, False))
            if "n2" not in n1.withheld and lag <= step:
                lease_until = max(lease_until, sent_at + RULES.lease_s)
        n1.tick(now, delay)
        member = n1.state.map.member("n2")
        assert member is not None
        if member.state is NodeState.DOWN:
            assert now + offset > lease_until, "two owners"
            break
    assert all(o.code is not OutcomeCode.UNKNOWN for o in n1.state.outcomes)


def test_a_late_tick_withholds_first_and_reports_only_at_the_next() -> None:
    run = Run(a_map(N2))
    run.run(0.4)
    run.now += 0.25  # late, but no stall
    assert run.tick() == ()
    assert run.detector.withheld == {"n2"}
    assert len(run.run(0.05)) == 1


def test_a_report_waits_until_the_shard_confirms_that_it_withholds() -> None:
    run = Run(a_map(N2))
    run.run(0.4)
    for _ in range(20):
        run.now += 0.05
        run.detector.tick(run.now, run.map, NOBODY)
        assert not run.detector.proposals
    assert run.detector.withheld == {"n2"}


def test_a_stall_of_the_shard_restarts_the_timers() -> None:
    run = Run(a_map(N2))
    run.run(0.3)
    for _ in range(10):  # the shard is stuck, the control worker is not
        run.now += 0.05
        run.detector.tick(run.now, run.map, NOBODY)
    assert run.detector.record_shard_report(ShardTurn(run.now, frozenset({"n2"}))) > RULES.stall_s
    assert run.run(0.4) == ()
    assert len(run.run(0.2)) == 1


def test_a_control_worker_that_is_late_again_and_again_raises_its_timeout_multiplier() -> None:
    detector = FailureDetector(RULES, "n1")
    seen = []
    for second in range(5):
        detector.tick(100.0 + second, a_map(N2), NOBODY)
        seen.append(detector.timeout_multiplier)
    assert seen[:2] == [1.0, 1.0]
    assert seen[-1] * RULES.down_after_s > 2.0
