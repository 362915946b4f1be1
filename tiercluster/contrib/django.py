"""A cache backend for Django: ``"BACKEND": "tiercluster.contrib.django.TierclusterCache"``.

It implements Django's whole cache interface, including for sessions. The asynchronous methods do
not occupy a thread. Extra methods are named as in django-redis.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from functools import lru_cache
from math import inf
from typing import Any

from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.crypto import salted_hmac

from tiercluster import AsyncClient, Client
from tiercluster.client.setup import clone_client
from tiercluster.common.threads import fork_lock

from .keys import KeyGlob, fit
from .procedures import add, get_or_add, has, move, run, run_async
from .settings import Location, client_arguments, connect, is_directory, without

MAX_CLIENTS = 64  # different settings, of which most projects have one or two
IGNORED_OPTIONS = ("MAX_ENTRIES", "CULL_FREQUENCY")  # a cluster is limited in bytes


# Django makes a backend for each thread, and for each request of an asynchronous server.
@lru_cache(MAX_CLIENTS)
def _shared_clients(
    options: tuple[tuple[str, Any], ...], secrets: tuple[str | bytes, ...]
) -> tuple[Client, AsyncClient]:
    """Return the blocking and the async client that all backends with these settings share.

    Neither client owns the connections, so closing `.client` does not affect other threads.
    """
    signing_keys = [
        salted_hmac("tiercluster", "", secret, algorithm="sha256").digest() for secret in secrets
    ]
    arguments = client_arguments(dict(options), "django", framework_keys=signing_keys)
    connection_owner = connect(arguments)

    client = connection_owner.namespaced(connection_owner.namespace)
    return client, clone_client(client, AsyncClient)


def _project_secrets() -> tuple[str | bytes, ...]:
    """Return SECRET_KEY and its fallbacks, which all processes of a project share."""
    try:
        return (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)
    except ImproperlyConfigured:
        return ()


def _hashable(options: Mapping[str, Any]) -> tuple[tuple[str, Any], ...]:
    """Convert options to sorted pairs that `lru_cache` can use as a key."""
    return tuple(
        (name, tuple(value) if isinstance(value, list | dict) else value)
        for name, value in sorted(options.items())
    )


def _nodes(location: Any) -> Any:
    """Convert Django's ``LOCATION`` to a client's ``nodes``.

    Like Django's own backends, this accepts a list, or a string with commas or semicolons.
    """
    if is_directory(location):
        return location
    text = location if isinstance(location, str) else ",".join(location)
    return text if "://" in text else text.replace(";", ",")


class TierclusterCache(BaseCache):
    """A Django cache backend.

    It implements Django's entire cache API, and its asynchronous methods do not use threads.
    ``set``, ``set_many``, ``add`` and ``get_or_set`` also accept ``tags``. Additional methods are
    named as in django-redis.

    In ``CACHES``, set ``LOCATION`` to one or more node addresses, a ``tier://`` URL, or the path
    of a local cache. ``OPTIONS`` takes any argument of `Client`, ``url`` and ``hmac_key``; invalid
    options raise TypeError or ValueError.

    Attributes:
        client: The underlying `Client`. It takes full keys, as returned by ``make_key``.
        aclient: The underlying `AsyncClient`.
    """

    def __init__(self, location: Location | Iterable[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = {
            "nodes": _nodes(location),
            **without(params.get("OPTIONS", {}), *IGNORED_OPTIONS),
        }
        if "IGNORE_EXCEPTIONS" in options:
            raise TypeError(
                'IGNORE_EXCEPTIONS is an option of django-redis: use "on_error": "miss" instead'
            )

        # Without the lock, two threads could each create a client, and miss each other's writes.
        with fork_lock():
            self.client, self.aclient = _shared_clients(_hashable(options), _project_secrets())

    def _key(self, key: Any, version: int | None) -> str:
        return fit(self.make_and_validate_key(key, version=version))

    def _keys(self, keys: Iterable[Any], version: int | None) -> dict[str, Any]:
        """Map cluster keys to the user's keys."""
        return {self._key(key, version): key for key in keys}

    def _ttl(self, timeout: Any) -> float | None:
        """Convert Django's timeout to a TTL in seconds. None never expires, and 0 does at once."""
        ttl: float | None = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return ttl

    # --- Django's interface ---------------------------------------------------------------------

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return self.client.get(self._key(key, version), default)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        user_keys = self._keys(keys, version)
        hits = self.client.get_many(user_keys)
        return {user_keys[cluster_key]: value for cluster_key, value in hits.items()}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return run(self.client, has, self._key(key, version))

    def set(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
        nx: bool = False,
    ) -> bool:
        """Return whether the value was stored. ``nx`` makes this ``add``, as in django-redis."""
        if nx:
            return self.add(key, value, timeout, version, tags=tags)
        return self.client.set(self._key(key, version), value, self._ttl(timeout), tags=tags)

    def set_many(
        self,
        data: Mapping[Any, Any],
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> list[Any]:
        """Store several values, and return the keys of those that could not be stored."""
        user_keys = self._keys(data, version)
        values = {name: data[key] for name, key in user_keys.items()}
        failed = self.client.set_many(values, self._ttl(timeout), tags=tags)
        return [user_keys[name] for name in failed]

    def add(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> bool:
        """Store a value only if its key does not exist, and return whether it was stored."""
        return run(self.client, add, self._key(key, version), value, self._ttl(timeout), tags)

    def get_or_set(
        self,
        key: Any,
        default: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> Any:
        """Return a key's value. If there is none, store ``default``, which may be a callable."""
        name = self._key(key, version)
        ttl = self._ttl(timeout)
        return run(self.client, get_or_add, name, default, ttl, tags)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return self.client.touch(self._key(key, version), self._ttl(timeout))

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self.client.delete(self._key(key, version))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self.client.delete_many(self._keys(keys, version))

    def incr(
        self,
        key: Any,
        delta: int = 1,
        version: int | None = None,
        *,
        ignore_key_check: bool = False,
    ) -> int:
        """Atomically add to a counter. Raises ValueError if the counter does not exist.

        With ``ignore_key_check``, a missing counter starts from 0 and never expires, as in
        django-redis.
        """
        initial = 0 if ignore_key_check else None
        try:
            return self.client.incr(self._key(key, version), delta, initial=initial, ttl=None)
        except KeyError:
            raise _key_not_found_error(key) from None

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Move a value to another version, keeping its TTL and tags.

        Raises ValueError if the key does not exist.
        """
        old_version = self.version if version is None else version
        new_version = old_version + delta
        if not run(self.client, move, self._key(key, old_version), self._key(key, new_version)):
            raise _key_not_found_error(key)
        return int(new_version)

    def clear(self) -> None:
        """Delete the whole namespace, regardless of key prefix and version, as Django requires."""
        self.client.clear()

    # --- the same, asynchronously ---------------------------------------------------------------

    async def aget(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return await self.aclient.get(self._key(key, version), default)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        user_keys = self._keys(keys, version)
        hits = await self.aclient.get_many(user_keys)
        return {user_keys[cluster_key]: value for cluster_key, value in hits.items()}

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await run_async(self.aclient, has, self._key(key, version))

    async def aset(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
        nx: bool = False,
    ) -> bool:
        """Like `set`, as a coroutine."""
        if nx:
            return await self.aadd(key, value, timeout, version, tags=tags)
        return await self.aclient.set(self._key(key, version), value, self._ttl(timeout), tags=tags)

    async def aset_many(
        self,
        data: Mapping[Any, Any],
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> list[Any]:
        """Like `set_many`, as a coroutine."""
        user_keys = self._keys(data, version)
        values = {name: data[key] for name, key in user_keys.items()}
        failed = await self.aclient.set_many(values, self._ttl(timeout), tags=tags)
        return [user_keys[name] for name in failed]

    async def aadd(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> bool:
        """Like `add`, as a coroutine."""
        return await run_async(
            self.aclient, add, self._key(key, version), value, self._ttl(timeout), tags
        )

    async def aget_or_set(
        self,
        key: Any,
        default: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> Any:
        """Like `get_or_set`, as a coroutine."""
        name = self._key(key, version)
        ttl = self._ttl(timeout)
        return await run_async(self.aclient, get_or_add, name, default, ttl, tags)

    async def atouch(
        self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        return await self.aclient.touch(self._key(key, version), self._ttl(timeout))

    async def adelete(self, key: Any, version: int | None = None) -> bool:
        return await self.aclient.delete(self._key(key, version))

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await self.aclient.delete_many(self._keys(keys, version))

    async def aincr(
        self,
        key: Any,
        delta: int = 1,
        version: int | None = None,
        *,
        ignore_key_check: bool = False,
    ) -> int:
        """Like `incr`, as a coroutine."""
        name = self._key(key, version)
        initial = 0 if ignore_key_check else None
        try:
            return await self.aclient.incr(name, delta, initial=initial, ttl=None)
        except KeyError:
            raise _key_not_found_error(key) from None

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Like `incr_version`, as a coroutine."""
        old_version = self.version if version is None else version
        new_version = old_version + delta
        old_key = self._key(key, old_version)
        new_key = self._key(key, new_version)
        if not await run_async(self.aclient, move, old_key, new_key):
            raise _key_not_found_error(key)
        return int(new_version)

    async def aclear(self) -> None:
        await self.aclient.clear()

    # --- tags, and the extensions of django-redis -------------------------------------------------

    def invalidate_tag(self, tag: str) -> int:
        """Invalidate every value that was stored with this tag, in all versions.

        Returns:
            1 on success, or 0 if the cluster failed and ``on_error`` is ``"miss"``.
        """
        return self.client.invalidate_tag(tag)

    async def ainvalidate_tag(self, tag: str) -> int:
        """Like `invalidate_tag`, as a coroutine."""
        return await self.aclient.invalidate_tag(tag)

    def ttl(self, key: Any, version: int | None = None) -> float | None:
        """Return the seconds until a key expires: None if it never does, 0 if it is missing."""
        ttl_s = self.client.ttl(self._key(key, version))
        if ttl_s is None:
            return 0
        return None if ttl_s == inf else ttl_s

    def persist(self, key: Any, version: int | None = None) -> bool:
        """Make a key never expire, and return whether it exists."""
        return self.touch(key, None, version)

    def expire(self, key: Any, timeout: float, version: int | None = None) -> bool:
        """Make a key expire in ``timeout`` seconds, and return whether it exists."""
        return self.touch(key, timeout, version)

    def keys(self, pattern: str, version: int | None = None) -> list[str]:
        """Return a list of the keys that match a glob pattern. See `iter_keys`."""
        return list(self.iter_keys(pattern, version))

    async def akeys(self, pattern: str, version: int | None = None) -> list[str]:
        """Like `keys`, as a coroutine."""
        return [key async for key in self.aiter_keys(pattern, version)]

    def iter_keys(
        self, pattern: str, version: int | None = None, *, itersize: int | None = None
    ) -> Iterator[str]:
        """Iterate over the keys that match a glob pattern such as ``"user:*"``, in any order.

        ``itersize`` is ignored. It is accepted for compatibility with django-redis.
        """
        key_prefix = self._key_prefix(version)
        glob = KeyGlob(pattern)
        for cluster_key in self.client.scan(key_prefix + glob.prefix):
            key = cluster_key.removeprefix(key_prefix)
            if glob.matches(key):
                yield key

    async def aiter_keys(self, pattern: str, version: int | None = None) -> AsyncIterator[str]:
        """Like `iter_keys`, for use with ``async for``."""
        key_prefix = self._key_prefix(version)
        glob = KeyGlob(pattern)
        async for cluster_key in self.aclient.scan(key_prefix + glob.prefix):
            key = cluster_key.removeprefix(key_prefix)
            if glob.matches(key):
                yield key

    def delete_pattern(
        self, pattern: str, version: int | None = None, *, itersize: int | None = None
    ) -> int:
        """Delete the keys that match a glob pattern, and return how many were deleted.

        ``itersize`` is ignored. It is accepted for compatibility with django-redis.
        """
        return run(self.client, KeyGlob(pattern).delete, self._key_prefix(version))

    async def adelete_pattern(self, pattern: str, version: int | None = None) -> int:
        """Like `delete_pattern`, as a coroutine."""
        return await run_async(self.aclient, KeyGlob(pattern).delete, self._key_prefix(version))

    def _key_prefix(self, version: int | None) -> str:
        """Return the prefix that Django's key function adds to each key."""
        key_prefix = str(self.make_key("", version=version))
        if self.make_key("key", version=version) != f"{key_prefix}key":
            raise ValueError(
                "matching keys by pattern requires a KEY_FUNCTION whose result ends with the "
                "original key"
            )
        return key_prefix


def _key_not_found_error(key: Any) -> ValueError:
    return ValueError(f"Key '{key}' not found")
