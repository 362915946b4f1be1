"""Recognizes the strings that may name files, in code, in arguments and in the state of objects."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.platforms.paths import slashed

MAX_NAME_CHARS: Final = 1024

_SUFFIX = lazy_pattern(r"\.[A-Za-z\d][\w-]{0,11}$")
_SEPARATOR = lazy_pattern(r"/(?<!\s/)(?!\s)")  # "a / b" is prose
_FRAGMENT = lazy_pattern(r"[/.][^/.]*/?")


def may_name_file(text: str) -> bool:
    """Return whether a string has the form of a local path, or of a pattern for such paths.

    It must have a suffix or a directory, as ``sales.csv``, ``.env`` and ``my data/2026`` do. A
    ``file://`` URL is accepted, and other URLs are not. The disk is not looked at.
    """
    has_dot_or_slash = "." in text or "/" in slashed(text)
    if not has_dot_or_slash or len(text) > MAX_NAME_CHARS:
        return False

    path = slashed(text.removeprefix("file://"))
    is_url = "://" in path
    has_only_dots_and_slashes = not path.strip("./")
    if is_url or has_only_dots_and_slashes or "\n" in path or "\0" in path:
        return False

    return bool(_SUFFIX().search(path) or _SEPARATOR().search(path))


def is_fragment(text: str) -> bool:
    """Return whether a string is like "/data" or ".git", which in bulk data is rarely a path.

    A tokenizer's vocabulary and a web server's log have thousands of them.
    """
    return bool(_FRAGMENT().fullmatch(text))


def file_names_in(texts: Iterable[str]) -> list[str]:
    """Return the strings that `may_name_file` accepts, with ``file://`` URLs turned into paths."""
    return [slashed(text.removeprefix("file://")) for text in texts if may_name_file(text)]
