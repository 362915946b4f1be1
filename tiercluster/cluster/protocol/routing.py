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
        self.nodes: RingEntries = tuple(sorted([(*n, 0, 0) if len(n) == 2 else n for n in nodes]))
        if len({node for node, _, _, _ in self.nodes}) < len(self.nodes):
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
        return _choices(self.nodes)[slot]

    def owners(self, serving: Iterable[str]) -> tuple[str | None, ...]:
        """Return each slot's most preferred node among ``serving``; None if there is none."""
        return _owners(self.nodes, frozenset(serving))

    def best(self, among: Iterable[str], count: int, unplaced: Iterable[str] = ()) -> Choices:
        """Return, for each slot, its ``count`` most preferred nodes that are in ``among``.

        If these nodes share a failure domain, the result is extended by up to EXTRA_HOLDERS nodes,
        provided that this reaches another domain. ``unplaced`` nodes, whose disks are out of
        service, keep their positions but do not count, so the next nodes stand in for them.
        """
        among = frozenset(among)
        if uncounted := among.intersection(unplaced):
            return _with_stand_ins(self.nodes, among, count, uncounted)
        return _best(self.nodes, among, count)


def ring_of(tier_map: TierMap) -> Ring:
    """Return the ring by which this map places keys."""
    return Ring(tier_map.ring)


@lru_cache(CACHED_RINGS)
def _choices(nodes: RingEntries) -> Choices:
    """Compute, for every slot, the order in which the nodes are preferred to store it.

    The nodes are ranked by score. The first ranks are then adjusted to bound each node's load and
    to alternate failure domains.
    """
    if not nodes:
        return ((),) * SLOTS
    names = [n[0] for n in nodes]
    weights = [n[1] for n in nodes]
    scores = zip(*_columns(nodes), strict=True)
    ranked = [sorted(range(len(nodes)), key=row.__getitem__, reverse=True) for row in scores]
    total = sum(weights)
    domains = _domains(nodes)
    fair = [ceil(SLOTS * SPARE * weight / total) for weight in weights]
    for rank in range(min(SPREAD if domains else LEVELLED, len(nodes))):
        if domains and rank:
            domains.choose(ranked, rank, list(fair) if rank < LEVELLED else None)
        else:
            _choose(_least_choice_first(ranked, rank, weights), rank, list(fair))
    return tuple([tuple([names[i] for i in order]) for order in ranked])


@lru_cache(CACHED_RINGS)
def _domains(nodes: RingEntries) -> Domains | None:
    """Return the nodes' zones and hosts; None if they make no difference to key placement."""
    return Domains(nodes) if any(host for _, _, _, host in nodes) else None


def _columns(nodes: RingEntries) -> Iterable[Sequence[float]]:
    """Yield each node's rendezvous scores for all slots."""
    has_equal_weights = len({weight for _, weight, _, _ in nodes}) == 1
    for node, weight, _, _ in nodes:
        drawn = _drawn(node, SLOTS)
        if has_equal_weights:  # the score grows with u, so the hashes give the same order
            yield drawn
        else:
            yield [-weight / log((h + 0.5) / 2**52) for h in drawn]


@lru_cache(MAX_MEMBERS)
def _drawn(node: str, slots: int) -> Sequence[float]:
    """Return the node's pseudo-random number for each slot, for rendezvous hashing.

    Each has 52 bits, so that it converts exactly to a float strictly between 0 and 1.
    """
    prefix = f"{node}/".encode()  # node ids contain no slash, so each (node, slot) is unique
    return array(
        "d", [xxh3_64_intdigest(prefix + s.to_bytes(2, "big")) >> 12 for s in range(slots)]
    )


def _least_choice_first(
    ranked: list[list[int]], rank: int, weights: list[float]
) -> list[list[int]]:
    """Sort the slots' node lists so that those with the fewest options choose first.

    A slot has few options if its first ``rank`` nodes have much of the cluster's weight. Its next
    copy must go to a small node, so it needs that node's quota before other slots use it.
    """
    tight = TIGHT * fsum(weights)
    return sorted(ranked, key=lambda order: -max(tight, fsum([weights[n] for n in order[:rank]])))


def _choose(ranked: list[list[int]], rank: int, room: list[int]) -> None:
    """Fill position ``rank`` of each slot's node list with its best node below quota.

    ``room`` counts the slots that each node may still take. If no node has room, which needs very
    unequal weights, the slot's list is unchanged.
    """
    for order in ranked:
        if room[order[rank]] <= 0:
            best = next((at for at in range(rank, len(order)) if room[order[at]] > 0), rank)
            order.insert(rank, order.pop(best))
        room[order[rank]] -= 1


@lru_cache(CACHED)
def _best(nodes: RingEntries, among: frozenset[str], count: int) -> Choices:
    """Return each slot's ``count`` most preferred nodes in ``among``; memoized.

    A slot gets up to EXTRA_HOLDERS more nodes if that reaches another zone or host.
    """
    domains = _domains(nodes) if count > 1 else None
    most = count + EXTRA_HOLDERS if domains else count
    found = [tuple(islice(filter(among.__contains__, best), most)) for best in _choices(nodes)]
    # Many slots have the same nodes, so trim each distinct tuple only once.
    same = {
        chosen: chosen[: domains.needed(chosen, count)] if domains else chosen
        for chosen in set(found)
    }
    return tuple(map(same.__getitem__, found))


@lru_cache(CACHED)
def _with_stand_ins(
    nodes: RingEntries, among: frozenset[str], count: int, unplaced: frozenset[str]
) -> Choices:
    """Return each slot's nodes, adding substitutes for those whose disk is out of service.

    Those ``unplaced`` nodes stay listed. A list with one continues in order of preference until it
    has ``count`` other nodes, or to its end if there are too few.
    """
    # No node in between is left out, because it may become the owner: see `Domains.needed`.

    def extended(
        order: Sequence[str], usual: Sequence[str], placed: Sequence[str]
    ) -> Iterator[str]:
        if unplaced.isdisjoint(usual):
            return iter(usual)
        end = len(order)
        if len(placed) >= count:
            end = max(order.index(usual[-1]), order.index(placed[-1])) + 1
        return filter(among.__contains__, order[:end])

    tables = _choices(nodes), _best(nodes, among, count), _best(nodes, among - unplaced, count)
    return tuple(map(tuple, map(extended, *tables)))


@lru_cache(CACHED)
def _owners(nodes: RingEntries, serving: frozenset[str]) -> tuple[str | None, ...]:
    return tuple([best[0] if best else None for best in _best(nodes, serving, 1)])


# --- From a preference list to the owner and its replicas -----------------------------------------


def serving_nodes(tier_map: TierMap) -> frozenset[str]:
    """Return the ids of the members that may own keys."""
    return frozenset(m.id for m in tier_map.serving)


def backfilling_nodes(tier_map: TierMap) -> frozenset[str]:
    """Return the ids of the members that are still copying the entries they will own."""
    return frozenset(m.id for m in tier_map.members if m.is_backfilling)


def is_newcomer(tier_map: TierMap, member: Member) -> bool:
    """Return whether a node is new: still copying entries, and not yet in the hash ring."""
    return member.is_backfilling and all(node != member.id for node, *_ in tier_map.ring)


def holders(tier_map: TierMap) -> Choices:
    """Return each slot's owner followed by its replicas; () for a slot if no member serves.

    The holders are the first `TierMap.copies` serving members on the slot's preference list, and up
    to EXTRA_HOLDERS more if needed to reach another failure domain. A member whose disk has left
    the placement keeps its slots, but counts as no copy: the next member is its *stand-in*.

    Future holders are replicas too, so that a slot's entries arrive before the slot moves. These
    are the members that will hold the slot once all backfills end, by the current ring and, during
    a rebalance, by the next ring. So is every possible next owner: each backfilling member ahead of
    the owner and, with one copy of each entry, the members after a leaving owner, up to the first
    member that stays.

    A member that is out of sync with the owner is left out, and the next member on the list becomes
    a temporary replica. The temporary replica stays while a member ahead of it is catching up with
    the slot's current owner or an earlier owner.
    """
    ring = ring_of(tier_map)
    serving = serving_nodes(tier_map)
    copies = tier_map.copies
    leaving = frozenset(m.id for m in tier_map.members if copies == 1 and m.is_leaving)
    backfilling = backfilling_nodes(tier_map)
    upcoming = Ring(tier_map.new_ring)
    out_of_sync = tuple((m.id, m.out_of_sync) for m in tier_map.members if m.out_of_sync)
    catching_up = tuple((m.id, m.catching_up) for m in tier_map.members if m.catching_up)
    if not out_of_sync and not catching_up and not backfilling and not leaving and upcoming == ring:
        return ring.best(serving, copies, tier_map.unplaced)
    roles = serving, backfilling, leaving, tier_map.unplaced
    return _holders(ring, upcoming, *roles, out_of_sync, catching_up, copies)


def holders_and_guests(tier_map: TierMap) -> Choices:
    """Return the nodes that get each slot's writes: its owner, its replicas, and guests.

    A guest is a returned member that has persistent values of a slot that has moved away.
    """
    table = holders(tier_map)
    if not tier_map.guests:
        return table
    found = list(table)
    for node, slots in tier_map.guests:
        for slot in slots:
            if found[slot] and node not in found[slot]:
                found[slot] += (node,)
    return tuple(found)


@lru_cache(CACHED)
def _holders(
    ring: Ring,
    upcoming: Ring,
    serving: frozenset[str],
    backfilling: frozenset[str],
    leaving: frozenset[str],
    unplaced: frozenset[str],
    out_of_sync: OutOfSync,
    catching_up: OutOfSync,
    copies: int,
) -> Choices:
    """Compute each slot's owner and replicas while slots are moving or replicas lag.

    The arguments are the fields of the map that matter, so that maps which agree in them share a
    cached table.
    """
    among = serving | backfilling
    returning = backfilling & {node for node, *_ in ring.nodes}  # new members all serve in one step
    passing = backfilling | leaving | unplaced
    soon = ring.best(among, copies, unplaced), _in_line(ring, among, passing)
    later = upcoming.best(among, copies, unplaced), _in_line(upcoming, among, returning | unplaced)
    if not out_of_sync and not catching_up:
        rows = list(zip(ring.best(serving, copies, unplaced), *soon, *later, strict=True))
        merged = {row: tuple(dict.fromkeys(chain(*row))) if row[0] else () for row in set(rows)}
        return tuple(map(merged.__getitem__, rows))
    # Each owner reports an unreachable member in a separate map: recompute only affected slots.
    found = list(_holders(ring, upcoming, serving, backfilling, leaving, unplaced, (), (), copies))
    unreached = _by_owner(out_of_sync)
    lacking = _by_owner(out_of_sync + catching_up)
    domains = _domains(ring.nodes)
    most = copies + EXTRA_HOLDERS
    for slot, (nodes, order) in enumerate(zip(found, _choices(ring.nodes), strict=True)):
        # Earlier owners count, too:
        # 1. A is cut off from B and C, the next on the list. D, a temporary replica, has the copy.
        # 2. A dies. B owns the slot and C replicates it, both without entries.
        # 3. D would drop its entries before B and C have backfilled from D.
        owners = order[: order.index(nodes[0]) + 1] if nodes else ()
        behind = {node for owner in owners for node in lacking.get(owner, ())}
        if not behind.isdisjoint(nodes):
            out = unreached.get(nodes[0], ())
            behind |= unplaced
            sound = (n for n in order if n in serving and n not in behind)
            count = domains.needed([*islice(sound, most)], copies) if domains else copies
            reached = (n for n in order if n in serving and n not in out)
            wanted = (n for table in (*soon, *later) for n in table[slot] if n not in out)
            found[slot] = tuple(
                dict.fromkeys((*_with_temporary_replicas(reached, behind, count), *wanted))
            )
    return tuple(found)


@lru_cache(CACHED_RINGS)
def _in_line(ring: Ring, among: frozenset[str], passing: frozenset[str]) -> Choices:
    """Return, for each slot, the nodes that could become its owner next.

    These are the nodes of ``among`` in order of preference, up to and including the first that is
    not in ``passing``: the nodes that are still copying entries, are leaving, or have no disk.
    """
    # Each needs the entries in advance, because no source may remain later. With one copy:
    # 1. A and B backfill, both ahead of the owner C. Only A, the first, gets the slot's entries.
    # 2. B finishes first, and owns the slot without them. C gives up the only complete copy.
    # With two copies it takes four backfilling members: the last two finish first, and displace C.
    # Members that are leaving may likewise hand over in any order.

    def line(order: Iterable[str]) -> Iterator[str]:
        for node in filter(among.__contains__, order):
            yield node
            if node not in passing:
                return

    return tuple([tuple(line(order)) for order in _choices(ring.nodes)])


def _with_temporary_replicas(
    reached: Iterable[str], behind: set[str], copies: int
) -> Iterator[str]:
    """Yield nodes of ``reached`` to store a slot, until ``copies`` of them are up to date.

    The nodes in ``behind`` have missed writes or have no disk. They do not count, and are yielded
    only if they are among the first CATCHING_UP.
    """
    # Each node that is behind takes copies, not only the first:
    # 1. B and C are catching up with the owner A, and D is the temporary replica.
    # 2. C, which would hold nothing of this slot, says that it has caught up.
    # 3. C takes the place of D, without entries, while B has none either.
    for rank, node in enumerate(reached):
        if node not in behind or rank < CATCHING_UP:
            yield node
        if node not in behind:
            copies -= 1
        if not copies:
            return


def _by_owner(out_of_sync: OutOfSync) -> dict[str, set[str]]:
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
        found = set(map(self.owner_of, keys[:_FIRST_KEYS]))
        if len(found) == 1:
            found.update(map(self._owners.__getitem__, slots_of(keys[_FIRST_KEYS:])))
        return found.pop() if len(found) == 1 else None

    def by_owner(self, keys: Sequence[bytes], subset: Sequence[int]) -> dict[str | None, list[int]]:
        """Group the ascending indices in ``subset`` by the owner of their key."""
        owners = self._owners
        found = defaultdict[str | None, list[int]](list)
        some = keys if len(subset) == len(keys) else [keys[index] for index in subset]
        for index, slot in zip(subset, slots_of(some), strict=True):
            found[owners[slot]].append(index)
        return dict(found)

    def owner(self, slot: int) -> str | None:
        """Return the id of the node that owns the slot; None if no member serves."""
        return self._owners[slot]

    def route(self, slot: int) -> SlotRoute:
        """Explain which node and tiers serve a slot, and why others were passed over."""
        tier_map = self.tier_map
        node = self.owner(slot)
        preference = self.ring.preference(slot)
        member = tier_map.member(node) if node else None
        if member is None:
            skipped = {other: _why_not_owner(tier_map, other) for other in preference}
            tiers: dict[Tier, TierRef | None] = dict.fromkeys(TIERS)
        else:
            skipped = _skipped(tier_map, preference, member)
            tiers = _placement(member)
        return SlotRoute(
            node, preference, MappingProxyType(tiers), MappingProxyType(skipped), self.version
        )


def _open_tiers(member: Member) -> tuple[Tier, ...]:
    """Return the member's tiers that take new work: the usable ones, or else the draining ones."""
    usable = tuple(r.tier for r in member.tiers if r.is_usable)
    return usable or tuple(r.tier for r in member.tiers if r.is_readable)


def _placement(member: Member) -> dict[Tier, TierRef | None]:
    """Assign each tier's work to that tier, or else to the next lower tier that takes work."""
    open_tiers = _open_tiers(member)

    def place(tier: Tier) -> TierRef | None:
        below = TIERS[TIERS.index(tier) :]
        found = next((t for t in below if t in open_tiers), None)
        return TierRef(member.id, found) if found else None

    return {tier: place(tier) for tier in TIERS}


def _skipped(tier_map: TierMap, preference: tuple[str, ...], member: Member) -> dict[str, str]:
    """Return why each node preferred to ``member``, and each unused tier of it, is passed over."""
    nodes = preference[: preference.index(member.id)]
    skipped = {node: _why_not_owner(tier_map, node) for node in nodes}
    open_tiers = _open_tiers(member)
    for record in member.tiers:
        if record.tier not in open_tiers:
            skipped[str(TierRef(member.id, record.tier))] = _worded(record.state, record.reason)
    return skipped


def _why_not_owner(tier_map: TierMap, node: str) -> str:
    """Why the node does not serve, in words for an operator."""
    member = tier_map.member(node)
    if member is None:
        return "not in the map"
    if member.is_backfilling:
        return "still copying the entries it will own"
    if member.state is NodeState.UP:
        return "none of its tiers is readable"
    return _worded(member.state, member.reason)


def _worded(state: str, reason: str) -> str:
    return f"{state}: {reason}" if reason else str(state)
