"""What befalls a full cluster: perhaps a fault that lasts, and then one ordeal after the other.

An ordeal is one fault, or one piece of planned work. Whatever the nodes say of their copies, it
must cost no value of high rank. The values are audited while it lasts, and the last one lasts until
all is healed. A world without ordeals has the faults of `nemesis` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random
from typing import TYPE_CHECKING

from tests.simulation.checkers.promises import Violation
from tests.simulation.models.node_model import SimNode
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.tiermap import TIERS, AdminState, NodeState, Tier

from .precious import PreciousUsers
from .workload import Operators

if TYPE_CHECKING:
    from .world import ClusterWorld

GOES_ON = "work goes on in a full cluster"
MINUTE_S = 2.5  # in place of the minute within which the copies of a dead disk are replaced
NOTICED_S = 1.5  # the longest that an audit waits for the map to show a fault
STEP_S = 12.0  # for a drain, a stop or a backfill
LOOK_S = 0.05

Ordeal = Iterator[None]  # yields once, when it has struck, and then puts things right


class Ordeals:
    """Puts a full cluster through the faults and planned work that its plan lists."""

    def __init__(self, world: ClusterWorld, operators: Operators, users: PreciousUsers) -> None:
        self._loop = world.loop
        self._plan = world.plan
        self._nodes = world.nodes
        self._operators = operators
        self._users = users
        self._excuses = world.checkers.excuses
        self._random = Random(f"ordeals {world.plan.seed}")
        self._dead: SimNode | None = None  # for good: the node, or its disk

    def run(self) -> None:
        if self._plan.ordeals:
            self._wait_until_ready("the disks were filled")
        if self._plan.dies_for_good:
            self._die_for_good()
        if not self._plan.ordeals:
            self._loop.run(self._loop.now + self._plan.rough_s)
            return
        if self._dead is not None:
            self._loop.run(self._loop.now + MINUTE_S)
        *first, last = self._plan.ordeals
        for name in first:
            next(self._strike(name), None)
            self._wait_until_ready(name)
        self._strike(last)

    def stop(self) -> None:
        """Stop the users, and replace a permanently failed disk by an empty one."""
        self._users.stop()
        if self._dead is not None:
            self._dead.crash()
            self._dead.disk.is_mounted = True
            self._wipe(self._dead)

    def finish(self) -> None:
        self._users.finish()

    def _die_for_good(self) -> None:
        """Fail the last node or its disk permanently. That node has no vote, unless all do."""
        self._dead = node = [node for node in self._nodes if node.boot][-1]
        self._loop.note(node.name, f"loses its {self._plan.dies_for_good} for good")
        if self._plan.dies_for_good == "node":
            node.crash()
        else:
            node.disk.is_mounted = False
        self._excuses.look()

    def _strike(self, name: str) -> Ordeal:
        node = self._random.choice([n for n in self._nodes if n.is_up and n is not self._dead])
        self._loop.note("-", f"ordeal: {name} {node.name}")
        ordeal: Ordeal = getattr(self, f"_{name}")(node)
        next(ordeal)
        self._users.audit(f"{name} {node.name}")
        return ordeal

    # --- waiting --------------------------------------------------------------------------------

    def _run_until(self, is_so: Callable[[], bool], longest_s: float) -> bool:
        until = self._loop.now + longest_s
        while not is_so() and self._loop.now < until:
            self._loop.run(self._loop.now + LOOK_S)
        return is_so()

    def _wait(self, is_so: Callable[[], bool], what: str) -> None:
        if not self._run_until(is_so, STEP_S):
            raise Violation(GOES_ON, f"not within {STEP_S:g} s: {what}")

    def _wait_until_ready(self, after: str) -> None:
        self._wait(self._is_ready, f"the replicas are complete after {after}")

    def _is_ready(self) -> bool:
        """Return whether `status --wait` would succeed, apart from permanent failures."""
        self._excuses.look()
        for node in self._nodes:
            member = self._excuses.map.member(node.name)
            if not node.is_up:
                continue
            if member is None or not node.is_stable_process:
                return False
            if node is not self._dead and not all(record.is_usable for record in member.tiers):
                return False
        return self._excuses.is_complete()

    def _uses_disk(self, node: SimNode) -> bool:
        member = self._excuses.map.member(node.name)
        return member is not None and member.tier(Tier.COLD).is_usable

    # --- faults ---------------------------------------------------------------------------------

    def _disk_fails(self, node: SimNode) -> Ordeal:
        node.disk.plan = FaultPlan("eio", 0.0, 1.0)
        self._run_until(lambda: not self._uses_disk(node), NOTICED_S)
        yield
        node.disk.heal()

    def _crash(self, node: SimNode) -> Ordeal:
        node.crash()
        self._run_until(lambda: not node.is_stable_member, NOTICED_S)
        yield
        node.start()

    def _pause(self, node: SimNode) -> Ordeal:
        node.pause()
        self._run_until(lambda: not node.is_stable_member, NOTICED_S)
        yield
        node.thaw()

    def _replace_disk(self, node: SimNode) -> Ordeal:
        self._random.choice((self._stop, SimNode.crash))(node)
        self._wipe(node)
        node.start()
        self._wait_until_ready(f"{node.name} got a new disk")
        yield

    def _wipe(self, node: SimNode) -> None:
        node.disk.wipe()
        self._excuses.wiped(node)

    # --- planned work ---------------------------------------------------------------------------

    def _drain_disk(self, node: SimNode) -> Ordeal:
        return self._drain(node, (Tier.COLD,))

    def _drain_node(self, node: SimNode) -> Ordeal:
        return self._drain(node, tuple(TIERS))

    def _drain(self, node: SimNode, tiers: tuple[Tier, ...]) -> Ordeal:
        def is_drained() -> bool:
            member = self._excuses.map.member(node.name)
            return member is not None and all(member.tier(t).admin is AdminState.OUT for t in tiers)

        self._ask(lambda: self._operators.drain(node.name, tiers), is_drained, "the drain")
        yield
        self._operators.restore(node.name)

    def _ask(self, order: Callable[[], None], is_done: Callable[[], bool], what: str) -> None:
        """Repeat an order until it is carried out, because it may be sent to a dead node."""
        until = self._loop.now + STEP_S
        while not is_done():
            if self._loop.now >= until:
                raise Violation(GOES_ON, f"not within {STEP_S:g} s: {what}")
            order()
            self._run_until(is_done, 1.0)

    def _stop(self, node: SimNode) -> None:
        node.stop()
        self._wait(lambda: not node.is_up, f"{node.name} stops")

    def _roll(self, first: SimNode) -> Ordeal:
        for node in sorted([n for n in self._nodes if n.is_up], key=lambda n: n is not first):
            self._stop(node)
            node.start()
            self._wait_until_ready(f"the restart of {node.name}")
        yield

    def _join(self, _: SimNode) -> Ordeal:
        self._nodes[-1].start()
        self._wait_until_ready("the join")
        yield

    def _remove(self, _: SimNode) -> Ordeal:
        """Remove the last working node, which has no vote unless all nodes do."""
        node = [node for node in self._nodes if node.is_up and node is not self._dead][-1]
        self._stop(node)

        def has_left() -> bool:
            member = self._excuses.map.member(node.name)
            return member is None or member.state is NodeState.LEFT

        self._ask(lambda: self._operators.remove(node.name), has_left, "the removal")
        self._wait_until_ready("the removal")
        yield
