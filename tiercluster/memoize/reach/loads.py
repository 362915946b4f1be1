"""Tells loading on first use from other changes that a function makes to a variable.

    if _model is None:              if name not in _models:
        _model = load(NAME)             _models[name] = load(name)

A hit may skip a load, since the next call that needs the value loads it. A change is a load if the
run has only filled what was empty, the code looks before it writes, and the value is made from no
argument but those that it is stored under.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.bytecode import ITEM, Access, Use, analyze, statements_of, steps_of
from tiercluster.memoize.code.origins import is_users
from tiercluster.memoize.hashing.columns import LEAVES
from tiercluster.values.classes import attributes

from .uses import RECORDERS, static_attribute
from .variables import MISSING

MAX_LOADED: Final = 10_000  # items of a dict; adding to a larger one is always a change

_ITSELF = ""  # stands for the variable among the attributes of its value
_LOOKUPS = ("hasattr", "getattr")
_FILLERS = (*RECORDERS, "setdefault")


@dataclass(frozen=True, eq=False)
class Load:
    """A variable or attribute that was loaded on first use, and the functions that load it."""

    name: str
    loaders: Sequence[FunctionType]


class Content(NamedTuple):
    """What a variable or an attribute holds.

    Attributes:
        address: The value's id.
        fullness: A number that grows when something is loaded; 0 for a placeholder such as None.
        loader: The function of the `cached_property` that has made the value, if any.
    """

    address: int = 0
    fullness: int = 0
    loader: Any = None


class _Write(NamedTuple):
    name: str
    is_from_arguments: bool


def contents_of(value: Any) -> dict[str, Content]:
    """Describe a variable's value, and its attributes if it is the user's own object."""
    kind: type = type(value)
    found = {_ITSELF: Content(id(value), _fullness(value))}
    if kind is SimpleNamespace or is_users(kind):
        for name, held in attributes(value).items():
            member = static_attribute(kind, (name,))
            loader = member.func if type(member) is cached_property else None
            found[name] = Content(id(held), _fullness(held), loader)
    return found


def _fullness(value: Any) -> int:
    kind: type = type(value)
    if value is None or value is False or value is MISSING or kind is object:
        return 0
    if issubclass(kind, dict) and dict.__len__(value) <= MAX_LOADED:
        # New numbers and strings in a dict are usually counts or ids.
        kinds = list(map(type, dict.values(value)))
        return 1 + len(kinds) - sum(map(LEAVES.__contains__, kinds))
    return 2 if kind in (list, set) and value else 1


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
    if any(after[name].fullness <= before.get(name, Content()).fullness for name in changed):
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
        writes = [write for write in _writes_in(code) if write.name == name]
        is_fed = any(write.is_from_arguments for write in writes)
        if is_fed and not _gets_no_arguments(function, functions):
            if code.co_name != "__init__":
                return Load(name, ())
        elif writes and any(_looks_first(caller.__code__, code) for caller in functions):
            loaders.append(function)
    return Load(name, loaders)


def _gets_no_arguments(loader: FunctionType, functions: Sequence[FunctionType]) -> bool:
    """Return whether ``functions`` call a loader, and always leave it to its defaults."""
    codes = (function.__code__ for function in functions)
    bare = [is_bare for code in codes for is_bare in _are_bare_calls(code, loader.__name__)]
    return bool(loader.__defaults__ and bare) and all(bare)


def _are_bare_calls(code: CodeType, name: str) -> Iterator[bool]:
    """Yield for each mention of a name whether it is a call without arguments."""
    steps = (step for step in steps_of(code) if step.name != "PRECALL")
    for step, following in pairwise(steps):
        if type(step.argument) is CodeType:
            yield from _are_bare_calls(step.argument, name)
        elif step.argument == name:
            yield (following.name, following.argument) == ("CALL", 0)


def _looks_first(code: CodeType, writer: CodeType) -> bool:
    """Return whether code reads something before ``writer``, which it is or calls, writes it."""
    if code is not writer and writer.co_name not in analyze(code).words:
        return False
    written = {write.name for write in _writes_in(writer)}
    for statement in statements_of(code):
        for use in statement.uses:
            words = use.name, *use.path
            if code is not writer and words[-1] == writer.co_name:
                return False
            written.discard(_target_of(use))
            if written and (use.name in _LOOKUPS or written.intersection(words)):
                return True
        written.discard(statement.variable)
    return False


def _writes_in(code: CodeType) -> Iterator[_Write]:
    """Yield the writes to globals, closure variables, attributes and containers."""
    declared = inspect.getargs(code)
    sources = defaultdict[str, set[str]](set)  # the parameters that each local is made from
    for name in filter(None, (*declared.args, declared.varargs, declared.varkw)):
        sources[name].add(name)

    def parameters_in(uses: Sequence[Use]) -> set[str]:
        return {name for use in uses if not use.is_global for name in sources[use.name]}

    for uses, variable in statements_of(code):
        if variable in (*code.co_varnames, *code.co_cellvars):
            sources[variable] |= parameters_in(uses)
        elif variable:
            yield _Write(variable, bool(parameters_in(uses)))
        for at, use in enumerate(uses):
            if name := _target_of(use):
                # In ``owner[key] = value``, Python evaluates the owner and the key last.
                place = uses[at:] if use.access is Access.WRITE else [use]
                yield _Write(name, not parameters_in(uses) <= parameters_in(place))


def _target_of(use: Use) -> str:
    """Return the variable or attribute that a use assigns or adds to; empty for a read."""
    if use.access is Access.WRITE:
        path = *use.path, use.target
    elif use.path and use.path[-1] in _FILLERS:
        path = use.path[:-1]
    else:
        return ""
    return next((name for name in reversed(path) if name not in (ITEM, "")), use.name)
