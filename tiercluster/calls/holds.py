"""The client's side of cluster-wide locks: acquiring, renewing and releasing them.

`Client.lock` and single flight both use a `Hold` for each attempt to get a lock. Between the
caller's own calls, a background thread (`LockKeeper` in `client/background.py`) runs rounds of
`Holds.tend`, which renew held locks and retry releases. `node/peers/locks.py` is the other side.

    requested --granted--> held --release, or give_up--> given up --release confirmed--> forgotten
        '--refused, or no answer---------------------------^

A lock's owner (the node that owns its slot) keeps it for its whole TTL, renewed or not. Renewals
matter if that node crashes: the next owner grants no lock for LOCK_GRACE_S, and in that time
restores the locks that their holders renew. So a lock is renewed only while it would outlast that
grace period. Only the renewals of a `RollingHold` also prolong the lock.

Each hold has a random holder id. With it, requests can safely be repeated, and a lock can be
released even if the answer that granted it was lost.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from secrets import randbits
from typing import TypeVar
from weakref import WeakSet

from tiercluster.common.clock import monotonic
from tiercluster.common.threads import process
from tiercluster.errors import AccessDenied, NotRemembered, TierclusterError
from tiercluster.store.operations import CLAIM, LOCK_GRACE_S, GetOp, LockOp, Mode
from tiercluster.store.steps import Procedure, with_deadline
from tiercluster.values.keys import namespace_of

H = TypeVar("H", bound="Hold")

RENEW_S = 1.0  # between background passes (rounds); locks unconfirmed for so long are renewed
ROUND_S = 2.0  # the timeout for the requests of one round
STALLS_PER_ROUND = 10  # how often a round may have to wait for the GIL; see `Holds.tend`
MAX_SLACK_S = 60.0  # the most that such waits add to a round, and to the rolling locks it renews
QUICK_RELEASE_S = 0.25  # the timeout for a release by a cancelled call or a closing client
MIN_RENEWAL_S = 0.001  # not 0, which would release an expired lock that is just being extended
MAX_GIVEN_UP = 10_000  # locks waiting to be released; further ones are left to expire
EXTEND_TRIES = 3  # a retry is needed after a change of owner, or an extension of unknown outcome


class Hold:
    """One attempt to get a lock, and the state of that lock if it was granted.

    The caller's thread and the background thread share a hold. Times are monotonic seconds.

    Attributes:
        is_wanted: The caller has neither released the lock nor given it up.
        is_lost: The owner has answered that the lock is not ours, so another client may have had
            it.
        confirmed_at: When the last request that the owner confirmed was sent.
        safe_until: No other client can get the lock before this time, even if the owner crashes.
    """

    def __init__(self, holds: Holds, encoded_key: bytes) -> None:
        self._holds = holds
        self.encoded_key = encoded_key
        self._holder_id = randbits(62) + 1
        self._fence_and_end = 0, -inf  # one value, so that no thread sees half an update
        self.safe_until = self.confirmed_at = -inf
        self.is_wanted = True
        self.is_lost = False
        self._is_refused = False  # the owner would not restore the lost lock: stop renewing
        self._was_held = False  # the lock was still ours when it was released or given up
        self._in_flight_until = -inf  # a request that takes the lock may be applied until then
        self._expired_by = -inf  # the lock has expired by then, whichever requests were applied
        self._released_at = -inf  # when the last answered release was sent

    @property
    def fence(self) -> int:
        """The fencing token, which is the lock's version at its owner; 0 unless it is held."""
        return self._fence_and_end[0] if self.is_wanted and not self.is_lost else 0

    @property
    def ends(self) -> float:
        """When the lock expires. The TTL is counted from the request, so this errs early."""
        return self._fence_and_end[1]

    @property
    def was_released(self) -> bool:
        """Whether the node that keeps the lock has answered a request to release it.

        An earlier request that was delayed may still take the lock again.
        """
        return self._released_at > -inf

    def needs_upkeep(self, now: float) -> bool:
        """Whether the background thread still has to renew or release this lock.

        A held lock needs renewals while it lasts beyond ``safe_until``. A lock that was given up
        needs releasing until it has surely expired, or until the owner has answered a release that
        no delayed request can undo.
        """
        if self.is_wanted:
            return not self._is_refused and max(now, self.safe_until) < self.ends
        return self._released_at <= self._in_flight_until and now < self._expired_by

    # --- calls ----------------------------------------------------------------------------------

    def acquire(self, ttl: float) -> Procedure[int]:
        """Ask for the lock once, and return its fencing token, or 0 if it was not granted.

        Unless the lock was granted, this object is finished. A background thread releases the lock
        if the node may have granted it without our knowledge.
        """
        try:
            return (yield from self._request_lock(Mode.ADD, ttl))
        except BaseException as error:
            yield from self._release_if_cancelled(error)
            raise
        finally:
            if not self.fence:
                self.give_up()  # an owner that died before it answered may have granted it

    def extend(self, ttl: float) -> Procedure[bool]:
        """Make the lock last ``ttl`` seconds from now; False if it is no longer ours.

        An extension is a compare-and-set on the fence. It also fails if the lock is ours under a
        fence that we do not know yet, so a renewal fetches the current fence for another try.
        """
        for _ in range(EXTEND_TRIES):
            if not self.fence:
                break
            if (yield from self._request_lock(Mode.CAS, ttl)):
                return monotonic() < self.ends and not self.is_lost
            if (now := monotonic()) >= self.ends:
                break
            until = min(now + ROUND_S, self.safe_until if now < self.safe_until else inf)
            [fence] = yield from renew([self], until)
            self._fence_and_end = fence, self.ends
        return False

    def release(self) -> Procedure[bool]:
        """Release the lock, and return whether it was ours until now.

        If this raises, the background thread retries the release.
        """
        self._mark_unwanted()
        try:
            yield from renew([self], inf)
        except BaseException as error:
            yield from self._release_if_cancelled(error)
            raise
        finally:
            self.give_up()
        return self._was_held and not self.is_lost

    def give_up(self) -> None:
        """Stop using the lock, without any I/O.

        The background thread releases the lock if it may have been granted.
        """
        self._mark_unwanted()
        self._holds.note(self)

    def let_expire(self) -> None:
        """Stop renewing a lock whose TTL is restarted periodically, but do not release it.

        This does nothing here, because only the subclass `RollingHold` restarts its TTL.
        """

    def _claim(self, fence: int, *, may_put_back: bool = False) -> bytes:
        """Encode this holder's id and its fencing token ``fence`` as the value of a lock request.

        ``may_put_back`` lets a node accept the renewal of a lock that it does not know, shortly
        after the previous node's locks were lost.
        """
        return CLAIM.pack(self._holder_id, fence, may_put_back)

    def _mark_unwanted(self) -> None:
        if self.is_wanted:
            self._was_held = monotonic() < self.safe_until
            self.is_wanted = False

    def _release_if_cancelled(self, error: BaseException) -> Procedure[None]:
        """Try briefly to release the lock right away, after a cancellation or an interrupt.

        The process may exit before the background thread can release it. After a cluster error the
        release is left to that thread, and after GeneratorExit no more I/O is possible.
        """
        self._mark_unwanted()
        if not isinstance(error, TierclusterError | GeneratorExit) and self.needs_upkeep(
            monotonic()
        ):
            with suppress(TierclusterError):
                yield from renew([self], monotonic() + QUICK_RELEASE_S)

    def _request_lock(self, mode: Mode, ttl: float, is_punctual: bool = False) -> Procedure[int]:
        """Send a request to take (ADD) or extend (CAS) the lock; return its fencing token, or 0.

        A request that was not answered may still be applied. This records until when, so that the
        background thread keeps releasing an abandoned lock for long enough. With ``is_punctual``, a
        slow connection does not postpone the request's deadline.
        """
        began = monotonic()
        fence = self._fence_and_end[0]
        asked = LockOp(mode, [self.encoded_key], [self._claim(fence)], [ttl], fence)
        asked.is_punctual = is_punctual
        # An extension that shortens the lock may be applied without our knowledge.
        self._fence_and_end = fence, min(self.ends, began + ttl)
        self.safe_until = min(self.safe_until, self.ends)
        may_go_out = is_denied = False
        try:
            yield asked
        except AccessDenied:
            is_denied = True  # a release would be denied too, so none is scheduled
            raise
        except BaseException as error:
            # The caller was cancelled, but a shared session's thread may still send the request.
            may_go_out = not isinstance(error, TierclusterError) and asked.until < inf
            raise
        finally:
            answered = 0 if asked.answers[0] is None else 1
            is_unknown = may_go_out or asked.sends > answered
            if is_unknown:
                self._in_flight_until = max(self._in_flight_until, asked.until)
            if (is_unknown and not is_denied) or asked.answers[0]:
                self._expired_by = max(self._expired_by, asked.until + ttl)
        if fence := asked.answers[0] or 0:
            self._fence_and_end = fence, began + ttl
            self._confirmed(began, began + ttl)
            self._holds.note(self)
        return fence

    def _confirmed(self, at: float, ends: float) -> None:
        """Record that the node keeping the lock has confirmed a request sent at time ``at``.

        The lock is then safe for LOCK_GRACE_S, or until it expires. Even if that node crashes now,
        its successor grants no lock for that long.
        """
        self.confirmed_at = at
        self.safe_until = min(at + LOCK_GRACE_S, ends, self.ends)

    # --- this hold's part in `renew` --------------------------------------------------------------

    def prepare_renewal(self, now: float, until: float) -> tuple[bytes, float]:
        """Return the value and TTL to send in a renewal. A TTL of 0 releases the lock.

        This also records that the request is in flight until the deadline ``until``.

        The owner is asked to restore even a lost lock, because the caller goes on working until it
        notices the loss.
        """
        fence = self._fence_and_end[0]
        if not self.is_wanted:
            return self._claim(fence), 0.0
        ends = self._renewed_end(until)
        self._in_flight_until = max(self._in_flight_until, until)
        self._expired_by = max(self._expired_by, until + ends - now)
        # After ``safe_until`` we only ask whether the lock is still there. Otherwise:
        # 1. Its owner crashes, and we are silent for longer than LOCK_GRACE_S.
        # 2. The next owner grants it to another client, and crashes too.
        # 3. The third owner knows neither grant, and takes our lock back.
        # We would never learn that another client has had it meanwhile.
        may_put_back = self.is_lost or until <= self.safe_until
        return self._claim(fence, may_put_back=may_put_back), max(ends - now, MIN_RENEWAL_S)

    def _renewed_end(self, until: float) -> float:
        """When the lock is to expire after a renewal with the deadline ``until``."""
        return self.ends

    def note_answer(self, fence: int | None, at: float, left_s: float) -> None:
        """Record a node's answer to a request that renews or releases this lock.

        Args:
            fence: The lock's fencing token; 0 if the lock was not ours, None if no answer came.
            at: When the request was sent.
            left_s: The TTL in the request; 0 for a release.
        """
        if fence is not None and not left_s:
            self._released_at = max(self._released_at, at)
            self._was_held |= fence != 0
        elif fence:
            self._confirmed(at, at + left_s)
        elif fence is not None and self.is_wanted:  # if unwanted, our own release came first
            self._is_refused = self.is_lost
            self.is_lost = True


class RollingHold(Hold):
    """A lock that is renewed during work of unknown length, such as a cached function's run.

    Each renewal restarts the lock's TTL, for up to ``longest_s`` in all. So the lock lasts as long
    as the work, but expires one TTL after its process has died. The caller must end the hold on
    every path, at least with `give_up`, or it keeps being renewed.

    Attributes:
        relies_on: The encoded keys of entries that must not be evicted during the work. The caller
            may add to the list.
        has_lapsed: The lock was lost at some time, even if it has been regained.
    """

    def __init__(
        self, holds: Holds, encoded_key: bytes, longest_s: float, relies_on: Sequence[bytes]
    ) -> None:
        super().__init__(holds, encoded_key)
        self.relies_on = relies_on
        self.has_lapsed = False
        self._ttl = 0.0
        self._rolls_until = monotonic() + longest_s

    def acquire(self, ttl: float) -> Procedure[int]:
        self._ttl = ttl
        return super().acquire(ttl)

    def needs_upkeep(self, now: float) -> bool:
        return now < self._rolls_until if self.is_wanted else super().needs_upkeep(now)

    def let_expire(self) -> None:
        self._rolls_until = -inf

    def regain(self, until: float) -> Procedure[None]:
        """Retake a lost lock if it is free, so that nobody duplicates the work that runs here.

        Args:
            until: The deadline of the background renewal that found the lock lost. A concurrent
                release is repeated until then, so it also undoes this request.
        """
        if self.is_wanted and self.is_lost:
            self.has_lapsed = True
            request = self._request_lock(Mode.ADD, self._ttl, is_punctual=True)
            if (yield from with_deadline(until, request)):
                self.is_lost = False

    def _renewed_end(self, until: float) -> float:
        return until - ROUND_S + self._ttl  # includes this round's slack, for the next round

    def _confirmed(self, at: float, ends: float) -> None:
        self._fence_and_end = self._fence_and_end[0], ends
        super()._confirmed(at, ends)


def renew(holds: Sequence[Hold], until: float) -> Procedure[list[int]]:
    """Renew the locks that are still in use and release the others, in one message per node.

    Returns:
        Each lock's fencing token at its owner, or 0 if the lock is not ours.
    """
    now = monotonic()
    claims, ttls = zip(*(hold.prepare_renewal(now, until) for hold in holds), strict=True)
    asked = LockOp(Mode.REPLACE, [hold.encoded_key for hold in holds], claims, ttls)
    asked.until = until
    asked.is_punctual = any(ttls)  # the holds rely on this deadline, so it must not move
    try:
        yield asked
    finally:  # the other owners' answers count even if one is dead
        for hold, fence, left_s in zip(holds, asked.answers, ttls, strict=True):
            hold.note_answer(fence, now, left_s)
    return [fence or 0 for fence in asked.answers]


def _renew_rolling(holds: Sequence[RollingHold], until: float) -> Procedure[None]:
    """Restart the TTL of locks that guard running work, and retake those that were lost.

    Also read the entries that their work relies on, because a full cache evicts entries that nobody
    reads.
    """
    yield from renew(holds, until)
    for hold in holds:
        yield from hold.regain(until)
    if encoded_keys := tuple(
        {encoded_key: None for hold in holds for encoded_key in hold.relies_on}
    ):
        read = GetOp(encoded_keys)
        read.until = until
        yield read


def _where_allowed(
    renewal: Callable[[Sequence[H], float], Procedure[object]], holds: Sequence[H], until: float
) -> Procedure[None]:
    """Call ``renewal`` to renew or release these locks, and ignore cluster errors.

    One forbidden namespace makes a node deny the whole request, so a denied request is repeated for
    each namespace separately.
    """
    with suppress(TierclusterError):
        try:
            yield from renewal(holds, until)
        except AccessDenied:
            for name in dict.fromkeys(namespace_of(hold.encoded_key) for hold in holds):
                with suppress(AccessDenied):
                    in_namespace = [
                        hold for hold in holds if namespace_of(hold.encoded_key) == name
                    ]
                    yield from renewal(in_namespace, until)


class Holds:
    """The locks of one client that a background thread has to renew or release.

    While there are any, the client must run `tend` every RENEW_S. This class uses no mutex, so that
    signal handlers may call it. The child of a fork ignores its parent's holds.
    """

    def __init__(
        self,
        wake: Callable[[bool], object] = lambda _: None,
        report: Callable[[TierclusterError, str], object] = lambda *_: None,
    ) -> None:
        """Start without any locks.

        Args:
            wake: Wakes the background thread for a lock; with True, the thread should act at once.
            report: Gets an error and its consequence for each release beyond MAX_GIVEN_UP.
        """
        self._wake = wake
        self._report = report
        self._dropped = WeakSet[Hold]()
        self._wanted: dict[Hold, tuple[int, int]] = {}  # each with the process that holds it
        self._given_up: dict[Hold, tuple[int, int]] = {}

    def __bool__(self) -> bool:
        return bool(self._wanted or self._given_up)

    def note(self, hold: Hold) -> None:
        """Queue a lock whose state has changed for background renewal or release, if needed."""
        if not hold.is_wanted:
            self._wanted.pop(hold, None)
        if not hold.needs_upkeep(monotonic()):
            return
        if hold.is_wanted:
            self._wanted[hold] = process()
            self._wake(False)  # noqa: FBT003 - a callback without parameter names; not urgent
        elif hold not in self._given_up:
            self._release_later(hold)

    def _release_later(self, hold: Hold) -> None:
        """Queue a release. If the queue is full, report once that the lock is left to expire."""
        if len(self._given_up) < MAX_GIVEN_UP:
            self._given_up[hold] = process()
            self._wake(not hold.was_released)
        elif hold not in self._dropped:
            self._dropped.add(hold)
            error = NotRemembered(f"at most {MAX_GIVEN_UP} locks can wait to be released")
            self._report(error, "this one is left to expire")

    def tend(self, stall_s: float = 0.0) -> Procedure[None]:
        """Renew the locks that are due, and release those that their callers have abandoned.

        The background thread calls this periodically, so cluster errors are ignored. ``stall_s`` is
        how long that thread has just waited for the GIL. If long C calls starve it, the renewals of
        locks that guard running work get a correspondingly later deadline.
        """
        now = monotonic()
        due = [h for h in self._prune(self._wanted, now) if now - h.confirmed_at >= RENEW_S]
        fixed = [hold for hold in due if not isinstance(hold, RollingHold)]
        if holds := fixed + self._prune(self._given_up, now):
            yield from _where_allowed(renew, holds, now + ROUND_S)
        if rolling := [hold for hold in due if isinstance(hold, RollingHold)]:
            slack_s = min(STALLS_PER_ROUND * stall_s, MAX_SLACK_S)
            yield from _where_allowed(_renew_rolling, rolling, monotonic() + ROUND_S + slack_s)
        for hold in due:
            self.note(hold)  # if it was released meanwhile, this round may have restored the lock

    def last_round(self) -> Procedure[None]:
        """Try briefly to send the pending releases of locks, because the client is closing.

        Locks that are still held stay until their TTL ends.
        """
        if holds := self._prune(self._given_up, monotonic()):
            yield from _where_allowed(renew, holds, monotonic() + QUICK_RELEASE_S)

    def _prune(self, holds: dict[Hold, tuple[int, int]], now: float) -> list[Hold]:
        """Remove the locks that need no more renewing or releasing, and return the rest.

        Locks that this process has inherited through a fork are removed too.
        """
        ours = process()
        for hold, holder in holds.copy().items():
            if holder != ours or not hold.needs_upkeep(now):
                holds.pop(hold, None)
                if holder == ours:
                    self.note(hold)  # another thread may have extended it since the check
        return list(holds.copy())
