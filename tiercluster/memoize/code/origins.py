"""Determines where code comes from: the user's modules, a script or notebook, or a library.

A *script* is the program's main module. A *notebook* is a script without a file. A script that was
started by ``python -m`` goes by the name of its module, once it has decorated a function.
"""

from __future__ import annotations

import inspect
import os
import re
import sys
from annotationlib import Format
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from importlib.machinery import ModuleSpec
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
    is_from_script,
    module_defining,
    module_of,
    name_of,
    name_of_script,
    name_script_after_module,
    native_base,
    register_if_copied,
    set_script_origin,
)

from .projects import Home, home_at, is_project, user_home_prefixes

MAX_MODULES: Final = 4096  # modules whose origin is cached
STANDARD_LIBRARY: Final = os_path.dirname(inspect.__file__) + "/"
THIS_LIBRARY: Final = os_path.dirname(os_path.dirname(os_path.dirname(__file__))) + "/"
VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
_INSTALL_DIRECTORIES = ("/site-packages/", "/dist-packages/")
_MODULE_DICT = vars(ModuleType)["__dict__"]
# A line of an installer's RECORD that begins with a top-level package or module.
_TOP_LEVEL_NAME = r"(?m)^(\w+)(?:/|\.py,)"
_adopted: set[str] = set()  # installed packages that are the user's own; see `adopt_package`


# --- modules and functions ------------------------------------------------------------------------


def globals_in(module: object) -> dict[str, Any]:
    """Return a module's globals without loading a lazy module; empty for any other object."""
    if not issubclass(type(module), ModuleType):
        return {}
    namespace: dict[str, Any] = _MODULE_DICT.__get__(module)
    return namespace


def module_name(namespace: Mapping[str, Any]) -> str:
    """Return the name of the module with these globals, the same in every process."""
    name = namespace.get("__name__")
    if is_script(namespace):
        return name_of_script(namespace)
    return POSIX_NAMES.get(str(name)) or str(name)


def is_script(namespace: Mapping[str, Any]) -> bool:
    """Return whether these are the globals of a main module, or a worker's copy of those."""
    name = namespace.get("__name__")
    return not name or name in SCRIPTS  # a worker process may give the script another name


def directories_of(package: str) -> list[str]:
    """Return the directories of a loaded package of the user's; none for any other string."""
    namespace = globals_in(sys.modules.get(package))
    if namespace and _is_user_module(namespace):
        return list(namespace.get("__path__", ()))
    return []


def innermost(function: Any) -> Any:
    """Return the function inside all decorators, partials and bound methods."""
    function = inspect.unwrap(function)
    while isinstance(function, partial):
        function = inspect.unwrap(function.func)
    return getattr(function, "__func__", function)


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool) -> inspect.Signature:
    """Return a function's signature, or ``(*args, **kwargs)`` if it cannot be inspected.

    It may lack the annotations, whose evaluation could fail, or import a module.
    """
    try:
        if follow_wrapped:
            function = inspect.unwrap(function, stop=_has_own_signature)
        if type(function) is FunctionType:
            function = _without_annotations(function)
        return inspect.signature(
            function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
        )
    except ValueError:  # not written in Python
        return inspect.signature(lambda *args, **kwargs: None)


def _has_own_signature(wrapper: Any) -> bool:
    return hasattr(wrapper, "__signature__") or inspect.ismethod(wrapper)


def _without_annotations(function: FunctionType) -> FunctionType:
    bare = FunctionType(
        function.__code__,
        function.__globals__,
        argdefs=function.__defaults__,
        closure=function.__closure__,
        kwdefaults=function.__kwdefaults__,
    )
    vars(bare).update(vars(function))
    return bare


def _globals_of(function: Any) -> Mapping[str, Any]:
    """Return the globals of the module that defines a function or another callable."""
    inner = innermost(function)
    module = module_defining(inner)
    module_globals: Mapping[str, Any] = getattr(module, "__dict__", {})
    return getattr(inner, "__globals__", module_globals)


# --- the user's code, and libraries ---------------------------------------------------------------


def is_installed(path: str) -> bool:
    """Return whether a file belongs to Python or to a library. An editable install does not."""
    path = slashed(path)
    if path.startswith((STANDARD_LIBRARY, THIS_LIBRARY)):
        return True
    return any(directory in path for directory in _INSTALL_DIRECTORIES)


def is_in_library(path: str) -> bool:
    """Return whether a file is installed, and is not part of a package of the user's."""
    return is_installed(path) and not is_in_adopted_package(path)


def is_in_adopted_package(path: str) -> bool:
    """Return whether a file is in an installed package that is treated as the user's own code.

    That applies to a package that decorates its own functions for caching (`adopt_package`).
    """
    below_site_packages = slashed(path).rpartition("-packages/")[2]
    package = below_site_packages.partition("/")[0]
    return package in _adopted


def is_user_code(thing: FunctionType | type | ModuleType) -> bool:
    """Return whether a function, class or module is the user's own, rather than a library's.

    Keys contain a hash of the user's code, but only the names of a library's.
    """
    cls: type = type(thing)  # `isinstance` would load a lazy module
    if issubclass(cls, type):
        return _is_user_class(thing)
    if issubclass(cls, ModuleType):
        return _is_user_module(globals_in(thing))
    if isinstance(thing, FunctionType):
        # Not ``__module__``, which `functools.wraps` overwrites with the wrapped function's.
        return _is_user_module(thing.__globals__)

    # What remains is a proxy that poses as a class or a module.
    if isinstance(thing, type):
        return _is_user_class(thing)
    return _is_user_module(vars(thing))


@lru_cache(MAX_CLASSES, typed=True)  # so that it does not call the ``__eq__`` of a metaclass
def _is_user_class(cls: type) -> bool:
    if is_from_script(cls):
        return True
    name = module_of(cls)
    # A class counts as compiled if its module also defines its nearest base that is written in C.
    is_from_extension_module = module_of(native_base(cls)) == name
    # In wrapt's proxy classes, ``__module__`` is a property instead of a string.
    if is_from_extension_module or not isinstance(name, str):
        return False
    return _is_user_module(globals_in(sys.modules.get(name)) or {"__name__": name})


def is_user_frame(frame: FrameType) -> bool:
    """Return whether a frame runs the user's own code."""
    return _is_user_module(frame.f_globals)


def is_user_package(name: str) -> bool:
    """Return whether a top-level package is the user's own, without importing it."""
    module = sys.modules.get(name)
    if module is not None:
        return _is_user_module(globals_in(module) or {"__name__": name})

    spec = find_spec(name)
    if spec is None:
        return False

    globals_if_imported = {
        "__name__": name,
        "__file__": spec.origin if spec.has_location else None,
        "__path__": spec.submodule_search_locations or (),
    }
    return _is_user_module(globals_if_imported)


def _is_user_module(namespace: Mapping[str, Any]) -> bool:
    """Return whether the module with these globals is the user's own, judging by its location."""
    package = str(namespace.get("__name__")).partition(".")[0]
    # Scripts are always the user's, and so is an installed package that caches its own functions.
    if package in SCRIPTS or package in _adopted:
        return True

    # A submodule of a C extension has no file of its own, so its top-level package decides.
    location = _location_of(namespace) or _location_of(globals_in(sys.modules.get(package)))
    if location:
        return not _is_library_location(package, slashed(str(location)))
    return package not in sys.stdlib_module_names


def _location_of(namespace: Mapping[str, Any]) -> Any:
    """Return a module's file, or the first directory of a namespace package, or None."""
    return namespace.get("__file__") or next(iter(namespace.get("__path__", ())), None)


@lru_cache(MAX_MODULES)
def _is_library_location(package: str, path: str) -> bool:
    """Return whether a file of this top-level package is compiled, or was put there by pip."""
    is_compiled = path.endswith((".so", ".pyd"))
    return is_installed(path) or is_compiled or _is_vendored(package, path)


def _is_vendored(package: str, path: str) -> bool:
    """Return whether ``pip install --target`` has put a package's file outside site-packages.

    For vendor/requests/api.py, we check whether pip has left a record of "requests" in "vendor".
    """
    segments = path.removesuffix(".py").split("/")
    possible_targets = [
        "/".join(segments[:index]) for index, segment in enumerate(segments) if segment == package
    ]
    return any(package in _packages_installed_in(directory) for directory in possible_targets)


@lru_cache(MAX_MODULES)
def _packages_installed_in(directory: str) -> frozenset[str]:
    """Return the top-level packages that an installer has put into this directory."""
    packages: set[str] = set()
    with suppress(OSError, ValueError):
        for record in Path(directory).glob("*.dist-info/RECORD"):
            packages.update(re.findall(_TOP_LEVEL_NAME, record.read_text("utf-8")))
    return frozenset(packages)


def adopt_package(function: Any) -> None:
    """Treat an installed package as the user's code if it applies the cache to its own function.

    An application often runs from a Git checkout in development, but from site-packages on its
    workers. It must be the user's code in both places, or they would derive different cache keys.
    """
    namespace = _globals_of(function)
    package = module_name(namespace).partition(".")[0]
    if package in sys.stdlib_module_names or package == "tiercluster":
        return

    # If the function's module is not on the call stack, someone else is decorating the function, as
    # in ``cached(requests.get)``. Its package then remains a library.
    if _is_on_call_stack(namespace) and not _is_user_module({**namespace, "__name__": package}):
        _adopted.add(package)
        _is_user_class.cache_clear()


def _is_on_call_stack(namespace: Mapping[str, Any]) -> bool:
    """Return whether code of the module with these globals is running in this thread."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is namespace:
            return True
        frame = frame.f_back
    return False


# --- scripts and checkouts ------------------------------------------------------------------------

# What `portable_path` puts in place of these two directories.
_IN_CHECKOUT = "\0"
_IN_HOME = "\0~"

# Matches a path up to the end of its first run of "/..", such as "/a/b/../.." in "/a/b/../../c".
_UP_TO_FIRST_PARENTS = r"[^\0]*?(/\.\.)+(?=/|$)"


def script_of(function: Any) -> Mapping[str, Any]:
    """Return the globals of the script or notebook that defines a function; empty for a module."""
    namespace = _globals_of(function)
    return namespace if is_script(namespace) else {}


def file_of(script: Mapping[str, Any]) -> str | None:
    """Return the path of the script with these globals, or None."""
    # Python deletes ``__file__`` after the script's last line, while threads and exit handlers may
    # still run. The loader keeps the path.
    file: str | None = script.get("__file__") or getattr(script.get("__loader__"), "path", None)
    if not file or file == "<stdin>":
        return None
    return os_path.normpath(file)


def home_of(function: Any) -> Home:
    """Return the location of the script or notebook that defines a function.

    Python calls every script ``__main__``, so cache keys need the location to tell scripts apart.
    For a notebook, that is its working directory. An imported module has a unique name, so its
    functions get an empty location.
    """
    script_globals = script_of(function)
    if not script_globals:
        return Home()

    module = _own_module_name(script_globals)
    file = script_globals.get("__file__")
    if module is not None and file:
        return Home(checkout=_find_project_root(module, file), module=module)
    return _home_of_script(script_globals)


def _own_module_name(script_globals: Mapping[str, Any]) -> str | None:
    """Return "shop.train" after ``python -m shop.train``, or None if no name identifies the script.

    There is no such name after ``python train.py``, or for "shop.__main__".
    """
    spec = script_globals.get("__spec__")
    if not isinstance(spec, ModuleSpec):
        return None
    last_part_of_name = spec.name.rpartition(".")[2]
    return None if last_part_of_name in SCRIPTS else spec.name


def name_after_module(function: Any, home: Home) -> None:
    """If ``python -m`` has run a function's file, make it go by the name of its module."""
    file = script_of(function).get("__file__")
    if home.module and file:
        name_script_after_module(file, home.module)


def _home_of_script(script: Mapping[str, Any]) -> Home:
    return home_at(os_path.abspath(file_of(script) or os.curdir))


def checkout_of(function: Any) -> str:
    """Return the root directory of the project that defines a function, with a final slash.

    The result is empty for a function of a script, whose `Home` has that directory.
    """
    return "" if script_of(function) else checkout_with(_globals_of(function))


def checkout_with(namespace: Mapping[str, Any]) -> str:
    """Return the root directory of the project of the module or script with these globals."""
    name = module_name(namespace)
    if name == SCRIPT:
        return _home_of_script(namespace).checkout

    file = namespace.get("__file__")
    return _find_project_root(name, str(file)) if file else ""


@lru_cache(MAX_MODULES)
def _find_project_root(module: str, file: str) -> str:
    """Return the root directory of the project that contains a module, with a final slash.

    For "shop.db" in /app/src/shop/db.py, that is "/app/". The result is empty if it would be the
    root of the file system.
    """
    # Begin with the module's entry in `sys.path`, such as "/app/src".
    root = os_path.abspath(file).removesuffix("/__init__.py")
    for _ in module.split("."):
        root = os_path.dirname(root)

    # That may not be a project itself, but a project's ``src`` or the like.
    if not is_project(root, file):
        is_source_subdirectory = root.endswith("/src") or is_project(os_path.dirname(root), file)
        if is_source_subdirectory:
            root = os_path.dirname(root)

    is_file_system_root = root.endswith("/")
    return "" if is_file_system_root else root + "/"


def portable_path(path: str, checkout: str) -> str:
    """Return a path in a form that is the same for every user and every checkout of the project.

    The checkout's directory is replaced by a NUL character, which no real path has. If ``checkout``
    is "/app/", then "/app/data.csv" becomes NUL + "/data.csv". Outside the checkout, the user's
    home directory is replaced by NUL + "~". Any other text, such as "/tmp/data.csv", is unchanged.
    """
    if not os_path.isabs(path):
        return path

    for directory, placeholder in portable_directories(checkout).items():
        normalized = slashed(path)
        if "/.." in normalized:
            normalized = _resolve_leading_parents(normalized, directory)

        if f"{normalized}/".startswith(directory):
            return placeholder + normalized.removeprefix(directory.removesuffix("/"))
    return path


def portable_directories(checkout: str) -> dict[str, str]:
    """Return the directories that `portable_path` replaces, each with its placeholder.

    They end with a slash. The checkout comes first, because it is often in the home directory.
    """
    placeholders = {checkout: _IN_CHECKOUT} if checkout else {}
    for prefix in user_home_prefixes():
        placeholders.setdefault(prefix, _IN_HOME)
    return placeholders


def readable_paths(text: str) -> str:
    """Replace the placeholders of `portable_path` by "~" and ".", for a message."""
    return text.replace(_IN_HOME, "~").replace(_IN_CHECKOUT, ".")


def _resolve_leading_parents(path: str, checkout: str) -> str:
    """Simplify a path that enters the checkout through "..", and return any other unchanged.

    If ``checkout`` is "/app/", then "/app/notebooks/../data" becomes "/app/data". Such paths arise
    from ``sys.path.append("..")``.
    """
    match = re.match(_UP_TO_FIRST_PARENTS, path)
    if match is None:
        return path

    detour = match[0]  # "/app/notebooks/.."
    destination = os_path.normpath(detour)  # "/app"
    is_checkout_or_its_parent = checkout.startswith(f"{destination}/")
    if not is_checkout_or_its_parent:
        return path

    # After a symbolic link, ".." leads somewhere else than the text suggests.
    if os_path.realpath(destination) != os_path.realpath(detour):
        return path

    direct_path = destination + path.removeprefix(detour)  # "/app/data"
    is_in_checkout = f"{direct_path}/".startswith(checkout)
    return direct_path if is_in_checkout else path


# --- the names of classes -------------------------------------------------------------------------


def class_identity(cls: type, may_be_replaced: bool) -> list[str | None]:
    """Return the names that identify a class in any process.

    For a class in a module, that is like ``["shop.models:Order"]``. All scripts are called
    ``__main__``, so a script's class also gets the file name: ``["__main__:Order", "train.py"]``.

    Args:
        cls: The class.
        may_be_replaced: Accept a class whose name now belongs to a newer one, as after a reload.

    Raises:
        TypeError: The class cannot be looked up by its name.
    """
    if native_base(cls) is cls:  # implemented in C
        return [cls.__module__, cls.__qualname__]
    if not is_from_script(cls):
        return [_importable_name(cls, may_be_replaced)]

    # A worker process gets pickled copies of a script's classes, which it cannot look up by name. A
    # copy carries the names of its original, and registering the copy returns them.
    names_of_original = register_if_copied(cls)
    if names_of_original:
        full_name, file_name = names_of_original
    else:
        full_name = _importable_name(cls, may_be_replaced)
        scope = current_scope.get()  # that of the cached function that is being called, if any
        script_globals = scope.script if scope else None
        file_name = _script_file_name(script_globals)

    # After ``python -m shop.train``, the full name has "shop.train", which identifies the script.
    has_own_module_name = module_of(cls) != SCRIPT
    return [full_name] if has_own_module_name else [full_name, file_name]


def _importable_name(cls: type, may_be_replaced: bool) -> str:
    """Return the name by which a class can be looked up, as ``module:qualname``.

    Args:
        cls: The class.
        may_be_replaced: Accept a class of the user's whose name now belongs to a newer class, after
            a reload or the rerun of a notebook cell.
    """
    name = f"{module_of(cls)}:{cls.__qualname__}"
    current_class = class_named(name)
    if current_class is cls:
        return name
    if may_be_replaced and current_class is not None and is_user_code(cls):
        return name
    return name_of(cls)  # this raises TypeError if the class has no other name either


def _script_file_name(script_globals: Mapping[str, Any] | None = None) -> str | None:
    """Return the file name of a script, by default the running one; None if it has no file."""
    file = file_of(script_globals or vars(sys.modules[SCRIPT]))
    return os_path.basename(file) if file else None


def label_script_classes(container: Any = None, prefix: str = "") -> None:
    """Store the identity of each class of the running script in an attribute of that class.

    joblib's workers get pickled copies of these classes, which cannot be looked up by name. The
    attribute travels with a copy, so that workers derive the same keys as the script.

    Args:
        container: The class whose nested classes to label. By default, the script itself.
        prefix: The start of the qualified names of the classes in ``container``.
    """
    if container is None:
        container = sys.modules[SCRIPT]

    for name, value in list(vars(container).items()):
        is_class = issubclass(type(value), type)  # `isinstance` would run the code of a proxy
        # Skip imported classes, and aliases of classes that are defined elsewhere.
        if is_class and is_from_script(value) and value.__qualname__ == prefix + name:
            label_script_class(value)
            label_script_classes(value, prefix=f"{value.__qualname__}.")


def label_script_class(cls: type) -> None:
    """Store a class's name and its script's name in an attribute of the class.

    Pickled copies keep the attribute, so worker processes derive the same cache keys as the script.
    The script must define the class, now or in a moment, under the class's own name.
    """
    if not vars(cls).get("_is_protocol"):  # a Protocol would require the label of its instances
        with suppress(TypeError):  # not written in Python
            set_script_origin(cls, _script_file_name())
