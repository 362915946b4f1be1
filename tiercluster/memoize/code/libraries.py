"""Finds the version of an installed library, without importing the library.

An installer leaves a directory such as ``scikit_learn-1.5.0.dist-info`` beside a package, so one
listing gives all versions. Importing `importlib.metadata` would take longer than many hits.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

from tiercluster.platforms.paths import os_path

from .bytecode import digest_of
from .origins import MAX_MODULES, globals_in, is_user_package

PYTHON: Final = "Python"  # used as a library's name to mean the interpreter


class Version(NamedTuple):
    """The version of a top-level package.

    Attributes:
        installed: The version on the disk; empty if the package is not there.
        distributions: The names under which it was installed, separated by spaces.
        loaded: Its ``__version__``, if it is imported and has one.
    """

    installed: str = ""
    distributions: str = ""
    loaded: str = ""

    def __str__(self) -> str:
        """Show both versions if they differ, as after an upgrade under a running notebook."""
        release = self.loaded.partition("+")[0]  # as in "2.5.0+cpu"
        if (
            not release
            or self.installed == release
            or self.installed.startswith((f"{release}.", f"{release}+"))
        ):
            return self.installed
        return f"{self.loaded}/{self.installed}"


def is_library(package: str) -> bool:
    """Return whether a top-level package is neither a part of Python nor the user's own."""
    is_candidate = package.isidentifier() and package not in sys.stdlib_module_names
    return is_candidate and not is_user_package(package)


def library_version(package: str, distributions: str = "") -> Version:
    """Return the version of a library. For an imported one, the disk is read only once.

    Args:
        package: A top-level package, or `PYTHON`.
        distributions: The distribution names from an earlier `Version`. If these are still
            installed, no others are searched for the package.
    """
    if package == PYTHON:
        return Version(f"{sys.version_info.major}.{sys.version_info.minor}")
    if not package.isidentifier():  # looking for "a.b" would import "a"
        return Version()
    if known := globals_in(module := sys.modules.get(package)):
        version = _on_disk(package, distributions, module)
        loaded = known.get("__version__")
        return version._replace(loaded=str(loaded)) if isinstance(loaded, str) else version
    with suppress(OSError):
        times = tuple(map(os_path.getctime, locations_of(package)))
        return _on_disk(package, distributions, times)
    return Version()


@lru_cache(MAX_MODULES)
def distribution_version(name: str) -> str:
    """Return the version that pip shows for a name; empty if nothing is installed under it."""
    found = (_records_in(directory).get(_normalized(name)) for directory in sys.path)
    return next(map(_version_in, filter(None, found)), "")


def locations_of(package: str) -> tuple[str, ...]:
    """Return the directories of a top-level package, or a module's file, without importing it."""
    if known := globals_in(sys.modules.get(package)):
        return tuple(filter(None, known.get("__path__") or [known.get("__file__")]))
    if package in sys.modules or (spec := find_spec(package)) is None:
        return ()
    return tuple(spec.submodule_search_locations or filter(None, [spec.origin]))


@lru_cache(MAX_MODULES)
def _on_disk(package: str, distributions: str, stamp: object) -> Version:
    """Read a package's version, which is remembered until the ``stamp`` differs."""
    if not (locations := locations_of(package)):
        return Version()
    records = _records_in(os_path.dirname(locations[0]))
    names = distributions.split()
    if not names or not all(name in records for name in names):
        likely = records.keys() & {_normalized(package)}
        names = _owners(package, likely, records) or _owners(package, records, records) or [*likely]
    versions = "+".join(_version_in(records[name]) for name in names)
    return Version(versions or _version_of_source(locations[0]), " ".join(names))


def _records_in(directory: str) -> dict[str, str]:
    """Return the paths of a directory's ``.dist-info`` and ``.egg-info``, by distribution."""
    with suppress(OSError):
        return {
            _normalized(name.rpartition(".")[0].partition("-")[0]): os_path.join(directory, name)
            for name in sorted(os.listdir(directory or os.curdir))
            if name.endswith((".dist-info", ".egg-info"))
        }
    return {}


def _normalized(name: str) -> str:
    return name.lower().replace("-", "_").replace(".", "_")


def _owners(package: str, names: Iterable[str], records: dict[str, str]) -> list[str]:
    """Return the distributions that have files in a package; ``google`` has several."""
    line = re.compile(rb"\n%b[/.\r\n]" % os.fsencode(package))
    return [name for name in names if line.search(b"\n%b\n" % _names_in(records[name]))]


def _names_in(record: str) -> bytes:
    return read_or_empty(record, "top_level.txt") or read_or_empty(record, "RECORD")


def _version_in(record: str) -> str:
    metadata = read_or_empty(record, "METADATA") or read_or_empty(record, "PKG-INFO")
    found = re.search(rb"(?m)^Version: *(\S+)", metadata or read_or_empty(record))
    return os.fsdecode(found[1]) if found else Path(record).stem.partition("-")[2]


def _version_of_source(location: str) -> str:
    """Return the version in a package that no installer knows, or else a hash of its main file."""
    source = read_or_empty(location, "__init__.py") or read_or_empty(location)
    found = re.search(rb"""(?m)^__version__ *= *["']([\w.+-]+)""", source)
    return found[1].decode() if found else f"build {digest_of(source).hex()[:8]}"


def read_or_empty(*segments: str) -> bytes:
    """Return the bytes of the file at the joined path; none if it cannot be read."""
    with suppress(OSError), open(os_path.join(*segments), "rb", buffering=0) as file:
        return file.read()
    return b""
