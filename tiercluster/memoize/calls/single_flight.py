"""Single flight: one caller computes a missing value while the others wait for it.

Without it, all callers that miss the same key at the same time would run the function (a cache
stampede). By default, `get_or_set` and cached functions wait only for callers in their own process
(`flights`). With ``lock``, they use an entry in the cache (`procedures/locks.py`) instead, which
works across processes and machines.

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

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, Protocol

from xxhash import xxh3_128_digest

from tiercluster.common.clock import monotonic
from tiercluster.common.units import Duration, duration_argument
from tiercluster.errors import AccessDenied, DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.operations.operations import PeekOp
from tiercluster.operations.steps import (
    Compute,
    Just,
    Pause,
    Procedure,
    with_deadline,
    with_one_timeout,
)
from tiercluster.procedures.api import Api
from tiercluster.procedures.locks import MAX_HOLD_S, CacheLock
from tiercluster.values.envelopes import Metadata, tag_ids
from tiercluster.values.keys import Key

from . import flights
from .flights import Ending
from .outcomes import EXCLUDED, Outcome, Status

LOCK_NAME_PREFIX = b"m"
FAILURE_MARKER_PREFIX = b"f"
FAILURE_MARKER_TTL_S = 5.0  # much longer than the pause between a waiting caller's polls
SINGLE_FLIGHT_LOCK_S = 10.0  # with ``lock=True``, the lock ends this long after its last renewal
OVERDUE_S = 3.0  # after this long without a renewal, a waiting caller says why it waits
MIN_SINGLE_FLIGHT_LOCK_S = 0.05  # a lock shorter than a round trip would be requested forever
MAX_RETRY_PERIOD_S = 10.0  # how long a caller retries while the cluster fails; outlasts a failover
RETRY_PERIOD_PER_WAIT = 10.0  # a waiting caller retries at most this many times its wait so far
FIRST_POLL_INTERVAL_S = 0.02
MAX_POLL_INTERVAL_S = 0.2
POLL_BACKOFF_FACTOR = 1.5
ABSENT_VERSION = 0  # the version that the store reports for a key without an entry
# After waiting in vain for this many runs in their own process, callers all compute at once.
MAX_FAILED_FLIGHTS = 2
STORE_RETRY_INTERVAL_S = 0.5  # between a holder's tries to store its value

_LOCK_LOST_WARNING = (
    "a single-flight lock was lost, so the result may be computed twice. Either a node or tier "
    f"failed, or the function blocked other threads for {SINGLE_FLIGHT_LOCK_S:g} s. If it blocks "
    "them, give the lock a fixed duration with lock=SECONDS"
)
_OVERDUE_WARNING = (
    "waiting for a result from another process, which has stopped renewing its lock and may have "
    "been killed. The lock expires in %.0f s"
)

_log = logging.getLogger("tiercluster")
# The locks of the functions that are running in this thread or task, outermost first.
_enclosing_locks: ContextVar[tuple[CacheLock, ...]] = ContextVar("enclosing locks", default=())


_ENDINGS = {
    Status.ALREADY_CACHED: Ending.STORED,
    Status.STORED: Ending.STORED,
    Status.SUPERSEDED: Ending.FAILED,
    Status.DEFERRED: Ending.UNCACHEABLE,
    Status.UNPREPARED: Ending.UNCACHEABLE,
    Status.NOT_STORED: Ending.UNCACHEABLE,
}


class Loader(Protocol):
    """Reads and computes the value of one key, for `load_missing`."""

    api: Api

    @property
    def encoded_key(self) -> bytes:
        """The key that names the lock."""

    @property
    def owns_claim(self) -> bool:
        """Whether the read that missed has also claimed the key for this caller."""

    def read(self) -> Procedure[Just | None]:
        """Return the cached value, if there is one by now."""

    def compute_and_store(self, lock_state: LockState) -> Procedure[Outcome]:
        """Compute the value, and try to cache it. A failing cluster only leaves it uncached."""

    def can_prepare(self) -> Procedure[bool]:
        """Return whether claiming the key and reading its tags works again, after a failure."""


@dataclass(frozen=True, slots=True)
class LockState:
    """The single-flight lock of a caller that computes a value. The default means "no lock".

    Attributes:
        cache_lock: The caller's latest attempt to get the lock, if any.
        is_exclusive: The caller holds the lock, and a second read under the lock still missed.
        keys_to_keep_alive: The encoded keys of the tags' tokens and of the claim, without which the
            value cannot be cached. Each renewal of the lock reads them, so they are not evicted.
        has_waited: The caller has waited for a flight in its own process.
    """

    cache_lock: CacheLock | None = None
    is_exclusive: bool = False
    keys_to_keep_alive: list[bytes] = field(default_factory=list)
    has_waited: bool = False

    @property
    def may_have_waited(self) -> bool:
        """Whether time may have passed since the caller derived its key."""
        return self.has_waited or self.cache_lock is not None

    def read_tag_tokens(
        self, api: Api, tags_per_value: Sequence[Sequence[Key]], base: Metadata
    ) -> Procedure[list[Metadata] | None]:
        """Return the metadata for each value: ``base``, plus the current tokens of its tags.

        A tag's token is a random value that changes when the tag is invalidated. If the tokens
        cannot be read, this returns None, and the values cannot be cached.

        Call this before computing the values. Otherwise:

        1. We read the old price from the database.
        2. Another client changes the price, and invalidates its tag.
        3. We read the tag's new token, and store the old price with it, as valid.
        """
        if not any(tags_per_value):
            return [base] * len(tags_per_value)

        ids_per_value = [tag_ids(tags) for tags in tags_per_value]
        distinct_ids = list(dict.fromkeys(chain.from_iterable(ids_per_value)))

        read = api.tags.add_tokens_by_id(distinct_ids, base, api.persists(base.persist))
        combined_metadata = yield from api.errors.best_effort(with_one_timeout(read), fallback=None)
        if combined_metadata is None:
            return None

        # An eviction of a token during the computation would invalidate the value.
        token_keys = api.tags.encode_keys(tag for tag, _ in combined_metadata.tokens)
        self.keys_to_keep_alive.extend(token_keys)

        # Give each value only the tokens of its own tags.
        token_by_id = dict(zip(distinct_ids, combined_metadata.tokens, strict=True))
        return [
            combined_metadata._replace(tokens=tuple(token_by_id[tag_id] for tag_id in ids))
            for ids in ids_per_value
        ]

    @contextmanager
    def while_function_runs(self) -> Iterator[None]:
        """Record our lock in `_enclosing_locks` while the function runs.

        If the function asks for the same key again, the inner call can then see that it would be
        waiting for itself.
        """
        outer = _enclosing_locks.get()
        token = _enclosing_locks.set((*outer, self.cache_lock) if self.cache_lock else outer)
        try:
            yield
        finally:
            with suppress(ValueError):  # an abandoned task is closed in another context
                _enclosing_locks.reset(token)

    def compute_timed(self, function: Callable[[], Any]) -> Procedure[tuple[Any, float]]:
        """Have a function called under this lock, and return its result and its duration."""
        started_at = monotonic()
        with self.while_function_runs():
            value = yield Compute(function)
        return value, monotonic() - started_at

    def give_up(self) -> None:
        """Give up the lock once a value kept through an outage has been stored or dropped."""
        if self.cache_lock is not None:
            self.cache_lock.give_up()

    def store_with_retries[T](
        self, api: Api, store: Callable[[], Procedure[T]], compute_time_s: float
    ) -> Procedure[T]:
        """Run ``store``, and retry it through a failover if other callers wait for the value.

        Otherwise each of them would compute the value again. ``store`` must not overwrite a newer
        value if it is run again.
        """
        # Once retrying has taken as long as the computation did, recomputing is quicker.
        others_may_be_waiting = (
            self.is_exclusive and self.cache_lock is not None and self.cache_lock.is_renewed
        )
        retry_period_s = min(compute_time_s, MAX_RETRY_PERIOD_S) if others_may_be_waiting else 0.0

        circuit_breaker = api.circuit_breaker
        deadline = None  # the retry period starts at the first failure
        while True:
            try:
                return (yield from store())
            except (Unavailable, DeadlineExceeded) as error:
                circuit_breaker.record_error(error)
                if deadline is None:
                    deadline = monotonic() + retry_period_s

                is_out_of_time = monotonic() + STORE_RETRY_INTERVAL_S > deadline
                if is_out_of_time or api.is_closed or circuit_breaker.is_open:
                    raise

            yield Pause(STORE_RETRY_INTERVAL_S)


@dataclass(frozen=True, slots=True)
class SingleFlightLock:
    """The ``lock`` argument of a call, after checking.

    Attributes:
        ttl_s: How long the lock lasts after it was granted or last renewed.
        is_renewed: Whether the lock is renewed for as long as the function runs.
    """

    ttl_s: float
    is_renewed: bool

    @property
    def longest_s(self) -> float:
        """How long the lock may be held in all."""
        return MAX_HOLD_S if self.is_renewed else self.ttl_s

    def new_attempt(self, api: Api, encoded_key: bytes) -> tuple[CacheLock, LockState]:
        """Prepare one attempt to lock a key. Nothing is sent until the `CacheLock` is acquired."""
        cache_lock = CacheLock(
            api.locks, lock_name(api, encoded_key), self.ttl_s, is_renewed=self.is_renewed
        )
        return cache_lock, LockState(cache_lock, keys_to_keep_alive=cache_lock.relies_on)


RENEWED_LOCK = SingleFlightLock(SINGLE_FLIGHT_LOCK_S, is_renewed=True)


def with_lookup_counted(api: Api, load: Procedure[Outcome]) -> Procedure[Outcome]:
    """Run ``load``, and count one hit or miss for `Client.stats`.

    It is a hit if another caller has supplied the value. Otherwise it is a miss, even if the user's
    function raises an exception.
    """
    is_hit = False
    try:
        outcome = yield from load
        is_hit = outcome.status is Status.ALREADY_CACHED
        return outcome
    finally:
        api.lookups.count(is_hit=is_hit)


def load_missing(
    loader: Loader, lock: SingleFlightLock | None, started_at: float, deadline: float
) -> Procedure[Outcome]:
    """Compute and store a value after a miss, unless another caller does so meanwhile.

    Args:
        loader: Reads and computes the value.
        lock: The caller's option. With it, a caller waits until ``deadline`` plus the longest time
            for which the lock may be held.
        started_at: The monotonic time before the read that has missed.
        deadline: From `Api.first_read_deadline`. After it, the caller waits for nobody.
    """
    if monotonic() >= deadline:
        return (yield from loader.compute_and_store(LockState()))
    if lock is not None:
        return (yield from SingleFlight(loader, lock, deadline + lock.longest_s).load())

    # Without a lock, only the threads and tasks of this process wait for each other. The first is
    # the leader, and its computation is a flight. The others wait for the flight to end, and then
    # read the cache. If the leader has failed, one of them leads next.
    missed_at = started_at
    key = (id(loader.api.store), loader.encoded_key)
    lock_state = LockState()
    failures = 0

    # In an outage, we could not read another caller's value.
    while failures < MAX_FAILED_FLIGHTS and not loader.api.circuit_breaker.is_open:
        flight, is_leader = flights.begin_or_find(key, owns_claim=loader.owns_claim)
        if is_leader:
            with flight.leading():
                try:
                    # Another caller in this process may have stored the value since our miss,
                    # unless our own read has reserved the empty key.
                    cached = None
                    if not loader.owns_claim and flights.was_stored_since(key, missed_at):
                        cached = yield from loader.read()

                    if cached is None:
                        outcome = yield from loader.compute_and_store(lock_state)
                    else:
                        outcome = Outcome(cached.value, Status.ALREADY_CACHED)
                except Exception:
                    flight.finish(Ending.FAILED)
                    raise

                # Wake the waiting callers. If ``unless=`` or ``cache_none=`` has rejected this
                # result, it may accept the next one, so they try again as after a failure.
                is_excluded = outcome.reason == EXCLUDED
                flight.finish(Ending.FAILED if is_excluded else _ENDINGS[outcome.status])
                return outcome

        ending = yield from flight.wait()
        lock_state = LockState(has_waited=True)
        if ending is None:
            break  # We have given up waiting, for example to avoid a deadlock.
        if ending is Ending.UNCACHEABLE:
            break  # No leader will be able to store this value.

        missed_at = monotonic()
        cached = yield from loader.read()
        if cached is not None:
            return Outcome(cached.value, Status.ALREADY_CACHED)

        # There is still no value, so try to become the next leader.
        was_leader_cancelled = ending is Ending.ABANDONED
        if not was_leader_cancelled:
            failures += 1

    # No value can be expected from the other callers, so compute it without them.
    return (yield from loader.compute_and_store(lock_state))


def lock_name(api: Api, encoded_key: bytes) -> bytes:
    """Return the encoded key of the single-flight lock for this key."""
    return api.space.locks().prefix + LOCK_NAME_PREFIX + xxh3_128_digest(encoded_key)


def _failure_marker_name(api: Api, encoded_key: bytes, lock_version: int) -> bytes:
    """Return the encoded key of the marker that says that a lock's holder stored no value.

    The lock's version keeps the marker from applying to later holders.
    """
    prefix = api.space.locks().prefix + FAILURE_MARKER_PREFIX
    return prefix + xxh3_128_digest(encoded_key) + b"%d" % lock_version


class SingleFlight:
    """One caller in a single flight, which takes the lock and computes, or waits for the holder.

    The wait ends at ``deadline`` (monotonic seconds) at the latest, and the caller then computes
    without the lock.
    """

    def __init__(self, loader: Loader, lock: SingleFlightLock, deadline: float) -> None:
        """Prepare one caller's attempt to get a value, by taking the lock or by waiting."""
        self._loader = loader
        self._api = loader.api
        self._encoded_key = loader.encoded_key
        self._lock = lock
        self._started_at = monotonic()

        # When to stop waiting for the lock's holder
        self._wait_deadline = deadline
        self._has_stopped_waiting = False

        # The lock is an entry in the cache. Its version identifies the current holder.
        self._last_seen_lock_version = ABSENT_VERSION
        self._last_warned_lock_version = ABSENT_VERSION  # to warn only once about a stuck holder

        # How long to keep retrying if the cluster fails. The deadline is set at the first failure.
        self._outage_tolerance_s = 0.0
        self._outage_deadline: float | None = None

    def load(self) -> Procedure[Outcome]:
        """Wait for another caller to store the value, or take the lock and compute it here.

        This polls the cache at growing intervals, and asks for the lock whenever it looks free.
        """
        poll_interval_s = FIRST_POLL_INTERVAL_S
        lock_state = LockState()  # of our latest attempt to get the lock

        while self._remaining_wait_s() > 0:
            if self._lock_looks_free:
                cache_lock, lock_state = self._lock.new_attempt(self._api, self._encoded_key)
                outcome = yield from self._try_to_lock_and_load(cache_lock, lock_state)
                if outcome is not None:
                    return outcome

            # Asking for the lock may have used up the rest of the time.
            remaining_s = self._remaining_wait_s()
            if remaining_s <= 0:
                break
            yield Pause(min(poll_interval_s, remaining_s))
            poll_interval_s = min(poll_interval_s * POLL_BACKOFF_FACTOR, MAX_POLL_INTERVAL_S)

            cached = yield from self._tolerating_outage(self._poll())
            if cached is not None:
                return Outcome(cached.value, Status.ALREADY_CACHED)

        # Waiting is no longer worthwhile, so compute without the lock.
        return (yield from self._loader.compute_and_store(lock_state))

    @property
    def _lock_looks_free(self) -> bool:
        return self._last_seen_lock_version == ABSENT_VERSION

    def _remaining_wait_s(self) -> float:
        return 0.0 if self._has_stopped_waiting else self._wait_deadline - monotonic()

    def _tolerating_outage[T](self, request: Procedure[T]) -> Procedure[T | None]:
        """Make one request while waiting for the value, and return None if the cluster fails.

        Failures are tolerated for a while, since otherwise one failover would make all waiting
        callers compute. After that the wait ends, or with ``on_error="raise"`` the error is raised.
        """
        try:
            result = yield from with_deadline(self._wait_deadline, request)
        except AccessDenied:  # a caller that may only read cannot take the lock
            self._has_stopped_waiting = True
            return None
        except TierclusterError as error:
            if self._outage_deadline is None:  # the first failure in a row
                self._outage_deadline = monotonic() + self._outage_tolerance_s
            has_time_left = monotonic() < min(self._outage_deadline, self._wait_deadline)
            if has_time_left and not self._api.is_closed:
                return None
            if not self._api.errors.computes_despite(error):
                raise
            self._has_stopped_waiting = True
            return None

        # The cluster has answered. How long to retry in the next outage grows with our wait, which
        # shows how costly it would be to compute the value ourselves.
        waited_s = monotonic() - self._started_at
        self._outage_tolerance_s = min(RETRY_PERIOD_PER_WAIT * waited_s, MAX_RETRY_PERIOD_S)
        self._outage_deadline = None
        return result

    def _poll(self) -> Procedure[Just | None]:
        """Return the value if it has been stored by now. Otherwise check on the lock's holder."""
        cached = yield from self._loader.read()
        if cached is not None:
            return cached

        # See who holds the lock now, and whether the holder from the previous poll has failed.
        lock_key = lock_name(self._api, self._encoded_key)
        marker_key = _failure_marker_name(
            self._api, self._encoded_key, self._last_seen_lock_version
        )
        peek = PeekOp((lock_key, marker_key))
        yield peek
        lock_version, marker_version = peek.versions
        self._last_seen_lock_version = lock_version

        # Our wait may look like a hang, so warn if the holder has stopped renewing its lock. Each
        # renewal resets the lock's TTL, so a low TTL shows that none has come for a while.
        lock_ttl_s = peek.ttls[0]
        if self._lock.is_renewed and lock_ttl_s:
            is_overdue = lock_ttl_s < self._lock.ttl_s - OVERDUE_S
            if is_overdue and self._last_warned_lock_version != lock_version:
                self._last_warned_lock_version = lock_version
                _log.warning(_OVERDUE_WARNING, lock_ttl_s)

        # End the wait if no value is going to be delivered.
        has_holder_failed = marker_version > ABSENT_VERSION
        is_holder_waiting_for_us = any(
            cache_lock.encoded_key == lock_key and cache_lock.is_held
            for cache_lock in _enclosing_locks.get()
        )
        if has_holder_failed or is_holder_waiting_for_us:
            self._has_stopped_waiting = True
        return None

    def _try_to_lock_and_load(
        self, cache_lock: CacheLock, lock_state: LockState
    ) -> Procedure[Outcome | None]:
        """Ask for the lock once, and load the value if it is granted.

        Returns:
            None if the caller must go on waiting: the lock was not granted, or expired before the
            computation began.
        """
        outcome = None
        try:
            is_granted = yield from self._tolerating_outage(cache_lock.acquire())
            if is_granted:
                outcome = yield from self._load_under_lock(cache_lock, lock_state)
            return outcome
        finally:
            # Whatever has happened, do not leave the lock behind unless that is intended.
            must_keep_lock = outcome is not None and _must_stay_locked(cache_lock, outcome)
            if not must_keep_lock:
                cache_lock.give_up()

    def _load_under_lock(
        self, cache_lock: CacheLock, lock_state: LockState
    ) -> Procedure[Outcome | None]:
        """Read the key again, compute the value if it is still missing, and release the lock.

        If the function fails, a marker is left in the cache. It tells the callers that wait for
        the lock not to expect a value.

        Returns:
            None if a lock of fixed duration has expired before the computation could begin.
        """
        has_begun_computing = False
        try:
            # The previous holder may have stored the value after our miss.
            cached = yield from self._loader.read()
            if cached is not None:
                yield from self._release(cache_lock)
                return Outcome(cached.value, Status.ALREADY_CACHED)
            if _has_fixed_lock_expired(cache_lock):  # Another caller may hold the lock by now.
                yield from self._release(cache_lock)
                return None

            has_begun_computing = True
            state_as_holder = replace(lock_state, is_exclusive=True)
            outcome = yield from self._loader.compute_and_store(state_as_holder)

            # If the next holder could not cache its value either, the waiting callers gain nothing
            # from the lock. But a failover at the start of a long function is probably over by now.
            # Then only one of the waiting callers should compute next, not all of them.
            if outcome.status is Status.UNPREPARED:
                is_cacheable = yield from self._loader.can_prepare()
            else:
                is_cacheable = outcome.status is not Status.NOT_STORED
        except GeneratorExit:  # we are being closed, and cannot send a request to release the lock
            raise
        except BaseException as error:
            # A cancellation, or an error before the computation, is not the function's fault.
            has_function_failed = isinstance(error, Exception) and has_begun_computing
            yield from self._release(cache_lock, leave_failure_marker=has_function_failed)
            raise

        if _must_stay_locked(cache_lock, outcome):
            cache_lock.let_expire()
        else:
            yield from self._release(cache_lock, leave_failure_marker=not is_cacheable)
        return outcome

    def _release(
        self, cache_lock: CacheLock, *, leave_failure_marker: bool = False
    ) -> Procedure[None]:
        """Release the lock, and log a warning if it was lost while the function ran.

        Cluster errors are ignored, so that they cannot replace the function's result or exception.
        The client's background thread retries the release.
        """
        deadline = monotonic() + self._api.options.timeout
        with suppress(TierclusterError):
            if leave_failure_marker:
                mark = mark_failure(self._api, self._encoded_key, cache_lock, FAILURE_MARKER_TTL_S)
                yield from with_deadline(deadline, mark)
            yield from with_deadline(deadline, cache_lock.release())

            if cache_lock.is_renewed and cache_lock.has_lapsed:
                error = TierclusterError(_LOCK_LOST_WARNING)
                self._api.swallowed.note(error, "the value may have been computed twice")


def _has_fixed_lock_expired(cache_lock: CacheLock) -> bool:
    return not cache_lock.is_renewed and monotonic() >= cache_lock.asked_at + cache_lock.ttl_s


def _must_stay_locked(cache_lock: CacheLock, outcome: Outcome) -> bool:
    """Return whether to keep the lock, because the value will be stored after an outage.

    The lock then stays until `LockState.give_up`, or until it expires. If it were released earlier,
    a waiting caller would compute the value again.
    """
    return outcome.status is Status.DEFERRED and cache_lock.is_renewed


def mark_failure(
    api: Api, encoded_key: bytes, cache_lock: CacheLock, ttl_s: float
) -> Procedure[None]:
    """Leave a failure marker, which tells the callers that wait for this holder to compute."""
    if cache_lock.version:
        name = _failure_marker_name(api, encoded_key, cache_lock.version)
        yield from CacheLock(api.locks, name, ttl_s, is_renewed=False).acquire()


def single_flight_lock(lock: bool | Duration | None) -> SingleFlightLock | None:
    """Check the ``lock`` argument of a call, and return None if no lock is wanted.

    Args:
        lock: True for a renewed lock, or a duration for a fixed one.

    Raises:
        TypeError: The argument has another type.
        ValueError: The duration is malformed or out of range.
    """
    if not lock:
        return None
    if lock is True:
        return RENEWED_LOCK

    lock_s = duration_argument("lock", lock)
    if not MIN_SINGLE_FLIGHT_LOCK_S <= lock_s <= MAX_HOLD_S:
        limits = f"{MIN_SINGLE_FLIGHT_LOCK_S:g} to {MAX_HOLD_S:g} s"
        raise ValueError(f"lock must be True or a duration of {limits}, not {lock!r}")
    return SingleFlightLock(float(lock_s), is_renewed=False)
