"""Logs the keys that change while a node is away, so that it can restore its other ledger rows.

A *row* is a persistent entry on disk. A node *suspends* (hides) its rows while it may miss writes,
and later *restores* those that the slot's log does not name. A slot's log begins a new *interval*
whenever the slot changes its owner or loses a replica.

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
        is_direct: No map with yet other holders can have been skipped in between.
        continuing: The members that have neither left nor restarted.
        without_disk: The members whose disk may have entries that could not be copied.
        changes_in_flight: By slot, the changes that may not be on every holder's disk.
    """

    old: TierMap
    new: TierMap
    is_direct: bool
    continuing: set[str]
    without_disk: set[str]
    changes_in_flight: Mapping[int, ChangedKeys]


class Peering(Job):
    """Logs which keys change while a node is away, so that it can reuse the rest of its disk."""

    def __init__(
        self, view: MapView, store: EntryStore, state: ReplicaState, sender: ReplicationSender
    ) -> None:
        self._view = view
        self._store = store
        self._logs = store.change_log.slots
        self._replica_state = state
        self._sender = sender
        # The last tier map that was applied.
        self._map = TierMap()
        # By slot, an upper bound on the map version with which its current interval began.
        self._interval_began = [0] * SLOTS
        self._last_held_version = 0  # the version of the last map in which this node held slots
        # By slot, the changes that were in flight when this node or its predecessor stopped.
        self._in_flight_at_stop: Mapping[int, ChangedKeys] = {}
        # The change logs that the previous process saved, kept until the next tier map is applied.
        self._saved_logs: dict[int, SlotHistory] = {}
        # By slot, the changes that other nodes may not know of until they have received the slot's
        # log.
        self._changes_in_unconfirmed_logs: Mapping[int, ChangedKeys] = {}
        # The store's loss number when the logs were last updated with its losses.
        self._loss_number = 0
        # When the logs may be discarded; infinite while a member is away.
        self._discard_logs_at = inf

    def changes_in_flight(self, *, only_persistent: bool = False) -> defaultdict[int, ChangedKeys]:
        """Return, by slot, the changes that may not have reached every copy or its disk.

        These are the changes that a replica has not confirmed, and those that were unconfirmed at
        the last stop. Nobody knows which copies have them, so their keys must never be restored.

        Args:
            only_persistent: Include only the keys that have a value in this node's ledger.
        """
        store = self._store
        changes_by_slot = defaultdict[int, ChangedKeys](ChangedKeys)

        keys, clears = self._sender.changes_in_flight()
        for key, slot in zip(keys, slots_of(keys), strict=True):
            if not only_persistent or store.ledger_index.find(key, slot):
                changes_by_slot[slot].add_key(store.hashes.fingerprint_of(key))
        for clear in clears:
            for slot in clear.slots:
                changes_by_slot[slot].add_prefix(clear.selector, clear.version)

        for slot, changes in self._in_flight_at_stop.items():
            changes_by_slot[slot].update(changes)

        # Changes that were sent to a former replica count until the current replicas have confirmed
        # the slot's change log. Otherwise an old value could come back:
        # 1. We send x = 2 to replica B, which hangs. C replaces B, and we leave before C has our
        #    log, so C does not know that x has changed.
        # 2. We return and restore x = 2, which a client reads. Then B returns and restores x = 1.
        slots_awaiting_logs = self._sender.slots_awaiting_logs()
        for slot in self._changes_in_unconfirmed_logs.keys() & slots_awaiting_logs:
            changes_by_slot[slot].update(self._changes_in_unconfirmed_logs[slot])

        return changes_by_slot

    def inherit(
        self,
        version: int,
        changes_in_flight: Mapping[int, ChangedKeys],
        logs: Iterable[SlotHistory],
    ) -> None:
        """Take over the change logs from an earlier process's disk, for the next `use_map`.

        Args:
            version: The map version under which the disk was written.
            changes_in_flight: By slot, the changes that another holder may have been missing at
                that time.
            logs: The saved logs. The caller must ensure that no node has served their slots since.
        """
        self._saved_logs = {log.slot: log for log in logs}
        self._last_held_version = version
        self._in_flight_at_stop = changes_in_flight

    def freeze(self) -> Mapping[int, ChangedKeys]:
        """Return the changes that other copies may lack as this node stops, and keep a snapshot.

        Later calls of `changes_in_flight` need the snapshot, because the replication streams from
        which it is derived end with the next tier map.
        """
        self._in_flight_at_stop = self.changes_in_flight()
        return self._in_flight_at_stop

    # --- the map ----------------------------------------------------------------------------------

    def suspend(self) -> None:
        """Suspend the rows of the slots in which this node may miss writes.

        The rows are about to be hidden as possibly stale. They stay on disk, so that those whose
        keys do not change can be restored later.
        """
        store = self._store
        if not store.ledger_index.is_used:
            return
        hidden_slots = store.slots_hidden_by(self._replica_state.min_epochs)  # by the new map
        if not hidden_slots:
            return

        # Record since which map the rows are outdated, but only in slots that others keep a log of.
        # If a slot is hidden merely because we skipped a map, nobody has started a log. A key that
        # is deleted meanwhile would then be restored as unchanged.
        logged_slots = self._slots_logged_by_others() | store.ledger_index.suspended_slots.keys()
        restorable_slots = logged_slots & set(hidden_slots)
        baselines = dict.fromkeys(restorable_slots, Baseline(self._last_held_version))
        store.suspend(baselines, self.changes_in_flight())

    def _slots_logged_by_others(self) -> set[int]:
        """Return the slots for which the new tier map surely makes other nodes log changes.

        Only in those slots can this node find out later which writes it has missed.
        """
        old = self._map
        me = self._view.me
        # If this node has been without any slots since the old map, the others log all of them.
        has_held_nothing_meanwhile = me is None or me.emptied_version > old.version
        if has_held_nothing_meanwhile:
            return set(range(SLOTS))

        # Otherwise they log the slots that have changed their owner or lost a replica.
        continuing = _continuing_members(old, self._view.map)
        return {
            slot
            for slot, old_holders in enumerate(_holders_in(old))
            if _begins_interval(old_holders, self._replica_state.holders_by_slot[slot], continuing)
        }

    def use_map(self, now: float) -> list[SlotHistory]:
        """Update the change logs for a new map, and return those to send to the replicas.

        The result has the logs of the owned slots that have changed their holders or lost entries.
        This node also uses those logs to restore its own rows.

        Call this after the store has the new slots, and before the sender does.
        """
        old = self._map
        new = self._view.map
        self._map = new
        self._discard_logs_at = inf if _is_anybody_away(new) else now + LOG_RETENTION_S
        self._note_absences()

        saved_logs = self._saved_logs  # A previous process's logs are valid for this one map only.
        self._saved_logs = {}

        # The logs are useless if this node has stopped receiving writes, or if an operator has
        # replaced the voters by force, which starts a new history of the map.
        holds_slots = bool(self._replica_state.incarnation)
        was_reconfigured_by_force = new.recovery != old.recovery
        if was_reconfigured_by_force or not holds_slots:
            self._logs.clear()
        if holds_slots:
            self._last_held_version = new.version

        if new.holders_version <= old.version:
            return []  # No slot has changed its holders.

        # Update the logs, and extend them backwards with those of the previous process.
        moved_slots = self._update_logs(old, new)
        for slot in saved_logs.keys() & moved_slots:
            self._logs[slot].prepend_saved(saved_logs[slot])
        if not self._store.is_frozen_for_shutdown:
            self._in_flight_at_stop = {}

        owned_slots = [slot for slot in moved_slots if self._store.owned[slot]]
        slots_with_losses = self._note_losses()
        return self._restore_and_export({*owned_slots, *slots_with_losses})

    def _update_logs(self, old: TierMap, new: TierMap) -> list[int]:
        """Start, extend or drop each slot's change log, after nodes have come or gone.

        Return the slots that have a log and whose owner or replicas may have changed.
        """
        change = _HolderChange(
            old=old,
            new=new,
            is_direct=self._is_one_change(old, new),
            continuing=_continuing_members(old, new),
            without_disk=self._members_without_disk(old, new),
            changes_in_flight=self.changes_in_flight(),
        )

        moved_slots = []
        holder_pairs = zip(_holders_in(old), _holders_in(new), strict=True)
        for slot, (old_holders, new_holders) in enumerate(holder_pairs):
            # Equal holders prove nothing if one has restarted, or if we have skipped a map.
            has_any_restarted = not change.continuing.issuperset(old_holders)
            is_unchanged = change.is_direct and old_holders == new_holders and not has_any_restarted
            if is_unchanged:
                continue

            self._update_log(slot, old_holders, new_holders, change)
            if slot in self._logs:
                moved_slots.append(slot)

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
        """Update the change log of one slot whose owner or replicas may have changed.

        The log begins a new interval if the slot changes its owner or loses a replica, or if this
        node has skipped maps and cannot rule that out.

        Args:
            slot: The slot.
            old_holders: The nodes that stored it under the previous map, the owner first.
            new_holders: The nodes that store it now.
            change: What the change of map means for all slots.
        """
        previous_start = self._interval_began[slot]
        may_have_skipped_change = not change.is_direct
        begins_interval = may_have_skipped_change or _begins_interval(
            old_holders, new_holders, change.continuing
        )
        if begins_interval:
            self._interval_began[slot] = change.new.holders_version

        # Only a node that has kept its copy of the slot throughout has seen every change.
        is_holder = self._view.node in self._replica_state.holders_by_slot[slot]
        is_copy_new = slot in self._replica_state.reset_slots
        if not is_holder or is_copy_new:
            self._logs.pop(slot, None)

        is_first_map = not change.old.version
        if not is_holder or not begins_interval or is_first_map:
            return

        self._begin_log_interval(slot, old_holders, new_holders, change, previous_start)

    def _begin_log_interval(
        self,
        slot: int,
        old_holders: Sequence[str],
        new_holders: Sequence[str],
        change: _HolderChange,
        previous_start: int,
    ) -> None:
        """Begin a new interval in a slot's change log, and create the log if there is none.

        The interval records which holders have just left, and the last disk commit of each. When
        one of them returns, the log can then tell which changes it has missed.

        Args:
            slot: A slot that this node stores.
            old_holders: The nodes that stored it under the previous map, the owner first.
            new_holders: The nodes that store it now.
            change: What the change of map means for all slots.
            previous_start: The map version with which the previous interval began.
        """
        is_copy_new = slot in self._replica_state.reset_slots
        log = self._logs.setdefault(
            slot,
            SlotLog(since=previous_start, began=previous_start, was_owner_incomplete=is_copy_new),
        )
        departed = _departed_holders(old_holders, new_holders, change.continuing)
        last_commits = {node: self._sender.contact.commits.get(node, 0) for node in departed}
        log.begin_interval(
            self._interval_began[slot], last_commits, change.changes_in_flight.get(slot)
        )

        # Record whether the owner may be missing values. That includes the values on a former
        # holder's failed disk, although the slot counts as complete without them.
        old_owner_and_departed = (*old_holders[:1], *departed)
        had_failed_disk = not change.without_disk.isdisjoint(old_owner_and_departed)
        if self._is_incomplete_owner(slot) or had_failed_disk:
            log.note_owner_incomplete()

        # If this node may not know all earlier changes, the log must not claim to list them.
        may_have_missed_changes = is_copy_new and not change.is_direct
        if may_have_missed_changes or self._recovers_from_replica(slot, change.old):
            log.forget_until(log.began)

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
        """Discard the change logs once no absent member needs them, and announce new losses.

        If a slot that this node owns has just lost entries, the replicas may still have them among
        their suspended rows. So the slot's log is sent to the replicas, which then restore the rows
        whose keys have not changed.
        """
        if self._changes_in_unconfirmed_logs and not self._sender.slots_awaiting_logs():
            self._changes_in_unconfirmed_logs = {}  # All replicas have confirmed the logs.

        if self._logs:
            self._note_absences()
        if now >= self._discard_logs_at and not self._store.change_log.is_awaited:
            self._logs.clear()

        slots_with_losses = self._note_losses()
        if slots_with_losses:
            self._sender.send_logs(self._restore_and_export(slots_with_losses))

    def _note_absences(self) -> None:
        """Tell the change log whether any member may still need it to restore values."""
        is_anybody_away = self._discard_logs_at == inf
        has_suspended = any(self._sender.contact.has_suspended.values())
        self._store.change_log.set_awaited(is_awaited=is_anybody_away or has_suspended)

    def _note_losses(self) -> list[int]:
        """Record in the change logs which of this node's own slots have just lost entries.

        The store numbers its losses, and `_loss_number` is the last one that was recorded here.
        Return the slots whose log had not recorded any loss before.
        """
        store = self._store
        slots_with_losses = store.completeness.lost_since(self._loss_number) if self._logs else ()
        self._loss_number = store.completeness.loss_number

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
        """As a replica, adopt an owner's change logs, and restore the rows that have not changed.

        Suspended rows are restored only if the log says that an owner of their slot has been
        missing entries, and so may be unable to resend them.
        """
        updated_slots = []
        for history in histories:
            slot = history.slot
            is_held_here = (
                slot < SLOTS and self._view.node in self._replica_state.holders_by_slot[slot]
            )
            if not is_held_here or self._replica_state.owner_of(slot) != owner:
                continue

            began = self._interval_began[slot]
            log = self._logs.setdefault(slot, SlotLog(since=began, began=began))
            log.follow(history)
            updated_slots.append(slot)

        self._restore(updated_slots)

    def _restore(self, slots: Iterable[int]) -> None:
        """Make the suspended rows of these slots readable again, if they are needed.

        A row is restored only if the slot's log shows that its key has not changed. The rows are
        needed if an owner has been missing entries, or if this node may have their only copies.
        """
        ledger = self._store.ledger_index
        # Ask the tier map too, because a log that was restarted has forgotten any missing entries.
        me = self._view.me
        may_have_last_copies = me is not None and me.keeps_last_copies

        for slot in slots:
            log = self._logs[slot]
            suspension = ledger.suspended_slots.get(slot)
            if suspension and (log.was_owner_incomplete or may_have_last_copies):
                # The baseline is the last point at which the rows were up to date.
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
