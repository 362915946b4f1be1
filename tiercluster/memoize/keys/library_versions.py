"""Records the versions of the libraries that a result depends on, and compares them at a hit.

These are the libraries that the call's code and arguments refer to, and those of their requirements
that the run may have used. They are in the result's trace rather than in its key, because only the
run shows which those are. See docs/design/inputs.md#libraries-and-secrets.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Container, Iterable, Sequence
from functools import lru_cache
from typing import Final

from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import is_library, may_have_run, required_versions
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

# A trace has a hash of the name and version of every requirement. A hash of the name alone marks a
# requirement that the run may have used. Release 0.2 ignores the marks, and wrote none itself.
_MARK = ""  # takes the place of the version
_HAS_MARKS = digest_of([_MARK, _MARK])[:REQUIREMENT_HASH_BYTES]

# The requirements behind the results that this process has read. It has not had to load them, but
# what it computes from those results depends on them.
_behind_hits: set[str] = set()


class LibraryVersions:
    """Records and compares the libraries of one function."""

    def __init__(self, input_checker: InputChecker) -> None:
        self._input_checker = input_checker
        self._recorded = Recent[object, Libraries](MAX_REMEMBERED)
        # Each set is compared only once, since an upgrade does not affect a running program.
        self._changes = Recent[Libraries, list[Input]](MAX_REMEMBERED)

    def record(self, call: Call, *, has_workers: bool) -> Libraries:
        """Return the current versions of a call's libraries, to be stored with its result.

        If the run ``has_workers``, they may have loaded any requirement.
        """
        modules = call.library_modules

        # A library's ``__version__`` is known only once it is imported. So look the versions up
        # again whenever the number of loaded modules has changed.
        cache_key = (modules, has_workers, len(sys.modules), len(_behind_hits))
        libraries = self._recorded.get(cache_key)
        if libraries is None:
            libraries = _describe_libraries(read_versions(modules), has_workers=has_workers)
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
        """Like `find_changed`, but ignore the libraries that the reader's own call does not use."""
        if not self.find_changed(recorded):
            return []
        return self.find_changed(select_libraries(recorded, call.library_packages))

    def _compare(self, recorded: Libraries) -> list[Input]:
        """Return the libraries whose versions have changed since a result was stored.

        This covers the libraries that the function uses directly, and the requirements that its
        run may have used. The ones that the user has listed in ``untracked=`` are left out.
        """
        changed = self._input_checker.find_changed(recorded.used)
        for name, version in _requirement_versions(recorded).items():
            if not lists_requirement(recorded, name, version):
                requirement = Input(Kind.LIBRARY, Root.NONE, os.fsencode(name))
                if not self._input_checker.is_untracked(requirement):
                    changed.append(requirement)
        return changed


def select_libraries(recorded: Libraries, packages: Container[str]) -> Libraries:
    """Limit a result's libraries to the packages that the reader's own call uses.

    The list is not signed. A writer could otherwise learn the version of any library on the
    reader's machine, from whether the reader has a hit.
    """
    used = [library for library in recorded.used if os.fsdecode(library.name) in packages]
    return Libraries(tuple(used), recorded.requirement_hashes)


def _requirement_versions(recorded: Libraries) -> dict[str, str]:
    """Return the installed versions of the indirect requirements that a result depends on."""
    if recorded.requirement_hashes is None:
        return {}

    directly_used = _distributions_of(recorded.used)
    hashes = _split_hashes(recorded.requirement_hashes)
    return {
        name: version
        for name, version in sorted(required_versions(directly_used).items())
        if name not in directly_used and _is_marked(name, hashes)
    }


@lru_cache(MAX_REMEMBERED)
def requirements_in(recorded: Libraries) -> tuple[str, ...]:
    """Name the indirect requirements that a result depends on, such as numpy for pandas."""
    return tuple(_requirement_versions(recorded))


def lists_requirement(recorded: Libraries, name: str, version: str) -> bool:
    """Return whether a result depends on this version of a requirement."""
    hashes = _split_hashes(recorded.requirement_hashes or b"")
    return _hash_requirement(name, version) in hashes and _is_marked(name, hashes)


def note_hit(recorded: Libraries) -> None:
    """Treat the requirements of a result that this process has read as if it had loaded them."""
    _behind_hits.update(requirements_in(recorded))


def _is_marked(name: str, hashes: frozenset[bytes]) -> bool:
    return _HAS_MARKS not in hashes or _hash_requirement(name, _MARK) in hashes


def read_versions(modules: Iterable[str]) -> list[Input]:
    """Return the installed versions of the third-party libraries that these modules belong to."""
    packages = {module.partition(".")[0] for module in modules} - {"tiercluster"}
    libraries = [package for package in sorted(packages) if is_library(package)]
    inputs = [version_input(Kind.LIBRARY, library) for library in libraries]
    return [library for library in inputs if library.version]


def _describe_libraries(used: Sequence[Input], *, has_workers: bool) -> Libraries:
    if not used:
        return Libraries()
    if len(used) > MAX_LIBRARIES:
        raise SerializationError(f"it uses more than {MAX_LIBRARIES} libraries, too many to check")

    versions = required_versions(_distributions_of(used))
    hashes = [_hash_requirement(name, version) for name, version in sorted(versions.items())]

    marked = [
        name for name in versions if has_workers or name in _behind_hits or may_have_run(name)
    ]
    if len(marked) < len(versions):
        hashes.append(_HAS_MARKS)
        hashes += [_hash_requirement(name, _MARK) for name in sorted(marked)]
    return Libraries(tuple(used), b"".join(hashes))


def _distributions_of(libraries: Iterable[Input]) -> set[str]:
    return {name for library in libraries for name in os.fsdecode(library.pattern).split()}


def _hash_requirement(name: str, version: str) -> bytes:
    return digest_of([name, version])[:REQUIREMENT_HASH_BYTES]


@lru_cache(MAX_REMEMBERED)
def _split_hashes(joined: bytes) -> frozenset[bytes]:
    starts = range(0, len(joined), REQUIREMENT_HASH_BYTES)
    return frozenset(joined[start : start + REQUIREMENT_HASH_BYTES] for start in starts)
