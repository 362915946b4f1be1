"""RESP, the protocol of Redis: writes answers in version 2 or 3, and reads requests.

A request is one flat array of strings, or a line of words. Nothing else of RESP is read: a parser
for all of it builds whatever a header announces, and these bytes may come from anybody.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from tiercluster.errors import (
    AccessDenied,
    DeadlineExceeded,
    TierclusterError,
    Unavailable,
)
from tiercluster.values.limits import MAX_VALUE_BYTES

# --- answers --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Simple:
    """A RESP simple string: a short status reply such as OK."""

    text: bytes


@dataclass(frozen=True, slots=True)
class Verbatim:
    """A RESP3 verbatim string, which redis-cli shows without quotes; a bulk string in RESP2."""

    text: bytes


@dataclass(frozen=True, slots=True)
class Encoded:
    """An answer that is already encoded as RESP, in pieces."""

    pieces: Sequence[bytes]


class CommandError(Exception):
    """A command that failed; its text begins with the kind of error, in capitals."""


@dataclass(frozen=True, slots=True)
class Push:
    """An out-of-band message. Only RESP3 has them."""

    items: Sequence[Answer]


Answer: TypeAlias = (
    "bytes | int | float | Simple | Verbatim | Encoded | CommandError | Push | Sequence[Answer]"
    " | Mapping[bytes, Answer] | None"
)

OK = Simple(b"OK")


def redis_error(error: TierclusterError, is_repeatable: bool) -> CommandError:
    """Translate an error of the cluster into a Redis error.

    Cluster clients resend a command by themselves after CLUSTERDOWN, so that code is used only if
    the command ``is_repeatable``.
    """
    if isinstance(error, AccessDenied):
        return CommandError(f"NOPERM {error}")
    if is_repeatable and isinstance(error, Unavailable | DeadlineExceeded):
        return CommandError(f"CLUSTERDOWN {error}")
    return CommandError(f"ERR {error}")


def encode(answer: Answer, protocol: int = 2) -> bytes:
    """Encode an answer in RESP version ``protocol``, which is 2 or 3."""
    if type(answer) is bytes:
        return b"$%d\r\n%b\r\n" % (len(answer), answer)
    if answer is OK:
        return b"+OK\r\n"
    if answer is None:
        return b"$-1\r\n" if protocol == 2 else b"_\r\n"
    if type(answer) is int:
        return b":%d\r\n" % answer
    return _encode_other(answer, protocol)


def pieces_of(answer: Answer, protocol: int) -> Sequence[bytes]:
    """Encode a reply in RESP as a sequence of byte strings, so that a long one is not copied."""
    return answer.pieces if type(answer) is Encoded else (encode(answer, protocol),)


def _encode_other(answer: Answer, protocol: int) -> bytes:
    match answer:
        case Simple(text):
            return b"+%b\r\n" % text
        case Verbatim(text):
            return b"=%d\r\ntxt:%b\r\n" % (4 + len(text), text) if protocol == 3 else encode(text)
        case Encoded(pieces):
            return b"".join(pieces)
        case CommandError():
            return b"-%b\r\n" % _one_line(str(answer))
        case Push(items):
            return _many(b">" if protocol == 3 else b"*", items, protocol)
        case float():
            text = repr(answer).encode()
            return b",%b\r\n" % text if protocol == 3 else encode(text)
        case Mapping():
            items = [item for pair in answer.items() for item in pair]
            if protocol == 2:
                return _many(b"*", items, protocol)
            return b"%%%d\r\n" % len(answer) + encode_each(items, protocol)
        case _:
            assert isinstance(answer, Sequence)
            return _many(b"*", answer, protocol)


def _many(mark: bytes, items: Sequence[Answer], protocol: int) -> bytes:
    return b"%b%d\r\n" % (mark, len(items)) + encode_each(items, protocol)


def encode_each(items: Sequence[Answer], protocol: int) -> bytes:
    return b"".join(
        [
            b"$%d\r\n%b\r\n" % (len(item), item) if type(item) is bytes else encode(item, protocol)
            for item in items
        ]
    )


def _one_line(text: str) -> bytes:
    return text.replace("\r", " ").replace("\n", " ").encode("utf-8", "replace")


# --- requests -------------------------------------------------------------------------------------

MAX_ARGUMENTS = 200_001  # an MSET of 100,000 keys
MAX_ARGUMENT_BYTES = MAX_VALUE_BYTES + 2**20  # a value that is a little too large gets an answer
MAX_REQUEST_BYTES = 128 * 2**20  # with a kilobyte for each
MAX_LINE_BYTES = 64 * 1024  # of an inline command (plain text, not RESP), as in Redis
# Before a client has given its password, as in Redis.
MAX_UNAUTHENTICATED_ARGUMENTS = 10
MAX_UNAUTHENTICATED_BYTES = 16 * 1024
ARGUMENT_BYTES = 48  # the memory that an argument takes besides its bytes

_ARRAY = ord("*")
# Empty lines and empty arrays. The alternative that always fails is for Python before 3.11.5, whose
# possessive loop would keep what its last, failed round has consumed (CPython issue 106052).
_NOTHING = re.compile(rb"(?:\s*\n|\*0++\r\n|(?!))*+").match
_COUNT = re.compile(rb"\*([0-9]{1,7})\r\n").match
_SIZE = re.compile(rb"\$([0-9]{1,9})\r\n").match
_FEW = 8
_SPLIT_BYTES = 2**18
_MAX_HEAD_BYTES = len(b"$123456789\r\n")

Request = list[bytes]


class MalformedRequest(ValueError):
    """Malformed input; the connection must be closed."""


def size_of(request: Request) -> int:
    """Estimate the memory that a parsed request takes, in bytes."""
    return sum(map(len, request)) + ARGUMENT_BYTES * len(request)


class RequestReader:
    """An incremental parser for the requests of one connection.

    Attributes:
        is_authenticated: While this is false, much lower size limits apply.
        last_bytes: The memory that the newest request takes, which saves callers a pass over its
            arguments.
    """

    __slots__ = (
        "_kept",
        "_missing",
        "_needed",
        "_size",
        "_words",
        "is_authenticated",
        "last_bytes",
    )

    def __init__(self, is_authenticated: bool = True) -> None:
        self._words: Request = []  # of the request that has begun
        self._missing = 0  # its words that are yet to come
        self._size = 0  # its bytes so far
        self._kept = bytearray()  # the beginning of a header, a word or a line
        self._needed = 0  # how long that must be before it is worth parsing again
        self.is_authenticated = is_authenticated
        self.last_bytes = 0

    @property
    def held_bytes(self) -> int:
        """Memory taken by a request that is not complete."""
        return self._size + ARGUMENT_BYTES * len(self._words) + len(self._kept)

    def feed(self, data: bytes) -> Iterator[Request]:
        """Yield the requests that ``data`` completes.

        Parsing is lazy, and the iterator must be exhausted before the next call.

        Raises:
            MalformedRequest: The input is invalid or too large.
        """
        if self._kept:
            self._kept += data
            if len(self._kept) < self._needed:
                return
            data = bytes(self._kept)
            self._kept = bytearray()
            self._needed = 0
        at = 0
        while at < len(data):
            if not self._missing:
                at = self._begin(data, at)
            if self._missing:
                at = self._read_words(data, at)
            if self._words and not self._missing:
                self.last_bytes = self._size + ARGUMENT_BYTES * len(self._words)
                request, self._words, self._size = self._words, [], 0
                yield request

    def _begin(self, data: bytes, at: int) -> int:
        """Read the header of a request, or an inline command.

        Returns:
            The offset at which parsing continues, as do the methods below.
        """
        if (head := _COUNT(data, at)) and (count := int(head[1])):
            most = MAX_ARGUMENTS if self.is_authenticated else MAX_UNAUTHENTICATED_ARGUMENTS
            if count > most:
                raise MalformedRequest(f"Protocol error: invalid multibulk length (at most {most})")
            self._missing = count
            return head.end()
        nothing = _NOTHING(data, at)
        if nothing and nothing.end() > at:
            return nothing.end()
        if data[at] == _ARRAY:
            return self._keep_header(data, at, "invalid multibulk length")
        return self._read_line(data, at)

    def _read_line(self, data: bytes, at: int) -> int:
        stop = data.find(b"\n", at)
        most = MAX_LINE_BYTES if self.is_authenticated else MAX_UNAUTHENTICATED_BYTES
        if (stop if stop >= 0 else len(data)) - at > most:
            raise MalformedRequest("Protocol error: too big inline request")
        if stop < 0:
            return self._keep(data, at, 0)
        self._words = _words_in(data[at:stop])
        self._size = stop - at
        return stop + 1

    def _read_words(self, data: bytes, at: int) -> int:
        words = self._words
        missing = self._missing
        began = at
        if missing > _FEW and len(data) - at <= _SPLIT_BYTES:
            # Five times as fast, if no word has a line break in it.
            *pieces, rest = data[at:].split(b"\r\n", 2 * missing)
            left = len(rest) + (len(pieces.pop()) + 2 if len(pieces) % 2 else 0)
            heads = pieces[::2]
            found = pieces[1::2]
            if b"\r\n".join([*heads, b""]) == b"$%d\r\n" * len(found) % tuple(map(len, found)):
                words += found
                at = len(data) - left
                missing = missing - len(found)
        while missing and (head := _SIZE(data, at)):
            start = head.end()
            stop = start + int(head[1])
            if data[stop : stop + 2] != b"\r\n":
                break
            words.append(data[start:stop])
            at = stop + 2
            missing = missing - 1
        self._missing = missing
        self._size += at - began
        self._check_size(self._size)
        return self._keep_word(data, at) if missing else at

    def _keep_word(self, data: bytes, at: int) -> int:
        head = _SIZE(data, at)
        if head is None:
            return self._keep_header(data, at, "a request is an array of bulk strings")
        stop = head.end() + int(head[1]) + 2
        if stop <= len(data) or int(head[1]) > MAX_ARGUMENT_BYTES:
            raise MalformedRequest("Protocol error: invalid bulk length")
        self._check_size(self._size + stop - at)
        return self._keep(data, at, stop - at)

    def _keep_header(self, data: bytes, at: int, fault: str) -> int:
        if len(data) - at >= _MAX_HEAD_BYTES or b"\n" in data[at:]:
            raise MalformedRequest(f"Protocol error: {fault}")
        return self._keep(data, at, 0)

    def _keep(self, data: bytes, at: int, needed: int) -> int:
        self._kept += data[at:]
        self._needed = needed
        return len(data)

    def _check_size(self, size: int) -> None:
        most = MAX_REQUEST_BYTES if self.is_authenticated else MAX_UNAUTHENTICATED_BYTES
        if size > most:
            raise MalformedRequest(f"Protocol error: too big a request (at most {most} bytes)")


# --- inline commands ------------------------------------------------------------------------------

_WORDS = re.compile(
    rb"""(?=\S) ([^ \t\r"']*+)                                    # a word begins without quotes,
    (?: "((?:\\.|[^"\\])*+)" | '((?:\\'|[^'])*+)' )? (?!\S)       # and may end within them
    | (\S.*)                                                      # the rest, if that fails""",
    re.VERBOSE,
).findall
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)")
_CONTROLS = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def _words_in(line: bytes) -> Request:
    """Split an inline command into arguments, by the rules of `sdssplitargs` in Redis."""
    if b"\0" in line:  # Redis never finds the end of such a line
        raise MalformedRequest('Protocol error: a zero byte in an inline request (write "\\x00")')
    words = []
    for plain, double, single, rest in _WORDS(line):
        if rest:
            raise MalformedRequest("Protocol error: unbalanced quotes in request")
        quoted = _ESCAPE.sub(_unescaped, double) if double else single.replace(b"\\'", b"'")
        words.append(plain + quoted)
    return words


def _unescaped(escape: re.Match[bytes]) -> bytes:
    code = escape[1]
    return _CONTROLS.get(code, code) if len(code) == 1 else bytes((int(code[1:], 16),))
