"""Tells other nodes when entries that were unreadable during a resync can be fetched again.

    1. A and B hold x, and both disks are out. B has lost x, or C takes its place.
    2. The backfill waits for A's disk for a while, and then completes the slot without x.
    3. A's disk returns. Unless the others are told, x has one copy, or the owner never finds it.

Those entries are current, because a change removes its key from all tiers, in service or not. So
are the rows that `peering` has restored.

A replica tells the owner, and an owner tells all replicas. In that order, the owner knows that it
lacks entries before any replica asks it for them.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial

from tiercluster.cluster.protocol.messages import Ack, Kind, Reply, StartBackfill
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.effects import ACK, Answer
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.lookup import NOT_NOW

from .replica_state import ReplicaState

AGAIN_S = 0.5  # between two attempts


class Returns(Job):
    """Tells other nodes when entries that could not be copied to them are readable again.

    The copying (backfill) skips entries in a failed tier, and notes their slots in
    `Completeness.passed_over`. The notices go out once all tiers with entries are back in service.
    """

    def __init__(
        self, view: MapView, store: EntryStore, state: ReplicaState, peers: PeerRequests
    ) -> None:
        self._view = view
        self._store = store
        self._completeness = store.completeness
        self._state = state
        self._peers = peers
        self._due = 0.0
        self._untold: set[int] = set()  # slots with entries that can be read, here or on a replica
        self._unanswered: list[tuple[int, ...]] = []  # the slots of each message under way
        # The slots that were passed over in this rebalance. A notice may come too late for them:
        # 1. B reports that it has all its slots, but lacks x, because our disk is out.
        # 2. The disk returns, and we tell B. Before it has fetched x, its report ends the move.
        self._moving: set[int] = set()

    @property
    def has_passed_over(self) -> bool:
        """Whether slots could move to a node that lacks some of their entries."""
        return bool(self._completeness.passed_over or self._moving)

    def use_map(self) -> set[int]:
        """Return the slots that may have moved away without their rows, for `visits`."""
        moved = self._moving.difference(self._store.kept)
        if not self._view.map.old_ring:
            self._moving.clear()
        return moved | self._leave_unreadable()

    def _leave_unreadable(self) -> set[int]:
        """Count as lost the entries that are stuck in a failed tier when their slot moves away.

        A node that still serves keeps the persistent ones. Return their slots.
        """
        store = self._store
        slots = self._completeness.passed_over
        if not slots or not store.has_entries_out:
            return set()
        gone = set(slots).difference(store.kept)
        self._completeness.end_passed_over(gone)
        self._state.count_lost(gone)
        kept = gone if self._view.me in self._view.map.serving else set()
        for index, lost in (store.packed.index, gone), (store.ledger_index.index, gone - kept):
            leaves = (leaf for slot in lost for leaf in index.leaves.get(slot, ()))
            store.left["unreadable"] += sum(len(leaf.key_hashes) for leaf in leaves)
        return kept

    def tick(self, now: float) -> None:
        passed_over = self._completeness.passed_over
        if passed_over and self._view.map.old_ring and self._store.has_entries_out:
            self._moving |= passed_over
        if passed_over and self._has_all_back:
            self._untold |= passed_over.intersection(self._store.kept)
            self._completeness.end_passed_over(tuple(passed_over))
        slots = self._untold
        if not slots or now < self._due or not self._state.incarnation:
            return
        self._due = now + AGAIN_S
        by_node = defaultdict[str, list[int]](list)
        for slot in sorted(slots):
            for node in self._to_tell(slot):
                by_node[node].append(slot)
        slots.clear()
        for node, held in by_node.items():
            self._tell(node, tuple(held), now)

    def has_told(self, slots: set[int]) -> bool:
        """Return whether all notices of recovered entries in these slots have been acknowledged."""
        return all(map(slots.isdisjoint, (self._untold, *self._unanswered)))

    @property
    def _has_all_back(self) -> bool:
        store = self._store
        return not (store.has_entries_out or store.is_loading or self._is_taking_over)

    @property
    def _is_taking_over(self) -> bool:
        """Whether this node is about to become the only holder of its slots.

        Their present owners would then fetch its entries in vain.
        """
        me = self._view.me
        return self._view.map.copies == 1 and me is not None and me.is_backfilling

    def _to_tell(self, slot: int) -> tuple[str, ...]:
        # A node that has just lost the slot still passes the news on:
        # 1. A restores x, and tells us, the owner. B has been backfilled without x.
        # 2. A takes the slot back before we have told B, which would stay without x.
        holders = self._state.table[slot]
        if len(holders) <= 1:
            return ()
        return holders[1:] if holders[0] == self._view.node else holders[:1]

    def _tell(self, node: str, slots: tuple[int, ...], now: float) -> None:
        to = self._view.members[node].incarnation
        fields = StartBackfill(self._view.node, self._state.incarnation, to, slots, has_more=True)
        self._unanswered.append(slots)
        if not self._peers.send(node, Kind.BACKFILL, fields, b"", partial(self._told, slots), now):
            self._told(slots, None, now)

    def _told(self, slots: tuple[int, ...], reply: Reply | None, now: float) -> None:
        self._unanswered.remove(slots)
        if reply is None or not isinstance(reply.fields, Ack):
            self._untold.update(slots)

    def heard(self, told: StartBackfill, version: int) -> Answer:
        """Handle another holder's notice that it has entries which this node was never sent.

        Args:
            told: The notice, with the slots.
            version: The version of the sender's map.

        Returns:
            An acknowledgment, or a request to retry if the two maps may name different holders.
        """
        table = self._state.table
        node = self._view.node
        are_held = all(0 <= slot < SLOTS and node in table[slot] for slot in told.slots)
        is_agreed = are_held and self._state.has_table_of(version)
        if not is_agreed or told.to != self._state.incarnation:
            return NOT_NOW
        self._completeness.expect(told.slots)
        self._untold.update(s for s in told.slots if table[s][0] == node)
        return ACK
