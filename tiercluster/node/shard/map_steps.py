"""Applies a new tier map to all components of a shard, as one ordered list of steps.

The tier map lists the cluster's nodes, and so decides which slots each stores. An incarnation is
one period of a node's membership: the node gets a new one each time that it joins.

Each step takes the same `MapChange`, and updates one component or a few related ones. No request is
handled between two steps, and nothing is sent until the last step has run.

To make a component react to maps, write a step, and add one line to `MapSteps.in_order`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from tiercluster.cluster.protocol.messages import SlotHistory
from tiercluster.node.common.effects import LinkPeers
from tiercluster.node.peers.membership.heartbeats import Heartbeats
from tiercluster.node.peers.membership.slots import SlotOwnership
from tiercluster.node.store.slot_states import check_slot_states
from tiercluster.tiermap import MapState, NodeState, TierMap

from .engine import ShardEngine
from .subscribers import Subscribers


@dataclass(kw_only=True, slots=True)
class MapChange:
    """The arrival of a tier map. The last three fields are results that steps leave for later ones.

    Attributes:
        old: The map that this node has used until now.
        state: The new map, with the cluster's recent events.
        now: The time, in monotonic seconds.
        has_new_ownership: The slots that this node owns, or its incarnation, may have changed.
        has_new_holders: The owner or the replicas of some slot may have changed.
        logs_to_send: The logs of changed keys that this node must send to its replicas.
    """

    old: TierMap
    state: MapState
    now: float
    has_new_ownership: bool = False
    has_new_holders: bool = False
    logs_to_send: Sequence[SlotHistory] = ()

    @property
    def new(self) -> TierMap:
        return self.state.map


MapStep = Callable[[MapChange], None]


@dataclass(kw_only=True, eq=False, repr=False)
class MapSteps:
    """Applies each new tier map to all components of the shard.

    Attributes:
        update_gate: Starts or stops admitting data requests, by whether this node may serve.
    """

    engine: ShardEngine
    ownership: SlotOwnership
    heartbeats: Heartbeats
    subscribers: Subscribers
    update_gate: Callable[[], None]

    def __post_init__(self) -> None:
        # The map's `cluster_id` and `recovery` when this process last joined the cluster.
        self._history_at_last_join: tuple[str, str] | None = None

    def apply(self, state: MapState, now: float) -> None:
        """Run all steps for a new map, unless this node is stopping and must ignore the map."""
        change = MapChange(old=self.engine.view.map, state=state, now=now)
        if self._must_ignore(change):
            return

        for step in self.in_order():
            step(change)

    def in_order(self) -> tuple[MapStep, ...]:
        """List the steps. Comments say where the order matters, and where it does not."""
        return (
            # These two come before the view advances, because freezing the store records the slots
            # of the old map. Many later steps ask whether the store is frozen.
            self.unfreeze_if_resumed,
            self.freeze_if_stopping,
            # Effects are carried out in order, so links to new nodes precede messages to them.
            self.link_peers,
            # All later steps read the new map from the view.
            self.advance_view,
            #
            # The tiers. The first two steps need only the map, and could run in either order.
            self.update_background_budget,
            self.configure_store,
            self.update_tiers,
            # After the tiers have their new generations, and before the store notices those,
            # because it would then discard the disk's entries.
            self.keep_disk_if_rejoined,
            self.note_tier_outages,
            # These need the map and the tiers, but do not depend on each other.
            self.update_second_copies,
            self.recheck_parts,
            self.update_drains,
            #
            # Ownership. The lease comes first: if this node is a grantor and confirms the map at
            # once, the handoff of slots counts that, and a single node serves without a pause.
            self.update_lease,
            # This sets the incarnation, which the next step, the streams and the gate all need.
            self.update_ownership,
            # Before the old holders are compared with the new ones. Otherwise the slots on the disk
            # would count as newly gained, and as incomplete.
            self.adopt_or_wipe_disk,
            #
            # Replication. The first two steps need only the map. All others need the new holders.
            self.forget_departed_owners,
            self.schedule_backfill_requests,
            self.update_holders,
            self.update_stored_slots,
            # After the store knows which slots it owns, and before the streams change: a stream
            # that ends releases answers, and the logs must be sent ahead of those.
            self.update_change_logs,
            self.update_streams,
            # After the streams, over which the changes are resent.
            self.settle_uncommitted_changes,
            # After the change logs, which choose the hidden entries that are restored instead.
            self.discard_unchecked_entries,
            self.restart_copying,
            # The jobs that sent these requests react at once, and by now they see the new holders.
            self.fail_requests_to_departed_peers,
            # These two do not depend on each other. The quotas need the store's new slots, and the
            # reconciler needs the new holders and the rule for second copies.
            self.update_quotas,
            self.update_reconciler,
            # After `restart_copying`, which finds the slots whose new owners must be told.
            self.announce_restored_entries,
            # After all changes to the slots, because the commit's header describes them.
            self.commit_ledger,
            #
            # The gate needs the frozen state and the incarnation. The push needs only the view.
            self.open_or_close_gate,
            self.push_map_to_subscribers,
            # Last, so that it sees the result of all other steps.
            self.check_slots,
        )

    # --- stopping and resuming --------------------------------------------------------------------

    def _must_ignore(self, change: MapChange) -> bool:
        """Return whether the map has this node serve, although its store is frozen for a stop.

        The saved entries stay valid only while no other node serves their slots. No other node can
        do so until this node has applied a newer map, or has been voted out.
        """
        is_frozen = self.engine.store.is_frozen_for_shutdown
        stays_frozen = is_frozen and not self._should_unfreeze(change)
        me = change.new.member(self.engine.view.node)
        is_meant_to_serve = me is not None and me.serves and not change.new.is_stopped
        return stays_frozen and is_meant_to_serve

    def _should_unfreeze(self, change: MapChange) -> bool:
        """Return whether a stopped cluster resumes before this node has begun to shut down."""
        is_resumed = change.old.is_stopped and not change.new.is_stopped
        return (
            is_resumed
            and self.engine.store.is_frozen_for_shutdown
            and not self.engine.shutdown.is_begun
        )

    def unfreeze_if_resumed(self, change: MapChange) -> None:
        """Let the store accept changes again if the cluster resumes while this process runs."""
        if self._should_unfreeze(change):
            self.engine.shutdown.unfreeze()

    def freeze_if_stopping(self, change: MapChange) -> None:
        """Freeze the store if the map takes this node's slots away because the node is stopping.

        Normally a node gives up the entries of slots that it loses. A frozen store keeps them, so
        that they can be saved for the node's next process.
        """
        me = change.new.member(self.engine.view.node)
        if me is None or me.incarnation != self.ownership.incarnation:
            return

        # Case 1: this node has handed its slots over. It must also be stopping, or a later map
        # could give it slots again, which it could neither serve nor hand over with a frozen store.
        has_handed_over = me.stopping and me.handed_over

        # Case 2: it was marked as down while it was waiting to hand them over.
        is_out_during_handover = self.heartbeats.hands_over and me.state is not NodeState.UP

        # Case 3: the whole cluster stops. The map then names the processes whose disks it expects
        # back (`saved_incarnation`).
        is_disk_awaited = (
            me.saved_incarnation != ""
            and me.saved_incarnation == self.engine.replica_state.incarnation
        )
        stops_with_cluster = change.new.is_stopped and (me.stopping or is_disk_awaited)

        if has_handed_over or is_out_during_handover or stops_with_cluster:
            self.engine.freeze()

    # --- the view and the tiers -------------------------------------------------------------------

    def link_peers(self, change: MapChange) -> None:
        """Have the shell connect to the nodes of the new map."""
        self.engine.outbox.append(LinkPeers(change.new))

    def advance_view(self, change: MapChange) -> None:
        """Make the new map the one that all components read."""
        self.engine.view.advance(change.state, change.now)

    def update_background_budget(self, change: MapChange) -> None:
        """Lift the throttle on background work while a node or the cluster is stopping."""
        self.engine.background.use_map(change.new)

    def configure_store(self, change: MapChange) -> None:
        """Give the store the secret for hashing keys, and tell it whether entries have replicas."""
        self.engine.store.use_map(change.new)

    def update_tiers(self, change: MapChange) -> None:
        """Put this node's tiers into or out of service, and lift the limits on recovered ones."""
        self.engine.tier_health.update(change.now)
        self.engine.recovery.restore_recovered()

    def keep_disk_if_rejoined(self, change: MapChange) -> None:
        """Keep the disk's entries if this process rejoins the cluster after it was voted out.

        The entries may be stale, so they stay hidden until their owners confirm them. That is still
        much quicker than copying them all again.
        """
        view = self.engine.view
        is_member = bool(view.incarnation)
        me_before = change.old.member(view.node)
        was_already_member = me_before is not None and me_before.incarnation == view.incarnation
        if not is_member or was_already_member:
            return

        # Owners confirm entries by their version numbers. If the cluster was founded anew or
        # recovered by force since our last join, the same number may stand for another value.
        history = change.new.cluster_id, change.new.recovery
        if history == self._history_at_last_join and not self.engine.store.is_frozen_for_shutdown:
            self.engine.store.keep_disk()
        self._history_at_last_join = history

    def note_tier_outages(self, change: MapChange) -> None:
        """Work out which slots lack entries, now that tiers may have failed or returned."""
        self.engine.store.note_tier_changes()

    def update_second_copies(self, change: MapChange) -> None:
        """Work out where this node keeps extra copies, and then plan their eviction anew."""
        self.engine.second_copies.use_map(change.now)
        self.engine.parts.extras.use_map()

    def recheck_parts(self, change: MapChange) -> None:
        """Begin to verify again that each part of a large value has enough copies."""
        self.engine.parts.replicator.use_map()

    def update_drains(self, change: MapChange) -> None:
        """Begin the drains of tiers that the map asks for, and drop those that it has ended."""
        self.engine.drains.update(change.now)

    # --- ownership --------------------------------------------------------------------------------

    def update_lease(self, change: MapChange) -> None:
        """Update which nodes this node pings, and whose grants its lease needs."""
        self.heartbeats.update_members(change.now)

    def update_ownership(self, change: MapChange) -> None:
        """Stop serving the slots that this node has lost, and begin to take over gained ones."""
        change.has_new_ownership = self.ownership.use_map(change.new, change.now)

    def adopt_or_wipe_disk(self, change: MapChange) -> None:
        """Decide what becomes of the entries that this node's previous process left on the disk."""
        self.engine.startup.adopt_or_wipe(self.ownership, change.now)

    # --- replication ------------------------------------------------------------------------------

    def forget_departed_owners(self, change: MapChange) -> None:
        """Forget the incoming replication streams of owners that are gone or have restarted."""
        self.engine.receiver.use_map()

    def schedule_backfill_requests(self, change: MapChange) -> None:
        """Have the next tick ask the owners for any entries that this node is missing."""
        self.engine.backfill_requests.use_map(change.now)

    def update_holders(self, change: MapChange) -> None:
        """Work out each slot's owner and replicas, and in which slots this node may miss writes."""
        replica_state = self.engine.replica_state
        holds_no_slots = self.engine.store.is_frozen_for_shutdown or change.new.is_stopped
        tier_map = TierMap() if holds_no_slots else change.new

        change.has_new_holders = replica_state.use_map(tier_map)
        replica_state.note_time(change.now)

    def update_stored_slots(self, change: MapChange) -> None:
        """Tell the store which slots this node now holds, and which of those it owns.

        If this node may have missed writes to a slot, the store hides that slot's older entries.
        """
        if not (change.has_new_ownership or change.has_new_holders):
            return

        engine = self.engine
        replica_state = engine.replica_state

        # Before `set_slots` hides any persistent entries, set them aside. If their slots come back
        # to this node, the entries whose keys have not changed can then be restored.
        engine.peering.suspend()

        # `min_epochs` has, for each slot, the oldest epoch whose entries are still valid.
        is_owned_by_slot = _flag_owned_slots(replica_state.holders_by_slot, engine.view.node)
        engine.store.set_slots(
            change.new.ring_version, replica_state.min_epochs, replica_state.epoch, is_owned_by_slot
        )

        # A slot may have moved to other nodes while some of its entries could not be read here.
        # Those nodes never received the entries, so remember to offer them later.
        moved_slots = engine.returns.use_map()
        engine.guest_slots.add_slots_to_share(moved_slots)

    def update_change_logs(self, change: MapChange) -> None:
        """Begin, extend or drop the logs of the keys that change while a node is away."""
        change.logs_to_send = self.engine.peering.use_map(change.now)

    def update_streams(self, change: MapChange) -> None:
        """Open and close the outgoing replication streams to match the new replicas."""
        self.engine.sender.use_map(
            tier_map=change.new,
            incarnation=self.ownership.incarnation,
            holders_by_slot=self.engine.replica_state.holders_by_slot,
            now=change.now,
            logs=change.logs_to_send,
        )

    def settle_uncommitted_changes(self, change: MapChange) -> None:
        """Deal with the last changes from previous owners, which other replicas may lack."""
        # Changes in slots that were just hidden may be stale, so they must not be resent below.
        self.engine.receiver.use_min_epochs()

        # In the slots that this node now owns, it resends the changes to the other replicas.
        self.engine.sender.send_uncommitted()

        # A slot's new owner may not know a change that remains, so such a slot is backfilled.
        self.engine.receiver.use_owners(change.now)

    def discard_unchecked_entries(self, change: MapChange) -> None:
        """Free the space of hidden, possibly stale entries that no owner is going to confirm."""
        self.engine.unchecked_entries.release(change.now)

    def restart_copying(self, change: MapChange) -> None:
        """If slots have other holders, cancel the backfills and ask anew who has our entries.

        Nodes that still lack entries will request a backfill again.
        """
        if change.has_new_holders:
            self.engine.backfill.stop()
            self.engine.guest_slots.use_holders()

    def fail_requests_to_departed_peers(self, change: MapChange) -> None:
        """Stop waiting for answers from nodes that are no longer up."""
        others_up = self.engine.view.others_up
        self.engine.peers.give_up(lambda node: node not in others_up, change.now)

    def update_quotas(self, change: MapChange) -> None:
        """Recompute this node's share of each namespace's quota."""
        self.engine.quotas.use_map()

    def update_reconciler(self, change: MapChange) -> None:
        """Update the nodes with which this node compares its persistent entries."""
        self.engine.reconciler.use_map()

    def announce_restored_entries(self, change: MapChange) -> None:
        """Tell other holders about entries on this node that they were never sent."""
        self.engine.returns.tick(change.now)

    def commit_ledger(self, change: MapChange) -> None:
        """Put the new map into the ledger's next header, and send a commit if one is due."""
        self.engine.ledger_headers.use_map(change.new, self.engine.replica_state.incarnation)
        self.engine.ledger_writer.tick(change.now)

    # --- clients ----------------------------------------------------------------------------------

    def open_or_close_gate(self, change: MapChange) -> None:
        """Start or stop admitting data requests."""
        self.update_gate()

    def push_map_to_subscribers(self, change: MapChange) -> None:
        """Send the map to the clients and nodes that have subscribed, unless they have it."""
        if change.new.version != change.old.version:
            self.subscribers.push_change(change.now)

    # --- invariants -------------------------------------------------------------------------------

    def check_slots(self, change: MapChange) -> None:
        """Stop the node if a bug has left any slot in an illegal state."""
        check_slot_states(self.engine.store)


def _flag_owned_slots(holders_by_slot: Sequence[tuple[str, ...]], node: str) -> bytes:
    """Return one byte for each slot: 1 if ``node`` owns the slot, and otherwise 0."""
    # The owner is the first holder. Compare a slice, because a slot may have no holders at all.
    only_node = (node,)
    return bytes([holders[:1] == only_node for holders in holders_by_slot])
