"""For FastAPI: the client as a dependency, and cached endpoint functions."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from tiercluster import AsyncClient, Client
from tiercluster.cluster.client.setup import connection_of, twin_of

from .settings import client_arguments


class TierclusterCache:
    """``Depends(cache)`` is the client. ``options`` are arguments of `AsyncClient`, ``url``
    and ``hmac_key``."""

    def __init__(self, nodes: str | None = None, **options: Any) -> None:
        self._blocking = Client(**client_arguments({"nodes": nodes, **options}, "fastapi", "cbor"))
        self.client = twin_of(self._blocking, AsyncClient)

    async def __call__(self) -> AsyncClient:
        return self.client

    @asynccontextmanager
    async def lifespan(self, app: object) -> AsyncIterator[None]:
        """For ``FastAPI(lifespan=cache.lifespan)``: closes the connections of the event loop at the
        end. The next call makes new ones."""
        try:
            yield
        finally:
            connection_of(self.client).leave_loop()

    def cached(self, *args: Any, **options: Any) -> Callable[[Callable[..., Any]], Any]:
        """`Client.cached`, for ``async def`` and ``def``: FastAPI still runs the latter in a
        thread."""

        def decorate(function: Callable[..., Any]) -> Any:
            is_async = any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function))))
            return (self.client if is_async else self._blocking).cached(*args, **options)(function)

        return decorate
