"""The shard's links to the other members: one DEALER socket each, for all requests between
nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

import zmq

from tiercluster.cluster.wire import (
    CLIENT_ID_BYTES,
    Fields,
    Kind,
    Request,
    WireError,
)
from tiercluster.cluster.wire.codec import decode_reply, encode_request
from tiercluster.node.events import PeerReplied
from tiercluster.tiermap import TierMap
from tiercluster.tiermap.raft import Dialer, Open
from tiercluster.tiermap.sockets.frames import receive_parts

from .sockets import Curve, dealer, servers_of


class _Link(NamedTuple):
    address: str
    dialer: Dialer


class PeerLinks:
    """Links to every other member, opened and closed as the map changes. ``on_bad_reply`` is called
    for each malformed reply.

    Another node may take over a member's address. So each node identifies itself when a peer
    connects, and replies from the wrong node are ignored.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        poller: zmq.Poller,
        node: str,
        curve: Curve | None,
        on_bad_reply: Callable[[], None],
    ) -> None:
        self._context = context
        self._poller = poller
        self._node = node
        self._curve = curve
        self._links: dict[str, _Link] = {}
        self._by_socket: dict[zmq.Socket[bytes], str] = {}
        self._on_bad_reply = on_bad_reply

    def use_map(self, tier_map: TierMap) -> None:
        wanted = {m.id: m.address for m in tier_map.members if m.id != self._node}
        for node in list(self._links):
            if wanted.get(node) != self._links[node].address:
                self._drop(node)
        for node, address in wanted.items():
            if node not in self._links:
                self._connect(node, address)

    def use_keys(self, curve: Curve | None) -> None:
        """Use these keys from now on; an old connection is closed once its successor works."""
        self._curve = curve
        for link in self._links.values():
            link.dialer.renew(self._opener(), servers_of(curve))

    def _connect(self, node: str, address: str) -> None:
        def opened(socket: zmq.Socket[bytes]) -> None:
            self._by_socket[socket] = node
            self._poller.register(socket, zmq.POLLIN)

        keys = servers_of(self._curve)
        dialer = Dialer(self._opener(), address, keys, opened, self._closing)
        self._links[node] = _Link(address, dialer)

    def _opener(self) -> Open:
        context, curve = self._context, self._curve
        return lambda way: dealer(context, curve, way)

    def _closing(self, socket: zmq.Socket[bytes]) -> None:
        del self._by_socket[socket]
        self._poller.unregister(socket)

    def _drop(self, node: str) -> None:
        self._links.pop(node).dialer.close()

    def send(self, node: str, kind: Kind, rid: int, version: int, fields: Fields,
             body: bytes = b"") -> bool:  # fmt: skip
        """Send a request. False if no link takes it now; it is not queued then."""
        link = self._links.get(node)
        if link is None:
            return False
        request = Request(kind, rid, version, 0, bytes(CLIENT_ID_BYTES), False, fields, body)
        return link.dialer.send(encode_request(request))

    def sockets_to(self, node: str) -> Iterable[zmq.Socket[bytes]]:
        """The sockets that `send` may use."""
        link = self._links.get(node)
        return link.dialer.sockets if link is not None else ()

    def owns(self, socket: object) -> bool:
        return socket in self._by_socket

    def receive(self, socket: zmq.Socket[bytes]) -> PeerReplied | None:
        """The next reply on this link; None if there is none, or it is invalid."""
        node = self._by_socket[socket]
        try:
            parts = receive_parts(socket)
            if parts[0].get("Identity") == node:
                return PeerReplied(node, decode_reply([part.bytes for part in parts]))
        except zmq.Again:
            pass
        except WireError:
            self._on_bad_reply()
        else:
            self._links[node].dialer.reconnect()
        return None

    def close(self) -> None:
        for node in list(self._links):
            self._drop(node)
