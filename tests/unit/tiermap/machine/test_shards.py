"""What the shards of one node have in common: a drain of their machine, and one vote."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.tiermap import (
    TIERS,
    AdminState,
    ChangeVoters,
    MapState,
    Member,
    NodeJoined,
    NodeState,
    OutcomeCode,
    Restore,
    TierMap,
    TierRecord,
    apply,
)

DRAINED = tuple(TierRecord(tier, admin=AdminState.OUT) for tier in TIERS)
DRAINING = tuple(TierRecord(tier, admin=AdminState.DRAINING) for tier in TIERS)


def on_h1(node: str, **fields: object) -> Member:
    return replace(Member(node, "a:1", incarnation="i", host="h1"), **fields)  # type: ignore[arg-type]


def cluster(*members: Member) -> MapState:
    other = Member("n2", "b:1", raft="b:2", incarnation="i", host="h2")
    return MapState(TierMap(cluster="c", members=(*members, other)))


def join(state: MapState, node: str, host: str = "h1") -> MapState:
    command = NodeJoined(
        id=node, by=node, node=node, cluster="c", address="a:2", incarnation="j", host=host
    )
    return apply(state, command)


def has_tier(state: MapState, node: str) -> bool:
    member = state.map.member(node)
    assert member is not None
    assert member.state is NodeState.UP
    return member.can_hold_entries


@pytest.mark.parametrize("tiers", [DRAINED, DRAINING])
def test_new_shards_of_a_drained_node_begin_drained(tiers: tuple[TierRecord, ...]) -> None:
    state = join(join(cluster(on_h1("n1", tiers=tiers)), "n1.1"), "n1.2")
    assert (has_tier(state, "n1.1"), has_tier(state, "n1.2")) == (False, False)


def test_so_do_shards_that_were_once_removed() -> None:
    removed = (on_h1(node, state=NodeState.LEFT) for node in ("n1.1", "n1.2"))
    state = cluster(on_h1("n1", tiers=DRAINED), *removed)
    state = apply(state, Restore(id="r", by="op", node="n1.1", tiers=TIERS, along=("n1.2",)))
    assert not has_tier(join(state, "n1.1"), "n1.1")


def test_a_drain_concerns_neither_other_nodes_nor_the_shards_of_a_node_that_still_serves() -> None:
    drained = on_h1("n1", tiers=DRAINED)
    assert has_tier(join(cluster(drained), "n3"), "n3")
    assert has_tier(join(cluster(drained), "n1.1", host="h3"), "n1.1")
    assert has_tier(join(cluster(drained, on_h1("n1.1")), "n1.2"), "n1.2")


@pytest.mark.parametrize(
    ("voter", "node", "code"),
    [
        ("n1", "n1.1", OutcomeCode.REFUSED),
        ("n1.1", "n1", OutcomeCode.REFUSED),
        ("n3", "n1.1", OutcomeCode.DONE),
        ("10.0.0.1", "10.0.0.2", OutcomeCode.DONE),
    ],
)
def test_only_one_shard_of_a_node_gets_a_vote(voter: str, node: str, code: OutcomeCode) -> None:
    names = sorted({"n1", voter, node})
    state = cluster(*(on_h1(name, raft="a:2" * (name == voter)) for name in names))
    assert (
        apply(state, ChangeVoters(id="v", by="op", node=node, raft="a:3")).outcomes[-1].code is code
    )
