"""Parses the arguments of commands as Redis does: integers, times, options, glob patterns."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from tiercluster.cluster.client.session.operations import UnixTime
from tiercluster.cluster.protocol.messages import MAX_TTL_S

from .resp import CommandError
from .values import integer_in

SYNTAX = "ERR syntax error"
NO_INTEGER = "ERR value is not an integer or out of range"
KEEP = -1.0  # in place of seconds: leave the time to live as it is


class Time(NamedTuple):
    """The format of a time argument: milliseconds or seconds, absolute or relative."""

    is_ms: bool
    is_at: bool


TIMES = {
    b"EX": Time(False, False),
    b"PX": Time(True, False),
    b"EXAT": Time(False, True),
    b"PXAT": Time(True, True),
}


def integer(text: bytes) -> int:
    number = integer_in(text)
    if number is None:
        raise CommandError(NO_INTEGER)
    return number


def seconds(text: bytes, time: Time, command: str) -> float:
    """A time argument as the ``ttl`` of an operation: seconds from now, or a UnixTime."""
    number = integer(text)
    if abs(number) > MAX_TTL_S * (1000 if time.is_ms else 1):
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    given = number / 1000 if time.is_ms else float(number)
    return UnixTime(given) if time.is_at else given


class SetOptions(NamedTuple):
    """``ttl``: as from `seconds`; None: never expires; KEEP: unchanged. ``is_timed``: a ttl was
    given."""

    ttl: float | None
    is_timed: bool
    words: frozenset[bytes]


def options(
    given: Sequence[bytes],
    known: Sequence[bytes],
    lasting: tuple[bytes, float | None],
    command: str,
) -> SetOptions:
    """Parse the options of SET and GETEX. ``lasting``: KEEPTTL or PERSIST, and its ttl."""
    ttls: list[float | None] = []
    words: set[bytes] = set()
    rest = iter(given)
    for word in map(bytes.upper, rest):
        if word in TIMES:
            ttls.append(_lifetime(next(rest, None), TIMES[word], command))
        elif word == lasting[0]:
            ttls.append(lasting[1])
        elif word in known:
            words.add(word)
        else:
            raise CommandError(SYNTAX)
    if len(ttls) > 1:
        raise CommandError(SYNTAX)
    return SetOptions(ttls[0] if ttls else None, bool(ttls), frozenset(words))


def _lifetime(text: bytes | None, time: Time, command: str) -> float:
    if text is None:
        raise CommandError(SYNTAX)
    if integer(text) <= 0:
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    return seconds(text, time, command)


# --- glob patterns --------------------------------------------------------------------------------

MAX_PATTERN_BYTES = 1024
# As in Redis, a set need not be closed, and a range may end with the bracket that would close it.
_TOKEN = re.compile(
    rb"(?P<star>\*+)|(?P<any>\?)|\[(?P<set>\^?+(?:\\.|[^\]]-.|[^\]])*+)\]?"
    rb"|\\(?P<quoted>.)|(?P<plain>.)",
    re.DOTALL,
)
_RANGE = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


@lru_cache(100)
def matcher(pattern: bytes) -> re.Pattern[bytes]:
    """A pattern of at most MAX_PATTERN_BYTES as a regular expression, for `fullmatch`.

    It takes linear time for each star. Between two stars a pattern has a fixed length, so it is
    enough to try the first place where such a part fits, and an atomic group never tries another.
    """
    parts = [b""]
    for token in _TOKEN.finditer(pattern):
        if token["star"]:
            parts.append(b"")
        else:
            parts[-1] += _one(token)
    first, *rest = parts
    if not rest:
        return re.compile(first, re.DOTALL)
    middle = b"".join(b"(?>.*?%b)" % part for part in rest[:-1] if part)
    return re.compile(first + middle + b".*" + rest[-1], re.DOTALL)


def prefix_of(pattern: bytes) -> bytes:
    """The literal prefix of the pattern."""
    return re.split(rb"[*?\[\\]", pattern, maxsplit=1)[0]


def _one(token: re.Match[bytes]) -> bytes:
    """The expression for one byte."""
    if token["any"]:
        return b"."
    if token["set"] is not None:
        return _set(token["set"])
    return re.escape(token["quoted"] or token["plain"])


def _set(inner: bytes) -> bytes:
    is_negated = inner.startswith(b"^")
    members = b"".join(
        b"%b-%b" % (re.escape(min(low, high)), re.escape(max(low, high)))
        if low
        else re.escape(quoted or plain)
        for quoted, low, high, plain in _RANGE.findall(inner[is_negated:])
    )
    if not members:
        return b"." if is_negated else b"(?!)"
    return b"[%b%b]" % (b"^" if is_negated else b"", members)
