"""Voters change one at a time, and never become too few to decide."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce

import pytest

from tests.harness.joins import joined
from tests.harness.voters import with_voters_ready
from tiercluster.tiermap import (
    ChangeVoters,
    Command,
    MapState,
    Member,
    NodeState,
    OutcomeCode,
    RecoverVoters,
    RemoveNode,
    ReportUnreachable,
    ResolveSplitBrain,
    Tier,
    TierMap,
    VoterReady,
    apply,
)
from tiercluster.tiermap.types import (
    FORCED_RECONFIGURATION_GAP,
    MAX_SPLIT_BRAIN_VERSION,
    VoterChange,
)

UP, DOWN = NodeState.UP, NodeState.DOWN


def state(**nodes: tuple[NodeState, bool]) -> MapState:
    """Each node's state, and whether it votes."""
    members = tuple(
        Member(
            name, f"{name}:1", f"{name}:2" if votes else "", state=is_in, incarnation=f"{name}#1"
        )
        for name, (is_in, votes) in nodes.items()
    )
    return MapState(TierMap("c", 7, 7, members))


THREE = state(n1=(UP, True), n2=(UP, True), n3=(UP, True), n4=(UP, False), n5=(DOWN, False))
ONE_DOWN = state(n1=(UP, True), n2=(UP, True), n3=(DOWN, True), n4=(UP, False))
TWO_DOWN = state(n1=(UP, True), n2=(DOWN, True), n3=(DOWN, True), n4=(UP, False))

ON_ETCD = MapState(TierMap("c", 7, 7, (Member("n1", "n1:1", "etcd", incarnation="n1#1"),)))


@pytest.mark.parametrize(
    ("before", "node", "raft", "code", "says"),
    [
        (THREE, "n4", "n4:2", OutcomeCode.DONE, "the voters are n1, n2, n3, n4"),
        (THREE, "n3", "", OutcomeCode.DONE, "the voters are n1, n2"),
        (ONE_DOWN, "n3", "", OutcomeCode.DONE, "the voters are n1, n2"),
        (THREE, "n3", "n3:2", OutcomeCode.NOOP, "n3 is already a voter"),
        (THREE, "n5", "n5:2", OutcomeCode.REFUSED, "n5 is DOWN: start it first"),
        (THREE, "n9", "n9:2", OutcomeCode.UNKNOWN, "no node n9"),
        (ONE_DOWN, "n1", "", OutcomeCode.REFUSED, "n3 would be down, which leaves no majority"),
        (TWO_DOWN, "n4", "n4:2", OutcomeCode.REFUSED, "n2, n3 would be down"),
        (ON_ETCD, "n1", "n1:2", OutcomeCode.REFUSED, "the map is on etcd, so there are no voters"),
        (state(n1=(UP, True)), "n1", "", OutcomeCode.REFUSED, "n1 is the only voter"),
    ],
)
def test_a_vote_is_given_or_taken(
    before: MapState, node: str, raft: str, code: OutcomeCode, says: str
) -> None:
    after = with_voters_ready(apply(before, ChangeVoters(id="v", by="op", node=node, raft=raft)))
    outcome = after.outcomes[-1]
    assert outcome.code is code
    assert says in outcome.reason
    is_done = code is OutcomeCode.DONE
    assert after.map.voters_since == (after.map.version if is_done else 0)
    assert [event.ref for event in after.events] == ([node] if is_done else [])


def test_a_non_voter_is_denied_a_vote_once() -> None:
    denied = apply(THREE, ChangeVoters(id="v", by="op", node="n4"))
    assert [m.id for m in denied.map.members if m.declines_vote] == ["n4"]
    assert (denied.map.voters_since, denied.events) == (0, ())
    again = apply(denied, ChangeVoters(id="w", by="op", node="n4")).outcomes[-1]
    assert (again.code, again.reason) == (OutcomeCode.NOOP, "n4 is not a voter")


ADD = ChangeVoters(id="v", by="op", node="n4", raft="n4:2")


def ready(node: str, since: int = 8, is_ready: bool = True) -> VoterReady:
    name, life = f"{node} {since} {is_ready}", f"{node}#1"
    return VoterReady(id=name, by=node, node=node, incarnation=life, since=since, is_ready=is_ready)


@pytest.mark.parametrize(
    ("commands", "voters"),
    [
        ([ADD, ready("n4"), ready("n1"), ready("n2")], 4),
        ([ADD, ready("n4"), ready("n1")], 3),
        ([ADD, ready("n1"), ready("n2"), ready("n3")], 3),
        ([ADD, ready("n4"), ready("n1"), ready("n2", since=7)], 3),
        ([ADD, ready("n4"), ready("n1"), ready("n1", is_ready=False), ready("n2")], 3),
        (
            [
                ADD,
                ready("n4"),
                joined("n4", expected="n4#1", incarnation="new#1"),
                *map(ready, ("n1", "n2", "n3")),
            ],
            3,
        ),
        ([replace(ADD, node="n3", raft=""), ready("n1"), ready("n2")], 2),
        ([replace(ADD, node="n3", raft=""), ready("n1"), ready("n3")], 3),
    ],
)
def test_the_voters_change_when_a_majority_of_the_next_ones_can_vote_and_a_new_one(
    commands: list[Command], voters: int
) -> None:
    assert len(reduce(apply, commands, THREE).map.voters) == voters


def test_a_change_that_waits_is_called_off_by_its_opposite() -> None:
    after = reduce(apply, [ADD, replace(ADD, id="back", raft=""), ready("n4")], THREE)
    assert (after.map.voter_change, after.map.members) == (VoterChange(), THREE.map.members)


@pytest.mark.parametrize(
    ("change", "removed", "still_waits"),
    [
        (ADD, "n4", False),
        (ADD, "n3", True),
        (replace(ADD, node="n3", raft=""), "n3", True),
        (replace(ADD, node="n3", raft=""), "n2", False),
    ],
)
def test_a_change_is_called_off_when_a_node_that_it_needs_is_removed(
    change: ChangeVoters, removed: str, still_waits: bool
) -> None:
    after = apply(apply(THREE, change), RemoveNode(id="r", by="op", node=removed, force=True))
    assert bool(after.map.voter_change.since) is still_waits


def test_nobody_gets_or_loses_a_vote_by_a_restart() -> None:
    changed = with_voters_ready(apply(THREE, ChangeVoters(id="v", by="op", node="n3")))
    for node, raft in (("n1", ""), ("n3", "n3:2"), ("n6", "n6:2")):
        member = changed.map.member(node)
        expected = member.incarnation if member else ""
        join = joined(node, address="a:1", raft=raft, expected=expected, incarnation="new#1")
        changed = apply(changed, join)
        assert changed.outcomes[-1].code is OutcomeCode.DONE
    assert [m.id for m in changed.map.voters] == ["n1", "n2"]


def test_the_first_voters_are_those_of_the_first_voter_that_joins_whatever_flags_follow() -> None:
    first = (("n1", "n1:2"), ("n2", "n2:2"), ("n3", "n3:2"))
    now = MapState()
    for join in (
        joined("n4"),
        joined("n1", raft="n1:2", voters=first),
        joined("n2"),  # with --join alone
        joined("n5", raft="n5:2", voters=(*first, ("n5", "n5:2"))),
        joined("n1", id="moved", raft="n1:3", expected="n1#1", incarnation="new#1"),
    ):
        now = apply(now, join)
    assert [m.id for m in now.map.voters] == ["n1", "n2"]
    assert now.map.raft_voters == (("n1", "n1:3"), *first[1:])


@pytest.mark.parametrize(
    ("reporters", "lost", "is_now"),
    [(("n1", "n2"), True, DOWN), (("n1", "n2"), False, DOWN), (("n1", "n4"), True, UP)],
)
def test_half_of_the_voters_vote_out_a_member_although_most_members_are_dead(
    reporters: tuple[str, ...], lost: bool, is_now: NodeState
) -> None:
    five = state(n1=(UP, True), n2=(UP, True), n3=(UP, True), n4=(UP, False), n5=(UP, False))
    now = MapState(replace(five.map, voters_since=5))
    for by in reporters:
        now = apply(now, ReportUnreachable(id=by, by=by, node="n5", incarnation="n5#1", lost=lost))
    assert now.map.members[-1].state is is_now


RECOVER = RecoverVoters(
    id="r", by="op", node="n4", raft="n4:2", known_version=7, survivors=("n1", "n4")
)


def test_a_recovery_leaves_one_voter_and_the_survivors_and_skips_past_unseen_maps() -> None:
    after = apply(THREE, RECOVER).map
    assert after.raft_voters == (("n4", "n4:2"),)
    assert [m.id for m in after.members if m.state is UP] == ["n1", "n4"]
    assert (
        after.version == after.voters_since == after.ring_version == 7 + FORCED_RECONFIGURATION_GAP
    )
    assert [after.follows(replace(THREE.map, version=v)) for v in (6, 7, 8)] == [False, True, False]


def test_after_a_recovery_without_survivors_no_cold_tier_is_kept() -> None:
    after = apply(THREE, replace(RECOVER, survivors=()))
    after = apply(
        after, joined("n1", expected="n1#1", incarnation="new#1", saved_incarnation="n1#1")
    )
    assert after.map.members[0].tier(Tier.COLD).generation == 2


@pytest.mark.parametrize(
    ("before", "command"),
    [
        (THREE, replace(RECOVER, known_version=6)),
        (THREE, replace(RECOVER, raft="")),
        (THREE, replace(RECOVER, node="n9")),
        (ON_ETCD, replace(RECOVER, node="n1")),
        (THREE, ResolveSplitBrain(id="o", by="n1", since=0, known_version=9)),
        (
            apply(THREE, RECOVER),
            ResolveSplitBrain(
                id="o", by="n1", since=6 + FORCED_RECONFIGURATION_GAP, known_version=9
            ),
        ),
        (
            apply(THREE, RECOVER),
            ResolveSplitBrain(
                id="o",
                by="n1",
                since=7 + FORCED_RECONFIGURATION_GAP,
                known_version=MAX_SPLIT_BRAIN_VERSION + 1,
            ),
        ),
    ],
)
def test_a_recovery_that_does_not_fit_changes_nothing(before: MapState, command: Command) -> None:
    assert apply(before, command).map is before.map


def recovered(node: str, known_version: int, decisions: int) -> MapState:
    """ClusterInfo from version ``known_version``, and so many decisions later."""
    command = replace(RECOVER, id=node, node=node, known_version=known_version, survivors=(node,))
    after = apply(MapState(replace(THREE.map, version=known_version)), command).map
    return MapState(replace(after, version=after.version + decisions))


@pytest.mark.parametrize("known_version", [6, 7, 8])
@pytest.mark.parametrize("ours", [0, 5, 3 * FORCED_RECONFIGURATION_GAP])
@pytest.mark.parametrize("theirs", [0, 5, 3 * FORCED_RECONFIGURATION_GAP])
def test_of_two_recoveries_exactly_one_skips_past_the_other_and_keeps_no_cache(
    known_version: int, ours: int, theirs: int
) -> None:
    one, other = recovered("n1", 7, ours), recovered("n2", known_version, theirs)
    winner, loser = (
        (one, other)
        if one.map.history.must_resolve_split_brain(other.map.history)
        else (other, one)
    )
    won, lost = winner.map.history, loser.map.history
    assert (won.must_resolve_split_brain(lost), lost.must_resolve_split_brain(won)) == (True, False)
    assert (won.gives_way_to(lost), lost.gives_way_to(won)) == (False, False)

    after = apply(
        winner,
        ResolveSplitBrain(id="o", by="n1", since=won.recovery_version, known_version=lost.version),
    ).map
    assert (after.raft_voters, after.serving) == (winner.map.raft_voters, ())
    assert after.ring_version == after.voters_since > max(won.version, lost.version)
    for earlier in (won, lost, THREE.map.history):
        assert earlier.gives_way_to(after.history)
        assert not after.history.must_resolve_split_brain(earlier)


def test_a_first_voter_that_loses_its_vote_is_no_longer_counted_by_raft() -> None:
    first = MapState(
        replace(THREE.map, first_voters=tuple((m.id, m.raft) for m in THREE.map.voters))
    )
    changed = with_voters_ready(apply(first, ChangeVoters(id="c", by="op", node="n3")))
    assert changed.map.raft_voters == (("n1", "n1:2"), ("n2", "n2:2"))
