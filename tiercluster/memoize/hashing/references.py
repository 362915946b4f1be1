"""Finds the files and environment variables that the strings in a library's object refer to.

A lazy table or a dataset holds only the names of its data, and a configuration may hold
``${oc.env:RATE}``. Neither is read before the object is used.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import Any, Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.file_names import file_names_in
from tiercluster.memoize.code.origins import is_in_library
from tiercluster.platforms.paths import os_path

MAX_TEXT_CHARS: Final = 4096  # a longer string refers to nothing

# Matches ``${anything`` up to the closing brace, or ``$NAME``.
_PLACEHOLDER = lazy_pattern(r"\$\{([^}]*)|\$(\w+)")


class DataPath(str):
    """A path at which a library's object keeps its data.

    If it is a directory, all files below it are part of the key, even if the object is a global.
    """

    __slots__ = ()


def possible_references(items: Iterable[Any]) -> list[str]:
    """Return the strings among the items that may name a file or an environment variable."""
    # Hot path: a tokenizer's vocabulary has many strings, so this test makes no calls of its own.
    return [
        item
        for item in items
        if type(item) is str
        and ("." in item or "/" in item or os.sep in item or "$" in item)
        and len(item) <= MAX_TEXT_CHARS
    ]


def data_path_in(text: str) -> DataPath | None:
    """Return the existing file or data directory that a string names, if any.

    A directory needs a suffix, as in ``a.zarr``, since any other is usually a place for output.
    The files of installed libraries are left out, like the libraries' code.
    """
    for path in file_names_in([text]):
        _, suffix = os_path.splitext(path.rstrip("/"))
        holds_data = os_path.isfile(path) or (suffix and os_path.isdir(path))
        if holds_data and not is_in_library(path):
            return DataPath(path)
    return None


def variables_in(text: str) -> list[tuple[str, str | None]]:
    """Return each word in a text's ``$`` placeholders, with its value in the environment.

    For example, ``"${oc.env:RATE}"`` contains the words "oc", "env" and "RATE".
    """
    names = []
    for in_braces, bare_name in _PLACEHOLDER().findall(text):
        names += re.findall(r"\w+", in_braces or bare_name)
    return [(name, os.environ.get(name)) for name in names]
