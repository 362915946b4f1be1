"""Recognizes the methods that only keep books, as those of a cost tracker or a rate limiter do.

Such a method returns nothing and changes only its own object. The attributes that it changes are
its *tallies*. Like ``calls += 1``, they cannot affect the result of a caller that reads nothing
else of the object.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import Any

from tiercluster.memoize.code.bytecode import ITEM, Access, Use, analyze
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.code.writes import RECORDERS
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.fingerprints import is_inert
from tiercluster.memoize.hashing.states import peek_attribute
from tiercluster.values.classes import MAX_CLASSES, attributes, native_base

from .uses import may_change, static_attribute
from .variables import CONTAINERS, MISSING

_LOCAL_LOADS = ("LOAD_FAST", "LOAD_DEREF", "STORE_FAST_LOAD_FAST")
_HARMLESS_MODULES = ("time", "datetime", "asyncio", "math", "logging")
_HARMLESS_BUILTINS = ("min", "max", "len", "sum", "abs", "round", "int", "float", "print")


def tallies_of(value: Any, use: Use) -> set[str]:
    """Return the attributes of ``value`` that a call such as ``tracker.add(cost)`` updates.

    The set is empty unless the method in ``use`` returns nothing and changes only its own object.
    """
    kind: type = type(value)
    methods = methods_called_by(use)
    if not methods or native_base(kind) is not object or not is_user_code(kind):
        return set()
    if hasattr(kind, "__cache_key__"):
        return set()
    held = attributes(value)
    tallies = set()
    for method in methods:  # the list grows
        uses = None if method in held else _uses_of_self(static_attribute(kind, (method,)))
        if uses is None:
            return set()
        for inner in uses:
            name = (*inner.path, inner.target)[0]
            if not _is_plain(static_attribute(value, (name,))):
                methods += {name}.difference(methods)
            elif inner.access is Access.WRITE or inner.path[-1] in RECORDERS:
                tallies.add(name)
    return tallies.intersection(held)


def methods_called_by(use: Use) -> list[str]:
    """Return the methods that a use may call on the variable itself, by name or by ``with``."""
    if use.path:
        return list(use.path) if len(use.path) == 1 else []
    return list(use.context_methods)


def _uses_of_self(method: Any) -> list[Use] | None:
    """Return what a method does with its object, or None if it may affect anything else."""
    if type(method) is not FunctionType:
        return None
    code = method.__code__
    if method.__closure__ or not code.co_argcount or not _only_acts(code):
        return None
    uses = analyze(code).uses
    own = [use for use in uses if use.name == code.co_varnames[0] and len(use.path) <= 2]
    others = (use for use in uses if use not in own)
    return own if all(_is_harmless(use, method) for use in others) else None


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions of code, and those of its comprehensions without their returns."""
    yield from dis.get_instructions(code)
    for inner in code.co_consts:
        if type(inner) is CodeType:
            yield from (step for step in _instructions(inner) if "RETURN" not in step.opname)


def _is_plain(value: Any) -> bool:
    kind: type = type(value)
    return kind in PRIMITIVES or kind in CONTAINERS or is_inert(kind)


def _is_harmless(use: Use, method: FunctionType) -> bool:
    """Return whether a method's use of a variable cannot leak the state of the method's object.

    The variable is not ``self``. Assigning a local is harmless, for example, but not a global.
    """
    if use.access is Access.WRITE:
        return not (use.is_global or use.target)
    if not use.is_global:
        return _called_methods(method.__code__).isdisjoint(set(use.path) - {ITEM, "get"})
    value = method.__globals__.get(use.name, MISSING)
    if value is MISSING:
        return use.name in _HARMLESS_BUILTINS
    kind: type = type(value)
    if _is_plain(value):
        return is_inert(kind) or not may_change(value, use)
    home = value.__name__ if kind is ModuleType else peek_attribute(value, "__module__")
    return home in _HARMLESS_MODULES


@lru_cache(MAX_CLASSES)
def _only_acts(code: CodeType) -> bool:
    """Return whether code passes nothing to its caller, by a result, callback or exception."""
    for before, step in pairwise(_instructions(code)):
        is_none = before.opname == "LOAD_CONST" and before.argval is None
        if step.opname == "RETURN_VALUE" and (not is_none or step.is_jump_target):
            return False
        if step.opname == "RETURN_CONST" and step.argval is not None:
            return False
        # A NULL beside a local variable prepares for calling that variable, as a callback.
        callee, null = (before, step) if sys.version_info >= (3, 13) else (step, before)
        is_callback = null.opname == "PUSH_NULL" and callee.opname.startswith(_LOCAL_LOADS)
        # As in ``rows += [self.total]``, which changes the caller's list.
        is_in_place = before.argrepr in ("+=", "|=") and "STORE_FAST" in step.opname
        if step.opname == "RAISE_VARARGS" or is_callback or is_in_place:
            return False
    return not code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)


@lru_cache(MAX_CLASSES)
def _called_methods(code: CodeType) -> frozenset[str]:
    steps = _instructions(code)
    loads = (step for step in steps if step.opname == "LOAD_METHOD" or "NULL|self" in step.argrepr)
    return frozenset(load.argval for load in loads)
