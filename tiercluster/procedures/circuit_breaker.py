"""A circuit breaker with which cached functions bypass a failed cluster, instead of timing out.

All requests of a cached call pass `CircuitBreaker.guard`. When the cluster fails one, the breaker
opens: later requests fail at once, so the calls compute without the cache. A thread (`Prober` in
`client/background.py`) runs `CircuitBreaker.recover`, which detects the end of the outage and
stores the costly results that were computed meanwhile. See docs/design/calls.md#outages.

The timing rules are a pure state machine, in `breaker_state.py`.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from tiercluster.common.clock import monotonic
from tiercluster.common.threads import fork_lock
from tiercluster.common.units import short_time
from tiercluster.errors import (
    DeadlineExceeded,
    ErrorCause,
    NoQuorum,
    ProtocolError,
    TierclusterError,
    Unauthorized,
    Unavailable,
    cause_of,
    public_name,
)
from tiercluster.operations.interface import ClientClosed, NotKept, Overloaded, PartGone, Stalled
from tiercluster.operations.operations import Operation, Patience
from tiercluster.operations.steps import Procedure, intercepted
from tiercluster.platforms.cgroups import read_memory_limit

from .breaker_state import BreakerState, Phase
from .unstored import UnstoredResults
from .witnesses import Witnesses

MAX_DEFERRED: Final = 10_000  # results queued during an outage; as many as the largest batch has
MAX_DEFERRED_BYTES: Final = 2**30
# Queued results take at most a quarter of the memory that a memory limit leaves free.
DEFERRED_MEMORY_DIVISOR: Final = 4
# Attempts per queued result, so that no result can prolong an outage for ever.
STORE_TRIES: Final = 3
MAX_CATCH_UP_S: Final = 5.0  # for how long storing them may keep the breaker open
# A failure is no evidence of an outage if the request had less than this share of the timeout.
MIN_TIMEOUT_SHARE: Final = 0.5

_log = logging.getLogger("tiercluster")


def is_outage(error: TierclusterError) -> bool:
    """Return whether an error shows that the store cannot be used at all.

    A prompt refusal by a working store does not, and neither does a value that cannot be encoded.
    """
    if isinstance(error, Overloaded | NotKept | PartGone) or cause_of(error) is ErrorCause.NO_ROOM:
        return False
    return isinstance(error, Unavailable | DeadlineExceeded | Unauthorized | ProtocolError)


@dataclass(slots=True)
class DeferredResults:
    """Results of one run that are held in memory until the cluster can store them.

    Attributes:
        function: The name of the function that has computed them.
        size_bytes: The total size of the serialized results.
        cost_s: How long they took to compute in all.
        store_id: The identity of the store in which their keys were claimed; None if none was.
        store: Stores the results that were not invalidated, and warns of the others.
        end: Called when the results have been stored or discarded.
        tries: The number of attempts to store them so far.
    """

    function: str
    count: int
    size_bytes: int
    cost_s: float
    store_id: Hashable
    store: Callable[[], Procedure[None]]
    end: Callable[[], None]
    tries: int = 0


class CircuitBreaker:
    """Fails the requests of cached functions at once during a cluster outage.

    It also queues costly results until the cluster is back. All threads of a client share it.

    Args:
        timeout_s: The client's timeout. None makes a breaker that never opens, as is needed for
            ``on_error="raise"``.
        uses_witnesses: Whether misses prepare for an outage by creating `witnesses`.

    Attributes:
        unstored: Warns of the results that are lost.
        is_storing: Whether the cluster has answered, and a queued result is being sent to it.
    """

    def __init__(self, timeout_s: float | None = None, *, uses_witnesses: bool = False) -> None:
        self.state = BreakerState()
        self.witnesses = Witnesses(is_enabled=uses_witnesses)
        self.unstored = UnstoredResults()
        self.deferred = deque[DeferredResults]()
        self.is_storing = False
        self._deferred_count = 0
        self._deferred_bytes = 0
        self._timeout_s = timeout_s
        self._outage_message = ""

    @property
    def is_open(self) -> bool:
        """Whether an outage is in progress, so that requests fail without being sent."""
        return self.state.phase is not Phase.CLOSED

    def recover_soon(self) -> None:
        """Have a background thread probe the cluster during an outage or while results wait.

        This does nothing here. The subclass `Prober` starts the thread.
        """

    # --- in the callers' threads ------------------------------------------------------------------

    def guard[T](self, procedure: Procedure[T]) -> Procedure[T]:
        """Wrap a procedure so that its requests detect an outage, and fail at once during it."""
        if self._timeout_s is None:
            return procedure
        return intercepted(procedure, Operation, partial(self._send_if_closed, self._timeout_s))

    def _send_if_closed(self, timeout_s: float, operation: Operation) -> Procedure[Any]:
        """Send one request, and open the breaker if its failure indicates an outage.

        Raises:
            Unavailable: The breaker is already open, so the request was not sent.
        """
        if self.is_open:
            self.recover_soon()  # A forked child has no background thread yet.
            raise Unavailable(self._outage_message)

        sent_at = monotonic()
        # A request that is sent shortly before its deadline may fail even on a healthy cluster.
        has_enough_time = operation.until - sent_at >= MIN_TIMEOUT_SHARE * timeout_s

        # A failure means recomputing, so always wait for a node that may be restarting. If there is
        # enough time, also wait for a node that is short of CPU time (COSTLY).
        operation.patience = Patience.COSTLY if has_enough_time else Patience.ALWAYS

        try:
            return (yield operation)
        except TierclusterError as error:
            # If the request was for one specific node, the caller may have others to ask.
            is_for_one_node = operation.node is not None
            if is_outage(error) and has_enough_time and not is_for_one_node:
                self.trip(error, sent_at)
            raise

    def record_error(self, error: TierclusterError) -> None:
        """Open the circuit breaker if this error is a stalled transfer or a lost quorum.

        `guard` cannot detect these, because it sees only single requests. The transfer of a large
        value tries several nodes before its time is up.
        """
        if self._timeout_s is not None and isinstance(error, Stalled | NoQuorum):
            self.trip(error, sent_at=monotonic() - self._timeout_s)

    def trip(self, error: TierclusterError, sent_at: float) -> None:
        """Open the circuit breaker, because a request that was sent at ``sent_at`` has failed.

        Cached functions then run without the cache until a background probe succeeds. Nothing
        changes if the outage is already known.
        """
        if isinstance(error, ClientClosed):
            return  # Other clients that share this breaker may still be working.

        with fork_lock():
            was_open = self.is_open
            self.state = self.state.call_failed(sent_at, monotonic())
            is_new_outage = self.is_open and not was_open
            if not is_new_outage:
                return
            self._outage_message = f"the cache cannot be used: {error}"

        summary = "the cache cannot be used, so cached functions run without it until it recovers"
        _log.warning("%s. %s: %s", summary, public_name(error), error)
        self.recover_soon()

    def has_room(self, size_bytes: int) -> bool:
        """Return whether a copy of a result fits into the queue, and into any memory limit."""
        memory = read_memory_limit()
        if memory is not None:
            # Leave the program most of its free memory: it will go on to compute other results.
            available_bytes = memory.free_bytes + self._deferred_bytes
            affordable_bytes = available_bytes // DEFERRED_MEMORY_DIVISOR
            if self._deferred_bytes + size_bytes > affordable_bytes:
                return False
        return self._fits_queue(1, size_bytes)

    def _fits_queue(self, count: int, size_bytes: int) -> bool:
        total_count = self._deferred_count + count
        total_bytes = self._deferred_bytes + size_bytes
        return total_count <= MAX_DEFERRED and total_bytes <= MAX_DEFERRED_BYTES

    def defer(self, results: DeferredResults) -> bool:
        """Queue results to be stored after the outage. Return False if the queue is full."""
        with fork_lock():
            if not self._fits_queue(results.count, results.size_bytes):
                return False
            self.deferred.append(results)
            self._deferred_count += results.count
            self._deferred_bytes += results.size_bytes

        self.recover_soon()
        return True

    def forget(self) -> None:
        """Drop the results that wait to be stored. After a fork, only the parent stores them."""
        self.deferred = deque()
        self.is_storing = False
        self._deferred_count = 0
        self._deferred_bytes = 0

    def give_up(self, reason: str) -> None:
        """Drop the results that wait to be stored, with one warning for each function."""
        with fork_lock():
            dropped = self.deferred
            CircuitBreaker.forget(self)

        dropped_by_function = defaultdict[str, list[DeferredResults]](list)
        for results in dropped:
            dropped_by_function[results.function].append(results)
        for function, runs in dropped_by_function.items():
            cost_s = sum(results.cost_s for results in runs)
            count = sum(results.count for results in runs)
            self.unstored.warn(function, reason, cost_s=cost_s, count=count)

    # --- in the background ------------------------------------------------------------------------

    def recover(self, probe: Procedure[Hashable]) -> Procedure[None]:
        """Probe the cluster once. If it works, store the queued results and close the breaker.

        Args:
            probe: Checks the cluster's health, and returns the cluster's identity.
        """
        with fork_lock():
            self.state = self.state.probe_began()

        try:
            store_id = yield from probe

            # Store the results first, so that no call computes them again. But calls go on adding
            # results while the breaker is open, so waiting for all could keep it open for good.
            self.is_storing = True
            close_at = monotonic() + MAX_CATCH_UP_S
            while self.deferred and monotonic() < close_at:
                yield from self._store_oldest_results(store_id)
            self._end_outage()
            while self.deferred:
                yield from self._store_oldest_results(store_id)
        except TierclusterError as error:
            _log.info("the cache is not back yet. %s: %s", public_name(error), error)
            with fork_lock():
                self.state = self.state.probe_failed(monotonic())
        finally:
            self.is_storing = False

    def _store_oldest_results(self, current_store_id: Hashable) -> Procedure[None]:
        """Store the oldest queued results, if there are any, and take them off the queue.

        If the cluster fails again or is overloaded, the error is raised and the results stay
        queued, for up to STORE_TRIES attempts. After any other `TierclusterError` they are lost.
        """
        with fork_lock():
            if not self.deferred:
                return
            results = self.deferred[0]
        results.tries += 1

        # Discard the results if the cluster was replaced meanwhile. The write is a compare-and-set,
        # and its version from before the outage could match an unrelated entry in a new cluster.
        failure = None
        if results.store_id not in (None, current_store_id):
            failure = "the cache was replaced by a new one while the function ran"
        else:
            try:
                yield from results.store()
            except TierclusterError as error:
                may_pass = is_outage(error) or isinstance(error, Overloaded)
                if may_pass and results.tries < STORE_TRIES:
                    raise
                failure = str(error)

        with fork_lock():
            if not self.deferred or self.deferred[0] is not results:
                return  # `give_up` has reported them.
            self.deferred.popleft()
            self._deferred_count -= results.count
            self._deferred_bytes -= results.size_bytes

        if failure is not None:
            self.unstored.report(
                results.function, failure, cost_s=results.cost_s, count=results.count
            )
        results.end()

    def _end_outage(self) -> None:
        """Close the breaker after a successful probe, and log how long it was open."""
        with fork_lock():
            old_state = self.state
            new_state = old_state.probe_passed(monotonic())
            self.state = new_state

        if new_state.phase is not old_state.phase:
            duration = short_time(new_state.closed_at - new_state.opened_at)
            _log.warning("the cache is back after %s, and cached functions use it again", duration)
