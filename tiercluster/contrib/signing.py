"""Values with a signature, for clusters that others can write to.

Anyone who can write to a cache that is read with pickle can run code in its readers. With a secret
that only the application knows, a value is checked before any serializer sees it.
`values/signed_values.py` describes how it is stored.
"""

# Why this is a codec and no serializer: docs/design/values.md#adapters.

from __future__ import annotations

import os
import pickle
from collections.abc import Collection, Iterable, Sequence
from typing import Any, cast

from tiercluster.common.credentials import credentials_in
from tiercluster.common.interrupts import raise_wrapped_interrupt
from tiercluster.errors import SerializationError
from tiercluster.procedures.failures import NotSigned
from tiercluster.procedures.local_secret import LocalSecret
from tiercluster.values import signed, signed_values
from tiercluster.values.encodings import INT, RAW, Encoding
from tiercluster.values.envelopes import Large, as_entry
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.pieces import Piece, view_of
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import ValueCodec
from tiercluster.values.serializers import MIN_PICKLE_SECTION_BYTES, Serializer
from tiercluster.values.signed import (
    VARIABLE,
    DirectorySecret,
    Pickled,
    Secret,
    checked_secrets,
    find_secret,
)

MAX_SIGNATURES = 3  # behind one pickle: those of the first secret, and of two earlier ones

_NOT_SIGNED = "the value was not signed for this key with any hmac_key of this client"


class SignedCodec(ValueCodec):
    """Signs each value together with its key, and refuses to decode a wrongly signed value.

    Integers are not signed, because nodes must be able to increment them.

    The first secret signs and all are accepted. To rotate, put the new one first and remove the old
    one once its values have expired.
    """

    signs = True

    def __init__(self, secrets: Any, serializer: str | Serializer) -> None:
        """Wrap a serializer. Raise ValueError unless given a `Secret` or a valid ``hmac_key``."""
        if not isinstance(secrets, Secret):
            secrets = _OptionSecret(checked_secrets(secrets))
        self._secret: Secret = secrets
        self._serializer = serializer
        # With this limit, the serializer's buffers are never joined before they are signed.
        self._plain = ValueCodec(serializer).with_limit(0)
        self.max_entry_bytes = MAX_VALUE_BYTES
        self.name = f"signed {self._plain.name}"

    def __copy__(self) -> SignedCodec:
        return type(self)(self._secret, self._serializer)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the codec without its secret, which the copy gets from its file or variable."""
        if isinstance(self._secret, LocalSecret | DirectorySecret):
            return type(self), (self._secret, self._serializer)
        if not isinstance(self._secret, _OptionSecret) or self._secret.keys() == _inherited_keys():
            return type(self), (_InheritedSecret(), self._serializer)
        raise SerializationError(
            "a client with hmac_key cannot be pickled, because that would expose the secret: "
            f"create it in each process, or put the secret in {VARIABLE}"
        )

    @property
    def has_built_in_serializer(self) -> bool:
        return self._plain.is_built_in

    def why_unusable(self) -> str:
        """Return why the secret is unavailable in this process; empty if it is available."""
        try:
            self._secret.keys()
        except SerializationError as error:
            return str(error)
        return ""

    def with_serializer(self, serializer: str | Serializer) -> ValueCodec:
        return SignedCodec(self._secret, serializer)

    def encode(self, value: Any, encoded_key: bytes = b"") -> tuple[bytes | Large, int]:
        return as_entry(*self.encode_buffers(value, encoded_key), self.max_entry_bytes)

    def encode_buffers(self, value: Any, encoded_key: bytes = b"") -> tuple[Sequence[Piece], int]:
        buffers, flags = self._plain.encode_buffers(value)
        if flags == INT:  # its owner must be able to increment it
            return buffers, flags

        return self._sign_new_value(buffers, flags, encoded_key)

    def _sign_new_value(
        self, buffers: Sequence[Piece], flags: int, encoded_key: bytes
    ) -> tuple[Sequence[Piece], int]:
        """Like `sign`, but faster for the large arrays among a serializer's buffers."""
        with_arrays = _as_pickle_with_arrays(buffers, flags)
        if with_arrays is None:
            return self.sign(buffers, flags, encoded_key)

        # A local cache maps a value in sections into memory, and compresses any other.
        encoding = Encoding.CUSTOM if flags == RAW else Encoding.SIGNED_SECTIONS
        binding = signed_values.binding_of(encoded_key)
        return signed.sign(with_arrays, self._secret, binding), int(encoding)

    def sign(
        self, buffers: Sequence[Piece], flags: int, encoded_key: bytes
    ) -> tuple[Sequence[Piece], int]:
        """Sign an encoded value, and return the buffers and the flags to store."""
        signature = signed_values.signature_of(buffers, flags, self._secret.keys()[0], encoded_key)
        return (signature, signed_values.header_of(flags), *buffers), int(Encoding.CUSTOM)

    def needs_signature(self, data: Buffer, flags: int, encoded_key: bytes) -> bool:
        """Return whether stored bytes lack a signature, and would be readable if they had one."""
        if flags in (INT, Encoding.SIGNED, Encoding.SIGNED_SECTIONS):
            return False
        if flags == Encoding.CUSTOM and self.has_built_in_serializer:
            return False  # It is signed already, though perhaps with another secret.
        return not signed_values.is_signed(data, flags, self._secret.keys(), encoded_key)

    def encode_many(
        self, values: Collection[Any], encoded_keys: Sequence[bytes]
    ) -> tuple[Sequence[bytes | Large], bytes]:
        encoded = list(map(self.encode, values, encoded_keys))
        return [data for data, _ in encoded], bytes([flags for _, flags in encoded])

    def decode(self, data: Buffer, flags: int, encoded_key: bytes = b"") -> Any:
        """Verify a value's signature and decode it; NotSigned if no secret matches."""
        if flags == INT:  # Counters are not signed, because the nodes increment them.
            return self._plain.decode(data, flags)
        if signed_values.has_signed_arrays(data, flags):
            return self._decode_with_arrays(data, encoded_key)

        view = memoryview(data)
        signature_count = 1 if flags == Encoding.CUSTOM else MAX_SIGNATURES  # see `AppendingCodec`
        for _ in range(signature_count):
            span = signed_values.find_signed_value(view, flags, self._secret.keys(), encoded_key)
            if span is not None:
                return self._plain.decode(view[span.start : span.end], span.flags)
            view = view[: -signed_values.SIGNATURE_BYTES]
        raise NotSigned(_NOT_SIGNED)

    def _decode_with_arrays(self, data: Buffer, encoded_key: bytes) -> Any:
        """Verify and decode a value that `signed.sign` has signed. Its arrays are not copied."""
        self._secret.keys()  # A missing secret has an error of its own.
        try:
            stream, arrays = signed.verify(
                data, self._secret, signed_values.binding_of(encoded_key)
            )
        except SerializationError:
            raise NotSigned(_NOT_SIGNED) from None

        if not stream:
            return self._plain.decode(arrays[0], RAW)
        if self._serializer != "pickle":
            raise SerializationError(
                f"the value was written with pickle; this client reads {self._plain.name}"
            )

        try:
            return pickle.loads(stream, buffers=arrays)  # noqa: S301 - its signature is valid
        except Exception as error:  # raised by the value's own classes, or by an import
            raise_wrapped_interrupt(error)
            raise SerializationError(f"the stored value cannot be deserialized: {error}") from error

    def decode_many[K](
        self,
        keys: Iterable[K],
        datas: Sequence[bytes | None],
        flags: bytes | bytearray,
        encoded_keys: Sequence[bytes],
    ) -> Iterable[tuple[K, Any]]:
        return self._decode_each(keys, datas, flags, encoded_keys)


class AppendingCodec(SignedCodec):
    """Puts the signature behind a pickle, so that processes without a secret can still read it.

    This is for secrets that an application gets without a change to its settings. While it is being
    deployed, its other processes do not sign yet, and would fail on any other form.

    While a secret is being rotated, some processes have only the old one, and later only the new
    one. So each secret adds a signature, which covers the pickle and the signatures before it.
    """

    def sign(
        self, buffers: Sequence[Piece], flags: int, encoded_key: bytes
    ) -> tuple[Sequence[Piece], int]:
        if flags == RAW and self._serializer == "pickle":
            # Other readers would take the signature for a part of plain bytes.
            buffers = [pickle.dumps(bytes(view_of(buffers[0])), protocol=5)]
            flags = int(Encoding.PICKLE)

        if not _is_pickle(buffers, flags):
            return super().sign(buffers, flags, encoded_key)

        # The first secret signs last, where readers look first.
        for secret in reversed(self._secret.keys()[:MAX_SIGNATURES]):
            buffers = (*buffers, signed_values.signature_of(buffers, flags, secret, encoded_key))
        return buffers, flags

    def _sign_new_value(
        self, buffers: Sequence[Piece], flags: int, encoded_key: bytes
    ) -> tuple[Sequence[Piece], int]:
        return self.sign(buffers, flags, encoded_key)  # The faster form needs a secret to be read.


def _is_pickle(buffers: Sequence[Piece], flags: int) -> bool:
    """Return whether an encoded value is a pickle, either our own or one that a framework made."""
    if flags == RAW:  # The framework may have been given another serializer.
        data = view_of(buffers[0])
        return bytes(data[:1]) == pickle.PROTO and bytes(data[-1:]) == pickle.STOP
    return flags in (Encoding.PICKLE, Encoding.PICKLE_SECTIONS)


class _OptionSecret(Secret):
    """A secret that was passed as an adapter's ``hmac_key``.

    A codec with this secret can be pickled only if the environment has the same secret. Otherwise
    the unpickled copy would continue with another secret, or with none.
    """


class _InheritedSecret(Secret):
    """The secret of an unpickled codec, which is read from the environment at its first use.

    If the environment has no secret, the codec can neither read nor write.
    """

    def keys(self) -> tuple[bytes, ...]:
        self._keys = self._keys or _inherited_keys()
        if not self._keys:
            raise SerializationError(
                "this client was copied from another process without the secret that signs its "
                f"values: set {VARIABLE} to that secret in this process"
            )
        return self._keys

    def __reduce__(self) -> tuple[Any, ...]:
        return _InheritedSecret, ()


def _inherited_keys() -> tuple[bytes, ...]:
    secret = find_secret(None, os.environ, credentials_in(os.environ))
    return secret.keys() if secret else ()


def _as_pickle_with_arrays(buffers: Sequence[Piece], flags: int) -> Pickled | None:
    """Return the pickle and the large arrays of an encoded value; None if it has no such arrays."""
    if flags == Encoding.PICKLE_SECTIONS:
        # Each section is a single buffer, which follows a header.
        stream, *arrays = cast(Sequence[Buffer], buffers[1::2])
        return Pickled(bytes(stream), arrays)
    if flags == RAW and len(buffers[0]) >= MIN_PICKLE_SECTION_BYTES:
        return Pickled(stream=b"", arrays=[view_of(buffers[0])])
    return None
