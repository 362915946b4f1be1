"""Checks whether the files and variables that a cached result was computed from have changed.

Each recorded input has a *state*: a short hash of its contents or value.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import lru_cache
from importlib import import_module
from typing import TYPE_CHECKING, Final, NamedTuple, assert_never

from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import PYTHON, is_installed_module
from tiercluster.memoize.code.origins import portable_path
from tiercluster.memoize.code.projects import user_home_prefixes
from tiercluster.platforms.machines import host_name
from tiercluster.platforms.paths import os_path, slashed

from . import doubles, environment, files, generators, memo_values, secret_hashes
from .active_watches import (
    Caller,
    is_watched,
    record_network_use,
    watches_of_file,
    watches_of_variable,
)
from .depends_on import UncheckableInput
from .files import Listing
from .folders import Folder
from .traces import HASHED, ON_DISK, STATE_BYTES, Input, Kind, Root, Trace, unpack_trace

if TYPE_CHECKING:
    from .watching import Watch


class InputChecker(NamedTuple):
    """Checks whether the inputs recorded with cached results are unchanged in this process.

    Attributes:
        project: The directory of the function's checkout with a final slash, or empty.
        untracked: The patterns in the function's ``untracked`` option.
        read_settings: Returns the environment variables that the function's code names.
        hash_global: Returns the hash of the variable ``module.name``.
        read_secrets: Returns the credentials in the call that its key leaves out, by name.
    """

    project: str
    untracked: Collection[str]
    read_settings: Callable[[], dict[str, str]]
    hash_global: Callable[[str], bytes | None] = lambda _: None
    read_secrets: Callable[[], Mapping[str, str]] = dict

    # --- the location of the checkout -----------------------------------------------------------

    def location_hash(self) -> bytes:
        """Return a hash of the host, checkout and working directory, which tells writers apart."""
        project = os.fsencode(self.project)
        working_directory = os.fsencode(files.working_directory())
        return digest_of([host_name(), project, working_directory])[:STATE_BYTES]

    def private_path_prefixes(self) -> frozenset[str]:
        """Return the path prefixes that are specific to this user or checkout of the project."""
        from .result_paths import private_prefixes_of  # noqa: PLC0415

        return private_prefixes_of(self.project, user_home_prefixes())

    def tie_to_checkout(self, data: bytes) -> bytes:
        """Add the checkout's location to a packed trace, so that other checkouts miss.

        This is for a result that contains a path in the checkout. Cache keys have such paths in
        relative form, so a colleague would otherwise get the result, and go on to use the files of
        this checkout.
        """
        location = self.with_current_state(Input(Kind.CHECKOUT, Root.NONE, name=b""))
        return self.add_inputs(data, (location,))

    def add_inputs(self, data: bytes, inputs: tuple[Input, ...]) -> bytes:
        """Add inputs to a packed trace, which may be empty, and pack it again."""
        return _repack_with_inputs(data, inputs, self.location_hash())

    def path_of(self, recorded: Input) -> str:
        """Return the path of a recorded file or directory in this checkout."""
        if recorded.root is Root.NONE:
            return os.fsdecode(recorded.name)
        return self.directory_of(recorded.root) + os.fsdecode(recorded.name)

    def directory_of(self, root: Root) -> str:
        """Return the directory that a root stands for here, with a final slash."""
        if root is Root.MODELS:
            return files.model_directory()
        return self.project if root is Root.PROJECT else os_path.expanduser("~/")

    # --- the option ``untracked`` ---------------------------------------------------------------

    def pattern_for_path(self, path: str) -> str | None:
        """Return the first pattern in ``untracked`` that excludes an absolute path, if any."""
        matching = [pattern for pattern in self.untracked if self._matches_path(path, pattern)]
        return min(matching, default=None)

    def pattern_for_variable(self, name: str) -> str | None:
        """Return the first pattern in ``untracked`` that excludes an environment variable, if any.

        The pattern may be written with or without the prefix ``env:``.
        """
        return self.pattern_for_name(f"env:{name}", name)

    def pattern_for_name(self, *names: str) -> str | None:
        """Return the first pattern in ``untracked`` that matches any of these names, if any."""
        matching = [
            pattern for pattern in self.untracked for name in names if fnmatchcase(name, pattern)
        ]
        return min(matching, default=None)

    def _matches_path(self, path: str, pattern: str) -> bool:
        """Return whether a pattern in ``untracked`` matches an absolute path.

        A pattern without a slash, such as ``*.log``, is compared with the file's name. Any other
        pattern is relative to the working directory or the project, and covers everything below it.
        """
        if "/" not in slashed(pattern):
            return fnmatchcase(os_path.basename(path), pattern)

        for directory in (files.working_directory(), self.project or "/"):
            joined = os_path.join(glob.escape(directory), os_path.expanduser(pattern))
            absolute_pattern = os_path.normpath(joined)
            if fnmatchcase(path, absolute_pattern) or fnmatchcase(path, f"{absolute_pattern}/*"):
                return True
        return False

    def is_untracked(self, recorded: Input) -> bool:
        """Return whether the user has listed an input of a stored result in ``untracked=``.

        The user may have added it since the result was stored. The input is then no longer checked.
        """
        if not self.untracked:
            return False

        if recorded.kind in ON_DISK:
            absolute_path = os_path.abspath(self.path_of(recorded))
            if self.pattern_for_path(absolute_path):
                return True

        # Any spelling of the name counts. A secret, for example, may be listed as "API_KEY",
        # "env:API_KEY" or "secret:API_KEY". ``recorded.option`` is the standard spelling.
        name = os.fsdecode(recorded.name)
        match recorded.kind:
            case Kind.VARIABLE | Kind.SETTINGS:
                return bool(self.pattern_for_variable(name))
            case Kind.SECRET:
                return bool(self.pattern_for_name(name, f"env:{name}", f"secret:{name}"))
            case Kind.SECRET_IN_FILE:
                secret_name = recorded.version  # For this kind, the field holds the secret's name.
                return bool(self.pattern_for_name(recorded.option, f"secret:{secret_name}"))
            case Kind.LIBRARY:
                return bool(self.pattern_for_name(*_untracked_spellings_of_library(recorded)))
            case Kind.GENERATOR | Kind.UNCHECKED:
                return bool(self.pattern_for_name(recorded.option))
        return False

    # --- the current states of inputs -----------------------------------------------------------

    def find_changed(self, inputs: Sequence[Input]) -> list[Input]:
        """Return the inputs that have changed since a result was computed, or cannot be checked."""
        changed = []
        for recorded, state in zip(inputs, self.read_states(inputs), strict=True):
            # A reader that lacks a library could not compute the result with another version of it.
            is_missing_library = state is None and recorded.kind is Kind.LIBRARY
            if state in recorded.states or (is_missing_library and recorded.states):
                continue
            if not (_is_as_if_not_loaded(recorded, state) or self.is_untracked(recorded)):
                changed.append(recorded)
        return changed

    def with_current_state(self, wanted: Input) -> Input:
        """Return a copy of an input, such as a file, with the hash of its current state."""
        (state,) = self.read_states([wanted])
        return replace(wanted, states=() if state is None else (state,))

    def read_states(self, inputs: Sequence[Input]) -> list[bytes | None]:
        """Return a short hash of each input as it is now, or None if that is unknown.

        This reads files.
        """
        # All files are requested at once, so that they can be hashed in parallel.
        paths = [self.path_of(wanted) for wanted in inputs if wanted.kind in HASHED]
        file_hashes: dict[str, bytes] = {}
        if paths:
            with suppress(UncheckableInput):
                file_hashes = files.read_states(paths)

        # Likewise, the values of each helper under `functools.cache` are hashed only once.
        helpers = {os.fsdecode(wanted.name) for wanted in inputs if wanted.kind is Kind.MEMO}
        hashes_by_helper = {name: memo_values.read_states(name) for name in helpers}

        states = [self._read_state(wanted, file_hashes, hashes_by_helper) for wanted in inputs]
        return [None if state is None else state[:STATE_BYTES] for state in states]

    def _read_state(
        self,
        wanted: Input,
        file_hashes: Mapping[str, bytes],
        memo_states: Mapping[str, Mapping[str, bytes] | None],
    ) -> bytes | None:
        """Return a hash of the current state of one input, or None if it cannot be determined.

        Args:
            wanted: The input.
            file_hashes: The hashes of the files' contents, by path.
            memo_states: The hashes of the values that `functools.cache` helpers hold, by the
                helper's name and then by the hash of the arguments. None for a helper whose values
                cannot be checked.
        """
        name = os.fsdecode(wanted.name)
        match wanted.kind:
            case Kind.FILE | Kind.OUTPUT:
                state = file_hashes.get(self.path_of(wanted))
            case Kind.SIZE_AND_TIME:
                state = files.hash_size_and_time(self.path_of(wanted))
            case Kind.STAMP:  # the inode, size and times of a file that is too large to hash
                state = files.hash_stamp(self.path_of(wanted))
            case Kind.PRESENCE:
                state = files.read_presence(self.path_of(wanted))
            case Kind.LINK:
                state = self._hash_link_target(self.path_of(wanted))
            case Kind.TREE:  # the names of all files below a folder
                folder = Folder(self.path_of(wanted), is_excluded=self.pattern_for_path)
                state = folder.hash_names(file_types=os.fsdecode(wanted.pattern).split())
            case Kind.LISTING:
                state = digest_of(self._listing_of(wanted).names())
            case Kind.GLOBAL:  # a global variable
                state = self.hash_global(name)
            case Kind.MEMO:  # one value that a `functools.cache` helper holds
                entries = memo_states[name]
                arguments_hash = os.fsdecode(wanted.pattern)
                state = None if entries is None else entries.get(arguments_hash, files.ABSENT)
            case Kind.VARIABLE:
                state = environment.value_digest(os.environ.get(name))
            case Kind.SETTINGS:  # all environment variables that the code mentions
                state = environment.settings_digest(self.read_settings())
            case Kind.CHECKOUT:  # where the project and the user's home are
                state = digest_of([self.project, self.directory_of(Root.HOME)])
            case Kind.DOUBLE:  # whether a mock or other test double is in place
                state = digest_of(name in doubles.in_place())
            case Kind.UNTRACKED:  # whether a pattern is still in the ``untracked`` option
                state = digest_of(name in self.untracked)
            case Kind.PICKLED:  # the version of a library whose objects are in the result
                # Unpickling the result will import the library anyway, so use the loaded version.
                state = digest_of(wanted.present_version()) if _try_import(name) else None
            case Kind.LIBRARY:  # the version of a library that the function uses
                version = wanted.present_version()
                state = digest_of(version) if version else None
            case Kind.SECRET:
                value = self.read_secrets().get(name) or os.environ.get(name)
                state = secret_hashes.hash_secret(name, value, writer=wanted.pattern)
            case Kind.SECRET_IN_FILE:
                secret_name = wanted.version  # For this kind, the field holds the secret's name.
                value = secret_hashes.secrets_in_file(self.path_of(wanted)).get(secret_name)
                state = secret_hashes.hash_secret(secret_name, value, writer=wanted.pattern)
            case Kind.ABSENT_MODULE:
                state = b"module" if is_installed_module(name) else files.ABSENT
            case Kind.GENERATOR:
                state = generators.current_digest(name)
            case Kind.UNCHECKED:
                state = None
            case _:
                assert_never(wanted.kind)
        return state

    def _hash_link_target(self, link: str) -> bytes:
        """Hash the path that a symbolic link resolves to, relative to the project if inside it."""
        if not os_path.lexists(link):
            return files.ABSENT

        real_project = os_path.join(os_path.realpath(self.project), "") if self.project else ""
        return digest_of(portable_path(os_path.realpath(link), real_project))

    def _listing_of(self, recorded: Input) -> Listing:
        return Listing(self.path_of(recorded), os.fsdecode(recorded.pattern))

    # --- nested cached calls --------------------------------------------------------------------

    def report_to_callers(self, trace: Trace) -> None:
        """After a cache hit, pass the result's inputs on to the cached functions that called it.

        If ``outer`` calls ``inner``, then ``outer`` depends on the files that ``inner`` reads. But
        a hit of ``inner`` reads nothing. So its stored list of inputs, ``trace``, is reported
        instead.
        """
        if not is_watched():  # No cached function is running.
            return

        if trace.used_network:
            record_network_use()
        for recorded in (*trace.inputs, *trace.libraries.used):
            if self.is_untracked(recorded):
                continue
            name = self.path_of(recorded)
            is_on_disk = recorded.kind in ON_DISK
            watches = watches_of_file(name) if is_on_disk else watches_of_variable(name)
            for watch in watches:
                self._report_to(watch, recorded, name)

    def _report_to(self, watch: Watch, recorded: Input, name: str) -> None:
        """Record an input of a nested cached call as if the calling function had used it itself.

        Args:
            watch: Collects the inputs of the calling function.
            recorded: The input, as stored with the nested call's result.
            name: Its path on this machine, or the name of the variable.
        """
        match recorded.kind:
            case Kind.FILE | Kind.SIZE_AND_TIME | Kind.STAMP:
                watch.record_read(name, Caller.USER)
            case Kind.SECRET_IN_FILE:
                watch.record_read(name, Caller.LIBRARY)
            case Kind.OUTPUT:
                watch.record_write(name, Caller.USER)
            case Kind.LINK:
                watch.record_resolved_link(name)
            case Kind.PRESENCE:
                watch.record_existence_test(name)
            case Kind.TREE:
                watch.record_folder(name, file_types=os.fsdecode(recorded.pattern).split())
            case Kind.LISTING:
                watch.record_listing(self._listing_of(recorded), Caller.USER)
            case Kind.GLOBAL:
                watch.globals[name] = recorded.states
            case Kind.MEMO:
                watch.memo_values[name, os.fsdecode(recorded.pattern)] = recorded.states
            case Kind.VARIABLE:
                watch.record_variable(name, os.environ.get(name), Caller.USER)
            case Kind.SETTINGS:
                watch.has_iterated_environment = True
            case Kind.SECRET:
                # A secret that is not a variable is a client's credential, such as ``api_key``. The
                # calling function may have another client whose credential has the same name.
                if name in os.environ:
                    watch.record_variable(name, os.environ[name], Caller.LIBRARY)
            case Kind.LIBRARY:
                watch.libraries.add(name)
            case Kind.ABSENT_MODULE:
                watch.imports.add(name)
            case Kind.GENERATOR:
                watch.generators.add(name)
            case Kind.DOUBLE | Kind.CHECKOUT | Kind.UNTRACKED | Kind.PICKLED | Kind.UNCHECKED:
                pass  # The outer function determines these for its own result.
            case _:
                assert_never(recorded.kind)


# A checker for code that has neither a checkout nor options.
DEFAULT_CHECKER: Final = InputChecker(project="", untracked=frozenset(), read_settings=dict)


def _is_as_if_not_loaded(recorded: Input, state: bytes | None) -> bool:
    """Return whether a result needs no value of a plugin's global, and that still has its first."""
    from .earlier_runs import FIRST_VALUES  # noqa: PLC0415

    if recorded.kind is not Kind.GLOBAL or files.ABSENT not in recorded.states or not state:
        return False
    return FIRST_VALUES.includes(os.fsdecode(recorded.name), state)


def _try_import(package: str) -> bool:
    """Import a library, and return whether that succeeded. `PYTHON` is always available."""
    if package == PYTHON:
        return True
    with suppress(Exception):  # raised by the library
        return bool(import_module(package))
    return False


def double_inputs() -> tuple[Input, ...]:
    """Return an input for each mock or other test double that is in place."""
    inputs = []
    for name in sorted(doubles.in_place()):
        double = Input(Kind.DOUBLE, Root.NONE, os.fsencode(name))
        inputs.append(DEFAULT_CHECKER.with_current_state(double))
    return tuple(inputs)


# The items of a batch mostly share one trace, and each trace is extended at most twice.
@lru_cache(2)
def _repack_with_inputs(data: bytes, inputs: tuple[Input, ...], location_hash: bytes) -> bytes:
    trace = unpack_trace(data) or Trace()
    return replace(trace, inputs=(*trace.inputs, *inputs), place=location_hash).pack()


def _untracked_spellings_of_library(library: Input) -> list[str]:
    """Return the ways to list a library in ``untracked=``, such as ``package:scikit-learn``.

    Users know a library both by the name that they import, and by its names for pip.
    """
    import_name = os.fsdecode(library.name)
    pip_names = os.fsdecode(library.pattern).split()
    names = [import_name, *pip_names]
    names += [name.replace("_", "-") for name in names]
    return [f"package:{name}" for name in names]
