"""Keeps a bug of this library from ending the user's program.

    a bug before the function has run --> warn, and run it without the cache
    a bug while it runs, or afterwards -> warn, and hand on what it has returned or raised

The bug first unwinds the procedure like any other error, which releases its claims and locks. Under
the strict switch it is raised instead. See docs/decisions/0092-a-bug-costs-only-the-cache.md.
"""

from __future__ import annotations

import dis
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from itertools import pairwise
from pathlib import Path
from traceback import walk_tb
from types import FrameType
from typing import Any, TypeVar

from tiercluster.errors import TierclusterError
from tiercluster.store.steps import Compute, Just, Procedure

from . import switches
from .caveats import Caveat, Caveats

T = TypeVar("T")

_PACKAGE = f"{Path(__file__).parents[1]}/"
_WHAT = "runs without the cache, because of a bug in tiercluster: {}"
_REMEDY = f"Please report it, with the traceback that {switches.VARIABLE}=strict gives"


def unshielded(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call a function whose errors are meant for the user, such as the one in ``key=``."""
    return function(*args, **kwargs)


def is_bug(error: Exception) -> bool:
    """Return False for our documented errors, and for those of `unshielded` and signal handlers."""
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    return not (
        isinstance(error, TierclusterError)
        or any(frame.f_code is unshielded.__code__ for frame in frames)
        or any(_is_signal_handler(frame, caller) for caller, frame in pairwise(frames))
    )


def _is_signal_handler(frame: FrameType, caller: FrameType) -> bool:
    """Recognize a handler, as of a job's time limit, by its argument: the interrupted frame."""
    values = list(frame.f_locals.values())
    values += [value[-1] for value in values if type(value) is tuple and value]  # ``*args``
    return not _is_ours(frame) and any(value is caller for value in values)


def _is_ours(frame: FrameType) -> bool:
    return frame.f_code.co_filename.startswith(_PACKAGE)


def _is_tolerated(error: Exception, caveats: Caveats) -> bool:
    """Return whether the program goes on despite this error, and warn if so."""
    if switches.is_strict() or not is_bug(error):
        return False
    frame, line = [place for place in walk_tb(error.__traceback__) if _is_ours(place[0])][-1]
    file = frame.f_code.co_filename.removeprefix(_PACKAGE)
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
    """Return whether a ``raise`` statement of ours has refused a type or a value."""
    last: Any = error.__traceback__
    while last.tb_next:
        last = last.tb_next
    is_deliberate = last.tb_frame.f_code.co_code[last.tb_lasti] == dis.opmap["RAISE_VARARGS"]
    return isinstance(error, TypeError | ValueError) and is_deliberate and _is_ours(last.tb_frame)


def shielded(
    procedure: Procedure[T], caveats: Caveats, fallback: Callable[[Just | None], Procedure[T]]
) -> Procedure[T]:
    """Run a procedure that calls the user's function at most once, by a plain `Compute` step.

    After a bug, run ``fallback``. It gets the function's result, or None if that has not run."""
    attempt = None
    try:
        step = next(procedure)
        while True:
            try:
                if type(step) is Compute:
                    attempt = _Attempt(step.context())
                    answer = yield from attempt.run(step.function)
                else:
                    answer = yield step
            except BaseException as error:  # noqa: BLE001 - the procedure handles it
                step = procedure.throw(error)
            else:
                step = procedure.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result
    except Exception as error:
        if (attempt and attempt.has_raised(error)) or not _is_tolerated(error, caveats):
            raise
        if attempt and attempt.error is not None:
            raise attempt.error from attempt.error.__cause__
    finally:
        if attempt:
            attempt.error = None  # its traceback holds this frame, and so the arguments
    return (yield from fallback(attempt.result if attempt else None))


def nothing(result: Just | None) -> Procedure[Any]:
    """Do nothing: the fallback of a procedure that does not call the function."""
    yield from ()


class _Attempt:
    """Runs the user's function in a context of ours, and tells the errors of the two apart.

    Attributes:
        result: What the function has returned, if it has.
        error: What the function has raised, if it has.
    """

    result: Just | None = None
    error: BaseException | None = None
    _error_at_exit: Exception | None = None

    def __init__(self, context: AbstractContextManager[None]) -> None:
        self._context = context

    def run(self, function: Callable[[], Any]) -> Procedure[Any]:
        self.result = Just((yield Compute(function, lambda: self)))
        if self._error_at_exit is not None:
            raise self._error_at_exit
        return self.result.value

    def has_raised(self, error: Exception) -> bool:
        """Return whether the error is the function's. Python wraps a StopIteration on its way."""
        return self.error is not None and (error is self.error or error.__cause__ is self.error)

    def __enter__(self) -> None:
        self._context.__enter__()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.error = error
        try:
            self._context.__exit__(None, None, None)
        except Exception as late:  # noqa: BLE001 - raised here, it would replace the result
            self._error_at_exit = late
