"""The one budget that all background work of a node shares, so that clients come first.

    no requests          large steps, one after the other
    a trickle of them    small steps, with short rests
    clients wait         small steps, and rests that leave background work MIN_SHARE of the time

As in Ceph's mClock, the cost of a step follows from its bytes and entries, and a small share is
reserved. As with Garage's tranquility, a worker rests after each step, in proportion to that cost.
Each kind of work has a `Lane`, and the lanes that are in use get equal shares (decision 0101):

    if lane.allows(now):
        ...  # do as much as `lane.step(now)` says
        lane.spend(work_of(size_bytes, entries), now)

A pure core. Times are monotonic seconds.
"""

from __future__ import annotations

from math import exp, inf
from typing import NamedTuple

from tiercluster.node.store.entries.block_reads import PORTION, PORTION_BYTES
from tiercluster.node.store.progress import Progress
from tiercluster.tiermap import TierMap

# What a node gets through when it does nothing else.
BYTES_PER_S = 64 * 2**20
PART_BYTES_PER_S = 256 * 2**20  # these do not pass through the shard
ENTRIES_PER_S = 8000
CHECKS_PER_S = 40_000  # entries or parts that are looked up or moved, only in memory

MIN_SHARE = 0.05
REQUEST_S = 0.0007  # the round trip of a small request that is answered at once
MAX_DELAY_S = 0.02  # counted of a late answer; a longer wait is likely to be for a lock
BURST_S = 0.01  # requests that come together count as if spread over so much time before
BUSY_LOAD = 0.3  # leaves only MIN_SHARE; one client that always waits for one of three nodes
LOAD_S = 1.0  # over which the load, the share of the time that clients wait, is averaged
LASTING_LOAD_S = 8.0  # the same when it falls: a client that is held up has not gone away
QUIET_S = 2.0  # after the last request; then the node is idle
SMALL_STEP_ENTRIES = 24
SMALL_STEP_BYTES = 256 * 2**10
CREDIT_S = 0.02  # by which a lane may catch up, because a rest ends only at a tick
MAX_REST_S = 10.0
COPIED_S = 5.0  # over which the rate of copying is averaged


def work_of(size_bytes: int = 0, entries: int = 0, part_bytes: int = 0, checks: int = 0) -> float:
    """Return the seconds that a node is taken to need for reading or writing this much."""
    moving_s = size_bytes / BYTES_PER_S + part_bytes / PART_BYTES_PER_S
    return moving_s + entries / ENTRIES_PER_S + checks / CHECKS_PER_S


class Step(NamedTuple):
    """How much to do at once. A step ends with the entry that reaches either limit."""

    entries: int
    size_bytes: int


def step_of(*, is_small: bool) -> Step:
    """Return the size of a step. A request may have to wait for the step that is under way."""
    if is_small:
        return Step(min(SMALL_STEP_ENTRIES, PORTION), min(SMALL_STEP_BYTES, PORTION_BYTES))
    return Step(PORTION, PORTION_BYTES)


class RecentRate:
    """An amount per second, as an exponential average over about ``window_s``."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._rate = 0.0
        self._added_at = -inf

    def add(self, amount: float, now: float) -> None:
        self._rate = self.at(now) + amount / self._window_s
        self._added_at = now

    def at(self, now: float) -> float:
        return self._rate * exp(min(self._added_at - now, 0.0) / self._window_s)


class BackgroundBudget:
    """Measures how much of the time clients wait for this node, and shares out the rest.

    Attributes:
        waits_until: The time up to which a client is already taken to wait.
        copied: The bytes of the copies that this node has sent or fetched.
        progress: How far the work has got for which a handover may wait.
    """

    def __init__(self) -> None:
        self.waits_until = -inf
        self.copied = RecentRate(COPIED_S)
        self.progress = Progress()
        self._load = RecentRate(LOAD_S)
        self._lasting_load = RecentRate(LASTING_LOAD_S)
        self._lanes: list[Lane] = []
        self._is_stop_waiting = False

    def lane(self) -> Lane:
        """Add a lane for one kind of work. It lasts as long as the budget."""
        self._lanes.append(Lane(self))
        return self._lanes[-1]

    def use_map(self, tier_map: TierMap) -> None:
        """Note whether a stop waits for copies. What is not copied by its deadline is lost."""
        is_handing_over = any(member.stopping for member in tier_map.serving)
        self._is_stop_waiting = is_handing_over or tier_map.is_stopped
        self.progress.use_map(tier_map.version)

    def note_request(self, now: float, work_s: float = 0.0) -> None:
        """Count a client's request, or a peer's for which a client waits."""
        if now >= self.waits_until:
            self._add_wait(REQUEST_S + work_s, now)

    def note_answer(self, asked_at: float, size_bytes: int, now: float) -> None:
        """Count the further time that a client has waited: for a disk, a replica and the answer."""
        self._add_wait(min(now - asked_at, MAX_DELAY_S) + size_bytes / BYTES_PER_S, now)

    def _add_wait(self, wait_s: float, now: float) -> None:
        wait_s = min(wait_s, LOAD_S)
        self._load.add(wait_s, now)
        self._lasting_load.add(wait_s, now)
        self.waits_until = min(max(self.waits_until, now - BURST_S) + wait_s, now + LOAD_S)

    def has_clients(self, now: float) -> bool:
        return now < self.waits_until + QUIET_S

    def share(self, now: float) -> float:
        """Return the share of the time that background work may take, from MIN_SHARE to 1."""
        if self._is_stop_waiting or not self.has_clients(now):
            return 1.0
        # Rests grow with the square of the load, so the share is flat near BUSY_LOAD. With a share
        # that fell in a straight line, copies would crowd out a client:
        # 1. They slow the client a little, so it sends fewer requests.
        # 2. The lower load multiplies the share, which slows the client further.
        load = max(self._load.at(now), self._lasting_load.at(now))
        return 1 / (1 + (1 / MIN_SHARE - 1) * min(load / BUSY_LOAD, 1.0) ** 2)

    def rest_s(self, lane: Lane, work_s: float, now: float) -> float:
        """Return how long the lane has to rest for this work."""
        others = sum([other.use(now) for other in self._lanes if other is not lane])
        return work_s * (1 + others) * (1 / self.share(now) - 1)


class Lane:
    """Paces one kind of background work, within its share of the node's budget.

    Attributes:
        due: When the rests for all its steps so far are over.
    """

    def __init__(self, budget: BackgroundBudget) -> None:
        self._budget = budget
        self._resting = RecentRate(LOAD_S)
        self.due = -inf

    def use(self, now: float) -> float:
        """Return how much of its share the lane has used lately, from 0 to 1."""
        if now > self.due + LOAD_S:
            return 0.0
        return 1.0 if now < self.due else min(self._resting.at(now), 1.0)

    def allows(self, now: float) -> bool:
        """Whether the next step may begin."""
        return now >= self.due

    def step(self, now: float) -> Step:
        """Return how much the next step may do."""
        return step_of(is_small=self._budget.has_clients(now))

    def rest_s(self, work_s: float, now: float) -> float:
        """Return the rest that this work would need now."""
        return self._budget.rest_s(self, work_s, now)

    def spend(self, work_s: float, now: float) -> float:
        """Count a step (see `work_of`), and return when its worker may take the next.

        Several workers of one lane take turns if each waits for that time, instead of `allows`.
        """
        rest_s = self.rest_s(work_s, now)
        self._resting.add(rest_s, now)
        self.due = min(max(self.due, now - CREDIT_S) + rest_s, now + MAX_REST_S)
        return self.due

    def spend_for_peer(self, work_s: float, now: float) -> int:
        """Count a step that a peer has caused, and return the milliseconds that it is to rest.

        The result is 0 only if this node is idle, so that the peer may also take large steps.
        """
        rest_ms = round(1000 * (self.spend(work_s, now) - now))
        return max(rest_ms, 1) if self._budget.has_clients(now) else 0


def end_of_rest(rest_ms: int, now: float) -> float:
    """Return when a rest that a peer has asked for (`Lane.spend_for_peer`) is over."""
    return now + min((rest_ms - 1) / 1000, MAX_REST_S)
