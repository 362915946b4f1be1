"""Random commands of every kind for a tier map."""

from __future__ import annotations

from dataclasses import fields
from random import Random
from typing import Any, get_args

from tiercluster.tiermap import (
    TIERS,
    Command,
    Loss,
    NodeJoined,
    ResumeCluster,
    TierFailed,
    TierMap,
    TierRecovered,
    TierRef,
    Whereabouts,
)

KINDS = [*get_args(Command), *[NodeJoined, ResumeCluster, TierFailed, TierRecovered] * 4]


def any_command(random: Random, tier_map: TierMap, number: int) -> Command:
    """A command of any kind, with the stamps of this map, so that it is rarely stale."""
    kind, tier = random.choice(KINDS), random.choice(TIERS)
    member, by = random.choices(tier_map.members, k=2)
    values: dict[str, Any] = {
        "id": f"c{number}",
        "by": by.id,
        "by_incarnation": by.incarnation,
        "node": member.id,
        "incarnation": f"p{number}" if kind is NodeJoined else member.incarnation or "none",
        "expected": member.incarnation,
        "saved_incarnation": random.choice(["", member.saved_incarnation, member.incarnation]),
        "ref": TierRef(member.id, tier),
        "generation": member.tier(tier).generation,
        "tiers": random.choice([TIERS, (tier,)]),
        "known_version": tier_map.version,
        "since": tier_map.stop.since,
        "late": tier_map.awaited,
        "survivors": (member.id, by.id),
        "entries": 0,
        "cause": Loss.DAMAGED,
        "whereabouts": random.choice(list(Whereabouts)),
        "count": 1,
        "slots": random.choice([(), (0,)]),
        "cluster": "c",
        "namespace": b"team",
        "limit_bytes": 2**30,
        **dict.fromkeys(["address", "raft", "reason"], "a:1"),
        **{flag: random.random() < 0.3 for flag in ("force", "stops", "keep", "is_read_only")},
    }
    values["lost"] = 0 if hasattr(kind, "entries") else random.random() < 0.5
    command: Command = kind(**{f.name: values[f.name] for f in fields(kind) if f.name in values})
    return command
