"""What only the client of a cluster has. No other module that `Client` imports knows a cluster."""

from __future__ import annotations

import logging
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import zmq

from tiercluster.calls.api import Api
from tiercluster.calls.results import Placement, TierStatus
from tiercluster.cluster.net.curve_keys import CurveKeys, line_of, load_client_keys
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
from tiercluster.cluster.protocol.routing import Router, SlotRoute, holders
from tiercluster.cluster.seeds import proxy_of, seeds_of
from tiercluster.cluster.session.operations import MapOp, NodeOp, fetch_map
from tiercluster.cluster.session.session import Pool, Session
from tiercluster.cluster.store import ClusterStore
from tiercluster.common.clock import monotonic
from tiercluster.common.credentials import credentials_in, is_line
from tiercluster.errors import ProtocolError, TierclusterError, Unavailable
from tiercluster.store.interface import Connection
from tiercluster.store.key_slots import slot_of
from tiercluster.store.operations import Operation
from tiercluster.store.options import DiskCacheOptions, check_timeout
from tiercluster.store.steps import Procedure, Step, run
from tiercluster.tiermap import Event, Member, decode_event
from tiercluster.values.keys import Key

from .backend import Backend
from .background import EVENTS_AGAIN_S, EVENTS_POLL_S
from .setup import _FromEnvironment

if TYPE_CHECKING:
    from tiercluster.cluster.session.event_loop import Loops

_log = logging.getLogger("tiercluster")
_FIGURES = ("entries", "bytes", "capacity_bytes", "hits", "misses")


class ClusterBackend(Backend):
    """The `Backend` of a cluster. `Client` describes the arguments.

    Background threads are most needed when a node has failed, and that node may have been the only
    seed. So their connections start from the newest known tier map. The client's own connections
    are referenced only weakly.
    """

    store: ClusterStore

    def __init__(
        self,
        nodes: str | Iterable[str],
        proxy: str | None,
        credentials: str,
        timeout: float,
        disk_cache: DiskCacheOptions | None,
    ) -> None:
        seeds = seeds_of(nodes, proxy)
        keys = load_client_keys(credentials) if credentials.strip() else None
        self.store = ClusterStore(seeds, check_timeout(timeout), keys, disk_cache)
        self._router: Router | None = None
        self._followed: list[weakref.ref[Pool | Loops]] = []

    def arguments(self) -> dict[str, Any]:
        keys = self.store.keys
        arguments = {
            "nodes": tuple(self.store.seeds),
            "credentials": keys and _credentials_for_copy(keys),
        }
        proxy = proxy_of(self.store.seeds)
        return arguments | {"proxy": f"socks5://{proxy}"} if proxy else arguments

    def stands_for(self) -> object:
        return set(self.store.seeds)

    def as_cluster(self, feature: str) -> ClusterBackend:
        return self

    # --- for background threads -------------------------------------------------------------------

    def follow(self, connection: Any) -> None:
        """Register a connection of the client as a source of the cluster's current members."""
        self._followed = [*(ref for ref in self._followed if ref()), weakref.ref(connection)]

    def learn(self) -> None:
        """Save the newest cluster map that the client has, for its background threads.

        The client may be garbage-collected before such a thread connects.
        """
        connections = filter(None, [followed() for followed in self._followed])
        routers = [*filter(None, [connection.router for connection in connections])]
        clusters = {router.tier_map.identity for router in routers}
        known = self._router
        if clusters and known is not None and known.tier_map.identity not in clusters:
            self._router = None  # the cluster was recreated, so its versions have begun anew
        self._keep(*routers)

    def forget_outages(self) -> None:
        """Mark the members as reachable, so that calls wait for them instead of failing early."""
        for connection in filter(None, [followed() for followed in self._followed]):
            for session in connection.sessions():
                session.forget_outages()

    def _keep(self, *routers: Router | None) -> None:
        known = filter(None, (*routers, self._router))
        self._router = max(known, key=lambda router: router.version, default=None)

    @contextmanager
    def connection(self) -> Iterator[Pool]:
        self.learn()
        pool = _BackgroundPool(self.store.seeds, self.store.keys, self._router)
        try:
            yield pool
        finally:
            self._keep(pool.router)
            pool.close()

    # --- calls about the cluster itself -----------------------------------------------------------

    def explain(self, api: Api, key: Key) -> Procedure[Placement]:
        slot = slot_of(api.space.encode_key(key))
        router = yield from fetch_map()
        members = map(router.tier_map.member, holders(router.tier_map)[slot])
        return placement(router.route(slot), [member for member in members if member])

    def tiers(self, api: Api) -> Procedure[list[TierStatus]]:
        until = api.end_of_call()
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

    def watcher(self, pool: Connection, timeout: float) -> Procedure[EventWatcher]:
        """Return a watcher that reports future changes of the cluster map through ``pool``."""
        assert isinstance(pool, Pool)
        return EventWatcher(pool, (yield from self.map_version()), timeout)


class _BackgroundPool(Pool):
    def call(self, operation: Operation, timeout: float) -> None:
        try:
            super().call(operation, timeout)
        except TierclusterError:  # some are OSErrors
            raise
        except (OSError, zmq.ZMQError) as error:  # also: out of file descriptors
            _log.info("a request in the background: %s", error)
            raise Unavailable(str(error)) from error


def _credentials_for_copy(keys: CurveKeys) -> str | _FromEnvironment:
    """Return what a pickled client needs to find its credentials.

    A pickle may be stored, so it holds the keys themselves only if they are neither in a directory
    nor in the environment.
    """
    if keys.directory:
        return keys.directory
    inherited = credentials_in(os.environ) or ""
    with suppress(ValueError):  # a damaged line, which is not this client's
        if is_line(inherited) and load_client_keys(inherited) == keys:
            return _FromEnvironment()
    return line_of(keys)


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
