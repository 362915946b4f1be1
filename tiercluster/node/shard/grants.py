"""The length of the serving leases that this node grants: longer on a busy host. Pure.

    usual --patience rises, and every member that is UP knows--> long --it falls--> usual

A new owner that cannot tell when the old owner's lease ended waits until it must have ended
(`slots`). So this node grants longer leases only once all other members know that such leases
may exist.
"""

from __future__ import annotations

from collections.abc import Collection

from tiercluster.node.control.patience import LONGEST
from tiercluster.node.settings import DetectorSettings

MOST_LONG_MS = 600_000  # that another member is believed; far above any lease


class Grants:
    """``patience``: how much longer than usual this node waits for others, as a factor.
    ``long_until``: when every longer lease, of any member, has ended, in monotonic seconds."""

    def __init__(self, settings: DetectorSettings) -> None:
        self._usual_s = settings.lease_s
        self._told_since = 0.0  # when it began to announce longer leases; 0: not announcing
        self._know: set[str] = set()
        self.patience = 1.0
        self.long_until = 0.0

    def long_ms(self, now: float) -> int:
        """For how long longer leases may exist; sent with each ping and each answer to one."""
        if self.patience > 1.0:
            self._told_since = self._told_since or now
            self.long_until = max(self.long_until, now + LONGEST * self._usual_s)
        elif now > self.long_until:
            self._told_since = 0.0
            self._know.clear()
        return max(0, int((self.long_until - now) * 1000) + 1) if self.long_until > now else 0

    def heard(self, long_ms: int, now: float) -> None:
        """Record the `long_ms` that another member has sent."""
        self.long_until = max(self.long_until, now + min(long_ms, MOST_LONG_MS) / 1000)

    def answered(self, node: str, sent_at: float) -> None:
        """Note that the node has received our ping of that time."""
        if self._told_since and sent_at >= self._told_since:
            self._know.add(node)

    def use_members(self, others: Collection[str], joined: Collection[str]) -> None:
        """``others``: the other members that are UP; ``joined``: those with a new incarnation."""
        self._know.intersection_update(others)
        self._know.difference_update(joined)

    def lease_s(self, others: Collection[str]) -> float:
        """The length of a lease granted now."""
        do_all_know = self.patience > 1.0 and self._know.issuperset(others)
        return self._usual_s * (self.patience if do_all_know else 1.0)
