"""Framing between a node and its cold process: marshalled messages with a length prefix.

Both ends are the same program, run by the same user, so the input is trusted.
"""

from __future__ import annotations

import marshal
import struct
from dataclasses import dataclass
from socket import MSG_DONTWAIT, socket
from typing import Any

from tiercluster.node.cold_messages import (
    ColdAnswer,
    ColdBlocks,
    ColdClose,
    ColdCommand,
    ColdDied,
    ColdDone,
    ColdFailed,
    ColdFault,
    ColdOpen,
    ColdOpened,
    ColdProbe,
    ColdRead,
    ColdStop,
    ColdTrim,
    ColdWrite,
    ColdWritten,
)
from tiercluster.node.failures import Failure, FailureKind

LENGTH = struct.Struct("=Q")


@dataclass(frozen=True, slots=True)
class ColdNote:
    """A line for the node's log, from its cold process."""

    level: str
    event: str
    fields: tuple[tuple[str, str | int | float], ...] = ()


Message = ColdCommand | ColdAnswer | ColdNote

_TYPES: tuple[type[Any], ...] = (
    ColdWrite,
    ColdTrim,
    ColdRead,
    ColdProbe,
    ColdOpen,
    ColdClose,
    ColdFault,
    ColdStop,
    ColdDone,
    ColdWritten,
    ColdBlocks,
    ColdOpened,
    ColdFailed,
    ColdDied,
    ColdNote,
)
_INDEX = {kind: index for index, kind in enumerate(_TYPES)}


def encode(message: Message) -> bytes:
    """The encoded message, without its length prefix."""
    fields = [getattr(message, name) for name in message.__slots__]
    if isinstance(message, ColdFailed | ColdBlocks):
        fields = [_plain(field) for field in fields]
    return marshal.dumps((_INDEX[type(message)], *fields), 2)


def _plain(field: object) -> object:
    return (field.kind.value, field.detail) if isinstance(field, Failure) else field


def decode(frame: bytes | bytearray) -> Any:
    """The inverse of `encode`."""
    index, *fields = marshal.loads(frame)
    match _TYPES[index], fields:
        case kind, [token, (name, detail), took_s] if kind is ColdFailed:
            return ColdFailed(token, Failure(FailureKind(name), detail), took_s)
        case kind, [token, blocks, took_s, (name, detail)] if kind is ColdBlocks:
            return ColdBlocks(token, blocks, took_s, Failure(FailureKind(name), detail))
        case kind, _:
            return kind(*fields)


class ColdFrameReader:
    """Reads complete frames from a socket without blocking."""

    def __init__(self, source: socket) -> None:
        self._socket = source
        self._expect(LENGTH.size, is_length=True)

    def _expect(self, size: int, *, is_length: bool) -> None:
        self._buffer, self._have, self._is_length = bytearray(size), 0, is_length

    def next(self) -> bytearray | None:
        """The next frame, None if it has not arrived yet. EOFError if the other end is closed."""
        if self._is_length:
            if not self._fill():
                return None
            self._expect(*LENGTH.unpack(self._buffer), is_length=False)
        if not self._fill():
            return None
        frame = self._buffer
        self._expect(LENGTH.size, is_length=True)
        return frame

    def _fill(self) -> bool:
        while self._have < len(self._buffer):
            try:
                room = memoryview(self._buffer)[self._have :]
                count = self._socket.recv_into(room, 0, MSG_DONTWAIT)
            except BlockingIOError:
                return False
            except ConnectionError:
                count = 0
            if not count:
                raise EOFError
            self._have += count
        return True
