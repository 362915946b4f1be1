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
KEY_HASH_OVERHEAD_BYTES = 64  # the memory that an empty word takes
MAX_LINE_BYTES = 32
CRLF = b"\r\n"

_LENGTH = re.compile(rb"([*$])([0-9]+)\r\n")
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
    """Splits the bytes of one connection into requests, each a list of words.

    Memory grows only with the bytes that have arrived, never with a length that they announce.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._words: list[bytes] = []
        self._words_bytes = 0
        self._words_left = 0

    @property
    def size_bytes(self) -> int:
        """The memory taken by unread bytes, and by the request that was begun or returned last."""
        return len(self._buffer) + self._words_bytes

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_request(self, max_bytes: int) -> list[bytes] | None:
        """Return the next request, or None if more bytes are needed.

        Raises:
            BadRequest: The bytes are malformed, or announce a request above ``max_bytes``.
        """
        while not self._words_left:
            self._words_bytes = 0
            if not (line := self._line()):
                return None
            del self._buffer[: len(line)]
            if line.strip().upper() == b"PING":  # health checks send it as plain text
                return [b"PING"]
            if line != CRLF:  # `redis-cli --pipe` sends an empty line
                self._words_left = _length(line, b"*", max_bytes // KEY_HASH_OVERHEAD_BYTES)
        while self._words_left:
            if not self._take_word(max_bytes - self._words_bytes):
                return None
        words, self._words = self._words, []
        return words

    def _line(self) -> bytes:
        """Return the first line of the buffer, or nothing if it is incomplete."""
        end = self._buffer.find(b"\n", 0, MAX_LINE_BYTES)
        if end < 0 and (len(self._buffer) >= MAX_LINE_BYTES or self._buffer[:1] not in b"*$Pp\r"):
            raise BadRequest(_NOT_A_REQUEST)
        return bytes(self._buffer[: end + 1])

    def _take_word(self, room_bytes: int) -> bool:
        """Move a word from the buffer to the request. Return False if it is incomplete."""
        if not (line := self._line()):
            return False
        size_bytes = _length(line, b"$", min(room_bytes, MAX_VALUE_BYTES))
        end = len(line) + size_bytes
        if len(self._buffer) < end + len(CRLF):
            return False
        if not self._buffer.startswith(CRLF, end):
            raise BadRequest("a string is longer than announced")
        self._words.append(bytes(memoryview(self._buffer)[len(line) : end]))
        del self._buffer[: end + len(CRLF)]
        self._words_bytes += size_bytes + KEY_HASH_OVERHEAD_BYTES
        self._words_left -= 1
        return True


def _length(line: bytes, mark: bytes, most: int) -> int:
    found = _LENGTH.fullmatch(line)
    if found is None or found[1] != mark:
        raise BadRequest(_NOT_A_REQUEST)
    if (length := int(found[2])) > most:
        raise BadRequest(f"the request is too large: a length of {length}, where {most} would fit")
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
            yield b"-%b\r\n" % re.sub(r"[\r\n]", " ", str(reply)).encode(errors="replace")
        case Mapping():
            yield b"%%%d\r\n" % len(reply) if protocol == 3 else b"*%d\r\n" % (2 * len(reply))
            for name, item in reply.items():
                yield from encode(name, protocol)
                yield from encode(item, protocol)
        case Sequence():
            yield b"*%d\r\n" % len(reply)
            for item in reply:
                yield from encode(item, protocol)
        case _:
            assert_never(reply)
