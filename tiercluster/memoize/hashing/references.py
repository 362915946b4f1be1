"""The files and environment variables that the state of a library's object refers to.

A lazy table or a dataset holds only the names of its data, and a configuration may hold
``${oc.env:RATE}``. Neither is read before the object is used.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import Any, Final

from tiercluster.memoize.code.file_names import file_names_in
from tiercluster.memoize.code.origins import is_in_library
from tiercluster.platforms.paths import os_path

MAX_TEXT_CHARS: Final = 4096  # a longer string refers to nothing

_PLACEHOLDER = re.compile(r"\$\{([^}]*)|\$(\w+)")


class DataPath(str):
    """A path at which a library's object keeps its data.

    If it is a directory, all files below it are part of the key, even if the object is a global.
    """

    __slots__ = ()


def texts_in(items: Iterable[Any]) -> list[str]:
    """Return the strings that may name a file or an environment variable.

    The test must be quick, since a vocabulary has many strings.
    """
    return [
        item
        for item in items
        if type(item) is str and ("." in item or "/" in item or os.sep in item or "$" in item)
        if len(item) <= MAX_TEXT_CHARS
    ]


def path_in(text: str) -> DataPath | None:
    """Return the existing file or data directory that a string names, if any.

    A directory needs a suffix, as in ``a.zarr``, since any other is usually a place for output.
    The files of installed libraries are left out, like the libraries' code.
    """
    for path in file_names_in([text]):
        suffix = os_path.splitext(path.rstrip("/"))[1]
        is_data = os_path.isfile(path) or (suffix and os_path.isdir(path))
        if is_data and not is_in_library(path):
            return DataPath(path)
    return None


def variables_in(text: str) -> list[tuple[str, str | None]]:
    """Return each word in a text's ``$`` placeholders, with its value in the environment."""
    names = re.findall(r"\w+", " ".join(map("".join, _PLACEHOLDER.findall(text))))
    return [(name, os.environ.get(name)) for name in names]
