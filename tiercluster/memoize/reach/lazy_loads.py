"""Distinguishes lazy loading from other changes that a cached function makes to a variable.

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

from tiercluster.memoize.code.bytecode import analyze, instructions_of
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.code.writes import checks_before_writing, writes_in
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


class Outline(NamedTuple):
    """An outline of what a variable or an attribute holds, to compare before and after a run.

    Attributes:
        value_id: The id of the value.
        loaded_count: How many loaded objects it holds; None for a placeholder such as None.
        property_function: The function of the `cached_property` that made the value, if any.
    """

    value_id: int
    loaded_count: int | None
    property_function: Any = None

    def has_grown_since(self, before: Outline | None) -> bool:
        """Return whether a placeholder was replaced, or further objects were added."""
        if self.loaded_count is None:
            return False
        if before is None or before.loaded_count is None:
            return True
        return self.loaded_count > before.loaded_count


# The outline of each attribute of a variable's value, and that of the variable itself under None.
Outlines = Mapping[str | None, Outline]


def outline_value(value: Any) -> Outlines:
    """Outline a variable's value, and its attributes if it is an object of the user's."""
    outlines: dict[str | None, Outline] = {None: Outline(id(value), _count_loaded_objects(value))}

    cls: type = type(value)
    if cls is SimpleNamespace or is_user_code(cls):
        for name, attribute in attributes(value).items():
            descriptor = static_attribute(cls, (name,))
            function = descriptor.func if type(descriptor) is cached_property else None
            outlines[name] = Outline(id(attribute), _count_loaded_objects(attribute), function)
    return outlines


def _count_loaded_objects(value: Any) -> int | None:
    """Return a number that grows when a value is lazily filled, or None if it is a placeholder."""
    cls: type = type(value)
    is_placeholder = value is None or value is False or value is MISSING or cls is object
    if is_placeholder:
        return None

    if issubclass(cls, dict) and dict.__len__(value) <= MAX_LOADED:
        # New numbers and strings in a dict are usually counts or ids, rather than loaded objects.
        # So count only the other items. (Hot path: `map` runs the loops in C.)
        item_types = list(map(type, dict.values(value)))
        primitive_count = sum(map(PRIMITIVES.__contains__, item_types))
        return len(item_types) - primitive_count

    # Filling an empty list may be a lazy load, but adding to a filled one is not.
    is_filled_collection = cls in (list, set) and len(value) > 0
    return 1 if is_filled_collection else 0


def find_lazy_loads(
    variable: str, before: Outlines, after: Outlines, functions: Sequence[FunctionType]
) -> list[LazyLoad]:
    """Return the lazy loads that explain a variable's change; none if it changed in another way.

    Args:
        variable: The variable's name.
        before: The outline of its value before the run.
        after: The outline of its value after the run.
        functions: The user's functions that may have run.
    """
    # The outlines are listed by attribute name, and the name None stands for the variable itself.
    changed = [name for name in after if after[name] != before.get(name)]
    if None in changed:
        changed = [None]  # a new value explains the changes of all its attributes

    loads = []
    for name in changed:
        if not after[name].has_grown_since(before.get(name)):
            return []

        loaded_name = name or variable
        loaders = _find_loaders(loaded_name, after[name], functions)
        if not loaders:
            return []
        loads.append(LazyLoad(loaded_name, loaders))
    return loads


def may_load_attribute(method: FunctionType, name: str) -> bool:
    """Return whether a method assigns an attribute, or is its `cached_property`."""
    return name == method.__name__ or name in analyze(method.__code__).assigned


def _find_loaders(
    name: str, outline: Outline, functions: Sequence[FunctionType]
) -> list[FunctionType]:
    """Return those of the functions that lazily load the variable or attribute called ``name``.

    A loader is a `cached_property`, or a function that writes the value only after a check such as
    ``if _model is None``. The list is empty if the value is not loaded lazily.
    """
    loaders = [function for function in functions if function is outline.property_function]
    for function in functions:
        code = function.__code__
        if name not in (*code.co_names, *code.co_freevars, *code.co_varnames):
            continue  # skip the costly analysis below

        writes = [write for write in writes_in(code) if write.name == name]
        stores_arguments = any(write.is_from_arguments for write in writes)
        if stores_arguments and not _is_always_called_with_defaults(function, functions):
            if code.co_name == "__init__":
                continue  # a constructor only sets the initial value
            return []  # the value depends on which call came first, so it is real state

        if writes and any(checks_before_writing(caller.__code__, code) for caller in functions):
            loaders.append(function)
    return loaders


def _is_always_called_with_defaults(loader: FunctionType, callers: Sequence[FunctionType]) -> bool:
    """Return whether a function has defaults, and is only ever called without arguments."""
    if not loader.__defaults__:
        return False

    is_plain_call_by_use: list[bool] = []
    for caller in callers:
        is_plain_call_by_use += _classify_uses(caller.__code__, loader.__name__)
    return bool(is_plain_call_by_use) and all(is_plain_call_by_use)


def _classify_uses(code: CodeType, name: str) -> Iterator[bool]:
    """Yield, for each use of a name in some code, whether it is a call without arguments."""
    # Python 3.11 has this additional instruction before each call.
    instructions = [step for step in instructions_of(code) if step.name != "PRECALL"]

    for instruction, following in pairwise(instructions):
        if type(instruction.argument) is CodeType:
            yield from _classify_uses(instruction.argument, name)
        elif instruction.argument == name:
            yield following.name == "CALL" and following.argument == 0
