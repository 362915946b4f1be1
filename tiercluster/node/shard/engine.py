"""The components of a shard that keep its entries: how they are wired, and in which order they run.

    verbs --> lookup, walk --> block reads --> cold queue --> the cold process
      |         '--> replica reads --> peer requests --> other members
      |--> tiering --> store: hot, warm, and the index of cold
      '--> sender --> the receiver of each replica
    the ledger's writer --> cold queue
    parts of large values --> cold queue, peer requests

`ShardCore` and `Requests` use the public components directly. The methods here are what concerns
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
from tiercluster.node.maintenance.restart import LedgerHeaders, Shutdown, Startup
from tiercluster.node.peers.replication.auditor import Auditor
from tiercluster.node.peers.replication.backfill import Backfill
from tiercluster.node.peers.replication.check import Checks
from tiercluster.node.peers.replication.intake import Intake
from tiercluster.node.peers.replication.peering import Peering
from tiercluster.node.peers.replication.receiver import ReplicationReceiver
from tiercluster.node.peers.replication.reconciler import Reconciler
from tiercluster.node.peers.replication.replica_reads import ReplicaAnswers, ReplicaReads
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.peers.replication.returns import Returns
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.peers.replication.visits import Visits
from tiercluster.node.settings import NodeSettings
from tiercluster.node.store.background import BackgroundBudget
from tiercluster.node.store.entries.block_reads import BlockReads
from tiercluster.node.store.entries.block_writer import BlockWriter
from tiercluster.node.store.entries.cold_queue import ColdQueue
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.lookup import Lookup
from tiercluster.node.store.entries.reads import ReadCounts
from tiercluster.node.store.entries.sweep import ExpirySweep, Purge
from tiercluster.node.store.entries.tiering import SecondChance, Tiering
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
from tiercluster.node.usage.census import Census, Wish
from tiercluster.node.usage.quotas import Quotas
from tiercluster.tiermap import Tier

_NO_FAULTS = Status.REFUSED, Refusal("this node was started without --allow-faults"), b""
_NOT_OURS = Status.BAD_REQUEST, Refusal("not a request for the shard core"), b""


class ShardEngine:
    """The components that store and replicate a node's entries. Leases are left to `ShardCore`."""

    def __init__(self, settings: NodeSettings, process_id: str, now: float = 0.0) -> None:
        self._settings = settings
        self.view = view = MapView(settings.id, process_id, now)
        self.outbox = outbox = Outbox()
        self.wall = WallClock()
        self.background = BackgroundBudget()
        self.denials = Denials()
        self.tier_health = health = TierHealth(settings, view, outbox)
        self.recovery = recovery = Recovery(settings, health, outbox)
        self._disk = disk = DiskActivity(view)
        deadline_s = settings.cold.deadline_s
        self.cold_queue = ColdQueue(
            deadline_s=deadline_s, disk=disk, tier_health=health, recovery=recovery, outbox=outbox
        )
        self.peers = PeerRequests(settings.id, deadline_s, outbox)
        self.store = store = EntryStore(settings, health)
        self.replica_state = ReplicaState(settings.id, process_id, store.completeness)
        self.sender = ReplicationSender(settings.id, outbox, store.ledger_index, store.change_log)
        self.second_copies = SecondCopies(view)
        # Each step uses what the earlier ones have built. The few lambdas refer to later ones.
        self._build_entries(store)
        self._build_replication(view, store)
        self._build_persistence(view, store)
        self._build_parts(view, store)
        self._build_upkeep(view, store, now)
        self.jobs = Schedule(self._list_jobs())

    def _build_entries(self, store: EntryStore) -> None:
        """Build what finds entries, and moves them between the tiers."""
        queue = self.cold_queue
        self.writer = BlockWriter(store, queue)
        self.tiering = tiering = Tiering(
            store=store,
            block_writer=self.writer,
            cold_queue=queue,
            recovery=self.recovery,
            sender=self.sender,
        )
        self._sized: tuple[Sized, ...] = store.hot, store.warm, WholeDisk(store.budget)
        self.recovery.watch(self._sized, tiering.evict)
        self._second_chance = SecondChance(store, tiering, queue, self.writer)
        self._reads = BlockReads(store, queue)
        silent_s = self._settings.detector.down_after_s
        self.replica_reads = ReplicaReads(
            sender=self.sender,
            replica_state=self.replica_state,
            tiering=tiering,
            peers=self.peers,
            hashes=store.hashes,
            silent_s=silent_s,
        )
        self._lookup = Lookup(
            store=store,
            block_reads=self._reads,
            cold_queue=queue,
            replicas=self.replica_reads,
            outbox=self.outbox,
        )
        self._walk = Walk(store, self._reads, self.replica_reads)
        self._purge = Purge(store, self._walk)
        self._versions = Versions(store, queue)
        self.sweep = ExpirySweep(store)
        self.read_counts = ReadCounts()

    def _build_replication(self, view: MapView, store: EntryStore) -> None:
        """Build what receives the changes of other nodes, and restores missing copies."""
        state = self.replica_state
        sender = self.sender
        lookup = self._lookup
        walk = self._walk
        budget = self.background
        self.peering = Peering(view, store, state, sender)
        self._checks = checks = Checks(
            store=store,
            versions=self._versions,
            sender=sender,
            peers=self.peers,
            outbox=self.outbox,
        )
        intake = Intake(view, store, self.tiering, self.second_copies)
        self.backfill = backfill = Backfill(
            store=store,
            tiering=self.tiering,
            lookup=lookup,
            walk=walk,
            replica_reads=self.replica_reads,
            sender=sender,
            checks=checks,
            background=budget,
            intake=intake,
        )
        self.returns = Returns(view, store, state, self.peers)
        self.visits = Visits(
            view=view,
            store=store,
            replica_state=state,
            sender=sender,
            returns=self.returns,
            peers=self.peers,
        )
        self.receiver = ReplicationReceiver(
            view=view,
            store=store,
            tiering=self.tiering,
            replica_state=state,
            outbox=self.outbox,
            purge=self._purge,
            backfill=backfill,
            contact=sender.contact,
            uncommitted=sender.uncommitted,
            checks=checks,
            intake=intake,
            background=budget,
            peering=self.peering,
            visits=self.visits,
        )
        self.reconciler = Reconciler(
            view=view,
            store=store,
            recent_reads=self.read_counts.recent,
            block_reads=self._reads,
            replica_state=state,
            sender=sender,
            backfill=backfill,
            intake=intake,
            second_copies=self.second_copies,
            peers=self.peers,
            outbox=self.outbox,
            background=budget,
            put_off=self.receiver.put_off,
        )
        self._as_replica = ReplicaAnswers(
            lookup=lookup,
            walk=walk,
            completeness=store.completeness,
            uncommitted=sender.uncommitted,
            outbox=self.outbox,
            background=budget,
            may_answer=self.receiver.may_answer,
            gives_up=backfill.gives_up,
        )
        self.auditor = Auditor(view, store, state, self.peers)

    def _build_persistence(self, view: MapView, store: EntryStore) -> None:
        """Build what keeps persistent entries through restarts, and the verbs that depend on it."""
        queue = self.cold_queue
        outbox = self.outbox
        self.ledger_headers = LedgerHeaders(store, self.peering, self.wall)
        self.ledger_writer = LedgerWriter(
            view=view,
            store=store,
            cold_queue=queue,
            recovery=self.recovery,
            lookup=self._lookup,
            wall=self.wall,
            outbox=outbox,
            background=self.background,
            header=self.ledger_headers.make,
            is_starting=lambda: self.startup.is_undecided,
            on_evicted=self.reconciler.note_evicted,
            on_settled=self.receiver.report_commit,
            before_commit=lambda: self.parts.extras.give_way(),
        )
        self.startup: Startup = Startup(
            view=view,
            store=store,
            cold_queue=queue,
            wall=self.wall,
            outbox=outbox,
            replica_state=self.replica_state,
            sender=self.sender,
            receiver=self.receiver,
            peering=self.peering,
            ledger_writer=self.ledger_writer,
        )
        self._restorer = Restorer(store, self._reads)
        self.verbs = Verbs(
            store=store,
            tiering=self.tiering,
            lookup=self._lookup,
            walk=self._walk,
            purge=self._purge,
            sender=self.sender,
            outbox=outbox,
            read_counts=self.read_counts,
            declines_fill=self.ledger_writer.declines_fill,
        )

    def _build_parts(self, view: MapView, store: EntryStore) -> None:
        """Build what keeps the parts of large values, and finds orphaned and lost values."""
        self.files = PartFiles(
            view=view,
            store=store,
            cold_queue=self.cold_queue,
            recovery=self.recovery,
            is_starting=lambda: self.startup.is_undecided,
            on_damage=lambda ids: self.parts.room.tell_lacking(ids),
        )
        self.parts: PartService = PartService(
            view,
            store,
            self.files,
            self.peers,
            self.outbox,
            owner_of=self.replica_state.owner_of,
            usual_holders=lambda now: self.receiver.temporary_replicas.usual_holders(view.map, now),
            rule=self.second_copies,
            background=self.background,
        )
        self._orphans = Orphans(
            view=view,
            store=store,
            block_reads=self._reads,
            collector=self.parts.collector,
            peers=self.peers,
        )
        self.losses = Losses(
            view=view,
            store=store,
            files=self.files,
            parts=self.parts,
            throttle=self.background.throttle(),
        )

    def _build_upkeep(self, view: MapView, store: EntryStore, now: float) -> None:
        """Build what watches the tiers, limits their use, and takes them out of service."""
        queue = self.cold_queue
        throttle = self.background.throttle
        self._slow_disk = SlowDisk(view, queue, self.peers, self._settings.slowness)
        self.probes = Probes(
            store=store,
            cold_queue=queue,
            recovery=self.recovery,
            settings=self._settings,
            outbox=self.outbox,
            ledger_writer=self.ledger_writer,
            slow_disk=self._slow_disk,
            before_probe=self.startup.before_probe,
            found_empty=self.startup.found_empty,
        )
        self._routine = RoutineProbes(
            store=store, cold_queue=queue, recovery=self.recovery, settings=self._settings
        )
        self._readonly = ReadOnlyProber(store, queue, self.recovery, self._settings)
        self._light_scrub = LightScrub(store, queue, self.files, throttle())
        self._deep_scrub = DeepScrub(
            store,
            queue,
            self.files,
            throttle(),
            self.wall,
            is_trusted=lambda: not self._routine.is_busy,
            now=now,
        )
        self._census = Census(store, self._reads)
        self.quotas = Quotas(view, store, self._walk, self.parts)
        self._reclaimer = Reclaimer(
            store=store,
            parts=self.parts,
            block_writer=self.writer,
            second_chance=self._second_chance,
            ledger_writer=self.ledger_writer,
        )
        self.drains = Drains(
            view=view,
            store=store,
            tiering=self.tiering,
            block_writer=self.writer,
            cold_queue=queue,
            sender=self.sender,
            part_replicator=self.parts.replicator,
            reconciler=self.reconciler,
            outbox=self.outbox,
            background=self.background,
        )
        self.shutdown = Shutdown(
            store=store,
            tiering=self.tiering,
            block_writer=self.writer,
            cold_queue=queue,
            sweep=self.sweep,
            process_id=view.process_id,
            wall=self.wall,
            startup=self.startup,
            ledger_headers=self.ledger_headers,
            ledger_writer=self.ledger_writer,
            outbox=self.outbox,
        )

    @property
    def is_fully_synced(self) -> bool:
        """Whether this node has all entries of its slots, and no drain may soon drop any."""
        self.store.watch_tiers()
        return self.replica_state.is_fully_synced and not self.drains.may_drop_entries

    # --- events -----------------------------------------------------------------------------------

    def handle(self, request: Request, origin: Origin, now: float) -> Answer | None:
        """Answer a request that needs no lease: from a peer or operator, or about parts.

        Returns:
            The answer, or None if a `LateAnswer` with ``origin`` will follow.
        """
        version = request.map_version
        match args := request.fields:
            case Replicate():
                return self.receiver.replicate(request, origin, now, self.store.is_sealed)
            case ReplicaGet():
                return self._as_replica.get(args, version, origin, now)
            case ReplicaKeys():
                return self._as_replica.keys(args, version, origin, now)
            case ReplicaVersions():
                return self._checks.offer(args, version, origin, self.receiver.may_answer, now)
            case StartBackfill(has_more=True):
                return self.returns.heard(args, version)
            case StartBackfill():
                return self.receiver.start_backfill(args)
            case HasFetched():
                return self.visits.answer(args, version)
            case NoteReads() | RowsEvicted() | OfferRows() | WantRows():
                return self.reconciler.handle(args, now)
            case FindParts() | MovePart() | DropValues():
                return self.parts.handle(args, request.body, request.sender, origin, now)
            case SlownessQuery():
                return Status.OK, self._slow_disk.answer_peer(now), b""
            case Reclaim():
                return Status.OK, self._reclaimer.poll(args.cursor, now), b""
            case UsageQuery() | TopKeysQuery():
                usage = self._usage_for(args, now)
                may_read = request.sender.may_read
                return Status.OK, encode_usage(usage.only(may_read) if may_read else usage), b""
            case Fault():
                return self._inject(args, now) if self._settings.allow_faults else _NO_FAULTS
            case _:
                return _NOT_OURS

    def _inject(self, fault: Fault, now: float) -> Answer:
        """Start simulating a failure in a tier for testing, or stop if ``fault.kind`` is empty."""
        how = fault.kind, fault.ms, fault.rate, fault.for_ms
        try:
            tier = Tier(fault.tier)
            plan = FaultPlan(*how) if fault.kind else None
        except ValueError as error:
            return Status.BAD_REQUEST, Refusal(str(error)), b""
        if tier is Tier.COLD:
            self.outbox.cold(ColdFault(*how))
        else:
            (self.store.hot if tier is Tier.HOT else self.store.warm).faults.use(plan, now)
        return ACK

    def cold_answer(self, answer: ColdAnswer, now: float) -> None:
        """Take an answer of the cold process, and continue the work that waited for the disk."""
        if isinstance(answer, ColdDelayed):
            self._slow_disk.record(answer.timing, now)
            return
        may_free_room = self._second_chance.is_reading or not isinstance(answer, ColdBlocks)
        self.cold_queue.receive(answer, now)
        if may_free_room or self.tiering.held_writers:
            self._second_chance.tick(now)
            self.tiering.rebalance(now)

    def is_worth_waiting_for(self, now: float) -> bool:
        """Return whether requests are held up by a disk that works, or by a map that spreads."""
        if self.cold_queue.is_behind(now) or self.peers.waits_for_disk(now):
            return True
        return self.sender.waits_for_disk or (self.sender.is_busy and self.view.is_spreading(now))

    def seal(self) -> None:
        """Freeze the store for a stop: accept no more changes, and keep all entries for later."""
        if not self.store.is_sealed:
            unsettled = self.peering.seal()
            incarnation = self.replica_state.incarnation
            unreplicated = self.sender.unreplicated()
            self.shutdown.seal(self.view.map, incarnation, unreplicated, unsettled)
            self.backfill.stop()

    def begin_stop(self, now: float, grace_s: float) -> None:
        """Begin to write the entries in memory to disk, after which the store is closed cleanly.

        No requests may follow. See `StopServing`.
        """
        self.seal()
        self.reconciler.share_reads(now)
        self._second_chance.stop()
        self._routine.stop()
        self.shutdown.begin(now, grace_s)

    # --- background work --------------------------------------------------------------------------

    def _list_jobs(self) -> tuple[ScheduledJob, ...]:
        """List all background work, in the order of a tick. Comments say where that matters."""
        return (
            # First, all that can change which tiers are in service.
            ScheduledJob(self.store.hot.faults),
            ScheduledJob(self.store.warm.faults),
            ScheduledJob(self.recovery),
            ScheduledJob(self._readonly),
            ScheduledJob(self.cold_queue, Work.WAIT, is_brief=True),
            ScheduledJob(
                self._lookup, is_brief=True
            ),  # after the queue, which may have ended its reads
            ScheduledJob(self._routine, is_paused=self._would_probes_fail),
            ScheduledJob(self._slow_disk, is_paused=self._would_probes_fail),
            # The store notes which slots lack entries after those changes. All below rely on that.
            ScheduledJob(self.store, is_brief=True),
            ScheduledJob(self.startup),
            ScheduledJob(self.ledger_writer, Work.APART),
            ScheduledJob(self._reads),
            ScheduledJob(self._purge),
            ScheduledJob(self.peers, Work.TRANSFER, is_brief=True),
            # Peering chooses the suspended rows that the restorer then shows.
            ScheduledJob(self.peering),
            ScheduledJob(self._restorer),
            ScheduledJob(self.receiver, Work.REPAIR),
            ScheduledJob(self.reconciler, Work.REPAIR, is_brief=True),
            ScheduledJob(self.backfill, Work.REPAIR, is_brief=True),
            # The other holders are told of restored rows before a guest asks who has fetched them.
            ScheduledJob(self.returns),
            ScheduledJob(self.visits),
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
    def works_from(self) -> float:
        """The time from which background work needs frequent ticks; infinity if there is none."""
        if self.jobs.is_busy:
            return -inf
        return self.ledger_writer.rests_until if self.ledger_writer.is_busy else inf

    # --- figures ----------------------------------------------------------------------------------

    def stats(self, now: float) -> ShardStats:
        self.store.watch_tiers()
        return ShardStats(
            tiers=tuple(self._tier_stats(tier_index, now) for tier_index in (HOT, WARM, COLD)),
            counters=(
                *self.counters(),
                *self._repair_counters(now),
                *self._disk.counters(now),
                ("disk_stuck", int(self.cold_queue.is_stuck(now))),
            ),
            breakers=tuple(str(tier.breaker.state(now)) for tier in self.tier_health.tiers),
            slow_disk=self._slow_disk.report(now),
        )

    def usage(self, now: float) -> NodeUsage:
        """Return this node's usage statistics by namespace, without the hottest or largest keys."""
        read = self.read_counts.usages(now)
        ring_version = self.view.map.ring_version
        return replace(
            self._census.report(now),
            read=read,
            limited=self.quotas.usages(),
            denied=self.denials.usages(),
            ring_version=ring_version,
        )

    def _usage_for(self, query: UsageQuery | TopKeysQuery, now: float) -> NodeUsage:
        has_keys = isinstance(query, TopKeysQuery)
        if query.recount:
            self._census.recount(Wish.KEYS if has_keys else Wish.FIGURES)
        if not has_keys:
            return self.usage(now)
        return replace(self.usage(now), hot=self.read_counts.hot_keys(now), big=self._census.big)

    def _tier_stats(self, tier_index: TierIndex, now: float) -> TierStats:
        store = self.store
        hits = list(self.verbs.hits)
        hits[COLD] += self.parts.hits
        tier = self._sized[tier_index]
        return TierStats(
            entries=store.count(tier_index) + (len(store.parts) if tier_index == COLD else 0),
            bytes=tier.size_bytes,
            capacity_bytes=tier.capacity,
            hits=hits[tier_index],
            # A lookup that ends in a later tier is a miss in this one.
            misses=sum(hits[tier_index + 1 :]) + self.verbs.misses,
            note=self.recovery.note(tier_index),
            errors=self.tier_health.tiers[tier_index].recent_errors(now),
            waiting_share=self._slow_disk.waiting_share(now) if tier_index == COLD else None,
        )

    @property
    def keeps_last_copies(self) -> bool:
        """Whether this node's stop leaves costly values that no other member has room for."""
        return self.reconciler.keeps_last_copies or self.parts.replicator.keeps_last_copies

    def _copy_counters(self) -> Counters:
        """Return the counters of under-replicated values, small and large together.

        See `cluster/protocol/last_copies.py`.
        """
        rows = self.reconciler
        parts = self.parts.replicator
        last = rows.last_copies, parts.last_copies
        is_read = self.tier_health.tiers[COLD].is_readable and not self.view.map.is_stopped
        return (
            ("values_at_risk", rows.at_risk + parts.at_risk.values if is_read else 0),
            ("last_copies", sum(amount.values for amount in last)),
            ("last_copy_bytes", sum(amount.size_bytes for amount in last)),
        )

    def _repair_counters(self, now: float) -> Counters:
        """Return the byte counts and copy rate from which the progress of a resync is estimated.

        The sizes of the slots are measured only while some are incomplete or being copied.
        """
        store = self.store
        incomplete = store.completeness.incomplete
        slots = store.kept if incomplete or self.backfill.is_busy else []
        complete = [slot for slot in slots if slot not in incomplete]
        return (
            ("complete_slot_bytes", bytes_in_slots(store, complete)),
            ("incomplete_slot_bytes", bytes_in_slots(store, sorted(incomplete))),
            ("part_bytes_to_copy", self.parts.replicator.bytes_to_copy),
            ("copied_bytes_per_second", round(self.background.copied.at(now))),
        )

    def counters(self) -> Counters:
        return (
            *self.jobs.counters(),
            *self.verbs.counters(),
            *self._checks.counters(),
            *self._copy_counters(),
            ("scrub_hurries", int(self._light_scrub.is_busy or self._deep_scrub.is_busy)),
        )
