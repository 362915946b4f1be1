"""Finds the objects that a call gets in two ways, for code that can tell an object from its copy.

Hashes describe contents, so ``f(DEFAULT)`` and ``f(copy(DEFAULT))`` look alike. They differ if the
code asks ``options is DEFAULT``, or ``user == ADMIN`` for a class without ``__eq__``. Only then
does the key say which objects are the same, so that other calls keep sharing their results.
"""

from __future__ import annotations

import builtins
import gc
from collections.abc import Iterator, Sequence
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
        self.numbers: dict[int, int] = {}  # by id

        level = values
        while level:
            level = self._add_level(level)

    def _add_level(self, values: Sequence[Any]) -> list[Any]:
        """Give a number to each value that is new, and return their members."""
        # Hot path: most members are numbers and strings, which this drops in C.
        classes = list(map(type, values))
        wanted = {cls for cls in set(classes) if not _is_identified_by_hash(cls)}
        with_attributes = {cls for cls in wanted if self._is_hashed_by_attributes(cls)}

        members = []
        for value in compress(values, map(wanted.__contains__, classes)):
            if id(value) in self.numbers:
                continue
            self.numbers[id(value)] = len(self.numbers)
            self._kept_alive.append(value)

            cls = type(value)
            if id(value) in DECLARED_CONSTANTS:
                continue
            if cls in _CONTAINERS or issubclass(cls, tuple):
                members += gc.get_referents(value)
            elif cls in with_attributes:
                members += attributes(value).values()
        return members

    def _is_hashed_by_attributes(self, cls: type) -> bool:
        has_rule = hasattr(cls, "__cache_key__") or any(map(self._hash_by.get, cls.__mro__))
        return not has_rule and (cls is SimpleNamespace or is_user_code(cls))


class IdentityUse:
    """What the code of one reach can find out about the identity of objects.

    Attributes:
        asks_for_identity: The code uses ``is`` or ``id`` on arbitrary objects.
        classes: The user's classes without ``__eq__`` of which its variables hold instances.
        may_matter: Either of those applies.
    """

    def __init__(self, findings: Findings) -> None:
        self._variables = findings.variable_values
        self._hash_by = findings.origin.tracking.hash_by
        self._guarded_objects: dict[Symbol, _Objects] = {}

        self.asks_for_identity = any(map(_asks_for_identity, findings.definitions.functions))
        self.classes = {
            cls
            for variable in findings.variables.values()
            for cls in variable.fingerprint.classes
            if is_user_code(cls)
        }
        self.may_matter = self.asks_for_identity or bool(self.classes)

    def objects_by_variable(self) -> Iterator[tuple[Symbol, _Objects]]:
        """Yield each variable with the objects that it holds now."""
        for symbol, values in self._variables.items():
            objects = self._guarded_objects.get(symbol) or _Objects(values.read(), self._hash_by)
            if values.are_guarded:
                self._guarded_objects[symbol] = objects
            if objects.numbers:
                yield symbol, objects


def find_shared_objects(
    arguments: Sequence[Any], uses: Sequence[IdentityUse], hash_by: HashBy
) -> list[Any]:
    """Describe which objects in the arguments are also other arguments, or are in variables.

    The result is empty if there are none, or if the code cannot tell.
    """
    asks_for_identity = any(use.asks_for_identity for use in uses)
    if asks_for_identity:
        numbers = _Objects(arguments, hash_by).numbers
    else:
        classes = set[type]().union(*(use.classes for use in uses))
        numbers = {id(each): at for at, each in enumerate(arguments) if type(each) in classes}
    if not numbers:
        return []

    shared: list[Any] = []
    for use in uses:
        for symbol, objects in use.objects_by_variable():
            for object_id in numbers.keys() & objects.numbers.keys():
                shared.append((str(symbol), numbers[object_id], objects.numbers[object_id]))
    shared.sort()

    # The hashes of the arguments already show this for mutable objects, but not for others.
    argument_numbers = [numbers[id(each)] for each in arguments if id(each) in numbers]
    if asks_for_identity and len(set(argument_numbers)) < len(argument_numbers):
        shared.append(argument_numbers)
    return shared


def _is_identified_by_hash(cls: type) -> bool:
    """Return whether a value's hash says all about its identity that a program may rely on."""
    return cls in PRIMITIVES or cls is object or issubclass(cls, _NAMED_TYPES)


def _asks_for_identity(function: FunctionType) -> bool:
    """Return whether a function calls `id`, or uses ``is`` on more than None or a class."""
    for operand in _identity_operands(function.__code__):
        if not operand:
            return True

        name, *path = operand
        start = function.__globals__.get(name, vars(builtins).get(name, MISSING))
        is_from_library = type(start) is ModuleType and not is_user_code(start)  # as ``pandas.NA``
        is_enum_member = issubclass(type(start), type) and issubclass(start, Enum)
        if is_from_library or is_enum_member:
            continue

        value = static_attribute(start, path)
        if value is MISSING or not _is_identified_by_hash(type(value)):
            return True
    return False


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
