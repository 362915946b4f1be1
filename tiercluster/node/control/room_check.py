"""Whether a new node's disk can hold the costly values that its weight would bring it. Pure.

    DUE --the map lists this machine, or has no working disk--> PASSED
    DUE --> ASKING --the members' statuses--> PASSED or REFUSED

The map has no sizes, so the node asks some members before its first join. A node that has no more
weight per byte than they have always passes, so a full cluster can grow (decision 0103).
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto

from tiercluster.cluster.protocol.node_status import NodeStatus
from tiercluster.cluster.protocol.routing import SLOTS, ring_of, serving_nodes
from tiercluster.common.units import short_size
from tiercluster.node.settings import NodeSettings
from tiercluster.store.ranking import NEWCOMERS_SHARE
from tiercluster.tiermap import MIN_MEMBERS_FOR_COPIES, Member, Tier, TierMap, has_working_disk

from .actions import Action, AskStatuses, log

MAX_ASKED = 5  # members; keys are spread by hash, so the heaviest few speak for all
ROUNDING = 1.02  # default and advised weights have three digits
DISPROPORTION = 2.0  # a weight that is off by more than this factor gets a warning
NO_ROOM = (
    "{node} cannot join: its weight would bring it costly or much-read values of {times:.1f} times "
    "the room on its disk, and their last copies could be evicted: {advice}"
)


class RoomStage(Enum):
    """How far the check is. The module docstring shows the transitions."""

    DUE = auto()
    ASKING = auto()
    PASSED = auto()
    REFUSED = auto()


class RoomCheck:
    """Holds back a machine's first join until it is known to have room.

    Attributes:
        stage: The node may join only once this is PASSED.
        refusal: The error to exit with; empty unless the node is REFUSED.
    """

    def __init__(self, settings: NodeSettings, stage: RoomStage) -> None:
        self._settings = settings
        self.stage = stage
        self.refusal = ""

    def begin(self, tier_map: TierMap) -> list[Action]:
        """Ask the members, if the check is due. The map must be current."""
        if self.stage is not RoomStage.DUE:
            return []
        members = sorted(filter(has_working_disk, tier_map.serving), key=lambda m: -m.weight)
        if tier_map.member(self._settings.key_name) or not members:
            self.stage = RoomStage.PASSED
            return []
        self.stage = RoomStage.ASKING
        return [AskStatuses(tuple(members[:MAX_ASKED]))]

    def judge(self, statuses: Mapping[str, NodeStatus], tier_map: TierMap) -> list[Action]:
        """Decide by the members' statuses, and return any warning. Silence refuses nobody."""
        settings = self._settings
        self.stage = RoomStage.PASSED
        heard = {m: statuses[m.id] for m in tier_map.serving if m.id in statuses}
        their_bytes = sum(status.tier(Tier.COLD).capacity_bytes for status in heard.values())
        if not their_bytes:
            return [log("warning", "room_not_checked", because="no member has told its size")]
        own_bytes = settings.cold.capacity_bytes
        weight_per_byte = sum(member.weight for member in heard) / their_bytes
        excess = settings.weight / (own_bytes * weight_per_byte)
        due_bytes = _valuable_bytes(heard, tier_map) * _share(settings.weight, tier_map)
        times = due_bytes / (own_bytes - own_bytes // NEWCOMERS_SHARE)
        advice = _advice(settings, weight_per_byte)
        if excess > ROUNDING and times > 1:
            self.stage = RoomStage.REFUSED
            self.refusal = NO_ROOM.format(node=settings.id, times=times, advice=advice)
        elif max(excess, 1 / excess) > DISPROPORTION:
            return [log("warning", "weight_out_of_proportion", remedy=advice)]
        return []


def _valuable_bytes(heard: Mapping[Member, NodeStatus], tier_map: TierMap) -> float:
    """Estimate the size of one copy of all costly or much-read values in the cluster."""
    table = ring_of(tier_map).best(serving_nodes(tier_map), tier_map.copies)
    slots = sum(member.id in nodes for member in heard for nodes in table)
    return sum(status.count("valuable_bytes") for status in heard.values()) * SLOTS / max(slots, 1)


def _share(weight: float, tier_map: TierMap) -> float:
    """Estimate the largest share of all values that a new member of this weight has to hold."""
    # Nodes that join at once do not see each other. That only lowers their shares, unless together
    # they make the cluster large enough for replicas. So count on as many equals as that takes.
    present = sum(member.weight for member in tier_map.present)
    joining = max(1, MIN_MEMBERS_FOR_COPIES - len(tier_map.present))
    together = tier_map.replicas * weight / (present + joining * weight)
    return min(1.0, max(weight / (present + weight), together))


def _advice(settings: NodeSettings, weight_per_byte: float) -> str:
    """Name the weight that is in proportion. A shard does not know its machine's size."""
    if settings.shard_of:
        return f"give it a --weight of {weight_per_byte * 2**30:.3g} for each GiB of --cold"
    size_bytes = settings.cold.capacity_bytes
    return (
        f"start it with --weight {size_bytes * weight_per_byte:.3g}, which suits a --cold of "
        f"{short_size(size_bytes)} in this cluster"
    )
