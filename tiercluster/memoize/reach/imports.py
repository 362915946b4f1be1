"""Runs the imports inside a cached function before the call, so that its key covers their code.

An import runs code. So a module of the user's is imported ahead only if the call would import it
anyway, and under the same conditions. The key covers only the modules that have been imported.

The bytecode tells what every call imports (`import_ahead`). Other imports, such as one under an
``if``, are learned from a run:

1. A call misses, and imports a module while it runs. The catalog notes that for its inputs.
2. Another process misses with the same inputs, and finds the note. So its call would import that
   module, too. It does so now, and derives the key again, with the module's code and variables.

An attribute that a module's ``__getattr__`` loads on first use is treated like such a module. The
first use of a global that a ``lazy import`` has assigned is treated like an import statement.

Hashing the module's source instead would overlook what it reads while it is imported. For that
reason no result is stored if such an import has failed, or may have happened in a worker.

No key can follow an import by a computed name; see `calls.plugins`.
"""

from __future__ import annotations

import inspect
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec, resolve_name
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

from tiercluster.memoize.code.bytecode import Import, analyze
from tiercluster.memoize.code.lazy_imports import is_lazy, look_through, read_global
from tiercluster.memoize.code.libraries import read_or_empty
from tiercluster.memoize.code.origins import (
    file_of,
    globals_in,
    is_user_code,
    is_user_package,
    module_name,
)
from tiercluster.memoize.code.variable_uses import Access, Use
from tiercluster.values.classes import SCRIPT

from .packages import user_package_of
from .variables import closure_of

MAX_CALL_DEPTH: Final = 50  # of the helpers that are searched for imports
MAX_SEARCHED: Final = 20_000  # instructions of those helpers
MAX_WRAPPERS: Final = 50  # around one function

# Calls that may change the outcome of a later import: functions, and methods as of ``sys.path``.
_PROCESS_SETTERS = ("putenv", "chdir", "seed", "load_dotenv")
_MUTATING_METHODS = ("append", "insert", "extend", "update", "setdefault")
_UNKNOWN_MODULE = ModuleType("unknown")


# --- modules and their names ----------------------------------------------------------------------


def absolute_name(statement: Import, namespace: dict[str, Any]) -> str:
    """Return the absolute name of an imported module, given the importing code's globals.

    Raises:
        ImportError: The import is relative, and the code is not in a package.
    """
    return resolve_name("." * statement.level + statement.module, namespace.get("__package__"))


def first_unimported_module(name: str, statement: Import) -> str | None:
    """Return the first module that an import statement would have to load, if any.

    ``name`` is the absolute name of the module in the statement.
    """
    required = _module_with_parents(name)
    if statement.is_from:
        required += _submodule_imported_from(name, statement)
    return next((module for module in required if module not in sys.modules), None)


def _module_with_parents(name: str) -> list[str]:
    """Return the modules that an import loads in turn: "a", "a.b" and "a.b.c" for "a.b.c"."""
    parts = name.split(".")
    return [".".join(parts[:length]) for length in range(1, len(parts) + 1)]


def _submodule_imported_from(package: str, statement: Import) -> list[str]:
    """Return ``["package.x"]`` if ``from package import x`` imports a submodule, or else nothing.

    The statement does not import a submodule if the package has a global of that name.
    """
    namespace = globals_in(sys.modules.get(package))
    is_package = "__path__" in namespace
    if not is_package:
        return []

    imported_name = statement.attribute_path[0]
    submodule = f"{package}.{imported_name}"
    with suppress(ImportError, ValueError):
        if imported_name not in namespace and find_spec(submodule):
            return [submodule]
    return []


def is_loaded(name: str) -> bool:
    """Return whether a module, or an attribute that a module loads on first use, is loaded."""
    parent, _, attribute = name.rpartition(".")
    parent_globals = globals_in(sys.modules.get(parent))
    return name in sys.modules or ("__getattr__" in parent_globals and attribute in parent_globals)


def load(name: str) -> None:
    """Import a module, or read an attribute that a module loads on first use."""
    parent, _, attribute = name.rpartition(".")
    if "__getattr__" in globals_in(sys.modules.get(parent)):
        with suppress(AttributeError):  # it may be an ordinary submodule
            getattr(sys.modules[parent], attribute)
            return
    import_module(name)


def source_files(name: str) -> list[str]:
    """Return a list with the module's file, if it has one. Its parent must be imported already."""
    with suppress(ImportError, ValueError):
        spec = find_spec(name)
        if spec and spec.has_location and spec.origin:
            return [spec.origin]
    return []


def split_at_loaded_module(qualified_name: str) -> tuple[Any, list[str]]:
    """Split a dotted name into the innermost loaded module, or None, and the attributes after it.

    For example, ``shop.config.Options.rate`` gives the module ``shop.config`` and the list
    ``["Options", "rate"]``.
    """
    parts = qualified_name.split(".")
    for length in reversed(range(1, len(parts))):
        module = ".".join(parts[:length])
        if module in sys.modules:
            return sys.modules.get(module), parts[length:]
    return None, [qualified_name]


def globals_named_by_script() -> Iterator[tuple[dict[str, Any], str]]:
    """Yield the globals of the user's modules that the main script may have changed.

    For a script that contains ``config.RATE = 2``, this yields the globals of ``config`` and the
    name "RATE". It errs on the safe side: any mention of the name in the script is enough.
    """
    script_globals = globals_in(sys.modules.get(SCRIPT))
    source = read_or_empty(file_of(script_globals) or "").decode(errors="replace")
    words_in_script = set(re.findall(r"\b(?!__)\w+", source))  # except those that begin with "__"
    ids_in_script = {id(value) for value in script_globals.values()}

    for _, module in sorted(sys.modules.copy().items()):
        package = user_package_of(module)
        if not package or package == SCRIPT:
            continue

        namespace = globals_in(module)
        script_imports_module = id(module) in ids_in_script
        for name in sorted(words_in_script.intersection(namespace)):
            value = namespace[name]
            if callable(value) or globals_in(value):
                continue  # it is code or a module, and not data

            script_imports_name = name in script_globals and script_globals[name] is value
            if script_imports_module or script_imports_name:
                yield namespace, name


# --- importing ahead of the call ------------------------------------------------------------------


def import_ahead(function: Any, is_untracked: Callable[..., bool]) -> None:
    """Import the user's modules that every call of a function imports, also through helpers.

    Args:
        function: The function whose key is about to be derived.
        is_untracked: Returns whether the ``untracked`` option excludes any of the given names.
    """
    importer = _EarlyImporter(is_untracked)
    with suppress(_StopImporting):
        importer.search_callable(function, remaining_depth=MAX_CALL_DEPTH, is_always_called=True)


def may_affect_later_imports(function: FunctionType) -> bool:
    """Return whether a function may change what later imports give, as by changing `sys.path`."""
    # Find what the local names refer to, as far as that is known without importing.
    local_values = closure_of(function)
    analysis = analyze(function.__code__)
    for statement in analysis.imports:
        # Take the ``b`` of ``from a import b`` if it is loaded, or else a stand-in for a module.
        namespace = globals_in(_module_bound_by(statement.module, statement))
        imported_name = "".join(statement.attribute_path)  # empty for a plain ``import module``
        local_values[statement.variable] = namespace.get(imported_name, _UNKNOWN_MODULE)

    for use in analysis.uses:
        variables = function.__globals__ if use.is_global else local_values
        if _may_affect_imports(_value_or_unknown_module(variables, use.name), use):
            return True
    return False


def _value_or_unknown_module(variables: dict[str, Any], name: str) -> Any:
    """Return a variable's value, or a stand-in for a module if it is a pending lazy import."""
    value = read_global(variables, name)
    return _UNKNOWN_MODULE if is_lazy(value) else value


class _StopImporting(Exception):
    """Ends the search, because code may affect later imports or the search limit is reached.

    The remaining imports have to wait for the call.
    """


class _EarlyImporter:
    """Follows a function and its helpers in the order of execution, and runs their imports."""

    def __init__(self, is_untracked: Callable[..., bool]) -> None:
        self._is_untracked = is_untracked
        self._visited: set[tuple[FunctionType, bool]] = set()
        self._instructions_searched = 0

    def search_callable(self, value: Any, *, remaining_depth: int, is_always_called: bool) -> None:
        """Search the user's functions behind a callable for imports.

        Args:
            value: The callable.
            remaining_depth: How many levels of helpers may still be searched.
            is_always_called: Whether every call gets here. If not, nothing is imported, and the
                code is only checked for effects on later imports.
        """
        if remaining_depth == 0:
            return

        for function in _functions_behind(value):
            visit = (function, is_always_called)
            if visit not in self._visited and is_user_code(function):
                self._visited.add(visit)
                self._search_function(
                    function, remaining_depth=remaining_depth - 1, is_always_called=is_always_called
                )

    def _search_function(
        self, function: FunctionType, *, remaining_depth: int, is_always_called: bool
    ) -> None:
        """Run the import statements that a function would certainly run, in the same order.

        An import under an ``if`` is skipped, because the real call might never run it.

        Args:
            function: The cached function, or a helper that it calls.
            remaining_depth: How many further levels of helpers to search.
            is_always_called: Whether every call of the cached function gets to this function. If
                not, nothing is imported.
        """
        if self._instructions_searched > MAX_SEARCHED:
            raise _StopImporting
        analysis = analyze(function.__code__)
        self._instructions_searched += analysis.size

        local_values = closure_of(function)  # each import adds a name

        for event, is_unconditional in analysis.events:
            always_happens = is_always_called and is_unconditional
            if isinstance(event, Import):
                local_values[event.variable] = self._resolve_import(
                    event, function.__globals__, always_happens=always_happens
                )
            else:  # a use of a variable, which may lead to a helper with imports of its own
                variables = function.__globals__ if event.is_global else local_values
                if always_happens:
                    self._resolve_if_lazy(variables, event.name)
                value = _value_or_unknown_module(variables, event.name)
                self._search_use(event, value, remaining_depth, always_happens=always_happens)

    def _resolve_if_lazy(self, namespace: dict[str, Any], name: str) -> None:
        """Carry out the ``lazy import`` of a global that every call uses, as that use would."""
        if not is_lazy(namespace.get(name)):
            return
        if not self._is_untracked(f"{module_name(namespace)}.{name}", name):
            with suppress(Exception):  # The function will get the same error when it runs.
                namespace[name] = namespace[name].resolve()

    def _search_use(
        self, use: Use, value: Any, remaining_depth: int, *, always_happens: bool
    ) -> None:
        """Search the helper that a use of a variable, such as ``utils.load``, may call."""
        if _may_affect_imports(value, use):
            raise _StopImporting  # importing ahead of this use might give a different module

        # A function that is only put into a list or a dict may never be called.
        is_called = always_happens and use.access is not Access.PUT_IN_CONTAINER
        helper = _follow_attributes(value, use.attribute_path, load_lazy_modules=is_called)
        self.search_callable(helper, remaining_depth=remaining_depth, is_always_called=is_called)

    def _resolve_import(
        self, statement: Import, namespace: dict[str, Any], *, always_happens: bool
    ) -> Any:
        """Run an import statement ahead of a call if that is safe, and return what it would assign.

        It is safe if the module is the user's own, is not excluded by ``untracked``, and would
        certainly be imported by the call. Any other module is used only if it is already loaded.

        Args:
            statement: The import statement.
            namespace: The globals of the code that has the statement.
            always_happens: Whether every call of the cached function runs the statement.

        Returns:
            The imported module or value, or None if it is not available.
        """
        try:
            name = absolute_name(statement, namespace)  # the statement may be a relative import
            is_excluded = self._is_untracked(f"{name}.{statement.variable}", statement.variable)
            may_import = always_happens and not is_excluded
            if may_import and is_user_package(name.partition(".")[0]):
                imported_names = statement.attribute_path if statement.is_from else ()
                __import__(name, fromlist=imported_names)
        except Exception:  # noqa: BLE001 - the user's module may raise anything
            return None  # The function will get the same error when it runs.

        module = _module_bound_by(name, statement)
        return _follow_attributes(module, statement.attribute_path, load_lazy_modules=may_import)


def _module_bound_by(name: str, statement: Import) -> ModuleType | None:
    """Return the module ``a`` for ``import a.b``, and ``a.b`` for ``from a.b import c``.

    ``name`` is the name of the module in the statement. The result is None if it is not loaded.
    """
    return sys.modules.get(name if statement.is_from else name.partition(".")[0])


def _may_affect_imports(value: Any, use: Use) -> bool:
    """Return whether a use of a value may change the environment, `sys.path` or another module.

    Examples are ``os.environ["MODE"] = "test"``, ``sys.path.append(folder)`` and ``os.chdir(x)``.
    """
    last_name = use.last_name
    is_assignment = use.access is Access.WRITE

    if value is os.environ:
        return is_assignment or last_name in _MUTATING_METHODS

    if issubclass(type(value), ModuleType):
        # ``sys.path.append`` changes a global of the module, but ``numpy.append`` does not.
        mutates_global = len(use.attribute_path) > 1 and last_name in _MUTATING_METHODS
        return is_assignment or mutates_global or last_name in _PROCESS_SETTERS

    return callable(value) and last_name in _PROCESS_SETTERS  # such as ``load_dotenv()``


def _follow_attributes(value: Any, names: tuple[str, ...], *, load_lazy_modules: bool) -> Any:
    """Look up a chain of attributes without running properties. Return None if one is missing.

    With ``load_lazy_modules``, the user's modules may run their ``__getattr__`` to load a name.
    """
    for name in names:
        if load_lazy_modules and issubclass(type(value), ModuleType) and is_user_code(value):
            with suppress(Exception):  # If this fails, the function will raise the error itself.
                getattr(value, name)
        value = look_through(inspect.getattr_static(value, name, None))
    return value


def _functions_behind(value: Any) -> Iterator[FunctionType]:
    """Yield the functions that calling a value runs, from the outermost wrapper inwards.

    For a decorated function, these are the wrapper and then the original. For a class, that is its
    ``__init__``.
    """
    for _ in range(MAX_WRAPPERS):
        if value is None:
            return
        if type(value) is FunctionType:
            yield value
        value = _next_callable_inside(value)


def _next_callable_inside(value: Any) -> Any:
    """Return what a method, a partial, a class or a wrapper passes a call on to, or None."""
    value_type = type(value)
    if value_type in (MethodType, staticmethod, classmethod):
        return value.__func__
    if value_type is partial:
        return value.func
    if issubclass(value_type, type):
        return inspect.getattr_static(value, "__init__", None)
    if callable(value):
        return inspect.getattr_static(value, "__wrapped__", None)
    return None
