"""A cluster that nobody uses, or hardly: a tier that fails is out, and one that heals is back.

    filled --> a tier fails --OUT_S--> out --> restart, drain or nothing --> healed --BACK_S--> UP
                    ^---------------------------------------------------------------------------+

The map is compared with the true state of the tier every LOOK_S.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from tests.simulation.checkers.promises import Violation
from tests.simulation.models.node_model import SimNode
from tiercluster.node.failover.disk_activity import LAST_COPY_FACTOR, MAX_SILENCE_S
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.tiermap import AdminState, Tier, TierRecord, TierRef, TierState

from .plan import IDLE_PROBE_S
from .workload import Operators, Workload

if TYPE_CHECKING:
    from .world import ClusterWorld

OUT = "a failed tier is out"
BACK = "a healed tier is back"
CLOSED = "drained means closed"

LOOK_S = 0.02
FILL_S = 1.5
ROUNDS = 2
OUT_S = IDLE_PROBE_S + 3.0  # three probes that time out, and a decision
BACK_S = 7.0  # a probe that hangs, the longest hold-down, the stable time, and two decisions
MAKES_ROOM_S = 4 * 2.5  # four probes more, each after its hold-down
JOIN_S = DRAIN_S = 12.0
SYNCS_S = (0.0, 0.08, 0.4)  # of a disk that is well

OF_MEMORY = ("eio", "enospc", "corrupt", "hang")
OF_A_DISK = (*OF_MEMORY, "unmounted")
FULL = "filled by another"
TWISTS = ("none", "drain")
TWISTS_OF_A_DISK = (
    *TWISTS,
    "none",
    "none",
    "drain",
    "crash",
    "stop",
    "fails while the node is down",
)


@dataclass(frozen=True, slots=True)
class _Sickness:
    node: SimNode
    tier: Tier
    kind: str

    def __str__(self) -> str:
        return f"{self.node.name}/{self.tier} ({self.kind})"


class IdleCluster:
    """`run` raises Violation, or returns when every tier is in service again."""

    def __init__(self, world: ClusterWorld, operators: Operators) -> None:
        self._world = world
        self._loop = world.loop
        self._operators = operators
        self._random = Random(f"idle {world.plan.seed}")
        self._call_every_s = self._random.choice((math.inf, math.inf, 1.0))
        self._next_call = 0.0

    def run(self) -> None:
        world = self._world
        sync_s = self._random.choice(SYNCS_S)
        for node in world.nodes:
            node.disk.sync_s = sync_s
        self._workload = Workload(self._loop, world.plan, world.clients, world.checkers)
        self._loop.run(self._loop.now + FILL_S)
        self._workload.stop()
        for _ in range(ROUNDS):
            self._round()
            self._world.wait_until_well(BACK_S)

    def _round(self) -> None:
        choice = self._random.choice
        node = choice(self._world.nodes)
        tier = choice((Tier.HOT, Tier.WARM, *[Tier.COLD] * 4))
        of_a_disk = OF_A_DISK if self._world.plan.is_spacious else (*OF_A_DISK, FULL, FULL)
        sick = _Sickness(node, tier, choice(of_a_disk if tier is Tier.COLD else OF_MEMORY))
        twist = choice(TWISTS_OF_A_DISK if tier is Tier.COLD else TWISTS)
        if sick.kind == FULL:  # each of the others empties the tier
            twist = choice((twist, "none", "none"))
        self._loop.note("-", f"{sick} fails; then: {twist}")
        self._sicken(sick)
        if twist == "fails while the node is down":
            self._restart(sick, node.crash)
        out_s = OUT_S + self._verdict_s(sick)
        if not self._until(sick, lambda: not self._is_trusted(sick), out_s):
            raise Violation(OUT, f"after {out_s} s {self._shown(sick)}")
        if twist == "drain":
            self._drain(sick)
        elif twist in ("crash", "stop"):
            self._restart(sick, getattr(node, twist))
        self._stays_out(sick)
        self._comes_back(sick)

    def _verdict_s(self, sick: _Sickness) -> float:
        """Return for how long a node waits before it calls its disk hung."""
        if (sick.tier, sick.kind) != (Tier.COLD, "hang"):
            return 0.0
        has_last_copies = self._world.consensus.state.map.relies_on_disk(sick.node.name)
        return MAX_SILENCE_S * (LAST_COPY_FACTOR if has_last_copies else 1)

    # --- the true state -------------------------------------------------------------------------

    def _sicken(self, sick: _Sickness) -> None:
        disk = sick.node.disk
        if sick.tier is not Tier.COLD:
            self._operators.inject(sick.node.name, sick.tier, sick.kind)
        elif sick.kind == "unmounted":
            disk.is_mounted = False
        elif sick.kind == FULL:
            disk.room_bytes = 0
        else:
            disk.plan = FaultPlan(sick.kind, self._random.choice((300.0, 1500.0)))

    def _comes_back(self, sick: _Sickness) -> None:
        """Heal a tier, and check that it returns to service in time.

        A program that filled the disk stops growing, but keeps what it has taken.
        """
        disk = sick.node.disk
        longest_s = BACK_S
        self._loop.note("-", f"{sick} heals")
        disk.plan = None
        disk.is_mounted = True
        if sick.kind == FULL:
            disk.room_bytes = 0.8 * disk.size_bytes or math.inf
            longest_s = BACK_S + MAKES_ROOM_S
        if self._record(sick).admin is AdminState.OUT:
            self._operators.restore(sick.node.name)
        elif sick.tier is not Tier.COLD:
            self._operators.inject(sick.node.name, sick.tier, "")
        if not self._until(sick, lambda: self._is_trusted(sick), longest_s):
            raise Violation(BACK, f"after {longest_s} s {self._shown(sick)}")
        disk.room_bytes = math.inf

    # --- what else happens ----------------------------------------------------------------------

    def _restart(self, sick: _Sickness, end: Callable[[], None]) -> None:
        node = sick.node
        end()
        if not self._until(sick, lambda: not node.is_up, JOIN_S):
            raise Violation("gets well", f"the node of {sick} does not stop")
        node.start()
        if not self._until(sick, lambda: node.is_stable_process, JOIN_S):
            raise Violation("gets well", f"the node of {sick} does not join")

    def _drain(self, sick: _Sickness) -> None:
        self._operators.drain(sick.node.name, (sick.tier,))
        if not self._until(sick, lambda: self._record(sick).state is TierState.DRAINED, DRAIN_S):
            raise Violation("gets well", f"after a drain {self._shown(sick)}")
        cold = sick.node.cold
        if sick.tier is Tier.COLD and cold is not None and cold.holds_files:
            raise Violation(CLOSED, f"{sick} is DRAINED, and its store is open")

    # --- the map --------------------------------------------------------------------------------

    def _record(self, sick: _Sickness) -> TierRecord:
        record = self._world.consensus.state.map.record(TierRef(sick.node.name, sick.tier))
        assert record is not None
        return record

    def _is_trusted(self, sick: _Sickness) -> bool:
        return self._record(sick).is_usable and not self._record(sick).suspect

    def _stays_out(self, sick: _Sickness) -> None:
        until = self._loop.now + self._random.uniform(0.0, 3.0)
        while self._loop.now < until:
            if self._is_trusted(sick):
                raise Violation(OUT, f"{sick} still fails, and is UP again")
            self._step(sick)

    def _until(self, sick: _Sickness, is_so: Callable[[], bool], longest_s: float) -> bool:
        until = self._loop.now + longest_s
        while not is_so():
            if self._loop.now >= until:
                return False
            self._step(sick)
        return True

    def _shown(self, sick: _Sickness) -> str:
        return f"{sick} is {self._record(sick).state}: {self._record(sick).reason}"

    def _step(self, sick: _Sickness) -> None:
        self._world.checkers.excuses.struck(sick.node.name)
        if self._loop.now >= self._next_call:
            self._next_call = self._loop.now + self._call_every_s
            self._workload.call(self._world.clients[0])
        self._loop.run(self._loop.now + LOOK_S)
