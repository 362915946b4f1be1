"""Groups a cluster's members by machine, for display and operators' commands.

A node that runs with several shards has one member for each, and is named after the first.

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

    If the whole cluster is on one host, as with `tiercluster dev`, a single group would say
    nothing. Each node then counts as a machine: n1 with its shards n1.1 and n1.2, for example.
    """
    is_single_host = len({member.host for member in tier_map.present}) == 1

    groups: dict[str, list[Member]] = {}
    for member in sorted(tier_map.present, key=_display_order):
        group_key = tier_map.node_id_of(member) if is_single_host else member.machine
        groups.setdefault(group_key, []).append(member)

    return [
        Machine(name=_machine_name(members, tier_map), members=tuple(members))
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
    matches = [
        member
        for member in tier_map.members
        if member.id == name or tier_map.node_id_of(member) == name
    ]
    if name and not matches:  # Try it as a host name.
        matches = [member for member in tier_map.members if member.host == name]

    current_members = [member for member in matches if member.state is not NodeState.LEFT]
    if current_members:
        return sorted(current_members, key=_display_order)
    return sorted(_most_recently_removed(matches), key=_display_order)


def _most_recently_removed(removed_members: list[Member]) -> list[Member]:
    """Return the members that the latest removal took out of the cluster.

    For example, n1.2 was retired long ago, and later n1 and n1.1 were removed together. An operator
    who now says "n1" means only n1 and n1.1.
    """
    # For a removed member, `since_version` is the map version of its removal.
    latest_removal = max((member.since_version for member in removed_members), default=0)
    return [member for member in removed_members if member.since_version == latest_removal]


def _machine_name(members: list[Member], tier_map: TierMap) -> str:
    """Name a machine after its only node, or after its host if it runs several nodes."""
    node_ids = {tier_map.node_id_of(member) for member in members}
    return node_ids.pop() if len(node_ids) == 1 else members[0].host


def _display_order(member: Member) -> tuple[str, int, str]:
    """Return a sort key that orders members by node, and a node's shards by their number."""
    return member.first_member, len(member.id), member.id
