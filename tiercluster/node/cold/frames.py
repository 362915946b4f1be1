"""Encodes and decodes the messages between a node and its cold process, which does the disk I/O.

A frame has a CBOR header with the message's fields. Each field of bytes is replaced there by its
length, and the bytes follow in the body, so that they need not be copied.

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
    """Encode a message for sending, as a list of buffers so that large values are not copied.

    The format is: total length | header length | header | body. The header has the message's fields
    in CBOR, except that each bytes field is moved to the body, and replaced by its length.
    """
    body: list[Buffer] = []

    def move_bytes_to_body(value: str | Buffer) -> str | bytes:
        """Append bytes to the body, and return their length. Text stays in the header."""
        if isinstance(value, str):  # Escape invalid UTF-8, such as a path in an error message.
            return value.encode(errors="backslashreplace").decode()
        body.append(value)
        return LENGTH.pack(len(value))

    fields = _convert_strings(move_bytes_to_body, to_plain(message))
    class_number = _NUMBERS[type(message)]
    header = cbor2.dumps((class_number, fields))

    frame_bytes = LENGTH.size + len(header) + sum(map(len, body))
    return [LENGTH.pack(frame_bytes) + LENGTH.pack(len(header)) + header, *body]


def send(to: socket, unsent: deque[Buffer]) -> None:
    """Send the buffers in ``unsent``, removing each once sent. After an OSError the rest stay."""
    while unsent:
        sent_bytes = to.sendmsg(islice(unsent, MAX_PIECES))

        # Drop the buffers that were sent completely, and shorten one that was sent in part.
        while unsent and sent_bytes >= len(unsent[0]):
            sent_bytes -= len(unsent.popleft())
        if sent_bytes:
            unsent[0] = memoryview(unsent[0])[sent_bytes:]


def decode(frame: bytes | bytearray) -> Any:
    """Decode a message that `encode` has made, given without its leading total length.

    The format is: header length | header | body. The header has the message's fields in CBOR, with
    only a length for each bytes field. Those bytes follow in the body, in order. Both ends are the
    same program, so nothing is validated.
    """
    view = memoryview(frame)
    (header_bytes,) = LENGTH.unpack_from(frame)
    body_offset = LENGTH.size + header_bytes
    class_number, fields = cbor2.loads(view[LENGTH.size : body_offset])

    def take_bytes_from_body(value: str | bytes) -> str | memoryview:
        """Replace a length in the header with a view of that many next bytes of the body."""
        nonlocal body_offset
        if isinstance(value, str):
            return value
        (size_bytes,) = LENGTH.unpack(value)
        start = body_offset
        body_offset += size_bytes
        return view[start:body_offset]

    return from_plain(_CLASSES[class_number], _convert_strings(take_bytes_from_body, fields))


def _convert_strings(convert: Convert, items: Iterable[Any]) -> list[Any]:
    """Return the items with all their strings and bytes converted, at any depth, in order."""
    converted = []
    for item in items:
        if type(item) in _STRINGS:
            item = convert(item)
        elif type(item) in _ARRAYS:
            item = _convert_strings(convert, item)
        converted.append(item)
    return converted


class ColdFrameReader:
    """Reads complete frames from a socket without blocking."""

    def __init__(self, source: socket) -> None:
        self._socket = source
        self._start_new_buffer(LENGTH.size, is_length=True)

    def _start_new_buffer(self, size: int, *, is_length: bool) -> None:
        """Start on a new buffer of ``size`` bytes, for a frame's length or for the frame itself."""
        self._buffer = uncleared(bytearray, size)
        self._filled_bytes = 0
        self._is_reading_length = is_length

    def next(self) -> bytearray | None:
        """Return the next message's bytes, or None if they have not fully arrived yet.

        Each message is preceded by its length, so it is read in two steps. Neither step blocks.

        Raises:
            EOFError: The other end is closed.
        """
        if self._is_reading_length:
            if not self._fill_buffer():
                return None
            (frame_bytes,) = LENGTH.unpack(self._buffer)
            self._start_new_buffer(frame_bytes, is_length=False)

        if not self._fill_buffer():
            return None
        frame = self._buffer
        self._start_new_buffer(LENGTH.size, is_length=True)
        return frame

    def _fill_buffer(self) -> bool:
        """Receive into the buffer without blocking, and return whether the buffer is now full."""
        while self._filled_bytes < len(self._buffer):
            unfilled = memoryview(self._buffer)[self._filled_bytes :]
            try:
                received_bytes = self._socket.recv_into(unfilled, 0, AT_ONCE)
            except BlockingIOError:
                return False
            except ConnectionError:
                raise EOFError from None

            if received_bytes == 0:
                raise EOFError
            self._filled_bytes += received_bytes
        return True
