"""The codec of a cached function's results: the safe one, and a signed pickle for the rest.

Only cached functions have this codec. To any other reader, a signed pickle is an unknown encoding.
"""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from tiercluster.calls.api import Api, Unlogged
from tiercluster.common.recent import Recent
from tiercluster.errors import CannotWrite, SerializationError
from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.memoize.code.origins import is_users
from tiercluster.values import signed
from tiercluster.values.classes import WouldBeLost, current_scope, module_of
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import SIGNED, Large, ValueCodec, as_entry
from tiercluster.values.signed import VARIABLE, Pickled, Secret

from . import pickle_notes, pickling
from .credentials import credential_in

MAX_FAILURES: Final = 100  # of reads, which are remembered for explanations
MAX_REASON_CHARS: Final = 400

_SET_SECRET = f"set {VARIABLE} to a secret that all its readers share, or pass hmac_key="
_RETURN_DATA = (
    "which every reader of the cache would get. Return only the data, such as response.json(), "
    "without the request, session or client"
)
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


class _NotStored(CannotWrite, Unlogged):
    """A caveat has told the user."""


def api_for_results(api: Api, caveats: Caveats) -> Api:
    """``api`` with a `ResultCodec`, if its serializer is the default one. A function that asks for
    pickle gets one as well, if there is a secret to sign with."""
    values = api.values
    secret = api.options.secret
    name = values.name if values.is_built_in else ""
    if name == "cbor":
        return api.with_codec(ResultCodec(secret, caveats, is_guarded=True), api.near)
    if name == "pickle" and secret is not None:  # its near cache would load any pickle
        return api.with_codec(ResultCodec(secret, caveats, is_guarded=False), None)
    return api


class ResultCodec(ValueCodec):
    """``is_guarded``: pickle only what the safe codec cannot store, and refuse what would be lost.
    Otherwise pickle everything, as its classes choose."""

    def __init__(self, secret: Secret | None, caveats: Caveats, *, is_guarded: bool) -> None:
        super().__init__("cbor")
        self._secret = secret
        self._caveats = caveats
        self._is_guarded = is_guarded
        self._failures = Recent[bytes, str](MAX_FAILURES)

    def encode(self, value: Any, encoded_key: bytes = b"") -> tuple[bytes | Large, int]:
        self.take_failure(encoded_key)
        try:
            if self._is_guarded:
                return self._safe_or_pickled(value, encoded_key)
            return self._pickled(value, encoded_key)
        except SerializationError as error:
            why = _ADDRESS.sub("", str(error))[:MAX_REASON_CHARS]  # the same text at each call
            self._caveats.add(Caveat("returns a result that is not cached: {}", why))
            raise _NotStored(why) from error

    def _safe_or_pickled(self, value: Any, encoded_key: bytes) -> tuple[bytes | Large, int]:
        has_late_class = _watch_for_late_classes()
        try:
            encoded = super().encode(value)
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
        return encoded

    def _pickled(self, value: Any, encoded_key: bytes) -> tuple[bytes | Large, int]:
        secret = self._usable_secret()
        scope = current_scope.get()
        try:
            dump = pickling.dump(value, is_guarded=self._is_guarded)
            notes = pickle_notes.notes_of(dump, scope.began_at if scope else time.time())
        except WouldBeLost as error:
            raise CannotWrite(str(error)) from error
        except Exception as error:  # raised by the value's own classes
            raise CannotWrite(
                f"this {type(value).__qualname__} cannot be pickled: {error}"
            ) from error
        if credential := credential_in(dump):
            raise CannotWrite(f"it holds {credential}, {_RETURN_DATA}")
        buffers = signed.sign(Pickled(notes, dump.stream, dump.arrays), secret, encoded_key)
        return as_entry(buffers, SIGNED, self.max_entry_bytes)

    def _usable_secret(self) -> Secret:
        if self._secret is None:
            raise Unlogged(f"it is a signed pickle; {_SET_SECRET}")  # the call's caveat says so
        try:
            self._secret.keys()
        except SerializationError as error:
            raise Unlogged(f"{error}; mend that, or set {VARIABLE}") from None
        return self._secret

    def decode(self, data: Buffer, flags: int, encoded_key: bytes = b"") -> Any:
        try:
            if flags != SIGNED:
                return super().decode(data, flags)
            return _loaded(signed.verified(data, self._usable_secret(), encoded_key))
        except SerializationError as error:
            self._failures.put(encoded_key, str(error))
            raise

    def take_failure(self, encoded_key: bytes) -> str:
        """Why this key could not be read just now, if so. That is then forgotten."""
        if why := self._failures.get(encoded_key):
            self._failures.put(encoded_key, "")
        return why or ""


def _loaded(pickled: Pickled) -> Any:
    try:
        if not (objection := pickle_notes.objection(pickled.notes)):
            return pickling.load(pickled.stream, pickled.arrays)
    except Exception as error:  # raised by the value's own classes, or by an import
        why = f"{type(error).__name__}: {error}"
        raise SerializationError(f"its pickle cannot be loaded: {why}") from error
    raise Unlogged(objection)  # an upgrade is no fault


def _watch_for_late_classes() -> Callable[[], bool]:
    """Returns a test of whether the safe codec has since named a class of a library that this call
    has imported. That codec imports nothing, so the next process could not read the result."""
    scope = current_scope.get()
    if scope is None or len(sys.modules) <= scope.modules_before:
        return lambda: False
    scope.stored_classes.clear()
    late = set(islice(sys.modules.copy(), scope.modules_before, None))
    return lambda: any(module_of(one) in late and not is_users(one) for one in scope.stored_classes)
