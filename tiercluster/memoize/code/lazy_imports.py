"""Finds out what a ``lazy import`` of Python 3.15 refers to, without importing anything.

Such a statement assigns a *placeholder* to a global, and the first use of the global replaces it.
If the imported module is loaded already, we read the value that this use would get, and leave the
placeholder as it is. Otherwise the import is *pending*, like an import statement inside a function.

`load_own_imports` is the exception: it carries out the lazy imports on which our hooks rely.

A placeholder must never be assigned to a global of our own, since reading that would import it.
"""

from __future__ import annotations

import gc
import sys
import types
from collections.abc import Mapping
from contextlib import suppress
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

    is_package = "__path__" in namespace
    if is_package and name not in namespace:
        return _pending_submodule(f"{namespace.get('__name__')}.{name}")
    return None


def load_own_imports() -> None:
    """If all imports are lazy, carry out those of tiercluster and of the standard library now.

    Otherwise our hooks would start imports. Those raise events, which call the hooks again, and
    Python raises `ImportCycleError` when a hook then uses the name that it is importing.
    """
    get_mode = getattr(sys, "get_lazy_imports", None)
    if get_mode is None or get_mode() != "all":
        return

    # Each import may load further modules, which have lazy imports of their own.
    packages = sys.stdlib_module_names | {"tiercluster"}
    finished: set[str] = set()
    while unfinished := sys.modules.keys() - finished:
        finished |= unfinished
        for module_name in unfinished:
            if module_name.partition(".")[0] not in packages:
                continue
            module = sys.modules.get(module_name)
            for name, value in list(globals_in(module).items()):
                if is_lazy(value):
                    with suppress(ImportError):  # a module for another platform
                        getattr(module, name)


def _pending_submodule(submodule: str) -> PendingImport | None:
    """Return the pending import of a submodule, as after ``lazy import shop.rates``, if any.

    The package ``shop`` then has no placeholder for ``rates``. It has no such global at all until
    the first use, and only `sys.lazy_modules` shows the import.
    """
    for lazy_module in list(getattr(sys, "lazy_modules", ())):
        is_submodule_or_inside_it = f"{lazy_module}.".startswith(f"{submodule}.")
        if is_submodule_or_inside_it:
            return PendingImport(module=submodule, target=submodule)
    return None


def _follow(placeholder: Any, followed: tuple[int, ...]) -> Any:
    """Return the value that a placeholder stands for, or a `PendingImport` if it is not loaded.

    For ``lazy from shop import rates``, we look up the module ``shop``, and then its attribute
    ``rates``. That attribute may be another placeholder, which we follow in turn. To avoid going
    in circles, ``followed`` has the ids of the placeholders that have led to this one.
    """
    followed = (*followed, id(placeholder))
    module, attribute_path = _parse(placeholder)
    target = ".".join([module, *attribute_path])

    unloaded_module = _first_unloaded_module(module)
    if unloaded_module is not None:
        return PendingImport(unloaded_module, target)

    value: Any = sys.modules[module]
    dotted_name = module
    for attribute in attribute_path:
        dotted_name = f"{dotted_name}.{attribute}"
        namespace = globals_in(value)

        # The attribute is either a global or a submodule. If ``shop`` itself has
        # ``lazy from . import rates``, its global is the very placeholder that we are following,
        # so the submodule is meant.
        is_global = attribute in namespace and id(namespace[attribute]) not in followed
        if is_global:
            value = namespace[attribute]
        else:
            value = sys.modules.get(dotted_name) or PendingImport(dotted_name, target)

        if is_lazy(value):
            value = _follow(value, followed)
        if type(value) is PendingImport:
            return value
    return value


def _first_unloaded_module(name: str) -> str | None:
    """For "a.b.c", return the first of "a", "a.b" and "a.b.c" that is not loaded, if any."""
    for module in accumulate(name.split("."), lambda parent, child: f"{parent}.{child}"):
        if sys.modules.get(module) is None:
            return module
    return None


def _parse(placeholder: Any) -> tuple[str, list[str]]:
    """Return the module that a placeholder starts at, and the attributes to read from there."""
    # A placeholder has no attributes, and its `repr` is ambiguous. So ask the garbage collector
    # which objects it refers to, and tell those apart by their types.
    parts_by_type = {type(part): part for part in gc.get_referents(placeholder)}
    name = parts_by_type[str]

    # A placeholder for an attribute refers to the attribute's name, and its owner's placeholder.
    if _PLACEHOLDER_TYPE in parts_by_type:
        module, attribute_path = _parse(parts_by_type[_PLACEHOLDER_TYPE])
        return module, [*attribute_path, name]

    # A placeholder for a module refers to the module's absolute name. In a ``from`` statement, it
    # also refers to the tuple of the imported names.
    is_from = tuple in parts_by_type
    module = name if is_from else name.partition(".")[0]  # ``import a.b`` assigns the package ``a``
    return module, []
