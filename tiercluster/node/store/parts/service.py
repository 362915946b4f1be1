"""Serves requests to find, read, write and drop parts, the files of large values.

A part's bytes are either *relayed* inside requests and answers, or travel over a channel, a direct
connection to the disk process.

The shard decides on each request, and the cold process moves the bytes.

    MovePart --a write of a new part--> room is made; the first bytes will create its file --.
        |<-----------------------------------------------------------------------------------'
        |--by CHANNEL--> a ticket --its connection arrives--> the cold process takes that over
        '--by RELAY--> the cold process reads or writes a few pieces --> the answer

These requests need no lease and no ownership: a part never changes, so any copy of it is right.
"""

from __future__ import annotations

import hmac
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from tiercluster.cluster.large.tickets import NUMBER_BYTES, ChannelTicket
from tiercluster.cluster.protocol.messages import (
    DropValues,
    Evicts,
    FindParts,
    MovePart,
    PartMoved,
    PartState,
    PartStates,
    Refusal,
    Sender,
    Status,
    Use,
    Via,
)
from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.shares import may_take
from tiercluster.node.common.cold_messages import MAX_TRANSFERS, ColdMovePart, ColdPartDone
from tiercluster.node.common.effects import ACK, Answer, Origin, Outbox, Release
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.store.background import BackgroundBudget, estimate_work_s
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.lookup import deadline_of
from tiercluster.node.store.extra_copies import ExtraCopies
from tiercluster.node.store.second_copies import SecondCopies
from tiercluster.node.store.tiers.cold import RESEND_VALUE
from tiercluster.operations.parts import PART_PIECES, RELAYED_PIECES, Part, bytes_of, read_part

from .collector import Collector
from .files import PartFiles
from .inliner import Inliner
from .part_table import MAX_TOMBSTONES, HeldPart, LargeValue, disk_bytes_of
from .replicator import WRITER_HEAD_START_S, Replicator, UsualHolders, estimate_part_work_s
from .room import Room

# Within which its connection must arrive; a far client needs seven round trips.
TICKET_LIFETIME_S = 6.0
COUNTERS = (
    *("large_values_evicted", "large_values_collected", "large_values_lost"),
    *("large_values_not_admitted", "parts_copied", "parts_lost"),
    *("part_bytes_direct", "part_bytes_relayed", "transfers_deferred"),
)


@dataclass(frozen=True, slots=True)
class ChannelOffer:
    """The settings with which this node offers channels: TCP connections for moving parts.

    Attributes:
        port: The direct port; 0 if no channels are offered.
        secret: Random bytes from which tickets are derived.
        fingerprint: The fingerprint of the certificate; empty without TLS.
        identity: The certificate and its key in PEM; empty without TLS.
    """

    port: int = 0
    secret: bytes = field(default=b"", repr=False)
    fingerprint: bytes = b""
    identity: bytes = field(default=b"", repr=False)


class _Ticket(NamedTuple):
    """An authorized transfer of a part, for which the requester has yet to connect."""

    expires: float
    held_part: HeldPart
    command: ColdMovePart
    sender: Sender


class _TransferRequest(NamedTuple):
    """A validated request to read or write a range of a part."""

    args: MovePart
    part: Part
    body: bytes
    sender: Sender
    origin: Origin


class PartService(Job):
    """Serves the requests about parts of large values, and runs their background work.

    It passes ``owner_of`` on to `Collector`, and ``usual_holders`` and ``copy_rules`` to
    `Replicator`.
    """

    def __init__(
        self,
        view: MapView,
        store: EntryStore,
        files: PartFiles,
        peers: PeerRequests,
        outbox: Outbox,
        owner_of: Callable[[int], str],
        usual_holders: UsualHolders,
        copy_rules: SecondCopies,
        background: BackgroundBudget,
    ) -> None:
        table = store.parts
        self._table = table
        self._store = store
        self._files = files
        self._outbox = outbox
        self._copy_rules = copy_rules
        self._also_evicted = Recent[bytes, bool](MAX_TOMBSTONES)  # by id, after a peer's eviction
        self._background = background

        self.replicator = Replicator(
            view=view,
            table=table,
            files=files,
            peers=peers,
            usual_holders=usual_holders,
            copy_rules=copy_rules,
            background=background,
        )
        table.watch_removals(self.replicator.forget)
        self._throttle = background.throttle()  # for the copies that arrive

        self.collector = Collector(
            table=table,
            files=files,
            replicator=self.replicator,
            peers=peers,
            owner_of=owner_of,
            missing=store.missing,
        )
        self.extras = ExtraCopies(
            store, copy_rules, on_parts_gone=lambda ids: self.room.request_new_copies(ids)
        )
        self.room: Room = Room(
            view=view,
            store=store,
            collector=self.collector,
            outbox=outbox,
            may_have_parts_to_send=self._may_have_parts_to_send,
            extras=self.extras,
        )
        self.inliner = Inliner(
            table=table,
            files=files,
            outbox=outbox,
            may_start_transfer=self._may_start_transfer,
            note_hit=self._note_hit,
        )

        # Transfers over channels, each of which needs a ticket.
        self._channel_settings = ChannelOffer()
        self._issued_count = 0
        self._unused_tickets: dict[bytes, _Ticket] = {}  # by number; the oldest first
        self._tickets_in_use: dict[MovePart, bytes] = {}  # on an open channel, by request

    @property
    def hits(self) -> int:
        """The number of reads of large values that have found parts on this node."""
        return self._table.counts["hits"]

    def use_offer(self, offer: ChannelOffer) -> None:
        """Use new settings for transfer connections, and cancel the transfers not yet connected.

        Their requesters' credentials may have been revoked.
        """
        self._channel_settings = offer
        self._unused_tickets = {}

    def keep_only(self, admitted: Admitted, now: float) -> None:
        """End the transfers and uploads that the current credentials no longer allow."""
        self._files.abort_revoked_transfers(admitted, now)
        for value in list(self._table.unfinished_uploads):
            if admitted.knows(value.writer) and admitted.may_write(value.writer, value.key):
                continue

            # Abort the upload even if its writer is active. Complete parts are left to the garbage
            # collector, as the writer may just have made the value readable by storing a manifest.
            self._table.note_finished(value)
            for held_part in [arriving for arriving in value.parts if not arriving.is_stored]:
                self._table.remove(held_part)
        self._files.unlink(now)

    def counters(self) -> Counters:
        return (
            ("parts_held", len(self._table)),
            ("parts_to_copy", self.replicator.missing if self._files.is_readable else 0),
            ("parts_without_room", self.replicator.without_room),
            *((name, self._table.counts[name]) for name in COUNTERS),
        )

    @property
    def sole_parts(self) -> int:
        """The number of parts to copy elsewhere before this node stops; 0 if unreadable."""
        return (
            self.replicator.sole_parts if self._table.held_parts and self._files.is_readable else 0
        )

    @property
    def is_busy(self) -> bool:
        if self._files.is_listing or self.room.is_busy:
            return True
        return bool(self._table.held_parts) and self.replicator.is_busy

    def tick(self, now: float) -> None:
        """Run the background work for parts, unless this node has never had or needed one."""
        if not (self._table.change_count or self._store.budget.requested_bytes):
            return

        if not self._store.is_frozen_for_shutdown:
            self.collector.tick(now)
            self.replicator.tick(now)
            self.room.end_loan_if_due(self.replicator)
        self.room.tick(now)
        self._files.tick(now)

    def are_removed(self, values: Iterable[LargeValue]) -> bool:
        """Return whether the files of these dead large values have been deleted from the disk."""
        still_in_table = [value for value in values if value in self._table.dead_values]
        return not (
            still_in_table or self._table.files_to_unlink or self._files.running_unlink_count
        )

    def _may_have_parts_to_send(self) -> bool:
        """Return whether some parts may still have to be sent to other nodes."""
        return self.replicator.missing > 0 or not self._files.takes_parts

    # --- requests ---------------------------------------------------------------------------------

    def handle(
        self,
        args: FindParts | MovePart | DropValues,
        body: bytes,
        sender: Sender,
        origin: Origin,
        now: float,
    ) -> Answer | None:
        """Answer a request about parts, or return None if the answer will be sent later."""
        try:
            match args:
                case FindParts():
                    parts = [read_part(packed) for packed in args.parts]
                    return self._handle_find(args, parts, origin, now)
                case MovePart():
                    part = self._validate(args, body)
                    return self._handle_transfer_request(
                        _TransferRequest(args, part, body, sender, origin), now
                    )
        except SerializationError as error:
            return Status.BAD_REQUEST, Refusal(str(error)), b""

        # The remaining kind of request is DropValues.
        for value_id in args.ids:
            self._handle_peer_eviction(value_id, args)
        return ACK

    def _handle_peer_eviction(self, value_id: bytes, drop: DropValues) -> None:
        """Handle a peer's notice that it has dropped a large value.

        A final notice ends the value. Otherwise this node evicts its own parts if its disk would
        soon do so anyway, or else checks whether the value needs another copy. It must not mark the
        value as dead, since that spreads to the nodes that have room for their copies.
        """
        value = self._table.values.get(value_id)
        if value is None:
            if drop.is_final:
                self._table.mark_dead(value_id)  # so that its parts are refused from now on
            return

        # The notice normally has the size limit of the peer's disk. A special value in its place
        # says that the peer has only lost its copy, or is still joining, and wants the value again.
        wants_new_copy = (drop.limit_bytes, drop.is_short) == RESEND_VALUE
        if not wants_new_copy:
            self._table.note_evicted(value)

        if drop.is_final:
            self._table.mark_dead(value_id)
        elif self._store.budget.should_also_evict(value.band, drop.limit_bytes, drop.is_short):
            self._table.remove_value(value)
            self._also_evicted.put(value_id, value=True)
        elif wants_new_copy:
            self._table.mark_unverified(value.parts)
        else:
            self.replicator.recheck(value)

    def _handle_find(
        self, args: FindParts, parts: list[Part], origin: Origin, now: float
    ) -> Answer:
        """Tell a client or another node which of these parts this node has."""
        table = self._table

        # Another node sends its hit counts along, so that all nodes evict in the same order.
        for part, hits in zip(parts, args.hits, strict=False):
            value = table.values.get(part.id)
            if value is not None and value.key == part.key:
                table.note_hits(value, hits)

        if args.ends_lease:  # the requester has finished its upload, and no longer reserves it
            for part in parts:
                if part in table.held_parts:
                    table.end_lease(table.values[part.id])

        if args.use:  # the requester is about to read the parts
            is_hit = args.use == Use.HIT
            value_ids = dict.fromkeys(part.id for part in parts if part in table.held_parts)
            for value_id in value_ids:
                table.values[value_id].note_use(now)
                if is_hit:
                    self._note_hit(value_id, now)
            states = [self._state_for_reader(part, origin, now) for part in parts]
        else:
            states = [self._files.state_of(part) for part in parts]
        return Status.OK, PartStates(bytes(states), self._files.takes_parts), b""

    def _state_for_reader(self, part: Part, origin: Origin, now: float) -> PartState:
        """Return a part's state for a reader, who is sent elsewhere if the disk hangs."""
        state = self._files.state_of(part)
        if state is not PartState.STORED:
            return state

        value = self._table.values[part.id]
        compute_time_s = value.cost * value.size_bytes
        patience_s = deadline_of(origin, now) - now
        unresponsive_state = self._files.state_if_unresponsive(compute_time_s, patience_s, now)
        return state if unresponsive_state is None else unresponsive_state

    def _note_hit(self, value_id: bytes, now: float) -> None:
        """Count a read of a large value, and have the new count sent to its other holders."""
        value = self._table.values[value_id]
        self._table.note_read(value, now)
        self.replicator.recheck(value)

    def _validate(self, args: MovePart, body: bytes) -> Part:
        """Validate a request to read or write a part, and return its description.

        Raises:
            SerializationError: No correct client would send this request.
        """
        part = read_part(args.part)
        range_bytes = args.end - args.start
        is_relayed = args.via == Via.RELAY  # the bytes travel in the request or its answer

        is_too_large = is_relayed and range_bytes > bytes_of(RELAYED_PIECES)
        if not part.has_range(args.start, args.end) or is_too_large:
            raise SerializationError(
                "the requested byte range of a large value is misaligned, out of bounds, or too "
                "long for one message"
            )

        expected_body_bytes = range_bytes if is_relayed and args.is_write else 0
        if len(body) != expected_body_bytes:
            raise SerializationError(
                "the size of the request body does not match the requested range of a large value"
            )

        if args.is_write and part.size_bytes > bytes_of(PART_PIECES):
            raise SerializationError(
                f"one part of a large value can have at most {bytes_of(PART_PIECES)} bytes"
            )

        is_new_part = args.is_write and part not in self._table.held_parts
        if is_new_part and self._conflicts_with_stored_part(part):
            raise SerializationError(
                "this part of a large value conflicts with a part that the node already has"
            )
        return part

    def _conflicts_with_stored_part(self, part: Part) -> bool:
        """Return whether a new part has the id of another key's value, or a number in use."""
        value = self._table.values.get(part.id)
        if value is None:
            return False
        if value.key != part.key:
            return True

        existing = value.find_part(part.number)
        if existing is None:
            return False
        # A part that is still arriving may turn out shorter than its writer has announced.
        may_be_same_part = not existing.is_stored and existing.part.size_bytes > part.size_bytes
        return not may_be_same_part

    def _handle_transfer_request(self, request: _TransferRequest, now: float) -> Answer | None:
        """Serve a request to read or write a part. Return None if the answer is sent later."""
        args = request.args

        # On a channel that is already open, a transfer begins as soon as its ticket is issued. If
        # the client repeats its request, send that ticket again. A refusal would leave the transfer
        # waiting for the client, and the client waiting for the transfer to end.
        is_retry_of_running_transfer = args.channel and args in self._tickets_in_use
        if is_retry_of_running_transfer:
            return _answer_with_ticket(self._tickets_in_use[args])

        is_from_client = not args.is_copy  # as opposed to a node that replicates the part
        if is_from_client:
            self._background.note_request(now, estimate_work_s(args.end - args.start))

        held_part = self._table.held_parts.get(request.part)  # None if this node lacks the part
        refusal = self._refusal_of_transfer(request, held_part, now)
        if refusal is not None:
            return refusal

        if not self._may_start_transfer(request.sender, now):
            # Too many transfers are running. QUEUED says that the disk itself has a backlog.
            self._table.counts["transfers_deferred"] += 1
            return _answer_with_state(
                PartState.QUEUED if self._files.is_disk_busy(now) else PartState.BUSY
            )
        if held_part is None:
            return self._reserve_and_transfer(request, now)
        return self._transfer(request, held_part, now)

    def _refusal_of_transfer(
        self, request: _TransferRequest, held_part: HeldPart | None, now: float
    ) -> Answer | None:
        """Return the answer if the part's state rules out the read or write, or else None.

        ``held_part`` is this node's record of the part, if it has one.
        """
        if not request.args.is_write:
            state = self._state_for_reader(request.part, request.origin, now)
            can_read = state == PartState.STORED
            return None if can_read else _answer_with_state(state, held_part)

        # A client that does not know a part's size yet announces an upper bound. So the same part
        # may already be arriving under a larger size, and that version is removed. But a node that
        # is only sending a copy waits for that write, as long as it is active.
        if held_part is None:
            value = self._table.values.get(request.part.id)
            unfinished_part = None if value is None else value.find_part(request.part.number)
            if unfinished_part is not None:
                if request.args.is_copy and unfinished_part.is_active(now, WRITER_HEAD_START_S):
                    return _answer_with_state(PartState.BUSY)
                self._table.remove(unfinished_part)

        state = self._state_for_writer(request.args, request.part, request.origin, now)
        can_write = state in (PartState.ABSENT, PartState.ARRIVING)
        return None if can_write else _answer_with_state(state, held_part)

    def _state_for_writer(
        self, args: MovePart, part: Part, origin: Origin, now: float
    ) -> PartState:
        """Return the state of a part as it is reported to somebody who wants to write it.

        The write may go ahead only if that is ABSENT or ARRIVING. NO_DISK sends the writer to
        another node, and BUSY makes it ask again.
        """
        if not args.is_copy and self._also_evicted.get(part.id):
            return PartState.ENDED  # The upload's earlier parts may be gone, so it must fail.

        state = self._files.state_of(part)
        is_absent = state is PartState.ABSENT
        if state is PartState.OUT or (is_absent and not self._files.takes_parts):  # no working disk
            return PartState.NO_DISK
        if is_absent and args.is_cheap and self._files.has_long_queue(now):
            return PartState.NO_DISK  # recomputing the value is quicker than waiting

        # If the disk has stopped responding, the writer is sent to another node, unless it is
        # willing to wait and its value is worth it.
        compute_time_s = args.cost * args.value_bytes
        patience_s = deadline_of(origin, now) - now
        unresponsive_state = self._files.state_if_unresponsive(compute_time_s, patience_s, now)
        needs_writing = state in (PartState.ABSENT, PartState.ARRIVING)
        if needs_writing and unresponsive_state is not None:
            is_worth_waiting = unresponsive_state is PartState.BUSY
            return PartState.BUSY if is_worth_waiting and args.is_patient else PartState.NO_DISK

        if state is PartState.ARRIVING:
            held_part = self._table.held_parts.get(part)
            if held_part is not None and _must_wait_for_other_writer(args, held_part, now):
                return PartState.BUSY
        return state

    def _reserve_and_transfer(self, request: _TransferRequest, now: float) -> Answer | None:
        """Make room for a new part, and begin to write it. Return None to answer later."""
        args = request.args
        part = request.part
        value = self._table.value_for(part, args.cost, args.hits, args.lease_s)
        value.note_writer(request.sender.application)

        # An extra copy, which this node stores only in place of an absent node, may use only spare
        # room. A value's last copy is exempt, and is recognized by its higher eviction limit.
        is_last_copy = args.is_copy and args.evicts > Evicts.LESSER
        is_extra_copy = self.extras.includes(part) and not is_last_copy

        # Some parts are refused without any eviction.
        if self.room.refuse_if_over_quota(value, args.value_bytes):
            return _answer_with_state(PartState.OVER_QUOTA)
        budget = self._store.budget
        needed_bytes = disk_bytes_of(part)
        if is_extra_copy and not budget.admits_extra_copy(needed_bytes, value.band):
            return _answer_with_state(PartState.NO_ROOM)
        if budget.would_use_write_reserve(needed_bytes, value.band, args.evicts):
            return _answer_with_state(PartState.NO_ROOM)

        # Make room, and count the values that are evicted for it.
        evictions_before = self._table.counts["large_values_evicted"]
        if args.is_copy and self._copy_rules.is_repair(args.evicts):
            # What a repair evicts may be lost because of a fault, and has to be reported.
            self._store.missing.note_copy(part.size_bytes, now, is_offer=True)
        state = self.room.make_room(value, part, args.evicts, now)
        evicted_count = self._table.counts["large_values_evicted"] - evictions_before
        if state is not PartState.READY:
            return _add_evictions_and_pause(_answer_with_state(state), evicted_count)

        held_part = self._table.reserve(value, part, now)
        if is_extra_copy:
            self._table.extra_copies[held_part] = None

        # Replication is background work, so its sender may be asked to pause.
        pause_ms = 0
        if args.is_copy:
            pause_ms = self._throttle.spend_for_peer(estimate_part_work_s(part), now)

        answer = self._transfer(request, held_part, now)
        if answer is None:
            return None
        return _add_evictions_and_pause(answer, evicted_count, pause_ms)

    def _transfer(
        self, request: _TransferRequest, held_part: HeldPart, now: float
    ) -> Answer | None:
        """Start to read or write the requested bytes. Return None if the answer is sent later."""
        args = request.args
        value = self._table.values[held_part.part.id]
        if args.is_write:
            held_part.note_writer(now)
            value.note_writer(request.sender.application)
        else:
            value.note_use(now)

        # For an empty range, or one beyond the file's end, only say where to continue.
        if args.start == args.end or args.start > held_part.written:
            return _answer_with_progress(args, held_part)

        command = ColdMovePart(
            request_id=0,
            part=args.part,
            start=args.start,
            end=args.end,
            is_write=args.is_write,
            data=request.body,
        )
        # The bytes either travel over a direct connection (channel), for which the requester gets
        # a ticket, or inside this request and its answer.
        if args.via == Via.CHANNEL:
            command = replace(command, channel=args.channel, is_patient=args.is_patient)
            return _answer_with_ticket(
                self._issue_ticket(args, held_part, command, request.sender, now)
            )

        return self._relay(request, held_part, command, now)

    def _relay(
        self, request: _TransferRequest, held_part: HeldPart, command: ColdMovePart, now: float
    ) -> Answer | None:
        """Have the disk read or write bytes that travel inside the request or its answer.

        The answer is sent when the disk has finished. Only a failure to start is returned at once.
        """

        def on_done(outcome: ColdPartDone | None, now: float) -> None:
            if outcome:
                answer = _answer_with_progress(request.args, held_part, outcome.data)
            else:
                answer = _answer_with_state(PartState.FAILED)

            # The answer does not await the replicas. Parts never change, so neither replication nor
            # a new owner can invalidate it.
            self._outbox.append(Release(request.origin, answer, is_good=True))

        has_begun = self._files.start_transfer(held_part, command, on_done, now, request.sender)
        return None if has_begun else _answer_with_state(PartState.FAILED)

    # --- channels ---------------------------------------------------------------------------------

    def _may_start_transfer(self, sender: Sender, now: float) -> bool:
        """Return whether the limit on concurrent transfers lets this sender begin another.

        A transfer also counts while its requester has a ticket for it, but has not connected yet.
        """
        # Forget the tickets whose requesters have not connected in time.
        expired_numbers = [
            number for number, ticket in self._unused_tickets.items() if ticket.expires <= now
        ]
        for number in expired_numbers:
            del self._unused_tickets[number]

        transfers_by_application = Counter(
            [ticket.sender.application for ticket in self._unused_tickets.values()]
        )
        transfers_by_application.update(
            [transfer.sender.application for transfer in self._files.running_transfers.values()]
        )

        # The limit depends on the node's memory, and applications get fair shares of it.
        max_transfers = self._store.memory.transfers(MAX_TRANSFERS)
        return may_take(transfers_by_application, sender.application, max_transfers)

    def _issue_ticket(
        self, args: MovePart, held_part: HeldPart, command: ColdMovePart, sender: Sender, now: float
    ) -> bytes:
        """Authorize one transfer over a direct TCP connection (a channel), and return its ticket.

        The result is empty if this node offers no channels.
        """
        settings = self._channel_settings
        self._issued_count += 1
        if not settings.port:
            return b""

        # Each ticket gets its own unguessable number and secret, derived from the node's secret.
        random_bytes = hmac.digest(settings.secret, b"%d" % self._issued_count, "sha256")
        number = random_bytes[:NUMBER_BYTES]
        secret = random_bytes[NUMBER_BYTES:]
        packed_ticket = ChannelTicket(settings.port, number, secret, settings.fingerprint).pack()
        command = replace(command, ticket=packed_ticket, identity=settings.identity)

        if not command.channel:  # the transfer begins when the requester connects
            self._unused_tickets[number] = _Ticket(
                now + TICKET_LIFETIME_S, held_part, command, sender
            )
            return packed_ticket

        # The channel is open, so the transfer begins at once. While it runs, its ticket is kept for
        # retries of the request.
        def forget_ticket(outcome: ColdPartDone | None, now: float) -> None:
            self._tickets_in_use.pop(args, None)

        self._tickets_in_use[args] = command.ticket
        has_begun = self._files.start_transfer(held_part, command, forget_ticket, now, sender)
        if not has_begun:
            self._tickets_in_use.pop(args, None)
        return packed_ticket

    def connected(self, number: bytes, descriptor: int, now: float) -> None:
        """Begin the transfer on a new connection, if it has presented a valid ticket's number."""
        ticket = self._unused_tickets.pop(number, None)
        if ticket is None or now >= ticket.expires:
            return

        command = replace(ticket.command, descriptor=descriptor)
        self._files.start_transfer(
            ticket.held_part, command, lambda outcome, now: None, now, ticket.sender
        )


def _must_wait_for_other_writer(args: MovePart, held_part: HeldPart, now: float) -> bool:
    """Return whether a write must wait, because somebody else is already writing the same part.

    Two writers do no harm once the file exists, since both write the same bytes. But a node that
    only adds a redundant copy need not begin while the first writer is active.
    """
    if held_part.is_being_created:
        return True

    is_redundant_copy = args.evicts <= Evicts.LESSER  # such a copy may evict little or nothing
    is_first_request = args.via == Via.CHANNEL or args.end == 0  # relays begin with no bytes
    is_other_writer_active = held_part.is_active(now, WRITER_HEAD_START_S)
    return is_redundant_copy and is_first_request and is_other_writer_active


def _answer_with_ticket(ticket: bytes) -> Answer:
    """Build the answer that allows a transfer over a channel."""
    return Status.OK, PartMoved(PartState.READY, written=0, ticket=ticket), b""


def _answer_with_progress(
    args: MovePart, held_part: HeldPart, data: bytes | memoryview = b""
) -> Answer:
    """Build the answer to a successful read or write, with the ``data`` that was read."""
    is_write_complete = args.is_write and held_part.is_stored
    state = PartState.STORED if is_write_complete else PartState.READY
    return _answer_with_state(state, held_part, bytes(data))


def _add_evictions_and_pause(answer: Answer, evicted: int, rest_ms: int = 0) -> Answer:
    """Add to an answer how many values were evicted, and how long the sender should pause."""
    status, fields, body = answer
    assert isinstance(fields, PartMoved)
    return status, replace(fields, evicted=evicted, rest_ms=rest_ms), body


def _answer_with_state(
    state: PartState, held_part: HeldPart | None = None, data: bytes = b""
) -> Answer:
    """Build the answer to a `MovePart`, which says how many bytes of the part are written."""
    return Status.OK, PartMoved(state, held_part.written if held_part else 0), data
