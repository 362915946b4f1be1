"""Decides whether this node's disk is so slow that the cluster is better off without it. Pure.

    real work lags --> speed tests --one passes, and the work no longer lags--> nothing happens
                         |
                         '--all fail for SUSTAIN_S, and two peers are much faster--> taken out
    taken out --> speed tests --one passes--> the usual probes bring the disk back, with its data

Real work raises the suspicion (`failover/disk_speed.py`), but cannot settle it. Clients soon avoid
a slow disk, which then has no work to be judged by, and its peers may be idle too. So a suspected
disk is given a *speed test* about once a second, and a few peers are asked to run the same test.
The test fails if the disk is both slow and SLOWER_THAN_PEERS times slower than those peers.
Writing and reading are compared separately, because a disk may be slow in only one of them.

A slow disk is better than none. If the cluster cannot do without it, it is only reported, and is
spared the tests.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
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
from tiercluster.node.store.entries.cold_queue import TRANSFER_S, ColdQueue, ColdResult
from tiercluster.tiermap import (
    AdminState,
    Member,
    Tier,
    TierRef,
    has_working_disk,
    refusal_of_slow,
)

SUSTAIN_S = 8.0  # for how long a disk must be slow, without a break
SLOWER_THAN_PEERS = 5.0  # times their median
MIN_PEERS = 2  # with a single peer, nobody can tell which of the two is unusual
MAX_PEERS = 4
MIN_FAILED_TESTS = 2  # because a single stall can make one test take as long as it likes

# A disk may stay slow for days, so the pause between two tests grows with their number.
MIN_PAUSE_S = 1.0
MAX_PAUSE_S = 30.0
PAUSE_PER_TEST_S = 0.1
RETEST_S = 5.0  # a peer's query starts a new test if the last one is older than this
REMEMBERED_RESULTS = 3
RESULT_LIFETIME_S = REMEMBERED_RESULTS * MAX_PAUSE_S


@dataclass(frozen=True, slots=True)
class _TestResult:
    """The outcome of a speed test. ``slowness`` is None after an error, such as a full disk."""

    slowness: Slowness | None
    ended_at: float


@dataclass(slots=True)
class _Suspicion:
    """What has been found out since the disk came under suspicion.

    Attributes:
        tests: The number of speed tests that have ended.
        slow_tests: How many of the latest tests were slow, in a row.
        slow_since: When the suspicion began, or when a test was last fast enough.
        peers: The slowness that each peer has last reported.
    """

    slow_since: float
    next_test_at: float
    tests: int = 0
    slow_tests: int = 0
    peers: dict[str, Slowness] = field(default_factory=dict)

    @property
    def peers_slowness(self) -> Slowness | None:
        """The median of the peers, or None if too few have answered."""
        if len(self.peers) < MIN_PEERS:
            return None
        return _combine(list(self.peers.values()), median)

    def is_confirmed(self, now: float) -> bool:
        return self.slow_tests >= MIN_FAILED_TESTS and now >= self.slow_since + SUSTAIN_S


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
        self._suspicion: _Suspicion | None = None
        self._results = deque[_TestResult](maxlen=REMEMBERED_RESULTS)  # the latest last
        self._is_testing = False
        self._is_peer_waiting = False

    # --- events ---------------------------------------------------------------------------------

    def record(self, timing: DiskTiming, now: float) -> None:
        """Record that the disk has kept real work waiting."""
        self._speed.record(timing, now)

    def answer_peer(self, now: float) -> SlownessReply:
        """Return this disk's slowness. If the last test is old, run another for the next query.

        The answer is the best of the recent results. A brief stall can only make a test slower, and
        must not make the peer's slow disk look normal.
        """
        if not self._results or now > self._results[-1].ended_at + RETEST_S:
            self._is_peer_waiting = True
        recent = [
            result.slowness
            for result in self._results
            if result.slowness is not None and now <= result.ended_at + RESULT_LIFETIME_S
        ]
        return SlownessReply(_combine(recent, min) if recent else None)

    def tick(self, now: float) -> None:
        if not self._speed.is_lagging(now):
            self._lagging_since = None
        elif self._lagging_since is None:
            self._lagging_since = now

        if not self._is_suspected():
            self._suspicion = None
        elif self._suspicion is None:
            self._suspicion = _Suspicion(slow_since=now, next_test_at=now)

        is_due = self._suspicion is not None and now >= self._suspicion.next_test_at
        if (is_due or self._is_peer_waiting) and not self._is_testing:
            self._start_test(now)

    # --- the verdict ----------------------------------------------------------------------------

    def waiting_share(self, now: float) -> float:
        """Return the share of the last few seconds in which the disk has kept work waiting."""
        return self._speed.waiting_share(now)

    @property
    def must_stay_out(self) -> bool:
        """Whether a disk that is out of service has yet to pass a speed test."""
        return self._suspicion is not None and not self._has_passed(self._suspicion)

    def report(self, now: float) -> SlowDiskReport | None:
        """Return a report if the disk is in service and has been slow for SUSTAIN_S."""
        me = self._view.me
        if me is None or not me.tier(Tier.COLD).is_readable:
            return None

        suspicion = self._suspicion
        if suspicion is None or not suspicion.is_confirmed(now):
            has_lagged = self._lagging_since is not None and now >= self._lagging_since + SUSTAIN_S
            if not has_lagged:
                return None
            return SlowDiskReport(stays_because=self._refusal(me) or "no speed test confirms it")

        stays_because: str | None
        if suspicion.peers_slowness is None:
            stays_because = f"fewer than {MIN_PEERS} other nodes have reported their disks' speed"
        elif self._has_passed(suspicion):
            stays_because = "the disks of other nodes are not much faster"
        else:
            stays_because = self._refusal(me)
        return SlowDiskReport(
            stays_because=stays_because,
            slowness=self._results[-1].slowness,
            peers_slowness=suspicion.peers_slowness,
        )

    def _is_suspected(self) -> bool:
        """Return whether the disk needs speed tests, to decide if it should be out of service."""
        me = self._view.me
        if me is None:
            return False
        is_unresolved = self._suspicion is not None and not self._has_passed(self._suspicion)
        has_cause = is_unresolved or self._lagging_since is not None or me.tier(Tier.COLD).is_slow
        return has_cause and self._refusal(me) is None

    def _has_passed(self, suspicion: _Suspicion) -> bool:
        """Return whether the latest speed test speaks against the suspicion."""
        if suspicion.tests == 0:
            return False
        slowness = self._results[-1].slowness
        if slowness is None:
            return True  # errors are left to the circuit breaker and the probes
        if suspicion.peers_slowness is None:
            return not _is_slow(slowness)
        return not _is_far_slower(slowness, suspicion.peers_slowness)

    def _refusal(self, me: Member) -> str | None:
        """Return why slowness cannot keep the disk out of service, or None if it can."""
        record = me.tier(Tier.COLD)
        if not self._settings.eject:
            return "slowness.eject is off"
        if record.admin is not AdminState.IN:
            return "it is being drained"
        if self._view.map.relies_on_disk(me.id):
            return "it may have the only copies of some values"
        if not record.is_usable:
            # The map's stricter rule is only for taking a disk out. The members that then take
            # over its copies backfill, and that must not bring it back.
            return None
        return refusal_of_slow(self._view.map, TierRef(me.id, Tier.COLD)) or None

    # --- speed tests ----------------------------------------------------------------------------

    def _start_test(self, now: float) -> None:
        self._is_testing = True
        self._is_peer_waiting = False
        self._queue.transfer(ColdSpeedTest(request_id=0), self._test_ended, now, TRANSFER_S)

    def _test_ended(self, outcome: ColdResult, now: float) -> None:
        self._is_testing = False
        if isinstance(outcome, Failure) and outcome.kind is FailureKind.TIMEOUT:
            return  # the disk hangs, so the next test decides

        slowness = None
        if isinstance(outcome, ColdSpeedTested):
            slowness = Slowness(slowness_of(outcome.writing), slowness_of(outcome.reading))
        self._results.append(_TestResult(slowness, ended_at=now))
        suspicion = self._suspicion
        if suspicion is None:
            return

        suspicion.tests += 1
        pause_s = min(max(suspicion.tests * PAUSE_PER_TEST_S, MIN_PAUSE_S), MAX_PAUSE_S)
        suspicion.next_test_at = now + pause_s

        if slowness is not None and _is_slow(slowness):
            suspicion.slow_tests += 1
            self._ask_peers(suspicion, now)
        else:
            suspicion.slow_tests = 0
            suspicion.slow_since = now

    def _ask_peers(self, suspicion: _Suspicion, now: float) -> None:
        """Ask a few members with working disks for their slowness, and forget all others."""
        me = self._view.me
        if me is None:
            return
        others = [m for m in self._view.map.up if m.id != me.id and has_working_disk(m)]
        others.sort(key=lambda member: member.machine == me.machine)  # these may share our disk
        asked = [member.id for member in others[:MAX_PEERS]]

        for node in suspicion.peers.keys() - asked:
            del suspicion.peers[node]
        for node in asked:
            finish = partial(_note_reply, suspicion, node)
            self._peers.send(node, Kind.PEER_SLOWNESS, SlownessQuery(), b"", finish, now)


def _is_slow(slowness: Slowness) -> bool:
    return max(slowness.writing, slowness.reading) > MAX_SLOWNESS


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


def _note_reply(suspicion: _Suspicion, node: str, reply: Reply | None, now: float) -> None:
    """Record a peer's slowness. A peer that does not answer in time keeps its earlier figure."""
    if reply is None or not isinstance(reply.fields, SlownessReply):
        return
    if reply.fields.slowness is not None:
        suspicion.peers[node] = reply.fields.slowness
