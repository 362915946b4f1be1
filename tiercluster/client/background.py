"""A client's background threads, which renew locks, retry deletes, end outages and report hits.

Each thread runs only while it has work, and opens its own connections. It therefore makes progress
even while the client's event loop is blocked, or after the client has been garbage-collected.
"""

from __future__ import annotations

import atexit
import logging
import math
import sys
import threading
import time
import weakref
from collections.abc import Hashable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue

from tiercluster.common.clock import monotonic
from tiercluster.common.threads import OnDemand
from tiercluster.errors import TierclusterError, Unavailable
from tiercluster.memoize.catalog.hits import Hits
from tiercluster.operations.interface import ClientClosed, Connection, Store
from tiercluster.operations.operations import Operation
from tiercluster.operations.options import Options
from tiercluster.operations.steps import Compute, Pause, Procedure, Step, run, with_deadline
from tiercluster.platforms.portable import system
from tiercluster.procedures.circuit_breaker import CircuitBreaker, DeferredResults
from tiercluster.procedures.locks import MAX_SLACK_S, RENEW_S, ROUND_S, LockRegistry
from tiercluster.procedures.unconfirmed import Unconfirmed
from tiercluster.values.keys import Space

DELETE_RETRY_INTERVAL_S = 0.2
FINAL_RETRY_PERIOD_S = 2.0  # how long deletes are retried after the client or the program has ended
MIN_TIMEOUT_S = 1.0  # enough for a thousand deletes, however short the client's timeout is
POLL_INTERVAL_S = 0.01  # between checks whether background work has finished

FINAL_RELEASE_TIMEOUT_S = 0.5  # how long a closing client waits for the release of abandoned locks
GIL_HANDOVER_S = 0.001  # a sleep that is long enough for another thread to take the GIL

HIT_REPORT_INTERVAL_S = 2.0
FINAL_REPORT_TIMEOUT_S = 1.0  # for the report when a client is closed, or the program ends

# A closing client waits for results that are not stored yet, for this fraction of the time that
# they took to compute, and within these bounds. It never waits longer than they took.
QUEUED_RESULTS_WAIT_FRACTION = 0.1
MIN_QUEUED_RESULTS_WAIT_S = 2.0  # enough to connect, and so to find out that the cache is back
MAX_QUEUED_RESULTS_WAIT_S = 10.0

EVENTS_POLL_INTERVAL_S = 0.25  # between checks whether to stop following events
EVENTS_RETRY_DELAY_S = 1.0  # after a failure to fetch events

_STILL_DOWN = "the cache was still down when the client was closed or the program ended"

_log = logging.getLogger("tiercluster")

# The objects that have had work to do, and so need attention after a fork or at exit.
_active_lock_keepers: weakref.WeakSet[LockKeeper] = weakref.WeakSet()
_active_retriers: weakref.WeakSet[DeleteRetrier] = weakref.WeakSet()
_active_probers: weakref.WeakSet[Prober] = weakref.WeakSet()
_active_reporters: weakref.WeakSet[HitReporter] = weakref.WeakSet()


class LockKeeper:
    """The thread that renews a client's locks, and releases those that failed calls left behind."""

    def __init__(self, store: Store, circuit_breaker: CircuitBreaker) -> None:
        self._store = store
        self._circuit_breaker = circuit_breaker
        self.locks = LockRegistry(self._start_thread)
        self._thread = OnDemand("tiercluster-locks")
        self._wakeups = SimpleQueue[None]()
        self._is_closed = False

    def request_stop(self) -> None:
        """Tell the thread to release abandoned locks and end.

        This does not block, so a finalizer may call it.
        """
        self._is_closed = True
        self._wakeups.put(None)

    def close(self) -> None:
        """Stop the thread, and wait briefly for it unless the cluster is known to be down."""
        self.request_stop()
        if not self._circuit_breaker.is_open:
            self._thread.join(FINAL_RELEASE_TIMEOUT_S)

    def release_at_exit(self) -> None:
        """Release the locks of interrupted calls, so that the program's next run need not wait."""
        if self.locks and not self._circuit_breaker.is_open:
            with self._store.connect_in_background() as connection:
                self._release_abandoned_locks(connection)

    def _start_thread(self) -> None:
        """Make sure that the thread is running, now that there is a lock to renew or release."""
        _active_lock_keepers.add(self)

        # A new thread needs current node addresses. A running one learns of changes by itself.
        if not self._thread.is_running:
            self._store.remember_members()

        try:
            self._thread.start(self._has_work, self._maintain_locks)
        except RuntimeError as error:  # no more threads, or the interpreter is shutting down
            _log.warning(
                "the thread that renews locks could not be started, so values may be computed "
                "twice: %s",
                error,
            )

    def _has_work(self) -> bool:
        return bool(self.locks) and not self._is_closed

    def _maintain_locks(self) -> None:
        """Renew the locks at regular intervals, until none is left or the client is closed."""
        with self._store.connect_in_background() as connection:
            while self._has_work():
                _sleep_unless_woken(self._wakeups, RENEW_S)
                gil_delay_s = _measure_gil_delay()
                _run_on(connection, self.locks.maintain(gil_delay_s))

            self._release_abandoned_locks(connection)

    def _release_abandoned_locks(self, connection: Connection) -> None:
        _run_on(connection, self.locks.release_abandoned(FINAL_RELEASE_TIMEOUT_S))


class DeleteRetrier(Unconfirmed):
    """The thread that keeps trying to delete a key's old value after a failed write or delete.

    This is needed when the client does not raise the failure, as with ``on_error="miss"``. The
    application then cannot know that a stale value remains, and may make no further calls.
    """

    def __init__(self, options: Options) -> None:
        super().__init__(remembers=options.misses_on_error)
        self._store = options.store
        self._request_timeout_s = max(options.timeout, MIN_TIMEOUT_S)
        self._thread = OnDemand("tiercluster-deletes")
        self._give_up_at = math.inf  # there is no deadline until the client is closed
        self._has_warned = False

    def retry_soon(self) -> None:
        """Make sure that the thread is running, and retrying the pending deletes."""
        _active_retriers.add(self)
        self._store.remember_members()
        with suppress(RuntimeError):  # no thread can be started; the next call tries again
            self._thread.start(self._should_retry, self._retry_until_confirmed)

    def request_stop(self) -> None:
        """Accept no further deletes, and give the pending ones `FINAL_RETRY_PERIOD_S` more."""
        self.is_closed = True
        self._give_up_at = min(self._give_up_at, monotonic() + FINAL_RETRY_PERIOD_S)

    def close(self) -> Procedure[None]:
        """Accept no further deletes, wait briefly for the pending ones, and warn if any remain."""
        self.request_stop()
        yield from self.wait_for_pending_deletes()
        self._warn_if_given_up()

    def wait_for_pending_deletes(self) -> Procedure[None]:
        """Wait until the cluster has confirmed all deletes, for at most `FINAL_RETRY_PERIOD_S`."""
        deadline = monotonic() + FINAL_RETRY_PERIOD_S
        while self._should_retry() and monotonic() < deadline:
            self.retry_soon()
            yield Pause(POLL_INTERVAL_S)

    def _should_retry(self) -> bool:
        return bool(self.pending) and monotonic() < self._give_up_at

    def _retry_until_confirmed(self) -> None:
        """Retry the pending deletes until the cluster confirms them all, or time runs out."""
        while self._should_retry():
            # Reconnect after each failure, in case the connection itself is what has gone wrong.
            with self._store.connect_in_background() as connection, suppress(TierclusterError):
                while self._should_retry():
                    deletes = self.retry_all(self._store, self._request_timeout_s)
                    run(deletes, partial(self._send_request, connection))
                    self._sleep_between_retries()
            self._sleep_between_retries()

        self._warn_if_given_up()

    def _sleep_between_retries(self) -> None:
        if self._should_retry():
            time.sleep(DELETE_RETRY_INTERVAL_S)

    def _send_request(self, connection: Connection, step: Step) -> None:
        assert isinstance(step, Operation)
        if not self._should_retry():
            raise Unavailable("no retries are left")

        time_left_s = self._give_up_at - monotonic()
        connection.call(step, min(self._request_timeout_s, time_left_s))

    def _warn_if_given_up(self) -> None:
        """Log a warning, only once, if time has run out while deletes are still pending."""
        has_given_up = bool(self.pending) and not self._should_retry()
        if has_given_up and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "a client was closed with %d invalidations that the cluster has not confirmed: "
                "stale values may remain until they expire",
                len(self.pending),
            )


class Prober(CircuitBreaker):
    """A circuit breaker with a thread that probes the cluster during an outage.

    Once a probe succeeds, the thread stores the results that were queued during the outage, and
    lets cached functions use the cluster again.
    """

    def __init__(self, options: Options) -> None:
        # A local cache seldom fails for a while, and its scripts should not wait for more writes.
        super().__init__(
            options.timeout if options.computes_on_error else None,
            uses_witnesses=options.store.directory is None,
        )
        self._store = options.store
        self._space = Space(options.namespace)
        self._probe_timeout_s = max(options.timeout, MIN_TIMEOUT_S)
        self._thread = OnDemand("tiercluster-probe")
        self._wakeups = SimpleQueue[None]()
        self._is_closed = False

    def recover_soon(self) -> None:
        """Make sure that the thread is running, if there is an outage or a result to store."""
        if not self._thread.is_running and self._has_work():
            _active_probers.add(self)
            with suppress(RuntimeError):  # no thread can be started; the next call tries again
                self._thread.start(self._has_work, self._attempt_recovery)

    def defer(self, results: DeferredResults) -> bool:
        is_queued = super().defer(results)

        # A `multiprocessing.Pool` kills its workers, which then have no chance to warn.
        multiprocessing = sys.modules.get("multiprocessing")
        may_be_killed = multiprocessing is not None and multiprocessing.current_process().daemon
        if is_queued and may_be_killed:
            reason = "the cache is down, and this worker process may be ended before it is back"
            self.unstored.report(
                results.function, reason, cost_s=results.cost_s, count=results.count
            )
        return is_queued

    def request_stop(self) -> None:
        """Tell the thread to end. This does not block, so a finalizer may call it."""
        self._is_closed = True
        self._wakeups.put(None)

    def wait_for_queued_results(self) -> Procedure[None]:
        """Before shutting down, try to store the results queued in an outage, and warn of the rest.

        Unless the cache is back, the wait is limited to a fraction of the time that the results
        took to compute, so that an outage cannot make the job much longer.
        """
        if not self.deferred:
            return

        queued_results = self.deferred.copy()  # the thread removes results while we iterate
        compute_time_s = sum(results.cost_s for results in queued_results)
        wait_s = max(QUEUED_RESULTS_WAIT_FRACTION * compute_time_s, MIN_QUEUED_RESULTS_WAIT_S)
        wait_s = min(wait_s, MAX_QUEUED_RESULTS_WAIT_S, compute_time_s)

        # The next probe may be seconds away, although the cache is back already.
        self._wakeups.put(None)
        began_at = monotonic()
        try:
            while self.deferred and self._has_work():
                allowed_s = (
                    max(compute_time_s, self._probe_timeout_s) if self.is_storing else wait_s
                )
                if monotonic() >= began_at + allowed_s:
                    break
                yield Pause(POLL_INTERVAL_S)
        finally:
            self.give_up(_STILL_DOWN)

    def forget(self) -> None:
        """Drop the queued results in the child of a fork, because the parent stores them."""
        super().forget()
        self._wakeups = SimpleQueue()

    def _has_work(self) -> bool:
        return (self.is_open or bool(self.deferred)) and not self._is_closed

    def _attempt_recovery(self) -> None:
        """Wait until the next probe is due, and end the outage if that probe succeeds."""
        delay_s = max(self.state.probe_at - monotonic(), 0.0)
        _sleep_unless_woken(self._wakeups, delay_s)
        if self._is_closed:  # as when the client has been garbage-collected
            self.give_up(_STILL_DOWN)
            return

        # Use a new connection each time, so that a broken one cannot prolong the outage.
        with self._store.connect_in_background() as connection:
            recovery = self.recover(self._probe())
            run(recovery, partial(self._execute_step, connection))
        if self._is_closed:
            self.give_up(_STILL_DOWN)

    def _probe(self) -> Procedure[Hashable]:
        deadline = monotonic() + self._probe_timeout_s
        return (yield from with_deadline(deadline, self._store.probe(self._space)))

    def _execute_step(self, connection: Connection, step: Step) -> object:
        if self._is_closed:
            raise ClientClosed("the client is closed")
        if isinstance(step, Compute):  # the transfer of a large result
            return step.function()
        _sleep_or_send(connection, step, self._probe_timeout_s)
        return None


class HitReporter(Hits):
    """The thread that stores the hit counts of cached functions, so that no hit waits for that."""

    def __init__(self, store: Store, circuit_breaker: CircuitBreaker, timeout_s: float) -> None:
        # Only a cluster is asked to persist the records of when results were used. A local cache
        # keeps them on disk anyway, and persisting them would make each script wait for a sync.
        is_cluster = store.directory is None
        super().__init__(persists_uses=is_cluster)

        self.final_report_timeout_s = min(timeout_s, FINAL_REPORT_TIMEOUT_S)
        self._circuit_breaker = circuit_breaker
        self._store = store
        self._thread = OnDemand("tiercluster-hits")
        self._wakeups = SimpleQueue[None]()
        self._is_closed = False
        self._is_reporting = False

    def report_soon(self) -> None:
        """Make sure that the thread is running, and will report the pending hits."""
        _active_reporters.add(self)
        self._store.remember_members()
        with suppress(RuntimeError):  # no thread can be started; the hits are reported at exit
            self._thread.start(self._has_work, self._report_periodically)

    def flush(self, timeout_s: float) -> Procedure[None]:
        """Report the pending hits now, and wait for any report that the thread is sending.

        Do nothing during an outage, because hit counts are not worth waiting for.
        """
        deadline = monotonic() + timeout_s
        if self._circuit_breaker.is_open:
            return

        yield from self.report(timeout_s)

        # Garbage collection may run this in the reporting thread, which must not wait for itself.
        while self._is_reporting and not self._thread.is_here and monotonic() < deadline:
            yield Pause(POLL_INTERVAL_S)

    def request_stop(self) -> None:
        """Tell the thread to send a last report and end.

        This does not block, so a finalizer may call it.
        """
        self._is_closed = True
        self._wakeups.put(None)

    def close(self) -> None:
        """Stop the thread. Call `flush` first."""
        self.request_stop()

        # If there is still work, `flush` has timed out, and waiting again would not help.
        if not self._is_reporting and not self.pending:
            self._thread.join(FINAL_REPORT_TIMEOUT_S)

    def report_at_exit(self) -> None:
        if self.pending or self._is_reporting:
            with self._store.connect_in_background() as connection:
                _run_on(connection, self.flush(self.final_report_timeout_s))

    def forget(self) -> None:
        """Drop the pending hits in the child of a fork, because the parent reports them."""
        self.pending.clear()
        self._overheads_s.clear()
        self._wakeups = SimpleQueue()
        self._is_reporting = False

    def _has_work(self) -> bool:
        return bool(self.pending)

    def _report_periodically(self) -> None:
        """Report the pending hits at regular intervals, until an interval passes without any."""
        self._sleep_until_next_report()
        if not self.pending:  # `flush` has reported them in the meantime
            return

        with self._store.connect_in_background() as connection:
            while self.pending:
                self._is_reporting = True
                _run_on(connection, self.report(ROUND_S))
                self._is_reporting = False
                self._sleep_until_next_report()

    def _sleep_until_next_report(self) -> None:
        delay_s = 0 if self._is_closed else HIT_REPORT_INTERVAL_S
        _sleep_unless_woken(self._wakeups, delay_s)


def _sleep_unless_woken(wakeups: SimpleQueue[None], seconds: float) -> None:
    """Sleep for ``seconds``, or until another thread puts something into ``wakeups``."""
    with suppress(Empty):
        wakeups.get(timeout=seconds)


def _measure_gil_delay() -> float:
    """Give up the GIL for a moment, and return how many seconds it took to get it back."""
    started_at = monotonic()
    time.sleep(GIL_HANDOVER_S)
    return monotonic() - started_at


def _run_on(connection: Connection, procedure: Procedure[None]) -> None:
    """Run a procedure whose requests have their own deadlines, which override our long timeout."""
    run(procedure, partial(_sleep_or_send, connection, timeout_s=ROUND_S + MAX_SLACK_S))


def _sleep_or_send(connection: Connection, step: Step, timeout_s: float) -> None:
    """Perform one step of a background thread: sleep, or send a request and wait for its reply."""
    if isinstance(step, Pause):
        time.sleep(step.seconds)
    else:
        assert isinstance(step, Operation)
        connection.call(step, timeout_s)


def _block_until_done(polling: Procedure[None]) -> None:
    """Run a procedure that sends no requests, and only pauses until a thread has finished."""
    run(polling, lambda _pause: time.sleep(POLL_INTERVAL_S))


# --- forks and the end of the program -------------------------------------------------------------


def _drop_inherited_work() -> None:
    """In the child of a fork, drop the queued results and hits, which the parent will store."""
    for prober in list(_active_probers):
        prober.forget()
    for reporter in list(_active_reporters):
        reporter.forget()


def _finish_work_at_exit() -> None:
    """Store queued results, report hits and release locks for the clients that were not closed."""
    for prober in list(_active_probers):
        _block_until_done(prober.wait_for_queued_results())
    for reporter in list(_active_reporters):
        reporter.report_at_exit()
    for keeper in list(_active_lock_keepers):
        keeper.release_at_exit()


@atexit.register
def _finish_deletes_at_exit() -> None:
    """Give the pending deletes of all clients a last chance to be confirmed."""
    retriers = list(_active_retriers)

    # Start all the deadlines first, so that the waits overlap instead of adding up.
    for retrier in retriers:
        retrier.request_stop()
    for retrier in retriers:
        _block_until_done(retrier.close())


system.register_at_fork(after_in_child=_drop_inherited_work)

# Unlike `atexit`, this hook runs before a store is closed, and in the workers of `multiprocessing`.
with suppress(RuntimeError):  # the interpreter is already shutting down
    _register_at_exit = getattr(threading, "_register_atexit", atexit.register)
    _register_at_exit(_finish_work_at_exit)
