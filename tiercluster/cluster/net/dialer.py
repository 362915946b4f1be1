"""A ZeroMQ DEALER connection to one peer, whose key and address may change.

A `Way` is a server key and an IP address. A peer has several keys during a rotation. It may have
moved, and a host name may resolve to several addresses, or to a new one.

If several ways are possible, one socket tries each. The first to connect replaces the socket in
use, which is closed a moment later. So keys and addresses change without a gap: the old connection
carries messages until a new one can.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.common.names import NAMES

from .sockets import Socket, try_send


class Way(NamedTuple):
    """One combination of key and address at which a peer may be reachable.

    Attributes:
        server: The public key that the peer must present; None without encryption.
        endpoint: An IP address and port.
    """

    server: bytes | None
    endpoint: str


Open = Callable[[Way], Socket]

REPLACED_S = 1.0  # a replaced socket stays open this long, because messages may still arrive
REDIAL_S = 1.0  # minimum time between reconnects while the wrong node answers


def _nothing(socket: Socket) -> None:
    pass


class Dialer:
    """A connection to one peer, which tries all of the peer's possible keys and IP addresses.

    Args:
        open_: Creates the socket for one `Way`. The socket must be IMMEDIATE, so that it accepts
            messages only while connected.
        address: The peer's host and port.
        keys: The public keys that the peer may present.
        opened: Called with each new socket, so that the caller can poll it.
        closing: Called with each socket before it is closed.
    """

    def __init__(
        self,
        open_: Open,
        address: str,
        keys: Sequence[bytes | None],
        opened: Callable[[Socket], None] = _nothing,
        closing: Callable[[Socket], None] = _nothing,
    ) -> None:
        self._open = open_
        self._keys = tuple(keys)
        self._addresses = deque([address])
        self._opened = opened
        self._closing = closing
        self._way: Way | None = None
        self._socket: Socket | None = None  # in use
        self._peer_key: bytes | None = None  # the key that the peer has presented on `_socket`
        self._candidates: dict[Way, Socket] = {}
        self._replaced: Socket | None = None
        self._replaced_closes_at = self._reconnect_at = 0.0
        self._search()

    @property
    def sockets(self) -> tuple[Socket, ...]:
        """The sockets that `send` may use."""
        candidates = self._candidates.values()
        return (*candidates,) if self._socket is None else (*candidates, self._socket)

    def renew(self, open_: Open, keys: Sequence[bytes | None]) -> None:
        """Connect with these keys from now on.

        The socket in use stays until a new one has connected, unless its peer's key is no longer
        among ``keys``.
        """
        self._open = open_
        self._keys = tuple(keys)
        self._way = None
        self._close_candidates()
        if self._peer_key not in self._keys:
            self.close()
        self._search()

    def use_addresses(self, addresses: Sequence[str]) -> None:
        """Set the addresses to try whenever there is no connection."""
        self._addresses = deque(dict.fromkeys(addresses))

    def reconnect(self, preferred: str | None = None) -> None:
        """Reconnect, because the wrong node answers: it may have taken our peer's old address.

        If several addresses connect at once, the first wins. So they take turns at being first,
        unless the caller knows which of them is the most likely, and passes it as ``preferred``.
        """
        now = monotonic()
        if self._socket is None or now < self._reconnect_at:
            return
        self._reconnect_at = now + REDIAL_S

        self._addresses.rotate()
        if preferred is not None and preferred in self._addresses:
            self._addresses.remove(preferred)
            self._addresses.appendleft(preferred)
        self.renew(self._open, self._keys)

    def send(self, frames: Sequence[bytes]) -> bool:
        """Send a message. False if no connection accepts it now; it is then dropped."""
        if self._replaced is not None and monotonic() >= self._replaced_closes_at:
            self._close_replaced()
        for way, socket in self._candidates.items():
            if try_send(socket, frames):
                self._use(way)
                return True
        if self._socket is not None and try_send(self._socket, frames):
            return True
        self._search()
        return False

    def close(self) -> None:
        self._close_candidates()
        self._close_replaced()
        if self._socket is not None:
            self._close(self._socket)
            self._socket = None

    def _search(self) -> None:
        """Open a socket for each untried combination of the peer's IP addresses and keys.

        Candidate sockets for combinations that no longer exist are closed.
        """
        endpoints = [found for address in self._addresses for found in NAMES.endpoints(address)]
        ways = [Way(key, endpoint) for endpoint in endpoints for key in self._keys]
        for way in [way for way in self._candidates if way not in ways]:
            self._close(self._candidates.pop(way))
        for way in ways:
            if way != self._way and way not in self._candidates:
                self._candidates[way] = socket = self._open(way)
                self._opened(socket)

    def _use(self, way: Way) -> None:
        self._close_replaced()
        self._replaced = self._socket
        self._replaced_closes_at = monotonic() + REPLACED_S
        self._way = way
        self._socket = self._candidates.pop(way)
        self._peer_key = way.server
        self._close_candidates()

    def _close_candidates(self) -> None:
        while self._candidates:
            self._close(self._candidates.popitem()[1])

    def _close_replaced(self) -> None:
        replaced, self._replaced = self._replaced, None
        if replaced is not None:
            self._close(replaced)

    def _close(self, socket: Socket) -> None:
        self._closing(socket)
        socket.close(0)
