"""Frames between a node and its cold process.

    length of the rest | length of the header | header | body

The header is ``[number of the class, fields]`` in CBOR (`common.codec`). It holds only the
lengths of blocks and other bytes; they follow in the body. So only the kernel copies them: they
are sent from where they lie, and arrive as views of their frame.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable
from itertools import islice
from socket import socket
from typing import Any, get_args

import cbor2

from tiercluster.common.codec import Convert, from_plain, to_plain
from tiercluster.node.common.blocks import Buffer
from tiercluster.node.common.cold_messages import ColdAnswer, ColdCommand, ColdNote
from tiercluster.platforms.memory import uncleared
from tiercluster.platforms.sockets import AT_ONCE

LENGTH = struct.Struct("=Q")
MAX_PIECES = 512  # in one system call, which allows 1,024

Message = ColdCommand | ColdAnswer | ColdNote

_CLASSES: tuple[type, ...] = get_args(Message)
_NUMBERS = {cls: number for number, cls in enumerate(_CLASSES)}
_STRINGS = {bytes, memoryview, str}
_ARRAYS = {list, tuple}


def encode(message: Message) -> list[Buffer]:
    """Encode a message as a frame, in several buffers so that its bytes are not copied."""
    body: list[Buffer] = []

    def to_header(string: str | Buffer) -> str | bytes:
        if isinstance(string, str):  # an error may name a path that is not UTF-8
            return string.encode(errors="backslashreplace").decode()
        body.append(string)
        return LENGTH.pack(len(string))

    header = cbor2.dumps((_NUMBERS[type(message)], _with_strings(to_header, to_plain(message))))
    size = LENGTH.size + len(header) + sum(map(len, body))
    return [LENGTH.pack(size) + LENGTH.pack(len(header)) + header, *body]


def send(to: socket, unsent: deque[Buffer]) -> None:
    """Send the buffers in ``unsent``, removing each once sent. After an OSError the rest stay."""
    while unsent:
        sent = to.sendmsg(islice(unsent, MAX_PIECES))
        while unsent and sent >= len(unsent[0]):
            sent -= len(unsent.popleft())
        if sent:
            unsent[0] = memoryview(unsent[0])[sent:]


def decode(frame: bytes | bytearray) -> Any:
    """Decode a frame, given without its leading length.

    Both ends are the same program, so the frame is trusted.
    """
    view = memoryview(frame)
    at = LENGTH.size + LENGTH.unpack_from(frame)[0]

    def from_header(string: str | bytes) -> str | memoryview:
        nonlocal at
        if isinstance(string, str):
            return string
        start, at = at, at + LENGTH.unpack(string)[0]
        return view[start:at]

    number, fields = cbor2.loads(view[LENGTH.size : at])
    return from_plain(_CLASSES[number], _with_strings(from_header, fields))


def _with_strings(convert: Convert, items: Iterable[Any]) -> list[Any]:
    """Return the items with all their strings and bytes converted, at any depth, in order."""
    converted = []
    for item in items:
        if type(item) in _STRINGS:
            item = convert(item)
        elif type(item) in _ARRAYS:
            item = _with_strings(convert, item)
        converted.append(item)
    return converted


class ColdFrameReader:
    """Reads complete frames from a socket without blocking."""

    def __init__(self, source: socket) -> None:
        self._socket = source
        self._expect(LENGTH.size, is_length=True)

    def _expect(self, size: int, *, is_length: bool) -> None:
        self._buffer = uncleared(bytearray, size)
        self._have = 0
        self._is_length = is_length

    def next(self) -> bytearray | None:
        """Return the next frame, or None if it has not fully arrived yet.

        Raises:
            EOFError: The other end is closed.
        """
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
                count = self._socket.recv_into(room, 0, AT_ONCE)
            except BlockingIOError:
                return False
            except ConnectionError:
                count = 0
            if not count:
                raise EOFError
            self._have += count
        return True
