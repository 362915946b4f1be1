"""Calls of a client as scripts, which threads and asyncio run alike.

A script yields `MethodCall`s, and numbers of seconds to wait; it gets what they return or raise.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, TypeVar

from tiercluster import AsyncClient, Client
from tiercluster.cluster.calls import steps
from tiercluster.errors import Unavailable

T = TypeVar("T")
MAX_TRIES = 50
LONGEST_PAUSE_S = 0.05


@dataclass(frozen=True, slots=True)
class MethodCall:
    """A method of the client, by its name."""

    method: str
    arguments: tuple[Any, ...]
    named: dict[str, Any]


Script = Generator[MethodCall | float, Any, T]
# From the old value (None: absent) to the new one (None: no change) and what `update` returns.
Change = Callable[[Any], tuple[Any, T]]


def call(method: str, *arguments: Any, **named: Any) -> Script[Any]:
    return (yield MethodCall(method, arguments, named))


def update(key: str, change: Change[T], ttl: float | None) -> Script[T]:
    """Change a value without losing what others change meanwhile.

    ``ttl`` counts from now; 0 keeps the time that the value has left. Unavailable if others were
    faster `MAX_TRIES` times."""
    for attempt in range(MAX_TRIES):
        item = yield from call("gets", key)
        new, result = change(None if item is None else item.value)
        if new is None:
            return result
        if item is None:
            is_stored = yield from call("add", key, new, ttl or None)
        else:
            left = item.ttl if ttl == 0 else ttl
            is_stored = yield from call("cas", key, new, item.version, left)
        if is_stored:
            return result
        yield random.random() * min(0.001 * 2**attempt, LONGEST_PAUSE_S)
    raise Unavailable(f"{key!r} was changed by others at each of {MAX_TRIES} tries")


def run(client: Client, script: Script[T]) -> T:
    """Run a script in this thread."""

    def carry_out(step: MethodCall | float) -> Any:
        if isinstance(step, MethodCall):
            return getattr(client, step.method)(*step.arguments, **step.named)
        return time.sleep(step)

    return steps.run(script, carry_out)


async def run_async(client: AsyncClient, script: Script[T]) -> T:
    """Run a script in this task."""

    async def carry_out(step: MethodCall | float) -> Any:
        if isinstance(step, MethodCall):
            return await getattr(client, step.method)(*step.arguments, **step.named)
        return await asyncio.sleep(step)

    return await steps.run_async(script, carry_out)
