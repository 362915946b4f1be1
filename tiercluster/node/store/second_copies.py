"""Decides what a full disk may evict to store a replica of a small or large value. Pure.

| The copy | may evict |
| --- | --- |
| moves the value: its member returns, or no present holder stays | as a write |
| does so, but its member fills up before another holder | as a second copy |
| stands in for a member that has been away for less than SHORT_OUTAGE_S | nothing |
| is any other second copy | what is worth much less; if it is valuable, anything cheap |
| is of a value that a stopping member keeps on its disk | never a valuable one |
| is for a member that is about to hand the slot back | never a valuable one |
| is extra: it stands in, beside a usual holder | no precious one; see `extra_copies.py` |

If a second copy evicted its equals, the loss of a node would become a loss of values. See
docs/design/eviction.md.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain, permutations, takewhile

from tiercluster.cluster.large.placement import counts_as_copy
from tiercluster.cluster.protocol.messages import Evicts
from tiercluster.cluster.protocol.routing import (
    Ring,
    backfilling_nodes,
    holders,
    is_newcomer,
    ring_of,
    serving_nodes,
)
from tiercluster.node.common.map_view import MapView
from tiercluster.tiermap import AdminState, Member, NodeState, Tier, TierMap, has_working_disk

SHORT_OUTAGE_S = 30.0
FULLER = 1.2  # times the slots per weight of a larger member; the ring itself varies by less


class SecondCopies:
    """Decides what a full disk may evict to store a replica; see the module's table."""

    def __init__(self, view: MapView) -> None:
        self._view = view
        self._away_since: dict[str, float] = {}
        self._moved: set[int] = set()  # the slots whose holders are all about to change
        self.parked: set[int] = set()  # the slots of members that are stopping with their disks
        self.extra: set[int] = set()  # the slots in which copies on this node are extra
        self._handing_back: set[tuple[str, int]] = set()
        self._ring = Ring(())
        self._filling_first: dict[str, set[int]] = {}
        self._is_degraded = False  # some member counts as no copy, or is still arriving

    def use_map(self, now: float) -> None:
        tier_map = self._view.map
        before = self._away_since
        self._away_since = {
            member.id: before.get(member.id, now)
            for member in tier_map.members
            if _is_away(member) or (member.is_backfilling and member.id in before)
        }
        self._ring = ring_of(tier_map)
        self._filling_first = _filling_first(tier_map)
        self._is_degraded = not all(
            counts_as_copy(m) and m.is_placed and m.serves for m in tier_map.present
        )
        self.extra = self._extra_slots()
        stopping = {member.id for member in tier_map.members if stops_with_disk(member)}
        table = holders(tier_map) if stopping else ()
        self.parked = {slot for slot, nodes in enumerate(table) if stopping.intersection(nodes)}
        self._handing_back = _handing_back(tier_map)
        self._moved = set()
        if tier_map.old_ring:
            serving = serving_nodes(tier_map)
            copies = tier_map.copies
            present = self._ring.best(serving, copies)
            future = Ring(tier_map.new_ring).best(serving | backfilling_nodes(tier_map), copies)
            pairs = enumerate(zip(present, future, strict=True))
            self._moved = {slot for slot, (was, will) in pairs if set(was).isdisjoint(will)}

    def _extra_slots(self) -> set[int]:
        """Return the slots that this node would store only in place of an unavailable node.

        Such a slot has one usual holder that is unavailable and one that is healthy, and this node
        is neither. The usual holders are those after all faults and restarts have ended. Drains do
        not end.
        """
        tier_map = self._view.map
        me = self._view.me
        members = [member for member in tier_map.present if member.has_usable]
        sound = {member.id: member for member in members if _is_sound(member)}
        if me is None or tier_map.copies == 1 or len(sound) == len(members):
            return set()
        among = {member.id for member in members}
        drained = {m.id for m in members if m.tier(Tier.COLD).admin is not AdminState.IN}
        usual = self._ring.best(among, tier_map.copies, drained)
        future = Ring(tier_map.new_ring).best(among, tier_map.copies, drained)

        def keeps(node: str, slot: int) -> bool:
            if node not in sound or node not in future[slot]:
                return False
            return sound[node].weight >= me.weight or slot not in self.filled_first(node)

        short = {
            nodes for nodes in set(usual) if me.id not in nodes and not sound.keys() >= set(nodes)
        }
        return {
            slot
            for slot, nodes in enumerate(usual)
            if nodes in short and me.id not in future[slot]
            if any(keeps(node, slot) for node in nodes)
        }

    def expected(self, now: float) -> set[str]:
        """Return the members that have been away so briefly that they are expected back."""
        return {node for node, since in self._away_since.items() if now < since + SHORT_OUTAGE_S}

    def filled_first(self, node: str) -> set[int]:
        """Return the slots in which this node's disk fills up before a larger replica's does.

        Weighting the ring cannot prevent that: beside one large disk, the small disks get all
        second copies.
        """
        return self._filling_first.get(node, set())

    def is_repair(self, evicts: int) -> bool:
        """Return whether an incoming copy is due to a rebalance or a fault, given its `Evicts`.

        Healthy full disks exchange copies too, and what those displace counts as ordinary eviction.
        """
        if evicts in (Evicts.CHEAP, Evicts.LESSER):
            return self._is_degraded
        return evicts == Evicts.ALWAYS

    def evicts(self, node: str, slot: int, now: float, *, is_volatile: bool = False) -> Evicts:
        """Return what a copy may evict on the node that receives it.

        Args:
            node: The receiver.
            slot: The value's slot.
            now: The monotonic time.
            is_volatile: No returning member would bring the value back.
        """
        usual = self._usually_evicts(node, slot, now)
        is_safe_elsewhere = slot in self.parked or (node, slot) in self._handing_back
        return min(usual, Evicts.CHEAP) if is_safe_elsewhere and not is_volatile else usual

    def _usually_evicts(self, node: str, slot: int, now: float) -> Evicts:
        member = self._view.members.get(node)
        is_arriving = member is not None and member.is_backfilling
        is_returning = is_arriving and not is_new(self._view, node)
        if is_returning or self._view.map.copies == 1 or slot in self._moved:
            return Evicts.LESSER if slot in self.filled_first(node) else Evicts.ALWAYS
        if is_arriving:
            return Evicts.LESSER
        expected = self.expected(now)
        ahead = takewhile(node.__ne__, self._ring.preference(slot)) if expected else ()
        return Evicts.LESSER if expected.isdisjoint(ahead) else Evicts.NEVER


def stops_with_disk(member: Member | None) -> bool:
    """Whether the member is stopping, and its disk will bring its persistent values back."""
    if member is None or not member.stopping:
        return False
    return has_working_disk(member) and member.tier(Tier.COLD).is_usable


def is_new(view: MapView, node: str) -> bool:
    """Whether the node is still joining, so that others should not repeat its evictions."""
    member = view.members.get(node)
    return member is not None and is_newcomer(view.map, member)


def _handing_back(tier_map: TierMap) -> set[tuple[str, int]]:
    """Return the (node, slot) pairs in which a node substitutes for a returning member."""
    ring = ring_of(tier_map)
    returning = {
        m.id for m in tier_map.members if m.is_backfilling and not is_newcomer(tier_map, m)
    }
    if not returning:
        return set()
    serving = serving_nodes(tier_map)
    present = ring.best(serving, tier_map.copies, tier_map.unplaced)
    future = ring.best(serving | returning, tier_map.copies, tier_map.unplaced)
    return {
        (node, slot)
        for slot, nodes in enumerate(present)
        if nodes != future[slot]
        for node in nodes
        if node not in future[slot]
    }


def _filling_first(tier_map: TierMap) -> dict[str, set[int]]:
    """Return, by member, the slots in which its disk fills before a larger replica's does.

    The result applies to the placement after any running rebalance has finished.
    """
    weights = {m.id: m.weight for m in tier_map.members if has_working_disk(m)}
    if len(set(weights.values())) <= 1:
        return {}
    table = Ring(tier_map.new_ring).best(weights, tier_map.copies)
    loads = {node: slots / weights[node] for node, slots in Counter(chain(*table)).items()}
    found: dict[str, set[int]] = {}
    for slot, nodes in enumerate(table):
        for node, other in permutations(nodes, 2):
            if weights[node] < weights[other] and loads[node] > FULLER * loads[other]:
                found.setdefault(node, set()).add(slot)
    return found


def _is_sound(member: Member) -> bool:
    """Whether the member's disk has the values of its slots, as far as the map tells."""
    is_behind = member.out_of_sync or member.catching_up
    return counts_as_copy(member) and member.is_placed and member.serves and not is_behind


def _is_away(member: Member) -> bool:
    return member.state is NodeState.DOWN or bool(member.out_of_sync)
