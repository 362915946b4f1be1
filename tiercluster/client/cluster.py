"""What only the client of a cluster has. No other module that `Client` imports knows a cluster."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from tiercluster.calls.api import Api
from tiercluster.calls.results import Placement, TierStatus
from tiercluster.cluster.cluster_store import ClusterStore
from tiercluster.cluster.net.curve_keys import load_client_keys
from tiercluster.cluster.protocol.codec import decode_plain
from tiercluster.cluster.protocol.messages import (
    EventList,
    EventsQuery,
    Kind,
    Report,
    StatusQuery,
    WireError,
)
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.cluster.protocol.routing import SlotRoute, holders
from tiercluster.cluster.seeds import seeds_of
from tiercluster.cluster.session.operations import MapOp, NodeOp, fetch_map
from tiercluster.cluster.session.session import Pool, Session
from tiercluster.common.clock import monotonic
from tiercluster.common.units import Duration
from tiercluster.errors import ProtocolError, TierclusterError, Unavailable
from tiercluster.operations.interface import Connection
from tiercluster.operations.key_slots import slot_of
from tiercluster.operations.operations import Operation
from tiercluster.operations.options import DiskCacheOptions, check_timeout
from tiercluster.operations.steps import Procedure, Step, run
from tiercluster.tiermap import Event, Member, decode_event
from tiercluster.values.keys import Key

from .background import EVENTS_AGAIN_S, EVENTS_POLL_S

_log = logging.getLogger("tiercluster")
_FIGURES = ("entries", "bytes", "capacity_bytes", "hits", "misses")


def cluster_store(
    nodes: str | Iterable[str],
    proxy: str | None,
    credentials: str,
    timeout: Duration,
    disk_cache: DiskCacheOptions | None,
) -> ClusterStore:
    """Check these arguments of `Client`, and return the store that they describe."""
    seeds = seeds_of(nodes, proxy)
    keys = load_client_keys(credentials) if credentials.strip() else None
    return ClusterStore(seeds, check_timeout(timeout), keys, disk_cache)


class ClusterCalls:
    """The calls about the cluster itself, as procedures. `Client` describes them."""

    def __init__(self, api: Api) -> None:
        self._api = api

    def explain(self, key: Key) -> Procedure[Placement]:
        slot = slot_of(self._api.space.encode_key(key))
        router = yield from fetch_map()
        members = map(router.tier_map.member, holders(router.tier_map)[slot])
        return placement(router.route(slot), [member for member in members if member])

    def tiers(self) -> Procedure[list[TierStatus]]:
        until = self._api.new_deadline()
        router = yield from fetch_map(until)
        statuses: list[TierStatus] = []
        for member in router.tier_map.members:
            operation = NodeOp(Kind.STATUS, member.id, StatusQuery())
            operation.until = until
            status = NodeStatus()
            if member.state == "UP":
                with suppress(Unavailable):
                    yield operation
                    status = decode_status(operation.result)
            for record in member.tiers:
                own = status.tier(record.tier)
                statuses.append(
                    TierStatus(
                        ref=f"{member.id}/{record.tier}",
                        tier=str(record.tier),
                        state=str(record.state),
                        generation=record.generation,
                        **{name: getattr(own, name) if own.tier else None for name in _FIGURES},
                        reason=record.why,
                        since_version=record.since_version,
                    )
                )
        return statuses

    def map_version(self) -> Procedure[int]:
        return (yield from fetch_map()).version

    def events(self, since: int) -> Procedure[list[Event]]:
        return fetch_events(since)

    def watcher(self, pool: Connection) -> Procedure[EventWatcher]:
        """Return a watcher that reports future changes of the cluster map through ``pool``."""
        assert isinstance(pool, Pool)
        return EventWatcher(pool, (yield from self.map_version()), self._api.options.timeout)


def fetch_events(since: int) -> Procedure[list[Event]]:
    """Fetch the map changes after version ``since`` that one member retains, oldest first."""
    newest = MapOp()
    yield newest
    query = NodeOp(Kind.EVENTS, newest.answered_by, EventsQuery(since))
    yield query
    if not isinstance(query.result, EventList):
        raise ProtocolError("a list of events was expected")
    try:
        events = [decode_event(event) for event in query.result.events]
    except ValueError as error:
        raise ProtocolError(f"cannot decode an event: {error}") from None
    return [event for event in events if event.version > since]


def placement(route: SlotRoute, kept_by: list[Member]) -> Placement:
    """Build the result of `Client.explain` from the nodes and tiers to which a key is routed.

    ``kept_by`` lists the members that store the key: the owner, and then the replicas.
    """
    return Placement(
        owner=route.owner or "",
        preference=route.preference,
        tiers={str(tier): str(ref) for tier, ref in route.tiers.items() if ref is not None},
        version=route.version,
        skipped=dict(route.skipped),
        copies=tuple(m.id for m in kept_by[1:]),
        hosts={m.id: m.host for m in kept_by if m.host},
        zones={m.id: m.zone for m in kept_by if m.zone},
    )


def report_of(result: object) -> dict[str, Any]:
    """Decode a node's `Report` to a dict. Raise ProtocolError for any other result."""
    try:
        report = decode_plain(result.data) if isinstance(result, Report) else None
    except WireError as error:
        raise ProtocolError(f"cannot decode a report: {error}") from None
    if not isinstance(report, dict):
        raise ProtocolError("a report is not a map")
    return report


class EventWatcher:
    """The thread that passes the events after version ``since`` to callbacks: each once, in order.

    It owns one session of the pool. A callback that raises is logged and stays registered.
    """

    def __init__(self, pool: Pool, since: int, timeout: float) -> None:
        self._pool = pool
        self._since = since
        self._timeout = timeout
        self._callbacks: tuple[Callable[[Event], object], ...] = ()
        self._is_stopped = False
        self._thread = threading.Thread(target=self._run, name="tiercluster-events", daemon=True)

    def add(self, callback: Callable[[Event], object]) -> None:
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
        seen = -1
        again = True
        while not self._is_stopped:
            try:
                is_newer = session.wait_for_map(seen, monotonic() + EVENTS_POLL_S)
                # Fetch once more after the last change: the member asked may have been behind.
                if is_newer or again:
                    self._deliver(run(fetch_events(self._since), partial(self._call, session)))
                    seen = session.feed.version
                    again = is_newer
            except TierclusterError as error:
                _log.info("following events: %s: %s", type(error).__name__, error)
                self._rest()

    def _rest(self) -> None:
        until = monotonic() + EVENTS_AGAIN_S
        while not self._is_stopped and monotonic() < until:
            time.sleep(EVENTS_POLL_S)

    def _call(self, session: Session, step: Step) -> None:
        assert isinstance(step, Operation)
        if (error := session.run(step, self._timeout)) is not None:
            raise error

    def _deliver(self, events: list[Event]) -> None:
        for event in events:
            for callback in self._callbacks:
                try:
                    callback(event)
                except Exception:  # noqa: BLE001 - the user's code; logged
                    _log.exception("an on_event callback failed")
        self._since = max([self._since, *(event.version for event in events)])
