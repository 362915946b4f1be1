"""An application's classes, for the fuzzer of values. Those with code of their own report it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, Flag, IntEnum, IntFlag
from functools import cached_property
from typing import Any, NamedTuple

import pydantic

CALLS: list[str] = []  # code that ran, other than what docs/concepts/security.md names


def reported(name: str, then: Any = None) -> Any:
    def method(*arguments: Any) -> Any:
        CALLS.append(name)
        return then(*arguments) if then else None

    return method


@dataclass(frozen=True)
class Frozen:
    item: Any


@dataclass(frozen=True, slots=True)
class Slotted:
    item: Any
    other: Any = field(default=None, compare=False)


@dataclass(eq=False)
class ByIdentity:
    item: Any


@dataclass(frozen=True)
class Vector:
    """To numpy it is a sequence, and its hash iterates."""

    item: Any

    def __hash__(self) -> int:
        return hash(tuple(self.item) if type(self.item) in (list, range) else self.item)

    def __len__(self) -> int:
        CALLS.append("__len__")
        return len(self.item)

    def __getitem__(self, at: int) -> Any:
        return self.item[at]

    @cached_property
    def first(self) -> Any:
        return self.item[0]


@dataclass(unsafe_hash=True)
class Guarded:
    item: Any

    __post_init__ = reported("__post_init__")
    __setattr__ = reported("__setattr__", object.__setattr__)
    __setstate__ = reported("__setstate__")
    __index__ = reported("__index__", lambda self: 0)
    __float__ = reported("__float__", lambda self: 0.0)
    __iter__ = reported("__iter__", lambda self: iter(()))
    __call__ = reported("__call__")
    __str__ = reported("__str__", lambda self: "")
    size = property(reported("a getter"), reported("a setter"))


@dataclass
class Finalized:
    item: Any

    __del__ = reported("__del__")


class Pair(NamedTuple):
    item: Any
    other: Any


class Model(pydantic.BaseModel, frozen=True, extra="allow"):
    item: Any = None
    _note: Any = pydantic.PrivateAttr(None)


class Colour(Enum):
    RED = 1

    _missing_ = classmethod(reported("Enum._missing_"))


class Level(IntEnum):
    LOW = -1
    LOWER = -2


class Right(IntFlag):
    READ = 1
    WRITE = 2


class Mode(Flag):
    FAST = 1

    _missing_ = classmethod(reported("Flag._missing_"))


class Proxy:
    """As frameworks keep them in modules, for the current request or for lazy settings."""

    __getattribute__ = reported("a proxy", object.__getattribute__)


proxy = Proxy()
