"""Finds replicas and voters that share a failure domain: a host or zone that can fail at once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tiercluster.cluster.protocol.routing import SLOTS, holders, ring_of
from tiercluster.tiermap import Member, TierMap, growth

OVERLOAD_FACTOR = 1.4  # a machine is overloaded with this many times its fair share of the copies
ROUNDING_SLOTS = 8  # this many further copies occur by chance, even in large rings


class FailureDomain(NamedTuple):
    """A machine or a zone, with a label for messages, such as ``host h1`` or ``zone a``."""

    label: str
    is_zone: bool

    @property
    def location(self) -> str:
        """The label with its preposition: ``on host h1`` or ``in zone a``."""
        return f"in {self.label}" if self.is_zone else f"on {self.label}"


class Concentration(NamedTuple):
    """A failure domain, and the number of slots that have all their copies in it."""

    domain: FailureDomain
    slots: int


class Overload(NamedTuple):
    """A machine's label, and its number of copies as a multiple of its fair share."""

    machine: str
    factor: float


class SharedVotes(NamedTuple):
    """A host or zone with so many voters that its loss would end the quorum.

    Attributes:
        domain: The host or zone.
        voters: The voters in it.
        replacement: A member that would spread the votes better by replacing the last of those
            voters, if there is one.
    """

    domain: FailureDomain
    voters: Sequence[Member]
    replacement: Member | None


def _machine_of(member: Member) -> FailureDomain:
    return FailureDomain(member.machine, is_zone=False)


def _zone_or_machine_of(member: Member) -> FailureDomain:
    return FailureDomain(member.domain, is_zone=bool(member.zone))


def slots_in_one_domain(tier_map: TierMap) -> list[Concentration]:
    """Find the machines or zones that hold all copies of some slots (groups of keys).

    If such a machine or zone fails, those slots are lost. The one with the most slots comes first.
    Slots that have only one copy anyway are not counted.
    """
    members_by_id = {member.id: member for member in tier_map.members}
    # `holders` lists the nodes of each slot. Many slots have the same nodes, so count those.
    slot_count_by_nodes = Counter(holders(tier_map))

    slots_by_domain = Counter[FailureDomain]()
    for nodes, slot_count in slot_count_by_nodes.items():
        members_with_copy = [
            members_by_id[node] for node in nodes if node not in tier_map.excluded_disks
        ]
        domain = _common_domain(members_with_copy)  # None if they are spread out
        if domain is not None and len(members_with_copy) > 1:
            slots_by_domain[domain] += slot_count

    concentrations = [Concentration(domain, slots) for domain, slots in slots_by_domain.items()]
    return sorted(concentrations, key=lambda item: (-item.slots, item.domain.label))


def _common_domain(members: Sequence[Member]) -> FailureDomain | None:
    """Return the machine, or else the zone, that contains all these members; None if none does."""
    for domain_of in (_machine_of, _zone_or_machine_of):
        domains = {domain_of(member) for member in members}
        if len(domains) == 1:
            return domains.pop()
    return None


def most_overloaded_machine(tier_map: TierMap) -> Overload | None:
    """Find the machine that holds the most copies compared with its fair share, if it is too many.

    Copies are spread over zones and hosts. So the only machine of a small zone, for example, gets
    more than its weight calls for. The result is None if no machine exceeds its fair share by the
    factor OVERLOAD_FACTOR.
    """
    if tier_map.is_rebalancing or not tier_map.spreads_copies_over_hosts:
        return None

    # Count the copies of slots that each machine gets while all members are up.
    machine_by_node = {member.id: member.machine for member in tier_map.present}
    nodes_by_slot = ring_of(tier_map).best(among=machine_by_node.keys(), count=tier_map.copies)
    actual_copies = Counter(machine_by_node[node] for nodes in nodes_by_slot for node in nodes)

    # Work out how many each machine would get in proportion to its weight.
    total_weight = sum(member.weight for member in tier_map.present)
    fair_copies = dict.fromkeys(actual_copies.keys(), 0.0)
    for member in tier_map.present:
        if member.machine in fair_copies:
            fair_copies[member.machine] += SLOTS * tier_map.copies * member.weight / total_weight

    overloads = [
        Overload(machine, factor=copies / fair_copies[machine])
        for machine, copies in actual_copies.items()
        if copies > OVERLOAD_FACTOR * fair_copies[machine] + ROUNDING_SLOTS
    ]
    return max(overloads, key=lambda overload: overload.factor, default=None)


def shared_votes(tier_map: TierMap) -> SharedVotes | None:
    """Find a machine, or else zone, with several Raft voters whose loss would end the quorum.

    If the tier map is kept in etcd, the members that grant leases to serve count as voters.
    """
    voters = [member for member in tier_map.members if member.votes or member.grants_leases]
    if not voters:
        return None
    total_votes = len(tier_map.raft_voters or voters)  # `raft_voters` is empty with etcd.

    for domain_of in (_machine_of, _zone_or_machine_of):  # First by machine, and then by zone.
        votes_by_domain = Counter(domain_of(voter) for voter in voters)
        domain, votes = votes_by_domain.most_common(1)[0]
        is_single_point_of_failure = votes > 1 and votes >= total_votes / 2
        if is_single_point_of_failure:
            voters_in_domain = [voter for voter in voters if domain_of(voter) == domain]
            voter_to_replace = voters_in_domain[-1]
            replacement = _better_placed_voter(
                tier_map, voter_to_replace, votes_by_domain, domain_of
            )
            return SharedVotes(domain, voters_in_domain, replacement)
    return None


def _better_placed_voter(
    tier_map: TierMap,
    old_voter: Member,
    votes_by_domain: Counter[FailureDomain],
    domain_of: Callable[[Member], FailureDomain],
) -> Member | None:
    """Suggest a member to replace a voter; None if that would only move the problem elsewhere."""
    new_voter = best_new_voter(tier_map, instead_of=old_voter.id)
    if new_voter is None:
        return None

    votes_in_old_domain = votes_by_domain[domain_of(old_voter)]
    votes_in_new_domain = votes_by_domain[domain_of(new_voter)] + 1
    return new_voter if votes_in_new_domain < votes_in_old_domain else None


def shared_host(tier_map: TierMap) -> str | None:
    """Return a host name that several nodes report, as cloned machines do; None if there is none.

    The shards of a node count as one node.
    """
    nodes = [member for member in tier_map.present if not tier_map.is_additional_shard(member)]
    node_counts = Counter(node.host for node in nodes if node.host)

    for host, node_count in node_counts.items():
        if node_count > 1:
            return host
    return None


def best_new_voter(tier_map: TierMap, instead_of: str) -> Member | None:
    """Choose a member to replace the voter ``instead_of``; None if no member is suitable.

    The aim is to spread the votes: a machine without a voter is best, and then the zone with the
    fewest votes.
    """
    remaining_voters = [voter for voter in tier_map.voters if voter.id != instead_of]
    machines_with_voter = {voter.machine for voter in remaining_voters}
    votes_by_zone = Counter(voter.domain for voter in remaining_voters)

    # Rule out the machines that have a voter. The old voter's own machine is an exception, because
    # moving a vote within that machine does not give it more votes than it has now.
    unsuitable_machines = set(machines_with_voter)
    for voter in tier_map.voters:
        if voter.id == instead_of:
            unsuitable_machines.discard(voter.machine)

    candidates = [
        member
        for member in growth.willing(tier_map)  # the non-voters that would accept a vote
        if member.machine not in unsuitable_machines and not member.unreachable_by
    ]

    def nearby_votes(member: Member) -> tuple[bool, int]:
        """Return a sort key: whether its machine has a voter, and then its zone's votes."""
        return member.machine in machines_with_voter, votes_by_zone[member.domain]

    return min(candidates, key=nearby_votes, default=None)
