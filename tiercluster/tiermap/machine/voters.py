"""The rules for changing the Raft voters.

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
    taken_out,
    unknown,
    with_member,
)


def change_voters(tier_map: TierMap, command: ChangeVoters) -> Verdict:
    """Apply an operator's request to add or remove a voter.

    The request replaces any pending step of the autopilot, which promotes members until there are
    three voters. A member that is denied a vote is not promoted until it joins again.
    """
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    pending = tier_map.voter_change
    manual = replace(tier_map, voter_change=NO_CHANGE) if pending.is_automatic else tier_map
    verdict = _begin_or_cancel(manual, member, command)
    is_denied = not command.raft and manual.voter_change.learner != member.id
    chosen = replace(member, declines_vote=True) if is_denied else member
    is_news_to_autopilot = chosen != member or member.id == tier_map.autopilot.second
    if verdict.code is OutcomeCode.NOOP and is_news_to_autopilot:
        verdict = done(manual, verdict.reason)
    if verdict.after is None:
        return verdict
    after = replace(with_member(verdict.after, chosen), autopilot=AUTOPILOT_IDLE)
    return done(after, verdict.reason)


def offer_vote(tier_map: TierMap, command: OfferVote) -> Verdict:
    """Begin to promote a member that has offered to be a Raft voter, if it is next in line.

    This is how a cluster automatically grows to three voters.
    """
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not command.raft or member not in growth.next_in_line(tier_map):
        return stale(f"{member.id} is not next in line for a vote")
    change = VoterChange(tier_map.version + 1, member.id, command.raft, is_automatic=True)
    return done(replace(tier_map, voter_change=change), f"{member.id} has offered to vote")


def abandon_step(tier_map: TierMap, command: AbandonStep) -> Verdict:
    """Cancel an unfinished automatic promotion of a member to Raft voter.

    If a second voter was added but no third has followed, begin to remove the second again, because
    two voters are more fragile than one.
    """
    if not command.since or command.since != growth.unfinished_since(tier_map):
        return stale("the autopilot has moved on")
    if not (second := tier_map.autopilot.second):
        return done(replace(tier_map, voter_change=NO_CHANGE), "the change was canceled")
    change = VoterChange(tier_map.version + 1, second, is_automatic=True)
    after = replace(tier_map, voter_change=change, autopilot=AutopilotState(second=second))
    return done(after, f"{second} will lose its vote, because no third voter has followed")


def _begin_or_cancel(tier_map: TierMap, member: Member, command: ChangeVoters) -> Verdict:
    """Begin or cancel a change of the voters. `voter_ready` completes the change."""
    if tier_map.is_on_etcd:
        return refused("the map is on etcd, so there are no voters")
    if bool(member.raft) == bool(command.raft):
        if tier_map.voter_change.node == member.id:
            return done(replace(tier_map, voter_change=NO_CHANGE), "the change was canceled")
        return noop(f"{member.id} is {'already a voter' if member.raft else 'not a voter'}")
    if command.raft and member.state is not NodeState.UP:
        return refused(f"{member.id} is {member.state}: start it first")
    if (tier_map.voter_change.node, tier_map.voter_change.raft) == (member.id, command.raft):
        return noop("that change is already pending")
    change = VoterChange(tier_map.version + 1, member.id, command.raft)
    waiting = replace(tier_map, voter_change=change)
    if why := _refusal_of_change(waiting):
        return refused(why)
    return done(waiting, f"{member.id} will {'get a' if command.raft else 'lose its'} vote")


def _refusal_of_change(waiting: TierMap) -> str:
    """Say why the change of Raft voters pending in the map ``waiting`` is refused, or return "".

    It is refused if it would leave no voters or more than MAX_VOTERS, give two shards of one node a
    vote each, or leave no majority of voters that are UP.
    """
    voters = waiting.next_voters
    down = [m.id for m in voters if m.state is not NodeState.UP]
    if len(voters) > MAX_VOTERS:
        return f"there are {MAX_VOTERS} voters, which is the limit"
    node_of = waiting.started_as()
    learner = waiting.voter_change.learner
    if twins := [m.id for m in voters if m.id != learner and node_of[m.id] == node_of.get(learner)]:
        return f"{twins[0]} is already a voter, and the shards of a node share one vote"
    if not voters:
        return f"{waiting.voter_change.node} is the only voter: add another one first"
    if 2 * len(down) >= len(voters):
        return (
            f"of the {len(voters)} resulting voters, {', '.join(down)} would be out, "
            "which leaves no majority: start them first, or remove them as voters"
        )
    return ""


def voter_ready(tier_map: TierMap, command: VoterReady) -> Verdict:
    """Record whether a member is ready for the pending change of the Raft voters.

    The change proceeds once a majority of the resulting voters is ready, including any new voter.
    """
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    change = tier_map.voter_change
    voters = tier_map.next_voters
    if not change.since or change.since != command.since or member not in voters:
        return stale("that change of the voters is no longer pending")
    others = [m for m in voters if m is not member and tier_map.is_ready_to_vote(m)]
    ready_members = [*others, member] if command.is_ready else others
    ready = tuple(sorted(m.incarnation for m in ready_members))
    if ready == change.ready:
        return noop(f"{member.id} has said so already")
    waiting = replace(tier_map, voter_change=replace(change, ready=ready))
    changing = tier_map.member(change.node)
    if changing is None or not _are_enough_ready(waiting):
        return done(waiting, f"{member.id} {'can' if command.is_ready else 'cannot'} vote")
    return _complete_change(tier_map, changing)


def _complete_change(tier_map: TierMap, changing: Member) -> Verdict:
    """Carry out the pending change of the Raft voters, now that enough future voters are ready.

    An automatic promotion adds a second voter only if another member has already proved that it can
    be the third. If none has, ``changing`` is recorded as that future third voter, and gets no vote
    yet.
    """
    change = tier_map.voter_change
    autopilot = tier_map.autopilot
    if change.is_automatic and change.learner and len(tier_map.voters) == 1:
        if growth.standby(tier_map) is None:
            autopilot = AutopilotState(standby=changing.incarnation)
            after = replace(tier_map, voter_change=NO_CHANGE, autopilot=autopilot)
            return done(after, f"{changing.id} stands by to be the third voter")
        autopilot = replace(autopilot, second=changing.id)
    elif change.is_automatic:
        autopilot = AUTOPILOT_IDLE
    changed = with_member(tier_map, replace(changing, raft=change.raft))
    changed = _with_new_voters(replace(changed, autopilot=autopilot), tier_map.version + 1)
    return done(changed, voters_text(changed))


def _are_enough_ready(waiting: TierMap) -> bool:
    """Return whether enough members have reported ready for a change of the Raft voters.

    That takes a majority of the resulting voters, including the new voter if there is one.
    ``waiting`` is the tier map in which the change is pending.
    """
    # If a vote counted as soon as it was asked for:
    #   1. The only voter, A, commits a vote for B, whose Raft port A cannot reach.
    #   2. That ends A's log. The next one needs both A and B for a majority.
    #   3. Nothing is ever decided again, not even to take B's vote back.
    voters = waiting.next_voters
    learner = waiting.voter_change.learner
    ready = [m.id for m in voters if waiting.is_ready_to_vote(m)]
    return 2 * len(ready) > len(voters) and (not learner or learner in ready)


def recover_voters(tier_map: TierMap, command: RecoverVoters) -> Verdict:
    """Make one node the only voter, by a forced reconfiguration after the quorum was lost."""
    member = tier_map.member(command.node)
    if member is None or member.state is NodeState.LEFT:
        return unknown(command.node)
    if tier_map.is_on_etcd:
        return refused("the map is on etcd, so there are no voters")
    if not command.raft:
        return refused(f"{member.id} needs a Raft address")
    if tier_map.version != command.known:
        return stale(f"its map has version {tier_map.version}, not {command.known}")
    members = (replace(m, raft=command.raft if m is member else "") for m in tier_map.members)
    alone = replace(tier_map, members=tuple(members), autopilot=AUTOPILOT_OFF)
    why = brief(f"abandoned when {command.by} recovered the voters")
    return _force_reconfiguration(alone, tier_map.version, command.id, command.survivors, why)


def resolve_split_brain(tier_map: TierMap, command: ResolveSplitBrain) -> Verdict:
    """End a split brain by raising this tier map's version far above that of the rival map.

    Each side has missed the other's writes, so all members go DOWN and rejoin without entries.
    """
    if not tier_map.raft_voters or command.since != tier_map.recovered_in:
        return stale(f"the voters were last recovered in version {tier_map.recovered_in}")
    if command.known > MAX_SPLIT_BRAIN_VERSION:
        return refused(f"no forced reconfiguration goes past version {MAX_SPLIT_BRAIN_VERSION}")
    why = "emptied, because the cluster's history has forked (split brain, or a restored backup)"
    return _force_reconfiguration(
        tier_map, max(tier_map.version, command.known), command.id, (), why
    )


def _force_reconfiguration(
    tier_map: TierMap, past: int, recovery: str, survivors: tuple[str, ...], why: str
) -> Verdict:
    """Start a new Raft log whose map version is far above ``past``, to supersede all older maps.

    Nodes and clients prefer the map with the higher version. All members but the ``survivors`` go
    DOWN, and lose their entries.
    """
    version = past + FORCED_RECONFIGURATION_GAP
    members = tuple(m if m.id in survivors else _abandoned(m, why) for m in tier_map.members)
    after = replace(tier_map, members=members, recovered_in=version, recovery=recovery)
    return done(_with_new_voters(after, version), voters_text(after))


def _abandoned(member: Member, why: str) -> Member:
    """Mark a member DOWN if it is UP, and its saved disk invalid, in a forced reconfiguration.

    A forced reconfiguration replaces lost Raft voters without a quorum. Members that do not take
    part may hold outdated entries.
    """
    member = replace(member, disk_of="")
    if member.state is not NodeState.UP:
        return member
    return taken_out(member, NodeState.DOWN, ReasonCode.ABANDONED, why)


def _with_new_voters(tier_map: TierMap, since: int) -> TierMap:
    """Record that the voters start a new Raft log at ``since``, which ends any pending change."""
    return replace(tier_map, voters_since=since, first_voters=(), voter_change=NO_CHANGE)


def voters_text(tier_map: TierMap) -> str:
    return f"the voters are {', '.join(m.id for m in tier_map.voters)}"
