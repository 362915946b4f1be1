"""The wrappers that show which paths a run passes on, and which modules a library asks for.

The wrapped functions may themselves raise events, as `os.path.expanduser` does by reading ``HOME``.
So `callers` looks past the frames of this file, as it does past those of the standard library.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from tiercluster.memoize.code.origins import is_user_frame

from . import events
from .callers import CodeRole, role_of


def wrap_conversion(convert: Callable[[Any], Any]) -> Callable[..., Any]:
    """Wrap ``str(path)`` or `os.path.expanduser`, by which paths pass on their way to a reader."""
    is_finalizing = sys.is_finalizing

    def converted(path: Any) -> Any:
        text = convert(path)
        if not is_finalizing():
            events.on_stringified_path(text)
        return text

    return converted


def wrap_join(join_parts: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `os.path.join`, to record the paths that the user's code builds.

    Native code may go on to open such a path. Libraries join many paths of their own, which are not
    recorded.
    """
    is_finalizing = sys.is_finalizing  # kept here, since globals may be gone when Python exits

    def join(*parts: Any) -> Any:
        text = join_parts(*parts)
        frame = None if is_finalizing() else sys._getframe().f_back
        if frame is None or role_of(frame.f_code.co_filename) is not CodeRole.USER_OR_LIBRARY:
            return text  # Python is exiting, or the standard library or tiercluster has called.
        if is_user_frame(frame):
            events.on_stringified_path(text)
        return text

    return join


def wrap_import(import_module: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `__import__`, to record when a library asks for a module that is already loaded.

    Python raises the audit event "import" only when it loads a module, so this supplies the event.
    """
    is_finalizing = sys.is_finalizing  # kept here, since globals may be gone when Python exits

    def __import__(name: str, *args: Any, **kwargs: Any) -> Any:
        frame = None if is_finalizing() else sys._getframe().f_back

        # Every ``import`` statement comes here too. Only code that contains the name "__import__"
        # can have made an explicit call, and only such calls are reported.
        if frame is None or "__import__" not in frame.f_code.co_names:
            return import_module(name, *args, **kwargs)

        if _is_library_frame(frame) and name in sys.modules:
            events.on_audit_event("import", (name,))
        return import_module(name, *args, **kwargs)

    return __import__


def _is_library_frame(frame: FrameType) -> bool:
    """Return False for a frame of the user's code, the standard library or tiercluster."""
    is_user_or_library = role_of(frame.f_code.co_filename) is CodeRole.USER_OR_LIBRARY
    return is_user_or_library and not is_user_frame(frame)
