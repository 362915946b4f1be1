"""Glob patterns for keys, with the rules of Redis."""

from __future__ import annotations

import re

from tiercluster.common.patterns import lazy_pattern
from tiercluster.errors import InvalidKey
from tiercluster.values.keys import Key, decode_text, encode_key

_TOKEN = lazy_pattern(
    r"(?P<star>\*+)"
    r"|(?P<any_char>\?)"
    r"|\[(?P<negation>\^?)(?P<set>(?:\\.|[^\]\\])+)\]"
    r"|\\(?P<escaped>.)"
    r"|(?P<char>.)",
    re.DOTALL,
)


class Pattern:
    """A glob pattern for keys, with the rules of Redis.

    ``*`` matches any text, ``?`` one character, ``[a-c]`` one of these characters, and ``[^a-c]``
    any other. A backslash escapes the next character.

    Attributes:
        prefix: The literal start of every match.
        rest: The pattern for what follows the prefix.
    """

    def __init__(self, pattern: Key) -> None:
        """Parse a pattern. ``user:*:cart`` has the prefix ``user:`` and the rest ``*:cart``.

        Raises:
            InvalidKey: The pattern is not a valid key, or has an unclosed ``[``.
        """
        text = decode_text(encode_key(pattern))
        tokens = list(_TOKEN().finditer(text))
        # A `[` is parsed as an ordinary character only if it neither begins a set nor is escaped.
        if any(token["char"] == "[" for token in tokens):
            raise InvalidKey(f"unclosed [ in the pattern {text!r}; escape it as \\[")

        prefix_chars = []
        for token in tokens:
            char = _literal_char(token)
            if char is None:
                break
            prefix_chars.append(char)
        self.prefix = "".join(prefix_chars)

        # Several stars in a row mean the same as one.
        remaining_tokens = tokens[len(prefix_chars) :]
        self.rest = "".join("*" if token["star"] else token[0] for token in remaining_tokens)
        self._expression = compile_glob(text)

    def matches(self, key: str) -> bool:
        return self._expression.fullmatch(key) is not None


def escape_glob(text: str) -> str:
    """Return the glob that matches only this text."""
    return re.sub(r"[*?\[\]\\^]", r"\\\g<0>", text)


def compile_glob(glob: str, separators: str = "") -> re.Pattern[str]:
    """Translate a glob into a regular expression. Any text is accepted as a glob.

    Args:
        glob: The pattern, such as ``user:*``.
        separators: Characters that a star must not match, like ``/`` in the globs of a shell.
    """
    segments = [""]  # the regular expressions for the text between the stars
    for token in _TOKEN().finditer(glob):
        if token["star"]:
            segments.append("")
        else:
            segments[-1] += _translate_token(token)

    star_regex = f"[^{re.escape(separators)}]*" if separators else ".*"
    return re.compile(_join_segments(segments, star_regex), re.DOTALL)


def _literal_char(token: re.Match[str]) -> str | None:
    """Return the character that a token of a glob stands for, or None if it is a wildcard."""
    return token["escaped"] or token["char"]


def _translate_token(token: re.Match[str]) -> str:
    """Translate a literal character, a ``?``, or a set like ``[^a-c]`` from a glob into a regex."""
    char = _literal_char(token)
    if char is not None:
        return re.escape(char)
    if token["any_char"]:
        return "."

    negation = token["negation"]
    return f"[{negation}{_translate_set_items(token['set'])}]"


def _translate_set_items(items: str) -> str:
    """Translate the inside of a glob's brackets into regex ranges: ``xa-c`` gives ``x-xa-c``."""
    ranges = []
    # Each item is a character or a range. A character may follow a backslash, which [-1] drops.
    for first, last in re.findall(r"(\\.|.)(?:-(\\.|.))?", items, re.DOTALL):
        first_char = first[-1]
        last_char = last[-1] if last else first_char
        ranges.append(_translate_range(first_char, last_char))
    return "".join(ranges)


def _translate_range(first: str, last: str) -> str:
    """Return a range for a regex character class. Like Redis, accept its ends in any order."""
    low, high = sorted((first, last))
    return f"{re.escape(low)}-{re.escape(high)}"


def _join_segments(segments: list[str], star_regex: str) -> str:
    """Join the regular expressions for the text between a glob's stars into one.

    For the glob ``a*b*c``, the segments are a, b and c, and the result is ``a(?>.*?b).*c``.
    """
    if len(segments) == 1:
        return segments[0]

    # Every star but the last matches lazily, in an atomic group that never backtracks. This still
    # finds every match, and avoids a polynomial blow-up on long keys.
    first, *middle, last = segments
    atomic_groups = "".join(f"(?>{star_regex}?{segment})" for segment in middle)
    return first + atomic_groups + star_regex + last
