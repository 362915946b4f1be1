"""Finds the existing files and folders whose paths a short text spells out.

The text's syntax and encoding are unknown, so it is neither parsed nor decoded. Wherever a word
begins, we look for the name of an entry of the directory, in each way in which it may be written.
Texts and names are compared without their NUL bytes, which turns ASCII in UTF-16 into plain ASCII.
"""

from __future__ import annotations

import json
import os
import re
import unicodedata
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache, lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote

from tiercluster.platforms.paths import os_path

from .folders import lowercase_names_in

MAX_REMEMBERED: Final = 64  # directories whose spellings are kept
MAX_SEGMENTS: Final = 64  # of one path

# Unicode, and the code pages in which programs on Windows save text.
_ENCODINGS = (
    *("utf-8", "utf-16-le", "utf-16-be"),
    *(f"cp{number}" for number in (874, 932, 936, 949, 950, *range(1250, 1259))),
)
_PLAIN_NAME = re.compile(rb"[\w.-]+")
# A path begins after the scheme of a URL for a local file, or else where no other path goes on.
_PATH_START = re.compile(rb"(?:(?<=file://)|(?<=:///)|(?<![\w./*-]))(?=\S)")
_PATH_END = re.compile(rb"(?![\w./*-])")
_SEPARATOR = re.compile(rb"(?:\\?/)+|\\\\|\\(?![uU][\da-fA-F]{4}|x[\da-fA-F]{2})")
_ROOT = re.compile(rb"(?P<root>~|[A-Za-z]:|(?!//)(?=\\?/))(?:%b)" % _SEPARATOR.pattern)


class _Spellings(NamedTuple):
    """The entries of a directory that are not plain names, by each spelling in lower case."""

    names: dict[bytes, set[str]]
    lengths: set[int]


def find_paths_in(text: bytes, directories: Iterable[str]) -> set[str]:
    """Return the existing paths in a text that are absolute, or start from one of the directories.

    An empty string stands for the working directory. A mere number is not taken for a path.
    """
    text = text.replace(b"\0", b"")
    lowercase_text = text.lower()
    listing_of = cache(lowercase_names_in)
    spellings_in = cache(_read_spellings)

    def entries_at(start: int, directory: str) -> Iterator[tuple[str, int]]:
        """Yield the entries of a directory that the text may name here, and where each one ends."""
        if plain := _PLAIN_NAME.match(text, start):
            name = plain[0].decode()
            listing = listing_of(directory)
            if listing is None or name.lower() in listing or name in (os.curdir, os.pardir):
                yield name, plain.end()
            if text.startswith((b"/", b'"', b"\n", b"\r"), plain.end()):
                return  # No longer name is possible, so a large directory need not be listed.

        spellings = spellings_in(directory)
        for length in spellings.lengths:
            for name in spellings.names.get(lowercase_text[start : start + length], ()):
                yield name, start + length

    def paths_at(start: int, directory: str, segments_left: int = MAX_SEGMENTS) -> Iterator[str]:
        """Yield the paths below a directory that the text spells from here on."""
        for name, end in entries_at(start, directory):
            path = os_path.join(directory, name)
            separator = _SEPARATOR.match(text, end)
            if separator and segments_left and os_path.isdir(path):
                deeper_paths = list(paths_at(separator.end(), path, segments_left - 1))
                yield from deeper_paths
                if deeper_paths:
                    continue
                end = separator.end()

            has_letter = any(map(str.isalpha, name)) or segments_left < MAX_SEGMENTS
            if has_letter and name.strip(".") and _PATH_END.match(text, end):
                yield path

    paths = set[str]()
    for start in _PATH_START.finditer(text):
        for directory in directories:
            paths.update(paths_at(start.end(), directory))

        # A slash may also follow a placeholder for a directory, as in ``${base}/sales.csv``.
        if root := _ROOT.match(text, start.end()):
            for directory in os_path.expanduser(f"{root['root'].decode()}/"), *directories:
                paths.update(paths_at(root.end(), directory))
    return {os_path.normpath(path) for path in paths if os_path.exists(path)}


def _read_spellings(directory: str) -> _Spellings:
    names: list[str] = []
    with suppress(OSError):
        names = os.listdir(directory or os.curdir)
    return _index_spellings(frozenset(names))


@lru_cache(MAX_REMEMBERED)
def _index_spellings(names: frozenset[str]) -> _Spellings:
    names_by_spelling: dict[bytes, set[str]] = {}
    for name in names:
        if not _PLAIN_NAME.fullmatch(os.fsencode(name)):
            for spelling in _spellings_of(name):
                names_by_spelling.setdefault(spelling.replace(b"\0", b"").lower(), set()).add(name)
    return _Spellings(names_by_spelling, lengths=set(map(len, names_by_spelling)))


def _spellings_of(name: str) -> Iterator[bytes]:
    """Yield the bytes that may stand for a name in a text file."""
    yield os.fsencode(name)
    yield quote(os.fsencode(name)).encode()

    composed = unicodedata.normalize("NFC", name)  # macOS may list a letter and its accent apart
    yield json.dumps(composed)[1:-1].encode()
    yield composed.encode("ascii", "backslashreplace")  # as YAML writes it

    encodings = ("ascii",) if composed.isascii() else _ENCODINGS
    # YAML and SQL double an apostrophe, and INI files a percent sign.
    for text in {composed, composed.replace("'", "''"), composed.replace("%", "%%")}:
        for encoding in encodings:
            with suppress(UnicodeError):
                yield text.encode(encoding)
