"""Parses the arguments of commands as Redis does: integers, times, options, glob patterns."""

from __future__ import annotations

import re
from collections.abc import Sequence, Set
from functools import lru_cache
from typing import NamedTuple

from tiercluster.store.operations import UnixTime
from tiercluster.values.limits import MAX_TTL_S
from tiercluster.values.serialization import MAX_INT, MIN_INT

from .resp import CommandError
from .values import integer_in

SYNTAX = "ERR syntax error"
NO_INTEGER = "ERR value is not an integer or out of range"


class Time(NamedTuple):
    """The format of a time argument: milliseconds or seconds, absolute or relative."""

    is_ms: bool
    is_at: bool


TIMES = {
    b"EX": Time(is_ms=False, is_at=False),
    b"PX": Time(is_ms=True, is_at=False),
    b"EXAT": Time(is_ms=False, is_at=True),
    b"PXAT": Time(is_ms=True, is_at=True),
}


def integer(text: bytes) -> int:
    number = integer_in(text)
    if number is None:
        raise CommandError(NO_INTEGER)
    return number


def seconds(text: bytes, time: Time, command: str, wall: float) -> float:
    """Convert a time argument to an operation's ``ttl``: seconds from now, or a UnixTime.

    As in Redis, any time is accepted whose Unix time in milliseconds fits into 64 bits. The result
    is capped at MAX_TTL_S.
    """
    ms = integer(text) * (1 if time.is_ms else 1000)
    if not MIN_INT <= ms <= MAX_INT - (0 if time.is_at else int(1000 * wall)):
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    given = float(min(ms / 1000, MAX_TTL_S))
    return UnixTime(given) if time.is_at else given


def lifetime(text: bytes, time: Time, command: str, wall: float) -> float:
    """Convert a time argument like `seconds`, but raise CommandError unless it is positive."""
    ttl = seconds(text, time, command, wall)
    if ttl <= 0:
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    return ttl


class SetOptions(NamedTuple):
    """The parsed options of SET or GETEX.

    Attributes:
        expiry: The option that sets the expiry, such as EX or KEEPTTL; empty if there is none.
        time: The argument of that option, if it takes one.
        words: The other options, such as NX or GET, in upper case.
    """

    expiry: bytes
    time: bytes
    words: Set[bytes]

    def ttl(self, command: str, wall: float) -> float | None:
        """Return the expiry as seconds from now or as a UnixTime; None if no time was given."""
        time = TIMES.get(self.expiry)
        return None if time is None else lifetime(self.time, time, command, wall)


def options(given: Sequence[bytes], known: Sequence[bytes], lasting: bytes) -> SetOptions:
    """Parse the options of SET and GETEX. The same option may be repeated.

    Args:
        given: The arguments to parse.
        known: The allowed flags, such as NX.
        lasting: The allowed expiry option that takes no time: KEEPTTL or PERSIST.
    """
    expiry = time = b""
    words: set[bytes] = set()
    rest = iter(given)
    for word in map(bytes.upper, rest):
        if word in known:
            words.add(word)
        elif expiry and word != expiry:
            raise CommandError(SYNTAX)
        elif word == lasting:
            expiry = word
        elif word in TIMES and (after := next(rest, None)) is not None:
            expiry = word
            time = after
        else:
            raise CommandError(SYNTAX)
    return SetOptions(expiry, time, words)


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
    """Compile a glob pattern of at most MAX_PATTERN_BYTES to a regex for `fullmatch`.

    It takes linear time for each star. Between two stars a pattern has a fixed length, so it is
    enough to try the first place where such a run fits, and an atomic group never tries another.
    """
    runs = [b""]
    for token in _TOKEN.finditer(pattern):
        if token["star"]:
            runs.append(b"")
        else:
            runs[-1] += _one(token)
    first, *rest = runs
    if not rest:
        return re.compile(first, re.DOTALL)
    middle = b"".join(b"(?>.*?%b)" % run for run in rest[:-1] if run)
    return re.compile(first + middle + b".*" + rest[-1], re.DOTALL)


def prefix_of(pattern: bytes) -> bytes:
    """Return the part of a glob pattern before its first special character."""
    return re.split(rb"[*?\[\\]", pattern, maxsplit=1)[0]


def _one(token: re.Match[bytes]) -> bytes:
    """Translate a glob token that matches a single byte into a regular expression."""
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
        for quoted, low, high, plain in _RANGE.findall(inner.removeprefix(b"^"))
    )
    if not members:
        return b"." if is_negated else b"(?!)"
    return b"[%b%b]" % (b"^" if is_negated else b"", members)
