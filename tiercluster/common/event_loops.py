"""Blocking work for an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import copy_context
from typing import TypeVar

T = TypeVar("T")


async def in_thread(threads: Executor, function: Callable[[], T]) -> T | None:
    """Call the function in one of these threads, with the task's context variables. If there is no
    thread to be had, as after the main thread has ended, call it here."""
    is_accepted = Future[bool]()  # an executor that cannot start a thread keeps the work queued
    work = None
    try:
        work = threads.submit(
            copy_context().run, lambda: function() if is_accepted.result() else None
        )
    except RuntimeError:
        return function()
    finally:
        is_accepted.set_result(work is not None)
    return await asyncio.wrap_future(work)
