"""Random commands move members only along the table of transitions, and the check finds others."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from tests.harness.lifecycle import violations
from tiercluster.tiermap import (
    Barrier,
    Command,
    MapState,
    NodeState,
    TierMap,
    apply,
)
from tiercluster.tiermap.machine.verdicts import with_member

from .map_plans import started
from .random_commands import any_command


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
