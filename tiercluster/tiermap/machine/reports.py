"""Marks a member DOWN once half of the grantors (the nodes that monitor all others) report it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from operator import attrgetter

from tiercluster.tiermap.commands import (
    ReportReachable,
    ReportUnreachable,
)
from tiercluster.tiermap.types import (
    MAX_GRANTORS,
    Member,
    NodeState,
    ReasonCode,
    TierMap,
    brief,
    half_of,
)

from . import guard
from .guard import Guard
from .stops import must_stop_first, with_stop
from .verdicts import Verdict, current_member, done, noop, stale, take_out_of_service, with_member

MIN_DOMAINS = 3  # for a majority of the grantors to survive the loss of any one domain


def report_unreachable(tier_map: TierMap, command: ReportUnreachable) -> Verdict:
    """Record that one of the monitoring nodes cannot reach some members.

    This only adds the reports to the map. `normalize_reports` later marks a member DOWN if it has
    enough of them.
    """
    reporter_rejection = _check_reporter(tier_map, command)

    # For each member, collect its new record, or the verdict that says why it is unchanged.
    results: list[Member | Verdict] = []
    for node, incarnation in command.about:
        # A report counts only if the member has not rejoined since it was silent. Otherwise:
        #   1. A dies. B and C propose their reports, which are delayed.
        #   2. A starts again, joins, and serves.
        #   3. The reports are committed, and a healthy member is marked DOWN.
        member = current_member(tier_map, node, incarnation)
        if isinstance(member, Verdict):
            results.append(member)
        else:
            results.append(_add_report(member, command, reporter_rejection))

    verdict = _combine_results(tier_map, results)
    if verdict.after is None:
        return verdict

    # If the reports would leave only stopping members, the whole cluster is going down. Mark it as
    # stopped first, so that the next start waits for the reported members' disks too.
    map_after_reports = normalize_reports(verdict.after)
    if must_stop_first(map_after_reports):
        return report_unreachable(with_stop(tier_map), command)
    return verdict


def _check_reporter(tier_map: TierMap, command: ReportUnreachable) -> Verdict | None:
    """Return a rejection if the sender may not report members as unreachable, or else None.

    The sender must be a grantor that is UP, and must not have restarted since it sent the report.
    """
    reporter = tier_map.member(command.by)
    if reporter is None or reporter.state is not NodeState.UP:
        return stale(f"{command.by or 'nobody'} is not another member that is UP")
    if command.by_incarnation and command.by_incarnation != reporter.incarnation:
        return stale(f"{reporter.id} has joined as {reporter.incarnation} meanwhile")
    if reporter.id not in tier_map.lease_grantors:
        return stale(f"{reporter.id} is not one of the nodes that detect failures")
    return None


def _add_report(
    member: Member, command: ReportUnreachable, reporter_rejection: Verdict | None
) -> Member | Verdict:
    """Return the member's record with a note that the command's sender cannot reach the member.

    If the report is invalid or a duplicate, return a verdict that says so instead.
    """
    reporter = command.by
    if member.state is not NodeState.UP:
        return noop(f"{member.id} is already {member.state}")
    if reporter_rejection is not None:
        return reporter_rejection
    if reporter == member.id:
        return stale(f"{reporter} is not another member that is UP")

    # A member is reported twice: after one timeout, and as "lost" after several.
    earlier_reporters = member.long_unreachable_by if command.lost else member.unreachable_by
    if reporter in earlier_reporters:
        return noop(f"{reporter} has reported {member.id} already")

    member = replace(member, unreachable_by=tuple(sorted({*member.unreachable_by, reporter})))
    if command.lost:
        member = replace(
            member, long_unreachable_by=tuple(sorted({*member.long_unreachable_by, reporter}))
        )
    return member


def report_reachable(tier_map: TierMap, command: ReportReachable) -> Verdict:
    """Withdraw a node's reports that members are unreachable, because it reaches them again."""
    reporter = command.by

    # For each member, collect its new record, or the verdict that says why it is unchanged.
    results: list[Member | Verdict] = []
    for node, incarnation in command.about:
        member = current_member(tier_map, node, incarnation)
        if isinstance(member, Verdict):
            results.append(member)
        elif reporter in member.unreachable_by:
            results.append(_without_reports_by({reporter}, member))
        else:
            results.append(noop(f"{reporter or 'nobody'} does not report {member.id} unreachable"))

    return _combine_results(tier_map, results)


def _combine_results(tier_map: TierMap, results: list[Member | Verdict]) -> Verdict:
    """Combine the results of a command about several members into one verdict.

    Each result is a member's new record, or a verdict that says why the member is unchanged.

    Returns:
        Success with all changed members in the map, or the first verdict if no member has changed.
    """
    changed_members = {result.id: result for result in results if isinstance(result, Member)}
    first_result = results[0]
    if not changed_members and isinstance(first_result, Verdict):
        return first_result

    members = tuple(changed_members.get(member.id, member) for member in tier_map.members)
    return done(replace(tier_map, members=members))


def normalize_grantors(before: TierMap, after: TierMap) -> TierMap:
    """Choose new grantors if the members, or their hosts or zones, have changed.

    This applies only if the tier map is kept in etcd. With Raft, the voters are the grantors.
    """
    locations_before = [(member.id, member.host, member.zone) for member in before.present]
    locations_after = [(member.id, member.host, member.zone) for member in after.present]
    if locations_before == locations_after or not after.is_on_etcd:
        return after

    grantors = _chosen_grantors(after.present)
    members = tuple(replace(m, grants_leases=m.id in grantors) for m in after.members)
    return replace(after, members=members)


def _chosen_grantors(members: Sequence[Member]) -> set[str]:
    """Choose up to MAX_GRANTORS members to monitor the others, and to grant their leases.

    A majority of them should survive the loss of any one failure domain. A domain is a zone or, if
    there are too few zones, a host.
    """
    has_enough_zones = len({member.domain for member in members}) >= MIN_DOMAINS
    domain_of: Callable[[Member], str] = attrgetter("domain" if has_enough_zones else "machine")

    # Among otherwise equal members, prefer the current grantors, and then members that are UP.
    candidates = sorted(members, key=lambda m: (not m.grants_leases, m.state is not NodeState.UP))

    chosen: list[Member] = []
    while candidates and len(chosen) < MAX_GRANTORS:
        # Take the first candidate whose domain, and then host, has the fewest chosen members.
        per_domain = Counter(domain_of(member) for member in chosen)
        per_host = Counter(member.machine for member in chosen)
        best = min(candidates, key=lambda m: (per_domain[domain_of(m)], per_host[m.machine]))
        chosen.append(best)
        candidates.remove(best)

    # If one domain has half of the chosen members, its loss would leave no majority. It is better
    # to have fewer grantors, so undo the last picks: say, from zones a, b, c, a to just a, b, c.
    while _has_dominant_domain([domain_of(member) for member in chosen]):
        chosen.pop()
    return {member.id for member in chosen}


def _has_dominant_domain(grantor_domains: list[str]) -> bool:
    """Return whether one domain has half of the grantors, although there are enough domains."""
    per_domain = Counter(grantor_domains)
    if len(per_domain) < MIN_DOMAINS:
        return False
    return 2 * max(per_domain.values()) >= len(grantor_domains)


def normalize_reports(tier_map: TierMap) -> TierMap:
    """Mark DOWN each member that half of the grantors report as unreachable.

    A grantor's reports count only while it is UP itself. So members are marked one at a time, and
    the reports are counted again after each.
    """
    grantors = tier_map.lease_grantors
    while True:
        invalid_reporters = {
            m.id for m in tier_map.members if m.state is not NodeState.UP or m.id not in grantors
        }
        tier_map = without_reports_of(invalid_reporters, tier_map)

        voted_out = (m for m in tier_map.members if _is_voted_out(m, len(grantors), tier_map))
        first_voted_out = next(voted_out, None)
        if first_voted_out is None:
            return tier_map
        tier_map = with_member(tier_map, _mark_unreachable(first_voted_out, grantors))


def _is_voted_out(member: Member, grantor_count: int, tier_map: TierMap) -> bool:
    """Return whether enough grantors report the member as unreachable to mark it DOWN."""
    required_reports = half_of(grantor_count)
    if member.state is not NodeState.UP or len(member.unreachable_by) < required_reports:
        return False

    # If it has been silent for several timeouts, it is marked DOWN in any case.
    if len(member.long_unreachable_by) >= required_reports:
        return True

    # In a cluster stop, let it finish saving its entries. A DOWN member could not report that.
    is_saving = tier_map.is_stopped and member.stopping
    if is_saving:
        return False

    # After such a short silence the member may only be busy, so keep it if the cluster needs it.
    return _can_do_without(member, tier_map)


def _can_do_without(member: Member, tier_map: TierMap) -> bool:
    """Return whether this member may go DOWN without too many members being out of service.

    Members that are drained or still copying their entries count as already out, because this
    member may have the only copy of entries that they are missing.
    """
    members = tier_map.present
    out_of_service = [other for other in members if other is member or not other.serves]

    allowed = Guard.of(tier_map).allowed_out(len(members))
    return len(out_of_service) <= allowed or guard.share_dispensable_domain(
        tier_map, out_of_service
    )


def _mark_unreachable(member: Member, grantors: tuple[str, ...]) -> Member:
    """Mark the member DOWN, with a reason that names the nodes that reported it unreachable."""
    reporters = member.unreachable_by
    other_grantors = [grantor for grantor in grantors if grantor != member.id]
    names = ", ".join(reporters)
    reason = (
        f"unreachable from {len(reporters)} of the {len(other_grantors)} nodes that monitor it "
        f"({names})"
    )
    return take_out_of_service(member, NodeState.DOWN, ReasonCode.UNREACHABLE, brief(reason))


def without_reports_of(nodes: set[str], tier_map: TierMap) -> TierMap:
    """Remove from the map all unreachability reports that ``nodes`` have made."""
    if not any(nodes.intersection(m.unreachable_by) for m in tier_map.members):
        return tier_map
    members = tuple(_without_reports_by(nodes, m) for m in tier_map.members)
    return replace(tier_map, members=members)


def _without_reports_by(nodes: set[str], member: Member) -> Member:
    """Return the member's record without the reports by ``nodes`` that it is unreachable."""
    return replace(
        member,
        unreachable_by=tuple(r for r in member.unreachable_by if r not in nodes),
        long_unreachable_by=tuple(r for r in member.long_unreachable_by if r not in nodes),
    )
