"""Groups a cluster's members by machine, for display and operators' commands.

A node that runs with several *shards* has one member for each, and is named after the first.

See docs/design/placement.md#shards-and-machines.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from tiercluster.tiermap import Member, NodeState, TierMap

FEW_MEMBERS = 8  # with more members, only unhealthy tiers are listed below their machines
MANY_MACHINES = 16  # with more machines, each gets a single line, even if it has one member


@dataclass(frozen=True, slots=True)
class Machine:
    """The members that run on one machine.

    Attributes:
        name: The id of the machine's node, or the host name if it runs several nodes.
        members: The members, ordered by node and shard number.
    """

    name: str
    members: tuple[Member, ...]

    @property
    def host(self) -> str:
        return self.members[0].host

    @property
    def zone(self) -> str:
        return self.members[0].zone

    @property
    def member_noun(self) -> str:
        """The plural for this machine's members in messages: "shards" or "nodes"."""
        return "shards" if self.name == self.members[0].first_member else "nodes"


def machines(tier_map: TierMap) -> list[Machine]:
    """Group the cluster's current members by machine.

    A node may run several members, its shards: n1.2 is a shard of n1. If the whole cluster is on
    one host, as with `tiercluster dev`, a single group would say nothing, so each node is a group.
    """
    node_by_member = tier_map.first_shard_ids()
    is_single_host = len({member.host for member in tier_map.present}) == 1

    groups: dict[str, list[Member]] = {}
    for member in sorted(tier_map.present, key=_display_order):
        group_key = node_by_member[member.id] if is_single_host else member.machine
        groups.setdefault(group_key, []).append(member)

    return [
        Machine(name=_machine_name(members, node_by_member), members=tuple(members))
        for members in groups.values()
    ]


def is_grouped(all_machines: Sequence[Machine]) -> bool:
    """Return whether to display members by machine: with zones, shards, or many machines."""
    if len(all_machines) > MANY_MACHINES:
        return True
    return any(machine.zone or len(machine.members) > 1 for machine in all_machines)


def members_named(tier_map: TierMap, name: str) -> list[Member]:
    """Return the members that an operator means by a name, such as "n1", "n1.2" or a host name.

    A node's name stands for all its shards: "n1" matches n1, n1.2 and so on. Members that were
    removed from the cluster (LEFT) are returned only if no current member matches.
    """
    node_by_member = tier_map.first_shard_ids()
    matches = [
        member for member in tier_map.members if name in (member.id, node_by_member[member.id])
    ]
    if name and not matches:  # Try it as a host name.
        matches = [member for member in tier_map.members if member.host == name]

    present_matches = [member for member in matches if member.state is not NodeState.LEFT]
    if present_matches:
        return sorted(present_matches, key=_display_order)

    # All matches were removed. The node may have had more shards long ago, so return only those
    # that were removed last. `since_version` is the map version of the removal.
    last_removal = max((member.since_version for member in matches), default=0)
    removed_last = [member for member in matches if member.since_version == last_removal]
    return sorted(removed_last, key=_display_order)


def _machine_name(members: list[Member], node_by_member: dict[str, str]) -> str:
    """Name a machine after its only node, or after its host if it runs several nodes."""
    nodes = {node_by_member[member.id] for member in members}
    return nodes.pop() if len(nodes) == 1 else members[0].host


def _display_order(member: Member) -> tuple[str, int, str]:
    """Return a sort key that orders members by node, and a node's shards by their number."""
    return member.first_member, len(member.id), member.id
