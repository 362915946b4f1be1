"""Failure domains: how a slot's preference list, and its holders, are spread over zones and hosts.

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

    def __init__(self, places: RingEntries) -> None:
        self._index = {place[0]: index for index, place in enumerate(places)}
        self._weights = [weight for _, weight, _, _ in places]
        self._zones = [zone for _, _, zone, _ in places]
        self._hosts = [host for _, _, _, host in places]
        self._zone_of = dict(zip(self._hosts, self._zones, strict=True))
        self._zone_sizes = Counter(self._zones)
        self._host_sizes = Counter(self._hosts)
        self._hosts_in = Counter(self._zone_of.values())
        self._zone_weights = _sums(self._zones, self._weights)
        self._host_weights = _sums(self._hosts, self._weights)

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
        taken = [tuple(sorted([self._hosts[node] for node in order[:rank]])) for order in ranked]
        known = {hosts: self._crowded(hosts) for hosts in set(taken)}
        slots = list(zip(map(known.__getitem__, taken), ranked, strict=True))
        if room is not None:
            self._choose_evenly(slots, rank, room)
            return
        any_room = [1] * len(self._weights)
        for crowded, order in slots:
            order.insert(rank, order.pop(self._best(order, rank, crowded, any_room)))

    def _choose_evenly(
        self, slots: list[tuple[_Crowded, list[int]]], rank: int, room: list[int]
    ) -> None:
        # Slots with the least choice go first. Otherwise, with a large zone and two small ones:
        # 1. Slots of one small zone use up the room of the other, though the large one has plenty.
        # 2. The slots of the large zone must go to the small ones all the same, and overload them.
        # The others keep their order, or a slight change of the weights would move many slots.
        left = Counter(crowded for crowded, _ in slots)
        total = fsum(self._weights)
        barred = {crowded: max(TIGHT, self._weight_of(crowded) / total) for crowded in left}
        for crowded, order in sorted(slots, key=lambda slot: -barred[slot[0]]):
            at = self._best(order, rank, crowded, room)
            if not at:
                self._share_out(left[crowded], order[rank:], crowded, room)
                at = self._best(order, rank, crowded, room)
            order.insert(rank, order.pop(at))
            room[order[rank]] -= 1
            left[crowded] -= 1

    def _best(self, order: list[int], rank: int, crowded: _Crowded, room: list[int]) -> int:
        """Return the first index in ``order``, from ``rank`` on, whose node may take the slot.

        The node must have ``room`` left, and be outside the ``crowded`` zones and hosts. The result
        is 0 if there is no such node.
        """
        zones, hosts = crowded
        for at in range(rank, len(order)):
            node = order[at]
            if room[node] > 0 and self._zones[node] not in zones and self._hosts[node] not in hosts:
                return at
        return 0

    def _share_out(self, slots: int, nodes: list[int], crowded: _Crowded, room: list[int]) -> None:
        """Set quotas in ``room``, so that the nodes can take ``slots`` more slots in all.

        The quotas follow the nodes' weights. Nodes in ``crowded`` zones and hosts are left out.
        """
        zones, hosts = crowded
        nodes = [n for n in nodes if self._zones[n] not in zones and self._hosts[n] not in hosts]
        total = fsum(self._weights[node] for node in nodes)
        for node in nodes:
            room[node] = ceil(slots * self._weights[node] / total)

    def _crowded(self, taken: tuple[int, ...]) -> _Crowded:
        """Return the zones and hosts to avoid for a slot's next copy.

        ``taken`` lists the hosts of the nodes that were already chosen for the slot.
        """
        zone_of = self._zone_of
        zones = _ahead([zone_of[host] for host in taken], self._zone_sizes, len(self._zone_sizes))
        elsewhere = [host for host in taken if zone_of[host] not in zones]
        count = len(zone_of) - sum(self._hosts_in[zone] for zone in zones)
        return _Crowded(zones, _ahead(elsewhere, self._host_sizes, count))

    def _weight_of(self, crowded: _Crowded) -> float:
        zones = [self._zone_weights[zone] for zone in crowded.zones]
        return fsum(zones + [self._host_weights[host] for host in crowded.hosts])

    def needed(self, first: Sequence[str], copies: int) -> int:
        """Return how many of a slot's preferred nodes, ``first``, must store its keys.

        The holders must span ``copies`` zones and ``copies`` hosts, or as many as occur among the
        nodes in ``first``.
        """
        # The nodes in between cannot be left out:
        # 1. Of the list a1 b1 a2 b2, b1 is out. Only a1 and b2 would hold the slot.
        # 2. a1 dies. The owner is the first that serves: a2, which has nothing.
        nodes = [self._index[node] for node in first]
        ends = [copies]
        for domain_of in (self._zones, self._hosts):
            domains = [domain_of[node] for node in nodes]
            ends += [domains.index(domain) + 1 for domain in list(dict.fromkeys(domains))[:copies]]
        return max(ends)


def _ahead(turns: list[int], sizes: Mapping[int, int], domains: int) -> frozenset[int]:
    """Return the zones or hosts (domains) to skip, so that copies are spread evenly.

    A domain is skipped if all its nodes are used, or if it was chosen more often than a domain that
    still has unused nodes.

    Args:
        turns: The domain of each node chosen so far.
        sizes: The number of nodes in each domain.
        domains: The total number of domains.
    """
    had = set(turns)
    if len(had) < domains:
        return frozenset(had)
    counts = {domain: count for domain in had if (count := turns.count(domain)) < sizes[domain]}
    least = min(counts.values())
    return frozenset([domain for domain in had if counts.get(domain) != least])


def _sums(domains: list[int], weights: list[float]) -> dict[int, float]:
    """Add up the weights by domain. Unlike `sum`, `fsum` agrees across Python versions."""
    grouped = defaultdict[int, list[float]](list)
    for domain, weight in zip(domains, weights, strict=True):
        grouped[domain].append(weight)
    return {domain: fsum(group) for domain, group in grouped.items()}
