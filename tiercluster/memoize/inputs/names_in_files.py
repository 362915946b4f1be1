"""Finds the files that are named inside a run's other files, and that native code may have read.

For example, a function reads ``config.yaml``, and passes a path from there to Polars. Or it gives
GDAL a ``.vrt`` file, which lists the images to read. Those paths are in none of the call's strings.
"""

from __future__ import annotations

import json
import re
from codecs import BOM_UTF8
from collections.abc import Collection, Hashable, Iterable, Iterator
from contextlib import suppress
from itertools import filterfalse
from typing import Final

from tiercluster.common.file_stamps import stamp_of
from tiercluster.common.patterns import lazy_pattern
from tiercluster.common.recent import Recent
from tiercluster.memoize.code.file_names import (
    MAX_NAME_CHARS,
    file_names_in,
    is_fragment,
    may_name_file,
)
from tiercluster.platforms.paths import is_remote, os_path

from .file_hashes import has_reliable_stamp
from .files import MAX_FILES, status_of
from .folders import NO_SUFFIX, file_type_of
from .name_filter import NameFilter
from .name_index import NameIndex
from .spelled_paths import find_paths_in

CHUNK_BYTES: Final = 2**16
MAX_SETTINGS_BYTES: Final = 2**16  # A larger file holds data, whatever its suffix.
MAX_REMEMBERED: Final = 64  # files whose possible names are kept for later runs

SETTINGS_SUFFIXES: Final = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf")
# Text formats that may refer to other files. No program locks such a file, so we may open it.
REFERRING_SUFFIXES: Final = (
    *SETTINGS_SUFFIXES,
    *(".vrt", ".xml", ".xsl", ".xslt", ".xsd", ".dtd", ".kml", ".sql"),
    *(".m3u", ".m3u8", ".ffconcat", ".mhd", ".nhdr", ".xdmf"),
)
TABLE_SUFFIXES: Final = (".csv", ".tsv", ".txt", ".jsonl", ".json")

# A *field* is a line, a cell, a quoted string or the text of an XML element.
_FIELD_ENDS_TO_NEWLINES = bytes.maketrans(b'"\r\t,;<>|', b"\n" * 8)
_DOT_OR_SLASH_BY_LETTER = re.compile(rb"[./](?:\d?[A-Za-z]|(?<=[A-Za-z].))")  # unlike in 1.5 or 1/2
# A word that begins with ``/*`` or ``**`` is a comment or Markdown, not a glob.
_WORD = lazy_pattern(r"(?<![\w./*-])(?!/\*|\*\*)[\w./*-]+")
# Where a model hub keeps a download, or its notes on one.
_DOWNLOAD_FOLDER = lazy_pattern(r"/((models|datasets)--[^/]+|\.cache/huggingface)/")

_remembered_names = Recent[Hashable, set[str]](MAX_REMEMBERED)


def find_paths_named_in(
    path: str, directory: str, *, is_settings: bool, is_read_natively: bool
) -> list[str]:
    """Return the globs, and the existing files and folders, that a text file names.

    Args:
        path: The file. If it is binary or cannot be read, it names nothing.
        directory: Its directory. A name may start from there, or from the working directory.
        is_settings: Whether it holds the user's settings. Then even a plain word such as "data" is
            tried, since code may join that with other settings into a path.
        is_read_natively: Whether only native code has read it.
    """
    # A downloaded model lists its own files, such as README.md, and knows nothing of the project's.
    working_directory = ""
    directories = dict.fromkeys([working_directory, directory])  # an ordered set
    if _DOWNLOAD_FOLDER().search(path):
        directories = {directory: None}

    # A short file that a person may have written is searched for the names that exist.
    found = set[str]()
    if is_settings or (path.endswith(REFERRING_SUFFIXES) and not path.endswith(TABLE_SUFFIXES)):
        data = _read_if_short(path)
        found = find_paths_in(data, directories)
        if is_settings:
            words = _WORD().findall(data.replace(b"\0", b"").decode(errors="replace"))
            return sorted(found.union(_globs_in_each_directory(words, directories)))
        found = {name for name in found if file_type_of(name) != NO_SUFFIX}

    # That would be too slow for data, of which only the parts that look like paths are tried.
    is_native_table = is_read_natively and path.endswith(TABLE_SUFFIXES)
    for names_in_chunk in _read_possible_names(path, NameFilter(directories)):
        existing = [file.name for file in NameIndex(names_in_chunk).find_existing(directories)]
        found.update(existing, _globs_in_each_directory(names_in_chunk, directories))
        if len(found) > MAX_FILES:
            break
        # Searching a whole CSV file would take many times longer than native code took to read it.
        # So stop at the first chunk whose rows name no file.
        if is_native_table and not existing:
            break
    return sorted(found)


def _read_if_short(path: str) -> bytes:
    """Return the contents of a file, or nothing if it is unreadable or too long for settings."""
    with suppress(OSError), open(path, "rb") as file:
        data = file.read(MAX_SETTINGS_BYTES + 1)
        if len(data) <= MAX_SETTINGS_BYTES:
            return data
    return b""


def _globs_in_each_directory(names: Iterable[str], directories: Collection[str]) -> list[str]:
    """Return the globs among the names, each joined to each directory."""
    globs = filter(_is_glob, names)
    return [os_path.join(directory, glob) for glob in globs for directory in directories]


def _is_glob(name: str) -> bool:
    is_pattern = "*" in name and _WORD().fullmatch(name)
    return bool(is_pattern) and may_name_file(name) and not is_remote(name)


def _read_possible_names(path: str, name_filter: NameFilter) -> Iterator[set[str]]:
    """Read a text file in chunks, and yield the strings in each chunk that may be file names.

    The names are cached. If the file has been searched before, they are yielded as a single set.

    Args:
        path: The text file.
        name_filter: Rules out the strings that cannot name an existing file.
    """
    status = status_of(path)
    if status is None:
        return

    # What the filter lets through depends on which files exist, so that is part of the cache key.
    cache_key = (stamp_of(status), name_filter.listings)
    cached_names = _remembered_names.get(cache_key)
    if cached_names is not None:
        yield cached_names
        return

    # In a format such as XML or YAML, unlike in a table, a word without a suffix may be a folder.
    may_name_folders = path.endswith(REFERRING_SUFFIXES) and not path.endswith(TABLE_SUFFIXES)

    is_cacheable = has_reliable_stamp(path, status)  # An edit would change the cache key.
    all_names = set[str]()
    for chunk in _read_in_chunks(path):
        names = _names_in_text(chunk, name_filter, may_name_folders=may_name_folders)
        yield names
        if len(all_names) > MAX_FILES:
            is_cacheable = False
        if is_cacheable:
            all_names |= names

    if is_cacheable:
        _remembered_names.put(cache_key, all_names)


def _names_in_text(chunk: bytes, name_filter: NameFilter, *, may_name_folders: bool) -> set[str]:
    """Return the fields and the words that look like paths, in a part of a text file.

    A sentence that mentions ``/var/log`` is no reason to depend on that folder. So a mere word must
    have a suffix, unless the file's format ``may_name_folders``.
    """
    if not name_filter.accepts(chunk):
        return set()
    fields_like_paths = filter(_DOT_OR_SLASH_BY_LETTER.search, _fields_of(chunk))
    fields = set(map(_decode, filter(name_filter.accepts, fields_like_paths)))

    tokens = {token for token in " ".join(fields).split() if "." in token or "/" in token}
    words = set(_WORD().findall(" ".join(tokens)))
    if not may_name_folders:
        words = {word for word in words if file_type_of(word) != NO_SUFFIX}
    return set(filterfalse(is_fragment, file_names_in(fields | words)))


def _fields_of(chunk: bytes) -> set[bytes]:
    """Return the fields of a text. Where a character may or may not end one, return both kinds."""
    one_per_line = chunk.translate(_FIELD_ENDS_TO_NEWLINES)
    fields = set(one_per_line.split(b"\n"))
    if b"'" in chunk:  # This is a quotation mark, or an apostrophe as in ``o'neil.csv``.
        fields.update(one_per_line.replace(b"'", b"\n").split(b"\n"))

    # A name in double quotes may have a comma.
    for text in chunk.split(b'"'):
        if len(text) <= MAX_NAME_CHARS and b"\n" not in text:
            fields.add(text)
    return fields


def _decode(field: bytes) -> str:
    """Return the text of a field, with the escapes of JSON resolved."""
    text = field.removeprefix(BOM_UTF8).strip().decode(errors="replace")
    if "\\" in text:
        with suppress(ValueError):
            return str(json.loads(f'"{text}"'))
    return text


def read_text(path: str) -> Iterator[str]:
    """Yield a text file in overlapping pieces, with its undecodable bytes replaced."""
    return (chunk.decode(errors="replace") for chunk in _read_in_chunks(path))


def _read_in_chunks(path: str) -> Iterator[bytes]:
    """Yield a text file in overlapping pieces, so that each name is whole in one of them."""
    with suppress(OSError), open(path, "rb") as file:
        overlap = b""
        while chunk := file.read(CHUNK_BYTES):
            if b"\0" in chunk:  # It is not a text file.
                return
            yield overlap + chunk
            overlap = chunk[-MAX_NAME_CHARS:]
