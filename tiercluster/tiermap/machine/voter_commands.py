"""The effect of ChangeVoters on the map.

The command ends the current Raft log, and the new voters start a new one (raft/groups.py).
"""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap.commands import ChangeVoters
from tiercluster.tiermap.limits import MAX_VOTERS
from tiercluster.tiermap.types import Member, NodeState, TierMap

from .verdict import Verdict, done, noop, refused, unknown, with_member


def change_voters(tier_map: TierMap, command: ChangeVoters) -> Verdict:
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if tier_map.is_on_etcd:
        return refused("the map is on etcd, and no member votes")
    if bool(member.raft) == bool(command.raft):
        return noop(f"{member.id} {'votes' if member.raft else 'has no vote'} already")
    changed = with_member(tier_map, replace(member, raft=command.raft))
    why = _refusal(changed, member, bool(command.raft))
    if why:
        return refused(why)
    return done(replace(changed, voters_since=tier_map.version + 1, first_voters=()), told(changed))


def _refusal(after: TierMap, member: Member, votes: bool) -> str:
    voters = after.voters
    down = [m.id for m in voters if m.state is not NodeState.UP]
    if votes and member.state is not NodeState.UP:
        return f"{member.id} is {member.state}: start it first"
    if len(voters) > MAX_VOTERS:
        return f"there are {MAX_VOTERS} voters, which is the limit"
    if not voters:
        return f"{member.id} is the only voter: add another one first"
    if 2 * len(down) >= len(voters):
        return (
            f"of the {len(voters)} resulting voters, {', '.join(down)} would be out, "
            "which leaves no majority: start them first, or remove them as voters"
        )
    return ""


def told(tier_map: TierMap) -> str:
    return f"the voters are {', '.join(m.id for m in tier_map.voters)}"
