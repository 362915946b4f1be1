"""Measures whether a node's copying makes progress, which handovers wait on. Pure."""

from __future__ import annotations

from collections.abc import Hashable


class Progress:
    """Counts the steps that bring a task closer to its end than it has been under this map.

    Work that is done again does not count, so a full member that keeps taking and evicting copies
    cannot hold up a handover for ever.

    Attributes:
        steps: That count. It never falls, and each heartbeat carries it (`control/handovers.py`).
    """

    def __init__(self) -> None:
        self.steps = 0
        self._version = 0
        self._least_left: dict[Hashable, tuple[int, ...]] = {}

    def use_map(self, version: int) -> None:
        """Forget how far the tasks have got, because a new map makes them begin again."""
        if version != self._version:
            self._version = version
            self._least_left.clear()

    def advance(self, task: Hashable, *left: int) -> None:
        """Note a successful step of a task, and what is ``left`` of it, the largest unit first."""
        if task not in self._least_left or left < self._least_left[task]:
            self._least_left[task] = left
            self.steps += 1
