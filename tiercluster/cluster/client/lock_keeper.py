"""The thread that renews a client's locks, and releases those that a failed call left behind."""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue

import zmq

from tiercluster.cluster.calls.holds import PARTING_S, RENEW_S, ROUND_S, Holds
from tiercluster.cluster.calls.steps import Step, run
from tiercluster.cluster.errors import Unavailable
from tiercluster.cluster.session.blocking import call
from tiercluster.cluster.session.on_demand import OnDemand
from tiercluster.cluster.session.operation import Operation
from tiercluster.cluster.session.pool import Pool

from .background import Background

_log = logging.getLogger("tiercluster")


class LockKeeper:
    """It runs only while ``holds`` has any, on connections of its own, so that it needs neither the
    caller's event loop nor its turn among the calls."""

    def __init__(self, background: Background) -> None:
        self._background = background
        self.holds = Holds(self._wake)
        self._thread = OnDemand("tiercluster-locks")
        self._alarms = SimpleQueue[None]()
        self._is_closed = self._has_parted = False

    def leave(self) -> None:
        """Let the thread end after a last round. Does not wait, so a finalizer may call it."""
        self._is_closed = True
        self._alarms.put(None)

    def close(self) -> None:
        self.leave()
        self._thread.join(2 * PARTING_S)

    def _wake(self, is_urgent: bool) -> None:
        self._background.learn()
        if is_urgent and self._alarms.empty():
            self._alarms.put(None)
        try:
            self._thread.start(self._has_work, self._keep)
        except RuntimeError as error:  # no more threads, or the interpreter is ending
            _log.warning("locks are not renewed, and may be lost if a node crashes: %s", error)

    def _has_work(self) -> bool:
        return bool(self.holds) and not self._has_parted

    def _keep(self) -> None:
        with self._background.pool() as pool:
            carry_out = partial(_carry_out, pool)
            while self.holds and not self._is_closed:
                with suppress(Empty):
                    self._alarms.get(timeout=RENEW_S)
                if not self._is_closed:
                    run(self.holds.tend(), carry_out)
            if self._is_closed:
                self._has_parted = True
                run(self.holds.part(), carry_out)


def _carry_out(pool: Pool, step: Step) -> None:
    assert isinstance(step, Operation)
    try:
        call(pool, step, ROUND_S)
    except (OSError, zmq.ZMQError) as error:  # also: out of file descriptors
        _log.info("renewing or releasing locks: %s", error)
        raise Unavailable(str(error)) from error
