"""Connects the components that store and replicate a node's entries, and runs their jobs.

The components are created here, and given their collaborators.

    verbs --> lookup, walk --> block reads --> cold queue --> the cold process
      |         '--> replica reads --> peer requests --> other nodes
      |--> tiering --> store: hot, warm, and the index of cold
      '--> sender --> the receiver of each replica
    the ledger's writer --> cold queue
    parts of large values --> cold queue, peer requests

`ShardCore`, `Requests` and `MapSteps` use the public components directly. The methods here concern
several components at once. `_list_jobs` has all background work. ``now`` is in monotonic seconds.
"""

from __future__ import annotations

from dataclasses import replace
from math import inf

from tiercluster.cluster.protocol.messages import (
    DropValues,
    Fault,
    FindParts,
    HasFetched,
    MovePart,
    NoteReads,
    OfferRows,
    Reclaim,
    Refusal,
    ReplicaGet,
    ReplicaKeys,
    Replicate,
    ReplicaVersions,
    Request,
    RowsEvicted,
    SlownessQuery,
    StartBackfill,
    Status,
    TopKeysQuery,
    UsageQuery,
    WantRows,
)
from tiercluster.cluster.protocol.usage import NodeUsage, encode_usage
from tiercluster.node.access.audit import Denials
from tiercluster.node.common.cold_messages import ColdAnswer, ColdBlocks, ColdDelayed, ColdFault
from tiercluster.node.common.effects import ACK, Answer, Origin, Outbox
from tiercluster.node.common.jobs import Counters, Schedule, ScheduledJob, Work
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import ShardStats, TierStats
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.tier_index import COLD, HOT, WARM, TierIndex
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.failover.disk_activity import DiskActivity
from tiercluster.node.failover.recovery import Recovery, Sized
from tiercluster.node.failover.tier_health import TierHealth
from tiercluster.node.maintenance.drain import Drains
from tiercluster.node.maintenance.ledger_headers import LedgerHeaders
from tiercluster.node.maintenance.restart import Startup
from tiercluster.node.maintenance.shutdown import Shutdown
from tiercluster.node.peers.replication.auditor import Auditor
from tiercluster.node.peers.replication.backfill import Backfill
from tiercluster.node.peers.replication.backfill_requests import BackfillRequests
from tiercluster.node.peers.replication.check import DiskComparisons
from tiercluster.node.peers.replication.guest_slots import GuestSlots
from tiercluster.node.peers.replication.intake import CopyAdmission
from tiercluster.node.peers.replication.peering import Peering
from tiercluster.node.peers.replication.receiver import ReplicationReceiver
from tiercluster.node.peers.replication.reconciler import Reconciler
from tiercluster.node.peers.replication.replica_reads import ReplicaAnswers, ReplicaReads
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.peers.replication.returns import ReturnNotices
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.peers.replication.unchecked_entries import UncheckedEntries
from tiercluster.node.settings import NodeSettings
from tiercluster.node.store.background import BackgroundBudget
from tiercluster.node.store.entries.block_reads import BlockReads
from tiercluster.node.store.entries.block_writer import BlockWriter
from tiercluster.node.store.entries.cold_queue import ColdQueue
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.lookup import Lookup
from tiercluster.node.store.entries.reads import ReadCounts
from tiercluster.node.store.entries.second_chance import SecondChance
from tiercluster.node.store.entries.sweep import ExpirySweep, Purge
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.entries.verbs import Verbs
from tiercluster.node.store.entries.versions import Versions
from tiercluster.node.store.entries.walk import Walk
from tiercluster.node.store.ledger.orphans import Orphans
from tiercluster.node.store.ledger.restorer import Restorer
from tiercluster.node.store.ledger.writer import LedgerWriter
from tiercluster.node.store.losses import Losses
from tiercluster.node.store.parts.files import PartFiles
from tiercluster.node.store.parts.service import PartService
from tiercluster.node.store.probes import Probes, ReadOnlyProber, RoutineProbes
from tiercluster.node.store.reclaim import Reclaimer
from tiercluster.node.store.scrub import DeepScrub, LightScrub
from tiercluster.node.store.second_copies import SecondCopies
from tiercluster.node.store.slot_sizes import bytes_in_slots
from tiercluster.node.store.slow_disk import SlowDisk
from tiercluster.node.store.tiers.cold import WholeDisk
from tiercluster.node.store.tiers.injected_faults import FaultPlan
from tiercluster.node.usage.census import Census, Requested
from tiercluster.node.usage.quotas import Quotas
from tiercluster.tiermap import Tier

_FAULTS_NOT_ALLOWED = Status.REFUSED, Refusal("this node was started without --allow-faults"), b""
_UNKNOWN_REQUEST = Status.BAD_REQUEST, Refusal("not a request for the shard core"), b""


class ShardEngine:
    """The components that store and replicate a node's entries. Leases are left to `ShardCore`."""

    def __init__(self, settings: NodeSettings, process_id: str, now: float = 0.0) -> None:
        self._settings = settings
        self.view = MapView(settings.id, process_id, now)
        self.outbox = Outbox()
        self.wall = WallClock()
        self.background = BackgroundBudget()
        self.denials = Denials()

        # Each step uses what the earlier ones have built. A few lambdas refer to later components.
        self._build_store()
        self._build_sending()
        self._build_entry_access()
        self._build_backfill()
        self._build_receiving()
        self._build_reconciliation()
        self._build_persistence()
        self._build_verbs()
        self._build_large_values()
        self._build_probes()
        self._build_upkeep(now)
        self._build_maintenance()
        self.jobs = Schedule(self._list_jobs())

    # --- construction -----------------------------------------------------------------------------

    def _build_store(self) -> None:
        """Build the store, the queue of requests to its disk, and the tracking of its health."""
        settings = self._settings
        self.tier_health = TierHealth(settings, self.view, self.outbox)
        self.recovery = Recovery(settings, self.tier_health, self.outbox)

        self._disk_activity = DiskActivity(self.view)
        self.cold_queue = ColdQueue(
            deadline_s=settings.cold.deadline_s,
            disk=self._disk_activity,
            tier_health=self.tier_health,
            recovery=self.recovery,
            outbox=self.outbox,
        )

        self.store = EntryStore(settings, self.tier_health)

    def _build_sending(self) -> None:
        """Build the components that send requests and changes to other nodes."""
        node = self._settings.id
        store = self.store
        self.peers = PeerRequests(node, self._settings.cold.deadline_s, self.outbox)
        self.replica_state = ReplicaState(node, self.view.process_id, store.completeness)
        self.sender = ReplicationSender(node, self.outbox, store.ledger_index, store.change_log)
        self.second_copies = SecondCopies(self.view)

    def _build_entry_access(self) -> None:
        """Build the components that find entries, and that move them between the tiers."""
        store = self.store
        cold_queue = self.cold_queue

        # Moving entries.
        self.writer = BlockWriter(store, cold_queue)
        self.tiering = Tiering(
            store=store,
            block_writer=self.writer,
            cold_queue=cold_queue,
            recovery=self.recovery,
            sender=self.sender,
        )
        self._tiers: tuple[Sized, ...] = store.hot, store.warm, WholeDisk(store.budget)
        self.recovery.watch(self._tiers, self.tiering.evict)
        self._second_chance = SecondChance(store, self.tiering, cold_queue, self.writer)

        # Looking up keys, on the disk or at a replica.
        self._reads = BlockReads(store, cold_queue)
        self.replica_reads = ReplicaReads(
            sender=self.sender,
            replica_state=self.replica_state,
            tiering=self.tiering,
            peers=self.peers,
            hashes=store.hashes,
            silent_s=self._settings.detector.down_after_s,
        )
        self._lookup = Lookup(
            store=store,
            block_reads=self._reads,
            cold_queue=cold_queue,
            replicas=self.replica_reads,
            outbox=self.outbox,
        )

        # Going through many entries, and counting reads.
        self._walk = Walk(store, self._reads, self.replica_reads)
        self._purge = Purge(store, self._walk)
        self._versions = Versions(store, cold_queue)
        self.sweep = ExpirySweep(store)
        self.read_counts = ReadCounts()

    def _build_backfill(self) -> None:
        """Build the components that copy entries to the nodes that are missing them."""
        store = self.store
        self.peering = Peering(self.view, store, self.replica_state, self.sender)
        self._disk_comparisons = DiskComparisons(
            store=store,
            versions=self._versions,
            sender=self.sender,
            peers=self.peers,
            outbox=self.outbox,
        )

        self._intake = CopyAdmission(self.view, store, self.tiering, self.second_copies)
        self.backfill = Backfill(
            store=store,
            tiering=self.tiering,
            lookup=self._lookup,
            walk=self._walk,
            replica_reads=self.replica_reads,
            sender=self.sender,
            comparisons=self._disk_comparisons,
            background=self.background,
            intake=self._intake,
        )

        # These two offer the entries that this node brings back after an absence.
        self.returns = ReturnNotices(self.view, store, self.replica_state, self.peers)
        self.guest_slots = GuestSlots(
            view=self.view,
            store=store,
            replica_state=self.replica_state,
            sender=self.sender,
            returns=self.returns,
            peers=self.peers,
        )

    def _build_receiving(self) -> None:
        """Build the components with which a replica takes an owner's changes and answers reads."""
        self.unchecked_entries = UncheckedEntries(self.view, self.store, self.guest_slots)
        self.receiver = ReplicationReceiver(
            view=self.view,
            store=self.store,
            tiering=self.tiering,
            replica_state=self.replica_state,
            outbox=self.outbox,
            purge=self._purge,
            contact=self.sender.contact,
            uncommitted=self.sender.uncommitted,
            comparisons=self._disk_comparisons,
            intake=self._intake,
            background=self.background,
            peering=self.peering,
            unchecked_entries=self.unchecked_entries,
        )

        self.backfill_requests = BackfillRequests(
            view=self.view,
            store=self.store,
            tiering=self.tiering,
            replica_state=self.replica_state,
            outbox=self.outbox,
            backfill=self.backfill,
            contact=self.sender.contact,
            receiver=self.receiver,
        )

        self._replica_answers = ReplicaAnswers(
            lookup=self._lookup,
            walk=self._walk,
            completeness=self.store.completeness,
            uncommitted=self.sender.uncommitted,
            outbox=self.outbox,
            background=self.background,
            may_answer=self.receiver.may_answer,
            skips_failed_tiers=self.backfill.skips_failed_tiers,
        )

    def _build_reconciliation(self) -> None:
        """Build the components that compare this node's entries with the copies on other nodes."""
        self.reconciler = Reconciler(
            view=self.view,
            store=self.store,
            recent_reads=self.read_counts.recent,
            block_reads=self._reads,
            replica_state=self.replica_state,
            sender=self.sender,
            backfill=self.backfill,
            intake=self._intake,
            second_copies=self.second_copies,
            peers=self.peers,
            outbox=self.outbox,
            background=self.background,
            postponed_slots=self.backfill_requests.postponed_slots,
        )
        self.auditor = Auditor(self.view, self.store, self.replica_state, self.peers)

    def _build_persistence(self) -> None:
        """Build the components that save persistent entries, and recover them after a restart."""
        self.ledger_headers = LedgerHeaders(self.store, self.peering, self.wall)
        # The lambdas refer to components that do not exist yet.
        self.ledger_writer = LedgerWriter(
            view=self.view,
            store=self.store,
            cold_queue=self.cold_queue,
            recovery=self.recovery,
            lookup=self._lookup,
            wall=self.wall,
            outbox=self.outbox,
            background=self.background,
            header=self.ledger_headers.make,
            is_starting=lambda: self.startup.is_undecided,
            on_evicted=self.reconciler.note_evicted,
            on_settled=self.receiver.report_commit,
            before_commit=lambda: self.parts.extras.evict_to_make_room(),
        )

        self.startup: Startup = Startup(
            view=self.view,
            store=self.store,
            cold_queue=self.cold_queue,
            wall=self.wall,
            outbox=self.outbox,
            replica_state=self.replica_state,
            sender=self.sender,
            receiver=self.receiver,
            peering=self.peering,
            ledger_writer=self.ledger_writer,
        )
        self._restorer = Restorer(self.store, self._reads)

    def _build_verbs(self) -> None:
        """Build the component that carries out the clients' gets, sets and other data requests."""
        self.verbs = Verbs(
            store=self.store,
            tiering=self.tiering,
            lookup=self._lookup,
            walk=self._walk,
            purge=self._purge,
            sender=self.sender,
            outbox=self.outbox,
            read_counts=self.read_counts,
            may_decline_recomputed_values=self.ledger_writer.may_decline_recomputed_values,
            declines_recomputed_value=self.ledger_writer.declines_recomputed_value,
        )

    def _build_large_values(self) -> None:
        """Build the components that store large values in parts, and find broken or lost values."""
        view = self.view
        temporary_replicas = self.backfill_requests.temporary_replicas
        self.files = PartFiles(
            view=view,
            store=self.store,
            cold_queue=self.cold_queue,
            recovery=self.recovery,
            is_starting=lambda: self.startup.is_undecided,
            on_damage=lambda ids: self.parts.room.request_new_copies(ids),
        )
        self.parts: PartService = PartService(
            view=view,
            store=self.store,
            files=self.files,
            peers=self.peers,
            outbox=self.outbox,
            owner_of=self.replica_state.owner_of,
            usual_holders=lambda now: temporary_replicas.usual_holders(view.map, now),
            copy_rules=self.second_copies,
            background=self.background,
        )

        self._orphans = Orphans(
            view=view,
            store=self.store,
            block_reads=self._reads,
            collector=self.parts.collector,
            peers=self.peers,
        )
        self.losses = Losses(
            view=view,
            store=self.store,
            files=self.files,
            parts=self.parts,
            throttle=self.background.throttle(),
        )

    def _build_probes(self) -> None:
        """Build the components that test whether the tiers work, and how fast the disk is."""
        settings = self._settings
        self._slow_disk = SlowDisk(self.view, self.cold_queue, self.peers, settings.slowness)
        self.probes = Probes(
            store=self.store,
            cold_queue=self.cold_queue,
            recovery=self.recovery,
            settings=settings,
            outbox=self.outbox,
            ledger_writer=self.ledger_writer,
            slow_disk=self._slow_disk,
            before_probe=self.startup.before_probe,
            found_empty=self.startup.found_empty,
        )

        self._routine_probes = RoutineProbes(
            store=self.store, cold_queue=self.cold_queue, recovery=self.recovery, settings=settings
        )
        self._read_only_probes = ReadOnlyProber(
            self.store, self.cold_queue, self.recovery, settings
        )

    def _build_upkeep(self, now: float) -> None:
        """Build the components that check the disk for damage, and count and limit its use."""
        store = self.store
        self._light_scrub = LightScrub(
            store, self.cold_queue, self.files, self.background.throttle()
        )
        self._deep_scrub = DeepScrub(
            store=store,
            queue=self.cold_queue,
            files=self.files,
            throttle=self.background.throttle(),
            wall=self.wall,
            is_trusted=lambda: not self._routine_probes.is_busy,
            now=now,
        )

        self._census = Census(store, self._reads)
        self.quotas = Quotas(self.view, store, self._walk, self.parts)
        self._reclaimer = Reclaimer(
            store=store,
            parts=self.parts,
            block_writer=self.writer,
            second_chance=self._second_chance,
            ledger_writer=self.ledger_writer,
        )

    def _build_maintenance(self) -> None:
        """Build the components that empty a tier for maintenance, and save the store at a stop."""
        self.drains = Drains(
            view=self.view,
            store=self.store,
            tiering=self.tiering,
            block_writer=self.writer,
            cold_queue=self.cold_queue,
            sender=self.sender,
            part_replicator=self.parts.replicator,
            reconciler=self.reconciler,
            outbox=self.outbox,
            background=self.background,
        )

        self.shutdown = Shutdown(
            store=self.store,
            tiering=self.tiering,
            block_writer=self.writer,
            cold_queue=self.cold_queue,
            sweep=self.sweep,
            process_id=self.view.process_id,
            wall=self.wall,
            startup=self.startup,
            ledger_headers=self.ledger_headers,
            ledger_writer=self.ledger_writer,
            outbox=self.outbox,
        )

    # --- state ------------------------------------------------------------------------------------

    @property
    def is_fully_synced(self) -> bool:
        """Whether this node has all entries of its slots, and no drain may soon drop any."""
        self.store.note_tier_changes()
        return self.replica_state.is_fully_synced and not self.drains.may_drop_entries

    # --- events -----------------------------------------------------------------------------------

    def handle(self, request: Request, origin: Origin, now: float) -> Answer | None:
        """Answer a request that needs no lease: from a peer or an operator, or about large values.

        Returns:
            The answer, or None if it must wait. A `LateAnswer` with ``origin`` then follows.
        """
        fields = request.fields
        map_version = request.map_version
        match fields:
            case Replicate():
                return self.receiver.replicate(
                    request, origin, now, self.store.is_frozen_for_shutdown
                )
            case ReplicaGet():
                return self._replica_answers.get(fields, map_version, origin, now)
            case ReplicaKeys():
                return self._replica_answers.keys(fields, map_version, origin, now)
            case ReplicaVersions():
                may_answer = self.receiver.may_answer
                return self._disk_comparisons.answer_version_request(
                    fields, map_version, origin, may_answer, now
                )
            case StartBackfill(has_more=True):  # a returning node has entries to offer
                return self.returns.handle_notice(fields, map_version)
            case StartBackfill():
                return self.backfill_requests.start_backfill(fields)
            case HasFetched():
                return self.guest_slots.answer(fields, map_version)
            case NoteReads() | RowsEvicted() | OfferRows() | WantRows():
                return self.reconciler.handle(fields, now)
            case FindParts() | MovePart() | DropValues():
                return self.parts.handle(fields, request.body, request.sender, origin, now)
            case SlownessQuery():
                return Status.OK, self._slow_disk.answer_peer(now), b""
            case Reclaim(cursor=cursor):
                return Status.OK, self._reclaimer.poll(cursor, now), b""
            case UsageQuery() | TopKeysQuery() as query:
                usage = self._usage_for(query, now)
                # A client with restricted rights sees only the namespaces that it may read.
                if request.sender.may_read:
                    usage = usage.only(request.sender.may_read)
                return Status.OK, encode_usage(usage), b""
            case Fault() as fault:
                return self._inject_fault(fault, now)
            case _:
                return _UNKNOWN_REQUEST

    def _inject_fault(self, fault: Fault, now: float) -> Answer:
        """Start simulating a failure in a tier for testing, or stop if ``fault.kind`` is empty."""
        if not self._settings.allow_faults:
            return _FAULTS_NOT_ALLOWED

        # The plan is built for the cold tier too, because building it validates the request.
        plan = None
        try:
            tier = Tier(fault.tier)
            if fault.kind:
                plan = FaultPlan(fault.kind, fault.ms, fault.rate, fault.for_ms)
        except ValueError as error:
            return Status.BAD_REQUEST, Refusal(str(error)), b""

        match tier:
            case Tier.HOT:
                self.store.hot.faults.use(plan, now)
            case Tier.WARM:
                self.store.warm.faults.use(plan, now)
            case Tier.COLD:
                self.outbox.cold(ColdFault(fault.kind, fault.ms, fault.rate, fault.for_ms))
        return ACK

    def cold_answer(self, answer: ColdAnswer, now: float) -> None:
        """Handle an answer from the process that does the disk's I/O, and continue waiting work."""
        if isinstance(answer, ColdDelayed):  # only a measurement of the disk's speed
            self._slow_disk.record(answer.timing, now)
            return

        # After most answers, such as that to a write, more entries can move to the disk. A finished
        # read frees no room, and usually needs no follow-up. The exception is a read by which
        # `SecondChance` rescues entries from the disk before they are evicted.
        is_ordinary_read = isinstance(answer, ColdBlocks) and not self._second_chance.is_reading
        self.cold_queue.receive(answer, now)

        are_writers_waiting_for_room = self.tiering.held_writers
        if not is_ordinary_read or are_writers_waiting_for_room:
            self._second_chance.tick(now)
            self.tiering.rebalance(now)

    def is_worth_waiting_for(self, now: float) -> bool:
        """Return whether requests are delayed by something that will pass, so clients should wait.

        That is a disk which is slow but works, or a new map that not all nodes have applied yet.
        """
        if self.cold_queue.is_behind(now):
            return True
        if self.peers.waits_for_disk(now) or self.sender.waits_for_disk:
            return True
        return self.sender.is_busy and self.view.is_spreading(now)

    def freeze(self) -> None:
        """Freeze the store for a stop: accept no more changes, and keep all entries for later."""
        if self.store.is_frozen_for_shutdown:
            return

        unsettled_changes = self.peering.freeze()
        self.shutdown.freeze(
            tier_map=self.view.map,
            incarnation=self.replica_state.incarnation,
            unreplicated=self.sender.unreplicated(),
            changes_in_flight=unsettled_changes,
        )
        self.backfill.stop()

    def begin_stop(self, now: float, grace_s: float) -> None:
        """Begin to write the entries in memory to disk, after which the store is closed cleanly.

        No requests may follow. See `StopServing`.
        """
        self.freeze()
        self.reconciler.share_reads(now)
        self._second_chance.stop()
        self._routine_probes.stop()
        self.shutdown.begin(now, grace_s)

    # --- background work --------------------------------------------------------------------------

    def _list_jobs(self) -> tuple[ScheduledJob, ...]:
        """List all background work, in the order of a tick. Comments say where that matters."""
        return (
            # First come the jobs that can change which tiers are in service.
            ScheduledJob(self.store.hot.faults),
            ScheduledJob(self.store.warm.faults),
            ScheduledJob(self.recovery),
            ScheduledJob(self._read_only_probes),
            ScheduledJob(self.cold_queue, Work.WAIT, is_brief=True),
            # After the queue, which may have ended the reads that a lookup waits for.
            ScheduledJob(self._lookup, is_brief=True),
            ScheduledJob(self._routine_probes, is_paused=self._would_probes_fail),
            ScheduledJob(self._slow_disk, is_paused=self._would_probes_fail),
            # The store then notes which slots lack entries. All later jobs rely on that.
            ScheduledJob(self.store, is_brief=True),
            ScheduledJob(self.startup),
            ScheduledJob(self.ledger_writer, Work.APART),
            ScheduledJob(self._reads),
            ScheduledJob(self._purge),
            ScheduledJob(self.peers, Work.TRANSFER, is_brief=True),
            # Peering chooses the hidden persistent entries that the restorer then unhides.
            ScheduledJob(self.peering),
            ScheduledJob(self._restorer),
            ScheduledJob(self.receiver),
            ScheduledJob(self.unchecked_entries),
            ScheduledJob(self.backfill_requests, Work.REPAIR),
            ScheduledJob(self.reconciler, Work.REPAIR, is_brief=True),
            ScheduledJob(self.backfill, Work.REPAIR, is_brief=True),
            # Other nodes are told of restored entries before we ask if they have fetched them.
            ScheduledJob(self.returns),
            ScheduledJob(self.guest_slots),
            ScheduledJob(self._versions),
            ScheduledJob(self.sender, Work.APART, is_brief=True),
            ScheduledJob(self.auditor),
            ScheduledJob(self.sweep),
            ScheduledJob(self._census, is_paused=lambda now: self.shutdown.is_begun),
            ScheduledJob(self.read_counts),
            ScheduledJob(self.quotas),
            ScheduledJob(self.parts.inliner, Work.WAIT, is_brief=True),
            ScheduledJob(self.parts),
            ScheduledJob(self._orphans),
            ScheduledJob(self._light_scrub),
            ScheduledJob(self._deep_scrub),
            ScheduledJob(self.losses),
            ScheduledJob(self._reclaimer),
            ScheduledJob(self.drains),
            # Entries get their second chance before the writes of a demotion can evict them.
            ScheduledJob(self._second_chance),
            ScheduledJob(self.tiering),
            ScheduledJob(self.writer, Work.TRANSFER),
            # Last, because it closes the store once the jobs above have written everything.
            ScheduledJob(self.shutdown),
        )

    def _would_probes_fail(self, now: float) -> bool:
        """Return whether the disk store is not open yet, or is being closed."""
        return self.shutdown.is_begun or self.startup.is_awaited or self.startup.is_reading(now)

    @property
    def work_due_at(self) -> float:
        """The time from which background work needs frequent ticks.

        It is minus infinity while work is under way, and infinity if there is none.
        """
        if self.jobs.is_busy:
            return -inf
        if self.ledger_writer.is_busy:
            return self.ledger_writer.collects_until
        return inf

    # --- figures ----------------------------------------------------------------------------------

    def stats(self, now: float) -> ShardStats:
        """Return the figures of all tiers and jobs, for the node's status and its metrics."""
        self.store.note_tier_changes()

        tier_stats = tuple(self._tier_stats(tier_index, now) for tier_index in (HOT, WARM, COLD))
        counters = (
            *self.counters(),
            *self._backfill_counters(now),
            *self._disk_activity.counters(now),
            ("disk_stuck", int(self.cold_queue.is_stuck(now))),
        )
        breaker_states = tuple(str(tier.breaker.state(now)) for tier in self.tier_health.tiers)

        return ShardStats(
            tiers=tier_stats,
            counters=counters,
            breakers=breaker_states,
            slow_disk=self._slow_disk.report(now),
        )

    def usage(self, now: float) -> NodeUsage:
        """Return this node's usage statistics by namespace, without the hottest or largest keys."""
        reads = self.read_counts.usages(now)
        stored = self._census.report(now)
        return replace(
            stored,
            read=reads,
            limited=self.quotas.usages(),
            denied=self.denials.usages(),
            ring_version=self.view.map.ring_version,
        )

    def _usage_for(self, query: UsageQuery | TopKeysQuery, now: float) -> NodeUsage:
        """Return the last counted usage, and begin a new count if the query asks for one."""
        wants_top_keys = isinstance(query, TopKeysQuery)
        if query.recount:
            self._census.recount(Requested.LARGEST_VALUES if wants_top_keys else Requested.TOTALS)

        usage = self.usage(now)
        if wants_top_keys:
            usage = replace(
                usage, hot=self.read_counts.hot_keys(now), big=self._census.largest_values
            )
        return usage

    def _tier_stats(self, tier_index: TierIndex, now: float) -> TierStats:
        """Return the size, hits, misses and health of one tier."""
        # The parts of large values are on the disk, but are counted apart from the entries.
        hits_by_tier = list(self.verbs.hits)
        hits_by_tier[COLD] += self.parts.hits

        entry_count = self.store.count(tier_index)
        waiting_share = None
        if tier_index == COLD:
            entry_count += len(self.store.parts)
            waiting_share = self._slow_disk.waiting_share(now)

        # A lookup that ends in a later tier is a miss in this one.
        hits_in_later_tiers = sum(hits_by_tier[tier_index + 1 :])

        tier = self._tiers[tier_index]
        return TierStats(
            entries=entry_count,
            bytes=tier.size_bytes,
            capacity_bytes=tier.capacity,
            hits=hits_by_tier[tier_index],
            misses=hits_in_later_tiers + self.verbs.misses,
            note=self.recovery.note(tier_index),
            errors=self.tier_health.tiers[tier_index].recent_errors(now),
            waiting_share=waiting_share,
        )

    @property
    def keeps_last_copies(self) -> bool:
        """Whether this node's stop leaves valuable values that no other node has room for."""
        return self.reconciler.keeps_last_copies or self.parts.replicator.keeps_last_copies

    def _last_copy_counters(self) -> Counters:
        """Return the counters of values that have too few copies, small and large ones together.

        A value is "at risk" if it has fewer copies than it should. It is a "last copy" if it may
        exist only on this node. Small values are tracked by the reconciler, and large ones by the
        replicator of their parts.
        """
        part_replicator = self.parts.replicator

        values_at_risk = 0
        if self.tier_health.tiers[COLD].is_readable and not self.view.map.is_stopped:
            values_at_risk = self.reconciler.at_risk + part_replicator.at_risk.values

        small_last_copies = self.reconciler.last_copies
        large_last_copies = part_replicator.last_copies
        return (
            ("values_at_risk", values_at_risk),
            ("last_copies", small_last_copies.values + large_last_copies.values),
            ("last_copy_bytes", small_last_copies.size_bytes + large_last_copies.size_bytes),
        )

    def _backfill_counters(self, now: float) -> Counters:
        """Return the byte counts and copy rate from which the progress of a backfill is estimated.

        The sizes of the slots are measured only while some are incomplete or being copied.
        """
        store = self.store
        incomplete_slots = store.completeness.incomplete
        complete_slots = []
        if incomplete_slots or self.backfill.is_busy:
            complete_slots = [slot for slot in store.kept_slots if slot not in incomplete_slots]

        return (
            ("complete_slot_bytes", bytes_in_slots(store, complete_slots)),
            ("incomplete_slot_bytes", bytes_in_slots(store, sorted(incomplete_slots))),
            ("part_bytes_to_copy", self.parts.replicator.bytes_to_copy),
            ("copied_bytes_per_second", round(self.background.copied.at(now))),
        )

    def counters(self) -> Counters:
        """Return the named counters of the jobs, the data requests and the replication."""
        is_scrub_hurrying = self._light_scrub.is_busy or self._deep_scrub.is_busy
        return (
            *self.jobs.counters(),
            *self.verbs.counters(),
            *self._disk_comparisons.counters(),
            *self._last_copy_counters(),
            ("scrub_hurries", int(is_scrub_hurrying)),
        )
