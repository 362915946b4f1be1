"""A backend for cachelib, and for libraries built on it such as Flask-Session."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any

from cachelib.base import BaseCache
from cachelib.serializers import SimpleSerializer

from tiercluster import Client
from tiercluster.errors import CannotWrite, TierclusterError
from tiercluster.values.serialization import MAX_INT, MIN_INT

from .keys import fit
from .procedures import add, has, run
from .settings import Location, client_arguments, connect


class TierclusterCache(BaseCache):
    """A cachelib backend.

    A timeout of 0 never expires, and a missing counter starts at 0.

    Args:
        nodes: Node addresses, a ``tier://`` URL, or the path of a local cache.
        default_timeout: The default time to live, in seconds or as a timedelta.
        key_prefix: A prefix for every key, or a function that returns one.
        ignore_delete_many_errors: As in cachelib.
        check_connection: Whether to contact the cluster immediately.
        threshold: Accepted for compatibility, and ignored.
        **options: Any argument of `Client`, ``url`` and ``hmac_key``.

    Raises:
        RuntimeError: ``check_connection`` is set, and the cluster does not answer.
    """

    NAMESPACE = "cachelib"
    # Flask-Caching puts the serializer of its settings here.
    serializer: Any = SimpleSerializer()

    def __init__(
        self,
        nodes: Location | None = None,
        default_timeout: int | timedelta = 300,
        key_prefix: str | Callable[[], str] | None = None,
        ignore_delete_many_errors: bool = True,
        *,
        check_connection: bool = False,
        threshold: int | None = None,
        **options: Any,
    ) -> None:
        super().__init__(default_timeout, ignore_delete_many_errors)
        self.key_prefix = key_prefix or ""
        arguments = client_arguments(
            {"nodes": nodes, **options}, namespace=self.NAMESPACE, serializer="bytes"
        )
        self._client = connect(arguments)

        if check_connection:
            try:
                self._client.ping()
            except TierclusterError as error:
                raise RuntimeError(f"could not connect to the cluster: {error}") from error

    @property
    def client(self) -> Client:
        """The underlying `Client`. It takes full keys, and its values are serialized."""
        return self._client

    def _prefix(self) -> str:
        return self.key_prefix() if callable(self.key_prefix) else self.key_prefix

    def _key(self, key: str) -> str:
        return fit(f"{self._prefix()}{key}")

    def _ttl(self, timeout: int | timedelta | None) -> float | None:
        return self._normalize_timeout(timeout) or None

    def _dumps(self, value: Any) -> Any:
        """Serialize a value. An integer stays as it is, so that the cluster can increment it."""
        if type(value) is int and MIN_INT <= value <= MAX_INT:
            return value
        data = self.serializer.dumps(value)
        if data is None:  # the serializer has logged why
            raise CannotWrite(f"cachelib's serializer cannot serialize {type(value).__name__}")
        return data

    def _loads(self, stored: Any) -> Any:
        return self.serializer.loads(stored) if isinstance(stored, bytes) else stored

    def get(self, key: str) -> Any:
        return self._loads(self._client.get(self._key(key)))

    def get_many(self, *keys: str) -> list[Any]:
        cluster_keys = [self._key(key) for key in keys]
        hits = self._client.get_many(cluster_keys)
        return [self._loads(hits.get(name)) for name in cluster_keys]

    def has(self, key: str) -> bool:
        return run(self._client, has, self._key(key))

    def set(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        return self._client.set(self._key(key), self._dumps(value), self._ttl(timeout))

    def set_many(
        self, mapping: Mapping[str, Any], timeout: int | timedelta | None = None
    ) -> list[str]:
        """Store several values, and return the keys that were stored."""
        values = {self._key(key): self._dumps(value) for key, value in mapping.items()}
        failed = set(self._client.set_many(values, self._ttl(timeout)))
        return [key for key in mapping if self._key(key) not in failed]

    def add(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        return run(self._client, add, self._key(key), self._dumps(value), self._ttl(timeout))

    def delete(self, key: str) -> bool:
        return self._client.delete(self._key(key))

    def delete_many(self, *keys: str) -> list[str]:
        """Delete the keys, and return all of them, whether or not they existed."""
        self._client.delete_many(map(self._key, keys))
        return list(keys)

    def inc(self, key: str, delta: int = 1) -> int:
        return self._client.incr(self._key(key), delta, initial=0, ttl=self._ttl(None))

    def dec(self, key: str, delta: int = 1) -> int:
        return self.inc(key, -delta)

    def clear(self) -> bool:
        """Delete all keys with the prefix, in the namespace."""
        self._client.delete_prefix(self._prefix())
        return True
