"""Decides which members of a user's class are part of a cache key, and what to hash for each."""

from __future__ import annotations

import dataclasses
import sys
from annotationlib import Format, get_annotations
from contextlib import suppress
from enum import Enum
from functools import cached_property, partialmethod, singledispatchmethod
from types import DynamicClassAttribute, FunctionType, GetSetDescriptorType, MemberDescriptorType
from typing import Any

from tiercluster.memoize.code.origins import innermost, is_user_code, module_name
from tiercluster.memoize.hashing.models import is_model
from tiercluster.memoize.hashing.states import peek_attribute
from tiercluster.memoize.hashing.type_hints import type_structure
from tiercluster.values.classes import attributes, package_of
from tiercluster.values.library_shapes import library_name

# Members that Python derives from the others, or that say nothing about the class's behavior.
_CLASS_METADATA = frozenset(
    (
        "__annotate__",
        "__annotate_func__",
        "__annotations__",
        "__annotations_cache__",
        "__doc__",
        "__firstlineno__",
        "__module__",
        "__qualname__",
        "__slotnames__",
        "__slots__",
        "__static_attributes__",
        "__tiercluster_class__",
        "_abc_impl",
    )
)
_GENERATED_DESCRIPTORS = ("_tuplegetter", "RequestMethod")  # of named tuples, and of scikit-learn
_METHOD_TYPES = (
    FunctionType,
    property,
    classmethod,
    staticmethod,
    partialmethod,
    singledispatchmethod,
)


# --- members that libraries add -----------------------------------------------------------------


def libraries_of_bases(cls: type) -> set[str]:
    """Return the third-party packages of a class's bases and metaclass, which may add members."""
    bases = [*cls.__mro__, type(cls)]
    packages = {package_of(base) for base in bases if not is_user_code(base)}
    return packages - sys.stdlib_module_names


def libraries_with_fields_in(cls: type) -> set[str]:
    """Return the libraries that have put fields into a class, its bases or its subclasses.

    For example, in ``class User(Base): name = Column(String)``, SQLAlchemy supplies the field
    ``name``. Such a field is a descriptor that refers to all of the library's state, so it cannot
    be hashed.
    """
    libraries = libraries_of_bases(cls)
    if not libraries:
        return set()

    field_packages = set()
    for relative in [*cls.__mro__, *type.__subclasses__(cls)]:
        if not is_user_code(relative):
            continue
        for name, member in vars(relative).items():
            # Methods are descriptors too, but they are not fields.
            is_descriptor = hasattr(type(member), "__get__") and not _wraps_function(member)
            if is_descriptor and not is_generated_member(relative, name, member):
                field_packages.add(package_of(type(member)))
    return libraries & field_packages


def package_of_member(member: Any) -> str | None:
    """Return the package that defines a member's class; None for methods, arrays and models."""
    cls: Any = type(member)
    if _wraps_function(member) or library_name(cls) or is_model(cls):
        return None
    return package_of(cls)


def is_generated_member(cls: type, name: str, member: Any) -> bool:
    """Return whether Python or a library has generated a class member from the other members.

    Such members add no information, and they differ between processes or are filled in lazily.
    """
    if name in _CLASS_METADATA or type(member) in (MemberDescriptorType, GetSetDescriptorType):
        return True
    if type(member).__name__ in _GENERATED_DESCRIPTORS:
        return True
    if issubclass(cls, Enum) and name in cls.__members__:
        return True  # `declared_fields` covers these

    if _is_special_name(name):
        return _is_generated_special_member(name, member)
    return issubclass(cls, tuple) and name in ("_make", "_replace", "_asdict")


def _is_generated_special_member(name: str, member: Any) -> bool:
    """Return whether a member such as ``__init__`` was generated, and not written by the user.

    For example, ``@dataclass`` generates the ``__init__`` and ``__eq__`` of a class.
    """
    # Find the function inside a property, a decorator, or a class or static method.
    function = member.fget if type(member) is property else member
    if type(function) in (FunctionType, classmethod, staticmethod):
        function = innermost(function)
    if type(function) is not FunctionType:  # data, such as ``__dataclass_fields__``
        return name.startswith(("__pydantic", "__dataclass", "__attrs"))

    # These libraries compile their methods from strings, so the methods look like the user's code.
    code = function.__code__
    is_from_dataclass = code.co_qualname.startswith("__create_fn__")
    is_from_attrs = "<attrs " in code.co_filename
    is_from_namedtuple = module_name(function.__globals__).startswith("namedtuple_")
    return is_from_dataclass or is_from_attrs or is_from_namedtuple or not is_user_code(function)


def is_special_data(name: str, member: Any) -> bool:
    """Return whether a member is data that a library fills in, such as ``__signature__``."""
    if not _is_special_name(name) or type(member) is str:
        return False
    return type(member) not in _METHOD_TYPES and not _is_decorator_object(member)


def is_library_name_table(cls: type, name: str, member: Any) -> bool:
    """Return whether a member is a dict with string keys that a library's base class also has.

    Such a base usually builds one for each subclass, in an order that may depend on the hash seed.
    """
    if not issubclass(type(member), dict) or any(type(key) is not str for key in member):
        return False
    return any(name in vars(base) and not is_user_code(base) for base in cls.__mro__)


def _is_special_name(name: str) -> bool:
    return name.startswith("_") and name.endswith("_")


# --- descriptors --------------------------------------------------------------------------------


def unwrap_descriptor(member: Any) -> Any:
    """Return a tuple of a standard descriptor's class and the functions that it holds.

    For example, a static method becomes ``(staticmethod, function)``. Any other class member is
    returned unchanged.
    """
    cls = type(member)
    if issubclass(cls, staticmethod | classmethod):
        return cls, unwrap_descriptor(member.__func__)

    if issubclass(cls, property | DynamicClassAttribute):
        own_attributes = _attributes_of_property(member)
        return cls, member.fget, member.fset, member.fdel, own_attributes

    # Django has its own `cached_property`, so compare the name of the class.
    if cls.__name__ == cached_property.__name__ and not is_user_code(cls):
        return cls, member.func

    if cls is partialmethod:
        return cls, member.func, member.args, member.keywords

    if cls is singledispatchmethod:
        overloads = member.dispatcher.registry.items()
        return cls, {for_type: unwrap_descriptor(overload) for for_type, overload in overloads}

    return member


def _attributes_of_property(member: Any) -> Any:
    """Return the attributes to hash of a property, whose class may be a subclass of the user's."""
    if not is_user_code(type(member)):
        return False  # this stands for "no attributes" in cache keys, so it must stay as it is
    return attributes(member) | {"__doc__": None}  # editing a docstring must not change the key


def _wraps_function(member: Any) -> bool:
    return unwrap_descriptor(member) is not member or _is_decorator_object(member)


def _is_decorator_object(member: Any) -> bool:
    return "__wrapped__" in peek_attribute(member, "__dict__", ())


# --- fields -------------------------------------------------------------------------------------


def annotations_of(definition: Any, form: Format = Format.FORWARDREF) -> dict[str, Any]:
    """Return the annotations; by default with a `ForwardRef` for each name that is not defined."""
    try:
        return get_annotations(definition, format=form)
    except NameError, TypeError, ValueError:
        return {}


def declared_fields(cls: type) -> list[Any]:
    """Return a class's fields, with their types and defaults, as a list that can be hashed.

    This covers annotations, enums, named tuples, dataclasses, and pydantic and attrs classes.
    """
    _finish_pydantic_model(cls)

    fields: list[Any] = [(name, type_structure(hint)) for name, hint in annotations_of(cls).items()]
    if issubclass(cls, Enum):
        fields += _enum_members(cls)

    is_named_tuple = issubclass(cls, tuple) and "_fields" in vars(cls)
    if is_named_tuple:
        # Read the defaults from ``__new__``, where older code assigns them after the definition.
        fields.append(getattr(cls.__new__, "__defaults__", None))

    is_dataclass = "__dataclass_params__" in vars(cls)
    if is_dataclass:
        fields += _dataclass_fields(cls)

    # These two add nothing for other kinds of classes.
    fields += _pydantic_fields(cls)
    fields += [attributes(field) for field in vars(cls).get("__attrs_attrs__", ())]
    return fields


def _finish_pydantic_model(cls: Any) -> None:
    """Resolve a model's quoted annotations now, so that its first use does not change its hash."""
    if vars(cls).get("__pydantic_complete__") is False:
        with suppress(Exception):  # the user's annotations raised it; the first use will report it
            cls.model_rebuild(raise_errors=False, _parent_namespace_depth=0)


def _enum_members(cls: type[Enum]) -> list[Any]:
    """Describe each member of an enum by its name, its value and the user's extra attributes."""
    members = []
    for name, member in cls.__members__.items():
        extras = {key: value for key, value in vars(member).items() if not key.endswith("_")}
        members.append((name, member._value_, extras))
    return members


def _dataclass_fields(cls: type) -> list[Any]:
    """Describe the options of a dataclass and of each of its fields."""
    descriptions: list[Any] = [repr(vars(cls)["__dataclass_params__"])]

    # An option that is not set holds `dataclasses.MISSING`. A worker process may have a pickled
    # copy of that object, so recognize it by its class.
    missing_type = type(dataclasses.MISSING)
    for field in dataclasses.fields(cls):
        options = {
            name: value
            for name, value in attributes(field).items()
            if not name.startswith("_") and type(value) is not missing_type
        }
        descriptions.append(options)
    return descriptions


def _pydantic_fields(cls: type) -> list[Any]:
    """Describe the fields, private attributes and validators of a pydantic model, if it is one."""
    members = vars(cls)
    descriptions: list[Any] = []

    for name, field in members.get("__pydantic_fields__", {}).items():
        descriptions.append((name, type_structure(field)))

    for private_attribute in members.get("__private_attributes__", {}).values():
        descriptions.append(attributes(private_attribute))

    if "__pydantic_decorators__" in members:
        for decorators in attributes(members["__pydantic_decorators__"]).values():
            descriptions += [(name, decorator.info) for name, decorator in decorators.items()]
    return descriptions
