"""A circuit breaker with which cached functions bypass a failed cluster, instead of timing out.

All requests of a cached call pass `CircuitBreaker.guard`. When the cluster fails one, the breaker
opens: later requests fail at once, so the calls compute without the cache. A thread (`Prober` in
`client/background.py`) runs `CircuitBreaker.recover`, which detects the end of the outage and
stores the costly results that were computed meanwhile. See docs/design/calls.md#outages.

The timing rules are a pure state machine, in `breaker_state.py`.
"""

from __future__ import annotations

import logging
from collections import deque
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

MAX_DEFERRED: Final = 10_000  # results queued during an outage; as many as the largest batch has
MAX_DEFERRED_BYTES: Final = 2**30
# Queued results take at most a quarter of the memory that a memory limit leaves free.
DEFERRED_MEMORY_DIVISOR: Final = 4
# Attempts per queued result, so that no result can prolong an outage for ever.
STORE_TRIES: Final = 3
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
class DeferredResult:
    """A computed result that is held in memory until the cluster can store it.

    Attributes:
        size_bytes: The size of the serialized result.
        cost_s: How long the result took to compute.
        store_id: The identity of the store in which the key was claimed for the result.
        store: Stores the result if that claim still holds, and returns whether it did.
        end: Called when the result has been stored or discarded.
        tries: The number of attempts to store the result so far.
    """

    size_bytes: int
    cost_s: float
    store_id: Hashable
    store: Callable[[], Procedure[bool]]
    end: Callable[[], None]
    tries: int = 0


class CircuitBreaker:
    """Fails the requests of cached functions at once during a cluster outage.

    It also queues costly results until the cluster is back. All threads of a client share it.

    Args:
        timeout_s: The client's timeout. None makes a breaker that never opens, as is needed for
            ``on_error="raise"``.
    """

    def __init__(self, timeout_s: float | None = None) -> None:
        self.state = BreakerState()
        self.deferred = deque[DeferredResult]()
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
        return self._fits_queue(size_bytes)

    def _fits_queue(self, size_bytes: int) -> bool:
        total_bytes = self._deferred_bytes + size_bytes
        return len(self.deferred) < MAX_DEFERRED and total_bytes <= MAX_DEFERRED_BYTES

    def defer(self, result: DeferredResult) -> bool:
        """Queue a result to be stored after the outage. Return False if the queue is full."""
        with fork_lock():
            if not self._fits_queue(result.size_bytes):
                return False
            self.deferred.append(result)
            self._deferred_bytes += result.size_bytes

        self.recover_soon()
        return True

    def forget(self) -> None:
        """Drop the results that wait to be stored. After a fork, only the parent stores them."""
        self.deferred = deque()
        self._deferred_bytes = 0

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
            while self.deferred:
                yield from self._store_oldest_result(store_id)
        except TierclusterError as error:
            _log.info("the cache is not back yet. %s: %s", public_name(error), error)
            with fork_lock():
                self.state = self.state.probe_failed(monotonic())
        else:
            self._end_outage()

    def _store_oldest_result(self, current_store_id: Hashable) -> Procedure[None]:
        """Store the oldest result that was computed during the outage, and take it off the queue.

        If the cluster fails again, the error is raised and the result stays queued, for up to
        STORE_TRIES attempts. Any other `TierclusterError` discards the result.
        """
        result = self.deferred[0]
        result.tries += 1

        # Discard the result if the cluster was replaced meanwhile. The write is a compare-and-set,
        # and its version from before the outage could match an unrelated entry in a new cluster.
        is_same_cluster = result.store_id == current_store_id
        if is_same_cluster:
            try:
                yield from result.store()
            except TierclusterError as error:
                may_pass = is_outage(error) or isinstance(error, Overloaded)
                if may_pass and result.tries < STORE_TRIES:
                    raise

        with fork_lock():
            self.deferred.popleft()
            self._deferred_bytes -= result.size_bytes
        result.end()

    def _end_outage(self) -> None:
        """Close the breaker after a successful probe, and log how long it was open."""
        with fork_lock():
            old_state = self.state
            new_state = old_state.probe_passed(monotonic())
            self.state = new_state

        if new_state.phase is not old_state.phase:
            duration = short_time(new_state.closed_at - new_state.opened_at)
            _log.warning("the cache is back after %s, and cached functions use it again", duration)
