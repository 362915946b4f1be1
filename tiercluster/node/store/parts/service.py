"""Serves requests to find, read, write and drop parts, the files of large values.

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
from tiercluster.errors import SerializationError
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.shares import may_take
from tiercluster.node.common.cold_messages import MAX_TRANSFERS, ColdMovePart, ColdPartDone
from tiercluster.node.common.effects import ACK, Answer, Origin, Outbox, Release
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.store.background import BackgroundBudget, work_of
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.lookup import until_of
from tiercluster.node.store.extra_copies import ExtraCopies
from tiercluster.node.store.second_copies import SecondCopies
from tiercluster.node.store.tiers.cold import NOT_TO_FOLLOW
from tiercluster.operations.parts import PART_PIECES, RELAYED_PIECES, Part, bytes_of, read_part

from .collector import Collector
from .files import PartFiles
from .inliner import Inliner
from .part_table import HeldPart, LargeValue, room_for
from .replicator import WRITER_S, Replicator, UsualHolders, work_of_part
from .room import Room

TICKET_S = 6.0  # within which its connection must arrive; a far client needs seven round trips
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
    held: HeldPart
    order: ColdMovePart
    sender: Sender


class PartService(Job):
    """Serves the requests about parts of large values, and runs their background work.

    It passes ``owner_of`` on to `Collector`, and ``usual_holders`` and ``rule`` to `Replicator`.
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
        rule: SecondCopies,
        background: BackgroundBudget,
    ) -> None:
        self._store = store
        self._files = files
        self._outbox = outbox
        self._table = table = store.parts
        self.replicator = Replicator(view, table, files, peers, usual_holders, rule, background)
        self._background = background
        self._throttle = background.throttle()  # for the copies that arrive
        table.watch_removals(self.replicator.forget)
        self.collector = Collector(table, files, self.replicator, peers, owner_of, store.missing)
        self.extras = ExtraCopies(store, rule, lambda ids: self.room.tell_lacking(ids))
        self.room: Room = Room(view, store, self.collector, outbox, self._are_moving, self.extras)
        self.inliner = Inliner(table, files, outbox, self._has_place, self._note_hit)
        self._rule = rule
        self._offer = ChannelOffer()
        self._tickets: dict[bytes, _Ticket] = {}  # the oldest first
        self._issued = 0
        # The tickets of the transfers that have begun on an open channel, by their requests.
        self._begun: dict[MovePart, bytes] = {}

    @property
    def hits(self) -> int:
        """The number of reads of large values that have found parts on this node."""
        return self._table.counts["hits"]

    def use_offer(self, offer: ChannelOffer) -> None:
        """Use new settings for transfer connections, and cancel the transfers not yet connected.

        Their requesters' credentials may have been revoked.
        """
        self._offer = offer
        self._tickets = {}

    def keep_only(self, admitted: Admitted, now: float) -> None:
        """End the transfers and uploads that the current credentials no longer allow."""
        self._files.keep_only(admitted, now)
        for value in list(self._table.unfinished):
            if not (admitted.knows(value.writer) and admitted.may_write(value.writer, value.key)):
                self._end_upload(value)
        self._files.unlink(now)

    def _end_upload(self, value: LargeValue) -> None:
        """Abort a large value's upload even if its writer is active, and remove incomplete files.

        Complete parts are left to the garbage collector, because the writer may just have made the
        value readable by storing its manifest.
        """
        self._table.note_finished(value)
        for held in [arriving for arriving in value.parts if not arriving.is_stored]:
            self._table.remove(held)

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
        return self.replicator.sole_parts if self._table.held and self._files.is_readable else 0

    @property
    def is_busy(self) -> bool:
        if self._files.is_listing or self.room.is_busy:
            return True
        return bool(self._table.held) and self.replicator.is_busy

    def tick(self, now: float) -> None:
        if self._table.changes or self._store.budget.wanted_bytes:
            if not self._store.is_sealed:
                self.collector.tick(now)
                self.replicator.tick(now)
                self.room.end_loan_if_due(self.replicator)
            self.room.tick(now)
            self._files.tick(now)

    def are_removed(self, values: Iterable[LargeValue]) -> bool:
        """Return whether the files of these dead large values have been deleted from the disk."""
        left = [value for value in values if value in self._table.ended]
        return not (left or self._table.unlinked or self._files.unlinking)

    def _are_moving(self) -> bool:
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
                    return self._find(args, list(map(read_part, args.parts)), origin, now)
                case MovePart():
                    return self._move(args, self._checked(args, body), body, sender, origin, now)
        except SerializationError as error:
            return Status.BAD_REQUEST, Refusal(str(error)), b""
        for id in args.ids:
            self._note_evicted(id, args)
        return ACK

    def _note_evicted(self, id: bytes, drop: DropValues) -> None:
        """Handle another member's eviction: drop the value here too, or recheck its copies."""
        value = self._table.values.get(id)
        budget = self._store.budget
        if value and (drop.limit_bytes, drop.is_short) != NOT_TO_FOLLOW:
            value.note_evicted_elsewhere()
        if drop.is_final or (value and budget.follows(value.band, drop.limit_bytes, drop.is_short)):
            self._table.end(id)
        elif value and (drop.limit_bytes, drop.is_short) == NOT_TO_FOLLOW:
            self._table.doubt(value.parts)
        elif value:
            self.replicator.recheck(value)

    def _find(self, args: FindParts, parts: list[Part], origin: Origin, now: float) -> Answer:
        table = self._table
        for part, hits in zip(parts, args.hits, strict=False):
            if (value := table.values.get(part.id)) and value.key == part.key:
                table.note_hits(value, hits)
        for part in parts:
            if args.ends_lease and part in table.held:
                table.end_lease(table.values[part.id])
        ids = dict.fromkeys(part.id for part in parts if args.use and part in table.held)
        for value in map(table.values.__getitem__, ids):
            value.note_use(now)
            if args.use == Use.HIT:
                self._note_hit(value.id, now)
        if args.use:
            states = bytes([self._state_for_reader(part, origin, now) for part in parts])
        else:
            states = bytes(map(self._files.state_of, parts))
        return Status.OK, PartStates(states, self._files.takes_parts), b""

    def _state_for_reader(self, part: Part, origin: Origin, now: float) -> PartState:
        """Return a part's state. For a silent disk, the reader turns to a replica, or misses."""
        state = self._files.state_of(part)
        if state is not PartState.STORED:
            return state
        value = self._table.values[part.id]
        cost_s = value.cost * value.size_bytes
        return self._files.if_silent(cost_s, until_of(origin, now) - now, now) or state

    def _note_hit(self, id: bytes, now: float) -> None:
        value = self._table.values[id]
        self._table.note_read(value, now)
        self.replicator.recheck(value)

    def _checked(self, args: MovePart, body: bytes) -> Part:
        """Validate a request to read or write a part, and return its description.

        Raises:
            SerializationError: No correct client would send this request.
        """
        part = read_part(args.part)
        size_bytes = args.end - args.start
        is_relayed = args.via == Via.RELAY
        if not part.has_range(args.start, args.end) or (
            is_relayed and size_bytes > bytes_of(RELAYED_PIECES)
        ):
            raise SerializationError("not a range of whole pieces, or too many for one message")
        if len(body) != (size_bytes if is_relayed and args.is_write else 0):
            raise SerializationError("the body does not match the range of the part")
        if args.is_write and part.size_bytes > bytes_of(PART_PIECES):
            raise SerializationError(f"a part has at most {bytes_of(PART_PIECES)} bytes")
        value = self._table.values.get(part.id)
        is_new = args.is_write and part not in self._table.held
        if is_new and value and (value.key != part.key or value.has_part(part.number)):
            raise SerializationError("the part contradicts another of the same value")
        return part

    def _move(
        self, args: MovePart, part: Part, body: bytes, sender: Sender, origin: Origin, now: float
    ) -> Answer | None:
        # A client repeats a request if this node pauses, and uses whichever answer it reads first.
        # Told BUSY, it would wait for its own first transfer, which in turn waits for the client.
        if args.channel and (ticket := self._begun.get(args)):
            return Status.OK, PartMoved(PartState.READY, 0, ticket), b""

        held = self._table.held.get(part)
        if not args.is_copy:
            self._background.note_request(now, work_of(args.end - args.start))
        if args.is_write:
            state = self._state_for_writer(args, part, origin, now)
        else:
            state = self._state_for_reader(part, origin, now)
        if state not in ((PartState.ABSENT, PartState.ARRIVING) if args.is_write else _STORED):
            return _moved(state, held)
        if not self._has_place(sender, now):
            self._table.counts["transfers_deferred"] += 1
            return _moved(PartState.QUEUED if self._files.is_loaded(now) else PartState.BUSY)
        if held is None:
            return self._reserve(args, part, body, sender, origin, now)
        return self._transfer(args, held, body, sender, origin, now)

    def _state_for_writer(
        self, args: MovePart, part: Part, origin: Origin, now: float
    ) -> PartState:
        state = self._files.state_of(part)
        held = self._table.held.get(part)
        if state is PartState.OUT or (state is PartState.ABSENT and not self._files.takes_parts):
            return PartState.NO_DISK
        if args.is_cheap and state is PartState.ABSENT and self._files.has_long_queue(now):
            return PartState.NO_DISK
        cost_s = args.cost * args.value_bytes
        silent = self._files.if_silent(cost_s, until_of(origin, now) - now, now)
        if silent and state in (PartState.ABSENT, PartState.ARRIVING):
            return silent if silent is PartState.BUSY and args.is_patient else PartState.NO_DISK
        if held is None or state is not PartState.ARRIVING:
            return state
        # Writers of one part do no harm to each other, but a second copy need not race the first.
        is_beginning = args.via == Via.CHANNEL or not args.end
        is_raced = args.evicts <= Evicts.LESSER and is_beginning and held.is_active(now, WRITER_S)
        return PartState.BUSY if is_raced or held.is_being_created else state

    def _reserve(
        self, args: MovePart, part: Part, body: bytes, sender: Sender, origin: Origin, now: float
    ) -> Answer | None:
        value = self._table.value_for(part, args.cost, args.hits, args.lease_s)
        counts = self._table.counts
        value.note_writer(sender.application)
        if self.room.exceeds_limit(value, args.value_bytes):
            return _moved(PartState.OVER_QUOTA)
        is_last = args.is_copy and args.evicts > Evicts.LESSER
        is_extra = self.extras.includes(part) and not is_last
        if is_extra and not self._store.budget.admits_extra(room_for(part), value.band):
            return _moved(PartState.NO_ROOM)
        if self._store.budget.crowds_newcomers(room_for(part), value.band, args.evicts):
            return _moved(PartState.NO_ROOM)
        before = counts["large_values_evicted"]
        if args.is_copy and self._rule.is_repair(args.evicts):
            self._store.missing.note_copy(part.size_bytes, now, is_offer=True)
        state = self.room.make(value, part, args.evicts, now)
        evicted = counts["large_values_evicted"] - before
        if state is not PartState.READY:
            return _with_costs(_moved(state), evicted)
        held = self._table.reserve(value, part, now)
        if is_extra:
            self._table.extra[held] = None
        work_s = work_of_part(part)
        rest_ms = self._throttle.spend_for_peer(work_s, now) if args.is_copy else 0
        answer = self._transfer(args, held, body, sender, origin, now)
        return answer and _with_costs(answer, evicted, rest_ms)

    def _transfer(
        self,
        args: MovePart,
        held: HeldPart,
        body: bytes,
        sender: Sender,
        origin: Origin,
        now: float,
    ) -> Answer | None:
        def answer(data: bytes | memoryview = b"") -> Answer:
            is_done = args.is_write and held.is_stored
            return _moved(PartState.STORED if is_done else PartState.READY, held, bytes(data))

        def moved(outcome: ColdPartDone | None, now: float) -> None:
            self._answer_late(origin, answer(outcome.data) if outcome else _moved(PartState.FAILED))

        if args.is_write:
            held.note_writer(now)
            self._table.values[held.part.id].note_writer(sender.application)
        else:
            self._table.values[held.part.id].note_use(now)
        if args.start == args.end or args.start > held.written:  # tell the writer where to go on
            return answer()
        order = ColdMovePart(0, args.part, args.start, args.end, args.is_write, body)
        if args.via == Via.CHANNEL:
            order = replace(order, channel=args.channel, is_patient=args.is_patient)
            ticket = self._ticket(args, held, order, sender, now)
            return Status.OK, PartMoved(PartState.READY, 0, ticket), b""
        is_begun = self._files.move(held, order, moved, now, sender)
        return None if is_begun else _moved(PartState.FAILED)

    def _answer_late(self, origin: Origin, answer: Answer) -> None:
        """Send the answer to a request that has waited for the disk, without awaiting replicas.

        Parts never change, so neither replication nor a new owner can invalidate the answer.
        """
        self._outbox.append(Release(origin, answer, is_good=True))

    # --- channels ---------------------------------------------------------------------------------

    def _has_place(self, sender: Sender, now: float) -> bool:
        """Return whether the limit on concurrent transfers lets this sender begin another.

        A transfer that is authorized but not yet connected counts until its ticket expires.
        """
        for number in [number for number, ticket in self._tickets.items() if ticket.expires <= now]:
            del self._tickets[number]
        places = Counter([ticket.sender.application for ticket in self._tickets.values()])
        places.update([transfer.sender.application for transfer in self._files.moving.values()])
        return may_take(places, sender.application, self._store.memory.transfers(MAX_TRANSFERS))

    def _ticket(
        self, args: MovePart, held: HeldPart, order: ColdMovePart, sender: Sender, now: float
    ) -> bytes:
        offer = self._offer
        self._issued = self._issued + 1
        if not offer.port:
            return b""
        drawn = hmac.digest(offer.secret, b"%d" % self._issued, "sha256")
        ticket = ChannelTicket(
            offer.port, drawn[:NUMBER_BYTES], drawn[NUMBER_BYTES:], offer.fingerprint
        )
        order = replace(order, ticket=ticket.pack(), identity=offer.identity)
        if order.channel:
            self._begun[args] = order.ticket

            def forget(*_: object) -> None:
                self._begun.pop(args, None)

            if not self._files.move(held, order, forget, now, sender):
                forget()
        else:
            self._tickets[ticket.number] = _Ticket(now + TICKET_S, held, order, sender)
        return order.ticket

    def connected(self, number: bytes, descriptor: int, now: float) -> None:
        """Begin the transfer on a new connection, if it has presented a valid ticket's number."""
        if (found := self._tickets.pop(number, None)) and now < found.expires:
            order = replace(found.order, descriptor=descriptor)
            self._files.move(found.held, order, lambda *_: None, now, found.sender)


_STORED = (PartState.STORED,)


def _with_costs(answer: Answer, evicted: int, rest_ms: int = 0) -> Answer:
    status, fields, body = answer
    assert isinstance(fields, PartMoved)
    return status, replace(fields, evicted=evicted, rest_ms=rest_ms), body


def _moved(state: PartState, held: HeldPart | None = None, data: bytes = b"") -> Answer:
    return Status.OK, PartMoved(state, held.written if held else 0), data
