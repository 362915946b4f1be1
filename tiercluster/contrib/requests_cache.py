"""A backend for requests-cache: ``CachedSession(backend=TierclusterCache(nodes="HOST:PORT"))``."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator
from typing import Any

from requests_cache.backends.base import BaseCache, BaseStorage
from requests_cache.serializers import pickle_serializer

from tiercluster import Client
from tiercluster.client.setup import clone_client, connection_of
from tiercluster.errors import ValueTooLarge

from .keys import fit
from .settings import Location, client_arguments, connect, split

TTL_OFFSET_S = 3600  # expired responses are kept this long, for stale_if_error and revalidation
_ABSENT = object()


class TierclusterCache(BaseCache):
    """A requests-cache backend.

    Args:
        cache_name: The namespace, unless ``namespace`` is given.
        nodes: Node addresses, a ``tier://`` URL, or the path of a local cache.
        client: Arguments for `Client`, as an alternative to ``options``.
        serializer: A requests-cache serializer. The default is pickle.
        ttl: Whether expired responses are eventually removed.
        ttl_offset: Seconds to keep a response after it has expired, for revalidation and
            ``stale_if_error``. None keeps it indefinitely.
        **options: requests-cache's options, any argument of `Client`, ``url`` and ``hmac_key``.
    """

    def __init__(
        self,
        cache_name: str = "http_cache",
        nodes: Location | None = None,
        *,
        client: dict[str, Any] | None = None,
        serializer: Any = None,
        ttl: bool = True,
        ttl_offset: int | None = TTL_OFFSET_S,
        **options: Any,
    ) -> None:
        client_options, backend_options = split(options)
        super().__init__(cache_name=cache_name, **backend_options)
        settings = {"nodes": nodes, **client_options, **(client or {})}
        # This client makes no calls. The working clients are derived from it, so that invalidations
        # which the cluster has not confirmed yet are still remembered after a `close`.
        self._template_client = connect(client_arguments(settings, str(cache_name), "cbor"))

        responses, redirects = self._create_clients()
        effective_offset = ttl_offset if ttl else None
        self.responses = TierclusterDict(
            responses,
            serializer=serializer or pickle_serializer,
            ttl_offset=effective_offset,
            **backend_options,
        )
        self.redirects = TierclusterDict(redirects, serializer=None, ttl_offset=effective_offset)

    def _create_clients(self) -> tuple[Client, Client]:
        """Create the clients for responses and for redirects.

        They share their connections, which close once both clients are garbage-collected.
        """
        owner = clone_client(self._template_client, Client)
        responses = owner.namespaced(owner.namespace)
        redirects = owner.namespaced(f"{owner.namespace}-redirects")

        # The first finalizer does nothing but keep `responses` alive for as long as `redirects`.
        weakref.finalize(redirects, id, responses).atexit = False
        weakref.finalize(responses, _disconnect, owner).atexit = False
        return responses, redirects

    def close(self) -> None:
        """Close the connections; later calls open new ones.

        Each session closes its backend, which sessions in other threads may be using. So the
        connections end with the last call that uses them.
        """
        self.responses._client, self.redirects._client = self._create_clients()


def _disconnect(client: Client) -> None:
    connection_of(client).close()


class TierclusterDict(BaseStorage[str, Any]):
    """One namespace as a requests-cache storage."""

    def __init__(
        self, client: Client, *, serializer: Any, ttl_offset: int | None, **options: Any
    ) -> None:
        super().__init__(serializer=serializer, **options)
        self._client = client
        self._ttl_offset = ttl_offset

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and self._client.exists(fit(key))

    def __getitem__(self, key: str) -> Any:
        value = self._client.get(fit(key), _ABSENT) if isinstance(key, str) else _ABSENT
        if value is _ABSENT:
            raise KeyError(key)
        return self.deserialize(key, value)

    def __setitem__(self, key: str, value: Any) -> None:
        try:
            self._client.set(fit(key), self.serialize(value), self._ttl(value))
        except ValueTooLarge:  # the download must not fail, nor an older response remain
            self._client.delete(fit(key))

    def _ttl(self, value: Any) -> float | None:
        """Return the seconds for which to keep a response, or None to keep it indefinitely."""
        expires_s = getattr(value, "expires_delta", None)
        if expires_s is None or self._ttl_offset is None:
            return None
        ttl: float = max(expires_s + self._ttl_offset, 1)
        return ttl

    def __delitem__(self, key: str) -> None:
        if not self._client.delete(fit(key)):
            raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        return self._client.scan()

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def bulk_delete(self, keys: Iterable[str]) -> None:
        self._client.delete_many(map(fit, keys))

    def clear(self) -> None:
        self._client.clear()
