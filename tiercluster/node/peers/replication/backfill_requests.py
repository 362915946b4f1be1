"""Asks each slot's owner to copy the entries that this replica is missing, in a backfill.

The request is repeated until the slot is complete. It is postponed where this node only replaces a
restarting member (`temporary_replicas`).

The owner sends the entries (`backfill`) in its stream of changes, which the `receiver` applies.
"""

from __future__ import annotations

from dataclasses import dataclass

from tiercluster.cluster.protocol.messages import Kind, Pressure, Refusal, StartBackfill, Status
from tiercluster.node.common.effects import ACK, Answer, Outbox, ToPeer
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.tiering import Tiering

from .backfill import Backfill
from .contact import Contact
from .receiver import OTHER_INCARNATION, ReplicationReceiver
from .replica_state import ReplicaState
from .temporary_replicas import TemporaryReplicas

REQUEST_AGAIN_S = 1.0  # for slots that are still incomplete
REQUEST_SOON_S = 0.1  # while no messages arrive

_STALE_BACKFILL = Status.REFUSED, Refusal(OTHER_INCARNATION), b""


@dataclass(kw_only=True, eq=False, repr=False)
class BackfillRequests(Job):
    """Requests backfills as a replica, and accepts such requests as an owner.

    Attributes:
        is_backfill_postponed: Some incomplete slots are not being copied, because the member that
            usually stores them is only restarting.
    """

    view: MapView
    store: EntryStore
    tiering: Tiering
    replica_state: ReplicaState
    outbox: Outbox
    backfill: Backfill
    contact: Contact
    receiver: ReplicationReceiver

    def __post_init__(self) -> None:
        self._node = self.view.node
        self.temporary_replicas = TemporaryReplicas(self.view.node)
        self._request_at = 0.0  # when backfills may next be requested
        self._is_requesting_backfill = False
        self.is_backfill_postponed = False
        self._messages_at_last_request = 0  # how many messages the receiver had applied then

    def use_map(self, now: float) -> None:
        """Note which members are restarting, and ask for any needed backfills at the next tick."""
        self.temporary_replicas.use_map(self.view.map, now)
        self._request_at = 0.0
        self._is_requesting_backfill = True

    @property
    def is_busy(self) -> bool:
        """Whether a backfill was due at the last tick, or the map has changed since."""
        return self._is_requesting_backfill

    def tick(self, now: float) -> None:
        """Ask the owners for the entries of incomplete slots, if there is room for them."""
        me = self.view.me
        if self.replica_state.is_fully_synced or me is None:
            self._reset_status()
            return
        if now < self._request_at:
            return

        # Requests may get lost, so they are repeated. If messages are arriving, a backfill is
        # probably running already, so wait longer.
        are_messages_arriving = self.receiver.applied_messages > self._messages_at_last_request
        self._request_at = now + (REQUEST_AGAIN_S if are_messages_arriving else REQUEST_SOON_S)
        self._messages_at_last_request = self.receiver.applied_messages

        self._reset_status()
        if self.tiering.pressure & Pressure.NO_ROOM:
            return

        # Ask each owner for its slots. A slot is postponed if this node stores it only while
        # another member restarts, because that member will soon take it back.
        postponed_slots = self.postponed_slots(now)
        for owner_id, incomplete_slots in self.replica_state.slots_to_backfill_by_owner(
            now
        ).items():
            slots = tuple(slot for slot in incomplete_slots if slot not in postponed_slots)
            if len(slots) < len(incomplete_slots):
                self.is_backfill_postponed = True

            owner = self.view.map.member(owner_id)
            if owner is None or not slots:
                continue

            self._is_requesting_backfill = True
            request = StartBackfill(
                node=self._node,
                incarnation=me.incarnation,
                to=owner.incarnation,
                slots=slots,
                loss_number=self.store.completeness.loss_number,
            )
            self.outbox.append(ToPeer(owner_id, Kind.BACKFILL, request, b"", 0))

    def _reset_status(self) -> None:
        """Record that no backfill is being requested or postponed."""
        self._is_requesting_backfill = False
        self.is_backfill_postponed = False

    def postponed_slots(self, now: float) -> set[int]:
        """Return the slots not worth copying here, as their usual node is only restarting."""
        return self.temporary_replicas.slots(self.view.map, self.contact.handing_over, now)

    @property
    def waits_for_room(self) -> bool:
        """Whether slots are incomplete only because this node has no room for the rest."""
        state = self.store.completeness
        is_full = bool(self.tiering.pressure & Pressure.NO_ROOM)
        return bool(state.incomplete) and (is_full or not state.backfillable)

    def start_backfill(self, message: StartBackfill) -> Answer:
        """As the owner, start the backfill that a replica has asked for.

        The request is refused if either node has restarted since it was sent. Slots that this node
        does not own, or that the sender does not store, are ignored.
        """
        me = self.view.me
        sender = self.view.map.member(message.node)
        is_for_this_incarnation = me is not None and me.incarnation == message.to
        is_sender_current = sender is not None and sender.incarnation == message.incarnation
        if not is_for_this_incarnation or not is_sender_current:
            return _STALE_BACKFILL

        holders = self.replica_state.holders_by_slot
        valid_slots = []
        for slot in message.slots:
            is_held_by_sender = 0 <= slot < len(holders) and message.node in holders[slot]
            if is_held_by_sender and self.replica_state.owner_of(slot) == self._node:
                valid_slots.append(slot)

        if valid_slots:
            self.backfill.begin(message.node, tuple(valid_slots), message.loss_number)
        return ACK

    def counters(self) -> Counters:
        return (
            ("backfill_waits_for_room", int(self.waits_for_room)),
            ("backfill_waits_for_restart", int(self.is_backfill_postponed)),
        )
