"""The Redis protocol: bytes to requests, and replies to bytes.

See https://redis.io/docs/latest/develop/reference/protocol-spec/.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import assert_never

from tiercluster.errors import AccessDenied, SerializationError, TierclusterError

MAX_VALUE_BYTES = 512 * 2**20  # as in Redis
MAX_REQUEST_BYTES = MAX_VALUE_BYTES + 2**20
STRING_OVERHEAD_BYTES = 64  # the memory that an empty string in a request takes
MAX_LINE_BYTES = 32
CRLF = b"\r\n"

_ARRAY_HEADER = re.compile(rb"\*([0-9]{1,29})\r\n")
_STRING_HEADER = re.compile(rb"\$([0-9]{1,29})\r\n")
_LINE_STARTS = b"*$Pp\r"  # of an array, a string, a plain PING and an empty line
_NOT_A_REQUEST = "expected an array of strings, as Redis clients send"


class BadRequest(Exception):
    """The bytes are not a request, or too large a one. The connection cannot go on."""


class CommandError(Exception):
    """An error reply. Its text begins with a code in capitals, such as ERR."""


def error_reply(error: CommandError | TierclusterError) -> CommandError:
    """Return the reply to a failed command, without the traceback, which holds its values."""
    match error:
        case CommandError():
            return type(error)(*error.args)
        case AccessDenied():
            return CommandError(f"NOPERM {error}")
        case SerializationError():
            return CommandError(f"WRONGTYPE only bytes, text and numbers can be served: {error}")
        case _:
            return CommandError(f"ERR {error}")


# A str is a status, such as "OK".
type Reply = "bytes | str | int | CommandError | Sequence[Reply] | Mapping[bytes, Reply] | None"


class Parser:
    """Splits the bytes of one connection into requests, each a list of byte strings.

    Memory grows only with the bytes that have arrived, never with a length that they announce.

    Attributes:
        request_bytes: The memory taken by the request that was begun or returned last.
    """

    def __init__(self) -> None:
        self.request_bytes = 0
        self._buffer = bytearray()
        self._request: list[bytes] = []  # the strings of the current request, so far
        self._missing_strings = 0

    @property
    def size_bytes(self) -> int:
        """The memory taken by unread bytes, and by the request that was begun or returned last."""
        return len(self._buffer) + self.request_bytes

    @property
    def has_unread_bytes(self) -> bool:
        return bool(self._buffer)

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_request(self, max_bytes: int) -> list[bytes] | None:
        """Return the next request, or None if more bytes are needed.

        Raises:
            BadRequest: The bytes are malformed, or announce a request above ``max_bytes``. Every
                further call raises this too.
        """
        while not self._request and not self._missing_strings:
            self.request_bytes = 0
            if not self._read_header(max_bytes):
                return None

        self._read_strings(max_bytes)
        if self._missing_strings:
            return None

        request = self._request
        self._request = []
        return request

    def put_back(self, request: list[bytes]) -> None:
        """Have `next_request` return its latest result once more."""
        self._request = request

    def _read_header(self, max_bytes: int) -> bool:
        """Read the line "*N", which announces N strings. Return False if it is incomplete."""
        header = _ARRAY_HEADER.match(self._buffer)
        if header is not None:
            count = int(header[1])
            if count * STRING_OVERHEAD_BYTES > max_bytes:
                raise _too_large(count, "arguments", limit=max_bytes // STRING_OVERHEAD_BYTES)
            self._missing_strings = count
            del self._buffer[: header.end()]
            return True

        line = self._peek_line()
        if line is None:
            return False
        if line.strip().upper() == b"PING":  # Health checks send it as plain text.
            self._request = [b"PING"]
        elif line != CRLF:  # `redis-cli --pipe` sends an empty line.
            raise BadRequest(_NOT_A_REQUEST)
        del self._buffer[: len(line)]
        return True

    def _peek_line(self) -> bytes | None:
        """Return the first line of the buffer without removing it; None if it is incomplete."""
        newline_at = self._buffer.find(b"\n", 0, MAX_LINE_BYTES)
        if newline_at >= 0:
            return bytes(self._buffer[: newline_at + 1])

        # Do not wait for the rest of a line that cannot become valid.
        if len(self._buffer) >= MAX_LINE_BYTES or self._buffer[:1] not in _LINE_STARTS:
            raise BadRequest(_NOT_A_REQUEST)
        return None

    def _read_strings(self, max_bytes: int) -> None:
        """Move the current request's strings from the buffer, as far as they have arrived.

        A string is sent as a header line "$LENGTH", followed by its bytes and a line break.
        """
        buffer = self._buffer
        while self._missing_strings:
            header = _STRING_HEADER.match(buffer)
            if header is None:
                if self._peek_line() is None:
                    return
                raise BadRequest(_NOT_A_REQUEST)

            size_bytes = int(header[1])
            if size_bytes > MAX_VALUE_BYTES or size_bytes > max_bytes - self.request_bytes:
                limit = min(MAX_VALUE_BYTES, max_bytes - self.request_bytes)
                raise _too_large(size_bytes, "bytes in one argument", limit)

            start = header.end()
            end = start + size_bytes
            if not buffer.startswith(CRLF, end):
                if len(buffer) < end + len(CRLF):
                    return
                raise BadRequest("a string is longer than announced")

            self._request.append(memoryview(buffer)[start:end].tobytes())
            del buffer[: end + len(CRLF)]
            self.request_bytes += size_bytes + STRING_OVERHEAD_BYTES
            self._missing_strings -= 1


def _too_large(length: int, unit: str, limit: int) -> BadRequest:
    return BadRequest(f"the request is too large: {length} {unit}, but only {limit} would fit")


def encode(reply: Reply, protocol: int) -> Iterator[bytes]:
    """Yield the bytes of a reply in version 2 or 3 of the protocol, without copying its values."""
    match reply:
        case bytes():
            yield from (b"$%d\r\n" % len(reply), reply, CRLF)
        case str():
            yield b"+%b\r\n" % reply.encode()
        case int():
            yield b":%d\r\n" % reply
        case None:
            yield b"_\r\n" if protocol == 3 else b"$-1\r\n"
        case CommandError():
            single_line = re.sub(r"[\r\n]", " ", str(reply))
            yield b"-%b\r\n" % single_line.encode(errors="replace")
        case Mapping():
            if protocol == 3:
                yield b"%%%d\r\n" % len(reply)
            else:  # Version 2 has no maps, so names and values alternate in an array.
                yield b"*%d\r\n" % (2 * len(reply))
            for name, item in reply.items():
                yield from encode(name, protocol)
                yield from encode(item, protocol)
        case Sequence():
            yield b"*%d\r\n" % len(reply)
            for item in reply:
                yield from encode(item, protocol)
        case _:
            assert_never(reply)
