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
    """The first and the last version of the map under which a node had custody of a slot."""

    since: float
    until: float = inf


_NEVER = _Span(inf, -inf)


class Custody:
    """For each slot, the latest period in which this node could account for its persistent values.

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
        """Start accounting for these slots, which now have every value of their other holders."""
        self._spans |= {slot: _Span(self.version) for slot in slots if not self._has(slot)}

    def end(self, slots: Iterable[int], version: int) -> None:
        """Stop accounting for the persistent values of these slots after this map version."""
        for slot in filter(self._has, slots):
            self._spans[slot] = _Span(self._spans[slot].since, version)

    def resume(self, slots: Iterable[int], version: int) -> None:
        """Continue the custody of slots whose rows from this version have been restored."""
        for slot in slots:
            span = self._spans.get(slot, _NEVER)
            self._spans[slot] = _Span(min(span.since if span.until >= version else inf, version))

    def forget(self, slots: Iterable[int]) -> None:
        """Disclaim any custody of slots that lack an unknown set of rows."""
        for slot in slots:
            self._spans.pop(slot, None)

    def has_lasted(self, slot: int, version: int) -> bool:
        """Return whether this node could account for the slot before and under this map version."""
        span = self._spans.get(slot, _NEVER)
        return span.since < version <= span.until

    def write_off(self, slots: Iterable[int]) -> None:
        """Record that no present holder is known to have what these slots lack."""
        for slot in slots:
            if not self._has(slot):
                self.unaccounted.setdefault(slot, self.version)
