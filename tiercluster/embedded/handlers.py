"""Applies each cache operation (get, set, delete, touch, increment) to a local cache's database.

The answers are the same as a node of a cluster would give. An operation receives its results only
after they were committed, because its caller relies on them even if a later part of it fails.

``timeout_s`` is always how long to wait for another process that holds a lock.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from math import inf
from typing import Final

from tiercluster.errors import DeadlineExceeded, SerializationError, Unavailable
from tiercluster.operations.interface import Overloaded
from tiercluster.operations.operations import (
    Counter,
    DeleteOp,
    FoundIn,
    GetOp,
    Incr,
    IncrOp,
    Mode,
    Operation,
    PeekOp,
    StoreOp,
    TouchOp,
)
from tiercluster.operations.steps import Procedure
from tiercluster.values.encodings import ENCODING, ENVELOPE, INT, PERSISTENT
from tiercluster.values.envelopes import encode_claim, is_claim
from tiercluster.values.limits import CLAIM_S
from tiercluster.values.result_keys import variant_keys
from tiercluster.values.serialization import MAX_INT, MIN_INT

from . import entries
from .database import PAGE_BYTES, Database
from .engine import Engine, LockTimeout
from .entries import MAX_KEYS_PER_QUERY, verify_index_near
from .rows import EntryHeader
from .transaction import NewEntries, Transaction, remove_damaged

NODE_NAME: Final = "local"  # reported in `Item.node`
MAX_KEYS_PER_TRANSACTION: Final = 10_000  # as many as the largest batch has
INDEX_BYTES_PER_KEY: Final = PAGE_BYTES  # what updating the index may add to the write-ahead log
MAX_SHORT_READ_BYTES: Final = 16 * 2**20  # see `GetOp.is_short`

_INTEGER = re.compile(rb"-?[0-9]{1,19}")


class EngineOp[T](Operation):
    """An operation that calls a function with the engine and the timeout, and keeps its result."""

    calls = 0
    result: T

    def __init__(self, function: Callable[[Engine, float], T]) -> None:
        self.function = function


def run_with_engine[T](function: Callable[[Engine, float], T]) -> Procedure[T]:
    """Have the connection call ``function(engine, timeout_s)``, and return the result."""
    operation = EngineOp(function)
    yield operation
    return operation.result


def run_with_database[T](function: Callable[[Database], T]) -> Procedure[T]:
    """Have the connection call ``function(database)``, and return the result."""
    return run_with_engine(lambda engine, timeout_s: engine.run(function, timeout_s))


def handle_operation(engine: Engine, operation: Operation, timeout_s: float) -> None:
    """Apply an operation to the cache, and fill in the operation's results."""
    match operation:
        case GetOp():
            _handle_get(engine, operation, timeout_s)
        case StoreOp():
            _handle_store(engine, operation, timeout_s)
        case PeekOp():
            engine.run(partial(_read_metadata, operation), timeout_s)
        case DeleteOp():
            for batch in _split_into_batches(operation):
                delete = partial(_delete_keys, operation.keys[batch], operation.version)
                operation.found[batch] = engine.write(delete, timeout_s)
        case TouchOp():
            for batch in _split_into_batches(operation):
                set_ttl = partial(_set_ttl, operation.keys[batch], operation.ttl)
                operation.found[batch] = engine.write(set_ttl, timeout_s)
        case IncrOp():
            operation.counter = engine.write(partial(_increment, operation.fields), timeout_s)
        case EngineOp():
            operation.result = operation.function(engine, timeout_s)
        case _:
            raise AssertionError(f"{type(operation).__name__} needs a cluster")


def _split_into_batches(operation: Operation, max_bytes: float = inf) -> Iterator[slice]:
    """Split the keys of an operation into slices that each fit into one transaction.

    A transaction can change a key only once, so a repeated key starts a new slice.
    """
    keys = operation.keys
    total_bytes = operation.total_size() + len(keys) * INDEX_BYTES_PER_KEY
    if total_bytes <= max_bytes and 0 < len(keys) == len(set(keys)) <= MAX_KEYS_PER_TRANSACTION:
        yield slice(0, len(keys))
        return

    batch_start = 0
    batch_bytes = 0
    batch_keys: set[bytes] = set()

    for index, key in enumerate(keys):
        is_full = len(batch_keys) == MAX_KEYS_PER_TRANSACTION or batch_bytes >= max_bytes
        if is_full or key in batch_keys:
            yield slice(batch_start, index)
            batch_start = index
            batch_bytes = 0
            batch_keys.clear()

        batch_keys.add(key)
        batch_bytes += operation.size(index) + INDEX_BYTES_PER_KEY

    if batch_keys:
        yield slice(batch_start, len(keys))


# --- reads ----------------------------------------------------------------------------------------


def _handle_get(engine: Engine, operation: GetOp, timeout_s: float) -> None:
    """Read the values of the operation's keys, in batches.

    On a miss, the operation may ask to claim its key: to store an entry, which the caller will
    replace with the value that it computes.
    """
    total_bytes = 0
    for start in range(0, len(operation.keys), MAX_KEYS_PER_QUERY):
        if operation.is_short and total_bytes > MAX_SHORT_READ_BYTES:
            # The caller accepts a partial answer, and will ask again for the remaining keys.
            operation.left_out = set(operation.keys[start:])
            break

        batch_bytes, damaged_keys = engine.run(partial(_read_batch, operation, start), timeout_s)
        total_bytes += batch_bytes
        if damaged_keys:
            # Remove damaged entries, or they would keep recomputed values from being stored.
            with suppress(Unavailable):
                engine.write_without_sync(partial(remove_damaged, damaged_keys), timeout_s)
        engine.flush_hits()

    if operation.claim and operation.datas[0] is None:
        claim_key = partial(_claim_key, operation.keys[0], operation.claim)
        with suppress(Overloaded):  # The read succeeds even if the claim cannot be stored.
            operation.claimed = engine.write_without_sync(claim_key, timeout_s)


def _read_batch(operation: GetOp, start: int, database: Database) -> tuple[int, list[bytes]]:
    """Read the batch of keys that begins at index ``start``, and fill in the operation's results.

    Returns:
        The total size of the values that were read, and the keys whose values are damaged.
    """
    keys = operation.keys[start : start + MAX_KEYS_PER_QUERY]
    entries_by_key = entries.read_values(database, keys)
    total_bytes = 0
    damaged_keys = []

    for index, key in enumerate(keys, start):
        if key not in entries_by_key:
            operation.datas[index] = None  # An earlier attempt may have left a result here.
            continue

        header, value = entries_by_key[key]
        if value is None:
            operation.datas[index] = None
            damaged_keys.append(key)
            continue

        total_bytes += len(value)
        if operation.meta:  # The caller also wants the version and the TTL.
            operation.fill(
                index,
                value,
                flags=header.flags,
                version=header.version,
                ttl=_remaining_ttl(header, database.now()),
                found_in=FoundIn.COLD,
                node=NODE_NAME,
            )
        else:
            operation.datas[index] = value
            operation.flags[index] = header.flags & ENCODING

    return total_bytes, damaged_keys


def _claim_key(key: bytes, token: int, transaction: Transaction) -> int:
    """Store a claim for a result that the caller will compute, and return its version.

    Return 0 instead if the key, or the key of another variant of the same call, has an entry.
    """
    if transaction.find_unexpired(variant_keys(key)):
        return 0

    expires_at = transaction.expiry_time(CLAIM_S)
    claim = NewEntries.single(key, encode_claim(token), ENVELOPE, expires_at)
    return transaction.add_claims(claim)[0]


def _read_metadata(operation: PeekOp, database: Database) -> None:
    """Fill in the version, TTL and size of each key that exists, without reading its value."""
    headers = entries.read_headers(database, operation.keys)
    database.note_absent(operation.keys, found_keys=headers)
    if not headers:
        return

    now = database.now()

    for index, key in enumerate(operation.keys):
        header = headers.get(key)
        if header is not None and header.expires_at > now:
            operation.versions[index] = header.version
            operation.ttls[index] = _remaining_ttl(header, now)
            operation.flags[index] = header.flags & ENCODING
            operation.heads[index] = header.value_prefix
            operation.sizes[index] = header.size_bytes


def _remaining_ttl(header: EntryHeader, now: float) -> float | None:
    """Return the seconds until an entry expires, or None if it never does."""
    if header.expires_at == inf:
        return None
    return max(header.expires_at - now, 0.0)


# --- changes --------------------------------------------------------------------------------------


def _handle_store(engine: Engine, operation: StoreOp, timeout_s: float) -> None:
    """Write the operation's values, in batches that each fit into SQLite's write-ahead log."""
    max_batch_bytes = inf
    if len(operation.keys) > 1:
        max_batch_bytes = engine.run(lambda database: database.log_limit_bytes, timeout_s)

    for batch in _split_into_batches(operation, max_batch_bytes):
        store_batch = partial(_store_batch, operation, batch)
        values = operation.datas[batch]
        batch_bytes = sum(map(len, values)) + len(values) * INDEX_BYTES_PER_KEY
        try:
            operation.versions[batch] = engine.write(store_batch, timeout_s, size_bytes=batch_bytes)
        except LockTimeout as error:
            # Report the timeout as an outage if this is a cached function's costly result: the
            # client then keeps it and stores it later. Only results have a cost or an attachment.
            is_result = operation.cost_s or operation.attachments
            is_costly_result = is_result and operation.flags[0] & PERSISTENT
            if is_costly_result:
                raise DeadlineExceeded(str(error)) from None
            raise


def _store_batch(operation: StoreOp, batch: slice, transaction: Transaction) -> list[int]:
    """Store a slice of the operation's values, each only if the operation's condition holds.

    Returns:
        The new version of each key, or 0 if its condition did not hold.
    """
    keys = operation.keys[batch]
    if operation.ttls:
        expiries = [transaction.expiry_time(ttl_s) for ttl_s in operation.ttls[batch]]
    else:
        expiries = [transaction.expiry_time(operation.ttl)] * len(keys)
    requested = NewEntries(
        keys, operation.datas[batch], operation.flags[batch], expiries, operation.attachments[batch]
    )

    attachment_keys = [attachment.key for attachment in requested.attachments]
    headers_by_key = transaction.find_unexpired([*requested.keys, *attachment_keys])
    old_headers = list(map(headers_by_key.get, requested.keys))
    conditions = _check_conditions(operation, batch, old_headers)
    accepted = requested.select(conditions)

    # Remove the entries that will be replaced.
    is_compare_and_set = operation.mode is Mode.CAS
    for header in filter(None, compress(old_headers, conditions)):
        transaction.remove(header, by_version=is_compare_and_set)
    for attachment in accepted.attachments:
        if attachment.key in headers_by_key:
            transaction.remove(headers_by_key[attachment.key])

    # A write has either only claims, or none.
    if is_claim(requested.values[0], requested.flags[0]):
        if operation.mode is Mode.ADD:
            # Protect the existing entries from eviction. The caller is about to compute results,
            # which it can store only by replacing those entries.
            for header in filter(None, old_headers):
                transaction.pin(header, until=requested.expiries[0])
        new_versions = transaction.add_claims(accepted)
    else:
        # Make sure that the new keys really have no entries, and that a corrupt index hides none.
        for key in [key for key in accepted.keys if key not in headers_by_key]:
            verify_index_near(transaction.database, key)
        new_versions = transaction.add(accepted, operation.cost_s)

    if operation.may_sync_later:
        transaction.needs_sync = False  # The transaction still asks for one if it removes a value.

    unused_versions = iter(new_versions)
    return [next(unused_versions) if is_met else 0 for is_met in conditions]


def _check_conditions(
    operation: StoreOp, batch: slice, old_headers: Sequence[EntryHeader | None]
) -> list[bool]:
    """Return whether each key of a batch may be written, given its present entry, if any."""
    if operation.mode is Mode.SET:
        return [True] * len(old_headers)
    if operation.mode is Mode.ADD:
        return [header is None for header in old_headers]
    if operation.mode is Mode.REPLACE:
        return [header is not None for header in old_headers]

    # A compare-and-set expects either a version for each key, or the same version for all keys.
    expected_versions = operation.each_expected[batch] or [operation.expected] * len(old_headers)
    return [
        header is not None and header.version == expected_version
        for header, expected_version in zip(old_headers, expected_versions, strict=True)
    ]


def _delete_keys(
    keys: Sequence[bytes], version: int | None, transaction: Transaction
) -> list[bool]:
    """Delete the entries of these keys, and return for each key whether it was deleted.

    If ``version`` is given, only entries with that version are deleted.
    """
    headers = transaction.find_unexpired(keys)
    deleted_keys = set()

    for key in keys:
        header = headers.get(key)
        if header is None:
            verify_index_near(transaction.database, key)
        elif version is None or version == header.version:
            transaction.remove(header, by_version=version is not None)
            deleted_keys.add(key)

    return [key in deleted_keys for key in keys]


def _set_ttl(keys: Sequence[bytes], ttl_s: float | None, transaction: Transaction) -> list[bool]:
    """Give the entries of these keys a new TTL, and return for each key whether it has an entry."""
    headers = transaction.find_unexpired(keys)
    expires_at = transaction.expiry_time(ttl_s)

    for key in keys:
        if key in headers:
            transaction.set_expiry(headers[key], expires_at)
        else:
            verify_index_near(transaction.database, key)

    return [key in headers for key in keys]


def _increment(request: Incr, transaction: Transaction) -> Counter:
    """Add to a counter, and return the outcome, including the new value.

    A counter that is missing or damaged starts anew if the request has an initial value. A value
    that is not an integer is left unchanged.

    Raises:
        SerializationError: The sum does not fit into 64 bits.
    """
    old_header = transaction.find_unexpired([request.key]).get(request.key)
    old_value = None if old_header is None else transaction.read_value(old_header)
    if old_header is None or old_value is None:
        return _create_counter(request, transaction)

    if is_claim(old_value, old_header.flags):  # `get_or_set` is computing the missing counter
        transaction.remove(old_header)
        return _create_counter(request, transaction)

    is_integer = (old_header.flags & ENCODING) == INT and _INTEGER.fullmatch(old_value)
    if not is_integer:
        return Counter(found=True, integer=False, value=0, version=old_header.version)

    total = _add_without_overflow(int(old_value), request.delta)

    # An existing counter keeps its expiry and its persistence.
    flags = _counter_flags(request) | old_header.flags
    transaction.remove(old_header)
    counter = NewEntries.single(request.key, b"%d" % total, flags, old_header.expires_at)
    (version,) = transaction.add(counter)
    return Counter(found=True, integer=True, value=total, version=version)


def _create_counter(request: Incr, transaction: Transaction) -> Counter:
    """Store a new counter at its initial value plus the delta. Without that value, do nothing."""
    if request.initial is None:
        return Counter(found=False, integer=True, value=0, version=0)

    # Make sure that the key really has no entry, and that a corrupt index does not hide one.
    verify_index_near(transaction.database, request.key)

    total = _add_without_overflow(request.initial, request.delta)
    expires_at = transaction.expiry_time(request.ttl)
    counter = NewEntries.single(request.key, b"%d" % total, _counter_flags(request), expires_at)
    (version,) = transaction.add(counter)
    return Counter(found=True, integer=True, value=total, version=version)


def _counter_flags(request: Incr) -> int:
    return (INT | PERSISTENT) if request.persist else INT


def _add_without_overflow(value: int, delta: int) -> int:
    total = value + delta
    if not MIN_INT <= total <= MAX_INT:
        raise SerializationError("the counter would overflow 64 bits")
    return total
