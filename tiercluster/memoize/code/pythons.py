"""Knows which versions of Python we can analyze, and resolves the lazy imports of Python 3.15."""

from __future__ import annotations

import sys
import types
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

# Each release changes the bytecode, and an instruction that we misread can hide an edit. So raise
# this only after the tests of cached functions have passed on the new release.
NEWEST_TESTED: Final = (3, 15)
RUNNING: Final = sys.version_info[:2]

_LAZY_IMPORT = getattr(types, "LazyImportType", None)


def resolve_lazy_imports(namespace: dict[str, Any], names: Iterable[str]) -> None:
    """Carry out any ``lazy import`` of these globals of a module, as their first use would.

    If an import fails, its placeholder stays. That cannot be hashed, so the function runs, and gets
    the error itself.
    """
    if _LAZY_IMPORT is None:
        return

    for name in names:
        with suppress(Exception):  # raised by the imported module
            if type(namespace.get(name)) is _LAZY_IMPORT:
                namespace[name] = namespace[name].resolve()
            elif name not in namespace and _is_pending_submodule(namespace, name):
                getattr(sys.modules[namespace["__name__"]], name)


def _is_pending_submodule(namespace: dict[str, Any], name: str) -> bool:
    """Return whether ``lazy import package.name`` has yet to give the package that attribute."""
    if "__path__" not in namespace:
        return False
    prefix = f"{namespace.get('__name__')}.{name}."
    pending = list(getattr(sys, "lazy_modules", ()))
    return any(f"{module}.".startswith(prefix) for module in pending)
