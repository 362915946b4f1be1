"""What the loss of one host or zone would cost: copies and votes that share a failure domain."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from operator import attrgetter, itemgetter
from typing import NamedTuple

from tiercluster.cluster.protocol.routing import SLOTS, holders, ring_of
from tiercluster.tiermap import Member, TierMap, growth

OVERLOAD = 1.4  # copies of a machine, as a multiple of its share by weight
ROUNDING_SLOTS = 8  # so many more than that come about in large rings, too
_LEVELS: tuple[Callable[[Member], str], ...] = (attrgetter("machine"), attrgetter("domain"))


class SharedVotes(NamedTuple):
    """A host or zone with so many voters that its loss would end the quorum.

    Attributes:
        domain: The label of the host or zone.
        voters: The voters in it.
        instead: A member that would spread the votes better by replacing one of them, if any.
    """

    domain: str
    voters: Sequence[Member]
    instead: Member | None


def slots_in_one_domain(tier_map: TierMap) -> list[tuple[str, int]]:
    """Find the machines, or else zones, that hold all copies of some slots.

    Returns:
        Pairs of a domain's label and its number of such slots, the highest number first. Slots with
        only one copy are not counted.
    """
    members = {m.id: m for m in tier_map.members}
    found = Counter[str]()
    for kept_by, slots in Counter(holders(tier_map)).items():
        nodes = [node for node in kept_by if node not in tier_map.unplaced]
        shared = ({level(members[node]) for node in nodes} for level in _LEVELS)
        if len(nodes) > 1 and (names := next((s for s in shared if len(s) == 1), None)):
            found[names.pop()] += slots
    return sorted(found.items(), key=lambda pair: (-pair[1], pair[0]))


def overloaded(tier_map: TierMap) -> tuple[str, float] | None:
    """Find the machine that is most overloaded with replicas because zones or hosts are unequal.

    Returns:
        The machine's label, and its copies as a multiple of its share by weight, assuming that all
        members serve. None if no machine exceeds OVERLOAD.
    """
    present = tier_map.present
    copies = tier_map.copies
    if tier_map.old_ring or not any(host for *_, host in tier_map.ring):
        return None
    machine_of = {m.id: m.machine for m in present}
    table = ring_of(tier_map).best(machine_of, copies)
    held = Counter(machine_of[node] for nodes in table for node in nodes)
    total = sum(m.weight for m in present)
    shares = dict.fromkeys(held, 0.0)
    for member in present:
        if member.machine in shares:
            shares[member.machine] += SLOTS * copies * member.weight / total
    times = {
        name: held[name] / share
        for name, share in shares.items()
        if held[name] > OVERLOAD * share + ROUNDING_SLOTS
    }
    return max(times.items(), key=itemgetter(1), default=None)


def shared_votes(tier_map: TierMap) -> SharedVotes | None:
    """Find a machine, or else zone, with several Raft voters whose loss would end the quorum.

    If the tier map is kept in etcd, the members that grant leases to serve count as voters.
    """
    voters = tuple(m for m in tier_map.members if m.votes or m.grants_leases)
    for level in _LEVELS:
        votes = Counter(map(level, voters))
        for name, count in votes.most_common(1):
            if count > 1 and 2 * count >= len(tier_map.raft_voters or voters):
                inside = [voter for voter in voters if level(voter) == name]
                best = best_new_voter(tier_map, inside[-1].id)
                helps = best is not None and votes[level(best)] + 1 < count
                return SharedVotes(name, inside, best if helps else None)
    return None


def shared_host(tier_map: TierMap) -> str:
    """Return a host name that several nodes report, as cloned machines do; empty if none.

    The shards of a node count as one node.
    """
    node_of = tier_map.started_as()
    hosts = Counter(m.host for m in tier_map.present if m.host and node_of[m.id] == m.id)
    return next((host for host, nodes in hosts.items() if nodes > 1), "")


def best_new_voter(tier_map: TierMap, instead_of: str) -> Member | None:
    """Choose a member to replace a voter; None if no member is suitable.

    The member is healthy, and on a machine without another voter, or else on that of the old voter.
    Its zone has the fewest votes.
    """
    others = [voter for voter in tier_map.voters if voter.id != instead_of]
    machines = {m.machine for m in others}
    taken = machines - {m.machine for m in tier_map.voters if m.id == instead_of}
    votes = Counter(m.domain for m in others)
    free = (m for m in growth.willing(tier_map) if m.machine not in taken and not m.unreachable_by)
    return min(free, key=lambda m: (m.machine in machines, votes[m.domain]), default=None)


def where(domain: str) -> str:
    """Put a preposition before a domain's label: ``on host h1`` or ``in zone a``."""
    return f"{'in' if domain.startswith('zone ') else 'on'} {domain}"
