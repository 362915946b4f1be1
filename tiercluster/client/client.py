"""`Client`, the blocking client for a cache.

The logic of each call is in the package `procedures`, as a generator that yields the requests to
send, and does no I/O itself. This client sends those requests and waits for the replies.
"""

from __future__ import annotations

import io
import time
from collections.abc import (
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    MutableMapping,
    Sequence,
)
from functools import partial
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    Never,
    Protocol,
    Self,
    Unpack,
    overload,
)

from tiercluster.common.units import Duration
from tiercluster.errors import TierclusterError
from tiercluster.operations.interface import AsyncConnection, Connection
from tiercluster.operations.operations import GetOp, Mode, Operation
from tiercluster.operations.steps import Compute, Pause, Procedure, Resume, Step, run
from tiercluster.procedures import scans
from tiercluster.procedures.api import Api
from tiercluster.procedures.results import Item, Placement, Stats, TierStatus
from tiercluster.values.encodings import ENVELOPE
from tiercluster.values.keys import Key
from tiercluster.values.serialization import DEFAULT, TTL, Default
from tiercluster.values.serializers import Serializer, SerializerName

from .setup import BaseClient, clone_client, connection_of

# The methods that need `memoize` import it themselves. It is more than half of the client's code,
# and a program that only stores values should not wait for it.
if TYPE_CHECKING:
    from tiercluster.memoize.calls.options import BatchedOptions, CachedOptions, KeywordOptions
    from tiercluster.memoize.catalog.reports import FunctionStats
    from tiercluster.memoize.hashing.fingerprints import HashBy
    from tiercluster.memoize.inputs.depends_on import Dependency
    from tiercluster.memoize.keys.function_keys import KeyMaker, Version
    from tiercluster.tiermap import Event

    from .cluster import EventWatcher
    from .functions import AsyncCachedFunction, CachedFunction, Decorator


class Client(BaseClient[Connection]):
    """A client for a cache. It caches the results of functions, and stores values under keys.

    Get a client from `connect` or `local`, or create one for a cluster with
    ``Client("cache1:7701,cache2:7701")``. In the examples of the methods, ``cache`` is a client.

    Create one client per program; it is safe to share between threads and across forks. It connects
    on its first call, and retries on another node after a failure. Close it with `close`, or use it
    in a ``with`` block.

    A cache key is a ``str`` or ``bytes`` of 1 to 1,024 bytes; any other key raises `InvalidKey`.
    Any call that reaches the cluster can raise `Unavailable`, `DeadlineExceeded` or another
    `TierclusterError`. Use ``on_error`` to fall back to computing, or to a miss, instead.

    A duration is a number of seconds, a ``timedelta``, or a string such as ``"10m"`` or ``"7d"``. A
    size is a number of bytes, or a string such as ``"2G"``.

    Examples:
        >>> cache = tiercluster.connect()
        >>> cache.set("user:1", {"name": "Ada"}, ttl="1h")
        True
        >>> cache.get("user:1")
        {'name': 'Ada'}

        >>> @cache.cached
        ... def square(number):
        ...     print("computing")
        ...     return number**2
        >>> square(3)
        computing
        9
        >>> square(3)
        9

    Args:
        nodes: Addresses of one or more nodes, as ``"host:port,host:port"`` or an iterable. One
            reachable node is enough; the client discovers the others.
        namespace: Keeps this client's keys separate from those of other namespaces.
        default_ttl: The time to live for writes that do not specify one. With None, such values
            never expire.
        serializer: ``"cbor"``, ``"json"``, ``"pickle"``, ``"bytes"``, or a custom `Serializer`.
        timeout: How long one call may wait for the cluster without making progress, including all
            retries. Transferring data counts as progress, and time spent on serialization is not
            included. For a distant cluster, about six round trips are added.
        on_error: What to do when the cluster fails. With ``"compute"``, cached functions and
            `get_or_set` run without the cache, and all other calls raise the error. With
            ``"raise"``, all calls wait up to ``timeout`` for nodes to return, and then raise.
            ``"miss"`` is like ``"compute"``, but reads return their default and writes return
            False. If a delete or an overwrite fails, the client retries it in the background, as a
            delete, until the cluster confirms it. With ``"miss"``, only cached functions and
            `get_or_set` wait longer than ``timeout`` for a busy disk, and other calls give up on a
            large value if less than 1 MiB of it is transferred per ``timeout``.
        disk_cache: Where this machine keeps copies of values above 4 MiB. A read only asks the
            cluster whether the copy is current, and then maps it into memory. By default, the
            results of cached functions are kept in the cache of `tiercluster.local`, unless the
            cluster runs on this machine, or that cache is on a tmpfs or in a container's own
            layer. A directory on a local disk keeps them in any case, and also each value that is
            read. All processes of a user can share it. False keeps no copies, and neither does any
            client while ``TIERCLUSTER_DISK_CACHE`` is ``off``. If a copy cannot be used, the read
            goes to the cluster.
        disk_cache_size: The maximum total size of those copies, in bytes or as a string.
        persist: Whether values survive a crash of all the nodes that store them. A call or a cached
            function can override this. With None, a value is persistent if it took a second or
            more to compute, or if it is above 4 MiB and stored in a cluster.
        credentials: The token that ``tiercluster keygen --client NAME --token`` prints, or that
            client's directory. It defaults to ``TIERCLUSTER_CREDENTIALS``. A client with
            credentials never connects without them, so pass ``""`` to ignore that variable for a
            cluster that uses none.
        hmac_key: A secret of at least 16 bytes. It defaults to ``TIERCLUSTER_HMAC_KEY``, or else to
            the secret in the ``credentials`` token. With a secret, cached functions use signed
            pickles for results that ``"cbor"`` cannot store. Anyone who has the secret can run code
            in the processes that call those functions. If you pass a list, the first secret is used
            for signing, and all are accepted when reading.
        proxy: A SOCKS5 proxy, as ``"socks5://host:port"``, that carries all connections and
            resolves all host names. ``ssh -D`` provides such a proxy.
        untracked: Added to the option of that name of each cached function without ``key=``.
        hash_by: Likewise. For a class that both name, the function's own rule applies.

    Raises:
        ValueError: An argument has an invalid value.
        TypeError: An argument has the wrong type.
    """

    _event_watcher: EventWatcher | None = None

    def _connect(self) -> Connection:
        return self._store.connect()

    def _as_async_client(self) -> BaseClient[AsyncConnection]:
        """Return an `AsyncClient` that shares this client's options, counters and threads.

        All the clients that this returns use one connection, which is closed with this client.
        """
        from .async_client import AsyncClient  # noqa: PLC0415 - asyncio imports sockets

        if not self._async_connections:
            first_clone = clone_client(self, AsyncClient)
            self._async_connections.append(connection_of(first_clone))
        return clone_client(self, AsyncClient, connection=self._async_connections[0])

    def close(self) -> None:
        """Close all connections. Later calls raise `Unavailable`.

        Calls that are still running in other threads finish first. Deletes that have failed under
        ``on_error="miss"`` are retried for up to 2 more seconds.
        """
        if self._event_watcher is not None:
            self._event_watcher.stop()
        self._run(self._close())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    # --- reads ----------------------------------------------------------------------------------

    def get(self, key: Key, default: Any = None) -> Any:
        """Return the value of a key, or ``default`` if the key does not exist.

        Examples:
            >>> cache.set("city", "Oslo")
            True
            >>> cache.get("city")
            'Oslo'
            >>> cache.get("country", default="unknown")
            'unknown'

        Args:
            key: The cache key.
            default: What to return on a miss. A stored None is a hit, and is returned as None.

        Raises:
            SerializationError: This client cannot decode the stored value.
        """
        # Hot path: this is `Api.get` without its generator, which would cost 5 % of the call.
        api = self._api
        read = GetOp((api.space.encode_key(key),))
        read.inline_bytes = self._store.inline_bytes

        try:
            self._execute_step(read)
            # A value in an envelope needs more work, such as checking its tags or downloading it.
            if read.flags[0] == ENVELOPE:
                self._run(api.unseal(read))
            api.lookups.count(is_hit=read.datas[0] is not None)
            return read.value(api.values, default)
        except TierclusterError as error:
            if api.errors.swallow_if_allowed(error):  # as with on_error="miss"
                return default
            raise

    def gets(self, key: Key) -> Item[Any] | None:
        """Return the value of a key with its version, remaining TTL and location.

        Examples:
            >>> cache.set("city", "Oslo")
            True
            >>> item = cache.gets("city")
            >>> item.value, item.ttl
            ('Oslo', None)

        Args:
            key: The cache key.

        Returns:
            The item, or None on a miss. Pass its version to `cas` or `delete`.
        """
        return self._run_with_fallback(self._api.gets(key), fallback=None)

    def get_many(self, keys: Iterable[Key]) -> dict[Any, Any]:
        """Return the values of several keys, with one request per node.

        Examples:
            >>> cache.set("a", 1)
            True
            >>> cache.get_many(["a", "b"])
            {'a': 1}

        Args:
            keys: The cache keys.

        Returns:
            A dict of the keys that exist and their values. If part of the cluster fails and
            ``on_error`` is ``"miss"``, it holds the values that could be read.
        """
        # `get_many` fills this dict as it goes, so a failure still leaves the values read so far.
        values: dict[Any, Any] = {}
        return self._run_with_fallback(self._api.get_many(keys, values), fallback=values)

    def exists(self, key: Key) -> bool:
        """Return whether a key exists. ``key in cache`` does the same.

        Examples:
            >>> cache.set("city", "Oslo")
            True
            >>> cache.exists("city"), "country" in cache
            (True, False)

        Args:
            key: The cache key.
        """
        return self._run_with_fallback(self._api.exists(key), fallback=False)

    def __contains__(self, key: Key) -> bool:
        """Return whether a key exists: ``key in cache`` is the same as `exists`."""
        return self.exists(key)

    def ttl(self, key: Key) -> float | None:
        """Return the remaining time to live of a key.

        Examples:
            >>> cache.set("city", "Oslo", ttl="1h")
            True
            >>> round(cache.ttl("city") / 3600)
            1

        Args:
            key: The cache key.

        Returns:
            The seconds left, ``math.inf`` if the key never expires, or None if it does not exist.
        """
        return self._run_with_fallback(self._api.ttl(key), fallback=None)

    # --- writes ---------------------------------------------------------------------------------

    def set(
        self,
        key: Key,
        value: Any,
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        cost: Duration | None = None,
        persist: bool | None = None,
    ) -> bool:
        """Store a value, replacing any previous value of the key.

        Examples:
            >>> cache.set("user:1", {"name": "Ada"})
            True
            >>> cache.set("session:7", "active", ttl="30m", tags=["user:1"])
            True

        Args:
            key: The cache key.
            value: The value to store. In a cluster, it may be larger than any one node's disk.
            ttl: Time to live, such as ``60`` or ``"1h"``. None never expires; the default is the
                client's ``default_ttl``. With 0, the value expires immediately.
            tags: Up to 32 tags. `invalidate_tag` on any of them invalidates the value.
            cost: How long the value took to compute, such as ``90`` or ``"2h"``. A full disk
                keeps the values that save the most time per byte. A value that took 1 s or more is
                persistent by default.
            persist: Whether the value survives a crash of all the nodes that store it. With None,
                the client's ``persist`` applies. Changing or deleting a persistent value waits for
                a disk write.

        Returns:
            True if the value was stored. False if the cache had no room for it, or if the cluster
            failed and ``on_error`` is ``"miss"``.

        Raises:
            CannotWrite: The serializer cannot store the value.
            ValueTooLarge: The value is larger than the cluster's disks can hold.
        """
        return self._run_with_fallback(self._api.set(key, value, ttl, tags, cost, persist), False)  # noqa: FBT003 - hot path

    def set_many(
        self,
        mapping: Mapping[Any, Any],
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        persist: bool | None = None,
    ) -> list[Any]:
        """Store several values. The call is not atomic.

        Examples:
            >>> cache.set_many({"a": 1, "b": 2}, ttl="1h")
            []

        Args:
            mapping: The cache keys and their values.
            ttl: Time to live, such as ``60`` or ``"1h"``. None never expires; the default is the
                client's ``default_ttl``.
            tags: Tags for each of the values, as for `set`.
            persist: Whether the values survive a crash, as for `set`.

        Returns:
            The keys that were **not** stored, so an empty list means success. If the cluster failed
            and ``on_error`` is ``"miss"``, all keys are returned.

        Raises:
            CannotWrite: The serializer cannot store one of the values.
            ValueTooLarge: A value is larger than the cluster's disks can hold.
        """
        procedure = self._api.set_many(mapping, ttl, tags, persist)
        return self._run_with_fallback(procedure, fallback=list(mapping))

    def delete(self, key: Key, *, version: int | None = None) -> bool:
        """Delete a key.

        Examples:
            >>> cache.set("city", "Oslo")
            True
            >>> cache.delete("city")
            True
            >>> cache.delete("city")
            False

        Args:
            key: The cache key.
            version: Delete the key only if it still has this version, as returned by `gets`.

        Returns:
            True if a value was deleted. False if there was none, or if the cluster failed and
            ``on_error`` is ``"miss"``; the client then retries the delete in the background.
        """
        return self._run_with_fallback(self._api.delete(key, version), fallback=False)

    def delete_many(self, keys: Iterable[Key]) -> int:
        """Delete several keys.

        Examples:
            >>> cache.set("a", 1)
            True
            >>> cache.delete_many(["a", "b"])
            1

        Args:
            keys: The cache keys.

        Returns:
            The number of keys that existed, or 0 if the cluster failed and ``on_error`` is
            ``"miss"``.
        """
        return self._run_with_fallback(self._api.delete_many(keys), fallback=0)

    def invalidate_tag(self, tag: Key) -> int:
        """Invalidate every value that was stored with a tag.

        Once this call has succeeded, no read returns any of those values. The time that the call
        takes does not depend on the number of values.

        Examples:
            >>> cache.set("page:7", "<html>", tags=["user:1"])
            True
            >>> cache.invalidate_tag("user:1")
            1
            >>> "page:7" in cache
            False

        Args:
            tag: A tag, as passed to `set`.

        Returns:
            1 on success, or 0 if the cluster failed and ``on_error`` is ``"miss"``. This is not the
            number of values.
        """
        return self._run_with_fallback(self._api.tags.invalidate(tag), fallback=0)

    def touch(self, key: Key, ttl: TTL | Default = DEFAULT) -> bool:
        """Set a new time to live for a key, without changing its value.

        Examples:
            >>> cache.set("session:7", "active", ttl="30m")
            True
            >>> cache.touch("session:7", ttl=None)
            True
            >>> cache.ttl("session:7")
            inf

        Args:
            key: The cache key.
            ttl: Time to live, such as ``60`` or ``"1h"``. None never expires; the default is the
                client's ``default_ttl``.

        Returns:
            True if the key exists.
        """
        return self._run_with_fallback(self._api.touch(key, ttl), fallback=False)

    def open(
        self,
        key: Key,
        mode: Literal["rb", "wb"] = "rb",
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        size: int | str = 0,
        persist: bool | None = None,
    ) -> io.BufferedIOBase:
        """Open a ``bytes`` value as a binary file, to stream it in a bounded amount of memory.

        A file opened with ``"rb"`` is seekable, and reads the value that the key had when it was
        opened. Reads raise `Unavailable` if that value is no longer available.

        A file opened with ``"wb"`` stores its contents when it is closed without an error. Until
        then the key keeps its old value. Use it in a ``with`` block. Failures of a write are raised
        even with ``on_error="miss"``.

        Examples:
            >>> with cache.open("report", "wb") as file:
            ...     file.write(b"year,sales")
            10
            >>> with cache.open("report") as file:
            ...     file.read(4)
            b'year'

        Args:
            key: The cache key.
            mode: ``"rb"`` to read, or ``"wb"`` to write.
            ttl: When writing, the time to live, as for `set`.
            tags: When writing, the tags, as for `set`.
            size: When writing, the expected size, if known. A value that is too large is
                then rejected before any data is sent.
            persist: When writing, whether the value survives a crash, as for `set`.

        Raises:
            KeyError: The key to read does not exist.
            SerializationError: The value to read is not ``bytes``.
            ValueTooLarge: ``size`` is more than the cluster's disks can hold.
        """
        from tiercluster.procedures.files import open_file  # noqa: PLC0415

        from .files import as_file  # noqa: PLC0415

        stream = self._run(open_file(self._api, key, mode, ttl, tags, size=size, persist=persist))
        return as_file(self._run, stream)

    # --- atomic operations, which raise cluster failures whatever ``on_error`` is ---------------

    def add(
        self,
        key: Key,
        value: Any,
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        persist: bool | None = None,
    ) -> bool:
        """Atomically store a value only if the key does not exist.

        Cluster failures are raised even with ``on_error="miss"``.

        Examples:
            >>> cache.add("leader", "host-1")
            True
            >>> cache.add("leader", "host-2")
            False

        Args:
            key: The cache key.
            value: The value to store.
            ttl: Time to live, such as ``60`` or ``"1h"``. None never expires; the default is the
                client's ``default_ttl``.
            tags: Tags for the value, as for `set`.
            persist: Whether the value survives a crash, as for `set`.

        Returns:
            True if the value was stored, False if the key already exists. A value whose tag was
            invalidated does not count as existing.
        """
        return self._run(self._api.add(key, value, ttl, tags, persist))

    def replace(
        self, key: Key, value: Any, ttl: TTL | Default = DEFAULT, *, persist: bool | None = None
    ) -> bool:
        """Atomically store a value only if the key already exists.

        Cluster failures are raised even with ``on_error="miss"``.

        Examples:
            >>> cache.replace("city", "Lima")
            False
            >>> cache.set("city", "Oslo")
            True
            >>> cache.replace("city", "Lima")
            True

        Args:
            key: The cache key.
            value: The value to store.
            ttl: Time to live, such as ``60`` or ``"1h"``. None never expires; the default is the
                client's ``default_ttl``.
            persist: Whether the value survives a crash, as for `set`.

        Returns:
            True if the value was stored, False if the key does not exist.
        """
        return self._run(self._api.store_if(Mode.REPLACE, key, value, ttl, persist=persist))

    def cas(
        self,
        key: Key,
        value: Any,
        version: int,
        ttl: TTL | Default = DEFAULT,
        *,
        persist: bool | None = None,
    ) -> bool:
        """Compare and set: store a value only if the key has not changed since `gets`.

        Cluster failures are raised even with ``on_error="miss"``.

        Examples:
            >>> cache.set("stock", 10)
            True
            >>> item = cache.gets("stock")
            >>> cache.cas("stock", item.value - 1, item.version)
            True
            >>> cache.cas("stock", item.value - 1, item.version)  # the version has changed
            False

        Args:
            key: The cache key.
            value: The value to store.
            version: The version that `gets` returned.
            ttl: Time to live, such as ``60`` or ``"1h"``. None never expires; the default is the
                client's ``default_ttl``.
            persist: Whether the value survives a crash, as for `set`.

        Returns:
            True if the value was stored, False if the key has another version or does not exist.
        """
        return self._run(self._api.store_if(Mode.CAS, key, value, ttl, version, persist))

    def incr(
        self,
        key: Key,
        delta: int = 1,
        *,
        initial: int | None = None,
        ttl: TTL | Default = DEFAULT,
        persist: bool | None = None,
    ) -> int:
        """Atomically add to a 64-bit counter, and return its new value.

        Cluster failures are raised even with ``on_error="miss"``.

        Examples:
            >>> cache.incr("visits", initial=0)
            1
            >>> cache.incr("visits", 10)
            11

        Args:
            key: The cache key.
            delta: The amount to add.
            initial: The value that a missing counter starts from, before ``delta`` is applied.
            ttl: The time to live of a new counter, as for `set`. An existing counter keeps its own;
                use `touch` to change it.
            persist: Whether to make the counter survive a crash, as for `set`. A persistent
                counter stays persistent.

        Raises:
            KeyError: The counter does not exist and ``initial`` is None.
            SerializationError: The value is not an integer, has tags, or would overflow.
        """
        return self._run(self._api.incr(key, delta, initial, ttl, persist))

    def decr(
        self,
        key: Key,
        delta: int = 1,
        *,
        initial: int | None = None,
        ttl: TTL | Default = DEFAULT,
        persist: bool | None = None,
    ) -> int:
        """Atomically subtract from a 64-bit counter, and return its new value.

        Cluster failures are raised even with ``on_error="miss"``.

        Examples:
            >>> cache.decr("tickets", initial=100)
            99

        Args:
            key: The cache key.
            delta: The amount to subtract.
            initial: The value that a missing counter starts from, before ``delta`` is applied.
            ttl: The time to live of a new counter, as for `set`. An existing counter keeps its own;
                use `touch` to change it.
            persist: Whether to make the counter survive a crash, as for `set`. A persistent
                counter stays persistent.

        Raises:
            KeyError: The counter does not exist and ``initial`` is None.
            SerializationError: The value is not an integer, has tags, or would overflow.
        """
        return self._run(self._api.incr(key, -delta, initial, ttl, persist))

    def get_or_set(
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

        Examples:
            >>> cache.get_or_set("total", lambda: sum(range(100)), ttl="1h")
            4950
            >>> cache.get("total")
            4950

        Args:
            key: The cache key.
            default: The value to store on a miss, or a function without arguments that computes it.
            ttl: Time to live, such as ``60`` or ``"1h"``. None never expires; the default is the
                client's ``default_ttl``.
            lock: Lets only one caller compute a missing value, while the other callers wait for
                it as long as the cluster is reachable. With True, the lock is renewed
                while the function runs, for up to a day. If the process dies, another caller takes
                over 10 s after the last renewal. With a duration, the lock is not renewed, and
                another caller takes over after that time. If ``on_error`` is also ``"miss"``, no
                caller waits longer than that duration plus ``timeout``.
            tags: Tags for the stored value, as for `set`.
            persist: Whether the value survives a crash, as for `set`.
        """
        from tiercluster.memoize.calls.get_or_set import get_or_set  # noqa: PLC0415

        return self._run(get_or_set(self._api, key, default, ttl, lock, tags, persist=persist))

    # --- the whole namespace --------------------------------------------------------------------

    def scan(
        self, prefix: Key = "", *, match: Key | None = None, limit: int | None = None
    ) -> Iterator[str]:
        """Iterate over the keys of the namespace, in no particular order.

        Keys are fetched a page at a time. A key that exists for the whole scan is yielded exactly
        once, even while nodes fail, leave or join. A key that is added or deleted during the scan
        may or may not be yielded, and so may one whose value is still being computed. Cluster
        failures are raised even with ``on_error="miss"``.

        Examples:
            >>> cache.set_many({"user:1": "Ada", "user:2": "Alan", "city": "Oslo"})
            []
            >>> sorted(cache.scan("user:"))
            ['user:1', 'user:2']

        Args:
            prefix: Yield only keys that start with this prefix.
            match: Yield only keys that match this Redis-style glob pattern, such as
                ``"user:*:name"``.
            limit: The maximum number of keys to yield.
        """
        scan = scans.KeyScan(self._api, prefix, match, limit)
        while not scan.is_done:
            yield from self._run(scan.page())

    def delete_prefix(self, prefix: Key) -> int:
        """Delete all keys that start with a prefix.

        The keys are deleted on all nodes first, and counted afterwards.

        Examples:
            >>> cache.set_many({"user:1": "Ada", "user:2": "Alan", "city": "Oslo"})
            []
            >>> cache.delete_prefix("user:")
            2

        Args:
            prefix: The start of the keys to delete.

        Returns:
            The number of keys deleted. If ``timeout`` cuts the counting short, the keys are still
            gone and the number is a lower bound.
        """
        return self._run_with_fallback(scans.delete_prefix(self._api, prefix), fallback=0)

    def delete_pattern(self, pattern: Key) -> int:
        """Delete all keys that match a glob pattern.

        It works like `delete_prefix`: the keys are deleted first, and counted afterwards.

        Examples:
            >>> cache.set_many({"user:1:name": "Ada", "user:1:city": "London"})
            []
            >>> cache.delete_pattern("user:*:name")
            1

        Args:
            pattern: A Redis-style glob pattern, such as ``"user:*:name"``.

        Returns:
            The number of keys deleted.
        """
        return self._run_with_fallback(scans.delete_pattern(self._api, pattern), fallback=0)

    def clear(self) -> int:
        """Delete all keys of this client's namespace.

        Examples:
            >>> drafts = cache.namespaced("drafts")
            >>> drafts.set("title", "Untitled")
            True
            >>> drafts.clear()
            1

        Returns:
            The number of keys deleted, as for `delete_prefix`.
        """
        from tiercluster.memoize.catalog.clearing import delete_namespace  # noqa: PLC0415

        return self._run_with_fallback(delete_namespace(self._api), fallback=0)

    # --- cached functions -----------------------------------------------------------------------

    @overload
    def cached[**P](  # type: ignore[overload-overlap]
        self, function: Callable[P, Never], /, **options: Unpack[CachedOptions]
    ) -> CachedFunction[P, Any]: ...
    @overload
    def cached[**P, T](  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, T]], /, **options: Unpack[CachedOptions]
    ) -> AsyncCachedFunction[P, T]: ...
    @overload
    def cached[**P, T](
        self, function: Callable[P, T], /, **options: Unpack[CachedOptions]
    ) -> CachedFunction[P, T]: ...
    @overload
    def cached(
        self,
        /,
        ttl: TTL | Default = DEFAULT,
        key: KeyMaker = None,
        **options: Unpack[KeywordOptions],
    ) -> Decorator: ...
    def cached[**P, T](
        self,
        function_or_ttl: TTL | Default | Callable[P, T] = DEFAULT,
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
        """Cache the results of a function. Use it as ``@cache.cached``, with or without options.

        The function runs again when its arguments or its code change, or the helpers, globals and
        files that it uses. It becomes a `CachedFunction`, which has methods such as ``explain`` and
        ``invalidate``. An ``async def`` becomes an `AsyncCachedFunction`. A generator runs
        uncached, with a warning.

        Examples:
            >>> @cache.cached
            ... def square(number):
            ...     print("computing")
            ...     return number**2
            >>> square(3)
            computing
            9
            >>> square(3)
            9

            Keep each result for an hour, and leave an argument out of the key:

            >>> @cache.cached(ttl="1h", ignore=["verbose"])
            ... def cube(number, verbose=False):
            ...     print("computing")
            ...     return number**3
            >>> cube(2)
            computing
            8
            >>> cube(2, verbose=True)
            8

        Args:
            function_or_ttl: The function to cache, if the decorator is used without parentheses.
                You can also pass ``ttl`` in this position, as in ``@cache.cached(60)``.
            ttl: Time to live of each result, as for `set`.
            key: A template such as ``"user:{id}"`` or ``"cart:{self.id}"``, or a function that
                builds the cache key from the arguments. By default the key is derived from the
                arguments, and from all of your own code and variables that the function reads.
                A custom key includes none of these automatically.
            ignore: Names of arguments that the result does not depend on.
            hash_by: Maps a class to a function that returns what identifies an instance of it.
                Alternatively, a class can define a ``__cache_key__()`` method.
            depends_on: What else the result depends on: paths and glob patterns, ``"env:NAME"``,
                ``"package:NAME"``, HTTP URLs, and functions whose results go into the key.
            untracked: Names of globals, helpers, closure variables, files and environment
                variables that should not affect the key. ``"utils.*"`` stands for a whole module,
                ``"logs/"`` for a directory, and ``"*"`` for everything. With
                ``"package:scikit-learn"``, results stay hits after an upgrade of that library.
            watch: Whether to detect the files and environment variables that the function uses.
                With False, no hook or wrapper is installed, and they are tracked only if they
                appear as a ``Path`` or in ``depends_on``. The function is still watched when it is
                called by a cached function that has ``watch=True``.
            version: Part of every key. Change it when the results change for a reason that the key
                does not capture.
            serializer: Replaces the client's serializer for this function's results.
            previews: Whether to store a short form of each call's arguments, for
                `CachedFunction.results`. Ignored arguments are never stored.
            cache_none: Whether to cache a result of None.
            unless: A function that receives the result. If it returns true, the result is not
                cached.
            tags: Tag templates, such as ``"user:{id}"``. Pass the formatted tag to
                `invalidate_tag`.
            lock: Lets only one caller compute a missing result while the others wait, as for
                `get_or_set`.
            stale: How long after its TTL an old result is still served while one caller
                recomputes it.
            persist: Whether results survive a crash. With None, the client's ``persist`` applies.
                By default, a result that took a second or more to compute survives.
        """
        from tiercluster.memoize.calls import cached_calls  # noqa: PLC0415

        from .functions import CachedFunction, wrap_function  # noqa: PLC0415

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

        decorator = partial(wrap_function, CachedFunction, self, caching)
        if function is None:  # used with parentheses, as in ``@cache.cached(ttl=60)``
            return decorator
        return decorator(function)

    @overload
    def batched[**P](  # type: ignore[overload-overlap]
        self, function: Callable[P, Never], /, **options: Unpack[BatchedOptions]
    ) -> CachedFunction[P, Any]: ...
    @overload
    def batched[**P, T](  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, T]], /, **options: Unpack[BatchedOptions]
    ) -> AsyncCachedFunction[P, T]: ...
    @overload
    def batched[**P, T](
        self, function: Callable[P, T], /, **options: Unpack[BatchedOptions]
    ) -> CachedFunction[P, T]: ...
    @overload
    def batched(self, /, **options: Unpack[BatchedOptions]) -> Decorator: ...
    def batched[**P, T](
        self,
        function: Callable[P, T] | None = None,
        /,
        *,
        batch_size: int = 256,
        progress: bool = False,
        **options: Any,
    ) -> Any:
        """Cache a function that processes a list, with a separate result for each item.

        The function's first argument (after ``self``) is a list of items. It returns a list, a
        tuple, an array, a tensor, a table or a sparse matrix, with one element or row per item.

        The function receives only the items that are not cached, without duplicates. The caller
        gets the results of all items, in their original order. Each batch is stored as soon as it
        is done, so an interrupted call keeps its finished batches.

        Examples:
            >>> @cache.batched
            ... def lengths(texts):
            ...     print("computing", texts)
            ...     return [len(text) for text in texts]
            >>> lengths(["tea", "coffee"])
            computing ['tea', 'coffee']
            [3, 6]
            >>> lengths(["coffee", "milk"])
            computing ['milk']
            [6, 4]

        Args:
            function: The function to cache, if the decorator is used without parentheses.
            batch_size: The maximum number of items per call of the function, up to 10,000.
            progress: Whether to show a progress bar while items are computed. It needs ``tqdm``.
            **options: The options of `cached`, except ``lock`` and ``stale``. They apply to each
                item: in ``key`` and ``tags``, the name of the list stands for one item. Two further
                options take lists of argument names. ``split`` names the arguments that have one
                row per item, and ``shared`` names those that every item needs in full. If any other
                argument has the same length as the list of items, the function is called with all
                items, and nothing is cached.

        Raises:
            TypeError: An option is unknown. A call raises it if the items have an unsupported type.
            ValueError: A call raises it if the length of the result, or of a ``split`` argument,
                differs from the number of items.
        """
        from tiercluster.memoize.calls.batches import batch_caching  # noqa: PLC0415

        from .functions import CachedFunction, wrap_function  # noqa: PLC0415

        caching = batch_caching(function, batch_size, progress, options)

        decorator = partial(wrap_function, CachedFunction, self, caching)
        if function is None:  # used with parentheses, as in ``@cache.batched(batch_size=64)``
            return decorator
        return decorator(function)

    def functions(self) -> list[FunctionStats]:
        """List the cached functions of this namespace with their size, hits and time saved.

        The functions are sorted by size, largest first. The list prints as a table.

        Examples:
            >>> @cache.cached
            ... def square(number):
            ...     return number**2
            >>> square(3), square(4)
            (9, 16)
            >>> [function.results for function in cache.functions()]
            [2]
        """
        return self._run(self._list_functions())

    def mapping(self, ttl: TTL | Default = None) -> MutableMapping[str, Any]:
        """Return a dict-like view of the namespace.

        ``len()`` and iteration scan all keys of the namespace.

        Examples:
            >>> settings = cache.mapping()
            >>> settings["theme"] = "dark"
            >>> dict(settings)
            {'theme': 'dark'}

        Args:
            ttl: Time to live of the values written through the view, as for `set`, except that by
                default they never expire.
        """
        return CacheMapping(self._run, self._api, self.scan, ttl)

    # --- the cluster ----------------------------------------------------------------------------

    def ping(self) -> float:
        """Return the round-trip time to a node, or to a local cache, in seconds."""
        start = time.perf_counter()
        self._run(self._api.store.ping(self._api.space))
        return time.perf_counter() - start

    def explain(self, key: Key) -> Placement:
        """Return which nodes and tiers are responsible for a key, and why.

        Args:
            key: The cache key. It does not have to exist.

        Raises:
            NeedsCluster: This is a client of `local`.
        """
        return self._run(self._require_cluster("explain()").explain(key))

    def tiers(self) -> list[TierStatus]:
        """Return the status of every tier of every node.

        Raises:
            NeedsCluster: This is a client of `local`.
        """
        return self._run(self._require_cluster("tiers()").tiers())

    def on_event(self, callback: Callable[[Event], object]) -> None:
        """Subscribe to changes in the cluster, such as failovers, until the client is closed.

        Args:
            callback: Called with each new `Event`, in order, from a background thread.

        Raises:
            NeedsCluster: This is a client of `local`.
        """
        if self._event_watcher is None:
            cluster = self._require_cluster("on_event()")
            self._event_watcher = self._run(cluster.create_event_watcher(self._connection))
        self._event_watcher.add_callback(callback)

    def stats(self) -> Stats:
        """Return the hits, misses and errors of this client and its `namespaced` clients.

        Examples:
            >>> @cache.cached
            ... def square(number):
            ...     return number**2
            >>> square(3), square(3), square(3)
            (9, 9, 9)
            >>> stats = cache.stats()
            >>> stats.hits, stats.misses
            (2, 1)
        """
        return self._collect_stats()

    # --- running procedures ---------------------------------------------------------------------

    def _run_with_fallback[T](self, procedure: Procedure[T], fallback: T) -> T:
        """Run a procedure. If it fails and ``on_error`` hides that error, return ``fallback``."""
        try:
            return run(procedure, self._execute_step)
        except TierclusterError as error:
            if self._api.errors.swallow_if_allowed(error):
                return fallback
            raise

    def _run[T](self, procedure: Procedure[T]) -> T:
        return run(procedure, self._execute_step)

    def _resume(self, procedure: Procedure[Any], resume: Resume) -> Any:
        return run(procedure, self._execute_step, resume, Compute)

    def _execute_step(self, step: Step) -> Any:
        """Perform one step of a cache call: sleep, call a function, or send a request."""
        if not isinstance(step, Operation):
            if isinstance(step, Pause):
                return time.sleep(step.seconds) if step.seconds else None
            return step.function()

        # Unless the request says how long to wait for unreachable nodes, ``on_error`` decides.
        if not step.patience:
            step.patience = self._patience

        if not self._pending_invalidations:
            return self._connection.call(step, self._options.timeout)

        # Some deletes have failed and await a retry. The request must not see their stale values.
        guarded_request = self._api.unconfirmed.guarded(step, self._options.timeout)
        return run(guarded_request, self._execute_unguarded)

    def _execute_unguarded(self, step: Step) -> Any:
        """Perform a step without checking it against the deletes that await a retry."""
        if isinstance(step, Operation):
            return self._connection.call(step, self._options.timeout)
        return self._execute_step(step)


class RunProcedure(Protocol):
    """A blocking callable that runs a generator of cache I/O steps, and returns its result."""

    def __call__[T](self, procedure: Procedure[T], /) -> T: ...


class CacheMapping(MutableMapping[str, Any]):
    """A namespace as a mapping; ``len`` and iteration scan all its keys."""

    def __init__(
        self, run: RunProcedure, api: Api, scan: Callable[[], Iterator[str]], ttl: TTL | Default
    ) -> None:
        api.ttl_of(ttl)  # report an invalid TTL now, not on the first write
        self._run = run
        self._api = api
        self._scan = scan
        self._ttl = ttl

    def __getitem__(self, key: Key) -> Any:
        encoded_key = self._api.space.encode_key(key)
        hit = self._run_with_fallback(self._api.lookup(encoded_key), fallback=None)
        self._api.lookups.count(is_hit=hit is not None)
        if hit is None:
            raise KeyError(key)
        return hit.value

    def __setitem__(self, key: Key, value: Any) -> None:
        self._run_with_fallback(self._api.set(key, value, self._ttl), fallback=False)

    def __delitem__(self, key: Key) -> None:
        was_deleted = self._run_with_fallback(self._api.delete(key, None), fallback=False)
        if not was_deleted:
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        if not isinstance(key, str | bytes):
            return False
        return self._run_with_fallback(self._api.exists(key), fallback=False)

    def __iter__(self) -> Iterator[str]:
        return self._scan()

    def __len__(self) -> int:
        return sum(1 for _ in self._scan())

    def clear(self) -> None:
        self._run_with_fallback(scans.delete_prefix(self._api, ""), fallback=0)

    def _run_with_fallback[T](self, procedure: Procedure[T], fallback: T) -> T:
        return self._run(self._api.errors.or_miss(procedure, fallback))
