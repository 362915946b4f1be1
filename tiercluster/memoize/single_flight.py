"""`get_or_set`: one caller computes a missing value while the others wait.

    not found --> ask for the lock --granted--> make it, cache it, give the lock back
                    ^     |
      there is none |     | another has it
                    |     v
                    +-- look again, and again ----> found
                          |
                          +--> its holder left nothing, or the cluster is gone: make it, too

A holder that fails, or whose value cannot be cached, reports it by a second lock, named after its
own. Otherwise the waiting callers would try one after another, each for as long as the first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from math import inf
from typing import Any, TypeVar

from xxhash import xxh3_128_digest

from tiercluster.calls.api import Api
from tiercluster.calls.holds import Hold, RollingHold
from tiercluster.cluster.near_cache.copies import FOREVER
from tiercluster.cluster.protocol.messages import Mode
from tiercluster.cluster.session.operations import OnceStoreOp, PeekOp
from tiercluster.cluster.session.steps import Compute, Just, Pause, Procedure, with_deadline
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, LockLost, NoQuorum, TierclusterError, Unavailable
from tiercluster.values.keys import Key
from tiercluster.values.serialization import (
    NO_METADATA,
    RAW_FLAGS,
    TTL,
    Default,
    Metadata,
    checked_tags,
)

T = TypeVar("T")

SINGLE_FLIGHT_MARK = b"m"  # prefix of lock names
FAILED_MARK = b"f"  # prefix of the marker that a holder left no value
FAILED_S = 5.0  # lifetime of that marker; waiting callers poll every MAX_PAUSE_S
SINGLE_FLIGHT_LOCK_S = 10.0  # for which the lock of ``lock=True`` outlasts its last renewal
MIN_SINGLE_FLIGHT_LOCK_S = 0.05  # a lock shorter than a round trip would be requested forever
MAX_SINGLE_FLIGHT_LOCK_S = 86_400.0  # for which any lock is held, renewed or not
RETRY_TIMEOUT_S = 10.0  # of a waiting caller with a cluster that fails; longer than a failover
PAUSE_S = 0.02  # between checks for a value that another client is making
MAX_PAUSE_S = 0.2
STORE_AGAIN_S = 0.5  # between a holder's tries to store its value
LAPSED = (
    f"a single-flight lock could not be renewed for {SINGLE_FLIGHT_LOCK_S:g} s. If the function "
    "blocks other threads for that long, use a fixed duration: lock=SECONDS"
)

_outer: ContextVar[tuple[Hold, ...]] = ContextVar("holds of the functions we are in", default=())


@dataclass(frozen=True, slots=True)
class SingleFlightLock:
    """The ``lock`` of a call. It lasts ``ttl_s``, and is renewed if ``longest_s`` is more."""

    ttl_s: float
    longest_s: float

    def hold(self, loader: Loader) -> Hold:
        """A new hold, which becomes that of ``loader``."""
        holds, name = loader.api.holds, lock_name(loader.api, loader.encoded_key)
        if self.longest_s > self.ttl_s:
            loader.hold = RollingHold(holds, name, self.longest_s, loader.relies_on)
        else:
            loader.hold = Hold(holds, name)
        return loader.hold


RENEWED = SingleFlightLock(SINGLE_FLIGHT_LOCK_S, MAX_SINGLE_FLIGHT_LOCK_S)


def get_or_set(
    api: Api,
    key: Key,
    compute: Any,
    ttl: TTL | Default,
    lock: bool | float | None,
    tags: Iterable[Key] = (),
) -> Procedure[Any]:
    """The cached value, or one that is made now; ValueError for an invalid ``lock``."""
    encoded_key, flight_lock = api.space.encode_key(key), single_flight_lock(lock)
    api.ttl_of(ttl)  # raises for an invalid TTL before the value is made
    tags, late = checked_tags(tags), last_wait(api)
    found = yield from api.cached(encoded_key)
    if found is not None:
        return found.value
    return (yield from load_missing(Loader(api, key, compute, ttl, tags), flight_lock, late))


def last_wait(api: Api) -> float:
    """The monotonic time by which the cluster must answer a call that starts now, or it waits for
    no other client."""
    return api.end_of_call() if api.options.swallows else FOREVER


class Loader:
    """Makes a value and caches it. ``allows``: which values are cached; ``records_cost``: whether
    to store how long it took. ``is_kept``: whether the value is cached; ``is_overtaken``: it is
    not, only because its key has changed meanwhile; ``is_unprepared``: it is not, because the
    cluster failed before it was begun. ``relies_on``: the wire keys that must not be evicted until
    then. ``holds_lock``: it has the lock, and has missed under it."""

    is_overtaken = is_unprepared = holds_lock = False
    hold: Hold | None = None

    def __init__(
        self,
        api: Api,
        key: Key,
        compute: Any,
        ttl: TTL | Default,
        tags: Sequence[Key] = (),
        allows: Callable[[Any], bool] = lambda _: True,
        records_cost: bool = False,
    ) -> None:
        self.api, self.encoded_key, self.is_kept = api, api.space.encode_key(key), False
        self._key, self._compute, self._ttl, self._tags = key, compute, ttl, tags
        self._allows, self._records_cost = allows, records_cost
        self.relies_on: list[bytes] = []

    def value(self) -> Procedure[Any]:
        # The tokens of the tags are read before the value is computed. Otherwise:
        # 1. We read the old price from the database.
        # 2. Another client changes the price, and invalidates its tag.
        # 3. We read the tag's new token, and store the old price with it, as valid.
        metadata = (yield from self._metadata()) if self._tags else NO_METADATA
        self.is_unprepared = metadata is None
        if metadata is not None:
            self.relies_on += self.api.tags.encode_keys(tag for tag, _ in metadata.tokens)
        began = monotonic()
        value = (
            (yield Compute(self._compute, self._inside))
            if callable(self._compute)
            else self._compute
        )
        cost_s = monotonic() - began
        if metadata is not None and self._records_cost:
            metadata = metadata._replace(cost_s=cost_s)
        if metadata is not None and self._allows(value):
            self.is_kept = yield from self.api.best_effort(
                self._keep(value, metadata, cost_s), False
            )
        return value

    def can_prepare(self) -> Procedure[bool]:
        """Whether a caller that began now would get further than one that `is_unprepared`."""
        return not self._tags or (yield from self._metadata()) is not None

    @contextmanager
    def _inside(self) -> Iterator[None]:
        token = _outer.set((*_outer.get(), self.hold) if self.hold else _outer.get())
        try:
            yield
        finally:
            with suppress(ValueError):  # an abandoned task is closed in another context
                _outer.reset(token)

    def _keep(self, value: Any, metadata: Metadata, cost_s: float) -> Procedure[bool]:
        """While others wait, a failover is sat out, or all of them would make the value again. But
        not for longer than that would take."""
        is_awaited = self.holds_lock and isinstance(self.hold, RollingHold)
        timeout_s, until = min(cost_s, RETRY_TIMEOUT_S) if is_awaited else 0.0, inf
        while True:
            try:
                return (yield from self._store(value, metadata, is_again=until < inf))
            except (Unavailable, DeadlineExceeded, NoQuorum):
                until = min(until, monotonic() + timeout_s)
                if monotonic() + STORE_AGAIN_S > until or self.api.is_closed:
                    raise
            yield Pause(STORE_AGAIN_S)

    def _store(self, value: Any, metadata: Metadata, *, is_again: bool) -> Procedure[bool]:
        if is_again and (yield from self.api.exists(self._key)):  # ours after all, or a newer one
            return True
        return (yield from self.api.put(self._key, value, self._ttl, metadata, is_fill=True))

    def _metadata(self) -> Procedure[Metadata | None]:
        """None: the value cannot be cached, because its tags cannot be read."""
        metadata = self.api.tags.metadata(self._tags)
        return (yield from self.api.best_effort(metadata, None))


def load_missing(loader: Loader, lock: SingleFlightLock | None, late: float) -> Procedure[Any]:
    """Make a missing value. With ``lock`` only one of many callers does so. The others wait for as
    long after ``late`` (see `last_wait`) as one of them may take."""
    if lock is not None and monotonic() < late:
        return (yield from SingleFlight(loader, lock, late + lock.longest_s).value())
    return (yield from loader.value())


def lock_name(api: Api, encoded_key: bytes) -> bytes:
    """The name of the lock for computing this key's value."""
    return api.space.locks().prefix + SINGLE_FLIGHT_MARK + xxh3_128_digest(encoded_key)


def failure_name(api: Api, encoded_key: bytes, fence: int) -> bytes:
    """The name of the lock that says that this holder of `lock_name` left no value."""
    return api.space.locks().prefix + FAILED_MARK + xxh3_128_digest(encoded_key) + b"%d" % fence


class SingleFlight:
    """One of many callers, only one of which should compute the value. It stops waiting for the
    others at ``late`` (monotonic seconds)."""

    def __init__(self, loader: Loader, lock: SingleFlightLock, late: float) -> None:
        self._loader, self._api, self._encoded_key = loader, loader.api, loader.encoded_key
        self._lock, self._late = lock, late
        self._holder = 0  # the version of the lock when it was last seen; 0: it was free
        self._retry_until = -inf

    def value(self) -> Procedure[Any]:
        pause = PAUSE_S
        while monotonic() < self._late:
            found = None if self._holder else (yield from self._try_under_lock())
            if found is None and (left := self._late - monotonic()) > 0:
                yield Pause(min(pause, left))
                pause = min(pause * 1.5, MAX_PAUSE_S)
                found = yield from self._tolerating_outage(self._look())
            if found is not None:
                return found.value
        return (yield from self._loader.value())

    def _tolerating_outage(self, procedure: Procedure[T]) -> Procedure[T | None]:
        """None if the cluster fails. That ends the wait, as ``on_error`` says, if it has never
        answered or has failed for RETRY_TIMEOUT_S. Otherwise one failover would end the wait of
        all."""
        try:
            result = yield from with_deadline(self._late, procedure)
        except TierclusterError as error:
            self._retry_until = min(self._retry_until, monotonic() + RETRY_TIMEOUT_S)
            if monotonic() >= min(self._retry_until, self._late) or self._api.is_closed:
                if not self._api.swallows(error):
                    raise
                self._late = -inf
            return None
        self._retry_until = inf
        return result

    def _look(self) -> Procedure[Just | None]:
        """The value, if it is there by now. The wait ends if the holder has left none, or is a
        function that has called us."""
        if (found := (yield from self._api.cached(self._encoded_key))) is not None:
            return found
        api, encoded_key = self._api, self._encoded_key
        peek = PeekOp(
            (name := lock_name(api, encoded_key), failure_name(api, encoded_key, self._holder))
        )
        yield peek
        self._holder = peek.versions[0]
        is_ours = any(
            one.encoded_key == name and one.fence == self._holder > 0 for one in _outer.get()
        )
        if is_ours or peek.versions[1] > 0:
            self._late = -inf
        return None

    def _try_under_lock(self) -> Procedure[Just | None]:
        """Make the value if we get the lock. None: another caller has it, or may have it by
        now."""
        hold = self._lock.hold(self._loader)
        try:
            is_ours = yield from self._tolerating_outage(hold.acquire(self._lock.ttl_s))
            return (yield from self._load_under(hold)) if is_ours else None
        finally:
            hold.give_up()

    def _load_under(self, hold: Hold) -> Procedure[Just | None]:
        try:
            found = yield from self._api.cached(self._encoded_key)  # may have been set meanwhile
            if found is not None or monotonic() >= hold.ends:
                yield from self._release(hold)
                return found
            self._loader.holds_lock = True
            value = yield from self._loader.value()
            could_keep = yield from self._could_keep()
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException as error:
            has_failed = isinstance(error, Exception) and self._loader.holds_lock
            yield from self._release(hold, has_failed=has_failed)
            raise
        yield from self._release(hold, has_failed=not could_keep)
        return Just(value)

    def _could_keep(self) -> Procedure[bool]:
        """Whether the value is cached, or that of the next holder would be. After a failover at
        the start of a long function, one of the waiting callers should follow, not all."""
        loader = self._loader
        if loader.is_unprepared:
            return (yield from loader.can_prepare())
        return loader.is_kept or loader.is_overtaken

    def _release(self, hold: Hold, *, has_failed: bool = False) -> Procedure[None]:
        end = monotonic() + self._api.options.timeout
        with suppress(TierclusterError):
            if has_failed and hold.fence:
                failure = failure_name(self._api, self._encoded_key, hold.fence)
                yield from with_deadline(end, try_lock(failure, FAILED_S))
            was_ours = yield from with_deadline(end, hold.release())
            if isinstance(hold, RollingHold) and (hold.has_lapsed or not was_ours):
                self._api.swallowed.note(LockLost(LAPSED), "the value may have been computed twice")


def try_lock(name: bytes, lock_s: float) -> Procedure[int]:
    """Ask for a lock that is left to expire, and that a crash may end early. Returns its version if
    we get it; 0: another caller has it."""
    add = OnceStoreOp(Mode.ADD, (name,), (b"",), RAW_FLAGS, lock_s)
    yield add
    return add.versions[0]


def single_flight_lock(lock: bool | float | None) -> SingleFlightLock | None:
    """None: no lock is wanted. ValueError for an invalid ``lock``."""
    if not lock:
        return None
    if lock is True:
        return RENEWED
    if (
        not isinstance(lock, int | float)
        or not MIN_SINGLE_FLIGHT_LOCK_S <= lock <= MAX_SINGLE_FLIGHT_LOCK_S
    ):
        raise ValueError(
            f"lock must be True or {MIN_SINGLE_FLIGHT_LOCK_S:g} to "
            f"{MAX_SINGLE_FLIGHT_LOCK_S:g} s, not {lock!r}"
        )
    return SingleFlightLock(float(lock), float(lock))
