"""Sends the disk process commands about parts (the files of large values), and handles results.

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
    SILENT_S,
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
from tiercluster.node.failover.disk_activity import HUNG_S
from tiercluster.node.failover.recovery import FailedOperation, Recovery
from tiercluster.node.store.entries.cold_queue import GIVEN_UP, TRANSFER_S, ColdQueue, ColdResult
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.operations.parts import Part
from tiercluster.tiermap import Loss

from .part_table import HeldPart

LONG_QUEUE_S = 1.0  # a result that is cheap to compute again does not join a longer queue
DIRECTORY_S = 30.0  # how long a command waits for a silent disk, unless a request waits for it
LISTING_AGAIN_S = 5.0
LISTED_NAMES = 1024  # compared with the table in one turn
SYNCED_PARTS = 16  # by one command
ABANDONED_S = 10.0  # without a write; then the reservation of a part ends

_NAME = re.compile(rb"(?P<id>[0-9a-f]+)-(?P<number>[0-9]+)\S*")


class Moving(NamedTuple):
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
        moving: The transfers under way, by request id.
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
        self._list_at = 0.0
        self._is_syncing = False
        self._listed: Iterator[re.Match[bytes]] | None = None  # names that are not compared yet
        self.needs_check = False
        self.moving: dict[int, Moving] = {}
        self._has_channels = False  # whether the cold process has ever had one
        self.unlinking = 0  # the number of delete commands in flight

    # --- what this node can do now ----------------------------------------------------------------

    @property
    def placement(self) -> PartPlacement:
        if self._placement is None or self._placement.map is not self.view.map:
            self._placement = PartPlacement(self.view.map)
        return self._placement

    @property
    def is_readable(self) -> bool:
        return self._tier.is_readable and not self.store.is_sealed

    @property
    def takes_parts(self) -> bool:
        me = self.view.me
        is_member = me is not None and bool(self.view.incarnation) and takes_parts(me)
        return is_member and self._tier.is_usable and self.is_readable and not self.is_starting()

    @property
    def is_listing(self) -> bool:
        return self._listed is not None

    def state_of(self, part: Part) -> PartState:
        held = self._table.held.get(part)
        if self.is_starting() and not self._tier.is_barred:
            return PartState.BUSY
        if held is None:
            return PartState.ENDED if self._table.has_ended(part.id) else PartState.ABSENT
        if not self.is_readable:
            return PartState.OUT
        return PartState.STORED if held.is_stored else PartState.ARRIVING

    def if_silent(self, cost_s: float, patience_s: float, now: float) -> PartState | None:
        """Return BUSY or OUT if the disk is too silent to be asked for a part, and otherwise None.

        BUSY sends a requester to the other members first. Their disks may be silent too, as when
        shared storage pauses, so a part is not given up before the disk could count as hung.

        Args:
            cost_s: How long the value took to compute. It is worth waiting for that long.
            patience_s: How long the requester would wait.
            now: The monotonic time.
        """
        silent_s = self.cold_queue.silent_s(now)
        if silent_s < SILENT_S or not self.is_readable:
            return None
        if silent_s < max(cost_s, patience_s, HUNG_S):
            return PartState.BUSY
        self._table.note_reads(are_failing=True)
        return PartState.OUT

    def is_loaded(self, now: float) -> bool:
        return self.cold_queue.disk.is_loaded(now)

    def has_long_queue(self, now: float) -> bool:
        """Return whether the transfers under way will keep the disk busy for LONG_QUEUE_S."""
        queued_bytes = sum([transfer.part.size_bytes for transfer in self.moving.values()])
        return self.cold_queue.disk.queue_s(queued_bytes, now) > LONG_QUEUE_S

    # --- one part ---------------------------------------------------------------------------------

    def move(
        self, held: HeldPart, order: ColdMovePart, done: Done, now: float, sender: Sender = UNBOUND
    ) -> bool:
        """Start a read or write of a part's file, and return whether it could begin.

        This is a `Call` for a `Task`. The callback ``done`` gets a `ColdPartDone`, or None if the
        disk has failed or the part was removed meanwhile. The first write creates the file, and no
        other can begin until it has ended.
        """
        if held not in self._table or not self.is_readable or held.is_being_created:
            return False
        creates = order.is_write and not held.has_file
        self._submit(replace(order, creates=True) if creates else order, held, done, now, sender)
        return True

    def keep_only(self, admitted: Admitted, now: float) -> None:
        """Abort the running transfers that the current credentials no longer allow.

        All idle channels are closed, too.
        """
        revoked = [
            request_id
            for request_id, (sender, needed, part) in self.moving.items()
            if not admitted.allows(sender, needed, part.key)
        ]
        if revoked or self._has_channels:
            cut = partial(ColdCutChannels, transfers=tuple(revoked))
            self.cold_queue.submit(cut, lambda *_: None, now, DIRECTORY_S)

    def _submit(
        self, order: ColdMovePart, held: HeldPart, done: Done, now: float, sender: Sender
    ) -> None:
        is_write = order.is_write
        if order.creates:
            self.unlink(now)
        operation = self.recovery.operation(COLD, is_write=is_write, had_room=order.creates)

        def finish(outcome: ColdResult, now: float) -> None:
            del self.moving[request_id]
            if is_write:
                held.end_write(now, has_succeeded=isinstance(outcome, ColdPartDone))
            if held in self._table and isinstance(outcome, Failure):
                self._failed(held, outcome, operation, now)
            elif held in self._table and isinstance(outcome, ColdPartDone):
                self._succeeded(held, order, outcome, operation, now)
                return done(outcome, now)
            return done(None, now)

        if is_write:
            held.begin_write()
        self._has_channels |= bool(order.ticket)
        patience_s = TRANSFER_S if order.ticket else SILENT_S
        request_id = self.cold_queue.transfer(order, finish, now, patience_s)
        self.moving[request_id] = Moving(sender, Right.WRITE if is_write else Right.READ, held.part)

    def _succeeded(
        self,
        held: HeldPart,
        order: ColdMovePart,
        outcome: ColdPartDone,
        operation: FailedOperation,
        now: float,
    ) -> None:
        is_write = operation.is_write
        if outcome.is_complete:
            self._table.note_reads(are_failing=False)
            self.recovery.succeeded(COLD, is_write, now)
            self.store.tier_health.succeeded(COLD, now, operation.breaker_epoch, is_write=is_write)
            way = "part_bytes_direct" if order.ticket else "part_bytes_relayed"
            self._table.counts[way] += order.end - order.start
            if is_write:
                self._table.note_written(held, order.end)

    def _failed(
        self, held: HeldPart, failure: Failure, operation: FailedOperation, now: float
    ) -> None:
        """Handle a disk error on a part: remove its file if it is incomplete or corrupt.

        The error is reported to the tier's recovery only afterwards. Recovery shrinks a full tier
        based on its current size, which must not include the space reserved for the failed file.
        """
        if not held.is_stored:
            self._table.remove(held)
        elif failure.kind is FailureKind.CORRUPT:
            self.give_up([held])
        elif failure.counts:
            self._table.note_reads(are_failing=True)
        if failure is not GIVEN_UP:
            self.recovery.failed(COLD, failure, now, operation)

    def give_up(self, damaged: Iterable[HeldPart]) -> None:
        """Remove stored parts whose files are missing or corrupt, so that they are sent again."""
        parts = [held for held in damaged if held in self._table]
        for held in parts:
            band = self._table.values[held.part.id].band
            self.store.missing.note_parts([held.part], band, Loss.DAMAGED)
            self._table.remove(held)
        if parts:
            self._table.counts["parts_lost"] += len(parts)
            self.needs_check = True
            self.on_damage([*dict.fromkeys(held.part.id for held in parts)])

    # --- the directory ----------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        table = self._table
        for held in [
            arriving for arriving in table.arriving if not arriving.is_active(now, ABANDONED_S)
        ]:
            table.remove(held)
        self.unlink(now)
        self._sync(now)
        if not self.is_readable:  # anything may happen to the files meanwhile
            self._listed = None
            table.doubt_files()
        elif table.needs_listing and now >= self._list_at and not self.is_starting():
            table.begin_listing()
            self._list_at = now + LISTING_AGAIN_S
            self._list(now)
        elif self.is_listing:
            self._remove_strays()

    def take_needs_check(self) -> bool:
        """Return ``needs_check`` and reset it, because the scrub begins to look for all files."""
        was_needed, self.needs_check = self.needs_check, False
        return was_needed

    def unlink(self, now: float) -> None:
        """Have the files of all removed parts unlinked.

        This is done even on a disk that is out of service, since it may be out because it is full.
        """
        table = self._table

        def finish(outcome: ColdResult, now: float) -> None:
            self.unlinking -= 1
            if isinstance(outcome, Failure):
                table.doubt_files()

        if names := " ".join(table.take_unlinked()):
            self.unlinking += 1
            self.cold_queue.submit(partial(ColdRemoveParts, names=names), finish, now, TRANSFER_S)

    def _sync(self, now: float) -> None:
        """Sync the next few files. If that fails, their checksums will reveal any damage."""
        table = self._table
        if self._is_syncing or not table.unsynced or not self.is_readable:
            return
        some = [*islice(table.unsynced, SYNCED_PARTS)]
        self._is_syncing = True
        operation = self.recovery.operation(COLD, is_write=True)

        def finish(outcome: ColdResult, now: float) -> None:
            self._is_syncing = False
            if isinstance(outcome, Failure):
                self.recovery.failed(COLD, outcome, now, operation)
                return
            for held in some:
                table.note_synced(held)
            self._sync(now)

        names = " ".join([held.part.name for held in some])
        self.cold_queue.submit(partial(ColdSyncParts, names=names), finish, now, TRANSFER_S)

    def _list(self, now: float) -> None:
        """List the directory to delete unknown files, and request a check for missing ones."""

        def finish(outcome: ColdResult, now: float) -> None:
            if isinstance(outcome, ColdPartDone):
                self._listed = _NAME.finditer(bytes(outcome.data))
                self._remove_strays()
            else:
                self._table.doubt_files()

        self.needs_check = True
        self.cold_queue.submit(ColdListParts, finish, now, DIRECTORY_S)

    def _remove_strays(self) -> None:
        """Go through the next batch of listed file names, and queue unknown files for deletion."""
        names = [*islice(self._listed or (), LISTED_NAMES)]
        if len(names) < LISTED_NAMES:
            self._listed = None
        for name in names:
            digits = name["id"].decode()
            value = None if len(digits) % 2 else self._table.values.get(bytes.fromhex(digits))
            if value is None or not value.has_part(int(name["number"])):
                self._table.unlinked.append(name[0].decode())
