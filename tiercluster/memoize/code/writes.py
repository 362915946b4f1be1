"""Finds what a function writes to, and whether it checks first, as lazy loading does.

    if self._model is None:         if name not in _models:
        self._model = load(NAME)        _models[name] = load(name)

`reach.lazy_loads` uses this to judge variables, and `hashing.cache_attributes` to judge attributes.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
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

    That is the sign of lazy loading. For example, ``code`` may be
    ``if self.model is None: self.load()``, and ``writer`` the method ``load`` that assigns
    ``self.model``. One function may also do both, and is then passed twice.
    """
    helper_name = None if writer is code else writer.co_name
    if helper_name is not None and helper_name not in analyze(code).names_read:
        return False  # the code never calls the writer

    written_names = {write.name for write in writes_in(writer)}
    not_yet_written = set[str | None](written_names)
    for statement in statements_of(code):
        for use in statement.uses:
            if helper_name is not None and use.last_name == helper_name:
                return False  # a call of the writer counts as writing all of the names

            not_yet_written.discard(_written_name(use))  # as for ``self.model = ...``
            if _may_read_any_of(use, not_yet_written):
                return True

        not_yet_written.discard(statement.variable)  # as for ``_model = ...``
    return False


def _may_read_any_of(use: Use, names: AbstractSet[str | None]) -> bool:
    """Return whether a use such as ``self.model`` may read one of these variables or attributes."""
    if use.name in _ATTRIBUTE_CHECKS:  # `hasattr` and `getattr` may read any attribute
        return bool(names)
    return any(name in names for name in (use.name, *use.attribute_path))


def writes_in(code: CodeType) -> Iterator[Write]:
    """Yield a function's writes to globals, closure variables, attributes and containers.

    Each `Write` says whether the written value comes from the function's arguments. It may do so
    indirectly, as in ``size = limit * 2; self.size = size``. So along the way we track which
    parameters each local variable is computed from.
    """
    local_names = (*code.co_varnames, *code.co_cellvars)
    tracker = _ParameterTracker(code)

    for statement in statements_of(code):
        if statement.variable in local_names:  # ``local = ...``
            tracker.record_flow(statement.uses, into=statement.variable)
        elif statement.variable is not None:  # ``GLOBAL = ...``
            is_from_arguments = bool(tracker.parameters_behind(statement.uses))
            yield Write(statement.variable, is_from_arguments)

        yield from _writes_in_place(statement.uses, tracker)


def _writes_in_place(uses: Sequence[Use], tracker: _ParameterTracker) -> Iterator[Write]:
    """Yield the writes such as ``x.name = ...`` and ``items.append(...)`` in one statement.

    ``uses`` are the variables in the statement. ``tracker`` knows which local variables are
    computed from the function's parameters.
    """
    for index, use in enumerate(uses):
        name = _written_name(use)
        if name is None:
            continue  # the variable is only read

        # Disregard an argument that also selects the destination, as in ``memo[key] = load(key)``.
        # An assignment evaluates its left side last, so all remaining uses belong to that side.
        destination = uses[index:] if use.access is Access.WRITE else [use]
        in_statement = tracker.parameters_behind(uses)
        in_destination = tracker.parameters_behind(destination)
        yield Write(name, is_from_arguments=bool(in_statement - in_destination))

        # After ``items.append(limit)``, the variable ``items`` depends on ``limit`` too.
        changes_variable_itself = name == use.name
        if changes_variable_itself:
            tracker.record_flow(uses, into=name)


class _ParameterTracker:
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
