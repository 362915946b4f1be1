"""Keeps a bug of this library from ending the user's program.

    a bug before the function has run --> warn, and run it without the cache
    a bug while it runs, or afterwards -> warn, and hand on what it has returned or raised

The bug first unwinds the procedure like any other error, which releases its claims and locks. Under
the strict switch it is raised instead. See docs/design/calls.md#doing-no-harm.
"""

from __future__ import annotations

import dis
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from traceback import walk_tb
from typing import Any, TypeVar

from tiercluster.common.interrupts import PACKAGE, is_interrupt, is_ours
from tiercluster.errors import TierclusterError
from tiercluster.operations.steps import Compute, Just, Procedure, intercepted

from . import switches
from .caveats import Caveat, Caveats

T = TypeVar("T")

_WHAT = "runs without the cache, because of a bug in tiercluster: {}"
_REMEDY = f"Please report it, with the traceback that {switches.VARIABLE}=strict gives"
TOO_DEEP = Caveat(
    "runs without the cache near the recursion limit", remedy="Raise it by sys.setrecursionlimit"
)


class FunctionFailed(Exception):
    """Tells a procedure that the user's function has raised.

    The procedure gets this in place of the real exception, which reaches the user untouched.
    """


def call_user_code(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call a function whose errors are meant for the user, such as the one in ``key=``."""
    return function(*args, **kwargs)


def is_bug(error: Exception) -> bool:
    """Return whether an exception comes from a bug in this library.

    Documented errors do not, nor do those raised within `call_user_code` or a signal handler.
    """
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    return not (
        isinstance(error, TierclusterError | FunctionFailed)
        or any(frame.f_code is call_user_code.__code__ for frame in frames)
        or is_interrupt(error)
    )


def _is_tolerated(error: Exception, caveats: Caveats) -> bool:
    """Return whether the program goes on despite this error, and warn if so."""
    if switches.is_strict() or not is_bug(error):
        return False
    if isinstance(error, RecursionError):
        caveats.add(TOO_DEEP)
        return True
    frame, line = [place for place in walk_tb(error.__traceback__) if is_ours(place[0])][-1]
    file = frame.f_code.co_filename.removeprefix(PACKAGE)
    # Without the error's text, which may hold an argument, and differ at each call.
    caveats.add(Caveat(_WHAT, f"{type(error).__name__} at {file}:{line}", _REMEDY))
    return True


@contextmanager
def decorating(caveats: Caveats) -> Iterator[None]:
    """End the block with a warning if it meets a bug. An invalid option still raises."""
    try:
        yield
    except Exception as error:
        if _is_refusal(error) or not _is_tolerated(error, caveats):
            raise
        caveats.log()


def _is_refusal(error: Exception) -> bool:
    """Return whether this library has raised a TypeError or ValueError on purpose."""
    last: Any = error.__traceback__
    while last.tb_next:
        last = last.tb_next
    is_deliberate = last.tb_frame.f_code.co_code[last.tb_lasti] == dis.opmap["RAISE_VARARGS"]
    return isinstance(error, TypeError | ValueError) and is_deliberate and is_ours(last.tb_frame)


def shielded(
    procedure: Procedure[T], caveats: Caveats, fallback: Callable[[Just | None], Procedure[T]]
) -> Procedure[T]:
    """Run a procedure, and fall back to another if the first meets a bug of this library.

    Args:
        procedure: Calls the user's function at most once, by a plain `Compute` step.
        caveats: Gets the warning about the bug.
        fallback: Gets the function's result, or None if the function has not run.

    Raises:
        FunctionFailed: The user's function has raised.
        NotCached: There was a bug, and the fallback may not run the function.
    """
    attempt = _Attempt()
    try:
        return (yield from intercepted(procedure, Compute, attempt.run))
    except Exception as error:
        if not attempt.has_begun and is_bug(error):
            switches.check_run(caveats.function, "its lookup has met a bug in tiercluster")
        if not _is_tolerated(error, caveats):
            raise
    if attempt.has_begun and attempt.result is None:
        raise FunctionFailed
    return (yield from fallback(attempt.result))


def nothing(result: Just | None) -> Procedure[Any]:
    """Do nothing: the fallback of a procedure that does not call the function."""
    yield from ()


class _Attempt:
    """Remembers whether the user's function was called, and what it has returned."""

    has_begun = False
    result: Just | None = None

    def run(self, step: Compute) -> Procedure[Any]:
        if type(step) is not Compute:  # our own work on files
            return (yield step)
        self.has_begun = True
        self.result = Just((yield step))
        return self.result.value
