"""The state machine of the tier map: the next state depends only on the state and the command.

Pure and total: no clock, no I/O, no randomness, and no decodable command makes it raise. Every
member applies the same commands in the same order, and local settings have no influence, so all
members hold the same map. ``digest``, a hash chain over the effective commands, proves it.

A command is first judged (`node_commands`, `tier_commands`, `replica_commands`), which gives the
new map. Then the change is committed: version and digest advance, changed members and tiers are
stamped with version and proposer, events record the changes, and an outcome records the result of
the command."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import replace
from typing import assert_never

from tiercluster.tiermap.commands import (
    Barrier,
    ChangeVoters,
    Command,
    CopiesApart,
    CopiesTogether,
    Drain,
    Drained,
    HandedOver,
    NodeFilled,
    NodeJoined,
    NodeStopped,
    Overrule,
    Rebalanced,
    RecoverVoters,
    RemoveNode,
    ReportReachable,
    ReportUnreachable,
    Restore,
    TierFailed,
    TierRecovered,
    TierRecovering,
    VoterReady,
)
from tiercluster.tiermap.encoding.codec import encode_command
from tiercluster.tiermap.limits import MAX_EVENTS, MAX_OUTCOMES, brief
from tiercluster.tiermap.types import (
    Event,
    Evidence,
    MapState,
    Member,
    NodeState,
    Outcome,
    OutcomeCode,
    TierMap,
    TierRecord,
    TierRef,
)

from . import node_commands, replica_commands, tier_commands, voter_commands
from .verdict import Verdict

DIGEST_CHARS = 32


def apply(state: MapState, command: Command) -> MapState:
    """The state after ``command``; the same state if the command's id is among the outcomes
    already. Otherwise it has one more outcome and, if the command takes effect, the next version of
    the map and its events."""
    if any(outcome.command_id == command.id for outcome in state.outcomes):
        return state
    verdict = _judge(state.map, command)
    after = _committed(state.map, verdict, command)
    events = tuple(_events(state.map, after, command))
    changes = brief(", ".join(f"{e.ref} {e.to_state}" for e in events))
    reason = verdict.reason or changes or "recorded"
    outcome = Outcome(command.id, verdict.code, reason, after.version)
    return MapState(
        map=after,
        events=(*state.events, *events)[-MAX_EVENTS:],
        outcomes=(*state.outcomes, outcome)[-MAX_OUTCOMES:],
    )


def outcome_of(state: MapState, command_id: str) -> Outcome | None:
    """The result of a command; None if it was not applied, or more than MAX_OUTCOMES ago."""
    return next((o for o in reversed(state.outcomes) if o.command_id == command_id), None)


def _judge(tier_map: TierMap, command: Command) -> Verdict:
    match command:
        case NodeJoined():
            return node_commands.node_joined(tier_map, command)
        case NodeStopped():
            return node_commands.node_stopped(tier_map, command)
        case ReportUnreachable():
            return node_commands.report_unreachable(tier_map, command)
        case ReportReachable():
            return node_commands.report_reachable(tier_map, command)
        case RemoveNode():
            return node_commands.remove_node(tier_map, command)
        case ChangeVoters():
            return voter_commands.change_voters(tier_map, command)
        case VoterReady():
            return voter_commands.voter_ready(tier_map, command)
        case RecoverVoters():
            return voter_commands.recover_voters(tier_map, command)
        case Overrule():
            return voter_commands.overrule(tier_map, command)
        case TierFailed():
            return tier_commands.tier_failed(tier_map, command)
        case TierRecovering():
            return tier_commands.tier_recovering(tier_map, command)
        case TierRecovered():
            return tier_commands.tier_recovered(tier_map, command)
        case Drain():
            return tier_commands.drain(tier_map, command)
        case Drained():
            return tier_commands.drained(tier_map, command)
        case Restore():
            return tier_commands.restore(tier_map, command)
        case NodeFilled():
            return replica_commands.node_filled(tier_map, command)
        case Rebalanced():
            return replica_commands.rebalanced(tier_map, command)
        case HandedOver():
            return replica_commands.handed_over(tier_map, command)
        case CopiesApart():
            return replica_commands.copies_apart(tier_map, command)
        case CopiesTogether():
            return replica_commands.copies_together(tier_map, command)
        case Barrier():
            return Verdict(OutcomeCode.DONE, "applied")
        case _:
            assert_never(command)


def _committed(before: TierMap, verdict: Verdict, command: Command) -> TierMap:
    """The next version of the map, or the same map if the verdict changes nothing."""
    if verdict.after is None or verdict.after == before:
        return before
    version = max(before.version + 1, verdict.after.recovered_in)
    settled = replica_commands.settle(before, node_commands.settle(verdict.after), version)
    earlier = {member.id: member for member in before.members}
    members = tuple(_stamped(earlier.get(m.id), m, version, command.by) for m in settled.members)
    is_new_ring = (before.ring, _serving(before.members)) != (settled.ring, _serving(members))
    return replace(
        settled,
        version=version,
        ring_version=version if is_new_ring else before.ring_version,
        members=members,
        digest=_digest(before.digest, command, version),
    )


def _stamped(before: Member | None, after: Member, version: int, by: str) -> Member:
    """Stamp a new incarnation or state with the version, and changed tiers with version and
    proposer."""
    if before == after:
        return after
    olds = before.tiers if before else (None,) * len(after.tiers)
    return replace(
        after,
        since_version=version if _is_new_incarnation(before, after) else after.since_version,
        tiers=tuple(
            new if old == new else replace(new, since_version=version, by=by)
            for old, new in zip(olds, after.tiers, strict=True)
        ),
    )


def _is_new_incarnation(before: Member | None, after: Member) -> bool:
    return before is None or (before.state, before.incarnation) != (after.state, after.incarnation)


def _serving(members: tuple[Member, ...]) -> list[tuple[str, str]]:
    return [(m.id, m.incarnation) for m in members if m.serves]


def _digest(previous: str, command: Command, version: int) -> str:
    chained = previous.encode() + encode_command(command) + str(version).encode()
    return hashlib.sha256(chained).hexdigest()[:DIGEST_CHARS]


def _events(before: TierMap, after: TierMap, command: Command) -> Iterator[Event]:
    """One event per new incarnation or state of a node, and per new state or suspicion of a
    tier."""
    if before.version == after.version:
        return
    earlier = {member.id: member for member in before.members}
    evidence: Evidence = getattr(command, "evidence", ())
    for member in after.members:
        old = earlier.get(member.id)
        if _is_new_incarnation(old, member):
            was = old.state if old else NodeState.LEFT
            yield _event(after, command, member.id, was, member.state, member.reason, evidence)
        if after.voters_since == after.version and old and bool(old.raft) != bool(member.raft):
            yield _vote_event(after, command, old, member)
        for record, new in zip(old.tiers if old else (), member.tiers, strict=False):
            if (record.state, record.suspect) != (new.state, new.suspect):
                yield _tier_event(after, command, member.id, record, new)


def _vote_event(after: TierMap, command: Command, old: Member, new: Member) -> Event:
    was, is_now = ("VOTER" if member.raft else "FOLLOWER" for member in (old, new))
    return _event(after, command, new.id, was, is_now, voter_commands.told(after), ())


def _tier_event(
    after: TierMap, command: Command, node: str, old: TierRecord, new: TierRecord
) -> Event:
    ref = str(TierRef(node, new.tier))
    return _event(after, command, ref, old.state, new.state, new.reason, new.evidence)


def _event(
    after: TierMap,
    command: Command,
    ref: str,
    old: str,
    new: str,
    reason: str,
    evidence: Evidence,
) -> Event:
    return Event(
        version=after.version,
        time=command.time,
        ref=ref,
        from_state=str(old),
        to_state=str(new),
        by=command.by,
        reason=reason,
        evidence=evidence,
    )
