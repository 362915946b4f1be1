"""Spreads the copies of each slot over failure domains: zones, and the hosts within them.

    nodes by score     a1 a2 b1 a3 b2 b3      (two hosts, a and b; two copies)
    preference list    a1 b1 a2 b2 a3 b3      the domains take turns
    holders            a1 b1
    while b1 is out    a1    a2 b2            as far as the next domain, and none is skipped

Nodes are named by their index in the ring. docs/design/placement.md#zones-and-hosts has the
reasons.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from math import ceil, fsum
from typing import NamedTuple

from tiercluster.tiermap import RingEntries

SPREAD = 9  # the first choices of a slot, in which domains take turns: three rounds of three
EXTRA_HOLDERS = 2  # how many more holders than copies a slot may have, to reach another domain
TIGHT = 0.35  # a slot has little choice if it is barred from more than this share of all weight


class _Crowded(NamedTuple):
    """The zones and hosts to avoid when choosing the next node for a slot's copies.

    ``hosts`` lists only those outside ``zones``.
    """

    zones: frozenset[int]
    hosts: frozenset[int]


class Domains:
    """Spreads the copies of each slot over the zones and hosts of the cluster's nodes."""

    def __init__(self, entries: RingEntries) -> None:
        # Each entry is a node's (id, weight, zone, host). The lists are indexed like the entries.
        self._index = {node: index for index, (node, _, _, _) in enumerate(entries)}
        self._weights = [weight for _, weight, _, _ in entries]
        self._zones = [zone for _, _, zone, _ in entries]
        self._hosts = [host for _, _, _, host in entries]

        self._zone_of = dict(zip(self._hosts, self._zones, strict=True))  # by host
        self._zone_sizes = Counter(self._zones)  # a size is a number of nodes
        self._host_sizes = Counter(self._hosts)
        self._host_counts_by_zone = Counter(self._zone_of.values())
        self._zone_weights = _weights_by_domain(self._zones, self._weights)
        self._host_weights = _weights_by_domain(self._hosts, self._weights)

    def choose(self, ranked: list[list[int]], rank: int, room: list[int] | None) -> None:
        """Choose each slot's node at position ``rank``, so that failure domains alternate.

        The choice is the best remaining node whose zone, and then whose host, the slot has used
        least.

        Args:
            ranked: Each slot's nodes, best first. The lists are reordered in place.
            rank: The position to fill. Earlier positions are final.
            room: How many slots each node may take, unless the domains leave no choice; None for no
                limit.
        """
        # Find the domains that each slot should avoid. Slots with the same hosts share the result.
        crowded_by_hosts: dict[tuple[int, ...], _Crowded] = {}
        slots = []
        for order in ranked:
            used_hosts = tuple(sorted([self._hosts[node] for node in order[:rank]]))
            if used_hosts not in crowded_by_hosts:
                crowded_by_hosts[used_hosts] = self._crowded_domains(used_hosts)
            slots.append((crowded_by_hosts[used_hosts], order))

        if room is not None:
            self._choose_evenly(slots, rank, room)
            return

        # Without a limit, pretend that each node always has room for one more slot.
        unlimited_room = [1] * len(self._weights)
        for crowded, order in slots:
            position = self._first_eligible_position(order, rank, crowded, unlimited_room)
            order.insert(rank, order.pop(position))

    def _choose_evenly(
        self, slots: list[tuple[_Crowded, list[int]]], rank: int, room: list[int]
    ) -> None:
        """Choose each slot's node at position ``rank``, keeping each node within its ``room``.

        Args:
            slots: For each slot, the zones and hosts to avoid, and its nodes, best first.
                The chosen node is moved to the position ``rank`` of that list.
            rank: The position to fill. Earlier positions are final.
            room: How many more slots each node may take, by node index. It is counted down.
        """
        # How many slots with each set of domains to avoid have yet to choose.
        waiting_counts = Counter(crowded for crowded, _ in slots)

        for crowded, order in self._most_constrained_first(slots):
            position = self._first_eligible_position(order, rank, crowded, room)
            are_eligible_nodes_full = position == 0
            if are_eligible_nodes_full:
                self._grant_more_room(waiting_counts[crowded], order[rank:], crowded, room)
                position = self._first_eligible_position(order, rank, crowded, room)

            order.insert(rank, order.pop(position))
            chosen_node = order[rank]
            room[chosen_node] -= 1
            waiting_counts[crowded] -= 1

    def _most_constrained_first(
        self, slots: list[tuple[_Crowded, list[int]]]
    ) -> list[tuple[_Crowded, list[int]]]:
        """Sort the slots so that those which must avoid a large share of the cluster come first.

        Otherwise slots that could go anywhere would fill the few nodes that are open to the
        constrained slots, and those nodes would end up overloaded.
        """
        # All shares below TIGHT count as equal, so that those slots keep their order. Otherwise a
        # slight change of the weights would move many slots.
        total_weight = fsum(self._weights)
        excluded_share = {
            crowded: max(TIGHT, self._weight_of(crowded) / total_weight)
            for crowded in {crowded for crowded, _ in slots}
        }
        return sorted(slots, key=lambda slot: excluded_share[slot[0]], reverse=True)

    def _first_eligible_position(
        self, order: list[int], rank: int, crowded: _Crowded, room: list[int]
    ) -> int:
        """Return the first index in ``order``, from ``rank`` on, whose node may take the slot.

        The node must have ``room`` left, and be outside the ``crowded`` zones and hosts. The result
        is 0 if there is no such node.
        """
        zones, hosts = crowded
        for position in range(rank, len(order)):
            node = order[position]
            if room[node] > 0 and self._zones[node] not in zones and self._hosts[node] not in hosts:
                return position
        return 0

    def _grant_more_room(
        self, slots: int, nodes: list[int], crowded: _Crowded, room: list[int]
    ) -> None:
        """Set quotas in ``room``, so that the nodes can take ``slots`` more slots in all.

        The quotas follow the nodes' weights. Nodes in ``crowded`` zones and hosts are left out.
        """
        zones, hosts = crowded
        eligible = [
            node
            for node in nodes
            if self._zones[node] not in zones and self._hosts[node] not in hosts
        ]
        total_weight = fsum(self._weights[node] for node in eligible)
        for node in eligible:
            room[node] = ceil(slots * self._weights[node] / total_weight)

    def _crowded_domains(self, used_hosts: tuple[int, ...]) -> _Crowded:
        """Return the zones and hosts to avoid for a slot's next copy.

        ``used_hosts`` lists the hosts of the nodes that were already chosen for the slot.
        """
        used_zones = [self._zone_of[host] for host in used_hosts]
        zones = _overused_domains(used_zones, self._zone_sizes, domain_count=len(self._zone_sizes))

        # Hosts matter only in the zones that remain.
        remaining_used_hosts = [host for host in used_hosts if self._zone_of[host] not in zones]
        remaining_host_count = len(self._zone_of) - sum(
            self._host_counts_by_zone[zone] for zone in zones
        )
        hosts = _overused_domains(
            remaining_used_hosts, self._host_sizes, domain_count=remaining_host_count
        )
        return _Crowded(zones, hosts)

    def _weight_of(self, crowded: _Crowded) -> float:
        zones = [self._zone_weights[zone] for zone in crowded.zones]
        return fsum(zones + [self._host_weights[host] for host in crowded.hosts])

    def needed(self, candidates: Sequence[str], copies: int) -> int:
        """Return how many of a slot's ``candidates``, in order of preference, must store its keys.

        The holders must span ``copies`` zones and ``copies`` hosts, or as many as occur among the
        candidates.
        """
        # No candidate may be skipped to reach another domain. With two hosts, a and b:
        # 1. The list is a1 b1 a2 b2, and b1 is down. Suppose that only a1 and b2 hold the slot.
        # 2. a1 dies. The new owner is the first node that serves: a2, which has no entries.
        nodes = [self._index[node] for node in candidates]

        needed_count = copies
        for domain_of in (self._zones, self._hosts):
            domains = [domain_of[node] for node in nodes]
            distinct_domains = list(dict.fromkeys(domains))
            for domain in distinct_domains[:copies]:
                # The holders must extend to the first node in this domain.
                needed_count = max(needed_count, domains.index(domain) + 1)
        return needed_count


def _overused_domains(
    chosen: list[int], sizes: Mapping[int, int], domain_count: int
) -> frozenset[int]:
    """Return the zones or hosts (domains) to skip, so that copies are spread evenly.

    A domain is skipped if all its nodes are used, or if it was chosen more often than a domain that
    still has unused nodes.

    Args:
        chosen: The domain of each node chosen so far.
        sizes: The number of nodes in each domain.
        domain_count: The total number of domains.
    """
    use_counts = Counter(chosen)
    if len(use_counts) < domain_count:  # Some domain is still unused, so skip all the used ones.
        return frozenset(use_counts)

    not_full = {domain: count for domain, count in use_counts.items() if count < sizes[domain]}
    fewest_uses = min(not_full.values())
    least_used = {domain for domain, count in not_full.items() if count == fewest_uses}
    return frozenset(use_counts.keys() - least_used)


def _weights_by_domain(domains: list[int], weights: list[float]) -> dict[int, float]:
    """Add up the weights by domain. Unlike `sum`, `fsum` agrees across Python versions."""
    grouped = defaultdict[int, list[float]](list)
    for domain, weight in zip(domains, weights, strict=True):
        grouped[domain].append(weight)
    return {domain: fsum(group) for domain, group in grouped.items()}
