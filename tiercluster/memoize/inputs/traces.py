"""Stores the files and variables that a cached result was computed from, and checks them later.

The list of those inputs is the result's *trace*. It is stored in the result's envelope, so a read
gets both in one round trip. The result is a hit only if every input is as the run found it, as in
ccache's direct mode. Otherwise the function runs, and its new result is stored beside the old one:
see `variants`.

See docs/design/inputs.md#traces.
"""

from __future__ import annotations

import glob
import os
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from enum import StrEnum
from fnmatch import fnmatchcase
from functools import lru_cache
from importlib import import_module
from typing import Annotated, Any, Final, NamedTuple, assert_never

from tiercluster.common import codec
from tiercluster.common.codec import Size
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import PYTHON, is_installed_module, library_version
from tiercluster.memoize.code.origins import portable_path
from tiercluster.memoize.code.projects import user_home_prefixes
from tiercluster.platforms.machines import host_name
from tiercluster.platforms.paths import os_path, slashed, spellings_of
from tiercluster.values.classes import class_named
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.pieces import Piece, views_for_sampling

from . import doubles, environment, files, generators, memo_values, secret_hashes
from .depends_on import UncheckableInput
from .files import Listing
from .folders import Folder
from .value_strings import strings_in
from .watching import (
    Caller,
    Watch,
    is_watched,
    record_network_use,
    watches_of_file,
    watches_of_variable,
)

STATE_BYTES: Final = 8
SIGNATURE_BYTES: Final = 16  # after the compressed trace; see `trust`
MAX_TRACE_BYTES: Final = MAX_VALUE_BYTES // 2  # compressed and signed
MAX_UNCOMPRESSED_BYTES: Final = 16 * MAX_TRACE_BYTES
MAX_ITEMS: Final = 2**22  # CBOR items in a trace; an input takes about seven
MAX_LIBRARIES: Final = 256
MAX_CACHED_TRACES: Final = 256  # traces that are kept in their parsed form
MAX_CACHED_TRACE_BYTES: Final = 2048  # a larger packed trace is parsed anew each time
SAMPLE_COUNT: Final = 64  # sections of a large result that are searched for a path
SAMPLE_BYTES: Final = 16 * 1024
_NUMBER_KINDS: Final = "biufcmM"  # of NumPy's dtypes


class Kind(StrEnum):
    """What an input is. The values are stored, and name the input in explanations."""

    FILE = "file"
    OUTPUT = "output file"  # the run wrote it
    SIZE_AND_TIME = "size or time of the file"  # its contents are too costly to hash
    PRESENCE = "existence of"  # the run only tested for the file
    LINK = "target of the link"  # the run resolved it
    TREE = "files below"  # their names; see `Folder.hash_names`
    LISTING = "list of"
    GLOBAL = "global"  # that a plugin reads; see `calls.plugins`
    MEMO = "value in"  # a helper under `functools.cache`; see `memo_values`
    VARIABLE = "environment variable"
    SETTINGS = "environment variables"  # see `environment.named_settings`
    CHECKOUT = "location of the checkout or home directory, to which the result refers"
    DOUBLE = "presence of"  # a test double; see `doubles`
    UNTRACKED = "option untracked"  # a pattern of that option which excluded an input
    PICKLED = "version of"  # Python, or a library whose objects are in the result's pickle
    LIBRARY = "library"
    ABSENT_MODULE = "absence of the module"  # the run looked for it, and did not find it
    SECRET = "secret"  # an environment variable, or a credential that the key leaves out
    SECRET_IN_FILE = "secret in the file"  # in a ``.env`` file, or a whole file such as ``.netrc``
    GENERATOR = "state of the global generator of"  # see `calls.draws`
    UNCHECKED = "input that an earlier release could not check"  # see `_FirstTrace`


HASHED: Final = (Kind.FILE, Kind.OUTPUT)  # checked by a hash of their contents
ON_DISK: Final = frozenset(
    (
        *HASHED,
        Kind.SIZE_AND_TIME,
        Kind.PRESENCE,
        Kind.LINK,
        Kind.TREE,
        Kind.LISTING,
        Kind.SECRET_IN_FILE,
    )
)


class Root(StrEnum):
    """What a path starts from. A relative path without one starts from the working directory."""

    NONE = ""
    PROJECT = "."
    HOME = "~"


class InputId(NamedTuple):
    """Identifies an input within this process, so that the states in two runs can be compared.

    The ``name`` of a file is its absolute path. The other fields are as in `Input`.
    """

    kind: Kind
    name: str
    pattern: str = ""


@dataclass(frozen=True, slots=True)
class Input:
    """A file, environment variable or other external thing that a cached result depends on.

    Attributes:
        kind: What is checked.
        root: The directory that a path is relative to.
        name: A path, or the name of a variable or library, encoded by `os.fsencode`.
        pattern: The glob of a `Listing`, the file types that matter in a `Folder`, the
            distributions of a library, or the owner of a secret.
        states: The truncated hashes with which the result is still valid.
        version: A library's version, for messages, or the name of a secret within its file.
    """

    kind: Kind
    root: Root
    name: bytes
    pattern: bytes = b""
    states: tuple[Annotated[bytes, Size(STATE_BYTES)], ...] = ()
    version: str = ""

    def present_version(self) -> str:
        """Return the version of this library here; empty if it is not installed."""
        return str(library_version(os.fsdecode(self.name), os.fsdecode(self.pattern)))

    @property
    def option(self) -> str:
        """The string that selects this input in the ``untracked`` option."""
        name = os.fsdecode(self.name)
        if self.kind is Kind.LIBRARY:
            return f"package:{name}"
        if self.kind is Kind.GENERATOR:
            return f"seed:{name}"
        if self.kind is Kind.SECRET:
            return f"env:{name}"
        if self.kind is Kind.SECRET_IN_FILE:
            return f"env:{self.version}" if environment.is_dotenv(name) else os_path.basename(name)
        return name

    @property
    def change(self) -> str:
        """The input's name for a message that it has changed, with both versions for a library."""
        if self.kind is Kind.SECRET_IN_FILE and environment.is_dotenv(os.fsdecode(self.name)):
            return f"{self.label} ({self.version})"
        if self.kind in (Kind.LIBRARY, Kind.PICKLED) and self.version:
            return f"{self.label} (from {self.version} to {self.present_version() or 'none'})"
        return self.label

    @property
    def label(self) -> str:
        """The input's name in messages, such as "file ./data/sales.csv"."""
        name = os_path.join(self.root, os.fsdecode(self.name))
        if self.kind is Kind.LISTING:
            name = os_path.join(name, os.fsdecode(self.pattern))
        return f"{self.kind} {name}".rstrip()


def version_input(kind: Kind, package: str) -> Input:
    """Describe the current version of a library, so that a later hit can tell if it has changed.

    Args:
        kind: `Kind.PICKLED` if the result cannot be loaded with another version, and otherwise
            `Kind.LIBRARY`.
        package: The name by which the library is imported, or `PYTHON` for the interpreter itself.
    """
    version = library_version(package)
    accepted_versions = {str(version)}
    if kind is Kind.LIBRARY:
        # A reader that has not imported the library knows only the version that pip reports.
        accepted_versions.add(version.installed)
    version_hashes = [digest_of(text)[:STATE_BYTES] for text in sorted(accepted_versions)]

    return Input(
        kind=kind,
        root=Root.NONE,
        name=os.fsencode(package),
        pattern=os.fsencode(version.distributions),  # pip's names, by which readers look it up
        states=tuple(version_hashes),
        version=str(version),
    )


def secret_input(name: str, value: str) -> Input:
    """Describe a secret by a hash. Without one, no later call can be sure that it is unchanged."""
    writer = secret_hashes.user_id()
    secret_hash = secret_hashes.hash_secret(name, value, writer)
    states = () if secret_hash is None else (secret_hash,)
    return Input(Kind.SECRET, Root.NONE, os.fsencode(name), pattern=writer, states=states)


def double_inputs() -> tuple[Input, ...]:
    """Return an input for each mock or other test double that is in place."""
    inputs = []
    for name in sorted(doubles.in_place()):
        double = Input(Kind.DOUBLE, Root.NONE, os.fsencode(name))
        inputs.append(DEFAULT_CHECKER.with_current_state(double))
    return tuple(inputs)


@dataclass(frozen=True, slots=True)
class Libraries:
    """The versions of the libraries that a result depends on; see `keys.library_versions`.

    Attributes:
        used: The libraries that the call's code and arguments refer to.
        requirement_hashes: A short hash of the name and version of each library that those require.
            Each row of a batch has a trace, so spelling out the names would take too much room.
            None if the requirements were not recorded.
    """

    used: Annotated[tuple[Input, ...], Size(MAX_LIBRARIES)] = ()
    requirement_hashes: bytes | None = None

    def __post_init__(self) -> None:
        """Raise ValueError unless ``used`` holds only libraries.

        Readers check these inputs without verifying a signature. Any other kind would let an
        untrusted writer make readers look at their files.
        """
        for library in self.used:
            if library.kind is not Kind.LIBRARY:
                raise ValueError(f"expected the version of a library, not a {library.kind}")


@dataclass(frozen=True, slots=True)
class GeneratorChange:
    """The state in which a run has left a global random generator; see `calls.draws`.

    Attributes:
        start: The hash of the state that the run found; None if the run has seeded the generator.
    """

    generator: str
    start: Annotated[bytes, Size(STATE_BYTES)] | None
    end: Annotated[bytes, Size(generators.MAX_STATE_BYTES)]


@dataclass(frozen=True, slots=True)
class Trace:
    """What a run has depended on besides its key, stored with its cached result.

    Attributes:
        inputs: A change of any of these makes the result a miss.
        libraries: So does a change of these. They are kept apart because they need no signature,
            and only one check in each process.
        generator_changes: What a hit has to do to the global random generators.
        place: A hash of the host, checkout and working directory of the call, if it has inputs.
        used_network: Whether the run has talked to a server, whose answer may change unseen.
        ttl_s: The TTL that the result was stored with, from which a reader can tell its age.
    """

    inputs: tuple[Input, ...] = ()
    libraries: Libraries = Libraries()
    generator_changes: Annotated[tuple[GeneratorChange, ...], Size(3)] = ()
    place: Annotated[bytes, Size(STATE_BYTES)] = b""
    used_network: bool = False
    ttl_s: float | None = None

    def pack(self) -> bytes:
        """Serialize and compress the trace. An empty trace gives empty bytes.

        Raises:
            SerializationError: The trace is too large to store.
        """
        if self == _EMPTY_TRACE:
            return b""

        serialized = codec.dumps(codec.to_plain(self))
        compressed = zlib.compress(serialized)
        stored_size = len(compressed) + SIGNATURE_BYTES
        if stored_size > MAX_TRACE_BYTES or len(serialized) > MAX_UNCOMPRESSED_BYTES:
            raise SerializationError(
                f"the names of its {len(self.inputs):,} inputs are too long to be stored; list "
                "their directory in untracked=, and in depends_on= list a file that changes "
                "whenever they do"
            )
        return compressed


_EMPTY_TRACE = Trace()


@dataclass(frozen=True, slots=True)
class _FirstCaveat:
    """A warning in a `_FirstTrace`. Only its ``name``, an entry of ``untracked``, still matters."""

    what: str
    subject: str
    remedy: str
    name: str


@dataclass(frozen=True, slots=True)
class _FirstTrace:
    """A trace as version 0.1 stored it, which only warned about some of a result's inputs."""

    inputs: tuple[Input, ...]
    caveats: tuple[_FirstCaveat, ...]
    place: Annotated[bytes, Size(STATE_BYTES)]
    libraries_and_secrets: tuple[Input, ...]

    def migrate(self) -> Trace:
        """Return a trace that checks those inputs, and fails for the ones that it cannot check."""
        libraries = [each for each in self.libraries_and_secrets if each.kind is Kind.LIBRARY]
        secrets = [each for each in self.libraries_and_secrets if each.kind is Kind.SECRET]
        unchecked = [
            Input(Kind.UNCHECKED, Root.NONE, os.fsencode(caveat.name)) for caveat in self.caveats
        ]
        return Trace(
            inputs=(*self.inputs, *secrets, *unchecked),
            libraries=Libraries(tuple(libraries[:MAX_LIBRARIES])),
            place=self.place,
        )


def unpack_trace(data: bytes) -> Trace | None:
    """Parse the output of `Trace.pack`. Return None if it is malformed or from a later release."""
    if len(data) <= MAX_CACHED_TRACE_BYTES:
        return _parse_with_cache(data)
    return _parse(data)


def _parse(data: bytes) -> Trace | None:
    try:
        serialized = zlib.decompressobj().decompress(data, MAX_UNCOMPRESSED_BYTES)
        plain = codec.loads(serialized, MAX_UNCOMPRESSED_BYTES, MAX_ITEMS)
        if isinstance(plain, list | tuple) and len(plain) == len(fields(_FirstTrace)):
            return codec.from_plain(_FirstTrace, plain).migrate()
        return codec.from_plain(Trace, plain)
    except (ValueError, zlib.error):
        return None


_parse_with_cache = lru_cache(MAX_CACHED_TRACES)(_parse)


# The items of a batch mostly share one trace, and each trace is extended at most twice.
@lru_cache(2)
def _repack_with_inputs(data: bytes, inputs: tuple[Input, ...], location_hash: bytes) -> bytes:
    trace = unpack_trace(data) or Trace()
    return replace(trace, inputs=(*trace.inputs, *inputs), place=location_hash).pack()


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
        return _private_path_prefixes(self.project, user_home_prefixes())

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
        """Return the project's or the user's home directory, with a final slash."""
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
        """Return whether the function's ``untracked`` option excludes a recorded input.

        The user may have extended the option since the result was stored.
        """
        if not self.untracked:
            return False

        name = os.fsdecode(recorded.name)
        if recorded.kind in ON_DISK and self.pattern_for_path(
            os_path.abspath(self.path_of(recorded))
        ):
            return True

        match recorded.kind:
            case Kind.VARIABLE | Kind.SETTINGS:
                return bool(self.pattern_for_variable(name))
            case Kind.SECRET:
                return bool(self.pattern_for_name(name, recorded.option, f"secret:{name}"))
            case Kind.SECRET_IN_FILE:
                return bool(self.pattern_for_name(recorded.option, f"secret:{recorded.version}"))
            case Kind.LIBRARY:
                # Users know a library both by the name that they import, and by the one for pip.
                names = [name, *os.fsdecode(recorded.pattern).split()]
                names += [each.replace("_", "-") for each in names]
                return bool(self.pattern_for_name(*(f"package:{each}" for each in names)))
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
            if not self.is_untracked(recorded):
                changed.append(recorded)
        return changed

    def with_current_state(self, wanted: Input) -> Input:
        """Return a copy of an input, such as a file, with the hash of its current state."""
        (state,) = self.read_states([wanted])
        return replace(wanted, states=() if state is None else (state,))

    def read_states(self, inputs: Sequence[Input]) -> list[bytes | None]:
        """Return the current state of each input, or None if it is unknown. This reads files."""
        # All files are requested at once, so that they can be hashed in parallel.
        paths = [self.path_of(wanted) for wanted in inputs if wanted.kind in HASHED]
        file_hashes: dict[str, bytes] = {}
        if paths:
            with suppress(UncheckableInput):
                file_hashes = files.read_states(paths)

        helpers = {os.fsdecode(wanted.name) for wanted in inputs if wanted.kind is Kind.MEMO}
        memo_states = {name: memo_values.read_states(name) for name in helpers}

        states = [self._read_state(wanted, file_hashes, memo_states) for wanted in inputs]
        return [None if state is None else state[:STATE_BYTES] for state in states]

    def _read_state(
        self,
        wanted: Input,
        file_hashes: Mapping[str, bytes],
        memo_states: Mapping[str, Mapping[str, bytes] | None],
    ) -> bytes | None:
        """Return a hash of the current state of one input, or None if it cannot be determined.

        The caller has read the hashes of the files' contents, and of helpers' values, in advance.
        """
        name = os.fsdecode(wanted.name)
        match wanted.kind:
            case Kind.FILE | Kind.OUTPUT:
                state = file_hashes.get(self.path_of(wanted))
            case Kind.SIZE_AND_TIME:
                state = files.hash_size_and_time(self.path_of(wanted))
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
            case Kind.MEMO:
                entries = memo_states[name]
                arguments = os.fsdecode(wanted.pattern)
                state = None if entries is None else entries.get(arguments, files.ABSENT)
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
                value = secret_hashes.secrets_in_file(self.path_of(wanted)).get(wanted.version)
                state = secret_hashes.hash_secret(wanted.version, value, writer=wanted.pattern)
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
        """Make the inputs of a nested cached call inputs of the cached functions that called it.

        A cache hit reads nothing itself, so those functions would not otherwise learn of them.
        """
        if not is_watched():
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
            case Kind.FILE | Kind.SIZE_AND_TIME:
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
                # To a caller, a name such as ``api_key`` may mean the key of another client.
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


def _try_import(package: str) -> bool:
    """Import a library, and return whether that succeeded. `PYTHON` is always available."""
    if package == PYTHON:
        return True
    with suppress(Exception):  # raised by the library
        return bool(import_module(package))
    return False


# --- results that contain paths -------------------------------------------------------------------


@lru_cache(MAX_CACHED_TRACES)
def _private_path_prefixes(project: str, home_prefixes: tuple[str, ...]) -> frozenset[str]:
    """Return the prefixes of paths that would be different for another user or checkout.

    Besides the home directory, that is the project with its neighbours: for a project in
    ``/mnt/alice/shop``, the prefix is ``/mnt/alice/``. A top-level directory such as ``/mnt`` is
    assumed to be shared, unless the project lies directly in it.
    """
    directories = set(home_prefixes)
    if project and project not in home_prefixes:
        for path in (project, os_path.realpath(project)):
            directories.add(_directory_of_owner(path))

    directories.discard("/")
    return frozenset(prefix for directory in directories for prefix in spellings_of(directory))


def _directory_of_owner(project: str) -> str:
    """Return ``/mnt/alice/`` for ``/mnt/alice/shop``, and ``/mnt/`` for ``/mnt/shop``."""
    drive, *segments = project.rstrip("/").split("/")  # The drive is empty except on Windows.
    depth = 2 if len(segments) > 2 else 1
    return "/".join([drive, *segments[:depth], ""])


def contains_path(prefixes: frozenset[str], value: Any, buffers: Sequence[Piece]) -> bool:
    """Return whether a result contains a path that begins with one of the prefixes.

    Args:
        prefixes: Directories, each with a final slash.
        value: The result, whose strings are searched.
        buffers: Its serialized form, of which only samples are searched.
    """
    if not prefixes:
        return False
    value_type: type = type(value)
    if value_type is class_named("numpy:ndarray") and value.dtype.kind in _NUMBER_KINDS:
        return False

    for text in strings_in(value):
        for prefix in prefixes:
            # The text may also be the directory itself, without the final slash.
            if prefix in text or text == prefix[:-1]:
                return True

    # The path may also be inside an object that `strings_in` cannot open, such as a table.
    encoded_prefixes = _encode_prefixes(prefixes)
    return any(prefix in sample for sample in _samples_of(buffers) for prefix in encoded_prefixes)


@lru_cache(MAX_CACHED_TRACES)
def _encode_prefixes(prefixes: frozenset[str]) -> tuple[bytes, ...]:
    """Encode each prefix both as a file name and as a string in a NumPy array."""
    as_file_names = [os.fsencode(prefix) for prefix in prefixes]
    as_numpy_strings = [prefix.encode("utf-32-le", "replace") for prefix in prefixes]
    return (*as_file_names, *as_numpy_strings)


def _samples_of(buffers: Sequence[Piece]) -> Iterator[bytes]:
    """Yield about `SAMPLE_COUNT` evenly spaced sections of the buffers, or all of small ones."""
    total_bytes = sum(map(len, buffers))
    spacing = max(total_bytes // SAMPLE_COUNT, SAMPLE_BYTES)
    for buffer in views_for_sampling(buffers, spacing):
        if not _holds_numbers(buffer):
            for start in range(0, len(buffer), spacing):
                yield buffer[start : start + SAMPLE_BYTES].tobytes()


def _holds_numbers(buffer: memoryview) -> bool:
    """Return whether a buffer is part of a numeric array, which is slow to search."""
    if type(buffer.obj) is not class_named("numpy:ndarray"):
        return False
    array: Any = buffer.obj
    if type(array.base) is type(array):
        array = array.base
    return array.dtype.kind in _NUMBER_KINDS and bool(array.itemsize > 1)


@lru_cache(MAX_CACHED_TRACES)
def repack_with_ttl(data: bytes, ttl_s: float) -> bytes:
    """Add the TTL of a result to its packed trace, which may be empty, and pack it again."""
    return replace(unpack_trace(data) or Trace(), ttl_s=ttl_s).pack()
