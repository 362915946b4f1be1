"""Finds the existing files among the many strings of a table or a text.

A table may have millions of strings that merely look like paths, such as email addresses and dates.
Those that pass the `NameFilter` are grouped by their first segment, and a group is ruled out as a
whole.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.platforms.paths import is_remote, os_path

from .folders import names_that_may_exist
from .name_filter import NameFilter
from .named_files import join_name, url_to_path
from .value_strings import MAX_SEARCHED, possible_file_names_in

SAMPLES: Final = 32  # names of a long column that show whether Python has opened its files
MAX_REMEMBERED: Final = 8  # large values whose names are kept for later runs


class FoundFile(NamedTuple):
    """An existing file or folder, and the string that names it."""

    text: str
    name: str


class NameIndex:
    """Strings that may be paths or file URLs.

    Attributes:
        sample: Some of the strings, evenly spaced; empty if there are few.
    """

    def __init__(self, texts: Collection[str]) -> None:
        self.sample = sorted(texts)[:: len(texts) // SAMPLES] if len(texts) > 2 * SAMPLES else []
        self._texts_by_start = defaultdict[str, list[str]](list)
        for text in texts:
            name = url_to_path(text)
            if not is_remote(name):
                first_slash = name.find("/", 1)
                start = name if first_slash < 0 else name[: first_slash + 1]
                self._texts_by_start[start].append(text)

    def find_existing(self, directories: Iterable[str]) -> Iterator[FoundFile]:
        """Yield the files and folders that the strings name, starting from each directory."""
        for directory in directories:
            for start in names_that_may_exist(directory, self._texts_by_start):
                if os_path.exists(join_name(directory, start)):
                    yield from find_existing(self._texts_by_start[start], [directory])


def find_existing(texts: Iterable[str], directories: Collection[str]) -> Iterator[FoundFile]:
    """Yield the files and folders that a few strings name, by trying each in each directory."""
    for text in texts:
        name = url_to_path(text)
        paths = [] if is_remote(name) else [join_name(start, name) for start in directories]
        yield from (FoundFile(text, path) for path in paths if os_path.exists(path))


# For the identity of each value: the filter that its strings have passed, and their indexes.
_indexes = Recent[Hashable, tuple[NameFilter, list[NameIndex]]](MAX_REMEMBERED)


def index_names_in(
    value: Any, identity: Hashable | None, directories: Iterable[str]
) -> list[NameIndex]:
    """Return the possible file names in a value, with a separate index for each long column.

    A function is often called many times with the same large table, so the result is cached.

    Args:
        value: A table or another container.
        identity: A cache key that is equal only for values with the same contents. None if there
            is no such key.
        directories: The directories in which the named files may lie.
    """
    name_filter = NameFilter(directories)  # drops the strings that cannot name a file there

    cached_indexes = _cached_indexes(identity, name_filter)
    if cached_indexes is not None:
        return cached_indexes

    names = possible_file_names_in(value, name_filter.select)
    indexes = [NameIndex(group) for group in names.groups]

    is_large = names.item_count > MAX_SEARCHED
    if identity is not None and is_large:
        _indexes.put(identity, (name_filter, indexes))
    return indexes


def _cached_indexes(identity: Hashable | None, name_filter: NameFilter) -> list[NameIndex] | None:
    """Return a value's earlier indexes, unless a file has since appeared or vanished; else None."""
    cached = _indexes.get(identity)
    if not cached:
        return None
    earlier_filter, indexes = cached
    return indexes if earlier_filter.listings == name_filter.listings else None
