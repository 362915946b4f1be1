"""Checks, before a node joins, that the disks have room for the share of keys (weight) it asks for.

A machine runs one or more members (shards), which divide its weight among them. Its *current
weight* is the one in the map, and is 0 for a new machine.

    DUE --the machine has this weight already, or no other has a working disk--> PASSED
    DUE --> ASKING --the members' statuses--> PASSED, perhaps with the current weight, or REFUSED

The map has no sizes, so the node asks some members before it joins. It compares its weight with a
*fallback*: a member's current weight, or for a new node the one in proportion to its disk. The
weight passes unless the fullest disk would overflow, and by more than with the fallback. So a full
cluster can grow, and its disks can be enlarged one by one (docs/design/placement.md#unequal-disks).

All shards of a machine count as one disk, because a change of their number moves nothing away.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from math import fsum, isclose
from typing import NamedTuple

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
MAX_SAMPLED_MACHINES = 5
ROUNDING_TOLERANCE = 1.02  # default and advised weights have three digits
MAX_DEVIATION_FACTOR = 2.0  # a weight that is off by more than this factor gets a warning
NO_ROOM = (
    "a weight of {weight:.3g} would assign {node} expensive or frequently read values that "
    "need up to {times:.1f} times the room on its disk, and their last copies could be evicted"
)


class RoomStage(Enum):
    """The progress of the check, before a join, that the disks have room for this node's weight."""

    DUE = auto()
    ASKING = auto()
    PASSED = auto()
    REFUSED = auto()


class _Disk(NamedTuple):
    """A disk's size, and the weight that determines its share of the keys."""

    weight: float
    size_bytes: float


class _DiskLoad(NamedTuple):
    """How full a node's disk would be. A ``fill_ratio`` above 1 means that it would overflow."""

    fill_ratio: float
    node: str


class RoomCheck:
    """Holds back a join that changes the machine's weight, until the disks are known to have room.

    Attributes:
        stage: The node may join only once this is PASSED.
        weight: The weight to join with.
        refusal: The error to exit with; None unless the node is REFUSED.
    """

    def __init__(self, settings: NodeSettings, stage: RoomStage) -> None:
        self._settings = settings
        self.stage = stage
        self.weight = settings.weight
        self.refusal: str | None = None

        # These are totals over all shards of the machine. A new machine's current weight is zero.
        self._requested_weight = settings.weight * settings.shares
        self._current_weight = 0.0
        self._size_bytes = settings.cold.capacity_bytes * settings.shares

    def begin(self, tier_map: TierMap) -> list[Action]:
        """If this machine asks for a new weight, ask a few other machines how full their disks are.

        The answers go to `judge_weight`. The map must be current. Only the first call has any
        effect.
        """
        if self.stage is not RoomStage.DUE:
            return []
        self.stage = RoomStage.PASSED  # unless there turns out to be something to check

        others = self._members_of_other_machines(tier_map)
        self._current_weight = _weight_of_this_machine(others, tier_map)
        if not others or not self._is_weight_changed(tier_map):
            return []

        members_with_disk = [
            member for member in others if member.serves and has_working_disk(member)
        ]
        if tier_map.is_stopped or not members_with_disk:
            return [_log_skipped_check(because="no other disk is in service")]

        self.stage = RoomStage.ASKING

        # Ask one member on each of a few machines.
        one_per_machine = {tier_map.node_id_of(member): member for member in members_with_disk}

        # The members with the largest weights store the most keys, and so are the best sample.
        heaviest_first = sorted(one_per_machine.values(), key=lambda member: -member.weight)
        return [AskStatuses(tuple(heaviest_first[:MAX_SAMPLED_MACHINES]))]

    def _members_of_other_machines(self, tier_map: TierMap) -> list[Member]:
        """Return all members, except for this one and the other shards of its machine."""
        return [
            member
            for member in tier_map.present
            if member.id != self._settings.id and tier_map.node_id_of(member) != self._machine_name
        ]

    @property
    def _machine_name(self) -> str:
        """The id of this machine's first shard: ``n1`` for the shards ``n1`` and ``n1.3``."""
        return self._settings.key_name

    @property
    def _is_new_machine(self) -> bool:
        """Whether the map has no weight for this machine yet. Valid once `begin` has run."""
        return self._current_weight == 0

    def _is_weight_changed(self, tier_map: TierMap) -> bool:
        """Return whether this member asks for a different total weight for its machine.

        The shards of a machine (n1, n1.1, ...) divide its weight among them. Adding or retiring a
        shard does not change the total.
        """
        me = tier_map.member(self._settings.id)
        if me is None or me.is_newly_readmitted:
            # We join as a new member. A first shard (n1) brings a new machine's weight, whereas an
            # additional shard (n1.2) only takes a part of that weight.
            return self._settings.id == self._machine_name  # whether we are the first shard

        was_removed = me not in tier_map.present
        is_being_retired = self.weight <= MIN_WEIGHT
        if was_removed or is_being_retired:
            return False

        # The map may have accepted our weight at an earlier start. `_current_weight` does not show
        # that until the keys have finished moving, because it comes from the old hash ring.
        is_already_accepted = tier_map.is_rebalancing and self.weight == me.weight
        if is_already_accepted:
            return False
        return not isclose(self._requested_weight, self._current_weight)

    def judge_weight(self, statuses: Mapping[str, NodeStatus], tier_map: TierMap) -> list[Action]:
        """Accept or decline this node's weight, given some members' statuses; return warnings."""
        self.stage = RoomStage.PASSED  # unless the weight is declined below
        sample = {
            member: statuses[member.id]
            for member in tier_map.serving
            if member.id in statuses and _disk_size_of(statuses[member.id]) > 0
        }
        if not sample:
            return [_log_skipped_check(because="no member has reported the size of its disk")]

        # With the ideal weight, this node's disk would be as full as the sampled ones.
        weight = self._requested_weight
        ideal_weight = self._size_bytes * _weight_per_byte(sample)

        fullest = self._estimate_fullest_disk(weight, sample, tier_map)
        if fullest.fill_ratio > 1:  # That disk would overflow.
            reason = NO_ROOM.format(weight=weight, node=fullest.node, times=fullest.fill_ratio)

            # A cluster that is full already must be able to grow, so an overflow alone is no reason
            # to decline a weight. Compare with the current weight or, for a new machine, the ideal.
            fallback_weight = self._current_weight or ideal_weight
            fullest_with_fallback = self._estimate_fullest_disk(fallback_weight, sample, tier_map)
            if fullest.fill_ratio > ROUNDING_TOLERANCE * fullest_with_fallback.fill_ratio:
                return self._decline(reason, self._advise(ideal_weight), tier_map)

            # The overflow is no worse than with the fallback weight, so the weight is accepted.
            if weight < self._current_weight:
                return [log("warning", "disks_too_small", because=reason, remedy="increase --cold")]

        # The weight is accepted, but deserves a warning if it is far from the ideal.
        deviation_factor = max(weight / ideal_weight, ideal_weight / weight)
        if deviation_factor > MAX_DEVIATION_FACTOR:
            return [log("warning", "weight_out_of_proportion", remedy=self._advise(ideal_weight))]
        return []

    def _advise(self, ideal_weight: float) -> str:
        """Return the text that tells the operator which weight suits this node's disk."""
        return (
            f"start it with --weight {ideal_weight:.3g}, which suits a --cold of "
            f"{short_size(round(self._size_bytes))} in this cluster"
        )

    def _estimate_fullest_disk(
        self, weight: float, sample: Mapping[Member, NodeStatus], tier_map: TierMap
    ) -> _DiskLoad:
        """Estimate which disk would be the fullest if this machine had the given weight.

        Each disk stores a share of the cluster's valuable entries, in proportion to its weight. The
        total size of those entries is extrapolated from ``sample``, the statuses of some members.
        """
        # Our own disk may overflow. So may the sampled ones, unless this machine is new: a new
        # machine only takes entries off the other disks.
        disks = {self._machine_name: _Disk(weight, self._size_bytes)}
        if not self._is_new_machine:
            for member, status in sample.items():
                disks[member.id] = _Disk(member.weight, _disk_size_of(status))

        # A part of each disk is reserved for recently written values.
        usable_fraction = 1 - 1 / NEWCOMERS_SHARE
        space_for_all_values = _valuable_bytes(sample, tier_map) / usable_fraction
        share_per_weight = self._share_per_weight(weight, tier_map)

        loads = []
        for node, disk in disks.items():
            share_of_values = min(1, disk.weight * share_per_weight)
            fill_ratio = space_for_all_values * share_of_values / disk.size_bytes
            loads.append(_DiskLoad(fill_ratio, node))
        return max(loads)

    def _share_per_weight(self, weight: float, tier_map: TierMap) -> float:
        """Return the fraction of all values that a disk would store for each unit of its weight.

        ``weight`` is the weight that this machine is assumed to have. For example, with 2 copies of
        each value and a total weight of 8, each unit of weight stands for a quarter of the values.
        """
        others = self._members_of_other_machines(tier_map)
        total_weight = weight + sum(member.weight for member in others)
        if not self._is_new_machine:
            return tier_map.copies / total_weight

        # A cluster keeps replicas only once it has MIN_MEMBERS_FOR_COPIES members. If it has fewer,
        # the missing ones may be joining right now, unseen by us. Assume that they have our weight.
        members_after_join = len(tier_map.present) + 1
        unseen_node_count = max(0, MIN_MEMBERS_FOR_COPIES - members_after_join)
        weight_with_unseen_nodes = total_weight + unseen_node_count * weight

        # We cannot tell whether they will come, so take the worse case.
        share_without_replicas = 1 / total_weight
        share_with_replicas = tier_map.replicas / weight_with_unseen_nodes
        return max(share_without_replicas, share_with_replicas)

    def _decline(self, reason: str, advice: str, tier_map: TierMap) -> list[Action]:
        """Reject the requested weight, because the disks have no room for it.

        A new node may then not join. An existing member joins with its current weight instead,
        because the cluster needs its disk.
        """
        me = tier_map.member(self._settings.id)
        if me is None or self._is_new_machine:
            self.stage = RoomStage.REFUSED
            self.refusal = f"{self._settings.id} cannot join: {reason}: {advice}"
            return []

        # The machine's weight is divided equally among the members that it runs.
        members_on_machine = self._settings.shares
        member_weight = max(self._current_weight / members_on_machine, MIN_WEIGHT)
        if isclose(member_weight, me.weight):
            self.weight = me.weight  # A rounding error must not look like a change.
        else:
            self.weight = member_weight

        remedy = f"weights are relative to those of the other nodes: add disk space, or {advice}"
        return [log("warning", "weight_kept", weight=self.weight, because=reason, remedy=remedy)]


def _disk_size_of(status: NodeStatus) -> int:
    return status.tier(Tier.COLD).capacity_bytes


def _weight_of_this_machine(members_elsewhere: list[Member], tier_map: TierMap) -> float:
    """Return the total weight of this machine's members in the hash ring that is in force."""
    all_ids = {member.id for member in tier_map.present}
    ids_elsewhere = {member.id for member in members_elsewhere}
    own_ids = all_ids - ids_elsewhere
    return fsum(weight for node, weight, _, _ in tier_map.ring if node in own_ids)


def _weight_per_byte(sample: Mapping[Member, NodeStatus]) -> float:
    """Return the average weight that these members have for each byte of their disks."""
    total_weight = sum(member.weight for member in sample)
    total_bytes = sum(_disk_size_of(status) for status in sample.values())
    return total_weight / total_bytes


def _valuable_bytes(sample: Mapping[Member, NodeStatus], tier_map: TierMap) -> float:
    """Estimate the size of one copy of all valuable entries in the cluster.

    The estimate extrapolates from the slots that the sampled members usually hold. Slots that they
    hold for an absent member may be empty, so these are not counted. As a result the estimate is
    too high after a handover.
    """
    ring_nodes = (node for node, *_ in tier_map.ring)
    holders_by_slot = ring_of(tier_map).best(ring_nodes, tier_map.copies)

    sampled_slots = 0
    for member in sample:
        sampled_slots += sum(1 for holders in holders_by_slot if member.id in holders)

    sampled_bytes = sum(status.count("valuable_bytes") for status in sample.values())
    return sampled_bytes * SLOTS / max(sampled_slots, 1)


def _log_skipped_check(because: str) -> Action:
    """Return the warning that this node joins although the room could not be checked."""
    return log(
        "warning",
        "room_not_checked",
        because=because,
        effect="this node joins without checking that the disks can hold their shares of the keys",
    )
