"""Keeps warnings short enough to be read."""

from __future__ import annotations

import re
from typing import Final

MAX_WARNING_CHARS: Final = 300  # three lines
MAX_TITLE_CHARS: Final = 50  # of a function's name in a warning
MAX_PATH_CHARS: Final = 30  # of a path in a text that is too long

_GAP = "..."


def abridged(text: str, most: int = MAX_WARNING_CHARS) -> str:
    """Cut the middle out of a long text: its start says what is wrong, and its end what to do."""
    if len(text) > most:
        text = re.sub(r"\S+", _without_long_path, text)
    if len(text) <= most:
        return text
    start = most // 2
    head = text[: start + 1]
    tail = text[start + len(_GAP) - most - 1 :]
    return _whole_words(head) + _GAP + _whole_words(tail[::-1])[::-1]


def _whole_words(text: str) -> str:
    """Drop at least the last character: back to a space, or else to a break within a long name."""
    whole = re.match(r"(?s).*\s(?=\S+$)|.*(?=\s$)|.*[\W_](?=.)", text)
    return whole[0] if whole else text[:-1]


def _without_long_path(word: re.Match[str]) -> str:
    is_long_path = len(word[0]) > MAX_PATH_CHARS and re.match(r"['\"]?(/|\w:\\)", word[0])
    end = re.search(r"[/\\].*", word[0][len(_GAP) - MAX_PATH_CHARS :])
    return _GAP + end[0] if is_long_path and end else word[0]
