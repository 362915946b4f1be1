"""The commands that change the tier map: absolute, conditional, idempotent.

Each carries a unique ``id``, its proposer ``by`` and the proposer's wall clock ``time`` (evidence,
never input). A command that was applied before, or whose condition no longer holds, changes
nothing.

A new command needs its class here, its name in `Command`, and its rule in `machine`.
"""

from __future__ import annotations

from dataclasses import dataclass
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
    Name,
    NodeId,
    NodeIds,
    Port,
    Reason,
    Share,
    Tier,
    TierRef,
    Voters,
    WallTime,
    Weight,
)

Tiers = Annotated[tuple[Tier, ...], Size(len(TIERS))]
Incarnations = Annotated[tuple[tuple[NodeId, Id], ...], Size(MAX_MEMBERS)]  # with their members

SLOW = "slow: "  # prefix of the reason of a TierFailed for a slow tier


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandHeader:
    """The fields that every command carries."""

    id: Id
    by: Name
    time: WallTime = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeJoined(CommandHeader):
    """A node starts, restarts, or comes back after it was voted out.

    Conditional: the map's incarnation of the node is ``expected`` ("" if it has none). Raises the
    generation of hot and warm. Cold keeps its generation only if ``disk_of``, the incarnation that
    closed the disk, was the last to hold these keys: the cluster is stopped and awaits that disk,
    or that incarnation still serves in the map. If it is one of this very process, which was taken
    for stopped, all tiers keep theirs.

    ``voters``: as this node was configured, if it is one of them. The first such list becomes the
    map's. From then on the map says who votes, and ``raft`` only says where."""

    node: NodeId
    cluster: Name  # becomes the cluster's id if it has none yet; otherwise must match
    address: Address
    raft: Address = ""
    weight: Weight = 1.0
    expected: Name = ""
    incarnation: Id
    disk_of: Name = ""
    max_unavailable: Share = DEFAULT_MAX_UNAVAILABLE  # becomes the cluster's if it is the first
    replicas: Annotated[int, Range(1, MAX_REPLICAS)] = DEFAULT_REPLICAS  # likewise
    voters: Voters = ()
    host: DomainName = ""
    zone: DomainName = ""
    redis_port: Port = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStopping(CommandHeader):
    """The node was asked to stop. Once all members that are UP were, the cluster stops."""

    node: NodeId
    incarnation: Id


@dataclass(frozen=True, slots=True, kw_only=True)
class StopCluster(CommandHeader):
    """An operator asks all members to stop."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AwaitDisks(CommandHeader):
    """A starting node finds that the last serving members have gone while there was no quorum to
    say so. The cluster counts as stopped. Stale if the ring has changed since version ``known``."""

    known: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSaved(CommandHeader):
    """The node has closed its disk while the cluster is stopped, with ``entries`` on it and without
    ``lost`` others. The stopping members go DOWN together when all have."""

    node: NodeId
    incarnation: Id
    entries: Count
    lost: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeCluster(CommandHeader):
    """Ends the stop of version ``since``. Stale if any awaited member is not back, other than the
    ``late`` ones. Those are given up."""

    since: Count
    late: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStopped(CommandHeader):
    """A clean stop, proposed by the node itself once it no longer serves."""

    node: NodeId
    incarnation: Id


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportUnreachable(CommandHeader):
    """The observer ``by`` has not heard from ``node`` for the detector's timeout, nor ``also`` from
    those members. Each is judged by itself.

    Reports by half of the observers make a node DOWN. ``by_incarnation`` is the reporter's own
    incarnation: a report sent before the reporter restarted does not count. "" skips the check.
    ``lost``: the silence has lasted several times the timeout. Such reports count even if as many
    members are out as the guard allows."""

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
    """``by`` withdraws its report, and ``also`` those about other members."""

    node: NodeId
    incarnation: Id
    also: Incarnations = ()

    @property
    def about(self) -> Incarnations:
        return (self.node, self.incarnation), *self.also


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoveNode(CommandHeader):
    """An operator removes a node for good (LEFT). It may join again only after a Restore of all its
    tiers. Refused while it is UP unless ``force``. ``along``: as for Drain."""

    node: NodeId
    force: bool = False
    along: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeVoters(CommandHeader):
    """An operator asks that a node vote, with its Raft port at ``raft``, or that it not (""). This
    replaces a change that still waits, and takes effect through VoterReady. Voters change one at a
    time, so that any old majority overlaps any new one."""

    node: NodeId
    raft: Address = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class VoterReady(CommandHeader):
    """One of the voters that would result from the change asked for in version ``since`` can vote,
    or no longer can. The voters change once a majority of them can, a new one among them."""

    node: NodeId
    incarnation: Id
    since: Count
    is_ready: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoverVoters(CommandHeader):
    """An operator declares a majority of the voters lost. No log can commit this: ``node`` applies
    it to its map of version ``known``, and is the only voter, at ``raft``. ``survivors`` keep their
    entries; all other members go DOWN."""

    node: NodeId
    raft: Address
    known: Count
    survivors: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolveSplitBrain(CommandHeader):
    """The history that was recovered in version ``since`` (0: never) has met a rival, whose map has
    version ``known``. It leaps past both. Each has missed the other's writes, so all members go
    DOWN, and join again empty. The rival is another recovery, or what the cluster had decided
    before its voters' files were put back from an older copy."""

    since: Count
    known: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class TierFailed(CommandHeader):
    """The tier's own node has stopped using it. Conditional on ``generation``; guarded.

    If the reason begins with SLOW, the tier works, but much more slowly than its peers. Its node
    keeps using it until this command takes effect, and if the guard refuses, the tier is not marked
    as suspect."""

    ref: TierRef
    generation: Count
    reason: Reason
    evidence: Evidence = ()

    @property
    def is_slow(self) -> bool:
        return self.reason.startswith(SLOW)


@dataclass(frozen=True, slots=True, kw_only=True)
class TierRecovering(CommandHeader):
    """The first probe after the hold-down succeeded."""

    ref: TierRef
    generation: Count
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class TierRecovered(CommandHeader):
    """Enough probes have succeeded over a stable time. The generation goes up in the same step,
    unless the node can prove that the tier lost nothing (``keep``)."""

    ref: TierRef
    generation: Count
    keep: bool = False
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Drain(CommandHeader):
    """An operator takes tiers of one node out of service. Guarded unless ``force``. ``along``:
    further members, such as the other shards of its machine. It takes effect for all or none."""

    node: NodeId
    tiers: Tiers
    force: bool = False
    along: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Drained(CommandHeader):
    """The node has moved the entries that it could, and no longer reads from these tiers."""

    node: NodeId
    tiers: Tiers
    incarnation: Id
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Restore(CommandHeader):
    """An operator puts tiers back into service. This ends a drain; a drained tier also gets a new
    generation, as its medium may have been replaced. Drained, latched and DOWN tiers become
    RECOVERING and are probed again. ``along``: as for Drain."""

    node: NodeId
    tiers: Tiers
    along: NodeIds = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeBackfilled(CommandHeader):
    """The node has received all entries that it is to hold, or has waited long enough for them: it
    is no longer filling or catching up. Conditional on its incarnation. Stale if an owner has
    declared it apart, or the ring has changed, since version ``known``."""

    node: NodeId
    incarnation: Id
    known: Count
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Rebalanced(CommandHeader):
    """All serving members have the entries that the ring of the present members assigns to them, as
    of version ``known``, or have waited long enough. Keys are placed by that ring from now on."""

    known: Count
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class HandedOver(CommandHeader):
    """The node is about to stop (``stops``) or is drained, and all other serving members have the
    entries that they are to keep, as of version ``known``. From now on this node owns and
    replicates nothing. Conditional on its incarnation.

    ``along``: members of its machine, with their incarnations, that go for the same reason and in
    the same step. Each slot has a holder that stays."""

    node: NodeId
    incarnation: Id
    known: Count
    stops: bool = False
    along: Incarnations = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaOutOfSync(CommandHeader):
    """``node`` does not confirm the writes of ``by``, so it no longer replicates the keys of
    ``by``. Conditional on both incarnations."""

    node: NodeId
    incarnation: Id
    by_incarnation: Name
    evidence: Evidence = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaInSync(CommandHeader):
    """``by`` reaches ``node`` again, which begins to catch up."""

    node: NodeId
    incarnation: Id
    by_incarnation: Name


@dataclass(frozen=True, slots=True, kw_only=True)
class Barrier(CommandHeader):
    """Changes nothing. Once it is applied, this member is known to be up to date."""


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
    | RecoverVoters
    | ResolveSplitBrain
    | TierFailed
    | TierRecovering
    | TierRecovered
    | Drain
    | Drained
    | Restore
    | NodeBackfilled
    | Rebalanced
    | HandedOver
    | ReplicaOutOfSync
    | ReplicaInSync
    | Barrier
)
