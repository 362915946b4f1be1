"""Checks whether draining a disk or removing a node would lose the last copy of a costly value.

The state machine cannot judge that, because the map has no counts. So whoever proposes the command
does, from these counters in the members' statuses (docs/design/failover.md#health):

    values_at_risk     costly or frequently read values on the member that have too few copies
    last_copies        those that no other member is known to have; all of them without replicas
    last_copy_bytes    the room that they take
    rows_too_large     how many of them are too large for the disks of their other holders
    spare_bytes        the room on its disk that is free, or taken by cheap values

A stopped member has no status. For it, the map has `Member.has_found_no_room`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache

from tiercluster.errors import Refused
from tiercluster.tiermap import (
    MIN_MEMBERS_FOR_COPIES,
    AdminState,
    Command,
    Drain,
    MapState,
    Member,
    NodeState,
    OutcomeCode,
    RemoveNode,
    Tier,
    TierMap,
    apply,
    has_working_disk,
    listed,
)

from .node_status import NodeStatus

StatusOf = Callable[[str], NodeStatus | None]  # by member id
_ReadCounter = Callable[[Member, str], int]


def refuse_loss(command: Command, tier_map: TierMap, status_of: StatusOf) -> None:
    """Raise `Refused` if an unforced drain or node removal would lose an important value.

    That is the only copy of a value that took long to compute, or is often read.
    """
    if not isinstance(command, Drain | RemoveNode) or command.force:
        return

    loss = loss_by(command, tier_map, status_of)
    if loss:
        raise Refused(f"{loss}; --force overrides this")


def loss_by(command: Command, tier_map: TierMap, status_of: StatusOf) -> str:
    """Describe the slow-to-compute or often-read values that a drain or removal would lose.

    ``status_of`` is called for as few members as possible.

    Returns:
        A sentence for the operator. It is empty if nothing would be lost, or if the map would
        reject the command anyway.
    """
    if not isinstance(command, Drain | RemoveNode):
        return ""
    after = apply(MapState(tier_map), command)
    if after.outcomes[-1].code is not OutcomeCode.DONE:
        return ""

    cached_status_of = cache(status_of)

    def count(member: Member, counter: str) -> int:
        status = cached_status_of(member.id) if member.state is NodeState.UP else None
        return status.count(counter) if status else 0

    affected_ids = (command.node, *command.along)
    affected = [member for member in tier_map.present if member.id in affected_ids]
    if isinstance(command, RemoveNode):
        # Report the first loss that applies.
        return (
            kept_by_stopped(affected)
            or _describe_removal_loss(affected, count)
            or _describe_replica_loss(tier_map, after.map, count)
        )

    if Tier.COLD not in command.tiers:
        return ""
    leaving = [member for member in affected if member.tier(Tier.COLD).admin is not AdminState.OUT]
    return (
        kept_by_stopped(leaving)
        or _describe_drain_loss(leaving, after.map, count)
        or _describe_loss_of_only_disk(leaving, tier_map, count)
    )


def kept_by_stopped(members: Sequence[Member]) -> str:
    """Return a warning about stopped nodes that have the only copies of important values.

    It names the nodes and tells the operator what to do. It is empty if there are none.
    """
    stopped = [member for member in members if member.has_found_no_room]
    if not stopped:
        return ""

    names = listed([member.id for member in stopped])
    return (
        f"{names} stopped with the last copy of expensive or frequently read values, because the "
        "other nodes had no room for them: add a node, or increase --cold, then start "
        f"{stopped[0].first_member} and drain it"
    )


def large_value_parts(count: int) -> str:
    """Return a number of parts of large values, in words for a message."""
    if count == 1:
        return "1 part of a large value"
    return f"{count:,} parts of large values"


def costly_values(count: int) -> str:
    return f"{count:,} expensive or frequently read value{'' if count == 1 else 's'}"


def _describe_last_copies(leaving: Sequence[Member], count: _ReadCounter) -> str:
    """Return the start of a warning that leaving nodes have the only copies of some values.

    The result is empty if no leaving node reports such values.
    """
    counts = {member.id: count(member, "last_copies") for member in leaving}
    nodes = [node for node, last_copies in counts.items() if last_copies]
    if not nodes:
        return ""
    return f"{listed(nodes)} may have the last copy of {costly_values(sum(counts.values()))}"


def _describe_removal_loss(leaving: Sequence[Member], count: _ReadCounter) -> str:
    """Return a warning if the nodes to be removed still have last copies; empty if none."""
    warning = _describe_last_copies(leaving, count)
    if not warning:
        return ""
    return f"{warning}, and --force does not wait for another copy to be made"


def _describe_loss_of_only_disk(
    leaving: Sequence[Member], tier_map: TierMap, count: _ReadCounter
) -> str:
    """Return a warning if a single server's disk still works, and has any persistent value."""
    if len(leaving) != len(tier_map.present) or not all(map(has_working_disk, leaving)):
        return ""
    if not any(count(each, "persistent_entries") or count(each, "parts_held") for each in leaving):
        return ""
    return "no other disk can take over the persistent and large values: add a node first"


def _describe_replica_loss(before: TierMap, after: TierMap, count: _ReadCounter) -> str:
    """Return a warning if a change of the map leaves too few nodes to keep replicas.

    Such a cluster drops its replicas, even of values that their owner lacks. The result is empty if
    no important value is at risk. ``count`` looks up a figure in a member's status.
    """
    if before.copies == 1 or len(after.present) >= MIN_MEMBERS_FOR_COPIES:
        return ""
    at_risk = sum(count(member, "values_at_risk") for member in after.present)
    if not at_risk:
        return ""
    return (
        "a two-node cluster keeps no replicas, and the replicas may be the only copies of "
        f"{costly_values(at_risk)}"
    )


def _describe_drain_loss(leaving: Sequence[Member], after: TierMap, count: _ReadCounter) -> str:
    """Describe the loss that draining these members' disks would cause; empty if none.

    A drain moves last copies to other disks, whatever they evict there. So it is safe only if those
    disks have enough space that is free or taken by cheap values.

    Args:
        leaving: The members whose disks would be drained.
        after: The tier map as it would be after the drain command.
        count: Returns the named counter from a member's status.
    """
    warning = _describe_last_copies(leaving, count)
    if not warning:
        return ""

    disks = [member.tier(Tier.COLD) for member in leaving]
    if any(disk.suspect or not disk.is_readable for disk in disks):
        return f"{warning}, on a disk that cannot be read now: bring the disk back first"

    # 1. Will the values move at all? They do if the map assigns substitutes (stand-ins) for the
    # drained disks, or if the leaving nodes have no usable tier left and so give up their keys.
    leaving_ids = {member.id for member in leaving}
    has_stand_ins = leaving_ids <= after.excluded_disks
    keep_their_keys = any(
        member.has_usable_tier for member in after.members if member.id in leaving_ids
    )
    receivers = [
        member
        for member in after.serving
        if member.id not in leaving_ids and has_working_disk(member)
    ]
    will_values_move = has_stand_ins or not keep_their_keys
    if not receivers or not will_values_move:
        return f"{warning}, and no other disk can take over: add a node, or repair a disk, first"

    # 2. Do the other disks have enough room between them?
    size_bytes = sum(count(member, "last_copy_bytes") for member in leaving)
    spare_bytes = [count(member, "spare_bytes") for member in receivers]
    if not _has_room(size_bytes, receivers, spare_bytes, after.copies):
        advice = "add a node, or increase --cold, first"
        return (
            f"{warning}, and other disks would have to evict equally valuable ones to make room: "
            f"{advice}"
        )

    # 3. Is that room in the right place? Without stand-ins, each value can go only to a node that
    # replicates its key, and that may be the fullest node.
    has_oversized_rows = any(count(member, "rows_too_large") for member in leaving)
    may_be_refused = size_bytes > min(spare_bytes) or has_oversized_rows
    if after.copies > 1 and not has_stand_ins and may_be_refused:
        advice = f"run `tiercluster tier drain {leaving[0].id}/cold --wait` first"
        return (
            f"{warning}, and the nodes that should hold their replicas have no room: {advice}, "
            "which moves the values to other disks"
        )
    return ""


def _has_room(
    size_bytes: int, receivers: Sequence[Member], spare_bytes: Sequence[int], copies: int
) -> bool:
    """Return whether the receivers, with the ``spare_bytes`` of each, can take ``size_bytes``."""
    if copies > 1:  # The values go wherever there is room.
        return size_bytes <= sum(spare_bytes)

    # Without replicas, each receiver gets a share in proportion to its weight.
    total_weight = sum(member.weight for member in receivers)
    return all(
        size_bytes * member.weight / total_weight <= room_bytes
        for member, room_bytes in zip(receivers, spare_bytes, strict=True)
    )
