"""`AsyncClient`, the asyncio client for a cache.

It runs the same procedures (generators of requests) as `Client`, but awaits each step.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    Never,
    Self,
    Unpack,
    cast,
    overload,
)

from tiercluster.common.event_loops import in_thread, take_turn
from tiercluster.common.units import Duration
from tiercluster.errors import TierclusterError
from tiercluster.operations.interface import AsyncConnection
from tiercluster.operations.operations import Mode, Operation
from tiercluster.operations.steps import (
    ChannelWork,
    Compute,
    FileWork,
    Pause,
    Procedure,
    Resume,
    Step,
    YieldToEventLoop,
    run_async,
)
from tiercluster.procedures import scans
from tiercluster.procedures.files import open_file
from tiercluster.procedures.results import Item, Placement, Stats, TierStatus
from tiercluster.values.keys import Key
from tiercluster.values.serialization import DEFAULT, TTL, Default
from tiercluster.values.serializers import Serializer, SerializerName

from .background import EVENTS_POLL_INTERVAL_S, EVENTS_RETRY_DELAY_S
from .files import AsyncFile
from .setup import BaseClient

# The methods that need `memoize` import it themselves. It is more than half of the client's code,
# and a program that only stores values should not wait for it.
if TYPE_CHECKING:
    from tiercluster.cluster.session.event_loop import Loops
    from tiercluster.memoize.calls.options import BatchedOptions, CachedOptions, KeywordOptions
    from tiercluster.memoize.catalog.reports import FunctionStats
    from tiercluster.memoize.hashing.fingerprints import HashBy
    from tiercluster.memoize.inputs.depends_on import Dependency
    from tiercluster.memoize.keys.function_keys import KeyMaker, Version
    from tiercluster.tiermap import Event

    from .cluster import ClusterCalls
    from .functions import AsyncCachedFunction


_log = logging.getLogger("tiercluster")


class AsyncClient(BaseClient[AsyncConnection]):
    """An asyncio client for a cache, safe to share between tasks.

    Get a client from `async_connect` or `async_local`, or create one for a cluster.

    It takes the same arguments as `Client` and has the same methods, except for `Client.mapping`.
    Calls made in the same iteration of the event loop are sent together. Close the client with
    `aclose`, or use it in an ``async with`` block.

    Examples:
        >>> import asyncio
        >>> async def main():
        ...     async with tiercluster.async_connect() as cache:
        ...         await cache.set("city", "Oslo")
        ...         return await cache.get("city")
        >>> asyncio.run(main())
        'Oslo'
    """

    _event_tasks: tuple[asyncio.Task[None], ...] = ()

    def _connect(self) -> AsyncConnection:
        return self._store.connect_async()

    def _as_async_client(self) -> Self:
        return self

    async def aclose(self) -> None:
        """Close all connections. Calls that are still waiting raise `Unavailable`.

        Deletes that have failed under ``on_error="miss"`` are retried for up to 2 more seconds.
        """
        event_tasks = self._event_tasks
        self._event_tasks = ()
        for task in event_tasks:
            task.cancel()
        await asyncio.gather(*event_tasks, return_exceptions=True)

        await self._run(self._close())

    async def close(self) -> None:
        """Close all connections. This is an alias for `aclose`."""
        await self.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    # --- reads ----------------------------------------------------------------------------------

    async def get(self, key: Key, default: Any = None) -> Any:
        """Return the value of a key, or ``default`` if the key does not exist. See `Client.get`."""
        return await self._run_with_fallback(self._api.get(key, default), default)

    async def gets(self, key: Key) -> Item[Any] | None:
        """Return the value of a key with its version, remaining TTL and location.

        See `Client.gets`.
        """
        return await self._run_with_fallback(self._api.gets(key), fallback=None)

    async def get_many(self, keys: Iterable[Key]) -> dict[Any, Any]:
        """Return the values of several keys, with one request per node. See `Client.get_many`."""
        # `get_many` fills this dict as it goes, so a failure still leaves the values read so far.
        values: dict[Any, Any] = {}
        return await self._run_with_fallback(self._api.get_many(keys, values), fallback=values)

    async def _get_plain(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """Read keys for the gateway, which cannot afford `get_many`. See `Api.get_plain`."""
        return await self._run_with_fallback(self._api.get_plain(keys), fallback={})

    async def exists(self, key: Key) -> bool:
        """Return whether a key exists. See `Client.exists`."""
        return await self._run_with_fallback(self._api.exists(key), fallback=False)

    def __contains__(self, key: Never) -> Never:
        raise TypeError("`in` cannot be awaited: use `await client.exists(key)`")

    async def ttl(self, key: Key) -> float | None:
        """Return the remaining time to live of a key. See `Client.ttl`."""
        return await self._run_with_fallback(self._api.ttl(key), fallback=None)

    # --- writes ---------------------------------------------------------------------------------

    async def set(
        self,
        key: Key,
        value: Any,
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        cost: Duration | None = None,
        persist: bool | None = None,
    ) -> bool:
        """Store a value, replacing any previous value of the key. See `Client.set`."""
        procedure = self._api.set(key, value, ttl, tags, cost, persist)
        return await self._run_with_fallback(procedure, fallback=False)

    async def set_many(
        self,
        mapping: Mapping[Any, Any],
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        persist: bool | None = None,
    ) -> list[Any]:
        """Store several values. The call is not atomic. See `Client.set_many`."""
        procedure = self._api.set_many(mapping, ttl, tags, persist)
        return await self._run_with_fallback(procedure, fallback=list(mapping))

    async def delete(self, key: Key, *, version: int | None = None) -> bool:
        """Delete a key. See `Client.delete`."""
        return await self._run_with_fallback(self._api.delete(key, version), fallback=False)

    async def delete_many(self, keys: Iterable[Key]) -> int:
        """Delete several keys. See `Client.delete_many`."""
        return await self._run_with_fallback(self._api.delete_many(keys), fallback=0)

    async def invalidate_tag(self, tag: Key) -> int:
        """Invalidate every value that was stored with a tag. See `Client.invalidate_tag`."""
        return await self._run_with_fallback(self._api.tags.invalidate(tag), fallback=0)

    async def touch(self, key: Key, ttl: TTL | Default = DEFAULT) -> bool:
        """Set a new time to live for a key, without changing its value. See `Client.touch`."""
        return await self._run_with_fallback(self._api.touch(key, ttl), fallback=False)

    async def open(
        self,
        key: Key,
        mode: Literal["rb", "wb"] = "rb",
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        size: int | str = 0,
        persist: bool | None = None,
    ) -> AsyncFile:
        """Open a ``bytes`` value as a binary file, to stream it in a bounded amount of memory.

        Use it as ``async with await cache.open(key) as file``. See `Client.open`.
        """
        procedure = open_file(self._api, key, mode, ttl, tags, size=size, persist=persist)
        stream = await self._run(procedure)
        return AsyncFile(self._run, stream)

    # --- atomic operations, which raise cluster failures whatever ``on_error`` is ---------------

    async def add(
        self,
        key: Key,
        value: Any,
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        persist: bool | None = None,
    ) -> bool:
        """Atomically store a value only if the key does not exist. See `Client.add`."""
        return await self._run(self._api.add(key, value, ttl, tags, persist))

    async def replace(
        self, key: Key, value: Any, ttl: TTL | Default = DEFAULT, *, persist: bool | None = None
    ) -> bool:
        """Atomically store a value only if the key already exists. See `Client.replace`."""
        return await self._run(self._api.store_if(Mode.REPLACE, key, value, ttl, persist=persist))

    async def cas(
        self,
        key: Key,
        value: Any,
        version: int,
        ttl: TTL | Default = DEFAULT,
        *,
        persist: bool | None = None,
    ) -> bool:
        """Compare and set: store a value only if the key has not changed since `gets`.

        See `Client.cas`.
        """
        return await self._run(self._api.store_if(Mode.CAS, key, value, ttl, version, persist))

    async def incr(
        self,
        key: Key,
        delta: int = 1,
        *,
        initial: int | None = None,
        ttl: TTL | Default = DEFAULT,
        persist: bool | None = None,
    ) -> int:
        """Atomically add to a 64-bit counter, and return its new value. See `Client.incr`."""
        return await self._run(self._api.incr(key, delta, initial, ttl, persist))

    async def decr(
        self,
        key: Key,
        delta: int = 1,
        *,
        initial: int | None = None,
        ttl: TTL | Default = DEFAULT,
        persist: bool | None = None,
    ) -> int:
        """Atomically subtract from a 64-bit counter, and return its new value.

        See `Client.decr`.
        """
        return await self._run(self._api.incr(key, -delta, initial, ttl, persist))

    async def get_or_set(
        self,
        key: Key,
        default: Any,
        ttl: TTL | Default = DEFAULT,
        *,
        lock: bool | Duration | None = None,
        tags: Iterable[Key] = (),
        persist: bool | None = None,
    ) -> Any:
        """Return the value of a key. On a miss, compute the value, store it and return it.

        If the key is written or deleted during the computation, the value is not stored.

        ``default`` may also be a coroutine function. A background thread renews the lock, even
        while the event loop is blocked. See `Client.get_or_set`.
        """
        from tiercluster.memoize.calls.get_or_set import get_or_set  # noqa: PLC0415

        procedure = get_or_set(self._api, key, default, ttl, lock, tags, persist=persist)
        return await self._run(procedure)

    # --- the whole namespace --------------------------------------------------------------------

    async def scan(
        self, prefix: Key = "", *, match: Key | None = None, limit: int | None = None
    ) -> AsyncIterator[str]:
        """Iterate over the keys of the namespace, in no particular order.

        Use it with ``async for``. See `Client.scan`.
        """
        scan = scans.KeyScan(self._api, prefix, match, limit)
        while not scan.is_done:
            for key in await self._run(scan.page()):
                yield key

    async def delete_prefix(self, prefix: Key) -> int:
        """Delete all keys that start with a prefix. See `Client.delete_prefix`."""
        return await self._run_with_fallback(scans.delete_prefix(self._api, prefix), fallback=0)

    async def delete_pattern(self, pattern: Key) -> int:
        """Delete all keys that match a glob pattern. See `Client.delete_pattern`."""
        return await self._run_with_fallback(scans.delete_pattern(self._api, pattern), fallback=0)

    async def clear(self) -> int:
        """Delete all keys of this client's namespace. See `Client.clear`."""
        from tiercluster.memoize.catalog.clearing import delete_namespace  # noqa: PLC0415

        return await self._run_with_fallback(delete_namespace(self._api), fallback=0)

    # --- cached functions -----------------------------------------------------------------------

    @overload
    def cached[**P, T](
        self, function: Callable[P, Awaitable[T]], /, **options: Unpack[CachedOptions]
    ) -> AsyncCachedFunction[P, T]: ...
    @overload
    def cached[**P, T](
        self,
        /,
        ttl: TTL | Default = DEFAULT,
        key: KeyMaker = None,
        **options: Unpack[KeywordOptions],
    ) -> Callable[[Callable[P, Awaitable[T]]], AsyncCachedFunction[P, T]]: ...
    def cached[**P, T](
        self,
        function_or_ttl: TTL | Default | Callable[P, Awaitable[T]] = DEFAULT,
        /,
        key: KeyMaker = None,
        *,
        ttl: TTL | Default = DEFAULT,
        ignore: Sequence[str] = (),
        hash_by: HashBy | None = None,
        depends_on: Sequence[Dependency] = (),
        untracked: Sequence[str] = (),
        watch: bool = True,
        version: Version = None,
        serializer: SerializerName | Serializer | None = None,
        previews: bool = True,
        cache_none: bool = True,
        unless: Callable[[Any], bool] | None = None,
        tags: Sequence[str] = (),
        lock: bool | Duration | None = None,
        stale: Duration = 0.0,
        persist: bool | None = None,
    ) -> Any:
        """Cache the results of a coroutine function. Use it as ``@cache.cached``.

        See `Client.cached`.

        Examples:
            >>> import asyncio
            >>> cache = tiercluster.async_connect()
            >>> @cache.cached(ttl="1h")
            ... async def fetch_price(product):
            ...     print("fetching")
            ...     return 42
            >>> async def main():
            ...     async with cache:
            ...         return await fetch_price("tea"), await fetch_price("tea")
            >>> asyncio.run(main())
            fetching
            (42, 42)
        """
        from tiercluster.memoize.calls import cached_calls  # noqa: PLC0415

        from .functions import AsyncCachedFunction, wrap_function  # noqa: PLC0415

        function, ttl = cached_calls.function_and_ttl(function_or_ttl, ttl)
        caching = cached_calls.Caching(
            ttl=ttl,
            key=key,
            cache_none=cache_none,
            unless=unless,
            stale_s=stale,
            tags=tags,
            lock=lock,
            version=version,
            persist=persist,
            ignore=ignore,
            hash_by=hash_by,
            depends_on=depends_on,
            untracked=untracked,
            watch=watch,
            serializer=serializer,
            previews=previews,
        )

        decorator = partial(wrap_function, AsyncCachedFunction, self, caching)
        if function is None:  # used with parentheses, as in ``@cache.cached(ttl=60)``
            return decorator
        return decorator(function)

    @overload
    def batched[**P, T](
        self, function: Callable[P, Awaitable[T]], /, **options: Unpack[BatchedOptions]
    ) -> AsyncCachedFunction[P, T]: ...
    @overload
    def batched[**P, T](
        self, /, **options: Unpack[BatchedOptions]
    ) -> Callable[[Callable[P, Awaitable[T]]], AsyncCachedFunction[P, T]]: ...
    def batched[**P, T](
        self,
        function: Callable[P, Awaitable[T]] | None = None,
        /,
        *,
        batch_size: int = 256,
        progress: bool = False,
        **options: Any,
    ) -> Any:
        """Cache a coroutine function that processes a list, with a separate result for each item.

        See `Client.batched`.
        """
        from tiercluster.memoize.calls.batches import batch_caching  # noqa: PLC0415

        from .functions import AsyncCachedFunction, wrap_function  # noqa: PLC0415

        caching = batch_caching(function, batch_size, progress, options)

        decorator = partial(wrap_function, AsyncCachedFunction, self, caching)
        if function is None:  # used with parentheses, as in ``@cache.batched(batch_size=64)``
            return decorator
        return decorator(function)

    async def functions(self) -> list[FunctionStats]:
        """List the cached functions of this namespace with their size, hits and time saved.

        The functions are sorted by size, largest first. The list prints as a table.
        """
        return await self._run(self._list_functions())

    # --- the cluster ----------------------------------------------------------------------------

    async def ping(self) -> float:
        """Return the round-trip time to a node, or to a local cache, in seconds."""
        start = time.perf_counter()
        await self._run(self._api.store.ping(self._api.space))
        return time.perf_counter() - start

    async def explain(self, key: Key) -> Placement:
        """Return which nodes and tiers are responsible for a key, and why. See `Client.explain`."""
        return await self._run(self._require_cluster("explain()").explain(key))

    async def tiers(self) -> list[TierStatus]:
        """Return the status of every tier of every node."""
        return await self._run(self._require_cluster("tiers()").tiers())

    async def stats(self) -> Stats:
        """Return the hits, misses and errors of this client and its `namespaced` clients."""
        return self._collect_stats()

    async def on_event(self, callback: Callable[[Event], object]) -> None:
        """Subscribe to changes in the cluster, such as failovers, until the client is closed.

        ``callback`` may be a function or a coroutine function. It runs in a task of the event loop.
        See `Client.on_event`.
        """
        cluster = self._require_cluster("on_event()")
        current_version = await self._run(cluster.map_version())
        task = asyncio.create_task(self._follow_events(cluster, callback, since=current_version))
        self._event_tasks = (*self._event_tasks, task)

    async def _follow_events(
        self, cluster: ClusterCalls, callback: Callable[[Event], object], since: int
    ) -> None:
        """Pass each cluster event after map version ``since`` to ``callback``, until cancelled."""
        # Every event changes the tier map. Once we have all the events up to some version of the
        # map, there is no need to ask for more until the version changes.
        caught_up_version: int | None = None
        while True:
            try:
                # The newest version that this event loop's connection has seen.
                connections_by_loop = cast("Loops", self._connection)
                map_version = connections_by_loop.own().known_version()
                if map_version != caught_up_version:
                    events = await run_async(cluster.events(since), self._execute_unguarded)
                    # A node may lag behind, so we count as caught up only after an empty reply.
                    caught_up_version = None if events else map_version
                    for event in events:
                        since = max(since, event.version)
                        await _call_event_callback(callback, event)

                await asyncio.sleep(EVENTS_POLL_INTERVAL_S)
            except TierclusterError as error:
                _log.info("cannot fetch events: %s: %s", type(error).__name__, error)
                await asyncio.sleep(EVENTS_RETRY_DELAY_S)

    # --- running procedures ---------------------------------------------------------------------

    async def _run_with_fallback[T](self, procedure: Procedure[T], fallback: T) -> T:
        return await self._run(self._api.errors.or_miss(procedure, fallback))

    async def _run[T](self, procedure: Procedure[T]) -> T:
        return await run_async(procedure, self._execute_step)

    def _resume(self, procedure: Procedure[Any], resume: Resume) -> Any:
        return run_async(procedure, self._execute_step, resume, Compute)

    async def _execute_step(self, step: Step) -> Any:
        """Perform one step of a cache call, without blocking the event loop on I/O."""
        match step:
            case Operation():
                # Unless the request says how long to wait for unreachable nodes, on_error decides.
                if not step.patience:
                    step.patience = self._patience

                timeout = self._options.timeout
                if not self._pending_invalidations:
                    return await self._connection.call(step, timeout)

                # Some deletes have failed and await a retry. Hide their stale values.
                guarded_request = self._api.unconfirmed.guarded(step, timeout)
                return await run_async(guarded_request, self._execute_unguarded)
            case YieldToEventLoop():  # slow work follows, so let the loop's other tasks run first
                return await take_turn()
            case Pause(seconds):
                await asyncio.sleep(seconds)
                return None
            case ChannelWork(function):  # a network transfer, which must not wait in a thread pool
                return await _run_in_new_thread(function)
            case FileWork(function):
                return await in_thread(self._connection.file_threads(), function)
            case Compute(function):  # the user's function, which may be async
                return await _await_if_needed(function())

    async def _execute_unguarded(self, step: Step) -> Any:
        """Perform a step without checking it against the deletes that await a retry."""
        if isinstance(step, Operation):
            return await self._connection.call(step, self._options.timeout)
        return await self._execute_step(step)


async def _run_in_new_thread[T](function: Callable[[], T]) -> T | None:
    executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="tiercluster-channels")
    try:
        return await in_thread(executor, function)
    finally:
        executor.shutdown(wait=False)


async def _await_if_needed(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


async def _call_event_callback(callback: Callable[[Event], object], event: Event) -> None:
    """Call the user's callback, and log any exception so that later events are still delivered."""
    try:
        await _await_if_needed(callback(event))
    except Exception:  # noqa: BLE001 - the user's own error, logged
        _log.exception("an on_event callback failed")
