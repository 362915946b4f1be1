"""Validates numeric arguments, with error messages that name the argument."""

from __future__ import annotations

from tiercluster.common.units import Duration, duration_argument

from .limits import MAX_TTL_S
from .serialization import MAX_INT, MIN_INT


def period(name: str, value: Duration) -> float:
    """Validate the duration called ``name``, and return it in seconds.

    Raises:
        TypeError: The value is not a duration.
        ValueError: The value is malformed, negative, or longer than the longest TTL.
    """
    seconds = duration_argument(name, value)
    if not 0 <= seconds <= MAX_TTL_S:
        raise ValueError(f"{name} must be 0 to {MAX_TTL_S:g} s, not {value!r}")
    return float(seconds)


def integer(name: str, value: int, least: int = MIN_INT) -> int:
    """Validate the argument called ``name`` as a 64-bit integer that is at least ``least``."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{name} must be an integer, not {value!r}")
    if not MIN_INT <= value <= MAX_INT:
        raise ValueError(f"{name} must be a 64-bit integer, not {value}")
    if value < least:
        raise ValueError(f"{name} must be an integer from {least} to {MAX_INT}, not {value}")
    return int(value)
