"""Converts values to the bytes of a cache entry and back, with the serializer that a client has.

Integers of up to 64 bits are stored as ASCII decimals, whatever the serializer, so that a node can
increment them. The encoding decides how a value is read, but the writer chooses it. So a client
accepts only the encodings that `_READABLE_ENCODINGS` lists for its serializer.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from copy import copy
from enum import Enum
from typing import Any, ClassVar, Final

from tiercluster.common.interrupts import raise_wrapped_interrupt
from tiercluster.common.units import Duration, duration_argument
from tiercluster.errors import CannotWrite, SerializationError

from .encodings import COMPRESSED, ENVELOPE, IN_SECTIONS, INT, RAW, RAW_FLAGS, SIGNED, Encoding
from .envelopes import Large, as_entry
from .headroom import MIN_CHECKED_BYTES, ShortOfMemory, require_memory
from .limits import MAX_TTL_S, MAX_VALUE_BYTES
from .pieces import Piece
from .sections import Buffer
from .serializers import (
    BytesSerializer,
    CborSerializer,
    InPieces,
    JsonSerializer,
    PickleSerializer,
    Serializer,
    load_cbor_sections,
    load_pickle_sections,
)

TTL = Duration | None  # None: never expires; <= 0: expires at once
MAX_INT: Final = 2**63 - 1
MIN_INT: Final = -(2**63)
_BYTES_TYPE = frozenset((bytes,))
_DECIMAL_INTEGER = re.compile(rb"-?[0-9]{1,20}")


class Default(Enum):
    """Stands for "the client's default" where None has a meaning of its own."""

    DEFAULT = "DEFAULT"

    def __repr__(self) -> str:
        return "DEFAULT"


DEFAULT: Final = Default.DEFAULT
"""The default of ``ttl`` arguments: use the client's ``default_ttl``. None means "never expire"."""


def seconds(ttl: TTL) -> float | None:
    """Convert a TTL to seconds within the range that nodes accept, or to None if it never ends."""
    if ttl is None:
        return None

    ttl_s = duration_argument("a TTL", ttl)
    if ttl_s != ttl_s:  # `math.isnan` would overflow on a huge integer.
        raise ValueError("a TTL cannot be NaN")
    if ttl_s == math.inf:
        return None

    capped_s = min(ttl_s, MAX_TTL_S)
    return float(max(capped_s, -1))  # All negative TTLs mean the same: already expired.


_AnySerializer = Serializer | CborSerializer | PickleSerializer

_BUILT_IN_SERIALIZERS: dict[str, tuple[Encoding, _AnySerializer]] = {
    "bytes": (Encoding.RAW, BytesSerializer()),
    "cbor": (Encoding.CBOR, CborSerializer()),
    "json": (Encoding.JSON, JsonSerializer()),
    "pickle": (Encoding.PICKLE, PickleSerializer()),
}
_BUILT_IN_READERS: dict[Encoding, Callable[[Any], Any]] = {
    **{encoding: serializer.loads for encoding, serializer in _BUILT_IN_SERIALIZERS.values()},
    Encoding.CBOR_SECTIONS: load_cbor_sections,
    Encoding.PICKLE_SECTIONS: load_pickle_sections,
}
_SAFE_ENCODINGS = (Encoding.RAW, Encoding.JSON, Encoding.CBOR, Encoding.CBOR_SECTIONS)
# What a client reads besides integers, by the encoding that it writes.
_READABLE_ENCODINGS: dict[Encoding, tuple[Encoding, ...]] = {
    Encoding.RAW: (Encoding.RAW,),
    Encoding.JSON: (Encoding.JSON,),
    Encoding.CBOR: _SAFE_ENCODINGS,
    Encoding.PICKLE: (*_SAFE_ENCODINGS, Encoding.PICKLE, Encoding.PICKLE_SECTIONS),
    Encoding.CUSTOM: (*_SAFE_ENCODINGS, Encoding.CUSTOM),
}


def _describe_encoding(flags: int) -> str:
    """Return the name by which users know the serializer that wrote a value with these flags."""
    if flags == RAW:
        return "bytes"
    if flags == SIGNED:
        return "pickle, which only its cached function loads"
    if flags in (Encoding.CUSTOM, Encoding.SIGNED_SECTIONS):
        return "a custom serializer, or signed by a framework's backend whose secret is needed"
    if flags in list(Encoding):
        return Encoding(flags).name.lower().removesuffix("_sections")
    return f"an unknown serializer (flags {flags})"


class ValueCodec:
    """How one client encodes and decodes values.

    The methods take the entry's ``encoded_key`` only for subclasses that sign values.

    Attributes:
        name: The name of the serializer, for error messages.
        max_entry_bytes: The size above which a value is encoded as `Large`, to be stored in files.
    """

    __slots__ = ("_dumps", "_encoding", "_readers", "_stores_raw_bytes", "max_entry_bytes", "name")
    signs: ClassVar[bool] = False

    def __init__(self, serializer: str | Serializer) -> None:
        """Create the codec for a built-in serializer's name, or for a custom serializer.

        Raises:
            ValueError: The name is unknown.
            TypeError: The object lacks ``dumps`` or ``loads``.
        """
        implementation: _AnySerializer
        if isinstance(serializer, str):
            if serializer not in _BUILT_IN_SERIALIZERS:
                choices = ", ".join(sorted(_BUILT_IN_SERIALIZERS))
                raise ValueError(
                    f"unknown serializer {serializer!r}; use one of {choices}, or an object with "
                    "dumps and loads methods"
                )
            self._encoding, implementation = _BUILT_IN_SERIALIZERS[serializer]
            self.name = serializer
        else:
            for method in ("dumps", "loads"):
                if not callable(getattr(serializer, method, None)):
                    raise TypeError("a serializer must be a name or an object with dumps and loads")
            self._encoding = Encoding.CUSTOM
            implementation = serializer
            self.name = type(serializer).__name__

        self.max_entry_bytes = MAX_VALUE_BYTES
        self._dumps: Callable[[Any], bytes | InPieces] = implementation.dumps
        self._stores_raw_bytes = self._encoding in (Encoding.RAW, Encoding.CBOR, Encoding.PICKLE)

        # Limit what can be read, so that a client that did not ask for pickle never loads one.
        all_readers = {**_BUILT_IN_READERS, Encoding.CUSTOM: implementation.loads}
        readable_encodings = _READABLE_ENCODINGS[self._encoding]
        self._readers = {int(encoding): all_readers[encoding] for encoding in readable_encodings}

    @property
    def is_built_in(self) -> bool:
        """Whether ``name`` is that of one of our own serializers."""
        return not self.signs and self._encoding is not Encoding.CUSTOM

    def with_limit(self, max_entry_bytes: int) -> ValueCodec:
        """Return a copy with this ``max_entry_bytes``, as other clients may share the original."""
        limited = copy(self)
        limited.max_entry_bytes = max_entry_bytes
        return limited

    def with_serializer(self, serializer: str | Serializer) -> ValueCodec:
        """Return a codec of the same kind for another serializer."""
        return ValueCodec(serializer)

    def encode(self, value: Any, encoded_key: bytes = b"") -> tuple[bytes | Large, int]:
        """Serialize a value, and return the data and the flags of its cache entry.

        If the value does not fit one entry, the data is a `Large`, to be stored in files.

        Raises:
            CannotWrite: The serializer does not support the value.
        """
        value_type = type(value)

        # Integers are stored as decimal text, so that a node can increment them.
        if value_type is int and MIN_INT <= value <= MAX_INT:
            return b"%d" % value, INT

        if value_type is bytes and self._stores_raw_bytes:
            data = value
            flags = RAW
        else:
            data = self._serialize(value)
            flags = int(self._encoding)
            if type(data) is InPieces:  # The value is long, or contains arrays.
                return self._assemble_entry(data.buffers, data.flags)

        if len(data) > self.max_entry_bytes:
            # The entry itself will only be an envelope that describes the files.
            return Large(buffers=(data,), flags=flags), ENVELOPE
        return data, flags

    def _assemble_entry(self, buffers: Sequence[Piece], flags: int) -> tuple[bytes | Large, int]:
        """Turn the pieces of a value into an entry. A subclass may choose to use files sooner."""
        return as_entry(buffers, flags, self.max_entry_bytes)

    def encode_buffers(self, value: Any, encoded_key: bytes = b"") -> tuple[Sequence[Piece], int]:
        """Encode a value of any size into a sequence of buffers, and its flags.

        The buffers of a large value may be its arrays' own memory, and change if the arrays do.
        """
        data, flags = self.encode(value, encoded_key)
        if isinstance(data, Large):
            return data.buffers, data.flags
        return (data,), flags

    def encode_many(
        self, values: Collection[Any], encoded_keys: Sequence[bytes]
    ) -> tuple[Sequence[bytes | Large], bytes]:
        """Encode many values. Return the data of each, and their flags as one byte per value."""
        # Fast path: bytes that fit an entry are stored as they are, without a call for each value.
        if self._stores_raw_bytes and _BYTES_TYPE.issuperset(map(type, values)):
            payloads = tuple(values)
            largest_bytes = max(map(len, payloads), default=0)
            if largest_bytes <= self.max_entry_bytes:
                return payloads, RAW_FLAGS * len(payloads)

        entries = [self.encode(value) for value in values]
        all_data = [data for data, _ in entries]
        all_flags = bytes([flags for _, flags in entries])
        return all_data, all_flags

    def _serialize(self, value: Any) -> bytes | InPieces:
        """Call the serializer, and turn any failure of it into `CannotWrite`."""
        try:
            data = self._dumps(value)
        except Exception as error:
            raise_wrapped_interrupt(error)  # A library may have wrapped a KeyboardInterrupt.
            raise CannotWrite(
                f"{self.name} cannot serialize {type(value).__name__}: {error}"
            ) from error

        if not isinstance(data, bytes) and type(data) is not InPieces:
            raise CannotWrite(f"{self.name} returned {type(data).__name__} instead of bytes")
        return data

    def with_trace(self, data: Buffer, flags: int, trace: bytes) -> Any:
        """Return ``data`` unchanged. This is a hook for codecs that verify signatures.

        ``trace`` lists the inputs that a cached function read to compute the value. A signature
        also covers that list, so a signing codec bundles it with the data for `decode`.
        """
        return data

    def decode(self, data: Buffer, flags: int, encoded_key: bytes = b"") -> Any:
        """Decode a stored value.

        The value takes ownership of writable ``data``. Its arrays use that memory without a copy if
        it is aligned to 16 bytes, as a `bytearray` is. Otherwise the arrays are copies.

        Raises:
            SerializationError: The bytes do not match the flags, or need a serializer that this
                client does not have.
        """
        # Arrays stay in the buffer that they came in. Any other value is copied out of it.
        if type(data) is not bytes and flags not in IN_SECTIONS:
            if len(data) >= MIN_CHECKED_BYTES:
                try:
                    require_memory(len(data))  # or else decoding could get this process killed
                except ShortOfMemory as error:
                    raise SerializationError(
                        f"the stored value cannot be loaded: {error}"
                    ) from error
            if flags != Encoding.CBOR:  # only CBOR can be decoded from any buffer
                data = bytes(data)

        if flags == RAW and RAW in self._readers:
            return data
        if flags == INT:
            if not _DECIMAL_INTEGER.fullmatch(data):
                raise SerializationError(
                    "the stored value is damaged (not a valid integer): delete or overwrite its key"
                )
            return int(data)

        reader = self._readers.get(flags)
        if reader is None:
            if flags == COMPRESSED:  # An intact value is decompressed before it is decoded.
                raise SerializationError(
                    "the stored value is damaged (it cannot be decompressed): delete or overwrite "
                    "its key"
                )
            written_with = _describe_encoding(flags)
            raise SerializationError(
                f"the value was written with {written_with}; this client reads {self.name}"
            )

        try:
            return reader(data)
        except Exception as error:
            raise_wrapped_interrupt(error)  # A library may have wrapped a KeyboardInterrupt.
            cause = error.__cause__ or error  # cbor2 wraps the errors of our own decoders.
            raise SerializationError(
                f"the stored value cannot be deserialized: {cause}. The error concerns the data in "
                "the cache, not the arguments of your call. If that data is damaged or outdated, "
                "delete or overwrite its key"
            ) from error

    def decode_many[K](
        self,
        keys: Iterable[K],
        datas: Sequence[bytes | None],
        flags: bytes | bytearray,
        encoded_keys: Sequence[bytes],
    ) -> Iterable[tuple[K, Any]]:
        """Decode the results of a batch read, and return a (key, value) pair for each hit.

        Each argument has one item for each key. In ``datas``, None stands for a miss.

        Raises:
            SerializationError: An item is unreadable. This is raised after all readable items.
        """
        # Fast path: if every key was found, and holds plain bytes, there is nothing to decode.
        if flags.count(RAW) == len(flags) and RAW in self._readers and all(datas):
            return zip(keys, datas, strict=True)
        return self._decode_each(keys, datas, flags, encoded_keys)

    def _decode_each[K](
        self,
        keys: Iterable[K],
        datas: Sequence[bytes | None],
        flags: bytes | bytearray,
        encoded_keys: Sequence[bytes],
    ) -> Iterator[tuple[K, Any]]:
        """Yield a (key, value) pair for each hit of a batch read.

        An unreadable value does not hide the others: the first error is raised only at the end.
        """
        decode = self.decode  # Look the method up only once, because batches may be large.
        first_error = None

        entries = zip(keys, datas, flags, encoded_keys, strict=True)
        for key, data, entry_flags, encoded_key in entries:
            if data is None:  # a miss
                continue
            try:
                value = decode(data, entry_flags, encoded_key)
            except SerializationError as error:
                if first_error is None:
                    first_error = error
            else:
                yield key, value

        if first_error is not None:
            raise first_error
