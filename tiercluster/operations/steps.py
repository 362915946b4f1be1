"""Runs procedures: generators that yield their I/O as steps, so sync and async code can share them.

A step is an operation to carry out, a pause, or a function to call. The procedure is sent each
step's answer, or has its error thrown in, and finally returns a result.

`intercepted`, `run` and `run_async` are the same loop around ``yield``, a call and ``await``, which
no helper could contain. `with_deadline` repeats the first, to save each request a generator, and
`until_suspended` because it must be able to leave the loop.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Generator
from dataclasses import dataclass
from math import inf
from operator import methodcaller
from typing import Any, NamedTuple, cast

from .operations import Operation, Patience


class Pause(NamedTuple):
    """A step that sleeps."""

    seconds: float


class YieldToEventLoop(Pause):
    """A step before slow, blocking work, at which an event loop first serves its other tasks."""


class Suspend(Pause):
    """A step before a wait, at which the caller may do other work first; see `until_suspended`."""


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


class CpuWork(FileWork):
    """A step that compresses or decompresses. Unlike file I/O, it does not lift a deadline."""


class Just(NamedTuple):
    """Wraps a cached value, so that a cached None can be told from a miss."""

    value: Any


Step = Operation | Pause | Compute
type Procedure[T] = Generator[Step, Any, T]
Resume = Callable[[Any], Any]  # sends or throws something into a procedure, and returns its step


def intercepted[T, S](
    procedure: Procedure[T], kind: type[S], replace: Callable[[S], Procedure[Any]]
) -> Procedure[T]:
    """Delegate to a generator like ``yield from``, but intercept its steps of the type ``kind``.

    For each such step, the generator ``replace(step)`` runs instead. Its result or error is passed
    to ``procedure`` as the outcome of the step.
    """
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
        # If a signal handler has raised between two steps, the procedure has yet to clean up.
        procedure.close()
        raise


def until_suspended(procedure: Procedure[None]) -> Procedure[bool]:
    """Delegate to a procedure like ``yield from``, but only until it yields `Suspend`.

    Returns:
        Whether the procedure was suspended. If so, ``yield from procedure`` continues it.
    """
    try:
        step = next(procedure)
        while type(step) is not Suspend:
            try:
                answer = yield step
            except BaseException as error:  # noqa: BLE001 - the procedure handles it
                step = procedure.throw(error)
            else:
                step = procedure.send(answer)
    except StopIteration:
        return False
    except BaseException:
        procedure.close()  # as in `intercepted`
        raise
    return True


def with_one_timeout[T](procedure: Procedure[T]) -> Procedure[T]:
    """Run a procedure whose operations share the client's timeout, which starts with the first.

    The timeout limits the wait for the cluster, not the application's own work. So the procedure
    must encode values before its first operation, and decode them after its last.
    """
    return with_deadline(None, procedure)


def with_deadline[T](until: float | None, procedure: Procedure[T]) -> Procedure[T]:
    """Delegate to a procedure like ``yield from``, and give all its operations the same deadline.

    A slow link or a busy node postpones the deadline, except for dispensable operations. The
    deadline is lifted once the transfer of a large value begins, which may go on for as long as it
    makes progress.

    Args:
        until: The deadline in monotonic seconds. None adopts the first operation's deadline.
        procedure: The procedure to run.
    """
    try:
        step = next(procedure)
        while True:
            # Apply the deadline to the step, or lift it if the step moves a large value.
            if isinstance(step, Operation):
                if step.is_transfer:
                    until = inf
                elif until is not None:
                    step.until = min(step.until, until)
                    if step.is_dispensable:
                        step.patience = Patience.HURRIED
            elif isinstance(step, FileWork) and not isinstance(step, CpuWork):
                until = inf  # Only large values are kept in files.

            try:
                answer = yield step
            except BaseException as error:  # noqa: BLE001 - the procedure handles it
                until = _deadline_after(step, until)
                step = procedure.throw(error)
            else:
                until = _deadline_after(step, until)
                step = procedure.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result


def _deadline_after(finished_step: Step, until: float | None) -> float | None:
    """Return the deadline for the remaining operations of a call, after one step has finished.

    Args:
        finished_step: The step that was just carried out.
        until: The deadline so far, or None if the call has not sent an operation before.
    """
    if not isinstance(finished_step, Operation):
        return until
    if until is None:
        return finished_step.until
    if finished_step.is_dispensable:
        return until
    # The time that was lost to a slow link does not count towards the timeout.
    return until + finished_step.extra_time_s


def run[S, T](
    procedure: Generator[S, Any, T],
    carry_out: Callable[[S], Any],
    resume: Resume = next,
    stops_at: type | None = None,
) -> T:
    """Drive a generator of I/O steps in this thread, and return its result.

    A caller can perform one type of step itself: it passes ``stops_at``, gets such a step instead
    of the result, and calls this again with a ``resume`` that hands over the step's outcome.

    Args:
        procedure: The generator.
        carry_out: Performs one step. Its result is sent into the generator, or its error thrown in.
        resume: Advances the generator to its next step. Pass this to continue a stopped run.
        stops_at: Stop at a step of exactly this type, and return it for the caller to perform.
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
            raise  # The procedure itself has raised the error.

        # The error came from outside, as a KeyboardInterrupt between two steps does. Throw it into
        # the procedure and keep running, because the procedure's cleanup may need further steps.
        return run(procedure, carry_out, resume=_resume_by_throwing(error), stops_at=stops_at)
    return cast(T, step)  # The loop has stopped at a step of the type `stops_at`.


def _resume_by_throwing(error: BaseException) -> Resume:
    """Return a function that continues a generator by raising ``error`` inside it."""
    return methodcaller("throw", error)


async def run_async[S, T](
    procedure: Generator[S, Any, T],
    carry_out: Callable[[S], Awaitable[Any]],
    resume: Resume = next,
    stops_at: type | None = None,
) -> T:
    """Drive a generator of I/O steps on an event loop, and return its result.

    After a cancellation this raises CancelledError, even if the generator's cleanup swallows it.

    Args:
        procedure: The generator.
        carry_out: Performs one step. Its result is sent into the generator, or its error thrown in.
        resume: Advances the generator to its next step. Pass this to continue a stopped run.
        stops_at: Stop at a step of exactly this type, and return it for the caller to perform.
    """
    cancellation = None
    try:
        step = resume(procedure)
        while step.__class__ is not stops_at:
            try:
                answer = await carry_out(step)
            except BaseException as error:  # noqa: BLE001 - procedures clean up and re-raise it
                if not isinstance(error, Exception):  # such as CancelledError
                    cancellation = error
                step = procedure.throw(error)
            else:
                step = procedure.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        if cancellation is not None:
            try:
                raise cancellation
            finally:
                del cancellation  # Break the reference cycle between its traceback and this frame.
    return cast(T, step)
