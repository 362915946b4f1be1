"""The rules of failure detection: who may report a member unreachable, and when it goes DOWN."""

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
from .verdicts import Verdict, current_member, done, noop, stale, taken_out, with_member

MIN_DOMAINS = 3  # for a majority of the grantors to survive the loss of any one domain


def report_unreachable(tier_map: TierMap, command: ReportUnreachable) -> Verdict:
    """Record in the tier map that a monitoring node (a grantor) cannot reach some members.

    `normalize_reports` then decides which members have enough such reports to be marked DOWN.
    """
    reporter = tier_map.member(command.by)
    refusal = _refusal_of_reporter(tier_map, reporter, command)
    # A report counts only against the incarnation that was silent:
    #   1. A dies. B and C propose their reports, which are delayed.
    #   2. A starts again, joins, and serves.
    #   3. The reports are committed. Unchecked, they would vote out a healthy member.
    named = (current_member(tier_map, *subject) for subject in command.about)
    verdict = _combined_verdict(tier_map, [_reported(member, refusal, command) for member in named])
    if verdict.after and must_stop_first(normalize_reports(verdict.after)):
        return report_unreachable(with_stop(tier_map), command)
    return verdict


def _refusal_of_reporter(
    tier_map: TierMap, reporter: Member | None, command: ReportUnreachable
) -> Verdict | None:
    """Return a rejection unless the sender may report members as unreachable; None if it may.

    The sender must be a grantor that is UP and has not restarted since. Grantors are the few nodes
    that monitor all members and grant them leases to serve.
    """
    if reporter is None or reporter.state is not NodeState.UP:
        return stale(f"{command.by or 'nobody'} is not another member that is UP")
    if command.by_incarnation not in ("", reporter.incarnation):
        return stale(f"{reporter.id} has joined as {reporter.incarnation} meanwhile")
    return None if reporter.id in tier_map.grantors else stale(f"{reporter.id} is not a grantor")


def _reported(
    member: Member | Verdict, refusal: Verdict | None, command: ReportUnreachable
) -> Member | Verdict:
    """Return the member's record with a note that the command's sender cannot reach the member.

    If the report is invalid or a duplicate, return a verdict that says so instead.
    """
    if isinstance(member, Verdict):
        return member
    if member.state is not NodeState.UP:
        return noop(f"{member.id} is already {member.state}")
    if refusal is not None or command.by == member.id:
        return refusal or stale(f"{command.by} is not another member that is UP")
    if command.by in (member.lost_by if command.lost else member.unreachable_by):
        return noop(f"{command.by} has reported {member.id} already")
    reports = tuple(sorted({*member.unreachable_by, command.by}))
    lost_by = tuple(sorted({*member.lost_by, command.by})) if command.lost else member.lost_by
    return replace(member, unreachable_by=reports, lost_by=lost_by)


def report_reachable(tier_map: TierMap, command: ReportReachable) -> Verdict:
    """Withdraw a node's reports that members are unreachable, because it reaches them again."""
    named = (current_member(tier_map, *subject) for subject in command.about)
    return _combined_verdict(tier_map, [_withdrawn(member, command.by) for member in named])


def _withdrawn(member: Member | Verdict, by: str) -> Member | Verdict:
    """Return the member's record without node ``by``'s report that the member is unreachable.

    If there is no such report, return a verdict that says so instead.
    """
    if isinstance(member, Verdict):
        return member
    if by not in member.unreachable_by:
        return noop(f"{by or 'nobody'} does not report {member.id} unreachable")
    return _without_reports_by({by}, member)


def _combined_verdict(tier_map: TierMap, results: list[Member | Verdict]) -> Verdict:
    """Combine the results of a command about several members into one verdict.

    Returns:
        Success with all changed members in the map, or the first verdict if no member has changed.
    """
    changed = {result.id: result for result in results if isinstance(result, Member)}
    if not changed and isinstance(results[0], Verdict):
        return results[0]
    return done(replace(tier_map, members=tuple(changed.get(m.id, m) for m in tier_map.members)))


def normalize_grantors(before: TierMap, after: TierMap) -> TierMap:
    """Choose the grantors anew if the tier map is kept in etcd and the members have changed.

    Grantors are the few nodes that monitor all members and grant them leases to serve. A changed
    host or zone counts too. With Raft the voters are the grantors, and there is nothing to choose.
    """
    were, are = ([(m.id, m.host, m.zone) for m in tier_map.present] for tier_map in (before, after))
    if were == are or not after.is_on_etcd:
        return after
    chosen = _chosen_grantors(after.present)
    return replace(
        after, members=tuple(replace(m, grants_leases=m.id in chosen) for m in after.members)
    )


def _chosen_grantors(members: Sequence[Member]) -> set[str]:
    """Choose up to MAX_GRANTORS members to monitor the others and grant them leases to serve.

    A majority of them should survive the loss of one failure domain. So they are spread over zones,
    or over hosts if there are too few zones. With at least MIN_DOMAINS domains, no domain gets half
    of them. Current grantors are preferred.
    """
    has_zones = len({m.domain for m in members}) >= MIN_DOMAINS
    domain: Callable[[Member], str] = attrgetter("domain" if has_zones else "machine")
    rest = sorted(members, key=lambda m: (not m.grants_leases, m.state is not NodeState.UP))
    chosen: list[Member] = []
    while rest and len(chosen) < MAX_GRANTORS:
        seats = Counter(map(domain, chosen))
        on_host = Counter(m.machine for m in chosen)
        chosen.append(min(rest, key=lambda m: (seats[domain(m)], on_host[m.machine])))
        rest.remove(chosen[-1])
    while len(seats := Counter(map(domain, chosen))) >= MIN_DOMAINS:
        if 2 * max(seats.values()) < len(chosen):
            break
        chosen.pop()
    return {m.id for m in chosen}


def normalize_reports(tier_map: TierMap) -> TierMap:
    """Mark DOWN each member that half of the grantors report unreachable.

    Only reports by UP grantors count. Members therefore go DOWN one at a time, in the order of
    their ids, and each loses its own reports before the next is judged.

    Grantors are the few nodes that monitor all members and grant them leases to serve.
    """
    grantors = tier_map.grantors
    while True:
        others = {
            m.id for m in tier_map.members if m.state is not NodeState.UP or m.id not in grantors
        }
        tier_map = without_reports_of(others, tier_map)
        accused = next(
            (m for m in tier_map.members if _is_voted_out(m, len(grantors), tier_map)), None
        )
        if accused is None:
            return tier_map
        tier_map = with_member(tier_map, _voted_out(accused, grantors))


def _is_voted_out(member: Member, grantors: int, tier_map: TierMap) -> bool:
    """Return whether enough monitoring nodes (grantors) miss the member to mark it DOWN.

    Half of the grantors must report it unreachable. Once too many members are out of service, only
    reports of a silence of several timeouts count: a busy host must not empty the cluster.
    """
    needed = half_of(grantors)
    if member.state is not NodeState.UP or len(member.unreachable_by) < needed:
        return False
    # Saving keeps all hosts busy at once, and a member that is DOWN cannot say what it has saved.
    is_saving = tier_map.is_stopped and member.stopping
    return len(member.lost_by) >= needed or (not is_saving and _is_room_for(member, tier_map))


def _is_room_for(member: Member, tier_map: TierMap) -> bool:
    """Return whether this member may go DOWN without too many members being out of service.

    Members that are drained or still copying their entries count as already out, because this
    member may have the only copy of entries that they lack.
    """
    present = tier_map.present
    out = [m for m in present if m is member or not m.serves]
    return len(out) <= Guard.of(tier_map).allowed_out(len(present)) or guard.is_one_fault(
        tier_map, out
    )


def _voted_out(member: Member, grantors: tuple[str, ...]) -> Member:
    """Mark the member DOWN, with a reason that names the nodes that reported it unreachable."""
    by = member.unreachable_by
    others = len(grantors) - 1 if member.id in grantors else len(grantors)
    reason = f"unreachable from {len(by)} of its {others} grantors ({', '.join(by)})"
    return taken_out(member, NodeState.DOWN, ReasonCode.UNREACHABLE, brief(reason))


def without_reports_of(nodes: set[str], tier_map: TierMap) -> TierMap:
    """Remove from the map all unreachability reports that ``nodes`` have made."""
    if not any(nodes.intersection(m.unreachable_by) for m in tier_map.members):
        return tier_map
    kept = tuple(_without_reports_by(nodes, m) for m in tier_map.members)
    return replace(tier_map, members=kept)


def _without_reports_by(nodes: set[str], member: Member) -> Member:
    return replace(
        member,
        unreachable_by=tuple(r for r in member.unreachable_by if r not in nodes),
        lost_by=tuple(r for r in member.lost_by if r not in nodes),
    )
