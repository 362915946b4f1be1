"""A planned stop of the whole cluster, in each of its ways, and the start after it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random

from tests.simulation.checkers.excuses import Excuses
from tests.simulation.models.loop import Loop
from tests.simulation.models.node_model import SimNode

from .workload import Operators

LOOK_S = 0.05
ASKED_S = 2.0  # until an operator sends signals to the nodes that still run
SPREADS_S = (0.002, 0.05, 0.4, 2.0)  # between the first signal and the last
MISHAPS = ("late", "late", "crash_in_stop", "crash_in_start", "wiped")

Work = Iterator[float]  # yields how long to wait


class FullStop:
    """One stop and start. ``mishap``: one of MISHAPS, which befalls one node; or "" for none."""

    def __init__(
        self,
        loop: Loop,
        nodes: list[SimNode],
        operators: Operators,
        excuses: Excuses,
        random: Random,
        mishap: str = "",
    ) -> None:
        self._loop = loop
        self._operators = operators
        self._excuses = excuses
        self._random = random
        self._nodes = [node for node in nodes if node.boot]
        self._mishap = mishap
        self._victim = random.choice(self._nodes)

    def run(self) -> Work:
        if self._mishap == "crash_in_stop":
            self._loop.after(self._random.uniform(0.0, 0.4), self._crash, self._victim.boot)
        yield from self._stop()
        yield self._random.uniform(0.0, 1.0)
        if self._mishap == "wiped":
            self._victim.disk.wipe()
            self._excuses.wiped(self._victim)
        if self._random.random() < 0.25:
            yield from self._start([node for node in self._nodes if node is not self._victim])
            yield self._random.uniform(0.0, 0.7)
            yield from self._stop(may_order=False)
        late = [self._victim] * (self._mishap == "late")
        yield from self._start([node for node in self._nodes if node not in late])
        if self._mishap == "crash_in_start":
            yield self._random.uniform(0.0, 0.5)
            self._victim.crash()
        if not self._victim.is_up:
            longest_s = self._victim.settings.start_wait_s + 3.0 if late else 0.3
            yield from _until(self._has_resumed, longest_s)
            yield from self._start([self._victim])
        yield from _until(self._has_resumed)

    def _has_resumed(self) -> bool:
        return any(node.is_serving for node in self._nodes)

    def _crash(self, boot: int) -> None:
        if self._victim.boot == boot:
            self._victim.crash()

    def _stop(self, may_order: bool = True) -> Work:
        if may_order and self._random.random() < 0.4:
            self._loop.note("-", "an operator stops the cluster")
            self._operators.stop_cluster()
            yield from _until(lambda: not self._is_any_up(), ASKED_S)
        spread_s = self._random.choice(SPREADS_S)
        for node in self._in_any_order(self._nodes):
            if not node.is_stopping:
                node.stop()
            yield self._random.uniform(0.0, 2 * spread_s / len(self._nodes))
        yield from _until(lambda: not self._is_any_up())

    def _is_any_up(self) -> bool:
        return any(node.is_up for node in self._nodes)

    def _start(self, nodes: list[SimNode]) -> Work:
        spread_s = self._random.choice(SPREADS_S)
        for node in self._in_any_order(nodes):
            if not node.is_up:
                node.start()
            yield self._random.uniform(0.0, spread_s / len(nodes))

    def _in_any_order(self, nodes: list[SimNode]) -> list[SimNode]:
        return self._random.sample(nodes, len(nodes))


def _until(is_so: Callable[[], bool], longest_s: float = float("inf")) -> Work:
    while not is_so() and longest_s > 0:
        longest_s -= LOOK_S
        yield LOOK_S
