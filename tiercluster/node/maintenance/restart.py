"""Decides which entries a starting node reuses, of those that a stop or a crash left on its disk.

A clean stop leaves a marker and an index of all entries. A crash leaves only the ledger, the
database whose rows are the persistent entries. Either way, a *snapshot* says which slots the
previous process stored, and under which tier map.

    OPENING --> SAVED, CRASHED or NO_INDEX --this process is in a running map--> DECIDED
       '--it fails--> MISSING --the node has not joined, or a probe is due--> OPENING

`DISK_ACTIONS` says what then becomes of the disk: by what it has, and by its `Validity` in that
map.

The index of a clean stop (`shutdown.py`) covers the slots that the node held when its store was
frozen: just before a map took the slots away, or when the node stopped serving.

The map says whether a disk is still valid (`Member.saved_incarnation`). If no map between the
freeze and the cluster stop took slots from the node, the disk is valid for all its slots, and
replication continues where it ended. Otherwise it is valid only for the slots that the node owned.

After a crash there is no marker, but there may be a ledger. Its header is an index without any
blocks, and is adopted in the same way. It is valid only for the slots that the node owned. The last
writes may have reached only that ledger, or only a replica, so one of them must give way: the
ledger if a replica has kept all its entries (`Member.intact_version`), and otherwise the replicas.

Where a disk is not valid, the rows of its ledger are suspended. Those whose keys have not changed
are restored later, if the slot's owner is missing entries (`replication/peering.py`). That is how
the ledgers of replicas make up for an owner's disk that has not survived the crash.

A stop also saves the ledger's missed changes elsewhere (`missed_changes.py`). If the next process
finds no marker of that stop, it starts from them as after a crash, with or without the disk.

A running process that was declared stopped (`AwaitDisks`) also freezes its store, and later resumes
in the same way, from memory.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property, partial
from math import inf
from typing import NamedTuple, assert_never

import cbor2

from tiercluster.cluster.protocol.messages import SlotHistory
from tiercluster.cluster.protocol.routing import SLOTS, holders, holders_and_guests
from tiercluster.node.common.cold_messages import (
    ColdClose,
    ColdDied,
    ColdFailed,
    ColdOpen,
    ColdOpened,
)
from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import ColdAwaited, ColdReady, MissedChangesFound
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.failover.disk_speed import SLOWEST_BYTES_PER_S
from tiercluster.node.peers.membership.slots import SlotOwnership
from tiercluster.node.peers.replication.peering import Peering
from tiercluster.node.peers.replication.receiver import ReplicationReceiver
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.store.entries.cold_queue import (
    ColdQueue,
    ColdResult,
)
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.ledger.batches import FoundLedger
from tiercluster.node.store.ledger.suspended import Baseline, ChangedKeys
from tiercluster.node.store.ledger.writer import LedgerWriter
from tiercluster.node.store.parts.part_table import SavedParts
from tiercluster.operations.ranking import LAST, Rank
from tiercluster.tiermap import Loss, Member, Tier, process_of

from .missed_changes import WITH_MISSED_CHANGES, MissedChanges
from .saved_index import (
    DecodedIndex,
    Header,
    SlotSnapshot,
    Unreplicated,
    decode_index,
    read_header,
    read_snapshot,
    read_unreplicated,
    restore,
)

PROCESS_START_S = 60.0  # time for the cold process to load its code
OPEN_S = 60.0  # time for a store with a marker to check its files, on top of reading the marker
REOPEN_S = 0.5  # between two attempts to open a store
OPEN_ATTEMPTS = 5  # that may end with an I/O error, or with the death of the cold process
OPEN_REQUEST_ID = 0  # of the first ColdOpen; those of `ColdQueue` begin at 1

# These are retried for all of OPEN_S: space may come back, and the cold process of a killed node
# releases its lock when its last sync returns.
_TRANSIENT_FAILURES = FailureKind.NO_SPACE, FailureKind.TIMEOUT
_NOT_OPEN = Failure(FailureKind.TIMEOUT, "the store has not opened")
_FOREIGN_VALUES = Failure(FailureKind.GONE, "the values on the disk do not belong to this tier map")
_EMPTY_DISK = ColdOpened(OPEN_REQUEST_ID, marker=None, index=b"", oldest=0, size_bytes=0)
_NOTHING_TO_KEEP = ColdReady(keepable=False, incarnation="", generation=0, failure=None)


class FrozenState(NamedTuple):
    """The slots, unreplicated changes and change logs of a running process when its store froze."""

    snapshot: SlotSnapshot
    unreplicated: Unreplicated
    change_logs: Sequence[SlotHistory]


class DiskState(Enum):
    """What a starting node knows of its disk."""

    OPENING = auto()
    SAVED = auto()  # it has the marker and the index of a clean stop
    # There was no clean stop, but the ledger has a header to recover from.
    CRASHED = auto()
    NO_INDEX = auto()  # it has neither
    MISSING = auto()  # it did not open, and nothing has touched it since
    # Its contents have been reused or discarded (see `DiskAction`), or a probe has emptied it.
    DECIDED = auto()


class Validity(Enum):
    """Whether the entries found on disk at startup are still valid, according to the tier map."""

    CURRENT = auto()  # they have missed no acknowledged write
    OUTDATED = auto()  # some may be stale, but a backfill or a log of changes can tell which
    UNCHECKABLE = auto()  # some may be stale, and nobody can tell which
    UNWANTED = auto()  # the disk is drained, or is another cluster's and has no values
    FOREIGN = auto()  # they are another cluster's, or newer than the map, so it cannot judge them


class DiskAction(Enum):
    """What a starting node does with the contents of its disk."""

    # Serve the entries of `_valid_slots`, and hide the others until they are validated.
    ADOPT = auto()
    # Hide all entries until their owners have validated them.
    CHECK = auto()
    KEEP_PARTS = auto()  # only the parts of large values stay, because they cannot be stale
    WIPE = auto()
    LEAVE = auto()  # close the disk unchanged; the control worker ends the node (`identity.py`)


DISK_ACTIONS: Mapping[tuple[DiskState, Validity], DiskAction] = {
    (DiskState.SAVED, Validity.CURRENT): DiskAction.ADOPT,
    (DiskState.SAVED, Validity.OUTDATED): DiskAction.CHECK,
    (DiskState.SAVED, Validity.UNCHECKABLE): DiskAction.KEEP_PARTS,
    (DiskState.SAVED, Validity.UNWANTED): DiskAction.WIPE,
    (DiskState.SAVED, Validity.FOREIGN): DiskAction.LEAVE,
    (DiskState.CRASHED, Validity.CURRENT): DiskAction.ADOPT,
    (DiskState.CRASHED, Validity.OUTDATED): DiskAction.CHECK,
    (DiskState.CRASHED, Validity.UNCHECKABLE): DiskAction.KEEP_PARTS,
    (DiskState.CRASHED, Validity.UNWANTED): DiskAction.WIPE,
    (DiskState.CRASHED, Validity.FOREIGN): DiskAction.LEAVE,
    (DiskState.NO_INDEX, Validity.UNCHECKABLE): DiskAction.KEEP_PARTS,
    (DiskState.NO_INDEX, Validity.UNWANTED): DiskAction.WIPE,
}


@dataclass
class _OpenedDisk:
    """What the store found on disk. The header of its index is decoded at the first use."""

    opened: ColdOpened

    @cached_property
    def header(self) -> Header:
        return read_header(self.opened.index)

    @cached_property
    def snapshot(self) -> SlotSnapshot:
        return SlotSnapshot.decode(self.header.snapshot)


@dataclass(kw_only=True, eq=False, repr=False)
class Startup(Job):
    """Opens the cold store, and decides whether the entries saved there may be served.

    Attributes:
        found_on_disk: What the store found on disk, until `adopt_or_wipe` has decided.
        saved_entry_count: The number of entries in ``found_on_disk``.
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
        self.state = DiskState.DECIDED  # until `begin` starts to open the disk

        # A separate process opens the disk. It gets several attempts, each with a deadline.
        self._attempts_left = OPEN_ATTEMPTS
        self._opening_deadline = 0.0
        self._reopen_at = inf
        self._open_failure: Failure | None = None  # why the last attempt failed, until reported
        self._ledger_process_id = self.view.process_id  # recorded in the ledger when it is opened

        # What the previous process has left. It is kept here until the node has joined the cluster,
        # and can decide whether to use it.
        self.found_on_disk: ColdOpened | None = None
        self._found_ledger: FoundLedger | None = None  # the database of persistent entries
        self._decoded_index: DecodedIndex | None = None
        self.saved_entry_count = 0

        # The last stop has also saved the ledger's index elsewhere, with any changes that the disk
        # has missed. With those, the node can resume even if the disk does not open.
        self.missed_changes: MissedChanges | None = None
        self._has_resumed_without_disk = False

        # Set instead if this process has kept running through a stop of the cluster.
        self.in_memory: FrozenState | None = None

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
        that nobody can read. See `control/joining.py`.
        """
        is_disk_closed = self.state in (DiskState.OPENING, DiskState.MISSING)
        has_joined = bool(self.view.incarnation)
        return is_disk_closed and not has_joined and not self.store.is_frozen_for_shutdown

    @property
    def is_late(self) -> bool:
        """Whether the disk store has failed to open, and this node may delay joining to retry."""
        return self._open_failure is not None and self.is_awaited

    @property
    def has_crashed(self) -> bool:
        return self.state is DiskState.CRASHED

    def use_missed_changes(self, encoded: bytes) -> None:
        """Load the uncommitted ledger changes of the last stop, and tell the control worker."""
        self.missed_changes = MissedChanges.decode(encoded)
        self._ledger_process_id += WITH_MISSED_CHANGES

        ledger = self.missed_changes.ledger
        saved_map = read_snapshot(ledger.header).map
        self.outbox.control(
            MissedChangesFound(saved_map, tuple(ledger.processes), self.missed_changes.has_marker)
        )

    def begin(self) -> None:
        """Ask the cold process to open the store, keeping its contents."""
        self.state = DiskState.OPENING
        self._reopen_at = inf
        self.outbox.cold(ColdOpen(OPEN_REQUEST_ID, wipe=False, process=self._ledger_process_id))

    def tick(self, now: float) -> None:
        """Retry opening the disk, or mark its tier as failed once the node runs without it."""
        runs_without_disk = self.state is DiskState.MISSING and not self.is_awaited
        if runs_without_disk:
            failure = self._open_failure
            self._open_failure = None  # Each failure is reported only once.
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
        self._opening_deadline = now + PROCESS_START_S
        self.outbox.control(ColdAwaited(self._opening_deadline))

    def process_started(self, timeout_s: float, now: float) -> None:
        """Give the disk ``timeout_s`` to respond, now that the cold process is running."""
        if self.is_opening:
            self._opening_deadline = 0.0
            self.outbox.control(ColdAwaited(now + timeout_s))

    def marker_found(self, size_bytes: int, now: float) -> None:
        """Delay joining the cluster while the disk store reads the index of a clean shutdown.

        The disk evidently works, and joining without it would lose its entries.
        """
        if self.is_reading(now):
            return  # An earlier attempt to open the store has already set the deadline.

        self._opening_deadline = now + OPEN_S + size_bytes / SLOWEST_BYTES_PER_S
        self.outbox.control(ColdAwaited(self._opening_deadline))

    def extend_timeouts(self, seconds: float) -> None:
        """Extend the timeout for reading the saved index by the length of a process pause."""
        self._opening_deadline += seconds

    def is_reading(self, now: float) -> bool:
        """Return whether the cold process is loading its code or the index, and is not overdue.

        A shutdown waits meanwhile, because closing the store without that index would lose the
        entries.
        """
        return self.is_opening and now < self._opening_deadline

    def process_died(self, died: ColdDied, now: float) -> None:
        """Handle the death of the cold process while it was opening the store.

        Start another process, unless the attempts are used up or the node has joined without its
        disk.
        """
        self._attempts_left -= 1
        has_joined = bool(self.replica_state.incarnation)
        if self._attempts_left > 0 and not has_joined:
            self.begin()
            return

        self._give_up(Failure(FailureKind.DEAD, died.reason), now)
        if not self.is_awaited:
            self.cold_queue.receive(died, now)

    def _give_up(self, failure: Failure, now: float) -> None:
        """Treat the disk as missing, and tell the control worker that it has failed to open."""
        self.state = DiskState.MISSING
        self._reopen_at = now + REOPEN_S
        self._open_failure = failure
        self.outbox.control(
            ColdReady(keepable=False, incarnation="", generation=0, failure=failure)
        )
        self.tick(now)

    def store_opened(self, answer: ColdOpened | ColdFailed, now: float) -> None:
        """Process the result of opening the disk store, and tell the control worker what it has."""
        if self._has_resumed_without_disk:
            # The cold tier is already marked as failed, so another failure changes nothing.
            if isinstance(answer, ColdOpened):
                # Keep only the ledger, and only if it is at a commit that this process expects.
                ledger = _decode_ledger(answer)
                expected_commits = range(*self.ledger_writer.commits_on_disk)
                if ledger is None or ledger.commit not in expected_commits:
                    self.wipe(now)
                elif answer.size_bytes > 0:
                    self._empty_log(now)
        elif isinstance(answer, ColdFailed):
            # Retrying is worthwhile, because joining without the disk would invalidate its entries.
            if answer.failure.kind not in _TRANSIENT_FAILURES:
                self._attempts_left -= 1

            has_time_to_retry = self.is_reading(now + 2 * REOPEN_S)
            if self._attempts_left > 0 and has_time_to_retry:
                self._reopen_at = now + REOPEN_S
            else:
                self._give_up(answer.failure, now)
        else:
            self._use_opened_disk(answer, _decode_ledger(answer))

    def _use_opened_disk(self, opened: ColdOpened, ledger: FoundLedger | None) -> None:
        """Remember what the previous process has left on the disk, and tell the control worker.

        A clean stop leaves a marker and an index of all entries. A crash leaves only the ledger,
        which ``ledger`` describes. Whether to reuse them is decided after this node has joined.
        """
        # A stopping node saves its uncommitted changes in a separate file, in case its disk is
        # failing. They are valid only for the ledger that the node had then, at the same commit.
        if ledger is None:
            self.missed_changes = None
        elif self.missed_changes is not None:
            ledger = self.missed_changes.apply_to_summary(ledger)
            if not self.missed_changes.belong_to(ledger):
                self.missed_changes = None

        if self.missed_changes is not None and opened.marker is not None:
            stopped_incarnation, _generation = opened.marker
            if process_of(stopped_incarnation) not in self.missed_changes.ledger.processes:
                # The disk must be treated as after a crash:
                # 1. Process A stopped cleanly, and left a marker that says so.
                # 2. Process B ran without the disk, so the index that A saved is out of date.
                # Opening the disk has deleted A's marker, so a second attempt will not find it.
                self.begin()
                return

        self._reopen_at = inf  # No further attempt to open the disk is needed.
        self._found_ledger = ledger
        self.found_on_disk = opened

        # Find out how the previous process has ended.
        if opened.marker is not None:
            self.state = DiskState.SAVED
            if opened.index:
                self.saved_entry_count = read_snapshot(opened.index).entries
            incarnation, generation = opened.marker
            report = ColdReady(
                keepable=True, incarnation=incarnation, generation=generation, failure=None
            )
        elif ledger is not None and ledger.header:
            # After a crash, the ledger's header takes the place of the saved index.
            self.state = DiskState.CRASHED
            self.found_on_disk = replace(opened, index=ledger.header)
            header = read_header(ledger.header)
            self.saved_entry_count = header.rows
            saved_map = SlotSnapshot.decode(header.snapshot).map
            processes = tuple(ledger.processes)
            report = replace(_NOTHING_TO_KEEP, ledger_map=saved_map, processes=processes)
        else:
            self.state = DiskState.NO_INDEX
            report = _NOTHING_TO_KEEP

        index = self.found_on_disk.index
        if index:
            if ledger is not None:
                self.ledger_writer.note_found(ledger)

            # Decoding takes seconds for millions of entries, so the join waits for it. Otherwise:
            # 1. The node joins, and its shard decodes the index. It pings nobody meanwhile.
            # 2. It is voted out, and joins again without its entries.
            has_joined = bool(self.replica_state.incarnation)
            if not has_joined:
                self._decoded_index = decode_index(self.store, index, ledger)

            # Report under which tier map the values were saved. The node can then refuse to join
            # another cluster, which would erase them.
            if self._has_values:
                report = replace(report, values_map=read_snapshot(index).map)

        self.outbox.control(report)

    @property
    def _has_values(self) -> bool:
        """Whether any entry, or any file of a large value, was found on the disk."""
        ledger = self._found_ledger
        has_ledger_content = ledger is not None and (ledger.parts or Rank(*ledger.lowest) != LAST)
        return self.saved_entry_count > 0 or bool(has_ledger_content)

    def found_empty(self, has_ledger: bool) -> bool:
        """Forget the saved index of entries, because a health check has found the disk empty.

        For example, a failed disk may be replaced before this node has loaded its contents.

        Args:
            has_ledger: Whether the ledger, the database of persistent entries, is still there.

        Returns:
            Whether saved entries, or a ledger, were discarded together with the index.
        """
        if self.state is DiskState.MISSING:  # Stop trying to open the disk for its old contents.
            self.state = DiskState.DECIDED
            self._reopen_at = inf

        if has_ledger:
            # The persistent entries have survived, so keep the index. Only record that the log,
            # which had all other entries, is now empty.
            if self.found_on_disk is not None:
                self.found_on_disk = replace(self.found_on_disk, oldest=0, size_bytes=0)
            return False

        had_contents = self.saved_entry_count > 0 or self._found_ledger is not None
        if not had_contents:
            return False

        # Forget the index. If it were loaded, other nodes would not resend the entries that it
        # lists, although their values are gone.
        self.found_on_disk = _EMPTY_DISK
        self.state = DiskState.NO_INDEX
        self.saved_entry_count = 0
        self._decoded_index = None
        self._reject_ledger()
        return True

    def adopt_or_wipe(self, ownership: SlotOwnership, now: float) -> None:
        """Decide whether to serve the entries on disk, hide them until confirmed, or wipe them.

        Only the tier map of a running cluster shows whether the entries are still valid. So nothing
        happens until this process has joined one. Call this before taking over that map's slots.
        """
        me = self.view.me

        # A process that has kept running through a cluster stop still has its entries in memory.
        frozen = self.in_memory
        self.in_memory = None
        if frozen is not None and me is not None and me.saved_incarnation:
            snapshot = frozen.snapshot
            is_expected = me.saved_incarnation == snapshot.incarnation
            if is_expected and not self._was_emptied_since(snapshot):
                self._continue_change_logs(frozen)
                self._resume_replication(snapshot, frozen.unreplicated, self.store.min_epochs)

        if me is None or not me.incarnation or me.incarnation != ownership.incarnation:
            return  # This process has not joined yet.
        if self.view.map.is_stopped or self.store.is_frozen_for_shutdown:
            return

        # If the cluster counts on a disk that has not opened, use the copy of its index that the
        # last stop has saved elsewhere. The node continues as if the disk had opened and then
        # failed. A later probe checks that the disk really has that ledger.
        is_disk_closed = self.state in (DiskState.OPENING, DiskState.MISSING)
        is_expected_to_recover = bool(me.saved_incarnation) and me.has_crashed
        if is_disk_closed and is_expected_to_recover and self.missed_changes is not None:
            self._has_resumed_without_disk = True
            self.store.tier_health.trip(COLD, self._open_failure or _NOT_OPEN, now)
            self._use_opened_disk(_EMPTY_DISK, self.missed_changes.ledger)

        if self.found_on_disk is None:
            return
        disk = _OpenedDisk(self.found_on_disk)
        validity = self._assess_validity(me, disk)

        # In a cluster without replicas, slots may have moved away while this disk was failing.
        # Their entries could not be copied, so count them as lost.
        has_only_copies = self.saved_entry_count > 0 and self.view.map.copies == 1
        is_wanted = validity not in (Validity.UNWANTED, Validity.FOREIGN)
        if has_only_copies and is_wanted and not me.disk_counts_as_copy:
            uncopied_slots = disk.snapshot.owned
            if validity is Validity.CURRENT:
                uncopied_slots -= self._valid_slots(disk.snapshot)
            if uncopied_slots:
                self.store.missing.lost[Loss.UNACCOUNTED] += len(uncopied_slots)

        match DISK_ACTIONS[self.state, validity]:
            case DiskAction.ADOPT:  # serve the entries
                self._resume(disk, now)
            case DiskAction.CHECK:  # hide them until their owners confirm them
                if self._restore_index(disk.opened, range(SLOTS), now):
                    self._hide_until_checked(disk, range(SLOTS))
                else:
                    self._keep_only_parts(now)
            case DiskAction.KEEP_PARTS:  # keep only the files of large values
                self._keep_only_parts(now)
            case DiskAction.WIPE:
                self.wipe(now)
            case DiskAction.LEAVE:  # it is another cluster's, so close it as it was, for good
                self._decoded_index = None
                self._found_ledger = None
                opened = disk.opened
                close = partial(ColdClose, marker=opened.marker, index=opened.index, is_final=True)
                self.cold_queue.submit(close, lambda outcome, at: None, now)
                self.store.tier_health.trip(COLD, _FOREIGN_VALUES, now)
            case action:
                assert_never(action)

        self.state = DiskState.DECIDED
        self.found_on_disk = None
        self.missed_changes = None
        self.saved_entry_count = 0

    def _continue_change_logs(self, frozen: FrozenState) -> None:
        """Continue the logs that this process kept until a stop, for the slots that it owns now."""
        # That includes the slots of an owner that has not come back. Otherwise:
        # 1. A is stopped for maintenance. C stands in for it, logs the changes, and copies nothing.
        # 2. The owner B dies. That is the second of three voters, so the cluster counts as stopped.
        # 3. A returns with the only copies. Without C's log, it would have to discard them.
        snapshot = frozen.snapshot
        is_same_history = snapshot.map.recovery == self.view.map.recovery
        if not is_same_history or not self._held_slots_until_stop(snapshot):
            return

        current_holders = holders(self.view.map)
        self.peering.inherit_logs(
            log for log in frozen.change_logs if _owner(current_holders[log.slot]) == self.view.node
        )

    def _assess_validity(self, me: Member, disk: _OpenedDisk) -> Validity:
        """Work out from the tier map how far the entries on the disk can still be trusted."""
        current_map = self.view.map

        # Is this the disk that the tier map records as still current?
        if not me.saved_incarnation or self.state is DiskState.NO_INDEX:
            is_expected_disk = False
        elif self.has_crashed and self._found_ledger is not None:
            # A crash leaves no marker, but the ledger lists the processes that have used it. The
            # process that the tier map remembers must be one of them.
            is_from_last_process = process_of(me.saved_incarnation) in self._found_ledger.processes
            is_invalidated = current_map.invalidates_ledger(me.id, disk.snapshot.map)
            is_expected_disk = me.has_crashed and is_from_last_process and not is_invalidated
        else:
            # After a clean stop, the marker says which incarnation of this node has closed the
            # disk. It also has the disk's generation, which rises whenever the disk is emptied.
            expected_marker = (me.saved_incarnation, me.tier(Tier.COLD).generation)
            is_expected_disk = disk.opened.marker == expected_marker

        if is_expected_disk:
            snapshot = disk.snapshot
            has_slots = bool(self._still_owned_slots(snapshot) or self._valid_slots(snapshot))
            if has_slots and not self._was_emptied_since(snapshot):
                return Validity.CURRENT

        # It may belong to another cluster, or to a later state of this one, or have been drained.
        has_index = bool(disk.opened.index)
        if has_index:
            if self._has_values and not current_map.descends_from(disk.snapshot.map):
                # Normally a node with such a disk refuses to join, but this disk opened too late.
                return Validity.FOREIGN
            if disk.snapshot.map.cluster_id != current_map.cluster_id:
                return Validity.UNWANTED
        if self.store.tier_health.is_drained(COLD):
            return Validity.UNWANTED

        # Some entries may be stale, so they are loaded only if other nodes can tell which.
        # If the disk opens so late that new entries have been stored, a key could exist twice.
        can_load = self.store.tier_health.tiers[COLD].is_usable and self.store.entry_count == 0
        if not can_load or not has_index:
            return Validity.UNCHECKABLE

        # The check happens while the slots are copied to this node (a backfill). Only persistent
        # entries can be checked without one, against the logs of changed keys.
        if not me.is_backfilling and self._found_ledger is None:
            return Validity.UNCHECKABLE

        # The nodes compare the entries' version numbers. A cluster that was recovered by force or
        # restored from a backup may use the same number for another value.
        saved_map = disk.snapshot.map
        is_from_earlier_map = (
            saved_map.recovery == current_map.recovery and saved_map.version < current_map.version
        )
        return Validity.OUTDATED if is_from_earlier_map else Validity.UNCHECKABLE

    def _hide_until_checked(self, disk: _OpenedDisk, slots: Sequence[int]) -> None:
        """Hide the saved entries of these slots until other nodes confirm that they are current."""
        # Persistent entries are also set aside, to be restored later if their keys are unchanged.
        # That is unsafe if the tier map has declared the ledger invalid, which happens when writes
        # are acknowledged without it.
        me = self.view.members[self.view.node]
        is_ledger_invalid = (
            self.has_crashed and disk.snapshot.map.version <= me.ledger_invalid_until
        )
        if not is_ledger_invalid:
            # Entries that the previous process had already set aside keep their earlier baseline.
            for slot, (baseline, changed) in disk.header.suspended.items():
                self.store.suspend({slot: Baseline(*baseline)}, {slot: ChangedKeys.of(changed)})

            baselines = self._find_baselines(disk.snapshot, slots)
            self.store.suspend(baselines, disk.header.changes_in_flight)

        self.store.hide_until_checked(slots)

    def _find_baselines(self, snapshot: SlotSnapshot, slots: Sequence[int]) -> dict[int, Baseline]:
        """Return, by slot, the last tier map version and commit at which the disk was up to date.

        Other nodes use this "baseline" to tell which keys have changed since. Slots that the
        previous process did not store are left out.
        """
        # That is the map that was saved on the disk, unless this node went on serving its slots
        # until the whole cluster stopped. Merely having kept its slots is not enough:
        # 1. This node is voted out, and the owner of a slot then deletes a key.
        # 2. All nodes crash. Only our disk survives, so the map never takes our slots away.
        # 3. The key has not changed since the stop, so our old value would be restored.
        version = snapshot.map.version
        stopped_map = self.view.previous
        if self.view.node in stopped_map.stop.served and self._held_slots_until_stop(snapshot):
            version = stopped_map.version
        baseline = Baseline(version, self.store.ledger_index.durable_commit)

        if self.has_crashed:
            # After a crash, the snapshot lists only the owned slots, so look in its tier map.
            saved_holders = holders_and_guests(snapshot.map)
            return {slot: baseline for slot in slots if self.view.node in saved_holders[slot]}
        return {slot: baseline for slot in slots if slot in snapshot.slots}

    def _resume(self, disk: _OpenedDisk, now: float) -> None:
        """Load the entries of a disk that is still up to date, and resume replicating them.

        This happens when the whole cluster restarts. In the "valid" slots, the entries are served
        at once. In the others they could differ from another node's, so they are hidden until
        confirmed.
        """
        snapshot = disk.snapshot
        valid_slots = self._valid_slots(snapshot)
        should_have_ledger = bool(disk.header.ledger_commits)
        is_ledger_missing = should_have_ledger and not self._is_ledger_current(disk.header)

        # Load the entries. Missing ones could be from any slot, so other nodes must refill all.
        removed_before = self.store.removed_counts.total()
        self.adopt(disk.opened, range(SLOTS), now)
        if is_ledger_missing or self.store.removed_counts.total() > removed_before:
            snapshot = replace(snapshot, incomplete=snapshot.slots)

        # Hide the entries that may be stale.
        invalid_slots = [slot for slot in range(SLOTS) if slot not in valid_slots]
        self._hide_until_checked(disk, invalid_slots)

        # Continue the previous process's logs of changed keys, for the slots that we still own,
        # unless the cluster has been reconfigured by force since they were saved.
        owned_slots = self._still_owned_slots(snapshot)
        change_logs = []
        if snapshot.map.recovery == self.view.map.recovery:
            change_logs = [log for log in disk.header.histories if log.slot in owned_slots]
        self.peering.inherit(snapshot.map.version, disk.header.changes_in_flight)
        self.peering.inherit_logs(change_logs)

        # An owned slot that is not valid takes a replica's values. Before a client sees those, our
        # disk must record that its own are invalid, as the next commit does. Otherwise:
        # 1. Our disk has x = 1 and a replica has x = 2. A client reads x = 2.
        # 2. All nodes crash again, and our disk still shows x = 1 as valid.
        # 3. The client now reads x = 1.
        if owned_slots - valid_slots:
            self.store.ledger_index.delay_all_answers()

        # Continue replication, beginning with the changes that replicas may have missed.
        self.store.resume_checks(snapshot.incomplete)
        unreplicated = read_unreplicated(disk.opened.index, self.wall, now)
        self._resume_replication(snapshot, unreplicated, min_epochs=[0] * SLOTS)
        if is_ledger_missing:
            self.store.completeness.mark_rows_unknown(valid_slots)

    def _was_emptied_since(self, snapshot: SlotSnapshot) -> bool:
        """Return whether the cluster has reset this node to empty since it saved these slots.

        The tier map records the last such reset, so one that this process never saw counts too.
        """
        return self.view.me is None or self.view.me.emptied_version > snapshot.map.version

    def _held_slots_until_stop(self, snapshot: SlotSnapshot) -> bool:
        """Return whether this node stored the snapshot's slots until the whole cluster stopped.

        If so, no write to those slots was acknowledged without this node.
        """
        previous_map = self.view.previous
        is_first_map_after_stop = previous_map.is_stopped and self.view.map.follows(previous_map)
        if not is_first_map_after_stop or self._was_emptied_since(snapshot):
            return False

        was_saved_just_before_stop = previous_map.stop.since == snapshot.map.version + 1
        if was_saved_just_before_stop:
            return True
        return previous_map.has_kept_slots(self.view.node, snapshot.map)

    def _still_owned_slots(self, snapshot: SlotSnapshot) -> frozenset[int]:
        """Return the slots that this node owned when it saved its store, and still owns."""
        current_holders = holders(self.view.map)
        node = self.view.node
        return frozenset(slot for slot in snapshot.owned if _owner(current_holders[slot]) == node)

    def _valid_slots(self, snapshot: SlotSnapshot) -> frozenset[int]:
        """Return the slots whose saved entries may be served without validation.

        The last writes before a stop or a crash may have reached only some of a slot's nodes. So
        our copy is valid only if it takes precedence over the others, or they will agree with it.
        """
        saved_holders = holders_and_guests(snapshot.map)  # by slot, the owner and then the replicas
        owned_slots = self._still_owned_slots(snapshot)
        members = self.view.map.members
        intact_members = {member.id for member in members if member.intact_version}

        if self.has_crashed:
            # An intact replica takes precedence over a crashed owner. Only replicas that held the
            # slot both then and now matter. A newer replica was filled after this disk's last
            # commit, so it does not contradict the disk.
            current_holders = holders_and_guests(self.view.map)
            slots_without_intact_replica = {
                slot
                for slot in owned_slots
                if not intact_members.intersection(saved_holders[slot], current_holders[slot])
            }

            # If the last process saved its missed changes, the disk is known to match the replicas
            # in the slots without changes in flight. Its values must be kept there, because a
            # replica that was filled while the disk was failing is missing some of them.
            agreeing_slots = set[int]()
            if self.missed_changes is not None:
                ledger = self.missed_changes.ledger
                me = self.view.members[self.view.node]
                if process_of(me.saved_incarnation) in ledger.processes:
                    unsettled_slots = read_header(ledger.header).unsettled
                    agreeing_slots = set(range(SLOTS)).difference(unsettled_slots)

            return owned_slots & (slots_without_intact_replica | agreeing_slots)

        # After a clean stop, our copy takes precedence if we still own the slot, or come first
        # among its intact holders.
        valid_slots = owned_slots | {
            slot
            for slot in snapshot.slots
            if _first_among(saved_holders[slot], intact_members) == self.view.node
        }
        if not self._held_slots_until_stop(snapshot):
            return valid_slots

        # We have missed no acknowledged write, so an owner makes our other copies equal by
        # resending its last writes. It cannot if it has crashed while its replicas lacked some.
        crashed_members = {
            member.id for member in members if member.saved_incarnation and member.has_crashed
        }
        unable_to_resend = crashed_members.difference(self.view.previous.stop.replicated)
        return valid_slots | {
            slot for slot in snapshot.slots if _owner(saved_holders[slot]) not in unable_to_resend
        }

    def _resume_replication(
        self, snapshot: SlotSnapshot, unreplicated: Unreplicated, min_epochs: Sequence[int]
    ) -> None:
        """Resume replication of the saved slots, as if there had been no restart.

        The "valid" slots keep their entries. The entries of the other slots may be stale, and are
        hidden.

        Args:
            snapshot: The slots that this node stored when it stopped.
            unreplicated: The changes that other nodes may be missing, and that must be resent.
            min_epochs: By slot, the epoch (a counter stored with each entry) below which entries
                are hidden.
        """
        store = self.store

        # Map the old incarnation of each member that is back with its disk to its new one. The tier
        # map may not remember our own, because a later process may have started and crashed since.
        new_incarnations = {
            member.saved_incarnation: member.incarnation
            for member in self.view.map.members
            if member.saved_incarnation
        }
        new_incarnations[snapshot.incarnation] = self.view.incarnation

        # Continue from the saved map, changed so that it shows no restart of those members.
        # Replication would take a new incarnation as a sign of missed writes, and hide the entries.
        members = []
        for member in snapshot.map.members:
            incarnation = new_incarnations.get(member.incarnation, member.incarnation)
            members.append(replace(member, incarnation=incarnation))

        # Its version is the last under which this node certainly held the saved slots.
        version = self.view.version - 1
        has_missed_no_write = self._held_slots_until_stop(snapshot) and not self.has_crashed
        if not has_missed_no_write:
            me = self.view.me
            version = min(version, me.intact_version if me is not None else 0)
        resumed_map = replace(snapshot.map, members=tuple(members), version=version)

        # To report losses, the node tracks the slots in which it can name every persistent entry.
        # It cannot do that as a replica that was still missing entries when it stopped.
        valid_slots = self._valid_slots(snapshot)
        valid_min_epochs = {slot: min_epochs[slot] for slot in valid_slots}
        incomplete_replica_slots = snapshot.incomplete - snapshot.owned
        store.completeness.mark_rows_known(valid_min_epochs.keys() - incomplete_replica_slots)
        self.replica_state.resume(resumed_map, valid_min_epochs, snapshot.incomplete)

        # Hide the entries of the other slots. First set aside the persistent ones, so that those
        # that are unchanged can be restored later.
        self.peering.suspend()
        store.set_min_epochs(self.replica_state.min_epochs, self.replica_state.epoch)
        if not store.is_disk_readable:  # Any slot may have entries on the unreadable disk.
            store.completeness.mark_incomplete(store.kept_slots, COLD)
        self.receiver.use_min_epochs()  # Changes in the hidden slots must not be resent.

        # Queue the changes that only some nodes had at the stop. Otherwise:
        # 1. A applies x = 2, and the cluster stops before its replica B has that.
        # 2. After the start a client reads x = 2 from A's disk.
        # 3. A dies, and B answers with x = 1 from its own disk.
        changes = [
            change._replace(source=new_incarnations.get(change.source, change.source))
            for change in unreplicated
        ]
        self.sender.inherit(self.replica_state.incarnation, changes)

        # Take the changes of invalid slots out of the queue again. Their owners may have accepted
        # newer writes without us, which the resent changes would overwrite.
        invalid_slots = set(range(SLOTS)) - valid_slots
        self.sender.uncommitted.pop(invalid_slots)

    def adopt(self, opened: ColdOpened, slots: Container[int], now: float) -> None:
        """Make the saved entries of these slots readable, or give them up if none can be restored.

        Call this before anything is stored.
        """
        if self._restore_index(opened, slots, now):
            self._close_if_drained(now)
        else:
            self._keep_only_parts(now)

    def _restore_index(self, opened: ColdOpened, slots: Container[int], now: float) -> bool:
        """Load the saved index of the entries on disk, for these slots only.

        Persistent entries are in a separate database, the ledger, which is used only if it matches
        the index. Return False if there was nothing to restore.
        """
        index = self._decoded_index
        self._decoded_index = None
        if index is None:
            index = decode_index(self.store, opened.index, self._found_ledger)

        # The saved expiry times are on the previous process's clock, and must be shifted to ours.
        header = index.header
        clock_shift_s = self.wall.shift_s(header.stamp, now)
        has_ledger = self._is_ledger_current(header)
        if not restore(self.store, index, slots, clock_shift_s, has_ledger):
            return False

        if has_ledger:
            self._adopt_ledger(header.rows, header.ledger_shift_s + clock_shift_s)
        else:
            self._reject_ledger()

        # Remove from the index the blocks that the disk no longer has.
        log = self.store.log
        if log.oldest_serial < opened.oldest <= log.end:
            # The last stop has evicted the oldest blocks to make room for the index.
            log.evict(opened.oldest)
            self.store.budget.note_log(opened.size_bytes)
        elif self.store.budget.log_bytes and not opened.size_bytes:
            # A probe has found the disk without any blocks; see `found_empty`.
            self.store.abandon_log()
        return True

    def _is_ledger_current(self, header: Header) -> bool:
        """Return whether the ledger on disk is at the commit that the index expects."""
        if self._found_ledger is None:
            return False
        return self.has_crashed or self._found_ledger.commit in header.ledger_commits

    def _adopt_ledger(self, row_count: int, shift_s: float) -> None:
        """Start to use the ledger (the database of persistent entries) that was found on disk.

        Args:
            row_count: The number of persistent entries in the ledger.
            shift_s: The offset from the ledger's clock to this process's.
        """
        ledger = self._found_ledger
        assert ledger is not None
        self._found_ledger = None

        saved_map = read_snapshot(ledger.header).map if ledger.header else None
        self.ledger_writer.adopt(ledger, saved_map, row_count, shift_s)

        # The last stop has saved the ledger's index elsewhere too, with any changes that the disk
        # had missed.
        missed_changes = self.missed_changes
        if missed_changes is None:
            return
        if not self.has_crashed:
            # The disk was closed cleanly, so leave out the index and the expiries, which it has.
            missed_changes = missed_changes._replace(slots=(), expiries={})
        missed_changes.apply(self.store)

    def _reject_ledger(self) -> None:
        """Discard the ledger that was found on disk, unless it has been taken into use.

        The tier map must declare it invalid before any key changes, in case deleting it fails.
        """
        if self._found_ledger is not None:
            self._adopt_ledger(row_count=0, shift_s=0.0)
            self.store.abandon_ledger()

    def _keep_only_parts(self, now: float) -> None:
        """Discard the entries on disk, but keep the parts: the files that hold large values.

        Parts never change, so they cannot be stale. If the disk has none, it is wiped.
        """
        ledger = self._found_ledger
        part_records = ledger.parts if ledger is not None else None
        parts = SavedParts(part_records)
        if not parts.held_parts:
            self.wipe(now)
            return

        self._forget_disk()
        self.store.parts.restore(parts)
        self.store.budget.cover_adopted_content()
        self._empty_log(now)  # The log has the ordinary entries.

    def _empty_log(self, now: float) -> None:
        """Discard the block log, but keep the ledger and the parts of large values."""
        # The clean-stop marker is gone by now, so reopening the store empties the log. The ledger
        # protects the files, even through another crash, until a new ledger replaces it.
        reopen = partial(ColdOpen, wipe=False, process=self._ledger_process_id)
        self.cold_queue.submit(reopen, self._finish_reopening, now)

    def wipe(self, now: float) -> None:
        """Discard everything on the disk, and reopen the cold store empty."""
        self._forget_disk()
        self.cold_queue.submit(partial(ColdOpen, wipe=True), self._finish_reopening, now)

    def _forget_disk(self) -> None:
        """Drop everything that this process has in memory about the contents of the disk."""
        self._decoded_index = None
        if self.store.count(COLD) or self.store.parts:
            self.store.abandon(COLD)
        self._reject_ledger()

    def _finish_reopening(self, outcome: ColdResult, now: float) -> None:
        """Handle the result of reopening. An error counts as a failed write of the cold tier."""
        if isinstance(outcome, Failure):
            self.store.tier_health.failed(COLD, outcome, now, is_write=True)
        self._close_if_drained(now)

    def _close_if_drained(self, now: float) -> None:
        """Close the cold tier if it was drained before this start, so its disk can be removed."""
        if self.store.tier_health.is_drained(COLD):
            self.store.tier_health.close(COLD)
            self.cold_queue.close_store(now)


def _decode_ledger(opened: ColdOpened) -> FoundLedger | None:
    """Return the summary of the ledger on the opened disk, or None if the disk has no ledger."""
    return FoundLedger(*cbor2.loads(opened.ledger)) if opened.ledger else None


def _owner(slot_holders: Sequence[str]) -> str | None:
    """Return the owner among a slot's holders, which comes first; None if nobody holds the slot."""
    return slot_holders[0] if slot_holders else None


def _first_among(nodes: Sequence[str], candidates: Container[str]) -> str | None:
    """Return the first of ``nodes`` that is one of the ``candidates``, or None."""
    return next((node for node in nodes if node in candidates), None)
