"""A client's background threads: for locks, unconfirmed invalidations, outages and hits."""

from __future__ import annotations

import atexit
import logging
import math
import threading
import time
import weakref
from collections.abc import Hashable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue

from tiercluster.calls.circuit_breaker import CircuitBreaker
from tiercluster.calls.locks import MAX_SLACK_S, RENEW_S, ROUND_S, LockRegistry
from tiercluster.calls.unconfirmed import Unconfirmed
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import OnDemand
from tiercluster.errors import TierclusterError, Unavailable
from tiercluster.memoize.catalog.hits import Hits
from tiercluster.operations.interface import ClientClosed, Connection, Store
from tiercluster.operations.operations import Operation
from tiercluster.operations.options import Options
from tiercluster.operations.steps import Compute, Pause, Procedure, Step, run, with_deadline
from tiercluster.platforms.portable import system
from tiercluster.values.keys import Space

AGAIN_S = 0.2  # between two retries of the failed deletes
MIN_TIMEOUT_S = 1.0  # for a thousand deletes, however short the client's timeout is
LAST_S = 2.0  # how long retries continue after the client or the program has ended
POLL_S = 0.01  # between checks whether background work has finished
LAST_ROUND_S = 0.5  # how long a closing client waits for the release of abandoned locks
YIELD_S = 0.001  # long enough for another thread to take the interpreter
REPORT_S = 2.0  # between two reports of hits
LAST_REPORT_S = 1.0  # for the report when a client is closed, or the program ends
KEPT_WAIT_SHARE = 0.1  # a closing client waits this share of its unstored results' computing time
MAX_KEPT_WAIT_S = 10.0
EVENTS_POLL_S = 0.25  # between checks whether to stop following events
EVENTS_AGAIN_S = 1.0  # pause after a failure to fetch them

_log = logging.getLogger("tiercluster")
_with_locks: weakref.WeakSet[LockKeeper] = weakref.WeakSet()
_with_pending: weakref.WeakSet[DeleteRetrier] = weakref.WeakSet()
_with_outage: weakref.WeakSet[Prober] = weakref.WeakSet()
_with_hits: weakref.WeakSet[HitReporter] = weakref.WeakSet()


class LockKeeper:
    """The thread that renews a client's locks, and releases those that a failed call left behind.

    It runs only while ``locks`` has any, on connections of its own, so that it needs neither the
    caller's event loop nor its turn among the calls.
    """

    def __init__(self, store: Store, circuit_breaker: CircuitBreaker) -> None:
        self._store = store
        self._circuit_breaker = circuit_breaker
        self.locks = LockRegistry(self._wake)
        self._thread = OnDemand("tiercluster-locks")
        self._alarms = SimpleQueue[None]()
        self._is_closed = False

    def stop_soon(self) -> None:
        """Let the thread end after a last round. Does not wait, so a finalizer may call it."""
        self._is_closed = True
        self._alarms.put(None)

    def close(self) -> None:
        self.stop_soon()
        if not self._circuit_breaker.is_open:
            self._thread.join(LAST_ROUND_S)

    def release_at_exit(self) -> None:
        """Release what an interrupted call has left, or the next run would wait for it."""
        if self.locks and not self._circuit_breaker.is_open:
            with self._store.connect_in_background() as connection:
                self._last_round(connection)

    def _wake(self) -> None:
        _with_locks.add(self)
        if not self._thread.is_running:  # a running thread follows the tier map by itself
            self._store.remember_members()
        try:
            self._thread.start(self._has_work, self._run)
        except RuntimeError as error:  # no more threads, or the interpreter is ending
            _log.warning("locks cannot be renewed, so values may be computed twice: %s", error)

    def _has_work(self) -> bool:
        return bool(self.locks) and not self._is_closed

    def _run(self) -> None:
        with self._store.connect_in_background() as connection:
            while self._has_work():
                run(self.locks.maintain(self._rest()), partial(_carry_out, connection))
            self._last_round(connection)

    def _last_round(self, connection: Connection) -> None:
        run(self.locks.release_abandoned(LAST_ROUND_S), partial(_carry_out, connection))

    def _rest(self) -> float:
        """Sleep until locks are due for renewal, then measure the wait for the GIL in seconds."""
        with suppress(Empty):
            self._alarms.get(timeout=RENEW_S)
        began = monotonic()
        time.sleep(YIELD_S)
        return monotonic() - began


def _carry_out(
    connection: Connection, step: Step, timeout_s: float = ROUND_S + MAX_SLACK_S
) -> None:
    """Perform one step of a background thread: sleep, or send a request and wait for its reply.

    The default timeout is meant for requests that have a deadline of their own.
    """
    if isinstance(step, Pause):
        time.sleep(step.seconds)
        return
    assert isinstance(step, Operation)
    connection.call(step, timeout_s)


class DeleteRetrier(Unconfirmed):
    """The thread that keeps trying to delete a key's old value after a failed write or delete.

    This is needed when the client does not raise the failure, as with ``on_error="miss"``. The
    thread has its own connections, so it works even if the client makes no more calls, or its event
    loop is blocked. The thread and its connections exist only while a delete is pending.
    """

    def __init__(self, options: Options) -> None:
        super().__init__(remembers=options.misses_on_error)
        self._store = options.store
        self._timeout = max(options.timeout, MIN_TIMEOUT_S)
        self._thread = OnDemand("tiercluster-deletes")
        self._ends_at = math.inf
        self._has_warned = False

    def retry_soon(self) -> None:
        _with_pending.add(self)
        self._store.remember_members()
        with suppress(RuntimeError):  # no thread can be started; the next call tries again
            self._thread.start(self._is_due, self._retry)

    def _is_due(self) -> bool:
        return bool(self.pending) and monotonic() < self._ends_at

    def _retry(self) -> None:
        while self._is_due():
            # When no member answers we begin anew, so that no state of a connection can last.
            with self._store.connect_in_background() as connection, suppress(TierclusterError):
                while self._is_due():
                    retries = self.retry_all(self._store, self._timeout)
                    run(retries, partial(self._carry_out, connection))
                    self._rest()
            self._rest()
        self._warn_if_lost()

    def _rest(self) -> None:
        if self._is_due():
            time.sleep(AGAIN_S)

    def _carry_out(self, connection: Connection, step: Step) -> None:
        assert isinstance(step, Operation)
        if not self._is_due():
            raise Unavailable("no retries are left")
        connection.call(step, min(self._timeout, self._ends_at - monotonic()))

    def stop_soon(self) -> None:
        """Accept no further invalidations, and stop retrying after LAST_S."""
        self.is_closed = True
        self._ends_at = min(self._ends_at, monotonic() + LAST_S)

    def close(self) -> Procedure[None]:
        """Accept no further invalidations, wait up to LAST_S for the rest, and warn of any left."""
        self.stop_soon()
        yield from self.settle()
        self._warn_if_lost()

    def settle(self) -> Procedure[None]:
        """Wait until the cluster has confirmed all retried deletes, for at most LAST_S."""
        until = monotonic() + LAST_S
        while self._is_due() and monotonic() < until:
            self.retry_soon()
            yield Pause(POLL_S)

    def _warn_if_lost(self) -> None:
        if self.pending and not self._is_due() and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "a client was closed with %d invalidations that the cluster has not confirmed: "
                "stale values may remain until they expire",
                len(self.pending),
            )


@atexit.register
def _close_all() -> None:
    with_pending = list(_with_pending)
    for retrier in with_pending:
        retrier.stop_soon()
    for retrier in with_pending:
        run(retrier.close(), lambda _: time.sleep(POLL_S))


class Prober(CircuitBreaker):
    """The thread that probes the store during an outage, and ends the outage.

    The thread has its own connections, so it also works while the client's event loop is blocked.
    Both exist only during an outage.
    """

    def __init__(self, options: Options) -> None:
        super().__init__(options.timeout if options.computes_on_error else None)
        self._store = options.store
        self._space = Space(options.namespace)
        self._timeout = max(options.timeout, MIN_TIMEOUT_S)
        self._thread = OnDemand("tiercluster-probe")
        self._alarms = SimpleQueue[None]()
        self._is_closed = False

    def recover_soon(self) -> None:
        if not self._thread.is_running and self._has_work():
            _with_outage.add(self)
            with suppress(RuntimeError):  # no thread can be started; the next call tries again
                self._thread.start(self._has_work, self._run)

    def stop_soon(self) -> None:
        """Let the thread end. Does not wait, so a finalizer may call it."""
        self._is_closed = True
        self._alarms.put(None)

    def settle(self) -> Procedure[None]:
        """Wait briefly for queued results to be stored, before the client or the program ends.

        The wait is at most a tenth of their computing time, so that an outage cannot make the job
        much longer.
        """
        cost_s = sum(result.cost_s for result in self.deferred.copy())
        until = monotonic() + min(KEPT_WAIT_SHARE * cost_s, MAX_KEPT_WAIT_S)
        while self.deferred and self._has_work() and monotonic() < until:
            yield Pause(POLL_S)

    def forget(self) -> None:
        super().forget()
        self._alarms = SimpleQueue()

    def _has_work(self) -> bool:
        return (self.is_open or bool(self.deferred)) and not self._is_closed

    def _run(self) -> None:
        with suppress(Empty):
            self._alarms.get(timeout=max(self.state.probe_at - monotonic(), 0.0))
        if self._is_closed:
            return
        # Each probe begins anew, so that no state of a connection can outlast the outage.
        with self._store.connect_in_background() as connection:
            run(self.recover(self._probe()), partial(self._carry_out, connection))

    def _probe(self) -> Procedure[Hashable]:
        until = monotonic() + self._timeout
        return (yield from with_deadline(until, self._store.probe(self._space)))

    def _carry_out(self, connection: Connection, step: Step) -> object:
        if self._is_closed:
            raise ClientClosed("the client is closed")
        if isinstance(step, Compute):  # the transfer of a large result
            return step.function()
        _carry_out(connection, step, self._timeout)
        return None


class HitReporter(Hits):
    """The thread that stores the hit counts of cached functions, so that no hit waits for that.

    The thread and its connections exist only while cached functions are being hit. During an
    outage, nobody waits for the thread.
    """

    def __init__(self, store: Store, circuit_breaker: CircuitBreaker, timeout_s: float) -> None:
        # A local cache keeps the usage records anyway, and a script that only hits must not wait
        # for a disk sync.
        super().__init__(persists_uses=store.directory is None)
        self.last_report_s = min(timeout_s, LAST_REPORT_S)
        self._circuit_breaker = circuit_breaker
        self._store = store
        self._thread = OnDemand("tiercluster-hits")
        self._alarms = SimpleQueue[None]()
        self._is_closed = self._is_reporting = False

    def report_soon(self) -> None:
        _with_hits.add(self)
        self._store.remember_members()
        with suppress(RuntimeError):  # no thread can be started; they are reported at the end
            self._thread.start(lambda: bool(self.pending), self._run)

    def report_all(self, timeout_s: float) -> Procedure[None]:
        """Report the pending hits now, and wait for any report that the thread is sending."""
        until = monotonic() + timeout_s
        if self._circuit_breaker.is_open:
            return
        yield from self.report(timeout_s)
        while self._is_reporting and not self._thread.is_here and monotonic() < until:
            yield Pause(POLL_S)

    def stop_soon(self) -> None:
        """Let the thread end after a last report. Does not wait, so a finalizer may call it."""
        self._is_closed = True
        self._alarms.put(None)

    def close(self) -> None:
        self.stop_soon()
        if not self._is_reporting and not self.pending:  # else `report_all` has already timed out
            self._thread.join(LAST_REPORT_S)

    def report_at_exit(self) -> None:
        if self.pending or self._is_reporting:
            with self._store.connect_in_background() as connection:
                run(self.report_all(self.last_report_s), partial(_carry_out, connection))

    def forget(self) -> None:
        """Drop the pending hits in the child of a fork, because the parent reports them."""
        self.pending.clear()
        self._overheads_s.clear()
        self._alarms = SimpleQueue()
        self._is_reporting = False

    def _run(self) -> None:
        if not self._rest():
            return
        with self._store.connect_in_background() as connection:
            while self.pending:
                self._is_reporting = True
                run(self.report(ROUND_S), partial(_carry_out, connection))
                self._is_reporting = False
                self._rest()

    def _rest(self) -> bool:
        """Wait for the next report; True if there is anything to report."""
        with suppress(Empty):
            self._alarms.get(timeout=0 if self._is_closed else REPORT_S)
        return bool(self.pending)


def _after_fork() -> None:
    for prober in list(_with_outage):
        prober.forget()
    for reporter in list(_with_hits):
        reporter.forget()


def _before_exit() -> None:
    for prober in list(_with_outage):
        run(prober.settle(), lambda _: time.sleep(POLL_S))
    for reporter in list(_with_hits):
        reporter.report_at_exit()
    for keeper in list(_with_locks):
        keeper.release_at_exit()


system.register_at_fork(after_in_child=_after_fork)
# Unlike `atexit`, this runs before a store is closed, and in the workers of `multiprocessing`.
with suppress(RuntimeError):  # the program is ending already
    _at_exit = getattr(threading, "_register_atexit", atexit.register)
    _at_exit(_before_exit)
