"""One stream of numbered messages to one replica node, and the answers that wait for it.

    queued --> in the open message --flush--> sent --confirmed--> gone; its answers are released

Silence does not mean that a message is lost: a large one may still be under way, or the replica
may be busy. More copies would only fill the link, and hold up everything else that is sent on that
connection. So the stream first sends a *query*, an empty message without a number. Messages keep
their order, so whatever the answer to the query does not confirm is lost, and only that is resent.

    SENDING --silence, or a refusal--> QUERYING --a query is answered--> RESENDING
       ^                                                                    |
       +------------------------------- flush ------------------------------+

While QUERYING, nothing is sent but queries, until one is answered or everything is confirmed.

An answer waits for the newest message of every stream (`HeldAnswers`). Times are monotonic seconds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import chain, islice
from operator import attrgetter
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import (
    QUERY_SEQ,
    Confirmed,
    LedgerLag,
    Replicate,
    SlotHistory,
)
from tiercluster.node.common.effects import Answer, Origin, Outbox, Release
from tiercluster.node.common.invariants import InvariantError
from tiercluster.node.store.background import end_of_rest
from tiercluster.node.store.changes import NO_IDEMPOTENCY_KEY
from tiercluster.node.store.entries.entry_store import ReplicaEntries
from tiercluster.node.store.tiers.entry import NEVER

from .lag import OwnLag

MESSAGE_OPS = 1000
MESSAGE_BYTES = 2**20  # of values; a larger value goes alone
MAX_BYTES = 32 * 2**20  # unconfirmed, per stream; above it writes are shed
MAX_OPS = 200_000
QUERY_S = 0.1  # of silence before a query
MAX_QUERY_S = 0.8  # between unanswered queries; the pause doubles up to this
REFUSED_PAUSE_S = 0.01  # before a peer that has not applied our map yet is asked again
REFUSED_SHARE = 0.25  # of the time refused so far, if that is longer; at most QUERY_S
WINDOW = 100  # messages sent but not confirmed: fewer than the link's queue takes
OP_BYTES = 64  # counted for each op in addition to its key and value
MESSAGE_LOGS = 32  # slots' logs in one message; full ones must fit its header
KEPT_BYTES = 17  # counted for each entry that a replica is to keep

Clear = tuple[bytes, tuple[int, ...], int]  # selector, slots, version


class Op(NamedTuple):
    """One change of one key.

    ``expires`` is in monotonic seconds. ``idempotency_key`` identifies the write, so that any node
    recognizes its retry; NO_IDEMPOTENCY_KEY for none.
    """

    kind: int  # OpKind
    slot: int
    key: bytes
    version: int
    flags: int
    expires: float
    value: bytes
    idempotency_key: bytes


class Keep(NamedTuple):
    """An owner's statement that entries on a replica's disk are current (see `check`).

    Attributes:
        slot: The slot of the entries.
        key_hashes: The range of key hashes, in the slot's index, in which the entries lie.
        expiries: By the version of each entry, its expiry in monotonic seconds.
    """

    slot: int
    key_hashes: range
    expiries: dict[int, float]


def keeps_in(message: Replicate, sent_at: float) -> Iterator[Keep]:
    """Yield a message's lists of the entries on this replica's disk that are still current.

    Their TTLs are converted to expiry times, counted from ``sent_at``.
    """
    expiries = [NEVER if ttl is None else sent_at + ttl for ttl in message.kept_ttls]
    entries = list(zip(message.kept, expiries, strict=True))
    end = 0
    for at in range(0, len(message.kept_spans), 4):
        slot, first, last, count = message.kept_spans[at : at + 4]
        start, end = end, end + count
        yield Keep(slot, range(first, last + 1), dict(entries[start:end]))


key_of = attrgetter("key")
_value_of = attrgetter("value")


def cost_of(ops: Sequence[Op]) -> int:
    """Return the bytes that these changes count against the limits of messages and streams."""
    return (
        sum(map(len, map(key_of, ops))) + sum(map(len, map(_value_of, ops))) + OP_BYTES * len(ops)
    )


@dataclass(slots=True, eq=False)
class Message:
    """A batch of changes that a replica applies in one step, kept until it is confirmed.

    - ``held``: the responses to clients that wait for its confirmation.
    - ``position``: the sender's count of queued bytes (`Stream.position`) when the message was
      opened.
    - ``backfilled``: the slots that are completely copied once this message is applied.
    - ``sent_at``: 0 until it is sent, and again if the connection did not take it.
    """

    seq: int
    position: int
    ops: list[Op] = field(default_factory=list)
    clear: Clear | None = None
    keeps: Sequence[Keep] = ()
    logs: tuple[SlotHistory, ...] = ()
    backfilled: tuple[int, ...] = ()
    loss_number: int = 0  # the lowest loss number of the backfilled slots
    held: list[HeldAnswer] = field(default_factory=list)
    size: int = 0
    sent_at: float = 0.0

    @property
    def is_closed(self) -> bool:
        """Whether further changes need a new message.

        That is so if this message is full, or contains a prefix delete or a list of entries to
        keep. A replica applies those after the message's changes, so a later change in the same
        message would overtake them.
        """
        is_full = len(self.ops) >= MESSAGE_OPS or self.size >= MESSAGE_BYTES
        return is_full or self.clear is not None or bool(self.keeps)


class Phase(Enum):
    """Whether a replication stream is sending, asking the replica what arrived, or resending."""

    SENDING = auto()
    QUERYING = auto()
    RESENDING = auto()


_SENDING = Phase.SENDING


class Stream:
    """The ordered queue of replication messages that one replica has not confirmed yet.

    ``to`` is the replica's incarnation, so a replica that restarts gets a new stream.

    - ``seq``: the number of the newest message.
    - ``position``: the sender's count of queued bytes, as of its last flush.
    - ``copied_in``: the number of the newest message with copies of a backfill.
    - ``rests_until``: until when the replica has asked its backfill to pause, for its clients.
    - ``own_lag``: what this node's ledger lacks of the messages (`lag`).
    - ``is_unsettled``: since the last poll, the replica was sent changes that were not yet on all
      replicas or on the owner's disk. It keeps them until a later message says that they are.
    """

    def __init__(self, node: str, to: str, epoch: int, now: float, position: int = 0) -> None:
        self.node = node
        self.to = to
        self.epoch = epoch
        self.seq = 0
        self.position = position
        self.open: Message | None = None
        self.copied_in = 0
        self.rests_until = -NEVER
        self.is_unsettled = False
        self.own_lag = OwnLag()
        self.unconfirmed: deque[Message] = deque()
        self.size = self.ops = 0
        self._phase = _SENDING
        self._query_at = 0.0  # when the next query is due, while QUERYING
        self._query_s = QUERY_S  # how long the answer to that query may take
        self.waiting_since = now  # of the oldest unconfirmed message

    @property
    def is_full(self) -> bool:
        return self.size > MAX_BYTES or self.ops > MAX_OPS

    @property
    def is_sending(self) -> bool:
        """Whether a message has been sent and is not confirmed yet.

        One that is only queued does not count: the peer would be blamed for a write that has not
        left this node yet.
        """
        return bool(self.unconfirmed) and self.unconfirmed[0].sent_at > 0

    # --- queueing -------------------------------------------------------------------------------

    def message(self, now: float) -> Message:
        """Return the message to add changes to, opening one if the last is full or was flushed."""
        if not self.unconfirmed:
            self.waiting_since = now
        if self.open is None or self.open.is_closed:
            self.seq += 1
            self.open = Message(self.seq, self.position)
            self.unconfirmed.append(self.open)
        return self.open

    def put(self, op: Op, now: float) -> None:
        """Queue one change."""
        message = self.message(now)
        cost = len(op.key) + len(op.value) + OP_BYTES
        message.ops.append(op)
        message.size += cost
        self.size += cost
        self.ops += 1

    def put_all(self, ops: list[Op], now: float) -> None:
        """Queue these changes, together if they fit in one message."""
        message = self.message(now)
        cost = cost_of(ops)
        if message.size + cost > MESSAGE_BYTES or len(message.ops) + len(ops) > MESSAGE_OPS:
            for op in ops:
                self.put(op, now)
            return
        message.ops += ops
        message.size += cost
        self.size += cost
        self.ops += len(ops)

    def put_clear(self, clear: Clear, now: float) -> None:
        """Queue a prefix delete."""
        self.message(now).clear = clear

    def note_copy(self) -> None:
        """Record that the change queued last is a copy of a backfill."""
        self.copied_in = self.seq

    def put_backfilled(self, slots: tuple[int, ...], loss_number: int, now: float) -> None:
        """Queue the statement that these slots are copied, after the changes queued so far."""
        message = self.message(now)
        if not message.backfilled or loss_number < message.loss_number:
            message.loss_number = loss_number
        message.backfilled += slots

    def poll(self, now: float) -> None:
        """Queue an empty message, which brings both ends up to date."""
        self.is_unsettled = False
        self.message(now)

    def keep(self, keeps: Sequence[Keep], now: float) -> None:
        """Queue the statement that these entries on the replica's disk are current."""
        message = self.message(now)
        cost = KEPT_BYTES * sum([len(keep.expiries) for keep in keeps])
        message.keeps = keeps
        message.size += cost
        self.size += cost

    def put_logs(self, logs: Sequence[SlotHistory], now: float) -> None:
        """Queue these logs of changed keys in messages of their own, because they can be large."""
        for at in range(0, len(logs), MESSAGE_LOGS):
            self.open = None
            self.message(now).logs = tuple(logs[at : at + MESSAGE_LOGS])
        self.open = None

    def forget(self, is_kept: Callable[[int], bool]) -> list[Op]:
        """Remove and return the queued changes of slots that the replica no longer holds."""
        all_gone: list[Op] = []
        for message in self.unconfirmed:
            gone = [op for op in message.ops if not is_kept(op.slot)]
            if gone:
                message.ops = [op for op in message.ops if is_kept(op.slot)]
                message.size -= cost_of(gone)
                self.size -= cost_of(gone)
                self.ops -= len(gone)
                all_gone += gone
            message.keeps = [keep for keep in message.keeps if is_kept(keep.slot)]
            message.logs = tuple([log for log in message.logs if is_kept(log.slot)])
            message.backfilled = tuple(filter(is_kept, message.backfilled))
        return all_gone

    # --- sending --------------------------------------------------------------------------------

    def advance(self, position: int) -> None:
        """Take the sender's count of queued bytes, for the messages that are opened from now on."""
        self.position = position

    def restart_timeout(self, now: float) -> None:
        self.waiting_since = now

    def to_send(self) -> list[Message]:
        """Close the open message, and return the messages to send now, as the window allows."""
        self.open = None
        if self._phase is _SENDING:
            return [m for m in islice(self.unconfirmed, WINDOW) if not m.sent_at]
        if self._phase is Phase.QUERYING:
            return []
        self._phase = _SENDING
        return list(islice(self.unconfirmed, WINDOW))

    def due_query(self, now: float) -> Message | None:
        """Return a message that asks the replica what it has received, or None if none is due.

        One is due when confirmations are overdue, or after the replica has refused a message.
        """
        if not self.unconfirmed or now < self._next_query_at():
            return None
        if self._phase is _SENDING:
            self._query_after(0.0, now)
        self._query_at = now + self._query_s
        self._query_s = min(2 * self._query_s, MAX_QUERY_S)
        # The query stands for the oldest message, so a replica that never answers becomes overdue.
        if not self.is_sending:
            self.sent(self.unconfirmed[0], now)
        return Message(QUERY_SEQ, self.position)

    def _next_query_at(self) -> float:
        """Return when to ask the replica how far it has applied the stream.

        Silence counts from the last new confirmation, as TCP's timer does (RFC 6298, 5.3).
        """
        if self._phase is Phase.QUERYING:
            return self._query_at
        if self._phase is _SENDING and self.is_sending:
            return max(self.unconfirmed[0].sent_at, self.waiting_since) + QUERY_S
        return NEVER

    def _query_after(self, pause_s: float, now: float) -> None:
        self._phase = Phase.QUERYING
        self._query_at = now + pause_s
        self._query_s = QUERY_S

    def pack(
        self,
        message: Message,
        node: str,
        incarnation: str,
        now: float,
        sent_ms: int,
        position: int,
        replicated: int,
        lag: LedgerLag | None,
        durable: int,
    ) -> tuple[Replicate, bytes]:
        """Encode a message for the wire, as fields and body.

        ``node`` and ``incarnation`` identify the sender; `ReplicationSender._send` explains the
        last five arguments. If they leave changes unsettled, the stream remembers that.
        """
        if lag or replicated < position:
            self.is_unsettled = True
        prefix, cleared, version = message.clear or (b"", (), 0)
        columns = zip(*message.ops, strict=True) if message.ops else ((),) * len(Op._fields)
        kinds, _, keys, versions, flags, expiries, values, idempotency_keys = columns
        fields = Replicate(
            node,
            incarnation,
            self.to,
            self.epoch,
            message.seq,
            bytes(kinds),
            keys,
            versions,
            tuple(map(len, values)),
            bytes(flags),
            _ttls(expiries, now),
            b""
            if idempotency_keys.count(NO_IDEMPOTENCY_KEY) == len(idempotency_keys)
            else b"".join(idempotency_keys),
            sent_ms,
            prefix,
            cleared,
            message.backfilled,
            version,
            message.loss_number,
            position,
            replicated,
            *(_kept(message.keeps, now) if message.keeps else ((), (), ())),
            lag,
            durable,
            message.logs,
        )
        return fields, values[0] if len(values) == 1 else b"".join(values)

    def sent(self, message: Message, now: float) -> None:
        """Record that a message has left. The replica's time to confirm starts only now."""
        if message is self.unconfirmed[0] and not message.sent_at:
            self.waiting_since = now
        message.sent_at = now

    def not_sent(self, seq: int, now: float) -> None:
        """Mark message ``seq`` and all later ones as unsent.

        They are resent after the replica has been asked which messages it has received.
        """
        self._query_after(REFUSED_PAUSE_S, now)
        for message in self.unconfirmed:
            if message.seq >= seq:
                message.sent_at = 0.0

    # --- confirmation ---------------------------------------------------------------------------

    def confirm(self, reply: Confirmed, now: float) -> list[Message]:
        """Remove and return the messages that the peer has, according to its reply."""
        popped = self._pop_up_to(reply.applied)
        if reply.rest_ms:
            self.rests_until = end_of_rest(reply.rest_ms, now)
        if popped:
            self.waiting_since = now
        if not self.unconfirmed:
            self._phase = _SENDING
        elif reply.why:
            pause_s = min((now - self.waiting_since) * REFUSED_SHARE, QUERY_S)
            self._query_after(max(pause_s, REFUSED_PAUSE_S), now)
        elif reply.is_of_query and self._phase is Phase.QUERYING:
            self._phase = Phase.RESENDING
        return popped

    def abandon(self) -> list[Message]:
        """Remove and return all messages: nobody needs them any more."""
        return self._pop_up_to(self.seq)

    def _pop_up_to(self, seq: int) -> list[Message]:
        """Remove and return the messages up to ``seq``, which may be any number from a peer."""
        popped: list[Message] = []
        while self.unconfirmed and self.unconfirmed[0].seq <= seq:
            message = self.unconfirmed.popleft()
            if message is self.open:
                self.open = None
            self.size -= message.size
            self.ops -= len(message.ops)
            popped.append(message)
        if popped and popped[-1].seq + len(self.unconfirmed) != self.seq:
            raise InvariantError("a stream's messages are numbered without gaps")
        if not self.unconfirmed and (self.size or self.ops):
            raise InvariantError("an empty stream counts no bytes and no changes")
        return popped


def _kept(
    keeps: Sequence[Keep], now: float
) -> tuple[tuple[int, ...], tuple[float | None, ...], tuple[int, ...]]:
    """Encode the lists of entries that a replica may keep, as versions, TTLs and hash ranges.

    `keeps_in` decodes them.
    """
    versions = tuple([version for keep in keeps for version in keep.expiries])
    expiries = tuple([expires for keep in keeps for expires in keep.expiries.values()])
    spans = [
        (slot, key_hashes[0], key_hashes[-1], len(entries)) for slot, key_hashes, entries in keeps
    ]
    return versions, _ttls(expiries, now), tuple(chain(*spans))


def _ttls(expiries: tuple[float, ...], now: float) -> tuple[float | None, ...]:
    """Turn expiry times into remaining seconds, because the replica has another clock."""
    if expiries.count(NEVER) == len(expiries):
        return (None,) * len(expiries)
    return tuple([None if expires == NEVER else expires - now for expires in expiries])


class HeldAnswer:
    """A response to a client that is delayed until ``waits`` more confirmations have arrived."""

    __slots__ = ("answer", "origin", "waits")

    def __init__(self, origin: Origin, answer: Answer) -> None:
        self.origin = origin
        self.answer = answer
        self.waits = 0


class HeldAnswers:
    """Tracks keys with unreplicated changes, and the client responses that wait for replicas."""

    def __init__(self, outbox: Outbox) -> None:
        self._dirty: dict[bytes, int] = {}  # by key: how many changes are unconfirmed
        self._held: dict[HeldAnswer, None] = {}  # in order
        self._outbox = outbox
        # The `ReplicationSender.watch`es, by id(). A key that changes is removed from each.
        self.watches: dict[int, ReplicaEntries] = {}

    def __len__(self) -> int:
        return len(self._held)

    @property
    def has_dirty(self) -> bool:
        return bool(self._dirty)

    def is_dirty(self, keys: Sequence[bytes]) -> bool:
        """Whether any of these keys has unconfirmed changes."""
        return not self._dirty.keys().isdisjoint(keys) if self._dirty else False

    def queued(self, keys: Iterable[bytes]) -> None:
        """Count one more unconfirmed change for each key, so that answers about the key wait.

        Also remove the key from all watches, because a replica's pending answer is now outdated.
        """
        dirty = self._dirty
        watches = self.watches
        for key in keys:
            dirty[key] = dirty[key] + 1 if key in dirty else 1
            if watches:
                for entries in watches.values():
                    entries.pop(key, None)

    def confirmed(self, keys: Iterable[bytes]) -> None:
        """Count one unconfirmed change less for each key.

        At zero, new answers about the key no longer wait.
        """
        dirty = self._dirty
        for key in keys:
            if left := dirty.pop(key, 1) - 1:
                dirty[key] = left

    def hold(self, origin: Origin, answer: Answer, waited: list[list[HeldAnswer]]) -> None:
        """Delay an answer until replicas have confirmed every message that it depends on (I4).

        Args:
            origin: The request that is answered.
            answer: Its answer.
            waited: The `Message.held` list of each such message. If there are none, the answer is
                released at once.
        """
        if not waited:
            self._outbox.append(Release(origin, answer, is_good=True))
            return
        held = HeldAnswer(origin, answer)
        for others in waited:
            others.append(held)
            held.waits += 1
        self._held[held] = None

    def hold_also(self, concerns: Callable[[Origin], bool]) -> list[HeldAnswer]:
        """Make the delayed responses that ``concerns`` selects wait for one more confirmation.

        Return them, so that the caller can pass them to `count_confirmation` later.
        """
        answers = [held for held in self._held if concerns(held.origin)]
        for held in answers:
            held.waits += 1
        return answers

    def count_confirmation(self, answers: list[HeldAnswer]) -> None:
        """Count a confirmation for each of these answers, and release those that need no more."""
        for held in answers:
            held.waits -= 1
            if held.waits < 0:
                raise InvariantError("each message counts once for an answer that waits for it")
            if not held.waits and held in self._held:
                del self._held[held]
                # True is `is_good`. A keyword would slow down every replicated write.
                self._outbox.append(Release(held.origin, held.answer, True))  # noqa: FBT003

    def give_up(self, is_lost: Callable[[HeldAnswer], bool]) -> None:
        """Stop holding the answers that match ``is_lost``, since no valid confirmation can come.

        They are released with an unknown outcome, never as acknowledgments.
        """
        for held in list(self._held):
            if is_lost(held):
                del self._held[held]
                self._outbox.append(Release(held.origin, held.answer, is_good=False))

    def fail_all(self) -> None:
        """Fail all delayed responses with an unknown outcome, and forget unconfirmed changes."""
        self.give_up(lambda held: True)
        self._dirty.clear()
