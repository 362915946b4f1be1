"""Takes, renews and releases the locks of single flight (docs/design/calls.md#locks).

A lock is an ordinary entry with a TTL. Its value is a claim's placeholder, which stores protect
from eviction. It is taken by ADD, renewed by TOUCH, and released by a delete of its version.

    asked --granted--> held --released--> forgotten
      |                 |                     ^
      | no answer       | given up, or the    | a round has deleted the lock if it was ours,
      |                 v release has failed  | or the lock has expired
      '-----------> abandoned ----------------'

A background thread (`LockKeeper` in `client/background.py`) runs the rounds, `LockRegistry.tend`.

A lock can be lost like any other entry. So it saves work, but is no mutual exclusion.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf

from tiercluster.common.chance import chance
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import process
from tiercluster.errors import AccessDenied, TierclusterError
from tiercluster.operations.operations import DeleteOp, GetOp, Mode, OnceStoreOp, PeekOp, TouchOp
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.values.keys import namespace_of
from tiercluster.values.limits import CLAIM_S
from tiercluster.values.serialization import ENVELOPE, claim_placeholder

RENEW_S = 1.0  # between two rounds
ROUND_S = 2.0  # the timeout for a round's renewals, and for its releases
STALLS_PER_ROUND = 10  # how often a round may have to wait for the GIL; see `LockRegistry.tend`
MAX_SLACK_S = 60.0  # the most that such waits add to a round, and to the locks that it renews
MAX_HOLD_S = CLAIM_S  # renewals end when the claim does, without which no result is stored
MAX_ABANDONED = 10_000  # locks waiting to be released; further ones are left to expire


class CacheLock:
    """One attempt to get a lock. The caller's thread and the background thread share it.

    The caller must end a renewed hold on every path, with `release`, `give_up` or `let_expire`.

    Attributes:
        ttl_s: How long the lock lasts after it was granted or last renewed.
        placeholder: The lock's value, whose random token tells it from those of other callers.
        relies_on: The encoded keys of entries that must not be evicted while the lock is renewed.
            The caller may add to the list. It includes the lock: only the hot tier pins entries,
            and that tier may be out of service.
        version: The version of our entry, which renewals keep; 0 if none was stored.
        is_held: The lock was granted, and the caller has neither released it nor given it up.
        has_lapsed: The lock was lost at some time, even if it has been regained.
        asked_at: When the lock was first asked for, in monotonic seconds.
    """

    def __init__(
        self, holds: LockRegistry, encoded_key: bytes, ttl_s: float, *, is_renewed: bool
    ) -> None:
        self._holds = holds
        self.encoded_key = encoded_key
        self.ttl_s = ttl_s
        self.is_renewed = is_renewed
        self.placeholder = claim_placeholder(chance.getrandbits(63))
        self.relies_on = [encoded_key]
        self.version = 0
        self.is_held = False
        self.has_lapsed = False
        self.asked_at = -inf

    def acquire(self) -> Procedure[bool]:
        """Ask for the lock once, and return whether it was granted.

        A free lock is granted even if no tier can store it, since there is nobody to wait for.
        """
        self.asked_at = monotonic()
        try:
            self.is_held = yield from self._add(self.ttl_s)
        except AccessDenied:
            raise
        except BaseException:  # the request may have been applied
            self._holds.release_later(self)
            raise
        if self.is_held and self.is_renewed:
            self._holds.start_renewing(self)
        return self.is_held

    def regain(self, ttl_s: float) -> Procedure[None]:
        """Take a lost lock again if it is free, so that later callers wait for our work."""
        if not self.is_held:
            return
        self.has_lapsed = True
        try:
            yield from self._add(ttl_s)
        finally:
            if not self.is_held:  # the caller's release may have overtaken our request
                self._holds.release_later(self)

    def release(self) -> Procedure[None]:
        """Delete the lock if it is still ours. If this raises, the background thread retries."""
        self.let_expire()
        self.is_held = False
        delete = DeleteOp((self.encoded_key,), self.version)
        try:
            yield delete
        except BaseException:
            self._holds.release_later(self)
            raise
        self.has_lapsed |= not delete.found[0]

    def give_up(self) -> None:
        """Have the background thread release the lock, if it is still held."""
        if self.is_held:
            self.let_expire()
            self.is_held = False
            self._holds.release_later(self)

    def let_expire(self) -> None:
        """Stop renewing the lock, but do not release it."""
        self._holds.stop_renewing(self)

    def _add(self, ttl_s: float) -> Procedure[bool]:
        """Store the lock if it is free, and return whether it was."""
        flags = bytes((ENVELOPE,))
        add = OnceStoreOp(Mode.ADD, (self.encoded_key,), (self.placeholder,), flags, ttl_s)
        yield add
        if add.versions[0] > 0:
            self.version = add.versions[0]
        return add.versions[0] != 0


# For each hold: the process that has it, and the monotonic time at which it is forgotten.
_Tended = dict[CacheLock, tuple[tuple[int, int], float]]
_Duty = Callable[[Sequence[CacheLock]], Procedure[None]]


class LockRegistry:
    """The locks of one client that a background thread has to renew or release.

    While there are any, the client must run `tend` every RENEW_S. This class uses no mutex, so that
    signal handlers may call it. The child of a fork ignores its parent's holds.

    Args:
        wake: Starts the background thread, unless it is running.
    """

    def __init__(self, wake: Callable[[], object] = lambda: None) -> None:
        self._wake = wake
        self._renewed: _Tended = {}
        self._abandoned: _Tended = {}

    def __bool__(self) -> bool:
        return bool(self._renewed or self._abandoned)

    def start_renewing(self, hold: CacheLock) -> None:
        self._renewed[hold] = process(), monotonic() + MAX_HOLD_S
        self._wake()

    def stop_renewing(self, hold: CacheLock) -> None:
        self._renewed.pop(hold, None)

    def release_later(self, hold: CacheLock) -> None:
        """Queue the release of a lock that may be ours; with a long TTL it would stall others."""
        if len(self._abandoned) < MAX_ABANDONED:
            self._abandoned[hold] = process(), monotonic() + hold.ttl_s
            self._wake()

    def maintain(self, stall_s: float = 0.0) -> Procedure[None]:
        """Run one round: renew the held locks and release the abandoned ones, ignoring errors.

        Args:
            stall_s: How long the background thread has just waited for the GIL. If long C calls
                starve the thread, its requests and the locks get correspondingly more time.
        """
        slack_s = min(STALLS_PER_ROUND * stall_s, MAX_SLACK_S)
        yield from _attend(partial(_renew, slack_s), self._renewed, ROUND_S + slack_s)
        yield from self.release_abandoned(ROUND_S + slack_s)

    def release_abandoned(self, timeout_s: float) -> Procedure[None]:
        """Try once to release the abandoned locks, ignoring errors."""
        return _attend(self._release, self._abandoned, timeout_s)

    def _release(self, holds: Sequence[CacheLock]) -> Procedure[None]:
        """Delete the locks that have our placeholders, whose versions we may never have learned."""
        yield (peek := PeekOp([hold.encoded_key for hold in holds], with_heads=True))
        for hold, head, version in zip(holds, peek.heads, peek.versions, strict=True):
            if head == hold.placeholder:
                yield DeleteOp((hold.encoded_key,), version)
            self._abandoned.pop(hold, None)


def _attend(duty: _Duty, tended: _Tended, timeout_s: float) -> Procedure[None]:
    if holds := _pruned(tended):
        with suppress(TierclusterError):
            yield from with_deadline(monotonic() + timeout_s, _where_allowed(duty, holds))


def _pruned(tended: _Tended) -> list[CacheLock]:
    """Remove the holds whose time is over or that a fork has inherited, and return the rest."""
    for hold, (holder, until) in tended.copy().items():
        if holder != process() or monotonic() >= until:
            tended.pop(hold, None)
    return list(tended.copy())


def _renew(slack_s: float, holds: Sequence[CacheLock]) -> Procedure[None]:
    """Restart the TTL of these locks, and retake those that were lost.

    A holder whose lock has lapsed may prolong that of its successor. That does no harm, since both
    are computing the value that the others wait for.

    Also read the entries that the work relies on, because a full cache evicts those that are
    neither pinned nor read.
    """
    ttl_s = max(hold.ttl_s for hold in holds) + slack_s
    yield (touch := TouchOp([hold.encoded_key for hold in holds], ttl_s))
    for hold, is_found in zip(holds, touch.found, strict=True):
        if not is_found:
            yield from hold.regain(ttl_s)
    if encoded_keys := [key for hold in holds for key in hold.relies_on]:
        yield GetOp(tuple(dict.fromkeys(encoded_keys)))


def _where_allowed(duty: _Duty, holds: Sequence[CacheLock]) -> Procedure[None]:
    """Renew or release these locks, by ``duty``, in all namespaces where the client still may.

    One forbidden namespace makes a node deny the whole request, so a denied request is repeated for
    each namespace separately.
    """
    try:
        yield from duty(holds)
    except AccessDenied:
        for name in dict.fromkeys(namespace_of(hold.encoded_key) for hold in holds):
            with suppress(AccessDenied):
                yield from duty([hold for hold in holds if namespace_of(hold.encoded_key) == name])
