"""Finds out what a ``lazy import`` of Python 3.15 refers to, without importing anything.

Such a statement assigns a *placeholder* to a global, and the first use of the global replaces it.
If the imported module is loaded already, we read the value that this use would get, and leave the
placeholder as it is. Otherwise the import is *pending*, like an import statement inside a function.

A placeholder must never be assigned to a global of our own, since reading that would import it.
"""

from __future__ import annotations

import gc
import sys
import types
from collections.abc import Mapping
from itertools import accumulate
from typing import Any, NamedTuple

from .origins import globals_in

_PLACEHOLDER_TYPE = getattr(types, "LazyImportType", None)


class PendingImport(NamedTuple):
    """A lazy import that has yet to load a module.

    Attributes:
        module: The first module to load, or the attribute that a module has yet to provide.
        target: The dotted name of what is imported.
    """

    module: str
    target: str


def is_lazy(value: Any) -> bool:
    return type(value) is _PLACEHOLDER_TYPE


def look_through(value: Any) -> Any:
    """Return what a placeholder stands for if that is loaded, and otherwise ``value`` itself."""
    if not is_lazy(value):
        return value
    target = _follow(value, followed=())
    return value if type(target) is PendingImport else target


def read_global(namespace: Mapping[str, Any], name: str, default: Any = None) -> Any:
    """Return a global as code would see it, or its placeholder if a module has yet to be loaded."""
    return look_through(namespace.get(name, default))


def pending_import_of(namespace: Mapping[str, Any], name: str) -> PendingImport | None:
    """Return the import that the first use of a module's global would carry out, if any."""
    if is_lazy(namespace.get(name)):
        target = _follow(namespace[name], followed=())
        return target if type(target) is PendingImport else None

    # After ``lazy import package.name``, the package gets that attribute at its first use.
    if name not in namespace and "__path__" in namespace:
        submodule = f"{namespace.get('__name__')}.{name}"
        lazy_modules = list(getattr(sys, "lazy_modules", ()))
        if any(f"{module}.".startswith(f"{submodule}.") for module in lazy_modules):
            return PendingImport(submodule, submodule)
    return None


def _follow(placeholder: Any, followed: tuple[int, ...]) -> Any:
    """Return the value that a placeholder stands for, or a `PendingImport`.

    ``followed`` has the ids of the placeholders that have led to this one.
    """
    followed = (*followed, id(placeholder))
    name, attribute_path = _parse(placeholder)
    target = ".".join([name, *attribute_path])

    # Importing ``a.b.c`` first imports ``a`` and ``a.b``.
    for module in accumulate(name.split("."), lambda parent, child: f"{parent}.{child}"):
        if sys.modules.get(module) is None:
            return PendingImport(module, target)

    value: Any = sys.modules[name]
    for attribute in attribute_path:
        name = f"{name}.{attribute}"
        namespace = globals_in(value)

        # After ``lazy from . import rates``, the package's global is this very placeholder.
        if attribute in namespace and id(namespace[attribute]) not in followed:
            value = namespace[attribute]
        else:
            value = sys.modules.get(name) or PendingImport(name, target)

        if is_lazy(value):
            value = _follow(value, followed)
        if type(value) is PendingImport:
            break
    return value


def _parse(placeholder: Any) -> tuple[str, list[str]]:
    """Return the module that a placeholder starts at, and the attributes to read from there."""
    # A placeholder has no attributes, and its `repr` is ambiguous. But one for an attribute refers
    # to its owner's placeholder and the attribute's name. One for a module refers to the module's
    # absolute name, and to the tuple of the imported names if the statement begins with ``from``.
    parts = {type(part): part for part in gc.get_referents(placeholder)}
    if _PLACEHOLDER_TYPE in parts:
        module, attribute_path = _parse(parts[_PLACEHOLDER_TYPE])
        return module, [*attribute_path, parts[str]]

    is_from = tuple in parts
    return parts[str] if is_from else parts[str].partition(".")[0], []
