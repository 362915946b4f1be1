"""The effects of the commands that change the voters.

    none --ChangeVoters--> waiting --VoterReady of a majority of the resulting voters--> changed
      ^-----------------------+ ChangeVoters back, or RemoveNode of a member that it needs

The last VoterReady ends the current Raft log, and the new voters start a new one (raft/groups.py).
So does RecoverVoters, but by one node's word alone, and Overrule, when two such words have met
(decision 0027).
"""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap.commands import ChangeVoters, Overrule, RecoverVoters, VoterReady
from tiercluster.tiermap.limits import MAX_RIVAL_VERSION, MAX_VOTERS, brief
from tiercluster.tiermap.types import LEAP, NO_CHANGE, Member, NodeState, TierMap, VoterChange

from .node_commands import gone
from .verdict import Verdict, current_member, done, noop, refused, stale, unknown, with_member


def change_voters(tier_map: TierMap, command: ChangeVoters) -> Verdict:
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if tier_map.is_on_etcd:
        return refused("the map is on etcd, and no member votes")
    if bool(member.raft) == bool(command.raft):
        if tier_map.voter_change.node == member.id:
            return done(replace(tier_map, voter_change=NO_CHANGE), "the change is called off")
        return noop(f"{member.id} {'votes' if member.raft else 'has no vote'} already")
    if command.raft and member.state is not NodeState.UP:
        return refused(f"{member.id} is {member.state}: start it first")
    if (tier_map.voter_change.node, tier_map.voter_change.raft) == (member.id, command.raft):
        return noop("that change is waiting already")
    change = VoterChange(tier_map.version + 1, member.id, command.raft)
    waiting = replace(tier_map, voter_change=change)
    if why := _refusal(waiting):
        return refused(why)
    return done(waiting, f"{member.id} is to {'get a' if command.raft else 'lose its'} vote")


def _refusal(waiting: TierMap) -> str:
    voters = waiting.next_voters
    down = [m.id for m in voters if m.state is not NodeState.UP]
    if len(voters) > MAX_VOTERS:
        return f"there are {MAX_VOTERS} voters, which is the limit"
    if not voters:
        return f"{waiting.voter_change.node} is the only voter: add another one first"
    if 2 * len(down) >= len(voters):
        return (
            f"of the {len(voters)} resulting voters, {', '.join(down)} would be out, "
            "which leaves no majority: start them first, or remove them as voters"
        )
    return ""


def voter_ready(tier_map: TierMap, command: VoterReady) -> Verdict:
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    change, voters = tier_map.voter_change, tier_map.next_voters
    if not change.since or change.since != command.since or member not in voters:
        return stale("that change of the voters no longer waits")
    others = [m for m in voters if m is not member and tier_map.is_ready_to_vote(m)]
    ready = tuple(sorted(m.incarnation for m in others + [member] * command.is_ready))
    if ready == change.ready:
        return noop(f"{member.id} has said so already")
    waiting = replace(tier_map, voter_change=replace(change, ready=ready))
    changing = tier_map.member(change.node)
    if changing is None or not _are_enough_ready(waiting):
        return done(waiting, f"{member.id} {'can' if command.is_ready else 'cannot'} vote")
    changed = with_member(tier_map, replace(changing, raft=change.raft))
    changed = _with_new_voters(changed, tier_map.version + 1)
    return done(changed, told(changed))


def _are_enough_ready(waiting: TierMap) -> bool:
    voters, learner = waiting.next_voters, waiting.voter_change.learner
    ready = [m.id for m in voters if waiting.is_ready_to_vote(m)]
    return 2 * len(ready) > len(voters) and (not learner or learner in ready)


def recover_voters(tier_map: TierMap, command: RecoverVoters) -> Verdict:
    member = tier_map.member(command.node)
    if member is None or member.state is NodeState.LEFT:
        return unknown(command.node)
    if tier_map.is_on_etcd:
        return refused("the map is on etcd, and no member votes")
    if not command.raft:
        return refused(f"{member.id} needs a Raft address")
    if tier_map.version != command.known:
        return stale(f"its map has version {tier_map.version}, not {command.known}")
    members = (replace(m, raft=command.raft if m is member else "") for m in tier_map.members)
    alone = replace(tier_map, members=tuple(members))
    why = brief(f"given up when {command.by} recovered the voters")
    return _leap(alone, tier_map.version, command.id, command.survivors, why)


def overrule(tier_map: TierMap, command: Overrule) -> Verdict:
    if not command.since or command.since != tier_map.recovered_in:
        return stale(f"the voters were last recovered in version {tier_map.recovered_in}")
    if command.known > MAX_RIVAL_VERSION:
        return refused(f"no leap goes past version {MAX_RIVAL_VERSION}")
    why = "emptied, as two parts of the cluster have served without each other"
    return _leap(tier_map, max(tier_map.version, command.known), command.id, (), why)


def _leap(
    tier_map: TierMap, past: int, recovery: str, survivors: tuple[str, ...], why: str
) -> Verdict:
    """Begin a new log, far above version ``past``, and give up all members but the survivors."""
    version = past + LEAP
    members = tuple(
        m if m.id in survivors else _given_up(m, version, why) for m in tier_map.members
    )
    after = replace(tier_map, members=members, recovered_in=version, recovery=recovery)
    return done(_with_new_voters(after, version), told(after))


def _given_up(member: Member, version: int, why: str) -> Member:
    member = replace(member, apart_version=version)  # so that its cold tier is not kept
    return gone(member, NodeState.DOWN, why) if member.state is NodeState.UP else member


def _with_new_voters(tier_map: TierMap, since: int) -> TierMap:
    return replace(tier_map, voters_since=since, first_voters=(), voter_change=NO_CHANGE)


def told(tier_map: TierMap) -> str:
    return f"the voters are {', '.join(m.id for m in tier_map.voters)}"
