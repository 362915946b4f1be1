"""Which attributes of an object are caches, judged by their names and by the code of its class.

A function that only fills a cache has not changed its argument. The state alone cannot tell:
``graph.add_node(k)`` and ``self._squares[k] = k * k`` both add an item to a private dict. But the
code of a cache has a form of its own: it looks first, and writes only what it has not found.
See docs/design/keys.md#arguments.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto
from functools import cached_property, lru_cache
from types import CodeType, FunctionType
from typing import Any, Final

from tiercluster.memoize.code.bytecode import ITEM, Access, Use, analyze, instructions_of
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.code.writes import Write, checks_before_writing, writes_in
from tiercluster.values.classes import MAX_CLASSES

from .bookkeeping import is_bookkeeping

MAX_WRAPPERS: Final = 8  # decorators around a method that are looked through

_CACHE_NAME = re.compile(r"(?:^|_)(?:cache[ds]?|memos?|memoized)(?:_|$)")
_CONSTRUCTORS = ("__init__", "__post_init__", "__setstate__")
_MUTATOR = re.compile(r"(partial_)?fit\w*|train|step|update|append|extend|insert|(add|set)\w*")
_EMPTY_SOURCES = ("LOAD_CONST", "BUILD_MAP")


class Role(Enum):
    """The purpose of an attribute: ordinary state, or some kind of cache."""

    STATE = auto()
    PROPERTY = auto()  # the value of a `functools.cached_property`, or of its like
    LAZY = auto()  # ``if self._model is None: self._model = load()``
    MEMO = auto()  # ``if key not in self._found: self._found[key] = ...``, or named like a cache
    NOTE = auto()  # what a library adds to a finished object, such as the time of its last use
    SCRATCH = auto()  # its hash, a library's `bookkeeping`, or what its ``__exit__`` will restore


class _Write(Enum):
    """The kind of one write to an attribute, as seen in a method's bytecode."""

    LOAD = auto()  # fills a missing attribute, using nothing but the object itself
    RELOAD = auto()  # the same without a check, which the method's caller may have made
    REMEMBER = auto()  # stores a missing item, which the method also reads
    RESET = auto()  # assigns None or another empty value
    CHANGE = auto()


_LOADS = frozenset((_Write.LOAD, _Write.RELOAD))
_CHANGES = frozenset((_Write.RELOAD, _Write.CHANGE))


@lru_cache(MAX_CLASSES)
def roles(kind: type, names: tuple[str, ...]) -> Mapping[str, Role]:
    """Classify the attributes of an object, and return those that are not ordinary state.

    Args:
        kind: The object's class.
        names: The names of the object's attributes.
    """
    found = {name: _role(kind, name) for name in names if type(name) is str and name}
    return {name: role for name, role in found.items() if role is not Role.STATE}


def _role(kind: type, name: str) -> Role:
    if _is_cached_property(inspect.getattr_static(kind, name, None)):
        return Role.STATE if _writes(kind, name) & _CHANGES else Role.PROPERTY
    if _is_scratch(kind, name):
        return Role.SCRATCH
    if _CACHE_NAME.search(name):
        return Role.MEMO
    if is_user_code(kind) and _is_loaded_by_each_reader(kind, name):
        return Role.LAZY
    if not name.startswith("_"):  # the program may read it without filling it
        return Role.STATE
    writes = _writes(kind, name) - {_Write.RESET}
    if writes == {_Write.LOAD} or _is_behind_compiled_property(kind, name):
        return Role.LAZY
    if writes and not writes & _CHANGES:
        return Role.MEMO
    return Role.NOTE if not is_user_code(kind) and _is_afterthought(kind, name) else Role.STATE


def is_written(kind: type, name: str) -> bool:
    """Return whether any method other than a constructor writes to this attribute."""
    return bool(_writes(kind, name))


@lru_cache(MAX_CLASSES)
def names_in_library(kind: type) -> frozenset[str]:
    """Return all names that the library's base classes of a class define or mention.

    An attribute with any other name was set by the application.
    """
    bases = [base for base in kind.__mro__ if not is_user_code(base)]
    found = {name for base in bases for name in vars(base)}
    for base in bases:
        for code in _methods_of(base):
            strings = (constant for constant in code.co_consts if type(constant) is str)
            found.update(code.co_names, strings)
    return frozenset(found)


def _is_cached_property(member: Any) -> bool:
    """Return whether a class member stores its result in an attribute of the same name.

    Only a descriptor without ``__set__`` can be shadowed by such an attribute.
    """
    kind: type = type(member)
    if kind.__name__ == cached_property.__name__:
        return True
    is_method = callable(member) or issubclass(kind, classmethod)
    return hasattr(kind, "__get__") and not hasattr(kind, "__set__") and not is_method


def _is_behind_compiled_property(kind: type, name: str) -> bool:
    """Return whether the attribute ``_x`` belongs to a read-only Cython property ``x``.

    Compiled code cannot be analyzed, but such an attribute usually caches the property's result.
    """
    shown = inspect.getattr_static(kind, name[1:], None)
    if type(shown) is not property or shown.fset is not None:
        return False
    return type(shown.fget).__name__ == "cython_function_or_method"


def _is_scratch(kind: type, name: str) -> bool:
    if is_bookkeeping(kind, name):  # but the user's subclass may give it a meaning
        return not any(name in analyze(code).mentioned for code in _own_methods(kind))
    if _is_assigned_in(kind, "__hash__", name):  # it differs among processes
        return True
    if is_user_code(kind) or not _is_assigned_in(kind, "__enter__", name):
        return False
    in_constructor = [code for code in _mentioning(kind, name) if code.co_name == "__init__"]
    return all(_is_reset(code, name) for code in in_constructor)


def _is_assigned_in(kind: type, method: str, name: str) -> bool:
    members = (vars(base).get(method) for base in kind.__mro__)
    codes = (member.__code__ for member in members if type(member) is FunctionType)
    return any(name in analyze(code).assigned for code in codes if name in code.co_names)


def _is_afterthought(kind: type, name: str) -> bool:
    """Return whether an attribute is neither declared, initialized, nor set from a variable."""
    if any(name in vars(base) for base in kind.__mro__):
        return False
    return not any(
        code.co_name == "__init__" or any("FAST" in source for source in _sources(code, name))
        for code in _mentioning(kind, name)
    )


def _is_loaded_by_each_reader(kind: type, name: str) -> bool:
    """Return whether each public method that needs an attribute loads it if it is missing.

    Only then can a hit skip the load: ``predict`` must find the model that ``fit`` has assigned.
    """
    methods = [code for code in _own_methods(kind) if code.co_name not in _CONSTRUCTORS]
    users = [code for code in methods if name in code.co_names and code.co_argcount]
    writes = {code: set(_writes_in(code, name, is_own=True)) for code in users}
    loaders = [code for code in users if writes[code] & _LOADS]
    if not loaders or _writes(kind, name) - _LOADS - {_Write.RESET}:
        return False
    checkers = [
        code for code in methods for loader in loaders if checks_before_writing(code, loader)
    ]
    readers = _with_callers([code for code in users if not writes[code]], methods)
    unprepared = readers - _with_callers(checkers, methods)
    return bool(checkers) and all(re.match("_[^_]", code.co_name) for code in unprepared)


def _with_callers(codes: Sequence[CodeType], methods: Sequence[CodeType]) -> set[CodeType]:
    """Return some methods of a class, and all ``methods`` that call them, also indirectly."""
    found = list(codes)
    for called in found:  # the loop appends to the list
        for code in set(methods).difference(found):
            if any(use.path[:1] == (called.co_name,) for use in analyze(code).uses):
                found.append(code)
    return set(found)


# --- the code of a class --------------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _methods_of(kind: type) -> Sequence[CodeType]:
    """Return the code of the methods that a class defines itself, without inherited ones."""
    return [code for member in list(vars(kind).values()) for code in _codes(member, MAX_WRAPPERS)]


def _own_methods(kind: type) -> list[CodeType]:
    return [code for base in filter(is_user_code, kind.__mro__) for code in _methods_of(base)]


def _codes(member: Any, levels: int) -> Iterator[CodeType]:
    kind: type = type(member)
    if kind is FunctionType:
        yield member.__code__
    if issubclass(kind, property):
        inner = [member.fget, member.fset]
    elif hasattr(kind, "__get__") and kind.__dictoffset__:
        held = object.__getattribute__(member, "__dict__")
        inner = [held.get("__wrapped__"), held.get("func")]
    else:
        inner = []
    if levels:
        for wrapped in inner:
            yield from _codes(wrapped, levels - 1)


def _mentioning(kind: type, name: str) -> list[CodeType]:
    codes = (code for base in kind.__mro__ for code in _methods_of(base))
    return [code for code in codes if name in code.co_names and code.co_argcount]


@lru_cache(MAX_CLASSES)
def _writes(kind: type, name: str) -> frozenset[_Write]:
    """Return the kinds of writes that a class makes to an attribute outside its constructors.

    The search stops at the first real change, since each method takes a millisecond to analyze.
    """
    found = set[_Write]()
    for code in _mentioning(kind, name):
        if code.co_name not in _CONSTRUCTORS and _Write.CHANGE not in found:
            found.update(_writes_in(code, name, is_user_code(kind)))
    return frozenset(found)


def _writes_in(code: CodeType, name: str, is_own: bool) -> Iterator[_Write]:
    course = [
        (step._replace(path=(*step.path, step.target)) if step.target else step, is_certain)
        for step, is_certain in analyze(code).events
        if isinstance(step, Use)
    ]
    uses = [use for use, _ in course]
    for at, (use, is_certain) in enumerate(course):
        if use.name != code.co_varnames[0] or use.path[:1] != (name,):
            continue
        if use.access is Access.WRITE and use.path[1:2] in ((), (ITEM,)):
            is_guarded = not is_certain and checks_before_writing(code, code)
            yield _write_at(code, uses, at, is_guarded, is_own)
        elif use.access is Access.WRITE:  # such as ``self._model.limit = limit``
            if is_own and _is_fed(code, use.path[-1] if use.path[-1] != ITEM else name):
                yield _Write.CHANGE
        elif len(use.path) > 1 and _MUTATOR.fullmatch(use.path[-1]):
            yield _Write.CHANGE


def _write_at(
    code: CodeType, uses: Sequence[Use], at: int, is_guarded: bool, is_own: bool
) -> _Write:
    """Classify one write to an attribute.

    Args:
        code: The method.
        uses: The method's uses of variables, in order.
        at: The index of the write.
        is_guarded: The method looks first, and does not always write.
        is_own: The class is the user's. A doubtful write then counts as a change, since the user
            can act on the warning.
    """
    name, *rest = uses[at].path
    if not is_guarded:
        if not rest and _is_reset(code, name):
            return _Write.RESET
        may_load = is_own and not rest and not _is_fed(code, name)
        return _Write.RELOAD if may_load else _Write.CHANGE
    if not rest:
        return _Write.CHANGE if _is_fed(code, name) else _Write.LOAD
    reads = (use.path for use in uses if use.access is not Access.WRITE)
    is_read = any(path in ((name, ITEM), (name, "get")) for path in reads)
    # ``self._ids[word] = len(self._ids)`` depends on what came before.
    is_counted = any(use.name == "len" and use.is_global for use in uses[at - 2 : at - 1])
    return _Write.REMEMBER if rest == [ITEM] and is_read and not is_counted else _Write.CHANGE


@lru_cache(MAX_CLASSES)
def _is_fed(code: CodeType, name: str) -> bool:
    """Return whether a method writes a value to an attribute that is made from its arguments."""
    return Write(name, is_from_arguments=True) in writes_in(code)


def _is_reset(code: CodeType, name: str) -> bool:
    return all(source in _EMPTY_SOURCES for source in _sources(code, name))


@lru_cache(MAX_CLASSES)
def _sources(code: CodeType, name: str) -> list[str]:
    """Return the name of the instruction that produces the value of each ``x.name = value``.

    A name is empty if the instruction is unknown, or loads a truthy constant.
    """
    steps = list(instructions_of(code))
    stores = (
        steps[at - 2 : at] for at, step in enumerate(steps) if step[:2] == ("STORE_ATTR", name)
    )
    return [
        ""
        if owner.name == "LOAD_ATTR" or (value.name == "LOAD_CONST" and value.argument)
        else value.name
        for value, owner in stores
    ]
