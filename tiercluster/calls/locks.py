"""A lock that expires: the procedures for both clients.

It expires after its TTL, so a holder that dies blocks nobody for longer. A holder that stalls may
have lost the lock: the guarded resource should check `fence`, which grows with each acquisition and
extension. Each acquisition is a `Hold`.
"""

from __future__ import annotations

import math
from contextlib import suppress
from hashlib import blake2b

from tiercluster.common.chance import chance
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, LockLost, TierclusterError
from tiercluster.store.operations import PeekOp
from tiercluster.store.steps import Pause, Procedure
from tiercluster.values.keys import Key, encode_key
from tiercluster.values.limits import MAX_TTL_S
from tiercluster.values.numbers import number
from tiercluster.values.serialization import TTL, seconds

from .api import Api
from .holds import Hold

NAME_MARK = b"l"  # prefix of lock names
FIRST_PAUSE_S = 0.01
MAX_PAUSE_S = 0.25
NAME_BYTES = 16
MAX_LATE = 5  # consecutive grants that arrived already expired
MIN_LOCK_S = 0.01


def lock_s(ttl: TTL) -> float:
    """Return a lock's TTL in seconds.

    Raises:
        ValueError: The TTL is missing, infinite, or too short for a round trip.
    """
    if ttl is None or ttl == math.inf:
        raise ValueError("a lock must expire: give it a TTL in seconds")
    return number("a lock's TTL", seconds(ttl) or 0.0, MIN_LOCK_S, MAX_TTL_S)


def wait_s(blocking: bool, timeout: float, usual_s: float | None) -> float | None:
    """Convert the arguments of `threading.Lock.acquire` to seconds, by default ``usual_s``."""
    if timeout == -1:
        return usual_s if blocking else 0.0
    if not blocking:
        raise ValueError("a non-blocking acquire takes no timeout")
    return number("timeout", timeout, 0.0)


class LockState:
    """The state and the procedures behind `Lock` and `AsyncLock`.

    Attributes:
        is_lost: The last acquisition expired or was lost before it was released.
    """

    def __init__(self, api: Api, name: Key, ttl: TTL) -> None:
        """Validate the arguments. Raise InvalidKey for a bad name, ValueError for a bad TTL."""
        # A hash, so that every key is a name, and nodes need the same room for each lock.
        digest = blake2b(encode_key(name), digest_size=NAME_BYTES).digest()
        self.encoded_key = api.space.locks().prefix + NAME_MARK + digest
        self.ttl = lock_s(ttl)
        self.is_lost = False
        self._holds = api.holds
        self._hold: Hold | None = None
        self._late = 0

    @property
    def version(self) -> int:
        """The fencing token; 0 unless the lock is held."""
        return 0 if self._hold is None else self._hold.fence

    def try_acquire(self) -> Procedure[bool]:
        hold = Hold(self._holds, self.encoded_key)
        if not (yield from hold.acquire(self.ttl)):
            return False  # a lock that we may already have stays ours
        if self._hold is not None:
            self._hold.give_up()
        self._hold = hold
        self.is_lost = False
        if monotonic() < hold.ends:
            self._late = 0
            return True
        yield from self.release()
        self._late += 1
        if self._late >= MAX_LATE:
            raise DeadlineExceeded(f"a lock for {self.ttl:g} s expires before it is confirmed")
        return False

    def acquire(self, wait_s: float | None) -> Procedure[bool]:
        """Poll for the lock, and return whether it was acquired.

        Args:
            wait_s: The limit on the sum of the pauses between attempts, or None for no limit.
        """
        if wait_s is not None:
            wait_s = number("wait", wait_s)
        waited = 0.0
        pause = FIRST_PAUSE_S
        while not (yield from self.try_acquire()):
            if wait_s is not None and waited >= wait_s:
                return False
            length = pause * (0.5 + chance.random())
            if wait_s is not None:
                length = min(length, wait_s - waited)
            yield Pause(length)
            waited = waited + length
            pause = min(pause * 1.5, MAX_PAUSE_S)
        return True

    def enter(self, wait_s: float | None, name: Key) -> Procedure[None]:
        if not (yield from self.acquire(wait_s)):
            held = f"still held after {wait_s:g} s" if wait_s else "held"
            raise DeadlineExceeded(f"lock {name!r} is {held} by another client")

    def leave(self, error: BaseException | None, name: Key) -> Procedure[None]:
        """Release the lock at the end of a ``with`` block.

        An ``error`` that the block has raised takes precedence over all errors here.

        Raises:
            LockLost: The lock ended inside the block.
        """
        if error is None:
            yield from self.release()
            if self.is_lost:
                raise LockLost(
                    f"lock {name!r} expired inside its block, or could not be renewed after a node "
                    f"crashed; it was held with ttl={self.ttl:g}: use a longer one, or extend() it"
                )
            return
        with suppress(TierclusterError):  # it is released later
            yield from self.release()

    def release(self) -> Procedure[bool]:
        """Release the lock; True if it was still ours. If this raises, it may be called again."""
        if self._hold is None:
            return False
        was_ours = yield from self._hold.release()
        self._hold = None
        self.is_lost = not was_ours
        return was_ours

    def extend(self, ttl: TTL) -> Procedure[bool]:
        """Hold the lock for ``ttl`` seconds from now (None: the original TTL); False if lost."""
        left = self.ttl if ttl is None else lock_s(ttl)
        hold = self._hold
        if hold is None or not hold.is_wanted:
            return False
        if (yield from hold.extend(left)):
            return True
        self._hold = None
        self.is_lost = True
        with suppress(TierclusterError):  # it is released later
            yield from hold.release()
        return False

    def locked(self) -> Procedure[bool]:
        """Whether anybody holds the lock now, or may hold it after a crash."""
        peek = PeekOp((self.encoded_key,))
        yield peek
        return peek.versions[0] != 0
