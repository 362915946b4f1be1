"""Single flight: one caller computes a missing value while the others wait for it.

Without it, all callers that miss the same key at the same time would run the function (a cache
stampede). `get_or_set` and cached functions use it when they are given a ``lock``. The lock is an
entry in the cache (`calls/holds.py`), so it works across processes and machines.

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
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from itertools import chain
from math import inf
from typing import Any, NamedTuple, Protocol, TypeVar

from xxhash import xxh3_128_digest

from tiercluster.calls.api import Api
from tiercluster.calls.holds import MAX_HOLD_S, Hold
from tiercluster.common.clock import monotonic
from tiercluster.common.units import Duration, duration_argument
from tiercluster.errors import AccessDenied, DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.memoize import switches
from tiercluster.operations.operations import PeekOp
from tiercluster.operations.steps import (
    Compute,
    Just,
    Pause,
    Procedure,
    with_deadline,
    with_one_timeout,
)
from tiercluster.values.keys import Key
from tiercluster.values.serialization import (
    TTL,
    Default,
    Metadata,
    checked_persist,
    checked_tags,
    tag_ids,
)

T = TypeVar("T")

SINGLE_FLIGHT_MARK = b"m"  # prefix of lock names
FAILED_MARK = b"f"  # prefix of the names of failure markers
FAILED_S = 5.0  # lifetime of a failure marker; waiting callers poll every MAX_PAUSE_S
SINGLE_FLIGHT_LOCK_S = 10.0  # with ``lock=True``, the lock ends this long after its last renewal
OVERDUE_S = 3.0  # after this long without a renewal, a waiting caller says why it waits
MIN_SINGLE_FLIGHT_LOCK_S = 0.05  # a lock shorter than a round trip would be requested forever
RETRY_TIMEOUT_S = 10.0  # how long a caller retries while the cluster fails; longer than a failover
PATIENCE = 10.0  # a waiting caller retries for at most so many times as long as it has waited
PAUSE_S = 0.02  # between a waiting caller's polls, at first; it grows to MAX_PAUSE_S
MAX_PAUSE_S = 0.2
STORE_RETRY_S = 0.5  # between a holder's tries to store its value
LAPSED = (
    "a single-flight lock was lost. Either a node or tier failed, or the function blocks other "
    f"threads for {SINGLE_FLIGHT_LOCK_S:g} s and needs a fixed duration: lock=SECONDS"
)
_OVERDUE = (
    "waiting for a result whose process has stopped renewing its lock, and may have been killed. "
    "The lock expires in %.0f s"
)

_log = logging.getLogger("tiercluster")
# The locks of the functions that are running in this thread or task, outermost first.
_enclosing_holds: ContextVar[tuple[Hold, ...]] = ContextVar("enclosing holds", default=())


class Fate(Enum):
    """What has become of a value after a miss."""

    FOUND = auto()  # another caller has stored one, so ours was not computed
    STORED = auto()
    KEPT = auto()  # to be stored when the outage is over
    SUPERSEDED = auto()  # not stored, only because its key has changed during the computation
    UNPREPARED = auto()  # not stored, because the claim or the tokens of the tags were lacking
    UNSTORED = auto()  # for any other reason


class Outcome(NamedTuple):
    """The value that a miss has produced, and whether it was stored.

    Attributes:
        why: The reason for `Fate.UNSTORED`, if `explain` can give one.
    """

    value: Any
    fate: Fate
    why: str = ""


class Loader(Protocol):
    """Reads and computes the value of one key, for `load_missing`."""

    api: Api

    @property
    def encoded_key(self) -> bytes:
        """The key that names the lock."""

    def read(self) -> Procedure[Just | None]:
        """Return the cached value, if there is one by now."""

    def load(self, turn: Turn) -> Procedure[Outcome]:
        """Compute the value, and try to cache it. A failing cluster only leaves it uncached."""

    def can_prepare(self) -> Procedure[bool]:
        """Return whether claiming the key and reading its tags works again, after a failure."""


@dataclass(frozen=True, slots=True)
class Turn:
    """A caller's turn to compute a value, with or without the single-flight lock.

    Attributes:
        hold: Its latest attempt to get the lock, if any.
        is_exclusive: It holds the lock, and a second read under the lock still missed.
        relies_on: The encoded keys of the tokens and the claim without which the value cannot be
            cached. Each renewal reads them, in case their node has not pinned them.
    """

    hold: Hold | None = None
    is_exclusive: bool = False
    relies_on: list[bytes] = field(default_factory=list)

    def read_tokens(
        self, api: Api, tags: Sequence[Sequence[Key]], given: Metadata
    ) -> Procedure[list[Metadata] | None]:
        """Return ``given`` with the tokens of each value's tags, which are all read together.

        Returns None if that fails: the values cannot be cached.
        """
        if not any(tags):
            return [given] * len(tags)
        # The tokens are read before the value is computed. Otherwise:
        # 1. We read the old price from the database.
        # 2. Another client changes the price, and invalidates its tag.
        # 3. We read the tag's new token, and store the old price with it, as valid.
        each_ids = list(map(tag_ids, tags))
        all_ids = list(dict.fromkeys(chain.from_iterable(each_ids)))
        read = api.tags.metadata_of_ids(all_ids, given, api.persists(given.persist))
        if (found := (yield from api.best_effort(with_one_timeout(read), None))) is None:
            return None
        self.relies_on.extend(api.tags.encode_keys(tag for tag, _ in found.tokens))
        tokens = dict(zip(all_ids, found.tokens, strict=True))
        return [found._replace(tokens=tuple(tokens[tag] for tag in ids)) for ids in each_ids]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Record our lock in `_enclosing_holds` while the function runs.

        If the function asks for the same key again, the inner call can then see that it would be
        waiting for itself.
        """
        outer = _enclosing_holds.get()
        token = _enclosing_holds.set((*outer, self.hold) if self.hold else outer)
        try:
            yield
        finally:
            with suppress(ValueError):  # an abandoned task is closed in another context
                _enclosing_holds.reset(token)

    def end(self) -> None:
        """Give up the lock once a value kept through an outage has been stored or dropped."""
        if self.hold is not None:
            self.hold.give_up()

    def retrying(self, api: Api, store: Callable[[], Procedure[T]], cost_s: float) -> Procedure[T]:
        """Run ``store``, which must not overwrite a newer value if it is run again.

        If callers may be waiting for the value, retry the write through a failover; otherwise each
        of them would recompute.

        The retries last no longer than the computation took (``cost_s``), since recomputing would
        then be quicker, and at most RETRY_TIMEOUT_S. A lock of fixed duration gets no retries,
        and neither does a caller whose `Gate` is shut.
        """
        is_awaited = self.is_exclusive and self.hold is not None and self.hold.is_renewed
        timeout_s = min(cost_s, RETRY_TIMEOUT_S) if is_awaited else 0.0
        until = inf
        while True:
            try:
                return (yield from store())
            except (Unavailable, DeadlineExceeded) as error:
                api.gate.note(error)
                until = min(until, monotonic() + timeout_s)
                if monotonic() + STORE_RETRY_S > until or api.is_closed or api.gate.is_shut:
                    raise
            yield Pause(STORE_RETRY_S)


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

    def attempt(self, api: Api, encoded_key: bytes) -> tuple[Hold, Turn]:
        """Return the `Hold` and the `Turn` for one attempt to lock a key. Nothing is sent yet."""
        hold = Hold(api.holds, lock_name(api, encoded_key), self.ttl_s, is_renewed=self.is_renewed)
        return hold, Turn(hold, relies_on=hold.relies_on)


RENEWED_LOCK = SingleFlightLock(SINGLE_FLIGHT_LOCK_S, is_renewed=True)


def get_or_set(
    api: Api,
    key: Key,
    compute: Any,
    ttl: TTL | Default,
    lock: bool | Duration | None,
    tags: Iterable[Key] = (),
    persist: bool | None = None,
) -> Procedure[Any]:
    """Return the value of a key; on a miss, compute and store it.

    `Client.get_or_set` documents the arguments.

    Raises:
        ValueError: The ``lock`` is invalid.
    """
    loader = ValueLoader(api, key, compute, ttl, checked_tags(tags), checked_persist(persist))
    return (yield from api.gate.guarded(_get_or_load(loader, single_flight_lock(lock))))


def _get_or_load(loader: ValueLoader, lock: SingleFlightLock | None) -> Procedure[Any]:
    deadline = first_read_deadline(loader.api)
    if (found := (yield from loader.read())) is not None:
        return found.value
    loader.check_run()
    return (yield from load_missing(loader, lock, deadline)).value


def first_read_deadline(api: Api) -> float:
    """Return the monotonic time by which the first read of a call that starts now must end.

    With ``on_error="miss"``, a read that takes the whole timeout means that the cluster is not
    answering. `load_missing` then computes at once, instead of losing more time on the lock.
    Otherwise there is no such limit: callers wait for each holder of a fixed lock in turn.
    """
    return api.end_of_call() if api.options.swallows else inf


class ValueLoader:
    """The `Loader` of `get_or_set`, for a function without arguments or a ready value."""

    def __init__(
        self,
        api: Api,
        key: Key,
        compute: Any,
        ttl: TTL | Default,
        tags: Sequence[Key],
        persist: bool | None,
    ) -> None:
        self.api = api
        self.encoded_key = api.space.encode_key(key)
        self._key = key
        self._compute = compute
        self._ttl_s = api.ttl_of(ttl)
        self._tags = tags
        self._given = Metadata(is_optional=True, persist=persist)
        self._has_tried_to_store = False

    def read(self) -> Procedure[Just | None]:
        return self.api.cached(self.encoded_key)

    def check_run(self) -> None:
        """Raise `NotCached` if the value would have to be computed, and that is forbidden."""
        if callable(self._compute):
            switches.check_run(repr(self._key), "no value could be read for this key")

    def load(self, turn: Turn) -> Procedure[Outcome]:
        prepared = yield from turn.read_tokens(self.api, [self._tags], self._given)
        began = monotonic()
        value = self._compute
        if callable(value):
            with turn.running():
                value = yield Compute(value)
        if prepared is None:
            return Outcome(value, Fate.UNPREPARED)
        cost_s = monotonic() - began
        metadata = prepared[0]._replace(cost_s=cost_s)
        store = partial(self._store, value, metadata)
        storing = turn.retrying(self.api, store, cost_s)
        is_stored = yield from self.api.best_effort(storing, fallback=False)
        return Outcome(value, Fate.STORED if is_stored else Fate.UNSTORED)

    def can_prepare(self) -> Procedure[bool]:
        return (yield from Turn().read_tokens(self.api, [self._tags], self._given)) is not None

    def _store(self, value: Any, metadata: Metadata) -> Procedure[bool]:
        is_retry = self._has_tried_to_store
        self._has_tried_to_store = True
        return self.api.fill(self._key, value, self._ttl_s, metadata, is_retry=is_retry)


def load_missing(
    loader: Loader, lock: SingleFlightLock | None, deadline: float
) -> Procedure[Outcome]:
    """Compute and store a value after a miss, with single flight if there is a ``lock``.

    ``deadline`` comes from `first_read_deadline`; once it has passed, the lock is skipped. A caller
    waits for others until that deadline plus the longest time that the lock may be held.
    """
    if lock is not None and monotonic() < deadline:
        return SingleFlight(loader, lock, deadline + lock.longest_s).load()
    return loader.load(Turn())


def lock_name(api: Api, encoded_key: bytes) -> bytes:
    """Return the encoded key of the single-flight lock for this key."""
    return api.space.locks().prefix + SINGLE_FLIGHT_MARK + xxh3_128_digest(encoded_key)


def _failure_marker_name(api: Api, encoded_key: bytes, version: int) -> bytes:
    """Return the encoded key of the marker that says that a lock's holder stored no value.

    The lock's ``version`` keeps the marker from applying to later holders.
    """
    return api.space.locks().prefix + FAILED_MARK + xxh3_128_digest(encoded_key) + b"%d" % version


class SingleFlight:
    """One caller in a single flight, which takes the lock and computes, or waits for the holder.

    The wait ends at ``_wait_until`` (monotonic seconds), and the caller then computes without the
    lock. Setting that time to ``-inf`` ends the wait early.
    """

    def __init__(self, loader: Loader, lock: SingleFlightLock, deadline: float) -> None:
        self._loader = loader
        self._api = loader.api
        self._encoded_key = loader.encoded_key
        self._lock = lock
        self._wait_until = deadline
        self._lock_version = 0  # at the last poll; 0: the lock was free
        self._overdue_version = 0  # of the last lock that was reported as overdue
        self._began = monotonic()
        self._patience_s = 0.0  # how long failures of the cluster are tolerated
        self._retry_until = inf  # when to stop retrying; infinite while the cluster answers

    def load(self) -> Procedure[Outcome]:
        """Get the value, whoever computes it: poll, and try the lock whenever it looks free."""
        pause = PAUSE_S
        turn = Turn()
        while monotonic() < self._wait_until:
            if not self._lock_version:
                hold, turn = self._lock.attempt(self._api, self._encoded_key)
                if (outcome := (yield from self._try_under_lock(hold, turn))) is not None:
                    return outcome
            if (left := self._wait_until - monotonic()) > 0:
                yield Pause(min(pause, left))
                pause = min(pause * 1.5, MAX_PAUSE_S)
                if (found := (yield from self._tolerating_outage(self._poll()))) is not None:
                    return Outcome(found.value, Fate.FOUND)
        return (yield from self._loader.load(turn))

    def _tolerating_outage(self, procedure: Procedure[T]) -> Procedure[T | None]:
        """Run one step of the wait, and return None if the cluster fails.

        Failures are tolerated for a while; otherwise one failover would make all waiting callers
        compute. The longer the caller has waited, the costlier the function must be, so the longer
        that is, up to RETRY_TIMEOUT_S. Then the wait ends: the caller computes the value, or with
        ``on_error="raise"`` raises the error.
        """
        try:
            result = yield from with_deadline(self._wait_until, procedure)
        except AccessDenied:  # a caller that may only read takes no lock
            self._wait_until = -inf
            return None
        except TierclusterError as error:
            self._retry_until = min(self._retry_until, monotonic() + self._patience_s)
            if monotonic() >= min(self._retry_until, self._wait_until) or self._api.is_closed:
                if not self._api.computes_despite(error):
                    raise
                self._wait_until = -inf
            return None
        self._patience_s = min(PATIENCE * (monotonic() - self._began), RETRY_TIMEOUT_S)
        self._retry_until = inf
        return result

    def _poll(self) -> Procedure[Just | None]:
        """Return the value if it has been stored by now; otherwise check the lock, and return None.

        The wait ends if the holder has left a failure marker. It also ends if the holder is a
        function that has called us, directly or not, because waiting for it would be a deadlock.
        """
        if (found := (yield from self._loader.read())) is not None:
            return found
        api = self._api
        encoded_key = self._encoded_key
        name = lock_name(api, encoded_key)
        peek = PeekOp((name, _failure_marker_name(api, encoded_key, self._lock_version)))
        yield peek
        self._lock_version = peek.versions[0]
        self._report_if_overdue(peek.ttls[0])
        is_ours = any(hold.encoded_key == name and hold.is_held for hold in _enclosing_holds.get())
        if is_ours or peek.versions[1] > 0:
            self._wait_until = -inf
        return None

    def _report_if_overdue(self, left_s: float | None) -> None:
        """Warn once if the holder seems dead, or the wait for its lock would look like a hang."""
        is_overdue = self._lock.is_renewed and left_s and left_s < self._lock.ttl_s - OVERDUE_S
        if is_overdue and self._lock_version != self._overdue_version:
            self._overdue_version = self._lock_version
            _log.warning(_OVERDUE, left_s)

    def _try_under_lock(self, hold: Hold, turn: Turn) -> Procedure[Outcome | None]:
        """Ask for the lock once, and load the value if it is granted.

        Returns:
            None if the caller must go on waiting: the lock was not granted, or expired before the
            computation began.
        """
        outcome = None
        try:
            if (yield from self._tolerating_outage(hold.acquire())):
                outcome = yield from self._load_under(hold, turn)
            return outcome
        finally:
            if outcome is None or not _stays_locked(hold, outcome):
                hold.give_up()

    def _load_under(self, hold: Hold, turn: Turn) -> Procedure[Outcome | None]:
        """Read the key again and, if it is still missing, compute the value.

        Then release the lock, with a failure marker if the function raised or its value is not
        cacheable.

        Without the second read, a value that the previous holder stored after our miss would be
        computed again. None if a lock of fixed duration expired during that read.
        """
        try:
            found = yield from self._loader.read()
            has_expired = not hold.is_renewed and monotonic() >= hold.asked_at + hold.ttl_s
            if found is not None or has_expired:
                yield from self._release(hold)
                return None if found is None else Outcome(found.value, Fate.FOUND)
            turn = replace(turn, is_exclusive=True)
            outcome = yield from self._loader.load(turn)
            is_cacheable = yield from self._is_cacheable(outcome.fate)
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException as error:
            has_failed = isinstance(error, Exception) and turn.is_exclusive
            yield from self._release(hold, has_failed=has_failed)
            raise
        if _stays_locked(hold, outcome):
            hold.let_expire()
        else:
            yield from self._release(hold, has_failed=not is_cacheable)
        return outcome

    def _is_cacheable(self, fate: Fate) -> Procedure[bool]:
        """Return whether the value was cached, or the next holder's value would be.

        If not, the waiting callers gain nothing from the lock, and are told so by a failure marker.

        A failover at the start of a long function leaves this value uncached, but is probably over
        by now. Then only one of the waiting callers should compute next, not all of them.
        """
        if fate is Fate.UNPREPARED:
            return (yield from self._loader.can_prepare())
        return fate is not Fate.UNSTORED

    def _release(self, hold: Hold, *, has_failed: bool = False) -> Procedure[None]:
        """Release the lock, after leaving a failure marker if ``has_failed``.

        Log a warning if a renewed lock was lost on the way.

        Cluster errors are ignored, so that they cannot replace the function's result or exception.
        The client's background thread retries the release.
        """
        end = monotonic() + self._api.options.timeout
        with suppress(TierclusterError):
            if has_failed:
                marking = mark_failure(self._api, self._encoded_key, hold, FAILED_S)
                yield from with_deadline(end, marking)
            yield from with_deadline(end, hold.release())
            if hold.is_renewed and hold.has_lapsed:
                lapse = TierclusterError(LAPSED)
                self._api.swallowed.note(lapse, "the value may have been computed twice")


def _stays_locked(hold: Hold, outcome: Outcome) -> bool:
    """Return whether to keep the lock, because the value will be stored after an outage.

    The lock then stays until `Turn.end`, or until it expires. If it were released earlier, a
    waiting caller would compute the value again.
    """
    return outcome.fate is Fate.KEPT and hold.is_renewed


def mark_failure(api: Api, encoded_key: bytes, hold: Hold, ttl_s: float) -> Procedure[None]:
    """Leave a failure marker, which tells the callers that wait for this holder to compute."""
    if hold.version:
        name = _failure_marker_name(api, encoded_key, hold.version)
        yield from Hold(api.holds, name, ttl_s, is_renewed=False).acquire()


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
        raise ValueError(f"lock must be True or {limits}, not {lock!r}")
    return SingleFlightLock(float(lock_s), is_renewed=False)
