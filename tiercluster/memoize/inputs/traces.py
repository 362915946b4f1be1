"""Defines the trace, the stored list of the files and variables that a result depends on.

A trace is stored in its result's envelope, so a read gets both in one round trip. The result is a
hit only if every input is as the run found it (`input_checks`), as in ccache's direct mode.

See docs/design/inputs.md#traces.
"""

from __future__ import annotations

import os
import zlib
from dataclasses import dataclass, fields, replace
from enum import StrEnum
from functools import lru_cache
from typing import Annotated, Final, NamedTuple

from tiercluster.common import codec
from tiercluster.common.codec import Size
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import library_version
from tiercluster.platforms.paths import os_path
from tiercluster.values.limits import MAX_VALUE_BYTES

from . import environment, generators, secret_hashes

STATE_BYTES: Final = 8
SIGNATURE_BYTES: Final = 16  # after the compressed trace; see `trust`
MAX_TRACE_BYTES: Final = MAX_VALUE_BYTES // 2  # compressed and signed
MAX_UNCOMPRESSED_BYTES: Final = 16 * MAX_TRACE_BYTES
MAX_ITEMS: Final = 2**22  # CBOR items in a trace; an input takes about seven
MAX_LIBRARIES: Final = 256
MAX_CACHED_TRACES: Final = 256  # traces that are kept in their parsed form
MAX_CACHED_TRACE_BYTES: Final = 2048  # a larger packed trace is parsed anew each time


class Kind(StrEnum):
    """What an input is. The values are stored, and name the input in explanations."""

    FILE = "file"
    OUTPUT = "output file"  # the run wrote it
    SIZE_AND_TIME = "size or time of the file"  # the code reads the times of files
    STAMP = "size or change time of the file"  # its contents are too costly to hash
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
        Kind.STAMP,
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
    MODELS = "$HF_HUB_CACHE"  # see `files.model_directory`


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
            # For a URL, "env:" would also leave out the server and the user.
            is_in_url = environment.password_in(os.environ.get(name))
            return f"secret:{name}" if is_in_url else f"env:{name}"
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


def _short_hashes_of(texts: set[str]) -> tuple[bytes, ...]:
    return tuple(digest_of(text)[:STATE_BYTES] for text in sorted(texts))


def _is_too_large_to_store(*, serialized: bytes, compressed: bytes) -> bool:
    stored_size = len(compressed) + SIGNATURE_BYTES
    return stored_size > MAX_TRACE_BYTES or len(serialized) > MAX_UNCOMPRESSED_BYTES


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

    return Input(
        kind=kind,
        root=Root.NONE,
        name=os.fsencode(package),
        pattern=os.fsencode(version.distributions),  # pip's names, by which readers look it up
        states=_short_hashes_of(accepted_versions),
        version=str(version),
    )


def secret_input(name: str, value: str) -> Input:
    """Describe a secret by a hash. Without one, no later call can be sure that it is unchanged."""
    writer = secret_hashes.user_id()
    secret_hash = secret_hashes.hash_secret(name, value, writer)
    states = () if secret_hash is None else (secret_hash,)
    return Input(Kind.SECRET, Root.NONE, os.fsencode(name), pattern=writer, states=states)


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
        streams_read: The packed number and position of each in-memory stream in the arguments that
            a hit has to move. A bare number, as version 0.2 stored it, means the stream's end.
    """

    inputs: tuple[Input, ...] = ()
    libraries: Libraries = Libraries()
    generator_changes: Annotated[tuple[GeneratorChange, ...], Size(3)] = ()
    place: Annotated[bytes, Size(STATE_BYTES)] = b""
    used_network: bool = False
    ttl_s: float | None = None
    streams_read: tuple[Annotated[bytes, Size(12, 12)] | int, ...] = ()

    def pack(self) -> bytes:
        """Serialize and compress the trace. An empty trace gives empty bytes.

        Raises:
            SerializationError: The trace is too large to store.
        """
        if self == _EMPTY_TRACE:
            return b""

        serialized = codec.dumps(codec.to_plain(self))
        compressed = zlib.compress(serialized)
        if _is_too_large_to_store(serialized=serialized, compressed=compressed):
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
    except ValueError, zlib.error:
        return None


_parse_with_cache = lru_cache(MAX_CACHED_TRACES)(_parse)


@lru_cache(MAX_CACHED_TRACES)
def repack_with_ttl(data: bytes, ttl_s: float) -> bytes:
    """Add the TTL of a result to its packed trace, which may be empty, and pack it again."""
    return replace(unpack_trace(data) or Trace(), ttl_s=ttl_s).pack()
