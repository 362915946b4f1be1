"""The last disks with some values go away while the cluster serves on, and return intact."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.checkers.durability import DURABLE_S
from tests.simulation.models.node_model import SimNode
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.tiermap import TIERS, Tier, has_working_disk

from .crashes import WAIT_S, Crashes
from .full_stops import Work
from .partitions import around
from .workload import Operators

if TYPE_CHECKING:
    from .world import ClusterWorld

WAYS = ("crash", "crash", "pause", "pause", "cut off", "stop")
STOCK_S = 1.5  # until the users have stored their first values
BACK_S = 3 * DURABLE_S  # until the checker demands what a disk has brought back


def take_away(world: ClusterWorld, node: SimNode, way: str) -> None:
    """Begin a node's absence, in one of WAYS."""
    if way != "cut off":
        getattr(node, way)()
        return
    world.loop.note(node.name, "is cut off")
    for path in around(node, world.nodes):
        world.network.cut(*path)


def bring_back(world: ClusterWorld, node: SimNode) -> None:
    """End a node's absence, however it began."""
    world.loop.note(node.name, "is brought back")
    for path in around(node, world.nodes):
        world.network.heal(*path)
    node.thaw()
    if not node.is_up:
        node.start()


class Absences(Crashes):
    """Stages the plan's ``absence``, and what happens ``meanwhile``."""

    def __init__(self, world: ClusterWorld, operators: Operators) -> None:
        self._world = world
        super().__init__(world, operators)

    def _run(self) -> Work:
        yield STOCK_S
        yield from self._until(self._is_complete)
        yield 2 * DURABLE_S
        self._loop.note("-", f"absence: {self._plan.absence}")
        yield from getattr(self, f"_{self._plan.absence}")()
        self.is_over = True

    # --- the histories --------------------------------------------------------------------------

    def _holders_away(self) -> Work:
        return self._away(self._dispensable(self._plan.replicas))

    _only_holder_away = _holders_away

    def _away_beside_dead_disk(self) -> Work:
        (absent,) = self._dispensable(1)
        diskless = next(node for node in self._nodes if node is not absent)
        self._kill_disk(diskless)
        yield self._a_while()
        yield from self._away([absent])
        yield from self._replace_disk(diskless)

    def _crash_beside_dead_disk(self) -> Work:
        node = self._nodes[0]
        if self._random.random() < 0.3:
            self._operators.drain(node.name, (Tier.COLD,))
        else:
            self._kill_disk(node)
        yield from self._until(lambda: not has_working_disk(self._excuses.map.member(node.name)))
        yield from self._meanwhile([node])
        yield from self._crash_all("told")
        yield from self._start_all()
        yield from self._settle()
        yield from self._replace_disk(node)

    def _late_owner(self) -> Work:
        (late,) = self._dispensable(1)
        yield from self._crash_all("told")
        yield from self._start_all(but=late)
        yield from self._until(lambda: any(node.is_serving for node in self._all), 2 * WAIT_S)
        yield from self._meanwhile([late])
        yield from self._return([late])

    # --- their steps ----------------------------------------------------------------------------

    def _dispensable(self, count: int) -> list[SimNode]:
        """Choose so many nodes, without which the others have a majority."""
        grantors = self._excuses.map.lease_grantors
        voters = [node for node in self._nodes if node.name in grantors]
        others = [node for node in self._nodes if node.name not in grantors]
        return self._random.sample(others + voters[: (len(voters) - 1) // 2], count)

    def _away(self, nodes: list[SimNode]) -> Work:
        for node in nodes:
            take_away(self._world, node, self._random.choice(WAYS))
            yield self._random.choice((0.0, 0.0, self._a_while()))
        yield from self._until(lambda: not any(node.is_stable_member for node in nodes))
        yield from self._meanwhile(nodes)
        yield from self._return(nodes)

    def _meanwhile(self, absent: list[SimNode]) -> Work:
        other = next(node for node in self._nodes if node not in absent)
        yield self._random.uniform(0.3, 1.0)
        match self._plan.meanwhile:
            case "join":
                self._all[-1].start()
            case "drain":  # the guard allows none while a tier is out
                tiers = self._random.choice((TIERS, (Tier.COLD,)))
                self._operators.drain(other.name, tiers, force=True)
            case "fault":
                take_away(self._world, other, self._random.choice(("crash", "pause")))
                yield self._a_while()
                bring_back(self._world, other)
        yield self._random.uniform(0.3, 1.5)

    def _return(self, nodes: list[SimNode]) -> Work:
        yield from self._until(lambda: not any(node.is_stopping for node in nodes), 3 * WAIT_S)
        for node in self._random.sample(nodes, len(nodes)):
            bring_back(self._world, node)
            yield 2 * self._a_while()
        yield from self._settle()

    def _settle(self) -> Work:
        yield from self._until(self._excuses.is_complete, 2 * WAIT_S)
        yield BACK_S

    def _kill_disk(self, node: SimNode) -> None:
        self._loop.note(node.name, "has a disk that dies")
        node.disk.plan = FaultPlan("eio")
        self._excuses.wiped(node)

    def _replace_disk(self, node: SimNode) -> Work:
        """Give the node an empty disk. If the old one healed, it would hide a loss."""
        node.crash()
        node.disk.wipe()
        node.disk.heal()
        self._excuses.wiped(node)
        node.start()
        self._operators.restore(node.name)
        yield from self._settle()
