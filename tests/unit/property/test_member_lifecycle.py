"""Random commands move members only along the table of transitions, and the check finds others."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields, replace
from random import Random
from typing import Any, get_args

import pytest

from tests.harness.lifecycle import violations
from tiercluster.tiermap import (
    TIERS,
    Barrier,
    Command,
    Loss,
    MapState,
    NodeJoined,
    NodeState,
    ResumeCluster,
    TierFailed,
    TierMap,
    TierRecovered,
    TierRef,
    Whereabouts,
    apply,
)
from tiercluster.tiermap.machine.verdicts import with_member

from .map_plans import started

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
        "disk_of": random.choice(["", member.disk_of, member.incarnation]),
        "ref": TierRef(member.id, tier),
        "generation": member.tier(tier).generation,
        "tiers": random.choice([TIERS, (tier,)]),
        "known": tier_map.version,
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


def walk(seed: int) -> Iterator[tuple[TierMap, Command, TierMap]]:
    random = Random(seed)
    for _ in range(10):
        after = started(random.randint(1, 4), 1.0, random.randint(1, 2)).map
        for number in range(80):
            before, command = after, any_command(random, after, number)
            after = apply(MapState(before), command).map
            yield before, command, after


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(3))
def test_commands_of_every_kind_make_only_legal_transitions(seed: int) -> None:
    for step in walk(seed):
        assert not list(violations(*step))


@pytest.mark.parametrize(
    ("place", "change", "expected"),
    [
        (1, {"backfilling": False}, "Barrier took n2 from BACKFILLING to SERVING"),
        (0, {"incarnation": "other"}, "Barrier took n1 from SERVING to SERVING"),
        (1, {"state": NodeState.DOWN}, "n2 is DOWN, but has backfilling"),
    ],
)
def test_an_illegal_step_is_described(place: int, change: dict[str, Any], expected: str) -> None:
    before = started().map
    after = with_member(before, replace(before.members[place], **change))
    assert list(violations(before, Barrier(id="b", by=""), after)) == [expected]
