"""Defines the messages between a node's shard, which serves requests, and its control worker.

    shard -> control  ShardReport          control -> shard  ShardOrder

An inbox is `node/workers/inbox.py`: bounded, many writers, one reader, with a descriptor to poll.
"""

from __future__ import annotations

from dataclasses import dataclass

from tiercluster.cluster.protocol.messages import ClusterInfo, Request, Result, Slowness, Status
from tiercluster.cluster.protocol.node_status import TierNote
from tiercluster.cluster.protocol.usage import NodeUsage
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.security import NodeKeys
from tiercluster.tiermap import LastCopies, Loss, TierMap
from tiercluster.tiermap.types import Evidence, MapState, Tier

from .failures import Failure, FailureKind

# --- shard -> control ---------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TierTripped:
    """Reports that a tier's circuit breaker has opened, and the shard no longer uses the tier."""

    tier: Tier
    generation: int
    kind: FailureKind
    evidence: Evidence
    first_error_at: float  # monotonic seconds


@dataclass(frozen=True, slots=True)
class RecoveryAttempted:
    """Reports an attempt to recover from a tier's failure without taking it out of service.

    It also reports an emergency, in which no tier is left. `recovery_table` lists the strategies.

    Attributes:
        ok: The strategy has worked: the failed operation succeeded after the tier was shrunk, or a
            read succeeded after the tier was made read-only. Always true for an emergency.
    """

    tier: Tier
    strategy: str
    kind: str  # the failure kind; "map": no failure on this node
    ok: bool
    evidence: Evidence


@dataclass(frozen=True, slots=True)
class Probed:
    """The result of a tier's probe, in answer to `RunProbe`."""

    tier: Tier
    failure: Failure | None  # None: it succeeded
    took_s: float
    is_emptied: bool = False  # the entries that the tier had are gone


@dataclass(frozen=True, slots=True)
class ProbeDenied:
    """Reports that a tier's health probe was refused, and may be tried again in ``wait_s``.

    The tier is still closing its files, or its circuit breaker allows no probe yet.
    """

    tier: Tier
    wait_s: float


@dataclass(frozen=True, slots=True)
class PingReceived:
    """A node's ping has arrived. The fields after ``lacking`` are as in `ShardTurn`.

    Attributes:
        at: When it arrived, in monotonic seconds.
        leased_until: This node's answer lets the node serve until then.
        lacking: The number of slots whose entries the node has not fully copied yet.
    """

    node: str
    incarnation: str
    at: float
    map_version: int
    digest: str
    leaving: bool
    fully_synced: bool = False
    leased_until: float = 0.0
    lacking: int = 0
    sole_parts: int = 0
    progress: int = 0
    keeps_last_copies: bool = False


@dataclass(frozen=True, slots=True)
class SplitBrainDetected:
    """Reports that the cluster's state has two diverged histories, and this node's must win.

    Attributes:
        since: The map version in which this side's voters were recovered by force.
        version: The version that the other history has reached.
    """

    since: int
    version: int


@dataclass(frozen=True, slots=True)
class SplitBrainLost:
    """This node is on the losing side of a split brain.

    Attributes:
        address: A node that has the winning map.
        version: The map in which the voters were recovered by force, which this node does not have.
    """

    address: str
    version: int


@dataclass(frozen=True, slots=True)
class ClusterHeard:
    """Reports contact with a node that belongs to another cluster, or has a newer tier map.

    Attributes:
        member: The id of the node that this node was trying to reach; empty if the other node
            made the contact.
    """

    info: ClusterInfo
    member: str = ""


@dataclass(frozen=True, slots=True)
class ShardTurn:
    """The shard thread's periodic status report, which tells the control worker that it is alive.

    It is sent with every heartbeat, and after each `Withhold`.

    Attributes:
        at: The time of this turn of the shard's loop, in monotonic seconds.
        withheld: The nodes to which this node grants no further serving leases. All earlier
            grants to them have been reported.
        fully_synced: This node has all entries that map ``version`` assigns to it.
        unreachable: Members that have stopped answering our pings or confirming our writes.
        is_news: This report differs from the last.
        is_full: The node is not fully synced, but has all entries that it has room for.
        timeout_multiplier: The factor by which the shard lengthens leases and timeouts on a busy
            host. A node that grants no leases adopts it from those that do.
        sole_parts: The number of large values' parts that might be lost if this node left.
        has_ledger: This node keeps persistent entries.
        ledger_to_invalidate: If answers are waiting for a failed disk, the map version with which
            to propose that the ledger is invalid; otherwise 0.
        writes_to_disk: The cold tier takes new entries.
        is_read_only: Its disk has refused a write, but can be read.
        complete_version: The map version at which the store was frozen for shutdown without lacking
            any entry; otherwise 0.
        lost: The costly values that this process has found lost, by cause.
        last_copies: Its reports about members that have left with the only copy of a slot.
        guest_slots: The slots that this node wants to join as an extra replica, so that their new
            holders can fetch its persistent values.
        progress: A counter that rises while this node's copying advances (`store/progress.py`).
        keeps_last_copies: It is stopping, and no other node has room for some costly values.
    """

    at: float
    withheld: frozenset[str]
    version: int = 0
    fully_synced: bool = False
    unreachable: frozenset[str] = frozenset()
    is_news: bool = True
    is_full: bool = False
    timeout_multiplier: float = 1.0
    sole_parts: int = 0
    has_ledger: bool = False
    ledger_to_invalidate: int = 0
    writes_to_disk: bool = True
    is_read_only: bool = False
    complete_version: int = 0
    lost: tuple[tuple[Loss, int], ...] = ()
    last_copies: tuple[LastCopies, ...] = ()
    guest_slots: tuple[int, ...] = ()
    progress: int = 0
    keeps_last_copies: bool = False


@dataclass(frozen=True, slots=True)
class AdminRequested:
    """A client's PROPOSE or PROBE request, to be answered through AdminAnswer."""

    request_id: int
    request: Request


@dataclass(frozen=True, slots=True)
class DrainDone:
    """Reports that these tiers were drained for maintenance, and are no longer read or written.

    If the cold tier is among them, its files are closed.
    """

    tiers: tuple[Tier, ...]
    moved: int
    left_behind: int


@dataclass(frozen=True, slots=True)
class ColdAwaited:
    """Reports that the shard waits up to ``until`` for the cold process to start or open files."""

    until: float


@dataclass(frozen=True, slots=True)
class ColdReady:
    """The cold store was opened at the node's start.

    Attributes:
        keepable: The store holds the data of a clean stop.
        incarnation: The incarnation that wrote that data.
        generation: The tier's generation at that stop.
        ledger_map: After a crash, the tier map under which the ledger was last up to date.
        processes: The processes that have had that ledger open since.
        values_map: The tier map under which the disk's values were stored; None if it has none.
    """

    keepable: bool
    incarnation: str
    generation: int
    failure: Failure | None
    ledger_map: TierMap | None = None
    processes: tuple[str, ...] = ()
    values_map: TierMap | None = None


@dataclass(frozen=True, slots=True)
class MissedChangesFound:
    """The node can resume its ledger even if the disk does not open. See `ColdReady`."""

    ledger_map: TierMap
    processes: tuple[str, ...]
    has_marker: bool  # the disk has other entries too, which are lost if it opens after the join


@dataclass(frozen=True, slots=True)
class ServingChanged:
    """Reports that the shard has started or stopped serving requests, and why it has stopped.

    Attributes:
        is_in_minority: The shard may not serve, because too few of the nodes that grant its lease
            answer.
        handoff_s: For how long a lease handoff has been under way; None if there is none.
        awaits_disk: As in `NodeStatus`.
    """

    serving: bool
    reason: str
    map_version: int
    is_in_minority: bool = False
    handoff_s: float | None = None
    awaits_disk: bool = False


@dataclass(frozen=True, slots=True)
class TierStats:
    """A tier's current size, and its hits and misses since the start."""

    entries: int
    bytes: int
    capacity_bytes: int  # the limit in force now
    hits: int
    misses: int
    note: TierNote = TierNote.NONE
    errors: int = 0  # recent I/O errors and corrupt reads
    waiting_share: float | None = None  # of the last few seconds; only a disk keeps work waiting


@dataclass(frozen=True, slots=True)
class SlowDiskReport:
    """The finding that this node's disk is in service, and has been slow for a while.

    `failover/disk_speed.py` defines slowness.

    Attributes:
        stays_because: Why the disk stays in service; None if it should be taken out.
        slowness: The result of its latest speed test, if speed tests have confirmed the finding.
        peers_slowness: The median result of its peers, if enough of them have reported theirs.
    """

    stays_because: str | None
    slowness: Slowness | None = None
    peers_slowness: Slowness | None = None


@dataclass(frozen=True, slots=True)
class ShardStats:
    """Counters since the start, reported about once a second."""

    tiers: tuple[TierStats, ...]  # in the order of TIERS
    counters: tuple[tuple[str, int], ...]
    breakers: tuple[str, ...]  # closed, open, half_open in the order of TIERS
    usage: NodeUsage | None = None
    slow_disk: SlowDiskReport | None = None


@dataclass(frozen=True, slots=True)
class StoreClosed:
    """A stop has saved ``entries`` entries for the next process, and failed to save ``lost``.

    The shell must save the encoded ``missed_changes``, if any. ``losses`` is the final
    `ShardTurn.lost`. ``has_marker`` says that the disk was closed cleanly, and ``has_ledger`` that
    it has persistent entries. The other fields are those of `NodeSaved`.
    """

    entries: int
    lost: int
    complete_version: int = 0
    is_replicated: bool = False
    missed_changes: bytes = b""
    losses: tuple[tuple[Loss, int], ...] = ()
    has_marker: bool = False
    has_ledger: bool = False


@dataclass(frozen=True, slots=True)
class ShardStopped:
    """Reports that the shard thread has stopped. No further report follows."""

    error: str | None = None  # None after a clean stop


ShardReport = (
    TierTripped
    | RecoveryAttempted
    | Probed
    | ProbeDenied
    | PingReceived
    | SplitBrainLost
    | SplitBrainDetected
    | ClusterHeard
    | ShardTurn
    | AdminRequested
    | DrainDone
    | ColdAwaited
    | ColdReady
    | MissedChangesFound
    | ServingChanged
    | ShardStats
    | StoreClosed
    | ShardStopped
)


def may_wait(report: ShardReport) -> bool:
    """Whether the report is routine, and need not wake the control worker."""
    match report:
        case ShardStats() | PingReceived(leaving=False) | ShardTurn(is_news=False):
            return True
        case _:
            return False


# --- control -> shard ---------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class UseMap:
    """Gives the shard the newest committed cluster state, by which it routes from now on."""

    state: MapState


@dataclass(frozen=True, slots=True)
class Withhold:
    """Tells the shard which peers' pings must not be answered with a lease.

    Attributes:
        nodes: The nodes that this node has reported as unreachable, until the withdrawal of that
            report is applied.
        ready: False while this node has not caught up with the map. Then no node gets a lease.
        timeout_multiplier: How many times longer than usual a lease holds
            (`membership.timeout_multiplier`).
    """

    nodes: frozenset[str]
    ready: bool
    timeout_multiplier: float = 1.0


@dataclass(frozen=True, slots=True)
class RunProbe:
    """Probe the tier through its real I/O path.

    The answer is ProbeDenied, or Probed, perhaps with the result of a probe already running.
    """

    tier: Tier


@dataclass(frozen=True, slots=True)
class AdminAnswer:
    """The control worker's answer to the `AdminRequested` with this request id."""

    request_id: int
    status: Status
    fields: Result


@dataclass(frozen=True, slots=True)
class ConsensusReport:
    """The state of the consensus as this node sees it, for `status`.

    Attributes:
        digest_mismatches: How often another node computed another state from the same commands.
        latched: This node's tiers that have relapsed too often, and are no longer probed.
        is_first_hand: This node's own Raft worker reports the quorum, not another node.
        failed_frames: The committed commands that the Raft worker could not apply.
        other_voters: As in `NodeStatus`.
        strangers: As in `NodeStatus`.
        is_log_stuck: As in `NodeStatus`.
        cannot_vote_yet: As in `NodeStatus`.
    """

    leader: str | None
    quorum: bool
    voting: bool
    note: str
    digest_mismatches: int = 0
    latched: tuple[Tier, ...] = ()
    is_first_hand: bool = False
    failed_frames: int = 0
    other_voters: str = ""
    strangers: tuple[str, ...] = ()
    is_log_stuck: bool = False
    cannot_vote_yet: bool = False


@dataclass(frozen=True, slots=True)
class LendDisk:
    """Lets the disk tier exceed its configured size while keys move between a machine's shards.

    The tier may grow up to ``max_bytes``. With 0 it shrinks back to its configured size, freeing
    the space of deleted entries first.
    """

    max_bytes: int


@dataclass(frozen=True, slots=True)
class ControlHung:
    """The control thread hangs, or runs again. Meanwhile the shard gives up its lease."""

    is_hung: bool


@dataclass(frozen=True, slots=True)
class HandOver:
    """Tell the other nodes that this node waits to stop until they have its entries."""


@dataclass(frozen=True, slots=True)
class StopServing:
    """Stop serving, save the entries to disk, and end with ShardStopped.

    The shard tells its peers that it is leaving, moves as many entries to disk as it can within
    ``grace_s``, and closes the cold store with a clean-shutdown marker. That time limit starts over
    whenever entries have moved.
    """

    grace_s: float


@dataclass(frozen=True, slots=True)
class Dismiss:
    """Tells the shard, in a cluster-wide shutdown, that no other node needs it any longer."""


@dataclass(frozen=True, slots=True)
class UseKeys:
    """The node's security keys were reloaded; sent to both shard and control."""

    keys: NodeKeys


@dataclass(frozen=True, slots=True)
class UseCredentials:
    """The credentials now valid, so the core can end the transfers of revoked ones."""

    admitted: Admitted


@dataclass(frozen=True, slots=True)
class KeysNotRenewed:
    """Tells the shard that reloading the security keys was refused, so the old ones stay in use."""


ShardOrder = (
    UseKeys
    | UseCredentials
    | KeysNotRenewed
    | UseMap
    | Withhold
    | RunProbe
    | AdminAnswer
    | ConsensusReport
    | LendDisk
    | ControlHung
    | HandOver
    | StopServing
    | Dismiss
)
