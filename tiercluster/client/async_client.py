"""The asyncio client: runs the same procedures as `client`, in the running event loop."""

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
    ParamSpec,
    Self,
    TypeVar,
    Unpack,
    cast,
    overload,
)

from tiercluster.calls import scans
from tiercluster.calls.files import open_file
from tiercluster.calls.results import Item, Placement, Stats, TierStatus
from tiercluster.common.event_loops import in_thread, take_turn
from tiercluster.common.units import Duration
from tiercluster.errors import TierclusterError
from tiercluster.memoize.calls.batches import batch_caching
from tiercluster.memoize.calls.cached_calls import (
    BatchedOptions,
    CachedOptions,
    Caching,
    KeywordOptions,
    function_and_ttl,
)
from tiercluster.memoize.calls.single_flight import get_or_set
from tiercluster.memoize.catalog import catalog
from tiercluster.memoize.catalog.reports import FunctionStats
from tiercluster.memoize.hashing.fingerprints import HashBy
from tiercluster.memoize.inputs.depends_on import Dependency
from tiercluster.memoize.keys.function_keys import KeyMaker, Version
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
from tiercluster.values.keys import Key
from tiercluster.values.serialization import DEFAULT, TTL, Default, Serializer, SerializerName

from .background import EVENTS_AGAIN_S, EVENTS_POLL_S
from .files import AsyncFile
from .functions import AsyncCachedFunction, decorated
from .setup import Handle

if TYPE_CHECKING:
    from tiercluster.cluster.session.event_loop import Loops
    from tiercluster.tiermap import Event

    from .cluster import ClusterCalls

T = TypeVar("T")
P = ParamSpec("P")


_log = logging.getLogger("tiercluster")


class AsyncClient(Handle[AsyncConnection]):
    """An asyncio client for a cluster, safe to share between tasks.

    It takes the same arguments as `Client` and has the same methods, except for `Client.mapping`.
    Calls made in the same iteration of the event loop are sent together. Close the client with
    `aclose`, or use it in an ``async with`` block.
    """

    _event_tasks: tuple[asyncio.Task[None], ...] = ()

    def _connect(self) -> AsyncConnection:
        return self._store.connect_async()

    def _for_event_loops(self) -> Self:
        return self

    async def aclose(self) -> None:
        """Close all connections. Calls that are still waiting raise `Unavailable`.

        Unconfirmed invalidations (see `Stats`) are retried for up to 2 more seconds.
        """
        event_tasks, self._event_tasks = self._event_tasks, ()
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
        return await self._run_or_miss(self._api.get(key, default), default)

    async def gets(self, key: Key) -> Item[Any] | None:
        """Return the value of a key with its version, remaining TTL and location.

        See `Client.gets`.
        """
        return await self._run_or_miss(self._api.gets(key), None)

    async def get_many(self, keys: Iterable[Key]) -> dict[Any, Any]:
        """Return the values of several keys, with one request per node. See `Client.get_many`."""
        found: dict[Any, Any] = {}
        return await self._run_or_miss(self._api.get_many(keys, found), found)

    async def exists(self, key: Key) -> bool:
        """Return whether a key exists. See `Client.exists`."""
        return await self._run_or_miss(self._api.exists(key), fallback=False)

    def __contains__(self, key: Never) -> Never:
        raise TypeError("`in` cannot be awaited: use `await client.exists(key)`")

    async def ttl(self, key: Key) -> float | None:
        """Return the remaining time to live of a key. See `Client.ttl`."""
        return await self._run_or_miss(self._api.ttl(key), None)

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
        return await self._run_or_miss(self._api.set(key, value, ttl, tags, cost, persist), False)  # noqa: FBT003 - hot path

    async def set_many(
        self,
        mapping: Mapping[Any, Any],
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        persist: bool | None = None,
    ) -> list[Any]:
        """Store several values. The call is not atomic. See `Client.set_many`."""
        return await self._run_or_miss(
            self._api.set_many(mapping, ttl, tags, persist), list(mapping)
        )

    async def delete(self, key: Key, *, version: int | None = None) -> bool:
        """Delete a key. See `Client.delete`."""
        return await self._run_or_miss(self._api.delete(key, version), fallback=False)

    async def delete_many(self, keys: Iterable[Key]) -> int:
        """Delete several keys. See `Client.delete_many`."""
        return await self._run_or_miss(self._api.delete_many(keys), 0)

    async def invalidate_tag(self, tag: Key) -> int:
        """Invalidate every value that was stored with a tag. See `Client.invalidate_tag`."""
        return await self._run_or_miss(self._api.tags.invalidate(tag), 0)

    async def touch(self, key: Key, ttl: TTL | Default = DEFAULT) -> bool:
        """Set a new time to live for a key, without changing its value. See `Client.touch`."""
        return await self._run_or_miss(self._api.touch(key, ttl), fallback=False)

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
        opened = await self._run(
            open_file(self._api, key, mode, ttl, tags, size=size, persist=persist)
        )
        return AsyncFile(self._run, opened)

    # --- atomic operations: they always raise ---------------------------------------------------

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

        If another caller stores a persistent value during the computation, the cache keeps it.

        ``default`` may also be a coroutine function. A background thread renews the lock, even
        while the event loop is blocked. See `Client.get_or_set`.
        """
        return await self._run(
            get_or_set(self._api, key, default, ttl, lock, tags, persist=persist)
        )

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
        return await self._run_or_miss(scans.delete_prefix(self._api, prefix), 0)

    async def delete_pattern(self, pattern: Key) -> int:
        """Delete all keys that match a glob pattern. See `Client.delete_pattern`."""
        return await self._run_or_miss(scans.delete_pattern(self._api, pattern), 0)

    async def clear(self) -> int:
        """Delete all keys of this client's namespace. See `Client.clear`."""
        return await self._run_or_miss(catalog.delete_namespace(self._api), 0)

    # --- cached functions -----------------------------------------------------------------------

    @overload
    def cached(
        self, function: Callable[P, Awaitable[T]], /, **options: Unpack[CachedOptions]
    ) -> AsyncCachedFunction[P, T]: ...
    @overload
    def cached(
        self,
        /,
        ttl: TTL | Default = DEFAULT,
        key: KeyMaker = None,
        **options: Unpack[KeywordOptions],
    ) -> Callable[[Callable[P, Awaitable[T]]], AsyncCachedFunction[P, T]]: ...
    def cached(
        self,
        first: TTL | Default | Callable[P, Awaitable[T]] = DEFAULT,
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
        """Return a decorator that caches a coroutine function's results.

        See `Client.cached`.
        """
        bare, ttl = function_and_ttl(first, ttl)
        caching = Caching(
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
        decorate = partial(decorated, AsyncCachedFunction, self, caching)
        return decorate if bare is None else decorate(bare)

    @overload
    def batched(
        self, function: Callable[P, Awaitable[T]], /, **options: Unpack[BatchedOptions]
    ) -> AsyncCachedFunction[P, T]: ...
    @overload
    def batched(
        self, /, **options: Unpack[BatchedOptions]
    ) -> Callable[[Callable[P, Awaitable[T]]], AsyncCachedFunction[P, T]]: ...
    def batched(
        self,
        function: Callable[P, Awaitable[T]] | None = None,
        /,
        *,
        batch_size: int = 256,
        progress: bool = False,
        **options: Any,
    ) -> Any:
        """Return a decorator for a coroutine function of a list, which caches each item's result.

        See `Client.batched`.
        """
        caching = batch_caching(function, batch_size, progress, options)
        decorate = partial(decorated, AsyncCachedFunction, self, caching)
        return decorate if function is None else decorate(function)

    async def functions(self) -> list[FunctionStats]:
        """List the cached functions of this namespace with their size, hits and time saved.

        The largest comes first, and the list prints as a table.
        """
        return await self._run(self._functions())

    # --- the cluster ----------------------------------------------------------------------------

    async def ping(self) -> float:
        """Return the round-trip time to a node, or to a local cache, in seconds."""
        start = time.perf_counter()
        await self._run(self._api.store.ping(self._api.space))
        return time.perf_counter() - start

    async def explain(self, key: Key) -> Placement:
        """Return which nodes and tiers are responsible for a key, and why. See `Client.explain`."""
        return await self._run(self._cluster_calls("explain()").explain(key))

    async def tiers(self) -> list[TierStatus]:
        """Return the status of every tier of every node."""
        return await self._run(self._cluster_calls("tiers()").tiers())

    async def stats(self) -> Stats:
        """Return the counters of this client, including those of its `namespaced` clients."""
        return self._stats()

    async def on_event(self, callback: Callable[[Event], object]) -> None:
        """Subscribe to changes of the tier map, such as failovers, until the client is closed.

        ``callback`` may be a function or a coroutine function. It runs in a task of the event loop.
        See `Client.on_event`.
        """
        cluster = self._cluster_calls("on_event()")
        since = await self._run(cluster.map_version())
        task = asyncio.create_task(self._follow(cluster, callback, since))
        self._event_tasks = (*self._event_tasks, task)

    async def _follow(
        self, cluster: ClusterCalls, callback: Callable[[Event], object], since: int
    ) -> None:
        seen = -1
        while True:
            try:
                known = cast("Loops", self._connection).own().known_version()
                if known != seen:
                    events = await run_async(cluster.events(since), self._send)
                    since = max([since, *(event.version for event in events)])
                    # Ask again until nothing new comes: the member asked may be behind.
                    seen = known if not events else -1
                    for event in events:
                        await _deliver(callback, event)
                await asyncio.sleep(EVENTS_POLL_S)
            except TierclusterError as error:
                _log.info("following events: %s: %s", type(error).__name__, error)
                await asyncio.sleep(EVENTS_AGAIN_S)

    # --- running procedures ---------------------------------------------------------------------

    async def _run_or_miss(self, procedure: Procedure[T], fallback: T) -> T:
        return await self._run(self._api.or_miss(procedure, fallback))

    async def _run(self, procedure: Procedure[T]) -> T:
        return await run_async(procedure, self._carry_out)

    def _resume(self, procedure: Procedure[Any], resume: Resume) -> Any:
        return run_async(procedure, self._carry_out, resume, Compute)

    async def _carry_out(self, step: Step) -> Any:
        match step:
            case Operation():
                if not step.patience:
                    step.patience = self._patience
                timeout = self._options.timeout
                if not self._pending_invalidations:
                    return await self._connection.call(step, timeout)
                return await run_async(self._api.unconfirmed.guarded(step, timeout), self._send)
            case YieldToEventLoop():
                return await take_turn()
            case Pause(seconds):
                await asyncio.sleep(seconds)
                return None
            case ChannelWork(function):
                return await _in_own_thread(function)
            case FileWork(function):
                return await in_thread(self._connection.file_threads(), function)
            case Compute(function):
                return await _awaited(function())

    async def _send(self, step: Step) -> Any:
        if isinstance(step, Operation):
            return await self._connection.call(step, self._options.timeout)
        return await self._carry_out(step)


async def _in_own_thread(function: Callable[[], T]) -> T | None:
    own = ThreadPoolExecutor(1, "tiercluster-channels")
    try:
        return await in_thread(own, function)
    finally:
        own.shutdown(wait=False)


async def _awaited(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


async def _deliver(callback: Callable[[Event], object], event: Event) -> None:
    """Call the callback. If it fails, the error is logged and the next event is still delivered."""
    try:
        await _awaited(callback(event))
    except Exception:  # noqa: BLE001 - the user's own error, logged
        _log.exception("an on_event callback failed")
