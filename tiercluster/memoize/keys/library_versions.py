"""Records the versions of the libraries that a result depends on, and compares them at a hit.

These are the libraries that the call's code and arguments refer to, and all that those require.
They are in the result's trace rather than in its key, so that ``untracked=["package:NAME"]`` brings
back the results from before an upgrade. See docs/design/inputs.md#libraries-and-secrets.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import is_library, required_versions
from tiercluster.memoize.inputs.input_checks import InputChecker
from tiercluster.memoize.inputs.traces import (
    MAX_LIBRARIES,
    Input,
    Kind,
    Libraries,
    Root,
    version_input,
)

from .call import Call

MAX_REMEMBERED: Final = 64  # the most sets of libraries that are remembered for one function
REQUIREMENT_HASH_BYTES: Final = 4


class LibraryVersions:
    """Records and compares the libraries of one function."""

    def __init__(self, input_checker: InputChecker) -> None:
        self._input_checker = input_checker
        self._recorded = Recent[tuple[frozenset[str], int], Libraries](MAX_REMEMBERED)
        # Each set is compared only once, since an upgrade does not affect a running program.
        self._changes = Recent[Libraries, list[Input]](MAX_REMEMBERED)

    def record(self, call: Call) -> Libraries:
        """Return the current versions of a call's libraries, to be stored with its result."""
        modules = call.library_modules

        # A library's ``__version__`` is known only once it is imported. So look the versions up
        # again whenever the number of loaded modules has changed.
        cache_key = (modules, len(sys.modules))
        libraries = self._recorded.get(cache_key)
        if libraries is None:
            libraries = _describe_libraries(read_versions(modules))
            self._recorded.put(cache_key, libraries)
        return libraries

    def find_changed(self, recorded: Libraries) -> list[Input]:
        """Return the libraries whose versions differ from those that a result was stored with."""
        changed = self._changes.get(recorded)
        if changed is None:
            changed = self._compare(recorded)
            self._changes.put(recorded, changed)
        return changed

    def find_changed_for(self, recorded: Libraries, call: Call) -> list[Input]:
        """Like `find_changed`, but ignore the libraries that the reader's own call does not use.

        The list is not signed. A writer could otherwise learn the version of any library on the
        reader's machine, from whether the reader has a hit.
        """
        if not self.find_changed(recorded):
            return []

        packages = _packages_of(call.library_modules)
        used = [library for library in recorded.used if os.fsdecode(library.name) in packages]
        return self.find_changed(Libraries(tuple(used), recorded.requirement_hashes))

    def _compare(self, recorded: Libraries) -> list[Input]:
        """Return the libraries whose versions have changed since a result was stored.

        This covers the libraries that the function uses directly, and all that those require in
        turn. The ones that the user has listed in ``untracked=`` are left out.
        """
        changed = self._input_checker.find_changed(recorded.used)
        if recorded.requirement_hashes is None:
            return changed

        for name in _find_changed_requirements(recorded.used, recorded.requirement_hashes):
            requirement = Input(Kind.LIBRARY, Root.NONE, os.fsencode(name))
            if not self._input_checker.is_untracked(requirement):
                changed.append(requirement)
        return changed


def _find_changed_requirements(used: Sequence[Input], requirement_hashes: bytes) -> Iterator[str]:
    """Yield the indirect requirements, such as numpy for pandas, whose versions have changed.

    Args:
        used: The libraries that the function uses directly.
        requirement_hashes: A short hash of each name and version, as stored with the result.
    """
    directly_used = _distributions_of(used)
    recorded_hashes = _split_hashes(requirement_hashes)
    for name, installed_version in sorted(required_versions(directly_used).items()):
        is_indirect = name not in directly_used
        if is_indirect and _hash_requirement(name, installed_version) not in recorded_hashes:
            yield name


def read_versions(modules: Iterable[str]) -> list[Input]:
    """Return the installed versions of the third-party libraries that these modules belong to."""
    libraries = [package for package in sorted(_packages_of(modules)) if is_library(package)]
    inputs = [version_input(Kind.LIBRARY, library) for library in libraries]
    return [library for library in inputs if library.version]


def _packages_of(modules: Iterable[str]) -> set[str]:
    return {module.partition(".")[0] for module in modules} - {"tiercluster"}


def _describe_libraries(used: Sequence[Input]) -> Libraries:
    if not used:
        return Libraries()
    if len(used) > MAX_LIBRARIES:
        raise SerializationError(f"it uses more than {MAX_LIBRARIES} libraries, too many to check")

    versions = required_versions(_distributions_of(used))
    hashes = [_hash_requirement(name, version) for name, version in sorted(versions.items())]
    return Libraries(tuple(used), b"".join(hashes))


def _distributions_of(libraries: Iterable[Input]) -> set[str]:
    return {name for library in libraries for name in os.fsdecode(library.pattern).split()}


def _hash_requirement(name: str, version: str) -> bytes:
    return digest_of([name, version])[:REQUIREMENT_HASH_BYTES]


def _split_hashes(joined: bytes) -> set[bytes]:
    starts = range(0, len(joined), REQUIREMENT_HASH_BYTES)
    return {joined[start : start + REQUIREMENT_HASH_BYTES] for start in starts}
