"""Client calls as scripts that run in both threads and asyncio.

A script yields a `MethodCall` or seconds to wait, and receives the result or the exception.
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
# Maps the old value (None: absent) to the new one (None: no change) and the result of `update`.
Change = Callable[[Any], tuple[Any, T]]


def call(method: str, *arguments: Any, **named: Any) -> Script[Any]:
    return (yield MethodCall(method, arguments, named))


def update(key: str, change: Change[T], ttl: float | None) -> Script[T]:
    """Update a value atomically, by compare-and-set.

    ``ttl`` counts from now; 0 keeps the remaining TTL. Unavailable after `MAX_TRIES` conflicts."""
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
    raise Unavailable(f"{key!r} was changed by others in each of {MAX_TRIES} attempts")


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
