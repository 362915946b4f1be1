"""Finds the user's functions and classes whose docstrings a library may read.

A client for a language model sends the docstring of a tool or a schema as part of the prompt. So a
docstring counts if its definition is handed to a library, and not merely called.
"""

from __future__ import annotations

import dis
from collections.abc import Collection, Iterator
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any

from tiercluster.memoize.code.bytecode import MAX_CODES
from tiercluster.memoize.code.libraries import is_library
from tiercluster.memoize.code.origins import is_user_code, module_name
from tiercluster.memoize.symbols import SymbolKind
from tiercluster.values.classes import package_of

from .findings import Findings

# No result of these depends on a docstring. A gap in this list only causes a needless miss.
_IGNORE_DOCSTRINGS = frozenset(
    (
        *("numpy", "scipy", "pandas", "polars", "pyarrow", "duckdb", "_duckdb", "xarray", "dask"),
        *("sklearn", "statsmodels", "xgboost", "lightgbm", "torch", "numba", "sympy", "networkx"),
        *("matplotlib", "PIL", "requests", "httpx", "sqlalchemy", "fsspec", "yaml", "attr"),
        *("joblib", "tqdm", "tenacity", "backoff", "toolz", "wrapt", "tiercluster"),
    )
)
_NAME_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_NAME", "LOAD_ATTR", "LOAD_METHOD")


def may_read_docstrings(package: str) -> bool:
    """Return whether a top-level package may use the docstring of something that it is given."""
    if package in ("pydoc", "doctest"):
        return True
    return package not in _IGNORE_DOCSTRINGS and is_library(package)


def docstring_of(definition: Any) -> str | None:
    """Return the docstring that the user has written for a function or class, if any."""
    if type(definition) is FunctionType:
        text = definition.__doc__
    else:
        text = vars(definition).get("__doc__")

    # A data class or a named tuple gets its signature, which may show addresses.
    is_written = type(text) is str and not text.startswith(f"{definition.__name__}(")
    return text if is_written else None


def find_exposed_definitions(code: Findings) -> list[Any]:
    """Return the functions and classes in some code that a library may get hold of."""
    functions = code.definitions.functions
    passed_names = {name for function in functions for name in _passed_names(function.__code__)}
    held_ids = set(_ids_of_passed_values(code, passed_names))

    exposed: list[Any] = [
        function
        for function in functions
        if function.__name__ in passed_names
        or id(function) in held_ids
        or _is_decorated_by_reader(function)
        or (code.origin.is_argument and function is code.origin.root)
    ]
    classes = code.definitions.classes
    schemas = [kind for kind in classes if id(kind) in held_ids or _has_reader_as_base(kind)]
    return exposed + _with_field_types(schemas, code)


def _ids_of_passed_values(code: Findings, passed_names: Collection[str]) -> Iterator[int]:
    """Yield the ids of the definitions in the variables that are not only called, like a list."""
    for symbol, variable in code.variables.items():
        if symbol.kind is SymbolKind.OTHER or variable.id.name not in passed_names:
            continue
        for definition in variable.definitions.values():
            # A class inside a value is mostly just the class of an object.
            if type(definition) is FunctionType or id(definition) == variable.value_id:
                yield id(definition)


def _has_reader_as_base(kind: type) -> bool:
    bases = [base for base in kind.__mro__ if not is_user_code(base)]
    return any(may_read_docstrings(package_of(base)) for base in bases)


def _is_decorated_by_reader(function: FunctionType) -> bool:
    decorated = function.__globals__.get(function.__name__, function)
    if type(decorated) is FunctionType:
        return may_read_docstrings(module_name(decorated.__globals__).partition(".")[0])
    return may_read_docstrings(package_of(type(decorated)))


def _with_field_types(schemas: list[type], code: Findings) -> list[type]:
    """Extend classes by those that their fields and bases name, which a schema describes too."""
    parts_by_owner: dict[object, list[Any]] = {}
    for symbol, variable in code.variables.items():
        if symbol.kind is SymbolKind.OTHER:  # such as the definition of a class
            parts_by_owner.setdefault(variable.id.owner, []).extend(variable.definitions.values())

    found = list(schemas)
    for kind in found:  # this loop also visits what it appends
        for part in parts_by_owner.pop(id(kind), ()):
            if issubclass(type(part), type):
                found.append(part)
    return found


@lru_cache(MAX_CODES)
def _passed_names(code: CodeType) -> frozenset[str]:
    """Return the variables and attributes whose values some code uses other than by calling them.

    In the source, a call begins at the same place as the expression that it calls.
    """
    names: set[str] = set()
    names_by_place: dict[object, str] = {}
    for instruction in dis.get_instructions(code):
        positions = instruction.positions
        place = positions and (positions.lineno, positions.col_offset)
        if instruction.opname in _NAME_LOADS:
            names_by_place[place] = instruction.argval  # of ``a.b``, only ``b`` is used whole
        elif instruction.opname.startswith("CALL"):
            names_by_place.pop(place, None)
    names.update(names_by_place.values())

    for constant in code.co_consts:
        if type(constant) is CodeType:
            names |= _passed_names(constant)
    return frozenset(names)
