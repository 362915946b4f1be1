"""Access to the globals of modules and the closure variables of functions."""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from types import CellType, FunctionType
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.origins import globals_in, is_user_code, module_name
from tiercluster.memoize.hashing.stand_ins import StandsFor
from tiercluster.memoize.hashing.states import peek_attribute
from tiercluster.values.classes import module_of, package_of

MISSING: Final = object()  # the value of a variable that is not assigned
CONTAINERS: Final = frozenset((list, set, deque, dict, OrderedDict, defaultdict, Counter))


class Global(NamedTuple):
    """A variable of a module.

    Attributes:
        namespace: The dict of the module's globals.
        name: The variable's name.
        module: The module's name.
    """

    namespace: dict[str, Any]
    name: str
    module: str

    @property
    def qualified_name(self) -> str:
        return f"{self.module}.{self.name}"

    @property
    def package(self) -> str:
        return self.module.partition(".")[0]


def defining_global(value: Any) -> Global | None:
    """Return the global in which a ``def`` or ``class`` statement has stored this value.

    For the function ``load`` of the module ``shop``, that is ``shop.load``. Return None for any
    other kind of value, and if that global now holds something else.
    """
    if not callable(value) or issubclass(type(value), StandsFor) or _has_borrowed_name(value):
        return None

    if issubclass(type(value), FunctionType | type):
        module = module_of(value)
        name = value.__qualname__
    else:
        # A decorator may have replaced the function by an object that has copied its name.
        attributes = peek_attribute(value, "__dict__", {})
        module = attributes.get("__module__")
        name = attributes.get("__name__")
    if type(module) is not str or type(name) is not str:
        return None

    namespace = globals_in(sys.modules.get(module))
    return Global(namespace, name, module) if namespace.get(name) is value else None


def _has_borrowed_name(value: Any) -> bool:
    """Return whether `functools.wraps` has given a user's function a name in another package."""
    if type(value) is not FunctionType or not is_user_code(value):
        return False
    actual_package = module_name(value.__globals__).partition(".")[0]
    return actual_package != package_of(value)


def cell_content(cell: CellType) -> Any:
    """Return the value of a closure variable, or `MISSING`."""
    try:
        return cell.cell_contents
    except ValueError:
        return MISSING


def closure_cells(function: FunctionType) -> dict[str, CellType]:
    """Return the cells of a function's closure variables, by name."""
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def closure_of(function: FunctionType) -> dict[str, Any]:
    """Return the values of a function's closure variables by name, without unassigned ones."""
    values = {name: cell_content(cell) for name, cell in closure_cells(function).items()}
    return {name: value for name, value in values.items() if value is not MISSING}
