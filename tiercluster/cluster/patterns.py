"""Glob patterns for keys, with the rules of Redis.

``*`` matches any text, ``?`` one character, ``[a-c]`` one of these, ``[^a-c]`` one of the others; a
backslash escapes the next character.
"""

from __future__ import annotations

import re

from .errors import InvalidKey
from .keys import Key, decode_text, encode_key

_TOKEN = re.compile(
    r"(?P<star>\*+)|(?P<one>\?)|\[(?P<not>\^?)(?P<set>(?:\\.|[^\]\\])+)\]|\\(?P<plain>.)|(?P<char>.)",
    re.DOTALL,
)


class Pattern:
    """``prefix``: the literal start of every match. ``is_prefix``: the pattern is ``prefix*``."""

    def __init__(self, pattern: Key) -> None:
        """InvalidKey if the pattern is not a valid key, or has an unclosed ``[``."""
        text = decode_text(encode_key(pattern))
        segments, self.prefix, is_literal = [""], "", True
        for token in _TOKEN.finditer(text):
            if token["char"] == "[":
                raise InvalidKey(f"unclosed [ in the pattern {text!r}; escape it as \\[")
            literal = token["plain"] or token["char"] or ""
            is_literal = is_literal and bool(literal)
            self.prefix += literal if is_literal else ""
            if token["star"]:
                segments.append("")
            else:
                segments[-1] += re.escape(literal) or _one_of(token)
        self.is_prefix = text.endswith("*") and segments == [re.escape(self.prefix), ""]
        self.expression = re.compile(_joined(segments), re.DOTALL)

    def matches(self, key: str) -> bool:
        return self.expression.fullmatch(key) is not None


def _one_of(token: re.Match[str]) -> str:
    if token["one"]:
        return "."
    ranges = re.findall(r"(\\.|.)(?:-(\\.|.))?", token["set"], re.DOTALL)
    parts = [_range(first[-1], last[-1:]) for first, last in ranges]
    return f"[{token['not']}{''.join(parts)}]"


def _range(first: str, last: str) -> str:
    """Redis takes the ends of a range in any order."""
    return "-".join(re.escape(end) for end in sorted((first, last or first)))


def _joined(segments: list[str]) -> str:
    """Every star but the last matches lazily and never backtracks. This still finds every match,
    and avoids a polynomial blow-up on long keys."""
    first, *others = segments
    if not others:
        return first
    return first + "".join(f"(?>.*?{segment})" for segment in others[:-1]) + ".*" + others[-1]
