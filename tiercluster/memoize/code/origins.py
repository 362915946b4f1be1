"""Where code comes from: the user's modules, a script or notebook, or an installed library.

A *script* is the program's main module. A *notebook* is a script without a file.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from importlib.util import find_spec
from pathlib import Path
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final

from tiercluster.platforms.paths import POSIX_NAMES, os_path, slashed
from tiercluster.values.classes import (
    MAX_CLASSES,
    SCRIPT,
    SCRIPTS,
    class_named,
    current_scope,
    module_of,
    name_of,
    native_base,
    note_copy,
    set_label,
)

from .projects import Home, home_at, is_project

MAX_MODULES: Final = 4096  # modules whose origin is cached
STANDARD_LIBRARY: Final = os_path.dirname(inspect.__file__) + "/"
THIS_LIBRARY: Final = os_path.dirname(os_path.dirname(os_path.dirname(__file__))) + "/"
VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
_INSTALLED = ("/site-packages/", "/dist-packages/")
_MODULE_DICT = vars(ModuleType)["__dict__"]
_adopted: set[str] = set()  # see `adopt_package`


def globals_in(module: object) -> dict[str, Any]:
    """Return a module's globals without loading a lazy module; empty for any other object."""
    is_module = issubclass(type(module), ModuleType)
    known: dict[str, Any] = _MODULE_DICT.__get__(module) if is_module else {}
    return known


def definitions_in(module: str, texts: Iterable[str]) -> set[str]:
    """Return the callables of a loaded module that these strings name, as in ``envs.grid:Grid``."""
    known = globals_in(sys.modules.get(module))
    words = {word for text in texts if text != module for word in re.split("[.:]", text)}
    return {f"{module}:{word}" for word in words if callable(known.get(word))}


def is_installed(path: str) -> bool:
    """Whether this file belongs to Python or to a library. An editable install does not."""
    path = slashed(path)
    return path.startswith((STANDARD_LIBRARY, THIS_LIBRARY)) or any(p in path for p in _INSTALLED)


def is_in_library(path: str) -> bool:
    """Return whether a file is installed, and is not part of a package of the user's."""
    return is_installed(path) and not is_in_adopted_package(path)


def is_in_adopted_package(path: str) -> bool:
    """Return whether a file is in an installed package that is treated as the user's own code.

    That applies to a package that decorates its own functions for caching (`adopt_package`).
    """
    return slashed(path).rpartition("-packages/")[2].partition("/")[0] in _adopted


def directories_of(package: str) -> list[str]:
    """Return the directories of a loaded package of the user's; none for any other string."""
    known = globals_in(sys.modules.get(package))
    return list(known.get("__path__", ())) if known and _is_users_module(known) else []


def is_user_code(thing: FunctionType | type | ModuleType) -> bool:
    """Return whether this is the user's own code, whose contents are hashed into keys.

    Of a library's code, only the name is hashed.
    """
    kind: type = type(thing)  # `isinstance` would load a lazy module
    if issubclass(kind, type):
        return _is_users_class(thing)
    if issubclass(kind, ModuleType):
        return _is_users_module(globals_in(thing))
    if isinstance(thing, FunctionType):
        # Not ``__module__``, which `functools.wraps` overwrites with the wrapped function's.
        return _is_users_module(thing.__globals__)
    return _is_users_class(thing) if isinstance(thing, type) else _is_users_module(vars(thing))


@lru_cache(MAX_CLASSES)
def _is_users_class(kind: type) -> bool:
    if module_of(native_base(kind)) == module_of(kind):  # of an extension
        return False
    if not isinstance(name := module_of(kind), str):  # a property, in the proxies of wrapt
        return False
    return _is_users_module(globals_in(sys.modules.get(name)) or {"__name__": name})


def is_user_frame(frame: FrameType) -> bool:
    """Return whether a frame runs the user's own code."""
    return _is_users_module(frame.f_globals)


def _is_users_module(namespace: Mapping[str, Any]) -> bool:
    package = _package_of(namespace)
    if package in SCRIPTS or package in _adopted:
        return True
    # A submodule of an extension has no file of its own.
    for candidate in (namespace, globals_in(sys.modules.get(package))):
        if path := candidate.get("__file__") or next(iter(candidate.get("__path__", ())), None):
            return not _is_library(package, slashed(str(path)))
    return package not in sys.stdlib_module_names


@lru_cache(MAX_MODULES)
def _is_library(package: str, path: str) -> bool:
    if is_installed(path) or path.endswith((".so", ".pyd")):
        return True
    # ``pip install --target`` puts libraries anywhere, even beside the user's modules.
    segments = path.removesuffix(".py").split("/")
    roots = ("/".join(segments[:at]) for at, segment in enumerate(segments) if segment == package)
    return any(package in _installed_in(root) for root in roots)


@lru_cache(MAX_MODULES)
def _installed_in(directory: str) -> frozenset[str]:
    """Return the top-level packages that an installer has put into this directory."""
    found = set[str]()
    with suppress(OSError, ValueError):
        for record in Path(directory).glob("*.dist-info/RECORD"):
            found.update(re.findall(r"(?m)^(\w+)(?:/|\.py,)", record.read_text("utf-8")))
    return frozenset(found)


def _package_of(namespace: Mapping[str, Any]) -> str:
    return str(namespace.get("__name__")).partition(".")[0]


def is_user_package(name: str) -> bool:
    """Return whether a top-level package is the user's own, without importing it."""
    if (module := sys.modules.get(name)) is not None:
        return _is_users_module(globals_in(module) or {"__name__": name})
    if (spec := find_spec(name)) is None:
        return False
    file = spec.has_location and spec.origin
    path = spec.submodule_search_locations or ()
    return _is_users_module({"__name__": name, "__file__": file, "__path__": path})


def innermost(function: Any) -> Any:
    """Return the function inside all decorators, partials and bound methods."""
    while isinstance(function := inspect.unwrap(function), partial):
        function = function.func
    return getattr(function, "__func__", function)


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool) -> inspect.Signature:
    """Return a function's signature, or ``(*args, **kwargs)`` if it cannot be inspected."""
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped)
    except ValueError:  # not written in Python
        return inspect.signature(lambda *args, **kwargs: None)


def _globals_of(function: Any) -> Mapping[str, Any]:
    inner = innermost(function)
    known: Mapping[str, Any] = getattr(sys.modules.get(module_of(inner)), "__dict__", {})
    return getattr(inner, "__globals__", known)


def adopt_package(function: Any) -> None:
    """Treat an installed package as the user's if it is decorating its own function right now.

    An application is often installed on its workers, and must have the same keys as its checkout.
    """
    known = _globals_of(function)
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals is not known:
        frame = frame.f_back
    is_standard = _package_of(known) in (*sys.stdlib_module_names, "tiercluster")
    if frame is not None and not is_standard and not _is_users_module(known):
        _adopted.add(_package_of(known))
        _is_users_class.cache_clear()


def module_name(namespace: Mapping[str, Any]) -> str:
    """Return the name of the module with these globals, the same in every process."""
    name = namespace.get("__name__") or SCRIPT
    return SCRIPT if name in SCRIPTS else POSIX_NAMES.get(name) or str(name)


def home_of(function: Any) -> Home:
    """Return the location of the script or notebook that defines a function.

    This tells apart programs that are all called ``__main__``. A notebook's location is its working
    directory. For a function of an imported module, the `Home` is empty.
    """
    script = script_of(function)
    return _home_with(script) if script else Home()


def _home_with(script: Mapping[str, Any]) -> Home:
    return home_at(os_path.abspath(file_of(script) or ""))


def script_of(function: Any) -> Mapping[str, Any]:
    """Return the globals of the script or notebook that defines a function; empty for a module."""
    known = _globals_of(function)
    return known if module_name(known) == SCRIPT else {}


def checkout_of(function: Any) -> str:
    """Return the root directory of the project that defines a function, with a final slash.

    The result is empty for a function of a script, whose `Home` has that directory.
    """
    return "" if script_of(function) else checkout_with(_globals_of(function))


def checkout_with(known: Mapping[str, Any]) -> str:
    """Return the root directory of the project of the module or script with these globals."""
    if (name := module_name(known)) == SCRIPT:
        return _home_with(known).checkout
    file = known.get("__file__")
    return _checkout(name, str(file)) if file else ""


@lru_cache(MAX_MODULES)
def _checkout(module: str, file: str) -> str:
    root = os_path.abspath(file).removesuffix("/__init__.py")
    for _ in module.split("."):
        root = os_path.dirname(root)
    above = os_path.dirname(root)
    if not is_project(root, file) and (root.endswith("/src") or is_project(above, file)):
        root = above
    return "" if root.endswith("/") else root + "/"


def portable_path(path: str, checkout: str) -> str:
    """Return a path in a form that is the same in every checkout of the project.

    The checkout's directory is replaced by a NUL, which no real path has. A path outside the
    checkout is unchanged.
    """
    name = slashed(path)
    if checkout and "/.." in name:
        name = _without_detour(name, checkout)
    is_inside = checkout and (name + "/").startswith(checkout)
    return "\0" + name[len(checkout) - 1 :] if is_inside else path


def _without_detour(path: str, checkout: str) -> str:
    """Shorten a path that reaches the checkout through "..", as with that entry in `sys.path`."""
    detour = re.match(r"[^\0]*?(/\.\.)+(?=/|$)", path)
    if detour is None or not checkout.startswith(f"{os_path.normpath(detour[0])}/"):
        return path
    start = os_path.normpath(detour[0])
    direct = start + path[detour.end() :]
    is_same = os_path.realpath(start) == os_path.realpath(detour[0])  # not so after a link
    return direct if is_same and f"{direct}/".startswith(checkout) else path


def file_of(script: Mapping[str, Any]) -> str | None:
    """Return the path of the script with these globals, or None.

    It falls back to the loader's path, because Python deletes ``__file__`` after the script's last
    line, while threads and exit handlers still run.
    """
    file: str | None = script.get("__file__") or getattr(script.get("__loader__"), "path", None)
    return file and (None if file == "<stdin>" else os_path.normpath(file))


def class_identity(kind: type, may_be_replaced: bool) -> list[str | None]:
    """Return a class's module and name, and for a script's class also the script's name.

    A pickled copy of the class in a worker process carries these in an attribute, which
    `label_script_classes` has set.
    """
    if native_base(kind) is kind:
        return [kind.__module__, kind.__qualname__]
    if module_of(kind) != SCRIPT:
        return [_name_of(kind, may_be_replaced)]
    if label := note_copy(kind):
        return [*label]
    scope = current_scope.get()
    return [_name_of(kind, may_be_replaced), _script_name(scope.script if scope else {})]


def _name_of(kind: type, may_be_replaced: bool) -> str:
    """Return the name by which a class can be looked up, as ``module:qualname``.

    Args:
        kind: The class.
        may_be_replaced: Accept a class of the user's whose name now belongs to a newer class, after
            a reload or the rerun of a cell.
    """
    found = class_named(name := f"{module_of(kind)}:{kind.__qualname__}")
    is_known = found is kind or (may_be_replaced and found is not None and is_user_code(kind))
    return name if is_known else name_of(kind)


def _script_name(script: Mapping[str, Any]) -> str | None:
    """Return a script's file name; None if it has no file.

    ``script`` holds the script's globals. If it is empty, the running script is meant.
    """
    file = file_of(script or vars(sys.modules[SCRIPT]))
    return file and os_path.basename(file)


def label_script_classes(within: Any = None, outer: str = "") -> None:
    """Let worker processes derive the same keys as the script for instances of its classes.

    Each class at the script's top level, or nested in such a class, gets a *label*: an attribute
    with the names of the class and of the script.

    joblib's workers get pickled copies of these classes, which cannot be looked up by name and have
    lost even the ``<locals>`` in their names. The label travels with a copy, so that workers derive
    the same keys as the script.
    """
    for name, kind in list(vars(sys.modules[SCRIPT] if within is None else within).items()):
        is_class = issubclass(type(kind), type)  # `isinstance` would run the code of a proxy
        if is_class and module_of(kind) == SCRIPT and kind.__qualname__ == outer + name:
            label_script_class(kind)
            label_script_classes(kind, f"{kind.__qualname__}.")


def label_script_class(kind: type) -> None:
    """Store a class's name and its script's name in an attribute of the class.

    Pickled copies keep the attribute, so worker processes derive the same cache keys as the script.

    The script must define the class, now or in a moment, under the class's own name.
    """
    if not vars(kind).get("_is_protocol"):  # a Protocol would require the label of its instances
        with suppress(TypeError):  # not written in Python
            set_label(kind, _script_name({}))
