"""When a node proposes that its disk leave the placement, and that it return."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.control.disk_placement import (
    LONG_OUTAGE_S,
    MIN_HEALTHY_PERIOD_S,
    DiskPlacement,
)
from tiercluster.tiermap import (
    DiskExcluded,
    DiskIncluded,
    DiskReadOnly,
    MapState,
    Member,
    TierMap,
    apply,
)


def proposed(
    works_at: Callable[[int], bool], disk_excluded_version: int = 0, has_all: bool = False
) -> tuple[int, type] | None:
    """The first proposal within ten minutes, and its second."""
    me = Member("n1", "a:1", incarnation="i", disk_excluded_version=disk_excluded_version)
    tier_map = TierMap("c", 9, 9, (me, Member("n2", "b:1"), Member("n3", "c:1")))
    placement = DiskPlacement()
    for now in range(600):
        turn = ShardTurn(now, frozenset(), 9, writes_to_disk=works_at(now))
        for proposal in placement.proposals(tier_map, me, turn, has_all, now):
            return now, type(proposal.command)
    return None


def test_a_disk_that_takes_no_writes_leaves_after_a_while() -> None:
    assert proposed(lambda now: now < 100) == (100 + LONG_OUTAGE_S, DiskExcluded)


def test_the_map_is_told_at_once_and_only_once_whether_a_disk_is_read_only() -> None:
    state = MapState(TierMap("c", 9, 9, (Member("n1", "a:1", incarnation="i"),)))
    placement, told = DiskPlacement(), []
    for now, is_read_only in enumerate((False, True, True, False, False)):
        turn = ShardTurn(now, frozenset(), state.map.version, is_read_only=is_read_only)
        for proposal in placement.proposals(state.map, state.map.members[0], turn, True, now):
            assert isinstance(proposal.command, DiskReadOnly)
            told.append((now, proposal.command.is_read_only))
            state = apply(state, replace(proposal.command, id=str(now)))
    assert told == [(1, True), (3, False)]


def test_a_disk_that_flaps_leaves_as_soon() -> None:
    assert proposed(lambda now: now % 8 >= 2) == (16, DiskExcluded)


def test_short_outages_far_apart_move_nothing() -> None:
    assert proposed(lambda now: now % (MIN_HEALTHY_PERIOD_S + 20) >= 10) is None


@pytest.mark.parametrize("has_all", [True, False])
@pytest.mark.parametrize("works", [True, False])
def test_a_disk_returns_when_it_works_and_has_all_its_copies(works: bool, has_all: bool) -> None:
    expected = (0, DiskIncluded) if works and has_all else None
    assert proposed(lambda now: works, 5, has_all) == expected
