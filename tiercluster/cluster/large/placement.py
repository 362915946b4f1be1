"""Decides which members should store each part of a large value, and where to look for a part.

A part belongs on the holders of its slot. If one of them cannot take it, the next member on the
slot's preference list stands in, and hands it over later: the sloppy quorum and hinted handoff of
G. DeCandia et al.: Dynamo. SOSP 2007, 4.6. Parts are immutable, so this costs no consistency.
"""

from __future__ import annotations

from functools import lru_cache

from xxhash import xxh3_64_intdigest

from tiercluster.cluster.protocol.routing import SLOTS, holders, ring_of, slot_of
from tiercluster.operations.parts import Part
from tiercluster.tiermap import Member, NodeState, Tier, TierMap, has_working_disk

RECENT_PARTS = 256  # a round of the replicator asks for the slot of each part a dozen times


@lru_cache(RECENT_PARTS)
def slot_of_part(part: Part) -> int:
    """Return a part's slot. The first part is with its key, and the others are scattered."""
    if part.number == 0:
        return slot_of(part.key)
    return xxh3_64_intdigest(part.id, part.number) % SLOTS


def takes_parts(member: Member) -> bool:
    """Return whether a node accepts new parts of large values.

    It must have a usable disk, must be serving keys or copying entries in order to serve them, and
    must not be stopping.
    """
    is_staying = (member.serves or member.is_backfilling) and not member.stopping
    return is_staying and member.tier(Tier.COLD).is_usable


def counts_as_copy(member: Member) -> bool:
    """Return whether data on this node's disk counts towards the required number of copies.

    That requires a working disk, and a node that is not leaving.
    """
    return takes_parts(member) and has_working_disk(member)


def others_needed(me: Member | None, tier_map: TierMap) -> int:
    """Return how many other members must have a copy of a value that ``me`` holds.

    If ``me`` is leaving or its disk has failed, one other member is enough. That member is then
    responsible for further copies, so that the value is counted only once.
    """
    if me is not None and counts_as_copy(me):
        return tier_map.copies - 1
    return 1


class PartPlacement:
    """Says which nodes should store each part of a large value, by one tier map.

    Attributes:
        up: The members that are UP, by ID.
        durable: The IDs of those that count as a copy; see `counts_as_copy`.
    """

    def __init__(self, tier_map: TierMap) -> None:
        self.map = tier_map
        self._holders = holders(tier_map)
        self._ring = ring_of(tier_map)
        self._takers_by_slot: dict[int, list[str]] = {}  # by slot

        self.up = {member.id: member for member in tier_map.members if member.state is NodeState.UP}
        self.durable = {node for node, member in self.up.items() if counts_as_copy(member)}
        self._accepting_nodes = {
            node
            for node, member in self.up.items()
            if takes_parts(member) and not member.tier(Tier.COLD).is_read_only
        }

    def holders(self, part: Part) -> tuple[str, ...]:
        return self._holders[slot_of_part(part)]

    def members(self, part: Part) -> list[str]:
        """Return all members that are UP, those most likely to have the part first."""
        slot = slot_of_part(part)
        ranked = dict.fromkeys((*self._holders[slot], *self._ring.preference(slot), *self.up))
        return [node for node in ranked if node in self.up]

    def takers(self, part: Part) -> list[str]:
        """Return the nodes that could store this part of a large value, the preferred first."""
        slot = slot_of_part(part)
        if slot not in self._takers_by_slot:
            self._takers_by_slot[slot] = [
                node for node in self.members(part) if node in self._accepting_nodes
            ]
        return self._takers_by_slot[slot].copy()

    def search_order(self, part: Part) -> list[str]:
        """Return the nodes to ask, in order, before this part of a large value counts as lost."""
        # Under one map, a member drops its copy only for members ahead of it. So the search ends
        # by going backwards. If it only went forwards, this could happen:
        # 1. We ask the holder, which has not got the part yet.
        # 2. The member that stood in for it hands the part over, and drops its own copy.
        # 3. We ask that member, and conclude that nobody has the part.
        members = self.members(part)
        way_back = list(reversed(members[:-1]))
        return members + way_back
