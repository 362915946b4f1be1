"""Parses command arguments, with the same error messages as Redis."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tiercluster.cluster.wire import MAX_TTL_S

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


def seconds(text: bytes, time: Time, wall: float, command: str) -> float:
    """A time argument as seconds from now; zero or less if it has passed."""
    number = integer(text)
    if abs(number) > MAX_TTL_S * (1000 if time.is_ms else 1):
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    given = number / 1000 if time.is_ms else float(number)
    return given - wall if time.is_at else given


class SetOptions(NamedTuple):
    """``ttl``: seconds; None: never expires; KEEP: unchanged. ``is_timed``: a ttl was given."""

    ttl: float | None
    is_timed: bool
    words: frozenset[bytes]


def options(
    given: Sequence[bytes], known: Sequence[bytes], lasting: tuple[bytes, float | None],
    wall: float, command: str,
) -> SetOptions:  # fmt: skip
    """Parse the options of SET and GETEX. ``lasting``: KEEPTTL or PERSIST, and its ttl."""
    ttls: list[float | None] = []
    words: set[bytes] = set()
    rest = iter(given)
    for word in map(bytes.upper, rest):
        if word in TIMES:
            ttls.append(_lifetime(next(rest, None), TIMES[word], wall, command))
        elif word == lasting[0]:
            ttls.append(lasting[1])
        elif word in known:
            words.add(word)
        else:
            raise CommandError(SYNTAX)
    if len(ttls) > 1:
        raise CommandError(SYNTAX)
    return SetOptions(ttls[0] if ttls else None, bool(ttls), frozenset(words))


def _lifetime(text: bytes | None, time: Time, wall: float, command: str) -> float:
    if text is None:
        raise CommandError(SYNTAX)
    if integer(text) <= 0:
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    return max(seconds(text, time, wall, command), 0.0)
