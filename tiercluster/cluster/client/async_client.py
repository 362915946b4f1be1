"""The asyncio client: runs the same scripts as `client`, in the running event loop."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, ParamSpec, Self, TypeVar

from tiercluster.cluster.calls import members
from tiercluster.cluster.calls.cached_functions import Caching
from tiercluster.cluster.calls.freshness import Freshness
from tiercluster.cluster.calls.function_keys import KeyMaker, Version
from tiercluster.cluster.calls.locks import LockState
from tiercluster.cluster.calls.rate_limits import rate_limit
from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.keys import Key
from tiercluster.cluster.options import Options
from tiercluster.cluster.results import Allowance, Placement, Stats, TierStatus
from tiercluster.cluster.serialization import DEFAULT, TTL, Default
from tiercluster.cluster.session.connection import CurveKeys
from tiercluster.cluster.session.event_loop import Loops
from tiercluster.cluster.session.event_watcher import AGAIN_S, events_of
from tiercluster.cluster.session.operation import LookOp
from tiercluster.cluster.session.operations import NodeOp
from tiercluster.cluster.wire import EventsQuery, Kind
from tiercluster.tiermap import Event

from .async_objects import AsyncLock, AsyncPipeline
from .async_values import AsyncValueCalls, awaited
from .client import Client, make_stats
from .functions import AsyncCachedFunction

T = TypeVar("T")
P = ParamSpec("P")

FOLLOW_S = 0.25  # between checks for new events

_log = logging.getLogger("tiercluster")


class AsyncClient(AsyncValueCalls):
    """An asyncio client of the cluster cache, safe to share between the tasks of an event loop.

    It takes the same arguments as `Client`. Calls made in one turn of the loop are sent
    together."""

    _followers: tuple[asyncio.Task[None], ...] = ()

    def _connect(self, options: Options, curve: CurveKeys | None) -> Loops:
        return Loops(options.seeds, curve)

    async def aclose(self) -> None:
        """Close all connections; calls that are still waiting raise Unavailable.

        Invalidations that are not confirmed yet (see `stats`) get 2 s more."""
        followers, self._followers = self._followers, ()
        for task in followers:
            task.cancel()
        await asyncio.gather(*followers, return_exceptions=True)
        if self._owns_connection:
            self._keeper.close()
            if self._near is not None:
                self._near.close()
            self._connection.close()
            await self._run(self._retrying.closed())

    async def close(self) -> None:
        """Same as `aclose`."""
        await self.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    # --- locks and cached functions -------------------------------------------------------------

    def lock(self, name: Key, ttl: TTL = 30, *, wait: float | None = None) -> AsyncLock:
        """Return a lock on this name, to be used in an ``async with`` block.

        It expires after ``ttl`` seconds. ``wait``: seconds to wait for the lock; 0: try once, None:
        no limit. If another client still holds it then, ``async with`` raises DeadlineExceeded."""
        return AsyncLock(self._run, LockState(self._api, name, ttl), name, wait)

    def cached(
        self,
        ttl: TTL | Default = DEFAULT,
        key: KeyMaker = None,
        *,
        version: Version = None,
        cache_none: bool = True,
        unless: Callable[[Any], bool] | None = None,
        tags: Sequence[str] = (),
        lock: bool | float | None = None,
        jitter: float = 0.0,
        stale: float = 0.0,
        early: float = 0.0,
    ) -> Callable[[Callable[P, Awaitable[T]]], AsyncCachedFunction[P, T]]:
        """Decorate a coroutine function so that its results are cached.

        `Client.cached` describes the arguments."""
        fresh = Freshness(jitter, stale, early)
        caching = Caching(ttl, key, cache_none, unless, fresh, tags, lock, version)

        def decorate(function: Callable[P, Awaitable[T]]) -> AsyncCachedFunction[P, T]:
            return AsyncCachedFunction(self, function, caching)

        return decorate

    def pipeline(self) -> AsyncPipeline:
        """Return a pipeline: it collects calls and sends them together with ``execute``."""
        return AsyncPipeline(self._run, self._api)

    async def rate_limit(self, name: Key, limit: int, per: TTL, *, cost: int = 1) -> Allowance:
        """Count a call under this name; the result is true if it is within the limit.

        Within any ``per`` seconds about ``limit`` calls are allowed, each of which counts ``cost``;
        refused calls do not count. With ``on_error="miss"`` a call is allowed if the cluster
        fails."""
        return await self._run(rate_limit(self._api, name, limit, per, cost))

    # --- the cluster ----------------------------------------------------------------------------

    async def ping(self) -> float:
        """Return the seconds that a round trip to a member takes."""
        start = time.perf_counter()
        await self._run(members.look(self._api))
        return time.perf_counter() - start

    async def explain(self, key: Key) -> Placement:
        """Return where the key lives now, and why."""
        return await self._run(members.explain(self._api, key))

    async def tiers(self) -> list[TierStatus]:
        """Return the status of every tier of every member."""
        return await self._run(members.tiers(self._api))

    async def stats(self) -> Stats:
        """Return the counters of this client and of those made from it by `namespaced`."""
        sessions = self._connection.sessions()
        counts = sum((s.counts for s in sessions), self._connection.retired)
        return make_stats(counts, self._swallowed, sessions, self._near)

    async def on_event(self, callback: Callable[[Event], object]) -> None:
        """Call ``callback`` for each new change of the tier map, until this client is closed.

        Changes arrive in the order in which they were committed. ``callback`` is a function or a
        coroutine function."""
        since = (await self._run(members.look(self._api))).version
        task = asyncio.create_task(self._follow(callback, since))
        self._followers = (*self._followers, task)

    async def _follow(self, callback: Callable[[Event], object], since: int) -> None:
        seen = -1
        while True:
            try:
                known = self._connection.own().known_version()
                if known != seen:
                    events = await self._events(since)
                    since = max([since, *(event.version for event in events)])
                    # Ask again until nothing new comes: the member asked may be behind.
                    seen = known if not events else -1
                    for event in events:
                        await _told(callback, event)
                await asyncio.sleep(FOLLOW_S)
            except TierclusterError as error:
                _log.info("following events: %s: %s", type(error).__name__, error)
                await asyncio.sleep(AGAIN_S)

    async def _events(self, since: int) -> list[Event]:
        look, timeout = LookOp(), self._options.timeout
        await self._connection.current().call(look, timeout)
        ask = NodeOp(Kind.EVENTS, look.answered_by, EventsQuery(since))
        await self._connection.current().call(ask, timeout)
        return events_of(ask.result, since)


def twin_of(client: Client) -> AsyncClient:
    """An asyncio client that shares all but its connections with ``client``. So each sees the
    writes of the other at once, also with a near cache."""
    return client._twin_as(AsyncClient)


def disconnect(client: AsyncClient) -> None:
    """Close the connections of the running loop once their calls have ended. The client keeps its
    unconfirmed invalidations, and its next call connects again."""
    client._connection.leave_loop()
    if client._near is not None:
        client._near.disconnect()


async def _told(callback: Callable[[Event], object], event: Event) -> None:
    """Call the callback. If it fails, the error is logged and the next event is still delivered."""
    try:
        await awaited(callback(event))
    except Exception:  # noqa: BLE001 - the user's own error, logged
        _log.exception("a callback of on_event failed")
