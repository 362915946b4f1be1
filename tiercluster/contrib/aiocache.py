"""A backend for aiocache."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from aiocache.base import BaseCache, _ensure_key
from aiocache.serializers import BaseSerializer, JsonSerializer

from tiercluster import AsyncClient
from tiercluster.client.async_client import disconnect
from tiercluster.errors import SerializationError

from .keys import fit
from .settings import Location, client_arguments, connect, split

_DECIMAL = re.compile(r"0|-?[1-9][0-9]{0,17}")  # strings that incr accepts as integers


class TierclusterCache(BaseCache):
    """An aiocache backend.

    A TTL of 0 never expires, and a missing counter starts at 0.

    Args:
        nodes: Node addresses, a ``tier://`` URL, or the path of a local cache.
        client: Arguments for `AsyncClient`. Use it for ``namespace``, ``timeout`` and
            ``serializer``, which have a different meaning in aiocache.
        serializer: An aiocache serializer. The default is JSON.
        **options: aiocache's options, any other argument of `AsyncClient`, ``url`` and
            ``hmac_key``.
    """

    NAME = "tiercluster"

    def __init__(
        self,
        nodes: Location | None = None,
        *,
        client: dict[str, Any] | None = None,
        serializer: BaseSerializer | None = None,
        **options: Any,
    ) -> None:
        ours, theirs = split(options, "namespace", "timeout")
        super().__init__(serializer=serializer or JsonSerializer(), **theirs)
        build: Callable[..., str] = theirs.get("key_builder") or self._build_key
        self.build_key = lambda *args, **kwargs: fit(build(*args, **kwargs))
        given = {"nodes": nodes, **ours, **(client or {})}
        self._client = connect(AsyncClient, client_arguments(given, "aiocache", "bytes"))

    def _build_key(self, key: Any, namespace: str | None = None) -> str:
        space = self.namespace if namespace is None else namespace
        name = str(_ensure_key(key))
        return f"{space}:{name}" if space else name

    async def _get(self, key: str, encoding: str | None = "utf-8", _conn: Any = None) -> Any:
        return _read(await self._client.get(key), encoding)

    async def _multi_get(
        self, keys: Sequence[str], encoding: str | None = "utf-8", _conn: Any = None
    ) -> list[Any]:
        found = await self._client.get_many(keys)
        return [_read(found.get(key), encoding) for key in keys]

    async def _gets(self, key: str, encoding: str | None = "utf-8", _conn: Any = None) -> Any:
        """Return the key's version, as the token of an optimistic lock; None if it is absent."""
        item = await self._client.gets(key)
        return None if item is None else item.version

    async def _set(
        self,
        key: str,
        value: Any,
        ttl: float | None = None,
        _cas_token: Any = None,
        _conn: Any = None,
    ) -> bool:
        if _cas_token is not None:
            return await self._client.cas(key, _written(value), _cas_token, ttl or None)
        return await self._client.set(key, _written(value), ttl or None)

    async def _multi_set(
        self, pairs: Iterable[tuple[str, Any]], ttl: float | None = None, _conn: Any = None
    ) -> bool:
        values = {key: _written(value) for key, value in pairs}
        return not await self._client.set_many(values, ttl or None)

    async def _add(self, key: str, value: Any, ttl: float | None = None, _conn: Any = None) -> bool:
        if not await self._client.add(key, _written(value), ttl or None):
            raise ValueError(f"Key {key} already exists, use .set to update the value")
        return True

    async def _exists(self, key: str, _conn: Any = None) -> bool:
        return await self._client.exists(key)

    async def _increment(self, key: str, delta: int, _conn: Any = None) -> int:
        try:
            return await self._client.incr(key, delta, initial=0, ttl=None)
        except SerializationError:
            raise TypeError("Value is not an integer") from None

    async def _expire(self, key: str, ttl: float, _conn: Any = None) -> bool:
        return await self._client.touch(key, ttl or None)

    async def _delete(self, key: str, _conn: Any = None) -> int:
        return int(await self._client.delete(key))

    async def _clear(self, namespace: str | None = None, _conn: Any = None) -> bool:
        space = self.namespace if namespace is None else namespace
        await self._client.delete_prefix(f"{space}:" if space else "")
        return True

    async def _raw(
        self,
        command: str,
        *args: Any,
        encoding: str | None = "utf-8",
        _conn: Any = None,
        **kwargs: Any,
    ) -> Any:
        """Call a method of `AsyncClient` by name. Keys do not get aiocache's namespace."""
        return await getattr(self._client, command)(*args, **kwargs)

    async def _redlock_release(self, key: str, value: str) -> bool:
        item = await self._client.gets(key)
        if item is None or _read(item.value, "utf-8") != value:
            return False
        return await self._client.delete(key, version=item.version)

    async def _close(self, *args: Any, _conn: Any = None, **kwargs: Any) -> None:
        """Close the connections. aiocache allows further calls, which open new ones."""
        disconnect(self._client)


def _written(value: Any) -> Any:
    """Convert a serializer's output to bytes, or a decimal string to an int for `incr`."""
    if isinstance(value, str):
        return int(value) if _DECIMAL.fullmatch(value) else value.encode()
    return value


def _read(stored: Any, encoding: str | None) -> Any:
    data = b"%d" % stored if isinstance(stored, int) else stored
    return data if data is None or encoding is None else data.decode(encoding)
