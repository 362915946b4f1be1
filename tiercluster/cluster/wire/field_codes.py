"""The encoding of message fields: their valid values, and the packing of long lists.

The ``shape`` of a message names a code for each field (`messages`). Here a code becomes a function
that packs the field, and another that checks what arrived.

Long lists travel packed, as one byte string each, which costs a fifth of an array. Numbers are
little endian. Keys are separated by 0xFF, a byte that UTF-8 never contains; keys that contain it
travel as an array.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import MISSING, fields
from functools import partial
from math import copysign, isfinite
from operator import attrgetter, call, itemgetter
from typing import Any

from . import MAX_KEY_BYTES, MAX_KEYS, MAX_NAMESPACE_BYTES, MAX_TTL_S, WireError

Check = Callable[[Any], Any]
_unchanged: Check = partial({}.get, None)  # the identity, without the cost of a Python call


def _check_of(code: str) -> Check:
    """The function that checks a field of this code: it returns the value, or raises WireError or
    TypeError."""
    check = _CHECKS[code[0]]
    if "?" in code:
        check = _optional(check)
    return _many(check, "?" in code) if "*" in code else check


def _optional(check: Check) -> Check:
    return lambda value: None if value is None else check(value)


def _many(check: Check, is_optional: bool) -> Check:
    def check_each(values: Any) -> tuple[Any, ...]:
        if type(values) is not tuple or len(values) > MAX_KEYS:
            raise WireError("a field is not a list, or is too long")
        if is_optional and values.count(None) == len(values):  # the usual times to live
            return values
        return tuple(map(check, values))

    return check_each


def _signed(value: Any) -> int:
    if type(value) is not int or value >> 63 not in (0, -1):
        raise WireError("a field is not an integer of 64 bits")
    return value


def _unsigned(value: Any) -> int:
    if type(value) is not int or value >> 63:
        raise WireError("invalid value in a field of code u")
    return value


def _boolean(value: Any) -> bool:
    if type(value) is not bool:
        raise WireError("a field is neither true nor false")
    return value


def _finite(value: Any) -> Any:
    if type(value) not in (float, int) or not isfinite(value):
        raise WireError("a field is not a finite number")
    return value


def _ttl(value: Any) -> Any:
    """A longer time is cut, not refused: what is left of the longest one may be rounded up on its
    way to a replica."""
    if type(value) not in (float, int) or value != value:
        raise WireError("a time to live is not a number")
    return value if -MAX_TTL_S <= value <= MAX_TTL_S else copysign(MAX_TTL_S, value)


def _key(value: Any, least_bytes: int = 1) -> bytes:
    """A whole namespace, and a key in it. A prefix of keys may have no bytes of its own."""
    if type(value) is not bytes or not value or value[0] > MAX_NAMESPACE_BYTES:
        raise WireError("a key or prefix has no valid namespace")
    if not least_bytes <= len(value) - 1 - value[0] <= MAX_KEY_BYTES:
        raise WireError("a key is empty, shorter than its namespace, or too long")
    return value


# --- packed lists -------------------------------------------------------------------------------

_BETWEEN_KEYS = b"\xff"
_BETWEEN = _BETWEEN_KEYS[0]
_BYTES = frozenset((bytes,))
_HEAD = itemgetter(slice(1))


def _pack_keys(keys: tuple[bytes, ...]) -> bytes | tuple[bytes, ...]:
    if len(keys) == 1:
        return keys[0] if _BETWEEN not in keys[0] else keys
    packed = _BETWEEN_KEYS.join(keys)
    return packed if packed.count(_BETWEEN_KEYS) + 1 == len(keys) else keys


def _unpack_keys(value: Any) -> tuple[bytes, ...]:
    if type(value) is bytes and _BETWEEN not in value:
        return (_key(value),)
    if type(value) is bytes:
        keys = tuple(value.split(_BETWEEN_KEYS, MAX_KEYS))
        if len(keys) > MAX_KEYS:
            raise WireError("too many keys")
        is_alike = value.count(_BETWEEN_KEYS + value[:1]) == len(keys) - 1
    elif type(value) is tuple and len(value) <= MAX_KEYS and _BYTES.issuperset(map(type, value)):
        keys = value
        is_alike = len(set(map(_HEAD, keys))) == 1
    else:
        raise WireError("invalid field of keys")
    # Among keys whose namespaces are equally long, the shortest and the longest stand for all.
    by_size = sorted(keys, key=len)
    for key in (by_size[0], by_size[-1]) if is_alike else keys:
        _key(key)
    return keys


def _packer(code: str) -> Callable[[tuple[int, ...]], bytes]:
    one = struct.Struct(f"<{code}")

    def pack(numbers: tuple[int, ...]) -> bytes:
        if len(numbers) == 1:
            return one.pack(numbers[0])
        return struct.pack(f"<{len(numbers)}{code}", *numbers) if numbers else b""

    return pack


def _unpacker(code: str) -> Check:
    one = struct.Struct(f"<{code}")
    width = one.size

    def unpack(value: Any) -> tuple[int, ...]:
        if type(value) is bytes and len(value) == width:
            return one.unpack(value)
        if type(value) is not bytes or len(value) % width or len(value) > MAX_KEYS * width:
            raise WireError("invalid field of packed numbers")
        return struct.unpack(f"<{len(value) // width}{code}", value) if value else ()

    return unpack


_PACK: dict[str, Check] = {"K": _pack_keys, "N": _packer("i"), "V": _packer("q")}
_CHECKS: dict[str, Check] = {
    "i": _signed,
    "u": _unsigned,
    "b": _boolean,
    "f": _finite,
    "t": _ttl,
    "s": str.__str__,  # this and the next raise TypeError for any other type
    "y": bytes.__bytes__,
    "p": partial(_key, least_bytes=0),
    "k": _key,
    "K": _unpack_keys,
    "N": _unpacker("i"),
    "V": _unpacker("q"),
}


# --- whole messages -----------------------------------------------------------------------------


def _required(cls: type[Any]) -> int:
    """How many fields of a message have no default; they come first."""
    return sum(f.default is MISSING for f in fields(cls))


def builder(cls: type[Any]) -> Callable[[Any], Any]:
    """The function that makes a message from its plain fields; it raises only WireError."""
    checks = tuple(map(_check_of, cls.shape.split()))
    counts = frozenset(range(_required(cls), len(checks) + 1))

    def build(values: Any) -> Any:
        if type(values) is not tuple or len(values) not in counts:
            raise WireError(f"{cls.__name__} takes {len(checks)} fields")
        try:
            return cls(*map(call, checks, values))
        except TypeError:
            raise WireError(f"a field of {cls.__name__} has the wrong type") from None

    return build


def flattener(cls: type[Any]) -> Callable[[Any], tuple[Any, ...]]:
    """The function that turns a message into its plain fields, in their order."""
    get, count = _plain_getter(tuple(f.name for f in fields(cls))), _required(cls)
    defaults = tuple(f.default for f in fields(cls)[count:])
    packs = tuple(_PACK.get(code, _unchanged) for code in cls.shape.split())
    required_packs = packs[:count]

    def flatten(message: Any) -> tuple[Any, ...]:
        values = get(message)
        return tuple(map(call, required_packs if values[count:] == defaults else packs, values))

    return flatten


def _plain_getter(names: tuple[str, ...]) -> Callable[[Any], tuple[Any, ...]]:
    """Like `attrgetter`, but always returns a tuple."""
    if len(names) > 1:
        return attrgetter(*names)
    if not names:
        return lambda value: ()
    get = attrgetter(names[0])
    return lambda value: (get(value),)
