"""Decides whether this node's disk is so slow that the cluster is better off without it. Pure.

    real work lags --> investigation --> NORMAL, and the work no longer lags: it ends
                             |
                             '--> FAR_SLOWER, and slow for MIN_SLOW_PERIOD_S: the disk is taken out
    taken out --> the investigation goes on --> NORMAL: probes bring the disk back, with its data

Real work raises the suspicion (`failover/disk_speed.py`), but cannot prove it. Clients soon avoid
a slow disk, which then has no work to be judged by, and its peers may be idle too. So during an
*investigation* the node runs a speed test about once a second, and asks a few peers to run the same
test. Writing and reading are compared separately, because a disk may be slow in only one of them.

A slow disk is better than none. While the cluster cannot do without the disk, there is no
investigation: a disk in service is only reported, and a disk that is out may return.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from statistics import median

from tiercluster.cluster.protocol.messages import (
    Kind,
    Reply,
    Slowness,
    SlownessQuery,
    SlownessReply,
)
from tiercluster.node.common.cold_messages import ColdSpeedTest, ColdSpeedTested, DiskTiming
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import SlowDiskReport
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.failover.disk_speed import MAX_SLOWNESS, DiskSpeed, slowness_of
from tiercluster.node.settings import SlownessSettings
from tiercluster.node.store.entries.cold_queue import SLOW_COMMAND_TIMEOUT_S, ColdQueue, ColdResult
from tiercluster.tiermap import AdminState, Member, Tier, TierRef, has_working_disk, refusal_of_slow

MIN_SLOW_PERIOD_S = 8.0  # for how long a disk must be slow, without a break
MIN_SLOW_TESTS = 2  # because a single stall can make one test take as long as it likes
OVERDUE_S = 2.0  # a test that has not ended after this long counts as a slow one
SLOWER_THAN_PEERS = 5.0  # times their median
MIN_PEERS = 2  # with a single peer, nobody can tell which of the two is unusual
MAX_PEERS = 4
PEER_TIMEOUT_S = 2.0  # no caller waits for their answers, so busy peers get plenty of time

# A disk may stay slow for days, so the pause between two tests grows with their number.
MIN_PAUSE_S = 1.0
MAX_PAUSE_S = 30.0
PAUSE_PER_TEST_S = 0.1

RETEST_S = 5.0  # a peer's query starts a new test if the last one is older than this
REMEMBERED_RESULTS = 3  # disks are compared by the best of these, which ignores a brief stall
RESULT_LIFETIME_S = REMEMBERED_RESULTS * MAX_PAUSE_S


class _Verdict(Enum):
    """What the latest speed tests say about a disk under investigation."""

    UNTESTED = auto()
    NORMAL = auto()  # it is fast enough, or its peers are not much faster
    SLOW = auto()  # but too few peers have answered for a comparison
    FAR_SLOWER = auto()  # than its peers


@dataclass(slots=True)
class _Investigation:
    """What has been found out since the disk came under suspicion.

    Attributes:
        slow_since: When the investigation began, or when a test was last fast enough.
        tests: The number of speed tests that have ended.
        slow_results: The results of the latest tests that were slow, in a row.
        peers: The slowness that each peer has last reported.
    """

    slow_since: float
    next_test_at: float
    tests: int = 0
    slow_results: deque[Slowness] = field(default_factory=lambda: deque(maxlen=REMEMBERED_RESULTS))
    peers: dict[str, Slowness] = field(default_factory=dict)

    @property
    def slow_result(self) -> Slowness | None:
        """The best of the latest results, or None unless the last one was slow."""
        return _combine(list(self.slow_results), min) if self.slow_results else None

    @property
    def peers_slowness(self) -> Slowness | None:
        """The median of the peers, or None if too few have answered."""
        if len(self.peers) < MIN_PEERS:
            return None
        return _combine(list(self.peers.values()), median)

    @property
    def verdict(self) -> _Verdict:
        """What the latest speed tests say about this disk, compared with those of its peers."""
        if self.tests == 0:
            return _Verdict.UNTESTED
        if self.slow_result is None:
            return _Verdict.NORMAL
        if self.peers_slowness is None:
            return _Verdict.SLOW
        if _is_far_slower(self.slow_result, self.peers_slowness):
            return _Verdict.FAR_SLOWER
        return _Verdict.NORMAL

    def has_stayed_slow(self, now: float) -> bool:
        """Return whether all tests have been slow for MIN_SLOW_PERIOD_S, whatever the peers say."""
        # A test may wait behind a long backlog. It need not end to show that the disk is slow.
        is_overdue = now >= self.next_test_at + OVERDUE_S
        slow_tests = len(self.slow_results) + is_overdue
        return slow_tests >= MIN_SLOW_TESTS and now >= self.slow_since + MIN_SLOW_PERIOD_S

    def record_result(self, slowness: Slowness, now: float) -> None:
        """Record the result of a speed test, and schedule the next."""
        if max(slowness.writing, slowness.reading) > MAX_SLOWNESS:
            self.slow_results.append(slowness)
        else:
            self._end_slow_streak(now)
        self._schedule_next_test(now)

    def record_error(self, failure: Failure, now: float) -> None:
        """Record a test that has failed. Errors themselves are left to the circuit breaker."""
        if failure.kind is FailureKind.TIMEOUT:
            return  # the disk hangs, so the next test decides

        # A dying disk is often slow and makes occasional errors, so an error leaves a slow result
        # in force. A full disk is the exception, because it may never have room for another test.
        if failure.kind is FailureKind.NO_SPACE or self.slow_result is None:
            self._end_slow_streak(now)
        self._schedule_next_test(now)

    def record_reply(self, node: str, reply: Reply | None, now: float) -> None:
        """Record a peer's slowness. A peer that has not answered keeps its earlier figure."""
        if reply is None or not isinstance(reply.fields, SlownessReply):
            return
        if reply.fields.slowness is not None:
            self.peers[node] = reply.fields.slowness

    def forget_peers_except(self, nodes: list[str]) -> None:
        self.peers = {node: slowness for node, slowness in self.peers.items() if node in nodes}

    def _end_slow_streak(self, now: float) -> None:
        """End the current run of slow tests."""
        self.slow_results.clear()
        self.slow_since = now

    def _schedule_next_test(self, now: float) -> None:
        """Count a finished test, and set the time of the next. The pauses grow with each test."""
        self.tests += 1
        pause_s = min(max(self.tests * PAUSE_PER_TEST_S, MIN_PAUSE_S), MAX_PAUSE_S)
        self.next_test_at = now + pause_s


@dataclass(frozen=True, slots=True)
class _TestResult:
    """The outcome of a speed test. ``slowness`` is None after an error, such as a full disk."""

    slowness: Slowness | None
    ended_at: float


class SlowDisk(Job):
    """Watches the speed of this node's disk, and compares it with that of its peers.

    Times are monotonic seconds.
    """

    def __init__(
        self, view: MapView, queue: ColdQueue, peers: PeerRequests, settings: SlownessSettings
    ) -> None:
        self._view = view
        self._queue = queue
        self._peers = peers
        self._settings = settings
        self._speed = DiskSpeed()
        self._lagging_since: float | None = None
        self._investigation: _Investigation | None = None
        self._results = deque[_TestResult](maxlen=REMEMBERED_RESULTS)  # the latest last
        self._is_testing = False
        self._is_peer_waiting = False

    # --- events ---------------------------------------------------------------------------------

    def record(self, timing: DiskTiming, now: float) -> None:
        """Record that the disk has kept real work waiting."""
        self._speed.record(timing, now)

    def answer_peer(self, now: float) -> SlownessReply:
        """Tell a peer how slow this disk is, so that the peer can compare it with its own.

        The answer is the best of the recent test results, because a brief stall here must not make
        the peer's slow disk look normal.
        """
        if not self._results or now > self._results[-1].ended_at + RETEST_S:
            self._is_peer_waiting = True  # run a new test, for the peer's next query

        recent = [
            result.slowness
            for result in self._results
            if result.slowness is not None and now <= result.ended_at + RESULT_LIFETIME_S
        ]
        if not recent:
            return SlownessReply(None)
        return SlownessReply(_combine(recent, min))

    def tick(self, now: float) -> None:
        """Start or end an investigation of the disk's speed, and run a test if one is due."""
        if not self._speed.is_lagging(now):
            self._lagging_since = None
        elif self._lagging_since is None:
            self._lagging_since = now

        if not self._needs_investigation():
            self._investigation = None
        elif self._investigation is None:
            self._investigation = _Investigation(slow_since=now, next_test_at=now)

        is_due = self._investigation is not None and now >= self._investigation.next_test_at
        if self._is_testing or not (is_due or self._is_peer_waiting):
            return

        self._is_testing = True
        self._is_peer_waiting = False

        # A disk that was taken out has rested, and must show that it stays fast.
        me = self._view.me
        is_out_as_slow = me is not None and me.tier(Tier.COLD).is_slow
        test = ColdSpeedTest(request_id=0, is_sustained=is_out_as_slow)
        self._queue.transfer(test, self._test_ended, now, SLOW_COMMAND_TIMEOUT_S)

        # Our test may queue behind a long backlog, so the peers run theirs meanwhile.
        if self._investigation is not None:
            self._ask_peers(self._investigation, now)

    # --- findings -------------------------------------------------------------------------------

    def waiting_share(self, now: float) -> float:
        """Return the share of the last few seconds in which the disk has kept work waiting."""
        return self._speed.waiting_share(now)

    @property
    def must_stay_out(self) -> bool:
        """Whether the disk is under investigation, and no speed test has cleared it."""
        investigation = self._investigation
        return investigation is not None and investigation.verdict is not _Verdict.NORMAL

    def report(self, now: float) -> SlowDiskReport | None:
        """Return a report if the disk is in service, and has been slow for MIN_SLOW_PERIOD_S."""
        me = self._view.me
        if me is None or not me.tier(Tier.COLD).is_readable:
            return None

        investigation = self._investigation
        if investigation is not None and investigation.has_stayed_slow(now):
            match investigation.verdict:
                case _Verdict.FAR_SLOWER:
                    reason = self._reason_to_keep_disk(me)
                case _Verdict.SLOW:
                    reason = f"fewer than {MIN_PEERS} other nodes have reported their disks' speed"
                case _:
                    reason = "the disks of other nodes are not much faster"
            return SlowDiskReport(
                stays_because=reason,
                slowness=investigation.slow_result,
                peers_slowness=investigation.peers_slowness,
            )

        if self._lagging_since is not None and now >= self._lagging_since + MIN_SLOW_PERIOD_S:
            reason = self._reason_to_keep_disk(me) or "no speed test has confirmed that it is slow"
            return SlowDiskReport(stays_because=reason)
        return None

    def _needs_investigation(self) -> bool:
        """Return whether the disk is suspected to be slow, and the cluster could do without it."""
        me = self._view.me
        if me is None:
            return False
        is_lagging = self._lagging_since is not None
        is_suspected = is_lagging or self.must_stay_out or me.tier(Tier.COLD).is_slow
        return is_suspected and self._reason_to_keep_disk(me) is None

    def _reason_to_keep_disk(self, me: Member) -> str | None:
        """Return why the disk must be used however slow it is, or None if it need not be."""
        disk_record = me.tier(Tier.COLD)
        if not self._settings.eject:
            return "slowness.eject is off"
        if disk_record.admin is not AdminState.IN:
            return "it is being drained"
        if self._view.map.relies_on_disk(me.id):
            return "it may have the only copies of some values"
        if not disk_record.is_usable:
            # The disk is already out of service. Skip the check below, which could bring the slow
            # disk back merely because a new node is joining, for example.
            return None

        # Ask whether the cluster would refuse to take this disk out of service now.
        return refusal_of_slow(self._view.map, TierRef(me.id, Tier.COLD))

    # --- speed tests ----------------------------------------------------------------------------

    def _test_ended(self, outcome: ColdResult, now: float) -> None:
        """Record the outcome of a speed test. If the disk was slow, ask the peers again."""
        self._is_testing = False
        investigation = self._investigation

        if isinstance(outcome, Failure):
            self._results.append(_TestResult(slowness=None, ended_at=now))
            if investigation is not None:
                investigation.record_error(outcome, now)
            return

        assert isinstance(outcome, ColdSpeedTested)
        slowness = Slowness(slowness_of(outcome.writing), slowness_of(outcome.reading))
        self._results.append(_TestResult(slowness, ended_at=now))
        if investigation is not None:
            investigation.record_result(slowness, now)
            if investigation.slow_result is not None:
                self._ask_peers(investigation, now)

    def _ask_peers(self, investigation: _Investigation, now: float) -> None:
        """Ask a few nodes with working disks for their slowness."""
        me = self._view.me
        if me is None:
            return

        candidates = [
            member
            for member in self._view.map.up
            if member.id != me.id and has_working_disk(member)
        ]
        # Nodes on this machine may share our disk, so they come last.
        candidates.sort(key=lambda member: member.machine == me.machine)
        peer_ids = [member.id for member in candidates[:MAX_PEERS]]

        investigation.forget_peers_except(peer_ids)
        for node in peer_ids:
            on_reply = partial(investigation.record_reply, node)
            self._peers.send(
                node,
                Kind.PEER_SLOWNESS,
                SlownessQuery(),
                b"",
                on_reply,
                now,
                min_timeout_s=PEER_TIMEOUT_S,
            )


def _is_far_slower(ours: Slowness, theirs: Slowness) -> bool:
    """Return whether our disk is slow in some direction in which theirs are much faster."""
    writing_limit = max(MAX_SLOWNESS, SLOWER_THAN_PEERS * theirs.writing)
    reading_limit = max(MAX_SLOWNESS, SLOWER_THAN_PEERS * theirs.reading)
    return ours.writing > writing_limit or ours.reading > reading_limit


def _combine(results: list[Slowness], choose: Callable[[list[float]], float]) -> Slowness:
    """Combine several results into one, by applying ``choose`` to each direction."""
    return Slowness(
        writing=choose([result.writing for result in results]),
        reading=choose([result.reading for result in results]),
    )
