"""Recognizes variables that a function fills on first use, as opposed to other changes of them.

    if _model is None:              if name not in _models:
        _model = load(NAME)             _models[name] = load(name)

A hit may skip a lazy load, since the next call that needs the value loads it. A change is a lazy
load if the run only filled what was empty, the code checks before it writes, and the value depends
on no arguments but those that it is stored under.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.instructions import instructions_of
from tiercluster.memoize.code.memo_tables import is_memo_table
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.code.pythons import SENTINEL
from tiercluster.memoize.code.writes import Write, checks_before_writing, writes_in
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.values.classes import attributes

from .uses import static_attribute
from .variables import MISSING

MAX_LOADED: Final = 10_000  # items of a dict; adding to a larger one is never a lazy load


@dataclass(frozen=True, eq=False)
class LazyLoad:
    """A variable or attribute that was loaded on first use, and the functions that load it."""

    name: str
    loaders: Sequence[FunctionType]


class Snapshot(NamedTuple):
    """A shallow snapshot of a variable or an attribute, to compare before and after a run.

    Attributes:
        value_id: The id of the value.
        is_placeholder: Whether the value stands for "not loaded yet", as None does.
        loaded_count: How many loaded objects it holds, if it is a container.
        property_function: The function of the `cached_property` that made the value, if any.
        size: For a variable that is a dict, the number of its items.
    """

    value_id: int
    is_placeholder: bool
    loaded_count: int
    property_function: Any = None
    size: int = 0

    def has_grown_since(self, before: Snapshot | None) -> bool:
        """Return whether a placeholder was replaced, or further objects were added."""
        if self.is_placeholder:
            return False
        if before is None or before.is_placeholder:
            return True
        return self.loaded_count > before.loaded_count


# The snapshot of each attribute of a variable's value, by name, and that of the variable itself.
Snapshots = Mapping[str | None, Snapshot]
WHOLE_VARIABLE: Final = None  # the key of the variable's own snapshot


def take_snapshots(value: Any) -> Snapshots:
    """Take a shallow snapshot of a variable, to find out after a run what was loaded into it.

    The snapshot of the value itself is stored under `WHOLE_VARIABLE`. For an object of the user's,
    that of each attribute is stored under the attribute's name.
    """
    size = len(value) if type(value) is dict else 0
    whole_snapshot = _snapshot_of(value)._replace(size=size)
    snapshots: dict[str | None, Snapshot] = {WHOLE_VARIABLE: whole_snapshot}

    cls: type = type(value)
    if cls is SimpleNamespace or is_user_code(cls):
        for name, attribute in attributes(value).items():
            descriptor = static_attribute(cls, (name,))
            property_function = descriptor.func if type(descriptor) is cached_property else None
            snapshots[name] = _snapshot_of(attribute, property_function)
    return snapshots


def _snapshot_of(value: Any, property_function: Any = None) -> Snapshot:
    is_sentinel = type(value) in (object, SENTINEL)
    is_placeholder = value is None or value is False or value is MISSING or is_sentinel
    return Snapshot(id(value), is_placeholder, _count_loaded_objects(value), property_function)


def _count_loaded_objects(value: Any) -> int:
    """Return how many objects may have been loaded into a container on first use."""
    cls: type = type(value)
    if issubclass(cls, dict):
        # Count the values that may be loaded objects, as in ``models[name] = load(name)``. Numbers
        # and strings are not counted, because they are usually tallies or ids.
        if dict.__len__(value) > MAX_LOADED:
            return 0  # so large a dict holds data, rather than objects that are loaded on demand

        # Hot path: `map` runs the loops in C.
        value_types = list(map(type, dict.values(value)))
        primitive_count = sum(map(PRIMITIVES.__contains__, value_types))
        return len(value_types) - primitive_count

    if cls in (list, set) and len(value) > 0:
        # A list is loaded all at once, so it counts as one object. Appending to it is not a load.
        return 1
    return 0


def find_lazy_loads(
    variable: str, before: Snapshots, after: Snapshots, functions: Sequence[FunctionType]
) -> list[LazyLoad]:
    """Return what a run has loaded into a variable on first use, with the functions that load it.

    An example is ``if _model is None: _model = load()``. The run may also have loaded attributes of
    the variable. The list is empty if any change is not of this kind.

    Args:
        variable: The variable's name.
        before: A snapshot of the variable and of each attribute, from before the run.
        after: The same after the run.
        functions: The user's functions that may have run.
    """

    def has_grown(part: str | None) -> bool:
        if after[part].has_grown_since(before.get(part)):
            return True
        is_variable = part is WHOLE_VARIABLE
        return is_variable and _is_growing_memo(variable, before[part], after[part], functions)

    changed_parts = [part for part in after if after[part] != before.get(part)]
    if WHOLE_VARIABLE in changed_parts:
        changed_parts = [WHOLE_VARIABLE]

    lazy_loads = []
    for part in changed_parts:
        if not has_grown(part):
            return []  # the run has replaced or removed something

        name = part or variable  # the attribute's name, or else the variable's
        loaders = _find_loaders(name, after[part], functions)
        if not loaders:
            return []  # the code does not look like loading on first use
        lazy_loads.append(LazyLoad(name, loaders))
    return lazy_loads


def _is_growing_memo(
    variable: str, before: Snapshot, after: Snapshot, functions: Sequence[FunctionType]
) -> bool:
    """Return whether a dict has grown, and the functions use it only to remember results.

    An example is ``squares[n] = n * n``. Any other dict that gains numbers or strings may hold
    tallies or ids, which are real state.
    """
    codes = (function.__code__ for function in functions)
    return after.size > before.size and is_memo_table(variable, codes)


def may_load_attribute(method: FunctionType, name: str) -> bool:
    """Return whether a method assigns an attribute, or is its `cached_property`."""
    return name == method.__name__ or name in analyze(method.__code__).assigned


def _find_loaders(
    name: str, snapshot: Snapshot, functions: Sequence[FunctionType]
) -> list[FunctionType]:
    """Return the functions that load the variable or attribute ``name`` on first use.

    Such a loader is a `cached_property`, or has code like ``if _model is None: _model = load()``.

    The list is empty if the value depends on a function's arguments, as in ``_model = load(name)``.
    The first call's ``name`` then decides what all later calls get, so the variable is an input.
    """
    loaders = [function for function in functions if function is snapshot.property_function]
    writers = [function for function in functions if _writes_to(name, function.__code__)]

    for writer in writers:
        code = writer.__code__
        stores_argument = any(write.is_from_arguments for write in _writes_to(name, code))
        if stores_argument and not _is_always_called_with_defaults(writer, functions):
            if code.co_name != "__init__":  # a constructor only sets the initial value
                return []
        elif any(checks_before_writing(caller.__code__, code) for caller in functions):
            # The writer, or a function that calls it, first checks what it will write.
            loaders.append(writer)
    return loaders


def _writes_to(name: str, code: CodeType) -> list[Write]:
    """Return the places where some code writes to the variable or attribute ``name``."""
    mentions_name = name in code.co_names + code.co_freevars + code.co_varnames
    if not mentions_name:
        return []  # skip the costly analysis
    return [write for write in writes_in(code) if write.name == name]


def _is_always_called_with_defaults(loader: FunctionType, callers: Sequence[FunctionType]) -> bool:
    """Return whether a function has defaults, and is only ever called without arguments."""
    if not loader.__defaults__:
        return False

    is_ever_called = False
    for caller in callers:
        for is_call_without_arguments in _classify_uses(caller.__code__, loader.__name__):
            if not is_call_without_arguments:
                return False
            is_ever_called = True
    return is_ever_called


def _classify_uses(code: CodeType, name: str) -> Iterator[bool]:
    """Yield, for each use of a name in some code, whether it is a call without arguments."""
    for instruction, following in pairwise(instructions_of(code)):
        if type(instruction.argument) is CodeType:
            yield from _classify_uses(instruction.argument, name)
        elif instruction.argument == name:
            yield following.name == "CALL" and following.argument == 0
