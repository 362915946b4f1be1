"""Records a stop of the whole cluster, and resumes it from the disks that are still valid.

A member's ``saved_incarnation`` names the process that wrote its disk, and is empty unless that
disk is valid. A stopped cluster waits for exactly the members that have one.

See docs/design/persistence.md#cluster-stops.

    running --StopCluster, all UP members are stopping, or AwaitDisks--> stopped
       ^--------------------------ResumeCluster----------------------------+

While the cluster is stopped, members go and come, but their roles and the ring stay as they were.
So the stop and the start are one step from one running map to the next. Members that bring their
disks continue as if nothing had happened; the other members are treated as if they had crashed.
"""

from __future__ import annotations

from dataclasses import replace
from operator import attrgetter

from tiercluster.tiermap.commands import (
    AwaitDisks,
    NodeSaved,
    NodeStopping,
    ResumeCluster,
)
from tiercluster.tiermap.types import (
    NO_STOP,
    AdminState,
    ClusterStop,
    Member,
    NodeState,
    ReasonCode,
    Saved,
    Tier,
    TierMap,
)

from . import guard
from .replication import normalize_replicas
from .verdicts import (
    OWNERS_CHANGED,
    Verdict,
    done,
    noop,
    stale,
    take_out_of_service,
    up_member,
    with_member,
)


def node_stopping(tier_map: TierMap, command: NodeStopping) -> Verdict:
    """Record that a member was asked to stop. It serves until others have copied its entries."""
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.stopping:
        return noop(f"{member.id} is already stopping")

    after = with_member(tier_map, replace(member, stopping=True))
    return done(after, f"{member.id} is stopping")


def stop_cluster(tier_map: TierMap) -> Verdict:
    """Stop the cluster on an operator's order, and mark each UP member as stopping."""
    if tier_map.stop.ordered and all(m.stopping for m in tier_map.up):
        return noop("the cluster is already stopping")
    after = with_stop(tier_map)
    members = tuple(replace(m, stopping=m.state is NodeState.UP) for m in after.members)
    stop = replace(after.stop, ordered=tier_map.version + 1)
    return done(replace(after, members=members, stop=stop), "the cluster is stopping")


def await_disks(tier_map: TierMap, command: AwaitDisks) -> Verdict:
    """Mark the cluster as stopped after the fact, so that its restart waits for the saved disks.

    This is needed if the members exited before they could commit the stop themselves.
    """
    if tier_map.is_stopped:
        return noop(tier_map.why_stopped)
    if tier_map.ring_version > command.known_version:
        return stale(OWNERS_CHANGED.format(tier_map.ring_version))
    return done(with_stop(tier_map))


def with_stop(tier_map: TierMap) -> TierMap:
    """Return the tier map with the whole cluster marked as stopped, unless it already is.

    The next start will wait for the disk of each member that holds entries now.
    """
    if tier_map.is_stopped:
        return tier_map

    members = []
    for member in tier_map.members:
        saved_incarnation = member.incarnation if member.can_hold_entries else ""
        members.append(replace(member, saved_incarnation=saved_incarnation))
    return replace(tier_map, members=tuple(members), stop=ClusterStop(since=tier_map.version + 1))


def must_stop_first(after: TierMap) -> bool:
    """Return whether a cluster stop must be recorded before members are marked DOWN.

    That is so if all members that are still UP in the resulting map ``after`` are stopping.
    """
    # No member can take over, so the disks must be awaited. If the members went DOWN first:
    #   1. A and B are stopping. C is held up for a moment, and they vote it out.
    #   2. The cluster stops without C, which gives up its entries. They may be the only copies.
    return not after.is_stopped and all(m.stopping for m in after.up)


def node_saved(tier_map: TierMap, command: NodeSaved) -> Verdict:
    """Record that a member has saved its entries to its disk, as the whole cluster stops."""
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not tier_map.is_stopped:
        return stale("the cluster is running")

    # Record how many entries the member has saved and lost.
    report = Saved(
        node=member.id, incarnation=member.incarnation, entries=command.entries, lost=command.lost
    )

    # The reports of members that the map has forgotten are dropped.
    stop = tier_map.stop
    reports = {earlier.node: earlier for earlier in stop.saved if tier_map.member(earlier.node)}
    reports[report.node] = report
    stop = replace(stop, saved=tuple(reports[node] for node in sorted(reports)))

    # Record whether the member's replicas had confirmed all its writes, and whether the member had
    # all its own entries. From these two facts, the next start decides which copies to trust.
    has_served_until_stop = member.id in stop.served
    if has_served_until_stop and command.is_replicated:
        stop = replace(stop, replicated=tuple(sorted({*stop.replicated, member.id})))
    after = replace(tier_map, stop=stop)
    after = record_complete_disk(after, member.id, command.complete_version)

    return done(after, f"{member.id} has closed its disk")


def record_complete_disk(tier_map: TierMap, node: str, complete_version: int) -> TierMap:
    """Return the map with a note that a member had all its entries when the cluster stopped.

    The member reports that for map version ``complete_version``. The report counts only if that is
    the last version before the stop, and the member was serving then.
    """
    stop = tier_map.stop
    last_running_version = stop.since - 1
    if node not in stop.served or complete_version != last_running_version:
        return tier_map

    complete = tuple(sorted({*stop.complete, node}))
    return replace(tier_map, stop=replace(stop, complete=complete))


def resume_cluster(tier_map: TierMap, command: ResumeCluster) -> Verdict:
    """Let a stopped cluster serve again, once the members that it waits for are back.

    The proposer has given up waiting for the members in ``command.late``.
    """
    if not tier_map.is_stopped or tier_map.stop.since != command.since:
        return stale("that stop is over")

    # A member that is still UP from before the stop may have missed the stop, and still serve. It
    # must restart or be marked DOWN first.
    not_restarted = {member.id for member in tier_map.up if not tier_map.is_back(member)}
    still_awaited = set(tier_map.awaited) - set(command.late)
    missing = not_restarted | still_awaited
    if missing:
        return stale(f"{min(missing)} is not back")

    # Decide which of the saved disks remain valid.
    members = tuple(_give_up_if_absent(member) for member in tier_map.members)
    members = _discard_needless_disks(tier_map, members)
    members = _mark_intact_members(tier_map, members)
    after = replace(tier_map, members=members, stop=NO_STOP)

    # A member with a valid disk keeps its keys. A member without one must first copy its entries,
    # just like a new member, so present it to `normalize_replicas` as having just joined.
    imaginary_before = _as_if_diskless_members_were_new(after)
    return done(normalize_replicas(imaginary_before, after, tier_map.version + 1))


def _as_if_diskless_members_were_new(tier_map: TierMap) -> TierMap:
    """Make up a previous map in which the running members without valid disks had not joined yet.

    Given this map, `normalize_replicas` makes exactly those members copy their entries.
    """
    members = []
    for member in tier_map.members:
        if member.state is NodeState.UP and not member.saved_incarnation:
            members.append(replace(member, incarnation=""))
        else:
            members.append(member)
    return replace(tier_map, members=tuple(members))


def _give_up_if_absent(member: Member) -> Member:
    """Invalidate a member's saved disk if the stopped cluster resumes without the member.

    The disk will miss writes from now on.
    """
    if member.state is NodeState.UP:
        return member
    if not member.saved_incarnation:
        return take_out_of_service(member, member.state, member.reason_code, member.reason)

    reason = "not back in time when the cluster started"
    return take_out_of_service(
        replace(member, saved_incarnation=""), member.state, ReasonCode.LATE, reason
    )


def _discard_needless_disks(tier_map: TierMap, members: tuple[Member, ...]) -> tuple[Member, ...]:
    """Discard the disks of crashed members, if other members have saved better copies.

    After a crash, a disk has only the persistent entries. If only one host or zone has crashed, the
    other members have saved copies of all its entries. The crashed members then copy those, like
    any member that crashes alone.
    """
    if tier_map.copies == 1:
        return members
    if not (_have_replicas_survived(tier_map, members) or _are_others_complete(tier_map, members)):
        return members

    return tuple(replace(m, saved_incarnation="") if m.has_crashed else m for m in members)


def _have_replicas_survived(tier_map: TierMap, members: tuple[Member, ...]) -> bool:
    """Return whether the entries that some members lost in a cluster stop all have other copies.

    Two things must hold: the other members have a copy of each entry, and their copies are current.
    """
    # A new member is not in the hash ring yet, and has had nothing to lose.
    ids_in_ring = tier_map.ids_in_ring
    ring_members = [m for m in members if m.state is not NodeState.LEFT and m.id in ids_in_ring]
    incomplete_members = [member for member in ring_members if _lacks_entries_after_stop(member)]

    # 1. Does each entry have another copy? An entry's copies are spread over hosts and zones, so
    # it does if all incomplete members are in one host or zone. The check below cannot tell that,
    # because it counts voters, and a new member may be a voter before it has any copies.
    if not _are_in_one_domain(incomplete_members, ring_members):
        return False

    # 2. Are those copies current? They are if the cluster could run without that host or zone.
    # Otherwise the other members must have reported saving them.
    if guard.share_dispensable_domain(tier_map, incomplete_members):
        return True
    return _have_others_saved(tier_map, ring_members, incomplete_members)


def _lacks_entries_after_stop(member: Member) -> bool:
    """Return whether a member has crashed, was still copying its entries, or has no valid disk."""
    return member.has_crashed or member.backfilling or not member.has_saved_disk


def _mark_intact_members(tier_map: TierMap, members: tuple[Member, ...]) -> tuple[Member, ...]:
    """Mark the members that kept all their entries through a stop in which other members crashed.

    Their replicas are better copies than those on the disks of the crashed owners, which have only
    the persistent entries. The mark is `Member.intact_version`, and is 0 for all other members.
    """
    has_any_crashed = any(member.saved_incarnation and member.has_crashed for member in members)
    next_version = tier_map.version + 1

    marked_members = []
    for member in members:
        is_intact = member.id in tier_map.stop.complete and _has_current_replicas(member)
        intact_version = next_version if has_any_crashed and is_intact else 0
        marked_members.append(replace(member, intact_version=intact_version))
    return tuple(marked_members)


def _have_others_saved(
    tier_map: TierMap, ring_members: list[Member], incomplete: list[Member]
) -> bool:
    """Return whether all ``ring_members`` but the ``incomplete`` ones reported saving at the stop.

    If so, their replicas can replace the incomplete disks, however many Raft votes those members
    have. Replicas on a disk that was closed without a quorum, and so without a report, may be
    invalid.
    """
    reported_disks = {(report.node, report.incarnation) for report in tier_map.stop.saved}
    incomplete_ids = {member.id for member in incomplete}
    others = [member for member in ring_members if member.id not in incomplete_ids]
    return all((member.id, member.saved_incarnation) in reported_disks for member in others)


def _are_others_complete(tier_map: TierMap, members: tuple[Member, ...]) -> bool:
    """Return whether exactly one member, host or zone is missing entries after a cluster stop.

    Only the members that served until the stop are considered. The others had been replaced by
    then.
    """
    stop = tier_map.stop
    served = [member for member in members if member.id in stop.served]
    incomplete = [m for m in served if m.id not in stop.complete or not _has_current_replicas(m)]
    return _are_in_one_domain(incomplete, served)


def _has_current_replicas(member: Member) -> bool:
    """Return whether a member's saved disk holds up-to-date replicas after a cluster stop.

    The disk must be valid and readable, and the member must not have crashed or missed any writes.
    """
    is_behind = member.has_crashed or member.out_of_sync or member.catching_up
    return bool(member.saved_incarnation) and member.tier(Tier.COLD).is_readable and not is_behind


def _are_in_one_domain(affected: list[Member], all_members: list[Member]) -> bool:
    """Return whether the affected members share a failure domain, and other domains exist too.

    A failure domain is a single member, a host or a zone.
    """
    for domain_of in (attrgetter("id"), attrgetter("machine"), attrgetter("domain")):
        affected_domains = {domain_of(member) for member in affected}
        all_domains = {domain_of(member) for member in all_members}
        if len(affected_domains) == 1 and len(all_domains) > 1:
            return True
    return False


def normalize_stop(before: TierMap, after: TierMap, version: int) -> TierMap:
    """Apply the consequences of a map change, which depend on whether the cluster is stopped.

    Return the map ``after`` with those consequences. ``version`` is the version it will get.
    """
    if after.is_stopped:
        if before.is_stopped:
            # Keys must not move in a stopped cluster, even if members have come or gone.
            would_ring_change = before.ring != after.new_ring
            after = replace(after, old_ring=before.ring if would_ring_change else ())
        return _normalize_stopped_cluster(before, after)

    after = normalize_replicas(before, after, version)
    are_all_stopping = bool(after.up) and all(member.stopping for member in after.up)
    if not are_all_stopping:
        return after

    # Nobody stays to take over, so the whole cluster stops. The stop must be dated to `version`,
    # and `with_stop` dates it to the version that follows that of the map it is given.
    preceding_version = version - 1
    after = with_stop(replace(after, version=preceding_version))
    return _normalize_stopped_cluster(before, after)


def _normalize_stopped_cluster(before: TierMap, after: TierMap) -> TierMap:
    """Update a stopped cluster's members. If it has just stopped, record who served until now."""
    if not before.is_stopped:
        last_serving = tuple(member.id for member in before.serving)
        after = replace(after, stop=replace(after.stop, served=last_serving))

    # Once all stopping members have saved their entries, they are marked DOWN together.
    have_all_saved = all(after.stop.report_of(m) is not None for m in after.members if m.stopping)

    members = []
    for member in after.members:
        updated = member
        if member.stopping and have_all_saved:
            updated = take_out_of_service(member, NodeState.DOWN, ReasonCode.STOPPED, "stopped")

        previous = before.member(member.id)
        if previous is not None:
            # A member that has saved its entries continues its drains after the stop. Going DOWN
            # has marked its draining tiers as drained, so undo that.
            has_gone_down = previous.state is NodeState.UP and updated.state is NodeState.DOWN
            if has_gone_down and updated.has_saved_disk:
                updated = replace(updated, tiers=previous.tiers)

            updated = _forget_disk_if_lost(previous, updated, has_ledgers=after.has_ledgers)
        members.append(updated)
    return replace(after, members=tuple(members))


def _forget_disk_if_lost(previous: Member, member: Member, *, has_ledgers: bool) -> Member:
    """Return a stopped member's record, changed so that nobody waits for its disk if that is lost.

    Args:
        previous: The member in the previous map.
        member: The member in the new map.
        has_ledgers: Whether the members keep persistent entries on their disks.
    """
    disk = member.disk
    was_emptied = disk.generation != previous.disk.generation
    was_removed = member.state is NodeState.LEFT
    # Even a failed disk may still hold persistent entries, unless it was drained.
    may_have_entries = disk.is_readable or (has_ledgers and disk.admin is AdminState.IN)

    if was_emptied or was_removed or not may_have_entries:
        return replace(member, saved_incarnation="")  # The cluster no longer waits for it.
    return member
