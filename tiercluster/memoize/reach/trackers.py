"""Recognizes methods like ``tracker.add(cost)``, whose counters can be left out of a cache key.

Such a method returns nothing and changes only its own object. Like ``calls += 1``, the attributes
that it updates cannot affect the result of a caller that reads nothing else of the object. So they
are left out of the caller's cache key.
"""

from __future__ import annotations

import dis
import inspect
from collections import deque
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import Any

from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.instructions import SUBSCRIPT, loads_literal
from tiercluster.memoize.code.lazy_imports import read_global
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.code.variable_uses import Access, Use
from tiercluster.memoize.code.writes import WRITE_ONLY_METHODS
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.fingerprints import only_logs_or_schedules
from tiercluster.memoize.hashing.states import peek_attribute
from tiercluster.values.classes import MAX_CLASSES, attributes, native_base

from .uses import first_member_of, may_change, static_attribute
from .variables import CONTAINERS, MISSING

_LOCAL_LOADS = ("LOAD_FAST", "LOAD_DEREF", "STORE_FAST_LOAD_FAST")
_HARMLESS_MODULES = ("time", "datetime", "asyncio", "math", "logging")
_HARMLESS_BUILTINS = ("min", "max", "len", "sum", "abs", "round", "int", "float", "print")


def bookkeeping_attributes(value: Any, use: Use) -> set[str]:
    """Return the attributes of ``value`` that a call such as ``tracker.add(cost)`` only updates.

    If ``add`` does ``self.total += cost`` and returns nothing, then ``total`` cannot affect the
    caller's result. The set is empty if the method, or a method that it calls, returns a value or
    changes anything but its own object.
    """
    methods = methods_called_by(use)
    if not methods or not _is_ordinary_user_class(type(value)):
        return set()

    data_uses = _data_used_by_methods(value, methods)
    if data_uses is None:
        return set()  # the method has effects outside the object

    updated = {first_member_of(data_use) for data_use in data_uses if _is_update(data_use)}
    return updated.intersection(attributes(value))


def _is_update(use: Use) -> bool:
    """Return whether a use is like ``self.total += cost`` or ``self.log.append(cost)``."""
    return use.access is Access.WRITE or use.attribute_path[-1] in WRITE_ONLY_METHODS


def _data_used_by_methods(instance: Any, method_names: list[str]) -> list[Use] | None:
    """Return each place where some methods use their object's data, such as ``self.total``.

    If a method calls another method of the object, that one is searched too. Return None if any of
    them may have an effect outside the object.
    """
    instance_attributes = attributes(instance)
    data_uses = []
    seen_methods = set(method_names)
    queue = deque(method_names)

    while queue:
        method_name = queue.popleft()
        if method_name in instance_attributes:
            return None  # a callback that is stored in the object could do anything
        method = static_attribute(type(instance), (method_name,))
        uses_of_self = _uses_of_self(method)
        if uses_of_self is None:
            return None

        for use in uses_of_self:
            member_name = first_member_of(use)
            member = static_attribute(instance, (member_name,))
            if _is_builtin_data_or_logger(member):
                data_uses.append(use)
            elif member_name not in seen_methods:
                # Whatever is not data is taken for a method, and must pass the same test.
                seen_methods.add(member_name)
                queue.append(member_name)
    return data_uses


def methods_called_by(use: Use) -> list[str]:
    """Return the methods that a use may call on the variable itself, by name or by ``with``."""
    if not use.attribute_path:
        return list(use.context_methods)
    return list(use.attribute_path) if len(use.attribute_path) == 1 else []


def _is_ordinary_user_class(cls: type) -> bool:
    is_pure_python = native_base(cls) is object
    return is_pure_python and is_user_code(cls) and not hasattr(cls, "__cache_key__")


def _is_builtin_data_or_logger(value: Any) -> bool:
    cls: type = type(value)
    return cls in PRIMITIVES or cls in CONTAINERS or only_logs_or_schedules(cls)


def _uses_of_self(method: Any) -> list[Use] | None:
    """Return each place where a method uses ``self``, such as ``self.total += cost``.

    Return None if the method may affect anything other than its own object.
    """
    if type(method) is not FunctionType:
        return None
    has_self = method.__code__.co_argcount > 0
    if not has_self or method.__closure__ or _may_pass_data_to_caller(method.__code__):
        return None

    self_name = method.__code__.co_varnames[0]
    uses_of_self = []
    for use in analyze(method.__code__).uses:
        # ``self.log.append`` touches only the object's own data. A longer chain, such as
        # ``self.owner.log.append``, may change some other object.
        stays_within_object = use.name == self_name and len(use.attribute_path) <= 2
        if stays_within_object:
            uses_of_self.append(use)
        elif not _is_harmless(use, method):
            return None
    return uses_of_self


def _is_harmless(use: Use, method: FunctionType) -> bool:
    """Return whether a method's use of a variable other than ``self`` has no outside effect."""
    if use.access is Access.WRITE:
        # Assigning a local variable is harmless, unlike assigning a global, attribute or item.
        return not use.is_global and not use.assigned_part
    if use.is_global:
        return _is_harmless_global(read_global(method.__globals__, use.name, MISSING), use)

    # Calling a method of a local variable, as in ``usage.clear()``, may change it.
    # ``usage.tokens``, ``usage[key]`` and ``usage.get(key)`` only read the variable.
    members_used = set(use.attribute_path) - {SUBSCRIPT, "get"}
    return members_used.isdisjoint(_called_methods(method.__code__))


def _is_harmless_global(value: Any, use: Use) -> bool:
    """Return whether a method's use of a global is harmless, as for a logger or for `time`."""
    if value is MISSING:
        return use.name in _HARMLESS_BUILTINS
    cls: type = type(value)
    if _is_builtin_data_or_logger(value):
        return only_logs_or_schedules(cls) or not may_change(value, use)
    module = value.__name__ if cls is ModuleType else peek_attribute(value, "__module__")
    return module in _HARMLESS_MODULES


@lru_cache(MAX_CLASSES)
def _may_pass_data_to_caller(code: CodeType) -> bool:
    """Return whether a method has any way to pass information back to its caller.

    It could yield or return a value, raise an exception, call a callback that it was given, or
    change an argument in place.
    """
    is_generator = code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
    if is_generator:
        return True

    return any(
        current.opname == "RAISE_VARARGS"
        or _returns_value(previous, current)
        or _calls_local_variable(previous, current)
        or _updates_local_in_place(previous, current)
        for previous, current in pairwise(_instructions(code))
    )


def _returns_value(previous: dis.Instruction, current: dis.Instruction) -> bool:
    """Return whether the current instruction may return something other than None."""
    if current.opname != "RETURN_VALUE":
        return False
    has_loaded_none = loads_literal(previous) and previous.argval is None
    return not has_loaded_none or current.is_jump_target  # a jump may bring another value


def _calls_local_variable(previous: dis.Instruction, current: dis.Instruction) -> bool:
    """Return whether two instructions prepare the call of a local variable, such as a callback."""
    # A call needs a NULL on the stack above the callable.
    return current.opname == "PUSH_NULL" and previous.opname.startswith(_LOCAL_LOADS)


def _updates_local_in_place(previous: dis.Instruction, current: dis.Instruction) -> bool:
    """Return whether two instructions apply ``+=`` or ``|=`` to a local variable.

    If ``rows`` is an argument, ``rows += [self.total]`` changes the caller's list.
    """
    return previous.argrepr in ("+=", "|=") and "STORE_FAST" in current.opname


@lru_cache(MAX_CLASSES)
def _called_methods(code: CodeType) -> frozenset[str]:
    """Return the names of the methods that code calls, on any object."""
    return frozenset(
        instruction.argval
        for instruction in _instructions(code)
        if "NULL|self" in instruction.argrepr
    )


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions of code, and those of its comprehensions without their returns."""
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if type(constant) is CodeType:
            for instruction in _instructions(constant):
                if "RETURN" not in instruction.opname:
                    yield instruction
