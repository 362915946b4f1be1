"""Runs one operation on a session and blocks until it is done; shared by `Client` and `Admin`."""

from __future__ import annotations

import time

import zmq

from tiercluster.cluster.errors import TierclusterError, Unavailable

from .attempt import Attempt
from .fast_path import QuickSession
from .operation import Operation
from .pool import Pool
from .shared import SharedSession
from .waiting import EVENTS_LOST_S, is_shared, wait_for


def call(pool: Pool, operation: Operation, timeout: float) -> None:
    """Run the operation within ``timeout`` seconds; raises its error, if any."""
    session = pool.take()
    if isinstance(session, SharedSession):
        session.call(operation, timeout)
        return
    try:
        error = outcome(session, operation, timeout)
    except BaseException:  # interrupted at an unknown point
        pool.discard(session)
        raise
    pool.give(session)
    if error is not None:
        raise error


def call_on(session: QuickSession, operation: Operation, timeout: float) -> None:
    """Like `call`, on a session that the caller holds."""
    error = outcome(session, operation, timeout)
    if error is not None:
        raise error


def outcome(session: QuickSession, operation: Operation, timeout: float) -> TierclusterError | None:
    """Run the operation and return its error; None: it succeeded. If this raises, the state of the
    session is unknown."""
    now = time.monotonic()
    if now + timeout < operation.until:
        operation.until = now + timeout
    try:
        if is_shared():
            attempt: Attempt | None = session.begin(operation, now, operation.until)
        else:
            attempt = session.quick(operation, now, operation.until, time.monotonic)
        if attempt is None:
            return None
        try:
            while not attempt.is_done:
                wait(session)
                session.pump(time.monotonic())
        finally:
            session.end(attempt)
    except zmq.ZMQError as error:
        raise Unavailable(f"the connection failed: {error}") from error
    return attempt.error


def wait(session: QuickSession, until: float | None = None) -> None:
    """Wait until something arrives on the sockets of the session, or it needs a pump."""
    now = time.monotonic()
    wake = min(session.wake_at(), now + EVENTS_LOST_S, until or now + EVENTS_LOST_S)
    wait_for(session.links(), wake - now)


def watch(session: QuickSession, version: int, until: float) -> bool:
    """Wait for a map newer than ``version``; False if none came before ``until`` (monotonic)."""
    while session.feed.version <= version:
        now = time.monotonic()
        if now >= until:
            return False
        session.pump(now)
        if session.feed.version <= version:
            wait(session, until)
    return True
