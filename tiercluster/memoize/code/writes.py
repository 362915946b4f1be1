"""What code writes, and whether it looks first: the form of loading on first use.

    if self._model is None:         if name not in _models:
        self._model = load(NAME)        _models[name] = load(name)

`reach.loads` judges variables by it, and `hashing.cache_attributes` the attributes of arguments.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import lru_cache
from types import CodeType
from typing import Final, NamedTuple

from .bytecode import ITEM, MAX_CODES, Access, Use, analyze, statements_of

RECORDERS: Final = ("append", "appendleft", "extend", "add", "update", "clear")  # return nothing
FILLERS: Final = (*RECORDERS, "setdefault")
_LOOKUPS = ("hasattr", "getattr")


class Write(NamedTuple):
    """A write to a name, and whether its value has arguments that do not select its place."""

    name: str
    is_from_arguments: bool


@lru_cache(MAX_CODES)
def checks_before_writing(code: CodeType, writer: CodeType) -> bool:
    """Return whether code reads something before ``writer``, which it is or calls, writes it."""
    if code is not writer and writer.co_name not in analyze(code).names_read:
        return False
    written = {write.name for write in writes_in(writer)}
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


def writes_in(code: CodeType) -> Iterator[Write]:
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
            yield Write(variable, bool(parameters_in(uses)))
        for at, use in enumerate(uses):
            if name := _target_of(use):
                # In ``owner[key] = value``, Python evaluates the owner and the key last.
                place = uses[at:] if use.access is Access.WRITE else [use]
                yield Write(name, not parameters_in(uses) <= parameters_in(place))
                if name == use.name:  # a local container is filled
                    sources[name] |= parameters_in(uses)


def _target_of(use: Use) -> str:
    """Return the variable or attribute that a use assigns or adds to; empty for a read."""
    if use.access is Access.WRITE:
        path = *use.path, use.target
    elif use.path and use.path[-1] in FILLERS:
        path = use.path[:-1]
    else:
        return ""
    return next((name for name in reversed(path) if name not in (ITEM, "")), use.name)
