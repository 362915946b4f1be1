"""Peering: how a member that returns gets back the persistent values that nobody has changed.

    a holder leaves a slot     it suspends its rows; the others begin to log the keys that change
    the holders change again   the owner sends its log to the replicas, ahead of any later change
    the member holds it again  it restores the rows that the log does not name, and says so

Rows are restored only if an owner has lacked entries. Otherwise the backfill keeps or brings all.

A change is *unsettled* while some holder, or its ledger, may lack it. Nobody knows on
which side of a departure such a change lies. So those that stay add it to the log, and the member
that leaves does not restore its key. No answer shows a key in the log before all replicas have that
log (`barriers`). So a new holder can rely on its own log, even if its owner never sends one.

The name and the idea are Ceph's. See docs/design/persistence.md#the-change-log. A pure core.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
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

LINGER_S = 10.0  # for which the logs stay after the last member is back


class Peering(Job):
    """Logs which keys change while a node is away, so that it can reuse the rest of its disk.

    There is one log for each slot. When the node returns, it restores the persistent values whose
    keys are not in the log. A log is divided into *intervals*: a new one begins whenever the slot
    changes its owner or loses a replica.
    """

    def __init__(
        self, view: MapView, store: EntryStore, state: ReplicaState, sender: ReplicationSender
    ) -> None:
        self._view = view
        self._store = store
        self._logs = store.change_log.slots
        self._state = state
        self._sender = sender
        # The last tier map that was applied.
        self._map = TierMap()
        # By slot, an upper bound on the map version with which its current interval began.
        self._began = [0] * SLOTS
        self._held_in = 0  # the version of the last map in which this node held slots
        # By slot, the changes that were unsettled when this node or its predecessor stopped.
        self._inherited: Mapping[int, ChangedKeys] = {}
        # The change logs that the previous process saved, kept until the next tier map is applied.
        self._saved_logs: dict[int, SlotHistory] = {}
        # By slot, the changes that other nodes may not know of until they have received the slot's
        # log.
        self._unshared: dict[int, ChangedKeys] = {}
        # The store's loss counter when the logs were last updated with its losses.
        self._loss_number = 0
        # When the logs may be discarded; infinite while a member is away.
        self._close_at = inf

    def unsettled(self, *, only_rows: bool = False) -> defaultdict[int, ChangedKeys]:
        """Return, by slot, the changes that may not have reached every copy or its disk.

        Args:
            only_rows: Include only the keys that have a value in this node's ledger.
        """
        store = self._store
        found = defaultdict[int, ChangedKeys](ChangedKeys)
        keys, clears = self._sender.unsettled()
        for key, slot in zip(keys, slots_of(keys), strict=True):
            if not only_rows or store.ledger_index.find(key, slot):
                found[slot].add_key(store.hashes.fingerprint_of(key))
        for prefix, slots, version in clears:
            for slot in slots:
                found[slot].add_prefix(prefix, version)
        for slot, changes in self._inherited.items():
            found[slot].update(changes)
        # The end of a stream settles nothing:
        # 1. We send x = 2 to B, which is frozen. C takes its place, and we leave before C has our
        #    log. So C's own log does not name x.
        # 2. We return and restore x = 2, which is read. Then B returns and restores x = 1.
        for slot in self._unshared.keys() & self._sender.unpeered():
            found[slot].update(self._unshared[slot])
        return found

    def inherit(
        self, version: int, unsettled: Mapping[int, ChangedKeys], logs: Iterable[SlotHistory]
    ) -> None:
        """Take over the change logs from an earlier process's disk, for the next `use_map`.

        Args:
            version: The map version under which the disk was written.
            unsettled: By slot, the changes that another holder may have lacked then.
            logs: The saved logs. No node may have served their slots since they were saved.
        """
        self._saved_logs = {log.slot: log for log in logs}
        self._held_in = version
        self._inherited = unsettled

    def seal(self) -> Mapping[int, ChangedKeys]:
        """Return the changes that other copies may lack as this node stops, and keep a snapshot.

        Later calls of `unsettled` need the snapshot, because the replication streams from which it
        is derived end with the next tier map.
        """
        self._inherited = self.unsettled()
        return self._inherited

    # --- the map ----------------------------------------------------------------------------------

    def suspend(self) -> None:
        """Set aside the persistent values of slots in which this node may miss writes.

        The values are about to be hidden as possibly stale. They stay on disk, so that those whose
        keys do not change can be restored later.
        """
        store = self._store
        if store.ledger_index.is_used and (slots := store.hidden_by(self._state.min_epochs)):
            # Rows have no baseline if only skipped maps hide them:
            # 1. We replicate a slot, skip a map, and hide its rows. No holder has begun a log.
            # 2. The owner deletes x, and both crash before our ledger has that.
            # 3. Our header would say that the logs have all changes since the suspension.
            logged = (self._surely_logged() | store.ledger_index.suspended.keys()) & set(slots)
            store.suspend(dict.fromkeys(logged, Baseline(self._held_in)), self.unsettled())

    def _surely_logged(self) -> set[int]:
        """Return the slots for which the new tier map surely makes other nodes log changes.

        Only in those slots can this node find out later which writes it has missed.
        """
        old = self._map
        new = self._view.map
        me = self._view.me
        if me is None or me.emptied_in > old.version:
            return set(range(SLOTS))
        stayed = _stayed(old, new)
        return {
            slot
            for slot, was in enumerate(_holders_in(old))
            if _begins_interval(was, self._state.table[slot], stayed)
        }

    def use_map(self, now: float) -> list[SlotHistory]:
        """Update the change logs for a new map, and return those to send to the replicas.

        Call this after the store has the new slots, and before the sender does.
        """
        old = self._map
        new = self._map = self._view.map
        self._close_at = inf if _is_anybody_away(new) else now + LINGER_S
        self._note_absences()
        saved_logs = self._saved_logs
        self._saved_logs = {}
        if new.recovery != old.recovery or not self._state.incarnation:
            self._logs.clear()
        if self._state.incarnation:
            self._held_in = new.version
        if new.holders_version <= old.version:
            return []
        moved = self._use_holders(old, new)
        for slot in saved_logs.keys() & moved:
            self._logs[slot].precede(saved_logs[slot])
        if not self._store.is_sealed:
            self._inherited = {}
        owned = [slot for slot in moved if self._store.owned[slot]]
        return self._share({*owned, *self._note_losses()})

    def _use_holders(self, old: TierMap, new: TierMap) -> list[int]:
        """Start, extend or drop each slot's change log after a change of owners or replicas.

        Return the slots that have a log and whose owner or replicas may have changed.
        """
        is_known = self._is_one_change(old, new)
        stayed = _stayed(old, new)
        diskless = {member.id for member in new.serving if not has_working_disk(member)}
        if old.old_ring:  # a disk may have returned too late for the move (`returns`)
            diskless.update(node for node, has in self._sender.contact.has_suspended.items() if has)
        unsettled = self.unsettled()
        moved = []
        for slot, (was, nodes) in enumerate(zip(_holders_in(old), _holders_in(new), strict=True)):
            if is_known and was == nodes and stayed.issuperset(was):
                continue
            left = _departed(was, nodes, stayed)
            last = self._began[slot]
            begins = _begins_interval(was, nodes, stayed) or not is_known
            if begins:
                self._began[slot] = new.holders_version
            is_held = self._view.node in self._state.table[slot]
            is_anew = slot in self._state.begun
            # After skipped maps, only a node that has kept its copy has seen every change.
            if not is_held or is_anew:
                self._logs.pop(slot, None)
            if is_held and begins and old.version:
                log = self._logs.setdefault(slot, SlotLog(last, last, lacks=is_anew))
                commits = {node: self._sender.contact.commits.get(node, 0) for node in left}
                log.begin_interval(self._began[slot], commits, unsettled.get(slot))
                # A slot counts as complete without the rows on a failed disk of its source.
                if self._owner_lacks(slot) or not diskless.isdisjoint((*was[:1], *left)):
                    log.note_lack()
                if (is_anew and not is_known) or self._gives_way(slot, old):
                    log.forget_until(log.began)
            if slot in self._logs:
                moved.append(slot)
        if moved:
            self._unshared = unsettled
        return moved

    def _is_one_change(self, old: TierMap, new: TierMap) -> bool:
        """Return whether owners and replicas went directly from those in ``old`` to ``new``.

        The result is False if this node may have skipped a tier map with yet another assignment.
        """
        if not old.version or new.recovery != old.recovery:
            return False
        has_run_on = self._view.node in _stayed(old, new)  # so no stop of the cluster was skipped
        return new.follows(old) or (has_run_on and new.previous_holders_version <= old.version)

    def _owner_lacks(self, slot: int) -> bool:
        """Return whether this node owns the slot, and may lack some of its entries."""
        return bool(self._store.owned[slot]) and self._store.completeness.may_lack(slot)

    def _gives_way(self, slot: int, old: TierMap) -> bool:
        """Return whether the slot is to be recovered from a replica that survived a crash intact.

        This node may then serve changes that had not reached all holders, without knowing which
        (see `restart`).
        """
        members = self._view.members
        replicas = self._state.table[slot][1:] if old.is_stopped else ()
        return any(members[node].whole_in for node in replicas)

    # --- losses -----------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Discard the change logs once no absent member needs them, and announce new losses.

        If a slot that this node owns has just lost entries, its log is sent to the replicas, which
        then restore any unchanged values that they have set aside.
        """
        if self._unshared and not self._sender.unpeered():
            self._unshared = {}
        if self._logs:
            self._note_absences()
        if now >= self._close_at and not self._store.change_log.is_awaited:
            self._logs.clear()
        if lacking := self._note_losses():
            self._sender.send_logs(self._share(lacking))

    def _note_absences(self) -> None:
        has_suspended = any(self._sender.contact.has_suspended.values())
        self._store.change_log.set_awaited(is_awaited=self._close_at == inf or has_suspended)

    def _note_losses(self) -> list[int]:
        """Mark and return the owned slots that have just lost entries for the first time.

        Only losses since a slot's change log was opened count.
        """
        store = self._store
        lost = store.completeness.lost_since(self._loss_number) if self._logs else ()
        self._loss_number = store.completeness.loss_number
        owned = [slot for slot in lost if store.owned[slot] and slot in self._logs]
        new = [slot for slot in owned if not self._logs[slot].lacks]
        for slot in new:
            self._logs[slot].note_lack()
        return new

    # --- restoring --------------------------------------------------------------------------------

    def _share(self, slots: Iterable[int]) -> list[SlotHistory]:
        """Restore the unchanged persistent values that this node had set aside in its own slots.

        Return the slots' logs of changed keys, with which the replicas can do the same.
        """
        slots = sorted(slots)
        self._restore(slots)
        table = self._state.table
        return [self._logs[slot].history(slot) for slot in slots if len(table[slot]) > 1]

    def follow(self, owner: str, histories: Sequence[SlotHistory]) -> None:
        """As a replica, adopt an owner's logs of changed keys, and restore unchanged values.

        These are persistent values that this node hid as possibly stale, because it was away. They
        become readable again only if the log says that an owner of their slot has been missing
        entries, and so may be unable to resend them.
        """
        slots = []
        for history in histories:
            slot = history.slot
            nodes = self._state.table[slot] if slot < SLOTS else ()
            if nodes[:1] == (owner,) and self._view.node in nodes:
                began = self._began[slot]
                self._logs.setdefault(slot, SlotLog(began, began)).follow(history)
                slots.append(slot)
        self._restore(slots)

    def _restore(self, slots: Iterable[int]) -> None:
        ledger = self._store.ledger_index
        # A log that began anew has forgotten that entries are lacking, but the map has not.
        is_missed = self._view.me is not None and self._view.me.keeps_last_copies
        for slot in slots:
            log = self._logs[slot]
            suspension = ledger.suspended.get(slot)
            if suspension and (log.lacks or is_missed):
                missed = log.missed_by(self._view.node, suspension.baseline)
                ledger.judge_suspended(slot, missed, are_needed=log.lacks)


def _holders_in(tier_map: TierMap) -> Choices:
    is_running = tier_map.version and not tier_map.is_stopped
    return holders_and_guests(tier_map) if is_running else ((),) * SLOTS


def _departed(was: Sequence[str], nodes: Sequence[str], stayed: set[str]) -> tuple[str, ...]:
    return tuple([node for node in was if node not in nodes or node not in stayed])


def _begins_interval(was: Sequence[str], nodes: Sequence[str], stayed: set[str]) -> bool:
    """Return whether a slot has a new owner, or one of its nodes has left or restarted.

    Either starts a new section in the slot's log of changed keys.
    """
    return was[:1] != nodes[:1] or bool(_departed(was, nodes, stayed))


def _stayed(old: TierMap, new: TierMap) -> set[str]:
    """Return the ids of the members that have the same incarnation in both maps."""
    incarnations = {member.incarnation for member in old.members}
    return {member.id for member in new.members if member.incarnation in incarnations}


def _is_anybody_away(tier_map: TierMap) -> bool:
    """Whether a member may yet come back to a slot that it has left."""
    return any(not m.serves or m.out_of_sync or m.catching_up or m.visits for m in tier_map.present)
