"""Routing: which nodes hold a key now, and where a failed tier's work goes, from the map alone.

    key --slot_of--> slot --Ring--> preference list --holders--> owner, replicas --Router--> tiers

The preference list of a slot depends on which nodes exist, never on which of them are up. Its
owner is the first node on it that serves. So after a failure a slot moves only to its next choice,
which has a replica. When a node joins or leaves for good, a few slots also move between the other
nodes: `TierMap.old_ring` keeps the old order until the rebalance ends. Zones and hosts take turns
on the list (`domains`).

If a tier is not usable, its work goes to the next lower usable tier of the owner; if there is no
such tier, only the replicas have its entries. While all remaining tiers of an owner are draining,
they keep their work: the node stays the owner until they are drained.

See docs/design/placement.md.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain, islice
from math import ceil, fsum, log
from types import MappingProxyType
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from tiercluster.operations.key_slots import SLOTS as SLOTS
from tiercluster.operations.key_slots import slot_of as slot_of
from tiercluster.operations.key_slots import slots_of as slots_of
from tiercluster.tiermap import (
    MAX_MEMBERS,
    TIERS,
    Member,
    NodeState,
    RingEntries,
    Tier,
    TierMap,
    TierRef,
)

from .domains import EXTRA_HOLDERS, SPREAD, TIGHT, Domains

POSITION_BITS = 24  # a scan's cursor is a slot, then a position in it, the same on every node
LEVELLED = 3  # choices per slot with bounded loads: the maximum number of copies of a key
CATCHING_UP = 8  # the first choices of a slot that may take copies at once after a partition
SPARE = 1.05  # maximum load of a node, as a multiple of its fair share
CACHED = 64  # the number of cached tables; members that leave and return need the same few
CACHED_RINGS = 4  # each with the order of all slots; 8 MiB with 1,000 nodes
_FIRST_KEYS = 4  # usually enough to detect that a batch has several owners

Choices = tuple[tuple[str, ...], ...]  # for every slot some nodes, best first
OutOfSync = tuple[tuple[str, tuple[str, ...]], ...]  # replicas, and the owners they lag behind


# --- From a slot to its preference list -----------------------------------------------------------


class Ring:
    """The order in which each slot prefers the nodes, by rendezvous hashing with bounded loads.

    Each node scores ``-weight / ln(u)`` for a slot, where u is drawn from the hash of node and
    slot; the best scores are preferred (Thaler and Ravishankar 1998, weights as in Schindelhauer
    and Schomaker 2005). Once a node is the first choice of 1.05 times its fair share of all slots,
    it is passed over in the others. The same holds for second and third choices (Mirrokni, Thorup
    and Zadimoghaddam 2018). If nodes share zones or hosts, the first choice is the same, and the
    next ones are in other domains.

    Equal rings give equal answers in every process. They also share their computed tables, in all
    threads.
    """

    __slots__ = ("nodes",)

    def __init__(self, nodes: Iterable[tuple[str, float] | tuple[str, float, int, int]]) -> None:
        """Create the ring of these nodes.

        Args:
            nodes: Pairs of id and weight, or tuples as in `TierMap.ring`, in any order.

        Raises:
            ValueError: An id is repeated, or a weight is not positive.
        """
        # A pair has no zone and no host, which is written as 0.
        entries = [(*entry, 0, 0) if len(entry) == 2 else entry for entry in nodes]
        self.nodes: RingEntries = tuple(sorted(entries))

        node_ids = {node for node, _, _, _ in self.nodes}
        if len(node_ids) < len(self.nodes):
            raise ValueError("a node appears twice in the ring")
        if not all(weight > 0 for _, weight, _, _ in self.nodes):
            raise ValueError("a weight in the ring is not above 0")

    def __repr__(self) -> str:
        return f"Ring({', '.join(f'{node}*{weight:g}' for node, weight, *_ in self.nodes)})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Ring) and self.nodes == other.nodes

    def __hash__(self) -> int:
        return hash(self.nodes)

    def preference(self, slot: int) -> tuple[str, ...]:
        """Return all nodes in the order in which the slot prefers them."""
        return _preference_lists(self.nodes)[slot]

    def owners(self, serving: Iterable[str]) -> tuple[str | None, ...]:
        """Return each slot's most preferred node among ``serving``; None if there is none."""
        return _owners(self.nodes, frozenset(serving))

    def best(self, among: Iterable[str], count: int, excluded_disks: Iterable[str] = ()) -> Choices:
        """Return, for each slot, its ``count`` most preferred nodes that are in ``among``.

        If these nodes share a failure domain, the result is extended by up to EXTRA_HOLDERS nodes,
        provided that this reaches another domain. ``excluded_disks`` nodes, whose disks are out of
        service, keep their positions but do not count, so the next nodes stand in for them.
        """
        among = frozenset(among)
        uncounted = among.intersection(excluded_disks)
        if uncounted:
            return _with_stand_ins(self.nodes, among, count, uncounted)
        return _best_nodes(self.nodes, among, count)


def ring_of(tier_map: TierMap) -> Ring:
    """Return the ring by which this map places keys."""
    return Ring(tier_map.ring)


@lru_cache(CACHED_RINGS)
def _preference_lists(nodes: RingEntries) -> Choices:
    """Compute, for every slot, the order in which the nodes are preferred to store it.

    Each slot first orders the nodes by their hash scores. Its first few choices are then adjusted,
    so that no node gets too many slots, and so that copies are in different zones or on different
    hosts.
    """
    if not nodes:
        return ((),) * SLOTS

    # For each slot, list the indices into `nodes` from the best score to the worst.
    scores_by_slot = zip(*_scores_by_node(nodes), strict=True)
    indices = range(len(nodes))
    orders_by_slot = [
        sorted(indices, key=scores.__getitem__, reverse=True) for scores in scores_by_slot
    ]

    _balance_first_choices(orders_by_slot, nodes)

    names = [name for name, _, _, _ in nodes]
    return tuple([tuple([names[index] for index in order]) for order in orders_by_slot])


def _balance_first_choices(orders_by_slot: list[list[int]], nodes: RingEntries) -> None:
    """Reorder each slot's first nodes in place, to bound loads and to alternate zones and hosts.

    A *rank* is a position in a slot's order. This settles rank 0, the first choice, for all slots,
    then rank 1, and so on.
    """
    # In each rank, a node may take slightly more than its fair share of the slots.
    weights = [weight for _, weight, _, _ in nodes]
    total_weight = sum(weights)
    quotas = [ceil(SLOTS * SPARE * weight / total_weight) for weight in weights]

    domains = _domains(nodes)  # None if zones and hosts make no difference
    rank_count = SPREAD if domains else LEVELLED
    for rank in range(min(rank_count, len(nodes))):
        if domains and rank > 0:
            # Prefer a zone or host that the slot's earlier choices do not use.
            has_quotas = rank < LEVELLED
            room = list(quotas) if has_quotas else None
            domains.choose(orders_by_slot, rank, room)
        else:
            most_constrained_first = _least_choice_first(orders_by_slot, rank, weights)
            _fill_rank(most_constrained_first, rank, room=list(quotas))


@lru_cache(CACHED_RINGS)
def _domains(nodes: RingEntries) -> Domains | None:
    """Return the nodes' zones and hosts; None if they make no difference to key placement."""
    return Domains(nodes) if any(host for _, _, _, host in nodes) else None


def _scores_by_node(nodes: RingEntries) -> Iterable[Sequence[float]]:
    """Yield each node's rendezvous scores for all slots."""
    has_equal_weights = len({weight for _, weight, _, _ in nodes}) == 1
    for node, weight, _, _ in nodes:
        hashes = _slot_hashes(node, SLOTS)
        if has_equal_weights:  # The score grows with the hash, so the hashes give the same order.
            yield hashes
        else:
            # The score is -weight / ln(u), where u is the 52-bit hash scaled to between 0 and 1.
            yield [-weight / log((slot_hash + 0.5) / 2**52) for slot_hash in hashes]


@lru_cache(MAX_MEMBERS)
def _slot_hashes(node: str, slots: int) -> Sequence[float]:
    """Return the node's pseudo-random number for each slot, for rendezvous hashing.

    Each has 52 bits, so that it converts exactly to a float strictly between 0 and 1.
    """
    prefix = f"{node}/".encode()  # node ids contain no slash, so each (node, slot) is unique
    hashes = [xxh3_64_intdigest(prefix + slot.to_bytes(2, "big")) for slot in range(slots)]
    return array("d", [slot_hash >> (64 - 52) for slot_hash in hashes])


def _least_choice_first(
    ranked: list[list[int]], rank: int, weights: list[float]
) -> list[list[int]]:
    """Sort the slots' node lists so that those with the fewest options choose first.

    A slot has few options if its first ``rank`` nodes have much of the cluster's weight. Its next
    copy must go to a small node, so it needs that node's quota before other slots use it.
    """
    threshold = TIGHT * fsum(weights)

    def excluded_weight(order: list[int]) -> float:
        # All slots below the threshold compare equal, and so keep their order.
        return max(threshold, fsum([weights[node] for node in order[:rank]]))

    return sorted(ranked, key=excluded_weight, reverse=True)


def _fill_rank(ranked: list[list[int]], rank: int, room: list[int]) -> None:
    """Fill position ``rank`` of each slot's node list with its best node below quota.

    ``room`` counts the slots that each node may still take. If no node has room, which needs very
    unequal weights, the slot's list is unchanged.
    """
    for order in ranked:
        if room[order[rank]] <= 0:
            # The preferred node is full, so move up the next node that has room.
            for position in range(rank + 1, len(order)):
                if room[order[position]] > 0:
                    order.insert(rank, order.pop(position))
                    break
        room[order[rank]] -= 1


@lru_cache(CACHED)
def _best_nodes(nodes: RingEntries, among: frozenset[str], count: int) -> Choices:
    """Return each slot's ``count`` most preferred nodes in ``among``; memoized.

    A slot gets up to EXTRA_HOLDERS more nodes if that reaches another zone or host.
    """
    domains = _domains(nodes) if count > 1 else None
    max_count = count + EXTRA_HOLDERS if domains else count
    is_eligible = among.__contains__
    candidates_by_slot = [
        tuple(islice(filter(is_eligible, preference), max_count))
        for preference in _preference_lists(nodes)
    ]

    # Many slots have the same candidates, so trim each distinct tuple only once.
    trimmed = {}
    for candidates in set(candidates_by_slot):
        needed_count = domains.needed(candidates, count) if domains else count
        trimmed[candidates] = candidates[:needed_count]
    return tuple([trimmed[candidates] for candidates in candidates_by_slot])


@lru_cache(CACHED)
def _with_stand_ins(
    nodes: RingEntries, among: frozenset[str], count: int, excluded_disks: frozenset[str]
) -> Choices:
    """Return each slot's nodes, adding substitutes for those whose disk is out of service.

    A node without a disk stays in a slot's list, but does not count. The list is extended in order
    of preference until it has ``count`` nodes with a disk, or until no node is left.

    Args:
        nodes: All nodes of the ring.
        among: The ids of the nodes that may be chosen.
        count: How many nodes with a disk each slot needs.
        excluded_disks: The ids of the nodes whose disk is out of service.
    """
    preferences = _preference_lists(nodes)
    usual_table = _best_nodes(nodes, among, count)
    with_disk_table = _best_nodes(nodes, among - excluded_disks, count)

    table = []
    for preference, usual, with_disk in zip(preferences, usual_table, with_disk_table, strict=True):
        if excluded_disks.isdisjoint(usual):
            table.append(usual)
            continue

        # Take the preference list up to the last node that is needed. Skip no node on the way,
        # because a skipped node could become the owner without having the slot's entries.
        has_enough_disks = len(with_disk) >= count
        if has_enough_disks:
            last_needed = max(preference.index(usual[-1]), preference.index(with_disk[-1]))
            needed_nodes = preference[: last_needed + 1]
        else:
            needed_nodes = preference
        table.append(tuple([node for node in needed_nodes if node in among]))
    return tuple(table)


@lru_cache(CACHED)
def _owners(nodes: RingEntries, serving: frozenset[str]) -> tuple[str | None, ...]:
    return tuple([best[0] if best else None for best in _best_nodes(nodes, serving, 1)])


# --- From a preference list to the owner and its replicas -----------------------------------------


def serving_nodes(tier_map: TierMap) -> frozenset[str]:
    """Return the ids of the members that may own keys."""
    return frozenset(member.id for member in tier_map.serving)


def backfilling_nodes(tier_map: TierMap) -> frozenset[str]:
    """Return the ids of the members that are still copying the entries they will own."""
    return frozenset(member.id for member in tier_map.members if member.is_backfilling)


def is_newcomer(tier_map: TierMap, member: Member) -> bool:
    """Return whether a node is new: still copying entries, and not yet in the hash ring."""
    return member.is_backfilling and all(node != member.id for node, *_ in tier_map.ring)


def holders(tier_map: TierMap) -> Choices:
    """Return each slot's owner followed by its replicas; () for a slot if no member serves.

    Normally these holders are the first `TierMap.copies` serving members on the slot's preference
    list. A slot gets further replicas in these cases:

    - Up to EXTRA_HOLDERS more are needed to reach another zone or host.
    - A holder's disk is out of service. It keeps the slot, but the next member on the list keeps a
      copy in its place, as its stand-in.
    - A member will hold the slot once all backfills have ended, or after a rebalance. It becomes a
      replica now, so that the entries arrive before the slot moves.
    - A member could become the next owner. That is any backfilling member ahead of the owner on the
      list. Without replication, it is also each member after a leaving owner, up to the first that
      stays.
    - A replica is out of sync with the owner. It is left out, and the next member becomes a
      temporary replica. That one stays for as long as a member ahead of it is catching up with the
      current owner or an earlier one.
    """
    ring = ring_of(tier_map)
    serving = serving_nodes(tier_map)
    copies = tier_map.copies
    members = tier_map.members

    next_ring = Ring(tier_map.new_ring)
    backfilling = backfilling_nodes(tier_map)
    leaving = frozenset(member.id for member in members if copies == 1 and member.is_leaving)
    out_of_sync = tuple((member.id, member.out_of_sync) for member in members if member.out_of_sync)
    catching_up = tuple((member.id, member.catching_up) for member in members if member.catching_up)

    are_slots_moving = backfilling or leaving or next_ring != ring
    if not (are_slots_moving or out_of_sync or catching_up):
        return ring.best(serving, copies, tier_map.excluded_disks)

    cluster = _ClusterState(
        ring=ring,
        next_ring=next_ring,
        serving=serving,
        backfilling=backfilling,
        leaving=leaving,
        excluded_disks=tier_map.excluded_disks,
        copies=copies,
    )
    if out_of_sync or catching_up:
        return _holders_with_lagging_replicas(cluster, out_of_sync, catching_up)
    return _holders_in_transition(cluster)


def holders_and_guests(tier_map: TierMap) -> Choices:
    """Return the nodes that get each slot's writes: its owner, its replicas, and guests.

    A guest is a returned member that has persistent values of a slot that has moved away.
    """
    table = holders(tier_map)
    if not tier_map.guests:
        return table

    nodes_by_slot = list(table)
    for guest, slots in tier_map.guests:
        for slot in slots:
            if nodes_by_slot[slot] and guest not in nodes_by_slot[slot]:
                nodes_by_slot[slot] += (guest,)
    return tuple(nodes_by_slot)


class _ClusterState(NamedTuple):
    """The fields of a map that decide the holders. Maps that agree in them share cached tables."""

    ring: Ring
    next_ring: Ring
    serving: frozenset[str]
    backfilling: frozenset[str]
    leaving: frozenset[str]
    excluded_disks: frozenset[str]
    copies: int


def _future_holders(cluster: _ClusterState) -> list[Choices]:
    """Return tables of the nodes that need each slot's entries because they may hold it soon.

    Each table lists some nodes for every slot. There are two tables for the current placement
    (ring), and two for the placement after a rebalance: the holders once all backfilling nodes
    have copied their entries, and the nodes that could become the owner before then.
    """
    ring = cluster.ring
    next_ring = cluster.next_ring
    excluded_disks = cluster.excluded_disks
    candidates = cluster.serving | cluster.backfilling

    # Members that return to the current ring may finish their backfills in any order, so each
    # could become the owner. New members cannot, because they all begin to serve in one step.
    returning = cluster.backfilling & {node for node, *_ in ring.nodes}

    holders_after_backfills = ring.best(candidates, cluster.copies, excluded_disks)
    possible_owners = _next_owners(
        ring, candidates, unsettled=cluster.backfilling | cluster.leaving | excluded_disks
    )
    holders_after_rebalance = next_ring.best(candidates, cluster.copies, excluded_disks)
    possible_owners_after_rebalance = _next_owners(
        next_ring, candidates, unsettled=returning | excluded_disks
    )
    return [
        holders_after_backfills,
        possible_owners,
        holders_after_rebalance,
        possible_owners_after_rebalance,
    ]


@lru_cache(CACHED)
def _holders_in_transition(cluster: _ClusterState) -> Choices:
    """Return each slot's current holders followed by its future holders, without duplicates."""
    current_holders = cluster.ring.best(cluster.serving, cluster.copies, cluster.excluded_disks)
    lists_by_slot = list(zip(current_holders, *_future_holders(cluster), strict=True))

    # Many slots have the same lists of nodes, so merge each distinct combination only once.
    merged = {}
    for node_lists in set(lists_by_slot):
        has_owner = bool(node_lists[0])
        merged[node_lists] = tuple(dict.fromkeys(chain(*node_lists))) if has_owner else ()
    return tuple([merged[node_lists] for node_lists in lists_by_slot])


@lru_cache(CACHED)
def _holders_with_lagging_replicas(
    cluster: _ClusterState, out_of_sync: OutOfSync, catching_up: OutOfSync
) -> Choices:
    """Return each slot's holders, with temporary replicas for those that have missed writes.

    Args:
        cluster: The members' states, and the placement of the slots.
        out_of_sync: Pairs of a replica and the owners that cannot reach it.
        catching_up: Pairs of a replica and the owners from which it is fetching missed writes.
    """
    future_tables = _future_holders(cluster)
    unreachable_by_owner = _replicas_by_owner(out_of_sync)
    lagging_by_owner = _replicas_by_owner(out_of_sync + catching_up)
    domains = _domains(cluster.ring.nodes)

    # Each owner reports an unreachable member in a separate map, so such maps come in bursts.
    # Start from the cached table, and recompute only the affected slots.
    table = list(_holders_in_transition(cluster))
    for slot, preference in enumerate(_preference_lists(cluster.ring.nodes)):
        usual_holders = table[slot]
        if not usual_holders:
            continue
        owner = usual_holders[0]
        lagging = _lagging_in_slot(preference, owner, lagging_by_owner)
        if lagging.isdisjoint(usual_holders):
            continue

        # Nodes that lag or have no disk do not count as copies.
        uncounted = lagging | cluster.excluded_disks
        copies = cluster.copies
        if domains:  # The slot may need more copies than usual, to reach another zone or host.
            counted = (
                node for node in preference if node in cluster.serving and node not in uncounted
            )
            candidates = list(islice(counted, cluster.copies + EXTRA_HOLDERS))
            copies = domains.needed(candidates, cluster.copies)

        # List the holders and then the future holders, without those that the owner cannot reach.
        unreachable = unreachable_by_owner.get(owner, ())
        reachable = (
            node for node in preference if node in cluster.serving and node not in unreachable
        )
        nodes = list(_with_temporary_replicas(reachable, uncounted, copies))
        for future_table in future_tables:
            nodes += [node for node in future_table[slot] if node not in unreachable]
        table[slot] = tuple(dict.fromkeys(nodes))  # without duplicates
    return tuple(table)


def _lagging_in_slot(
    preference: tuple[str, ...], owner: str, lagging_by_owner: Mapping[str, Iterable[str]]
) -> set[str]:
    """Return the nodes that have missed writes of a slot's owner, or of one of its earlier owners.

    Earlier owners, which are ahead in ``preference``, matter because an owner may die while its
    usual replicas lag. Its temporary replica then has the only copy, and must remain a holder until
    the others have fetched the entries from it.
    """
    owners_so_far = preference[: preference.index(owner) + 1]
    return {node for source in owners_so_far for node in lagging_by_owner.get(source, ())}


@lru_cache(CACHED_RINGS)
def _next_owners(ring: Ring, among: frozenset[str], unsettled: frozenset[str]) -> Choices:
    """Return, for each slot, the nodes that could become its owner next.

    These are the nodes of ``among`` in order of preference, up to and including the first that is
    not in ``unsettled``: the nodes that are still copying entries, are leaving, or have no disk.
    """
    # Each needs the entries in advance, because no source may remain later. With one copy:
    # 1. A and B backfill, both ahead of the owner C. Only A, the first, gets the slot's entries.
    # 2. B finishes first, and owns the slot without them. C gives up the only complete copy.
    # With two copies it takes four backfilling members: the last two finish first, and displace C.
    # Members that are leaving may likewise hand over in any order.

    def up_to_first_settled(preference: Iterable[str]) -> Iterator[str]:
        for node in preference:
            if node in among:
                yield node
                if node not in unsettled:
                    return

    return tuple(
        [tuple(up_to_first_settled(preference)) for preference in _preference_lists(ring.nodes)]
    )


def _with_temporary_replicas(
    reachable: Iterable[str], behind: set[str], copies: int
) -> Iterator[str]:
    """Yield the ``reachable`` nodes that store a slot, until ``copies`` of them are up to date.

    The nodes in ``behind`` have missed writes or have no disk. They do not count, and are yielded
    only if they are among the first CATCHING_UP.
    """
    # Each node that is behind takes copies, not only the first:
    # 1. B and C are catching up with the owner A, and D is the temporary replica.
    # 2. C, which would hold nothing of this slot, says that it has caught up.
    # 3. C takes the place of D, without entries, while B has none either.
    missing_copies = copies
    for rank, node in enumerate(reachable):
        if node not in behind:
            yield node
            missing_copies -= 1
        elif rank < CATCHING_UP:
            yield node

        if missing_copies == 0:
            return


def _replicas_by_owner(out_of_sync: OutOfSync) -> dict[str, set[str]]:
    """Invert the pairs of replica and owners: for each owner, the replicas that lack its writes."""
    members: dict[str, set[str]] = {}
    for node, owners in out_of_sync:
        for owner in owners:
            members.setdefault(owner, set()).add(node)
    return members


def prepare(tier_map: TierMap) -> None:
    """Compute and cache the map's routing tables, so that the next thread need not wait for them.

    A new ring takes 0.05 s with 100 members.
    """
    ring_of(tier_map).owners(serving_nodes(tier_map))
    holders(tier_map)


# --- The routes of one map ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SlotRoute:
    """The routing of one slot, with the reasons for it.

    Attributes:
        tiers: For each of the owner's tiers, the tier that does its work; None if no tier can.
        skipped: The nodes (``n1``) and tiers (``n2/cold``) that were passed over, and why.
    """

    owner: str | None
    preference: tuple[str, ...]
    tiers: Mapping[Tier, TierRef | None]
    skipped: Mapping[str, str]
    version: int


class Router:
    """The routing table of one tier map. It is immutable, so threads may share it."""

    __slots__ = ("_owners", "_serving", "ring", "tier_map", "version")

    def __init__(self, tier_map: TierMap) -> None:
        self.tier_map = tier_map
        self.version = tier_map.version
        self.ring: Ring = ring_of(tier_map)
        self._serving = serving_nodes(tier_map)
        self._owners = self.ring.owners(self._serving)

    def __repr__(self) -> str:
        return f"Router(version={self.version}, serving={sorted(self._serving)})"

    @property
    def members(self) -> tuple[Member, ...]:
        """The nodes that a client may contact: all that no operator has removed (LEFT).

        If all are LEFT, all are returned, because an operator must reach one in order to restore
        it.
        """
        return self.tier_map.present or self.tier_map.members

    def owner_of(self, key: bytes) -> str | None:
        """Return the id of the node that owns the encoded key; None if no member serves."""
        return self._owners[slot_of(key)]

    def sole_owner(self, keys: Sequence[bytes]) -> str | None:
        """Return the node that owns all these keys; None if they have several owners, or none."""
        if len(keys) == 1:
            return self._owners[slot_of(keys[0])]
        if len(self._serving) == 1:
            return next(iter(self._serving))

        # Hot path: look at the rest of the keys only if the first few have the same owner.
        owners = set(map(self.owner_of, keys[:_FIRST_KEYS]))
        if len(owners) == 1:
            owners.update(map(self._owners.__getitem__, slots_of(keys[_FIRST_KEYS:])))
        return owners.pop() if len(owners) == 1 else None

    def by_owner(self, keys: Sequence[bytes], subset: Sequence[int]) -> dict[str | None, list[int]]:
        """Group the ascending indices in ``subset`` by the owner of their key."""
        owners = self._owners
        selected_keys = keys if len(subset) == len(keys) else [keys[index] for index in subset]

        indices_by_owner = defaultdict[str | None, list[int]](list)
        for index, slot in zip(subset, slots_of(selected_keys), strict=True):
            indices_by_owner[owners[slot]].append(index)
        return dict(indices_by_owner)

    def owner(self, slot: int) -> str | None:
        """Return the id of the node that owns the slot; None if no member serves."""
        return self._owners[slot]

    def route(self, slot: int) -> SlotRoute:
        """Explain which node and tiers serve a slot, and why others were passed over."""
        tier_map = self.tier_map
        node = self.owner(slot)
        preference = self.ring.preference(slot)
        member = tier_map.member(node) if node else None

        if member is None:  # No node serves the slot.
            skipped = {other: _why_not_owner(tier_map, other) for other in preference}
            tiers: dict[Tier, TierRef | None] = dict.fromkeys(TIERS)
        else:
            skipped = _explain_skipped(tier_map, preference, member)
            tiers = _assign_tiers(member)

        return SlotRoute(
            owner=node,
            preference=preference,
            tiers=MappingProxyType(tiers),
            skipped=MappingProxyType(skipped),
            version=self.version,
        )


def _open_tiers(member: Member) -> tuple[Tier, ...]:
    """Return the member's tiers that take new work: the usable ones, or else the draining ones."""
    usable = tuple(record.tier for record in member.tiers if record.is_usable)
    if usable:
        return usable
    return tuple(record.tier for record in member.tiers if record.is_readable)


def _assign_tiers(member: Member) -> dict[Tier, TierRef | None]:
    """Assign each tier's work to that tier, or else to the next lower tier that takes work."""
    open_tiers = _open_tiers(member)

    def first_open_tier_from(tier: Tier) -> TierRef | None:
        for candidate in TIERS[TIERS.index(tier) :]:
            if candidate in open_tiers:
                return TierRef(member.id, candidate)
        return None

    return {tier: first_open_tier_from(tier) for tier in TIERS}


def _explain_skipped(
    tier_map: TierMap, preference: tuple[str, ...], member: Member
) -> dict[str, str]:
    """Return why each node preferred to ``member``, and each unused tier of it, is passed over."""
    preferred_nodes = preference[: preference.index(member.id)]
    skipped = {node: _why_not_owner(tier_map, node) for node in preferred_nodes}

    open_tiers = _open_tiers(member)
    for record in member.tiers:
        if record.tier not in open_tiers:
            tier_name = str(TierRef(member.id, record.tier))
            skipped[tier_name] = _describe_state(record.state, record.reason)
    return skipped


def _why_not_owner(tier_map: TierMap, node: str) -> str:
    """Explain to an operator why the node does not serve keys."""
    member = tier_map.member(node)
    if member is None:
        return "not in the map"
    if member.is_backfilling:
        return "still copying the entries it will own"
    if member.state is NodeState.UP:
        return "none of its tiers is readable"
    return _describe_state(member.state, member.reason)


def _describe_state(state: str, reason: str) -> str:
    return f"{state}: {reason}" if reason else str(state)
