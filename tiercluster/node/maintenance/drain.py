"""The node's side of a drain: move the entries of a tier away, then stop using it.

    DRAINING in the map --> moving --> waiting for other copies --> closing --> closed, DrainDone

Entries that are not moved, which includes all of cold, survive only as copies on other members. So
a drain waits until all other serving members are fully synced, or until the map says that a forced
one has given up (`control/handovers.py`). A draining disk has left the placement, so by then the
next members have taken its copies. Two members must not rely on each other's copies, so drains take
turns: each waits for earlier drains and for leaving members. During its turn, this node no longer
reports itself as fully synced.

A failed tier may also have the only copies, and may recover. Its drain waits in the same way, but
for at most OUTAGE_S, or a dead disk could never be replaced. Entries that are given up are reported
as *left behind*.

A closed tier is neither read nor written until the map shows another generation, or shows the tier
in service with the same one: then the drain was cancelled just as it ended. DrainDone is repeated
until the map shows the tier out, so a lost proposal does no harm. A tier that the map has drained
without this node, while it was DOWN, is closed in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import ColdClose, ColdKill, ColdOpen
from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import DrainDone
from tiercluster.node.common.tier_index import COLD, HOT, TIER_INDEXES, WARM, TierIndex
from tiercluster.node.peers.replication.backfill import OUTAGE_S
from tiercluster.node.peers.replication.reconciler import Reconciler
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.store.background import BackgroundBudget, work_of
from tiercluster.node.store.entries.block_writer import BlockWriter
from tiercluster.node.store.entries.cold_queue import ColdQueue, ColdResult
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.parts.replicator import Replicator
from tiercluster.tiermap import TIERS, AdminState, DrainMode, relied_on

REPORT_AGAIN_S = 2.0
# Delay after a handover: each drained tier makes a new map, which would slow the new owners.
AFTER_HAND_OVER_S = 1.0
FORGET_A_TICK = 2000  # entries removed from a closed hot tier per tick

_NOT_CARRIED_OUT = FailureKind.TIMEOUT, FailureKind.SHED


@dataclass(slots=True)
class _Drain:
    """The progress of one tier's drain.

    Attributes:
        tier_index: The tier, as an index into TIERS.
        generation: The generation of the tier that is being drained.
        work: Moves the entries; None for cold.
        reported_at: When ``done`` was last sent to the control worker.
    """

    tier_index: TierIndex
    generation: int
    work: Evacuation | None
    began: float
    readable_at: float  # when the tier was last readable, or the drain began
    done: DrainDone | None = None  # the result; set when the tier begins to close
    reported_at: float | None = None


@dataclass(kw_only=True, eq=False, repr=False)
class Drains(Job):
    """Carries out, in the shard, the drains that the map orders for this node's tiers."""

    view: MapView
    store: EntryStore
    tiering: Tiering
    block_writer: BlockWriter
    cold_queue: ColdQueue
    sender: ReplicationSender
    part_replicator: Replicator
    reconciler: Reconciler
    outbox: Outbox
    background: BackgroundBudget

    def __post_init__(self) -> None:
        self._tier_health = self.store.tier_health
        self._throttle = self.background.throttle()
        self._is_moving = False  # whether the last step has moved entries
        self._drains: dict[TierIndex, _Drain] = {}
        self._closed_with = 0  # the number of entries that tiers still held when closed
        # The part of `_lost` that predates the drains, or that they have reported; None without a
        # drain.
        self._lost_reported: int | None = None
        self._is_opening = False
        self._is_forgetting = False  # whether a closed tier still has entries to remove

    @property
    def is_busy(self) -> bool:
        return bool(self._drains or self._is_forgetting)

    def is_ready(self, now: float) -> bool:
        """Whether a drain can take a step now, so that the shard should not sleep."""
        return self._is_moving and self._throttle.allows(now)

    def update(self, now: float) -> None:
        """Begin the drains that the map asks for, and drop those that it has ended.

        No drain runs while the entries are still needed here: before the handover of a fully
        drained node, during a stop, or while the map describes an earlier process of this node.
        """
        me = self.view.me
        is_needed = self.view.is_of_predecessor or (me is not None and me.is_going)
        is_needed |= self.view.map.is_stopped or self.store.is_sealed
        if me is None or all(record.admin is not AdminState.DRAINING for record in me.tiers):
            self._lost_reported = None
        elif self._lost_reported is None:
            self._lost_reported = self._lost
        for tier_index, local in zip(TIER_INDEXES, self._tier_health.tiers, strict=True):
            record = local.record
            if record is None or record.admin is not AdminState.DRAINING or is_needed:
                self._drains.pop(tier_index, None)
                continue
            known = self._drains.get(tier_index)
            if known is None or known.generation != record.generation:
                if known and known.done and self._lost_reported is not None:
                    self._lost_reported -= known.done.left_behind  # never committed: report again
                work = self._evacuation(tier_index)
                self._drains[tier_index] = _Drain(tier_index, record.generation, work, now, now)

    @property
    def _lost(self) -> int:
        """How many entries and parts this node has lost to failures, outside drained tiers.

        Values that other members have evicted to make room for this node's copies count, too. Any
        increase during a drain is reported to the operator as left behind.
        """
        left = self.store.left
        counts = self.store.parts.counts
        parts = counts["parts_lost"] + counts["large_values_displaced"]
        entries = left["unreadable"] + left["tier_lost"]
        rows = self.store.ledger_index.counts["lost_in_handover"]
        return entries + rows + parts - self._closed_with

    def _evacuation(self, tier_index: TierIndex) -> Evacuation | None:
        """Return the task that empties a memory tier; None for cold, which relies on replicas."""
        if tier_index == HOT:
            return HotEvacuation(self.store, self.tiering)
        return WarmEvacuation(self.store, self.block_writer) if tier_index == WARM else None

    def held_up(self, seconds: float) -> None:
        """Extend the wait for an unreadable tier by a time in which the shard did not run.

        Otherwise a suspended machine could give up the tier's entries as soon as it woke.
        """
        for drain in self._drains.values():
            drain.readable_at += seconds

    def tick(self, now: float) -> None:
        """Advance all drains by one step.

        Also close tiers that the map shows as drained, empty closed tiers, and reopen those whose
        drain was cancelled.
        """
        self._is_moving = False
        for drain in list(self._drains.values()):
            self._advance(drain, now)
        self._is_forgetting = False
        for tier_index, local in zip(TIER_INDEXES, self._tier_health.tiers, strict=True):
            if local.closed_generation is None:
                if self._tier_health.is_drained(tier_index) and not self.view.is_of_predecessor:
                    self._close_tier(tier_index, lambda at: None, now)
                continue
            if self._remove_closed_entries(tier_index):
                self._reopen_if_called_off(tier_index, now)
            else:
                self._is_forgetting = True

    def _advance(self, drain: _Drain, now: float) -> None:
        """Take a drain's next step: move entries, close the tier, or repeat the report."""
        if self._tier_health.tiers[drain.tier_index].is_readable:
            drain.readable_at = now
        if drain.reported_at is not None:
            if now >= drain.reported_at + REPORT_AGAIN_S:
                self._report(drain, now)
        elif drain.done is None:
            self._move(drain, now)
            if self._is_moved(drain):
                self._close_if_due(drain, now)

    def _move(self, drain: _Drain, now: float) -> None:
        """Move the next batch of entries, limited in size so that requests are still served."""
        if drain.work is None or self._is_moved(drain) or not self._throttle.allows(now):
            return
        if drain.work.moved:
            self.background.progress.advance(
                ("tier", drain.tier_index), self.store.count(drain.tier_index)
            )
        step = self._throttle.step(now)
        if drain.tier_index == WARM:  # its blocks leave whole, and only when the disk has answered
            drain.work.step(step.size_bytes, now)
            self._throttle.spend(work_of(step.size_bytes), now)
            return
        hot = self.store.hot.policy
        had_bytes = hot.size_bytes
        had_entries = hot.count
        entry_bytes = had_bytes // had_entries if had_entries else step.size_bytes
        drain.work.step(min(step.size_bytes, step.entries * entry_bytes), now)
        self._throttle.spend(
            work_of(had_bytes - hot.size_bytes, checks=had_entries - hot.count), now
        )
        self._is_moving = hot.count < had_entries

    def _is_moved(self, drain: _Drain) -> bool:
        """Return whether the draining tier has nothing more to move down, or is unreadable now."""
        is_readable = self._tier_health.tiers[drain.tier_index].is_draining
        return drain.work is None or drain.work.is_done or not is_readable

    # --- closing ----------------------------------------------------------------------------------

    @property
    def may_drop_entries(self) -> bool:
        """Whether a drain may discard entries at any moment.

        This node must then not report itself as fully synced, or other members would rely on its
        copies.
        """
        return any(
            drain.done is None and self._needs_copies(drain) and self._has_turn(drain)
            for drain in self._drains.values()
        )

    def _needs_copies(self, drain: _Drain) -> bool:
        """Return whether the tier still has entries that others must have before it can close.

        This is False while entries are being moved, and if this node does not serve or has no
        replicas.
        """
        me = self.view.me
        if me is None or not me.serves or not self._has_replicas:
            return False
        return self._is_moved(drain) and self.store.count(drain.tier_index) > 0

    @property
    def _has_replicas(self) -> bool:
        """Whether other members store this node's data too, as replicas or to replace its disk."""
        return self.view.map.copies > 1 or self.view.node in self.view.map.unplaced

    def _has_turn(self, drain: _Drain) -> bool:
        """Whether this drain is next: no other serving member is leaving or began one earlier.

        Drains finish one at a time, so that two nodes never each discard entries in reliance on the
        other's copy.
        """
        me = self.view.me
        leaving = self.sender.contact.handing_over
        assert me is not None
        # 1. A and B have the only two copies of x, on their disks. Both disks are drained.
        # 2. Each node hears from the other that it lacks nothing.
        # 3. Without turns, each would close its disk and rely on the other, and x would be lost.
        mine = me.tiers[drain.tier_index].since_version, me.id
        return not any(
            member.is_going
            or member.id in leaving
            or any(
                record.admin is AdminState.DRAINING and (record.since_version, member.id) < mine
                for record in member.tiers
            )
            for member in self.view.map.serving
            if member is not me
        )

    def _others_have_all(self, drain: _Drain) -> bool:
        """Return whether the drained tier's entries are safe on other members.

        Replication must be running, all other serving members must be fully synced and in sync with
        this node, and it must be this drain's turn.
        """
        me = self.view.me
        fully_synced_in = self.sender.contact.fully_synced_in
        others = [member for member in self.view.map.serving if member is not me]
        are_in_sync = all(self.view.node not in member.out_of_sync for member in others)
        versions = {fully_synced_in.get(member.id) for member in relied_on(others)}
        have_all = are_in_sync and versions == {self.view.version}
        return self.sender.is_on and have_all and self._has_turn(drain)

    def _are_parts_moved(self, drain: _Drain) -> bool:
        """Return whether the drain need not wait for parts of large values to be copied.

        A drain of the disk waits until the parts are on members that stay. It abandons those that
        no member accepts only if there are no replicas or no other live members.
        """
        is_stuck = self.part_replicator.stranded and self._has_replicas and self.view.others_up
        return drain.tier_index != COLD or not (self.part_replicator.pending or is_stuck)

    def _close_if_due(self, drain: _Drain, now: float) -> None:
        """Finish a drain by closing its tier, once the entries are safe or waiting is pointless.

        Waiting ends when a forced drain has timed out, or the tier has been unreadable for
        OUTAGE_S.

        The report counts the remaining entries as moved if this node has handed over its slots, or
        if they are on disk and replicas have them. Otherwise it counts them as left behind, like
        those lost during the drain.
        """
        record = self._tier_health.tiers[drain.tier_index].record
        is_given_up = record is not None and record.drain_mode is DrainMode.GIVEN_UP
        is_safe = not self._needs_copies(drain) or self._others_have_all(drain)
        if (
            drain.tier_index == COLD and self.reconciler.lacking
        ):  # a complete slot may lack an evicted row
            is_safe = False
        if not (
            (is_safe and self._are_parts_moved(drain))
            or is_given_up
            or now > drain.readable_at + OUTAGE_S
        ):
            return
        is_handed_over = self.view.me is not None and self.view.me.handed_over and not is_given_up
        if is_handed_over and now < drain.began + AFTER_HAND_OVER_S:
            return
        moved = drain.work.moved if drain.work else 0
        left = self.store.count(drain.tier_index)
        are_copied = is_safe and not self.store.completeness.passed_over
        if is_handed_over or (drain.tier_index == COLD and self.sender.is_on and are_copied):
            moved = moved + left
            left = 0
        if drain.tier_index == COLD:
            sole = self.part_replicator.sole_parts
            moved = moved + len(self.store.parts) - sole
            left = left + sole
        cold = self._drains.get(COLD, drain)  # an unfinished drain of cold reports the losses
        if self._lost_reported is not None and (cold is drain or cold.done):
            left = left + self._lost - self._lost_reported
            self._lost_reported = self._lost
        drain.done = DrainDone((TIERS[drain.tier_index],), moved, left)
        self._close_tier(drain.tier_index, partial(self._report, drain), now)

    def _close_tier(self, tier_index: TierIndex, then: Callable[[float], None], now: float) -> None:
        """Discard a tier's entries and stop using it. ``then`` is called once it is closed."""
        self._closed_with += self.store.count(tier_index)
        self.store.abandon(tier_index)
        self._tier_health.close(tier_index)
        self.store.watch_tiers()
        if tier_index == COLD:
            self._close_store(then, now)
        else:
            then(now)

    def _close_store(self, then: Callable[[float], None], now: float) -> None:
        """Wipe and close the cold store, so that the operator can remove the disk.

        The wipe keeps old entries invisible if the disk comes back. If the close is not carried
        out, the cold process is killed: a process that hangs at the disk releases its files only
        then.
        """

        def closed(outcome: ColdResult, now: float) -> None:
            if isinstance(outcome, Failure) and outcome.kind in _NOT_CARRIED_OUT:
                self.cold_queue.submit(ColdKill, lambda outcome, at: then(at), now)
            else:
                then(now)

        self.cold_queue.submit(partial(ColdOpen, wipe=True), _ignore, now)
        self.cold_queue.submit(ColdClose, closed, now)

    def _report(self, drain: _Drain, now: float) -> None:
        """Send the drain's result to the control worker, which proposes `Drained`."""
        drain.reported_at = now
        assert drain.done is not None
        self.outbox.control(drain.done)

    def _reopen_if_called_off(self, tier_index: TierIndex, now: float) -> None:
        """Put a closed tier back into use, empty, if its drain was cancelled just as it ended."""
        if not self._tier_health.is_called_off(tier_index):
            return
        if tier_index != COLD:
            self._tier_health.reopen(tier_index)
        elif not self._is_opening:
            self._is_opening = True
            self.cold_queue.submit(partial(ColdOpen, wipe=True), self._opened, now)

    def _opened(self, outcome: ColdResult, now: float) -> None:
        """Finish reopening the cold tier, and trip its breaker if the store did not open."""
        self._is_opening = False
        if not self._tier_health.is_called_off(COLD):
            return  # another drain has begun meanwhile
        self._tier_health.reopen(COLD)
        if isinstance(outcome, Failure):
            self._tier_health.trip(COLD, outcome, now)

    def _remove_closed_entries(self, tier_index: TierIndex) -> bool:
        """Remove a batch of a closed tier's entries, and return True if none are left.

        Only hot needs this; removing all its entries at once would stall the shard.
        """
        if tier_index != HOT:
            return True
        policy = self.store.hot.policy
        for _ in range(FORGET_A_TICK):
            if not policy.count:
                return True
            key = policy.keys[policy.victim()]
            self.store.directory.remove(key, slot_of(key))
        return False


def _ignore(outcome: ColdResult, now: float) -> None:
    """Ignore the result of wiping the disk.

    A failed wipe does no harm: the store is then closed without a clean-shutdown marker, so its
    contents are never trusted.
    """


class HotEvacuation:
    """Moves the hot tier's entries to lower tiers, for a drain or a clean stop.

    The most frequently read entries go first, in case time or room runs out.
    """

    def __init__(self, store: EntryStore, tiering: Tiering) -> None:
        self._store = store
        self._tiering = tiering
        # A snapshot: keys that arrive later stay behind.
        self._order: Iterator[bytes] | None = iter(list(store.hot.policy.hottest_first()))
        self.moved = 0

    def step(self, allowance: int, now: float) -> None:
        """Demote about ``allowance`` bytes, or fewer if the lower tiers cannot take more now."""
        while self._order is not None and allowance > 0 and not self._tiering.is_full:
            key = next(self._order, None)
            if key is None:
                self._order = None
            # None if it left hot.
            elif entry := self._store.directory.get(key, slot := slot_of(key)):
                allowance -= entry.cost
                if not self._store.clean(entry.key, slot, now):
                    self.moved += self._tiering.demote(entry, slot, now)
        self._tiering.make_room(now)

    @property
    def is_done(self) -> bool:
        return self._order is None


class WarmEvacuation:
    """Empties the warm tier by writing its compressed blocks from memory to the disk."""

    def __init__(self, store: EntryStore, writer: BlockWriter) -> None:
        self._blocks = store.warm.blocks
        self._tier_health = store.tier_health
        self._writer = writer
        self._written_before = writer.written

    @property
    def moved(self) -> int:
        return self._writer.written - self._written_before

    def step(self, allowance: int, now: float) -> None:
        """Start to write about ``allowance`` bytes of warm's blocks to disk, oldest first."""
        self._blocks.seal()
        self._writer.write(min(self._blocks.size_bytes, allowance), now)

    @property
    def is_done(self) -> bool:
        return not self._blocks.size_bytes or COLD not in self._tier_health.writable


# Moves the entries of a memory tier down for a drain or a clean stop. Each `step` begins to move
# about ``allowance`` bytes, until nothing is left that can be moved (`is_done`).
Evacuation = HotEvacuation | WarmEvacuation
