"""Encodes the results of cached functions as CBOR if possible, and otherwise as signed pickles.

Only cached functions have this codec. To any other reader, a signed pickle is an unknown encoding.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import filterfalse, islice
from stat import S_ISDIR, S_ISREG
from typing import Any, Final, NamedTuple

from tiercluster.calls.api import Api, Unlogged
from tiercluster.common.interrupts import raise_wrapped_interrupt
from tiercluster.common.messages import abridged
from tiercluster.common.patterns import lazy_pattern
from tiercluster.common.recent import Recent
from tiercluster.errors import CannotWrite, SerializationError
from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.memoize.code.file_names import may_name_file
from tiercluster.memoize.code.libraries import PYTHON, is_library
from tiercluster.memoize.code.origins import is_users
from tiercluster.memoize.inputs.files import status_of
from tiercluster.memoize.inputs.outputs import named_outputs
from tiercluster.memoize.inputs.traces import ANYWHERE, Input, Kind, Root, version_input
from tiercluster.platforms.paths import SEPARATORS, is_remote, os_path
from tiercluster.values import signed
from tiercluster.values.classes import WouldBeLost, current_scope, module_of
from tiercluster.values.pieces import Piece
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import ENVELOPE, SIGNED, Large, ValueCodec
from tiercluster.values.signed import VARIABLE, Binding, Pickled, Secret

from . import pickling
from .credentials import credential_in

# Buffers of a smaller mean size are quicker to join than to send one by one.
MIN_UNJOINED_BYTES: Final = 2**16
MAX_FAILURES: Final = 100  # failed reads that are remembered for explanations
# Bytes at each end of a native object's state that are searched for paths.
MAX_SEARCHED_BYTES: Final = 64 * 1024
CLOCK_LAG_S: Final = 0.02  # the times of files come from a coarser clock

_SET_SECRET = f"set {VARIABLE} to a secret that all its readers share, or pass hmac_key="
_RETURN_DATA = (
    "which every reader of the cache would get. Return only the data, such as response.json(), "
    "without the request, session or client"
)
_READABLE = lazy_pattern(rf"[\w .{re.escape(SEPARATORS)}*+=@,~()-]{{3,}}")
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


class _NotStored(CannotWrite, Unlogged):
    """A result cannot be stored. This is not logged, because a warning has told the user."""


class Draft(NamedTuple):
    """An encoded result whose trace is not complete yet.

    A trace is stored with a cached result, and lists the files and environment variables that were
    read to compute it.

    Attributes:
        buffers: Its encoded form.
        inputs: The library versions and files that decoding needs, to be added to the trace.
        finish: Takes the signed trace, and returns the bytes and flags to store.
    """

    buffers: Sequence[Piece]
    inputs: tuple[Input, ...]
    finish: Callable[[bytes], tuple[bytes | Large, int]]


class _Traced(NamedTuple):
    """A stored pickle with its serialized list of inputs, which its signature also covers."""

    data: Buffer
    trace: bytes


def draft_of(values: ValueCodec, value: Any, encoded_key: bytes) -> Draft:
    """Encode a result.

    Raises:
        SerializationError: It cannot be stored.
    """
    if isinstance(values, ResultCodec):
        return values.draft(value, encoded_key)
    return _plain_draft(*values.encode(value, encoded_key))


def _plain_draft(data: bytes | Large, flags: int) -> Draft:
    return Draft(data.buffers if isinstance(data, Large) else [data], (), lambda _: (data, flags))


def api_for_results(api: Api, caveats: Caveats) -> Api:
    """Return an `Api` that encodes values with a `ResultCodec`, where that applies.

    It applies to the default serializer, and to pickle if there is a secret to sign with. Otherwise
    ``api`` is returned as it is.
    """
    values = api.values
    secret = api.options.secret
    name = values.name if values.is_built_in else ""
    if name == "cbor":
        return api.with_codec(ResultCodec(secret, caveats, is_guarded=True))
    if name == "pickle" and secret is not None:
        return api.with_codec(ResultCodec(secret, caveats, is_guarded=False))
    return api


class ResultCodec(ValueCodec):
    """Encodes results with the safe (CBOR) codec, or as signed pickles.

    Args:
        secret: Signs and verifies pickles. With None, no pickle is written or loaded.
        caveats: Gets a warning for a result that cannot be stored.
        is_guarded: Pickle only what the safe codec cannot store, and refuse what would be lost.
            Otherwise pickle everything, as its classes choose.
    """

    def __init__(self, secret: Secret | None, caveats: Caveats, *, is_guarded: bool) -> None:
        super().__init__("cbor")
        self._secret = secret
        self._caveats = caveats
        self._is_guarded = is_guarded
        self._failures = Recent[bytes, str](MAX_FAILURES)

    def draft(self, value: Any, encoded_key: bytes) -> Draft:
        """Serialize a result, as a pickle if necessary, which is signed in a later step.

        If the result cannot be stored, this warns the user and raises SerializationError.
        """
        self.take_failure(encoded_key)
        try:
            if self._is_guarded:
                return self._safe_or_pickled(value, encoded_key)
            return self._pickled(value, encoded_key)
        except SerializationError as error:
            why = abridged(_ADDRESS.sub("", str(error)))  # the same text at each call
            self._caveats.add(Caveat("returns a result that is not cached: {}", why))
            raise _NotStored(why) from error

    def _safe_or_pickled(self, value: Any, encoded_key: bytes) -> Draft:
        has_late_class = _watch_for_late_classes()
        try:
            encoded = self.encode(value)
        except CannotWrite as error:
            if self._secret is not None:
                return self._pickled(value, encoded_key)
            if isinstance(error.__cause__, WouldBeLost):
                raise
            why = str(error.__cause__).partition(";")[0]  # without the advice for `set`
            raise CannotWrite(f"{why}; to store it as a signed pickle, {_SET_SECRET}") from error
        if self._secret is not None and has_late_class():
            with suppress(SerializationError):
                return self._pickled(value, encoded_key)
        return _plain_draft(*encoded)

    def _pickled(self, value: Any, encoded_key: bytes) -> Draft:
        secret = self._usable_secret()
        try:
            dump = pickling.dump(value, is_guarded=self._is_guarded)
            inputs = tuple(_inputs_of(dump))
        except WouldBeLost as error:
            raise CannotWrite(str(error)) from error
        except Exception as error:  # raised by the value's own classes
            raise_wrapped_interrupt(error)
            raise CannotWrite(
                f"this {type(value).__qualname__} cannot be pickled: {error}; return only its data"
            ) from error
        if credential := credential_in(dump):
            raise CannotWrite(f"it holds {credential}, {_RETURN_DATA}")
        pickled = Pickled(dump.stream, dump.arrays)

        def sign(trace: bytes) -> tuple[bytes | Large, int]:
            buffers = signed.sign(pickled, secret, Binding(encoded_key, trace))
            return self._assembled(buffers, SIGNED)

        return Draft([dump.stream, *dump.arrays], inputs, sign)

    def _assembled(self, buffers: Sequence[Piece], flags: int) -> tuple[bytes | Large, int]:
        """Leave large arrays uncopied. `Api.entry` joins them unless they go to a file."""
        if len(buffers) * MIN_UNJOINED_BYTES <= sum(map(len, buffers)) <= self.max_entry_bytes:
            return Large(buffers, flags, may_be_entry=True), ENVELOPE
        return super()._assembled(buffers, flags)

    def _usable_secret(self) -> Secret:
        if self._secret is None:
            raise Unlogged(f"it is a signed pickle; {_SET_SECRET}")  # the call's caveat says so
        try:
            self._secret.keys()
        except SerializationError as error:
            raise Unlogged(f"{error}; mend that, or set {VARIABLE}") from None
        return self._secret

    def with_trace(self, data: Buffer, flags: int, trace: bytes) -> Buffer | _Traced:
        return _Traced(data, trace) if flags == SIGNED else data

    def decode(self, data: Any, flags: int, encoded_key: bytes = b"") -> Any:
        try:
            if flags != SIGNED:
                return super().decode(data, flags)
            stored, trace = data if isinstance(data, _Traced) else (data, b"")
            binding = Binding(encoded_key, trace)
            return _loaded(signed.verified(stored, self._usable_secret(), binding))
        except SerializationError as error:
            self._failures.put(encoded_key, str(error))
            raise

    def take_failure(self, encoded_key: bytes) -> str:
        """Return and forget why this key's value could not be decoded; empty if it could."""
        if why := self._failures.get(encoded_key):
            self._failures.put(encoded_key, "")
        return why or ""


def _loaded(pickled: Pickled) -> Any:
    try:
        return pickling.load(pickled.stream, pickled.arrays)
    except Exception as error:  # raised by the value's own classes, or by an import
        raise_wrapped_interrupt(error)
        why = f"{type(error).__name__}: {error}"
        raise SerializationError(
            f"its pickle cannot be loaded: {why}; check its classes"
        ) from error


def _inputs_of(dump: pickling.Dump) -> Iterator[Input]:
    """Yield what a pickled result depends on, so that a change makes the result a miss.

    These are the versions of Python and of the libraries in the pickle, and the files that the
    pickle mentions and that have changed during the call.
    """
    loaded = sorted(filter(sys.modules.__contains__, dump.packages))  # native classes invent some
    for name in (PYTHON, *filter(is_library, loaded)):
        yield version_input(Kind.PICKLED, name)
    scope = current_scope.get()
    since = (scope.began_at if scope else time.time()) - CLOCK_LAG_S
    names = filterfalse(is_remote, filter(may_name_file, _strings_in(dump.texts)))
    for path in named_outputs(names, partial(_has_changed, since)):
        # Hashing a file here would block an event loop.
        kind = Kind.FILE if os_path.isdir(path) else Kind.OUTLINE
        yield ANYWHERE.as_it_is(Input(kind, Root.NONE, os.fsencode(path)))


def _strings_in(texts: Iterable[str | bytes]) -> Iterator[str]:
    """Yield a pickle's strings, also those in the state of native objects, such as a query plan."""
    for text in texts:
        if isinstance(text, str):
            yield text
            continue
        ends = {text[:MAX_SEARCHED_BYTES], text[-MAX_SEARCHED_BYTES:]}
        for run in _READABLE().findall(b"\0".join(ends).decode(errors="replace")):
            yield from (run, run[1:])  # the byte with its length may be a letter


def _has_changed(since: float, path: str) -> bool:
    status = status_of(path)
    if status is None or max(status.st_ctime, status.st_mtime) < since:
        return False
    return S_ISREG(status.st_mode) or S_ISDIR(status.st_mode)


def _watch_for_late_classes() -> Callable[[], bool]:
    """Return a function that tells whether a class of a newly imported library was serialized.

    This concerns libraries that the cached call has imported while it ran. The default CBOR codec
    imports nothing when it decodes, so a fresh process could not read such a result.
    """
    scope = current_scope.get()
    if scope is None or len(sys.modules) <= scope.modules_before:
        return lambda: False
    scope.stored_classes.clear()
    late = set(islice(sys.modules.copy(), scope.modules_before, None))
    return lambda: any(
        module_of(kind) in late and not is_users(kind) for kind in scope.stored_classes
    )
