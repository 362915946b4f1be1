"""The steps of a procedure: an operation to carry out, a pause, or a function to call.

A procedure is a generator: it yields steps and returns the result. It does no I/O, so `Client` and
`AsyncClient` run the same ones.

`intercepted`, `run` and `run_async` are the same loop around ``yield``, a call and ``await``, which
no helper could contain. `with_deadline` repeats the first, to spare plain requests a generator.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Generator
from dataclasses import dataclass
from math import inf
from operator import methodcaller
from typing import Any, NamedTuple, TypeVar, cast

from .operations import Operation

S = TypeVar("S")
T = TypeVar("T")


class Pause(NamedTuple):
    """A step that sleeps."""

    seconds: float


class YieldToEventLoop(Pause):
    """A step before slow, blocking work, at which an event loop first serves its other tasks."""


@dataclass(frozen=True, slots=True)
class Compute:
    """Call the function and send its result to the procedure. AsyncClient awaits it if need be."""

    function: Callable[[], Any]


class FileWork(Compute):
    """A step of blocking I/O on a large value.

    AsyncClient runs it in a thread, which continues even if the task is cancelled.
    """


class ChannelWork(FileWork):
    """A step that moves a large value over dedicated TCP connections, in a thread of its own.

    In the queue of a thread pool, the nodes' short-lived permissions to connect would expire. The
    nodes limit the number of such threads, because each allows only `MAX_TRANSFERS` transfers.
    """


class Just(NamedTuple):
    """Wraps a value that was found, because it may be None."""

    value: Any


Step = Operation | Pause | Compute
Procedure = Generator[Step, Any, T]
Resume = Callable[[Any], Any]  # sends or throws something into a procedure, and returns its step


def intercepted(
    procedure: Procedure[T], kind: type[S], replace: Callable[[S], Procedure[Any]]
) -> Procedure[T]:
    """Run a generator of I/O steps, running ``replace(step)`` instead of each step of ``kind``."""
    try:
        step = next(procedure)
        while True:
            try:
                if isinstance(step, kind):
                    answer = yield from replace(step)
                else:
                    answer = yield step
            except BaseException as error:  # noqa: BLE001 - the procedure handles it
                step = procedure.throw(error)
            else:
                step = procedure.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result
    except BaseException:
        procedure.close()  # a signal handler may have raised between two steps
        raise


def with_one_timeout(procedure: Procedure[T]) -> Procedure[T]:
    """Run a procedure whose operations share the client's timeout, which starts with the first.

    The timeout limits the wait for the cluster, not the application's own work. So the procedure
    must encode values before its first operation, and decode them after its last.
    """
    return with_deadline(None, procedure)


def with_deadline(until: float | None, procedure: Procedure[T]) -> Procedure[T]:
    """Run a procedure with one deadline for all its operations.

    A slow link postpones the deadline. It is lifted once the transfer of a large value begins,
    which may go on for as long as it makes progress.

    Args:
        until: The deadline in monotonic seconds. None adopts the first operation's deadline.
        procedure: The procedure to run.
    """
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
            except BaseException as error:  # noqa: BLE001 - the procedure handles it
                until = _shared(until, step)
                step = procedure.throw(error)
            else:
                until = _shared(until, step)
                step = procedure.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result


def _shared(until: float | None, done: Step) -> float | None:
    """Return the deadline for a call's remaining operations, after the step ``done``.

    If ``until`` is None, the first operation's deadline is adopted. Otherwise ``until`` is
    postponed by the time that a slow link has added to ``done``.
    """
    if not isinstance(done, Operation):
        return until
    return done.until if until is None else until + done.waived_s


def run(
    procedure: Generator[S, Any, T],
    carry_out: Callable[[S], Any],
    resume: Resume = next,
    stops_at: type | None = None,
) -> T:
    """Drive a generator of I/O steps in this thread, and return its result.

    ``carry_out`` performs each step, whose answer or error is sent back into the generator. A step
    of exactly the type ``stops_at`` is returned instead, for the caller to perform and to
    ``resume`` with its answer.
    """
    try:
        step = resume(procedure)
        while step.__class__ is not stops_at:
            try:
                answer = carry_out(step)
            except BaseException as error:  # noqa: BLE001 - procedures clean up and re-raise it
                step = procedure.throw(error)
            else:
                step = procedure.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result
    except BaseException as error:
        if inspect.getgeneratorstate(procedure) == inspect.GEN_CLOSED:
            raise
        # A signal handler has raised it between two steps.
        return run(procedure, carry_out, methodcaller("throw", error), stops_at)
    return cast(T, step)


async def run_async(
    procedure: Generator[S, Any, T],
    carry_out: Callable[[S], Awaitable[Any]],
    resume: Resume = next,
    stops_at: type | None = None,
) -> T:
    """Drive a generator of I/O steps like `run`, but await ``carry_out`` for each step.

    After a cancellation this raises CancelledError, however the procedure's cleanup ends.
    """
    cancelled = None
    try:
        step = resume(procedure)
        while step.__class__ is not stops_at:
            try:
                answer = await carry_out(step)
            except BaseException as error:  # noqa: BLE001 - procedures clean up and re-raise it
                cancelled = cancelled if isinstance(error, Exception) else error
                step = procedure.throw(error)
            else:
                step = procedure.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        if cancelled is not None:
            try:
                raise cancelled
            finally:
                del cancelled  # its traceback holds this frame: a cycle, with the arguments in it
    return cast(T, step)
