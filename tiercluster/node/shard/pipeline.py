"""The path of a data request: deduplicated, checked, handled, and answered once it is replicated.

A request passes `RequestDedup`, the gate and the replication streams before the engine handles it.
Its answer may wait there for the replicas, and is remembered by `RequestDedup` for a retry."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from tiercluster.cluster.routing.ring import slot_of, slots_of
from tiercluster.cluster.wire import (
    CLIENT_ID_BYTES,
    Get,
    Incr,
    Kind,
    Refusal,
    Request,
    Result,
    Status,
    Stored,
    WatchGet,
)
from tiercluster.node.effects import (
    Answer,
    Answered,
    Effect,
    EngineEffect,
    Origin,
    Recall,
    Release,
    Remembered,
    SetKeys,
    ToCold,
    ToControl,
    ToPeer,
)
from tiercluster.node.near_cache.requests import NearCacheRequests, watched
from tiercluster.node.ownership.serving_lease import ServingLease

from .dedup import RequestDedup, SavedAnswer
from .engine import ShardEngine
from .gate import PASS, WHOLE_NODE, WRITES, Admission, Gate, is_repeatable
from .replies import Replies
from .set_retries import SetRetries, is_set, rest_of, whole
from .status import LONGEST_CALL_S, StatusReports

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

    def _apply(self, origin: Origin, request: Request, slots: Sequence[int], deadline: float,
               now: float) -> None:  # fmt: skip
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

    def _is_answered(self, origin: Origin, request: Request, slots: Sequence[int],
                     deadline: float, now: float) -> bool:  # fmt: skip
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

    def _turn_down(self, origin: Origin, request: Request, status: Status, text: str,
                   now: float) -> None:  # fmt: skip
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

    def _answer(self, origin: Origin, answered: Answered, now: float) -> None:
        """Answer once the replicas have the data, so that the answer holds if this node dies."""
        if origin.done:
            answered = answered[0], whole(answered[1], origin.done), answered[2]
        self.resume(now)
        if self._sender.concerns(origin):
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

    def _finish(self, origin: Origin, status: Status, fields: Result, body: bytes,
                now: float) -> None:  # fmt: skip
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
            case Answer(origin, status, fields, body):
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
