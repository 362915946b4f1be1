"""What a `Use` of a variable does with its value: reads it, changes it, or looks up more."""

from __future__ import annotations

import inspect
import re
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any

from tiercluster.values.classes import module_of

from .bytecode import ITEM, Access, Use
from .fingerprints import is_proxy
from .origins import globals_in, is_users
from .variables import CONTAINERS, MISSING

RECORDERS = ("append", "appendleft", "extend", "add", "update", "clear")  # these return nothing
_READERS = ("get", "items", "keys", "values", "copy", "index", "count")
_LOOKUPS = ("globals", "eval", "exec", "__import__")
_LOADERS = frozenset(
    ("import_module", "run_path", "run_module", "reload", "spec_from_file_location")
)
# pandas looks up "@LIMIT" in its caller's frame, and Polars and DuckDB the tables of a query.
_QUERIES = (
    ({"query", "eval"}, re.compile(r"@(\w+)")),
    ({"sql", "duckdb"}, re.compile(r'(?i)\b(?:from|join)\s+"?(\w+)')),
)


def in_queries(function: FunctionType, words: frozenset[str]) -> Iterator[Use]:
    """The globals that the function names in queries. ``words``: its names and strings."""
    own = *function.__code__.co_varnames, *function.__code__.co_cellvars
    for signs, pattern in _QUERIES:
        if signs & words:
            held = (one for one in map(function.__globals__.get, words) if type(one) is str)
            names = {name for text in (*words, *held) for name in pattern.findall(text)}
            yield from (Use(name, True) for name in sorted(names.difference(own)))


def leads_to_input(module: Any, path: Sequence[str]) -> bool:
    """Whether these attributes of a library lead to the program's input, which must not count by
    name like the rest of it: ``sys.argv``, ``flask.request``, ``streamlit.session_state``."""
    if not path or not issubclass(type(module), ModuleType):
        return False
    if module is sys:
        return path[0] == "argv"
    found = globals_in(module).get(path[0])
    if issubclass(type(found), ModuleType | type):
        return leads_to_input(found, path[1:])
    return is_proxy(type(found))


def is_lookup(value: Any, use: Use) -> bool:
    """Whether this use finds code or variables by a computed name."""
    if value is sys:
        return use.path[:2] in (("modules", ITEM), ("modules", "get"))
    if type(value) in (ModuleType, FunctionType):
        return not _LOADERS.isdisjoint((value.__name__, *use.path)) and not is_users(value)
    return value is MISSING and use.name in _LOOKUPS


def static_attribute(value: Any, path: Sequence[str]) -> Any:
    """What these attributes lead to, without running any code; `MISSING` if that is unknown."""
    for name in path:
        value = inspect.getattr_static(value, name, MISSING)
    return value


def only_records(value: Any, use: Use) -> bool:
    """Whether this use cannot affect the result, like ``calls += 1`` or ``calls.append(x)``."""
    if use.access is Access.WRITE:
        return True
    if not use.path or use.path[-1] not in RECORDERS:
        return False
    if use.path[:-1] == (ITEM,) and type(value) in (dict, defaultdict):
        return CONTAINERS.issuperset(map(type, list(value.values())))
    return type(static_attribute(value, use.path[:-1])) in CONTAINERS


def may_change(value: Any, use: Use) -> bool:
    """Whether this use writes to the value, or runs a method of it that might."""
    if use.access is Access.WRITE or type(value) is defaultdict:
        return True
    kind = type(value)
    if not use.path:  # it is called or passed on; a model or a frame is often changed that way
        is_stateful = module_of(kind) not in ("builtins", "types", "argparse") and not is_users(
            kind
        )
        return (is_stateful or callable(value)) and not issubclass(kind, FunctionType | type)
    if use.path[-1] in (ITEM, *_READERS) and kind in CONTAINERS:
        return False
    members = [
        static_attribute(type(static_attribute(value, use.path[:at])), (name,))
        for at, name in enumerate(use.path)
    ]
    is_nested = ITEM in use.path[:-1] and use.path[-1] != ITEM
    return is_nested or any(
        hasattr(type(one), "__get__") and type(one) is not MemberDescriptorType for one in members
    )
