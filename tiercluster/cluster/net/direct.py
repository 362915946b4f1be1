"""A direct connection: plain TCP to a member, alongside the ZeroMQ one, for the same messages.

    greeting --the expected process answers--> ready --error or EOF--> broken

No other thread is involved in a direct call, which halves its cost. The ZeroMQ connection is still
required: it detects a silent peer, carries pushed messages, and takes any request that fails here
(with the same id, so that it is applied once).
"""

from __future__ import annotations

import _socket  # gevent replaces `socket.socket` by one that never waits in the kernel
import errno
import socket
import struct
import weakref
from collections import deque

from tiercluster.cluster.protocol.codec import decode_reply, encode_request
from tiercluster.cluster.protocol.framing import FrameReader, joined
from tiercluster.cluster.protocol.messages import Hello, Kind, Request, Welcome, WireError
from tiercluster.tiermap import process_of

READ_BYTES = 127 * 1024  # glibc maps and unmaps a buffer of 128 KiB, which takes 25 us
MAX_SEND_BYTES = 256 * 1024  # a larger message could block the sender
WAIT_MS = 5  # the longest wait in one call
GREETING_S = 3.0  # for the member to be reached and to answer
AGAIN_S = 10.0  # between two attempts to connect

_WAIT = struct.pack("@ll", 0, WAIT_MS * 1000)  # struct timeval
_QUIET = int(getattr(socket, "MSG_NOSIGNAL", 0))
_AT_ONCE = int(socket.MSG_DONTWAIT)  # a plain int: combining enums is slower than a send
_LATER = {errno.EAGAIN, errno.ENOTCONN}


def connect(endpoint: str, port: int) -> _socket.socket:
    """Start connecting to another port of ``endpoint``'s host. OSError if out of descriptors."""
    host = endpoint.rpartition(":")[0].strip("[]")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    made = _socket.socket(family, socket.SOCK_STREAM)
    made.setblocking(False)
    made.connect_ex((host, port))
    made.setblocking(True)  # blocks unless MSG_DONTWAIT is given, for at most WAIT_MS
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        made.setsockopt(socket.SOL_SOCKET, option, _WAIT)
    return made


class Direct:
    """``process``: the process expected at the other end; ``client``: our id."""

    __slots__ = (
        "__weakref__",
        "_arrived",
        "_greeting",
        "_process",
        "_reader",
        "began",
        "is_broken",
        "is_ready",
        "socket",
    )

    def __init__(self, connecting: _socket.socket, process: str, client: bytes, now: float) -> None:
        self.socket = connecting
        weakref.finalize(self, connecting.close).atexit = False
        self.began = now
        self.is_ready = self.is_broken = False
        self._process = process
        self._reader = FrameReader()
        self._arrived: deque[list[bytes]] = deque()
        hello = Request(Kind.HELLO, 0, 0, 0, client, False, Hello())
        self._greeting = encode_request(hello)

    def greet(self, now: float) -> None:
        """Advance the handshake."""
        if self._greeting:
            if self.send(self._greeting):
                self._greeting = []
        elif frames := self.frames(waits=False):
            self.is_ready = self._is_meant(frames)
            self.is_broken = not self.is_ready
        if not self.is_ready and now > self.began + GREETING_S:
            self.is_broken = True

    def _is_meant(self, frames: list[bytes]) -> bool:
        """Whether the reply comes from the process that offered this port, not some other one."""
        try:
            said = decode_reply(frames).fields
        except WireError:
            return False
        return isinstance(said, Welcome) and process_of(said.incarnation) == self._process

    def send(self, frames: list[bytes]) -> bool:
        """False if the message must be sent over ZeroMQ instead."""
        data = joined(frames)
        if len(data) > MAX_SEND_BYTES:
            return False
        try:
            sent = self.socket.send(data, _AT_ONCE | _QUIET)
        except OSError as error:
            if error.errno not in _LATER:
                self._break()
            return False
        return sent == len(data) or self._send_rest(memoryview(data)[sent:])

    def _send_rest(self, rest: memoryview) -> bool:
        """Block until the rest is sent: a partial message cannot be withdrawn."""
        try:
            while rest:
                rest = rest[self.socket.send(rest, _QUIET) :]
        except OSError:
            self._break()
        return not self.is_broken

    def _break(self) -> None:
        self.is_ready, self.is_broken = False, True

    def frames(self, waits: bool = True) -> list[bytes] | None:
        """The next message; None if there is none, or none comes within WAIT_MS."""
        arrived, flags = self._arrived, 0 if waits else _AT_ONCE
        while not arrived:
            try:
                data = self.socket.recv(READ_BYTES, flags)
                if not data:
                    raise ConnectionResetError
                messages = self._reader.feed(data)
            except BlockingIOError:
                return None
            except (OSError, WireError):
                self._break()
                return None
            if len(messages) == 1:
                return messages[0]
            arrived.extend(messages)
        return arrived.popleft()
