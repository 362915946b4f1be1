"""Drops the hidden, possibly stale entries on disk once no owner is going to confirm them.

A node that was away may have missed writes, so the entries on its disk are unchecked, and hidden.
During the backfill of their slot, the owner says which of them are still current (`check`):

    unchecked --the owner says that it is current--> visible
        '--its slot is complete, or is not to be held, or UNCHECKED_TIMEOUT_S passes--> removed
"""

from __future__ import annotations

import math

from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.store.entries.entry_store import EPOCH_NOT_KEPT, EntryStore
from tiercluster.tiermap import NodeState

from .guest_slots import GuestSlots

UNCHECKED_TIMEOUT_S = 900.0  # without a step of any backfill; then unchecked entries are given up


class UncheckedEntries(Job):
    """Decides for how long this node keeps the entries that wait for their owners' confirmation."""

    def __init__(self, view: MapView, store: EntryStore, guest_slots: GuestSlots) -> None:
        self._view = view
        self._store = store
        self._guest_slots = guest_slots
        self._deadline = math.inf  # when to discard the entries that no owner has confirmed

    def note_backfill_progress(self, now: float) -> None:
        """Restart the timeout, because the backfill that is running may yet confirm the entries."""
        self._deadline = now + UNCHECKED_TIMEOUT_S

    def tick(self, now: float) -> None:
        self.release(now)

    def release(self, now: float) -> None:
        """Drop the hidden, possibly stale entries that no owner is going to confirm.

        An owner confirms entries while it copies their slot to this node. So waiting is pointless
        if the slot has moved away, if the copying has finished, or after a timeout.
        """
        store = self._store
        if not store.unchecked or store.is_frozen_for_shutdown:
            self._deadline = math.inf  # There is nothing to wait for.
            return

        # Start the timer if it is stopped. A timeout stops it, so the next call begins a new wait.
        self._deadline = min(self._deadline, now + UNCHECKED_TIMEOUT_S)
        is_overdue = now > self._deadline
        if is_overdue:
            self._deadline = math.inf

        # Discard what is on disk for the slots that have moved away, unless it may be needed again.
        moved_slots = {slot for slot in store.unchecked if store.min_epochs[slot] == EPOCH_NOT_KEPT}
        reserved_slots = self._reserve_slots_for_later(moved_slots, is_overdue=is_overdue)
        store.forget_packed(moved_slots - reserved_slots)

        # In the slots that this node still stores, discard only the unconfirmed entries.
        slots_being_copied = store.completeness.incomplete
        slots_still_waiting = reserved_slots if is_overdue else reserved_slots | slots_being_copied
        store.end_checks(store.unchecked - slots_still_waiting)

    def _reserve_slots_for_later(self, slots: set[int], *, is_overdue: bool) -> set[int]:
        """Return those of these slots whose hidden entries must be kept, although they have moved.

        A node that is rejoining will probably get all of ``slots`` back, so it keeps them until the
        wait is overdue. After that, it keeps only the slots with persistent values that other nodes
        may be missing.
        """
        expects_slots_back = self._expects_slots_back()

        # Persistent values can be restored after any absence, even a stop of the whole cluster. So
        # they have no deadline, and stay until they have been handed over to their slots' nodes.
        if expects_slots_back or self._view.previous.is_stopped:
            self._guest_slots.add_slots_to_share(self._store.ledger_index.suspended_slots)

        if expects_slots_back and not is_overdue:
            return slots
        return slots & self._guest_slots.slots_to_share

    def _expects_slots_back(self) -> bool:
        """Return whether this node is likely to get back the slots that it has held."""
        me = self._view.me
        if me is None or self._view.is_of_predecessor:
            return False  # The tier map does not describe this process yet.
        return me.is_backfilling or me.state is NodeState.DOWN or bool(me.out_of_sync)
