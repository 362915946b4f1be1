"""A backend for cashews: import this module, then ``cache.setup("tier://127.0.0.1:7701")``.

A set, a window or a bit field is stored as one value and rewritten on each change.

cashews keeps the keys of a tag in a set, and writes a value and that set in separate calls. Here a
key leaves that set, or fails to enter it, only together with its value.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import islice
from math import ceil, inf
from typing import Any, TypeVar

from cashews import register_backend
from cashews.backends.interface import NOT_EXIST, UNLIMITED, Backend
from cashews.exceptions import CacheBackendInteractionError
from cashews.picklers import PicklerType
from cashews.serialize import DEFAULT_SERIALIZER
from cashews.utils import Bitarray

from tiercluster import AsyncClient
from tiercluster.calls.api import Api, Swallowed
from tiercluster.client.async_client import disconnect
from tiercluster.common.chance import chance
from tiercluster.errors import InvalidKey, SerializationError, TierclusterError, ValueTooLarge
from tiercluster.store.operations import PeekOp
from tiercluster.store.steps import Procedure

from .keys import KeyGlob, fit
from .procedures import Draft, draft_and_version, run_async
from .settings import Location, client_arguments, connect, without
from .updates import Updates

T = TypeVar("T")
BATCH = 1000  # keys deleted at once
PRUNE_AFTER_S = 600.0  # ended members are removed together, once the first has ended so long ago
NO_EFFECT = ("size", "check_interval")  # of the memory backend
_BITS = "bits"
_TAG = "_tag:"  # how cashews begins the key of a tag's set

# For each member: when it expires by its writer's wall clock, and a number that each `set_add`
# changes. Clocks may differ, so the time is only a hint.
Members = dict[str, list[float]]


class TierclusterBackend(Backend):
    """A cashews backend. Importing its module registers the ``tier://`` scheme with cashews.

    Args:
        address: A ``tier://`` URL, or the path of a local cache.
        suppress: Whether a failing cluster behaves like an empty cache, as in cashews' Redis
            backend. If False, failures raise ``CacheBackendInteractionError``. That error is always
            raised if an invalidation would otherwise be lost.
        serializer: As in cashews.
        **options: Any argument of `AsyncClient`, and ``hmac_key``.
    """

    def __init__(
        self, address: Location, suppress: bool = True, serializer: Any = None, **options: Any
    ) -> None:
        super().__init__(serializer=serializer or DEFAULT_SERIALIZER)
        given = {"url": address, **without(options, *NO_EFFECT)}
        arguments = client_arguments(given, "cashews", "cbor")
        on_error = arguments.setdefault("on_error", "miss" if suppress else "raise")
        self._client = connect(AsyncClient, arguments)
        self._suppresses = on_error == "miss"
        self._swallowed = Swallowed()
        self._updates = Updates()
        self._is_init = False

    @property
    def is_init(self) -> bool:
        return self._is_init

    async def init(self) -> None:
        self._is_init = True

    async def close(self) -> None:
        """Close the connections; later calls open new ones."""
        self._is_init = False
        disconnect(self._client)

    async def _try(self, call: Awaitable[T], fallback: T) -> T:
        """Await a call, and return ``fallback`` if the cluster fails and ``suppress`` is on.

        This is for calls such as `add` and `incr`, which raise even with ``on_error="miss"``.
        """
        try:
            return await _translated(call)
        except CacheBackendInteractionError as error:
            self._failed(error)
            return fallback

    def _failed(self, error: Exception) -> None:
        if not self._suppresses:
            raise error
        assert isinstance(error.__cause__, TierclusterError)
        self._swallowed.note(error.__cause__)

    def _update(self, key: str, change: Callable[[Draft], T]) -> Awaitable[T]:
        return self._updates.apply(self._client, fit(key), change)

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
        """Store a value, and return whether it was stored.

        With ``exist=True`` the key must already exist, and with ``exist=False`` it must not.
        """
        client = self._client
        data = await self._encoded(key, value, expire)
        if exist is None:
            return await _translated(client.set(fit(key), data, expire or None))
        store = client.replace if exist else client.add
        return await self._try(store(fit(key), data, expire or None), fallback=False)

    async def set_many(self, pairs: Mapping[str, Any], expire: float | None = None) -> None:
        values = {fit(key): await self._encoded(key, v, expire) for key, v in pairs.items()}
        await _translated(self._client.set_many(values, expire or None))

    async def set_raw(self, key: str, value: Any, **kwargs: Any) -> None:
        await _translated(self._client.set(fit(key), value, **kwargs))

    async def get(self, key: str, default: Any = None) -> Any:
        return await self._decoded(key, await self.get_raw(key), default)

    async def get_raw(self, key: str) -> Any:
        return await _translated(self._client.get(fit(key)))

    async def get_many(self, *keys: str, default: Any = None) -> tuple[Any, ...]:
        found = await _translated(self._client.get_many([fit(key) for key in keys]))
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
        return await _translated(self._client.exists(fit(key)))

    async def scan(self, pattern: str, batch_size: int = 100) -> AsyncIterator[str]:
        try:
            async for key in self._matching(pattern):
                yield key
        except CacheBackendInteractionError as error:
            self._failed(error)

    async def _matching(self, pattern: str) -> AsyncIterator[str]:
        glob = KeyGlob(pattern)
        keys = self._client.scan(glob.prefix)
        while (key := await _translated(anext(keys, None))) is not None:
            if glob.matches(key):
                yield key

    async def incr(self, key: str, value: int = 1, expire: float | None = None) -> int:
        """Increment a counter. ``expire`` applies only when the counter is created."""
        call = self._client.incr(fit(key), value, initial=0, ttl=expire or None)
        return await self._try(call, 0)

    async def delete(self, key: str) -> bool:
        try:
            return await _translated(self._client.delete(fit(key)))
        finally:
            await self._call_on_remove_callbacks(key)

    async def delete_many(self, *keys: str) -> None:
        try:
            await self._delete(keys)
        finally:
            await self._call_on_remove_callbacks(*keys)

    async def delete_match(self, pattern: str) -> None:
        keys: list[str] = []
        async for key in self._matching(pattern):
            keys.append(key)
            if len(keys) == BATCH:
                await self.delete_many(*keys)
                keys.clear()
        if keys:
            await self.delete_many(*keys)
        # The keys were listed for the callbacks. Near caches and replicas may have evicted ones.
        await _translated(run_async(self._client, KeyGlob(pattern).delete))

    async def clear(self) -> None:
        await _translated(self._client.clear())

    # --- about keys -----------------------------------------------------------------------------

    async def expire(self, key: str, timeout: float) -> bool:
        return await _translated(self._client.touch(fit(key), timeout))

    async def get_expire(self, key: str) -> int:
        left = await _translated(self._client.ttl(fit(key)))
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
        """Ping the cluster, and return ``message``, or ``b"PONG"`` for None and ``b"PING"``.

        Raises:
            CacheBackendInteractionError: The cluster does not answer.
        """
        try:
            await self._client.ping()
        except TierclusterError as error:
            raise CacheBackendInteractionError from error
        return b"PONG" if message is None or message == b"PING" else message

    # --- locks ----------------------------------------------------------------------------------

    async def set_lock(self, key: str, value: str, expire: float) -> bool:
        return await self._try(
            self._client.add(fit(key), [value], expire, persist=False), fallback=False
        )

    async def is_locked(self, key: str, wait: float | None = None, step: float = 0.1) -> bool:
        left = wait or 0.0
        while (is_locked := await self.exists(key)) and left > 0:
            left -= step
            await asyncio.sleep(step)
        return is_locked

    async def unlock(self, key: str, value: str) -> bool:
        """Release a lock if it is still held with this ``value``."""
        item = await _translated(self._client.gets(fit(key)))
        if item is None or item.value != [value]:
            return False
        return await _translated(self._client.delete(fit(key), version=item.version))

    # --- bits, windows and sets -----------------------------------------------------------------

    async def get_bits(self, key: str, *indexes: int, size: int = 1) -> tuple[int, ...]:
        bits = _bits(await self.get_raw(key))
        return tuple(bits.get(index, size) for index in indexes)

    async def incr_bits(
        self, key: str, *indexes: int, size: int = 1, by: int = 1
    ) -> tuple[int, ...]:
        def add(draft: Draft) -> tuple[int, ...]:
            bits = _bits(draft.value)
            for index in indexes:
                bits.incr(index, size, by)
            number = bits.to_int()
            data = number.to_bytes(number.bit_length() // 8 + 1, "big")
            draft.put({_BITS: data}, draft.ttl_s)
            return tuple(bits.get(index, size) for index in indexes)

        return await self._try(self._update(key, add), ())

    async def slice_incr(
        self, key: str, start: float, end: float, maxvalue: int, expire: float | None = None
    ) -> int:
        """Record a hit in a rate limit's sliding window, and return the hits in the window.

        The hit gets the time ``end``. It is dropped if there are ``maxvalue`` hits since ``start``.
        """

        def hit(draft: Draft) -> int:
            marks = [mark for mark in draft.value or () if start <= mark <= end]
            if len(marks) < maxvalue:
                marks.append(end)
                draft.put(marks, expire or draft.ttl_s)
            return len(marks)

        return await self._try(self._update(key, hit), 0)

    async def set_add(self, key: str, *values: str, expire: float | None = None) -> None:
        """Add members to a set. The set expires with its longest-lived member."""
        try:
            enter = self._update(key, lambda draft: _enter(draft, values, expire or inf))
            ended = await _translated(enter)
        except (CacheBackendInteractionError, TierclusterError) as error:
            # The values are stored already, and `delete_tags` would not find them.
            is_safe = not key.startswith(_TAG) or await self._delete(values) == len(values)
            if not is_safe or isinstance(error, TierclusterError):
                raise
            self._failed(error)
        else:
            if ended:  # a tag keeps those that have a value after all
                await self.set_remove(key, *ended)

    async def set_remove(self, key: str, *values: str) -> None:
        """Remove members from a set, but keep a key in a tag's set while that key has a value.

        cashews lists the keys of each tag in a set, and calls this after deleting some of those
        keys. Meanwhile another task may have stored such a key again, with the tag. If that
        happened before our check, we find the value. Otherwise the task's `set_add` either changes
        the random number stored with the member, which cancels the removal, or adds the member
        again afterwards.
        """

        async def remove() -> None:
            seen = await run_async(self._client, _removable, key, values)
            if seen:
                await self._update(key, lambda draft: _remove(draft, seen))

        await self._try(remove(), None)

    async def set_pop(self, key: str, count: int = 100) -> Iterable[str]:
        """Remove up to ``count`` members from a set, and return them.

        If the set lists the keys of a cashews tag, their values are deleted too. A failure is then
        raised even with ``suppress``, because an invalidation would be lost.
        """
        if not key.startswith(_TAG):
            return await self._try(self._update(key, lambda draft: _pop(draft, count)), [])
        # cashews deletes the values afterwards. If that fails, or its task is cancelled, they would
        # stay in the cache, and in no set. So they are deleted first as well.
        members = await _translated(run_async(self._client, _read_members, key))
        await self._delete([*islice(members, count)])
        return await _translated(self._update(key, lambda draft: _pop(draft, count)))

    async def _delete(self, keys: Iterable[str]) -> int:
        return await _translated(self._client.delete_many([fit(key) for key in keys]))


async def _translated(call: Awaitable[T]) -> T:
    """Raise a failure of the cluster as cashews' own error."""
    try:
        return await call
    except (InvalidKey, ValueTooLarge, SerializationError):
        raise
    except TierclusterError as error:
        raise CacheBackendInteractionError(str(error)) from error


def _members(stored: Any) -> Members:
    return stored if isinstance(stored, dict) else {}


def _read_members(api: Api, key: str) -> Procedure[Members]:
    draft, _ = yield from draft_and_version(api, fit(key))
    return _members(draft.value)


def _removable(api: Api, key: str, values: Sequence[str]) -> Procedure[Members]:
    members = yield from _read_members(api, key)
    names = [value for value in values if value in members]
    if names and key.startswith(_TAG):
        peek = PeekOp(api.space.encode_keys([fit(name) for name in names]))
        yield peek
        names = [name for name, version in zip(names, peek.versions, strict=True) if not version]
    return {name: members[name] for name in names}


def _enter(draft: Draft, values: Sequence[str], expire_s: float) -> list[str]:
    """Add ``values`` to a working copy of a stored set, for at least ``expire_s`` seconds.

    Return the expired members that are due for removal; none if ``draft`` was changed before.
    """
    members = _members(draft.value)
    now = time.time()
    is_first = not draft.is_changed
    left_s = 0.0 if not members else inf if draft.ttl_s is None else draft.ttl_s
    for value in values:
        known_end = members[value][0] if value in members else 0.0
        members[value] = [max(known_end, now + expire_s), chance.getrandbits(32)]
    draft.put(members, max(left_s, expire_s))
    return _ended(members, now) if is_first else []  # once per batch of `Updates`


def _ended(members: Members, now: float) -> list[str]:
    is_due = any(end + PRUNE_AFTER_S <= now for end, _ in members.values())
    return [name for name, (end, _) in members.items() if end <= now] if is_due else []


def _remove(draft: Draft, seen: Members) -> None:
    members = _members(draft.value)
    for name, stamp in seen.items():
        if members.get(name) == stamp:
            del members[name]
            draft.put(members, draft.ttl_s)


def _pop(draft: Draft, count: int) -> list[str]:
    first = dict(islice(_members(draft.value).items(), count))
    _remove(draft, first)
    return list(first)


def _bits(stored: Any) -> Any:
    data = stored[_BITS] if isinstance(stored, dict) else b""
    return Bitarray(data.hex() or "0", 16)


register_backend("tier", TierclusterBackend, pass_uri=True, pickler=PicklerType.DEFAULT)
