"""Translates the frames of map format 3 into format 4, as they are read.

Format 3 kept a drain's mode, a slow tier and a clean stop in the wording of a reason. Format 4 adds
fields for them at the end of four records:

    tier record    reason_code, drain_mode
    member         reason_code
    event          reason_code
    TierFailed     is_slow

No file is converted. A Raft log, a snapshot or a ledger stays as it is until the node replaces it
in the ordinary way, so there is no moment at which a crash could leave one half converted.

The functions take decoded CBOR that has not been checked yet. They return anything malformed
unchanged, for the decoder to refuse.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from .types import AdminState, DrainMode, Health, NodeState, ReasonCode, TierMap, TierRecord

VERSION: Final = 3

# The reasons as format 3 worded them, by their beginnings. The first match counts.
_SLOW: Final = "slow: "
_TIER_REASONS: Final[Mapping[str, ReasonCode]] = {
    _SLOW: ReasonCode.SLOW,
    "refused by the guard: ": ReasonCode.SUSPECTED,
    "a probe succeeded": ReasonCode.PROBED,
    "probes succeeded": ReasonCode.RECOVERED,
    "its node restarted": ReasonCode.RESTARTED,
    "drain requested; nothing there could be read": ReasonCode.DRAINED,
    "drain requested": ReasonCode.DRAIN_REQUESTED,
    "drain forced; no other node takes what is left": ReasonCode.DRAIN_GIVEN_UP,
    "drain forced": ReasonCode.DRAIN_FORCED,
    "drained": ReasonCode.DRAINED,
    "restore requested": ReasonCode.RESTORED,
    "still out of service: other nodes take its copies": ReasonCode.DISK_UNPLACED,
    "refilled: it counts as a replica again": ReasonCode.DISK_PLACED,
}
_MEMBER_REASONS: Final[Mapping[str, ReasonCode]] = {
    "joined": ReasonCode.JOINED,
    "restarted": ReasonCode.JOINED,
    "came back after ": ReasonCode.JOINED,
    "stopped": ReasonCode.STOPPED,
    "unreachable from ": ReasonCode.UNREACHABLE,
    "not back in time ": ReasonCode.LATE,
    "abandoned when ": ReasonCode.ABANDONED,
    "emptied, because ": ReasonCode.ABANDONED,
    "removed while UP": ReasonCode.REMOVED_BY_FORCE,
    "removed": ReasonCode.REMOVED,
    "readmitted": ReasonCode.READMITTED,
}
_DRAIN_MODES: Final[Mapping[ReasonCode | None, DrainMode]] = {
    ReasonCode.DRAIN_FORCED: DrainMode.FORCED,
    ReasonCode.DRAIN_GIVEN_UP: DrainMode.GIVEN_UP,
}


def upgrade_fields(kind: str, fields: list[Any]) -> list[Any]:
    """Return the fields that a frame of this kind has in format 4."""
    match kind, fields:
        case "map", _:
            return list(_upgrade_map(fields))
        case "state", [tier_map, events, outcomes]:
            return [_upgrade_map(tier_map), _upgrade_each(_upgrade_event, events), outcomes]
        case "tier_failed", [_id, _by, _time, _ref, _generation, str(reason), _evidence]:
            return [*fields, reason.startswith(_SLOW)]
        case _:
            return fields


def reset_drain_modes(tier_map: TierMap) -> TierMap:
    """Return the map with the drain modes that format 3 had after the same commands.

    There, a forced drain became a normal one if its tier failed or recovered. Replaying an old log
    has to do the same, or it would disagree with another voter's old snapshot.
    """

    def reset(record: TierRecord) -> TierRecord:
        return replace(record, drain_mode=_drain_mode(record.admin, record.reason_code))

    members = tuple(
        replace(member, tiers=tuple(reset(record) for record in member.tiers))
        for member in tier_map.members
    )
    return tier_map if members == tier_map.members else replace(tier_map, members=members)


def _upgrade_each(upgrade: Callable[[Any], Any], items: Any) -> Any:
    return [upgrade(item) for item in items] if isinstance(items, list | tuple) else items


def _upgrade_map(tier_map: Any) -> Any:
    match tier_map:
        case [cluster, version, ring_version, members, *rest]:
            return [cluster, version, ring_version, _upgrade_each(_upgrade_member, members), *rest]
        case _:
            return tier_map


def _upgrade_member(member: Any) -> Any:
    match member:
        case [_, _, _, _, _, _, _, _, str(reason), _since_version, tiers, *rest]:
            code = _find_code(_MEMBER_REASONS, reason)
            return [*member[:10], _upgrade_each(_upgrade_tier, tiers), *rest, _plain(code)]
        case _:
            return member


def _upgrade_tier(record: Any) -> Any:
    match record:
        case [_tier, health, str(admin), _generation, _suspect, str(reason), *_]:
            code = _find_code(_TIER_REASONS, reason)
            if admin == AdminState.OUT and reason.endswith(" is drained"):
                code = ReasonCode.DRAINED  # a new shard of a drained machine
            elif code is None and (reason or health == Health.DOWN):
                code = ReasonCode.FAILED  # The reason of a failure is the text of its error.
            return [*record, _plain(code), _plain(_drain_mode(admin, code))]
        case _:
            return record


def _upgrade_event(event: Any) -> Any:
    """Convert an event from the old format, by appending a code for its reason.

    The old format gave the reason only as text, so the code is looked up by the wording. Malformed
    input is returned unchanged.
    """
    match event:
        case [_version, _time, str(ref), from_state, to_state, _by, str(reason), _evidence]:
            is_about_tier = "/" in ref  # "n1/cold" is a tier, and "n1" a member.
            if is_about_tier:
                code = _code_of_tier_event(reason, from_state, to_state)
            elif to_state in tuple(NodeState):
                code = _find_code(_MEMBER_REASONS, reason)
            else:
                code = None
            return [*event, _plain(code)]
        case _:
            return event


def _code_of_tier_event(reason: str, from_state: Any, to_state: Any) -> ReasonCode | None:
    """Work out from an old event's wording why a tier has changed its state."""
    code = _find_code(_TIER_REASONS, reason)
    if code is not None:
        return code

    # The texts of failures vary. So a tier that went DOWN for an unknown reason has failed.
    has_gone_down = to_state == Health.DOWN and from_state != to_state
    if has_gone_down and reason != "its disk is read-only":
        return ReasonCode.FAILED
    return None


def _find_code(codes: Mapping[str, ReasonCode], reason: str) -> ReasonCode | None:
    return next((code for start, code in codes.items() if reason.startswith(start)), None)


def _drain_mode(admin: str, code: ReasonCode | None) -> DrainMode | None:
    if admin != AdminState.DRAINING:
        return None
    return _DRAIN_MODES.get(code, DrainMode.NORMAL)


def _plain(choice: ReasonCode | DrainMode | None) -> str | None:
    return None if choice is None else choice.value
