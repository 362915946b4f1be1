"""The blocking client: runs the scripts of `calls` on the sessions of a pool."""

from __future__ import annotations

import io
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import nullcontext
from types import TracebackType
from typing import Any, ParamSpec, Protocol, Self, TypeVar

from tiercluster.cluster.client.calls.api import Api
from tiercluster.cluster.client.calls.cached_functions import Caching, Freshness
from tiercluster.cluster.client.calls.files import open_file
from tiercluster.cluster.client.calls.function_keys import KeyMaker, Version
from tiercluster.cluster.client.calls.locks import LockState, wait_s
from tiercluster.cluster.client.calls.making import get_or_set
from tiercluster.cluster.client.calls.pipelines import PipelineCalls
from tiercluster.cluster.client.calls.rate_limits import rate_limit
from tiercluster.cluster.client.calls.steps import Pause, Script, Step, run
from tiercluster.cluster.client.near_cache.copies import ABSENT
from tiercluster.cluster.client.session.operations import GetOp, Operation
from tiercluster.cluster.client.session.session import Pool
from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.protocol.keys import Key
from tiercluster.cluster.protocol.messages import Mode
from tiercluster.cluster.protocol.serialization import DEFAULT, ENVELOPE, TTL, Default
from tiercluster.tiermap import Event

from .background import EventWatcher
from .calls import cluster, scans
from .files import as_file
from .functions import CachedFunction
from .options import Options
from .results import Allowance, Item, Placement, Stats, TierStatus
from .setup import Handle

T = TypeVar("T")
P = ParamSpec("P")


class Client(Handle[Pool]):
    """A blocking client of the cluster cache, safe to share between threads and across forks.

    It connects on the first call and finds the right node by itself, also after a failure.

    - ``nodes``: ``"host:port,host:port"`` or an iterable; one reachable member is enough
    - ``namespace``: separates these keys from those of other namespaces
    - ``default_ttl``: seconds or a timedelta, for writes without a ``ttl``; None: they never expire
    - ``serializer``: "cbor", "json", "pickle", "bytes", or an object with ``dumps`` and ``loads``
    - ``timeout``: seconds for one call, including all retries
    - ``on_error``: "raise", or "miss": when the cluster fails, reads return their default and
      writes False; a delete or overwrite that failed is retried as a delete until it is confirmed
    - ``near_cache``: how many values to keep in this process; nodes report when they change
    - ``credentials``: a directory created by ``tiercluster keygen``; ``keys`` is an alias

    Invalid arguments raise ValueError or TypeError. Calls raise `TierclusterError`, ``incr`` and
    ``open`` also KeyError."""

    _watcher: EventWatcher | None = None

    def _connect(self, options: Options, curve: CurveKeys | None) -> Pool:
        return Pool(options.seeds, curve)

    def close(self) -> None:
        """Close all connections; later calls raise.

        Calls that are still running in other threads finish first. Invalidations that are not
        confirmed yet (see `stats`) get 2 s more."""
        if self._watcher is not None:
            self._watcher.stop()
        self._run(self._close())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    # --- reads ----------------------------------------------------------------------------------

    def get(self, key: Key, default: Any = None) -> Any:
        """Return the value, or ``default`` if there is none. A stored None is returned as None."""
        api, near = self._api, self._near
        if near is not None and (value := near.find(api.space.prefix, key)) is not ABSENT:
            return value
        wires = (api.space.wire(key),)
        read = GetOp(wires) if near is None else near.new_read(wires)
        try:  # `Api.get` without its generator, which would take 5 % of the call's time
            self._carry_out(read)
            if read.flags[0] == ENVELOPE:
                self._run(api.unseal(read))
            return read.value(api.values, default)
        except TierclusterError as error:
            if not api.swallows(error):
                raise
            return default

    def gets(self, key: Key) -> Item[Any] | None:
        """Return the value with its version, remaining TTL and location, or None if absent."""
        return self._run_or_miss(self._api.gets(key), None)

    def get_many(self, keys: Iterable[Key]) -> dict[Any, Any]:
        """Return the values that exist, by key as given. Each owning node gets one message."""
        found: dict[Any, Any] = {}
        return self._run_or_miss(self._api.get_many(keys, found), found)

    def exists(self, key: Key) -> bool:
        return self._run_or_miss(self._api.exists(key), False)

    def ttl(self, key: Key) -> float | None:
        """Return the seconds until the key expires: inf if it never does, None if it is absent."""
        return self._run_or_miss(self._api.ttl(key), None)

    # --- writes ---------------------------------------------------------------------------------

    def set(
        self, key: Key, value: Any, ttl: TTL | Default = DEFAULT, *, tags: Iterable[Key] = ()
    ) -> bool:
        """Store a value; return whether it was stored.

        ``tags``: up to 32 names; `invalidate_tag` on any of them invalidates the value."""
        return self._run_or_miss(self._api.set(key, value, ttl, tags), False)

    def set_many(self, mapping: Mapping[Any, Any], ttl: TTL | Default = DEFAULT) -> list[Any]:
        """Store all values of ``mapping``; return the keys that were not stored."""
        return self._run_or_miss(self._api.set_many(mapping, ttl), list(mapping))

    def delete(self, key: Key, *, version: int | None = None) -> bool:
        """Delete the key; return whether it was there.

        With ``version``, only that version is deleted."""
        return self._run_or_miss(self._api.delete(key, version), False)

    def delete_many(self, keys: Iterable[Key]) -> int:
        """Delete the keys; return how many of them existed."""
        return self._run_or_miss(self._api.delete_many(keys), 0)

    def invalidate_tag(self, tag: Key) -> int:
        """Invalidate all values that were stored with this tag; from now on no read returns them.

        It takes the same time for any number of values. Returns 1; 0 only if the cluster failed and
        ``on_error`` is "miss"."""
        return self._run_or_miss(self._api.tags.invalidate(tag), 0)

    def touch(self, key: Key, ttl: TTL | Default = DEFAULT) -> bool:
        """Set a new time to live; return whether the key exists."""
        return self._run_or_miss(self._api.touch(key, ttl), False)

    def open(
        self,
        key: Key,
        mode: str = "rb",
        ttl: TTL | Default = DEFAULT,
        *,
        tags: Iterable[Key] = (),
        size: int = 0,
    ) -> io.BufferedIOBase:
        """Open a value of bytes as a binary file, which takes little memory whatever its size.

        With "rb" it is the value that the key has now, and can seek. KeyError if there is none,
        SerializationError if it is not bytes. A read raises Unavailable if the value has gone.

        With "wb" the value is stored when the file is closed without an error, with ``ttl`` and
        ``tags`` as for `set`; until then the key keeps its old one. Failures raise whatever
        ``on_error`` is. ``size``: the bytes to come, if known, so that ValueTooLarge is raised
        before any are sent."""
        return as_file(self._run, self._run(open_file(self._api, key, mode, ttl, tags, size)))

    # --- atomic operations: they always raise ---------------------------------------------------

    def add(self, key: Key, value: Any, ttl: TTL | Default = DEFAULT) -> bool:
        """Store the value only if the key is absent; return whether it was stored."""
        return self._run(self._api.stored_once(Mode.ADD, key, value, ttl))

    def replace(self, key: Key, value: Any, ttl: TTL | Default = DEFAULT) -> bool:
        """Store the value only if the key exists; return whether it was stored."""
        return self._run(self._api.stored_once(Mode.REPLACE, key, value, ttl))

    def cas(self, key: Key, value: Any, version: int, ttl: TTL | Default = DEFAULT) -> bool:
        """Store the value only if the key still has this ``version``; return whether it was stored.

        `gets` returns the current version."""
        return self._run(self._api.stored_once(Mode.CAS, key, value, ttl, version))

    def incr(
        self, key: Key, delta: int = 1, *, initial: int | None = None, ttl: TTL | Default = DEFAULT
    ) -> int:
        """Add ``delta`` to a counter and return its new value.

        An absent counter starts from ``initial`` and lives for ``ttl``; without ``initial`` it
        raises KeyError. An existing counter keeps its time to live, which `touch` can extend.
        SerializationError if the stored value is not an integer."""
        return self._run(self._api.incr(key, delta, initial, ttl))

    def decr(
        self, key: Key, delta: int = 1, *, initial: int | None = None, ttl: TTL | Default = DEFAULT
    ) -> int:
        """Subtract ``delta`` from a counter and return its new value; otherwise like `incr`."""
        return self._run(self._api.incr(key, -delta, initial, ttl))

    def get_or_set(
        self,
        key: Key,
        default: Any,
        ttl: TTL | Default = DEFAULT,
        *,
        lock: bool | float | None = None,
        tags: Iterable[Key] = (),
    ) -> Any:
        """Return the value; if there is none, store and return ``default``.

        If ``default`` is callable, its result is used. With ``lock``, only one caller in the
        cluster computes the value, and the others wait for as long as the cluster answers.

        - ``lock=True``: the lock is renewed while the function runs, for up to a day. Another
          caller takes over 10 s after the last renewal, as when the process has died
        - ``lock=SECONDS``: another caller takes over after that time, whatever the first one does.
          With ``on_error="miss"`` nobody waits longer than that plus ``timeout``
        - ``tags``: see `set`"""
        return self._run(get_or_set(self._api, key, default, ttl, lock, tags))

    # --- the whole namespace --------------------------------------------------------------------

    def scan(
        self, prefix: Key = "", *, match: Key | None = None, limit: int | None = None
    ) -> Iterator[str]:
        """Iterate over the keys with this prefix, in no particular order.

        ``match``: a glob pattern such as ``"user:*:name"``, with the rules of Redis. The keys are
        fetched page by page. One that exists throughout is listed once, even while nodes fail,
        leave or join. One that is added or deleted meanwhile may or may not be."""
        scan = scans.KeyScan(self._api, prefix, match, limit)
        while not scan.is_done:
            yield from self._run(scan.page())

    def delete_prefix(self, prefix: Key) -> int:
        """Delete all keys with this prefix; return how many there were.

        They are deleted on all nodes first, and counted in the time that is left. If ``timeout``
        ends the counting, they are gone all the same, and the number is a lower bound."""
        return self._run_or_miss(scans.delete_prefix(self._api, prefix), 0)

    def delete_pattern(self, pattern: Key) -> int:
        """Delete all keys that match a glob pattern such as ``"user:*:name"``; return how many.

        It scans, within one ``timeout``. `delete_prefix` (and a pattern with one ``*`` at its end)
        is much faster."""
        return self._run_or_miss(scans.delete_pattern(self._api, pattern), 0)

    def clear(self) -> int:
        """Delete all keys of this namespace; return how many there were."""
        return self.delete_prefix("")

    # --- locks and cached functions -------------------------------------------------------------

    def lock(self, name: Key, ttl: TTL = 30, *, wait: float | None = None) -> Lock:
        """Return a lock on this name, to be used in a ``with`` block.

        It expires after ``ttl`` seconds. ``wait``: seconds to wait for the lock; 0: try once, None:
        no limit. If another client still holds it then, ``with`` raises DeadlineExceeded."""
        return Lock(self._run, LockState(self._api, name, ttl), name, wait)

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
    ) -> Callable[[Callable[P, T]], CachedFunction[P, T]]:
        """Decorate a function so that its results are cached. TypeError for a coroutine function
        or a generator.

        - ``key``: a function that makes the key from the arguments, or a template such as
          ``"user:{id}"`` or ``"cart:{self.id}"``; None: made from the function's code, what it
          closes over and the arguments; SerializationError if these cannot be told exactly
        - ``version``: part of each key; change it when something else changes the results
        - ``cache_none``: whether to cache the result None
        - ``unless``: a function of the result; if it returns true, the result is not cached
        - ``tags``: templates such as ``"user:{id}"``; `invalidate_tag` takes them filled in
        - ``lock``: as for `get_or_set`
        - ``jitter``: shorten the TTL by a random fraction of at most this much (0 to 1)
        - ``stale``: seconds after the TTL in which one caller recomputes the result, while the
          others get the old one
        - ``early``: 1 recomputes it shortly before expiry, at a random time that depends on how
          long it takes (XFetch); 0: never"""

        fresh = Freshness(jitter, stale, early)
        caching = Caching(ttl, key, cache_none, unless, fresh, tags, lock, version)

        def decorate(function: Callable[P, T]) -> CachedFunction[P, T]:
            return CachedFunction(self, function, caching)

        return decorate

    def mapping(self, ttl: TTL | Default = None) -> MutableMapping[str, Any]:
        """Return the namespace as a mapping; its writes expire after ``ttl`` (None: never)."""
        return CacheMapping(self._run, self._api, self.scan, ttl)

    def pipeline(self) -> Pipeline:
        """Return a pipeline: it collects calls and sends them together with ``execute``."""
        return Pipeline(self._run, self._api)

    def rate_limit(self, name: Key, limit: int, per: TTL, *, cost: int = 1) -> Allowance:
        """Count a call under this name; the result is true if it is within the limit.

        Within any ``per`` seconds about ``limit`` calls are allowed, each of which counts ``cost``;
        refused calls do not count. With ``on_error="miss"`` a call is allowed if the cluster
        fails."""
        return self._run(rate_limit(self._api, name, limit, per, cost))

    # --- the cluster ----------------------------------------------------------------------------

    def ping(self) -> float:
        """Return the seconds that a round trip to a member takes."""
        start = time.perf_counter()
        self._run(cluster.fetch_map())
        return time.perf_counter() - start

    def explain(self, key: Key) -> Placement:
        """Return where the key lives now, and why."""
        return self._run(cluster.explain(self._api, key))

    def tiers(self) -> list[TierStatus]:
        """Return the status of every tier of every member."""
        return self._run(cluster.tiers(self._api))

    def on_event(self, callback: Callable[[Event], object]) -> None:
        """Call ``callback`` for each new change of the tier map, until this client is closed.

        Changes arrive in the order in which they were committed, in a separate thread."""
        if self._watcher is None:
            since = self._run(cluster.fetch_map()).version
            self._watcher = EventWatcher(self._connection, since, self._options.timeout)
        self._watcher.add(callback)

    def stats(self) -> Stats:
        """Return the counters of this client and of those made from it by `namespaced`."""
        return self._stats()

    # --- running scripts ------------------------------------------------------------------------

    def _run_or_miss(self, script: Script[T], fallback: T) -> T:
        try:
            return run(script, self._carry_out)
        except TierclusterError as error:
            if not self._api.swallows(error):
                raise
            return fallback

    def _run(self, script: Script[T]) -> T:
        return run(script, self._carry_out)

    def _carry_out(self, step: Step) -> Any:
        if not isinstance(step, Operation):
            if isinstance(step, Pause):
                return time.sleep(step.seconds)
            with step.context():
                return step.function()
        if self._near is None and not self._debts:
            return self._connection.call(step, self._options.timeout)
        with nullcontext() if self._near is None else self._near.around(step):
            if not self._debts:
                return self._connection.call(step, self._options.timeout)
            return run(self._api.unconfirmed.guarded(step, self._options.timeout), self._send)

    def _send(self, step: Step) -> Any:
        if isinstance(step, Operation):
            return self._connection.call(step, self._options.timeout)
        return self._carry_out(step)


class RunScript(Protocol):
    """Runs a script, blocking."""

    def __call__(self, script: Script[T], /) -> T: ...


class Lock:
    """A lock that one client in the cluster holds at a time. Create one for each thread.

    It expires ``ttl`` seconds after it was acquired or last extended, even if its holder is still
    working. If that happens inside a ``with`` block, the end of the block raises LockLost.
    ``fence`` grows with each acquisition and extension: a resource that checks it can reject an
    earlier holder."""

    def __init__(self, run: RunScript, state: LockState, name: Key, wait: float | None) -> None:
        self._run, self._state, self._name, self._wait = run, state, name, wait

    def __repr__(self) -> str:
        return f"Lock({self._name!r}, fence={self.fence})"

    @property
    def fence(self) -> int:
        """The fencing number of the last acquisition or extension; 0 if the lock is not held."""
        return self._state.version

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Acquire the lock; return whether that succeeded. The arguments are those of
        `threading.Lock`.

        ``blocking``: False tries once; ``timeout``: seconds to wait; -1: the ``wait`` with which
        the lock was created."""
        return self._run(self._state.acquire(wait_s(blocking, timeout, self._wait)))

    def release(self) -> bool:
        """Release the lock; return False if it had already expired, or was lost.

        If this raises or is cancelled, the client goes on trying; it may also be called again."""
        return self._run(self._state.release())

    def extend(self, ttl: TTL = None) -> bool:
        """Hold the lock for ``ttl`` seconds from now (None: the original TTL); False if lost."""
        return self._run(self._state.extend(ttl))

    def locked(self) -> bool:
        """Return whether any client holds the lock now, or may hold it after a node's crash."""
        return self._run(self._state.locked())

    def __enter__(self) -> Self:
        self._run(self._state.enter(self._wait, self._name))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._run(self._state.leave(error, self._name))


class Pipeline(PipelineCalls):
    """Collects calls and sends them together, in as few messages per owner as possible.

    Only calls on the same key are sure to take effect in order. `execute` sends them; leaving a
    ``with`` block discards unsent calls. Not thread-safe."""

    def __init__(self, run: RunScript, api: Api) -> None:
        super().__init__(api)
        self._run = run

    def execute(self, raise_on_error: bool = True) -> list[Any]:
        """Send the calls and return their results, in order.

        If some calls fail, the rest still run and the first error is then raised. With
        ``raise_on_error=False`` errors are returned as results. ``timeout`` applies per message."""
        return self._run(self._execution(raise_on_error))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.reset()


class CacheMapping(MutableMapping[str, Any]):
    """A namespace as a mapping; ``len`` and iteration scan all its keys."""

    def __init__(
        self, run: RunScript, api: Api, scan: Callable[[], Iterator[str]], ttl: TTL | Default
    ) -> None:
        api.ttl_of(ttl)  # report an invalid TTL now, not on the first write
        self._run, self._api, self._scan, self._ttl = run, api, scan, ttl

    def __getitem__(self, key: Key) -> Any:
        found = self._run(self._api.or_miss(self._api.lookup(self._api.space.wire(key)), None))
        if found is None:
            raise KeyError(key)
        return found.value

    def __setitem__(self, key: Key, value: Any) -> None:
        self._run(self._api.or_miss(self._api.set(key, value, self._ttl), False))

    def __delitem__(self, key: Key) -> None:
        if not self._run(self._api.or_miss(self._api.delete(key, None), False)):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        if not isinstance(key, str | bytes):
            return False
        return self._run(self._api.or_miss(self._api.exists(key), False))

    def __iter__(self) -> Iterator[str]:
        return self._scan()

    def __len__(self) -> int:
        return sum(1 for _ in self._scan())

    def clear(self) -> None:
        self._run(self._api.or_miss(scans.delete_prefix(self._api, ""), 0))
