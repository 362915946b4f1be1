"""Which slots a node leaves incomplete while a member restarts."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.node.maps import down, map_of
from tiercluster.node.replication.receiver import StandIns
from tiercluster.tiermap import STOPPED, Member

N1, N2, N3, N4 = (Member(f"n{i}", "a:1", incarnation=f"i{i}") for i in (1, 2, 3, 4))


def test_a_slot_that_comes_from_another_stand_in_is_filled_at_once() -> None:
    stand_ins, stopped = StandIns("n1"), replace(down(N2, 2), reason=STOPPED)
    apart = map_of(2, replace(N1, apart=("n4",)), stopped, N3, N4)
    together = map_of(3, N1, stopped, N3, N4)
    stand_ins.use_map(apart, 0.0)
    put_off = stand_ins.slots(apart, set(), 1.0)
    stand_ins.use_map(together, 2.0)
    assert stand_ins.slots(together, set(), 3.0) == put_off != set()
    from_the_start = StandIns("n1")
    from_the_start.use_map(together, 2.0)
    assert from_the_start.slots(together, set(), 3.0) > put_off
