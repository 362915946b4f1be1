"""When keys move to a member that has joined."""

from __future__ import annotations

import pytest

from tiercluster.node.control.rebalance import Rebalancer
from tiercluster.tiermap import Member, TierMap


@pytest.mark.parametrize(("reported_by", "moves"), [((), True), (("n2",), False)])
def test_keys_do_not_move_to_a_reported_member(reported_by: tuple[str, ...], moves: bool) -> None:
    new = Member("n3", "c:1", filling=True, unreachable_by=reported_by)
    members = Member("n1", "a:1"), Member("n2", "b:1"), new
    watch = Rebalancer("n1")
    for member in members:
        watch.heard(member.id, member.incarnation, 9, is_whole=True)
    tier_map = TierMap("c", 9, 9, members, old_ring=(("n1", 1.0), ("n2", 1.0)))
    assert bool(watch.desires(tier_map)) is moves
