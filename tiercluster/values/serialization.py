"""Converts values to the bytes of a cache entry and back, and wraps them with their metadata.

Every entry has a flags byte. Its lower half is the `Encoding` of the value. Its upper half says how
much the entry matters: whether it is `PERSISTENT`, and its `COST`. The writer sets the upper half,
which stays with every copy of the entry, but is removed before a value is decoded.

Integers of up to 64 bits are stored as ASCII decimals, whatever the serializer, so that a node can
increment them. The encoding decides how a value is read, but the writer chooses it. So a client
accepts only the encodings that `_READABLE_ENCODINGS` lists for its serializer.

A value with arrays is stored in `sections`, and has an encoding of its own.

A value that has metadata, such as tags or a computing time, is stored in an *envelope*:

    flags of the value | number of tags | computing time | tag, token | ... | value

The result of a cached function may also have a *trace*, the record of the inputs that it has read
(see `memoize/inputs`). The number of tags then has the bit `_HAS_TRACE`, and the envelope ends:

    ... | size of the value | value | trace

The encoding of such an entry is `ENVELOPE`. Only the `calls` package opens envelopes. Other code
cannot read them, and so cannot serve a value whose tags were invalidated.

A value that does not fit one entry is `Large`, and is stored in files (`operations/parts.py`).
"""

from __future__ import annotations

import json
import math
import pickle
import re
import struct
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from datetime import date, datetime
from enum import Enum, IntEnum
from fractions import Fraction
from functools import partial
from typing import IO, Any, ClassVar, Final, Literal, NamedTuple, NoReturn, Protocol, TypeVar, cast
from uuid import UUID

import cbor2
from xxhash import xxh3_128_digest

from tiercluster.common.interrupts import raise_wrapped_interrupt
from tiercluster.common.units import Duration, duration_argument
from tiercluster.errors import CannotWrite, SerializationError

from . import converter, sections
from .allowed import BIG_INT_TOO_LONG, MAX_BIG_INT_BYTES, checked_keys, checked_text, require_type
from .headroom import MIN_CHECKED_BYTES, ShortOfMemory, require_memory
from .keys import Key, encode_key
from .limits import MAX_COST_S, MAX_TTL_S, MAX_VALUE_BYTES
from .long_cbor import MAX_WHOLE_BYTES, ConsumingReader
from .pieces import Piece, joined
from .sections import Buffer

K = TypeVar("K")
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


class Encoding(IntEnum):
    """The encoding in an entry's flags byte. Counters that a node creates have INT, which is 0."""

    INT = 0
    RAW = 1
    CBOR = 2
    JSON = 3
    PICKLE = 4
    CUSTOM = 5
    ENVELOPE = 6  # another encoding, wrapped with metadata
    MANIFEST = 7  # describes the files of a large value; occurs only inside an envelope
    CBOR_SECTIONS = 9
    PICKLE_SECTIONS = 10
    SIGNED = 11  # a pickle that only a cached function loads: see `signed`
    COMPRESSED = 12  # another encoding, compressed; occurs only inside an envelope
    SIGNED_SECTIONS = 13  # an adapter's pickle with arrays: see `contrib/signing.py`


# As plain integers, for the fast path.
INT: Final = int(Encoding.INT)
RAW: Final = int(Encoding.RAW)
ENVELOPE: Final = int(Encoding.ENVELOPE)
MANIFEST: Final = int(Encoding.MANIFEST)
SIGNED: Final = int(Encoding.SIGNED)
COMPRESSED: Final = int(Encoding.COMPRESSED)
IN_SECTIONS: Final = frozenset(
    map(int, (Encoding.CBOR_SECTIONS, Encoding.PICKLE_SECTIONS, Encoding.SIGNED_SECTIONS, SIGNED))
)
RAW_FLAGS: Final = bytes((RAW,))  # for one value

PERSISTENT: Final = 0x80  # in the flags of an entry that must survive a crash
COST: Final = 0x70  # the mask of the cost class, which is an index into COSTS_S
COST_SHIFT: Final = 4
ENCODING: Final = 0x0F
TO_ENCODINGS: Final = bytes(flags & ENCODING for flags in range(256))  # for `bytes.translate`

COSTLY_S: Final = 0.1  # A value that was computed faster than this is treated as having no cost.
# The lower bound of each cost class after the first: 0.1 s, 0.5 s, and so on up to 26 minutes.
_COST_THRESHOLDS_S = tuple(COSTLY_S * 5**step for step in range(COST >> COST_SHIFT))
# The typical cost of each class, which is the geometric mean of its bounds.
COSTS_S: Final = (0.0, *(threshold_s * math.sqrt(5) for threshold_s in _COST_THRESHOLDS_S))


def needs_writable_buffer(flags: int, size_bytes: int) -> bool:
    """Return whether decoding saves memory if it may keep or free the buffer of a large value."""
    return flags in IN_SECTIONS or (flags == Encoding.CBOR and size_bytes > MAX_WHOLE_BYTES)


def cost_flags(cost_s: float) -> int:
    """Encode a value's computing time, on a logarithmic scale, as bits for its flags byte."""
    return bisect_right(_COST_THRESHOLDS_S, cost_s) << COST_SHIFT


# --- Serializers ----------------------------------------------------------------------------------


class Serializer(Protocol):
    """The interface of a custom ``serializer``. A module such as ``msgpack`` satisfies it."""

    def dumps(self, value: Any, /) -> bytes:
        """Encode a value."""

    def loads(self, data: bytes, /) -> Any:
        """Decode what `dumps` returned."""


SerializerName = Literal["cbor", "json", "pickle", "bytes"]


class _InPieces(NamedTuple):
    """What a built-in serializer returns in place of bytes for a long value, or one with arrays."""

    buffers: Sequence[Piece]
    flags: int


class _BytesSerializer:
    def dumps(self, value: Any) -> bytes:
        if not isinstance(value, bytes | bytearray | memoryview):
            raise TypeError("the bytes serializer takes bytes (and 64-bit integers) only")
        return bytes(value)

    def loads(self, data: bytes) -> Any:
        return data


# --- JSON -----------------------------------------------------------------------------------------

_ESCAPED_QUOTE_OR_BACKSLASH = re.compile(rb'\\["\\]')
_BRACES_TO_BRACKETS = bytes.maketrans(b"{}", b"[]")
_ALL_BUT_BRACKETS_AND_QUOTES = bytes(set(range(256)) - set(b'[]{}"'))


class _JsonSerializer:
    def dumps(self, value: Any) -> bytes:
        converter.check_json(value)
        return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()

    def loads(self, data: bytes) -> Any:
        _check_json_depth(data)
        return json.loads(data.decode())


def _check_json_depth(data: bytes) -> None:
    """Raise ValueError if the JSON is nested more than MAX_DEPTH levels deep.

    The parser recurses, and would overflow the stack in a program that has raised Python's limit.
    """
    if len(data) <= converter.MAX_DEPTH:
        return

    # Each pass removes the innermost level of nesting, so "[[][]]" becomes "[]", and then "".
    brackets = _structural_brackets(data)
    for _ in range(converter.MAX_DEPTH):
        brackets = brackets.replace(b"[]", b"")
        if not brackets:
            return

    raise ValueError(f"the JSON is cut off, or nested more than {converter.MAX_DEPTH} levels deep")


def _structural_brackets(json_data: bytes) -> bytes:
    """Reduce JSON to the brackets outside its strings: ``{"a[": [1]}`` gives ``[[]]``.

    This uses only bulk operations on bytes, because a loop in Python would be too slow.
    """
    # Remove escape sequences, so that every remaining quote begins or ends a string.
    if b"\\" in json_data:
        json_data = _ESCAPED_QUOTE_OR_BACKSLASH.sub(b"", json_data)

    punctuation = json_data.translate(_BRACES_TO_BRACKETS, delete=_ALL_BUT_BRACKETS_AND_QUOTES)
    punctuation = punctuation.replace(b'""', b"")  # Most strings are empty by now.

    # The parts between the quotes are alternately outside and inside a string.
    outside_strings = punctuation.split(b'"')[::2]
    return b"".join(outside_strings)


# --- CBOR -----------------------------------------------------------------------------------------


def _decode_big_int(content: Any) -> int:
    if type(content) is not bytes or len(content) > MAX_BIG_INT_BYTES:
        raise ValueError(BIG_INT_TOO_LONG)
    return int.from_bytes(content, "big")


def _decode_negative_big_int(content: Any) -> int:
    return -1 - _decode_big_int(content)


def _decode_datetime(content: Any) -> datetime:
    return datetime.fromisoformat(checked_text(content))


def _decode_fraction(content: Any) -> Fraction:
    numerator, denominator = require_type(list, content)
    return Fraction(require_type(int, numerator), require_type(int, denominator))


def _decode_complex(content: Any) -> complex:
    real, imaginary = require_type(list, content)
    return complex(require_type(float, real), require_type(float, imaginary))


def _decode_uuid(content: Any) -> UUID:
    return UUID(bytes=require_type(bytes, content))


def _decode_set(content: Any) -> set[Any]:
    return set(checked_keys(require_type(list, content)))


class _TagDecoders(dict[int, Any]):
    """The decoders of the allowed CBOR tags. Any other tag raises ValueError.

    After a KeyError, cbor2 would use its own decoders, which are unsafe. With references, a few
    bytes can double a value again and again, and a regular expression or a MIME message can take a
    second per kilobyte.
    """

    def __missing__(self, tag: int) -> NoReturn:
        raise ValueError(f"the CBOR tag {tag} is not allowed in a value")

    def extended_with(self, functions: Mapping[int, Callable[[Any], Any]]) -> _TagDecoders:
        """Return a copy with additional decoders, each of which takes the content of its tag."""
        decoders = _TagDecoders(self)
        for tag, decode in functions.items():
            decoders[tag] = _as_cbor2_decoder(decode)
        return decoders


def _as_cbor2_decoder(decode: Callable[[Any], Any]) -> Any:
    """Wrap a function in the form that cbor2 calls fastest, saving half a microsecond per tag."""
    return cbor2.shareable_decoder(lambda immutable: (None, decode))


# The numbers are from IANA's registry of CBOR tags.
_DECODERS = _TagDecoders().extended_with(
    {
        0: _decode_datetime,
        2: _decode_big_int,
        3: _decode_negative_big_int,
        converter.NAMED: converter.decode_named_object,
        30: _decode_fraction,
        37: _decode_uuid,
        258: _decode_set,
        1004: date.fromisoformat,  # accepts only a string of at most ten characters
        43000: _decode_complex,
    }
)


def _load_cbor(data: Buffer, decoders: _TagDecoders = _DECODERS) -> Any:
    """Decode untrusted CBOR, allowing only the tags in ``decoders`` and limited nesting."""
    if type(data) is not bytes:
        return _load_cbor_buffer(data, decoders)

    return cbor2.loads(
        data,
        semantic_decoders=decoders,
        max_depth=converter.MAX_CONTAINERS,
        allow_indefinite=False,
        strict_hashable_types=True,  # The keys of a map must be strings or bytes.
    )


def _load_cbor_buffer(data: Buffer, decoders: _TagDecoders) -> Any:
    """Decode untrusted CBOR from any buffer.

    To save memory, a long and writable buffer is freed while it is read, and cannot be used again.
    """
    can_be_freed = type(data) is memoryview and not data.readonly
    if not can_be_freed or len(data) <= MAX_WHOLE_BYTES:
        return _load_cbor(bytes(data), decoders)

    reader = ConsumingReader(cast(memoryview, data))
    return cbor2.load(
        cast(IO[bytes], reader),
        semantic_decoders=decoders,
        max_depth=converter.MAX_CONTAINERS,
        allow_indefinite=False,
        strict_hashable_types=True,
    )


def _load_cbor_sections(data: Buffer) -> Any:
    """Decode a value whose first section is CBOR, and whose other sections are its arrays."""
    remaining_sections = sections.split(data)
    cbor = next(remaining_sections)

    decode_object = partial(converter.decode_named_object_or_section, remaining_sections)
    return _load_cbor_buffer(cbor, _DECODERS.extended_with({converter.NAMED: decode_object}))


class _CborSerializer:
    def dumps(self, value: Any) -> bytes | _InPieces:
        """Encode a value as CBOR. Its arrays, if it has any, follow the CBOR as `sections`."""
        cbor, arrays = converter.dumps(value)
        if not arrays:
            return cbor if isinstance(cbor, bytes) else _InPieces(cbor, int(Encoding.CBOR))

        cbor_pieces: Sequence[Piece] = [cbor] if isinstance(cbor, bytes) else cbor
        return _InPieces(sections.join([cbor_pieces, *arrays]), int(Encoding.CBOR_SECTIONS))

    loads = staticmethod(_load_cbor)


# --- Pickle ---------------------------------------------------------------------------------------

MIN_PICKLE_SECTION_BYTES: Final = 16 * 1024  # A smaller buffer is cheaper to copy.


class _PickleSerializer:
    def dumps(self, value: Any) -> bytes | _InPieces:
        """Pickle a value. Its large buffers, if it has any, follow the pickle as `sections`."""
        arrays: list[list[Buffer]] = []
        data = pickle.dumps(value, protocol=5, buffer_callback=partial(stays_in_band, arrays))
        if not arrays:
            return data
        return _InPieces(sections.join([[data], *arrays]), int(Encoding.PICKLE_SECTIONS))

    def loads(self, data: bytes) -> Any:
        return pickle.loads(data)  # noqa: S301 - only for clients that asked for pickle


def stays_in_band(arrays: list[list[Buffer]], buffer: pickle.PickleBuffer) -> bool:
    """Serve as a pickler's ``buffer_callback``, diverting large buffers into ``arrays``.

    Returns:
        True for a small buffer, which stays inside the pickle.
    """
    raw = buffer.raw()
    if len(raw) < MIN_PICKLE_SECTION_BYTES:
        return True

    arrays.append([raw])
    return False


def _load_pickle_sections(data: Buffer) -> Any:
    """Load a pickle from the first section. The other sections are its out-of-band buffers."""
    remaining_sections = sections.split(data)
    stream = next(remaining_sections)
    return pickle.loads(stream, buffers=remaining_sections)  # noqa: S301 - as above


# --- Codecs ---------------------------------------------------------------------------------------

_AnySerializer = Serializer | _CborSerializer | _PickleSerializer

_BUILT_IN_SERIALIZERS: dict[str, tuple[Encoding, _AnySerializer]] = {
    "bytes": (Encoding.RAW, _BytesSerializer()),
    "cbor": (Encoding.CBOR, _CborSerializer()),
    "json": (Encoding.JSON, _JsonSerializer()),
    "pickle": (Encoding.PICKLE, _PickleSerializer()),
}
_BUILT_IN_READERS: dict[Encoding, Callable[[Any], Any]] = {
    **{encoding: serializer.loads for encoding, serializer in _BUILT_IN_SERIALIZERS.values()},
    Encoding.CBOR_SECTIONS: _load_cbor_sections,
    Encoding.PICKLE_SECTIONS: _load_pickle_sections,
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


def _get_built_in_serializer(name: str) -> tuple[Encoding, _AnySerializer]:
    if name not in _BUILT_IN_SERIALIZERS:
        choices = ", ".join(sorted(_BUILT_IN_SERIALIZERS))
        raise ValueError(
            f"unknown serializer {name!r}; use one of {choices}, or an object with dumps and loads "
            "methods"
        )
    return _BUILT_IN_SERIALIZERS[name]


def _check_custom_serializer(serializer: object) -> None:
    for method in ("dumps", "loads"):
        if not callable(getattr(serializer, method, None)):
            raise TypeError("a serializer must be a name or an object with dumps and loads")


def _require_memory_to_decode(size_bytes: int) -> None:
    """Raise `SerializationError` if decoding a large value would get this process killed."""
    try:
        require_memory(size_bytes)
    except ShortOfMemory as error:
        raise SerializationError(f"the stored value cannot be loaded: {error}") from error


def _describe_encoding(flags: int) -> str:
    """Return the name by which users know the serializer that wrote a value with these flags."""
    if flags == RAW:
        return "bytes"
    if flags == SIGNED:
        return "pickle, which only its cached function loads"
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
            self._encoding, implementation = _get_built_in_serializer(serializer)
            self.name = serializer
        else:
            _check_custom_serializer(serializer)
            self._encoding = Encoding.CUSTOM
            implementation = serializer
            self.name = type(serializer).__name__

        self.max_entry_bytes = MAX_VALUE_BYTES
        self._dumps: Callable[[Any], bytes | _InPieces] = implementation.dumps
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
            if type(data) is _InPieces:  # The value is long, or contains arrays.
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

    def _serialize(self, value: Any) -> bytes | _InPieces:
        """Call the serializer, and turn any failure of it into `CannotWrite`."""
        try:
            data = self._dumps(value)
        except Exception as error:
            raise_wrapped_interrupt(error)  # A library may have wrapped a KeyboardInterrupt.
            raise CannotWrite(
                f"{self.name} cannot serialize {type(value).__name__}: {error}"
            ) from error

        if not isinstance(data, bytes) and type(data) is not _InPieces:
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
                _require_memory_to_decode(len(data))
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

    def decode_many(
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

    def _decode_each(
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


# --- Envelopes ------------------------------------------------------------------------------------

MAX_TAGS = 32  # for one entry
TOKEN_BYTES = 8
MAX_HEAD_BYTES = 1024  # see `head_of`; enough for a manifest with all its tags

_FIXED_HEADER = struct.Struct(">BBf")  # the value's flags, the number of tags, the computing time
_TAG_AND_TOKEN = struct.Struct(f">16s{TOKEN_BYTES}s")
_VALUE_SIZE = struct.Struct(">I")
# Begins a COMPRESSED value: the flags and the size of the original (`operations/compression.py`).
COMPRESSION_HEADER: Final = struct.Struct(">BQ")
_TAG_COUNT_OFFSET = 1
_HAS_TRACE = 0x80  # a bit in the byte that holds the number of tags
_MANIFEST_FLAGS = bytes((MANIFEST,))
_INVALID_ENVELOPE_MESSAGE = (
    "the stored value is damaged (not a valid cache entry): delete or overwrite its key"
)

# The tag of every claim. It never has a token, so all reads treat a claim as an invalidated value.
_CLAIM_TAG_ID = bytes(16)
_CLAIM_PREFIX = _FIXED_HEADER.pack(RAW, 1, 0.0) + _CLAIM_TAG_ID

Tokens = tuple[tuple[bytes, bytes], ...]  # the id of each tag, and the token it had


class Metadata(NamedTuple):
    """The tags, computing time and inputs stored with a value, and options for writing it.

    Attributes:
        tokens: The id of each of the value's tags, with the random token that the tag had. The
            value is valid while these tokens are current.
        cost_s: How long the value took to compute; 0 if unknown.
        keeps_cost: Store the exact ``cost_s`` even without other metadata, as an import does if the
            exported value had it. Otherwise the cost only guides eviction.
        is_optional: The writer can do without caching the value, so a full disk may refuse it.
        persist: The ``persist`` argument of the call or the cached function.
        has_persistent_tokens: All of ``tokens`` are known to be persistent.
        trace: The encoded record of the inputs that a cached function read to compute the value.
        busy_s: How long a cached function would have taken on an idle machine, if that is known. It
            is not stored in the envelope, but in the catalog of the function's results.
    """

    tokens: Tokens = ()
    cost_s: float = 0.0
    keeps_cost: bool = False
    is_optional: bool = False
    persist: bool | None = None
    has_persistent_tokens: bool = False
    trace: bytes = b""
    busy_s: float | None = None


NO_METADATA = Metadata()


class Envelope(NamedTuple):
    """A stored entry, split into its metadata (such as tags) and the value's bytes and flags."""

    metadata: Metadata
    data: bytes | memoryview
    flags: int


class Large(NamedTuple):
    """An encoded value that is to be stored in files.

    Attributes:
        buffers: The value's bytes, which may be the memory of its arrays, or deferred `pieces`.
        may_be_entry: A file was chosen only for speed, so it is not worth waiting for a slow disk.
    """

    buffers: Sequence[Piece]
    flags: int
    metadata: Metadata = NO_METADATA
    may_be_entry: bool = False

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self.buffers))


def as_entry(buffers: Sequence[Piece], flags: int, max_bytes: int) -> tuple[bytes | Large, int]:
    """Join the buffers into an entry's bytes and flags, or wrap them as `Large` if too big."""
    size_bytes = sum(map(len, buffers))
    if size_bytes > max_bytes:
        return Large(buffers, flags), ENVELOPE
    return joined(buffers), flags


def checked_tags(tags: Iterable[Key]) -> tuple[Key, ...]:
    """Validate the ``tags`` argument of a call, and return it as a tuple.

    Raises:
        ValueError: There are more than MAX_TAGS tags.
        InvalidKey: A tag is not a valid key.
        TypeError: A single string was given instead of a list.
    """
    if isinstance(tags, str | bytes):
        raise TypeError(f"tags must be a list of tags, not {tags!r}")

    tags = tuple(tags)
    if len(tags) > MAX_TAGS:
        raise ValueError(f"an entry can have at most {MAX_TAGS} tags, not {len(tags)}")

    for tag in tags:
        encode_key(tag)  # Tags follow the same rules as keys.
    return tags


def tag_ids(tags: Iterable[Key]) -> tuple[bytes, ...]:
    """Validate the tags like `checked_tags`, and return their distinct 16-byte ids."""
    ids = [xxh3_128_digest(encode_key(tag)) for tag in checked_tags(tags)]
    return tuple(dict.fromkeys(ids))  # Unlike a set, this keeps the order.


def seal(data: bytes | Large, flags: int, metadata: Metadata) -> tuple[bytes | Large, int]:
    """Attach metadata to an encoded value, and return the data and the flags of its entry.

    The value is wrapped in an envelope only if it is compressed, or there are tags, recorded inputs
    or a computing time to keep. If it then no longer fits one entry, it becomes `Large`.
    """
    if isinstance(data, Large):
        return data._replace(metadata=metadata), flags

    needs_envelope = metadata.tokens or metadata.trace or (metadata.cost_s and metadata.keeps_cost)
    if not needs_envelope and flags != COMPRESSED:
        return data, flags

    envelope = in_envelope(data, flags, metadata)
    if len(envelope) > MAX_VALUE_BYTES:
        return Large(buffers=(data,), flags=flags, metadata=metadata), ENVELOPE
    return envelope, ENVELOPE


def in_envelope(data: bytes, flags: int, metadata: Metadata) -> bytes:
    """Return an encoded value, wrapped in an envelope with its metadata."""
    return envelope_head(flags, metadata, len(data)) + data + metadata.trace


def envelope_head(flags: int, metadata: Metadata, size_bytes: int) -> bytes:
    """Return the metadata that precedes a value of ``size_bytes`` in its cache entry.

    That is a fixed header and the value's tags. The trace, which lists the inputs that a cached
    function has read, is not included: it goes after the value.
    """
    tag_count = len(metadata.tokens)
    tags = b"".join([_TAG_AND_TOKEN.pack(tag_id, token) for tag_id, token in metadata.tokens])
    if not metadata.trace:
        return _FIXED_HEADER.pack(flags, tag_count, metadata.cost_s) + tags

    # The trace follows the value, so a reader has to know where the value ends.
    fixed_header = _FIXED_HEADER.pack(flags, tag_count | _HAS_TRACE, metadata.cost_s)
    return fixed_header + tags + _VALUE_SIZE.pack(size_bytes)


def in_one_entry(value: Large) -> bytes | None:
    """Join a value that was meant for files, and its metadata, into the bytes of one entry.

    Return None if that would exceed MAX_VALUE_BYTES.
    """
    if value.size_bytes > MAX_VALUE_BYTES:
        return None

    head = envelope_head(value.flags, value.metadata, value.size_bytes)
    entry = joined([head, *value.buffers, value.metadata.trace])
    return entry if len(entry) <= MAX_VALUE_BYTES else None


def with_cost(cost: Duration) -> Metadata:
    """Convert a write's ``cost`` argument to metadata; TypeError or ValueError if it is invalid."""
    cost_s = duration_argument("cost", cost)
    if not cost_s >= 0:  # Written this way, the test rejects NaN too.
        raise ValueError(f"cost must be 0 or more seconds, not {cost!r}")
    return Metadata(cost_s=float(min(cost_s, MAX_COST_S)))


def checked_persist(persist: object) -> bool | None:
    """Return the ``persist`` argument, raising TypeError unless it is True, False or None."""
    if persist is None or isinstance(persist, bool):
        return persist
    raise TypeError(f"persist must be True, False or None, not {persist!r}")


def is_manifest(data: bytes, flags: int) -> bool:
    """Return whether this entry only describes a large value whose bytes are in separate files."""
    return flags & ENCODING == ENVELOPE and data[:1] == _MANIFEST_FLAGS


def head_of(data: bytes, flags: int) -> bytes:
    """Return the leading bytes of an entry, which are enough to check whether it is still valid.

    An entry with metadata (an envelope) has this layout, where the trace lists the inputs that a
    cached function has read, and both parts in brackets are present only if there is a trace:

        fixed header | tags | [size of the value] | value | [trace]

    The *head* is all that precedes the value. For a large value, the entry holds only a manifest of
    its files, and the head includes that too. For a compressed value, it includes the
    COMPRESSION_HEADER. Given a head, this returns it unchanged.
    """
    if flags & ENCODING != ENVELOPE:
        return b""  # The entry has no metadata.
    if len(data) < _FIXED_HEADER.size:
        return data  # The envelope is malformed, which `unseal` will report.

    # One byte holds both the number of tags and a flag for the trace.
    count_byte = data[_TAG_COUNT_OFFSET]
    has_trace = count_byte & _HAS_TRACE
    tag_count = min(count_byte & ~_HAS_TRACE, MAX_TAGS)
    tags_end = _FIXED_HEADER.size + tag_count * _TAG_AND_TOKEN.size

    value_start = tags_end + _VALUE_SIZE.size if has_trace else tags_end
    if data[0] == COMPRESSED:
        return data[: value_start + COMPRESSION_HEADER.size]
    if not is_manifest(data, flags):
        return data[:value_start]

    # The value is the manifest. It ends where the trace begins, or else with the entry.
    if has_trace:
        manifest_end = value_start + int.from_bytes(data[tags_end:value_start])
    else:
        manifest_end = len(data)
    return data[: min(manifest_end, MAX_HEAD_BYTES)]


def inner_size(head: bytes, entry_bytes: int) -> int:
    """Return the stored size of the value inside an entry, without the metadata around it.

    Args:
        head: The entry's leading metadata from `head_of`, which must be well formed.
        entry_bytes: The size of the whole entry.
    """
    if head and head[0] == COMPRESSED:  # The head ends with the first bytes of the value.
        head = head[: -COMPRESSION_HEADER.size]

    has_trace = head and head[_TAG_COUNT_OFFSET] & _HAS_TRACE
    if has_trace:
        # More metadata follows the value, so the head ends with the size of the value.
        return int.from_bytes(head[-_VALUE_SIZE.size :])
    return max(entry_bytes - len(head), 0)


def claim_placeholder(token: int) -> bytes:
    """Build the entry that marks an absent key as being computed, with a 64-bit ``token``."""
    return _CLAIM_PREFIX + token.to_bytes(TOKEN_BYTES, signed=True)


def is_claim(data: bytes, flags: int) -> bool:
    """Return whether this entry is only a placeholder for a result that is being computed."""
    return flags & ENCODING == ENVELOPE and data.startswith(_CLAIM_PREFIX)


def unseal(sealed: bytes) -> Envelope:
    """Split an envelope into its metadata and the encoded value inside.

    An envelope has this layout, where the trace lists the inputs that a cached function has read,
    and both parts in brackets are present only if there is a trace:

        fixed header | tags | [size of the value] | value | [trace]

    Raises:
        SerializationError: The envelope is truncated or otherwise invalid.
    """
    try:
        flags, count_byte, cost_s = _FIXED_HEADER.unpack_from(sealed)
        has_trace = count_byte & _HAS_TRACE
        tag_count = count_byte & ~_HAS_TRACE

        tags_end = _FIXED_HEADER.size + tag_count * _TAG_AND_TOKEN.size
        tokens = tuple(_TAG_AND_TOKEN.iter_unpack(sealed[_FIXED_HEADER.size : tags_end]))
        if has_trace:
            (value_bytes,) = _VALUE_SIZE.unpack_from(sealed, tags_end)
    except struct.error:
        raise SerializationError(_INVALID_ENVELOPE_MESSAGE) from None

    # Envelopes cannot be nested, and the cost can be neither negative nor NaN.
    if len(tokens) != tag_count or tag_count > MAX_TAGS or flags == ENVELOPE or not cost_s >= 0:
        raise SerializationError(_INVALID_ENVELOPE_MESSAGE)

    # Slicing a view avoids copying arrays here, which decoding will copy anyway.
    data = memoryview(sealed) if flags in IN_SECTIONS or flags == COMPRESSED else sealed
    if not has_trace:
        return Envelope(Metadata(tokens, cost_s), data[tags_end:], flags)

    value_start = tags_end + _VALUE_SIZE.size
    value_end = value_start + value_bytes
    metadata = Metadata(tokens, cost_s, trace=sealed[value_end:])
    return Envelope(metadata, data[value_start:value_end], flags)
