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
from itertools import islice
from stat import S_ISDIR, S_ISREG
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tiercluster.common.interrupts import raise_wrapped_interrupt
from tiercluster.common.patterns import lazy_pattern
from tiercluster.common.recent import Recent
from tiercluster.errors import CannotWrite, SerializationError
from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.memoize.code.file_names import may_name_file
from tiercluster.memoize.code.libraries import PYTHON, is_library
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.inputs.files import status_of
from tiercluster.memoize.inputs.input_checks import DEFAULT_CHECKER
from tiercluster.memoize.inputs.traces import Input, Kind, Root, version_input
from tiercluster.platforms.paths import SEPARATORS, is_remote, os_path
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Unlogged
from tiercluster.values import signed
from tiercluster.values.classes import WouldBeLost, current_scope, module_of
from tiercluster.values.converter import WithRepeats, first_copies
from tiercluster.values.derived_shapes import needs_type_arguments
from tiercluster.values.encodings import ENVELOPE, SIGNED
from tiercluster.values.envelopes import Large
from tiercluster.values.pieces import Piece
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import ValueCodec
from tiercluster.values.signed import HOW_TO_GET_SECRET, VARIABLE, Binding, Pickled, Secret

if TYPE_CHECKING:
    from . import pickling


# Buffers of a smaller mean size are quicker to join than to send one by one.
MIN_UNJOINED_BYTES: Final = 2**16
MAX_FAILURES: Final = 100  # failed reads that are remembered for explanations
# Bytes at each end of a native object's state that are searched for paths.
MAX_SEARCHED_BYTES: Final = 64 * 1024
CLOCK_LAG_S: Final = 0.02  # the times of files come from a coarser clock

_SET_SECRET = f"{HOW_TO_GET_SECRET}, or pass hmac_key="
_RETURN_DATA = (
    "which every reader of the cache would get. Return only the data, such as response.json(), "
    "without the request, session or client"
)
_PATH_CHARACTERS = lazy_pattern(rf"[\w .{re.escape(SEPARATORS)}*+=@,~()-]{{3,}}")
_ADDRESS = lazy_pattern(r" at 0x[0-9a-f]+")


class _NotStored(CannotWrite, Unlogged):
    """A result cannot be stored. This is not logged, because a warning has told the user."""


class Draft(NamedTuple):
    """An encoded result that still has to be signed together with the list of its inputs (trace).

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
    data, flags = values.encode(value, encoded_key)
    return _unsigned_draft(data, flags)


def _unsigned_draft(data: bytes | Large, flags: int) -> Draft:
    """Return the draft of a result that is not a pickle, and so is stored just as it is."""
    buffers = data.buffers if isinstance(data, Large) else [data]
    return Draft(buffers, inputs=(), finish=lambda _trace: (data, flags))


def api_for_results(api: Api, caveats: Caveats) -> Api:
    """Return an `Api` that encodes values with a `ResultCodec`, where that applies.

    It applies to the default serializer, and to pickle if there is a secret to sign with. Otherwise
    ``api`` is returned as it is.
    """
    if not api.values.is_built_in:
        return api

    secret = api.options.secret
    if api.values.name == "cbor":
        return api.with_codec(ResultCodec(secret, caveats, check_for_losses=True))
    if api.values.name == "pickle" and secret is not None:
        return api.with_codec(ResultCodec(secret, caveats, check_for_losses=False))
    return api


class ResultCodec(ValueCodec):
    """Encodes results with the safe (CBOR) codec, or as signed pickles.

    Args:
        secret: Signs and verifies pickles. With None, no pickle is written or loaded.
        caveats: Gets a warning for a result that cannot be stored.
        check_for_losses: Pickle only what the safe codec cannot store, and refuse any loss.
            Otherwise pickle everything, as its classes choose.
    """

    def __init__(self, secret: Secret | None, caveats: Caveats, *, check_for_losses: bool) -> None:
        super().__init__("cbor")
        self._secret = secret
        self._caveats = caveats
        self._checks_for_losses = check_for_losses
        self._failures = Recent[bytes, str | None](MAX_FAILURES)

    def draft(self, value: Any, encoded_key: bytes) -> Draft:
        """Serialize a result, as a pickle if necessary, which is signed in a later step.

        If the result cannot be stored, this warns the user and raises SerializationError.
        """
        self.take_failure(encoded_key)  # a failure to read the previous result no longer matters
        try:
            if self._checks_for_losses:
                return self._draft_cbor_or_pickle(value, encoded_key)
            return self._draft_pickle(value, encoded_key)
        except SerializationError as error:
            # Without memory addresses, the text is the same at each call, and is shown only once.
            reason = _ADDRESS().sub("", str(error))
            self._caveats.add(Caveat("returns a result that is not cached: {}", reason))
            raise _NotStored(reason) from error

    def _draft_cbor_or_pickle(self, value: Any, encoded_key: bytes) -> Draft:
        """Encode a result as CBOR if that can hold it, and otherwise as a pickle."""
        from tiercluster.values.identities import find_repeated_objects  # noqa: PLC0415

        can_pickle = self._secret is not None  # a pickle must be signed

        new_modules = _ModulesImportedByCall()
        new_modules.start_recording_classes()
        try:
            data, flags = self._encode_exactly(value)
        except CannotWrite as error:
            if can_pickle:
                return self._draft_pickle(value, encoded_key)
            if isinstance(error.__cause__, WouldBeLost):
                raise  # a pickle would have the same problem, so do not suggest one

            # The encoder's message has the form "reason; advice", with advice for `Client.set`.
            reason, _, _advice = str(error.__cause__).partition(";")
            raise CannotWrite(f"{reason}; to store it as a signed pickle, {_SET_SECRET}") from error

        # Only a pickle imports its modules when it is read. It is also the quicker way to keep an
        # object that occurs twice from coming back as two.
        repeated_ids = find_repeated_objects(value)
        if can_pickle and (repeated_ids or new_modules.define_an_encoded_class()):
            with suppress(SerializationError):
                return self._draft_pickle(value, encoded_key)

        if repeated_ids:
            data, flags = self._encode_exactly(WithRepeats(value, repeated_ids))
        return _unsigned_draft(data, flags)

    def _encode_exactly(self, value: Any) -> tuple[bytes | Large, int]:
        """Encode a result as CBOR. Raise CannotWrite if a ``Box[int]`` would become a ``Box``."""
        token = needs_type_arguments.set(True)
        try:
            return self.encode(value)
        finally:
            needs_type_arguments.reset(token)

    def _draft_pickle(self, value: Any, encoded_key: bytes) -> Draft:
        """Pickle a result. Raise CannotWrite if that would lose data or expose a credential."""
        secret = self._require_secret()
        dump, inputs = self._pickle_with_inputs(value)
        _refuse_credentials(dump)

        sign = partial(self._sign, Pickled(dump.stream, dump.arrays), secret, encoded_key)
        return Draft(buffers=[dump.stream, *dump.arrays], inputs=inputs, finish=sign)

    def _pickle_with_inputs(self, value: Any) -> tuple[pickling.Dump, tuple[Input, ...]]:
        """Pickle a result, and list the library versions and files that the pickle depends on."""
        from . import pickling  # noqa: PLC0415

        try:
            dump = pickling.dump(value, check_for_losses=self._checks_for_losses)
            return dump, (*_version_inputs(dump), *_output_file_inputs(dump))
        except WouldBeLost as error:
            raise CannotWrite(str(error)) from error
        except Exception as error:  # raised by the value's own classes
            raise_wrapped_interrupt(error)
            raise CannotWrite(
                f"this {type(value).__qualname__} cannot be pickled: {error}; return only its data"
            ) from error

    def _sign(
        self, pickled: Pickled, secret: Secret, encoded_key: bytes, trace: bytes
    ) -> tuple[bytes | Large, int]:
        """Sign a pickle with its key and its list of inputs, and return the data and flags.

        This is a later step, because the caller must first add the draft's inputs to that list.
        """
        buffers = signed.sign(pickled, secret, Binding(encoded_key, trace))
        return self._assemble_entry(buffers, SIGNED)

    def _assemble_entry(self, buffers: Sequence[Piece], flags: int) -> tuple[bytes | Large, int]:
        """Combine buffers into the data and flags to store, without copying large arrays."""
        total_bytes = sum(map(len, buffers))
        are_buffers_large = total_bytes >= len(buffers) * MIN_UNJOINED_BYTES
        if are_buffers_large and total_bytes <= self.max_entry_bytes:
            # `Api.build_entry` joins them later, unless they are stored as a file.
            return Large(buffers, flags, may_be_entry=True), ENVELOPE
        return super()._assemble_entry(buffers, flags)

    def _require_secret(self) -> Secret:
        """Return the secret for signing pickles. Raise SerializationError if it is unavailable."""
        if self._secret is None:
            raise Unlogged(f"it is a signed pickle; {_SET_SECRET}")  # the call's caveat says so
        try:
            self._secret.keys()
        except SerializationError as error:
            raise Unlogged(f"{error}; fix that problem, or set {VARIABLE}") from None
        return self._secret

    def with_trace(self, data: Buffer, flags: int, trace: bytes) -> Buffer | _Traced:
        return _Traced(data, trace) if flags == SIGNED else data

    def decode(self, data: Any, flags: int, encoded_key: bytes = b"") -> Any:
        """Decode a stored result. A pickle is loaded only after its signature has been verified."""
        token = first_copies.set({})
        try:
            if flags != SIGNED:  # it is not a pickle
                return super().decode(data, flags)

            # The signature covers the key, and the list of the result's inputs if there is one.
            stored = data if isinstance(data, _Traced) else _Traced(data, trace=b"")
            binding = Binding(encoded_key, stored.trace)
            pickled = signed.verify(stored.data, self._require_secret(), binding)
            return _unpickle(pickled)
        except SerializationError as error:
            self._failures.put(encoded_key, str(error))  # to explain the miss that follows
            raise
        finally:
            first_copies.reset(token)

    def take_failure(self, encoded_key: bytes) -> str | None:
        """Return and forget why this key's value could not be decoded; None if it could."""
        reason = self._failures.get(encoded_key)
        if reason is not None:
            self._failures.put(encoded_key, None)
        return reason


def _refuse_credentials(dump: pickling.Dump) -> None:
    """Raise CannotWrite if a pickle holds a credential, which every reader would get."""
    from .credentials import find_credential  # noqa: PLC0415

    credential = find_credential(dump)
    if credential is not None:
        raise CannotWrite(f"it holds {credential}, {_RETURN_DATA}")


class _ModulesImportedByCall:
    """The modules that have been imported since the running cached call began.

    Suppose that a function imports a library in its body, and returns one of its objects. A hit in
    a new process skips that import. Unpickling makes up for it, but CBOR does not.
    """

    def __init__(self) -> None:
        self._scope = current_scope.get()
        self._module_count = len(sys.modules)

    def start_recording_classes(self) -> None:
        """Empty the encoder's list of the classes that it has stored, if that list is needed."""
        if self._scope is not None and self._module_count > self._scope.modules_before:
            self._scope.stored_classes.clear()

    def define_an_encoded_class(self) -> bool:
        """Return whether the encoder has stored a library's class from one of these modules."""
        scope = self._scope
        if scope is None or self._module_count <= scope.modules_before or not scope.stored_classes:
            return False

        # `sys.modules` is in the order of the imports.
        modules = set(islice(sys.modules.copy(), scope.modules_before, self._module_count))
        return any(
            module_of(cls) in modules and not is_user_code(cls) for cls in scope.stored_classes
        )


def _unpickle(pickled: Pickled) -> Any:
    """Load a verified pickle. Raise SerializationError if that fails for any reason."""
    from . import pickling  # noqa: PLC0415

    try:
        return pickling.load(pickled.stream, pickled.arrays)
    except Exception as error:  # raised by the value's own classes, or by an import
        raise_wrapped_interrupt(error)
        reason = f"{type(error).__name__}: {error}"
        raise SerializationError(
            f"its pickle cannot be loaded: {reason}; check that its classes can be imported and "
            "unpickled"
        ) from error


def _version_inputs(dump: pickling.Dump) -> list[Input]:
    """Return the versions of Python and of the libraries that a pickle depends on."""
    # A native class may claim to be from a module that does not exist.
    packages = sorted(package for package in dump.packages if package in sys.modules)
    libraries = [package for package in packages if is_library(package)]
    return [version_input(Kind.PICKLED, name) for name in (PYTHON, *libraries)]


def _output_file_inputs(dump: pickling.Dump) -> Iterator[Input]:
    """Yield the files that the call has written and that its pickled result refers to.

    A function may write a temporary file, and return an object that reads it later. The cached
    object is useless once that file has changed, so each hit must check the file like an input.
    """
    from tiercluster.memoize.inputs.outputs import named_outputs  # noqa: PLC0415

    scope = current_scope.get()
    call_started_at = scope.began_at if scope else time.time()
    has_changed_during_call = partial(_has_changed_since, call_started_at - CLOCK_LAG_S)

    texts = _strings_in(dump.texts)
    local_names = (text for text in texts if may_name_file(text) and not is_remote(text))
    for path in named_outputs(local_names, has_changed_during_call):
        # Record a file by its size and time, because hashing it here would block an event loop.
        # For a directory, `Kind.FILE` hashes nothing, and only checks that it is still a directory.
        kind = Kind.FILE if os_path.isdir(path) else Kind.SIZE_AND_TIME
        yield DEFAULT_CHECKER.with_current_state(Input(kind, Root.NONE, os.fsencode(path)))


def _strings_in(texts: Iterable[str | bytes]) -> Iterator[str]:
    """Yield a pickle's strings, and the possible paths in its binary data, such as a query plan."""
    for text in texts:
        if isinstance(text, str):
            yield text
            continue

        # Binary data may be huge, so search only its two ends.
        head_and_tail = {text[:MAX_SEARCHED_BYTES], text[-MAX_SEARCHED_BYTES:]}
        decoded = b"\0".join(head_and_tail).decode(errors="replace")
        for candidate in _PATH_CHARACTERS().findall(decoded):
            yield candidate
            # Binary formats often put a length byte before a string, which may look like a letter.
            yield candidate[1:]


def _has_changed_since(timestamp: float, path: str) -> bool:
    """Return whether a path is a file or directory that has changed since that time."""
    status = status_of(path)
    if status is None or max(status.st_ctime, status.st_mtime) < timestamp:
        return False
    return S_ISREG(status.st_mode) or S_ISDIR(status.st_mode)
