"""Decides whether a stored trace may be checked, and checks it.

A trace is stored with a cached result, and lists the files and environment variables that were read
to compute it.

A trace tells the reader what to look at, and its writer can see whether the call then hits. So a
trace is followed freely only if one of the reader's secrets has signed it. Any other may ask only
about what the reader's own call names. If it asks for more, it is a miss whatever the answers.

See docs/design/inputs.md#trust.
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
from tiercluster.memoize.code.file_names import MAX_NAME_CHARS
from tiercluster.memoize.code.libraries import PYTHON
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.inputs import environment, files
from tiercluster.memoize.inputs.files import Listing
from tiercluster.memoize.inputs.traces import (
    MAX_CACHED_TRACE_BYTES,
    ON_DISK,
    SIGNATURE_BYTES,
    Input,
    Kind,
    Trace,
    unpack_trace,
)
from tiercluster.operations.steps import FileWork, Procedure
from tiercluster.platforms.paths import is_remote, os_path
from tiercluster.values.keys import encode_key
from tiercluster.values.result_keys import parse_default_key, without_variant
from tiercluster.values.signed import VARIABLE

from .advisories import MAX_REMEMBERED
from .default_keys import Call, DefaultKeys
from .function_keys import FunctionKeys

MAX_STATES: Final = 3  # accepted states of one input: as it was, absent, and empty
MAX_DEPTH: Final = 8  # directory levels in a glob pattern, which may be an untrusted argument
MAX_REPEATS: Final = 8  # how often a trace may list one file or listing, under different names

_OF_PROCESS = secrets.token_bytes()  # the signing key if none can be kept on the disk
# Any trace may check the version of Python, which default keys reveal anyway.
_OF_ANY_PICKLE = (Kind.PICKLED, PYTHON.encode())
_OF_FILES = (Kind.FILE, Kind.SIZE_AND_TIME)
# The standard library reads these public tables for the user's code.
_TIME_ZONES = tuple(os_path.join(directory, "") for directory in zoneinfo.TZPATH)
_MEDIA_TYPES = re.compile(r"/etc/(\w+/)?mime\.types")
_TEMPLATE = re.compile(r".*(\{\}|[*?]).*\.\w+")  # without a suffix, it may be any message


class _Comparison(NamedTuple):
    """Records that a result's libraries and secrets were compared with the current ones.

    Attributes:
        call: If secrets were compared, the call during which the outcome is valid.
    """

    call: ref[Call] | None


class Trust:
    """Signs and checks the traces of one function.

    A trace is stored with a cached result, and lists the files and environment variables that were
    read to compute it. The signature keeps other writers of the cache from making a reader probe
    arbitrary files.
    """

    def __init__(self, api: Api, keys: FunctionKeys) -> None:
        self._api = api
        self._keys = keys
        self._calls = WeakValueDictionary[bytes, Call]()
        # Most pickles of a function need the same library versions. The signature is verified only
        # the first time that these are checked.
        self._usual_versions: tuple[Input, ...] = ()
        self._compared = Recent[tuple[Input, ...], _Comparison](MAX_REMEMBERED)

    def signed(self, call: Call, data: bytes) -> bytes:
        """Return a serialized trace with its signature appended.

        A trace is stored with a cached result, and lists the files and environment variables that
        were read to compute it.
        """
        # Such a trace needs no signature, and equal bytes are checked only once.
        if _without_inputs(data):
            return data + bytes(SIGNATURE_BYTES)
        return signed_trace(self._secrets[0], encode_key(call.key), data)

    def accepts(self, encoded_key: bytes, data: bytes) -> Procedure[bool]:
        """Return whether a cached result is still valid, given its recorded inputs in ``data``.

        If so, repeat the warnings of its run, and report its inputs to the cached functions that
        are running around this call.
        """
        scheme = self._keys.scheme
        if (trace := unpack_trace(data[:-SIGNATURE_BYTES])) is None:
            return False
        if trace.inputs:
            if not (yield from self._holds(encoded_key, data, trace)):
                scheme.has_outdated = scheme.has_variants
                return False
            scheme.input_checker.report_to_callers(trace.inputs)
        for caveat in trace.caveats:
            if caveat.name not in scheme.input_checker.untracked:
                self._keys.caveats.add(caveat)
        if trace.advisories:
            self._advise(encoded_key, trace.advisories)
        return True

    def _advise(self, encoded_key: bytes, recorded: tuple[Input, ...]) -> None:
        """Warn if library versions or secrets have changed since a cached result was computed.

        The comparison of libraries is remembered. Secrets are compared again in each call.
        """
        advisories = self._keys.advisories
        advisories.pass_on(recorded)
        last = self._compared.get(recorded)
        if last and (last.call is None or last.call()):
            return
        has_secrets = any(advisory.kind is Kind.SECRET for advisory in recorded)
        call = self._call_at(encoded_key) if has_secrets else None
        changed = advisories.changed(recorded, call)
        self._keys.caveats.add(*map(advisories.caveat, changed))
        self._compared.put(recorded, _Comparison(ref(call) if call else None))

    def is_lasting(self, data: bytes) -> bool:
        """Return whether a trace that was just accepted needs no check at further hits.

        A trace is stored with a cached result, and lists the files and environment variables that
        were read to compute it. It needs no further check if it lists only library versions, and
        those have been compared.
        """
        if (trace := _without_inputs(data[:-SIGNATURE_BYTES])) is None:
            return False
        last = self._compared.get(trace.advisories)
        # A program may switch to another secret between two calls.
        return last is not None and last.call is None

    def objections(self, call: Call, data: bytes, trace: Trace) -> list[str]:
        """Return the names of the changed or uncheckable inputs that make a cached result a miss.

        This reads files. A trace is stored with a cached result, and lists the files and
        environment variables that were read to compute it.

        Args:
            call: The reader's call.
            data: The trace as it is stored, with its signature.
            trace: The same trace, parsed.
        """
        if not self._is_signed(call, data) and (refused := self._refused(call, trace.inputs)):
            return [f"{refused.label} (unchecked: the writer does not share your {VARIABLE})"]
        began = cpu_time()
        changed = self._keys.scheme.input_checker_for(call).find_changed(trace.inputs)
        call.add_file_time(cpu_time() - began)
        return list(dict.fromkeys(recorded.change for recorded in changed))

    def _holds(self, encoded_key: bytes, data: bytes, trace: Trace) -> Procedure[bool]:
        """Return whether all inputs that were recorded with a cached result are unchanged.

        The answer is also False if the list lacks a trusted signature, and asks about inputs that
        the reader's own call does not name.
        """
        if trace.inputs == self._usual_versions:
            return not self._keys.scheme.input_checker.find_changed(trace.inputs)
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
        """Return the first input that an untrusted trace may not make us check, or None.

        A trace, the list of inputs stored with a cached result, is untrusted if none of the
        reader's secrets has signed it. Its writer could use it to probe the reader's files.

        Under a custom key, only the version of Python and test doubles may be checked.
        """
        asked = [wanted for wanted in inputs if (wanted.kind, wanted.name) != _OF_ANY_PICKLE]
        asked = [wanted for wanted in asked if wanted.kind is not Kind.DOUBLE]
        asked.sort(key=lambda wanted: wanted.kind is not Kind.LISTING)
        if not asked or not isinstance(default := self._keys.scheme, DefaultKeys):
            return next(iter(asked), None)
        return next(filterfalse(_Named(default, call, asked).allows, asked), None)

    def _call_at(self, encoded_key: bytes) -> Call | None:
        """Return the call in progress that has this key, if any."""
        if not isinstance(default := self._keys.scheme, DefaultKeys):
            return Call((), {}, encoded_key.removeprefix(self._api.space.prefix))
        if call := self._calls.get(without_variant(encoded_key)):
            return call
        alive = filter(None, (reference() for reference in default.calls.copy()))
        calls = {
            without_variant(self._api.space.encode_key(call.key)): call
            for call in alive
            if call.key
        }
        self._calls.update(calls)  # all at once, for the other items of a batch
        return calls.get(without_variant(encoded_key))

    def _is_signed(self, call: Call, data: bytes) -> bool:
        key = encode_key(call.key)
        right = (signed_trace(secret, key, data[:-SIGNATURE_BYTES]) for secret in self._secrets)
        return any(hmac.compare_digest(signed, data) for signed in right)

    @cached_property
    def _secrets(self) -> tuple[bytes, ...]:
        """The client's signing keys, followed by the user's local ones. The first key signs."""
        # Imported late: a client that checks no trace needs nothing of a local cache.
        from tiercluster.calls.local_secret import LocalSecret, existing_keys  # noqa: PLC0415
        from tiercluster.operations import local_directory  # noqa: PLC0415

        with suppress(SerializationError):
            secret = self._api.options.secret or LocalSecret(
                local_directory.LocalDirectory(local_directory.default_parent())
            )
            return (*secret.keys(), *existing_keys(self._api.store.directory))
        return (_OF_PROCESS,)


def _without_inputs(packed: bytes) -> Trace | None:
    """Parse a serialized trace; return None if it lists inputs, or is too large to parse quickly.

    A trace is stored with a cached result, and lists the files and environment variables that were
    read to compute it. A trace without such inputs holds only what is needed for warnings.
    """
    trace = unpack_trace(packed) if len(packed) <= MAX_CACHED_TRACE_BYTES else None
    return trace if trace and not trace.inputs else None


def signed_trace(secret: bytes, key: bytes, data: bytes) -> bytes:
    """Append an HMAC that binds a result's serialized list of inputs to its cache key.

    The HMAC omits the namespace and the last digit of a default key, because importing an archive
    may change both.
    """
    if parse_default_key(key):
        key = without_variant(key)
    message = b"trace %d %b%b" % (len(key), key, data)
    return data + hmac.digest(secret, message, "sha256")[:SIGNATURE_BYTES]


class _Named:
    """Decides which inputs an untrusted trace may list: only those that the reader's call names.

    A trace, the list of inputs stored with a cached result, is untrusted if none of the reader's
    secrets has signed it.

    The names come from the call's code, globals and arguments, and from the environment variables
    that those mention.
    """

    def __init__(self, default: DefaultKeys, call: Call, inputs: Sequence[Input]) -> None:
        self._input_checker = default.input_checker_for(call)
        self._inputs = inputs
        self._names = default.names_of(call, ())
        variables = (recorded for recorded in inputs if recorded.kind is Kind.VARIABLE)
        asked = {os.fsdecode(variable.name) for variable in variables}
        self._variables = self._named_among(asked) if asked else asked
        if settings := list(filter(environment.may_be_setting, self._variables)):
            self._names = default.names_of(call, list(map(os.getenv, settings)))
        self._spellings = self._names.possible_names()
        # As in the command "sort data/a.txt".
        words = [word for text in self._spellings for word in text.split()]
        self._spellings.update(word for word in words if "." in word)
        self._segments = {part for text in self._spellings for part in text.split("/")}
        self._segments.update(("", os.curdir, os.pardir), files.working_directory().split("/"))
        self._listed: set[str] = set()
        self._repeats = Counter[tuple[int, int, bytes]]()

    def allows(self, recorded: Input) -> bool:
        """Return whether an input listed by an untrusted writer is safe to check.

        An input is safe if the reader's own call might have recorded it. Call this once for each
        input, and for directory listings first, because those permit the files in them.
        """
        if (
            len(recorded.states) > MAX_STATES
            or len(recorded.name + recorded.pattern) > MAX_NAME_CHARS
        ):
            return False
        match recorded.kind:
            case Kind.FILE | Kind.OUTPUT | Kind.SIZE_AND_TIME | Kind.PRESENCE | Kind.LINK:
                return (
                    not recorded.pattern and self._allows_file(recorded) and self._count(recorded)
                )
            case Kind.TREE:
                path = self._path_of(recorded)
                is_named = bool(self._names.directory_above(path))
                is_allowed = is_named and self._allows_file(recorded)
                return is_allowed and self._count(replace(recorded, pattern=b""))
            case Kind.LISTING:
                return self._allows_listing(recorded) and self._count(recorded)
            case Kind.VARIABLE:
                return os.fsdecode(recorded.name) in self._variables
            case Kind.SETTINGS | Kind.CHECKOUT:  # the reader chooses what these stand for
                return self._kinds[recorded.kind] == 1
            case Kind.UNTRACKED | Kind.DOUBLE:
                return True
            case Kind.PICKLED | Kind.LIBRARY | Kind.SECRET | Kind.GLOBAL:
                return False  # a hit would tell what is here
            case _:
                assert_never(recorded.kind)

    @cached_property
    def _kinds(self) -> Counter[Kind]:
        return Counter(recorded.kind for recorded in self._inputs)

    def _count(self, recorded: Input) -> bool:
        """Count a mention of a file or listing, and return whether it is within `MAX_REPEATS`.

        Files are counted by inode, so that an untrusted writer cannot make the reader check the
        same file over and over under different names.
        """
        if (status := files.status_of(self._input_checker.path_of(recorded))) is None:
            return True
        work = status.st_dev, status.st_ino, recorded.pattern
        self._repeats[work] += 1
        return self._repeats[work] <= MAX_REPEATS

    def _named_among(self, variables: set[str]) -> set[str]:
        named = {*map(str.upper, self._names.possible_names()), *self._names.possible_variables()}
        named.update(map(str.upper, self._input_checker.read_settings()))
        return {
            name
            for name in variables
            if name.upper() in named
            or environment.READ_BY_PYTHON.fullmatch(name)
            or self._is_of_client(name)
            if not is_secret(name, os.getenv(name))
        }

    def _is_of_client(self, name: str) -> bool:
        """Return whether an environment variable is an API client's setting that may be checked.

        Its name must suggest a service, as ``OPENAI_BASE_URL`` does. It must also be unset, or
        begin with the name of a library that the code uses.
        """
        if not environment.selects_service(name):
            return False
        library = name.partition("_")[0].lower()
        is_named = any(word.lower().endswith(library) for word in self._names.identifiers)
        return name not in os.environ or (bool(library) and is_named)

    def _allows_file(self, recorded: Input) -> bool:
        if not (path := self._path_of(recorded)):
            return False
        if self._is_named(recorded, path) or path in self._side_files:
            return True
        if path.startswith(_TIME_ZONES) or _MEDIA_TYPES.fullmatch(path):
            return True
        directory, name = os_path.split(os.fsdecode(recorded.name))
        is_open = self._is_spelled(directory) and not _holds_home(os_path.dirname(path))
        matches = not name.startswith(".") and any(map(partial(fnmatchcase, name), self._templates))
        return (is_open and matches) or path in self._listed

    def _allows_listing(self, recorded: Input) -> bool:
        path = self._path_of(recorded)
        if not path or _holds_home(path) or not self._is_named(recorded, path):
            return False
        pattern = os.fsdecode(recorded.pattern)
        may_descend = "rglob" in self._names.identifiers or "**" in self._segments
        is_deep = may_descend or self._names.directory_above(path)
        rest = pattern.removeprefix("**/") if is_deep else pattern
        if rest not in self._patterns and pattern not in self._patterns:
            return False
        if "**" in pattern and not files.is_searchable(path):
            return False
        if any(text.endswith(rest) for text in self._spellings if rest != "*"):
            self._listed.update(Listing(path, pattern).paths())  # the call's own pattern names them
        return True

    def _path_of(self, recorded: Input) -> str:
        """Return the absolute path of an input; empty if the path must not be checked.

        A file of the kernel is refused, because it may have no end. So is a detour such as
        ``private/../data``, which would reveal whether the first directory exists.
        """
        name = os.fsdecode(recorded.name)
        whole = os_path.join(files.working_directory(), self._input_checker.path_of(recorded))
        path = os_path.normpath(re.sub("^/+", "/", whole))
        is_normal = "\0" not in name and name in ("", os_path.normpath(name))
        is_direct = is_normal and not is_remote(name)
        return path if is_direct and not files.is_kernel_path(f"{path}/") else ""

    def _is_named(self, recorded: Input, path: str) -> bool:
        """Return whether the call's strings mention a path, or a directory that contains it.

        A directory does not cover names below it that begin with a dot.
        """
        if self._is_spelled(os.fsdecode(recorded.name)):
            return True
        above = self._names.directory_above(path)
        return bool(above) and "/." not in path[len(above) - 1 :]

    def _is_spelled(self, name: str) -> bool:
        """Return whether each segment of a path occurs in the call or the working directory."""
        return self._segments.issuperset(name.split("/"))

    @cached_property
    def _templates(self) -> list[str]:
        templates = filter(_TEMPLATE.fullmatch, self._segments)
        return [template.replace("{}", "*") for template in templates]

    @cached_property
    def _patterns(self) -> set[str]:
        found = {Listing.from_glob(text, "").pattern for text in self._spellings} | {"*"}
        return {glob for glob in found if glob.count("/") < MAX_DEPTH and os.pardir not in glob}

    @cached_property
    def _side_files(self) -> set[str]:
        """The companions, such as write-ahead logs, of the files recorded with the result."""
        paths = (self._path_of(recorded) for recorded in self._inputs if recorded.kind in _OF_FILES)
        return {side for path in paths for side in files.companion_files(path)}


def _holds_home(directory: str) -> bool:
    """Return whether a directory is or contains the user's home, and is not the working one.

    Most paths lead through such directories, so mentioning them gives no access to their files.
    """
    is_above = os_path.expanduser("~/").startswith(os_path.join(directory, ""))
    return is_above and directory != files.working_directory()
