"""For FastAPI: the client as a dependency, and cached responses with an ETag.

    request --> dependencies --> found? --yes--> the stored response --> 304 or 200
                                    |
                                    no --> endpoint --> stored, if others may see it --> 304 or 200

Dependencies run for every request, so access checks also apply to cached responses.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Any

from fastapi import FastAPI, Request, Response
from fastapi.routing import APIRoute
from xxhash import xxh3_128_hexdigest

from tiercluster import AsyncClient
from tiercluster.cluster.serialization import TTL
from tiercluster.errors import ValueTooLarge

from .keys import fit
from .settings import client_arguments

Key = Callable[[Request], str | None]
Handler = Callable[[Request], Coroutine[Any, Any, Response]]

PRIVATE_REQUEST = ("authorization", "cookie")
PRIVATE_RESPONSE = ("no-store", "private")
NOT_MODIFIED_HEADERS = (b"etag", b"cache-control", b"vary", b"expires", b"content-location")

_stored: ContextVar[Response | None] = ContextVar("stored_response", default=None)


def public_url(request: Request) -> str | None:
    """The key for public responses: the URL. None (do not cache) if the request has a cookie or an
    Authorization header."""
    if any(name in request.headers for name in PRIVATE_REQUEST):
        return None
    return str(request.url)


class TierclusterCache:
    """``Depends(cache)`` is the client. ``APIRouter(route_class=cache.route(ttl=60))`` has routes
    whose responses are cached. ``options`` are arguments of `AsyncClient`, and ``hmac_key``."""

    def __init__(self, nodes: str = "127.0.0.1:7701", **options: Any) -> None:
        given = options if "url" in options else {"nodes": nodes, **options}
        arguments = client_arguments(given, "fastapi", "cbor")
        self.client = AsyncClient(**arguments)
        # If the cluster fails, responses are recomputed, regardless of the given on_error.
        arguments |= {"on_error": "miss", "namespace": f"{arguments['namespace']}-responses"}
        self._responses = AsyncClient(**arguments)

    async def __call__(self) -> AsyncClient:
        return self.client

    @asynccontextmanager
    async def lifespan(self, app: FastAPI) -> AsyncIterator[None]:
        """For ``FastAPI(lifespan=cache.lifespan)``: closes the connections at the end."""
        try:
            yield
        finally:
            await self.client.aclose()
            await self._responses.aclose()

    def route(self, ttl: TTL, key: Key = public_url) -> type[APIRoute]:
        """Return a route class that caches the responses of GET requests for ``ttl`` seconds.

        ``key`` distinguishes requests whose responses differ; if it returns None nothing is cached.
        Responses other than 200, with Set-Cookie, or with ``Cache-Control: private`` or
        ``no-store`` are never cached."""
        responses = self._responses

        class CachedRoute(APIRoute):
            def __init__(self, path: str, endpoint: Callable[..., Any], **options: Any) -> None:
                super().__init__(path, _skippable(endpoint), **options)

            def get_route_handler(self) -> Handler:
                return _cached(super().get_route_handler(), responses, ttl, key)

        return CachedRoute

    async def invalidate(self, url: object) -> bool:
        """Delete the response cached for a URL, such as ``request.url_for("report")``, or for a
        custom key; return whether there was one."""
        return await self._responses.delete(fit(str(url)))


def _skippable(endpoint: Callable[..., Any]) -> Callable[..., Any]:
    """An endpoint that returns the stored response instead, where there is one."""

    async def call(*args: Any, **kwargs: Any) -> Any:
        return _stored.get() or await endpoint(*args, **kwargs)

    def call_in_thread(*args: Any, **kwargs: Any) -> Any:
        return _stored.get() or endpoint(*args, **kwargs)

    chosen = call if inspect.iscoroutinefunction(endpoint) else call_in_thread
    wrapped = functools.wraps(endpoint)(chosen)
    wrapped.__signature__ = inspect.signature(endpoint, eval_str=True)  # type: ignore[attr-defined]
    return wrapped


def _cached(handler: Handler, responses: AsyncClient, ttl: TTL, key: Key) -> Handler:
    async def handle(request: Request) -> Response:
        name = key(request) if request.method == "GET" else None
        if name is None:
            return await handler(request)
        found = await responses.get(fit(name))
        token = _stored.set(None if found is None else _response(*found))
        try:
            response = await handler(request)
        finally:
            _stored.reset(token)
        if found is None:
            if not _is_public(response, key):
                return response
            response.headers.setdefault("etag", f'"{xxh3_128_hexdigest(response.body)}"')
            with suppress(ValueTooLarge):  # served, but not cached
                await responses.set(fit(name), (response.body, response.raw_headers), ttl)
        return _not_modified(response) if _is_known(request, response) else response

    return handle


def _response(body: bytes, headers: list[tuple[bytes, bytes]]) -> Response:
    response = Response(body)
    response.raw_headers = [(name, value) for name, value in headers]
    return response


def _is_public(response: Response, key: Key) -> bool:
    """Whether this response may be served to every request with the same key."""
    headers = response.headers
    control = headers.get("cache-control", "").lower()
    return (
        response.status_code == 200
        and hasattr(response, "body")  # not streamed
        and "set-cookie" not in headers
        and not any(word in control for word in PRIVATE_RESPONSE)
        and (key is not public_url or "vary" not in headers)
    )


def _is_known(request: Request, response: Response) -> bool:
    """Whether the browser has this response (RFC 9110, 13.1.2)."""
    known = request.headers.get("if-none-match", "")
    tags = [tag.strip().removeprefix("W/") for tag in known.split(",")]
    etag = response.headers.get("etag", "").removeprefix("W/")
    return bool(etag) and ("*" in tags or etag in tags)


def _not_modified(response: Response) -> Response:
    empty = Response(status_code=304, background=response.background)
    empty.raw_headers = [pair for pair in response.raw_headers if pair[0] in NOT_MODIFIED_HEADERS]
    return empty
