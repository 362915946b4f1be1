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
import threading

from python_socks import ProxyError, ProxyType
from python_socks.sync import Proxy

from tiercluster.common.addresses import join, split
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
        error: Why the last attempt to connect failed; empty after a success.
    """

    def __init__(self, proxy: str, address: str) -> None:
        self._proxy = Proxy(ProxyType.SOCKS5, *split(proxy), rdns=True)
        self._address = address
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = join(*self._listener.getsockname())
        self.error = ""
        self._is_stopped = False
        self._peers: dict[socket.socket, socket.socket] = {}  # maps each end to the opposite end
        self._unsent: dict[socket.socket, bytes] = {}  # pending bytes, by destination
        threading.Thread(target=self._run, name="tiercluster-proxy", daemon=True).start()

    def stop_soon(self) -> None:
        """Tell the thread to end, without waiting for it, so that a finalizer may call this."""
        self._is_stopped = True

    def _run(self) -> None:
        with self._listener:
            while not self._is_stopped:
                try:
                    self._turn()
                except OSError:  # ZeroMQ notices the end, and dials again
                    self._hang_up()
        self._hang_up()

    def _turn(self) -> None:
        for end, events in self._wait():
            if end is self._listener:
                self._hang_up()
                self._open(self._listener.accept()[0])
                return
            if events & selectors.EVENT_WRITE:
                self._unsent[end] = self._unsent[end][end.send(self._unsent[end]) :]
            if events & selectors.EVENT_READ:
                if not (data := end.recv(READ_BYTES)):
                    raise ConnectionResetError
                self._unsent[self._peers[end]] = data

    def _wait(self) -> list[tuple[socket.socket, int]]:
        """Wait for ready sockets. An end is read only once its earlier bytes are forwarded."""
        with light_selector() as selector:
            selector.register(self._listener, selectors.EVENT_READ, self._listener)
            for end, peer in self._peers.items():
                reads = 0 if self._unsent[peer] else selectors.EVENT_READ
                writes = selectors.EVENT_WRITE if self._unsent[end] else 0
                if reads or writes:
                    selector.register(end, reads | writes, end)
            return [(key.data, events) for key, events in selector.select(STOP_S)]

    def _open(self, near: socket.socket) -> None:
        try:
            far = self._proxy.connect(*split(self._address), timeout=CONNECT_S)
        except (OSError, ProxyError, ValueError) as error:  # ValueError: a malformed host name
            self.error = getattr(error, "strerror", None) or str(error)
            near.close()
            return
        self.error = ""
        self._peers = {near: far, far: near}
        self._unsent = {near: b"", far: b""}
        for end in near, far:
            end.setblocking(False)  # noqa: FBT003 - positional only
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _hang_up(self) -> None:
        for end in self._peers:
            end.close()
        self._peers = {}
        self._unsent = {}
