"""Imports inside functions: which of them may be carried out before the call, to derive its key.

An import runs code. So a module of the user's is imported ahead only if the call would import it
anyway, and in the same surroundings. The reach follows only what has been imported.

The bytecode tells what every call imports (`import_ahead`). Other imports, such as one under an
``if``, are learned from a run:

1. A call misses, and imports a module while it runs. The catalog notes that for its inputs.
2. Another process misses with the same inputs, and finds the note. So its call would import that
   module, too. It does so now, and derives the key again, with the module's code and variables.

Counting the module by its source instead would overlook what it reads while it is imported. For
that reason no result is stored if such an import has failed, or may have happened in a worker.

No key can follow an import by a computed name. Such a run depends on `loaded_modules` instead,
and on the variables that a walk of each plugin's source finds (`as_function`).
"""

from __future__ import annotations

import inspect
import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from importlib.util import find_spec, resolve_name
from itertools import count, filterfalse
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.memoize.caveats import UNNOTICED, Caveat
from tiercluster.memoize.code.bytecode import Access, Import, Use, analyze
from tiercluster.memoize.code.libraries import read_or_empty
from tiercluster.memoize.code.origins import (
    MAX_MODULES,
    directories_of,
    file_of,
    globals_in,
    is_in_library,
    is_user_code,
    is_user_package,
)
from tiercluster.memoize.hashing.fingerprints import LRU_CACHE_WRAPPER
from tiercluster.memoize.inputs.files import status_of
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import SCRIPT

from .packages import package_with
from .variables import closure_of

MAX_CALL_DEPTH: Final = 50  # of the helpers that are searched for imports
MAX_SEARCHED: Final = 20_000  # instructions of those helpers
MAX_WRAPPERS: Final = 50  # around one function

# Calls that change the surroundings of an import: functions, and methods as of ``sys.path``.
_SETTERS = ("putenv", "chdir", "seed", "load_dotenv")
_MUTATORS = ("append", "insert", "extend", "update", "setdefault")
_SOME_MODULE = ModuleType("unknown")
_BEGAN_NS = time.time_ns()
_loaded: Recent[str, tuple[object, int]] = Recent(MAX_MODULES)  # see `_loaded_at`


def absolute_name(statement: Import, known: dict[str, Any]) -> str:
    """Return the absolute name of an imported module, given the importing code's globals.

    Raises:
        ImportError: The import is relative, and the code is in no package.
    """
    return resolve_name("." * statement.level + statement.module, known.get("__package__"))


def first_unimported(name: str, statement: Import) -> str | None:
    """Return the first module that an import would execute, or None if all are loaded."""
    parts = name.split(".")
    needed = [".".join(parts[: at + 1]) for at in range(len(parts))]
    known = globals_in(sys.modules.get(name))
    if statement.is_from and "__path__" in known and statement.path[0] not in known:
        with suppress(ImportError, ValueError):
            if find_spec(submodule := f"{name}.{statement.path[0]}"):
                needed.append(submodule)
    return next((module for module in needed if module not in sys.modules), None)


def source_files(name: str) -> list[str]:
    """Return a list with the module's file, if it has one. Its parent must be imported already."""
    with suppress(ImportError, ValueError):
        if (spec := find_spec(name)) and spec.has_location and spec.origin:
            return [spec.origin]
    return []


def loaded_modules(plugins: Iterable[str], is_keyed: Callable[[str], bool]) -> dict[str, Any]:
    """Return the globals of the ``plugins`` and of the user's other loaded modules, by file.

    This leaves out the script, and the packages whose files the key has already (``is_keyed``).
    """
    found = {path: {"__name__": path, "__file__": path} for path in plugins}  # as after `runpy`
    for module in list(sys.modules.values()):
        path = file_of(globals_in(module)) or ""
        if (package := package_with(module)) in ("", SCRIPT) or is_keyed(package):
            found.pop(path, None)
        elif path:
            found[path] = globals_in(module)
    return found


def unedited(paths: set[str]) -> set[str]:
    """Return the paths; raise SerializationError if a file no longer holds the loaded code."""
    for known in map(globals_in, sys.modules.copy().values()):
        status = status_of(path) if (path := file_of(known) or "") in paths else None
        if status and status.st_ctime_ns > _loaded_at(path, known):
            raise SerializationError(f"{path} was edited after its import; reload it, or restart")
    return paths


def sought_in_vain(names: set[str]) -> Iterator[str]:
    """Yield the paths at which the user could add those of these modules that are not loaded."""
    for name in names.difference(sys.modules):
        parent, _, last = name.rpartition(".")
        folders = directories_of(parent) if parent else sys.path
        paths = (os_path.join(folder, last + end) for folder in folders for end in ("", ".py"))
        yield from filterfalse(is_in_library, paths)


def module_and_path(qualified: str) -> tuple[Any, list[str]]:
    """Split a dotted name into the innermost loaded module, or None, and the remaining names."""
    splits = (qualified.rsplit(".", dots) for dots in range(1, qualified.count(".") + 1))
    module, *path = next((split for split in splits if split[0] in sys.modules), ["", qualified])
    return sys.modules.get(module), path


def files_behind(names: Iterable[str]) -> set[str]:
    """Return the files of the loaded modules that names such as ``a.b`` or ``a.b:Net`` lead to."""
    splits = (module_and_path(f"{name}.__name__".replace(":", ".")) for name in names)
    modules = (globals_in(module) for module, path in splits if path[0] in globals_in(module))
    return set(filter(None, map(file_of, modules)))


def source_naming(plugin: str, known: dict[str, Any], words: set[str]) -> bytes:
    """Return source code that uses those functions and classes of a plugin that are in words.

    ``plugin`` is the path of a module with the globals ``known``, or a name like ``envs:Grid``.
    """
    if not os_path.isabs(plugin):
        return f"from {plugin.replace(':', ' import ')}".encode()
    return "\n".join(["", *sorted(word for word in words if callable(known.get(word)))]).encode()


def as_function(path: str, source: bytes, known: dict[str, Any]) -> FunctionType | None:
    """Return a function whose body is a module's source, only to be walked; None if invalid."""
    # An import skips the block under ``if __name__ == "__main__":``.
    source = re.sub(rb"(?m)^if __name__ *==.*(\n([ \t\r#].*)?$)*", b"", source)
    with suppress(SyntaxError, ValueError):
        # A walk follows names, so ``import *`` becomes an import of all that the code uses.
        used = ", ".join(["__name__", *analyze(compile(source, path, "exec")).names_read])
        source = re.sub(rb"\bimport *\*", f"import {used}".encode(), source)
        return FunctionType(compile(source, path, "exec"), known)
    return None


def shared_variables() -> Iterator[tuple[dict[str, Any], str]]:
    """Yield the variables of the user's modules that the script names, and so may have set.

    A plugin may read them. Each comes as the globals of its module, and its name.
    """
    script = globals_in(sys.modules.get(SCRIPT))
    source = read_or_empty(file_of(script) or "").decode(errors="replace")
    words = set(re.findall(r"\b(?!__)\w+", source))
    held = set(map(id, script.values()))
    for _, module in sorted(sys.modules.copy().items()):
        if package_with(module) not in ("", SCRIPT):
            for name in sorted(words.intersection(known := globals_in(module))):
                is_data = not (callable(known[name]) or globals_in(known[name]))
                if is_data and (id(module) in held or script.get(name, script) is known[name]):
                    yield known, name


def filled_memos() -> set[Any]:
    """Return the functions under `functools.cache` in the user's modules that hold any result."""
    modules = map(globals_in, filter(package_with, sys.modules.copy().values()))
    held = (value for known in modules for value in list(known.values()))
    memos: list[Any] = [value for value in held if type(value) is LRU_CACHE_WRAPPER]
    return {memo for memo in memos if memo.cache_info().currsize}


def _loaded_at(path: str, known: dict[str, Any]) -> int:
    """Return a Unix time in nanoseconds at which a module's file is taken to match its code."""
    # A reload replaces the spec. A script has none, but ``%run`` replaces its definitions.
    of_script = (value for value in list(known.values()) if package_with(value) == SCRIPT)
    mark = known.get("__spec__") or next(of_script, None)
    if (loaded := _loaded.get(path)) is None or loaded[0] is not mark:
        compiled = status_of(known.get("__cached__") or "")  # an import renews that file
        at_latest = _BEGAN_NS if known.get("__name__") == SCRIPT and not loaded else time.time_ns()
        loaded = mark, max(compiled.st_ctime_ns, _BEGAN_NS) if compiled else at_latest
        _loaded.put(path, loaded)
    return loaded[1]


class Workers:
    """Detects whether any worker process has existed since this object was created.

    It sees the workers of `multiprocessing`, on which `concurrent.futures`, joblib and PyTorch
    build.
    """

    def __init__(self) -> None:
        self._were_alive, self._made = self._state()

    def have_existed(self) -> bool:
        return self._were_alive or self._state()[1] != self._made

    @staticmethod
    def _state() -> tuple[bool, str]:
        if (process := sys.modules.get("multiprocessing.process")) is None:
            return False, repr(count(1))  # as its counter begins
        # A pool in a ``with`` leaves no trace but in the counter that numbers the processes.
        return bool(process.active_children()), repr(vars(process).get("_process_counter"))


def import_ahead(function: Any, leaves_out: Callable[..., bool]) -> list[Caveat]:
    """Import the user's modules that every call of a function imports, also through helpers.

    Args:
        function: The function whose key is about to be derived.
        leaves_out: Tells whether any of the given names is untracked.

    Returns:
        A warning for each import that has failed.
    """
    ahead = _Ahead(leaves_out)
    with suppress(_Prepares):
        ahead.follow(function, MAX_CALL_DEPTH, is_called=True)
    return ahead.warnings


def may_prepare(function: FunctionType) -> bool:
    """Return whether a function may affect later imports, as by changing `sys.path`."""
    code = analyze(function.__code__)
    variables = closure_of(function)
    for statement in code.imports:
        name = statement.module if statement.is_from else statement.module.partition(".")[0]
        known = globals_in(sys.modules.get(name))
        variables[statement.variable] = known.get("".join(statement.path), _SOME_MODULE)
    return any(
        _prepares((function.__globals__ if use.is_global else variables).get(use.name), use)
        for use in code.uses
    )


class _Prepares(Exception):
    """Ends the search, because code may affect later imports or the search limit is reached.

    The remaining imports have to wait for the call.
    """


class _Ahead:
    def __init__(self, leaves_out: Callable[..., bool]) -> None:
        self.warnings: list[Caveat] = []
        self._leaves_out = leaves_out
        self._followed: set[tuple[FunctionType, bool]] = set()
        self._searched = 0

    def follow(self, value: Any, levels: int, *, is_called: bool) -> None:
        """Search the functions behind a callable for imports.

        Args:
            value: The callable.
            levels: How many levels of helpers may still be searched.
            is_called: Every call gets here. Otherwise nothing is imported, and the code is only
                checked for effects on later imports.
        """
        if not levels:
            return
        for function in _functions_in(value):
            if (function, is_called) not in self._followed and is_user_code(function):
                self._followed.add((function, is_called))
                self._go_through(function, levels - 1, is_called)

    def _go_through(self, function: FunctionType, levels: int, is_called: bool) -> None:
        if self._searched > MAX_SEARCHED:
            raise _Prepares
        self._searched += analyze(function.__code__).size
        known = function.__globals__
        variables = closure_of(function)
        for step, is_always_run in analyze(function.__code__).events:
            is_certain = is_called and is_always_run
            if isinstance(step, Import):
                variables[step.variable] = self._imported(step, known, is_certain)
                continue
            value = (known if step.is_global else variables).get(step.name)
            if _prepares(value, step):
                raise _Prepares
            is_certain &= step.access is not Access.COLLECT
            self.follow(_reached(value, step.path, is_certain), levels, is_called=is_certain)

    def _imported(self, statement: Import, known: dict[str, Any], is_certain: bool) -> Any:
        """Return the value that an import statement would bind, or None if it is unavailable.

        The import is executed only for a tracked module of the user's, and only if every call
        reaches the statement (``is_certain``). A failure becomes a warning. ``known`` holds the
        globals of the importing code.
        """
        try:
            name = absolute_name(statement, known)
            package = name.partition(".")[0]
            qualified = f"{name}.{statement.variable}"
            is_wanted = is_certain and not self._leaves_out(qualified, statement.variable)
            if is_wanted and is_user_package(package):
                __import__(name, fromlist=statement.path if statement.is_from else ())
        except Exception as error:  # noqa: BLE001 - the user's module may raise anything
            failure = f"{statement.module or '.'}: {error!r}"
            self.warnings.append(Caveat(UNNOTICED, failure, "Mend that import"))
            return None
        module = sys.modules.get(name if statement.is_from else package)
        return _reached(module, statement.path, is_wanted)


def _prepares(value: Any, use: Use) -> bool:
    """Return whether a use changes the environment, the search path or another module."""
    last = (use.name, *use.path)[-1]
    if value is os.environ:
        return use.access is Access.WRITE or last in _MUTATORS
    if issubclass(type(value), ModuleType):
        is_mutation = len(use.path) > 1 and last in _MUTATORS  # not ``numpy.append``
        return use.access is Access.WRITE or is_mutation or last in _SETTERS
    return callable(value) and last in _SETTERS


def _reached(value: Any, path: tuple[str, ...], may_load: bool) -> Any:
    """Follow a chain of attributes, or return None. Only the user's lazy modules run any code."""
    for name in path:
        if may_load and issubclass(type(value), ModuleType) and is_user_code(value):
            with suppress(Exception):  # if it fails, the function will find out
                getattr(value, name)
        value = inspect.getattr_static(value, name, None)
    return value


def _functions_in(value: Any) -> Iterator[FunctionType]:
    """Yield the functions that calling a value runs, from the outermost wrapper inwards."""
    for _ in range(MAX_WRAPPERS):
        kind = type(value)
        if kind is FunctionType:
            yield value
        if kind in (MethodType, staticmethod, classmethod):
            value = value.__func__
        elif kind is partial:
            value = value.func
        elif callable(value):
            inside = "__init__" if issubclass(kind, type) else "__wrapped__"
            value = inspect.getattr_static(value, inside, None)
        else:
            return
