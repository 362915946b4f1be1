"""A backend for cashews: import this module, then ``cache.setup("tier://127.0.0.1:7701")``.

A set, a window or a bit field is stored as one value and rewritten on each change.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping
from math import ceil, inf
from typing import Any, TypeVar

from cashews import register_backend
from cashews.backends.interface import NOT_EXIST, UNLIMITED, Backend
from cashews.exceptions import CacheBackendInteractionError
from cashews.picklers import PicklerType
from cashews.serialize import DEFAULT_SERIALIZER
from cashews.utils import Bitarray

from tiercluster import AsyncClient
from tiercluster.cluster.calls.on_error import Swallowed
from tiercluster.errors import InvalidKey, SerializationError, TierclusterError, ValueTooLarge

from .keys import KeyGlob, fit
from .scripts import Change, run_async, update
from .settings import client_arguments

T = TypeVar("T")
BATCH = 1000  # keys deleted at once
_KEPT_TTL = 0.0
_BITS = "bits"


class TierclusterBackend(Backend):
    """``address`` is the URL of a client, ``options`` are arguments of `AsyncClient`.

    With ``suppress`` a failing cluster acts as an empty cache, as in the Redis backend; otherwise
    CacheBackendInteractionError is raised."""

    def __init__(
        self, address: str, suppress: bool = True, serializer: Any = None, **options: Any
    ) -> None:
        super().__init__(serializer=serializer or DEFAULT_SERIALIZER)
        self._arguments = client_arguments({"url": address, **options}, "cashews", "cbor")
        self._client = AsyncClient(**self._arguments)
        self._suppresses, self._swallowed = suppress, Swallowed()
        self._is_init = False

    @property
    def is_init(self) -> bool:
        return self._is_init

    async def init(self) -> None:
        self._is_init = True

    async def close(self) -> None:
        """Close the connections; later calls open new ones."""
        closing, self._client = self._client, AsyncClient(**self._arguments)
        self._is_init = False
        await closing.aclose()

    def _failed(self, error: TierclusterError) -> None:
        if isinstance(error, InvalidKey | ValueTooLarge | SerializationError):
            raise error
        if not self._suppresses:
            raise CacheBackendInteractionError from error
        self._swallowed.note(error)

    async def _try(self, call: Awaitable[T], fallback: T) -> T:
        try:
            return await call
        except TierclusterError as error:
            self._failed(error)
            return fallback

    async def _update(self, key: str, change: Change[T], ttl: float | None, fallback: T) -> T:
        return await self._try(run_async(self._client, update(fit(key), change, ttl)), fallback)

    # --- values ---------------------------------------------------------------------------------

    async def _encoded(self, key: str, value: Any, expire: float | None) -> Any:
        return await self._serializer.encode(self, key=key, value=value, expire=expire)

    async def _decoded(self, key: str, stored: Any, default: Any) -> Any:
        if isinstance(stored, bytes):
            return await self._serializer.decode(self, key=key, value=stored, default=default)
        return stored if isinstance(stored, int) else default  # a set, a window or bits

    async def set(
        self, key: str, value: Any, expire: float | None = None, exist: bool | None = None
    ) -> bool:
        """``exist``: store only if the key exists, or only if it does not."""
        client = self._client
        store = client.set if exist is None else client.replace if exist else client.add
        data = await self._encoded(key, value, expire)
        return await self._try(store(fit(key), data, expire or None), False)

    async def set_many(self, pairs: Mapping[str, Any], expire: float | None = None) -> None:
        values = {fit(key): await self._encoded(key, v, expire) for key, v in pairs.items()}
        await self._try(self._client.set_many(values, expire or None), [])

    async def set_raw(self, key: str, value: Any, **kwargs: Any) -> None:
        await self._try(self._client.set(fit(key), value, **kwargs), False)

    async def get(self, key: str, default: Any = None) -> Any:
        return await self._decoded(key, await self.get_raw(key), default)

    async def get_raw(self, key: str) -> Any:
        return await self._try(self._client.get(fit(key)), None)

    async def get_many(self, *keys: str, default: Any = None) -> tuple[Any, ...]:
        found = await self._try(self._client.get_many([fit(key) for key in keys]), {})
        return tuple([await self._decoded(key, found.get(fit(key)), default) for key in keys])

    async def get_match(
        self, pattern: str, batch_size: int = 100
    ) -> AsyncIterator[tuple[str, Any]]:
        absent = object()
        async for key in self.scan(pattern, batch_size):
            value = await self.get(key, default=absent)
            if value is not absent:
                yield key, value

    async def exists(self, key: str) -> bool:
        return await self._try(self._client.exists(fit(key)), False)

    async def scan(self, pattern: str, batch_size: int = 100) -> AsyncIterator[str]:
        glob = KeyGlob(pattern)
        try:
            async for key in self._client.scan(glob.prefix):
                if glob.matches(key):
                    yield key
        except TierclusterError as error:
            self._failed(error)

    async def incr(self, key: str, value: int = 1, expire: float | None = None) -> int:
        """Increment a counter. ``expire`` applies only when the counter is created."""
        call = self._client.incr(fit(key), value, initial=0, ttl=expire or None)
        return await self._try(call, 0)

    async def delete(self, key: str) -> bool:
        try:
            return await self._try(self._client.delete(fit(key)), False)
        finally:
            await self._call_on_remove_callbacks(key)

    async def delete_many(self, *keys: str) -> None:
        try:
            await self._try(self._client.delete_many([fit(key) for key in keys]), 0)
        finally:
            await self._call_on_remove_callbacks(*keys)

    async def delete_match(self, pattern: str) -> None:
        keys: list[str] = []
        async for key in self.scan(pattern):
            keys.append(key)
            if len(keys) == BATCH:
                await self.delete_many(*keys)
                keys.clear()
        if keys:
            await self.delete_many(*keys)

    async def clear(self) -> None:
        await self._try(self._client.clear(), 0)

    # --- about keys -----------------------------------------------------------------------------

    async def expire(self, key: str, timeout: float) -> bool:
        return await self._try(self._client.touch(fit(key), timeout), False)

    async def get_expire(self, key: str) -> int:
        left = await self._try(self._client.ttl(fit(key)), None)
        return NOT_EXIST if left is None else UNLIMITED if left == inf else ceil(left)

    async def get_size(self, key: str) -> int:
        value = await self.get_raw(key)
        return 0 if value is None else sys.getsizeof(value)

    async def get_keys_count(self) -> int:
        count = 0
        async for _ in self.scan("*"):
            count += 1
        return count

    async def ping(self, message: bytes | None = None) -> bytes:
        """Answer if the cluster does; CacheBackendInteractionError if not."""
        try:
            await self._client.ping()
        except TierclusterError as error:
            raise CacheBackendInteractionError from error
        return b"PONG" if message is None or message == b"PING" else message

    # --- locks ----------------------------------------------------------------------------------

    async def set_lock(self, key: str, value: str, expire: float) -> bool:
        return await self._try(self._client.add(fit(key), [value], expire), False)

    async def is_locked(self, key: str, wait: float | None = None, step: float = 0.1) -> bool:
        left = wait or 0.0
        while (is_locked := await self.exists(key)) and left > 0:
            left -= step
            await asyncio.sleep(step)
        return is_locked

    async def unlock(self, key: str, value: str) -> bool:
        """Release a lock if it is still held with this ``value``."""
        item = await self._try(self._client.gets(fit(key)), None)
        if item is None or item.value != [value]:
            return False
        return await self._try(self._client.delete(fit(key), version=item.version), False)

    # --- bits, windows and sets -----------------------------------------------------------------

    async def get_bits(self, key: str, *indexes: int, size: int = 1) -> tuple[int, ...]:
        bits = _bits(await self.get_raw(key))
        return tuple(bits.get(index, size) for index in indexes)

    async def incr_bits(
        self, key: str, *indexes: int, size: int = 1, by: int = 1
    ) -> tuple[int, ...]:
        def add(old: Any) -> tuple[Any, tuple[int, ...]]:
            bits = _bits(old)
            for index in indexes:
                bits.incr(index, size, by)
            number = bits.to_int()
            data = number.to_bytes(number.bit_length() // 8 + 1, "big")
            return {_BITS: data}, tuple(bits.get(index, size) for index in indexes)

        return await self._update(key, add, _KEPT_TTL, ())

    async def slice_incr(
        self, key: str, start: float, end: float, maxvalue: int, expire: float | None = None
    ) -> int:
        """Add a hit at ``end`` unless there are ``maxvalue`` since ``start``; return the count."""

        def hit(old: Any) -> tuple[Any, int]:
            marks = [mark for mark in old or () if start <= mark <= end]
            if len(marks) < maxvalue:
                return [*marks, end], len(marks) + 1
            return None, len(marks)

        return await self._update(key, hit, expire or _KEPT_TTL, 0)

    async def set_add(self, key: str, *values: str, expire: float | None = None) -> None:
        def add(old: Any) -> tuple[Any, None]:
            return sorted({*(old or ()), *values}), None

        await self._update(key, add, expire or _KEPT_TTL, None)

    async def set_remove(self, key: str, *values: str) -> None:
        def remove(old: Any) -> tuple[Any, None]:
            return (None if old is None else sorted({*old} - {*values})), None

        await self._update(key, remove, _KEPT_TTL, None)

    async def set_pop(self, key: str, count: int = 100) -> Iterable[str]:
        def pop(old: Any) -> tuple[Any, list[str]]:
            return (old[count:] if old else None), (old or [])[:count]

        return await self._update(key, pop, _KEPT_TTL, [])


def _bits(stored: Any) -> Any:
    data = stored[_BITS] if isinstance(stored, dict) else b""
    return Bitarray(data.hex() or "0", 16)


register_backend("tier", TierclusterBackend, pass_uri=True, pickler=PicklerType.DEFAULT)
