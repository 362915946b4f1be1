"""Which nodes hold each slot: its owner and its replicas. Pure, from the map alone.

    serving, R best of the preference list ----------------------> owner, then replicas
    not yet among the R best, but once all members are filled ---> one more replica, until then

The second kind are filling members and, while nodes join or leave for good, also serving ones. A
member that fills during such a change first serves by the old order and later by the new one, so it
takes copies for both. A member that an owner cannot reach (``Member.apart``) holds no replicas for
that owner; the next node on the list does.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import chain, islice

from tiercluster.tiermap import TierMap

from .ring import CACHED, Choices, Ring, ring_of
from .router import serving_nodes

Apart = tuple[tuple[str, tuple[str, ...]], ...]  # members, and the owners they are apart from


def filling_nodes(tier_map: TierMap) -> frozenset[str]:
    """The members that are copying the entries they will own."""
    return frozenset(m.id for m in tier_map.members if m.fills)


def holders(tier_map: TierMap) -> Choices:
    """For every slot its owner, then its replicas; () if no member serves."""
    ring, serving, copies = ring_of(tier_map), serving_nodes(tier_map), tier_map.copies
    if copies == 1:
        return ring.leaders(serving, 1)
    filling, upcoming = filling_nodes(tier_map), Ring(tier_map.new_ring)
    apart = tuple((m.id, m.apart) for m in tier_map.members if m.apart)
    if not apart and not filling and upcoming == ring:
        return ring.leaders(serving, copies)
    return _holders(ring, upcoming, serving, filling, apart, copies)


def prepare(tier_map: TierMap) -> None:
    """Compute the tables of all slots now, so that the next thread to use them is not blocked: a
    new ring takes 0.05 s with 100 members."""
    ring_of(tier_map).owners(serving_nodes(tier_map))
    holders(tier_map)


@lru_cache(CACHED)
def _holders(
    ring: Ring,
    upcoming: Ring,
    serving: frozenset[str],
    filling: frozenset[str],
    apart: Apart,
    copies: int,
) -> Choices:
    soon = ring.leaders(serving | filling, copies)
    later = upcoming.leaders(serving | filling, copies)
    if not apart:
        rows = list(zip(ring.leaders(serving, copies), soon, later, strict=True))
        merged = {row: tuple(dict.fromkeys(chain(*row))) if row[0] else () for row in set(rows)}
        return tuple(map(merged.__getitem__, rows))
    # Each owner reports an unreachable member in a separate map: recompute only affected slots.
    found = list(_holders(ring, upcoming, serving, filling, (), copies))
    unreached = _by_owner(apart)
    for slot, nodes in enumerate(found):
        if nodes and (out := unreached.get(nodes[0])) and not out.isdisjoint(nodes):
            best = (n for n in ring.preference(slot) if n in serving and n not in out)
            wanted = (n for n in (*soon[slot], *later[slot]) if n not in out)
            found[slot] = tuple(dict.fromkeys((*islice(best, copies), *wanted)))
    return tuple(found)


def _by_owner(apart: Apart) -> dict[str, set[str]]:
    """The members that each owner does not reach."""
    unreached: dict[str, set[str]] = {}
    for node, owners in apart:
        for owner in owners:
            unreached.setdefault(owner, set()).add(node)
    return unreached
