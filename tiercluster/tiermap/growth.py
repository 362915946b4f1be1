"""Chooses the members to promote automatically to Raft voters, until there are three.

`node/control/autopilot.py` proposes the steps, and `machine/voters.py` applies them.
"""

from __future__ import annotations

from .types import Member, MemberState, NodeState, TierMap

ENOUGH_VOTERS = 3  # the fewest that survive the loss of one
_STAYING = (MemberState.SERVING, MemberState.BACKFILLING)


def willing(tier_map: TierMap) -> list[Member]:
    """Return the non-voters that are in service and would take a vote, one for each node."""
    members = []
    for member in tier_map.members:
        if tier_map.is_additional_shard(member):
            continue  # Of a node's shards (n1, n1.1, ...), only the first is promoted.

        is_staying = member.lifecycle in _STAYING
        is_non_voter = not member.raft  # It has no Raft address.
        if is_staying and is_non_voter and not member.declines_vote:
            members.append(member)
    return members


def candidates(tier_map: TierMap) -> list[Member]:
    """Return the members that could become voters, each on a machine that has no voter yet.

    The list is empty unless automatic promotion (the autopilot) is on, all voters are UP, and the
    candidates suffice to reach ENOUGH_VOTERS.
    """
    missing_voters = ENOUGH_VOTERS - len(tier_map.raft_voters)
    if missing_voters <= 0 or tier_map.autopilot.is_off or not _are_all_voters_up(tier_map):
        return []

    machines_with_voter = {voter.machine for voter in tier_map.voters}
    eligible = [member for member in willing(tier_map) if member.machine not in machines_with_voter]

    eligible_machines = {member.machine for member in eligible}
    return eligible if len(eligible_machines) >= missing_voters else []


def designated_third_voter(tier_map: TierMap) -> Member | None:
    """Return the member that waits to become the third Raft voter, or None.

    It has already tested its disk and its connections to the voters, and has not rejoined since.
    """
    for candidate in candidates(tier_map):
        if candidate.incarnation == tier_map.autopilot.standby:
            return candidate
    return None


def next_in_line(tier_map: TierMap) -> list[Member]:
    """Return the members that may be promoted to Raft voter now.

    Two voters are less reliable than one, so a cluster spends as little time as possible with two.
    It grows from one voter to three in these steps:

    1. A member is tested, and is designated as the third voter. It gets no vote yet.
    2. Another member is promoted to second voter.
    3. The designated member is promoted at once.
    """
    if tier_map.voter_change.is_pending or tier_map.is_stopped:
        return []

    third_voter = designated_third_voter(tier_map)
    if third_voter is None:  # step 1
        return _candidates_apart_from(list(tier_map.voters), tier_map)

    has_second_voter = len(tier_map.voters) > 1
    if not has_second_voter:  # step 2
        return _candidates_apart_from([*tier_map.voters, third_voter], tier_map)

    return [third_voter]  # step 3


def _candidates_apart_from(voters: list[Member], tier_map: TierMap) -> list[Member]:
    """Return the candidates on other machines than these voters, and if possible in other zones."""
    used_machines = {voter.machine for voter in voters}
    on_other_machines = [m for m in candidates(tier_map) if m.machine not in used_machines]

    used_zones = {voter.domain for voter in voters}
    in_other_zones = [m for m in on_other_machines if m.domain not in used_zones]
    return in_other_zones if in_other_zones else on_other_machines


def unfinished_since(tier_map: TierMap) -> int:
    """Return the map version at which an unfinished automatic change of voters began, or 0."""
    change = tier_map.voter_change
    if change.since:
        return change.since if change.is_automatic else 0

    # Adding a second voter counts as unfinished until the third voter has been added.
    if tier_map.autopilot.second:
        return tier_map.voters_since
    return 0


def is_third_voter_gone(tier_map: TierMap) -> bool:
    """Return whether a second voter was added automatically, but the intended third is gone."""
    second_voter = tier_map.autopilot.second
    if not second_voter:
        return False

    is_being_removed = tier_map.voter_change.node == second_voter
    return not is_being_removed and designated_third_voter(tier_map) is None


def _are_all_voters_up(tier_map: TierMap) -> bool:
    """Return whether there are voters, and all of them have joined, are UP and are not stopping."""
    running = [m for m in tier_map.voters if m.state is NodeState.UP and not m.stopping]
    return bool(running) and len(running) == len(tier_map.raft_voters)
