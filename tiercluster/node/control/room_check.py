"""Whether the disks can hold the costly values that this node's weight would bring them. Pure.

    DUE --the machine has this weight already, or no other has a working disk--> PASSED
    DUE --> ASKING --the members' statuses--> PASSED, perhaps with the old weight, or REFUSED

The map has no sizes, so the node asks some members before it joins. It compares its weight with a
*fallback*: a member's old weight, or for a new node the one in proportion to its disk. The weight
passes unless the fullest disk would overflow, and by more than with the fallback. So a full cluster
can grow, and its disks can be enlarged one by one (docs/design/placement.md#unequal-disks).

All shards of a machine count as one disk, because a change of their number moves nothing away.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from math import fsum, isclose

from tiercluster.cluster.protocol.node_status import NodeStatus
from tiercluster.cluster.protocol.routing import SLOTS, ring_of
from tiercluster.common.units import short_size
from tiercluster.node.settings import NodeSettings
from tiercluster.operations.ranking import NEWCOMERS_SHARE
from tiercluster.tiermap import (
    MIN_MEMBERS_FOR_COPIES,
    MIN_WEIGHT,
    Member,
    Tier,
    TierMap,
    has_working_disk,
)

from .actions import Action, AskStatuses, log

# The most machines to ask. Keys are spread by hash, so those with the largest weights are a good
# sample.
MAX_ASKED = 5
ROUNDING = 1.02  # default and advised weights have three digits
DISPROPORTION = 2.0  # a weight that is off by more than this factor gets a warning
NO_ROOM = (
    "a weight of {weight:.3g} would bring {node} costly or much-read values of up to {times:.1f} "
    "times the room on its disk, and their last copies could be evicted"
)


class RoomStage(Enum):
    """The progress of the check, before a join, that the disks have room for this node's weight."""

    DUE = auto()
    ASKING = auto()
    PASSED = auto()
    REFUSED = auto()


class RoomCheck:
    """Holds back a join that changes the machine's weight, until the disks are known to have room.

    Attributes:
        stage: The node may join only once this is PASSED.
        weight: The weight to join with.
        refusal: The error to exit with; empty unless the node is REFUSED.
    """

    def __init__(self, settings: NodeSettings, stage: RoomStage) -> None:
        self._settings = settings
        # This weight, the size and the old weight are totals over all shards of the machine.
        self._wanted = settings.weight * settings.shares
        self._size_bytes = settings.cold.capacity_bytes * settings.shares
        self._old_weight = 0.0  # stays 0 for a new machine
        self.stage = stage
        self.weight = settings.weight
        self.refusal = ""

    def begin(self, tier_map: TierMap) -> list[Action]:
        """If this node's weight is new, ask the machines with the largest weights for their sizes.

        The map must be current. Only the first call has any effect.
        """
        if self.stage is not RoomStage.DUE:
            return []
        self.stage = RoomStage.PASSED
        others = self._others(tier_map)
        own = {m.id for m in tier_map.present} - {m.id for m in others}
        self._old_weight = _weight_of(own, tier_map)
        if not others or not self._is_change(tier_map):
            return []
        members = [m for m in others if m.serves and has_working_disk(m)]
        if tier_map.is_stopped or not members:
            return [log("warning", "room_not_checked", because="no other disk is in service")]
        machines = tier_map.started_as()
        asked = sorted({machines[m.id]: m for m in members}.values(), key=lambda m: -m.weight)
        self.stage = RoomStage.ASKING
        return [AskStatuses(tuple(asked[:MAX_ASKED]))]

    def _others(self, tier_map: TierMap) -> list[Member]:
        """Return the members of other machines."""
        settings = self._settings
        machines = tier_map.started_as()
        others = (m for m in tier_map.present if machines[m.id] != settings.key_name)
        return [member for member in others if member.id != settings.id]

    def _is_change(self, tier_map: TierMap) -> bool:
        """Return whether this node asks for a different total weight for its machine.

        A shard that is being added or retired does not: its supervisor fits its weight to those of
        the other shards.
        """
        me = tier_map.member(self._settings.id)
        if me is None or not me.incarnation:
            return self._settings.id == self._settings.key_name
        is_same = isclose(self._wanted, self._old_weight)
        is_same |= self.weight == me.weight and bool(tier_map.old_ring)  # accepted before
        return me in tier_map.present and not is_same and self.weight > MIN_WEIGHT

    def judge(self, statuses: Mapping[str, NodeStatus], tier_map: TierMap) -> list[Action]:
        """Accept or decline this node's weight, given the members' disk usage; return any warning.

        If no member has answered, the weight is accepted.
        """
        self.stage = RoomStage.PASSED
        told = {m: statuses[m.id] for m in tier_map.serving if m.id in statuses}
        heard = {member: status for member, status in told.items() if _size_of(status)}
        if not heard:
            return [log("warning", "room_not_checked", because="no member has told its size")]
        weight_per_byte = sum(m.weight for m in heard) / sum(map(_size_of, heard.values()))
        suitable = self._size_bytes * weight_per_byte
        advice = (
            f"start it with --weight {suitable:.3g}, which suits a --cold of "
            f"{short_size(round(self._size_bytes))} in this cluster"
        )
        times, node = self._fullest(self._wanted, heard, tier_map)
        fallback_times, _ = self._fullest(self._old_weight or suitable, heard, tier_map)
        because = NO_ROOM.format(weight=self._wanted, node=node, times=times)
        if times > max(1, ROUNDING * fallback_times):
            return self._decline(because, advice, tier_map)
        if times > 1 and self._wanted < self._old_weight:
            return [log("warning", "disks_too_small", because=because, remedy="increase --cold")]
        if max(self._wanted / suitable, suitable / self._wanted) > DISPROPORTION:
            return [log("warning", "weight_out_of_proportion", remedy=advice)]
        return []

    def _fullest(
        self, weight: float, heard: Mapping[Member, NodeStatus], tier_map: TierMap
    ) -> tuple[float, str]:
        """Estimate which disk would be the fullest if this machine had the given weight.

        Returns:
            The ratio of that disk's costly or much-read values to its size, and its node.
        """
        total = weight + sum(member.weight for member in self._others(tier_map))
        disks = {self._settings.key_name: (weight, self._size_bytes)}
        if self._old_weight:
            disks |= {m.id: (m.weight, _size_of(status)) for m, status in heard.items()}
            share_per_weight = tier_map.copies / total
        else:
            # A new node only relieves the others. Nodes that join at once do not see each other,
            # and may make the cluster large enough for replicas. So count on that many equals.
            equals = max(0, MIN_MEMBERS_FOR_COPIES - len(tier_map.present) - 1)
            share_per_weight = max(1 / total, tier_map.replicas / (total + equals * weight))
        needed_bytes = _valuable_bytes(heard, tier_map) / (1 - 1 / NEWCOMERS_SHARE)
        return max(
            (needed_bytes * min(1, disk_weight * share_per_weight) / size_bytes, node)
            for node, (disk_weight, size_bytes) in disks.items()
        )

    def _decline(self, because: str, advice: str, tier_map: TierMap) -> list[Action]:
        """Reject the weight: a new node may not join, and a member keeps its old weight.

        A member is not turned away, because the cluster needs its disk.
        """
        me = tier_map.member(self._settings.id)
        if me is None or not self._old_weight:
            self.stage = RoomStage.REFUSED
            self.refusal = f"{self._settings.id} cannot join: {because}: {advice}"
            return []
        kept = max(self._old_weight / self._settings.shares, MIN_WEIGHT)
        self.weight = me.weight if isclose(kept, me.weight) else kept
        remedy = f"weights are relative to those of the other nodes: add disk space, or {advice}"
        return [log("warning", "weight_kept", weight=self.weight, because=because, remedy=remedy)]


def _size_of(status: NodeStatus) -> int:
    return status.tier(Tier.COLD).capacity_bytes


def _weight_of(nodes: set[str], tier_map: TierMap) -> float:
    """Return the total weight of these members in the hash ring that is currently in force."""
    return fsum(weight for node, weight, _, _ in tier_map.ring if node in nodes)


def _valuable_bytes(heard: Mapping[Member, NodeStatus], tier_map: TierMap) -> float:
    """Estimate the size of one copy of all costly or much-read values in the cluster.

    A member may have nothing of the slots that it holds for an absent one. So only its usual slots
    count, and the estimate is too high after a handover.
    """
    table = ring_of(tier_map).best((node for node, *_ in tier_map.ring), tier_map.copies)
    slots = sum(member.id in nodes for member in heard for nodes in table)
    return sum(status.count("valuable_bytes") for status in heard.values()) * SLOTS / max(slots, 1)
