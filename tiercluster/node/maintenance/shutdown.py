"""Saves a stopping node's entries on its disk, for the next process to reuse (`restart.py`).

A clean stop writes an index of the entries, and a marker that tells it from a crash. Persistent
entries are already in the ledger, a database on that disk. Changes that the ledger has not
received are saved elsewhere, as missed changes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial

from tiercluster.cluster.protocol.messages import SlotHistory
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.cold_messages import (
    ColdClose,
    ColdWritten,
)
from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.failures import Failure
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.messages import StoreClosed
from tiercluster.node.common.tasks import Steps, Task
from tiercluster.node.common.tier_index import COLD, HOT
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.failover.disk_speed import SLOWEST_BYTES_PER_S
from tiercluster.node.store.entries.block_writer import BlockWriter
from tiercluster.node.store.entries.cold_queue import (
    SERVICE_DEADLINE_S,
    SYNC_ALLOWANCE_S,
    ColdQueue,
    ColdResult,
)
from tiercluster.node.store.entries.entry_store import EPOCH_NOT_KEPT, EntryStore
from tiercluster.node.store.entries.sweep import ExpirySweep
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.ledger.suspended import ChangedKeys
from tiercluster.node.store.ledger.writer import LedgerWriter
from tiercluster.tiermap import TierMap

from .drain import Evacuation, HotEvacuation, WarmEvacuation
from .ledger_headers import LedgerHeaders
from .missed_changes import MissedChanges
from .restart import FrozenState, Startup
from .saved_index import (
    Header,
    SlotSnapshot,
    Unreplicated,
    encode_index,
    plain_log,
    read_snapshot,
)

SLOTS_SWEPT_PER_TICK = 128  # slots swept for expired entries per tick
STOP_STEP_BYTES = 4 * 2**20  # per tick


@dataclass(frozen=True)
class _CleanStop:
    """What is written when the disk store is closed. Without a marker, it looks like a crash.

    Attributes:
        marker: The node's incarnation and the generation of its cold tier.
        index: The encoded index of the entries on disk.
    """

    marker: tuple[str, int] | None
    index: bytes


_NO_CLEAN_STOP = _CleanStop(marker=None, index=b"")


@dataclass(kw_only=True, eq=False, repr=False)
class Shutdown(Job):
    """Saves a stopping node's entries: moves them from memory to cold, and closes the store.

    Attributes:
        is_begun: Whether `begin` was called.
        snapshot: The slots that the node stored, and its tier map, when `freeze` froze the store.
        closed: How many entries were saved and lost; None until the store is closed.
    """

    store: EntryStore
    tiering: Tiering
    block_writer: BlockWriter
    cold_queue: ColdQueue
    sweep: ExpirySweep
    process_id: str
    wall: WallClock
    startup: Startup
    ledger_headers: LedgerHeaders
    ledger_writer: LedgerWriter
    outbox: Outbox

    def __post_init__(self) -> None:
        self._task = Task()
        self.is_begun = False
        self._evacuations: list[Evacuation] = []  # each moves one memory tier's entries to disk
        self.closed: StoreClosed | None = None  # the final report

        # Saving is given up if the counts of moved and written entries stand still for `_grace_s`.
        self._grace_s = 0.0
        self._deadline = 0.0
        self._moved_count = 0
        self._written_count = 0

        # What the node had when it stopped accepting changes. `freeze` fills these in.
        self.snapshot = SlotSnapshot(
            map=TierMap(),
            incarnation="",
            slots=frozenset(),
            owned=frozenset(),
            incomplete=frozenset(),
        )
        self._removed_before_freeze = 0  # the number of entries that had left the store
        self._unreplicated: Unreplicated = []  # the changes that replicas may be missing
        self._changes_in_flight: Mapping[int, ChangedKeys] = {}  # the keys of those, by slot
        self._change_logs: list[SlotHistory] = []  # the keys that absent nodes have missed

    @property
    def is_busy(self) -> bool:
        return self.is_begun  # until the process ends

    @property
    def is_over(self) -> bool:
        return self.closed is not None

    def freeze(
        self,
        tier_map: TierMap,
        incarnation: str,
        unreplicated: Unreplicated,
        changes_in_flight: Mapping[int, ChangedKeys],
    ) -> None:
        """Stop all changes to the store, and record which slots this node has, before it stops.

        A later tier map will take the slots away. Without the freeze, their entries would be
        discarded before they are saved.

        Args:
            tier_map: The map under which this node holds the slots.
            incarnation: This node's incarnation in that map.
            unreplicated: The changes that other nodes may be missing, to be resent after the start.
            changes_in_flight: The keys of those changes, by slot.
        """
        store = self.store
        slots = frozenset(
            slot for slot, epoch in enumerate(store.min_epochs) if epoch != EPOCH_NOT_KEPT
        )
        owned_slots = frozenset(slot for slot in slots if store.owned[slot])
        self.snapshot = SlotSnapshot(
            map=tier_map,
            incarnation=incarnation,
            slots=slots,
            owned=owned_slots,
            incomplete=self._incomplete_slots(),
        )

        # Also keep the logs of the keys that changed while other nodes were away.
        change_logs = store.change_log.slots
        logged_slots = sorted(slots.intersection(change_logs))
        self._change_logs = [change_logs[slot].history(slot) for slot in logged_slots]
        self._unreplicated = unreplicated
        self._changes_in_flight = changes_in_flight
        self._removed_before_freeze = store.removed_counts.total()

        store.freeze()

    def _incomplete_slots(self) -> frozenset[int]:
        """Return the slots in which this node may be missing entries."""
        return frozenset(self.store.completeness.slots_that_may_miss_entries())

    def unfreeze(self) -> None:
        """Unfreeze the store, because the cluster resumes while this process is still running.

        `Startup` then resumes from the entries in memory.
        """
        self.store.unfreeze()
        self.startup.in_memory = FrozenState(self.snapshot, self._unreplicated, self._change_logs)

    def begin(self, now: float, grace_s: float) -> None:
        """Start saving; call `freeze` first. Saving ends after ``grace_s`` without progress."""
        if not self.is_begun:
            self.is_begun = True
            self._deadline = now + grace_s
            self._grace_s = grace_s
            self._task.start(self._save_and_close(), now)

    def extend_timeouts(self, seconds: float) -> None:
        """Extend the deadline by a time in which the shard did not run.

        Otherwise a pause of the process would look like a stuck disk, and end the save.
        """
        self._deadline += seconds

    def _has_stalled(self, now: float) -> bool:
        """Return whether saving has made no progress for the grace period.

        If there has been progress since the last call, the grace period starts again.
        """
        moved_count = sum(evacuation.moved for evacuation in self._evacuations)
        written_count = self.block_writer.written + self.ledger_writer.commits

        if moved_count != self._moved_count or written_count != self._written_count:
            self._moved_count = moved_count
            self._written_count = written_count
            self._deadline = now + self._grace_s

        return now >= self._deadline

    def tick(self, now: float) -> None:
        self._task.tick(now)

    def _save_and_close(self) -> Steps[None]:
        """Save what can be saved, close the disk store, and report how many entries were lost."""
        task = self._task
        yield from self._save()

        # Close the store, with its index and the marker of a clean stop if possible.
        self.ledger_writer.stop()
        clean_stop = self._build_marker_and_index(task.now)
        saved_count = self._count_saved_entries(clean_stop)
        removed_since_freeze = self.store.removed_counts.total() - self._removed_before_freeze
        total_count = self.store.entry_count + removed_since_freeze + self.startup.saved_entry_count

        command = partial(ColdClose, marker=clean_stop.marker, index=clean_stop.index)

        # If the disk hangs, the shutdown has already waited for it. That time is subtracted,
        # because `docker stop` kills the process after 10 s.
        last_progress_at = self._deadline - self._grace_s  # Progress renews the deadline.
        already_waited_s = task.now - last_progress_at
        closing_s = max(SERVICE_DEADLINE_S - already_waited_s, SYNC_ALLOWANCE_S)
        timeout_s = closing_s + len(clean_stop.index) / SLOWEST_BYTES_PER_S

        outcome: ColdResult
        (outcome,) = yield [self.cold_queue.call(command, timeout_s)]

        has_marker = clean_stop.marker is not None and not isinstance(outcome, Failure)
        if isinstance(outcome, Failure):
            saved_count = 0
        elif isinstance(outcome, ColdWritten):
            # The oldest blocks may have been evicted to make room for the index.
            saved_count -= self.store.packed.evict_from_log(min(outcome.oldest, self.store.log.end))

        # Changes that never reached the ledger go into the report, to be saved in a separate file.
        missed_changes = self._collect_missed_changes(task.now)
        if missed_changes is None:
            # Pass on any changes that the previous process saved, and this one has not used.
            missed_changes = self.startup.missed_changes
        else:
            missed_changes = missed_changes._replace(has_marker=has_marker)
            if not has_marker:
                # The next start will be like one after a crash: only persistent entries survive.
                saved_count = self._committed_rows

        lost_count = max(0, total_count - saved_count)
        is_intact = has_marker and lost_count == 0
        self.closed = StoreClosed(
            entries=saved_count,
            lost=lost_count,
            complete_version=read_snapshot(clean_stop.index).complete_version if is_intact else 0,
            is_replicated=is_intact and self._is_replicated,
            missed_changes=missed_changes.encode() if missed_changes else b"",
            losses=tuple(self.store.missing.lost.items()),
            has_marker=has_marker,
            has_ledger=self.store.ledger_index.is_used,
        )
        self.outbox.control(self.closed)

    def _save(self) -> Steps[None]:
        """Move the entries in memory to the disk, until all are written or the disk has stopped."""
        task = self._task
        store = self.store

        # Remove the expired entries, so that no time is spent on saving them. A node that is still
        # opening its disk waits for that first, or the entries already there would be lost.
        swept_slots = 0
        while swept_slots < SLOTS:
            yield [task.next_tick]
            if self.startup.is_reading(task.now):
                self._deadline = task.now + self._grace_s  # Reading counts as progress.
                continue
            if self.startup.is_opening and not self._has_stalled(task.now):
                continue

            for _ in range(SLOTS_SWEPT_PER_TICK):
                self.sweep.sweep_slot(task.now)
            swept_slots += SLOTS_SWEPT_PER_TICK
            if not store.is_disk_writable:
                return

        yield from self._move_to_disk()

        # Wait until all writes are on the disk.
        while True:
            yield [task.next_tick]
            if self._has_stalled(task.now) or not store.is_disk_writable:
                return
            if store.count(HOT) > 0 or store.warm.blocks.size_bytes > 0:
                yield from self._move_to_disk()  # A late read has brought an entry back to memory.
                continue

            are_blocks_written = not self.block_writer.is_busy and self.cold_queue.is_empty
            if not (are_blocks_written and self.ledger_writer.is_flushed):
                continue

            # The ledger's last commits may have taken the disk over its limit. The log must then
            # shrink before its index is saved, or the disk would stay too full while stopped.
            budget = store.budget
            is_over_limit = budget.has_parts_or_rows and budget.used_bytes > budget.capacity
            if not is_over_limit or budget.log_bytes <= budget.log_target:
                return

            # Until the space of removed entries is released, live ones could be evicted for it.
            if not store.packed.leaves_to_release:
                self.block_writer.shrink_log_for_other_data(task.now)

    def _move_to_disk(self) -> Steps[None]:
        """Move the entries of both memory tiers to disk, a batch in each tick."""
        self._evacuations = [
            HotEvacuation(self.store, self.tiering),
            WarmEvacuation(self.store, self.block_writer),
        ]
        while True:
            yield [self._task.next_tick]
            now = self._task.now
            for evacuation in self._evacuations:
                evacuation.step(STOP_STEP_BYTES, now)

            is_done = all(evacuation.is_done for evacuation in self._evacuations)
            if is_done or self._has_stalled(now) or not self.store.is_disk_writable:
                return

    def _count_saved_entries(self, clean_stop: _CleanStop) -> int:
        """Return how many entries the next process will find, if closing the store succeeds."""
        if clean_stop.marker is None and not self.startup.has_crashed:
            return 0

        if self.startup.saved_entry_count:
            # The previous process's entries were never loaded, and are still on the disk.
            return self.startup.saved_entry_count
        return self.store.log.count + self._committed_rows

    def _collect_missed_changes(self, now: float) -> MissedChanges | None:
        """Collect the changes of persistent entries that have not reached the ledger on disk.

        They are saved outside the ledger's disk, so that they survive if that disk is failing.

        Returns:
            None if this process has no ledger, or the cluster does not keep missed changes.
        """
        header = self.ledger_headers.make(now)
        if header is None or not header.map.keeps_missed_changes:
            return None

        has_ledger = any(self.ledger_writer.commits_on_disk)
        if not has_ledger or self.startup.is_undecided:
            return None  # There is no ledger, or this process has not taken it into use yet.

        return MissedChanges.of(
            self.store, header.encoded, self.process_id, self.snapshot.owned, now
        )

    @property
    def _is_replicated(self) -> bool:
        """Whether the replicas had confirmed all writes to this node's slots when it stopped."""
        if not self.snapshot.slots:
            return False

        unconfirmed_slots: set[int] = set()
        for change in self._unreplicated:
            unconfirmed_slots.update(op.slot for op in change.ops)
            if change.clear is not None:
                unconfirmed_slots.update(change.clear.slots)

        return unconfirmed_slots.isdisjoint(self.snapshot.owned)

    @property
    def _committed_rows(self) -> int:
        """The number of persistent entries that the ledger has committed to disk."""
        return max(0, self.store.ledger_index.row_count - len(self.store.ledger_index.pending_rows))

    def _build_marker_and_index(self, now: float) -> _CleanStop:
        """Return what to write when closing the disk: a marker of a clean stop, and the index.

        The marker tells the next process that it may trust the index of entries. If that cannot be
        promised, neither is written, and the next process starts as after a crash.
        """
        # If this process has not loaded the disk yet, its index would say that the disk is empty.
        if self.startup.is_opening or self.startup.has_crashed:
            return _NO_CLEAN_STOP

        # If entries have changed in memory but not on the disk, the disk has outdated values.
        if self.ledger_writer.has_stale_rows:
            return _NO_CLEAN_STOP

        # If the disk is still as the previous process left it, keep that marker and index.
        tier_health = self.store.tier_health
        cold_tier = tier_health.tiers[COLD]
        disk = self.startup.found_on_disk  # None once it has been loaded or wiped
        if disk is not None and disk.marker is not None and not cold_tier.is_taken_out:
            return _CleanStop(disk.marker, disk.index)

        if not cold_tier.is_readable:
            return _NO_CLEAN_STOP

        incarnation = self.snapshot.incarnation or self.process_id
        marker = (incarnation, tier_health.generation(COLD))
        return _CleanStop(marker, self._build_index(now))

    def _build_index(self, now: float) -> bytes:
        """Encode the index of the entries on disk, from which the next process can reload them.

        Its header says which slots the node stored, and which of them are missing entries. Blocks
        that are still being written are left out.
        """
        store = self.store
        entries_on_disk = store.log.count + self._committed_rows
        if store.entry_count > entries_on_disk:
            # Some entries have not reached the disk, and they could be in any slot.
            incomplete_slots = self.snapshot.slots
        else:
            incomplete_slots = self._incomplete_slots()

        snapshot = replace(
            self.snapshot,
            incomplete=self.snapshot.incomplete | incomplete_slots,
            entries=entries_on_disk,
        )
        header = Header.of(store, snapshot.encode(), self.wall.stamp(now), self._changes_in_flight)
        header = header._replace(
            commits=self.ledger_writer.commits_on_disk,
            logs=[plain_log(log) for log in self._change_logs if log.slot in snapshot.owned],
        )
        return encode_index(store, header, self._unreplicated)
