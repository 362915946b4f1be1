"""Finds paths in a result that would be wrong for another user or checkout of the project."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

from tiercluster.platforms.paths import os_path, spellings_of
from tiercluster.values.classes import class_named
from tiercluster.values.pieces import Piece, views_for_sampling

from .traces import MAX_CACHED_TRACES
from .value_strings import strings_in

SAMPLE_COUNT: Final = 64  # sections of a large result that are searched for a path
SAMPLE_BYTES: Final = 16 * 1024
_NUMBER_KINDS: Final = "biufcmM"  # of NumPy's dtypes


@lru_cache(MAX_CACHED_TRACES)
def private_prefixes_of(project: str, home_prefixes: tuple[str, ...]) -> frozenset[str]:
    """Return the prefixes of paths that would be different for another user or checkout.

    Besides the home directory, that is the project with its neighbours: for a project in
    ``/mnt/alice/shop``, the prefix is ``/mnt/alice/``. A top-level directory such as ``/mnt`` is
    assumed to be shared, unless the project lies directly in it.
    """
    directories = set(home_prefixes)
    if project and project not in home_prefixes:
        for path in (project, os_path.realpath(project)):
            directories.add(_directory_of_owner(path))

    directories.discard("/")
    return frozenset(prefix for directory in directories for prefix in spellings_of(directory))


def _directory_of_owner(project: str) -> str:
    """Return ``/mnt/alice/`` for ``/mnt/alice/shop``, and ``/mnt/`` for ``/mnt/shop``."""
    drive, *segments = project.rstrip("/").split("/")  # The drive is empty except on Windows.
    depth = 2 if len(segments) > 2 else 1
    return "/".join([drive, *segments[:depth], ""])


def contains_path(prefixes: frozenset[str], value: Any, buffers: Sequence[Piece]) -> bool:
    """Return whether a result contains a path that begins with one of the prefixes.

    Args:
        prefixes: Directories, each with a final slash.
        value: The result, whose strings are searched.
        buffers: Its serialized form, of which only samples are searched.
    """
    value_type: type = type(value)
    is_numeric = value_type is class_named("numpy:ndarray") and value.dtype.kind in _NUMBER_KINDS
    if not prefixes or is_numeric:
        return False

    for text in strings_in(value):
        for prefix in prefixes:
            # The text may also be the directory itself, without the final slash.
            if prefix in text or text == prefix[:-1]:
                return True

    # To cover objects that `strings_in` cannot open, like tables, search about `SAMPLE_COUNT`
    # evenly spaced sections of the buffers, or all of small ones.
    pattern = _encoded_pattern(prefixes)
    spacing = max(sum(map(len, buffers)) // SAMPLE_COUNT, SAMPLE_BYTES)
    for buffer in views_for_sampling(buffers, spacing):
        if not _holds_numbers(buffer):
            for start in range(0, len(buffer), spacing):
                if pattern.search(buffer[start : start + SAMPLE_BYTES]):
                    return True
    return False


@lru_cache(MAX_CACHED_TRACES)
def _encoded_pattern(prefixes: frozenset[str]) -> re.Pattern[bytes]:
    """Return a pattern for the prefixes, both as file names and as strings in a NumPy array."""
    as_file_names = [os.fsencode(prefix) for prefix in prefixes]
    as_numpy_strings = [prefix.encode("utf-32-le", "replace") for prefix in prefixes]
    return re.compile(b"|".join(map(re.escape, [*as_file_names, *as_numpy_strings])))


def _holds_numbers(buffer: memoryview) -> bool:
    """Return whether a buffer is part of a numeric array, which is slow to search."""
    if type(buffer.obj) is not class_named("numpy:ndarray"):
        return False
    array: Any = buffer.obj
    if type(array.base) is type(array):
        array = array.base
    return array.dtype.kind in _NUMBER_KINDS and bool(array.itemsize > 1)
