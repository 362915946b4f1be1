"""Spells paths alike on all systems, so that cache keys and recorded file names match.

`os_path` is `os.path`, except that its results have forward slashes on Windows, too. `slashed`
gives that spelling to a path that comes from anywhere else.
"""

from __future__ import annotations

import os
import sys
from types import BuiltinFunctionType

# The tests for files that bypass `os.stat`, with their names in `os.path`. Only Windows has any.
NATIVE_TESTS: dict[object, str] = {
    test: name
    for name in ("exists", "lexists", "isfile", "isdir", "islink")
    if type(test := getattr(os.path, name)) is BuiltinFunctionType
}

IS_WINDOWS = sys.platform == "win32"

if sys.platform == "win32":
    from . import windows_paths

    os_path = windows_paths
    slashed = windows_paths.slashed
    SEPARATORS = "/\\:"
    HOME_VARIABLE = "USERPROFILE"
    SHARED_TEMP = slashed(os.environ.get("TEMP", "C:/Temp"))
    DEVICE_FOLDERS: tuple[str, ...] = ("//./",)
    SOFTWARE_FOLDERS: tuple[str, ...] = (
        os_path.join(os_path.realpath(os.environ.get("SYSTEMROOT", "C:/Windows")), ""),
        os_path.join(os.environ.get("PROGRAMFILES", "C:/Program Files"), ""),
        *(os_path.join(sys.base_prefix, name, "") for name in ("DLLs", "Lib", "Library")),
    )
    # A swap, so that two modules never get the same name.
    POSIX_NAMES = {
        "nt": "posix",
        "ntpath": "posixpath",
        "posixpath": "ntpath",
        "WindowsPath": "PosixPath",
    }
else:
    os_path = os.path
    slashed = os.fspath
    SEPARATORS = "/"
    HOME_VARIABLE = "HOME"  # which `os.path.expanduser` and `Path.home` read
    SHARED_TEMP = "/tmp"
    DEVICE_FOLDERS = ("/proc/", "/sys/", "/dev/")
    SOFTWARE_FOLDERS = ("/etc/", "/run/", "/bin/", "/sbin/", "/lib/", "/System/", "/Library/")
    POSIX_NAMES: dict[str, str] = {}


def spellings_of(path: str) -> tuple[str, ...]:
    """Return the ways in which a program may write an absolute path that has forward slashes.

    On Windows, these have either kind of slash, and the drive letter in either case.
    """
    if sys.platform != "win32":
        return (path,)
    drives = path, path[:1].lower() + path[1:]
    return *drives, *(text.replace("/", "\\") for text in drives)


def is_remote(path: str) -> bool:
    """Return whether accessing a path may connect to another host, like ``//host/a`` on Windows."""
    return sys.platform == "win32" and slashed(path).startswith(("//", "/??/"))
