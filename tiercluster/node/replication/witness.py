"""Since when this node has seen every write that counts in a slot, with its name."""

from __future__ import annotations

import math

from tiercluster.cluster.routing.ring import SLOTS, Choices


class Witness:
    """``since``: monotonic seconds, by slot. A write that was first sent later either came to this
    node or was never shown to anybody.

    A new replica counts from the owner's first message, not from the map: the owner may apply that
    map later, and what it wrote before comes without names. And a node vouches for the last change
    of owner only: an owner that gets a slot back may show writes that it never got to send."""

    def __init__(self, node: str) -> None:
        self._node = node
        self.since = [math.inf] * SLOTS
        self._table: Choices = ((),) * SLOTS
        self._moved_at = [-math.inf] * SLOTS
        self._heard: set[str] = set()  # owners whose next message would change nothing

    def begin(self, slot: int) -> None:
        """The slot is kept anew."""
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
        """A message of this owner was taken, so it goes by the same table."""
        if owner in self._heard:
            return
        self._heard.add(owner)
        for slot, kept_by in enumerate(self._table):
            if self.since[slot] == math.inf and self._node in kept_by and kept_by[0] == owner:
                self.since[slot] = now
