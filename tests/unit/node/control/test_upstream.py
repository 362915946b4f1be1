"""Which member a map subscriber turns to, and when."""

from __future__ import annotations

from collections import Counter

from tiercluster.node.control.map_subscription import UPSTREAM_TIMEOUT_S, Upstream
from tiercluster.tiermap import Member, TierMap

MAP = TierMap(
    "c",
    9,
    9,
    tuple(Member(f"n{i}", f"n{i}:1", raft=f"n{i}:2" if i <= 5 else "") for i in range(1, 101)),
)
SEEDS = ("another-name-of-n1:1",)


def following_n1(node: str = "n100") -> Upstream:
    upstream = Upstream(node)
    assert upstream.choose(MAP, SEEDS, 0.0) == SEEDS[0]
    upstream.record_quorum("n1", 0.0)
    return upstream


def test_the_subscribers_of_a_dead_voter_spread_over_the_other_voters() -> None:
    chosen = Counter(following_n1(m.id).choose(MAP, SEEDS, 1.0) for m in MAP.members[5:])
    assert set(chosen) == {"n2:1", "n3:1", "n4:1", "n5:1"}
    assert max(chosen.values()) < 1.5 * chosen.total() / 4


def test_the_only_voter_is_tried_again_at_once() -> None:
    one_voter = TierMap("c", 9, 9, MAP.members[:1] + MAP.members[5:])
    assert following_n1().choose(one_voter, SEEDS, 1.0) == "n1:1"


def test_voters_are_tried_in_every_round_and_the_others_in_turn() -> None:
    upstream = following_n1()
    rounds = [{upstream.choose(MAP, SEEDS, 1.0) for _ in range(7)} for _ in range(94)]
    assert set.intersection(*rounds) == {*SEEDS, *(m.address for m in MAP.voters)}
    assert len(set.union(*rounds)) == 100
    assert upstream.choose(TierMap(), (), 1.0) is None


def test_a_lost_connection_is_left_at_once_and_a_new_one_is_given_time() -> None:
    upstream = following_n1()
    upstream.record_disconnect()
    assert upstream.leave_at < 0
    upstream.choose(MAP, SEEDS, 1.0)
    upstream.record_disconnect()
    assert upstream.leave_at == 1.0 + UPSTREAM_TIMEOUT_S


def test_a_node_that_suspects_everybody_leaves_only_the_first() -> None:
    upstream = following_n1()
    upstream.suspected("n2", 1.0)
    assert upstream.leave_at == UPSTREAM_TIMEOUT_S
    upstream.suspected("n1", 1.0)
    assert upstream.leave_at < 0
    upstream.choose(MAP, SEEDS, 1.0)
    for member in MAP.members:
        upstream.suspected(member.id, 1.1)
    assert upstream.leave_at == 1.0 + UPSTREAM_TIMEOUT_S
