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


def _do_nothing(socket: Socket) -> None:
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
        opened: Callable[[Socket], None] = _do_nothing,
        closing: Callable[[Socket], None] = _do_nothing,
    ) -> None:
        self._open_socket = open_
        self._keys = tuple(keys)
        self._addresses = deque([address])
        self._on_opened = opened
        self._on_closing = closing

        # The connection in use.
        self._current_way: Way | None = None
        self._socket: Socket | None = None
        self._peer_key: bytes | None = None  # the key that the peer has presented on `_socket`

        # The sockets that are trying to connect, and the previous one, which will close soon.
        self._candidates: dict[Way, Socket] = {}
        self._replaced: Socket | None = None
        self._replaced_closes_at = 0.0
        self._reconnect_at = 0.0  # the earliest time for the next `reconnect`
        self._refresh_candidates()

    @property
    def sockets(self) -> tuple[Socket, ...]:
        """The sockets that `send` may use."""
        if self._socket is None:
            return tuple(self._candidates.values())
        return (*self._candidates.values(), self._socket)

    def renew(self, open_: Open, keys: Sequence[bytes | None]) -> None:
        """Connect with these keys from now on.

        The socket in use stays until a new one has connected, unless its peer's key is no longer
        among ``keys``.
        """
        self._open_socket = open_
        self._keys = tuple(keys)
        self._current_way = None
        self._close_candidates()
        if self._peer_key not in self._keys:
            self.close()
        self._refresh_candidates()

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
        self.renew(self._open_socket, self._keys)

    def send(self, frames: Sequence[bytes]) -> bool:
        """Send a message. False if no connection accepts it now; it is then dropped."""
        if self._replaced is not None and monotonic() >= self._replaced_closes_at:
            self._close_replaced()

        # A candidate socket accepts a message only once it has connected, and then takes over.
        for way, socket in self._candidates.items():
            if try_send(socket, frames):
                self._switch_to(way)
                return True

        if self._socket is not None and try_send(self._socket, frames):
            return True

        # Nothing is connected, perhaps because the peer has moved.
        self._refresh_candidates()
        return False

    def close(self) -> None:
        self._close_candidates()
        self._close_replaced()
        if self._socket is not None:
            self._close(self._socket)
            self._socket = None

    def _refresh_candidates(self) -> None:
        """Open a socket for each untried combination of the peer's IP addresses and keys.

        Candidate sockets for combinations that no longer exist are closed.
        """
        ways = [
            Way(key, endpoint)
            for address in self._addresses
            for endpoint in NAMES.endpoints(address)
            for key in self._keys
        ]

        obsolete_ways = [way for way in self._candidates if way not in ways]
        for way in obsolete_ways:
            self._close(self._candidates.pop(way))

        for way in ways:
            if way != self._current_way and way not in self._candidates:
                socket = self._open_socket(way)
                self._candidates[way] = socket
                self._on_opened(socket)

    def _switch_to(self, way: Way) -> None:
        """Use the candidate socket that has connected. The previous socket closes a bit later."""
        self._close_replaced()
        self._replaced = self._socket
        self._replaced_closes_at = monotonic() + REPLACED_S
        self._current_way = way
        self._socket = self._candidates.pop(way)
        self._peer_key = way.server
        self._close_candidates()

    def _close_candidates(self) -> None:
        while self._candidates:
            _, socket = self._candidates.popitem()
            self._close(socket)

    def _close_replaced(self) -> None:
        replaced, self._replaced = self._replaced, None
        if replaced is not None:
            self._close(replaced)

    def _close(self, socket: Socket) -> None:
        self._on_closing(socket)
        socket.close(0)
