"""Keeps a bug in this library from ending the user's program.

    a bug before the function has run --> warn, and run it without the cache
    a bug while it runs, or afterwards -> warn, and pass on what it has returned or raised

The bug first unwinds the procedure like any other error, which releases its claims and locks. With
``TIERCLUSTER_CACHED=strict`` it is raised instead. See docs/design/calls.md#doing-no-harm.
"""

from __future__ import annotations

import dis
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from traceback import walk_tb
from typing import Any

from tiercluster.common.interrupts import PACKAGE, is_interrupt, is_ours
from tiercluster.errors import TierclusterError
from tiercluster.operations.steps import Compute, Just, Procedure, intercepted

from . import switches
from .caveats import Caveat, Caveats

_BUG_WARNING = "runs without the cache, because of a bug in tiercluster: {}"
_BUG_REMEDY = (
    f"Please report it, with the traceback that you get by setting {switches.VARIABLE}=strict"
)
NEAR_RECURSION_LIMIT = Caveat(
    "runs without the cache near the recursion limit",
    remedy="Raise the limit with sys.setrecursionlimit()",
)


class FunctionFailed(Exception):
    """Tells a procedure that the user's function has raised.

    The procedure gets this in place of the real exception, which reaches the user untouched.
    """


def call_user_code[T](function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call a function whose errors are meant for the user, such as the one in ``key=``.

    `is_bug` recognizes those errors by this function's frame in their traceback.
    """
    return function(*args, **kwargs)


def is_bug(error: Exception) -> bool:
    """Return whether an exception comes from a bug in this library.

    Documented errors do not, nor do those raised within `call_user_code` or a signal handler.
    """
    if isinstance(error, TierclusterError | FunctionFailed):
        return False
    frames = (frame for frame, _line in walk_tb(error.__traceback__))
    is_from_user_code = any(frame.f_code is call_user_code.__code__ for frame in frames)
    return not is_from_user_code and not is_interrupt(error)


def _should_tolerate(error: Exception) -> bool:
    return not switches.is_strict() and is_bug(error)


def _warning_about(bug: Exception) -> Caveat:
    """Describe a bug by its type, and by the last line of this library in its traceback."""
    if isinstance(bug, RecursionError):
        return NEAR_RECURSION_LIMIT

    our_frames = [(frame, line) for frame, line in walk_tb(bug.__traceback__) if is_ours(frame)]
    frame, line = our_frames[-1]
    file = frame.f_code.co_filename.removeprefix(PACKAGE)

    # The error's message is left out: it may contain an argument, and differ at each call.
    return Caveat(_BUG_WARNING, f"{type(bug).__name__} at {file}:{line}", _BUG_REMEDY)


@contextmanager
def tolerating_bugs(caveats: Caveats) -> Iterator[None]:
    """End the block with a warning if it runs into a bug. An invalid option still raises."""
    try:
        yield
    except Exception as error:
        if _is_validation_error(error) or not _should_tolerate(error):
            raise
        caveats.add(_warning_about(error))
        caveats.log()


def _is_validation_error(error: Exception) -> bool:
    """Return whether this library has raised a TypeError or ValueError on purpose.

    That is the case if the traceback ends at one of our own ``raise`` statements.
    """
    if not isinstance(error, TypeError | ValueError):
        return False

    last_entry: Any = error.__traceback__
    while last_entry.tb_next:
        last_entry = last_entry.tb_next

    frame = last_entry.tb_frame
    last_opcode = frame.f_code.co_code[last_entry.tb_lasti]
    return last_opcode == dis.opmap["RAISE_VARARGS"] and is_ours(frame)


def with_bug_fallback[T](
    procedure: Procedure[T], caveats: Caveats, fallback: Callable[[Just | None], Procedure[T]]
) -> Procedure[T]:
    """Run a cached call. If it runs into a bug of this library, warn and finish with ``fallback``.

    A bug in the cache should not end the user's program. But the user's function must never run
    twice, so this notes whether the function has started, and what it has returned.

    Args:
        procedure: The cached call. It yields a `Compute` step to have the user's function called.
        caveats: Collects the warning about the bug.
        fallback: Finishes the call without the cache. It gets the function's result (wrapped in
            `Just`, since that may be None), or None if the function has not run.

    Raises:
        FunctionFailed: The user's function has raised.
        NotCached: There was a bug, and the user has forbidden running the function.
    """
    user_call = _UserCall()
    try:
        observed_procedure = intercepted(procedure, Compute, user_call.observe)
        return (yield from observed_procedure)
    except Exception as error:
        if not user_call.has_started and is_bug(error):
            _check_fallback_may_run(caveats.function)
        if not _should_tolerate(error):
            raise
        caveats.add(_warning_about(error))

    if user_call.has_raised:  # The function's own error must still reach the user.
        raise FunctionFailed
    return (yield from fallback(user_call.result))


def _check_fallback_may_run(function_name: str) -> None:
    """Raise `NotCached` if the user has forbidden running the function, as a fallback would."""
    why = "a bug in tiercluster caused an error while the result was being looked up"
    switches.check_run_allowed(function_name, why)


def ignoring_bugs[T](procedure: Procedure[T], caveats: Caveats) -> Procedure[T | None]:
    """Run a procedure that does not call the user's function. After a bug, warn and return None."""
    return with_bug_fallback(procedure, caveats, _do_nothing)


def _do_nothing(result: Just | None) -> Procedure[Any]:
    yield from ()


class _UserCall:
    """Remembers whether the user's function was called, and what it has returned."""

    has_started = False
    result: Just | None = None

    @property
    def has_raised(self) -> bool:
        return self.has_started and self.result is None

    def observe(self, step: Compute) -> Procedure[Any]:
        """Pass a step on to be executed, and record its result if it calls the user's function."""
        if type(step) is not Compute:  # a subclass, for this library's own work on files
            return (yield step)
        self.has_started = True
        value = yield step
        self.result = Just(value)
        return value
