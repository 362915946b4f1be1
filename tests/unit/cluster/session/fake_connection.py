"""A connection without a socket, for tests of the session."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

from tiercluster.cluster.net.link import Link
from tiercluster.cluster.net.pulse import NetworkPath, Pulse
from tiercluster.cluster.net.window import Window
from tiercluster.cluster.protocol.codec import decode_reply, decode_request
from tiercluster.cluster.protocol.framing import LARGE_BYTES
from tiercluster.cluster.protocol.messages import Reply, Request
from tiercluster.cluster.protocol.round_trip import RoundTrip
from tiercluster.operations.operations import NEAR


class FakeConnection:
    """A connection to one node. ``answers`` maps a request to the replies that arrive at once."""

    def __init__(self, node: str, address: str) -> None:
        self.node, self.address = node, address
        self.log: list[str] = []
        self.epoch, self.is_up, self.is_ready, self.cluster = 1, True, True, "c"
        self.offset_ms: float | None = 0.0
        self.silent_since: float | None = None
        self.greeted_at: float | None = None
        self.failed_at: float | None = None
        self.refusal, self.objection, self.is_searching = None, None, False
        self.takes = True
        self.answers: Callable[[Request], list[list[bytes]]] = lambda request: []
        self.sent: list[Request] = []
        self.direct = self.forwarder = None
        self.path, self.quick_bytes, self.round_trip = NEAR, float(LARGE_BYTES), RoundTrip()
        self.pulse = Pulse(self.round_trip, NetworkPath())
        self.window = Window()
        self.unreserved_bytes: float = math.inf
        self._arrived: deque[list[bytes]] = deque()

    def limit_writes(self, unreserved_bytes: int | None) -> None:
        self.unreserved_bytes = math.inf if unreserved_bytes is None else unreserved_bytes

    def stamp(self, deadline: float) -> int:
        return int((self.offset_ms or 0.0) + deadline * 1000)

    def send(self, frames: list[bytes]) -> bool:
        if self.takes:
            request = decode_request(frames)
            self.log.append(f"ask {self.node}")
            self.sent.append(request)
            self._arrived.extend(self.answers(request))
        return self.takes

    def send_request(self, frames: list[bytes]) -> FakeConnection | None:
        return self if self.send(frames) else None

    def frames(self) -> list[bytes] | None:
        if not self._arrived:
            return None
        self.log.append(f"hear {self.node}")
        return self._arrived.popleft()

    def arrive(self, *messages: list[bytes]) -> None:
        self._arrived.extend(messages)

    def receive(self, now: float, *, only_directly: bool = False) -> Reply | None:
        if not self._arrived:
            return None
        return self.decode(self._arrived.popleft(), now)

    def decode(self, frames: list[bytes], now: float) -> Reply:
        self.silent_since = None
        return decode_reply(frames)

    def open_direct(self, *_: object) -> bool:
        return False

    close_direct = Link.close_direct
    expect = Link.expect
    note_write = Link.note_write

    def measure(self, seconds: float) -> None:
        """Tests set ``path`` themselves."""

    def read_monitor(self, now: float) -> bool:
        return False
