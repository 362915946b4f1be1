"""The direct port: plain TCP for our own clients, with the messages that ZeroMQ carries.

A request costs half as much here, because no other thread is involved. The port exists only without
keys. Clients that cannot reach it fall back to ZeroMQ, so an ephemeral port is enough.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable

from tiercluster.cluster.protocol.framing import FrameReader, pieces
from tiercluster.cluster.protocol.messages import WireError
from tiercluster.node.backpressure import Output, TimeSlice

from .poller import Poller
from .tcp import TcpClient, TcpPort

ID_BYTES = 8  # of a connection; those of ZeroMQ have 5

Serve = Callable[[bytes, list[bytes]], None]


class DirectPort:
    """``serve`` gets the identity of a connection and the frames of a request."""

    def __init__(self, poller: Poller, serve: Serve, limit: int, counters: Counter[str]) -> None:
        self._serve = serve
        self._time_slice = TimeSlice(time.monotonic)
        self.tcp = TcpPort("direct", poller, self._time_slice, limit, self._accepted, counters)
        self._connections: dict[bytes, tuple[_DirectProtocol, TcpClient]] = {}  # by identity
        self._last_id = 0

    def reply(self, identity: bytes, frames: list[bytes]) -> bool:
        """Answer; False if the client has hung up."""
        found = self._connections.get(identity)
        if found is None:
            return False
        protocol, client = found
        protocol.output.add(pieces(frames))
        if not protocol.is_serving:
            self.tcp.flush(client)
        return True

    def unread_bytes(self, identity: bytes) -> int:
        """Of the answers to this connection."""
        found = self._connections.get(identity)
        return found[1].unsent_bytes if found is not None else 0

    def _accepted(self, client: TcpClient) -> _DirectProtocol:
        self._last_id += 1
        identity = self._last_id.to_bytes(ID_BYTES, "big")
        protocol = _DirectProtocol(identity, self._serve, self._time_slice, self._connections.pop)
        self._connections[identity] = protocol, client
        return protocol


class _DirectProtocol:
    """A `ConnectionProtocol`. ``is_serving``: its requests are being served, and the answers are
    sent together afterwards."""

    def __init__(
        self,
        identity: bytes,
        serve: Serve,
        time_slice: TimeSlice,
        on_lost: Callable[[bytes], object],
    ) -> None:
        self._identity = identity
        self._serve = serve
        self._time_slice = time_slice
        self._on_lost = on_lost
        self._reader = FrameReader()
        self._waiting: deque[list[bytes]] = deque()  # requests that have been read
        self.held_bytes = 0
        self.output = Output()
        self.take_output = self.output.take
        self.is_serving = self.is_identified = self.is_finished = self.is_paused = False
        self.wants_input = True

    def data_received(self, data: bytes) -> None:
        self.held_bytes += len(data)
        try:
            self._waiting += self._reader.feed(data)
        except WireError:  # not one of our clients
            self.is_finished = True
        self.resume()

    def eof_received(self) -> None:
        self.wants_input, self.is_finished = False, True

    def resume(self) -> None:
        waiting, self.is_serving = self._waiting, True
        while waiting and not self.output.is_full:
            self._serve(self._identity, waiting.popleft())
            self.is_identified = True
            if waiting and not self._time_slice.has_time():
                break
        self.is_serving = False
        if waiting:
            self.is_paused, self.wants_input = True, False
        else:
            self.is_paused, self.wants_input = False, not self.is_finished
            self.held_bytes = self._reader.held_bytes

    def connection_lost(self) -> None:
        self._waiting.clear()
        self._on_lost(self._identity)
