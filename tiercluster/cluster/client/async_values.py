"""The calls of the asyncio client on keys and values: they run the scripts of `calls`."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import nullcontext
from typing import Any, TypeVar

from tiercluster.cluster.calls import members
from tiercluster.cluster.calls.making import get_or_set
from tiercluster.cluster.calls.steps import Make, Pause, Script, run_async
from tiercluster.cluster.keys import Key
from tiercluster.cluster.near_cache.copies import ABSENT
from tiercluster.cluster.results import Item
from tiercluster.cluster.serialization import DEFAULT, TTL, Default
from tiercluster.cluster.session.event_loop import Loops
from tiercluster.cluster.session.operation import Operation
from tiercluster.cluster.wire import Mode

from .setup import Handle

T = TypeVar("T")


class AsyncValueCalls(Handle[Loops]):
    """The part of `AsyncClient` that reads and writes."""

    # --- reads ----------------------------------------------------------------------------------

    async def get(self, key: Key, default: Any = None) -> Any:
        """Return the value, or ``default`` if there is none. A stored None is returned as None."""
        if self._near is not None:
            value = self._near.find(self._api.space.prefix, key)
            if value is not ABSENT:
                return value
        return await self._read(self._api.get(key, default), default)

    async def gets(self, key: Key) -> Item[Any] | None:
        """Return the value with its version, remaining TTL and location, or None if absent."""
        return await self._read(self._api.gets(key), None)

    async def get_many(self, keys: Iterable[Key]) -> dict[Any, Any]:
        """Return the values that exist, by key as given. Each owning node gets one message."""
        found: dict[Any, Any] = {}
        return await self._read(self._api.get_many(keys, found), found)

    async def exists(self, key: Key) -> bool:
        return await self._read(self._api.exists(key), False)

    async def ttl(self, key: Key) -> float | None:
        """Return the seconds until the key expires: inf if it never does, None if it is absent."""
        return await self._read(self._api.ttl(key), None)

    # --- writes ---------------------------------------------------------------------------------

    async def set(
        self, key: Key, value: Any, ttl: TTL | Default = DEFAULT, *, tags: Iterable[Key] = ()
    ) -> bool:
        """Store a value; return whether it was stored.

        ``tags``: up to 32 names; `invalidate_tag` on any of them invalidates the value."""
        return await self._read(self._api.set(key, value, ttl, tags), False)

    async def set_many(self, mapping: Mapping[Any, Any], ttl: TTL | Default = DEFAULT) -> list[Any]:
        """Store all values of ``mapping``; return the keys that were not stored."""
        return await self._read(self._api.set_many(mapping, ttl), list(mapping))

    async def delete(self, key: Key, *, version: int | None = None) -> bool:
        """Delete the key; return whether it was there.

        With ``version``, only that version is deleted."""
        return await self._read(self._api.delete(key, version), False)

    async def delete_many(self, keys: Iterable[Key]) -> int:
        """Delete the keys; return how many of them existed."""
        return await self._read(self._api.delete_many(keys), 0)

    async def invalidate_tag(self, tag: Key) -> int:
        """Invalidate all values that were stored with this tag; from now on no read returns them.

        It takes the same time for any number of values. Returns 1; 0 only if the cluster failed and
        ``on_error`` is "miss"."""
        return await self._read(self._api.tags.invalidate(tag), 0)

    async def touch(self, key: Key, ttl: TTL | Default = DEFAULT) -> bool:
        """Set a new time to live; return whether the key exists."""
        return await self._read(self._api.touch(key, ttl), False)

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
        one client in the cluster computes the value while the others wait. That client has ``lock``
        seconds (True: 10), then another one tries. With ``on_error="miss"`` no client waits longer
        than ``timeout``: it then computes the value itself. ``tags``: see `set`."""
        return await self._run(get_or_set(self._api, key, default, ttl, lock, tags))

    # --- the whole namespace --------------------------------------------------------------------

    async def scan(
        self, prefix: Key = "", *, match: Key | None = None, limit: int | None = None
    ) -> AsyncIterator[str]:
        """Iterate over the keys with this prefix, in no particular order.

        ``match``: a glob pattern such as ``"user:*:name"``, with the rules of Redis. The keys are
        fetched page by page. One that exists throughout is listed once, even while nodes fail,
        leave or join. One that is added or deleted meanwhile may or may not be."""
        scanning = members.Scanning(self._api, prefix, match, limit)
        while not scanning.is_done:
            for key in await self._run(scanning.page()):
                yield key

    async def delete_prefix(self, prefix: Key) -> int:
        """Delete all keys with this prefix; return how many there were.

        They are deleted on all nodes first, and counted in the time that is left. If ``timeout``
        ends the counting, they are gone all the same, and the number is a lower bound."""
        return await self._read(members.delete_prefix(self._api, prefix), 0)

    async def delete_pattern(self, pattern: Key) -> int:
        """Delete all keys that match a glob pattern such as ``"user:*:name"``; return how many.

        It scans, within one ``timeout``. `delete_prefix` (and a pattern with one ``*`` at its end)
        is much faster."""
        return await self._read(members.delete_pattern(self._api, pattern), 0)

    async def clear(self) -> int:
        """Delete all keys of this namespace; return how many there were."""
        return await self.delete_prefix("")

    # --- running scripts ------------------------------------------------------------------------

    async def _read(self, script: Script[T], fallback: T) -> T:
        return await self._run(self._api.soft(script, fallback))

    async def _run(self, script: Script[T]) -> T:
        return await run_async(script, self._carry_out)

    async def _carry_out(self, step: Operation | Pause | Make) -> Any:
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
            case Make(function):
                return await awaited(function())

    async def _send(self, step: Operation | Pause | Make) -> Any:
        if isinstance(step, Operation):
            return await self._connection.current().call(step, self._options.timeout)
        return await self._carry_out(step)


async def awaited(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value
