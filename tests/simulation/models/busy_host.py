"""A host on which other programs use the CPU most of the time."""

from __future__ import annotations

from .loop import Loop
from .node_model import SimNode

RUNS_S = (0.002, 0.03)  # between two stalls of one process
ALL_RUN_S = (0.5, 3.0)  # between two stalls of all processes
HELD_UP_S = ((0.75, 0.06), (0.95, 0.4), (1.0, 3.0))  # the share of moments, and the longest of them


class BusyHost:
    """Makes each process alternate between running and stalling.

    The stalls are short unless ``is_busy`` is set.
    """

    def __init__(self, loop: Loop, nodes: list[SimNode]) -> None:
        self._loop = loop
        self._nodes = nodes
        self.is_busy = True

    def start(self) -> None:
        for node in self._nodes:
            self._run_a_moment([node])
        self._run_a_moment(self._nodes)

    def _run_a_moment(self, nodes: list[SimNode]) -> None:
        runs_s = self._loop.uniform(*(RUNS_S if len(nodes) == 1 else ALL_RUN_S))
        self._loop.after(runs_s, self._hold_up, nodes)

    def _hold_up(self, nodes: list[SimNode]) -> None:
        share = self._loop.random.random()
        longest = next(longest for below, longest in HELD_UP_S if share < below)
        held = [node for node in nodes if node.hold_up()]
        held_s = self._loop.uniform(0.01, longest if self.is_busy else HELD_UP_S[0][1])
        self._loop.after(held_s, self._let_run, nodes, held)

    def _let_run(self, nodes: list[SimNode], held: list[SimNode]) -> None:
        for node in held:
            node.thaw()
        self._run_a_moment(nodes)
