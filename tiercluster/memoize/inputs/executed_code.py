"""Records which of the user's functions a run executes although its key lacks them.

A library may call a function to which no name leads, such as one that was registered with it.

`sys.monitoring` reports an event until its callback disables it. The only way to enable it again,
`restart_events`, would affect all code, and all tools. So we use one kind of event to find the
user's functions, and another kind, which can be set for a single function, to see them run:

    first start --> a library's function: never reported again
         |
         v           it returns, and no run still needs to hear of it
       armed  ------------------------------------------------------>  disarmed
              <------------------------------------------------------
                     a run begins whose key lacks it
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from inspect import CO_GENERATOR, CO_OPTIMIZED
from traceback import walk_stack
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, Final
from weakref import ref

from tiercluster.common.interrupts import is_ours, is_signal_handler
from tiercluster.common.threads import fork_lock
from tiercluster.memoize.code.origins import THIS_LIBRARY, file_of, is_user_code, is_user_frame
from tiercluster.values.classes import SCRIPTS

from .active_watches import RUNNING, active_watches
from .callers import CodeRole, role_of
from .watching import CodeId, Execution, Watch

# The others are meant for debuggers, coverage and profilers. Hypothesis asks for 3.
TOOL_IDS: Final = (4, 5, 3)
_TOOL_NAME = "tiercluster"
_EVENTS = sys.monitoring.events
# What these modules of Python call only reports on a run.
_REPORTING_MODULES = ("logging", "warnings", "_py_warnings")
# What these parts of tiercluster call only hashes or stores values, or carries out our own steps.
_OWN_WORK = tuple(f"{THIS_LIBRARY}{part}/" for part in ("memoize", "values", "operations"))
_OWN_WRAPPERS = f"{THIS_LIBRARY}memoize/inputs/"

_tool_id: int | None = None
_disarmed: dict[CodeId, list[ref[CodeType]]] = {}  # a reload gives several functions one id


def arm_for(watch: Watch) -> None:
    """Have the functions reported that the key of a new run lacks. Call it under `fork_lock`."""
    if _tool_id is None or sys.monitoring.get_tool(_tool_id) != _TOOL_NAME:
        _start_monitoring()
    if _tool_id is None:
        watch.interruption = f"other tools held the IDs {sorted(TOOL_IDS)} of sys.monitoring"
        return

    for code_id in _disarmed.keys() - watch.code_in_key.functions:
        if not watch.code_in_key.covers(code_id):
            for reference in _disarmed.pop(code_id):
                code = reference()
                if code is not None:
                    _arm(code)


def _start_monitoring() -> None:
    """Take a free tool ID for good. Turning events off and on would report all code again."""
    global _tool_id
    free_ids = [tool_id for tool_id in TOOL_IDS if sys.monitoring.get_tool(tool_id) is None]
    _tool_id = free_ids[0] if free_ids else None
    if _tool_id is None:
        return

    sys.monitoring.use_tool_id(_tool_id, _TOOL_NAME)
    sys.monitoring.register_callback(_tool_id, _EVENTS.PY_START, _on_first_start)
    sys.monitoring.register_callback(_tool_id, _EVENTS.PY_RETURN, _on_exit)
    sys.monitoring.register_callback(_tool_id, _EVENTS.PY_YIELD, _on_exit)
    sys.monitoring.register_callback(_tool_id, _EVENTS.PY_UNWIND, _on_exit)
    sys.monitoring.set_events(_tool_id, _EVENTS.PY_START | _EVENTS.PY_UNWIND)


def _arm(code: CodeType) -> None:
    assert _tool_id is not None
    # A coroutine also yields while it awaits a cached function, although it is no part of the run.
    events = _EVENTS.PY_RETURN | (_EVENTS.PY_YIELD if code.co_flags & CO_GENERATOR else 0)
    sys.monitoring.set_local_events(_tool_id, code, events)


# The callbacks also run while Python shuts down, when our globals may already be None. So they get
# `sys.is_finalizing` as a default.


def _on_first_start(
    code: CodeType, _offset: int, is_finalizing: Callable[[], bool] = sys.is_finalizing
) -> object:
    if is_finalizing():
        return None

    try:
        frame = sys._getframe(1)
        if frame.f_code is code and _is_written_by_user(frame):  # Cython's code has no frames
            _arm(code)
    except RecursionError, ValueError:
        return None
    return sys.monitoring.DISABLE


def _is_written_by_user(frame: FrameType) -> bool:
    """Return False for a library's code, generated code, and the body of a module or class."""
    code = frame.f_code
    if role_of(code.co_filename) is not CodeRole.USER_OR_LIBRARY or not is_user_frame(frame):
        return False
    if not code.co_flags & CO_OPTIMIZED or code.co_name == "__annotate__":
        return False

    module = frame.f_globals.get("__name__")
    if module and file_of(frame.f_globals):
        return not code.co_filename.startswith("<")
    return module in SCRIPTS and code.co_filename != "<string>"  # a notebook


def _on_exit(
    code: CodeType,
    _offset: int,
    _outcome: object,
    is_finalizing: Callable[[], bool] = sys.is_finalizing,
) -> None:
    """Record an armed function that returns, yields or raises, and disarm it if possible."""
    # Python reports exceptions for all functions or for none.
    if is_finalizing() or _tool_id is None or not sys.monitoring.get_local_events(_tool_id, code):
        return

    try:
        frame = sys._getframe(1)
        code_id = CodeId.of(code, frame.f_globals)
        watches = active_watches()
        if watches:
            if not watches[0].lacks(code_id):
                _record(watches, code_id, None)
            elif not _is_incidental(frame):
                _record(watches, code_id, _describe(frame))
        _disarm_unless_needed(code, code_id)
    except RecursionError:
        pass  # It stays armed, and the user's program has the last frames to itself.
    except Exception as error:  # noqa: BLE001 - it would surface in the user's function
        for watch in active_watches():
            watch.bug = error


def _record(watches: list[Watch], code_id: CodeId, execution: Execution | None) -> None:
    """Tell the innermost run about a function. The outer ones inherit the inputs of that run."""
    for watch in watches:
        watch.executed.setdefault(code_id, execution if watch is watches[0] else None)


def _disarm_unless_needed(code: CodeType, code_id: CodeId) -> None:
    """Stop the reports about a function, unless a run in any thread or task may still need one."""
    # Without the lock, a run could begin right after the test, and not find the function in
    # `_disarmed` yet. We must not wait for the lock, since the user's code may hold others.
    lock = fork_lock()
    if not lock.acquire(blocking=False):
        return
    try:
        for watch in list(RUNNING):
            if watch.lacks(code_id):
                return

        assert _tool_id is not None
        living = [reference for reference in _disarmed.get(code_id, ()) if reference()]
        _disarmed[code_id] = [*living, ref(code)]
        sys.monitoring.set_local_events(_tool_id, code, 0)
    finally:
        lock.release()


def _frames_of_run(frame: FrameType) -> list[FrameType]:
    """Return a frame and its callers, up to and including the first of tiercluster or asyncio."""
    frames = []
    for outer, _ in walk_stack(frame):
        frames.append(outer)
        file = outer.f_code.co_filename
        is_outermost = role_of(file) in (CodeRole.TIERCLUSTER, CodeRole.EVENT_LOOP)
        if is_outermost and not file.startswith(_OWN_WRAPPERS):
            break
    return frames


def _is_incidental(frame: FrameType) -> bool:
    """Return whether a function only serves an import, a log, a signal or tiercluster itself."""
    for outer in _frames_of_run(frame):
        file = outer.f_code.co_filename
        is_own_work = file.startswith(_OWN_WORK) and not file.startswith(_OWN_WRAPPERS)
        if is_own_work or role_of(file) is CodeRole.IMPORT_SYSTEM:
            return True
        is_report = outer.f_globals.get("__name__") in _REPORTING_MODULES
        if is_report or outer.f_code.co_name == "__del__":
            return True
        # The code of `eval` may have any mapping for its variables.
        if _is_written_by_user(outer) and (is_signal_handler(outer) or _is_standard_stream(outer)):
            return True
    return False


def _is_standard_stream(frame: FrameType) -> bool:
    """Return whether a frame runs a method of the object that `print` writes to."""
    instance = frame.f_locals.get("self", frame)
    return instance is sys.stdout or instance is sys.stderr


def _describe(frame: FrameType) -> Execution:
    """Describe the running function of a frame."""
    variables = frame.f_locals
    data = [
        name
        for name in frame.f_code.co_freevars
        if not issubclass(type(variables.get(name)), FunctionType | type | ModuleType)
    ]
    return Execution(frame.f_code, frame.f_globals, _user_callers(frame), enclosed_data=data)


def _user_callers(frame: FrameType) -> dict[CodeId, str]:
    frames = filter(is_user_frame, _frames_of_run(frame))
    return {CodeId.of(each.f_code, each.f_globals): each.f_code.co_qualname for each in frames}


def record_inner_function(function: Any, frame: FrameType) -> None:
    """Record a cached function that a run calls, since a hit executes none of its code."""
    watches = active_watches()
    if not watches or type(function) is not FunctionType:
        return

    code_id = CodeId.of(function.__code__, function.__globals__)
    if not watches[0].lacks(code_id):
        return

    caller = next((outer for outer, _ in walk_stack(frame) if not is_ours(outer)), frame)
    if is_user_code(function) and not _is_incidental(caller):
        callers = {code_id: function.__code__.co_qualname} | _user_callers(caller)
        _record(watches, code_id, Execution(function.__code__, function.__globals__, callers))
