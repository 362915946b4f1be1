"""Finds the files that a run has written and that its result names.

A result may only name its data, as a path or a lazy table does. A hit would not write such a file
again, so the result is good only while the file is as the run has left it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Final

from tiercluster.platforms.paths import os_path, slashed

from .named_files import is_specific

MAX_NAMES: Final = 10_000  # strings of a result that are looked up as paths
MAX_ENTRIES: Final = 10_000  # entries that are examined below the directories that a result names


def _entries_below(directories: Iterable[str]) -> Iterator[str]:
    walk = chain.from_iterable(map(os.walk, directories))
    paths = (os_path.join(top, name) for top, folders, names in walk for name in (*names, *folders))
    return islice(paths, MAX_ENTRIES)


def named_outputs(names: Iterable[str], is_written: Callable[[str], bool]) -> list[str]:
    """Return the paths that a cached function has written, and that its return value mentions.

    Args:
        names: Strings of the result. A directory stands for all that is in it, and a pattern for
            the directory before its first wildcard.
        is_written: Tells whether the run has written a path.
    """
    fixed = dict.fromkeys(map(_fixed_part, islice(names, MAX_NAMES)))
    named = [name for name in fixed if os_path.exists(name) and is_specific(name)]
    inside = _entries_below(filter(os_path.isdir, named))
    return list(filter(is_written, dict.fromkeys(chain(named, inside))))


def _fixed_part(name: str) -> str:
    start, wildcard, _ = slashed(name.removeprefix("file://")).partition("*")
    return os_path.dirname(start) if wildcard else start
