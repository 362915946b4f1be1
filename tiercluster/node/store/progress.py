"""Measures whether a node's copying advances, so that a stopping node knows to keep waiting."""

from __future__ import annotations

from collections.abc import Hashable


class Progress:
    """Counts real progress in copying data between nodes.

    A step counts only if it leaves less of its task to do than any step since the tier map last
    changed. Work that is done again does not count, so a full node that keeps accepting and
    evicting copies cannot hold up a handover forever.

    Attributes:
        steps: That count. It never falls, and each heartbeat carries it (`control/handovers.py`).
    """

    def __init__(self) -> None:
        self.steps = 0
        self._version = 0
        self._least_remaining: dict[Hashable, tuple[int, ...]] = {}

    def use_map(self, version: int) -> None:
        """Forget how far the copying tasks have got if the tier map is new, as they start over."""
        if version != self._version:
            self._version = version
            self._least_remaining.clear()

    def advance(self, task: Hashable, *remaining: int) -> None:
        """Count a step as progress if less of the task is left than ever before.

        The numbers in ``remaining`` measure the remaining work, and are compared like a tuple.
        """
        if task not in self._least_remaining or remaining < self._least_remaining[task]:
            self._least_remaining[task] = remaining
            self.steps += 1
