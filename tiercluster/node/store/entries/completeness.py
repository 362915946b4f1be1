"""Tracks the slots in which this node is missing entries, until a backfill has copied them.

Each loss of entries gets the next loss number, so that a backfill, which copies entries from
other nodes, can tell which losses it has repaired.

A slot is in ``incomplete`` exactly if it is in ``backfillable``, in ``postponed`` or in both. See
docs/internals/protocol.md#the-state-of-a-slot.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from math import inf

from tiercluster.node.common.tier_index import EXPECTED, GONE, TierIndex


class Completeness:
    r"""Tracks the slots in which this node may be missing entries that another node has.

    Such a slot is incomplete until a backfill has copied the missing entries to this node.

        complete --entries are lost, or the slot is new here--> incomplete --backfilled--> complete
            \--a tier is out--> incomplete --it returns with its entries, or backfilled--> complete

    Eviction, expiry and deletes leave a slot complete. Losses are numbered, and a backfill takes
    the newest loss number before it begins: it does not make up for any later loss.

    Attributes:
        loss_number: The number of the newest loss.
        postponed: By slot, the monotonic time before which a backfill would not complete it.
        backfillable: The slots in which a backfill is useful even so, because they lack more than
            the entries that no tier took. Each has the number of that loss.
        partly_stored: The slots that lack an entry for which the disk is too small, with the number
            of that loss. They count as complete, so that no backfill or handover waits for the
            entry. But another holder may have it, so a miss there still asks the replicas.
        slots_with_unshared_entries: The slots in which *other* holders may lack entries without
            knowing it, because they were backfilled while this node's tier with those entries was
            out.
        kept_by_larger_disk: The slots in which a node with a larger disk keeps what this node
            evicts.
        guest_slots: The slots that this node holds only until others have fetched its persistent
            values, and for which it wants no backfill.
        slots_with_known_rows: The slots of which this node has all persistent entries, or knows
            which it lacks.
        unaccounted: The other slots for which no source was found, until `Losses` reports them.
    """

    def __init__(self) -> None:
        """Start with all slots complete.

        Each time that entries are lost, the loss gets the next loss number. A backfill notes that
        number when it begins, and so can tell which losses it has not repaired.
        """
        self.loss_number = 0

        # The slots that need a backfill. Each is also in `backfillable` or in `postponed`.
        self.incomplete: set[int] = set()
        self.backfillable: dict[int, int] = {}  # may be backfilled now; with the loss number
        self.postponed: dict[int, float] = {}  # no tier had room; with the time of the next attempt
        self._unrecoverable: set[int] = set()  # no other node has their entries

        # The unrepaired losses, as {cause: {slot: newest loss number}}. The cause is the tier whose
        # outage hides the entries, or GONE if they are lost for good.
        self._losses: dict[TierIndex, dict[int, int]] = {GONE: {}}
        self._newest_losses: dict[int, int] = {}  # by slot, whether it is repaired or not

        # The slots that get no backfill, although other nodes may have more of their entries.
        self.partly_stored: dict[int, int] = {}  # this disk is too small; with the loss number
        self.kept_by_larger_disk: set[int] = set()  # a peer keeps what this node evicts
        self.guest_slots: set[int] = set()  # stored only until the peers have fetched their values

        # The slots in which this node has entries that the other nodes were never sent.
        self.slots_with_unshared_entries: set[int] = set()

        # These two serve to report lost persistent entries (rows).
        self.slots_with_known_rows: set[int] = set()  # this node knows which rows they should have
        self.unaccounted: set[int] = set()  # it does not, and no other node could supply the rows

    def mark_incomplete(self, slots: Iterable[int], tier_index: TierIndex = GONE) -> None:
        """Mark slots as incomplete, so that they are backfilled.

        Args:
            slots: The slots that are missing entries.
            tier_index: GONE if the entries are lost for good, or the tier whose outage hides them.
                With DIVERGENT the slots are missing nothing, but need a backfill to remove entries
                that their owner never saw.
        """
        self.backfillable.update(self._record_loss(slots, tier_index))

    def expect(self, slots: Iterable[int]) -> None:
        """Mark slots for a backfill, because another node has recovered entries in them.

        This is not counted as data loss, even if that node is missing some entries itself.
        """
        self.mark_incomplete(slots, EXPECTED)

    def treat_expected_as_lost(self) -> None:
        """Treat the entries that this node still expects from other nodes (`expect`) as lost.

        Call this when a node has left, because it may have been their source.
        """
        permanent_losses = self._losses[GONE]
        for slot, loss_number in self._losses.pop(EXPECTED, {}).items():
            permanent_losses[slot] = max(permanent_losses.get(slot, 0), loss_number)

    def postpone(self, slots: Iterable[int], until: float) -> None:
        """Mark slots as incomplete, but delay their backfill because no tier has room."""
        new_losses = self._record_loss(slots, GONE)
        self.postponed |= dict.fromkeys(new_losses, until)

    def resume(self, slots: Iterable[int]) -> None:
        """Let these slots fetch their missing entries again, as there may be room now.

        This ends the delay that `postpone` has set.
        """
        for slot in self.postponed.keys() & slots:
            del self.postponed[slot]
            self.backfillable[slot] = self.loss_number

    def note_partly_stored(self, slots: Iterable[int]) -> None:
        """Record that these slots are missing entries for which this node will never have room."""
        self.loss_number += 1
        self.partly_stored |= dict.fromkeys(slots, self.loss_number)

    def may_be_missing_entries(self, slot: int) -> bool:
        """Return whether another holder may have entries of the slot that this node is missing."""
        return slot in self.incomplete or slot in self.partly_stored

    def slots_that_may_miss_entries(self) -> set[int]:
        """Return all slots for which `may_be_missing_entries` is true."""
        return {*self.incomplete, *self.partly_stored}

    def _record_loss(self, slots: Iterable[int], tier_index: TierIndex) -> dict[int, int]:
        """Record a new loss in these slots, and return the loss's number for each of them."""
        self.loss_number += 1
        new_losses = dict.fromkeys(slots, self.loss_number)
        self._losses.setdefault(tier_index, {}).update(new_losses)
        self._newest_losses.update(new_losses)
        self.incomplete.update(new_losses)
        return new_losses

    def lost_since(self, loss_number: int) -> list[int]:
        """Return the slots that have lost entries since the loss counter was at ``loss_number``.

        Slots that have been repaired since are included.
        """
        if loss_number >= self.loss_number:
            return []
        return [
            slot for slot, newest_loss in self._newest_losses.items() if newest_loss > loss_number
        ]

    def end_outage(self, tier_index: TierIndex, *, is_kept: bool) -> None:
        """End a tier's outage. Its entries are readable again if ``is_kept``, or else lost."""
        affected_slots = self._losses.pop(tier_index, {})

        # Only the slots with other losses stay incomplete. Their backfills may be tried at once.
        self.incomplete = set[int]().union(*self._losses.values())
        self.postponed.clear()
        self.backfillable = dict.fromkeys(self.incomplete, self.loss_number)

        if not is_kept:
            self.mark_incomplete(affected_slots)
        self._unrecoverable &= self.incomplete

    def complete(self, slots: Iterable[int], loss_number: int | None = None) -> None:
        """Mark slots as complete, unless they have lost entries since their backfill began.

        ``loss_number`` is the number of the newest loss at that beginning. With None, all losses
        count as repaired.
        """
        slots = set(slots)
        previously_incomplete = self.incomplete & slots
        self._forget_losses(slots, loss_number)
        self.slots_with_known_rows.update(previously_incomplete - self.incomplete)

    def complete_without_source(self, slots: Collection[int]) -> None:
        """Mark slots as complete, because no other node has entries to copy into them."""
        self.unaccounted |= set(slots) - self.slots_with_known_rows
        self._forget_losses(set(slots), None)
        self.slots_with_known_rows.update(slots)

    def release(self, slots: Collection[int]) -> None:
        """Stop tracking losses in slots that this node no longer holds."""
        self._forget_losses(set(slots), None)
        self.slots_with_known_rows.difference_update(slots)

    def _forget_losses(self, slots: set[int], loss_number: int | None) -> None:
        """Mark these slots as complete again, unless they have lost more entries meanwhile.

        Each loss of entries has a number, and later losses have higher ones. The caller has
        repaired the losses up to and including ``loss_number``, or all of them if that is None.
        """
        repaired_up_to = inf if loss_number is None else loss_number

        # These slots were missing entries only because the disk was too small for them.
        for slot in self.partly_stored.keys() & slots:
            if self.partly_stored[slot] <= repaired_up_to:
                del self.partly_stored[slot]

        for slot in self.incomplete & slots:
            newest_loss = max(losses.get(slot, 0) for losses in self._losses.values())
            # A slot with a later loss must stay incomplete. Otherwise:
            # 1. A backfill copies some entries, and then the tier that holds them fails.
            # 2. The backfill ends, and the slot counts as complete.
            # 3. Reads of those entries miss, without asking the replicas.
            if newest_loss <= repaired_up_to:
                self._forget_all_losses_of(slot)
            elif self.backfillable.get(slot, 0) <= repaired_up_to:
                # The loss for which a backfill was requested is repaired, so cancel that request.
                self.backfillable.pop(slot, None)

    def _forget_all_losses_of(self, slot: int) -> None:
        self.incomplete.remove(slot)
        self.backfillable.pop(slot, None)
        self.postponed.pop(slot, None)
        self._unrecoverable.discard(slot)
        for losses in self._losses.values():
            losses.pop(slot, None)

    def has_permanent_loss(self, slot: int) -> bool:
        """Return whether the slot may be missing entries that only another holder can restore."""
        return slot in self._losses[GONE]

    def record_unrecoverable(self, slots: Iterable[int]) -> int:
        """Record that no other node has the entries that these slots are missing.

        Returns:
            The number of newly lost slots. A slot counts only once until it is complete again.
        """
        affected_slots = set(slots)

        # Where this node cannot name the missing rows, `Losses` reports the slot.
        slots_with_unknown_rows = affected_slots - self.slots_with_known_rows
        self.unaccounted |= slots_with_unknown_rows

        newly_lost = affected_slots - self._unrecoverable
        still_incomplete = newly_lost & self.incomplete
        self._unrecoverable |= still_incomplete
        return len(newly_lost)

    def slots_to_backfill(self, now: float) -> list[int]:
        """Return the sorted slots whose missing entries should be fetched from peers now."""
        backfillable_slots = self.backfillable.keys() - self.guest_slots
        if backfillable_slots:
            return sorted(backfillable_slots)

        # When nothing else is left, retry the slots whose delay has ended.
        retryable_slots = {slot for slot in self.incomplete if self.postponed.get(slot, now) <= now}
        return sorted(retryable_slots - self.guest_slots)

    def forget_partly_stored(self) -> None:
        """Stop asking for the entries of partly stored slots, as the cluster has no replicas."""
        self.partly_stored.clear()

    # --- what is known of lost rows ---------------------------------------------------------------

    def mark_rows_known(self, slots: Iterable[int]) -> None:
        """Record that these slots' rows were adopted or restored from the disk."""
        self.slots_with_known_rows.update(slots)

    def mark_rows_unknown(self, slots: Iterable[int]) -> None:
        """Record that these slots may be missing rows that this node cannot name."""
        self.slots_with_known_rows.difference_update(slots)

    def note_unaccounted(self, slots: Iterable[int]) -> None:
        """Record that no node is left from which these slots could be filled."""
        self.unaccounted.update(slots)

    def clear_unaccounted(self, slots: Iterable[int]) -> None:
        """Record that these slots have been restored, or reported as lost."""
        self.unaccounted.difference_update(slots)

    # --- the other holders ------------------------------------------------------------------------

    def note_unshared_entries(self, slots: Iterable[int]) -> None:
        """Record that this node has entries of these slots which other holders were never sent."""
        self.slots_with_unshared_entries.update(slots)

    def clear_unshared_entries(self, slots: Iterable[int]) -> None:
        """Record that the other holders are being told of those entries, or the slots have left."""
        self.slots_with_unshared_entries.difference_update(slots)

    def set_guest_slots(self, slots: Iterable[int]) -> None:
        """Set the slots that this node holds only until others have fetched its values."""
        self.guest_slots = set(slots)

    def set_kept_by_larger_disk(self, slots: set[int]) -> None:
        """Set the slots in which another holder has a larger disk."""
        self.kept_by_larger_disk = slots
