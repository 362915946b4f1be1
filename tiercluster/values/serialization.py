"""Values to bytes and back; the flags byte of an entry names its encoding.

The upper half of that byte says how much the entry matters: `PERSISTENT`, and its `COST`.
A writer sets it, and it stays with every copy of the entry, but readers of values never see it.

Integers of up to 64 bits are stored as ASCII decimals under INT, whatever the serializer, so that
the owner can increment them. The stored flag decides how a value is read, but the writer chooses
that flag. So a client reads only the encodings that `_READABLE` lists for its serializer.

A value with arrays is stored in `sections`, and has an encoding of its own.

A value that has tags, or took time to compute, is stored in an envelope:

    flags of the value | number of tags | seconds to make it | tag, token | ... | value

The result of a cached function may also have a *trace* of what it has read (`memoize/inputs`).
The number of tags then has the bit `_TRACED`, and the end is: size of the value | value | trace.

The flags byte of such an entry is `ENVELOPE`. Only `calls` opens envelopes; other code cannot
read them, and so cannot serve a value whose tags were invalidated.

A value that does not fit one entry is `Large`: it is stored in files (`operations/parts.py`).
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

from . import sections, shapes
from .allowed import checked_keys, checked_text, exactly
from .keys import Key, encode_key
from .limits import MAX_COST_S, MAX_TTL_S, MAX_VALUE_BYTES
from .long_cbor import MAX_WHOLE_BYTES, ConsumingReader
from .pieces import Piece, joined
from .sections import Buffer, Section

K = TypeVar("K")
TTL = Duration | None  # None: never expires; <= 0: expires at once
MAX_INT: Final = 2**63 - 1
MIN_INT: Final = -(2**63)
_ALL_BYTES = frozenset((bytes,))
_DECIMAL = re.compile(rb"-?[0-9]{1,20}")
_ESCAPE = re.compile(rb'\\["\\]')
_SQUARE_BRACKETS = bytes.maketrans(b"{}", b"[]")
_NOT_MARKS = bytes(set(range(256)) - set(b'[]{}"'))


class Default(Enum):
    """Stands for "the client's default" where None has a meaning of its own."""

    DEFAULT = "DEFAULT"

    def __repr__(self) -> str:
        return "DEFAULT"


DEFAULT: Final = Default.DEFAULT
"""The default of ``ttl`` arguments: use the client's ``default_ttl``. None means "never expire"."""


def seconds(ttl: TTL) -> float | None:
    """Convert a TTL to seconds, as on the wire; None: it never expires."""
    if ttl is None:
        return None
    ttl = duration_argument("a TTL", ttl)
    if ttl != ttl:
        raise ValueError("a TTL cannot be NaN")
    return None if ttl == math.inf else float(max(min(ttl, MAX_TTL_S), -1))


class Encoding(IntEnum):
    """The encoding in an entry's flags byte. Counters that a node creates have INT, which is 0."""

    INT = 0
    RAW = 1
    CBOR = 2
    JSON = 3
    PICKLE = 4
    CUSTOM = 5
    ENVELOPE = 6  # another encoding, wrapped with metadata
    MANIFEST = 7  # of a large value; only inside an envelope
    CBOR_SECTIONS = 9
    PICKLE_SECTIONS = 10
    SIGNED = 11  # a pickle that only a cached function loads: see `signed`


# As plain integers, for the fast path.
INT: Final = int(Encoding.INT)
RAW: Final = int(Encoding.RAW)
ENVELOPE: Final = int(Encoding.ENVELOPE)
MANIFEST: Final = int(Encoding.MANIFEST)
SIGNED: Final = int(Encoding.SIGNED)
IN_SECTIONS: Final = frozenset((int(Encoding.CBOR_SECTIONS), int(Encoding.PICKLE_SECTIONS), SIGNED))
RAW_FLAGS: Final = bytes((RAW,))  # for one value

PERSISTENT: Final = 0x80  # in the flags of an entry that must survive a crash
COST: Final = 0x70  # the mask of the cost class, which is an index into COSTS_S
COST_SHIFT: Final = 4
ENCODING: Final = 0x0F
TO_ENCODINGS: Final = bytes(flags & ENCODING for flags in range(256))  # for `bytes.translate`

COSTLY_S: Final = 0.1  # a value that took less counts as having no cost
# The least cost of each class after the first: 0.1 s, 0.5 s, and so on to 26 minutes.
_LEAST_COSTS_S = tuple(COSTLY_S * 5**step for step in range(COST >> COST_SHIFT))
# The typical cost of each class.
COSTS_S: Final = (0.0, *(least_s * math.sqrt(5) for least_s in _LEAST_COSTS_S))


def needs_writable_buffer(flags: int, size_bytes: int) -> bool:
    """Return whether decoding saves memory if it may keep or free the buffer of a large value."""
    return flags in IN_SECTIONS or (flags == Encoding.CBOR and size_bytes > MAX_WHOLE_BYTES)


def cost_flags(cost_s: float) -> int:
    """Encode a value's computing time, on a logarithmic scale, as bits for its flags byte."""
    return bisect_right(_LEAST_COSTS_S, cost_s) << COST_SHIFT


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


class _Bytes:
    def dumps(self, value: Any) -> bytes:
        if not isinstance(value, bytes | bytearray | memoryview):
            raise TypeError("the bytes serializer takes bytes (and 64-bit integers) only")
        return bytes(value)

    def loads(self, data: bytes) -> Any:
        return data


class _Json:
    def dumps(self, value: Any) -> bytes:
        shapes.check_json(value)
        return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()

    def loads(self, data: bytes) -> Any:
        _check_json_depth(data)
        return json.loads(data.decode())


def _check_json_depth(data: bytes) -> None:
    """Raise ValueError if the JSON is nested more than MAX_DEPTH levels deep.

    The parser recurses, and would overflow the stack in a program that has raised Python's limit.
    """
    if len(data) <= shapes.MAX_DEPTH:
        return
    if b"\\" in data:
        data = _ESCAPE.sub(b"", data)
    marks = data.translate(_SQUARE_BRACKETS, _NOT_MARKS).replace(b'""', b"")
    brackets = b"".join(marks.split(b'"')[::2])  # those outside of strings
    for _ in range(shapes.MAX_DEPTH):
        if not (brackets := brackets.replace(b"[]", b"")):  # removes the innermost level
            return
    raise ValueError(f"JSON that is cut off, or nested more than {shapes.MAX_DEPTH} levels deep")


MAX_BIG_INT_BYTES: Final = 1024  # arithmetic on an integer takes time quadratic in its length
# The patterns of the CBOR header of an integer of 256 bytes or more, by their first byte.
_LONG_INT_HEADS = {tag: re.compile(b"%c[\x59\x5a]" % tag) for tag in (0xC2, 0xC3)}


def _may_hold_long_int(data: bytes) -> bool:
    """Return whether the CBOR may contain an oversized integer, by searching for its header.

    The header's first byte is sought first, which is far quicker and rules out most text.
    """
    end = len(data) - MAX_BIG_INT_BYTES  # an oversized integer cannot start later than this
    return any(tag in data and head.search(data, 0, end) for tag, head in _LONG_INT_HEADS.items())


def _big_int(item: Any) -> int:
    if type(item) is not bytes or len(item) > MAX_BIG_INT_BYTES:
        raise ValueError(f"an integer of more than {MAX_BIG_INT_BYTES} bytes")
    return int.from_bytes(item, "big")


def _negative_big_int(item: Any) -> int:
    return -1 - _big_int(item)


def _pair_of(kind: type, item: Any) -> tuple[Any, Any]:
    first, second = exactly(list, item)
    return exactly(kind, first), exactly(kind, second)


class _Tags(dict[int, Any]):
    """The decoders of the allowed CBOR tags. Any other tag raises ValueError.

    After a KeyError, cbor2 would use its own decoders, which are unsafe. With references, a few
    bytes can double a value again and again, and a regular expression or a MIME message can take a
    second per kilobyte.
    """

    def __missing__(self, tag: int) -> NoReturn:
        raise ValueError(f"the CBOR tag {tag} is not allowed in a value")

    def plus(self, readers: Mapping[int, Callable[[Any], Any]]) -> _Tags:
        """Return a copy with additional decoders, each of which takes the content of its tag."""
        return _Tags({**self, **{tag: _decoder(read) for tag, read in readers.items()}})


def _decoder(read: Callable[[Any], Any]) -> Any:
    """Wrap a tag's reader in the form that cbor2 calls fastest, saving half a microsecond."""
    return cbor2.shareable_decoder(lambda immutable: (None, read))


_DECODERS = _Tags().plus(
    {
        0: lambda item: datetime.fromisoformat(checked_text(item)),
        2: _big_int,
        3: _negative_big_int,
        shapes.NAMED: shapes.read_named,
        30: lambda item: Fraction(*_pair_of(int, item)),
        37: lambda item: UUID(bytes=exactly(bytes, item)),
        258: lambda item: set(checked_keys(exactly(list, item))),
        1004: date.fromisoformat,  # takes only a string of at most ten characters
        43000: lambda item: complex(*_pair_of(float, item)),
    }
)
_WITHOUT_NAMED = _DECODERS.plus({shapes.NAMED: lambda item: None})
MIN_PICKLE_SECTION_BYTES: Final = 64 * 1024  # a smaller buffer is cheaper to copy


def _load_cbor(data: Buffer, decoders: _Tags = _DECODERS) -> Any:
    if type(data) is not bytes:
        return _consume_cbor(data, decoders)
    return cbor2.loads(
        data,
        semantic_decoders=decoders,
        max_depth=shapes.MAX_CONTAINERS,
        allow_indefinite=False,
        strict_hashable_types=True,  # the keys of a map are strings or bytes
    )


def _consume_cbor(data: Buffer, decoders: _Tags = _DECODERS) -> Any:
    """Decode CBOR. A long, writable buffer is freed meanwhile, and cannot be used again."""
    if type(data) is not memoryview or data.readonly or len(data) <= MAX_WHOLE_BYTES:
        return _load_cbor(bytes(data), decoders)
    return cbor2.load(
        cast(IO[bytes], ConsumingReader(data)),
        semantic_decoders=decoders,
        max_depth=shapes.MAX_CONTAINERS,
        allow_indefinite=False,
        strict_hashable_types=True,
    )


def _refuse_long_ints(data: bytes) -> None:
    """Raise ValueError if the CBOR has an integer that a reader would refuse."""
    if len(data) > MAX_BIG_INT_BYTES and _may_hold_long_int(data):
        try:  # rare, and cheaper than a look at each integer of each value
            _load_cbor(data, _WITHOUT_NAMED)
        except cbor2.CBORDecodeError as error:
            raise ValueError(f"{error.__cause__ or error}; store it as bytes") from error


class _Cbor:
    def dumps(self, value: Any) -> bytes | _InPieces:
        arrays: list[Section] = []
        data = shapes.dumps(value, arrays, _refuse_long_ints)
        if not arrays:
            return data if isinstance(data, bytes) else _InPieces(data, int(Encoding.CBOR))
        first: Sequence[Piece] = [data] if isinstance(data, bytes) else data
        buffers = sections.join([first, *(array.buffers() for array in arrays)])
        return _InPieces(buffers, int(Encoding.CBOR_SECTIONS))

    loads = staticmethod(_load_cbor)


def _load_cbor_sections(data: Buffer) -> Any:
    found = sections.split(data)
    named = partial(shapes.read_named_with, found)
    return _consume_cbor(next(found), _DECODERS.plus({shapes.NAMED: named}))


class _Pickle:
    def dumps(self, value: Any) -> bytes | _InPieces:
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
    found = sections.split(data)
    return pickle.loads(next(found), buffers=found)  # noqa: S301 - as above


_BUILT_IN: dict[str, tuple[Encoding, Serializer | _Cbor | _Pickle]] = {
    "bytes": (Encoding.RAW, _Bytes()),
    "cbor": (Encoding.CBOR, _Cbor()),
    "json": (Encoding.JSON, _Json()),
    "pickle": (Encoding.PICKLE, _Pickle()),
}
_READERS: dict[Encoding, Callable[[Any], Any]] = {
    **{flags: serializer.loads for flags, serializer in _BUILT_IN.values()},
    Encoding.CBOR_SECTIONS: _load_cbor_sections,
    Encoding.PICKLE_SECTIONS: _load_pickle_sections,
}
_WITHOUT_PICKLE = (Encoding.RAW, Encoding.JSON, Encoding.CBOR, Encoding.CBOR_SECTIONS)
# What a client reads besides integers, by the encoding that it writes.
_READABLE: dict[Encoding, tuple[Encoding, ...]] = {
    Encoding.RAW: (Encoding.RAW,),
    Encoding.JSON: (Encoding.JSON,),
    Encoding.CBOR: _WITHOUT_PICKLE,
    Encoding.PICKLE: (*_WITHOUT_PICKLE, Encoding.PICKLE, Encoding.PICKLE_SECTIONS),
    Encoding.CUSTOM: (*_WITHOUT_PICKLE, Encoding.CUSTOM),
}


class ValueCodec:
    """How one client encodes and decodes values.

    The methods take the entry's ``encoded_key`` only for subclasses that sign values. A value above
    ``max_entry_bytes`` is encoded as `Large`.
    """

    __slots__ = ("_dumps", "_encoding", "_readers", "_takes_bytes", "max_entry_bytes", "name")
    signs: ClassVar[bool] = False

    def __init__(self, serializer: str | Serializer) -> None:
        """Create the codec for a built-in serializer's name, or for a custom serializer.

        Raises:
            ValueError: The name is unknown.
            TypeError: The object lacks ``dumps`` or ``loads``.
        """
        if isinstance(serializer, str):
            if serializer not in _BUILT_IN:
                raise ValueError(
                    f"unknown serializer {serializer!r}: {', '.join(sorted(_BUILT_IN))}, "
                    "or an object with dumps and loads"
                )
            self.name = serializer
            self._encoding, chosen = _BUILT_IN[serializer]
        else:
            if not callable(getattr(serializer, "dumps", None)) or not callable(
                getattr(serializer, "loads", None)
            ):
                raise TypeError("a serializer must be a name or an object with dumps and loads")
            self.name = type(serializer).__name__
            self._encoding = Encoding.CUSTOM
            chosen = serializer
        self._dumps: Callable[[Any], bytes | _InPieces] = chosen.dumps
        readers = {**_READERS, Encoding.CUSTOM: chosen.loads}
        self._readers = {int(flags): readers[flags] for flags in _READABLE[self._encoding]}
        self.max_entry_bytes = MAX_VALUE_BYTES
        self._takes_bytes = self._encoding in (Encoding.RAW, Encoding.CBOR, Encoding.PICKLE)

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
        """Encode a value into its bytes (or `Large`) and flags; SerializationError on failure."""
        kind = type(value)
        if kind is int and MIN_INT <= value <= MAX_INT:
            return b"%d" % value, INT
        if kind is bytes and self._takes_bytes:
            data = value
            flags = RAW
        else:
            data = self._serialize(value)
            flags = int(self._encoding)
            if type(data) is _InPieces:
                return self._assembled(*data)
        if len(data) > self.max_entry_bytes:
            return Large((data,), flags), ENVELOPE
        return data, flags

    def _assembled(self, buffers: Sequence[Piece], flags: int) -> tuple[bytes | Large, int]:
        return as_entry(buffers, flags, self.max_entry_bytes)

    def encode_buffers(self, value: Any, encoded_key: bytes = b"") -> tuple[Sequence[Piece], int]:
        """Encode a value of any size into a sequence of buffers, and its flags.

        The buffers of a large value may be its arrays' own memory, and change if the arrays do.
        """
        data, flags = self.encode(value, encoded_key)
        return (data.buffers, data.flags) if isinstance(data, Large) else ((data,), flags)

    def encode_many(
        self, values: Collection[Any], encoded_keys: Sequence[bytes]
    ) -> tuple[Sequence[bytes | Large], bytes]:
        """Encode many values. Return the data of each, and their flags as one byte per value."""
        if self._takes_bytes and _ALL_BYTES.issuperset(map(type, values)):
            datas = tuple(values)
            if max(map(len, datas), default=0) <= self.max_entry_bytes:
                return datas, RAW_FLAGS * len(datas)
        encoded = list(map(self.encode, values))
        return [data for data, _ in encoded], bytes([flags for _, flags in encoded])

    def _serialize(self, value: Any) -> bytes | _InPieces:
        try:
            data = self._dumps(value)
        except Exception as error:
            raise_wrapped_interrupt(error)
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
        if type(data) is not bytes and flags not in IN_SECTIONS and flags != Encoding.CBOR:
            data = bytes(data)
        if flags == RAW and RAW in self._readers:
            return data
        if flags == INT:
            if not _DECIMAL.fullmatch(data):
                raise SerializationError("stored bytes are not a valid integer")
            return int(data)
        reader = self._readers.get(flags)
        if reader is None:
            name = Encoding(flags).name.lower() if flags in list(Encoding) else f"flags {flags}"
            name = "bytes" if flags == RAW else name.removesuffix("_sections")
            name = "pickle, which only its cached function loads" if flags == SIGNED else name
            raise SerializationError(
                f"the value was written with {name}; this client reads {self.name}"
            )
        try:
            return reader(data)
        except Exception as error:
            raise_wrapped_interrupt(error)
            why = error.__cause__ or error  # cbor2 wraps the errors of our own readers
            raise SerializationError(f"stored bytes cannot be deserialized: {why}") from error

    def decode_many(
        self,
        keys: Iterable[K],
        datas: Sequence[bytes | None],
        flags: bytes | bytearray,
        encoded_keys: Sequence[bytes],
    ) -> Iterable[tuple[K, Any]]:
        """Decode each item of ``datas`` that is not None, giving pairs of key and value.

        Raises:
            SerializationError: An item is unreadable. This is raised after all readable items.
        """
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
        decode = self.decode
        failed = None
        for key, data, flag, encoded_key in zip(keys, datas, flags, encoded_keys, strict=True):
            if data is None:
                continue
            try:
                value = decode(data, flag, encoded_key)
            except SerializationError as error:
                failed = failed or error
            else:
                yield key, value
        if failed is not None:
            raise failed


# --- Envelopes ------------------------------------------------------------------------------------

MAX_TAGS = 32  # of one entry
TOKEN_BYTES = 8
MAX_HEAD_BYTES = 1024  # see `head_of`; enough for a manifest with all its tags
# The tag of every claim. It never has a token, so all reads treat a claim as an invalidated value.
_NO_TAG = bytes(16)
_HEAD = struct.Struct(">BBf")
_TAG = struct.Struct(f">16s{TOKEN_BYTES}s")
_SIZE = struct.Struct(">I")
_TRACED = 0x80
_CLAIM_HEAD = _HEAD.pack(RAW, 1, 0.0) + _NO_TAG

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
        trace: What a cached function has read to compute the value.
        busy_s: Passed on to the catalog's record of a cached function's result.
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
    if sum(map(len, buffers)) > max_bytes:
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
    known = tuple(tags)
    if len(known) > MAX_TAGS:
        raise ValueError(f"an entry can have at most {MAX_TAGS} tags, not {len(known)}")
    for tag in known:
        encode_key(tag)
    return known


def tag_ids(tags: Iterable[Key]) -> tuple[bytes, ...]:
    """Validate the tags like `checked_tags`, and return their distinct 16-byte ids."""
    return tuple(dict.fromkeys(xxh3_128_digest(encode_key(tag)) for tag in checked_tags(tags)))


def seal(data: bytes | Large, flags: int, metadata: Metadata) -> tuple[bytes | Large, int]:
    """Attach metadata to an encoded value, and return the entry's data and flags.

    A header (envelope) is added only if there are tags, recorded inputs or a computing time to
    keep. The value becomes `Large`, to be stored in files, if it then no longer fits an entry.
    """
    if isinstance(data, Large):
        return data._replace(metadata=metadata), flags
    if not (metadata.tokens or metadata.trace or (metadata.cost_s and metadata.keeps_cost)):
        return data, flags
    sealed = in_envelope(data, flags, metadata)
    return sealed if len(sealed) <= MAX_VALUE_BYTES else Large((data,), flags, metadata), ENVELOPE


def in_envelope(data: bytes, flags: int, metadata: Metadata) -> bytes:
    return envelope_head(flags, metadata, len(data)) + data + metadata.trace


def envelope_head(flags: int, metadata: Metadata, size_bytes: int) -> bytes:
    """Return what precedes a value of this size in its envelope. Only the trace follows it."""
    count = len(metadata.tokens)
    tokens = b"".join([_TAG.pack(*pair) for pair in metadata.tokens])
    if not metadata.trace:
        return _HEAD.pack(flags, count, metadata.cost_s) + tokens
    return _HEAD.pack(flags, count | _TRACED, metadata.cost_s) + tokens + _SIZE.pack(size_bytes)


def in_one_entry(value: Large) -> bytes | None:
    """Join a value that was meant for files, and its metadata, into the bytes of one entry.

    Return None if that would exceed MAX_VALUE_BYTES.
    """
    if value.size_bytes > MAX_VALUE_BYTES:
        return None
    head = envelope_head(value.flags, value.metadata, value.size_bytes)
    entry = joined((head, *value.buffers, value.metadata.trace))
    return entry if len(entry) <= MAX_VALUE_BYTES else None


def with_cost(cost: Duration) -> Metadata:
    """Convert a write's ``cost`` argument to metadata; TypeError or ValueError if it is invalid."""
    cost_s = duration_argument("cost", cost)
    if not cost_s >= 0:
        raise ValueError(f"cost must be 0 or more seconds, not {cost!r}")
    return Metadata(cost_s=float(min(cost_s, MAX_COST_S)))


def checked_persist(persist: object) -> bool | None:
    """Return the ``persist`` argument, raising TypeError unless it is True, False or None."""
    if persist is None or isinstance(persist, bool):
        return persist
    raise TypeError(f"persist must be True, False or None, not {persist!r}")


def is_manifest(data: bytes, flags: int) -> bool:
    """Return whether this entry only describes a large value whose bytes are in separate files."""
    return flags & ENCODING == ENVELOPE and data[:1] == bytes((MANIFEST,))


def head_of(data: bytes, flags: int) -> bytes:
    """Return an entry's head: the leading bytes that suffice to check whether it is valid.

    The head is the entry's tags and computing time and, for a large value, the description of its
    files. It omits a cached result's recorded inputs, and is empty for an entry without metadata.
    Given a head, this returns it unchanged.
    """
    if flags & ENCODING != ENVELOPE:
        return b""
    if len(data) < _HEAD.size:
        return data
    count = _HEAD.unpack_from(data)[1]
    end = _HEAD.size + min(count & ~_TRACED, MAX_TAGS) * _TAG.size
    if not count & _TRACED:
        return data[: MAX_HEAD_BYTES if is_manifest(data, flags) else end]
    size_bytes = int.from_bytes(data[end : end + _SIZE.size]) if is_manifest(data, flags) else 0
    return data[: min(end + _SIZE.size + size_bytes, MAX_HEAD_BYTES)]


def inner_size(head: bytes, entry_bytes: int) -> int:
    """Return the size of the value inside an entry, without the metadata around it.

    ``head`` is the entry's leading metadata from `head_of`, and must be well formed.
    """
    if head and head[1] & _TRACED:
        return int.from_bytes(head[-_SIZE.size :])
    return max(entry_bytes - len(head), 0)


def claim_placeholder(token: int) -> bytes:
    """Build the entry that marks an absent key as being computed, with a 64-bit ``token``."""
    return _CLAIM_HEAD + token.to_bytes(TOKEN_BYTES, signed=True)


def is_claim(data: bytes, flags: int) -> bool:
    """Return whether this entry is only a placeholder for a result that is being computed."""
    return flags & ENCODING == ENVELOPE and data.startswith(_CLAIM_HEAD)


def unseal(sealed: bytes) -> Envelope:
    """Parse an envelope into metadata and value, raising SerializationError if it is invalid."""
    try:
        flags, count, cost_s = _HEAD.unpack_from(sealed)
        is_traced = bool(count & _TRACED)
        count &= ~_TRACED
        start = _HEAD.size
        end = start + count * _TAG.size
        tokens = tuple(_TAG.iter_unpack(sealed[start:end]))
        size_bytes = _SIZE.unpack_from(sealed, end)[0] if is_traced else 0
    except struct.error:
        raise SerializationError("stored bytes are not a valid envelope") from None
    if len(tokens) != count or count > MAX_TAGS or flags == ENVELOPE or not cost_s >= 0:
        raise SerializationError("stored bytes are not a valid envelope")
    data = memoryview(sealed) if flags in IN_SECTIONS else sealed  # decoding copies each section
    if not is_traced:
        return Envelope(Metadata(tokens, cost_s), data[end:], flags)
    start = end + _SIZE.size
    metadata = Metadata(tokens, cost_s, trace=sealed[start + size_bytes :])
    return Envelope(metadata, data[start : start + size_bytes], flags)
