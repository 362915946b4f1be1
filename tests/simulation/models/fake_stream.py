"""The socket of a real client's direct connection: plain TCP over the simulated network.

Only the ZeroMQ connection beside it notices a cut.
"""

from __future__ import annotations

import errno

from tiercluster.cluster.protocol.framing import FrameReader, joined

from .fake_zmq import FakeContext
from .network import Connection

TIMEOUT_S = 60.0  # the kernel tries again for minutes
_AGAIN = BlockingIOError(errno.EAGAIN, "again")


class FakeStream:
    """A stand-in for a non-blocking TCP socket."""

    def __init__(self, context: FakeContext, endpoint: str, port: int) -> None:
        self._context = context
        self._reader = FrameReader()
        self._arrived = bytearray()
        self._is_over = False
        self._connection: Connection | None = Connection(
            context.network, context.host, endpoint, TIMEOUT_S, self._message, self._changed
        )

    def _message(self, frames: list[bytes]) -> None:
        self._arrived += joined(frames)
        self._context.wake()

    def _changed(self, state: str) -> None:
        self._is_over = self._is_over or state != "up"
        self._context.wake()

    def send(self, data: bytes, flags: int = 0) -> int:
        """Send all the bytes, or none if the network has no room for a message."""
        if self._is_over or self._connection is None:
            raise ConnectionResetError
        if not self._connection.has_room:
            raise _AGAIN.with_traceback(None)
        for frames in self._reader.feed(bytes(data)):
            assert self._connection.send(frames)
        return len(data)

    def recv(self, size: int, flags: int = 0) -> bytes:
        if not self._arrived and not self._is_over:
            raise _AGAIN.with_traceback(None)
        data = bytes(self._arrived[:size])
        del self._arrived[:size]
        return data

    def recv_into(self, buffer: memoryview, size: int = 0, flags: int = 0) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
