"""Reads the versions of a function's dependencies, and applies kept upgrades to a trace."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from typing import Final

from tiercluster.memoize.catalog.revisions import Dependency, DependencyKind, Revision, Upgrade
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import (
    PYTHON,
    distribution_version,
    is_library,
    library_version,
    required_versions,
)
from tiercluster.memoize.inputs.input_checks import InputChecker
from tiercluster.memoize.inputs.traces import STATE_BYTES, Input, Kind, Libraries, Root, Trace
from tiercluster.platforms.paths import os_path

from .call import Call
from .library_versions import lists_requirement, requirements_in, select_libraries

MAX_SEEN: Final = 1000  # dependencies of one function; further ones cannot be kept

_ROOTS = {root.value: root for root in Root}


class SeenDependencies:
    """Collects the dependencies of the results that a function has read or stored here."""

    def __init__(self) -> None:
        self._from_inputs: dict[Dependency, None] = {}
        self._libraries: dict[Libraries, None] = {}
        self._last_trace: Trace | None = None

    def __len__(self) -> int:
        return len(self._from_inputs) + len(self._libraries)

    def add(self, trace: Trace) -> None:
        if trace is self._last_trace or len(self) >= MAX_SEEN:
            return
        self._last_trace = trace

        for recorded in trace.inputs:
            dependency = _as_dependency(recorded)
            if dependency is not None:
                self._from_inputs[dependency] = None
        if trace.libraries.used:
            self._libraries[trace.libraries] = None

    def read_versions(
        self, packages: Container[str], checker: InputChecker
    ) -> tuple[tuple[Dependency, str], ...]:
        """Return their present versions, for a call that uses these packages."""
        dependencies = list(self._from_inputs)
        for recorded in list(self._libraries):
            libraries = select_libraries(recorded, packages)
            dependencies += filter(None, map(_as_dependency, libraries.used))
            dependencies += [
                Dependency(DependencyKind.REQUIREMENT, name) for name in requirements_in(libraries)
            ]

        versions = {each: read_version(each, checker) for each in dependencies}
        return tuple((each, version) for each, version in versions.items() if version is not None)


def _as_dependency(recorded: Input) -> Dependency | None:
    """Return the dependency that an input of a trace stands for; None if the input is data."""
    name = os.fsdecode(recorded.name)
    match recorded.kind:
        case Kind.LIBRARY if not recorded.states:  # as `LibraryVersions` reports a requirement
            return Dependency(DependencyKind.REQUIREMENT, name)
        case Kind.LIBRARY:
            return Dependency(DependencyKind.LIBRARY, name, os.fsdecode(recorded.pattern))
        case Kind.PICKLED if name != PYTHON:
            return Dependency(DependencyKind.PICKLED, name, os.fsdecode(recorded.pattern))
        case Kind.FILE if name.endswith(".py"):
            return Dependency(DependencyKind.SOURCE, name, recorded.root.value)
    return None


def _as_input(dependency: Dependency) -> Input:
    """Return a dependency in the form in which a trace lists it, without a state."""
    name = os.fsencode(dependency.name)
    if dependency.kind is DependencyKind.SOURCE:
        return Input(Kind.FILE, _ROOTS.get(dependency.origin, Root.NONE), name)
    return Input(Kind.LIBRARY, Root.NONE, name, pattern=os.fsencode(dependency.origin))


def read_version(dependency: Dependency, checker: InputChecker) -> str | None:
    """Return a dependency's version here, which for a file is a hash. This may read files.

    Return None if the version makes no difference, because the library is not installed here, or
    because ``untracked=`` lists the dependency.
    """
    wanted = _as_input(dependency)
    if dependency.kind is not DependencyKind.PICKLED and checker.is_untracked(wanted):
        return None

    match dependency.kind:
        case DependencyKind.SOURCE:
            (state,) = checker.read_states([wanted])
            return None if state is None else state.hex()
        case DependencyKind.REQUIREMENT:
            return distribution_version(dependency.name) or None
        case DependencyKind.LIBRARY | DependencyKind.PICKLED:
            return library_version(dependency.name, dependency.origin).installed or None


def find_upgrades(
    revision: Revision, read_present: Callable[[Dependency], str | None]
) -> tuple[Upgrade, ...]:
    """Return the dependencies of a revision that now have other versions."""
    upgrades = []
    for dependency, old_version in revision.versions:
        new_version = read_present(dependency)
        if new_version is not None and new_version != old_version:
            upgrades.append(Upgrade(dependency, old_version, new_version))
    return tuple(sorted(upgrades, key=lambda each: (each.dependency.name, each.dependency.kind)))


def source_files_in(versions: Iterable[tuple[Dependency, str]], checker: InputChecker) -> list[str]:
    """Return the paths of the files of code among a revision's dependencies."""
    files = [each for each, _ in versions if each.kind is DependencyKind.SOURCE]
    return [os_path.abspath(checker.path_of(_as_input(each))) for each in files]


def version_reader_for(
    call: Call, source_files: Iterable[str], checker: InputChecker
) -> Callable[[Dependency], str | None]:
    """Return a `read_version` that looks only at the call's own libraries and files of code.

    Any writer can forge a history, and would otherwise learn about any library or file here.
    """
    origins = {
        package: library_version(package).distributions
        for package in call.library_packages
        if is_library(package)
    }
    requirements = required_versions(" ".join(origins.values()).split())
    real_paths = {os_path.realpath(path) for path in source_files}

    def read_own_version(dependency: Dependency) -> str | None:
        match dependency.kind:
            case DependencyKind.SOURCE:
                is_own = os_path.realpath(checker.path_of(_as_input(dependency))) in real_paths
            case DependencyKind.REQUIREMENT:
                is_own = dependency.name in requirements
            case DependencyKind.LIBRARY | DependencyKind.PICKLED:
                is_direct = origins.get(dependency.name) == dependency.origin
                is_own = is_direct or dependency.origin in requirements
        return read_version(dependency, checker) if is_own else None

    return read_own_version


def drop_kept_upgrades(
    changed: Sequence[Input],
    trace: Trace,
    paths: Iterable[Collection[Upgrade]],
    checker: InputChecker,
) -> Sequence[Input]:
    """Return the changed inputs of a stored result that no kept change accounts for.

    New code may be harmless only together with a new library, so a chain of changes does not apply
    to a reader who has just one of the two. Only what the trace lists is looked at, because any
    writer can forge a kept change.

    Args:
        changed: The inputs that differ from those in the trace.
        trace: The result's trace.
        paths: For each chain of kept changes that leads to the result's code, its upgrades.
        checker: Reads the present versions.
    """
    verdicts = []
    for upgrades in paths:
        accepted = set[Dependency]()
        objections = []
        for upgrade in upgrades:
            dependency = upgrade.dependency
            if _lists(trace, dependency, upgrade.old) or _lists(trace, dependency, upgrade.new):
                if _is_between(upgrade, trace, checker):
                    accepted.add(dependency)
                else:
                    objections.append(_as_input(dependency))

        remaining = [recorded for recorded in changed if _as_dependency(recorded) not in accepted]
        verdicts.append(remaining or objections)

    # There is no chain if the change was undone while the result was being read.
    return min(verdicts, key=len, default=[*trace.inputs, *trace.libraries.used])


def predates(trace: Trace, upgrades: Iterable[Upgrade]) -> bool:
    """Return whether a result was computed before one of these upgrades."""
    return any(_lists(trace, upgrade.dependency, upgrade.old) for upgrade in upgrades)


def _is_between(upgrade: Upgrade, trace: Trace, checker: InputChecker) -> bool:
    """Return whether a result is from before an upgrade, and this process from after it."""
    if upgrade.dependency.kind is DependencyKind.PICKLED:
        return False  # another version may load the pickle wrongly
    present = read_version(upgrade.dependency, checker)
    return present is None or (
        present == upgrade.new and _lists(trace, upgrade.dependency, upgrade.old)
    )


def _lists(trace: Trace, dependency: Dependency, version: str) -> bool:
    """Return whether a result depends on this version of a dependency."""
    if dependency.kind is DependencyKind.REQUIREMENT:
        return lists_requirement(trace.libraries, dependency.name, version)

    for recorded in (*trace.inputs, *trace.libraries.used):
        if _as_dependency(recorded) == dependency:
            if dependency.kind is DependencyKind.SOURCE:
                return any(state.hex() == version for state in recorded.states)
            return digest_of(version)[:STATE_BYTES] in recorded.states
    return False
