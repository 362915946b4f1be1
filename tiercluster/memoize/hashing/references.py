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
    """A path in the state of a library's object. If it is a directory, all below it counts, even in
    a global: it is that object's data."""

    __slots__ = ()


def texts_in(items: Iterable[Any]) -> list[str]:
    """Those that may refer to something. This is quick, as a vocabulary has many strings."""
    return [
        one
        for one in items
        if type(one) is str and ("." in one or "/" in one or os.sep in one or "$" in one)
        if len(one) <= MAX_TEXT_CHARS
    ]


def path_in(text: str) -> DataPath | None:
    """Return the existing file or data directory that a string names, if any.

    A directory needs a suffix, as in ``a.zarr``, since any other is usually a place for output.
    The files of installed libraries are left out, like the libraries' code.
    """
    for path in file_names_in([text]):
        is_data = os_path.isfile(path) or (
            os_path.splitext(path.rstrip("/"))[1] and os_path.isdir(path)
        )
        if is_data and not is_in_library(path):
            return DataPath(path)
    return None


def variables_in(text: str) -> list[tuple[str, str | None]]:
    """The words in its placeholders, each with the environment variable of that name."""
    names = re.findall(r"\w+", " ".join(map("".join, _PLACEHOLDER.findall(text))))
    return [(name, os.environ.get(name)) for name in names]
