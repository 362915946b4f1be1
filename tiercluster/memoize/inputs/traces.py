"""The trace of a cached result: the inputs that were read to compute it, and its warnings.

A trace is stored in the result's envelope, so a read gets both in one round trip. The result is a
hit only if every input is as the run found it, as in ccache's direct mode. Otherwise the function
runs, and its new result is stored beside the old one: see `variants`.

See docs/design/inputs.md#traces.
"""

from __future__ import annotations

import glob
import os
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from fnmatch import fnmatchcase
from functools import lru_cache
from importlib import import_module
from typing import Annotated, Any, Final, NamedTuple, assert_never

from tiercluster.common import codec
from tiercluster.common.codec import Size
from tiercluster.errors import SerializationError
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.memoize.code.libraries import PYTHON, library_version
from tiercluster.memoize.code.origins import portable
from tiercluster.platforms.machines import host_name
from tiercluster.platforms.paths import os_path, slashed, spellings_of
from tiercluster.values.classes import class_named
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.pieces import Piece, views_for_sampling

from . import doubles, environment, files
from .depends_on import NoValidator
from .files import Listing
from .folders import Folder
from .held_names import strings_in
from .watching import Reader, Watch, is_watched, watches_of_file, watches_of_variable

STATE_BYTES: Final = 8
SIGNATURE_BYTES: Final = 16  # after the compressed trace; see `trust`
MAX_TRACE_BYTES: Final = MAX_VALUE_BYTES // 2  # compressed and signed
MAX_PLAIN_BYTES: Final = 16 * MAX_TRACE_BYTES
MAX_ITEMS: Final = 2**22  # CBOR items in a trace; an input takes about seven
MAX_CAVEATS: Final = 1000
MAX_ADVISORIES: Final = 256
MAX_KEPT: Final = 256  # traces that are kept in their parsed form
MAX_KEPT_BYTES: Final = 2048  # a larger packed trace is parsed anew each time
SAMPLES: Final = 64  # sections of a large result that are searched for a path
SAMPLE_BYTES: Final = 16 * 1024


class Kind(StrEnum):
    """What an input is; the value names it in explanations."""

    FILE = "file"
    OUTPUT = "output file"  # the run has written it
    OUTLINE = "size or time of the file"  # see `files.outline`
    PRESENCE = "existence of"  # the run has only tested for the file
    LINK = "target of the link"  # the run has resolved it
    TREE = "files below"  # their names; see `Folder.state`
    LISTING = "list of"
    GLOBAL = "global"  # that a plugin reads; see `DefaultKeys.note_globals`
    VARIABLE = "environment variable"
    SETTINGS = "environment variables"  # see `environment.named_settings`
    CHECKOUT = "location of the checkout"  # the result holds a path that depends on it
    DOUBLE = "presence of"  # see `doubles`
    UNTRACKED = "option untracked"  # a pattern of that option which has excluded an input
    PICKLED = "version of"  # Python, or a library whose objects are in the result's pickle
    LIBRARY = "library"  # this and the next are `advisories`
    SECRET = "secret"


HASHED: Final = (Kind.FILE, Kind.OUTPUT)
ON_DISK: Final = frozenset(
    (*HASHED, Kind.OUTLINE, Kind.PRESENCE, Kind.LINK, Kind.TREE, Kind.LISTING)
)


class Root(StrEnum):
    """What a path starts from. A relative path without one starts from the working directory."""

    NONE = ""
    PROJECT = "."
    HOME = "~"


@dataclass(frozen=True, slots=True)
class Input:
    """A file, environment variable or other external thing that a cached result depends on.

    Attributes:
        kind: What is checked.
        root: The directory that a path is relative to.
        name: A path, or the name of a variable or library, encoded by `os.fsencode`.
        pattern: The glob of a `Listing`, the kinds of files that count in a `Folder`,
            the distributions of a library, or the owner of a secret.
        states: The truncated hashes with which the result is still valid.
        version: A library's version, for messages.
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
        """The string that selects this library or variable in the ``untracked`` option."""
        return f"{'package' if self.kind is Kind.LIBRARY else 'env'}:{os.fsdecode(self.name)}"

    @property
    def change(self) -> str:
        """The input's name for a message that it has changed, with both versions for a library."""
        if not self.version:
            return self.label
        return f"{self.label} (from {self.version} to {self.present_version() or 'none'})"

    @property
    def label(self) -> str:
        name = os_path.join(self.root, os.fsdecode(self.name))
        if self.kind is Kind.LISTING:
            name = os_path.join(name, os.fsdecode(self.pattern))
        return f"{self.kind} {name}".rstrip()


def version_input(kind: Kind, package: str) -> Input:
    """Return the present version of a library, or of `PYTHON`, as an input."""
    version = library_version(package)
    texts = {str(version)}
    if kind is Kind.LIBRARY:  # a reader may not have imported it
        texts.add(version.installed)
    states = tuple(digest_of(text)[:STATE_BYTES] for text in sorted(texts))
    distributions = os.fsencode(version.distributions)
    return Input(kind, Root.NONE, os.fsencode(package), distributions, states, str(version))


def double_inputs() -> tuple[Input, ...]:
    """Return the test doubles that are in place, as inputs."""
    names = map(os.fsencode, sorted(doubles.in_place()))
    return tuple(ANYWHERE.as_it_is(Input(Kind.DOUBLE, Root.NONE, name)) for name in names)


def _can_import(package: str) -> bool:
    """Import a library that a pickle needs anyway, so that its loaded version is compared."""
    with suppress(Exception):  # raised by the library
        return package == PYTHON or bool(import_module(package))
    return False


@dataclass(frozen=True, slots=True)
class Trace:
    """The external inputs and the warnings of a function call, stored with its cached result.

    Attributes:
        inputs: A change of any of these makes the result a miss.
        caveats: The warnings that the call has caused, which each cache hit repeats.
        place: A hash of the host, checkout and working directory of the call, if it has inputs.
        advisories: The libraries and secrets whose change causes a warning, but no miss.
    """

    inputs: tuple[Input, ...] = ()
    caveats: Annotated[tuple[Caveat, ...], Size(MAX_CAVEATS)] = ()
    place: Annotated[bytes, Size(STATE_BYTES)] = b""
    advisories: Annotated[tuple[Input, ...], Size(MAX_ADVISORIES)] = ()

    def __post_init__(self) -> None:
        """Raise ValueError unless ``advisories`` holds only libraries and secrets.

        Readers check these inputs without verifying a signature. Any other kind would let an
        untrusted writer make readers look at their files.
        """
        for advisory in self.advisories:
            if advisory.kind not in (Kind.LIBRARY, Kind.SECRET):
                raise ValueError(f"a {advisory.kind} is no advisory")

    def packed(self) -> bytes:
        """Serialize and compress the trace. An empty trace gives empty bytes.

        A trace is stored with a cached result, and lists the files and environment variables that
        were read to compute it.

        Raises:
            SerializationError: The trace is too large to store.
        """
        if not (self.inputs or self.caveats or self.advisories):
            return b""
        plain = codec.dumps(codec.to_plain(self))
        data = zlib.compress(plain)
        if len(data) + SIGNATURE_BYTES > MAX_TRACE_BYTES or len(plain) > MAX_PLAIN_BYTES:
            raise SerializationError(
                f"the names of its {len(self.inputs):,} inputs are too long to be stored; list "
                "their directory in untracked=, and a file that changes with them in depends_on="
            )
        return data


def unpacked(data: bytes) -> Trace | None:
    """Parse a packed trace; None if it is malformed or from another release.

    A trace is stored with a cached result, and lists the files and environment variables that were
    read to compute it.
    """
    return _kept(data) if len(data) <= MAX_KEPT_BYTES else _parsed(data)


def _parsed(data: bytes) -> Trace | None:
    try:
        plain = zlib.decompressobj().decompress(data, MAX_PLAIN_BYTES)
        return codec.from_plain(Trace, codec.loads(plain, MAX_PLAIN_BYTES, MAX_ITEMS))
    except (ValueError, zlib.error):
        return None


_kept = lru_cache(MAX_KEPT)(_parsed)


@lru_cache(2)  # the items of a batch mostly have the same, and each is extended at most twice
def _extended(data: bytes, inputs: tuple[Input, ...], place: bytes) -> bytes:
    trace = unpacked(data) or Trace()
    return replace(trace, inputs=(*trace.inputs, *inputs), place=place).packed()


class Surroundings(NamedTuple):
    """Checks whether the inputs recorded with cached results are unchanged in this process.

    Attributes:
        project: The directory of the function's checkout with a final slash, or empty.
        untracked: The patterns in the function's ``untracked`` option.
        settings: Returns the environment variables that the function's code names.
        of_global: Returns the hash of the variable ``module.name``.
        secret: Returns the present state of a secret, or None if that is unknown.
    """

    project: str
    untracked: Collection[str]
    settings: Callable[[], dict[str, str]]
    of_global: Callable[[str], bytes | None] = lambda _: None
    secret: Callable[[Input], bytes | None] = lambda _: None

    def place(self) -> bytes:
        """Return a hash of the host, checkout and working directory, which tells writers apart."""
        directories = map(os.fsencode, (self.project, files.working_directory()))
        return digest_of([host_name(), *directories])[:STATE_BYTES]

    def spellings(self) -> frozenset[str]:
        """Return the path prefixes that are specific to this user or checkout of the project.

        Those are the paths in the home, in the checkout, and in the directories beside or above
        the checkout. A directory just below the root, such as /mnt, is taken to be common to all,
        unless the checkout is directly in it.
        """
        return _own_starts(self.project, self.start_of(Root.HOME))

    def tied(self, data: bytes) -> bytes:
        """Add the checkout's location to a result's serialized inputs, so other checkouts miss.

        This is for a result that contains a path in the checkout. Cache keys have such paths in
        relative form, so a colleague would otherwise get the result, and go on to use the files of
        this checkout.
        """
        return self.extended(data, (self.as_it_is(Input(Kind.CHECKOUT, Root.NONE, b"")),))

    def extended(self, data: bytes, inputs: tuple[Input, ...]) -> bytes:
        """Add inputs to a serialized trace, which may be empty, and serialize it again.

        A trace is stored with a cached result, and lists the files and environment variables that
        were read to compute it.
        """
        return _extended(data, inputs, self.place())

    def untracked_by(self, thing: str) -> str:
        """Return the pattern in the ``untracked`` option that excludes an input; else empty.

        ``thing`` is an absolute path, ``env:NAME`` or ``package:NAME``.
        """
        matching = (pattern for pattern in self.untracked if self._matches(thing, pattern))
        return min(matching, default="")

    def _matches(self, thing: str, pattern: str) -> bool:
        if thing.startswith("package:"):
            return fnmatchcase(thing, pattern)
        if thing.startswith("env:"):
            return fnmatchcase(thing, pattern) or fnmatchcase(thing.removeprefix("env:"), pattern)
        if "/" not in slashed(pattern):
            return fnmatchcase(os_path.basename(thing), pattern)
        starts = (files.working_directory(), self.project or "/")
        wholes = (os_path.join(glob.escape(start), os_path.expanduser(pattern)) for start in starts)
        return any(
            fnmatchcase(thing, whole) or fnmatchcase(thing, f"{whole}/*")
            for whole in map(os_path.normpath, wholes)
        )

    def changed(self, inputs: Sequence[Input], *, if_unknown: bool = True) -> list[Input]:
        """Return the inputs that have changed since a cached result was computed.

        Args:
            inputs: The files, variables and other inputs that were recorded with the result.
            if_unknown: Whether an input that cannot be checked counts as changed.
        """
        return [
            recorded
            for recorded, state in zip(inputs, self.states(inputs), strict=True)
            if (if_unknown if state is None else state not in recorded.states)
            if not self._is_left_out(recorded)
        ]

    def as_it_is(self, wanted: Input) -> Input:
        """Return a copy of an input, such as a file, with the hash of its current state."""
        (state,) = self.states([wanted])
        return replace(wanted, states=() if state is None else (state,))

    def states(self, inputs: Sequence[Input]) -> list[bytes | None]:
        """Return the present state of each input, or None if it is unknown. This reads files."""
        hashes: dict[str, bytes] = {}
        if paths := [self.path_of(file) for file in inputs if file.kind in HASHED]:
            with suppress(NoValidator):
                hashes = files.states(paths)  # together, since they are hashed in parallel
        found = [self._state(wanted, hashes) for wanted in inputs]
        return [state and state[:STATE_BYTES] for state in found]

    def _state(self, wanted: Input, hashes: Mapping[str, bytes]) -> bytes | None:
        name = os.fsdecode(wanted.name)
        match wanted.kind:
            case Kind.FILE | Kind.OUTPUT:
                state = hashes.get(self.path_of(wanted))
            case Kind.OUTLINE:
                state = files.outline(self.path_of(wanted))
            case Kind.PRESENCE:
                state = files.presence(self.path_of(wanted))
            case Kind.LINK:
                state = self._target_of(self.path_of(wanted))
            case Kind.TREE:
                folder = Folder(self.path_of(wanted), self.untracked_by)
                state = folder.state(os.fsdecode(wanted.pattern).split())
            case Kind.LISTING:
                state = digest_of(self._listing(wanted).names())
            case Kind.GLOBAL:
                state = self.of_global(name)
            case Kind.VARIABLE:
                state = environment.value_digest(os.environ.get(name))
            case Kind.SETTINGS:
                state = settings_digest(self.settings())
            case Kind.CHECKOUT:
                state = digest_of([self.project, self.start_of(Root.HOME)])
            case Kind.DOUBLE:
                state = digest_of(name in doubles.in_place())
            case Kind.UNTRACKED:
                state = digest_of(name in self.untracked)
            case Kind.PICKLED:
                state = digest_of(wanted.present_version()) if _can_import(name) else None
            case Kind.LIBRARY:
                state = digest_of(version) if (version := wanted.present_version()) else None
            case Kind.SECRET:
                state = self.secret(wanted)
            case _:
                assert_never(wanted.kind)
        return state

    def _target_of(self, link: str) -> bytes:
        if not os_path.lexists(link):
            return files.ABSENT
        project = self.project and os_path.join(os_path.realpath(self.project), "")
        return digest_of(portable(os_path.realpath(link), project))

    def _is_left_out(self, recorded: Input) -> bool:
        """Return whether the function's ``untracked`` option now excludes a recorded input.

        The user may have extended the option since the result was stored.
        """
        if not self.untracked:
            return False
        if recorded.kind in ON_DISK:
            return bool(self.untracked_by(os_path.abspath(self.path_of(recorded))))
        has_option = recorded.kind in (Kind.VARIABLE, Kind.SETTINGS, Kind.LIBRARY, Kind.SECRET)
        return has_option and bool(self.untracked_by(recorded.option))

    def path_of(self, recorded: Input) -> str:
        if recorded.root is Root.NONE:
            return os.fsdecode(recorded.name)
        return self.start_of(recorded.root) + os.fsdecode(recorded.name)

    def start_of(self, root: Root) -> str:
        return self.project if root is Root.PROJECT else os_path.expanduser("~/")

    def _listing(self, recorded: Input) -> Listing:
        return Listing(self.path_of(recorded), os.fsdecode(recorded.pattern))

    def pass_on(self, inputs: Sequence[Input]) -> None:
        """Report these inputs to the cached functions that are running around this call."""
        if not is_watched():
            return
        for recorded in inputs:
            name = self.path_of(recorded)
            watches = watches_of_file if recorded.kind in ON_DISK else watches_of_variable
            for watch in watches(name):
                self._note(watch, recorded, name)

    def _note(self, watch: Watch, recorded: Input, name: str) -> None:
        match recorded.kind:
            case Kind.FILE | Kind.OUTLINE:
                watch.note_read(name, Reader.USER)
            case Kind.OUTPUT:
                watch.note_write(name, Reader.USER)
            case Kind.LINK | Kind.PRESENCE:
                watch.note_lookup(name, "link" if recorded.kind is Kind.LINK else "present")
            case Kind.TREE:
                watch.note_folder(name, os.fsdecode(recorded.pattern))
            case Kind.LISTING:
                watch.note_listing(self._listing(recorded), Reader.USER)
            case Kind.GLOBAL:
                watch.globals[name] = recorded.states
            case Kind.VARIABLE:
                watch.note_variable(name, os.environ.get(name), Reader.USER)
            case Kind.SETTINGS:  # the call has iterated over `os.environ`
                watch.copied = watch.copied or set()
            case Kind.DOUBLE:  # each run lists them itself
                pass
            case Kind.CHECKOUT | Kind.UNTRACKED | Kind.PICKLED | Kind.LIBRARY | Kind.SECRET:
                pass
            case _:
                assert_never(recorded.kind)


ANYWHERE: Final = Surroundings("", frozenset(), dict)  # without a checkout or options


@lru_cache(MAX_KEPT)
def _own_starts(project: str, home: str) -> frozenset[str]:
    starts = {home}
    if project:
        for path in (project, os_path.realpath(project)):
            segments = path.rstrip("/").split("/")  # the first is empty, or a drive
            starts.add("/".join(segments[: 3 if len(segments) > 3 else 2]) + "/")
    return frozenset(text for start in starts - {"/"} for text in spellings_of(start))


def holds_path(starts: frozenset[str], value: Any, buffers: Sequence[Piece]) -> bool:
    """Return whether a result contains a path that begins with one of the prefixes ``starts``.

    This searches the strings in ``value``, and samples of its serialized form in ``buffers``.
    """
    kind: type = type(value)
    if not starts or (kind is class_named("numpy:ndarray") and value.dtype.kind == "f"):
        return False  # searching an array of floats would take as long as writing it
    if any(start in text or text == start[:-1] for text in strings_in(value) for start in starts):
        return True
    return any(start in sample for sample in _samples(buffers) for start in _encoded(starts))


@lru_cache(MAX_KEPT)
def _encoded(texts: frozenset[str]) -> tuple[bytes, ...]:
    """Encode the texts as file names, and as in NumPy's arrays."""
    return *map(os.fsencode, texts), *(text.encode("utf-32-le", "replace") for text in texts)


def _samples(buffers: Sequence[Piece]) -> Iterator[bytes]:
    step = max(sum(map(len, buffers)) // SAMPLES, SAMPLE_BYTES)
    for buffer in views_for_sampling(buffers, step):
        for start in range(0, len(buffer), step):
            yield buffer[start : start + SAMPLE_BYTES].tobytes()


def settings_digest(settings: dict[str, str]) -> bytes:
    return digest_of(sorted((name, environment.value_digest(settings[name])) for name in settings))
