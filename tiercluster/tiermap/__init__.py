"""The tier map: the cluster's agreed record of its nodes, and the commands that change it.

A node *proposes* a command, the consensus (Raft or etcd) *commits* it, and every node *applies* it,
which gives the next *version* of the map. The package uses these terms without explaining them:

- A *node* is a running server, and a *member* is its record in the map (`Member`). A member is
  *present* until an operator removes it.
- An *incarnation* is one period of a node's membership. Each restart or rejoin starts a new one, so
  commands and messages that were meant for an earlier one can be ignored.
- Each node has three *tiers*: hot, warm and cold (its disk). Raising a tier's *generation*
  invalidates all entries in the tier.
- Keys are hashed into *slots*. The hash *ring* gives each slot an *owner*, which serves it, and
  *replicas*. Together they are the slot's *holders*.
- A *backfill* copies the entries that a holder is missing. A replica is *out of sync* while its
  owner cannot reach it, and then *catching up*. Meanwhile it has a *temporary replica*.
- A *guest replica* is a returning node that joins slots which have moved away, until their holders
  have fetched the values on its disk.
- An *excluded disk* has failed or is drained, and no longer counts as a copy. Other nodes, its
  *stand-ins*, store its data.
- The *ledger* is a node's database of persistent entries. It is *invalid* once a write has been
  acknowledged without it.
- The *voters* take part in Raft. The *grantors* give each node its *lease* to serve, and report the
  nodes that fall silent. They are the voters or, on etcd, a few chosen members.
- The *autopilot* promotes members until there are three voters. A *forced reconfiguration* replaces
  lost voters without a quorum.
- In a *cluster stop*, no node serves, and each saves its entries to its disk.

The package is cheap to import: it loads neither the consensus (`tiermap.raft`) nor pysyncobj.
Commands are loaded on first use, because a client of the cache only reads maps.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from .delta import diff, patch
from .encoding import (
    MAX_STATE_BYTES,
    decode_delta,
    decode_event,
    decode_map,
    decode_state,
    encode_delta,
    encode_event,
    encode_map,
    encode_state,
    event_to_json,
)
from .types import (
    DEFAULT_REPLICAS,
    LOST,
    MAX_ADDRESS_BYTES,
    MAX_EVENTS,
    MAX_ID_BYTES,
    MAX_MEMBERS,
    MAX_NODE_ID_CHARS,
    MAX_OUTCOMES,
    MAX_QUOTAS,
    MAX_REPLICAS,
    MAX_VOTERS,
    MAX_WEIGHT,
    MIN_MEMBERS_FOR_COPIES,
    MIN_WEIGHT,
    NO_STATE,
    ON_ETCD,
    READ_ONLY,
    THIS_RELEASE,
    TIERS,
    AdminState,
    DrainMode,
    Event,
    Evidence,
    Health,
    History,
    Loss,
    MapState,
    Member,
    NodeState,
    Outcome,
    OutcomeCode,
    ReasonCode,
    Release,
    RingEntries,
    Tier,
    TierMap,
    TierRecord,
    TierRef,
    TierState,
    Voters,
    Whereabouts,
    are_different_clusters,
    brief,
    check_domain_name,
    check_node_id,
    evidence,
    first_member_of,
    has_working_disk,
    listed,
    members_that_must_sync,
    process_id_for,
    process_of,
)

if TYPE_CHECKING:
    from .command_encoding import decode_command, encode_command
    from .commands import (
        AbandonStep,
        AwaitDisks,
        Barrier,
        ChangeVoters,
        Command,
        DiskExcluded,
        DiskIncluded,
        DiskReadOnly,
        Drain,
        Drained,
        DrainStalled,
        HandedOver,
        InvalidateLedger,
        LastCopies,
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
        SetGuestSlots,
        StopCluster,
        TierFailed,
        TierRecovered,
        TierRecovering,
        UseLedgers,
        ValuesLost,
        VoterReady,
    )
    from .drains import awaits_stand_ins, disks_awaited_by_drain, needs_stand_ins
    from .machine import (
        apply,
        apply_frame,
        outcome_of,
        refusal_of_exclusion,
        refusal_of_slow,
    )
else:

    def __getattr__(name: str) -> object:
        """Import the commands and the state machine when one of their names is first used."""
        if name in __all__:
            for module_name in (".commands", ".command_encoding", ".machine", ".drains"):
                module = import_module(module_name, __name__)
                if hasattr(module, name):
                    return getattr(module, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "DEFAULT_REPLICAS",
    "LOST",
    "MAX_ADDRESS_BYTES",
    "MAX_EVENTS",
    "MAX_ID_BYTES",
    "MAX_MEMBERS",
    "MAX_NODE_ID_CHARS",
    "MAX_OUTCOMES",
    "MAX_QUOTAS",
    "MAX_REPLICAS",
    "MAX_STATE_BYTES",
    "MAX_VOTERS",
    "MAX_WEIGHT",
    "MIN_MEMBERS_FOR_COPIES",
    "MIN_WEIGHT",
    "NO_STATE",
    "ON_ETCD",
    "READ_ONLY",
    "THIS_RELEASE",
    "TIERS",
    "AbandonStep",
    "AdminState",
    "AwaitDisks",
    "Barrier",
    "ChangeVoters",
    "Command",
    "DiskExcluded",
    "DiskIncluded",
    "DiskReadOnly",
    "Drain",
    "DrainMode",
    "DrainStalled",
    "Drained",
    "Event",
    "Evidence",
    "HandedOver",
    "Health",
    "History",
    "InvalidateLedger",
    "LastCopies",
    "LimitNamespace",
    "Loss",
    "MapState",
    "Member",
    "NodeBackfilled",
    "NodeJoined",
    "NodeSaved",
    "NodeState",
    "NodeStopped",
    "NodeStopping",
    "OfferVote",
    "Outcome",
    "OutcomeCode",
    "ReasonCode",
    "Rebalanced",
    "RecoverVoters",
    "Release",
    "RemoveNode",
    "ReplicaInSync",
    "ReplicaOutOfSync",
    "ReportReachable",
    "ReportUnreachable",
    "ResolveSplitBrain",
    "Restore",
    "ResumeCluster",
    "RingEntries",
    "SetGuestSlots",
    "StopCluster",
    "Tier",
    "TierFailed",
    "TierMap",
    "TierRecord",
    "TierRecovered",
    "TierRecovering",
    "TierRef",
    "TierState",
    "UseLedgers",
    "ValuesLost",
    "VoterReady",
    "Voters",
    "Whereabouts",
    "apply",
    "apply_frame",
    "are_different_clusters",
    "awaits_stand_ins",
    "brief",
    "check_domain_name",
    "check_node_id",
    "decode_command",
    "decode_delta",
    "decode_event",
    "decode_map",
    "decode_state",
    "diff",
    "disks_awaited_by_drain",
    "encode_command",
    "encode_delta",
    "encode_event",
    "encode_map",
    "encode_state",
    "event_to_json",
    "evidence",
    "first_member_of",
    "has_working_disk",
    "listed",
    "members_that_must_sync",
    "needs_stand_ins",
    "outcome_of",
    "patch",
    "process_id_for",
    "process_of",
    "refusal_of_exclusion",
    "refusal_of_slow",
]
