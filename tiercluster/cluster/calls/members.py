"""Calls that ask members rather than a key's owner: scans, clears, the map and the tiers."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any

from tiercluster.cluster.errors import ProtocolError, TierclusterError, Unavailable
from tiercluster.cluster.keys import Key
from tiercluster.cluster.near_cache.copies import FOREVER
from tiercluster.cluster.numbers import integer
from tiercluster.cluster.patterns import Pattern
from tiercluster.cluster.results import Placement, TierStatus
from tiercluster.cluster.routing.replica_sets import holders
from tiercluster.cluster.routing.ring import slot_of
from tiercluster.cluster.routing.router import Router, SlotRoute
from tiercluster.cluster.session.operation import LookOp, Operation
from tiercluster.cluster.session.operations import DeleteOp, DeletePrefixOp, NodeOp, ScanOp
from tiercluster.cluster.wire import MAX_SCAN_PAGE, Kind, Report, StatusQuery, WireError
from tiercluster.cluster.wire.codec import decode_plain
from tiercluster.tiermap import TierMap

from .scripts import Api
from .steps import Script

_FIGURES = ("entries", "bytes", "capacity_bytes", "hits", "misses")


class Scanning:
    """A scan that fetches page by page. ``left``: how many more keys it may return."""

    def __init__(self, api: Api, prefix: Key, match: Key | None, limit: int | None) -> None:
        self.left = math.inf if limit is None else integer("limit", limit)
        self._api = api
        self._pattern = None if match is None else Pattern(match)
        wire = api.space.starting_with(prefix)
        if self._pattern is not None:  # use the longer of the two prefixes
            wire = max(wire, api.space.starting_with(self._pattern.prefix), key=len)
        self._wire, self._needed = wire, api.space.starting_with(prefix)

    def page(self, node: str, cursor: int) -> Script[tuple[list[str], int]]:
        """The keys of one member's next page, and the cursor of the page after it (-1: there is
        none)."""
        most = MAX_SCAN_PAGE if self._pattern is not None else min(self.left, MAX_SCAN_PAGE)
        operation = ScanOp(node, self._wire, cursor, int(most))
        yield operation
        page = operation.page
        keys = _matching(self._api, page.keys, self._needed, self._pattern)
        keys = keys if len(keys) <= self.left else keys[: int(self.left)]
        self.left -= len(keys)
        return keys, page.cursor


def _matching(
    api: Api, wires: Iterable[bytes], prefix: bytes, pattern: Pattern | None
) -> list[str]:
    keys = [api.space.text(wire) for wire in wires if wire.startswith(prefix)]
    return keys if pattern is None else list(filter(pattern.matches, keys))


def serving(api: Api, until: float = FOREVER) -> Script[list[str]]:
    """The members that own keys now."""
    router = yield from look(api, until)
    return [m.id for m in router.tier_map.serving]


def went_down(api: Api, node: str, error: TierclusterError, until: float = FOREVER) -> Script[None]:
    """Ignore the error if ``node`` no longer serves, because its keys are gone with it;
    otherwise raise it."""
    if node in (yield from serving(api, until)):
        raise error


DeletePage = Callable[[str, int, float], Script[tuple[int, int, int]]]


def delete_prefix(api: Api, prefix: Key) -> Script[int]:
    """Delete the keys with this prefix, in whatever tier they are."""
    wire = api.space.starting_with(prefix)

    def delete_page(node: str, cursor: int, until: float) -> Script[tuple[int, int, int]]:
        operation = DeletePrefixOp(node, wire, cursor)
        operation.until = until
        yield operation
        return operation.count.count, operation.count.cursor, _ring_version(operation)

    return (yield from _delete_all(api, delete_page))


def delete_pattern(api: Api, glob: Key) -> Script[int]:
    """Delete the matching keys that a scan finds."""
    pattern = Pattern(glob)
    if pattern.is_prefix:
        return (yield from delete_prefix(api, pattern.prefix))
    wire = api.space.starting_with(pattern.prefix)

    def delete_page(node: str, cursor: int, until: float) -> Script[tuple[int, int, int]]:
        scan = ScanOp(node, wire, cursor, MAX_SCAN_PAGE)
        scan.until = until
        yield scan
        keys = _matching(api, scan.page.keys, wire, pattern)
        delete = DeleteOp(api.space.wires(keys))
        delete.until = until
        if keys:
            yield delete
        return sum(delete.found), scan.page.cursor, _ring_version(scan)

    return (yield from _delete_all(api, delete_page))


def _delete_all(api: Api, delete_page: DeletePage) -> Script[int]:
    """Delete page by page from every owner. ``delete_page`` takes a node, a cursor and a deadline;
    it returns the number of deleted keys, the next cursor and the ring version it used."""
    deleted, is_done, until = 0, False, api.end_of_call()
    while not is_done:
        router = yield from look(api, until)
        count, is_done = yield from _delete_everywhere(api, router.tier_map, delete_page, until)
        deleted += count
    return deleted


def _ring_version(operation: Operation) -> int:
    return operation.router.tier_map.ring_version if operation.router is not None else -1


def _delete_everywhere(
    api: Api, tier_map: TierMap, delete_page: DeletePage, until: float
) -> Script[tuple[int, bool]]:
    """Delete from every owner. Returns the count, and False if the owners changed meanwhile: a
    member that was already cleared may then have taken over keys from one that was not."""
    deleted, is_same = 0, True
    for node in [m.id for m in tier_map.serving]:
        cursor = 0
        while is_same and cursor >= 0:
            try:
                count, cursor, ring_version = yield from delete_page(node, cursor, until)
            except Unavailable as error:
                yield from went_down(api, node, error, until)
                return deleted, False
            deleted += count
            # The request was routed with this map, or an earlier one with the same owners.
            is_same = ring_version == tier_map.ring_version
    return deleted, is_same


def look(api: Api, until: float = FOREVER) -> Script[Router]:
    """The newest map, from any member."""
    operation = LookOp()
    operation.until = until
    yield operation
    assert operation.router is not None
    return operation.router


def explain(api: Api, key: Key) -> Script[Placement]:
    slot = slot_of(api.space.wire(key))
    router = yield from look(api)
    return placement(router.route(slot), holders(router.tier_map)[slot][1:])


def tiers(api: Api) -> Script[list[TierStatus]]:
    until = api.end_of_call()
    router = yield from look(api, until)
    statuses: list[TierStatus] = []
    for member in router.tier_map.members:
        operation = NodeOp(Kind.STATUS, member.id, StatusQuery())
        operation.until = until
        figures: dict[str, Any] = {}
        if member.state == "UP":
            try:
                yield operation
                figures = figures_of(operation.result)
            except Unavailable:
                figures = {}
        for record in member.tiers:
            own = figures.get(str(record.tier), {})
            statuses.append(
                TierStatus(
                    ref=f"{member.id}/{record.tier}",
                    tier=str(record.tier),
                    state=str(record.state),
                    generation=record.generation,
                    **{name: own.get(name) for name in _FIGURES},
                    reason=record.reason,
                    since_version=record.since_version,
                )
            )
    return statuses


def placement(route: SlotRoute, copies: tuple[str, ...]) -> Placement:
    """A route as users see it."""
    return Placement(
        owner=route.owner or "",
        preference=route.preference,
        tiers={str(tier): str(ref) for tier, ref in route.tiers.items() if ref is not None},
        version=route.version,
        skipped=dict(route.skipped),
        copies=copies,
    )


def figures_of(result: object) -> dict[str, Any]:
    """The figures of a status report by tier name; empty if there are none."""
    report = report_of(result)
    tiers = report.get("tiers", [])
    if not isinstance(tiers, list):
        return {}
    return {str(t.get("tier")): t for t in tiers if isinstance(t, dict)}


def report_of(result: object) -> dict[str, Any]:
    """The plain map of a Report; ProtocolError for anything else."""
    try:
        report = decode_plain(result.data) if isinstance(result, Report) else None
    except WireError as error:
        raise ProtocolError(f"cannot decode a report: {error}") from None
    if not isinstance(report, dict):
        raise ProtocolError("a report is not a map")
    return report
