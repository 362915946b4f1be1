"""The direct port, on which our own clients send requests over TCP instead of through ZeroMQ.

A request costs half as much here, because no other thread is involved. Clients that cannot reach
the port fall back to ZeroMQ. With keys it has TLS, and trust comes from the client port:

    client port (CURVE)    the greeting is answered with a `Ticket`: port, fingerprint, token
    direct port (TLS)      the client checks the fingerprint, and only then sends the token;
                           the connection has the role of the key that the token stands for

The channels for parts (`cluster/large/channels.py`) arrive here, too, and are passed on unread.
"""

from __future__ import annotations

import os
from collections import Counter, deque
from collections.abc import Callable, Mapping
from functools import partial

import structlog

from tiercluster.cluster.net.tls import server_context
from tiercluster.cluster.protocol.framing import TOKEN_BYTES, Body, FrameReader, Ticket, pieces
from tiercluster.cluster.protocol.messages import WireError
from tiercluster.cluster.protocol.round_trip import RECEIVING_S
from tiercluster.common.clock import monotonic
from tiercluster.node.access.backpressure import Output, Strangers, TimeSlice
from tiercluster.node.access.check import ANYBODY, Credential
from tiercluster.node.access.security import KeyPair, NodeKeys, Tokens
from tiercluster.node.access.shares import may_take
from tiercluster.node.store.parts.service import ChannelOffer

from .poller import Poller
from .tcp import TcpClient, TcpPort

ID_BYTES = 8  # of a connection; those of ZeroMQ have 5

Serve = Callable[[bytes, list[bytes], Credential], None]
# Given a token, returns its public key and that key's credential, which is None if it is refused.
Admit = Callable[[bytes], tuple[bytes, Credential | None]]

log = structlog.get_logger("tiercluster.clients")


class DirectPort:
    """A plain TCP or TLS port on which clients send requests without going through ZeroMQ.

    ``serve`` is called with a connection's identity, a request's frames, and its sender.

    Attributes:
        on_arriving: Called periodically with a connection's identity while a long request arrives.
    """

    def __init__(
        self,
        poller: Poller,
        serve: Serve,
        limit: int,
        counters: Counter[str],
        keys: NodeKeys | None = None,
    ) -> None:
        self._serve = serve
        self.on_arriving: Callable[[bytes], None] = lambda identity: None
        self._counters = counters
        self._limit = limit
        self._places = Counter[int]()  # by application: the connections that have shown a token
        self._time_slice = time_slice = TimeSlice(monotonic)
        strangers = Strangers[TcpClient]() if keys else None
        self.tcp = TcpPort(poller, time_slice, limit, self._accepted, counters, strangers)
        self._connections: dict[bytes, tuple[_DirectProtocol, TcpClient]] = {}  # by identity
        self._last_id = 0
        self._server_key: KeyPair | None = None  # None: there are no keys
        self._credentials: Mapping[bytes, Credential] = {}
        self._tokens = Tokens()
        self._identity = self._fingerprint = b""  # empty: there is no certificate
        if keys is not None:
            self.use_keys(keys)

    # --- keys -------------------------------------------------------------------------------------

    def use_keys(self, keys: NodeKeys) -> None:
        """Apply reloaded security keys, and disconnect clients that were revoked or changed role.

        A new cluster key also invalidates everything issued under the old one: the certificate, the
        tokens, and their connections.
        """
        self._credentials = keys.credentials
        is_new = keys.server != self._server_key
        for protocol, client in tuple(self._connections.values()):
            before = protocol.sender
            after = self._credentials.get(protocol.key)
            if is_new or (before and before.role) is not (after and after.role):
                self.tcp.drop(client)
            else:
                protocol.sender = after
        if is_new:
            self._server_key = keys.server
            self._tokens = Tokens()
            self._renew_certificate()

    def _renew_certificate(self) -> None:
        from .certificate import new_certificate  # noqa: PLC0415 - cryptography is slow to import

        try:
            self._identity, self._fingerprint = new_certificate()
            self.tcp.tls = server_context(self._identity)
        except OSError as error:
            self._fingerprint = b""
            effect = "clients use ZeroMQ, which is slower"
            log.error("direct_certificate_not_made", error=str(error), effect=effect)

    def ticket(self, key: bytes, port: int) -> Ticket | None:
        """Issue a ticket for this port to a client authenticated with public key ``key``.

        The ticket has the port's number, the fingerprint of its TLS certificate, and an access
        token.

        Return None if the port has no certificate.
        """
        fingerprint = self._fingerprint
        return Ticket(port, fingerprint, self._tokens.issue(key)) if fingerprint else None

    def channel_offer(self, port: int) -> ChannelOffer:
        """Return what a client needs to open extra connections that carry parts of large values.

        The offer is empty if the node has keys but no TLS certificate.
        """
        if self._server_key and not self._fingerprint:
            return ChannelOffer()
        return ChannelOffer(port, os.urandom(32), self._fingerprint, self._identity)

    def _admit(self, client: TcpClient, token: bytes) -> tuple[bytes, Credential | None]:
        key = self._tokens.key_of(token)
        sender = self._credentials.get(key)
        self._counters["direct_tokens_accepted" if sender else "direct_tokens_refused"] += 1
        if sender is None:
            return key, None
        if not may_take(self._places, sender.application, self._limit):
            self._counters["direct_clients_refused"] += 1
            return key, None
        client.application = sender.application
        self._places[sender.application] += 1
        return key, sender

    def _lost(self, identity: bytes) -> None:
        protocol, client = self._connections.pop(identity)
        if protocol.key and protocol.sender is not None:
            self._places[client.application] -= 1

    # --- connections ------------------------------------------------------------------------------

    def reply(self, identity: bytes, frames: list[bytes]) -> bool:
        """Send an answer on a connection, and return False if the client has disconnected."""
        found = self._connections.get(identity)
        if found is None:
            return False
        protocol, client = found
        protocol.output.add(pieces(frames))
        if not protocol.is_serving:
            self.tcp.flush(client)
        return True

    def unread_bytes(self, identity: bytes) -> int:
        """Return how many bytes of answers are still waiting to be sent on this connection."""
        found = self._connections.get(identity)
        return found[1].unsent_bytes if found is not None else 0

    def _accepted(self, client: TcpClient) -> _DirectProtocol:
        self._last_id += 1
        identity = self._last_id.to_bytes(ID_BYTES, "big")
        admit = partial(self._admit, client) if self._server_key else None
        protocol = _DirectProtocol(
            identity, self._serve, admit, self._time_slice, self._lost, self.on_arriving
        )
        self._connections[identity] = protocol, client
        return protocol


class _DirectProtocol:
    """The `ConnectionProtocol` that parses and serves the requests of one direct connection.

    Attributes:
        is_serving: Whether requests are being served now. Their answers are sent together
            afterwards.
        sender: The client's credential. With ``admit``, it is None until a valid token has come.
    """

    def __init__(
        self,
        identity: bytes,
        serve: Serve,
        admit: Admit | None,
        time_slice: TimeSlice,
        on_lost: Callable[[bytes], object],
        on_arriving: Callable[[bytes], object],
    ) -> None:
        self._identity = identity
        self._serve = serve
        self._time_slice = time_slice
        self._on_lost = on_lost
        self._on_arriving = on_arriving
        self._report_at = 0.0  # 0: no request is incomplete
        self._admit = admit
        self._token = self.key = b""
        self.sender = None if admit else ANYBODY
        self.body: Body | None = None
        self._reader = FrameReader()
        self._waiting: deque[list[bytes]] = deque()  # requests that have been read
        self.held_bytes = 0
        self.output = Output()
        self.is_serving = self.is_identified = self.is_finished = self.is_paused = False
        self.wants_input = True

    def data_received(self, data: bytes) -> None:
        if self.sender is None:
            data = self._read_token(data)
        reader = self._reader
        try:
            self._waiting += reader.feed(data)
        except WireError:  # not one of our clients
            self.is_finished = True
        self.body = reader.body
        self.resume()
        if self.is_paused:  # an upper bound; `resume` counts exactly once no request waits
            self.held_bytes += len(data) + reader.held_bytes
        elif self.held_bytes:
            self._report_arrival(monotonic())
        else:
            self._report_at = 0.0

    def _report_arrival(self, now: float) -> None:
        if now < self._report_at:
            return
        if self._report_at:
            self.is_serving = True
            self._on_arriving(self._identity)
            self.is_serving = False
        self._report_at = now + RECEIVING_S

    def _read_token(self, data: bytes) -> bytes:
        """Read the connection's access token, and return the bytes after it once it is accepted."""
        assert self._admit is not None
        self._token += data
        if len(self._token) < TOKEN_BYTES:
            return b""
        data, self._token = self._token, b""
        self.key, self.sender = self._admit(data[:TOKEN_BYTES])
        self.is_identified = self.sender is not None
        self.is_finished = self.sender is None
        return data[TOKEN_BYTES:] if self.is_identified else b""

    def eof_received(self) -> None:
        self.wants_input = False
        self.is_finished = True

    def resume(self) -> None:
        waiting = self._waiting
        self.is_serving = True
        while waiting and self.sender is not None and not self.output.is_full:
            self._serve(self._identity, waiting.popleft(), self.sender)
            self.is_identified = True
            if waiting and not self._time_slice.has_time():
                break
        self.is_serving = False
        if waiting:
            self.is_paused = True
            self.wants_input = False
        else:
            self.is_paused = False
            self.wants_input = not self.is_finished
            self.held_bytes = self._reader.held_bytes

    def connection_lost(self) -> None:
        self._waiting.clear()
        self._reader = FrameReader()
        self.body = None
        self.held_bytes = 0
        self._on_lost(self._identity)
