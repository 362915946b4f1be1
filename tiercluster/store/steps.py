"""The steps of a procedure: an operation to carry out, a pause, or a function to call.

A procedure is a generator: it yields steps and returns the result. It does no I/O, so `Client` and
`AsyncClient` run the same ones.

`with_deadline`, `run` and `run_async` are the same loop around ``yield``, a call and ``await``. A
shared helper could not contain those, and would add a call to each step of every request.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple, TypeVar

from .operations import Operation

S = TypeVar("S")
T = TypeVar("T")


class Pause(NamedTuple):
    seconds: float


@dataclass(frozen=True, slots=True)
class Compute:
    """Call the function and send its result to the procedure. AsyncClient awaits it if necessary.
    Both happen within ``context``."""

    function: Callable[[], Any]
    context: Callable[[], AbstractContextManager[None]] = nullcontext


class FileWork(Compute):
    """Blocking I/O on a large value. AsyncClient does it in a thread, which goes on if the task is
    cancelled."""


class ChannelWork(FileWork):
    """Work on channels, which gets a thread at once: in a queue its tickets would expire. The nodes
    limit the number of such threads, because each gives out only `MAX_TRANSFERS` tickets."""


class Just(NamedTuple):
    """Wraps a value that was found, because it may be None."""

    value: Any


Step = Operation | Pause | Compute
Procedure = Generator[Step, Any, T]


def with_one_timeout(procedure: Procedure[T]) -> Procedure[T]:
    """Run a procedure whose operations share the client's timeout, which starts with the first.

    The timeout limits the wait for the cluster, not the application's own work. So the procedure
    must encode values before its first operation, and decode them after its last."""
    return with_deadline(None, procedure)


def with_deadline(until: float | None, procedure: Procedure[T]) -> Procedure[T]:
    """Run a procedure with one deadline (monotonic seconds) for all its operations; None: that of
    the first. A slow link postpones it. It is lifted once the transfer of a large value begins,
    which may go on for as long as it makes progress."""
    try:
        step = next(procedure)
        while True:
            if isinstance(step, Operation):
                until = inf if step.is_transfer else until
                step.until = step.until if until is None else min(step.until, until)
            elif isinstance(step, FileWork):
                until = inf
            try:
                answer = yield step
            except BaseException as error:  # noqa: BLE001 - the script handles it
                until = _shared(until, step)
                step = procedure.throw(error)
            else:
                until = _shared(until, step)
                step = procedure.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result


def _shared(until: float | None, done: Step) -> float | None:
    if not isinstance(done, Operation):
        return until
    return done.until if until is None else until + done.waived_s


def run(
    procedure: Generator[S, Any, T],
    carry_out: Callable[[S], Any],
    interruption: BaseException | None = None,
) -> T:
    """Run a procedure in this thread. ``interruption``: an exception that a signal handler raised
    between two of its steps."""
    try:
        step = next(procedure) if interruption is None else procedure.throw(interruption)
        while True:
            try:
                answer = carry_out(step)
            except BaseException as error:  # noqa: BLE001 - scripts clean up and re-raise it
                step = procedure.throw(error)
            else:
                step = procedure.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result
    except BaseException as error:
        if inspect.getgeneratorstate(procedure) == inspect.GEN_CLOSED:
            raise
        return run(procedure, carry_out, error)


async def run_async(procedure: Generator[S, Any, T], carry_out: Callable[[S], Awaitable[Any]]) -> T:
    """Run a procedure in this task. Once cancelled it raises CancelledError, however the
    procedure's cleanup ends."""
    cancelled = None
    try:
        step = next(procedure)
        while True:
            try:
                answer = await carry_out(step)
            except BaseException as error:  # noqa: BLE001 - scripts clean up and re-raise it
                cancelled = cancelled if isinstance(error, Exception) else error
                step = procedure.throw(error)
            else:
                step = procedure.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        if cancelled is not None:
            raise cancelled
