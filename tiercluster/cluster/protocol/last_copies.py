"""Whether a drain or a removal would lose the last copy of a costly value. Pure.

The state machine cannot judge that, because the map has no counts. So whoever proposes the command
does, from these counters in the members' statuses (docs/design/failover.md#health):

    values_at_risk     costly or much-read values on the member that have too few copies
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
_Count = Callable[[Member, str], int]


def refuse_loss(command: Command, tier_map: TierMap, status_of: StatusOf) -> None:
    """Raise `Refused` if an unforced drain or node removal would lose an important value.

    That is the only copy of a value that took long to compute, or is often read.
    """
    is_checked = isinstance(command, Drain | RemoveNode) and not command.force
    if is_checked and (loss := loss_by(command, tier_map, status_of)):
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
    ask = cache(status_of)

    def count(member: Member, counter: str) -> int:
        status = ask(member.id) if member.state is NodeState.UP else None
        return status.count(counter) if status else 0

    named = [m for m in tier_map.present if m.id in (command.node, *command.along)]
    if isinstance(command, RemoveNode):
        return (
            kept_by_stopped(named)
            or _unless_handed_over(named, count)
            or _of_last_replicas(tier_map, after.map, count)
        )
    leaving = [m for m in named if m.tier(Tier.COLD).admin is not AdminState.OUT]
    if Tier.COLD not in command.tiers:
        return ""
    return kept_by_stopped(leaving) or _of_drain(leaving, after.map, count)


def kept_by_stopped(members: Sequence[Member]) -> str:
    """Return a warning about stopped nodes that have the only copies of important values.

    It names the nodes and tells the operator what to do. It is empty if there are none.
    """
    keeping = [member for member in members if member.has_found_no_room]
    if not keeping:
        return ""
    return (
        f"{listed([m.id for m in keeping])} stopped with the last copy of costly or much-read "
        "values, which the others had no room for: add a node, or increase --cold, then start "
        f"{keeping[0].first_member} and drain it"
    )


def costly_values(count: int) -> str:
    return f"{count:,} costly or much-read value{'' if count == 1 else 's'}"


def _last_copies(leaving: Sequence[Member], count: _Count) -> str:
    """Return the start of a warning that leaving nodes have the only copies of some values.

    The result is empty if no leaving node reports such values.
    """
    found = {m.id: number for m in leaving if (number := count(m, "last_copies"))}
    if not found:
        return ""
    return f"{listed(found)} may have the last copy of {costly_values(sum(found.values()))}"


def _unless_handed_over(leaving: Sequence[Member], count: _Count) -> str:
    last = _last_copies(leaving, count)
    return last and f"{last}, and --force does not wait for another"


def _of_last_replicas(before: TierMap, after: TierMap, count: _Count) -> str:
    """Return a warning if a change of the map leaves too few nodes to keep replicas.

    Such a cluster drops its replicas, even of values that their owner lacks. The result is empty if
    no important value is at risk. ``count`` looks up a figure in a member's status.
    """
    if before.copies == 1 or len(after.present) >= MIN_MEMBERS_FOR_COPIES:
        return ""
    at_risk = sum(count(member, "values_at_risk") for member in after.present)
    if not at_risk:
        return ""
    return f"a two-node cluster keeps no replicas, and those may be all of {costly_values(at_risk)}"


def _of_drain(leaving: Sequence[Member], after: TierMap, count: _Count) -> str:
    """Describe the loss that draining these members' disks would cause; empty if none.

    A drain moves last copies to other disks, whatever they evict there. So it is safe only if those
    disks have enough space that is free or taken by cheap values.
    """
    if not (last := _last_copies(leaving, count)):
        return ""
    if not all(m.tier(Tier.COLD).is_readable and not m.tier(Tier.COLD).suspect for m in leaving):
        return f"{last}, on a disk that cannot be read now: bring it back first"
    names = {member.id for member in leaving}
    takers = [m for m in after.serving if m.id not in names and has_working_disk(m)]
    has_stand_ins = names <= after.unplaced
    is_whole = not any(m.has_usable for m in after.members if m.id in names)
    if not takers or not (has_stand_ins or is_whole):
        return f"{last}, and no other disk can take over: add a node, or repair a disk, first"
    size_bytes = sum(count(member, "last_copy_bytes") for member in leaving)
    spare = [count(member, "spare_bytes") for member in takers]
    if after.copies == 1:  # each remaining member gets a share by its weight
        weight = sum(member.weight for member in takers)
        pairs = zip(takers, spare, strict=True)
        has_room = all(size_bytes * m.weight / weight <= room for m, room in pairs)
    else:  # they go wherever there is room
        has_room = size_bytes <= sum(spare)
    if not has_room:
        advice = "add a node, or increase --cold, first"
        return f"{last}, and other disks would have to evict as costly ones for them: {advice}"
    # Without stand-ins they go to their other holders, which may be the full ones.
    is_refused = size_bytes > min(spare) or any(count(m, "rows_too_large") for m in leaving)
    if after.copies > 1 and not has_stand_ins and is_refused:
        advice = f"run `tiercluster tier drain {leaving[0].id}/cold --wait` first"
        return f"{last}, and their other holders have no room: {advice}, which uses other disks"
    return ""
