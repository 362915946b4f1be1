"""Tracks for which slots this node can tell whether persistent values were lost.

A node has *custody* of a slot while it has all its persistent values, or knows which it has lost
(`missing`). Custody begins with a backfill, and ends when the rows are hidden or given up unread.
If they are restored, it has lasted through the gap.

A slot is *unaccounted* when a holder without custody finds nobody to fetch it from. It stays so
until some member's custody has lasted through that moment. `store/losses.py` asks them.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import NamedTuple


class _Span(NamedTuple):
    """The range of tier map versions in which a node could detect data loss in a slot.

    In that period it had all the slot's persistent values, or knew which it lacked.
    """

    since: float
    until: float = inf


_NEVER = _Span(inf, -inf)


class Custody:
    """Tracks for which slots this node can tell whether persistent values were lost.

    The node has custody of a slot while it has all the slot's persistent values, or knows which it
    lacks. The latest such period is kept for each slot.

    Attributes:
        version: The version of the current map.
        unaccounted: By slot, the map version under which no source for its values was first found.
    """

    def __init__(self) -> None:
        self._spans: dict[int, _Span] = {}
        self.version = 0
        self.unaccounted: dict[int, int] = {}

    def _has(self, slot: int) -> bool:
        return self._spans.get(slot, _NEVER).until == inf

    def begin(self, slots: Iterable[int]) -> None:
        """Record that from now on this node has all persistent values of these slots."""
        self._spans |= {slot: _Span(self.version) for slot in slots if not self._has(slot)}

    def end(self, slots: Iterable[int], version: int) -> None:
        """Record that this node cannot detect losses in these slots after this map version."""
        for slot in filter(self._has, slots):
            self._spans[slot] = _Span(self._spans[slot].since, version)

    def resume(self, slots: Iterable[int], version: int) -> None:
        """Record that these slots' entries, hidden since this map version, were restored.

        The node then counts as having accounted for their values without interruption.
        """
        for slot in slots:
            span = self._spans.get(slot, _NEVER)
            self._spans[slot] = _Span(min(span.since if span.until >= version else inf, version))

    def forget(self, slots: Iterable[int]) -> None:
        """Record that this node cannot tell which persistent values these slots have lost."""
        for slot in slots:
            self._spans.pop(slot, None)

    def has_lasted(self, slot: int, version: int) -> bool:
        """Return whether this node knew of all the slot's values before and at this map version.

        That means that it had each persistent value, or knew that it had lost it.
        """
        span = self._spans.get(slot, _NEVER)
        return span.since < version <= span.until

    def write_off(self, slots: Iterable[int]) -> None:
        """Flag slots as possibly having lost data, as no available node can refill them.

        Slots in which this node knows exactly which values it lacks are not flagged.
        """
        for slot in slots:
            if not self._has(slot):
                self.unaccounted.setdefault(slot, self.version)
