"""`get_or_set`: one caller computes a missing value while the others wait.

    not found --> ask for the lock --granted--> make it, cache it, give the lock back
                    ^     |
      there is none |     | another has it
                    |     v
                    +-- look again, and again ----> found
                          |
                          +--> its holder left nothing, or it takes too long: make it, too

A holder that fails, or whose value cannot be cached, reports it by a second lock, named after its
own. Otherwise the waiting callers would try one after another, each for as long as the first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any

from xxhash import xxh3_128_digest

from tiercluster.cluster.client.near_cache.copies import FOREVER
from tiercluster.cluster.client.session.operations import OnceStoreOp, PeekOp
from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.protocol.keys import Key
from tiercluster.cluster.protocol.messages import Mode
from tiercluster.cluster.protocol.serialization import (
    NO_NOTES,
    RAW_FLAGS,
    TTL,
    Default,
    Notes,
    checked_tags,
)

from .api import Api
from .holds import Hold
from .steps import Just, Make, Pause, Script, with_deadline

MAKER_MARK = b"m"  # prefix of lock names
FAILED_MARK = b"f"  # prefix of the marker that a holder left no value
FAILED_S = 5.0  # lifetime of that marker; waiting callers poll every MAX_PAUSE_S
MAKER_LOCK_S = 10.0  # default time allowed for computing a value
MIN_MAKER_LOCK_S = 0.05  # a lock shorter than a round trip would be requested forever
MAX_MAKER_LOCK_S = 86_400.0
PAUSE_S = 0.02  # between checks for a value that another client is making
MAX_PAUSE_S = 0.2


def get_or_set(
    api: Api,
    key: Key,
    make: Any,
    ttl: TTL | Default,
    lock: bool | float | None,
    tags: Iterable[Key] = (),
) -> Script[Any]:
    """The cached value, or one that is made now; ValueError for an invalid ``lock``."""
    wire, lock_s = api.space.wire(key), lock_seconds(lock)
    api.ttl_of(ttl)  # raises for an invalid TTL before the value is made
    tags, late = checked_tags(tags), last_wait(api)
    found = yield from api.cached(wire)
    if found is not None:
        return found.value
    return (yield from make_missing(Making(api, key, make, ttl, tags), lock_s, late))


def last_wait(api: Api) -> float:
    """The monotonic time at which a call that starts now stops waiting for other clients."""
    return api.end_of_call() if api.options.swallows else FOREVER


def prolonged_wait(late: float, lock_s: float) -> float:
    """`last_wait`, and the time of a maker's lock if the cluster has answered before it."""
    return late + lock_s if monotonic() < late else late


class Making:
    """Makes a value and caches it. ``allows``: which values are cached; ``notes_cost``: whether to
    store how long it took. ``is_kept``: whether the value is cached; ``is_overtaken``: it is not,
    only because its key has changed meanwhile."""

    is_overtaken = False

    def __init__(
        self,
        api: Api,
        key: Key,
        make: Any,
        ttl: TTL | Default,
        tags: Sequence[Key] = (),
        allows: Callable[[Any], bool] = lambda _: True,
        notes_cost: bool = False,
    ) -> None:
        self.api, self.wire, self.is_kept = api, api.space.wire(key), False
        self._key, self._make, self._ttl, self._tags = key, make, ttl, tags
        self._allows, self._notes_cost = allows, notes_cost

    def value(self) -> Script[Any]:
        # The tokens of the tags are read before the value is computed. Otherwise:
        # 1. We read the old price from the database.
        # 2. Another client changes the price, and invalidates its tag.
        # 3. We read the tag's new token, and store the old price with it, as valid.
        notes = (yield from self._notes()) if self._tags else NO_NOTES
        began = monotonic()
        value = (yield Make(self._make)) if callable(self._make) else self._make
        if notes is not None and self._notes_cost:
            notes = notes._replace(cost_s=monotonic() - began)
        self.is_kept = (
            notes is not None and self._allows(value) and (yield from self._keep(value, notes))
        )
        return value

    def _keep(self, value: Any, notes: Notes) -> Script[bool]:
        return self.api.fill(self._key, value, self._ttl, notes)

    def _notes(self) -> Script[Notes | None]:
        """None: the value cannot be cached, because its tags cannot be read."""
        notes = self.api.tags.notes(self._tags, self.api.end_of_call())
        return (yield from self.api.best_effort(notes, None))


def make_missing(making: Making, lock_s: float, late: float) -> Script[Any]:
    """Make a missing value. With ``lock_s`` only one of many callers does so, and the others wait
    until ``late``."""
    if lock_s:
        return (yield from _OneOfMany(making, lock_s, late).value())
    return (yield from making.value())


def lock_name(api: Api, wire: bytes) -> bytes:
    """The name of the lock for computing this key's value."""
    return api.space.locks().prefix + MAKER_MARK + xxh3_128_digest(wire)


def failure_name(api: Api, wire: bytes, fence: int) -> bytes:
    """The name of the lock that says that this holder of `lock_name` left no value."""
    return api.space.locks().prefix + FAILED_MARK + xxh3_128_digest(wire) + b"%d" % fence


class _OneOfMany:
    """One of many callers, only one of which should compute the value. It stops waiting for the
    others at ``late`` (monotonic seconds)."""

    def __init__(self, making: Making, lock_s: float, late: float) -> None:
        self._making, self._api, self._wire = making, making.api, making.wire
        self._lock_s, self._late = lock_s, late
        self._lock = lock_name(self._api, self._wire)

    def value(self) -> Script[Any]:
        holder, pause = 0, PAUSE_S
        while monotonic() < self._late:
            made = None if holder else (yield from self._try_under_lock())
            if made is not None:
                return made.value
            yield Pause(min(pause, max(self._late - monotonic(), 0.0)))
            pause = min(pause * 1.5, MAX_PAUSE_S)
            found = yield from with_deadline(self._late, self._api.cached(self._wire))
            if found is not None:
                return found.value
            peek = self._api.or_miss(self._peek_lock(holder), (0, False))
            holder, has_failed = yield from with_deadline(self._late, peek)
            if has_failed:
                break
        return (yield from self._making.value())

    def _peek_lock(self, holder: int) -> Script[tuple[int, bool]]:
        """The version of the lock in force (0: it is free), and whether ``holder`` left no
        value."""
        peek = PeekOp((self._lock, failure_name(self._api, self._wire, holder)))
        yield peek
        return peek.versions[0], peek.versions[1] > 0

    def _try_under_lock(self) -> Script[Just | None]:
        """Make the value if we get the lock. None: another caller has it, or may have it by
        now."""
        hold = Hold(self._api.holds, self._lock)
        until = monotonic() + self._lock_s  # the earliest end: it runs from its grant
        asked = self._api.or_miss(hold.acquire(self._lock_s), -1)
        version = yield from with_deadline(self._late, asked)
        if version < 0:  # the cluster failed, so there is no lock
            return Just((yield from self._making.value()))
        return (yield from self._make_under(hold, until)) if version else None

    def _make_under(self, hold: Hold, until: float) -> Script[Just | None]:
        """Make the value under our lock. From ``until`` (monotonic seconds) on, the lock may have
        ended and another caller makes the value."""
        try:
            found = yield from self._api.cached(self._wire)  # may have been set meanwhile
            if found is not None or monotonic() >= until:
                yield from self._release(hold)
                return found
            value = yield from self._making.value()
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException as error:
            yield from self._release(hold, has_failed=isinstance(error, Exception))
            raise
        could_keep = self._making.is_kept or self._making.is_overtaken
        yield from self._release(hold, has_failed=not could_keep)
        return Just(value)

    def _release(self, hold: Hold, *, has_failed: bool = False) -> Script[None]:
        end = monotonic() + self._api.options.timeout
        try:
            with suppress(TierclusterError):
                if has_failed:
                    failure = failure_name(self._api, self._wire, hold.fence)
                    yield from with_deadline(end, try_lock(failure, FAILED_S))
                yield from with_deadline(end, hold.release())
        finally:
            hold.give_up()


def try_lock(name: bytes, lock_s: float) -> Script[int]:
    """Ask for a lock that is left to expire, and that a crash may end early. Returns its version if
    we get it; 0: another caller has it."""
    add = OnceStoreOp(Mode.ADD, (name,), (b"",), RAW_FLAGS, lock_s)
    yield add
    return add.versions[0]


def lock_seconds(lock: bool | float | None) -> float:
    """The seconds of a maker's lock; 0: none is wanted. ValueError for an invalid ``lock``."""
    if not lock:
        return 0.0
    if lock is True:
        return MAKER_LOCK_S
    if not isinstance(lock, int | float) or not MIN_MAKER_LOCK_S <= lock <= MAX_MAKER_LOCK_S:
        raise ValueError(
            f"lock must be True or {MIN_MAKER_LOCK_S:g} to {MAX_MAKER_LOCK_S:g} s, not {lock!r}"
        )
    return float(lock)
