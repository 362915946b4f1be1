"""Parses the arguments of commands as Redis does: numbers, times and options."""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Sequence
from decimal import Decimal
from typing import NamedTuple

from .resp import CommandError

SYNTAX = "ERR syntax error"
INT64 = range(-(2**63), 2**63)
MAX_QUOTED_BYTES = 128
MS_PER_UNIT = {b"EX": 1000, b"PX": 1, b"EXAT": 1000, b"PXAT": 1}

_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_FLOAT = re.compile(rb"[-+]?([0-9]{1,2048}+\.?+[0-9]{0,99}|\.[0-9]{1,99})([eE][-+]?[0-9]{1,3})?")


def quoted(word: bytes) -> str:
    """Return the start of a client's word, for an error message."""
    return word[:MAX_QUOTED_BYTES].decode(errors="replace")


def wrong_count(command: str) -> CommandError:
    return CommandError(f"ERR wrong number of arguments for '{command}' command")


def integer(word: bytes, what: str = "value") -> int:
    """Parse a 64-bit integer without a plus sign, spaces or leading zeros."""
    if not _INTEGER.fullmatch(word) or int(word) not in INT64:
        raise CommandError(f"ERR {what} is not an integer or out of range")
    return int(word)


def decimal(word: bytes) -> Decimal:
    """Parse a finite decimal number."""
    if not _FLOAT.fullmatch(word):
        raise CommandError("ERR value is not a valid float")
    return Decimal(word.decode())


def seconds_left(unit: bytes, word: bytes, command: str, least: int = 1) -> float:
    """Convert a time argument to seconds from now, which are negative if the time has passed.

    Args:
        unit: A key of MS_PER_UNIT. With those that end in AT, the argument is a Unix time.
        word: The argument.
        command: The command's name, for the error.
        least: The lowest valid argument, in milliseconds.
    """
    now_ms = int(1000 * time.time())
    given_ms = integer(word) * MS_PER_UNIT[unit]
    end_ms = given_ms if unit.endswith(b"AT") else now_ms + given_ms
    if given_ms < least or end_ms not in INT64:
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    return (end_ms - now_ms) / 1000


class Options(NamedTuple):
    """The options of SET or GETEX.

    Attributes:
        flags: Those that do not concern the expiry, such as NX, in capitals.
        expiry: The one that does, such as EX or KEEPTTL; empty if there is none.
        time: Its argument, if it takes one.
    """

    flags: Collection[bytes]
    expiry: bytes
    time: bytes

    def ttl(self, command: str) -> float | None:
        """Return the seconds until the expiry, or None if no time was given."""
        return seconds_left(self.expiry, self.time, command) if self.expiry in MS_PER_UNIT else None


def options(words: Sequence[bytes], known_flags: Collection[bytes], untimed: bytes) -> Options:
    """Parse options. ``untimed`` is the command's expiry option that takes no argument."""
    flags = set()
    expiry = b""
    argument = b""
    rest = iter(words)
    for word in map(bytes.upper, rest):
        if word in known_flags:
            flags.add(word)
        elif expiry and word != expiry:
            raise CommandError(SYNTAX)
        elif word == untimed:
            expiry = word
        elif word in MS_PER_UNIT and (following := next(rest, None)) is not None:
            expiry = word
            argument = following
        else:
            raise CommandError(SYNTAX)
    return Options(flags, expiry, argument)
