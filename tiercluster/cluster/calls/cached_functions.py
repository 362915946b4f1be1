"""Functions whose results are cached: the scripts of their calls, for both clients.

found, fresh --> return it
found, due ----> ask for the lock --granted--> recompute, cache it
     |                  |
     |                  +--another caller has it--> return the cached result
missing -------> `making`, under a claim (`claims`)
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from tiercluster.cluster.envelopes import NO_NOTES
from tiercluster.cluster.errors import SerializationError, TierclusterError
from tiercluster.cluster.keys import Key
from tiercluster.cluster.near_cache.copies import FOREVER
from tiercluster.cluster.serialization import TTL, Default
from tiercluster.cluster.session.operations import GetOp

from . import members
from .claims import ClaimedMaking
from .freshness import Freshness
from .function_keys import FunctionKeys, KeyMaker, Version
from .holds import Hold
from .making import (
    MAKER_LOCK_S,
    Making,
    failure_name,
    last_wait,
    lock_name,
    lock_seconds,
    made,
    prolonged,
    try_lock,
)
from .scripts import Api
from .steps import Script


@dataclass(frozen=True, slots=True)
class Caching:
    """The options of `cached`."""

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
        self._lock_s = lock_seconds(caching.lock)
        self._keys = FunctionKeys(function, caching.key, caching.tags, caching.version)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{self._keys.name} is a generator: let it return a list to cache it")

    def key_for(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Key:
        return self._keys.key(args, kwargs)

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Script[Any]:
        api, fresh, key = self._api, self._caching.fresh, self.key_for(args, kwargs)
        wire, late = api.space.wire(key), last_wait(api)
        if not fresh.renews:
            found = yield from api.cached(wire)
            if found is not None:
                return found.value
        else:
            aged = yield from api.usable(self._aged(wire))
            if aged is not None and fresh.is_due(aged.left_s, aged.cost_s, 1 - random.random()):
                return (yield from self._renewed(aged, self._making(key, args, kwargs)))
            if aged is not None:
                return aged.value
        late = prolonged(late, self._lock_s)
        return (yield from made(self._making(key, args, kwargs), self._lock_s, late))

    def _aged(self, wire: bytes) -> Script[Aged | None]:
        """Read from the owner, because a near cache does not know a value's age."""
        read = GetOp((wire,), meta=True)
        notes = yield from self._api.fetch(read)
        found = read.found(0)
        if found is None:
            return None
        value = self._api.values.decode(found.data, found.flags, wire)
        left_s = FOREVER if found.ttl is None else found.ttl
        return Aged(value, left_s, notes.get(0, NO_NOTES).cost_s)

    def _renewed(self, aged: Aged, making: Making) -> Script[Any]:
        """Recompute the result, or return the cached one if another client is already doing so. If
        the function fails the lock is kept, so others retry only after it expires."""
        hold = Hold(self._api.holds, lock_name(self._api, making.wire))
        asked = hold.take(self._lock_s or MAKER_LOCK_S)
        if not (yield from self._api.spared(asked, 0, "the cached value was returned")):
            return aged.value
        try:
            now = yield from self._api.usable(self._aged(making.wire))
            is_renewed = now is not None and now.left_s > aged.left_s
            value = now.value if now is not None and is_renewed else (yield from making.value())
        except BaseException as error:
            if not isinstance(error, Exception):  # cancelled: nothing is wrong with the function
                hold.give_up()
            elif self._lock_s:  # else callers would wait for it once the cached result is gone
                with suppress(TierclusterError):
                    failure = failure_name(self._api, making.wire, hold.fence)
                    yield from try_lock(failure, self._lock_s)
            raise
        with suppress(TierclusterError):  # it is released later
            yield from hold.release()
        return value

    def _making(self, key: Key, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Making:
        caching, is_for_key = self._caching, False

        def make() -> Any:
            nonlocal is_for_key
            # Other tasks and threads have run since the key was made, for seconds with a lock.
            is_for_key = self._keys.still_makes(key, args, kwargs)
            return self._function(*args, **kwargs)

        return ClaimedMaking(
            self._api,
            key,
            make,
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
            why = self._keys.refusal("what it closes over has changed while it ran")
            self._api.swallowed.note(why, "the value was returned but not cached")
            return False
        return is_for_key and self._caching.allows(value)

    def refresh(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Script[Any]:
        """Call the function and cache its result. If that result is not cached, delete what is
        there: it may have been begun earlier."""
        key = self.key_for(args, kwargs)  # once: the function may change its arguments
        making = self._making(key, args, kwargs)
        value = yield from making.value()
        if not making.is_kept:
            yield from self._delete(key)
        return value

    def invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Script[bool]:
        """Delete the cached result for these arguments; True if there was one."""
        return (yield from self._delete(self.key_for(args, kwargs)))

    def _delete(self, key: Key) -> Script[bool]:
        return self._api.soft(self._api.delete(key, None), False)

    def clear(self) -> Script[int]:
        """Delete all results and claims, in the cheapest way that finds them and nothing else."""
        api, keys = self._api, self._keys
        if keys.own_tag is not None:
            return api.tags.invalidate(keys.own_tag)
        if keys.template is not None:
            return members.delete_matching(api, keys.template.head, keys.pattern(keys.template))
        return members.delete_prefix(api, keys.prefix)
