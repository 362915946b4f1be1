"""Breaks type hints such as ``Box[int]`` down into plain values that can be hashed."""

from __future__ import annotations

import sys
from annotationlib import Format, call_evaluate_function
from collections.abc import Iterable, Iterator
from typing import Any, Final, TypeAliasType, get_args, get_origin

from tiercluster.values.classes import attributes, module_of

TYPING_MODULES: Final = ("typing", "typing_extensions")

_DEFINING_MODULES = (*TYPING_MODULES, "annotationlib")
# What defines each of these forms apart from its name, which many in one module may share.
_DEFINING_ATTRIBUTES = {
    "TypeVar": ("__bound__", "__constraints__", "__default__"),
    "ParamSpec": ("__bound__", "__default__"),
    "TypeVarTuple": ("__default__",),
    "NewType": ("__supertype__",),
    "TypeAliasType": ("__value__", "__type_params__"),
    "ForwardRef": ("__forward_arg__", "__forward_module__"),
}
# The module and name of the class that holds the `pattern` or `max_digits` of a pydantic `Field`.
# It is a local class, and does not support `==`.
_PYDANTIC_CONSTRAINTS = ("pydantic._internal._fields", "_PydanticGeneralMetadata")


def type_structure(hint: Any, enclosing_ids: tuple[int, ...] = ()) -> Any:
    """Convert a type hint to nested tuples, so that ``Box[int]`` and ``Box[str]`` hash differently.

    Args:
        hint: The type hint. Anything that is not recognized, such as a class, is returned as it is.
        enclosing_ids: The ids of the aliases that are being expanded, to stop at a recursive alias.
    """
    if id(hint) in enclosing_ids:  # an alias that refers to itself
        return ("again", enclosing_ids.index(id(hint)))

    origin = get_origin(hint)
    if origin is not None and origin is not hint:
        return _generic_structure(hint, origin, enclosing_ids)

    if type(hint) in (list, tuple):  # such as the parameters of a `Callable`
        parts = [type_structure(part, enclosing_ids) for part in hint]
        return (type(hint).__name__, *parts)

    if not isinstance(hint, type) and _is_typing_constant(hint):
        return ("constant", repr(hint))
    if _is_named_definition(hint):
        return _definition_structure(hint, enclosing_ids)
    return _pydantic_structure(hint)


def _generic_structure(hint: Any, origin: Any, enclosing_ids: tuple[int, ...]) -> tuple[Any, ...]:
    """Break down a hint with arguments, such as ``list[int]``, whose origin is ``list``."""
    is_unpacked = getattr(hint, "__unpacked__", False)  # as in ``*tuple[int]``
    parts = type_structure([origin, *get_args(hint)], enclosing_ids)
    # ``Tuple`` and ``Tuple[()]`` have the same origin and arguments, and differ only in their type.
    return ("unpacked" if is_unpacked else "generic", type(hint).__name__, parts)


def _is_named_definition(hint: Any) -> bool:
    """Return whether a hint is a `TypeVar`, an alias or the like, whose name may not be unique."""
    cls = type(hint)
    return module_of(cls) in _DEFINING_MODULES and cls.__name__ in _DEFINING_ATTRIBUTES


def _definition_structure(hint: Any, enclosing_ids: tuple[int, ...]) -> tuple[Any, ...]:
    """Break down a named definition, such as a `TypeVar`, a `NewType` or a type alias."""
    type_name = type(hint).__name__
    defining = [(name, _evaluate(hint, name)) for name in _DEFINING_ATTRIBUTES[type_name]]
    structure = type_structure(defining, (*enclosing_ids, id(hint)))

    # The text of a `ForwardRef` shows its owner, and with it a function's address or a file's path.
    has_stable_text = isinstance(getattr(hint, "__owner__", None), type | None)
    return (type_name, module_of(hint), repr(hint) if has_stable_text else "", structure)


def aliases_in(hints: Iterable[Any]) -> Iterator[TypeAliasType]:
    """Yield the aliases from `type` statements that some hints use, without expanding them."""
    for hint in hints:
        if type(hint) is TypeAliasType:
            yield hint
        elif get_args(hint):
            yield from aliases_in([get_origin(hint), *get_args(hint)])


def value_of_alias(alias: TypeAliasType) -> Any:
    """Return what an alias stands for, with a `ForwardRef` for each name that is not defined."""
    return _evaluate(alias, "__value__")


def _evaluate(hint: Any, attribute: str) -> Any:
    """Return an attribute such as an alias's ``__value__``, even if it names what is undefined."""
    try:
        return getattr(hint, attribute)
    except NameError, AttributeError, ImportError:
        evaluate = getattr(hint, f"evaluate_{attribute.strip('_')}")
        return call_evaluate_function(evaluate, Format.FORWARDREF)


def _pydantic_structure(hint: Any) -> Any:
    """Break down a pydantic ``Field(...)`` or its constraints. Return anything else unchanged."""
    cls = type(hint)
    if module_of(cls) == "pydantic.fields":
        unset = sys.modules["pydantic_core"].PydanticUndefined
        options = {name: value for name, value in attributes(hint).items() if value is not unset}
        options["metadata"] = type_structure(options.get("metadata"))
        return ("field", options)

    if (module_of(cls), cls.__name__) == _PYDANTIC_CONSTRAINTS:
        return ("constraints", attributes(hint))
    return hint


def _is_typing_constant(hint: object) -> bool:
    """Return whether a hint is a singleton that its name identifies, such as `Union`."""
    if module_of(type(hint)) not in TYPING_MODULES and type(hint).__name__ != "NoDefaultType":
        return False

    module, _, name = repr(hint).partition(".")
    return module in TYPING_MODULES and getattr(sys.modules.get(module), name, None) is hint
