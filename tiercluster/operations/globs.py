"""Glob patterns for keys, with the rules of Redis."""

from __future__ import annotations

import re
from itertools import takewhile

from tiercluster.errors import InvalidKey
from tiercluster.values.keys import Key, decode_text, encode_key

_TOKEN = re.compile(
    r"(?P<star>\*+)|(?P<one>\?)|\[(?P<not>\^?)(?P<set>(?:\\.|[^\]\\])+)\]|\\(?P<plain>.)|(?P<char>.)",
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
        """InvalidKey if the pattern is not a valid key, or has an unclosed ``[``."""
        text = decode_text(encode_key(pattern))
        tokens = list(_TOKEN.finditer(text))
        if any(token["char"] == "[" for token in tokens):
            raise InvalidKey(f"unclosed [ in the pattern {text!r}; escape it as \\[")
        self.prefix = "".join(takewhile(bool, map(_literal, tokens)))
        others = tokens[len(self.prefix) :]
        self.rest = "".join("*" if token["star"] else token[0] for token in others)
        self._expression = compile_glob(text)

    def matches(self, key: str) -> bool:
        return self._expression.fullmatch(key) is not None


def escape_glob(text: str) -> str:
    """Return the glob that matches only this text."""
    return re.sub(r"[*?\[\]\\^]", r"\\\g<0>", text)


def compile_glob(glob: str, separators: str = "") -> re.Pattern[str]:
    """Translate any text as a glob, in which no star matches one of the ``separators``."""
    segments = [""]
    for token in _TOKEN.finditer(glob):
        if token["star"]:
            segments.append("")
        else:
            segments[-1] += re.escape(_literal(token)) or _one_of(token)
    star = f"[^{re.escape(separators)}]*" if separators else ".*"
    return re.compile(_joined(segments, star), re.DOTALL)


def _literal(token: re.Match[str]) -> str:
    return token["plain"] or token["char"] or ""


def _one_of(token: re.Match[str]) -> str:
    if token["one"]:
        return "."
    ranges = re.findall(r"(\\.|.)(?:-(\\.|.))?", token["set"], re.DOTALL)
    spans = [_range(first[-1], last[-1:]) for first, last in ranges]
    return f"[{token['not']}{''.join(spans)}]"


def _range(first: str, last: str) -> str:
    """Return a range for a regex character class. Like Redis, accept its ends in any order."""
    return "-".join(re.escape(end) for end in sorted((first, last or first)))


def _joined(segments: list[str], star: str) -> str:
    """Join the segments between a glob's stars into one regular expression.

    Every star but the last matches lazily and never backtracks. This still finds every match, and
    avoids a polynomial blow-up on long keys.
    """
    first, *others = segments
    if not others:
        return first
    return first + "".join(f"(?>{star}?{segment})" for segment in others[:-1]) + star + others[-1]
