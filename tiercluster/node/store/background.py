"""Throttles a node's background work, such as copying, so that clients come first.

Work is done in small batches. Each is followed by a pause that grows with the load from clients.

    no requests          large batches, one after the other
    a trickle of them    batches of few bytes but many entries, with short pauses
    clients wait         small batches, with pauses that leave the work MIN_SHARE of the time

As in Ceph's mClock, the cost of a batch follows from its bytes and entries, and a small share is
reserved. As with Garage's tranquility, a worker pauses after each batch, in proportion to that
cost. Each kind of work has a `Throttle`, and the throttles that are in use get equal shares
(docs/design/replication.md#the-background-budget):

    if throttle.allows(now):
        ...  # do as much as `throttle.batch_limits(now)` says
        throttle.spend(estimate_work_s(size_bytes, entries), now)

A pure core. Times are monotonic seconds.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from tiercluster.node.common.rates import RecentRate
from tiercluster.node.store.entries.block_reads import BYTES_PER_TURN, ENTRIES_PER_TURN
from tiercluster.node.store.progress import Progress
from tiercluster.tiermap import TierMap

# What a node gets through when it does nothing else.
BYTES_PER_S = 64 * 2**20
PART_BYTES_PER_S = 256 * 2**20  # these do not pass through the shard
ENTRIES_PER_S = 8000
CHECKS_PER_S = 40_000  # entries or parts that are looked up or moved, only in memory

MIN_SHARE = 0.05
REQUEST_S = 0.0007  # the round trip of a small request that is answered at once
MAX_DELAY_S = 0.02  # the most that a late answer counts; a longer wait is probably for a lock
BURST_S = 0.01  # requests that come together count as if spread over so much time before
BUSY_LOAD = 0.3  # leaves only MIN_SHARE; one client that always waits for one of three nodes
LOAD_S = 1.0  # over which the load, the share of the time that clients wait, is averaged
LONG_LOAD_WINDOW_S = 8.0  # the same when it falls: a client that is held up has not gone away
QUIET_S = 2.0  # after the last request; then the node is idle
SMALL_STEP_ENTRIES = 24
SMALL_STEP_BYTES = 256 * 2**10
MAX_CATCH_UP_S = 0.02  # how far a throttle may catch up, because a pause ends only at a tick
MAX_REST_S = 10.0
COPY_RATE_WINDOW_S = 5.0  # over which the rate of copying is averaged


def estimate_work_s(
    size_bytes: int = 0, entries: int = 0, part_bytes: int = 0, checks: int = 0
) -> float:
    """Estimate the seconds that a batch of background work takes.

    Args:
        size_bytes: The bytes of entries that it moves.
        entries: The number of entries that it processes.
        part_bytes: The bytes of large values' parts that it moves.
        checks: The number of lookups that it makes.
    """
    moving_s = size_bytes / BYTES_PER_S + part_bytes / PART_BYTES_PER_S
    return moving_s + entries / ENTRIES_PER_S + checks / CHECKS_PER_S


class BatchLimits(NamedTuple):
    """The limits for one batch of background work, which ends when it reaches either of them."""

    entries: int
    size_bytes: int


def batch_limits_of(*, is_small: bool) -> BatchLimits:
    """Return the limits for one batch of background work. Small batches delay clients less."""
    if is_small:
        return BatchLimits(
            min(SMALL_STEP_ENTRIES, ENTRIES_PER_TURN), min(SMALL_STEP_BYTES, BYTES_PER_TURN)
        )
    return BatchLimits(ENTRIES_PER_TURN, BYTES_PER_TURN)


class BackgroundBudget:
    """Throttles a node's background work according to the measured load from clients.

    Attributes:
        waits_until: The time until which the requests counted so far are assumed to keep clients
            waiting.
        copied: The recent rate, in bytes per second, at which this node sends or fetches copies.
        progress: Measures the progress of copying, for which a stopping node may be waiting.
    """

    def __init__(self) -> None:
        self.clients_busy_until = -inf
        self.copied = RecentRate(COPY_RATE_WINDOW_S)
        self.progress = Progress()
        self._load = RecentRate(LOAD_S)
        self._lasting_load = RecentRate(LONG_LOAD_WINDOW_S)
        self._throttles: list[Throttle] = []
        self._is_stop_waiting = False

    def throttle(self) -> Throttle:
        """Create and register a rate limiter for one kind of background work."""
        self._throttles.append(Throttle(self))
        return self._throttles[-1]

    def use_map(self, tier_map: TierMap) -> None:
        """Lift the throttle if the new tier map shows that a node or the cluster is stopping.

        Data that is not copied by the deadline of that shutdown would be lost.
        """
        is_handing_over = any(member.stopping for member in tier_map.serving)
        self._is_stop_waiting = is_handing_over or tier_map.is_stopped
        self.progress.use_map(tier_map.version)

    def note_request(self, now: float, work_s: float = 0.0) -> None:
        """Add a request to the measured client load; also a peer's request on a client's behalf."""
        if now >= self.clients_busy_until:
            self._add_wait(REQUEST_S + work_s, now)

    def note_answer(self, asked_at: float, size_bytes: int, now: float) -> None:
        """Add a delayed answer's waiting time and transfer time to the measured client load."""
        self._add_wait(min(now - asked_at, MAX_DELAY_S) + size_bytes / BYTES_PER_S, now)

    def _add_wait(self, wait_s: float, now: float) -> None:
        """Add the time that a client has waited to the measured load."""
        wait_s = min(wait_s, LOAD_S)
        self._load.add(wait_s, now)
        self._lasting_load.add(wait_s, now)
        self.clients_busy_until = min(
            max(self.clients_busy_until, now - BURST_S) + wait_s, now + LOAD_S
        )

    def has_clients(self, now: float) -> bool:
        """Return whether a client has made a request in the last QUIET_S."""
        return now < self.clients_busy_until + QUIET_S

    def share(self, now: float) -> float:
        """Return the share of the time that background work may take, from MIN_SHARE to 1."""
        if self._is_stop_waiting or not self.has_clients(now):
            return 1.0

        # The pauses grow with the square of the load, so the share hardly changes near BUSY_LOAD.
        # A share that fell linearly would cause a feedback loop:
        # 1. Background work slows a client down, so the client sends fewer requests.
        # 2. The measured load falls, which raises the share.
        # 3. More background work slows the client down further.
        load = max(self._load.at(now), self._lasting_load.at(now))
        relative_load = min(load / BUSY_LOAD, 1.0)
        max_pause_ratio = 1 / MIN_SHARE - 1  # seconds of pause for each second of work
        pause_ratio = max_pause_ratio * relative_load**2
        return 1 / (1 + pause_ratio)

    def pause_s(self, throttle: Throttle, work_s: float, now: float) -> float:
        """Return how long a kind of background work must pause after working for ``work_s``."""
        other_active_throttles = sum(
            [other.use(now) for other in self._throttles if other is not throttle]
        )
        return work_s * (1 + other_active_throttles) * (1 / self.share(now) - 1)


class Throttle:
    """Paces one kind of background work, within its share of the node's budget.

    Attributes:
        next_batch_at: The monotonic time at which the next batch of work may begin.
    """

    def __init__(self, budget: BackgroundBudget) -> None:
        self._budget = budget
        self._resting = RecentRate(LOAD_S)
        self.next_batch_at = -inf

    def use(self, now: float) -> float:
        """Return how much of its time allowance this kind of work has used lately, from 0 to 1."""
        if now > self.next_batch_at + LOAD_S:
            return 0.0
        return 1.0 if now < self.next_batch_at else min(self._resting.at(now), 1.0)

    def allows(self, now: float) -> bool:
        """Return whether the pause is over, so that the next batch of background work may begin."""
        return now >= self.next_batch_at

    def batch_limits(self, now: float) -> BatchLimits:
        """Return the limits for the next batch of work; they are lower if clients are active."""
        if not self._budget.has_clients(now):
            return batch_limits_of(is_small=False)

        # Each batch waits for a disk, a peer and a tick. With the smallest batches of small values,
        # those waits would use up the share. So the number of entries grows with the share.
        small_step = batch_limits_of(is_small=True)
        entries = round(small_step.entries * self._budget.share(now) / MIN_SHARE)
        return small_step._replace(entries=min(entries, ENTRIES_PER_TURN))

    def pause_s(self, work_s: float, now: float) -> float:
        """Return the seconds to pause after ``work_s`` seconds of work, at the current load."""
        return self._budget.pause_s(self, work_s, now)

    def spend(self, work_s: float, now: float) -> float:
        """Charge a batch of work, and return the time at which the next may begin.

        Several workers of one throttle take turns if each waits for that time, instead of `allows`.
        """
        pause_s = self.pause_s(work_s, now)
        self._resting.add(pause_s, now)
        self.next_batch_at = min(
            max(self.next_batch_at, now - MAX_CATCH_UP_S) + pause_s, now + MAX_REST_S
        )
        return self.next_batch_at

    def spend_for_peer(self, work_s: float, now: float) -> int:
        """Charge work done for a peer, and return the milliseconds that the peer should pause.

        The result is 0 only if this node is idle, so that the peer may also take large steps.
        """
        rest_ms = round(1000 * (self.spend(work_s, now) - now))
        return max(rest_ms, 1) if self._budget.has_clients(now) else 0


def end_of_pause(rest_ms: int, now: float) -> float:
    """Return the time at which a pause requested by a peer (`Throttle.spend_for_peer`) ends."""
    return now + min((rest_ms - 1) / 1000, MAX_REST_S)
