"""Imports a user's modules and scripts to find their cached functions, without running any."""

from __future__ import annotations

import asyncio
import gc
import inspect
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stdout
from importlib import import_module
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from tiercluster.cli.exit_codes import Code, Stop
from tiercluster.client.functions import AsyncCachedFunction, CachedFunction
from tiercluster.client.runners import Runner
from tiercluster.client.setup import api_of
from tiercluster.errors import NotCached
from tiercluster.memoize import switches
from tiercluster.memoize.keys.function_keys import prefix_in_script
from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.values.classes import SCRIPTS

_DECORATOR_NAMES = (b"cached", b"batched")

_found: list[Any] = []  # keeps the functions of finished scripts alive


class Loaded(NamedTuple):
    """The cached functions that some code has defined.

    Attributes:
        interruptions: For each module or script that did not run to its end, the reason.
    """

    functions: list[Runner]
    interruptions: dict[str, str]


def load(targets: Sequence[str]) -> Iterator[Loaded]:
    """Import all modules among the targets, and then each script. Yield the new functions of each.

    A script's functions must be examined before the next step, while the script is ``__main__``.

    Raises:
        Stop: A target does not exist, or raises an error.
    """
    if not targets:
        return
    os.environ[switches.VARIABLE] = switches.ONLY
    sys.path.insert(0, os.getcwd())
    known_ids = {id(function._runner) for function in _cached_functions()}

    def take_new_functions() -> list[Any]:
        new = {id(each._runner): each for each in _cached_functions()}
        functions = [each for runner_id, each in new.items() if runner_id not in known_ids]
        known_ids.update(new)
        _found.extend(functions)
        return sorted(functions, key=lambda function: function._runner.calls.caveats.function)

    scripts = []
    modules = []
    interruptions: dict[str, str] = {}
    for target in targets:
        if target.endswith(".ipynb"):
            raise Stop(
                Code.USAGE,
                f"{target} is a notebook, which cannot be imported. In the notebook, run "
                "print(function.explain(...).keep_command)",
            )
        module = _module_named_by(target)
        if module is None:
            scripts.append(target)
        else:
            modules.append(module)
            _import_with_submodules(module, interruptions)
    functions = take_new_functions()

    # A file has other keys if it is run as a script. Examine it that way too, if it has been.
    for function in functions:
        module = str(getattr(function, "__module__", ""))
        path = getattr(sys.modules.get(module), "__file__", None)
        is_target = _is_within(module, modules)
        if path and is_target and path not in scripts and _has_results_as_script(function, path):
            scripts.append(path)
            interruptions.pop(module, None)
    yield Loaded([function._runner for function in functions], interruptions)

    for path in dict.fromkeys(map(os.path.abspath, scripts)):
        interruptions = {}
        with _as_main_module(path) as script:
            with _running(os.path.relpath(path), interruptions):
                SourceFileLoader(script.__name__, path).exec_module(script)
            yield Loaded([function._runner for function in take_new_functions()], interruptions)


def is_in_targets(function: str, targets: Sequence[str]) -> bool:
    """After `load`, return whether a name such as "__main__.fit@train.py" belongs to a target."""
    # A file may have been used as a module or as a script, whichever way it was named here.
    modules = [_module_named_by(target) or Path(target).stem for target in targets]
    files = {Path(target).name for target in targets if target.endswith(".py")}
    for module in modules:
        is_package = hasattr(sys.modules.get(module), "__path__")
        files.add("__main__.py" if is_package else f"{module.rpartition('.')[2]}.py")

    dotted_name, _, script = function.partition("@")
    return script in files if script else _is_within(dotted_name, modules)


def _is_within(name: str, modules: Sequence[str]) -> bool:
    return any(f"{name}.".startswith(f"{module}.") for module in modules)


def _module_named_by(target: str) -> str | None:
    """Return the module that a target stands for; None if the target is a script.

    A path names a module if it is in a package. The package's parent is then added to `sys.path`.
    """
    path = Path(target).absolute()
    is_path = target.endswith((".py", "/", os.sep)) or (os.sep in target and path.is_dir())
    if not is_path:
        return target
    if path.name == "__main__.py":
        return None

    parts = [path.stem]
    root = path.parent
    while (root / "__init__.py").is_file():
        parts.insert(0, root.name)
        root = root.parent
    if len(parts) == 1 and not path.is_dir():
        return None

    # A file in a package may still be run by its path, and then imports its neighbours by name.
    sys.path += [str(each) for each in (root, path.parent) if str(each) not in sys.path]
    return ".".join(parts).removesuffix(".__init__")


def run(function: Runner, procedure: Procedure[Any]) -> Any:
    """Carry out a procedure on a function's own client, which may be asynchronous."""
    result = function.run(procedure)
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def _cached_functions() -> list[Any]:
    """Find all cached functions, even methods and those that other decorators have wrapped."""
    kinds = (CachedFunction, AsyncCachedFunction)
    return [each for each in gc.get_objects() if type(each) in kinds]


def _import_with_submodules(name: str, interruptions: dict[str, str]) -> None:
    """Import a module. For a package, also import the modules that may define cached functions."""
    with _running(name, interruptions):
        spec = find_spec(name) if all(map(str.isidentifier, name.split("."))) else None
        if spec is None:
            raise Stop(Code.NOT_FOUND, f"no module {name} is installed, or in this directory")

        # Unlike `import_module`, this leaves the module loaded if it stops at a cached function.
        if name not in sys.modules:
            module = sys.modules[name] = module_from_spec(spec)
            parent, _, child = name.rpartition(".")
            if parent:
                setattr(import_module(parent), child, module)
            if spec.loader is not None:
                spec.loader.exec_module(module)

    for directory in getattr(sys.modules.get(name), "__path__", ()):
        for path in sorted(Path(directory).rglob("*.py")):
            parts = path.relative_to(directory).with_suffix("").parts
            is_module = all(map(str.isidentifier, parts)) and parts[-1] != "__main__"
            if is_module and any(word in path.read_bytes() for word in _DECORATOR_NAMES):
                submodule = ".".join((name, *parts)).removesuffix(".__init__")
                try:
                    if submodule not in sys.modules:
                        _import_with_submodules(submodule, interruptions)
                except Stop as error:  # The user has not asked for this module by name.
                    interruptions[submodule] = error.message


@contextmanager
def _running(name: str, interruptions: dict[str, str]) -> Iterator[None]:
    """Run the user's code without arguments, with its output on stderr, and note if it stops."""
    arguments = sys.argv
    sys.argv = [name]
    try:
        with redirect_stdout(sys.stderr):
            yield
    except NotCached:
        interruptions[name] = "importing it calls a cached function, so the rest of it was not run"
    except SystemExit:
        interruptions[name] = "importing it exits, so the rest of it was not run"
    except Stop:
        raise
    except Exception as error:  # raised by the user's code
        raise Stop(Code.USAGE, f"cannot import {name}: {type(error).__name__}: {error}") from error
    finally:
        sys.argv = arguments


@contextmanager
def _as_main_module(path: str) -> Iterator[ModuleType]:
    """Yield an empty module for a script, as a worker of `multiprocessing` would set it up.

    Its functions then have the script's keys, but ``if __name__ == "__main__"`` is false.
    """
    if not os.path.isfile(path):
        raise Stop(Code.NOT_FOUND, f"no script {path}")

    script = ModuleType("__mp_main__")
    script.__file__ = path
    if Path(path).name == "__main__.py":  # for the relative imports of ``python -m package``
        script.__package__ = _module_named_by(os.path.dirname(path) + os.sep)
    replaced: dict[str, ModuleType] = {
        name: sys.modules[name] for name in SCRIPTS if name in sys.modules
    }
    for name in SCRIPTS:
        sys.modules[name] = script
    sys.path.insert(0, os.path.dirname(path))
    try:
        yield script
    finally:
        sys.path.remove(os.path.dirname(path))
        del sys.modules[script.__name__]
        sys.modules.update(replaced)


def _has_results_as_script(function: Any, path: str) -> bool:
    client, original, _caching = function.__made_of__()
    prefix = prefix_in_script(original, os.path.abspath(path))
    return bool(run(function._runner, scans.all_keys(api_of(client), prefix, most=1)))
