"""The locks that a client holds, and the work that they need between its calls.

    asked for --granted--> held --released, or the asking failed--> given up --the owner has said
                           |  ^                                                 that it is gone-->
                           renewed, while it would last longer than LOCK_GRACE_S

An owner keeps a lock for its whole TTL, renewed or not. Renewals are for the owner that follows a
crash: it grants nothing for LOCK_GRACE_S, and takes back the locks that their holders renew.
Only the renewals of a `RollingHold` move the end of its lock.

A hold has a random number, by which it can be released even if its grant was never seen. Requests
with that number may be repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from secrets import randbits
from weakref import WeakSet

from tiercluster.cluster.protocol.messages import CLAIM, LOCK_GRACE_S, Mode
from tiercluster.cluster.session.operations import GetOp, LockOp
from tiercluster.cluster.session.steps import Procedure, with_deadline
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import process
from tiercluster.errors import NotRemembered, TierclusterError

RENEW_S = 1.0  # between two rounds; a lock is renewed once its last confirmation is this old
ROUND_S = 2.0  # for the answers of one round
STALLS = 10  # how often a round may have to wait for the interpreter
MAX_SLACK_S = 60.0  # by which that prolongs a round, and the rolling locks that it renews
PARTING_S = 0.25  # that a cancelled call, or a closing client, spends on giving locks back
MIN_S = 0.001  # to renew for: a lock that has just ended here may be being extended
MAX_GIVEN_UP = 10_000  # waiting for their owner; further ones are left to expire
EXTEND_TRIES = 3  # each further one follows a change of owner, or an extension of unknown outcome


class Hold:
    """One attempt to get a lock, and the lock if it was granted. Times are monotonic seconds.

    ``sure_until``: no other client can have the lock before then, whatever fails. ``is_lost``:
    another may have had it. The caller's thread and the one that runs `Holds.tend` share a hold."""

    def __init__(self, holds: Holds, encoded_key: bytes) -> None:
        self._holds, self.encoded_key = holds, encoded_key
        self._number = randbits(62) + 1
        self._term = 0, -inf  # fence and end: one value, so that a renewal reads both or neither
        self.sure_until = self.confirmed_at = -inf
        self.is_wanted, self.is_lost = True, False
        self._is_refused = False  # even after it was lost: renewals are in vain
        self._was_held = False  # when it was given up
        self._lands_by = -inf  # until then, a request that takes the lock may still be applied
        self._gone_by = -inf  # by then it has expired, whichever requests were applied
        self._freed_at = -inf  # when the last release that was answered was sent

    @property
    def fence(self) -> int:
        """0 unless the lock is held."""
        return self._term[0] if self.is_wanted and not self.is_lost else 0

    @property
    def ends(self) -> float:
        return self._term[1]

    @property
    def was_freed(self) -> bool:
        """Whether a release was answered. A request that is late may still undo it."""
        return self._freed_at > -inf

    def needs_care(self, now: float) -> bool:
        if self.is_wanted:
            return not self._is_refused and max(now, self.sure_until) < self.ends
        return self._freed_at <= self._lands_by and now < self._gone_by

    # --- calls ----------------------------------------------------------------------------------

    def acquire(self, ttl: float) -> Procedure[int]:
        """Ask once. Returns the fence; 0: another client has the lock."""
        try:
            return (yield from self._grant(Mode.ADD, ttl))
        except BaseException as error:
            yield from self._release_if_cancelled(error)
            raise
        finally:
            if not self.fence:
                self.give_up()  # an owner that died before it answered may have granted it

    def extend(self, ttl: float) -> Procedure[bool]:
        """Whether the lock was still ours, and lasts ``ttl`` from the request now."""
        for _ in range(EXTEND_TRIES):
            if not self.fence:
                break
            if (yield from self._grant(Mode.CAS, ttl)):
                return monotonic() < self.ends and not self.is_lost
            if (now := monotonic()) >= self.ends:
                break
            until = min(now + ROUND_S, self.sure_until if now < self.sure_until else inf)
            [fence] = yield from renew([self], until)
            self._term = fence, self.ends
        return False

    def release(self) -> Procedure[bool]:
        """Whether the lock was ours to the end. If this raises, it is released later."""
        self._want_no_more()
        try:
            yield from renew([self], inf)
        except BaseException as error:
            yield from self._release_if_cancelled(error)
            raise
        finally:
            self.give_up()
        return self._was_held and not self.is_lost

    def give_up(self) -> None:
        """Leave it to `Holds` to release the lock, if there may be one."""
        self._want_no_more()
        self._holds.note(self)

    def let_expire(self) -> None:
        """Keep the lock until the end that it has now."""

    def _want_no_more(self) -> None:
        if self.is_wanted:
            self._was_held, self.is_wanted = monotonic() < self.sure_until, False

    def _release_if_cancelled(self, error: BaseException) -> Procedure[None]:
        """A call that is cancelled releases at once, because its process may be about to end."""
        self._want_no_more()
        if not isinstance(error, TierclusterError | GeneratorExit) and self.needs_care(monotonic()):
            with suppress(TierclusterError):
                yield from renew([self], monotonic() + PARTING_S)

    def _grant(self, mode: Mode, ttl: float) -> Procedure[int]:
        began, fence = monotonic(), self._term[0]
        asked = LockOp(
            mode, [self.encoded_key], [CLAIM.pack(self._number, fence, False)], [ttl], fence
        )
        # An extension that shortens the lock may be applied without our knowledge.
        self._term = fence, min(self.ends, began + ttl)
        self.sure_until = min(self.sure_until, self.ends)
        may_go_out = False
        try:
            yield asked
        except BaseException as error:
            # The thread of a shared session may be about to send what its caller has just given up.
            may_go_out = not isinstance(error, TierclusterError) and asked.until < inf
            raise
        finally:
            is_unknown = may_go_out or asked.sends > (asked.answers[0] is not None)
            if is_unknown:
                self._lands_by = max(self._lands_by, asked.until)
            if is_unknown or asked.answers[0]:
                self._gone_by = max(self._gone_by, asked.until + ttl)
        if fence := asked.answers[0] or 0:
            self._term = fence, began + ttl
            self._confirmed(began, began + ttl)
            self._holds.note(self)
        return fence

    def _confirmed(self, at: float, ends: float) -> None:
        self.confirmed_at = at
        self.sure_until = min(at + LOCK_GRACE_S, ends, self.ends)

    # --- its part of a renewal ------------------------------------------------------------------

    def claim(self, now: float, until: float) -> tuple[bytes, float]:
        """What to send, and the seconds that are left; 0 releases the lock.

        A lock that is lost is put back all the same, because its holder works on until it learns
        that."""
        fence = self._term[0]
        if not self.is_wanted:
            return CLAIM.pack(self._number, fence, False), 0.0
        ends = self._renewed_end(until)
        self._lands_by = max(self._lands_by, until)
        self._gone_by = max(self._gone_by, until + ends - now)
        # After ``sure_until`` we only ask whether the lock is still there. Otherwise:
        # 1. Its owner crashes, and we are silent for longer than LOCK_GRACE_S.
        # 2. The next owner grants it to another client, and crashes too.
        # 3. The third owner knows neither grant, and takes our lock back.
        # We would never learn that another client has had it meanwhile.
        may_put_back = self.is_lost or until <= self.sure_until
        return CLAIM.pack(self._number, fence, may_put_back), max(ends - now, MIN_S)

    def _renewed_end(self, until: float) -> float:
        return self.ends

    def note_answer(self, fence: int | None, at: float, left_s: float) -> None:
        """The answer to the `claim` made ``at``; None: there was none."""
        if fence is not None and not left_s:
            self._freed_at = max(self._freed_at, at)
            self._was_held |= fence != 0
        elif fence:
            self._confirmed(at, at + left_s)
        elif fence is not None and self.is_wanted:  # else the release has overtaken it
            self._is_refused, self.is_lost = self.is_lost, True


class RollingHold(Hold):
    """A hold for work of unknown length: each renewal makes the lock last its TTL again, for up to
    ``longest_s`` in all. So it ends one TTL after its process has died. Its user must end it on
    every path, at least with `give_up`.

    ``relies_on``: the wire keys of entries without which the work is in vain; the list may grow.
    ``has_lapsed``: the lock was lost at some time, even if it is ours again."""

    def __init__(
        self, holds: Holds, encoded_key: bytes, longest_s: float, relies_on: Sequence[bytes]
    ) -> None:
        super().__init__(holds, encoded_key)
        self.relies_on, self.has_lapsed = relies_on, False
        self._ttl, self._rolls_until = 0.0, monotonic() + longest_s

    def acquire(self, ttl: float) -> Procedure[int]:
        self._ttl = ttl
        return super().acquire(ttl)

    def needs_care(self, now: float) -> bool:
        return now < self._rolls_until if self.is_wanted else super().needs_care(now)

    def let_expire(self) -> None:
        self._rolls_until = -inf

    def regain(self, until: float) -> Procedure[None]:
        """Take a lost lock again if it is free: the work goes on, and nobody need begin it anew.
        ``until``: that of the round which has found it lost, so that a release outlasts this."""
        if self.is_wanted and self.is_lost:
            self.has_lapsed = True
            if (yield from with_deadline(until, self._grant(Mode.ADD, self._ttl))):
                self.is_lost = False

    def _renewed_end(self, until: float) -> float:
        return until - ROUND_S + self._ttl  # with the slack of this round: the next may need it

    def _confirmed(self, at: float, ends: float) -> None:
        self._term = self._term[0], ends
        super()._confirmed(at, ends)


def renew(holds: Sequence[Hold], until: float) -> Procedure[list[int]]:
    """Renew those that are wanted and release the others, with one message for each owner. Returns
    the fence that each has there, or 0."""
    now = monotonic()
    claims, ttls = zip(*(hold.claim(now, until) for hold in holds), strict=True)
    asked = LockOp(Mode.REPLACE, [hold.encoded_key for hold in holds], claims, ttls)
    asked.until = until
    try:
        yield asked
    finally:  # the other owners' answers count even if one is dead
        for hold, fence, left_s in zip(holds, asked.answers, ttls, strict=True):
            hold.note_answer(fence, now, left_s)
    return [fence or 0 for fence in asked.answers]


def _roll(holds: Sequence[RollingHold], until: float) -> Procedure[None]:
    """Renew the locks, regain those that are lost, and read what the work relies on: a full cache
    evicts what nobody reads."""
    yield from renew(holds, until)
    for hold in holds:
        yield from hold.regain(until)
    if encoded_keys := tuple(
        {encoded_key: None for hold in holds for encoded_key in hold.relies_on}
    ):
        read = GetOp(encoded_keys)
        read.until = until
        yield read


class Holds:
    """The holds of a client that need renewing or releasing. Somebody must run `tend` each RENEW_S
    while there are any; ``wake`` tells it that there is one more, and whether that is urgent.

    It takes no lock, so that signal handlers may use it. The child of a fork leaves its parent's
    holds alone."""

    def __init__(
        self,
        wake: Callable[[bool], object] = lambda _: None,
        report: Callable[[TierclusterError, str], object] = lambda *_: None,
    ) -> None:
        """``report`` gets an error, and its consequence, for each hold that finds no room."""
        self._wake, self._report = wake, report
        self._dropped = WeakSet[Hold]()
        self._wanted: dict[Hold, tuple[int, int]] = {}  # each with its process
        self._given_up: dict[Hold, tuple[int, int]] = {}

    def __bool__(self) -> bool:
        return bool(self._wanted or self._given_up)

    def note(self, hold: Hold) -> None:
        """The state of a hold has changed."""
        if not hold.is_wanted:
            self._wanted.pop(hold, None)
        if not hold.needs_care(monotonic()):
            return
        if hold.is_wanted:
            self._wanted[hold] = process()
            self._wake(False)
        elif hold not in self._given_up:
            self._release_later(hold)

    def _release_later(self, hold: Hold) -> None:
        if len(self._given_up) < MAX_GIVEN_UP:
            self._given_up[hold] = process()
            self._wake(not hold.was_freed)
        elif hold not in self._dropped:
            self._dropped.add(hold)
            error = NotRemembered(f"at most {MAX_GIVEN_UP} locks can wait to be released")
            self._report(error, "this one is left to expire")

    def tend(self, stall_s: float = 0.0) -> Procedure[None]:
        """One round. Raises nothing: what was not answered is sent again in the next.

        ``stall_s``: how long this thread has just waited for the interpreter. Beside a function
        that makes one long call into C after another, it waits so long after each system call, and
        would never get a request out within ROUND_S."""
        now = monotonic()
        due = [h for h in self._ours(self._wanted, now) if now - h.confirmed_at >= RENEW_S]
        fixed = [hold for hold in due if not isinstance(hold, RollingHold)]
        if holds := fixed + self._ours(self._given_up, now):
            with suppress(TierclusterError):
                yield from renew(holds, now + ROUND_S)
        if rolling := [hold for hold in due if isinstance(hold, RollingHold)]:
            slack_s = min(STALLS * stall_s, MAX_SLACK_S)
            with suppress(TierclusterError):
                yield from _roll(rolling, monotonic() + ROUND_S + slack_s)
        for hold in due:
            self.note(hold)  # if it was released meanwhile, this round may have put it back

    def last_round(self) -> Procedure[None]:
        """For a client that closes. Held locks stay for their TTL."""
        if holds := self._ours(self._given_up, monotonic()):
            with suppress(TierclusterError):
                yield from renew(holds, monotonic() + PARTING_S)

    def _ours(self, holds: dict[Hold, tuple[int, int]], now: float) -> list[Hold]:
        """Remove those that need nothing from this process, and return the rest."""
        ours = process()
        for hold, whose in holds.copy().items():
            if whose != ours or not hold.needs_care(now):
                holds.pop(hold, None)
                if whose == ours:
                    self.note(hold)  # it may have been extended since the look at it
        return list(holds.copy())
