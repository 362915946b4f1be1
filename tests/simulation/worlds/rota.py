"""Operators who work by the book: one thing at a time, each when `status --wait` is content."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random

from tests.simulation.checkers.excuses import Excuses
from tests.simulation.models.loop import Loop
from tests.simulation.models.node_model import SimNode
from tiercluster.tiermap import TIERS, AdminState, NodeState, Tier

from .full_stops import MISHAPS, FullStop
from .plan import PLACES, Plan
from .workload import Operators

LOOK_S = 0.1
GLANCE_S = 0.002  # less than copying a slot takes
BEGIN_S = 0.8  # the cache is filled first
ASKED_S = 3.0  # until an operator gives up on a drain or a removal, and restores

Work = Iterator[float]  # yields how long to wait


class Rota:
    """Does the plan's ``work`` until `stop`. Some of it may be a fault, also one at a time."""

    def __init__(
        self, loop: Loop, plan: Plan, nodes: list[SimNode], operators: Operators, excuses: Excuses
    ) -> None:
        self._loop = loop
        self._plan = plan
        self._nodes = nodes
        self._operators = operators
        self._excuses = excuses
        self._random = Random(f"rota {plan.seed}")
        self._is_on = bool(plan.work)
        self.is_restarting = False
        loop.after(BEGIN_S, self._go_on, self._all())

    def stop(self) -> None:
        self._is_on = False

    def _go_on(self, work: Work) -> None:
        if self._is_on:
            self._loop.after(next(work), self._go_on, work)

    def _all(self) -> Work:
        while True:
            yield from self._until(self._is_ready)
            name = self._random.choice(self._plan.work)
            node = self._random.choice([node for node in self._nodes if node.boot])
            self._loop.note("-", f"work: {name} {node.name}")
            self.is_restarting = name.startswith("stop_all")
            yield from getattr(self, f"_{name}")(node)
            self.is_restarting = False
            yield LOOK_S

    def _until(self, is_so: Callable[[], bool], longest_s: float = float("inf")) -> Work:
        until = self._loop.now + longest_s
        while not is_so() and self._loop.now < until:
            yield LOOK_S

    def _is_ready(self) -> bool:
        excuses = self._excuses
        excuses.look()
        members = excuses.map.members
        is_in = all(m.state is NodeState.UP and all(t.is_usable for t in m.tiers) for m in members)
        is_calm = not excuses.faulty and not any(member.stopping for member in members)
        return is_in and is_calm and excuses.is_complete()

    def _pause(self) -> float:
        return self._random.uniform(0.05, 0.6)

    # --- planned work ---------------------------------------------------------------------------

    def _restart(self, node: SimNode) -> Work:
        node.stop()
        yield from self._until(lambda: not node.is_up)
        yield self._pause()
        node.start()

    def _move(self, node: SimNode) -> Work:
        node.move(self._random.choice(PLACES))
        return self._restart(node)

    def _stop_all(self, node: SimNode, mishap: str = "") -> Work:
        parts = self._loop, self._nodes, self._operators, self._excuses
        return FullStop(*parts, self._random, mishap).run()

    def _drain_node(self, node: SimNode) -> Work:
        return self._drain(node, tuple(TIERS))

    def _drain_tier(self, node: SimNode) -> Work:
        """Drain a random tier, or the whole node if the tier's drain would cause a forbidden loss.

        Draining a disk leaves its entries behind. If they are the only copies, the documentation
        says to drain the node.
        """
        tier = self._random.choice((*TIERS, Tier.COLD))
        would_lose = tier is Tier.COLD and self._plan.replicas == 1 and self._plan.is_roomy
        return self._drain_node(node) if would_lose else self._drain(node, (tier,))

    def _drain(self, node: SimNode, tiers: tuple[Tier, ...]) -> Work:
        def is_drained() -> bool:
            member = self._excuses.map.member(node.name)
            return member is not None and all(member.tier(t).admin is AdminState.OUT for t in tiers)

        self._operators.drain(node.name, tiers)
        yield from self._until(is_drained, ASKED_S)
        yield self._pause()
        self._operators.restore(node.name)

    def _remove(self, node: SimNode) -> Work:
        """Remove a node and let it join again, if enough members stay to keep replicas."""
        if len(self._excuses.map.present) < 4:
            return
        self._operators.remove(node.name)
        yield from self._until(lambda: not node.is_up, ASKED_S)
        self._operators.restore(node.name)
        yield from self._until(lambda: len(self._excuses.map.present) >= 4, ASKED_S)
        if not node.is_up:
            node.start()

    # --- faults ---------------------------------------------------------------------------------

    def _crash(self, node: SimNode) -> Work:
        node.crash()
        yield 2 * self._pause()
        node.start()

    def _stop_all_badly(self, node: SimNode) -> Work:
        return self._stop_all(node, self._random.choice(MISHAPS))

    def _sicken(self, node: SimNode) -> Work:
        tier = self._random.choice((*TIERS, Tier.HOT))
        self._operators.inject(node.name, tier, self._random.choice(("eio", "eio", "corrupt")))
        yield self._pause()
        self._operators.inject(node.name, tier, "")

    def _crash_in_a_drain(self, node: SimNode) -> Work:
        """Drain a node, and crash another at a random moment, or just after the handover."""

        def has_handed_over() -> bool:
            member = self._excuses.map.member(node.name)
            return member is not None and member.handed_over

        self._operators.drain(node.name)
        crash_at = self._loop.now + self._random.uniform(0.0, ASKED_S)
        while not has_handed_over() and self._loop.now < crash_at:
            yield GLANCE_S

        others = [other for other in self._nodes if other is not node and other.is_up]
        yield from self._crash(self._random.choice(others))
        self._operators.restore(node.name)

    def _sicken_heir(self, node: SimNode) -> Work:
        """Drain a node, and fail a tier that has just taken over its keys."""
        excuses = self._excuses

        def is_taken_over() -> bool:
            member = excuses.map.member(node.name)
            return member is not None and not member.can_hold_entries and excuses.is_complete()

        self._operators.drain(node.name)
        yield from self._until(is_taken_over, ASKED_S)
        if is_taken_over():
            heirs = [other for other in self._nodes if other is not node and other.is_up]
            yield from self._sicken(self._random.choice(heirs))
        self._operators.restore(node.name)
