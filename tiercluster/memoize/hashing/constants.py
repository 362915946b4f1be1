"""Remembers the hashes of values that were declared unchanging with `tiercluster.constant`.

Values are looked up by id, so an entry must be removed before another object can reuse that id.
Usually a weak reference takes care of that. Lists, dicts, tuples and strings do not support weak
references, so they are kept alive here until nothing else refers to them.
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

MAX_HELD: Final = 1024  # limits the values kept alive; an older one is hashed like any other


@dataclass(eq=False, repr=False, slots=True)
class Constant:
    """What a `Hasher` has found in a value. Most attributes are explained there.

    Code is held weakly, since its globals or its closure may lead back to the value.

    Attributes:
        definitions: The functions, classes and modules whose code is hashed, with their names.
        classes: The classes of the value and its parts.
        environment_variables: Those that the value refers to.
        watcher: The weak reference that removes this entry when the value dies.
    """

    digest: bytes
    definitions: Sequence[tuple[Symbol, ref[Any]]]
    classes: Collection[type]
    environment_variables: Sequence[str]
    paths: Sequence[str]
    secrets: Mapping[str, str]
    modules: Collection[str]
    has_tensors: bool
    has_client: bool
    watcher: ref[Any] | None = None


DECLARED_CONSTANTS: Final[dict[int, Constant]] = {}  # by the id of the value
_kept_alive: dict[int, object] = {}  # the values without weak references, the oldest first


def declare(value: object, constant: Constant) -> None:
    """Remember the hash (``constant``) of a value for as long as the value lives."""
    with fork_lock():
        _guard_against_id_reuse(value, constant)
        DECLARED_CONSTANTS[id(value)] = constant

        if len(_kept_alive) > MAX_HELD:
            oldest_id = next(iter(_kept_alive))
            forget(oldest_id)


def _guard_against_id_reuse(value: object, constant: Constant) -> None:
    """Arrange to remove a value's entry when the value dies, or else keep the value alive."""
    # Python passes the dead reference to this callback. `pop` takes it as the default, so a missing
    # entry raises no error.
    remove_entry = partial(DECLARED_CONSTANTS.pop, id(value))
    try:
        constant.watcher = ref(value, remove_entry)
    except TypeError:  # the type does not support weak references
        _kept_alive[id(value)] = value


def forget(value_id: int) -> None:
    """Undo the declaration of the value with this id, if there is one."""
    with fork_lock():
        DECLARED_CONSTANTS.pop(value_id, None)
        _kept_alive.pop(value_id, None)


def release_unused() -> None:
    """Free the values that nothing but this module refers to."""
    with fork_lock():
        for value_id in list(_kept_alive):
            # Two references remain in any case: that of the dict, and the argument of this call.
            if getrefcount(_kept_alive.get(value_id)) <= 2:
                forget(value_id)


def has_constant(values: Collection[object]) -> bool:
    """Return whether any of the values was declared with `tiercluster.constant`."""
    return not DECLARED_CONSTANTS.keys().isdisjoint(map(id, values))
