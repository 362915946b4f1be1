"""Chooses the members that the dashboard polls for statistics, round-robin in a large cluster."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Generic, TypeVar

from tiercluster.tiermap import NodeState, TierMap

T = TypeVar("T")


class RoundRobin(Generic[T]):
    """Chooses the members that the dashboard polls, round-robin, and keeps their last answers.

    Args:
        node: This node's id, which is never polled.
        most: How many members to poll at a time.

    Attributes:
        statuses: The answer that each member gave when it was last polled.
        unasked: The members that are skipped this time, except those known to be silent.
    """

    def __init__(self, node: str, most: int) -> None:
        self._node = node
        self._most = most
        self._next = 0
        self._silent: set[str] = set()  # in their last turn
        self.statuses: dict[str, T] = {}
        self.unasked: frozenset[str] = frozenset()

    def due(self, tier_map: TierMap) -> TierMap:
        """Advance to the next group of members to poll, and return a map with only those."""
        others = [m for m in tier_map.members if m.state is NodeState.UP and m.id != self._node]
        first = self._next if self._next < len(others) else 0
        self._next = first + self._most
        due = others[first : self._next]
        rest = {m.id for m in others} - {m.id for m in due}
        self._silent &= rest
        self.statuses = {node: said for node, said in self.statuses.items() if node in rest}
        self.unasked = frozenset(rest - self._silent)
        return replace(tier_map, members=tuple(due))

    def answered(self, asked: TierMap, statuses: Mapping[str, T]) -> None:
        """Store the answers of the members that were just polled, and note which did not answer."""
        self.statuses |= statuses
        self._silent |= {m.id for m in asked.members} - statuses.keys()
