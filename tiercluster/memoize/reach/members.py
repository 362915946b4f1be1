"""Which members of a user's class count in a `reach`, and what counts of each."""

from __future__ import annotations

import dataclasses
import inspect
import sys
from contextlib import suppress
from enum import Enum
from functools import cached_property, partialmethod, singledispatchmethod
from types import DynamicClassAttribute, FunctionType, GetSetDescriptorType, MemberDescriptorType
from typing import Any

from tiercluster.memoize.code.origins import innermost, is_user_code, module_name
from tiercluster.memoize.hashing.states import peek_attribute
from tiercluster.memoize.hashing.type_hints import type_structure
from tiercluster.values.classes import attributes, package_of

# What Python derives from the other members of a class, and what tells nothing of its behavior.
_CLASS_NOTES = frozenset(
    (
        *("__module__", "__doc__", "__firstlineno__", "__static_attributes__", "__slotnames__"),
        *("__annotate__", "__annotate_func__", "__tiercluster_class__", "__slots__", "_abc_impl"),
        *("__qualname__", "__annotations__", "__annotations_cache__"),
    )
)


def libraries_of(kind: type) -> set[str]:
    """Return the third-party packages of a class's bases and metaclass, which may add members."""
    found = {package_of(base) for base in (*kind.__mro__, type(kind)) if not is_user_code(base)}
    return found - sys.stdlib_module_names


def frameworks_of(kind: type) -> set[str]:
    """Return the libraries that have *fields* in a class, its bases or its subclasses.

    A field is a library's descriptor, such as a column of an ORM. Fields cannot be hashed: they
    lead to all of the library's state, which is filled in lazily.
    """
    libraries = libraries_of(kind)
    family = (*kind.__mro__, *type.__subclasses__(kind)) if libraries else ()
    members = (
        (owner, *item) for owner in filter(is_user_code, family) for item in vars(owner).items()
    )
    fields = (
        member
        for owner, name, member in members
        if hasattr(type(member), "__get__")
        and is_bare(member)
        and not is_derived(owner, name, member)
    )
    return libraries & {package_of(type(field)) for field in fields}


def is_bare(member: Any) -> bool:
    """Return whether a class member is an ordinary object, and not a wrapper of a function."""
    return member_content(member) is member and not is_wrapper(member)


def is_wrapper(member: Any) -> bool:
    return "__wrapped__" in peek_attribute(member, "__dict__", ())


def is_derived(kind: type, name: str, member: Any) -> bool:
    """Return whether Python or a library has generated a class member from the other members.

    Such members add no information, and differ among processes or are filled in lazily.
    """
    if name in _CLASS_NOTES or type(member) in (MemberDescriptorType, GetSetDescriptorType):
        return True
    if type(member).__name__ in ("_tuplegetter", "RequestMethod"):  # the second of scikit-learn
        return True
    if issubclass(kind, Enum) and name in kind.__members__:
        return True
    if not (name.startswith("_") and name.endswith("_")):
        return issubclass(kind, tuple) and name in ("_make", "_replace", "_asdict")
    function = member.fget if type(member) is property else member
    if type(function) in (FunctionType, classmethod, staticmethod):
        function = innermost(function)
    if type(function) is not FunctionType:
        return name.startswith(("__pydantic", "__dataclass", "__attrs"))
    code = function.__code__
    is_generated = code.co_qualname.startswith("__create_fn__") or "<attrs " in code.co_filename
    is_of_tuple = module_name(function.__globals__).startswith("namedtuple_")
    return is_generated or is_of_tuple or not is_user_code(function)


def is_special_data(name: str, member: Any) -> bool:
    """Return whether a member is data that a library fills in, such as ``__signature__``."""
    if not (name.startswith("_") and name.endswith("_")) or type(member) is str:
        return False
    kinds = (FunctionType, property, classmethod, staticmethod, partialmethod, singledispatchmethod)
    return type(member) not in kinds and not is_wrapper(member)


def is_table_of_library(kind: type, name: str, member: Any) -> bool:
    """Return whether a member is a dict of names that a library's base class has, too.

    Such a base mostly makes one for each subclass, in an order that may follow the hash seed.
    """
    is_of_names = issubclass(type(member), dict) and set(map(type, member)) <= {str}
    return is_of_names and any(
        name in vars(base) and not is_user_code(base) for base in kind.__mro__
    )


def member_content(member: Any) -> Any:
    """Return the functions inside a standard descriptor, or any other member unchanged."""
    kind = type(member)
    if issubclass(kind, staticmethod | classmethod):
        return kind, member_content(member.__func__)
    if issubclass(kind, property | DynamicClassAttribute):
        return (
            kind,
            member.fget,
            member.fset,
            member.fdel,
            is_user_code(kind) and attributes(member) | {"__doc__": None},
        )
    if kind.__name__ == cached_property.__name__ and not is_user_code(kind):  # also that of Django
        return kind, member.func
    if kind is partialmethod:
        return kind, member.func, member.args, member.keywords
    if kind is singledispatchmethod:
        overloads = member.dispatcher.registry
        return kind, {of: member_content(overload) for of, overload in overloads.items()}
    return member


def annotations_of(definition: Any) -> dict[str, Any]:
    """Return the annotations, or an empty dict if their evaluation (lazy since 3.14) fails."""
    try:
        return inspect.get_annotations(definition)
    except (NameError, TypeError, ValueError):
        return {}


def declared_fields(kind: type) -> list[Any]:
    """Return the fields that a class declares to enum, namedtuple, dataclass, pydantic or attrs."""
    held = vars(kind)
    found = list[Any]()
    if held.get("__pydantic_complete__") is False:  # its first use would resolve a quoted name
        with suppress(Exception):  # raised by the user's annotations; that use will find out
            kind.model_rebuild(raise_errors=False, _parent_namespace_depth=0)  # type: ignore[attr-defined]
    found += [(name, type_structure(hint)) for name, hint in annotations_of(kind).items()]
    if issubclass(kind, Enum):
        for name, member in kind.__members__.items():
            own = {name: value for name, value in vars(member).items() if not name.endswith("_")}
            found.append((name, member._value_, own))
    if issubclass(kind, tuple) and "_fields" in held:  # older code assigns these afterwards
        found.append(getattr(kind.__new__, "__defaults__", None))
    if "__dataclass_params__" in held:
        found.append(repr(held["__dataclass_params__"]))
        for field in dataclasses.fields(kind):
            options = attributes(field).items()
            unset = type(dataclasses.MISSING)  # a worker has a copy of it
            found.append(
                {n: value for n, value in options if n[0] != "_" and type(value) is not unset}
            )
    fields = held.get("__pydantic_fields__", {})
    found += [(name, type_structure(hint)) for name, hint in fields.items()]
    found += [attributes(value) for value in held.get("__private_attributes__", {}).values()]
    if "__pydantic_decorators__" in held:
        groups = attributes(held["__pydantic_decorators__"]).values()
        found += [(name, decorator.info) for group in groups for name, decorator in group.items()]
    return [*found, *map(attributes, held.get("__attrs_attrs__", ()))]
