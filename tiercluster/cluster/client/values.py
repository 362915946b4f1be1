"""The calls of the blocking client on keys and values: they run the scripts of `calls`."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import nullcontext
from typing import Any, TypeVar

from tiercluster.cluster.calls import members
from tiercluster.cluster.calls.making import get_or_set
from tiercluster.cluster.calls.steps import Make, Pause, Script, run
from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.keys import Key
from tiercluster.cluster.near_cache.copies import ABSENT
from tiercluster.cluster.results import Item
from tiercluster.cluster.serialization import DEFAULT, ENVELOPE, TTL, Default
from tiercluster.cluster.session.blocking import call
from tiercluster.cluster.session.operation import Operation
from tiercluster.cluster.session.pool import Pool
from tiercluster.cluster.wire import Mode

from .setup import Handle

T = TypeVar("T")


class ValueCalls(Handle[Pool]):
    """The part of `Client` that reads and writes."""

    # --- reads ----------------------------------------------------------------------------------

    def get(self, key: Key, default: Any = None) -> Any:
        """Return the value, or ``default`` if there is none. A stored None is returned as None."""
        if self._near is not None:
            value = self._near.find(self._api.space.prefix, key)
            if value is not ABSENT:
                return value
        api = self._api
        operation = api.reading((api.space.wire(key),))
        try:  # `Api.get` without its generator, which would take 5 % of the call's time
            self._carry_out(operation)
            if operation.flags[0] == ENVELOPE:
                self._run(api.unseal(operation))
            return api.value_in(operation, default)
        except TierclusterError as error:
            if not api.swallows(error):
                raise
            return default

    def gets(self, key: Key) -> Item[Any] | None:
        """Return the value with its version, remaining TTL and location, or None if absent."""
        return self._read(self._api.gets(key), None)

    def get_many(self, keys: Iterable[Key]) -> dict[Any, Any]:
        """Return the values that exist, by key as given. Each owning node gets one message."""
        found: dict[Any, Any] = {}
        return self._read(self._api.get_many(keys, found), found)

    def exists(self, key: Key) -> bool:
        return self._read(self._api.exists(key), False)

    def ttl(self, key: Key) -> float | None:
        """Return the seconds until the key expires: inf if it never does, None if it is absent."""
        return self._read(self._api.ttl(key), None)

    # --- writes ---------------------------------------------------------------------------------

    def set(
        self, key: Key, value: Any, ttl: TTL | Default = DEFAULT, *, tags: Iterable[Key] = ()
    ) -> bool:
        """Store a value; return whether it was stored.

        ``tags``: up to 32 names; `invalidate_tag` on any of them invalidates the value."""
        return self._read(self._api.set(key, value, ttl, tags), False)

    def set_many(self, mapping: Mapping[Any, Any], ttl: TTL | Default = DEFAULT) -> list[Any]:
        """Store all values of ``mapping``; return the keys that were not stored."""
        return self._read(self._api.set_many(mapping, ttl), list(mapping))

    def delete(self, key: Key, *, version: int | None = None) -> bool:
        """Delete the key; return whether it was there.

        With ``version``, only that version is deleted."""
        return self._read(self._api.delete(key, version), False)

    def delete_many(self, keys: Iterable[Key]) -> int:
        """Delete the keys; return how many of them existed."""
        return self._read(self._api.delete_many(keys), 0)

    def invalidate_tag(self, tag: Key) -> int:
        """Invalidate all values that were stored with this tag; from now on no read returns them.

        It takes the same time for any number of values. Returns 1; 0 only if the cluster failed and
        ``on_error`` is "miss"."""
        return self._read(self._api.tags.invalidate(tag), 0)

    def touch(self, key: Key, ttl: TTL | Default = DEFAULT) -> bool:
        """Set a new time to live; return whether the key exists."""
        return self._read(self._api.touch(key, ttl), False)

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

        If ``default`` is callable, its result is used. With ``lock``, only one client in the
        cluster computes the value while the others wait. That client has ``lock`` seconds (True:
        10), then another one tries. With ``on_error="miss"`` no client waits longer than
        ``timeout``: it then computes the value itself. ``tags``: see `set`."""
        return self._run(get_or_set(self._api, key, default, ttl, lock, tags))

    # --- the whole namespace --------------------------------------------------------------------

    def scan(
        self, prefix: Key = "", *, match: Key | None = None, limit: int | None = None
    ) -> Iterator[str]:
        """Iterate over the keys with this prefix, in no particular order.

        ``match``: a glob pattern such as ``"user:*:name"``, with the rules of Redis. The keys are
        fetched page by page. One that exists throughout is listed once, even while nodes fail,
        leave or join. One that is added or deleted meanwhile may or may not be."""
        scanning = members.Scanning(self._api, prefix, match, limit)
        while not scanning.is_done:
            yield from self._run(scanning.page())

    def delete_prefix(self, prefix: Key) -> int:
        """Delete all keys with this prefix; return how many there were.

        They are deleted on all nodes first, and counted in the time that is left. If ``timeout``
        ends the counting, they are gone all the same, and the number is a lower bound."""
        return self._read(members.delete_prefix(self._api, prefix), 0)

    def delete_pattern(self, pattern: Key) -> int:
        """Delete all keys that match a glob pattern such as ``"user:*:name"``; return how many.

        It scans, within one ``timeout``. `delete_prefix` (and a pattern with one ``*`` at its end)
        is much faster."""
        return self._read(members.delete_pattern(self._api, pattern), 0)

    def clear(self) -> int:
        """Delete all keys of this namespace; return how many there were."""
        return self.delete_prefix("")

    # --- running scripts ------------------------------------------------------------------------

    def _read(self, script: Script[T], fallback: T) -> T:
        try:
            return run(script, self._carry_out)
        except TierclusterError as error:
            if not self._api.swallows(error):
                raise
            return fallback

    def _run(self, script: Script[T]) -> T:
        return run(script, self._carry_out)

    def _carry_out(self, step: Operation | Pause | Make) -> Any:
        if not isinstance(step, Operation):
            return time.sleep(step.seconds) if isinstance(step, Pause) else step.function()
        if self._near is None and not self._debts:
            return call(self._connection, step, self._options.timeout)
        with nullcontext() if self._near is None else self._near.around(step):
            if not self._debts:
                return call(self._connection, step, self._options.timeout)
            return run(self._api.unconfirmed.guarded(step, self._options.timeout), self._send)

    def _send(self, step: Operation | Pause | Make) -> Any:
        if isinstance(step, Operation):
            return call(self._connection, step, self._options.timeout)
        return self._carry_out(step)
