"""Carries a link's connection through a SOCKS5 proxy.

    ZeroMQ --loopback--> `Forwarder` --python-socks--> the proxy --> the member

ZeroMQ has SOCKS built in, but libzmq 4.3.5 aborts the process when a socket is closed after a
failed attempt through the proxy ("Bad file descriptor (src/epoll.cpp:86)"). And it cannot take over
a socket that is connected already. So it dials a port in this process, and a thread copies the
bytes.
"""

from __future__ import annotations

import selectors
import socket

from python_socks import ProxyError, ProxyType
from python_socks.sync import Proxy

from tiercluster.common.addresses import join, split
from tiercluster.common.threads import new_thread
from tiercluster.platforms.polling import light_selector

from .stream import READ_BYTES

CONNECT_S = 10.0  # the timeout of each step until the proxy has reached the member
STOP_S = 0.5  # how often the thread checks whether it should stop


class Forwarder:
    """A local port whose connections are forwarded to ``address`` through a SOCKS5 proxy.

    A new connection replaces the previous one. Only the forwarder's thread touches the sockets, so
    the child of a fork can safely drop this object. The constructor raises OSError or RuntimeError
    if the process is out of descriptors or threads.

    Attributes:
        endpoint: The loopback address and port to connect to.
        error: Why the last attempt to connect failed; None after a success.
    """

    def __init__(self, proxy: str, address: str) -> None:
        self._proxy = Proxy(ProxyType.SOCKS5, *split(proxy), rdns=True)
        self._address = address
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = join(*self._listener.getsockname())
        self.error: str | None = None
        self._is_stopped = False
        self._opposite_end: dict[socket.socket, socket.socket] = {}
        self._unsent: dict[socket.socket, bytes] = {}  # pending bytes, by destination
        new_thread("tiercluster-proxy", self._run).start()

    def stop_soon(self) -> None:
        """Tell the thread to end, without waiting for it, so that a finalizer may call this."""
        self._is_stopped = True

    def _run(self) -> None:
        """Forward bytes until told to stop. This is the body of the forwarder's thread."""
        with self._listener:
            while not self._is_stopped:
                try:
                    self._forward_once()
                except OSError:  # ZeroMQ notices the end, and dials again
                    self._hang_up()
        self._hang_up()

    def _forward_once(self) -> None:
        """Wait for ready sockets, and then accept a new connection or move bytes between ends."""
        for ready_socket, events in self._wait_for_sockets():
            if ready_socket is self._listener:  # a new connection replaces the previous one
                self._hang_up()
                local_end, _ = self._listener.accept()
                self._connect_through_proxy(local_end)
                return

            if events & selectors.EVENT_WRITE:
                unsent = self._unsent[ready_socket]
                sent_bytes = ready_socket.send(unsent)
                self._unsent[ready_socket] = unsent[sent_bytes:]

            if events & selectors.EVENT_READ:
                data = ready_socket.recv(READ_BYTES)
                if not data:
                    raise ConnectionResetError
                self._unsent[self._opposite_end[ready_socket]] = data

    def _wait_for_sockets(self) -> list[tuple[socket.socket, int]]:
        """Wait for ready sockets. An end is read only once its earlier bytes are forwarded."""
        with light_selector() as selector:
            selector.register(self._listener, selectors.EVENT_READ, self._listener)
            for end, opposite_end in self._opposite_end.items():
                wanted_events = 0
                if not self._unsent[opposite_end]:
                    wanted_events |= selectors.EVENT_READ
                if self._unsent[end]:
                    wanted_events |= selectors.EVENT_WRITE
                if wanted_events:
                    selector.register(end, wanted_events, end)

            return [(key.data, events) for key, events in selector.select(STOP_S)]

    def _connect_through_proxy(self, local_end: socket.socket) -> None:
        """Connect to the member for a newly accepted socket, or close it and set ``error``."""
        try:
            remote_end = self._proxy.connect(*split(self._address), timeout=CONNECT_S)
        except (OSError, ProxyError, ValueError) as error:  # ValueError: a malformed host name
            self.error = getattr(error, "strerror", None) or str(error)
            local_end.close()
            return

        self.error = None
        self._opposite_end = {local_end: remote_end, remote_end: local_end}
        self._unsent = {local_end: b"", remote_end: b""}
        for end in local_end, remote_end:
            end.setblocking(False)  # noqa: FBT003 - positional only
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _hang_up(self) -> None:
        for end in self._opposite_end:
            end.close()
        self._opposite_end = {}
        self._unsent = {}
