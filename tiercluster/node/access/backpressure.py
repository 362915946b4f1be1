"""Limits how much of this node's memory and event loop time a client may use.

Clients that do not read their answers, or that hold too much memory, are disconnected. In the
ZeroMQ port, a *receipt* is a message tracker, which tells when an answer has left the send queue.

Pure: the ports in `node/workers` report sizes and times, and hang up on the connections that they
are told to.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from tiercluster.cluster.protocol.framing import LARGE_BYTES
from tiercluster.cluster.protocol.messages import TRUSTED
from tiercluster.node.memory_budget import AMPLE, MemoryBudget

from .shares import may_take

CLIENT_TIMEOUT_S = 30.0  # time for a client to read an answer, or to authenticate

# --- TCP: the direct port -------------------------------------------------------------------------

PORT_TURN_S = 0.004  # after this much of a turn, a port begins no more work
MAX_OUTPUT_BYTES = 2**20  # above it, no more requests of the connection begin
MAX_JOINED_BYTES = 2 * LARGE_BYTES  # copying so much output costs less than a second send
SMALL_CONNECTION_BYTES = 2**18  # a client that holds less causes no other to be dropped

# An unauthenticated client has connected with TLS, and has not identified itself yet.
UNAUTHENTICATED_READ_BYTES = 2048  # at once
MAX_UNAUTHENTICATED = 256  # one more takes the place of the oldest
MAX_UNAUTHENTICATED_READS = 16  # of one connection; a client needs two or three
UNAUTHENTICATED_SHARE = 0.1  # of the shard's time, for all of them together
MIN_STEP_S = 0.0002  # charged for any step, so that a flood cannot replace all of them at once


class TimeSlice:
    """The time budget of a port in one iteration ("turn") of the shard's event loop."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._until = 0.0

    def renew(self) -> None:
        self._until = self._clock() + PORT_TURN_S

    def has_time(self) -> bool:
        """Return whether the port has time left in this iteration of the event loop."""
        return self._clock() < self._until


class Output:
    """A connection's unsent answers, in order.

    The pieces are not joined, so that a long answer is never copied in one step.
    """

    __slots__ = ("_pieces", "is_full", "size_bytes")

    def __init__(self) -> None:
        self._pieces: list[bytes | memoryview] = []
        self.size_bytes = 0
        self.is_full = False

    def add(self, pieces: Sequence[bytes]) -> None:
        """Append the pieces of an answer."""
        self._pieces += pieces
        for piece in pieces:
            self.size_bytes += len(piece)
        self.is_full = self.size_bytes > MAX_OUTPUT_BYTES

    def take(self) -> bytes | memoryview:
        """Remove and return the next bytes to send, at most MAX_OUTPUT_BYTES.

        Small answers are joined, to save system calls. A large answer is returned as it is, to
        avoid copying it.
        """
        if self.size_bytes <= MAX_JOINED_BYTES:
            joined = b"".join(self._pieces)
            self._pieces = []
            self.size_bytes = 0
            return joined

        # Take the whole first piece. If that is small, add the next pieces up to LARGE_BYTES.
        portion_bytes = max(len(self._pieces[0]), LARGE_BYTES)
        pieces = self._take_oldest(min(portion_bytes, MAX_OUTPUT_BYTES))
        if len(pieces) == 1:
            return pieces[0]
        return b"".join(pieces)

    def _take_oldest(self, size_bytes: int) -> list[bytes | memoryview]:
        """Remove and return the oldest ``size_bytes``. At least that many must be buffered."""
        pieces = self._pieces

        # Find the piece in which those bytes end.
        split_index = 0
        split_offset = size_bytes
        while len(pieces[split_index]) < split_offset:
            split_offset -= len(pieces[split_index])
            split_index += 1

        # Take the pieces before it, and its beginning. A view avoids copying the bytes.
        split_piece = memoryview(pieces[split_index])
        taken = [*pieces[:split_index], split_piece[:split_offset]]

        # Keep the end of that piece, if any, and all later pieces.
        remainder = [split_piece[split_offset:]] if len(split_piece) > split_offset else []
        pieces[: split_index + 1] = remainder

        self.size_bytes -= size_bytes
        self.is_full = self.size_bytes > MAX_OUTPUT_BYTES
        return taken


@dataclass(slots=True, eq=False)
class Connection:
    """The state that `ConnectionLimits` keeps for one connection.

    Attributes:
        application: The application whose credential the client has shown.
        is_authenticated: Whether the client has authenticated, and so may stay idle.
        held_bytes: The memory taken by its requests.
        unsent: Bytes taken from the output that the socket has not accepted yet.
        counted_bytes: The connection's memory at the last count.
        counted_answer_bytes: The unsent answers among that.
        progress_at: When the client connected or, once authenticated, last accepted output.
    """

    progress_at: float
    application: int = TRUSTED
    is_authenticated: bool = False
    output: Output = field(default_factory=Output)
    unsent: bytes | memoryview = b""
    held_bytes: int = 0
    counted_bytes: int = 0
    counted_answer_bytes: int = 0

    @property
    def unsent_bytes(self) -> int:
        return len(self.unsent) + self.output.size_bytes

    def sent(self, output: bytes | memoryview, count: int, now: float) -> None:
        """Record that the socket has accepted the first ``count`` bytes of ``output``.

        That is progress only for an authenticated client: refusals are output too, and must not
        extend the time to authenticate.
        """
        if count < len(output):
            self.unsent = memoryview(output)[count:]
        else:
            self.unsent = b""
        if count and self.is_authenticated:
            self.progress_at = now


class ConnectionLimits[C: Connection]:
    """Enforces the memory limit and the timeouts on the connections of one TCP port.

    Args:
        drop: Called with a connection and a reason; must close the connection and call `remove`.
        answers: Counts the port's unsent answers, together with those of the other port.
    """

    def __init__(
        self, drop: Callable[[C, str], None], answers: UnreadAnswers, memory: MemoryBudget = AMPLE
    ) -> None:
        self._answers = answers
        self._memory = memory
        self._drop = drop
        self._open: dict[C, None] = {}  # oldest first
        self._total_bytes = 0

    def __len__(self) -> int:
        return len(self._open)

    def __iter__(self) -> Iterator[C]:
        return iter(tuple(self._open))

    def add(self, connection: C) -> None:
        self._open[connection] = None

    def remove(self, connection: C) -> None:
        del self._open[connection]
        connection.unsent = b""
        self._recount(connection, request_bytes=0, answer_bytes=0)

    def _recount(self, connection: C, *, request_bytes: int, answer_bytes: int) -> int:
        """Record the memory that a connection holds now, update the totals, and return its sum."""
        self._answers.add(connection.application, answer_bytes - connection.counted_answer_bytes)
        connection.counted_answer_bytes = answer_bytes

        held_bytes = request_bytes + answer_bytes
        self._total_bytes += held_bytes - connection.counted_bytes
        connection.counted_bytes = held_bytes
        return held_bytes

    def count_memory(self, connection: C) -> None:
        """Record how much memory a connection now takes, and keep the port within its limit.

        If all connections together take too much, the largest ones are dropped until the rest fit.
        """
        connection_bytes = self._recount(
            connection, request_bytes=connection.held_bytes, answer_bytes=connection.unsent_bytes
        )
        if connection_bytes <= SMALL_CONNECTION_BYTES:
            return  # A connection that holds so little never causes others to be dropped.

        limit_bytes = self._memory.direct_port_bytes
        if self._total_bytes <= limit_bytes:
            return

        for victim in self._connections_to_drop_first():
            if self._total_bytes <= limit_bytes:
                return
            if connection not in self._open:
                return  # The connection that caused the excess has itself been dropped.
            if victim in self._open:
                self._drop(victim, "memory")

    def _connections_to_drop_first(self) -> list[C]:
        """Return the connections that hold memory, in the order in which they should be dropped.

        Large unauthenticated connections come first. The rest are ordered by the memory of their
        application, and then by their own.
        """
        bytes_by_application = Counter[int]()
        for connection in self._open:
            bytes_by_application[connection.application] += connection.counted_bytes

        def drop_priority(connection: C) -> tuple[bool, int, int]:
            """Return a sort key, which is higher for a connection that should go sooner."""
            is_large = connection.counted_bytes > SMALL_CONNECTION_BYTES
            return (
                is_large and not connection.is_authenticated,
                bytes_by_application[connection.application],
                connection.counted_bytes,
            )

        candidates = [connection for connection in self._open if connection.counted_bytes]
        return sorted(candidates, key=drop_priority, reverse=True)

    def drop_slow(self, now: float) -> None:
        """Drop the clients that take too long to authenticate, or to read their answers."""
        for connection in self:
            if not connection.is_authenticated:
                if now > connection.progress_at + CLIENT_TIMEOUT_S:
                    self._drop(connection, "unknown")
                continue

            if connection.unsent_bytes == 0:
                connection.progress_at = now  # An authenticated client may stay idle.
                continue

            # An application's clients share a budget for unsent answers. Once that is used up, a
            # slow client blocks the others, so it gets less time.
            is_blocking_others = self._answers.has_used_up_share(connection.application)
            timeout_s = SHORT_TIMEOUT_S if is_blocking_others else CLIENT_TIMEOUT_S
            if now > connection.progress_at + timeout_s:
                self._drop(connection, "not_reading")


class UnauthenticatedConnections[C: Connection]:
    """Limits the time spent on a port's unauthenticated connections.

    Otherwise a flood of handshakes could starve the shard.

    Attributes:
        due: The time before which the port neither accepts nor serves such a connection.
    """

    def __init__(self) -> None:
        self._reads: dict[C, int] = {}  # oldest first
        self.due = 0.0

    @property
    def is_full(self) -> bool:
        return len(self._reads) >= MAX_UNAUTHENTICATED

    @property
    def oldest(self) -> C | None:
        return next(iter(self._reads), None)

    def add(self, connection: C) -> None:
        self._reads[connection] = 0

    def remove(self, connection: C) -> None:
        self._reads.pop(connection, None)

    def may_read(self, connection: C) -> bool:
        """Count a read from the connection, and return whether it is still within its limit."""
        self._reads[connection] += 1
        return self._reads[connection] <= MAX_UNAUTHENTICATED_READS

    def spend(self, seconds: float, now: float) -> None:
        """Charge time spent on an unauthenticated connection, which postpones serving the next.

        Such connections get a fixed fraction of the thread's time. At most PORT_TURN_S of unused
        time is saved up.
        """
        earliest_due = now - PORT_TURN_S / UNAUTHENTICATED_SHARE
        delay_s = max(seconds, MIN_STEP_S) / UNAUTHENTICATED_SHARE
        self.due = max(self.due, earliest_due) + delay_s


# --- ZeroMQ: the client port ----------------------------------------------------------------------
# ZeroMQ limits a connection's queues by the number of messages, whatever their size, and does not
# say how full they are. So their bytes are counted from outside.

# Smaller answers are not counted: a connection's queue holds 256 KiB of them.
MIN_COUNTED_BYTES = 2**10
RECEIPT_BYTES = 2**19  # of answers between two receipts
CLOGGED_BYTES = 16 * 2**20  # of answers to one connection; above it, its reads wait
# In place of CLIENT_TIMEOUT_S, while all reads of the client's application wait.
SHORT_TIMEOUT_S = 2.0
# At this multiple of the budget for answers, those to reads that had already begun are dropped.
OVERFLOW_FACTOR = 2

RECOUNT_BATCH_SIZE = 128  # connections
FRAME_BYTES = 48  # on the wire around a frame, with encryption, at most
HEARTBEAT_BYTES_PER_S = 1024  # at most; they never reach the shard

HangUp = Callable[[int, str, int], None]  # a connection's descriptor, the reason, what it holds


class Receipt(Protocol):
    """ZeroMQ's tracker for a message that was queued for sending."""

    @property
    def done(self) -> bool:
        """Whether the tracked message has left the node."""


class _TrackedAnswers(NamedTuple):
    """A receipt, with the bytes of its own answer and of those since the previous receipt."""

    receipt: Receipt
    size_bytes: int


@dataclass(slots=True)
class _Answers:
    """The answers that ZeroMQ has queued for one connection.

    Attributes:
        progress_at: When a receipt was last found done.
        application: The application that the connection belongs to.
        receipts: The pending receipts, oldest first, each with the bytes that it stands for.
        size_bytes: The sum of those bytes.
    """

    progress_at: float
    application: int
    receipts: deque[_TrackedAnswers] = field(default_factory=deque)
    size_bytes: int = 0


class UnreadAnswers:
    """Tracks and limits the bytes of answers that wait in ZeroMQ's send queues.

    Tracking an answer costs as much as serving a request, so only one answer gets a receipt for
    every RECEIPT_BYTES sent. Once it has left, so have the connection's earlier answers.

    The answers on the direct port count towards the same budget; see `add`.

    Args:
        identities: The ZeroMQ identity of each connection that has sent requests, by descriptor.
        hang_up: Closes a connection.
        application_of: Returns the application for an identity.
        is_sending: Returns whether bytes are leaving by a descriptor. On a slow link, one answer
            may take minutes.
    """

    def __init__(
        self,
        identities: dict[int, bytes],
        hang_up: HangUp,
        application_of: Callable[[bytes], int] = lambda _: TRUSTED,
        is_sending: Callable[[int], bool] = lambda _: False,
        memory: MemoryBudget = AMPLE,
    ) -> None:
        """Start to count the bytes of answers that wait in ZeroMQ's send queues."""
        self._identities = identities  # each client's ZeroMQ identity, by file descriptor
        self._hang_up = hang_up  # closes a connection
        self._application_of = application_of  # maps a client's identity to its application
        self._is_sending = is_sending  # tells whether a connection is making any progress
        self._memory = memory

        # Tracking an answer is expensive, so only some answers are tracked. For each client, these
        # hold the tracked answers, and the bytes that were queued since the last of those.
        self._queues: dict[bytes, _Answers] = {}
        self._untracked_bytes: dict[bytes, int] = {}

        # The bytes that are still waiting to be sent: in total, and for each application.
        self.size_bytes = 0
        self._bytes_by_application = Counter[int]()

    @property
    def is_full(self) -> bool:
        """Whether the answers of all applications together exceed their budget."""
        return self.size_bytes > self._memory.answer_bytes

    def has_used_up_share(self, application: int) -> bool:
        """Return whether an application has used up its share, so that its reads must wait."""
        return not may_take(self._bytes_by_application, application, self._memory.answer_bytes, 0)

    def has_room_for(self, identity: bytes, size: int) -> bool:
        """Return whether an answer of ``size`` bytes may be queued for this client."""
        if size < RECEIPT_BYTES:
            return True
        limit_bytes = OVERFLOW_FACTOR * self._memory.answer_bytes
        return may_take(self._bytes_by_application, self._application_of(identity), limit_bytes, 0)

    def add(self, application: int, size_bytes: int) -> None:
        """Count more unsent answers of an application, or fewer if ``size_bytes`` is negative."""
        self.size_bytes += size_bytes
        self._bytes_by_application[application] += size_bytes

    def needs_receipt(self, identity: bytes, size: int) -> bool:
        """Return whether the next answer, of ``size`` bytes, must be sent with a tracker."""
        return size + self._untracked_bytes.get(identity, 0) >= RECEIPT_BYTES

    def sent(self, identity: bytes, size: int, receipt: Receipt | None, now: float) -> None:
        """Record that an answer of ``size`` bytes was queued for the client with this identity.

        A ``receipt`` reports when an answer has left ZeroMQ's queue. Receipts are expensive, so
        only some answers get one. Answers leave in order, so a receipt also covers the earlier
        ones.
        """
        bytes_since_last_receipt = size + self._untracked_bytes.pop(identity, 0)

        if receipt is not None:  # Count all those bytes, until the receipt reports them sent.
            queue = self._queues.setdefault(identity, _Answers(now, self._application_of(identity)))
            queue.receipts.append(_TrackedAnswers(receipt, bytes_since_last_receipt))
            queue.size_bytes += bytes_since_last_receipt
            self.add(queue.application, bytes_since_last_receipt)
            return

        self._untracked_bytes[identity] = bytes_since_last_receipt  # for the next receipt
        are_most_clients_gone = len(self._untracked_bytes) > 2 * len(self._identities)
        if are_most_clients_gone:
            self._forget_closed_connections()

    def _forget_closed_connections(self) -> None:
        self._untracked_bytes = {
            client: self._untracked_bytes.get(client, 0) for client in self._identities.values()
        }

    def is_clogged(self, identity: bytes) -> bool:
        """Return whether to delay a client's read requests because too many answers are unsent.

        The backlog of the connection and that of its whole application both count, as of the last
        `recount`.
        """
        if self.has_used_up_share(self._application_of(identity)):
            return True

        queue = self._queues.get(identity)
        return queue is not None and queue.size_bytes > CLOGGED_BYTES

    def recount(self, now: float) -> None:
        """Stop counting answers that ZeroMQ has sent, and disconnect clients that do not read.

        An application's clients share a budget for unsent answers. Once that is used up, a slow
        client blocks the others. It then gets a shorter timeout, and no credit for reading slowly.
        """
        blocked_applications = [
            application
            for application in self._bytes_by_application
            if self.has_used_up_share(application)
        ]

        for identity, queue in tuple(self._queues.items()):
            self._release_sent_answers(queue, now)
            if not queue.receipts:  # Everything has been sent.
                del self._queues[identity]
                continue

            is_blocking_others = queue.application in blocked_applications
            timeout_s = SHORT_TIMEOUT_S if is_blocking_others else CLIENT_TIMEOUT_S
            if now > queue.progress_at + timeout_s:
                queue.progress_at = now  # Restart the timeout, in case the client is kept.
                self._drop(identity, queue.size_bytes, keep_if_sending=not is_blocking_others)

        # The unary plus removes the counts that are zero.
        self._bytes_by_application = +self._bytes_by_application

    def _release_sent_answers(self, queue: _Answers, now: float) -> None:
        """Stop counting those of a connection's answers that have left ZeroMQ's send queue."""
        while queue.receipts and queue.receipts[0].receipt.done:
            sent_bytes = queue.receipts.popleft().size_bytes
            queue.size_bytes -= sent_bytes
            queue.progress_at = now
            self.add(queue.application, -sent_bytes)

    def _drop(self, identity: bytes, held_bytes: int, *, keep_if_sending: bool) -> None:
        """Disconnect a client that does not read its answers.

        With ``keep_if_sending``, a connection is kept if it is still sending, however slowly.
        """
        descriptors = [
            descriptor for descriptor, client in self._identities.items() if client == identity
        ]
        for descriptor in descriptors:
            if keep_if_sending and self._is_sending(descriptor):
                continue
            del self._identities[descriptor]
            self._hang_up(descriptor, "not_reading", held_bytes)


@dataclass(slots=True)
class _Requests:
    """The estimated size of one connection's requests that wait in ZeroMQ's receive queue.

    Attributes:
        counted_at: The time of the last estimate.
        received: The operating system's count of received bytes at that time.
        size_bytes: The estimate.
    """

    counted_at: float
    received: int = 0
    size_bytes: int = 0


class UnreadRequests:
    """Estimates and limits the bytes of requests that wait in ZeroMQ's receive queues.

    ZeroMQ cannot be told to stop reading, and its queue must be long (`workers/peer_links.py`). So
    the backlog is estimated from the operating system's count of received bytes, and limited by
    closing connections.

    Args:
        open_: The descriptors of all connections.
        identities: The ZeroMQ identity of each connection that has sent requests, by descriptor.
        received: Returns how many bytes have arrived on a descriptor.
        hang_up: Closes a connection.

    Attributes:
        dropped: The identities of the connections closed here, whose requests must be discarded.
    """

    def __init__(
        self,
        open_: Iterable[int],
        identities: Mapping[int, bytes],
        received: Callable[[int], int],
        hang_up: HangUp,
        memory: MemoryBudget = AMPLE,
    ) -> None:
        self._memory = memory
        self._open = open_
        self._identities = identities
        self._received = received
        self._hang_up = hang_up
        self._queues: dict[int, _Requests] = {}
        self._left_in_round: list[int] = []  # yet to be counted
        self._read_bytes = defaultdict[int, int](int)  # bytes since the last count
        self._growing_descriptors: list[int] = []  # those whose unread bytes grew at the last count
        self.dropped: set[bytes] = set()

    def read(self, descriptor: int, frames: list[bytes]) -> None:
        """Record that a request has been taken from a connection's receive queue."""
        self._read_bytes[descriptor] += sum(map(len, frames)) + FRAME_BYTES * len(frames)

    def recount(self, now: float) -> list[bytes]:
        """Estimate how many bytes of requests are queued on each connection, and enforce the limit.

        Checking all connections at once would take too long, so a round through them is spread over
        several calls. Connections whose backlog is growing are checked at every call.

        Returns:
            The identities of the connections whose backlog has grown.
        """
        if not self._left_in_round:
            self._begin_round(now)

        descriptors_to_check = self._take_next_batch()
        self._growing_descriptors = []
        for descriptor in descriptors_to_check:
            is_growing = self._update_estimate(descriptor, now)
            if is_growing:
                self._growing_descriptors.append(descriptor)

        is_round_complete = not self._left_in_round
        if is_round_complete:
            self._enforce_limit()

        return [
            self._identities[descriptor]
            for descriptor in self._growing_descriptors
            if descriptor in self._identities
        ]

    def _take_next_batch(self) -> set[int]:
        """Return the round's next connections and those with a growing backlog, if still open."""
        next_batch = self._left_in_round[-RECOUNT_BATCH_SIZE:]
        del self._left_in_round[-RECOUNT_BATCH_SIZE:]
        descriptors = {*next_batch, *self._growing_descriptors[:RECOUNT_BATCH_SIZE]}
        return self._queues.keys() & descriptors

    def _begin_round(self, now: float) -> None:
        """Start to count all open connections again, and forget the closed ones."""
        self._left_in_round = list(self._open)
        self._queues = {
            descriptor: self._queues.get(descriptor) or _Requests(now)
            for descriptor in self._left_in_round
        }

    def _enforce_limit(self) -> None:
        """Close the connection with the most unread requests, if all together exceed the limit."""
        queues = self._queues
        unread_bytes = sum(queue.size_bytes for queue in queues.values())
        if unread_bytes > self._memory.unread_request_bytes:
            largest = max(queues, key=lambda descriptor: queues[descriptor].size_bytes)
            self._drop(largest)

    def _update_estimate(self, descriptor: int, now: float) -> bool:
        """Re-estimate one connection's backlog of requests, and return whether it is growing.

        ZeroMQ does not tell the size of its queue. So the backlog is what the kernel has received
        on the connection, minus what this node has read, minus an allowance for ZeroMQ's
        heartbeats.
        """
        queue = self._queues[descriptor]
        total_received = self._received(descriptor)
        if total_received < queue.received:
            # The count has restarted, so the descriptor now belongs to a new connection.
            queue = _Requests(now)
            self._queues[descriptor] = queue

        heartbeat_bytes = int(HEARTBEAT_BYTES_PER_S * (now - queue.counted_at))
        arrived_bytes = total_received - queue.received - heartbeat_bytes
        read_bytes = self._read_bytes.pop(descriptor, 0)

        queue.size_bytes = max(0, queue.size_bytes + arrived_bytes - read_bytes)
        queue.received = total_received
        queue.counted_at = now
        return arrived_bytes > 0 and queue.size_bytes >= MIN_COUNTED_BYTES

    def _drop(self, descriptor: int) -> None:
        """Close a connection, and note that the requests which it has queued must be discarded."""
        queue = self._queues[descriptor]
        self.dropped.add(self._identities.get(descriptor, b""))
        self._hang_up(descriptor, "memory", queue.size_bytes)
        queue.size_bytes = 0
