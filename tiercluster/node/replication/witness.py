"""Tracks, per slot, since when this node has seen every visible write and its name."""

from __future__ import annotations

import math

from tiercluster.cluster.routing.ring import SLOTS, Choices


class Witness:
    """``since``: monotonic seconds, by slot. A write first sent after that either reached this node
    or was never visible to any client.

    A new replica counts from the owner's first message, not from the map: the owner may apply that
    map later, and its earlier writes arrive without names. Only the last change of owner is
    covered: an owner that regains a slot may expose writes that it never replicated.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self.since = [math.inf] * SLOTS
        self._table: Choices = ((),) * SLOTS
        self._moved_at = [-math.inf] * SLOTS
        self._heard: set[str] = set()  # owners whose next message would change nothing

    def begin(self, slot: int) -> None:
        """Reset a slot that this node starts keeping from scratch."""
        self.since[slot] = math.inf
        self._heard.clear()

    def use_table(self, table: Choices, now: float) -> None:
        if table is not self._table:
            for slot, (was, kept_by) in enumerate(zip(self._table, table, strict=True)):
                if was[:1] != kept_by[:1]:
                    self.since[slot] = max(self.since[slot], self._moved_at[slot])
                    self._moved_at[slot] = now
            self._table = table
            self._heard.clear()
        self.heard(self._node, now)

    def heard(self, owner: str, now: float) -> None:
        """A message from this owner was accepted, so it uses the same table."""
        if owner in self._heard:
            return
        self._heard.add(owner)
        for slot, kept_by in enumerate(self._table):
            if self.since[slot] == math.inf and self._node in kept_by and kept_by[0] == owner:
                self.since[slot] = now
