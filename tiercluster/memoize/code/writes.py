"""Finds what a function writes to, and whether it checks first, as lazy loading does.

    if self._model is None:         if name not in _models:
        self._model = load(NAME)        _models[name] = load(name)

`reach.lazy_loads` uses this to judge variables, and `hashing.cache_attributes` to judge attributes.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import lru_cache
from types import CodeType
from typing import Final, NamedTuple

from .bytecode import analyze, statements_of
from .instructions import MAX_CODES, SUBSCRIPT
from .variable_uses import Access, Use

# Methods of containers that change them. The first kind reveals nothing about their contents.
WRITE_ONLY_METHODS: Final = ("append", "appendleft", "extend", "add", "update", "clear")
MUTATING_METHODS: Final = (*WRITE_ONLY_METHODS, "setdefault")
_ATTRIBUTE_CHECKS = ("hasattr", "getattr")


class Write(NamedTuple):
    """A write to a variable, an attribute or a container of this name.

    Attributes:
        is_from_arguments: The value depends on a parameter that does not also select where it is
            stored. That is so for ``self.limit = limit``, but not for ``memo[key] = load(key)``.
    """

    name: str
    is_from_arguments: bool


@lru_cache(MAX_CODES)
def checks_before_writing(code: CodeType, writer: CodeType) -> bool:
    """Return whether ``code`` reads a variable or attribute before ``writer`` writes to it.

    ``writer`` is either the code itself, or a function that it calls. For example, this holds for
    ``if self.model is None: self.load()`` and a method ``load`` that assigns ``self.model``.
    """
    writer_is_other_function = code is not writer
    if writer_is_other_function and writer.co_name not in analyze(code).names_read:
        return False  # the code never calls it

    # Go through the code in order, and look for a read of a name that is still to be written.
    not_yet_written: set[str | None] = {write.name for write in writes_in(writer)}
    for statement in statements_of(code):
        for use in statement.uses:
            dotted_names = (use.name, *use.attribute_path)  # ("self", "model") for ``self.model``
            if writer_is_other_function and dotted_names[-1] == writer.co_name:
                return False  # the writer is called before any check

            # If this use is itself the write, then neither it nor a later read is a check.
            not_yet_written.discard(_written_name(use))
            if any(name in not_yet_written for name in dotted_names):
                return True
            if use.name in _ATTRIBUTE_CHECKS and not_yet_written:
                return True  # `hasattr` or `getattr` may check any attribute

        not_yet_written.discard(statement.variable)  # the statement may end by assigning a variable
    return False


def writes_in(code: CodeType) -> Iterator[Write]:
    """Yield a function's writes to globals, closure variables, attributes and containers.

    Each `Write` says whether the value depends on the function's arguments. To know that, the flow
    of the arguments through local variables is tracked along the way.
    """
    local_names = (*code.co_varnames, *code.co_cellvars)
    origins = _ParameterOrigins(code)

    for statement in statements_of(code):
        uses = statement.uses
        # An assignment to a variable: ``name = ...``
        if statement.variable in local_names:
            origins.record_flow(uses, into=statement.variable)
        elif statement.variable is not None:
            yield Write(statement.variable, is_from_arguments=bool(origins.parameters_behind(uses)))

        # A write into an object: ``x.name = ...``, ``name[key] = ...`` or ``name.append(...)``
        for index, use in enumerate(uses):
            name = _written_name(use)
            if name is None:
                continue

            yield Write(name, is_from_arguments=_stores_arguments(uses, index, origins))

            if name == use.name:  # a local container is filled, as in ``items.append(x)``
                origins.record_flow(uses, into=name)


def _stores_arguments(uses: Sequence[Use], write_index: int, origins: _ParameterOrigins) -> bool:
    """Return whether a statement stores a value that is computed from the function's arguments.

    An argument that also selects the destination is disregarded, as in ``memo[key] = load(key)``.
    ``uses`` are the variables in the statement, and ``write_index`` is that of the one written to.
    """
    write = uses[write_index]
    # An assignment evaluates its left side last, so all remaining uses belong to that side.
    destination = uses[write_index:] if write.access is Access.WRITE else [write]

    in_statement = origins.parameters_behind(uses)
    in_destination = origins.parameters_behind(destination)
    return bool(in_statement - in_destination)


class _ParameterOrigins:
    """Tracks which of a function's parameters each of its local variables is computed from."""

    def __init__(self, code: CodeType) -> None:
        self._parameters_by_local: defaultdict[str, set[str]] = defaultdict(set)
        declared = inspect.getargs(code)
        for name in (*declared.args, declared.varargs, declared.varkw):
            if name is not None:
                self._parameters_by_local[name].add(name)

    def parameters_behind(self, uses: Sequence[Use]) -> set[str]:
        """Return the parameters that any of these variables is computed from."""
        local_names = [use.name for use in uses if not use.is_global]
        return {parameter for name in local_names for parameter in self._parameters_by_local[name]}

    def record_flow(self, uses: Sequence[Use], into: str) -> None:
        """Record that the local variable ``into`` is computed from these variables."""
        self._parameters_by_local[into] |= self.parameters_behind(uses)


def _written_name(use: Use) -> str | None:
    """Return the variable or attribute that a use assigns or adds to, or None for a read.

    For both ``self.items[key] = x`` and ``self.items.append(x)``, that is "items".
    """
    if use.access is Access.WRITE:
        path = use.full_attribute_path
    elif use.attribute_path and use.attribute_path[-1] in MUTATING_METHODS:
        path = use.attribute_path[:-1]
    else:
        return None

    attributes = [name for name in path if name != SUBSCRIPT]
    return attributes[-1] if attributes else use.name
