"""A data request from its arrival to its answer.

    arrived --its id is known--> the answer that was saved for it (`retries`)
            --the gate refuses it--> refused, and nothing has been applied
            --> its verb (`entries/verbs.py`) -----------needs a disk or a replica--> LateAnswer
                   |                                                                     |
                   v                                                                     |
                answered <---------------------------------------------------------------'
                   |--the ledger lacks a change of its keys--> held (`ledger/writer.py`) --> again
                   |--a replica lacks a change of its keys--> held (`sender`) --> Release
                   v                                                                 |
                the answer is saved for a retry, and sent <--------------------------'

An answer that has waited is sent only if its keys have kept their owner meanwhile. While a working
disk or a new map causes the wait, the sender is told so (`Replies.tell_waiting`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import takewhile

from tiercluster.cluster.protocol.messages import (
    MISS,
    NO_CLIENT,
    REPEATABLE_WRITES,
    WRITES,
    Get,
    Handler,
    Kind,
    MapUpdate,
    Refusal,
    Reply,
    Request,
    Result,
    Slow,
    Status,
    Stored,
    Values,
    kinds_for,
)
from tiercluster.cluster.protocol.round_trip import RECEIVING_S
from tiercluster.cluster.protocol.routing import slot_of, slots_of
from tiercluster.node.common.effects import (
    Answer,
    FromItself,
    InnerEffect,
    LateAnswer,
    Origin,
    Outbox,
    Release,
    Remembered,
    SetKeys,
    ToClient,
    ToItself,
)
from tiercluster.node.common.map_view import MapView
from tiercluster.node.peers.membership.serving_lease import ServingLease
from tiercluster.node.peers.membership.slots import SlotOwnership, SlotState
from tiercluster.node.store.background import BackgroundBudget

from .engine import ShardEngine
from .refused_bodies import RefusedBodies
from .retries import REPLICATED, Retries, SavedAnswer, answer_for_all, is_set, rest_of
from .status import MAX_CALL_S, StatusReports

DATA = WRITES | kinds_for(Handler.READ, Handler.READ_ALL)
WHOLE_NODE = kinds_for(Handler.READ_ALL, Handler.WRITE_ALL)

_ITSELF = b"\0itself"  # in place of a connection; compared by identity
_NOT_KNOWN = "the keys have another owner"
_UNSEEN = "this node has not seen all writes of the key since the first attempt"
_REFUSED_BEFORE = SavedAnswer(Status.RETRY, Refusal("a duplicate of this request was refused"))
_MAY_ADD = Kind.STORE, Kind.INCR
_OVER_QUOTA = "the namespace is above its quota, and is written faster than it can be evicted"
_SERVED = int(SlotState.SERVED)
_RETRY = Status.RETRY  # avoids a slow enum lookup
_WAITING = Refusal("")

MAX_DEFERRED_S = 150.0  # a request that has waited for longer gets no further signs of life


class Requests:
    """Serves the data requests of clients, and remembers writes so as to recognize retries."""

    def __init__(
        self, engine: ShardEngine, gate: RequestGate, replies: Replies, reports: StatusReports
    ) -> None:
        self._engine = engine
        self._verbs = engine.verbs
        self._sender = engine.sender
        self._ledger_index = engine.store.ledger_index
        self._accounts = engine.store.accounts
        self._gate = gate
        self._view = engine.view
        self._replies = replies
        self._reports = reports
        self.retries = Retries(engine)
        self._bodies = RefusedBodies(engine.store.memory)
        self._again: dict[tuple[bytes, int], Origin] = {}  # newest retry of each write that waits

    def expire(self, now: float) -> None:
        self.retries.expire(now)
        self._bodies.expire(now)
        self._replies.expire(now)
        self._again = {
            idempotency_key: o
            for idempotency_key, o in self._again.items()
            if self.retries.answers.knows(*idempotency_key) or self._replies.holds(*idempotency_key)
        }

    # --- requests ---------------------------------------------------------------------------------

    def serve(self, origin: Origin, request: Request, now: float, has_room: bool = True) -> None:
        """Handle a data request, whose keys are in ``origin``."""
        is_write = request.kind in WRITES
        # A write that waits for a disk may outlast the record of its id.
        if is_write and (
            self.retries.answers.knows(request.client, request.rid)
            or (request.retry and self._replies.holds(request.client, request.rid))
        ):
            known = self.retries.answers.answer(request.client, request.rid)
            if known is not None:
                self._say(origin, known, now)
            else:  # not answered yet; the connection of the first attempt may be gone
                self._again[request.client, request.rid] = origin
                self._replies.defer(origin, now)
            return
        if is_write:
            origin.deadline = origin.kept_until = origin.deadline or now + MAX_CALL_S
            if request.slow:
                origin.kept_until += request.slow.kept_ms / 1000
                if (whole := self._with_body(request, request.slow)) is None:
                    text = "the value of the refused request is no longer kept"
                    self._turn_down(origin, request, Status.RETRY, text, now, lacks_body=True)
                    return
                request = whole
        if (
            is_write
            and request.retry
            and self.retries.may_have_forgotten(request, origin.kept_until)
        ):
            # This comes before the gate:
            # 1. An INCR is applied, its answer is lost, and its record is dropped for lack of room.
            # 2. Its retry arrives while the lease has lapsed, and the gate refuses it.
            # 3. A refusal says that nothing was applied, so the client counts again under a new id.
            text = "too many writes to remember"
            self._turn_down(origin, request, Status.UNKNOWN_OUTCOME, text, now)
            return
        slots = slots_of(origin.keys)
        admission = self._gate.check(request, slots, now) if has_room else _NO_ROOM
        if admission is not PASS:
            self._reports.count_refused(admission.status)
            if admission is _HANDOFF and self._view.is_spreading(now):
                self._replies.send_waiting(origin, now)
            self._turn_down(origin, request, admission.status, admission.text, now)
            return
        if not request.prior:
            self._apply(origin, request, slots, now)
        elif is_set(request):
            self._retry_set(origin, request, slots, now)
        else:
            self._retry_other(origin, request, slots, now)

    def _with_body(self, request: Request, slow: Slow) -> Request | None:
        """Complete a retried write with the large body that was kept from its refused attempt.

        Instead of resending the body, the client gives that attempt's id in ``slow.body_of``.
        Return the request unchanged if it gives none, and None if the body is no longer kept.
        """
        if not slow.body_of:
            return request
        body = self._bodies.pop(request.client, slow.body_of)
        return replace(request, body=body) if len(body) == slow.body_bytes else None

    def _apply(self, origin: Origin, request: Request, slots: Sequence[int], now: float) -> None:
        if request.kind in WRITES:
            if self._sender.is_full(slots):
                self._reports.count_refused(Status.SHED)
                self._turn_down(
                    origin, request, Status.SHED, "the replicas of these keys are lagging", now
                )
                return
            is_limited = self._accounts and request.kind in _MAY_ADD
            if is_limited and not self._engine.quotas.admits(origin.keys, now):
                self._turn_down(origin, request, Status.RETRY, _OVER_QUOTA, now)
                return
            self.retries.answers.begin(
                request.client,
                request.rid,
                origin.kept_until,
                now,
                None,
                request.sender.application,
            )
            origin.client = request.client
        fields = request.fields
        if type(fields) is Get:
            origin.claims = fields.claims
            origin.sender = request.sender
            answer = self._verbs.get(fields, slots, origin, now)
        else:
            answer = self._verbs.handle(request, slots, origin, now)
        if answer:
            self._answer(origin, answer, now)
        else:
            self._replies.defer(origin, now)

    def _retry_set(
        self, origin: Origin, request: Request, slots: Sequence[int], now: float
    ) -> None:
        """Handle a SET retried after a change of owner: store only the keys not stored before.

        If this node cannot tell which those are, respond with UNKNOWN_OUTCOME.
        """
        done = self.retries.earlier_versions(request, slots, now)
        if done is None:
            self._turn_down(origin, request, Status.UNKNOWN_OUTCOME, _UNSEEN, now)
            return
        origin.prior = request.prior
        origin.done = done
        rest = rest_of(request, done)
        self._apply(origin, rest, slots_of(keys_of(rest)), now)

    def _retry_other(
        self, origin: Origin, request: Request, slots: Sequence[int], now: float
    ) -> None:
        """Handle the retry of a write, other than a SET, that an earlier owner may have applied."""
        earlier = self.retries.earlier_answer(request, slots, now)
        if earlier is None:
            origin.is_in_doubt = request.kind not in REPEATABLE_WRITES
            self._apply(origin, request, slots, now)
        elif isinstance(earlier.fields, Refusal):
            self._turn_down(origin, request, earlier.status, earlier.fields.text, now)
        else:
            # Other replicas of the lost owner may lack the write until they confirm our resend.
            self._remember(origin, request, None, now)
            origin.client = request.client
            self._answer(origin, (earlier.status, earlier.fields, b""), now)

    def _remember(
        self, origin: Origin, write: Request, answer: SavedAnswer | None, now: float
    ) -> None:
        """Remember a write that is not applied here, so that its duplicates are not either."""
        self.retries.answers.begin(
            write.client, write.rid, origin.kept_until, now, answer, write.sender.application
        )

    def _say(self, origin: Origin, known: SavedAnswer, now: float) -> None:
        self._replies.send(origin, known.status, known.fields, b"", now)

    def _turn_down(
        self,
        origin: Origin,
        request: Request,
        status: Status,
        text: str,
        now: float,
        *,
        lacks_body: bool = False,
    ) -> None:
        """Refuse a data request."""
        # A refused write stays refused:
        # 1. We refuse an INCR. The refusal is delayed, so the client sends the request again.
        # 2. The refusal arrives. The client takes it that nothing was applied, and uses a new id.
        # 3. By now we serve. If we applied both the copy and the new request, it would count twice.
        if request.kind in WRITES:
            is_known = status is not Status.UNKNOWN_OUTCOME
            answer = _REFUSED_BEFORE if is_known else SavedAnswer(status, Refusal(text))
            self._remember(origin, request, answer, now)
            self._bodies.keep(request, now)
        self._replies.refuse(origin, status, text, now, lacks_body=lacks_body)

    # --- answers ----------------------------------------------------------------------------------

    def _answer(self, origin: Origin, answer: Answer, now: float) -> None:
        """Send a response once the changes that it reveals are replicated and, if need be, on disk.

        Replication keeps the response true if this node dies. For persistent values, the commit to
        disk keeps it true even if all nodes die.
        """
        if self._ledger_index.is_used and self._engine.ledger_writer.holds(origin, answer, now):
            self._replies.defer(origin, now)
            return
        status, fields, body = answer
        if origin.done:
            fields = answer_for_all(fields, origin.done)
        # Reads wait, too:
        # 1. Client A writes x = 2. The change is on its way to the replica, and A's answer is held.
        # 2. Client B reads x, and gets 2 at once.
        # 3. This node dies before the change arrives. The replica takes over, and B reads x = 1.
        if self._sender.must_wait(origin):
            self._sender.hold(origin, (status, fields, body))
            self._replies.defer(origin, now)
            return
        if origin.claims and type(fields) is Values and MISS in fields.sizes:
            fields = self._with_claims(origin, fields, now)
        self._finish(origin, status, fields, body, now)

    def _with_claims(self, origin: Origin, values: Values, now: float) -> Values:
        """Store placeholders for the keys that a read missed, and return their versions too.

        A placeholder (claim) marks that the client is computing the value. The response may contain
        hits, so it does not wait for the placeholders to be replicated. If this node dies first,
        the client's computed value is refused, because no later owner issues the same version.
        """
        claimed = [
            self._claim(key, token, origin.under, now) if token and size == MISS else 0
            for key, token, size in zip(origin.keys, origin.claims, values.sizes, strict=True)
        ]
        return replace(values, claimed=tuple(claimed))

    def _claim(self, key: bytes, token: int, under: int, now: float) -> int:
        """Mark a missing key as being computed by a client, and return the placeholder's version.

        The placeholder contains the client's ``token``. Return 0 if a write would be refused now.
        Lease and ownership are checked again, because the read may have waited since it was
        admitted under tier map version ``under``.
        """
        slots = (slot_of(key),)
        if not self._gate.still_serves(slots, under, now) or self._sender.is_full(slots):
            return 0
        if self._accounts and not self._engine.quotas.admits((key,), now):
            return 0
        return self._verbs.claim(key, slots[0], token, now)

    def complete(self, effect: InnerEffect, now: float) -> None:
        """Resume a deferred request, or record a replicated write for deduplication."""
        epoch = self._engine.replica_state.epoch
        match effect:
            case Release(origin, answer, True):
                self._finish(origin, *answer, now)
            case Release(origin, answer) if origin.client:
                self._refuse_moved(origin, answer[1], now)
            case Release(origin):
                self._replies.refuse(origin, Status.RETRY, _NOT_KNOWN, now)
            case Remembered():
                saved = SavedAnswer(Status.OK, effect.fields, effect.slot, epoch)
                self.retries.answers.begin(
                    effect.client, effect.rid, now + effect.left_s, now, saved, REPLICATED
                )
            case SetKeys():
                self.retries.remember_set(effect, epoch, now)
            case ToItself(kind, asked, request_id):
                version = self._view.version
                request = Request.plain(kind, request_id, NO_CLIENT, asked, version)
                origin = Origin(_ITSELF, request_id, kind, keys=keys_of(request), under=version)
                self.serve(origin, request, now)
                self._engine.cold_queue.flush(now)  # this step has sent its reads already
            case FromItself(reply):
                self._engine.peers.finish(reply.rid, reply, now)
            case LateAnswer(origin, status, fields, body):
                if origin.withheld is not None:
                    self._remember_store(origin, answer_for_all(origin.withheld, origin.done), now)
                # The gate was passed before the wait:
                # 1. A write is stored, and its answer waits for the disk.
                # 2. The slot moves, before the next owner has confirmed the write. The stream
                #    forgets the change, so nothing would hold the answer back.
                # 3. The client would hear that its write is done, and read the older value there.
                if status is Status.OK and self._has_moved(origin):
                    self._refuse_moved(origin, answer_for_all(fields, origin.done), now)
                else:
                    self._answer(origin, (status, fields, body), now)

    def _has_moved(self, origin: Origin) -> bool:
        """Return whether the keys changed owner while the request awaited the disk or a replica.

        The new owner may lack the value that the answer would confirm or return. The result is
        False if there were no replicas during the wait, as the new owner then starts empty.
        """
        if origin.under > self._view.last_replicated:
            return False
        slots = slots_of(origin.keys)
        is_ours = self._sender.owned.has_all(origin.keys)
        return not is_ours or self._gate.has_gained(slots, origin.under)

    def _remember_store(self, origin: Origin, fields: Result, now: float) -> None:
        """Remember the versions of a write that was applied, but not acknowledged to its client.

        Its retry would otherwise store the values again, over later writes.
        """
        if origin.client and isinstance(fields, Stored):
            rid = origin.prior or origin.rid
            left_s = origin.kept_until - now
            stayed = [not self._has_moved(replace(origin, keys=(key,))) for key in origin.keys]
            stored = SetKeys(origin.client, rid, left_s, origin.keys, fields.versions)
            self.retries.set_moved(stored, stayed, now)

    def _refuse_moved(self, origin: Origin, fields: Result, now: float) -> None:
        self._remember_store(origin, fields, now)
        text = "the keys changed owner before the new owner confirmed this value"
        if origin.client:
            self._finish(origin, Status.MOVED, Refusal(text), b"", now)
        else:
            self._replies.refuse(origin, Status.MOVED, text, now)

    def _finish(
        self, origin: Origin, status: Status, fields: Result, body: bytes, now: float
    ) -> None:
        """Send the final answer. A write's answer is also saved, and sent to a waiting retry."""
        if origin.manifests and type(fields) is Values:
            self._engine.parts.inliner.complete(origin, fields, body, now)
            return
        if status is _RETRY and self._engine.is_worth_waiting_for(now):
            self._replies.send_waiting(origin, now)
        if origin.client:
            slot = slot_of(origin.keys[0]) if len(origin.keys) == 1 else -1
            answered = SavedAnswer(status, fields, slot, self._engine.replica_state.epoch)
            self.retries.answers.finish(origin.client, origin.rid, answered)
            again = self._again.pop((origin.client, origin.rid), None) if self._again else None
            if again is not None and again.identity != origin.identity:
                self._say(again, answered, now)
        self._replies.send(origin, status, fields, body, now)


def keys_of(request: Request) -> Sequence[bytes]:
    """Return the keys of a data request; none if it concerns the whole node."""
    return () if request.kind in WHOLE_NODE else request.fields.keys  # type: ignore[attr-defined]


# --- the gate -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Admission:
    """Whether a data request may be handled, as a status and the reason for a refusal."""

    status: Status
    text: str


PASS = Admission(Status.OK, "")
_LATE = Admission(Status.DEADLINE, "the request arrived after its deadline")
_CLOSED = Admission(Status.RETRY, "this node is not serving (starting, stopping, or voted out)")
_NO_LEASE = Admission(Status.RETRY, "this node has no lease from its peers at the moment")
_BEHIND = Admission(Status.RETRY, "this node has not applied that map yet")
_HANDOFF = Admission(
    Status.RETRY, "this node is taking over these keys and is waiting for its peers"
)
_STALE = Admission(Status.STALE_MAP, "these keys have another owner in the newer map")
_FENCED = Admission(Status.FENCED, "quorum is lost")
_NO_ROOM = Admission(
    Status.SHED, "it has reached the number of connections that its open file limit allows"
)


class RequestGate:
    """Decides whether a data request may be handled now. A batch passes whole or not at all.

    Attributes:
        open: This incarnation is in the map, has caught up with it, and is not stopping.
    """

    def __init__(self, view: MapView, ownership: SlotOwnership, lease: ServingLease) -> None:
        self._view = view
        self._ownership = ownership
        self._lease = lease
        self.open = False

    def check(self, request: Request, slots: Sequence[int], now: float) -> Admission:
        """Return PASS, or the status to refuse with. ``slots``: those of the request's keys."""
        # 1. A client sends x = 1. The message is stuck in a connection, and the call times out.
        # 2. The client writes x = 2 over another connection, and that is acknowledged.
        # 3. The first message arrives. Applied now, it would bring the older value back.
        if request.deadline_ms and now * 1000 > request.deadline_ms:
            return _LATE
        if not self.open or now >= self._lease.held_until:
            return self._refusal(now)
        if request.map_version > self._view.version:
            return _BEHIND
        if request.kind not in WHOLE_NODE:
            return self._check_slots(slots, request.map_version)
        if request.map_version < self._ownership.ring_version:
            return _STALE  # a client that asks every member must know them all
        return PASS if self._ownership.is_handoff_complete else _HANDOFF

    def _refusal(self, now: float) -> Admission:
        """Return the refusal for a node that is stopped, not ready, or without quorum or lease."""
        if self._view.map.is_stopped:
            return Admission(Status.RETRY, self._view.map.why_stopped)
        if self._lease.has_lost_quorum(now):
            return _FENCED
        return _NO_LEASE if self.open else _CLOSED

    def _check_slots(self, slots: Sequence[int], version: int) -> Admission:
        states = self._ownership.slots
        gained = self._ownership.gained
        for slot in slots:
            if states[slot] != _SERVED:
                return _HANDOFF if states[slot] == SlotState.HANDOFF else _STALE
            # It is not enough that the slot is ours now:
            # 1. A client sends x = 1 to this node, which is cut off and voted out.
            # 2. The client tries the next owner, which applies it. Later x = 2 is acknowledged.
            # 3. This node returns and owns the slot again. Now the first message arrives, within
            #    its deadline and under an id that this node has never seen. It would undo x = 2.
            if version < gained[slot]:
                return _STALE
        return PASS

    def still_serves(self, slots: Sequence[int], version: int, now: float) -> bool:
        """Return whether this node serves these slots now, and has owned them since ``version``.

        A request that was admitted under that tier map version, and then had to wait, may then
        continue.
        """
        is_serving = self.open and now < self._lease.held_until
        return is_serving and self._check_slots(slots, version) is PASS

    def has_gained(self, slots: Sequence[int], version: int) -> bool:
        """Return whether this node gained any of these slots after the map of that version."""
        gained = self._ownership.gained
        return any(gained[slot] > version for slot in slots)


# --- replies --------------------------------------------------------------------------------------


class Replies:
    """Sends replies and pushes, each stamped with this node's map version and clock.

    Attributes:
        deferred: The requests whose answers have to wait, by connection and id, with the time since
            which they do; the oldest first.
    """

    def __init__(self, view: MapView, outbox: Outbox, background: BackgroundBudget) -> None:
        self._view = view
        self._outbox = outbox
        self._background = background
        self.deferred: dict[tuple[bytes, int], tuple[Origin, float]] = {}

    def defer(self, origin: Origin, now: float) -> None:
        """Note that the answer to a request will be sent later."""
        self.deferred.setdefault((origin.identity, origin.rid), (origin, now))

    def holds(self, client: bytes, rid: int) -> bool:
        """Return whether the answer to this write is deferred."""
        origins = (origin for origin, _ in self.deferred.values())
        return any(origin.rid == rid and origin.client == client for origin in origins)

    def tell_waiting(self, now: float) -> None:
        """Send a sign of life for each request that has waited for RECEIVING_S or longer."""
        for origin, since in self.deferred.values():
            if now < since + RECEIVING_S:
                return
            origin.waits_until = now + origin.deadline - since
            self.send_waiting(origin, now)

    def send_waiting(self, origin: Origin, now: float) -> None:
        """Tell the sender of a request to restart its timeout."""
        if origin.identity is not _ITSELF:
            head = origin.kind, origin.rid, self._view.version, int(now * 1000)
            self._outbox.append(ToClient(origin.identity, Reply(*head, Status.WAITING, _WAITING)))

    def expire(self, now: float) -> None:
        oldest = now - MAX_DEFERRED_S
        for name in [*takewhile(lambda name: self.deferred[name][1] < oldest, self.deferred)]:
            del self.deferred[name]

    def send(self, origin: Origin, status: Status, fields: Result, body: bytes, now: float) -> None:
        if self.deferred:
            self.deferred.pop((origin.identity, origin.rid), None)
        if origin.counted_at:
            self._background.note_answer(origin.counted_at, len(body), now)
        version = self._view.version
        clock_ms = int(now * 1000)
        reply = Reply(origin.kind, origin.rid, version, clock_ms, status, fields, body)
        identity = origin.identity
        self._outbox.append(FromItself(reply) if identity is _ITSELF else ToClient(identity, reply))

    def refuse(
        self, origin: Origin, status: Status, text: str, now: float, *, lacks_body: bool = False
    ) -> None:
        """Send a refusal: STALE_MAP with the newer map, any other status with a text."""
        fields = self.whole_map() if status is Status.STALE_MAP else Refusal(text, lacks_body)
        self.send(origin, status, fields, b"", now)

    def whole_map(self) -> MapUpdate:
        return MapUpdate(0, self._view.encoded)
