"""The Redis protocol: bytes to requests, and replies to bytes.

See https://redis.io/docs/latest/develop/reference/protocol-spec/.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TypeAlias, assert_never

from tiercluster.errors import AccessDenied, SerializationError, TierclusterError

MAX_VALUE_BYTES = 512 * 2**20  # as in Redis
MAX_REQUEST_BYTES = MAX_VALUE_BYTES + 2**20
STRING_OVERHEAD_BYTES = 64  # the memory that an empty string in a request takes
MAX_LINE_BYTES = 32
CRLF = b"\r\n"

_LENGTH = re.compile(rb"(?P<prefix>[*$])(?P<length>[0-9]+)\r\n")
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
Reply: TypeAlias = (
    "bytes | str | int | CommandError | Sequence[Reply] | Mapping[bytes, Reply] | None"
)


class Parser:
    """Splits the bytes of one connection into requests, each a list of byte strings.

    Memory grows only with the bytes that have arrived, never with a length that they announce.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._request: list[bytes] = []  # the strings of the current request, so far
        self._request_bytes = 0
        self._missing_strings = 0

    @property
    def size_bytes(self) -> int:
        """The memory taken by unread bytes, and by the request that was begun or returned last."""
        return len(self._buffer) + self._request_bytes

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_request(self, max_bytes: int) -> list[bytes] | None:
        """Return the next request, or None if more bytes are needed.

        Raises:
            BadRequest: The bytes are malformed, or announce a request above ``max_bytes``.
        """
        # Between requests, read the header "*N", which announces an array of N strings.
        while self._missing_strings == 0:
            self._request_bytes = 0
            line = self._peek_line()
            if line is None:
                return None

            del self._buffer[: len(line)]
            if line.strip().upper() == b"PING":  # Health checks send it as plain text.
                return [b"PING"]
            if line != CRLF:  # `redis-cli --pipe` sends an empty line.
                max_strings = max_bytes // STRING_OVERHEAD_BYTES
                self._missing_strings = _parse_length(line, prefix=b"*", limit=max_strings)

        while self._missing_strings > 0:
            if not self._read_string(max_bytes - self._request_bytes):
                return None

        request = self._request
        self._request = []
        return request

    def _peek_line(self) -> bytes | None:
        """Return the first line of the buffer without removing it; None if it is incomplete."""
        newline_at = self._buffer.find(b"\n", 0, MAX_LINE_BYTES)
        if newline_at >= 0:
            return bytes(self._buffer[: newline_at + 1])

        # Do not wait for the rest of a line that cannot become valid.
        if len(self._buffer) >= MAX_LINE_BYTES or self._buffer[:1] not in _LINE_STARTS:
            raise BadRequest(_NOT_A_REQUEST)
        return None

    def _read_string(self, max_bytes: int) -> bool:
        """Move one string from the buffer to the request. Return False if it is incomplete.

        A string is sent as a header line "$LENGTH", followed by its bytes and a line break.
        """
        header = self._peek_line()
        if header is None:
            return False

        size_bytes = _parse_length(header, prefix=b"$", limit=min(max_bytes, MAX_VALUE_BYTES))
        start = len(header)
        end = start + size_bytes
        if len(self._buffer) < end + len(CRLF):
            return False
        if not self._buffer.startswith(CRLF, end):
            raise BadRequest("a string is longer than announced")

        self._request.append(bytes(memoryview(self._buffer)[start:end]))
        del self._buffer[: end + len(CRLF)]
        self._request_bytes += size_bytes + STRING_OVERHEAD_BYTES
        self._missing_strings -= 1
        return True


def _parse_length(line: bytes, prefix: bytes, limit: int) -> int:
    """Return the number in a header line such as ``*3``; BadRequest if it is invalid or too big."""
    header = _LENGTH.fullmatch(line)
    if header is None or header["prefix"] != prefix:
        raise BadRequest(_NOT_A_REQUEST)

    length = int(header["length"])
    if length > limit:
        unit = "arguments" if prefix == b"*" else "bytes in one argument"
        raise BadRequest(f"the request is too large: {length} {unit}, but only {limit} would fit")
    return length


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
