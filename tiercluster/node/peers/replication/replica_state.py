"""Tracks which slots this node holds, as owner or replica, and hides entries that may be stale.

Each entry carries the *epoch* in which it was stored, so raising a slot's minimum epoch hides all
its older entries.

An owner answers a write only when all replicas have it. So a node that has kept a slot without a
gap has no entry older than the newest acknowledged write, and may serve its entries as soon as it
becomes the owner. Entries from before a gap may be stale. The process counts its gaps in epochs:
each entry carries the epoch in which it was stored, and is invisible if that is below its slot's
minimum epoch. This is the last rule in docs/internals/protocol.md, and keeps invariant I3.

This node's copy of each slot is in one `CopyState`. `TRANSITIONS` has every change; the main ones:

    NEVER_KEPT --GAINED, RESUMED--> KEPT --RELEASED--> DROPPED
                                     ^ ^--GAINED, RESUMED--'
                                     | DIVERGED
    any --GAINED_UNREPLICATED--> KEPT_FROM_EMPTY --RELEASED--> DROPPED

Gaining a slot, or missing writes of it, hides the entries that this process stored in it before.
Every event but RELEASED also ends what the node can conclude from the writes that it has seen,
which `shard.retries` needs to know: see `DeduplicationWindow` and
`ReplicaState.has_changed_recently`.

Whether a kept slot has *all* its entries is a separate question, because a failed tier changes the
answer too. `Completeness` tracks that, and the events here report to it. A pure core.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum, auto

from tiercluster.cluster.protocol.messages import PRIOR_S
from tiercluster.cluster.protocol.routing import (
    SLOTS,
    Choices,
    holders,
    holders_and_guests,
    ring_of,
)
from tiercluster.node.common.invariants import InvariantError, require
from tiercluster.node.common.tier_index import DIVERGENT
from tiercluster.node.store.entries.completeness import Completeness
from tiercluster.node.store.entries.entry_store import EPOCH_NOT_KEPT
from tiercluster.tiermap import Member, TierMap

from .dedup_window import DeduplicationWindow

RETRY_PERIOD_S = PRIOR_S + 2.0  # older calls are no longer retried


class CopyState(StrEnum):
    """Whether this process stores a copy of a slot now, did so earlier, or never has."""

    # Nothing that it has stored itself. Any entries come from the disk of an earlier process, and
    # `maintenance.restart` decides about those. So gaining the slot hides nothing.
    NEVER_KEPT = auto()
    # The node is the owner or a replica, and has missed no write since the minimum epoch.
    KEPT = auto()
    # Like KEPT, in a cluster without replicas. The slot began empty here, so it holds no write that
    # this node has not seen, and the retry of an unknown write is safe to apply.
    KEPT_FROM_EMPTY = auto()
    # The node kept the slot earlier. The tiers may still hold stale entries, which stay hidden.
    DROPPED = auto()


class CopyEvent(StrEnum):
    """An event that changes the state (`CopyState`) of this node's copy of a slot.

    The GAINED events usually mean that a new tier map assigns the slot to this node. They also
    occur for a slot that the node already stores, if it has skipped tier map versions during which
    it may have missed writes. Its copy then starts from scratch.
    """

    GAINED = auto()  # other holders may have entries, so a backfill is needed
    # This node has become the owner, and no other node has entries of the slot.
    GAINED_EMPTY = auto()
    GAINED_UNREPLICATED = auto()  # the same, in a cluster without replicas
    WRITES_MISSED = auto()  # the owner may have writes that no stream will bring here
    # Another replica has become the owner, and its last writes may differ from this node's.
    OWNER_REPLACED = auto()
    # A previous owner's write that had not reached all copies was found here, or taken from a
    # replica.
    DIVERGED = auto()
    RESUMED = auto()  # an earlier incarnation kept the slot
    RELEASED = auto()  # the map names other holders, or this node holds nothing any more


_KEPT_STATES = CopyState.KEPT, CopyState.KEPT_FROM_EMPTY

# A missing pair is a bug: those events are derived from the table of holders, for kept slots only.
TRANSITIONS: Mapping[CopyEvent, Mapping[CopyState, CopyState]] = {
    CopyEvent.GAINED: dict.fromkeys(CopyState, CopyState.KEPT),
    CopyEvent.GAINED_EMPTY: dict.fromkeys(CopyState, CopyState.KEPT),
    CopyEvent.GAINED_UNREPLICATED: dict.fromkeys(CopyState, CopyState.KEPT_FROM_EMPTY),
    CopyEvent.WRITES_MISSED: dict.fromkeys(_KEPT_STATES, CopyState.KEPT),
    CopyEvent.OWNER_REPLACED: dict.fromkeys(_KEPT_STATES, CopyState.KEPT),
    # A peer's message can name any slot, so this event is legal in every state.
    CopyEvent.DIVERGED: {
        **{state: state for state in CopyState},
        CopyState.KEPT_FROM_EMPTY: CopyState.KEPT,
    },
    CopyEvent.RESUMED: dict.fromkeys(CopyState, CopyState.KEPT),
    CopyEvent.RELEASED: {
        **dict.fromkeys(CopyState, CopyState.DROPPED),
        CopyState.NEVER_KEPT: CopyState.NEVER_KEPT,
    },
}


def next_state(state: CopyState, event: CopyEvent) -> CopyState:
    """Return the state of a slot's local copy after an event, according to `TRANSITIONS`.

    Raise `InvariantError` if the event cannot happen in this state.
    """
    try:
        return TRANSITIONS[event][state]
    except KeyError:
        raise InvariantError(f"no event {event.name} for a slot that is {state.name}") from None


class ReplicaState:
    """Tracks which slots this node owns or replicates, and which entries may be stale.

    Attributes:
        holders_by_slot: By slot, its holders: the owner, and then the replicas.
        regular_holders: Like ``holders_by_slot``, but without the guest replicas.
        states: By slot, its `CopyState`.
        epoch: The current epoch, which only rises.
        min_epochs: By slot, the epoch below which entries are hidden; EPOCH_NOT_KEPT if this node
            does not hold the slot.
        last_event_epochs: By slot, the epoch of its last event other than RELEASED. A write that
            was seen in an earlier epoch may no longer be in the copy.
        reset_slots: The slots whose copies have started from scratch with the last map.
        slots_lost: How often the last node that may have had all entries of a slot has gone.
    """

    def __init__(
        self, node: str, process_id: str, completeness: Completeness | None = None
    ) -> None:
        self._node = node
        self._process_id = process_id
        self._map = TierMap()
        self._completeness = completeness or Completeness()
        self.incarnation = ""  # empty unless this process stores any slot

        # By slot, the nodes that store it, the owner first. A returning node may be added for a
        # while as a guest, so that it can pass on its values. The regular holders exclude guests.
        self.holders_by_slot: Choices = ((),) * SLOTS
        self.regular_holders: Choices = self.holders_by_slot
        self._holders_signature: object = None  # for telling quickly that they have not changed
        self.holders_changed_version = 0  # the version of the map that last changed them

        # Each entry is stored with the current epoch, a counter. Raising a slot's minimum epoch
        # hides all its older entries at once.
        self.epoch = 1
        self.min_epochs = [EPOCH_NOT_KEPT] * SLOTS
        self.states = [CopyState.NEVER_KEPT] * SLOTS
        self.reset_slots: set[int] = set()  # the slots that the last map has started from scratch
        self.slots_lost = 0

        # For recognizing retried writes: since when this node has seen all writes of each slot.
        self.last_event_epochs = [0] * SLOTS
        self._epoch_began_at = OrderedDict[int, float]()  # for the newest epochs only
        self._last_timed_epoch = 0
        self.dedup_window = DeduplicationWindow(node)

    @property
    def is_fully_synced(self) -> bool:
        """Whether this node has all entries of the slots that it keeps."""
        return not self._completeness.incomplete

    @property
    def incomplete_slot_count(self) -> int:
        """The number of slots that are incomplete."""
        return len(self._completeness.incomplete)

    @property
    def held_slot_count(self) -> int:
        """The number of slots that this node owns or replicates, complete or not."""
        return SLOTS - self.min_epochs.count(EPOCH_NOT_KEPT)

    def owner_of(self, slot: int) -> str:
        """Return the id of the slot's owner, or "" if it has none."""
        slot_holders = self.holders_by_slot[slot]
        return slot_holders[0] if slot_holders else ""

    def slots_to_backfill_by_owner(self, now: float = math.inf) -> dict[str, list[int]]:
        """Return the incomplete slots whose backfill should be requested now, by their owner."""
        slots_by_owner: dict[str, list[int]] = {}
        for slot in self._completeness.slots_to_backfill(now):
            slots_by_owner.setdefault(self.owner_of(slot), []).append(slot)
        slots_by_owner.pop(self._node, None)
        return slots_by_owner

    # --- the map --------------------------------------------------------------------------------

    def use_map(self, new: TierMap) -> bool:
        """Apply a newer tier map: start and stop storing slots, and hide possibly stale entries.

        Returns:
            Whether any slot's owner or replicas (its holders) may have changed.
        """
        old = self._map
        self._map = new
        self.reset_slots = set()

        me = new.member(self._node)
        if me is None or not self._should_store_slots(me):
            return self._drop_all()  # This is a change if we stored any slot until now.

        # A node that falls behind receives only the newest map. In one of the maps that it has
        # skipped, it may have been without its slots, and so have missed writes.
        has_skipped_maps = not new.follows(old)
        may_have_missed_writes = has_skipped_maps and not new.has_kept_slots(self._node, old)

        # This node drops all its slots whenever it rejoins. It also does if any newer map has
        # declared its entries invalid, for example because all its storage tiers had failed.
        has_rejoined = me.incarnation != self.incarnation
        is_first_map = old.version == 0
        was_emptied = not is_first_map and me.emptied_version > old.version
        starts_empty = has_rejoined or was_emptied
        if starts_empty:
            self._drop_all()
            self.incarnation = me.incarnation

        has_new_holders = new.holders_signature != self._holders_signature
        if not (has_new_holders or starts_empty or may_have_missed_writes):
            return False

        self._change_holders(
            old, me, may_have_missed_writes=may_have_missed_writes, starts_empty=starts_empty
        )
        return True

    def _should_store_slots(self, me: Member) -> bool:
        """Return whether the member with our id is this process, and serves or is being filled."""
        return me.process == self._process_id and (me.serves or me.is_backfilling)

    def _change_holders(
        self, old: TierMap, me: Member, *, may_have_missed_writes: bool, starts_empty: bool
    ) -> None:
        """Switch to the slot owners and replicas of the current map, and count the lost slots.

        A slot is lost if this node is missing entries that no remaining node can supply.

        Args:
            old: The previous map.
            me: This node's record in the current map.
            may_have_missed_writes: This node has skipped maps that may have taken its slots away.
            starts_empty: Whether this node has just joined, or has otherwise lost all its slots.
        """
        new = self._map
        self._holders_signature = new.holders_signature
        self.holders_changed_version = new.version

        # A member that has left can no longer deliver the entries that we were expecting from it.
        if _has_any_member_left(old, new):
            self._completeness.treat_expected_as_lost()

        old_holders_by_slot = self.holders_by_slot
        self._use_holders(new, me.guest_slots)

        if starts_empty and _has_nobody_to_copy_from(me, new):
            lost_slots = [slot for slot in range(SLOTS) if self.owner_of(slot) == self._node]
        else:
            lost_slots = self._find_lost_slots(
                old_holders_by_slot, old, may_have_missed_writes=may_have_missed_writes
            )

        self._update_local_copies(old_holders_by_slot, may_have_missed_writes, old)
        self.count_lost(lost_slots)

        # If this node's disk was too small for a slot, some values existed only on the other nodes.
        # Those values are out of reach once such a node is offline.
        offline_nodes_with_data = {
            member.id
            for member in self._map.members
            if not member.serves and member.may_keep_last_copies
        }
        affected_slots = []
        for slot in self._completeness.partly_stored:  # the slots that did not fit here in full
            former_holders = set(old_holders_by_slot[slot]) - set(self.holders_by_slot[slot])
            if former_holders & offline_nodes_with_data:
                affected_slots.append(slot)
        self._completeness.note_unaccounted(affected_slots)

    def _use_holders(self, tier_map: TierMap, guest_slots: Iterable[int]) -> None:
        """Take each slot's holders from a map. ``guest_slots`` are those that this node joins."""
        self.holders_by_slot = holders_and_guests(tier_map)
        self.regular_holders = holders(tier_map)
        self._completeness.set_guest_slots(
            slot for slot in guest_slots if self._node not in self.regular_holders[slot]
        )

    def resume(
        self, saved_map: TierMap, saved_min_epochs: Mapping[int, int], incomplete: Iterable[int]
    ) -> None:
        """Take over the slots that this node stored before a restart, and keep their entries.

        Each entry carries an epoch, a counter, and is hidden if that is below its slot's minimum
        epoch. Call `use_map` next.

        Args:
            saved_map: The last map before the restart, changed to name this process.
            saved_min_epochs: The minimum epoch of each slot whose entries are still valid. The
                entries of all other slots are hidden.
            incomplete: The slots in which entries were missing before the restart.
        """
        me = saved_map.member(self._node)
        assert me is not None
        self._map = saved_map
        self.incarnation = me.incarnation
        self._holders_signature = None  # Makes the next `use_map` compare the holders.
        self._use_holders(saved_map, me.guest_slots)

        # Begin a new epoch. Making it a slot's minimum hides all entries that are in the slot now.
        self.epoch += 1
        for slot, slot_holders in enumerate(self.holders_by_slot):
            if self._node not in slot_holders:
                continue

            is_still_valid = slot in saved_min_epochs
            self.min_epochs[slot] = saved_min_epochs[slot] if is_still_valid else self.epoch
            self._forget_writes(slot, CopyEvent.RESUMED)

        # The slots that were not saved in full need their entries copied from other nodes.
        held_slots = {
            slot for slot, min_epoch in enumerate(self.min_epochs) if min_epoch != EPOCH_NOT_KEPT
        }
        complete_slots = saved_min_epochs.keys() - incomplete
        self._completeness.mark_incomplete(held_slots - complete_slots)

    def count_lost(self, slots: Iterable[int]) -> None:
        """Add these slots to ``slots_lost``, because no node can supply their missing entries."""
        self.slots_lost += self._completeness.record_unrecoverable(slots)

    def note_lost_on_all_replicas(self, slots: Iterable[int]) -> None:
        """As an owner, handle slots in which every replica has permanently lost entries.

        Such a slot counts as lost if this node has permanently lost entries of it, too.
        """
        # The map alone cannot tell whether a remaining holder has all entries:
        # 1. A restarts. B is its temporary replica, and copies nothing. A returns, and backfills.
        # 2. The owner dies. A and B are both missing entries, and each counts on the other.
        # 3. B's backfill completes the slot with what the two have, and the loss goes unreported.
        if self._map.copies == 1:
            # Without replicas, losses are expected and not counted. So skip the slots whose extra
            # holder is only a guest.
            slots = [
                slot for slot in slots if self.holders_by_slot[slot] == self.regular_holders[slot]
            ]

        self.count_lost(slot for slot in slots if self._completeness.has_permanent_loss(slot))

    def _find_lost_slots(
        self, old_holders_by_slot: Choices, old: TierMap, *, may_have_missed_writes: bool
    ) -> list[int]:
        """Return the slots in which this node is missing entries that no other node can supply.

        Args:
            old_holders_by_slot: The nodes that stored each slot in the previous map.
            old: The previous map.
            may_have_missed_writes: This node has skipped maps that may have taken its slots away.
        """
        surviving_nodes = self._surviving_sources(old) - {self._node}

        lost_slots = []
        for slot, old_holders in enumerate(old_holders_by_slot):
            # In a cluster without replicas, losing the only copy is expected, and is not counted.
            was_unreplicated = old.copies == 1 and len(old_holders) == 1
            if not old_holders or was_unreplicated:
                continue

            needs_entries = self._needs_entries(
                slot, old_holders, may_have_missed_writes=may_have_missed_writes
            )
            if not needs_entries:
                continue

            # The entries can come only from a node that stored the slot before, and still does.
            remaining_holders = set(old_holders) & set(self.holders_by_slot[slot])
            if remaining_holders.isdisjoint(surviving_nodes):
                lost_slots.append(slot)

        return lost_slots

    def _surviving_sources(self, old: TierMap) -> set[str]:
        """Return the members that have kept running since the ``old`` map, and may have entries.

        A member that has restarted does not count, because it has a new incarnation.
        """
        old_members = list(old.members)

        # Members that were being filled with entries at the same time as this node may be missing
        # the same entries, so they do not count either.
        was_backfilling = any(
            member.is_backfilling and member.id == self._node for member in old_members
        )
        if was_backfilling:
            old_members = [member for member in old_members if not member.is_backfilling]

        old_incarnations = {member.incarnation for member in old_members}
        return {member.id for member in self._map.members if member.incarnation in old_incarnations}

    def _needs_entries(
        self, slot: int, old_holders: Sequence[str], *, may_have_missed_writes: bool
    ) -> bool:
        """Return whether this node must get entries of a slot from other nodes after a new map.

        ``old_holders`` are the slot's previous owner and replicas. ``may_have_missed_writes`` says
        that this node has skipped some maps, during which a replica may have missed writes.
        """
        if self._node not in old_holders:
            # A new replica is filled by its owner, so only a new owner can come up short.
            return self.owner_of(slot) == self._node
        if self._node not in self.holders_by_slot[slot]:
            return False

        was_owner = old_holders[0] == self._node
        is_copy_outdated = may_have_missed_writes and not was_owner
        return is_copy_outdated or self._completeness.may_be_missing_entries(slot)

    def _drop_all(self) -> bool:
        """Stop storing all slots, and return whether this process stored any until now."""
        if not self.incarnation:
            return False

        self.incarnation = ""
        self._holders_signature = None
        self._use_holders(TierMap(), guest_slots=())

        self.states = [next_state(state, CopyEvent.RELEASED) for state in self.states]
        self.min_epochs = [EPOCH_NOT_KEPT] * SLOTS
        self._completeness.release(range(SLOTS))
        return True

    def _update_local_copies(
        self, old_holders_by_slot: Choices, may_have_missed_writes: bool, old: TierMap
    ) -> None:
        """Update this node's copy of each slot whose owner or replicas have changed.

        A copy is released if the slot has moved away. It starts from scratch if it is new here, or
        may have missed writes.

        Args:
            old_holders_by_slot: Each slot's previous holders.
            may_have_missed_writes: This node has skipped maps that may have taken its slots away.
            old: The previous map.
        """
        if self.holders_by_slot is old_holders_by_slot and not may_have_missed_writes:
            return

        # Hiding a slot's entries takes a new epoch. All slots that this map affects share one.
        next_epoch = self.epoch + 1
        has_skipped_maps = not self._map.follows(old)

        for slot, slot_holders in enumerate(self.holders_by_slot):
            if slot_holders == old_holders_by_slot[slot] and not may_have_missed_writes:
                continue
            if self._node not in slot_holders:
                self._release(slot)
                continue

            event = self._event_for(
                slot,
                old_holders_by_slot[slot],
                old,
                may_have_missed_writes=may_have_missed_writes,
                has_skipped_maps=has_skipped_maps,
            )
            if event is None:
                continue

            self.epoch = next_epoch
            if event is CopyEvent.OWNER_REPLACED:
                # The entries stay valid. But the new owner may have writes that we never saw, so
                # we can no longer tell whether a retried write has been applied.
                self._forget_writes(slot, event)
            else:
                self._reset_copy(slot, event)

    def _event_for(
        self,
        slot: int,
        old_holders: tuple[str, ...],
        old: TierMap,
        *,
        may_have_missed_writes: bool,
        has_skipped_maps: bool,
    ) -> CopyEvent | None:
        """Return how the new map affects this node's copy of a slot, or None if it does not.

        Args:
            slot: A slot that this node holds in the new map.
            old_holders: The slot's holders in the previous map, the owner first.
            old: The previous map.
            may_have_missed_writes: This node has skipped maps that may have taken its slots away.
            has_skipped_maps: It has skipped any map, even one that left its slots alone.
        """
        if self._node not in old_holders:  # The slot is new here.
            return self._gained_event(slot, old_holders, has_skipped_maps=has_skipped_maps)

        old_owner = old_holders[0]
        owner = self.owner_of(slot)

        # A replica must start over after a gap, even if the holders look the same:
        # 1. We replicate a slot of A, and fall behind with the map.
        # 2. A marks us out of sync, acknowledges writes without us, and takes us back.
        # 3. A snapshot brings us the last map only, in which nothing seems to have changed.
        # An owner can ignore skipped maps: no other node can have served the slot before the owner
        # had confirmed the map that moved it.
        is_still_owner = old_owner == self._node and owner == self._node
        has_gap = may_have_missed_writes and not is_still_owner

        # The changes that a new owner resends cover only a change of owner that both nodes saw.
        has_unseen_owner_change = has_skipped_maps and owner not in (self._node, old_owner)
        if has_gap or has_unseen_owner_change:
            return self._gained_event(slot, old_holders, has_skipped_maps=has_skipped_maps)

        if self._must_give_way_to_other_copy(slot, old_holders, old):
            return CopyEvent.WRITES_MISSED

        # If another replica has become the owner, it sends us any writes that we have missed.
        if _may_differ_from_owner(self._node, old_holders, owner):
            return CopyEvent.OWNER_REPLACED
        return None

    def _must_give_way_to_other_copy(
        self, slot: int, old_holders: tuple[str, ...], old: TierMap
    ) -> bool:
        """Return whether a slot's new owner takes its entries from another node than this one.

        The old owner's last writes may have reached only some of its replicas. If the new owner has
        no copy, it takes that of one replica. The others may differ, and must start from scratch.
        """
        new_owner_has_copy = self.owner_of(slot) in old_holders
        if new_owner_has_copy:
            return False

        old_owner = old_holders[0]
        remaining_holders = [node for node in self.holders_by_slot[slot] if node in old_holders]
        return _choose_source_replica(remaining_holders, slot, old_owner, old) != self._node

    def _gained_event(
        self, slot: int, old_holders: tuple[str, ...], *, has_skipped_maps: bool
    ) -> CopyEvent:
        """Classify a slot that this node starts to store, by whether other nodes have its entries.

        The result is GAINED if entries must be copied here. If there is nobody to copy from, the
        slot starts empty.

        ``old_holders`` are the nodes that stored the slot in the last map that this node applied.
        ``has_skipped_maps`` says that there were other maps in between.
        """
        new_holders = self.holders_by_slot[slot]
        owner, *replicas = new_holders
        if owner != self._node:
            return CopyEvent.GAINED  # A replica copies from the owner.

        if has_skipped_maps:
            # If anyone stored the slot, it may have been copied to any of the replicas meanwhile.
            others_may_have_entries = bool(old_holders and replicas)
        else:
            # Only a node that stored the slot before, and still does, can supply its entries.
            others_may_have_entries = any(node in old_holders for node in new_holders)

        if others_may_have_entries:
            return CopyEvent.GAINED
        if self._map.copies == 1:
            return CopyEvent.GAINED_UNREPLICATED
        return CopyEvent.GAINED_EMPTY

    # --- transitions ----------------------------------------------------------------------------

    def _release(self, slot: int) -> None:
        """Stop storing a slot: hide its local entries, and stop requesting missing ones."""
        if self.states[slot] in _KEPT_STATES:
            self.states[slot] = next_state(self.states[slot], CopyEvent.RELEASED)
            self.min_epochs[slot] = EPOCH_NOT_KEPT
            self._completeness.release((slot,))

    def _enter_epoch(self, slot: int, event: CopyEvent) -> None:
        """Apply an event to the state of a slot's local copy, and record the epoch in which it did.

        The caller must have raised the epoch first.
        """
        # In an epoch that the slot has been in before, old entries would pass for new ones.
        require(
            self.last_event_epochs[slot] < self.epoch, "each event of a slot has a higher epoch"
        )
        self.states[slot] = next_state(self.states[slot], event)
        self.last_event_epochs[slot] = self.epoch

    def _forget_writes(self, slot: int, event: CopyEvent) -> None:
        """Apply an event to a slot, and stop using its past writes to deduplicate retries.

        The stored entries are not affected. But after the event, the copy may gain writes that this
        node never saw, or lose writes that it saw. A retry that was checked against the earlier
        writes could be applied twice, or be acknowledged although its write is gone.
        """
        self._enter_epoch(slot, event)
        self.dedup_window.begin(slot)

    def _reset_copy(self, slot: int, event: CopyEvent) -> None:
        """Start this node's copy of a slot from scratch, as it is new here or has missed writes.

        Any old entries may be stale, so they are hidden by raising the slot's minimum epoch. If
        other nodes may have entries, the slot is marked as incomplete, so that they are copied
        here.
        """
        if self.states[slot] is CopyState.NEVER_KEPT:
            self.min_epochs[slot] = 0  # This process has stored nothing that needs to be hidden.
        else:
            # Copying alone would not do. It brings only the keys that exist, so a key that was
            # deleted meanwhile would keep its old value here.
            self.min_epochs[slot] = self.epoch

        self._forget_writes(slot, event)
        self.reset_slots.add(slot)

        self._completeness.mark_rows_unknown((slot,))
        if event in (CopyEvent.GAINED_EMPTY, CopyEvent.GAINED_UNREPLICATED):
            self._completeness.complete_without_source((slot,))
        else:
            self._completeness.mark_incomplete((slot,))

    # --- what the node knows of earlier writes --------------------------------------------------

    def note_time(self, now: float) -> None:
        """Record the time of the latest change of this node's slots, to judge retried writes.

        A write that was first sent before that change may have been applied without this node
        seeing it. The changes are numbered in epochs. Call this whenever the epoch rises, or the
        owners or replicas change.
        """
        self.dedup_window.use_table(self.holders_by_slot, now)
        if self.epoch <= self._last_timed_epoch:  # Its time is already recorded.
            return

        self._last_timed_epoch = self.epoch
        self._epoch_began_at[self.epoch] = now

        # Forget the epochs that began so long ago that clients no longer retry writes from then.
        while True:
            oldest_began_at = next(iter(self._epoch_began_at.values()))
            if now - oldest_began_at < RETRY_PERIOD_S:
                break
            self._epoch_began_at.popitem(last=False)

    def has_same_holders_as(self, version: int) -> bool:
        """Return whether that tier map version surely has the same owners and replicas as ours."""
        return self.holders_changed_version <= version <= self._map.version

    def has_changed_recently(self, slots: Sequence[int], now: float) -> bool:
        """Return whether a client may still retry a write to these slots that this node never saw.

        That is possible for RETRY_PERIOD_S after a `CopyEvent`, such as a change of owner.
        """
        for slot in slots:
            last_event_at = self._epoch_began_at.get(self.last_event_epochs[slot], -math.inf)
            if now - last_event_at < RETRY_PERIOD_S:
                return True
        return False

    def began_empty(self, slots: Sequence[int]) -> bool:
        """Return whether all these slots started empty here, in a cluster without replicas.

        Such slots contain only writes that this node has applied itself, so it can safely apply a
        retried write of which it has no record.
        """
        return all(self.states[slot] is CopyState.KEPT_FROM_EMPTY for slot in slots)

    # --- the writes of the owners ---------------------------------------------------------------

    def note_backfilled(
        self, owner: str, slots: tuple[int, ...], loss_number: int | None = None
    ) -> None:
        """Mark slots as complete, because their owner has sent all its entries.

        Slots that ``owner`` does not own are ignored. So are slots that have lost entries again
        since the copying was requested, which is the moment that ``loss_number`` identifies.
        """
        owned = [slot for slot in slots if 0 <= slot < SLOTS and self.owner_of(slot) == owner]
        self._completeness.complete(owned, loss_number)

    def mark_slots_divergent(self, slots: Iterable[int], now: float) -> None:
        """Request a backfill for slots in which this node has writes that the new owner may lack.

        The entries stay visible until the backfill replaces or removes them.
        """
        self.epoch += 1
        self.note_time(now)
        for slot in slots:
            self._forget_writes(slot, CopyEvent.DIVERGED)
            self._completeness.mark_incomplete((slot,), DIVERGENT)

    def note_adopted_write(self, slot: int, now: float) -> None:
        """Record that this node has taken over a write from a replica without its idempotency key.

        The node therefore cannot recognize a retry of that write. One reply may bring a thousand
        such writes, so this must not loop over all slots or epochs.
        """
        self.epoch += 1
        self._enter_epoch(slot, CopyEvent.DIVERGED)
        self.dedup_window.sees_all_writes_since[slot] = max(
            self.dedup_window.sees_all_writes_since[slot], now
        )
        self.note_time(now)


def _has_any_member_left(old: TierMap, new: TierMap) -> bool:
    """Return whether a member that was running in the old map has stopped or restarted."""
    now_running = {member.incarnation for member in new.up}
    return any(member.incarnation not in now_running for member in old.up)


def _has_nobody_to_copy_from(empty_member: Member, tier_map: TierMap) -> bool:
    """Return whether a member that starts empty has found the entries of its slots gone."""
    # A new cluster, which is named after its founder's incarnation, has no entries to lose.
    is_new_cluster = tier_map.cluster_id in ("", empty_member.incarnation)
    if is_new_cluster:
        return False

    # With replicas, an empty member is made to serve at once only if no other has the entries.
    return tier_map.copies > 1 and empty_member.serves


def _choose_source_replica(replicas: list[str], slot: int, old_owner: str, old: TierMap) -> str:
    """Choose the one replica that keeps its copy of a slot whose new owner has no copy.

    The replicas may differ in the last writes of ``old_owner``, so all the others start from
    scratch. The choice is the replica that is most likely to be alive and complete.
    """
    guest_replicas: set[str] = set()
    if old.guests:
        guest_replicas = set(replicas) - set(holders(old)[slot])
    lagging_members = _find_lagging_members(slot, old_owner, old)

    # Members that may have failed together with the old owner.
    same_domain: set[str] = set()
    same_machine: set[str] = set()
    owner_member = old.member(old_owner)
    if owner_member is not None:
        same_domain = {member.id for member in old.members if member.domain == owner_member.domain}
        same_machine = {
            member.id for member in old.members if member.machine == owner_member.machine
        }

    def drawbacks(node: str) -> tuple[bool, ...]:
        """Return the reasons not to choose a node, the most serious one first."""
        return (
            node in guest_replicas,
            node in lagging_members,
            node in old.excluded_disks,
            node in same_domain,
            node in same_machine,
        )

    return min(replicas, key=drawbacks)


def _find_lagging_members(slot: int, owner: str, tier_map: TierMap) -> set[str]:
    """Return the members that may have missed writes to a slot, according to a tier map.

    The writes can be those of ``owner``, or of any node that ranks higher for the slot, and so may
    have owned it earlier.
    """
    ranked_nodes = ring_of(tier_map).preference(slot)
    owner_rank = ranked_nodes.index(owner)
    possible_writers = set(ranked_nodes[: owner_rank + 1])

    lagging_members = set()
    for member in tier_map.members:
        nodes_ahead_of_member = member.out_of_sync + member.catching_up
        if possible_writers.intersection(nodes_ahead_of_member):
            lagging_members.add(member.id)
    return lagging_members


def _may_differ_from_owner(node: str, old_holders: tuple[str, ...], owner: str) -> bool:
    """Return whether a slot's new owner may have writes that the replica ``node`` is missing.

    That is so if both were replicas of the previous owner, whose last writes may have reached only
    one of them.
    """
    old_owner, *old_replicas = old_holders
    return node not in (owner, old_owner) and owner in old_replicas
