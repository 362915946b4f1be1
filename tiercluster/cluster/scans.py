"""Procedures that ask each member in turn: scans, prefix deletes, and listing namespaces."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from tiercluster.cluster.protocol.messages import MAX_SCAN_PAGE, Count, Kind, Reclaim, UsageQuery
from tiercluster.cluster.protocol.routing import POSITION_BITS, SLOTS, Router
from tiercluster.cluster.protocol.usage import NodeUsage, decode_usage
from tiercluster.cluster.session.operations import (
    DeletePrefixOp,
    NodeOp,
    ScanOp,
    fetch_map,
    router_of,
)
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.operations.interface import Namespaces
from tiercluster.operations.key_slots import slot_of, slots_with
from tiercluster.operations.operations import PeekOp
from tiercluster.operations.selectors import prefix_of
from tiercluster.operations.steps import Pause, Procedure

POLL_S = 0.02
_NOBODY = "no member is serving in the latest map"
_END = SLOTS << POSITION_BITS


class SlotCursor:
    """The `Cursor` of a scan over a cluster.

    It keeps a position for each slot, not for each node, so a slot that moves during the scan
    continues at its new owner.
    """

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        # The position in each slot that is not finished yet.
        self._cursors = {slot: slot << POSITION_BITS for slot in slots_with(prefix)}
        self._router: Router | None = None

    @property
    def is_done(self) -> bool:
        return not self._cursors

    def page(self, most: int) -> Procedure[list[bytes]]:
        router = self._router or (yield from _first_map(self._prefix))
        first, cursor = next(iter(self._cursors.items()))
        node = router.owner(first)
        if node is None:
            raise Unavailable(_NOBODY)
        operation = ScanOp(node, self._prefix, cursor, min(most, MAX_SCAN_PAGE))
        self._router = yield from _ask_owner(router, operation)
        if not _has_same_owners(self._router, router):
            return []  # it is not known which slots this page covers
        # Skip other slots that were begun at a former owner: this page would repeat their keys.
        unbegun = (slot for slot, at in self._cursors.items() if at == slot << POSITION_BITS)
        own = {first, *(slot for slot in unbegun if router.owner(slot) == node)}
        found = [
            key
            for key in operation.page.keys
            if slot_of(key) in own and key.startswith(self._prefix)
        ]
        self._advance(own, operation.page.cursor)
        return found

    def _advance(self, slots: set[int], cursor: int) -> None:
        """Record that the keys of these slots were listed up to ``cursor``; -1 means all keys."""
        reached = cursor if cursor >= 0 else _END
        for slot in slots:
            if slot < reached >> POSITION_BITS:
                del self._cursors[slot]
            else:
                self._cursors[slot] = max(self._cursors[slot], reached)


def _first_map(prefix: bytes) -> Procedure[Router]:
    """Get a routing table. If the prefix has a single slot, only that slot's owner is asked."""
    if len(slots_with(prefix)) > 1:
        return (yield from fetch_map())
    yield (peek := PeekOp((prefix,)))
    return router_of(peek) or (yield from fetch_map())


def _ask_owner(router: Router, operation: NodeOp) -> Procedure[Router]:
    """Send a node a request about all the keys it owns, and return the newest routing table.

    A member refuses a request whose map has other owners than its own. So the operation has an
    answer only if the returned map has the same owners as ``router``, and the answer then covers
    the slots that ``router`` assigns to the member.
    """
    operation.ring_version = router.tier_map.ring_version
    try:
        yield operation
    except (Unavailable, DeadlineExceeded):
        with suppress(Unavailable, DeadlineExceeded):
            newest = yield from fetch_map()
            if not _has_same_owners(newest, router):
                return newest
        raise
    assert operation.router is not None
    return operation.router


def _has_same_owners(first: Router, second: Router) -> bool:
    return first.tier_map.ring_version == second.tier_map.ring_version


def clear_at_owners(selector: bytes) -> Procedure[list[DeletePrefixOp]]:
    """Delete the selected keys at all their owners, and return the answered operations."""
    prefix = prefix_of(selector)
    router = yield from _first_map(prefix)
    done: list[DeletePrefixOp] = []
    left = _owners(router, prefix)
    while left:
        operation = DeletePrefixOp(left.pop(0), selector, 0)
        newest = yield from _ask_owner(router, operation)
        done += [operation] if operation.result is not None else []
        if not _has_same_owners(newest, router):
            # Begin again with all members, also those that are done:
            # 1. n1 deletes the prefix in the slots that it owns.
            # 2. n2 dies before it has done so. n1 takes over its slots, with their replicas.
            # 3. If we only went on with the members that are left, those keys would live on at n1.
            router = newest
            left = _owners(newest, prefix)
    return done


def _owners(router: Router, prefix: bytes) -> list[str]:
    if not router.tier_map.serving:
        raise Unavailable(_NOBODY)
    if len(slots := slots_with(prefix)) == 1 and (owner := router.owner(slots[0])):
        return [owner]
    return [member.id for member in router.tier_map.serving]


def count_deleted(
    done: list[DeletePrefixOp], selector: bytes, on_deleted: Callable[[int], object]
) -> Procedure[None]:
    """Ask the nodes how many keys a prefix delete has removed, and tell ``on_deleted``.

    ``done`` has the answered deletes. The keys are already gone, so an error only ends the count.
    """
    on_deleted(sum(operation.count.count for operation in done))
    with suppress(TierclusterError):
        for first in done:
            operation = first
            while operation.count.cursor > 0:
                operation = DeletePrefixOp(str(first.node), selector, operation.count.cursor)
                operation.ring_version = first.ring_version
                yield operation
                on_deleted(operation.count.count)


def free_space(until: float) -> Procedure[list[str]]:
    """Have all members free the disk space of deleted entries, and wait for that.

    Returns:
        The ids of the members that have not finished by the monotonic time ``until``.
    """
    router = yield from fetch_map()
    cursors = {member.id: 0 for member in router.tier_map.up}
    while True:
        for node, cursor in cursors.items():
            yield (operation := NodeOp(Kind.RECLAIM, node, Reclaim(cursor)))
            assert isinstance(operation.result, Count)
            cursors[node] = operation.result.cursor
        cursors = {node: cursor for node, cursor in cursors.items() if cursor}
        if not cursors or monotonic() >= until:
            return list(cursors)
        yield Pause(POLL_S)


# --- namespaces -----------------------------------------------------------------------------------

MAX_COUNT_S = 300.0  # the longest wait for a node to count its namespaces
COUNT_PAUSE_S = 0.05
COUNT_TRIES = 4


def namespaces() -> Procedure[Namespaces]:
    """List the user namespaces that have entries, by asking each node for its usage figures.

    A scan could not find them, because it covers only one namespace.
    """
    held = [row for usage in (yield from _usages()) for row in usage.held]
    names = {row.namespace for row in held if row.namespace is not None}
    unnamed = sum(row.entries for row in held if row.namespace is None)
    return Namespaces({name for name in names if not name.startswith(b"\0")}, unnamed)


def _usages() -> Procedure[list[NodeUsage]]:
    """Have each serving member count its namespaces afresh, and return the results."""
    for _ in range(COUNT_TRIES):  # a failover voids the counts
        before = (yield from fetch_map()).tier_map
        for member in before.serving:
            yield NodeOp(Kind.USAGE, member.id, UsageQuery(recount=True))
        found = []
        for member in before.serving:
            found.append((yield from _counted(member.id)))
        if (yield from fetch_map()).tier_map.ring_version == before.ring_version:
            return found
    raise Unavailable("members keep joining and leaving: name the namespaces")


def _counted(node: str) -> Procedure[NodeUsage]:
    until = monotonic() + MAX_COUNT_S
    while monotonic() < until:
        yield (ask := NodeOp(Kind.USAGE, node, UsageQuery()))
        if not (usage := decode_usage(ask.result)).is_counting:
            return usage
        yield Pause(COUNT_PAUSE_S)
    raise DeadlineExceeded(f"{node} has not listed its namespaces in time: name the ones you mean")
