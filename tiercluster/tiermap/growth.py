"""Chooses the members to promote automatically to Raft voters, until there are three.

`node/control/autopilot.py` proposes the steps, and `machine/voters.py` applies them.
"""

from __future__ import annotations

from .types import Member, MemberState, NodeState, TierMap

ENOUGH_VOTERS = 3  # the fewest that survive the loss of one
_STAYING = (MemberState.SERVING, MemberState.BACKFILLING)


def willing(tier_map: TierMap) -> list[Member]:
    """Return the non-voters that are in service and would take a vote, one for each node."""
    node_of = tier_map.started_as()
    staying = (m for m in tier_map.members if m.lifecycle in _STAYING and node_of[m.id] == m.id)
    return [m for m in staying if not (m.raft or m.declines_vote)]


def candidates(tier_map: TierMap) -> list[Member]:
    """Return the members that could become voters, each on a machine that has no voter yet.

    The list is empty unless the candidates suffice to reach ENOUGH_VOTERS, all voters are UP, and
    the autopilot is on.

    The autopilot automatically promotes members to Raft voters until there are three.
    """
    missing = ENOUGH_VOTERS - len(tier_map.raft_voters)
    if missing <= 0 or tier_map.autopilot.is_off or not _are_all_voters_up(tier_map):
        return []
    taken = {m.machine for m in tier_map.voters}
    found = [m for m in willing(tier_map) if m.machine not in taken]
    return found if len({m.machine for m in found}) >= missing else []


def standby(tier_map: TierMap) -> Member | None:
    """Return the member that waits to become the third Raft voter, or None.

    It has already tested its disk and its connections to the voters, and has not rejoined since.
    """
    proven = tier_map.autopilot.standby
    return next((m for m in candidates(tier_map) if m.incarnation == proven), None)


def next_in_line(tier_map: TierMap) -> list[Member]:
    """Return the members that may be promoted to Raft voter now, preferring zones without one."""
    if tier_map.voter_change.since or tier_map.is_stopped:
        return []
    third = standby(tier_map)
    if third and len(tier_map.voters) > 1:
        return [third]
    chosen = (*tier_map.voters, third) if third else tier_map.voters
    machines = {m.machine for m in chosen}
    domains = {m.domain for m in chosen}
    free = [m for m in candidates(tier_map) if m.machine not in machines]
    return [m for m in free if m.domain not in domains] or free


def unfinished_since(tier_map: TierMap) -> int:
    """Return the map version at which an unfinished automatic change of voters began, or 0.

    Adding a second voter counts as unfinished until the third voter has been added.
    """
    if tier_map.voter_change.since:
        return tier_map.voter_change.since if tier_map.voter_change.is_automatic else 0
    return tier_map.voters_since if tier_map.autopilot.second else 0


def is_stranded(tier_map: TierMap) -> bool:
    """Return whether a second voter was added automatically, but the intended third is gone."""
    is_leaving = tier_map.voter_change.node == tier_map.autopilot.second
    return bool(tier_map.autopilot.second) and not is_leaving and standby(tier_map) is None


def _are_all_voters_up(tier_map: TierMap) -> bool:
    up = [m for m in tier_map.voters if m.state is NodeState.UP and not m.stopping]
    return 0 < len(up) == len(tier_map.raft_voters)
