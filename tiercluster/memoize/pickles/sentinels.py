"""Finds the global names of objects whose identity matters, so that they can be pickled by name.

A copy of a sentinel such as ``MISSING = object()`` would fail the test ``result is MISSING``.
NumPy's global random generator is another example.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.memoize.code.pythons import SENTINEL
from tiercluster.values.classes import (
    SCRIPT,
    attributes,
    class_named,
    current_scope,
    module_of,
    native_base,
)

SCALAR_TYPES: Final = frozenset((type(None), bool, int, float, str, bytes))


class GlobalName(NamedTuple):
    """Where an object can be found: a module, and a dotted path such as "Config.MISSING" in it."""

    module: str
    path: str


class _Namespace(NamedTuple):
    """A snapshot of a module's globals, or of the attributes of a class in that module.

    Attributes:
        prefix: For a class, its qualified name and a dot.
    """

    module: str
    prefix: str
    contents: dict[str, Any]


class SentinelFinder:
    """Searches the user's modules, and the modules of the classes in one pickle, for objects."""

    def __init__(self) -> None:
        self._searched_modules: set[str] = set()
        self._global_ids: set[int] = set()  # the ids of all values in the namespaces
        self._namespaces: list[_Namespace] = []
        self._indexed_count = 0  # this many of the namespaces are in ``_names_by_id``
        self._names_by_id = defaultdict[int, list[GlobalName]](list)

        self._add_module(SCRIPT)
        for module in sorted(_user_modules()):
            self._add_module(module)

    def add_class(self, cls: type) -> None:
        """Add a class and its module to the namespaces that are searched."""
        module = module_of(cls)
        self._add_module(module)
        if "<locals>" not in cls.__qualname__:
            self._add_namespace(module, vars(cls), prefix=f"{cls.__qualname__}.")

    def find_sentinel(self, item: Any) -> GlobalName | None:
        """Return the global name of a sentinel such as ``MISSING = object()``; None for others.

        A sentinel is equal only to itself, holds only scalars, and is a constant in some module.
        """
        cls: Any = type(item)
        if id(item) not in self._global_ids:
            return None  # no global refers to it
        if cls.__eq__ is not object.__eq__ and cls is not SENTINEL:
            return None  # it is compared by value, so a copy will do

        attribute_types = {type(value) for value in attributes(item).values()}
        if not attribute_types <= SCALAR_TYPES:
            return None

        for name in self._names_of(item):
            if _is_constant(item, name):
                return name
        return None

    def find_generated_class(self, cls: type) -> GlobalName | None:
        """Return the path to a class that a global object has created, or None for other classes.

        For example, pint's ``units = UnitRegistry()`` creates the class ``units.Quantity``. The
        library's own pickle would tie the instances of that class to another registry.
        """
        if native_base(cls) is not object:
            return None  # it extends a built-in type
        if class_named(full_name(cls)) is cls:
            return None  # it is an ordinary class, which can be found by its name

        # Name the class through an attribute of its own that is a global, and refers back to it.
        for creator in vars(cls).values():
            for module, path in self._names_of(creator):
                is_top_level = "." not in path
                if is_top_level and attributes(creator).get(cls.__name__) is cls:
                    return GlobalName(module, f"{path}.{cls.__name__}")
        return None

    def _add_module(self, module: str) -> None:
        if module in self._searched_modules:
            return
        self._searched_modules.add(module)
        if module == SCRIPT:
            self._add_namespace(module, script_globals())
        else:
            self._add_namespace(module, globals_in(sys.modules.get(module)))

    def _add_namespace(self, module: str, variables: Mapping[str, Any], prefix: str = "") -> None:
        contents = dict(variables)
        contents.pop("_", None)  # the last result at a prompt
        self._namespaces.append(_Namespace(module, prefix, contents))
        self._global_ids.update(map(id, contents.values()))

    def _names_of(self, item: Any) -> list[GlobalName]:
        """Return all global names that refer to an object.

        Few pickles need that, and a large project has many globals, so they are indexed only now.
        """
        unindexed_namespaces = self._namespaces[self._indexed_count :]
        for namespace in unindexed_namespaces:
            for name, value in namespace.contents.items():
                global_name = GlobalName(namespace.module, f"{namespace.prefix}{name}")
                self._names_by_id[id(value)].append(global_name)
        self._indexed_count = len(self._namespaces)

        return self._names_by_id[id(item)]


def full_name(cls: type) -> str:
    """Return a class's name in the form ``module:qualname``."""
    return f"{module_of(cls)}:{cls.__qualname__}"


def script_globals() -> Mapping[str, Any]:
    """Return the globals of the running cached function's script, or else of ``__main__``."""
    scope = current_scope.get()
    if scope and scope.script:
        return scope.script
    return globals_in(sys.modules[SCRIPT])


def _is_constant(item: Any, name: GlobalName) -> bool:
    """Return whether a global is a constant, unlike a buffer that the function has filled."""
    belongs_to_library = name.module != SCRIPT and name.module not in _user_modules()
    if belongs_to_library:
        return True

    cls: type = type(item)
    if native_base(cls) not in (object, SENTINEL):
        return False  # it extends a built-in type, whose contents we cannot see

    has_upper_case_name = name.path.rpartition(".")[2].isupper()
    return has_upper_case_name or not attributes(item)


def _user_modules() -> frozenset[str]:
    """Return the names of the user's loaded modules, without the script."""
    return _find_user_modules(cache_token=len(sys.modules))  # cached until the next import


@lru_cache(1)
def _find_user_modules(cache_token: int) -> frozenset[str]:
    loaded = sys.modules.copy().items()
    names = {name for name, module in loaded if globals_in(module) and is_user_code(module)}
    return frozenset(names - {SCRIPT, "__mp_main__"})
