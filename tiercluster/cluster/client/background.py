"""Connections for a client's background threads, which begin with what the client knows."""

from __future__ import annotations

import atexit
import logging
import math
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Protocol

import zmq

from tiercluster.cluster.client.calls.holds import PARTING_S, RENEW_S, ROUND_S, Holds
from tiercluster.cluster.client.calls.steps import Pause, Script, Step, run
from tiercluster.cluster.client.calls.unconfirmed import Unconfirmed
from tiercluster.cluster.client.near_cache.near_cache import Near
from tiercluster.cluster.client.session.operations import Operation
from tiercluster.cluster.client.session.session import Pool
from tiercluster.cluster.client.threads import OnDemand
from tiercluster.cluster.errors import TierclusterError, Unavailable
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.protocol.routing import Router

from .options import Options


class Connection(Protocol):
    """What a client calls the cluster with."""

    keys: CurveKeys | None

    @property
    def router(self) -> Router | None: ...


class Background:
    """A thread is most needed when a node has failed, and that may have been the only seed. So its
    connections begin with the newest map. The client's own are referred to only weakly."""

    def __init__(self, seeds: tuple[str, ...], connection: Connection) -> None:
        self._seeds, self._keys = seeds, connection.keys
        self._router = connection.router
        self._followed = [weakref.ref(connection)]

    def follow(self, connection: Connection) -> None:
        """Learn the members from this connection, too."""
        self._followed = [*(one for one in self._followed if one()), weakref.ref(connection)]

    def learn(self) -> None:
        """Remember the newest map: the client may be gone before the thread begins."""
        connections = filter(None, [followed() for followed in self._followed])
        routers = [*filter(None, [connection.router for connection in connections])]
        clusters, known = {router.tier_map.identity for router in routers}, self._router
        if clusters and known is not None and known.tier_map.identity not in clusters:
            self._router = None  # the cluster was recreated, so its versions have begun anew
        self._keep(*routers)

    def _keep(self, *routers: Router | None) -> None:
        known = filter(None, (*routers, self._router))
        self._router = max(known, key=lambda router: router.version, default=None)

    @contextmanager
    def pool(self) -> Iterator[Pool]:
        self.learn()
        pool = Pool(self._seeds, self._keys, self._router)
        try:
            yield pool
        finally:
            self._keep(pool.router)
            pool.close()


# --- Lock keeper ----------------------------------------------------------------------------------
# The thread that renews a client's locks, and releases those that a failed call left behind.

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
        pool.call(step, ROUND_S)
    except (OSError, zmq.ZMQError) as error:  # also: out of file descriptors
        _log.info("renewing or releasing locks: %s", error)
        raise Unavailable(str(error)) from error


# --- Retrying -------------------------------------------------------------------------------------
# The thread that retries a client's unconfirmed invalidations, and its last chance at the end.

AGAIN_S = 0.2  # between two rounds
LEAST_TIMEOUT_S = 1.0  # for a thousand deletes, however short the client's timeout is
LAST_S = 2.0  # of retries after the client was closed or dropped, or the program has ended
LOOK_S = 0.01  # between checks whether they are over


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
        pool.call(step, min(self._timeout, self._ends_at - time.monotonic()))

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
