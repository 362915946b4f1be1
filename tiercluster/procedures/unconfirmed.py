"""Retries the deletes that a client owes the cluster after it has hidden a failed write.

With ``on_error="miss"``, a failed write or delete raises no error, although the key may still have
its old value. So the client remembers to delete the key, until the cluster confirms that.

    pending --reserved by a write of the key, or by the thread--> deleting --confirmed--> forgotten
       ^--------------------------- no answer --------------------+

Meanwhile this client reads the keys as misses, and writes them only after that delete. The reasons
are in docs/design/calls.md#invalidation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.common.threads import fork_lock
from tiercluster.errors import (
    NEVER_A_MISS,
    AccessDenied,
    DeadlineExceeded,
    NotRemembered,
    TierclusterError,
)
from tiercluster.operations.interface import Store
from tiercluster.operations.operations import (
    DeleteOp,
    GetOp,
    Operation,
    PeekOp,
    StoreOp,
    TouchOp,
)
from tiercluster.operations.steps import Pause, Procedure, intercepted, with_deadline
from tiercluster.values.keys import namespace_of

MAX_KEYS = 100_000  # including tags, whose tokens are stored under keys
MAX_BULK_DELETES = 100  # every key that is read or written is compared with each
RETRIED_KEYS = 1000  # in one request
PAUSE_S = 0.002  # between checks whether another caller's delete has ended


class BulkDelete(NamedTuple):
    """A delete by prefix or pattern that has failed, and is to be retried.

    Attributes:
        covers: Whether the delete applies to an encoded key.
        procedure: Carries out the delete.
    """

    covers: Callable[[bytes], bool]
    procedure: Callable[[], Procedure[object]]


@dataclass(frozen=True, slots=True)
class _BulkId:
    """Identifies a pending delete by prefix or pattern."""

    name: Hashable


@dataclass(frozen=True, slots=True)
class _GroupId:
    """Identifies a pending delete of a *group*: the keys with one prefix that ends in ``{tag}``."""

    prefix: bytes


_DeleteId = bytes | _BulkId | _GroupId  # The delete of one key is identified by the encoded key.


@dataclass(slots=True)
class _PendingDelete:
    """A delete that the cluster has not confirmed yet.

    Attributes:
        version: The only version to delete; None for any.
        request_count: How many failed calls have asked for this delete.
        reserved_until: The monotonic deadline of the attempt that is under way, if there is one.
    """

    version: int | None
    request_count: int = 0
    reserved_until: float | None = None

    def is_reserved(self, now: float) -> bool:
        return self.reserved_until is not None and now < self.reserved_until


class Unconfirmed:
    """The deletes that a client must retry, because it has hidden the failure of a write.

    Until the cluster confirms such a delete, this client reads the key as a miss. All threads share
    this object.

    Args:
        remembers: Whether to record failures at all. A client that raises its errors does not.
    """

    def __init__(self, *, remembers: bool = False) -> None:
        self.pending: dict[_DeleteId, _PendingDelete] = {}
        self.is_closed = False
        self._bulk_deletes: dict[_BulkId, BulkDelete] = {}
        # A key's group is found by a dict lookup, so groups count against the larger MAX_KEYS.
        self._group_deletes: dict[_GroupId, BulkDelete] = {}
        self._remembers = remembers

    def retry_soon(self) -> None:
        """Have a background thread retry the failed deletes until all are confirmed.

        This does nothing here. The subclass `DeleteRetrier` starts the thread.
        """

    # --- failures -------------------------------------------------------------------------------

    def write_or_invalidate(self, write: StoreOp | DeleteOp | TouchOp) -> Procedure[None]:
        """Perform a write. If it fails, queue deletes of the old values that may have survived.

        The error is raised again in any case.
        """
        try:
            yield write
        except TierclusterError as error:
            # A delete of one specific version must stay conditional when it is retried.
            version = write.version if type(write) is DeleteOp else None
            self.add_pending(error, _possibly_stale_keys(write), version)
            raise

    def add_pending(
        self, error: TierclusterError, keys: Sequence[bytes], version: int | None = None
    ) -> None:
        """Queue background deletes for the keys of a failed write or delete.

        Args:
            error: The failure. Nothing is queued if the caller is going to see it.
            keys: The encoded keys whose old values may have survived.
            version: The only version to delete; None for any.

        Raises:
            NotRemembered: There is no room for all keys, or the client is closed.
        """
        if not keys or not self._is_hidden_from_caller(error):
            return

        with fork_lock():
            self._check_room_for_keys(error, keys)
            for key in keys:
                self._record_request(key, version)
        self.retry_soon()

    def add_pending_bulk_delete(
        self, error: TierclusterError, name: Hashable, delete: BulkDelete
    ) -> None:
        """Queue a background retry of a failed delete by prefix or pattern.

        Deletes with the same ``name`` are merged into one.

        Raises:
            NotRemembered: Too many such deletes are pending, or the client is closed.
        """
        if not self._is_hidden_from_caller(error):
            return

        bulk_id = _BulkId(name)
        with fork_lock():
            new_count = len(self._bulk_deletes.keys() | {bulk_id})
            self._check_room(error, new_count, limit=MAX_BULK_DELETES, kind="prefixes and patterns")
            self._bulk_deletes[bulk_id] = delete
            self._record_request(bulk_id)
        self.retry_soon()

    def add_pending_group(self, error: TierclusterError, prefix: bytes, delete: BulkDelete) -> None:
        """Queue a background retry of a failed delete by a prefix that ends in a ``{tag}``.

        Raises:
            NotRemembered: Too many deletes are pending, or the client is closed.
        """
        if not self._is_hidden_from_caller(error):
            return

        group_id = _group_of(prefix)
        with fork_lock():
            self._check_room_for_keys(error, [group_id])
            self._group_deletes[group_id] = delete
            self._record_request(group_id)
        self.retry_soon()

    def _is_hidden_from_caller(self, error: TierclusterError) -> bool:
        return self._remembers and not isinstance(error, NEVER_A_MISS)

    def _check_room_for_keys(self, error: TierclusterError, ids: Iterable[_DeleteId]) -> None:
        """Raise NotRemembered if deletes of these keys or groups would exceed MAX_KEYS."""
        present_count = len(self.pending) - len(self._bulk_deletes)
        new_ids = set(ids).difference(self.pending)
        self._check_room(error, present_count + len(new_ids), limit=MAX_KEYS, kind="keys")

    def _check_room(self, error: TierclusterError, count: int, *, limit: int, kind: str) -> None:
        """Raise NotRemembered, caused by ``error``, unless ``count`` deletes may be pending."""
        if self.is_closed:
            reason = "this client is closed"
        elif count > limit:
            reason = f"a client remembers unconfirmed deletes of at most {limit} {kind}"
        else:
            return

        raise NotRemembered(
            f"{error}; the old value may remain, and the client cannot retry deleting it "
            f"({reason}): repeat this call when the cluster is reachable"
        ) from error

    def _record_request(self, delete_id: _DeleteId, version: int | None = None) -> None:
        """Record that a failed call needs this delete, which may already be pending."""
        delete = self.pending.setdefault(delete_id, _PendingDelete(version))
        if delete.version != version:
            delete.version = None  # Only an unconditional delete satisfies both calls.
        delete.request_count += 1

    # --- calls while deletes are pending ----------------------------------------------------------

    def hides(self, key: bytes) -> bool:
        """Return whether a pending delete covers the key, which must then read as a miss."""
        if key in self.pending:
            return True
        if self._group_deletes and _group_of(key) in self._group_deletes:
            return True
        return any(delete.covers(key) for delete in list(self._bulk_deletes.values()))

    def guarded(self, operation: Operation, timeout: float) -> Procedure[None]:
        """Carry out an operation as if all failed deletes that await a retry had succeeded.

        A read of such a key gives a miss, and a write first completes the delete. All of this takes
        at most ``timeout`` seconds.
        """
        self.retry_soon()  # A forked child has no background thread yet.
        operation.until = min(operation.until, monotonic() + timeout)

        # Note which keys have a pending delete before sending the operation. Afterwards is too
        # late: the delete could be confirmed while a read's old value is on its way to us.
        hidden_indexes = [index for index, key in enumerate(operation.keys) if self.hides(key)]

        if hidden_indexes and operation.is_write:
            hidden_keys = [operation.keys[index] for index in hidden_indexes]
            yield from self._complete_deletes_before(operation, hidden_keys)

        try:
            yield operation
        finally:
            # Turn those keys into misses. Even a failed read may have partial results.
            if isinstance(operation, GetOp | PeekOp):
                for index in hidden_indexes:
                    operation.hide(index)

    def _complete_deletes_before(self, write: Operation, keys: Sequence[bytes]) -> Procedure[None]:
        """Perform the pending deletes of some of a write's keys, within the write's deadline."""

        def send_as_patiently_as_write(delete: Operation) -> Procedure[None]:
            delete.patience = write.patience  # whether to wait for unreachable nodes
            yield delete

        deletes = self._complete_deletes(keys, write.until)
        return intercepted(deletes, kind=Operation, replace=send_as_patiently_as_write)

    def _complete_deletes(self, keys: Sequence[bytes], until: float) -> Procedure[None]:
        """Perform all pending deletes that cover these keys, so that the keys can be written.

        If another thread is already sending one of the deletes, wait for it. Sending it a second
        time would be unsafe: the first request could arrive late, and remove the new value.

        Raises:
            DeadlineExceeded: A delete is still pending at the monotonic time ``until``.
        """
        while True:
            yield from self._retry_key_deletes(keys, until)

            for bulk_id, delete in list(self._bulk_deletes.items()):
                if any(delete.covers(key) for key in keys):
                    yield from self._retry_bulk_delete(bulk_id, until)

            for key in keys:
                group_id = _group_of(key)
                if group_id in self._group_deletes:
                    yield from self._retry_bulk_delete(group_id, until)

            if not any(self.hides(key) for key in keys):
                return
            if monotonic() >= until:
                raise DeadlineExceeded(
                    "this call timed out while waiting for the cluster to confirm an earlier "
                    "delete of the same key"
                )
            yield Pause(PAUSE_S)

    # --- retries --------------------------------------------------------------------------------

    def retry_all(self, store: Store, timeout: float) -> Procedure[None]:
        """Retry each failed delete once, allowing ``timeout`` seconds per request or pattern.

        The failure of one node does not prevent the deletes on other nodes.
        """

        def delete_keys(keys: list[bytes]) -> Procedure[None]:
            for start in range(0, len(keys), RETRIED_KEYS):
                batch = keys[start : start + RETRIED_KEYS]
                yield from self._retry_key_deletes(batch, until=monotonic() + timeout)

        def delete_groups(prefixes: list[bytes]) -> Procedure[None]:
            for prefix in prefixes:
                yield from self._retry_bulk_delete(_GroupId(prefix), until=monotonic() + timeout)

        # Iterate over copies, because other threads may add or confirm deletes meanwhile.
        keys = [delete_id for delete_id in list(self.pending) if isinstance(delete_id, bytes)]
        yield from store.run_per_node(keys, delete_keys)

        prefixes = [group_id.prefix for group_id in list(self._group_deletes)]
        if prefixes:
            yield from store.run_per_node(prefixes, delete_groups)

        for bulk_id in list(self._bulk_deletes):
            with suppress(TierclusterError):
                yield from self._retry_bulk_delete(bulk_id, until=monotonic() + timeout)

    def _retry_key_deletes(self, keys: Iterable[bytes], until: float) -> Procedure[None]:
        """Send the pending deletes of these keys, except those that another thread is sending."""
        with self._reserve(keys, until) as request_counts:
            # A request has one version for all its keys. It also stays within one namespace,
            # because a single forbidden key makes the node deny the whole request.
            batches = defaultdict[tuple[bytes, int | None], list[bytes]](list)
            for key in request_counts:
                pending = self.pending.get(key)
                version = None if pending is None else pending.version
                batches[namespace_of(key), version].append(key)

            for (_namespace, version), batch in batches.items():
                delete = DeleteOp(tuple(batch), version)
                delete.until = until
                with suppress(AccessDenied):  # No retry would succeed, and the node has logged it.
                    yield delete
                self._confirm({key: request_counts[key] for key in batch})

    def _retry_bulk_delete(self, delete_id: _BulkId | _GroupId, until: float) -> Procedure[None]:
        """Send a pending delete by prefix or pattern, unless another thread is sending it."""
        with self._reserve([delete_id], until) as request_counts:
            if not request_counts:
                return

            if isinstance(delete_id, _GroupId):
                delete = self._group_deletes.get(delete_id)
            else:
                delete = self._bulk_deletes.get(delete_id)
            if delete is None:
                return  # Another thread has confirmed it meanwhile.

            with suppress(AccessDenied):  # No retry would succeed, and the node has logged it.
                yield from with_deadline(until, delete.procedure())
            self._confirm(request_counts)

    @contextmanager
    def _reserve[Id: _DeleteId](self, ids: Iterable[Id], until: float) -> Iterator[dict[Id, int]]:
        """Reserve those of the given pending deletes that no other thread is sending.

        A reservation expires at ``until``, because its thread may not exist in a forked child.

        Yields:
            For each reserved delete, how many failed calls have asked for it so far.
        """
        reserved: dict[Id, _PendingDelete] = {}
        with fork_lock():
            now = monotonic()
            for delete_id in ids:
                delete = self.pending.get(delete_id)
                if delete is not None and not delete.is_reserved(now):
                    delete.reserved_until = until
                    reserved[delete_id] = delete
            request_counts = {
                delete_id: delete.request_count for delete_id, delete in reserved.items()
            }

        # End the reservations after a success or a cluster error, but let them expire after a
        # cancellation: the delete may then still be in flight, and could undo a later write.
        try:
            yield request_counts
        except TierclusterError:
            _end_reservations(reserved.values(), until)
            raise
        _end_reservations(reserved.values(), until)

    def _confirm[Id: _DeleteId](self, request_counts: dict[Id, int]) -> None:
        """Stop retrying these deletes, because the cluster has confirmed them.

        Args:
            request_counts: How many failed calls had asked for each delete when it was sent.
        """
        with fork_lock():
            for delete_id, count_when_sent in request_counts.items():
                delete = self.pending.get(delete_id)
                # Keep the delete pending if another call has asked for it since we sent ours. That
                # call may need to remove a value that was written after our delete.
                if delete is None or delete.request_count != count_when_sent:
                    continue

                if isinstance(delete_id, _BulkId):
                    self._bulk_deletes.pop(delete_id, None)
                elif isinstance(delete_id, _GroupId):
                    self._group_deletes.pop(delete_id, None)
                del self.pending[delete_id]


def _group_of(key: bytes) -> _GroupId:
    """Return the group of an encoded key: the key up to and including its first closing brace."""
    if not key:
        return _GroupId(b"")

    namespace_end = 1 + key[0]  # The first byte is the length of the namespace.
    closing_brace = key.find(b"}", namespace_end)
    return _GroupId(key[: closing_brace + 1])


def _end_reservations(deletes: Iterable[_PendingDelete], until: float) -> None:
    """End the reservations with the deadline ``until``. Any other belongs to another thread."""
    with fork_lock():
        for delete in deletes:
            if delete.reserved_until == until:
                delete.reserved_until = None


def _possibly_stale_keys(write: StoreOp | DeleteOp | TouchOp) -> list[bytes]:
    """Return the keys that may still have a value which this failed write should have removed."""
    if isinstance(write, StoreOp):
        if not write.is_set:
            return []  # A conditional write does not promise that the old value is gone.
        new_versions = zip(write.keys, write.versions, strict=False)
        return [key for key, new_version in new_versions if not new_version]

    if isinstance(write, DeleteOp):
        results = zip(write.keys, write.found, strict=True)
        return [key for key, was_deleted in results if not was_deleted]

    # A touch removes values only if it makes them expire at once.
    expires_at_once = write.ttl is not None and write.ttl <= 0
    return list(write.keys) if expires_at_once else []
