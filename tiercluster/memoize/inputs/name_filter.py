"""Rules out, at the speed of `bytes.split`, the text that cannot name an existing file.

The first segment of a path is an entry of the directory where the path starts. So text can name a
file only if it contains the last word of such an entry, with a dot in it or a slash beside it. We
call those words *clues*. The folder ``my data`` has the clue ``data/``, for example.
"""

from __future__ import annotations

import re
import string
from collections.abc import Iterable
from functools import cached_property, lru_cache
from typing import Final

from tiercluster.platforms.paths import IS_WINDOWS, os_path

from .folders import lowercase_names_in

MAX_REMEMBERED: Final = 128  # directories whose clues are kept

# On Windows, a lone slash follows the letter of a drive, which may be one that we have not listed.
_CLUES_OF_ANY_DIRECTORY = frozenset((b"./", b"../", *([b"/"] if IS_WINDOWS else [])))
_JSON_ESCAPE = re.compile(rb"\\u[\da-fA-F]{4}")
_WORD_CHARACTERS = string.ascii_letters + string.digits + "._-/"
# This makes letters lowercase and backslashes slashes, and puts a space for any other character.
_TO_WORDS = bytes(
    ord(character.lower() if character in _WORD_CHARACTERS else " ")
    for character in "".join(map(chr, range(256))).replace("\\", "/")
)


class NameFilter:
    """Recognizes the text that may name a file in some directories, or by an absolute path."""

    def __init__(self, directories: Iterable[str]) -> None:
        self._directories = directories

    @cached_property
    def listings(self) -> tuple[frozenset[str] | None, ...]:
        """The names in each directory. Two filters accept the same text if these are equal."""
        directories = (*self._directories, "/", os_path.expanduser("~"))
        return tuple(map(lowercase_names_in, directories))

    def accepts(self, text: bytes) -> bool:
        """Return False if no part of a text can name an existing file, or be a glob for one."""
        if self._clues is None or b"*." in text or b"*/" in text:
            return True
        return not self._clues.isdisjoint(_words_in(text))

    def select(self, texts: set[str]) -> set[str]:
        """Return the strings that this filter `accepts`."""
        if not self.accepts(_encode(" ".join(texts))):
            return set()
        return {text for text in texts if self.accepts(_encode(text))}

    @cached_property
    def _clues(self) -> frozenset[bytes] | None:
        """The clues of all the directories, or None if one of them cannot be listed in full."""
        listings = [names for names in self.listings if names is not None]
        if len(listings) < len(self.listings):
            return None
        return _CLUES_OF_ANY_DIRECTORY.union(*map(_clues_of, listings))


@lru_cache(MAX_REMEMBERED)
def _clues_of(names: frozenset[str]) -> frozenset[bytes]:
    clues = set[bytes]()
    for name in names:
        # The slash makes sure that there is a last word, even in a name like ``scans (2)``.
        word = _words_in(_encode(f"{name}/"))[-2].strip(b"/")
        clues.update((word + b"/", b"/" + word + b"/", b"/" + word))
        if b"." in word:
            clues.add(word)
    return frozenset(clues)


def _words_in(text: bytes) -> list[bytes]:
    """Split a text into words, each with the slashes that touch it."""
    without_escapes = _JSON_ESCAPE.sub(b" ", text)
    return without_escapes.translate(_TO_WORDS).replace(b"/", b"/ /").split()


def _encode(text: str) -> bytes:
    return text.encode(errors="replace")
