"""What must still be true to load a pickled result: its libraries' versions, and its files.

A result may only name its data, as a lazy table does. If the call has written such a file, a hit
would not write it again. So the result is good only while the file is as the call has left it.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache, lru_cache
from importlib import import_module
from itertools import chain, islice
from stat import S_ISDIR, S_ISREG
from typing import Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.origins import MAX_MODULES, globals_in, is_users_package

from .pickling import Dump

MAX_NAMES: Final = 10_000  # of the texts that look like paths, so many are tried
MAX_ENTRIES: Final = 10_000  # that are looked at below the directories which a result names
MAX_PATH_CHARS: Final = 1024
MAX_SEARCHED_BYTES: Final = 64 * 1024  # at each end of a native object's state, such as a plan
CLOCK_LAG_S: Final = 0.02  # the times of files come from a coarser clock

_PYTHON = "Python"
_SUFFIX = lazy_pattern(r"\.(?<=\w\.)[A-Za-z]\w{0,9}$")  # a search skips ahead to a leading dot
_PATH_IN_BYTES = lazy_pattern(r"[\w ./*+=@,~()-]{3,}")


def notes_of(dump: Dump, began_at: float) -> bytes:
    """``began_at``: the Unix time at which the call began."""
    libraries = [_PYTHON, *filter(_is_library, sorted(dump.packages))]
    versions = {name: _version(name) for name in libraries}
    written = _written(_named(dump.texts), began_at - CLOCK_LAG_S)
    return json.dumps([versions, {path: _stamp(path) for path in written}]).encode()


def objection(notes: bytes) -> str:
    """What has changed since `notes_of`; empty if nothing has. This imports the libraries."""
    versions, stamps = json.loads(notes)
    for name, then in versions.items():
        if (now := _version(name)) != then:
            return f"it was pickled with {name} {then}, and this is {now}"
    for path, then in stamps.items():
        if _stamp(path) != then:
            return f"it refers to {path}, which has changed since the function wrote it"
    return ""


# --- versions -------------------------------------------------------------------------------------


def _is_library(package: str) -> bool:
    """The user's own code counts in the key. Native classes may name a module that is none."""
    is_loaded = package in sys.modules and package not in sys.stdlib_module_names
    return is_loaded and not is_users_package(package)


def _version(package: str) -> str:
    """Both what the loaded code says and what is installed, if they differ."""
    if package == _PYTHON:
        return f"{sys.version_info.major}.{sys.version_info.minor}"
    own = globals_in(import_module(package)).get("__version__")
    said = [own] if isinstance(own, str) else []
    installed = _installed(package) or ([] if said else _of_distributions(package))
    return "/".join(dict.fromkeys([*said, *installed])) or "of an unknown version"


@lru_cache(MAX_MODULES)
def _installed(distribution: str) -> list[str]:
    metadata = import_module("importlib.metadata")  # it is slow to import
    with suppress(metadata.PackageNotFoundError):
        return [str(metadata.version(distribution))]
    return []


def _of_distributions(package: str) -> list[str]:
    return [one for name in sorted(_distributions().get(package, ())) for one in _installed(name)]


@cache
def _distributions() -> Mapping[str, list[str]]:
    """By package. The last resort, because it reads a file of each installed distribution."""
    return dict(import_module("importlib.metadata").packages_distributions())


# --- files ----------------------------------------------------------------------------------------


def _named(texts: Iterable[str | bytes]) -> list[str]:
    """The texts that may be paths. Of a pattern, the directory before its first wildcard."""
    likely = (
        text
        for held in texts
        for text in ((held,) if isinstance(held, str) else _texts_in(held))
        if len(text) <= MAX_PATH_CHARS and ("/" in text or ("." in text and _SUFFIX().search(text)))
    )
    paths = (text.removeprefix("file://") for text in islice(likely, MAX_NAMES))
    return [*{os.path.dirname(one.partition("*")[0]) if "*" in one else one for one in paths}]


def _texts_in(state: bytes) -> Iterable[str]:
    ends = {state[:MAX_SEARCHED_BYTES], state[-MAX_SEARCHED_BYTES:]}
    runs = _PATH_IN_BYTES().findall(b"\0".join(ends).decode(errors="replace"))
    return chain(runs, (run[1:] for run in runs))  # the byte with its length may be a letter


def _written(paths: Iterable[str], since: float) -> Iterator[str]:
    """Those of the paths, and of the files below them, that have changed since that Unix time."""
    named = list(filter(_is_specific, paths))
    below = islice(chain.from_iterable(map(_entries_below, named)), MAX_ENTRIES)
    for path in chain(named, below):
        with suppress(OSError):
            status = os.stat(path)
            if status.st_ctime >= since and (S_ISREG(status.st_mode) or S_ISDIR(status.st_mode)):
                yield path


def _is_specific(path: str) -> bool:
    """Whether it exists, and is not a directory such as ``/`` that has the whole project in it."""
    if not os.path.exists(path):
        return False
    return not os.path.join(os.getcwd(), "").startswith(os.path.join(os.path.abspath(path), ""))


def _entries_below(path: str) -> Iterator[str]:
    for folder, folders, names in os.walk(path):
        yield from (os.path.join(folder, name) for name in (*names, *folders))


def _stamp(path: str) -> str:
    try:
        status = os.stat(path)
    except OSError:
        return "absent"
    return "directory" if S_ISDIR(status.st_mode) else f"{status.st_size} {status.st_mtime_ns}"
