"""Storage for limits and Flask-Limiter: import this module, then ``storage_uri="tier://..."``.

All strategies work, in threads (``tier://``) and in asyncio (``async+tier://``).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from math import floor
from typing import Any

from limits.aio.storage import base as aio
from limits.storage import base

from tiercluster import AsyncClient, Client
from tiercluster.cluster.client.calls.api import Api
from tiercluster.cluster.client.calls.cluster import fetch_map
from tiercluster.cluster.client.calls.steps import Script
from tiercluster.errors import TierclusterError

from .keys import fit
from .scripts import Draft, run, run_async, update
from .settings import client_arguments, without
from .updates import Updates

Windows = tuple[int, float, int, float]  # count and seconds left of the previous and current window
Hits = list[tuple[float, int]]
_window_keys = base.TimestampedSlidingWindow.sliding_window_keys


class TierclusterStorage(
    base.Storage,
    base.MovingWindowSupport,
    base.SlidingWindowCounterSupport,
    base.TimestampedSlidingWindow,
):
    """A storage backend for limits, Flask-Limiter and SlowAPI that supports all strategies.

    Importing its module registers the ``tier://`` scheme with limits.

    Args:
        uri: A ``tier://`` URL.
        wrap_exceptions: As in limits.
        **options: Any argument of `Client`, which overrides the URL; ``hmac_key``; and
            ``key_prefix``, which is appended to the namespace.
    """

    STORAGE_SCHEME = ["tier"]

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._client = Client(**_arguments(uri, options))

    @property
    def base_exceptions(self) -> type[Exception]:
        return TierclusterError

    def incr(self, key: str, expiry: float, amount: int = 1) -> int:
        return run(self._client, _incr, key, expiry, amount)

    def get(self, key: str) -> int:
        return run(self._client, _get, key)

    def get_expiry(self, key: str) -> float:
        return run(self._client, _get_expiry, key)

    def check(self) -> bool:
        return run(self._client, _check)

    def reset(self) -> int:
        return self._client.clear()

    def clear(self, key: str) -> None:
        self._client.delete(fit(key))

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return run(self._client, update, fit(key), _hit(limit, expiry, amount))

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return run(self._client, _get_moving, key, expiry)

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        return run(self._client, _acquire_sliding, key, limit, expiry, amount)

    def get_sliding_window(self, key: str, expiry: int) -> Windows:
        return run(self._client, _get_sliding, key, expiry, time.time())

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._client.delete_many(_sliding_keys(key, expiry, time.time()))


class AsyncTierclusterStorage(
    aio.Storage,
    aio.MovingWindowSupport,
    aio.SlidingWindowCounterSupport,
    base.TimestampedSlidingWindow,
):
    """Like `TierclusterStorage`, for ``limits.aio``. Its scheme is ``async+tier://``."""

    STORAGE_SCHEME = ["async+tier"]

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._client = AsyncClient(**_arguments(uri, options))
        self._updates = Updates()

    @property
    def base_exceptions(self) -> type[Exception]:
        return TierclusterError

    async def incr(self, key: str, expiry: float, amount: int = 1) -> int:
        return await run_async(self._client, _incr, key, expiry, amount)

    async def get(self, key: str) -> int:
        return await run_async(self._client, _get, key)

    async def get_expiry(self, key: str) -> float:
        return await run_async(self._client, _get_expiry, key)

    async def check(self) -> bool:
        return await run_async(self._client, _check)

    async def reset(self) -> int:
        return await self._client.clear()

    async def clear(self, key: str) -> None:
        await self._client.delete(fit(key))

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await self._updates.apply(self._client, fit(key), _hit(limit, expiry, amount))

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return await run_async(self._client, _get_moving, key, expiry)

    async def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        return await run_async(self._client, _acquire_sliding, key, limit, expiry, amount)

    async def get_sliding_window(self, key: str, expiry: int) -> Windows:
        return await run_async(self._client, _get_sliding, key, expiry, time.time())

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await self._client.delete_many(_sliding_keys(key, expiry, time.time()))


def _arguments(uri: str, options: dict[str, Any]) -> dict[str, Any]:
    given = {"url": uri.removeprefix("async+"), **without(options, "key_prefix")}
    arguments = client_arguments(given, "limits", "cbor")
    if prefix := options.get("key_prefix"):
        arguments["namespace"] += f":{prefix}"
    return arguments


# --- counters -----------------------------------------------------------------------------------


def _incr(api: Api, key: str, expiry: float, amount: int) -> Script[int]:
    return (yield from api.incr(fit(key), amount, 0, expiry))


def _get(api: Api, key: str) -> Script[int]:
    return (yield from api.or_miss(api.get(fit(key), 0), 0))


def _get_expiry(api: Api, key: str) -> Script[float]:
    """The wall-clock time at which the counter expires; now, if it is absent."""
    left = yield from api.or_miss(api.ttl(fit(key)), None)
    return time.time() + (left or 0.0)


def _check(api: Api) -> Script[bool]:
    try:
        yield from fetch_map()
    except TierclusterError:
        return False
    return True


# --- moving window: the times of hits, the newest first, and how many there were -----------------


def _hit(limit: int, expiry: int, amount: int) -> Callable[[Draft], bool]:
    def hit(draft: Draft) -> bool:
        now = time.time()
        hits = _within(draft.value, now - expiry)
        if _count(hits) + amount > limit:
            return False
        draft.put([(now, amount), *hits], expiry)
        return True

    return hit


def _get_moving(api: Api, key: str, expiry: int) -> Script[tuple[float, int]]:
    now = time.time()
    hits = _within((yield from api.or_miss(api.get(fit(key), None), None)), now - expiry)
    return (hits[-1][0] if hits else now), _count(hits)


def _within(hits: Hits | None, since: float) -> Hits:
    return [(at, amount) for at, amount in hits or () if at >= since]


def _count(hits: Hits) -> int:
    return sum(amount for _, amount in hits)


# --- sliding window: two counters, the older one weighted by what it has left ---------------------


def _acquire_sliding(api: Api, key: str, limit: int, expiry: int, amount: int) -> Script[bool]:
    now = time.time()
    previous, left, current, _ = yield from _get_sliding(api, key, expiry, now)
    weighted = previous * left / expiry
    if floor(weighted + current) + amount > limit:
        return False
    window = _sliding_keys(key, expiry, now)[1]
    current = yield from _incr(api, window, 2 * expiry, amount)
    if floor(weighted + current) <= limit:
        return True
    with suppress(KeyError):  # another hit was faster, or the window has ended since
        yield from api.incr(window, -amount, None, None)
    return False


def _get_sliding(api: Api, key: str, expiry: int, now: float) -> Script[Windows]:
    previous, current = _sliding_keys(key, expiry, now)
    found: dict[str, int] = {}
    yield from api.or_miss(api.get_many((previous, current), found), found)
    left = expiry - now % expiry
    count = found.get(previous, 0)
    return count, left if count else 0.0, found.get(current, 0), left + expiry


def _sliding_keys(key: str, expiry: int, now: float) -> tuple[str, str]:
    previous, current = _window_keys(key, expiry, now)
    return fit(previous), fit(current)
