"""Converts between the values of Redis clients and those that our own client stores.

| stored by `Client` | read by a Redis client |
| --- | --- |
| bytes, text | the same bytes, or its UTF-8 |
| an integer, a float | its decimal digits |
| anything with the JSON serializer | the JSON text; for a text the text itself |
| a value above 8 MiB | an error: WRONGTYPE, which says so |
| other values | an error: WRONGTYPE |

A Redis client stores integers as `Client` does, so that either can increment them, and everything
else as bytes.

Whoever may write a key chooses its bytes. So the few forms above are read by hand, and no decoder
that could build anything else sees them.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Sequence

from tiercluster.values.limits import MAX_KEY_BYTES, MAX_VALUE_BYTES
from tiercluster.values.serialization import (
    INT,
    MAX_BIG_INT_BYTES,
    MAX_INT,
    MIN_INT,
    RAW,
    RAW_FLAGS,
    Encoding,
    is_manifest,
)

from .resp import CommandError

WRONG_TYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"
TOO_LARGE = (
    f"WRONGTYPE this value is larger than {MAX_VALUE_BYTES >> 20} MiB and stored in parts: "
    "read it with tiercluster's Python client, or with `tiercluster get`"
)

_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_MAX_INTEGER_BYTES = 20
_CBOR = int(Encoding.CBOR)
_JSON = int(Encoding.JSON)
_JSON_TEXT = json.JSONDecoder().raw_decode
# Major types of CBOR, in the upper three bits of the first byte.
_UNSIGNED, _NEGATIVE, _BYTES, _TEXT = range(4)
_BIG = b"\xc2"
_NEGATIVE_BIG = b"\xc3"
_FLOATS = {
    b"\xf9": struct.Struct(">xe"),
    b"\xfa": struct.Struct(">xf"),
    b"\xfb": struct.Struct(">xd"),
}


def checked_key(prefix: bytes, key: bytes) -> bytes:
    """Prepend a database's prefix to a key; raise CommandError if the key is empty or too long."""
    if 0 < len(key) <= MAX_KEY_BYTES:
        return prefix + key
    raise CommandError(f"ERR a key is 1 to {MAX_KEY_BYTES} bytes long, this one is {len(key)}")


def check_keys(keys: list[bytes]) -> None:
    """Raise CommandError if any key is empty or too long. The list must not be empty."""
    by_size = sorted(keys, key=len)  # faster than min and max
    checked_key(b"", by_size[0])
    checked_key(b"", by_size[-1])


def prefixed(prefix: bytes, keys: list[bytes]) -> tuple[bytes, ...]:
    """Prepend a database's prefix to each key. The keys must have passed `check_keys`."""
    return tuple(map(prefix.__add__, keys))


def bare_key(encoded_key: bytes) -> bytes:
    """Strip the namespace prefix from an encoded key, leaving the key that Redis clients use."""
    return encoded_key[1 + encoded_key[0] :]


def integer_in(data: bytes) -> int | None:
    """Parse a 64-bit integer in Redis's canonical decimal form; None for anything else."""
    if len(data) > _MAX_INTEGER_BYTES or not _INTEGER.fullmatch(data):
        return None
    number = int(data)
    return number if MIN_INT <= number <= MAX_INT else None


def flags_for(data: bytes) -> int:
    """Choose the encoding flag, INT or RAW, for a value; raise CommandError if it is too large."""
    if len(data) <= _MAX_INTEGER_BYTES:
        return RAW if integer_in(data) is None else INT
    if len(data) > MAX_VALUE_BYTES:
        raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    return RAW


def flags_for_all(datas: Sequence[bytes]) -> bytes:
    """Return one encoding flag for each value. The values' sizes must have been checked."""
    if min(map(len, datas)) > _MAX_INTEGER_BYTES:
        return RAW_FLAGS * len(datas)
    return bytes(map(flags_for, datas))


def text_or_none(data: bytes, flags: int) -> bytes | None:
    """Convert a stored value to the string that a Redis client reads; None for other types."""
    if flags in (RAW, INT):
        return data
    if flags == _CBOR:
        return _text_in_cbor(data)
    return _text_in_json(data) if flags == _JSON else None


def text_of(data: bytes, flags: int) -> bytes:
    """Convert a stored value to a Redis string; raise CommandError if its type has no such form."""
    text = text_or_none(data, flags)
    if text is None:
        raise CommandError(TOO_LARGE if is_manifest(data, flags) else WRONG_TYPE)
    return text


def _text_in_cbor(data: bytes) -> bytes | None:
    first = data[:1]
    if first in _FLOATS:
        form = _FLOATS[first]
        return repr(form.unpack(data)[0]).encode() if len(data) == form.size else None
    if first in (_BIG, _NEGATIVE_BIG):
        major, size, end = _head(data[1:10])
        if major != _BYTES or size > MAX_BIG_INT_BYTES or len(data) != 1 + end + size:
            return None
        number = int.from_bytes(data[1 + end :])
        return b"%d" % (number if first == _BIG else -1 - number)
    major, number, end = _head(data[:9])
    if major in (_UNSIGNED, _NEGATIVE) and len(data) == end:
        return b"%d" % (number if major == _UNSIGNED else -1 - number)
    return data[end:] if major == _TEXT and len(data) == end + number else None


def _head(data: bytes) -> tuple[int | None, int, int]:
    """Parse the head of a CBOR item (RFC 8949, section 3).

    Returns:
        The major type (None if the head is invalid), the item's number or length, and the size of
        the head in bytes.
    """
    if not data or data[0] & 31 > 27:
        return None, 0, 0
    major, short = divmod(data[0], 32)
    if short < 24:
        return major, short, 1
    end = 1 + (1 << (short - 24))
    return major, int.from_bytes(data[1:end]), end


def _text_in_json(data: bytes) -> bytes | None:
    if not data.startswith(b'"'):
        return data
    try:
        text = _JSON_TEXT(data.decode())[0]  # ends at the closing quote
        return str(text).encode("utf-8", "surrogateescape")
    except ValueError:
        return None
