"""Runs blocking work without starving the other tasks of an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import copy_context
from typing import Final
from weakref import WeakValueDictionary, ref

FREE_TURNS: Final = 10  # loop iterations between two pieces of slow work; one request needs several

_queues = WeakValueDictionary[object, asyncio.Lock]()  # by loop, while they are in use


async def in_thread[T](threads: Executor, function: Callable[[], T]) -> T | None:
    """Call the function in one of these threads, with the task's context variables.

    If no thread can be started, as after the main thread has ended, call the function directly.
    """
    # An executor that cannot start a thread raises, but keeps the work in its queue. That work
    # must do nothing if a thread picks it up later, or the function would run twice.
    was_accepted = Future[bool]()

    def call_if_accepted() -> T | None:
        return function() if was_accepted.result() else None

    future = None
    try:
        future = threads.submit(copy_context().run, call_if_accepted)
    except RuntimeError:
        return function()
    finally:
        was_accepted.set_result(future is not None)
    return await asyncio.wrap_future(future)


async def take_turn() -> None:
    """Wait until the event loop has run `FREE_TURNS` iterations since the previous caller.

    Tasks call this before work that blocks the loop, so that other tasks get to run between two
    pieces of such work.
    """
    queue = _queues.setdefault(ref(asyncio.get_running_loop()), asyncio.Lock())
    await queue.acquire()
    _release_after(FREE_TURNS, queue)


def _release_after(turns: int, queue: asyncio.Lock) -> None:
    if turns:
        asyncio.get_running_loop().call_soon(_release_after, turns - 1, queue)
    else:
        queue.release()
