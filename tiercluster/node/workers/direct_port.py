"""The direct port: plain TCP for our own clients, with the messages that ZeroMQ carries.

A request costs half as much here, because no other thread is involved. The port exists only without
keys. Clients that cannot reach it fall back to ZeroMQ, so an ephemeral port is enough.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from tiercluster.cluster.wire import WireError
from tiercluster.cluster.wire.framing import FrameReader, joined

from .poller import Poller
from .tcp_clients import TcpClient, TcpClients

ID_BYTES = 8  # of a connection; those of ZeroMQ have 5

Serve = Callable[[bytes, list[bytes]], None]


class DirectPort:
    """``serve`` gets the id of a connection and the frames of a request."""

    def __init__(self, poller: Poller, serve: Serve, limit: int, counters: Counter[str]) -> None:
        self._serve = serve
        self.clients = TcpClients("direct", poller, limit, self._greet, counters)
        self._speakers: dict[bytes, _DirectSpeaker] = {}
        self._last_client = 0

    def reply(self, identity: bytes, frames: list[bytes]) -> bool:
        """Answer; False if the client has hung up."""
        speaker = self._speakers.get(identity)
        if speaker is None:
            return False
        speaker.output.append(joined(frames))
        if not speaker.is_heard:
            self.clients.flush(speaker.client)
        return True

    def _greet(self, client: TcpClient) -> _DirectSpeaker:
        self._last_client += 1
        identity = self._last_client.to_bytes(ID_BYTES, "big")
        speaker = self._speakers[identity] = _DirectSpeaker(
            identity, client, self._serve, self._speakers
        )
        return speaker


class _DirectSpeaker:
    """``is_heard``: its requests are being served; the answers are sent together afterwards."""

    __slots__ = ("_identity", "_reader", "_serve", "_speakers", "client", "is_heard", "is_idle",
                 "is_known", "is_over", "output")  # fmt: skip

    is_cut = False

    def __init__(
        self,
        identity: bytes,
        client: TcpClient,
        serve: Serve,
        speakers: dict[bytes, _DirectSpeaker],
    ) -> None:
        self._identity = identity
        self._serve = serve
        self._speakers = speakers
        self._reader = FrameReader()
        self.client = client
        self.output: list[bytes] = []
        self.is_heard = self.is_known = self.is_over = False
        self.is_idle = True

    @property
    def held_bytes(self) -> int:
        return self._reader.held_bytes

    def hear(self, data: bytes) -> None:
        self.is_heard = True
        try:
            for frames in self._reader.feed(data):
                self._serve(self._identity, frames)
                self.is_known = True
        except WireError:  # not one of our clients
            self.is_idle, self.is_over = False, True
        self.is_heard = False

    def take_output(self) -> bytes:
        output = self.output
        if not output:
            return b""
        self.output = []
        return output[0] if len(output) == 1 else b"".join(output)

    def go(self) -> None:
        """Nothing to resume: `hear` serves all requests."""

    def hung_up(self) -> None:
        del self._speakers[self._identity]
