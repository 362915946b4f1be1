"""A restart: one process saves its entries on disk, and the next one adopts them.

    Shutdown: sweeping --> moving --all moved, or the grace is over--> flushing --> closing --> over
    Startup:  OPENING --> SAVED, CRASHED or BARE --this process is in a running map--> DECIDED
                 '--it fails--> MISSING --the node has not joined, or a probe is due--> OPENING

`FATES` says what then becomes of the disk: by what it has, and by its `Standing` in that map.

The cold store is closed with a *marker*: an incarnation and a generation, which vouch for the
*index* saved with them. The index locates the entries on disk. It covers the slots that the node
held when its store was *sealed*: just before a map took the slots away, or when the node stopped
serving. After the seal no entry changes, and none is given up.

The map says whether a disk is still valid (`Member.disk_of`). If no map between the seal and the
cluster stop took slots from the node, the disk is valid for all its slots, and replication
continues where it ended. Otherwise the disk is valid only for the slots that the node owned.

After a crash there is no marker, but there may be a ledger. Its *header* is an index without any
blocks, and is adopted in the same way. It is valid only for the slots that the node owned. The last
writes may have reached only that ledger, or only a replica, so one of them must give way: the
ledger if a replica is *whole* (`Member.whole_in`), and otherwise the replicas.

Where a disk is not valid, its rows are *suspended*. Those whose keys have not changed are restored
later, if the slot's owner lacks entries (`replication/peering.py`). That is how the ledgers of
replicas make up for an owner's disk that has not survived the crash.

A stop also saves the ledger's *missed changes* elsewhere (`missed_changes.py`). If the next process
finds no marker of that stop, it starts from them as after a crash, with or without the disk.

A running process that was declared stopped (`AwaitDisks`) also seals its store, and later resumes
in the same way, from memory.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property, partial
from itertools import compress
from math import inf
from typing import assert_never

import cbor2

from tiercluster.cluster.protocol.messages import SlotHistory
from tiercluster.cluster.protocol.routing import SLOTS, holders, holders_and_guests
from tiercluster.node.common.cold_messages import (
    ColdClose,
    ColdDied,
    ColdFailed,
    ColdOpen,
    ColdOpened,
    ColdWritten,
)
from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import ColdAwaited, ColdReady, MissedChangesFound, StoreClosed
from tiercluster.node.common.tier_index import COLD, HOT
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.failover.disk_speed import SLOWEST_BYTES_PER_S
from tiercluster.node.peers.membership.slots import SlotOwnership
from tiercluster.node.peers.replication.peering import Peering
from tiercluster.node.peers.replication.receiver import ReplicationReceiver
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.store.entries.block_writer import BlockWriter
from tiercluster.node.store.entries.cold_queue import (
    SERVICE_DEADLINE_S,
    SYNC_S,
    ColdQueue,
    ColdResult,
)
from tiercluster.node.store.entries.entry_store import NOBODYS, EntryStore
from tiercluster.node.store.entries.sweep import ExpirySweep
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.ledger.batches import FoundLedger
from tiercluster.node.store.ledger.suspended import Baseline, ChangedKeys
from tiercluster.node.store.ledger.writer import LedgerWriter, NewHeader
from tiercluster.node.store.parts.part_table import SavedParts
from tiercluster.tiermap import Loss, Member, Tier, TierMap, process_of

from .drain import Evacuation, HotEvacuation, WarmEvacuation
from .missed_changes import WITH_MISSED_CHANGES, MissedChanges
from .saved_index import (
    Header,
    Holding,
    Unpacked,
    Unreplicated,
    header_in,
    holding_in,
    plain_log,
    restore,
    saved,
    unpacked,
    unreplicated_in,
)

SWEEP_A_TICK = 128  # slots swept for expired entries per tick
STOP_STEP_BYTES = 4 * 2**20  # per tick
PROCESS_START_S = 60.0  # time for the cold process to load its code
OPEN_S = 60.0  # time for a store with a marker to check its files, on top of reading the marker
REOPEN_S = 0.5  # between two attempts to open a store
OPEN_ATTEMPTS = 5  # that may end with an I/O error, or with the death of the cold process
OPEN_REQUEST_ID = 0  # of the first ColdOpen; those of `ColdQueue` begin at 1

# These are retried for all of OPEN_S: space may come back, and the cold process of a killed node
# releases its lock when its last sync returns.
_TRANSIENT = FailureKind.NO_SPACE, FailureKind.TIMEOUT
_NOT_OPEN = Failure(FailureKind.TIMEOUT, "the store has not opened")


class _Phase(Enum):
    """The steps of a `Shutdown`, in order."""

    SERVING = auto()
    SWEEPING = auto()
    MOVING = auto()
    FLUSHING = auto()
    CLOSING = auto()
    OVER = auto()


# These are read in every turn, and globals are faster than members of an enum.
_SERVING = _Phase.SERVING
_OVER = _Phase.OVER


@dataclass(kw_only=True, eq=False, repr=False)
class Shutdown(Job):
    """Saves a stopping node's entries: moves them from memory to cold, and closes the store.

    Attributes:
        holding: The slots that the node stored, and its tier map, when `seal` froze the store.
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
        self._phase = _Phase.SERVING
        self._deadline = self._grace_s = 0.0
        self._swept = 0  # slots that have been swept for expired entries
        self._moved = self._written = 0  # the progress that `_is_late` last saw
        self._left_before = 0  # entries that had left the store before the seal
        self._work: list[Evacuation] = []
        self.holding = Holding(TierMap(), "", frozenset(), frozenset(), frozenset())
        self._unreplicated: Unreplicated = []
        self._unsettled: Mapping[int, ChangedKeys] = {}
        self._logs: list[SlotHistory] = []
        self.closed: StoreClosed | None = None

    @property
    def is_begun(self) -> bool:
        return self._phase is not _SERVING

    is_busy = is_begun  # until the process ends

    @property
    def is_over(self) -> bool:
        return self._phase is _OVER

    def seal(
        self,
        tier_map: TierMap,
        incarnation: str,
        unreplicated: Unreplicated,
        unsettled: Mapping[int, ChangedKeys],
    ) -> None:
        """Freeze the store and record its slots, so that later maps cannot discard the entries.

        Args:
            tier_map: The map under which this node holds the slots.
            incarnation: This node's incarnation in that map.
            unreplicated: The changes that other holders may lack, to be resent after the start.
            unsettled: The keys of such changes, by slot.
        """
        self._unsettled = unsettled
        store = self.store
        slots = frozenset(slot for slot, epoch in enumerate(store.min_epochs) if epoch != NOBODYS)
        owned = frozenset(slot for slot in slots if store.owned[slot])
        lacking = frozenset(filter(store.completeness.may_lack, range(SLOTS)))
        self.holding = Holding(tier_map, incarnation, slots, owned, lacking)
        logs = store.change_log.slots
        self._logs = [logs[slot].history(slot) for slot in sorted(owned.intersection(logs))]
        self._unreplicated = unreplicated
        self._left_before = store.left.total()
        store.seal()

    def unseal(self) -> None:
        """Unfreeze the store, because the cluster resumes while this process is still running.

        `Startup` then resumes from the entries in memory.
        """
        self.store.unseal()
        self.startup.in_memory = self.holding, self._unreplicated

    def begin(self, now: float, grace_s: float) -> None:
        """Start saving; call `seal` first. Saving ends after ``grace_s`` without progress."""
        if self._phase is _Phase.SERVING:
            self._deadline = now + grace_s
            self._grace_s = grace_s
            self._phase = _Phase.SWEEPING

    def held_up(self, seconds: float) -> None:
        """Extend the deadline by a time in which the shard did not run.

        Otherwise a pause of the process would look like a stuck disk, and end the save.
        """
        self._deadline += seconds

    def _is_late(self, now: float) -> bool:
        """Whether saving has made no progress for the grace period. Progress restarts it."""
        written = self.block_writer.written + self.ledger_writer.commits
        moved = (sum(work.moved for work in self._work), written)
        if moved != (self._moved, self._written):
            self._moved, self._written = moved
            self._deadline = now + self._grace_s
        return now >= self._deadline

    def tick(self, now: float) -> None:
        """Do the next step of the shutdown.

        If the cold store is still opening, wait for it first, so that the entries already on its
        disk are not lost.
        """
        match self._phase:
            case _Phase.SERVING | _Phase.CLOSING | _Phase.OVER:
                pass
            case _Phase.SWEEPING if self.startup.is_reading(now):
                self._deadline = now + self._grace_s
            case _Phase.SWEEPING if self.startup.is_opening and not self._is_late(now):
                pass
            case _Phase.SWEEPING:
                self._sweep_some(now)
            case _Phase.MOVING:
                self._move_some(now)
            case _Phase.FLUSHING:
                self._flush(now)

    def _sweep_some(self, now: float) -> None:
        """Remove expired entries from the next slots, so that no time is spent on saving them."""
        for _ in range(SWEEP_A_TICK):
            self.sweep.sweep_slot(now)
        self._swept += SWEEP_A_TICK
        if not self.store.is_disk_writable:
            self._close(now)
        elif self._swept >= SLOTS:
            self._begin_to_move()

    def _begin_to_move(self) -> None:
        """Start to move the entries of both memory tiers to disk, where they survive the exit."""
        self._phase = _Phase.MOVING
        self._work = [
            HotEvacuation(self.store, self.tiering),
            WarmEvacuation(self.store, self.block_writer),
        ]

    def _move_some(self, now: float) -> None:
        """Move the next batch towards the disk, until all have left memory or no more can."""
        for work in self._work:
            work.step(STOP_STEP_BYTES, now)
        is_done = all(work.is_done for work in self._work)
        if is_done or self._is_late(now) or not self.store.is_disk_writable:
            self._phase = _Phase.FLUSHING

    def _flush(self, now: float) -> None:
        """Close the store once all pending writes are on disk, or can no longer be expected."""
        store = self.store
        if self._is_late(now) or not self.store.is_disk_writable:
            self._close(now)
        elif store.count(HOT) or store.warm.blocks.size_bytes:  # a late read promoted one
            self._begin_to_move()
        elif (
            not self.block_writer.is_busy
            and self.cold_queue.is_empty
            and self.ledger_writer.is_flushed
        ):
            self._trim_or_close(now)

    def _trim_or_close(self, now: float) -> None:
        """Shrink the block log if the disk is over its size limit, and otherwise close the store.

        The log of cached blocks shares the disk with the persistent values, whose last commits may
        have exceeded the limit. The log must shrink before its index is saved, or the disk would
        stay too full until the next start.
        """
        packed = self.store.packed
        budget = self.store.budget
        is_over = budget.is_shared and budget.used_bytes > budget.capacity
        if not (is_over and budget.log_bytes > budget.log_target):
            self._close(now)
        elif not packed.unreleased:  # else live entries could go in place of dead ones
            self.block_writer.make_way_for_files(now)

    def _close(self, now: float) -> None:
        """Close the disk store, saving its index and a clean-shutdown marker if possible.

        Afterwards, tell the control worker how many entries were saved and how many were lost.
        """
        self._phase = _Phase.CLOSING
        self.ledger_writer.stop()
        store = self.store
        marker, index = self._to_save(now)
        on_disk = self.startup.entries or store.log.count + self._in_ledger
        entries = on_disk if marker or self.startup.has_crashed else 0
        held = store.held + store.left.total() - self._left_before + self.startup.entries

        def closed(outcome: ColdResult, now: float) -> None:
            saved = 0 if isinstance(outcome, Failure) else entries
            if isinstance(outcome, ColdWritten):
                saved -= store.log.evict(min(outcome.oldest, store.log.end))
            has_marker = marker is not None and not isinstance(outcome, Failure)
            missed_changes = self.startup.missed_changes
            if new := self._missed_changes(now):
                missed_changes = new._replace(has_marker=has_marker)
                saved = saved if has_marker else self._in_ledger
            lost = max(0, held - saved)
            is_whole = has_marker and not lost
            complete_in = holding_in(index).complete_in if is_whole else 0
            is_replicated = is_whole and self._is_replicated
            encoded = missed_changes.encode() if missed_changes else b""
            losses = tuple(store.missing.lost.items())
            self.closed = StoreClosed(
                saved, lost, complete_in, is_replicated, encoded, losses, has_marker
            )
            self._phase = _Phase.OVER
            self.outbox.control(self.closed)

        # A disk that hangs is not awaited twice: `docker stop` kills the process after 10 s.
        stalled_s = now - (self._deadline - self._grace_s)
        deadline_s = max(SYNC_S, SERVICE_DEADLINE_S - stalled_s) + len(index) / SLOWEST_BYTES_PER_S
        self.cold_queue.submit(
            partial(ColdClose, marker=marker, index=index), closed, now, deadline_s
        )

    def _missed_changes(self, now: float) -> MissedChanges | None:
        """Return what the next process needs to resume the ledger, if it is to do so."""
        header = self.ledger_headers.make(now)
        has_ledger = any(self.ledger_writer.commits_on_disk) and not self.startup.is_undecided
        if not (header and has_ledger and header.map.keeps_missed_changes):
            return None
        return MissedChanges.of(
            self.store, header.encoded, self.process_id, self.holding.owned, now
        )

    @property
    def _is_replicated(self) -> bool:
        """Whether the replicas had confirmed all writes to this node's slots when it stopped."""
        slots = {op.slot for _, ops, _ in self._unreplicated for op in ops}
        slots.update(*[clear[1] for _, _, clear in self._unreplicated if clear])
        return bool(self.holding.slots) and slots.isdisjoint(self.holding.owned)

    @property
    def _in_ledger(self) -> int:
        return max(0, self.store.ledger_index.row_count - len(self.store.ledger_index.pending))

    def _to_save(self, now: float) -> tuple[tuple[str, int] | None, bytes]:
        """Return the clean-stop marker and the index to write when the store is closed.

        The index leaves out blocks that are still being written. If any entry has not reached the
        disk, all slots are saved as incomplete.

        Returns:
            The pair, or (None, b"") if cold is unreadable or the ledger is not up to date. The next
            process then starts as after a crash.
        """
        store = self.store
        holding = self.holding
        cold = store.tier_health.tiers[COLD]
        found = self.startup.undecided
        # A store that is still opening would get an empty index, which disowns its ledger.
        is_unopened = self.startup.is_opening or self.startup.has_crashed
        if is_unopened or self.ledger_writer.has_stale_rows:
            return None, b""
        if found is not None and found.marker is not None and not cold.is_barred:
            # Stopped before the disk was adopted, so keep the previous process's index.
            return found.marker, found.index
        if not cold.is_readable:
            return None, b""
        on_disk = store.log.count + self._in_ledger
        lacking = (
            holding.slots
            if store.held > on_disk
            else filter(store.completeness.may_lack, range(SLOTS))
        )
        holding = replace(holding, incomplete=holding.incomplete.union(lacking), entries=on_disk)
        marker = holding.incarnation or self.process_id, store.tier_health.generation(COLD)
        header = Header.of(store, holding.encode(), self.wall.stamp(now), self._unsettled)
        logs = [*map(plain_log, self._logs)]
        header = header._replace(commits=self.ledger_writer.commits_on_disk, logs=logs)
        return marker, saved(store, header, self._unreplicated)


class LedgerHeaders:
    """Builds the metadata that is saved with each commit of the ledger.

    After a crash, this header tells the next process which slots the node owned, and under which
    tier map.
    """

    def __init__(self, store: EntryStore, peering: Peering, wall: WallClock) -> None:
        self._store = store
        self._peering = peering
        self._wall = wall
        self._last: tuple[TierMap, str, bytes] | None = None
        self._holding = b""  # encoded for the first commit under that map

    def use_map(self, tier_map: TierMap, incarnation: str) -> None:
        """Remember this map for the next headers, if this node holds slots in it.

        ``incarnation`` is empty if it holds none.
        """
        if incarnation:
            self._last = tier_map, incarnation, self._store.owned
            self._holding = b""

    def make(self, now: float) -> NewHeader | None:
        """Return the crash-recovery metadata to save with the ledger's next commit.

        The result is None if this node has not stored any slot yet. The header lists all owned
        slots as incomplete, because a crash loses the entries that are not persistent.
        """
        if self._last is None:
            return None
        tier_map, incarnation, is_owned = self._last
        if not self._holding:
            owned = frozenset(compress(range(SLOTS), is_owned))
            self._holding = Holding(tier_map, incarnation, owned, owned, owned).encode()
        unsettled = self._peering.unsettled(only_rows=True)
        header = Header.of(self._store, self._holding, self._wall.stamp(now), unsettled)
        is_provisional = bool(unsettled) and not self._store.is_sealed
        return NewHeader(header.encode(), tier_map, is_provisional)


class DiskState(Enum):
    """What a starting node knows of its disk."""

    OPENING = auto()
    SAVED = auto()  # it has the marker and the index of a clean stop
    # There was no clean stop, but the ledger has a header to recover from.
    CRASHED = auto()
    BARE = auto()  # it has neither
    MISSING = auto()  # it did not open, and nothing has touched it since
    # Its contents have been reused or discarded (see `Fate`), or a probe has emptied it.
    DECIDED = auto()


class Standing(Enum):
    """Whether the entries found on disk at startup are still valid, according to the tier map."""

    CURRENT = auto()  # they have missed no acknowledged write
    OUTDATED = auto()  # some may be stale, but a backfill or a log of changes can tell which
    UNCHECKABLE = auto()  # some may be stale, and nobody can tell which
    UNWANTED = auto()  # the disk is drained, or that of another cluster


class Fate(Enum):
    """What a starting node does with the contents of its disk."""

    # Serve the entries of `_valid_slots`, and hide the others until they are validated.
    ADOPT = auto()
    # Hide all entries until their owners have validated them.
    CHECK = auto()
    KEEP_PARTS = auto()  # only the parts of large values stay, because they cannot be stale
    WIPE = auto()


FATES: Mapping[tuple[DiskState, Standing], Fate] = {
    (DiskState.SAVED, Standing.CURRENT): Fate.ADOPT,
    (DiskState.SAVED, Standing.OUTDATED): Fate.CHECK,
    (DiskState.SAVED, Standing.UNCHECKABLE): Fate.KEEP_PARTS,
    (DiskState.SAVED, Standing.UNWANTED): Fate.WIPE,
    (DiskState.CRASHED, Standing.CURRENT): Fate.ADOPT,
    (DiskState.CRASHED, Standing.OUTDATED): Fate.CHECK,
    (DiskState.CRASHED, Standing.UNCHECKABLE): Fate.KEEP_PARTS,
    (DiskState.CRASHED, Standing.UNWANTED): Fate.WIPE,
    (DiskState.BARE, Standing.UNCHECKABLE): Fate.KEEP_PARTS,
    (DiskState.BARE, Standing.UNWANTED): Fate.WIPE,
}


@dataclass
class _OpenedDisk:
    """What the store found on disk. The header of its index is decoded at the first use."""

    opened: ColdOpened

    @cached_property
    def header(self) -> Header:
        return header_in(self.opened.index)

    @cached_property
    def holding(self) -> Holding:
        return Holding.decode(self.header.holding)


@dataclass(kw_only=True, eq=False, repr=False)
class Startup(Job):
    """Opens the cold store, and decides whether the entries saved there may be served.

    Attributes:
        undecided: What the store found on disk, until `adopt_or_wipe` has decided.
        entries: The number of entries in ``undecided``.
        missed_changes: What the last stop has saved beside Raft's log, until that decision.
        in_memory: The slots and unreplicated changes of this process, if it kept running while the
            cluster was stopped.
    """

    view: MapView
    store: EntryStore
    cold_queue: ColdQueue
    wall: WallClock
    outbox: Outbox
    replica_state: ReplicaState
    sender: ReplicationSender
    receiver: ReplicationReceiver
    peering: Peering
    ledger_writer: LedgerWriter

    def __post_init__(self) -> None:
        self.state = DiskState.DECIDED  # until `begin`
        self._attempts_left = OPEN_ATTEMPTS
        # Until when the cold process may take to load its code, or to read the saved index.
        self._reads_until = 0.0
        self._reopen_at = inf
        # Why the last attempt to open the store failed; cleared when the tier is marked as failed.
        self._failure: Failure | None = None
        # The ledger that was found on the disk, until it is adopted or rejected.
        self._found: FoundLedger | None = None
        self.undecided: ColdOpened | None = None
        self.missed_changes: MissedChanges | None = None
        self._opens_as = self.view.process_id
        self._is_resumed_unopened = False
        self.entries = 0
        # The saved index, if it was decoded ahead of the join.
        self._unpacked: Unpacked | None = None
        self.in_memory: tuple[Holding, Unreplicated] | None = None

    @property
    def is_undecided(self) -> bool:
        """Whether startup has yet to decide between reusing and wiping the disk's contents."""
        return self.state not in (DiskState.MISSING, DiskState.DECIDED)

    @property
    def is_opening(self) -> bool:
        return self.state is DiskState.OPENING

    @property
    def is_awaited(self) -> bool:
        """Whether the disk store is not open yet, and this node may delay joining until it is.

        The cold tier is not marked as failed meanwhile, or the cluster would resume with entries
        that nobody can read. See `control/lifecycle.py`.
        """
        is_closed = self.state in (DiskState.OPENING, DiskState.MISSING)
        return is_closed and not (self.view.incarnation or self.store.is_sealed)

    @property
    def is_late(self) -> bool:
        """Whether the disk store has failed to open, and this node may delay joining to retry."""
        return self._failure is not None and self.is_awaited

    @property
    def has_crashed(self) -> bool:
        return self.state is DiskState.CRASHED

    def use_missed_changes(self, encoded: bytes) -> None:
        self.missed_changes = MissedChanges.decode(encoded)
        self._opens_as += WITH_MISSED_CHANGES
        ledger = self.missed_changes.ledger
        then = holding_in(ledger.header).map
        self.outbox.control(
            MissedChangesFound(then, tuple(ledger.processes), self.missed_changes.has_marker)
        )

    def begin(self) -> None:
        """Ask the cold process to open the store, keeping its contents."""
        self.state = DiskState.OPENING
        self._reopen_at = inf
        self.outbox.cold(ColdOpen(OPEN_REQUEST_ID, wipe=False, process=self._opens_as))

    def tick(self, now: float) -> None:
        """Retry opening the cold store, or fail its tier once the node runs without it."""
        if self.state is DiskState.MISSING and not self.is_awaited:
            failure, self._failure = self._failure, None
            if failure is not None:
                self.store.tier_health.trip(COLD, failure, now)
        elif now >= self._reopen_at:
            self.begin()

    def before_probe(self) -> None:
        """Retry opening a cold store that has never opened, before its tier is probed.

        Otherwise the probe would wipe the disk, including the parts of large values, because this
        process does not know what is stored there.
        """
        if self.state is DiskState.MISSING:
            self.begin()

    def await_process(self, now: float) -> None:
        """Delay joining the cluster while the subprocess that owns the disk is starting.

        On a busy host that takes many seconds, which say nothing about the disk.
        """
        self._reads_until = now + PROCESS_START_S
        self.outbox.control(ColdAwaited(self._reads_until))

    def process_started(self, timeout_s: float, now: float) -> None:
        """Give the disk ``timeout_s`` to respond, now that the cold process is running."""
        if self.is_opening:
            self._reads_until = 0.0
            self.outbox.control(ColdAwaited(now + timeout_s))

    def marker_found(self, size_bytes: int, now: float) -> None:
        """Delay joining the cluster while the disk store reads the index of a clean shutdown.

        The disk evidently works, and joining without it would lose its entries.
        """
        if self.is_reading(now):  # a further attempt
            return
        self._reads_until = now + OPEN_S + size_bytes / SLOWEST_BYTES_PER_S
        self.outbox.control(ColdAwaited(self._reads_until))

    def held_up(self, seconds: float) -> None:
        """Extend the timeout for reading the saved index by the length of a process pause."""
        self._reads_until += seconds

    def is_reading(self, now: float) -> bool:
        """Return whether the cold process is loading its code or the index, and is not overdue.

        A shutdown waits meanwhile, because closing the store without that index would lose the
        entries.
        """
        return self.is_opening and now < self._reads_until

    def process_died(self, died: ColdDied, now: float) -> None:
        """Handle the death of the cold process while it was opening the store.

        Start another process, unless the attempts are used up or the node has joined without its
        disk.
        """
        self._attempts_left -= 1
        if self._attempts_left <= 0 or self.replica_state.incarnation:
            self._give_up(Failure(FailureKind.DEAD, died.reason), now)
            if not self.is_awaited:
                self.cold_queue.receive(died, now)
        else:
            self.begin()

    def _open_failed(self, failure: Failure, now: float) -> None:
        """Retry opening a disk that has saved entries, or give up if time or attempts are over.

        Joining without the disk would invalidate those entries.
        """
        if failure.kind not in _TRANSIENT:
            self._attempts_left -= 1
        if self._attempts_left > 0 and self.is_reading(now + 2 * REOPEN_S):
            self._reopen_at = now + REOPEN_S
        else:
            self._give_up(failure, now)

    def _give_up(self, failure: Failure, now: float) -> None:
        self.state = DiskState.MISSING
        self._reopen_at = now + REOPEN_S
        self._failure = failure
        self.outbox.control(
            ColdReady(keepable=False, incarnation="", generation=0, failure=failure)
        )
        self.tick(now)

    def store_opened(self, answer: ColdOpened | ColdFailed, now: float) -> None:
        """Process the result of opening the disk store, and tell the control worker what it has."""
        if self._is_resumed_unopened:
            if isinstance(answer, ColdOpened):
                self._opened_late(answer, now)
        elif isinstance(answer, ColdFailed):
            self._open_failed(answer.failure, now)
        else:
            self._use_opened(answer, _ledger_in(answer))

    def _opened_late(self, opened: ColdOpened, now: float) -> None:
        """Keep only the ledger of a store that opens after the missed changes were applied."""
        found = _ledger_in(opened)
        if found is None or found.commit not in range(*self.ledger_writer.commits_on_disk):
            self.wipe(now)
        elif opened.size_bytes:
            self._empty_log(now)

    def _use_opened(self, answer: ColdOpened, ledger: FoundLedger | None) -> None:
        if ledger and self.missed_changes:
            ledger = self.missed_changes.amended(ledger)
        if not (ledger and self.missed_changes and self.missed_changes.belong_to(ledger)):
            self.missed_changes = None
        elif (
            answer.marker
            and process_of(answer.marker[0]) not in self.missed_changes.ledger.processes
        ):
            # A later process has run without this disk. Opening it has used up the outdated
            # marker, so a second attempt finds only the ledger.
            self.begin()
            return
        self.state = DiskState.BARE if answer.marker is None else DiskState.SAVED
        self._reopen_at = inf
        self._found = ledger
        ready = ColdReady(answer.marker is not None, *answer.marker or ("", 0), None)
        if answer.marker is None and ledger and ledger.header:
            self.state = DiskState.CRASHED
            header = header_in(ledger.header)
            self.entries = header.rows
            answer = replace(answer, index=ledger.header)
            then = Holding.decode(header.holding).map
            ready = replace(ready, ledger_map=then, processes=tuple(ledger.processes))
        if ledger and answer.index:
            self.ledger_writer.note_found(ledger)
        self.undecided = answer
        if answer.index and answer.marker is not None:
            self.entries = holding_in(answer.index).entries
        # This takes seconds for millions of entries, so the join waits for it. Otherwise:
        # 1. The node joins, and its shard unpacks the index. It pings nobody meanwhile.
        # 2. It is voted out, and joins again without its entries.
        if answer.index and not self.replica_state.incarnation:
            self._unpacked = unpacked(self.store, answer.index, ledger)
        self.outbox.control(ready)

    def found_empty(self, has_ledger: bool) -> bool:
        """Handle a probe's finding that the disk has no blocks, so that its saved index is wrong.

        Args:
            has_ledger: Whether the ledger is still there. If so, only the cached blocks are
                discarded.

        Returns:
            Whether saved entries, or a ledger, were discarded together with the index.
        """
        if self.state is DiskState.MISSING:
            self.state = DiskState.DECIDED
            self._reopen_at = inf
        if has_ledger:
            self.undecided = self.undecided and replace(self.undecided, oldest=0, size_bytes=0)
            return False
        # That index must be neither adopted nor saved again:
        # 1. The cluster is stopped. A drain empties our disk, and an operator restores it.
        # 2. It resumes. We offer the versions in the index, so the owners do not send them.
        # 3. The backfill ends, and we own keys whose values are nowhere.
        if not (self.entries or self._found):
            return False
        self.undecided = ColdOpened(OPEN_REQUEST_ID, None, b"", 0, 0)
        self.state = DiskState.BARE
        self.entries = 0
        self._unpacked = None
        self._reject_ledger()
        return True

    def adopt_or_wipe(self, ownership: SlotOwnership, now: float) -> None:
        """Decide whether to serve the entries on disk, hide them until validated, or wipe them.

        The decision waits until the store is open and this incarnation is in a map that is not
        stopped. Call this before the shard takes over the slots of that map.
        """
        me = self.view.me
        kept, self.in_memory = self.in_memory, None
        if kept and me and me.disk_of:
            holding, unreplicated = kept
            if me.disk_of == holding.incarnation and self._is_seal_valid(holding):
                self._resume_replication(holding, unreplicated, self.store.min_epochs)
        if me is None:
            return
        # Two empty incarnations are no match. A process that has not joined has none, and neither
        # has a restored member in one of the old maps that a starting node applies.
        if not me.incarnation or me.incarnation != ownership.incarnation:
            return
        if self.view.map.is_stopped or self.store.is_sealed:
            return
        if me.disk_of and me.has_crashed and self.state in (DiskState.OPENING, DiskState.MISSING):
            self._resume_unopened(now)
        if self.undecided is None:
            return
        disk = _OpenedDisk(self.undecided)
        standing = self._standing(me, disk)
        if self.entries and self.view.map.copies == 1 and not me.is_placed:
            self._count_uncopied(disk.holding, standing)
        match FATES[self.state, standing]:
            case Fate.ADOPT:
                self._resume(disk, now)
            case Fate.CHECK:
                self._check(disk, now)
            case Fate.KEEP_PARTS:
                self._keep_parts(now)
            case Fate.WIPE:
                self.wipe(now)
            case fate:
                assert_never(fate)
        self.state = DiskState.DECIDED
        self.undecided = self.missed_changes = None
        self.entries = 0

    def _count_uncopied(self, holding: Holding, standing: Standing) -> None:
        """Report the slots that a failed disk leaves to members which could never read its rows."""
        kept = self._valid_slots(holding) if standing is Standing.CURRENT else frozenset()
        if standing is not Standing.UNWANTED and (slots := holding.owned - kept):
            self.store.missing.lost[Loss.UNACCOUNTED] += len(slots)

    def _resume_unopened(self, now: float) -> None:
        """Go on as if the disk had opened, and failed. Its probe checks that it has that ledger."""
        if self.missed_changes:
            self._is_resumed_unopened = True
            self.store.tier_health.trip(COLD, self._failure or _NOT_OPEN, now)
            self._use_opened(
                ColdOpened(OPEN_REQUEST_ID, None, b"", 0, 0), self.missed_changes.ledger
            )

    def _standing(self, me: Member, disk: _OpenedDisk) -> Standing:
        if me.disk_of and self.state is not DiskState.BARE and self._is_disk_of(me, disk):
            holding = disk.holding
            has_slots = self._still_owned(holding) or self._valid_slots(holding)
            if has_slots and self._is_seal_valid(holding):
                return Standing.CURRENT
        is_foreign = disk.opened.index and disk.holding.map.founded != self.view.map.founded
        if is_foreign or self.store.tier_health.is_drained(COLD):
            return Standing.UNWANTED
        # A key in hot must not also be in the packed index. If the disk opened late, the store may
        # hold keys already, so the index cannot be restored.
        is_restorable = self.store.tier_health.tiers[COLD].is_usable and not self.store.held
        if is_restorable and self._may_be_checked(disk):
            return Standing.OUTDATED
        return Standing.UNCHECKABLE

    def _is_disk_of(self, me: Member, disk: _OpenedDisk) -> bool:
        """Return whether the opened disk is the one that the tier map records as still current."""
        if not (self.has_crashed and self._found):
            return disk.opened.marker == (me.disk_of, me.tier(Tier.COLD).generation)
        is_void = self.view.map.voids_ledger(me.id, disk.holding.map)
        return me.has_crashed and process_of(me.disk_of) in self._found.processes and not is_void

    def _check(self, disk: _OpenedDisk, now: float) -> None:
        """Load the entries on disk, but hide them until their owners confirm that they are current.

        Confirmed entries need not be transferred again.
        """
        if self._restore(disk.opened, range(SLOTS), now):
            self._doubt(disk, range(SLOTS))
        else:
            self._keep_parts(now)

    def _doubt(self, disk: _OpenedDisk, slots: Sequence[int]) -> None:
        """Hide the entries of these slots until they are validated.

        Persistent values are also set aside for restoring, if it is known until when they were
        current. Another node's log of the keys that changed since then will show which are still
        good.
        """
        store = self.store
        header = disk.header
        holding = disk.holding
        void_until = self.view.members[self.view.node].ledger_void_until
        if not self.has_crashed or holding.map.version > void_until:
            for slot, (baseline, changed) in header.suspended.items():
                store.suspend({slot: Baseline(*baseline)}, {slot: ChangedKeys.of(changed)})
            store.suspend(self._baselines(holding, slots), header.unsettled_changes)
        store.doubt(slots)

    def _baselines(self, holding: Holding, slots: Sequence[int]) -> dict[int, Baseline]:
        """Return, by slot, the tier map version and commit up to which this disk is current.

        Slots that the previous process did not store are left out.
        """
        node = self.view.node
        # `emptied_in` does not always show that this node was DOWN:
        # 1. We are voted out before our next commit. The owner deletes x.
        # 2. All crash, and no other disk survives. We serve at once, so `emptied_in` stays.
        # 3. The new log begins at the stop, so we would restore x.
        is_current = self._has_held_on(holding) and node in self.view.previous.stop.served
        last_map = self.view.previous if is_current else holding.map
        baseline = Baseline(last_map.version, self.store.ledger_index.durable)
        if not self.has_crashed:
            return {slot: baseline for slot in slots if slot in holding.slots}
        table = holders_and_guests(holding.map)
        return {slot: baseline for slot in slots if node in table[slot]}

    def _may_be_checked(self, disk: _OpenedDisk) -> bool:
        """Return whether other nodes can tell which entries on this disk are still current.

        The disk must be from an earlier map of the same history. A cluster that was founded anew,
        reconfigured by force or restored from a backup may reuse a version for another value.
        """
        is_backfilling = self.view.me is not None and self.view.me.is_backfilling
        if not (disk.opened.index and (is_backfilling or self._found)):
            return False
        then = disk.holding.map
        now = self.view.map
        is_same_history = (then.founded, then.recovery) == (now.founded, now.recovery)
        return is_same_history and then.version < now.version

    def _resume(self, disk: _OpenedDisk, now: float) -> None:
        """Load the entries of a disk that is still current, and resume their replication.

        Entries outside `_valid_slots` stay hidden until they are validated.
        """
        holding = disk.holding
        store = self.store
        slots = self._valid_slots(holding)
        lacks_ledger = disk.header.ledger_commits and not self._is_ledger_current(disk.header)
        left_before = store.left.total()
        self.adopt(disk.opened, range(SLOTS), now)
        if lacks_ledger or store.left.total() > left_before:
            holding = replace(holding, incomplete=holding.slots)
        self._doubt(disk, [slot for slot in range(SLOTS) if slot not in slots])
        header = disk.header
        owned = self._still_owned(holding)
        is_same_history = holding.map.recovery == self.view.map.recovery
        logs = [log for log in header.histories if is_same_history and log.slot in owned]
        self.peering.inherit(holding.map.version, header.unsettled_changes, logs)
        # The rows that give way to a replica must be hidden on the disk, too:
        # 1. x = 2 reaches the replica but not our ledger, which has x = 1. We crash, and resume.
        # 2. A client reads x = 2, which we fetch from the replica.
        # 3. All crash before our next commit. The ledger is still valid, and has x = 1.
        if owned - slots:
            store.ledger_index.hold_all_keys()
        store.resume_checks(holding.incomplete)
        self._resume_replication(
            holding, unreplicated_in(disk.opened.index, self.wall, now), [0] * SLOTS
        )
        if lacks_ledger:
            store.completeness.note_unknown(slots)

    def _is_seal_valid(self, holding: Holding) -> bool:
        """Return whether the cluster has not reset this node to empty since it saved these slots.

        The tier map records the last such reset, so one that this process never saw counts too.
        """
        return self.view.me is not None and self.view.me.emptied_in <= holding.map.version

    def _is_unbroken(self, holding: Holding) -> bool:
        """Return whether the saved slots have missed no acknowledged write.

        That is so if this node stored them until the whole cluster stopped, and has not crashed.
        """
        return self._has_held_on(holding) and not self.has_crashed

    def _has_held_on(self, holding: Holding) -> bool:
        """Return whether this node held the saved slots right up to the last cluster stop."""
        stopped = self.view.previous
        then = holding.map
        is_last = stopped.stop.since == then.version + 1
        has_held = is_last or stopped.leaves_slots_with(self.view.node, then)
        is_next = stopped.is_stopped and self.view.map.follows(stopped)
        return has_held and is_next and self._is_seal_valid(holding)

    def _still_owned(self, holding: Holding) -> frozenset[int]:
        """Return the slots that this node owned when it saved its store, and still owns."""
        table = holders(self.view.map)
        return frozenset(slot for slot in holding.owned if table[slot][:1] == (self.view.node,))

    def _valid_slots(self, holding: Holding) -> frozenset[int]:
        """Return the slots whose saved entries may be served without validation."""
        tier_map = self.view.map
        node = self.view.node
        were = holders_and_guests(holding.map)
        are = holders_and_guests(tier_map)
        whole = {m.id for m in tier_map.members if m.whole_in}
        owned = self._still_owned(holding)
        if self.has_crashed:
            # A whole replica that the header does not name was backfilled after the last commit. It
            # lacks nothing that the ledger has, so both may stay.
            alone = {s for s in owned if not whole.intersection(were[s], are[s])}
            return owned & (alone | self._settled_slots())
        # Two replicas may differ by their owner's last writes, so only the first stands in for it.
        valid = owned.union(s for s in holding.slots if _first_in(were[s], whole) == node)
        if not self._is_unbroken(holding):
            return valid
        # An owner that has crashed does not know which of its writes its replicas lack, unless it
        # had reported that they lack none.
        crashed = {m.id for m in tier_map.members if m.disk_of and m.has_crashed}
        unsure = crashed.difference(self.view.previous.stop.replicated)
        return valid.union(s for s in holding.slots if unsure.isdisjoint(were[s][:1]))

    def _settled_slots(self) -> set[int]:
        """Return the slots in which the missed changes show that the ledger and the replicas agree.

        There the ledger must not give way: a replica that was filled during the outage lacks rows.
        """
        last = process_of(self.view.members[self.view.node].disk_of)
        if self.missed_changes is None or last not in self.missed_changes.ledger.processes:
            return set()
        return set(range(SLOTS)).difference(header_in(self.missed_changes.ledger.header).unsettled)

    def _held_until(self, holding: Holding) -> int:
        """Return the last map version under which this node certainly held the saved slots.

        `ReplicaState` compares it with the current version to tell whether the node may have missed
        writes.
        """
        before = self.view.version - 1
        if self._is_unbroken(holding):
            return before
        return min(before, self.view.me.whole_in if self.view.me else 0)

    def _resume_replication(
        self, holding: Holding, unreplicated: Unreplicated, min_epochs: Sequence[int]
    ) -> None:
        """Resume replication of the saved slots, as if there had been no restart.

        The saved tier map is updated with the new incarnations (membership ids) of the members that
        are back with their disks. Otherwise their restarts would suggest missed writes, and the
        saved entries would be hidden.
        """
        store = self.store
        state = self.replica_state
        new = self.view.map
        names = {m.disk_of: m.incarnation for m in new.members if m.disk_of}
        names[holding.incarnation] = self.view.incarnation  # starts in between may have crashed
        members = tuple(
            replace(m, incarnation=names.get(m.incarnation, m.incarnation))
            for m in holding.map.members
        )
        version = self._held_until(holding)
        saved = {slot: min_epochs[slot] for slot in self._valid_slots(holding)}
        store.completeness.note_known(saved.keys() - (holding.incomplete - holding.owned))
        state.resume(
            replace(holding.map, members=members, version=version), saved, holding.incomplete
        )
        self.peering.suspend()
        store.set_min_epochs(state.min_epochs, state.epoch)
        if not store.is_disk_readable:
            store.completeness.lose(store.kept, COLD)
        self.receiver.use_min_epochs()
        # A change that only some holders have must be sent again:
        # 1. A applies x = 2, and the cluster stops before its replica B has that.
        # 2. After the start a client reads x = 2 from A's disk.
        # 3. A dies, and B answers with x = 1 from its own.
        renamed = [
            change._replace(source=names.get(change.source, change.source))
            for change in unreplicated
        ]
        self.sender.inherit(state.incarnation, renamed)
        # But not in a slot whose owner may have gone on without us: it would undo later writes.
        self.sender.uncommitted.pop(set(range(SLOTS)) - saved.keys())

    def adopt(self, opened: ColdOpened, slots: Container[int], now: float) -> None:
        """Make the saved entries of these slots readable, or give them up if none can be restored.

        Call this before anything is stored.
        """
        if self._restore(opened, slots, now):
            self._close_if_drained(now)
        else:
            self._keep_parts(now)

    def _restore(self, opened: ColdOpened, slots: Container[int], now: float) -> bool:
        """Load the saved index for these slots into the store; False if nothing was restored."""
        found = self._unpacked or unpacked(self.store, opened.index, self._found)
        self._unpacked = None
        shift_s = self.wall.shift_s(found.header.stamp, now)
        has_ledger = self._is_ledger_current(found.header)
        if not restore(self.store, found, slots, shift_s, has_ledger):
            return False
        if has_ledger:
            self._take_ledger(found.header.rows, found.header.ledger_shift_s + shift_s)
        self._reject_ledger()
        log = self.store.log
        budget = self.store.budget
        if log.oldest < opened.oldest <= log.end:  # blocks evicted to make room for the marker
            log.evict(opened.oldest)
            budget.note_log(opened.size_bytes)
        elif budget.log_bytes and not opened.size_bytes:  # see `found_empty`
            self.store.abandon_log()
        return True

    def _is_ledger_current(self, header: Header) -> bool:
        """Return whether the ledger on disk is at the commit that the index expects."""
        found = self._found
        return found is not None and (self.has_crashed or found.commit in header.ledger_commits)

    def _take_ledger(self, count: int, shift_s: float) -> None:
        found, self._found = self._found, None
        assert found is not None
        claim = holding_in(found.header).map if found.header else None
        self.ledger_writer.adopt(found, claim, count, shift_s)
        if self.missed_changes and self.has_crashed:
            self.missed_changes.apply(self.store)
        elif (
            self.missed_changes
        ):  # the disk has missed nothing, and can load its index without a pause
            self.missed_changes._replace(slots=(), expiries={}).apply(self.store)

    def _reject_ledger(self) -> None:
        """Discard the ledger that was found on disk, unless it has been taken into use.

        The tier map must declare that store invalid before any key changes, in case deleting it
        fails.
        """
        if self._found is not None:
            self._take_ledger(0, 0.0)
            self.store.abandon_ledger()

    def _keep_parts(self, now: float) -> None:
        """Discard the entries on disk, but keep the parts of large values.

        Parts are immutable, so they cannot be stale. If the ledger lists none, the whole disk is
        wiped.
        """
        parts = SavedParts(self._found.parts if self._found else None)
        if not parts.held:
            self.wipe(now)
            return
        self._forget_disk()
        self.store.parts.restore(parts)
        self.store.budget.restored()
        self._empty_log(now)

    def _empty_log(self, now: float) -> None:
        # The marker is gone by now, so this empties the log. The ledger keeps the files, also
        # through another crash, until a new ledger takes its place.
        reopen = partial(ColdOpen, wipe=False, process=self._opens_as)
        self.cold_queue.submit(reopen, self._wiped, now)

    def wipe(self, now: float) -> None:
        """Discard everything on the disk, and reopen the cold store empty."""
        self._forget_disk()
        self.cold_queue.submit(partial(ColdOpen, wipe=True), self._wiped, now)

    def _forget_disk(self) -> None:
        self._unpacked = None
        if self.store.count(COLD) or self.store.parts:
            self.store.abandon(COLD)
        self._reject_ledger()

    def _wiped(self, outcome: ColdResult, now: float) -> None:
        """Handle the result of reopening. An error counts as a failed write of the cold tier."""
        if isinstance(outcome, Failure):
            self.store.tier_health.failed(COLD, outcome, now, is_write=True)
        self._close_if_drained(now)

    def _close_if_drained(self, now: float) -> None:
        """Close the cold tier if it was drained before this start, so its disk can be removed."""
        if self.store.tier_health.is_drained(COLD):
            self.store.tier_health.close(COLD)
            self.cold_queue.close_store(now)


def _ledger_in(opened: ColdOpened) -> FoundLedger | None:
    return FoundLedger(*cbor2.loads(opened.ledger)) if opened.ledger else None


def _first_in(nodes: Sequence[str], among: Container[str]) -> str:
    return next((node for node in nodes if node in among), "")
