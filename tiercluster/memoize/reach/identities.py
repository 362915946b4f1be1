"""Gives ``f(DEFAULT)`` another cache key than ``f(copy(DEFAULT))`` if ``f`` tests identity.

Hashes describe contents, so those two calls look alike. They differ if the code asks
``options is DEFAULT``, or ``user == ADMIN`` for a class without ``__eq__``. Only then does the key
say which objects are the same, so that other calls keep sharing their results.
"""

from __future__ import annotations

import builtins
import gc
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from functools import lru_cache
from itertools import compress
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from tiercluster.memoize.code.instructions import (
    GLOBAL_LOADS,
    MAX_CODES,
    Instruction,
    instructions_of,
)
from tiercluster.memoize.code.lazy_imports import read_global
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.constants import DECLARED_CONSTANTS
from tiercluster.memoize.hashing.fingerprints import HashBy
from tiercluster.memoize.symbols import Symbol
from tiercluster.values.classes import attributes

from .findings import Findings
from .uses import static_attribute
from .variables import MISSING

_CONTAINERS = frozenset((list, tuple, dict, set, frozenset))
_NAMED_TYPES = (type, Enum, FunctionType, BuiltinFunctionType, ModuleType)

# A global and its attributes, as in ``Color.RED``. Empty for any other expression.
_DottedName = tuple[str, ...]


class _Objects:
    """The distinct objects in some values, numbered in the same order in every process."""

    def __init__(self, values: Sequence[Any], hash_by: HashBy) -> None:
        self._hash_by = hash_by
        self._kept_alive: list[Any] = []  # so that no other object can reuse one of the ids
        self.positions_by_id: dict[int, int] = {}

        level = values
        while level:
            level = self._add_objects(level)

    def _add_objects(self, values: Sequence[Any]) -> list[Any]:
        """Give each new object a number, and return the values inside those objects.

        This is one step of a breadth-first search. An object's number is its position in that
        search. Unlike its id, the position is the same in every process.
        """
        # Hot path: most values are numbers and strings, whose identity does not matter. So decide
        # once for each class, and let `compress` skip the values of such classes in C.
        classes = list(map(type, values))
        classes_with_identity = {cls for cls in set(classes) if not _is_identified_by_hash(cls)}
        classes_with_attributes = {
            cls for cls in classes_with_identity if self._is_hashed_by_attributes(cls)
        }

        inner_values = []
        for value in compress(values, map(classes_with_identity.__contains__, classes)):
            if id(value) in self.positions_by_id:
                continue
            self.positions_by_id[id(value)] = len(self.positions_by_id)
            self._kept_alive.append(value)

            cls = type(value)
            if id(value) in DECLARED_CONSTANTS:
                continue  # the user has declared that we need not look inside
            if cls in _CONTAINERS or issubclass(cls, tuple):
                inner_values += gc.get_referents(value)  # the container's keys and items
            elif cls in classes_with_attributes:
                inner_values += attributes(value).values()
        return inner_values

    def _is_hashed_by_attributes(self, cls: type) -> bool:
        has_rule = hasattr(cls, "__cache_key__") or any(map(self._hash_by.get, cls.__mro__))
        return not has_rule and (cls is SimpleNamespace or is_user_code(cls))


class IdentityUse:
    """What the code of one reach can find out about the identity of objects.

    Attributes:
        uses_is_or_id: The code uses ``is`` or ``id`` on arbitrary objects.
        classes_without_eq: The user's classes without ``__eq__`` whose instances its variables
            hold.
        may_matter: Either of those applies.
    """

    def __init__(self, findings: Findings) -> None:
        """Find out whether a cached function's code can tell an object from an equal copy.

        It can if it uses ``is`` or `id`. It also can by ``==``, if its variables hold objects of a
        class without ``__eq__``, because Python compares those by identity.
        """
        self._variables = findings.variable_values
        self._hash_by = findings.origin.tracking.hash_by
        self._guarded_objects: dict[Symbol, _Objects] = {}  # a cache for `objects_by_variable`

        self.uses_is_or_id = any(map(_uses_is_or_id, findings.definitions.functions))
        self.classes_without_eq: set[type] = {
            cls
            for variable in findings.variables.values()
            for cls in variable.fingerprint.classes  # only those that are compared by identity
            if is_user_code(cls)
        }
        self.may_matter = self.uses_is_or_id or bool(self.classes_without_eq)

    def objects_by_variable(self) -> Iterator[tuple[Symbol, _Objects]]:
        """Yield each variable with the objects that it holds now."""
        for symbol, values in self._variables.items():
            objects = self._guarded_objects.get(symbol) or _Objects(values.read(), self._hash_by)
            if values.are_guarded:
                self._guarded_objects[symbol] = objects
            if objects.positions_by_id:
                yield symbol, objects


def find_shared_objects(
    arguments: Sequence[Any], uses: Sequence[IdentityUse], hash_by: HashBy
) -> list[Any]:
    """List the objects in a call's arguments that are also in a variable, or are passed twice.

    ``f(DEFAULT)`` and ``f(copy(DEFAULT))`` have equal arguments. They still need different cache
    keys if ``f`` tests ``options is DEFAULT``, so this list goes into the key. Ids differ between
    processes, so the list names each object by its position in the arguments and in the variable.

    ``uses`` tells how the call's code can test identity, and has the variables of that code.
    """
    uses_is_or_id = any(use.uses_is_or_id for use in uses)
    if uses_is_or_id:
        # These tests work on any object in the arguments, at any depth.
        positions = _Objects(arguments, hash_by).positions_by_id
    else:
        # Only the arguments that even ``==`` compares by identity matter.
        classes_without_eq = {cls for use in uses for cls in use.classes_without_eq}
        positions = {
            id(arg): index for index, arg in enumerate(arguments) if type(arg) in classes_without_eq
        }
    if not positions:
        return []

    shared: list[Any] = _find_in_variables(positions, uses)

    # Code that tests ``x is y`` can also tell ``f(a, a)`` from ``f(a, copy(a))``. The hash of the
    # arguments may not show that difference if ``a`` is immutable, so add their positions.
    argument_positions = [positions[id(arg)] for arg in arguments if id(arg) in positions]
    has_repeated_argument = len(set(argument_positions)) < len(argument_positions)
    if uses_is_or_id and has_repeated_argument:
        shared.append(argument_positions)
    return shared


def _find_in_variables(
    positions: Mapping[int, int], uses: Sequence[IdentityUse]
) -> list[tuple[str, int, int]]:
    """Return where the objects in a call's arguments also occur in the variables of its code.

    ``positions`` has the position of each object in the arguments, by its id. Each result is the
    variable's name, that position, and the object's position in the variable.
    """
    occurrences = []
    for use in uses:
        for variable, objects in use.objects_by_variable():
            for object_id in positions.keys() & objects.positions_by_id.keys():
                position_in_variable = objects.positions_by_id[object_id]
                occurrences.append((str(variable), positions[object_id], position_in_variable))
    return sorted(occurrences)


def _is_identified_by_hash(cls: type) -> bool:
    """Return whether a value's hash says all about its identity that a program may rely on."""
    return cls in PRIMITIVES or cls is object or issubclass(cls, _NAMED_TYPES)


def _uses_is_or_id(function: FunctionType) -> bool:
    """Return whether a function may use ``is`` or `id` to tell an object from an equal copy.

    Tests such as ``x is None`` and ``x is Color.RED`` do not count, because those values have no
    copies. So we look at the right operand of each ``is``.
    """
    for dotted_name in _identity_operands(function.__code__):  # such as ("Color", "RED")
        if not dotted_name:
            return True  # a call of `id`, or an operand that is not a global, and may be anything
        if _may_have_copies(dotted_name, function.__globals__):
            return True
    return False


def _may_have_copies(dotted_name: Sequence[str], namespace: dict[str, Any]) -> bool:
    """Return whether another object may have the same hash as a global like ``config.DEFAULT``."""
    name, *attribute_path = dotted_name
    global_value = read_global(namespace, name, vars(builtins).get(name, MISSING))

    is_library = type(global_value) is ModuleType and not is_user_code(global_value)
    is_enum = issubclass(type(global_value), type) and issubclass(global_value, Enum)
    if is_library or is_enum:
        return False  # ``pandas.NA`` and ``Color.RED`` exist only once

    value = static_attribute(global_value, attribute_path)
    return value is MISSING or not _is_identified_by_hash(type(value))


@lru_cache(MAX_CODES)
def _identity_operands(code: CodeType) -> frozenset[_DottedName]:
    """Return the right operand of each ``is`` but literals, and an empty name for `id`."""
    instructions = list(instructions_of(code))
    operands = set[_DottedName]()
    for index, instruction in enumerate(instructions):
        if instruction.name == "IS_OP" and instructions[index - 1].name != "LOAD_CONST":
            operands.add(_dotted_name_at_end(instructions[:index]))
        elif instruction.name in GLOBAL_LOADS and instruction.argument == "id":
            operands.add(())
        elif type(instruction.argument) is CodeType:
            operands |= _identity_operands(instruction.argument)
    return frozenset(operands)


def _dotted_name_at_end(instructions: Sequence[Instruction]) -> _DottedName:
    path: _DottedName = ()
    for instruction in reversed(instructions):
        if instruction.name in GLOBAL_LOADS:
            return (instruction.argument, *path)
        if instruction.name != "LOAD_ATTR":
            break
        path = (instruction.argument, *path)
    return ()
