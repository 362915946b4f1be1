"""The path of a data request: deduplicated, checked, handled, and answered once it is replicated.

A request passes `RequestDedup`, the gate and the replication streams before the engine handles it.
Its answer may wait there for the replicas, and is remembered by `RequestDedup` for a retry."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    OK,
    Get,
    Incr,
    Kind,
    Refusal,
    Request,
    Result,
    Route,
    Status,
    Store,
    Stored,
    Values,
    WatchGet,
    kinds_for,
)
from tiercluster.cluster.protocol.routing import slot_of, slots_of
from tiercluster.node.effects import (
    Answer,
    Effect,
    EngineEffect,
    LateAnswer,
    Origin,
    Recall,
    Release,
    Remembered,
    SetKeys,
    ToCold,
    ToControl,
    ToPeer,
)
from tiercluster.node.map_view import MapView
from tiercluster.node.membership.serving_lease import LeaseState, ServingLease
from tiercluster.node.membership.slots import SlotOwnership, SlotState
from tiercluster.node.near_cache import NearCacheRequests, watched

from .engine import ShardEngine
from .replies import Replies
from .retries import RequestDedup, SavedAnswer, SetRetries, is_set, rest_of, whole
from .status import LONGEST_CALL_S, StatusReports

# --- Gate -----------------------------------------------------------------------------------------
# Decides whether a data request may be handled now: deadline, lease, map version and ownership.

WRITES = kinds_for(Route.WRITE, Route.WRITE_ALL)
DATA = WRITES | kinds_for(Route.READ, Route.READ_ALL)
WHOLE_NODE = kinds_for(Route.READ_ALL, Route.WRITE_ALL)


def is_repeatable(request: Request) -> bool:
    """True if applying the write twice has the same effect as applying it once."""
    fields = request.fields
    return not isinstance(fields, Incr) and not (isinstance(fields, Store) and fields.mode)


@dataclass(frozen=True, slots=True)
class Admission:
    status: Status
    text: str


_SERVED = int(max(SlotState))

PASS = Admission(Status.OK, "")
_LATE = Admission(Status.DEADLINE, "the request came after its deadline")
_CLOSED = Admission(Status.RETRY, "this node is not serving (starting, stopping, or voted out)")
_NO_LEASE = Admission(Status.RETRY, "this node has no lease from its peers at the moment")
_BEHIND = Admission(Status.RETRY, "this node has not applied that map yet")
_SETTLING = Admission(Status.RETRY, "this node is taking over these keys and awaits its peers")
_STALE = Admission(Status.STALE_MAP, "these keys have another owner in the newer map")
_FENCED = Admission(Status.RETRY, "quorum is lost and on_quorum_loss is fence")
_READ_ONLY = Admission(Status.READ_ONLY, "quorum is lost and on_quorum_loss is read_only")


class Gate:
    """Checks each data request once; a batch passes as a whole or not at all."""

    def __init__(
        self, view: MapView, ownership: SlotOwnership, lease: ServingLease, on_quorum_loss: str
    ) -> None:
        self._view = view
        self._ownership = ownership
        self._lease = lease
        self._on_quorum_loss = on_quorum_loss
        self.open = False  # set by `Serving` when this incarnation may serve

    def is_clear(self, slot: int, request: Request, now: float) -> bool:
        """The fast check for a request with one key in this slot. If it is False, `check` gives the
        full verdict."""
        version, ownership = request.map_version, self._ownership
        return (
            self.open
            and now < self._lease.held_until
            and ownership.newest_gain <= version <= self._view.version
            and ownership.slots[slot] == _SERVED
            and (not request.deadline_ms or now * 1000 <= request.deadline_ms)
        )

    def check(self, request: Request, slots: Sequence[int], now: float) -> Admission:
        """Return PASS, or the status to refuse with, before anything is applied. ``slots``: the
        slots of the request's keys."""
        if len(slots) == 1 and self.is_clear(slots[0], request, now):
            return PASS
        if request.deadline_ms and now * 1000 > request.deadline_ms:
            return _LATE
        if not self.open:
            return _CLOSED
        if now >= self._lease.held_until:
            refusal = self._without_lease(request, now)
            if refusal is not None:
                return refusal
        if request.map_version > self._view.version:
            return _BEHIND
        if request.kind in WHOLE_NODE:
            if request.map_version < self._ownership.ring_version:
                return _STALE  # a client that asks every member must know them all
            return PASS if self._ownership.is_settled else _SETTLING
        return self._check_slots(slots, request.map_version)

    def takes_writes(self, now: float) -> bool:
        """Whether a write of a served slot would pass."""
        if not self.open or now < self._lease.held_until:
            return self.open
        return self._on_quorum_loss == "serve" and self._lease.state(now) is LeaseState.MINORITY

    def has_gained(self, slots: Sequence[int], version: int) -> bool:
        """True if this node gained one of these slots after the map of that version."""
        gained = self._ownership.gained
        return any(gained[slot] > version for slot in slots)

    def _without_lease(self, request: Request, now: float) -> Admission | None:
        if self._lease.state(now) is not LeaseState.MINORITY:
            return _NO_LEASE
        if self._on_quorum_loss == "fence":
            return _FENCED
        if self._on_quorum_loss == "read_only" and request.kind in WRITES:
            return _READ_ONLY
        return None

    def _check_slots(self, asked: Sequence[int], version: int) -> Admission:
        slots, gained = self._ownership.slots, self._ownership.gained
        # A request sent before this incarnation began may be a write from before an outage.
        checks_gain = version < self._ownership.newest_gain
        if not checks_gain and set(map(slots.__getitem__, asked)) <= {_SERVED}:
            return PASS
        for slot in asked:
            state = slots[slot]
            if state == SlotState.SERVED:
                if checks_gain and version < gained[slot]:
                    return _STALE
            elif state == SlotState.SETTLING:
                return _SETTLING
            else:
                return _STALE
        return PASS


# --- Pipeline -------------------------------------------------------------------------------------

CLOCK_SLACK_S = 0.5  # a client's estimate of this clock may give a retry a later deadline
_FOR_THE_SHELL = ToPeer, ToCold, ToControl
_NOBODY = bytes(CLIENT_ID_BYTES)  # the client id in a peer's request
_NOT_KNOWN = "the keys have another owner, or their replication was interrupted"
_UNSEEN = "this node has not seen all writes of the key since the first attempt"
_NO_ROOM = Admission(Status.SHED, "it has as many connections as its limit of open files allows")
_REFUSED_BEFORE = SavedAnswer(Status.RETRY, Refusal("a copy of this request was refused"), b"")


class RequestPipeline:
    """Takes data requests to the shard engine, and carries out the engine's effects."""

    def __init__(
        self,
        engine: ShardEngine,
        gate: Gate,
        lease: ServingLease,
        replies: Replies,
        reports: StatusReports,
        outbox: list[Effect],
    ) -> None:
        self._engine = engine
        self._sender = engine.sender
        self._gate = gate
        self._lease = lease
        self._invalidations = engine.invalidations
        self._near = NearCacheRequests(engine.invalidations, gate, lease)
        self._view = engine.view
        self._replies = replies
        self._reports = reports
        self._outbox = outbox
        self._writes = RequestDedup()
        self._sets = SetRetries(engine)
        self._again: dict[tuple[bytes, int], Origin] = {}  # newest retry of each write that waits

    @property
    def forgotten(self) -> int:
        """How many writes were forgotten before their deadline."""
        return self._writes.forgotten + self._sets.forgotten

    def expire(self, now: float) -> None:
        self._writes.expire(now - CLOCK_SLACK_S)
        self._sets.expire(now - CLOCK_SLACK_S)
        self._again = {name: o for name, o in self._again.items() if self._writes.knows(*name)}
        self._invalidations.expire(now)

    # --- requests -------------------------------------------------------------------------------

    def serve(self, origin: Origin, request: Request, now: float, has_room: bool = True) -> None:
        """Handle a data request, whose keys are in ``origin``."""
        is_write = request.kind in WRITES
        if is_write and self._writes.knows(request.client, request.rid):
            known = self._writes.answer(request.client, request.rid)
            if known is not None:
                self._say(origin, known, now)
            else:  # not answered yet; the connection of the first attempt may be gone
                self._again[request.client, request.rid] = origin
            return
        deadline = origin.deadline or now + LONGEST_CALL_S
        if is_write and request.retry and self._may_have_forgotten(request, deadline):
            # Before the gate, because its refusal would say that nothing has been applied.
            text = "too many writes to remember"
            self._turn_down(origin, request, Status.UNKNOWN_OUTCOME, text, now)
            return
        slots = slots_of(origin.keys)
        admission = self._gate.check(request, slots, now) if has_room else _NO_ROOM
        if admission is not PASS:
            self._reports.count_refused(admission.status)
            self._turn_down(origin, request, admission.status, admission.text, now)
            return
        self.resume(now)
        if self._sender.is_suspended and request.kind is Kind.PEEK and request.client == _NOBODY:
            # A replica audits its entries, but it may be one that this node has given up.
            self._turn_down(origin, request, Status.RETRY, "this node is in a minority", now)
            return
        if request.prior and self._is_answered(origin, request, slots, deadline, now):
            return
        self._apply(origin, request, slots, deadline, now)

    def _may_have_forgotten(self, request: Request, deadline: float) -> bool:
        if request.prior and is_set(request):
            return self._writes.has_forgotten_since(request.began_ms / 1000)
        return self._writes.may_have_forgotten(deadline)

    def _apply(
        self, origin: Origin, request: Request, slots: Sequence[int], deadline: float, now: float
    ) -> None:
        if request.kind in WRITES:
            if self._sender.is_full(slots):
                self._reports.count_refused(Status.SHED)
                self._turn_down(origin, request, Status.SHED, "these keys' replicas lag", now)
                return
            self._writes.begin(request.client, request.rid, deadline, now)
            origin.deadline, origin.client = deadline, request.client
        answer = self._engine.handle(request, origin, now, slots)
        if self._invalidations.has_news:
            self.carry_out(now)  # the recalls go before the answer
        if answer is not None:
            self._answer(origin, answer, now)
            return  # other effects can wait for the end of the turn
        self.carry_out(now)

    def _is_answered(
        self, origin: Origin, request: Request, slots: Sequence[int], deadline: float, now: float
    ) -> bool:
        """Answer a write that a lost owner may have applied; False if it must be handled as new. If
        that owner replicated the write here, its answer is repeated, unless our copy of the key was
        replaced since. If it may have applied the write without our knowledge, the outcome is
        unknown. A refusal by this process, or losing the key while the write waited, proves nothing
        about other nodes. SETs are decided by `SetRetries`."""
        known = self._writes.answer(request.client, request.prior)
        if is_set(request):
            done = self._sets.done(request, slots, known, now)
            if done is None:
                self._turn_down(origin, request, Status.UNKNOWN_OUTCOME, _UNSEEN, now)
            else:
                origin.prior, origin.done = request.prior, done
                rest = rest_of(request, done)
                self._apply(origin, rest, slots_of(keys_of(rest)), deadline, now)
            return True
        if known is not None and known.status is Status.OK and self._holds(known):
            # Other replicas of the lost owner may lack the write until they confirm our tail.
            self._writes.begin(request.client, request.rid, deadline, now)
            origin.deadline, origin.client = deadline, request.client
            self._answer(origin, (known.status, known.fields, known.body), now)
            return True
        # This node knows the write, but its keys changed owner since, or had several owners.
        has_moved = known is not None and known.status is not Status.RETRY
        if is_repeatable(request) or not (
            has_moved or self._engine.replica_state.is_new(slots, now)
        ):
            return False
        text = "this node took the key over too recently to know"
        self._turn_down(origin, request, Status.UNKNOWN_OUTCOME, text, now)
        return True

    def _holds(self, known: SavedAnswer) -> bool:
        """True if the entry served now is the one this node had when it recorded that write."""
        return known.slot < 0 or self._engine.replica_state.since[known.slot] <= known.era

    def _say(self, origin: Origin, known: SavedAnswer, now: float) -> None:
        self._replies.send(origin, known.status, known.fields, known.body, now)

    def _turn_down(
        self, origin: Origin, request: Request, status: Status, text: str, now: float
    ) -> None:
        """Refuse a data request. The client continues under a new id, so a refused write must never
        be applied under the old one. Another copy of it may still arrive: an earlier one, from a
        connection that was given up, or a retry sent before the refusal reached the client."""
        if request.kind in WRITES:
            deadline = origin.deadline or now + LONGEST_CALL_S
            is_known = status is not Status.UNKNOWN_OUTCOME
            answer = _REFUSED_BEFORE if is_known else SavedAnswer(status, Refusal(text), b"")
            self._writes.begin(request.client, request.rid, deadline, now, answer)
        self._replies.refuse(origin, status, text, now)

    # --- near cache -----------------------------------------------------------------------------

    def serve_watched(self, origin: Origin, request: Request, now: float, has_room: bool) -> None:
        """Handle a GET of a client with a near cache, which will be told when the keys change."""
        asked = request.fields
        assert isinstance(asked, WatchGet)
        slots = slots_of(asked.keys)
        admission = self._gate.check(request, slots, now) if has_room else _NO_ROOM
        if admission is not PASS:
            self._reports.count_refused(admission.status)
            self._replies.refuse(origin, admission.status, admission.text, now)
            return
        watching = self._near.watch(asked, slots)
        origin.keys, origin.watching = asked.keys, watching
        read = replace(request, kind=Kind.GET, fields=Get(asked.keys, True))
        answer = self._engine.handle(read, origin, now, slots)
        if answer is not None:
            self._near.found(asked, watching, answer[1])
            self._answer(origin, answer, now)
        self.carry_out(now)

    def renew_near(self, origin: Origin, request: Request, now: float) -> None:
        grant = self._near.renew(request, origin.identity, now)
        self.carry_out(now)  # first send the invalidations that the grant's number covers
        self._replies.send(origin, Status.OK, grant, b"", now)

    # --- answers --------------------------------------------------------------------------------

    def resume(self, now: float) -> None:
        """Replicate again after a minority, in which answers did not wait for the replicas."""
        if self._sender.is_suspended and now < self._lease.held_until:
            self._sender.resume(now)
            self._sender.flush(now)  # a read may wait for these, and no other flush is due

    def _answer(self, origin: Origin, answered: Answer, now: float) -> None:
        """Answer once the replicas have the data, so that the answer holds if this node dies."""
        if origin.done:
            answered = answered[0], whole(answered[1], origin.done), answered[2]
        self.resume(now)
        if self._sender.must_wait(origin):
            self._sender.hold(origin, answered)
        else:
            self._finish(origin, *answered, now)

    def _has_moved(self, origin: Origin) -> bool:
        """True if the keys changed owner while the request waited for the disk or a replica. The
        new owner may lack the value that we would confirm or return. False if there were no
        replicas during the wait, as the new owner then starts empty."""
        if origin.under > self._view.last_replicated:
            return False
        slots = slots_of(origin.keys)
        is_ours = self._sender.owned.has_all(origin.keys)
        return not is_ours or self._gate.has_gained(slots, origin.under)

    def _say_moved(self, origin: Origin, fields: Result, now: float) -> None:
        if origin.client and isinstance(fields, Stored):
            rid, left_s = origin.prior or origin.rid, origin.deadline - now
            stayed = [not self._has_moved(replace(origin, keys=(key,))) for key in origin.keys]
            stored = SetKeys(origin.client, rid, left_s, origin.keys, fields.versions)
            self._sets.moved(stored, stayed, now)
        text = "the keys changed owner before the new owner confirmed this value"
        if origin.client:
            self._finish(origin, Status.MOVED, Refusal(text), b"", now)
        else:
            self._replies.refuse(origin, Status.MOVED, text, now)

    def _finish(
        self, origin: Origin, status: Status, fields: Result, body: bytes, now: float
    ) -> None:
        if origin.client:
            slot = slot_of(origin.keys[0]) if len(origin.keys) == 1 else -1
            answered = SavedAnswer(status, fields, body, slot, self._engine.replica_state.era)
            self._writes.finish(origin.client, origin.rid, answered)
            again = self._again.pop((origin.client, origin.rid), None) if self._again else None
            if again is not None and again.identity != origin.identity:
                self._say(again, answered, now)
        if origin.watching is not None:
            fields = watched(fields, origin.watching)
        self._replies.send(origin, status, fields, body, now)

    # --- the engine's effects -------------------------------------------------------------------

    def carry_out(self, now: float) -> None:
        """Turn the engine's effects into those of the core, until it has none left."""
        while effects := self._engine.take_effects():
            for effect in effects:
                if isinstance(effect, _FOR_THE_SHELL):
                    self._outbox.append(effect)
                else:
                    self._carry_out_one(effect, now)

    def _carry_out_one(self, effect: EngineEffect, now: float) -> None:
        match effect:
            case Release():
                self._release(effect, now)
            case Remembered():
                answered = SavedAnswer(
                    *effect.answered, effect.slot, self._engine.replica_state.era
                )
                self._writes.begin(effect.client, effect.rid, now + effect.left_s, now, answered)
            case SetKeys():
                self._sets.remember(effect, self._engine.replica_state.era, now)
            case Recall(identity, news):
                self._replies.recall(identity, news, now)
            case LateAnswer(origin, status, fields, body):
                if status is Status.OK and self._has_moved(origin):
                    self._say_moved(origin, whole(fields, origin.done), now)
                else:
                    self._answer(origin, (status, fields, body), now)

    def _release(self, release: Release, now: float) -> None:
        if release.is_good:
            self._finish(release.origin, *release.answered, now)
        elif release.origin.client:
            self._say_moved(release.origin, release.answered[1], now)
        else:
            self._replies.refuse(release.origin, Status.RETRY, _NOT_KNOWN, now)


def keys_of(request: Request) -> Sequence[bytes]:
    """The keys of a data request; none if it concerns the whole node."""
    fields = request.fields
    if request.kind in WHOLE_NODE:
        return ()
    return (fields.key,) if type(fields) is Incr else fields.keys  # type: ignore[attr-defined]


# --- Hot reads ------------------------------------------------------------------------------------
# The fast path of most reads: one key, whose value is in hot, and nothing to wait for.
#
# All preconditions are checked here at once. If any fails, the request takes the slow path
# (`pipeline`).


class HotReads:
    def __init__(self, engine: ShardEngine, gate: Gate, replies: Replies) -> None:
        self._find = engine.in_hot
        self._sender = engine.sender
        self._gate = gate
        self._replies = replies

    def answer(self, identity: bytes, request: Request, now: float) -> bool:
        """Answer a GET; False, with no side effects, if it needs the slow path."""
        asked, sender = request.fields, self._sender
        assert type(asked) is Get
        if len(asked.keys) != 1 or asked.meta or sender.is_suspended or sender.is_busy:
            return False
        key = asked.keys[0]
        slot = slot_of(key)
        entry = self._find(key, slot, now) if self._gate.is_clear(slot, request, now) else None
        if entry is None:
            return False
        value = entry.value
        values = Values((len(value),), bytes((entry.flags,)))
        self._replies.say(identity, request.rid, request.kind, OK, values, value, now)
        return True


# --- Backlog --------------------------------------------------------------------------------------
# Defers requests to a later turn: bulk requests, and reads whose client does not read.
#
# Sixteen requests of 2,000 keys take a second. A ping behind them would get this node voted out.
# And a read of thirty bytes can have an answer of megabytes, which must not be built while earlier
# ones are still here. To the protocol the delay looks like a slow network: deadline, lease and
# owner are checked afterwards.

TURN_S = 0.01  # after this much of a turn, bulk requests wait
BULK_KEYS, BULK_BYTES = 64, 2**18  # a request with more is a bulk request
MOST_BYTES = 256 * 2**20  # of bulk requests; above it, a new one is served at once
MOST_HELD_BYTES = 64 * 2**20  # of reads that wait for their client; above it, they are refused
KEY_BYTES, REQUEST_BYTES = 100, 500  # memory overhead of a decoded key, and of a request
_READS = frozenset({Kind.GET, Kind.WATCH_GET, Kind.REPLICA_GET, Kind.PEEK, Kind.SCAN})
_OF_CLIENTS = DATA | {Kind.WATCH_GET}


class Backlog:
    """``serve`` gets the id of a connection, its request, and the time from ``clock``.
    ``is_clogged``: whether a connection has too many unread answers; ``shed`` refuses a read."""

    def __init__(
        self,
        serve: Callable[[bytes, Request, float], None],
        clock: Callable[[], float],
        is_clogged: Callable[[bytes], bool],
        shed: Callable[[bytes, Request], None],
    ) -> None:
        self._serve = serve
        self._clock = clock
        self._is_clogged = is_clogged
        self._shed = shed
        self._size_bytes = self._held_bytes = 0
        self.waiting: OrderedDict[tuple[bytes, bytes, int], Request] = OrderedDict()
        self.held: dict[bytes, OrderedDict[tuple[bytes, int], Request]] = {}  # by connection

    def takes(self, identity: bytes, request: Request) -> bool:
        """Queue a bulk request if there is room; False for any other. A duplicate of a queued
        request is dropped, as one answer serves both."""
        if not _is_bulk(request):
            return False
        name, size = (identity, request.client, request.rid), _size_of(request)
        if name not in self.waiting and self._size_bytes + size <= MOST_BYTES:
            self.waiting[name] = request
            self._size_bytes += size
        return name in self.waiting

    def holds(self, identity: bytes, request: Request) -> bool:
        """Queue or refuse a read of a clogged connection; False for any other request."""
        if request.kind not in _READS or not (identity in self.held or self._is_clogged(identity)):
            return False
        name, size = (request.client, request.rid), _size_of(request)
        if self._held_bytes + size > MOST_HELD_BYTES:
            self._shed(identity, request)
        elif self.held.setdefault(identity, OrderedDict()).setdefault(name, request) is request:
            self._held_bytes += size
        return True

    def serve_some(self) -> None:
        """Serve requests for about TURN_S, of both kinds alternately."""
        until = self._clock() + TURN_S
        free = [identity for identity in self.held if not self._is_clogged(identity)]
        while (self.waiting or free) and self._clock() < until:
            if self.waiting:
                self._serve_oldest()
            if free and self._serve_held(identity := free.pop(0)):
                free.append(identity)

    def _serve_oldest(self) -> None:
        (identity, _, _), request = self.waiting.popitem(last=False)
        self._size_bytes -= _size_of(request)
        if not self.holds(identity, request):
            self._serve(identity, request, self._clock())

    def _serve_held(self, identity: bytes) -> bool:
        """Serve a connection's oldest read, and move it to the end; True if it may have more."""
        if self._is_clogged(identity):
            return False
        reads = self.held.pop(identity)
        _, request = reads.popitem(last=False)
        self._held_bytes -= _size_of(request)
        if reads:
            self.held[identity] = reads
        self._serve(identity, request, self._clock())
        return bool(reads)


def _is_bulk(request: Request) -> bool:
    return request.kind in _OF_CLIENTS and (
        request.kind in WHOLE_NODE
        or len(keys_of(request)) > BULK_KEYS
        or len(request.body) > BULK_BYTES
    )


def _size_of(request: Request) -> int:
    keys = keys_of(request)
    return REQUEST_BYTES + len(request.body) + sum(map(len, keys)) + KEY_BYTES * len(keys)
