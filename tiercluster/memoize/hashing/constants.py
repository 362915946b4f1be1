"""The values that were declared with `tiercluster.constant`, which keys know by identity.

An entry must go before another object gets the value's id. Mostly a weak reference sees to that.
Lists, dicts, tuples and strings have none, so they are held here until nothing else holds them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from sys import getrefcount
from typing import Any, Final
from weakref import ref

from tiercluster.common.threads import fork_lock
from tiercluster.memoize.symbols import Symbol

MAX_HELD: Final = 1024  # values without weak references; an older one is checked like any other


@dataclass(eq=False, slots=True)
class Constant:
    """What a `Description` has found in a value. Most attributes are explained there.

    Code is held weakly, since its globals or its closure may lead back to the value.

    Attributes:
        definitions: The functions, classes and modules whose code counts, each with its name.
        kinds: The classes of the value and its parts.
        variables: The environment variables that the value refers to.
        watcher: The weak reference that removes this entry when the value dies.
    """

    digest: bytes
    definitions: Sequence[tuple[Symbol, ref[Any]]]
    kinds: Collection[type]
    variables: Sequence[str]
    paths: Sequence[str]
    secrets: Mapping[str, str]
    modules: Collection[str]
    has_tensors: bool
    has_store: bool
    watcher: ref[Any] | None = None


CONSTANTS: Final[dict[int, Constant]] = {}  # by the id of the value
_held: dict[int, object] = {}


def declare(value: object, constant: Constant) -> None:
    """Remember a value's description for as long as the value lives."""
    with fork_lock():
        try:
            constant.watcher = ref(value, partial(CONSTANTS.pop, id(value)))
        except TypeError:
            _held[id(value)] = value
        CONSTANTS[id(value)] = constant
        if len(_held) > MAX_HELD:
            forget(next(iter(_held)))


def forget(address: int) -> None:
    """Undo the declaration of the value with this id, if there is one."""
    with fork_lock():
        CONSTANTS.pop(address, None)
        _held.pop(address, None)


def release_unused() -> None:
    """Free the values that are held only here."""
    with fork_lock():
        for address in list(_held):
            if getrefcount(_held.get(address)) <= 2:  # the dict's reference, and the argument
                forget(address)


def has_constant(values: Collection[object]) -> bool:
    return not CONSTANTS.keys().isdisjoint(map(id, values))
