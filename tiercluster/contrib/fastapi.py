"""For FastAPI: the client as a dependency, and cached endpoint functions."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from tiercluster import AsyncClient, Client
from tiercluster.client.setup import connection_of, twin_of

from .settings import Location, client_arguments, connect


class TierclusterCache:
    """A FastAPI dependency that provides an `AsyncClient`, and a decorator for endpoints.

    ``Depends(cache)`` injects the client.

    Args:
        nodes: Node addresses, a ``tier://`` URL, or the path of a local cache.
        **options: Any argument of `AsyncClient`, ``url`` and ``hmac_key``.

    Attributes:
        client: The `AsyncClient`, for use outside of requests.
    """

    def __init__(self, nodes: Location | None = None, **options: Any) -> None:
        given = {"nodes": nodes, **options}
        self._blocking = connect(
            Client, client_arguments(given, "fastapi", "cbor", is_plain_client=True)
        )
        self.client = twin_of(self._blocking, AsyncClient)

    async def __call__(self) -> AsyncClient:
        return self.client

    @asynccontextmanager
    async def lifespan(self, app: object) -> AsyncIterator[None]:
        """Close the event loop's connections at shutdown: ``FastAPI(lifespan=cache.lifespan)``.

        The cache remains usable, and reconnects on its next call.
        """
        try:
            yield
        finally:
            connection_of(self.client).leave_loop()

    def cached(self, *args: Any, **options: Any) -> Callable[..., Any]:
        """Return a decorator that caches an endpoint's result. See `Client.cached`.

        It accepts both ``async def`` and ``def`` functions; FastAPI still runs the latter in a
        thread. Place it below the route decorator.
        """
        if args and callable(args[0]):  # `@cache.cached`, without parentheses
            cached: Callable[..., Any] = self.cached(**options)(*args)
            return cached

        def decorate(function: Callable[..., Any]) -> Any:
            is_async = any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function))))
            return (self.client if is_async else self._blocking).cached(*args, **options)(function)

        return decorate
