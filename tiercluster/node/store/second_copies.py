"""Decides which values a full disk may evict in order to store a copy from another node.

A node is *backfilling* while it fetches the entries of its slots, after it has joined or returned.

If a second copy could evict a value of equal worth, the loss of one node would turn into a loss of
values. So what a copy may evict depends on why it is made:

- A copy that *moves* its value evicts as a write does. That applies if the receiver is returning,
  or if none of the slot's present holders will keep the slot. But if the receiver's disk fills up
  before that of another holder, the copy counts as a second copy.
- A copy that stands in for a node that has been away for less than SHORT_OUTAGE_S evicts nothing.
- Any other second copy evicts values that are worth much less. If it is valuable, it also evicts
  any value that is not.
- A copy never evicts a valuable value if a stopping node will bring it back on its disk, or if the
  receiver is about to hand the slot back.
- An extra copy never evicts a very costly value; see `extra_copies.py`.

See docs/design/eviction.md.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain, permutations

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
# Times the slots per weight of a larger node; the ring itself varies by less.
MIN_OVERLOAD_RATIO = 1.2


class SecondCopies:
    """Decides what a full disk may evict to store a copy, by the module's rules."""

    def __init__(self, view: MapView) -> None:
        self._view = view
        self._away_since: dict[str, float] = {}
        self._moving_slots: set[int] = set()  # the slots whose holders are all about to change
        # The slots of nodes that are stopping with their disks.
        self.slots_of_stopping_nodes: set[int] = set()
        self.extra_slots: set[int] = set()  # the slots in which copies on this node are extra
        self._slots_to_hand_back: set[tuple[str, int]] = set()
        self._ring = Ring(())
        self._slots_kept_by_larger_disk: dict[str, set[int]] = {}
        self._is_degraded = False  # some node counts as no copy, or is still arriving

    def use_map(self, now: float) -> None:
        """Work out from a new tier map which nodes are away, and which slots are affected."""
        tier_map = self._view.map

        # A node that returns still counts as away until its backfill has ended.
        was_away_since = self._away_since
        self._away_since = {
            member.id: was_away_since.get(member.id, now)
            for member in tier_map.members
            if _is_away(member) or (member.is_backfilling and member.id in was_away_since)
        }
        # The cluster is degraded unless every node serves, and its memory and disk are healthy.
        self._is_degraded = not all(
            counts_as_copy(member) and member.disk_counts_as_copy and member.serves
            for member in tier_map.present
        )

        # Find the slots to which special rules of eviction apply.
        self._ring = ring_of(tier_map)
        self._slots_kept_by_larger_disk = _find_slots_kept_by_larger_disk(tier_map)
        self.extra_slots = self._find_extra_slots()  # uses the two results above
        self.slots_of_stopping_nodes = _find_slots_of_stopping_nodes(tier_map)
        self._slots_to_hand_back = _find_slots_to_hand_back(tier_map)
        self._moving_slots = self._find_moving_slots()

    def _find_moving_slots(self) -> set[int]:
        """Return the slots that a running rebalance will take from all their present holders."""
        tier_map = self._view.map
        if not tier_map.old_ring:
            return set()

        serving = serving_nodes(tier_map)
        future_members = serving | backfilling_nodes(tier_map)
        present_holders = self._ring.best(serving, tier_map.copies)
        future_holders = Ring(tier_map.new_ring).best(future_members, tier_map.copies)
        return {
            slot
            for slot, holders_now in enumerate(present_holders)
            if set(holders_now).isdisjoint(future_holders[slot])
        }

    def _find_extra_slots(self) -> set[int]:
        """Return the slots that this node would store only in place of an unavailable node.

        For example, a slot is usually stored on A and B. While A is down, this node stands in for
        it. Its copies are extra as long as B can be relied on to keep the values.
        """
        tier_map = self._view.map
        me = self._view.me
        members = [member for member in tier_map.present if member.has_usable_tier]
        healthy = {member.id: member for member in members if _is_healthy(member)}
        if me is None or tier_map.copies == 1 or len(healthy) == len(members):
            return set()

        # Find the nodes that would store each slot if all were healthy, both now and after a
        # running rebalance. A drain is not a fault, so drained disks are left out, and a node that
        # replaces one counts as a usual holder.
        member_ids = {member.id for member in members}
        drained_ids = {
            member.id for member in members if member.tier(Tier.COLD).admin is not AdminState.IN
        }
        usual_holders = self._ring.best(member_ids, tier_map.copies, drained_ids)
        future_holders = Ring(tier_map.new_ring).best(member_ids, tier_map.copies, drained_ids)

        def will_keep(node: str, slot: int) -> bool:
            """Return whether this usual holder can be relied on to keep the slot's values."""
            if node not in healthy or node not in future_holders[slot]:
                return False
            # A small disk may fill up early, and leave it to a larger one to keep the values.
            is_as_large_as_ours = healthy[node].weight >= me.weight
            return is_as_large_as_ours or slot not in self.kept_by_larger_disk(node)

        # Many slots have the same group of holders, such as (A, B), so test each group only once.
        degraded_groups = {
            group for group in set(usual_holders) if any(node not in healthy for node in group)
        }

        extra_slots = set()
        for slot, group in enumerate(usual_holders):
            if group not in degraded_groups:
                continue
            is_own_slot = me.id in group or me.id in future_holders[slot]
            if not is_own_slot and any(will_keep(node, slot) for node in group):
                extra_slots.add(slot)
        return extra_slots

    def members_expected_back(self, now: float) -> set[str]:
        """Return the nodes that have been away so briefly that they are expected back."""
        return {node for node, since in self._away_since.items() if now < since + SHORT_OUTAGE_S}

    def kept_by_larger_disk(self, node: str) -> set[int]:
        """Return the slots in which the disk of ``node`` fills up before a larger holder's does.

        Weighting the ring cannot prevent that: beside one large disk, the small disks get all
        second copies.
        """
        return self._slots_kept_by_larger_disk.get(node, set())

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
            is_volatile: The value is not persistent, so no returning node would bring it back.
        """
        usual_limit = self._usually_evicts(node, slot, now)

        # A value that a returning node will bring back must not evict a valuable one.
        will_come_back = (
            slot in self.slots_of_stopping_nodes or (node, slot) in self._slots_to_hand_back
        )
        if will_come_back and not is_volatile:
            return min(usual_limit, Evicts.CHEAP)
        return usual_limit

    def _usually_evicts(self, node: str, slot: int, now: float) -> Evicts:
        """Return which values ``node`` may evict to make room for a copy of a value in this slot.

        A copy that *moves* a value to a new place may evict any values (ALWAYS), as a write does. A
        copy that only adds redundancy may evict much cheaper ones (LESSER). Otherwise repairing one
        value would destroy another.
        """
        member = self._view.members.get(node)
        is_backfilling = member is not None and member.is_backfilling
        is_returning = is_backfilling and not is_new(self._view, node)

        is_only_copy = self._view.map.copies == 1
        is_move = is_returning or is_only_copy or slot in self._moving_slots
        if is_move:
            # If a larger disk keeps the value anyway, this copy only adds redundancy after all.
            is_safe_on_larger_disk = slot in self.kept_by_larger_disk(node)
            return Evicts.LESSER if is_safe_on_larger_disk else Evicts.ALWAYS

        # The node that is briefly away will soon be back with the value, so evict nothing for it.
        if not is_backfilling and self._stands_in_briefly(node, slot, now):
            return Evicts.NEVER
        return Evicts.LESSER

    def _stands_in_briefly(self, node: str, slot: int, now: float) -> bool:
        """Return whether ``node`` only stands in for another one, which is expected back soon."""
        expected_members = self.members_expected_back(now)
        if not expected_members:
            return False

        for preferred_node in self._ring.preference(slot):  # the best node first
            if preferred_node == node:
                return False
            if preferred_node in expected_members:
                return True
        return False


def stops_with_disk(member: Member | None) -> bool:
    """Whether the node is stopping, and its disk will bring its persistent values back."""
    if member is None or not member.stopping:
        return False
    return has_working_disk(member) and member.tier(Tier.COLD).is_usable


def is_new(view: MapView, node: str) -> bool:
    """Whether the node is still joining, so that others should not repeat its evictions."""
    member = view.members.get(node)
    return member is not None and is_newcomer(view.map, member)


def _find_slots_of_stopping_nodes(tier_map: TierMap) -> set[int]:
    """Return the slots of the nodes that are stopping, and will return with their disks."""
    stopping = {member.id for member in tier_map.members if stops_with_disk(member)}
    if not stopping:
        return set()
    return {slot for slot, nodes in enumerate(holders(tier_map)) if stopping.intersection(nodes)}


def _find_slots_to_hand_back(tier_map: TierMap) -> set[tuple[str, int]]:
    """Return the (node, slot) pairs in which a node stores a slot only until a peer is back.

    Compare the nodes that store each slot now with those that will, once the returning nodes have
    caught up.
    """
    ring = ring_of(tier_map)
    returning = {
        member.id
        for member in tier_map.members
        if member.is_backfilling and not is_newcomer(tier_map, member)
    }
    if not returning:
        return set()

    serving = serving_nodes(tier_map)
    present_holders = ring.best(serving, tier_map.copies, tier_map.excluded_disks)
    future_holders = ring.best(serving | returning, tier_map.copies, tier_map.excluded_disks)
    return {
        (node, slot)
        for slot, nodes in enumerate(present_holders)
        if nodes != future_holders[slot]  # a shortcut for the slots that do not move
        for node in nodes
        if node not in future_holders[slot]
    }


def _find_slots_kept_by_larger_disk(tier_map: TierMap) -> dict[str, set[int]]:
    """Return, for each node, the slots in which a larger disk keeps what that node evicts.

    Disks should get slots in proportion to their size (weight). But with two copies and disks of 1,
    1 and 10 TB, the two small ones get half of all slots each. They fill up first, and evict values
    that the large disk still keeps.
    """
    weights = {member.id: member.weight for member in tier_map.members if has_working_disk(member)}
    are_disks_equal = len(set(weights.values())) <= 1
    if are_disks_equal:
        return {}

    # Use the placement that applies after any running rebalance.
    holders_by_slot = Ring(tier_map.new_ring).best(weights, tier_map.copies)
    slot_counts = Counter(chain.from_iterable(holders_by_slot))
    slots_per_weight = {node: count / weights[node] for node, count in slot_counts.items()}

    slots_by_node: dict[str, set[int]] = {}
    for slot, nodes in enumerate(holders_by_slot):
        for node, other in permutations(nodes, 2):
            is_smaller = weights[node] < weights[other]
            fills_up_first = slots_per_weight[node] > MIN_OVERLOAD_RATIO * slots_per_weight[other]
            if is_smaller and fills_up_first:
                slots_by_node.setdefault(node, set()).add(slot)
    return slots_by_node


def _is_healthy(member: Member) -> bool:
    """Whether the node's disk has the values of its slots, as far as the map tells."""
    is_behind = member.out_of_sync or member.catching_up
    return counts_as_copy(member) and member.disk_counts_as_copy and member.serves and not is_behind


def _is_away(member: Member) -> bool:
    return member.state is NodeState.DOWN or bool(member.out_of_sync)
