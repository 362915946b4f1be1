"""Python's types in CBOR: a value is read back as an equal one, or it is not written at all.

Types that CBOR lacks are stored under tag 27, as a name and its parts: tuples, times without a zone
and, named ``module:class``, dataclasses, named tuples and enums. Anyone who may write a key
controls the names that others read. So the reader finds only classes that are already loaded, and
runs none of their code.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import lru_cache
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
)
from typing import Any, Final
from uuid import UUID

import cbor2

# cbor2 reads up to 400 nested containers, tags included. Writing some thousands of them overflows
# its stack (SIGSEGV).
MAX_DEPTH: Final = 200
NAMED: Final = 27  # http://cbor.schmorp.de/generic-object
_LEAVES: frozenset[type] = frozenset((str, bytes, int, float, bool, type(None)))
_PLAIN = _LEAVES | {dict, list}
_IN_CBOR = (
    str, int, float, bytes, bytearray, Mapping, set, date, Decimal, Fraction, complex, UUID,
    IPv4Address, IPv6Address, IPv4Network, IPv6Network, IPv4Interface, IPv6Interface, list,
    cbor2.CBORTag, cbor2.CBORSimpleValue, type(cbor2.undefined),
)  # fmt: skip
_HEAP_TYPE = 1 << 9  # of ``__flags__``: a class written in Python; see copyreg

Writer = Callable[[Any, Any], None]


def dumps(value: Any) -> bytes:
    """Encode a value. TypeError if it would be read back as something else, ValueError if it is
    nested too deeply."""
    kinds = kinds_in(value) if type(value) not in _LEAVES else _LEAVES
    if kinds <= _PLAIN:
        return cbor2.dumps(value)
    return cbor2.dumps(value, encoders=_writers(kinds))


def dumps_key(value: Any) -> bytes:
    """Encode equal values to equal bytes. A tuple is written like a list."""
    writers = _writers(kinds_in(value) - {tuple})
    return cbor2.dumps(value, encoders=writers, canonical=True)


def kinds_in(value: Any) -> Set[type]:
    """The types of a value and all its parts. ValueError if it is nested too deeply to be read
    again."""
    kinds, level = {type(value)}, [value]
    for _ in range(MAX_DEPTH):
        found: dict[int, Any] = {}  # by id: a shared item is visited once
        for part in (part for item in level for part in _parts(item)):
            if not _LEAVES.issuperset(map(type, part)):
                found.update((id(item), item) for item in part if type(item) not in _LEAVES)
        if not found:
            return kinds
        level = list(found.values())
        kinds.update(map(type, level))
    raise ValueError(f"it is nested more than {MAX_DEPTH} levels deep")


def _parts(item: Any) -> tuple[Iterable[Any], ...]:
    kind = type(item)
    if kind is dict:
        return (item, item.values())
    if kind is list or kind is tuple:
        return (item,)
    if isinstance(item, cbor2.CBORTag):
        return ((item.value,),)
    if is_dataclass(item):
        return (_values(item),)
    if isinstance(item, Mapping):
        return (item, item.values())
    if isinstance(item, Sequence | Set) and not isinstance(item, str | bytes | bytearray):
        return (item,)
    return ()


def _values(item: Any) -> list[Any]:
    return [getattr(item, field.name) for field in fields(item)]


# --- writing ------------------------------------------------------------------------------------


def _writers(kinds: Iterable[type]) -> dict[type, Writer]:
    found = {kind: _writer(kind) for kind in kinds if kind not in _PLAIN}
    return {kind: writer for kind, writer in found.items() if writer is not None}


@lru_cache(1024)
def _writer(kind: type) -> Writer | None:
    """The writer for a type; None if CBOR itself returns an equal value."""
    if is_dataclass(kind):
        return _writer_of_fields(kind)
    if issubclass(kind, Enum) and not issubclass(kind, Flag):
        name = _name_of(kind)
        return lambda encoder, item: encoder.encode_semantic(NAMED, [name, item.name])
    if issubclass(kind, tuple):
        name = _name_of(kind) if hasattr(kind, "_fields") else "tuple"
        return lambda encoder, item: encoder.encode_semantic(NAMED, [name, *item])
    for known, writer in _WRITERS.items():
        if issubclass(kind, known):
            return writer
    if issubclass(kind, _IN_CBOR):
        return None
    raise TypeError(
        f"{kind.__qualname__} would come back as something else; use plain values or a dataclass, "
        "or create the client with serializer='pickle'"
    )


def _writer_of_fields(kind: type) -> Writer:
    name = _name_of(kind)
    if not all(base is object or base.__flags__ & _HEAP_TYPE for base in kind.__mro__):
        raise TypeError(f"{name} has state besides its fields")
    names = [field.name for field in fields(kind)]

    def write(encoder: Any, item: Any) -> None:
        pairs = zip(names, _values(item), strict=True)
        encoder.encode_semantic(NAMED, [name, *(part for pair in pairs for part in pair)])

    return write


def _name_of(kind: type) -> str:
    name = f"{kind.__module__}:{kind.__qualname__}"
    if _class_named(name) is not kind:
        raise TypeError(f"{name} cannot be looked up by name, so it could not be read back")
    return name


def _write_datetime(encoder: Any, item: datetime) -> None:
    if item.utcoffset() is None:
        encoder.encode_semantic(NAMED, ["datetime", item.isoformat()])
    else:
        encoder.encode_datetime(item)


_WRITERS: dict[type, Writer] = {
    datetime: _write_datetime,
    time: lambda encoder, item: encoder.encode_semantic(NAMED, ["time", item.isoformat()]),
    timedelta: lambda encoder, item: encoder.encode_semantic(
        NAMED, ["timedelta", item.days, item.seconds, item.microseconds]
    ),
    frozenset: lambda encoder, item: encoder.encode_semantic(NAMED, ["frozenset", *item]),
    memoryview: lambda encoder, item: encoder.encode_bytes(item.tobytes()),
}

# --- reading ------------------------------------------------------------------------------------

_READERS: dict[str, Callable[..., Any]] = {
    "tuple": lambda *parts: parts,
    "frozenset": lambda *parts: frozenset(parts),
    "datetime": datetime.fromisoformat,
    "time": time.fromisoformat,
    "timedelta": timedelta,
}


def read_named(item: Any, immutable: bool) -> Any:
    """Decode the content of tag 27. ValueError, TypeError or OverflowError for anything we do not
    write."""
    if not isinstance(item, list | tuple) or not item or type(item[0]) is not str:
        raise ValueError("a named value without a name")
    name, parts = item[0], item[1:]
    reader = _READERS.get(name)
    return reader(*parts) if reader is not None else _object(name, parts)


def _object(name: str, parts: Sequence[Any]) -> Any:
    kind = _class_named(name)
    if kind is None:
        raise ValueError(f"{name} is not loaded here; import its module first")
    if is_dataclass(kind):
        return _with_fields(kind, name, dict(zip(parts[::2], parts[1::2], strict=True)))
    if issubclass(kind, Enum) and len(parts) == 1 and parts[0] in kind.__members__:
        return kind.__members__[parts[0]]
    if issubclass(kind, tuple) and len(parts) == len(getattr(kind, "_fields", ())):
        return tuple.__new__(kind, parts)
    raise ValueError(f"{name} has changed since this was written")


def _with_fields(kind: type, name: str, values: dict[str, Any]) -> Any:
    if values.keys() != {field.name for field in fields(kind)}:
        raise ValueError(f"{name} has changed since this was written")
    made: Any = object.__new__(kind)
    for field, value in values.items():
        object.__setattr__(made, field, value)
    return made


def _class_named(name: str) -> type | None:
    """Look the class up in dicts only: a module's ``__getattr__`` could import others."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, type) else None
