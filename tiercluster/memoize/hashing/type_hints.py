"""Hints."""

from __future__ import annotations

import sys
from typing import Any, get_args, get_origin

from tiercluster.values.classes import (
    attributes,
    module_of,
)

# Holds the `pattern` or `max_digits` of a `Field`. It is a local class, without `==`.
_PYDANTIC_CONSTRAINTS = ("pydantic._internal._fields", "_PydanticGeneralMetadata")
TYPING_MODULES = ("typing", "typing_extensions")
# What defines each form of typing apart from its name, which many in one module may share.
_DEFINITIONS = {
    "TypeVar": ("__bound__", "__constraints__", "__default__"),
    "ParamSpec": ("__bound__", "__default__"),
    "TypeVarTuple": ("__default__",),
    "NewType": ("__supertype__",),
    "TypeAliasType": ("__value__", "__type_params__"),
    "ForwardRef": ("__forward_arg__", "__forward_module__"),
}


def type_structure(hint: Any, within: tuple[int, ...] = ()) -> Any:
    """Decompose a type hint such as ``Box[int]`` into values that have fingerprints.

    This gives instances of ``Box[int]`` and ``Box[str]`` different keys.

    Args:
        hint: The hint. An unknown form is returned whole, to be hashed or refused like any object.
        within: The ids of the enclosing definitions, to which a recursive alias refers.
    """
    if id(hint) in within:
        return ("again", within.index(id(hint)))
    form = type(hint).__name__  # all that tells ``Tuple`` from ``Tuple[()]``
    if (origin := get_origin(hint)) is not None and origin is not hint:
        kind = "unpacked" if getattr(hint, "__unpacked__", False) else "generic"  # ``*tuple[int]``
        return (kind, form, type_structure([origin, *get_args(hint)], within))
    if type(hint) in (list, tuple):  # the parameters of a `Callable`
        return (form, *(type_structure(part, within) for part in hint))
    if not isinstance(hint, type) and _is_typing_constant(hint):
        return ("constant", repr(hint))
    if module_of(type(hint)) in (*TYPING_MODULES, "annotationlib") and form in _DEFINITIONS:
        held = [(name, getattr(hint, name)) for name in _DEFINITIONS[form] if hasattr(hint, name)]
        return (form, module_of(hint), repr(hint), type_structure(held, (*within, id(hint))))
    if module_of(type(hint)) == "pydantic.fields":  # a `Field(...)` in `Annotated`; it has no `==`
        unset = sys.modules["pydantic_core"].PydanticUndefined
        given = {name: part for name, part in attributes(hint).items() if part is not unset}
        return ("field", given | {"metadata": type_structure(given.get("metadata"))})
    if (module_of(type(hint)), type(hint).__name__) == _PYDANTIC_CONSTRAINTS:
        return ("constraints", attributes(hint))
    return hint


def _is_typing_constant(hint: object) -> bool:
    """Return whether a hint is a singleton that its name identifies, such as `Union`."""
    if module_of(type(hint)) not in TYPING_MODULES and type(hint).__name__ != "NoDefaultType":
        return False
    module, _, name = repr(hint).partition(".")
    return module in TYPING_MODULES and getattr(sys.modules.get(module), name, None) is hint
