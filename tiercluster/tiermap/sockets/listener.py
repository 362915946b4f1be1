"""A listening socket whose key can be changed.

A bound socket uses a new key only from its next bind on. So the port is released and bound again:
connections are lost, and made again within milliseconds.
"""

from __future__ import annotations

import contextlib
import errno
import time

import zmq

from tiercluster.addresses import join, resolve, versions

AGAIN_S = 0.002
PATIENCE_S = 0.1  # ZeroMQ releases the port a little later, in its own thread


class Listener:
    """Binds a server socket and changes its CURVE key. Not thread-safe."""

    def __init__(self, socket: zmq.Socket[bytes], address: str) -> None:
        self._socket, self._address = socket, address
        self._place = ""  # the resolved address, once known
        self._endpoint: str | None = None  # while it is bound
        self._is_missed = False

    def bind(self) -> None:
        """Bind the port; zmq.ZMQError if it is not available."""
        self._place = self._place or _place_of(self._address)
        self._socket.ipv6 = self._place.startswith("[")
        self._socket.bind(f"tcp://{self._place}")
        self._endpoint = self._socket.getsockopt_string(zmq.LAST_ENDPOINT)
        self._is_missed = False

    def show(self, public: bytes, secret: bytes) -> None:
        """Use this key pair from now on. Clients must reconnect with the new public key."""
        self._socket.curve_publickey, self._socket.curve_secretkey = public, secret
        if self._endpoint is not None:
            self._socket.unbind(self._endpoint)
            self._endpoint, self._is_missed = None, True
        until = time.monotonic() + PATIENCE_S
        self.mend()
        while self._is_missed and time.monotonic() < until:
            time.sleep(AGAIN_S)
            self.mend()

    def mend(self) -> None:
        """Bind the port if `show` could not; call this now and then."""
        if self._is_missed:
            with contextlib.suppress(zmq.ZMQError):
                self.bind()


def _place_of(address: str) -> str:
    """The address to bind. Names are resolved here, as ZeroMQ would always take the IPv4
    address."""
    if len(versions(address)) == 1:
        return address
    try:
        _, where = resolve(address)
    except OSError as error:
        raise zmq.ZMQError(errno.ENODEV, str(error)) from error
    return join(where[0], where[1])
