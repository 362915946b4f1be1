"""The thread that renews a client's locks, and releases those that a failed call left behind."""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from queue import Empty, SimpleQueue

import zmq

from tiercluster.cluster.calls.holds import PARTING_S, RENEW_S, ROUND_S, Holds
from tiercluster.cluster.calls.steps import Step, run
from tiercluster.cluster.errors import Unavailable
from tiercluster.cluster.session.blocking import call
from tiercluster.cluster.session.connection import CurveKeys
from tiercluster.cluster.session.operation import Operation
from tiercluster.cluster.session.pool import Pool

_log = logging.getLogger("tiercluster")


class LockKeeper:
    """It runs only while ``holds`` has any, on connections of its own, so that it needs neither the
    caller's event loop nor its turn among the calls."""

    def __init__(self, seeds: tuple[str, ...], keys: CurveKeys | None) -> None:
        self._seeds, self._keys = seeds, keys
        self.holds = Holds(self._wake)
        self._running: tuple[threading.Thread, SimpleQueue[None]] | None = None
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        if (running := self._running) is not None and running[0].is_alive():
            running[1].put(None)
            if running[0] is not threading.current_thread():
                running[0].join(2 * PARTING_S)

    def _wake(self, is_urgent: bool) -> None:
        running = self._running
        if (running is None or not running[0].is_alive()) and not self._is_closed:
            running = self._start()
        if running is not None and is_urgent and running[1].empty():
            running[1].put(None)

    def _start(self) -> tuple[threading.Thread, SimpleQueue[None]] | None:
        """If two callers start one at the same time, the thread that was noted last stays."""
        alarms = SimpleQueue[None]()
        thread = threading.Thread(
            target=self._run, args=(alarms,), name="tiercluster-locks", daemon=True
        )
        self._running = running = thread, alarms
        try:
            thread.start()
        except RuntimeError as error:  # no more threads, or the interpreter is ending
            _log.warning("locks are not renewed, and may be lost if a node crashes: %s", error)
            return None
        return running

    def _is_noted(self) -> bool:
        running = self._running
        return running is not None and running[0] is threading.current_thread()

    def _run(self, alarms: SimpleQueue[None]) -> None:
        pool = Pool(self._seeds, self._keys)

        def carry_out(step: Step) -> None:
            assert isinstance(step, Operation)
            try:
                call(pool, step, ROUND_S)
            except (OSError, zmq.ZMQError) as error:  # also: out of file descriptors
                _log.info("renewing or releasing locks: %s", error)
                raise Unavailable(str(error)) from error

        try:
            while self.holds and self._is_noted() and not self._is_closed:
                with suppress(Empty):
                    alarms.get(timeout=RENEW_S)
                if not self._is_closed:
                    run(self.holds.tend(), carry_out)
            if self._is_closed:
                run(self.holds.part(), carry_out)
        finally:
            pool.close()
        # A hold may have come since the last look, and its caller has seen this thread alive. So
        # first say that it has ended, and then look again.
        if self._is_noted():
            self._running = None
        if self.holds:
            self._wake(True)
