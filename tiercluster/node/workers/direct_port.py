"""The direct port: plain TCP for our own clients, with the messages that ZeroMQ carries.

A request costs half as much here, because no other thread is involved. The port exists only without
keys. Clients that cannot reach it fall back to ZeroMQ, so an ephemeral port is enough.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable

from tiercluster.cluster.protocol.framing import FrameReader, pieces
from tiercluster.cluster.protocol.messages import WireError
from tiercluster.node.output import Output

from .tcp import Poller, TcpClient, TcpClients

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
        speaker.output.add(pieces(frames))
        if not speaker.is_heard:
            self.clients.flush(speaker.client)
        return True

    def unread_bytes(self, identity: bytes) -> int:
        """Of the answers to this connection."""
        speaker = self._speakers.get(identity)
        return speaker.client.unsent_bytes if speaker is not None else 0

    def _greet(self, client: TcpClient) -> _DirectSpeaker:
        self._last_client += 1
        identity = self._last_client.to_bytes(ID_BYTES, "big")
        speaker = self._speakers[identity] = _DirectSpeaker(
            identity, client, self._serve, self._speakers
        )
        return speaker


class _DirectSpeaker:
    """``is_heard``: its requests are being served; the answers are sent together afterwards."""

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
        self._waiting: deque[list[bytes]] = deque()  # requests that have been read
        self.held_bytes = 0
        self.client = client
        self.output = Output()
        self.is_heard = self.is_known = self.is_over = self.is_cut = False
        self.is_idle = True

    def hear(self, data: bytes) -> None:
        self.held_bytes += len(data)
        try:
            self._waiting += self._reader.feed(data)
        except WireError:  # not one of our clients
            self.is_over = True
        self.go()

    def go(self) -> None:
        waiting, self.is_heard = self._waiting, True
        while waiting and not self.output.is_full:
            self._serve(self._identity, waiting.popleft())
            self.is_known = True
            if waiting and not self.client.home.has_time():
                break
        self.is_heard = False
        if waiting:
            self.is_cut, self.is_idle = True, False
        else:
            self.is_cut, self.is_idle = False, not self.is_over
            self.held_bytes = self._reader.held_bytes

    def hear_end(self) -> None:
        self.is_idle, self.is_over = False, True

    def take_output(self) -> bytes:
        return self.output.take()

    def hung_up(self) -> None:
        self._waiting.clear()
        self._reader = FrameReader()
        del self._speakers[self._identity]
