"""How to start a child process that runs Python: its command, and its environment.

A child imports the same tiercluster as its parent. It does not search the current directory or the
directory of the parent's script, where a file named like a module may be another user's code.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

_ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))  # contains this package


def python_command(*arguments: str) -> tuple[str, ...]:
    """The command for this interpreter; run it with `python_environment`."""
    return sys.executable, "-P", *(["-s"] if sys.flags.no_user_site else []), *arguments


def python_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """``environ`` with the module search path of a child."""
    given = "" if sys.flags.ignore_environment else environ.get("PYTHONPATH", "")
    configured = [os.path.normpath(path) for path in given.split(os.pathsep) if os.path.isabs(path)]
    added, installed = _split_search_path()
    # Directories that the program has added come last: they may hold a dependency, but must not
    # hide Python's own modules.
    paths = [*configured, *installed, *(path for path in added if not _is_implicit(path))]
    if _ROOT not in (*configured, *installed):
        paths.insert(len(configured), _ROOT)
    usable = (path for path in dict.fromkeys(paths) if os.pathsep not in path)
    return {**environ, "PYTHONPATH": os.pathsep.join(usable)}


def _split_search_path() -> tuple[list[str], list[str]]:
    """The absolute entries of `sys.path`: those before the standard library, and the rest."""
    paths = [path for path in sys.path if isinstance(path, str) and os.path.isabs(path)]
    library = os.path.dirname(os.__file__)
    at = paths.index(library) if library in paths else 0
    return paths[:at], paths[at:]


def _is_implicit(path: str) -> bool:
    """Whether it is a directory that Python searches only because -P was not given."""
    try:
        script = os.path.realpath(sys.argv[0]) if sys.argv else ""
        return os.path.realpath(path) in (os.path.dirname(script), os.getcwd())
    except OSError:  # the current directory was removed
        return False
