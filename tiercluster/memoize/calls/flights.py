"""Lets the threads and tasks of one process wait for each other's run (*flight*) of the same call.

The first caller to miss a key is the *leader* of a flight, and computes. Later callers wait until
that flight has finished, and then read the cache like any hit. So each gets a copy of its own, and
no caller gets a result that was invalidated, or that depends on inputs which differ for it.

A caller never waits for a flight that is waiting for the caller, as in a recursion. It cannot see
every such cycle. So it also gives up if the flight is blocked by another thread (`stalls`), and in
any case after `MAX_WAIT_S`, since the function may even send a request to its own program.
"""

from __future__ import annotations

import os
from collections.abc import Hashable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import Enum, auto
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from tiercluster.common.clock import monotonic
from tiercluster.common.recent import Recent
from tiercluster.common.threads import fork_lock
from tiercluster.memoize.inputs.active_watches import active_watches
from tiercluster.memoize.inputs.watching import Watch
from tiercluster.operations.steps import Pause, Procedure

from .stalls import StallDetector

MAX_WAIT_S: Final = 300.0
MIN_POLL_INTERVAL_S: Final = 0.001
MAX_POLL_INTERVAL_S: Final = 0.05
POLL_SHARE: Final = 0.05  # polling lengthens a wait by at most this share
STALL_CHECK_INTERVAL_S: Final = 0.2
MAX_REMEMBERED: Final = 1024  # keys whose latest flight is remembered


class Ending(Enum):
    """How a flight has ended."""

    STORED = auto()
    ABANDONED = auto()  # its caller was cancelled, which says nothing about the function
    FAILED = auto()  # the function has raised, or this one result was not stored
    UNCACHEABLE = auto()  # no later result is likely to be stored either


class _FinishedFlight(NamedTuple):
    finished_at: float  # a monotonic time
    ending: Ending


class Flight:
    """One run that other callers may wait for.

    Attributes:
        owns_claim: Whether its leader has claimed the key; see `claims`.
        ending: How it has ended; None until then.
    """

    def __init__(self, key: Hashable, *, owns_claim: bool) -> None:
        self._key = key
        self._pid = os.getpid()  # in the child of a fork, the flight would never finish
        self._awaited_flights: list[Flight] = []  # by the calls that its function has made
        self._stalls = StallDetector()
        self._checked_at = 0.0
        self._has_stalled = False
        self.owns_claim = owns_claim
        self.ending: Ending | None = None

    @contextmanager
    def leading(self) -> Iterator[None]:
        """Mark the calls in this block as made by the flight, which is over when the block ends."""
        token = _enclosing.set((*_enclosing_flights(), self))
        try:
            yield
        finally:
            self.finish(Ending.ABANDONED)
            with suppress(ValueError):  # an abandoned task is closed in another context
                _enclosing.reset(token)

    def finish(self, ending: Ending) -> None:
        """Let the waiting callers go on. A second call does nothing."""
        if self.ending is not None:
            return
        with fork_lock():
            _finished_flights.put(self._key, _FinishedFlight(monotonic(), ending))
            if _flights.get(self._key) is self:
                del _flights[self._key]
            self.ending = ending
        self._stalls.watch = None  # `_flights_of_watch` would otherwise keep the watch alive

    def wait(self) -> Procedure[Ending | None]:
        """Wait until the other caller's run has ended, and return how it has.

        Return None if we give up, because waiting would cause a deadlock or the run seems to be
        stuck.
        """
        callers_flights = _enclosing_flights()  # the runs of the cached functions that call us

        # Note that those runs are waiting for this one, unless that would deadlock. If ``a()``
        # calls ``b()`` in one thread, and ``b()`` calls ``a()`` in another, each would wait for
        # the other.
        with fork_lock():
            would_deadlock = any(self._waits_for(waiter) for waiter in callers_flights)
            if would_deadlock:
                return None
            for waiter in callers_flights:
                waiter._awaited_flights.append(self)

        # Polling works alike for threads, greenlets and event loops.
        try:
            began_at = monotonic()
            while self.ending is None:
                waited_s = monotonic() - began_at
                if waited_s >= MAX_WAIT_S or self._is_stalled():
                    break

                # The pauses grow with the time that we have waited.
                pause_s = MIN_POLL_INTERVAL_S + POLL_SHARE * waited_s
                yield Pause(min(pause_s, MAX_POLL_INTERVAL_S))
        finally:
            for waiter in callers_flights:
                waiter._awaited_flights.remove(self)
        return self.ending

    def _is_stalled(self) -> bool:
        """Look at the flight's thread now and then, however many callers are waiting."""
        if monotonic() >= self._checked_at + STALL_CHECK_INTERVAL_S:
            self._checked_at = monotonic()
            self._has_stalled = self._stalls.has_stalled()
        return self._has_stalled

    def _waits_for(self, other: Flight) -> bool:
        """Return whether this flight is the other, or cannot finish before the other has."""
        return self is other or any(
            awaited._waits_for(other) for awaited in set(self._awaited_flights)
        )


_flights: dict[Hashable, Flight] = {}
_finished_flights = Recent[Hashable, _FinishedFlight](MAX_REMEMBERED)  # the latest for each key
_enclosing = ContextVar[tuple[Flight, ...]]("tiercluster_flights", default=())
_flights_of_watch = WeakKeyDictionary[Watch, tuple[Flight, ...]]()


def begin_or_find(key: Hashable, *, owns_claim: bool) -> tuple[Flight, bool]:
    """Return the flight for a key that has missed, and whether the caller is to lead it."""
    with fork_lock():
        running = _flights.get(key)
        if running is not None and _is_worth_waiting_for(running, we_own_claim=owns_claim):
            return running, False

        flight = _flights[key] = Flight(key, owns_claim=owns_claim)
        return flight, True


def _is_worth_waiting_for(flight: Flight, *, we_own_claim: bool) -> bool:
    """Return whether a running flight is likely to store its result."""
    if flight._pid != os.getpid():
        return False  # it runs in the parent of this forked process

    # If we could claim the key too, the flight's claim was deleted, and its result will be refused.
    if flight.owns_claim and we_own_claim:
        return False

    previous = _finished_flights.get(flight._key)
    return previous is None or previous.ending is not Ending.UNCACHEABLE


def was_stored_since(key: Hashable, moment: float) -> bool:
    """Return whether a flight has stored a result for a key since this monotonic time."""
    latest = _finished_flights.get(key)
    return latest is not None and latest.finished_at >= moment and latest.ending is Ending.STORED


def follow_into_threads(watch: Watch) -> None:
    """Count the calls in the threads that ``watch`` sees as made by the current flights."""
    flights = _flights_of_watch[watch] = _enclosing_flights()
    for flight in flights:
        flight._stalls.watch = flight._stalls.watch or watch


def _enclosing_flights() -> tuple[Flight, ...]:
    """Return the flights whose functions this thread or task works for."""
    flights = _enclosing.get()
    for watch in active_watches()[:1]:
        flights += _flights_of_watch.get(watch, ())
    running = [flight for flight in dict.fromkeys(flights) if flight.ending is None]
    return tuple(running)
