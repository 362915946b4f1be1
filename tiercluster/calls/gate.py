"""Lets cached functions bypass a failed cluster, so that an outage costs only one timeout.

All requests of a cached call pass `Gate.guarded`. One that the cluster fails opens the `Breaker`.
From then on they fail at once, so the calls compute without the cache. A thread (`Prober` in
`client/background.py`) runs `Gate.recover`, which finds the way back, and stores the costly results
that were kept meanwhile. See docs/design/calls.md#outages.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

from tiercluster.common.clock import monotonic
from tiercluster.common.messages import abridged
from tiercluster.common.threads import fork_lock
from tiercluster.common.units import short_time
from tiercluster.errors import (
    DeadlineExceeded,
    NoQuorum,
    ProtocolError,
    TierclusterError,
    Unauthorized,
    Unavailable,
    public_name,
)
from tiercluster.operations.interface import ClientClosed, Overloaded, Stalled
from tiercluster.operations.operations import Operation, Patience
from tiercluster.operations.steps import Procedure, intercepted
from tiercluster.platforms.cgroups import read_memory_limit

from .breaker import Breaker, State

T = TypeVar("T")

MAX_KEPT: Final = 10_000  # results queued during an outage; as many as the largest batch has
MAX_KEPT_BYTES: Final = 2**30
KEPT_MEMORY_SHARE: Final = 4  # kept results take at most a quarter of what a memory limit leaves
# Attempts per queued result, so that no result can prolong an outage for ever.
STORE_TRIES: Final = 3
# A request with less than this share of the timeout proves no outage by failing.
FAIR_SHARE: Final = 0.5

# The errors by which an outage shows. Others, such as a value that cannot be encoded, have causes
# of their own.
FAILURES: Final = (Unavailable, DeadlineExceeded, Unauthorized, ProtocolError)

_log = logging.getLogger("tiercluster")


@dataclass(slots=True)
class Kept:
    """A computed result that is held in memory until the cluster can store it.

    Attributes:
        store_id: The identity of the store in which the key was reserved (claimed) for the result.
        store: Stores the result if that reservation still holds, and returns whether it did.
        end: Called when the result has been stored or discarded.
        tries: The number of attempts to store the result so far.
    """

    size_bytes: int
    cost_s: float
    store_id: Hashable
    store: Callable[[], Procedure[bool]]
    end: Callable[[], None]
    tries: int = 0


class Gate:
    """A client's circuit breaker, which fails requests at once during a cluster outage.

    It also queues costly results until the cluster is back. All threads of a client share it.

    Args:
        timeout_s: The client's timeout. None makes a gate that is never shut, as with
            ``on_error="raise"``.
    """

    def __init__(self, timeout_s: float | None = None) -> None:
        self.breaker = Breaker()
        self.kept = deque[Kept]()
        self._kept_bytes = 0
        self._timeout_s = timeout_s
        self._reason = ""  # the error message for requests during the outage

    @property
    def is_shut(self) -> bool:
        return self.breaker.state is not State.CLOSED

    def recover_soon(self) -> None:
        """Have a background thread probe the cluster during an outage or while results wait.

        This does nothing here. The subclass `Prober` starts the thread.
        """

    # --- in the callers' threads ------------------------------------------------------------------

    def guarded(self, procedure: Procedure[T]) -> Procedure[T]:
        """Wrap a procedure so that its requests detect an outage, and fail at once during it."""
        if self._timeout_s is None:
            return procedure
        return intercepted(procedure, Operation, partial(self._pass, self._timeout_s))

    def _pass(self, timeout_s: float, operation: Operation) -> Procedure[Any]:
        if self.is_shut:
            self.recover_soon()  # the child of a fork has no thread yet
            raise Unavailable(self._reason)
        began = monotonic()
        is_fair = operation.until - began >= FAIR_SHARE * timeout_s
        operation.patience = Patience.COSTLY if is_fair else Patience.ALWAYS
        try:
            return (yield operation)
        except FAILURES as error:
            # If the request is for a certain member, the procedure may have others to ask. And a
            # node that sheds load costs no time.
            if is_fair and operation.node is None and not isinstance(error, Overloaded):
                self.shut(error, began)
            raise

    def note(self, error: TierclusterError) -> None:
        """Open the circuit breaker if this error is a stalled transfer or a lost quorum.

        `guarded` sees only single requests, but the transfer of a large value tries several members
        before its time is up.
        """
        if self._timeout_s is not None and isinstance(error, Stalled | NoQuorum):
            self.shut(error, monotonic() - self._timeout_s)

    def shut(self, error: TierclusterError, began: float) -> None:
        """Open the circuit breaker, because a request that was sent at ``began`` has failed.

        Cached functions then run without the cache until a background probe succeeds. Nothing
        changes if the outage is already known.
        """
        if isinstance(error, ClientClosed):  # its copies may share this gate
            return
        with fork_lock():
            was_shut = self.is_shut
            self.breaker = self.breaker.call_failed(began, monotonic())
            if was_shut or not self.is_shut:
                return
            self._reason = f"the cache cannot be used: {error}"
        what = "the cache cannot be used, so all calls of cached functions miss for now"
        _log.warning("%s", abridged(f"{what}. {public_name(error)}: {error}"))
        self.recover_soon()

    def has_room(self, size_bytes: int) -> bool:
        """Return whether a copy of a result fits into the queue, and into any memory limit."""
        memory = read_memory_limit()
        if memory is not None:
            # Leave the program most of its free memory: it will go on to compute other results.
            affordable_bytes = (memory.free_bytes + self._kept_bytes) // KEPT_MEMORY_SHARE
            if self._kept_bytes + size_bytes > affordable_bytes:
                return False
        return self._fits_queue(size_bytes)

    def _fits_queue(self, size_bytes: int) -> bool:
        return len(self.kept) < MAX_KEPT and self._kept_bytes + size_bytes <= MAX_KEPT_BYTES

    def keep(self, result: Kept) -> bool:
        """Queue a result to be stored after the outage. Return False if the queue is full."""
        with fork_lock():
            if not self._fits_queue(result.size_bytes):
                return False
            self.kept.append(result)
            self._kept_bytes += result.size_bytes
        self.recover_soon()
        return True

    def forget(self) -> None:
        """Drop the results that wait to be stored. After a fork, only the parent stores them."""
        self.kept = deque()
        self._kept_bytes = 0

    # --- in the background ------------------------------------------------------------------------

    def recover(self, probe: Procedure[Hashable]) -> Procedure[None]:
        """Probe the cluster once. If it works, store the queued results and end the outage."""
        with fork_lock():
            self.breaker = self.breaker.probe_began()
        try:
            store_id = yield from probe
            while self.kept:
                yield from self._store_oldest(store_id)
        except TierclusterError as error:
            _log.info("the cache is not back yet. %s: %s", public_name(error), error)
            with fork_lock():
                self.breaker = self.breaker.probe_failed(monotonic())
        else:
            self._end_outage()

    def _store_oldest(self, store_id: Hashable) -> Procedure[None]:
        # A claim is a version, which means nothing in another cluster:
        # 1. We claim the key, and the cluster is replaced by an empty one.
        # 2. The key is invalidated. Another caller claims it, and gets the version that we have.
        # 3. Our compare-and-set would replace that claim by a result from before step 2.
        result = self.kept[0]
        result.tries += 1
        try:
            if result.store_id == store_id:
                yield from result.store()
        except TierclusterError as error:
            if isinstance(error, FAILURES) and result.tries < STORE_TRIES:
                raise
        with fork_lock():
            self.kept.popleft()
            self._kept_bytes -= result.size_bytes
        result.end()

    def _end_outage(self) -> None:
        with fork_lock():
            before = self.breaker
            self.breaker = after = before.probe_passed(monotonic())
        if after.state is not before.state:
            lasted = short_time(after.closed_at - after.opened_at)
            _log.warning("the cache is back after %s, and cached functions use it again", lasted)
