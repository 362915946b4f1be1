"""Which attributes of an object are caches, judged by their names and by the code of its class.

A function that only fills a cache has not changed its argument. The state alone cannot tell:
``graph.add_node(k)`` and ``self._squares[k] = k * k`` both add an item to a private dict. But the
code of a cache has a form of its own: it looks first, and writes only what it has not found.
See docs/decisions/0081-a-general-rule-for-keys.md.
"""

from __future__ import annotations

import dis
import inspect
import re
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto
from functools import cached_property, lru_cache
from types import CodeType, FunctionType
from typing import Any, Final

from tiercluster.memoize.code.bytecode import ITEM, Access, Use, analyze
from tiercluster.memoize.code.origins import is_users
from tiercluster.values.classes import MAX_CLASSES

MAX_WRAPPERS: Final = 8  # decorators around a method that are looked through

_CACHE_NAME = re.compile(r"(?:^|_)(?:cache[ds]?|memos?|memoized)(?:_|$)")
_CONSTRUCTORS = ("__init__", "__post_init__", "__setstate__")
_MUTATOR = re.compile(r"(partial_)?fit\w*|train|step|update|append|extend|insert|(add|set)\w*")
_LOOKUPS = ("hasattr", "getattr")
_EMPTY_SOURCES = ("LOAD_CONST", "BUILD_MAP")


class Role(Enum):
    """What an attribute is to its object."""

    STATE = auto()
    PROPERTY = auto()  # the value of a `functools.cached_property`, or of its like
    LAZY = auto()  # ``if self._model is None: self._model = load()``
    MEMO = auto()  # ``if key not in self._found: self._found[key] = ...``, or named like a cache
    NOTE = auto()  # what a library adds to a finished object, such as the time of its last use
    SCRATCH = auto()  # its hash, or what a library's context manager will restore


class _Write(Enum):
    """One place in a method that writes to an attribute."""

    LOAD = auto()  # of what it has not found, from nothing but the object itself
    REMEMBER = auto()  # of an item that it has not found, and reads
    RESET = auto()  # of None, or of something else that is empty
    CHANGE = auto()


@lru_cache(MAX_CLASSES)
def roles(kind: type, names: tuple[str, ...]) -> Mapping[str, Role]:
    """The roles of those among these attributes that are not `Role.STATE`."""
    found = {name: _role(kind, name) for name in names if type(name) is str and name}
    return {name: role for name, role in found.items() if role is not Role.STATE}


def _role(kind: type, name: str) -> Role:
    if _is_cached_property(inspect.getattr_static(kind, name, None)):
        return Role.STATE if _Write.CHANGE in _writes(kind, name) else Role.PROPERTY
    if _is_scratch(kind, name):
        return Role.SCRATCH
    if _CACHE_NAME.search(name):
        return Role.MEMO
    if not name.startswith("_"):  # the program may read it without filling it
        return Role.STATE
    writes = _writes(kind, name) - {_Write.RESET}
    if writes == {_Write.LOAD} or _is_behind_compiled_property(kind, name):
        return Role.LAZY
    if writes and _Write.CHANGE not in writes:
        return Role.MEMO
    return Role.NOTE if not is_users(kind) and _is_afterthought(kind, name) else Role.STATE


def is_written(kind: type, name: str) -> bool:
    """Whether the class writes to this attribute after it has made the object."""
    return bool(_writes(kind, name))


@lru_cache(MAX_CLASSES)
def names_in_library(kind: type) -> frozenset[str]:
    """All that the library's part of this class defines or mentions. An attribute by any other name
    was set by the application."""
    bases = [base for base in kind.__mro__ if not is_users(base)]
    found = {name for base in bases for name in vars(base)}
    for base in bases:
        for code in _methods_of(base):
            found.update(code.co_names, (one for one in code.co_consts if type(one) is str))
    return frozenset(found)


def _is_cached_property(member: Any) -> bool:
    """Only a descriptor without ``__set__`` lets an attribute take its place."""
    kind: type = type(member)
    if kind.__name__ == cached_property.__name__:
        return True
    is_method = callable(member) or issubclass(kind, classmethod)
    return hasattr(kind, "__get__") and not hasattr(kind, "__set__") and not is_method


def _is_behind_compiled_property(kind: type, name: str) -> bool:
    """Code that Cython has compiled cannot be read, but ``_x`` is mostly what ``x`` has found."""
    shown = inspect.getattr_static(kind, name[1:], None)
    if type(shown) is not property or shown.fset is not None:
        return False
    return type(shown.fget).__name__ == "cython_function_or_method"


def _is_scratch(kind: type, name: str) -> bool:
    if _is_assigned_in(kind, "__hash__", name):  # it differs among processes
        return True
    if is_users(kind) or not _is_assigned_in(kind, "__enter__", name):
        return False
    in_constructor = [code for code in _mentioning(kind, name) if code.co_name == "__init__"]
    return all(_is_reset(code, name) for code in in_constructor)


def _is_assigned_in(kind: type, method: str, name: str) -> bool:
    members = (vars(base).get(method) for base in kind.__mro__)
    codes = (one.__code__ for one in members if type(one) is FunctionType)
    return any(name in analyze(code).assigned for code in codes if name in code.co_names)


def _is_afterthought(kind: type, name: str) -> bool:
    """Whether the attribute is neither declared, nor initialized, nor set from a variable."""
    if any(name in vars(base) for base in kind.__mro__):
        return False
    return not any(
        code.co_name == "__init__" or any("FAST" in one for one in _sources(code, name))
        for code in _mentioning(kind, name)
    )


# --- the code of a class --------------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _methods_of(kind: type) -> Sequence[CodeType]:
    """The code that this very class defines."""
    return [code for member in list(vars(kind).values()) for code in _codes(member, MAX_WRAPPERS)]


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
    for one in inner if levels else ():
        yield from _codes(one, levels - 1)


def _mentioning(kind: type, name: str) -> list[CodeType]:
    codes = (code for base in kind.__mro__ for code in _methods_of(base))
    return [code for code in codes if name in code.co_names and code.co_argcount]


@lru_cache(MAX_CLASSES)
def _writes(kind: type, name: str) -> frozenset[_Write]:
    """It stops at the first change, as reading bytecode takes a millisecond for each method."""
    found = set[_Write]()
    for code in _mentioning(kind, name):
        if code.co_name not in _CONSTRUCTORS and _Write.CHANGE not in found:
            found.update(_writes_in(code, name, is_users(kind)))
    return frozenset(found)


def _writes_in(code: CodeType, name: str, is_own: bool) -> Iterator[_Write]:
    course = [
        (one._replace(path=(*one.path, one.target)) if one.target else one, is_certain)
        for one, is_certain in analyze(code).course
        if isinstance(one, Use)
    ]
    uses = [one for one, _ in course]
    for at, (use, is_certain) in enumerate(course):
        if use.name != code.co_varnames[0] or use.path[:1] != (name,):
            continue
        if use.access is Access.WRITE and use.path[1:2] in ((), (ITEM,)):
            test_at = None if is_certain else _test_before(uses, at)
            yield _write_at(code, uses, at, test_at, is_own)
        elif (
            use.access is not Access.WRITE
            and len(use.path) > 1
            and _MUTATOR.fullmatch(use.path[-1])
        ):
            yield _Write.CHANGE


def _test_before(uses: Sequence[Use], at: int) -> int | None:
    """Where the method has last looked for an attribute that it writes: the one at ``at``, or a
    flag such as ``_is_loaded``."""
    own = [use for use in uses if use.name == uses[at].name and use.access is Access.WRITE]
    written = {use.path[:1] for use in own}
    for earlier in reversed(range(at)):
        use = uses[earlier]
        is_read = use.name == uses[at].name and use.access is not Access.WRITE
        if use.name in _LOOKUPS or (is_read and use.path[:1] in written):
            return earlier
    return None


def _write_at(
    code: CodeType, uses: Sequence[Use], at: int, test_at: int | None, is_own: bool
) -> _Write:
    """``is_own``: of the user's class, where a doubt costs a warning that the user can act on."""
    name, *rest = uses[at].path
    if test_at is None:
        return _Write.RESET if not rest and _is_reset(code, name) else _Write.CHANGE
    if not rest:
        is_fed = _reads_arguments(code, uses[:test_at] if is_own else (), uses[test_at:at])
        return _Write.CHANGE if is_fed else _Write.LOAD
    reads = (use.path for use in uses if use.access is not Access.WRITE)
    is_read = any(path in ((name, ITEM), (name, "get")) for path in reads)
    # ``self._ids[word] = len(self._ids)`` depends on what came before.
    is_counted = any(use.name == "len" and use.is_global for use in uses[at - 2 : at - 1])
    return _Write.REMEMBER if rest == [ITEM] and is_read and not is_counted else _Write.CHANGE


def _reads_arguments(code: CodeType, before: Sequence[Use], during: Sequence[Use]) -> bool:
    """Whether ``during`` reads an argument other than ``self``, or what may be made of one."""
    declared = inspect.getargs(code)
    parameters = {*declared.args[1:], declared.varargs, declared.varkw}
    variables = {use.name for use in during if not use.is_global} - {code.co_varnames[0]}
    if not variables.isdisjoint(parameters):
        return True
    return bool(variables) and any(use.name in parameters for use in before)


def _is_reset(code: CodeType, name: str) -> bool:
    return all(source in _EMPTY_SOURCES for source in _sources(code, name))


def _sources(code: CodeType, name: str) -> list[str]:
    """For each ``x.name = value``, the name of the instruction that leaves the value. It is empty
    if that is unknown, or a true constant."""
    return [source for assigned, source in _assignments(code) if assigned == name]


@lru_cache(MAX_CLASSES)
def _assignments(code: CodeType) -> Sequence[tuple[str, str]]:
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    return [
        (step.argval, _source(*steps[at - 2 : at]))
        for at, step in enumerate(steps)
        if step.opname == "STORE_ATTR"
    ]


def _source(value: dis.Instruction, owner: dis.Instruction) -> str:
    if type(owner.argval) is tuple:  # Python 3.13 merges two loads
        return owner.opname
    if owner.opname == "LOAD_ATTR" or (value.opname == "LOAD_CONST" and value.argval):
        return ""
    return value.opname
