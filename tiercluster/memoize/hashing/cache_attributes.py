"""Decides from a class's bytecode which of its attributes are internal caches, and not real state.

A function that only fills a cache has not changed its argument. The state alone cannot tell:
``graph.add_node(k)`` and ``self._squares[k] = k * k`` both add an item to a private dict. But the
code of a cache has a typical form: it checks first, and writes only what it has not found.
See docs/design/keys.md#arguments.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from enum import Enum, auto
from functools import cached_property, lru_cache
from types import CodeType, FunctionType
from typing import Any, Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.instructions import SUBSCRIPT, Instruction, instructions_of
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.code.variable_uses import Access, Use
from tiercluster.memoize.code.writes import Write, checks_before_writing, writes_in
from tiercluster.values.classes import MAX_CLASSES, has_instance_dict, package_of
from tiercluster.values.library_shapes import library_name

from .bookkeeping import is_bookkeeping

MAX_WRAPPERS: Final = 8  # the most decorators around a method that are looked through

_CACHE_NAME = lazy_pattern(r"(?:^|_)(?:cache[ds]?|memos?|memoized)(?:_|$)")
_PRIVATE_NAME = lazy_pattern("_[^_]")
_CONSTRUCTORS = ("__init__", "__post_init__", "__setstate__")
_MUTATING_METHOD = lazy_pattern(
    r"(partial_)?fit\w*|train|step|update|append|extend|insert|(add|set)\w*"
)


class AttributeRole(Enum):
    """The purpose of an attribute: ordinary state, or some kind of cache."""

    STATE = auto()
    CACHED_PROPERTY = auto()  # the value of a `functools.cached_property`, or the like
    LAZY_VALUE = auto()  # ``if self._model is None: self._model = load()``
    MEMO = auto()  # ``if key not in self._found: self._found[key] = ...``, or named like a cache
    METADATA = auto()  # what a library adds to a finished object, such as the time of its last use
    # A cached hash, a library's `bookkeeping`, or what ``__exit__`` will restore.
    IRRELEVANT = auto()


class _WriteKind(Enum):
    """The kind of one write to an attribute, as seen in a method's bytecode."""

    LAZY_LOAD = auto()  # fills the attribute if it is missing, using only the object itself
    UNCHECKED_LOAD = auto()  # the same without a check, which the method's caller may have made
    MEMOIZE = auto()  # stores a missing item, which the method also reads
    RESET = auto()  # assigns None or another empty value
    MUTATE = auto()  # anything else


class _Source(Enum):
    """Where the value of an assignment ``x.name = value`` comes from."""

    EMPTY = auto()  # a dict display, or a falsy constant such as None
    LOCAL_VARIABLE = auto()
    OTHER = auto()


_LOADS = frozenset((_WriteKind.LAZY_LOAD, _WriteKind.UNCHECKED_LOAD))
_POSSIBLE_MUTATIONS = frozenset((_WriteKind.UNCHECKED_LOAD, _WriteKind.MUTATE))


@lru_cache(MAX_CLASSES)
def cache_roles(cls: type, names: tuple[str, ...]) -> Mapping[str, AttributeRole]:
    """Classify the attributes of an object, and return those that are not ordinary state.

    Args:
        cls: The object's class.
        names: The names of the object's attributes.
    """
    roles = {name: _guess_role(cls, name) for name in names if type(name) is str and name}
    return {name: role for name, role in roles.items() if role is not AttributeRole.STATE}


def _guess_role(cls: type, name: str) -> AttributeRole:
    """Decide from a class's code whether an attribute is ordinary state or a kind of cache.

    A function that only fills a cache of its argument has not changed that argument.
    """
    class_member = inspect.getattr_static(cls, name, None)
    if _is_cached_property(class_member):
        if _may_be_mutated(cls, name):  # it then holds more than the property's result
            return AttributeRole.STATE
        return AttributeRole.CACHED_PROPERTY

    if _is_irrelevant(cls, name):
        return AttributeRole.IRRELEVANT
    if _CACHE_NAME().search(name):  # such as ``_cache`` or ``memo``
        return AttributeRole.MEMO
    if is_user_code(cls) and _is_loaded_by_each_reader(cls, name):
        return AttributeRole.LAZY_VALUE

    # The program may read a public attribute directly, without the method that would fill it.
    if not name.startswith("_"):
        return AttributeRole.STATE

    # For a private attribute, go by how the methods write to it. A lazy value is loaded on first
    # use, and a memo is a dict that only stores the results that it has not found.
    writes = _writes_other_than_resets(cls, name)
    is_only_loaded_lazily = writes == {_WriteKind.LAZY_LOAD}
    if is_only_loaded_lazily or _is_behind_cython_property(cls, name):
        return AttributeRole.LAZY_VALUE
    if writes and not _may_be_mutated(cls, name):
        return AttributeRole.MEMO
    if not is_user_code(cls) and _is_added_after_construction(cls, name):
        return AttributeRole.METADATA
    return AttributeRole.STATE


def _may_be_mutated(cls: type, name: str) -> bool:
    """Return whether a method may change an attribute other than by filling or resetting it."""
    return bool(_write_kinds(cls, name) & _POSSIBLE_MUTATIONS)


def _writes_other_than_resets(cls: type, name: str) -> frozenset[_WriteKind]:
    """Return the kinds of writes that tell a cache from state. Both may get reset to None."""
    return _write_kinds(cls, name) - {_WriteKind.RESET}


def refine_role(cls: type, name: str, guess: AttributeRole, value: Any) -> AttributeRole:
    """Return whether an attribute is ordinary state or a kind of cache, now that we see its value.

    The ``guess`` is based on the code of ``cls`` alone, and the ``value`` may contradict it. For
    example, an attribute that we took for a library's counter is real state if it holds a list.
    """
    value_type: type = type(value)
    match guess:
        case AttributeRole.LAZY_VALUE:  # loaded on first use
            # Public data, such as ``self.table``, is often a result that the caller reads later.
            is_public = not name.startswith("_")
            if is_public and value is not None and _is_stdlib_table_or_dataclass(value_type):
                return AttributeRole.STATE
            if value is False:  # a flag such as ``_is_loaded``, which loading will overwrite
                return AttributeRole.METADATA

        case AttributeRole.METADATA:  # a library's flag, counter or timestamp
            if value_type not in (bool, int, float):
                return AttributeRole.STATE

        case AttributeRole.CACHED_PROPERTY:
            # An accessor such as ``df.plot`` has no data of its own. We recognize one by its class,
            # which comes from the same library as the object.
            is_library_value = not is_user_code(value_type)
            if is_library_value and _has_base_in(cls, package_of(value_type)):
                return AttributeRole.IRRELEVANT

        case AttributeRole.MEMO:  # a table of earlier results
            # An object such as an LRUCache changes even when it is only read, as metadata does.
            if "Cache" in value_type.__name__:
                return AttributeRole.METADATA
    return guess


def _is_stdlib_table_or_dataclass(cls: type) -> bool:
    """Return whether a class is from the standard library, an array or table, or a dataclass."""
    is_standard = package_of(cls) in sys.stdlib_module_names
    return is_standard or bool(library_name(cls)) or is_dataclass(cls)


def _has_base_in(cls: type, package: str) -> bool:
    return package != "builtins" and any(package_of(base) == package for base in cls.__mro__)


def is_written(cls: type, name: str) -> bool:
    """Return whether any method other than a constructor writes to this attribute."""
    return bool(_write_kinds(cls, name))


@lru_cache(MAX_CLASSES)
def names_in_library(cls: type) -> frozenset[str]:
    """Return all names that are defined or mentioned in a class and its bases, except the user's.

    An attribute with any other name must have been set by the application.
    """
    names: set[str] = set()
    for base in cls.__mro__:
        if is_user_code(base):
            continue
        names.update(vars(base))
        for method in _methods_defined_in(base):
            names.update(method.co_names)
            # A string may be an attribute's name, as in ``setattr(self, "name", ...)``.
            names.update(constant for constant in method.co_consts if type(constant) is str)
    return frozenset(names)


def _is_cached_property(member: Any) -> bool:
    """Return whether a class member stores its result in an attribute of the same name.

    Only a descriptor without ``__set__`` can be shadowed by such an attribute.
    """
    cls: type = type(member)
    if cls.__name__ == cached_property.__name__:
        return True

    is_non_data_descriptor = hasattr(cls, "__get__") and not hasattr(cls, "__set__")
    is_method = callable(member) or issubclass(cls, classmethod)
    return is_non_data_descriptor and not is_method


def _is_behind_cython_property(cls: type, name: str) -> bool:
    """Return whether the attribute ``_x`` belongs to a read-only Cython property ``x``.

    Compiled code cannot be analyzed, but such an attribute usually caches the property's result.
    """
    public_member = inspect.getattr_static(cls, name.removeprefix("_"), None)
    if type(public_member) is not property or public_member.fset is not None:
        return False
    return type(public_member.fget).__name__ == "cython_function_or_method"


def _is_irrelevant(cls: type, name: str) -> bool:
    """Return whether an attribute never affects results, and so need not be hashed at all."""
    if is_bookkeeping(cls, name):  # a library's own statistics
        return not _is_read_by_user_methods(cls, name)

    is_cached_hash = _is_assigned_in(cls, "__hash__", name)  # it differs among processes
    return is_cached_hash or _is_saved_for_exit(cls, name)


def _is_read_by_user_methods(cls: type, name: str) -> bool:
    """Return whether any method that the user has written for a class may read an attribute."""
    return any(name in analyze(method).possible_attribute_names for method in _user_methods(cls))


def _is_saved_for_exit(cls: type, name: str) -> bool:
    """Return whether a library's ``__enter__`` saves a setting here, for ``__exit__`` to restore.

    Such an attribute starts out empty. If the constructor gives it a value, it is real state.
    """
    if is_user_code(cls) or not _is_assigned_in(cls, "__enter__", name):
        return False
    constructors = [code for code in _methods_using(cls, name) if code.co_name == "__init__"]
    return all(_assigns_only_empty(constructor, name) for constructor in constructors)


def _is_assigned_in(cls: type, method_name: str, attribute: str) -> bool:
    """Return whether a method of this name, in the class or any base, assigns an attribute."""
    for base in cls.__mro__:
        method = vars(base).get(method_name)
        if type(method) is FunctionType:
            code = method.__code__
            # The first test is much quicker than the analysis.
            if attribute in code.co_names and attribute in analyze(code).assigned:
                return True
    return False


def _is_added_after_construction(cls: type, name: str) -> bool:
    """Return whether an attribute looks like a note that a library adds to a finished object.

    The class does not declare such an attribute, ``__init__`` does not mention it, and no method
    copies a local variable into it. An example is ``self._last_used = time.time()``.
    """
    is_declared = any(name in vars(base) for base in cls.__mro__)
    if is_declared:
        return False

    for method in _methods_using(cls, name):
        if method.co_name == "__init__":
            return False
        if _Source.LOCAL_VARIABLE in _assignment_sources(method, name):
            return False
    return True


def _is_loaded_by_each_reader(cls: type, name: str) -> bool:
    """Return whether each public method that needs an attribute first loads it if it is missing.

    The typical code is ``if self.model is None: self.load()``. A cache hit skips that load, which
    is harmless if the next method loads the model itself. It is not harmless if ``fit`` assigns the
    model, and ``predict`` expects to find it.
    """
    methods = [code for code in _user_methods(cls) if code.co_name not in _CONSTRUCTORS]

    # Find the methods that load a value into the attribute, and those that only read it.
    loaders = []
    readers = []
    for method in methods:
        if not _may_use_attribute_of_self(method, name):
            continue

        writes = set(_classify_writes(method, name, is_user_class=True))
        if writes & _LOADS:
            loaders.append(method)
        elif not writes:
            readers.append(method)
    if not loaders:
        return False

    other_writes = _writes_other_than_resets(cls, name) - _LOADS
    if other_writes:
        return False  # some method changes the attribute in another way, so it is real state

    checkers = [method for method in methods if _checks_before_loading(method, loaders)]
    if not checkers:
        return False

    # A method also reads or checks the attribute if it calls a method that does.
    methods_that_read = _with_callers(readers, methods)
    methods_that_check = _with_callers(checkers, methods)

    # Only private methods may read without checking, since their public callers have checked.
    unchecked_readers = methods_that_read - methods_that_check
    return all(_PRIVATE_NAME().match(reader.co_name) for reader in unchecked_readers)


def _checks_before_loading(method: CodeType, loaders: Sequence[CodeType]) -> bool:
    """Return whether a method has code such as ``if self.model is None: self.load()``."""
    return any(checks_before_writing(method, loader) for loader in loaders)


def _with_callers(callees: Sequence[CodeType], methods: Sequence[CodeType]) -> set[CodeType]:
    """Return the ``callees``, and all of the ``methods`` that call them, directly or indirectly."""
    result = set(callees)
    pending = list(callees)
    while pending:
        callee = pending.pop()
        for method in methods:
            if method not in result and _uses_attribute(method, callee.co_name):
                result.add(method)
                pending.append(method)
    return result


def _uses_attribute(code: CodeType, name: str) -> bool:
    """Return whether code contains ``variable.name``, for any variable."""
    return any(use.attribute_path and use.attribute_path[0] == name for use in analyze(code).uses)


# --- the methods of a class -----------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _methods_defined_in(cls: type) -> Sequence[CodeType]:
    """Return the code of the methods that a class defines itself, without inherited ones."""
    members = list(vars(cls).values())
    return [code for member in members for code in _code_objects_in(member, MAX_WRAPPERS)]


def _user_methods(cls: type) -> list[CodeType]:
    """Return the code of the methods that the user has written, in a class and its bases."""
    user_classes = [base for base in cls.__mro__ if is_user_code(base)]
    return [code for base in user_classes for code in _methods_defined_in(base)]


def _methods_using(cls: type, attribute: str) -> list[CodeType]:
    """Return the code of the methods, including inherited ones, that mention an attribute."""
    methods = [code for base in cls.__mro__ for code in _methods_defined_in(base)]
    return [code for code in methods if _may_use_attribute_of_self(code, attribute)]


def _may_use_attribute_of_self(method: CodeType, attribute: str) -> bool:
    takes_self = method.co_argcount > 0
    return takes_self and attribute in method.co_names


def _code_objects_in(member: Any, max_depth: int) -> Iterator[CodeType]:
    """Yield the code of a class member, looking through properties and decorators."""
    if type(member) is FunctionType:
        yield member.__code__
    if max_depth > 0:
        for inner in _callables_wrapped_by(member):
            yield from _code_objects_in(inner, max_depth - 1)


def _callables_wrapped_by(member: Any) -> list[Any]:
    """Return the functions inside a property or a decorated method. Missing ones are None."""
    cls: type = type(member)
    if issubclass(cls, property):
        return [member.fget, member.fset]

    is_descriptor = hasattr(cls, "__get__")
    if is_descriptor and has_instance_dict(cls):
        # `functools.wraps` sets ``__wrapped__``, and `functools.cached_property` sets ``func``.
        attrs = object.__getattribute__(member, "__dict__")
        return [attrs.get("__wrapped__"), attrs.get("func")]
    return []


# --- how a method writes to an attribute ----------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _write_kinds(cls: type, name: str) -> frozenset[_WriteKind]:
    """Return the kinds of writes that a class makes to an attribute outside its constructors."""
    write_kinds: set[_WriteKind] = set()
    for method in _methods_using(cls, name):
        if method.co_name in _CONSTRUCTORS:
            continue
        write_kinds.update(_classify_writes(method, name, is_user_class=is_user_code(cls)))
        if _WriteKind.MUTATE in write_kinds:
            break  # that settles the matter, and each method takes a millisecond to analyze
    return frozenset(write_kinds)


def _classify_writes(method: CodeType, name: str, is_user_class: bool) -> Iterator[_WriteKind]:
    """Yield the kind of each write that a method makes to ``self.<name>`` or to its contents."""
    self_name = method.co_varnames[0]

    for index, (use, always_runs) in enumerate(_uses_in_order(method)):
        path = use.full_attribute_path  # ("_model", "limit") for ``self._model.limit``
        if use.name == self_name and path[:1] == (name,):
            kind = _classify_use(
                method, index, use, always_runs=always_runs, is_user_class=is_user_class
            )
            if kind is not None:
                yield kind


def _classify_use(
    method: CodeType, index: int, use: Use, *, always_runs: bool, is_user_class: bool
) -> _WriteKind | None:
    """Return the kind of write that one use of an attribute makes, or None if it changes nothing.

    Args:
        method: The method that contains the use.
        index: The position of the use among all uses of variables in the method.
        use: An expression that begins with the attribute, such as ``self._model.fit``.
        always_runs: Whether every call of the method gets to this use.
        is_user_class: Whether the user has written the class.
    """
    if use.access is not Access.WRITE:
        path = use.full_attribute_path  # ("_model", "fit") for ``self._model.fit(x)``
        calls_mutating_method = len(path) > 1 and _MUTATING_METHOD().fullmatch(path[-1])
        return _WriteKind.MUTATE if calls_mutating_method else None

    name, *parts = use.full_attribute_path
    if not parts:  # ``self._model = ...``
        is_after_check = _follows_check(method, always_runs=always_runs)
        return _classify_assignment(
            method, name, is_after_check=is_after_check, is_user_class=is_user_class
        )
    if parts[0] == SUBSCRIPT:  # ``self._squares[key] = ...``
        uses = [each for each, _ in _uses_in_order(method)]
        if _follows_check(method, always_runs=always_runs) and _stores_memo_item(uses, index):
            return _WriteKind.MEMOIZE
        return _WriteKind.MUTATE

    # Assigning a part, as in ``self._model.limit = x``, is a real change only if it stores one of
    # the method's arguments.
    assigns_item = parts[-1] == SUBSCRIPT  # ``self._model.limits[key] = x``
    written_name = name if assigns_item else parts[-1]
    if is_user_class and _assigns_from_arguments(method, written_name):
        return _WriteKind.MUTATE
    return None


def _uses_in_order(method: CodeType) -> list[tuple[Use, bool]]:
    """Return each use of a variable in a method, with whether every call gets to that use."""
    events = analyze(method).events
    return [(action, always_runs) for action, always_runs in events if isinstance(action, Use)]


def _follows_check(method: CodeType, *, always_runs: bool) -> bool:
    """Return whether a method makes a write only after a check like ``if self._model is None``."""
    return not always_runs and checks_before_writing(method, writer=method)


def _classify_assignment(
    method: CodeType, name: str, is_after_check: bool, is_user_class: bool
) -> _WriteKind:
    """Classify an assignment ``self.<name> = value`` as a reset, a load or a mutation.

    Args:
        method: The method that contains the assignment.
        name: The name of the attribute.
        is_after_check: The method checks the attribute first, and assigns it only in some cases.
        is_user_class: The user has written the class.
    """
    if not is_after_check and _assigns_only_empty(method, name):
        return _WriteKind.RESET

    # A lazy load needs nothing but ``self``. A value made from the method's arguments is new state.
    if _assigns_from_arguments(method, name):
        return _WriteKind.MUTATE
    if is_after_check:
        return _WriteKind.LAZY_LOAD

    # The caller may have checked instead, as in ``if self.model is None: self._load()``. We look
    # for such callers only in the user's classes. In a library's class, assume a mutation.
    if is_user_class:
        return _WriteKind.UNCHECKED_LOAD
    return _WriteKind.MUTATE


def _stores_memo_item(uses: Sequence[Use], write_index: int) -> bool:
    """Return whether a write ``self.table[key] = value`` fills a table that the method also reads.

    Args:
        uses: The method's uses of variables, in order.
        write_index: The position of the write among them.
    """
    name, *subscripts = uses[write_index].full_attribute_path
    if subscripts != [SUBSCRIPT]:
        return False  # a deeper write, such as ``self.table[key].count = 1``

    lookups = [(name, SUBSCRIPT), (name, "get")]  # ``self.table[key]`` and ``self.table.get(key)``
    is_also_read = any(
        use.access is not Access.WRITE and use.attribute_path in lookups for use in uses
    )
    if not is_also_read:
        return False

    # With ``self._ids[word] = len(self._ids)``, the table is not a cache, since each value depends
    # on what was stored before. The uses there are ``len``, its argument, and then the write.
    if write_index < 2:
        return True
    callee = uses[write_index - 2]
    stores_length = callee.name == "len" and callee.is_global
    return not stores_length


@lru_cache(MAX_CLASSES)
def _assigns_from_arguments(method: CodeType, name: str) -> bool:
    """Return whether a method writes a value to an attribute that is made from its arguments."""
    return Write(name, is_from_arguments=True) in writes_in(method)


def _assigns_only_empty(method: CodeType, name: str) -> bool:
    return all(source is _Source.EMPTY for source in _assignment_sources(method, name))


@lru_cache(MAX_CLASSES)
def _assignment_sources(code: CodeType, name: str) -> list[_Source]:
    """Return where the value comes from, for each statement ``x.<name> = value`` in the code."""
    instructions = list(instructions_of(code))
    sources = []
    for index, instruction in enumerate(instructions):
        if not instruction.matches("STORE_ATTR", name):
            continue

        # ``x.name = value`` normally compiles to: load the value, load ``x``, STORE_ATTR.
        value_load = instructions[index - 2]
        owner_load = instructions[index - 1]
        sources.append(_source_of(value_load, owner_load))
    return sources


def _source_of(value_load: Instruction, owner_load: Instruction) -> _Source:
    """Tell from the two instructions before a STORE_ATTR where the stored value comes from."""
    if owner_load.name == "LOAD_ATTR":
        return _Source.OTHER  # in ``x.y.name = value``, both instructions belong to ``x.y``

    is_falsy_constant = value_load.name == "LOAD_CONST" and not value_load.argument
    if is_falsy_constant or value_load.name == "BUILD_MAP":  # such as None or ``{}``
        return _Source.EMPTY
    if "FAST" in value_load.name:  # LOAD_FAST and its variants load a local variable
        return _Source.LOCAL_VARIABLE
    return _Source.OTHER
