"""Parses the arguments of Redis commands as Redis does: numbers, times and options."""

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
    """Return the start of a command's name or argument as text, for an error message."""
    return word[:MAX_QUOTED_BYTES].decode(errors="replace")


def wrong_count(command: str) -> CommandError:
    """Build the error for a command that was given too many or too few arguments."""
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


def seconds_left(unit: bytes, argument: bytes, command: str, min_ms: int = 1) -> float:
    """Convert a time argument to seconds from now, which are negative if the time has passed.

    Args:
        unit: EX or PX for a duration in seconds or milliseconds; EXAT or PXAT for a Unix time.
        argument: The number that the client has sent.
        command: The command's name, for the error message.
        min_ms: The lowest valid argument, in milliseconds.
    """
    now_ms = int(1000 * time.time())
    argument_ms = integer(argument) * MS_PER_UNIT[unit]
    is_unix_time = unit in (b"EXAT", b"PXAT")
    expires_at_ms = argument_ms if is_unix_time else now_ms + argument_ms

    if argument_ms < min_ms or expires_at_ms not in INT64:
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    return (expires_at_ms - now_ms) / 1000


class Options(NamedTuple):
    """The options of SET or GETEX, in capitals.

    Attributes:
        flags: The options that do not concern the expiry, such as NX.
        expiry: The option that sets the expiry, such as EX or KEEPTTL, if there is one.
        expiry_argument: The time that follows that option, if it takes one.
    """

    flags: Collection[bytes]
    expiry: bytes | None
    expiry_argument: bytes | None

    def ttl(self, command: str) -> float | None:
        """Return the seconds until the expiry, or None if no time was given."""
        if self.expiry is None or self.expiry_argument is None:
            return None
        return seconds_left(self.expiry, self.expiry_argument, command)


def parse_options(
    arguments: Sequence[bytes], known_flags: Collection[bytes], untimed_expiry: bytes
) -> Options:
    """Parse the options of SET or GETEX, or raise CommandError if their syntax is invalid.

    Args:
        arguments: The arguments that follow the command's key or value.
        known_flags: The command's options that do not concern the expiry.
        untimed_expiry: The command's expiry option that takes no time, such as KEEPTTL.
    """
    flags = set()
    expiry = None
    expiry_argument = None

    remaining = iter(arguments)
    for argument in remaining:
        option = argument.upper()
        if option in known_flags:
            flags.add(option)
            continue

        is_expiry_option = option == untimed_expiry or option in MS_PER_UNIT
        conflicts_with_earlier = expiry is not None and option != expiry
        if not is_expiry_option or conflicts_with_earlier:
            raise CommandError(SYNTAX)

        expiry = option
        if option in MS_PER_UNIT:
            expiry_argument = next(remaining, None)
            if expiry_argument is None:
                raise CommandError(SYNTAX)

    return Options(flags, expiry, expiry_argument)
