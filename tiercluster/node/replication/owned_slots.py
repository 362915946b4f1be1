"""The slots that one node owns under one map, and the replicas of each."""

from __future__ import annotations

from collections.abc import Sequence

from tiercluster.cluster.routing.ring import Choices, slots_of


class OwnedSlots:
    """``table``: the owner and replicas of every slot. ``replicas``: by owned slot. ``peers``: the
    nodes that replicate any."""

    def __init__(self, node: str, table: Choices = ()) -> None:
        self.replicas = {slot: who[1:] for slot, who in enumerate(table) if who[:1] == (node,)}
        self.peers = dict.fromkeys(peer for peers in self.replicas.values() for peer in peers)

    def has_all(self, keys: Sequence[bytes]) -> bool:
        """Whether the node owns all of these keys."""
        return all(slot in self.replicas for slot in slots_of(keys))

    def is_kept_by(self, peer: str, slot: int) -> bool:
        """Whether the node owns the slot and the peer replicates it."""
        return peer in self.replicas.get(slot, ())
