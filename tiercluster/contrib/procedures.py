"""Cache operations that frameworks need, but that the clients do not offer.

Each is a procedure: a generator of requests, which a blocking or an async client can run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Concatenate, ParamSpec, TypeVar

from tiercluster import AsyncClient, Client
from tiercluster.calls.api import NOT_CACHED, Api
from tiercluster.client.setup import api_of, runner_of
from tiercluster.errors import CannotWrite, SerializationError, TierclusterError
from tiercluster.operations.operations import GetOp, Mode
from tiercluster.operations.steps import Compute, Procedure
from tiercluster.values.keys import Key
from tiercluster.values.serialization import NO_METADATA, TTL, Large, Metadata, checked_tags

T = TypeVar("T")
P = ParamSpec("P")


def run(
    client: Client,
    procedure: Callable[Concatenate[Api, P], Procedure[T]],
    *args: P.args,
    **kw: P.kwargs,
) -> T:
    """Run a procedure, a generator of requests, on a blocking client, and return its result.

    ``on_error="miss"`` applies only to the steps that the procedure wraps in `Api.or_miss`.
    """
    result: T = runner_of(client)(procedure(api_of(client), *args, **kw))
    return result


async def run_async(
    client: AsyncClient,
    procedure: Callable[Concatenate[Api, P], Procedure[T]],
    *args: P.args,
    **kw: P.kwargs,
) -> T:
    """Run a procedure on an async client, and return its result. See `run`."""
    result: T = await runner_of(client)(procedure(api_of(client), *args, **kw))
    return result


def has(api: Api, key: str) -> Procedure[bool]:
    """Return whether a key exists, and has a valid signature if the client requires one.

    `get` misses on a wrong signature. If the key still counted as existing, a framework would
    mistake that miss for a cached None.
    """
    if not api.values.signs:
        return (yield from api.or_miss(api.exists(key), fallback=False))
    return (yield from api.or_miss(api.lookup(api.space.encode_key(key)), None)) is not None


def move(api: Api, old: str, new: str) -> Procedure[bool]:
    """Move a value to another key, with its TTL, tags and persistence; False if it is absent."""
    whole = yield from api.or_miss(_whole(api, old), None)
    if whole is None:
        return False
    yield from api.or_miss(api.put(new, *whole), fallback=False)
    if new != old:
        yield from api.or_miss(api.delete(old, None), fallback=False)
    return True


def _whole(api: Api, key: str) -> Procedure[tuple[Any, TTL, Metadata] | None]:
    read = GetOp((api.space.encode_key(key),), meta=True)
    metadata = yield from api.fetch(read)
    if (found := read.found(0)) is None:
        return None
    kept = metadata.get(0, NO_METADATA)._replace(persist=found.is_persistent)
    return read.value(api.values, None), found.ttl, kept


# --- storing without overwriting ------------------------------------------------------------------


def add(api: Api, key: str, value: Any, ttl: TTL, tags: Iterable[Key] = ()) -> Procedure[bool]:
    """Store a value if the key is absent or undecodable, and return whether it was stored.

    If an undecodable value stayed, every read would miss and every `add` fail until it expired.
    """
    encoded_key = api.space.encode_key(key)
    data, flags = yield from api.encode_with_tags(encoded_key, value, tags)
    return (yield from _add(api, encoded_key, data, flags, ttl))


def _add(
    api: Api, encoded_key: bytes, data: bytes | Large, flags: int, ttl: TTL
) -> Procedure[bool]:
    if (yield from api.store_encoded_if(Mode.ADD, encoded_key, data, flags, ttl)):
        return True
    if not (broken := (yield from _undecodable_version(api, encoded_key))):
        return False
    return bool((yield from api.store_encoded_if(Mode.CAS, encoded_key, data, flags, ttl, broken)))


def _undecodable_version(api: Api, encoded_key: bytes) -> Procedure[int]:
    """Return the entry's version if its value cannot be decoded, and otherwise 0."""
    read = GetOp((encoded_key,), meta=True)
    yield from api.fetch(read)
    try:
        read.value(api.values, None)
    except SerializationError:
        return found.version if (found := read.found(0)) else 0
    return 0


def get_or_add(api: Api, key: str, compute: Any, ttl: TTL, tags: Iterable[Key]) -> Procedure[Any]:
    """Return a key's value, and compute and store the value if it is missing.

    Unlike in `get_or_set`, a value that another client stores during the computation is always
    kept, and is returned instead.
    """
    encoded_key = api.space.encode_key(key)
    tags = checked_tags(tags)
    found = yield from api.cached(encoded_key)
    api.lookups.count(is_hit=found is not None)
    if found is not None:
        return found.value
    # Read the tags first, so that an invalidation during the computation affects the value.
    metadata = yield from api.best_effort(api.add_tag_tokens(tags), None)
    value = (yield Compute(compute)) if callable(compute) else compute
    try:
        if metadata is not None:
            entry = yield from api.prepare_entry(*api.values.encode(value, encoded_key), metadata)
            if not (yield from _add(api, encoded_key, *entry, ttl)):
                found = yield from api.cached(encoded_key)
    except CannotWrite:
        raise
    except TierclusterError as error:
        api.swallowed.note(error, NOT_CACHED)
    return value if found is None else found.value
