"""The built-in serializers: raw bytes, JSON, CBOR and pickle.

A value with arrays is stored in `sections`, and has an encoding of its own.
"""

from __future__ import annotations

import json
import pickle
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime
from fractions import Fraction
from functools import partial
from typing import IO, Any, Final, Literal, NamedTuple, NoReturn, Protocol, cast
from uuid import UUID

import cbor2

from . import converter, sections
from .allowed import BIG_INT_TOO_LONG, MAX_BIG_INT_BYTES, checked_keys, checked_text, require_type
from .encodings import Encoding
from .long_cbor import MAX_WHOLE_BYTES, ConsumingReader
from .pieces import Piece
from .sections import Buffer


class Serializer(Protocol):
    """The interface of a custom ``serializer``. A module such as ``msgpack`` satisfies it."""

    def dumps(self, value: Any, /) -> bytes:
        """Encode a value."""

    def loads(self, data: bytes, /) -> Any:
        """Decode what `dumps` returned."""


SerializerName = Literal["cbor", "json", "pickle", "bytes"]


class InPieces(NamedTuple):
    """What a built-in serializer returns in place of bytes for a long value, or one with arrays."""

    buffers: Sequence[Piece]
    flags: int


class BytesSerializer:
    """Stores bytes as they are."""

    def dumps(self, value: Any) -> bytes:
        if not isinstance(value, bytes | bytearray | memoryview):
            raise TypeError("the bytes serializer takes bytes (and 64-bit integers) only")
        return bytes(value)

    def loads(self, data: bytes) -> Any:
        return data


_ESCAPED_QUOTE_OR_BACKSLASH = re.compile(rb'\\["\\]')
_BRACES_TO_BRACKETS = bytes.maketrans(b"{}", b"[]")
_ALL_BUT_BRACKETS_AND_QUOTES = bytes(set(range(256)) - set(b'[]{}"'))


class JsonSerializer:
    """Stores the values that JSON restores exactly."""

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


def load_cbor_sections(data: Buffer) -> Any:
    """Decode a value whose first section is CBOR, and whose other sections are its arrays."""
    remaining_sections = sections.split(data)
    cbor = next(remaining_sections)

    decode_object = partial(converter.decode_named_object_or_section, remaining_sections)
    return _load_cbor_buffer(cbor, _DECODERS.extended_with({converter.NAMED: decode_object}))


class CborSerializer:
    """Stores the supported types as CBOR, which is safe to read from anyone."""

    def dumps(self, value: Any) -> bytes | InPieces:
        """Encode a value as CBOR. Its arrays, if it has any, follow the CBOR as `sections`."""
        cbor, arrays = converter.dumps(value)
        if not arrays:
            return cbor if isinstance(cbor, bytes) else InPieces(cbor, int(Encoding.CBOR))

        cbor_pieces: Sequence[Piece] = [cbor] if isinstance(cbor, bytes) else cbor
        return InPieces(sections.join([cbor_pieces, *arrays]), int(Encoding.CBOR_SECTIONS))

    loads = staticmethod(_load_cbor)


MIN_PICKLE_SECTION_BYTES: Final = 16 * 1024  # A smaller buffer is cheaper to copy.


class PickleSerializer:
    """Stores any value that can be pickled. Reading it can run code."""

    def dumps(self, value: Any) -> bytes | InPieces:
        """Pickle a value. Its large buffers, if it has any, follow the pickle as `sections`."""
        arrays: list[list[Buffer]] = []
        data = pickle.dumps(value, protocol=5, buffer_callback=partial(stays_in_band, arrays))
        if not arrays:
            return data
        return InPieces(sections.join([[data], *arrays]), int(Encoding.PICKLE_SECTIONS))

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


def load_pickle_sections(data: Buffer) -> Any:
    """Load a pickle from the first section. The other sections are its out-of-band buffers."""
    remaining_sections = sections.split(data)
    stream = next(remaining_sections)
    return pickle.loads(stream, buffers=remaining_sections)  # noqa: S301 - as above
