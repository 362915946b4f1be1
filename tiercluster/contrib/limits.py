"""Storage for limits and Flask-Limiter: import this module, then ``storage_uri="tier://..."``.

All strategies work, in threads (``tier://``) and in asyncio (``async+tier://``).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from limits.aio.storage import base as aio
from limits.storage import base

from tiercluster import AsyncClient, Client
from tiercluster.calls.api import Api
from tiercluster.calls.rate_limits import count_call, windows
from tiercluster.errors import TierclusterError
from tiercluster.store.steps import Procedure

from .keys import fit
from .procedures import Draft, run, run_async, update
from .settings import Location, client_arguments, connect, without
from .updates import Updates

Windows = tuple[int, float, int, float]  # count and seconds left of the previous and current window
Hits = list[tuple[float, int]]

# A smaller difference between two clocks may be a request's delay. To correct it would make all
# hits younger by that delay, with every hit.
MIN_SKEW_S = 1.0


class TierclusterStorage(
    base.Storage,
    base.MovingWindowSupport,
    base.SlidingWindowCounterSupport,
):
    """A storage backend for limits, Flask-Limiter and SlowAPI that supports all strategies.

    Importing its module registers the ``tier://`` scheme with limits.

    Args:
        uri: A ``tier://`` URL, or the path of a local cache.
        wrap_exceptions: As in limits.
        **options: Any argument of `Client`, which overrides the URL; ``hmac_key``; and
            ``key_prefix``, which is appended to the namespace.
    """

    STORAGE_SCHEME = ["tier"]

    def __init__(self, uri: Location, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(str(uri), wrap_exceptions=wrap_exceptions)
        self._client = connect(Client, _arguments(uri, options))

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
        return run(self._client, _get_sliding, key, expiry)

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._client.delete_many(_sliding_keys(key))


class AsyncTierclusterStorage(
    aio.Storage,
    aio.MovingWindowSupport,
    aio.SlidingWindowCounterSupport,
):
    """Like `TierclusterStorage`, for ``limits.aio``. Its scheme is ``async+tier://``."""

    STORAGE_SCHEME = ["async+tier"]

    def __init__(self, uri: Location, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(str(uri), wrap_exceptions=wrap_exceptions)
        self._client = connect(AsyncClient, _arguments(uri, options))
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
        return await run_async(self._client, _get_sliding, key, expiry)

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await self._client.delete_many(_sliding_keys(key))


def _arguments(uri: Location, options: dict[str, Any]) -> dict[str, Any]:
    url = uri.removeprefix("async+") if isinstance(uri, str) else uri
    given = {"url": url, **without(options, "key_prefix")}
    arguments = client_arguments(given, "limits", "cbor", unpickles=False)
    if prefix := options.get("key_prefix"):
        arguments["namespace"] += f":{prefix}"
    return arguments | {"persist": False}  # or each hit would wait for a disk


# --- counters -----------------------------------------------------------------------------------


def _incr(api: Api, key: str, expiry: float, amount: int) -> Procedure[int]:
    return (yield from api.incr(fit(key), amount, 0, expiry))


def _get(api: Api, key: str) -> Procedure[int]:
    return (yield from api.or_miss(api.get(fit(key), 0), 0))


def _get_expiry(api: Api, key: str) -> Procedure[float]:
    """Return the Unix time at which a counter expires, or the current time if it is absent."""
    left = yield from api.or_miss(api.ttl(fit(key)), None)
    return time.time() + (left or 0.0)


def _check(api: Api) -> Procedure[bool]:
    try:
        yield from api.store.ping(api.space)
    except TierclusterError:
        return False
    return True


# --- moving window: the times of hits, the newest first, and how many there were -----------------


def _hit(limit: int, expiry: int, amount: int) -> Callable[[Draft], bool]:
    def hit(draft: Draft) -> bool:
        now = time.time()
        hits = _within(draft.value, draft.ttl_s, expiry, now)
        if _count(hits) + amount > limit:
            return False
        draft.put([(now, amount), *hits], expiry)
        return True

    return hit


def _get_moving(api: Api, key: str, expiry: int) -> Procedure[tuple[float, int]]:
    item = yield from api.or_miss(api.gets(fit(key)), None)
    now = time.time()
    hits = _within(item.value, item.ttl, expiry, now) if item else []
    return (hits[-1][0] if hits else now), _count(hits)


def _within(hits: Hits | None, ttl_s: float | None, expiry: int, now: float) -> Hits:
    """Return a rate limit's hits in the last ``expiry`` seconds, corrected for clock skew.

    The newest hit has set the entry's TTL. So the remaining ``ttl_s`` gives that hit's true age,
    and thereby the difference between our clock and its writer's.
    """
    if not hits:
        return []
    skew_s = 0.0 if ttl_s is None else now - (hits[0][0] + expiry - ttl_s)
    if abs(skew_s) < MIN_SKEW_S:
        skew_s = 0.0
    return [(at + skew_s, amount) for at, amount in hits if at + skew_s >= now - expiry]


def _count(hits: Hits) -> int:
    return sum(amount for _, amount in hits)


# --- sliding window: the two counters of `Client.rate_limit`, which need no clock -----------------


def _acquire_sliding(api: Api, key: str, limit: int, expiry: int, amount: int) -> Procedure[bool]:
    allowance = yield from count_call(api, _encoded_sliding_keys(api, key), limit, expiry, amount)
    return allowance.is_allowed


def _get_sliding(api: Api, key: str, expiry: int) -> Procedure[Windows]:
    reading = windows(_encoded_sliding_keys(api, key), expiry, api.end_of_call())
    if (found := (yield from api.or_miss(reading, None))) is None:
        return 0, 0.0, 0, 0.0
    earlier, this = found
    return earlier.calls, earlier.left_s, this.calls, this.left_s if this.calls else 0.0


def _encoded_sliding_keys(api: Api, key: str) -> tuple[bytes, bytes]:
    first, second = api.space.encode_keys(_sliding_keys(key))
    return first, second


def _sliding_keys(key: str) -> tuple[str, str]:
    return fit(f"{key}/0"), fit(f"{key}/1")
