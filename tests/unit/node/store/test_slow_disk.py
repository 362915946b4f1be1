"""When a node calls its disk slow, wants it out of service, and lets it return."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiercluster.cluster.protocol.messages import Kind, Reply, Slowness, SlownessReply, Status
from tiercluster.node.common.cold_messages import ColdSpeedTest, ColdSpeedTested, DiskTiming
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import SlowDiskReport
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.failover.disk_speed import SLOWEST_BYTES_PER_S, DiskSpeed, slowness_of
from tiercluster.node.settings import SlownessSettings
from tiercluster.node.store.entries.cold_queue import TIMED_OUT, ColdQueue, ColdResult, Finish
from tiercluster.node.store.slow_disk import MAX_PAUSE_S, MIN_SLOW_PERIOD_S, RETEST_S, SlowDisk
from tiercluster.tiermap import AdminState, Health, MapState, Member, ReasonCode, Tier, TierMap

STEP_S = 0.25
FAST = Slowness(writing=0.1, reading=0.1)
LIMPING = Slowness(writing=3.0, reading=3.0)

# One second of real work, all of which was spent waiting.
LARGE_READS_AT_4_PERCENT = DiskTiming(1.0, operations=20, moved_bytes=5_000_000)
ONE_SLOW_SYNC = DiskTiming(1.0, operations=3, moved_bytes=12_000)
SATURATED_CLOUD_VOLUME = DiskTiming(1.0, operations=125, moved_bytes=125_000_000)
SEEKING_HARD_DISK = DiskTiming(1.0, operations=80, moved_bytes=2_000_000)


class Node:
    """The `SlowDisk` of n1, with a disk and peers whose speed the test chooses.

    Attributes:
        slowness: What the speed tests of n1 find, or how they fail.
        peers_slowness: What each peer answers; None if it does not.
    """

    def __init__(self, nodes: int = 3, *, replicas: int = 2, eject: bool = True) -> None:
        self.now = 0.0
        self.slowness: Slowness | Failure = LIMPING
        self.peers_slowness: Slowness | None = FAST
        self.ends_tests = True
        self.tests = 0
        self.sustained_tests = 0
        self._answers: list[Callable[[], None]] = []

        members = tuple(Member(f"n{number}", f"a:{number}") for number in range(1, nodes + 1))
        self._view = MapView("n1", "process")
        tier_map = TierMap("cluster", 1, 1, members, "", replicas=replicas)
        self._view.advance(MapState(tier_map), self.now)
        self.disk = SlowDisk(
            self._view, cast(ColdQueue, self), cast(PeerRequests, self), SlownessSettings(eject)
        )

    def run(self, seconds: float, work: DiskTiming | None = None) -> None:
        """Let time pass, in which the disk reports this real work once a second."""
        for step in range(round(seconds / STEP_S)):
            if work is not None and (step * STEP_S).is_integer():
                self.disk.record(work, self.now)
            self.disk.tick(self.now)
            self.now += STEP_S
            while self._answers:
                self._answers.pop(0)()

    @property
    def report(self) -> SlowDiskReport | None:
        return self.disk.report(self.now)

    @property
    def wants_out(self) -> bool:
        return self.report is not None and self.report.stays_because is None

    def change_member(self, node: str, **changes: Any) -> None:
        before = self._view.map
        members = tuple(replace(m, **changes) if m.id == node else m for m in before.members)
        self._view.advance(MapState(replace(before, members=members)), self.now)

    def change_disk(self, node: str, **changes: Any) -> None:
        hot, warm, cold = self._view.members[node].tiers
        assert cold.tier is Tier.COLD
        self.change_member(node, tiers=(hot, warm, replace(cold, **changes)))

    def take_out(self) -> None:
        self.change_disk("n1", health=Health.DOWN, reason_code=ReasonCode.SLOW)

    # --- in place of the cold queue and of the requests to peers ----------------------------------

    def transfer(self, order: ColdSpeedTest, finish: Finish, now: float, patience_s: float) -> None:
        self.tests += 1
        self.sustained_tests += order.is_sustained
        if self.ends_tests:
            self._answers.append(lambda: finish(self._outcome_of_test(), self.now))

    def _outcome_of_test(self) -> ColdResult:
        if isinstance(self.slowness, Failure):
            return self.slowness
        writing = DiskTiming(self.slowness.writing, 1, SLOWEST_BYTES_PER_S)
        reading = DiskTiming(self.slowness.reading, 1, SLOWEST_BYTES_PER_S)
        return ColdSpeedTested(0, writing, reading)

    def send(
        self,
        node: str,
        kind: Kind,
        fields: object,
        body: bytes,
        finish: Callable[[Reply | None, float], None],
        now: float,
        min_timeout_s: float,
    ) -> None:
        reply = None
        if self.peers_slowness is not None:
            reply = Reply(
                kind=kind,
                rid=1,
                status=Status.OK,
                map_version=1,
                clock_ms=0,
                fields=SlownessReply(self.peers_slowness),
            )
        self._answers.append(lambda: finish(reply, self.now))


# --- the measure ----------------------------------------------------------------------------------


@given(st.floats(0.01, 10), st.integers(1, 10**4), st.integers(0, 10**9), st.integers(2, 100))
def test_slowness_does_not_depend_on_the_length_of_the_queue(
    waited_s: float, operations: int, moved_bytes: int, factor: int
) -> None:
    short = DiskTiming(waited_s, operations, moved_bytes)
    long = DiskTiming(factor * waited_s, factor * operations, factor * moved_bytes)
    assert slowness_of(long) == pytest.approx(slowness_of(short))


def test_a_disk_that_seldom_keeps_work_waiting_does_not_lag() -> None:
    speed = DiskSpeed()
    for second in range(60):
        speed.record(DiskTiming(0.1, operations=0, moved_bytes=0), second)
        assert not speed.is_lagging(second)
    assert speed.waiting_share(59.5) == pytest.approx(0.1, rel=0.05)


# --- in service -----------------------------------------------------------------------------------


@pytest.mark.parametrize("work", [LARGE_READS_AT_4_PERCENT, ONE_SLOW_SYNC])
def test_a_disk_that_stays_far_slower_than_its_peers_should_be_taken_out(work: DiskTiming) -> None:
    node = Node()
    node.run(MIN_SLOW_PERIOD_S - STEP_S, work)
    assert node.report is None
    node.run(1.0, work)
    assert node.report == SlowDiskReport(None, slowness=LIMPING, peers_slowness=FAST)


@pytest.mark.parametrize(
    ("slowness", "peers_slowness"),
    [(Slowness(3.0, 2.0), Slowness(3.0, 0.1)), (Slowness(2.0, 3.0), Slowness(0.1, 3.0))],
    ids=["reading", "writing"],
)
def test_it_is_enough_to_be_far_slower_in_one_direction(
    slowness: Slowness, peers_slowness: Slowness
) -> None:
    node = Node()
    node.slowness = slowness
    node.peers_slowness = peers_slowness
    node.run(MIN_SLOW_PERIOD_S + 1, ONE_SLOW_SYNC)
    assert node.wants_out


def test_a_slow_disk_is_found_although_clients_avoid_it_after_the_first_second() -> None:
    node = Node()
    node.run(1.0, LARGE_READS_AT_4_PERCENT)
    node.run(MIN_SLOW_PERIOD_S)
    assert node.wants_out


@pytest.mark.parametrize("work", [SATURATED_CLOUD_VOLUME, SEEKING_HARD_DISK, None])
def test_a_busy_or_idle_disk_is_neither_tested_nor_reported(work: DiskTiming | None) -> None:
    node = Node()
    node.run(60.0, work)
    assert (node.report, node.tests) == (None, 0)


def test_a_stall_that_passes_ends_the_suspicion_and_the_tests() -> None:
    node = Node()
    node.run(3.0, ONE_SLOW_SYNC)
    node.slowness = FAST
    for _ in range(20):
        node.run(1.0)
        assert not node.wants_out
    tests = node.tests
    node.run(60.0)
    assert (node.report, node.tests) == (None, tests)


@pytest.mark.parametrize(("first_result", "wants_out"), [(LIMPING, True), (FAST, False)])
def test_a_test_that_waits_behind_a_backlog_confirms_a_slow_result(
    first_result: Slowness, wants_out: bool
) -> None:
    node = Node()
    node.slowness = first_result
    node.run(2 * STEP_S, ONE_SLOW_SYNC)
    assert node.tests == 1

    node.ends_tests = False
    node.run(MIN_SLOW_PERIOD_S + 1, ONE_SLOW_SYNC)
    assert node.wants_out is wants_out


def test_one_fast_test_restarts_the_wait() -> None:
    node = Node()
    node.run(MIN_SLOW_PERIOD_S - 2, ONE_SLOW_SYNC)
    node.slowness = FAST
    node.run(1.5, ONE_SLOW_SYNC)
    node.slowness = LIMPING
    node.run(MIN_SLOW_PERIOD_S - 2, ONE_SLOW_SYNC)
    assert not node.wants_out
    node.run(3.0, ONE_SLOW_SYNC)
    assert node.wants_out


@pytest.mark.parametrize(
    ("slowness", "peers_slowness", "reason"),
    [
        (LIMPING, Slowness(0.7, 0.7), "the disks of other nodes are not much faster"),
        (LIMPING, None, "fewer than 2 other nodes have reported their disks' speed"),
        (Slowness(0.9, 0.9), FAST, "no speed test has confirmed that it is slow"),
    ],
)
def test_a_slow_disk_is_only_reported_unless_it_is_proven_to_be_the_exception(
    slowness: Slowness, peers_slowness: Slowness | None, reason: str
) -> None:
    node = Node()
    node.slowness = slowness
    node.peers_slowness = peers_slowness
    node.run(20.0, LARGE_READS_AT_4_PERCENT)
    assert node.report is not None
    assert node.report.stays_because == reason


@pytest.mark.parametrize(
    ("nodes", "replicas", "eject"), [(1, 2, True), (2, 2, True), (3, 1, True), (3, 2, False)]
)
def test_a_disk_that_cannot_be_taken_out_is_reported_and_spared_the_tests(
    nodes: int, replicas: int, eject: bool
) -> None:
    node = Node(nodes, replicas=replicas, eject=eject)
    node.run(20.0, LARGE_READS_AT_4_PERCENT)
    assert node.report is not None
    assert (node.wants_out, node.tests) == (False, 0)
    node.run(10.0)
    assert node.report is None


def test_one_stalled_test_does_not_single_out_a_disk_that_is_as_slow_as_its_peers() -> None:
    node = Node()
    node.peers_slowness = LIMPING
    node.run(MIN_SLOW_PERIOD_S + 1, ONE_SLOW_SYNC)
    node.slowness = Slowness(writing=30.0, reading=30.0)
    tests = node.tests
    while node.tests == tests:
        node.run(STEP_S, ONE_SLOW_SYNC)
    assert not node.wants_out
    node.run(5.0, ONE_SLOW_SYNC)
    assert node.wants_out


def test_the_tests_end_when_all_disks_are_slow_and_the_work_is_done() -> None:
    node = Node()
    node.peers_slowness = LIMPING
    node.run(5.0, LARGE_READS_AT_4_PERCENT)
    node.run(10.0)
    tests = node.tests
    node.run(120.0)
    assert node.tests == tests


# --- out of service -------------------------------------------------------------------------------


def taken_out() -> Node:
    node = Node()
    node.run(10.0, LARGE_READS_AT_4_PERCENT)
    node.take_out()
    node.run(20.0)
    assert node.disk.must_stay_out
    return node


def test_a_slow_disk_stays_out_until_a_test_passes() -> None:
    node = taken_out()
    node.slowness = FAST
    node.run(3.0)
    assert not node.disk.must_stay_out


def test_only_a_disk_that_is_out_gets_sustained_tests() -> None:
    node = Node()
    node.run(10.0, LARGE_READS_AT_4_PERCENT)
    brief_tests = node.tests
    assert node.sustained_tests == 0

    node.take_out()
    node.run(10.0)
    assert node.sustained_tests == node.tests - brief_tests > 0


def test_a_restarted_node_keeps_its_slow_disk_out_until_a_test_passes() -> None:
    node = Node()
    node.take_out()
    node.disk.tick(node.now)
    assert node.disk.must_stay_out
    node.slowness = FAST
    node.run(STEP_S)
    assert not node.disk.must_stay_out


def test_a_slow_disk_returns_once_its_peers_are_as_slow() -> None:
    node = taken_out()
    node.peers_slowness = LIMPING
    node.run(3.0)
    assert not node.disk.must_stay_out


def test_a_slow_disk_stays_out_while_others_backfill_but_not_once_another_fails() -> None:
    node = taken_out()
    node.change_member("n2", backfilling=True)
    node.run(3.0)
    assert node.disk.must_stay_out
    node.change_disk("n2", health=Health.DOWN)
    node.run(STEP_S)
    assert not node.disk.must_stay_out


@pytest.mark.parametrize(
    ("failure", "stays_out"),
    [
        (TIMED_OUT, True),
        (Failure(FailureKind.IO_ERROR, "a bad sector"), True),
        (Failure(FailureKind.NO_SPACE, "full"), False),
    ],
)
def test_a_test_that_fails_does_not_clear_a_slow_disk_unless_that_is_full(
    failure: Failure, stays_out: bool
) -> None:
    node = taken_out()
    node.slowness = failure
    node.run(5.0)
    assert node.disk.must_stay_out is stays_out


def test_a_drained_disk_is_not_tested() -> None:
    node = taken_out()
    node.change_disk("n1", admin=AdminState.OUT)
    tests = node.tests
    node.run(60.0)
    assert node.tests == tests


def test_the_pause_between_tests_grows_up_to_a_limit() -> None:
    node = taken_out()
    node.run(2 * 3600.0)
    tests = node.tests
    node.run(10 * MAX_PAUSE_S)
    assert node.tests - tests in (9, 10)


# --- as a peer ------------------------------------------------------------------------------------


def test_a_node_tests_its_disk_for_its_peers_but_not_for_each_query() -> None:
    node = Node()
    node.slowness = FAST
    assert node.disk.answer_peer(node.now) == SlownessReply(None)
    for _ in range(int(RETEST_S)):
        node.run(1.0)
        assert node.disk.answer_peer(node.now) == SlownessReply(FAST)
    assert node.tests == 1

    node.run(1.0)
    node.disk.answer_peer(node.now)
    node.run(1.0)
    assert node.tests == 2


def test_one_stalled_test_does_not_change_what_a_node_tells_its_peers() -> None:
    node = Node()
    answers = []
    for slowness in FAST, LIMPING, LIMPING, LIMPING:
        node.slowness = slowness
        node.disk.answer_peer(node.now)
        node.run(1.0)
        answers.append(node.disk.answer_peer(node.now).slowness)
        node.run(RETEST_S)
    assert answers == [FAST, FAST, FAST, LIMPING]
