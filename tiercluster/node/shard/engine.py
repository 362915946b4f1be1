"""The shard's engine: what one node does with its keys. No socket, clock, thread or randomness.

    request --handle--> answer at once, or None and an LateAnswer effect later
    cold_answer, peer_answer, tick, use_map --> effects

``now`` is monotonic seconds. Tokens of cold commands count from 1; 0 is the shell's own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tiercluster.cluster.protocol.messages import (
    Ack,
    Delete,
    DeletePrefix,
    Fault,
    Fill,
    Get,
    Incr,
    Locks,
    LocksQuery,
    Peek,
    Refusal,
    ReplicaGet,
    ReplicaKeys,
    Replicate,
    Reply,
    Request,
    Scan,
    Status,
    Store,
    Touch,
)
from tiercluster.cluster.protocol.routing import slots_of
from tiercluster.node.cold_messages import ColdAnswer, ColdCommand, ColdFault, ColdOpened
from tiercluster.node.effects import Answer, EngineEffect, Origin, Outbox
from tiercluster.node.entries.block_reads import BlockReads
from tiercluster.node.entries.block_writer import BlockWriter
from tiercluster.node.entries.cold_queue import ColdQueue
from tiercluster.node.entries.lookup import Lookup
from tiercluster.node.entries.packed import ColdDisk
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.entries.sweep import ExpirySweep, Purge
from tiercluster.node.entries.tiering import SecondChance, Tiering
from tiercluster.node.entries.verbs import ReadVerbs, ScanVerbs, WriteVerbs
from tiercluster.node.entries.walk import Walk
from tiercluster.node.failover.probes import Probes, ReadOnlyProber, RoutineProbes
from tiercluster.node.failover.recovery import Recovery
from tiercluster.node.failover.tier_health import TierHealth
from tiercluster.node.failures import Failure
from tiercluster.node.latency import IDLE
from tiercluster.node.locks import LockRequests, is_about_locks
from tiercluster.node.maintenance.drain import Drains
from tiercluster.node.maintenance.restart import ColdAdoption, Shutdown, locks_in
from tiercluster.node.map_view import MapView
from tiercluster.node.messages import ShardStats, TierStats
from tiercluster.node.near_cache import InvalidationTable, first_subscription
from tiercluster.node.peer_requests import PeerRequests
from tiercluster.node.replication.auditor import Auditor
from tiercluster.node.replication.receiver import ReplicationReceiver
from tiercluster.node.replication.refill import Refill
from tiercluster.node.replication.replica_reads import ReplicaAnswers, ReplicaReads
from tiercluster.node.replication.replica_state import ReplicaState
from tiercluster.node.replication.sender import ReplicationSender
from tiercluster.node.settings import NodeSettings
from tiercluster.node.tiers.entry import COLD, HOT, WARM
from tiercluster.node.tiers.hot import HotTier
from tiercluster.node.tiers.injected_faults import FaultPlan
from tiercluster.node.tiers.warm import WarmTier
from tiercluster.tiermap import MapState, Tier

_NO_FAULTS = Status.REFUSED, Refusal("this node was started without --allow-faults"), b""
_NOT_OURS = Status.BAD_REQUEST, Refusal("not a request for the shard core"), b""
_NOTHING: list[EngineEffect] = []


class ShardEngine:
    """One node's keys. The caller has already checked lease, ownership, deadline and duplicates."""

    def __init__(self, settings: NodeSettings, token: str, now: float = 0.0) -> None:
        self.view = MapView(settings.id, token, now)
        self._settings = settings
        self._outbox = Outbox()
        self._now = 0.0
        cold_s, pace_s = settings.cold.deadline_s, settings.slowness.pace_window_s
        self._tier_health = TierHealth(settings, self.view, self._outbox)
        self._recovery = Recovery(settings, self._tier_health, self._outbox)
        self._queue = ColdQueue(cold_s, self._tier_health, self._recovery, self._outbox, pace_s)
        self.held_up = self._queue.held_up
        self.invalidations = InvalidationTable(first_subscription(token))
        self._store = store = EntryStore(settings, self._tier_health, self.invalidations)
        self._peers = PeerRequests(cold_s, self._outbox)
        self.replica_state = ReplicaState(settings.id, token, store.completeness)
        self.sender = ReplicationSender(settings.id, self._outbox, settings.write_ack == "all")
        self._writer = BlockWriter(store, self._queue)
        self._tiering = Tiering(store, self._writer, self._recovery, self.sender)
        self._recovery.watch((store.hot, store.packed.warm, store.packed.disk), self._tiering.evict)
        self._readonly = ReadOnlyProber(store, self._queue, self._recovery, settings)
        self._reads = BlockReads(store, self._queue)
        self._second_chance = SecondChance(store, self._tiering, self._queue, self._writer)
        replicas = ReplicaReads(
            self.sender, self._tiering, self._peers, settings.detector.down_after_s
        )
        lookup = Lookup(store, self._reads, replicas, self._outbox)
        walk = Walk(store, self._reads, replicas)
        self._read = ReadVerbs(store, self._tiering, lookup)
        self.in_hot = self._read.in_hot
        self._write = WriteVerbs(store, self._tiering, lookup, self._outbox, self.sender)
        self._purge = Purge(store, walk)
        self._scan = ScanVerbs(store, walk, self._purge, self.sender, self._outbox)
        self._refill = Refill(store, self._tiering, lookup, walk, replicas, self.sender)
        self._receiver = ReplicationReceiver(
            settings.id,
            self.view,
            store,
            self._tiering,
            self.replica_state,
            self._outbox,
            self._purge,
            self._refill,
            self.sender.contact,
            self.sender.tail,
        )
        self._as_replica = ReplicaAnswers(
            lookup,
            walk,
            self.sender.tail,
            self._outbox,
            self._receiver.may_answer,
            self._refill.gives_up,
        )
        self._auditor = Auditor(self.view, store, self.replica_state, self._peers)
        self.locks = LockRequests(settings.id, self.view, store.directory, self._peers)
        self._probes = Probes(store, self._queue, self._recovery, settings, self._outbox)
        self._routine = RoutineProbes(store, self._queue, self._recovery, settings)
        self._sweep = ExpirySweep(store)
        self._drains = Drains(
            self.view,
            store,
            self._tiering,
            self._writer,
            self._queue,
            self.sender,
            self._outbox,
            self._read.count,
        )
        self._restart = ColdAdoption(store, self._queue)
        self._stopping = Shutdown(
            store, self._tiering, self._writer, self._queue, self._sweep, token, self.locks.saved
        )

    # --- the map --------------------------------------------------------------------------------

    def use_map(self, state: MapState, now: float) -> None:
        """Advance the view, and bring this node's tiers into the state that it shows."""
        self.view.advance(state, now)
        self._tier_health.update(now)
        self._recovery.restore_recovered()
        self._store.watch_tiers()
        self._drains.update(now)

    def use_ownership(self, incarnation: str, changed: bool, now: float) -> None:
        """Update the slots that this node keeps, and its replication streams. The arguments come
        from `SlotOwnership`; ``changed``: the set of owned slots may have changed."""
        tier_map, replica_state = self.view.map, self.replica_state
        self._receiver.use_map(now)
        is_new_table = replica_state.use_map(tier_map)
        replica_state.note_time(now)
        if changed or is_new_table:
            mine = (self._settings.id,)
            owned = bytes([kept_by[:1] == mine for kept_by in replica_state.table])
            self.set_slots(tier_map.ring_version, replica_state.floors, replica_state.era, owned)
        self.sender.use_map(tier_map, incarnation, replica_state.table, now)
        self._receiver.use_floors()
        self.sender.send_tail()
        self._receiver.use_owners(now)
        if is_new_table:
            self._refill.stop()
        self._peers.give_up(lambda node: node not in self.view.others_up, now)

    def set_slots(self, ring_version: int, floors: Sequence[int], era: int, owned: bytes) -> None:
        """New versions are above ``ring_version << 40``. An entry is invisible if it was stored in
        an era before ``floors[slot]``."""
        self._store.directory.set_slots(ring_version, owned)
        self._store.set_floors(floors, era)

    def use_wall(self, offset_s: float) -> None:
        """Set wall clock minus monotonic clock, for expiry times that outlive the process."""
        self._stopping.wall_offset_s = offset_s

    # --- requests -------------------------------------------------------------------------------

    def handle(
        self, request: Request, origin: Origin, now: float, slots: Sequence[int] = ()
    ) -> Answer | None:
        """The answer, or None if a `LateAnswer` with ``origin`` will follow.
        ``slots``: the slots of the request's keys, if the caller has already computed them."""
        self._now = now
        asked = request.fields
        match asked:
            case Replicate():
                return self._receiver.replicate(request, now, self._stopping.is_closing)
            case Store() if not is_about_locks(asked):
                slots = slots or slots_of(asked.keys)
                return self._write.store(asked, slots, request.body, origin, now)
            case Get():
                return self._read.get(asked, slots or slots_of(asked.keys), origin, now)
            case Store() | Delete() | Peek() if is_about_locks(asked):
                return self.locks.handle(asked, slots, request.body, now)
            case Delete():
                return self._write.delete(asked, slots or slots_of(asked.keys), origin, now)
            case Incr():
                return self._write.incr(asked, origin, now)
            case Touch():
                return self._write.touch(asked, slots or slots_of(asked.keys), origin, now)
            case Peek():
                return self._read.peek(asked, slots or slots_of(asked.keys), origin, now)
            case Scan():
                return self._scan.scan(asked, origin, now)
            case DeletePrefix():
                return self._scan.delete_prefix(asked, origin, now)
            case LocksQuery():
                return self.locks.answer(asked, now)
            case Locks():
                return self.locks.hear(asked, now)
            case ReplicaGet():
                return self._as_replica.get(request, origin, now)
            case ReplicaKeys():
                return self._as_replica.keys(request, origin, now)
            case Fill():
                return self._receiver.fill(request)
            case Fault():
                is_allowed = self._settings.allow_faults
                return inject(asked, self._store, self._outbox, now) if is_allowed else _NO_FAULTS
            case _:
                return _NOT_OURS

    # --- answers and time -----------------------------------------------------------------------

    def cold_answer(self, answer: ColdAnswer, now: float) -> None:
        self._now = now
        self._queue.answered(answer, now)
        self._second_chance.tick(now)
        self._tiering.go_on(now)

    def cold_shed(self, command: ColdCommand, now: float) -> None:
        """Handle a command that did not fit into the cold worker's inbox."""
        self._queue.not_sent(command, now)

    def cold_is_missing(self, failure: Failure, now: float) -> None:
        """Stop using cold, because its store did not open."""
        self._tier_health.trip(COLD, failure, now)

    def peer_answer(self, token: int, reply: Reply | None, now: float) -> None:
        """Handle the reply to a ToPeer; None if it failed or was not answered."""
        self._now = now
        self._peers.finish(token, reply, now)

    @property
    def is_working(self) -> bool:
        """True while there is background work that `tick` can continue when an answer arrives."""
        is_idle = (
            (self._queue.is_idle and self._peers.is_idle and not self._reads.ready)
            and (self._writer.is_idle and not self._tiering.backpressure.waiting)
            and not (
                self._purge.is_ready or self._second_chance.is_needed or self._tiering.is_overfull
            )
            and (self._refill.is_idle and not self._receiver.is_asking)
            and (self._drains.is_idle and self._routine.is_idle)
        )
        return not is_idle or self._stopping.is_begun

    def is_ready(self, now: float) -> bool:
        """True if background work waits only for the next turn."""
        is_due = bool(self._reads.ready) or self._purge.is_ready or self._tiering.is_overfull
        return is_due or self._refill.is_ready(now)

    def suspend(self, nodes: frozenset[str]) -> None:
        """In a minority: go on without these replicas, and without what only they have."""
        replicas_of = self.sender.replicas_of
        lacking = list(filter(replicas_of, self._store.completeness.incomplete))
        self.sender.suspend(nodes)
        self.replica_state.slots_lost += sum(not replicas_of(slot) for slot in lacking)

    @property
    def is_whole(self) -> bool:
        """Whether this node lacks no entry of its slots, and is not about to."""
        self._store.watch_tiers()
        return self.replica_state.is_whole and not self._drains.is_letting_go

    @property
    def waits_for_room(self) -> bool:
        return self._receiver.waits_for_room

    @property
    def is_still(self) -> bool:
        """True if no I/O or effect is pending, so an answered read needs no follow-up."""
        is_idle = self._queue.is_idle and self._writer.is_idle and self._peers.is_idle
        return is_idle and not (self._outbox or self._reads.ready or self._tiering.is_overfull)

    def tick(self, now: float) -> None:
        """Run what is due: deadlines, a slice of the sweep, of each drain and of each walk."""
        self._now = now
        self._store.hot.faults.tick(now)
        self._store.packed.warm.faults.tick(now)
        self._recovery.tick(now)
        self._readonly.tick(now)
        self._queue.tick(now)
        if not self._stopping.is_begun:
            self._routine.tick(now)
        self._store.watch_tiers()
        self._reads.tick(now)
        self._purge.tick(now)
        self._peers.tick(now)
        self._receiver.tick(now)
        self._refill.tick(now)
        self.sender.tick(now)
        self._auditor.tick(now)
        self.locks.table.tick(now)
        self._sweep.tick(now)
        self._drains.tick(now)
        self._second_chance.tick(now)
        self._tiering.tick(now)
        self._stopping.tick(now)

    def probe(self, tier: Tier, now: float) -> None:
        """Write, read back, verify and delete through the tier's real path; ends in Probed,
        or in ProbeDenied if its breaker is open."""
        self._probes.probe(tier, now)

    # --- start and stop -------------------------------------------------------------------------

    def adopt_cold(self, opened: ColdOpened, is_mine: Callable[[int], bool], now: float) -> None:
        """Adopt the entries that a clean stop left in cold, for the slots that this node owns. The
        caller has checked their generation."""
        self._restart.adopt(opened, is_mine, now, self._stopping.wall_offset_s)

    def adopt_locks(self, opened: ColdOpened, now: float) -> None:
        """Adopt the locks that a clean stop left in cold, whatever becomes of its entries."""
        if saved := locks_in(opened.index):
            self.locks.restore(saved, now, self._stopping.wall_offset_s)

    def wipe_cold(self, now: float) -> None:
        """Empty the cold store, because its content cannot be trusted."""
        self._restart.wipe(now)

    def begin_stop(self, now: float, grace_s: float, is_last: bool = True) -> None:
        """Move hot and warm to cold, then close the store with a clean marker; see `StopServing`.
        No requests may follow."""
        self._second_chance.is_stopped = True
        self._routine.stop()
        self._stopping.begin(now, grace_s, is_last)

    @property
    def is_stopped(self) -> bool:
        return self._stopping.is_over

    @property
    def unsaved(self) -> int:
        return self._stopping.unsaved

    # --- effects and figures --------------------------------------------------------------------

    def take_effects(self) -> list[EngineEffect]:
        """Return the effects since the last call, in order: recalls precede the answers to the
        writes that caused them. An empty list must not be modified."""
        if self._queue.waiting:
            self._queue.flush(self._now)
        if self.invalidations.has_news:
            self._outbox[:0] = self.invalidations.take()
        waiting = self._outbox.copy()
        self._outbox.clear()
        return waiting or _NOTHING

    def stats(self) -> ShardStats:
        self._store.watch_tiers()
        return shard_stats(
            self._store, self._queue, self._read, self._recovery, self._counters(), self._now
        )

    def _counters(self) -> tuple[tuple[str, int], ...]:
        parts = (
            self._read,
            self._write,
            self._tiering,
            self._writer,
            self.sender,
            self._receiver,
            self._refill,
            self._auditor,
            self._recovery,
        )
        return (
            ("entries", self._store.held),
            *(counter for part in parts for counter in part.counters()),
            ("second_chances", self._second_chance.kept),
            ("compacted", self._second_chance.compacted),
            ("prefix_marks", self._store.clears.count),
            ("swept", self._sweep.swept),
            ("cold_reads_shed", self._reads.shed),
            ("cold_operations_shed", self._queue.sheds),
            ("peer_failures", self._peers.failures),
            ("peer_requests_refused", self._peers.refused),
            ("near_invalidations", self.invalidations.count),
            ("near_told", self.invalidations.told),
            ("locks", self.locks.table.count),
            ("locks_refused_unknown", self.locks.table.refused),
        )


# --- Fault injection ------------------------------------------------------------------------------
# Faults injected into a tier on request, for tests and game days.

_ACK = Status.OK, Ack(), b""


def inject(asked: Fault, store: EntryStore, outbox: Outbox, now: float) -> Answer:
    """Begin the fault, or end it if ``asked`` names no kind."""
    try:
        tier = Tier(asked.tier)
        faults = asked.kind, asked.ms, asked.rate, asked.for_ms
        plan = FaultPlan(*faults) if asked.kind else None
    except ValueError as error:
        return Status.BAD_REQUEST, Refusal(str(error)), b""
    if tier is Tier.COLD:
        outbox.cold(ColdFault(*faults))
    else:
        faults_of = store.hot.faults if tier is Tier.HOT else store.packed.warm.faults
        faults_of.use(plan, now)
    return _ACK


# --- Tier stats -----------------------------------------------------------------------------------
# The shard's tier statistics: entries, bytes, hits, breaker and latency.


def shard_stats(
    store: EntryStore,
    queue: ColdQueue,
    read: ReadVerbs,
    recovery: Recovery,
    counters: tuple[tuple[str, int], ...],
    now: float,
) -> ShardStats:
    tiers: tuple[HotTier | WarmTier | ColdDisk, ...] = (
        store.hot,
        store.packed.warm,
        store.packed.disk,
    )
    return ShardStats(
        tiers=tuple(
            # A lookup that ends in a later tier is a miss in this one.
            TierStats(
                entries=store.count(place),
                bytes=tier.size_bytes,
                capacity_bytes=tier.capacity,
                hits=read.hits[place],
                misses=sum(read.hits[place + 1 :]) + read.misses,
                note=recovery.note(place),
            )
            for place, tier in zip((HOT, WARM, COLD), tiers, strict=True)
        ),
        counters=counters,
        breakers=tuple(str(s.breaker.state(now)) for s in store.tier_health.tiers),
        # Hot and warm answer within the request, as fast as the process runs.
        paces=(IDLE, IDLE, queue.paces(now)),
    )
