"""Handles the tier map commands that change which members vote in Raft.

The autopilot promotes members by itself until there are three voters. A member's ``raft`` address
is empty unless it votes, and the learner is the member that is about to get a vote.

    none --ChangeVoters--> waiting --VoterReady of a majority of the resulting voters--> changed
      ^-----------------------+ ChangeVoters back, or RemoveNode of a member that it needs

The autopilot begins a change with OfferVote, and cancels it with AbandonStep
(docs/design/voters.md#the-autopilot).

The last VoterReady ends the current Raft log, and the new voters start a new one
(raft/groups.py). So does RecoverVoters, which one node commits alone, and ResolveSplitBrain, when
two such recoveries have met (docs/design/voters.md).
"""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap import growth
from tiercluster.tiermap.commands import (
    AbandonStep,
    ChangeVoters,
    OfferVote,
    RecoverVoters,
    ResolveSplitBrain,
    VoterReady,
)
from tiercluster.tiermap.types import (
    AUTOPILOT_IDLE,
    AUTOPILOT_OFF,
    FORCED_RECONFIGURATION_GAP,
    MAX_SPLIT_BRAIN_VERSION,
    MAX_VOTERS,
    NO_CHANGE,
    AutopilotState,
    Member,
    NodeState,
    OutcomeCode,
    ReasonCode,
    TierMap,
    VoterChange,
    brief,
)

from .verdicts import (
    Verdict,
    current_member,
    done,
    noop,
    refused,
    stale,
    take_out_of_service,
    unknown,
    with_member,
)


def change_voters(tier_map: TierMap, command: ChangeVoters) -> Verdict:
    """Apply an operator's request to add or remove a voter.

    The request overrides the autopilot, which otherwise promotes members until there are three
    voters.
    """
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)

    # Drop any change that the autopilot has begun, and begin the operator's instead.
    if tier_map.voter_change.is_automatic:
        tier_map = replace(tier_map, voter_change=NO_CHANGE)
    verdict = _begin_or_cancel_change(tier_map, member, command)

    # Keep the autopilot from giving back a vote that the operator removes.
    updated_member = member
    is_removal = not command.raft  # Only a voter needs a Raft address.
    cancels_addition = tier_map.voter_change.learner == command.node
    if is_removal and not cancels_addition:
        updated_member = replace(member, declines_vote=True)

    if verdict.after is not None:  # The request has begun or canceled a change.
        return _override_autopilot(verdict.after, updated_member, verdict.reason)
    if verdict.code is not OutcomeCode.NOOP:  # The request was refused.
        return verdict

    # The request changes no vote, but in two cases it must still be recorded:
    # - It says that the member must not vote, so the autopilot must not promote it later.
    # - It is about the second voter, whose vote the autopilot would take back if no third followed.
    newly_declines_vote = updated_member != member
    has_provisional_vote = member.id == tier_map.autopilot.second
    if newly_declines_vote or has_provisional_vote:
        return _override_autopilot(tier_map, updated_member, verdict.reason)
    return verdict


def _override_autopilot(tier_map: TierMap, member: Member, reason: str) -> Verdict:
    """Accept an operator's request: store the member's record, and reset the autopilot."""
    after = with_member(tier_map, member)
    return done(replace(after, autopilot=AUTOPILOT_IDLE), reason)


def offer_vote(tier_map: TierMap, command: OfferVote) -> Verdict:
    """Begin to promote a member that has offered to be a Raft voter, if it is next in line.

    This is how a cluster automatically grows to three voters.
    """
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not command.raft or member not in growth.next_in_line(tier_map):
        return stale(f"{member.id} is not next in line for a vote")

    change = VoterChange(
        since=tier_map.version + 1, node=member.id, raft=command.raft, is_automatic=True
    )
    return done(replace(tier_map, voter_change=change), f"{member.id} has offered to vote")


def abandon_step(tier_map: TierMap, command: AbandonStep) -> Verdict:
    """Cancel an automatic promotion of a member to Raft voter, because it is stuck."""
    # The command names the promotion by the map version in which that began.
    is_still_stuck = bool(command.since) and command.since == growth.unfinished_since(tier_map)
    if not is_still_stuck:
        return stale("the automatic addition of voters is no longer at that step")

    second_voter = tier_map.autopilot.second
    if not second_voter:
        return done(replace(tier_map, voter_change=NO_CHANGE), "the change was canceled")

    # A second voter was added, but no third has followed. Begin to remove the second again.
    removal = VoterChange(since=tier_map.version + 1, node=second_voter, is_automatic=True)
    after = replace(tier_map, voter_change=removal, autopilot=AutopilotState(second=second_voter))
    return done(
        after,
        f"{second_voter} will lose its vote, because no third voter was added, and two voters "
        "are less reliable than one",
    )


def _begin_or_cancel_change(tier_map: TierMap, member: Member, command: ChangeVoters) -> Verdict:
    """Begin or cancel a change of the voters. `voter_ready` later completes the change."""
    if tier_map.is_on_etcd:
        return refused("the map is on etcd, so there are no voters")

    pending = tier_map.voter_change
    has_vote = bool(member.raft)  # Only a voter has a Raft address.
    should_vote = bool(command.raft)

    # Asking for the member's current role cancels a pending change of that role.
    if has_vote == should_vote:
        if pending.node == member.id:
            return done(replace(tier_map, voter_change=NO_CHANGE), "the change was canceled")
        role = "already a voter" if has_vote else "not a voter"
        return noop(f"{member.id} is {role}")

    if should_vote and member.state is not NodeState.UP:
        return refused(f"{member.id} is {member.state}: start it first")
    if pending.node == member.id and pending.raft == command.raft:
        return noop("that change is already pending")

    change = VoterChange(since=tier_map.version + 1, node=member.id, raft=command.raft)
    after = replace(tier_map, voter_change=change)
    refusal = _refusal_of_pending_change(after)
    if refusal is not None:
        return refused(refusal)

    effect = "get a vote" if should_vote else "lose its vote"
    return done(after, f"{member.id} will {effect}")


def _refusal_of_pending_change(tier_map: TierMap) -> str | None:
    """Explain why the map's pending change of Raft voters is not allowed; None if it is."""
    next_voters = tier_map.next_voters
    if len(next_voters) > MAX_VOTERS:
        return f"there are {MAX_VOTERS} voters, which is the limit"

    # A node may run several members (its shards), but only one of them may vote.
    sibling = _voter_on_node_of_new_voter(tier_map)
    if sibling is not None:
        return f"{sibling.id} is already a voter, and the shards of a node share one vote"

    if not next_voters:
        return f"{tier_map.voter_change.node} is the only voter: add another one first"

    down = [voter.id for voter in next_voters if voter.state is not NodeState.UP]
    if len(down) >= len(next_voters) / 2:
        return (
            f"of the {len(next_voters)} resulting voters, {', '.join(down)} would be down, which "
            "leaves no majority: start them first, or remove them as voters"
        )
    return None


def _voter_on_node_of_new_voter(tier_map: TierMap) -> Member | None:
    """Return a voter that is a shard of the same node as the member that is to get a vote.

    For example, if n1.2 is to get a vote while n1 has one, the result is n1.
    """
    new_voter = tier_map.member(tier_map.voter_change.learner)
    if new_voter is None:
        return None  # The pending change removes a vote.

    node_id = tier_map.node_id_of(new_voter)
    for voter in tier_map.next_voters:
        if voter.id != new_voter.id and tier_map.node_id_of(voter) == node_id:
            return voter
    return None


def voter_ready(tier_map: TierMap, command: VoterReady) -> Verdict:
    """Record whether a member is ready for the pending change of the Raft voters.

    The change proceeds once a majority of the resulting voters is ready, including any new voter.
    """
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member

    change = tier_map.voter_change
    is_about_pending_change = change.is_pending and change.since == command.since
    if not is_about_pending_change or member not in tier_map.next_voters:
        return stale("that change of the voters is no longer pending")

    # List the future voters that are ready, given this member's answer.
    others = [voter for voter in tier_map.next_voters if voter is not member]
    ready_voters = [voter for voter in others if tier_map.is_ready_to_vote(voter)]
    if command.is_ready:
        ready_voters.append(member)
    ready_incarnations = tuple(sorted(voter.incarnation for voter in ready_voters))
    if ready_incarnations == change.ready:
        return noop(f"{member.id} has said so already")

    after = replace(tier_map, voter_change=replace(change, ready=ready_incarnations))
    changing_member = tier_map.member(change.node)
    if changing_member is not None and _are_enough_ready(after):
        return _complete_change(tier_map, changing_member)

    verb = "can" if command.is_ready else "cannot"
    return done(after, f"{member.id} {verb} vote")


def _complete_change(tier_map: TierMap, member: Member) -> Verdict:
    """Give the member its Raft vote or remove it, now that enough future voters are ready.

    Two voters are less reliable than one. So when a cluster grows automatically, the first member
    that is ready gets no vote yet. It stands by as the third voter, until a second is ready too.
    """
    change = tier_map.voter_change
    autopilot = tier_map.autopilot  # the progress of that automatic growth
    if not change.is_automatic:
        return _switch_vote(tier_map, member, autopilot)

    would_be_second_voter = bool(change.learner) and len(tier_map.voters) == 1
    if not would_be_second_voter:  # The growth is complete, or is being undone.
        return _switch_vote(tier_map, member, AUTOPILOT_IDLE)

    if growth.designated_third_voter(tier_map) is None:
        autopilot = AutopilotState(standby=member.incarnation)
        after = replace(tier_map, voter_change=NO_CHANGE, autopilot=autopilot)
        return done(after, f"{member.id} is ready to become the third voter")

    # Remember the second voter, because it loses its vote again if the third does not follow.
    return _switch_vote(tier_map, member, replace(autopilot, second=member.id))


def _switch_vote(tier_map: TierMap, member: Member, autopilot: AutopilotState) -> Verdict:
    """Carry out the pending change of the member's vote, and store the autopilot's new state."""
    raft_address = tier_map.voter_change.raft  # No address means no vote.
    after = with_member(tier_map, replace(member, raft=raft_address))
    after = replace(after, autopilot=autopilot)
    after = _with_new_voters(after, since=tier_map.version + 1)
    return done(after, describe_voters(after))


def _are_enough_ready(tier_map: TierMap) -> bool:
    """Return whether enough members have reported ready for the pending change of Raft voters.

    That takes a majority of the resulting voters, including the new voter if there is one.
    """
    # If a change took effect as soon as it was requested:
    #   1. The only voter, A, commits a vote for B, whose Raft port A cannot reach.
    #   2. That ends A's log. The next log needs both A and B for a majority.
    #   3. Nothing is ever decided again, not even to take B's vote back.
    next_voters = tier_map.next_voters
    ready = [voter.id for voter in next_voters if tier_map.is_ready_to_vote(voter)]

    new_voter = tier_map.voter_change.learner
    if new_voter and new_voter not in ready:
        return False
    return 2 * len(ready) > len(next_voters)


def recover_voters(tier_map: TierMap, command: RecoverVoters) -> Verdict:
    """Make one node the only voter, after so many voters were lost that there is no quorum.

    An operator forces this. All members except ``command.survivors`` are treated as lost.
    """
    new_voter = tier_map.member(command.node)
    if new_voter is None or new_voter.state is NodeState.LEFT:
        return unknown(command.node)
    if tier_map.is_on_etcd:
        return refused("the map is on etcd, so there are no voters")
    if not command.raft:
        return refused(f"{new_voter.id} needs a Raft address")
    if tier_map.version != command.known_version:
        return stale(f"the map has version {tier_map.version}, not {command.known_version}")

    # A member without a Raft address has no vote.
    non_voters = tuple(replace(member, raft="") for member in tier_map.members)
    after = replace(tier_map, members=non_voters, autopilot=AUTOPILOT_OFF)
    after = with_member(after, replace(new_voter, raft=command.raft))

    return _force_reconfiguration(
        after,
        highest_version=tier_map.version,
        command_id=command.id,
        survivors=command.survivors,
        reason=brief(f"treated as permanently lost when {command.by} recovered the voters"),
    )


def resolve_split_brain(tier_map: TierMap, command: ResolveSplitBrain) -> Verdict:
    """End a split brain by raising this tier map's version far above that of the rival map.

    Each side has missed the other's writes, so all members go DOWN and rejoin without entries.
    """
    # Resolving a split changes `recovery_version`, so a repeated command no longer matches.
    if not tier_map.raft_voters or command.since != tier_map.recovery_version:
        return stale(f"the voters were last recovered in version {tier_map.recovery_version}")

    rival_version = command.known_version
    if rival_version > MAX_SPLIT_BRAIN_VERSION:
        return refused(
            "the split brain cannot be resolved, because the other side's map version is above "
            f"the limit of {MAX_SPLIT_BRAIN_VERSION}"
        )

    reason = "emptied, because the cluster's history has forked (split brain, or a restored backup)"
    return _force_reconfiguration(
        tier_map,
        highest_version=max(tier_map.version, rival_version),
        command_id=command.id,
        survivors=(),
        reason=reason,
    )


def _force_reconfiguration(
    tier_map: TierMap,
    *,
    highest_version: int,
    command_id: str,
    survivors: tuple[str, ...],
    reason: str,
) -> Verdict:
    """Start a new Raft log, with a map version far above the highest one known so far.

    Nodes and clients prefer the map with the higher version, so this supersedes all older maps. All
    members except the ``survivors`` go DOWN with this ``reason``, and lose their entries.
    """
    members = []
    for member in tier_map.members:
        if member.id in survivors:
            members.append(member)
        else:
            members.append(_abandon_member(member, reason))

    version = highest_version + FORCED_RECONFIGURATION_GAP
    after = replace(tier_map, members=tuple(members), recovery_version=version, recovery=command_id)
    return done(_with_new_voters(after, since=version), describe_voters(after))


def _abandon_member(member: Member, reason: str) -> Member:
    """Invalidate a member's saved disk and mark the member DOWN, as its entries may be outdated."""
    member = replace(member, saved_incarnation="")
    if member.state is not NodeState.UP:
        return member
    return take_out_of_service(member, NodeState.DOWN, ReasonCode.ABANDONED, reason)


def _with_new_voters(tier_map: TierMap, since: int) -> TierMap:
    """Record that the voters start a new Raft log at ``since``, which ends any pending change."""
    return replace(tier_map, voters_since=since, first_voters=(), voter_change=NO_CHANGE)


def describe_voters(tier_map: TierMap) -> str:
    return f"the voters are {', '.join(m.id for m in tier_map.voters)}"
