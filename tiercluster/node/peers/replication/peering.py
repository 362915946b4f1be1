"""Logs the keys that change while a node is away, so that it can reuse its other entries (rows).

A node *suspends* (hides) its rows while it may miss writes, and later *restores* those that the
slot's log does not name. A slot's log begins a new *interval* whenever the slot changes its owner
or loses a replica.

This exchange is called *peering*.

    a holder leaves a slot     it suspends its rows; the others begin to log the keys that change
    the holders change again   the owner sends its log to the replicas, ahead of any later change
    the member holds it again  it restores the rows that the log does not name, and says so

Rows are restored only if an owner has lacked entries. Otherwise the backfill keeps or brings all.

Nobody knows on which side of a departure a change in flight lies. So the holders that stay add it
to the log, and the one that leaves does not restore its key. No answer shows a key in the log
before all replicas have that log (`barriers`). So a new holder can rely on its own log, even if its
owner never sends one.

The name and the idea are Ceph's. See docs/design/persistence.md#the-change-log. A pure core.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf

from tiercluster.cluster.protocol.messages import SlotHistory
from tiercluster.cluster.protocol.routing import SLOTS, Choices, holders_and_guests, slots_of
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.store.entries.change_log import SlotLog
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.ledger.suspended import Baseline, ChangedKeys
from tiercluster.tiermap import TierMap, has_working_disk

from .replica_state import ReplicaState
from .sender import ReplicationSender

LOG_RETENTION_S = 10.0  # for which the logs stay after the last member is back


@dataclass(frozen=True, kw_only=True, slots=True)
class _HolderChange:
    """The facts about a change of the map that matter to the change log of every slot.

    Attributes:
        old: The previous map.
        new: The new map.
        may_have_skipped_maps: A map with yet other holders may have been skipped in between.
        continuing: The members that have neither left nor restarted.
        without_disk: The members whose disk may have entries that could not be copied.
        changes_in_flight: By slot, the changes that may not be on every holder's disk.
    """

    old: TierMap
    new: TierMap
    may_have_skipped_maps: bool
    continuing: set[str]
    without_disk: set[str]
    changes_in_flight: Mapping[int, ChangedKeys]

    def leaves_slot_alone(self, old_holders: Sequence[str], new_holders: Sequence[str]) -> bool:
        """Return whether the same nodes have surely stored a slot without a break."""
        if self.may_have_skipped_maps:
            return False  # The slot may have been elsewhere in between.
        return old_holders == new_holders and self.continuing.issuperset(old_holders)


class Peering(Job):
    """Logs which keys change while a node is away, so that it can reuse the rest of its disk."""

    def __init__(
        self, view: MapView, store: EntryStore, state: ReplicaState, sender: ReplicationSender
    ) -> None:
        self._view = view
        self._store = store
        self._replica_state = state
        self._sender = sender
        self._map = TierMap()  # the last tier map that was applied
        self._last_held_version = 0  # the version of the last map in which this node held slots

        # By slot, the log of changed keys. A log is divided into intervals: a new one begins
        # whenever the slot changes its owner or loses a replica.
        self._logs = store.change_log.slots
        self._interval_start_versions = [0] * SLOTS  # map versions; each is an upper bound
        self._saved_logs: dict[int, SlotHistory] = {}  # from before a stop of the cluster
        self._discard_logs_at = inf  # infinite while a member is away

        # The store counts how often it has lost entries. The logs have recorded losses up to here.
        self._last_logged_loss_number = 0

        # By slot, changes that may have reached only some nodes: those from the time of the last
        # stop, and those in logs that the replicas have not received yet.
        self._in_flight_at_stop: Mapping[int, ChangedKeys] = {}
        self._changes_in_unconfirmed_logs: Mapping[int, ChangedKeys] = {}

    def changes_in_flight(self, *, only_persistent: bool = False) -> defaultdict[int, ChangedKeys]:
        """Return, by slot, the changes that may not have reached every replica and its disk.

        Nobody knows which nodes have these changes. So a node that returns must not restore its old
        values of these keys.

        Args:
            only_persistent: Include only the keys that have a value in this node's ledger.
        """
        # Begin with the writes and the deletes by prefix that a replica may be missing.
        store = self._store
        keys, prefix_deletes = self._sender.changes_in_flight()
        changes_by_slot = defaultdict[int, ChangedKeys](ChangedKeys)

        for key, slot in zip(keys, slots_of(keys), strict=True):
            if not only_persistent or store.ledger_index.find(key, slot):
                changes_by_slot[slot].add_key(store.hashes.fingerprint_of(key))

        for delete in prefix_deletes:
            for slot in delete.slots:
                changes_by_slot[slot].add_prefix(delete.selector, delete.version)

        # Add the changes that were unconfirmed when this node last stopped.
        for slot, changes in self._in_flight_at_stop.items():
            changes_by_slot[slot].update(changes)

        # Add the changes that went to a former replica, until the new one has our log of changed
        # keys. Otherwise:
        # 1. We send x = 2 to replica B, which hangs. C replaces B, and we leave before C has our
        #    log, so C does not know that x has changed.
        # 2. We return and restore x = 2, which a client reads. Then B returns and restores x = 1.
        slots_awaiting_logs = self._sender.slots_awaiting_logs()
        for slot in self._changes_in_unconfirmed_logs.keys() & slots_awaiting_logs:
            changes_by_slot[slot].update(self._changes_in_unconfirmed_logs[slot])

        return changes_by_slot

    def inherit(self, version: int, changes_in_flight: Mapping[int, ChangedKeys]) -> None:
        """Continue from an earlier process's disk.

        Args:
            version: The map version under which the disk was written.
            changes_in_flight: By slot, the changes that another holder may have been missing at
                that time.
        """
        self._last_held_version = version
        self._in_flight_at_stop = changes_in_flight

    def inherit_logs(self, logs: Iterable[SlotHistory]) -> None:
        """Take over change logs from before a stop of the cluster, for the next `use_map`.

        The caller must ensure that no node has served their slots since.
        """
        self._saved_logs = {log.slot: log for log in logs}

    def freeze(self) -> Mapping[int, ChangedKeys]:
        """Return the changes that other copies may lack as this node stops, and keep a snapshot.

        Later calls of `changes_in_flight` need the snapshot, because the replication streams from
        which it is derived end with the next tier map.
        """
        self._in_flight_at_stop = self.changes_in_flight()
        return self._in_flight_at_stop

    # --- the map ----------------------------------------------------------------------------------

    def suspend(self) -> None:
        """Set aside the rows of the slots that this node is losing, to restore them later.

        The new tier map is about to hide those rows, because this node may miss writes to them.
        Meanwhile the other nodes log which keys change. When this node gets a slot back, it can
        restore each row whose key is not in the log.
        """
        store = self._store
        if not store.ledger_index.is_used:
            return
        slots_to_hide = store.slots_hidden_by(self._replica_state.min_epochs)
        if not slots_to_hide:
            return

        # Set aside only the slots for which the other nodes keep a log. Without a log, restoring
        # could bring back a deleted key. For example, there is no log if a slot is hidden merely
        # because this node has skipped a map.
        slots_set_aside_earlier = store.ledger_index.suspended_slots.keys()  # These have a log.
        slots_with_log = self._slots_logged_by_others() | slots_set_aside_earlier
        restorable_slots = slots_with_log & set(slots_to_hide)

        # Record the last map version under which the rows were up to date.
        up_to_date_until = dict.fromkeys(restorable_slots, Baseline(self._last_held_version))
        store.suspend(up_to_date_until, self.changes_in_flight())

    def _slots_logged_by_others(self) -> set[int]:
        """Return the slots in which the other nodes surely log changes under the new tier map.

        Only in those slots can this node find out later which writes it has missed.
        """
        old = self._map
        me = self._view.me
        # If this node has lost all its slots since the old map, the others log them all.
        has_held_nothing_meanwhile = me is None or me.emptied_version > old.version
        if has_held_nothing_meanwhile:
            return set(range(SLOTS))

        # Otherwise they log the slots that have changed their owner or lost a replica.
        members_not_restarted = _continuing_members(old, self._view.map)
        new_holders = self._replica_state.holders_by_slot
        return {
            slot
            for slot, old_holders in enumerate(_holders_in(old))
            if _begins_interval(old_holders, new_holders[slot], members_not_restarted)
        }

    def use_map(self, now: float) -> list[SlotHistory]:
        """Update the logs of changed keys for a new tier map, and return the logs to send.

        When one of this node's slots gets other replicas, they need its log. A replica that has
        returned uses the log to restore its unchanged rows, and so does this node.

        Call this after the store has the new slots, and before the sender does.
        """
        old = self._map
        new = self._view.map
        self._map = new
        is_storing_slots = bool(self._replica_state.incarnation)
        if is_storing_slots:
            self._last_held_version = new.version

        # The logs from before a stop are valid for this one map only.
        saved_logs = self._saved_logs
        self._saved_logs = {}

        # Keep the logs while any member is away, and for a little longer.
        self._discard_logs_at = inf if _is_anybody_away(new) else now + LOG_RETENTION_S
        self._note_absences()

        # The logs are useless if this node has stopped receiving writes, or if an operator has
        # replaced the voters by force, which starts a new history of the map.
        was_reconfigured_by_force = new.recovery != old.recovery
        if was_reconfigured_by_force or not is_storing_slots:
            self._logs.clear()

        have_holders_changed = new.holders_version > old.version
        if not have_holders_changed:
            return []

        moved_slots = self._update_logs(old, new)

        # Continue the logs from before the stop.
        for slot in saved_logs.keys() & moved_slots:
            self._logs[slot].prepend_saved(saved_logs[slot])

        # `_update_logs` has added the changes that were unconfirmed at the last stop to the logs.
        # A node that is stopping right now still needs them, to save them on its disk.
        if not self._store.is_frozen_for_shutdown:
            self._in_flight_at_stop = {}

        owned_slots = [slot for slot in moved_slots if self._store.owned[slot]]
        slots_with_losses = self._note_losses()
        return self._restore_and_export({*owned_slots, *slots_with_losses})

    def _update_logs(self, old: TierMap, new: TierMap) -> list[int]:
        """Start, extend or drop each slot's log of changed keys, after nodes have come or gone.

        Return the slots that have a log and whose owner or replicas (its holders) may have changed.
        """
        change = _HolderChange(
            old=old,
            new=new,
            may_have_skipped_maps=not self._is_one_change(old, new),
            continuing=_continuing_members(old, new),  # those that have not left or restarted
            without_disk=self._members_without_disk(old, new),
            changes_in_flight=self.changes_in_flight(),
        )

        moved_slots = []
        holder_pairs = zip(_holders_in(old), _holders_in(new), strict=True)
        for slot, (old_holders, new_holders) in enumerate(holder_pairs):
            if change.leaves_slot_alone(old_holders, new_holders):
                continue

            self._update_log(slot, old_holders, new_holders, change)
            if slot in self._logs:
                moved_slots.append(slot)

        # The replicas learn of the unconfirmed changes only when they receive these logs.
        if moved_slots:
            self._changes_in_unconfirmed_logs = change.changes_in_flight
        return moved_slots

    def _members_without_disk(self, old: TierMap, new: TierMap) -> set[str]:
        """Return the members whose disk may have persistent values that could not be copied."""
        members = {member.id for member in new.serving if not has_working_disk(member)}

        if old.old_ring:
            # During a rebalance, a disk may have returned too late for its values to be moved.
            suspended_by_node = self._sender.contact.has_suspended
            members.update(
                node for node, has_suspended in suspended_by_node.items() if has_suspended
            )

        return members

    def _update_log(
        self,
        slot: int,
        old_holders: Sequence[str],
        new_holders: Sequence[str],
        change: _HolderChange,
    ) -> None:
        """Update the log of changed keys for one slot whose owner or replicas may have changed.

        A log is divided into intervals, so that a returning node can be told just the changes since
        it left. A new interval begins when the slot changes its owner or loses a replica.

        Args:
            slot: The slot.
            old_holders: The nodes that stored it under the previous map, the owner first.
            new_holders: The nodes that store it now.
            change: What the change of map means for all slots.
        """
        previous_start = self._interval_start_versions[slot]
        begins_interval = change.may_have_skipped_maps or _begins_interval(
            old_holders, new_holders, change.continuing
        )
        if begins_interval:
            self._interval_start_versions[slot] = change.new.holders_version

        # Discard our log unless we have stored the slot without a break, and so seen every change.
        is_held_here = self._view.node in self._replica_state.holders_by_slot[slot]
        is_copy_new = slot in self._replica_state.reset_slots
        if not is_held_here or is_copy_new:
            self._logs.pop(slot, None)

        is_first_map = change.old.version == 0
        if is_held_here and begins_interval and not is_first_map:
            self._begin_log_interval(slot, old_holders, new_holders, change, previous_start)

    def _begin_log_interval(
        self,
        slot: int,
        old_holders: Sequence[str],
        new_holders: Sequence[str],
        change: _HolderChange,
        previous_start: int,
    ) -> None:
        """Begin a new interval in a slot's log of changed keys, creating the log if necessary.

        The interval records which nodes have just left the slot, and how far their disks had got.
        When one of them returns, the log can then tell which changes it has missed.

        Args:
            slot: A slot that this node stores.
            old_holders: The nodes that stored it under the previous map, the owner first.
            new_holders: The nodes that store it now.
            change: What the change of map means for all slots.
            previous_start: The map version with which the previous interval began.
        """
        is_copy_new = slot in self._replica_state.reset_slots  # This node starts it from scratch.
        log = self._logs.setdefault(
            slot,
            SlotLog(since=previous_start, began=previous_start, was_owner_incomplete=is_copy_new),
        )
        departed = _departed_holders(old_holders, new_holders, change.continuing)
        last_commits = {node: self._sender.contact.commits.get(node, 0) for node in departed}
        log.begin_interval(
            self._interval_start_versions[slot], last_commits, change.changes_in_flight.get(slot)
        )

        # Record if the owner may be missing values, because a returning node restores its old
        # values only then. Values are also missing if they could not be copied from a failed disk.
        old_owner_and_departed = (*old_holders[:1], *departed)
        has_any_disk_failed = any(node in change.without_disk for node in old_owner_and_departed)
        if self._is_incomplete_owner(slot) or has_any_disk_failed:
            log.note_owner_incomplete()

        # If this node may not know all earlier changes, the log must not claim to list them.
        may_have_missed_changes = is_copy_new and change.may_have_skipped_maps
        if may_have_missed_changes or self._recovers_from_replica(slot, change.old):
            log.forget_until(log.began)  # up to the start of the current interval

    def _is_one_change(self, old: TierMap, new: TierMap) -> bool:
        """Return whether owners and replicas went directly from those in ``old`` to ``new``.

        The result is False if this node may have skipped a tier map with yet another assignment.
        """
        if not old.version or new.recovery != old.recovery:
            return False
        if new.follows(old):
            return True

        # If this node has kept its incarnation, it cannot have skipped a stop of the cluster.
        has_kept_running = self._view.node in _continuing_members(old, new)
        return has_kept_running and new.previous_holders_version <= old.version

    def _is_incomplete_owner(self, slot: int) -> bool:
        """Return whether this node owns the slot, and may lack some of its entries."""
        store = self._store
        return bool(store.owned[slot]) and store.completeness.may_be_missing_entries(slot)

    def _recovers_from_replica(self, slot: int, old: TierMap) -> bool:
        """Return whether the slot is to be recovered from a replica that survived a crash intact.

        This node may then serve changes that had not reached all holders, without knowing which
        (see `restart`).
        """
        if not old.is_stopped:
            return False

        replicas = self._replica_state.holders_by_slot[slot][1:]
        return any(self._view.members[node].intact_version for node in replicas)

    # --- losses -----------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Discard the logs of changed keys once nobody needs them, and react to lost entries."""
        if self._changes_in_unconfirmed_logs and not self._sender.slots_awaiting_logs():
            self._changes_in_unconfirmed_logs = {}  # All replicas have received the logs.

        # Drop the logs if all members have been back for a while, and none needs to restore.
        if self._logs:
            self._note_absences()  # This updates `is_awaited`.
        if now >= self._discard_logs_at and not self._store.change_log.is_awaited:
            self._logs.clear()

        # If this node has just lost entries, a replica may still have old, hidden copies of them.
        # With the slot's log, the replica can restore those whose keys have not changed.
        slots_with_losses = self._note_losses()
        if slots_with_losses:
            logs = self._restore_and_export(slots_with_losses)
            self._sender.send_logs(logs)

    def _note_absences(self) -> None:
        """Tell the change log whether any member may still need it to restore values."""
        is_anybody_away = self._discard_logs_at == inf
        has_suspended = any(self._sender.contact.has_suspended.values())
        self._store.change_log.set_awaited(is_awaited=is_anybody_away or has_suspended)

    def _note_losses(self) -> list[int]:
        """Record in the logs which of the slots that this node owns have just lost entries.

        The store counts its losses, so the new ones are those after the last count that was seen
        here. Return the slots whose log had not recorded any loss before.
        """
        store = self._store
        previous_loss_number = self._last_logged_loss_number
        self._last_logged_loss_number = store.completeness.loss_number
        if not self._logs:
            return []

        slots_with_losses = store.completeness.lost_since(previous_loss_number)
        logged_slots = [
            slot for slot in slots_with_losses if store.owned[slot] and slot in self._logs
        ]
        slots_with_first_loss = [
            slot for slot in logged_slots if not self._logs[slot].was_owner_incomplete
        ]
        for slot in slots_with_first_loss:
            self._logs[slot].note_owner_incomplete()

        return slots_with_first_loss

    # --- restoring --------------------------------------------------------------------------------

    def _restore_and_export(self, slots: Iterable[int]) -> list[SlotHistory]:
        """Restore the unchanged rows that this node had suspended in its own slots.

        Return the slots' change logs, with which the replicas can do the same.
        """
        slots = sorted(slots)
        self._restore(slots)
        holders_by_slot = self._replica_state.holders_by_slot
        return [self._logs[slot].history(slot) for slot in slots if len(holders_by_slot[slot]) > 1]

    def adopt_owner_logs(self, owner: str, histories: Sequence[SlotHistory]) -> None:
        """As a replica, take over an owner's logs of the keys that have changed in its slots.

        If this node has hidden rows from before an absence, it can now restore the unchanged ones.
        ``histories`` has one log for each slot.
        """
        holders_by_slot = self._replica_state.holders_by_slot
        updated_slots = []
        for history in histories:
            slot = history.slot
            is_held_here = slot < SLOTS and self._view.node in holders_by_slot[slot]
            if not is_held_here or self._replica_state.owner_of(slot) != owner:
                continue

            interval_start = self._interval_start_versions[slot]
            log = self._logs.setdefault(slot, SlotLog(since=interval_start, began=interval_start))
            log.follow(history)  # Merge the owner's log into ours.
            updated_slots.append(slot)

        self._restore(updated_slots)

    def _restore(self, slots: Iterable[int]) -> None:
        """Make the rows that were hidden during an absence readable again, if they are needed.

        They are needed if the owner has been missing entries, or if this node may have their only
        copies. A row is restored only if the slot's log shows that its key has not changed.
        """
        ledger = self._store.ledger_index
        # The tier map remembers if this node left with last copies, even if a log has forgotten.
        me = self._view.me
        may_have_last_copies = me is not None and me.keeps_last_copies

        for slot in slots:
            log = self._logs[slot]
            suspension = ledger.suspended_slots.get(slot)
            if suspension and (log.was_owner_incomplete or may_have_last_copies):
                # The baseline says when the rows were last up to date.
                missed_changes = log.missed_by(self._view.node, suspension.baseline)
                ledger.decide_on_suspended_rows(
                    slot, missed_changes, are_needed=log.was_owner_incomplete
                )


def _holders_in(tier_map: TierMap) -> Choices:
    """Return each slot's holders, including guests; none unless the cluster is running."""
    is_running = tier_map.version and not tier_map.is_stopped
    return holders_and_guests(tier_map) if is_running else ((),) * SLOTS


def _departed_holders(
    old_holders: Sequence[str], new_holders: Sequence[str], continuing: set[str]
) -> tuple[str, ...]:
    """Return a slot's old holders that no longer hold it, or that have restarted."""
    return tuple(
        [node for node in old_holders if node not in new_holders or node not in continuing]
    )


def _begins_interval(
    old_holders: Sequence[str], new_holders: Sequence[str], continuing: set[str]
) -> bool:
    """Return whether a slot has a new owner, or one of its holders has left or restarted.

    Either starts a new interval in the slot's change log.
    """
    has_new_owner = old_holders[:1] != new_holders[:1]
    return has_new_owner or bool(_departed_holders(old_holders, new_holders, continuing))


def _continuing_members(old: TierMap, new: TierMap) -> set[str]:
    """Return the ids of the members that have the same incarnation in both maps."""
    incarnations = {member.incarnation for member in old.members}
    return {member.id for member in new.members if member.incarnation in incarnations}


def _is_anybody_away(tier_map: TierMap) -> bool:
    """Whether a member may yet come back to a slot that it has left."""
    return any(
        not member.serves or member.out_of_sync or member.catching_up or member.guest_slots
        for member in tier_map.present
    )
