"""Calls that ask each member in turn: scans, prefix deletes, and listing namespaces.

Keys are grouped into slots, each owned by one member. A scan's cursor is an integer with the slot
in its high bits, and a position within that slot in the low bits.

They are generators that yield operations, which the client carries out before it resumes them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress

from tiercluster.cluster.protocol.messages import (
    MAX_SCAN_PAGE,
    Count,
    Kind,
    Reclaim,
    StatusQuery,
    UsageQuery,
)
from tiercluster.cluster.protocol.node_status import decode_status
from tiercluster.cluster.protocol.routing import POSITION_BITS, SLOTS, Router
from tiercluster.cluster.protocol.usage import NodeUsage, decode_usage
from tiercluster.cluster.session.operations import (
    DeletePrefixOp,
    MapOp,
    NodeOp,
    ScanOp,
    fetch_map,
    router_of,
)
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.operations.interface import Namespaces
from tiercluster.operations.key_slots import slots_of, slots_with
from tiercluster.operations.operations import PeekOp
from tiercluster.operations.selectors import prefix_of
from tiercluster.operations.stems import MAX_SKIPPED_STEMS
from tiercluster.operations.steps import Pause, Procedure
from tiercluster.tiermap.types import Member, MemberState, Release, TierState

POLL_S = 0.02
_SCANS_REPLICAS_SINCE = Release(0, 3, 0)  # which added `Scan.with_replicas`
_NO_SERVING_MEMBER = "no member is serving in the latest map"
_END_CURSOR = SLOTS << POSITION_BITS


class SlotCursor:
    """The `Cursor` of a scan over a cluster.

    It keeps a position for each slot, not for each node, so a slot that moves during the scan
    continues at its new owner.
    """

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._unfinished_slots = list(slots_with(prefix))  # in ascending order
        # Where to continue in each slot in the middle of which a page has ended.
        self._cursor_by_begun_slot: dict[int, int] = {}
        self._have_slots_moved = False
        self._router: Router | None = None
        self._skipped_stems: tuple[bytes, ...] = ()
        self._wants_every_copy = False

    @property
    def is_done(self) -> bool:
        return not self._unfinished_slots

    def skip(self, stem: bytes) -> None:
        if stem not in self._skipped_stems and len(self._skipped_stems) < MAX_SKIPPED_STEMS:
            self._skipped_stems += (stem,)

    def include_every_copy(self) -> None:
        self._wants_every_copy = True

    def listable_version(self) -> Procedure[int | None]:
        """Return the map's version, unless scans pass over a node or a tier that may come back."""
        router = yield from fetch_map()
        tier_map = router.tier_map
        if not all(map(_is_in_full_service, tier_map.present)):
            return None
        if tier_map.copies > 1 and not tier_map.is_upgraded_to(_SCANS_REPLICAS_SINCE):
            return None

        # Ask the nodes too, because a node stops using a failing tier before the map says so.
        for member in tier_map.present:
            request = NodeOp(Kind.STATUS, member.id, StatusQuery())
            yield request
            status = decode_status(request.result)
            if not status.tiers or any(tier.is_tripped or tier.errors for tier in status.tiers):
                return None
        return tier_map.version

    def page(self, most: int) -> Procedure[list[bytes]]:
        """Fetch up to ``most`` more keys from the owner of the first unfinished slot.

        The owner continues into its other slots until the page is full. The page may be empty even
        though the scan is not done.
        """
        router = self._router
        if router is None:
            # Take the client's routing table, without asking a node if it is connected already. The
            # table may be out of date, which `_ask_owner` finds out.
            map_request = MapOp(unless_owner_of=self._prefix)
            yield map_request
            assert map_request.router is not None
            router = map_request.router

        first_slot = self._unfinished_slots[0]
        start_of_slot = first_slot << POSITION_BITS
        cursor = self._cursor_by_begun_slot.get(first_slot, start_of_slot)
        node = router.owner(first_slot)
        if node is None:
            raise Unavailable(_NO_SERVING_MEMBER)

        operation = ScanOp(
            node,
            self._prefix,
            cursor,
            min(most, MAX_SCAN_PAGE),
            self._skipped_stems,
            with_replicas=self._wants_every_copy and router.tier_map.copies > 1,
        )
        latest_router = yield from _ask_owner(router, operation)
        self._router = latest_router
        if not _has_same_owners(latest_router, router):
            self._have_slots_moved = True
            return []  # We cannot tell which slots this page covers.

        keys = operation.page.keys
        has_node_finished = operation.page.cursor < 0
        end_cursor = _END_CURSOR if has_node_finished else operation.page.cursor
        covered_slots = self._record_progress(node, router, end_cursor)
        if not self._have_slots_moved:
            return list(keys)

        # The node may have taken over slots whose keys their previous owner has already listed.
        return [
            key for key, slot in zip(keys, slots_of(keys), strict=True) if slot in covered_slots
        ]

    def _record_progress(self, node: str, router: Router, end_cursor: int) -> set[int]:
        """Record that a node has listed its keys up to ``end_cursor``.

        A cursor is a slot in its high bits, and a position within that slot in its low bits.

        Returns:
            The slots for which the page has new keys.
        """
        end_slot, position_in_end_slot = divmod(end_cursor, 1 << POSITION_BITS)
        first_unreached_slot = end_slot + 1 if position_in_end_slot > 0 else end_slot
        reached_count = bisect_left(self._unfinished_slots, first_unreached_slot)
        reached_slots = self._unfinished_slots[:reached_count]

        # The page continues only its first slot, and reads each later slot from the beginning. If a
        # previous owner has listed part of such a slot, the page repeats keys, so ignore that slot.
        first_slot = self._unfinished_slots[0]
        repeated_slots = self._cursor_by_begun_slot.keys() - {first_slot}
        owned_slots = {slot for slot in reached_slots if router.owner(slot) == node}
        covered_slots = owned_slots - repeated_slots

        # All covered slots are now finished, except the one in which the page has ended.
        finished_slots = covered_slots - {end_slot}
        self._unfinished_slots[:reached_count] = [
            slot for slot in reached_slots if slot not in finished_slots
        ]
        if end_slot in covered_slots:
            previous_cursor = self._cursor_by_begun_slot.get(end_slot, 0)
            self._cursor_by_begun_slot[end_slot] = max(previous_cursor, end_cursor)
        return covered_slots


def _is_in_full_service(member: Member) -> bool:
    """Return whether a member serves, has all recent writes, and has no tier out of service."""
    is_behind = member.out_of_sync or member.catching_up or member.guest_slots
    has_working_tiers = all(
        record.state in (TierState.UP, TierState.DRAINED) and not record.suspect
        for record in member.tiers
    )
    return member.lifecycle is MemberState.SERVING and has_working_tiers and not is_behind


def _fetch_router(prefix: bytes) -> Procedure[Router]:
    """Get a routing table. If the prefix has a single slot, only that slot's owner is asked."""
    if len(slots_with(prefix)) > 1:
        return (yield from fetch_map())

    peek = PeekOp((prefix,))
    yield peek
    router = router_of(peek)
    if router is None:
        router = yield from fetch_map()
    return router


def _ask_owner(router: Router, operation: NodeOp) -> Procedure[Router]:
    """Send a node a request about all the keys it owns, and return the newest routing table.

    The caller must compare the result with ``router``. If the slots have the same owners in both,
    the operation's answer covers the slots that ``router`` assigns to the node. Otherwise the
    operation may have no answer, because a node refuses a request that assumes different owners.
    """
    operation.ring_version = router.tier_map.ring_version
    try:
        yield operation
    except Unavailable, DeadlineExceeded:
        # If the node's slots have moved, the caller can continue with their new owners.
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
    router = yield from _fetch_router(prefix)
    answered: list[DeletePrefixOp] = []

    remaining_nodes = _owners_of_prefix(router, prefix)
    while remaining_nodes:
        operation = DeletePrefixOp(remaining_nodes.pop(0), selector, cursor=0)
        newest_router = yield from _ask_owner(router, operation)
        if operation.result is not None:
            answered.append(operation)

        if not _has_same_owners(newest_router, router):
            # Slots have moved, so start again with all members. A member that is already done may
            # have taken over the slots of one that was not, and those keys would survive.
            router = newest_router
            remaining_nodes = _owners_of_prefix(router, prefix)
    return answered


def _owners_of_prefix(router: Router, prefix: bytes) -> list[str]:
    """Return the members that may own keys with this prefix."""
    if not router.tier_map.serving:
        raise Unavailable(_NO_SERVING_MEMBER)

    slots = slots_with(prefix)
    if len(slots) == 1:
        owner = router.owner(slots[0])
        if owner:
            return [owner]
    return [member.id for member in router.tier_map.serving]


def count_deleted(
    deletes: list[DeletePrefixOp], selector: bytes, on_deleted: Callable[[int], object]
) -> Procedure[None]:
    """Ask the nodes how many keys their prefix ``deletes`` have removed, and tell ``on_deleted``.

    The keys are already gone, so an error only ends the count.
    """
    on_deleted(sum(delete.count.count for delete in deletes))

    with suppress(TierclusterError):
        for delete in deletes:
            # A positive cursor means that the node has more keys to count.
            cursor = delete.count.cursor
            while cursor > 0:
                next_step = DeletePrefixOp(str(delete.node), selector, cursor)
                next_step.ring_version = delete.ring_version
                next_step.is_dispensable = True
                yield next_step
                on_deleted(next_step.count.count)
                cursor = next_step.count.cursor


def free_space(until: float) -> Procedure[list[str]]:
    """Have all members free the disk space of deleted entries, and wait for that.

    Returns:
        The ids of the members that have not finished by the monotonic time ``until``.
    """
    router = yield from fetch_map()
    cursors = {member.id: 0 for member in router.tier_map.up}

    while True:
        for node, cursor in cursors.items():
            operation = NodeOp(Kind.RECLAIM, node, Reclaim(cursor))
            yield operation
            assert isinstance(operation.result, Count)
            cursors[node] = operation.result.cursor

        # A node that has finished returns the cursor 0.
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
    node_usages = yield from _collect_usages()
    usages = [usage for node_usage in node_usages for usage in node_usage.held]

    names = {usage.namespace for usage in usages if usage.namespace is not None}
    user_names = {name for name in names if not name.startswith(b"\0")}  # The others are internal.
    unnamed_entries = sum(usage.entries for usage in usages if usage.namespace is None)
    return Namespaces(user_names, unnamed_entries)


def _collect_usages() -> Procedure[list[NodeUsage]]:
    """Have each serving member count its namespaces afresh, and return the results."""
    for _ in range(COUNT_TRIES):
        router_before = yield from fetch_map()
        members = router_before.tier_map.serving

        # Start all counts first, so that they run in parallel.
        for member in members:
            yield NodeOp(Kind.USAGE, member.id, UsageQuery(recount=True))
        usages = []
        for member in members:
            usage = yield from _wait_for_usage(member.id)
            usages.append(usage)

        # The counts are valid only if no slot has changed its owner in the meantime.
        router_after = yield from fetch_map()
        if _has_same_owners(router_before, router_after):
            return usages

    raise Unavailable(
        "the namespaces cannot be listed, because members keep joining and leaving: try again, or "
        "specify the namespaces by name"
    )


def _wait_for_usage(node: str) -> Procedure[NodeUsage]:
    """Poll a node until it has finished counting its namespaces, and return the result."""
    deadline = monotonic() + MAX_COUNT_S
    while monotonic() < deadline:
        query = NodeOp(Kind.USAGE, node, UsageQuery())
        yield query
        usage = decode_usage(query.result)
        if not usage.is_counting:
            return usage
        yield Pause(COUNT_PAUSE_S)

    raise DeadlineExceeded(
        f"{node} has not listed its namespaces in time: try again, or specify the namespaces by "
        "name"
    )
