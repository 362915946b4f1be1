"""Decides whether a stored trace may be checked, and checks it.

A trace tells the reader what to look at, and its writer can see whether the call then hits. So a
trace is followed freely only if one of the reader's secrets has signed it. Any other may ask only
about what the reader's own call names. If it asks for more, it is a miss whatever the answers.

See docs/decisions/0091-whose-traces-are-followed.md.
"""

from __future__ import annotations

import hmac
import os
import re
import secrets
import zoneinfo
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import cached_property, partial
from itertools import filterfalse
from typing import Final, NamedTuple, assert_never
from weakref import WeakValueDictionary, ref

from tiercluster.calls.api import Api
from tiercluster.common.clock import cpu_time
from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.memoize.catalog.catalog import DEFAULT_KEY
from tiercluster.memoize.code.file_names import MAX_NAME_CHARS
from tiercluster.memoize.code.libraries import PYTHON
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.inputs import environment, files
from tiercluster.memoize.inputs.files import Listing
from tiercluster.memoize.inputs.named_files import NATIVE_SUFFIXES
from tiercluster.memoize.inputs.traces import (
    MAX_KEPT_BYTES,
    ON_DISK,
    SIGNATURE_BYTES,
    Input,
    Kind,
    Trace,
    unpacked,
)
from tiercluster.platforms.paths import is_remote, os_path
from tiercluster.store.steps import FileWork, Procedure
from tiercluster.values.keys import encode_key
from tiercluster.values.signed import VARIABLE

from .advisories import MAX_REMEMBERED
from .default_keys import Call, DefaultKeys
from .function_keys import FunctionKeys

MAX_STATES: Final = 3  # of one input: as it was, absent, and empty
MAX_DEPTH: Final = 8  # of a pattern, which a visitor may have passed as an argument
MAX_REPEATS: Final = 8  # of one file or listing, which a run may record under several names

_OF_PROCESS = secrets.token_bytes()  # the secret of a user who cannot keep one
_OF_ANY_DIRECTORY = frozenset(f"*{suffix}" for suffix in ("", *NATIVE_SUFFIXES))
_OF_ANY_PICKLE = (Kind.PICKLED, PYTHON.encode())  # default keys show that version anyway
_OF_FILES = (Kind.FILE, Kind.OUTLINE)
# The standard library reads these public tables for the user's code.
_TIME_ZONES = tuple(os_path.join(directory, "") for directory in zoneinfo.TZPATH)
_MEDIA_TYPES = re.compile(r"/etc/(\w+/)?mime\.types")
_TEMPLATE = re.compile(r".*(\{\}|[*?]).*\.\w+")  # without a suffix, it may be any message


class _Comparison(NamedTuple):
    """A check of some advisories.

    Attributes:
        call: If they include secrets, the call at whose end the check is void.
    """

    call: ref[Call] | None
    is_unchanged: bool


class Trust:
    """Signs and checks the traces of one function."""

    def __init__(self, api: Api, keys: FunctionKeys) -> None:
        self._api = api
        self._keys = keys
        self._calls = WeakValueDictionary[bytes, Call]()
        # Most pickles of a function ask the same, which needs a signature only the first time.
        self._usual_versions: tuple[Input, ...] = ()
        self._compared = Recent[tuple[Input, ...], _Comparison](MAX_REMEMBERED)

    def signed(self, call: Call, data: bytes) -> bytes:
        """A packed trace with its signature, which `unpacked` passes over."""
        if _without_inputs(data):  # anybody's is followed, and equal ones are checked only once
            return data + bytes(SIGNATURE_BYTES)
        return signed_trace(self._secrets[0], encode_key(call.key), data)

    def accepts(self, encoded_key: bytes, data: bytes) -> Procedure[bool]:
        """Whether a result with this trace is a hit. If so, do what its run would have done: warn,
        and let the enclosing runs see its inputs."""
        scheme = self._keys.scheme
        if (trace := unpacked(data[:-SIGNATURE_BYTES])) is None:
            return False
        if trace.inputs:
            if not (yield from self._holds(encoded_key, data, trace)):
                scheme.has_outdated = scheme.has_variants
                return False
            scheme.surroundings.pass_on(trace.inputs)
        for caveat in trace.caveats:
            if caveat.name not in scheme.surroundings.untracked:
                self._keys.caveats.add(caveat)
        if trace.advisories:
            self._advise(encoded_key, trace.advisories)
        return True

    def _advise(self, encoded_key: bytes, recorded: tuple[Input, ...]) -> None:
        """Warn of changes. Libraries are compared once, and secrets once in each call."""
        advisories = self._keys.advisories
        advisories.pass_on(recorded)
        last = self._compared.get(recorded)
        if last and (last.call is None or last.call()):
            return
        has_secrets = any(advisory.kind is Kind.SECRET for advisory in recorded)
        call = self._call_at(encoded_key) if has_secrets else None
        changed = advisories.changed(recorded, call)
        self._keys.caveats.add(*map(advisories.caveat, changed))
        self._compared.put(recorded, _Comparison(ref(call) if call else None, not changed))

    def is_lasting(self, data: bytes) -> bool:
        """Return whether a trace that was just accepted needs no check at further hits."""
        if (trace := _without_inputs(data[:-SIGNATURE_BYTES])) is None:
            return False
        last = self._compared.get(trace.advisories)
        return last is not None and last.is_unchanged

    def objections(self, call: Call, data: bytes, trace: Trace) -> list[str]:
        """The labels of the inputs that make a result miss. ``data``: the stored form of its trace.
        This reads files."""
        if not self._is_signed(call, data) and (refused := self._refused(call, trace.inputs)):
            return [f"{refused.label} (unchecked: the writer does not share your {VARIABLE})"]
        began = cpu_time()
        changed = self._keys.scheme.surroundings_of(call).changed(trace.inputs)
        call.add_file_time(cpu_time() - began)
        return list(dict.fromkeys(recorded.change for recorded in changed))

    def _holds(self, encoded_key: bytes, data: bytes, trace: Trace) -> Procedure[bool]:
        if trace.inputs == self._usual_versions:
            return not self._keys.scheme.surroundings.changed(trace.inputs)
        if (call := self._call_at(encoded_key)) is None:
            return False
        check = partial(self.objections, call, data, trace)
        reads_files = any(recorded.kind in ON_DISK for recorded in trace.inputs)
        if (yield FileWork(check)) if reads_files else check():
            return False
        if all(recorded.kind is Kind.PICKLED for recorded in trace.inputs):
            self._usual_versions = trace.inputs
        return True

    def _refused(self, call: Call, inputs: Sequence[Input]) -> Input | None:
        """Return an input that a stranger may not ask about. A custom key names none."""
        asked = [wanted for wanted in inputs if (wanted.kind, wanted.name) != _OF_ANY_PICKLE]
        asked.sort(key=lambda wanted: wanted.kind is not Kind.LISTING)
        if not asked or not isinstance(default := self._keys.scheme, DefaultKeys):
            return next(iter(asked), None)
        return next(filterfalse(_Named(default, call, asked).allows, asked), None)

    def _call_at(self, encoded_key: bytes) -> Call | None:
        if not isinstance(default := self._keys.scheme, DefaultKeys):
            return Call((), {}, encoded_key.removeprefix(self._api.space.prefix))
        if call := self._calls.get(encoded_key[:-1]):  # in whichever variant
            return call
        alive = filter(None, (one() for one in default.calls.copy()))
        calls = {self._api.space.encode_key(one.key)[:-1]: one for one in alive if one.key}
        self._calls.update(calls)  # all at once, for the other items of a batch
        return calls.get(encoded_key[:-1])

    def _is_signed(self, call: Call, data: bytes) -> bool:
        key = encode_key(call.key)
        right = (signed_trace(secret, key, data[:-SIGNATURE_BYTES]) for secret in self._secrets)
        return any(hmac.compare_digest(signed, data) for signed in right)

    @cached_property
    def _secrets(self) -> tuple[bytes, ...]:
        """Those of the client, then the user's own. The first one signs."""
        # Imported late: a client that checks no trace needs nothing of a local cache.
        from tiercluster.calls.local_secret import LocalSecret, existing_keys  # noqa: PLC0415
        from tiercluster.store import local_directory  # noqa: PLC0415

        with suppress(SerializationError):
            secret = self._api.options.secret or LocalSecret(
                local_directory.LocalDirectory(local_directory.default_parent())
            )
            return (*secret.keys(), *existing_keys(self._api.store.directory))
        return (_OF_PROCESS,)


def _without_inputs(packed: bytes) -> Trace | None:
    """Return a small trace if it has no inputs. A large one is not worth parsing again."""
    trace = unpacked(packed) if len(packed) <= MAX_KEPT_BYTES else None
    return trace if trace and not trace.inputs else None


def signed_trace(secret: bytes, key: bytes, data: bytes) -> bytes:
    """Sign a trace for a key. The namespace is left out, since an import may choose another."""
    if DEFAULT_KEY.fullmatch(key):
        key = key[:-1]  # and another variant
    message = b"trace %d %b%b" % (len(key), key, data)
    return data + hmac.digest(secret, message, "sha256")[:SIGNATURE_BYTES]


class _Named:
    """What one call names in its code, globals and arguments, and in the variables named there."""

    def __init__(self, default: DefaultKeys, call: Call, inputs: Sequence[Input]) -> None:
        self._surroundings = default.surroundings_of(call)
        self._inputs = inputs
        self._trees = set(map(os_path.abspath, call.trees))
        self._names = default.names_of(call, ())
        asked = {os.fsdecode(one.name) for one in inputs if one.kind is Kind.VARIABLE}
        self._variables = self._named_among(asked) if asked else asked
        if settings := list(filter(environment.may_be_named, self._variables)):
            self._names = default.names_of(call, list(map(os.getenv, settings)))
        self._spellings = self._names.spellings()
        # As in the command "sort data/a.txt".
        self._spellings |= {word for one in self._spellings for word in one.split() if "." in word}
        self._segments = {part for one in self._spellings for part in one.split("/")}
        self._segments.update(("", os.curdir, os.pardir), files.working_directory().split("/"))
        self._listed: set[str] = set()
        self._repeats = Counter[tuple[int, int, bytes]]()

    def allows(self, one: Input) -> bool:
        """Whether the call's own run might record this input. Ask once for each, listings first."""
        if len(one.states) > MAX_STATES or len(one.name + one.pattern) > MAX_NAME_CHARS:
            return False
        match one.kind:
            case Kind.FILE | Kind.OUTPUT | Kind.OUTLINE | Kind.PRESENCE | Kind.LINK:
                return not one.pattern and self._allows_file(one) and self._count(one)
            case Kind.TREE:
                path = self._path_of(one)
                is_named = path in self._trees or bool(self._names.directory_above(path))
                is_allowed = is_named and self._allows_file(one)
                return is_allowed and self._count(replace(one, pattern=b""))
            case Kind.LISTING:
                return self._allows_listing(one) and self._count(one)
            case Kind.VARIABLE:
                return os.fsdecode(one.name) in self._variables
            case Kind.SETTINGS | Kind.CHECKOUT:  # the reader chooses what these stand for
                return self._kinds[one.kind] == 1
            case Kind.UNTRACKED:
                return True
            case Kind.PICKLED | Kind.LIBRARY | Kind.SECRET:  # a hit would tell what is here
                return False
            case _:
                assert_never(one.kind)

    @cached_property
    def _kinds(self) -> Counter[Kind]:
        return Counter(one.kind for one in self._inputs)

    def _count(self, one: Input) -> bool:
        """Count a file or a listing. False if the trace has it too often, under whatever names."""
        if (status := files.status_of(self._surroundings.path_of(one))) is None:
            return True
        work = status.st_dev, status.st_ino, one.pattern
        self._repeats[work] += 1
        return self._repeats[work] <= MAX_REPEATS

    def _named_among(self, variables: set[str]) -> set[str]:
        named = {*map(str.upper, self._names.spellings()), *self._names.variables()}
        named.update(map(str.upper, self._surroundings.settings()))
        return {
            name
            for name in variables
            if name.upper() in named
            or environment.OF_PYTHON.fullmatch(name)
            or self._is_of_client(name)
            if not is_secret(name, os.getenv(name))
        }

    def _is_of_client(self, name: str) -> bool:
        """Return whether a variable chooses a service, and is unset or of a library in the code."""
        if not environment.selects_service(name):
            return False
        library = name.partition("_")[0].lower()
        is_named = any(word.lower().endswith(library) for word in self._names.words)
        return name not in os.environ or (bool(library) and is_named)

    def _allows_file(self, one: Input) -> bool:
        if not (path := self._path_of(one)):
            return False
        if self._is_named(one, path) or path in self._side_files:
            return True
        if path.startswith(_TIME_ZONES) or _MEDIA_TYPES.fullmatch(path):
            return True
        directory, name = os_path.split(os.fsdecode(one.name))
        is_open = self._is_spelled(directory) and not _holds_home(os_path.dirname(path))
        matches = not name.startswith(".") and any(map(partial(fnmatchcase, name), self._templates))
        return (is_open and matches) or path in self._listed

    def _allows_listing(self, one: Input) -> bool:
        path = self._path_of(one)
        if not path or _holds_home(path) or not self._is_named(one, path):
            return False
        pattern = os.fsdecode(one.pattern)
        may_descend = "rglob" in self._names.words or "**" in self._segments
        is_deep = may_descend or self._names.directory_above(path)
        rest = pattern.removeprefix("**/") if is_deep else pattern
        if rest not in self._patterns and pattern not in self._patterns:
            return False
        if "**" in pattern and not files.is_searchable(path):
            return False
        if any(one.endswith(rest) for one in self._spellings if rest != "*"):
            self._listed.update(Listing(path, pattern).paths())  # the call's own pattern names them
        return True

    def _path_of(self, one: Input) -> str:
        """Its absolute path. Empty for a file of the kernel, which may have no end, and for a
        detour such as ``private/../data``, which would test for the first directory."""
        name = os.fsdecode(one.name)
        whole = os_path.join(files.working_directory(), self._surroundings.path_of(one))
        path = os_path.normpath(re.sub("^/+", "/", whole))
        is_direct = (
            "\0" not in name and name in ("", os_path.normpath(name)) and not is_remote(name)
        )
        return path if is_direct and not files.is_of_kernel(f"{path}/") else ""

    def _is_named(self, one: Input, path: str) -> bool:
        """Whether the call spells out a path, or names a directory in which it is not hidden."""
        if self._is_spelled(os.fsdecode(one.name)):
            return True
        above = self._names.directory_above(path)
        return bool(above) and "/." not in path[len(above) - 1 :]

    def _is_spelled(self, name: str) -> bool:
        return self._segments.issuperset(name.split("/"))

    @cached_property
    def _templates(self) -> list[str]:
        return [one.replace("{}", "*") for one in self._segments if _TEMPLATE.fullmatch(one)]

    @cached_property
    def _patterns(self) -> set[str]:
        found = {Listing.of(one, "").pattern for one in self._spellings} | _OF_ANY_DIRECTORY
        return {one for one in found if one.count("/") < MAX_DEPTH and os.pardir not in one}

    @cached_property
    def _side_files(self) -> set[str]:
        """Those of the files in the trace, each of which must be allowed in its turn."""
        paths = (self._path_of(one) for one in self._inputs if one.kind in _OF_FILES)
        return {side for path in paths for side in files.side_files(path)}


def _holds_home(directory: str) -> bool:
    """Whether this is the home or above it, and the program does not work there. Most paths lead
    through these, so spelling them out names nothing in them."""
    is_above = os_path.expanduser("~/").startswith(os_path.join(directory, ""))
    return is_above and directory != files.working_directory()
