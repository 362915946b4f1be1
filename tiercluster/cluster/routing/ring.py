"""The ring: the order in which a key prefers nodes, by rendezvous hashing with bounded loads.

A key hashes to one of SLOTS slots. Each node scores ``-weight / ln(u)`` for a slot, where u is
drawn from the hash of node and slot; the best scores are preferred (Thaler and Ravishankar 1998,
weights as in Schindelhauer and Schomaker 2005). Once a node is the first choice of 1.05 times its
fair share of all slots, it is passed over in the others. The same holds for second and third
choices (Mirrokni, Thorup and Zadimoghaddam 2018).

The order of a slot depends on which nodes exist, never on which of them are up. So after a failure
slots move only to their next choice, which has a replica. When a node joins or leaves for good, a
few slots also move between the other nodes: `TierMap.old_ring` says until when the old order holds.

docs/decisions/0013-placement.md has the figures.
"""

from __future__ import annotations

from array import array
from binascii import crc_hqx
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import islice, repeat
from math import ceil, log

from xxhash import xxh3_64_intdigest

from tiercluster.tiermap import MAX_MEMBERS, TierMap

SLOTS = 1024
SLOT_MASK = SLOTS - 1
NEIGHBOURS = 4  # bits: 16 neighbours of Redis Cluster's 16,384 hash slots form one slot here
LEVELLED = 3  # choices per slot with bounded loads: the maximum number of copies of a key
SPARE = 1.05  # maximum load of a node, as a multiple of its fair share
CACHED = 64  # tables: if members keep leaving and returning, the same few are needed again
CACHED_RINGS = 4  # each with the order of all slots; 8 MiB with 1,000 nodes
_BRACE = ord("{")  # searching bytes for an int is five times as fast as for a bytes object

Nodes = tuple[tuple[str, float], ...]  # (id, weight), in the order of ids
Choices = tuple[tuple[str, ...], ...]  # for every slot some nodes, best first


def slot_of(key: bytes) -> int:
    """The slot of a wire key, 0 to SLOTS - 1, the same in every process.

    It is the CRC16 of the key, or of the text in its first braces, as in Redis Cluster: keys with
    the same ``{tag}`` share a slot. The zero byte before a key without a namespace does not change
    the CRC."""
    return crc_hqx(_tag_of(key) if _BRACE in key else key, 0) >> NEIGHBOURS & SLOT_MASK


def slots_of(keys: Sequence[bytes]) -> list[int]:
    """`slot_of` for each key."""
    if len(keys) == 1:
        return [slot_of(keys[0])]
    if _BRACE in b"".join(keys):
        return list(map(slot_of, keys))
    return [crc >> NEIGHBOURS & SLOT_MASK for crc in map(crc_hqx, keys, repeat(0))]


def _tag_of(key: bytes) -> bytes:
    """The part of a key that is hashed: the text in its first pair of braces, if any, else all of
    it. Braces in the namespace do not count, or all of its keys would share a slot."""
    start = key.find(b"{", 1 + key[0])
    end = key.find(b"}", start + 1)
    return key[start + 1 : end] if 0 <= start < end - 1 else key


class Ring:
    """The nodes with their weights. Equal rings give equal answers in every process. They also
    share their computed tables, in all threads."""

    __slots__ = ("nodes",)

    def __init__(self, nodes: Iterable[tuple[str, float]]) -> None:
        """``nodes``: (id, weight) in any order; ValueError for a duplicate id or a weight <= 0."""
        self.nodes = tuple(sorted(nodes))
        if len({node for node, _ in self.nodes}) < len(self.nodes):
            raise ValueError("a node appears twice in the ring")
        if not all(weight > 0 for _, weight in self.nodes):
            raise ValueError("a weight in the ring is not above 0")

    def __repr__(self) -> str:
        return f"Ring({', '.join(f'{node}*{weight:g}' for node, weight in self.nodes)})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Ring) and self.nodes == other.nodes

    def __hash__(self) -> int:
        return hash(self.nodes)

    def preference(self, slot: int) -> tuple[str, ...]:
        """All nodes, best first."""
        return _choices(self.nodes)[slot]

    def owners(self, serving: Iterable[str]) -> tuple[str | None, ...]:
        """For every slot the best of the ``serving`` nodes; None if there is none."""
        return _owners(self.nodes, frozenset(serving))

    def leaders(self, among: Iterable[str], count: int) -> Choices:
        """For every slot the best ``count`` of the nodes ``among``, or all if there are fewer."""
        return _leaders(self.nodes, frozenset(among), count)


def ring_of(tier_map: TierMap) -> Ring:
    """The ring by which this map places keys."""
    return Ring(tier_map.ring)


@lru_cache(CACHED_RINGS)
def _choices(nodes: Nodes) -> Choices:
    if not nodes:
        return ((),) * SLOTS
    names = [node for node, _ in nodes]
    scores = zip(*_columns(nodes), strict=True)
    ranked = [sorted(range(len(nodes)), key=row.__getitem__, reverse=True) for row in scores]
    total = sum(weight for _, weight in nodes)
    fair = [ceil(SLOTS * SPARE * weight / total) for _, weight in nodes]
    for rank in range(min(LEVELLED, len(nodes))):
        _choose(ranked, rank, list(fair))
    return tuple([tuple([names[i] for i in order]) for order in ranked])


def _columns(nodes: Nodes) -> Iterable[Sequence[float]]:
    """Each node's scores for all slots."""
    has_equal_weights = len({weight for _, weight in nodes}) == 1
    for node, weight in nodes:
        drawn = _drawn(node, SLOTS)
        if has_equal_weights:  # the score grows with u, so the hashes give the same order
            yield drawn
        else:
            yield [-weight / log((h + 0.5) / 2**52) for h in drawn]


@lru_cache(MAX_MEMBERS)
def _drawn(node: str, slots: int) -> Sequence[float]:
    """The node's hash for each slot, of 52 bits, so that u is exact and neither 0 nor 1."""
    prefix = f"{node}/".encode()  # node ids contain no slash, so each (node, slot) is unique
    return array(
        "d", [xxh3_64_intdigest(prefix + s.to_bytes(2, "big")) >> 12 for s in range(slots)]
    )


def _choose(ranked: list[list[int]], rank: int, room: list[int]) -> None:
    """In every slot's order, move the best remaining node that has room up to ``rank``. If none has
    room, which takes very unequal weights, the best stays."""
    for order in ranked:
        if room[order[rank]] <= 0:
            best = next((at for at in range(rank, len(order)) if room[order[at]] > 0), rank)
            order.insert(rank, order.pop(best))
        room[order[rank]] -= 1


@lru_cache(CACHED)
def _leaders(nodes: Nodes, among: frozenset[str], count: int) -> Choices:
    same: dict[tuple[str, ...], tuple[str, ...]] = {}  # only a few are distinct
    found = (tuple(islice(filter(among.__contains__, best), count)) for best in _choices(nodes))
    return tuple([same.setdefault(one, one) for one in found])


@lru_cache(CACHED)
def _owners(nodes: Nodes, serving: frozenset[str]) -> tuple[str | None, ...]:
    return tuple([best[0] if best else None for best in _leaders(nodes, serving, 1)])
