"""The fields of each frame of the tier map."""

from __future__ import annotations

from typing import Any

from tiercluster.tiermap import commands
from tiercluster.tiermap.commands import Command
from tiercluster.tiermap.delta import MapDelta
from tiercluster.tiermap.types import (
    MAX_ADDRESS_BYTES,
    MAX_EVENTS,
    MAX_ID_BYTES,
    MAX_MEMBERS,
    MAX_OUTCOMES,
    MAX_REASON_BYTES,
    MAX_REPLICAS,
    TIERS,
    AdminState,
    Event,
    Health,
    MapState,
    Member,
    NodeState,
    Outcome,
    OutcomeCode,
    Tier,
    TierMap,
    TierRecord,
    TierRef,
    VoterChange,
)

from .fields import (
    COUNT,
    EVIDENCE,
    FLAG,
    NODE_ID,
    NUMBER,
    SHARE,
    WEIGHT,
    Form,
    many,
    record,
    text,
    whole,
    word,
)

_ID, _NAME, _REASON = text(MAX_ID_BYTES, 1), text(MAX_ID_BYTES), text(MAX_REASON_BYTES)
_ADDRESS, _TIER, _TIERS = text(MAX_ADDRESS_BYTES), word(Tier), many(word(Tier), len(TIERS))
_MEMBER_IDS = many(NODE_ID, MAX_MEMBERS)


def _unpack_ref(plain: Any) -> TierRef:
    node, tier = plain if isinstance(plain, list) and len(plain) == 2 else (None, None)
    return TierRef(NODE_ID.unpack(node), _TIER.unpack(tier))


_REF: Form[TierRef] = Form(lambda r: [NODE_ID.pack(r.node), _TIER.pack(r.tier)], _unpack_ref)


def _unpack_share(plain: Any) -> tuple[str, float]:
    node, weight = plain if isinstance(plain, list) and len(plain) == 2 else (None, None)
    return NODE_ID.unpack(node), WEIGHT.unpack(weight)


_SHARE_OF_NODE: Form[tuple[str, float]] = Form(
    lambda s: [NODE_ID.pack(s[0]), WEIGHT.pack(s[1])], _unpack_share
)


def _unpack_voter(plain: Any) -> tuple[str, str]:
    node, raft = plain if isinstance(plain, list) and len(plain) == 2 else (None, None)
    return NODE_ID.unpack(node), _ADDRESS.unpack(raft)


_VOTERS = many(
    Form(lambda v: [NODE_ID.pack(v[0]), _ADDRESS.pack(v[1])], _unpack_voter), MAX_MEMBERS
)

_ENVELOPE: dict[str, Form[Any]] = {"id": _ID, "by": _NAME, "time": NUMBER}
_COMMAND_FORMS: dict[str, Form[Any]] = _ENVELOPE | {
    "node": NODE_ID,
    "cluster": _NAME,
    "address": _ADDRESS,
    "raft": _ADDRESS,
    "voters": _VOTERS,
    "weight": WEIGHT,
    "expected": _NAME,
    "incarnation": _ID,
    "by_incarnation": _NAME,
    "known": COUNT,
    "survivors": _MEMBER_IDS,
    "since": COUNT,
    "is_ready": FLAG,
    "keep_cold": FLAG,
    "max_unavailable": SHARE,
    "replicas": whole(1, MAX_REPLICAS),
    "force": FLAG,
    "keep": FLAG,
    "lost": FLAG,
    "stops": FLAG,
    "ref": _REF,
    "tiers": _TIERS,
    "generation": COUNT,
    "reason": _REASON,
    "evidence": EVIDENCE,
}
_KINDS: dict[str, type[Command]] = {
    "node_joined": commands.NodeJoined,
    "node_stopped": commands.NodeStopped,
    "report_unreachable": commands.ReportUnreachable,
    "report_reachable": commands.ReportReachable,
    "remove_node": commands.RemoveNode,
    "change_voters": commands.ChangeVoters,
    "voter_ready": commands.VoterReady,
    "recover_voters": commands.RecoverVoters,
    "overrule": commands.Overrule,
    "tier_failed": commands.TierFailed,
    "tier_recovering": commands.TierRecovering,
    "tier_recovered": commands.TierRecovered,
    "drain": commands.Drain,
    "drained": commands.Drained,
    "restore": commands.Restore,
    "node_filled": commands.NodeFilled,
    "rebalanced": commands.Rebalanced,
    "handed_over": commands.HandedOver,
    "copies_apart": commands.CopiesApart,
    "copies_together": commands.CopiesTogether,
    "barrier": commands.Barrier,
}
NAMES: dict[type[Command], str] = {kind: name for name, kind in _KINDS.items()}

_RECORD = record(
    TierRecord,
    {
        "tier": _TIER,
        "health": word(Health),
        "admin": word(AdminState),
        "generation": COUNT,
        "suspect": FLAG,
        "reason": _REASON,
        "by": _NAME,
        "since_version": COUNT,
        "evidence": EVIDENCE,
    },
)
_MEMBER_FORMS: dict[str, Form[Any]] = {
    "id": NODE_ID,
    "address": _ADDRESS,
    "raft": _ADDRESS,
    "weight": WEIGHT,
    "state": word(NodeState),
    "incarnation": _NAME,
    "unreachable_by": _MEMBER_IDS,
    "lost_by": _MEMBER_IDS,
    "reason": _REASON,
    "since_version": COUNT,
    "tiers": many(_RECORD, len(TIERS)),
    "filling": FLAG,
    "apart": _MEMBER_IDS,
    "apart_version": COUNT,
    "handed_over": FLAG,
}
_HEAD: dict[str, Form[Any]] = {
    "cluster": _NAME,
    "version": COUNT,
    "ring_version": COUNT,
    "digest": _NAME,
    "max_unavailable": SHARE,
    "founded": _NAME,
    "replicas": whole(0, MAX_REPLICAS),
    "old_ring": many(_SHARE_OF_NODE, MAX_MEMBERS),
    "voters_since": COUNT,
    "recovered_in": COUNT,
    "recovery": _NAME,
    "first_voters": _VOTERS,
    "voter_change": record(
        VoterChange,
        {"since": COUNT, "node": _NAME, "raft": _ADDRESS, "ready": many(_ID, MAX_MEMBERS)},
    ),
}
EVENT = record(
    Event,
    {
        "version": COUNT,
        "time": NUMBER,
        "ref": text(MAX_ID_BYTES),
        "from_state": text(16),
        "to_state": text(16),
        "by": _NAME,
        "reason": _REASON,
        "evidence": EVIDENCE,
    },
)
_OUTCOME = record(
    Outcome,
    {"command_id": _ID, "code": word(OutcomeCode), "reason": _REASON, "version": COUNT},
)


_MEMBERS = many(record(Member, _MEMBER_FORMS), MAX_MEMBERS)
_BASE: dict[str, Form[Any]] = {"base_version": COUNT, "base_digest": _NAME}

COMMANDS: dict[str, Form[Any]] = {
    name: record(kind, _COMMAND_FORMS) for name, kind in _KINDS.items()
}
MAP = record(TierMap, _HEAD | {"members": _MEMBERS})
DELTA = record(MapDelta, _HEAD | _BASE | {"changed": _MEMBERS, "gone": _MEMBER_IDS})
STATE = record(
    MapState,
    {
        "map": MAP,
        "events": many(EVENT, MAX_EVENTS),
        "outcomes": many(_OUTCOME, MAX_OUTCOMES),
    },
)
