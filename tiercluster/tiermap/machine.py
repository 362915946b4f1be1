"""The state machine of the tier map: the next state depends only on the state and the command.

Pure and total: no clock, no I/O, no randomness, and no decodable command makes it raise. Every
member applies the same commands in the same order, and local settings have no influence, so all
members hold the same map. ``digest``, a hash chain over the effective commands, proves it.

`apply` takes a command through three steps:

    judge     one function for each command checks its conditions, and returns a `Verdict` with the
              new map; the `Guard` refuses what would take too many tiers out of service
    normalize derive the consequences: members go DOWN, begin to backfill, or begin to serve
    commit    version and digest advance, changed members and tiers are stamped with version and
              proposer, events record the changes, and an outcome records the result

A proposal may be lost, late or repeated. So a command names the incarnation, generation or version
for which it is true, and is stale under any other.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import TypeVar, assert_never

from tiercluster.tiermap.command_encoding import encode_command

from . import growth
from .commands import (
    AbandonStep,
    AwaitDisks,
    Barrier,
    ChangeVoters,
    Command,
    DiskPlaced,
    DiskReadOnly,
    DiskUnplaced,
    Drain,
    Drained,
    DrainStalled,
    HandedOver,
    LimitNamespace,
    NodeBackfilled,
    NodeJoined,
    NodeSaved,
    NodeStopped,
    NodeStopping,
    OfferVote,
    Rebalanced,
    RecoverVoters,
    RemoveNode,
    ReplicaInSync,
    ReplicaOutOfSync,
    ReportReachable,
    ReportUnreachable,
    ResolveSplitBrain,
    Restore,
    ResumeCluster,
    StopCluster,
    TierFailed,
    TierRecovered,
    TierRecovering,
    UseLedgers,
    ValuesLost,
    Visit,
    VoidLedger,
    VoterReady,
)
from .types import (
    AUTOPILOT_IDLE,
    AUTOPILOT_OFF,
    CLUSTER,
    DEFAULT_MAX_UNAVAILABLE,
    FORCED,
    FORCED_RECONFIGURATION_GAP,
    GIVEN_UP,
    LOST,
    MAX_EVENTS,
    MAX_GRANTORS,
    MAX_MEMBERS,
    MAX_OUTCOMES,
    MAX_QUOTAS,
    MAX_SPLIT_BRAIN_VERSION,
    MAX_VOTERS,
    NO_CHANGE,
    NO_STOP,
    REMOVED_BY_FORCE,
    STOPPED,
    TIERS,
    AdminState,
    AutopilotState,
    ClusterStop,
    Event,
    Evidence,
    Health,
    Loss,
    MapState,
    Member,
    MemberState,
    NodeState,
    Outcome,
    OutcomeCode,
    Places,
    Saved,
    Tier,
    TierMap,
    TierRecord,
    TierRef,
    VoterChange,
    brief,
    half_of,
    has_working_disk,
    listed,
    process_of,
)

DIGEST_CHARS = 32
MIN_OTHER_TIERS = 2  # tiers of the class that stay in service when a slow one is taken out
MIN_DOMAINS = 3  # for a majority of the grantors to survive the loss of any one domain
_ROUNDING = 1e-9  # a third of three is one, however the setting was rounded
_OWNERS_CHANGED = "keys changed owner in version {}"
_MOVE_KEYS = (
    Drain,
    Drained,
    DrainStalled,
    DiskUnplaced,
    DiskPlaced,
    NodeBackfilled,
    Rebalanced,
    HandedOver,
    ReplicaOutOfSync,
    ReplicaInSync,
    Visit,
)
_UNPLACED = "left the placement: other nodes take its copies"
_PLACED = "back in the placement: it has all its copies again"
_LOSSES = {
    Loss.DAMAGED: "their last copies were corrupt, or their files were gone",
    Loss.GIVEN_UP: "their last copies were on a disk or in a ledger that was given up",
    Loss.EVICTED: "their last copies were evicted for those that a repair or a move brought",
    Loss.HOLDERS_GONE: "no member has one of their parts any more",
    Loss.UNVERIFIED: "a member returned with them, but nobody knew whether their keys had changed",
    Loss.UNACCOUNTED: "slots lost their last complete copy, and no member brought one back",
}

_ForSeveral = TypeVar("_ForSeveral", Restore, RemoveNode)


def apply(state: MapState, command: Command) -> MapState:
    """Apply one committed command, and return the next state.

    A command whose id is already among the outcomes is a duplicate, and changes nothing. Any other
    command adds an outcome. If it takes effect, it also makes the next version of the map, and adds
    the events of that change.
    """
    if any(outcome.command_id == command.id for outcome in state.outcomes):
        return state
    verdict = _judge(state.map, command)
    after = _committed(state.map, verdict, command)
    events = (*_events(state.map, after, command), *_placement_events(state, after, command))
    changes = brief(", ".join(f"{e.ref} {e.to_state}" for e in events))
    reason = verdict.reason or changes or "recorded"
    outcome = Outcome(command.id, verdict.code, reason, after.version)
    return MapState(
        map=after,
        events=(*state.events, *events)[-MAX_EVENTS:],
        outcomes=(*state.outcomes, outcome)[-MAX_OUTCOMES:],
    )


def outcome_of(state: MapState, command_id: str) -> Outcome | None:
    """Look up the result of a command.

    Returns:
        None if the command has not been applied, or more than MAX_OUTCOMES commands ago.
    """
    return next((o for o in reversed(state.outcomes) if o.command_id == command_id), None)


def _judge(tier_map: TierMap, command: Command) -> Verdict:
    """Dispatch the command to its rule. While the cluster is stopped, no command may move keys."""
    if tier_map.is_stopped and isinstance(command, _MOVE_KEYS):
        return stale(tier_map.why_stopped)
    match command:
        case NodeJoined():
            return node_joined(tier_map, command)
        case NodeStopping():
            return node_stopping(tier_map, command)
        case StopCluster():
            return stop_cluster(tier_map)
        case AwaitDisks():
            return await_disks(tier_map, command)
        case NodeSaved():
            return node_saved(tier_map, command)
        case ResumeCluster():
            return resume_cluster(tier_map, command)
        case NodeStopped():
            return node_stopped(tier_map, command)
        case ReportUnreachable():
            return report_unreachable(tier_map, command)
        case ReportReachable():
            return report_reachable(tier_map, command)
        case RemoveNode():
            return for_all(tier_map, command, remove_node)
        case ChangeVoters():
            return change_voters(tier_map, command)
        case VoterReady():
            return voter_ready(tier_map, command)
        case OfferVote():
            return offer_vote(tier_map, command)
        case AbandonStep():
            return abandon_step(tier_map, command)
        case RecoverVoters():
            return recover_voters(tier_map, command)
        case ResolveSplitBrain():
            return resolve_split_brain(tier_map, command)
        case TierFailed():
            return tier_failed(tier_map, command)
        case TierRecovering():
            return tier_recovering(tier_map, command)
        case TierRecovered():
            return tier_recovered(tier_map, command)
        case DiskReadOnly():
            return disk_read_only(tier_map, command)
        case DiskUnplaced():
            return disk_unplaced(tier_map, command)
        case DiskPlaced():
            return disk_placed(tier_map, command)
        case Drain():
            return drain(tier_map, command)
        case DrainStalled():
            return drain_stalled(tier_map, command)
        case Drained():
            return drained(tier_map, command)
        case Restore():
            return for_all(tier_map, command, restore)
        case NodeBackfilled():
            return node_backfilled(tier_map, command)
        case Rebalanced():
            return rebalanced(tier_map, command)
        case HandedOver():
            return handed_over(tier_map, command)
        case ReplicaOutOfSync():
            return replica_out_of_sync(tier_map, command)
        case ReplicaInSync():
            return replica_in_sync(tier_map, command)
        case Visit():
            return visit(tier_map, command)
        case UseLedgers():
            return use_ledgers(tier_map)
        case VoidLedger():
            return void_ledger(tier_map, command)
        case ValuesLost():
            return done(tier_map)
        case LimitNamespace():
            return limit_namespace(tier_map, command)
        case Barrier():
            return Verdict(OutcomeCode.DONE, "applied")
        case _:
            assert_never(command)


def _committed(before: TierMap, verdict: Verdict, command: Command) -> TierMap:
    """Derive the consequences of a verdict, and stamp the result as the next map version.

    Returns:
        The new map, or ``before`` if the verdict changes nothing.
    """
    is_news = isinstance(command, ValuesLost)  # events are found by their versions
    if verdict.after is None or (verdict.after == before and not is_news):
        return before
    version = max(before.version + 1, verdict.after.recovered_in)
    voted = normalize_reports(normalize_grantors(before, _with_backfills(before, verdict.after)))
    normalized = normalize_stop(before, voted, version)
    earlier = {member.id: member for member in before.members}
    members = tuple(_stamped(earlier.get(m.id), m, version, command.by) for m in normalized.members)
    is_new_ring = (before.ring, _serving(before.members)) != (normalized.ring, _serving(members))
    is_new_ring |= before.is_stopped != normalized.is_stopped
    may_take, may_return = _moves_of_slots(before, normalized)
    may_move = _may_move(before, normalized)
    return replace(
        normalized,
        version=version,
        ring_version=version if is_new_ring else before.ring_version,
        members=members,
        digest=_digest(before.digest, command, version),
        displaced_in=version if _may_displace(before, normalized) else before.displaced_in,
        taken_in=version if may_take else before.taken_in,
        returned_after=before.taken_in if may_return else before.returned_after,
        holders_version=version if may_move else before.holders_version,
        previous_holders_version=(
            before.holders_version if may_move else before.previous_holders_version
        ),
    )


def _may_move(before: TierMap, after: TierMap) -> bool:
    """Return whether this step may change which members hold a slot.

    During a cluster stop, only the step that ends the stop does.
    """
    if before.is_stopped or after.is_stopped:
        return not after.is_stopped
    return before.holders_signature != after.holders_signature or before.recovery != after.recovery


def _moves_of_slots(before: TierMap, after: TierMap) -> tuple[bool, bool]:
    """Determine how this step may move slots to or from members that keep serving.

    A stopped cluster changes owners only where a disk is missing.

    Returns:
        Whether such a member may lose a slot that it owns, and whether it may gain a slot.
    """
    if before.is_stopped:
        had, have = ({m.id for m in tier_map.members if m.disk_of} for tier_map in (before, after))
        return False, bool(had - have)
    were, are = ({m.id for m in tier_map.serving} for tier_map in (before, after))
    stay = {m.id for m in after.serving if m.disk_of} if after.is_stopped else are
    is_new_ring = before.ring != after.ring
    return is_new_ring or bool(are - were), is_new_ring or bool(were - stay)


def _may_displace(before: TierMap, after: TierMap) -> bool:
    """Whether this step may take a slot from a member that keeps serving.

    The answer sets `TierMap.displaced_in`, which lets a node that skipped maps keep its entries. If
    other members only go DOWN or begin to backfill, a serving member can only move up in each
    preference list, and loses nothing. That argument fails for slots held because of a failure
    domain or a rebalance, so those cases always count as displacing. A member that is marked out of
    sync is displaced too, which `Member.out_of_sync_version` records for that member alone.
    """
    if before.recovered_in != after.recovered_in:
        return True
    if before.is_stopped or after.is_stopped:
        return not after.is_stopped
    if before.roles == after.roles:
        return False
    was, now = ({m.id: m.is_leaving for m in tier_map.serving} for tier_map in (before, after))
    return (
        any(node not in was or (was[node] and not is_leaving) for node, is_leaving in now.items())
        or bool(before.old_ring)
        or bool(before.unplaced - after.unplaced)
        or (before.ring, before.copies) != (after.new_ring, after.copies)
        or any(host for *_, host in before.ring)
        or _may_release_temporary_replicas(before, after)
        or _ends_visit(before, after)
    )


def _ends_visit(before: TierMap, after: TierMap) -> bool:
    """Return whether a guest (a temporary extra replica) leaves a slot voluntarily in this step."""
    guests = ((after.member(node), slots) for node, slots in before.guests)
    return any(m and m.may_visit and set(slots).difference(m.visits) for m, slots in guests)


def _may_release_temporary_replicas(before: TierMap, after: TierMap) -> bool:
    """Whether a member may lose a slot in this step because another one is or was out of sync."""
    # The usual steps of a failover must not count:
    # 1. A freezes. B and C mark it out of sync, and it is voted out. B skips one of these maps.
    # 2. B would distrust its replicas of A's slots, which are the only copies left.
    was, now = ({m.id: m for m in tier_map.members if m.has_tier} for tier_map in (before, after))
    staying = [(was.get(node, member), member) for node, member in now.items()]
    if any(m.catching_up for pair in staying for m in pair):
        return True
    if not any(m.out_of_sync for pair in staying for m in pair):
        return False
    only_adds_marks = all(set(old.out_of_sync) <= set(new.out_of_sync) for old, new in staying)
    has_same_members = was.keys() == now.keys() and all(a.serves == b.serves for a, b in staying)
    return not (only_adds_marks and has_same_members) or bool(after.unplaced)


def _stamped(before: Member | None, after: Member, version: int, by: str) -> Member:
    """Return the member, stamped with the version in which it changed.

    A new incarnation or `NodeState` gets the version. Each changed tier gets the version and the
    proposer.

    Other rules compare these versions to reject stale commands, and drains take turns by them.
    """
    if before == after:
        return after
    olds = before.tiers if before else (None,) * len(after.tiers)
    return replace(
        after,
        since_version=version
        if _has_new_state_or_incarnation(before, after)
        else after.since_version,
        tiers=tuple(
            new if _is_same_tier(old, new) else replace(new, since_version=version, by=by)
            for old, new in zip(olds, after.tiers, strict=True)
        ),
    )


def _is_same_tier(old: TierRecord | None, new: TierRecord) -> bool:
    # Whether a disk is read-only does not count as a change. Otherwise:
    #   1. A disk becomes read-only, and its node proposes DiskReadOnly.
    #   2. Its reads fail too, and its breaker opens.
    #   3. DiskReadOnly is committed. The node finds the tier healthy since a newer version, takes
    #      that for a recovery, and uses it again.
    return old is not None and replace(old, is_read_only=new.is_read_only) == new


def _has_new_state_or_incarnation(before: Member | None, after: Member) -> bool:
    return before is None or (before.state, before.incarnation) != (after.state, after.incarnation)


def _serving(members: tuple[Member, ...]) -> list[tuple[str, str]]:
    """List the id and incarnation of each serving member. Any change raises the ring version."""
    return [(m.id, m.incarnation) for m in members if m.serves]


def _digest(previous: str, command: Command, version: int) -> str:
    """Extend the hash chain by one command. Nodes compare digests to detect diverging maps."""
    chained = previous.encode() + encode_command(command) + str(version).encode()
    return hashlib.sha256(chained).hexdigest()[:DIGEST_CHARS]


def _events(before: TierMap, after: TierMap, command: Command) -> Iterator[Event]:
    """Yield the events that describe a step for `tiercluster events`.

    They cover a stop or resumption of the cluster, lost values, quotas, and each change of a
    member's incarnation, state or vote, or of a tier's state or suspicion.
    """
    if before.version == after.version:
        return
    earlier = {member.id: member for member in before.members}
    evidence: Evidence = getattr(command, "evidence", ())
    if before.is_stopped != after.is_stopped:
        yield _stop_event(before, after, command)
    if isinstance(command, ValuesLost):
        yield _loss_event(after, command)
    if isinstance(command, LimitNamespace):
        yield _quota_event(before, after, command)
    for member in after.members:
        old = earlier.get(member.id)
        if _has_new_state_or_incarnation(old, member):
            was = old.state if old else NodeState.LEFT
            saved = after.stop.report_of(member)
            facts = (("saved", saved.entries), ("lost", saved.lost)) if saved else evidence
            yield _event(
                after, command, member.id, was, member.state, member.reason, evidence=facts
            )
        if after.voters_since == after.version and old and bool(old.raft) != bool(member.raft):
            yield _vote_event(after, command, old, member)
        for record, new in zip(old.tiers if old else (), member.tiers, strict=False):
            if (record.state, record.suspect) != (new.state, new.suspect):
                yield _tier_event(after, command, member.id, record, new)


def _stop_event(before: TierMap, after: TierMap, command: Command) -> Event:
    """Build the event for a cluster that has just stopped or resumed."""
    if after.is_stopped:
        why = "asked to stop" if after.stop.ordered else "all members have stopped, or are stopping"
        return _event(after, command, CLUSTER, "RUNNING", "STOPPED", why)
    lacking = ", ".join(m.id for m in after.present if not m.disk_of)
    why = brief(f"without the disks of {lacking}") if lacking else "with all disks"
    return _event(after, command, CLUSTER, "STOPPED", "RUNNING", why)


def _quota_event(before: TierMap, after: TierMap, command: LimitNamespace) -> Event:
    """Build the event for a changed quota, without the namespace: any client may read events."""
    old = dict(before.quotas).get(command.namespace, 0)
    new = command.limit_bytes
    was, is_now = ("LIMITED" if limit else "UNLIMITED" for limit in (old, new))
    facts = ("old_bytes", old), ("new_bytes", new)
    return _event(
        after, command, CLUSTER, was, is_now, "the quota of a namespace changed", evidence=facts
    )


def _loss_event(after: TierMap, command: ValuesLost) -> Event:
    is_counted = command.cause is not Loss.UNACCOUNTED
    verb = "were" if is_counted else "may have been"
    reason = f"costly or much-read values {verb} lost: {_LOSSES[command.cause]}"
    facts = ("cause", str(command.cause)), ("values" if is_counted else "slots", command.count)
    return _event(after, command, command.by, "", LOST, reason, evidence=facts)


def _vote_event(after: TierMap, command: Command, old: Member, new: Member) -> Event:
    """Build the event for a member that has gained or lost its vote."""
    was, is_now = ("VOTER" if member.raft else "NON_VOTER" for member in (old, new))
    return _event(after, command, new.id, was, is_now, _voters_text(after))


def _placement_events(state: MapState, after: TierMap, command: Command) -> Iterator[Event]:
    """Yield an event if a failed disk has stopped counting as a replica, or counts again.

    The tier's state stays the same. A drained disk gets no such events, because the drain and the
    restore imply them.
    """
    if not isinstance(command, DiskUnplaced | DiskPlaced) or after is state.map:
        return
    was = state.map.member(command.node)
    assert was is not None
    ref = str(TierRef(was.id, Tier.COLD))
    shown = was.tier(Tier.COLD).state
    if isinstance(command, DiskUnplaced):
        yield _event(after, command, ref, shown, shown, _UNPLACED, evidence=command.evidence)
    elif any((e.version, e.reason) == (was.unplaced_in, _UNPLACED) for e in state.events):
        yield _event(after, command, ref, shown, shown, _PLACED)


def _tier_event(
    after: TierMap, command: Command, node: str, old: TierRecord, new: TierRecord
) -> Event:
    ref = str(TierRef(node, new.tier))
    if isinstance(command, DiskReadOnly):
        why = new.why if new.is_read_only else "its disk takes writes again"
        return _event(after, command, ref, old.state, new.state, why)
    return _event(after, command, ref, old.state, new.state, new.reason, evidence=new.evidence)


def _event(
    after: TierMap,
    command: Command,
    ref: str,
    old: str,
    new: str,
    reason: str,
    *,
    evidence: Evidence = (),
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


# --- Verdicts, and the edits that they are made of ------------------------------------------------


@dataclass(frozen=True, slots=True)
class Verdict:
    """What a command's rule has decided, before the map is normalized and stamped.

    Attributes:
        code: The result that the proposer will see.
        reason: The explanation that goes with the result.
        after: The new map, still with the old version and digest. None, or an equal map, means that
            nothing changes.
    """

    code: OutcomeCode
    reason: str = ""
    after: TierMap | None = None


def done(after: TierMap, reason: str = "") -> Verdict:
    """Accept a command. Without a ``reason``, the outcome lists the command's events."""
    return Verdict(OutcomeCode.DONE, reason, after)


def noop(reason: str) -> Verdict:
    """Answer a command whose effect the map already shows."""
    return Verdict(OutcomeCode.NOOP, reason)


def stale(reason: str) -> Verdict:
    """Reject a command that was proposed for a state of the map that no longer holds."""
    return Verdict(OutcomeCode.STALE, reason)


def refused(reason: str, after: TierMap | None = None) -> Verdict:
    """Reject a command that a rule forbids.

    Args:
        reason: The explanation for the proposer.
        after: A map to commit nevertheless, such as one that marks the failed tier as suspect.
    """
    return Verdict(OutcomeCode.REFUSED, reason, after)


def unknown(node: str) -> Verdict:
    return Verdict(OutcomeCode.UNKNOWN, f"no node {node} in this cluster")


def for_all(
    tier_map: TierMap, command: _ForSeveral, judge: Callable[[TierMap, _ForSeveral], Verdict]
) -> Verdict:
    """Apply a rule atomically to the command's node and to each node in ``along``.

    If the rule rejects the command for any node, no node changes.
    """
    after = tier_map
    for node in (*command.along, command.node):
        verdict = judge(after, replace(command, node=node, along=()))
        if verdict.code not in (OutcomeCode.DONE, OutcomeCode.NOOP):
            return verdict
        after = verdict.after or after
    return verdict if after is tier_map else done(after)


def current_member(tier_map: TierMap, node: str, incarnation: str) -> Member | Verdict:
    """Return the member, or a rejection if the node is unknown or has another incarnation."""
    member = tier_map.member(node)
    if member is None:
        return unknown(node)
    if member.incarnation != incarnation:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")
    return member


def present_member(tier_map: TierMap, node: str) -> Member | Verdict:
    """Return the member, or a rejection if the node is unknown or has LEFT."""
    member = tier_map.member(node)
    if member is None:
        return unknown(node)
    if member.state is NodeState.LEFT:
        return _has_left(node)
    return member


def _has_left(node: str) -> Verdict:
    return stale(f"{node} has left the cluster")


def with_member(tier_map: TierMap, member: Member) -> TierMap:
    """Return the map with this member added or replaced, keeping the members sorted by id."""
    members = {m.id: m for m in tier_map.members} | {member.id: member}
    return replace(tier_map, members=tuple(members[node] for node in sorted(members)))


def with_records(member: Member, *records: TierRecord) -> Member:
    """Return the member with these tiers replaced."""
    changed = {record.tier: record for record in records}
    return replace(member, tiers=tuple(changed.get(t, member.tier(t)) for t in TIERS))


def with_record(tier_map: TierMap, ref: TierRef, record: TierRecord) -> TierMap:
    """Return the map with one tier's record replaced; unchanged if the node is unknown."""
    member = tier_map.member(ref.node)
    return with_member(tier_map, with_records(member, record)) if member else tier_map


# --- Nodes ----------------------------------------------------------------------------------------
#
# lifecycle.py has the diagram of a member's states, and the table of their transitions.


def node_joined(tier_map: TierMap, command: NodeJoined) -> Verdict:
    """Admit a new member, or start a new incarnation of a known member."""
    if tier_map.cluster and command.cluster != tier_map.cluster:
        return refused(f"this is cluster {tier_map.cluster}, not {command.cluster or 'a new one'}")
    if not tier_map.raft_voters:
        tier_map = replace(tier_map, first_voters=command.voters)
    member = tier_map.member(command.node)
    if member is None:
        return _join_first(tier_map, command)
    if member.state is NodeState.LEFT:
        return refused(f"{member.id} was permanently {member.reason or 'removed'}")
    if member.incarnation == command.incarnation:
        return _joined_already(member)
    # A join replaces only the incarnation that its proposer has seen:
    #   1. A node proposes its join, and dies. The proposal is still on its way.
    #   2. The node starts again, joins as a new incarnation, and serves.
    #   3. The old join is committed. Unchecked, it would put the dead process in its place.
    if member.incarnation != command.expected:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")
    noted = _with_complete(tier_map, member.id, command.complete_in)
    return _join(noted, _rejoined(tier_map, member, command), command)


def _joined_already(member: Member) -> Verdict:
    """Answer a repeated join. An incarnation that went DOWN never comes back."""
    if member.state is NodeState.UP:
        return noop(f"{member.id} has joined as {member.incarnation} already")
    return stale(f"{member.incarnation} of {member.id} is over; it needs a new incarnation")


def _join_first(tier_map: TierMap, command: NodeJoined) -> Verdict:
    """Admit a node that the map does not list, if the map has room."""
    if command.expected:
        return stale(f"{command.node} is not a member, so it has no earlier incarnation")
    roomy = _make_room(tier_map)
    if len(roomy.members) >= MAX_MEMBERS:
        return refused(f"the cluster has {MAX_MEMBERS} members, which is the limit")
    return _join(
        roomy, _newcomer(replace(command, raft=_raft_address_of(tier_map, command))), command
    )


def _raft_address_of(tier_map: TierMap, command: NodeJoined) -> str:
    """Choose the Raft address to record for a joining node; empty for a non-voter.

    A voter may change its address. But once the map has voters, a node's own settings can neither
    give it a vote nor take its vote away.
    """
    voters = dict(tier_map.raft_voters)
    if not voters:
        return command.raft
    return (command.raft or voters[command.node]) if command.node in voters else ""


def _join(tier_map: TierMap, member: Member, command: NodeJoined) -> Verdict:
    """Put the joining member into the map.

    The first member founds the cluster, and fixes the shared settings. A later member with
    different settings is told that they are ignored.
    """
    if not command.expected and _joins_drained_machine(tier_map, member):
        why = f"{member.first_member} is drained"
        out = tuple(replace(r, admin=AdminState.OUT, reason=why) for r in member.tiers)
        member = replace(member, tiers=out)
    if not tier_map.cluster and not tier_map.members:
        founded = replace(
            tier_map,
            max_unavailable=command.max_unavailable,
            replicas=command.replicas,
            founded=command.incarnation,
            hash_secret=command.hash_secret,
        )
        return done(_with_joined(founded, member, command))
    unused = [
        *_ignored_limit_notice(tier_map, command),
        *_ignored_replicas_notice(tier_map, command),
    ]
    if not unused:
        return done(_with_joined(tier_map, member, command))
    noted = replace(member, reason="; ".join((member.reason, *unused)))
    return done(_with_joined(tier_map, noted, command), noted.reason)


def _joins_drained_machine(tier_map: TierMap, member: Member) -> bool:
    """Whether a new member must start drained, because its machine's other members are.

    An operator who drained a machine expects it to hold nothing, even after shards are added.
    Readmitted members that have not joined yet are ignored.
    """
    node_of = with_member(tier_map, member).started_as()
    node = node_of[member.id]
    others = [m for m in tier_map.present if node_of[m.id] == node and m.incarnation]
    states = {record.admin for other in others for record in other.tiers}
    return node != member.id and bool(states) and AdminState.IN not in states


def _with_joined(tier_map: TierMap, member: Member, command: NodeJoined) -> TierMap:
    """Return the map with the member's new incarnation. The first join also names the cluster."""
    # Reports by an earlier incarnation of this node do not count for the new one.
    after = _without_reports_of({member.id}, with_member(tier_map, member))
    return replace(after, cluster=tier_map.cluster or command.cluster)


def _ignored_replicas_notice(tier_map: TierMap, command: NodeJoined) -> list[str]:
    """Return a notice if the node's ``replicas`` differs from the cluster's."""
    agreed = tier_map.replicas
    if agreed == command.replicas:
        return []
    return [f"the cluster uses replicas = {agreed}; this node's {command.replicas} is ignored"]


def _ignored_limit_notice(tier_map: TierMap, command: NodeJoined) -> list[str]:
    """Return a notice if the node's ``max_unavailable`` differs from the cluster's."""
    # Compare as printed: a third may be written with more or fewer digits.
    agreed = f"{tier_map.max_unavailable:g}"
    offered = f"{command.max_unavailable:g}"
    if agreed == offered:
        return []
    return [f"the cluster uses max_unavailable = {agreed}; this node's {offered} is ignored"]


def _make_room(tier_map: TierMap) -> TierMap:
    """Free a place for a new member in a full map, by forgetting the non-voter that left first.

    LEFT members otherwise stay listed, which keeps them from rejoining.
    """
    left = [m for m in tier_map.members if m.state is NodeState.LEFT and not m.votes]
    if len(tier_map.members) < MAX_MEMBERS or not left:
        return tier_map
    oldest = min(left, key=lambda m: (m.since_version, m.id))
    return replace(tier_map, members=tuple(m for m in tier_map.members if m is not oldest))


def _newcomer(command: NodeJoined) -> Member:
    return Member(
        id=command.node,
        address=command.address,
        raft=command.raft,
        weight=command.weight,
        incarnation=command.incarnation,
        reason="joined",
        host=command.host,
        zone=command.zone,
        redis_port=command.redis_port,
        declines_vote=command.declines_vote,
    )


def _rejoined(tier_map: TierMap, member: Member, command: NodeJoined) -> Member:
    """Build the record of a known member that joins with a new incarnation.

    Each tier whose contents can no longer be trusted gets a new generation.
    """
    keeps_cold = bool(command.disk_of) and command.disk_of == _valid_disk(tier_map, member)
    if command.has_crashed and not tier_map.is_stopped:
        keeps_cold = False
    keeps_all = keeps_cold and process_of(command.disk_of) == process_of(command.incarnation)
    if keeps_cold and command.has_crashed and len(tier_map.present) == 1:
        # The node has just synced its ledger, and has no replica to serve while probes run.
        member = replace(member, tiers=tuple(map(_healthy, member.tiers)))
    return replace(
        member,
        address=command.address,
        raft=_raft_address_of(tier_map, command),
        weight=command.weight,
        host=command.host,
        zone=command.zone,
        redis_port=command.redis_port,
        declines_vote=command.declines_vote,
        state=NodeState.UP,
        incarnation=command.incarnation,
        unreachable_by=(),
        lost_by=(),
        out_of_sync_version=0,
        stopping=False,
        keeps_last_copies=False,
        disk_of=command.disk_of if keeps_cold else "",
        has_crashed=keeps_cold and command.has_crashed,
        reason="restarted" if member.state is NodeState.UP else f"came back after {member.state}",
        tiers=tuple(r if keeps_all else _after_restart(r, keeps_cold) for r in member.tiers),
    )


def _valid_disk(tier_map: TierMap, member: Member) -> str:
    """Return the incarnation whose disk contents the member may reuse; empty if there is none."""
    # A disk that was closed cleanly may still be out of date:
    #   1. A stops, with a key on its disk. B owns the key from then on, and overwrites it.
    #   2. A comes back, and gets the key back. If it kept its disk, the old value would be there.
    # While A serves in the map, no other member has taken over A's keys, so the disk is current.
    if tier_map.is_stopped:
        return member.disk_of
    return member.incarnation if member.serves else ""


def _after_restart(record: TierRecord, keeps_cold: bool) -> TierRecord:
    """Return a tier's record as it is after the node has restarted.

    Hot and warm come back empty and healthy. Cold keeps its health, and starts a new generation,
    which hides the outdated entries, unless the disk is still current (``keeps_cold``). An
    operator's drain stays in force.
    """
    if record.tier is not Tier.COLD:
        return _emptied(record)
    generation = record.generation + (0 if keeps_cold else 1)
    return replace(record, generation=generation, suspect=False)


def _healthy(record: TierRecord) -> TierRecord:
    return replace(record, health=Health.UP, reason="its node restarted", evidence=())


def _emptied(record: TierRecord) -> TierRecord:
    """Mark the tier healthy and empty: the new generation hides all earlier entries."""
    return replace(_healthy(record), generation=record.generation + 1, suspect=False)


def node_stopped(tier_map: TierMap, command: NodeStopped) -> Verdict:
    """Mark a member DOWN after its clean stop.

    If no running member would remain, the cluster is stopped first, so that the next start waits
    for this member's disk.
    """
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.state is not NodeState.UP:
        return noop(f"{member.id} is already {member.state}")
    after = with_member(tier_map, _taken_out(member, NodeState.DOWN, STOPPED))
    return node_stopped(_stopped(tier_map), command) if _must_stop_first(after) else done(after)


def remove_node(tier_map: TierMap, command: RemoveNode) -> Verdict:
    """Mark a member LEFT, and cancel a change of voters that cannot complete without the member."""
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if member.state is NodeState.LEFT:
        return noop(f"{member.id} has already left")
    if member.state is NodeState.UP and not command.force:
        return refused(f"{member.id} is UP: stop it first, or force the removal")
    removed = REMOVED_BY_FORCE if member.has_tier else "removed"
    reason = brief(f"{removed} by {command.by}" if command.by else removed)
    after = with_member(tier_map, _taken_out(member, NodeState.LEFT, reason))
    return done(
        replace(after, voter_change=NO_CHANGE) if _is_voter_change_blocked(after) else after
    )


def _is_voter_change_blocked(tier_map: TierMap) -> bool:
    """Return whether the pending change of voters needs a VoterReady from removed members."""
    left = [m.id for m in tier_map.next_voters if m.state is NodeState.LEFT]
    return tier_map.voter_change.learner in left or 2 * len(left) >= len(tier_map.next_voters)


def _readmit(tier_map: TierMap, member: Member, command: Restore) -> Verdict:
    """Let a removed (LEFT) member join again, as if it were new.

    The member's old entries are invalid, and there is no incarnation for a join to expect.
    """
    reason = brief(f"readmitted by {command.by}" if command.by else "readmitted")
    tiers = tuple(_emptied(replace(record, admin=AdminState.IN)) for record in member.tiers)
    back = replace(
        member,
        state=NodeState.DOWN,
        incarnation="",
        out_of_sync_version=0,
        unplaced_in=0,
        reason=reason,
        tiers=tiers,
    )
    return done(with_member(tier_map, back))


def report_unreachable(tier_map: TierMap, command: ReportUnreachable) -> Verdict:
    """Record a grantor's reports. `normalize_reports` then decides which members go DOWN."""
    reporter = tier_map.member(command.by)
    refusal = _refusal_of_reporter(tier_map, reporter, command)
    # A report counts only against the incarnation that was silent:
    #   1. A dies. B and C propose their reports, which are delayed.
    #   2. A starts again, joins, and serves.
    #   3. The reports are committed. Unchecked, they would vote out a healthy member.
    named = (current_member(tier_map, *subject) for subject in command.about)
    verdict = _combined_verdict(tier_map, [_reported(member, refusal, command) for member in named])
    if verdict.after and _must_stop_first(normalize_reports(verdict.after)):
        return report_unreachable(_stopped(tier_map), command)
    return verdict


def _refusal_of_reporter(
    tier_map: TierMap, reporter: Member | None, command: ReportUnreachable
) -> Verdict | None:
    """Return a rejection, or None if the reporter is the current incarnation of an UP grantor."""
    if reporter is None or reporter.state is not NodeState.UP:
        return stale(f"{command.by or 'nobody'} is not another member that is UP")
    if command.by_incarnation not in ("", reporter.incarnation):
        return stale(f"{reporter.id} has joined as {reporter.incarnation} meanwhile")
    return None if reporter.id in tier_map.grantors else stale(f"{reporter.id} is not a grantor")


def _reported(
    member: Member | Verdict, refusal: Verdict | None, command: ReportUnreachable
) -> Member | Verdict:
    """Return the member with the report added, or a verdict that explains why nothing changes."""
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
    """Withdraw a grantor's reports, so that they no longer count toward marking members DOWN."""
    named = (current_member(tier_map, *subject) for subject in command.about)
    return _combined_verdict(tier_map, [_withdrawn(member, command.by) for member in named])


def _withdrawn(member: Member | Verdict, by: str) -> Member | Verdict:
    """Return the member without the report of grantor ``by``, or a verdict if there is none."""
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
    """Choose the lease grantors anew on etcd, if the members or their hosts or zones changed.

    With Raft the voters are the grantors, and there is nothing to choose.
    """
    were, are = ([(m.id, m.host, m.zone) for m in tier_map.present] for tier_map in (before, after))
    if were == are or not after.is_on_etcd:
        return after
    chosen = _chosen_grantors(after.present)
    return replace(
        after, members=tuple(replace(m, grants_leases=m.id in chosen) for m in after.members)
    )


def _chosen_grantors(members: Sequence[Member]) -> set[str]:
    """Choose up to MAX_GRANTORS members, so that leases survive the loss of one failure domain.

    Seats are spread over zones, or over hosts if there are too few zones. Current grantors are
    preferred. With at least MIN_DOMAINS domains, no domain gets half of the seats.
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
    """
    grantors = tier_map.grantors
    while True:
        others = {
            m.id for m in tier_map.members if m.state is not NodeState.UP or m.id not in grantors
        }
        tier_map = _without_reports_of(others, tier_map)
        accused = next(
            (m for m in tier_map.members if _is_voted_out(m, len(grantors), tier_map)), None
        )
        if accused is None:
            return tier_map
        tier_map = with_member(tier_map, _voted_out(accused, grantors))


def _is_voted_out(member: Member, grantors: int, tier_map: TierMap) -> bool:
    """Return whether enough grantors report the member unreachable to mark it DOWN.

    Once the guard's limit is reached, only ``lost`` reports (see `ReportUnreachable`) count: a busy
    host must not empty the cluster.
    """
    needed = half_of(grantors)
    if member.state is not NodeState.UP or len(member.unreachable_by) < needed:
        return False
    # Saving keeps all hosts busy at once, and a member that is DOWN cannot say what it has saved.
    is_saving = tier_map.is_stopped and member.stopping
    return len(member.lost_by) >= needed or (not is_saving and _is_room_for(member, tier_map))


def _is_room_for(member: Member, tier_map: TierMap) -> bool:
    """Return whether the guard's limit on unavailable members allows this member to go DOWN.

    Drained and backfilling members count as already out, because this member may have the only copy
    of entries that they lack.
    """
    present = tier_map.present
    out = [m for m in present if m is member or not m.serves]
    return len(out) <= Guard.of(tier_map).allowed_out(len(present)) or is_one_fault(tier_map, out)


def _voted_out(member: Member, grantors: tuple[str, ...]) -> Member:
    """Mark the member DOWN, with a reason that names the grantors that reported it."""
    by = member.unreachable_by
    others = len(grantors) - 1 if member.id in grantors else len(grantors)
    reason = f"unreachable from {len(by)} of its {others} grantors ({', '.join(by)})"
    return _taken_out(member, NodeState.DOWN, brief(reason))


def _without_reports_of(nodes: set[str], tier_map: TierMap) -> TierMap:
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


def _taken_out(member: Member, state: NodeState, reason: str) -> Member:
    """Mark the member DOWN or LEFT.

    Its draining tiers count as drained, because nothing can be moved off them any more.
    """
    records = (
        replace(r, admin=AdminState.OUT, reason=f"drained when its node went {state}", evidence=())
        for r in member.tiers
        if r.admin is AdminState.DRAINING
    )
    out = replace(member, state=state, reason=reason, unreachable_by=(), lost_by=(), stopping=False)
    return with_records(out, *records)


# --- Tiers: the two state diagrams of types.py ----------------------------------------------------


def tier_failed(tier_map: TierMap, command: TierFailed) -> Verdict:
    """Mark a tier DOWN. If the guard refuses, mark the tier as suspect, unless it is only slow."""
    record = _current_record(tier_map, command)
    if isinstance(record, Verdict):
        return record
    if record.health is Health.DOWN:
        return noop(f"{command.ref} is already DOWN")
    after = with_record(tier_map, command.ref, _failed(record, command))
    refusal = refusal_of_slow(tier_map, command.ref) if command.is_slow else ""
    refusal = refusal or Guard.of(tier_map).refusal(tier_map, after)
    if not refusal:
        return done(after)
    reason = brief(f"refused by the guard: {refusal}")
    if command.is_slow:
        return refused(reason)
    return refused(reason, _suspected(tier_map, record, command, reason))


def _failed(record: TierRecord, command: TierFailed) -> TierRecord:
    return replace(
        record,
        health=Health.DOWN,
        suspect=False,
        reason=command.reason,
        evidence=command.evidence,
    )


def _suspected(
    tier_map: TierMap, record: TierRecord, command: TierFailed, reason: str
) -> TierMap | None:
    """Mark the tier as suspect: failing, but kept UP by the guard.

    Returns:
        The new map; None if the tier is already marked, so that repeated failures make no new
        versions.
    """
    if record.suspect:
        return None
    marked = replace(record, suspect=True, reason=reason, evidence=command.evidence)
    return with_record(tier_map, command.ref, marked)


def tier_recovering(tier_map: TierMap, command: TierRecovering) -> Verdict:
    """Move a DOWN tier to RECOVERING after its first successful probe."""
    record = _current_record(tier_map, command)
    if isinstance(record, Verdict):
        return record
    if record.health is Health.RECOVERING:
        return noop(f"{command.ref} is already RECOVERING")
    if record.health is Health.UP:
        return stale(f"{command.ref} is UP")
    probed = replace(
        record,
        health=Health.RECOVERING,
        reason="a probe succeeded",
        evidence=command.evidence,
    )
    return done(with_record(tier_map, command.ref, probed))


def tier_recovered(tier_map: TierMap, command: TierRecovered) -> Verdict:
    """Mark a failed or suspect tier healthy, in a new generation unless its entries are intact."""
    record = _current_record(tier_map, command)
    if isinstance(record, Verdict):
        return record
    if record.health is Health.UP and not record.suspect:
        return noop(f"{command.ref} is already UP")
    recovered = replace(
        record,
        health=Health.UP,
        suspect=False,
        generation=record.generation + (0 if command.keep else 1),
        reason="probes succeeded" + (", its data is kept" if command.keep else ""),
        evidence=command.evidence,
    )
    return done(with_record(tier_map, command.ref, recovered))


def _current_record(
    tier_map: TierMap, command: TierFailed | TierRecovering | TierRecovered
) -> TierRecord | Verdict:
    """Return the tier's record, or a rejection if the command is about another generation.

    A delayed command about earlier contents must neither fail nor recover the tier.
    """
    member = present_member(tier_map, command.ref.node)
    if isinstance(member, Verdict):
        return member
    record = member.tier(command.ref.tier)
    if record.generation != command.generation:
        return stale(f"{command.ref} is at generation {record.generation}")
    return record


def drain(tier_map: TierMap, command: Drain) -> Verdict:
    """Begin to drain the tiers of all named members. The guard judges the combined change."""
    after = tier_map
    changed = []
    for node in (command.node, *command.along):
        member = present_member(after, node)
        if isinstance(member, Verdict):
            return member
        if (draining := _draining(tier_map, member, command)) != member:
            after = with_member(after, draining)
            changed.append(draining)
    if not changed:
        return noop(f"{_subject(command.node, command.tiers)} already drained or draining")
    refusal = "" if command.force else _refusal_of_drain(tier_map, after, changed)
    if refusal:
        return refused(brief(f"refused by the guard: {refusal}; --force overrides it"))
    return done(after)


def _draining(tier_map: TierMap, member: Member, command: Drain) -> Member:
    """Return the member with its drain begun.

    A forced drain stops waiting at once if no other member can take the data.
    """
    changed = _with_each_tier(member, command.tiers, lambda record: _drain(record, member, command))
    others = [m for m in tier_map.up if m.id not in (command.node, *command.along)]
    if command.tiers == (Tier.COLD,):
        has_taker = any(map(has_working_disk, others))
    else:
        has_taker = any(other.has_usable for other in others)
    return _given_up(changed, command.tiers) if command.force and not has_taker else changed


def drain_stalled(tier_map: TierMap, command: DrainStalled) -> Verdict:
    """End the wait of a member's forced drains for other copies."""
    member = _up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    tiers = tuple(r.tier for r in member.tiers if r.is_forced and r.since_version <= command.known)
    if not tiers:
        return stale(f"no forced drain of {member.id} has waited since version {command.known}")
    return done(with_member(tier_map, _given_up(member, tiers)))


def _given_up(member: Member, tiers: tuple[Tier, ...]) -> Member:
    """Return the member with the forced drains of these tiers no longer waiting for copies.

    If the member has no usable tier left, its handover ends too.
    """
    forced = [record for record in member.tiers if record.tier in tiers and record.is_forced]
    changed = with_records(member, *(replace(record, reason=GIVEN_UP) for record in forced))
    if forced and changed.is_going:
        return replace(changed, handed_over=True)  # entries that only this node has are lost
    return changed


def _refusal_of_drain(before: TierMap, after: TierMap, changed: list[Member]) -> str:
    """Explain why a drain is unsafe; return an empty string if it is allowed.

    A drain is unsafe if the guard objects, or if the only member would lose all its entries.
    """
    reasons = [Guard.of(before).refusal(before, after, is_planned=True)]
    member = next((member for member in changed if member.is_going), None)
    if member is not None and len(before.present) == 1:
        reasons.append(
            f"all entries of {member.id} would be lost, because no other node has replicas"
        )
    return "; ".join(filter(None, reasons))


def _drain(record: TierRecord, member: Member, command: Drain) -> TierRecord:
    """Mark one tier DRAINING, or OUT at once if its node is not UP."""
    if record.admin is AdminState.DRAINING and command.force and record.reason != GIVEN_UP:
        return replace(record, reason=FORCED)
    if record.admin is not AdminState.IN:
        return record
    # DRAINED tells an operator that the disk may be pulled. A tier that has failed is still open
    # and probed by its node, so it too waits until that node has closed it and proposed Drained.
    if member.state is NodeState.UP:
        admin = AdminState.DRAINING
        reason = FORCED if command.force else "drain requested"
    else:
        admin = AdminState.OUT
        reason = "drain requested; nothing there could be read"
    return replace(record, admin=admin, reason=reason, evidence=())


def drained(tier_map: TierMap, command: Drained) -> Verdict:
    """Complete a drain: mark the named tiers OUT, unless they were restored meanwhile."""
    member = present_member(tier_map, command.node)
    if isinstance(member, Verdict):
        return member
    if member.incarnation != command.incarnation:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")
    changed = _with_each_tier(member, command.tiers, lambda record: _drained(record, command))
    if changed != member:
        return done(with_member(tier_map, changed))
    if all(member.tier(tier).admin is AdminState.OUT for tier in command.tiers):
        return noop(f"{_subject(command.node, command.tiers)} already drained")
    return stale(f"{_subject(command.node, command.tiers)} not draining any more")


def _drained(record: TierRecord, command: Drained) -> TierRecord:
    """Mark one tier OUT if it is still DRAINING."""
    if record.admin is not AdminState.DRAINING:
        return record
    return replace(record, admin=AdminState.OUT, reason="drained", evidence=command.evidence)


def restore(tier_map: TierMap, command: Restore) -> Verdict:
    """Put tiers back into service. Restoring all tiers of a LEFT member readmits the member."""
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if member.state is NodeState.LEFT:
        names_all_tiers = set(command.tiers) == set(TIERS)
        return _readmit(tier_map, member, command) if names_all_tiers else _has_left(member.id)
    changed = _with_each_tier(member, command.tiers, lambda record: _restore(record, member))
    if changed == member:
        return noop(f"{_subject(command.node, command.tiers)} already in service or recovering")
    return done(with_member(tier_map, changed))


def _restore(record: TierRecord, member: Member) -> TierRecord:
    """Apply a Restore to one tier's record.

    A tier that may have been closed starts a new generation, and any tier that is not known to work
    must pass its probes first.
    """
    match record.admin, record.health:
        case AdminState.OUT, _:
            return _put_back(record, Health.RECOVERING, record.generation + 1)
        case AdminState.DRAINING, _ if member.handed_over:
            # After the handover, the node may already have closed the tier.
            return _put_back(record, Health.RECOVERING, record.generation + 1)
        case AdminState.DRAINING, Health.UP:
            return _put_back(record, Health.UP, record.generation)
        case (AdminState.DRAINING, _) | (_, Health.DOWN):
            return _put_back(record, Health.RECOVERING, record.generation)
        case _:
            return record


def _put_back(record: TierRecord, health: Health, generation: int) -> TierRecord:
    """Build the record of a tier that an operator has restored."""
    return replace(
        record,
        health=health,
        admin=AdminState.IN,
        generation=generation,
        suspect=record.suspect and health is Health.UP,
        reason="restore requested",
        evidence=(),
    )


def _with_each_tier(
    member: Member, tiers: tuple[Tier, ...], step: Callable[[TierRecord], TierRecord]
) -> Member:
    """Return the member with ``step`` applied to the record of each of these tiers."""
    return with_records(member, *(step(member.tier(tier)) for tier in set(tiers)))


def _subject(node: str, tiers: tuple[Tier, ...]) -> str:
    """Begin a sentence about these tiers, such as ``n1/hot, n1/warm are``."""
    names = ", ".join(f"{node}/{tier}" for tier in tiers) or f"no tier of {node}"
    return f"{names} {'are' if len(tiers) > 1 else 'is'}"


# --- The placement of disks (decision 0076) -------------------------------------------------------


def disk_read_only(tier_map: TierMap, command: DiskReadOnly) -> Verdict:
    """Record whether a member's disk is read-only."""
    member = _up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    record = replace(member.tier(Tier.COLD), is_read_only=command.is_read_only)
    if record == member.tier(Tier.COLD):
        return noop(f"the map has that of {member.id}/cold already")
    return done(with_member(tier_map, with_records(member, record)))


def disk_unplaced(tier_map: TierMap, command: DiskUnplaced) -> Verdict:
    """Stop counting a member as one of the copies of its slots, unless too few disks work."""
    member = _up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not member.is_placed:
        return noop(f"{member.id}/cold has left the placement already")
    if refusal := refusal_of_unplacing(tier_map, member.id):
        return refused(f"refused by the guard: {refusal}")
    after = with_member(tier_map, replace(member, unplaced_in=tier_map.version + 1))
    return done(after, f"{member.id}/cold has {_UNPLACED}")


def disk_placed(tier_map: TierMap, command: DiskPlaced) -> Verdict:
    """Count a member as one of the copies of its slots again, which releases its stand-ins."""
    member = present_member(tier_map, command.node)
    if isinstance(member, Verdict):
        return member
    if member.is_placed:
        return noop(f"{member.id}/cold is in the placement already")
    # The member was complete when it proposed this, but may not be under any later map:
    #   1. X has all its entries, and proposes DiskPlaced.
    #   2. Its disk fails again, or it restarts, falls out of sync, or gains slots.
    #   3. DiskPlaced is committed. Unchecked, the stand-ins would drop entries that X lacks.
    if command.known != tier_map.version:
        return stale(f"the map has version {tier_map.version}, not {command.known}")
    if not (member.serves and has_working_disk(member)):
        return stale(f"{member.id}/cold is not in service")
    after = with_member(tier_map, replace(member, unplaced_in=0))
    return done(after, f"{member.id}/cold is {_PLACED}")


def _with_drained_disks_unplaced(tier_map: TierMap, version: int) -> TierMap:
    """Stop counting drained and draining disks as replicas, as far as the guard allows.

    A member that is drained as a whole needs no stand-ins, because it hands its slots over.
    """
    for member in tier_map.present:
        is_drained = member.tier(Tier.COLD).admin is not AdminState.IN and member.has_usable
        if is_drained and member.is_placed and not refusal_of_unplacing(tier_map, member.id):
            tier_map = with_member(tier_map, replace(member, unplaced_in=version))
    return tier_map


# --- Replication, and planned moves of keys, which copy first whatever `replicas` says -----------
#
# A new member backfills: it receives copies of its keys, and owns them once it has them all.
#
# Independently of its lifecycle, a replica is in one of three states towards each owner:
#
#     in sync --ReplicaOutOfSync--> out of sync --ReplicaInSync, or the owner dies--> catching up
#        ^---------------------- NodeBackfilled, or the replica restarts ------------------'
#
# Until the replica has caught up, the next node on the preference list is a temporary replica.
#
# When members join or leave for good, keys move between the other members too
# (`cluster/protocol/routing.py`). ``old_ring`` keeps them with their old owners until the new
# owners have copies:
#
#     placed --a member is new, LEFT, or changes weight or domain--> old_ring --Rebalanced--> placed
#
# Rebalanced also ends the backfill of the new members.
#
# In a planned exit (a clean stop, or a drain of all tiers), a member is LEAVING: it owns its keys
# until other members have copies, and HandedOver is committed.


def node_backfilled(tier_map: TierMap, command: NodeBackfilled) -> Verdict:
    """End a member's backfill or catching up, unless the member may have missed writes since."""
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not member.backfilling and not member.catching_up:
        return noop(f"{member.id} serves already")
    # The member was complete when it proposed this, but may not be now:
    #   1. C has received all its entries, and proposes NodeBackfilled.
    #   2. Before that is committed, an owner loses touch with C, and ReplicaOutOfSync is committed.
    #   3. That owner acknowledges writes that C does not get.
    #   4. NodeBackfilled is committed. Unchecked, C would own those keys with their older values.
    # If keys have changed owner instead, their replicas may have started over (`ReplicaState`).
    if member.out_of_sync_version > command.known:
        return stale(
            f"{member.id} was cut off from an owner in version {member.out_of_sync_version}"
        )
    if tier_map.ring_version > command.known:
        return stale(_OWNERS_CHANGED.format(tier_map.ring_version))
    after = with_member(tier_map, replace(member, backfilling=False, catching_up=()))
    return done(after, f"{member.id} {'serves' if member.backfilling else 'has caught up'}")


def rebalanced(tier_map: TierMap, command: Rebalanced) -> Verdict:
    """End a rebalance: switch to the new ring, and let the new members serve.

    The command is stale if a member or the ring has changed since the proposer saw that all copies
    were complete.
    """
    if not tier_map.old_ring:
        return noop("all keys are already placed by the current ring")
    late = next((m.id for m in tier_map.members if m.changed_in > command.known), None)
    if late is not None:
        return stale(f"{late} has changed since version {command.known}")
    if tier_map.ring_version > command.known:
        return stale(_OWNERS_CHANGED.format(tier_map.ring_version))
    placed = {node for node, *_ in tier_map.old_ring}
    members = tuple(
        m if m.id in placed else replace(m, backfilling=False) for m in tier_map.members
    )
    after = replace(tier_map, old_ring=(), members=members)
    return done(after, "keys are placed among the present members")


def handed_over(tier_map: TierMap, command: HandedOver) -> Verdict:
    """Release leaving members from their slots, if the remaining members have all their entries."""
    after = tier_map
    serving = set[str]()  # the named members that still serve
    for node, incarnation in ((command.node, command.incarnation), *command.along):
        member = _member_to_hand_over(tier_map, node, incarnation, command.stops)
        if isinstance(member, Verdict):
            return member
        stopping = member.stopping or command.stops  # its NodeStopping may have been lost
        keeps = node in command.keeping
        released = replace(member, handed_over=True, stopping=stopping, keeps_last_copies=keeps)
        after = with_member(after, released)
        if member.serves:
            serving.add(member.id)
    who = command.node + (f" and {len(command.along)} more" if command.along else "")
    if not serving:  # members that own no keys have nothing to hand over
        return done(after, f"{who} is leaving")
    others = after.serving
    if not others:
        return stale("no other member is serving")
    if any(serving.intersection(m.out_of_sync) for m in others):
        return stale(f"writes of {who} do not reach all others")
    marked_in = (max(m.out_of_sync_version, m.unplaced_in) for m in others)
    newest = max(tier_map.ring_version, *marked_in)
    if newest > command.known:
        return stale(_OWNERS_CHANGED.format(newest))
    # Without replicas, the next owners have copies only for as long as the member is leaving:
    #   1. A is drained. B has copied its entries, and A proposes this.
    #   2. A is restored, so B gives them up. A is drained again, and B begins anew.
    #   3. The proposal is committed. Unchecked, B would own the keys without their entries.
    if tier_map.copies == 1:
        for member in tier_map.serving:
            is_interrupted = member.changed_in > command.known or not member.is_leaving
            if member.id in serving and is_interrupted:
                return stale(f"the next owners may lack entries of {member.id}")
    return done(after, f"others have the keys of {who}")


def _member_to_hand_over(
    tier_map: TierMap, node: str, incarnation: str, stops: bool
) -> Member | Verdict:
    """Return the member, or a verdict if this incarnation has no handover to complete."""
    member = tier_map.member(node)
    if member is None:
        return unknown(node)
    if member.incarnation != incarnation or member.state is not NodeState.UP:
        return stale(f"{member.id} has joined as {member.incarnation}, and is {member.state}")
    if member.lifecycle is MemberState.HANDED_OVER:
        return noop(f"{member.id} has handed over already")
    if not stops and not member.is_going:
        return stale(f"{member.id} is in service again")
    return member


def replica_out_of_sync(tier_map: TierMap, command: ReplicaOutOfSync) -> Verdict:
    """Record that an owner cannot reach a replica, so that writes stop waiting for that replica."""
    member = _replica_of_proposer(tier_map, command)
    if isinstance(member, Verdict):
        return member
    if command.by in member.out_of_sync:
        return noop(f"{member.id} is already out of sync with {command.by}")
    out_of_sync = replace(member, out_of_sync=tuple(sorted((*member.out_of_sync, command.by))))
    return done(
        with_member(tier_map, out_of_sync),
        f"{member.id} is not replicating the keys of {command.by}",
    )


def replica_in_sync(tier_map: TierMap, command: ReplicaInSync) -> Verdict:
    """Record that an owner reaches a replica again. The replica starts catching up."""
    member = _replica_of_proposer(tier_map, command)
    if isinstance(member, Verdict):
        return member
    if command.by not in member.out_of_sync:
        return noop(f"{member.id} is not out of sync with {command.by}")
    # The temporary replica must stay until this replica has caught up:
    #   1. The owner acknowledges writes that only it and the temporary replica have.
    #   2. The replica returns, without entries. The temporary replica would drop its copies.
    #   3. The owner dies before the backfill, and keys that had two copies are lost.
    out_of_sync = tuple(a for a in member.out_of_sync if a != command.by)
    catching_up = tuple(sorted((*member.catching_up, command.by)))
    in_sync = replace(member, out_of_sync=out_of_sync, catching_up=catching_up)
    return done(
        with_member(tier_map, in_sync), f"{member.id} is replicating the keys of {command.by}"
    )


def visit(tier_map: TierMap, command: Visit) -> Verdict:
    """Record the slots for which a member is a guest (a temporary extra replica).

    If an outdated command arrives late, the member corrects the map with another command.
    """
    member = _up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.visits == command.slots:
        return noop(f"{member.id} visits those slots already")
    if not member.may_visit:
        return stale(f"{member.id} does not serve, or is out of sync")
    after = with_member(tier_map, replace(member, visits=command.slots))
    return done(after, f"{member.id} visits {len(command.slots)} slots")


def _replica_of_proposer(
    tier_map: TierMap, command: ReplicaOutOfSync | ReplicaInSync
) -> Member | Verdict:
    """Return the replica that the command names, or a rejection.

    Owner and replica must be two different UP members with the named incarnations.
    """
    replica = _up_member(tier_map, command.node, command.incarnation)
    if isinstance(replica, Verdict):
        return replica
    owner = _up_member(tier_map, command.by, command.by_incarnation)
    if isinstance(owner, Verdict):
        return owner
    return stale(f"{replica.id} cannot be out of sync with itself") if replica is owner else replica


def _up_member(tier_map: TierMap, node: str, incarnation: str) -> Member | Verdict:
    """Return the member if it is UP with this incarnation, and otherwise a rejection."""
    member = tier_map.member(node)
    if member is None or member.state is not NodeState.UP:
        return stale(f"{node or 'nobody'} is not a member that is UP")
    return current_member(tier_map, node, incarnation)


def normalize_replicas(before: TierMap, after: TierMap, version: int) -> TierMap:
    """Derive what a change of the map means for replication.

    This decides which members must backfill or catch up, which disks leave the placement, and
    whether a rebalance begins. ``version`` is the version that ``after`` will get.

    If no member serves, there is no source to copy from, so backfilling members serve at once.
    """
    earlier = {m.id: m for m in before.members}
    joined = {m.id for m in after.members if _starts_afresh(earlier.get(m.id), m)}
    back = tuple(_end_hand_over(earlier.get(m.id), m, joined) for m in after.members)
    is_still_up = {m.id: m.state is NodeState.UP and m.id not in joined for m in back}
    members = tuple(
        _with_replication_state(earlier.get(m.id), m, m.id in joined, is_still_up, version)
        for m in back
    )
    if not any(m.serves for m in members):
        # A member that serves as soon as it joins may keep its disk (`_valid_disk`).
        members = tuple(
            replace(m, backfilling=False, emptied_in=(was if m.id in joined else m).emptied_in)
            for was, m in zip(back, members, strict=True)
        )
    after = replace(after, members=members, old_ring=_old_ring(before, after, members))
    return _with_drained_disks_unplaced(after, version)


def _old_ring(before: TierMap, after: TierMap, members: tuple[Member, ...]) -> Places:
    """Return the ring that stays in force until all members have their entries of the new ring.

    The result is empty if the rings are equal, or if no member of the old ring serves.
    """
    ring = after.old_ring or before.new_ring
    placed = {node for node, *_ in ring}
    is_served = any(m.serves and m.id in placed for m in members)
    return ring if is_served and ring != after.new_ring else ()


def _end_hand_over(was: Member | None, member: Member, joined: set[str]) -> Member:
    """Clear ``handed_over`` if the member has restarted, or one of its tiers is usable again.

    Args:
        was: The member in the previous map.
        member: The member in the new map.
        joined: The ids of the members whose replication state is reset (`_starts_afresh`).
    """
    is_back = member.has_usable and not (was is not None and was.has_usable) and not member.stopping
    if member.handed_over and (member.id in joined or is_back):
        return replace(member, handed_over=False)
    return member


def _starts_afresh(was: Member | None, member: Member) -> bool:
    """Return whether to reset a member's replication state: on a new incarnation, or when LEFT."""
    is_same = was is not None and was.incarnation == member.incarnation
    return not is_same or member.state is NodeState.LEFT


def _begins_backfill(was: Member | None, member: Member) -> bool:
    return member.has_tier and (was is None or _starts_afresh(was, member) or not was.has_tier)


def _with_backfills(before: TierMap, after: TierMap) -> TierMap:
    """Mark the members that begin to backfill, before reports are judged."""
    # Otherwise they would seem to serve for that moment:
    #   1. A is DOWN. B is reported too, but the guard keeps it UP.
    #   2. A joins, empty. That makes room for B to go DOWN, with the only copies of their entries.
    if before.is_stopped or after.is_stopped:
        return after
    members = (
        replace(m, backfilling=True) if _begins_backfill(before.member(m.id), m) else m
        for m in after.members
    )
    return replace(after, members=tuple(members))


def _with_replication_state(
    was: Member | None, member: Member, is_fresh: bool, is_still_up: dict[str, bool], version: int
) -> Member:
    """Update one member's replication fields after a change of the map.

    A member starts to backfill when it joins, or regains a readable tier. When an owner dies or
    restarts, its out-of-sync replicas move to ``catching_up``: they still lack its entries.
    ``is_still_up`` says for each member whether it is UP with an unchanged incarnation.
    """
    begins = _begins_backfill(was, member)
    owners = (
        () if is_fresh else sorted(is_still_up.keys() & {*member.out_of_sync, *member.catching_up})
    )
    out_of_sync = tuple(a for a in owners if a in member.out_of_sync and is_still_up[a])
    is_newly_out_of_sync = bool(set(out_of_sync) - set(was.out_of_sync if was is not None else ()))
    return replace(
        member,
        backfilling=member.has_tier and (begins or member.backfilling),
        out_of_sync=out_of_sync,
        catching_up=tuple(a for a in owners if a not in out_of_sync),
        out_of_sync_version=version if is_newly_out_of_sync else member.out_of_sync_version,
        emptied_in=version if begins else member.emptied_in,
        visits=member.visits if member.may_visit and not begins else (),
    )


# --- A stop of the whole cluster (decision 0045) --------------------------------------------------
#
#     running --StopCluster, all UP members are stopping, or AwaitDisks--> stopped
#        ^--------------------------ResumeCluster----------------------------+
#
# While the cluster is stopped, members go and come, but their roles and the ring stay as they were.
# So the stop and the start are one step from one running map to the next. Members that bring their
# disks continue as if nothing had happened; the other members are treated as if they had crashed.


def node_stopping(tier_map: TierMap, command: NodeStopping) -> Verdict:
    """Record that a member was asked to stop. A serving member serves on until its handover."""
    member = _up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.stopping:
        return noop(f"{member.id} is already stopping")
    return done(with_member(tier_map, replace(member, stopping=True)), f"{member.id} is stopping")


def stop_cluster(tier_map: TierMap) -> Verdict:
    """Stop the cluster on an operator's order, and mark each UP member as stopping."""
    if tier_map.stop.ordered and all(m.stopping for m in tier_map.up):
        return noop("the cluster is already stopping")
    after = _stopped(tier_map)
    members = tuple(replace(m, stopping=m.state is NodeState.UP) for m in after.members)
    stop = replace(after.stop, ordered=tier_map.version + 1)
    return done(replace(after, members=members, stop=stop), "the cluster is stopping")


def await_disks(tier_map: TierMap, command: AwaitDisks) -> Verdict:
    """Record a cluster stop that the members could not commit before they exited."""
    if tier_map.is_stopped:
        return noop(tier_map.why_stopped)
    if tier_map.ring_version > command.known:
        return stale(_OWNERS_CHANGED.format(tier_map.ring_version))
    return done(_stopped(tier_map))


def _stopped(tier_map: TierMap) -> TierMap:
    """Return the map with a cluster stop that begins in the next version, unless one is in force.

    Each member that holds entries records its incarnation in ``disk_of``, so that the next start
    waits for its disk.
    """
    if tier_map.is_stopped:
        return tier_map
    members = (replace(m, disk_of=m.incarnation if m.has_tier else "") for m in tier_map.members)
    return replace(tier_map, members=tuple(members), stop=ClusterStop(tier_map.version + 1))


def _must_stop_first(after: TierMap) -> bool:
    """Return whether a cluster stop must be recorded before members are marked DOWN.

    That is so if all members that are still UP in the resulting map ``after`` are stopping.
    """
    # No member can take over, so the disks must be awaited. If the members went DOWN first:
    #   1. A and B are stopping. C is held up for a moment, and they vote it out.
    #   2. The cluster stops without C, which gives up its entries. They may be the only copies.
    return not after.is_stopped and all(m.stopping for m in after.up)


def node_saved(tier_map: TierMap, command: NodeSaved) -> Verdict:
    """Record what a member has saved to disk during a cluster stop."""
    member = _up_member(tier_map, command.node, command.incarnation)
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
    after = _with_complete(replace(tier_map, stop=stop), member.id, command.complete_in)
    return done(after, f"{member.id} has closed its disk")


def _with_complete(tier_map: TierMap, node: str, complete_in: int) -> TierMap:
    """Record that a member had all its entries when the cluster stopped.

    The claim counts only if ``complete_in`` is the last map version before the stop.
    """
    stop = tier_map.stop
    if node not in stop.served or complete_in + 1 != stop.since:
        return tier_map
    return replace(tier_map, stop=replace(stop, complete=tuple(sorted({*stop.complete, node}))))


def resume_cluster(tier_map: TierMap, command: ResumeCluster) -> Verdict:
    """End a cluster stop. Members with valid disks keep their roles; other UP members backfill."""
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
    """Give up the disk of a member that is not back: writes will now make that disk outdated."""
    if member.state is NodeState.UP:
        return member
    reason = "not back in time when the cluster started" if member.disk_of else member.reason
    return _taken_out(replace(member, disk_of=""), member.state, reason)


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
        is_one_fault(tier_map, lacking) or _have_others_saved(tier_map, present, lacking)
    )
    if tier_map.copies == 1 or not (has_copies or _are_others_complete(tier_map, members)):
        return members
    return tuple(replace(m, disk_of="") if m.has_crashed else m for m in members)


def _with_whole_members(tier_map: TierMap, members: tuple[Member, ...]) -> tuple[Member, ...]:
    """Mark the members that kept all their entries through a stop in which other members crashed.

    Their replicas are better copies than the ledgers of the crashed owners, because they include
    the entries that are not persistent (`maintenance/restart.py`).
    """
    has_crashed = any(m.disk_of and m.has_crashed for m in members)
    complete = tier_map.stop.complete if has_crashed else ()
    whole = {m.id for m in members if m.id in complete and _has_its_replicas(m)}
    version = tier_map.version + 1
    return tuple(replace(m, whole_in=version if m.id in whole else 0) for m in members)


def _have_others_saved(tier_map: TierMap, present: list[Member], lacking: list[Member]) -> bool:
    """Return whether every member outside ``lacking`` has reported saving its disk.

    If so, it does not matter how many votes the lacking members have. Without such reports it does,
    because the replicas on a disk that was closed without a quorum may be invalid.
    """
    saved = {(report.node, report.incarnation) for report in tier_map.stop.saved}
    unreported = {m.id for m in present if (m.id, m.disk_of) not in saved}
    return unreported <= {m.id for m in lacking}


def _are_others_complete(tier_map: TierMap, members: tuple[Member, ...]) -> bool:
    """Return whether exactly one member, host or zone lacks a complete disk after the stop.

    Only the members that served until the stop are considered, and some of them must be complete.
    Members that were out by then do not matter: others had taken their places.
    """
    stop = tier_map.stop
    served = [m for m in members if m.id in stop.served]
    lacking = [m for m in served if m.id not in stop.complete or not _has_its_replicas(m)]
    return _is_one_of_several(lacking, served)


def _has_its_replicas(member: Member) -> bool:
    """Whether the member can read the disk that it has saved, and was in sync with all owners."""
    is_behind = member.has_crashed or member.out_of_sync or member.catching_up
    return bool(member.disk_of) and member.tier(Tier.COLD).is_readable and not is_behind


def _is_one_of_several(some: list[Member], members: list[Member]) -> bool:
    """Whether ``some`` are within one member, host or zone, and ``members`` are not."""
    return any(
        len(set(map(level, some))) == 1 and len(set(map(level, members))) > 1
        for level in map(attrgetter, ("id", "machine", "domain"))
    )


def _without_incarnation(member: Member) -> Member:
    return replace(member, incarnation="")


def normalize_stop(before: TierMap, after: TierMap, version: int) -> TierMap:
    """Derive the consequences of a change, for a running or a stopped cluster.

    A running cluster updates its replication state, and stops once all UP members are stopping. A
    stopped cluster keeps its ring; its stopping members go DOWN together once all have saved.
    """
    if not after.is_stopped:
        after = normalize_replicas(before, after, version)
        if not after.up or not all(m.stopping for m in after.up):
            return after
        after = _stopped(replace(after, version=version - 1))
    elif before.is_stopped:
        after = replace(after, old_ring=before.ring if before.ring != after.new_ring else ())
    if not before.is_stopped:
        after = replace(after, stop=replace(after.stop, served=tuple(m.id for m in before.serving)))
    earlier = {m.id: m for m in before.members}
    are_done = all(after.stop.report_of(m) for m in after.members if m.stopping)
    members = (
        _taken_out(m, NodeState.DOWN, STOPPED) if m.stopping and are_done else m
        for m in after.members
    )
    return replace(
        after,
        members=tuple(_while_stopped(earlier.get(m.id), m, after.has_ledgers) for m in members),
    )


def _while_stopped(was: Member | None, member: Member, has_ledgers: bool) -> Member:
    """Correct a member's record for the rules that apply during a cluster stop.

    Going DOWN with a valid disk does not complete a drain, which continues after the resumption. A
    disk stops being valid when the cold tier becomes unreadable or changes its generation, or the
    member is removed. A failed disk may still have a valid ledger.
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


# --- Ledgers (decision 0061) ----------------------------------------------------------------------


def use_ledgers(tier_map: TierMap) -> Verdict:
    if tier_map.has_ledgers:
        return noop("the members keep ledgers already")
    return done(replace(tier_map, has_ledgers=True), "the members keep ledgers")


def void_ledger(tier_map: TierMap, command: VoidLedger) -> Verdict:
    """Mark a member's ledger as untrusted if it was last written under ``known`` or earlier.

    A late duplicate of the command does not affect a ledger whose header names a newer map version.
    """
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if command.known > tier_map.version:
        return stale(f"the map has version {tier_map.version}, not {command.known}")
    if command.known <= member.ledger_void_until:
        return noop(f"the ledger of {member.id} is void already")
    after = with_member(tier_map, replace(member, ledger_void_until=command.known))
    return done(after, f"{member.id} goes on without its ledger")


# --- Quotas ---------------------------------------------------------------------------------------


def limit_namespace(tier_map: TierMap, command: LimitNamespace) -> Verdict:
    limits = dict(tier_map.quotas) | {command.namespace: command.limit_bytes}
    quotas = tuple(sorted(quota for quota in limits.items() if quota[1]))
    if quotas == tier_map.quotas:
        return noop("the quota is unchanged")
    if len(quotas) > MAX_QUOTAS:
        return refused(f"at most {MAX_QUOTAS} namespaces can have a limit: remove one first")
    return done(replace(tier_map, quotas=quotas), "the quota has changed")


# --- Voters ---------------------------------------------------------------------------------------
#
#     none --ChangeVoters--> waiting --VoterReady of a majority of the resulting voters--> changed
#       ^-----------------------+ ChangeVoters back, or RemoveNode of a member that it needs
#
# The autopilot begins a change with OfferVote, and cancels it with AbandonStep (decision 0085).
#
# The last VoterReady ends the current Raft log, and the new voters start a new one
# (raft/groups.py). So does RecoverVoters, which one node commits alone, and ResolveSplitBrain, when
# two such recoveries have met (decision 0027).


def change_voters(tier_map: TierMap, command: ChangeVoters) -> Verdict:
    """Apply an operator's request to add or remove a voter.

    The request replaces any pending step of the autopilot. The autopilot is turned off if it could
    undo the operator's choice.
    """
    pending = tier_map.voter_change
    autopilot = tier_map.autopilot
    manual = replace(tier_map, voter_change=NO_CHANGE) if pending.is_automatic else tier_map
    verdict = _begin_or_cancel(manual, command)
    says_no = not command.raft and manual.voter_change.learner != command.node
    if verdict.code is OutcomeCode.NOOP:  # unless the autopilot has yet to learn of this choice
        is_growing = not autopilot.is_off and 0 < len(tier_map.raft_voters) < growth.ENOUGH_VOTERS
        if is_growing and (says_no or command.node == autopilot.second):
            verdict = done(manual, verdict.reason)
    if verdict.after is None:
        return verdict
    autopilot = AUTOPILOT_OFF if says_no or autopilot.is_off else AUTOPILOT_IDLE
    return done(replace(verdict.after, autopilot=autopilot), verdict.reason)


def offer_vote(tier_map: TierMap, command: OfferVote) -> Verdict:
    """Begin the autopilot's next step, if it is this member's turn."""
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not command.raft or member not in growth.next_in_line(tier_map):
        return stale(f"{member.id} is not next in line for a vote")
    change = VoterChange(tier_map.version + 1, member.id, command.raft, is_automatic=True)
    return done(replace(tier_map, voter_change=change), f"{member.id} has offered to vote")


def abandon_step(tier_map: TierMap, command: AbandonStep) -> Verdict:
    """Cancel the autopilot's pending change. If it has made a second voter, take that vote back."""
    if not command.since or command.since != growth.unfinished_since(tier_map):
        return stale("the autopilot has moved on")
    if not (second := tier_map.autopilot.second):
        return done(replace(tier_map, voter_change=NO_CHANGE), "the change was canceled")
    change = VoterChange(tier_map.version + 1, second, is_automatic=True)
    after = replace(tier_map, voter_change=change, autopilot=AutopilotState(second=second))
    return done(after, f"{second} will lose its vote, because no third voter has followed")


def _begin_or_cancel(tier_map: TierMap, command: ChangeVoters) -> Verdict:
    """Begin or cancel a change of the voters. `voter_ready` completes the change."""
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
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
    """Why the pending change would leave an unworkable set of voters; empty if it is allowed."""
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
    """Record whether a future voter can vote, and change the voters once enough of them can."""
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
    """Carry out the pending change of voters.

    The autopilot adds a second voter only while a third stands by. Otherwise the member that has
    just proved able to vote becomes that standby.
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
    return done(changed, _voters_text(changed))


def _are_enough_ready(waiting: TierMap) -> bool:
    """Whether a majority of the future voters can vote, including the new voter if there is one."""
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
    """Make this history supersede the other one of a split brain. All members rejoin empty."""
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
    """Begin a new log, far above version ``past``, so that all nodes and clients prefer its maps.

    All members but the ``survivors`` go DOWN, and lose their entries.
    """
    version = past + FORCED_RECONFIGURATION_GAP
    members = tuple(m if m.id in survivors else _abandoned(m, why) for m in tier_map.members)
    after = replace(tier_map, members=members, recovered_in=version, recovery=recovery)
    return done(_with_new_voters(after, version), _voters_text(after))


def _abandoned(member: Member, why: str) -> Member:
    """Mark a member that a forced reconfiguration leaves behind: not UP, and its disk invalid."""
    member = replace(member, disk_of="")
    return _taken_out(member, NodeState.DOWN, why) if member.state is NodeState.UP else member


def _with_new_voters(tier_map: TierMap, since: int) -> TierMap:
    """Record that the voters start a new Raft log at ``since``, which ends any pending change."""
    return replace(tier_map, voters_since=since, first_voters=(), voter_change=NO_CHANGE)


def _voters_text(tier_map: TierMap) -> str:
    return f"the voters are {', '.join(m.id for m in tier_map.voters)}"


# --- The guard ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Guard:
    """Refuses changes that take too many tiers of one class (hot, warm, cold) out of service.

    ``max_unavailable`` is the share that may be out, 0 to 1. It comes from the map and not from
    local settings: members with different limits would disagree about the map.

    The rules apply to each class in which the change makes another tier unavailable. A tier is
    unavailable when it is read-only, or it or its node is not usable; LEFT members do not count.

    1. At most ``max(1, floor(members * max_unavailable))`` tiers of the class are unavailable.
    2. If more than one is, their weights are at most ``max_unavailable`` of all weights. So the
       survivors get at most ``1 / (1 - max_unavailable)`` times their share of the load (1.5 times
       by default), however unequal the nodes are.
    3. Planned work, which can wait, leaves at least one usable tier in the cluster.

    The first two do not apply while all of those tiers are in one host or zone: `is_one_fault`.

    For planned work they leave out the failed disks that other members stand in for:
    `_written_off`.

    A slow tier has a stricter rule: `refusal_of_slow`. Whether other members may stand in for a
    disk is decided by `refusal_of_unplacing`.
    """

    max_unavailable: float = DEFAULT_MAX_UNAVAILABLE

    def __post_init__(self) -> None:
        if not 0 <= self.max_unavailable <= 1:
            raise ValueError(f"max_unavailable is {self.max_unavailable}; 0 to 1")

    @classmethod
    def of(cls, tier_map: TierMap) -> Guard:
        """Return the guard with the limit that the map's cluster has agreed on."""
        return cls(tier_map.max_unavailable)

    def allowed_out(self, members: int) -> int:
        """How many tiers of a class may be out in a cluster with this number of members."""
        return max(1, math.floor(members * self.max_unavailable + _ROUNDING))

    def refusal(self, before: TierMap, after: TierMap, *, is_planned: bool = False) -> str:
        """Check the step from one map to the next against the guard's rules.

        Args:
            before: The current map.
            after: The map that the command would produce.
            is_planned: The step is maintenance, such as a drain, and not a failure.

        Returns:
            The reason to refuse the step; empty if the step is allowed.
        """
        reasons = (self._refusal_in(tier, before, after, is_planned) for tier in TIERS)
        found = next((reason for reason in reasons if reason), "")
        return found or (_refusal_of_last_tier(before, after) if is_planned else "")

    def _refusal_in(self, tier: Tier, before: TierMap, after: TierMap, is_planned: bool) -> str:
        """Check rules 1 and 2 for one class of tiers; empty if the step is allowed."""
        were_out = unavailable(before, tier)
        are_out = unavailable(after, tier)
        if not set(are_out) - set(were_out):
            return ""
        members = after.present
        if is_planned and tier is Tier.COLD:
            are_out = tuple(node for node in are_out if node not in _written_off(after))
        if is_one_fault(after, [m for m in members if m.id in are_out]):
            return ""
        allowed = self.allowed_out(len(members))
        if len(are_out) > allowed:
            return _too_many_out_text(tier, were_out, len(members), allowed)
        share = _weight_share(members, are_out)
        if len(are_out) > 1 and share > self.max_unavailable + _ROUNDING:
            return (
                f"{share:.0%} of the weight of all {tier} tiers would be out; "
                f"max_unavailable allows {self.max_unavailable:.0%}"
            )
        return ""


def _written_off(tier_map: TierMap) -> set[str]:
    """Return the members whose failed disks do not count against planned maintenance.

    Other members stand in for these disks, and enough working disks remain for all copies.
    """
    working = [m for m in tier_map.present if m.is_placed and has_working_disk(m)]
    if len(working) < tier_map.copies:
        return set()
    return {m.id for m in tier_map.up if not (m.is_placed or _is_healthy(m.tier(Tier.COLD)))}


def refusal_of_unplacing(tier_map: TierMap, node: str) -> str:
    """Check whether other members may take over the copies of a member's disk.

    At least half of all disks must be left to take its copies, unless the missing ones are a single
    fault. Otherwise the copies would overload the few disks that work, or have nowhere to go.

    Returns:
        The reason to keep the disk in the placement; empty if the disk may leave it.
    """
    present = tier_map.present
    missing = [m for m in present if m.id == node or not (m.is_placed and has_working_disk(m))]
    if 2 * len(missing) <= len(present) or is_one_fault(tier_map, missing):
        return ""
    return f"only {len(present) - len(missing)} of {len(present)} disks could take its copies"


def _is_healthy(record: TierRecord) -> bool:
    return record.health is Health.UP and not (record.suspect or record.is_read_only)


def is_one_fault(tier_map: TierMap, members: Sequence[Member]) -> bool:
    """Return whether losing all these members counts as a single fault, however many they are.

    That is so if they share a host or zone that has fewer than half of the lease grantors, so that
    the cluster can do without that host or zone.
    """
    ids = tier_map.grantors
    grantors = [m for m in tier_map.members if m.id in ids]
    for level in attrgetter("machine"), attrgetter("domain"):
        shared = set(map(level, members))
        if len(shared) == 1 and 2 * sum(level(m) in shared for m in grantors) < len(ids):
            return True
    return False


def refusal_of_slow(tier_map: TierMap, ref: TierRef) -> str:
    """Check whether a slow tier may be taken out of service.

    A slow tier is better than none. It is taken out only if all other tiers of its class are in
    service, and at least two remain. A backfilling member counts as out, because the slow tier may
    have the only copies of entries that the member lacks. Members on the slow tier's host may share
    its disk, and are ignored if the cluster can do without that host.

    Returns:
        The reason to keep the tier in service; empty if the tier may be taken out.
    """
    slow = tier_map.member(ref.node)
    same_host = [m for m in tier_map.present if slow is not None and m.machine == slow.machine]
    ignored = {m.id for m in same_host} if is_one_fault(tier_map, same_host) else {ref.node}
    others = [member for member in tier_map.present if member.id not in ignored]
    for member in others:
        if lack := _why_no_substitute(member, ref.tier):
            return (
                f"{member.id}/{ref.tier} is {lack}; a slow tier stays in service unless all "
                "others are"
            )
    if len(others) < MIN_OTHER_TIERS:
        return f"fewer than {MIN_OTHER_TIERS} other {ref.tier} tiers would be left"
    return ""


def _why_no_substitute(member: Member, tier: Tier) -> str:
    """Why this member's tier cannot take over from a slow tier; empty if it can."""
    if not is_available(member, tier):
        return "already out"
    if member.tier(tier).suspect:
        return "failing"
    return "still backfilling" if member.backfilling else ""


def is_available(member: Member, tier: Tier) -> bool:
    """Whether new work may be placed on this tier of this member."""
    record = member.tier(tier)
    return member.state is NodeState.UP and record.is_usable and not record.is_read_only


def unavailable(tier_map: TierMap, tier: Tier) -> tuple[str, ...]:
    """Return the ids of the members, except LEFT ones, whose tier of this class is unavailable."""
    return tuple(m.id for m in tier_map.present if not is_available(m, tier))


def _weight_share(members: Sequence[Member], out: tuple[str, ...]) -> float:
    """Return the fraction of the total weight that the members in ``out`` have (rule 2)."""
    return sum(m.weight for m in members if m.id in out) / sum(m.weight for m in members)


def _too_many_out_text(tier: Tier, were_out: tuple[str, ...], members: int, allowed: int) -> str:
    verb = "is" if len(were_out) == 1 else "are"
    named = listed(f"{node}/{tier}" for node in were_out)
    already = f"{len(were_out)} of {members} {tier} tiers {verb} already out"
    return f"{already} ({named}); max_unavailable allows {allowed}"


def _refusal_of_last_tier(before: TierMap, after: TierMap) -> str:
    """Check the guard's rule 3; empty unless the step removes the cluster's last usable tier."""
    if _count_usable(after) or not _count_usable(before):
        return ""
    return "no usable tier would be left in the whole cluster"


def _count_usable(tier_map: TierMap) -> int:
    return sum(is_available(m, tier) for m in tier_map.members for tier in TIERS)
