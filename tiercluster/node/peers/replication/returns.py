"""Tells other nodes when entries that a backfill had to skip, as unreadable, can be fetched again.

A backfill copies a slot's entries to a node that is missing them. It skips those in a failed
tier, and records their slots as having *unshared entries*.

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
from tiercluster.node.store.entries.lookup import RETRY_LATER_ANSWER
from tiercluster.node.store.tables.packed_index import PackedIndex

from .replica_state import ReplicaState

NOTICE_INTERVAL_S = 0.5  # between two attempts


def _count_entries(index: PackedIndex, slots: set[int]) -> int:
    """Return how many entries an index has in these slots."""
    return sum(len(leaf.key_hashes) for slot in slots for leaf in index.leaves.get(slot, ()))


class ReturnNotices(Job):
    """Tells other nodes when entries that could not be copied to them are readable again.

    A backfill skips entries in a failed tier, and notes their slots in
    `Completeness.slots_with_unshared_entries`. The notices go out once all tiers with entries are
    back in service.
    """

    def __init__(
        self, view: MapView, store: EntryStore, state: ReplicaState, peers: PeerRequests
    ) -> None:
        self._view = view
        self._store = store
        self._completeness = store.completeness
        self._replica_state = state
        self._peers = peers

        # A notice tells another node that skipped entries of some slots are readable again.
        self._next_notice_at = 0.0
        self._slots_to_announce: set[int] = set()
        self._unanswered_notices: list[tuple[int, ...]] = []  # the slots of each notice

        # During a rebalance, a slot may move away before its new node has fetched the skipped
        # entries. Such slots are remembered until the rebalance ends.
        self._skipped_in_rebalance: set[int] = set()

    @property
    def has_skipped_entries(self) -> bool:
        """Whether slots could move to a node that lacks some of their entries."""
        return bool(self._completeness.slots_with_unshared_entries or self._skipped_in_rebalance)

    def use_map(self) -> set[int]:
        """Return the slots that may have moved away without their rows, for `guest_slots`."""
        moved = self._skipped_in_rebalance.difference(self._store.kept_slots)
        if not self._view.map.old_ring:
            self._skipped_in_rebalance.clear()
        return moved | self._count_unreadable_as_lost()

    def _count_unreadable_as_lost(self) -> set[int]:
        """Count as lost the entries that are stuck in a failed tier when their slot moves away.

        These entries could not be read when the slot was copied, so its new nodes do not have them.

        Returns:
            The slots whose persistent entries are not lost, because this node is still serving and
            can hand them over once its disk is back.
        """
        store = self._store
        skipped_slots = self._completeness.slots_with_unshared_entries
        has_unreadable_entries = store.has_entries_out
        if not skipped_slots or not has_unreadable_entries:
            return set()

        moved_slots = set(skipped_slots).difference(store.kept_slots)
        self._completeness.clear_unshared_entries(moved_slots)
        self._replica_state.count_lost(moved_slots)

        # Ordinary entries are always lost.
        store.removed_counts["unreadable"] += _count_entries(store.packed.index, moved_slots)

        # Persistent entries are lost only if this node cannot hand them over later.
        is_serving = self._view.me in self._view.map.serving
        if is_serving:
            return moved_slots
        store.removed_counts["unreadable"] += _count_entries(store.ledger_index.index, moved_slots)
        return set()

    def tick(self, now: float) -> None:
        """Tell the other nodes when entries that could not be copied to them are readable again.

        When a slot is copied, the entries in a failed storage tier are skipped. Once the tier is
        back, the slot's other nodes get a notice, so that they fetch those entries.
        """
        store = self._store
        skipped_slots = self._completeness.slots_with_unshared_entries
        if skipped_slots:
            if self._view.map.old_ring and store.has_entries_out:
                # A rebalance may move these slots away without the entries, so remember them.
                self._skipped_in_rebalance |= skipped_slots

            # Queue a notice once all entries are readable. That is pointless if this node is about
            # to become the only holder of its slots.
            me = self._view.me
            is_taking_over = self._view.map.copies == 1 and me is not None and me.is_backfilling
            if not (store.has_entries_out or store.is_loading or is_taking_over):
                self._slots_to_announce |= skipped_slots.intersection(store.kept_slots)
                self._completeness.clear_unshared_entries(tuple(skipped_slots))

        is_notice_due = self._slots_to_announce and now >= self._next_notice_at
        holds_slots = bool(self._replica_state.incarnation)
        if not (is_notice_due and holds_slots):
            return
        self._next_notice_at = now + NOTICE_INTERVAL_S

        # Send each affected node one notice, with the slots in which there is more to fetch.
        slots_by_node = defaultdict[str, list[int]](list)
        for slot in sorted(self._slots_to_announce):
            for node in self._recipients_for(slot):
                slots_by_node[node].append(slot)
        self._slots_to_announce.clear()

        for node, slots in slots_by_node.items():
            notice_slots = tuple(slots)
            notice = StartBackfill(
                node=self._view.node,
                incarnation=self._replica_state.incarnation,
                to=self._view.members[node].incarnation,
                slots=notice_slots,
                has_more=True,  # This makes the message a notice, not a request.
            )
            self._unanswered_notices.append(notice_slots)

            on_reply = partial(self._on_notice_reply, notice_slots)
            is_sent = self._peers.send(node, Kind.BACKFILL, notice, b"", on_reply, now)
            if not is_sent:
                on_reply(None, now)

    def are_notices_acknowledged(self, slots: set[int]) -> bool:
        """Return whether all notices of recovered entries in these slots have been acknowledged."""
        if not slots.isdisjoint(self._slots_to_announce):
            return False
        return all(slots.isdisjoint(notice_slots) for notice_slots in self._unanswered_notices)

    def _recipients_for(self, slot: int) -> tuple[str, ...]:
        """Return whom to notify about a slot: its replicas if this node owns it, else its owner."""
        # A node that has just lost the slot still passes the notice on:
        # 1. A restores x, and tells us, the owner. B has been backfilled without x.
        # 2. A takes the slot back before we have notified B, which would stay without x.
        holders = self._replica_state.holders_by_slot[slot]
        if len(holders) <= 1:
            return ()

        owner, *replicas = holders
        if owner == self._view.node:
            return tuple(replicas)
        return (owner,)

    def _on_notice_reply(self, slots: tuple[int, ...], reply: Reply | None, now: float) -> None:
        """Schedule a notice to be sent again, unless it has been acknowledged."""
        self._unanswered_notices.remove(slots)
        if reply is None or not isinstance(reply.fields, Ack):
            self._slots_to_announce.update(slots)

    def handle_notice(self, notice: StartBackfill, version: int) -> Answer:
        """Handle another holder's notice that it has entries which this node was never sent.

        Args:
            notice: The notice, with the slots.
            version: The version of the sender's map.

        Returns:
            An acknowledgment, or a request to retry if the two maps may name different holders.
        """
        replica_state = self._replica_state
        is_for_this_incarnation = notice.to == replica_state.incarnation
        if not is_for_this_incarnation or not replica_state.has_same_holders_as(version):
            return RETRY_LATER_ANSWER
        if not all(self._holds(slot) for slot in notice.slots):
            return RETRY_LATER_ANSWER

        self._completeness.expect(notice.slots)  # This leads to a backfill of the slots.

        # An owner passes the notice on to its replicas.
        owned_slots = [
            slot for slot in notice.slots if replica_state.owner_of(slot) == self._view.node
        ]
        self._slots_to_announce.update(owned_slots)
        return ACK

    def _holds(self, slot: int) -> bool:
        """Return whether this node stores a slot. The number comes from a peer, and may be bad."""
        return 0 <= slot < SLOTS and self._view.node in self._replica_state.holders_by_slot[slot]
