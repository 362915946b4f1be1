"""Functions whose results are cached: the scripts of their calls, for both clients.

found, fresh --> return it
found, due ----> ask for the lock --granted--> recompute, cache it
     |                  |
     |                  +--another caller has it--> return the cached result
missing -------> `loader`, under a claim (`ClaimedLoader`)
"""

from __future__ import annotations

import inspect
import math
import os
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

from tiercluster.calls import scans
from tiercluster.calls.api import NOT_CACHED, Api
from tiercluster.cluster.near_cache.copies import FOREVER
from tiercluster.cluster.protocol.messages import UNSTORED, Mode
from tiercluster.cluster.session.operations import DeleteOp, GetOp, OnceStoreOp, PeekOp
from tiercluster.cluster.session.steps import Compute, Procedure, with_one_timeout
from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.values.keys import Key
from tiercluster.values.limits import MAX_TTL_S
from tiercluster.values.numbers import number
from tiercluster.values.serialization import (
    DEFAULT,
    ENVELOPE,
    NO_METADATA,
    RAW,
    TOKEN_BYTES,
    TTL,
    Default,
    Metadata,
    in_envelope,
    unseal,
)

from .function_keys import FunctionKeys, KeyMaker, Version
from .single_flight import (
    MAX_SINGLE_FLIGHT_LOCK_S,
    RENEWED,
    Loader,
    failure_name,
    last_wait,
    load_missing,
    single_flight_lock,
    try_lock,
)

T = TypeVar("T")

MAX_EARLY = 100.0
CLAIM_S = MAX_SINGLE_FLIGHT_LOCK_S  # a result that takes longer is not stored
CLAIM_TRIES = 3  # to claim a key while others delete it
_NO_TAG = bytes(16)  # it never has a token, so no read returns an entry that names it


def function_and_ttl(first: Any, ttl: TTL | Default) -> tuple[Any, TTL | Default]:
    """The first argument of `cached` is the function if there are no parentheses, else the TTL."""
    if callable(first):
        return first, ttl
    if first is not DEFAULT and ttl is not DEFAULT:
        raise TypeError("cached() got multiple values for argument 'ttl'")
    return None, ttl if first is DEFAULT else first


@dataclass(frozen=True, slots=True)
class Caching:
    """The options of `cached`. Pickles of cached functions name this class, and `Freshness`."""

    ttl: TTL | Default
    key: KeyMaker
    cache_none: bool
    unless: Callable[[Any], bool] | None
    fresh: Freshness
    tags: Sequence[str]
    lock: bool | float | None
    version: Version = None

    def allows(self, value: Any) -> bool:
        """Whether this result is cached."""
        if value is None and not self.cache_none:
            return False
        return self.unless is None or not self.unless(value)


@dataclass(frozen=True, slots=True)
class Freshness:
    """How long a cached result is fresh, and when a reader should renew it.

        made --ttl, less a random part--> outdated --stale--> gone
                |                            |
                +-- early: now and then ---- +-- always: one reader renews it, the others take it

    ``jitter``: the largest fraction taken off a TTL, so that results computed together do not
    expire together. ``stale_s``: how long an outdated result is still returned while one reader
    renews it. ``early``: see `is_due`; 0 turns it off."""

    jitter: float = 0.0
    stale_s: float = 0.0
    early: float = 0.0

    def __post_init__(self) -> None:
        number("jitter", self.jitter, 0.0, 1.0)
        number("stale", self.stale_s, 0.0, MAX_TTL_S)
        number("early", self.early, 0.0, MAX_EARLY)

    @property
    def renews(self) -> bool:
        """Whether results are ever renewed before they expire."""
        return self.stale_s > 0 or self.early > 0

    def lifetime_s(self, ttl_s: float | None, chance: float) -> float | None:
        """How long to keep a result that is fresh for ``ttl_s``; ``chance`` is random, from 0 to
        1."""
        if ttl_s is None or ttl_s <= 0:
            return ttl_s
        return ttl_s * (1 - self.jitter * chance) + self.stale_s

    def is_due(self, left_s: float, cost_s: float, chance: float) -> bool:
        """Whether this reader should renew a result that expires in ``left_s`` and took ``cost_s``
        to compute; ``chance`` is random, above 0 and at most 1.

        This is XFetch: renewal gets more likely as expiry nears, and for costlier results. So one
        of many readers renews it shortly before it is outdated, without asking the others.
        ``early`` = 1 is optimal; higher values renew earlier. A. Vattani, F. Chierichetti, K.
        Lowenstein: Optimal Probabilistic Cache Stampede Prevention. PVLDB 8(8), 2015."""
        return left_s - self.stale_s <= -cost_s * self.early * math.log(chance)


class Aged(NamedTuple):
    """A cached result. ``left_s``: time until it expires; ``cost_s``: time to compute it."""

    value: Any
    left_s: float
    cost_s: float


class CachedCalls:
    """The calls of one decorated function."""

    def __init__(self, api: Api, function: Callable[..., Any], caching: Caching) -> None:
        """Raises for invalid options here, not in the first call."""
        self._api, self._function, self._caching = api, function, caching
        self._ttl_s = api.ttl_of(caching.ttl)
        self._lock = single_flight_lock(caching.lock)
        self._keys = FunctionKeys(function, caching.key, caching.tags, caching.version)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{self._keys.name} is a generator: return a list to make it cacheable")

    def key_for(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Key:
        return self._keys.key(args, kwargs)

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        api, fresh, key = self._api, self._caching.fresh, self.key_for(args, kwargs)
        encoded_key, late = api.space.encode_key(key), last_wait(api)
        if not fresh.renews:
            found = yield from api.cached(encoded_key)
            if found is not None:
                return found.value
        else:
            aged = yield from api.or_recompute(self._aged(encoded_key))
            if aged is not None and fresh.is_due(aged.left_s, aged.cost_s, 1 - random.random()):
                return (yield from self._renewed(aged, self._loader(key, args, kwargs)))
            if aged is not None:
                return aged.value
        return (yield from load_missing(self._loader(key, args, kwargs), self._lock, late))

    def _aged(self, encoded_key: bytes) -> Procedure[Aged | None]:
        """Read from the owner, because a near cache does not know a value's age."""
        read = GetOp((encoded_key,), meta=True)
        metadata = yield from self._api.fetch(read)
        found = read.found(0)
        if found is None:
            return None
        value = self._api.values.decode(found.data, found.flags, encoded_key)
        left_s = FOREVER if found.ttl is None else found.ttl
        return Aged(value, left_s, metadata.get(0, NO_METADATA).cost_s)

    def _renewed(self, aged: Aged, loader: Loader) -> Procedure[Any]:
        """Recompute the result, or return the cached one if another client is already doing so. If
        the function fails the lock is kept, so others retry only after it expires."""
        lock = self._lock or RENEWED
        hold = lock.hold(loader)
        try:
            asked = hold.acquire(lock.ttl_s)
            if not (yield from self._api.best_effort(asked, 0, "the cached value was returned")):
                return aged.value
            now = yield from self._api.or_recompute(self._aged(loader.encoded_key))
            is_renewed = now is not None and now.left_s > aged.left_s
            value = now.value if now is not None and is_renewed else (yield from loader.value())
            with suppress(TierclusterError):  # it is released later
                yield from hold.release()
            return value
        except Exception:
            hold.let_expire()
            if self._lock and hold.fence:  # else callers would wait for it once the result is gone
                with suppress(TierclusterError):
                    failure = failure_name(self._api, loader.encoded_key, hold.fence)
                    yield from try_lock(failure, lock.ttl_s)
            raise
        except BaseException:  # cancelled: nothing is wrong with the function
            hold.give_up()
            raise

    def _loader(self, key: Key, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Loader:
        caching, is_for_key = self._caching, False

        def compute() -> Any:
            nonlocal is_for_key
            # Other tasks and threads have run since the key was made, for seconds with a lock.
            is_for_key = self._keys.still_makes(key, args, kwargs)
            return self._function(*args, **kwargs)

        return ClaimedLoader(
            self._api,
            key,
            compute,
            caching.fresh.lifetime_s(self._ttl_s, random.random()),
            self._keys.tags(args, kwargs),
            lambda value: self._allows(key, value, is_for_key=is_for_key),
            caching.fresh.early > 0,
        )

    def _allows(self, key: Key, value: Any, *, is_for_key: bool) -> bool:
        if inspect.iscoroutine(value):
            value.close()
            raise SerializationError(
                f"{self._keys.name} returns a coroutine: use AsyncClient.cached"
            )
        if not self._keys.is_current(key):
            why = self._keys.refusal("a variable in its closure changed while it was running")
            self._api.swallowed.note(why, NOT_CACHED)
            return False
        return is_for_key and self._caching.allows(value)

    def refresh(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        """Call the function and cache its result. If that result is not cached, delete what is
        there: it may have been begun earlier."""
        key = self.key_for(args, kwargs)  # once: the function may change its arguments
        loader = self._loader(key, args, kwargs)
        value = yield from loader.value()
        if not loader.is_kept:
            yield from self._delete(key)
        return value

    def invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[bool]:
        """Delete the cached result for these arguments; True if there was one."""
        return (yield from self._delete(self.key_for(args, kwargs)))

    def _delete(self, key: Key) -> Procedure[bool]:
        return self._api.or_miss(self._api.delete(key, None), False)

    def clear(self) -> Procedure[int]:
        """Delete all results and claims, in the cheapest way that finds them and nothing else."""
        api, keys = self._api, self._keys
        if keys.own_tag is not None:
            return api.tags.invalidate(keys.own_tag)
        if keys.template is not None:
            return scans.delete_matching(api, keys.template.head, keys.pattern(keys.template))
        return scans.delete_prefix(api, keys.prefix)


class ClaimedLoader(Loader):
    """Makes a value, and stores it only if its key has not changed since before it was computed.

        claim: the version of the key's entry; if there is none, add one that reads as absent
          --> compute --> compare-and-set on that version

    Otherwise an invalidation could be undone:

    1. A caller misses, and its function reads the old price.
    2. Another changes the price and invalidates the key, which holds nothing yet.
    3. The first stores the old price, for a whole TTL.

    Now step 2 deletes the claim, and step 3 fails, as it does if the claim is lost in any other
    way. Callers that miss at the same time share one claim. These are the leases of R. Nishtala et
    al.: Scaling Memcache at Facebook. NSDI 2013, 3.2.1."""

    _version = 0  # of the claimed entry
    _is_ours = False  # whether we added that entry

    def value(self) -> Procedure[Any]:
        return self._claiming(super().value(), self._unclaimed_value())

    def can_prepare(self) -> Procedure[bool]:
        self.holds_lock = False  # so that it replaces no result that has been stored by now
        return self._claiming(super().can_prepare(), _no())

    def _unclaimed_value(self) -> Procedure[Any]:
        self.is_unprepared = True
        return (yield Compute(self._compute, self._inside))

    def _claiming(self, then: Procedure[T], otherwise: Procedure[T]) -> Procedure[T]:
        """Run ``then`` under a claim, or ``otherwise`` if there is none to be had."""
        api = self.api
        metadata = Metadata(((_NO_TAG, os.urandom(TOKEN_BYTES)),))
        mark, flags = in_envelope(b"", RAW, metadata), ENVELOPE
        self._version, self._is_ours = 0, False
        try:
            claim = with_one_timeout(self._claim(mark, flags))
            if not (yield from api.best_effort(claim, False)):
                return (yield from otherwise)
            value = yield from then
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException:
            yield from self._withdraw(mark)
            raise
        if self._is_ours and not (self.is_kept or self.is_overtaken):
            yield from self._withdraw(mark)
        return value

    def _claim(self, mark: bytes, flags: int) -> Procedure[bool]:
        for _ in range(CLAIM_TRIES):
            version = yield from self._put_claim(Mode.ADD, mark, flags)
            if not version:
                version = yield from (
                    self._inherit(mark, flags) if self.holds_lock else self._peek()
                )
            if version == UNSTORED:
                return False
            if version:
                self._version = version
                if self._is_ours or self.holds_lock:
                    self.relies_on.append(self.encoded_key)
                return True
        return False

    def _put_claim(self, mode: Mode, mark: bytes, flags: int, expected: int = 0) -> Procedure[int]:
        store = OnceStoreOp(mode, (self.encoded_key,), (mark,), bytes((flags,)), CLAIM_S, expected)
        yield store
        self._is_ours = store.versions[0] not in (0, UNSTORED)
        return store.versions[0]

    def _peek(self) -> Procedure[int]:
        peek = PeekOp((self.encoded_key,))
        yield peek
        return peek.versions[0]

    def _inherit(self, mark: bytes, flags: int) -> Procedure[int]:
        """Claim an entry that reads as absent: a result with an invalidated tag, or an earlier
        claim. It could expire during a long call, so ours takes its place. But a recent claim is
        shared: its caller may have lost only the lock, and would finish first."""
        read = GetOp((self.encoded_key,), meta=True)
        yield read
        if (found := read.found(0)) is None:
            return 0
        if _is_claim(found.data, found.flags) and (found.ttl or 0.0) > CLAIM_S / 2:
            return found.version
        return (yield from self._put_claim(Mode.CAS, mark, flags, found.version))

    def _store(self, value: Any, metadata: Metadata, *, is_again: bool) -> Procedure[bool]:
        store = self.api.store_once(Mode.CAS, self._key, value, self._ttl, self._version, metadata)
        version = yield from store
        self.is_overtaken = version == 0
        return bool(version)

    def _withdraw(self, mark: bytes) -> Procedure[None]:
        with suppress(TierclusterError):  # the claim will expire
            yield from with_one_timeout(self._delete(mark))

    def _delete(self, mark: bytes) -> Procedure[None]:
        if not self._version:  # interrupted before the answer came
            read = GetOp((self.encoded_key,), meta=True)
            yield read
            found = read.found(0)
            if found is not None and found.data == mark:
                self._version, self._is_ours = found.version, True
        if self._is_ours:
            yield DeleteOp((self.encoded_key,), self._version)


def _is_claim(data: bytes, flags: int) -> bool:
    try:
        return flags == ENVELOPE and _NO_TAG in dict(unseal(data).metadata.tokens)
    except SerializationError:
        return False


def _no() -> Procedure[bool]:
    yield from ()
    return False
