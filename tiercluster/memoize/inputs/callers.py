"""Inspects the stack to find out whose code has accessed a file or an environment variable.

The standard library only acts on behalf of others. So the *caller* is the nearest frame outside
it: either the user's code or a third-party library.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum, auto
from functools import lru_cache
from types import FrameType

from tiercluster.memoize.code.origins import (
    MAX_MODULES,
    STANDARD_LIBRARY,
    THIS_LIBRARY,
    is_in_library,
    is_user_frame,
)
from tiercluster.platforms.paths import slashed

from .active_watches import Caller, run_job

_PATH_WRAPPERS_FILE = f"{THIS_LIBRARY}memoize/inputs/path_wrappers.py"
_EVENT_LOOP_FILE = "/asyncio/events.py"
# These open modules, source lines for tracebacks, and the client's credentials, but never data.
_MACHINERY_FILES = ("<frozen importlib", "/importlib/metadata/", "/linecache.py", "/zmq/auth/")


class CodeRole(Enum):
    """The part that the code in a source file plays when it appears on the stack."""

    TIERCLUSTER = auto()
    EVENT_LOOP = auto()
    IMPORT_SYSTEM = auto()  # and the other code in `_MACHINERY_FILES`
    STANDARD_LIBRARY = auto()
    USER_OR_LIBRARY = auto()  # the code of the user or of a third-party library


@lru_cache(MAX_MODULES)
def role_of(source_file: str) -> CodeRole:
    """Classify a source file by its path."""
    source_file = slashed(source_file)
    if source_file == _PATH_WRAPPERS_FILE:
        return CodeRole.STANDARD_LIBRARY
    if source_file.startswith(THIS_LIBRARY):
        return CodeRole.TIERCLUSTER
    if source_file.endswith(_EVENT_LOOP_FILE):
        return CodeRole.EVENT_LOOP
    if any(part in source_file for part in _MACHINERY_FILES):
        return CodeRole.IMPORT_SYSTEM
    if _is_in_standard_library(source_file):
        return CodeRole.STANDARD_LIBRARY
    return CodeRole.USER_OR_LIBRARY


def _is_in_standard_library(source_file: str) -> bool:
    # ``site-packages`` lies inside the directory of the standard library.
    is_below = source_file.startswith((STANDARD_LIBRARY, "<frozen"))
    return is_below and "-packages/" not in source_file


def find_caller(frame: FrameType | None, *, ignore_libraries: bool = False) -> Caller | None:
    """Return whose code is accessing a file or variable: the user's, or a library's.

    This walks up the stack from ``frame``. The nearest frame of either kind gives the answer. The
    walk then continues, to rule out that a library is merely being imported.

    Returns:
        None if the access is not an input of the cached function. That is so if tiercluster or the
        import of a library caused it. With ``ignore_libraries``, any library's access gives None.
    """
    caller = None
    # In a thread pool, stop at `run_job`: the frames above it belong to the pool, not to the job.
    while frame is not None and frame.f_code is not run_job.__code__:
        role = role_of(frame.f_code.co_filename)
        if role is CodeRole.TIERCLUSTER:
            return caller  # None if tiercluster itself has made the access
        if role is CodeRole.IMPORT_SYSTEM:
            return caller if caller is Caller.USER else None  # A library's import does not matter.
        if role is CodeRole.EVENT_LOOP:
            break  # The frames further up are unrelated to the current task.

        if caller is None and role is CodeRole.USER_OR_LIBRARY:
            caller = Caller.USER if is_user_frame(frame) else Caller.LIBRARY
            if ignore_libraries and caller is Caller.LIBRARY:
                return None
        frame = frame.f_back

    # If there were only frames of the standard library, the user must have scheduled one of its
    # functions directly, as in ``asyncio.to_thread(path.read_text)``.
    return caller or Caller.USER


def find_caller_for_file(name: str, frame: FrameType | None) -> Caller | None:
    """Like `find_caller`, but ignore a library that accesses an installed file."""
    return find_caller(frame, ignore_libraries=is_in_library(name))


def is_inside_standard_function(frame: FrameType | None, functions: Collection[str]) -> bool:
    """Return whether a frame is inside a call of one of these standard library functions."""
    while frame is not None and _is_in_standard_library(slashed(frame.f_code.co_filename)):
        if frame.f_code.co_name in functions:
            return True
        frame = frame.f_back
    return False


def has_user_called(frame: FrameType | None, functions: Collection[str]) -> bool:
    """Return whether the user's code directly called one of these standard library functions."""
    if outermost_standard_function(frame) not in functions:
        return False
    return find_caller(frame, ignore_libraries=True) is Caller.USER


def outermost_standard_function(frame: FrameType | None) -> str | None:
    """Return the function of the standard library that the caller has called, such as "exists".

    Return None if ``frame`` is the caller's own.
    """
    function = None
    while frame is not None and role_of(frame.f_code.co_filename) is CodeRole.STANDARD_LIBRARY:
        function = frame.f_code.co_name
        frame = frame.f_back
    return function


def outermost_standard_package(frame: FrameType | None) -> str | None:
    """Return the package of the standard library that the caller has called, such as "asyncio".

    Return None if ``frame`` is the caller's own.
    """
    package = None
    while frame is not None and role_of(frame.f_code.co_filename) is CodeRole.STANDARD_LIBRARY:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        frame = frame.f_back
    return package
