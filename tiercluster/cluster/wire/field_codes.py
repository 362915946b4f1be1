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
from operator import attrgetter, call
from typing import Any

from . import MAX_KEYS, MAX_WIRE_KEY_BYTES, WireError

_CODES: dict[str, tuple[type, ...]] = {
    "i": (int,), "f": (float, int), "b": (bool,), "y": (bytes,), "k": (bytes,),
}  # fmt: skip
_NONE = type(None)
Check = Callable[[Any], Any]
_unchanged: Check = partial({}.get, None)  # the identity, without the cost of a Python call


def _check_of(code: str) -> Check:
    """The function that checks a field of this code: it returns the value, or raises WireError or
    TypeError."""
    if code in _UNPACK:
        return _UNPACK[code]
    types = frozenset(_CODES[code[0]] + ((_NONE,) if "?" in code else ()))
    is_good = {"k": _is_key, "f": _is_number}.get(code[0])
    return (_many if "*" in code else _one)(code, types, is_good)


def _is_key(value: Any) -> bool:
    return 1 < len(value) <= MAX_WIRE_KEY_BYTES


def _is_number(value: Any) -> bool:
    return value is None or value == value  # false for NaN


def _unsigned(value: Any) -> int:
    if type(value) is not int or value >> 63:
        raise WireError("invalid value in a field of code u")
    return value


def _one(code: str, types: frozenset[type], is_good: Callable[[Any], bool] | None) -> Check:
    def check(value: Any) -> Any:
        if type(value) not in types or (is_good is not None and not is_good(value)):
            raise WireError(f"invalid value in a field of code {code[0]}")
        return value

    return check


def _many(code: str, types: frozenset[type], is_good: Callable[[Any], bool] | None) -> Check:
    def check(values: Any) -> Any:
        if values == (None,) and _NONE in types:  # the usual TTL
            return values
        if type(values) is not tuple or len(values) > MAX_KEYS:
            raise WireError("a field is not a list, or is too long")
        if not types.issuperset(map(type, values)):
            raise WireError(f"wrong type in a list of code {code[0]}")
        if is_good is not None and not all(map(is_good, set(values))):
            raise WireError(f"invalid value in a list of code {code[0]}")
        return values

    return check


# --- packed lists -------------------------------------------------------------------------------

_BETWEEN_KEYS = b"\xff"
_BETWEEN = _BETWEEN_KEYS[0]
_BYTES = frozenset((bytes,))
_KEY_SIZES = frozenset(range(2, MAX_WIRE_KEY_BYTES + 1))


def _pack_keys(keys: tuple[bytes, ...]) -> bytes | tuple[bytes, ...]:
    if len(keys) == 1:
        return keys[0] if _BETWEEN not in keys[0] else keys
    packed = _BETWEEN_KEYS.join(keys)
    return packed if packed.count(_BETWEEN_KEYS) + 1 == len(keys) else keys


def _unpack_keys(value: Any) -> tuple[bytes, ...]:
    if type(value) is bytes and _BETWEEN not in value:
        if not 1 < len(value) <= MAX_WIRE_KEY_BYTES:
            raise WireError("a key is empty or too long")
        return (value,)
    if type(value) is bytes:
        if value.count(_BETWEEN_KEYS) >= MAX_KEYS:
            raise WireError("too many keys")
        keys = tuple(value.split(_BETWEEN_KEYS))
    elif type(value) is tuple and len(value) <= MAX_KEYS and _BYTES.issuperset(map(type, value)):
        keys = value
    else:
        raise WireError("invalid field of keys")
    if not _KEY_SIZES.issuperset(map(len, keys)):
        raise WireError("a key is empty or too long")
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
_UNPACK: dict[str, Check] = {
    "K": _unpack_keys, "N": _unpacker("i"), "V": _unpacker("q"), "u": _unsigned,
    "s": str.__str__, "y": bytes.__bytes__,  # these raise TypeError for any other type
}  # fmt: skip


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
