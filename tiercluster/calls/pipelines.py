"""Pipelines: calls that are collected, and sent together in as few messages as possible.

Calls on the same key keep their order. All others may share messages, so they are sorted into
stages first:

    set a, get a, set b, get b   -->   stage 1: set a, set b    stage 2: get a, get b
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any, Self

from tiercluster.errors import SerializationError, TierclusterError, Unavailable
from tiercluster.store.operations import (
    UNSTORED,
    DeleteOp,
    GetOp,
    Mode,
    OnceStoreOp,
    PeekOp,
    StoreOp,
    TouchOp,
)
from tiercluster.store.steps import Procedure
from tiercluster.values.keys import Key
from tiercluster.values.serialization import (
    DEFAULT,
    ENVELOPE,
    PERSISTENT,
    TTL,
    Default,
    Large,
)

from .api import NO_ROOM, Api
from .public_names import shown_as

MAX_CALLS = 100_000  # in one pipeline


class Verb(Enum):
    """The kinds of calls that a pipeline can queue."""

    GET = auto()
    SET = auto()
    ADD = auto()
    TOUCH = auto()
    DELETE = auto()
    INCR = auto()


@dataclass(frozen=True, slots=True)
class Call:
    """One queued call of a pipeline.

    Attributes:
        default: The result of a read that finds nothing.
        procedure: Performs a call that needs a message of its own; None for other calls.
    """

    verb: Verb
    encoded_key: bytes
    ttl_s: float | None = None
    data: bytes = b""
    flags: int = 0
    default: Any = None
    procedure: Callable[[], Procedure[Any]] | None = None


@shown_as("Pipeline")
class PipelineCalls:
    """Collects calls. Invalid arguments raise immediately, cluster failures on execution."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._calls: list[Call] = []

    def __len__(self) -> int:
        return len(self._calls)

    def __bool__(self) -> bool:
        return True

    def get(self, key: Key, default: Any = None) -> Self:
        """Queue a call of `Client.get`."""
        return self._add(Call(Verb.GET, self._api.space.encode_key(key), default=default))

    def set(
        self, key: Key, value: Any, ttl: TTL | Default = DEFAULT, *, persist: bool | None = None
    ) -> Self:
        """Queue a call of `Client.set`."""
        return self._store(Verb.SET, key, value, ttl, persist)

    def add(
        self, key: Key, value: Any, ttl: TTL | Default = DEFAULT, *, persist: bool | None = None
    ) -> Self:
        """Queue a call of `Client.add`."""
        return self._store(Verb.ADD, key, value, ttl, persist)

    def touch(self, key: Key, ttl: TTL | Default = DEFAULT) -> Self:
        """Queue a call of `Client.touch`."""
        return self._add(Call(Verb.TOUCH, self._api.space.encode_key(key), self._api.ttl_of(ttl)))

    def delete(self, key: Key) -> Self:
        """Queue a call of `Client.delete`."""
        return self._add(Call(Verb.DELETE, self._api.space.encode_key(key)))

    def incr(
        self,
        key: Key,
        delta: int = 1,
        *,
        initial: int | None = None,
        ttl: TTL | Default = DEFAULT,
        persist: bool | None = None,
    ) -> Self:
        """Queue a call of `Client.incr`. It is sent as a separate request."""
        fields = self._api.incr_fields(key, delta, initial, ttl, persist)
        procedure = partial(self._api.send_incr, key, fields)
        return self._add(Call(Verb.INCR, fields.key, procedure=procedure))

    def decr(
        self,
        key: Key,
        delta: int = 1,
        *,
        initial: int | None = None,
        ttl: TTL | Default = DEFAULT,
        persist: bool | None = None,
    ) -> Self:
        """Queue a call of `Client.decr`. It is sent as a separate request."""
        return self.incr(key, -delta, initial=initial, ttl=ttl, persist=persist)

    def _store(
        self, verb: Verb, key: Key, value: Any, ttl: TTL | Default, persist: bool | None
    ) -> Self:
        encoded_key = self._api.space.encode_key(key)
        ttl_s = self._api.ttl_of(ttl)
        data, flags = self._api.values.encode(value, encoded_key)
        if self._api.persists(persist, is_large=isinstance(data, Large)):
            flags |= PERSISTENT
        if not isinstance(data, Large):
            return self._add(Call(verb, encoded_key, ttl_s, data, flags))
        copy = data._replace(buffers=tuple(map(bytes, data.buffers)))  # its arrays may change
        procedure = partial(_store_large, self._api, verb, encoded_key, copy, flags, ttl_s)
        return self._add(Call(verb, encoded_key, procedure=procedure))

    def _add(self, call: Call) -> Self:
        if len(self._calls) >= MAX_CALLS:
            raise ValueError(f"a pipeline can hold at most {MAX_CALLS} calls: execute() them first")
        self._calls.append(call)
        return self

    def reset(self) -> None:
        """Discard the queued calls."""
        self._calls = []

    def _execution(self, raise_on_error: bool) -> Procedure[list[Any]]:
        calls, self._calls = self._calls, []
        return execute(self._api, calls, raise_on_error)


@dataclass(frozen=True, slots=True)
class Failed:
    """Marks a failed call. Needed because a cached value may itself be an exception."""

    error: Exception


def execute(api: Api, calls: Sequence[Call], raises: bool) -> Procedure[list[Any]]:
    """Run all calls, and return their results in order.

    A failed call has its exception as its result. With ``raises``, the first exception is raised
    instead, once all calls are done.
    """
    results: list[Any] = [None] * len(calls)
    for indices in messages(calls):
        subset = [calls[index] for index in indices]
        for index, result in zip(indices, (yield from _results(api, subset)), strict=True):
            results[index] = result
    if raises:
        for result in results:
            if isinstance(result, Failed):
                raise result.error
    return [result.error if isinstance(result, Failed) else result for result in results]


def messages(calls: Sequence[Call]) -> list[list[int]]:
    """Group the calls into batches, and return each batch's indices in the order of sending."""
    readable: dict[bytes, int] = {}  # the first stage in which a key may be read
    writable: dict[bytes, int] = {}
    stages: list[dict[object, list[int]]] = [{} for _ in calls]
    for index, call in enumerate(calls):
        if call.verb is Verb.GET:
            stage = readable.get(call.encoded_key, 0)
            writable[call.encoded_key] = max(writable.get(call.encoded_key, 0), stage + 1)
        else:
            stage = writable.get(call.encoded_key, 0)
            readable[call.encoded_key] = writable[call.encoded_key] = stage + 1
        group = index if call.procedure else call.verb
        stages[stage].setdefault(group, []).append(index)
    return [indices for stage in stages for indices in stage.values()]


def _results(api: Api, calls: Sequence[Call]) -> Procedure[list[Any]]:
    """Send a batch of calls and return their results."""
    procedure = calls[0].procedure
    if procedure is not None:
        return [(yield from _alone(procedure()))]
    if calls[0].verb is Verb.GET:
        return (yield from _read(api, calls))
    if calls[0].verb is Verb.ADD:
        return (yield from _add(api, calls))
    return (yield from _write(api, calls))


def _alone(procedure: Procedure[Any]) -> Procedure[Any]:
    try:
        return (yield from procedure)
    except (TierclusterError, KeyError) as error:
        return Failed(error)


def _store_large(
    api: Api, verb: Verb, encoded_key: bytes, value: Large, flags: int, ttl_s: float | None
) -> Procedure[bool]:
    if verb is Verb.SET:
        return (
            yield from api.or_miss(api.put_large(encoded_key, value, flags, ttl_s), fallback=False)
        )
    return bool((yield from api.store_large_once(Mode.ADD, encoded_key, value, flags, ttl_s)))


def _read(api: Api, calls: Sequence[Call]) -> Procedure[list[Any]]:
    read = GetOp([call.encoded_key for call in calls])
    failure = yield from _failure_of(api, api.fetch(read))
    return [
        _decoded(api, data, flags, call) if data is not None else failure or call.default
        for call, data, flags in zip(calls, read.datas, read.flags, strict=True)
    ]


def _decoded(api: Api, data: bytes, flags: int, call: Call) -> Any:
    try:
        return api.values.decode(data, flags, call.encoded_key)
    except SerializationError as error:
        return call.default if api.swallows(error) else Failed(error)


def _write(api: Api, calls: Sequence[Call]) -> Procedure[list[Any]]:
    write = _write_of(calls)
    writing = api.unconfirmed.invalidating(write)
    failure = yield from _failure_of(api, writing, always=calls[0].verb is Verb.ADD)
    answers = write.versions if isinstance(write, StoreOp) else write.found
    return [
        Failed(Unavailable(NO_ROOM)) if answer == UNSTORED else bool(answer) or failure or False
        for answer in answers
    ]


def _add(api: Api, calls: Sequence[Call]) -> Procedure[list[Any]]:
    """Send a batch of store-if-absent calls, and return their results.

    A node also refuses a key whose entry was invalidated by a tag, so refused keys that may have
    such an entry are retried one by one.
    """
    results = yield from _write(api, calls)
    refused = [index for index, result in enumerate(results) if result is False]
    if not refused:
        return results
    peek = PeekOp([calls[index].encoded_key for index in refused])
    try:
        yield peek
    except TierclusterError as error:
        return [result or Failed(error) for result in results]
    for index, version, flags in zip(refused, peek.versions, peek.flags, strict=True):
        if flags == ENVELOPE or not version:
            call = calls[index]
            added = yield from _alone(
                api.add_entry(call.encoded_key, call.ttl_s, call.flags, call.data)
            )
            results[index] = added if isinstance(added, Failed) else bool(added)
    return results


def _write_of(calls: Sequence[Call]) -> StoreOp | TouchOp | DeleteOp:
    encoded_keys = [call.encoded_key for call in calls]
    ttls = [call.ttl_s for call in calls]
    datas = [call.data for call in calls]
    flags = bytes([call.flags for call in calls])
    write: StoreOp | TouchOp
    match calls[0].verb:
        case Verb.SET:
            write = StoreOp(Mode.SET, encoded_keys, datas, flags, ttls[0])
        case Verb.ADD:
            write = OnceStoreOp(Mode.ADD, encoded_keys, datas, flags, ttls[0])
        case Verb.TOUCH:
            write = TouchOp(encoded_keys, ttls[0])
        case _:
            return DeleteOp(encoded_keys)
    write.ttls = ttls if len(set(ttls)) > 1 else ()
    return write


def _failure_of(
    api: Api, procedure: Procedure[Any], always: bool = False
) -> Procedure[Failed | None]:
    """Run a procedure, and return the failure to report for its unanswered calls.

    The result is None after a success, or if the failure counts as a miss. With ``always``, no
    failure counts as a miss.
    """
    try:
        yield from procedure
    except TierclusterError as error:
        if always or not api.swallows(error):
            return Failed(error)
    return None
