"""Finds the version of an installed library, without importing the library.

An installer leaves a directory such as ``scikit_learn-1.5.0.dist-info`` beside a package, so one
listing gives all versions. Importing `importlib.metadata` would take longer than many hits.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.platforms.paths import os_path

from .digests import digest_of
from .origins import MAX_MODULES, globals_in, is_user_package

PYTHON: Final = "Python"  # used as a library's name to mean the interpreter
MAX_LISTINGS: Final = 32  # of the directories in `sys.path`, which are parsed only once

_REQUIREMENT = lazy_pattern(r"(?m)^Requires-Dist: *(?P<name>[\w.-]+)(?P<conditions>.*)")
# Extras are mostly not in use, and colleagues on different systems should share their results.
_OPTIONAL_REQUIREMENT = lazy_pattern(r"\b(extra|sys_platform|os_name|platform_(system|machine))\b")
# Lines of an installer's RECORD: a module, and a shared library that is not a module. The libraries
# in a folder such as "scipy.libs" serve only that package's own modules.
_MODULE_FILE = lazy_pattern(r"(?m)^(\w+)(?:[/.][^,]*)?\.(?:py|so|pyd),")
_SHARED_LIBRARY = lazy_pattern(
    r"(?m)^(?!\w+\.libs/)[^,\n]*(?:/lib[^,./]*\.so|\.dll|\.dylib)[.\d]*,"
)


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
        release = self.loaded.partition("+")[0]  # "2.5.0" for "2.5.0+cpu"
        is_same_release = self.installed == release or self.installed.startswith(
            (f"{release}.", f"{release}+")
        )
        if not release or is_same_release:
            return self.installed
        return f"{self.loaded}/{self.installed}"


def is_library(package: str) -> bool:
    """Return whether a top-level package is neither a part of Python nor the user's own."""
    is_candidate = package.isidentifier() and package not in sys.stdlib_module_names
    return is_candidate and not is_user_package(package)


def is_installed_module(name: str) -> bool:
    """Return whether a top-level module could be imported, without importing it."""
    if not name.isidentifier():  # looking for "a.b" would import "a"
        return False
    if name in sys.modules:
        return sys.modules[name] is not None
    return find_spec(name) is not None


def library_version(package: str, distributions: str = "") -> Version:
    """Return the version of a library. For an imported one, the disk is read only once.

    Args:
        package: A top-level package, such as "sklearn", or `PYTHON` for the interpreter.
        distributions: The names under which pip had installed it when it was last looked up, such
            as "scikit_learn". If they are still installed, that saves a search.
    """
    if package == PYTHON:
        return Version(f"{sys.version_info.major}.{sys.version_info.minor}")
    if not package.isidentifier():  # looking for "a.b" would import "a"
        return Version()

    module = sys.modules.get(package)
    module_globals = globals_in(module)
    if module_globals:  # the package is imported
        version = _read_installed_version(package, distributions, cache_token=module)
        loaded = module_globals.get("__version__")
        return version._replace(loaded=str(loaded)) if isinstance(loaded, str) else version

    # A package that is not imported yet may still be upgraded. So its version is read again
    # whenever its directory has changed.
    try:
        change_times = tuple(os_path.getctime(location) for location in locations_of(package))
        return _read_installed_version(package, distributions, cache_token=change_times)
    except OSError:
        return Version()


@lru_cache(MAX_MODULES)
def distribution_version(name: str) -> str:
    """Return the version that pip shows for a name; empty if nothing is installed under it."""
    metadata_path = _installed_distributions().get(_normalize_name(name))
    return "" if metadata_path is None else _version_in_metadata(metadata_path)


def required_versions(distributions: Iterable[str]) -> dict[str, str]:
    """Return the version of each installed distribution that these require, directly or not."""
    installed = _installed_distributions()
    versions: dict[str, str] = {}

    unread = [name for name in distributions if name in installed]
    while unread:
        for name in _read_metadata(installed[unread.pop()]).requirements:
            if name in installed and name not in versions:
                versions[name] = _read_metadata(installed[name]).version
                unread.append(name)
    return versions


def may_have_run(distribution: str) -> bool:
    """Return whether this process may have used an installed distribution."""
    if distribution in sys.modules:
        return True
    packages = _packages_to_import(_installed_distributions().get(distribution, ""))
    return packages is None or any(package in sys.modules for package in packages)


@lru_cache(MAX_MODULES)
def _packages_to_import(metadata_path: str) -> frozenset[str] | None:
    """Return a distribution's top-level packages; None if it can be used without importing one.

    That is so if it has a shared library, which native code may load, or if it has only data.
    """
    record = os.fsdecode(read_or_empty(metadata_path, "RECORD"))
    if _SHARED_LIBRARY().search(record):
        return None
    return frozenset(_MODULE_FILE().findall(record)) or None


def _installed_distributions() -> dict[str, str]:
    """Return the path of each distribution's metadata, from the first directory that has it."""
    metadata_paths: dict[str, str] = {}
    for directory in reversed(sys.path):
        metadata_paths.update(_metadata_paths_in(directory))
    return metadata_paths


def may_use(package: str, distribution: str) -> bool:
    """Return whether a library lists a distribution among its requirements, even as an extra."""
    return distribution.lower().encode() in _all_requirements_of(package)


@lru_cache(MAX_MODULES)
def _all_requirements_of(package: str) -> frozenset[bytes]:
    locations = locations_of(package)
    if not locations:
        return frozenset()

    metadata_paths = _metadata_paths_in(os_path.dirname(locations[0]))
    names: set[bytes] = set()
    for distribution in library_version(package).distributions.split():
        metadata = read_or_empty(metadata_paths.get(distribution, ""), "METADATA")
        names.update(re.findall(rb"\nrequires-dist: *([\w.-]+)", metadata.lower()))
    return frozenset(names)


def locations_of(package: str) -> tuple[str, ...]:
    """Return the directories of a top-level package, or a module's file, without importing it."""
    module_globals = globals_in(sys.modules.get(package))
    if module_globals:
        locations = module_globals.get("__path__") or [module_globals.get("__file__")]
        return tuple(location for location in locations if location)
    if package in sys.modules:  # an entry that is not a module, or that blocks the import
        return ()

    # Find out from where Python would import the package.
    spec = find_spec(package)
    if spec is None:
        return ()
    if spec.submodule_search_locations:
        return tuple(spec.submodule_search_locations)
    return (spec.origin,) if spec.origin else ()


@lru_cache(MAX_MODULES)
def _read_installed_version(package: str, distributions: str, cache_token: object) -> Version:
    """Read a package's version from the metadata that pip has installed next to it.

    Args:
        package: A top-level package, such as "sklearn".
        distributions: Its names for pip at the last lookup, such as "scikit_learn", separated by
            spaces. If they are still installed, that saves a search.
        cache_token: Not used here. This function is cached, and a new token forces a new read.
    """
    locations = locations_of(package)
    if not locations:
        return Version()

    site_packages = os_path.dirname(locations[0])
    metadata_paths = _metadata_paths_in(site_packages)
    names = distributions.split()
    are_all_installed = all(name in metadata_paths for name in names)
    if not names or not are_all_installed:
        names = _find_distributions(package, metadata_paths)

    version = "+".join(_version_in_metadata(metadata_paths[name]) for name in names)
    if not version:  # the package was copied here without an installer
        version = _version_in_source(locations[0])
    return Version(installed=version, distributions=" ".join(names))


def _find_distributions(package: str, metadata_paths: Mapping[str, str]) -> list[str]:
    """Return the installed distributions that provide a package, such as scikit_learn for sklearn.

    Most distributions are named after their package, so that name is tried first.
    """
    own_name = _normalize_name(package)
    same_named = [own_name] if own_name in metadata_paths else []
    if _distributions_with_files_in(package, same_named, metadata_paths):
        return same_named

    # If no distribution lists the package among its files, the name is the only evidence left.
    providers = _distributions_with_files_in(package, metadata_paths.keys(), metadata_paths)
    return providers or same_named


def _distributions_with_files_in(
    package: str, candidates: Iterable[str], metadata_paths: Mapping[str, str]
) -> list[str]:
    """Return the candidates that have installed files in a package. ``google`` has several."""
    # A line that is the package's name, or a path that begins with that name.
    line_for_package = re.compile(rb"\n%b[/.\r\n]" % os.fsencode(package))

    matching = []
    for name in candidates:
        directory = metadata_paths[name]
        listing = read_or_empty(directory, "top_level.txt") or read_or_empty(directory, "RECORD")
        if line_for_package.search(b"\n" + listing + b"\n"):
            matching.append(name)
    return matching


def _metadata_paths_in(directory: str) -> Mapping[str, str]:
    """Return the paths of a directory's ``.dist-info`` and ``.egg-info``, by distribution."""
    try:
        entries = tuple(os.listdir(directory or os.curdir))
    except OSError:
        return {}
    return _metadata_paths_among(entries, directory)


@lru_cache(MAX_LISTINGS)
def _metadata_paths_among(entries: tuple[str, ...], directory: str) -> Mapping[str, str]:
    return {
        _distribution_named_in(entry): os_path.join(directory, entry)
        for entry in sorted(entries)
        if entry.endswith((".dist-info", ".egg-info"))
    }


def _distribution_named_in(file_name: str) -> str:
    """Return "scikit_learn" for "scikit_learn-1.5.0.dist-info"."""
    name_and_version = file_name.rpartition(".")[0]
    return _normalize_name(name_and_version.partition("-")[0])


def _normalize_name(name: str) -> str:
    return name.lower().replace("-", "_").replace(".", "_")


class _Metadata(NamedTuple):
    """A distribution's version, and the distributions that it requires on every system."""

    version: str
    requirements: tuple[str, ...]


@lru_cache(MAX_MODULES)  # An upgrade changes the path, which contains the version.
def _read_metadata(path: str) -> _Metadata:
    requirements = [
        _normalize_name(requirement["name"])
        for requirement in _REQUIREMENT().finditer(os.fsdecode(_read_metadata_file(path)))
        if not _OPTIONAL_REQUIREMENT().search(requirement["conditions"])
    ]
    return _Metadata(_version_in_metadata(path), tuple(requirements))


def _read_metadata_file(path: str) -> bytes:
    return (
        read_or_empty(path, "METADATA")
        or read_or_empty(path, "PKG-INFO")
        or read_or_empty(path)  # an old ``.egg-info`` is a single file
    )


def _version_in_metadata(path: str) -> str:
    """Return the version in a ``.dist-info`` or ``.egg-info``, or else the one in its name."""
    match = re.search(rb"(?m)^Version: *(\S+)", _read_metadata_file(path))
    if match:
        return os.fsdecode(match[1])
    return Path(path).stem.partition("-")[2]


def _version_in_source(location: str) -> str:
    """Return the ``__version__`` in a package's main file, or else a hash of that file."""
    source = read_or_empty(location, "__init__.py") or read_or_empty(location)
    match = re.search(rb"""(?m)^__version__ *= *["']([\w.+-]+)""", source)
    return match[1].decode() if match else f"build {digest_of(source).hex()[:8]}"


def read_or_empty(*segments: str) -> bytes:
    """Return the bytes of the file at the joined path; empty if it cannot be read."""
    with suppress(OSError), open(os_path.join(*segments), "rb", buffering=0) as file:
        return file.read()
    return b""
