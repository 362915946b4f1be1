"""The queue of numbered messages from an owner to one replica, and the answers that wait for it.

If confirmations are overdue, the owner sends a *query*, an empty message that asks the replica what
it has received. A *keep* tells a returning replica which entries on its disk are current.

An owner keeps each change in a stream until the replica has confirmed it. Answers to clients wait
for those confirmations.

    queued --> in the open message --flush--> sent --confirmed--> gone; its answers are released

Silence does not mean that a message is lost: a large one may still be under way, or the replica may
be busy. More copies would only fill the link, and hold up everything else that is sent on that
connection. So the stream first sends a query, which has no number. Messages keep their order, so
whatever the answer to the query does not confirm is lost, and only that is resent.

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
from itertools import islice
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
from tiercluster.node.store.background import end_of_pause
from tiercluster.node.store.changes import NO_IDEMPOTENCY_KEY
from tiercluster.node.store.entries.entry_store import ReplicaEntries
from tiercluster.node.store.tiers.entry import NEVER

from .lag import CommitLag

MAX_MESSAGE_OPS = 1000
MESSAGE_BYTES = 2**20  # of values; a larger value goes alone
MAX_BYTES = 32 * 2**20  # unconfirmed, per stream; above it writes are shed
MAX_OPS = 200_000
QUERY_S = 0.1  # of silence before a query
MAX_QUERY_S = 0.8  # between unanswered queries; the pause doubles up to this
REFUSED_PAUSE_S = 0.01  # before a peer that has not applied our map yet is asked again
REFUSED_PAUSE_FRACTION = 0.25  # of the time refused so far, if that is longer; at most QUERY_S
WINDOW = 100  # messages sent but not confirmed: fewer than the link's queue takes
OP_BYTES = 64  # counted for each op in addition to its key and value
MAX_LOGS_PER_MESSAGE = 32  # slots' logs in one message; full ones must fit its header
BYTES_PER_KEPT_ENTRY = 17  # counted for each entry that a replica is to keep

_NUMBERS_PER_SPAN = 4  # in `Replicate.kept_spans`


class Clear(NamedTuple):
    """A prefix delete: the removal of all the entries that a selector matches.

    Attributes:
        selector: Selects the keys to delete (see `operations.selectors`).
        slots: Only the entries of these slots are deleted.
        version: Entries with a higher version were written later, and are not deleted.
    """

    selector: bytes
    slots: tuple[int, ...]
    version: int


# How a message without a prefix delete fills these fields on the wire.
_NO_CLEAR = Clear(selector=b"", slots=(), version=0)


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
    """Decode the entries on this replica's disk that the owner's message declares current.

    The replica may keep those entries, so the owner need not send them. Each `Keep` lists them for
    a range of key hashes in one slot. Their TTLs count from ``sent_at``.
    """
    expiries = [NEVER if ttl is None else sent_at + ttl for ttl in message.kept_ttls]
    versions = message.kept
    entries = list(zip(versions, expiries, strict=True))

    # The entries of all slots are in one flat list. Each span describes the next `count` entries.
    start = 0
    for offset in range(0, len(message.kept_spans), _NUMBERS_PER_SPAN):
        span = message.kept_spans[offset : offset + _NUMBERS_PER_SPAN]
        slot, first_hash, last_hash, count = span
        expiry_by_version = dict(entries[start : start + count])
        yield Keep(slot, range(first_hash, last_hash + 1), expiry_by_version)
        start += count


key_of = attrgetter("key")
_value_of = attrgetter("value")
_EMPTY_COLUMNS = ((),) * len(Op._fields)


def cost_of(ops: Sequence[Op]) -> int:
    """Return the bytes that these changes count against the limits of messages and streams."""
    # Hot path: `map` is quicker than a generator expression.
    key_bytes = sum(map(len, map(key_of, ops)))
    value_bytes = sum(map(len, map(_value_of, ops)))
    return key_bytes + value_bytes + OP_BYTES * len(ops)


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
        is_full = len(self.ops) >= MAX_MESSAGE_OPS or self.size >= MESSAGE_BYTES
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
    - ``last_copy_seq``: the number of the newest message with copies of a backfill.
    - ``backfill_paused_until``: until when the replica has asked its backfill to pause, for its
      clients.
    - ``commit_lag``: what this node's ledger lacks of the messages (`lag`).
    - ``needs_status_update``: since the last poll, the replica was sent changes that were not yet
      on all replicas or on the owner's disk. It keeps them until a later message says that they
      are.
    """

    def __init__(self, node: str, to: str, epoch: int, now: float, position: int = 0) -> None:
        self.node = node  # the replica
        self.to = to  # the replica's incarnation, which changes when it rejoins
        self.epoch = epoch  # the number of this stream; each new one has a higher number

        # The queue of messages that the replica has not confirmed.
        self.unconfirmed: deque[Message] = deque()
        self.open: Message | None = None  # the message to which new changes are added
        self.seq = 0  # the number of the newest message
        self.size = 0  # bytes in the unconfirmed messages
        self.ops = 0  # changes in the unconfirmed messages
        self.position = position  # the owner's running total of queued bytes

        # If confirmations are overdue, the owner sends a query to ask what has arrived.
        self._phase = _SENDING
        self.waiting_since = now  # since when the next confirmation is awaited
        self._query_at = 0.0  # when the next query is due
        self._query_timeout_s = QUERY_S  # how long the answer to that query may take

        # A backfill sends copies of existing entries through the stream.
        self.last_copy_seq = 0  # the number of the newest message with such copies
        self.backfill_paused_until = -NEVER

        # The replica remembers each change until it is told that the change is safe everywhere.
        self.needs_status_update = False
        self.commit_lag = CommitLag()  # which of the sent changes are not on this node's disk yet

    @property
    def is_full(self) -> bool:
        return self.size > MAX_BYTES or self.ops > MAX_OPS

    @property
    def is_sending(self) -> bool:
        """Whether a message has been sent and is not confirmed yet.

        A message that is only queued does not count, because the replica must not be blamed for a
        write that has not left this node.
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
        """Queue several changes: in one step if they fit in the open message, else one by one."""
        message = self.message(now)
        size_bytes = cost_of(ops)

        is_too_large = message.size + size_bytes > MESSAGE_BYTES
        has_too_many_ops = len(message.ops) + len(ops) > MAX_MESSAGE_OPS
        if is_too_large or has_too_many_ops:
            for op in ops:
                self.put(op, now)  # This opens a new message whenever the current one is full.
            return

        message.ops += ops
        message.size += size_bytes
        self.size += size_bytes
        self.ops += len(ops)

    def put_clear(self, clear: Clear, now: float) -> None:
        """Queue a prefix delete."""
        self.message(now).clear = clear

    def note_copy(self) -> None:
        """Record that the change queued last is a copy of a backfill."""
        self.last_copy_seq = self.seq

    def put_backfilled(self, slots: tuple[int, ...], loss_number: int, now: float) -> None:
        """Tell the replica, after the changes queued so far, that these slots are fully copied."""
        message = self.message(now)
        if not message.backfilled or loss_number < message.loss_number:
            message.loss_number = loss_number
        message.backfilled += slots

    def poll(self, now: float) -> None:
        """Queue an empty message, so that the owner and the replica exchange their status."""
        self.needs_status_update = False
        self.message(now)

    def put_keeps(self, keeps: Sequence[Keep], now: float) -> None:
        """Queue the statement that these entries on the replica's disk are current."""
        message = self.message(now)
        cost = BYTES_PER_KEPT_ENTRY * sum([len(keep.expiries) for keep in keeps])
        message.keeps = keeps
        message.size += cost
        self.size += cost

    def put_logs(self, logs: Sequence[SlotHistory], now: float) -> None:
        """Queue these change logs in messages of their own, because they can be large."""
        for start in range(0, len(logs), MAX_LOGS_PER_MESSAGE):
            self.open = None
            self.message(now).logs = tuple(logs[start : start + MAX_LOGS_PER_MESSAGE])
        self.open = None

    def drop_moved_slots(self, is_replicated: Callable[[int], bool]) -> list[Op]:
        """Remove everything that is queued for slots that the replica no longer holds.

        Args:
            is_replicated: Tells whether the replica still holds a given slot for this node.

        Returns:
            The changes that were removed.
        """
        all_removed_ops: list[Op] = []
        for message in self.unconfirmed:
            removed_ops = [op for op in message.ops if not is_replicated(op.slot)]
            if removed_ops:
                removed_bytes = cost_of(removed_ops)
                message.ops = [op for op in message.ops if is_replicated(op.slot)]
                message.size -= removed_bytes
                self.size -= removed_bytes
                self.ops -= len(removed_ops)
                all_removed_ops += removed_ops

            message.keeps = [keep for keep in message.keeps if is_replicated(keep.slot)]
            message.logs = tuple(log for log in message.logs if is_replicated(log.slot))
            message.backfilled = tuple(slot for slot in message.backfilled if is_replicated(slot))

        return all_removed_ops

    # --- sending --------------------------------------------------------------------------------

    def advance(self, position: int) -> None:
        """Take the sender's count of queued bytes, for the messages that are opened from now on."""
        self.position = position

    def restart_timeout(self, now: float) -> None:
        self.waiting_since = now

    def take_messages_to_send(self) -> list[Message]:
        """Return the messages to send to the replica now, at most WINDOW of them."""
        self.open = None  # Later changes go into a new message.

        if self._phase is _SENDING:
            return [message for message in islice(self.unconfirmed, WINDOW) if not message.sent_at]

        if self._phase is Phase.QUERYING:
            return []  # Wait until the replica has said which messages it has received.

        # The replica has told us what it has received. The rest was lost, so send it again.
        self._phase = _SENDING
        return list(islice(self.unconfirmed, WINDOW))

    def due_query(self, now: float) -> Message | None:
        """Return a query to send now, or None if it is not time for one.

        A query is an empty message that asks the replica what it has received. It is sent when
        confirmations are overdue, or after the replica has refused a message.
        """
        if not self.unconfirmed or now < self._next_query_at():
            return None

        if self._phase is _SENDING:
            self._schedule_query(delay_s=0.0, now=now)  # No changes are sent until it is answered.

        # In case this query is not answered, schedule the next one with exponential backoff.
        self._query_at = now + self._query_timeout_s
        self._query_timeout_s = min(2 * self._query_timeout_s, MAX_QUERY_S)

        # Count the oldest message as sent, so that a replica that never answers becomes overdue.
        if not self.is_sending:
            self.sent(self.unconfirmed[0], now)

        return Message(seq=QUERY_SEQ, position=self.position)

    def _next_query_at(self) -> float:
        """Return when to ask the replica how far it has applied the stream.

        Silence counts from the last new confirmation, as TCP's timer does (RFC 6298, 5.3).
        """
        if self._phase is Phase.QUERYING:
            return self._query_at
        if self._phase is _SENDING and self.is_sending:
            return max(self.unconfirmed[0].sent_at, self.waiting_since) + QUERY_S
        return NEVER

    def _schedule_query(self, delay_s: float, now: float) -> None:
        """Stop sending changes, and ask the replica after ``delay_s`` what it has received."""
        self._phase = Phase.QUERYING
        self._query_at = now + delay_s
        self._query_timeout_s = QUERY_S

    def pack(
        self,
        message: Message,
        *,
        node: str,
        incarnation: str,
        now: float,
        sent_ms: int,
        position: int,
        replicated: int,
        lag: LedgerLag | None,
        durable: int,
    ) -> tuple[Replicate, bytes]:
        """Encode a message for the wire, and return its header fields and its body.

        Args:
            message: The message to encode.
            node: The id of this node, the owner.
            incarnation: This node's incarnation.
            now: Monotonic seconds.
            sent_ms: The current time on the replica's clock, or 0 if that is unknown.
            position: How many bytes this node has queued for slots with several replicas.
            replicated: The position up to which all replicas have confirmed those bytes.
            lag: The messages that this node has not yet committed to its disk, if any.
            durable: The number of this node's last completed commit.
        """
        if lag or replicated < position:
            # The replica keeps these changes until a later message says that they are safe.
            self.needs_status_update = True

        # On the wire, the changes are stored as one column for each field of `Op`.
        columns = zip(*message.ops, strict=True) if message.ops else _EMPTY_COLUMNS
        kinds, _slots, keys, versions, flags, expiries, values, idempotency_keys = columns

        if idempotency_keys.count(NO_IDEMPOTENCY_KEY) == len(idempotency_keys):
            packed_idempotency_keys = b""
        else:
            packed_idempotency_keys = b"".join(idempotency_keys)

        selector, cleared_slots, cleared_version = message.clear or _NO_CLEAR
        keeps = _encode_keeps(message.keeps, now) if message.keeps else _NO_KEEPS
        kept_versions, kept_ttls, kept_spans = keeps

        fields = Replicate(
            node=node,
            incarnation=incarnation,
            to=self.to,
            epoch=self.epoch,
            seq=message.seq,
            kinds=bytes(kinds),
            keys=keys,
            versions=versions,
            sizes=tuple(map(len, values)),
            flags=bytes(flags),
            ttls=_ttls_from_expiries(expiries, now),
            idempotency_keys=packed_idempotency_keys,
            sent_ms=sent_ms,
            prefix=selector,
            cleared=cleared_slots,
            backfilled=message.backfilled,
            cleared_version=cleared_version,
            loss_number=message.loss_number,
            position=position,
            replicated=replicated,
            kept=kept_versions,
            kept_ttls=kept_ttls,
            kept_spans=kept_spans,
            lag=lag,
            durable=durable,
            logs=message.logs,
        )
        body = values[0] if len(values) == 1 else b"".join(values)
        return fields, body

    def sent(self, message: Message, now: float) -> None:
        """Record that a message has left. The replica's time to confirm starts only now."""
        if message is self.unconfirmed[0] and not message.sent_at:
            self.waiting_since = now
        message.sent_at = now

    def not_sent(self, seq: int, now: float) -> None:
        """Mark message ``seq`` and all later ones as unsent.

        They are resent after the replica has been asked which messages it has received.
        """
        self._schedule_query(REFUSED_PAUSE_S, now)
        for message in self.unconfirmed:
            if message.seq >= seq:
                message.sent_at = 0.0

    # --- confirmation ---------------------------------------------------------------------------

    def confirm(self, reply: Confirmed, now: float) -> list[Message]:
        """Process a reply from the replica. Remove and return the messages that it confirms.

        The reply also decides what the stream does next: send normally, wait and ask again after a
        refusal, or resend the messages that were lost.
        """
        confirmed_messages = self._pop_up_to(reply.applied)
        if confirmed_messages:
            self.waiting_since = now
        if reply.rest_ms:  # The replica asks for a pause in background copying.
            self.backfill_paused_until = end_of_pause(reply.rest_ms, now)

        refusal_reason = reply.why
        if not self.unconfirmed:
            self._phase = _SENDING
        elif refusal_reason:
            # The longer the replica has been refusing, the longer we wait before asking again.
            delay_s = min((now - self.waiting_since) * REFUSED_PAUSE_FRACTION, QUERY_S)
            self._schedule_query(max(delay_s, REFUSED_PAUSE_S), now)
        elif reply.is_of_query and self._phase is Phase.QUERYING:
            # This answers our query. Messages arrive in order, so any earlier message that is still
            # unconfirmed was lost.
            self._phase = Phase.RESENDING

        return confirmed_messages

    def abandon(self) -> list[Message]:
        """Remove and return all messages: nobody needs them any more."""
        return self._pop_up_to(self.seq)

    def _pop_up_to(self, seq: int) -> list[Message]:
        """Remove and return the unconfirmed messages whose sequence number is at most ``seq``.

        ``seq`` may come from a peer, so it need not be the number of a queued message.
        """
        popped: list[Message] = []
        while self.unconfirmed and self.unconfirmed[0].seq <= seq:
            message = self.unconfirmed.popleft()
            if message is self.open:
                self.open = None
            self.size -= message.size
            self.ops -= len(message.ops)
            popped.append(message)

        # For example, if 5 was popped last and the newest message is 8, exactly 3 must remain.
        if popped and popped[-1].seq + len(self.unconfirmed) != self.seq:
            raise InvariantError("a stream's messages are numbered without gaps")
        if not self.unconfirmed and (self.size or self.ops):
            raise InvariantError("an empty stream counts no bytes and no changes")

        return popped


class _EncodedKeeps(NamedTuple):
    """The values of the fields ``kept``, ``kept_ttls`` and ``kept_spans`` of `Replicate`."""

    versions: tuple[int, ...]
    ttls: tuple[float | None, ...]
    spans: tuple[int, ...]


_NO_KEEPS = _EncodedKeeps(versions=(), ttls=(), spans=())


def _encode_keeps(keeps: Sequence[Keep], now: float) -> _EncodedKeeps:
    """Encode which entries on a replica's disk are current, as flat lists for a message.

    Each `Keep` covers a range of key hashes in one slot. Its span gives the slot, the ends of that
    range, and the number of its entries.
    """
    versions: list[int] = []
    expiries: list[float] = []
    spans: list[int] = []
    for keep in keeps:
        versions.extend(keep.expiries.keys())
        expiries.extend(keep.expiries.values())

        first_hash = keep.key_hashes[0]
        last_hash = keep.key_hashes[-1]
        spans.extend((keep.slot, first_hash, last_hash, len(keep.expiries)))

    ttls = _ttls_from_expiries(tuple(expiries), now)
    return _EncodedKeeps(tuple(versions), ttls, tuple(spans))


def _ttls_from_expiries(expiries: tuple[float, ...], now: float) -> tuple[float | None, ...]:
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
        self._unconfirmed_counts: dict[bytes, int] = {}  # by key: how many changes are unconfirmed
        self._held: dict[HeldAnswer, None] = {}  # in order
        self._outbox = outbox
        # The `ReplicationSender.watch`es, by id(). A key that changes is removed from each.
        self.watches: dict[int, ReplicaEntries] = {}

    def __len__(self) -> int:
        return len(self._held)

    @property
    def has_unconfirmed_keys(self) -> bool:
        return bool(self._unconfirmed_counts)

    def is_any_unconfirmed(self, keys: Sequence[bytes]) -> bool:
        """Whether any of these keys has unconfirmed changes."""
        if not self._unconfirmed_counts:
            return False
        return not self._unconfirmed_counts.keys().isdisjoint(keys)

    def queued(self, keys: Iterable[bytes]) -> None:
        """Count one more unconfirmed change for each key, so that answers about the key wait.

        If this node is currently reading the key from a replica, the result of that read will be
        out of date. So the key is also removed from the reads in progress (``watches``).
        """
        counts = self._unconfirmed_counts
        watches = self.watches

        for key in keys:
            counts[key] = counts[key] + 1 if key in counts else 1
            if watches:
                for entries_being_read in watches.values():
                    entries_being_read.pop(key, None)

    def confirmed(self, keys: Iterable[bytes]) -> None:
        """Count one unconfirmed change less for each key.

        At zero, new answers about the key no longer wait.
        """
        counts = self._unconfirmed_counts
        for key in keys:
            remaining = counts.pop(key, 1) - 1
            if remaining:
                counts[key] = remaining

    def hold(self, origin: Origin, answer: Answer, wait_lists: list[list[HeldAnswer]]) -> None:
        """Delay an answer until the replicas have confirmed every message that it depends on.

        Args:
            origin: The request that is answered.
            answer: Its answer.
            wait_lists: For each such message, the list of the answers that wait for it. If there
                are no such messages, the answer is released at once.
        """
        if not wait_lists:
            self._outbox.append(Release(origin, answer, is_good=True))
            return

        held_answer = HeldAnswer(origin, answer)
        for wait_list in wait_lists:
            wait_list.append(held_answer)
            held_answer.waits += 1
        self._held[held_answer] = None

    def hold_also(self, concerns: Callable[[Origin], bool]) -> list[HeldAnswer]:
        """Make the delayed responses that ``concerns`` selects wait for one more confirmation.

        Return them, so that the caller can pass them to `count_confirmation` later.
        """
        answers = [held for held in self._held if concerns(held.origin)]
        for held in answers:
            held.waits += 1
        return answers

    def count_confirmation(self, answers: list[HeldAnswer]) -> None:
        """Count one confirmation for each answer, and release the answers that need no more.

        An answer to a client waits for a confirmation from each replica. Its ``waits`` says how
        many are still missing.
        """
        for held_answer in answers:
            held_answer.waits -= 1
            if held_answer.waits < 0:
                raise InvariantError("each message counts once for an answer that waits for it")

            # An answer is no longer in `_held` if it has failed meanwhile, as when its keys moved.
            if not held_answer.waits and held_answer in self._held:
                del self._held[held_answer]
                # Hot path: True is `is_good`. A keyword would slow down every replicated write.
                release = Release(held_answer.origin, held_answer.answer, True)  # noqa: FBT003
                self._outbox.append(release)

    def fail_matching(self, is_lost: Callable[[HeldAnswer], bool]) -> None:
        """Stop holding the answers that match ``is_lost``, since no valid confirmation can come.

        They are released with an unknown outcome, never as acknowledgments.
        """
        for held in list(self._held):
            if is_lost(held):
                del self._held[held]
                self._outbox.append(Release(held.origin, held.answer, is_good=False))

    def fail_all(self) -> None:
        """Fail all delayed responses with an unknown outcome, and forget unconfirmed changes."""
        self.fail_matching(lambda held: True)
        self._unconfirmed_counts.clear()
