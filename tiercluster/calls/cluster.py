"""Calls about the cluster itself: its map, its tiers and its events."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from tiercluster.cluster.near_cache.copies import FOREVER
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
from tiercluster.cluster.protocol.routing import Router, SlotRoute, holders, slot_of
from tiercluster.cluster.session.operations import MapOp, NodeOp
from tiercluster.errors import ProtocolError, Unavailable
from tiercluster.store.steps import Procedure
from tiercluster.tiermap import Event, Member, decode_event
from tiercluster.values.keys import Key

from .api import Api
from .results import Placement, TierStatus

_FIGURES = ("entries", "bytes", "capacity_bytes", "hits", "misses")


def fetch_map(until: float = FOREVER) -> Procedure[Router]:
    """The newest map, from any member."""
    operation = MapOp()
    operation.until = until
    yield operation
    assert operation.router is not None
    return operation.router


def fetch_events(since: int) -> Procedure[list[Event]]:
    """The changes after version ``since`` that any one member still retains, oldest first."""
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


def explain(api: Api, key: Key) -> Procedure[Placement]:
    slot = slot_of(api.space.encode_key(key))
    router = yield from fetch_map()
    members = map(router.tier_map.member, holders(router.tier_map)[slot])
    return placement(router.route(slot), [member for member in members if member])


def tiers(api: Api) -> Procedure[list[TierStatus]]:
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


def placement(route: SlotRoute, kept_by: list[Member]) -> Placement:
    """A route as users see it. ``kept_by``: the owner, then the replicas."""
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
    """The plain map of a Report; ProtocolError for anything else."""
    try:
        report = decode_plain(result.data) if isinstance(result, Report) else None
    except WireError as error:
        raise ProtocolError(f"cannot decode a report: {error}") from None
    if not isinstance(report, dict):
        raise ProtocolError("a report is not a map")
    return report
