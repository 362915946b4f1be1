"""The map shows which release each member runs, and whether all of them have been upgraded."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.harness.joins import committed, joined
from tiercluster.tiermap import (
    MapState,
    Member,
    NodeState,
    Release,
    TierMap,
    process_id_for,
    process_of,
)

OLD = Release(0, 2, 0)
NEW = Release(0, 3, 0)


def member(node: str, release: Release, state: NodeState = NodeState.UP) -> Member:
    return Member(node, "h:1", state=state, incarnation=f"{process_id_for(node, release)}#1")


def test_releases_compare_by_their_numbers() -> None:
    assert Release.parse("0.10.0") > Release.parse("0.9.12") > NEW == Release.parse("0.3.0rc1")


@pytest.mark.parametrize(
    ("incarnation", "release"),
    [("abc@0.3.0#12", NEW), ("abc#1", OLD), ("1.2.3#1", OLD), ("abc@what#1", OLD), ("", None)],
)
def test_a_members_release_is_that_of_its_process(
    incarnation: str, release: Release | None
) -> None:
    assert Member("n1", "h:1", incarnation=incarnation).release == release


def test_the_release_is_part_of_the_id_that_older_nodes_compare() -> None:
    process_id = process_id_for("abc", NEW)
    assert process_of(f"{process_id}#2") == process_id


def test_an_upgrade_and_a_downgrade_show_with_the_next_join() -> None:
    state = committed(MapState(), joined("n1", incarnation="a#1"))
    assert not state.map.is_upgraded_to(NEW)

    state = committed(state, joined("n1", id="up", expected="a#1", incarnation="b@0.3.0#1"))
    assert state.map.is_upgraded_to(NEW)

    state = committed(state, joined("n1", id="down", expected="b@0.3.0#1", incarnation="c#1"))
    assert not state.map.is_upgraded_to(NEW)


@pytest.mark.parametrize(
    ("other", "is_upgraded"),
    [
        (member("n2", NEW), True),
        (member("n2", Release(0, 4, 0)), True),
        (member("n2", OLD), False),
        (member("n2", OLD, NodeState.DOWN), False),
        (member("n2", OLD, NodeState.LEFT), True),
        (Member("n2", "h:1", state=NodeState.DOWN), False),  # readmitted
    ],
)
def test_every_member_that_may_return_must_be_upgraded(other: Member, is_upgraded: bool) -> None:
    assert TierMap(members=(member("n1", NEW), other)).is_upgraded_to(NEW) == is_upgraded


def test_a_voter_that_has_yet_to_join_may_run_any_release() -> None:
    tier_map = TierMap(members=(member("n1", NEW),))
    voters = (("n1", "h:2"), ("n2", "h:3"))
    assert not replace(tier_map, first_voters=voters).is_upgraded_to(NEW)
    assert not TierMap().is_upgraded_to(NEW)
