"""Converts the tier map and the nodes' statuses to the JSON documents that commands print.

This module does no I/O. Scripts rely on the figures of an unresponsive node being 0.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tiercluster.node.monitoring.health.machines import Machine
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import AdminState, Member, NodeState, Tier, TierRecord, TierRef, TierState

SILENT = "no answer"  # the state of what is UP in the map and does not answer


def state_of(member: Member, record: TierRecord) -> TierState:
    """Return a tier's effective state, which is DOWN if its node is not UP.

    A tier that an operator has drained keeps its own state.
    """
    if member.state is NodeState.UP or record.admin is AdminState.OUT:
        return record.state
    return TierState.DOWN


def reason_of(member: Member, record: TierRecord) -> str:
    """Return why a tier is in its effective state, which may be that its node is not UP."""
    if member.state is NodeState.UP or record.admin is AdminState.OUT:
        return record.why
    return f"{member.id} is {member.state}" + (f": {member.reason}" if member.reason else "")


def cluster_document(view: View, only: Sequence[Member] | None = None) -> dict[str, Any]:
    """Build the output of `status --json`, for the members in ``only`` or else for all."""
    repair = view.repair
    return {
        "cluster": view.map.cluster,
        "version": view.version,
        "leader": view.leader,
        "quorum": view.has_quorum,
        "repair": repair.document() if repair else None,
        "nodes": [node_document(view, member) for member in only or view.map.present],
    }


def node_document(view: View, member: Member) -> dict[str, Any]:
    """Describe a node and its tiers for `status --json`."""
    return {
        "id": member.id,
        "state": str(member.state),
        "address": member.address,
        "host": member.host,
        "zone": member.zone,
        "release": str(member.release) if member.release else None,
        "tiers": [tier_document(view, member, record) for record in member.tiers],
    }


def tier_document(view: View, member: Member, record: TierRecord) -> dict[str, Any]:
    """Describe the state and the statistics of one tier, for JSON output."""
    report = view.tier(member.id, record.tier)
    return {
        "ref": str(TierRef(member.id, record.tier)),
        "tier": str(record.tier),
        "state": str(state_of(member, record)),
        "generation": record.generation,
        "entries": report.entries,
        "bytes": report.bytes,
        "capacity_bytes": report.capacity_bytes,
        "hits": report.hits,
        "misses": report.misses,
    }


def tier_list_document(view: View) -> list[dict[str, Any]]:
    """Build the output of `tier list --json`."""
    return [
        {
            **tier_document(view, member, record),
            "reason": reason_of(member, record),
            "since_version": _state_since_version(member, record),
        }
        for member in view.map.present
        for record in member.tiers
    ]


def _state_since_version(member: Member, record: TierRecord) -> int:
    """Return the map version at which a tier got its effective state (see `state_of`)."""
    if member.state is NodeState.UP or record.admin is AdminState.OUT:
        return record.since_version
    return member.since_version


def node_list_document(view: View) -> list[dict[str, Any]]:
    """Build the output of `node list --json`."""
    return [
        {
            "id": member.id,
            "state": str(member.state),
            "address": member.address,
            "host": member.host,
            "zone": member.zone,
            "raft": member.raft,
            "weight": member.weight,
            "reason": member.reason,
            "since_version": member.since_version,
            "unreachable_by": list(member.unreachable_by),
            "tiers": {str(record.tier): str(state_of(member, record)) for record in member.tiers},
        }
        for member in view.map.present
    ]


@dataclass(frozen=True, slots=True)
class Sums:
    """The statistics of a machine, summed over its members that are UP and have answered.

    Attributes:
        state: The state that all of the machine's tiers share. If they differ, this is UP, or
            SILENT if no member has answered.
        up: The number of members in the sums.
        tiers_up: How many tiers of those members are UP.
    """

    state: str
    up: int
    tiers_up: int
    entries: int
    bytes: int
    capacity_bytes: int
    hits: int
    misses: int


def sum_statistics(view: View, machine: Machine) -> Sums:
    """Add up the statistics of a machine's members that are UP and have answered."""
    members = [
        member
        for member in machine.members
        if member.state is NodeState.UP and member.id in view.statuses
    ]
    tiers = [view.tier(member.id, tier) for member in members for tier in Tier]
    tier_states = [record.state for member in members for record in member.tiers]

    # Every lookup begins in the hot tier. It is a miss only if no tier has a hit.
    hot_tiers = [view.tier(member.id, Tier.HOT) for member in members]
    lookups = sum(tier.hits + tier.misses for tier in hot_tiers)
    hits = sum(tier.hits for tier in tiers)

    return Sums(
        state=_state_of_machine(machine, has_answered=bool(members)),
        up=len(members),
        tiers_up=tier_states.count(TierState.UP),
        entries=sum(tier.entries for tier in tiers),
        bytes=sum(tier.bytes for tier in tiers),
        capacity_bytes=sum(tier.capacity_bytes for tier in tiers),
        hits=hits,
        misses=max(0, lookups - hits),
    )


def _state_of_machine(machine: Machine, *, has_answered: bool) -> str:
    """Summarize the states of a machine's tiers as a single state."""
    states = {state_of(member, record) for member in machine.members for record in member.tiers}
    if len(states) == 1 and states != {TierState.UP}:
        return str(states.pop())
    if states == {TierState.DRAINING, TierState.DRAINED}:
        return str(TierState.DRAINING)
    return str(TierState.UP) if has_answered else SILENT


def is_listed_separately(state: str, sums: Sums) -> bool:
    """Return whether `status` lists a tier separately: its machine is UP, but the tier is not."""
    return state != TierState.UP and sums.state == TierState.UP


def hit_ratio(hits: int, misses: int) -> str:
    """Format the hit ratio as a percentage, or as a dash if there were no lookups."""
    asked = hits + misses
    return f"{hits / asked:.1%}" if asked else "-"
