"""What a node's counters say about its incomplete slots, for commands, metrics and the page."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

# Why a refill waits, by the end of its counter's name; the first that applies is told.
WAITS = {
    "room": "has no room until its disk is back",
    "restart": "waits up to 90 s for a stopped node to come back",
}


class RefillStatus(NamedTuple):
    """``slots``: those that lack entries on this node, owned or replicated. ``waits_for``: a key of
    WAITS; empty while the node copies, or has nothing to copy."""

    slots: int
    waits_for: str

    @classmethod
    def of(cls, counters: Mapping[str, int]) -> RefillStatus:
        slots = counters.get("slots_to_fill", 0)
        reasons = (reason for reason in WAITS if counters.get(f"refill_waits_for_{reason}"))
        return cls(slots, next(reasons, "") if slots else "")

    @property
    def text(self) -> str:
        """The words after the node's name; empty if it is complete."""
        if not self.slots:
            return ""
        slots = "1 slot" if self.slots == 1 else f"{self.slots} slots"
        return f"lacks copies of {slots}, and {WAITS.get(self.waits_for, 'is copying')}"
