"""A single server whose disk fails, and which is stopped, killed and started meanwhile.

`checkers/durability.py` says which values must outlast that. This module adds that cached calls
alone leave the ledger valid, that changes do so too while the disk is in service, and that the loss
of a costly value is reported.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING

from tests.harness.options import cluster_options
from tests.simulation.checkers import internals
from tests.simulation.checkers.durability import DURABLE_S
from tests.simulation.checkers.excuses import AFTER_S
from tests.simulation.checkers.misses import LOST
from tests.simulation.checkers.promises import UNKNOWN_S, Violation
from tests.simulation.models.scripts import CALL_S, Scripts, Traced
from tiercluster import tiermap
from tiercluster.errors import TierclusterError
from tiercluster.node.store import losses
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.values.keys import Space

from .callers import Callers

if TYPE_CHECKING:
    from .world import ClusterWorld

UNCHANGED = "recomputing is not changing"
IN_SERVICE = "a disk in service keeps its ledger"
NOT_SILENT = "no loss is silent"
OPEN_S = 2.0  # instead of 60, for which a start waits for a disk that has begun to open
LOOK_S = 0.02
WAIT_S = 30.0  # for a stop or a start
COST_S = 60.0
SIZES = (100, 100, 100, 4500)  # of the costly values that nobody changes
PAUSES_S = (0.02, 0.3, 1.5, 3.5)  # the longest after a step
FAULTS = (
    FaultPlan("eio"),
    FaultPlan("eio"),
    FaultPlan("eio", rate=0.5),
    FaultPlan("slow", 4000.0),
    None,  # the disk is not mounted
)


class SingleServer:
    """Takes the steps of the plan's ``outage``, while cached functions are called."""

    def __init__(self, world: ClusterWorld) -> None:
        self._world = world
        self._loop = world.loop
        self._plan = world.plan
        (self._node,) = world.nodes
        self._excuses = world.checkers.excuses
        self._random = Random(f"single server {world.plan.seed}")
        self._scripts = Scripts(world.network)
        options = cluster_options("", None, "cbor", CALL_S, "raise")
        self._api = Api(options, Space(b"costly"), Traced(self._loop))
        self._costly: dict[str, tuple[float, float]] = {}  # when each write began and ended
        self._began_at = 0.0
        self._may_lack_index = False  # the disk has failed in the middle of a start
        self._hangs_until = 0.0  # healing the disk does not end an operation that has begun
        for size in SIZES:
            self._scripts.start(world.clients[0], self._store(size))
        self._callers = Callers(world)

    def run(self) -> None:
        self._pass(DURABLE_S + UNKNOWN_S + 0.1)
        self._began_at = self._loop.now
        self._callers.begin()
        for step in self._plan.outage:
            self._loop.note("-", f"step of the outage: {step}")
            getattr(self, f"_{step}")()
            longest_s = self._random.choice(PAUSES_S) if self._node.is_up else LOOK_S
            self._pass(self._random.uniform(0.0, longest_s))
            self._judge_ledger()
        self._callers.stop()
        self._heal()
        self._pass(max(0.0, self._hangs_until - self._loop.now))

    def finish(self) -> None:
        """Check all values, once the server is well again."""
        self._until(lambda: not self._excuses.may_miss_any(self._loop.now - 0.2), 2 * AFTER_S)
        missing: list[str] = []
        self._scripts.start(self._world.clients[0], self._read_all(missing))
        self._scripts.wait()
        self._callers.finish()
        if self._plan.is_spacious:
            for key in missing:
                self._judge_loss(key)

    def _pass(self, seconds: float) -> None:
        self._loop.run(self._loop.now + seconds)

    def _until(self, is_so: Callable[[], bool], longest_s: float) -> bool:
        until = self._loop.now + longest_s
        while not is_so() and self._loop.now < until:
            self._pass(LOOK_S)
        return is_so()

    # --- the steps --------------------------------------------------------------------------------

    def _fail(self) -> None:
        disk = self._node.disk
        has_index = internals.has_slots(self._node) and not internals.is_loading(self._node)
        self._may_lack_index |= self._node.is_up and not has_index
        disk.plan = self._random.choice(FAULTS)
        disk.is_mounted = disk.plan is not None
        self._loop.note(self._node.name, f"has a disk that is sick: {disk.plan or 'not mounted'}")
        self._excuses.look()

    def _heal(self) -> None:
        self._excuses.look()
        if plan := self._node.disk.plan:
            self._hangs_until = self._loop.now + plan.delay_s
        self._node.disk.heal()
        self._node.disk.is_mounted = True

    def _change(self) -> None:
        self._callers.may_change = True
        self._scripts.start(self._world.clients[0], self._store(SIZES[0]))
        self._pass(1.0)

    def _wait(self) -> None:
        self._pass(2.0)

    def _stop(self) -> None:
        self._node.stop()
        if not self._until(lambda: not self._node.is_up, WAIT_S):
            raise Violation("gets well", "the server does not stop")

    def _crash(self) -> None:
        self._node.crash()

    def _start(self) -> None:
        """Start the server. Mostly, the next step waits until it serves."""
        node = self._node
        if self._random.random() < 0.5:
            node.reboot(self._random.uniform(1.0, 2000.0))
        node.start()
        if self._random.random() < 0.8 and not self._until(lambda: node.is_serving, WAIT_S):
            raise Violation("gets well", "the server does not start")

    # --- the checks -------------------------------------------------------------------------------

    def _store(self, size: int) -> Procedure[None]:
        key = self._random.randbytes(4).hex()
        began = self._loop.now
        with suppress(TierclusterError):
            if (yield from self._api.set(key, self._random.randbytes(size), None, cost=COST_S)):
                self._costly[key] = began, self._loop.now

    def _read_all(self, missing: list[str]) -> Procedure[None]:
        for key in self._costly:
            if (yield from self._api.get(key, None)) is None:
                missing.append(key)

    def _judge_ledger(self) -> None:
        (member,) = self._excuses.map.members
        if not member.ledger_invalid_until:
            return
        if self._excuses.may_lose_any(*min(self._costly.values())):  # it may have been given up
            return

        text = f"the ledger is void up to map {member.ledger_invalid_until}"
        if not self._has_disk_failed():
            raise Violation(IN_SERVICE, text)
        # Without the index, any key may have a row, so withdrawing a claim is a change.
        if not (self._plan.has_users or self._callers.may_change or self._may_lack_index):
            raise Violation(UNCHANGED, text)

    def _has_disk_failed(self) -> bool:
        """Return whether any map so far has shown the disk as out of service, or as failing."""
        states = self._world.consensus.states
        records = [m.tier(tiermap.Tier.COLD) for state in states for m in state.map.members]
        return any(cold.suspect or cold.is_read_only or not cold.is_readable for cold in records)

    def _judge_loss(self, key: str) -> None:
        began, ended = self._costly[key]
        if not self._excuses.may_lose_any(began, ended):
            raise Violation(LOST, f"the costly value {key} of {ended:.4f} is absent")
        # After a crash, nobody can know of a value that only memory had.
        is_known = ended < self._began_at or "crash" not in self._plan.outage
        if is_known and not self._until(self._is_loss_reported, 2 * losses.PAUSE_S):
            raise Violation(NOT_SILENT, f"the costly value {key} of {ended:.4f} is absent")

    def _is_loss_reported(self) -> bool:
        return any(event.to_state == tiermap.LOST for event in self._world.consensus.state.events)
