"""Takes a client's read or write from its arrival at a node to its answer.

A request is admitted, carried out, and answered once the replicas have its changes. Its `Origin`
says where the answer goes, and carries the request's state while it waits. ``rid`` is a request id.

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
disk or a new map causes the wait, the sender is told so (`Replies.notify_waiting_senders`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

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
from .retries import (
    REPLICATED,
    IdempotencyKey,
    Retries,
    SavedAnswer,
    is_set,
    with_earlier_versions,
    without_stored_keys,
)
from .status import StatusReports

DATA_KINDS = WRITES | kinds_for(Handler.READ, Handler.READ_ALL)  # the requests that need a lease
WHOLE_NODE_KINDS = kinds_for(Handler.READ_ALL, Handler.WRITE_ALL)  # those that name no keys

MAX_CALL_S = 60.0  # how long a write without a deadline is remembered
MAX_DEFERRED_S = 150.0  # a request that has waited for longer gets no further signs of life

# Stands for the connection in a request that this node sends to itself. It is compared with `is`.
_SENT_BY_THIS_NODE = b"\0itself"
_KINDS_THAT_ADD_DATA = Kind.STORE, Kind.INCR

_KEYS_HAVE_MOVED = "the keys have another owner"
_MISSED_WRITES = "this node has not seen all writes of the key since the first attempt"
_OVER_QUOTA = (
    "the namespace is above its quota, and new values arrive faster than old ones can be evicted"
)
_REFUSED_BEFORE = SavedAnswer(
    Status.RETRY,
    Refusal("this write was not applied: the node refused it, and the retry too; try again"),
)
_WAITING = Refusal("")

# Hot path: a module's constant is faster to look up than an enum's member.
_SERVED = int(SlotState.SERVED)
_RETRY = Status.RETRY


class Requests:
    """Serves the data requests of clients, and remembers writes so as to recognize retries."""

    def __init__(
        self, engine: ShardEngine, gate: RequestGate, replies: Replies, reports: StatusReports
    ) -> None:
        self._engine = engine
        self._gate = gate
        self._replies = replies
        self._reports = reports

        # Hot path: these shortcuts save an attribute lookup for each request.
        self._view = engine.view
        self._verbs = engine.verbs
        self._sender = engine.sender
        self._ledger_index = engine.store.ledger_index
        self._quota_accounts = engine.store.accounts

        self.retries = Retries(engine)
        self._refused_bodies = RefusedBodies(engine.store.memory)
        # By client id and request id, the newest duplicate of each write that is not answered yet.
        self._waiting_duplicates: dict[IdempotencyKey, Origin] = {}

    def expire(self, now: float) -> None:
        """Forget whatever was kept for requests whose clients have given up by now."""
        self.retries.expire(now)
        self._refused_bodies.expire(now)
        self._replies.expire(now)

        for client, rid in list(self._waiting_duplicates):
            is_remembered = self.retries.answers.knows(client, rid)
            if not is_remembered and not self._replies.is_write_deferred(client, rid):
                del self._waiting_duplicates[client, rid]

    # --- requests ---------------------------------------------------------------------------------

    def serve(
        self, origin: Origin, request: Request, now: float, is_within_connection_limit: bool = True
    ) -> None:
        """Check that this node may serve a read or a write, and carry it out at most once.

        A client that gets no answer sends its write again. To the same node, it sends the same
        request id (``rid``). To a new owner, it sends a new id, and the first one in ``prior``.
        """
        if request.kind in WRITES:
            is_duplicate = self.retries.answers.knows(request.client, request.rid)
            if request.retry and not is_duplicate:
                # The record of the first attempt may have expired while that attempt is still
                # waiting for a disk or a replica. So look among the unanswered requests, too.
                is_duplicate = self._replies.is_write_deferred(request.client, request.rid)
            if is_duplicate:  # Answer it without applying it again.
                saved_answer = self.retries.answers.answer(request.client, request.rid)
                if saved_answer is not None:
                    self._send_saved_answer(origin, saved_answer, now)
                else:
                    # The first attempt is still waiting. Its connection may be gone, so both will
                    # be answered.
                    self._waiting_duplicates[request.client, request.rid] = origin
                    self._replies.defer(origin, now)
                return

            # The write's id will be remembered for as long as a retry may arrive.
            if not origin.deadline:
                origin.deadline = now + MAX_CALL_S
            origin.remembered_until = origin.deadline

            if request.slow or request.retry:  # `slow` is set for a write over a slow link
                prepared_write = self._prepare_slow_or_retried_write(origin, request, now)
                if prepared_write is None:
                    return  # It has been refused.
                request = prepared_write

        if not is_within_connection_limit:
            self._refuse_admission(origin, request, _TOO_MANY_CONNECTIONS, now)
            return

        slots = slots_of(origin.keys)
        admission = self._gate.check(request, slots, now)
        if admission is not ADMITTED:
            self._refuse_admission(origin, request, admission, now)
        elif not request.prior:
            self._apply(origin, request, slots, now)
        # Otherwise this write was first sent to another owner, which may have applied it.
        elif is_set(request):
            self._retry_set(origin, request, slots, now)
        else:
            self._retry_other_write(origin, request, slots, now)

    def _prepare_slow_or_retried_write(
        self, origin: Origin, write: Request, now: float
    ) -> Request | None:
        """Make the extra checks for a write that comes over a slow link, or is being retried.

        Returns:
            The write with its complete body, or None if it has been refused.
        """
        if write.slow:
            # A client on a slow link may retry for longer.
            origin.remembered_until += write.slow.kept_ms / 1000

            # It does not resend a large value if this node has kept that value from a refused
            # attempt. Instead, it gives that attempt's id.
            if write.slow.body_of:
                body = self._refused_bodies.pop(write.client, write.slow.body_of)
                if len(body) != write.slow.body_bytes:
                    text = "the value of the refused request is no longer kept"
                    self._refuse(origin, write, Status.RETRY, text, now, lacks_body=True)
                    return None
                write = replace(write, body=body)

        # If we cannot tell whether a retry was applied, say so before any other refusal. Otherwise:
        # 1. An attempt of an INCR is applied, and then forgotten.
        # 2. Its retry is refused, which tells the client that nothing was applied.
        # 3. The client sends the write again under a new id, and it counts twice.
        if write.retry and self.retries.may_have_forgotten(write, origin.remembered_until):
            self._refuse(
                origin,
                write,
                Status.UNKNOWN_OUTCOME,
                "this node cannot tell whether an earlier attempt of this write was applied, "
                "because it has received too many writes to keep a record of them all",
                now,
            )
            return None

        return write

    def _refuse_admission(
        self, origin: Origin, request: Request, admission: Admission, now: float
    ) -> None:
        """Refuse a request that has failed the admission checks."""
        self._reports.count_refused(admission.status)

        # A handoff ends once the other nodes have the new map, so the client should keep trying.
        if admission is _HANDOFF and self._view.is_spreading(now):
            self._replies.send_waiting(origin, now)

        self._refuse(origin, request, admission.status, admission.text, now)

    def _apply(self, origin: Origin, request: Request, slots: Sequence[int], now: float) -> None:
        """Carry out an admitted request, and answer it now or once its result is ready.

        A write may still be refused here, because of lagging replicas or its namespace's quota.
        """
        if request.kind in WRITES:
            if self._sender.is_full(slots):
                self._reports.count_refused(Status.SHED)
                reason = "the replicas of these keys are lagging"
                self._refuse(origin, request, Status.SHED, reason, now)
                return

            may_exceed_quota = self._quota_accounts and request.kind in _KINDS_THAT_ADD_DATA
            if may_exceed_quota and not self._engine.quotas.admits(origin.keys, now):
                self._refuse(origin, request, Status.RETRY, _OVER_QUOTA, now)
                return

            # Remember the write's id, so that a retry is recognized. Hot path: this is
            # `_remember_write`, written out to save a call.
            application = request.sender.application
            self.retries.answers.begin(
                request.client, request.rid, origin.remembered_until, now, None, application
            )
            origin.client = request.client

        # Hot path: a GET skips the general dispatch in `Verbs.handle`.
        fields = request.fields
        if type(fields) is Get:
            origin.claims = fields.claims  # missing keys that the client offers to compute
            origin.sender = request.sender
            answer = self._verbs.get(fields, slots, origin, now)
        else:
            answer = self._verbs.handle(request, slots, origin, now)

        if answer is None:
            self._replies.defer(origin, now)
        else:
            self._answer_when_safe(origin, answer, now)

    def _retry_set(
        self, origin: Origin, request: Request, slots: Sequence[int], now: float
    ) -> None:
        """Handle a SET that is retried after a change of owner: store only the remaining keys.

        The previous owner may have stored some of the keys already. Storing them again could
        overwrite later writes. If this node cannot tell which they are, it answers UNKNOWN_OUTCOME.
        """
        earlier_versions = self.retries.earlier_versions(request, slots, now)
        if earlier_versions is None:
            self._refuse(origin, request, Status.UNKNOWN_OUTCOME, _MISSED_WRITES, now)
            return

        # The answer must cover all keys, so it will need the versions of the earlier attempts.
        origin.first_attempt_rid = request.prior
        origin.earlier_versions = earlier_versions

        remainder = without_stored_keys(request, earlier_versions)
        self._apply(origin, remainder, slots_of(keys_of(remainder)), now)

    def _retry_other_write(
        self, origin: Origin, request: Request, slots: Sequence[int], now: float
    ) -> None:
        """Handle the retry of a write, other than a SET, that an earlier owner may have applied.

        If the earlier owner did apply it, this node has probably received it as a replica, and can
        repeat the answer.
        """
        earlier_answer = self.retries.earlier_answer(request, slots, now)
        if earlier_answer is None:
            # No earlier attempt is known, so apply the write. One risk remains: this node may have
            # to fetch the entry from a replica, whose copy may already include the earlier attempt.
            # With `is_in_doubt`, the lookup then refuses if the slot has only just moved here.
            origin.is_in_doubt = request.kind not in REPEATABLE_WRITES
            self._apply(origin, request, slots, now)
            return

        if isinstance(earlier_answer.fields, Refusal):
            self._refuse(origin, request, earlier_answer.status, earlier_answer.fields.text, now)
            return

        # The write was applied, but our own replicas may not have it yet. So the answer waits for
        # them, like that of a new write.
        self._remember_write(origin, request, answer=None, now=now)
        origin.client = request.client
        self._answer_when_safe(origin, (earlier_answer.status, earlier_answer.fields, b""), now)

    def _remember_write(
        self, origin: Origin, write: Request, answer: SavedAnswer | None, now: float
    ) -> None:
        """Remember a write that is not applied here, so that its duplicates are not either."""
        self.retries.answers.begin(
            client=write.client,
            rid=write.rid,
            deadline=origin.remembered_until,
            now=now,
            answer=answer,
            application=write.sender.application,
        )

    def _send_saved_answer(self, origin: Origin, answer: SavedAnswer, now: float) -> None:
        self._replies.send(origin, answer.status, answer.fields, b"", now)

    def _refuse(
        self,
        origin: Origin,
        request: Request,
        status: Status,
        text: str,
        now: float,
        *,
        lacks_body: bool = False,
    ) -> None:
        """Refuse a data request. If it is a write, its duplicates will be refused too.

        ``lacks_body`` tells the client that it must send the write's body again.
        """
        # A refused write must stay refused:
        # 1. We refuse an INCR. The refusal is delayed, so the client sends the request again.
        # 2. The refusal arrives. The client concludes that nothing was applied, and uses a new id.
        # 3. By now we serve. If we applied both the copy and the new request, it would count twice.
        if request.kind in WRITES:
            if status is Status.UNKNOWN_OUTCOME:
                answer_for_duplicates = SavedAnswer(status, Refusal(text))
            else:
                answer_for_duplicates = _REFUSED_BEFORE
            self._remember_write(origin, request, answer_for_duplicates, now)
            self._refused_bodies.keep(request, now)

        self._replies.refuse(origin, status, text, now, lacks_body=lacks_body)

    # --- answers ----------------------------------------------------------------------------------

    def _answer_when_safe(self, origin: Origin, answer: Answer, now: float) -> None:
        """Send an answer once the changes that it reveals are replicated and, if need be, on disk.

        Replication keeps the answer true if this node dies. For persistent values, the commit to
        disk keeps it true even if all nodes die.
        """
        # If the answer has to wait for a commit to disk, this method is called again afterwards.
        if self._ledger_index.is_used and self._engine.ledger_writer.delay_until_committed(
            origin, answer, now
        ):
            self._replies.defer(origin, now)
            return

        status, fields, body = answer
        if origin.earlier_versions:
            # This is a retried SET. Add the keys that earlier attempts have already stored.
            fields = with_earlier_versions(fields, origin.earlier_versions)

        # Reads wait for the replicas too. Otherwise:
        # 1. A client reads a value that no replica has yet.
        # 2. This node dies, and the client reads the older value from a replica.
        if self._sender.must_wait(origin):
            self._sender.hold(origin, (status, fields, body))
            self._replies.defer(origin, now)
            return

        # A client that will compute the missing keys may ask to claim them, so that other clients
        # wait for its result.
        if origin.claims and type(fields) is Values and MISS in fields.sizes:
            fields = self._claim_missing_keys(origin, fields, now)
        self._send_final_answer(origin, status, fields, body, now)

    def _claim_missing_keys(self, origin: Origin, values: Values, now: float) -> Values:
        """Claim the keys that a read has missed, and add the claims' versions to its answer.

        A claim is an entry which marks that the client is computing the value. The answer may
        contain hits, so it does not wait for the claims to be replicated. If this node dies first,
        the client's computed value is refused, because no later owner issues the same version.
        """
        claim_versions = []
        for key, token, size in zip(origin.keys, origin.claims, values.sizes, strict=True):
            if token and size == MISS:
                claim_versions.append(self._claim(key, token, origin.admitted_version, now))
            else:
                claim_versions.append(0)  # on the wire, 0 means that the key was not claimed

        return replace(values, claimed=tuple(claim_versions))

    def _claim(self, key: bytes, token: int, map_version: int, now: float) -> int:
        """Mark a missing key as being computed by a client, and return the claim's version.

        The claim contains the client's ``token``. Return 0 if a write would be refused now. The
        lease and the ownership are checked again, because the read may have waited since it was
        admitted under ``map_version``.
        """
        slot = slot_of(key)
        if not self._gate.still_serves((slot,), map_version, now):
            return 0
        if self._sender.is_full((slot,)):
            return 0
        if self._quota_accounts and not self._engine.quotas.admits((key,), now):
            return 0

        return self._verbs.claim(key, slot, token, now)

    def complete(self, effect: InnerEffect, now: float) -> None:
        """Handle an item that a component has put in the outbox for the shard itself.

        Such an item resumes a request that had to wait, or records a replicated write so that its
        retry is recognized. It can also be a request or a reply that this node sends to itself.
        """
        epoch = self._engine.replica_state.epoch
        match effect:
            case Release(origin, answer, is_good=True):  # the replicas have confirmed the changes
                self._send_final_answer(origin, *answer, now)
            case Release(origin, answer):  # their confirmation may never come
                self._refuse_unconfirmed(origin, answer, now)
            case Remembered():  # the result of a replicated write
                saved_answer = SavedAnswer(Status.OK, effect.fields, effect.slot, epoch)
                deadline = now + effect.left_s
                self.retries.answers.begin(
                    effect.client, effect.rid, deadline, now, saved_answer, REPLICATED
                )
            case SetKeys():  # the keys and versions of a replicated SET
                self.retries.remember_set(effect, epoch, now)
            case ToItself():
                self._serve_own_request(effect, now)
            case FromItself(reply):
                self._engine.peers.finish(reply.rid, reply, now)
            case LateAnswer():  # the disk or a replica has supplied the entries
                self._send_late_answer(effect, now)

    def _serve_own_request(self, own_request: ToItself, now: float) -> None:
        """Serve a data request that a background job sends to this node, like any other node's."""
        kind = own_request.kind
        rid = own_request.request_id
        map_version = self._view.version

        request = Request.plain(kind, rid, NO_CLIENT, own_request.fields, map_version)
        origin = Origin(
            _SENT_BY_THIS_NODE, rid, kind, keys=keys_of(request), admitted_version=map_version
        )
        self.serve(origin, request, now)

        # The core has already flushed this step's disk reads, and this request may have added some.
        self._engine.cold_queue.flush(now)

    def _send_late_answer(self, late_answer: LateAnswer, now: float) -> None:
        """Answer a request that has waited for a disk or a replica, unless its keys have moved."""
        origin = late_answer.origin

        # A write may have been applied although its client gets an error, because the disk did not
        # commit it in time. Remember that, so that a retry does not apply it again.
        if origin.withheld_result is not None:
            withheld_result = with_earlier_versions(origin.withheld_result, origin.earlier_versions)
            self._remember_unacknowledged_set(origin, withheld_result, now)

        # The keys may have moved meanwhile to an owner that never received this write. If we
        # acknowledged the write, the client could afterwards read an older value there.
        if late_answer.status is Status.OK and self._has_moved(origin):
            self._refuse_moved(
                origin, with_earlier_versions(late_answer.fields, origin.earlier_versions), now
            )
            return

        answer = late_answer.status, late_answer.fields, late_answer.body
        self._answer_when_safe(origin, answer, now)

    def _has_moved(self, origin: Origin) -> bool:
        """Return whether the keys changed owner while the request awaited the disk or a replica.

        The new owner may not have the value that the answer would confirm or return. The result is
        False if there were no replicas during the wait, as the new owner then starts empty.
        """
        admitted_in_version = origin.admitted_version
        if admitted_in_version > self._view.last_replicated:
            return False

        if not self._sender.owned.owns_all(origin.keys):
            return True
        # The keys are ours now, but they may have moved away and back.
        return self._gate.has_gained(slots_of(origin.keys), admitted_in_version)

    def _remember_unacknowledged_set(self, origin: Origin, result: Result, now: float) -> None:
        """Remember the versions of a SET that was applied, but not acknowledged to its client.

        The client will retry the SET. Without this record, the retry would store the values again,
        and could overwrite later writes.
        """
        if not origin.client or not isinstance(result, Stored):
            return  # The request was not a SET.

        first_attempt_rid = origin.first_attempt_rid or origin.rid
        stored = SetKeys(
            client=origin.client,
            rid=first_attempt_rid,
            left_s=origin.remembered_until - now,
            keys=origin.keys,
            versions=result.versions,
        )

        # Check each key separately for a change of owner. A new owner may never have received the
        # value, so a retry must not simply count such a key as stored.
        has_kept_owner = [not self._has_moved(replace(origin, keys=(key,))) for key in origin.keys]
        self.retries.remember_unacknowledged_set(stored, has_kept_owner, now)

    def _refuse_unconfirmed(self, origin: Origin, answer: Answer, now: float) -> None:
        """Refuse a request whose answer was held for a confirmation that may never come."""
        is_write = bool(origin.client)
        if is_write:
            _, result, _ = answer
            self._refuse_moved(origin, result, now)
        else:
            self._replies.refuse(origin, Status.RETRY, _KEYS_HAVE_MOVED, now)

    def _refuse_moved(self, origin: Origin, result: Result, now: float) -> None:
        """Send MOVED in place of a request's result, because its keys have changed owner."""
        self._remember_unacknowledged_set(origin, result, now)

        text = "the keys changed owner before the new owner confirmed this value"
        is_write = bool(origin.client)
        if is_write:
            self._send_final_answer(origin, Status.MOVED, Refusal(text), b"", now)
        else:
            self._replies.refuse(origin, Status.MOVED, text, now)

    def _send_final_answer(
        self, origin: Origin, status: Status, fields: Result, body: bytes, now: float
    ) -> None:
        """Send the final answer to a request. For a write, also save the answer for any retry."""
        # For a large value, the entry is only a manifest that lists its parts. If the client wants
        # the value itself, the inliner reads the parts, and then sends the answer.
        if origin.manifests and type(fields) is Values:
            self._engine.parts.inliner.inline_and_send(origin, fields, body, now)
            return

        # If this node is busy but making progress, have the client restart its timeout first.
        if status is _RETRY and self._engine.is_worth_waiting_for(now):
            self._replies.send_waiting(origin, now)

        if origin.client:  # only writes have this set
            slot = slot_of(origin.keys[0]) if len(origin.keys) == 1 else None
            saved_answer = SavedAnswer(status, fields, slot, self._engine.replica_state.epoch)
            self.retries.answers.finish(origin.client, origin.rid, saved_answer)

            # Also answer the write's retry, if it arrived on another connection while we waited.
            if self._waiting_duplicates:
                duplicate = self._waiting_duplicates.pop((origin.client, origin.rid), None)
                if duplicate is not None and duplicate.identity != origin.identity:
                    self._send_saved_answer(duplicate, saved_answer, now)

        self._replies.send(origin, status, fields, body, now)


def keys_of(request: Request) -> Sequence[bytes]:
    """Return the keys of a data request; none if it concerns the whole node."""
    return () if request.kind in WHOLE_NODE_KINDS else request.fields.keys  # type: ignore[attr-defined]


# --- admission ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Admission:
    """Whether a data request may be handled, as a status and the reason for a refusal."""

    status: Status
    text: str


ADMITTED = Admission(Status.OK, "")
_PAST_DEADLINE = Admission(Status.DEADLINE, "the request arrived after its deadline")
_NOT_SERVING = Admission(
    Status.RETRY, "this node is not serving (starting, stopping, or marked DOWN by the other nodes)"
)
_NO_LEASE = Admission(
    Status.RETRY,
    "this node may not serve at the moment, because too few of its peers have renewed its lease",
)
_MAP_NOT_APPLIED = Admission(
    Status.RETRY,
    "this node has not applied that map yet (the request uses a newer version of the cluster map)",
)
_HANDOFF = Admission(
    Status.RETRY, "this node is taking over these keys and is waiting for its peers"
)
_STALE_MAP = Admission(Status.STALE_MAP, "these keys have another owner in the newer map")
_FENCED = Admission(Status.FENCED, "quorum is lost")
_TOO_MANY_CONNECTIONS = Admission(
    Status.SHED, "this node has as many connections as its open file limit allows"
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
        """Decide whether this node may serve a request for keys in these slots."""
        # Refuse a request whose deadline has passed. Its client has given up on it, and may have
        # written a newer value since, which this late request would overwrite.
        if request.deadline_ms and now * 1000 > request.deadline_ms:
            return _PAST_DEADLINE

        if not self.open or now >= self._lease.held_until:
            return self._why_not_serving(now)
        if request.map_version > self._view.version:
            return _MAP_NOT_APPLIED
        if request.kind not in WHOLE_NODE_KINDS:
            return self._check_slots(slots, request.map_version)

        # The request is a scan or a prefix delete, which the client sends to each node for all of
        # that node's slots. So the client must know the current owners, and this node must have
        # finished taking over its new slots (the handoff).
        if request.map_version < self._ownership.ring_version:
            return _STALE_MAP
        return ADMITTED if self._ownership.is_handoff_complete else _HANDOFF

    def _why_not_serving(self, now: float) -> Admission:
        """Return the refusal for a node that is stopped, not ready, or without quorum or lease."""
        if self._view.map.is_stopped:
            return Admission(Status.RETRY, self._view.map.why_stopped)
        if self._lease.has_lost_quorum(now):
            return _FENCED
        return _NO_LEASE if self.open else _NOT_SERVING

    def _check_slots(self, slots: Sequence[int], map_version: int) -> Admission:
        """Check that this node serves all these slots, and has owned them since that map."""
        state_by_slot = self._ownership.slots
        gained_in_version = self._ownership.gained_in_version
        for slot in slots:
            if state_by_slot[slot] != _SERVED:
                return _HANDOFF if state_by_slot[slot] == SlotState.HANDOFF else _STALE_MAP

            # Refuse a request that was sent before this node last gained the slot. Otherwise:
            # 1. The request is delayed, and its client retries it at another owner.
            # 2. Later writes follow there, and then the slot comes back to this node.
            # 3. The old request arrives, is not recognized as a duplicate, and undoes those writes.
            if map_version < gained_in_version[slot]:
                return _STALE_MAP

        return ADMITTED

    def still_serves(self, slots: Sequence[int], map_version: int, now: float) -> bool:
        """Return whether this node serves these slots now, and has owned them since that map.

        If so, a request that was admitted under ``map_version`` may continue after a wait.
        """
        is_serving = self.open and now < self._lease.held_until
        return is_serving and self._check_slots(slots, map_version) is ADMITTED

    def has_gained(self, slots: Sequence[int], map_version: int) -> bool:
        """Return whether this node gained any of these slots after the map of that version."""
        gained_in_version = self._ownership.gained_in_version
        return any(gained_in_version[slot] > map_version for slot in slots)


# --- replies --------------------------------------------------------------------------------------


class Replies:
    """Sends replies and pushes, each stamped with this node's map version and clock.

    Attributes:
        deferred: By connection and request id, the requests whose answers have to wait, the oldest
            first. Each has the time at which its wait began.
    """

    def __init__(self, view: MapView, outbox: Outbox, background: BackgroundBudget) -> None:
        self._view = view
        self._outbox = outbox
        self._background = background
        self.deferred: dict[tuple[bytes, int], tuple[Origin, float]] = {}

    def defer(self, origin: Origin, now: float) -> None:
        """Note that the answer to a request will be sent later."""
        # Hot path: every replicated write is deferred, and plain tuples are the fastest records.
        self.deferred.setdefault((origin.identity, origin.rid), (origin, now))

    def is_write_deferred(self, client: bytes, rid: int) -> bool:
        """Return whether the answer to this client's write is waiting, on any connection."""
        origins = (origin for origin, _ in self.deferred.values())
        return any(origin.rid == rid and origin.client == client for origin in origins)

    def notify_waiting_senders(self, now: float) -> None:
        """Send a sign of life for each request that has waited for RECEIVING_S or longer."""
        for origin, deferred_at in self.deferred.values():
            if now < deferred_at + RECEIVING_S:
                return  # the remaining requests are even younger

            # The sender restarts its timeout, and so gets the time that it had when the wait began.
            origin.waits_until = now + origin.deadline - deferred_at
            self.send_waiting(origin, now)

    def send_waiting(self, origin: Origin, now: float) -> None:
        """Tell the sender of a request to restart its timeout."""
        if origin.identity is _SENT_BY_THIS_NODE:
            return

        reply = Reply(
            kind=origin.kind,
            rid=origin.rid,
            map_version=self._view.version,
            clock_ms=int(now * 1000),
            status=Status.WAITING,
            fields=_WAITING,
        )
        self._outbox.append(ToClient(origin.identity, reply))

    def expire(self, now: float) -> None:
        """Stop tracking the requests that have waited for longer than MAX_DEFERRED_S."""
        cutoff = now - MAX_DEFERRED_S
        expired_requests = []
        for connection_and_rid, (_, deferred_at) in self.deferred.items():
            if deferred_at >= cutoff:
                break  # the remaining requests are even younger
            expired_requests.append(connection_and_rid)

        for connection_and_rid in expired_requests:
            del self.deferred[connection_and_rid]

    def send(self, origin: Origin, status: Status, fields: Result, body: bytes, now: float) -> None:
        """Send the reply to a request, or push a message to a subscriber."""
        if self.deferred:
            self.deferred.pop((origin.identity, origin.rid), None)
        if origin.counted_at:  # the background budget measures the load of clients by this request
            self._background.note_answer(origin.counted_at, len(body), now)

        clock_ms = int(now * 1000)
        # Hot path: keyword arguments would be slower.
        reply = Reply(origin.kind, origin.rid, self._view.version, clock_ms, status, fields, body)

        identity = origin.identity
        if identity is _SENT_BY_THIS_NODE:
            self._outbox.append(FromItself(reply))
        else:
            self._outbox.append(ToClient(identity, reply))

    def refuse(
        self, origin: Origin, status: Status, text: str, now: float, *, lacks_body: bool = False
    ) -> None:
        """Send a refusal: STALE_MAP with the newer map, any other status with a text."""
        fields = self.whole_map() if status is Status.STALE_MAP else Refusal(text, lacks_body)
        self.send(origin, status, fields, b"", now)

    def whole_map(self) -> MapUpdate:
        """Return an update that contains the complete map for a client, instead of a change."""
        return MapUpdate(0, self._view.encoded)
