"""Invalidations that failed without an error for their caller, remembered until they are confirmed.

    pending --claimed by a write of the key, or by the thread--> deleting --confirmed--> forgotten
       ^--------------------------- no answer -------------------+

Meanwhile this client reads the keys as misses, and writes them only after that delete. The reasons
are in docs/design/calls.md#invalidation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import Any, NamedTuple, TypeVar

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
    Patience,
    PeekOp,
    StoreOp,
    TouchOp,
)
from tiercluster.operations.steps import Pause, Procedure, intercepted, with_deadline
from tiercluster.values.keys import namespace_of

N = TypeVar("N", bound=Hashable)

MAX_KEYS = 100_000  # including tags, whose tokens are stored under keys
MAX_SWEEPS = 100  # every key that is read or written is compared with each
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


@dataclass(slots=True)
class _PendingInvalidation:
    """A delete that the cluster has not confirmed yet.

    Attributes:
        version: The only version to delete; None for any.
        noted: How many failed calls have asked for this delete.
        claimed_until: The deadline of the attempt that is under way, in monotonic seconds.
    """

    version: int | None
    noted: int = 0
    claimed_until: float = 0.0


class Unconfirmed:
    """The deletes that a client must retry, because it has hidden the failure of a write.

    Until the cluster confirms such a delete, this client reads the key as a miss. All threads share
    this object. Without ``remembers`` nothing is recorded, because callers get the errors.
    """

    def __init__(self, *, remembers: bool = False) -> None:
        # By encoded key, or by the name of a sweep.
        self.pending: dict[Hashable, _PendingInvalidation] = {}
        self.is_closed = False
        self._sweeps: dict[Hashable, BulkDelete] = {}
        # Groups are found by a dict lookup, so they count against MAX_KEYS.
        self._groups: dict[Any, BulkDelete] = {}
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
            self.add_pending(
                error, _not_ended(write), write.version if type(write) is DeleteOp else None
            )
            raise

    def add_pending(
        self, error: TierclusterError, keys: Sequence[bytes], version: int | None = None
    ) -> None:
        """Record pending deletes for the keys of a failed write or delete.

        Raises:
            NotRemembered: There is no room for all keys, or the client is closed.
        """
        if not self._remembers or not keys or isinstance(error, NEVER_A_MISS):
            return
        with fork_lock():
            self._check_room_for_keys(error, keys)
            for key in keys:
                self._note(key, version)
        self.retry_soon()

    def add_pending_bulk_delete(
        self, error: TierclusterError, name: Hashable, sweep: BulkDelete
    ) -> None:
        """Record a failed delete by prefix or pattern, to be retried. Raises as `add_pending`."""
        if not self._remembers or isinstance(error, NEVER_A_MISS):
            return
        with fork_lock():
            self._check_room(error, len({name, *self._sweeps}), MAX_SWEEPS, "prefixes and patterns")
            self._sweeps[name] = sweep
            self._note(name, None)
        self.retry_soon()

    def add_pending_group(self, error: TierclusterError, prefix: bytes, sweep: BulkDelete) -> None:
        """Record a failed delete of the keys that share a prefix ending in a ``{tag}``."""
        if not self._remembers or isinstance(error, NEVER_A_MISS):
            return
        with fork_lock():
            name = _group_of(prefix)
            self._check_room_for_keys(error, [name])
            self._groups[name] = sweep
            self._note(name, None)
        self.retry_soon()

    def _check_room_for_keys(self, error: TierclusterError, names: Iterable[Hashable]) -> None:
        count = len(self.pending) - len(self._sweeps) + len(set(names).difference(self.pending))
        self._check_room(error, count, MAX_KEYS, "keys")

    def _check_room(self, error: TierclusterError, count: int, most: int, what: str) -> None:
        if self.is_closed or count > most:
            why = (
                "this client is closed"
                if self.is_closed
                else f"at most {most} {what} can be pending"
            )
            raise NotRemembered(
                f"{error}; the old value may remain and cannot be deleted later ({why}): repeat "
                "this call when the cluster is reachable"
            ) from error

    def _note(self, name: Hashable, version: int | None) -> None:
        invalidation = self.pending.setdefault(name, _PendingInvalidation(version))
        invalidation.version = version if invalidation.version == version else None
        invalidation.noted += 1

    # --- calls while invalidations are pending ----------------------------------------------------

    def hides(self, key: bytes) -> bool:
        """Return whether a pending delete covers the key, which must then read as a miss."""
        if key in self.pending or _group_of(key) in self._groups:
            return True
        return any(sweep.covers(key) for sweep in list(self._sweeps.values()))

    def guarded(self, operation: Operation, timeout: float) -> Procedure[None]:
        """Carry out an operation as if all failed deletes that await a retry had succeeded.

        A read of such a key gives a miss, and a write first completes the delete. All of this takes
        at most ``timeout`` seconds.
        """
        self.retry_soon()  # the child of a fork has no thread yet
        operation.until = min(operation.until, monotonic() + timeout)
        # What to hide is decided before the operation is sent. Otherwise:
        # 1. The owner answers our read with the old value.
        # 2. The thread's delete is confirmed, and is no longer pending.
        # 3. The answer arrives here. Nothing is pending, so the old value would be returned.
        hidden = [index for index, key in enumerate(operation.keys) if self.hides(key)]
        if hidden and operation.is_write:
            keys = [operation.keys[index] for index in hidden]
            flush = self._flush_pending(keys, operation.until)
            yield from intercepted(flush, Operation, partial(_with_patience, operation.patience))
        try:
            yield operation
        finally:
            if isinstance(operation, GetOp | PeekOp):
                for index in hidden:
                    operation.hide(index)

    def _flush_pending(self, keys: Sequence[bytes], until: float) -> Procedure[None]:
        """Perform the pending deletes of these keys, or wait for the callers that are doing so."""
        # Only one caller deletes a key at a time (`_claimed`). Otherwise:
        # 1. The thread sends the pending delete, and it is delayed.
        # 2. A caller that wants to write the key sends that delete too, and it is confirmed.
        # 3. The caller's write is applied and acknowledged.
        # 4. The thread's delete arrives, and removes the new value.
        while True:
            yield from self._delete(keys, until)
            for name, sweep in list(self._sweeps.items()):
                if any(map(sweep.covers, keys)):
                    yield from self._sweep(name, until)
            for name in filter(self._groups.__contains__, map(_group_of, keys)):
                yield from self._sweep(name, until)
            if not any(map(self.hides, keys)):
                return
            if monotonic() >= until:
                raise DeadlineExceeded("an earlier delete of this key is not confirmed yet")
            yield Pause(PAUSE_S)

    # --- retries --------------------------------------------------------------------------------

    def retry_all(self, store: Store, timeout: float) -> Procedure[None]:
        """Retry each failed delete once, allowing ``timeout`` seconds per request or pattern.

        The failure of one node does not prevent the deletes on other nodes.
        """

        def delete_keys(keys: list[bytes]) -> Procedure[None]:
            for at in range(0, len(keys), RETRIED_KEYS):
                yield from self._delete(keys[at : at + RETRIED_KEYS], monotonic() + timeout)

        def delete_groups(prefixes: list[bytes]) -> Procedure[None]:
            for prefix in prefixes:
                yield from self._sweep(_group_of(prefix), monotonic() + timeout)

        keys = [name for name in list(self.pending) if isinstance(name, bytes)]
        yield from store.run_per_node(keys, delete_keys)
        if prefixes := [prefix for (prefix,) in list(self._groups)]:
            yield from store.run_per_node(prefixes, delete_groups)
        for name in list(self._sweeps):
            with suppress(TierclusterError):
                yield from self._sweep(name, monotonic() + timeout)

    def _delete(self, keys: Iterable[bytes], until: float) -> Procedure[None]:
        """Send the pending deletes of these keys, unless another caller is sending them.

        A denied delete is given up: no retry would succeed, and the node has logged it. Each
        namespace gets its own request, because a request is denied as a whole.
        """
        with self._claimed(keys, until) as claims:
            batches = defaultdict[tuple[bytes, int | None], dict[bytes, int]](dict)
            for key, noted in claims.items():
                version = self.pending.get(key, _PendingInvalidation(None)).version
                batches[namespace_of(key), version][key] = noted
            for (_, version), some in batches.items():
                delete = DeleteOp(tuple(some), version)
                delete.until = until
                with suppress(AccessDenied):
                    yield delete
                self._confirm(some)

    def _sweep(self, name: Hashable, until: float) -> Procedure[None]:
        with self._claimed((name,), until) as claims:
            if claims and (sweep := self._sweeps.get(name) or self._groups.get(name)) is not None:
                with suppress(AccessDenied):  # as in `_delete`
                    yield from with_deadline(until, sweep.procedure())
                self._confirm(claims)

    @contextmanager
    def _claimed(self, names: Iterable[N], until: float) -> Iterator[dict[N, int]]:
        """Reserve those of the named pending deletes that no other thread is sending.

        Yield how often each was requested so far, by which `_confirm` detects later requests. A
        reservation expires at ``until``, because its thread may not exist in the child of a fork.
        After a cancellation it is left to expire: the delete may be in flight, and could arrive
        after a later write.
        """
        with fork_lock():
            now = monotonic()
            found = ((name, self.pending.get(name)) for name in names)
            free = {
                name: invalidation
                for name, invalidation in found
                if invalidation and invalidation.claimed_until <= now
            }
            for invalidation in free.values():
                invalidation.claimed_until = until
            claims = {name: invalidation.noted for name, invalidation in free.items()}
        try:
            yield claims
        except TierclusterError:
            _unclaim(free.values(), until)
            raise
        _unclaim(free.values(), until)

    def _confirm(self, claims: dict[N, int]) -> None:
        """Stop retrying these deletes, because the cluster has confirmed them.

        ``claims`` says how many failed calls had asked for each delete when it was sent. A delete
        that was asked for again stays pending, as that call may have begun after it was applied.
        """
        with fork_lock():
            for name, noted in claims.items():
                if name in self.pending and self.pending[name].noted == noted:
                    self._sweeps.pop(name, None)
                    self._groups.pop(name, None)
                    del self.pending[name]


def _with_patience(patience: Patience, operation: Operation) -> Procedure[None]:
    operation.patience = patience
    yield operation


def _group_of(key: bytes) -> tuple[bytes]:
    """Return the name under which a failed delete of the key's ``{tag}`` prefix is recorded.

    The name is the key up to its first closing brace, in a tuple so that it differs from any key.
    """
    return (key[: key.find(b"}", 1 + key[0]) + 1] if key else b"",)


def _unclaim(pending: Iterable[_PendingInvalidation], until: float) -> None:
    with fork_lock():
        for invalidation in pending:
            invalidation.claimed_until = (
                0.0 if invalidation.claimed_until == until else invalidation.claimed_until
            )


def _not_ended(write: StoreOp | DeleteOp | TouchOp) -> list[bytes]:
    """Return the keys whose old values may have survived a failed write, delete or expiry."""
    if isinstance(write, StoreOp):
        left = [write.is_set and not version for version in write.versions]
    elif isinstance(write, DeleteOp):
        left = [not found for found in write.found]
    else:
        left = [write.ttl is not None and write.ttl <= 0] * len(write.keys)
    return list(compress(write.keys, left))
