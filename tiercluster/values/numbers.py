"""Checks for numeric arguments; the error names the argument."""

from __future__ import annotations

import math
import sys

from .serialization import MAX_INT, MIN_INT

_LARGEST = sys.float_info.max


def number(name: str, value: float, least: float = -math.inf, most: float = math.inf) -> float:
    """Validate the argument called ``name``, and return it as a finite float.

    Raises:
        TypeError: The value is not a number.
        ValueError: The value is NaN or out of range.
    """
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number, not {value!r}")
    if not least <= value <= most:
        raise ValueError(f"{name} must be a number from {least:g} to {most:g}, not {value!r}")
    return float(max(-_LARGEST, min(value, _LARGEST)))  # an int may exceed the largest float


def integer(name: str, value: int, least: int = MIN_INT) -> int:
    """Like `number`, for integers of at most 64 bits."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{name} must be an integer, not {value!r}")
    if not MIN_INT <= value <= MAX_INT:
        raise ValueError(f"{name} must be a 64-bit integer, not {value}")
    if value < least:
        raise ValueError(f"{name} must be an integer from {least} to {MAX_INT}, not {value}")
    return int(value)
