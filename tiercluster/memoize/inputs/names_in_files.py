"""Finds the files that are named inside a run's other files, and that native code may have read.

For example, a function reads ``config.yaml``, and passes a path from there to Polars. Or it gives
GDAL a ``.vrt`` file, which lists the images to read. Those paths are in none of the call's strings.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from tiercluster.memoize.code.file_names import MAX_NAME_CHARS, file_names_in
from tiercluster.platforms.paths import is_remote, os_path

from .files import MAX_FILES
from .folders import names_that_may_exist

MAX_FRUITLESS_FILES: Final = 32  # that name no file, after which an ordinary search ends
CHUNK_CHARS: Final = 2**16  # An ordinary search leaves a file after so much text without a name.

SETTINGS_SUFFIXES: Final = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg")
# Text formats that may refer to other files. No program locks such a file, so we may open it.
REFERRING_SUFFIXES: Final = (
    *SETTINGS_SUFFIXES,
    *(".vrt", ".xml", ".xsl", ".xslt", ".xsd", ".dtd", ".kml", ".sql"),
    *(".m3u", ".m3u8", ".ffconcat", ".mhd", ".nhdr", ".xdmf"),
)

# A word that begins with ``/*`` or ``**`` is a comment or Markdown, not a glob.
_WORD = re.compile(r"(?<![\w./*-])(?!/\*|\*\*)[\w./*-]+")
_LETTER = re.compile(r"[^\W\d]")


def find_paths_named_in(
    path: str, directory: str, *, with_bare_folders: bool, is_exhaustive: bool
) -> list[str]:
    """Return the globs, and the existing files and folders, that the words of a text file name.

    Args:
        path: The file. If it cannot be read as text, it names nothing.
        directory: Its directory. A name may start from there, or from the working directory.
        with_bare_folders: Also return each plain word, such as "data", that names a folder. Code
            may join that with other settings into a path.
        is_exhaustive: Whether to search the whole file. Otherwise the search ends at the first
            chunk of text that names nothing, since the rest probably names nothing either.
    """
    found = set[str]()
    for chunk in _read_in_chunks(path):
        names = _possible_names_in(chunk, with_bare_folders=with_bare_folders)
        existing = [*_find_existing(names, ""), *_find_existing(names, directory)]
        found.update(existing)

        for glob in (name for name in names if "*" in name):
            found.add(glob)
            found.add(os_path.join(directory, glob))

        if len(found) > MAX_FILES:
            break
        if not existing and not is_exhaustive:
            break
    return sorted(found)


def _possible_names_in(text: str, *, with_bare_folders: bool) -> list[str]:
    """Return the words of a text that look like the names of local files, or of folders."""
    distinct_words = set(_WORD.findall(text))
    words = set(filter(_LETTER.search, distinct_words))  # without mere numbers
    names = [name for name in file_names_in(words) if not is_remote(name)]

    if with_bare_folders:
        plain_words = [word for word in words if word.replace("-", "_").isidentifier()]
        names += filter(os_path.isdir, plain_words)
    return names


def _find_existing(names: list[str], directory: str) -> Iterator[str]:
    paths = (os_path.join(directory, name) for name in names_that_may_exist(directory, names))
    return filter(os_path.exists, paths)


def _read_in_chunks(path: str) -> Iterator[str]:
    """Yield the text of a file in overlapping pieces, so that each name is whole in one of them."""
    with suppress(OSError, ValueError), open(path, encoding="utf-8") as file:
        overlap = ""
        while chunk := file.read(CHUNK_CHARS):
            yield overlap + chunk
            overlap = chunk[-MAX_NAME_CHARS:]
