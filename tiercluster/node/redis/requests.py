"""Splits a Redis client's byte stream into requests, with limits on their size.

`hiredis` does the parsing. It was built for server replies, so it trusts headers: twelve bytes
could make it allocate gigabytes, or nest arrays. A request is one flat array, so nested arrays are
rejected, and the length is checked before `hiredis` sees it.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Iterable, Iterator

import hiredis

MAX_ARGUMENTS = 20_001  # an MSET with our maximum number of keys
MAX_REQUEST_BYTES = 64 * 2**20
MAX_LINE_BYTES = 4096  # of an inline command (plain text, not RESP)
# Before a client has given its password, as in Redis.
MAX_STRANGERS_ARGUMENTS = 10
MAX_STRANGERS_BYTES = 16 * 1024

_ARRAY = ord("*")
_NEWLINE = ord("\n")
_NESTING = b"*%~>|"  # RESP's aggregate types
_NEXT = re.compile(rb"\n[*%~>|][0-9]")
_HEAD = re.compile(rb"\*([0-9]{1,7})\r\n")
_SHORT = frozenset(b"*%d\r\n" % count for count in range(1, 10))
_LONGEST_HEAD = len(b"*1234567\r\n")
_BYTES = frozenset((bytes,))

Request = list[bytes]


class NoRequest(ValueError):
    """Malformed input; the connection must be closed."""


class RequestReader:
    """The requests of one connection. ``trusts``: the client has given its password."""

    __slots__ = ("_hiredis", "_is_inside", "_kept", "_size", "trusts")

    def __init__(self, trusts: bool = True) -> None:
        self._hiredis = hiredis.Reader()
        self._is_inside = False  # a request has begun and is not complete
        self._kept = b""  # the beginning of a header or a line
        self._size = 0  # bytes of the request that has begun
        self.trusts = trusts

    @property
    def held_bytes(self) -> int:
        """Memory taken by a request that is not complete."""
        return self._size + len(self._kept)

    def feed(self, data: bytes) -> Iterable[Request]:
        """The requests that ``data`` completes; NoRequest for malformed input."""
        if (
            self._is_inside
            or self._kept
            or data[-1] != _NEWLINE
            or _NEXT.search(data)
            or data[:4] not in _SHORT
        ):
            return self._feed(data)
        # The usual case: a request of few arguments, and nothing else.
        request = self._parse(data)
        if request is None:
            self._is_inside = True
        return (request,) if request else ()

    def _feed(self, data: bytes) -> Iterator[Request]:
        if self._kept:
            data, self._kept = self._kept + data, b""
        at, end = 0, len(data)
        if end > 1 and data[-1] in _NESTING and data[-2] == _NEWLINE:
            end -= 1  # only the next byte shows whether an array begins here
        while at < end:
            if not self._is_inside:
                if data[at] != _ARRAY:
                    at = yield from self._line(data, at)
                    continue
                if not self._begins(data, at):
                    return
            elif self._is_nested(data, at):
                raise NoRequest("Protocol error: expected '$', got '*'")
            found = _NEXT.search(data, at, end)
            stop = found.start() + 1 if found is not None else end
            request = self._parse(data if stop - at == len(data) else data[at:stop])
            at = stop
            if request:
                yield request
        if at < len(data):
            self._kept = data[at:]

    def _line(self, data: bytes, at: int) -> Generator[Request, None, int]:
        """Parse an inline command; returns where the next request begins."""
        stop = data.find(b"\n", at)
        if (stop if stop >= 0 else len(data)) - at > MAX_LINE_BYTES:
            raise NoRequest("Protocol error: too big inline request")
        if stop < 0:
            self._kept = data[at:]
            return len(data)
        words = data[at:stop].split()
        if words:
            yield words
        return stop + 1

    def _begins(self, data: bytes, at: int) -> bool:
        """Check the header of a request; False if it is not complete."""
        head = _HEAD.match(data, at)
        if head is None:
            if len(data) - at < _LONGEST_HEAD and b"\n" not in data[at:]:
                self._kept = data[at:]
                return False
            raise NoRequest("Protocol error: invalid multibulk length")
        if int(head[1]) > (MAX_ARGUMENTS if self.trusts else MAX_STRANGERS_ARGUMENTS):
            raise NoRequest("Protocol error: invalid multibulk length")
        self._is_inside = True
        return True

    def _is_nested(self, data: bytes, at: int) -> bool:
        """Whether an array begins here within the request, and not just a value's bytes."""
        return data[at] in _NESTING and not self._hiredis.has_data()

    def _parse(self, data: bytes) -> Request | None:
        self._size += len(data)
        if self._size > (MAX_REQUEST_BYTES if self.trusts else MAX_STRANGERS_BYTES):
            raise NoRequest("Protocol error: too big a request")
        try:
            self._hiredis.feed(data)
            request = self._hiredis.gets()
            has_more = self._hiredis.has_data()
        except hiredis.HiredisError as error:
            raise NoRequest(str(error)) from None
        if request is False:
            return None
        if type(request) is not list or not _BYTES.issuperset(map(type, request)):
            raise NoRequest("Protocol error: a request is an array of bulk strings")
        if has_more:
            raise NoRequest("Protocol error: expected '*'")
        self._is_inside, self._size = False, 0
        return request
