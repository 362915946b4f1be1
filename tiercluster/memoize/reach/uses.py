"""What a `Use` of a variable does with its value: reads it, changes it, or looks up more."""

from __future__ import annotations

import inspect
import os
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any

from tiercluster.memoize.code.bytecode import ITEM, Access, CodeAnalysis, Use
from tiercluster.memoize.code.origins import MAX_MODULES, globals_in, is_user_code
from tiercluster.memoize.code.writes import RECORDERS
from tiercluster.memoize.hashing.cache_attributes import is_written
from tiercluster.memoize.hashing.fingerprints import StandsFor
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.hashing.states import is_proxy
from tiercluster.memoize.inputs.environment import selects_service
from tiercluster.values.classes import attributes, derives_from, module_of

from .variables import CONTAINERS, MISSING, Guards

_READERS = ("get", "items", "keys", "values", "copy", "index", "count")
_NAMES = ("__name__", "__qualname__", "__module__", "__doc__", "__class__")  # read for messages
_POOLS = ("multiprocessing.pool:Pool", "concurrent.futures._base:Executor")
_WORKER_CONTEXT = "_create_worker_context"  # since Python 3.14, a closure holds the initializer
_EVALUATORS = ("globals", "eval", "exec")
_FRAME_ATTRIBUTES = frozenset(("f_locals", "f_globals", "__globals__", "__closure__"))
_LOADERS = frozenset(
    (
        *("import_module", "run_path", "run_module", "reload", "spec_from_file_location"),
        *("pydoc", "resolve_name", "import_string", "load_module", "entry_points", "instantiate"),
    )
)


def leads_to_input(module: Any, path: Sequence[str], guards: Guards) -> bool:
    """Return whether a chain of attributes of a library leads to input of the program.

    Examples are ``sys.argv``, ``flask.request``, ``streamlit.session_state``, and a function or
    mock that the user has patched in. Unlike the rest of a library, these must be hashed by value.
    The ``guards`` are made to notice a later patch.
    """
    if not path or not issubclass(type(module), ModuleType):
        return False
    if module is sys:
        return path[0] == "argv"
    found: Any = globals_in(module).get(path[0])
    if callable(found) and module not in (os, os.path):  # each miss replaces functions of these
        guards.expect(partial(globals_in(module).get, path[0]), found)
    if issubclass(type(found), FunctionType | type) and is_user_code(found):
        return True
    if derives_from(type(found), "unittest.mock:NonCallableMock"):
        return True
    if issubclass(type(found), ModuleType | type):
        return leads_to_input(found, path[1:], guards)
    return is_proxy(type(found))


def settings_of(module: Any) -> tuple[str, ...]:
    """Return a library's variables that choose a service or account, like ``openai.base_url``."""
    known = globals_in(module)
    if not known or is_user_code(module) or known.get("__name__") in sys.stdlib_module_names:
        return ()
    return _settings_among(tuple(known))


@lru_cache(MAX_MODULES)
def _settings_among(names: tuple[str, ...]) -> tuple[str, ...]:
    public = (name for name in names if name.islower() and not name.startswith("_"))
    return tuple(name for name in public if selects_service(name) or is_secret(name, "any value"))


def is_lookup(value: Any, use: Use) -> bool:
    """Return whether a use finds code or variables by a computed name, as `eval` does."""
    if value is sys:
        return use.path[:2] in (("modules", ITEM), ("modules", "get"))
    return value is MISSING and use.name in _EVALUATORS


def is_import(value: Any, use: Use) -> bool:
    """Return whether a use gets a module by a computed name, as `import_module` does."""
    if type(value) in (ModuleType, FunctionType):
        names = value.__name__, type(value) is FunctionType and value.__module__, *use.path
        return not _LOADERS.isdisjoint(names) and not is_user_code(value)
    return value is MISSING and use.name == "__import__"


def reads_frames(code: CodeAnalysis) -> bool:
    """Return whether code can get to variables that only other functions name."""
    evaluates = any(use.is_global and use.name in _EVALUATORS for use in code.uses)
    return evaluates or not _FRAME_ATTRIBUTES.isdisjoint(code.names_read)


def static_attribute(value: Any, path: Sequence[str]) -> Any:
    """Follow a chain of attributes without running any code. Return `MISSING` if that fails."""
    for name in path:
        value = inspect.getattr_static(value, name, MISSING)
    return value


def handed_on(value: Any, use: Use) -> Iterator[str]:
    """Yield the attributes of a progress bar or a pool that can affect a result.

    These are the bar's iterable and the workers' initializer. The rest of such objects is not
    hashed.
    """
    if not use.path and derives_from(type(value), "tqdm.std:tqdm"):
        yield "iterable"
    if any(derives_from(type(value), pool) for pool in _POOLS):
        if static_attribute(value, (_WORKER_CONTEXT,)) is MISSING:
            yield from ("_initializer", "_initargs")
        else:
            yield _WORKER_CONTEXT


def written_parts(code: CodeAnalysis, closure: Mapping[str, Any]) -> dict[str, set[str]]:
    """Return the attributes that a library's function changes, by the name of their variable.

    `ITEM` stands for an item, and "" for the variable itself.

    Functions, cached functions and clients are not listed, and so are hashed whole. Their
    attributes would lack the code, or lead to connections, which differ in each process.
    """
    parts = {name: {""} for name in code.rebound}
    for use in code.uses:
        part = (*use.path, use.target)[0]
        is_whole = issubclass(type(closure.get(use.name)), FunctionType | StandsFor)
        if not (use.is_global or is_whole or part in _NAMES) and may_change({}, use):
            parts.setdefault(use.name, set()).add(part)
    return parts


def options_in(value: Any, written: Collection[str]) -> list[str]:
    """Return the attributes of a decorator's object that the library never changes.

    A memo or a counter changes as a whole, and so has none.
    """
    kind = type(value)
    is_whole = "" in written or ITEM in written or issubclass(kind, Collection)
    names = () if is_whole else attributes(value)
    return [name for name in names if name not in written and not is_written(kind, name)]


def only_records(value: Any, use: Use) -> bool:
    """Return whether a use only writes to a value, like ``calls += 1`` or ``calls.append(x)``."""
    if use.access is Access.WRITE:
        return True
    if not use.path or use.path[-1] not in RECORDERS:
        return False
    if use.path[:-1] == (ITEM,) and type(value) in (dict, defaultdict):
        return CONTAINERS.issuperset(map(type, list(value.values())))
    return type(static_attribute(value, use.path[:-1])) in CONTAINERS


def may_change(value: Any, use: Use) -> bool:
    """Return whether a use writes to a value, or runs a method that might."""
    if use.access is Access.WRITE or type(value) is defaultdict:
        return True
    kind = type(value)
    if not use.path:  # it is called or passed on; a model or a frame is often changed that way
        is_stateful = not (
            module_of(kind) in ("builtins", "types", "argparse") or is_user_code(kind)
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
        hasattr(type(member), "__get__") and type(member) is not MemberDescriptorType
        for member in members
    )
