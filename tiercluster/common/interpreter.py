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
    executable = sys.executable or ""
    is_named_python = os.path.basename(executable).lower().startswith("python")
    if is_named_python and not hasattr(sys, "frozen") and os.path.exists(executable):
        return executable
    return f"{sys.base_exec_prefix}/bin/python{sys.version_info.major}.{sys.version_info.minor}"


def python_command(*arguments: str) -> tuple[str, ...]:
    """Return the command line that starts this Python. Run it with `python_environment`."""
    return sys.executable, "-P", *(["-s"] if sys.flags.no_user_site else []), *arguments


def python_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of ``environ`` whose PYTHONPATH lets a child process import what we import."""
    pythonpath = "" if sys.flags.ignore_environment else environ.get("PYTHONPATH", "")
    configured_paths = [
        os.path.normpath(path) for path in pythonpath.split(os.pathsep) if os.path.isabs(path)
    ]
    added_paths, installed_paths = _split_search_path()

    # Leave out what Python has added by itself, such as the script's directory.
    unconfigured_paths = [path for path in added_paths if path not in configured_paths]
    implicit_paths = _implicit_directories(unconfigured_paths, pythonpath)
    explicit_paths = [path for path in added_paths if os.path.realpath(path) not in implicit_paths]

    paths = list(configured_paths)
    if _ROOT not in configured_paths and _ROOT not in installed_paths:
        paths.append(_ROOT)  # the directory that contains tiercluster
    # Directories that the program has added come last: they may hold a dependency, but must not
    # hide Python's own modules.
    paths += installed_paths + explicit_paths

    usable_paths = [path for path in dict.fromkeys(paths) if os.pathsep not in path]
    return {**environ, "PYTHONPATH": os.pathsep.join(usable_paths)}


def _split_search_path() -> tuple[list[str], list[str]]:
    """Return the absolute entries of `sys.path` before the standard library, and the rest."""
    paths = [path for path in sys.path if isinstance(path, str) and os.path.isabs(path)]
    library = os.path.dirname(os.__file__)
    at = paths.index(library) if library in paths else 0
    return paths[:at], paths[at:]


def _implicit_directories(added_paths: list[str], pythonpath: str) -> set[str]:
    """Return the real paths of the directories that Python has put on `sys.path` implicitly.

    Python searches them only because -P was not given, or because PYTHONPATH has relative entries.

    Args:
        added_paths: The entries before the standard library, except PYTHONPATH's absolute entries.
        pythonpath: The value of PYTHONPATH.
    """
    # Find the entries that came from the directory in which the program started. Python does not
    # record that directory, and the program may have left it since. But `sys.path_importer_cache`
    # lists directories in the order in which they were first searched, and these entries were
    # searched before the program could add its own. So they are the first few candidates.
    search_order = dict.fromkeys([*sys.path_importer_cache, *reversed(added_paths)])
    candidates = [
        path for path in search_order if path in added_paths and not path.endswith(".zip")
    ]
    derived_paths = candidates[: _count_entries_from_start_directory(pythonpath)]
    directories = {os.path.realpath(path) for path in derived_paths}

    # Both calls below fail if the working directory was removed.
    for script in _main_script_paths():
        with suppress(OSError):
            directories.add(os.path.dirname(os.path.realpath(script)))
    with suppress(OSError):
        directories.add(os.getcwd())
    return directories


def _count_entries_from_start_directory(pythonpath: str) -> int:
    """Count the entries of `sys.path` that Python derived from its initial working directory.

    There is one for each relative entry of PYTHONPATH, and one if Python was started with -m.
    """
    entries = pythonpath.split(os.pathsep) if pythonpath else []
    count = len({os.path.normpath(path) for path in entries if not os.path.isabs(path)})

    main_spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    is_run_as_module = main_spec is not None and main_spec.name != "__main__"
    if is_run_as_module and not sys.flags.safe_path:
        count += 1
    return count


def _main_script_paths() -> list[str]:
    """Return the paths by which the main script is known. Only its ``__file__`` is absolute."""
    paths = sys.argv[:1]
    main_module = sys.modules.get("__main__")
    main_file = getattr(main_module, "__file__", None)
    if main_file and getattr(main_module, "__spec__", None) is None:
        paths.append(main_file)
    return paths
