"""A backend for requests-cache: ``CachedSession(backend=TierclusterCache(nodes="HOST:PORT"))``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from requests_cache.backends.base import BaseCache, BaseStorage
from requests_cache.serializers import pickle_serializer

from tiercluster import Client
from tiercluster.errors import ValueTooLarge

from .settings import client_arguments

TTL_OFFSET_S = 3600  # expired responses are kept this long, for stale_if_error and revalidation
_ABSENT = object()


class TierclusterCache(BaseCache):
    """``cache_name`` is the namespace. ``ttl_offset``: seconds to keep an expired response, None:
    forever. ``client``: arguments of `Client`; ``options``: those of requests-cache."""

    def __init__(
        self,
        cache_name: str = "http_cache",
        nodes: str = "127.0.0.1:7701",
        *,
        client: dict[str, Any] | None = None,
        serializer: Any = None,
        ttl_offset: int | None = TTL_OFFSET_S,
        **options: Any,
    ) -> None:
        super().__init__(cache_name=cache_name, **options)
        arguments = client_arguments({"nodes": nodes, **(client or {})}, cache_name, "cbor")
        connection = Client(**arguments)
        self.responses = TierclusterDict(
            connection,
            serializer=serializer or pickle_serializer,
            ttl_offset=ttl_offset,
            **options,
        )
        redirects = connection.namespaced(f"{connection.namespace}-redirects")
        self.redirects = TierclusterDict(redirects, serializer=None, ttl_offset=ttl_offset)


class TierclusterDict(BaseStorage[str, Any]):
    """One namespace as a requests-cache storage."""

    def __init__(
        self, client: Client, *, serializer: Any, ttl_offset: int | None, **options: Any
    ) -> None:
        super().__init__(serializer=serializer, **options)
        self._client, self._ttl_offset = client, ttl_offset

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and self._client.exists(key)

    def __getitem__(self, key: str) -> Any:
        value = self._client.get(key, _ABSENT)
        if value is _ABSENT:
            raise KeyError(key)
        return self.deserialize(key, value)

    def __setitem__(self, key: str, value: Any) -> None:
        try:
            self._client.set(key, self.serialize(value), self._ttl(value))
        except ValueTooLarge:  # the download must not fail, nor an older response remain
            self._client.delete(key)

    def _ttl(self, value: Any) -> float | None:
        expires_s = getattr(value, "expires_delta", None)
        if expires_s is None or self._ttl_offset is None:
            return None
        ttl: float = max(expires_s + self._ttl_offset, 1)
        return ttl

    def __delitem__(self, key: str) -> None:
        if not self._client.delete(key):
            raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        return self._client.scan()

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def bulk_delete(self, keys: Iterable[str]) -> None:
        self._client.delete_many(keys)

    def clear(self) -> None:
        self._client.clear()

    def close(self) -> None:
        self._client.close()
