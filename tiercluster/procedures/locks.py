"""Locks that are stored in the cache, so that only one caller computes a missing value.

A lock is an ordinary entry with a TTL. Its value is encoded as a claim, which stores protect
from eviction. It is taken by ADD, renewed by TOUCH, and released by a delete of its version.

    asked --granted--> held --released--> forgotten
      |                 |                     ^
      | no answer       | given up, or the    | a round has deleted the lock if it was ours,
      |                 v release has failed  | or the lock has expired
      '-----------> abandoned ----------------'

A background thread (`LockKeeper` in `client/background.py`) calls `LockRegistry.maintain` every
second. One such call is a *round*.

A lock can be lost like any other entry. So it saves work, but does not guarantee mutual exclusion.
See docs/design/calls.md#locks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import NamedTuple

from tiercluster.common.chance import chance
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import process
from tiercluster.errors import AccessDenied, TierclusterError
from tiercluster.operations.operations import (
    UNSTORED,
    DeleteOp,
    GetOp,
    Mode,
    OnceStoreOp,
    PeekOp,
    TouchOp,
)
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.values.encodings import ENVELOPE
from tiercluster.values.envelopes import encode_claim
from tiercluster.values.keys import namespace_of
from tiercluster.values.limits import CLAIM_S

RENEW_S = 1.0  # between two rounds
ROUND_S = 2.0  # the timeout for a round's renewals, and for its releases
STALLS_PER_ROUND = 10  # how often a round may have to wait for the GIL
MAX_SLACK_S = 60.0  # the most that such waits add to a round, and to the locks that it renews
MAX_HOLD_S = CLAIM_S  # renewals end when the claim does, without which no result is stored
MAX_ABANDONED = 10_000  # locks waiting to be released; further ones are left to expire


class CacheLock:
    """One attempt to get a lock. The caller's thread and the background thread share it.

    If the lock is renewed, every code path must end in `release`, `give_up` or `let_expire`.

    Attributes:
        ttl_s: How long the lock lasts after it was granted or last renewed.
        is_renewed: The background thread renews the lock for as long as it is held.
        value: The lock's value, with a random token that identifies it as ours.
        relies_on: The encoded keys of entries that must not be evicted while the lock is renewed.
            The caller may add to the list. It includes the lock: only the hot tier pins entries,
            and that tier may be out of service.
        version: The version of our entry, which renewals keep; 0 if none was stored.
        is_held: The lock was granted, and the caller has neither released it nor given it up.
        has_lapsed: The lock was lost at some time, even if it has been regained.
        asked_at: When the lock was first asked for, in monotonic seconds.
    """

    def __init__(
        self, registry: LockRegistry, encoded_key: bytes, ttl_s: float, *, is_renewed: bool
    ) -> None:
        self._registry = registry
        self.encoded_key = encoded_key
        self.ttl_s = ttl_s
        self.is_renewed = is_renewed
        self.value = encode_claim(chance.getrandbits(63))
        self.relies_on = [encoded_key]

        self.version = 0
        self.is_held = False
        self.has_lapsed = False
        self.asked_at = -inf

    def acquire(self) -> Procedure[bool]:
        """Try once to take the lock, and return whether that succeeded.

        A free lock is granted even if the cache has no room for it, as there is nobody to wait for.
        """
        self.asked_at = monotonic()
        try:
            self.is_held = yield from self._store_if_free(self.ttl_s)
        except AccessDenied:
            raise  # The lock was certainly not stored.
        except BaseException:
            # The lock may have been stored although we got no answer, and would block others.
            self._registry.release_later(self)
            raise

        if self.is_held and self.is_renewed:
            self._registry.start_renewing(self)
        return self.is_held

    def regain(self, ttl_s: float) -> Procedure[None]:
        """Take a lost lock again if it is free, so that later callers wait for our work."""
        if not self.is_held:
            return  # The lock is missing because the caller has just released it.

        self.has_lapsed = True
        try:
            yield from self._store_if_free(ttl_s)
        finally:
            # Queue a second release if the caller's came meanwhile: our write may have undone it.
            if not self.is_held:
                self._registry.release_later(self)

    def release(self) -> Procedure[None]:
        """Delete the lock if it is still ours. If this raises, the background thread retries."""
        self._registry.stop_renewing(self)
        self.is_held = False

        delete = DeleteOp((self.encoded_key,), version=self.version)
        try:
            yield delete
        except BaseException:
            self._registry.release_later(self)
            raise

        was_still_ours = delete.found[0]
        if not was_still_ours:
            self.has_lapsed = True

    def give_up(self) -> None:
        """Have the background thread release the lock, if it is still held."""
        if self.is_held:
            self.let_expire()
            self.is_held = False
            self._registry.release_later(self)

    def let_expire(self) -> None:
        """Stop renewing the lock, but do not release it."""
        self._registry.stop_renewing(self)

    def _store_if_free(self, ttl_s: float) -> Procedure[bool]:
        """Store the lock's entry unless the key has one, and return whether the lock was free."""
        flags = bytes((ENVELOPE,))
        add = OnceStoreOp(Mode.ADD, (self.encoded_key,), (self.value,), flags, ttl_s)
        yield add

        version = add.versions[0]
        if version == 0:
            return False  # Another caller holds the lock.
        if version != UNSTORED:  # The lock is free even if the cache had no room for our entry.
            self.version = version
        return True


class _Registration(NamedTuple):
    """Which process has registered a lock, and the monotonic time at which it is forgotten."""

    owner_process: tuple[int, int]
    expires_at: float


_Registrations = dict[CacheLock, _Registration]
_LockAction = Callable[[Sequence[CacheLock]], Procedure[None]]  # renews or releases locks


class LockRegistry:
    """The locks of one client that a background thread has to renew or release.

    While there are any, the client must run `maintain` every RENEW_S. This class uses no mutex, so
    that signal handlers may call it. A forked child ignores its parent's locks.

    Args:
        wake: Starts the background thread, unless it is running.
    """

    def __init__(self, wake: Callable[[], object] = lambda: None) -> None:
        self._wake = wake
        self._renewed: _Registrations = {}
        self._abandoned: _Registrations = {}

    def __bool__(self) -> bool:
        return bool(self._renewed or self._abandoned)

    def start_renewing(self, lock: CacheLock) -> None:
        self._renewed[lock] = _Registration(process(), expires_at=monotonic() + MAX_HOLD_S)
        self._wake()

    def stop_renewing(self, lock: CacheLock) -> None:
        self._renewed.pop(lock, None)

    def release_later(self, lock: CacheLock) -> None:
        """Queue the release of a lock that may be ours, so that others need not wait for it."""
        if len(self._abandoned) < MAX_ABANDONED:
            self._abandoned[lock] = _Registration(process(), expires_at=monotonic() + lock.ttl_s)
            self._wake()

    def maintain(self, stall_s: float = 0.0) -> Procedure[None]:
        """Renew the held locks and release the abandoned ones, once, ignoring errors.

        Args:
            stall_s: How long the background thread has just waited for the GIL. If long C calls
                starve the thread, its requests and the locks get correspondingly more time.
        """
        extra_time_s = min(STALLS_PER_ROUND * stall_s, MAX_SLACK_S)
        timeout_s = ROUND_S + extra_time_s

        renew = partial(_renew_locks, extra_ttl_s=extra_time_s)
        yield from _apply_best_effort(renew, self._renewed, timeout_s)
        yield from self.release_abandoned(timeout_s)

    def release_abandoned(self, timeout_s: float) -> Procedure[None]:
        """Try once to release the abandoned locks, ignoring errors."""
        return _apply_best_effort(self._delete_if_ours, self._abandoned, timeout_s)

    def _delete_if_ours(self, locks: Sequence[CacheLock]) -> Procedure[None]:
        """Delete the entries of these abandoned locks, unless another caller has taken them."""
        # We may never have learned a lock's version, so we recognize our entry by its value.
        peek = PeekOp([lock.encoded_key for lock in locks], with_heads=True)
        yield peek

        for lock, stored_value, version in zip(locks, peek.heads, peek.versions, strict=True):
            if stored_value == lock.value:
                yield DeleteOp((lock.encoded_key,), version=version)
            self._abandoned.pop(lock, None)


def _apply_best_effort(
    action: _LockAction, registrations: _Registrations, timeout_s: float
) -> Procedure[None]:
    """Renew or release the registered locks, by running ``action`` on them. Ignore any failure."""
    _drop_stale_registrations(registrations)
    locks = list(registrations.copy())  # Other threads may be changing the dict.
    if not locks:
        return

    deadline = monotonic() + timeout_s
    with suppress(TierclusterError):  # The background thread tries again in a second.
        yield from with_deadline(deadline, _apply_where_permitted(action, locks))


def _drop_stale_registrations(registrations: _Registrations) -> None:
    """Forget the locks whose time is over, and those that were inherited through a fork."""
    for lock, registration in registrations.copy().items():
        if registration.owner_process != process() or monotonic() >= registration.expires_at:
            registrations.pop(lock, None)


def _renew_locks(locks: Sequence[CacheLock], *, extra_ttl_s: float) -> Procedure[None]:
    """Restart the TTL of these locks, and retake those that were lost."""
    # Renew all locks in one request, without checking that they are still ours. Prolonging another
    # holder's lock does no harm, since both of us are computing the value that others wait for.
    ttl_s = max(lock.ttl_s for lock in locks) + extra_ttl_s
    touch = TouchOp([lock.encoded_key for lock in locks], ttl_s)
    yield touch

    for lock, still_exists in zip(locks, touch.found, strict=True):
        if not still_exists:
            yield from lock.regain(ttl_s)

    # Read the entries that the computations rely on, so that a full cache does not evict them.
    needed_keys = [key for lock in locks for key in lock.relies_on]
    if needed_keys:
        distinct_keys = tuple(dict.fromkeys(needed_keys))
        yield GetOp(distinct_keys)


def _apply_where_permitted(action: _LockAction, locks: Sequence[CacheLock]) -> Procedure[None]:
    """Run ``action`` on these locks, skipping namespaces that the client may no longer access."""
    try:
        yield from action(locks)
    except AccessDenied:
        # One forbidden namespace makes a node deny the whole request, so try each one separately.
        locks_by_namespace: dict[bytes, list[CacheLock]] = {}
        for lock in locks:
            locks_by_namespace.setdefault(namespace_of(lock.encoded_key), []).append(lock)

        for namespace_locks in locks_by_namespace.values():
            with suppress(AccessDenied):
                yield from action(namespace_locks)
