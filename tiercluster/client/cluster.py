"""The client features that need a cluster: key placement, tier status and cluster events.

`Client` imports this module lazily, so that a local cache loads no networking code.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from tiercluster.cluster.cluster_store import ClusterStore, Copies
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
from tiercluster.cluster.protocol.routing import holders
from tiercluster.cluster.seeds import seeds_of
from tiercluster.cluster.session.operations import MapOp, NodeOp, fetch_map
from tiercluster.cluster.session.pool import Pool
from tiercluster.cluster.session.session import Session
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import new_thread
from tiercluster.common.units import Duration
from tiercluster.errors import (
    DeadlineExceeded,
    TierclusterError,
    Unavailable,
    protocol_error,
)
from tiercluster.operations.interface import Connection
from tiercluster.operations.key_slots import slot_of
from tiercluster.operations.operations import Operation
from tiercluster.operations.options import DiskCacheOptions, check_timeout
from tiercluster.operations.steps import Procedure, Step, run
from tiercluster.procedures.api import Api
from tiercluster.procedures.results import Placement, TierStatus
from tiercluster.tiermap import Event, Member, decode_event
from tiercluster.values.keys import Key

from .background import EVENTS_POLL_INTERVAL_S, EVENTS_RETRY_DELAY_S

if TYPE_CHECKING:
    from tiercluster.cluster.protocol.node_status import NodeStatus, SlotStatus

from .copy_cleanup import CopyCleanup

_log = logging.getLogger("tiercluster")


def make_cluster_store(
    nodes: str | Iterable[str],
    proxy: str | None,
    credentials: str,
    timeout: Duration,
    disk_cache: DiskCacheOptions | None,
) -> ClusterStore:
    """Validate these arguments of `Client`, and return the store that they describe."""
    seeds = seeds_of(nodes, proxy)
    client_keys = load_client_keys(credentials) if credentials else None
    return ClusterStore(
        seeds,
        check_timeout(timeout),
        client_keys,
        create_copies=partial(_create_copies, disk_cache),
        copy_remover=None if disk_cache is None else CopyCleanup(disk_cache),
        copies_all_reads=disk_cache is not None and disk_cache.directory is not None,
    )


def _create_copies(options: DiskCacheOptions | None, store: ClusterStore) -> Copies | None:
    """Return the object that keeps a client's local copies, or None if it keeps none."""
    if options is None:
        return None
    try:
        from .copies import LocalCopies  # noqa: PLC0415 - only large values need it
    except ImportError:  # Python can be built without SQLite.
        return None
    return LocalCopies(options, store)


class ClusterCalls:
    """The calls about the cluster itself, as generators of requests that either client can run."""

    def __init__(self, api: Api) -> None:
        self._api = api

    def explain(self, key: Key) -> Procedure[Placement]:
        """Look up which nodes and tiers are responsible for a key."""
        slot = slot_of(self._api.space.encode_key(key))
        router = yield from fetch_map()
        tier_map = router.tier_map

        storing_members = []  # the owner first, then the replicas
        for node_id in holders(tier_map)[slot]:
            member = tier_map.member(node_id)
            if member is not None:
                storing_members.append(member)

        route = router.route(slot)
        replicas = storing_members[1:]
        return Placement(
            owner=route.owner or "",
            preference=route.preference,
            tiers={str(tier): str(ref) for tier, ref in route.tiers.items() if ref is not None},
            version=route.version,
            skipped=dict(route.skipped),
            copies=tuple(member.id for member in replicas),
            hosts={member.id: member.host for member in storing_members if member.host},
            zones={member.id: member.zone for member in storing_members if member.zone},
        )

    def tiers(self) -> Procedure[list[TierStatus]]:
        """Fetch the status of every tier of every node, all within one call's timeout."""
        deadline = self._api.new_deadline()
        router = yield from fetch_map(deadline)

        statuses: list[TierStatus] = []
        for member in router.tier_map.members:
            node_status = yield from _fetch_node_status(member, deadline)
            statuses += _describe_tiers(member, node_status)
        return statuses

    def map_version(self) -> Procedure[int]:
        router = yield from fetch_map()
        return router.version

    def events(self, since: int) -> Procedure[list[Event]]:
        return fetch_events(since)

    def create_event_watcher(self, pool: Connection) -> Procedure[EventWatcher]:
        """Return a watcher for future changes of the tier map, which connects through ``pool``."""
        assert isinstance(pool, Pool)
        current_version = yield from self.map_version()
        return EventWatcher(pool, since=current_version, timeout=self._api.options.timeout)


def _fetch_node_status(member: Member, deadline: float) -> Procedure[NodeStatus]:
    """Ask a node for its status. Return an empty status if the node is down or unreachable."""
    from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status  # noqa: PLC0415

    if member.state != "UP":
        return NodeStatus()

    request = NodeOp(Kind.STATUS, member.id, StatusQuery())
    request.until = deadline
    try:
        yield request
        return decode_status(request.result)
    except Unavailable:
        return NodeStatus()


def fetch_slot_status(node: str, slot: int, deadline: float) -> Procedure[SlotStatus | None]:
    """Ask a node for the states of one slot. Return None if it does not answer by the deadline."""
    from tiercluster.cluster.protocol.node_status import decode_slot_status  # noqa: PLC0415

    request = NodeOp(Kind.STATUS, node, StatusQuery(slot=slot))
    request.until = deadline
    try:
        yield request
    except Unavailable, DeadlineExceeded:
        return None
    return decode_slot_status(request.result)


def _describe_tiers(member: Member, node_status: NodeStatus) -> Iterator[TierStatus]:
    """Combine the state of each of a node's tiers in the map with the usage that the node reports.

    The usage figures are None for a tier that the node has not reported on.
    """
    for record in member.tiers:
        usage = node_status.tier(record.tier)
        has_usage = bool(usage.tier)  # the placeholder for a missing report has no tier name
        yield TierStatus(
            ref=f"{member.id}/{record.tier}",
            tier=str(record.tier),
            state=str(record.state),
            generation=record.generation,
            entries=usage.entries if has_usage else None,
            bytes=usage.bytes if has_usage else None,
            capacity_bytes=usage.capacity_bytes if has_usage else None,
            hits=usage.hits if has_usage else None,
            misses=usage.misses if has_usage else None,
            reason=record.why,
            since_version=record.since_version,
        )


def fetch_events(since: int) -> Procedure[list[Event]]:
    """Fetch the changes of the tier map after version ``since``, oldest first.

    A node keeps only its recent history, so very old changes may be missing.
    """
    # Any node can answer, so fetch the map to find one that is reachable.
    map_request = MapOp()
    yield map_request

    events_request = NodeOp(Kind.EVENTS, map_request.answered_by, EventsQuery(since))
    yield events_request
    reply = events_request.result
    if not isinstance(reply, EventList):
        raise protocol_error("the node's reply is not a list of events")

    try:
        events = [decode_event(event) for event in reply.events]
    except ValueError as error:
        raise protocol_error(f"cannot decode an event: {error}") from None
    return [event for event in events if event.version > since]


def decode_report(reply: object) -> dict[str, Any]:
    """Decode a node's `Report` into a dict.

    Raises:
        ProtocolError: The reply is not a valid report.
    """
    report = None
    if isinstance(reply, Report):
        try:
            report = decode_plain(reply.data)
        except WireError as error:
            raise protocol_error(f"cannot decode a report: {error}") from None

    if not isinstance(report, dict):
        raise protocol_error("the node's reply is not a valid report")
    return report


class EventWatcher:
    """The thread that passes each event after map version ``since`` to callbacks, in order.

    It takes one session from the pool for itself. If a callback raises an exception, the exception
    is logged and the callback stays registered.
    """

    def __init__(self, pool: Pool, since: int, timeout: float) -> None:
        self._pool = pool
        self._delivered_version = since
        self._timeout = timeout
        self._callbacks: tuple[Callable[[Event], object], ...] = ()
        self._is_stopped = False
        self._thread = new_thread("tiercluster-events", self._run)

    def add_callback(self, callback: Callable[[Event], object]) -> None:
        """Register a callback. The first one starts the thread."""
        self._callbacks = (*self._callbacks, callback)
        if not self._has_started():
            self._thread.start()

    def stop(self) -> None:
        """Stop the thread, and wait for it to end unless a callback is calling this."""
        self._is_stopped = True
        if self._has_started() and threading.current_thread() is not self._thread:
            self._thread.join()

    def _has_started(self) -> bool:
        return self._thread.ident is not None

    def _run(self) -> None:
        """Follow the cluster's events in the watcher's thread, on a session of its own."""
        try:
            session = self._pool.open()
        except TierclusterError:
            return  # the client was closed before the thread started

        try:
            self._follow_events(session)
        finally:
            self._pool.release(session)

    def _follow_events(self, session: Session) -> None:
        """Deliver the new events whenever the tier map changes, until the watcher is stopped."""
        seen_version = -1  # older than any map
        needs_recheck = True
        while not self._is_stopped:
            try:
                deadline = monotonic() + EVENTS_POLL_INTERVAL_S
                map_has_changed = session.wait_for_map(seen_version, deadline)
                if map_has_changed or needs_recheck:
                    self._deliver(self._fetch_new_events(session))
                    seen_version = session.feed.version
                    # The node that answered may be lagging, so ask once more after each change.
                    needs_recheck = map_has_changed
            except TierclusterError as error:
                _log.info("cannot fetch events: %s: %s", type(error).__name__, error)

                # Sleep in short intervals, so that `stop` takes effect promptly.
                retry_at = monotonic() + EVENTS_RETRY_DELAY_S
                while not self._is_stopped and monotonic() < retry_at:
                    time.sleep(EVENTS_POLL_INTERVAL_S)

    def _fetch_new_events(self, session: Session) -> list[Event]:
        def send_request(step: Step) -> None:
            assert isinstance(step, Operation)
            error = session.run(step, self._timeout)
            if error is not None:
                raise error

        return run(fetch_events(self._delivered_version), send_request)

    def _deliver(self, events: list[Event]) -> None:
        """Pass each event to every callback, and remember it so that it is not fetched again."""
        for event in events:
            for callback in self._callbacks:
                try:
                    callback(event)
                except Exception:  # noqa: BLE001 - the user's code; logged
                    _log.exception("an on_event callback failed")

            self._delivered_version = max(self._delivered_version, event.version)
