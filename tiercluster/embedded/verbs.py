"""What each operation does to the entries. The answers are those that a node would give.

An operation gets its results only after their commit, because its caller relies on them even if a
later part of it fails.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, Generic, TypeVar

from tiercluster.errors import DeadlineExceeded, SerializationError, Unavailable
from tiercluster.operations.interface import Overloaded
from tiercluster.operations.operations import (
    Counter,
    DeleteOp,
    GetOp,
    Incr,
    IncrOp,
    Mode,
    Operation,
    PeekOp,
    Place,
    StoreOp,
    TouchOp,
)
from tiercluster.operations.steps import Procedure
from tiercluster.values.limits import CLAIM_S
from tiercluster.values.result_keys import variant_keys
from tiercluster.values.serialization import (
    ENCODING,
    ENVELOPE,
    INT,
    MAX_INT,
    MIN_INT,
    PERSISTENT,
    claim_placeholder,
    is_claim,
)

from . import entries
from .database import PAGE_BYTES, Database
from .engine import Blocked, Engine
from .entries import QUERY_KEYS, Transaction, check_absence

T = TypeVar("T")

NODE: Final = "local"  # in `Item.node`
MAX_CHANGED_KEYS: Final = 10_000  # in one transaction; as many as the largest batch has
INDEX_BYTES: Final = PAGE_BYTES  # what the index may add to the log for each key
MAX_SHORT_READ_BYTES: Final = 16 * 2**20

_INTEGER = re.compile(rb"-?[0-9]{1,19}")


class EngineOp(Operation, Generic[T]):
    """An operation that calls a function with the engine and the seconds that it may wait."""

    calls = 0
    result: T

    def __init__(self, work: Callable[[Engine, float], T]) -> None:
        self.work = work


def on_engine(work: Callable[[Engine, float], T]) -> Procedure[T]:
    yield (operation := EngineOp(work))
    return operation.result


def on_database(work: Callable[[Database], T]) -> Procedure[T]:
    return on_engine(lambda engine, wait_s: engine.read(work, wait_s))


def carry_out(engine: Engine, operation: Operation, wait_s: float) -> None:
    match operation:
        case GetOp():
            _get(engine, operation, wait_s)
        case StoreOp():
            _store(engine, operation, wait_s)
        case PeekOp():
            engine.read(partial(_peek, operation), wait_s)
        case DeleteOp():
            for some in _portions(operation):
                operation.found[some] = engine.write(partial(_delete, operation, some), wait_s)
        case TouchOp():
            for some in _portions(operation):
                operation.found[some] = engine.write(partial(_touch, operation, some), wait_s)
        case IncrOp():
            operation.counter = engine.write(partial(_incr, operation.fields), wait_s)
        case EngineOp():
            operation.result = operation.work(engine, wait_s)
        case _:
            raise AssertionError(f"{type(operation).__name__} needs a cluster")


def _portions(operation: Operation, most_bytes: float = inf) -> Iterator[slice]:
    """Split the keys into slices, one per transaction, so that no slice has a key twice."""
    start = 0
    size_bytes = 0
    seen = set[bytes]()
    for index, key in enumerate(operation.keys):
        if key in seen or len(seen) == MAX_CHANGED_KEYS or size_bytes >= most_bytes:
            yield slice(start, index)
            start = index
            size_bytes = 0
            seen.clear()
        seen.add(key)
        size_bytes += operation.size(index) + INDEX_BYTES
    if seen:
        yield slice(start, len(operation.keys))


# --- reads ----------------------------------------------------------------------------------------


def _get(engine: Engine, read: GetOp, wait_s: float) -> None:
    size_bytes = 0
    for start in range(0, len(read.keys), QUERY_KEYS):
        if read.is_short and size_bytes > MAX_SHORT_READ_BYTES:
            read.left_out = set(read.keys[start:])
            break
        read_bytes, damaged = engine.read(partial(_get_some, read, start), wait_s)
        size_bytes += read_bytes
        if damaged:  # they would keep a new result from taking their place
            with suppress(Unavailable):
                engine.write_unsynced(partial(entries.remove_damaged, damaged), wait_s)
        engine.report_hits()
    if read.claim and read.datas[0] is None:
        with suppress(Overloaded):  # the read succeeds even without its claim
            read.claimed = engine.write_unsynced(partial(_claim, read.keys[0], read.claim), wait_s)


def _get_some(read: GetOp, start: int, database: Database) -> tuple[int, list[bytes]]:
    """Read one batch of keys. Return the bytes read, and the keys whose values are damaged."""
    keys = read.keys[start : start + QUERY_KEYS]
    found = entries.values(database, keys)
    damaged = []
    size_bytes = 0
    for index, key in enumerate(keys, start):
        if key not in found:
            read.datas[index] = None  # an operation may be carried out again
            continue
        head, value = found[key]
        if value is None:
            read.datas[index] = None
            damaged.append(key)
            continue
        size_bytes += len(value)
        if read.meta:
            ttl_s = _left(head.expires, database.now())
            read.fill(index, value, head.flags, head.version, ttl_s, Place.COLD, NODE)
        else:
            read.datas[index] = value
            read.flags[index] = head.flags & ENCODING
    return size_bytes, damaged


def _claim(key: bytes, token: int, change: Transaction) -> int:
    if change.live(variant_keys(key)):
        return 0
    return change.add(key, claim_placeholder(token), ENVELOPE, change.expiry(CLAIM_S))


def _peek(peek: PeekOp, database: Database) -> None:
    found = entries.heads(database, peek.keys)
    now = database.now()
    for index, key in enumerate(peek.keys):
        if (head := found.get(key)) and head.expires > now:
            peek.versions[index] = head.version
            peek.ttls[index] = _left(head.expires, now)
            peek.flags[index] = head.flags & ENCODING
            peek.heads[index] = head.front
            peek.sizes[index] = head.size_bytes


def _left(expires: float, now: float) -> float | None:
    return None if expires == inf else max(expires - now, 0.0)


# --- changes --------------------------------------------------------------------------------------


def _store(engine: Engine, write: StoreOp, wait_s: float) -> None:
    most_bytes = inf
    if len(write.keys) > 1:
        most_bytes = engine.read(lambda database: database.log_bytes, wait_s)
    for some in _portions(write, most_bytes):
        size_bytes = sum([len(data) + INDEX_BYTES for data in write.datas[some]])
        try:
            write.versions[some] = engine.write(partial(_put, write, some), wait_s, size_bytes)
        except Blocked as error:
            if write.attachments and write.flags[0] & PERSISTENT:
                # This begins an outage, through which the breaker keeps the costly result.
                raise DeadlineExceeded(str(error)) from None
            raise


def _put(write: StoreOp, some: slice, change: Transaction) -> list[int]:
    keys = write.keys[some]
    found = change.live([*keys, *[attached.key for attached in write.attachments[some]]])
    mode = write.mode
    is_cas = mode is Mode.CAS
    versions = []
    for index, key in enumerate(keys, some.start):
        old = found.get(key)
        value = write.datas[index]
        flags = write.flags[index]
        expires = change.expiry(write.ttls[index] if write.ttls else write.ttl)
        if is_cas:
            expected = write.each_expected[index] if write.each_expected else write.expected
            is_allowed = old is not None and old.version == expected
        else:
            is_allowed = mode is (Mode.REPLACE if old else Mode.ADD) or mode is Mode.SET
        if not is_allowed:
            if old and not is_cas and is_claim(value, flags):
                change.pin(old, expires)
            versions.append(0)
            continue
        if old:
            change.remove(old, ends_claim=is_cas)
        elif not is_claim(value, flags):
            check_absence(change.database, key)
        attached = write.attachments[index] if write.attachments else None
        if attached and attached.key in found:
            change.remove(found[attached.key])
        versions.append(change.add(key, value, flags, expires, attached, write.cost_s))
    return versions


def _delete(delete: DeleteOp, some: slice, change: Transaction) -> list[bool]:
    keys = delete.keys[some]
    found = change.live(keys)
    for key in keys:
        if key not in found:
            check_absence(change.database, key)
        elif delete.version in (None, found[key].version):
            change.remove(found[key], ends_claim=delete.version is not None)
        else:
            del found[key]
    return [key in found for key in keys]


def _touch(touch: TouchOp, some: slice, change: Transaction) -> list[bool]:
    keys = touch.keys[some]
    found = change.live(keys)
    for key in keys:
        if key in found:
            change.retime(found[key], change.expiry(touch.ttl))
        else:
            check_absence(change.database, key)
    return [key in found for key in keys]


def _incr(fields: Incr, change: Transaction) -> Counter:
    flags = INT | PERSISTENT if fields.persist else INT
    old = change.live((fields.key,)).get(fields.key)
    if old and (value := change.intact_value(old)) is not None:
        if old.flags & ENCODING != INT or not _INTEGER.fullmatch(value):
            return Counter(found=True, integer=False, value=0, version=old.version)
        total = int(value) + fields.delta
        expires = old.expires
        flags |= old.flags
    elif fields.initial is not None:
        check_absence(change.database, fields.key)
        total = fields.initial + fields.delta
        expires = change.expiry(fields.ttl)
    else:
        return Counter(found=False, integer=True, value=0, version=0)
    if not MIN_INT <= total <= MAX_INT:
        raise SerializationError("the counter would overflow 64 bits")
    if old:
        change.remove(old)
    version = change.add(fields.key, b"%d" % total, flags, expires)
    return Counter(found=True, integer=True, value=total, version=version)
