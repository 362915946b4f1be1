"""What the copy of a value may evict on a full disk. Pure; entries and parts follow the same rule.

| The copy | may evict |
| --- | --- |
| moves the value: its member joins or returns, or no present holder stays | as a write |
| stands in for a member that has been away for less than SHORT_OUTAGE_S | nothing |
| is any other second copy | what is worth much less; if it is valuable, anything cheap |

If a second copy evicted its equals, the loss of a node would become a loss of values. See
docs/decisions/0075-one-ranking.md.
"""

from __future__ import annotations

from itertools import takewhile

from tiercluster.cluster.protocol.messages import Evicts
from tiercluster.cluster.protocol.routing import Ring, backfilling_nodes, ring_of, serving_nodes
from tiercluster.node.common.map_view import MapView
from tiercluster.tiermap import Member, NodeState

SHORT_OUTAGE_S = 30.0


class SecondCopies:
    """Applies the rule under the newest map."""

    def __init__(self, view: MapView) -> None:
        self._view = view
        self._away_since: dict[str, float] = {}
        self._moved: set[int] = set()  # the slots whose holders are all about to change
        self._ring = Ring(())

    def use_map(self, now: float) -> None:
        tier_map, before = self._view.map, self._away_since
        self._away_since = {
            member.id: before.get(member.id, now)
            for member in tier_map.members
            if _is_away(member) or (member.is_backfilling and member.id in before)
        }
        self._ring = ring_of(tier_map)
        self._moved = set()
        if tier_map.old_ring:
            serving, copies = serving_nodes(tier_map), tier_map.copies
            present = self._ring.best(serving, copies)
            future = Ring(tier_map.new_ring).best(serving | backfilling_nodes(tier_map), copies)
            pairs = enumerate(zip(present, future, strict=True))
            self._moved = {slot for slot, (was, will) in pairs if set(was).isdisjoint(will)}

    def expected(self, now: float) -> set[str]:
        """The members whose outage is still short."""
        return {one for one, since in self._away_since.items() if now < since + SHORT_OUTAGE_S}

    def evicts(self, node: str, slot: int, now: float) -> Evicts:
        """What a copy in this slot may evict on that node."""
        member = self._view.members.get(node)
        is_arriving = member is not None and member.is_backfilling
        if is_arriving or self._view.map.copies == 1 or slot in self._moved:
            return Evicts.ALWAYS
        expected = self.expected(now)
        ahead = takewhile(node.__ne__, self._ring.preference(slot)) if expected else ()
        return Evicts.LESSER if expected.isdisjoint(ahead) else Evicts.NEVER


def _is_away(member: Member) -> bool:
    return member.state is NodeState.DOWN or bool(member.out_of_sync)
