"""Finds files that a cached function wrote, and whose paths are in its return value.

A result may only name its data, as a path or a lazy table does. A hit would not write such a file
again, so the result is good only while the file is as the run has left it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from tiercluster.errors import SerializationError
from tiercluster.platforms.paths import os_path, slashed

from .files import MAX_FILES, contains_system_folder, is_specific_path, is_system_path

MAX_ENTRIES: Final = MAX_FILES  # below the directories that a result names


def named_outputs(names: Iterable[str], is_written: Callable[[str], bool]) -> list[str]:
    """Return the paths that a cached function wrote, and that its return value mentions.

    Args:
        names: The strings in the return value. A directory stands for everything in it, and a glob
            for the directory before its first wildcard.
        is_written: Returns whether the function wrote a path.

    Raises:
        SerializationError: The directories have too many entries to examine.
    """
    mentioned = dict.fromkeys(map(_strip_wildcards, names))
    existing = [path for path in mentioned if os_path.exists(path) and is_specific_path(path)]

    directories = [path for path in existing if os_path.isdir(path) and not _is_software(path)]
    nested = list(islice(_walk_directories(directories), MAX_ENTRIES + 1))
    if len(nested) > MAX_ENTRIES:
        raise SerializationError(
            f"it names folders such as {directories[0]}, which have more than {MAX_ENTRIES:,} "
            "files, too many to check"
        )

    candidates = dict.fromkeys([*existing, *nested])
    return [path for path in candidates if is_written(path)]


def _is_software(directory: str) -> bool:
    prefix = os_path.join(os_path.abspath(directory), "")
    return is_system_path(prefix) or contains_system_folder(prefix)


def _strip_wildcards(name: str) -> str:
    """Turn a path or ``file://`` URL into a path, and a glob such as ``out/*.csv`` into ``out``."""
    path = slashed(name.removeprefix("file://"))
    before_wildcard, wildcard, _ = path.partition("*")
    return os_path.dirname(before_wildcard) if wildcard else path


def _walk_directories(directories: Iterable[str]) -> Iterator[str]:
    """Yield the paths of all files and directories below the given ones."""
    for directory in directories:
        for parent, subdirectories, file_names in os.walk(directory):
            for name in (*file_names, *subdirectories):
                yield os_path.join(parent, name)
