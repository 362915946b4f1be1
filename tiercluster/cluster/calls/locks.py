"""A lock that expires: scripts for both clients.

The lock is an entry that can be deleted or extended only with the version that its holder has. It
expires after its TTL, so a holder that dies blocks nobody for longer. A holder that stalls may have
lost the lock: the guarded resource should check `fence`, which grows with each acquisition and
extension.
"""

from __future__ import annotations

import math
import random
from contextlib import suppress
from time import monotonic

from tiercluster.cluster.errors import DeadlineExceeded, InvalidKey, LockLost, TierclusterError
from tiercluster.cluster.keys import Key, encode_key
from tiercluster.cluster.numbers import number
from tiercluster.cluster.serialization import RAW_FLAGS, TTL, seconds
from tiercluster.cluster.session.operations import DeleteOp, OnceStoreOp, PeekOp
from tiercluster.cluster.wire import MAX_TTL_S, Mode

from .scripts import Api, ends_at
from .steps import Pause, Script

NAME_MARK = b"l"  # prefix of lock names
FIRST_PAUSE_S = 0.01
LONGEST_PAUSE_S = 0.25
MAX_NAME_BYTES = 1023
MAX_LATE = 5  # consecutive grants that arrived already expired
MIN_LOCK_S = 0.01


def lock_s(ttl: TTL) -> float:
    """The lock's TTL in seconds. ValueError if it is missing or too short for a round trip."""
    if ttl is None or ttl == math.inf:
        raise ValueError("a lock must expire: give it a TTL in seconds")
    return number("a lock's TTL", seconds(ttl) or 0.0, MIN_LOCK_S, MAX_TTL_S)


def wait_s(blocking: bool, timeout: float, usual_s: float | None) -> float | None:
    """The seconds to wait, from the arguments of `threading.Lock.acquire`; ``usual_s`` is the
    default."""
    if timeout == -1:
        return usual_s if blocking else 0.0
    if not blocking:
        raise ValueError("a non-blocking acquire takes no timeout")
    return number("timeout", timeout, 0.0)


class LockState:
    """The state of a lock: its key, and the version it holds (0: none). ``is_lost``: the last lock
    ended before it was released."""

    def __init__(self, api: Api, name: Key, ttl: TTL) -> None:
        """InvalidKey for an invalid name; ValueError for a TTL that `lock_s` rejects."""
        encoded = encode_key(name)
        if len(encoded) > MAX_NAME_BYTES:
            raise InvalidKey(
                f"a lock's name must be 1 to {MAX_NAME_BYTES} bytes, not {len(encoded)}"
            )
        self.wire = api.space.locks().prefix + NAME_MARK + encoded
        self.ttl = lock_s(ttl)
        self.version = 0
        self.is_lost = False
        self._late = 0

    def try_acquire(self) -> Script[bool]:
        add = OnceStoreOp(Mode.ADD, (self.wire,), (b"",), RAW_FLAGS, self.ttl)
        until = ends_at(self.ttl)
        yield add
        if not add.versions[0]:
            return False  # a lock that we may already have stays ours
        self.version, self.is_lost = add.versions[0], False
        if monotonic() < until:
            self._late = 0
            return True
        yield from self.release()
        self._late += 1
        if self._late >= MAX_LATE:
            raise DeadlineExceeded(f"a lock for {self.ttl:g} s expires before it is confirmed")
        return False

    def acquire(self, wait_s: float | None) -> Script[bool]:
        """Try until the lock is ours or ``wait_s`` seconds of pauses have passed; None: no
        limit."""
        if wait_s is not None:
            wait_s = number("wait", wait_s)
        waited, pause = 0.0, FIRST_PAUSE_S
        while not (yield from self.try_acquire()):
            if wait_s is not None and waited >= wait_s:
                return False
            length = pause * (0.5 + random.random())
            if wait_s is not None:
                length = min(length, wait_s - waited)
            yield Pause(length)
            waited, pause = waited + length, min(pause * 1.5, LONGEST_PAUSE_S)
        return True

    def enter(self, wait_s: float | None, name: Key) -> Script[None]:
        if not (yield from self.acquire(wait_s)):
            raise DeadlineExceeded(f"lock {name!r} was held by another client for {wait_s:g} s")

    def leave(self, error: BaseException | None, name: Key) -> Script[None]:
        """End a ``with`` block. LockLost if the lock ended inside it. An ``error`` that the block
        raised takes precedence over all errors here."""
        if error is None:
            yield from self.release()
            if self.is_lost:
                raise LockLost(f"lock {name!r} expired inside its block; it was held with "
                               f"ttl={self.ttl:g}: use a longer one, or extend() it")  # fmt: skip
            return
        with suppress(TierclusterError):  # the lock will expire
            yield from self.release()

    def release(self) -> Script[bool]:
        """Release the lock; True if it was still ours."""
        if not self.version:
            return False
        version, self.version = self.version, 0
        delete = DeleteOp((self.wire,), version)
        yield delete
        self.is_lost = not delete.found[0]
        return delete.found[0]

    def extend(self, ttl: TTL) -> Script[bool]:
        """Hold the lock for ``ttl`` seconds from now (None: the original TTL); False if lost."""
        left = self.ttl if ttl is None else lock_s(ttl)
        if not self.version:
            return False
        cas = OnceStoreOp(Mode.CAS, (self.wire,), (b"",), RAW_FLAGS, left, self.version)
        until = ends_at(left)
        yield cas
        self.version = cas.versions[0] if monotonic() < until else 0
        self.is_lost = self.version == 0
        return not self.is_lost

    def locked(self) -> Script[bool]:
        """Whether anybody holds the lock now."""
        peek = PeekOp((self.wire,))
        yield peek
        return peek.versions[0] != 0
