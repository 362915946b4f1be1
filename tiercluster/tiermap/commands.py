"""The commands that change the tier map, each of which is safe to deliver late or twice.

Each carries a unique ``id``, its proposer ``by`` and the proposer's wall clock ``time`` (evidence,
never input). A command that was applied before, or whose condition no longer holds, changes
nothing.

A new command needs its class here, its name in `Command`, and its rule in `machine`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from tiercluster.common.codec import Range, Size

from .types import (
    DEFAULT_MAX_UNAVAILABLE,
    DEFAULT_REPLICAS,
    MAX_MEMBERS,
    MAX_REPLICAS,
    TIERS,
    Address,
    Count,
    DomainName,
    Evidence,
    Id,
    Loss,
    Name,
    Namespace,
    NodeId,
    NodeIds,
    Reason,
    Secret,
    Share,
    Slots,
    Tier,
    TierRef,
    Voters,
    WallTime,
    Weight,
    Whereabouts,
)

Tiers = Annotated[tuple[Tier, ...], Size(len(TIERS))]
Incarnations = Annotated[tuple[tuple[NodeId, Id], ...], Size(MAX_MEMBERS)]  # with their members


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandHeader:
    """The fields that every command carries."""

    id: Id
    by: Name
    time: WallTime = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeJoined(CommandHeader):
    """Reports that a node has started, restarted, or returned after it was marked DOWN.

    The node's entries in memory are invalidated. Those on its disk stay valid only if no other node
    has taken over their keys since ``saved_incarnation``. That is so if the stopped cluster awaits
    that disk, or if the map still shows that incarnation as serving. If the same process has run on
    since that incarnation, the entries in memory stay valid too.

    Attributes:
        expected: The node's incarnation in the map, or "" for none. The command is stale otherwise.
        saved_incarnation: The incarnation that closed the node's disk cleanly, or that wrote the
            persistent entries on it.
        has_crashed: The disk was not closed cleanly, so only its persistent entries are valid.
        complete_version: As in `NodeSaved`, for a process that has run on through a cluster stop.
        voters: The configured voters, if this node is one. The map adopts the first such list. From
            then on the map decides who votes, and ``raft`` only gives a voter's address.
        hash_secret: Random bytes, which become the cluster's if this node is the first.
    """

    node: NodeId
    cluster: Name  # becomes the cluster's name if it has none yet; otherwise must match
    address: Address
    raft: Address = ""
    weight: Weight = 1.0
    expected: Name = ""
    incarnation: Id
    saved_incarnation: Name = ""
    max_unavailable: Share = DEFAULT_MAX_UNAVAILABLE  # becomes the cluster's if it is the first
    replicas: Annotated[int, Range(1, MAX_REPLICAS)] = DEFAULT_REPLICAS  # likewise
    voters: Voters = ()
    host: DomainName = ""
    zone: DomainName = ""
    has_crashed: bool = False
    complete_version: Count = 0
    hash_secret: Secret = field(default=b"", repr=False)
    declines_vote: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStopping(CommandHeader):
    """The node was asked to stop. Once all UP members are stopping, the cluster stops."""

    node: NodeId
    incarnation: Id


@dataclass(frozen=True, slots=True, kw_only=True)
class StopCluster(CommandHeader):
    """An operator asks all members to stop."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AwaitDisks(CommandHeader):
    """Records a cluster-wide stop that the members could not commit before they exited.

    The restarted cluster then waits for the members that have saved their entries to disk.

    A starting node proposes this when it finds that the last serving members exited without a
    quorum. The command is ignored if keys may have changed owner since map version
    ``known_version``.
    """

    known_version: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSaved(CommandHeader):
    """Reports that the node has closed its disk during a cluster stop.

    The stopping members go DOWN together once all of them have saved.

    Attributes:
        entries: The number of entries that were saved.
        lost: The number of entries that could not be saved.
        complete_version: The map version under which the disk has every entry of the node's slots;
            0 if entries are missing.
        is_replicated: The replicas have confirmed every change in the slots that the node owned.
    """

    node: NodeId
    incarnation: Id
    entries: Count
    lost: Count
    complete_version: Count = 0
    is_replicated: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeCluster(CommandHeader):
    """Ends a cluster stop, so that the members serve again.

    Attributes:
        since: The version in which the stop began.
        late: The members that have not returned, and whose saved entries become invalid. The
            command is rejected as stale if any other member with a valid saved disk has not
            returned.
    """

    since: Count
    late: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStopped(CommandHeader):
    """A clean stop, proposed by the node itself once it no longer serves."""

    node: NodeId
    incarnation: Id


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportUnreachable(CommandHeader):
    """Reports that ``node`` has not been heard from within the failure detector's timeout.

    The reporter ``by`` is a grantor. Reports by half of the grantors make a member DOWN.

    Attributes:
        by_incarnation: The reporter's incarnation, so that a report from before the reporter's
            restart does not count. "" skips the check.
        lost: The silence has lasted several timeouts. Such reports count even if too many members
            are out of service already.
        also: Further silent members, each judged separately.
    """

    node: NodeId
    incarnation: Id
    by_incarnation: Name = ""
    lost: bool = False
    evidence: Evidence = ()
    also: Incarnations = ()

    @property
    def about(self) -> Incarnations:
        return (self.node, self.incarnation), *self.also


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportReachable(CommandHeader):
    """Withdraws the sender's reports that ``node`` and the members in ``also`` are unreachable."""

    node: NodeId
    incarnation: Id
    also: Incarnations = ()

    @property
    def about(self) -> Incarnations:
        return (self.node, self.incarnation), *self.also


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoveNode(CommandHeader):
    """An operator removes a node permanently, which marks the node LEFT.

    The node may join again only after a Restore of all its tiers.

    Attributes:
        force: Remove the node even if it is UP.
        along: Further members to remove. The command takes effect for all members or for none.
    """

    node: NodeId
    force: bool = False
    along: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeVoters(CommandHeader):
    """An operator gives a node a vote at the address ``raft``, or removes its vote (``raft=""``).

    The request replaces any pending change, and takes effect through VoterReady. Voters change one
    at a time, so that every old majority overlaps every new majority.
    """

    node: NodeId
    raft: Address = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class VoterReady(CommandHeader):
    """Reports whether a node is ready for a pending change of the Raft voters.

    Each node that will be a voter after the change sends this. A new voter is ready once it has
    tested its disk and its connections to the voters. An existing voter is ready if it is voting
    now, and the new voter, if any, is ready.

    The change, which was requested in version ``since``, takes effect once a majority of the future
    voters is ready, including any new voter.
    """

    node: NodeId
    incarnation: Id
    since: Count
    is_ready: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class OfferVote(CommandHeader):
    """A member volunteers as a Raft voter, in a cluster that has fewer than three voters.

    If the member is next in line (`growth.py`), this begins a change as ChangeVoters does.
    """

    node: NodeId
    incarnation: Id
    raft: Address


@dataclass(frozen=True, slots=True, kw_only=True)
class AbandonStep(CommandHeader):
    """A voter cancels the automatic change of voters that began in version ``since``."""

    since: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoverVoters(CommandHeader):
    """An operator forces a reconfiguration, because a majority of the voters is lost.

    No quorum can commit this command. ``node`` applies it to its own map of version
    ``known_version``, and becomes the only voter, at ``raft``. The ``survivors`` keep their
    entries; all other members go DOWN.
    """

    node: NodeId
    raft: Address
    known_version: Count
    survivors: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolveSplitBrain(CommandHeader):
    """Ends a split brain, in which two parts of a cluster have each continued the tier map.

    The map's version is raised past both of these histories.

    Each side has missed the other's writes, so all members go DOWN and rejoin empty. The other
    history stems from another forced reconfiguration, or from the time before the voters' files
    were restored from a backup.

    Attributes:
        since: This history's `TierMap.recovery_version`. The command is stale under any other.
        known_version: The version of the other history's map.
    """

    since: Count
    known_version: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class TierFailed(CommandHeader):
    """Reports that a node has stopped using one of its tiers, so that the tier is marked DOWN.

    The command is ignored if the tier has been emptied since (its ``generation`` differs). It is
    refused if too many tiers would be out of service, and the tier is then only flagged as suspect.

    With ``is_slow``, the tier works, but much more slowly than its peers. Its node keeps
    using it until this command takes effect, and a refusal does not flag it.
    """

    ref: TierRef
    generation: Count
    reason: Reason
    evidence: Evidence = ()
    is_slow: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class TierRecovering(CommandHeader):
    """Reports that a failed tier has passed its first health probe, and is being tested further."""

    ref: TierRef
    generation: Count
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class TierRecovered(CommandHeader):
    """Reports that a failed tier has passed enough probes, for long enough, to be used again.

    The tier gets a new generation number in the same step, which invalidates its old entries,
    unless the node has found those entries intact (``keep``).

    Attributes:
        along: Further tiers of the node, each with its ``generation`` and ``keep``. The command
            takes effect for all tiers or for none.
    """

    ref: TierRef
    generation: Count
    keep: bool = False
    evidence: Evidence = ()
    along: Annotated[tuple[tuple[Tier, Count, bool], ...], Size(len(TIERS) - 1)] = ()

    @property
    def about(self) -> tuple[tuple[Tier, int, bool], ...]:
        return (self.ref.tier, self.generation, self.keep), *self.along


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskReadOnly(CommandHeader):
    """Reports that the node's disk has become read-only, or accepts writes again.

    A read-only disk counts toward the limit on tiers that are out of service, but that limit never
    causes this command to be refused.
    """

    node: NodeId
    incarnation: Id
    is_read_only: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskExcluded(CommandHeader):
    """Reports that the node's disk has stayed out of service, and no longer counts as a replica.

    Other members then store its data. The command is refused if too few working disks remain.
    """

    node: NodeId
    incarnation: Id
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskIncluded(CommandHeader):
    """Reports that the node's disk works and is complete again, and so counts as a replica.

    The disk has all entries that map version ``known_version`` assigns to it, so the members that
    stood in for the disk may drop their copies. The command is stale under any other version.
    """

    node: NodeId
    known_version: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Drain(CommandHeader):
    """An operator takes tiers of a node out of service, after their data has been moved.

    Attributes:
        force: Drain even if too many tiers would then be out of service.
        along: Further members to drain, such as the other shards of the machine. The command takes
            effect for all members or for none.
    """

    node: NodeId
    tiers: Tiers
    force: bool = False
    along: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainStalled(CommandHeader):
    """Ends the node's stalled forced drains, abandoning the data that no other node has copied.

    ``known_version`` is the version of the proposer's map. A drain that was forced later goes on.
    """

    node: NodeId
    incarnation: Id
    known_version: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Drained(CommandHeader):
    """Reports that a drain is complete: the node has moved what it could off these tiers."""

    node: NodeId
    tiers: Tiers
    incarnation: Id
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Restore(CommandHeader):
    """An operator puts tiers back into service, which ends a drain.

    A drained tier's old entries are invalidated, because its disk may have been replaced. Drained
    and failed tiers become RECOVERING and are probed again, even if they had failed so often that
    probing had stopped.

    Attributes:
        along: Further members to restore. The command takes effect for all members or for none.
    """

    node: NodeId
    tiers: Tiers
    along: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeBackfilled(CommandHeader):
    """Reports that a joining or lagging node has copied the entries it lacked, or has timed out.

    The node then counts as a full owner and replica. The command is ignored if the node has
    rejoined, or if it missed writes or keys changed owner after map version ``known_version``.
    """

    node: NodeId
    incarnation: Id
    known_version: Count
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Rebalanced(CommandHeader):
    """Ends a rebalance, so that keys are assigned to members by the new hash ring.

    As of version ``known_version``, all serving members have the entries that the new ring assigns
    to them, or the wait has timed out.
    """

    known_version: Count
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class HandedOver(CommandHeader):
    """Reports that other members have the entries of a node that is stopping or being drained.

    From now on the node owns and replicates nothing. The command is rejected as stale if the node
    has restarted or rejoined since.

    Attributes:
        known_version: The map version in which all other serving members had all their entries.
        stops: True if the node is stopping, False if it is being drained.
        along: Members of the same machine that leave in the same step for the same reason. Each
            slot must have an owner or a replica that stays.
        keeping: Those of the leaving members whose disks hold the only copy of some values that are
            expensive to recompute.
    """

    node: NodeId
    incarnation: Id
    known_version: Count
    stops: bool = False
    along: Incarnations = ()
    keeping: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaOutOfSync(CommandHeader):
    """Reports that the replica ``node`` does not confirm the writes of the owner ``by``.

    The replica then no longer replicates that owner's keys. The command is stale if either member
    has a new incarnation.
    """

    node: NodeId
    incarnation: Id
    by_incarnation: Name
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaInSync(CommandHeader):
    """The owner ``by`` reaches its replica ``node`` again, and the replica begins to catch up."""

    node: NodeId
    incarnation: Id
    by_incarnation: Name


@dataclass(frozen=True, slots=True, kw_only=True)
class SetGuestSlots(CommandHeader):
    """Sets the slots of which a returning node is a guest replica.

    These slots moved to other members while the node was away. The node stays a guest until those
    members have fetched the persistent values that are still on its disk.
    """

    node: NodeId
    incarnation: Id
    slots: Slots


@dataclass(frozen=True, slots=True, kw_only=True)
class UseLedgers(CommandHeader):
    """Reports that a member has stored the cluster's first persistent entry.

    From now on every member keeps a ledger, and a crash of all members counts as a cluster stop.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class InvalidateLedger(CommandHeader):
    """Marks a node's ledger as invalid.

    The node is about to acknowledge changes that are missing from the ledger. A ledger whose header
    names map version ``known_version``, or an earlier one, must no longer be trusted.
    """

    node: NodeId
    known_version: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class ValuesLost(CommandHeader):
    """Reports that the cluster has lost the last copy of values that were worth keeping.

    These are values that are expensive to recompute or often read. The command only adds an event
    for operators to see.
    """

    cause: Loss
    count: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class LastCopies(CommandHeader):
    """Sets or clears `Member.keeps_last_copies`, as seen under the map version ``known_version``.

    A holder that finds no source for a slot reports AWAY about the absent members that may have it.
    Each of those reports BACK or GONE about itself when it returns.
    """

    node: NodeId
    whereabouts: Whereabouts
    known_version: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitNamespace(CommandHeader):
    """An operator sets the quota of a namespace; 0 bytes remove it."""

    namespace: Namespace
    limit_bytes: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Barrier(CommandHeader):
    """A no-op command with which a node makes sure that its tier map is up to date.

    Once the node has applied its own barrier, it has applied all commands committed before.
    """


Command = (
    NodeJoined
    | NodeStopping
    | StopCluster
    | AwaitDisks
    | NodeSaved
    | ResumeCluster
    | NodeStopped
    | ReportUnreachable
    | ReportReachable
    | RemoveNode
    | ChangeVoters
    | VoterReady
    | OfferVote
    | AbandonStep
    | RecoverVoters
    | ResolveSplitBrain
    | TierFailed
    | TierRecovering
    | TierRecovered
    | DiskExcluded
    | DiskIncluded
    | DiskReadOnly
    | Drain
    | DrainStalled
    | Drained
    | Restore
    | NodeBackfilled
    | Rebalanced
    | HandedOver
    | ReplicaOutOfSync
    | ReplicaInSync
    | SetGuestSlots
    | UseLedgers
    | InvalidateLedger
    | ValuesLost
    | LastCopies
    | LimitNamespace
    | Barrier
)
