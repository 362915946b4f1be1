"""Finds the docstrings that belong in a cache key, because a library may read them.

A client for a language model sends the docstring of a tool or a schema as part of the prompt. So a
docstring goes into the key if its definition is *exposed*: handed to a library, not merely called.
So do the annotations of an exposed function, from which such a client builds the tool's schema.
"""

from __future__ import annotations

import dis
from collections.abc import Collection, Iterator
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any

from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.instructions import MAX_CODES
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
_NAME_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_NAME", "LOAD_ATTR")


def may_read_docstrings(package: str) -> bool:
    """Return whether a top-level package may use the docstring of something that it is given."""
    if package in ("pydoc", "doctest"):
        return True
    return package not in _IGNORE_DOCSTRINGS and is_library(package)


def knows_docstring_reader(findings: Findings) -> bool:
    """Return whether a walk has met, or was told of, a library that may read docstrings."""
    packages = {module.partition(".")[0] for module in findings.labels.modules}
    return findings.origin.has_docstring_reader or any(map(may_read_docstrings, packages))


def docstring_of(definition: Any) -> str | None:
    """Return the docstring that the user has written for a function or class, if any."""
    if type(definition) is FunctionType:
        text = definition.__doc__
    else:
        text = vars(definition).get("__doc__")

    # A data class or a named tuple gets its signature, which may show addresses.
    is_written = type(text) is str and not text.startswith(f"{definition.__name__}(")
    return text if is_written else None


def annotations_digest_of(definition: Any) -> str | None:
    """Return a hash of a function's annotations as they are written, without evaluating them."""
    annotate = definition.__annotate__ if type(definition) is FunctionType else None
    return analyze(annotate.__code__).digest.hex() if type(annotate) is FunctionType else None


def find_exposed_definitions(findings: Findings) -> list[Any]:
    """Return the user's functions and classes that may be handed to a library.

    In ``llm.chat(tools=[get_weather])``, the library sends the docstring of ``get_weather`` to a
    language model, so that docstring affects the result. A function that is only called is left
    out. ``findings`` has all the code and variables that a cached function refers to.
    """
    functions = findings.definitions.functions
    passed_names = {name for function in functions for name in _passed_names(function.__code__)}
    passed_ids = set(_ids_of_passed_values(findings, passed_names))

    # A library may also get a function that no code passes on by name. It may decorate the
    # function. Or the function is an argument of the cached call, which may hand it on.
    origin = findings.origin
    exposed_functions = [
        function
        for function in functions
        if function.__name__ in passed_names
        or id(function) in passed_ids
        or _decorator_may_read_docstring(function)
        or (origin.is_argument and function is origin.root)
    ]
    exposed_classes = [
        cls
        for cls in findings.definitions.classes
        if id(cls) in passed_ids or _base_may_read_docstring(cls)
    ]
    return [*exposed_functions, *_with_field_types(exposed_classes, findings)]


def _ids_of_passed_values(findings: Findings, passed_names: Collection[str]) -> Iterator[int]:
    """Yield the ids of the definitions in these variables, as in ``TOOLS = [get_weather]``."""
    for symbol, variable in findings.variables.items():
        if symbol.kind is SymbolKind.OTHER or variable.id.name not in passed_names:
            continue
        for definition in variable.definitions.values():
            # A class inside a value is mostly just the class of an object.
            if type(definition) is FunctionType or id(definition) == variable.value_id:
                yield id(definition)


def _base_may_read_docstring(cls: type) -> bool:
    bases = [base for base in cls.__mro__ if not is_user_code(base)]
    return any(may_read_docstrings(package_of(base)) for base in bases)


def _decorator_may_read_docstring(function: FunctionType) -> bool:
    decorated = function.__globals__.get(function.__name__, function)
    if type(decorated) is FunctionType:
        return may_read_docstrings(module_name(decorated.__globals__).partition(".")[0])
    return may_read_docstrings(package_of(type(decorated)))


def _with_field_types(classes: list[type], findings: Findings) -> list[type]:
    """Return the classes together with the classes of their fields and their bases, at any depth.

    For ``class Order: item: Item``, a library that builds the JSON schema of ``Order`` also reads
    the docstring of ``Item``.
    """
    # Collect the user's code that was found in each class's fields and bases.
    definitions_by_class_id: dict[object, list[Any]] = {}
    for symbol, variable in findings.variables.items():
        # The fields and bases were hashed like a variable of this kind, which the class owns.
        if symbol.kind is SymbolKind.OTHER:
            definitions = definitions_by_class_id.setdefault(variable.id.owner, [])
            definitions.extend(variable.definitions.values())

    all_classes = list(classes)
    for cls in all_classes:  # this loop also visits what it appends
        for definition in definitions_by_class_id.pop(id(cls), ()):
            is_class = issubclass(type(definition), type)
            if is_class:
                all_classes.append(definition)
    return all_classes


@lru_cache(MAX_CODES)
def _passed_names(code: CodeType) -> frozenset[str]:
    """Return the names of the variables and attributes that code passes on, rather than calls.

    In ``run(tools.search)``, ``run`` is called, and ``tools`` only leads to an attribute. So the
    result has only "search".
    """
    # Each instruction records where its expression starts in the source. In ``a.b()``, the
    # expressions ``a``, ``a.b`` and ``a.b()`` all start at the same place. So we keep one name for
    # each start: first "a", then "b" in its place, and finally none, because ``b`` is called.
    names_by_start: dict[object, str] = {}
    for instruction in dis.get_instructions(code):
        positions = instruction.positions
        start = positions and (positions.lineno, positions.col_offset)
        if instruction.opname in _NAME_LOADS:
            names_by_start[start] = instruction.argval
        elif instruction.opname.startswith("CALL"):
            names_by_start.pop(start, None)
    names = set(names_by_start.values())

    for constant in code.co_consts:
        if type(constant) is CodeType:  # a nested function
            names |= _passed_names(constant)
    return frozenset(names)
