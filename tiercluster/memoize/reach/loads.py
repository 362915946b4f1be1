"""Tells loading on first use from other changes that a function makes to a variable.

    if _model is None:              if name not in _models:
        _model = load(NAME)             _models[name] = load(name)

A hit may skip a load, since the next call that needs the value loads it. A change is a load if the
run has only filled what was empty, the code looks before it writes, and the value is made from no
argument but those that it is stored under.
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

MAX_LOADED: Final = 10_000  # items of a dict; adding to a larger one is always a change

_ITSELF = ""  # stands for the variable among the attributes of its value


@dataclass(frozen=True, eq=False)
class Load:
    """A variable or attribute that was loaded on first use, and the functions that load it."""

    name: str
    loaders: Sequence[FunctionType]


class Content(NamedTuple):
    """What a variable or an attribute holds.

    Attributes:
        address: The value's id.
        loaded: How many objects it holds; None for a placeholder such as None or False.
        loader: The function of the `cached_property` that has made the value, if any.
    """

    address: int = 0
    loaded: int | None = None
    loader: Any = None

    def has_more_than(self, before: Content) -> bool:
        return self.loaded is not None and (before.loaded is None or self.loaded > before.loaded)


def contents_of(value: Any) -> dict[str, Content]:
    """Describe a variable's value, and its attributes if it is the user's own object."""
    kind: type = type(value)
    found = {_ITSELF: Content(id(value), _count_loaded(value))}
    if kind is SimpleNamespace or is_user_code(kind):
        for name, held in attributes(value).items():
            member = static_attribute(kind, (name,))
            loader = member.func if type(member) is cached_property else None
            found[name] = Content(id(held), _count_loaded(held), loader)
    return found


def _count_loaded(value: Any) -> int | None:
    kind: type = type(value)
    if value is None or value is False or value is MISSING or kind is object:
        return None
    if issubclass(kind, dict) and dict.__len__(value) <= MAX_LOADED:
        # New numbers and strings in a dict are usually counts or ids.
        kinds = list(map(type, dict.values(value)))
        return len(kinds) - sum(map(PRIMITIVES.__contains__, kinds))
    return 1 if kind in (list, set) and value else 0  # what is added to a filled list is no load


def loads_between(
    variable: str,
    before: Mapping[str, Content],
    after: Mapping[str, Content],
    functions: Sequence[FunctionType],
) -> list[Load]:
    """Return the loads that explain a variable's change; none if it has changed in another way.

    Args:
        variable: The variable's name.
        before: Its `contents_of` before the run.
        after: The same after the run.
        functions: The user's functions that may have run.
    """
    changed = [name for name in after if after[name] != before.get(name)]
    if _ITSELF in changed:
        changed = [_ITSELF]
    if not all(after[name].has_more_than(before.get(name, Content())) for name in changed):
        return []
    loads = [_load_of(name or variable, after[name], functions) for name in changed]
    return loads if all(load.loaders for load in loads) else []


def may_load(method: FunctionType, name: str) -> bool:
    """Return whether a method assigns an attribute, or is its `cached_property`."""
    return name == method.__name__ or name in analyze(method.__code__).assigned


def _load_of(name: str, content: Content, functions: Sequence[FunctionType]) -> Load:
    """Find the functions that load a name. There are none if any stores its arguments there."""
    loaders = [function for function in functions if function is content.loader]
    for function in functions:
        code = function.__code__
        if name not in (*code.co_names, *code.co_freevars, *code.co_varnames):
            continue
        writes = [write for write in writes_in(code) if write.name == name]
        is_fed = any(write.is_from_arguments for write in writes)
        if is_fed and not _gets_no_arguments(function, functions):
            if code.co_name != "__init__":
                return Load(name, ())
        elif writes and any(checks_before_writing(caller.__code__, code) for caller in functions):
            loaders.append(function)
    return Load(name, loaders)


def _gets_no_arguments(loader: FunctionType, functions: Sequence[FunctionType]) -> bool:
    """Return whether ``functions`` call a loader, and always leave it to its defaults."""
    codes = (function.__code__ for function in functions)
    bare = [is_bare for code in codes for is_bare in _are_bare_calls(code, loader.__name__)]
    return bool(loader.__defaults__ and bare) and all(bare)


def _are_bare_calls(code: CodeType, name: str) -> Iterator[bool]:
    """Yield for each mention of a name whether it is a call without arguments."""
    steps = (step for step in instructions_of(code) if step.name != "PRECALL")
    for step, following in pairwise(steps):
        if type(step.argument) is CodeType:
            yield from _are_bare_calls(step.argument, name)
        elif step.argument == name:
            yield (following.name, following.argument) == ("CALL", 0)
