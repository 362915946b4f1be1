"""How to start a child process that runs Python: its command, and its environment.

A child imports the same tiercluster as its parent. It does not search the current directory or the
directory of the parent's script, where a file named like a module may be another user's code.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from contextlib import suppress

_ROOT = os.path.abspath(os.path.join(__file__, "../../.."))  # contains the package tiercluster


def interpreter() -> str:
    """Return the path of this Python's executable.

    In a frozen program, or under uWSGI, `sys.executable` would start the program again instead.
    """
    own = sys.executable or ""
    is_python = os.path.basename(own).lower().startswith("python") and not hasattr(sys, "frozen")
    if is_python and os.path.exists(own):
        return own
    return f"{sys.base_exec_prefix}/bin/python{sys.version_info.major}.{sys.version_info.minor}"


def python_command(*arguments: str) -> tuple[str, ...]:
    """Return the command line that starts this Python. Run it with `python_environment`."""
    return sys.executable, "-P", *(["-s"] if sys.flags.no_user_site else []), *arguments


def python_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of ``environ`` with the PYTHONPATH that a child process needs."""
    given = "" if sys.flags.ignore_environment else environ.get("PYTHONPATH", "")
    configured = [os.path.normpath(path) for path in given.split(os.pathsep) if os.path.isabs(path)]
    added, installed = _split_search_path()
    implicit = _implicit_directories([path for path in added if path not in configured], given)
    # Directories that the program has added come last: they may hold a dependency, but must not
    # hide Python's own modules.
    paths = [*configured, *installed, *(p for p in added if os.path.realpath(p) not in implicit)]
    if _ROOT not in (*configured, *installed):
        paths.insert(len(configured), _ROOT)
    usable = (path for path in dict.fromkeys(paths) if os.pathsep not in path)
    return {**environ, "PYTHONPATH": os.pathsep.join(usable)}


def _split_search_path() -> tuple[list[str], list[str]]:
    """Return the absolute entries of `sys.path` before the standard library, and the rest."""
    paths = [path for path in sys.path if isinstance(path, str) and os.path.isabs(path)]
    library = os.path.dirname(os.__file__)
    at = paths.index(library) if library in paths else 0
    return paths[:at], paths[at:]


def _implicit_directories(added: list[str], given: str) -> set[str]:
    """Return the real paths of the directories that Python has put on `sys.path` implicitly.

    Python searches them only because -P was not given, or because PYTHONPATH has relative entries.
    The program may have changed its working directory since it started.

    Args:
        added: The entries before the standard library, except PYTHONPATH's absolute entries.
        given: The value of PYTHONPATH.
    """
    main = sys.modules.get("__main__")
    spec = getattr(main, "__spec__", None)
    file = getattr(main, "__file__", None)
    scripts = [*sys.argv[:1], *([file] if file and spec is None else [])]  # only `file` is absolute
    # Python does not record the directory in which it started. It derives entries from it: one for
    # -m, and the relative ones of PYTHONPATH. It searched them before the program could add any, so
    # they come first in its cache of finders.
    is_module = spec is not None and spec.name != "__main__" and not sys.flags.safe_path
    entries = given.split(os.pathsep) if given else []
    count = len({os.path.normpath(path) for path in entries if not os.path.isabs(path)})
    if is_module:
        count += 1
    searched = dict.fromkeys([*sys.path_importer_cache, *reversed(added)])
    directories = [path for path in searched if path in added and not path.endswith(".zip")]
    found = set(map(os.path.realpath, directories[:count]))
    for script in scripts:
        with suppress(OSError):  # the current directory was removed
            found.add(os.path.dirname(os.path.realpath(script)))
    with suppress(OSError):
        found.add(os.getcwd())
    return found
