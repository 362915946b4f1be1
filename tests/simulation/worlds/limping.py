"""Disks that are slow but make no errors, while clients keep the cluster at work.

    one disk limps --it keeps work waiting--> taken out --it heals--> back, with its data

That is the case "one". In the other cases of `Plan.limping`, every disk must stay in service. The
detection of slow disks runs with the product's own constants, so these worlds last about 30 s.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

from tests.simulation.checkers.promises import Violation
from tests.simulation.models.loop import Loop
from tests.simulation.models.node_model import SimNode
from tests.simulation.models.timing_model import Limp
from tiercluster.node.store.slow_disk import MIN_SLOW_PERIOD_S
from tiercluster.tiermap import Tier, TierRecord, TierRef

if TYPE_CHECKING:
    from .world import ClusterWorld

AVOIDED = "a limping disk is avoided"
STAYS_OUT = "a limping disk stays out"
RETURNS = "a slow disk returns with its data"
NEEDED = "a slow disk is better than none"

LOOK_S = 0.1
FILL_S = 2.0
WINDOW_S = 3  # a disk does harm once it has kept work waiting for HARMFUL_SHARE of this time
HARMFUL_SHARE = 0.5
AVOIDED_S = MIN_SLOW_PERIOD_S + 7.0  # from then until it is out of service
WATCHED_S = MIN_SLOW_PERIOD_S + 8.0  # for which a disk is watched that need not leave, or must not
OUT_S = (2.0, 10.0)  # for how long a disk goes on limping after it was taken out
BACK_S = 8.0  # the pause between two speed tests, the longest hold-down, and the stable time
QUEUE_S = (0.3, 1.5)  # of another program's work at a busy disk

# A disk at 4 % or 10 % of its speed does no harm to small values.
SLOW_SYNCS = (Limp(sync_s=0.3), Limp(sync_s=1.5))
LIMPS_FOR_SMALL_VALUES = (Limp(speed=0.001), Limp(speed=0.003), Limp(speed=0.01), *SLOW_SYNCS)
LIMPS_FOR_LARGE_VALUES = (*(Limp(speed) for speed in (0.001, 0.01, 0.04, 0.1)), *SLOW_SYNCS)
# Below this speed, the pieces of large values make such a long queue that the disk counts as hung.
LEAST_SPEED_FOR_PIECES = 0.04
# From this speed on, a disk that moves large values may pass for a busy one, even if its syncs are
# slow. It does about as much work as the slowest acceptable disk (`failover/disk_speed.py`).
TOLERATED_SPEED = 0.1


class LimpingDisks:
    """`run` raises Violation, or returns when no disk limps any more."""

    def __init__(self, world: ClusterWorld) -> None:
        self._world = world
        self._loop = world.loop
        self._random = Random(f"limping disks {world.plan.seed}")

    def run(self) -> None:
        nodes = self._world.nodes
        node = self._random.choice(nodes)
        self._loop.run(self._loop.now + FILL_S)

        match self._world.plan.limping:
            case "one":
                self._leave_and_return(node)
            case "all":
                self._stay_in_service(nodes)
            case "needed":
                self._stay_in_service([node])
            case "busy":
                # The check "a healthy tier stays up" applies, because this is not a fault.
                until = self._loop.now + WATCHED_S
                keep_busy(self._loop, node, self._random.uniform(*QUEUE_S), until)
                self._loop.run(until)
            case unknown:
                raise ValueError(f"no such case: {unknown}")

    def _leave_and_return(self, node: SimNode) -> None:
        generation = self._record(node).generation
        limp = self._random.choice(self._limps())
        self._start_limping([node], limp)

        may_stay = self._world.plan.has_large_values and limp.speed >= TOLERATED_SPEED
        if may_stay:
            must_be_out = self._wait_until(lambda: not self._record(node).is_usable, WATCHED_S)
        else:
            must_be_out = self._wait_until_harmful(node)

        if must_be_out:
            if not self._wait_until(lambda: not self._record(node).is_usable, AVOIDED_S):
                raise Violation(AVOIDED, f"after {AVOIDED_S} s {self._describe(node)}")
            out_s = self._random.uniform(*OUT_S)
            if self._wait_until(lambda: self._record(node).is_usable, out_s):
                raise Violation(STAYS_OUT, self._describe(node))

        self._loop.note(node.name, "has a disk that has healed")
        node.disk.heal()
        if not self._wait_until(lambda: self._record(node).is_usable, BACK_S):
            raise Violation(RETURNS, f"after {BACK_S} s {self._describe(node)}")
        if self._record(node).generation != generation:
            raise Violation(RETURNS, f"the disk of {node.name} was emptied")

    def _stay_in_service(self, limping: list[SimNode]) -> None:
        limps = self._limps()
        if self._world.plan.has_large_values:
            limps = tuple(limp for limp in limps if limp.speed >= LEAST_SPEED_FOR_PIECES)
        self._start_limping(limping, self._random.choice(limps))

        def find_missing() -> list[SimNode]:
            return [node for node in limping if not self._record(node).is_usable]

        if self._wait_until(lambda: bool(find_missing()), WATCHED_S):
            raise Violation(NEEDED, self._describe(find_missing()[0]))
        for node in limping:
            node.disk.heal()

    def _limps(self) -> tuple[Limp, ...]:
        has_large_values = self._world.plan.has_large_values
        return LIMPS_FOR_LARGE_VALUES if has_large_values else LIMPS_FOR_SMALL_VALUES

    def _start_limping(self, nodes: list[SimNode], limp: Limp) -> None:
        for node in nodes:
            self._loop.note(node.name, f"has a disk that limps: {limp}")
            node.disk.limp = replace(limp)  # each disk has a queue of its own

    def _wait_until_harmful(self, node: SimNode) -> bool:
        """Return True once the disk keeps much work waiting or is out; False after WATCHED_S."""
        until = self._loop.now + WATCHED_S
        totals_s = deque([node.disk.kept_waiting_s], maxlen=round(WINDOW_S / LOOK_S) + 1)
        while self._loop.now < until:
            self._loop.run(self._loop.now + LOOK_S)
            totals_s.append(node.disk.kept_waiting_s)
            is_harmful = totals_s[-1] - totals_s[0] >= HARMFUL_SHARE * WINDOW_S
            if is_harmful or not self._record(node).is_usable:
                return True
        return False

    def _wait_until(self, is_so: Callable[[], bool], longest_s: float) -> bool:
        until = self._loop.now + longest_s
        while not is_so():
            if self._loop.now >= until:
                return False
            self._loop.run(self._loop.now + LOOK_S)
        return True

    def _record(self, node: SimNode) -> TierRecord:
        record = self._world.consensus.state.map.record(TierRef(node.name, Tier.COLD))
        assert record is not None
        return record

    def _describe(self, node: SimNode) -> str:
        record = self._record(node)
        fault = node.disk.limp or "healed"
        return f"{node.name}/cold ({fault}) is {record.state}: {record.reason}"


def keep_busy(loop: Loop, node: SimNode, queue_s: float, until: float) -> None:
    """Keep the queue of a disk ``queue_s`` long, as the writes of another program would."""
    if loop.now < until:
        backlog_s = max(node.disk.free_at - loop.now, 0.0)
        node.disk.enqueue(max(queue_s - backlog_s, 0.0), loop.now)
        loop.after(queue_s / 10, keep_busy, loop, node, queue_s, until)
