"""The patterns of SCAN and KEYS, as regular expressions that take linear time for each star.

Between two stars a pattern has a fixed length. So it is enough to try the first place where such a
part fits, and an atomic group never tries another.
"""

from __future__ import annotations

import re
from functools import lru_cache

MAX_PATTERN_BYTES = 1024
_TOKEN = re.compile(
    rb"(?P<star>\*+)|(?P<any>\?)|\[(?P<set>(?:\\.|[^\]\\]++)*+)\]|\\(?P<quoted>.)|(?P<plain>.)",
    re.DOTALL,
)
_RANGE = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


@lru_cache(100)
def matcher(pattern: bytes) -> re.Pattern[bytes]:
    """For `fullmatch`. The pattern has at most MAX_PATTERN_BYTES."""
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
