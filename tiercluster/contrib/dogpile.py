"""A backend for dogpile.cache: ``make_region().configure("tiercluster", arguments={...})``."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from dogpile.cache.api import NO_VALUE, BytesBackend

from tiercluster import Client
from tiercluster.client.client import Lock

from .keys import fit
from .settings import client_arguments, connect, split

LOCK_S = 30.0

_log = logging.getLogger("tiercluster")


class TierclusterBackend(BytesBackend):
    """A dogpile.cache backend, registered under the name ``"tiercluster"``.

    Args:
        arguments: Any argument of `Client`, ``url`` and ``hmac_key``, and two more. With
            ``distributed_lock``, a value is computed once per cluster rather than once per process.
            ``lock_timeout`` is the number of seconds after which that lock expires; the default is
            30. Unknown arguments are logged and ignored.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        ours, own = split(arguments)
        self._is_distributed = bool(own.pop("distributed_lock", False))
        self._lock_s = own.pop("lock_timeout", None) or LOCK_S
        if own:  # a misspelt hmac_key must not pass in silence
            _log.warning("the dogpile backend ignores these arguments: %s", ", ".join(own))
        self._client = connect(Client, client_arguments(ours, "dogpile", "bytes"))

    def has_lock_timeout(self) -> bool:
        return self._is_distributed

    def get_mutex(self, key: str) -> Mutex | None:
        return Mutex(self._client, fit(key), self._lock_s) if self._is_distributed else None

    def get_serialized(self, key: str) -> Any:
        return _serialized(self._client.get(fit(key)))

    def get_serialized_multi(self, keys: Iterable[str]) -> Sequence[Any]:
        names = [fit(key) for key in keys]
        found = self._client.get_many(names)
        return [_serialized(found.get(name)) for name in names]

    def set_serialized(self, key: str, value: bytes) -> None:
        self._client.set(fit(key), value)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        self._client.set_many({fit(key): value for key, value in mapping.items()})

    def delete(self, key: str) -> None:
        self._client.delete(fit(key))

    def delete_multi(self, keys: Iterable[str]) -> None:
        self._client.delete_many(map(fit, keys))


def _serialized(stored: Any) -> Any:
    """Return stored bytes, or NO_VALUE for a miss or a value that dogpile has not written."""
    return stored if isinstance(stored, bytes) else NO_VALUE


class Mutex:
    """A lock of the cluster, held by one thread of one process.

    dogpile shares one mutex between threads, and may release it from a different thread. So a
    thread must hold ``_turn`` before it uses ``_lock``.
    """

    def __init__(self, client: Client, key: str, lock_s: float) -> None:
        self._turn = threading.Lock()
        self._lock: Lock = client.lock(key, lock_s)

    def acquire(self, wait: bool = True) -> bool:
        if not self._turn.acquire(wait):
            return False
        is_ours = False
        try:
            is_ours = self._lock.acquire(wait)
        finally:
            if not is_ours:
                self._turn.release()
        return is_ours

    def release(self) -> None:
        try:
            self._lock.release()
        finally:
            self._turn.release()

    def locked(self) -> bool:
        return self._lock.locked()
