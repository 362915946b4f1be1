"""Single flight: one caller computes a missing value while the others wait for it.

Without it, all callers that miss the same key at the same time would run the function (a cache
stampede). `get_or_set` and cached functions use it when they are given a ``lock``. The lock is kept
in the cluster (`calls/holds.py`), so it works across processes and machines.

    miss --> ask for the lock --granted--> read again; compute, store, release the lock
               ^     |
       the lock|     | another caller holds it
       is free |     v
               +-- poll the key and the lock --the value is there--> return it
                     |
                     +--the holder has failed, or the cluster is down--> compute without the lock

If the holder's function raises, or its value cannot be cached, the holder leaves a *failure
marker*: a second, short-lived lock. The waiting callers then all compute at once. Otherwise they
would take the lock one after another, and the last would wait for all the others to fail.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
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
from tiercluster.errors import (
    AccessDenied,
    DeadlineExceeded,
    LockLost,
    TierclusterError,
    Unavailable,
)
from tiercluster.values.keys import Key
from tiercluster.values.serialization import (
    RAW_FLAGS,
    TTL,
    Default,
    Metadata,
    checked_persist,
    checked_tags,
)

T = TypeVar("T")

SINGLE_FLIGHT_MARK = b"m"  # prefix of lock names
FAILED_MARK = b"f"  # prefix of the names of failure markers
FAILED_S = 5.0  # lifetime of a failure marker; waiting callers poll every MAX_PAUSE_S
SINGLE_FLIGHT_LOCK_S = 10.0  # with ``lock=True``, the lock ends this long after its last renewal
MIN_SINGLE_FLIGHT_LOCK_S = 0.05  # a lock shorter than a round trip would be requested forever
MAX_SINGLE_FLIGHT_LOCK_S = 86_400.0  # no lock is held longer, renewed or not
RETRY_TIMEOUT_S = 10.0  # how long a caller retries while the cluster fails; longer than a failover
PAUSE_S = 0.02  # between a waiting caller's polls, at first; it grows to MAX_PAUSE_S
MAX_PAUSE_S = 0.2
STORE_RETRY_S = 0.5  # between a holder's tries to store its value
LAPSED = (
    f"a single-flight lock could not be renewed for {SINGLE_FLIGHT_LOCK_S:g} s. If the function "
    "blocks other threads for that long, use a fixed duration: lock=SECONDS"
)

# The locks of the functions that are running in this thread or task, outermost first.
_enclosing_holds: ContextVar[tuple[Hold, ...]] = ContextVar("enclosing holds", default=())


@dataclass(frozen=True, slots=True)
class SingleFlightLock:
    """The ``lock`` argument of a call, after checking.

    Attributes:
        ttl_s: How long the lock lasts after it was granted or last renewed.
        longest_s: How long it may be held in all. It is prolonged only if this exceeds ``ttl_s``.
    """

    ttl_s: float
    longest_s: float

    def hold(self, loader: Loader) -> Hold:
        """Create the `Hold` for one attempt to lock the loader's key. Nothing is sent yet.

        The hold is also saved in ``loader.hold``. The loader needs the hold to keep a recursive
        call from waiting for its own lock, and to decide whether to retry a failed store."""
        holds, name = loader.api.holds, lock_name(loader.api, loader.encoded_key)
        if self.longest_s > self.ttl_s:
            loader.hold = RollingHold(holds, name, self.longest_s, loader.relies_on)
        else:
            loader.hold = Hold(holds, name)
        return loader.hold


RENEWED_LOCK = SingleFlightLock(SINGLE_FLIGHT_LOCK_S, MAX_SINGLE_FLIGHT_LOCK_S)


def get_or_set(
    api: Api,
    key: Key,
    compute: Any,
    ttl: TTL | Default,
    lock: bool | float | None,
    tags: Iterable[Key] = (),
    persist: bool | None = None,
) -> Procedure[Any]:
    """Return the value of a key; on a miss, compute and store it. This implements
    `Client.get_or_set`. ValueError for an invalid ``lock``."""
    encoded_key, flight_lock = api.space.encode_key(key), single_flight_lock(lock)
    api.ttl_of(ttl)  # raises for an invalid TTL before the value is computed
    checked_persist(persist)
    tags, deadline = checked_tags(tags), first_read_deadline(api)
    found = yield from api.cached(encoded_key)
    if found is not None:
        return found.value
    loader = Loader(api, key, compute, ttl, tags, persist=persist)
    return (yield from load_missing(loader, flight_lock, deadline))


def first_read_deadline(api: Api) -> float:
    """The monotonic time by which the first read of a call that starts now must end.

    With ``on_error="miss"``, a read that takes the whole timeout means that the cluster is not
    answering. `load_missing` then computes at once, instead of losing more time on the lock.
    Otherwise there is no such limit, because the read would have raised."""
    return api.end_of_call() if api.options.swallows else FOREVER


class Loader:
    """Computes one missing value and stores it. A cluster failure only leaves the value uncached.

    Attributes:
        is_stored: The value was cached.
        is_superseded: The value was not cached, only because its key changed during the
            computation. Only a `ClaimedLoader` detects this.
        is_unprepared: The value was not cached, because what must precede the computation failed:
            reading the tags' tokens, or claiming the key.
        hold: The latest attempt to get the single-flight lock, if any.
        holds_lock: We hold the single-flight lock, and a second read under it still missed.
        subject: The name of the cached function, for the log.
        relies_on: The encoded keys of the tokens and the claim without which the value cannot be
            cached. A `RollingHold` keeps reading them, in case their node has not pinned them.
    """

    is_superseded = is_unprepared = holds_lock = False
    hold: Hold | None = None
    subject = ""

    def __init__(
        self,
        api: Api,
        key: Key,
        compute: Any,
        ttl: TTL | Default,
        tags: Sequence[Key] = (),
        records_cost: bool = False,
        persist: bool | None = None,
    ) -> None:
        """``compute``: a function without arguments, or the value itself. ``records_cost``:
        store the duration of the computation with the value, for early renewal."""
        self.api, self.encoded_key, self.is_stored = api, api.space.encode_key(key), False
        self._key, self._compute, self._ttl, self._tags = key, compute, ttl, tags
        self._given = Metadata(keeps_cost=records_cost, is_optional=True, persist=persist)
        self.relies_on: list[bytes] = []

    def value(self) -> Procedure[Any]:
        """Compute the value, try to cache it, and return it whether or not that worked."""
        # The tokens of the tags are read before the value is computed. Otherwise:
        # 1. We read the old price from the database.
        # 2. Another client changes the price, and invalidates its tag.
        # 3. We read the tag's new token, and store the old price with it, as valid.
        metadata = (yield from self._metadata()) if self._tags else self._given
        self.is_unprepared = metadata is None
        if metadata is not None:
            self.relies_on += self.api.tags.encode_keys(tag for tag, _ in metadata.tokens)
        began = monotonic()
        value = yield from self._computed()
        cost_s = monotonic() - began
        if metadata is not None and self._allows(value):
            metadata = metadata._replace(cost_s=cost_s)
            self.is_stored = yield from self.api.best_effort(
                self._store_with_retries(value, metadata, cost_s), False, subject=self.subject
            )
        return value

    def _computed(self) -> Procedure[Any]:
        if not callable(self._compute):
            return self._compute
        return (yield Compute(self._compute, self._tracking_hold))

    def _allows(self, value: Any) -> bool:
        """Whether this value is to be cached."""
        return True

    def can_prepare(self) -> Procedure[bool]:
        """Repeat the preparation that failed (see ``is_unprepared``), to find out whether it would
        succeed for the next caller."""
        return not self._tags or (yield from self._metadata()) is not None

    @contextmanager
    def _tracking_hold(self) -> Iterator[None]:
        """Record our lock in `_enclosing_holds` while the function runs. If the function asks for
        the same key again, the inner call can then see that it would be waiting for itself."""
        token = _enclosing_holds.set(
            (*_enclosing_holds.get(), self.hold) if self.hold else _enclosing_holds.get()
        )
        try:
            yield
        finally:
            with suppress(ValueError):  # an abandoned task is closed in another context
                _enclosing_holds.reset(token)

    def _store_with_retries(self, value: Any, metadata: Metadata, cost_s: float) -> Procedure[bool]:
        """Store the value. If callers may be waiting for it, retry the write through a failover;
        otherwise each of them would recompute.

        The retries last no longer than the computation took (``cost_s``), since recomputing would
        then be quicker, and at most RETRY_TIMEOUT_S. A lock of fixed duration gets no retries."""
        is_awaited = self.holds_lock and isinstance(self.hold, RollingHold)
        timeout_s, until = min(cost_s, RETRY_TIMEOUT_S) if is_awaited else 0.0, inf
        while True:
            try:
                return (yield from self._store(value, metadata, is_retry=until < inf))
            except (Unavailable, DeadlineExceeded):
                until = min(until, monotonic() + timeout_s)
                if monotonic() + STORE_RETRY_S > until or self.api.is_closed:
                    raise
            yield Pause(STORE_RETRY_S)

    def _store(self, value: Any, metadata: Metadata, *, is_retry: bool) -> Procedure[bool]:
        """Try once to store the value; True if the key now has one. A retry does not overwrite an
        existing value, which is either our earlier write or a newer one."""
        if is_retry and (yield from self.api.exists(self._key)):
            return True
        return (yield from self.api.put(self._key, value, self._ttl, metadata, is_fill=True))

    def _metadata(self) -> Procedure[Metadata | None]:
        """Fetch the current tokens of the tags. None if that fails: the value cannot be cached."""
        metadata = self.api.metadata(self._tags, self._given)
        return (yield from self.api.best_effort(metadata, None))


def load_missing(loader: Loader, lock: SingleFlightLock | None, deadline: float) -> Procedure[Any]:
    """Compute and store a value after a miss, with single flight if there is a ``lock``.

    ``deadline`` comes from `first_read_deadline`; once it has passed, the lock is skipped. A caller
    waits for others until that deadline plus the longest time that the lock may be held."""
    if lock is not None and monotonic() < deadline:
        return (yield from SingleFlight(loader, lock, deadline + lock.longest_s).value())
    return (yield from loader.value())


def lock_name(api: Api, encoded_key: bytes) -> bytes:
    """The encoded key of the single-flight lock for this key."""
    return api.space.locks().prefix + SINGLE_FLIGHT_MARK + xxh3_128_digest(encoded_key)


def failure_marker_name(api: Api, encoded_key: bytes, fence: int) -> bytes:
    """The encoded key of the marker that says: the lock's holder with this ``fence`` stored no
    value. The fence keeps the marker from applying to later holders."""
    return api.space.locks().prefix + FAILED_MARK + xxh3_128_digest(encoded_key) + b"%d" % fence


class SingleFlight:
    """One caller's part in a single flight: it takes the lock and computes, or waits for the
    holder.

    The wait ends at ``_wait_until`` (monotonic seconds), and the caller then computes without the
    lock. Setting that time to ``-inf`` ends the wait early."""

    def __init__(self, loader: Loader, lock: SingleFlightLock, deadline: float) -> None:
        self._loader, self._api, self._encoded_key = loader, loader.api, loader.encoded_key
        self._lock, self._wait_until = lock, deadline
        self._lock_version = 0  # at the last poll; 0: the lock was free
        self._retry_until = -inf  # see `_tolerating_outage`; inf while the cluster answers

    def value(self) -> Procedure[Any]:
        """Return the value, whoever computes it: try the lock whenever it looks free, and poll in
        between."""
        pause = PAUSE_S
        while monotonic() < self._wait_until:
            found = None if self._lock_version else (yield from self._try_under_lock())
            if found is None and (left := self._wait_until - monotonic()) > 0:
                yield Pause(min(pause, left))
                pause = min(pause * 1.5, MAX_PAUSE_S)
                found = yield from self._tolerating_outage(self._poll())
            if found is not None:
                return found.value
        return (yield from self._loader.value())

    def _tolerating_outage(self, procedure: Procedure[T]) -> Procedure[T | None]:
        """Run one step of the wait, and return None if the cluster fails.

        Failures are tolerated for RETRY_TIMEOUT_S; otherwise one failover would make all waiting
        callers compute. After that time, or if no step has succeeded yet, the wait ends: the error
        is raised, or with ``on_error="miss"`` the caller computes the value."""
        try:
            result = yield from with_deadline(self._wait_until, procedure)
        except AccessDenied:  # a caller that may only read takes no lock
            self._wait_until = -inf
            return None
        except TierclusterError as error:
            self._retry_until = min(self._retry_until, monotonic() + RETRY_TIMEOUT_S)
            if monotonic() >= min(self._retry_until, self._wait_until) or self._api.is_closed:
                if not self._api.swallows(error):
                    raise
                self._wait_until = -inf
            return None
        self._retry_until = inf
        return result

    def _poll(self) -> Procedure[Just | None]:
        """Return the value if it has been stored by now; otherwise check the lock, and return None.

        The wait ends if the holder has left a failure marker. It also ends if the holder is a
        function that has called us, directly or not, because waiting for it would be a deadlock."""
        if (found := (yield from self._api.cached(self._encoded_key))) is not None:
            return found
        api, encoded_key = self._api, self._encoded_key
        peek = PeekOp(
            (
                name := lock_name(api, encoded_key),
                failure_marker_name(api, encoded_key, self._lock_version),
            )
        )
        yield peek
        self._lock_version = peek.versions[0]
        is_ours = any(
            one.encoded_key == name and one.fence == self._lock_version > 0
            for one in _enclosing_holds.get()
        )
        if is_ours or peek.versions[1] > 0:
            self._wait_until = -inf
        return None

    def _try_under_lock(self) -> Procedure[Just | None]:
        """Ask for the lock once, and load the value if it is granted. None means to go on waiting:
        the lock was not granted, or expired before the computation began."""
        hold = self._lock.hold(self._loader)
        try:
            is_ours = yield from self._tolerating_outage(hold.acquire(self._lock.ttl_s))
            return (yield from self._load_under(hold)) if is_ours else None
        finally:
            hold.give_up()

    def _load_under(self, hold: Hold) -> Procedure[Just | None]:
        """Read the key again and, if it is still missing, compute the value. Then release the lock,
        with a failure marker if the function raised or its value is not cacheable.

        Without the second read, a value that the previous holder stored after our miss would be
        computed again. None if the lock expired during that read."""
        try:
            found = yield from self._api.cached(self._encoded_key)
            if found is not None or monotonic() >= hold.ends:
                yield from self._release(hold)
                return found
            self._loader.holds_lock = True
            value = yield from self._loader.value()
            is_cacheable = yield from self._is_cacheable()
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException as error:
            has_failed = isinstance(error, Exception) and self._loader.holds_lock
            yield from self._release(hold, has_failed=has_failed)
            raise
        yield from self._release(hold, has_failed=not is_cacheable)
        return Just(value)

    def _is_cacheable(self) -> Procedure[bool]:
        """Whether the value was cached, or the next holder's value would be. If not, the waiting
        callers gain nothing from the lock, and are told so by a failure marker.

        A failover at the start of a long function leaves this value uncached, but is probably over
        by now. Then only one of the waiting callers should compute next, not all of them."""
        loader = self._loader
        if loader.is_unprepared:
            return (yield from loader.can_prepare())
        return loader.is_stored or loader.is_superseded

    def _release(self, hold: Hold, *, has_failed: bool = False) -> Procedure[None]:
        """Release the lock, after leaving a failure marker if ``has_failed``. Log a warning if a
        renewed lock was lost on the way.

        Cluster errors are ignored, so that they cannot replace the function's result or exception.
        The client's background thread retries the release."""
        end = monotonic() + self._api.options.timeout
        with suppress(TierclusterError):
            if has_failed and hold.fence:
                failure = failure_marker_name(self._api, self._encoded_key, hold.fence)
                yield from with_deadline(end, try_lock(failure, FAILED_S))
            was_ours = yield from with_deadline(end, hold.release())
            if isinstance(hold, RollingHold) and (hold.has_lapsed or not was_ours):
                self._api.swallowed.note(LockLost(LAPSED), "the value may have been computed twice")


def try_lock(name: bytes, lock_s: float) -> Procedure[int]:
    """Ask once for a lock that is neither renewed nor released, such as a failure marker. A node's
    crash may end it early. Returns its version, or 0 if another caller has it."""
    add = OnceStoreOp(Mode.ADD, (name,), (b"",), RAW_FLAGS, lock_s)
    yield add
    return add.versions[0]


def single_flight_lock(lock: bool | float | None) -> SingleFlightLock | None:
    """Check the ``lock`` argument of a call: True for a renewed lock, or a number of seconds for a
    fixed one. Returns None if no lock is wanted; ValueError for an invalid argument."""
    if not lock:
        return None
    if lock is True:
        return RENEWED_LOCK
    if (
        not isinstance(lock, int | float)
        or not MIN_SINGLE_FLIGHT_LOCK_S <= lock <= MAX_SINGLE_FLIGHT_LOCK_S
    ):
        raise ValueError(
            f"lock must be True or {MIN_SINGLE_FLIGHT_LOCK_S:g} to "
            f"{MAX_SINGLE_FLIGHT_LOCK_S:g} s, not {lock!r}"
        )
    return SingleFlightLock(float(lock), float(lock))
