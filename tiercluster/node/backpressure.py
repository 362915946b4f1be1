"""The limits on what a client may cost this node: memory, and time in the shard's turn.

Pure: the ports in `node/workers` report sizes and times, and hang up on the connections that they
are told to.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Generic, Protocol, TypeVar

SLOW_S = 30.0  # time for a client to read an answer, or to authenticate

# --- plain TCP: the direct port and the Redis port ------------------------------------------------

PORT_TURN_S = 0.004  # after this much of a turn, a port begins no more work
MAX_OUTPUT_BYTES = 2**20  # above it, no more requests of the connection begin
MAX_HELD_BYTES = 256 * 2**20  # of requests, batches and unsent answers, of all clients of a port
FAIR_BYTES = 2**18  # a client that holds less is never dropped for the others


class TimeSlice:
    """The time that a port may take in one turn of the shard."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._until = 0.0

    def renew(self) -> None:
        self._until = self._clock() + PORT_TURN_S

    def has_time(self) -> bool:
        """Whether more work may begin."""
        return self._clock() < self._until


class Output:
    """Pieces of answers, in order. They stay apart, so that a long answer is never copied at
    once."""

    __slots__ = ("_pieces", "is_full", "size_bytes")

    def __init__(self) -> None:
        self._pieces: list[bytes | memoryview] = []
        self.size_bytes = 0
        self.is_full = False

    def add(self, pieces: Sequence[bytes]) -> None:
        self._pieces += pieces
        for piece in pieces:
            self.size_bytes += len(piece)
        self.is_full = self.size_bytes > MAX_OUTPUT_BYTES

    def take(self) -> bytes:
        """The oldest bytes: at most MAX_OUTPUT_BYTES."""
        if self.is_full:
            taken = b"".join(self._take_some())
            self.size_bytes -= len(taken)
            self.is_full = self.size_bytes > MAX_OUTPUT_BYTES
        else:
            taken, self._pieces, self.size_bytes = b"".join(self._pieces), [], 0
        return taken

    def _take_some(self) -> list[bytes | memoryview]:
        pieces, room, count = self._pieces, MAX_OUTPUT_BYTES, 0
        while len(pieces[count]) <= room:
            room -= len(pieces[count])
            count += 1
        cut = memoryview(pieces[count])
        some, pieces[: count + 1] = pieces[:count], [cut[room:]]
        return [*some, cut[:room]]


class ConnectionProtocol(Protocol):
    """The node's side of one connection, without its socket; named after `asyncio.Protocol`."""

    output: Output

    @property
    def held_bytes(self) -> int:
        """The memory taken by requests and unfinished answers."""

    @property
    def wants_input(self) -> bool:
        """No request waits, so more may be read."""

    @property
    def is_paused(self) -> bool:
        """A request waits for time, or for room in the output; `resume` starts it."""

    @property
    def is_finished(self) -> bool:
        """Hang up when everything is sent."""

    @property
    def is_identified(self) -> bool:
        """The client has shown that it belongs here, so it may stay idle."""

    def data_received(self, data: bytes) -> None:
        """Start the requests that are complete now. Only called while it `wants_input`."""

    def eof_received(self) -> None:
        """The client will send no more."""

    def resume(self) -> None:
        """Start as many waiting requests as possible."""

    def take_output(self) -> bytes:
        """The next bytes of the output."""

    def connection_lost(self) -> None:
        """Drop the input and the output. Requests in progress still run to completion."""


class Connection:
    """What the limits know of one connection. ``unsent``: taken from the output, but not accepted
    by the socket yet. ``counted_bytes``: all that it held when last counted. ``progress_at``: when
    it connected or, once identified, last accepted output."""

    __slots__ = ("counted_bytes", "progress_at", "protocol", "unsent")

    protocol: ConnectionProtocol

    def __init__(self, now: float) -> None:
        self.unsent: bytes | memoryview = b""
        self.counted_bytes = 0
        self.progress_at = now

    @property
    def unsent_bytes(self) -> int:
        return len(self.unsent) + self.protocol.output.size_bytes

    def sent(self, output: bytes | memoryview, count: int, now: float) -> None:
        """The socket has accepted ``count`` bytes of this output. Refusals are output too, so they
        do not extend the time to authenticate."""
        self.unsent = memoryview(output)[count:] if count < len(output) else b""
        if count and self.protocol.is_identified:
            self.progress_at = now


C = TypeVar("C", bound=Connection)


class ConnectionLimits(Generic[C]):
    """The open connections of one port. ``drop`` gets a connection and the reason; it must hang up,
    and call `remove`."""

    def __init__(self, drop: Callable[[C, str], None]) -> None:
        self._drop = drop
        self._open: dict[C, None] = {}  # oldest first
        self._held_bytes = 0

    def __len__(self) -> int:
        return len(self._open)

    def __iter__(self) -> Iterator[C]:
        return iter(tuple(self._open))

    def add(self, connection: C) -> None:
        self._open[connection] = None

    def remove(self, connection: C) -> None:
        del self._open[connection]
        self._held_bytes -= connection.counted_bytes
        connection.counted_bytes, connection.unsent = 0, b""

    def count_memory(self, connection: C) -> None:
        """Count anew what it holds. While all together hold too much, drop the one that holds
        most; first those that have not identified themselves."""
        held = connection.protocol.held_bytes + connection.unsent_bytes
        self._held_bytes += held - connection.counted_bytes
        connection.counted_bytes = held
        while self._held_bytes > MAX_HELD_BYTES and connection.counted_bytes > FAIR_BYTES:
            large = (other for other in self._open if other.counted_bytes > FAIR_BYTES)
            worst = max(large, key=lambda one: (not one.protocol.is_identified, one.counted_bytes))
            self._drop(worst, "memory")

    def drop_slow(self, now: float) -> None:
        """Drop the clients that do not read their answers, or do not authenticate."""
        for connection in self:
            is_identified = connection.protocol.is_identified
            if is_identified and not connection.unsent_bytes:
                connection.progress_at = now
            elif now > connection.progress_at + SLOW_S:
                self._drop(connection, "not_reading" if is_identified else "unknown")
