"""Has the disk I/O process read, write, sync and delete parts, the files of large values.

The cold process does all of a node's disk I/O. A `HeldPart` is this node's record of one such file.

Each result counts toward the health of the cold tier, except a failure of the network.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import NamedTuple

from tiercluster.cluster.large.placement import PartPlacement, takes_parts
from tiercluster.cluster.protocol.messages import UNBOUND, PartState, Sender
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.rights import Right
from tiercluster.node.common.cold_messages import (
    MAX_DISK_SILENCE_S,
    ColdCutChannels,
    ColdListParts,
    ColdMovePart,
    ColdPartDone,
    ColdRemoveParts,
    ColdSyncParts,
)
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.tasks import Done
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.failover.disk_activity import MAX_SILENCE_S
from tiercluster.node.failover.recovery import FailedOperation, Recovery
from tiercluster.node.store.entries.cold_queue import (
    SLOW_COMMAND_TIMEOUT_S,
    TIMED_OUT,
    ColdQueue,
    ColdResult,
)
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.operations.parts import Part, read_part
from tiercluster.tiermap import Loss

from .part_table import HeldPart

LONG_QUEUE_S = 1.0  # a result that is cheap to compute again does not join a longer queue
DIRECTORY_TIMEOUT_S = 30.0  # how long a command waits for a silent disk, if no request needs it
LISTING_INTERVAL_S = 5.0
NAMES_PER_TURN = 1024  # compared with the table in one turn
PARTS_PER_SYNC = 16  # by one command
ABANDONED_S = 10.0  # without a write; then the reservation of a part ends

_FILE_NAME = re.compile(rb"(?P<id>[0-9a-f]+)-(?P<number>[0-9]+)\S*")


class RunningTransfer(NamedTuple):
    """A running transfer of a part, with its requester and the permission that it needs."""

    sender: Sender
    needed: Right
    part: Part


@dataclass(kw_only=True, eq=False, repr=False)
class PartFiles:
    """Keeps the files of parts consistent with their in-memory table.

    Args:
        on_damage: Called with the ids of the large values whose damaged parts were discarded.

    Attributes:
        is_starting: Tells whether the node has yet to decide between keeping and wiping its disk.
        running_transfers: The transfers under way, by request id.
        needs_check: Files may be missing, so the scrub should look for all of them.
    """

    view: MapView
    store: EntryStore
    cold_queue: ColdQueue
    recovery: Recovery
    is_starting: Callable[[], bool]
    on_damage: Callable[[list[bytes]], None]

    def __post_init__(self) -> None:
        self._table = self.store.parts
        self._tier = self.store.tier_health.tiers[COLD]
        self._placement: PartPlacement | None = None
        self._next_listing_at = 0.0
        self._is_syncing = False
        self._listed_names: Iterator[re.Match[bytes]] | None = None  # not compared yet
        self.needs_check = False
        self.running_transfers: dict[int, RunningTransfer] = {}
        self._has_channels = False  # whether the cold process has ever had one
        self.running_unlink_count = 0  # the number of delete commands in flight

    # --- what this node can do now ----------------------------------------------------------------

    @property
    def placement(self) -> PartPlacement:
        """Says which nodes should store each part under the current tier map."""
        if self._placement is None or self._placement.map is not self.view.map:
            self._placement = PartPlacement(self.view.map)
        return self._placement

    @property
    def is_readable(self) -> bool:
        return self._tier.is_readable and not self.store.is_frozen_for_shutdown

    @property
    def takes_parts(self) -> bool:
        """Whether this node accepts new parts at present."""
        me = self.view.me
        is_member = me is not None and bool(self.view.incarnation) and takes_parts(me)
        return is_member and self._tier.is_usable and self.is_readable and not self.is_starting()

    @property
    def is_listing(self) -> bool:
        return self._listed_names is not None

    def state_of(self, part: Part) -> PartState:
        """Return what this node tells others about a part, such as that it is stored or absent."""
        held_part = self._table.held_parts.get(part)
        if self.is_starting() and not self._tier.is_taken_out:
            return PartState.BUSY  # the node has yet to decide whether it keeps its disk's files

        if held_part is None:
            return PartState.ENDED if self._table.is_dead(part.id) else PartState.ABSENT
        if not self.is_readable:
            return PartState.OUT
        return PartState.STORED if held_part.is_stored else PartState.ARRIVING

    def state_if_unresponsive(
        self, compute_time_s: float, patience_s: float, now: float
    ) -> PartState | None:
        """Return BUSY or OUT if the disk has stopped responding, and None if it can be asked.

        BUSY makes the requester try the other nodes first. Their disks may be silent too, as when
        shared storage pauses, so OUT is returned only once this disk could count as hung.

        Args:
            compute_time_s: How long the value took to compute. It is worth waiting for that long.
            patience_s: How long the requester would wait.
            now: The monotonic time.
        """
        silent_s = self.cold_queue.silent_s(now)
        if silent_s < MAX_DISK_SILENCE_S or not self.is_readable:
            return None
        if silent_s < max(compute_time_s, patience_s, MAX_SILENCE_S):
            return PartState.BUSY

        self._table.note_reads(are_failing=True)
        return PartState.OUT

    def is_disk_busy(self, now: float) -> bool:
        return self.cold_queue.disk.is_loaded(now)

    def has_long_queue(self, now: float) -> bool:
        """Return whether the transfers under way will keep the disk busy for LONG_QUEUE_S."""
        queued_bytes = sum(
            [transfer.part.size_bytes for transfer in self.running_transfers.values()]
        )
        return self.cold_queue.disk.queue_s(queued_bytes, now) > LONG_QUEUE_S

    # --- one part ---------------------------------------------------------------------------------

    def start_transfer(
        self,
        held_part: HeldPart,
        command: ColdMovePart,
        done: Done,
        now: float,
        sender: Sender = UNBOUND,
    ) -> bool:
        """Start a read or write of a part's file, and return whether it could begin.

        This is a `Call` for a `Task`. The callback ``done`` gets a `ColdPartDone`, or None if the
        disk has failed or the part was removed meanwhile. The first write creates the file, and no
        other can begin until it has ended.
        """
        if held_part not in self._table or not self.is_readable or held_part.is_being_created:
            return False

        if command.is_write and not held_part.has_file:
            command = replace(command, creates=True)
        if command.creates:
            self.unlink(now)  # delete the files of removed parts, whose space the new file may need

        # Take a snapshot of the disk's health, by which a later failure of this transfer is judged.
        # The space of a new file was reserved beforehand, so it should have had room.
        operation = self.recovery.operation(
            COLD, is_write=command.is_write, had_room=command.creates
        )
        if command.is_write:
            held_part.begin_write()

        uses_channel = bool(command.ticket)  # a direct connection, on which a transfer can be slow
        if uses_channel:
            self._has_channels = True
        patience_s = SLOW_COMMAND_TIMEOUT_S if uses_channel else MAX_DISK_SILENCE_S

        def finish(outcome: ColdResult, now: float) -> None:
            del self.running_transfers[request_id]
            result = self._end_transfer(held_part, command, outcome, operation, now)
            done(result, now)

        request_id = self.cold_queue.transfer(command, finish, now, patience_s)

        # Remember who asked for the transfer, so that it can be aborted if they lose that right.
        needed_right = Right.WRITE if command.is_write else Right.READ
        self.running_transfers[request_id] = RunningTransfer(sender, needed_right, held_part.part)
        return True

    def abort_revoked_transfers(self, admitted: Admitted, now: float) -> None:
        """Abort the running transfers that the current credentials no longer allow.

        All idle channels are closed, too.
        """
        revoked_ids = [
            request_id
            for request_id, transfer in self.running_transfers.items()
            if not admitted.allows(transfer.sender, transfer.needed, transfer.part.key)
        ]
        if revoked_ids or self._has_channels:
            command = partial(ColdCutChannels, transfers=tuple(revoked_ids))
            self.cold_queue.submit(command, lambda outcome, now: None, now, DIRECTORY_TIMEOUT_S)

    def _end_transfer(
        self,
        held_part: HeldPart,
        command: ColdMovePart,
        outcome: ColdResult,
        operation: FailedOperation,
        now: float,
    ) -> ColdPartDone | None:
        """Record how a read or write of a part has ended. Return the outcome if it is a success."""
        if command.is_write:
            held_part.end_write(now, has_succeeded=isinstance(outcome, ColdPartDone))
        if held_part not in self._table:  # it was removed meanwhile
            return None

        if isinstance(outcome, Failure):
            if not held_part.is_stored:
                self._table.remove(held_part)
            elif outcome.kind is FailureKind.CORRUPT:
                self.discard_damaged([held_part])
            elif outcome.counts:
                self._table.note_reads(are_failing=True)

            # Tell the tier's recovery only now. It shrinks a full tier based on its current size,
            # which must not include the space reserved for the failed file.
            if outcome is not TIMED_OUT:
                self.recovery.failed(COLD, outcome, now, operation)
        if not isinstance(outcome, ColdPartDone):
            return None
        if not outcome.is_complete:  # it was cut short, without a disk error
            return outcome

        # The success shows that the disk is healthy.
        is_write = operation.is_write
        self._table.note_reads(are_failing=False)
        self.recovery.succeeded(COLD, is_write, now)
        self.store.tier_health.succeeded(COLD, now, operation.breaker_epoch, is_write=is_write)

        # A writer may announce a larger part than it sends. Only then does the outcome of a write
        # have data: the description of the part, with its real size.
        end = command.end
        is_shorter_than_announced = is_write and outcome.data
        if is_shorter_than_announced:
            actual_part = read_part(bytes(outcome.data))
            end = actual_part.size_bytes
            self._table.shorten(held_part, end)

        used_channel = bool(command.ticket)  # a direct connection to the disk process
        counter = "part_bytes_direct" if used_channel else "part_bytes_relayed"
        self._table.counts[counter] += end - command.start
        if is_write:
            self._table.note_written(held_part, end)
        return outcome

    def discard_damaged(self, damaged: Iterable[HeldPart]) -> None:
        """Remove stored parts whose files are missing or corrupt, so that they are sent again."""
        lost_parts = [held_part for held_part in damaged if held_part in self._table]
        if not lost_parts:
            return

        for held_part in lost_parts:
            band = self._table.values[held_part.part.id].band
            self.store.missing.note_parts([held_part.part], band, Loss.DAMAGED)
            self._table.remove(held_part)

        self._table.counts["parts_lost"] += len(lost_parts)
        self.needs_check = True  # more files may be damaged
        value_ids = list(dict.fromkeys(held_part.part.id for held_part in lost_parts))
        self.on_damage(value_ids)

    # --- the directory ----------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Clean up abandoned uploads, delete and sync files, and look for unknown files."""
        table = self._table
        abandoned_parts = [
            held_part for held_part in table.arriving if not held_part.is_active(now, ABANDONED_S)
        ]
        for held_part in abandoned_parts:
            table.remove(held_part)

        self.unlink(now)
        self._sync_files(now)

        # Do one step of the search for *strays*: files that belong to no known part. The search
        # first lists the directory, and then goes through the names in batches.
        if not self.is_readable:
            # Anything may happen to the files meanwhile, so list them again when the disk is back.
            self._listed_names = None
            table.request_listing()
            return

        is_listing_due = table.needs_listing and now >= self._next_listing_at
        if is_listing_due and not self.is_starting():
            table.begin_listing()
            self._next_listing_at = now + LISTING_INTERVAL_S
            self._list_directory(now)
        elif self.is_listing:
            self._remove_strays()

    def take_needs_check(self) -> bool:
        """Return ``needs_check`` and reset it, because the scrub begins to look for all files."""
        was_needed, self.needs_check = self.needs_check, False
        return was_needed

    def unlink(self, now: float) -> None:
        """Tell the disk process to delete the files of all removed parts.

        This is done even if the disk is out of service, because the reason may be that it is full.
        """
        names = " ".join(self._table.take_files_to_unlink())
        if not names:
            return

        def finish(outcome: ColdResult, now: float) -> None:
            self.running_unlink_count -= 1
            if isinstance(outcome, Failure):
                self._table.request_listing()  # a later listing will find the files that are left

        self.running_unlink_count += 1
        self.cold_queue.submit(
            partial(ColdRemoveParts, names=names), finish, now, SLOW_COMMAND_TIMEOUT_S
        )

    def _sync_files(self, now: float) -> None:
        """Flush newly written files to the disk, a few at a time, until none is left.

        If that fails, their checksums will reveal any damage.
        """
        table = self._table
        if self._is_syncing or not table.unsynced or not self.is_readable:
            return

        batch = list(islice(table.unsynced, PARTS_PER_SYNC))
        self._is_syncing = True
        operation = self.recovery.operation(COLD, is_write=True)

        def finish(outcome: ColdResult, now: float) -> None:
            self._is_syncing = False
            if isinstance(outcome, Failure):
                self.recovery.failed(COLD, outcome, now, operation)
                return
            for held_part in batch:
                table.note_synced(held_part)
            self._sync_files(now)

        names = " ".join([held_part.part.name for held_part in batch])
        self.cold_queue.submit(
            partial(ColdSyncParts, names=names), finish, now, SLOW_COMMAND_TIMEOUT_S
        )

    def _list_directory(self, now: float) -> None:
        """List the directory to delete unknown files, and request a check for missing ones."""

        def finish(outcome: ColdResult, now: float) -> None:
            if isinstance(outcome, ColdPartDone):
                self._listed_names = _FILE_NAME.finditer(bytes(outcome.data))
                self._remove_strays()
            else:
                self._table.request_listing()

        self.needs_check = True
        self.cold_queue.submit(ColdListParts, finish, now, DIRECTORY_TIMEOUT_S)

    def _remove_strays(self) -> None:
        """Go through the next batch of listed file names, and queue unknown files for deletion."""
        matches = list(islice(self._listed_names or (), NAMES_PER_TURN))
        is_last_batch = len(matches) < NAMES_PER_TURN
        if is_last_batch:
            self._listed_names = None

        for match in matches:
            if not self._is_known_file(match):
                self._table.files_to_unlink.append(match.group().decode())

    def _is_known_file(self, name: re.Match[bytes]) -> bool:
        """Return whether a file name, which has a value's id and a part number, is in the table."""
        hex_id = name["id"].decode()
        if len(hex_id) % 2 != 0:
            return False
        value = self._table.values.get(bytes.fromhex(hex_id))
        return value is not None and value.has_part(int(name["number"]))
