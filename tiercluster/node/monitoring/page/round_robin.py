"""Chooses the members that the dashboard polls for statistics, round-robin in a large cluster."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from tiercluster.tiermap import NodeState, TierMap


class RoundRobin[T]:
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
        self._batch_size = most
        self._next_index = 0
        self._silent: set[str] = set()  # the members that did not answer when last polled
        self.statuses: dict[str, T] = {}
        self.unasked: frozenset[str] = frozenset()

    def next_batch(self, tier_map: TierMap) -> TierMap:
        """Choose the next members to poll, and return a copy of the tier map with only those.

        For example, with 100 members and batches of 40, successive calls choose members 0-39, 40-79
        and 80-99, and then start again.
        """
        peers = [
            member
            for member in tier_map.members
            if member.state is NodeState.UP and member.id != self._node
        ]
        start = self._next_index if self._next_index < len(peers) else 0
        self._next_index = start + self._batch_size
        batch = peers[start : self._next_index]

        skipped = {member.id for member in peers} - {member.id for member in batch}
        self._remember_only(skipped)  # The members in the batch are about to answer anew.
        return replace(tier_map, members=tuple(batch))

    def _remember_only(self, skipped: set[str]) -> None:
        """Forget the results of the last polls, except for the members that are skipped now."""
        self._silent &= skipped
        self.statuses = {node: status for node, status in self.statuses.items() if node in skipped}

        # The health checks must not mistake a skipped member for one that does not answer.
        self.unasked = frozenset(skipped - self._silent)

    def record_answers(self, asked: TierMap, statuses: Mapping[str, T]) -> None:
        """Store the answers of the members that were just polled, and note which did not answer."""
        self.statuses |= statuses
        self._silent |= {member.id for member in asked.members} - statuses.keys()
