"""Cache operations that frameworks need, but that the clients do not offer.

Each is a procedure: a generator of requests, which a blocking or an async client can run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Concatenate, NamedTuple

from tiercluster import AsyncClient, Client
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.calls.get_or_set import ValueLoader
from tiercluster.operations.operations import GetOp, Mode
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.values.envelopes import NO_METADATA, Metadata, checked_tags
from tiercluster.values.keys import Key
from tiercluster.values.serialization import TTL


def run[**P, T](
    client: Client,
    procedure: Callable[Concatenate[Api, P], Procedure[T]],
    *args: P.args,
    **kwargs: P.kwargs,
) -> T:
    """Run a procedure, a generator of requests, on a blocking client, and return its result.

    ``on_error="miss"`` applies only to the steps that the procedure wraps in `ErrorPolicy.or_miss`.
    """
    result: T = runner_of(client)(procedure(api_of(client), *args, **kwargs))
    return result


async def run_async[**P, T](
    client: AsyncClient,
    procedure: Callable[Concatenate[Api, P], Procedure[T]],
    *args: P.args,
    **kwargs: P.kwargs,
) -> T:
    """Run a procedure on an async client, and return its result. See `run`."""
    result: T = await runner_of(client)(procedure(api_of(client), *args, **kwargs))
    return result


def has(api: Api, key: str) -> Procedure[bool]:
    """Return whether a key exists, and has a valid signature if the client requires one.

    `get` misses on a wrong signature. If the key still counted as existing, a framework would
    mistake that miss for a cached None.
    """
    if not api.values.signs:
        return (yield from api.errors.or_miss(api.exists(key), fallback=False))

    hit = yield from api.errors.or_miss(api.lookup(api.space.encode_key(key)), fallback=None)
    return hit is not None


def move(api: Api, old: str, new: str) -> Procedure[bool]:
    """Move a value to another key, with its TTL, tags and persistence; False if it is absent."""
    entry = yield from api.errors.or_miss(_read_entry(api, old), fallback=None)
    if entry is None:
        return False

    yield from api.errors.or_miss(
        api.put(new, entry.value, entry.ttl, entry.metadata), fallback=False
    )
    if new != old:
        yield from api.errors.or_miss(api.delete(old, None), fallback=False)
    return True


class _Entry(NamedTuple):
    """A value with everything that is needed to store it again."""

    value: Any
    ttl: TTL
    metadata: Metadata


def _read_entry(api: Api, key: str) -> Procedure[_Entry | None]:
    """Read a key's value with its TTL, tags and persistence; None if the key does not exist."""
    request = GetOp((api.space.encode_key(key),), meta=True)
    metadata_by_index = yield from api.fetch(request)
    hit = request.found(0)
    if hit is None:
        return None

    metadata = metadata_by_index.get(0, NO_METADATA)._replace(persist=hit.is_persistent)
    return _Entry(request.value(api.values, None), hit.ttl, metadata)


# --- storing without overwriting ------------------------------------------------------------------


def add(api: Api, key: str, value: Any, ttl: TTL, tags: Iterable[Key] = ()) -> Procedure[bool]:
    """Store a value if the key does not exist, and return whether it was stored.

    A value that this client cannot verify counts too, because it may be another process's lock.
    """
    encoded_key = api.space.encode_key(key)
    data, flags = yield from api.encode_with_tags(encoded_key, value, tags)
    version = yield from api.store_encoded_if(Mode.ADD, encoded_key, data, flags, ttl)
    return bool(version)


def get_or_add(api: Api, key: str, compute: Any, ttl: TTL, tags: Iterable[Key]) -> Procedure[Any]:
    """Return a key's value. If it is missing, store ``compute``, or its result if it is callable.

    Unlike in `get_or_set`, a value that another client stores during the computation is returned.
    """
    loader = ValueLoader(api, key, compute, ttl, checked_tags(tags), persist=None)
    value = yield from loader.get_or_load(lock=None)
    if loader.encoding_error is not None:
        raise loader.encoding_error
    if not loader.was_superseded:
        return value

    hit = yield from api.errors.best_effort(api.cached(loader.encoded_key), fallback=None)
    return value if hit is None else hit.value
