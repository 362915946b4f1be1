"""Compares samples of this node's replicas with their owners' entries, to detect stale copies.

    copies of a slot   --Peek--> owner: its versions --older here, still?--> counted as stale

An owner answers for a key only when all replicas have confirmed the value in that answer. So a
replica that is older when the answer arrives, under the same map, is a broken promise and not a
race: the count must stay 0. A key that the owner does not have proves nothing, because it may have
been evicted there. Deleted values that survive in a replica are therefore not found here; the
simulation looks for those.
"""

from __future__ import annotations

from tiercluster.cluster.protocol.messages import Kind, Peek, Peeked, Reply, Status
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.tiers.entry import Entry

from .replica_state import ReplicaState

PERIOD_S = 1.0
KEYS = 64  # checked per period


class Auditor(Job):
    """Samples this node's replicated entries in production, to check that none is stale (I4).

    Attributes:
        checked: How many entries were compared with their owner's.
        stale: How many of them were older than the owner's. This must stay 0.
    """

    def __init__(
        self, view: MapView, store: EntryStore, replica_state: ReplicaState, peers: PeerRequests
    ) -> None:
        self._store = store
        self._replica_state = replica_state
        self._peers = peers
        self._view = view
        self._last_sampled_slot = 0
        self._next_audit_at = 0.0
        self.checked = 0
        self.stale = 0

    def tick(self, now: float) -> None:
        """Audit a few more entries, once in each PERIOD_S."""
        if now < self._next_audit_at:
            return
        self._next_audit_at = now + PERIOD_S
        if not self._view.map.is_replicating or not self._store.hot_index.count:
            return
        for owner, entries in self._take_sample(now).items():
            self._audit(owner, entries, now)

    def _take_sample(self, now: float) -> dict[str, list[Entry]]:
        """Return the next sample of entries to audit, grouped by the owner to ask.

        The sample is up to KEYS visible entries in the hot tier, from the next replicated slot that
        has any.
        """
        owner_of = self._replica_state.owner_of

        for _ in range(SLOTS):
            slot = (self._last_sampled_slot + 1) % SLOTS
            self._last_sampled_slot = slot
            if self._store.owned[slot]:
                continue

            sample: list[Entry] = []
            for entry in self._store.hot_index.entries(slot):
                if self._store.is_visible(entry.key, slot, now):
                    sample.append(entry)
                    if len(sample) >= KEYS:
                        break
            if sample:
                return {owner_of(slot): sample}

        return {}

    def _audit(self, owner: str, entries: list[Entry], now: float) -> None:
        """Ask the owner for its versions of these entries, and compare them with the local ones.

        The answer counts only if both nodes had the same map throughout, because otherwise this
        node may have ceased to be a replica.
        """
        if not owner:
            return
        map_version = self._view.version

        def on_reply(reply: Reply | None, now: float) -> None:
            if reply is None or reply.status is not Status.OK:
                return

            is_same_map = self._view.version == map_version and reply.map_version == map_version
            if is_same_map and isinstance(reply.fields, Peeked):
                self._compare(entries, reply.fields.versions, now)

        keys = tuple(entry.key for entry in entries)
        self._peers.send(owner, Kind.PEEK, Peek(keys), b"", on_reply, now)

    def _compare(self, asked: list[Entry], versions: tuple[int, ...], now: float) -> None:
        """Count the entries that are older than the owner's.

        Entries that have changed or become invisible since the owner was asked are skipped.
        """
        for entry, owner_version in zip(asked, versions, strict=False):
            slot = slot_of(entry.key)
            if self._store.hot_index.get(entry.key, slot) != entry:
                continue
            if not self._store.is_visible(entry.key, slot, now):
                continue
            self.checked += 1
            if entry.version < owner_version:
                self.stale += 1

    def counters(self) -> Counters:
        return ("copies_audited", self.checked), ("copies_stale", self.stale)
