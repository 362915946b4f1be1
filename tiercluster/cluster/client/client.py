"""The blocking client: runs the scripts of `calls` on pooled sessions."""

from __future__ import annotations

import time
from collections.abc import Callable, MutableMapping, Sequence
from types import TracebackType
from typing import Any, ParamSpec, Self, TypeVar

from tiercluster.cluster.calls import members
from tiercluster.cluster.calls.cached_functions import Caching
from tiercluster.cluster.calls.freshness import Freshness
from tiercluster.cluster.calls.function_keys import KeyMaker, Version
from tiercluster.cluster.calls.locks import LockState
from tiercluster.cluster.calls.on_error import Swallowed
from tiercluster.cluster.calls.rate_limits import rate_limit
from tiercluster.cluster.keys import Key
from tiercluster.cluster.near_cache.near_cache import Near, NearFigures
from tiercluster.cluster.options import Options
from tiercluster.cluster.results import Allowance, Placement, Stats, TierStatus
from tiercluster.cluster.serialization import DEFAULT, TTL, Default
from tiercluster.cluster.session.connection import CurveKeys
from tiercluster.cluster.session.counts import Counts
from tiercluster.cluster.session.event_watcher import EventWatcher
from tiercluster.cluster.session.pool import Pool
from tiercluster.cluster.session.session import Session
from tiercluster.tiermap import Event

from .functions import CachedFunction
from .objects import CacheMapping, Lock, Pipeline
from .values import ValueCalls

T = TypeVar("T")
P = ParamSpec("P")


class Client(ValueCalls):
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
    - ``keys``: a directory created by ``tiercluster keygen``

    Invalid arguments raise ValueError or TypeError. Calls raise `TierclusterError`, ``incr`` also
    KeyError."""

    _watcher: EventWatcher | None = None

    def _connect(self, options: Options, curve: CurveKeys | None) -> Pool:
        return Pool(options.seeds, curve)

    def close(self) -> None:
        """Close all connections; later calls raise.

        Calls that are still running in other threads finish first. Invalidations that are not
        confirmed yet (see `stats`) get 2 s more."""
        if self._watcher is not None:
            self._watcher.stop()
        if self._owns_connection:
            self._keeper.close()
            if self._near is not None:
                self._near.close()
            self._connection.close()
            self._run(self._retrying.closed())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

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
        - ``lock``: as for `get_or_set`; with ``on_error="miss"`` callers wait this much longer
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
        self._run(members.look(self._api))
        return time.perf_counter() - start

    def explain(self, key: Key) -> Placement:
        """Return where the key lives now, and why."""
        return self._run(members.explain(self._api, key))

    def tiers(self) -> list[TierStatus]:
        """Return the status of every tier of every member."""
        return self._run(members.tiers(self._api))

    def on_event(self, callback: Callable[[Event], object]) -> None:
        """Call ``callback`` for each new change of the tier map, until this client is closed.

        Changes arrive in the order in which they were committed, in a separate thread."""
        if self._watcher is None:
            since = self._run(members.look(self._api)).version
            self._watcher = EventWatcher(self._connection, since, self._options.timeout)
        self._watcher.add(callback)

    def stats(self) -> Stats:
        """Return the counters of this client and of those made from it by `namespaced`."""
        sessions = self._connection.sessions()
        counts = sum((s.counts for s in sessions), self._connection.retired)
        return make_stats(counts, self._swallowed, sessions, self._near)


def make_stats(
    counts: Counts, swallowed: Swallowed, sessions: Sequence[Session], near: Near | None
) -> Stats:
    """Combine the counts of the sessions with the figures of the near cache."""
    near_cache = near.figures() if near is not None else NearFigures()
    errors = swallowed.counts()
    return Stats(
        calls=counts.calls,
        hits=counts.hits,
        misses=counts.misses,
        errors=sum(errors.values()),
        swallowed=errors,
        retries=counts.retries,
        rerouted=counts.rerouted,
        retries_denied=counts.retries_denied,
        stale_maps=counts.stale_maps,
        late_answers=counts.late_answers,
        bad_answers=counts.bad_answers,
        connections=sum(sum(1 for _ in s.links()) for s in sessions),
        map_version=max((s.feed.version for s in sessions), default=0),
        near_hits=near_cache.hits,
        near_misses=near_cache.misses,
        near_entries=near_cache.entries,
        near_invalidations=near_cache.invalidations,
        near_resets=near_cache.resets,
        near_audited=near_cache.audited,
        near_stale=near_cache.stale,
        unconfirmed=len(swallowed.unconfirmed.debts),
    )
