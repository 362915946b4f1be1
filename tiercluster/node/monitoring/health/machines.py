"""Groups a cluster's members by machine, for display and operators' commands.

See docs/design/placement.md#shards-and-machines.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from tiercluster.tiermap import Member, NodeState, TierMap

FEW_MEMBERS = 8  # with more, only the tiers that are not well are listed below their machines
MANY_MACHINES = 16  # with more, each gets one line, even if it has one member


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
    """Group the members that have not LEFT by machine.

    If all members share one host, as with `dev`, each node counts as a machine, because a single
    group would tell the reader nothing.
    """
    present = tier_map.present
    node_of = tier_map.started_as()
    is_one_host = len({m.host for m in present}) == 1
    groups: dict[str, list[Member]] = {}
    for member in sorted(present, key=_order):
        key = node_of[member.id] if is_one_host else member.machine
        groups.setdefault(key, []).append(member)
    return [Machine(_name(members, node_of), tuple(members)) for members in groups.values()]


def is_grouped(found: Sequence[Machine]) -> bool:
    """Return whether to display members by machine: with zones, shards, or many machines."""
    return len(found) > MANY_MACHINES or any(
        machine.zone or machine.members[1:] for machine in found
    )


def members_named(tier_map: TierMap, name: str) -> list[Member]:
    """Resolve a name from an operator to a node with all its shards, or else to a host's members.

    Removed (LEFT) members are returned only if all matches were removed, and then only those that
    were removed last: a machine may once have had more shards.
    """
    node_of = tier_map.started_as()
    named = [m for m in tier_map.members if name in (m.id, node_of[m.id])]
    named = named or [m for m in tier_map.members if name and m.host == name]
    last = max((m.since_version for m in named), default=0)
    present = [m for m in named if m.state is not NodeState.LEFT]
    return sorted(present or [m for m in named if m.since_version == last], key=_order)


def _name(members: list[Member], node_of: dict[str, str]) -> str:
    nodes = {node_of[member.id] for member in members}
    return nodes.pop() if len(nodes) == 1 else members[0].host


def _order(member: Member) -> tuple[str, int, str]:
    return member.first_member, len(member.id), member.id
