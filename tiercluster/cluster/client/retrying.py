"""The thread that retries a client's unconfirmed invalidations, and its last chance at the end."""

from __future__ import annotations

import atexit
import logging
import math
import time
import weakref
from contextlib import suppress
from functools import partial

from tiercluster.cluster.calls.steps import Pause, Script, Step, run
from tiercluster.cluster.calls.unconfirmed import Unconfirmed
from tiercluster.cluster.errors import TierclusterError, Unavailable
from tiercluster.cluster.near_cache.near_cache import Near
from tiercluster.cluster.options import Options
from tiercluster.cluster.session.blocking import call
from tiercluster.cluster.session.on_demand import OnDemand
from tiercluster.cluster.session.operation import Operation
from tiercluster.cluster.session.pool import Pool

from .background import Background

AGAIN_S = 0.2  # between two rounds
LEAST_TIMEOUT_S = 1.0  # for a thousand deletes, however short the client's timeout is
LAST_S = 2.0  # of retries after the client was closed or dropped, or the program has ended
LOOK_S = 0.01  # between checks whether they are over

_log = logging.getLogger("tiercluster")
_owing: weakref.WeakSet[Retrying] = weakref.WeakSet()


class Retrying(Unconfirmed):
    """The thread has connections of its own, and both exist only while something is owed. So it
    works for a client that makes no more calls, and for one whose event loop stands still."""

    def __init__(self, options: Options, background: Background, near: Near | None) -> None:
        super().__init__(near, remembers=options.swallows)
        self._background = background
        self._timeout = max(options.timeout, LEAST_TIMEOUT_S)
        self._thread = OnDemand("tiercluster-deletes")
        self._ends_at = math.inf
        self._has_warned = False

    def retry_soon(self) -> None:
        _owing.add(self)
        self._background.learn()
        with suppress(RuntimeError):  # no thread can be started; the next call tries again
            self._thread.start(self._is_due, self._retry)

    def _is_due(self) -> bool:
        return bool(self.debts) and time.monotonic() < self._ends_at

    def _retry(self) -> None:
        while self._is_due():
            # When no member answers we begin anew, so that no state of a connection can last.
            with self._background.pool() as pool, suppress(TierclusterError):
                while self._is_due():
                    run(self.retried(self._timeout), partial(self._carry_out, pool))
                    self._rest()
            self._rest()
        self._warn_if_lost()

    def _rest(self) -> None:
        if self._is_due():
            time.sleep(AGAIN_S)

    def _carry_out(self, pool: Pool, step: Step) -> None:
        assert isinstance(step, Operation)
        if not self._is_due():
            raise Unavailable("no more retries are due")
        call(pool, step, min(self._timeout, self._ends_at - time.monotonic()))

    def leave(self) -> None:
        """Remember nothing more, and give up after LAST_S."""
        self.is_closed = True
        self._ends_at = min(self._ends_at, time.monotonic() + LAST_S)

    def closed(self) -> Script[None]:
        """`leave`, and wait until nothing is owed or the time is up."""
        self.leave()
        while self._is_due():
            self.retry_soon()
            yield Pause(LOOK_S)
        self._warn_if_lost()

    def _warn_if_lost(self) -> None:
        if self.debts and not self._is_due() and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "a client has ended with %d invalidations that the cluster has not confirmed: old "
                "values may remain until they expire",
                len(self.debts),
            )


@atexit.register
def _close_all() -> None:
    owing = list(_owing)
    for one in owing:
        one.leave()
    for one in owing:
        run(one.closed(), lambda _: time.sleep(LOOK_S))
