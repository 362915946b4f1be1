"""An AsyncClient that is called like a Client, so that both pass the same tests."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

from tiercluster import AsyncClient

Make = Callable[..., Any]


class Blocking:
    """Runs each coroutine to its end in ``loop``."""

    def __init__(self, loop: asyncio.AbstractEventLoop, target: Any) -> None:
        self._loop, self._target = loop, target

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        return self._wrapped(found) if callable(found) else found

    def _wrapped(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            result = function(*args, **kwargs)
            if inspect.isasyncgen(result):
                return iter(self._loop.run_until_complete(_listed(result)))
            if inspect.isawaitable(result):
                result = self._loop.run_until_complete(_awaited(result))
            if isinstance(result, AsyncClient):
                return Blocking(self._loop, result)
            return result

        return call

    def __enter__(self) -> Any:
        self._loop.run_until_complete(self._target.__aenter__())
        return self

    def __exit__(self, *raised: object) -> None:
        self._loop.run_until_complete(self._target.__aexit__(*raised))


async def _listed(generator: Any) -> list[Any]:
    return [item async for item in generator]


async def _awaited(awaitable: Any) -> Any:
    return await awaitable
