"""Steps of the nodes' wall clocks, and reboots of their machines (docs/design/leases.md#clocks).

The usual checkers judge these worlds. Only a reboot is granted anything: with a step it may end
TTLs early on that machine.
"""

from __future__ import annotations

from random import Random

from tests.simulation.checkers.promises import Promises
from tests.simulation.models.loop import Loop
from tests.simulation.models.node_model import SimNode

from .plan import Plan

ERRORS_S = (-3600.0, 0.0, 3600.0)  # of a wall clock
STEP_EVERY_S = 0.7  # on average, on any one of the machines
BEFORE_A_START = 0.6  # probability of a step, and of a reboot if the plan has them


class ClockSteps:
    """No clock is set right at the end: a cluster must get well while its clocks are wrong."""

    def __init__(self, loop: Loop, plan: Plan, nodes: list[SimNode], promises: Promises) -> None:
        self._loop = loop
        self._plan = plan
        self._nodes = nodes
        self._promises = promises
        self._random = Random(f"clock steps {plan.seed}")
        self._stepped: set[str] = set()  # the nodes whose clock has ever been stepped
        for node in nodes:
            node.before_start = self._before_start
        loop.after(STEP_EVERY_S, self._step_any, loop.now + plan.rough_s)

    def _step_any(self, until: float) -> None:
        self._step(self._random.choice(self._nodes))
        if self._loop.now < until:
            self._loop.after(self._random.expovariate(1 / STEP_EVERY_S), self._step_any, until)

    def _step(self, node: SimNode) -> None:
        node.wall_error_s = self._random.choice([s for s in ERRORS_S if s != node.wall_error_s])
        self._stepped.add(node.name)
        self._loop.note(node.name, f"has a wall clock that is off by {node.wall_error_s} s")

    def _before_start(self, node: SimNode) -> None:
        if self._random.random() < BEFORE_A_START:
            self._step(node)
        if self._plan.has_reboots and self._random.random() < BEFORE_A_START:
            node.reboot(self._random.uniform(1.0, 2000.0))
            if node.name in self._stepped:
                self._promises.ttls_firm_since = self._loop.now
