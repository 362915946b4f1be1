"""A thread that passes committed tier-map events to callbacks."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from tiercluster.cluster.errors import ProtocolError, TierclusterError
from tiercluster.cluster.protocol.messages import EventList, EventsQuery, Kind, Result
from tiercluster.tiermap import Event, decode_event

from .operations import MapOp, NodeOp, Operation
from .session import Pool, Session

WATCH_S = 0.25  # between checks whether to stop
AGAIN_S = 1.0  # pause after a failure

_log = logging.getLogger("tiercluster")
Callback = Callable[[Event], object]


def events_of(result: Result | None, since: int) -> list[Event]:
    """The events after version ``since`` in an answer; ProtocolError for anything else."""
    if not isinstance(result, EventList):
        raise ProtocolError("a list of events was expected")
    try:
        events = [decode_event(event) for event in result.events]
    except ValueError as error:
        raise ProtocolError(f"cannot decode an event: {error}") from None
    return [event for event in events if event.version > since]


class EventWatcher:
    """Owns one session of the pool. Delivers each event once, in order. A callback that raises is
    logged and stays registered."""

    def __init__(self, pool: Pool, since: int | None, timeout: float) -> None:
        """``since``: deliver the events after this version; None: after that of the first map
        seen."""
        self._pool = pool
        self._since = since
        self._timeout = timeout
        self._callbacks: tuple[Callback, ...] = ()
        self._is_stopped = False
        self._thread = threading.Thread(target=self._run, name="tiercluster-events", daemon=True)

    def add(self, callback: Callback) -> None:
        self._callbacks = (*self._callbacks, callback)
        if not self._thread.ident:
            self._thread.start()

    def stop(self) -> None:
        """Stop the thread and join it, unless called from it."""
        self._is_stopped = True
        if self._thread.ident and threading.current_thread() is not self._thread:
            self._thread.join()

    def _run(self) -> None:
        try:
            session = self._pool.open()
        except TierclusterError:
            return  # the pool was closed meanwhile
        try:
            self._follow(session)
        finally:
            self._pool.release(session)

    def _follow(self, session: Session) -> None:
        seen, again = -1, True
        while not self._is_stopped:
            try:
                is_newer = session.wait_for_map(seen, time.monotonic() + WATCH_S)
                # Fetch once more after the last change: the member asked may have been behind.
                if is_newer or again:
                    self._tell(self._fetch(session))
                    seen, again = session.feed.version, is_newer
            except TierclusterError as error:
                _log.info("following events: %s: %s", type(error).__name__, error)
                self._rest()

    def _rest(self) -> None:
        until = time.monotonic() + AGAIN_S
        while not self._is_stopped and time.monotonic() < until:
            time.sleep(WATCH_S)

    def _fetch(self, session: Session) -> list[Event]:
        look = MapOp()
        self._call(session, look)
        if self._since is None:
            self._since = session.feed.version
        ask = NodeOp(Kind.EVENTS, look.answered_by, EventsQuery(self._since))
        self._call(session, ask)
        return events_of(ask.result, self._since)

    def _call(self, session: Session, operation: Operation) -> None:
        if (error := session.run(operation, self._timeout)) is not None:
            raise error

    def _tell(self, events: list[Event]) -> None:
        for event in events:
            for callback in self._callbacks:
                try:
                    callback(event)
                except Exception:  # noqa: BLE001 - the user's code; logged
                    _log.exception("a callback of on_event failed")
        self._since = max([self._since or 0, *(event.version for event in events)])
