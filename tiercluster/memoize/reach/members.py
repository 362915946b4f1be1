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

    relatives = [*cls.__mro__, *type.__subclasses__(cls)]
    field_packages = {
        package_of(type(member))
        for relative in filter(is_user_code, relatives)
        for name, member in vars(relative).items()
        if _is_field_descriptor(relative, name, member)
    }
    return libraries & field_packages


def _is_field_descriptor(cls: type, name: str, member: Any) -> bool:
    """Return whether a class member is a descriptor, but neither a method nor a generated one."""
    if not hasattr(type(member), "__get__") or _wraps_function(member):
        return False
    return not is_generated_member(cls, name, member)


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
        # The user may have written it, or a decorator such as ``@dataclass`` may have generated it.
        function = _function_inside(member)
        if function is None:  # data, such as ``__dataclass_fields__``
            return name.startswith(("__pydantic", "__dataclass", "__attrs"))
        return _is_compiled_by_library(function) or not is_user_code(function)
    return issubclass(cls, tuple) and name in ("_make", "_replace", "_asdict")


def _function_inside(member: Any) -> FunctionType | None:
    """Return the function inside a property, a decorator, or a class or static method, if any."""
    function = member.fget if type(member) is property else member
    if type(function) in (FunctionType, classmethod, staticmethod):
        function = innermost(function)
    return function if type(function) is FunctionType else None


def _is_compiled_by_library(method: FunctionType) -> bool:
    """Return whether a library has compiled a method from a string, so that it looks user-made."""
    code = method.__code__
    is_from_dataclass = code.co_qualname.startswith("__create_fn__")
    is_from_attrs = "<attrs " in code.co_filename
    is_from_namedtuple = module_name(method.__globals__).startswith("namedtuple_")
    return is_from_dataclass or is_from_attrs or is_from_namedtuple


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
        # False stands for "no attributes" in cache keys, so it must stay as it is.
        own_attributes: Any = False
        if is_user_code(cls):  # a subclass of the user's
            # Editing a docstring must not change the key.
            own_attributes = attributes(member) | {"__doc__": None}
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

    if "__dataclass_params__" in vars(cls):  # the class itself is a dataclass, not only a base
        fields.append(repr(vars(cls)["__dataclass_params__"]))
        fields += map(_options_of_field, dataclasses.fields(cls))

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


def _options_of_field(field: dataclasses.Field[Any]) -> dict[str, Any]:
    """Return the public options that are set on a dataclass's field, such as its default."""
    # An option that is not set holds `dataclasses.MISSING`. A worker process may have a pickled
    # copy of that object, so recognize it by its class.
    missing_type = type(dataclasses.MISSING)
    return {
        name: value
        for name, value in attributes(field).items()
        if not name.startswith("_") and type(value) is not missing_type
    }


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
