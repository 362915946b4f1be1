"""A tunnel on loopback, as `ssh -L` or `ssh -D` makes: slow, far, and with large buffers."""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from queue import Queue
from typing import Any, Self

from tiercluster.common.addresses import split

HOST = "127.0.0.2"  # not that of the nodes, so that their direct ports are not found beside it
CHUNK_BYTES = 16_384
WINDOW_CHUNKS = 128  # the 2 MiB that ssh takes from a sender, whatever the link carries
UP = 0
DOWN = 1


class Tunnel:
    """Leads to ``target``. With a mapping it is a SOCKS5 proxy, which resolves only those names.

    Attributes:
        address: Where it listens.
        carried: The bytes that have passed UP and DOWN. All connections share ``bytes_per_s``.
        stalls_at: In each direction, the value of ``carried`` at which the link goes silent.
    """

    def __init__(
        self, target: str | Mapping[str, str], round_trip_s: float = 0.0, bytes_per_s: float = 1e10
    ) -> None:
        self.target = target
        self.round_trip_s = round_trip_s
        self.bytes_per_s = bytes_per_s
        self.carried = [0, 0]
        self.stalls_at = [float("inf"), float("inf")]
        self.stalled_at = 0.0
        self._free_at = [0.0, 0.0]
        self._lock = threading.Lock()
        self._listener = socket.create_server((HOST, 0))
        self._open: list[socket.socket] = []
        self.address = f"{HOST}:{self._listener.getsockname()[1]}"

    def __enter__(self) -> Self:
        _in_background(self._accept)
        return self

    def __exit__(self, *_: object) -> None:
        _close(self._listener)
        self.hang_up()

    def hang_up(self) -> None:
        """End all connections; new ones are accepted."""
        while self._open:
            _close(self._open.pop())

    def _accept(self) -> None:
        while True:
            near = self._listener.accept()[0]
            self._open.append(near)
            _in_background(self._connect, near)

    def _connect(self, near: socket.socket) -> None:
        try:
            target = self.target if isinstance(self.target, str) else self.target[_socks(near)]
            far = socket.create_connection(split(target))
        except OSError, KeyError:
            _close(near)
            return
        self._open.append(far)
        if not isinstance(self.target, str):
            near.sendall(b"\5\0\0\1" + bytes(6))
        for way, source, sink in (UP, near, far), (DOWN, far, near):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            line = Queue[tuple[float, bytes]](WINDOW_CHUNKS)
            _in_background(self._take, source, line)
            _in_background(self._deliver, way, line, sink)

    def _take(self, source: socket.socket, line: Queue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            while data := source.recv(CHUNK_BYTES):
                line.put((time.monotonic(), data))
        line.put((0.0, b""))

    def _deliver(self, way: int, line: Queue[tuple[float, bytes]], sink: socket.socket) -> None:
        for taken_at, data in iter(line.get, (0.0, b"")):
            with self._lock:
                begins = max(self._free_at[way], taken_at)
                self._free_at[way] = sent_at = begins + len(data) / self.bytes_per_s
                self.carried[way] += len(data)
            time.sleep(max(sent_at + self.round_trip_s / 2 - time.monotonic(), 0.0))
            if self.carried[way] >= self.stalls_at[way]:
                self.stalled_at = self.stalled_at or time.monotonic()
            with suppress(OSError):
                sink.sendall(b"" if self.stalled_at else data)
        _close(sink)


def _socks(client: socket.socket) -> str:
    """Perform a SOCKS handshake (RFC 1928), and return the address that the client asks for."""

    def read(count: int) -> bytes:
        if len(data := client.recv(count, socket.MSG_WAITALL)) < count:
            raise ConnectionResetError
        return data

    read(read(2)[1])
    client.sendall(b"\5\0")
    host = socket.inet_ntoa(read(4)) if read(4)[3] == 1 else read(read(1)[0]).decode()
    return f"{host}:{struct.unpack('>H', read(2))[0]}"


def _close(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
    connection.close()


def _in_background(work: Callable[..., None], *arguments: Any) -> None:
    def run() -> None:
        with suppress(OSError):  # the tunnel has been closed
            work(*arguments)

    threading.Thread(target=run, daemon=True).start()
