"""The writes that may be lost if nodes do not wait for replicas (``write_ack`` is owner).

They are those whose owner died before its replicas had them. So an acknowledged write counts only
if nobody else, and no other process, has become the owner of the key since the write began.
"""

from __future__ import annotations

from tiercluster.cluster.protocol.routing import ring_of, serving_nodes, slot_of
from tiercluster.tiermap import TierMap

from .promises import Promises

BEHIND_S = 3.0  # how long an owner may go on after the map has named another


class Losses:
    """Observes every committed map; tells ``promises`` since when each key's owner is unchanged."""

    def __init__(self, keys: tuple[bytes, ...], promises: Promises) -> None:
        self._slots = {key: slot_of(key) for key in keys}
        self._promises = promises
        self._owners: dict[bytes, str] = {}  # their incarnations

    def use_map(self, tier_map: TierMap, now: float) -> None:
        owners = ring_of(tier_map).owners(serving_nodes(tier_map))
        incarnations = {m.id: m.incarnation for m in tier_map.members}
        for key, slot in self._slots.items():
            owner = incarnations.get(owners[slot] or "", "")
            if self._owners.get(key) != owner:
                self._owners[key] = owner
                self._promises.firm_since[key] = now + BEHIND_S
