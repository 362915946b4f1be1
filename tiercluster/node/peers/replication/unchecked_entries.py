"""Drops the hidden, possibly stale entries on disk once no owner is going to confirm them.

A node that was away may have missed writes, so the entries on its disk are *unchecked*, and hidden.
During the backfill of their slot, the owner says which of them are still current (`check`):

    unchecked --the owner says that it is current--> visible
        '--its slot is complete, or is not to be held, or UNCHECKED_TIMEOUT_S passes--> removed
"""

from __future__ import annotations

import math

from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.store.entries.entry_store import EPOCH_NOT_KEPT, EntryStore
from tiercluster.tiermap import Member, NodeState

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

        After an absence, this node's entries are "unchecked" until their owners say which are still
        current. There is no point in waiting if a slot has moved away, or has been copied anew.
        """
        store = self._store
        if not store.unchecked or store.is_frozen_for_shutdown:
            self._deadline = math.inf
            return

        self._deadline = min(self._deadline, now + UNCHECKED_TIMEOUT_S)
        is_overdue = now > self._deadline

        # Drop the entries of slots that have moved away, unless they may still be needed.
        slots_not_held = {
            slot for slot in store.unchecked if store.min_epochs[slot] == EPOCH_NOT_KEPT
        }
        reserved_slots = self._reserve_slots_for_later(slots_not_held, is_overdue=is_overdue)
        store.forget_packed(slots_not_held - reserved_slots)

        if is_overdue:
            slots_to_keep = reserved_slots
        else:
            # While a slot is still being copied, its owner may yet confirm the entries.
            slots_to_keep = reserved_slots | store.completeness.incomplete
        store.end_checks(store.unchecked - slots_to_keep)  # This removes the unchecked entries.

        if is_overdue:
            self._deadline = math.inf

    def _reserve_slots_for_later(self, slots: set[int], *, is_overdue: bool) -> set[int]:
        """Return those of these slots whose hidden entries must be kept, although they have moved.

        A node that is rejoining will probably get all of ``slots`` back, so it keeps them until the
        wait is overdue. After that, it keeps only the slots with persistent values that other nodes
        may be missing.
        """
        me = self._view.me
        is_map_about_this_process = not self._view.is_of_predecessor
        expects_slots_back = me is not None and _expects_slots(me) and is_map_about_this_process

        # Persistent values can be restored after any absence, even a stop of the whole cluster. So
        # they have no deadline, and stay until they have been handed over to their slots' nodes.
        if expects_slots_back or self._view.previous.is_stopped:
            self._guest_slots.add_slots_to_share(self._store.ledger_index.suspended_slots)

        if expects_slots_back and not is_overdue:
            return slots
        return slots & self._guest_slots.slots_to_share


def _expects_slots(member: Member) -> bool:
    """Whether the member is likely to get slots back that it has held."""
    return member.is_backfilling or member.state is NodeState.DOWN or bool(member.out_of_sync)
