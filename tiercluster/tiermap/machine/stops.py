"""The rules for stopping and resuming the whole cluster (docs/design/persistence.md#cluster-stops).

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
from .verdicts import OWNERS_CHANGED, Verdict, done, noop, stale, taken_out, up_member, with_member


def node_stopping(tier_map: TierMap, command: NodeStopping) -> Verdict:
    """Record that a member was asked to stop. It serves on until others have copied its entries."""
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.stopping:
        return noop(f"{member.id} is already stopping")
    return done(with_member(tier_map, replace(member, stopping=True)), f"{member.id} is stopping")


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
    if tier_map.ring_version > command.known:
        return stale(OWNERS_CHANGED.format(tier_map.ring_version))
    return done(with_stop(tier_map))


def with_stop(tier_map: TierMap) -> TierMap:
    """Return the tier map with the whole cluster marked as stopped, unless it already is.

    For each member that holds entries, ``disk_of`` records the id of its current run (its
    incarnation), so that the next start waits for the disk of that run.
    """
    if tier_map.is_stopped:
        return tier_map
    members = (replace(m, disk_of=m.incarnation if m.has_tier else "") for m in tier_map.members)
    return replace(tier_map, members=tuple(members), stop=ClusterStop(tier_map.version + 1))


def must_stop_first(after: TierMap) -> bool:
    """Return whether a cluster stop must be recorded before members are marked DOWN.

    That is so if all members that are still UP in the resulting map ``after`` are stopping.
    """
    # No member can take over, so the disks must be awaited. If the members went DOWN first:
    #   1. A and B are stopping. C is held up for a moment, and they vote it out.
    #   2. The cluster stops without C, which gives up its entries. They may be the only copies.
    return not after.is_stopped and all(m.stopping for m in after.up)


def node_saved(tier_map: TierMap, command: NodeSaved) -> Verdict:
    """Record what a member has saved to disk during a cluster stop."""
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not tier_map.is_stopped:
        return stale("the cluster is running")
    known = {m.id for m in tier_map.members}
    reports = {report.node: report for report in tier_map.stop.saved if report.node in known}
    reports[member.id] = Saved(member.id, member.incarnation, command.entries, command.lost)
    stop = replace(tier_map.stop, saved=tuple(reports[node] for node in sorted(reports)))
    if member.id in stop.served and command.is_replicated:
        stop = replace(stop, replicated=tuple(sorted({*stop.replicated, member.id})))
    after = with_complete(replace(tier_map, stop=stop), member.id, command.complete_in)
    return done(after, f"{member.id} has closed its disk")


def with_complete(tier_map: TierMap, node: str, complete_in: int) -> TierMap:
    """Record that a member had all its entries when the cluster stopped.

    The claim counts only if ``complete_in`` is the last map version before the stop.
    """
    stop = tier_map.stop
    if node not in stop.served or complete_in + 1 != stop.since:
        return tier_map
    return replace(tier_map, stop=replace(stop, complete=tuple(sorted({*stop.complete, node}))))


def resume_cluster(tier_map: TierMap, command: ResumeCluster) -> Verdict:
    """Let a stopped cluster serve again, once the members that it waits for are back.

    Members that have returned with up-to-date disks keep their keys. Other running members must
    first copy their entries from the rest.
    """
    if not tier_map.is_stopped or tier_map.stop.since != command.since:
        return stale("that stop is over")
    # A process from before the stop may have missed the stop and still serve: it must go DOWN.
    missing = {m.id for m in tier_map.up if not tier_map.is_back(m)}
    if missing := missing | set(tier_map.awaited).difference(command.late):
        return stale(f"{min(missing)} is not back")
    members = _without_needless_ledgers(tier_map, tuple(map(_at_resumption, tier_map.members)))
    members = _with_whole_members(tier_map, members)
    # Make `normalize_replicas` treat exactly the members without valid disks as newly joined.
    earlier = (
        m if m.disk_of or m.state is not NodeState.UP else _without_incarnation(m) for m in members
    )
    after = replace(tier_map, members=members, stop=NO_STOP)
    before = replace(after, members=tuple(earlier))
    return done(normalize_replicas(before, after, tier_map.version + 1))


def _at_resumption(member: Member) -> Member:
    """Return a member's record for the moment when a stopped cluster serves again.

    If the member has not returned, its saved disk is marked invalid, because it will now miss
    writes.
    """
    if member.state is NodeState.UP:
        return member
    if not member.disk_of:
        return taken_out(member, member.state, member.reason_code, member.reason)
    reason = "not back in time when the cluster started"
    return taken_out(replace(member, disk_of=""), member.state, ReasonCode.LATE, reason)


def _without_needless_ledgers(tier_map: TierMap, members: tuple[Member, ...]) -> tuple[Member, ...]:
    """Discard the disks of crashed members, if other members have saved better copies.

    A crashed member's disk has only the persistent entries (its ledger). If only one host or zone
    has crashed, the other members have saved copies of all its entries. The crashed members then
    backfill, like any member that crashes alone.
    """
    placed = {node for node, *_ in tier_map.ring}  # a new member has had nothing to lose
    present = [m for m in members if m.state is not NodeState.LEFT and m.id in placed]
    lacking = [m for m in present if m.has_crashed or m.backfilling or not m.disk_of]
    # While a single server grows into a cluster, new members have votes before they have copies.
    has_copies = _is_one_of_several(lacking, present) and (
        guard.is_one_fault(tier_map, lacking) or _have_others_saved(tier_map, present, lacking)
    )
    if tier_map.copies == 1 or not (has_copies or _are_others_complete(tier_map, members)):
        return members
    return tuple(replace(m, disk_of="") if m.has_crashed else m for m in members)


def _with_whole_members(tier_map: TierMap, members: tuple[Member, ...]) -> tuple[Member, ...]:
    """Mark the members that kept all their entries through a stop in which other members crashed.

    Their ``whole_in`` is set to the next map version. Their replicas are better copies than those
    on the disks of the crashed owners, because they include the entries that are not persistent
    (`maintenance/restart.py`).
    """
    has_crashed = any(m.disk_of and m.has_crashed for m in members)
    complete = tier_map.stop.complete if has_crashed else ()
    whole = {m.id for m in members if m.id in complete and _has_its_replicas(m)}
    version = tier_map.version + 1
    return tuple(replace(m, whole_in=version if m.id in whole else 0) for m in members)


def _have_others_saved(tier_map: TierMap, present: list[Member], lacking: list[Member]) -> bool:
    """Return whether all members but ``lacking`` reported saving their data at the cluster stop.

    ``lacking`` are the members whose disks do not have all their entries. The reports show that the
    others' replicas can replace those disks, however many Raft votes the lacking members have.
    Replicas on a disk that was closed without a quorum, and so without a report, may be invalid.
    """
    saved = {(report.node, report.incarnation) for report in tier_map.stop.saved}
    unreported = {m.id for m in present if (m.id, m.disk_of) not in saved}
    return unreported <= {m.id for m in lacking}


def _are_others_complete(tier_map: TierMap, members: tuple[Member, ...]) -> bool:
    """Return whether exactly one member, host or zone is missing entries after a cluster stop.

    Only the members that served until the stop are considered, and some of them must have all their
    entries on a valid disk. Members that had stopped serving by then do not matter: others had
    taken their places.
    """
    stop = tier_map.stop
    served = [m for m in members if m.id in stop.served]
    lacking = [m for m in served if m.id not in stop.complete or not _has_its_replicas(m)]
    return _is_one_of_several(lacking, served)


def _has_its_replicas(member: Member) -> bool:
    """Return whether a member's saved disk holds up-to-date replicas after a cluster stop.

    The disk must be valid and readable, and the member must not have crashed or missed any writes.
    """
    is_behind = member.has_crashed or member.out_of_sync or member.catching_up
    return bool(member.disk_of) and member.tier(Tier.COLD).is_readable and not is_behind


def _is_one_of_several(some: list[Member], members: list[Member]) -> bool:
    """Return whether ``some`` are confined to one of several failure domains of ``members``.

    A failure domain is a single member, a host or a zone.
    """
    return any(
        len(set(map(level, some))) == 1 and len(set(map(level, members))) > 1
        for level in map(attrgetter, ("id", "machine", "domain"))
    )


def _without_incarnation(member: Member) -> Member:
    return replace(member, incarnation="")


def normalize_stop(before: TierMap, after: TierMap, version: int) -> TierMap:
    """Apply the side effects of a tier map change on replication and on a cluster-wide stop.

    A running cluster updates its replication state, and is marked as stopped once all UP members
    are stopping. A stopped cluster keeps its assignment of keys, and its stopping members go DOWN
    together once all have saved their entries to disk.
    """
    if not after.is_stopped:
        after = normalize_replicas(before, after, version)
        if not after.up or not all(m.stopping for m in after.up):
            return after
        after = with_stop(replace(after, version=version - 1))
    elif before.is_stopped:
        after = replace(after, old_ring=before.ring if before.ring != after.new_ring else ())
    if not before.is_stopped:
        after = replace(after, stop=replace(after.stop, served=tuple(m.id for m in before.serving)))
    earlier = {m.id: m for m in before.members}
    are_done = all(after.stop.report_of(m) for m in after.members if m.stopping)
    members = (
        taken_out(m, NodeState.DOWN, ReasonCode.STOPPED, "stopped")
        if m.stopping and are_done
        else m
        for m in after.members
    )
    return replace(
        after,
        members=tuple(_while_stopped(earlier.get(m.id), m, after.has_ledgers) for m in members),
    )


def _while_stopped(was: Member | None, member: Member, has_ledgers: bool) -> Member:
    """Adjust a member's changed record for the rules that apply while the cluster is stopped.

    Going DOWN with a valid disk does not complete a drain, which continues after the restart. The
    saved disk stops being valid if its contents are invalidated, if the member is removed, or if it
    becomes unreadable. A failed disk stays valid if it may still hold the ledger (``has_ledgers``).
    """
    if was is None:
        return member
    if (was.state, member.state) == (NodeState.UP, NodeState.DOWN) and member.disk_of:
        member = replace(member, tiers=was.tiers)
    cold = member.tier(Tier.COLD)
    is_same = cold.generation == was.tier(Tier.COLD).generation
    is_of_use = cold.is_readable or (has_ledgers and cold.admin is AdminState.IN)
    if is_same and is_of_use and member.state is not NodeState.LEFT:
        return member
    return replace(member, disk_of="")
