"""ZMTP 3 by hand (RFC 23), to send a ROUTER without keys bytes that no library would."""

from __future__ import annotations

import socket
from collections.abc import Iterable

GREETING = b"\xff" + b"\0" * 8 + b"\x7f\x03\x00NULL" + b"\0" * 48
MORE = 1
LONG = 2
COMMAND = 4


def frame(data: bytes, *, more: bool = False, command: bool = False) -> bytes:
    flags = (MORE if more else 0) | (COMMAND if command else 0)
    if len(data) < 256:
        return bytes((flags, len(data))) + data
    return bytes((flags | LONG,)) + len(data).to_bytes(8, "big") + data


def _property(name: bytes, value: bytes) -> bytes:
    return bytes((len(name),)) + name + len(value).to_bytes(4, "big") + value


def ready(identity: bytes = b"") -> bytes:
    """Return the command that ends the handshake of a DEALER."""
    properties = _property(b"Socket-Type", b"DEALER") + _property(b"Identity", identity)
    return frame(b"\x05READY" + properties, command=True)


def connect(port: int, identity: bytes = b"") -> socket.socket:
    """Connect and complete the handshake, so that frames may follow."""
    connection = socket.create_connection(("127.0.0.1", port), 2)
    connection.sendall(GREETING + ready(identity))
    said = b""
    while len(said) < len(GREETING) + 2 or len(said) < len(GREETING) + 2 + said[len(GREETING) + 1]:
        piece = connection.recv(4096)  # it accepts no frames before it has sent its own READY
        assert piece, "hung up during the handshake"
        said += piece
    return connection


def message(frames: Iterable[bytes]) -> bytes:
    parts = list(frames)
    return b"".join(frame(part, more=at < len(parts) - 1) for at, part in enumerate(parts))
