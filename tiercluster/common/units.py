"""Sizes and durations as people write and read them."""

from __future__ import annotations

import math
import re
from datetime import timedelta
from decimal import Decimal

Duration = float | timedelta | str  # a number is seconds; a string is for `parse_seconds`

UNITS: dict[str, int] = {
    "B": 1,
    "KB": 10**3,
    "MB": 10**6,
    "GB": 10**9,
    "TB": 10**12,
    "KiB": 2**10,
    "MiB": 2**20,
    "GiB": 2**30,
    "TiB": 2**40,
}
MAX_TIER_TB = 10**6  # sizes travel as numbers of 64 bits, to the cold process and in a status
_BY_LOWER = {name.lower(): size for name, size in UNITS.items()}
# "2G" is binary, as in joblib, Docker and SLURM. "2Gi" is how Kubernetes writes the same size.
_BY_LOWER |= {letter + end: _BY_LOWER[f"{letter}ib"] for letter in "kmgt" for end in ("", "i")}
SECONDS = {"ms": 0.001, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
_TIME = re.compile(rf"([0-9.]+)\s*({'|'.join(SECONDS)})(?![a-z])")
_SIZE = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([A-Za-z]*)", re.ASCII)


def parse_size(text: str) -> int:
    """Convert ``64MiB`` or ``2G`` to bytes; a bare number is bytes. ValueError lists the units."""
    match = _SIZE.fullmatch(text.strip())
    unit = _BY_LOWER.get((match[2] or "B").lower()) if match else None
    if match is None or unit is None:
        raise ValueError(
            f"{text!r} is not a size: expected a number and K, M, G, KB, MB, GB, KiB, MiB or GiB"
        )
    return int(Decimal(match[1]) * unit)


def check_tier_size(size: int) -> int:
    """Return the size in bytes unchanged, or raise ValueError if no tier can have that size."""
    if size < UNITS["MiB"]:
        raise ValueError("a tier's size must be at least 1MiB")
    if size > MAX_TIER_TB * UNITS["TB"]:
        raise ValueError(f"a tier's size must be at most {MAX_TIER_TB}TB")
    return size


def size_argument(name: str, size: float | str) -> int:
    """Convert a size argument, a number or a string such as ``"1GiB"``, to bytes.

    Raises:
        TypeError: The size has another type. The message begins with ``name``.
        ValueError: The size is malformed, or out of range for a tier.
    """
    if not isinstance(size, int | float | str) or size in (math.inf, -math.inf):
        raise TypeError(
            f"{name} must be a number of bytes or a string such as '1GiB', not {size!r}"
        )
    try:
        return check_tier_size(parse_size(size) if isinstance(size, str) else int(size))
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def parse_seconds(text: str) -> float:
    """Convert ``1h30m`` to seconds; a bare number is seconds. ValueError lists the valid units."""
    terms = _TIME.findall(text)
    has_other_text = bool(_TIME.sub("", text).strip())
    if has_other_text or not terms:  # It can only be a bare number.
        terms = [(text, "s")]

    try:
        return sum(float(number) * SECONDS[unit] for number, unit in terms)
    except ValueError:
        units = ", ".join(SECONDS)
        raise ValueError(
            f"{text!r} is not a duration: expected a number of seconds, or use {units}"
        ) from None


def duration_argument(name: str, duration: Duration) -> float:
    """Convert a duration argument to seconds. The caller checks the range.

    Raises:
        TypeError: The duration has another type. The message begins with ``name``.
        ValueError: The duration is a malformed string.
    """
    if isinstance(duration, int | float) and not isinstance(duration, bool):
        return duration
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not isinstance(duration, str):
        raise TypeError(
            f"{name} must be a number of seconds, a timedelta or a string such as '1h', "
            f"not {duration!r}"
        )
    try:
        return parse_seconds(duration)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def exact_size(size: int) -> str:
    """Format bytes so that ``parse_size`` returns exactly the same number."""
    for name in ("GiB", "MiB", "KiB"):
        if size and size % UNITS[name] == 0:
            return f"{size // UNITS[name]}{name}"
    return f"{size}B"


def short_size(size: float) -> str:
    """Format a number of bytes with about three digits, such as ``12.5 MiB``."""
    for name in ("B", "KiB", "MiB", "GiB"):
        if size < 1000:
            return f"{size:.0f} {name}" if name == "B" or size >= 100 else f"{size:.1f} {name}"
        size /= 1024
    return f"{size:.1f} TiB"


def short_time(seconds: float) -> str:
    """Format a duration briefly, in seconds, minutes or hours."""
    if seconds < 120:
        return f"{seconds:.1f} s"
    if seconds < 7200:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h"
