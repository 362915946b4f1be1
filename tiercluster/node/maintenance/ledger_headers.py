"""Builds the header that each commit of the ledger saves, for recovery after a crash.

`restart.py` says how the next process uses it.
"""

from __future__ import annotations

from itertools import compress
from typing import NamedTuple

from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.peers.replication.peering import Peering
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.ledger.writer import NewHeader
from tiercluster.tiermap import TierMap

from .saved_index import (
    Header,
    SlotSnapshot,
)


class _Ownership(NamedTuple):
    """The slots that this node owned under one tier map. ``is_owned`` has a byte for each slot."""

    tier_map: TierMap
    incarnation: str
    is_owned: bytes

    def encode_as_snapshot(self) -> bytes:
        """Encode the owned slots, all marked incomplete: a crash loses non-persistent entries."""
        owned_slots = frozenset(compress(range(SLOTS), self.is_owned))
        snapshot = SlotSnapshot(
            map=self.tier_map,
            incarnation=self.incarnation,
            slots=owned_slots,
            owned=owned_slots,
            incomplete=owned_slots,
        )
        return snapshot.encode()


class LedgerHeaders:
    """Builds the metadata that is saved with each commit of the ledger.

    After a crash, this header tells the next process which slots the node owned, and under which
    tier map.
    """

    def __init__(self, store: EntryStore, peering: Peering, wall: WallClock) -> None:
        self._store = store
        self._peering = peering
        self._wall = wall
        self._ownership: _Ownership | None = None  # under the last map in which the node had slots
        self._encoded_snapshot: bytes | None = None  # cached at the first commit under that map

    def use_map(self, tier_map: TierMap, incarnation: str) -> None:
        """Remember this map for the next headers, if this node holds slots in it.

        ``incarnation`` is empty if it holds none.
        """
        if incarnation:
            self._ownership = _Ownership(tier_map, incarnation, self._store.owned)
            self._encoded_snapshot = None

    def make(self, now: float) -> NewHeader | None:
        """Return the crash-recovery metadata to save with the ledger's next commit.

        The header tells the next process which slots this node owned, and which keys it must not
        trust. The result is None if this node has not stored any slot yet.
        """
        if self._ownership is None:
            return None

        if self._encoded_snapshot is None:
            self._encoded_snapshot = self._ownership.encode_as_snapshot()

        # After a crash, keys whose last change was still being replicated cannot be trusted.
        keys_in_flight = self._peering.changes_in_flight(only_persistent=True)
        stamp = self._wall.stamp(now)
        header = Header.of(self._store, self._encoded_snapshot, stamp, keys_in_flight)

        # A header that lists such keys is provisional: it must be replaced once their changes have
        # been replicated. A node that is stopping does not replace its header any more.
        is_provisional = bool(keys_in_flight) and not self._store.is_frozen_for_shutdown
        return NewHeader(header.encode(), self._ownership.tier_map, is_provisional)
