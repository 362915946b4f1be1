"""The asyncio client: runs the same scripts as `client`, in the running event loop."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
import types
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import nullcontext
from typing import Any, ParamSpec, Protocol, Self, TypeVar

from tiercluster.cluster.client.calls.api import Api
from tiercluster.cluster.client.calls.cached_functions import Caching, Freshness
from tiercluster.cluster.client.calls.files import open_file
from tiercluster.cluster.client.calls.function_keys import KeyMaker, Version
from tiercluster.cluster.client.calls.locks import LockState, wait_s
from tiercluster.cluster.client.calls.making import get_or_set
from tiercluster.cluster.client.calls.pipelines import PipelineCalls
from tiercluster.cluster.client.calls.rate_limits import rate_limit
from tiercluster.cluster.client.calls.steps import Make, Pause, Script, Step, run_async
from tiercluster.cluster.client.near_cache.copies import ABSENT
from tiercluster.cluster.client.session.event_loop import Loops
from tiercluster.cluster.client.session.operations import Operation
from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.protocol.keys import Key
from tiercluster.cluster.protocol.messages import Mode
from tiercluster.cluster.protocol.serialization import DEFAULT, TTL, Default
from tiercluster.tiermap import Event

from .background import EVENTS_AGAIN_S, EVENTS_POLL_S
from .calls import cluster, scans
from .files import AsyncFile
from .functions import AsyncCachedFunction
from .options import Options
from .results import Allowance, Item, Placement, Stats, TierStatus
from .setup import Handle, connection_of, disconnect_near_cache

T = TypeVar("T")
P = ParamSpec("P")


_log = logging.getLogger("tiercluster")


class AsyncClient(Handle[Loops]):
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
        await self._run(self._close())

    async def close(self) -> None:
        """Same as `aclose`."""
        await self.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    # --- reads ----------------------------------------------------------------------------------

    async def get(self, key: Key, default: Any = None) -> Any:
        """Return the value, or ``default`` if there is none. A stored None is returned as None."""
        if self._near is not None:
            value = self._near.find(self._api.space.prefix, key)
            if value is not ABSENT:
                return value
        return await self._run_or_miss(self._api.get(key, default), default)

    async def gets(self, key: Key) -> Item[Any] | None:
        """Return the value with its version, remaining TTL and location, or None if absent."""
        return await self._run_or_miss(self._api.gets(key), None)

    async def get_many(self, keys: Iterable[Key]) -> dict[Any, Any]:
        """Return the values that exist, by key as given. Each owning node gets one message."""
        found: dict[Any, Any] = {}
        return await self._run_or_miss(self._api.get_many(keys, found), found)

    async def exists(self, key: Key) -> bool:
        return await self._run_or_miss(self._api.exists(key), False)

    async def ttl(self, key: Key) -> float | None:
        """Return the seconds until the key expires: inf if it never does, None if it is absent."""
        return await self._run_or_miss(self._api.ttl(key), None)

    # --- writes ---------------------------------------------------------------------------------

    async def set(
        self, key: Key, value: Any, ttl: TTL | Default = DEFAULT, *, tags: Iterable[Key] = ()
    ) -> bool:
        """Store a value; return whether it was stored.

        ``tags``: up to 32 names; `invalidate_tag` on any of them invalidates the value."""
        return await self._run_or_miss(self._api.set(key, value, ttl, tags), False)

    async def set_many(self, mapping: Mapping[Any, Any], ttl: TTL | Default = DEFAULT) -> list[Any]:
        """Store all values of ``mapping``; return the keys that were not stored."""
        return await self._run_or_miss(self._api.set_many(mapping, ttl), list(mapping))

    async def delete(self, key: Key, *, version: int | None = None) -> bool:
        """Delete the key; return whether it was there.

        With ``version``, only that version is deleted."""
        return await self._run_or_miss(self._api.delete(key, version), False)

    async def delete_many(self, keys: Iterable[Key]) -> int:
        """Delete the keys; return how many of them existed."""
        return await self._run_or_miss(self._api.delete_many(keys), 0)

    async def invalidate_tag(self, tag: Key) -> int:
        """Invalidate all values that were stored with this tag; from now on no read returns them.

        It takes the same time for any number of values. Returns 1; 0 only if the cluster failed and
        ``on_error`` is "miss"."""
        return await self._run_or_miss(self._api.tags.invalidate(tag), 0)

    async def touch(self, key: Key, ttl: TTL | Default = DEFAULT) -> bool:
        """Set a new time to live; return whether the key exists."""
        return await self._run_or_miss(self._api.touch(key, ttl), False)

    async def open(
        self,
        key: Key,
        mode: str = "rb",
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        size: int = 0,
    ) -> AsyncFile:
        """Open a value of bytes as a binary file, which takes little memory whatever its size.

        `Client.open` describes the arguments."""
        opened = await self._run(open_file(self._api, key, mode, ttl, tags, size))
        return AsyncFile(self._run, opened)

    # --- atomic operations: they always raise ---------------------------------------------------

    async def add(self, key: Key, value: Any, ttl: TTL | Default = DEFAULT) -> bool:
        """Store the value only if the key is absent; return whether it was stored."""
        return await self._run(self._api.stored_once(Mode.ADD, key, value, ttl))

    async def replace(self, key: Key, value: Any, ttl: TTL | Default = DEFAULT) -> bool:
        """Store the value only if the key exists; return whether it was stored."""
        return await self._run(self._api.stored_once(Mode.REPLACE, key, value, ttl))

    async def cas(self, key: Key, value: Any, version: int, ttl: TTL | Default = DEFAULT) -> bool:
        """Store the value only if the key still has this ``version``; return whether it was stored.

        `gets` returns the current version."""
        return await self._run(self._api.stored_once(Mode.CAS, key, value, ttl, version))

    async def incr(
        self, key: Key, delta: int = 1, *, initial: int | None = None, ttl: TTL | Default = DEFAULT
    ) -> int:
        """Add ``delta`` to a counter and return its new value.

        An absent counter starts from ``initial`` and lives for ``ttl``; without ``initial`` it
        raises KeyError. An existing counter keeps its time to live, which `touch` can extend.
        SerializationError if the stored value is not an integer."""
        return await self._run(self._api.incr(key, delta, initial, ttl))

    async def decr(
        self, key: Key, delta: int = 1, *, initial: int | None = None, ttl: TTL | Default = DEFAULT
    ) -> int:
        """Subtract ``delta`` from a counter and return its new value; otherwise like `incr`."""
        return await self._run(self._api.incr(key, -delta, initial, ttl))

    async def get_or_set(
        self,
        key: Key,
        default: Any,
        ttl: TTL | Default = DEFAULT,
        *,
        lock: bool | float | None = None,
        tags: Iterable[Key] = (),
    ) -> Any:
        """Return the value; if there is none, store and return ``default``.

        If ``default`` is callable, its result is used, awaited if necessary. With ``lock``, only
        one caller in the cluster computes the value while the others wait: see
        `Client.get_or_set`. A thread renews the lock, even while the event loop is blocked.
        ``tags``: see `set`."""
        return await self._run(get_or_set(self._api, key, default, ttl, lock, tags))

    # --- the whole namespace --------------------------------------------------------------------

    async def scan(
        self, prefix: Key = "", *, match: Key | None = None, limit: int | None = None
    ) -> AsyncIterator[str]:
        """Iterate over the keys with this prefix, in no particular order.

        ``match``: a glob pattern such as ``"user:*:name"``, with the rules of Redis. The keys are
        fetched page by page. One that exists throughout is listed once, even while nodes fail,
        leave or join. One that is added or deleted meanwhile may or may not be."""
        scan = scans.KeyScan(self._api, prefix, match, limit)
        while not scan.is_done:
            for key in await self._run(scan.page()):
                yield key

    async def delete_prefix(self, prefix: Key) -> int:
        """Delete all keys with this prefix; return how many there were.

        They are deleted on all nodes first, and counted in the time that is left. If ``timeout``
        ends the counting, they are gone all the same, and the number is a lower bound."""
        return await self._run_or_miss(scans.delete_prefix(self._api, prefix), 0)

    async def delete_pattern(self, pattern: Key) -> int:
        """Delete all keys that match a glob pattern such as ``"user:*:name"``; return how many.

        It scans, within one ``timeout``. `delete_prefix` (and a pattern with one ``*`` at its end)
        is much faster."""
        return await self._run_or_miss(scans.delete_pattern(self._api, pattern), 0)

    async def clear(self) -> int:
        """Delete all keys of this namespace; return how many there were."""
        return await self.delete_prefix("")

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
        await self._run(cluster.fetch_map())
        return time.perf_counter() - start

    async def explain(self, key: Key) -> Placement:
        """Return where the key lives now, and why."""
        return await self._run(cluster.explain(self._api, key))

    async def tiers(self) -> list[TierStatus]:
        """Return the status of every tier of every member."""
        return await self._run(cluster.tiers(self._api))

    async def stats(self) -> Stats:
        """Return the counters of this client and of those made from it by `namespaced`."""
        return self._stats()

    async def on_event(self, callback: Callable[[Event], object]) -> None:
        """Call ``callback`` for each new change of the tier map, until this client is closed.

        Changes arrive in the order in which they were committed. ``callback`` is a function or a
        coroutine function."""
        since = (await self._run(cluster.fetch_map())).version
        task = asyncio.create_task(self._follow(callback, since))
        self._followers = (*self._followers, task)

    async def _follow(self, callback: Callable[[Event], object], since: int) -> None:
        seen = -1
        while True:
            try:
                known = self._connection.own().known_version()
                if known != seen:
                    events = await run_async(cluster.fetch_events(since), self._send)
                    since = max([since, *(event.version for event in events)])
                    # Ask again until nothing new comes: the member asked may be behind.
                    seen = known if not events else -1
                    for event in events:
                        await _deliver(callback, event)
                await asyncio.sleep(EVENTS_POLL_S)
            except TierclusterError as error:
                _log.info("following events: %s: %s", type(error).__name__, error)
                await asyncio.sleep(EVENTS_AGAIN_S)

    # --- running scripts ------------------------------------------------------------------------

    async def _run_or_miss(self, script: Script[T], fallback: T) -> T:
        return await self._run(self._api.or_miss(script, fallback))

    async def _run(self, script: Script[T]) -> T:
        return await run_async(script, self._carry_out)

    async def _carry_out(self, step: Step) -> Any:
        match step:
            case Operation():
                connection, timeout = self._connection.current(), self._options.timeout
                if self._near is None and not self._debts:
                    return await connection.call(step, timeout)
                with nullcontext() if self._near is None else self._near.around(step):
                    if not self._debts:
                        return await connection.call(step, timeout)
                    return await run_async(self._api.unconfirmed.guarded(step, timeout), self._send)
            case Pause(seconds):
                await asyncio.sleep(seconds)
                return None
            case Make(function, context):
                with context():
                    return await _awaited(function())

    async def _send(self, step: Step) -> Any:
        if isinstance(step, Operation):
            return await self._connection.current().call(step, self._options.timeout)
        return await self._carry_out(step)


def disconnect(client: AsyncClient) -> None:
    """Close the connections of the running loop once their calls have ended. The client keeps its
    unconfirmed invalidations, and its next call connects again."""
    connection_of(client).leave_loop()
    disconnect_near_cache(client)


async def _awaited(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


async def _deliver(callback: Callable[[Event], object], event: Event) -> None:
    """Call the callback. If it fails, the error is logged and the next event is still delivered."""
    try:
        await _awaited(callback(event))
    except Exception:  # noqa: BLE001 - the user's own error, logged
        _log.exception("a callback of on_event failed")


class AsyncRunScript(Protocol):
    """Runs a script in the running event loop."""

    def __call__(self, script: Script[T], /) -> Coroutine[Any, Any, T]: ...


class AsyncLock:
    """A lock that one client in the cluster holds at a time; see `Lock`."""

    def __init__(
        self, run: AsyncRunScript, state: LockState, name: Key, wait: float | None
    ) -> None:
        self._run, self._state, self._name, self._wait = run, state, name, wait

    def __repr__(self) -> str:
        return f"AsyncLock({self._name!r}, fence={self.fence})"

    @property
    def fence(self) -> int:
        """The fencing number of the last acquisition or extension; 0 if the lock is not held."""
        return self._state.version

    async def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Acquire the lock; return whether that succeeded. The arguments are those of
        `threading.Lock`.

        ``blocking``: False tries once; ``timeout``: seconds to wait; -1: the ``wait`` with which
        the lock was created."""
        return await self._run(self._state.acquire(wait_s(blocking, timeout, self._wait)))

    async def release(self) -> bool:
        """Release the lock; return False if it had already expired, or was lost.

        If this raises or is cancelled, the client goes on trying; it may also be called again."""
        return await self._run(self._state.release())

    async def extend(self, ttl: TTL = None) -> bool:
        """Hold the lock for ``ttl`` seconds from now (None: the original TTL); False if lost."""
        return await self._run(self._state.extend(ttl))

    async def locked(self) -> bool:
        """Return whether any client holds the lock now, or may hold it after a node's crash."""
        return await self._run(self._state.locked())

    async def __aenter__(self) -> Self:
        await self._run(self._state.enter(self._wait, self._name))
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: types.TracebackType | None,
    ) -> None:
        await self._run(self._state.leave(error, self._name))


class AsyncPipeline(PipelineCalls):
    """Collects calls and sends them together, in as few messages per owner as possible.

    Only calls on the same key are sure to take effect in order. `execute` sends them; leaving a
    ``with`` block discards unsent calls. Do not share a pipeline between tasks."""

    def __init__(self, run: AsyncRunScript, api: Api) -> None:
        super().__init__(api)
        self._run = run

    async def execute(self, raise_on_error: bool = True) -> list[Any]:
        """Send the calls and return their results, in order.

        If some calls fail, the rest still run and the first error is then raised. With
        ``raise_on_error=False`` errors are returned as results. ``timeout`` applies per message."""
        return await self._run(self._execution(raise_on_error))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.reset()
