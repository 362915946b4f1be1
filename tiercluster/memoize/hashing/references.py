"""The files and environment variables that the state of a library's object refers to.

A lazy table or a dataset holds only the names of its data, and a configuration may hold
``${oc.env:RATE}``. Neither is read before the object is used.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import Any, Final

from tiercluster.memoize.code.origins import is_installed

MAX_NAME_CHARS: Final = 4096  # a longer string refers to nothing

_SUFFIX = re.compile(r"\w\.\w+/?$")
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
        if type(one) is str and ("." in one or "/" in one or "$" in one)
        if len(one) <= MAX_NAME_CHARS
    ]


def path_in(text: str) -> DataPath | None:
    """A directory needs a suffix, as in ``a.zarr``. Any other is mostly the place of the output."""
    path = text.removeprefix("file://")
    if is_installed(path) or path.startswith("/usr/share/"):  # like libraries, these count by name
        return None
    if os.path.isfile(path) or (_SUFFIX.search(path) and os.path.isdir(path)):
        return DataPath(path)
    return None


def variables_in(text: str) -> list[tuple[str, str | None]]:
    """The words in its placeholders, each with the environment variable of that name."""
    names = re.findall(r"\w+", " ".join(map("".join, _PLACEHOLDER.findall(text))))
    return [(name, os.environ.get(name)) for name in names]
